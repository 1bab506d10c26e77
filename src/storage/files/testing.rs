//! An in-memory disk for tests. It can inject faults, run out of space and simulate power loss.
//!
//! After a power loss, each page of a file randomly has either its last synced or its last written
//! contents. The directory entries either all revert to their last synced state or all keep their
//! current state.
#![allow(clippy::unwrap_used, reason = "only tests use this module")]

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::sync::Arc;

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::encryption::Cipher;
use crate::encryption::testing::fixed_key_cipher;
use crate::files::{FileHandle, Files};

/// The size of the pages that a simulated power loss keeps or reverts independently. It is small,
/// so that even a few small WAL records span several pages.
const PAGE_BYTES: usize = 64;

/// A mutating disk operation into which a fault can be injected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskOperation {
    /// Creating a file with `Files::create`.
    Create,
    /// Writing bytes at an offset with `FileHandle::write_at`.
    Write,
    /// Making a file's contents durable with `FileHandle::sync_data`.
    Sync,
    /// Truncating or extending a file with `FileHandle::set_len`.
    SetLen,
    /// Deleting a file with `Files::remove`.
    Remove,
    /// Renaming a file with `Files::rename`.
    Rename,
    /// Making a directory's entries durable with `Files::sync_dir`.
    SyncDir,
}

/// An in-memory disk. Clones share the same state.
#[derive(Clone, Default)]
pub struct MemoryFiles {
    disk: Arc<Mutex<MemoryDiskState>>,
    cipher: Option<Arc<Cipher>>,
}

/// The files of a simulated disk, both as they are now and as they would survive a power loss.
#[derive(Default)]
struct MemoryDiskState {
    names: BTreeMap<String, FileId>,
    durable_names: BTreeMap<String, FileId>,
    contents: BTreeMap<FileId, FileContent>,
    next_file: u64,
    max_bytes: Option<usize>,
    fault: Option<InjectedFault>,
    operations: u64,
    /// The value of `operations` after which the simulated crash occurs. All later operations fail.
    crash_after: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct FileId(u64);

#[derive(Clone, Default)]
struct FileContent {
    bytes: Vec<u8>,
    durable: Vec<u8>,
}

#[derive(Clone, Copy)]
struct InjectedFault {
    op: DiskOperation,
    /// The number of matching operations that succeed before the fault fires.
    passes: u64,
    /// The error to return. `None` means EMFILE, which has no `ErrorKind`.
    kind: Option<ErrorKind>,
}

impl MemoryFiles {
    /// Creates an empty disk, with or without encryption.
    pub fn new(encrypted: bool) -> MemoryFiles {
        MemoryFiles::default().with_cipher(encrypted.then(fixed_key_cipher))
    }

    /// Returns a handle to the same disk that uses `cipher`.
    pub fn with_cipher(&self, cipher: Option<Arc<Cipher>>) -> MemoryFiles {
        MemoryFiles { disk: Arc::clone(&self.disk), cipher }
    }

    /// Injects one failure: the next `passes` operations of type `op` succeed, and the one after
    /// them fails with `kind`.
    pub fn inject_failure(&self, op: DiskOperation, passes: u64, kind: ErrorKind) {
        self.disk.lock().fault = Some(InjectedFault { op, passes, kind: Some(kind) });
    }

    /// Makes the next `op` fail once with EMFILE.
    pub fn fail_with_emfile(&self, op: DiskOperation) {
        self.disk.lock().fault = Some(InjectedFault { op, passes: 0, kind: None });
    }

    /// Limits the total size of all files. `None` removes the limit.
    pub fn set_capacity_bytes(&self, max_bytes: Option<usize>) {
        self.disk.lock().max_bytes = max_bytes;
    }

    /// Schedules a simulated crash. The next `operations` disk operations succeed, and all later
    /// ones fail. If the first operation that fails is a write, half of its bytes are written.
    pub fn crash_after_operations(&self, operations: u64) {
        let mut disk = self.disk.lock();
        disk.crash_after = Some(disk.operations + operations);
    }

    /// Ends the simulated crash, so that operations succeed again. Unsynced writes are kept, as
    /// they are when a process is killed but the machine keeps running.
    pub fn restart(&self) {
        self.disk.lock().crash_after = None;
    }

    /// Returns one possible state of the disk after a power loss.
    pub fn after_power_loss(&self, seed: u64) -> MemoryFiles {
        let disk = self.disk.lock();
        let mut rng = StdRng::seed_from_u64(seed);
        let names = if rng.random_bool(0.5) { &disk.names } else { &disk.durable_names };
        let after = MemoryFiles::default().with_cipher(self.cipher.clone());
        for (name, id) in names {
            after.set_file_contents(name, disk.contents[id].after_power_loss(&mut rng));
        }
        after
    }

