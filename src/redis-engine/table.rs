//! The table of all commands.
//!
//! The client's node, the leader, scripts, `COMMAND` and the documentation all use this table. A
//! command such as `KEYS` has both a route and a handler: the client's node executes it, except in
//! a transaction or script.

use std::sync::LazyLock;

use crate::command::{Argument, Command, CommandError, CommandResult};
use crate::commands::{
    bitmaps, expiry, hashes, hyperloglogs, keys, lists, server, sets, sort, sorted_sets, streams,
    strings,
};
use crate::{script, unsupported};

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
    Family { title: "Bitmaps", commands: bitmaps::COMMANDS },
    Family { title: "HyperLogLog", commands: hyperloglogs::COMMANDS },
    Family { title: "Keys", commands: keys::COMMANDS },
    Family { title: "Expiry", commands: expiry::COMMANDS },
    Family { title: "Hashes", commands: hashes::COMMANDS },
    Family { title: "Lists", commands: lists::COMMANDS },
    Family { title: "Sets", commands: sets::COMMANDS },
    Family { title: "Sorted sets", commands: sorted_sets::COMMANDS },
    Family { title: "Streams", commands: streams::COMMANDS },
    Family { title: "Sorting", commands: sort::COMMANDS },
    Family { title: "Scripting", commands: script::COMMANDS },
    Family { title: "Server", commands: server::SERVER_COMMANDS },
    Family { title: "Transactions", commands: server::TRANSACTION_COMMANDS },
    Family { title: "Pub/sub", commands: server::PUBSUB_COMMANDS },
    Family { title: "Connection", commands: server::CONNECTION_COMMANDS },
];

/// No command has a longer name.
const MAX_NAME_BYTES: usize = 32;

/// The number of buckets for each name length. The low five bits of the first letter select the
/// bucket, because they are the same in upper and lower case.
const INITIALS: usize = 32;

/// The commands, grouped by [`bucket_of`]. Each command of a pipeline is looked up several times,
/// so a lookup must compare only a few names.
static BUCKETS: LazyLock<Vec<Vec<&'static Command>>> = LazyLock::new(|| {
    let mut buckets = vec![Vec::new(); (MAX_NAME_BYTES + 1) * INITIALS];
    for command in all() {
        buckets[bucket_of(command.name.as_bytes())].push(command);
    }
    buckets
});

/// Returns the bucket index for a command name, based on its length and first letter.
fn bucket_of(name: &[u8]) -> usize {
    name.len() * INITIALS + name.first().map_or(0, |initial| usize::from(*initial) % INITIALS)
}

/// Iterates over all commands.
pub fn all() -> impl Iterator<Item = &'static Command> {
    FAMILIES.iter().flat_map(|family| family.commands)
}

/// Looks up a command by name, ignoring case.
pub fn find(name: &[u8]) -> Option<&'static Command> {
    let bucket = BUCKETS.get(bucket_of(name))?;
    bucket.iter().copied().find(|command| command.name.as_bytes().eq_ignore_ascii_case(name))
}

/// Looks up the command that the first argument names.
///
/// # Errors
/// Fails if the command is unknown or unsupported, or has the wrong number of arguments.
pub fn resolve(arguments: &[Argument]) -> CommandResult<&'static Command> {
    let name = arguments.first().map_or(&[][..], |name| &name[..name.len().min(64)]);
    let command = find(name).ok_or_else(|| unsupported::command_error(name))?;
    if !command.accepts_argument_count(arguments.len()) {
        return Err(CommandError::WrongArity(command.name));
    }
    Ok(command)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Effect, KeySpec};
    use crate::route::{QuorumOperation, Route};
    use crate::testing::{TestDatabase, parse_command};

    #[test]
    fn command_lookup_checks_name_and_arity() {
        let cases = [
            ("GeT a", true),
            ("get", false),
            ("get a b", false),
            ("set a b nx ex 5", true),
            ("ping", true),
            ("nope a", false),
        ];
        for (text, is_known) in cases {
            assert_eq!(resolve(&parse_command(text)).is_ok(), is_known, "{text}");
        }
        let unknown = resolve(&[Argument::new(&[b'\n'; 1000])]).expect_err("unknown");
        assert!(unknown.to_string().len() < 200);
    }

    #[test]
    fn errors_distinguish_unsupported_commands_from_misspelled_ones() {
        let mut database = TestDatabase::default();
        let unsupported = "!ERR unsupported command 'geoadd': Coterie does not support geo";
        database.check("geoadd", unsupported);
        database.check("EVAL redis.call('geoadd') 0", unsupported);
        database.check("MEMORY doctor", "!ERR unsupported subcommand 'DOCTOR'");
        database.check("MEMORY nurse", "!ERR unknown subcommand 'NURSE'");
        assert_eq!(database.run("geoaddx").error_text(), Some("ERR unknown command 'geoaddx'"));
        // The fallbacks of clients depend on the start of these errors.
        for name in ["WAITAOF", "HEXPIRE", "ft.search"] {
            database.check(name, &format!("!ERR unknown command '{name}': Coterie does not"));
        }
    }

    #[test]
    fn names_are_unique_and_sorted_within_each_family() {
        for command in all() {
            let found = find(command.name.to_uppercase().as_bytes());
            assert!(found.is_some_and(|found| std::ptr::eq(found, command)), "{}", command.name);
        }
        for Family { title, commands } in FAMILIES {
            assert!(commands.is_sorted_by_key(|command| command.name), "{title}");
        }
    }

    #[test]
    fn columns_of_each_command_agree() {
        for command in all() {
            if command.route == Route::Keys {
                assert!(!matches!(command.keys, KeySpec::None | KeySpec::Database), "{command:?}");
            }
            if let Some(operation) = command.quorum {
                let is_read = matches!(operation, QuorumOperation::Read(_));
                assert_eq!(is_read, command.effect == Effect::Read, "{command:?}");
            }
            // `key_groups` requires this form.
            let has_only_keys = matches!(command.keys, KeySpec::Range { first: 1, last: -1, .. });
            assert!(command.cross_shard.is_none() || has_only_keys, "{command:?}");
            let is_groupable = has_only_keys || command.keys.is_single();
            assert!(command.quorum.is_none() || is_groupable, "{command:?}");
        }
    }
}
