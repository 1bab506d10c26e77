//! Per-connection state: the authenticated caller, the selected keyspace and the open transaction.

use std::sync::Arc;

use coterie_core::access::{Caller, RequiredAccess};
use coterie_core::kv::RequestError;
use coterie_core::types::Key;
use coterie_net::bodies::DroppedResponse;
use coterie_net::budget::ByteReservation;
use coterie_net::connections::ConnectionState;
use coterie_node::frontend::admission::{
    check_connection_limit, check_item_count, memory_budget_exhausted_error, response_dropped_error,
};
use coterie_node::frontend::callers::{
    authenticate_connection, identify_caller, log_denied_request,
};
use coterie_node::service::Node;
use parking_lot::Mutex;

use crate::arguments::{Argument, CommandArguments, memory_usage, to_value};
use crate::commands::to_upper;
use crate::execution::CommandExecutor;
use crate::plan::{CommandPlan, KeyOperations, PlanCommandFn, PlanOrReply};
use crate::reply::{OK, RespValue};
use crate::scan::{self, ScanCursors};
use crate::server_info::{self, REDIS_VERSION};
use crate::table::{self, CommandHandler, SessionCommand};

/// Maximum memory of the commands queued between `MULTI` and `EXEC`.
const MAX_QUEUE_BYTES: usize = 64 << 20;

/// Estimated memory that each argument of a queued command needs, in addition to its own bytes,
/// when `EXEC` runs the transaction.
const QUEUED_ARGUMENT_BYTES: usize = 128;

/// Maximum total memory used by the arguments of a command that the session executes itself, such
/// as `AUTH` or `SELECT`. The limit is small because such arguments are normally short names, which
/// the session may store or repeat in a reply. `WATCH` is exempt, because its arguments are keys.
const MAX_SESSION_COMMAND_BYTES: usize = 4 << 10;

/// Maximum size of a command, transaction or reply that is accepted even if the memory budget is
/// exhausted. The connection limit bounds the total.
pub(crate) const MAX_SMALL_BYTES: usize = 16 << 10;

/// Size of a typical reply without its value, such as `$100\r\n` and the final `\r\n`.
const TYPICAL_FRAMING_BYTES: usize = 10;

/// The state of one Redis client: its identity, selected keyspace, protocol version and open
/// transaction.
pub(crate) struct RedisSession {
    node: Arc<Node>,
    cursors: Arc<ScanCursors>,
    connection: Arc<ConnectionState>,
    caller: Arc<Caller>,
    keyspace: Arc<str>,
    /// The name set with `CLIENT SETNAME`.
    name: Argument,
    is_resp3: bool,
    /// The open transaction, between `MULTI` and `EXEC`.
    queue: Option<QueuedTransaction>,
    /// The keys watched with `WATCH`, each with a condition that `EXEC` checks. The condition holds
    /// only if the key has not changed since it was watched.
    watched: KeyOperations,
    /// If set, all commands except `AUTH`, `HELLO`, `QUIT` and `RESET` fail with this error.
    denial: Option<RequestError>,
    /// Reserves memory for the values in replies that have not been sent yet. The reservation
    /// counts against the node's budget for pending client bytes.
    value_budget: Mutex<ByteReservation>,
    /// Whether the client has sent `QUIT`.
    pub(crate) has_quit: bool,
}

/// The commands queued by `MULTI`.
#[derive(Default)]
struct QueuedTransaction {
    /// The queued commands, each with the function that parses it. They are parsed only at `EXEC`,
    /// so that their TTLs start when the transaction runs.
    commands: Vec<(PlanCommandFn, CommandArguments)>,
    /// Estimated memory needed to store and execute `commands`, in bytes.
    bytes: usize,
    /// Whether a command failed validation after `MULTI`. If so, `EXEC` fails.
    is_aborted: bool,
}

impl RedisSession {
    pub(crate) fn new(
        node: Arc<Node>,
        cursors: Arc<ScanCursors>,
        connection: Arc<ConnectionState>,
    ) -> RedisSession {
        let mut session = RedisSession {
            caller: identify_caller(&node, None, &connection),
            keyspace: Arc::from(node.config.redis.keyspace.as_str()),
            name: Argument::default(),
            is_resp3: false,
            queue: None,
            watched: KeyOperations::new(),
            denial: None,
            value_budget: Mutex::new(node.clients.pending.new_reservation()),
            has_quit: false,
            node,
            cursors,
            connection,
        };
        session.denial = session.check_may_send_commands().err();
        session
    }

