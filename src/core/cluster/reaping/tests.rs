use bytes::Bytes;

use super::*;
use crate::types::{Expiry, Incarnation, KeyspaceId, NodeId, Version};

const REAP_AFTER: Duration = Duration::from_secs(1600);

fn timestamp_at_ms(ms: u64) -> Timestamp {
    Timestamp::from_wall_ms(ms)
}

fn record_written_at_ms(
    ms: u64,
    value: Option<&'static str>,
    expires_at_ms: Option<u64>,
) -> RowData {
    let version = Version { timestamp: timestamp_at_ms(ms), incarnation: Incarnation(1) };
    let value = value.map(|text| Bytes::from_static(text.as_bytes()));
    RowData::new(version, value).with_expiry(expires_at_ms.map(Expiry))
}

fn reap_floor_at_ms(ms: u64) -> ReapFloor {
    ReapFloor { at: timestamp_at_ms(ms), epoch: Epoch(7) }
}

fn replica_pair(partition: u16, peer: u64) -> ReplicaPair {
    let keyspace = KeyspaceId::DEFAULT;
    ReplicaPair { keyspace, partition: PartitionId(partition), peer: NodeId(peer) }
}

#[test]
fn tombstones_and_expired_values_below_the_purge_threshold_can_be_purged() {
    for (reaped, case, record) in [
        (true, "a tombstone below", record_written_at_ms(90, None, None)),
        (true, "a tombstone at the floor", record_written_at_ms(100, None, None)),
        (false, "a tombstone above", record_written_at_ms(101, None, None)),
        (false, "a value", record_written_at_ms(90, Some("v"), None)),
        (true, "a value that had expired", record_written_at_ms(90, Some("v"), Some(100))),
        (false, "a value that expired since", record_written_at_ms(90, Some("v"), Some(101))),
        (false, "a value above that has expired", record_written_at_ms(101, Some("v"), Some(99))),
    ] {
        assert_eq!(reap_floor_at_ms(100).can_purge_record(&record), reaped, "{case}");
        assert!(!ReapFloor::default().can_purge_record(&record), "{case}, without a floor");
    }
}

#[test]
fn floor_is_missed_only_by_a_sender_that_neither_reached_nor_knows_it() {
    let floor = ReapFloor { at: Timestamp(100), epoch: Epoch(7) };
    let is_missed = |fence, epoch| {
        floor.is_missed_by(UnverifiedSender { fence: Timestamp(fence), epoch: Epoch(epoch) })
    };
    assert_eq!([is_missed(99, 6), is_missed(100, 6), is_missed(99, 7)], [true, false, false]);
}

#[test]
fn record_below_purge_threshold_may_resurrect_key_if_read_in_earlier_epoch() {
    let old = record_written_at_ms(90, Some("v"), None);
    let new = record_written_at_ms(110, Some("v"), None);
    assert!(reap_floor_at_ms(100).may_resurrect_key(&old, Epoch(6)));
    assert!(
        !reap_floor_at_ms(100).may_resurrect_key(&old, Epoch(7)),
        "the sender already knew about the floor"
    );
    assert!(!reap_floor_at_ms(100).may_resurrect_key(&new, Epoch(6)));
    assert!(!ReapFloor::default().may_resurrect_key(&old, Epoch(0)));
}

#[test]
fn cutoff_for_old_writes_trails_the_clock_in_steps() {
    let fence_at =
        |seconds: u64| write_cutoff_timestamp_at(seconds * 1000, REAP_AFTER).wall_ms() / 1000;
    assert_eq!(
        [
            fence_at(0),
            fence_at(1599),
            fence_at(1600),
            fence_at(1699),
            fence_at(1700),
            fence_at(3250)
        ],
        [0, 0, 0, 0, 100, 1600]
    );
    assert_eq!(
        write_cutoff_timestamp_at(u64::MAX >> 20, Duration::ZERO),
        Timestamp(0),
        "reaping is disabled"
    );
    assert_eq!(write_cutoff_timestamp_at(5000, Duration::from_nanos(1)), Timestamp(0));
}

#[test]
fn partition_is_in_sync_up_to_the_minimum_timestamp_over_its_peers() {
    let mut marks = BTreeMap::from([
        (replica_pair(1, 8), SyncMark { at: timestamp_at_ms(50), epoch: Epoch(3) }),
        (replica_pair(1, 9), SyncMark { at: timestamp_at_ms(40), epoch: Epoch(5) }),
        (replica_pair(2, 8), SyncMark { at: timestamp_at_ms(60), epoch: Epoch(5) }),
    ]);
    let local = SyncMark { at: timestamp_at_ms(70), epoch: Epoch(6) };
    let compared = [replica_pair(1, 8), replica_pair(1, 9), replica_pair(2, 8), replica_pair(2, 9)];
    let partitions = (1..=3).map(PartitionId);
    let reported = partition_sync_marks(&marks, partitions.clone(), compared, local);
    let minimum = SyncMark { at: timestamp_at_ms(40), epoch: Epoch(3) };
    let expected = BTreeMap::from([(PartitionId(1), minimum), (PartitionId(3), local)]);
    assert_eq!(reported, expected, "partition 2 has not been compared with one of its replicas");

    marks.retain(|pair, _| pair.peer == NodeId(8));
    let reported = partition_sync_marks(&marks, partitions, compared, local);
    assert_eq!(reported, BTreeMap::from([(PartitionId(3), local)]));
}

#[test]
fn fence_follows_a_clock_jump_at_limited_speed() {
    let next_s = |current_s: u64, elapsed_s: u64, wall_s: u64| {
        let current = timestamp_at_ms(current_s * 1000);
        let elapsed = Duration::from_secs(elapsed_s);
        next_fence(current, elapsed, wall_s * 1000, REAP_AFTER).wall_ms() / 1000
    };
    assert_eq!(next_s(0, 99, 11_600), 0, "the node has just started");
    assert_eq!(next_s(0, 100, 11_600), 10_000, "the first fence");
    assert_eq!(next_s(10_000, 0, 11_750), 10_100, "an ordinary step");
    assert_eq!(next_s(10_000, 10, 9_000_000), 10_000);
    assert_eq!(next_s(10_000, 150, 9_000_000), 10_300);
    assert_eq!(next_s(10_000, 5000, 13_600), 12_000, "the fence has caught up");
}
