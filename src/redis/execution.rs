//! Executes a batch of Redis commands on the node.
//!
//! Commands for the same partition take effect in order. In a strong keyspace, they become one
//! transaction, which is a single Raft log entry. In a quorum keyspace, they run one after another.
//!
//! If all commands for a shard of a strong keyspace are reads, they need no log entry and run
//! concurrently. Each read reports the revision of the shard that it observed. If the revisions do
//! not decrease, the replies are the same as if the reads had run in order. Otherwise the reads
//! that are out of order run again, one after another.
//!
//! The partitions of a strong keyspace are its shards. With one shard, any keys can therefore be
//! used together in a `MULTI` block or a multi-key command.
//!
//! Commands for different partitions run concurrently, unless `--redis-pipeline-order` is `strict`.
//! In that case the batch is divided into *stages* that run one after another. A stage is a series
//! of commands for the same partition, or one command that spans several partitions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::access::Caller;
use coterie_core::group::command::{Action, Precondition};
use coterie_core::group::machine;
use coterie_core::group::reply::TxnOpResult;
use coterie_core::group::stored::StoredValue;
use coterie_core::group::value::ActionOutcome;
use coterie_core::kv::error::KeyspaceFeature;
use coterie_core::kv::{IntegerBounds, Operation, Reply, Request, RequestError, RequestOptions};
use coterie_core::quorum::Outcome;
use coterie_core::ring::Partitioning;
use coterie_core::system::keyspace::Mode;
use coterie_core::types::{Expiry, Key, KeyspaceId, MergeStrategy, PartitionId, Revision};
use coterie_net::budget::ByteReservation;
use coterie_node::config::{MultiPolicy, PipelineOrder};
use coterie_node::frontend::admission::{check_item_count, memory_budget_exhausted_error};
use coterie_node::frontend::executor::Executor;
use coterie_node::service::Node;
use futures_util::future::join_all;
use parking_lot::Mutex;

use crate::dry_run::DryRun;
use crate::plan::{CommandPlan, KeyOperations, PlanOrReply};
use crate::reply::RespValue;

/// Maximum number of requests that one connection has in flight.
const MAX_CONCURRENT_REQUESTS: usize = 128;

/// Maximum number of reads that one connection has in flight if they go to fewer shards than this.
/// Without it, a few connections with deep pipelines could fill the request queue of a shard.
const MAX_CONCURRENT_SHARD_READS: usize = 16;

/// Maximum number of times that a read-modify-write transaction is attempted if other clients keep
/// modifying its keys.
const MAX_ATTEMPTS: usize = 32;

/// Executes one batch of a client's Redis commands. The client's selected keyspace is looked up
/// once per batch and stored here.
pub(crate) struct CommandExecutor<'n> {
    pub(crate) node: &'n Node,
    pub(crate) options: RequestOptions,
    pub(crate) keyspace: KeyspaceId,
    mode: Mode,
    partitioning: Partitioning,
    /// The reservation that charges returned values to the node's memory budget for client data
    /// until their replies are sent.
    value_budget: &'n Mutex<ByteReservation>,
}

/// A command plan with its position in the batch and, once it has run, its reply.
struct ScheduledPlan<'p> {
    plan: &'p CommandPlan,
    /// The plan's position among all plans of the batch.
    index: usize,
    /// The position of the plan's command among all commands of the batch.
    command: usize,
    stage: usize,
    partition: PartitionId,
    reply: RespValue,
    /// The revision of the shard that the plan observed, if it ran as a read outside a transaction.
    read_revision: Option<Revision>,
}

fn is_same_stage(a: &ScheduledPlan<'_>, b: &ScheduledPlan<'_>) -> bool {
    a.stage == b.stage
}

fn is_same_partition(a: &ScheduledPlan<'_>, b: &ScheduledPlan<'_>) -> bool {
    a.partition == b.partition
}

fn is_same_command(a: &ScheduledPlan<'_>, b: &ScheduledPlan<'_>) -> bool {
    a.command == b.command
}

fn is_same_key(a: &ScheduledPlan<'_>, b: &ScheduledPlan<'_>) -> bool {
    a.plan.operations[0].0 == b.plan.operations[0].0
}

