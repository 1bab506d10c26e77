//! Purges the trash, and stops the takeovers whose coordinator is gone.

use std::sync::{Arc, Weak};
use std::time::Duration;

use coterie_core::cluster::system::SystemCommand;
use coterie_core::cluster::system::lifecycle::{LifecycleCommand, Runner};
use coterie_core::types::GroupId;

use crate::context::progress::record_error;
use crate::service::backup::BackupService;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long a coordinator may be down before the keyspaces that it has restricted are reopened. If it
/// was only paused, it starts over.
const MAX_COORDINATOR_DOWNTIME: Duration = Duration::from_secs(5);

/// Runs until the node stops.
pub(crate) async fn run(service: Weak<BackupService>) {
    while let Some(service) = service.upgrade() {
        if let Some(command) = next_command(&service)
            && let Err(error) = service.cluster.propose(SystemCommand::Lifecycle(command)).await
        {
            record_error(&error);
            tracing::debug!(%error, "cannot purge the trash or stop an abandoned fill yet");
        }
        let env = Arc::clone(&service.local.env);
        drop(service);
        env.sleep_until(env.now() + POLL_INTERVAL).await;
    }
}

fn next_command(service: &BackupService) -> Option<LifecycleCommand> {
    let attached = service.cluster.attached()?;
    let state = service.cluster.system_state()?;
    let local_id = attached.ownership.local_id;
    let is_leader = attached.groups.gateway.known_leader_of(GroupId::SYSTEM) == Some(local_id);
    let is_abandoned = |&Runner { run, node }: &Runner| {
        let is_gone = !state.members().contains_key(&node)
            || attached.members.downtime_of(node) >= Some(MAX_COORDINATOR_DOWNTIME);
        if node == local_id { !service.runs.contains(run) } else { is_leader && is_gone }
    };
    if let Some(Runner { run, .. }) = state.takeovers().map(|(_, it)| it.runner).find(is_abandoned)
    {
        return Some(LifecycleCommand::Stop { run });
    }
    // One wrong clock must not purge a keyspace early.
    let now_ms = service.local.clock.confirmed_time().filter(|_| is_leader)?.reached_ms;
    let mut trash = state.trash().filter(|(keyspace, _)| keyspace.takeover.is_none());
    let (keyspace, trashed) = trash.find(|(_, trashed)| trashed.purge_ms() <= now_ms)?;
    Some(LifecycleCommand::Purge { keyspace: keyspace.id, since_ms: trashed.since_ms })
}