    /// Returns whether this client is authenticated or does not have to be. If so, also lifts the
    /// port's limits for unauthenticated clients from the connection.
    pub(crate) fn authenticate_connection(&self) -> bool {
        authenticate_connection(&self.node, Some(&self.caller), &self.connection);
        self.connection.is_authenticated() && !matches!(self.denial, Some(RequestError::Denied(_)))
    }

    /// Returns the reply to a command that was discarded because it did not fit in the memory
    /// budget. If a transaction is open, it is aborted.
    pub(crate) fn reject_discarded_command(&mut self) -> RespValue {
        let rejection = memory_budget_exhausted_error(self.node.clients.pending.max_bytes);
        reject_command(&[], rejection.into(), &mut self.queue, &mut self.watched)
    }

    /// Fails if the memory budget is exhausted and a transaction of `bytes` bytes is not small.
    fn check_transaction_memory(&self, bytes: usize) -> Result<(), RequestError> {
        let budget = &self.node.clients.pending;
        if bytes > MAX_SMALL_BYTES && budget.used_bytes() > budget.max_bytes {
            return Err(memory_budget_exhausted_error(budget.max_bytes));
        }
        Ok(())
    }

    /// Appends `reply` to `out`, or an error if the reply would use too much memory.
    ///
    /// Values are charged when they are read, but a reply can repeat one value many times, and a
    /// write returns its values without a check. The encoded size is therefore checked as well. The
    /// limit is twice the budget, because the client may not be able to retry the command.
    fn write_reply(&self, reply: &RespValue, is_read_only: bool, out: &mut Vec<u8>) {
        let budget = &self.node.clients.pending;
        let bytes = reply.value_bytes();
        let mut reservation = self.value_budget.lock();
        reservation.force_grow(bytes);
        let is_small = out.len() + bytes <= MAX_SMALL_BYTES || bytes == 0;
        if is_small || budget.used_bytes() <= budget.max_bytes.saturating_mul(2) {
            drop(reservation);
            return reply.write(self.is_resp3, out);
        }
        reservation.release(bytes);
        let max_bytes = budget.max_bytes;
        let error = match is_read_only && bytes <= max_bytes.saturating_mul(2) {
            true => memory_budget_exhausted_error(max_bytes),
            false => response_dropped_error(DroppedResponse { bytes, max_bytes, is_read_only }),
        };
        RespValue::from(error).write(self.is_resp3, out);
    }

    /// Returns the memory used by the queued transaction and the watched keys.
    pub(crate) fn transaction_memory_bytes(&self) -> usize {
        let watched: usize = self.watched.iter().map(|(key, _)| key.0.len()).sum();
        watched + self.queue.as_ref().map_or(0, |queue| queue.bytes)
    }

    /// Checks that this client may send commands: its connection is within the connection limit,
    /// the node is not drained, and the client is authenticated if the node requires it.
    fn check_may_send_commands(&self) -> Result<(), RequestError> {
        check_connection_limit(&self.node, &self.connection)?;
        self.node.draining().check_not_drained()?;
        if self.node.access().requires_auth() {
            self.node.access().authorize(Some(&self.caller), RequiredAccess::Authenticated)?;
        }
        Ok(())
    }

