//! The short names of enum values, which the HTTP API, the CLI and trailers use.

use std::fmt;

use crate::v1;

macro_rules! enum_names {
    ($($enumeration:ident { $($value:ident $name:literal),* })*) => {$(
        impl v1::$enumeration {
            /// Returns the short name of the value, which is empty for `Unspecified`.
            pub fn name(self) -> &'static str {
                match self {
                    Self::Unspecified => "",
                    $(Self::$value => $name,)*
                }
            }

            /// Returns the value with this short name, or `Unspecified` if there is none.
            pub fn named(name: &str) -> Self {
                match name {
                    $($name => Self::$value,)*
                    _ => Self::Unspecified,
                }
            }

            /// Serializes the number in a message's field as its short name.
            pub(crate) fn serialize_field<S: serde::Serializer>(
                number: &i32,
                serializer: S,
            ) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(Self::try_from(*number).unwrap_or_default().name())
            }
        }

        impl fmt::Display for v1::$enumeration {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(self.name())
            }
        }
    )*};
}

enum_names! {
    BackupAction {
        Create "create", Verify "verify", Restore "restore", AbortRestore "abort_restore"
    }
    CollectionType { Hash "hash", List "list", Set "set", Zset "zset", Stream "stream" }
    Consistency { Linearizable "linearizable", Lease "lease", Stale "stale" }
    IdentityKind { User "user", Token "token", Node "node" }
    Level {
        One "one", Quorum "quorum", All "all",
        LocalOne "local_one", LocalQuorum "local_quorum", EachQuorum "each_quorum"
    }
    Merge { Lww "lww", Siblings "siblings", Record "record" }
    Mode { Quorum "quorum", Strong "strong" }
    Outcome { NotAttempted "not-attempted", Failed "failed", Unknown "unknown" }
    Permission { Read "read", Write "write", Admin "admin", Operate "operate", Observe "observe" }
    QuotaPolicy { Reject "reject", Evict "evict" }
}
