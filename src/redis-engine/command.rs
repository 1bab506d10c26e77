//! The definition of a command, and the context in which it runs.

use std::ops::Range;

use bytes::Bytes;
use coterie_core::collection::header::CollectionError;
use coterie_core::collection::store::transaction::{
    KeyLookups, ShardTransaction, TransactionError,
};
use coterie_core::load::quota::QuotaSpace;
use coterie_core::shard::procedure::waits::WaitKey;
use coterie_core::types::Key;

use crate::reply::RespValue;
use crate::route::{
    CrossShardOperation, KeyRead, KeyWrite, QuorumOperation, Route, ServerCommand, SessionCommand,
};
use crate::workers::RequestWrites;

/// A command name or an argument. Names, options and most keys are short enough to be stored
/// inline.
pub type Argument = coterie_core::types::SmallBytes;

/// Executes a command. The arguments include the name, and their number matches the arity.
///
/// If the handler fails, its writes are rolled back.
pub type Handler = fn(&mut Context<'_, '_>, &[Argument]) -> CommandResult;

/// The reply to a command or an intermediate result, or the reason why the command failed.
pub type CommandResult<T = RespValue> = Result<T, CommandError>;

/// What a command may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// It never writes.
    Read,
    /// It may write.
    Write,
}

/// Which arguments of a command are keys. Position 0 is the name.
#[derive(Clone, Copy, Debug)]
pub enum KeySpec {
    /// The command accesses no keys.
    None,
    /// The command accesses all keys of the database, as `KEYS` does.
    Database,
    /// Every `step`th argument from `first` to `last`. A negative `last` counts from the end.
    Range {
        /// The position of the first key.
        first: usize,
        /// The position of the last key.
        last: isize,
        /// The distance between keys.
        step: usize,
    },
    /// The argument at `count_at` is the number of keys that follow it.
    Counted {
        /// The position of the count.
        count_at: usize,
        /// Whether the first argument is also a key.
        has_destination: bool,
    },
    /// The function returns the positions.
    Custom(fn(&[Argument]) -> Vec<usize>),
}

impl KeySpec {
    /// The first argument is the only key.
    pub const FIRST: KeySpec = KeySpec::Range { first: 1, last: 1, step: 1 };
    /// The first two arguments are keys.
    pub const FIRST_TWO: KeySpec = KeySpec::Range { first: 1, last: 2, step: 1 };
    /// All arguments are keys.
    pub const ALL: KeySpec = KeySpec::Range { first: 1, last: -1, step: 1 };
    /// All arguments but the last are keys.
    pub const ALL_BUT_LAST: KeySpec = KeySpec::Range { first: 1, last: -2, step: 1 };
    /// Keys and values alternate.
    pub const PAIRS: KeySpec = KeySpec::Range { first: 1, last: -1, step: 2 };

    /// Returns whether the first argument is the only key.
    pub fn is_single(self) -> bool {
        matches!(self, KeySpec::Range { first: 1, last: 1, .. })
    }

    /// Returns the positions of the keys in `arguments`. Malformed arguments yield fewer positions.
    pub fn positions(self, arguments: &[Argument]) -> Vec<usize> {
        let existing = |range: Range<usize>| range.start..range.end.min(arguments.len());
        match self {
            KeySpec::None | KeySpec::Database => Vec::new(),
            KeySpec::Range { first, last, step } => {
                let end = match usize::try_from(last) {
                    Ok(last) => last + 1,
                    Err(_) => arguments.len().saturating_add_signed(last + 1),
                };
                existing(first..end).step_by(step).collect()
            }
            KeySpec::Counted { count_at, has_destination } => {
                let count = arguments.get(count_at).and_then(|count| str::from_utf8(count).ok());
                let count = count.and_then(|count| count.parse().ok()).unwrap_or(0);
                let counted = existing(count_at + 1..(count_at + 1).saturating_add(count));
                existing(1..1 + usize::from(has_destination)).chain(counted).collect()
            }
            KeySpec::Custom(positions) => positions(arguments),
        }
    }
}

