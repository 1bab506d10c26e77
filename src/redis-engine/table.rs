//! The table of the commands that run at the leader of a shard.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use crate::command::{Argument, Command, CommandError};
use crate::commands::{expiry, hashes, keys, lists, server, sets, sort, sorted_sets, strings};
use crate::script;

/// A group of related commands, as in the Redis documentation.
#[derive(Debug)]
pub struct Family {
    /// The heading of the family in the compatibility table.
    pub title: &'static str,
    /// The commands.
    pub commands: &'static [Command],
}

/// All commands, by family.
pub static FAMILIES: &[Family] = &[
    Family { title: "Strings", commands: strings::COMMANDS },
    Family { title: "Keys", commands: keys::COMMANDS },
    Family { title: "Expiry", commands: expiry::COMMANDS },
    Family { title: "Hashes", commands: hashes::COMMANDS },
    Family { title: "Lists", commands: lists::COMMANDS },
    Family { title: "Sets", commands: sets::COMMANDS },
    Family { title: "Sorted sets", commands: sorted_sets::COMMANDS },
    Family { title: "Sorting", commands: sort::COMMANDS },
    Family { title: "Scripting", commands: script::COMMANDS },
    Family { title: "Server", commands: server::COMMANDS },
];

/// No command has a longer name.
const MAX_NAME_BYTES: usize = 32;

static BY_NAME: LazyLock<BTreeMap<&'static [u8], &'static Command>> =
    LazyLock::new(|| all().map(|command| (command.name.as_bytes(), command)).collect());

/// Iterates over all commands.
pub fn all() -> impl Iterator<Item = &'static Command> {
    FAMILIES.iter().flat_map(|family| family.commands)
}

/// Looks up a command by name, ignoring case.
pub fn find(name: &[u8]) -> Option<&'static Command> {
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
pub fn resolve(arguments: &[Argument]) -> Result<&'static Command, CommandError> {
    let name = arguments.first().map_or(&[][..], |name| &name[..name.len().min(64)]);
    let unknown = || CommandError::UnknownCommand(name.escape_ascii().to_string());
    let command = find(name).ok_or_else(unknown)?;
    if !command.accepts_argument_count(arguments.len()) {
        return Err(CommandError::WrongArity(command.name));
    }
    Ok(command)
}
