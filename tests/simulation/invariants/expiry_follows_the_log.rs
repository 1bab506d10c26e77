//! A value in a strong keyspace expires when its Raft group's time reaches the expiry time.
//!
//! The group's time is derived from the timestamps in its log, so it is the same on every replica
//! and under every leader. If a value with a TTL is used as a lock, a second client therefore
//! cannot acquire the lock until the group's time has passed the first holder's expiry. The lock's
//! fencing tokens, which are revisions, only increase.
//!
//! The invariant holds because the expiry time is part of the record and the group's time is
//! replicated state (see `docs/internals/clocks.md`).
//!
//! The check replays the applied entries on a model of the group's time and of all expiry times,
//! and compares the actual result of each operation with the model's.

use std::collections::BTreeMap;

use coterie_core::raft::entry::Payload;
use coterie_core::shard::command::{Action, Command, Operation, TxnOp};
use coterie_core::shard::load::LoadBatch;
use coterie_core::shard::reply::CommandReply;
use coterie_core::types::{Expiry, GroupId, Key, KeyspaceId, LogIndex, Revision, Timestamp};
use coterie_node::context::observer::AppliedEntry;

use crate::history::RecordedRun;

pub(crate) const NAME: &str = "expiry_follows_the_log";

/// The expiry time of a value, or `None` if it never expires.
type ExpiresAt = Option<Expiry>;

/// A model of one Raft group's time and expiry times, computed by replaying its log independently
/// of the code under test.
#[derive(Default)]
struct GroupModel {
    index: LogIndex,
    revision: Revision,
    time_ms: u64,
    /// The expiry time of every key that has a value. An expired value stays in this map until an
    /// operation next accesses its key.
    expiries: BTreeMap<(KeyspaceId, Key), ExpiresAt>,
}

/// Replays each Raft group's log in a model, and reports results that disagree with the modeled
/// expiry times.
pub(crate) fn check(run: &RecordedRun) -> Vec<String> {
    let mut groups: BTreeMap<GroupId, GroupModel> = BTreeMap::new();
    let mut violations = Vec::new();
    for ((group, index), observed) in &run.strong.applied {
        if *group != GroupId::SYSTEM {
            let mismatch = groups.entry(*group).or_default().apply_and_check_entry(
                group.keyspace,
                *index,
                observed,
            );
            violations.extend(
                mismatch.map(|mismatch| format!("group {group}, entry {index}: {mismatch}")),
            );
        }
    }
    violations
}

impl GroupModel {
    /// Applies the next entry and reports any mismatch in its result. Entries after a gap in the
    /// observed log are not checked.
    fn apply_and_check_entry(
        &mut self,
        keyspace: KeyspaceId,
        index: LogIndex,
        observed: &AppliedEntry,
    ) -> Option<String> {
        if index != self.index.next() {
            return None;
        }
        self.index = index;
        let command = match &observed.entry.payload {
            Payload::Command(bytes) => Command::decode(bytes).ok(),
            Payload::Empty | Payload::Membership(_) => None,
        };
        let timestamp = command.as_ref().map_or(Timestamp(0), |command| command.timestamp);
        self.revision = self.revision.next(timestamp);
        self.time_ms = self.time_ms.max(timestamp.wall_ms());
        let command = command?;
        let ttl_start_ms = command.ttl_start_ms.max(self.time_ms);
        let reply = CommandReply::decode(observed.reply.as_ref()?).ok()?;
        let CommandReply::Written { revision, results } = reply else { return None };
        if let Operation::Load(batch) = &command.operation {
            self.load(keyspace, batch);
        }
        let Operation::Write(operations) = command.operation else { return None };
        if revision > self.revision {
            return Some(format!(
                "revision {revision} is ahead of the log's timestamps, which imply {}",
                self.revision
            ));
        }
        if revision < self.revision {
            // A lower revision means that this entry is a deduplicated retry, which returns the
            // revision of its first execution. It changes nothing, so skip it.
            return None;
        }
        for (op, result) in operations.iter().zip(results) {
            let reported = (result.existed, result.expires_at);
            let expected = self.apply_operation(op, ttl_start_ms);
            if reported != expected {
                let now_ms = self.time_ms;
                return Some(format!(
                    "at {now_ms} ms, {op:?} returned {reported:?}, expected {expected:?}"
                ));
            }
        }
        None
    }

    /// Adds the values of a restore whose keys have none.
    fn load(&mut self, keyspace: KeyspaceId, batch: &LoadBatch) {
        let now_ms = self.time_ms;
        let is_live = |expiry: &ExpiresAt| expiry.is_none_or(|expiry| now_ms < expiry.0);
        for (key, value) in batch.values.iter().filter(|(_, value)| is_live(&value.expires_at)) {
            let key = (keyspace, key.clone());
            if !self.expiries.get(&key).is_some_and(is_live) {
                self.expiries.insert(key, value.expires_at);
            }
        }
    }

