//! Determines which operations with an unknown outcome the search must consider.
//!
//! An operation with an unknown outcome can be dropped from the history if no other operation
//! observed its effect. This shrinks the search.
//!
//! To see why, let U be such an operation that writes the value v, and take a valid order that
//! contains U. From U until the next overwrite, the register holds v, possibly with data appended.
//! No operation in that range reported the register's value, or v would have been observed. The
//! order therefore stays valid without U. The same argument applies if U appends x or inserts x
//! into a set, because every value in the range then contains x. An increment affects every later
//! value, so it is always kept.
//!
//! A value counts as observed if it was returned by a read, included in a compare-and-set
//! rejection, or expected by a compare-and-set that succeeded or may have succeeded. A rejection
//! that omits the current value shows only that the value differed from the expected one. Any
//! operation could explain that, so nothing is dropped from a history with such a rejection.
//!
//! The observed values are computed as a fixed point, starting from the operations with a known
//! outcome. A compare-and-set with an unknown outcome is kept if its new value was observed, and
//! its expected value then counts as observed too.

use std::collections::HashSet;

use super::super::history::{Call, CasOutcome, Operation, Update, Value};

/// Returns the operations that the search must consider: those with a known outcome, and those
/// whose effect may have been observed.
pub(super) fn relevant_operations<'a>(history: &[&'a Operation<Call>]) -> Vec<&'a Operation<Call>> {
    let (mut relevant, mut unknown): (Vec<_>, Vec<_>) =
        history.iter().copied().partition(|operation| operation.returned.is_some());
    unknown.retain(|operation| !matches!(operation.call, Call::Read(_)));
    if unknown.is_empty() {
        return relevant;
    }
    let has_appends = history.iter().any(|operation| matches!(operation.call, Call::Append(_)));
    let mut observations = ObservedValues { has_appends, ..ObservedValues::default() };
    relevant.iter().for_each(|operation| observations.add_observation(operation));
    loop {
        let (observed, rest): (Vec<_>, Vec<_>) = unknown
            .into_iter()
            .partition(|operation| observations.may_have_observed(&operation.call));
        if observed.is_empty() {
            return relevant;
        }
        observed.iter().for_each(|operation| observations.add_observation(operation));
        relevant.extend(observed);
        unknown = rest;
    }
}

/// The register values that operations in the history have observed.
#[derive(Default)]
struct ObservedValues<'a> {
    values: HashSet<Option<&'a Value>>,
    /// Whether a compare-and-set was rejected without reporting the current value.
    has_opaque_rejection: bool,
    /// Whether the history contains appends.
    has_appends: bool,
}

impl<'a> ObservedValues<'a> {
    fn add_observation(&mut self, operation: &'a Operation<Call>) {
        let seen = match &operation.call {
            Call::CompareAndSet { expect, .. } if operation.returned.is_none() => expect,
            Call::Read(seen)
            | Call::CompareAndSet { expect: seen, outcome: CasOutcome::Succeeded, .. }
            | Call::CompareAndSet { outcome: CasOutcome::RejectedWith(seen), .. } => seen,
            Call::CompareAndSet { outcome: CasOutcome::Rejected, .. } => {
                self.has_opaque_rejection = true;
                return;
            }
            Call::Update { result: Some(result), .. } if operation.returned.is_some() => {
                self.values.insert(Some(result));
                return;
            }
            Call::Write(_) | Call::Delete | Call::Append(_) | Call::Update { .. } => return,
        };
        self.values.insert(seen.as_ref());
    }

    /// Returns whether the effect of `call` may have been observed.
    fn may_have_observed(&self, call: &Call) -> bool {
        let is_observed = match call {
            Call::Read(_) => false,
            Call::Write(value) => self.has_observed(Some(value)),
            Call::CompareAndSet { new, .. } => self.has_observed(new.as_ref()),
            Call::Delete => self.has_observed(None),
            Call::Append(tail) => self.any_value_matches(|seen| contains_subslice(seen, tail)),
            Call::Update { change: Update::Add(_), .. } => true,
            Call::Update { change: Update::Insert(element), .. } => {
                self.any_value_matches(|seen| contains_subslice(seen, element.as_bytes()))
            }
        };
        is_observed || self.has_opaque_rejection
    }

    /// Returns whether `value` was observed, or, if the history has appends, any value that starts
    /// with `value`. `None` (no value) counts as an empty prefix.
    fn has_observed(&self, value: Option<&Value>) -> bool {
        let prefix = value.map_or(&[][..], |value| value);
        let is_extended = || self.any_value_matches(|seen| seen.starts_with(prefix));
        self.values.contains(&value) || (self.has_appends && is_extended())
    }

    fn any_value_matches(&self, predicate: impl Fn(&[u8]) -> bool) -> bool {
        self.values.iter().flatten().any(|seen| predicate(seen))
    }
}

fn contains_subslice(seen: &[u8], part: &[u8]) -> bool {
    part.is_empty() || seen.windows(part.len()).any(|window| window == part)
}
