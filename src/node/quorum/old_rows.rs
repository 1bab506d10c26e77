//! Decides which rows of quorum keyspaces a node keeps after a declared rollback, or after it has
//! [salvaged](crate::replica::salvage) corrupt files.
//!
//! # After a rollback
//!
//! The node's rows may include keys that were deleted after its image was taken. That is harmless
//! while the tombstones exist. They may have been removed only if the partition's reap floor is
//! above the node's reap fence, which is still that of the image. For such a partition:
//!
//! * If another owner is intact, the node drops its rows. Nothing is lost: the floor rose after the
//!   image was taken, so anti-entropy has copied all of these rows to the other owners since then.
//! * If every other owner was rolled back or has lost its data too, or has never received the rows,
//!   the node keeps them, because they may be the only copy.
//! * Otherwise it waits for the owners that do not respond.
//!
//! This includes the partitions that the node must still [hand
//! over](coterie_core::cluster::system::outages).
//!
//! Until every partition is decided, the node serves no rows and accepts none. It then
//! [refills](crate::quorum::refill) like any node that has lost data.
//!
//! # After corruption
//!
//! A partition that has lost a change may have a deleted key again. The node compares it with an
//! intact owner, and removes the rows that this owner lacks and that are old enough for their
//! tombstones to be reaped. It keeps all others, because the owner may yet find corruption too.
//!
//! No owner counts as intact while it may have missed a restore by version 0.1.0, because it can then
//! lack old rows that were never deleted.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use coterie_core::listing::{Direction, KeyRange};
use coterie_core::message::{ReplicaRejection, ScanPage};
use coterie_core::plant;
use coterie_core::types::{Key, KeyspacePartition, NodeId, RowData};
use coterie_storage::partition_set::PartitionSet;
use coterie_storage::wal::WalRecord;

use crate::context::env::run_blocking;
use crate::context::progress::record_error;
use crate::overview::join_names;
use crate::quorum::cleanup::must_keep_rows;
use crate::quorum::copying::PartitionCopier;
use crate::replica::committer::ReplyTo;
use crate::telemetry::Condition;
use crate::topology::Topology;

/// The delay before the owners that did not respond are queried again.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Decides on the rows of every partition, and then lets the node serve again. Returns immediately
/// if no rows are in doubt. Without `salvage`, partitions that have no other replica remain suspect.
pub(super) async fn review_old_rows(copier: &PartitionCopier, salvage: bool) {
    let ownership = &copier.ownership;
    let health = &ownership.replica.health;
    let generation = ownership.replica.identity.startup_count();
    // The registration of this run is committed after all floors and reports that precede it.
    let is_current = |topology: &Topology| {
        let entry = topology.state.members().get(&ownership.local_id);
        topology.is_registered && entry.is_some_and(|entry| entry.member.revision >= generation)
    };
    while (health.is_rolled_back() || health.has_suspect_rows()) && !health.is_failed() {
        ownership.topology.wait_until(is_current).await;
        let reviewed = match health.is_rolled_back() {
            true => review_rolled_back_rows(copier).await,
            false => review_suspect_rows(copier, salvage).await,
        };
        if let Err(rejection) = reviewed {
            record_error(rejection);
            tracing::debug!(%rejection, "cannot review the old rows yet");
            ownership.env.sleep_until(ownership.env.now() + RETRY_INTERVAL).await;
        }
    }
}

