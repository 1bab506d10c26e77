//! Alters a keyspace in as many steps as its reads need to keep seeing all acknowledged writes.

use std::time::Duration;

use coterie_core::cluster::access::{Permission, RequiredAccess};
use coterie_core::cluster::system::alteration::{
    complete_quorums, weakens_reads_of_earlier_writes,
};
use coterie_core::cluster::system::keyspace::{Keyspace, KeyspaceOptions, ReplicationOptions};
use coterie_core::cluster::system::replication::Replication;
use coterie_core::cluster::system::{SystemCommand, SystemReply, SystemState};
use coterie_core::kv::RequestError;
use coterie_node::service::Node;
use coterie_proto::v1;

use crate::admin::to_keyspace_response;
use crate::codec::{RequestOrigin, Result, invalid};

/// How long a request without a timeout waits for the replicas. Healthy ones need a round of
/// anti-entropy, which starts at least every five seconds.
const MAX_CONVERGENCE_WAIT: Duration = Duration::from_secs(30);

/// An authorized request to alter one keyspace.
pub(super) struct Alteration<'a> {
    pub(super) node: &'a Node,
    pub(super) origin: &'a RequestOrigin,
    pub(super) name: &'a str,
    pub(super) force: bool,
}

impl Alteration<'_> {
    pub(super) async fn run(&self, options: KeyspaceOptions) -> Result<v1::KeyspaceResponse> {
        let state = self.node.cluster.require_system_state()?;
        // Only the system group knows for certain that a keyspace does not exist.
        let Some(current) = state.keyspace_named(self.name).filter(|it| it.is_visible()) else {
            return self.commit(options).await;
        };
        let regions = options.regions.apply_to(&current.regions, options.replication);
        if !self.force && regions.replicas.is_empty() && !current.regions.replicas.is_empty() {
            let problem = format!(
                "the keyspace has replicas per region ({}), and a plain N would copy its data to any \
                 region; set the replicas per region instead, or use --force to remove the list",
                current.regions.replicas
            );
            return Err(invalid("replication_factor", problem));
        }
        let options = complete_quorums(options, current)
            .map_err(|error| invalid("replication_factor", error.to_string()))?;
        if !self.force && weakens_reads_of_earlier_writes(&options, current) {
            self.spread_earlier_writes(&options).await?;
        }
        self.commit(options).await
    }

    /// Changes everything but the default of reads, and waits until all replicas have the writes
    /// from before.
    async fn spread_earlier_writes(&self, options: &KeyspaceOptions) -> Result<()> {
        let mut others = options.clone();
        others.replication.read_quorum = None;
        others.regions.read_level = None;
        if others != KeyspaceOptions::default() {
            self.commit(others).await?;
        }
        let max_wait = self.origin.timeout.unwrap_or(MAX_CONVERGENCE_WAIT);
        if self.node.reports.wait_until_converged(self.name, max_wait).await {
            return Ok(());
        }
        let reason = format!(
            "the default of reads was not lowered, because earlier writes have not reached all \
             replicas within {max_wait:.1?}; any other change was applied; retry with a longer \
             timeout while all nodes are up, or use --force to let reads miss those writes"
        );
        Err(RequestError::Rejected { reason })
    }

    /// Proposes the change, and waits until the members have applied it.
    async fn commit(&self, options: KeyspaceOptions) -> Result<v1::KeyspaceResponse> {
        let Alteration { node, origin, name, force } = *self;
        let command =
            SystemCommand::AlterKeyspace { name: name.to_owned(), options: options.clone() };
        let command = command.forced_if(force);
        let bypass = node.ring.bypass_for_keyspace_change(&command, force)?;
        if bypass.is_some() {
            // Bypassing a region also affects the transfers of other keyspaces.
            let required = RequiredAccess::Cluster(Permission::Operate);
            node.access.authorize(origin.caller.as_deref(), required)?;
        }
        let applied = |reply: &SystemReply, state: &SystemState| {
            let SystemReply::Altered { keyspace } = reply else { return None };
            let altered = state.keyspace(*keyspace).filter(|it| has_options(it, &options))?;
            Some(to_keyspace_response(altered, state))
        };
        let response =
            node.cluster.propose_and_wait_until_applied(command, origin.timeout, applied).await?;
        if let Some(bypass) = bypass {
            node.ring.commit_bypass(bypass).await?;
        }
        node.cluster.wait_for_members_to_apply_changes(origin.timeout).await;
        Ok(response)
    }
}

/// Returns whether applying `options` would leave the keyspace unchanged.
fn has_options(keyspace: &Keyspace, options: &KeyspaceOptions) -> bool {
    let KeyspaceOptions { replication, regions, limits, feed, default_ttl_ms } = options;
    replication_matches_request(keyspace.replication, *replication)
        && regions.apply_to(&keyspace.regions, *replication) == keyspace.regions
        && limits.apply_to(keyspace.limits) == keyspace.limits
        && feed.apply_to(keyspace.feed) == keyspace.feed
        && keyspace.default_ttl_ms_after(*default_ttl_ms) == keyspace.default_ttl_ms
}

/// Returns whether each of N, R and W that is set in `requested` has the same value in `current`.
pub(super) fn replication_matches_request(
    current: Replication,
    requested: ReplicationOptions,
) -> bool {
    let same = |requested: Option<u32>, current: u32| {
        requested.is_none_or(|requested| requested == current)
    };
    same(requested.factor, current.factor)
        && same(requested.read_quorum, current.read_quorum)
        && same(requested.write_quorum, current.write_quorum)
}
