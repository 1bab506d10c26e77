//! The effect of each action on a value.
//!
//! A value is either a byte string or a set. Integers are stored as decimal strings. A set is
//! stored as a JSON array whose elements are sorted by their bytes. Quorum keyspaces return sets in
//! the same form.
//!
//! A key may also hold the header of a [collection](crate::shard::collection), which only
//! procedures can modify. Actions can overwrite it, delete it and change its expiry, but not use
//! its content.

use std::borrow::Cow;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::plant;
use crate::shard::collection::header::CollectionId;
use crate::shard::command::{Action, SetUpdate};
use crate::shard::integer::{BoundViolation, IntegerBounds};
use crate::shard::rejection::ValueError;
use crate::shard::stored::{StoredValue, ValueKind};
use crate::types::Expiry;

/// A key's content after an action, and the counts to report in the action's result.
#[derive(Debug, Default)]
pub struct ActionOutcome {
    /// The key's value after the action, or `None` if the key is deleted or remains absent.
    pub value: Option<Bytes>,
    /// The format of `value`.
    pub kind: ValueKind,
    /// The value's expiry time in Unix milliseconds, or `None` if it has no TTL.
    pub expires_at: Option<Expiry>,
    /// For an increment, the resulting value. For a set update, the number of elements that were
    /// added or removed.
    pub count: i64,
    /// The number of elements in the set after a set update.
    pub elements: u32,
}

impl ActionOutcome {
    /// Computes the effect of an action on a key. `current` is the key's value, or `None` if it has
    /// no value or the value has expired. The caller must have checked the action's condition.
    /// A TTL counts from the Unix time `ttl_start_ms`.
    pub fn for_action(
        action: &Action,
        current: Option<&StoredValue>,
        ttl_start_ms: u64,
    ) -> Result<ActionOutcome, ValueError> {
        let expiry = current.and_then(|current| current.expires_at);
        let new = |value: &Bytes| ActionOutcome {
            value: Some(value.clone()),
            ..ActionOutcome::default()
        };
        let unchanged = |expires_at| {
            let current = current.cloned().unwrap_or_default();
            ActionOutcome {
                value: current.value,
                kind: current.kind,
                expires_at,
                ..ActionOutcome::default()
            }
        };
        Ok(match action {
            Action::Put(value) => new(value),
            Action::GetAndSet(value) => {
                string_value(current)?;
                new(value)
            }
            Action::Replace(value) => ActionOutcome { expires_at: expiry, ..new(value) },
            Action::Append(suffix) => {
                let appended = Bytes::from([string_value(current)?, suffix].concat());
                ActionOutcome { expires_at: expiry, ..new(&appended) }
            }
            Action::CompareAndSet { new_value, .. } => {
                ActionOutcome { value: new_value.clone(), ..ActionOutcome::default() }
            }
            Action::Delete => ActionOutcome::default(),
            Action::GetAndDelete => {
                reject_collection(current)?;
                ActionOutcome::default()
            }
            Action::Add(delta) | Action::BoundedAdd { by: delta, .. } => {
                let count = parse_integer_value(current)?
                    .checked_add(*delta)
                    .ok_or(ValueError::Overflow)?;
                ActionOutcome { count, expires_at: expiry, ..new(&count.to_string().into()) }
            }
            Action::UpdateSet(update) => {
                ActionOutcome { expires_at: expiry, ..update_set(update, current)? }
            }
            Action::Check(_) | Action::Read => unchanged(expiry),
            Action::SetExpiry(new_expiry) => {
                plant!(RenewalIgnored if expiry.is_some(), let new_expiry = &expiry);
                unchanged(*new_expiry)
            }
            Action::SetTtl(ttl_ms) => unchanged(Some(Expiry(ttl_start_ms.saturating_add(*ttl_ms)))),
        })
    }
}

impl StoredValue {
    /// Returns the ID of the collection, if this is the header of one.
    pub fn collection_id(&self) -> Option<CollectionId> {
        CollectionId::of_header(self.kind, self.value.as_ref()?)
    }

