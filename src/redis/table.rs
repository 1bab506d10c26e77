//! The table of supported commands, and the `COMMAND` command that describes them.

use self::CommandHandler::{Node, Session};
use crate::arguments::{Argument, to_value};
use crate::commands::{self, to_upper};
use crate::plan::{PlanCommandFn, PlanOrReply};
use crate::reply::RespValue;
use crate::server_info;

/// A command, with the metadata that `COMMAND` reports.
pub(crate) struct CommandSpec {
    name: &'static str,
    /// Number of arguments including the name. A negative value `-n` means at least `n`.
    arity: i64,
    /// The command's Redis flags, separated by spaces.
    flags: &'static str,
    /// Positions of the first and last key, and the step between keys. Negative positions count
    /// from the end.
    keys: [i64; 3],
    pub(crate) handler: CommandHandler,
}

/// How a command is executed.
#[derive(Clone, Copy)]
pub(crate) enum CommandHandler {
    /// The node executes the command. The contained function parses the arguments, and returns
    /// either a job for the node to execute or an immediate reply.
    Node(PlanCommandFn),
    /// The connection's session executes the command itself, after all preceding commands have
    /// finished.
    Session(SessionCommand),
}

/// The commands that the connection's `RedisSession` executes directly, such as those that change
/// the state of the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[rustfmt::skip]
pub(crate) enum SessionCommand {
    Auth, Client, Cluster, Dbsize, Discard, Exec, Hello, Info, Multi, Quit, Reset, Scan, Select,
    Unwatch, Wait, Watch,
}

macro_rules! commands {
    ($($($name:literal)+ => $arity:literal $flags:ident $keys:ident $run:expr;)*) => {
        static COMMANDS: &[CommandSpec] = &[$($(
            CommandSpec { name: $name, arity: $arity, flags: $flags, keys: $keys, handler: $run },
        )+)*];
    };
}

const READS: &str = "readonly fast";
const WRITES: &str = "write denyoom fast";
const DELETES: &str = "write fast";
const OTHER: &str = "fast";
const NO_AUTH: &str = "fast no_auth";

/// Values for `CommandSpec::keys`. A command has no keys (`NO_KEY`), only its first argument is a
/// key (`ONE`), all arguments are keys (`ALL`), or keys and values alternate (`PAIRS`).
const NO_KEY: [i64; 3] = [0, 0, 0];
const ONE: [i64; 3] = [1, 1, 1];
const ALL: [i64; 3] = [1, -1, 1];
const PAIRS: [i64; 3] = [1, -1, 2];

commands! {
    "get" => 2 READS ONE Node(commands::get);
    "set" => -3 WRITES ONE Node(commands::set);
    "incr" "decr" => 2 WRITES ONE Node(commands::incr);
    "incrby" "decrby" => 3 WRITES ONE Node(commands::incr);
    "incrbyfloat" => 3 WRITES ONE Node(commands::incrbyfloat);
    "mget" => -2 READS ALL Node(commands::mget);
    "mset" => -3 WRITES PAIRS Node(commands::mset);
    "msetnx" => -3 WRITES PAIRS Node(commands::setnx);
    "setnx" => 3 WRITES ONE Node(commands::setnx);
    "setex" "psetex" => 4 WRITES ONE Node(commands::setex);
    "getset" => 3 WRITES ONE Node(commands::getset);
    "getdel" => 2 DELETES ONE Node(commands::getdel);
    "getex" => -2 DELETES ONE Node(commands::getex);
    "append" => 3 WRITES ONE Node(commands::append);
    "strlen" => 2 READS ONE Node(commands::strlen);
    "getrange" "substr" => 4 READS ONE Node(commands::getrange);

    "del" "unlink" => -2 DELETES ALL Node(commands::count_keys);
    "exists" "touch" => -2 READS ALL Node(commands::count_keys);
    "expire" "pexpire" "expireat" "pexpireat" => -3 DELETES ONE Node(commands::expire);
    "ttl" "pttl" "expiretime" "pexpiretime" => 2 READS ONE Node(commands::ttl);
    "persist" => 2 DELETES ONE Node(commands::persist);
    "type" => 2 READS ONE Node(commands::type_of);

    "sadd" => -3 WRITES ONE Node(commands::update_set);
    "srem" => -3 DELETES ONE Node(commands::update_set);
    "smembers" => 2 READS ONE Node(commands::smembers);
    "sismember" => 3 READS ONE Node(commands::sismember);
    "smismember" => -3 READS ONE Node(commands::sismember);
    "scard" => 2 READS ONE Node(commands::scard);

    "multi" => 1 OTHER NO_KEY Session(SessionCommand::Multi);
    "exec" => 1 OTHER NO_KEY Session(SessionCommand::Exec);
    "discard" => 1 OTHER NO_KEY Session(SessionCommand::Discard);
    "watch" => -2 OTHER ALL Session(SessionCommand::Watch);
    "unwatch" => 1 OTHER NO_KEY Session(SessionCommand::Unwatch);

    "ping" => -1 OTHER NO_KEY Node(ping_or_echo_reply);
    "echo" => 2 OTHER NO_KEY Node(ping_or_echo_reply);
    "hello" => -1 NO_AUTH NO_KEY Session(SessionCommand::Hello);
    "auth" => -2 NO_AUTH NO_KEY Session(SessionCommand::Auth);
    "select" => 2 OTHER NO_KEY Session(SessionCommand::Select);
    "client" => -2 OTHER NO_KEY Session(SessionCommand::Client);
    "quit" => -1 NO_AUTH NO_KEY Session(SessionCommand::Quit);
    "reset" => 1 NO_AUTH NO_KEY Session(SessionCommand::Reset);

    "scan" => -2 READS NO_KEY Session(SessionCommand::Scan);
    "dbsize" => 1 READS NO_KEY Session(SessionCommand::Dbsize);
    "wait" => 3 OTHER NO_KEY Session(SessionCommand::Wait);
    "command" => -1 OTHER NO_KEY Node(command_introspection_reply);
    "config" => -2 OTHER NO_KEY Node(server_info::config_reply);
    "info" => -1 OTHER NO_KEY Session(SessionCommand::Info);
    "cluster" => -2 OTHER NO_KEY Session(SessionCommand::Cluster);
}

