//! The effect of each action on a value.
//!
//! A value is either a byte string or the header of a [collection](crate::collection).
//! Integers are stored as decimal strings. Actions can overwrite a collection, delete it and change
//! its expiry. Only the actions on sets and hashes use its content.

use std::borrow::Cow;

use bytes::Bytes;
use serde::Deserialize;

use crate::collection::ValueKind;
use crate::collection::header::{CollectionHeader, CollectionId, CollectionType};
use crate::plant;
use crate::shard::command::Action;
use crate::shard::integer::{BoundViolation, IntegerBounds, parse_integer};
use crate::shard::member_rows::MemberRows;
use crate::shard::rejection::{ActionError, ValueError};
use crate::shard::stored::StoredValue;
use crate::types::Expiry;
use crate::version::fields::FieldResult;

/// A key's content after an action, and the counts to report in the action's result.
#[derive(Debug, Default)]
pub(super) struct ActionOutcome {
    /// The key's value after the action, or `None` if the key is deleted or remains absent.
    pub(super) value: Option<Bytes>,
    /// The format of `value`.
    pub(super) kind: ValueKind,
    /// The value's expiry time in Unix milliseconds, or `None` if it has no TTL.
    pub(super) expires_at: Option<Expiry>,
    // The fields of the same names in the operation's result.
    pub(super) count: i64,
    pub(super) elements: u32,
    pub(super) fields: Box<[FieldResult]>,
}

impl ActionOutcome {
    /// Computes the effect of an action on a key. `current` is the key's value, or `None` if it has
    /// no value or the value has expired. The caller must have checked the action's condition.
    /// A TTL counts from the Unix time `ttl_start_ms`. An update of a set or a hash also changes
    /// `members`, and creates a missing key with the ID `new_id`.
    pub(super) fn for_action(
        action: &Action,
        current: Option<&StoredValue>,
        ttl_start_ms: u64,
        members: &mut MemberRows,
        new_id: CollectionId,
    ) -> Result<ActionOutcome, ActionError> {
        let expiry = current.and_then(|current| current.expires_at);
        let new = |value: &Bytes| ActionOutcome {
            value: Some(value.clone()),
            ..ActionOutcome::default()
        };
        let unchanged = |expires_at| {
            let StoredValue { value, kind, .. } = current.cloned().unwrap_or_default();
            ActionOutcome { value, kind, expires_at, ..ActionOutcome::default() }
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
            Action::UpdateSet(update) => members.update_set(update, current, new_id)?,
            Action::UpdateHash(update) => members.update_hash(update, current, new_id)?,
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

    /// Returns the set's header, or `None` if the value is not a set.
    pub fn set_header(&self) -> Option<CollectionHeader> {
        self.header_of(CollectionType::Set)
    }

    /// Returns the header, or `None` if the value is not a collection of this type.
    pub fn header_of(&self, collection_type: CollectionType) -> Option<CollectionHeader> {
        let bytes = self.value.clone().filter(|_| self.kind == ValueKind::Collection)?;
        let header = CollectionHeader::decode(bytes, self.expires_at)?;
        (header.collection_type == collection_type).then_some(header)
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
    reject_collection(current)?;
    Ok(current.and_then(|current| current.value.as_deref()).unwrap_or_default())
}

/// Parses the value as an integer. A missing value counts as 0.
pub(super) fn parse_integer_value(current: Option<&StoredValue>) -> Result<i64, ValueError> {
    if current.is_none() {
        return Ok(0);
    }
    parse_integer(string_value(current)?).ok_or(ValueError::NotAnInteger)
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

/// One element of an inline set. It borrows from the JSON array where possible.
#[derive(Deserialize)]
struct SetElement<'a>(#[serde(borrow)] Cow<'a, str>);

/// Returns the elements of an [inline set](ValueKind::InlineSet), sorted by bytes.
pub fn decode_set_elements(array: &[u8]) -> impl ExactSizeIterator<Item = Cow<'_, str>> {
    // Ignore parse errors: only nodes write these arrays, so they are always valid.
    let elements: Vec<SetElement<'_>> = serde_json::from_slice(array).unwrap_or_default();
    elements.into_iter().map(|SetElement(element)| element)
}
