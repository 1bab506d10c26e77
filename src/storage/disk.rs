//! The real disk behind [`Files`]: one directory, held by one process at a time.
//!
//! Files are made durable only by [`FileHandle::sync_data`], names only by
//! [`Files::sync_folder`]. Opening the directory syncs it once, so that folders made by an earlier
//! process that was killed are durable before anything in them is relied on.

use std::collections::BTreeMap;
use std::ffi::CString;
use std::fs::{self, DirBuilder, File, OpenOptions, Permissions, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::storage::encryption::Cipher;
use crate::storage::files::{FileHandle, Files};

const LOCK_NAME: &str = "LOCK";

/// A directory on disk, locked for this process until dropped.
#[derive(Debug)]
pub struct DiskFiles {
    dir: PathBuf,
    /// Folders whose own names are durable, open. A later sync needs no file descriptor: one that
    /// fails for want of it would end the log for good.
    folders: Mutex<BTreeMap<String, Arc<File>>>,
    cipher: Option<Arc<Cipher>>,
    /// Held for its lock, which the system releases even if the process is killed.
    _lock: File,
}

impl DiskFiles {
    /// Makes the directory if need be, closes it to other users, and locks it.
    ///
    /// # Errors
    /// `ResourceBusy`, naming the directory, when another process has it; or what the operating
    /// system says.
    pub fn open(dir: &Path) -> io::Result<DiskFiles> {
        if !dir.exists() {
            dir.parent().map_or(Ok(()), fs::create_dir_all)?;
            DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
            sync_parent(dir)?;
        }
        if let Err(error) = close_to_others(dir) {
            tracing::warn!(%error, "all users of this machine can look into {}", dir.display());
        }
        let lock = lock(dir)?;
        sync_dir(dir)?;
        Ok(DiskFiles { dir: dir.to_owned(), folders: Mutex::default(), cipher: None, _lock: lock })
    }

    /// Has what clients wrote encrypted here, if there is a cipher.
    pub(crate) fn encrypted_by(self, cipher: Option<Arc<Cipher>>) -> DiskFiles {
        DiskFiles { cipher, ..self }
    }

    fn make_folder_of(&self, name: &str) -> io::Result<()> {
        let Some((folder, _)) = name.split_once('/') else { return Ok(()) };
        match fs::create_dir(self.dir.join(folder)) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
            _ => Ok(()),
        }
    }

    fn folder(&self, folder: &str) -> io::Result<Arc<File>> {
        if let Some(open) = self.folders.lock().get(folder) {
            return Ok(Arc::clone(open));
        }
        let open = Arc::new(File::open(self.dir.join(folder))?);
        if !folder.is_empty() {
            self.folder("")?.sync_all()?;
        }
        self.folders.lock().insert(folder.to_owned(), Arc::clone(&open));
        Ok(open)
    }
}

