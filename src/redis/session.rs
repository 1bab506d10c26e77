//! The state of one connection, and the execution of its commands in order.
//!
//! Consecutive commands that access keys are collected and sent to their shards together. Any other
//! command waits until those have finished, because it may change the database or the user, or must
//! observe their effects.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use coterie_core::cluster::access::{Caller, RequiredAccess};
use coterie_core::kv::RequestError;
use coterie_core::load::shares::UserId;
use coterie_core::types::Moment;
use coterie_net::connections::ConnectionState;
use coterie_node::broadcast::Evicted;
use coterie_node::frontend::admission::{check_connection_limit, request_memory_error};
use coterie_node::frontend::callers::{
    authenticate_connection, identify_caller, log_denied_request,
};
use coterie_node::service::endpoints::Endpoints;
use coterie_redis_engine::arguments::{parse_integer, to_key, to_upper, to_value};
use coterie_redis_engine::batch::{CommandArguments, Unit};
use coterie_redis_engine::command::{Argument, Command, CommandError, Publication};
use coterie_redis_engine::reply::{OK, RespResult, RespValue};
use coterie_redis_engine::route::{DatabaseCommand, Route, ServerCommand, SessionCommand};
use coterie_redis_engine::table;

use crate::abandonment::Abandonment;
use crate::admin_events::{AdminEvent, check_subcommand};
use crate::channels::ChannelKind;
use crate::clients::{Client, ClientActivity, ClientLabels, has_subscriptions};
use crate::database::{Database, DatabaseClient, DatabaseName};
use crate::errors::error_reply;
use crate::info::{self, REDIS_VERSION};
use crate::parser::memory_usage;
use crate::pipeline::{PipelineTracker, ReplyBuffer};
use crate::pubsub::{Channels, Subscriber, SubscriptionCounts, is_message_frame};
use crate::records::Recorder;
use crate::reply_budget::{MAX_SMALL_BYTES, ReplyBudget};
use crate::shard::{self, Attempt, BlockedCommand, PopOutcomeUnknown};
use crate::state::ServerState;
use crate::transaction::Transaction;
use crate::{command_info, routing, scan, sentinel, server_info};

/// Maximum memory of the arguments of a command such as `AUTH` or `CLIENT`. The limit is small
/// because such arguments are short names, which the session may store or repeat in a reply.
const MAX_SESSION_COMMAND_BYTES: usize = 4 << 10;

/// The state of one Redis client.
pub(crate) struct Session<'a> {
    server: &'a ServerState,
    client: Arc<Client>,
    caller: Arc<Caller>,
    database: DatabaseName,
    pub(crate) is_resp3: bool,
    pub(crate) transaction: Transaction,
    pub(crate) subscriber: Subscriber,
    /// If set, all commands except `AUTH`, `HELLO`, `QUIT` and `RESET` fail with this error.
    denial: Option<RequestError>,
    pub(crate) replies: ReplyBudget,
    abandonment: &'a Abandonment,
    pub(crate) tracker: PipelineTracker,
    last_command: &'static str,
    /// The names of the accepted commands that are not in the node's statistics yet.
    uncounted_commands: Vec<&'static str>,
    /// Whether a command requires the connection to be closed after the pending replies.
    pub(crate) must_close: bool,
}

/// Commands that have been accepted but not executed, and their place among the replies.
#[derive(Default)]
struct Pipeline {
    units: Vec<Unit>,
    /// The replies that follow the first unit, in order. `None` stands for that of the next unit.
    replies: Vec<Option<RespValue>>,
    /// The replies of all commands before the first unit.
    out: ReplyBuffer,
}

impl Pipeline {
    fn push_unit(&mut self, unit: Unit) {
        self.units.push(unit);
        self.replies.push(None);
    }

    fn push_reply(&mut self, reply: RespValue, is_resp3: bool) {
        if self.units.is_empty() {
            self.out.push(reply, is_resp3);
        } else {
            self.replies.push(Some(reply));
        }
    }
}

/// The result of executing the commands that have arrived.
pub(crate) struct Progress {
    pub(crate) out: ReplyBuffer,
    /// The command that must wait, if any. The commands after it have not been executed.
    pub(crate) blocked: Option<Box<BlockedCommand>>,
}

