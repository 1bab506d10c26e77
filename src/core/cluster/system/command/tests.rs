//! Tests of the command encoding: stability, round trips and decoding errors.

use super::*;
use crate::cluster::system::backups::RestoreTarget;
use crate::cluster::system::fixtures::{
    create_keyspace_command, drop_keyspace_command, node_id_set, register_node_command,
    replication_options,
};
use crate::load::limits::LimitOptions;
use crate::types::{NodeId, Timestamp};

fn sample_of_every_command() -> Vec<SystemCommand> {
    let name = "orders".to_owned();
    let mark = SyncMark { at: Timestamp(7), epoch: Epoch(6) };
    let limits = LimitOptions { operations_per_second: Some(9), ..Default::default() };
    vec![
        register_node_command(u64::MAX, u64::MAX, |member| member.zone = "a".to_owned()),
        SystemCommand::ChangeRing {
            join: node_id_set([4]),
            leave: node_id_set([5]),
            replace: BTreeMap::from([(NodeId(6), NodeId(7))]),
            expected_epoch: Some(Epoch(8)),
        },
        SystemCommand::SetUnreachableRegions { regions: BTreeSet::from(["us".to_owned()]) },
        SystemCommand::BypassRegions { regions: BTreeSet::from(["us".to_owned()]) },
        SystemCommand::AdvanceMoves {
            prepare: BTreeSet::from([PartitionId(1)]),
            settle: BTreeSet::from([PartitionId(2)]),
            expected_epoch: Epoch(3),
        },
        SystemCommand::ReportCopied {
            node: NodeId(2),
            incarnation: Incarnation(9),
            partitions: BTreeMap::from([(PartitionId(5), Epoch(6))]),
        },
        SystemCommand::ReportSyncMarks {
            node: NodeId(2),
            incarnation: Incarnation(9),
            partitions: BTreeMap::from([(PartitionId(5), mark)]),
        },
        SystemCommand::Retire { node: NodeId(3) },
        SystemCommand::Remove {
            node: NodeId(3),
            expected_epoch: Some(Epoch(4)),
            abandon_shards: false,
        },
        create_keyspace_command(
            "orders",
            Mode::Strong,
            replication_options(Some(3), None, Some(2)),
        ),
        SystemCommand::AlterKeyspace {
            name,
            options: KeyspaceOptions {
                replication: replication_options(None, Some(1), None),
                limits,
                ..Default::default()
            },
        },
        drop_keyspace_command("orders"),
        drop_keyspace_command("orders").forced_if(true),
        SystemCommand::ReportConverged { groups: BTreeMap::from([(GroupId::for_test(7), 12)]) },
        SystemCommand::PlaceGroups {
            moves: vec![GroupMove {
                group: GroupId::for_test(7),
                expected_generation: 12,
                nodes: node_id_set([1, 2]),
            }],
        },
        SystemCommand::RecoverGroups {
            node: NodeId(1),
            groups: BTreeMap::from([(GroupId::for_test(7), 12)]),
        },
        SystemCommand::Activate { version: ProtocolVersion(2) },
        SystemCommand::Access(AccessCommand::EnableAuth {}),
        SystemCommand::Backup(BackupCommand::Restored {
            keyspaces: [KeyspaceId(7)].into(),
            run: u64::MAX,
        }),
    ]
}

#[test]
fn every_command_round_trips() {
    for command in sample_of_every_command() {
        let request = SystemRequest { request_id: u64::MAX, command };
        let text = request.encode();
        assert_eq!(SystemRequest::decode(&text).unwrap(), request);
    }
}

#[test]
fn system_command_encoding_is_stable() {
    let request = SystemRequest { request_id: 9, command: drop_keyspace_command("orders") };
    let text = r#"{"version":1,"request_id":9,"command":{"drop_keyspace":{"name":"orders"}}}"#;
    assert_eq!(String::from_utf8(request.encode()).unwrap(), text);
    let request = SystemRequest {
        request_id: 9,
        command: SystemCommand::AlterKeyspace {
            name: "orders".to_owned(),
            options: KeyspaceOptions {
                replication: replication_options(Some(3), None, None),
                ..Default::default()
            },
        },
    };
    let text = concat!(
        r#"{"version":1,"request_id":9,"command":{"alter_keyspace":{"name":"orders","#,
        r#""options":{"replication":{"factor":3,"read_quorum":null,"write_quorum":null},"#,
        r#""limits":{}}}}}"#
    );
    assert_eq!(String::from_utf8(request.encode()).unwrap(), text);
    assert_eq!(SystemRequest::decode(text.as_bytes()).unwrap(), request);
}

#[test]
fn restore_command_encoding_is_stable() {
    let target = RestoreTarget {
        name: "orders".to_owned(),
        mode: Mode::Quorum,
        merge: MergeStrategy::Record,
        shards: None,
        overwrite: false,
        reinstate_grants: false,
        replaced_run: None,
        options: KeyspaceOptions {
            replication: replication_options(Some(3), Some(2), Some(2)),
            ..Default::default()
        },
    };
    let backup = "b".to_owned();
    let keyspaces = vec![target];
    let run = 5;
    let command = SystemCommand::Backup(BackupCommand::Restore { backup, keyspaces, run });
    let request = SystemRequest { request_id: 9, command };
    let text = concat!(
        r#"{"version":1,"request_id":9,"command":{"backup":{"restore":{"backup":"b","keyspaces":"#,
        r#"[{"name":"orders","mode":"quorum","merge":"record","options":{"replication":"#,
        r#"{"factor":3,"read_quorum":2,"write_quorum":2},"limits":{}},"#,
        r#""overwrite":false}],"run":5}}}}"#
    );
    assert_eq!(String::from_utf8(request.encode()).unwrap(), text);
    assert_eq!(SystemRequest::decode(text.as_bytes()).unwrap(), request);
    let keyspaces = [KeyspaceId(7)].into();
    let restored = BackupCommand::Restored { keyspaces, run };
    let request = SystemRequest { request_id: 9, command: SystemCommand::Backup(restored) };
    let text = concat!(
        r#"{"version":1,"request_id":9,"command":{"backup":{"restored":"#,
        r#"{"keyspaces":[7],"run":5}}}}"#
    );
    assert_eq!(String::from_utf8(request.encode()).unwrap(), text);
    assert_eq!(SystemRequest::decode(text.as_bytes()).unwrap(), request);
}

#[test]
fn decode_errors_report_the_cause() {
    let cases = [
        (r#"{"version":2,"body":0}"#, "version 2, but this binary supports version 1"),
        (r#"{"version":1,"request_id":9,"command":{"split":{}}}"#, "unknown variant `split`"),
        (r#"{"version":1,"request_id":9,"command":{"remove":{}}}"#, "missing field `node`"),
        (
            r#"{"version":1,"request_id":9,"command":{"drop_keyspace":{"name":"a","when":1}}}"#,
            "unknown field `when`",
        ),
        (r#"{"version":1,"request_id":9,"command":"remove"}"#, "cannot decode system command"),
        (r#"{"request_id":9}"#, "missing field `version`"),
        ("", "cannot decode system command"),
    ];
    for (text, expected) in cases {
        let error = SystemRequest::decode(text.as_bytes()).unwrap_err().to_string();
        assert!(error.contains(expected), "{text}: {error}");
    }
}
