//! Tests that the logged restores of version 0.1.0 have the effect that they had in that version.

use crate::cluster::system::SystemCommand;
use crate::cluster::system::backups::{BackupCommand, BackupState, RestoreTarget};
use crate::cluster::system::fixtures::{ClusterFixture, drop_keyspace_command};
use crate::cluster::system::keyspace::{Keyspace, Mode, SystemLogEntryRef};
use crate::cluster::system::replication::Replication;
use crate::types::{KeyspaceId, LogIndex, MergeStrategy};

/// Returns a command that starts restoring the named keyspaces, as run 0.
fn start_restore_command(
    backup: &str,
    names: &[&str],
    merge: MergeStrategy,
    overwrite: bool,
) -> SystemCommand {
    let mode = Mode::Quorum;
    let replication = Replication::default();
    let created = SystemLogEntryRef { index: LogIndex(0), request_id: 0 };
    let target = |name: &&str| {
        let id = KeyspaceId::from_parts(99, merge);
        let name = (*name).to_owned();
        let keyspace = Keyspace::new(id, name, mode, replication, created);
        RestoreTarget { overwrite, ..RestoreTarget::new(keyspace) }
    };
    let keyspaces = names.iter().map(target).collect();
    let backup = backup.to_owned();
    let run = 0;
    SystemCommand::Backup(BackupCommand::Restore { backup, keyspaces, run })
}

/// Returns a command that marks the restore of the keyspaces as complete.
fn complete_restore_command(keyspaces: &[KeyspaceId], run: u64) -> SystemCommand {
    let keyspaces = keyspaces.iter().copied().collect();
    SystemCommand::Backup(BackupCommand::Restored { keyspaces, run })
}

#[test]
fn restore_into_existing_keyspace_requires_overwrite_unless_resuming() {
    let mut cluster = ClusterFixture::with_nodes(1);
    let lww = MergeStrategy::Lww;
    let record = MergeStrategy::Record;
    let ids = [1, 2].map(|number| KeyspaceId::from_parts(number, record));
    let restored = complete_restore_command(&ids, 0);
    // Each case lists the command, part of the expected error (empty for success), and how many
    // keyspaces are marked as being restored afterward.
    let cases = [
        (start_restore_command("a", &["x", "y"], record, false), "", 2),
        (start_restore_command("a", &["x", "y"], record, false), "", 2),
        (start_restore_command("b", &["x"], record, false), "already exists", 2),
        (start_restore_command("b", &["x"], record, true), "", 2),
        (restored, "", 0),
        (start_restore_command("b", &["new", "x"], record, false), "already exists", 0),
        (start_restore_command("b", &["x"], lww, true), "mode quorum and merge type lww", 0),
    ];
    for (number, (command, expected_error, restoring)) in cases.into_iter().enumerate() {
        let message =
            cluster.apply(command).map_or_else(|error| error.to_string(), |_| String::new());
        assert!(
            message.contains(expected_error) && message.is_empty() == expected_error.is_empty(),
            "{number}: {message}"
        );
        assert_eq!(cluster.state.backups().restoring.len(), restoring, "{number}");
        assert_eq!(
            cluster.state.keyspaces().count(),
            3,
            "{number}: a rejected restore creates no keyspace"
        );
    }
    assert_eq!(ids.map(|id| cluster.state.keyspace(id).is_some()), [true; 2]);
    assert_eq!(ids.map(|id| cluster.state.backups().restored.contains_key(&id)), [true; 2]);
}

