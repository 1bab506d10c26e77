//! A backup destination in a local or shared directory.
//!
//! Each object is written to a temporary file in its final directory and then renamed atomically. A
//! crash may leave the temporary file behind, but listings skip that file because its name starts
//! with a dot.
//!
//! Only regular files are objects, and symbolic links below the root are not followed. Otherwise,
//! anyone who can write to the destination could block a node on a FIFO, or redirect it to other
//! directories.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use crate::archive::{
    ArchiveError, MAX_LISTED_OBJECTS, ObjectStore, ObjectVersion, ObjectVersions, add_to_listing,
    check_listing, check_range_length, is_valid_object_name, not_found_error, operation_error,
    too_large_error, validate_object_name,
};
use crate::manifest::{INDEX_FILE, enclosing_bundle};

/// How many temporary file names a write tries. Each node that writes the same directory
/// concurrently needs one, and so does each file that a crash left behind.
const MAX_CREATE_ATTEMPTS: usize = 200;

/// An object store that keeps each object as a file under a root directory.
pub(super) struct DirectoryStore(pub(super) PathBuf);

impl ObjectStore for DirectoryStore {
    fn put(&self, name: &str, bytes: &[u8]) -> Result<(), ArchiveError> {
        let path = self.object_path(name)?;
        self.write_atomically(&path, bytes).map_err(|error| self.write_error("store", name, error))
    }

    fn get(&self, name: &str, max_bytes: u64) -> Result<Vec<u8>, ArchiveError> {
        let bytes = self.read(name, |file, size| {
            (size <= max_bytes).then(|| read_range(file, 0..size)).transpose()
        })?;
        bytes.ok_or_else(|| too_large_error(&self.0.display(), name, max_bytes))
    }

    fn get_range(&self, name: &str, range: Range<u64>) -> Result<Vec<u8>, ArchiveError> {
        let bytes = self.read(name, |file, size| {
            read_range(file, range.start.min(size)..range.end.min(size))
        })?;
        check_range_length(&self.0.display(), name, &range, bytes)
    }

    fn list_versions(
        &self,
        prefix: &str,
        filter: fn(&str) -> bool,
    ) -> Result<ObjectVersions, ArchiveError> {
        self.check_root_exists()?;
        // Start inside a bundle, so that deleting each one does not read the names of all others.
        let start = match enclosing_bundle(prefix) {
            Some(bundle) => {
                // Rejects symbolic links on the way to the bundle.
                self.object_path(&format!("{bundle}/{INDEX_FILE}"))?;
                format!("{bundle}/")
            }
            None => String::new(),
        };
        let mut objects = ObjectVersions::new();
        self.find_objects(&start, prefix, filter, &mut objects)
            .map_err(|error| operation_error(&self.0.display(), "list", prefix, error))?;
        check_listing(&self.0.display(), objects)
    }

    fn delete(&self, name: &str) -> Result<(), ArchiveError> {
        let path = self.object_path(name)?;
        if let Err(error) = fs::remove_file(&path)
            && error.kind() != ErrorKind::NotFound
        {
            return Err(self.write_error("delete", name, error));
        }
        // Remove the parent directories that are now empty.
        let mut dirs = path.ancestors().skip(1).take_while(|dir| *dir != self.0);
        let _all_were_empty = dirs.all(|dir| fs::remove_dir(dir).is_ok());
        Ok(())
    }
}

impl DirectoryStore {
    /// Checks that the root directory exists. A missing directory may mean that its file system is
    /// not mounted. The directory is therefore never created automatically, which would silently
    /// put the backup on the wrong disk.
    fn check_root_exists(&self) -> Result<(), ArchiveError> {
        if self.0.is_dir() { Ok(()) } else { Err(ArchiveError::MissingDirectory(self.0.clone())) }
    }

    /// Opens an object, and passes the file and its size to `read`.
    fn read<T>(
        &self,
        name: &str,
        read: impl FnOnce(File, u64) -> io::Result<T>,
    ) -> Result<T, ArchiveError> {
        // Without `O_NONBLOCK`, opening a FIFO would block until it has a writer.
        let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
        let file = OpenOptions::new().read(true).custom_flags(flags).open(self.object_path(name)?);
        let result = file.and_then(|file| match file.metadata()? {
            metadata if metadata.is_file() => read(file, metadata.len()),
            _ => Err(io::Error::other("it is not a regular file")),
        });
        result.map_err(|error| match error.kind() {
            ErrorKind::NotFound => not_found_error(&self.0.display(), name),
            _ => operation_error(&self.0.display(), "read", name, error),
        })
    }

