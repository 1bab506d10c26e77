//! The backtracking search for a linearization: an order of the operations that is valid for a
//! register and respects real time.

use std::collections::HashSet;

use super::steps::{ABSENT, CompactHistory, RegisterState};

/// The sentinel node of the event list.
const HEAD: usize = 0;

/// The state of a backtracking search for a linearization. A *step* is one operation of the
/// history, identified by its index.
pub(super) struct OrderSearch<'s, 'a> {
    steps: &'s mut CompactHistory<'a>,
    events: EventList,
    linearized: LinearizedSet,
    /// The stack of choices that can be undone.
    choices: Vec<BacktrackPoint>,
    state: RegisterState,
    visited: HashSet<Box<[u64]>>,
    max_states: usize,
    /// The index of an operation to diagnose. If set, the search records each register state in
    /// which this operation had to come next but could not.
    tracked_step: Option<usize>,
    dead_ends: Vec<RegisterState>,
}

/// A backtracking point: an operation that the search linearized when another one might have come
/// next instead.
struct BacktrackPoint {
    step: usize,
    /// The register's state before the operation, which is restored on backtracking.
    state: RegisterState,
    /// The number of operations that had been linearized before this one.
    linearized: usize,
}

impl<'s, 'a> OrderSearch<'s, 'a> {
    pub(super) fn new(steps: &'s mut CompactHistory<'a>, max_states: usize) -> Self {
        OrderSearch {
            events: EventList::new(steps),
            linearized: LinearizedSet::empty(steps),
            choices: Vec::new(),
            state: ABSENT,
            visited: HashSet::new(),
            max_states,
            tracked_step: None,
            dead_ends: Vec::new(),
            steps,
        }
    }

    /// Returns whether a valid order exists, or `None` if the search gave up.
    pub(super) fn search(&mut self) -> Option<bool> {
        self.linearize_reads();
        // `last` is the operation that was most recently tried and undone at the current search
        // depth. The next candidate comes after it.
        let mut last = None;
        while !self.events.is_empty() {
            let Some((step, state)) = self.next_candidate_after(last) else {
                // No candidate is left at this depth, so backtrack.
                self.record_dead_end();
                last = Some(match self.backtrack() {
                    Some(step) => step,
                    None => return Some(false),
                });
                continue;
            };
            self.linearize_with_backtrack_point(step, state);
            // Undo the choice immediately if the same set of linearized operations and register
            // state has been explored before.
            last = if self.visited.insert(self.memo_key()) { None } else { self.backtrack() };
            if self.visited.len() > self.max_states {
                return None;
            }
        }
        Some(true)
    }

    /// Runs the search, and returns the register states in which it got stuck on operation `step`.
    /// In each of these states, `step` had to be linearized next, but its result did not match the
    /// state.
    pub(super) fn dead_end_states(mut self, step: usize) -> Vec<RegisterState> {
        self.tracked_step = Some(step);
        self.search();
        self.dead_ends
    }

    /// Returns the next operation to try after `last`, and the register state that it leads to.
    /// Operations with a known outcome are tried first.
    fn next_candidate_after(&mut self, last: Option<usize>) -> Option<(usize, RegisterState)> {
        let known = self.steps.known;
        if last.is_none_or(|last| last < known) {
            let mut event = self.events.next[last.map_or(HEAD, EventList::call_event)];
            while let Some(step) = EventList::step_of_call_event(event) {
                if let Some(state) = self.steps.apply(step, self.state) {
                    return Some((step, state));
                }
                event = self.events.next[event];
            }
        }
        let first = last.map_or(known, |last| known.max(last + 1));
        if first == self.steps.all.len() {
            return None;
        }
        let deadline =
            self.steps.all[self.earliest_returning_operation()].operation.return_time_or_max();
        let mut unknown = first..self.steps.all.len();
        unknown.find_map(|step| {
            Some((step, self.try_apply_unknown_outcome_operation(step, deadline)?))
        })
    }

