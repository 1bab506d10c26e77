//! Decisions without effects: every rule that the cluster's safety rests on.
//!
//! Nothing below performs I/O, reads a clock, draws a random number, spawns a task or is `async`,
//! and nothing iterates a `HashMap`. A core takes the present moment as a parameter and answers
//! with values that say what to do; the drivers in `node` do it. So each core is tested as a table
//! and all of them run in a simulation in which a failure is a seed.

/// Gives the variants of an enum their names at the interfaces.
macro_rules! names {
    ($Enum:ident: $($Variant:ident = $name:literal),+) => {
        impl $Enum {
            /// All of them, in order.
            pub const ALL: [$Enum; [$($name),+].len()] = [$($Enum::$Variant),+];

            /// The name at the interfaces.
            pub fn name(self) -> &'static str {
                match self {
                    $($Enum::$Variant => $name,)+
                }
            }

            /// The one of this name, if there is one.
            pub fn named(name: &str) -> Option<$Enum> {
                Self::ALL.into_iter().find(|it| it.name() == name)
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
pub(crate) mod clocks;
pub mod compatibility;
pub mod consistency;
pub(crate) mod digest;
pub(crate) mod exchange;
pub mod group;
pub(crate) mod hints;
pub(crate) mod hot_keys;
pub(crate) mod inspection;
pub mod kv;
pub(crate) mod latency;
pub(crate) mod listing;
pub mod membership;
pub(crate) mod merkle;
pub mod message;
pub(crate) mod pace;
pub mod planted;
pub mod quorum;
pub mod raft;
pub mod reaping;
pub mod ring;
pub mod system;
pub(crate) mod version;
pub mod watch;