/// Returns the reply to the Redis `PING` and `ECHO` commands.
fn ping_or_echo_reply(arguments: &[Argument], _now_ms: u64) -> PlanOrReply {
    Err(match arguments {
        [_] => RespValue::Simple("PONG"),
        [_, text] => RespValue::Bulk(to_value(text)),
        _ => RespValue::wrong_arity_error("ping"),
    })
}

/// Looks up a command by name, ignoring case.
fn find_by_name(name: &[u8]) -> Option<&'static CommandSpec> {
    COMMANDS.iter().find(|command| command.name.as_bytes().eq_ignore_ascii_case(name))
}

/// Looks up the command named by the first argument.
///
/// # Errors
/// Returns an error reply if the command is unknown or has the wrong number of arguments.
pub(crate) fn find_and_check_arity(
    arguments: &[Argument],
) -> Result<&'static CommandSpec, RespValue> {
    let name = arguments.first().map_or(&[][..], |name| &name[..name.len().min(64)]);
    let unknown = || RespValue::error(format!("ERR unknown command '{}'", name.escape_ascii()));
    let command = find_by_name(name).ok_or_else(unknown)?;
    let count = arguments.len() as i64;
    let arity_matches = count == command.arity || (command.arity < 0 && count >= -command.arity);
    if arity_matches { Ok(command) } else { Err(RespValue::wrong_arity_error(command.name)) }
}

impl CommandSpec {
    /// Returns whether the command is allowed before authentication.
    pub(crate) fn allows_unauthenticated(&self) -> bool {
        self.flags == NO_AUTH
    }

    /// Returns the number of arguments that make up one item of a multi-key command. For example,
    /// this is 2 for `MSET`, whose items are key-value pairs.
    fn arguments_per_item(&self) -> usize {
        usize::try_from(self.keys[2]).unwrap_or(1).max(1)
    }

    /// Returns the number of items in a command, for comparison with the node's maximum batch size.
    /// The items are the keys of a multi-key command, or the arguments after the key of a
    /// single-key command.
    pub(crate) fn item_count(&self, arguments: &[Argument]) -> usize {
        (arguments.len() - 1 - usize::from(self.keys == ONE)) / self.arguments_per_item()
    }

    /// Returns the arguments that are keys, as `COMMAND GETKEYS` reports them.
    fn key_arguments(&self, arguments: &[Argument]) -> Vec<RespValue> {
        let [first, last, _] = self.keys;
        let last = if last < 0 { arguments.len() as i64 + last } else { last };
        let positions = (first..=last).step_by(self.arguments_per_item()).filter(|_| first > 0);
        let key = |index: i64| arguments.get(usize::try_from(index).ok()?).map(to_value);
        positions.filter_map(key).map(RespValue::Bulk).collect()
    }