    /// Executes a batch of commands and returns the encoded replies.
    pub(crate) async fn execute_commands(&mut self, commands: Vec<CommandArguments>) -> Vec<u8> {
        self.denial = self.check_may_send_commands().err();
        let mut out = Vec::new();
        let mut jobs = Vec::with_capacity(commands.len());
        // The clock is read once for all commands that are executed together.
        let mut now_ms = None;
        for arguments in commands {
            match self.validate_or_queue_command(&arguments) {
                Ok(CommandHandler::Node(prepare)) => {
                    jobs.push(prepare(&arguments, *now_ms.get_or_insert_with(|| self.now_ms())));
                }
                Ok(CommandHandler::Session(session_command)) => {
                    // A session command such as `SELECT` or `AUTH` may change the keyspace or the
                    // user. Run the preceding commands first, so that the change does not affect
                    // them.
                    self.execute_pending_commands(&jobs, &mut out).await;
                    jobs.clear();
                    now_ms = None;
                    let reply = self
                        .run_session_command(session_command, &arguments)
                        .await
                        .unwrap_or_else(|error| error);
                    self.release_read_values(&out);
                    self.write_reply(&reply, session_command != SessionCommand::Exec, &mut out);
                }
                Err(rejection) => {
                    let reply =
                        reject_command(&arguments, rejection, &mut self.queue, &mut self.watched);
                    jobs.push(Err(reply));
                }
            }
            if self.has_quit {
                break;
            }
        }
        self.execute_pending_commands(&jobs, &mut out).await;
        self.value_budget.get_mut().release_all();
        out
    }

    /// Reduces the reservation for replies to the size of those that are already encoded in `out`.
    fn release_read_values(&self, out: &[u8]) {
        let mut reservation = self.value_budget.lock();
        let excess = reservation.bytes().saturating_sub(out.len());
        reservation.release(excess);
    }

    fn now_ms(&self) -> u64 {
        self.node.local.clock.expiry_check_ms()
    }

    /// Validates a command and returns its handler. Between `MULTI` and `EXEC`, commands that read
    /// or write keys are queued in the transaction instead. The handler returned for such a command
    /// only replies `QUEUED`.
    fn validate_or_queue_command(
        &mut self,
        arguments: &[Argument],
    ) -> Result<CommandHandler, RespValue> {
        let command = table::find_and_check_arity(arguments)?;
        if let Some(denial) = self.denial.as_ref().filter(|_| !command.allows_unauthenticated()) {
            log_denied_request(&self.node, "redis", &self.caller, denial);
            return Err(denial.clone().into());
        }
        check_item_count("arguments", command.item_count(arguments), self.node.limits())?;
        let is_session_command = matches!(command.handler, CommandHandler::Session(session_command) if session_command != SessionCommand::Watch);
        if is_session_command && memory_usage(arguments) > MAX_SESSION_COMMAND_BYTES {
            let problem = format!(
                "ERR command exceeds {MAX_SESSION_COMMAND_BYTES} bytes, the limit for connection \
                 and server commands; use shorter arguments"
            );
            return Err(RespValue::error(problem));
        }
        let has_memory =
            self.check_transaction_memory(self.queue.as_ref().map_or(0, |queue| queue.bytes));
        let Some(queue) = &mut self.queue else { return Ok(command.handler) };
        let prepare: PlanCommandFn = match command.handler {
            CommandHandler::Node(prepare) => prepare,
            // `UNWATCH` inside a transaction only needs to reply `OK`, because `EXEC` unwatches all
            // keys anyway.
            CommandHandler::Session(SessionCommand::Unwatch) => |_, _| Err(OK),
            CommandHandler::Session(
                SessionCommand::Discard
                | SessionCommand::Exec
                | SessionCommand::Multi
                | SessionCommand::Quit
                | SessionCommand::Reset
                | SessionCommand::Watch,
            ) => return Ok(command.handler),
            CommandHandler::Session(_) => {
                return Err(RespValue::error("ERR Command not allowed inside a transaction"));
            }
        };
        has_memory?;
        queue.bytes += memory_usage(arguments) + QUEUED_ARGUMENT_BYTES * arguments.len();
        if queue.bytes > MAX_QUEUE_BYTES {
            *queue = QueuedTransaction::default();
            let problem = format!(
                "ERR transaction exceeds {MAX_QUEUE_BYTES} bytes; split it into smaller \
                 transactions"
            );
            return Err(RespValue::error(problem));
        }
        queue.commands.push((prepare, arguments.into()));
        Ok(CommandHandler::Node(|_, _| Err(RespValue::Simple("QUEUED"))))
    }

