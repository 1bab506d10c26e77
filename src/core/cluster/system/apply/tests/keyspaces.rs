//! Tests of creating, altering and dropping keyspaces.

use crate::cluster::system::fixtures::{
    ClusterFixture, create_keyspace_command, create_sharded_keyspace_command,
    create_strong_keyspace_command, drop_keyspace_command, replication_options,
};
use crate::cluster::system::keyspace::{
    KeyspaceOptions, MAX_DROPPED_KEYSPACES, MAX_KEYSPACES, MAX_TOTAL_SHARDS, Mode,
    ReplicationOptions, default_shard_count,
};
use crate::cluster::system::replication::Replication;
use crate::cluster::system::{SystemCommand, SystemReply};
use crate::load::limits::{KeyspaceLimits, LimitOptions};
use crate::types::{KeyspaceId, MergeStrategy};

const UNSPECIFIED_REPLICATION: ReplicationOptions =
    ReplicationOptions { factor: None, read_quorum: None, write_quorum: None };

fn alter_keyspace_command(name: &str, replication: ReplicationOptions) -> SystemCommand {
    SystemCommand::AlterKeyspace {
        name: name.to_owned(),
        options: KeyspaceOptions { replication, ..Default::default() },
    }
}

fn replication_with_n_r_w(factor: u32, read_quorum: u32, write_quorum: u32) -> Replication {
    Replication { factor, read_quorum, write_quorum }
}

/// Returns N, R and W of the named keyspace.
fn keyspace_replication(cluster: &ClusterFixture, name: &str) -> Replication {
    cluster.state.keyspace_named(name).unwrap().replication
}

#[test]
fn unspecified_replication_uses_defaults() {
    let cases = [
        (Mode::Quorum, UNSPECIFIED_REPLICATION, replication_with_n_r_w(3, 2, 2)),
        (Mode::Quorum, replication_options(None, Some(1), None), replication_with_n_r_w(3, 1, 2)),
        (Mode::Quorum, replication_options(Some(5), None, None), replication_with_n_r_w(5, 3, 3)),
        (
            Mode::Quorum,
            replication_options(Some(5), None, Some(5)),
            replication_with_n_r_w(5, 3, 5),
        ),
        (Mode::Quorum, replication_options(Some(1), None, None), replication_with_n_r_w(1, 1, 1)),
        (Mode::Strong, UNSPECIFIED_REPLICATION, replication_with_n_r_w(3, 2, 2)),
        (Mode::Strong, replication_options(Some(4), None, None), replication_with_n_r_w(4, 3, 3)),
        (
            Mode::Strong,
            replication_options(Some(5), Some(3), Some(3)),
            replication_with_n_r_w(5, 3, 3),
        ),
    ];
    for (mode, requested, expected) in cases {
        let mut cluster = ClusterFixture::with_nodes(1);
        let reply = cluster.apply(create_keyspace_command("k", mode, requested));
        assert_eq!(reply, Ok(SystemReply::Created { keyspace: KeyspaceId(1) }));
        assert_eq!(keyspace_replication(&cluster, "k"), expected, "{requested:?}");
        assert_eq!(cluster.state.keyspace(KeyspaceId(1)).unwrap().mode, mode);
    }
}

#[test]
fn strong_keyspace_does_not_inherit_replication_factor_of_another() {
    let mut cluster = ClusterFixture::with_nodes(5);
    cluster.apply(create_strong_keyspace_command("first", 1)).unwrap();
    cluster
        .apply(create_keyspace_command("second", Mode::Strong, UNSPECIFIED_REPLICATION))
        .unwrap();
    assert_eq!(keyspace_replication(&cluster, "second"), replication_with_n_r_w(3, 2, 2));
}

