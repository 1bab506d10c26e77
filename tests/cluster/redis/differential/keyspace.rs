//! The kinds of keyspace that are compared with Redis, and the commands that each supports.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use coterie_redis::{CommandInfo, Support};

use super::generate::Command;

/// The options of `SET` that need a strong keyspace.
const STRONG_SET_OPTIONS: [&str; 5] = ["NX", "XX", "GET", "get", "KEEPTTL"];

/// The leading digits of the Unix times in the templates. These times are centuries in the future,
/// beyond the maximum TTL of a quorum keyspace.
const DISTANT_TIMES: [&[u8]; 2] = [b"8000000000", b"9000000000"];

static COMMANDS: LazyLock<BTreeMap<&str, CommandInfo>> =
    LazyLock::new(|| coterie_redis::commands().map(|command| (command.name, command)).collect());

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyspaceKind {
    /// A strong keyspace with one shard.
    OneShard,
    /// A strong keyspace with several shards.
    Sharded,
    /// A last-write-wins quorum keyspace.
    Quorum,
}

impl KeyspaceKind {
    /// Returns the argument of `SELECT` for such a keyspace in the test cluster.
    pub(super) fn database(self) -> &'static str {
        match self {
            KeyspaceKind::OneShard => "0",
            KeyspaceKind::Sharded => "lists",
            KeyspaceKind::Quorum => "default",
        }
    }

    /// Returns whether the named command behaves as in Redis. Returns `true` for unknown commands.
    pub(super) fn supports_name(self, name: &str) -> bool {
        let Some(command) = COMMANDS.get(name) else { return true };
        match self {
            KeyspaceKind::OneShard => true,
            // The patterns of `SORT` name keys in any shard, and `DBSIZE` may briefly miss a
            // completed command across shards.
            KeyspaceKind::Sharded => {
                command.across_shards != Support::No
                    && !name.starts_with("sort")
                    && name != "dbsize"
            }
            KeyspaceKind::Quorum => {
                command.on_quorum_keyspaces != Support::No && command.required_merge.is_none()
            }
        }
    }

    /// Returns whether the command, including its options, behaves as in Redis.
    pub(super) fn supports(self, command: &Command) -> bool {
        let name = command.name();
        let is_distant = |word: &Vec<u8>| DISTANT_TIMES.iter().any(|time| word.starts_with(time));
        let has_distant_time = command.arguments.iter().any(is_distant);
        let needs_strong_keyspace = match name.as_str() {
            "set" => {
                has_distant_time
                    || STRONG_SET_OPTIONS.iter().any(|option| command.has_argument(option))
            }
            "expire" | "pexpire" | "expireat" | "pexpireat" => {
                has_distant_time || command.arguments.len() > 3
            }
            _ => false,
        };
        self.supports_name(&name) && !(needs_strong_keyspace && self == KeyspaceKind::Quorum)
    }
}
