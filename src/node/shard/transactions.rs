//! Coordinates a transaction across shards: prepares the participants, commits on the home shard,
//! and resolves the participants in the background.
//!
//! [`coterie_core::shard::cross_shard`] describes the protocol. The coordinator stores nothing.
//! Whatever it leaves unfinished is completed by [`super::transaction_recovery`].

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use coterie_core::kv::{Outcome, RequestError};
use coterie_core::message::{GroupRequest, GroupResponse};
use coterie_core::shard::WriteRejection;
use coterie_core::shard::command::{Command, Operation};
use coterie_core::shard::cross_shard::{
    CrossShardCommand, CrossShardReply, Participant, PreparedParts, Resolution, TransactionId,
    TransactionPlan,
};
use coterie_core::shard::reply::{CommandReply, TxnOpResult};
use coterie_core::types::{GroupId, Moment, PartitionId, Timestamp};
use coterie_primitives::backoff::BackoffPolicy;
use futures_util::future::join_all;

use crate::context::clock::Clock;
use crate::raft::client::GroupClient;

/// The delay before a request that met a lock is attempted again.
const CONFLICT_BACKOFF: BackoffPolicy =
    BackoffPolicy::new(Duration::from_millis(2), Duration::from_millis(100));

/// The timeout of a command that no client waits for.
const BACKGROUND_TIMEOUT: Duration = Duration::from_secs(2);

/// Paces the attempts of a request that conflicts with transactions.
pub(crate) struct ConflictBackoff<'a> {
    client: &'a GroupClient,
    attempts: u32,
    /// No attempt starts after this time. It is half-way to the deadline, because an attempt that
    /// is interrupted by the deadline has an unknown outcome.
    last_start: Moment,
}

impl<'a> ConflictBackoff<'a> {
    pub(crate) fn new(client: &'a GroupClient, deadline: Moment) -> Self {
        let now = client.env.now();
        ConflictBackoff { client, attempts: 0, last_start: now + deadline.since(now) / 2 }
    }

    /// Waits before the next attempt. Returns `false` immediately if there is no time for one.
    pub(crate) async fn wait(&mut self) -> bool {
        let env = &self.client.env;
        self.client.metrics.transaction_conflicts.inc();
        let start = env.now() + CONFLICT_BACKOFF.jittered_delay(self.attempts, env.random());
        self.attempts += 1;
        if start > self.last_start {
            return false;
        }
        env.sleep_until(start).await;
        true
    }
}

/// The results of a transaction's operations, or the reason why it changed nothing.
type TransactionResult = Result<Vec<TxnOpResult>, WriteRejection>;

/// Runs one client request that spans several shards.
pub(crate) struct TransactionCoordinator<'a> {
    client: &'a Arc<GroupClient>,
    clock: &'a Clock,
    home: GroupId,
    /// The transaction as one command, with the client's session.
    command: &'a Command,
    plan: TransactionPlan<'a>,
    deadline: Moment,
    is_in_doubt: bool,
}

impl<'a> TransactionCoordinator<'a> {
    pub(crate) fn new(
        client: &'a Arc<GroupClient>,
        clock: &'a Clock,
        home: GroupId,
        command: &'a Command,
        plan: TransactionPlan<'a>,
        deadline: Moment,
    ) -> Self {
        debug_assert_eq!(home.shard, plan.home(), "invariant: the first key's shard decides");
        TransactionCoordinator { client, clock, home, command, plan, deadline, is_in_doubt: false }
    }

