//! Inspects the local state of replicas, to check that they converge without reads.

use std::time::Duration;

use coterie_core::shard::applied_state::AppliedState;
use coterie_core::types::{GroupId, Key, KeyspaceId, Row, RowData};
use coterie_node::service::Node;

use crate::cluster::SimCluster;
use crate::history::ReplicaRecords;
use crate::keyspaces;
use crate::run::{has_panicked, wait_until};

/// How long replicas may take to converge: a few anti-entropy rounds, including their pauses.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);

/// Waits for the replicas of `keys` to converge, and returns the versioned value on each replica.
/// Returns an empty list if the cluster's repair mode does not guarantee convergence.
pub(crate) async fn wait_for_convergence(
    cluster: &SimCluster,
    keys: &[Key],
) -> Vec<(Key, ReplicaRecords)> {
    if !cluster.spec.repair_mode.converges_without_reads() {
        return Vec::new();
    }
    let records = || -> Vec<(Key, ReplicaRecords)> {
        // Ignore errors from replicas whose store cannot be read. The final reads at the end of the
        // run report those errors.
        let records_of =
            |key: &Key| (key.clone(), read_records_from_primaries(cluster, key, &mut Vec::new()));
        keys.iter().map(records_of).collect()
    };
    let equal = |records: &[(Key, ReplicaRecords)]| {
        records.iter().all(|(_, records)| records.iter().all(|(_, record)| *record == records[0].1))
    };
    wait_until(cluster, CONVERGENCE_TIMEOUT, || equal(&records()) || has_panicked()).await;
    records()
}

/// Returns the versioned value that each primary replica holds for `key`, by machine.
pub(crate) fn read_records_from_primaries(
    cluster: &SimCluster,
    key: &Key,
    failures: &mut Vec<String>,
) -> ReplicaRecords {
    let mut records = Vec::new();
    for machine in cluster.primary_machines_of(key) {
        let Some(session) = cluster.session(machine) else { continue };
        match read_local_record(&session.node, keyspaces::keyspace_of_key(key).as_deref(), key) {
            Ok(record) => records.push((machine, record)),
            Err(error) => failures.push(format!("cannot read {key} from n{machine}: {error}")),
        }
    }
    records
}

/// Reads a key of a quorum keyspace from one node's local store. `None` selects the default
/// keyspace.
pub(crate) fn read_local_record(
    node: &Node,
    keyspace: Option<&str>,
    key: &Key,
) -> Result<Option<RowData>, String> {
    let store = node.store().map_err(|error| error.to_string())?;
    let state = node.cluster.system_state();
    let keyspace = match keyspace {
        None => KeyspaceId::DEFAULT,
        Some(name) => {
            let known = state.as_ref().and_then(|state| state.keyspace_named(name));
            known.ok_or_else(|| format!("there is no keyspace named {name:?}"))?.id
        }
    };
    let keyspace_partition = (keyspace, node.inspection.owners(key).partition);
    store.read(keyspace_partition, key).map_err(|error| error.to_string())
}

/// Reads the applied state that one node stores for a Raft group.
pub(crate) fn read_applied_state(node: &Node, group: GroupId) -> Result<AppliedState, String> {
    let store = node.store().map_err(|error| error.to_string())?;
    let key = AppliedState::row_key();
    let record = store.read(group.state_location(), &key).map_err(|error| error.to_string())?;
    let Some(record) = record else { return Ok(AppliedState::default()) };
    let state = AppliedState::from_row(&Row { keyspace: KeyspaceId::GROUP, key, record });
    state.map(Option::unwrap_or_default).map_err(|error| error.to_string())
}

/// Reads the user rows, elements and client sessions of one node's replica of a Raft group.
/// Tombstones behind the watermark are omitted, because each replica deletes them at a different
/// time.
pub(crate) fn read_local_rows_of_group(node: &Node, group: GroupId) -> Result<Vec<Row>, String> {
    let applied = read_applied_state(node, group)?;
    let mut rows = read_stored_rows_of_group(node, group)?;
    rows.retain(|row| {
        let watermark = applied.tombstone_watermark(row.keyspace);
        row.record.value.is_some() || row.record.version > watermark.into()
    });
    Ok(rows)
}

/// Reads all user rows, elements and client sessions that one node stores for a Raft group.
pub(crate) fn read_stored_rows_of_group(node: &Node, group: GroupId) -> Result<Vec<Row>, String> {
    const PAGE_BYTES: usize = 256 << 10;
    let store = node.store().map_err(|error| error.to_string())?;
    let mut rows = Vec::new();
    for keyspace in [group.keyspace, KeyspaceId::ELEMENTS, KeyspaceId::SESSIONS] {
        let mut after = None;
        loop {
            let page = store.scan(group.location_of(keyspace), after.as_ref(), PAGE_BYTES);
            let page = page.map_err(|error| error.to_string())?;
            after = page.rows.last().map(|(key, _)| key.clone());
            let row = |(key, record)| Row { keyspace, key, record };
            rows.extend(page.rows.into_iter().map(row));
            if page.done || after.is_none() {
                break;
            }
        }
    }
    Ok(rows)
}
