//! Updates of the fields of a hash, and conditions on them.
//!
//! These are the hashes of the Redis protocol, so a field holds only bytes. A counter is a decimal
//! integer, and a field cannot hold a set.

use bytes::Bytes;

use crate::codec::{codec_enum, codec_structs};
use crate::plant;
use crate::shard::integer::{Comparison, parse_integer};
use crate::shard::rejection::ValueError;
use crate::version::fields::FieldResult;

/// Changes to the fields of a hash, which are applied in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HashUpdate {
    /// The name of a field, and its change.
    pub changes: Vec<(Bytes, FieldChange)>,
    /// See [`SetUpdate::seed`](crate::shard::command::SetUpdate::seed).
    pub seed: u128,
}

/// A change to one field of a hash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FieldChange {
    /// Replaces the value.
    Set(Bytes),
    /// Adds to a decimal integer. A missing field counts as 0.
    Increment(i64),
    /// Removes the field.
    Remove,
}

/// A condition on one field of a hash. A missing key has no fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldCondition {
    /// The name of the field.
    pub name: Bytes,
    /// What the field must hold.
    pub expect: FieldExpectation,
}

/// What a [`FieldCondition`] requires.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FieldExpectation {
    /// The field does not exist.
    Absent,
    /// The field exists.
    Present,
    /// The field has exactly this value.
    Value(Bytes),
    /// The field is an integer that has this relation to the number. A missing field counts as 0.
    Compare(Comparison, i64),
}

impl HashUpdate {
    /// Returns the total size of the names and the operands.
    pub(crate) fn value_bytes(&self) -> usize {
        let operand_bytes = |change: &FieldChange| match change {
            FieldChange::Set(value) => value.len(),
            FieldChange::Increment(_) => size_of::<i64>(),
            FieldChange::Remove => 0,
        };
        self.changes.iter().map(|(name, change)| name.len() + operand_bytes(change)).sum()
    }

    /// Returns whether the update does more than remove fields.
    pub(crate) fn adds_data(&self) -> bool {
        self.changes.iter().any(|(_, change)| *change != FieldChange::Remove)
    }
}

impl FieldChange {
    /// Returns the value of a field after the change, and the result to report.
    pub(super) fn apply(
        &self,
        current: Option<&[u8]>,
    ) -> Result<(Option<Bytes>, FieldResult), ValueError> {
        let result = FieldResult { existed: current.is_some(), ..FieldResult::default() };
        Ok(match self {
            FieldChange::Set(value) => (Some(value.clone()), result),
            FieldChange::Remove => (None, result),
            FieldChange::Increment(by) => {
                let count = integer_field(current)?.checked_add(*by).ok_or(ValueError::Overflow)?;
                (Some(count.to_string().into()), FieldResult { count, ..result })
            }
        })
    }
}

impl FieldExpectation {
    /// Returns whether a field with the value `current` meets the expectation.
    pub(super) fn holds(&self, current: Option<&[u8]>) -> Result<bool, ValueError> {
        plant!(FieldConditionIgnored, return Ok(true));
        Ok(match self {
            FieldExpectation::Absent => current.is_none(),
            FieldExpectation::Present => current.is_some(),
            FieldExpectation::Value(value) => current == Some(value),
            FieldExpectation::Compare(comparison, number) => {
                comparison.holds(integer_field(current)?, *number)
            }
        })
    }
}

fn integer_field(value: Option<&[u8]>) -> Result<i64, ValueError> {
    value.map_or(Some(0), parse_integer).ok_or(ValueError::FieldNotAnInteger)
}

codec_structs! {
    HashUpdate { seed, changes }
    FieldCondition { name, expect }
}

codec_enum! { FieldChange {
    1 => (FieldChange::Set(value)) value;
    2 => (FieldChange::Increment(by)) by;
    3 => (FieldChange::Remove);
} }

codec_enum! { FieldExpectation {
    1 => (FieldExpectation::Absent);
    2 => (FieldExpectation::Present);
    3 => (FieldExpectation::Value(value)) value;
    4 => (FieldExpectation::Compare(comparison, number)) comparison, number;
} }