    /// Creates an executor for the session's caller and selected keyspace.
    async fn executor(&self) -> Result<CommandExecutor<'_>, RespValue> {
        Ok(CommandExecutor::for_keyspace(
            &self.node,
            &self.keyspace,
            &self.caller,
            &self.value_budget,
        )
        .await?)
    }

    /// Executes the commands in `jobs` and appends their encoded replies to `out`.
    async fn execute_pending_commands(&self, jobs: &[PlanOrReply], out: &mut Vec<u8>) {
        let needs_node = jobs.iter().any(Result::is_ok);
        let executor = if needs_node { self.executor().await } else { Err(RespValue::Null) };
        let replies = match executor {
            Ok(executor) => {
                executor.execute_commands(jobs, None).await.unwrap_or_else(|error| vec![error])
            }
            Err(error) => {
                jobs.iter().map(|job| job.as_ref().err().unwrap_or(&error).clone()).collect()
            }
        };
        self.release_read_values(out);
        // Reserve only a small buffer in advance, because a large reply may not fit in the budget.
        let bytes = replies.iter().map(|reply| reply.value_bytes() + TYPICAL_FRAMING_BYTES);
        out.reserve(bytes.sum::<usize>().min(MAX_SMALL_BYTES));
        for (reply, job) in replies.into_iter().zip(jobs) {
            let mut plans = job.iter().flat_map(|command| &command.plans);
            self.write_reply(&reply, plans.all(CommandPlan::is_read_only), out);
        }
    }

    /// Executes a command that the session handles itself, such as `AUTH` or `SELECT`.
    async fn run_session_command(
        &mut self,
        session_command: SessionCommand,
        arguments: &[Argument],
    ) -> Result<RespValue, RespValue> {
        match session_command {
            SessionCommand::Auth => match arguments {
                [_, token] => self.authenticate(None, token)?,
                [_, user, token] => self.authenticate(Some(user), token)?,
                _ => return Err(RespValue::syntax_error()),
            },
            SessionCommand::Client => return self.run_client_command(arguments),
            SessionCommand::Cluster => {
                return Ok(server_info::cluster_command_reply(&self.node, arguments));
            }
            SessionCommand::Dbsize => {
                return scan::run_dbsize_command(&self.executor().await?).await;
            }
            SessionCommand::Discard => {
                self.queue.take().ok_or_else(|| RespValue::error("ERR DISCARD without MULTI"))?;
                self.watched.clear();
            }
            SessionCommand::Exec => return self.run_exec_command().await,
            SessionCommand::Hello => return self.run_hello_command(arguments),
            SessionCommand::Info => return Ok(server_info::info_reply(&self.node)),
            SessionCommand::Multi if self.queue.is_some() => {
                return Err(RespValue::error("ERR MULTI calls can not be nested"));
            }
            SessionCommand::Multi => self.queue = Some(QueuedTransaction::default()),
            SessionCommand::Quit => self.has_quit = true,
            SessionCommand::Reset => {
                let node = Arc::clone(&self.node);
                let cursors = Arc::clone(&self.cursors);
                *self = RedisSession::new(node, cursors, Arc::clone(&self.connection));
                return Ok(RespValue::Simple("RESET"));
            }
            SessionCommand::Scan => {
                return scan::run_scan_command(&self.executor().await?, &self.cursors, arguments)
                    .await;
            }
            SessionCommand::Select => self.run_select_command(&arguments[1]).await?,
            SessionCommand::Unwatch => self.watched.clear(),
            SessionCommand::Wait => {
                return Ok(server_info::wait_command_reply(&self.node, &self.keyspace));
            }
            SessionCommand::Watch => self.run_watch_command(&arguments[1..]).await?,
        }
        Ok(OK)
    }

    /// Authenticates the connection with `token`. Any token is accepted while authentication is
    /// disabled.
    fn authenticate(&mut self, user: Option<&[u8]>, token: &[u8]) -> Result<(), RespValue> {
        let caller = identify_caller(&self.node, Some(token), &self.connection);
        let found = self.node.access().authorize(Some(&caller), RequiredAccess::Authenticated);
        if let Err(error) = &found {
            log_denied_request(&self.node, "redis", &caller, error);
        }
        // A user name, if given, must be "default" or the owner of the token.
        let matches_user =
            |found: &str| user.is_none_or(|name| name == b"default" || name == found.as_bytes());
        match found {
            Err(error) if !matches!(error, RequestError::Denied(_)) => Err(error.into()),
            Ok(found) if found.as_deref().is_none_or(matches_user) => {
                self.caller = caller;
                self.denial = self.check_may_send_commands().err();
                Ok(())
            }
            _ => Err(RespValue::error(
                "WRONGPASS invalid username-password pair or user is disabled.",
            )),
        }
    }

    /// Executes the Redis `HELLO` command, which negotiates the protocol version.
    fn run_hello_command(&mut self, arguments: &[Argument]) -> Result<RespValue, RespValue> {
        let is_resp3 = match arguments.get(1).map(|version| &**version) {
            None => self.is_resp3,
            Some(b"2") => false,
            Some(b"3") => true,
            Some(_) => return Err(RespValue::error("NOPROTO unsupported protocol version")),
        };
        let mut options = arguments.get(2..).unwrap_or_default();
        while let Some((option, rest)) = options.split_first() {
            options = match (&*to_upper(option), rest) {
                ("AUTH", [user, token, rest @ ..]) => {
                    self.authenticate(Some(user), token)?;
                    rest
                }
                ("SETNAME", [name, rest @ ..]) => {
                    self.name = name.clone();
                    rest
                }
                _ => return Err(RespValue::error("ERR Syntax error in HELLO option")),
            };
        }
        if let Some(denial) = &self.denial {
            return Err(denial.clone().into());
        }
        self.is_resp3 = is_resp3;
        Ok(RespValue::map([
            ("server", RespValue::bulk("redis")),
            ("version", RespValue::bulk(REDIS_VERSION)),
            ("proto", RespValue::Integer(if is_resp3 { 3 } else { 2 })),
            ("id", RespValue::Integer(self.connection.number as i64)),
            ("mode", RespValue::bulk("standalone")),
            ("role", RespValue::bulk("master")),
            ("modules", RespValue::Array(Vec::new())),
        ]))
    }

    /// Executes the Redis `CLIENT` command, for any of its subcommands.
    fn run_client_command(&mut self, arguments: &[Argument]) -> Result<RespValue, RespValue> {
        Ok(match (&*to_upper(&arguments[1]), &arguments[2..]) {
            ("ID", []) => RespValue::Integer(self.connection.number as i64),
            ("GETNAME", []) if self.name.is_empty() => RespValue::Null,
            ("GETNAME", []) => RespValue::Bulk(to_value(&self.name)),
            ("SETNAME", [name]) => {
                if !name.iter().all(u8::is_ascii_graphic) {
                    let problem = "ERR Client names cannot contain spaces, newlines or special \
                                   characters.";
                    return Err(RespValue::error(problem));
                }
                self.name = name.clone();
                OK
            }
            ("SETINFO", [_, _]) | ("NO-EVICT" | "NO-TOUCH", [_]) => OK,
            ("INFO" | "LIST", _) => {
                let number = self.connection.number;
                let (address, _) = self.connection.remote_identity();
                let address = address.map(|address| address.to_string()).unwrap_or_default();
                let name = self.name.escape_ascii();
                let keyspace = &self.keyspace;
                let resp = if self.is_resp3 { 3 } else { 2 };
                let line =
                    format!("id={number} addr={address} name={name} db={keyspace} resp={resp}\n");
                RespValue::bulk(line)
            }
            (other, _) => return Err(RespValue::unknown_subcommand_error("CLIENT", other)),
        })
    }

    /// Executes the Redis `SELECT` command, which switches the session to the keyspace `name`. The
    /// name `0` selects the keyspace that is configured as the default for Redis clients.
    async fn run_select_command(&mut self, name: &Argument) -> Result<(), RespValue> {
        if !self.watched.is_empty() {
            return Err(RespValue::error(
                "ERR SELECT is not allowed while keys are watched; send UNWATCH first",
            ));
        }
        let name: Arc<str> = match &**name {
            b"0" => self.node.config.redis.keyspace.as_str().into(),
            name => String::from_utf8_lossy(name).into(),
        };
        CommandExecutor::for_keyspace(&self.node, &name, &self.caller, &self.value_budget).await?;
        self.keyspace = name;
        Ok(())
    }

    async fn run_watch_command(&mut self, names: &[Argument]) -> Result<(), RespValue> {
        if self.queue.is_some() {
            return Err(RespValue::error("ERR WATCH inside MULTI is not allowed"));
        }
        check_item_count("keys", self.watched.len() + names.len(), self.node.limits())?;
        self.check_transaction_memory(self.transaction_memory_bytes() + memory_usage(names))?;
        let executor = self.executor().await?;
        let mut watched = KeyOperations::new();
        for name in names {
            let key = Key(name.clone());
            // Skip keys that are already watched, so that each key has only one condition. When
            // `EXEC` checks a key's condition, it may write a tombstone for that key. A second
            // condition on the same key would mistake that tombstone for a change and abort the
            // transaction.
            if self.watched.iter().chain(&watched).all(|(watched_key, _)| *watched_key != key) {
                watched.push(executor.watch_key(key).await?);
            }
        }
        drop(executor);
        self.watched.extend(watched);
        Ok(())
    }

    /// Executes the Redis `EXEC` command, which runs the commands queued since `MULTI`.
    async fn run_exec_command(&mut self) -> Result<RespValue, RespValue> {
        let queue = self.queue.take().ok_or_else(|| RespValue::error("ERR EXEC without MULTI"))?;
        let watched = std::mem::take(&mut self.watched);
        if queue.is_aborted {
            let problem = "EXECABORT Transaction discarded because of previous errors.";
            return Err(RespValue::error(problem));
        }
        let executor = self.executor().await?;
        let now_ms = self.now_ms();
        let commands = queue.commands.into_iter();
        let jobs: Vec<_> =
            commands.map(|(prepare, arguments)| prepare(&arguments, now_ms)).collect();
        executor.execute_commands(&jobs, Some(&watched)).await.map(RespValue::Array)
    }
}

