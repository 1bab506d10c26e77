//! Conditions on the fields of a hash.

use crate::v1::condition::Expect;
use crate::v1::{Condition, FieldCondition, field_condition};

impl Condition {
    /// Returns the same condition for a field of the key's hash. Returns `None` if it
    /// applies only to a whole key, as a version does.
    pub fn on_field(self, field: String) -> Option<Condition> {
        use field_condition::Expect as OnField;

        let expect = Some(match self.expect? {
            Expect::Absent(flag) => OnField::Absent(flag),
            Expect::Present(flag) => OnField::Present(flag),
            Expect::Value(text) => OnField::Value(text),
            Expect::ValueBytes(bytes) => OnField::ValueBytes(bytes),
            Expect::LessThan(number) => OnField::LessThan(number),
            Expect::AtMost(number) => OnField::AtMost(number),
            Expect::GreaterThan(number) => OnField::GreaterThan(number),
            Expect::AtLeast(number) => OnField::AtLeast(number),
            Expect::Version(_) | Expect::OnField(_) => return None,
        });
        Some(Condition { expect: Some(Expect::OnField(FieldCondition { field, expect })) })
    }
}
