//! The flags of `coterie update`, which change the fields of a record in command-line order.

use anyhow::{Context, Result};
use clap::{ArgMatches, Args, Command, FromArgMatches};
use coterie_client::Update;

/// One operation on the field with the given name.
#[derive(Clone, Debug, PartialEq, Eq)]
enum FieldChange {
    Set(String, String),
    Increment(String, i64),
    AddElement(String, String),
    RemoveElement(String, String),
    Remove(String),
}

#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
struct FieldFlags {
    /// Set a field to a value.
    #[arg(long, value_name = "FIELD=VALUE", value_parser = parse_set)]
    set: Vec<FieldChange>,
    /// Add a number to a counter. The number can be negative.
    #[arg(long, value_name = "FIELD=NUMBER", value_parser = parse_increment)]
    incr: Vec<FieldChange>,
    /// Add an element to a set.
    #[arg(long, value_name = "FIELD=ELEMENT", value_parser = parse_add_element)]
    add: Vec<FieldChange>,
    /// Remove an element from a set. A concurrent add wins.
    #[arg(long, value_name = "FIELD=ELEMENT", value_parser = parse_remove_element)]
    remove_element: Vec<FieldChange>,
    /// Remove a field of any type.
    #[arg(long, value_name = "FIELD", value_parser = parse_remove)]
    remove: Vec<FieldChange>,
}

/// Splits an argument at its first `=`, into a field name and an operand.
pub(super) fn split_argument(argument: &str) -> Result<(String, String)> {
    let parts = argument.split_once('=');
    let (field, operand) = parts.context("expected `=` after the name of the field")?;
    Ok((field.to_owned(), operand.to_owned()))
}

fn parse_set(argument: &str) -> Result<FieldChange> {
    split_argument(argument).map(|(field, value)| FieldChange::Set(field, value))
}

fn parse_increment(argument: &str) -> Result<FieldChange> {
    let (field, number) = split_argument(argument)?;
    let by = number.parse().context("expected a signed 64-bit integer, as in visits=1")?;
    Ok(FieldChange::Increment(field, by))
}

fn parse_add_element(argument: &str) -> Result<FieldChange> {
    split_argument(argument).map(|(field, element)| FieldChange::AddElement(field, element))
}

fn parse_remove_element(argument: &str) -> Result<FieldChange> {
    split_argument(argument).map(|(field, element)| FieldChange::RemoveElement(field, element))
}

fn parse_remove(field: &str) -> Result<FieldChange> {
    anyhow::ensure!(!field.is_empty(), "expected the name of a field");
    Ok(FieldChange::Remove(field.to_owned()))
}

/// The operations of an update, in command-line order.
///
/// clap's derive macro collects the values of each flag separately, so this type merges them.
#[derive(Debug)]
pub(crate) struct FieldArgs {
    changes: Vec<FieldChange>,
}

impl FieldArgs {
    /// Adds the operations to a request.
    pub(crate) fn add_to(self, update: Update) -> Update {
        self.changes.into_iter().fold(update, |update, change| match change {
            FieldChange::Set(field, value) => update.set(field, value),
            FieldChange::Increment(field, by) => update.increment(field, by),
            FieldChange::AddElement(field, element) => update.add_elements(field, [element]),
            FieldChange::RemoveElement(field, element) => update.remove_elements(field, [element]),
            FieldChange::Remove(field) => update.remove(field),
        })
    }
}

impl FromArgMatches for FieldArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let flags = FieldFlags::from_arg_matches(matches)?;
        let mut indexed: Vec<(usize, FieldChange)> = Vec::new();
        for (id, changes) in [
            ("set", flags.set),
            ("incr", flags.incr),
            ("add", flags.add),
            ("remove_element", flags.remove_element),
            ("remove", flags.remove),
        ] {
            indexed.extend(matches.indices_of(id).into_iter().flatten().zip(changes));
        }
        indexed.sort_by_key(|(index, _)| *index);
        Ok(FieldArgs { changes: indexed.into_iter().map(|(_, change)| change).collect() })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Args for FieldArgs {
    fn augment_args(command: Command) -> Command {
        FieldFlags::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        FieldFlags::augment_args_for_update(command)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<FieldArgs, clap::Error> {
        let command = FieldArgs::augment_args(Command::new("update"));
        FieldArgs::from_arg_matches(&command.try_get_matches_from(line.split(' '))?)
    }

    #[test]
    fn changes_keep_command_line_order() {
        let line =
            "update --remove a --set a=b=c --remove-element t=x --incr n=-2 --add=t=x --set e=";
        let expected = [
            FieldChange::Remove("a".into()),
            FieldChange::Set("a".into(), "b=c".into()),
            FieldChange::RemoveElement("t".into(), "x".into()),
            FieldChange::Increment("n".into(), -2),
            FieldChange::AddElement("t".into(), "x".into()),
            FieldChange::Set("e".into(), String::new()),
        ];
        assert_eq!(parse(line).expect("parses").changes, expected);
    }

    #[test]
    fn missing_or_malformed_changes_are_rejected() {
        for line in ["update", "update --set a", "update --incr n=x", "update --remove="] {
            assert!(parse(line).is_err(), "{line} was accepted");
        }
    }
}
