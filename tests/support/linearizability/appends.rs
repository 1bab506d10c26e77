//! An O(n log n) checker for append-only lists with unique elements.
//!
//! The idea comes from Elle (Kingsbury and Alvaro 2020, "Elle: Inferring Isolation Anomalies from
//! Experimental Observations", section 4): a read reveals all the writes that led to it, in order.
//! For a single list with no other operations, the check is exact: a history without anomalies is
//! linearizable.
//!
//! Every read must be a prefix of the longest read. That fixes the order of all appends that were
//! read, and puts each read between two of them. An append that was never read is ordered after
//! those appends if it was acknowledged, and is ignored if its outcome is unknown.
//!
//! The operations thus fall into *slots*. Slot i holds the append of the i-th element and the reads
//! of length i. The last slot holds the appends that were never read, whose order is unobservable.
//! The history is linearizable if and only if no operation in a later slot returned before one in
//! an earlier slot was invoked, and no read returned before the append in its own slot was invoked.
//! If operation A returned before B was invoked but B is ordered first, the anomaly is:
//!
//! ```text
//! A      | B      | anomaly
//! append | read   | lost: an acknowledged element is missing
//! read   | read   | non-monotonic: an element that was read is missing
//! append | append | reordered: the list contradicts real time
//! read   | append | future: an element was read before it was appended
//! ```

use std::collections::{HashMap, HashSet};
use std::fmt;

use super::history::{Operation, group_by_key};

/// A unique list element.
pub type Element = u64;

/// An operation on an initially empty list, with its result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ListCall {
    /// Appends an element.
    Append(Element),
    /// A read and the list that it returned.
    Read(Vec<Element>),
}

/// A violation of linearizability. Each `witness` lists the operations that show the violation.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum Anomaly {
    /// A list contains an element twice.
    Duplicate { element: Element, witness: String },
    /// A list contains an element that was never appended.
    Phantom { element: Element, witness: String },
    /// Two reads returned lists of which neither is a prefix of the other.
    Fork { witness: String },
    /// An acknowledged element is missing from a later read.
    Lost { element: Element, witness: String },
    /// An element that was read is missing from a later read.
    NonMonotonic { witness: String },
    /// An append that returned before another was invoked comes after it in the list.
    Reordered { witness: String },
    /// An element was read before it was appended.
    Future { element: Element, witness: String },
    /// The history is invalid, because two operations appended the same element.
    NotUnique { element: Element, witness: String },
}

/// Returns the anomalies of all keys. The result is empty if and only if the history is
/// linearizable.
pub fn find_anomalies(history: &[Operation<ListCall>]) -> Vec<Anomaly> {
    group_by_key(history)
        .values()
        .flat_map(|operations| find_anomalies_for_key(operations))
        .collect()
}

/// Panics unless every key's list is linearizable.
pub fn assert_linearizable(history: &[Operation<ListCall>]) {
    let anomalies = find_anomalies(history);
    let descriptions: Vec<String> = anomalies.iter().map(Anomaly::to_string).collect();
    assert!(anomalies.is_empty(), "{} anomalies: {}", descriptions.len(), descriptions.join("\n"));
}

/// Returns the anomalies in the history of one key.
pub fn find_anomalies_for_key(history: &[&Operation<ListCall>]) -> Vec<Anomaly> {
    let mut anomalies = Vec::new();
    let appends = appends_by_element(history, &mut anomalies);
    let mut longest: &[Element] = &[];
    if let Some((read, list)) = completed_reads(history).max_by_key(|(_, list)| list.len()) {
        longest = list;
        check_elements(read, list, &appends, &mut anomalies);
        for (other, list) in completed_reads(history).filter(|(_, list)| !longest.starts_with(list))
        {
            check_elements(other, list, &appends, &mut anomalies);
            anomalies.push(Anomaly::Fork { witness: format_operation_pair(read, other) });
        }
    }
    // The real-time order can be checked only if all reads agree on a single order of unique
    // elements, so skip that check if an anomaly was already found.
    if anomalies.is_empty() {
        check_real_time_order(group_by_list_position(history, &appends, longest), &mut anomalies);
    }
    anomalies
}