    /// Returns the register state after applying `step`, an operation with an unknown outcome.
    ///
    /// Returns `None` if the operation is not worth trying next, because it:
    ///
    /// * is already linearized,
    /// * has the same effect as an earlier unknown-outcome operation that is not linearized yet,
    /// * does not change the state, or
    /// * was invoked after `deadline`, the earliest return time among the remaining operations.
    fn try_apply_unknown_outcome_operation(
        &mut self,
        step: usize,
        deadline: u64,
    ) -> Option<RegisterState> {
        let twin = self.steps.all[step].duplicate_of;
        let is_redundant = self.linearized.contains(step)
            || twin.is_some_and(|twin| !self.linearized.contains(twin));
        if is_redundant || deadline < self.steps.all[step].operation.invoked {
            return None;
        }
        self.steps.apply(step, self.state).filter(|state| *state != self.state)
    }

    /// Returns the operation with the earliest return time among those that are not linearized yet.
    fn earliest_returning_operation(&self) -> usize {
        let mut event = self.events.next[HEAD];
        while EventList::step_of_call_event(event).is_some() {
            event = self.events.next[event];
        }
        EventList::step_of_return_event(event)
    }

    fn linearize_with_backtrack_point(&mut self, step: usize, state: RegisterState) {
        let choice =
            BacktrackPoint { step, state: self.state, linearized: self.linearized.order.len() };
        self.choices.push(choice);
        self.linearize(step);
        self.state = state;
        self.linearize_reads();
    }

    /// Undoes the most recent choice, and returns the index of the operation that had been chosen.
    fn backtrack(&mut self) -> Option<usize> {
        let choice = self.choices.pop()?;
        while self.linearized.order.len() > choice.linearized {
            self.undo_last_linearization();
        }
        self.state = choice.state;
        Some(choice.step)
    }

    /// Linearizes every read-only operation that may come next, provided that its result matches
    /// the register's current state.
    fn linearize_reads(&mut self) {
        // Linearizing an operation removes its return event, which may allow operations that were
        // invoked later to come next. The call events of those operations are further down the
        // list, so one pass over the list is enough.
        let mut event = self.events.next[HEAD];
        while let Some(step) = EventList::step_of_call_event(event) {
            event = self.events.next[event];
            if self.steps.is_read_only(step) && self.steps.apply(step, self.state).is_some() {
                if event == EventList::return_event(step) {
                    event = self.events.next[event];
                }
                self.linearize(step);
            }
        }
    }

    fn linearize(&mut self, step: usize) {
        self.linearized.push(step);
        if step < self.steps.known {
            self.events.remove(step);
        }
    }

    fn undo_last_linearization(&mut self) {
        let step = self.linearized.pop();
        if step < self.steps.known {
            self.events.restore(step);
        }
    }

    /// Returns the memoization key for the set of linearized operations and the current register
    /// state.
    fn memo_key(&self) -> Box<[u64]> {
        let first_remaining = self.events.first_step().unwrap_or(self.steps.known);
        self.linearized.memo_key(self.state as u64, first_remaining)
    }

    fn record_dead_end(&mut self) {
        let tracked_step =
            self.tracked_step.is_some_and(|step| step == self.earliest_returning_operation());
        if tracked_step && !self.dead_ends.contains(&self.state) {
            self.dead_ends.push(self.state);
        }
    }
}

/// The set of operations that the search has linearized so far.
struct LinearizedSet {
    /// A bitset with one bit per operation. The operations with a known outcome come first, and
    /// those with an unknown outcome start at the next word boundary.
    words: Vec<u64>,
    /// The number of operations with a known outcome.
    known: usize,
    /// The linearized operations, in order. Each index is paired with the highest index of any
    /// known-outcome operation linearized up to that point.
    order: Vec<(usize, usize)>,
}

impl LinearizedSet {
    fn empty(steps: &CompactHistory<'_>) -> Self {
        let unknown = steps.all.len() - steps.known;
        let words = steps.known.div_ceil(64) + unknown.div_ceil(64);
        LinearizedSet { words: vec![0; words], known: steps.known, order: Vec::new() }
    }

    fn bit_position(&self, step: usize) -> (usize, u64) {
        match step.checked_sub(self.known) {
            Some(unknown) => (self.known.div_ceil(64) + unknown / 64, 1 << (unknown % 64)),
            None => (step / 64, 1 << (step % 64)),
        }
    }

