//! Counts what clients do in each keyspace that is limited.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::{Mutex, RwLock};

use crate::protocol::admission::{Cost, Meter, UsedUp};
use crate::protocol::system::SystemState;
use crate::types::{KeyspaceId, Moment};

#[derive(Default)]
pub(crate) struct Meters {
    by_keyspace: RwLock<BTreeMap<KeyspaceId, Arc<Mutex<Meter>>>>,
}

impl Meters {
    /// Takes over what the system group has decided. A meter whose limits stay goes on.
    pub(crate) fn follow(&self, state: &SystemState) {
        let mut meters = self.by_keyspace.write();
        let limited = state.keyspaces().filter(|keyspace| !keyspace.limits.is_none());
        *meters = limited
            .map(|keyspace| {
                let present = meters.get(&keyspace.id).cloned();
                let same = present.filter(|meter| meter.lock().limits() == keyspace.limits);
                let anew = || Arc::new(Mutex::new(Meter::new(keyspace.limits)));
                (keyspace.id, same.unwrap_or_else(anew))
            })
            .collect();
    }

    /// Lets a request through, and has the keyspace pay, unless that has used up what this node may
    /// do for it.
    pub(crate) fn admit(
        &self,
        keyspace: KeyspaceId,
        cost: Cost,
        now: impl Fn() -> Moment,
    ) -> Result<(), UsedUp> {
        match self.meter(keyspace) {
            Some(meter) => meter.lock().admit(cost, now()),
            None => Ok(()),
        }
    }

    /// Has a keyspace pay for what was done.
    pub(crate) fn charge(&self, keyspace: KeyspaceId, cost: Cost, now: impl Fn() -> Moment) {
        if let Some(meter) = self.meter(keyspace) {
            meter.lock().charge(cost, now());
        }
    }

    fn meter(&self, keyspace: KeyspaceId) -> Option<Arc<Mutex<Meter>>> {
        self.by_keyspace.read().get(&keyspace).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::system::keyspace::Mode;
    use crate::protocol::system::settings::LimitsAsked;
    use crate::protocol::system::{SystemCommand, samples};
    use crate::types::Merge;

    const ONE: Cost = Cost { operations: 1, bytes: 1 };
    const NOW: Moment = Moment(5_000_000);

    /// A state with these keyspaces, each with a limit on operations or none.
    fn limited(keyspaces: &[(&str, Option<u64>)]) -> SystemState {
        samples::decided(keyspaces.iter().map(|(name, operations_per_second)| {
            let operations_per_second = *operations_per_second;
            let bytes_per_second = None;
            SystemCommand::CreateKeyspace {
                name: (*name).to_owned(),
                mode: Mode::Quorum,
                merge: Merge::Lww,
                replication: None,
                limits: LimitsAsked { operations_per_second, bytes_per_second },
            }
        }))
    }

    fn passed(limits: &Meters, keyspace: u32) -> usize {
        let admit = |_: &i32| limits.admit(KeyspaceId(keyspace), ONE, || NOW).is_ok();
        (0..100).take_while(admit).count()
    }

    #[test]
    fn only_what_is_limited_is_held_back_and_only_while_it_is() {
        let limits = Meters::default();
        assert_eq!(passed(&limits, 1), 100);
        limits.follow(&limited(&[("a", Some(5)), ("b", None)]));
        let first = passed(&limits, 1);
        assert!((5..=6).contains(&first), "{first}");
        assert_eq!(passed(&limits, 2), 100);
        limits.follow(&limited(&[("a", Some(5)), ("b", Some(7))]));
        assert_eq!(passed(&limits, 1), 0, "what was used up stays so");
        limits.follow(&limited(&[("a", Some(20)), ("b", Some(7))]));
        assert!(passed(&limits, 1) >= 20, "other limits begin anew");
        limits.follow(&limited(&[("a", None), ("b", None)]));
        assert_eq!(passed(&limits, 1), 100);
    }
}
