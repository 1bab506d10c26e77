//! Coordinates a transaction across shards: prepares the participants, commits on the home shard,
//! and resolves the participants in the background.
//!
//! [`coterie_core::shard::cross_shard`] describes the protocol. The coordinator stores nothing.
//! Whatever it leaves unfinished is completed by [`super::transaction_recovery`].
//!
//! If conditions in several shards do not hold, the error may name any of them.
//!
//! Every operation reads the stored value of its key, even a check, put or delete, and each key
//! counts once toward the read limit. Toward the write limit, each key counts once with its final
//! value and the elements of its set updates, and a deleted value does not count.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use coterie_core::kv::{Outcome, RequestError};
use coterie_core::load::shares::UserId;
use coterie_core::message::{GroupRequest, GroupResponse};
use coterie_core::shard::WriteRejection;
use coterie_core::shard::command::{Command, Operation};
use coterie_core::shard::cross_shard::{
    CrossShardCommand, CrossShardReply, MAX_CROSS_SHARD_BYTES, Participant, PreparedParts,
    Priority, Resolution, TransactionId, TransactionPlan,
};
use coterie_core::shard::reply::{CommandReply, TxnOpResult};
use coterie_core::types::{GroupId, Moment, PartitionId, Timestamp};
use futures_util::future::{BoxFuture, join_all};

use crate::context::clock::Clock;
use crate::raft::client::GroupClient;
use crate::raft::client::retry::{
    Attempt, AttemptResult, RetriedRequest, RetryState, classify_write,
};
use crate::shard::lock_waiter::{LockWaiter, ShardKeys};
use crate::shard::result_allowance::ResultAllowance;

/// The timeout of a command that no client waits for.
const BACKGROUND_TIMEOUT: Duration = Duration::from_secs(2);

/// The results of a transaction's operations, or the reason why it changed nothing.
type TransactionResult = Result<Vec<TxnOpResult>, WriteRejection>;

/// Returns the size of the stored values in the reply to a prepare.
fn returned_bytes(reply: &CommandReply) -> u64 {
    let CommandReply::CrossShard(CrossShardReply::Prepared { results, .. }) = reply else {
        return 0;
    };
    let values = results.iter().filter_map(|result| result.previous.as_ref());
    values.map(|value| value.len() as u64).sum()
}

/// Runs one client request that spans several shards.
pub(crate) struct TransactionCoordinator<'a> {
    pub(super) client: &'a Arc<GroupClient>,
    pub(super) clock: &'a Clock,
    pub(super) home: GroupId,
    /// The transaction as one command, with the client's session or a pooled one.
    pub(super) command: &'a Command,
    pub(super) has_client_session: bool,
    /// The user whose shares the prepares and reservations use. Later steps use none, so that they
    /// are not rejected.
    pub(super) user: UserId,
    pub(super) plan: TransactionPlan<'a>,
    pub(super) deadline: Moment,
    pub(super) waiter: LockWaiter<'a>,
    /// Replaces the command's result limit, if it has one.
    pub(super) allowance: Option<Box<ResultAllowance>>,
}

