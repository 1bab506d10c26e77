//! The state of `MULTI` and `WATCH`.
//!
//! The commands of a transaction that access keys become one unit, which the leader of their shard
//! executes atomically. The others, such as `PUBLISH` and `CLIENT`, are executed by this node once
//! that unit has committed.
//!
//! The permissions of commands without keys are checked only after the commit, except for
//! `PUBLISH`, `SPUBLISH` and `SCRIPT`. `UNWATCH`, `DISCARD` and `RESET` clear a failed `WATCH`.
//! `WATCH` on a missing key detects that it was created and deleted again; after
//! `--tombstone-retention`, deletes of other keys in the shard can abort the transaction too.

use std::collections::{BTreeMap, BTreeSet};

use coterie_core::cluster::system::keyspace::Mode;
use coterie_core::kv::Operation;
use coterie_core::kv::error::TOO_LARGE;
use coterie_core::types::{Key, KeyspaceId};
use coterie_redis_engine::arguments::to_key;
use coterie_redis_engine::batch::{CommandArguments, WatchedKey};
use coterie_redis_engine::command::{Argument, Command, CommandError};
use coterie_redis_engine::reply::{RespResult, RespValue};
use futures_util::future::join_all;

use crate::database::{Database, MAX_CONCURRENT_READS};
use crate::errors::{read_error_reply, rejection_reply};
use crate::parser::memory_usage;
use crate::quorum;

/// Maximum memory of the watched keys and the commands queued between `MULTI` and `EXEC`.
const MAX_TRANSACTION_BYTES: usize = 64 << 20;

/// Estimated memory that a queued command or watched key needs in addition to its arguments.
const ENTRY_OVERHEAD_BYTES: usize = 128;

/// A connection's open transaction and watched keys.
#[derive(Default)]
pub(crate) struct Transaction {
    /// The commands since `MULTI`, or `None` outside of a transaction.
    pub(crate) queue: Option<Vec<(&'static Command, CommandArguments)>>,
    /// Whether a command was rejected after `MULTI`. If so, `EXEC` fails.
    pub(crate) is_aborted: bool,
    /// Whether a `WATCH` has failed, so that some keys are not watched. If so, `EXEC` fails.
    pub(crate) has_failed_watch: bool,
    pub(crate) watched: BTreeMap<Key, WatchedKey>,
    /// The keyspace of the watched keys. Its ID changes if it is dropped and created again.
    pub(crate) watched_keyspace: Option<KeyspaceId>,
    /// Estimated memory of `queue` and `watched`.
    pub(crate) bytes: usize,
}

impl Transaction {
    /// Adds a command to the open transaction.
    pub(crate) fn enqueue(
        &mut self,
        command: &'static Command,
        arguments: CommandArguments,
    ) -> RespResult<()> {
        if !self.is_aborted {
            self.charge(memory_usage(&arguments) + ENTRY_OVERHEAD_BYTES)?;
            self.queue.get_or_insert_default().push((command, arguments));
        }
        Ok(())
    }

    fn charge(&mut self, bytes: usize) -> RespResult<()> {
        if self.bytes + bytes > MAX_TRANSACTION_BYTES {
            return Err(rejection_reply(
                TOO_LARGE,
                format!(
                    "ERR transaction exceeds {MAX_TRANSACTION_BYTES} bytes; split it into smaller \
                 transactions"
                ),
            ));
        }
        self.bytes += bytes;
        Ok(())
    }

    /// Handles a command that was rejected before it was executed or queued, and returns its reply.
    /// `name` is the command's name, or is empty if that is not known.
    ///
    /// An open transaction is marked as aborted, so that `EXEC` fails. If the command is `EXEC`
    /// itself, the transaction is discarded immediately.
    pub(crate) fn reject(&mut self, name: &[u8], rejection: RespValue) -> RespValue {
        let is_exec = name.eq_ignore_ascii_case(b"exec");
        if let Some(reason) = rejection.error_text().filter(|_| is_exec) {
            *self = Transaction::default();
            let reason = reason.strip_prefix("ERR ").unwrap_or(reason);
            return RespValue::error(format!(
                "EXECABORT Transaction discarded because of: {reason}"
            ));
        }
        if self.queue.is_some() {
            *self = Transaction { queue: Some(Vec::new()), is_aborted: true, ..Default::default() };
        } else if name.eq_ignore_ascii_case(b"watch") {
            // A `WATCH` without keys guards nothing, and Redis ignores it.
            self.has_failed_watch |=
                rejection != RespValue::from(CommandError::WrongArity("watch"));
        }
        rejection
    }

    /// Executes the Redis `WATCH` command. A key that is already watched keeps its first revision.
    pub(crate) async fn watch(
        &mut self,
        database: &Database<'_>,
        names: &[Argument],
    ) -> RespResult<()> {
        if database.layout.mode == Mode::Quorum {
            return Err(quorum::unsupported(database, "WATCH"));
        }
        database.client.replies.check_transaction_size(self.bytes + memory_usage(names))?;
        self.watched_keyspace.get_or_insert(database.layout.id);
        // The empty key cannot be written, so it cannot change.
        let keys = names.iter().filter(|name| !name.is_empty()).map(to_key);
        let keys: BTreeSet<Key> = keys.filter(|key| !self.watched.contains_key(key)).collect();
        for keys in Vec::from_iter(keys).chunks(MAX_CONCURRENT_READS) {
            let mut reads = Vec::new();
            for key in keys {
                let read = database.request(key.clone(), Operation::Exists);
                // Keep no large value while the other keys are read.
                reads.push(async move {
                    read.await.map(|reply| (reply.value.is_some(), reply.read_revision))
                });
            }
            for (key, reply) in keys.iter().zip(join_all(reads).await) {
                let (existed, revision) = reply.map_err(read_error_reply)?;
                self.charge(key.0.len() + ENTRY_OVERHEAD_BYTES)?;
                let revision = revision.unwrap_or_default();
                self.watched
                    .insert(key.clone(), WatchedKey { key: key.clone(), existed, revision });
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_command_aborts_transaction_and_rejected_exec_ends_it() {
        let rejection = || RespValue::error("ERR invalid");
        let mut transaction = Transaction::default();
        assert_eq!(transaction.reject(b"SET", rejection()), rejection());
        assert!(!transaction.is_aborted);
        transaction.queue = Some(Vec::new());
        assert_eq!(transaction.reject(b"SET", rejection()), rejection());
        assert!(transaction.is_aborted && transaction.queue.is_some());
        let aborted = RespValue::error("EXECABORT Transaction discarded because of: invalid");
        assert_eq!(transaction.reject(b"EXEC", rejection()), aborted);
        assert!(!transaction.is_aborted && transaction.queue.is_none());
    }

    #[test]
    fn rejected_watch_is_remembered_unless_it_has_no_keys() {
        let mut transaction = Transaction::default();
        transaction.reject(b"WATCH", CommandError::WrongArity("watch").into());
        assert!(!transaction.has_failed_watch);
        transaction.reject(b"Watch", RespValue::error("LOADING the node is drained"));
        assert!(transaction.has_failed_watch);
    }
}