/// A row of the command table.
#[derive(Debug)]
pub struct Command {
    /// The name in lower case.
    pub name: &'static str,
    /// The number of arguments including the name. A negative value `-n` means at least `n`.
    pub arity: i32,
    /// Whether the command writes.
    pub effect: Effect,
    /// Whether the command may wait for data, outside of a transaction or script.
    pub is_blocking: bool,
    /// Which arguments are keys.
    pub keys: KeySpec,
    /// How the command is executed outside of a transaction or script.
    pub route: Route,
    /// The operation to perform if the keys are in several shards, or `None` if the command does
    /// not support that.
    pub cross_shard: Option<CrossShardOperation>,
    /// The operation to perform in a quorum keyspace, or `None` if the command is not supported
    /// there. Set only for commands that are routed by their keys.
    pub quorum: Option<QuorumOperation>,
    /// Whether the command at most adds elements. Such a command cannot consume an element that a
    /// blocked client is waiting for.
    pub(crate) only_adds_elements: bool,
    /// Whether the command derives keys from patterns, as `SORT` does.
    has_key_patterns: bool,
    /// The function that executes the command at the shard's leader, or `None` if only the client's
    /// node can execute the command.
    handler: Option<Handler>,
}

impl Command {
    /// Creates a command that runs at the leader of the shard of its keys.
    pub(crate) const fn new(
        name: &'static str,
        arity: i32,
        effect: Effect,
        keys: KeySpec,
        handler: Handler,
    ) -> Command {
        Command { effect, keys, handler: Some(handler), ..Command::local(name, arity, Route::Keys) }
    }

    /// Creates a read-only command whose first argument is its only key.
    pub(crate) const fn read(name: &'static str, arity: i32, handler: Handler) -> Command {
        Command::new(name, arity, Effect::Read, KeySpec::FIRST, handler)
    }

    /// Like [`read`](Self::read), but the command may write.
    pub(crate) const fn write(name: &'static str, arity: i32, handler: Handler) -> Command {
        Command::new(name, arity, Effect::Write, KeySpec::FIRST, handler)
    }

    /// Creates a command that only the client's node executes. It has no keys and does not write.
    pub(crate) const fn local(name: &'static str, arity: i32, route: Route) -> Command {
        Command {
            name,
            arity,
            effect: Effect::Read,
            is_blocking: false,
            keys: KeySpec::None,
            route,
            cross_shard: None,
            quorum: None,
            only_adds_elements: false,
            has_key_patterns: false,
            handler: None,
        }
    }

    pub(crate) const fn with_access(self, effect: Effect, keys: KeySpec) -> Command {
        Command { effect, keys, ..self }
    }

    pub(crate) const fn with_route(self, route: Route) -> Command {
        Command { route, ..self }
    }

    pub(crate) const fn across_shards(self, operation: CrossShardOperation) -> Command {
        Command { cross_shard: Some(operation), ..self }
    }

    pub(crate) const fn quorum_read(self, read: KeyRead) -> Command {
        Command { quorum: Some(QuorumOperation::Read(read)), ..self }
    }

    pub(crate) const fn quorum_write(self, write: KeyWrite) -> Command {
        Command { quorum: Some(QuorumOperation::Write(write)), ..self }
    }

    pub(crate) const fn blocking(self) -> Command {
        Command { is_blocking: true, ..self }
    }

    pub(crate) const fn only_adding_elements(self) -> Command {
        Command { only_adds_elements: true, ..self }
    }

    pub(crate) const fn with_key_patterns(self) -> Command {
        Command { has_key_patterns: true, ..self }
    }

    /// Returns whether the command can access keys that are not among its arguments.
    pub fn accesses_undeclared_keys(&self) -> bool {
        self.has_key_patterns || self.route == Route::Script
    }

