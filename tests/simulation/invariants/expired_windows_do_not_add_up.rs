//! After a partition, a counter has at most what each side last reported. An increment that its own
//! side has found expired does not return, because no request has extended it.
//!
//! Each increment is another power of two. The last one has a TTL that outlasts the run.

use crate::invariants::Violation;

pub(crate) const NAME: &str = "expired_windows_do_not_add_up";

/// Checks the `total` after healing against the last reply on each side, in the order of their times.
pub(crate) fn check([earlier, last]: [i64; 2], total: i64) -> Option<Violation> {
    let problem = if total & !(earlier | last) != 0 {
        "includes expired increments"
    } else if total & last != last {
        "lacks increments that have not expired"
    } else {
        return None;
    };
    let detail = format!("{total:#b} {problem}; the sides had reported {earlier:#b} and {last:#b}");
    Some(Violation { invariant: NAME, detail })
}

#[test]
fn only_the_last_window_of_each_side_may_count() {
    let is_valid = |total| check([0b010, 0b100], total).is_none();
    assert_eq!([0b100, 0b110, 0b111, 0b010].map(is_valid), [true, true, false, false]);
}
