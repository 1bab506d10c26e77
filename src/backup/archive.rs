//! Backup destinations: a directory, or a bucket in cloud storage.
//!
//! The contents of a destination are untrusted, so every read and every listing has a limit.

mod bucket;
mod destination_error;
mod directory;

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt::Display;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::io;
use std::ops::Range;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use coterie_primitives::credentials::{HIDDEN, has_credentials};

use self::bucket::{BucketStore, RequestPolicy, Service};
pub use self::destination_error::{DestinationError, ServiceError};
use self::directory::DirectoryStore;
use crate::manifest::{enclosing_bundle, is_backup_file};

/// Maximum number of objects in one listing, which bounds its memory use. The largest manifest
/// describes fewer files than this.
pub const MAX_LISTED_OBJECTS: usize = 400_000;

/// Maximum length of an object name. The longest name in a backup has about 170 bytes.
const MAX_OBJECT_NAME_BYTES: usize = 255;

/// The sizes of objects in bytes, by name.
pub type ObjectSizes = BTreeMap<String, u64>;

/// The versions of objects, by name.
pub type ObjectVersions = BTreeMap<String, ObjectVersion>;

/// What a listing reports about an object. It changes when the object is replaced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct ObjectVersion {
    /// The size.
    pub bytes: u64,
    /// A hash of the metadata that identifies the contents, such as an ETag.
    tag: u64,
}

impl ObjectVersion {
    fn new(bytes: u64, metadata: impl Hash) -> ObjectVersion {
        let tag = BuildHasherDefault::<DefaultHasher>::default().hash_one(metadata);
        ObjectVersion { bytes, tag }
    }
}

/// Why an operation on a backup destination failed.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    /// The destination cannot be opened.
    #[error("cannot use destination {destination:?}: {cause}")]
    Open {
        /// The destination as the operator wrote it.
        destination: String,
        /// What is wrong with it.
        cause: DestinationError,
    },
    /// The destination's directory does not exist.
    #[error("{}: directory does not exist; create it or mount its file system", .0.display())]
    MissingDirectory(PathBuf),
    /// The destination's directory is read-only for this process.
    #[error(
        "{path}: directory is not writable: {cause}; on every node, give the node's user write \
         access to it, and under systemd add `ReadWritePaths={path}` with `systemctl edit coterie` \
         and restart the node"
    )]
    NotWritable {
        /// The directory.
        path: PathBuf,
        /// The error that the file system reported.
        cause: io::Error,
    },
    /// An object name is not valid.
    #[error(
        "{destination}: cannot use object name {name:?}: each path segment must consist of a-z, \
         0-9, '_', '-' and '.', and must not start with '.'"
    )]
    InvalidName {
        /// The destination.
        destination: String,
        /// The object name.
        name: String,
    },
    /// An object does not exist.
    #[error("{name} not found in {destination}")]
    NotFound {
        /// The destination.
        destination: String,
        /// The object name.
        name: String,
    },
    /// An object is larger than the caller allows.
    #[error(
        "{name} in {destination} exceeds its size limit of {max_bytes} bytes; it was modified or \
         replaced, so use another backup"
    )]
    TooLarge {
        /// The destination.
        destination: String,
        /// The object name.
        name: String,
        /// The limit.
        max_bytes: u64,
    },
    /// An object ends before the range that was requested.
    #[error(
        "{name} in {destination} has fewer than {min_bytes} bytes; it was truncated or replaced"
    )]
    Truncated {
        /// The destination.
        destination: String,
        /// The object name.
        name: String,
        /// The end of the range.
        min_bytes: u64,
    },
    /// An object is in a storage class that cannot be read, such as S3 Glacier Deep Archive.
    #[error(
        "{name} in {destination} is in an archive storage class; retrieve it from the archive, and \
         exclude the backups from the bucket's lifecycle rules"
    )]
    Archived {
        /// The destination.
        destination: String,
        /// The object name.
        name: String,
    },
    /// A listing of this destination has too many objects.
    #[error(
        "{0} has more than {MAX_LISTED_OBJECTS} files in one backup; use a destination that \
         contains only backups"
    )]
    TooManyObjects(String),
    /// The file system, the network or the storage service reported an error.
    #[error("{destination}: cannot {operation} {name:?}: {cause}")]
    Operation {
        /// The destination.
        destination: String,
        /// The operation, as a verb.
        operation: &'static str,
        /// The object name, or the prefix of a listing.
        name: String,
        /// The underlying error.
        cause: Box<dyn Error + Send + Sync>,
    },
}