    /// Returns this command's entry in the reply to `COMMAND INFO`.
    fn command_info_entry(&self) -> RespValue {
        let flags = self.flags.split_whitespace().map(RespValue::Simple).collect();
        let keys = self.keys.map(RespValue::Integer);
        let details =
            [RespValue::bulk(self.name), RespValue::Integer(self.arity), RespValue::Array(flags)];
        RespValue::Array(details.into_iter().chain(keys).collect())
    }
}

/// Returns the reply to the Redis `COMMAND` command and its subcommands. `COMMAND DOCS` is not
/// implemented, so redis-cli falls back to its built-in help.
fn command_introspection_reply(arguments: &[Argument], _now_ms: u64) -> PlanOrReply {
    let subcommand = arguments.get(1).map(|subcommand| to_upper(subcommand)).unwrap_or_default();
    Err(match (&*subcommand, arguments.get(2..).unwrap_or_default()) {
        ("" | "INFO", []) => {
            RespValue::Array(COMMANDS.iter().map(CommandSpec::command_info_entry).collect())
        }
        ("INFO", names) => {
            let details = |name: &Argument| {
                find_by_name(name).map_or(RespValue::NullArray, CommandSpec::command_info_entry)
            };
            RespValue::Array(names.iter().map(details).collect())
        }
        ("COUNT", _) => RespValue::Integer(COMMANDS.len() as i64),
        ("LIST", _) => {
            RespValue::Array(COMMANDS.iter().map(|command| RespValue::bulk(command.name)).collect())
        }
        ("GETKEYS", command) => match find_and_check_arity(command)?.key_arguments(command) {
            keys if keys.is_empty() => RespValue::error("ERR The command has no key arguments"),
            keys => RespValue::Array(keys),
        },
        _ => RespValue::unknown_subcommand_error("COMMAND", &subcommand),
    })
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::arguments::split_command;

    #[test]
    fn command_lookup_checks_name_and_arity() {
        let cases = [
            ("GeT a", true),
            ("get", false),
            ("get a b", false),
            ("set a b nx ex 5", true),
            ("set a", false),
            ("ping", true),
            ("hgetall a", false),
        ];
        for (text, is_known) in cases {
            assert_eq!(find_and_check_arity(&split_command(text)).is_ok(), is_known, "{text}");
        }
        let unknown = find_and_check_arity(&[Argument::new(&[b'\n'; 1000])]).err();
        assert!(matches!(unknown, Some(RespValue::Error(text)) if text.len() < 200));
    }

    #[test]
    fn item_count_is_number_of_keys_or_set_elements() {
        let cases = [("del a b c", 3), ("mset a 1 b 2", 2), ("sadd k 1 2 3", 3), ("get k", 0)];
        for (text, items) in cases {
            let arguments = split_command(text);
            let counted =
                find_and_check_arity(&arguments).map(|command| command.item_count(&arguments)).ok();
            assert_eq!(counted, Some(items), "{text}");
        }
    }

    #[test]
    fn command_getkeys_finds_keys_by_argument_position() {
        let cases = [
            ("GETKEYS get a", "a"),
            ("GETKEYS mset a 1 b 2", "a b"),
            ("GETKEYS del a b c", "a b c"),
            ("GETKEYS set a b", "a"),
        ];
        for (text, expected) in cases {
            let keys = expected.split(' ').map(RespValue::bulk).collect();
            let found = command_introspection_reply(&split_command(&format!("COMMAND {text}")), 0);
            assert_eq!(found.err(), Some(RespValue::Array(keys)), "{text}");
        }
        let none = command_introspection_reply(&split_command("COMMAND GETKEYS ping"), 0);
        assert!(matches!(none, Err(RespValue::Error(_))));
    }

    proptest! {
        /// Command handlers index into their arguments without bounds checks of their own. This
        /// test verifies that no handler panics on arguments that pass the arity check.
        #[test]
        fn handlers_never_panic(
            index in 0..COMMANDS.len(),
            rest in vec(prop_oneof![
                prop::sample::select(vec!["-1", "5", "NX", "EX", "GET", "0.5", "PERSIST"])
                    .prop_map(|word| Argument::new(word.as_bytes())),
                vec(any::<u8>(), 0..5).prop_map(|bytes| Argument::new(&bytes)),
            ], 0..7),
        ) {
            let name = Argument::new(COMMANDS[index].name.as_bytes());
            let arguments: Vec<Argument> = std::iter::once(name).chain(rest).collect();
            if let (Ok(command), CommandHandler::Node(prepare)) = (find_and_check_arity(&arguments), COMMANDS[index].handler) {
                let _job = prepare(&arguments, 1_700_000_000_000);
                let _keys = command.key_arguments(&arguments);
            }
            let _described = command_introspection_reply(&arguments, 0);
        }
    }
}