    /// Applies an operation to the model. Returns whether the key had a value before the operation,
    /// and the key's expiry time afterward.
    fn apply_operation(&mut self, op: &TxnOp, ttl_start_ms: u64) -> (bool, ExpiresAt) {
        let TxnOp { keyspace, key, action } = op;
        let now_ms = self.time_ms;
        let is_live = |expiry: &ExpiresAt| expiry.is_none_or(|expiry| now_ms < expiry.0);
        let entry_key = (*keyspace, key.clone());
        let before = self.expiries.remove(&entry_key).filter(is_live);
        let after = match action {
            Action::Check(_) | Action::Read => before,
            Action::SetExpiry(expiry) => before.map(|_| *expiry),
            Action::SetTtl(ttl_ms) => before.map(|_| Some(Expiry(ttl_start_ms + ttl_ms))),
            Action::Delete | Action::GetAndDelete => None,
            Action::Put(_) | Action::GetAndSet(_) => Some(None),
            // These actions always leave the key with a value, and do not change its expiry. A set
            // update could delete the key by removing the last element, but simulated clients never
            // do that.
            Action::Replace(_)
            | Action::Append(_)
            | Action::Add(_)
            | Action::BoundedAdd { .. }
            | Action::UpdateSet(_)
            | Action::UpdateHash(_) => Some(before.flatten()),
        };
        let after = after.filter(is_live);
        self.expiries.extend(after.map(|expiry| (entry_key, expiry)));
        (before.is_some(), after.flatten())
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use coterie_core::raft::entry::Entry;
    use coterie_core::shard::reply::TxnOpResult;
    use coterie_core::types::Term;

    use super::*;
    use crate::strong::StrongObservations;

    /// An action, whether the key existed before it, and the expiry time afterward.
    type ActionResult = (Action, bool, Option<u64>);

    fn put_action_with_result(found: bool) -> ActionResult {
        (Action::Put(Bytes::from_static(b"v")), found, None)
    }

    /// Returns an action and its result. The action sets the expiry time to `at_ms`, and the result
    /// gives the expiry time as `reported`.
    fn set_expiry_action_with_result(at_ms: u64, reported: u64) -> ActionResult {
        (Action::SetExpiry(Some(Expiry(at_ms))), true, Some(reported))
    }

    /// Builds an applied log entry. Its command has the timestamp `timestamp_ms`. The revision in
    /// its reply, which encodes the Raft group's time, corresponds to `revision_ms`.
    fn applied_entry(
        index: u64,
        timestamp_ms: u64,
        revision_ms: u64,
        operations: Vec<ActionResult>,
    ) -> AppliedEntry {
        let mut requested = Vec::new();
        let mut results = Vec::new();
        for (action, existed, expiry) in operations {
            requested.push(TxnOp { keyspace: KeyspaceId(1), key: Key::from("k"), action });
            let expires_at = expiry.map(Expiry);
            results.push(TxnOpResult { existed, expires_at, ..TxnOpResult::default() });
        }
        let timestamp = Timestamp::from_wall_ms(timestamp_ms);
        let operation = Operation::Write(requested.into());
        let command = Command { timestamp, max_value_bytes: 9, ..Command::new(operation) };
        let revision = Revision(Timestamp::from_wall_ms(revision_ms).0);
        let reply = CommandReply::Written { revision, results: results.into() };
        let payload = Payload::Command(command.encode());
        let entry = Entry { term: Term(1), index: LogIndex(index), payload };
        AppliedEntry { entry, reply: Some(reply.encode()) }
    }

    /// Checks a log of two entries and returns the number of violations.
    ///
    /// The first entry writes a value at 5 ms that expires at 9 ms. The second entry contains
    /// `operations`. Its command has the timestamp `timestamp_ms`, and its reply claims that the
    /// Raft group's time has reached `reached_ms`.
    fn violation_count(timestamp_ms: u64, reached_ms: u64, operations: Vec<ActionResult>) -> usize {
        let first = applied_entry(
            1,
            5,
            5,
            vec![put_action_with_result(false), set_expiry_action_with_result(9, 9)],
        );
        let entries = [first, applied_entry(2, timestamp_ms, reached_ms, operations)];
        let applied =
            entries.map(|observed| ((GroupId::for_test(1), observed.entry.index), observed)).into();
        let strong = StrongObservations { applied, ..StrongObservations::default() };
        check(&RecordedRun { strong, ..RecordedRun::default() }).len()
    }

    #[test]
    fn check_passes_when_values_expire_by_the_timestamps_in_the_log() {
        assert_eq!(violation_count(8, 8, vec![put_action_with_result(true)]), 0);
        assert_eq!(violation_count(8, 8, vec![set_expiry_action_with_result(12, 12)]), 0);
        assert_eq!(violation_count(9, 9, vec![put_action_with_result(false)]), 0);
    }

    #[test]
    fn check_fails_for_early_or_late_expiry_or_ignored_renewal() {
        assert_eq!(violation_count(8, 8, vec![put_action_with_result(false)]), 1);
        assert_eq!(violation_count(9, 9, vec![put_action_with_result(true)]), 1);
        assert_eq!(violation_count(8, 8, vec![set_expiry_action_with_result(12, 9)]), 1);
    }

    #[test]
    fn check_fails_when_revision_is_ahead_of_log_timestamps() {
        assert_eq!(violation_count(8, 9, vec![put_action_with_result(false)]), 1);
    }
}