#[test]
fn invalid_names_and_quorums_are_rejected() {
    let long = "a".repeat(65);
    let quorum = |name: &str| create_keyspace_command(name, Mode::Quorum, UNSPECIFIED_REPLICATION);
    let with_quorums =
        |n, r, w| create_keyspace_command("k", Mode::Quorum, replication_options(n, r, w));
    let cases = [
        (quorum(""), "invalid name (empty): must be 1 to 64 characters"),
        (quorum(&long), "must be 1 to 64 characters from a-z, 0-9 and \"_-\""),
        (quorum("Orders"), "invalid name (Orders)"),
        (quorum("1st"), "start with a letter"),
        (quorum("a/b"), "invalid name (a/b)"),
        (quorum("größe"), "invalid name (größe)"),
        (quorum("system"), "invalid name (system): the name is reserved"),
        (quorum("default"), "keyspace \"default\" already exists (id 0)"),
        (with_quorums(Some(0), None, None), "invalid n (0): must be between 1 and 15"),
        (with_quorums(Some(16), None, None), "invalid n (16): must be between 1 and 15"),
        (with_quorums(None, Some(0), None), "invalid read_quorum (0): must be between 1 and n (3)"),
        (
            with_quorums(Some(2), Some(3), None),
            "invalid read_quorum (3): must be between 1 and n (2)",
        ),
        (
            with_quorums(None, None, Some(4)),
            "invalid write_quorum (4): must be between 1 and n (3)",
        ),
        (create_strong_keyspace_command("k", 0), "invalid n (0)"),
        (create_strong_keyspace_command("k", u32::MAX), "invalid n (4294967295)"),
        (
            create_keyspace_command("k", Mode::Strong, replication_options(None, Some(1), None)),
            "invalid read_quorum (1): a strong keyspace with n = 3 always uses a majority of 2; \
             omit it",
        ),
        (
            create_keyspace_command("k", Mode::Strong, replication_options(None, None, Some(3))),
            "invalid write_quorum (3): a strong keyspace",
        ),
    ];
    for (command, expected) in cases {
        let error = ClusterFixture::with_nodes(1).expect_rejected(command);
        assert!(error.contains(expected), "{error}");
    }
    let mut cluster = ClusterFixture::with_nodes(1);
    for name in ["a", "a-b_9", &"a".repeat(64)] {
        cluster.apply(quorum(name)).unwrap();
    }
}

#[test]
fn invalid_shard_counts_are_rejected() {
    let mut cluster = ClusterFixture::with_nodes(1);
    for shards in [0, 3, 2048, u32::MAX] {
        let error = cluster.expect_rejected(create_sharded_keyspace_command("k", shards, 3));
        let reason = "must be a power of two between 1 and 1024";
        assert_eq!(error, format!("invalid shards ({shards}): {reason}"));
    }
    let mut command = create_sharded_keyspace_command("k", 4, 3);
    if let SystemCommand::CreateKeyspace { mode, .. } = &mut command {
        *mode = Mode::Quorum;
    }
    let error = cluster.expect_rejected(command);
    assert!(error.starts_with("invalid shards (4): only strong keyspaces have shards"), "{error}");
}

#[test]
fn default_shard_count_grows_with_cluster_but_not_above_partition_count() {
    for (nodes, partitions, shards) in [(1, 256, 16), (8, 256, 16), (9, 256, 32), (3, 4, 4)] {
        assert_eq!(default_shard_count(nodes, partitions), shards, "{nodes} nodes");
    }
    assert!(500 * default_shard_count(u32::MAX, 1024) as usize <= MAX_TOTAL_SHARDS);
}

#[test]
fn quorum_keyspace_accepts_only_valid_alterations() {
    let mut cluster = ClusterFixture::with_nodes(1);
    cluster.apply(create_keyspace_command("k", Mode::Quorum, UNSPECIFIED_REPLICATION)).unwrap();
    let steps = [
        (replication_options(None, Some(1), None), replication_with_n_r_w(3, 1, 2)),
        (replication_options(Some(5), None, None), replication_with_n_r_w(5, 1, 2)),
        (UNSPECIFIED_REPLICATION, replication_with_n_r_w(5, 1, 2)),
        (replication_options(Some(1), Some(1), Some(1)), replication_with_n_r_w(1, 1, 1)),
    ];
    for (requested, expected) in steps {
        let epoch = cluster.state.epoch();
        let before = keyspace_replication(&cluster, "k");
        let reply = cluster.apply(alter_keyspace_command("k", requested));
        assert_eq!(reply, Ok(SystemReply::Altered { keyspace: KeyspaceId(1) }));
        assert_eq!(keyspace_replication(&cluster, "k"), expected);
        let owners_change = before.factor != expected.factor;
        assert_eq!(cluster.state.epoch() > epoch, owners_change);
        cluster.complete_all_moves();
    }
    let error = cluster
        .expect_rejected(alter_keyspace_command("k", replication_options(None, Some(2), None)));
    assert!(error.contains("invalid read_quorum (2): must be between 1 and n (1)"), "{error}");
    let error = cluster.expect_rejected(alter_keyspace_command("other", UNSPECIFIED_REPLICATION));
    assert_eq!(error, "keyspace \"other\" does not exist");
}

