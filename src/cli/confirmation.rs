//! Prompts that confirm a command before it changes anything.

use std::io::{IsTerminal, stderr, stdin};

use crate::cli::failure::{Failure, Result};
use crate::cli::output;

/// Prompts the user to confirm an irreversible action by typing `expected`.
///
/// If the user types something else, or stdin is not a terminal, returns an error whose message
/// starts with `error_prefix`.
pub(crate) fn confirm_irreversible_action(
    prompt: &str,
    expected: &str,
    error_prefix: &str,
) -> Result<()> {
    if !stdin().is_terminal() {
        let remedy = "stdin is not a terminal; pass --yes to skip the confirmation";
        return Err(Failure::invalid_usage(format!("{error_prefix}: {remedy}")));
    }
    match read_response(prompt, error_prefix)? {
        input if input == expected => Ok(()),
        input => Err(Failure::from_message(format!(
            "{error_prefix}: you typed {input:?}, but the confirmation requires {expected:?}"
        ))),
    }
}

/// Returns whether a user can see a prompt and respond to it.
pub(crate) fn is_interactive() -> bool {
    stdin().is_terminal() && stderr().is_terminal()
}

/// Prompts for yes or no. Without a terminal, succeeds without a prompt.
///
/// Unless the user agrees, returns an error whose message starts with `error_prefix`.
pub(crate) fn confirm_at_terminal(question: &str, error_prefix: &str) -> Result<()> {
    if !is_interactive() {
        return Ok(());
    }
    match read_response(&format!("{question} [y/N] "), error_prefix)?.to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Failure::from_message(format!("{error_prefix}: not confirmed"))),
    }
}

fn read_response(prompt: &str, error_prefix: &str) -> Result<String> {
    output::write_best_effort(stderr(), prompt.as_bytes());
    let mut input = String::new();
    stdin().read_line(&mut input).map_err(|error| {
        Failure::from_message(format!("{error_prefix}: cannot read from stdin: {error}"))
    })?;
    Ok(input.trim().to_owned())
}
