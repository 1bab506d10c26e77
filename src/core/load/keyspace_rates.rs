//! Enforcement of per-keyspace rate limits.
//!
//! The system group stores the limits of a keyspace, and each node enforces them with one
//! [`RateLimiter`] per limit. A request is admitted if no limit is exhausted, and is charged
//! immediately. A large request may overdraw a limit, and later requests are then rejected until
//! the debt is repaid. The size of a read's response is charged once it is known. The rates
//! therefore hold on average, and no request is too large to ever be admitted.

use std::time::Duration;

use crate::load::limits::KeyspaceLimits;
use crate::load::rate_limiter::RateLimiter;
use crate::types::Moment;

/// The burst allowance, as the length of time for which unused rate accumulates. Limits are stated
/// per second, so a client may send one second's worth of requests at once.
const BURST: Duration = Duration::from_secs(1);

/// The name of the operation rate limit, as used in requests and errors.
pub(crate) const OPERATIONS_LIMIT: &str = "limit_operations_per_second";

/// The name of the byte rate limit, as used in requests and errors.
pub(crate) const BYTES_LIMIT: &str = "limit_bytes_per_second";

/// The cost of a request against the rate limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestCost {
    /// The number of keys read or written.
    pub operations: u64,
    /// The size of the keys and values, in bytes.
    pub bytes: u64,
}

/// The details of a request that was rejected by a rate limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RateLimitExceeded {
    /// The name of the exhausted limit: `limit_operations_per_second` or `limit_bytes_per_second`.
    pub limit: &'static str,
    /// The configured rate of the exhausted limit, in operations or bytes per second.
    pub max: u64,
    /// The cost of the rejected request, in the unit of the limit.
    pub requested: u64,
    /// The time until the limit admits requests again, provided that nothing more is charged to it.
    pub retry_after: Duration,
}

/// Enforces the rate limits of one keyspace on one node.
#[derive(Clone, Debug)]
pub struct KeyspaceRateLimiter {
    limits: KeyspaceLimits,
    operations: Option<RateLimiter>,
    bytes: Option<RateLimiter>,
}

impl KeyspaceRateLimiter {
    /// Creates a limiter that enforces `limits`, with a burst allowance of one second's worth of
    /// each rate. A rate of `None` is unlimited.
    pub fn new(limits: KeyspaceLimits) -> KeyspaceRateLimiter {
        let limiter = |rate| RateLimiter::new(rate, BURST);
        KeyspaceRateLimiter {
            limits,
            operations: limits.operations_per_second.map(limiter),
            bytes: limits.bytes_per_second.map(limiter),
        }
    }

    /// Returns the configured limits that this limiter was created with, regardless of current
    /// usage.
    pub fn limits(&self) -> KeyspaceLimits {
        self.limits
    }