    /// Returns whether a script can call the command.
    pub fn is_allowed_in_scripts(&self) -> bool {
        // The handler of `INFO` supplies only a part of the reply.
        self.handler.is_some()
            && !matches!(self.route, Route::Script | Route::Server(ServerCommand::Info))
    }

    /// Returns whether the command is allowed before authentication.
    pub fn allows_unauthenticated(&self) -> bool {
        use SessionCommand::{Auth, Hello, Quit, Reset};
        matches!(self.route, Route::Session(Auth | Hello | Quit | Reset))
    }

    /// Returns the arguments that are keys.
    pub fn key_arguments<'a>(
        &self,
        arguments: &'a [Argument],
    ) -> impl Iterator<Item = &'a Argument> + use<'a> {
        // Most commands have a single key, which needs no allocation.
        let is_single = self.keys.is_single();
        let positions = if is_single { Vec::new() } else { self.keys.positions(arguments) };
        is_single.then_some(1).into_iter().chain(positions).filter_map(|at| arguments.get(at))
    }

    /// Returns whether the command accepts `count` arguments, including its name.
    pub fn accepts_argument_count(&self, count: usize) -> bool {
        let required = self.arity.unsigned_abs() as usize;
        count == required || (self.arity < 0 && count > required)
    }
}

/// Why a command failed. The text of each variant is the error reply.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CommandError {
    /// The options are invalid.
    #[error("ERR syntax error")]
    Syntax,
    /// The key holds a value of another type.
    #[error("WRONGTYPE Operation against a key holding the wrong kind of value")]
    WrongType,
    /// The stored value is not the kind of number that the command needs. The text starts with the
    /// error prefix.
    #[error("{0}")]
    WrongValue(String),
    /// An argument is not a 64-bit integer.
    #[error("ERR value is not an integer or out of range")]
    NotAnInteger,
    /// An argument is not a number.
    #[error("ERR value is not a valid float")]
    NotAFloat,
    /// The command has too few or too many arguments.
    #[error("ERR wrong number of arguments for '{0}' command")]
    WrongArity(&'static str),
    /// Neither Coterie nor Redis has such a command.
    #[error("ERR unknown command '{0}'")]
    UnknownCommand(String),
    /// The reply would exceed its size limit.
    #[error("ERR the reply exceeds {max_bytes} bytes; request a range, or use a scan command")]
    ReplyTooLarge {
        /// The limit.
        max_bytes: usize,
    },
    /// The strings that `SORT` would have to compare exceed their size limit.
    #[error("ERR the strings to sort by exceed {max_bytes} bytes; use a sorted set instead")]
    SortWeightsTooLarge {
        /// The limit.
        max_bytes: usize,
    },
    /// A script ran for too long.
    #[error(
        "ERR script exceeded its time limit of {max_ms} ms and had no effect; see --redis-script-timeout"
    )]
    ScriptTimeout {
        /// The limit.
        max_ms: u64,
    },
    /// A script was stopped by `SCRIPT KILL`.
    #[error("ERR Script killed by user with SCRIPT KILL; it had no effect")]
    ScriptKilled,
    /// A script needed too much memory.
    #[error(
        "ERR script exceeded its memory limit of {max_bytes} bytes and had no effect; process less data in each call"
    )]
    ScriptOutOfMemory {
        /// The limit.
        max_bytes: u64,
    },
    /// A read or write failed.
    #[error("{} {}", error_prefix(.0), .0)]
    Transaction(#[from] TransactionError),
    /// Any other error. The text starts with the error prefix.
    #[error("{0}")]
    Other(String),
}