    /// Returns whether a commit got no response, so that the transaction may have been applied even
    /// if a later attempt failed.
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.is_in_doubt
    }

    /// Attempts the transaction until it meets no conflict or runs out of time.
    ///
    /// # Errors
    /// Fails if a shard cannot be reached. The error's outcome describes the last attempt.
    pub(crate) async fn run(&mut self) -> Result<TransactionResult, RequestError> {
        let mut backoff = ConflictBackoff::new(self.client, self.deadline);
        loop {
            let result = self.attempt().await?;
            if result != Err(WriteRejection::Conflict) || !backoff.wait().await {
                return Ok(result);
            }
        }
    }

    async fn attempt(&mut self) -> Result<TransactionResult, RequestError> {
        let id = self.new_transaction_id();
        let prepares = self.plan.participants().map(|shard| self.prepare(id, shard));
        let replies: Result<Vec<_>, _> = join_all(prepares).await.into_iter().collect();
        let prepared = replies.map(|replies| self.plan.combine_prepares(replies));
        if !matches!(prepared, Ok(Ok(_))) {
            self.resolve_in_background(id, &[]);
        }
        match prepared {
            Ok(Ok(prepared)) => self.commit(id, prepared).await,
            Ok(Err(rejection)) => self.reject(rejection).await,
            Err(error @ RequestError::ShardDiskFull { .. }) => {
                self.find_earlier_results().await.map(Ok).ok_or(error)
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the results of an earlier attempt of the request, if one has committed. Only the home
    /// shard knows the session, so a participant cannot recognize a retry.
    async fn find_earlier_results(&self) -> Option<Vec<TxnOpResult>> {
        self.command.session?;
        let lookup = self.command_for(CrossShardCommand::Reject(WriteRejection::Conflict));
        match propose(self.client, self.home, &lookup, self.deadline, true).await {
            Ok((CommandReply::Written { results, .. }, _)) => Some(results.into_vec()),
            _ => None,
        }
    }

    fn new_transaction_id(&self) -> TransactionId {
        let now = Timestamp::from_wall_ms(self.clock.corrected_wall_ms());
        let above_fence = self.client.transaction_fence.load(Ordering::Relaxed).saturating_add(1);
        TransactionId { started: now.max(Timestamp(above_fence)), nonce: self.client.env.random() }
    }

    async fn prepare(
        &self,
        id: TransactionId,
        shard: PartitionId,
    ) -> Result<CommandReply, RequestError> {
        let group = GroupId::new(self.home.keyspace, shard);
        let command = Command { session: None, ..self.command_for(self.plan.prepare(id, shard)) };
        match propose(self.client, group, &command, self.deadline, false).await {
            Ok((reply, _)) => Ok(reply),
            // The attempt will not commit, so it has no effect whether or not it was prepared.
            Err(error) if error.outcome() == Outcome::Unknown => Err(RequestError::NoLeader {
                group: self.client.gateway.group_name(group),
                reason: "the transaction was cancelled, because the shard did not respond"
                    .to_owned(),
            }),
            Err(error) => Err(error),
        }
    }

    async fn commit(
        &mut self,
        id: TransactionId,
        prepared: PreparedParts,
    ) -> Result<TransactionResult, RequestError> {
        let reply = match self.send_to_home(self.plan.commit(id, &prepared)).await {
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
                (false, CommandReply::Rejected(WriteRejection::Conflict))
            }
            _ => return Err(unexpected_reply_error(self.client, self.home)),
        };
        self.resolve_in_background(id, if is_committed { &prepared.participants } else { &[] });
        let mut result = self.to_result(reply)?;
        if is_committed {
            self.client.metrics.transactions_committed.inc();
            // A retry of the commit finds the decision, but the session may have expired.
            let Ok(results) = &mut result else {
                return Err(unexpected_reply_error(self.client, self.home));
            };
            // The home shard was not sent large values that the participants returned.
            for (result, prepared) in results.iter_mut().zip(prepared.results) {
                if let Some(prepared) = prepared {
                    *result = prepared;
                }
            }
        }
        Ok(result)
    }

    /// Handles a participant's rejection. With a session, it is final only once the home shard has
    /// confirmed that no earlier attempt of the request has committed.
    async fn reject(
        &mut self,
        rejection: WriteRejection,
    ) -> Result<TransactionResult, RequestError> {
        if self.command.session.is_none() || rejection == WriteRejection::Conflict {
            return Ok(Err(rejection));
        }
        let reply = self.send_to_home(CrossShardCommand::Reject(rejection)).await?;
        self.to_result(reply)
    }

    async fn send_to_home(
        &mut self,
        step: CrossShardCommand,
    ) -> Result<CommandReply, RequestError> {
        let command = self.command_for(step);
        let has_session = command.session.is_some();
        let (reply, is_in_doubt) =
            propose(self.client, self.home, &command, self.deadline, has_session).await?;
        self.is_in_doubt |= is_in_doubt;
        Ok(reply)
    }

    fn to_result(&self, reply: CommandReply) -> Result<TransactionResult, RequestError> {
        match reply {
            CommandReply::Written { results, .. } => Ok(Ok(results.into_vec())),
            CommandReply::Rejected(rejection) => Ok(Err(rejection)),
            _ => Err(unexpected_reply_error(self.client, self.home)),
        }
    }

    fn command_for(&self, step: CrossShardCommand) -> Command {
        Command { operation: Operation::CrossShard(Box::new(step)), ..*self.command }
    }

    /// Sends the decision to all participants. The client need not wait for that, because requests
    /// for the locked keys do. `committed` is empty if the attempt was cancelled.
    fn resolve_in_background(&self, id: TransactionId, committed: &[Participant]) {
        let client = Arc::clone(self.client);
        let keyspace = self.home.keyspace;
        let resolution_for = |shard| {
            let participant = committed.iter().find(|participant| participant.shard == shard);
            (
                shard,
                Resolution {
                    id,
                    committed: participant.map(|participant| participant.prepared_at),
                },
            )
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
    match propose(client, group, &command, deadline, true).await? {
        (CommandReply::Rejected(_), _) => Err(unexpected_reply_error(client, group)),
        (reply, _) => Ok(reply),
    }
}

/// Sends a command like [`GroupClient::send`]. Returns its reply, and whether an earlier attempt
/// may have been applied.
async fn propose(
    client: &GroupClient,
    group: GroupId,
    command: &Command,
    deadline: Moment,
    idempotent: bool,
) -> Result<(CommandReply, bool), RequestError> {
    let request = || GroupRequest::Propose(command.encode());
    let result = client.send(group, &request, deadline, idempotent).await?;
    let reply = match &result.response {
        GroupResponse::Proposed(reply) => CommandReply::decode(reply).ok(),
        _ => None,
    };
    let reply = reply.ok_or_else(|| unexpected_reply_error(client, group))?;
    Ok((reply, result.earlier_attempt_in_doubt))
}

pub(crate) fn unexpected_reply_error(client: &GroupClient, group: GroupId) -> RequestError {
    let reason = format!(
        "the transaction may have been applied, but shard {} did not return its result",
        client.gateway.group_name(group)
    );
    RequestError::Unfinished { reason }
}
