//! The commands that name no keys, and describe or change a whole database or the server.

use coterie_redis_engine::arguments::{parse_integer, to_value};
use coterie_redis_engine::command::{Argument, CommandError};
use coterie_redis_engine::reply::{OK, RespResult, RespValue};
use coterie_redis_engine::route::{DatabaseCommand, ServerCommand};

use super::{Session, to_publication};
use crate::admin_events::check_subcommand;
use crate::channels::ChannelKind;
use crate::database::Database;
use crate::errors::error_reply;
use crate::info;
use crate::reply_budget::MAX_SMALL_BYTES;
use crate::transaction::Transaction;
use crate::{command_info, scan, sentinel, server_info};

impl Session<'_> {
    pub(super) async fn run_database_command(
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

    pub(super) async fn run_server_command(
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
}