    fn write_error(&self, operation: &'static str, name: &str, cause: io::Error) -> ArchiveError {
        match cause.kind() {
            ErrorKind::ReadOnlyFilesystem | ErrorKind::PermissionDenied => {
                ArchiveError::NotWritable { path: self.0.clone(), cause }
            }
            _ => operation_error(&self.0.display(), operation, name, cause),
        }
    }

    fn object_path(&self, name: &str) -> Result<PathBuf, ArchiveError> {
        validate_object_name(&self.0.display(), name)?;
        self.check_root_exists()?;
        let path = self.0.join(name);
        if path.ancestors().skip(1).take_while(|dir| *dir != self.0).any(Path::is_symlink) {
            let cause = io::Error::other("its directory is a symbolic link");
            return Err(operation_error(&self.0.display(), "access", name, cause));
        }
        Ok(path)
    }

    fn write_atomically(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let dir = path.parent().unwrap_or(path);
        let mut temp_path = dir.join(".new");
        let mut attempts = 0;
        let file = loop {
            attempts += 1;
            DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
            match OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temp_path) {
                Err(error) if attempts == MAX_CREATE_ATTEMPTS => return Err(error),
                // Another writer, possibly on another machine, is using this temporary file name.
                // Try a longer name.
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                    temp_path.as_mut_os_string().push("+");
                }
                // A concurrent delete has just removed the directory because it was empty. Loop to
                // create it again.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                opened => break opened?,
            }
        };
        // Use a positioned write (`pwrite`), because the `coterie` binary intercepts that call and
        // splits it into small writes (see `chunked_writes.rs` and `docs/internals/storage.md`).
        // One large write could occupy a core in the kernel for milliseconds and delay client
        // requests.
        let written = file.write_all_at(bytes, 0).and_then(|()| file.sync_all());
        if let Err(error) = written.and_then(|()| fs::rename(&temp_path, path)) {
            let _best_effort = fs::remove_file(&temp_path);
            return Err(error);
        }
        // Sync the parent directories up to the backup root, so that the rename and any newly
        // created directories are durable.
        let mut dirs = path.ancestors().skip(1).take_while(|dir| dir.starts_with(&self.0));
        dirs.try_for_each(|dir| File::open(dir)?.sync_all())
    }

    /// Adds the matching objects under `dir` to `objects`, and stops once there are too many.
    ///
    /// Descends only into directories that can contain a match. The maximum length of an object
    /// name bounds the depth of the recursion.
    fn find_objects(
        &self,
        dir: &str,
        prefix: &str,
        filter: fn(&str) -> bool,
        objects: &mut ObjectVersions,
    ) -> io::Result<()> {
        let entries = match fs::read_dir(self.0.join(dir)) {
            Err(error)
                if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) =>
            {
                return Ok(());
            }
            entries => entries?,
        };
        for entry in entries {
            let entry = entry?;
            let name = format!("{dir}{}", entry.file_name().to_string_lossy());
            let subdir = format!("{name}/");
            match (is_valid_object_name(&name), entry.file_type()?.is_dir()) {
                (true, false) if name.starts_with(prefix) && filter(&name) => {
                    match entry.metadata() {
                        // The file was deleted after the directory was read.
                        Err(error) if error.kind() == ErrorKind::NotFound => {}
                        metadata => {
                            add_to_listing(objects, prefix, &name, file_version(&metadata?))
                        }
                    }
                }
                (true, true) if subdir.starts_with(prefix) || prefix.starts_with(&subdir) => {
                    self.find_objects(&subdir, prefix, filter, objects)?;
                }
                _ => {}
            }
            if objects.len() > MAX_LISTED_OBJECTS {
                break;
            }
        }
        Ok(())
    }
}

/// The change time, unlike the modification time, cannot be preserved by a tool that edits a file.
fn file_version(metadata: &fs::Metadata) -> ObjectVersion {
    ObjectVersion::new(metadata.len(), [metadata.ctime(), metadata.ctime_nsec()])
}

fn read_range(mut file: File, range: Range<u64>) -> io::Result<Vec<u8>> {
    let length = range.end.saturating_sub(range.start);
    let mut bytes = Vec::with_capacity(length as usize);
    file.seek(SeekFrom::Start(range.start))?;
    file.take(length).read_to_end(&mut bytes)?;
    Ok(bytes)
}
