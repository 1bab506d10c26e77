//! Consistency levels of quorum keyspaces, and the quorum sizes that they stand for.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// A named quorum size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Level {
    /// One replica.
    One,
    /// A majority of the key's replicas. A key has N replicas, or fewer while the cluster has fewer
    /// than N members.
    Quorum,
    /// All of the key's replicas: N, or fewer while the cluster has fewer than N members.
    All,
    /// One replica in the coordinator's region.
    LocalOne,
    /// A majority of the key's replicas in the coordinator's region.
    LocalQuorum,
    /// A majority of the key's replicas in every region that has replicas of the key.
    EachQuorum,
}

names!(
    Level: One = "one",
    Quorum = "quorum",
    All = "all",
    LocalOne = "local_one",
    LocalQuorum = "local_quorum",
    EachQuorum = "each_quorum"
);

impl Level {
    /// Returns the number of responses that this level requires from `replicas` replicas.
    ///
    /// For the levels that count replicas by region, `replicas` is the number in one region.
    pub fn required_responses(self, replicas: u32) -> u32 {
        match self {
            Level::One | Level::LocalOne => 1,
            Level::Quorum | Level::LocalQuorum | Level::EachQuorum => majority_size(replicas),
            Level::All => replicas,
        }
    }

    /// Returns whether only the replicas in the coordinator's region count toward this level.
    pub fn is_local(self) -> bool {
        matches!(self, Level::LocalOne | Level::LocalQuorum)
    }
}

/// Returns the size of a majority of `replicas` nodes: the smallest size at which any two subsets
/// of those nodes overlap.
pub fn majority_size(replicas: u32) -> u32 {
    replicas / 2 + 1
}

/// Error returned when a string is not the name of a [`Level`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid level {text:?}; use one, quorum, all, local_one, local_quorum or each_quorum")]
pub struct ParseLevelError {
    text: String,
}

impl FromStr for Level {
    type Err = ParseLevelError;

    fn from_str(text: &str) -> Result<Self, ParseLevelError> {
        Level::named(&text.to_ascii_lowercase().replace('-', "_"))
            .ok_or_else(|| ParseLevelError { text: text.to_owned() })
    }
}

/// Returns the quorum size for a request that specifies none.
///
/// This is normally `default`, the keyspace's configured quorum size. If the cluster is so small
/// that a key has fewer `replicas` than the replication `factor`, it is a majority of those
/// replicas instead.
pub fn default_quorum_size(default: u32, factor: u32, replicas: u32) -> u32 {
    if replicas < factor { majority_size(replicas) } else { default }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn level_maps_to_required_replica_count() {
        for (replicas, quorum) in [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3), (6, 4), (7, 4)] {
            assert_eq!(Level::One.required_responses(replicas), 1);
            assert_eq!(Level::Quorum.required_responses(replicas), quorum);
            assert_eq!(Level::All.required_responses(replicas), replicas);
        }
    }

    #[test]
    fn majority_is_smallest_overlapping_size() {
        for replicas in 1..=32 {
            assert!(2 * majority_size(replicas) > replicas);
            assert!(2 * (majority_size(replicas) - 1) <= replicas);
        }
    }

    #[test]
    fn level_parses_case_insensitively() {
        for level in Level::ALL {
            assert_eq!(level.name().replace('_', "-").parse(), Ok(level));
            assert_eq!(level.to_string().parse(), Ok(level));
            assert_eq!(level.to_string().to_uppercase().parse(), Ok(level));
        }
    }

    #[test]
    fn parse_error_names_unknown_level() {
        let error = "two".parse::<Level>().err();
        assert!(error.is_some_and(|error| error.to_string().contains("\"two\"")));
    }

    #[test]
    fn default_quorum_is_majority_if_replicas_are_fewer_than_replication_factor() {
        let effective = |replicas| default_quorum_size(2, 3, replicas);
        assert_eq!([1, 2, 3].map(effective), [1, 2, 2]);
        assert_eq!([4, 5].map(|replicas| default_quorum_size(1, 5, replicas)), [3, 1]);
    }
}
