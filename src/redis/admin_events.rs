//! Audit events for administrative commands.
//!
//! A command is administrative if it deletes whole databases, or changes state that is shared with
//! other connections. These commands are logged even if no keyspace is audited.

use std::sync::Arc;

use coterie_core::cluster::access::Caller;
use coterie_node::context::audit::{
    AuditEvent, OUTCOME_DENIED, OUTCOME_DONE, OUTCOME_FAILED, OUTCOME_PARTIAL, OUTCOME_UNKNOWN,
};
use coterie_node::service::Node;
use coterie_redis_engine::arguments::to_upper;
use coterie_redis_engine::command::Argument;
use coterie_redis_engine::reply::{ErrorEffect, RespResult, RespValue};
use coterie_redis_engine::route::{DatabaseCommand, Route, ServerCommand};
use coterie_redis_engine::table;

use crate::errors::{PERMISSION_DENIED, error_cause, error_reply, unknown_subcommand};

/// The event name for `FLUSHDB`, which can also run inside a transaction or a script.
pub(crate) const FLUSHDB: &str = "FLUSHDB";

/// The maximum number of arguments that an event lists.
const MAX_ARGUMENTS: usize = 32;

/// The maximum length of an argument in an event.
const MAX_ARGUMENT_BYTES: usize = 128;

/// The event names for subcommands. Unimplemented subcommands are logged as failed.
const SUBCOMMAND_EVENTS: [&str; 9] = [
    "CLIENT KILL",
    "CLIENT PAUSE",
    "CLIENT UNBLOCK",
    "CONFIG RESETSTAT",
    "CONFIG REWRITE",
    "CONFIG SET",
    "SCRIPT FLUSH",
    "SCRIPT KILL",
    "SCRIPT LOAD",
];

/// Rejects a subcommand that neither has an event nor is listed here as needing none. A new
/// subcommand therefore cannot run unaudited by oversight.
pub(crate) fn check_subcommand(command: ServerCommand, arguments: &[Argument]) -> RespResult<()> {
    let (name, unaudited) = match command {
        ServerCommand::Client => {
            ("CLIENT", "GETNAME ID INFO LIST NO-EVICT NO-TOUCH SETINFO SETNAME")
        }
        ServerCommand::Cluster => ("CLUSTER", "INFO KEYSLOT MYID NODES SHARDS SLOTS"),
        ServerCommand::Config => ("CONFIG", "GET"),
        ServerCommand::Script => ("SCRIPT", "EXISTS HELP"),
        _ => return Ok(()),
    };
    let Some(subcommand) = arguments.get(1) else { return Ok(()) };
    let subcommand = to_upper(subcommand);
    if unaudited.split(' ').any(|listed| listed == subcommand.as_str())
        || event_name(arguments).is_some()
    {
        return Ok(());
    }
    Err(unknown_subcommand(name, &subcommand))
}

/// Returns the name of a command's event, or `None` if the command is not administrative.
fn event_name(arguments: &[Argument]) -> Option<&'static str> {
    let command = table::find(&arguments[0])?;
    match command.route {
        Route::Database(DatabaseCommand::Flushall) => Some("FLUSHALL"),
        Route::Database(DatabaseCommand::Flushdb) => Some(FLUSHDB),
        Route::Server(ServerCommand::Client | ServerCommand::Config | ServerCommand::Script) => {
            let subcommand = arguments.get(1)?;
            SUBCOMMAND_EVENTS.into_iter().find(|event| {
                event.split_once(' ').is_some_and(|(first, second)| {
                    first.eq_ignore_ascii_case(command.name)
                        && second.as_bytes().eq_ignore_ascii_case(subcommand)
                })
            })
        }
        _ => None,
    }
}

/// Returns the arguments to log. Script sources and setting values are omitted, because they may
/// contain secrets.
fn logged_arguments(event: &str, arguments: &[Argument]) -> Vec<String> {
    let rest = arguments.iter().skip(event.split(' ').count()).take(MAX_ARGUMENTS);
    let text = |argument: &Argument| {
        String::from_utf8_lossy(&argument[..argument.len().min(MAX_ARGUMENT_BYTES)]).into_owned()
    };
    match event {
        "SCRIPT LOAD" => Vec::new(),
        "CONFIG SET" => rest.step_by(2).map(text).collect(),
        _ => rest.map(text).collect(),
    }
}

/// The event of an administrative command. If it is dropped before the command has finished, it is
/// logged with the outcome `unknown`.
pub(crate) struct AdminEvent {
    name: &'static str,
    event: Box<AuditEvent>,
}

impl AdminEvent {
    /// Starts an event, if the node has an audit log.
    pub(crate) fn new(
        node: &Node,
        caller: &Caller,
        keyspace: &str,
        name: &'static str,
    ) -> Option<AdminEvent> {
        let mut event = Box::new(AuditEvent::new(node.audit.log()?, name, caller.address));
        event.user = node.access.caller_name(Some(caller));
        event.keyspace = name.starts_with("FLUSH").then(|| Arc::from(keyspace));
        Some(AdminEvent { name, event })
    }

