//! Connection and server commands.
//!
//! The client's node executes these commands. The commands that scripts can call also have a
//! handler in this module.

use coterie_core::cluster::access::Permission;

use crate::arguments::to_value;
use crate::command::Effect::{Read, Write};
use crate::command::{
    Argument, Command, CommandError, CommandResult, Context, KeySpec, Publication,
};
use crate::reply::RespValue;
use crate::route::Route::{Server, Session};
use crate::route::{ServerCommand, SessionCommand};

pub(crate) const SERVER_COMMANDS: &[Command] = &[
    Command::local("cluster", -2, Server(ServerCommand::Cluster)),
    Command::local("command", -1, Server(ServerCommand::Command)),
    Command::local("config", -2, Server(ServerCommand::Config)),
    Command::new("info", -1, Read, KeySpec::None, count_keys)
        .with_route(Server(ServerCommand::Info)),
    Command::local("role", 1, Server(ServerCommand::Role)),
    Command::local("sentinel", -2, Server(ServerCommand::Sentinel)),
    Command::new("time", 1, Read, KeySpec::None, time).with_route(Server(ServerCommand::Time)),
    Command::local("wait", 3, Server(ServerCommand::Wait)),
];

pub(crate) const TRANSACTION_COMMANDS: &[Command] = &[
    Command::local("discard", 1, Session(SessionCommand::Discard)),
    Command::local("exec", 1, Session(SessionCommand::Exec)),
    Command::local("multi", 1, Session(SessionCommand::Multi)),
    Command::local("unwatch", 1, Server(ServerCommand::Unwatch)),
    Command::local("watch", -2, Session(SessionCommand::Watch)).with_access(Read, KeySpec::ALL),
];

pub(crate) const PUBSUB_COMMANDS: &[Command] = &[
    Command::local("psubscribe", -2, Session(SessionCommand::Subscription)),
    Command::new("publish", 3, Write, KeySpec::None, publish)
        .with_route(Server(ServerCommand::Publish)),
    Command::local("pubsub", -2, Server(ServerCommand::Pubsub)),
    Command::local("punsubscribe", -1, Session(SessionCommand::Subscription)),
    Command::local("spublish", 3, Server(ServerCommand::Spublish)),
    Command::local("ssubscribe", -2, Session(SessionCommand::Subscription)),
    Command::local("subscribe", -2, Session(SessionCommand::Subscription)),
    Command::local("sunsubscribe", -1, Session(SessionCommand::Subscription)),
    Command::local("unsubscribe", -1, Session(SessionCommand::Subscription)),
];

pub(crate) const CONNECTION_COMMANDS: &[Command] = &[
    Command::local("asking", 1, Server(ServerCommand::RoutingMode)),
    Command::local("auth", -2, Session(SessionCommand::Auth)),
    Command::local("client", -2, Server(ServerCommand::Client)),
    Command::new("echo", 2, Read, KeySpec::None, ping).with_route(Server(ServerCommand::Echo)),
    Command::local("hello", -1, Session(SessionCommand::Hello)),
    Command::new("ping", -1, Read, KeySpec::None, ping).with_route(Server(ServerCommand::Ping)),
    Command::local("quit", -1, Session(SessionCommand::Quit)),
    Command::local("readonly", 1, Server(ServerCommand::RoutingMode)),
    Command::local("readwrite", 1, Server(ServerCommand::RoutingMode)),
    Command::local("reset", 1, Session(SessionCommand::Reset)),
    Command::local("select", 2, Session(SessionCommand::Select)),
];

/// Returns a shard's part of `INFO`: the number of its keys, and of those with a TTL.
fn count_keys(context: &mut Context<'_, '_>, _arguments: &[Argument]) -> CommandResult {
    context.transaction.check_keyspace_access(Permission::Read)?;
    let counts = context.transaction.key_counts();
    Ok(RespValue::Array([counts.total, counts.expiring].map(RespValue::count).into()))
}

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
    let time_ms = context.ttl_start_ms();
    let parts = [time_ms / 1000, time_ms % 1000 * 1000];
    Ok(RespValue::Array(parts.map(|part| RespValue::bulk(part.to_string())).into()))
}
