//! Describes the commands in the table, for the `COMMAND` command and for the documentation.

use coterie_core::types::MergeStrategy;
use coterie_redis_engine::arguments::{to_upper, to_value};
use coterie_redis_engine::command::{Argument, Command, CommandError, Effect, KeySpec};
use coterie_redis_engine::glob::{check_pattern, glob_match};
use coterie_redis_engine::reply::{RespResult, RespValue};
use coterie_redis_engine::route::{QuorumOperation, Route, SessionCommand};
use coterie_redis_engine::table::{self, FAMILIES};

use crate::errors::unknown_subcommand;

/// Maximum number of names in `COMMAND INFO` or `COMMAND DOCS`.
const MAX_DESCRIBED_COMMANDS: usize = 1000;

/// Returns the title of the family of `command`.
fn family_of(command: &Command) -> &'static str {
    let mut families = FAMILIES.iter();
    let family = families.find(|family| family.commands.iter().any(|it| it.name == command.name));
    family.expect("invariant: every command is in a family").title
}

/// Returns the entry of `command` in the reply to `COMMAND INFO`.
fn info_entry(command: &Command) -> RespValue {
    let positions = match command.keys {
        KeySpec::Range { first, last, step } => [first as i64, last as i64, step as i64],
        KeySpec::Counted { has_destination: true, .. } => [1, 1, 1],
        _ => [0, 0, 0],
    };
    let is_data_command = matches!(command.route, Route::Keys | Route::Database(_));
    let flags = [
        ("readonly", is_data_command && command.effect == Effect::Read),
        ("write", is_data_command && command.effect != Effect::Read),
        ("blocking", command.is_blocking),
        ("pubsub", family_of(command) == "Pub/sub"),
        ("noscript", !command.is_allowed_in_scripts()),
        ("no_auth", command.allows_unauthenticated()),
        ("movablekeys", matches!(command.keys, KeySpec::Counted { .. } | KeySpec::Custom(_))),
    ];
    let flags = flags.iter().filter(|flag| flag.1).map(|flag| RespValue::simple(flag.0));
    let mut entry = vec![
        RespValue::bulk(command.name),
        RespValue::Integer(command.arity.into()),
        RespValue::Set(flags.collect()),
    ];
    entry.extend(positions.map(RespValue::Integer));
    // The ACL categories, tips, key specifications and subcommands.
    entry.extend(std::iter::repeat_n(RespValue::Set(Vec::new()), 4));
    RespValue::Array(entry)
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
    /// The merge strategy that a quorum keyspace must have, if only one supports the command.
    pub required_merge: Option<MergeStrategy>,
}

/// Returns all supported commands, grouped by family.
pub fn commands() -> impl Iterator<Item = CommandInfo> {
    table::all().map(|command| {
        let supported_if = |condition: bool| if condition { Support::Yes } else { Support::No };
        let across_shards = match (command.route, command.keys) {
            (Route::Database(_), _) => Support::Yes,
            (_, KeySpec::None) => Support::NotApplicable,
            (_, KeySpec::Range { first, last, .. }) if first as isize == last => {
                Support::NotApplicable
            }
            _ => supported_if(command.cross_shard.is_some()),
        };
        let on_quorum_keyspaces = match command.route {
            Route::Database(_) => Support::Yes,
            Route::Keys | Route::Script => supported_if(command.quorum.is_some()),
            Route::Session(
                SessionCommand::Multi | SessionCommand::Exec | SessionCommand::Watch,
            ) => Support::No,
            Route::Server(_) | Route::Session(_) => Support::NotApplicable,
        };
        CommandInfo {
            name: command.name,
            family: family_of(command),
            arity: command.arity,
            is_write: command.effect != Effect::Read,
            is_blocking: command.is_blocking,
            in_scripts: command.is_allowed_in_scripts(),
            across_shards,
            on_quorum_keyspaces,
            required_merge: command
                .quorum
                .and_then(QuorumOperation::record_feature)
                .map(|_| MergeStrategy::Record),
        }
    })
}

/// Executes the Redis `COMMAND` command.
pub(crate) fn run_command_command(arguments: &[Argument]) -> RespResult {
    let subcommand = arguments.get(1).map_or_else(|| "INFO".to_owned(), |name| to_upper(name));
    let list = |is_listed: &dyn Fn(&str) -> bool| {
        let names = table::all().map(|command| command.name).filter(|name| is_listed(name));
        RespValue::bulks(names)
    };
    Ok(match (&*subcommand, arguments.get(2..).unwrap_or_default()) {
        ("INFO" | "DOCS", names) if names.len() > MAX_DESCRIBED_COMMANDS => {
            return Err(RespValue::error(format!(
                "ERR COMMAND {subcommand} got {} names, but accepts at most \
                 {MAX_DESCRIBED_COMMANDS}; request fewer at a time",
                names.len()
            )));
        }
        ("INFO", []) => RespValue::Array(table::all().map(info_entry).collect()),
        ("INFO", names) => {
            let entry = |name: &Argument| table::find(name).map(info_entry);
            RespValue::Array(names.iter().map(|name| entry(name).unwrap_or_default()).collect())
        }
        ("COUNT", []) => RespValue::count(table::all().count()),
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
            let entry = |command: &Command| {
                let group = RespValue::bulk(family_of(command).to_ascii_lowercase());
                (command.name, RespValue::map([("group", group)]))
            };
            RespValue::map(names.iter().filter_map(|name| table::find(name)).map(entry))
        }
        ("GETKEYS", command) => {
            let spec = table::resolve(command).map_err(|error| match error {
                CommandError::WrongArity(_) => {
                    CommandError::invalid("Invalid number of arguments specified for command")
                }
                _ => CommandError::invalid("Invalid command specified"),
            })?;
            let keys = spec.key_arguments(command).map(|key| RespValue::Bulk(to_value(key)));
            let keys: Vec<RespValue> = keys.collect();
            if keys.is_empty() && spec.route != Route::Script {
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
