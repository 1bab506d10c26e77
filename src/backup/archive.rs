//! Backup destinations: a directory or an S3-compatible bucket.

mod directory;
mod s3;

use std::fmt::Display;
use std::path::Path;
use std::sync::Arc;

use self::directory::DirectoryStore;
use self::s3::S3Store;

/// A store of named objects. All methods block on the disk or the network. Each error message
/// includes the backup destination and the operation that failed.
///
/// An object name consists of `/`-separated segments of `a-z`, `0-9`, `_`, `-` and `.`.
pub(crate) trait ObjectStore: Send + Sync {
    /// Stores an object atomically, replacing any object with the same name.
    fn put(&self, name: &str, bytes: &[u8]) -> Result<(), String>;

    /// Reads an object. Fails if it does not exist.
    fn get(&self, name: &str) -> Result<Vec<u8>, String>;

    /// Returns the sorted names of all objects with the given prefix.
    fn list(&self, prefix: &str) -> Result<Vec<String>, String>;

    /// Deletes an object. Succeeds if it does not exist.
    fn delete(&self, name: &str) -> Result<(), String>;
}

/// Opens a destination, which is an absolute directory path or `s3://BUCKET/PREFIX`.
pub(crate) fn open(destination: &str) -> Result<Arc<dyn ObjectStore>, String> {
    let invalid = |problem: String| format!("cannot use destination {destination:?}: {problem}");
    if let Some(path) = destination.strip_prefix("s3://") {
        let bucket = S3Store::open(path, |variable| std::env::var(variable).ok());
        return Ok(Arc::new(bucket.map_err(invalid)?));
    }
    let path = Path::new(destination.strip_prefix("file://").unwrap_or(destination));
    if !path.is_absolute() {
        let problem = "expected an absolute directory path or s3://BUCKET/PREFIX";
        return Err(invalid(problem.to_owned()));
    }
    Ok(Arc::new(DirectoryStore(path.to_owned())))
}

/// Returns whether `name` is a valid object name.
///
/// No segment may start with a dot. That prevents path traversal, and reserves such names for
/// temporary files.
fn is_valid_object_name(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "_-.".contains(c);
    name.split('/')
        .all(|segment| segment.starts_with(|c: char| c != '.') && segment.chars().all(is_allowed))
}

fn validate_object_name(destination: &dyn Display, name: &str) -> Result<(), String> {
    let rule = "each path segment must consist of a-z, 0-9, '_', '-' and '.', and must not start with \
         '.'";
    if is_valid_object_name(name) {
        Ok(())
    } else {
        Err(operation_error(destination, "use object name", name, &rule))
    }
}

/// Formats the error message for a failed operation on the object `name`.
fn operation_error(
    destination: &dyn Display,
    operation: &str,
    name: &str,
    cause: &dyn Display,
) -> String {
    format!("{destination}: cannot {operation} {name:?}: {cause}")
}

fn not_found_error(destination: &dyn Display, name: &str) -> String {
    format!("{name} not found in {destination}")
}

#[cfg(test)]
mod tests;