    /// Returns an independent copy of the disk.
    pub fn copy(&self) -> MemoryFiles {
        let after = MemoryFiles::default().with_cipher(self.cipher.clone());
        for name in self.file_names() {
            after.set_file_contents(&name, self.file_contents(&name));
        }
        after
    }

    /// Returns the paths of all files in sorted order, including files that are not durable yet.
    pub fn file_names(&self) -> Vec<String> {
        self.disk.lock().names.keys().cloned().collect()
    }

    /// Returns the current contents of a file, including writes that have not been synced. Panics
    /// if the file does not exist.
    pub fn file_contents(&self, name: &str) -> Vec<u8> {
        let disk = self.disk.lock();
        disk.contents[&disk.names[name]].bytes.clone()
    }

    /// Durably sets the contents of a file.
    pub fn set_file_contents(&self, name: &str, bytes: Vec<u8>) {
        let mut disk = self.disk.lock();
        let id = disk.add_empty_file(name);
        disk.durable_names.insert(name.to_owned(), id);
        disk.contents.insert(id, FileContent { durable: bytes.clone(), bytes });
    }

    /// Durably modifies the contents of a file.
    pub fn edit_file(&self, name: &str, change: impl FnOnce(&mut Vec<u8>)) {
        let mut bytes = self.file_contents(name);
        change(&mut bytes);
        self.set_file_contents(name, bytes);
    }
}

impl FileContent {
    /// Returns one possible content of the file after a power loss, in which unsynced writes may be
    /// lost.
    fn after_power_loss(&self, rng: &mut StdRng) -> Vec<u8> {
        let len = if rng.random_bool(0.5) { self.bytes.len() } else { self.durable.len() };
        let mut after = self.bytes.clone();
        after.resize(len, 0);
        let mut durable = self.durable.clone();
        durable.resize(len, 0);
        for (page, old) in after.chunks_mut(PAGE_BYTES).zip(durable.chunks(PAGE_BYTES)) {
            if rng.random_bool(0.5) {
                page.copy_from_slice(old);
            }
        }
        after
    }

    fn write(&mut self, offset: usize, bytes: &[u8]) {
        let end = offset + bytes.len();
        if self.bytes.len() < end {
            self.bytes.resize(end, 0);
        }
        self.bytes[offset..end].copy_from_slice(bytes);
    }
}

impl MemoryDiskState {
    fn add_empty_file(&mut self, name: &str) -> FileId {
        self.next_file += 1;
        let id = FileId(self.next_file);
        self.names.insert(name.to_owned(), id);
        self.contents.insert(id, FileContent::default());
        id
    }

