//! Builds a minimal explanation of why a history is not linearizable.

use super::super::history::{Call, DisplayValue, Operation};
use super::evidence;
use super::is_linearizable;
use super::orders::OrderSearch;
use super::steps::CompactHistory;

/// Maximum number of earlier operations that a failure report shows as context. An operation is
/// earlier if it was invoked before the failing operation.
const MAX_CONTEXT_OPERATIONS: usize = 24;

/// Formats the shortest prefix of a history that is not linearizable.
///
/// Linearizability is prefix-closed (Herlihy and Wing 1990, section 3.1), so a binary search finds
/// the first return at which no valid order exists. Within a prefix, an operation that has not
/// returned yet has an unknown outcome.
pub(super) fn format_shortest_failing_prefix(
    history: &[&Operation<Call>],
    max_states: usize,
) -> String {
    let mut returns: Vec<u64> = history.iter().filter_map(|operation| operation.returned).collect();
    returns.sort_unstable();
    returns.dedup();
    // If the search gives up on a prefix, treat that prefix as linearizable, so that the binary
    // search continues with longer ones.
    let linearizable_count = returns.partition_point(|end| {
        let prefix = history_prefix(history, *end);
        is_linearizable(&prefix.iter().collect::<Vec<_>>(), max_states) != Some(false)
    });
    let Some(end) = returns.get(linearizable_count).or(returns.last()) else {
        return String::new();
    };
    format_counterexample(&history_prefix(history, *end), *end, max_states)
}

/// Returns the history as it was known at time `end`.
fn history_prefix(history: &[&Operation<Call>], end: u64) -> Vec<Operation<Call>> {
    let invoked = history.iter().filter(|operation| operation.invoked <= end);
    let mut prefix: Vec<Operation<Call>> = invoked.map(|operation| (*operation).clone()).collect();
    prefix.sort_by_key(|operation| operation.invoked);
    for operation in &mut prefix {
        operation.returned = operation.returned.filter(|returned| *returned <= end);
    }
    prefix
}

fn format_counterexample(prefix: &[Operation<Call>], end: u64, max_states: usize) -> String {
    let last = prefix.iter().filter(|operation| operation.returned == Some(end));
    let invoked = last.map(|operation| operation.invoked).min().unwrap_or(end);
    let references: Vec<&Operation<Call>> = prefix.iter().collect();
    let mut relevant = evidence::relevant_operations(&references);
    relevant.sort_by_key(|operation| operation.invoked);
    let earlier = relevant.partition_point(|operation| operation.invoked < invoked);
    let hidden = earlier.saturating_sub(MAX_CONTEXT_OPERATIONS);
    let mut text =
        String::from("no valid order exists for these operations; the last to return is marked");
    text += &if hidden > 0 { format!(" ({hidden} earlier ones are omitted):") } else { ":".into() };
    for operation in &relevant[hidden..] {
        let mark = if operation.returned == Some(end) { '>' } else { ' ' };
        text += &format!("\n{mark} {operation}");
    }
    text + &format_possible_values(prefix, end, max_states)
}

/// Formats the values that the register could have had when the failing operation had to take
/// effect.
fn format_possible_values(prefix: &[Operation<Call>], end: u64, max_states: usize) -> String {
    let references: Vec<&Operation<Call>> = prefix.iter().collect();
    let mut steps = CompactHistory::new(&references);
    let stuck = |step: &super::steps::CompactOperation<'_>| step.operation.returned == Some(end);
    let Some(stuck) = steps.all.iter().position(stuck) else { return String::new() };
    let states = OrderSearch::new(&mut steps, max_states).dead_end_states(stuck);
    let values = states.iter().map(|state| DisplayValue(steps.value_of_state(*state)).to_string());
    match values.collect::<Vec<_>>() {
        none if none.is_empty() => String::new(),
        values => format!("\n  the value before it must have been one of: {}", values.join(", ")),
    }
}
