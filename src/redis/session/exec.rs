//! The `EXEC` command, which divides a transaction between the shard's leader and this node.

use coterie_redis_engine::batch::{CommandArguments, Unit};
use coterie_redis_engine::reply::{RespResult, RespValue};
use coterie_redis_engine::route::{Route, ServerCommand};

use super::{Pipeline, Session, Step};
use crate::routing;
use crate::transaction::Transaction;

impl Session<'_> {
    /// Executes the Redis `EXEC` command.
    pub(super) async fn run_exec(&mut self, pipeline: &mut Pipeline) -> RespResult<Step> {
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
