//! Admission of work on a node that has much to do: background work yields first, the least urgent
//! before the rest, and clients last of all.
//!
//! A node is as full as the fullest of its bounded parts: the queue before its log, the tables that
//! wait for the engine, and the requests that it coordinates. Each class of background work has a
//! ceiling of its own, and begins only while the node is less full than that. So a node that
//! repairs others, or is being repaired, does not first refuse the clients that wait for it.
//! Clients are refused only where a bound itself is reached; that is not decided here.
//!
//! Limits of one keyspace on a node: the system group decides them, and a [`Throttle`] keeps each.
//!
//! A request passes when neither limit is used up, and is paid for at that moment. A large one may
//! overdraw; later ones then wait until that is paid off. The size of a read's answer is known, and
//! paid for, when the answer is there. So the rates hold in the long run, and no request is too
//! large for ever.

use std::time::Duration;

use crate::protocol::message::Class;
use crate::protocol::pace::Throttle;
use crate::protocol::system::settings::KeyspaceLimits;
use crate::types::Moment;

/// How much there is of something, and how much there may be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Share {
    pub(crate) used: usize,
    pub(crate) max: usize,
}

impl Share {
    /// In percent, rounded up; 100 when nothing may be.
    fn percent(self) -> usize {
        match self.max {
            0 => 100,
            max => self.used.saturating_mul(100).div_ceil(max),
        }
    }
}

/// The work that a node has to do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Load {
    /// Bytes in the queue before the log.
    pub(crate) log_queue: Share,
    /// Bytes of tables beyond those that are there in ordinary operation.
    pub(crate) tables: Share,
    pub(crate) requests: Share,
}

impl Load {
    /// How full the node is, in percent: as full as the fullest part.
    pub(crate) fn percent(&self) -> usize {
        let parts = [self.log_queue, self.tables, self.requests];
        parts.into_iter().map(Share::percent).max().unwrap_or(0)
    }
}

/// Whether work of a class may begin on a node with that load; only the bounds stop clients.
///
/// Repairs behind an answer save later readers a repair before theirs, so they go on longest. Hints
/// and rows for other nodes can wait for hours, and would fill what is left; comparing replicas is
/// work for idle nodes.
pub(crate) fn admits(class: Class, load: &Load) -> bool {
    let ceiling_percent = match class {
        Class::Client => return true,
        Class::Repair => 75,
        Class::Hint => 50,
        Class::Transfer => 40,
        Class::AntiEntropy => 25,
    };
    load.percent() < ceiling_percent
}

/// After a pause, as much passes at once as the rate allows in this time: limits are told in
/// seconds, and so somebody who sends a second's worth at once is within them.
const BURST: Duration = Duration::from_secs(1);

/// The name of the limit on operations, in requests and errors.
pub(crate) const OPERATIONS: &str = "limit_operations_per_second";

