//! The table of all commands, and the `COMMAND` command that describes them.
//!
//! The table joins the commands of the engine, which run at the leader of a shard, with those that
//! the node of the connection executes. A command such as `KEYS` is both: the engine's version is
//! used in transactions and scripts.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use coterie_core::shard::procedure::call::CallMode;
use coterie_redis_engine::arguments::{to_upper, to_value};
use coterie_redis_engine::command::{Argument, CommandError, Effect, KeySpec};
use coterie_redis_engine::glob::{check_pattern, glob_match};
use coterie_redis_engine::reply::RespValue;
use coterie_redis_engine::table::FAMILIES;

use crate::errors::unknown_subcommand;

/// Maximum number of names in `COMMAND INFO` or `COMMAND DOCS`.
const MAX_DESCRIBED_COMMANDS: usize = 1000;

/// How a command is executed outside of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Handler {
    /// It is sent to the shard or the replicas of its keys.
    Keys,
    /// Like `Keys`, after the script cache has supplied the source.
    Script,
    /// It applies to all keys of a database.
    Database(DatabaseCommand),
    /// It does not access keys. A transaction queues it, and executes it after the commit.
    Server(ServerCommand),
    /// It changes the state of the connection.
    Session(SessionCommand),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[rustfmt::skip]
pub(crate) enum DatabaseCommand {
    Dbsize, Flushall, Flushdb, Keys, Randomkey, Scan,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[rustfmt::skip]
pub(crate) enum ServerCommand {
    Client, Cluster, Command, Config, Echo, Info, Ping, Publish, Pubsub, RoutingMode, Script,
    Spublish, Time, Unwatch, Wait,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[rustfmt::skip]
pub(crate) enum SessionCommand {
    Auth, Discard, Exec, Hello, Multi, Quit, Reset, Select, Subscription, Watch,
}

/// A command and its properties.
#[derive(Debug)]
pub(crate) struct CommandSpec {
    pub(crate) name: &'static str,
    family: &'static str,
    /// Number of arguments including the name. A negative value `-n` means at least `n`.
    arity: i32,
    pub(crate) effect: Effect,
    pub(crate) keys: KeySpec,
    pub(crate) handler: Handler,
    /// Whether the engine has a command of this name.
    pub(crate) is_in_engine: bool,
    /// What a call that contains the command may do.
    pub(crate) mode: CallMode,
}

/// The commands that the node of the connection executes: family, name, arity and handler.
const LOCAL_COMMANDS: &[(&str, &str, i32, Handler)] = &[
    ("Keys", "dbsize", 1, Handler::Database(DatabaseCommand::Dbsize)),
    ("Keys", "flushall", -1, Handler::Database(DatabaseCommand::Flushall)),
    ("Keys", "flushdb", -1, Handler::Database(DatabaseCommand::Flushdb)),
    ("Keys", "keys", 2, Handler::Database(DatabaseCommand::Keys)),
    ("Keys", "randomkey", 1, Handler::Database(DatabaseCommand::Randomkey)),
    ("Keys", "scan", -2, Handler::Database(DatabaseCommand::Scan)),
    ("Scripting", "eval", -3, Handler::Script),
    ("Scripting", "eval_ro", -3, Handler::Script),
    ("Scripting", "evalsha", -3, Handler::Script),
    ("Scripting", "evalsha_ro", -3, Handler::Script),
    ("Scripting", "script", -2, Handler::Server(ServerCommand::Script)),
    ("Transactions", "discard", 1, Handler::Session(SessionCommand::Discard)),
    ("Transactions", "exec", 1, Handler::Session(SessionCommand::Exec)),
    ("Transactions", "multi", 1, Handler::Session(SessionCommand::Multi)),
    ("Transactions", "unwatch", 1, Handler::Server(ServerCommand::Unwatch)),
    ("Transactions", "watch", -2, Handler::Session(SessionCommand::Watch)),
    ("Pub/sub", "psubscribe", -2, Handler::Session(SessionCommand::Subscription)),
    ("Pub/sub", "publish", 3, Handler::Server(ServerCommand::Publish)),
    ("Pub/sub", "pubsub", -2, Handler::Server(ServerCommand::Pubsub)),
    ("Pub/sub", "punsubscribe", -1, Handler::Session(SessionCommand::Subscription)),
    ("Pub/sub", "spublish", 3, Handler::Server(ServerCommand::Spublish)),
    ("Pub/sub", "ssubscribe", -2, Handler::Session(SessionCommand::Subscription)),
    ("Pub/sub", "subscribe", -2, Handler::Session(SessionCommand::Subscription)),
    ("Pub/sub", "sunsubscribe", -1, Handler::Session(SessionCommand::Subscription)),
    ("Pub/sub", "unsubscribe", -1, Handler::Session(SessionCommand::Subscription)),
    ("Connection", "asking", 1, Handler::Server(ServerCommand::RoutingMode)),
    ("Connection", "auth", -2, Handler::Session(SessionCommand::Auth)),
    ("Connection", "client", -2, Handler::Server(ServerCommand::Client)),
    ("Connection", "echo", 2, Handler::Server(ServerCommand::Echo)),
    ("Connection", "hello", -1, Handler::Session(SessionCommand::Hello)),
    ("Connection", "ping", -1, Handler::Server(ServerCommand::Ping)),
    ("Connection", "quit", -1, Handler::Session(SessionCommand::Quit)),
    ("Connection", "readonly", 1, Handler::Server(ServerCommand::RoutingMode)),
    ("Connection", "readwrite", 1, Handler::Server(ServerCommand::RoutingMode)),
    ("Connection", "reset", 1, Handler::Session(SessionCommand::Reset)),
    ("Connection", "select", 2, Handler::Session(SessionCommand::Select)),
    ("Server", "cluster", -2, Handler::Server(ServerCommand::Cluster)),
    ("Server", "command", -1, Handler::Server(ServerCommand::Command)),
    ("Server", "config", -2, Handler::Server(ServerCommand::Config)),
    ("Server", "info", -1, Handler::Server(ServerCommand::Info)),
    ("Server", "time", 1, Handler::Server(ServerCommand::Time)),
    ("Server", "wait", 3, Handler::Server(ServerCommand::Wait)),
];

/// The writes that are allowed on a full disk.
#[rustfmt::skip]
const FREES_SPACE: &[&str] = &[
    "blmpop", "blpop", "brpop", "bzmpop", "bzpopmax", "bzpopmin", "del", "flushdb", "getdel", "hdel",
    "lmpop", "lpop", "lrem", "ltrim", "rpop", "spop", "srem", "unlink", "zmpop", "zpopmax",
    "zpopmin", "zrem", "zremrangebylex", "zremrangebyrank", "zremrangebyscore",
];

/// The commands whose keys may be in different shards.
pub(crate) const CROSS_SHARD_COMMANDS: &[&str] =
    &["del", "exists", "mget", "mset", "msetnx", "touch", "unlink"];

/// The key commands that at least one kind of quorum keyspace supports.
#[rustfmt::skip]
pub(crate) const QUORUM_COMMANDS: &[&str] = &[
    "decr", "decrby", "del", "exists", "expiretime", "get", "getrange", "incr", "incrby", "mget",
    "mset", "pexpiretime", "psetex", "pttl", "sadd", "scard", "set", "setex", "sismember",
    "smembers", "smismember", "srem", "strlen", "substr", "touch", "ttl", "type", "unlink",
];

/// No command has a longer name.
const MAX_NAME_BYTES: usize = 32;

/// All commands, sorted by family and name.
static COMMANDS: LazyLock<Vec<CommandSpec>> = LazyLock::new(build_table);

static BY_NAME: LazyLock<BTreeMap<&'static [u8], &'static CommandSpec>> =
    LazyLock::new(|| COMMANDS.iter().map(|command| (command.name.as_bytes(), command)).collect());

fn build_table() -> Vec<CommandSpec> {
    let mut commands = BTreeMap::new();
    for family in FAMILIES {
        for command in family.commands {
            let spec = CommandSpec::new(family.title, command.name, command.arity, Handler::Keys);
            let spec = CommandSpec { keys: command.keys, is_in_engine: true, ..spec };
            commands.insert(command.name, spec.with_effect(command.effect));
        }
    }
    let script_keys = KeySpec::Counted { count_at: 2, has_destination: false };
    for &(family, name, arity, handler) in LOCAL_COMMANDS {
        let spec = CommandSpec::new(family, name, arity, handler);
        let spec = match (commands.remove(name), name) {
            (Some(engine), _) => CommandSpec { family, handler, ..engine },
            (None, "evalsha") => {
                CommandSpec { keys: script_keys, ..spec }.with_effect(Effect::Write)
            }
            (None, "evalsha_ro") => CommandSpec { keys: script_keys, ..spec },
            (None, "flushall") => spec.with_effect(Effect::Write),
            (None, "watch") => CommandSpec { keys: KeySpec::ALL, ..spec },
            (None, _) => spec,
        };
        commands.insert(name, spec);
    }
    let families = FAMILIES.iter().map(|family| family.title);
    let families: Vec<&str> = families.chain(LOCAL_COMMANDS.iter().map(|local| local.0)).collect();
    let mut commands: Vec<CommandSpec> = commands.into_values().collect();
    commands.sort_by_key(|command| families.iter().position(|family| *family == command.family));
    commands
}

/// Looks up a command by name, ignoring case.
pub(crate) fn find(name: &[u8]) -> Option<&'static CommandSpec> {
    let mut buffer = [0; MAX_NAME_BYTES];
    let lower = buffer.get_mut(..name.len())?;
    lower.copy_from_slice(name);
    lower.make_ascii_lowercase();
    BY_NAME.get(&*lower).copied()
}

/// Looks up the command that the first argument names.
///
/// # Errors
/// Fails if the command is unknown or has the wrong number of arguments.
pub(crate) fn resolve(arguments: &[Argument]) -> Result<&'static CommandSpec, CommandError> {
    let name = arguments.first().map_or(&[][..], |name| &name[..name.len().min(64)]);
    let unknown = || CommandError::UnknownCommand(name.escape_ascii().to_string());
    let command = find(name).ok_or_else(unknown)?;
    let required = command.arity.unsigned_abs() as usize;
    if arguments.len() == required || (command.arity < 0 && arguments.len() > required) {
        return Ok(command);
    }
    Err(CommandError::WrongArity(command.name))
}