    /// Admits a request and charges its cost. A rejected request is not charged.
    ///
    /// # Errors
    /// Returns [`RateLimitExceeded`] if a limit is exhausted. If both limits are exhausted, the
    /// error describes the one with the longer wait.
    pub fn try_admit_request(
        &mut self,
        cost: RequestCost,
        now: Moment,
    ) -> Result<(), RateLimitExceeded> {
        let check = |limit: &'static str, limiter: Option<&RateLimiter>, requested: u64| {
            let exhausted = limiter.filter(|limiter| !limiter.is_ready(now))?;
            let retry_after = exhausted.ready_at().since(now);
            Some(RateLimitExceeded { limit, max: exhausted.rate(), requested, retry_after })
        };
        let operations = check(OPERATIONS_LIMIT, self.operations.as_ref(), cost.operations);
        let bytes = check(BYTES_LIMIT, self.bytes.as_ref(), cost.bytes);
        let rejections = operations.into_iter().chain(bytes);
        if let Some(rejection) = rejections.max_by_key(|it| it.retry_after) {
            return Err(rejection);
        }
        self.charge_unconditionally(cost, now);
        Ok(())
    }

    /// Charges a cost unconditionally, for example the size of a read's response.
    pub fn charge_unconditionally(&mut self, cost: RequestCost, now: Moment) {
        if let Some(operations) = &mut self.operations {
            operations.charge(cost.operations, now);
        }
        if let Some(bytes) = &mut self.bytes {
            bytes.charge(cost.bytes, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn new_limiter(operations: Option<u64>, bytes: Option<u64>) -> KeyspaceRateLimiter {
        KeyspaceRateLimiter::new(KeyspaceLimits {
            operations_per_second: operations,
            bytes_per_second: bytes,
            ..Default::default()
        })
    }

    fn request_cost(operations: u64, bytes: u64) -> RequestCost {
        RequestCost { operations, bytes }
    }

    fn moment_at_ms(ms: u64) -> Moment {
        Moment(ms * 1000)
    }

    /// The time at which the tests start. It is late enough that a new limiter has accumulated its
    /// full burst allowance.
    const START: Moment = Moment(10_000_000);

    #[test]
    fn burst_is_admitted_then_rejected_with_retry_delay() {
        let mut limiter = new_limiter(Some(10), None);
        let passed = (0..50)
            .take_while(|_| limiter.try_admit_request(request_cost(1, 999), START).is_ok())
            .count();
        assert!((10..=11).contains(&passed), "{passed}");
        let rejection = limiter
            .try_admit_request(request_cost(1, 999), START)
            .expect_err("the limit is exhausted");
        assert_eq!(
            (rejection.limit, rejection.max, rejection.requested),
            (OPERATIONS_LIMIT, 10, 1)
        );
        assert!(rejection.retry_after <= Duration::from_millis(100), "{rejection:?}");
        let retry_at = START + rejection.retry_after;
        assert_eq!(
            limiter.try_admit_request(request_cost(1, 999), retry_at),
            Ok(()),
            "the wait was long enough"
        );
    }

    #[test]
    fn rejected_request_is_not_charged() {
        let mut limiter = new_limiter(Some(1), Some(100));
        assert_eq!(
            limiter.try_admit_request(request_cost(1, 1000), START),
            Ok(()),
            "a request may exceed one second's budget"
        );
        let first = limiter.try_admit_request(request_cost(1, 1), START).expect_err("overdrawn");
        assert_eq!((first.limit, first.max, first.requested), (BYTES_LIMIT, 100, 1));
        for _ in 0..100 {
            assert_eq!(limiter.try_admit_request(request_cost(1, 1), START), Err(first));
        }
        assert_eq!(
            limiter.try_admit_request(request_cost(1, 1), START + first.retry_after),
            Ok(())
        );
    }

    #[test]
    fn response_size_is_charged_afterward() {
        let mut limiter = new_limiter(None, Some(1000));
        assert_eq!(limiter.try_admit_request(request_cost(1, 3), START), Ok(()));
        limiter.charge_unconditionally(request_cost(0, 5000), START);
        let rejection =
            limiter.try_admit_request(request_cost(1, 3), START).expect_err("overdrawn");
        assert!(rejection.retry_after >= Duration::from_secs(4), "{rejection:?}");
    }

    #[test]
    fn everything_is_admitted_without_limits() {
        let mut limiter = new_limiter(None, None);
        assert!(
            (0..1000).all(|_| limiter
                .try_admit_request(request_cost(u64::MAX, u64::MAX), START)
                .is_ok())
        );
    }

    proptest! {
        /// The admitted operations never exceed the configured rate by more than one burst
        /// allowance plus the one request that may overdraw the limit.
        #[test]
        fn admitted_rate_stays_within_limit(
            rate in 1_u64..2_000,
            steps in proptest::collection::vec((0_u64..200, 1_u64..5), 1..200),
        ) {
            let mut limiter = new_limiter(Some(rate), None);
            let mut now_ms = 10_000;
            let mut passed = 0;
            for (after_ms, operations) in steps {
                now_ms += after_ms;
                if limiter.try_admit_request(request_cost(operations, 0), moment_at_ms(now_ms)).is_ok() {
                    passed += operations;
                }
            }
            let seconds = (now_ms - 10_000) as f64 / 1000.0 + BURST.as_secs_f64();
            prop_assert!(passed as f64 <= rate as f64 * seconds + 5.0 + 1.0);
        }
    }
}
