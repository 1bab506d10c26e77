//! Controls the simulated disk of `power_loss.c`, which can lose unsynced data, return I/O errors
//! or fill up. Also has helpers for copying data directories.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use tempfile::TempDir;

use crate::harness::NodeSpec;
use crate::rng::SimRng;

/// The unit, in bytes, in which a simulated power loss keeps or discards unsynced data.
pub const PAGE_BYTES: usize = 4096;

/// The simulated disk of one node.
pub struct FaultyDisk {
    /// The node's data directory. It contains everything that the node has written, whether synced
    /// or not.
    pub data: PathBuf,
    /// A copy of the data directory that contains only synced data.
    image: PathBuf,
    faults: PathBuf,
    _root: TempDir,
}

impl FaultyDisk {
    /// Puts a node's data directory on a simulated disk.
    ///
    /// If `track_syncs` is true, the disk maintains a copy of the synced data. That copy is
    /// required by [`FaultyDisk::mark_all_synced`] and by the methods that simulate a power loss.
    pub fn attach(spec: &mut NodeSpec, track_syncs: bool) -> Self {
        let root = tempfile::tempdir().expect("a temporary directory");
        let disk = FaultyDisk {
            data: spec.data_dir.clone(),
            image: root.path().join("image"),
            faults: root.path().join("faults"),
            _root: root,
        };
        fs::create_dir(&disk.faults).expect("a directory for faults");
        fs::create_dir_all(&disk.data).expect("a data directory");
        let mut set = |name: &str, value: &Path| {
            spec.environment.push((name.to_owned(), value.display().to_string()));
        };
        set("LD_PRELOAD", preload_library_path());
        set("POWER_LOSS_DIR", &disk.data);
        set("POWER_LOSS_FAULTS", &disk.faults);
        if track_syncs {
            set("POWER_LOSS_IMAGE", &disk.image);
        }
        disk
    }

    /// Injects a fault, such as `eio` with the argument `sync wal/`. See `power_loss.c` for the
    /// list.
    pub fn inject_fault(&self, name: &str, argument: &str) {
        let temp = self.faults.join("draft");
        fs::write(&temp, argument).expect("a fault file");
        fs::rename(temp, self.faults.join(name)).expect("a fault file");
    }

    /// Removes an injected fault.
    pub fn clear_fault(&self, name: &str) {
        fs::remove_file(self.faults.join(name)).expect("a fault file");
    }

    /// Removes all injected faults.
    pub fn clear_all_faults(&self) {
        // The node removes the fault of an unreadable block when it overwrites the block.
        list_files(&self.faults).iter().for_each(|it| drop(fs::remove_file(self.faults.join(it))));
    }

    /// Makes reads of the block at `offset` in a file fail, until the block is overwritten.
    pub fn make_unreadable(&self, file: &Path, offset: u64) -> std::io::Result<()> {
        // The link keeps the file system from reusing the inode.
        let link = self.faults.join("bad-file");
        fs::hard_link(file, &link)?;
        self.inject_fault("bad-block", &format!("{} {offset}", link.metadata()?.ino()));
        Ok(())
    }

    /// Marks all current data as durable, by copying the data directory to the image that holds the
    /// synced data.
    pub fn mark_all_synced(&self) {
        replace_directory_with_copy(&self.data, &self.image);
    }

    /// Simulates a power loss that discards all unsynced data.
    pub fn lose_power(&self) {
        fs::remove_dir_all(&self.data).expect("a data directory");
        fs::rename(&self.image, &self.data).expect("an image");
    }

    /// Simulates a power loss that keeps a random subset of the unsynced pages and discards the
    /// rest. Returns how many pages and file size changes were unsynced.
    pub fn lose_power_keeping_random_pages(&self, rng: &mut SimRng) -> usize {
        let differences = self.keep_random_pages(&self.data, &self.image, rng);
        self.lose_power();
        differences
    }

    /// Returns the number of pages that would not survive a power loss now.
    pub fn unsynced_page_count(&self) -> usize {
        let mut differences = 0;
        for name in list_files(&self.image) {
            if let Some((live, synced)) = self.current_and_synced_contents(&name) {
                let pages = live.len().max(synced.len()).div_ceil(PAGE_BYTES);
                let differs = |index: &usize| page_at(&live, *index) != page_at(&synced, *index);
                differences += (0..pages).filter(differs).count();
            }
        }
        differences
    }

