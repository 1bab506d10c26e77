use coterie_core::listing::{Direction, KeyRange, ListMode, ListRange, ReplicaPage, SkippedRun};
use coterie_core::message::{List, ListPage, ListReply};

use super::*;

pub(super) fn list_range_strategy() -> impl Strategy<Value = ListRange> {
    let bounds = (bytes_strategy(), prop::option::of(bytes_strategy()));
    (bounds, any::<(u32, u32, bool, bool)>()).prop_map(
        |((start, end), (max_rows, max_bytes, keys_only, is_reverse))| ListRange {
            keys: KeyRange { start: Key::from(start), end: end.map(Key::from) },
            direction: if is_reverse { Direction::Reverse } else { Direction::Forward },
            max_rows,
            max_bytes,
            keys_only,
        },
    )
}

pub(super) fn list_page_strategy() -> impl Strategy<Value = ListPage> {
    let rows =
        prop::collection::vec((bytes_strategy().prop_map(Key::from), record_strategy()), 0..4);
    (rows, prop::option::of(bytes_strategy()))
        .prop_map(|(rows, reached)| ListPage { rows, reached: reached.map(Key::from) })
}

pub(super) fn list_request_strategy() -> impl Strategy<Value = Message> {
    (any::<(u64, u32, u16, u32)>(), list_range_strategy()).prop_map(
        |((request, keyspace, partition, time_left_us), range)| {
            let mode = match request % 3 {
                0 => ListMode::AllRows,
                1 => ListMode::SkipRuns { now_ms: request ^ 3 },
                _ => ListMode::Keys(vec![(PartitionId(partition), range.keys.start.clone())]),
            };
            Message::List(List {
                request: RequestId(request),
                keyspace: KeyspaceId(keyspace),
                partitions: vec![PartitionId(partition), PartitionId(partition / 2)],
                range,
                epoch: Epoch(request ^ 1),
                time_left: Duration::from_micros(u64::from(time_left_us)),
                floor: Timestamp(request ^ 2),
                unverified: unverified_sender(request),
                mode,
            })
        },
    )
}

pub(super) fn list_reply_strategy() -> impl Strategy<Value = Message> {
    let run = (any::<u16>(), list_range_strategy())
        .prop_map(|(partition, range)| SkippedRun::new(PartitionId(partition), range.keys));
    let page = (list_page_strategy(), prop::collection::vec(run, 0..3), any::<u32>())
        .prop_map(|(page, runs, dead_rows)| ReplicaPage { page, runs, dead_rows });
    let outcome = prop_oneof![3 => page.prop_map(Ok), 1 => rejection_strategy().prop_map(Err)];
    (any::<u64>(), outcome).prop_map(|(request, outcome)| {
        Message::ListReply(ListReply { request: RequestId(request), outcome })
    })
}

#[test]
fn error_for_malformed_list_message_includes_the_field_name() {
    let error = |rest: &[u8]| decode_error(&[&[13], &ID, &[0], rest]);
    assert_eq!(
        error(&[&[1], &varint(70_000)[..]].concat()),
        "List.partitions has unknown value 70000"
    );
    assert_eq!(error(&[0]), "KeyRange.start is missing");
    assert_eq!(decode_error(&[&[14], &ID]), "ListReply.outcome is missing");
}