impl CommandSpec {
    /// Creates a command that has no keys and does not write.
    fn new(family: &'static str, name: &'static str, arity: i32, handler: Handler) -> CommandSpec {
        CommandSpec {
            name,
            family,
            arity,
            effect: Effect::Read,
            keys: KeySpec::None,
            handler,
            is_in_engine: false,
            mode: CallMode::ReadOnly,
        }
    }

    fn with_effect(self, effect: Effect) -> CommandSpec {
        let mode = match effect {
            Effect::Read => CallMode::ReadOnly,
            _ if FREES_SPACE.contains(&self.name) => CallMode::FreesSpace,
            _ => CallMode::Write,
        };
        CommandSpec { effect, mode, ..self }
    }

    /// Returns whether the command is allowed before authentication.
    pub(crate) fn allows_unauthenticated(&self) -> bool {
        use SessionCommand::{Auth, Hello, Quit, Reset};
        matches!(self.handler, Handler::Session(Auth | Hello | Quit | Reset))
    }

    /// Returns the arguments that are keys.
    pub(crate) fn key_arguments<'a>(
        &self,
        arguments: &'a [Argument],
    ) -> impl Iterator<Item = &'a Argument> + use<'a> {
        // Most commands have a single key, which needs no allocation.
        let is_single = matches!(self.keys, KeySpec::Range { first: 1, last: 1, .. });
        let positions = if is_single { Vec::new() } else { self.keys.positions(arguments) };
        is_single.then_some(1).into_iter().chain(positions).filter_map(|at| arguments.get(at))
    }

    /// Returns this command's entry in the reply to `COMMAND INFO`.
    fn info_entry(&self) -> RespValue {
        let positions = match self.keys {
            KeySpec::Range { first, last, step } => [first as i64, last as i64, step as i64],
            KeySpec::Counted { has_destination: true, .. } => [1, 1, 1],
            _ => [0, 0, 0],
        };
        let is_data_command = matches!(self.handler, Handler::Keys | Handler::Database(_));
        let flags = [
            ("readonly", is_data_command && self.effect == Effect::Read),
            ("write", is_data_command && self.effect != Effect::Read),
            ("denyoom", is_data_command && self.mode == CallMode::Write),
            ("blocking", self.effect == Effect::Blocking),
            ("pubsub", self.family == "Pub/sub"),
            ("noscript", !self.is_allowed_in_scripts()),
            ("no_auth", self.allows_unauthenticated()),
            ("movablekeys", matches!(self.keys, KeySpec::Counted { .. } | KeySpec::Custom(_))),
        ];
        let flags = flags.iter().filter(|flag| flag.1).map(|flag| RespValue::simple(flag.0));
        let mut entry = vec![
            RespValue::bulk(self.name),
            RespValue::Integer(self.arity.into()),
            RespValue::Set(flags.collect()),
        ];
        entry.extend(positions.map(RespValue::Integer));
        // The ACL categories, tips, key specifications and subcommands.
        entry.extend(std::iter::repeat_n(RespValue::Set(Vec::new()), 4));
        RespValue::Array(entry)
    }

    fn is_allowed_in_scripts(&self) -> bool {
        self.is_in_engine && self.handler != Handler::Script
    }
}

