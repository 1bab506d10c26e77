//! Digests of whole small partitions, many in one query.
//!
//! Reading a partition with a peer costs a round trip, even if it is empty. Comparisons, transfers
//! and refills therefore start with these digests, and skip the partitions whose rows they have.
//! A partition without a digest is read as usual, so a failed query only costs time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coterie_core::message::ReplicaRejection;
use coterie_core::plant;
use coterie_core::quorum::anti_entropy::{SyncQuery, SyncReply, range_digest};
use coterie_core::quorum::gate::{Operation, Origin, Request};
use coterie_core::types::{KeyspacePartition, NodeId};

use super::outcome::AntiEntropyError;
use super::send_query;
use super::serving::RING_WAIT_TIMEOUT;
use crate::context::env::run_blocking;
use crate::peers::calls::PeerCalls;
use crate::replica::ownership_check::OwnershipCheckedReplica;
use crate::topology::Topology;

/// The size above which a partition has no digest.
const MAX_PARTITION_BYTES: usize = 8 << 10;

/// The maximum number of partitions in one query.
const MAX_QUERY_PARTITIONS: usize = 2048;

/// The size of the rows after which a node responds with the digests that it has read so far.
const MAX_QUERY_BYTES: u64 = 1 << 20;

/// How long a query waits for its response.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// How often in a row a query is repeated because the ring has changed.
const MAX_RING_RETRIES: u32 = 3;

/// The digests of some partitions on one node.
pub(crate) type PartitionDigests = BTreeMap<KeyspacePartition, u64>;

/// The result of reading a list of partitions.
pub(super) struct DigestPage {
    /// One entry for each of the first partitions, and at least one if there are any.
    pub(super) digests: Vec<Option<u64>>,
    /// The size of the rows that were read.
    pub(super) bytes: u64,
}

/// Returns the digests that `peer` has for `locations`.
///
/// Each includes all writes that the peer accepted before it had this node's current ring.
pub(crate) async fn fetch_digests(
    ownership: &OwnershipCheckedReplica,
    calls: &PeerCalls,
    peer: NodeId,
    mut locations: &[KeyspacePartition],
) -> PartitionDigests {
    let OwnershipCheckedReplica { env, topology, .. } = ownership;
    let mut digests = PartitionDigests::new();
    if topology.load().state.version() < SyncQuery::DIGESTS_VERSION {
        return digests;
    }
    let mut retries = 0;
    while !locations.is_empty() && retries <= MAX_RING_RETRIES {
        let epoch = topology.load().epoch;
        let requested = &locations[..locations.len().min(MAX_QUERY_PARTITIONS)];
        let query = SyncQuery::Digests { locations: requested.to_vec() };
        match send_query(ownership, calls, peer, epoch, query, QUERY_TIMEOUT).await {
            Ok(SyncReply::Digests(found)) if (1..=requested.len()).contains(&found.len()) => {
                locations = &locations[found.len()..];
                let found = requested.iter().zip(found);
                digests.extend(found.filter_map(|(location, digest)| Some((*location, digest?))));
                retries = 0;
            }
            Err(AntiEntropyError::Rejected(ReplicaRejection::StaleRing)) => {
                if !topology
                    .wait_for_newer_epoch(epoch, &**env, env.now() + RING_WAIT_TIMEOUT)
                    .await
                {
                    break;
                }
                retries += 1;
            }
            _ => break,
        }
    }
    digests
}

/// Reads the local digests of the first of `locations`. A partition has none if it is large, has a
/// corrupt row or is incomplete, or if the gate rejects the read under the ring of `topology`.
pub(super) async fn read_digests(
    ownership: &Arc<OwnershipCheckedReplica>,
    topology: Arc<Topology>,
    locations: &[KeyspacePartition],
) -> DigestPage {
    let locations = locations[..locations.len().min(MAX_QUERY_PARTITIONS)].to_vec();
    let local = Arc::clone(ownership);
    run_blocking(&*ownership.env, move || read_page(&local, &topology, &locations)).await
}

fn read_page(
    ownership: &OwnershipCheckedReplica,
    topology: &Topology,
    locations: &[KeyspacePartition],
) -> DigestPage {
    let replica = &ownership.replica;
    let is_permitted = |location: KeyspacePartition| {
        let request =
            Request::new(Operation::Compare, Origin::AntiEntropy, location, topology.epoch);
        let floor = topology.floor_agreed_by(ownership.local_id, location);
        ownership.check(&Request { floor, ..request }).is_ok_and(|permit| permit.is_complete())
    };
    // As for any read that blocks, the gate decides both before and after it.
    let was_permitted = Vec::from_iter(locations.iter().copied().map(is_permitted));
    let occupied = replica.store.occupied_partitions(locations.iter().copied());
    let mut occupied = occupied.into_iter().peekable();
    let mut page = DigestPage { digests: Vec::new(), bytes: 0 };
    for (location, was_permitted) in locations.iter().copied().zip(was_permitted) {
        let is_occupied = occupied.next_if_eq(&location).is_some();
        plant!(OccupiedPartitionTakenForEmpty, let is_occupied = false);
        let mut digest = was_permitted.then(|| range_digest(&[]));
        if was_permitted && is_occupied {
            let read = replica.store.scan(location, None, MAX_PARTITION_BYTES).ok();
            page.bytes += read.as_ref().map_or(0, |read| read.cost_bytes());
            digest = read.filter(|read| read.done && read.corrupt_keys.is_empty()).map(|read| {
                replica.metrics.anti_entropy_rows_hashed.inc_by(read.rows.len() as u64);
                let versions = read.rows.into_iter().map(|(key, row)| (key, row.row_version()));
                range_digest(&Vec::from_iter(versions))
            });
        }
        page.digests.push(digest.filter(|_| is_permitted(location)));
        if page.bytes >= MAX_QUERY_BYTES {
            break;
        }
    }
    page
}