#[test]
fn default_keyspace_provides_replication_defaults_and_cannot_be_dropped() {
    let mut cluster = ClusterFixture::with_nodes(1);
    cluster
        .apply(alter_keyspace_command("default", replication_options(Some(5), Some(4), Some(4))))
        .unwrap();
    assert_eq!(cluster.state.settings().replication, replication_with_n_r_w(5, 4, 4));
    cluster.apply(create_keyspace_command("k", Mode::Quorum, UNSPECIFIED_REPLICATION)).unwrap();
    assert_eq!(keyspace_replication(&cluster, "k"), replication_with_n_r_w(5, 4, 4));
    let error = cluster.expect_rejected(drop_keyspace_command("default"));
    assert!(error.contains("the default keyspace \"default\" cannot be dropped"), "{error}");
}

#[test]
fn strong_keyspace_quorums_follow_its_replication_factor() {
    let mut cluster = ClusterFixture::with_nodes(3);
    cluster.apply(create_strong_keyspace_command("orders", 3)).unwrap();
    let epoch = cluster.state.epoch();
    assert!(!cluster.state.partition_map().is_settled(), "moving partitions must not matter");
    for (factor, quorum) in [(5, 3), (1, 1), (3, 2)] {
        let requested = replication_options(Some(factor), None, None);
        cluster.apply(alter_keyspace_command("orders", requested)).unwrap();
        let expected = replication_with_n_r_w(factor, quorum, quorum);
        assert_eq!(keyspace_replication(&cluster, "orders"), expected);
    }
    assert_eq!(cluster.state.epoch(), epoch);
    let error = cluster.expect_rejected(alter_keyspace_command(
        "orders",
        replication_options(None, None, Some(1)),
    ));
    assert!(error.contains("invalid write_quorum (1): a strong keyspace"), "{error}");
    cluster
        .apply(alter_keyspace_command("orders", replication_options(Some(3), Some(2), None)))
        .unwrap();
}

/// A keyspace is called weak here if it allows stale reads, which is the case if R + W is at most
/// N.
#[test]
fn keyspace_is_weak_if_read_and_write_quorums_need_not_overlap() {
    let weak = |n, r, w| replication_with_n_r_w(n, r, w).allows_stale_reads();
    assert!(weak(3, 1, 2) && weak(2, 1, 1) && weak(15, 7, 8));
    assert!(!weak(3, 2, 2) && !weak(1, 1, 1) && !weak(3, 3, 1));
    let mut cluster = ClusterFixture::with_nodes(1);
    cluster
        .apply(create_keyspace_command(
            "loose",
            Mode::Quorum,
            replication_options(None, Some(1), Some(1)),
        ))
        .unwrap();
    cluster.apply(create_strong_keyspace_command("orders", 3)).unwrap();
    assert!(cluster.state.keyspace_named("loose").unwrap().allows_stale_reads());
    assert!(!cluster.state.keyspace_named("orders").unwrap().allows_stale_reads());
}

#[test]
fn name_of_dropped_keyspace_is_reusable_but_its_id_is_not() {
    let mut cluster = ClusterFixture::with_nodes(1);
    cluster.apply(create_keyspace_command("k", Mode::Quorum, UNSPECIFIED_REPLICATION)).unwrap();
    let reply = cluster.apply(drop_keyspace_command("k"));
    assert_eq!(reply, Ok(SystemReply::Dropped { keyspace: KeyspaceId(1) }));
    assert!(
        cluster
            .expect_rejected(drop_keyspace_command("k"))
            .contains("keyspace \"k\" does not exist")
    );
    let reply = cluster.apply(create_keyspace_command("k", Mode::Quorum, UNSPECIFIED_REPLICATION));
    assert_eq!(reply, Ok(SystemReply::Created { keyspace: KeyspaceId(2) }));
}