    /// Returns the actions that recreate this value, regardless of the key's current state.
    pub fn into_recreating_actions(self) -> Vec<Action> {
        let expires_at = self.expires_at.filter(|_| self.value.is_some());
        let expiry = expires_at.map(|expiry| Action::SetExpiry(Some(expiry)));
        let mut actions = match self.value {
            Some(array) if self.kind == ValueKind::InlineSet => {
                let add = decode_set_elements(&array)
                    .map(|element| Bytes::from(element.into_owned()))
                    .collect();
                vec![Action::Delete, Action::UpdateSet(SetUpdate { add, ..SetUpdate::default() })]
            }
            value => vec![value.map_or(Action::Delete, Action::Put)],
        };
        actions.extend(expiry);
        actions
    }
}

/// Fails if the value is the header of a collection.
pub(super) fn reject_collection(current: Option<&StoredValue>) -> Result<(), ValueError> {
    match current {
        Some(current) if current.kind == ValueKind::Collection => Err(ValueError::IsCollection),
        _ => Ok(()),
    }
}

/// Returns the value's bytes, or an error if it is not a string. A missing value is empty.
fn string_value(current: Option<&StoredValue>) -> Result<&[u8], ValueError> {
    let Some(current) = current else { return Ok(&[]) };
    match current.kind {
        ValueKind::String => Ok(current.value.as_deref().unwrap_or_default()),
        ValueKind::InlineSet => Err(ValueError::IsSet),
        ValueKind::Collection => Err(ValueError::IsCollection),
    }
}

/// Parses the value as an integer. A missing value counts as 0. Only the canonical form is
/// accepted, so "+1" and "01" are not integers.
pub(super) fn parse_integer_value(current: Option<&StoredValue>) -> Result<i64, ValueError> {
    if current.is_none() {
        return Ok(0);
    }
    let digits = string_value(current)?;
    let number = std::str::from_utf8(digits).ok().and_then(|digits| digits.parse::<i64>().ok());
    let number = number.filter(|number| number.to_string().as_bytes() == digits);
    number.ok_or(ValueError::NotAnInteger)
}

/// Returns the bound that adding `by` to a key's `current` value would pass. Returns `None` if there
/// is none, or if the value is not an integer.
pub fn find_bound_violation(
    current: Option<&StoredValue>,
    by: i64,
    bounds: IntegerBounds,
) -> Option<BoundViolation> {
    bounds.check_sum(parse_integer_value(current).ok()?, by).err()
}

/// One element of a set. It borrows from the stored JSON array where possible. Avoiding copies
/// matters because a slow set update delays all Raft groups on the node.
#[derive(PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
struct SetElement<'a>(#[serde(borrow)] Cow<'a, str>);

/// Returns the elements of a stored set, sorted by bytes.
pub fn decode_set_elements(array: &[u8]) -> impl ExactSizeIterator<Item = Cow<'_, str>> {
    // Ignore parse errors: only nodes write the JSON arrays of stored sets, so the arrays are
    // always valid.
    let elements: Vec<SetElement<'_>> = serde_json::from_slice(array).unwrap_or_default();
    elements.into_iter().map(|SetElement(element)| element)
}

/// Applies a set update. The result has no value if the set becomes empty.
fn update_set(
    SetUpdate { add, remove }: &SetUpdate,
    current: Option<&StoredValue>,
) -> Result<ActionOutcome, ValueError> {
    reject_collection(current)?;
    let mut elements: Vec<SetElement<'_>> = match current {
        None => Vec::new(),
        Some(current) => {
            let array = current.value.as_deref().filter(|_| current.kind == ValueKind::InlineSet);
            let elements = array.and_then(|array| serde_json::from_slice(array).ok());
            elements.ok_or(ValueError::NotASet)?
        }
    };
    let before = elements.len();
    let is_removed = |element: &[u8]| remove.contains(element) && !add.contains(element);
    elements.retain(|SetElement(element)| !is_removed(element.as_bytes()));
    let removed_count = before - elements.len();
    // Decoding a command validates its elements as UTF-8, so this conversion is lossless.
    let new = add.iter().map(|element| SetElement(String::from_utf8_lossy(element)));
    let new: Vec<_> = new.filter(|element| elements.binary_search(element).is_err()).collect();
    let count = (removed_count + new.len()) as i64;
    elements.extend(new);
    // The remaining elements and the new ones are each already sorted, so the stable sort merges
    // the two runs in linear time.
    elements.sort();
    let array =
        serde_json::to_string(&elements).expect("invariant: strings always serialize to JSON");
    Ok(ActionOutcome {
        value: (!elements.is_empty()).then(|| array.into()),
        kind: ValueKind::InlineSet,
        count,
        elements: elements.len() as u32,
        ..ActionOutcome::default()
    })
}
