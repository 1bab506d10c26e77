//! A simulated disk that keeps synced data across a crash and may lose the rest.
//!
//! Each file has two versions: the bytes that reads see, and the bytes that survive a power loss.
//! Writes, length changes and directory changes are only guaranteed to survive once synced. A power
//! loss keeps an arbitrary subset of the unsynced pages and a prefix of the unsynced directory
//! changes (Pillai et al., "All File Systems Are Not Created Equal", OSDI 2014).

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};

use coterie_storage::data_keys;
use coterie_storage::encryption::{Cipher, RandomSource};
use coterie_storage::files::{FileHandle, Files};
use coterie_test_support::rng::SimRng;
use parking_lot::Mutex;

#[cfg(test)]
mod tests;

/// The unit of page cache writeback.
const PAGE_BYTES: u64 = 4096;

/// The unit of atomic device writes. A torn page ends at a sector boundary.
const SECTOR_BYTES: u64 = 512;

/// The free space reported by a disk that is not full.
const FREE_BYTES: u64 = 1 << 40;

/// How much unsynced data survives a crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UnsyncedDataSurvival {
    /// Process crash: everything written survives.
    Everything,
    /// Power loss: each unsynced page survives with this probability, in thousandths.
    Pages(u64),
}

/// The disk of one machine. It persists across node restarts.
#[derive(Default)]
pub(crate) struct SimDisk {
    contents: Mutex<DiskContents>,
    /// A text that is searched for in every write.
    watched_text: OnceLock<&'static str>,
    has_written_watched_text: AtomicBool,
}

/// The files and directory entries of a simulated disk, including changes that are not synced yet.
#[derive(Clone, Default)]
struct DiskContents {
    /// The number of crashes so far. A file handle remembers the value at which it was opened, and
    /// fails once the value has changed.
    generation: u64,
    next_file: u64,
    files: BTreeMap<u64, SimFile>,
    names: BTreeMap<String, u64>,
    synced_names: BTreeMap<String, u64>,
    unsynced_names: Vec<DirectoryChange>,
    faults: DiskFaults,
}

/// The faults injected into a disk.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DiskFaults {
    /// Writes that extend a file fail with `ENOSPC`.
    pub(crate) full: bool,
    /// The next sync fails with `EIO` and loses the unsynced data.
    pub(crate) next_sync_fails: bool,
    /// Planted (deliberate) bug: data syncs report success but make nothing durable.
    pub(crate) syncs_are_no_ops: bool,
}

/// A simulated file: its current bytes, its durable bytes, and the unsynced changes between them.
#[derive(Clone, Default)]
struct SimFile {
    bytes: Vec<u8>,
    synced: Vec<u8>,
    unsynced: Vec<FileContentChange>,
}

/// A write or resize of a file, which a crash may undo until the file is synced.
#[derive(Clone)]
enum FileContentChange {
    Write { offset: u64, bytes: Vec<u8> },
    SetLen { bytes: u64 },
}

/// A change to a directory entry, which a crash may undo until the directory is synced.
#[derive(Clone)]
enum DirectoryChange {
    Create { name: String, file: u64 },
    Remove { name: String },
    Rename { from: String, to: String },
}

impl SimDisk {
    pub(crate) fn new() -> Arc<SimDisk> {
        Arc::default()
    }

    /// Mounts the disk for a node that is starting. The mount is valid until the next crash.
    pub(crate) fn mount(self: &Arc<Self>) -> Arc<dyn Files> {
        Arc::new(MountedDisk {
            disk: self.clone(),
            generation: self.contents.lock().generation,
            cipher: None,
        })
    }

    /// Mounts the disk with encryption at rest, using `rng` for keys and nonces.
    pub(crate) fn mount_encrypted(self: &Arc<Self>, rng: SimRng) -> Arc<dyn Files> {
        let key_file = tempfile::NamedTempFile::new().expect("create key file");
        std::fs::write(&key_file, "7".repeat(64)).expect("write key file");
        let rng = Mutex::new(rng);
        let generation = self.contents.lock().generation;
        let random: RandomSource = Arc::new(move || rng.lock().next());
        let cipher = data_keys::load_cipher(&*self.mount(), Some(key_file.path()), &random);
        Arc::new(MountedDisk {
            disk: self.clone(),
            generation,
            cipher: cipher.expect("key should match the data directory"),
        })
    }

    /// Returns whether any file contains `text`.
    pub(crate) fn contains_text(&self, text: &str) -> bool {
        let contents = self.contents.lock();
        let mut files = contents.names.values().map(|file| &contents.files[file].bytes);
        files.any(|bytes| bytes.windows(text.len()).any(|window| window == text.as_bytes()))
    }