type AppendsByElement<'a> = HashMap<Element, &'a Operation<ListCall>>;

fn appends_by_element<'a>(
    history: &[&'a Operation<ListCall>],
    anomalies: &mut Vec<Anomaly>,
) -> AppendsByElement<'a> {
    let mut appends = AppendsByElement::new();
    for operation in history {
        let ListCall::Append(element) = operation.call else { continue };
        if let Some(other) = appends.insert(element, operation) {
            anomalies.push(Anomaly::NotUnique {
                element,
                witness: format_operation_pair(other, operation),
            });
        }
    }
    appends
}

/// Returns the reads that completed.
fn completed_reads<'a>(
    history: &[&'a Operation<ListCall>],
) -> impl Iterator<Item = (&'a Operation<ListCall>, &'a [Element])> {
    history.iter().filter_map(|operation| match &operation.call {
        ListCall::Read(list) if operation.returned.is_some() => Some((*operation, &list[..])),
        _ => None,
    })
}

/// Reports each element of a read's result that appears twice or was never appended.
fn check_elements(
    read: &Operation<ListCall>,
    list: &[Element],
    appends: &AppendsByElement<'_>,
    anomalies: &mut Vec<Anomaly>,
) {
    let mut seen = HashSet::with_capacity(list.len());
    for element in list {
        let element = *element;
        let witness = || format!("\n  {read}");
        if !seen.insert(element) {
            anomalies.push(Anomaly::Duplicate { element, witness: witness() });
        }
        if !appends.contains_key(&element) {
            anomalies.push(Anomaly::Phantom { element, witness: witness() });
        }
    }
}

/// Groups the operations into slots, in the order in which they must have taken effect. Slot `i`
/// holds the append of the `i`-th list element, followed by the reads that returned `i` elements.
/// The last slot holds the acknowledged appends that were never read.
fn group_by_list_position<'a>(
    history: &[&'a Operation<ListCall>],
    appends: &AppendsByElement<'a>,
    longest: &[Element],
) -> Vec<Vec<&'a Operation<ListCall>>> {
    let read: HashSet<Element> = longest.iter().copied().collect();
    let mut slots: Vec<Vec<&Operation<ListCall>>> = vec![Vec::new(); longest.len() + 2];
    for (slot, element) in longest.iter().enumerate() {
        slots[slot + 1].push(appends[element]);
    }
    for operation in history {
        match &operation.call {
            ListCall::Append(element) if read.contains(element) => {}
            _ if operation.returned.is_none() => {}
            ListCall::Append(_) => slots[longest.len() + 1].push(operation),
            ListCall::Read(list) => slots[list.len()].push(operation),
        }
    }
    slots
}

/// Reports operations whose real-time order contradicts the list order: A returned before B was
/// invoked, but the list order requires B to take effect first.
///
/// `slots` holds groups of operations, in the order in which the groups must have taken effect. At
/// most one anomaly is reported per group, except for the last group. That group holds the appends
/// that were never read, and every affected append in it is reported.
fn check_real_time_order(slots: Vec<Vec<&Operation<ListCall>>>, anomalies: &mut Vec<Anomaly>) {
    let unread = slots.len() - 1;
    // Of all operations that must precede the current group, the one that was invoked last.
    let mut latest: Option<&Operation<ListCall>> = None;
    for (index, slot) in slots.into_iter().enumerate() {
        let early = slot.iter().filter_map(|operation| {
            let earlier = latest.into_iter().chain(last_append_seen_by_read(operation, &slot));
            let earlier = earlier.max_by_key(|earlier| earlier.invoked)?;
            let is_early = operation.return_time_or_max() < earlier.invoked;
            is_early.then(|| Anomaly::classify(operation, earlier))
        });
        anomalies.extend(early.take(if index == unread { usize::MAX } else { 1 }));
        latest = latest.into_iter().chain(slot).max_by_key(|operation| operation.invoked);
    }
}

