//! A value of a strong keyspace ends when its group has come to that time, and the group's time is
//! what the stamps in its log say: the same under every leader and on every replica. So a lock has
//! no second holder before the log has ended the first one's, and its fencing tokens, which are
//! revisions, only rise.
//!
//! Counts the time and the ends of all values anew, from the entries that were applied, and
//! compares the results of steps.
//!
//! Rests on: the end is part of the record, and revisions never fall
//! (`docs/decisions/0025-ended-by-the-revision.md`).

use std::collections::BTreeMap;

use coterie::node::context::observer::Observed;
use coterie::protocol::group::command::{Action, Command, Operation, Step};
use coterie::protocol::group::reply::Reply;
use coterie::protocol::raft::entry::Payload;
use coterie::types::{Expiry, GroupId, Key, KeyspaceId, LogIndex, Revision, Timestamp};

use crate::history::Evidence;

pub(crate) const NAME: &str = "lives_follow_the_log";

/// The end of a value; `None` for one that stays.
type End = Option<Expiry>;

/// A group, as its log says that it must be.
#[derive(Default)]
struct Group {
    index: LogIndex,
    revision: Revision,
    /// Of all keys that have a value, or had one that has ended.
    ends: BTreeMap<(KeyspaceId, Key), End>,
}

pub(crate) fn check(evidence: &Evidence) -> Vec<String> {
    let mut groups: BTreeMap<GroupId, Group> = BTreeMap::new();
    let mut wrong = Vec::new();
    for ((group, index), seen) in &evidence.strong.applied {
        if *group != GroupId::SYSTEM {
            let fault = groups.entry(*group).or_default().apply(*index, seen);
            wrong.extend(fault.map(|fault| format!("group {group}, entry {index}: {fault}")));
        }
    }
    wrong
}

impl Group {
    /// Takes the next entry, and says what is wrong with its outcome. Behind an entry that nobody
    /// was seen to apply, nothing is judged.
    fn apply(&mut self, index: LogIndex, seen: &Observed) -> Option<String> {
        if index != self.index.next() {
            return None;
        }
        self.index = index;
        let command = match &seen.entry.payload {
            Payload::Command(bytes) => Command::decode(bytes).ok(),
            Payload::Empty | Payload::Membership(_) => None,
        };
        let stamp = command.as_ref().map_or(Timestamp(0), |command| command.stamp);
        self.revision = self.revision.next(stamp);
        let Operation::Write(steps) = command?.operation else { return None };
        let reply = Reply::decode(seen.reply.as_ref()?).ok()?;
        let Reply::Written { revision, results } = reply else { return None };
        if revision > self.revision {
            return Some(format!("{revision} is ahead of all stamps, which say {}", self.revision));
        }
        if revision < self.revision {
            // It is a repetition, answered with the revision of the first execution.
            return None;
        }
        for (step, result) in steps.iter().zip(results) {
            let told = (result.existed, result.expires_at);
            let due = self.take(step);
            if told != due {
                let now_ms = revision.wall_ms();
                return Some(format!("at {now_ms} ms {step:?} came to {told:?}, not to {due:?}"));
            }
        }
        None
    }

    /// Whether the key had a value before the step, and when the one ends that it has then.
    fn take(&mut self, Step { keyspace, key, action }: &Step) -> (bool, End) {
        let now_ms = self.revision.wall_ms();
        let lives = |end: &End| end.is_none_or(|end| now_ms < end.0);
        let place = (*keyspace, key.clone());
        let before = self.ends.remove(&place).filter(lives);
        let after = match action {
            Action::Check(_) | Action::Read => before,
            Action::SetEnd(end) => before.map(|_| *end),
            Action::Delete | Action::GetAndDelete | Action::CompareAndSet { then: None, .. } => {
                None
            }
            Action::Put(_) | Action::GetAndSet(_) | Action::CompareAndSet { .. } => Some(None),
            // No client of the simulation takes the last element out of a set.
            Action::Replace(_) | Action::Append(_) | Action::Add(_) | Action::UpdateSet(_) => {
                Some(before.flatten())
            }
        };
        let after = after.filter(lives);
        self.ends.extend(after.map(|end| (place, end)));
        (before.is_some(), after.flatten())
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use coterie::protocol::group::reply::StepResult;
    use coterie::protocol::raft::entry::Entry;
    use coterie::types::Term;

    use super::*;
    use crate::strong::StrongEvidence;

    /// A step, whether it found a value, and when the one ends that it left.
    type Told = (Action, bool, Option<u64>);

    fn put(found: bool) -> Told {
        (Action::Put(Bytes::from_static(b"v")), found, None)
    }

    /// Gives a value an end, which is told.
    fn end(at_ms: u64, told: u64) -> Told {
        (Action::SetEnd(Some(Expiry(at_ms))), true, Some(told))
    }

    /// An entry that is stamped in the first milliseconds, and a group that came to some of them.
    fn entry(index: u64, (stamp_ms, came_to_ms): (u64, u64), steps: Vec<Told>) -> Observed {
        let mut asked = Vec::new();
        let mut results = Vec::new();
        for (action, existed, end) in steps {
            asked.push(Step { keyspace: KeyspaceId(1), key: Key::from("k"), action });
            let expires_at = end.map(Expiry);
            results.push(StepResult { existed, expires_at, ..StepResult::default() });
        }
        let stamp = Timestamp::from_wall_ms(stamp_ms);
        let operation = Operation::Write(asked);
        let command = Command { stamp, value_bytes_max: 9, session: None, operation };
        let revision = Revision(Timestamp::from_wall_ms(came_to_ms).0);
        let reply = Reply::Written { revision, results };
        let payload = Payload::Command(command.encode());
        let entry = Entry { term: Term(1), index: LogIndex(index), payload };
        Observed { entry, reply: Some(reply.encode()) }
    }

    /// Judges a second entry behind one that put a value from 5 to 9 ms.
    fn judged(walls_ms: (u64, u64), steps: Vec<Told>) -> usize {
        let first = entry(1, (5, 5), vec![put(false), end(9, 9)]);
        let entries = [first, entry(2, walls_ms, steps)];
        let applied = entries.map(|seen| ((GroupId(1), seen.entry.index), seen)).into();
        let strong = StrongEvidence { applied, ..StrongEvidence::default() };
        check(&Evidence { strong, ..Evidence::default() }).len()
    }

    #[test]
    fn it_holds_for_values_that_end_when_the_log_has_come_to_that_time() {
        assert_eq!(judged((8, 8), vec![put(true)]), 0);
        assert_eq!(judged((8, 8), vec![end(12, 12)]), 0);
        assert_eq!(judged((9, 9), vec![put(false)]), 0);
    }

    #[test]
    fn it_fails_for_values_that_end_sooner_or_later_and_for_renewals_without_effect() {
        assert_eq!(judged((8, 8), vec![put(false)]), 1);
        assert_eq!(judged((9, 9), vec![put(true)]), 1);
        assert_eq!(judged((8, 8), vec![end(12, 9)]), 1);
    }

    #[test]
    fn it_fails_for_a_group_that_is_ahead_of_its_stamps() {
        assert_eq!(judged((8, 9), vec![put(false)]), 1);
    }
}