    /// Starts to search every write for `text`. A disk watches for only one text.
    pub(crate) fn watch_for_text(&self, text: &'static str) {
        self.watched_text.set(text).expect("the disk watches for no other text");
    }

    /// Returns whether the watched text was ever written, even if it has been deleted since.
    pub(crate) fn has_written_watched_text(&self) -> bool {
        self.has_written_watched_text.load(SeqCst)
    }

    fn search_for_watched_text(&self, bytes: &[u8]) {
        let Some(text) = self.watched_text.get().map(|text| text.as_bytes()) else { return };
        // `contains` is fast even in a test build, and rules out the zeros of a new WAL segment.
        if bytes.contains(&text[0]) && bytes.windows(text.len()).any(|window| window == text) {
            self.has_written_watched_text.store(true, SeqCst);
        }
    }

    /// Simulates a crash. Invalidates open handles. `survival` determines how much unsynced data is
    /// kept.
    pub(crate) fn crash(&self, survival: UnsyncedDataSurvival, rng: &mut SimRng) {
        let mut contents = self.contents.lock();
        contents.generation += 1;
        contents.apply_crash_to_directory_entries(survival, rng);
        let linked_files: Vec<u64> = contents.names.values().copied().collect();
        contents.files.retain(|file, _| linked_files.contains(file));
        contents.files.values_mut().for_each(|file| file.crash(survival, rng));
    }

    /// Replaces the contents with a copy of `other`. No node may be using this disk.
    pub(crate) fn copy_from(&self, other: &SimDisk) {
        let copied = other.contents.lock().clone();
        let mut contents = self.contents.lock();
        let generation = contents.generation + 1;
        *contents = DiskContents { generation, ..copied };
    }

    /// Changes the injected faults.
    pub(crate) fn set_faults(&self, change: impl FnOnce(&mut DiskFaults)) {
        change(&mut self.contents.lock().faults);
    }

    /// Returns whether the disk is full, or its next sync will fail.
    pub(crate) fn fails_writes(&self) -> bool {
        let faults = self.contents.lock().faults;
        faults.full || faults.next_sync_fails
    }
}

impl DiskContents {
    /// Simulates the effect of a crash on directory entries. Of the unsynced creations, removals
    /// and renames, the first few survive and the rest are lost.
    fn apply_crash_to_directory_entries(
        &mut self,
        survival: UnsyncedDataSurvival,
        rng: &mut SimRng,
    ) {
        let changes = std::mem::take(&mut self.unsynced_names);
        let surviving_changes = match survival {
            UnsyncedDataSurvival::Everything => changes.len(),
            UnsyncedDataSurvival::Pages(0) => 0,
            UnsyncedDataSurvival::Pages(_) => rng.random_index(changes.len() + 1),
        };
        changes
            .iter()
            .take(surviving_changes)
            .for_each(|change| change.apply(&mut self.synced_names));
        self.names = self.synced_names.clone();
    }

    fn apply_directory_change(&mut self, change: DirectoryChange) {
        change.apply(&mut self.names);
        self.unsynced_names.push(change);
    }

    fn file_id_by_name(&self, name: &str) -> io::Result<u64> {
        self.names.get(name).copied().ok_or_else(|| {
            io::Error::new(io::ErrorKind::NotFound, format!("no file {name} on this disk"))
        })
    }
}

impl DirectoryChange {
    fn apply(&self, names: &mut BTreeMap<String, u64>) {
        match self {
            DirectoryChange::Create { name, file } => {
                names.insert(name.clone(), *file);
            }
            DirectoryChange::Remove { name } => {
                names.remove(name);
            }
            DirectoryChange::Rename { from, to } => {
                if let Some(file) = names.remove(from) {
                    names.insert(to.clone(), file);
                }
            }
        }
    }

    fn affects_directory(&self, dir: &str) -> bool {
        match self {
            DirectoryChange::Create { name, .. } | DirectoryChange::Remove { name } => {
                is_in_dir(name, dir)
            }
            DirectoryChange::Rename { from, to } => is_in_dir(from, dir) || is_in_dir(to, dir),
        }
    }
}

/// Returns whether `name` is directly in `dir`. The root directory has the empty name.
fn is_in_dir(name: &str, dir: &str) -> bool {
    name.rsplit_once('/').map_or("", |(parent, _)| parent) == dir
}