    fn contains(&self, step: usize) -> bool {
        let (word, bit) = self.bit_position(step);
        self.words[word] & bit != 0
    }

    fn push(&mut self, step: usize) {
        let (word, bit) = self.bit_position(step);
        self.words[word] |= bit;
        let largest = self.max_known_outcome_index();
        self.order.push((step, if step < self.known { largest.max(step) } else { largest }));
    }

    fn pop(&mut self) -> usize {
        let (step, _) = self.order.pop().expect("at least one step is linearized");
        let (word, bit) = self.bit_position(step);
        self.words[word] &= !bit;
        step
    }

    fn max_known_outcome_index(&self) -> usize {
        self.order.last().map_or(0, |(_, largest)| *largest)
    }

    /// Returns a memoization key that uniquely identifies the register state and this set of
    /// linearized operations. `first_remaining` is the first operation that is not linearized.
    ///
    /// The bitset words before that operation are all ones, and those after the highest linearized
    /// operation are all zeros. Omitting both keeps the keys of a long history short.
    fn memo_key(&self, state: u64, first_remaining: usize) -> Box<[u64]> {
        let full = first_remaining / 64;
        let end = (self.max_known_outcome_index() / 64 + 1).clamp(full, self.known.div_ceil(64));
        let known = &self.words[full..end];
        let unknown = &self.words[self.known.div_ceil(64)..];
        [state, full as u64].iter().chain(known).chain(unknown).copied().collect()
    }
}

/// The call and return events, in time order, of the operations that have a known outcome and are
/// not linearized yet.
///
/// This is a doubly linked list, so an operation can be removed in constant time, and restored in
/// constant time in reverse order of removal. Event 0 is the sentinel. Operation `i` has the call
/// event `2i+1` and the return event `2i+2`.
struct EventList {
    next: Vec<usize>,
    previous: Vec<usize>,
}

impl EventList {
    fn new(steps: &CompactHistory<'_>) -> Self {
        let mut times: Vec<(u64, bool, usize)> = Vec::with_capacity(2 * steps.known);
        for (step, known) in steps.all[..steps.known].iter().enumerate() {
            // At equal times, calls sort before returns, because such operations are concurrent.
            times.push((known.operation.invoked, false, EventList::call_event(step)));
            times.push((known.operation.return_time_or_max(), true, EventList::return_event(step)));
        }
        times.sort_unstable();
        let mut events =
            EventList { next: vec![HEAD; times.len() + 1], previous: vec![HEAD; times.len() + 1] };
        let mut last = HEAD;
        for (_, _, event) in times {
            events.next[last] = event;
            events.previous[event] = last;
            last = event;
        }
        events.previous[HEAD] = last;
        events
    }

    fn call_event(step: usize) -> usize {
        2 * step + 1
    }

    fn return_event(step: usize) -> usize {
        2 * step + 2
    }

    /// Returns the index of the operation that a call event belongs to, or `None` for a return
    /// event or the sentinel.
    fn step_of_call_event(event: usize) -> Option<usize> {
        (event % 2 == 1).then_some(event / 2)
    }

    fn step_of_return_event(event: usize) -> usize {
        assert!(event != HEAD && event.is_multiple_of(2), "event {event} is not a return");
        event / 2 - 1
    }

    fn is_empty(&self) -> bool {
        self.next[HEAD] == HEAD
    }

    /// Returns the operation with the earliest call among those still in the list.
    fn first_step(&self) -> Option<usize> {
        EventList::step_of_call_event(self.next[HEAD])
    }

    fn remove(&mut self, step: usize) {
        for event in [EventList::call_event(step), EventList::return_event(step)] {
            let previous = self.previous[event];
            let next = self.next[event];
            self.next[previous] = next;
            self.previous[next] = previous;
        }
    }

    /// Puts the events of operation `step` back into the list. `step` must be the most recently
    /// removed operation.
    fn restore(&mut self, step: usize) {
        for event in [EventList::return_event(step), EventList::call_event(step)] {
            let previous = self.previous[event];
            let next = self.next[event];
            self.next[previous] = event;
            self.previous[next] = event;
        }
    }
}