impl TransactionCoordinator<'_> {
    /// Attempts the transaction until it meets no conflict or runs out of time.
    ///
    /// # Errors
    /// Returns the same errors as [`RetryState::run`].
    pub(crate) async fn run(&mut self) -> Result<TransactionResult, RequestError> {
        debug_assert_eq!(self.home.shard, self.plan.home(), "invariant: the first shard decides");
        debug_assert!(self.command.session.is_some(), "invariant: a new attempt is deduplicated");
        let mut retries = RetryState::new(self.client, self.home, self.deadline);
        retries.limit_conflict_retries();
        retries.run(self).await
    }

    /// Runs the protocol once, with a new transaction ID.
    async fn prepare_and_commit(
        &self,
        retries: &mut RetryState<'_>,
        priority: Priority,
    ) -> Result<TransactionResult, RequestError> {
        let id = self.new_transaction_id();
        let replies = self.prepare_all(id, priority).await;
        let max_value_bytes = self.command.max_value_bytes;
        let prepared = replies.map(|replies| self.plan.combine_prepares(replies, max_value_bytes));
        if !matches!(prepared, Ok(Ok(_))) {
            self.resolve_in_background(id, &[]);
        }
        match prepared {
            Ok(Ok(prepared)) => self.commit(retries, id, prepared).await,
            Ok(Err(rejection)) => self.reject(retries, rejection).await,
            Err(
                error @ (RequestError::ShardDiskFull { .. } | RequestError::QuotaExceeded { .. }),
            ) if self.may_have_committed(retries) => self.find_earlier_result().await?.ok_or(error),
            Err(error) => Err(error),
        }
    }

    /// Returns whether an earlier attempt, on this node or on another one, may have committed.
    fn may_have_committed(&self, retries: &RetryState<'_>) -> bool {
        self.has_client_session || retries.is_in_doubt()
    }

    /// Returns the result of an earlier attempt of the request, if any. Only the home shard stores
    /// the session, so a participant cannot recognize a retry.
    async fn find_earlier_result(&self) -> Result<Option<TransactionResult>, RequestError> {
        let lookup = CrossShardCommand::Reject(WriteRejection::Conflict);
        // The lookup changes nothing, so resending it does not put the request in doubt.
        let mut retries = RetryState::new(self.client, self.home, self.deadline);
        let reply = self.send_to_home(&mut retries, lookup).await?;
        Ok(match self.to_result(reply)? {
            Err(WriteRejection::Conflict) => None,
            result => Some(result),
        })
    }

    fn new_transaction_id(&self) -> TransactionId {
        let now_ms = self.clock.corrected_wall_ms();
        let fence = Timestamp(self.client.transaction_fence.load(Ordering::Relaxed));
        TransactionId::new(now_ms, fence, self.user, self.client.env.random())
    }

    /// Prepares all participants, and returns their replies in the order of the shards.
    ///
    /// The prepares of a transaction can use up a leader's read budget, so that it rejects the
    /// remaining ones. A new attempt would fail in the same way. The rejected prepares are therefore
    /// resent once the others have been applied, as long as each round prepares another shard.
    async fn prepare_all(
        &self,
        id: TransactionId,
        priority: Priority,
    ) -> Result<Vec<CommandReply>, RequestError> {
        let mut replies = BTreeMap::new();
        let mut remaining: Vec<PartitionId> = self.plan.participants().collect();
        let mut total_bytes = 0;
        while !remaining.is_empty() {
            let shards = std::mem::take(&mut remaining);
            let mut prepares = Vec::new();
            for shard in &shards {
                prepares.push(self.prepare(id, priority, *shard));
            }
            let results = join_all(prepares).await;
            let has_progressed = results.iter().any(Result::is_ok);
            total_bytes += results.iter().flatten().map(returned_bytes).sum::<u64>();
            let is_rejected = total_bytes > MAX_CROSS_SHARD_BYTES
                || results.iter().any(|result| matches!(result, Ok(CommandReply::Rejected(_))));
            for (shard, result) in shards.into_iter().zip(results) {
                let is_overloaded = matches!(result, Err(RequestError::GroupOverloaded { .. }));
                if is_overloaded && is_rejected {
                    // Report the other shard's rejection, which takes precedence over a conflict.
                    replies.insert(shard, CommandReply::Rejected(WriteRejection::Conflict));
                } else if is_overloaded && has_progressed {
                    remaining.push(shard);
                } else {
                    replies.insert(shard, result?);
                }
            }
        }
        Ok(replies.into_values().collect())
    }

    async fn prepare(
        &self,
        id: TransactionId,
        priority: Priority,
        shard: PartitionId,
    ) -> Result<CommandReply, RequestError> {
        let group = GroupId::new(self.home.keyspace, shard);
        let step = self.plan.prepare(id, priority, shard);
        let command = Command { session: None, ..self.command_for(step) };
        let mut retries = RetryState::new(self.client, group, self.deadline);
        match propose(&mut retries, &command, self.user).await {
            Ok(reply) => Ok(reply),
            // The attempt will not commit, so it has no effect whether or not it was prepared.
            Err(error) if error.outcome() == Outcome::Unknown => Err(RequestError::NoLeader {
                group: self.client.gateway.group_name(group),
                reason: "the transaction was cancelled, because the shard did not respond in time"
                    .to_owned(),
            }),
            Err(error) => Err(error),
        }
    }

    async fn commit(
        &self,
        retries: &mut RetryState<'_>,
        id: TransactionId,
        prepared: PreparedParts,
    ) -> Result<TransactionResult, RequestError> {
        let step = self.plan.commit(id, &prepared, self.command.max_result_bytes.is_some());
        let reply = match self.send_to_home(retries, step).await {
            Ok(reply) => reply,
            Err(error) => {
                // If the outcome is unknown, the participants must get it from the home shard.
                if error.outcome() != Outcome::Unknown {
                    self.resolve_in_background(id, &[]);
                }
                return Err(error);
            }
        };
        let (is_committed, reply) = match reply {
            CommandReply::CrossShard(CrossShardReply::Decided { is_committed, reply }) => {
                (is_committed, *reply)
            }
            CommandReply::CrossShard(CrossShardReply::Fenced(fence)) => {
                self.client.transaction_fence.fetch_max(fence.0, Ordering::Relaxed);
                // An earlier copy of the commit may have succeeded, and its decision may have been
                // removed since. The next attempt then gets its result from the session.
                (false, CommandReply::Rejected(WriteRejection::Conflict))
            }
            _ => return Err(unexpected_reply_error(self.client, self.home)),
        };
        self.resolve_in_background(id, if is_committed { &prepared.participants } else { &[] });
        let mut result = self.to_result(reply)?;
        if is_committed {
            self.client.metrics.transactions_committed.inc();
            // A retried commit finds the decision, but the results are available only while the
            // session exists.
            let Ok(results) = &mut result else {
                return Err(retries.unknown_outcome_error());
            };
            // The home shard may not have been sent large values that the participants returned.
            for (result, prepared) in results.iter_mut().zip(prepared.results) {
                if let Some(prepared) = prepared {
                    *result = prepared;
                }
            }
        }
        Ok(result)
    }

    /// Handles a participant's rejection. If an earlier attempt of the request may have committed,
    /// the home shard must first confirm that it has not.
    async fn reject(
        &self,
        retries: &mut RetryState<'_>,
        rejection: WriteRejection,
    ) -> Result<TransactionResult, RequestError> {
        if rejection == WriteRejection::Conflict || !self.may_have_committed(retries) {
            return Ok(Err(rejection));
        }
        let reply = self.send_to_home(retries, CrossShardCommand::Reject(rejection)).await?;
        self.to_result(reply)
    }

    async fn send_to_home(
        &self,
        retries: &mut RetryState<'_>,
        step: CrossShardCommand,
    ) -> Result<CommandReply, RequestError> {
        propose(retries, &self.command_for(step), UserId::ANONYMOUS).await
    }

    fn to_result(&self, reply: CommandReply) -> Result<TransactionResult, RequestError> {
        match reply {
            CommandReply::Written { results, .. } => Ok(Ok(results.into_vec())),
            CommandReply::Rejected(rejection) => Ok(Err(rejection)),
            _ => Err(unexpected_reply_error(self.client, self.home)),
        }
    }

    fn command_for(&self, step: CrossShardCommand) -> Command {
        let max_result_bytes = self.allowance.as_deref().map(ResultAllowance::bytes);
        Command {
            operation: Operation::CrossShard(Box::new(step)),
            max_result_bytes,
            ..*self.command
        }
    }

    /// Sends the decision to all participants. The client need not wait for that, because requests
    /// for the locked keys do. `committed` is empty if the attempt was cancelled.
    fn resolve_in_background(&self, id: TransactionId, committed: &[Participant]) {
        let client = Arc::clone(self.client);
        let keyspace = self.home.keyspace;
        let resolution_for = |shard| {
            let participant = committed.iter().find(|participant| participant.shard == shard);
            (shard, Resolution { id, committed: participant.map(|it| it.prepared_at) })
        };
        let shards: Vec<_> = self.plan.participants().map(resolution_for).collect();
        self.client.tasks.spawn_until_stop(async move {
            let resolve = |(shard, resolution)| {
                let step = CrossShardCommand::Resolve(vec![resolution]);
                send_step(&client, GroupId::new(keyspace, shard), step)
            };
            // A participant that misses the decision asks the home shard for it.
            join_all(shards.into_iter().map(resolve)).await;
        });
    }
}

