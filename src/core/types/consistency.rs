//! Read consistency levels for strong keyspaces.

use std::time::Duration;

/// The consistency of a read from a strong keyspace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Consistency {
    /// The read sees every write that was acknowledged before it started. The leader confirms its
    /// leadership with a quorum (ReadIndex; Ongaro 2014, section 6.4).
    #[default]
    Linearizable,
    /// Linearizable as long as clock drift is bounded. The leader relies on its lease instead of
    /// contacting a quorum (Ongaro 2014, section 6.4.1).
    Lease,
    /// The read sees every write that was committed at least `max_staleness` ago. Any replica can
    /// serve the read if its state is known to be no older than that.
    Stale {
        /// The maximum age of the state that is read.
        max_staleness: Duration,
    },
}

impl Consistency {
    /// Returns the name used in the API and the CLI.
    pub fn name(self) -> &'static str {
        match self {
            Consistency::Linearizable => "linearizable",
            Consistency::Lease => "lease",
            Consistency::Stale { .. } => "stale",
        }
    }
}