/// Whether a command works in some situation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Support {
    /// The situation cannot arise, because the command has no keys or only one.
    NotApplicable,
    /// The command works.
    Yes,
    /// The command fails with an error.
    No,
}

/// A description of a supported command, from which the documentation is generated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CommandInfo {
    /// The name in lower case.
    pub name: &'static str,
    /// The title of the group of related commands.
    pub family: &'static str,
    /// The number of arguments including the name. A negative value `-n` means at least `n`.
    pub arity: i32,
    /// Whether the command may write.
    pub is_write: bool,
    /// Whether the command may wait for data.
    pub is_blocking: bool,
    /// Whether scripts can call the command.
    pub in_scripts: bool,
    /// Whether the keys of the command may be in different shards.
    pub across_shards: Support,
    /// Whether at least one kind of quorum keyspace supports the command.
    pub on_quorum_keyspaces: Support,
}

/// Returns all supported commands, grouped by family.
pub fn commands() -> impl Iterator<Item = CommandInfo> {
    COMMANDS.iter().map(|command| {
        let listed_in = |names: &[&str]| match names.contains(&command.name) {
            true => Support::Yes,
            false => Support::No,
        };
        let across_shards = match (command.handler, command.keys) {
            (Handler::Database(_), _) => Support::Yes,
            (_, KeySpec::None | KeySpec::Range { first: 1, last: 1, .. }) => Support::NotApplicable,
            _ => listed_in(CROSS_SHARD_COMMANDS),
        };
        let on_quorum_keyspaces = match command.handler {
            Handler::Database(_) => Support::Yes,
            Handler::Keys | Handler::Script => listed_in(QUORUM_COMMANDS),
            Handler::Session(
                SessionCommand::Multi | SessionCommand::Exec | SessionCommand::Watch,
            ) => Support::No,
            Handler::Server(_) | Handler::Session(_) => Support::NotApplicable,
        };
        CommandInfo {
            name: command.name,
            family: command.family,
            arity: command.arity,
            is_write: command.effect != Effect::Read,
            is_blocking: command.effect == Effect::Blocking,
            in_scripts: command.is_allowed_in_scripts(),
            across_shards,
            on_quorum_keyspaces,
        }
    })
}

