//! A record contains exactly the items that were added, and that were neither removed nor have
//! expired. An item is a value, a set element or an increment.
//!
//! A history does not show what each owner had received, so the check uses only what follows from
//! the order of the requests and the overlap of their quorums:
//!
//! * A read must return an item if it must observe the item's update, unless another update may
//!   have removed or hidden the item, or a TTL may have ended.
//! * A read must not return an item if it must observe a removal that must have observed the item,
//!   or if all TTLs that may apply to the item have ended.
//! * An update with an unknown outcome may take effect at any later time, at most once.
//!
//! If rows are reaped, a delayed row can show a removed item until its receiver is compared with
//! its sender (see `docs/internals/records.md`). The removal of an item that is older than the
//! reaping age is therefore checked only in the final read, which includes the sender.

use std::ops::Range;
use std::time::Duration;

use coterie_core::time::ttl::Ttl;
use coterie_core::types::level::Level;

use crate::cluster::REAP_AFTER;
use crate::crdt_checker::{self, ReadCheck};
use crate::crdt_workload::{CrdtCall, CrdtOp, CrdtResult, CrdtValues};
use crate::history::RecordedRun;
use crate::records::{Change, Field, RecordHistory, RecordOp};

pub(crate) const NAME: &str = "records_match_their_history";

/// The allowance for rounding in comparisons of times.
const ROUNDING_MS: u64 = 10;

type Call = CrdtCall<RecordOp>;

/// Returns a violation for each read that has lost or resurrected items, with its key's history.
pub(crate) fn check(run: &RecordedRun) -> Vec<String> {
    let RecordHistory { calls, final_reads, .. } = &run.records;
    crdt_checker::check_reads(run, calls, final_reads, |read| {
        let problems = RecordRead::new(read).find_problems();
        if problems.is_empty() {
            return problems;
        }
        let history: Vec<String> = read.calls.iter().copied().map(describe).collect();
        vec![format!("{}. The key's history:\n{}", problems.join("; "), history.join("\n"))]
    })
}

fn describe(call: &Call) -> String {
    let result = match &call.result {
        CrdtResult::Changed(receipt) => format!("acknowledged by {:?}", receipt.acknowledged),
        CrdtResult::Values(items, receipt) => format!("{items:?} from {:?}", receipt.acknowledged),
        other => format!("{other:?}"),
    };
    let Call { op, seen, invoked, completed, period_ms, .. } = call;
    format!("    {invoked}..{completed} ({period_ms:?} ms) {op:?}, context {seen:?}: {result}")
}

/// An item and the update that added it.
struct Item<'a> {
    name: String,
    field: Field,
    update: &'a Call,
}

/// A read, with the updates that may have taken effect before it ended.
struct RecordRead<'a> {
    check: &'a ReadCheck<'a, RecordOp>,
    updates: Vec<&'a Call>,
    /// The true Unix times between which the read ran.
    period_ms: Range<u64>,
}

