//! The checks that a command passes before it is queued or executed.

use coterie_node::frontend::callers::log_denied_request;
use coterie_redis_engine::arguments::to_key;
use coterie_redis_engine::command::{Argument, Command};
use coterie_redis_engine::reply::{RespResult, RespValue};
use coterie_redis_engine::route::{DatabaseCommand, Route, ServerCommand, SessionCommand};
use coterie_redis_engine::table;

use super::{Session, to_publication};
use crate::errors::error_reply;
use crate::parser::memory_usage;

/// Maximum memory of the arguments of a command such as `AUTH` or `CLIENT`. The limit is small
/// because such arguments are short names, which the session may store or repeat in a reply.
const MAX_SESSION_COMMAND_BYTES: usize = 4 << 10;

impl Session<'_> {
    /// Looks up a command, and checks that the client may send it in its current state.
    pub(super) fn validate(&self, arguments: &[Argument]) -> RespResult<&'static Command> {
        let node = &self.server.node;
        let command = table::resolve(arguments)?;
        if let Some(denial) = self.denial.as_ref().filter(|_| !command.allows_unauthenticated()) {
            log_denied_request(node, "redis", &self.caller, denial);
            return Err(error_reply(denial.clone()));
        }
        let route = command.route;
        if is_limited_to_small_arguments(route)
            && memory_usage(arguments) > MAX_SESSION_COMMAND_BYTES
        {
            return Err(RespValue::error(format!(
                "ERR command exceeds {MAX_SESSION_COMMAND_BYTES} bytes, the limit for connection \
                 and server commands; use shorter arguments"
            )));
        }
        let is_scripting = matches!(route, Route::Script | Route::Server(ServerCommand::Script));
        if is_scripting && !node.config.redis.scripts {
            return Err(RespValue::error("ERR scripting is disabled by --redis-scripts false"));
        }
        // A script may run `FLUSHDB`, which has an administrative audit event.
        if let Some(log) = node.audit.log().filter(|_| route == Route::Script) {
            let user = node.access.caller_name(Some(&self.caller));
            log.check_admin_capacity(user.as_deref()).map_err(error_reply)?;
        }
        if !self.is_resp3 && self.is_subscribed() && !is_allowed_while_subscribed(route) {
            return Err(RespValue::error(format!(
                "ERR Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / \
                 RESET are allowed in this context",
                command.name
            )));
        }
        // Check each command here, because rejecting a batch would fail the commands around it too.
        let max = node.limits().max_key_bytes;
        if let Some(key) = command.key_arguments(arguments).find(|key| key.len() > max) {
            node.requests.check_sizes(&to_key(key), 0).map_err(error_reply)?;
        }
        if self.transaction.queue.is_some() {
            self.validate_in_transaction(command, arguments)?;
        }
        Ok(command)
    }

    fn validate_in_transaction(&self, command: &Command, arguments: &[Argument]) -> RespResult<()> {
        use SessionCommand::{Auth, Hello, Select, Subscription};
        match command.route {
            Route::Session(Auth | Hello | Select | Subscription)
            | Route::Database(DatabaseCommand::Flushall) => {
                return Err(RespValue::error("ERR Command not allowed inside a transaction"));
            }
            Route::Session(_) => return Ok(()),
            Route::Server(ServerCommand::Publish | ServerCommand::Spublish) => {
                self.channels().check_publish(to_publication(&arguments[1], &arguments[2]))?;
            }
            Route::Server(ServerCommand::Script) => {
                self.server.scripts.authorize(&self.caller, &arguments[1])?;
            }
            _ => {}
        }
        self.replies.check_transaction_size(self.transaction.bytes + memory_usage(arguments))
    }
}

fn is_limited_to_small_arguments(route: Route) -> bool {
    use ServerCommand::{Client, Cluster, Config, Info, Sentinel};
    use SessionCommand::{Auth, Hello, Select};
    matches!(
        route,
        Route::Server(Client | Cluster | Config | Info | Sentinel)
            | Route::Session(Auth | Hello | Select)
    )
}

fn is_allowed_while_subscribed(route: Route) -> bool {
    use SessionCommand::{Quit, Reset, Subscription};
    matches!(
        route,
        Route::Server(ServerCommand::Ping) | Route::Session(Subscription | Quit | Reset)
    )
}