/// What remains to be done for a command after it has been dispatched.
enum Step {
    Reply(RespValue),
    Blocked(Box<BlockedCommand>),
    /// The command is a `PUBLISH`, which is sent together with those that directly follow it.
    Publish(Publication),
    /// The command has added itself or its replies to the pipeline, or gets no reply.
    Done,
}

impl Drop for Session<'_> {
    fn drop(&mut self) {
        self.server.clients.remove(&self.client);
    }
}

impl<'a> Session<'a> {
    pub(crate) fn new(
        server: &'a ServerState,
        connection: &Arc<ConnectionState>,
        abandonment: &'a Abandonment,
    ) -> Session<'a> {
        let caller = identify_caller(&server.node, None, connection);
        let database = server.databases.all()[0].clone();
        let activity = ClientActivity {
            caller: Arc::clone(&caller),
            database: database.clone(),
            is_resp3: false,
            is_blocked: false,
            queued_commands: None,
            subscriptions: SubscriptionCounts::default(),
            last_command: "NULL",
            last_active: server.node.local.env.now(),
        };
        server.connections_received.fetch_add(1, Ordering::Relaxed);
        let mut session = Session {
            server,
            last_command: activity.last_command,
            client: server.clients.add(Arc::clone(connection), activity),
            caller,
            database,
            is_resp3: false,
            transaction: Transaction::default(),
            subscriber: server.pubsub.subscriber(),
            denial: None,
            replies: ReplyBudget::new(&server.node.clients.pending, &server.reply_allowances),
            abandonment,
            tracker: PipelineTracker::default(),
            uncounted_commands: Vec::new(),
            must_close: false,
        };
        // A client certificate may already identify the user. Set the user now, because each user
        // has a share of the connection limit.
        connection.set_user(server.node.access.user_id(Some(&session.caller)));
        session.denial = session.check_may_send_commands().err();
        session
    }

    /// Returns whether this client is authenticated or does not have to be. If so, also lifts the
    /// port's limits for unauthenticated clients from the connection.
    pub(crate) fn authenticate_connection(&self) -> bool {
        let connection = &self.client.connection;
        authenticate_connection(&self.server.node, Some(&self.caller), connection);
        connection.is_authenticated() && !matches!(self.denial, Some(RequestError::Denied(_)))
    }

    /// Charges the connection's memory to its authenticated user. If the credentials are no longer
    /// valid, the previous user is still charged.
    pub(crate) fn update_user(&mut self) {
        let user = self.server.node.access.user_id(Some(&self.caller));
        if user != UserId::ANONYMOUS {
            self.replies.set_user(user);
        }
    }

    /// Returns the reply to a command that was discarded because it did not fit in the memory
    /// budget. If a transaction is open, or if the command is `WATCH`, the next `EXEC` fails.
    pub(crate) fn reject_discarded_command(&mut self, name: &[u8], bytes: usize) -> RespValue {
        let bytes = bytes.saturating_add(self.transaction.bytes);
        let rejection = error_reply(request_memory_error(self.replies.budget(), bytes));
        self.record_rejected_input(&rejection);
        self.transaction.reject(name, rejection)
    }

    /// Records the rejection of malformed or oversized input in the metrics and the audit log.
    pub(crate) fn record_rejected_input(&self, error: &RespValue) {
        if let Some(recorder) = self.recorder() {
            recorder.reject_input(error);
        }
    }

    fn start_admin_event(&self, arguments: &[Argument]) -> Option<AdminEvent> {
        let Recorder { node, caller, keyspace } = self.recorder()?;
        AdminEvent::for_command(node, caller, keyspace, arguments)
    }

    /// Returns the recorder for the selected database, or `None` if the client may not send
    /// commands. `validate` logs the denials of such a client.
    fn recorder(&self) -> Option<Recorder<'_>> {
        let keyspace = &*self.database.keyspace;
        let recorder = Recorder { node: &self.server.node, caller: &self.caller, keyspace };
        self.denial.is_none().then_some(recorder)
    }

    pub(crate) fn is_subscribed(&self) -> bool {
        has_subscriptions(self.subscriber.counts())
    }

    /// Returns whether this node reaches too few nodes to serve the selected database.
    pub(crate) fn is_cut_off(&self) -> bool {
        Endpoints::new(&self.server.node.cluster)
            .is_ok_and(|endpoints| endpoints.is_cut_off(&self.database.keyspace))
    }

    /// Returns a buffer with the reply to a command that was handled outside of
    /// [`Session::execute`].
    pub(crate) fn buffer_reply(&self, reply: RespValue) -> ReplyBuffer {
        let mut out = ReplyBuffer::default();
        out.push(reply, self.is_resp3);
        out
    }

    /// Returns the reply to a blocking pop whose outcome is unknown, or `None` if the connection
    /// must be closed instead.
    pub(crate) fn unknown_pop_reply(&self) -> Option<RespValue> {
        let reason = "the reply to the blocking command is not available".to_owned();
        self.tracker.has_effect().then(|| error_reply(RequestError::Unfinished { reason }))
    }

    /// Encodes values in the client's protocol version.
    pub(crate) fn encode(&self, values: &[RespValue]) -> Vec<u8> {
        let mut out = Vec::new();
        values.iter().for_each(|value| value.write(self.is_resp3, &mut out));
        out
    }

    /// Checks that this client may send commands: its connection is within the connection limit,
    /// the node is not drained or must finish the client's pipeline, and the client is
    /// authenticated if the node requires it.
    fn check_may_send_commands(&self) -> Result<(), RequestError> {
        let node = &self.server.node;
        check_connection_limit(node, &self.client.connection)?;
        if !self.tracker.is_exempt_from_drain(node.local.env.now()) {
            node.draining.check_not_drained()?;
        }
        if node.access.requires_auth() {
            node.access.authorize(Some(&self.caller), RequiredAccess::Authenticated)?;
        }
        Ok(())
    }

    /// Copies the state that `CLIENT LIST` shows to the registry.
    pub(crate) fn report_activity(&self, is_blocked: bool) {
        *self.client.activity.lock() = ClientActivity {
            caller: Arc::clone(&self.caller),
            database: self.database.clone(),
            is_resp3: self.is_resp3,
            is_blocked,
            queued_commands: self.transaction.queue.as_ref().map(Vec::len),
            subscriptions: self.subscriber.counts(),
            last_command: self.last_command,
            last_active: self.server.node.local.env.now(),
        };
    }

    /// Executes commands until there are no more, one blocks, or the connection must be closed.
    pub(crate) async fn execute(
        &mut self,
        commands: &mut std::vec::IntoIter<CommandArguments>,
    ) -> Progress {
        self.denial = self.check_may_send_commands().err();
        let started_at = self.server.node.local.env.now();
        let mut pipeline = Pipeline::default();
        let mut blocked = None;
        while blocked.is_none()
            && !self.must_close
            && !self.abandonment.has_cancelled()
            && let Some(arguments) = commands.next()
        {
            let mut event = self.start_admin_event(&arguments);
            let step = match event.as_mut().map_or(Ok(()), AdminEvent::admit) {
                Ok(()) => self.dispatch(arguments, &mut pipeline).await,
                Err(rejection) => Err(self.transaction.reject(&arguments[0], rejection)),
            };
            if let (Some(event), Ok(Step::Reply(reply)) | Err(reply)) = (event, &step) {
                event.finish_with_reply(reply);
            }
            match step {
                Ok(Step::Reply(reply)) | Err(reply) => pipeline.push_reply(reply, self.is_resp3),
                Ok(Step::Blocked(command)) => blocked = Some(command),
                Ok(Step::Publish(first)) => {
                    Box::pin(self.publish_consecutive(first, commands, &mut pipeline)).await;
                }
                Ok(Step::Done) => {}
            }
        }
        self.flush(&mut pipeline).await;
        self.replies.release();
        self.update_statistics(started_at);
        self.report_activity(blocked.is_some());
        Progress { out: pipeline.out, blocked }
    }

    /// Adds the commands that were executed since `started_at` to the node's statistics.
    fn update_statistics(&mut self, started_at: Moment) {
        /// The capacity that an idle connection keeps, so that short pipelines do not allocate.
        const RETAINED_NAMES: usize = 16;

        let local = &self.server.node.local;
        let now = local.env.now();
        let mut statistics = self.server.statistics.lock();
        statistics.update_rates(now, &local.metrics);
        statistics.record(&self.uncounted_commands, now.since(started_at));
        drop(statistics);
        self.uncounted_commands.clear();
        self.uncounted_commands.shrink_to(RETAINED_NAMES);
    }

    /// Publishes `first` and the messages of the `PUBLISH` commands at the start of `commands`, in
    /// one round trip to the other nodes. The earlier writes of the pipeline are committed first.
    async fn publish_consecutive(
        &mut self,
        first: Publication,
        commands: &mut std::vec::IntoIter<CommandArguments>,
        pipeline: &mut Pipeline,
    ) {
        self.flush(pipeline).await;
        let mut publications = vec![first];
        while let Some([name, channel, message]) = commands.as_slice().first().map(|next| &next[..])
            && name.eq_ignore_ascii_case(b"publish")
        {
            publications.push(to_publication(channel, message));
            self.uncounted_commands.push("publish");
            commands.next();
        }
        let replies = self.channels().publish(ChannelKind::Channel, publications).await;
        for reply in replies {
            self.tracker.record_write(&reply);
            pipeline.push_reply(reply, self.is_resp3);
        }
    }

    /// Waits a while for a blocked command. Returns its reply, or `None` if it is still blocked.
    pub(crate) async fn wait(
        &self,
        command: &BlockedCommand,
    ) -> Result<Option<RespValue>, PopOutcomeUnknown> {
        // A drain cannot wait for a blocked command, even if it is part of a pipeline.
        let draining = &self.server.node.draining;
        let may_wait =
            draining.check_clients_may_stay().and_then(|()| self.check_may_send_commands());
        let _call = match may_wait.and_then(|()| draining.start_blocking_call()) {
            Ok(call) => call,
            Err(error) => return Ok(Some(error_reply(error))),
        };
        match Database::open(self.database_client(), &self.database).await {
            Ok(Some(database)) => routing::wait(&database, command).await,
            Ok(None) => {
                Ok(Some(RespValue::error("UNBLOCKED the keyspace of the database was dropped")))
            }
            Err(error) => Ok(Some(error)),
        }
    }

    /// Ends the wait of a blocked command. The connection charges the encoded reply itself.
    pub(crate) fn finish_waiting(&mut self) {
        self.replies.release();
        self.report_activity(false);
    }

    /// Validates a command, and then queues it, adds it to the pipeline or executes it.
    async fn dispatch(
        &mut self,
        mut arguments: CommandArguments,
        pipeline: &mut Pipeline,
    ) -> RespResult<Step> {
        let command = self.validate(&arguments).map_err(|rejection| {
            if let Some(recorder) = self.recorder() {
                recorder.reject_command(&arguments, &rejection);
            }
            self.transaction.reject(&arguments[0], rejection)
        })?;
        self.last_command = command.name;
        self.uncounted_commands.push(command.name);
        if self.transaction.queue.is_some() && !matches!(command.route, Route::Session(_)) {
            let queued = self.transaction.enqueue(command, arguments);
            if let Err(rejection) = queued {
                self.record_rejected_input(&rejection);
                return Err(self.transaction.reject(command.name.as_bytes(), rejection));
            }
            return Ok(Step::Reply(RespValue::simple("QUEUED")));
        }
        let reply = match command.route {
            Route::Keys if command.is_blocking => {
                self.flush(pipeline).await;
                return Box::pin(self.try_blocking(arguments)).await;
            }
            Route::Keys | Route::Script => {
                if command.route == Route::Script {
                    Box::pin(self.server.scripts.prepare(&self.caller, &mut arguments)).await?;
                }
                pipeline.push_unit(Unit::Command(arguments));
                return Ok(Step::Done);
            }
            Route::Database(command) => {
                self.flush(pipeline).await;
                let result = Box::pin(self.run_database_command(command, &arguments)).await;
                let reply = result.unwrap_or_else(|error| error);
                if matches!(command, DatabaseCommand::Flushdb | DatabaseCommand::Flushall) {
                    self.tracker.record_write(&reply);
                }
                reply
            }
            Route::Server(ServerCommand::Publish) => {
                return Ok(Step::Publish(to_publication(&arguments[1], &arguments[2])));
            }
            Route::Server(command) => {
                if !matches!(command, ServerCommand::Ping | ServerCommand::Echo) {
                    self.flush(pipeline).await;
                }
                Box::pin(self.run_server_command(command, &arguments)).await?
            }
            Route::Session(command) => {
                return Box::pin(self.run_session_command(command, &arguments, pipeline)).await;
            }
        };
        Ok(Step::Reply(reply))
    }

    /// Looks up a command, and checks that the client may send it in its current state.
    fn validate(&self, arguments: &[Argument]) -> RespResult<&'static Command> {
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

    fn channels(&self) -> Channels<'_> {
        self.server.pubsub.channels(&self.caller, &self.database.keyspace)
    }

    fn database_client(&self) -> DatabaseClient<'_> {
        DatabaseClient {
            node: &self.server.node,
            pubsub: &self.server.pubsub,
            caller: &self.caller,
            replies: &self.replies,
            abandonment: self.abandonment,
        }
    }

    /// Opens the selected database, and creates it if necessary.
    async fn open_database(&self) -> RespResult<Database<'_>> {
        self.server.databases.open_or_create(self.database_client(), &self.database).await
    }

    /// Executes the units of the pipeline, and encodes all of its replies.
    async fn flush(&mut self, pipeline: &mut Pipeline) {
        let units = std::mem::take(&mut pipeline.units);
        if units.is_empty() {
            return;
        }
        let may_write = !units.iter().all(shard::is_read_only);
        let results = match self.open_database().await {
            Ok(database) => routing::execute(&database, units).await,
            Err(error) => vec![error; units.len()],
        };
        if may_write {
            results.iter().for_each(|reply| self.tracker.record_write(reply));
        }
        pipeline.out.reserve(results.iter().map(RespValue::size_bytes).sum());
        let mut results = results.into_iter();
        for reply in pipeline.replies.drain(..) {
            let reply = reply.or_else(|| results.next()).unwrap_or_default();
            pipeline.out.push(reply, self.is_resp3);
        }
    }

    async fn try_blocking(&mut self, arguments: CommandArguments) -> RespResult<Step> {
        let server = self.server;
        let _call = match server.node.draining.start_blocking_call() {
            Ok(call) => Some(call),
            // A pipeline that has partly taken effect is finished.
            Err(_) if self.tracker.has_effect() => None,
            Err(error) => {
                // Reject the rest of the batch too, so that the client can safely resend it.
                self.denial = Some(error.clone());
                return Err(error_reply(error));
            }
        };
        let database = self.open_database().await?;
        let attempt = routing::try_blocking(&database, Unit::Command(arguments)).await;
        Ok(match attempt {
            Ok(Attempt::Finished(reply)) => {
                self.tracker.record_write(&reply);
                Step::Reply(reply)
            }
            Ok(Attempt::Blocked(command)) => Step::Blocked(command),
            Err(PopOutcomeUnknown) => {
                let reply = self.unknown_pop_reply();
                self.must_close = reply.is_none();
                reply.map_or(Step::Done, Step::Reply)
            }
        })
    }

    async fn run_database_command(
        &self,
        command: DatabaseCommand,
        arguments: &[Argument],
    ) -> RespResult {
        let client = self.database_client();
        let database = Database::open(client, &self.database).await?;
        let mut names = vec![self.database.clone()];
        match (command, database.as_ref()) {
            (DatabaseCommand::Scan, database) => {
                scan::scan(database, &self.server.cursors, arguments).await
            }
            (DatabaseCommand::Keys, database) => scan::keys(database, &arguments[1]).await,
            (DatabaseCommand::Dbsize, Some(database)) => scan::count_keys(database).await,
            (DatabaseCommand::Dbsize, None) => Ok(RespValue::Integer(0)),
            (DatabaseCommand::Randomkey, Some(database)) => scan::random_key(database).await,
            (DatabaseCommand::Randomkey, None) => Ok(RespValue::Null),
            (DatabaseCommand::Flushdb, _) => scan::flush(client, &names, arguments).await,
            (DatabaseCommand::Flushall, _) => {
                let all = self.server.databases.all().iter();
                names.extend(all.filter(|name| **name != self.database).cloned());
                scan::flush(client, &names, arguments).await
            }
        }
    }

    async fn run_server_command(
        &mut self,
        command: ServerCommand,
        arguments: &[Argument],
    ) -> RespResult {
        let server = self.server;
        let node = &*server.node;
        let keyspace = &*self.database.keyspace;
        check_subcommand(command, arguments)?;
        let reply = match (command, &arguments[1..]) {
            (ServerCommand::Ping, message @ ([] | [_]))
                if self.is_subscribed() && !self.is_resp3 =>
            {
                let message = message.first().map(to_value).unwrap_or_default();
                RespValue::Array(vec![RespValue::bulk("pong"), RespValue::Bulk(message)])
            }
            // `PING` is the usual health check, so it must fail until the node has joined.
            (ServerCommand::Ping, []) => {
                node.cluster.require_cluster_components().map_err(error_reply)?;
                RespValue::simple("PONG")
            }
            (ServerCommand::Ping | ServerCommand::Echo, [text]) => RespValue::Bulk(to_value(text)),
            (ServerCommand::Ping | ServerCommand::Echo, _) => {
                CommandError::WrongArity("ping").into()
            }
            (ServerCommand::Client, _) => {
                self.report_activity(false);
                server.clients.run_command(node, &self.client, arguments)?
            }
            (ServerCommand::Cluster, _) => {
                server_info::cluster_command_reply(node, &self.client, keyspace, arguments)
            }
            (ServerCommand::Command, _) => command_info::run_command_command(arguments)?,
            (ServerCommand::Config, _) => server_info::config_reply(node, keyspace, arguments),
            (ServerCommand::Info, _) => {
                info::run_info_command(server, self.database_client(), keyspace, arguments).await
            }
            (ServerCommand::Publish | ServerCommand::Spublish, _) => {
                let publication = to_publication(&arguments[1], &arguments[2]);
                let kind = match command {
                    ServerCommand::Spublish => ChannelKind::ShardChannel,
                    _ => ChannelKind::Channel,
                };
                let mut replies = self.channels().publish(kind, vec![publication]).await;
                let reply = replies.pop().unwrap_or_default();
                self.tracker.record_write(&reply);
                reply
            }
            (ServerCommand::Pubsub, _) => {
                let result = self.channels().run_command(arguments).await;
                result.unwrap_or_else(|error| error)
            }
            (ServerCommand::Role, _) => sentinel::role_reply(self.is_cut_off()),
            // Cluster clients send these to avoid redirects. Every node serves every key anyway.
            (ServerCommand::RoutingMode, _) => OK,
            (ServerCommand::Script, _) => {
                // A compiler error can be long, so it is charged like any other reply.
                let result = server.scripts.run_command(&self.caller, arguments).await;
                result.unwrap_or_else(|error| error)
            }
            (ServerCommand::Sentinel, _) => {
                sentinel::run_sentinel_command(node, &self.caller, arguments)?
            }
            (ServerCommand::Time, _) => {
                let time_ms = node.local.clock.corrected_wall_ms();
                let parts = [time_ms / 1000, time_ms % 1000 * 1000];
                RespValue::bulks(parts.map(|part| part.to_string()))
            }
            (ServerCommand::Unwatch, _) => {
                self.transaction = Transaction::default();
                OK
            }
            (ServerCommand::Wait, _) => {
                parse_integer(&arguments[1])?;
                if parse_integer(&arguments[2])? < 0 {
                    return Err(RespValue::error("ERR timeout is negative"));
                }
                server_info::wait_command_reply(node, keyspace)
            }
        };
        // Most of these commands never wait, so a long transaction would occupy the worker thread.
        let was_expensive = reply.size_bytes() > MAX_SMALL_BYTES;
        let reply = self.replies.admit(reply, true);
        if was_expensive {
            tokio::task::yield_now().await;
        } else {
            tokio::task::coop::consume_budget().await;
        }
        Ok(reply)
    }

    async fn run_session_command(
        &mut self,
        command: SessionCommand,
        arguments: &[Argument],
        pipeline: &mut Pipeline,
    ) -> RespResult<Step> {
        if !matches!(command, SessionCommand::Multi | SessionCommand::Exec) {
            self.flush(pipeline).await;
        }
        let is_in_transaction = self.transaction.queue.is_some();
        match command {
            SessionCommand::Auth => match arguments {
                [_, token] => self.authenticate(None, token)?,
                [_, user, token] => self.authenticate(Some(user), token)?,
                _ => return Err(CommandError::Syntax.into()),
            },
            SessionCommand::Discard if is_in_transaction => {
                self.transaction = Transaction::default()
            }
            SessionCommand::Discard => return Err(RespValue::error("ERR DISCARD without MULTI")),
            SessionCommand::Exec if is_in_transaction => return self.run_exec(pipeline).await,
            SessionCommand::Exec => return Err(RespValue::error("ERR EXEC without MULTI")),
            SessionCommand::Hello => return self.run_hello(arguments).map(Step::Reply),
            SessionCommand::Multi if is_in_transaction => {
                return Err(RespValue::error("ERR MULTI calls can not be nested"));
            }
            // `MULTI` succeeds even in a quorum keyspace. If it failed, the pipelined commands after
            // it would be executed one by one.
            SessionCommand::Multi => {
                self.transaction.queue = Some(Vec::new());
                self.tracker.record_transaction();
            }
            SessionCommand::Quit => self.must_close = true,
            SessionCommand::Reset => {
                self.reset();
                return Ok(Step::Reply(RespValue::simple("RESET")));
            }
            SessionCommand::Select => self.run_select(&arguments[1]).await?,
            SessionCommand::Subscription => {
                let selected = &self.database.keyspace;
                let frames = self.subscriber.run_command(&self.caller, selected, arguments);
                // The waiting messages that precede a confirmation are copied, like one large reply.
                let messages = frames.iter().filter(|frame| is_message_frame(frame));
                let messages = RespValue::Array(messages.cloned().collect());
                if self.replies.admit(messages, true).error_text().is_some() {
                    self.must_close = true;
                    self.server.node.local.metrics.broadcast_subscribers_evicted.inc();
                    return Err(CommandError::invalid(Evicted::Overflow).into());
                }
                frames.into_iter().for_each(|frame| pipeline.push_reply(frame, self.is_resp3));
                return Ok(Step::Done);
            }
            SessionCommand::Watch if is_in_transaction => {
                return Err(RespValue::error("ERR WATCH inside MULTI is not allowed"));
            }
            SessionCommand::Watch => {
                let mut transaction = std::mem::take(&mut self.transaction);
                let result = match self.open_database().await {
                    Ok(database) => transaction.watch(&database, &arguments[1..]).await,
                    Err(error) => Err(error),
                };
                transaction.has_failed_watch |= result.is_err();
                self.transaction = transaction;
                result?;
            }
        }
        Ok(Step::Reply(OK))
    }

    /// Returns the connection to its initial state.
    fn reset(&mut self) {
        self.caller = identify_caller(&self.server.node, None, &self.client.connection);
        self.database = self.server.databases.all()[0].clone();
        self.is_resp3 = false;
        self.transaction = Transaction::default();
        self.subscriber = self.server.pubsub.subscriber();
        self.denial = self.check_may_send_commands().err();
        *self.client.labels.lock() = ClientLabels::default();
    }

    /// Authenticates the connection with `token`. Any token is accepted while authentication is
    /// disabled.
    fn authenticate(&mut self, user: Option<&[u8]>, token: &[u8]) -> RespResult<()> {
        let node = &self.server.node;
        let caller = identify_caller(node, Some(token), &self.client.connection);
        let found = node.access.authorize(Some(&caller), RequiredAccess::Authenticated);
        if let Err(error) = &found {
            log_denied_request(node, "redis", &caller, error);
        }
        // A user name, if given, must be "default" or the owner of the token.
        let matches_user =
            |found: &str| user.is_none_or(|name| name == b"default" || name == found.as_bytes());
        match found {
            Err(error) if !matches!(error, RequestError::Denied(_)) => Err(error_reply(error)),
            Ok(found) if found.as_deref().is_none_or(matches_user) => {
                self.client.connection.set_user(node.access.user_id(Some(&caller)));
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
    fn run_hello(&mut self, arguments: &[Argument]) -> RespResult {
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
                    self.client.set_name(name)?;
                    rest
                }
                _ => return Err(RespValue::error("ERR Syntax error in HELLO option")),
            };
        }
        if let Some(denial) = &self.denial {
            return Err(error_reply(denial.clone()));
        }
        self.is_resp3 = is_resp3;
        Ok(RespValue::map([
            ("server", RespValue::bulk("redis")),
            ("version", RespValue::bulk(REDIS_VERSION)),
            ("proto", RespValue::Integer(if is_resp3 { 3 } else { 2 })),
            ("id", RespValue::count(self.client.id())),
            ("mode", RespValue::bulk("standalone")),
            ("role", RespValue::bulk("master")),
            ("modules", RespValue::Array(Vec::new())),
        ]))
    }

    /// Executes the Redis `SELECT` command. It does not create the database, because monitoring
    /// tools select all of them.
    async fn run_select(&mut self, argument: &[u8]) -> RespResult<()> {
        let name = self.server.databases.find(argument)?;
        if !self.transaction.watched.is_empty() && name.keyspace != self.database.keyspace {
            return Err(RespValue::error(
                "ERR SELECT is not allowed while keys are watched; send UNWATCH first",
            ));
        }
        if !name.is_automatic {
            // Nodes may disagree on the keyspace. If that failed `SELECT`, the commands that are
            // pipelined after it would run in the previous database.
            Database::open_keyspace(self.database_client(), &name).await?;
        }
        self.database = name;
        Ok(())
    }

    /// Executes the Redis `EXEC` command.
    async fn run_exec(&mut self, pipeline: &mut Pipeline) -> RespResult<Step> {
        let Transaction { queue, is_aborted, has_failed_watch, watched, watched_keyspace, .. } =
            std::mem::take(&mut self.transaction);
        if is_aborted {
            return Err(RespValue::error(
                "EXECABORT Transaction discarded because of previous errors.",
            ));
        }
        if has_failed_watch {
            return Err(RespValue::error("EXECABORT Transaction discarded because WATCH failed."));
        }
        if !watched.is_empty() && watched_keyspace != Some(self.open_database().await?.layout.id) {
            return Ok(Step::Reply(RespValue::NullArray));
        }
        let queue = queue.unwrap_or_default();
        // This node executes `PUBLISH`, so that the reply has the number of receivers. If a script
        // may publish too, the leader executes it instead, which keeps the messages in order.
        let has_script = queue.iter().any(|(command, _)| command.route == Route::Script);
        let mut commands = Vec::with_capacity(queue.len());
        let mut sources = Vec::with_capacity(queue.len());
        for (command, mut arguments) in queue {
            if let Route::Server(command) = command.route
                && !(has_script && command == ServerCommand::Publish)
            {
                sources.push(ReplySource::Server(command, arguments));
            } else if command.route == Route::Script
                && let Err(error) = self.server.scripts.prepare(&self.caller, &mut arguments).await
            {
                sources.push(ReplySource::Failed(error));
            } else {
                sources.push(ReplySource::Leader);
                commands.push(arguments);
            }
        }
        let needs_leader = !commands.is_empty() || !watched.is_empty();
        let needs_only_leader = commands.len() == sources.len();
        let unit = Unit::Transaction { watched: watched.into_values().collect(), commands };
        if needs_leader && needs_only_leader {
            pipeline.push_unit(unit);
            return Ok(Step::Done);
        }
        self.flush(pipeline).await;
        let mut results = Vec::new();
        if needs_leader {
            let reply = routing::execute(&self.open_database().await?, vec![unit]).await.pop();
            let reply = reply.unwrap_or_default();
            self.tracker.record_write(&reply);
            match reply {
                RespValue::Array(replies) => results = replies,
                not_executed => return Ok(Step::Reply(not_executed)),
            }
        }
        let mut results = results.into_iter();
        let mut replies = Vec::with_capacity(sources.len());
        for source in sources {
            replies.push(match source {
                ReplySource::Leader => results.next().unwrap_or_default(),
                ReplySource::Server(command, arguments) => {
                    let event = self.start_admin_event(&arguments);
                    let result = self.run_server_command(command, &arguments).await;
                    let reply = result.unwrap_or_else(|error| error);
                    if let Some(event) = event {
                        event.finish_with_reply(&reply);
                    }
                    reply
                }
                ReplySource::Failed(error) => error,
            });
        }
        Ok(Step::Reply(RespValue::Array(replies)))
    }
}

/// Where the reply to a command in a transaction comes from.
enum ReplySource {
    /// The leader executes the command.
    Leader,
    /// This node executes the command after the commit.
    Server(ServerCommand, CommandArguments),
    /// The command cannot be executed.
    Failed(RespValue),
}

fn to_publication(channel: &Argument, message: &Argument) -> Publication {
    Publication { channel: to_value(channel), message: to_value(message) }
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
