//! The JSON form of counters.
//!
//! A counter is a JSON number, which JavaScript and other parsers round if it is beyond ±(2^53 - 1)
//! (RFC 8259, section 6). A response then also has it as a decimal string.

use coterie_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

/// The largest integer that an `f64` distinguishes from its neighbors.
const MAX_SAFE_INTEGER: u64 = (1 << 53) - 1;

/// Returns the decimal form of a counter if a parser might round it.
pub fn exact_decimal(total: i64) -> Option<String> {
    (total.unsigned_abs() > MAX_SAFE_INTEGER).then(|| total.to_string())
}

/// The result of one operation on a field. In a record keyspace, it may omit concurrent updates.
#[derive(Serialize, ToSchema)]
#[schema(as = FieldResult)]
pub(crate) struct FieldResultBody {
    /// Whether the field existed before the operation.
    existed: bool,
    /// The number of elements that were added or removed.
    changed: u32,
    /// The total of the counter, or the size of the set, after the operation.
    count: i64,
    /// `count` as a decimal string. Present only if it is beyond ±(2^53 - 1).
    #[serde(skip_serializing_if = "Option::is_none")]
    exact_count: Option<String>,
}

pub(crate) fn field_results_to_json(results: Vec<v1::FieldResult>) -> Vec<FieldResultBody> {
    let to_json = |v1::FieldResult { existed, changed, count }| FieldResultBody {
        existed,
        changed,
        count,
        exact_count: exact_decimal(count),
    };
    results.into_iter().map(to_json).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_counters_that_a_parser_might_round_have_a_decimal_form() {
        for total in [0, 9_007_199_254_740_991, -9_007_199_254_740_991] {
            assert_eq!(exact_decimal(total), None);
        }
        for total in [1 << 53, -(1 << 53), i64::MIN, i64::MAX] {
            assert_eq!(exact_decimal(total), Some(total.to_string()));
        }
    }
}
