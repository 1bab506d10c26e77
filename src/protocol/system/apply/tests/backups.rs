//! Keyspaces that are restored: created, written over, gone on with, or left alone.

use crate::protocol::system::SystemCommand;
use crate::protocol::system::backups::{BackupCommand, Backups, Restoration};
use crate::protocol::system::keyspace::{Keyspace, Marker, Mode};
use crate::protocol::system::samples::{Cluster, drop_named};
use crate::protocol::system::settings::Replication;
use crate::types::{KeyspaceId, LogIndex, Merge};

/// Restores these keyspaces; whether their keys may be written over.
fn restore(backup: &str, names: &[&str], merge: Merge, overwrites: bool) -> SystemCommand {
    let mode = Mode::Quorum;
    let replication = Replication::default();
    let created = Marker { index: LogIndex(0), request_id: 0 };
    let restoration = |name: &&str| {
        let id = KeyspaceId::numbered(99, merge);
        let name = (*name).to_owned();
        Restoration::new(Keyspace::new(id, name, mode, replication, created), None, overwrites)
    };
    let keyspaces = names.iter().map(restoration).collect();
    let backup = backup.to_owned();
    let run = None;
    SystemCommand::Backup(BackupCommand::Restore { backup, keyspaces, run })
}

/// Says that all rows of these keyspaces are restored.
fn restored(keyspaces: &[KeyspaceId], run: Option<u64>) -> SystemCommand {
    let keyspaces = keyspaces.iter().copied().collect();
    SystemCommand::Backup(BackupCommand::Restored { keyspaces, run, backup: None })
}

#[test]
fn keys_are_written_over_only_with_leave_or_to_go_on() {
    let mut cluster = Cluster::sized(1);
    let lww = Merge::Lww;
    let set = Merge::Set;
    let ids = [1, 2].map(|number| KeyspaceId::numbered(number, set));
    let restored = restored(&ids, None);
    // A command, the reason why it is refused, and how many keyspaces lack rows then.
    let cases = [
        (restore("a", &["x", "y"], set, false), "", 2),
        (restore("a", &["x", "y"], set, false), "", 2),
        (restore("b", &["x"], set, false), "--overwrite", 2),
        (restore("b", &["x"], set, true), "", 2),
        (restored, "", 0),
        (restore("b", &["new", "x"], set, false), "--overwrite", 0),
        (restore("b", &["x"], lww, true), "is not quorum and merged as lww", 0),
    ];
    for (number, (command, refusal, restoring)) in cases.into_iter().enumerate() {
        let told = cluster.apply(command).map_or_else(|error| error.to_string(), |_| String::new());
        assert!(
            told.contains(refusal) && told.is_empty() == refusal.is_empty(),
            "{number}: {told}"
        );
        assert_eq!(cluster.state.backups().restoring.len(), restoring, "{number}");
        assert_eq!(cluster.state.keyspaces().count(), 3, "{number}: none is created by half");
    }
    assert_eq!(ids.map(|id| cluster.state.keyspace(id).is_some()), [true; 2]);
    assert_eq!(ids.map(|id| cluster.state.backups().restored.contains_key(&id)), [true; 2]);
}

#[test]
fn a_keyspace_lacks_rows_until_its_last_restoration_is_over() {
    let mut cluster = Cluster::sized(1);
    // The second goes on with what the first has begun.
    for (backup, number) in [("a", 1), ("a", 2), ("b", 3)] {
        let mut command = restore(backup, &["orders"], Merge::Lww, true);
        if let SystemCommand::Backup(BackupCommand::Restore { run, .. }) = &mut command {
            *run = Some(number);
        }
        cluster.apply(command).unwrap();
    }
    let orders = cluster.state.keyspace_named("orders").unwrap().id;
    for (run, lacks) in [(1, true), (2, true), (3, false)] {
        cluster.apply(restored(&[orders], Some(run))).unwrap();
        let backups = cluster.state.backups();
        assert_eq!(backups.restoring.contains_key(&orders), lacks, "{run} is over");
        assert_eq!(backups.is_restored_by(orders, 3), lacks, "{run} is over");
    }
}

/// Logs may hold such entries, which all replicas must judge alike.
#[test]
fn a_restoration_of_an_earlier_program_ends_by_the_name_of_its_backup() {
    let mut cluster = Cluster::sized(1);
    cluster.apply(restore("b", &["orders"], Merge::Lww, true)).unwrap();
    let orders = cluster.state.keyspace_named("orders").unwrap().id;
    for (name, lacks) in [("a", true), ("b", false)] {
        let keyspaces = [orders].into();
        let backup = Some(name.to_owned());
        let over = BackupCommand::Restored { keyspaces, run: None, backup };
        cluster.apply(SystemCommand::Backup(over)).unwrap();
        assert_eq!(cluster.state.backups().restoring.contains_key(&orders), lacks, "{name}");
    }
}

#[test]
fn what_was_dropped_is_not_waited_for() {
    let mut cluster = Cluster::sized(1);
    cluster.apply(restore("a", &["orders"], Merge::Lww, false)).unwrap();
    assert_eq!(cluster.state.backups().restoring.len(), 1);
    let orders = cluster.state.keyspace_named("orders").unwrap().id;
    cluster.apply(restored(&[orders], None)).unwrap();
    cluster.apply(restore("a", &["orders"], Merge::Lww, true)).unwrap();
    cluster.apply(drop_named("orders")).unwrap();
    cluster.apply(restored(&[orders], None)).unwrap();
    assert_eq!(*cluster.state.backups(), Backups::default());
}