impl<'a> RecordRead<'a> {
    fn new(check: &'a ReadCheck<'a, RecordOp>) -> RecordRead<'a> {
        let may_precede = |call: &&Call| {
            !call.op.is_read() && call.may_have_applied() && call.invoked < check.span.ended
        };
        let final_reads_ms = &check.span.run.records.final_reads_ms;
        RecordRead {
            check,
            updates: check.calls.iter().copied().filter(may_precede).collect(),
            period_ms: check.call.map_or(final_reads_ms, |call| &call.period_ms).clone(),
        }
    }

    fn find_problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        let mut unexplained: CrdtValues = self.check.read.clone();
        for update in self.updates.iter().copied() {
            for (field, name) in update.op.changes().iter().filter_map(Change::added_item) {
                let item = Item { name, field, update };
                problems.extend(match unexplained.remove(&item.name) {
                    true => self.check_returned(&item),
                    false => self.check_missing(&item),
                });
            }
        }
        let never_written = |name: &String| format!("{name} was returned but never written");
        problems.extend(unexplained.iter().map(never_written));
        problems
    }

    fn check_returned(&self, item: &Item<'_>) -> Option<String> {
        let name = &item.name;
        if self.must_have_expired(item) {
            return Some(format!("{name} was returned but had expired"));
        }
        let removal = self.updates.iter().find(|update| {
            update.must_be_observed(self.check.span) && self.must_remove(update, item)
        })?;
        (!self.may_return_after_reaping(item.update))
            .then(|| format!("{name} was returned but had been removed at {}", removal.invoked))
    }

    fn check_missing(&self, item: &Item<'_>) -> Option<String> {
        let was_read = self.check.seen().is_some_and(|seen| seen.contains(&item.name));
        let is_expected = was_read || item.update.must_be_observed(self.check.span);
        let is_lost = is_expected
            && !self.updates.iter().any(|update| {
                self.may_remove_or_hide(update, item) || self.may_have_expired_by(update, item)
            });
        is_lost.then(|| format!("{} was acknowledged or read before, but is missing", item.name))
    }

    /// Returns whether the clock that `later` reads before it is applied must include `earlier`.
    fn must_follow(&self, later: &Call, earlier: &Call) -> bool {
        let (CrdtResult::Changed(first), CrdtResult::Changed(second)) =
            (&earlier.result, &later.result)
        else {
            return false;
        };
        let run = self.check.span.run;
        // At these levels, the read includes only a majority, even if the keyspace's R is greater.
        let reads_majority =
            matches!(second.level, Some(Level::LocalOne | Level::LocalQuorum | Level::EachQuorum));
        let max_replicas = if reads_majority { second.replicas / 2 + 1 } else { first.replicas };
        let read_quorum = run.records.read_quorum.min(max_replicas);
        // An update at a local level reads only in its region.
        earlier.completed < later.invoked
            && first.region == second.region
            && first.required + read_quorum > first.replicas.max(second.replicas)
            && run.is_durable(first)
    }

    /// A context does not suffice, because the part of it that the quorum does not know is ignored.
    fn must_remove(&self, update: &Call, item: &Item<'_>) -> bool {
        update.op.removes(item.field, &item.name)
            && update.seen.as_ref().is_none_or(|seen| seen.contains(&item.name))
            && self.must_follow(update, item.update)
    }

    fn may_remove_or_hide(&self, update: &Call, item: &Item<'_>) -> bool {
        if update.invoked == item.update.invoked {
            return false;
        }
        // Of two values, the one with the greater timestamp wins, which may be the earlier one.
        let mut added = update.op.changes().iter().filter_map(Change::added_item);
        if let Some((field, name)) = added.find(|(field, _)| *field == Field::Value)
            && field == item.field
        {
            return !self.must_remove(item.update, &Item { name, field, update });
        }
        // A context also covers items that its read did not return. Another update or a TTL then
        // explains why they are missing.
        update.op.removes(item.field, &item.name)
            && update.seen.as_ref().is_none_or(|seen| seen.contains(&item.name))
            && may_follow(update, item.update)
    }

    /// Returns whether the TTL that `update` requested may have ended the item before the read.
    fn may_have_expired_by(&self, update: &Call, item: &Item<'_>) -> bool {
        let Some(Ttl::After(ttl)) = update.op.ttl() else { return false };
        // The longest TTL wins, so only a later update can shorten the item's own. The exception is
        // an item that survives a delete, which takes the TTL of the key's successor.
        let is_missed = |call: &Call| !self.must_follow(item.update, call);
        let may_delete = |call: &Call| {
            call.op == RecordOp::Delete
                || call.op.changes().iter().any(|change| {
                    matches!(change, Change::RemoveElement(_) | Change::RemoveField(_))
                })
        };
        let may_apply = item.update.op.ttl().is_none()
            || may_follow(update, item.update)
            || (is_missed(update) && self.updates.iter().any(|it| may_delete(it) && is_missed(it)));
        let end_ms = update.period_ms.start + to_ms(ttl);
        may_apply
            && end_ms <= self.period_ms.end + self.margin_ms()
            && !self.is_ttl_replaced(update, end_ms, item)
    }

    /// Returns whether the item got another TTL before that of `update` ended at `end_ms`, and both
    /// the read and every update that may have run after that time must have observed the change.
    fn is_ttl_replaced(&self, update: &Call, end_ms: u64, item: &Item<'_>) -> bool {
        let is_in_time = |call: &Call| {
            matches!(call.result, CrdtResult::Changed(_))
                && call.period_ms.end + self.margin_ms() < end_ms
        };
        self.updates.iter().copied().any(|change| {
            let is_harmless = |other: &Call| is_in_time(other) || self.must_follow(other, change);
            change.op.ttl().is_some()
                && is_in_time(change)
                && self.must_follow(change, update)
                && self.must_follow(change, item.update)
                && change.must_be_observed(self.check.span)
                && self.updates.iter().copied().all(is_harmless)
        })
    }

    /// Returns whether the item has a TTL that has ended, and no update may have extended it. An
    /// update without a TTL can do so by inheriting a longer one, or by creating the record again.
    fn must_have_expired(&self, item: &Item<'_>) -> bool {
        // An update that leaves its owner's row empty sets no TTL, which can keep a concurrent item.
        let sets_ttl = |update: &Call| {
            update.op.changes().iter().any(|change| change.added_item().is_some())
                || self.must_follow(update, item.update)
        };
        let has_ended = |update: &Call| match (update.op.ttl(), &update.result) {
            (Some(Ttl::After(ttl)), CrdtResult::Changed(_)) if sets_ttl(update) => {
                update.period_ms.end + to_ms(ttl) + self.margin_ms() < self.period_ms.start
            }
            _ => false,
        };
        let is_replaced = |update: &Call| {
            item.update.seen.is_none()
                && self.must_follow(item.update, update)
                && !self.may_return_after_reaping(update)
        };
        has_ended(item.update)
            && self.updates.iter().copied().all(|update| has_ended(update) || is_replaced(update))
    }

    /// Returns whether a delayed row may show the read what `update` added, after its removal.
    fn may_return_after_reaping(&self, update: &Call) -> bool {
        let run = self.check.span.run;
        let includes_sender = self.check.call.is_none() && run.destroyed.is_empty();
        let reapable_ms = update.period_ms.start + to_ms(REAP_AFTER);
        run.reaping_enabled
            && !includes_sender
            && reapable_ms <= self.period_ms.end + self.margin_ms()
    }

    /// Returns by how much two nodes may disagree about the duration between two events.
    fn margin_ms(&self) -> u64 {
        2 * self.check.span.run.records.clock_spread_ms + ROUNDING_MS
    }
}