    /// Copies a random subset of the unsynced pages and file size changes into the image of synced
    /// data. Returns how many were unsynced in total.
    fn keep_random_pages(&self, _live: &Path, image: &Path, rng: &mut SimRng) -> usize {
        let mut differences = 0;
        for name in list_files(image) {
            let Some((live, synced)) = self.current_and_synced_contents(&name) else { continue };
            let file = File::options().write(true).open(image.join(&name)).expect("an image file");
            let low = live.len().min(synced.len());
            let high = live.len().max(synced.len());
            let size = rng.pick(&[low, high, low + rng.clone().random_index(high - low + 1)]);
            file.set_len(size as u64).expect("a size");
            differences += usize::from(low != high);
            for index in 0..size.div_ceil(PAGE_BYTES) {
                let live_page = page_at(&live, index);
                let synced_page = page_at(&synced, index);
                if live_page == synced_page {
                    continue;
                }
                differences += 1;
                if rng.chance(500) {
                    write_page(&file, index, live_page, size);
                }
            }
        }
        differences
    }

    /// Returns the current contents and the synced contents of a file. Returns `None` if the file
    /// exists only in the image of synced data, which happens when the node was killed during a
    /// rename or removal.
    fn current_and_synced_contents(&self, name: &Path) -> Option<(Vec<u8>, Vec<u8>)> {
        let live = fs::read(self.data.join(name)).ok()?;
        Some((live, fs::read(self.image.join(name)).expect("an image file")))
    }
}

/// Returns the page at `index`, truncated at the end of the file.
fn page_at(bytes: &[u8], index: usize) -> &[u8] {
    let start = (index * PAGE_BYTES).min(bytes.len());
    &bytes[start..(start + PAGE_BYTES).min(bytes.len())]
}

/// Writes a page to a file of `size` bytes, padding a short page with zeros.
fn write_page(file: &File, index: usize, bytes: &[u8], size: usize) {
    let start = index * PAGE_BYTES;
    let mut padded = bytes.to_vec();
    padded.resize(PAGE_BYTES.min(size - start), 0);
    file.write_all_at(&padded, start as u64).expect("a page");
}

/// Lists the files under `dir` recursively, as sorted relative paths.
pub fn list_files(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    let mut dirs = vec![PathBuf::new()];
    while let Some(subdir) = dirs.pop() {
        for entry in fs::read_dir(dir.join(&subdir)).expect("a directory") {
            let entry = entry.expect("an entry");
            let name = subdir.join(entry.file_name());
            if entry.file_type().expect("a type").is_dir() {
                dirs.push(name);
            } else {
                files.push(name);
            }
        }
    }
    files.sort();
    files
}

/// Replaces `to` with a copy of `from`.
pub fn replace_directory_with_copy(from: &Path, to: &Path) {
    if to.exists() {
        fs::remove_dir_all(to).expect("an old copy");
    }
    let copied = Command::new("cp").arg("-a").arg(from).arg(to).status().expect("cp runs");
    assert!(copied.success(), "cannot copy {} to {}", from.display(), to.display());
}

/// Compiles `power_loss.c` once per process and returns the path of the library.
fn preload_library_path() -> &'static Path {
    static LIBRARY: OnceLock<PathBuf> = OnceLock::new();
    LIBRARY.get_or_init(|| {
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("power_loss.c");
        let test = std::env::current_exe().expect("the path of the running executable");
        let target_dir = test.parent().expect("a target directory");
        let temp = target_dir.join(format!("power_loss.{}.so", std::process::id()));
        let mut compiler = Command::new("cc");
        compiler.args(["-O2", "-Wall", "-Werror", "-shared", "-fPIC", "-o"]);
        compiler.arg(&temp).arg(source).args(["-ldl", "-lpthread"]);
        let compiled = compiler.status().expect("these tests need a C compiler named cc");
        assert!(compiled.success(), "power_loss.c does not compile");
        let library = target_dir.join("power_loss.so");
        fs::rename(&temp, &library).expect("a library");
        library
    })
}