#[test]
fn keyspace_stays_in_restoring_state_until_latest_restore_attempt_completes() {
    let mut cluster = ClusterFixture::with_nodes(1);
    // Start three restore runs. Run 2 resumes run 1 from the same backup, and run 3 restores a
    // different backup.
    for (backup, number) in [("a", 1), ("a", 2), ("b", 3)] {
        let mut command = start_restore_command(backup, &["orders"], MergeStrategy::Lww, true);
        if let SystemCommand::Backup(BackupCommand::Restore { run, .. }) = &mut command {
            *run = number;
        }
        cluster.apply(command).unwrap();
    }
    let orders = cluster.state.keyspace_named("orders").unwrap().id;
    for (run, is_restoring) in [(1, true), (2, true), (3, false)] {
        cluster.apply(complete_restore_command(&[orders], run)).unwrap();
        let backups = cluster.state.backups();
        assert_eq!(
            backups.restoring.contains_key(&orders),
            is_restoring,
            "after run {run} completed"
        );
        assert_eq!(
            backups.runs.get(&orders) == Some(&3),
            is_restoring,
            "after run {run} completed"
        );
    }
}

#[test]
fn dropping_keyspace_clears_its_restore_state() {
    let mut cluster = ClusterFixture::with_nodes(1);
    cluster.apply(start_restore_command("a", &["orders"], MergeStrategy::Lww, false)).unwrap();
    assert_eq!(cluster.state.backups().restoring.len(), 1);
    let orders = cluster.state.keyspace_named("orders").unwrap().id;
    cluster.apply(complete_restore_command(&[orders], 0)).unwrap();
    cluster.apply(start_restore_command("a", &["orders"], MergeStrategy::Lww, true)).unwrap();
    cluster.apply(drop_keyspace_command("orders")).unwrap();
    cluster.apply(complete_restore_command(&[orders], 0)).unwrap();
    assert_eq!(*cluster.state.backups(), BackupState::default());
}

#[test]
fn aborted_restore_cannot_be_resumed_without_overwrite() {
    let mut cluster = ClusterFixture::with_nodes(1);
    let start = || start_restore_command("a", &["orders"], MergeStrategy::Lww, false);
    cluster.apply(start()).unwrap();
    let orders = cluster.state.keyspace_named("orders").unwrap().id;
    let keyspaces = ["orders".to_owned()].into();
    cluster.apply(SystemCommand::Backup(BackupCommand::AbortRestore { keyspaces })).unwrap();
    let aborted = cluster.state.backups().clone();
    assert!(!aborted.is_restoring(orders) && aborted.restored.contains_key(&orders));
    assert!(cluster.apply(start()).is_err());
    // A late report of the aborted run changes nothing.
    cluster.apply(complete_restore_command(&[orders], 0)).unwrap();
    assert_eq!(*cluster.state.backups(), aborted);
}

#[test]
fn restore_creates_keyspace_with_its_default_ttl() {
    let mut cluster = ClusterFixture::with_nodes(1);
    let mut keyspace = cluster.state.default_keyspace().clone();
    keyspace.name = "copy".to_owned();
    keyspace.default_ttl_ms = Some(5);
    let keyspaces = vec![RestoreTarget::new(keyspace)];
    let restore = BackupCommand::Restore { backup: "b".to_owned(), keyspaces, run: 0 };
    cluster.apply(SystemCommand::Backup(restore)).unwrap();
    assert_eq!(cluster.state.keyspace_named("copy").unwrap().default_ttl_ms, Some(5));
}

#[test]
fn restore_starts_over_only_while_its_previous_attempt_is_in_progress() {
    let start = |number: u64, replaced_run: Option<u64>| {
        let mut command = start_restore_command("a", &["orders"], MergeStrategy::Lww, true);
        if let SystemCommand::Backup(BackupCommand::Restore { keyspaces, run, .. }) = &mut command {
            *run = number;
            keyspaces[0].replaced_run = replaced_run;
        }
        command
    };
    let keyspaces = ["orders".to_owned()].into();
    let abort = SystemCommand::Backup(BackupCommand::AbortRestore { keyspaces });
    for end in [drop_keyspace_command("orders"), abort, start(9, None)] {
        let mut cluster = ClusterFixture::with_nodes(1);
        // The third command is a retry of the second.
        for command in [start(1, None), start(2, Some(1)), start(2, Some(1)), end] {
            cluster.apply(command).unwrap();
        }
        cluster.expect_rejected(start(3, Some(2)));
    }
}