impl Files for DiskFiles {
    fn list(&self, folder: &str) -> io::Result<Vec<String>> {
        let entries = match fs::read_dir(self.dir.join(folder)) {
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
        Ok(Box::new(OpenOptions::new().read(true).write(true).open(self.dir.join(name))?))
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn FileHandle>> {
        self.make_folder_of(name)?;
        Ok(Box::new(File::create_new(self.dir.join(name))?))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.dir.join(name))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.make_folder_of(to)?;
        fs::rename(self.dir.join(from), self.dir.join(to))
    }

    fn sync_folder(&self, folder: &str) -> io::Result<()> {
        self.folder(folder)?.sync_all()
    }

    fn free_bytes(&self) -> io::Result<u64> {
        free_bytes(&self.dir)
    }

    fn cipher(&self) -> Option<&Arc<Cipher>> {
        self.cipher.as_ref()
    }
}

/// Bytes that the file system of a directory has free.
#[allow(unsafe_code, reason = "statvfs has no safe counterpart in the standard library")]
#[allow(clippy::unnecessary_cast, reason = "the fields' widths differ between platforms")]
pub(crate) fn free_bytes(dir: &Path) -> io::Result<u64> {
    let path = CString::new(dir.as_os_str().as_bytes())?;
    let mut stat = std::mem::MaybeUninit::<libc::statvfs>::uninit();
    // SAFETY: `path` ends in a zero byte and `stat` has room for what the call writes.
    if unsafe { libc::statvfs(path.as_ptr(), stat.as_mut_ptr()) } != 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the call succeeded, so it filled `stat`.
    let stat = unsafe { stat.assume_init() };
    Ok(stat.f_bavail as u64 * stat.f_frsize as u64)
}

impl FileHandle for File {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let mut filled = 0;
        while filled < buffer.len() {
            match FileExt::read_at(self, &mut buffer[filled..], offset + filled as u64) {
                Ok(0) => break,
                Ok(bytes) => filled += bytes,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(filled)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.write_all_at(bytes, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        File::sync_data(self)
    }

    fn size_bytes(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        File::set_len(self, bytes)
    }
}

fn lock(dir: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    let file = options.write(true).create(true).truncate(false).open(dir.join(LOCK_NAME))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(io::Error::new(
            ErrorKind::ResourceBusy,
            format!("the data directory {} is in use by another process", dir.display()),
        )),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Leaves a file or directory to its owner alone. One that belongs to another user than this
/// process, as a container's volume may, can stay open to its group.
///
/// # Errors
/// When it stays open to all users.
pub(crate) fn close_to_others(path: &Path) -> io::Result<()> {
    const STICKY: u32 = 0o1000;
    let mode = fs::metadata(path)?.permissions().mode();
    // Directories such as /tmp are there for all users.
    if mode & 0o077 == 0 || mode & STICKY != 0 {
        return Ok(());
    }
    match fs::set_permissions(path, Permissions::from_mode(mode & 0o7700)) {
        Err(error) if mode & 0o007 != 0 => Err(error),
        _ => Ok(()),
    }
}

/// Makes the names in a directory survive a power loss.
pub(crate) fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Makes the creation or renaming of a directory survive a power loss.
pub(crate) fn sync_parent(dir: &Path) -> io::Result<()> {
    let parent = dir.parent().filter(|parent| *parent != Path::new(""));
    sync_dir(parent.unwrap_or(Path::new(".")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn opened() -> (tempfile::TempDir, DiskFiles) {
        let dir = tempfile::tempdir().unwrap();
        let files = DiskFiles::open(&dir.path().join("data")).unwrap();
        (dir, files)
    }

    #[test]
    fn a_second_holder_is_told_which_directory_is_taken() {
        let (_dir, files) = opened();
        let error = DiskFiles::open(&files.dir).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ResourceBusy);
        assert!(error.to_string().contains(&files.dir.display().to_string()), "{error}");
    }

    #[test]
    fn other_users_cannot_look_into_a_data_directory() {
        let (_dir, files) = opened();
        let path = files.dir.clone();
        let mode = || fs::metadata(&path).unwrap().permissions().mode() & 0o777;
        assert_eq!(mode(), 0o700);
        drop(files);
        fs::set_permissions(&path, Permissions::from_mode(0o755)).unwrap();
        let _files = DiskFiles::open(&path).unwrap();
        assert_eq!(mode(), 0o700);
    }

    #[test]
    fn dropping_the_holder_frees_the_directory() {
        let (_dir, files) = opened();
        let path = files.dir.clone();
        drop(files);
        assert!(DiskFiles::open(&path).is_ok());
    }

    #[test]
    fn bytes_are_written_and_read_at_offsets() {
        let (_dir, files) = opened();
        let file = files.create("wal/a").unwrap();
        file.write_at(3, b"abc").unwrap();
        let mut buffer = [9; 8];
        assert_eq!(file.read_at(1, &mut buffer).unwrap(), 5);
        assert_eq!(buffer, [0, 0, b'a', b'b', b'c', 9, 9, 9]);
        file.set_len(4).unwrap();
        assert_eq!(files.open("wal/a").unwrap().size_bytes().unwrap(), 4);
    }

    #[test]
    fn names_are_listed_in_order_and_without_folders() {
        let (_dir, files) = opened();
        for name in ["wal/b", "wal/a", "c"] {
            files.create(name).unwrap();
        }
        files.rename("wal/b", "wal/c").unwrap();
        assert_eq!(files.list("wal").unwrap(), ["a", "c"]);
        assert_eq!(files.list("").unwrap(), [LOCK_NAME, "c"]);
        assert!(files.list("absent").unwrap().is_empty());
    }

    #[test]
    fn creating_what_exists_and_opening_what_does_not_are_told_apart() {
        let (_dir, files) = opened();
        files.create("a").unwrap();
        assert_eq!(files.create("a").err().unwrap().kind(), ErrorKind::AlreadyExists);
        files.remove("a").unwrap();
        assert_eq!(files.open("a").err().unwrap().kind(), ErrorKind::NotFound);
    }

    #[test]
    fn a_new_folders_own_name_is_made_durable_with_those_in_it_and_once() {
        let (_dir, files) = opened();
        files.create("wal/a").unwrap();
        assert!(!files.folders.lock().contains_key(""));
        files.sync_folder("wal").unwrap();
        let null = Arc::new(File::open("/dev/null").unwrap());
        let above = files.folders.lock().insert(String::new(), null);
        assert!(above.is_some(), "the directory above was synced");
        files.sync_folder("wal").expect("it is not, the next time: the null device cannot be");
    }

    /// The null device stands for each of them: it cannot be synced, and says so if that is tried.
    #[test]
    fn files_folders_and_new_folders_names_are_really_synced() {
        let null = || File::open("/dev/null").unwrap();
        assert!(FileHandle::sync_data(&null()).is_err());
        let (_dir, files) = opened();
        files.create("wal/a").unwrap();
        for folder in ["wal", ""] {
            files.folders.lock().insert(folder.to_owned(), Arc::new(null()));
            assert!(files.sync_folder("wal").is_err(), "{folder:?}");
            files.folders.lock().remove(folder);
        }
    }

    #[test]
    fn a_folder_that_was_synced_once_is_not_opened_again() {
        let (_dir, files) = opened();
        files.create("wal/a").unwrap();
        files.sync_folder("wal").unwrap();
        // What cannot be opened any more is synced all the same.
        fs::rename(files.dir.join("wal"), files.dir.join("elsewhere")).unwrap();
        files.sync_folder("wal").unwrap();
    }

    #[test]
    fn the_file_system_has_room() {
        assert!(opened().1.free_bytes().unwrap() > 0);
    }
}