impl SimFile {
    fn apply_unsynced_change(&mut self, change: FileContentChange) {
        change.apply(&mut self.bytes);
        self.unsynced.push(change);
    }

    fn sync(&mut self) {
        let changes = std::mem::take(&mut self.unsynced);
        changes.iter().for_each(|change| change.apply(&mut self.synced));
    }

    fn crash(&mut self, survival: UnsyncedDataSurvival, rng: &mut SimRng) {
        match survival {
            UnsyncedDataSurvival::Everything => self.sync(),
            UnsyncedDataSurvival::Pages(per_mille) => {
                for change in std::mem::take(&mut self.unsynced) {
                    change.apply_partially(&mut self.synced, per_mille, rng);
                }
            }
        }
        self.bytes = self.synced.clone();
    }
}

impl FileContentChange {
    fn apply(&self, to: &mut Vec<u8>) {
        match self {
            FileContentChange::SetLen { bytes } => set_len(to, to_index(*bytes)),
            FileContentChange::Write { offset, bytes } => write_at(to, *offset, bytes),
        }
    }

    fn apply_partially(&self, to: &mut Vec<u8>, per_mille: u64, rng: &mut SimRng) {
        match self {
            FileContentChange::SetLen { .. } => {
                if rng.chance(per_mille) {
                    self.apply(to);
                }
            }
            FileContentChange::Write { offset, bytes } => {
                for (page_offset, page) in split_write_into_pages(*offset, bytes) {
                    let surviving_len = surviving_byte_count(page, per_mille, rng);
                    write_at(to, page_offset, &page[..surviving_len]);
                }
            }
        }
    }
}

/// Returns how many leading bytes of an unsynced page survive a power loss. With a probability of
/// `per_mille` thousandths the page is written, either completely or torn at a sector boundary.
/// Otherwise nothing survives.
fn surviving_byte_count(page: &[u8], per_mille: u64, rng: &mut SimRng) -> usize {
    const TORN_PER_MILLE: u64 = 100;
    if !rng.chance(per_mille) {
        return 0;
    }
    if !rng.chance(TORN_PER_MILLE) {
        return page.len();
    }
    let sectors = rng.between(0, PAGE_BYTES / SECTOR_BYTES);
    page.len().min(to_index(sectors * SECTOR_BYTES))
}

/// Splits a write at page boundaries.
fn split_write_into_pages(offset: u64, bytes: &[u8]) -> Vec<(u64, &[u8])> {
    let mut at = offset;
    let mut rest = bytes;
    let mut pages = Vec::new();
    while !rest.is_empty() {
        let page_remaining = to_index(PAGE_BYTES - at % PAGE_BYTES);
        let (page, after) = rest.split_at(page_remaining.min(rest.len()));
        pages.push((at, page));
        at += page.len() as u64;
        rest = after;
    }
    pages
}

fn write_at(to: &mut Vec<u8>, offset: u64, bytes: &[u8]) {
    let from = to_index(offset);
    if bytes.is_empty() {
        return;
    }
    if to.len() < from {
        set_len(to, from);
    }
    let (overwritten, appended) = bytes.split_at(bytes.len().min(to.len() - from));
    to[from..from + overwritten.len()].copy_from_slice(overwritten);
    to.extend_from_slice(appended);
}

/// Truncates a file or extends it with zeros. In a test build, this is many times faster than
/// `Vec::resize`, which writes one byte at a time.
fn set_len(file: &mut Vec<u8>, len: usize) {
    file.truncate(len);
    file.extend_from_slice(&vec![0; len - file.len()]);
}

fn to_index(bytes: u64) -> usize {
    usize::try_from(bytes).expect("simulated files fit in memory")
}

/// A simulated disk as seen by a node, from the node's start until its next crash.
#[derive(Clone)]
struct MountedDisk {
    disk: Arc<SimDisk>,
    generation: u64,
    cipher: Option<Arc<Cipher>>,
}

impl MountedDisk {
    fn with_contents<T>(
        &self,
        f: impl FnOnce(&mut DiskContents) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut contents = self.disk.contents.lock();
        if contents.generation != self.generation {
            return Err(io::Error::other("file handle is from before a crash"));
        }
        // A real disk allocates nothing, so this one does not count toward allocation budgets.
        let mut result = None;
        allocation_counter::opt_out(|| result = Some(f(&mut contents)));
        result.expect("the closure has run")
    }

    fn new_file_handle(&self, file: u64) -> Box<dyn FileHandle> {
        Box::new(SimFileHandle { mount: self.clone(), file })
    }
}

