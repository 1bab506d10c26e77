use super::*;

fn create_synced_file(files: &dyn Files, name: &str, bytes: &[u8]) {
    let file = files.create(name).unwrap();
    file.write_at(0, bytes).unwrap();
    file.sync_data().unwrap();
    files.sync_dir("wal").unwrap();
}

fn read_file(files: &dyn Files, name: &str) -> io::Result<Vec<u8>> {
    files.open(name)?.read_all()
}

#[test]
fn power_loss_keeps_only_synced_data() {
    let disk = SimDisk::new();
    let files = disk.mount();
    create_synced_file(&*files, "wal/1", b"kept");
    files.open("wal/1").unwrap().write_at(4, b"lost").unwrap();
    assert_eq!(read_file(&*files, "wal/1").unwrap(), b"keptlost");
    disk.crash(UnsyncedDataSurvival::Pages(0), &mut SimRng::new(1));
    assert_eq!(read_file(&*disk.mount(), "wal/1").unwrap(), b"kept");
}

#[test]
fn process_crash_keeps_unsynced_data() {
    let disk = SimDisk::new();
    disk.mount().create("wal/1").unwrap().write_at(0, b"unsynced").unwrap();
    disk.crash(UnsyncedDataSurvival::Everything, &mut SimRng::new(1));
    assert_eq!(read_file(&*disk.mount(), "wal/1").unwrap(), b"unsynced");
}

#[test]
fn file_may_vanish_without_directory_sync() {
    let disk = SimDisk::new();
    let file = disk.mount().create("wal/1").unwrap();
    file.write_at(0, b"data").unwrap();
    file.sync_data().unwrap();
    disk.crash(UnsyncedDataSurvival::Pages(0), &mut SimRng::new(1));
    let read_result = read_file(&*disk.mount(), "wal/1").map_err(|error| error.kind());
    assert_eq!(read_result, Err(io::ErrorKind::NotFound));
}

#[test]
fn unsynced_removal_may_be_undone() {
    let disk = SimDisk::new();
    create_synced_file(&*disk.mount(), "wal/1", b"old");
    disk.mount().remove("wal/1").unwrap();
    assert!(disk.mount().list("wal").unwrap().is_empty());
    disk.crash(UnsyncedDataSurvival::Pages(0), &mut SimRng::new(1));
    assert_eq!(disk.mount().list("wal").unwrap(), ["1"]);
}

#[test]
fn power_loss_keeps_a_subset_of_pages() {
    let mixed = (0..20).any(|seed| {
        let disk = SimDisk::new();
        create_synced_file(&*disk.mount(), "wal/1", &[0; 16 * 4096]);
        disk.mount().open("wal/1").unwrap().write_at(0, &[1; 16 * 4096]).unwrap();
        disk.crash(UnsyncedDataSurvival::Pages(500), &mut SimRng::new(seed));
        let bytes = read_file(&*disk.mount(), "wal/1").unwrap();
        bytes.chunks(4096).any(|page| page[0] == 0) && bytes.chunks(4096).any(|page| page[0] == 1)
    });
    assert!(mixed, "none of 20 seeds kept only some of the pages");
}

#[test]
fn handle_from_before_a_crash_fails() {
    let disk = SimDisk::new();
    let file = disk.mount().create("wal/1").unwrap();
    disk.crash(UnsyncedDataSurvival::Everything, &mut SimRng::new(1));
    assert!(file.write_at(0, b"late").is_err());
}

#[test]
fn failed_sync_loses_unsynced_data() {
    let disk = SimDisk::new();
    create_synced_file(&*disk.mount(), "wal/1", b"kept");
    let file = disk.mount().open("wal/1").unwrap();
    file.write_at(4, b"lost").unwrap();
    disk.set_faults(|faults| faults.next_sync_fails = true);
    assert!(file.sync_data().is_err());
    assert!(file.sync_data().is_ok(), "a retried sync should succeed despite the data loss");
    disk.crash(UnsyncedDataSurvival::Pages(0), &mut SimRng::new(1));
    assert_eq!(read_file(&*disk.mount(), "wal/1").unwrap(), b"kept");
}

#[test]
fn full_disk_rejects_growth_but_allows_overwrites() {
    let disk = SimDisk::new();
    create_synced_file(&*disk.mount(), "wal/1", b"1234");
    disk.set_faults(|faults| faults.full = true);
    let file = disk.mount().open("wal/1").unwrap();
    assert_eq!(file.write_at(2, b"long").map_err(|e| e.kind()), Err(io::ErrorKind::StorageFull));
    assert!(file.write_at(0, b"4321").is_ok());
    assert_eq!(disk.mount().free_bytes().unwrap(), 0);
}
