//! Finishes the transactions across shards that their coordinator has left unfinished, and removes
//! the decisions that are no longer needed.
//!
//! The leader of each shard handles the transactions that it has had for a whole round. Timing only
//! determines how soon locks are released and how often a slow transaction is cancelled. Every step
//! is safe to repeat, and safe to perform concurrently with the coordinator or a former leader.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coterie_core::plant;
use coterie_core::shard::cross_shard::{
    CrossShardCommand, CrossShardReply, Participant, PendingTransaction, Resolution, TransactionId,
    TransactionRole,
};
use coterie_core::shard::reply::CommandReply;
use coterie_core::types::{GroupId, PartitionId, Revision};
use futures_util::future::{join, join_all};

use crate::raft::client::GroupClient;
use crate::shard::transactions::send_step;

/// The time between two rounds. A transaction is left to its coordinator for at least this long.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum number of prepared transactions that a shard recovers per home shard and round.
const MAX_RECOVERED_PER_HOME: usize = 256;

/// The maximum number of transactions in one command. Other groups wait while it is applied.
const MAX_IDS_PER_COMMAND: usize = 1000;

/// Runs rounds until the task is dropped.
pub(crate) async fn run(client: Arc<GroupClient>) {
    // The revision of the newest transaction that each shard had in the previous round.
    let mut seen = BTreeMap::<GroupId, Revision>::new();
    loop {
        client.env.sleep_until(client.env.now() + ROUND_INTERVAL).await;
        let previous = std::mem::take(&mut seen);
        if !client.gateway.stats().has_transactions {
            continue;
        }
        let mut rounds = Vec::new();
        for (group, mut pending) in client.gateway.pending_transactions().await {
            seen.extend(pending.iter().map(|pending| pending.since).max().map(|at| (group, at)));
            pending.retain(|pending| previous.get(&group).is_some_and(|at| pending.since <= *at));
            rounds.push(finish_transactions(&client, group, pending));
        }
        join_all(rounds).await;
    }
}

async fn finish_transactions(
    client: &GroupClient,
    group: GroupId,
    pending: Vec<PendingTransaction>,
) {
    let mut prepared = BTreeMap::<PartitionId, Vec<TransactionId>>::new();
    let mut decided = Vec::new();
    for PendingTransaction { id, role, .. } in pending {
        match role {
            TransactionRole::Prepared { home } => prepared.entry(home).or_default().push(id),
            TransactionRole::Decided { participants } => decided.push((id, participants)),
        }
    }
    let prepared = prepared.iter().flat_map(|(home, ids)| {
        ids.iter().take(MAX_RECOVERED_PER_HOME).map(move |id| recover(client, group, *home, *id))
    });
    let decided = decided.chunks(MAX_IDS_PER_COMMAND).map(|chunk| forget(client, group, chunk));
    join(join_all(prepared), join_all(decided)).await;
}

/// Gets the decision for a transaction that `group` has prepared, and applies it. After a failure,
/// the next round tries again.
async fn recover(client: &GroupClient, group: GroupId, home: PartitionId, id: TransactionId) {
    let home = GroupId::new(group.keyspace, home);
    let reply =
        send_step(client, home, CrossShardCommand::Recover { id, shard: group.shard }).await;
    let Ok(CommandReply::CrossShard(CrossShardReply::Recovered(committed))) = reply else {
        return;
    };
    let resolve = CrossShardCommand::Resolve(vec![Resolution { id, committed }]);
    if let Ok(CommandReply::Written { .. }) = send_step(client, group, resolve).await {
        client.metrics.transactions_recovered.inc();
        tracing::debug!(%group, %id, is_committed = committed.is_some(), "finished a transaction for its coordinator");
    }
}

/// Sends the decisions of `home` to their participants, and removes those that all participants
/// have confirmed. A participant that asked for a removed decision would discard its writes.
async fn forget(
    client: &GroupClient,
    home: GroupId,
    decided: &[(TransactionId, Vec<Participant>)],
) {
    let mut by_participant = BTreeMap::<PartitionId, Vec<Resolution>>::new();
    for (id, participants) in decided {
        for Participant { shard, prepared_at } in participants {
            by_participant
                .entry(*shard)
                .or_default()
                .push(Resolution { id: *id, committed: Some(*prepared_at) });
        }
    }
    let resolve = |(shard, resolutions)| async move {
        let group = GroupId::new(home.keyspace, shard);
        let reply = send_step(client, group, CrossShardCommand::Resolve(resolutions)).await;
        // If several transactions were still prepared, the participant has applied only one. It
        // recovers the others itself.
        let is_confirmed = matches!(reply, Ok(CommandReply::Written { .. }));
        (!is_confirmed).then_some(shard)
    };
    let failures = join_all(by_participant.into_iter().map(resolve)).await;
    let unconfirmed: BTreeSet<PartitionId> = failures.into_iter().flatten().collect();
    plant!(DecisionForgottenEarly, let unconfirmed = BTreeSet::new());
    let confirmed = decided.iter().filter(|(_, participants)| {
        !participants.iter().any(|participant| unconfirmed.contains(&participant.shard))
    });
    let ids: Vec<TransactionId> = confirmed.map(|(id, _)| *id).collect();
    if !ids.is_empty() {
        // After a failure, the next round tries again.
        let _retried = send_step(client, home, CrossShardCommand::Forget(ids)).await;
    }
}
