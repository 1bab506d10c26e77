//! The [`Files`] implementation for a real disk. The files are in a directory that only one process
//! at a time can lock.
//!
//! File contents become durable only through [`FileHandle::sync_data`], and directory entries only
//! through [`Files::sync_dir`]. Opening the directory syncs it once, because a previous process may
//! have been killed after creating subdirectories. The sync makes those subdirectories durable
//! before anything relies on their contents.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, OpenOptions, Permissions, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use crate::encryption::Cipher;
use crate::files::{FileHandle, Files};
use crate::held_files::{HeldFile, HeldFiles, set_aside};
use crate::hint_log::entry::HINTS_DIR;
use crate::wal::{self, WAL_DIR};

const LOCK_NAME: &str = "LOCK";

/// The name of a subdirectory while it is removed, so that a crash leaves all of it or nothing.
const REMOVED_DIR: &str = "directory.removed";

/// A data directory on disk, locked by this process until the value is dropped.
#[derive(Debug)]
pub struct DiskFiles {
    dir: PathBuf,
    /// Cached handles to directories that have been opened for syncing, so that a later sync does
    /// not need a new file descriptor. Opening one could fail with EMFILE (too many open files),
    /// and the WAL treats a failed sync as fatal.
    dir_handles: Mutex<BTreeMap<String, Arc<File>>>,
    cipher: Option<Arc<Cipher>>,
    /// The files that the next start needs. The mutex is held while the node itself opens, renames
    /// or removes a file, so that this is never mistaken for a loss.
    ///
    /// They include the directory lock, which the OS releases even if the process is killed.
    held: Mutex<HeldFiles>,
    /// See [`DiskFiles::with_replaceable_files`].
    replaceable: Vec<PathBuf>,
}

impl DiskFiles {
    /// Creates the directory if needed, restricts it to its owner, and locks it.
    ///
    /// # Errors
    /// Returns `ResourceBusy` if another process holds the lock, or any other I/O error.
    pub fn open(dir: &Path) -> io::Result<DiskFiles> {
        if !dir.exists() {
            dir.parent().map_or(Ok(()), fs::create_dir_all)?;
            DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
            sync_parent_dir(dir)?;
        }
        if let Err(error) = restrict_to_owner(dir) {
            tracing::warn!(%error,
                "failed to restrict the permissions of {}, so other users may be \
                 able to read it; restrict it with `chmod 700`", dir.display());
        }
        let lock_path = dir.join(LOCK_NAME);
        let lock = HeldFile::new(&lock_path, Arc::new(lock_directory(dir)?))?;
        // The directory rarely exists, and only wastes space.
        let _best_effort = fs::remove_dir_all(dir.join(REMOVED_DIR));
        sync_dir(dir)?;
        Ok(DiskFiles {
            dir: dir.to_owned(),
            dir_handles: Mutex::default(),
            cipher: None,
            held: Mutex::new(HeldFiles([(lock_path, lock)].into())),
            replaceable: Vec::new(),
        })
    }

    /// Sets the cipher that encrypts user data in this directory. `None` disables encryption.
    pub fn with_cipher(self, cipher: Option<Arc<Cipher>>) -> DiskFiles {
        DiskFiles { cipher, ..self }
    }

    /// Also protects files that are written by other means, such as certificates. They need not exist
    /// yet, and count as lost only if they disappear.
    pub fn with_replaceable_files(self, replaceable: Vec<PathBuf>) -> DiskFiles {
        DiskFiles { replaceable, ..self }
    }

    fn open_and_hold(
        &self,
        name: &str,
        options: &mut OpenOptions,
    ) -> io::Result<Box<dyn FileHandle>> {
        let path = self.dir.join(name);
        let mut held = self.lock_held_files();
        let file = Arc::new(options.read(true).write(true).open(&path)?);
        if is_needed(name) {
            let file = HeldFile::new(&path, Arc::clone(&file))?;
            held.0.insert(path, file);
        }
        Ok(Box::new(file))
    }