impl Files for MountedDisk {
    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        self.with_contents(|contents| {
            let inside = contents.names.keys().filter(|name| is_in_dir(name, dir));
            Ok(inside.map(|name| name.rsplit('/').next().unwrap_or(name).to_owned()).collect())
        })
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn FileHandle>> {
        self.with_contents(|contents| contents.file_id_by_name(name))
            .map(|file| self.new_file_handle(file))
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn FileHandle>> {
        let file = self.with_contents(|contents| {
            check_not_full(contents)?;
            if contents.names.contains_key(name) {
                return Err(io::Error::new(io::ErrorKind::AlreadyExists, name.to_owned()));
            }
            contents.next_file += 1;
            let file = contents.next_file;
            contents.files.insert(file, SimFile::default());
            contents
                .apply_directory_change(DirectoryChange::Create { name: name.to_owned(), file });
            Ok(file)
        })?;
        Ok(self.new_file_handle(file))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.with_contents(|contents| {
            contents.file_id_by_name(name)?;
            contents.apply_directory_change(DirectoryChange::Remove { name: name.to_owned() });
            Ok(())
        })
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.with_contents(|contents| {
            contents.file_id_by_name(from)?;
            let change = DirectoryChange::Rename { from: from.to_owned(), to: to.to_owned() };
            contents.apply_directory_change(change);
            Ok(())
        })
    }

    fn sync_dir(&self, dir: &str) -> io::Result<()> {
        self.with_contents(|contents| {
            let changes = std::mem::take(&mut contents.unsynced_names);
            let (synced, unsynced) =
                changes.into_iter().partition(|change| change.affects_directory(dir));
            let _: &Vec<DirectoryChange> = &synced;
            synced.iter().for_each(|change| change.apply(&mut contents.synced_names));
            contents.unsynced_names = unsynced;
            Ok(())
        })
    }

    fn free_bytes(&self) -> io::Result<u64> {
        self.with_contents(|contents| Ok(if contents.faults.full { 0 } else { FREE_BYTES }))
    }

    fn cipher(&self) -> Option<&Arc<Cipher>> {
        self.cipher.as_ref()
    }
}

fn check_not_full(contents: &DiskContents) -> io::Result<()> {
    if contents.faults.full {
        return Err(io::Error::new(io::ErrorKind::StorageFull, "simulated disk is full"));
    }
    Ok(())
}

/// An open file, valid until the next crash.
struct SimFileHandle {
    mount: MountedDisk,
    file: u64,
}

impl SimFileHandle {
    fn with_file<T>(
        &self,
        f: impl FnOnce(&mut SimFile, &mut DiskFaults) -> io::Result<T>,
    ) -> io::Result<T> {
        self.mount.with_contents(|contents| {
            // A removed file stays readable and writable through an open handle.
            let file = contents.files.entry(self.file).or_default();
            f(file, &mut contents.faults)
        })
    }
}

impl FileHandle for SimFileHandle {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        self.with_file(|file, _| {
            let from = to_index(offset).min(file.bytes.len());
            let len = buffer.len().min(file.bytes.len() - from);
            buffer[..len].copy_from_slice(&file.bytes[from..from + len]);
            Ok(len)
        })
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.mount.disk.search_for_watched_text(bytes);
        self.with_file(|file, faults| {
            let extends = to_index(offset) + bytes.len() > file.bytes.len();
            if faults.full && extends {
                return Err(io::Error::new(io::ErrorKind::StorageFull, "simulated disk is full"));
            }
            file.apply_unsynced_change(FileContentChange::Write { offset, bytes: bytes.to_vec() });
            Ok(())
        })
    }

    fn sync_data(&self) -> io::Result<()> {
        self.with_file(|file, faults| {
            if std::mem::take(&mut faults.next_sync_fails) {
                // As on Linux, a failed sync marks the dirty pages as clean, so their contents
                // never reach the disk even if a later sync succeeds.
                file.unsynced.clear();
                return Err(io::Error::other("simulated EIO"));
            }
            if !faults.syncs_are_no_ops {
                file.sync();
            }
            Ok(())
        })
    }

    fn size_bytes(&self) -> io::Result<u64> {
        self.with_file(|file, _| Ok(file.bytes.len() as u64))
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.with_file(|file, faults| {
            if faults.full && to_index(bytes) > file.bytes.len() {
                return Err(io::Error::new(io::ErrorKind::StorageFull, "simulated disk is full"));
            }
            file.apply_unsynced_change(FileContentChange::SetLen { bytes });
            Ok(())
        })
    }
}
