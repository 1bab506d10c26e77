//! A compact form of a history. Values are interned, so that the search compares only integers.

use std::collections::HashMap;

use bytes::Bytes;

use super::super::history::{Call, CasOutcome, Operation, Update, Value};
use super::evidence;

/// The state of the register, as an index into a table of interned values. One index represents the
/// absent value.
pub(super) type RegisterState = usize;

/// The state in which the register has no value. This is the initial state.
pub(super) const ABSENT: RegisterState = 0;
/// A state that the register never has. An operation that claims to observe it can never be
/// linearized.
const NEVER: RegisterState = usize::MAX;

/// The precondition and effect of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RegisterEffect {
    /// Requires the register to be in this state, and leaves it unchanged.
    Observe(RegisterState),
    /// Requires the register to be in any state except this one, and leaves it unchanged.
    ObserveOther(RegisterState),
    Set(RegisterState),
    Swap {
        from: RegisterState,
        to: RegisterState,
    },
    /// Appends a value.
    Append(RegisterState),
    /// Applies the update with index `number` in the table of interned updates. If `result` is set,
    /// the register's new state must equal it.
    Change {
        number: usize,
        result: Option<RegisterState>,
    },
}

/// An operation in compact form.
pub(super) struct CompactOperation<'a> {
    pub(super) operation: &'a Operation<Call>,
    effect: RegisterEffect,
    /// If this operation has an unknown outcome, the index of the closest earlier operation that
    /// also has an unknown outcome and has the same effect.
    pub(super) duplicate_of: Option<usize>,
}

/// The operations that the search must consider, in compact form. Those with a known outcome come
/// first, followed by the others. Each of the two groups is sorted by invocation time.
pub(super) struct CompactHistory<'a> {
    pub(super) all: Vec<CompactOperation<'a>>,
    /// The number of operations with a known outcome, which are the first `known` elements of
    /// `all`.
    pub(super) known: usize,
    states: StateTable,
}

impl<'a> CompactHistory<'a> {
    pub(super) fn new(history: &[&'a Operation<Call>]) -> Self {
        let mut needed = evidence::relevant_operations(history);
        needed.sort_by_key(|operation| (operation.returned.is_none(), operation.invoked));
        let known = needed.partition_point(|operation| operation.returned.is_some());
        let mut states = StateTable::default();
        states.intern(None);
        let mut all: Vec<CompactOperation<'a>> = Vec::with_capacity(needed.len());
        for operation in needed {
            let effect = states.effect_of_operation(operation);
            let unknown = all.get(known..).unwrap_or_default();
            let duplicate_of = unknown.iter().rposition(|step| step.effect == effect);
            all.push(CompactOperation {
                operation,
                effect,
                duplicate_of: duplicate_of.map(|index| known + index),
            });
        }
        CompactHistory { all, known, states }
    }

    /// Returns the register state after the operation with index `step`, or `None` if that
    /// operation's result is impossible in `state`.
    pub(super) fn apply(&mut self, step: usize, state: RegisterState) -> Option<RegisterState> {
        match self.all[step].effect {
            RegisterEffect::Observe(seen) => (seen == state).then_some(state),
            RegisterEffect::ObserveOther(expected) => (expected != state).then_some(state),
            RegisterEffect::Set(new) => Some(new),
            RegisterEffect::Swap { from, to } => (from == state).then_some(to),
            RegisterEffect::Append(tail) => Some(self.states.apply_append(state, tail)),
            RegisterEffect::Change { number, result } => {
                let to = self.states.apply_update(state, number);
                result.is_none_or(|result| result == to).then_some(to)
            }
        }
    }

    /// Returns whether the operation with index `step` never changes the register.
    pub(super) fn is_read_only(&self, step: usize) -> bool {
        matches!(
            self.all[step].effect,
            RegisterEffect::Observe(_) | RegisterEffect::ObserveOther(_)
        )
    }

    pub(super) fn value_of_state(&self, state: RegisterState) -> &Option<Value> {
        &self.states.values[state]
    }
}

/// Interns register values as [`RegisterState`] indexes, and caches the results of updates and
/// appends.
#[derive(Default)]
struct StateTable {
    values: Vec<Option<Value>>,
    numbers: HashMap<Option<Value>, RegisterState>,
    extended: HashMap<(RegisterState, RegisterState), RegisterState>,
    changes: Vec<Update>,
    changed: HashMap<(RegisterState, usize), RegisterState>,
}

impl StateTable {
    fn intern(&mut self, value: Option<&Value>) -> RegisterState {
        let value = value.cloned();
        if let Some(state) = self.numbers.get(&value) {
            return *state;
        }
        let state = self.values.len();
        self.values.push(value.clone());
        self.numbers.insert(value, state);
        state
    }

    fn effect_of_operation(&mut self, operation: &Operation<Call>) -> RegisterEffect {
        match &operation.call {
            Call::Read(value) => RegisterEffect::Observe(self.intern(value.as_ref())),
            Call::Write(value) => RegisterEffect::Set(self.intern(Some(value))),
            Call::Delete => RegisterEffect::Set(ABSENT),
            Call::Append(value) => RegisterEffect::Append(self.intern(Some(value))),
            Call::Update { change, result } => {
                let known = self.changes.iter().position(|known| known == change);
                let number = known.unwrap_or_else(|| {
                    self.changes.push(change.clone());
                    self.changes.len() - 1
                });
                let result = result.as_ref().filter(|_| operation.returned.is_some());
                RegisterEffect::Change {
                    number,
                    result: result.map(|result| self.intern(Some(result))),
                }
            }
            Call::CompareAndSet { expect, new, outcome } => {
                let from = self.intern(expect.as_ref());
                let to = self.intern(new.as_ref());
                match outcome {
                    _ if operation.returned.is_none() => RegisterEffect::Swap { from, to },
                    CasOutcome::Succeeded if from == to => RegisterEffect::Observe(from),
                    CasOutcome::Succeeded => RegisterEffect::Swap { from, to },
                    CasOutcome::Rejected => RegisterEffect::ObserveOther(from),
                    // A compare-and-set cannot be rejected while the register has the expected
                    // value, so this result is impossible in any state.
                    CasOutcome::RejectedWith(seen) if seen == expect => {
                        RegisterEffect::Observe(NEVER)
                    }
                    CasOutcome::RejectedWith(seen) => {
                        RegisterEffect::Observe(self.intern(seen.as_ref()))
                    }
                }
            }
        }
    }

    fn apply_update(&mut self, state: RegisterState, change: usize) -> RegisterState {
        if let Some(changed) = self.changed.get(&(state, change)) {
            return *changed;
        }
        let changed = self.changes[change].apply(self.values[state].as_ref());
        let changed = self.intern(Some(&changed));
        self.changed.insert((state, change), changed);
        changed
    }

    fn apply_append(&mut self, state: RegisterState, tail: RegisterState) -> RegisterState {
        if let Some(longer) = self.extended.get(&(state, tail)) {
            return *longer;
        }
        let parts = [&self.values[state], &self.values[tail]];
        let longer: Vec<u8> = parts.into_iter().flatten().flatten().copied().collect();
        let longer = self.intern(Some(&Bytes::from(longer)));
        self.extended.insert((state, tail), longer);
        longer
    }
}