/// Returns whether `later` may have been applied after `earlier`.
fn may_follow(later: &Call, earlier: &Call) -> bool {
    !matches!(later.result, CrdtResult::Changed(_)) || later.completed > earlier.invoked
}

fn to_ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).expect("simulated durations are short")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crdt_checker::{parse_values, two_of_three_write_receipt};
    use crate::requests::Outcome;

    /// Returns an acknowledged call that starts at position and second `at`.
    fn call(at: u64, op: RecordOp) -> Call {
        CrdtCall {
            key: 0,
            op,
            seen: None,
            invoked: at,
            completed: at + 1,
            period_ms: at * 1000..at * 1000 + 1,
            result: CrdtResult::Changed(two_of_three_write_receipt()),
        }
    }

    fn change(at: u64, change: Change) -> Call {
        call(at, RecordOp::Named(vec![change], None))
    }

    fn increment_with_ttl(at: u64, power: usize, seconds: u64) -> Call {
        let ttl = Ttl::After(Duration::from_secs(seconds));
        call(at, RecordOp::Bare(Change::Increment(power), Some(ttl)))
    }

    /// Asserts which of the `outcomes` a final read at second 100 may return.
    #[track_caller]
    fn assert_allowed(calls: &[Call], outcomes: &[(&str, bool)]) {
        for (items, is_allowed) in outcomes {
            let records = RecordHistory {
                calls: calls.to_vec(),
                final_reads: vec![(0, Ok(parse_values(items)))],
                final_reads_ms: 100_000..100_001,
                read_quorum: 2,
                clock_spread_ms: 0,
            };
            let violations = check(&RecordedRun { records, ..RecordedRun::default() });
            assert_eq!(violations.is_empty(), *is_allowed, "{items:?}: {violations:?}");
        }
    }

    #[test]
    fn only_increments_with_unknown_outcome_are_optional() {
        let failed = |at, power, outcome| Call {
            result: CrdtResult::Failed(outcome),
            ..change(at, Change::Increment(power))
        };
        let calls = [
            change(1, Change::Increment(0)),
            failed(3, 1, Outcome::Unknown),
            failed(5, 2, Outcome::Failed),
        ];
        assert_allowed(&calls, &[("counter:0", true), ("counter:0 counter:1", true)]);
        assert_allowed(&calls, &[("counter:1", false), ("counter:0 counter:2", false)]);
    }

    #[test]
    fn removal_covers_only_observed_items() {
        let add = |at, element: &str| change(at, Change::AddElement(element.to_owned()));
        let mut calls = [add(1, "a"), add(3, "b"), call(5, RecordOp::Delete), add(7, "c")];
        assert_allowed(&calls, &[("set:c", true), ("set:b set:c", false), ("", false)]);
        calls[2].seen = Some(parse_values("set:a"));
        assert_allowed(&calls, &[("set:b set:c", true), ("set:c", false)]);
        calls[2] = Call { result: CrdtResult::NoResponse, ..call(5, RecordOp::Delete) };
        assert_allowed(&calls, &[("set:a set:b set:c", true), ("", true)]);
    }

    #[test]
    fn removal_at_a_local_level_reads_only_a_majority() {
        let local = |call: Call| {
            let mut receipt = two_of_three_write_receipt();
            receipt.level = Some(Level::LocalOne);
            receipt.required = 1;
            Call { result: CrdtResult::Changed(receipt), ..call }
        };
        let records = RecordHistory {
            calls: vec![local(change(1, Change::Increment(0))), local(call(3, RecordOp::Delete))],
            final_reads: vec![(0, Ok(parse_values("counter:0")))],
            read_quorum: 3,
            ..RecordHistory::default()
        };
        assert!(check(&RecordedRun { records, ..RecordedRun::default() }).is_empty());
    }

    #[test]
    fn later_value_wins_unless_it_is_concurrent() {
        let set = |at, value: &str| change(at, Change::Set(value.to_owned()));
        let mut calls = [set(1, "a"), set(3, "b")];
        assert_allowed(&calls, &[("value:b", true), ("value:a", false), ("", false)]);
        calls[0].completed = 5;
        assert_allowed(&calls, &[("value:b", true), ("value:a", true)]);
    }

    #[test]
    fn items_expire_neither_early_nor_late() {
        let mut calls = vec![increment_with_ttl(1, 0, 1), increment_with_ttl(5, 1, 200)];
        assert_allowed(&calls, &[("counter:1", true), ("", false)]);
        calls.push(increment_with_ttl(7, 2, 10));
        assert_allowed(&calls, &[("", true), ("counter:2", false)]);
        calls.push(call(9, RecordOp::Expire(Ttl::Never)));
        assert_allowed(&calls, &[("counter:1 counter:2", true)]);
    }

    #[test]
    fn replaced_ttl_explains_a_loss_only_after_a_concurrent_update() {
        let mut calls = [
            increment_with_ttl(1, 0, 10),
            call(3, RecordOp::Expire(Ttl::Never)),
            call(20, RecordOp::Bare(Change::Increment(1), None)),
        ];
        assert_allowed(&calls, &[("counter:0 counter:1", true), ("counter:1", false)]);
        calls[2].invoked = 2;
        assert_allowed(&calls, &[("counter:1", true)]);
    }
}