impl ArchiveError {
    /// Returns whether a storage service was unreachable or failed a request, as opposed to reporting
    /// a missing object or permission. The store has already retried the request if that could help,
    /// so each further attempt delays the report of an outage by as long again.
    pub fn is_service_failure(&self) -> bool {
        let ArchiveError::Operation { cause, .. } = self else { return false };
        cause.downcast_ref::<ServiceError>().is_some_and(ServiceError::is_service_failure)
    }
}

/// A store of named objects. All methods block on the disk or the network, and must not be called
/// from asynchronous code.
///
/// An object name consists of `/`-separated segments of `a-z`, `0-9`, `_`, `-` and `.`.
pub trait ObjectStore: Send + Sync {
    /// Stores an object atomically, replacing any object with the same name.
    fn put(&self, name: &str, bytes: &[u8]) -> Result<(), ArchiveError>;

    /// Reads an object. Fails if it does not exist or is larger than `max_bytes`.
    fn get(&self, name: &str, max_bytes: u64) -> Result<Vec<u8>, ArchiveError>;

    /// Reads a range of an object's bytes, which the caller must limit to a size that fits in
    /// memory. Fails if the object does not exist or ends before the range does.
    fn get_range(&self, name: &str, range: Range<u64>) -> Result<Vec<u8>, ArchiveError>;

    /// Returns the objects with the given prefix whose names `filter` accepts. Fails if there are
    /// more than [`MAX_LISTED_OBJECTS`].
    ///
    /// A [bundle](crate::manifest) is listed as one object with the total size of its files, unless
    /// `prefix` is inside it.
    fn list_versions(
        &self,
        prefix: &str,
        filter: fn(&str) -> bool,
    ) -> Result<ObjectVersions, ArchiveError>;

    /// Like [`Self::list_versions`], but returns only the sizes.
    fn list_matching(
        &self,
        prefix: &str,
        filter: fn(&str) -> bool,
    ) -> Result<ObjectSizes, ArchiveError> {
        let objects = self.list_versions(prefix, filter)?;
        Ok(objects.into_iter().map(|(name, version)| (name, version.bytes)).collect())
    }

    /// Returns all objects with the given prefix.
    fn list(&self, prefix: &str) -> Result<ObjectSizes, ArchiveError> {
        self.list_matching(prefix, |_| true)
    }

    /// Deletes an object. Succeeds if it does not exist.
    fn delete(&self, name: &str) -> Result<(), ArchiveError>;

    /// Returns whether a request has failed that might succeed if the destination were opened
    /// again, which reads the credentials and certificates again.
    fn needs_reopening(&self) -> bool {
        false
    }
}

/// Opens a destination: an absolute directory path, or an `s3://`, `gs://` or `az://` URL. Blocks,
/// because it may read files and request credentials.
pub fn open(destination: &str) -> Result<Arc<dyn ObjectStore>, ArchiveError> {
    reject_credentials(destination)?;
    let invalid = |cause| ArchiveError::Open { destination: destination.to_owned(), cause };
    for service in Service::ALL {
        if let Some(path) = destination.strip_prefix(service.scheme()) {
            let env_var = |variable: &str| std::env::var(variable).ok();
            let bucket = BucketStore::open(service, path, env_var, RequestPolicy::default());
            return Ok(Arc::new(bucket.map_err(invalid)?));
        }
    }
    let path =
        directory_path(destination).ok_or_else(|| invalid(DestinationError::Unrecognized))?;
    Ok(Arc::new(DirectoryStore(path.to_owned())))
}

/// Checks that a node may access a destination: it must be outside the node's data directory, and
/// under one of the `allowed` destinations unless there are none. Blocks, because it resolves
/// symbolic links.
pub fn check_allowed(
    destination: &str,
    allowed: &[String],
    data_dir: &Path,
) -> Result<(), ArchiveError> {
    reject_credentials(destination)?;
    let invalid = |cause| ArchiveError::Open { destination: destination.to_owned(), cause };
    let path = directory_path(destination).map(resolve_links);
    let is_under = |root: &String| match (&path, directory_path(root)) {
        // `..` remains only after a directory that does not exist yet, so it cannot be resolved.
        (Some(path), Some(root)) => {
            path.starts_with(resolve_links(root))
                && !path.components().any(|component| component == Component::ParentDir)
        }
        // Opening a bucket rejects `..` segments, so comparing the text is enough.
        (None, None) => {
            format!("{destination}/").starts_with(&format!("{}/", root.trim_end_matches('/')))
        }
        _ => false,
    };
    if !allowed.is_empty() && !allowed.iter().any(is_under) {
        return Err(invalid(DestinationError::NotAllowed(allowed.to_vec())));
    }
    match (path, data_dir.canonicalize()) {
        (Some(path), Ok(data_dir)) if path.starts_with(&data_dir) => {
            Err(invalid(DestinationError::InDataDirectory))
        }
        _ => Ok(()),
    }
}