    /// Releases the hint files that are not in use, because there can be thousands of them.
    fn lock_held_files(&self) -> MutexGuard<'_, HeldFiles> {
        let hints = self.dir.join(HINTS_DIR);
        let mut held = self.held.lock();
        held.0.retain(|path, file| file.is_in_use() || !path.starts_with(&hints));
        held
    }

    fn create_parent_dir(&self, name: &str) -> io::Result<()> {
        let Some((subdir, _)) = name.split_once('/') else { return Ok(()) };
        match fs::create_dir(self.dir.join(subdir)) {
            Ok(()) => {
                // Any cached handle is that of a directory that has been deleted or moved.
                self.dir_handles.lock().remove(subdir);
                Ok(())
            }
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Returns a cached handle to a subdirectory, or to the data directory itself for `""`.
    fn dir_handle(&self, dir: &str) -> io::Result<Arc<File>> {
        if let Some(handle) = self.dir_handles.lock().get(dir) {
            return Ok(Arc::clone(handle));
        }
        let handle = Arc::new(File::open(self.dir.join(dir))?);
        // The first time that a subdirectory is used, sync the data directory, so that the
        // subdirectory itself survives a crash.
        if !dir.is_empty() {
            self.dir_handle("")?.sync_all()?;
        }
        self.dir_handles.lock().insert(dir.to_owned(), Arc::clone(&handle));
        Ok(handle)
    }
}

impl Files for DiskFiles {
    fn list(&self, subdir: &str) -> io::Result<Vec<String>> {
        let entries = match fs::read_dir(self.dir.join(subdir)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let mut names = Vec::new();
        for entry in entries {
            let entry = entry?;
            if entry.file_type()?.is_file() {
                names.push(entry.file_name().to_string_lossy().into_owned());
            }
        }
        names.sort_unstable();
        Ok(names)
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn FileHandle>> {
        // The path may lead to another file by now.
        if let Some(held) = self.lock_held_files().0.get(&self.dir.join(name)) {
            return Ok(Box::new(Arc::clone(&held.file)));
        }
        self.open_and_hold(name, &mut OpenOptions::new())
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn FileHandle>> {
        self.create_parent_dir(name)?;
        self.open_and_hold(name, OpenOptions::new().create_new(true))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let path = self.dir.join(name);
        if !is_needed(name) {
            return fs::remove_file(path);
        }
        let mut held = self.held.lock();
        fs::remove_file(&path)?;
        let _removed = held.0.remove(&path);
        // Closing the file frees its blocks, which is slow, so release the lock first.
        drop(held);
        Ok(())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.create_parent_dir(to)?;
        let from = self.dir.join(from);
        let mut held = self.held.lock();
        fs::rename(&from, self.dir.join(to))?;
        if let Some(file) = held.0.remove(&from).filter(|_| is_needed(to)) {
            held.0.insert(self.dir.join(to), file);
        }
        Ok(())
    }

    fn sync_dir(&self, subdir: &str) -> io::Result<()> {
        self.dir_handle(subdir)?.sync_all()
    }

    fn free_bytes(&self) -> io::Result<u64> {
        free_bytes(&self.dir)
    }

    fn find_lost_file(&self) -> Option<PathBuf> {
        let mut held = self.lock_held_files();
        for path in &self.replaceable {
            let _may_be_missing = held.open(path.clone());
        }
        let is_replaced = |path: &PathBuf| self.replaceable.contains(path) && path.exists();
        held.lost_paths().find(|path| !is_replaced(path)).cloned()
    }

    fn restore_lost_files(&self) -> io::Result<()> {
        let mut held = self.lock_held_files();
        // The next start needs neither temporary files nor spare WAL segments.
        held.0.retain(|path, _| path.extension().is_none_or(|extension| extension != "new"));
        let hints_dir = self.dir.join(HINTS_DIR);
        let mut hints = HeldFiles(held.0.clone());
        hints.0.retain(|path, _| path.starts_with(&hints_dir));
        held.0.retain(|path, _| !path.starts_with(&hints_dir));
        // The lock file sorts first, so nothing changes if another process has taken the directory.
        held.restore(None)?;
        if let Err(error) = hints.restore(None) {
            tracing::warn!(%error, "some hints are lost; anti-entropy will repair the replicas");
        }
        // Segments from an older copy of the directory would make the WAL look corrupt.
        let wal_dir = self.dir.join(WAL_DIR);
        for segment in wal::list_segments(self).map_err(io::Error::other)? {
            let path = self.dir.join(wal::active_or_sealed_segment_path(segment));
            if !held.0.contains_key(&path) {
                set_aside(&path, &wal_dir)?;
            }
        }
        sync_dir(&wal_dir)
    }

    fn list_dirs(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                names.push(entry.file_name().to_string_lossy().into_owned());
            }
        }
        Ok(names)
    }

    fn remove_dir(&self, subdir: &str) -> io::Result<()> {
        self.dir_handles.lock().remove(subdir);
        let removed = self.dir.join(REMOVED_DIR);
        fs::rename(self.dir.join(subdir), &removed)?;
        fs::remove_dir_all(removed)
    }

    fn cipher(&self) -> Option<&Arc<Cipher>> {
        self.cipher.as_ref()
    }
}

/// Returns whether the loss of a file can lose data. Archived and quarantined files may be deleted.
fn is_needed(name: &str) -> bool {
    name.split_once('/').is_none_or(|(dir, _)| [WAL_DIR, HINTS_DIR].contains(&dir))
}

/// Returns the bytes available to unprivileged users on the file system that contains `dir`.
pub(crate) fn free_bytes(dir: &Path) -> io::Result<u64> {
    let stat = rustix::fs::statvfs(dir)?;
    Ok(stat.f_bavail * stat.f_frsize)
}

/// Covers both a `File` and an `Arc<File>` that is shared with `HeldFiles`.
impl<F: Borrow<File> + Send + Sync> FileHandle for F {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let file: &File = self.borrow();
        let mut filled = 0;
        while filled < buffer.len() {
            match FileExt::read_at(file, &mut buffer[filled..], offset + filled as u64) {
                Ok(0) => break,
                Ok(bytes) => filled += bytes,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(filled)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        File::write_all_at(self.borrow(), bytes, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        File::sync_data(self.borrow())
    }

    fn size_bytes(&self) -> io::Result<u64> {
        Ok(File::metadata(self.borrow())?.len())
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        File::set_len(self.borrow(), bytes)
    }
}

fn lock_directory(dir: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    let file =
        options.read(true).write(true).create(true).truncate(false).open(dir.join(LOCK_NAME))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(io::Error::new(
            ErrorKind::ResourceBusy,
            format!(
                "the data directory {} is in use by another process; stop that \
                 process or use a different directory",
                dir.display()
            ),
        )),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Removes the group and other permissions from a file or directory, so that only its owner can
/// access it.
///
/// The change fails if another user owns the path, as with some container volumes. That failure is
/// ignored as long as no users besides the owner and the group have access.
///
/// # Errors
/// Returns an error if the path remains accessible to all users.
pub fn restrict_to_owner(path: &Path) -> io::Result<()> {
    const STICKY: u32 = 0o1000;
    let mode = fs::metadata(path)?.permissions().mode();
    // Leave sticky directories such as /tmp alone, because they are meant to be shared.
    if mode & 0o077 == 0 || mode & STICKY != 0 {
        return Ok(());
    }
    match fs::set_permissions(path, Permissions::from_mode(mode & 0o7700)) {
        Err(error) if mode & 0o007 != 0 => Err(error),
        _ => Ok(()),
    }
}

/// Makes a directory's entries durable.
pub(crate) fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Makes the creation or renaming of `dir` durable by syncing its parent.
pub(crate) fn sync_parent_dir(dir: &Path) -> io::Result<()> {
    let parent = dir.parent().filter(|parent| *parent != Path::new(""));
    sync_dir(parent.unwrap_or(Path::new(".")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open_temp_dir() -> (tempfile::TempDir, DiskFiles) {
        let dir = tempfile::tempdir().unwrap();
        let files = DiskFiles::open(&dir.path().join("data")).unwrap();
        (dir, files)
    }

    #[test]
    fn second_open_fails_and_names_the_directory() {
        let (_dir, files) = open_temp_dir();
        let error = DiskFiles::open(&files.dir).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ResourceBusy);
        assert!(error.to_string().contains(&files.dir.display().to_string()), "{error}");
    }

    #[test]
    fn data_directory_is_restricted_to_owner() {
        let (_dir, files) = open_temp_dir();
        let path = files.dir.clone();
        let mode = || fs::metadata(&path).unwrap().permissions().mode() & 0o777;
        assert_eq!(mode(), 0o700);
        drop(files);
        fs::set_permissions(&path, Permissions::from_mode(0o755)).unwrap();
        let _files = DiskFiles::open(&path).unwrap();
        assert_eq!(mode(), 0o700);
    }

    #[test]
    fn drop_releases_directory_lock() {
        let (_dir, files) = open_temp_dir();
        let path = files.dir.clone();
        drop(files);
        assert!(DiskFiles::open(&path).is_ok());
    }

    #[test]
    fn bytes_are_written_and_read_at_offsets() {
        let (_dir, files) = open_temp_dir();
        let file = files.create("wal/a").unwrap();
        file.write_at(3, b"abc").unwrap();
        let mut buffer = [9; 8];
        assert_eq!(file.read_at(1, &mut buffer).unwrap(), 5);
        assert_eq!(buffer, [0, 0, b'a', b'b', b'c', 9, 9, 9]);
        file.set_len(4).unwrap();
        assert_eq!(files.open("wal/a").unwrap().size_bytes().unwrap(), 4);
    }

    #[test]
    fn interrupted_removal_of_a_directory_is_completed() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join(REMOVED_DIR).join("tables")).unwrap();
        assert_eq!(DiskFiles::open(dir.path()).unwrap().list_dirs().unwrap(), [""; 0]);
    }

    #[test]
    fn list_is_sorted_and_omits_directories() {
        let (_dir, files) = open_temp_dir();
        for name in ["wal/b", "wal/a", "c"] {
            files.create(name).unwrap();
        }
        files.rename("wal/b", "wal/c").unwrap();
        assert_eq!(files.list("wal").unwrap(), ["a", "c"]);
        assert_eq!(files.list("").unwrap(), [LOCK_NAME, "c"]);
        assert!(files.list("absent").unwrap().is_empty());
    }

    #[test]
    fn creating_existing_file_and_opening_missing_file_fail_differently() {
        let (_dir, files) = open_temp_dir();
        files.create("a").unwrap();
        assert_eq!(files.create("a").err().unwrap().kind(), ErrorKind::AlreadyExists);
        files.remove("a").unwrap();
        assert_eq!(files.open("a").err().unwrap().kind(), ErrorKind::NotFound);
    }

    #[test]
    fn parent_is_synced_only_on_first_directory_sync() {
        let (_dir, files) = open_temp_dir();
        files.create("wal/a").unwrap();
        assert!(!files.dir_handles.lock().contains_key(""));
        files.sync_dir("wal").unwrap();
        let null = Arc::new(File::open("/dev/null").unwrap());
        let parent = files.dir_handles.lock().insert(String::new(), null);
        assert!(parent.is_some(), "the parent directory must have been synced");
        files
            .sync_dir("wal")
            .expect("the parent must not be synced again (syncing /dev/null would fail)");
    }

    /// Checks that syncs reach the OS by replacing each file or directory handle with /dev/null.
    /// Syncing /dev/null always fails, so an error proves that the sync was attempted.
    #[test]
    fn file_directory_and_parent_syncs_reach_the_os() {
        let null = || File::open("/dev/null").unwrap();
        assert!(FileHandle::sync_data(&null()).is_err());
        let (_dir, files) = open_temp_dir();
        files.create("wal/a").unwrap();
        for subdir in ["wal", ""] {
            files.dir_handles.lock().insert(subdir.to_owned(), Arc::new(null()));
            assert!(files.sync_dir("wal").is_err(), "{subdir:?}");
            files.dir_handles.lock().remove(subdir);
        }
    }

    #[test]
    fn synced_directory_is_not_reopened() {
        let (_dir, files) = open_temp_dir();
        files.create("wal/a").unwrap();
        files.sync_dir("wal").unwrap();
        // Rename the directory, so that it can no longer be opened by its old path. The next sync
        // can then succeed only by using the cached handle.
        fs::rename(files.dir.join("wal"), files.dir.join("elsewhere")).unwrap();
        files.sync_dir("wal").unwrap();
    }

    #[test]
    fn reported_free_disk_space_is_positive() {
        assert!(open_temp_dir().1.free_bytes().unwrap() > 0);
    }
}
