//! Per-keyspace rate limiting of client requests.

use std::collections::BTreeMap;

use coterie_core::cluster::system::SystemState;
use coterie_core::load::keyspace_rates::{KeyspaceRateLimiter, RateLimitExceeded, RequestCost};
use coterie_core::types::{KeyspaceId, Moment};
use parking_lot::{Mutex, RwLock};

/// What a request is charged to. Each allowance has the keyspace's full rates.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Allowance {
    Requests,
    /// With a shared allowance, a `PrepareWrite` could take what its write needs, on every attempt.
    Preparations,
}

/// The rate limiters of one keyspace, one for each [`Allowance`].
struct Allowances {
    requests: KeyspaceRateLimiter,
    preparations: KeyspaceRateLimiter,
}

/// The rate limiters of all keyspaces that have limits.
#[derive(Default)]
pub(crate) struct KeyspaceRateLimiters {
    by_keyspace: RwLock<BTreeMap<KeyspaceId, Mutex<Allowances>>>,
}

impl KeyspaceRateLimiters {
    /// Applies the keyspace rate limits in `state`. If a keyspace's limits are unchanged, its rate
    /// limiter is kept, along with the usage it has recorded.
    pub(crate) fn update_limits(&self, state: &SystemState) {
        let mut meters = self.by_keyspace.write();
        let mut previous = std::mem::take(&mut *meters);
        for keyspace in state.keyspaces().filter(|keyspace| keyspace.limits.has_rate_limit()) {
            let existing = previous.remove(&keyspace.id);
            let unchanged =
                existing.filter(|meter| meter.lock().requests.limits() == keyspace.limits);
            let limiter = || KeyspaceRateLimiter::new(keyspace.limits);
            let new_meter =
                || Mutex::new(Allowances { requests: limiter(), preparations: limiter() });
            meters.insert(keyspace.id, unchanged.unwrap_or_else(new_meter));
        }
    }

    /// Charges a request to the keyspace's rate limit, or rejects it if the limit on this node is
    /// exhausted.
    pub(crate) fn try_admit_request(
        &self,
        keyspace: KeyspaceId,
        allowance: Allowance,
        cost: RequestCost,
        now: impl Fn() -> Moment,
    ) -> Result<(), RateLimitExceeded> {
        let meters = self.by_keyspace.read();
        let Some(mut meter) = meters.get(&keyspace).map(Mutex::lock) else { return Ok(()) };
        let now = now();
        match allowance {
            Allowance::Requests => meter.requests.try_admit_request(cost, now),
            Allowance::Preparations => {
                // Prepare no write that would be rejected.
                meter.requests.try_admit_request(RequestCost { operations: 0, bytes: 0 }, now)?;
                meter.preparations.try_admit_request(cost, now)
            }
        }
    }

    /// Charges work that has already been done to the keyspace's rate limit, even if the limit is
    /// exhausted.
    pub(crate) fn charge_completed_work(
        &self,
        keyspace: KeyspaceId,
        cost: RequestCost,
        now: impl Fn() -> Moment,
    ) {
        if let Some(meter) = self.by_keyspace.read().get(&keyspace) {
            meter.lock().requests.charge_unconditionally(cost, now());
        }
    }
}

#[cfg(test)]
mod tests {
    use coterie_core::cluster::system::keyspace::{KeyspaceOptions, Mode};
    use coterie_core::cluster::system::{SystemCommand, fixtures};
    use coterie_core::load::limits::LimitOptions;
    use coterie_core::types::MergeStrategy;

    use super::*;

    const UNIT_COST: RequestCost = RequestCost { operations: 1, bytes: 1 };
    const NOW: Moment = Moment(5_000_000);

    /// Builds a state with these keyspaces, each with an optional limit on operations per second.
    fn state_with_limits(keyspaces: &[(&str, Option<u64>)]) -> SystemState {
        fixtures::state_after_commands(keyspaces.iter().map(|(name, operations_per_second)| {
            let operations_per_second = *operations_per_second;
            SystemCommand::CreateKeyspace {
                shards: None,
                name: (*name).to_owned(),
                mode: Mode::Quorum,
                merge: MergeStrategy::Lww,
                options: KeyspaceOptions {
                    limits: LimitOptions { operations_per_second, ..Default::default() },
                    ..Default::default()
                },
            }
        }))
    }

    fn count_admitted_requests(meters: &KeyspaceRateLimiters, keyspace: u32) -> usize {
        count_admitted(meters, KeyspaceId(keyspace), Allowance::Requests)
    }

    fn count_admitted(
        meters: &KeyspaceRateLimiters,
        id: KeyspaceId,
        allowance: Allowance,
    ) -> usize {
        let admit = |_: &i32| meters.try_admit_request(id, allowance, UNIT_COST, || NOW).is_ok();
        (0..100).take_while(admit).count()
    }

    #[test]
    fn preparations_are_limited_without_taking_the_allowance_of_their_writes() {
        let meters = KeyspaceRateLimiters::default();
        meters.update_limits(&state_with_limits(&[("a", Some(5)), ("b", Some(5))]));
        let prepared = count_admitted(&meters, KeyspaceId(1), Allowance::Preparations);
        assert!((5..=6).contains(&prepared), "{prepared}");
        assert_eq!(count_admitted_requests(&meters, 1), prepared);
        assert_eq!(count_admitted_requests(&meters, 2), prepared);
        assert_eq!(count_admitted(&meters, KeyspaceId(2), Allowance::Preparations), 0);
    }

    #[test]
    fn keyspace_is_throttled_only_while_it_has_a_limit() {
        let meters = KeyspaceRateLimiters::default();
        assert_eq!(count_admitted_requests(&meters, 1), 100);
        meters.update_limits(&state_with_limits(&[("a", Some(5)), ("b", None)]));
        let first = count_admitted_requests(&meters, 1);
        assert!((5..=6).contains(&first), "{first}");
        assert_eq!(count_admitted_requests(&meters, 2), 100);
        meters.update_limits(&state_with_limits(&[("a", Some(5)), ("b", Some(7))]));
        assert_eq!(
            count_admitted_requests(&meters, 1),
            0,
            "unchanged limits should keep their usage"
        );
        meters.update_limits(&state_with_limits(&[("a", Some(20)), ("b", Some(7))]));
        assert!(count_admitted_requests(&meters, 1) >= 20, "changed limits should reset the meter");
        meters.update_limits(&state_with_limits(&[("a", None), ("b", None)]));
        assert_eq!(count_admitted_requests(&meters, 1), 100);
    }
}
