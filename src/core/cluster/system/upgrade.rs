//! Decides when the cluster activates a newer protocol version.
//!
//! See [`compatibility`](crate::cluster::compatibility) for the rules of rolling upgrades.

use std::collections::BTreeMap;

use crate::cluster::compatibility::ProtocolVersion;
use crate::cluster::system::member_report::MemberReport;
use crate::cluster::system::state::SystemState;
use crate::types::NodeId;

/// Returns a newer protocol version to activate, if all members are up and support it, and no
/// [restore is unsettled](SystemState::unsettled_restores).
pub fn protocol_version_to_activate(
    state: &SystemState,
    reports: &BTreeMap<NodeId, MemberReport>,
) -> Option<ProtocolVersion> {
    let live_reports =
        state.members().keys().map(|node| reports.get(node).filter(|report| report.up));
    let newest = live_reports.map(|report| report.map(|report| report.max_version)).min()??;
    (newest > state.version() && state.unsettled_restores().next().is_none()).then_some(newest)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::system::command::SystemCommand;
    use crate::cluster::system::fixtures::ClusterFixture;

    #[test]
    fn protocol_upgrade_requires_all_members() {
        let mut cluster = ClusterFixture::with_nodes(3);
        let reports_with_versions = |cluster: &ClusterFixture, versions: [u32; 3]| {
            let mut reports = cluster.up_to_date_reports();
            for (report, versions) in reports.values_mut().zip(versions) {
                report.max_version = ProtocolVersion(versions);
            }
            reports
        };
        let next = |cluster: &ClusterFixture, versions| {
            protocol_version_to_activate(&cluster.state, &reports_with_versions(cluster, versions))
        };
        assert_eq!(next(&cluster, [1, 1, 1]), None);
        assert_eq!(next(&cluster, [2, 1, 2]), None);
        assert_eq!(next(&cluster, [2, 3, 2]), Some(ProtocolVersion(2)));
        let mut one_is_down = reports_with_versions(&cluster, [2, 2, 2]);
        one_is_down.get_mut(&NodeId(2)).unwrap().up = false;
        assert_eq!(protocol_version_to_activate(&cluster.state, &one_is_down), None);
        for (version, active) in [(2, 2), (1, 2)] {
            let command = SystemCommand::Activate { version: ProtocolVersion(version) };
            cluster.apply(command).unwrap();
            assert_eq!(
                cluster.state.version(),
                ProtocolVersion(active),
                "the version never decreases"
            );
        }
        assert_eq!(next(&cluster, [2, 2, 2]), None);
    }
}
