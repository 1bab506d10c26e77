//! Observes the owners and the stored rows of a keyspace, without sending any request.

use std::collections::{BTreeMap, BTreeSet};

use coterie_core::types::{Key, KeyspaceId, NodeId, PartitionId, RowData};
use coterie_node::service::Node;
use futures_util::FutureExt;

use crate::cluster::SimCluster;
use crate::convergence::read_local_record;
use crate::requests::RequestOptions;

/// The size of a scan, which exceeds that of any simulated partition.
const MAX_SCAN_BYTES: usize = 16 << 20;

/// The number of keys among which every partition has one.
const MAX_PROBE_KEYS: usize = 1000;

/// The primaries of each partition.
pub(super) type Owners = BTreeMap<PartitionId, BTreeSet<NodeId>>;

/// Returns the ID of the keyspace that `node` knows as `name`.
pub(crate) fn keyspace_id(node: &Node, name: &str) -> Option<KeyspaceId> {
    Some(node.cluster.system_state()?.keyspace_named(name)?.id)
}

/// Returns the primaries of all partitions according to `node`, or `None` if they are unknown.
pub(super) fn owners_known_to(cluster: &SimCluster, node: &Node, keyspace: &str) -> Option<Owners> {
    let options = RequestOptions { keyspace: Some(keyspace.into()), ..Default::default() };
    let mut owners = Owners::new();
    for number in 0..MAX_PROBE_KEYS {
        let key = Key::from(number.to_string());
        let found = node.inspection.owners_in_keyspace(&key, options.clone().into());
        let found = found.now_or_never()?.ok()?;
        let primaries = found.owners.iter().filter(|owner| owner.role == "primary");
        owners.insert(found.partition, primaries.map(|owner| owner.node_id).collect());
        if owners.len() == cluster.spec.partitions as usize {
            break;
        }
    }
    Some(owners)
}

/// Returns the keys that any running node stores.
pub(crate) fn stored_keys(cluster: &SimCluster, keyspace: KeyspaceId) -> BTreeSet<Key> {
    let partitions = u16::try_from(cluster.spec.partitions).expect("rings are small");
    let mut keys = BTreeSet::new();
    for node in cluster.running_nodes() {
        let Ok(store) = node.store() else { continue };
        for partition in 0..partitions {
            let page = store.scan((keyspace, PartitionId(partition)), None, MAX_SCAN_BYTES);
            keys.extend(page.into_iter().flat_map(|page| page.rows).map(|(key, _)| key));
        }
    }
    keys
}

/// Returns what all primaries store for `key`, or `None` if they differ or one cannot be read.
pub(crate) fn agreed_row(
    cluster: &SimCluster,
    keyspace: &str,
    key: &Key,
) -> Option<Option<RowData>> {
    let read = |machine: usize| {
        let node = cluster.session(machine)?.node;
        read_local_record(&node, Some(keyspace), key).ok()
    };
    let machines = cluster.primary_machines_in(keyspace, key).into_iter();
    let mut rows: BTreeSet<Option<RowData>> = machines.map(read).collect::<Option<_>>()?;
    rows.pop_first().filter(|_| rows.is_empty())
}
