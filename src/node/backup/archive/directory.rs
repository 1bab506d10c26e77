//! A backup destination in a local or shared directory.
//!
//! Each object is written to a temporary file in its final directory and then renamed atomically. A
//! crash may leave the temporary file behind, but listings skip that file because its name starts
//! with a dot.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use crate::backup::archive::{
    ArchiveError, ObjectStore, is_valid_object_name, not_found_error, operation_error,
    validate_object_name,
};

/// An object store that keeps each object as a file under a root directory.
pub(super) struct DirectoryStore(pub(super) PathBuf);

impl ObjectStore for DirectoryStore {
    fn put(&self, name: &str, bytes: &[u8]) -> Result<(), ArchiveError> {
        let path = self.object_path(name)?;
        self.write_atomically(&path, bytes)
            .map_err(|error| operation_error(&self.0.display(), "store", name, error))
    }

    fn get(&self, name: &str) -> Result<Vec<u8>, ArchiveError> {
        fs::read(self.object_path(name)?).map_err(|error| match error.kind() {
            ErrorKind::NotFound => not_found_error(&self.0.display(), name),
            _ => operation_error(&self.0.display(), "read", name, error),
        })
    }

    fn list(&self, prefix: &str) -> Result<Vec<String>, ArchiveError> {
        self.check_root_exists()?;
        self.find_objects(prefix)
            .map_err(|error| operation_error(&self.0.display(), "list", prefix, error))
    }

    fn delete(&self, name: &str) -> Result<(), ArchiveError> {
        let path = self.object_path(name)?;
        if let Err(error) = fs::remove_file(&path)
            && error.kind() != ErrorKind::NotFound
        {
            return Err(operation_error(&self.0.display(), "delete", name, error));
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

    fn object_path(&self, name: &str) -> Result<PathBuf, ArchiveError> {
        validate_object_name(&self.0.display(), name)?;
        self.check_root_exists()?;
        Ok(self.0.join(name))
    }

    fn write_atomically(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let dir = path.parent().unwrap_or(path);
        let mut temp_path = dir.join(".new");
        let file = loop {
            DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
            match OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temp_path) {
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
        // splits it into small writes (see `chunked_writes.rs` and design decision 0014). One large
        // write could occupy a core in the kernel for milliseconds and delay client requests.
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

    /// Returns the names of the objects with the given prefix, descending only into directories
    /// that can contain a match.
    fn find_objects(&self, prefix: &str) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        let mut dirs = vec![String::new()];
        while let Some(dir) = dirs.pop() {
            let entries = match fs::read_dir(self.0.join(&dir)) {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                entries => entries?,
            };
            for entry in entries {
                let entry = entry?;
                let name = format!("{dir}{}", entry.file_name().to_string_lossy());
                let subdir = format!("{name}/");
                match (is_valid_object_name(&name), entry.file_type()?.is_dir()) {
                    (true, false) if name.starts_with(prefix) => names.push(name),
                    (true, true) if subdir.starts_with(prefix) || prefix.starts_with(&subdir) => {
                        dirs.push(subdir);
                    }
                    _ => {}
                }
            }
        }
        names.sort_unstable();
        Ok(names)
    }
}