impl<'n> CommandExecutor<'n> {
    /// Creates an executor that runs `caller`'s commands in the keyspace called `name`.
    ///
    /// # Errors
    /// Fails if the keyspace does not exist or the caller may not use it.
    pub(crate) async fn for_keyspace(
        node: &'n Node,
        name: &Arc<str>,
        caller: &Arc<Caller>,
        value_budget: &'n Mutex<ByteReservation>,
    ) -> Result<CommandExecutor<'n>, RequestError> {
        let attached = node.cluster().require_cluster_components()?;
        let keyspace = Some(Arc::clone(name));
        let caller = Some(Arc::clone(caller));
        let mut options = RequestOptions { keyspace, caller, ..RequestOptions::default() };
        let (target, _epoch) = node.requests().resolve_keyspace(attached, &mut options).await?;
        // Clear the timeout, so that each request from this executor to the node gets the full
        // default timeout.
        options.timeout = None;
        Ok(CommandExecutor {
            node,
            options,
            keyspace: target.keyspace_id(),
            mode: target.mode(),
            partitioning: target.partitioning(attached),
            value_budget,
        })
    }

    /// Returns the current Unix time in milliseconds.
    fn now_ms(&self) -> u64 {
        self.node.local.clock.expiry_check_ms()
    }

    /// Executes commands and returns one reply per command.
    ///
    /// `watched` is `None` outside of a `MULTI` block. Inside one, it holds a check operation for
    /// each key that the client passed to `WATCH`, and may be empty.
    ///
    /// # Errors
    /// Returns a single reply for the whole `MULTI` block if the block cannot run atomically or a
    /// watched key has changed.
    pub(crate) async fn execute_commands(
        &self,
        jobs: &[PlanOrReply],
        watched: Option<&[(Key, Action)]>,
    ) -> Result<Vec<RespValue>, RespValue> {
        let mut plans = self.schedule_plans(jobs);
        // A `MULTI` block is atomic only if it stays within one partition of a strong keyspace.
        // Reject any other block. As an exception, if the node runs with `--redis-multi=each` and
        // the client has watched no keys, the block runs anyway but is not atomic as a whole.
        let conditions = watched.unwrap_or_default();
        let is_split = self.mode == Mode::Quorum || self.spans_partitions(&plans, conditions);
        let may_split = self.node.config.redis.multi == MultiPolicy::Each;
        if is_split && watched.is_some_and(|watched| !may_split || !watched.is_empty()) {
            return Err(match self.mode {
                Mode::Quorum => self
                    .feature_not_available_error(KeyspaceFeature::StrongOnly("a transaction"))
                    .into(),
                Mode::Strong => {
                    RespValue::error("CROSSSLOT all keys in a transaction must have the same {tag}")
                }
            });
        }
        if plans.is_empty() && !conditions.is_empty() {
            // A block without any key command still checks the watched keys.
            self.execute_stage(&mut [], watched).await?;
        }
        plans.sort_unstable_by_key(|entry| (entry.stage, entry.partition, entry.index));
        for stage in plans.chunk_by_mut(is_same_stage) {
            self.execute_stage(stage, watched).await?;
        }
        Ok(collect_replies(jobs, plans))
    }

    /// Lists the plans of `jobs` in order, and assigns each to a partition and a stage.
    fn schedule_plans<'p>(&self, jobs: &'p [PlanOrReply]) -> Vec<ScheduledPlan<'p>> {
        let is_strict = self.node.config.redis.pipeline_order == PipelineOrder::Strict;
        let mut plans = Vec::with_capacity(jobs.len());
        let mut stage = 0;
        let mut previous_start = 0;
        for (command, job) in jobs.iter().flatten().enumerate() {
            let start = plans.len();
            plans.extend(job.plans.iter().zip(start..).map(|(plan, index)| ScheduledPlan {
                plan,
                index,
                command,
                stage,
                partition: self.partitioning.partition_for_key(&plan.operations[0].0),
                reply: RespValue::Null,
                read_revision: None,
            }));
            // In strict order, a command joins the stage of the previous command only if both
            // access the same single partition.
            if is_strict && self.spans_partitions(&plans[previous_start..], &[]) {
                stage += 1;
                plans[start..].iter_mut().for_each(|entry| entry.stage = stage);
            }
            previous_start = start;
        }
        plans
    }

    /// Returns whether `plans` and the `watched` keys together access more than one partition.
    fn spans_partitions(&self, plans: &[ScheduledPlan<'_>], watched: &[(Key, Action)]) -> bool {
        let watched = watched.iter().map(|(key, _)| self.partitioning.partition_for_key(key));
        let mut partitions = plans.iter().map(|entry| entry.partition).chain(watched);
        let first = partitions.next();
        partitions.any(|partition| Some(partition) != first)
    }

    /// Executes the partitions of a stage concurrently. The plans must be sorted by partition.
    async fn execute_stage(
        &self,
        stage: &mut [ScheduledPlan<'_>],
        watched: Option<&[(Key, Action)]>,
    ) -> Result<(), RespValue> {
        if stage.len() <= 1 {
            // This is the usual case for a client that does not pipeline. There is nothing to run
            // concurrently, so avoid the allocations and wakeups of an executor.
            return self.execute_plan_group(stage, watched, 1).await;
        }
        let partitions = stage.chunk_by(is_same_partition).count();
        let max_keys = (MAX_CONCURRENT_REQUESTS / partitions).max(1);
        let execute_group = |group| self.execute_plan_group(group, watched, max_keys);
        let max_requests = partitions.clamp(MAX_CONCURRENT_SHARD_READS, MAX_CONCURRENT_REQUESTS);
        let mut executor = Executor::new(max_requests, execute_group);
        for group in stage.chunk_by_mut(is_same_partition) {
            if self.mode == Mode::Strong && are_independent_reads(group, watched) {
                for readers in group.chunk_by_mut(is_same_key) {
                    executor.submit(Vec::<Key>::new(), readers);
                }
            } else {
                executor.submit(Vec::new(), group);
            }
        }
        while let Some(outcome) = executor.next_output().await {
            outcome?;
        }
        drop(executor);
        // Concurrent reads reach the leader in order unless some are retried, so this rarely finds
        // anything to repeat.
        for group in stage.chunk_by_mut(is_same_partition) {
            if let Some(first) = find_out_of_order_read(group.iter().map(|read| read.read_revision))
            {
                self.execute_read_only_plans(&mut group[first..]).await;
            }
        }
        Ok(())
    }

    /// Executes plans that access the same partition, in the order of their commands.
    ///
    /// In a quorum keyspace, a multi-key command accesses up to `max_keys` keys concurrently.
    async fn execute_plan_group(
        &self,
        plans: &mut [ScheduledPlan<'_>],
        watched: Option<&[(Key, Action)]>,
        max_keys: usize,
    ) -> Result<(), RespValue> {
        if are_independent_reads(plans, watched) {
            self.execute_read_only_plans(plans).await;
        } else if self.mode == Mode::Strong {
            self.execute_strong_keyspace_plans(plans, watched).await?;
        } else {
            for command in plans.chunk_by_mut(is_same_command) {
                match command {
                    [entry] => entry.reply = self.execute_quorum_plan(entry.plan).await,
                    _ => self.execute_quorum_command(command, max_keys).await,
                }
            }
        }
        Ok(())
    }

    /// Executes the plans of one multi-key command in a quorum keyspace, up to `max_keys` at a
    /// time. Plans for the same key run in order.
    async fn execute_quorum_command(&self, plans: &mut [ScheduledPlan<'_>], max_keys: usize) {
        let mut executor = Executor::new(max_keys, |(plan, reply)| async move {
            let reply: &mut RespValue = reply;
            *reply = self.execute_quorum_plan(plan).await;
        });
        for ScheduledPlan { plan, reply, .. } in plans {
            let keys = plan.operations.iter().map(|(key, _)| key.clone()).collect();
            executor.submit(keys, (*plan, reply));
        }
        while executor.next_output().await.is_some() {}
    }

    /// Executes read-only plans one after another.
    ///
    /// Only consecutive plans for the same key share a read. Otherwise a later command could
    /// observe an older state than an earlier one.
    async fn execute_read_only_plans(&self, plans: &mut [ScheduledPlan<'_>]) {
        for readers in plans.chunk_by_mut(is_same_key) {
            let key = readers[0].plan.operations[0].0.clone();
            let reply = self.call_node(key, Operation::Get { one: true }).await;
            let read_revision = reply.as_ref().ok().and_then(|reply| reply.read_revision);
            let found = reply.and_then(|reply| self.take_stored_value(reply));
            let result = found.map_err(reply_for_failed_read).map(|found| {
                machine::build_op_result(&Action::Read, found.clone(), found.as_ref())
            });
            for (repeat, entry) in readers.iter_mut().enumerate() {
                entry.read_revision = read_revision;
                entry.reply = match &result {
                    Ok(result) => self.reply_for_read(entry.plan, result, repeat > 0),
                    Err(error) => error.clone(),
                };
            }
        }
    }

    /// Returns the reply of a read-only plan.
    ///
    /// The read has reserved memory for one copy of the value. Each further reply for the same key
    /// (`is_repeat`) encodes another copy, so it needs its own reservation.
    fn reply_for_read(
        &self,
        plan: &CommandPlan,
        result: &TxnOpResult,
        is_repeat: bool,
    ) -> RespValue {
        if is_repeat && let Err(error) = self.reserve_value_bytes(result.value_bytes as usize) {
            return reply_for_failed_read(error);
        }
        plan.reply_from_result(result, || self.now_ms())
    }

    /// Executes one plan in a quorum keyspace and converts any error to a reply.
    async fn execute_quorum_plan(&self, plan: &CommandPlan) -> RespValue {
        let error = |error| {
            if plan.is_read_only() { reply_for_failed_read(error) } else { RespValue::from(error) }
        };
        self.try_execute_quorum_plan(plan).await.unwrap_or_else(error)
    }

    /// Executes a plan as a single operation on a quorum keyspace. Fails if the plan needs a
    /// transaction.
    async fn try_execute_quorum_plan(&self, plan: &CommandPlan) -> Result<RespValue, RequestError> {
        let (true, [(key, action), rest @ ..]) = (plan.is_known_in_advance, &*plan.operations)
        else {
            return Err(
                self.feature_not_available_error(KeyspaceFeature::StrongOnly("this command"))
            );
        };
        let merge = self.keyspace.merge_strategy();
        let operation = match (action, rest) {
            (Action::Read, []) => None,
            (Action::Delete, []) => Some(Operation::Delete),
            (Action::Put(value), []) => Some(Operation::Put { value: value.clone(), ttl: None }),
            (Action::Put(value), [(_, Action::SetExpiry(Some(Expiry(expires_ms))))]) => {
                let ttl = Duration::from_millis(expires_ms.saturating_sub(self.now_ms()).max(1));
                Some(Operation::Put { value: value.clone(), ttl: Some(ttl) })
            }
            (Action::Put(value), [(_, Action::SetTtl(ttl_ms))]) => {
                let ttl = Some(Duration::from_millis(*ttl_ms));
                Some(Operation::Put { value: value.clone(), ttl })
            }
            (Action::Add(by), []) if merge == MergeStrategy::Counter => {
                Some(Operation::Increment { by: *by, bounds: IntegerBounds::NONE })
            }
            (Action::UpdateSet(update), []) if merge == MergeStrategy::Set => {
                Some(Operation::UpdateSet(update.clone()))
            }
            (Action::Add(_), []) => {
                return Err(self.feature_not_available_error(KeyspaceFeature::Increment));
            }
            (Action::UpdateSet(_), []) => {
                return Err(self.feature_not_available_error(KeyspaceFeature::UpdateSet));
            }
            _ => {
                return Err(
                    self.feature_not_available_error(KeyspaceFeature::StrongOnly("this command"))
                );
            }
        };
        // Read commands need the key's value. So do DEL, SADD and SREM, because they reply with the
        // number of keys or elements that they changed.
        let needs_read = matches!(action, Action::Read | Action::Delete | Action::UpdateSet(_));
        let found = if needs_read { self.read_stored_value(key.clone()).await } else { Ok(None) };
        let found = match (found, action) {
            // DEL only has to know that the key exists, so an empty value stands for the siblings.
            (Err(RequestError::SeveralSiblings { .. }), Action::Delete) => {
                Some(StoredValue { value: Some(Bytes::new()), ..StoredValue::default() })
            }
            (found, _) => found?,
        };
        let mut result = machine::build_op_result(&Action::Read, found.clone(), found.as_ref());
        if let Some(operation) = operation {
            let reply = self.call_node(key.clone(), operation).await?;
            result.count = match action {
                Action::UpdateSet(_) => ActionOutcome::for_action(action, found.as_ref(), 0)
                    .map_or(0, |change| change.count),
                _ => reply.count,
            };
        }
        Ok(plan.reply_from_result(&result, || self.now_ms()))
    }

    /// Executes the plans for one partition of a strong keyspace, in as few transactions as
    /// possible.
    async fn execute_strong_keyspace_plans(
        &self,
        plans: &mut [ScheduledPlan<'_>],
        watched: Option<&[(Key, Action)]>,
    ) -> Result<(), RespValue> {
        let is_transaction = watched.is_some();
        let watched = watched.unwrap_or_default();
        let mut all = Some(plans);
        let mut halves = Vec::new();
        while let Some(plans) = all.take().or_else(|| halves.pop()) {
            let Err(error) = self.execute_as_transaction(plans, watched).await else { continue };
            let commands: Vec<_> = plans.chunk_by(is_same_command).collect();
            let half: usize = commands[..commands.len() / 2]
                .iter()
                .map(|command_plans| command_plans.len())
                .sum();
            match error {
                RequestError::ConditionFailed { operation_index, .. }
                    if operation_index < watched.len() =>
                {
                    return Err(RespValue::NullArray);
                }
                // The combined write was rejected: either it is too large, or one of its commands
                // is invalid or denied. The commands are not part of a `MULTI` block
                // (`is_transaction` is false), so they are independent and one bad command must not
                // fail the others. Split the plans in half at a command boundary and retry both
                // halves in order.
                RequestError::Invalid { .. }
                | RequestError::TooLarge { .. }
                | RequestError::TransactionTooLarge { .. }
                | RequestError::Denied(_)
                    if !is_transaction && half > 0 =>
                {
                    let (first, second) = plans.split_at_mut(half);
                    halves.extend([second, first]);
                }
                error => {
                    let reply = RespValue::from(error);
                    plans.iter_mut().for_each(|entry| entry.reply = reply.clone());
                }
            }
        }
        Ok(())
    }

    /// Executes the plans as one transaction.
    ///
    /// If all operations are known in advance, they are submitted directly. The slower
    /// [`Self::transact_with_dry_run`] is used in two cases: when a plan must read a key to decide
    /// what to write, and when the directly submitted transaction contained several plans and was
    /// rejected because one of them had a failed condition or found an unsuitable value.
    async fn execute_as_transaction(
        &self,
        plans: &mut [ScheduledPlan<'_>],
        watched: &[(Key, Action)],
    ) -> Result<(), RequestError> {
        if plans.iter().all(|entry| entry.plan.is_known_in_advance) {
            let mut operations = KeyOperations::from(watched);
            operations.reserve(plans.len());
            plans.iter().for_each(|entry| operations.extend(entry.plan.operations.iter().cloned()));
            match self.write_atomically(operations).await {
                Ok(Reply { results, .. }) => {
                    // The reply of a plan depends only on the result of its first operation.
                    let missing = TxnOpResult::default();
                    let mut first = watched.len();
                    for ScheduledPlan { plan, reply, .. } in plans {
                        let result = results.get(first).unwrap_or(&missing);
                        *reply = plan.reply_from_result(result, || self.now_ms());
                        first += plan.operations.len();
                    }
                    return Ok(());
                }
                // A command's own condition (such as NX) failed, so nothing was written. If it was
                // the only plan, reply now. Otherwise fall through to the dry run, which determines
                // which of the other commands can be applied.
                Err(RequestError::ConditionFailed { operation_index, .. })
                    if operation_index >= watched.len() =>
                {
                    if let [entry] = plans {
                        entry.reply = entry.plan.on_condition_failed.clone();
                        return Ok(());
                    }
                }
                Err(RequestError::WrongValue { .. }) if plans.len() > 1 => {}
                Err(error) => return Err(error),
            }
        }
        Box::pin(self.transact_with_dry_run(plans, watched)).await
    }

    /// Executes the plans with optimistic concurrency control.
    ///
    /// Reads the keys, runs the plans on local copies to determine the writes and the replies, and
    /// commits the writes on the condition that the keys are unchanged. If a key has changed,
    /// starts over, for at most `MAX_ATTEMPTS` attempts in total.
    async fn transact_with_dry_run(
        &self,
        plans: &mut [ScheduledPlan<'_>],
        watched: &[(Key, Action)],
    ) -> Result<(), RequestError> {
        let operations = plans.iter().flat_map(|entry| &entry.plan.operations);
        let keys: Vec<Key> = operations.map(|(key, _)| key.clone()).collect();
        check_item_count("operations", keys.len(), self.node.limits())?;
        let keys = BTreeSet::from_iter(keys);
        let mut attempts = 1;
        loop {
            let found = join_all(keys.iter().map(|key| self.read_stored_value(key.clone()))).await;
            let mut operations = KeyOperations::from(watched);
            let mut local_values = BTreeMap::new();
            for (key, found) in keys.iter().zip(found) {
                let found = found?;
                operations.push((key.clone(), action_requiring_unchanged_key(found.as_ref())));
                local_values.extend(found.map(|found| (key.clone(), found)));
            }
            let now_ms = self.now_ms();
            let max_value_bytes = self.node.limits().max_value_bytes;
            let mut dry_run =
                DryRun { local_values, keyspace: self.keyspace, now_ms, max_value_bytes };
            for entry in &mut *plans {
                entry.reply = dry_run.run_plan(entry.plan, &mut operations);
            }
            if operations.len() == 1 {
                // The only operation is the check of the single key that was read. Nothing needs to
                // be written, and one read is atomic by itself, so skip the commit.
                return Ok(());
            }
            match self.write_atomically(operations).await {
                // A key changed after it was read for the dry run, so retry. The checks for `WATCH`
                // come first in `operations`. If one of those failed, the next match arm returns
                // the error without retrying.
                Err(RequestError::ConditionFailed { operation_index, .. })
                    if operation_index >= watched.len() && attempts < MAX_ATTEMPTS =>
                {
                    attempts += 1;
                }
                done => return done.map(drop),
            }
        }
    }

    /// Implements `WATCH`: reads the current revision of `key` and returns a check operation that
    /// fails if the key changes afterward.
    ///
    /// # Errors
    /// Fails in a quorum keyspace, which does not support conditions.
    pub(crate) async fn watch_key(&self, key: Key) -> Result<(Key, Action), RespValue> {
        if self.mode == Mode::Quorum {
            return Err(self
                .feature_not_available_error(KeyspaceFeature::StrongOnly("WATCH"))
                .into());
        }
        let Reply { value, receipt, read_revision, .. } =
            self.call_node(key.clone(), Operation::Exists).await?;
        let revision = receipt.version.and_then(Revision::from_version).unwrap_or_default();
        let condition = match value {
            Some(_) => Precondition::Revision(revision),
            None => Precondition::AbsentSince(read_revision.unwrap_or_default()),
        };
        Ok((key, Action::Check(condition)))
    }

    /// Submits `operations` as one atomic write.
    async fn write_atomically(&self, operations: KeyOperations) -> Result<Reply, RequestError> {
        check_item_count("operations", operations.len(), self.node.limits())?;
        let key = operations.first().map(|(key, _)| key.clone()).unwrap_or_default();
        let is_read_only = operations.iter().all(|(_, action)| matches!(action, Action::Read));
        let operation = match &*operations {
            // Send a single put as a plain put, not as a transaction, because a transaction would
            // require the read permission in addition to the write permission.
            [(_, Action::Put(value))] => Operation::Put { value: value.clone(), ttl: None },
            _ => Operation::Transact(operations.into_vec()),
        };
        let reply = self.call_node(key, operation).await?;
        let returned = reply.results.iter().filter_map(|result| result.previous.as_ref());
        let bytes = returned.map(Bytes::len).sum();
        if is_read_only {
            self.reserve_value_bytes(bytes)?;
        } else {
            // The write has already been applied, so it must not be reported as rejected.
            self.value_budget.lock().force_grow(bytes);
        }
        Ok(reply)
    }

    /// Reads a key's value and revision.
    async fn read_stored_value(&self, key: Key) -> Result<Option<StoredValue>, RequestError> {
        self.take_stored_value(self.call_node(key, Operation::Get { one: true }).await?)
    }

    /// Extracts the value from the reply to a read, and reserves its memory.
    fn take_stored_value(&self, reply: Reply) -> Result<Option<StoredValue>, RequestError> {
        let Some(value) = reply.value else { return Ok(None) };
        self.reserve_value_bytes(value.len())?;
        let modified = reply.receipt.version.and_then(Revision::from_version).unwrap_or_default();
        let value = Some(value);
        let is_set = reply.is_set;
        let expires_at = reply.receipt.expires_at;
        Ok(Some(StoredValue { created: modified, modified, value, is_set, expires_at }))
    }

    /// Reserves `bytes` in the memory budget for a value, until the reply that contains it is sent.
    fn reserve_value_bytes(&self, bytes: usize) -> Result<(), RequestError> {
        let max = self.node.clients.pending.max_bytes;
        if self.value_budget.lock().try_grow(bytes) {
            Ok(())
        } else {
            Err(memory_budget_exhausted_error(max))
        }
    }

    /// Executes `operation` on `key` with this executor's request options.
    fn call_node(
        &self,
        key: Key,
        operation: Operation,
    ) -> impl Future<Output = Result<Reply, RequestError>> + use<'n> {
        self.node.kv().call(Request { key, operation, options: self.options.clone() })
    }

    fn feature_not_available_error(&self, feature: KeyspaceFeature) -> RequestError {
        RequestError::feature_not_available(
            feature,
            self.options.keyspace_name(),
            self.keyspace.merge_strategy(),
        )
    }
}

/// Returns whether the plans of one partition are reads that need no transaction. The keys of a
/// multi-key command such as `MGET` do need one, because they must be read from the same snapshot.
fn are_independent_reads(plans: &[ScheduledPlan<'_>], watched: Option<&[(Key, Action)]>) -> bool {
    watched.is_none()
        && plans.iter().all(|entry| entry.plan.is_read_only())
        && !plans.windows(2).any(|pair| is_same_command(&pair[0], &pair[1]))
}

/// Returns the position of the first read that observed an older revision than an earlier read. A
/// read without a revision, such as one that failed, is in order with any other.
fn find_out_of_order_read(mut revisions: impl Iterator<Item = Option<Revision>>) -> Option<usize> {
    let mut newest = None;
    revisions.position(|revision| {
        newest = newest.max(revision);
        revision.is_some() && revision < newest
    })
}

/// Returns the reply of each job. The replies of a multi-key command's plans are combined into one.
fn collect_replies(jobs: &[PlanOrReply], plans: Vec<ScheduledPlan<'_>>) -> Vec<RespValue> {
    let mut replies = vec![RespValue::Null; plans.len()];
    plans.into_iter().for_each(|entry| replies[entry.index] = entry.reply);
    let mut start = 0;
    let reply = |job: &PlanOrReply| match job {
        Ok(command) => {
            let own = &mut replies[start..][..command.plans.len()];
            start += own.len();
            command.combine_replies(own)
        }
        Err(reply) => reply.clone(),
    };
    jobs.iter().map(reply).collect()
}

/// Returns the reply for a failed read. If the outcome is unknown, the reply has the prefix
/// `TRYAGAIN`, because a read changes nothing and is therefore always safe to retry.
fn reply_for_failed_read(error: RequestError) -> RespValue {
    match error.outcome() {
        Outcome::Unknown => RespValue::error(format!("TRYAGAIN {error}")),
        _ => error.into(),
    }
}

/// Returns a check operation that passes only if a key is still as it was read: at the revision of
/// `found`, or absent if `found` is `None`.
fn action_requiring_unchanged_key(found: Option<&StoredValue>) -> Action {
    Action::Check(
        found.map_or(Precondition::Absent, |found| Precondition::Revision(found.modified)),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_of_an_older_revision_is_out_of_order() {
        let cases: [(&[Option<u64>], Option<usize>); 6] = [
            (&[], None),
            (&[None, None], None),
            (&[Some(1), Some(1), None, Some(2)], None),
            (&[Some(2), Some(1), Some(3)], Some(1)),
            (&[Some(2), None, Some(1)], Some(2)),
            (&[Some(1), Some(3), Some(2), Some(1)], Some(2)),
        ];
        for (revisions, expected) in cases {
            let found = find_out_of_order_read(revisions.iter().map(|read| read.map(Revision)));
            assert_eq!(found, expected, "{revisions:?}");
        }
    }
}
