//! Admin operations for the leader tests: finding leaders and transferring leadership.

use std::collections::BTreeMap;

use coterie_proto::v1;
use coterie_test_support::harness::{
    Cluster, GrpcClients, WAIT_TIMEOUT, run_coterie_cli, wait_for, wait_until,
};

use crate::leaders::workers::{KEYSPACE, SHARDS};

/// Connections to the admin service of every node.
pub(crate) struct ClusterAdmin {
    nodes: Vec<GrpcClients>,
    ids: Vec<String>,
    tags: Vec<String>,
}

impl ClusterAdmin {
    /// Creates the test's strong keyspace, and waits until all its shards have leaders.
    pub(crate) fn start(cluster: &Cluster) -> Self {
        let bootstrap_node = &cluster.nodes[0];
        let shards = format!("--shards={SHARDS}");
        let create = ["keyspace", "create", KEYSPACE, "--mode=strong", &shards];
        let (code, _, error) = run_coterie_cli(bootstrap_node, &create);
        assert_eq!(code, 0, "{error}");
        let nodes: Vec<GrpcClients> =
            cluster.nodes.iter().map(|node| node.grpc_clients()).collect();
        let ids = cluster.nodes.iter().map(|node| node.node_id()).collect();
        let tags = find_hash_tags(&nodes[0]);
        let admin = ClusterAdmin { nodes, ids, tags };
        admin.wait_for_leaders();
        admin
    }

    /// Returns one hash tag per shard. Keys with that tag belong to that shard.
    pub(crate) fn hash_tags(&self) -> Vec<String> {
        self.tags.clone()
    }

    fn fetch_group_statuses(&self, node: usize) -> Result<Vec<v1::Group>, String> {
        let grpc = &self.nodes[node];
        let response = grpc.block_on(grpc.admin().groups(v1::GroupsRequest { group: None }));
        response.map(|groups| groups.into_inner().groups).map_err(|status| status.to_string())
    }

    /// Returns the leader of `group`, if all nodes agree on it.
    fn agreed_leader(&self, group: u32) -> Result<usize, String> {
        let leader = |node: usize| -> Result<String, String> {
            let groups = self.fetch_group_statuses(node)?;
            let found = groups.into_iter().find(|view| view.group == group_name(group));
            found.map(|view| view.leader).ok_or_else(|| format!("node {node} has no group {group}"))
        };
        let leaders = (0..self.nodes.len()).map(leader).collect::<Result<Vec<_>, _>>()?;
        let is_leader = |id: &String| leaders.iter().all(|leader| leader == id);
        self.ids.iter().position(is_leader).ok_or_else(|| format!("group {group}: {leaders:?}"))
    }

    pub(crate) fn wait_for_leader_of(&self, group: u32) -> usize {
        wait_for("all agree on the leader", WAIT_TIMEOUT, || self.agreed_leader(group))
    }

    /// Returns the shards that `node` reports that it leads.
    pub(crate) fn shards_led_by(&self, node: usize) -> Vec<u32> {
        let groups = self.fetch_group_statuses(node).expect("the node runs");
        let leads = |shard: &u32| {
            groups.iter().any(|view| view.role == "leader" && view.group == group_name(*shard))
        };
        (0..SHARDS).filter(leads).collect()
    }

    /// Waits until all nodes agree on the leader of every shard.
    pub(crate) fn wait_for_leaders(&self) {
        wait_until("every shard has a leader", WAIT_TIMEOUT, || {
            (0..SHARDS).try_for_each(|group| self.agreed_leader(group).map(drop))
        });
    }

    /// Requests a leadership transfer. Returns `false` if `from` is no longer the leader.
    pub(crate) fn transfer_leadership(&self, group: u32, from: usize, to: usize) -> bool {
        let grpc = &self.nodes[from];
        let group = group_name(group);
        let request = v1::TransferLeaderRequest { group, node: self.ids[to].clone() };
        grpc.block_on(grpc.admin().transfer_leader(request)).is_ok()
    }
}

fn group_name(shard: u32) -> String {
    format!("{KEYSPACE}/{shard}")
}

/// Returns one hash tag for each shard, found by asking the cluster which shard each of the
/// numbers 0, 1, 2, ... hashes to.
fn find_hash_tags(grpc: &GrpcClients) -> Vec<String> {
    const MAX_CANDIDATES: u32 = 1000;
    let mut found: BTreeMap<u32, String> = BTreeMap::new();
    for tag in (0..MAX_CANDIDATES).map(|number| number.to_string()) {
        let request = v1::OwnersRequest {
            key: tag.clone(),
            keyspace: KEYSPACE.to_owned(),
            ..Default::default()
        };
        let owners = grpc.block_on(grpc.admin().owners(request)).expect("a formed cluster");
        found.entry(owners.into_inner().partition).or_insert(tag);
        if found.len() == SHARDS as usize {
            return found.into_values().collect();
        }
    }
    panic!("{MAX_CANDIDATES} tags cover only {found:?}");
}