/// Handles a command that failed validation, and returns its error reply.
///
/// If a transaction is open, it is marked as aborted, so that a later `EXEC` fails. If the rejected
/// command is `EXEC` itself, the transaction is discarded immediately.
fn reject_command(
    arguments: &[Argument],
    rejection: RespValue,
    queue: &mut Option<QueuedTransaction>,
    watched: &mut KeyOperations,
) -> RespValue {
    let is_exec = arguments.first().is_some_and(|name| name.eq_ignore_ascii_case(b"exec"));
    match rejection {
        RespValue::Error(reason) if is_exec => {
            *queue = None;
            watched.clear();
            let reason = reason.strip_prefix("ERR ").unwrap_or(&reason);
            RespValue::error(format!("EXECABORT Transaction discarded because of: {reason}"))
        }
        rejection => {
            if let Some(queue) = queue {
                *queue = QueuedTransaction { is_aborted: true, ..QueuedTransaction::default() };
            }
            rejection
        }
    }
}

#[cfg(test)]
mod tests {
    use coterie_core::group::command::Action;
    use coterie_core::types::Key;
    use smallvec::smallvec;

    use super::*;
    use crate::arguments::split_command;

    #[test]
    fn rejected_command_aborts_transaction_and_rejected_exec_ends_it() {
        let cases = [
            ("DISCARD a", "ERR wrong number of arguments for 'discard' command", Some(true)),
            ("MULTI a", "ERR wrong number of arguments for 'multi' command", Some(true)),
            ("WATCH", "ERR wrong number of arguments for 'watch' command", Some(true)),
            (
                "exec a",
                "EXECABORT Transaction discarded because of: \
                 wrong number of arguments for 'exec' command",
                None,
            ),
        ];
        for (text, reply, is_aborted) in cases {
            let arguments = split_command(text);
            let rejection = table::find_and_check_arity(&arguments).err().unwrap();
            let mut queue = Some(QueuedTransaction::default());
            let mut watched: KeyOperations = smallvec![(Key::from("k"), Action::Read)];
            let actual = reject_command(&arguments, rejection, &mut queue, &mut watched);
            assert_eq!(actual, RespValue::error(reply));
            assert_eq!(queue.map(|queue| queue.is_aborted), is_aborted, "{text}");
            assert_eq!(watched.is_empty(), is_aborted.is_none(), "{text}");
        }
    }
}