fn error_prefix(error: &TransactionError) -> &'static str {
    match error {
        TransactionError::PermissionDenied { .. }
        | TransactionError::KeyspacePermissionDenied(_) => "NOPERM",
        TransactionError::OtherShard { .. } | TransactionError::SeveralShards => "CROSSSLOT",
        TransactionError::ReadOnly => "READONLY",
        TransactionError::DiskFull | TransactionError::QuotaExceeded => "OOM",
        _ => "ERR",
    }
}

impl CommandError {
    /// Creates an error with the prefix `ERR`.
    pub fn invalid(message: impl std::fmt::Display) -> CommandError {
        CommandError::Other(format!("ERR {message}"))
    }

    /// Attributes a parse error to the stored value instead of an argument. The reply is the same,
    /// but the metrics and the audit log have another error code.
    pub(crate) fn into_wrong_value(self) -> CommandError {
        CommandError::WrongValue(self.to_string())
    }

    /// Returns whether the error aborts the enclosing transaction or script.
    ///
    /// An application cannot have planned for these errors, because Redis reports them before the
    /// first command runs, or not at all. Continuing would apply only some of its commands.
    pub(crate) fn is_fatal(&self) -> bool {
        matches!(
            self,
            CommandError::Transaction(_)
                | CommandError::ReplyTooLarge { .. }
                | CommandError::SortWeightsTooLarge { .. }
                | CommandError::ScriptTimeout { .. }
                | CommandError::ScriptKilled
                | CommandError::ScriptOutOfMemory { .. }
        )
    }
}

impl From<CollectionError> for CommandError {
    fn from(error: CollectionError) -> CommandError {
        match error {
            CollectionError::WrongType => CommandError::WrongType,
            CollectionError::Transaction(error) => CommandError::Transaction(error),
            CollectionError::ReadTooLarge { max_bytes } => {
                CommandError::ReplyTooLarge { max_bytes }
            }
            other => CommandError::invalid(other),
        }
    }
}

impl From<CommandError> for RespValue {
    fn from(error: CommandError) -> RespValue {
        RespValue::error(error.to_string())
    }
}

/// The limits of Lua scripts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScriptLimits {
    /// The maximum CPU time of one script in milliseconds.
    pub max_time_ms: u64,
    /// The maximum size of the Lua heap.
    pub max_memory_bytes: u64,
}

impl Default for ScriptLimits {
    fn default() -> ScriptLimits {
        ScriptLimits { max_time_ms: 1000, max_memory_bytes: 64 << 20 }
    }
}

/// A request to run a blocking command again later.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Blocked {
    /// The keys whose change may let the command proceed.
    pub keys: Vec<WaitKey>,
    /// How long the client is willing to wait in total, or `None` to wait indefinitely.
    pub timeout_ms: Option<u64>,
    /// The positions and new values of the arguments that later attempts must change.
    pub replacements: Vec<(usize, Argument)>,
}

/// A message that a script or transaction publishes once its writes are committed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Publication {
    /// The channel.
    pub channel: Bytes,
    /// The message.
    pub message: Bytes,
}

impl Publication {
    /// Returns the memory that the message occupies.
    pub(crate) fn size_bytes(&self) -> usize {
        size_of::<Publication>() + self.channel.len() + self.message.len()
    }
}

/// Looks up a command and checks its arity.
pub(crate) type Resolver = fn(&[Argument]) -> CommandResult<&'static Command>;

/// Everything that a command can access.
pub struct Context<'a, 'b> {
    /// The shard.
    pub transaction: &'a mut ShardTransaction<'b>,
    /// The limits of scripts, or `None` if scripting is disabled.
    pub script_limits: Option<ScriptLimits>,
    /// Whether to report the keys that scripts and `SORT` access, for the audit log.
    pub(crate) is_audited: bool,
    /// The messages to publish after the commit.
    pub publications: Vec<Publication>,
    /// The hits and misses of the read-only commands so far.
    pub(crate) lookups: KeyLookups,
    /// What the current unit has written. It is recorded only while the keyspace is at its quota.
    pub(crate) request_writes: RequestWrites,
    /// Set by a blocking command that found nothing to do.
    pub(crate) blocked: Option<Blocked>,
    /// The command table. It is a field because the table imports the commands.
    pub(crate) resolve: Resolver,
}

