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
//! # Modules
//!
//! Each module imports only the modules that precede it in this table.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`codec`] | The binary encoding |
//! | [`text`] | Escaping for terminals, and quoting for shells |
//! | [`types`] | Identifiers, versions, records and consistency levels |
//! | [`time`] | The hybrid logical clock, clock skew and TTLs |
//! | [`listing`] | Key ranges, pages and cursors |
//! | [`ring`] | The mapping of keys to partitions, and of partitions to nodes |
//! | [`version`] | Conflict resolution and CRDTs |
//! | [`load`] | Admission control, rate limits and pacing |
//! | [`raft`] | The consensus algorithm, without any knowledge of keys |
//! | [`cluster`] | The system group's state, membership and access control |
//! | [`collection`] | Hashes, lists, sets, sorted sets and streams, over an ordered row store |
//! | [`shard`] | Strong keyspaces: the state machine, procedures and watches |
//! | [`message`] | Messages between nodes |
//! | [`kv`] | Client requests, replies and errors |
//! | [`quorum`] | Quorum keyspaces: reads, writes, hints and anti-entropy |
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
pub mod codec;
pub mod collection;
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
pub mod text;
pub mod time;
pub mod types;
pub mod version;

pub use coterie_primitives::{rng, stamp};

/// Marks where a test can inject a planted bug. Expands to nothing, because the `testing` feature
/// is disabled. The `planted` module has the definition that tests use.
#[cfg(not(any(test, feature = "testing")))]
#[macro_export]
macro_rules! plant {
    ($($bug:tt)+) => {};
}
