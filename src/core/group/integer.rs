//! Conditions on integer values: comparisons, and the bounds of an increment.
//!
//! The state machine evaluates them when it applies a command, against the value that all earlier
//! commands left. Unlike a compare-and-set, they do not depend on a value that the client has read,
//! so concurrent updates of one key do not invalidate each other and need no retries.

/// How a condition compares a key's integer value with a number. The discriminants are part of the
/// command encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Comparison {
    /// The value is below the number.
    LessThan = 1,
    /// The value is below or equal to the number.
    AtMost = 2,
    /// The value is above the number.
    GreaterThan = 3,
    /// The value is above or equal to the number.
    AtLeast = 4,
}

impl Comparison {
    pub(super) const ALL: [Comparison; 4] =
        [Comparison::LessThan, Comparison::AtMost, Comparison::GreaterThan, Comparison::AtLeast];

    /// Returns whether the key's `value` has this relation to `number`.
    pub(super) fn holds(self, value: i64, number: i64) -> bool {
        match self {
            Comparison::LessThan => value < number,
            Comparison::AtMost => value <= number,
            Comparison::GreaterThan => value > number,
            Comparison::AtLeast => value >= number,
        }
    }
}

/// The inclusive limits on the result of an increment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IntegerBounds {
    /// The lowest allowed result.
    pub min: Option<i64>,
    /// The highest allowed result.
    pub max: Option<i64>,
}

impl IntegerBounds {
    /// Bounds that allow every result.
    pub const NONE: IntegerBounds = IntegerBounds { min: None, max: None };

    /// Returns whether `value + by` is within the bounds.
    ///
    /// The sum is exact. An increment that passes a bound and also overflows therefore fails its
    /// condition, like any other increment that passes the bound.
    pub(super) fn allows_sum(self, value: i64, by: i64) -> bool {
        let sum = i128::from(value) + i128::from(by);
        self.min.is_none_or(|min| sum >= i128::from(min))
            && self.max.is_none_or(|max| sum <= i128::from(max))
    }
}
