//! The input and output of a call to the Redis procedure.
//!
//! Both are encoded with [`encode`](Batch::encode) and `decode` methods, because they travel between
//! nodes, and the output is cached in the client's session.

use coterie_core::cluster::compatibility::ProtocolVersion;
use coterie_core::collection::store::transaction::KeyLookups;
use coterie_core::types::{Key, Revision};
use smallvec::SmallVec;

use crate::command::{Argument, Blocked, Publication, ScriptLimits};
use crate::reply::RespValue;
use crate::report::{Failure, UnitReport};

/// A command name followed by its arguments. `GET key` and `SET key value` are stored inline.
pub type CommandArguments = SmallVec<Argument, 3>;

/// Consecutive commands of one connection, which the leader executes in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    /// The commands and transactions.
    pub units: Vec<Unit>,
    /// The limits of scripts, or `None` if scripting is disabled.
    pub script_limits: Option<ScriptLimits>,
    /// Whether to report the keys that scripts and `SORT` access, for the audit log.
    pub is_audited: bool,
    /// The keyspace's default TTL in milliseconds.
    pub default_ttl_ms: Option<u64>,
    /// The total size of the replies that the sender has memory for. A unit whose reply exceeds it
    /// is undone. Must be `None` before [`Self::REPLY_LIMIT_VERSION`] is active.
    pub max_reply_bytes: Option<usize>,
}

impl Batch {
    /// The protocol version that has added [`Self::max_reply_bytes`].
    pub const REPLY_LIMIT_VERSION: ProtocolVersion = ProtocolVersion(2);
}

/// A part of a batch that has one reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unit {
    /// A single command.
    Command(CommandArguments),
    /// The commands between `MULTI` and `EXEC`.
    Transaction {
        /// The keys that must not have changed. Otherwise the reply is the null array.
        watched: Vec<WatchedKey>,
        /// The commands. One that fails has no effect, and the others still run.
        commands: Vec<CommandArguments>,
    },
}

impl Unit {
    /// Returns the commands of the unit.
    pub fn commands(&self) -> &[CommandArguments] {
        match self {
            Unit::Command(arguments) => std::slice::from_ref(arguments),
            Unit::Transaction { commands, .. } => commands,
        }
    }

    /// Returns the keys that must not have changed.
    pub fn watched(&self) -> &[WatchedKey] {
        match self {
            Unit::Command(_) => &[],
            Unit::Transaction { watched, .. } => watched,
        }
    }

    /// Returns an estimate of the size of the encoded unit.
    pub fn size_bytes(&self) -> usize {
        const OVERHEAD_BYTES: usize = 8;
        let arguments = self.commands().iter().flatten();
        let watched = self.watched().iter().map(|watched| &watched.key.0);
        arguments.chain(watched).map(|bytes| bytes.len() + OVERHEAD_BYTES).sum()
    }
}

impl Blocked {
    /// Changes the command that has blocked into the one that later attempts must send.
    pub fn rewrite(&self, unit: &mut Unit) {
        let Unit::Command(arguments) = unit else { return };
        for (position, replacement) in &self.replacements {
            if let Some(argument) = arguments.get_mut(*position) {
                argument.clone_from(replacement);
            }
        }
    }
}

/// A key as `WATCH` saw it.
///
/// `WATCH` is a linearizable read, which reports the shard's revision. Every later write or delete
/// leaves a row with a higher revision, even if the key ends up as it was. A tombstone that has been
/// removed counts as written at the shard's tombstone watermark. Expiry leaves no row at first, so
/// `existed` detects it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchedKey {
    /// The key.
    pub key: Key,
    /// Whether the key had a value.
    pub existed: bool,
    /// A revision that is at least that of the key's last change, and below that of any later one.
    pub revision: Revision,
}

/// The result of executing a batch.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct BatchReply {
    /// The replies to the first units, at least one. The leader stops early if the batch exceeds a
    /// limit, reaches a command that blocks, or must let a blocked client go first. The remaining
    /// units have not been executed.
    pub replies: Vec<RespValue>,
    /// Set if the first unit is a blocking command that found nothing to do. The only reply is then
    /// the one for a timeout.
    pub blocked: Option<Blocked>,
    /// The messages that the units published.
    pub publications: Vec<Publication>,
    /// The reports for the executed units, in order. Units with nothing to report are omitted.
    pub reports: Vec<UnitReport>,
    /// The hits and misses of the read-only commands, including those that scripts called.
    pub lookups: KeyLookups,
}

impl BatchReply {
    /// If the first unit was undone because of [`Batch::max_reply_bytes`], returns the size of its
    /// reply. The only element of `replies` is then a placeholder.
    pub fn undone_reply_bytes(&self) -> Option<usize> {
        match self.reports.first()?.failure {
            Some(Failure::NoReplyMemory(bytes)) => Some(bytes),
            _ => None,
        }
    }
}
