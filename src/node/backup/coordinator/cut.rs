//! Extends the parts of a strong keyspace's backup until they contain no partial transaction.
//!
//! Each shard is copied at its own time, so a transaction across shards may be in one part and not
//! in another. [`TransactionActivity::is_covered_by`] detects that. The parts are then extended:
//!
//! 1. Each leader copies the rows that changed since its part, and keeps tracking changes.
//! 2. All shards pause prepares, and the prepared transactions finish.
//! 3. Each leader copies the few rows that changed since step 1, and the shards resume.
//!
//! The pause expires by itself in case this node fails. It only makes success likely: the parts are
//! checked again afterwards, so their consistency does not depend on any clock.

use std::time::Duration;

use coterie_backup::manifest::BackupPart;
use coterie_core::cluster::system::keyspace::{Keyspace, Mode};
use coterie_core::plant;
use coterie_core::shard::cross_shard::{CrossShardCommand, CrossShardReply, TransactionActivity};
use coterie_core::shard::reply::CommandReply;
use coterie_core::types::{GroupId, PartitionId, Revision};
use futures_util::future::try_join_all;

use crate::backup::BackupJobError;
use crate::backup::coordinator::BackupCoordinator;
use crate::backup::coordinator::distribution::PartDistributor;
use crate::backup::coordinator::error::BackupError;
use crate::backup::parts::{JournalEnds, PartRequest, Purpose, WriteOptions};
use crate::shard::transactions::{send_step, unexpected_reply_error};

/// How often the parts are extended before the backup fails.
const MAX_ROUNDS: usize = 5;

/// How long a pause lasts unless it is renewed.
const PAUSE_MS: u32 = 3000;
const PAUSE_RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

/// Bounds the pause if step 3 is slow, for example because a new leader must scan its shard again.
/// The pause then expires, and the next round starts once the step has finished.
const MAX_PAUSE_RENEWALS: usize = 3;

/// How long a round waits for prepared transactions. It allows for their recovery.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How often a command is sent to a shard that does not respond, for example during an election.
const MAX_COMMAND_ATTEMPTS: usize = 10;
const COMMAND_RETRY_BACKOFF: Duration = Duration::from_millis(200);

/// Extends those of `parts` that belong to `keyspace`, if they may split a transaction.
pub(super) async fn extend_to_consistent_cut(
    coordinator: &BackupCoordinator<'_>,
    options: &WriteOptions,
    keyspace: &Keyspace,
    parts: &mut [BackupPart],
) -> Result<(), BackupError> {
    plant!(BackupCutSkipped, return Ok(()));
    let mut parts: Vec<_> =
        parts.iter_mut().filter(|part| part.keyspace == keyspace.name).collect();
    if keyspace.mode != Mode::Strong || parts.len() < 2 {
        return Ok(());
    }
    let group_of = |part: &&mut BackupPart| GroupId::new(keyspace.id, PartitionId(part.partition));
    let cut = ConsistentCut { coordinator, options, groups: parts.iter().map(group_of).collect() };
    for round in 0..=MAX_ROUNDS {
        let activities = cut.pause_for(0).await?;
        let mut shards = activities.iter().zip(&parts);
        if shards.all(|(activity, part)| activity.is_covered_by(Revision(part.through))) {
            return Ok(());
        }
        if round < MAX_ROUNDS {
            cut.extend(&mut parts, true).await?;
            cut.pause_and_drain().await?;
            tokio::select! { biased;
                extended = cut.extend(&mut parts, false) => extended?,
                () = cut.renew_pause() => {}
            }
        }
    }
    Err(BackupError::NoConsistentCut(keyspace.name.clone()))
}

/// The shards of one keyspace in one backup, in the order of their parts.
struct ConsistentCut<'a> {
    coordinator: &'a BackupCoordinator<'a>,
    options: &'a WriteOptions,
    groups: Vec<GroupId>,
}

impl ConsistentCut<'_> {
    /// Pauses prepares on all shards, or resumes them if `duration_ms` is 0.
    async fn pause_for(&self, duration_ms: u32) -> Result<Vec<TransactionActivity>, BackupError> {
        try_join_all(self.groups.iter().map(|group| self.pause_shard(*group, duration_ms))).await
    }

    async fn pause_shard(
        &self,
        group: GroupId,
        duration_ms: u32,
    ) -> Result<TransactionActivity, BackupError> {
        let client = &self.coordinator.worker.groups.client;
        let mut attempts = 0;
        loop {
            let error = match send_step(client, group, CrossShardCommand::Pause(duration_ms)).await
            {
                Ok(CommandReply::CrossShard(CrossShardReply::Activity(activity))) => {
                    return Ok(activity);
                }
                Ok(_) => unexpected_reply_error(client, group),
                Err(error) => error,
            };
            attempts += 1;
            if attempts == MAX_COMMAND_ATTEMPTS {
                return Err(BackupJobError::from(error).into());
            }
            client.env.sleep_until(client.env.now() + COMMAND_RETRY_BACKOFF).await;
        }
    }

    async fn pause_and_drain(&self) -> Result<(), BackupError> {
        let env = &self.coordinator.worker.ownership.env;
        let deadline = env.now() + DRAIN_TIMEOUT;
        while self.pause_for(PAUSE_MS).await?.iter().any(|activity| activity.prepared > 0)
            && env.now() < deadline
        {
            env.sleep_until(env.now() + DRAIN_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Renews the pause up to [`MAX_PAUSE_RENEWALS`] times. Never returns.
    async fn renew_pause(&self) {
        let env = &self.coordinator.worker.ownership.env;
        for _ in 0..MAX_PAUSE_RENEWALS {
            env.sleep_until(env.now() + PAUSE_RENEWAL_INTERVAL).await;
            // If the pause ends early, the check after this round detects it.
            let _checked_later = self.pause_for(PAUSE_MS).await;
        }
        std::future::pending().await
    }

    /// Appends to each part the rows that have changed since it was written.
    async fn extend(
        &self,
        parts: &mut [&mut BackupPart],
        keep_open: bool,
    ) -> Result<(), BackupError> {
        let mut requests = Vec::new();
        for (part, group) in parts.iter().zip(&self.groups) {
            requests.push(PartRequest {
                keyspace: part.keyspace.clone(),
                location: (group.keyspace, group.shard),
                base: Some(part.without_chunks()),
                journal_ends: JournalEnds::default(),
            });
        }
        let options =
            WriteOptions { purpose: Purpose::Extend { keep_open }, ..self.options.clone() };
        let tails = PartDistributor::new(self.coordinator, &options, None).write(requests).await?;
        if tails.len() < parts.len() {
            return Err(BackupJobError::KeyspaceDropped(parts[0].keyspace.clone()).into());
        }
        for (part, mut tail) in parts.iter_mut().zip(tails) {
            // The shard is copied in full if it cannot build on the earlier part, for example
            // because it no longer has the tombstones since then.
            if tail.since.is_none() {
                **part = tail;
            } else {
                part.through = tail.through;
                part.rows += tail.rows;
                part.chunks.append(&mut tail.chunks);
            }
        }
        Ok(())
    }
}
