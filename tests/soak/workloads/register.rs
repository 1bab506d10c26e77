//! The model of a value that one client replaces, with one request in flight at a time.
//!
//! It checks the guarantees of overlapping quorums, which strong keyspaces also meet. A read returns
//! the last acknowledged write or a write with an unknown outcome, and never one that an earlier read
//! has seen replaced. Unlike the `Ledger` of the crash tests, the model records when each write was
//! replaced, so that it can also check backups, rollbacks and TTLs.

use std::fmt::Debug;
use std::ops::Range;
use std::time::Duration;

use super::context::Effect;
use super::{Failure, MAX_WRITE_DELAY, RETENTION};

/// The error of an expiry time. Nodes can compare their clocks only to within a round trip.
const EXPIRY_TOLERANCE: Duration = Duration::from_secs(3);

#[derive(Debug)]
struct Write<T> {
    /// `None` for a delete.
    value: Option<T>,
    ttl: Option<Duration>,
    /// The period in which the write took effect, if it did.
    period: Range<Duration>,
    /// Whether a quorum is known to have the write. A read of another value then proves that this
    /// one was replaced.
    is_confirmed: bool,
    replaced_at: Option<Duration>,
}

impl<T: Copy + PartialEq> Write<T> {
    fn may_be_current(&self, period: &Range<Duration>) -> bool {
        self.period.start <= period.end && self.replaced_at.is_none_or(|time| time > period.start)
    }

    /// Returns whether a read during `read` can return `found` while this write is the current one.
    fn explains(&self, found: Option<T>, read: &Range<Duration>) -> bool {
        match (self.ttl, found) {
            (None, _) => found == self.value,
            (Some(ttl), None) => read.end + EXPIRY_TOLERANCE >= self.period.start + ttl,
            (Some(ttl), Some(_)) => {
                found == self.value && read.start <= self.period.end + ttl + EXPIRY_TOLERANCE
            }
        }
    }
}

/// The recent writes of one value, which is initially absent.
pub(super) struct Register<T> {
    writes: Vec<Write<T>>,
}

impl<T: Copy + Debug + PartialEq> Default for Register<T> {
    fn default() -> Self {
        let mut register = Register { writes: Vec::new() };
        register.record(None, None, Duration::ZERO..Duration::ZERO, Effect::Applied);
        register
    }
}

impl<T: Copy + Debug + PartialEq> Register<T> {
    /// Records a write, or a delete if `value` is `None`.
    pub(super) fn record(
        &mut self,
        value: Option<T>,
        ttl: Option<Duration>,
        mut period: Range<Duration>,
        effect: Effect,
    ) {
        self.writes
            .retain(|write| write.replaced_at.is_none_or(|time| time + RETENTION > period.end));
        match effect {
            Effect::Rejected => return,
            Effect::Unknown => period.end += MAX_WRITE_DELAY,
            Effect::Applied => {
                for write in self.writes.iter_mut().filter(|write| write.period.end <= period.start)
                {
                    write.replaced_at.get_or_insert(period.end);
                }
            }
        }
        let is_confirmed = effect == Effect::Applied;
        self.writes.push(Write { value, ttl, period, is_confirmed, replaced_at: None });
    }

    /// Checks the result of reading, during `read`, a copy that was made during `copied`.
    pub(super) fn check(
        &self,
        key: &str,
        found: Option<T>,
        copied: &Range<Duration>,
        read: &Range<Duration>,
    ) -> Result<(), Failure> {
        let allowed: Vec<_> =
            self.writes.iter().filter(|write| write.may_be_current(copied)).collect();
        if allowed.iter().any(|write| write.explains(found, read)) {
            return Ok(());
        }
        let source = self.writes.iter().rfind(|write| write.value == found);
        Err(Failure::Violation(format!(
            "{key} was {found:?} during {copied:.2?}, from {source:.2?}; expected one of {allowed:.2?}"
        )))
    }

    /// Checks a read of the current value, and rules out the writes that it shows to be replaced.
    pub(super) fn observe(
        &mut self,
        key: &str,
        found: Option<T>,
        read: &Range<Duration>,
    ) -> Result<(), Failure> {
        self.check(key, found, read, read)?;
        let mut sources = Vec::new();
        for write in self.writes.iter_mut().filter(|write| write.replaced_at.is_none()) {
            if write.explains(found, read) {
                sources.push(write);
            } else if write.is_confirmed {
                write.replaced_at = Some(read.end);
            }
        }
        if let [source] = sources.as_mut_slice() {
            source.is_confirmed = true;
        }
        Ok(())
    }

    /// Allows every write again that may have been current at or after `kept_before`.
    pub(super) fn roll_back(&mut self, kept_before: Duration) {
        for write in &mut self.writes {
            if write.replaced_at.is_none_or(|time| time >= kept_before) {
                write.replaced_at = None;
                write.is_confirmed = false;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: u64) -> Range<Duration> {
        Duration::from_secs(second)..Duration::from_secs(second + 1)
    }

    /// Writes 1 at second 10, 2 at second 20, and so on.
    fn written(effects: &[Effect]) -> Register<u64> {
        let mut register = Register::default();
        for (value, effect) in (1..).zip(effects) {
            register.record(Some(value), None, at(10 * value), *effect);
        }
        register
    }

    fn allowed(register: &Register<u64>, second: u64) -> Vec<Option<u64>> {
        let values = [None, Some(1), Some(2), Some(3), Some(4)].into_iter();
        values
            .filter(|value| register.check("k", *value, &at(second), &at(second)).is_ok())
            .collect()
    }

    #[test]
    fn unknown_write_may_take_effect_late_but_reads_do_not_go_back() {
        let mut register =
            written(&[Effect::Applied, Effect::Unknown, Effect::Applied, Effect::Rejected]);
        assert_eq!(register.observe("k", Some(3), &at(50)), Ok(()));
        assert_eq!(allowed(&register, 60), [Some(2), Some(3)]);
        assert_eq!(register.observe("k", Some(2), &at(70)), Ok(()));
        assert_eq!(allowed(&register, 80), [Some(2)]);
    }

    #[test]
    fn backups_and_rollbacks_keep_earlier_writes() {
        let mut register = written(&[Effect::Applied; 3]);
        assert_eq!(allowed(&register, 25), [Some(2)]);
        register.roll_back(at(25).start);
        assert_eq!(allowed(&register, 50), [Some(2), Some(3)]);
        register.record(None, None, at(60), Effect::Applied);
        assert_eq!(allowed(&register, 70), [None]);
    }

    #[test]
    fn value_expires_neither_early_nor_late() {
        let mut register = Register::default();
        register.record(Some(1), Some(Duration::from_secs(20)), at(10), Effect::Applied);
        assert_eq!(allowed(&register, 20), [Some(1)]);
        assert_eq!(allowed(&register, 30), [None, Some(1)]);
        assert_eq!(allowed(&register, 40), [None]);
    }
}
