//! Commands such as `BLPOP`, which may have to wait for a key.

use coterie_core::kv::RequestError;
use coterie_redis_engine::batch::{CommandArguments, Unit};
use coterie_redis_engine::reply::{RespResult, RespValue};

use super::{Session, Step};
use crate::database::Database;
use crate::errors::error_reply;
use crate::routing;
use crate::shard::{Attempt, BlockedCommand, PopOutcomeUnknown};

impl Session<'_> {
    pub(super) async fn try_blocking(&mut self, arguments: CommandArguments) -> RespResult<Step> {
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

    /// Returns the reply to a blocking pop whose outcome is unknown, or `None` if the connection
    /// must be closed instead.
    pub(crate) fn unknown_pop_reply(&self) -> Option<RespValue> {
        let reason = "the reply to the blocking command is not available".to_owned();
        self.tracker.has_effect().then(|| error_reply(RequestError::Unfinished { reason }))
    }
}
