//! Tests the simulated disk.

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use coterie_test_support::disk::{FaultyDisk, PAGE_BYTES};
use coterie_test_support::harness::NodeSpec;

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
    check_injected_faults(&dir, &PathBuf::from(std::env::var("POWER_LOSS_FAULTS").expect("set")));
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
