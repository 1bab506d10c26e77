//! The state of one connection, and the execution of its commands in order.
//!
//! Consecutive commands that access keys are collected and sent to their shards together. Any other
//! command waits until those have finished, because it may change the database or the user, or must
//! observe their effects.
//!
//! This file has the loop that dispatches commands. Each submodule adds the methods for one subject.

mod authentication;
mod blocking;
mod connection_commands;
mod exec;
mod server_commands;
mod validation;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use coterie_core::cluster::access::Caller;
use coterie_core::kv::RequestError;
use coterie_core::types::Moment;
use coterie_net::connections::ConnectionState;
use coterie_node::frontend::admission::request_memory_error;
use coterie_node::frontend::callers::identify_caller;
use coterie_node::service::endpoints::Endpoints;
use coterie_redis_engine::arguments::to_value;
use coterie_redis_engine::batch::{CommandArguments, Unit};
use coterie_redis_engine::command::{Argument, Publication};
use coterie_redis_engine::reply::{RespResult, RespValue};
use coterie_redis_engine::route::{DatabaseCommand, Route, ServerCommand};

use crate::abandonment::Abandonment;
use crate::admin_events::AdminEvent;
use crate::channels::ChannelKind;
use crate::clients::{Client, ClientActivity, has_subscriptions};
use crate::database::{Database, DatabaseClient, DatabaseName};
use crate::errors::error_reply;
use crate::pipeline::{PipelineTracker, ReplyBuffer};
use crate::pubsub::{Channels, Subscriber, SubscriptionCounts};
use crate::records::Recorder;
use crate::reply_budget::ReplyBudget;
use crate::routing;
use crate::shard::{self, BlockedCommand};
use crate::state::ServerState;
use crate::transaction::Transaction;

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

    /// Encodes values in the client's protocol version.
    pub(crate) fn encode(&self, values: &[RespValue]) -> Vec<u8> {
        let mut out = Vec::new();
        values.iter().for_each(|value| value.write(self.is_resp3, &mut out));
        out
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
}

fn to_publication(channel: &Argument, message: &Argument) -> Publication {
    Publication { channel: to_value(channel), message: to_value(message) }
}