async fn review_rolled_back_rows(copier: &PartitionCopier) -> Result<(), ReplicaRejection> {
    let ownership = &copier.ownership;
    let topology = ownership.topology.load();
    let mut drops = Vec::new();
    let mut highest_floor = ownership.fence.fence_timestamp();
    for ((keyspace, partition), _) in topology.keyspace_partitions() {
        highest_floor = highest_floor.max(topology.reap_floor(partition).at);
        let floor = topology.floor_agreed_by(ownership.local_id, (keyspace, partition));
        if floor <= ownership.fence.fence_timestamp() {
            continue;
        }
        if find_intact_owner(copier, &topology, (keyspace, partition)).await?.is_some() {
            drops.push(WalRecord::DropPartition(keyspace, partition));
        }
    }
    plant!(RolledBackRowsKept, drops.clear());
    tracing::info!(
        partitions = drops.len(),
        "replacing the rolled-back partitions that may have deleted keys and have an intact replica"
    );
    let (sender, dropped) = tokio::sync::oneshot::channel();
    ownership.replica.committer.submit_raft_records(drops, ReplyTo::Waiter(sender))?;
    dropped.await.unwrap_or(Err(ReplicaRejection::NotServing))?;
    // The fence is the evidence of the rows' age, so it must rise only after the drops are durable.
    ownership.fence.durably_reject_writes_up_to(highest_floor).await?;
    let identity = Arc::clone(&ownership.replica.identity);
    let persist = move || identity.update(|stored| stored.rollback.has_old_rows = false);
    run_blocking(&*ownership.env, persist).await.map_err(|_| ReplicaRejection::Storage)?;
    ownership.replica.health.set_rolled_back(false);
    Ok(())
}

async fn review_suspect_rows(
    copier: &PartitionCopier,
    salvage: bool,
) -> Result<(), ReplicaRejection> {
    let ownership = &copier.ownership;
    let replica = &ownership.replica;
    let topology = ownership.topology.load();
    let mut unverified = PartitionSet::default();
    let mut withheld = PartitionSet::default();
    let mut comparisons = Vec::new();
    for (location, placement) in topology.keyspace_partitions() {
        if !replica.health.is_incomplete(location) {
            continue;
        }
        let owners = placement.ring_for_reads(location.1).primaries(location.1);
        if !salvage && owners.iter().all(|owner| *owner == ownership.local_id) {
            withheld.insert_range(location, location);
            continue;
        }
        // The rows of other partitions are about to be dropped.
        if must_keep_rows(&topology, ownership.local_id, location) {
            match find_intact_owner(copier, &topology, location).await? {
                Some(owner) => comparisons.push((location, owner)),
                None => unverified.insert_range(location, location),
            }
        }
    }
    // No rows are read while the review waits for an owner, because each retry would read them again.
    for (location, owner) in comparisons {
        remove_deleted_rows(copier, &topology, location, owner).await?;
    }
    // The end of the refill narrows the stored loss to the withheld partitions.
    let is_withholding = !withheld.is_empty();
    let is_loss_permanent = salvage || !unverified.is_empty();
    let local = Arc::clone(replica);
    let persist = move || {
        if is_loss_permanent {
            local.keep_quarantined_files()?;
        }
        local.store.checkpoint().map_err(|error| local.rejection_for_store_error(&error))?;
        let updated = local.identity.update(|stored| stored.has_suspect_rows = is_withholding);
        updated.map_err(|_| ReplicaRejection::Storage)
    };
    run_blocking(&*ownership.env, persist).await?;
    if !unverified.is_empty() {
        replica
            .health
            .add_operator_notice(Condition::DataLost, describe_loss(&topology, &unverified));
    }
    if is_withholding {
        let loss = describe_loss(&topology, &withheld);
        let notice = format!("{loss}; restart the node with --salvage to serve the remaining rows");
        replica.health.add_operator_notice(Condition::DataLost, notice);
    }
    replica.health.finish_review(withheld);
    Ok(())
}

/// Describes the partitions of which no replica is intact.
fn describe_loss(topology: &Topology, lost: &PartitionSet) -> String {
    let all = topology.keyspace_partitions().map(|(location, _)| location);
    let locations = Vec::from_iter(all.filter(|location| lost.contains(*location)));
    let keyspaces = topology.state.keyspaces().filter_map(|keyspace| {
        let partitions = locations.iter().filter(|(id, _)| *id == keyspace.id);
        let numbers = Vec::from_iter(partitions.map(|(_, partition)| partition.0.to_string()));
        let name = &keyspace.name;
        (!numbers.is_empty())
            .then(|| format!("keyspace {name} (partitions {})", join_names(&numbers)))
    });
    let keyspaces = Vec::from_iter(keyspaces).join(", ");
    format!("keys may be missing or outdated in {keyspaces}, of which no replica was intact")
}

