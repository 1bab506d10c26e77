//! No operator action loses an acknowledged or restored key, or brings back a deleted one.
//!
//! Each key is a regular register (Lamport, "On Interprocess Communication", 1986): a read returns
//! the value of a write that no acknowledged write had superseded when the read began. A restore or
//! a rollback is recorded as a write of exactly those values that it may bring back.
//!
//! This assumes that all reads and writes use majorities, and that the network duplicates no
//! messages. The invariant is checked as each response arrives, and on every replica at the end.

use std::collections::BTreeSet;
use std::ops::Range;

pub(crate) const NAME: &str = "keys_survive_operations";

/// A logical time. No two events have the same one.
pub(crate) type Tick = u64;

/// The value of a key, identified by the time at which its put was invoked. `None` means that the
/// key is absent.
pub(crate) type Value = Option<Tick>;

/// The writes of one key.
#[derive(Clone, Debug)]
pub(crate) struct KeyHistory {
    writes: Vec<Write>,
}

#[derive(Clone, Debug)]
struct Write {
    /// The write stores one of these values.
    values: BTreeSet<Value>,
    invoked: Tick,
    /// `None` while the write may still take effect.
    completed: Option<Tick>,
    /// Whether the write is certain to have replaced the earlier ones.
    supersedes: bool,
}

impl KeyHistory {
    /// Creates the history of a key that initially has one of `values`.
    pub(crate) fn new(values: BTreeSet<Value>) -> KeyHistory {
        let initial = Write { values, invoked: 0, completed: Some(0), supersedes: true };
        KeyHistory { writes: vec![initial] }
    }

    /// Records the start of a write of one of `values`. Unless the write is completed or cancelled,
    /// it may take effect at any later time.
    pub(crate) fn invoke(&mut self, invoked: Tick, values: BTreeSet<Value>) {
        self.writes.push(Write { values, invoked, completed: None, supersedes: false });
    }

    /// Records the end of a write. If `supersedes` is false, the key may have kept its value.
    pub(crate) fn complete(&mut self, period: Range<Tick>, supersedes: bool) {
        let write = self.writes.iter_mut().find(|write| write.invoked == period.start);
        let write = write.expect("the write was invoked");
        write.completed = Some(period.end);
        write.supersedes = supersedes;
    }

    /// Forgets a write that failed without any effect.
    pub(crate) fn cancel(&mut self, invoked: Tick) {
        self.writes.retain(|write| write.invoked != invoked);
    }

    /// Records that the key may have returned to any value that it had during `period`.
    pub(crate) fn roll_back(&mut self, period: Range<Tick>) {
        let values = self.allowed_values(period.clone());
        let invoked = period.end;
        self.writes.push(Write { values, invoked, completed: Some(invoked), supersedes: false });
    }

    /// Returns the values that a read or a backup during `period` may see.
    pub(crate) fn allowed_values(&self, period: Range<Tick>) -> BTreeSet<Value> {
        let ended_before = |write: &Write, tick| write.completed.is_some_and(|end| end < tick);
        let superseding = self.writes.iter().filter(|write| write.supersedes);
        let visible = superseding.filter(|write| ended_before(write, period.start));
        let latest = visible.map(|write| write.invoked).max().unwrap_or_default();
        let allowed = self.writes.iter().filter(|write| !ended_before(write, latest));
        let allowed = allowed.filter(|write| write.invoked < period.end);
        allowed.flat_map(|write| write.values.iter().copied()).collect()
    }

    /// Describes the violation if a read during `period` must not return `found`.
    pub(crate) fn check(&self, period: Range<Tick>, found: Value) -> Option<String> {
        let allowed = self.allowed_values(period);
        let problem = match found {
            _ if allowed.contains(&found) => return None,
            None => "is lost",
            Some(_) if allowed.contains(&None) => "is back after its delete",
            Some(_) => "has an overwritten value",
        };
        Some(format!("{problem}: found {found:?}, expected one of {allowed:?}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a key that is put at time 1, and deleted at time 5.
    fn deleted_key() -> KeyHistory {
        let mut key = KeyHistory::new([None].into());
        for (invoked, value) in [(1, Some(1)), (5, None)] {
            key.invoke(invoked, [value].into());
            key.complete(invoked..invoked + 1, true);
        }
        key
    }

    #[test]
    fn check_fails_for_lost_and_resurrected_keys() {
        let key = deleted_key();
        assert!(key.check(3..4, None).is_some());
        assert!(key.check(7..8, Some(1)).is_some());
        assert_eq!(key.allowed_values(3..8), [None, Some(1)].into());
    }

    #[test]
    fn write_with_unknown_outcome_is_never_superseded() {
        let mut key = deleted_key();
        key.invoke(7, [Some(7)].into());
        key.invoke(8, [Some(8)].into());
        key.cancel(8);
        key.invoke(9, [Some(9)].into());
        key.complete(9..10, true);
        assert_eq!(key.allowed_values(11..12), [Some(7), Some(9)].into());
    }

    #[test]
    fn rollback_allows_only_values_since_the_image_until_the_next_write() {
        let mut key = deleted_key();
        key.roll_back(7..8);
        assert_eq!(key.allowed_values(9..10), [None].into());
        key.roll_back(3..11);
        assert_eq!(key.allowed_values(12..13), [None, Some(1)].into());
        key.invoke(14, [Some(14)].into());
        key.complete(14..15, true);
        assert_eq!(key.allowed_values(16..17), [Some(14)].into());
    }
}
