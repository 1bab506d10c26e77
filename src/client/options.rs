//! The keyspace modes, consistency options and TTLs that requests can specify.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

/// The consistency model of a keyspace. It is fixed when the keyspace is created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Mode {
    /// Leaderless replication with tunable N, R and W.
    Quorum,
    /// Linearizable: each shard's replicas run Raft.
    Strong,
}

impl Mode {
    /// Returns the name used in the API and the CLI.
    pub fn name(self) -> &'static str {
        match self {
            Mode::Quorum => "quorum",
            Mode::Strong => "strong",
        }
    }

    /// Returns the mode with this name, if this version of the client knows it.
    pub fn named(name: &str) -> Option<Mode> {
        [Mode::Quorum, Mode::Strong].into_iter().find(|mode| mode.name() == name)
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// How many replicas must respond to a request in a quorum keyspace.
///
/// The local levels count only the replicas in the client's
/// [region](crate::ClientBuilder::region). In a cluster without regions, they equal `One` and
/// `Quorum`.
///
/// A level can be parsed from its name, ignoring case, and with `-` in place of `_`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Level {
    /// One replica.
    One,
    /// A majority of the key's replicas. A key has N replicas, or fewer while the cluster has fewer
    /// than N members.
    Quorum,
    /// All of the key's replicas.
    All,
    /// One replica in the local region.
    LocalOne,
    /// A majority of the key's replicas in the local region.
    LocalQuorum,
    /// A majority of the key's replicas in every region.
    EachQuorum,
}

impl Level {
    /// Returns whether only the replicas in the local region count toward this level.
    pub fn is_local(self) -> bool {
        matches!(self, Level::LocalOne | Level::LocalQuorum)
    }

    /// Returns the name used in the API and the CLI.
    pub fn name(self) -> &'static str {
        match self {
            Level::One => "one",
            Level::Quorum => "quorum",
            Level::All => "all",
            Level::LocalOne => "local_one",
            Level::LocalQuorum => "local_quorum",
            Level::EachQuorum => "each_quorum",
        }
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Level {
    type Err = ParseLevelError;

    fn from_str(text: &str) -> Result<Level, ParseLevelError> {
        use Level::{All, EachQuorum, LocalOne, LocalQuorum, One, Quorum};

        let name = text.replace('-', "_");
        [One, Quorum, All, LocalOne, LocalQuorum, EachQuorum]
            .into_iter()
            .find(|level| level.name().eq_ignore_ascii_case(&name))
            .ok_or_else(|| ParseLevelError { text: text.to_owned() })
    }
}

/// Error returned when a string is not the name of a [`Level`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid level {text:?}; use one, quorum, all, local_one, local_quorum or each_quorum")]
pub struct ParseLevelError {
    text: String,
}

/// The time to live (TTL) of a key. A [`Duration`] converts to [`Ttl::After`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Ttl {
    /// A write that creates or replaces the key uses the keyspace's default TTL, if it has one. Any
    /// other write keeps the key's expiry.
    #[default]
    Unspecified,
    /// The key never expires, even if the keyspace has a default TTL.
    Never,
    /// The key expires after this time, from 1 ms to ten years. The TTL starts when a node accepts
    /// the write, and is measured on that node's clock.
    After(Duration),
}

impl Ttl {
    /// Returns the value of a request's `ttl_ms` field.
    pub(crate) fn milliseconds(self) -> Option<u64> {
        match self {
            Ttl::Unspecified | Ttl::Never => None,
            Ttl::After(ttl) => Some(u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX)),
        }
    }
}

impl From<Duration> for Ttl {
    fn from(ttl: Duration) -> Ttl {
        Ttl::After(ttl)
    }
}

/// The consistency of a read from a strong keyspace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Consistency {
    /// The read sees every write that was acknowledged before it started. The leader confirms its
    /// leadership with a quorum.
    #[default]
    Linearizable,
    /// Linearizable as long as clock drift is bounded. The leader relies on its lease instead of
    /// contacting a quorum.
    Lease,
    /// The read sees every write that was committed at least `max_staleness` ago. Any replica can
    /// serve the read if its state is known to be no older than that.
    Stale {
        /// The maximum age of the state that is read.
        max_staleness: Duration,
    },
}
