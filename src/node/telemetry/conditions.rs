//! The names of the conditions that `coterie status` can report.
//!
//! A finding, a warning or a recommendation can only be created from a [`Condition`], and the gauge
//! `coterie_condition` has a series for each of them. `tests/cluster/monitoring.rs` checks that
//! each one also has an alert rule and a runbook. The `health` module ranks them and adds remedies.

use coterie_core::names;
use coterie_proto::v1::Warning;

/// Declares [`Condition`]. Each row has the variant, and its name in the API and in the metric.
macro_rules! conditions {
    ($($(#[$doc:meta])+ $variant:ident = $name:literal;)+) => {
        /// A kind of problem that needs an operator's attention.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Condition {
            $($(#[$doc])+ $variant,)+
        }

        names!(Condition: $($variant = $name),+);
    };
}

conditions! {
    /// Some partitions or shards are unavailable.
    NoQuorum = "no_quorum";
    /// Shards have had no leader for some time.
    NoLeader = "no_leader";
    /// The system group has had no leader for some time.
    NoSystemLeader = "no_system_leader";
    /// A shard's leader has been executing one request for some time, which blocks other requests.
    ShardStuck = "shard_stuck";
    /// A keyspace has more replicas than there are nodes to store them.
    UnderReplicated = "under_replicated";
    /// A region that transfers have bypassed has not handed over its rows yet.
    HandoverPending = "handover_pending";
    /// The leader region of a keyspace has no nodes.
    LeaderRegionEmpty = "leader_region_empty";
    /// The loss of one zone would make keys unavailable.
    Zones = "zones";

    /// A member is down.
    Down = "down";
    /// All members of a region are down.
    RegionDown = "region_down";
    /// A member is connected but does not respond.
    Silent = "silent";
    /// Two running members cannot reach each other.
    LinkCut = "link_cut";
    /// A peer rejects this node's connections, or this node rejects the peer's.
    ConnectionRejected = "connection_rejected";
    /// A member responds much more slowly than the others.
    Slow = "slow";
    /// A running member is not ready.
    NotServing = "not_serving";
    /// Raft replicas on a running member lag, or need or receive a snapshot.
    CatchingUp = "catching_up";
    /// The lag of a quorum keyspace is unknown or above a minute.
    NotConverged = "not_converged";
    /// A member's wall clock differs from those of its peers.
    Clock = "clock";
    /// The time of a Raft group is in the future.
    TimeAhead = "time_ahead";
    /// A node rejects writes to quorum keyspaces because its reap fence is in the future.
    FenceAhead = "fence_ahead";
    /// A node uses more memory than its limit.
    Memory = "memory";
    /// A background worker has work, but makes no progress.
    WorkerStalled = "worker_stalled";
    /// A background worker has panicked recently, and the node has continued to serve.
    WorkerPanicked = "worker_panicked";

    /// The WAL or the storage engine has failed, or an essential worker has panicked.
    Failed = "failed";
    /// A node rejects writes because its disk is full.
    DiskFull = "disk_full";
    /// A keyspace that does not evict keys has reached its storage quota, or is close to it.
    Quota = "quota";
    /// A compaction waits for free disk space.
    CompactionBlocked = "compaction_blocked";
    /// A node could not convert or compact its storage engine at startup.
    EngineRewriteFailed = "engine_rewrite_failed";
    /// WAL commits hang or are persistently slow.
    DiskStalled = "disk_stalled";
    /// WAL syncs are slow.
    DiskSlow = "disk_slow";
    /// A node found at startup that it had lost rows.
    DataLost = "data_lost";
    /// A node found at startup that a hint file was corrupt.
    HintsCorrupt = "hints_corrupt";
    /// A replica of a shard failed verification and is not repaired yet.
    ReplicaCorrupt = "replica_corrupt";
    /// A replica of a Raft group was stopped by an unrecoverable error.
    ReplicaStopped = "replica_stopped";
    /// A replica has committed entries that the leader of its Raft group lacks.
    ReplicaDiverged = "replica_diverged";
    /// The last attempt at a scheduled backup failed.
    BackupFailed = "backup_failed";
    /// A restore or a change of the shard count has stopped before it was complete.
    RestoreIncomplete = "restore_incomplete";

    /// Members run different versions of the binary.
    Versions = "versions";
    /// A node's settings differ from those of its peers or of the cluster.
    SettingsMismatch = "settings_mismatch";
    /// The system group rejects a node's new region, zone or addresses.
    RegistrationRejected = "registration_rejected";
    /// One of a node's seeds belongs to another cluster.
    ForeignSeed = "foreign_seed";
    /// The seeds have bootstrapped a new cluster, and members of their old one are running.
    SecondCluster = "second_cluster";

    /// A node's certificate expires soon, or has expired.
    CertificateExpiring = "certificate_expiring";
    /// A node cannot load its changed certificate files.
    CertificateReloadFailed = "certificate_reload_failed";
    /// No running member has the key of the built-in CA, or only one of several does.
    CaKeyAtRisk = "ca_key_at_risk";
    /// Clients must switch to a new CA certificate.
    CaRotation = "ca_rotation";
    /// A node cannot rotate the key that encrypts its data directory.
    KeyRotationFailed = "key_rotation_failed";
    /// A node cannot write its audit log.
    AuditLogFailed = "audit_log_failed";
    /// A node accepts plaintext connections from the network.
    Plaintext = "plaintext";
    /// Authentication is disabled on a node that runs with `--secure`, or with TLS on the network.
    AuthDisabled = "auth_disabled";
    /// A node's deny list is not empty.
    DenyList = "deny_list";
    /// A node may not know the current permissions.
    StalePermissions = "stale_permissions";
    /// A peer sent a message that a correctly working node never sends.
    ProtocolViolation = "protocol_violation";

    /// The cluster has exactly two regions.
    TwoRegions = "two_regions";
    /// Anti-entropy is disabled on a node.
    AntiEntropyDisabled = "anti_entropy_disabled";
    /// A node stores far more in sled than fits in its cache.
    SledExceedsCache = "sled_exceeds_cache";
    /// A node's sled files are mostly unused space.
    SledGarbage = "sled_garbage";
    /// A hash tag has very many rows.
    WideTag = "wide_tag";
    /// Listings read very many tombstones and expired values.
    TombstoneScans = "tombstone_scans";
}

impl Condition {
    /// Returns a warning that a node reports about itself. `text` includes the remedy.
    pub fn warning(self, text: impl Into<String>) -> Warning {
        Warning { kind: self.name().to_owned(), text: text.into() }
    }
}
