//! Settings of a cluster or a keyspace: its id, its partitions, its replication.
//!
//! Limits of a keyspace on each node: operations and bytes in a second.
//!
//! The system group decides the numbers. Every node applies them to the requests that it
//! coordinates itself, without asking the others. So a cluster of five nodes allows five times as
//! much, if its clients spread their load.
//!
//! N, R and W of a keyspace, by layout: its partitions change to another N one by one.

use serde::{Deserialize, Serialize};

use crate::protocol::membership::Member;
use crate::protocol::quorum::level::majority;
use crate::protocol::ring::VNODES_MAX;
use crate::protocol::system::refusal::{SystemRefusal, rule};
use crate::types::ClusterId;

/// Bytes of a node's name or zone: they are gossiped, and gossip fits in one datagram.
pub const LABEL_BYTES_MAX: usize = 64;

/// N, R and W of a keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Replication {
    /// N: replicas of every key.
    pub factor: u32,
    /// R: replicas that answer a read by default.
    pub read_quorum: u32,
    /// W: replicas that acknowledge a write by default.
    pub write_quorum: u32,
}

impl Replication {
    /// The largest N: beyond this a write costs more than any quorum gains.
    pub const FACTOR_MAX: u32 = 15;

    /// N replicas of which a majority reads and writes.
    pub fn majority_of(factor: u32) -> Self {
        let majority = majority(factor);
        Replication { factor, read_quorum: majority, write_quorum: majority }
    }

    /// Whether a read may miss the newest acknowledged write: R + W does not exceed N.
    pub fn is_weak(&self) -> bool {
        self.read_quorum + self.write_quorum <= self.factor
    }
}

impl Default for Replication {
    fn default() -> Self {
        Replication { factor: 3, read_quorum: 2, write_quorum: 2 }
    }
}

/// The settings that the founder fixes and that every joining node takes over.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSettings {
    /// The cluster.
    pub cluster_id: ClusterId,
    /// Q.
    pub partitions: u32,
    /// N, R and W of the default keyspace.
    pub replication: Replication,
}

/// The limits of a keyspace, for each node; what is absent is not limited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyspaceLimits {
    /// Reads and writes of one key each, in a second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operations_per_second: Option<u64>,
    /// Bytes of keys and values that are read and written, in a second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes_per_second: Option<u64>,
}

impl KeyspaceLimits {
    /// Whether anything is limited.
    pub fn is_none(&self) -> bool {
        *self == KeyspaceLimits::default()
    }
}

/// Limits as far as a request names them; 0 lifts a limit, what is absent stays as it is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LimitsAsked {
    /// See [`KeyspaceLimits::operations_per_second`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operations_per_second: Option<u64>,
    /// See [`KeyspaceLimits::bytes_per_second`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes_per_second: Option<u64>,
}

impl LimitsAsked {
    /// The limits of a keyspace that has `present`.
    pub fn over(self, present: KeyspaceLimits) -> KeyspaceLimits {
        let over = |asked: Option<u64>, present| match asked {
            None => present,
            Some(0) => None,
            Some(limit) => Some(limit),
        };
        KeyspaceLimits {
            operations_per_second: over(self.operations_per_second, present.operations_per_second),
            bytes_per_second: over(self.bytes_per_second, present.bytes_per_second),
        }
    }
}

/// The replication of a keyspace before its N was changed, as long as partitions follow it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Before {
    /// Layouts below this one are of the old N.
    pub layout: LayoutId,
    /// N, R and W on those.
    pub replication: Replication,
}

/// A setting of a keyspace that goes over layout by layout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ByLayout<T> {
    /// The value that is to hold everywhere.
    pub now: T,
    /// The value before, which holds on layouts below this one.
    pub before: Option<(LayoutId, T)>,
}

/// N, R and W of a keyspace, by layout.
pub type Spread = ByLayout<Replication>;

/// N of a keyspace, by layout.
pub type Factors = ByLayout<u32>;

impl<T: Copy> ByLayout<T> {
    /// The value on a layout.
    pub fn on(&self, layout: LayoutId) -> T {
        match self.before {
            Some((first, before)) if layout < first => before,
            _ => self.now,
        }
    }
}

impl Spread {
    /// N alone.
    pub fn factors(&self) -> Factors {
        let before = self.before.map(|(first, before)| (first, before.factor));
        Factors { now: self.now.factor, before }
    }
}

/// A layout's number; later ones are higher.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct LayoutId(pub u64);

/// Checks what a node says of itself, as far as the ring and the operators depend on it.
pub(super) fn check_member(member: &Member) -> Result<(), SystemRefusal> {
    check_label("name", &member.name)?;
    rule(!member.name.is_empty(), "name", "", "a member needs a name")?;
    check_label("zone", &member.zone)?;
    let vnodes = (1..=VNODES_MAX).contains(&member.vnodes);
    rule(vnodes, "vnodes", member.vnodes, format!("it must be from 1 to {VNODES_MAX}"))
}

fn check_label(field: &str, text: &str) -> Result<(), SystemRefusal> {
    let plain = |c: char| !c.is_whitespace() && !c.is_control() && c != ',';
    let allowed = text.len() <= LABEL_BYTES_MAX && text.chars().all(plain);
    let right = format!("it must have at most {LABEL_BYTES_MAX} bytes without spaces or commas");
    rule(allowed, field, format!("{text:?}"), right)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_named_changes_nothing_lifts_and_what_is_absent_stays() {
        let present =
            KeyspaceLimits { operations_per_second: Some(10), bytes_per_second: Some(20) };
        let over = |operations_per_second, bytes_per_second| {
            let limits = LimitsAsked { operations_per_second, bytes_per_second }.over(present);
            (limits.operations_per_second, limits.bytes_per_second)
        };
        assert_eq!(over(None, None), (Some(10), Some(20)));
        assert_eq!(over(Some(5), None), (Some(5), Some(20)));
        assert_eq!(over(Some(0), Some(7)), (None, Some(7)));
        assert_eq!(over(Some(0), Some(0)), (None, None));
    }

    #[test]
    fn limits_of_before_there_were_any_are_read() {
        assert!(serde_json::from_str::<KeyspaceLimits>("{}").is_ok_and(|limits| limits.is_none()));
        assert_eq!(serde_json::to_string(&KeyspaceLimits::default()).unwrap(), "{}");
    }
}

#[cfg(test)]
mod spread_tests {
    use super::*;

    #[test]
    fn layouts_from_before_the_change_keep_what_they_had() {
        let old = Replication::majority_of(3);
        let new = Replication::majority_of(5);
        let before = Some((LayoutId(4), old));
        let spread = Spread { now: new, before };
        for (layout, expected) in [(1, old), (3, old), (4, new), (5, new)] {
            assert_eq!(spread.on(LayoutId(layout)), expected);
            assert_eq!(spread.factors().on(LayoutId(layout)), expected.factor);
        }
        let even = Spread { now: old, before: None };
        assert_eq!((even.on(LayoutId(0)), even.factors().on(LayoutId(9))), (old, 3));
    }
}
