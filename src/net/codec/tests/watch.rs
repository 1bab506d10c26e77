//! Generators of watch requests and responses for the round-trip tests.

use std::time::Duration;

use coterie_core::load::shares::UserId;
use coterie_core::message::GroupRequest;
use coterie_core::shard::watch::{
    KeySelection, WatchEntry, WatchEvent, WatchPage, WatchPoll, WatchTarget,
};
use coterie_core::types::{Key, KeyspaceId, LogIndex, Revision};
use proptest::prelude::*;

use super::bytes_strategy;

pub(super) fn watch_request_strategy() -> impl Strategy<Value = GroupRequest> {
    let selection = prop_oneof![
        bytes_strategy().prop_map(|key| KeySelection::Key(Key::from(key))),
        bytes_strategy().prop_map(KeySelection::Prefix),
    ];
    (any::<(u32, u64, u32, u32, u64, bool)>(), selection).prop_map(
        |((keyspace, after, max_bytes, wait_us, user, is_shared), selection)| {
            GroupRequest::Watch(Box::new(WatchPoll {
                target: WatchTarget { keyspace: KeyspaceId(keyspace), selection },
                after: LogIndex(after),
                max_bytes,
                wait: Duration::from_micros(u64::from(wait_us)),
                user: UserId(user),
                is_shared,
            }))
        },
    )
}

pub(super) fn watch_page_strategy() -> impl Strategy<Value = WatchPage> {
    let event = (bytes_strategy(), prop::option::of(bytes_strategy()), any::<(bool, bool)>())
        .prop_map(|(key, value, (is_expired, is_collection))| WatchEvent {
            key: Key::from(key),
            value,
            is_expired,
            is_collection,
        });
    let entry = (any::<(u64, u64)>(), prop::collection::vec(event, 1..3)).prop_map(
        |((index, revision), events)| WatchEntry {
            index: LogIndex(index),
            revision: Revision(revision),
            events,
        },
    );
    prop_oneof![
        (prop::collection::vec(entry, 0..3), any::<u64>()).prop_map(|(entries, through)| {
            WatchPage::Changed { entries, through: LogIndex(through) }
        }),
        (prop::collection::vec(bytes_strategy().prop_map(Key::from), 0..3), any::<u64>())
            .prop_map(|(keys, through)| WatchPage::KeysOnly { keys, through: LogIndex(through) }),
        any::<u64>().prop_map(|oldest| WatchPage::Gone { oldest: LogIndex(oldest) }),
    ]
}
