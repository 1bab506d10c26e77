//! The conditions that `coterie status` can report.
//!
//! A finding, a warning or a recommendation can only be created from a [`Condition`], and the gauge
//! `coterie_condition` has a series for each of them. `tests/cluster/monitoring.rs` checks that
//! each one also has an alert rule and a runbook.

use coterie_core::names;
use coterie_proto::v1::{Finding, Warning};

/// Determines where and how the cluster overview lists a condition.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConditionClass {
    /// A fault that is listed first, because the remedies of other findings, such as replacing a
    /// node, could destroy the only copy of some data.
    DataAtRisk,
    /// A fault that can make partitions or shards unavailable.
    Fault,
    /// Any other problem of particular nodes.
    Node,
    /// A problem of the whole cluster. It is not attributed to the nodes that report it.
    Cluster,
    /// A recommendation. It does not affect the cluster's health, so it does not hold up a rolling
    /// restart that waits for `OK`.
    Advice,
}

/// Declares [`Condition`]. Each row has the variant, its name in the API and in the metric, its
/// class, and its remedy if that is always the same.
macro_rules! conditions {
    ($($(#[$doc:meta])+ $variant:ident = $name:literal, $class:ident $(, $remedy:literal)?;)+) => {
        /// A kind of problem that needs an operator's attention.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Condition {
            $($(#[$doc])+ $variant,)+
        }

        names!(Condition: $($variant = $name),+);

        // Both are indexed by the discriminant.
        const CLASSES: &[ConditionClass] = &[$(ConditionClass::$class),+];
        const REMEDIES: &[&str] = &[$(concat!("" $(, $remedy)?)),+];
    };
}

conditions! {
    /// Some partitions or shards are unavailable.
    NoQuorum = "no_quorum", Cluster,
        "A partition counts as unavailable if it lacks a quorum in any keyspace. Restore the \
         missing replicas, or run `coterie raft recover` if a shard has permanently lost its \
         majority.";
    /// Shards have had no leader for some time.
    NoLeader = "no_leader", Node;
    /// The system group has had no leader for some time.
    NoSystemLeader = "no_system_leader", Node;
    /// A shard's leader has been executing one request for some time, which blocks other requests.
    ShardStuck = "shard_stuck", Fault;
    /// A keyspace has more replicas than there are nodes to store them.
    UnderReplicated = "under_replicated", Cluster;
    /// A region that transfers have bypassed has not handed over its rows yet.
    HandoverPending = "handover_pending", Cluster;
    /// The leader region of a keyspace has no nodes.
    LeaderRegionEmpty = "leader_region_empty", Cluster;
    /// The loss of one zone would make keys unavailable.
    Zones = "zones", Cluster;

    /// A member is down.
    Down = "down", Fault;
    /// All members of a region are down.
    RegionDown = "region_down", Fault,
        "Check the network between the regions, and run `coterie --node ADDRESS status` against a \
         node in that region. Remove its nodes only if they are permanently lost, because they may \
         have writes that no other region has.";
    /// A member is connected but does not respond.
    Silent = "silent", Fault,
        "The process may be hung, the host overloaded, or the network link newly broken.";
    /// Two running members cannot reach each other.
    LinkCut = "link_cut", Fault,
        "Check the network, the firewall rules for their peer ports, and their `--peer-advertise`.";
    /// A peer rejects this node's connections, or this node rejects the peer's.
    ConnectionRejected = "connection_rejected", Node;
    /// A member responds much more slowly than the others.
    Slow = "slow", Node,
        "Check its CPU and network. Meanwhile, requests use other replicas if possible.";
    /// A running member is not ready.
    NotServing = "not_serving", Node;
    /// Raft replicas on a running member lag, or need or receive a snapshot.
    CatchingUp = "catching_up", Fault,
        "Stop no other node until `coterie node check-stop NAME --wait` succeeds for it.";
    /// The lag of a quorum keyspace is unknown or above a minute.
    NotConverged = "not_converged", Node,
        "Anti-entropy copies the writes by itself, once any partition transfers have finished. \
         Meanwhile, reads from one replica may return old values.";
    /// A member's wall clock differs from those of its peers.
    Clock = "clock", Node, "Correct the clock and keep it synchronized with NTP.";
    /// The time of a Raft group is in the future.
    TimeAhead = "time_ahead", Node;
    /// A node rejects writes to quorum keyspaces because its reap fence is in the future.
    FenceAhead = "fence_ahead", Node;
    /// A node uses more memory than its limit.
    Memory = "memory", Node;

    /// The WAL or the storage engine has failed.
    Failed = "failed", Fault, "Check its disk. It restarts by itself.";
    /// A node rejects writes because its disk is full.
    DiskFull = "disk_full", Fault,
        "The node rejects writes. Free up disk space, delete keys or keyspaces, add nodes, or \
         lower `disk-reserve`.";
    /// A keyspace that does not evict keys has reached its storage quota, or is close to it.
    Quota = "quota", Cluster;
    /// A compaction waits for free disk space.
    CompactionBlocked = "compaction_blocked", Node;
    /// A node could not convert or compact its storage engine at startup.
    EngineRewriteFailed = "engine_rewrite_failed", Node;
    /// WAL commits hang or are persistently slow.
    DiskStalled = "disk_stalled", Fault,
        "Check whether the disk is failing, detached or throttled. Other nodes lead the node's \
         Raft groups if they can.";
    /// WAL syncs are slow.
    DiskSlow = "disk_slow", Node,
        "Check whether the disk is shared with other workloads, throttled or failing.";
    /// A node found at startup that it had lost rows.
    DataLost = "data_lost", Node;
    /// A node found at startup that a hint file was corrupt.
    HintsCorrupt = "hints_corrupt", Node;
    /// A replica of a shard failed verification and is not repaired yet.
    ReplicaCorrupt = "replica_corrupt", DataAtRisk;
    /// A replica of a Raft group was stopped by an unrecoverable error.
    ReplicaStopped = "replica_stopped", Node;
    /// A replica has committed entries that the leader of its Raft group lacks.
    ReplicaDiverged = "replica_diverged", DataAtRisk;
    /// The last attempt at a scheduled backup failed.
    BackupFailed = "backup_failed", Cluster;
    /// A keyspace is only partially restored.
    RestoreIncomplete = "restore_incomplete", Cluster;

    /// Members run different versions of the binary.
    Versions = "versions", Node, "Complete the rolling upgrade.";
    /// A node's settings differ from those of its peers or of the cluster.
    SettingsMismatch = "settings_mismatch", Node;
    /// The system group rejects a node's new region, zone or addresses.
    RegistrationRejected = "registration_rejected", Node;
    /// One of a node's seeds belongs to another cluster.
    ForeignSeed = "foreign_seed", Node;

    /// A node's certificate expires soon, or has expired.
    CertificateExpiring = "certificate_expiring", Node;
    /// A node cannot load its changed certificate files.
    CertificateReloadFailed = "certificate_reload_failed", Node;
    /// No running member has the key of the built-in CA, or only one of several does.
    CaKeyAtRisk = "ca_key_at_risk", Cluster;
    /// Clients must switch to a new CA certificate.
    CaRotation = "ca_rotation", Cluster;
    /// A node cannot rotate the key that encrypts its data directory.
    KeyRotationFailed = "key_rotation_failed", Node;
    /// A node cannot write its audit log.
    AuditLogFailed = "audit_log_failed", Node;
    /// A node accepts plaintext connections from the network.
    Plaintext = "plaintext", Node;
    /// Authentication is disabled on a node that runs with `--secure`, or with TLS on the network.
    AuthDisabled = "auth_disabled", Node;
    /// A node's deny list is not empty.
    DenyList = "deny_list", Node;
    /// A node may not know the current permissions.
    StalePermissions = "stale_permissions", Node;
    /// A peer sent a message that a correctly working node never sends.
    ProtocolViolation = "protocol_violation", Node;

    /// The generated token with which the cluster was started has not been revoked.
    PermanentJoinToken = "permanent_join_token", Advice;
    /// The cluster has exactly two regions.
    TwoRegions = "two_regions", Advice, "Add a node in a third region.";
    /// Anti-entropy is disabled on a node.
    AntiEntropyDisabled = "anti_entropy_disabled", Advice,
        "Set `anti-entropy-interval` to its default of 10m, or run `coterie repair` regularly.";
    /// A node stores far more in sled than fits in its cache.
    SledExceedsCache = "sled_exceeds_cache", Advice,
        "Restart with `--engine lsm`, one node at a time.";
    /// A node's sled files are mostly unused space.
    SledGarbage = "sled_garbage", Advice,
        "Restart with `--engine lsm`, or with `--compact-engine` to keep sled, one node at a time.";
    /// A hash tag has very many rows.
    WideTag = "wide_tag", Advice,
        "Spread its keys over several tags. `status --verbose` on a replica names it.";
    /// Listings read very many tombstones and expired values.
    TombstoneScans = "tombstone_scans", Advice,
        "If this persists, start listings after the keys that are known to be deleted.";
}

impl ConditionClass {
    /// Returns the class of a finding. A condition that only a newer member knows counts as a
    /// problem of that member.
    pub(crate) fn of(finding: &Finding) -> ConditionClass {
        Condition::named(&finding.kind).map_or(Self::Node, |condition| CLASSES[condition as usize])
    }
}

impl Condition {
    /// Returns a warning that a node reports about itself. `text` includes the remedy.
    pub fn warning(self, text: impl Into<String>) -> Warning {
        Warning { kind: self.name().to_owned(), text: text.into() }
    }

    /// Returns a finding about the members that are named in `nodes`.
    pub(crate) fn finding(self, nodes: Vec<String>, text: String) -> Finding {
        let remedy = REMEDIES[self as usize].to_owned();
        Finding { kind: self.name().to_owned(), nodes, text, remedy }
    }
}
