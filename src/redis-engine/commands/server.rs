//! Commands that access no keys, but that transactions and scripts can contain.

use crate::arguments::to_value;
use crate::command::Effect::{Read, Write};
use crate::command::{
    Argument, Command, CommandError, CommandResult, Context, KeySpec, Publication,
};
use crate::reply::RespValue;

pub(crate) const COMMANDS: &[Command] = &[
    Command::new("echo", 2, Read, KeySpec::None, ping),
    Command::new("ping", -1, Read, KeySpec::None, ping),
    Command::new("publish", 3, Write, KeySpec::None, publish),
    Command::new("time", 1, Read, KeySpec::None, time),
];

fn ping(_context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    match arguments {
        [_] => Ok(RespValue::simple("PONG")),
        [_, message] => Ok(RespValue::Bulk(to_value(message))),
        _ => Err(CommandError::WrongArity("ping")),
    }
}

/// Records a message, which is published after the commit. The number of receivers is not known
/// yet, so the reply is 0.
fn publish(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let channel = to_value(&arguments[1]);
    let message = to_value(&arguments[2]);
    context.publications.push(Publication { channel, message });
    Ok(RespValue::Integer(0))
}

/// Returns the time from which TTLs count, as seconds and microseconds.
fn time(context: &mut Context<'_, '_>, _arguments: &[Argument]) -> CommandResult {
    let time_ms = context.transaction.environment().ttl_start_ms();
    let parts = [time_ms / 1000, time_ms % 1000 * 1000];
    Ok(RespValue::Array(parts.map(|part| RespValue::bulk(part.to_string())).into()))
}
