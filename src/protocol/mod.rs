//! Sans-I/O protocol logic: all rules that the cluster's safety depends on.
//!
//! No code in this module performs I/O, reads a clock, uses a nondeterministic random source,
//! spawns a task, is `async`, or iterates over a `HashMap`. Each state machine takes the current
//! time as a parameter and returns values that describe the actions to take. The drivers in `node`
//! perform those actions. The state machines can therefore be checked with table-driven unit tests,
//! and can run in a deterministic simulation in which any failure is reproducible from its seed.

/// Implements `ALL`, `name`, `named` and `Display` for an enum, from the names used in the API and
/// the CLI.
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

pub mod access;
pub(crate) mod admission;
pub(crate) mod backoff;
pub(crate) mod clock_skew;
pub mod compatibility;
pub mod consistency;
pub(crate) mod digest;
pub(crate) mod exchange;
pub mod group;
pub(crate) mod hints;
pub(crate) mod hlc;
pub(crate) mod hot_keys;
pub(crate) mod inspection;
pub mod kv;
pub(crate) mod latency;
pub(crate) mod listing;
pub mod membership;
pub(crate) mod merkle;
pub mod message;
pub(crate) mod pacing;
pub mod planted;
pub mod quorum;
pub mod raft;
pub(crate) mod rate_limit;
pub mod reaping;
pub mod ring;
pub(crate) mod rng;
pub mod system;
pub(crate) mod throttle;
pub mod trace;
pub mod ttl;
pub(crate) mod version;
pub mod watch;
