//! Tests of the log archive, with entries from compactions of a [`GroupLogs`].

use bytes::Bytes;
use coterie_core::planted::PlantedBug;
use coterie_core::raft::entry::{HardState, LogStart, Payload};
use coterie_core::raft::membership::Membership;
use coterie_core::types::{LogIndex, Lsn, NodeId, Term};

use super::*;
use crate::encryption::testing::fixed_key_cipher;
use crate::files::testing::MemoryFiles;
use crate::wal::GroupChange;

const GROUP: GroupId = GroupId::for_test(7);
const REPLICA: ReplicaId = ReplicaId(70);
const LIMITS: ArchiveLimits =
    ArchiveLimits { max_bytes: 1 << 20, max_age: Duration::from_secs(80) };

fn position(index: u64) -> LogPosition {
    LogPosition { index: LogIndex(index), term: Term(1) }
}

fn entry(index: u64) -> Entry {
    let payload = Payload::Command(Bytes::from(format!("secret {index:0111}")));
    Entry { term: Term(1), index: LogIndex(index), payload }
}

fn log_start(position: LogPosition) -> LogStart {
    let membership = Membership::initial([(REPLICA, NodeId(1)), (ReplicaId(1), NodeId(2))].into());
    LogStart { position, membership, membership_index: LogIndex(0) }
}

struct Fixture {
    archive: LogArchive,
    logs: Mutex<GroupLogs>,
    now_ms: u64,
}

impl Fixture {
    /// Opens the archive of a replica whose log is empty and starts at the index `start`.
    fn open(files: &MemoryFiles, limits: ArchiveLimits, start: u64) -> Fixture {
        let archive = LogArchive::open(Arc::new(files.clone()), limits).unwrap();
        let mut logs = GroupLogs::new_for_recovery();
        let start = log_start(position(start));
        let base = GroupRecord::for_new_replica(GROUP, REPLICA, HardState::default(), start);
        logs.apply_record(Lsn(1), &base).unwrap();
        Fixture { archive, logs: Mutex::new(logs), now_ms: 0 }
    }

    fn apply(&self, change: GroupChange) {
        let record = GroupRecord { group: GROUP, replica: REPLICA, change };
        self.logs.lock().apply_record(Lsn(1), &record).unwrap();
    }

    fn last_index(&self) -> u64 {
        self.logs.lock().get(GROUP).unwrap().last_position().index.0
    }

    /// Appends and compacts `blocks` batches of ten entries.
    fn archive_blocks(&self, blocks: usize) {
        for _ in 0..blocks {
            let last = self.last_index() + 10;
            self.apply(GroupChange::Entries((last - 9..=last).map(entry).collect()));
            self.apply(GroupChange::Start(log_start(position(last))));
            self.archive.sync(&self.logs, self.now_ms);
        }
    }

    /// Returns the first and last index that a read returns, after checking the entries.
    fn read(&self, next: u64, through: u64) -> Option<(u64, u64)> {
        let next = LogIndex(next);
        let read = ArchiveRead { to: ReplicaId(1), next, through: position(through) };
        let slice = self.archive.read(&self.logs, GROUP, REPLICA, read, self.now_ms)?;
        let first = slice.previous.index.0 + 1;
        let last = slice.last_position().index.0;
        assert_eq!(slice.entries, (first..=last).map(entry).collect::<Vec<_>>());
        Some((first, last))
    }
}

fn contains_plaintext(files: &MemoryFiles) -> bool {
    let is_plaintext = |bytes: Vec<u8>| bytes.windows(6).any(|window| window == b"secret");
    files.file_names().iter().any(|name| is_plaintext(files.file_contents(name)))
}

#[test]
fn entries_survive_a_power_loss_and_a_replay_of_the_wal() {
    for encrypted in [false, true] {
        let files = MemoryFiles::new(encrypted);
        Fixture::open(&files, LIMITS, 0).archive_blocks(4);
        assert_eq!(contains_plaintext(&files), !encrypted);
        let files = files.after_power_loss(1);
        assert_eq!(Fixture::open(&files, LIMITS, 40).read(15, 40), Some((11, 40)));
        let replayed = Fixture::open(&files, LIMITS, 20);
        assert_eq!(replayed.read(15, 20), None, "the archive is ahead of the log");
        replayed.archive_blocks(3);
        assert_eq!(replayed.read(2, 45), Some((1, 45)));
        assert_eq!(Fixture::open(&files, LIMITS, 50).read(2, 50), Some((1, 50)));
    }
}

