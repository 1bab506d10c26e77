//! A bounded increment succeeds exactly if its result is within its bounds.
//!
//! This check uses the total or the current value in each response. The linearizability checker
//! separately verifies that the key really had those values.

use coterie_core::shard::command::Action;

use crate::history::RecordedRun;
use crate::requests::RequestError;
use crate::strong::history::{AttemptResult, StrongRequest};

pub(crate) const NAME: &str = "increments_respect_bounds";

/// Returns a violation for each bounded increment that was wrongly applied or wrongly rejected.
pub(crate) fn check(run: &RecordedRun) -> Vec<String> {
    let mut violations = Vec::new();
    for command in &run.strong.commands {
        let StrongRequest::Write(operations) = &command.request else { continue };
        let [(_, Action::BoundedAdd { by, bounds })] = operations.as_slice() else { continue };
        let allowed = bounds.min.unwrap_or(i64::MIN)..=bounds.max.unwrap_or(i64::MAX);
        for result in command.definite_results() {
            let was_applied = matches!(result, AttemptResult::Written(..));
            if sum(result, *by).is_some_and(|sum| allowed.contains(&sum) != was_applied) {
                violations.push(format!("{:?} returned {result:?}", command.request));
            }
        }
    }
    violations
}

/// Returns the total that an increment produced or would have produced. Returns `None` if the
/// response to a retry omits the value.
fn sum(result: &AttemptResult, by: i64) -> Option<i64> {
    match result {
        AttemptResult::Written(_, results) => Some(results.first()?.count),
        AttemptResult::Error(RequestError::ConditionFailed { current: None, .. }) => Some(by),
        AttemptResult::Error(RequestError::ConditionFailed { current: Some(current), .. }) => {
            let digits = str::from_utf8(current.value.as_ref()?).expect("text");
            Some(digits.parse::<i64>().expect("a number") + by)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use coterie_core::kv::IntegerBounds;
    use coterie_core::shard::reply::TxnOpResult;
    use coterie_core::shard::stored::StoredValue;

    use super::*;
    use crate::strong::builders::{recorded_command, recorded_run_from_commands};

    fn violation_count(result: AttemptResult) -> usize {
        let decrement = Action::increment(-1, IntegerBounds { min: Some(0), max: None });
        let request = StrongRequest::Write(vec![("number".into(), decrement)]);
        check(&recorded_run_from_commands(vec![recorded_command(request, 1..2, result)])).len()
    }

    #[test]
    fn fails_when_total_is_out_of_bounds() {
        let written =
            |count| AttemptResult::Written(None, vec![TxnOpResult { count, ..Default::default() }]);
        assert_eq!([0, -1].map(written).map(violation_count), [0, 1]);
    }

    #[test]
    fn fails_when_allowed_increment_is_rejected() {
        let rejected = |value: &'static str| {
            let current = Some(StoredValue { value: Some(value.into()), ..Default::default() });
            AttemptResult::Error(RequestError::ConditionFailed {
                operation_index: 0,
                current,
                cause: None,
            })
        };
        assert_eq!(["0", "1"].map(rejected).map(violation_count), [0, 1]);
    }
}
