//! Identifies the peer messages that background work must not delay.

use coterie_core::listing::ListMode;
use coterie_core::load::admission::TrafficClass;
use coterie_core::message::{Forward, GroupMessage, GroupRequest, Message, Write};
use coterie_core::raft::message::Body;
use coterie_core::types::{GroupId, KeyspaceId};

use crate::peers::pending::RequestKind;

/// Returns whether a client of another node is probably waiting for `message` to be served.
///
/// A hidden keyspace serves no clients. Its messages do not count, so that a restore does not
/// throttle itself. Raft catch-up uses the same messages as client writes, and does count.
pub(super) fn is_client_work(message: &Message, is_hidden: impl Fn(KeyspaceId) -> bool) -> bool {
    let serves_clients = |group: GroupId| group != GroupId::SYSTEM && !is_hidden(group.keyspace);
    let is_client_write = |write: &Write| {
        write.class == TrafficClass::Client && !is_hidden(write.rows.first.keyspace)
    };
    match message {
        Message::Write(write) => is_client_write(write),
        Message::FanOutWrite(fan_out) => is_client_write(&fan_out.write),
        Message::ForwardedWrite(forwarded) => is_client_write(&forwarded.write),
        // The reads of anti-entropy have another kind.
        Message::Read(read) => {
            matches!(RequestKind::split_request_id(read.request), Some((RequestKind::Read, _)))
                && !is_hidden(read.keyspace)
        }
        // Client listings start by skipping runs. If the other modes counted, the nodes would
        // throttle each other's backups.
        Message::List(list) => matches!(list.mode, ListMode::SkipRuns { .. }),
        Message::CrdtUpdate(_) | Message::ReadKeys(_) => true,
        Message::Forward(Forward { group, operation, .. }) => {
            serves_clients(*group)
                && !matches!(operation, GroupRequest::Watch(_) | GroupRequest::Digests)
        }
        Message::Group(GroupMessage { group, message }) => {
            serves_clients(*group) && matches!(message.body, Body::Append(_))
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use coterie_core::listing::ListRange;
    use coterie_core::load::shares::UserId;
    use coterie_core::message::{List, RelayMode, RequestId};
    use coterie_core::types::{Epoch, Timestamp};

    use super::*;

    #[test]
    fn listing_for_a_backup_is_not_client_work() {
        let list = |mode| {
            Message::List(List {
                request: RequestId(1),
                keyspace: KeyspaceId(1),
                partitions: Vec::new(),
                range: ListRange::default(),
                epoch: Epoch(1),
                time_left: Duration::ZERO,
                floor: Timestamp(0),
                unverified: None,
                mode,
            })
        };
        assert!(is_client_work(&list(ListMode::SkipRuns { now_ms: 0 }), |_| false));
        assert!(!is_client_work(&list(ListMode::AllRows), |_| false));
    }

    #[test]
    fn maintenance_or_restore_of_groups_is_not_client_work() {
        let write = || GroupRequest::Propose(Bytes::new(), UserId::ANONYMOUS);
        for (group, operation, expected) in [
            (GroupId::for_test(3), write(), true),
            (GroupId::for_test(3), GroupRequest::Digests, false),
            (GroupId::SYSTEM, write(), false),
        ] {
            let message = Message::Forward(Forward {
                request: RequestId(1),
                group,
                time_left: Duration::ZERO,
                operation,
                relay: RelayMode::Direct,
                witness: None,
            });
            assert_eq!(is_client_work(&message, |_| false), expected, "{message:?}");
            assert!(!is_client_work(&message, |id| id == group.keyspace), "{message:?}");
        }
    }
}
