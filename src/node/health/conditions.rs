//! The rank and the remedy of each [`Condition`].
//!
//! No remedy suggests a command that can lose data because of a node that is merely down.

use coterie_proto::v1::Finding;

use crate::telemetry::Condition;

/// The remedy for Raft groups that have no leader although all members are up and connected. Only
/// then is it known that no restart brings the missing votes back.
pub(super) const LOST_MAJORITY_REMEDY: &str = "Wait for the replicas to catch up and elect a \
    leader. Run `coterie raft recover` only if a majority of them has lost its data.";

/// Determines where and how the cluster overview lists a condition.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ConditionClass {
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

impl ConditionClass {
    /// Returns the class of a finding. A condition that only a newer member knows counts as a
    /// problem of that member.
    pub(super) fn of(finding: &Finding) -> ConditionClass {
        let Some(condition) = Condition::named(&finding.kind) else { return ConditionClass::Node };
        match condition {
            Condition::ReplicaCorrupt | Condition::ReplicaDiverged | Condition::SecondCluster => {
                ConditionClass::DataAtRisk
            }
            Condition::ShardStuck
            | Condition::Down
            | Condition::RegionDown
            | Condition::Silent
            | Condition::LinkCut
            | Condition::CatchingUp
            | Condition::Failed
            | Condition::DiskFull
            | Condition::DiskStalled => ConditionClass::Fault,
            Condition::NoLeader
            | Condition::NoSystemLeader
            | Condition::ConnectionRejected
            | Condition::Slow
            | Condition::NotServing
            | Condition::NotConverged
            | Condition::Clock
            | Condition::TimeAhead
            | Condition::FenceAhead
            | Condition::Memory
            | Condition::WorkerStalled
            | Condition::WorkerPanicked
            | Condition::CompactionBlocked
            | Condition::EngineRewriteFailed
            | Condition::DiskSlow
            | Condition::DataLost
            | Condition::HintsCorrupt
            | Condition::ReplicaStopped
            | Condition::Versions
            | Condition::SettingsMismatch
            | Condition::RegistrationRejected
            | Condition::ForeignSeed
            | Condition::CertificateExpiring
            | Condition::CertificateReloadFailed
            | Condition::KeyRotationFailed
            | Condition::AuditLogFailed
            | Condition::Plaintext
            | Condition::AuthDisabled
            | Condition::DenyList
            | Condition::StalePermissions
            | Condition::ProtocolViolation => ConditionClass::Node,
            Condition::NoQuorum
            | Condition::UnderReplicated
            | Condition::HandoverPending
            | Condition::LeaderRegionEmpty
            | Condition::Zones
            | Condition::Quota
            | Condition::BackupFailed
            | Condition::RestoreIncomplete
            | Condition::CaKeyAtRisk
            | Condition::CaRotation => ConditionClass::Cluster,
            Condition::TwoRegions
            | Condition::AntiEntropyDisabled
            | Condition::SledExceedsCache
            | Condition::SledGarbage
            | Condition::WideTag
            | Condition::TombstoneScans => ConditionClass::Advice,
        }
    }
}

/// Returns a finding about the members that are named in `nodes`.
pub(super) fn new_finding(condition: Condition, nodes: Vec<String>, text: String) -> Finding {
    let remedy = fixed_remedy(condition).to_owned();
    Finding { kind: condition.name().to_owned(), nodes, text, remedy }
}

/// Returns the remedy of a condition, or an empty string if it depends on the circumstances.
fn fixed_remedy(condition: Condition) -> &'static str {
    match condition {
        Condition::RegionDown => {
            "Check the network between the regions, and run `coterie --node ADDRESS status` against a \
             node in that region. Do not remove its nodes while they can return, because they may \
             have writes that no other region has."
        }
        Condition::Silent => {
            "The process may be hung, the host overloaded, or the network link newly broken."
        }
        Condition::LinkCut => {
            "Check the network, the firewall rules for their peer ports, and their `--peer-advertise`."
        }
        Condition::Slow => {
            "Check its CPU and network. Meanwhile, requests use other replicas if possible."
        }
        Condition::CatchingUp => {
            "Stop no other node until `coterie node check-stop NAME --wait` succeeds for it."
        }
        Condition::NotConverged => {
            "Anti-entropy copies the writes by itself, once any partition transfers have finished. \
             Meanwhile, reads from one replica may return old values."
        }
        Condition::Clock => "Correct the clock and keep it synchronized with NTP.",
        Condition::Failed => "Check its disk and its server log. It restarts by itself.",
        Condition::DiskFull => {
            "The node rejects writes. Free up disk space, delete keys or keyspaces (with \
             `--purge`), add nodes, or lower `disk-reserve`. Expired keys free their space after \
             `reap-after`."
        }
        Condition::DiskStalled => {
            "Check whether the disk is failing, detached or throttled. Other nodes lead the node's \
             Raft groups if they can."
        }
        Condition::DiskSlow => {
            "Check whether the disk is shared with other workloads, throttled or failing."
        }
        Condition::Versions => "Complete the rolling upgrade.",
        Condition::TwoRegions => "Add a node in a third region.",
        Condition::AntiEntropyDisabled => {
            "Set `anti-entropy-interval` to its default of 10m, or run `coterie repair` regularly."
        }
        Condition::SledExceedsCache => "Restart with `--engine lsm`, one node at a time.",
        Condition::SledGarbage => {
            "Restart with `--engine lsm`, or with `--compact-engine` to keep sled, one node at a time."
        }
        Condition::WideTag => {
            "Spread its keys over several tags. `status --verbose` on a replica names it."
        }
        Condition::TombstoneScans => {
            "If this persists, start listings after the keys that are known to be deleted."
        }
        _ => "",
    }
}
