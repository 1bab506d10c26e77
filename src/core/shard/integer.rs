//! Conditions on integer values: comparisons, and the bounds of an increment.
//!
//! The state machine evaluates them when it applies a command, against the value that all earlier
//! commands left. Unlike a compare-and-set, they do not depend on a value that the client has read,
//! so concurrent updates of one key do not invalidate each other and need no retries.
//!
//! If a single increment has both a condition and bounds, `condition_failed` reports the operation
//! index 0 for the condition and 1 for the bounds. Record keyspaces reject bounds with
//! `not_available`, because no replica knows the total.

/// Parses an integer. Only the canonical form is accepted, so "+1" and "01" are not integers.
pub(super) fn parse_integer(digits: &[u8]) -> Option<i64> {
    let number = std::str::from_utf8(digits).ok().and_then(|digits| digits.parse::<i64>().ok());
    number.filter(|number| number.to_string().as_bytes() == digits)
}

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

    /// Checks that `value + by` is within the bounds.
    ///
    /// The sum is exact. An increment that passes a bound and also overflows therefore fails its
    /// condition, like any other increment that passes the bound.
    pub(super) fn check_sum(self, value: i64, by: i64) -> Result<(), BoundViolation> {
        let result = i128::from(value) + i128::from(by);
        match (self.min, self.max) {
            (Some(min), _) if result < min.into() => Err(BoundViolation::BelowMin { result, min }),
            (_, Some(max)) if result > max.into() => Err(BoundViolation::AboveMax { result, max }),
            _ => Ok(()),
        }
    }
}

/// The bound that an increment would pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BoundViolation {
    /// The result would be too low.
    #[error("the result would be {result}, which is below min ({min})")]
    BelowMin {
        /// The exact sum.
        result: i128,
        /// The lowest allowed result.
        min: i64,
    },
    /// The result would be too high.
    #[error("the result would be {result}, which is above max ({max})")]
    AboveMax {
        /// The exact sum.
        result: i128,
        /// The highest allowed result.
        max: i64,
    },
}