pub(crate) const BYTES: &str = "limit_bytes_per_second";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Cost {
    /// Keys that are read or written.
    pub(crate) operations: u64,
    /// Bytes of keys and values.
    pub(crate) bytes: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct UsedUp {
    pub(crate) limit: &'static str,
    pub(crate) max: u64,
    /// The cost of the refused request, in the limit's unit.
    pub(crate) sent: u64,
    pub(crate) retry_after: Duration,
}

/// One limit, and how far it is used up.
#[derive(Clone, Debug)]
struct Limit {
    name: &'static str,
    max: u64,
    throttle: Throttle,
    /// A request's cost in the limit's unit.
    part: fn(Cost) -> u64,
}

/// The meter of one keyspace on one node.
#[derive(Clone, Debug)]
pub(crate) struct Meter {
    limits: KeyspaceLimits,
    kept: Vec<Limit>,
}

impl Meter {
    pub(crate) fn new(limits: KeyspaceLimits) -> Meter {
        let limit = |name, max: Option<u64>, part: fn(Cost) -> u64| {
            max.map(|max| Limit { name, max, throttle: Throttle::new(max, BURST), part })
        };
        let operations = limit(OPERATIONS, limits.operations_per_second, |cost| cost.operations);
        let bytes = limit(BYTES, limits.bytes_per_second, |cost| cost.bytes);
        Meter { limits, kept: operations.into_iter().chain(bytes).collect() }
    }

    pub(crate) fn limits(&self) -> KeyspaceLimits {
        self.limits
    }

    /// Lets a request through and has it pay, or does neither.
    ///
    /// # Errors
    /// [`UsedUp`] naming the limit; of two, the one that is used up for longer.
    pub(crate) fn admit(&mut self, cost: Cost, now: Moment) -> Result<(), UsedUp> {
        let used_up = self.kept.iter().filter(|limit| !limit.throttle.is_ready(now));
        let refusals = used_up.map(|limit| UsedUp {
            limit: limit.name,
            max: limit.max,
            sent: (limit.part)(cost),
            retry_after: limit.throttle.ready_at().since(now),
        });
        if let Some(refused) = refusals.max_by_key(|it| it.retry_after) {
            return Err(refused);
        }
        self.charge(cost, now);
        Ok(())
    }

    /// Has a request pay for what it came to.
    pub(crate) fn charge(&mut self, cost: Cost, now: Moment) {
        for limit in &mut self.kept {
            limit.throttle.take((limit.part)(cost), now);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn share() -> impl Strategy<Value = Share> {
        (0_usize..200, 0_usize..100).prop_map(|(used, max)| Share { used, max })
    }

    fn load() -> impl Strategy<Value = Load> {
        (share(), share(), share()).prop_map(|(log_queue, tables, requests)| Load {
            log_queue,
            tables,
            requests,
        })
    }

    fn admitted(load: &Load) -> Vec<Class> {
        Class::ALL.into_iter().filter(|class| admits(*class, load)).collect()
    }

    #[test]
    fn classes_yield_one_after_another_and_clients_never() {
        let cases =
            [(0, 5), (24, 5), (25, 4), (39, 4), (40, 3), (50, 2), (74, 2), (75, 1), (100, 1)];
        for (used, count) in cases {
            let full = Share { used, max: 100 };
            let empty = Share { used: 0, max: 100 };
            for parts in [[full, empty, empty], [empty, full, empty], [empty, empty, full]] {
                let [log_queue, tables, requests] = parts;
                let load = Load { log_queue, tables, requests };
                assert_eq!(admitted(&load), Class::ALL[..count], "{load:?}");
            }
        }
    }

    proptest! {
        /// Nobody is let in while somebody more urgent is not.
        #[test]
        fn the_more_urgent_goes_on_longer(load in load()) {
            let admitted = admitted(&load);
            prop_assert_eq!(&Class::ALL[..admitted.len()], &admitted[..]);
            prop_assert!(admitted.contains(&Class::Client));
        }

        /// More to do never lets anybody in.
        #[test]
        fn more_load_admits_no_more(load in load(), more in 0_usize..200) {
            let used = load.requests.used + more;
            let heavier = Load { requests: Share { used, ..load.requests }, ..load };
            prop_assert!(admitted(&heavier).len() <= admitted(&load).len());
        }
    }
}

#[cfg(test)]
mod meter_tests {
    use proptest::prelude::*;

    use super::*;

    fn meter(operations: Option<u64>, bytes: Option<u64>) -> Meter {
        Meter::new(KeyspaceLimits { operations_per_second: operations, bytes_per_second: bytes })
    }

    fn cost(operations: u64, bytes: u64) -> Cost {
        Cost { operations, bytes }
    }

    fn ms(ms: u64) -> Moment {
        Moment(ms * 1000)
    }

    /// Long enough after the beginning for a burst to have gathered.
    const START: Moment = Moment(10_000_000);

    #[test]
    fn a_second_of_operations_passes_at_once_and_the_next_is_told_when_to_come() {
        let mut meter = meter(Some(10), None);
        let passed = (0..50).take_while(|_| meter.admit(cost(1, 999), START).is_ok()).count();
        assert!((10..=11).contains(&passed), "{passed}");
        let refused = meter.admit(cost(1, 999), START).expect_err("used up");
        assert_eq!((refused.limit, refused.max, refused.sent), (OPERATIONS, 10, 1));
        assert!(refused.retry_after <= Duration::from_millis(100), "{refused:?}");
        let then = START + refused.retry_after;
        assert_eq!(meter.admit(cost(1, 999), then), Ok(()), "the wait was long enough");
    }

    #[test]
    fn what_is_refused_does_not_pay() {
        let mut meter = meter(Some(1), Some(100));
        assert_eq!(meter.admit(cost(1, 1000), START), Ok(()), "more than a second of bytes");
        let first = meter.admit(cost(1, 1), START).expect_err("overdrawn");
        assert_eq!((first.limit, first.max, first.sent), (BYTES, 100, 1));
        for _ in 0..100 {
            assert_eq!(meter.admit(cost(1, 1), START), Err(first));
        }
        assert_eq!(meter.admit(cost(1, 1), START + first.retry_after), Ok(()));
    }

    #[test]
    fn what_a_read_brings_is_paid_afterwards() {
        let mut meter = meter(None, Some(1000));
        assert_eq!(meter.admit(cost(1, 3), START), Ok(()));
        meter.charge(cost(0, 5000), START);
        let refused = meter.admit(cost(1, 3), START).expect_err("overdrawn");
        assert!(refused.retry_after >= Duration::from_secs(4), "{refused:?}");
    }

    #[test]
    fn without_limits_everything_passes() {
        let mut meter = meter(None, None);
        assert!((0..1000).all(|_| meter.admit(cost(u64::MAX, u64::MAX), START).is_ok()));
    }

    proptest! {
        /// The rate holds from any moment on, but for one burst and one last overdraft.
        #[test]
        fn no_more_passes_than_the_limit(
            rate in 1_u64..2_000,
            steps in proptest::collection::vec((0_u64..200, 1_u64..5), 1..200),
        ) {
            let mut meter = meter(Some(rate), None);
            let mut now_ms = 10_000;
            let mut passed = 0;
            for (after_ms, operations) in steps {
                now_ms += after_ms;
                if meter.admit(cost(operations, 0), ms(now_ms)).is_ok() {
                    passed += operations;
                }
            }
            let seconds = (now_ms - 10_000) as f64 / 1000.0 + BURST.as_secs_f64();
            prop_assert!(passed as f64 <= rate as f64 * seconds + 5.0 + 1.0);
        }
    }
}
