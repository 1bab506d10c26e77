//! Rolling upgrades: reports the cluster's protocol version and activates a newer one.

use std::sync::Arc;

use coterie_core::cluster::compatibility::ProtocolVersion;
use coterie_core::cluster::system::upgrade::protocol_version_to_activate;
use coterie_core::cluster::system::{SystemCommand, SystemState};
use coterie_core::kv::RequestError;
use coterie_proto::v1::Activity;

use crate::config::Config;
use crate::dispatcher::ClusterComponents;
use crate::service::cluster::ClusterService;

/// Reports and finalizes rolling upgrades.
pub struct UpgradeService {
    pub(super) config: Arc<Config>,
    pub(super) cluster: Arc<ClusterService>,
}

impl UpgradeService {
    /// Activates the newest protocol version that all members support, and returns the active
    /// version.
    ///
    /// Afterwards, nodes cannot be rolled back to a binary that supports only the previous version.
    ///
    /// # Errors
    /// [`RequestError::Rejected`] names the members that are down or do not support this node's
    /// version. [`RequestError::NotServing`] before the node has joined. Other errors explain why
    /// the change could not be committed.
    pub async fn finalize_upgrade(&self) -> Result<ProtocolVersion, RequestError> {
        let attached = self.cluster.require_cluster_components()?;
        let not_loaded =
            || RequestError::not_serving("this node has not received the cluster metadata yet");
        let state = attached.groups.gateway.durable_system_state().ok_or_else(not_loaded)?;
        let newest = self.config.max_protocol_version;
        if state.version() >= newest {
            return Ok(state.version());
        }
        let Some(version) =
            protocol_version_to_activate(&state, &attached.members.member_reports())
        else {
            let blockers = upgrade_blockers(attached, &state, newest).join(", ");
            let reason = format!(
                "cannot activate protocol {newest} until all members are up and support it; \
                 waiting for {blockers}"
            );
            return Err(RequestError::Rejected { reason });
        };
        let is_active =
            |state: &SystemState| Some(state.version()).filter(|active| *active >= version);
        let command = SystemCommand::Activate { version };
        self.cluster
            .propose_and_wait_until_applied(command, None, |_, state| is_active(state))
            .await
    }

    /// Returns the `upgrade` line of `coterie status`.
    pub(super) fn upgrade_activity_status(&self, attached: &ClusterComponents) -> Activity {
        let state = attached.groups.gateway.durable_system_state();
        let active = state.as_ref().map(|state| state.version()).unwrap_or_default();
        let newest = self.config.max_protocol_version;
        let blockers =
            state.map(|state| upgrade_blockers(attached, &state, newest)).unwrap_or_default();
        let (state, suffix) = match blockers.as_slice() {
            _ if active >= newest => ("idle", String::new()),
            [] => (
                "waiting",
                format!("; run `coterie cluster finalize` to activate protocol {newest}"),
            ),
            blockers => {
                ("waiting", format!("; protocol {newest} is waiting for {}", blockers.join(", ")))
            }
        };
        Activity::new("upgrade", state, format!("protocol {active} is in use{suffix}"))
    }
}

/// Lists the members that are down or do not support `version`, each with the reason.
fn upgrade_blockers(
    attached: &ClusterComponents,
    state: &SystemState,
    version: ProtocolVersion,
) -> Vec<String> {
    let reports = attached.members.member_reports();
    let blockers = state.members().iter().filter_map(|(node, record)| {
        let reason = match reports.get(node).filter(|report| report.up) {
            None => "down".to_owned(),
            Some(report) if report.max_version < version => {
                format!("supports protocol {}", report.max_version)
            }
            Some(_) => return None,
        };
        Some(format!("{} ({reason})", record.member.name))
    });
    let mut blockers: Vec<String> = blockers.collect();
    blockers.sort_unstable();
    blockers.extend(state.unsettled_restores().map(|keyspace| {
        let remedy = match state.backups().is_restoring(keyspace.id) {
            true => "unfinished; drop it with --purge, or run `coterie restore --abort`",
            false => "anti-entropy has not confirmed that all owners have its rows",
        };
        format!("the restore of keyspace {} ({remedy})", keyspace.name)
    }));
    blockers
}
