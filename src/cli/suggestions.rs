//! Suggestions for command names that users know from other tools.
//!
//! clap suggests only names with a similar spelling, so for `set` it would suggest `get`.

use std::ffi::OsString;

use clap::Command;
use clap::error::{ContextKind, ErrorKind};

/// Commands that do not exist, and the command to use instead. A name can have several entries.
const SUGGESTIONS: &[(&[&str], &str)] = &[
    (&["set", "write"], "put"),
    (&["read"], "get"),
    (&["del", "rm", "remove"], "delete"),
    (&["incr", "decr"], "increment"),
    (&["ls", "list", "keys"], "scan --keys-only"),
    (&["exists"], "get KEY --exists"),
    (&["cas"], "put KEY NEW --expect-value OLD"),
    (&["append"], "put KEY VALUE --append"),
    (&["get-and-set", "getset"], "put KEY VALUE --print-previous"),
    (&["update-set"], "update KEY --add ELEMENT --remove-element ELEMENT"),
    (&["txn"], "transact"),
    (&["ring"], "inspect KEY --owners"),
    (&["ring", "members", "node list"], "cluster members"),
    (&["leader"], "raft transfer-leader"),
    (&["engine"], "serve --engine ENGINE"),
    (&["cluster token"], "token create --join"),
    (&["config get", "config list"], "config show"),
    (&["keyspace describe", "keyspace show"], "keyspace list NAME"),
    (&["user describe", "user show"], "user list NAME"),
    (&["role describe", "role show"], "role list NAME"),
];

/// Replaces an error about an unknown command if [`SUGGESTIONS`] has an entry for it, or about a
/// data type given to `--merge`. `args` is the command line, including the name of the binary.
pub(super) fn add_suggestion(error: clap::Error, cli: &Command, args: &[OsString]) -> clap::Error {
    let context = |kind| error.get(kind).map(ToString::to_string).unwrap_or_default();
    if context(ContextKind::InvalidArg).starts_with("--merge ")
        && matches!(context(ContextKind::InvalidValue).as_str(), "counter" | "set")
    {
        let message = "counters and sets are stored in record keyspaces; use `--merge record`\n";
        return clap::Error::raw(ErrorKind::InvalidValue, message);
    }
    let name = error.get(ContextKind::InvalidSubcommand).map(ToString::to_string);
    let Some(name) = name.filter(|_| error.kind() == ErrorKind::InvalidSubcommand) else {
        return error;
    };
    let words = args.iter().skip(1).filter_map(|arg| arg.to_str());
    let parent = words.take_while(|word| *word != name).find_map(|word| cli.find_subcommand(word));
    let path = match parent {
        Some(parent) => format!("{} {name}", parent.get_name()),
        None => name,
    };
    let lowercase = path.to_ascii_lowercase();
    let commands: Vec<String> = SUGGESTIONS
        .iter()
        .filter(|(names, _)| names.contains(&lowercase.as_str()))
        .map(|(_, suggestion)| format!("`coterie {suggestion}`"))
        .collect();
    if commands.is_empty() {
        return error;
    }
    let message = format!("`coterie {path}` is not a command; use {}\n", commands.join(" or "));
    clap::Error::raw(ErrorKind::InvalidSubcommand, message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::parse_command_line;

    #[test]
    fn data_type_as_merge_strategy_suggests_records() {
        for name in ["counter", "set"] {
            let line = format!("coterie keyspace create k --merge {name}");
            let message = parse_command_line(line.split(' ')).expect_err(&line).to_string();
            assert!(message.contains("use `--merge record`"), "{message}");
        }
    }

    #[test]
    fn every_suggestion_is_shown_and_names_an_existing_command() {
        let error = |line: String| parse_command_line(line.split(' ')).expect_err(&line);
        for (names, suggestion) in SUGGESTIONS {
            let help = error(format!("coterie {suggestion} --help"));
            assert_eq!(help.kind(), ErrorKind::DisplayHelp, "{help}");
            for name in *names {
                let message = error(format!("coterie {name} x")).to_string();
                assert!(message.contains(&format!("`coterie {suggestion}`")), "{message}");
            }
        }
    }
}