/// Removes the local rows that differ from those of the intact `owner`, if a tombstone that
/// superseded them may have been reaped.
async fn remove_deleted_rows(
    copier: &PartitionCopier,
    topology: &Topology,
    location: KeyspacePartition,
    owner: NodeId,
) -> Result<(), ReplicaRejection> {
    plant!(SuspectRowsKept, return Ok(()));
    let ownership = &copier.ownership;
    // The floor cannot rise between this run's registration and the end of the refill.
    let floor = topology.reap_floor(location.1).at;
    let store_error = |error| ownership.replica.rejection_for_store_error(&error);
    // After the loss of the whole engine, this saves reading the owner's rows twice.
    let store = Arc::clone(&ownership.replica.store);
    let has_old_rows = run_blocking(&*ownership.env, move || store.has_row_up_to(location, floor));
    let mut is_done = !has_old_rows.await.map_err(store_error)?;
    let mut after = None;
    while !is_done {
        let rest = KeyRange::above(after.as_ref());
        let (page, last) = copier.compare_page(location, owner, after).await?;
        after = last;
        if !page.same {
            let keys =
                after.as_ref().map_or(rest.clone(), |it| rest.through(it, Direction::Forward));
            let is_stale = move |key: &Key, record: &RowData| {
                record.version.timestamp <= floor && is_superseded(key, record, &page)
            };
            let store = Arc::clone(&ownership.replica.store);
            let remove = move || store.remove_stale_rows(location, keys, &is_stale);
            run_blocking(&*ownership.env, remove).await.map_err(store_error)?;
            ownership.replica.record_removed_rows(location);
        }
        is_done = after.is_none();
    }
    Ok(())
}

/// Returns whether an intact owner's `page` shows that the `local` row, which is at or below the reap
/// floor, was replaced or deleted.
fn is_superseded(key: &Key, local: &RowData, page: &ScanPage) -> bool {
    if page.corrupt_keys.contains(key) {
        return false;
    }
    let position = page.rows.binary_search_by(|(listed, _)| listed.cmp(key)).ok();
    let intact = position.map(|position| &page.rows[position].1);
    plant!(MissedTtlChangeDiscarded, return intact != Some(local));
    // A change of the TTL keeps the version, so the floor does not prove that the owner has it.
    intact.is_none_or(|intact| intact.version != local.version)
}

/// Returns another owner that has lost no rows of a partition. Fails if the result depends on an
/// owner that does not respond.
async fn find_intact_owner(
    copier: &PartitionCopier,
    topology: &Topology,
    location: KeyspacePartition,
) -> Result<Option<NodeId>, ReplicaRejection> {
    let (keyspace, partition) = location;
    let Some(placement) = topology.placement(keyspace) else { return Ok(None) };
    if topology.state.may_lack_restored_rows(location) {
        return Ok(None);
    }
    let removed = topology.state.removed_nodes();
    let outages = topology.state.partition_map().outages();
    let owners = placement.ring_for_reads(partition).primaries(partition).iter().copied();
    let others: BTreeSet<NodeId> = owners
        .filter(|it| *it != copier.ownership.local_id && !removed.contains(it))
        .filter(|it| !outages.may_lack_old_rows(*it, keyspace, partition))
        .collect();
    let mut failure = None;
    for owner in others {
        let probed = match topology.up.contains(&owner) {
            true => copier.is_source_complete(location, owner).await,
            false => Err(ReplicaRejection::NotServing),
        };
        match probed {
            Ok(true) => return Ok(Some(owner)),
            Ok(false) | Err(ReplicaRejection::RolledBack) => {}
            Err(rejection) => failure = Some(rejection),
        }
    }
    failure.map_or(Ok(None), Err)
}