#[test]
fn retried_keyspace_command_returns_original_reply() {
    let mut cluster = ClusterFixture::with_nodes(1);
    let created = Ok(SystemReply::Created { keyspace: KeyspaceId(1) });
    let dropped = Ok(SystemReply::Dropped { keyspace: KeyspaceId(1) });
    let command = create_keyspace_command("k", Mode::Quorum, UNSPECIFIED_REPLICATION);
    assert_eq!(cluster.apply_with_request_id(100, command.clone()), created);
    assert_eq!(cluster.apply_with_request_id(100, command.clone()), created);
    assert!(
        cluster.expect_rejected(command.clone()).contains("exists (id 1)"),
        "a different request is not a retry"
    );
    assert_eq!(cluster.apply_with_request_id(101, drop_keyspace_command("k")), dropped);
    assert_eq!(cluster.apply_with_request_id(101, drop_keyspace_command("k")), dropped);
    assert_eq!(
        cluster.apply_with_request_id(100, command.clone()),
        created,
        "a retry does not recreate it"
    );
    assert!(cluster.state.keyspace_named("k").is_none());
    cluster.apply_with_request_id(102, command).unwrap();
    assert_eq!(cluster.apply_with_request_id(101, drop_keyspace_command("k")), dropped);
    assert!(cluster.state.keyspace_named("k").is_some(), "the new keyspace is not dropped");
    // The default keyspace was not created by a request, and stores 0 as a placeholder for its
    // creating request's ID. A new request with ID 0 must not be mistaken for a retry of that
    // creation.
    let reply = cluster.apply_with_request_id(
        0,
        create_keyspace_command("other", Mode::Quorum, UNSPECIFIED_REPLICATION),
    );
    assert_eq!(reply, Ok(SystemReply::Created { keyspace: KeyspaceId(3) }));
}

#[test]
fn retried_alter_does_not_undo_later_alter() {
    let mut cluster = ClusterFixture::with_nodes(1);
    cluster.apply(create_keyspace_command("k", Mode::Quorum, UNSPECIFIED_REPLICATION)).unwrap();
    let five = replication_options(Some(5), None, None);
    let one = replication_options(Some(1), Some(1), Some(1));
    let altered = Ok(SystemReply::Altered { keyspace: KeyspaceId(1) });
    assert_eq!(cluster.apply_with_request_id(100, alter_keyspace_command("k", five)), altered);
    cluster.complete_all_moves();
    assert_eq!(cluster.apply_with_request_id(101, alter_keyspace_command("k", one)), altered);
    cluster.complete_all_moves();
    assert_eq!(cluster.apply_with_request_id(100, alter_keyspace_command("k", five)), altered);
    assert_eq!(keyspace_replication(&cluster, "k"), replication_with_n_r_w(1, 1, 1));
    for later in 102..150 {
        cluster.apply_with_request_id(later, alter_keyspace_command("k", one)).unwrap();
    }
    let retained = cluster.state.keyspace_named("k").map(|keyspace| keyspace.altered_by.len());
    assert_eq!(retained, Some(16));
}

#[test]
fn numbers_of_live_and_dropped_keyspaces_are_limited() {
    let mut cluster = ClusterFixture::with_nodes(1);
    for number in 1..MAX_KEYSPACES {
        cluster
            .apply(create_keyspace_command(
                &format!("k{number}"),
                Mode::Quorum,
                UNSPECIFIED_REPLICATION,
            ))
            .unwrap();
    }
    let error = cluster.expect_rejected(create_keyspace_command(
        "more",
        Mode::Quorum,
        UNSPECIFIED_REPLICATION,
    ));
    assert!(error.contains("1024 exist and the limit is 1024"), "{error}");
    for _ in 0..MAX_DROPPED_KEYSPACES + 5 {
        cluster.apply(drop_keyspace_command("k1")).unwrap();
        cluster
            .apply(create_keyspace_command("k1", Mode::Quorum, UNSPECIFIED_REPLICATION))
            .unwrap();
    }
    let retained = cluster.state.keyspaces.len();
    assert_eq!(retained, MAX_KEYSPACES + MAX_DROPPED_KEYSPACES);
    assert!(
        cluster.state.is_keyspace_dropped(KeyspaceId(1)),
        "a pruned keyspace still counts as dropped"
    );
}