    /// Starts the event for a command, if the command is administrative. `keyspace` is the keyspace
    /// of the selected database.
    pub(crate) fn for_command(
        node: &Node,
        caller: &Caller,
        keyspace: &str,
        arguments: &[Argument],
    ) -> Option<AdminEvent> {
        node.audit.log()?;
        let mut started = AdminEvent::new(node, caller, keyspace, event_name(arguments)?)?;
        let logged = logged_arguments(started.name, arguments);
        if !logged.is_empty() {
            started.event.request = Some([("arguments", logged)].into_iter().collect());
        }
        Some(started)
    }

    /// Fails if the audit log has no space for the event. The command must then not run.
    pub(crate) fn admit(&mut self) -> RespResult<()> {
        self.event.admit().map_err(error_reply)
    }

    /// Logs the event with `outcome`.
    pub(crate) fn finish(mut self, outcome: &'static str) {
        self.event.outcome = Some(outcome);
    }

    /// Logs the event with the outcome that `reply` indicates. A command that is queued in a
    /// transaction is not logged until it runs.
    pub(crate) fn finish_with_reply(mut self, reply: &RespValue) {
        match reply {
            RespValue::Integer(count) => self.event.count = Some(*count),
            RespValue::Bulk(digest) if self.name == "SCRIPT LOAD" => {
                let digest = String::from_utf8_lossy(digest).into_owned();
                self.event.request = Some([("sha1", digest)].into_iter().collect());
            }
            _ => {}
        }
        let cause = error_cause(reply);
        self.event.outcome = match reply.error_text() {
            None if *reply == RespValue::simple("QUEUED") => None,
            None => Some(OUTCOME_DONE),
            Some(_) if cause.effect == ErrorEffect::Partial => Some(OUTCOME_PARTIAL),
            Some(_) if cause.effect == ErrorEffect::Unknown => Some(OUTCOME_UNKNOWN),
            Some(_) if cause.code == PERMISSION_DENIED => Some(OUTCOME_DENIED),
            Some(_) => Some(OUTCOME_FAILED),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The keyless commands that need no audit event, because they are read-only,
    /// affect only their own connection, or access pub/sub channels. For the last four, it depends
    /// on the subcommand.
    const NOT_ADMINISTRATIVE: &str = "\
        ASKING, AUTH, DBSIZE, DISCARD, ECHO, EXEC, HELLO, INFO, KEYS, MULTI, PING, PSUBSCRIBE, \
        PUBLISH, PUBSUB, PUNSUBSCRIBE, QUIT, RANDOMKEY, READONLY, READWRITE, RESET, SCAN, SELECT, \
        SPUBLISH, SSUBSCRIBE, SUBSCRIBE, SUNSUBSCRIBE, TIME, UNSUBSCRIBE, UNWATCH, WAIT, WATCH, \
        COMMAND, ROLE, SENTINEL, CLIENT, CLUSTER, CONFIG, SCRIPT";

    fn parse(line: &str) -> Vec<Argument> {
        line.split(' ').map(|word| Argument::new(word.as_bytes())).collect()
    }

    #[test]
    fn subcommand_is_rejected_unless_audited_or_exempt() {
        for event in SUBCOMMAND_EVENTS {
            assert_eq!(event_name(&parse(&event.to_lowercase())), Some(event));
        }
        for (command, line, is_accepted) in [
            (ServerCommand::Client, "client kill", true),
            (ServerCommand::Client, "client id", true),
            (ServerCommand::Client, "client unpause", false),
            (ServerCommand::Cluster, "cluster reset", false),
            (ServerCommand::Config, "config id", false),
            (ServerCommand::Script, "script debug", false),
            (ServerCommand::Echo, "echo text", true),
        ] {
            assert_eq!(check_subcommand(command, &parse(line)).is_ok(), is_accepted, "{line}");
        }
    }

    #[test]
    fn every_command_without_keys_is_audited_or_listed_as_not_administrative() {
        let commands =
            table::all().filter(|command| !matches!(command.route, Route::Keys | Route::Script));
        for line in commands.map(|command| command.name.to_uppercase()) {
            let is_listed = NOT_ADMINISTRATIVE.split(", ").any(|listed| listed == line);
            let expected = (!is_listed).then_some(line.as_str());
            assert_eq!(event_name(&parse(&line.to_lowercase())), expected, "{line}");
        }
    }

    #[test]
    fn scripts_and_values_of_settings_are_not_logged() {
        let logged = |line| {
            let arguments = parse(line);
            logged_arguments(event_name(&arguments).expect("an event"), &arguments).join(" ")
        };
        assert_eq!(logged("CONFIG SET requirepass secret save secret"), "requirepass save");
        assert_eq!(logged("SCRIPT LOAD secret"), "");
        assert_eq!(logged("CLIENT KILL USER app"), "USER app");
    }
}