    /// Counts an operation and fails it if a crash or fault is scheduled.
    fn start_operation(&mut self, op: DiskOperation) -> io::Result<()> {
        self.operations += 1;
        if self.crash_after.is_some_and(|last| self.operations > last) {
            return Err(io::Error::other("simulated crash"));
        }
        match &mut self.fault {
            Some(fault) if fault.op == op && fault.passes == 0 => {
                let kind = fault.kind;
                self.fault = None;
                Err(kind
                    .map_or_else(|| io::Error::from_raw_os_error(libc::EMFILE), io::Error::from))
            }
            Some(fault) if fault.op == op => {
                fault.passes -= 1;
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Returns whether the current operation is the one that the crash interrupts.
    fn is_crashing_operation(&self) -> bool {
        self.crash_after.is_some_and(|last| self.operations == last + 1)
    }

    fn used_bytes(&self) -> usize {
        self.names.values().map(|id| self.contents[id].bytes.len()).sum()
    }

    fn check_capacity(&self, id: FileId, end: usize) -> io::Result<()> {
        let growth = end.saturating_sub(self.contents[&id].bytes.len());
        match self.max_bytes {
            Some(max) if growth > 0 && self.used_bytes() + growth > max => {
                Err(ErrorKind::StorageFull.into())
            }
            _ => Ok(()),
        }
    }

    fn file_id(&self, name: &str) -> io::Result<FileId> {
        self.names.get(name).copied().ok_or_else(|| ErrorKind::NotFound.into())
    }
}

struct MemoryFile {
    disk: Arc<Mutex<MemoryDiskState>>,
    id: FileId,
}

impl MemoryFile {
    fn with_content<T>(&self, action: impl FnOnce(&mut FileContent) -> T) -> T {
        action(self.disk.lock().contents.get_mut(&self.id).unwrap())
    }
}

impl FileHandle for MemoryFile {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let offset = usize::try_from(offset).unwrap();
        self.with_content(|content| {
            let rest = content.bytes.get(offset..).unwrap_or_default();
            let len = rest.len().min(buffer.len());
            buffer[..len].copy_from_slice(&rest[..len]);
            Ok(len)
        })
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let offset = usize::try_from(offset).unwrap();
        let mut disk = self.disk.lock();
        disk.check_capacity(self.id, offset + bytes.len())?;
        let result = disk.start_operation(DiskOperation::Write);
        // Simulate a torn write: a write that hits an injected fault or the crash stores only its
        // first half. Writes after the crash store nothing.
        let written = match &result {
            Ok(()) => bytes.len(),
            Err(_) if disk.crash_after.is_none() || disk.is_crashing_operation() => bytes.len() / 2,
            Err(_) => 0,
        };
        disk.contents.get_mut(&self.id).unwrap().write(offset, &bytes[..written]);
        result
    }

    fn sync_data(&self) -> io::Result<()> {
        self.disk.lock().start_operation(DiskOperation::Sync)?;
        self.with_content(|content| content.durable = content.bytes.clone());
        Ok(())
    }

    fn size_bytes(&self) -> io::Result<u64> {
        Ok(self.with_content(|content| content.bytes.len() as u64))
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        let bytes = usize::try_from(bytes).unwrap();
        let mut disk = self.disk.lock();
        disk.start_operation(DiskOperation::SetLen)?;
        disk.contents.get_mut(&self.id).unwrap().bytes.resize(bytes, 0);
        Ok(())
    }
}

fn parent_dir(name: &str) -> &str {
    name.split_once('/').map_or("", |(dir, _)| dir)
}

impl Files for MemoryFiles {
    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        let names = self.file_names().into_iter().filter(|name| parent_dir(name) == dir);
        Ok(names.map(|name| name.rsplit('/').next().unwrap().to_owned()).collect())
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn FileHandle>> {
        let id = self.disk.lock().file_id(name)?;
        Ok(Box::new(MemoryFile { disk: Arc::clone(&self.disk), id }))
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn FileHandle>> {
        let mut disk = self.disk.lock();
        disk.start_operation(DiskOperation::Create)?;
        if disk.file_id(name).is_ok() {
            return Err(ErrorKind::AlreadyExists.into());
        }
        let id = disk.add_empty_file(name);
        Ok(Box::new(MemoryFile { disk: Arc::clone(&self.disk), id }))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut disk = self.disk.lock();
        disk.start_operation(DiskOperation::Remove)?;
        disk.file_id(name)?;
        disk.names.remove(name);
        Ok(())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut disk = self.disk.lock();
        disk.start_operation(DiskOperation::Rename)?;
        let id = disk.file_id(from)?;
        disk.names.remove(from);
        disk.names.insert(to.to_owned(), id);
        Ok(())
    }

    fn sync_dir(&self, dir: &str) -> io::Result<()> {
        let mut disk = self.disk.lock();
        disk.start_operation(DiskOperation::SyncDir)?;
        disk.durable_names.retain(|name, _| parent_dir(name) != dir);
        let current = disk.names.clone();
        let durable = current.into_iter().filter(|(name, _)| parent_dir(name) == dir);
        disk.durable_names.extend(durable);
        Ok(())
    }

    fn free_bytes(&self) -> io::Result<u64> {
        let disk = self.disk.lock();
        let max = disk.max_bytes.unwrap_or(usize::MAX);
        Ok(max.saturating_sub(disk.used_bytes()) as u64)
    }

    fn cipher(&self) -> Option<&Arc<Cipher>> {
        self.cipher.as_ref()
    }
}

/// Runs a test with `count` seeds. On failure, prints the command that replays the failing seed.
#[allow(clippy::print_stderr, reason = "the test harness captures the replay command")]
pub fn run_with_seeds(test: &str, count: u64, run: impl Fn(u64)) {
    struct ReplayOnPanic<'a>(&'a str, u64);
    impl Drop for ReplayOnPanic<'_> {
        fn drop(&mut self) {
            if std::thread::panicking() {
                eprintln!(
                    "replay: COTERIE_SEED={} cargo test --lib {} -- --include-ignored",
                    self.1, self.0
                );
            }
        }
    }
    let variable = |name| std::env::var(name).ok()?.parse::<u64>().ok();
    let base = variable("COTERIE_SIM_BASE").unwrap_or(0);
    let seeds = variable("COTERIE_SEED").map_or(base..base + count, |seed| seed..seed + 1);
    for seed in seeds {
        let _guard = ReplayOnPanic(test, seed);
        run(seed);
    }
}