impl Context<'_, '_> {
    /// Executes a command. If it fails, its writes and publications are discarded.
    ///
    /// The working memory that the command reserves is released when this method returns. A caller
    /// that keeps the reply must reserve memory for the reply.
    ///
    /// # Errors
    /// Fails if the command is unknown or fails.
    pub fn run(&mut self, arguments: &[Argument]) -> CommandResult {
        let command = (self.resolve)(arguments)?;
        let unknown = || CommandError::UnknownCommand(command.name.to_owned());
        let handler = command.handler.ok_or_else(unknown)?;
        let savepoint = self.transaction.savepoint();
        let publication_count = self.publications.len();
        let _scope = self.transaction.environment().memory().enter_scope();
        let result = handler(self, arguments).and_then(|reply| {
            self.check_reply_size(reply.size_bytes())?;
            Ok(reply)
        });
        let lookups = self.transaction.take_lookups();
        if command.effect == Effect::Read {
            self.lookups = self.lookups + lookups;
        }
        if result.is_err() {
            self.transaction.rollback(savepoint);
            self.publications.truncate(publication_count);
        }
        if self.transaction.environment().quota_space() == QuotaSpace::ConsumersOnly
            && self.transaction.savepoint() != savepoint
            && command.route != Route::Script
            && let Ok(reply) = &result
        {
            self.request_writes.record(command.name, arguments, reply, self.transaction.writes());
        }
        result
    }

    /// Returns the start time for new TTLs, in Unix milliseconds.
    pub(crate) fn ttl_start_ms(&self) -> u64 {
        self.transaction.environment().ttl_start_ms()
    }

    /// Returns the size of the publications after the first `count`. They are part of the reply.
    pub(crate) fn published_bytes_since(&self, count: usize) -> usize {
        self.publications[count..].iter().map(Publication::size_bytes).sum()
    }

    /// Records that a command has nothing to pop, and returns the reply for a timeout. It is sent
    /// immediately, unless the command is a blocking one outside of a transaction or script.
    pub(crate) fn block(&mut self, keys: Vec<Key>, timeout_ms: Option<u64>) -> RespValue {
        let keys = keys.into_iter().map(WaitKey::from).collect();
        self.blocked = Some(Blocked { keys, timeout_ms, replacements: Vec::new() });
        RespValue::NullArray
    }

    /// Converts `items` to an array. Fails once it exceeds the reply limit or the working memory.
    pub(crate) fn collect_replies<T>(
        &self,
        items: impl IntoIterator<Item = T>,
        convert: impl Fn(T) -> CommandResult,
    ) -> CommandResult {
        let items = items.into_iter();
        let mut replies = Vec::with_capacity(items.size_hint().0);
        let mut bytes = 0;
        for item in items {
            let reply = convert(item)?;
            bytes += reply.size_bytes();
            self.check_reply_size(bytes)?;
            self.reserve_for(&reply)?;
            replies.push(reply);
        }
        Ok(RespValue::Array(replies))
    }

    /// Reserves working memory for a reply, or a part of one, until the innermost scope ends.
    pub(crate) fn reserve_for(&self, reply: &RespValue) -> CommandResult<()> {
        Ok(self.transaction.reserve_memory(reply.memory_bytes())?)
    }

    /// Checks the size of a reply. A command that builds a large reply calls this as the reply
    /// grows, to bound its memory use.
    pub(crate) fn check_reply_size(&self, bytes: usize) -> CommandResult<()> {
        let max_bytes = self.transaction.environment().limits().max_reply_bytes;
        if bytes > max_bytes {
            return Err(CommandError::ReplyTooLarge { max_bytes });
        }
        Ok(())
    }
}
