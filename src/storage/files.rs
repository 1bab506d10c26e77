//! The file system interface for the files in a data directory, such as the WAL. The storage engine
//! does not use this interface: it accesses its own files directly.
//!
//! File names are relative to the root directory. They may contain one level of subdirectory
//! (`wal/0000000000000001.log`), which is created on demand. Errors are operating system errors.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use crate::encryption::Cipher;

#[cfg(any(test, feature = "testing"))]
pub mod testing;

/// The unit in which reads from a failing disk succeed or fail.
const BLOCK_BYTES: u64 = 4096;

/// An open file that supports positional reads and writes.
pub trait FileHandle: Send + Sync {
    /// Reads into `buffer` at `offset` and returns the number of bytes read. Reads are short only
    /// at the end of the file.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize>;

    /// Writes all of `bytes` at `offset`. The data is not durable until [`FileHandle::sync_data`]
    /// returns. After an error, some of the bytes may have been written.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Makes all previous writes durable (`fdatasync`).
    ///
    /// After an error, the state of everything written since the last successful sync is unknown,
    /// even if a retry succeeds.
    fn sync_data(&self) -> io::Result<()>;

    /// Returns the size of the file.
    fn size_bytes(&self) -> io::Result<u64>;

    /// Reads the entire file.
    fn read_all(&self) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; usize::try_from(self.size_bytes()?).map_err(io::Error::other)?];
        let read = self.read_at(0, &mut bytes)?;
        bytes.truncate(read);
        Ok(bytes)
    }

    /// Reads `length` bytes at `offset`, or fewer at the end of the file. Blocks that the disk
    /// cannot read are returned as zeros, so the caller must verify checksums.
    fn read_around_bad_blocks(&self, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; length];
        match self.read_at(offset, &mut bytes) {
            Ok(read) => bytes.truncate(read),
            Err(error) if is_bad_block(&error) => {
                bytes.truncate(self.size_bytes()?.saturating_sub(offset) as usize);
                let mut start = 0;
                while start < bytes.len() {
                    let position = offset + start as u64;
                    let end =
                        bytes.len().min(start + (BLOCK_BYTES - position % BLOCK_BYTES) as usize);
                    if self.read_at(position, &mut bytes[start..end]).is_err() {
                        bytes[start..end].fill(0);
                    }
                    start = end;
                }
            }
            Err(error) => return Err(error),
        }
        Ok(bytes)
    }

    /// Truncates or extends the file.
    fn set_len(&self, bytes: u64) -> io::Result<()>;
}

/// Access to the files in one directory tree. It is a trait so that tests can replace the real disk
/// with a simulated one.
pub trait Files: Send + Sync {
    /// Returns the sorted file names in a subdirectory, or an empty list if it does not exist.
    fn list(&self, dir: &str) -> io::Result<Vec<String>>;

    /// Opens a file for reading and writing. Fails with `NotFound` if it does not exist.
    fn open(&self, name: &str) -> io::Result<Box<dyn FileHandle>>;

    /// Creates a file and, if needed, its subdirectory. Fails with `AlreadyExists` if the file
    /// exists.
    fn create(&self, name: &str) -> io::Result<Box<dyn FileHandle>>;

    /// Removes a file.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Atomically renames a file, replacing any existing file at `to`.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Makes the creations, renames and removals in a subdirectory durable.
    fn sync_dir(&self, dir: &str) -> io::Result<()>;

    /// Returns the free space available to unprivileged users.
    fn free_bytes(&self) -> io::Result<u64>;

    /// Returns the path of a needed file that another process has deleted, moved or replaced.
    fn find_lost_file(&self) -> Option<PathBuf> {
        None
    }

    /// Durably copies the lost files that are still open back to their paths. No handle may be
    /// written afterward.
    fn restore_lost_files(&self) -> io::Result<()> {
        Ok(())
    }

    /// Returns the names of the subdirectories. An implementation without real directories has none.
    fn list_dirs(&self) -> io::Result<Vec<String>> {
        Ok(Vec::new())
    }

    /// Removes a subdirectory and everything in it.
    fn remove_dir(&self, dir: &str) -> io::Result<()> {
        self.list(dir)?.iter().try_for_each(|name| self.remove(&format!("{dir}/{name}")))
    }

    /// Returns the cipher for user data written here, or `None` if it is stored in plaintext.
    fn cipher(&self) -> Option<&Arc<Cipher>> {
        None
    }
}

/// Returns whether a read failed because the disk or the file system has lost the data.
pub(crate) fn is_bad_block(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EIO | libc::EBADMSG))
}

/// Returns the names of the two copies of a small file without which the data would be unusable.
pub(crate) fn copy_names(name: &str) -> [String; 2] {
    [name.to_owned(), format!("{name}.copy")]
}

/// Durably replaces both copies of a file. After an error, each has its old or its new contents.
pub(crate) fn replace_both_copies(files: &dyn Files, name: &str, bytes: &[u8]) -> io::Result<()> {
    copy_names(name).iter().try_for_each(|name| replace_atomically(files, name, bytes))
}

/// Returns the newest copy of a file that `load` finds and accepts. Returns `None` only if neither
/// copy exists.
///
/// The first copy is written first, so `is_newer(second, first)` holds only if the first is stale.
pub(crate) fn load_either_copy<T, E>(
    name: &str,
    load: impl Fn(&str) -> Result<Option<T>, E>,
    is_newer: fn(&T, &T) -> bool,
) -> Result<Option<T>, E> {
    let [first, second] = copy_names(name);
    match load(&first) {
        Ok(Some(loaded)) => match load(&second) {
            Ok(Some(copy)) if is_newer(&copy, &loaded) => {
                tracing::warn!("{first} is outdated, so {second} replaces it; check the disk");
                Ok(Some(copy))
            }
            _ => Ok(Some(loaded)),
        },
        Ok(None) => load(&second),
        Err(error) => {
            let Ok(Some(loaded)) = load(&second) else { return Err(error) };
            tracing::warn!("{first} is unreadable, so {second} replaces it; check the disk");
            Ok(Some(loaded))
        }
    }
}

/// Atomically creates or replaces a file in the root directory by writing, syncing and renaming a
/// temporary file.
///
/// The file is durable on return. After an error, it has either its old or its new contents.
fn replace_atomically(files: &dyn Files, name: &str, bytes: &[u8]) -> io::Result<()> {
    let temp_name = format!("{name}.new");
    match files.remove(&temp_name) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let file = files.create(&temp_name)?;
    file.write_at(0, bytes)?;
    file.sync_data()?;
    files.rename(&temp_name, name)?;
    files.sync_dir("")
}
