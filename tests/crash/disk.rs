//! Controls the simulated disk of `power_loss.c`, which can lose unsynced data, return I/O errors
//! or fill up. Also has helpers for copying data directories.

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use coterie_test_support::harness::NodeSpec;
use coterie_test_support::rng::SimRng;
use tempfile::TempDir;

/// The unit, in bytes, in which a simulated power loss keeps or discards unsynced data.
const PAGE_BYTES: usize = 4096;

/// The simulated disk of one node.
pub(crate) struct FaultyDisk {
    /// The node's data directory. It contains everything that the node has written, whether synced
    /// or not.
    pub(crate) data: PathBuf,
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
    pub(crate) fn attach(spec: &mut NodeSpec, track_syncs: bool) -> Self {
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
    pub(crate) fn inject_fault(&self, name: &str, argument: &str) {
        let temp = self.faults.join("draft");
        fs::write(&temp, argument).expect("a fault file");
        fs::rename(temp, self.faults.join(name)).expect("a fault file");
    }

    /// Removes an injected fault.
    pub(crate) fn clear_fault(&self, name: &str) {
        fs::remove_file(self.faults.join(name)).expect("a fault file");
    }

    /// Marks all current data as durable, by copying the data directory to the image that holds the
    /// synced data.
    pub(crate) fn mark_all_synced(&self) {
        replace_directory_with_copy(&self.data, &self.image);
    }

    /// Simulates a power loss that discards all unsynced data.
    pub(crate) fn lose_power(&self) {
        fs::remove_dir_all(&self.data).expect("a data directory");
        fs::rename(&self.image, &self.data).expect("an image");
    }

    /// Simulates a power loss that keeps a random subset of the unsynced pages and discards the
    /// rest. Returns how many pages and file size changes were unsynced.
    pub(crate) fn lose_power_keeping_random_pages(&self, rng: &mut SimRng) -> usize {
        let differences = self.keep_random_pages(&self.data, &self.image, rng);
        self.lose_power();
        differences
    }

    /// Returns the number of pages that would not survive a power loss now.
    pub(crate) fn unsynced_page_count(&self) -> usize {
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
pub(crate) fn list_files(dir: &Path) -> Vec<PathBuf> {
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
pub(crate) fn replace_directory_with_copy(from: &Path, to: &Path) {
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
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/crash/power_loss.c");
        let target_dir = Path::new(env!("CARGO_TARGET_TMPDIR"));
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

/// The environment variable through which the self-test of the simulated disk passes the data
/// directory to its child process.
const CHILD_DIR: &str = "COTERIE_CRASH_DISK_CHILD";

/// Tests the simulated disk itself, because the other crash tests depend on it.
#[test]
fn simulated_disk_loses_unsynced_data_and_injects_faults() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let mut spec = NodeSpec::new(root.path(), "child", &[]);
    let disk = FaultyDisk::attach(&mut spec, true);
    fs::write(disk.data.join("old"), "before").expect("a file");
    disk.mark_all_synced();
    let child = Command::new(std::env::current_exe().expect("the test binary"))
        .args(["disk::self_test_child", "--exact", "--ignored", "--nocapture"])
        .envs(spec.environment.iter().map(|(name, value)| (name, value)))
        .env(CHILD_DIR, &disk.data)
        .env("COTERIE_CRASH_FAULTS", &disk.faults)
        .status()
        .expect("a child");
    assert!(child.success(), "the child failed");
    assert!(disk.unsynced_page_count() > 0);
    disk.lose_power();
    let contents = |name: &str| fs::read(disk.data.join(name)).ok();
    assert_eq!(contents("synced"), Some(b"durable".to_vec()));
    assert_eq!(contents("unsynced"), Some(Vec::new()), "the file must exist but be empty");
    assert_eq!(contents("renamed"), Some(b"moved".to_vec()));
    assert_eq!(contents("old"), Some(b"before".to_vec()), "an unsynced overwrite must be undone");
    assert_eq!(contents("removed"), None);
    let mut truncated = vec![b'a'; 10];
    truncated.resize(3 * PAGE_BYTES, 0);
    assert_eq!(contents("cut"), Some(truncated), "truncated data must not reappear");
    assert_eq!(contents("duplicated"), Some(b"by another descriptor".to_vec()));
}

#[test]
#[ignore = "run by the disk self-test with the library preloaded"]
fn self_test_child() {
    let dir = PathBuf::from(std::env::var(CHILD_DIR).expect("set by the test"));
    let create = |name: &str| File::create_new(dir.join(name)).expect("a new file");
    let write = |file: &File, text: &str| file.write_all_at(text.as_bytes(), 0).expect("written");
    let synced = create("synced");
    write(&synced, "durable");
    synced.sync_data().expect("synced");
    write(&synced, "changed");
    write(&create("unsynced"), "lost");
    let old = File::options().write(true).open(dir.join("old")).expect("the old file");
    write(&old, "after!");
    let moved = create("moved");
    write(&moved, "moved");
    moved.sync_all().expect("synced");
    fs::rename(dir.join("moved"), dir.join("renamed")).expect("renamed");
    create("removed").sync_all().expect("synced");
    fs::remove_file(dir.join("removed")).expect("removed");
    let truncated = create("cut");
    write(&truncated, &"a".repeat(3 * PAGE_BYTES));
    truncated.sync_data().expect("synced");
    truncated.set_len(10).expect("truncated");
    truncated.set_len(3 * PAGE_BYTES as u64).expect("grown");
    truncated.sync_data().expect("synced");
    let duplicated = create("duplicated");
    write(&duplicated.try_clone().expect("a second descriptor"), "by another descriptor");
    duplicated.sync_data().expect("synced");
    check_injected_faults(
        &dir,
        &PathBuf::from(std::env::var("COTERIE_CRASH_FAULTS").expect("set")),
    );
}

fn check_injected_faults(dir: &Path, faults: &Path) {
    let file = File::create_new(dir.join("faulty")).expect("a new file");
    let error = |result: std::io::Result<()>| result.err().and_then(|error| error.raw_os_error());
    fs::write(faults.join("eio"), "sync faulty").expect("a fault file");
    assert_eq!(error(file.sync_data()), Some(5));
    assert_eq!(error(file.write_all_at(b"a", 0)), None);
    fs::write(faults.join("eio"), "write faulty").expect("a fault file");
    assert_eq!(error(file.write_all_at(b"a", 0)), Some(5));
    fs::remove_file(faults.join("eio")).expect("a fault file");
    fs::write(faults.join("size"), "1").expect("a fault file");
    assert_eq!(error(file.write_all_at(b"a", 0)), None, "an overwrite needs no free space");
    assert_eq!(error(file.write_all_at(&[1; 2 * PAGE_BYTES], 0)), Some(28));
    fs::remove_file(faults.join("size")).expect("a fault file");
    let mut byte = [0];
    File::open(dir.join("faulty")).expect("it opens").read_exact(&mut byte).expect("one byte");
    assert_eq!(byte, *b"a");
}
