//! The sans-I/O core of Coterie: its domain types and protocol state machines.
//!
//! # How it works
//!
//! The protocols are state machines. Each takes messages and the current time as arguments, and
//! returns values that describe what to do next: messages to send, records to persist and timers to
//! set. The drivers in `coterie-node` perform those actions and report the results back.
//!
//! No code in this crate performs I/O, reads a clock, uses a nondeterministic random source, spawns
//! a task, is `async`, or iterates over a `HashMap`. The same inputs therefore always produce the
//! same outputs. Unit tests need no runtime, and the simulation can reproduce any failure from its
//! seed.
//!
//! # Main modules
//!
//! * Shared types: [`types`] has identifiers, versions and records, [`kv`] has client requests and
//!   errors, and [`message`] has the messages between nodes.
//! * Placement: [`ring`] maps keys to partitions and partitions to nodes.
//! * Quorum keyspaces: [`quorum`] coordinates reads and writes, [`hlc`] timestamps them, and
//!   [`version`] resolves conflicts. [`hints`], [`merkle`] and [`exchange`] repair replicas, and
//!   [`reaping`] decides when tombstones may be removed.
//! * Strong keyspaces: [`raft`] is the consensus algorithm, [`group`] is the state machine that it
//!   replicates, and [`watch`] streams the changes. A [`procedure`] runs at a shard's leader, and
//!   can store a [`collection`] of elements under one key.
//! * Cluster metadata: [`system`] is the state machine of the system group, which owns
//!   [`membership`], keyspaces and [`access`] control.
//! * Load control: [`admission`], [`pacing`] and [`rate_limit`].
//!
//! # Features
//!
//! `testing` adds fixtures for the tests of other crates, and the `planted` module. A [`plant!`]
//! statement marks where a test can inject a deliberate bug. Without the feature it expands to
//! nothing, so readers of the production logic can skip it.

/// Implements `ALL`, `name`, `named` and `Display` for an enum, from the names used in the API and
/// the CLI.
#[macro_export]
macro_rules! names {
    ($Enum:ident: $($Variant:ident = $name:literal),+) => {
        impl $Enum {
            /// All variants, in order.
            pub const ALL: [$Enum; [$($name),+].len()] = [$($Enum::$Variant),+];

            /// Returns the name used in the API and the CLI.
            pub fn name(self) -> &'static str {
                match self {
                    $($Enum::$Variant => $name,)+
                }
            }

            /// Returns the variant with this name, if there is one.
            pub fn named(name: &str) -> Option<$Enum> {
                Self::ALL.into_iter().find(|variant| variant.name() == name)
            }
        }

        impl std::fmt::Display for $Enum {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(self.name())
            }
        }
    };
}

pub mod cluster;
#[cfg(feature = "testing")]
pub mod fuzzing;
pub mod kv;
pub mod listing;
pub mod load;
pub mod message;
#[cfg(any(test, feature = "testing"))]
pub mod planted;
pub mod quorum;
pub mod raft;
pub mod ring;
pub mod shard;
pub mod time;
pub mod types;
pub mod version;

pub use coterie_primitives::rng;

/// Marks where a test can inject a planted bug. Expands to nothing, because the `testing` feature
/// is disabled. The `planted` module has the definition that tests use.
#[cfg(not(any(test, feature = "testing")))]
#[macro_export]
macro_rules! plant {
    ($($bug:tt)+) => {};
}