#[test]
fn entries_are_read_from_the_log_until_their_compaction_is_in_the_wal() {
    let fixture = Fixture::open(&MemoryFiles::new(false), LIMITS, 0);
    fixture.apply(GroupChange::Entries((1..=9).map(entry).collect()));
    assert_eq!(fixture.read(3, 6), Some((3, 6)));
    assert_eq!(fixture.read(3, 12), None);
    fixture.apply(GroupChange::Start(log_start(position(6))));
    assert_eq!(fixture.read(3, 6), Some((1, 6)));
}

#[test]
fn entries_before_a_snapshot_are_not_served() {
    let fixture = Fixture::open(&MemoryFiles::new(false), LIMITS, 0);
    fixture.archive_blocks(2);
    // The snapshot discards these entries, which may never have been committed.
    fixture.apply(GroupChange::Entries((21..=25).map(entry).collect()));
    fixture.apply(GroupChange::Start(log_start(position(30))));
    assert_eq!(fixture.read(15, 30), None);
    fixture.archive_blocks(1);
    assert_eq!([15, 22, 30].map(|next| fixture.read(next, 40)), [None; 3]);
    assert_eq!(fixture.read(31, 40), Some((31, 40)));
}

/// A cluster that is restored from volume snapshots continues with other entries than those that the
/// archive may already have.
#[test]
fn archive_that_does_not_lead_up_to_the_log_is_not_served() {
    let files = MemoryFiles::new(false);
    Fixture::open(&files, LIMITS, 0).archive_blocks(4);
    let restored = Fixture::open(&files, LIMITS, 20);
    let other = LogPosition { index: LogIndex(30), term: Term(2) };
    restored.apply(GroupChange::Start(log_start(other)));
    let read = ArchiveRead { to: ReplicaId(1), next: LogIndex(25), through: other };
    let is_served = || restored.archive.read(&restored.logs, GROUP, REPLICA, read, 0).is_some();
    assert!(!is_served());
    PlantedBug::set(Some(PlantedBug::ArchiveOfAnotherHistoryServed));
    let is_served_with_bug = is_served();
    PlantedBug::set(None);
    assert!(is_served_with_bug);
}

#[test]
fn oldest_entries_are_deleted_by_size_free_space_and_age() {
    let files = MemoryFiles::new(false);
    let mut fixture = Fixture::open(&files, ArchiveLimits { max_bytes: 20_000, ..LIMITS }, 0);
    let on_disk = || files.file_names().iter().map(|name| files.file_contents(name).len()).sum();
    fixture.archive_blocks(50);
    assert!((15_000..=20_000_usize).contains(&on_disk()), "{}", on_disk());
    assert_eq!([300, 401].map(|next| fixture.read(next, 500)), [None, Some((401, 500))]);

    fixture.archive.set_free_space(10_000, 20_000);
    assert!(fixture.archive.needs_trim(0));
    fixture.archive.trim(0);
    assert!((1..=10_000).contains(&on_disk()), "{}", on_disk());

    fixture.now_ms = 50_000;
    fixture.archive_blocks(1);
    fixture.archive.trim(81_000);
    assert_eq!([500, 501].map(|next| fixture.read(next, 510)), [None, Some((501, 510))]);
    fixture.archive.trim(131_000);
    assert_eq!(on_disk(), 0);
}

#[test]
fn corruption_never_yields_wrong_entries() {
    let intact = MemoryFiles::new(false);
    Fixture::open(&intact, LIMITS, 0).archive_blocks(2);
    let name = file_path(0);
    for offset in (0..intact.file_contents(&name).len()).step_by(7) {
        let files = intact.copy();
        files.edit_file(&name, |bytes| bytes[offset] ^= 1);
        assert_eq!(Fixture::open(&files, LIMITS, 20).read(2, 20), None, "offset {offset}");
    }
}

#[test]
fn archive_continues_after_a_failed_write() {
    let files = MemoryFiles::new(false);
    let fixture = Fixture::open(&files, LIMITS, 0);
    fixture.archive_blocks(1);
    files.set_capacity_bytes(Some(0));
    fixture.archive_blocks(1);
    files.set_capacity_bytes(None);
    fixture.archive_blocks(1);
    assert_eq!([5, 25].map(|next| fixture.read(next, 30)), [None, Some((21, 30))]);
}

#[test]
fn plaintext_files_are_deleted_when_encryption_is_enabled() {
    let files = MemoryFiles::new(false);
    Fixture::open(&files, LIMITS, 0).archive_blocks(2);
    Fixture::open(&files.with_cipher(Some(fixed_key_cipher())), LIMITS, 20).archive_blocks(1);
    assert!(!contains_plaintext(&files));
}