/// Executes the Redis `COMMAND` command.
pub(crate) fn run_command_command(arguments: &[Argument]) -> Result<RespValue, RespValue> {
    let subcommand = arguments.get(1).map_or_else(|| "INFO".to_owned(), |name| to_upper(name));
    let list = |is_listed: &dyn Fn(&str) -> bool| {
        let names = COMMANDS.iter().map(|command| command.name).filter(|name| is_listed(name));
        RespValue::Array(names.map(RespValue::bulk).collect())
    };
    Ok(match (&*subcommand, arguments.get(2..).unwrap_or_default()) {
        ("INFO" | "DOCS", names) if names.len() > MAX_DESCRIBED_COMMANDS => {
            return Err(RespValue::error(format!(
                "ERR COMMAND {subcommand} got {} names, but accepts at most \
                 {MAX_DESCRIBED_COMMANDS}; request fewer at a time",
                names.len()
            )));
        }
        ("INFO", []) => RespValue::Array(COMMANDS.iter().map(CommandSpec::info_entry).collect()),
        ("INFO", names) => {
            let entry = |name: &Argument| find(name).map(CommandSpec::info_entry);
            RespValue::Array(names.iter().map(|name| entry(name).unwrap_or_default()).collect())
        }
        ("COUNT", []) => RespValue::count(COMMANDS.len()),
        ("LIST", []) => list(&|_| true),
        ("LIST", [option, filter, value]) if to_upper(option) == "FILTERBY" => {
            check_pattern(value)?;
            let pattern = value.to_ascii_lowercase();
            match &*to_upper(filter) {
                "PATTERN" => list(&|name| glob_match(&pattern, name.as_bytes())),
                "MODULE" | "ACLCAT" => list(&|_| false),
                _ => return Err(CommandError::Syntax.into()),
            }
        }
        ("LIST", _) => return Err(CommandError::Syntax.into()),
        // redis-cli requests all documentation when it starts. After an error it uses its built-in
        // help, which describes the arguments.
        ("DOCS", []) => return Err(CommandError::WrongArity("command|docs").into()),
        ("DOCS", names) => {
            let entry = |command: &CommandSpec| {
                let group = RespValue::bulk(command.family.to_ascii_lowercase());
                [RespValue::bulk(command.name), RespValue::map([("group", group)])]
            };
            RespValue::Map(names.iter().filter_map(|name| find(name)).flat_map(entry).collect())
        }
        ("GETKEYS", command) => {
            let spec = resolve(command).map_err(|error| match error {
                CommandError::UnknownCommand(_) => {
                    CommandError::invalid("Invalid command specified")
                }
                _ => CommandError::invalid("Invalid number of arguments specified for command"),
            })?;
            let keys = spec.key_arguments(command).map(|key| RespValue::Bulk(to_value(key)));
            let keys: Vec<RespValue> = keys.collect();
            if keys.is_empty() && spec.handler != Handler::Script {
                return Err(RespValue::error("ERR The command has no key arguments"));
            }
            RespValue::Array(keys)
        }
        _ => return Err(unknown_subcommand("COMMAND", &subcommand)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parser::split_command;

    #[test]
    fn command_lookup_checks_name_and_arity() {
        let cases = [
            ("GeT a", true),
            ("get", false),
            ("get a b", false),
            ("set a b nx ex 5", true),
            ("ping", true),
            ("xadd a * b c", false),
        ];
        for (text, is_known) in cases {
            assert_eq!(resolve(&split_command(text)).is_ok(), is_known, "{text}");
        }
        let unknown = resolve(&[Argument::new(&[b'\n'; 1000])]).expect_err("unknown");
        assert!(unknown.to_string().len() < 200);
    }

    #[test]
    fn lists_of_names_agree_with_the_engine() {
        for name in [FREES_SPACE, CROSS_SHARD_COMMANDS, QUORUM_COMMANDS].concat() {
            assert!(find(name.as_bytes()).is_some_and(|command| command.is_in_engine), "{name}");
        }
        for (_, name, arity, _) in LOCAL_COMMANDS {
            assert_eq!(find(name.as_bytes()).map(|command| command.arity), Some(*arity), "{name}");
        }
        for command in COMMANDS.iter().filter(|command| command.handler == Handler::Keys) {
            assert!(!matches!(command.keys, KeySpec::None | KeySpec::Database), "{command:?}");
        }
    }

    #[test]
    fn command_getkeys_finds_keys_by_argument_position() {
        let cases = [
            ("get a", "a"),
            ("mset a 1 b 2", "a b"),
            ("blpop a b 0", "a b"),
            ("evalsha 0 2 a b c", "a b"),
        ];
        let getkeys =
            |text| run_command_command(&split_command(&format!("COMMAND GETKEYS {text}")));
        for (text, expected) in cases {
            let keys = expected.split(' ').map(RespValue::bulk).collect();
            assert_eq!(getkeys(text), Ok(RespValue::Array(keys)), "{text}");
        }
        assert!(getkeys("ping").is_err());
    }

    #[test]
    fn command_rejects_too_many_names_and_long_patterns() {
        let names = " get".repeat(MAX_DESCRIBED_COMMANDS + 1);
        let filter = format!("LIST FILTERBY PATTERN *[{}", "0".repeat(1000));
        for arguments in [format!("INFO{names}"), format!("DOCS{names}"), filter] {
            assert!(run_command_command(&split_command(&format!("COMMAND {arguments}"))).is_err());
        }
    }
}
