//! The commands that change the state of a connection, such as `HELLO`, `SELECT` and `MULTI`.

use coterie_node::broadcast::Evicted;
use coterie_node::frontend::callers::identify_caller;
use coterie_redis_engine::arguments::to_upper;
use coterie_redis_engine::command::{Argument, CommandError};
use coterie_redis_engine::reply::{OK, RespResult, RespValue};
use coterie_redis_engine::route::SessionCommand;

use super::{Pipeline, Session, Step};
use crate::clients::ClientLabels;
use crate::database::Database;
use crate::errors::error_reply;
use crate::info::REDIS_VERSION;
use crate::pubsub::is_message_frame;
use crate::transaction::Transaction;

impl Session<'_> {
    pub(super) async fn run_session_command(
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
}
