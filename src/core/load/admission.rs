//! Admission control for background work.
//!
//! A node's load is the highest utilization among its bounded resources: the WAL queue, the
//! memtables waiting to be flushed, and the requests that it coordinates. Each class of background
//! work has a load ceiling and starts only below it. Less urgent classes have lower ceilings, so a
//! node sheds background work such as repair before it rejects client requests. Client requests are
//! rejected only when a resource reaches its limit, which is checked elsewhere.

/// The priority of a message. Earlier variants are served first. The discriminants are part of
/// the peer protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum TrafficClass {
    /// Client requests and Raft messages.
    Client,
    /// Read repair, which runs after the client has its response.
    Repair,
    /// Hinted handoff.
    Hint,
    /// Partition transfers and Raft snapshots.
    Transfer,
    /// Anti-entropy between replicas.
    AntiEntropy,
}

names!(TrafficClass:
    Client = "client", Repair = "repair", Hint = "hint", Transfer = "transfer",
    AntiEntropy = "anti_entropy");

/// The usage and the capacity of a bounded resource.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Utilization {
    /// The amount in use, in the resource's own unit (bytes or requests).
    pub used: usize,
    /// The capacity, in the same unit as `used`. A resource with zero capacity counts as full.
    pub max: usize,
}

impl Utilization {
    /// Returns the utilization in percent, rounded up. Returns 100 if the capacity is zero.
    fn percent(self) -> usize {
        match self.max {
            0 => 100,
            max => self.used.saturating_mul(100).div_ceil(max),
        }
    }
}

/// The utilization of a node's bounded resources.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeLoad {
    /// The bytes queued for the WAL.
    pub wal_queue: Utilization,
    /// The backlog of memtable flushes: the number of bytes by which the memtables exceed their
    /// normal total size.
    pub memtables: Utilization,
    /// The in-flight client requests that this node coordinates.
    pub requests: Utilization,
}

impl NodeLoad {
    /// Returns the node's load: the highest utilization of any resource, in percent.
    pub fn percent(&self) -> usize {
        let parts = [self.wal_queue, self.memtables, self.requests];
        parts.into_iter().map(Utilization::percent).max().unwrap_or(0)
    }
}

/// Returns whether work of the given traffic class may start at this load. Client requests are
/// always admitted. A background class is admitted only while the load is below that class's
/// ceiling.
///
/// Background read repair has the highest ceiling, because without it a later read would have to
/// wait for the same repair. Hint delivery and partition transfers have lower ceilings, because
/// they can wait for hours and would otherwise use all remaining capacity. Anti-entropy runs only
/// on mostly idle nodes.
pub fn is_admitted_at_load(class: TrafficClass, load: &NodeLoad) -> bool {
    let ceiling_percent = match class {
        TrafficClass::Client => return true,
        TrafficClass::Repair => 75,
        TrafficClass::Hint => 50,
        TrafficClass::Transfer => 40,
        TrafficClass::AntiEntropy => 25,
    };
    load.percent() < ceiling_percent
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn any_utilization() -> impl Strategy<Value = Utilization> {
        (0_usize..200, 0_usize..100).prop_map(|(used, max)| Utilization { used, max })
    }

    fn any_load() -> impl Strategy<Value = NodeLoad> {
        (any_utilization(), any_utilization(), any_utilization()).prop_map(
            |(wal_queue, memtables, requests)| NodeLoad { wal_queue, memtables, requests },
        )
    }

    fn admitted_classes(load: &NodeLoad) -> Vec<TrafficClass> {
        TrafficClass::ALL.into_iter().filter(|class| is_admitted_at_load(*class, load)).collect()
    }

    #[test]
    fn background_traffic_classes_are_shed_in_order_as_load_rises() {
        let cases =
            [(0, 5), (24, 5), (25, 4), (39, 4), (40, 3), (50, 2), (74, 2), (75, 1), (100, 1)];
        for (used, count) in cases {
            let full = Utilization { used, max: 100 };
            let empty = Utilization { used: 0, max: 100 };
            for parts in [[full, empty, empty], [empty, full, empty], [empty, empty, full]] {
                let [wal_queue, memtables, requests] = parts;
                let load = NodeLoad { wal_queue, memtables, requests };
                assert_eq!(admitted_classes(&load), TrafficClass::ALL[..count], "{load:?}");
            }
        }
    }

    proptest! {
        /// If a traffic class is admitted at some load, then every more urgent class is also
        /// admitted.
        #[test]
        fn urgent_classes_are_shed_last(load in any_load()) {
            let admitted = admitted_classes(&load);
            prop_assert_eq!(&TrafficClass::ALL[..admitted.len()], &admitted[..]);
            prop_assert!(admitted.contains(&TrafficClass::Client));
        }

        /// Increasing a node's load never increases the number of traffic classes that are
        /// admitted.
        #[test]
        fn higher_load_never_admits_more_classes(load in any_load(), more in 0_usize..200) {
            let used = load.requests.used + more;
            let heavier = NodeLoad { requests: Utilization { used, ..load.requests }, ..load };
            prop_assert!(admitted_classes(&heavier).len() <= admitted_classes(&load).len());
        }
    }
}