/// If `operation` is a read, returns the append that wrote the last element in the read's result.
/// The read must take effect after that append. `slot` is the read's group of operations, and that
/// append comes first in it.
fn last_append_seen_by_read<'a>(
    operation: &Operation<ListCall>,
    slot: &[&'a Operation<ListCall>],
) -> Option<&'a Operation<ListCall>> {
    let is_read = matches!(operation.call, ListCall::Read(_));
    let first = slot.first().filter(|first| matches!(first.call, ListCall::Append(_)));
    first.filter(|_| is_read).copied()
}

impl Anomaly {
    /// Classifies the anomaly in which `first` returned before `second` was invoked, although the
    /// list order requires `second` to take effect first.
    fn classify(first: &Operation<ListCall>, second: &Operation<ListCall>) -> Self {
        let witness = format_operation_pair(first, second);
        match (&first.call, &second.call) {
            (ListCall::Append(element), ListCall::Read(_)) => {
                Anomaly::Lost { element: *element, witness }
            }
            (ListCall::Read(_), ListCall::Read(_)) => Anomaly::NonMonotonic { witness },
            (ListCall::Append(_), ListCall::Append(_)) => Anomaly::Reordered { witness },
            (ListCall::Read(_), ListCall::Append(element)) => {
                Anomaly::Future { element: *element, witness }
            }
        }
    }
}

/// Encodes an element for appending to a byte value.
pub fn encode(element: Element) -> String {
    format!("{element},")
}

/// Decodes a concatenation of [`encode`]d elements.
pub fn decode(value: &[u8]) -> Result<Vec<Element>, String> {
    let text = std::str::from_utf8(value).map_err(|error| error.to_string())?;
    let is_complete = text.is_empty() || text.ends_with(',');
    let elements = text.split_terminator(',').map(|element| {
        element.parse().map_err(|_| format!("invalid element {element:?} in {text:?}"))
    });
    if is_complete {
        elements.collect()
    } else {
        Err(format!("the last element of {text:?} is truncated"))
    }
}

fn format_operation_pair(first: &Operation<ListCall>, second: &Operation<ListCall>) -> String {
    format!("\n  {first}\n  {second}")
}

impl fmt::Display for ListCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ListCall::Append(element) => write!(f, "append {element}"),
            ListCall::Read(list) => write!(f, "read {}", format_list(list)),
        }
    }
}

/// Formats a list for display, showing at most its last ten elements.
fn format_list(list: &[Element]) -> String {
    match list.len().checked_sub(10) {
        None | Some(0) => format!("{list:?}"),
        Some(hidden) => format!("[{hidden} more, {:?}]", &list[hidden..]),
    }
}

impl fmt::Display for Anomaly {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Anomaly::Duplicate { element, witness } => {
                write!(f, "{element} appears twice in a list:{witness}")
            }
            Anomaly::Phantom { element, witness } => {
                write!(f, "{element} was never appended:{witness}")
            }
            Anomaly::Fork { witness } => {
                write!(f, "neither list is a prefix of the other:{witness}")
            }
            Anomaly::Lost { element, witness } => {
                write!(f, "{element} was acknowledged but is missing from a later read:{witness}")
            }
            Anomaly::NonMonotonic { witness } => {
                write!(f, "a later read returned fewer elements:{witness}")
            }
            Anomaly::Reordered { witness } => {
                write!(f, "the list contradicts the real-time order of:{witness}")
            }
            Anomaly::Future { element, witness } => {
                write!(f, "{element} was read before it was appended:{witness}")
            }
            Anomaly::NotUnique { element, witness } => {
                write!(f, "{element} was appended by two operations:{witness}")
            }
        }
    }
}