impl RetriedRequest for TransactionCoordinator<'_> {
    type Output = TransactionResult;

    async fn attempt(&mut self, retries: &mut RetryState<'_>) -> AttemptResult<TransactionResult> {
        let priority = self.waiter.priority();
        let result = self.prepare_and_commit(retries, priority).await?;
        if let Err(WriteRejection::ResultsTooLarge { bytes, .. }) = result
            && let Some(allowance) = &mut self.allowance
        {
            return allowance.raise(bytes, retries).await.map(|()| Attempt::Retry);
        }
        classify_write(&self.client.gateway, self.home, result)
    }

    /// Reserves the keys in all shards, because the next attempt needs all of them at once.
    fn wait_for_locks(&mut self, until: Moment) -> Option<BoxFuture<'_, ()>> {
        let home = self.home;
        let shards = self.plan.keys_by_shard().into_iter().map(|(shard, keys)| ShardKeys {
            group: GroupId::new(home.keyspace, shard),
            keys,
            will_prepare: shard != home.shard,
        });
        Some(self.waiter.wait(shards.collect(), self.user, until))
    }
}

/// Sends a command that has no session and is safe to repeat.
///
/// # Errors
/// Fails if the shard does not respond within two seconds.
pub(crate) async fn send_step(
    client: &GroupClient,
    group: GroupId,
    step: CrossShardCommand,
) -> Result<CommandReply, RequestError> {
    let command = Command::new(Operation::CrossShard(Box::new(step)));
    let deadline = client.env.now() + BACKGROUND_TIMEOUT;
    match propose(&mut RetryState::new(client, group, deadline), &command, UserId::ANONYMOUS)
        .await?
    {
        CommandReply::Rejected(_) => Err(unexpected_reply_error(client, group)),
        reply => Ok(reply),
    }
}

/// Sends a command with [`RetryState::send`], and returns its reply.
///
/// Every step is safe to resend. A duplicate prepare is rejected as a conflict while the
/// transaction is prepared. If it arrives later, recovery discards it, because a decision commits
/// only the prepare at one revision. A duplicate commit finds the decision, or is rejected by the
/// fence once the decision has been removed.
async fn propose(
    retries: &mut RetryState<'_>,
    command: &Command,
    user: UserId,
) -> Result<CommandReply, RequestError> {
    let request = || GroupRequest::Propose(command.encode(), user);
    let reply = match retries.send(&request, true).await? {
        GroupResponse::Proposed(reply) => CommandReply::decode(&reply).ok(),
        _ => None,
    };
    reply.ok_or_else(|| unexpected_reply_error(retries.client, retries.group))
}

pub(crate) fn unexpected_reply_error(client: &GroupClient, group: GroupId) -> RequestError {
    let reason = format!(
        "the transaction may have been applied, but shard {} did not return its result",
        client.gateway.group_name(group)
    );
    RequestError::Unfinished { reason }
}
