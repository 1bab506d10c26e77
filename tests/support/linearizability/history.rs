//! Histories of client operations, and the verdicts of the checkers.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bytes::Bytes;

/// The value of a register.
pub type Value = Bytes;

/// One operation by one client.
///
/// Times may use any unit, but must come from a single clock. An operation precedes another if it
/// returned strictly before the other was invoked. Equal times count as concurrent, because the
/// clock's resolution cannot order them.
#[derive(Clone, Debug)]
pub struct Operation<C> {
    /// The client that issued the operation.
    pub client: u64,
    /// The key that the operation accessed.
    pub key: String,
    /// The call and its result.
    pub call: C,
    /// When the operation was invoked.
    pub invoked: u64,
    /// When the operation returned, or `None` if its outcome is unknown, such as after a timeout.
    ///
    /// An operation with an unknown outcome may take effect at any time after its invocation, or
    /// never, and the result in `call` is ignored. Failures that certainly had no effect must be
    /// left out of the history.
    pub returned: Option<u64>,
}

impl<C> Operation<C> {
    /// Returns the return time, or `u64::MAX` if the outcome is unknown.
    pub fn return_time_or_max(&self) -> u64 {
        self.returned.unwrap_or(u64::MAX)
    }
}

/// An operation on an initially absent register, with its result.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum Call {
    /// A read and the value it returned, or `None` if the register was absent.
    Read(Option<Value>),
    /// Sets the register.
    Write(Value),
    /// Makes the register absent.
    Delete,
    /// Sets the register to `new` if it holds `expect`. An `expect` of `None` requires the register
    /// to be absent, and a `new` of `None` deletes it.
    CompareAndSet { expect: Option<Value>, new: Option<Value>, outcome: CasOutcome },
    /// Appends bytes. An absent register counts as empty.
    Append(Value),
    /// A read-modify-write. `result` is the new value, if the response included it.
    Update { change: Update, result: Option<Value> },
}

/// An in-place update of a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Update {
    /// Adds to an integer. An absent value counts as 0.
    Add(i64),
    /// Inserts into a set, which is stored as a sorted JSON array. An absent value counts as empty.
    Insert(String),
}

impl Update {
    /// Returns the value after the update.
    pub fn apply(&self, current: Option<&Value>) -> Value {
        let current = current.map(|current| std::str::from_utf8(current).expect("text"));
        let updated = match self {
            Update::Add(by) => {
                let number: i64 = current.unwrap_or("0").parse().expect("a number");
                (number + by).to_string()
            }
            Update::Insert(element) => {
                let array = current.unwrap_or("[]");
                let mut set: BTreeSet<String> = serde_json::from_str(array).expect("a set");
                set.insert(element.clone());
                serde_json::to_string(&set).expect("text")
            }
        };
        Value::from(updated)
    }
}

/// The result of a compare-and-set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CasOutcome {
    /// The register held the expected value and was changed.
    Succeeded,
    /// The compare-and-set failed because the register's value differed from the expected one.
    Rejected,
    /// The register's value differed from the expected one, and the response reported this current
    /// value.
    RejectedWith(Option<Value>),
}

/// The result of a linearizability check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The operations have a valid order.
    Linearizable,
    /// The operations have no valid order.
    NotLinearizable {
        /// A human-readable list of operations that have no valid order.
        witness: String,
    },
    /// The check was inconclusive. Callers must treat this as a failure.
    GaveUp {
        /// Why the checker stopped.
        reason: String,
    },
}

impl Verdict {
    /// Panics unless the verdict is `Linearizable`.
    pub fn expect_linearizable(&self) {
        match self {
            Verdict::Linearizable => {}
            Verdict::NotLinearizable { witness } => panic!("not linearizable: {witness}"),
            Verdict::GaveUp { reason } => panic!("the linearizability checker gave up: {reason}"),
        }
    }
}

/// Groups the operations by key. Each key can be checked on its own, because linearizability is a
/// local property: a history is linearizable if the history of each object is linearizable (Herlihy
/// and Wing 1990, theorem 1).
pub fn group_by_key<C>(history: &[Operation<C>]) -> BTreeMap<&str, Vec<&Operation<C>>> {
    let mut keys: BTreeMap<&str, Vec<&Operation<C>>> = BTreeMap::new();
    for operation in history {
        keys.entry(&operation.key).or_default().push(operation);
    }
    keys
}

/// Checks each key. Returns the first verdict that is not `Linearizable`, if there is one.
pub fn check_each_key<C>(
    history: &[Operation<C>],
    check: impl Fn(&[&Operation<C>]) -> Verdict,
) -> Verdict {
    let keys = group_by_key(history);
    let mut verdicts = keys.values().map(|operations| check(operations));
    verdicts.find(|verdict| *verdict != Verdict::Linearizable).unwrap_or(Verdict::Linearizable)
}

impl<C: fmt::Display> fmt::Display for Operation<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Operation { client, key, call, invoked, returned } = self;
        match returned {
            Some(returned) => write!(f, "{invoked:>6} to {returned:>6}")?,
            None => write!(f, "{invoked:>6} to      ?")?,
        }
        write!(f, "  client {client:>3}, {key:?}: {call}")
    }
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Call::Read(value) => write!(f, "read {}", DisplayValue(value)),
            Call::Write(value) => write!(f, "write {value:?}"),
            Call::Delete => write!(f, "delete"),
            Call::Append(value) => write!(f, "append {value:?}"),
            Call::Update { change, result } => write!(f, "{change:?}: {}", DisplayValue(result)),
            Call::CompareAndSet { expect, new, outcome } => {
                write!(f, "set {} if {}: {outcome}", DisplayValue(new), DisplayValue(expect))
            }
        }
    }
}

impl fmt::Display for CasOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CasOutcome::Succeeded => write!(f, "succeeded"),
            CasOutcome::Rejected => write!(f, "rejected"),
            CasOutcome::RejectedWith(value) => {
                write!(f, "rejected with current value {}", DisplayValue(value))
            }
        }
    }
}

/// Displays an optional value.
pub struct DisplayValue<'a>(pub &'a Option<Value>);

impl fmt::Display for DisplayValue<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(value) => write!(f, "{value:?}"),
            None => write!(f, "nothing"),
        }
    }
}