/// Rejects a destination that holds a secret. Destinations appear in errors, logs and metrics.
fn reject_credentials(destination: &str) -> Result<(), ArchiveError> {
    if has_credentials(destination) {
        let destination = HIDDEN.to_owned();
        return Err(ArchiveError::Open { destination, cause: DestinationError::Credentials });
    }
    Ok(())
}

/// Returns the path of a destination that is a directory.
fn directory_path(destination: &str) -> Option<&Path> {
    let path = Path::new(destination.strip_prefix("file://").unwrap_or(destination));
    path.is_absolute().then_some(path)
}

/// Resolves symbolic links and `..` in the longest leading part of `path` that exists.
fn resolve_links(path: &Path) -> PathBuf {
    let resolve = |ancestor: &Path| {
        Some(ancestor.canonicalize().ok()?.join(path.strip_prefix(ancestor).ok()?))
    };
    path.ancestors().find_map(resolve).unwrap_or_else(|| path.to_owned())
}

/// Returns whether `name` is a valid object name.
///
/// No segment may start with a dot. That prevents path traversal, and reserves such names for
/// temporary files.
fn is_valid_object_name(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "_-.".contains(c);
    let is_valid_segment =
        |segment: &str| segment.starts_with(|c: char| c != '.') && segment.chars().all(is_allowed);
    name.len() <= MAX_OBJECT_NAME_BYTES && name.split('/').all(is_valid_segment)
}

fn validate_object_name(destination: &dyn Display, name: &str) -> Result<(), ArchiveError> {
    if is_valid_object_name(name) {
        return Ok(());
    }
    Err(ArchiveError::InvalidName { destination: destination.to_string(), name: name.to_owned() })
}

/// Returns the error for a failed operation on the object `name`.
fn operation_error(
    destination: &dyn Display,
    operation: &'static str,
    name: &str,
    cause: impl Error + Send + Sync + 'static,
) -> ArchiveError {
    ArchiveError::Operation {
        destination: destination.to_string(),
        operation,
        name: name.to_owned(),
        cause: Box::new(cause),
    }
}

fn not_found_error(destination: &dyn Display, name: &str) -> ArchiveError {
    ArchiveError::NotFound { destination: destination.to_string(), name: name.to_owned() }
}

fn too_large_error(destination: &dyn Display, name: &str, max_bytes: u64) -> ArchiveError {
    let destination = destination.to_string();
    ArchiveError::TooLarge { destination, name: name.to_owned(), max_bytes }
}

/// Checks that `bytes`, which were read from the start of `range`, fill it.
fn check_range_length(
    destination: &dyn Display,
    name: &str,
    range: &Range<u64>,
    bytes: Vec<u8>,
) -> Result<Vec<u8>, ArchiveError> {
    if bytes.len() as u64 == range.end.saturating_sub(range.start) {
        return Ok(bytes);
    }
    let destination = destination.to_string();
    Err(ArchiveError::Truncated { destination, name: name.to_owned(), min_bytes: range.end })
}

/// Adds an object to the listing of `prefix`, either by itself or as part of its bundle. A foreign
/// file is listed by itself, because it would make an intact bundle seem to have the wrong size.
fn add_to_listing(objects: &mut ObjectVersions, prefix: &str, name: &str, version: ObjectVersion) {
    let bundle =
        enclosing_bundle(name).filter(|bundle| bundle.starts_with(prefix) && is_backup_file(name));
    let total = objects.entry(bundle.unwrap_or(name).to_owned()).or_default();
    total.bytes = total.bytes.saturating_add(version.bytes);
    total.tag = total.tag.wrapping_add(version.tag);
}

/// Rejects a listing that was cut off because it exceeded [`MAX_LISTED_OBJECTS`].
fn check_listing(
    destination: &dyn Display,
    objects: ObjectVersions,
) -> Result<ObjectVersions, ArchiveError> {
    if objects.len() > MAX_LISTED_OBJECTS {
        return Err(ArchiveError::TooManyObjects(destination.to_string()));
    }
    Ok(objects)
}

#[cfg(test)]
mod tests;