#[test]
fn rate_limits_can_be_set_changed_and_removed_in_any_keyspace_mode() {
    let limit_options = |operations_per_second, bytes_per_second| LimitOptions {
        operations_per_second,
        bytes_per_second,
        ..Default::default()
    };
    for mode in [Mode::Quorum, Mode::Strong] {
        let mut cluster = ClusterFixture::with_nodes(3);
        let name = || "k".to_owned();
        let limits = limit_options(Some(10), None);
        let replication = UNSPECIFIED_REPLICATION;
        let merge = MergeStrategy::Lww;
        let created = SystemCommand::CreateKeyspace {
            name: name(),
            mode,
            merge,
            shards: None,
            options: KeyspaceOptions { replication, limits, ..Default::default() },
        };
        cluster.apply(created).unwrap();
        let mut alter_limits = |limits| {
            let replication = UNSPECIFIED_REPLICATION;
            let altered = SystemCommand::AlterKeyspace {
                name: name(),
                options: KeyspaceOptions { replication, limits, ..Default::default() },
            };
            cluster.apply(altered).unwrap();
            let KeyspaceLimits { operations_per_second, bytes_per_second, .. } =
                cluster.state.keyspace_named("k").unwrap().limits;
            (operations_per_second, bytes_per_second)
        };
        assert_eq!(alter_limits(limit_options(None, None)), (Some(10), None));
        assert_eq!(alter_limits(limit_options(None, Some(20))), (Some(10), Some(20)));
        assert_eq!(alter_limits(limit_options(Some(0), None)), (None, Some(20)));
    }
}

#[test]
fn keyspace_id_encodes_merge_strategy() {
    let mut cluster = ClusterFixture::with_nodes(3);
    let create = |name: &str, mode, merge| SystemCommand::CreateKeyspace {
        name: name.to_owned(),
        mode,
        merge,
        shards: None,
        options: KeyspaceOptions { replication: UNSPECIFIED_REPLICATION, ..Default::default() },
    };
    let error = cluster.expect_rejected(create("s", Mode::Strong, MergeStrategy::Siblings));
    assert!(error.contains("merge") && error.contains("no conflicts to merge"), "{error}");
    for (number, merge) in [(1, MergeStrategy::Siblings), (2, MergeStrategy::Lww)] {
        let name = merge.name();
        cluster.apply(create(name, Mode::Quorum, merge)).unwrap();
        let id = cluster.state.keyspace_named(name).unwrap().id;
        assert_eq!((id.number(), id.merge_strategy()), (number, merge));
        assert!(!cluster.state.is_keyspace_dropped(id));
    }
    cluster.apply(SystemCommand::DropKeyspace { name: "siblings".to_owned() }).unwrap();
    assert!(cluster.state.is_keyspace_dropped(KeyspaceId::from_parts(1, MergeStrategy::Siblings)));
    assert!(!cluster.state.is_keyspace_dropped(KeyspaceId::from_parts(3, MergeStrategy::Siblings)));
}

#[test]
fn default_ttl_is_set_kept_and_removed() {
    let with_ttl = |mut command: SystemCommand, requested_ms: Option<u64>| {
        if let SystemCommand::CreateKeyspace { options: requested, .. }
        | SystemCommand::AlterKeyspace { options: requested, .. } = &mut command
        {
            requested.default_ttl_ms = requested_ms;
        }
        command
    };
    let create = || create_keyspace_command("k", Mode::Quorum, UNSPECIFIED_REPLICATION);
    let alter = || alter_keyspace_command("k", UNSPECIFIED_REPLICATION);
    let mut cluster = ClusterFixture::with_nodes(3);
    let error = cluster.expect_rejected(with_ttl(create(), Some(u64::MAX)));
    assert!(error.contains("default_ttl_ms") && error.contains("ten years"), "{error}");
    for (command, expected_ms) in [
        (with_ttl(create(), Some(5)), Some(5)),
        (with_ttl(alter(), None), Some(5)),
        (with_ttl(alter(), Some(7)), Some(7)),
        (with_ttl(alter(), Some(0)), None),
    ] {
        cluster.apply(command).unwrap();
        assert_eq!(cluster.state.keyspace_named("k").unwrap().default_ttl_ms, expected_ms);
    }
    let error = cluster.expect_rejected(with_ttl(alter(), Some(u64::MAX)));
    assert!(error.contains("ten years"), "{error}");
}
