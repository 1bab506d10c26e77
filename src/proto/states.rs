//! The states and kinds that reports carry as strings.
//!
//! The fields are strings so that the API can add values. Each enum has an `Unknown` variant for
//! those, and for an empty field. Read a field through the method of the same name, and write it
//! with `into`.

use std::fmt;

use crate::v1;

macro_rules! states {
    ($($(#[$doc:meta])* $Enum:ident { $($Variant:ident $name:literal),* })*) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $Enum {
            $(#[doc = concat!("`", $name, "`")] $Variant,)*
            /// No value, or one that this version does not know.
            Unknown,
        }

        impl $Enum {
            /// Returns the value's name in reports, which is empty for `Unknown`.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$Variant => $name,)*
                    Self::Unknown => "",
                }
            }

            /// Returns the value with this name.
            pub fn named(name: &str) -> Self {
                match name {
                    $($name => Self::$Variant,)*
                    _ => Self::Unknown,
                }
            }
        }

        impl From<$Enum> for String {
            fn from(value: $Enum) -> String {
                value.name().to_owned()
            }
        }

        impl fmt::Display for $Enum {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(self.name())
            }
        }
    )*};
}

states! {
    /// What a background activity is doing.
    ActivityState {
        Idle "idle", Busy "busy", Throttled "throttled", Waiting "waiting", Failed "failed"
    }
    /// Why a keyspace is hidden.
    HiddenReason { Trash "trash", Filling "filling", Stopped "stopped" }
    /// Whether a keyspace is strong, or else how it merges concurrent writes.
    KeyspaceKind { Strong "strong", Lww "lww", Siblings "siblings", Record "record" }
    /// Whether a member is running and reachable.
    MemberState {
        Up "up", Down "down", Unseen "unseen", Silent "silent", Unreachable "unreachable"
    }
    /// The role of a replica in its Raft group.
    RaftRole {
        Leader "leader", Follower "follower", Candidate "candidate", PreCandidate "pre-candidate"
    }
    /// Whether a member owns partitions and accepts clients.
    RingStatus { Waiting "waiting", Active "active", Drained "drained", Leaving "leaving" }
    /// The work that a long-running task does.
    TaskKind {
        Transfer "transfer", GroupMove "group_move", Refill "refill", Drain "drain",
        Repair "repair", Backup "backup", Restore "restore", Verify "verify"
    }
    /// How far the move of a partition has got.
    TransferPhase { Planned "planned", Copying "copying", Serving "serving" }
}

macro_rules! accessors {
    ($($Message:ident.$field:ident: $Enum:ident),*) => {$(
        impl v1::$Message {
            #[doc = concat!("Returns the field `", stringify!($field), "` as an enum.")]
            pub fn $field(&self) -> $Enum {
                $Enum::named(&self.$field)
            }
        }
    )*};
}

accessors! {
    Activity.state: ActivityState,
    Group.role: RaftRole,
    KeyspaceReport.kind: KeyspaceKind,
    Member.ring_state: RingStatus,
    Member.state: MemberState,
    MemberRingState.ring_state: RingStatus,
    PartitionMove.phase: TransferPhase,
    Task.kind: TaskKind
}

impl v1::KeyspaceReport {
    /// Returns whether the keyspace is hidden for this reason.
    pub fn is_hidden_as(&self, reason: HiddenReason) -> bool {
        self.hidden_reason.as_deref() == Some(reason.name())
    }
}
