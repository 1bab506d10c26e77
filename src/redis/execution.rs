//! Executes a batch of Redis commands on the node.
//!
//! In a strong keyspace, the commands for one partition become one transaction, which is a single
//! Raft log entry, so commands on the same key take effect in order. In a quorum keyspace, commands
//! on the same key run sequentially. Commands for different partitions (in a quorum keyspace, for
//! different keys) run concurrently.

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
use coterie_core::kv::{Operation, Reply, Request, RequestError, RequestOptions};
use coterie_core::quorum::Outcome;
use coterie_core::ring::Partitioning;
use coterie_core::system::keyspace::Mode;
use coterie_core::types::{Expiry, Key, KeyspaceId, MergeStrategy, PartitionId, Revision};
use coterie_net::budget::ByteReservation;
use coterie_node::config::MultiPolicy;
use coterie_node::frontend::admission::{check_item_count, memory_budget_exhausted_error};
use coterie_node::frontend::executor::Executor;
use coterie_node::service::Node;
use futures_util::future::join_all;
use parking_lot::Mutex;

use crate::dry_run::DryRun;
use crate::plan::{
    CombineRepliesFn, CommandPlan, KeyOperations, PlanOrReply, PlannedCommand, combine_replies,
};
use crate::reply::RespValue;

/// Maximum number of partitions (or keys, in a quorum keyspace) that one connection accesses
/// concurrently.
const MAX_CONCURRENT_GROUPS: usize = 128;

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
    now_ms: u64,
    /// The reservation that charges returned values to the node's memory budget for client data
    /// until their replies are sent.
    value_budget: &'n Mutex<ByteReservation>,
}

/// A command plan with its position in the batch. `index` is the plan's position among all plans of
/// the batch, and `command` is the position of its command among all commands.
struct IndexedPlan {
    index: usize,
    command: usize,
    plan: CommandPlan,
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
            partitioning: attached.topology.load().ring.partitioning(),
            now_ms: node.local.clock.corrected_wall_ms(),
            value_budget,
        })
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
        jobs: Vec<PlanOrReply>,
        watched: Option<&[(Key, Action)]>,
    ) -> Result<Vec<RespValue>, RespValue> {
        let mut combiners = Vec::with_capacity(jobs.len());
        let mut replies = Vec::new();
        let mut groups: BTreeMap<(PartitionId, Option<Key>), Vec<IndexedPlan>> = BTreeMap::new();
        // A `MULTI` block and its watched keys must all be in one partition. Add an empty entry to
        // `groups` for each watched key. If a watched key is in another partition, the
        // `groups.len() > 1` check below then rejects the block.
        for condition in watched.unwrap_or_default().chunks(1) {
            groups.entry(self.plan_grouping_key(condition)).or_default();
        }
        // Sort the plans into `groups`: by partition in a strong keyspace, and by key in a quorum
        // keyspace.
        for (command, job) in jobs.into_iter().enumerate() {
            combiners.push(job.map(|PlannedCommand { plans, combine }| {
                let count = plans.len();
                for plan in plans {
                    let index = replies.len();
                    let group = self.plan_grouping_key(&plan.operations);
                    replies.push(RespValue::Null);
                    groups.entry(group).or_default().push(IndexedPlan { index, command, plan });
                }
                (combine, count)
            }));
        }
        // A `MULTI` block is atomic only if it stays within one partition of a strong keyspace.
        // Reject any other block. As an exception, if the node runs with `--redis-multi=each` and
        // the client has watched no keys, the block runs anyway but is not atomic as a whole.
        let is_split = groups.len() > 1 || self.mode == Mode::Quorum;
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
        let execute_group = |group| self.execute_plan_group(group, watched);
        let mut store_replies = |done: Vec<(usize, RespValue)>| {
            done.into_iter().for_each(|(index, reply)| replies[index] = reply);
        };
        if groups.len() == 1
            && let Some((_, group)) = groups.pop_first()
        {
            // This is the usual case for a client that does not pipeline. There is nothing to run
            // concurrently, so avoid the allocations and wakeups of an executor.
            store_replies(Box::pin(execute_group(group)).await?);
        } else {
            // The plans for one key are all in one group, so the groups need no ordering.
            let mut executor = Executor::new(MAX_CONCURRENT_GROUPS, execute_group);
            groups.into_values().for_each(|group| executor.submit(Vec::<Key>::new(), group));
            while let Some(done) = executor.next_output().await {
                store_replies(done?);
            }
        }
        // A multi-key command may have several plans. Combine their replies into one reply per
        // command.
        let mut replies = replies.into_iter();
        let reply = |job: Result<(CombineRepliesFn, usize), RespValue>| match job {
            Ok((combine, count)) => {
                combine_replies(combine, replies.by_ref().take(count).collect())
            }
            Err(error) => error,
        };
        Ok(combiners.into_iter().map(reply).collect())
    }

    /// Returns the map key that determines which plans are executed together. Its first element is
    /// the partition of the first key in `operations`. Its second element is that key in a quorum
    /// keyspace, and `None` in a strong keyspace.
    fn plan_grouping_key(&self, operations: &[(Key, Action)]) -> (PartitionId, Option<Key>) {
        let key = operations.first().map(|(key, _)| key.clone()).unwrap_or_default();
        (
            self.partitioning.partition_for_tagged_key(&key),
            Some(key).filter(|_| self.mode == Mode::Quorum),
        )
    }

    /// Executes plans that access the same partition (or, in a quorum keyspace, the same key).
    /// Returns each plan's reply, paired with the plan's index in the batch.
    async fn execute_plan_group(
        &self,
        plans: Vec<IndexedPlan>,
        watched: Option<&[(Key, Action)]>,
    ) -> Result<Vec<(usize, RespValue)>, RespValue> {
        // A multi-key read such as MGET must see a consistent snapshot, so it needs a transaction.
        let has_multi_key_command = plans.windows(2).any(|pair| pair[0].command == pair[1].command);
        let only_reads = plans.iter().all(|entry| entry.plan.is_read_only());
        let replies = if watched.is_none() && !has_multi_key_command && only_reads {
            self.execute_read_only_plans(&plans).await
        } else if self.mode == Mode::Strong {
            self.execute_strong_keyspace_plans(&plans, watched).await?
        } else {
            let mut replies = Vec::with_capacity(plans.len());
            for entry in &plans {
                replies.push(self.execute_quorum_plan(&entry.plan).await);
            }
            replies
        };
        Ok(plans.iter().map(|entry| entry.index).zip(replies).collect())
    }

    /// Executes read-only plans and returns their replies.
    ///
    /// Each key is read only once, even if several plans need it. If the key were read twice
    /// concurrently, the later command could return an older value than the earlier one.
    async fn execute_read_only_plans(&self, plans: &[IndexedPlan]) -> Vec<RespValue> {
        let mut readers: BTreeMap<&Key, Vec<usize>> = BTreeMap::new();
        for (index, entry) in plans.iter().enumerate() {
            for (key, _) in &entry.plan.operations {
                readers.entry(key).or_default().push(index);
            }
        }
        let mut replies = vec![RespValue::Null; plans.len()];
        let reads = readers.into_iter().map(|(key, readers)| async move {
            (readers, self.read_stored_value(key.clone()).await.map_err(reply_for_failed_read))
        });
        for (readers, found) in join_all(reads).await {
            let value = found.as_ref().ok().and_then(|found| found.as_ref()?.value.as_ref());
            let bytes = value.map_or(0, Bytes::len);
            let result = found.map(|found| {
                machine::build_op_result(&Action::Read, found.clone(), found.as_ref())
            });
            for (repeat, index) in readers.into_iter().enumerate() {
                // The read has reserved memory for one copy of the value. Each further reply for
                // the same key encodes another copy, so it needs its own reservation.
                let reserved = if repeat > 0 {
                    self.reserve_value_bytes(bytes).map_err(reply_for_failed_read)
                } else {
                    Ok(())
                };
                let reply = |result| plans[index].plan.reply_from_result(result);
                replies[index] = match reserved {
                    Ok(()) => result.as_ref().map_or_else(RespValue::clone, reply),
                    Err(error) => error,
                };
            }
        }
        replies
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
                let ttl = Duration::from_millis(expires_ms.saturating_sub(self.now_ms).max(1));
                Some(Operation::Put { value: value.clone(), ttl: Some(ttl) })
            }
            (Action::Add(by), []) if merge == MergeStrategy::Counter => {
                Some(Operation::Increment { by: *by })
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
        let found = if needs_read { self.read_stored_value(key.clone()).await? } else { None };
        let mut result = machine::build_op_result(&Action::Read, found.clone(), found.as_ref());
        if let Some(operation) = operation {
            let reply = self.call_node(key.clone(), operation).await?;
            result.count = match action {
                Action::UpdateSet(_) => ActionOutcome::for_action(action, found.as_ref())
                    .map_or(0, |change| change.count),
                _ => reply.count,
            };
        }
        Ok(plan.reply_from_result(&result))
    }

    /// Executes the plans for one partition of a strong keyspace, in as few transactions as
    /// possible.
    async fn execute_strong_keyspace_plans(
        &self,
        plans: &[IndexedPlan],
        watched: Option<&[(Key, Action)]>,
    ) -> Result<Vec<RespValue>, RespValue> {
        let is_transaction = watched.is_some();
        let watched = watched.unwrap_or_default();
        let mut replies = Vec::with_capacity(plans.len());
        let mut pending = vec![plans];
        while let Some(plans) = pending.pop() {
            let error = match self.execute_as_transaction(plans, watched).await {
                Ok(done) => {
                    replies.extend(done);
                    continue;
                }
                Err(error) => error,
            };
            let commands: Vec<_> = plans.chunk_by(|a, b| a.command == b.command).collect();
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
                | RequestError::Denied(_)
                    if !is_transaction && half > 0 =>
                {
                    pending.extend([&plans[half..], &plans[..half]]);
                }
                error => replies.extend(vec![RespValue::from(error); plans.len()]),
            }
        }
        Ok(replies)
    }

    /// Executes the plans as one transaction.
    ///
    /// If all operations are known in advance, they are submitted directly. The slower
    /// [`Self::transact_with_dry_run`] is used in two cases: when a plan must read a key to decide
    /// what to write, and when the directly submitted transaction contained several plans and was
    /// rejected because one of them had a failed condition or found an unsuitable value.
    async fn execute_as_transaction(
        &self,
        plans: &[IndexedPlan],
        watched: &[(Key, Action)],
    ) -> Result<Vec<RespValue>, RequestError> {
        if plans.iter().all(|entry| entry.plan.is_known_in_advance) {
            let operations =
                watched.iter().chain(plans.iter().flat_map(|entry| &entry.plan.operations));
            match self.write_atomically(operations.cloned().collect()).await {
                Ok(results) => {
                    let mut results = results.into_iter().skip(watched.len());
                    let reply = |IndexedPlan { plan, .. }: &IndexedPlan| {
                        let results_of_plan: Vec<_> =
                            results.by_ref().take(plan.operations.len()).collect();
                        plan.reply_from_result(
                            &results_of_plan.into_iter().next().unwrap_or_default(),
                        )
                    };
                    return Ok(plans.iter().map(reply).collect());
                }
                // A command's own condition (such as NX) failed, so nothing was written. If it was
                // the only plan, reply now. Otherwise fall through to the dry run, which determines
                // which of the other commands can be applied.
                Err(RequestError::ConditionFailed { operation_index, .. })
                    if operation_index >= watched.len() =>
                {
                    if let [IndexedPlan { plan, .. }] = plans {
                        return Ok(vec![plan.on_condition_failed.clone()]);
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
        plans: &[IndexedPlan],
        watched: &[(Key, Action)],
    ) -> Result<Vec<RespValue>, RequestError> {
        let keys =
            plans.iter().flat_map(|entry| &entry.plan.operations).map(|(key, _)| key.clone());
        let keys: Vec<Key> = keys.collect();
        check_item_count("operations", keys.len(), self.node.limits())?;
        let keys = BTreeSet::from_iter(keys);
        let mut attempts = 1;
        loop {
            let found = join_all(keys.iter().map(|key| self.read_stored_value(key.clone()))).await;
            let mut operations = watched.to_vec();
            let mut local_values = BTreeMap::new();
            for (key, found) in keys.iter().zip(found) {
                let found = found?;
                operations.push((key.clone(), action_requiring_unchanged_key(found.as_ref())));
                local_values.extend(found.map(|found| (key.clone(), found)));
            }
            let now_ms = self.now_ms;
            let max_value_bytes = self.node.limits().max_value_bytes;
            let mut dry_run =
                DryRun { local_values, keyspace: self.keyspace, now_ms, max_value_bytes };
            let replies =
                plans.iter().map(|entry| dry_run.run_plan(&entry.plan, &mut operations)).collect();
            if operations.len() == 1 {
                // The only operation is the check of the single key that was read. Nothing needs to
                // be written, and one read is atomic by itself, so skip the commit.
                return Ok(replies);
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
                done => return done.map(|_| replies),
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
        let Reply { value, receipt, .. } = self.call_node(key.clone(), Operation::Exists).await?;
        let revision = receipt.version.and_then(Revision::from_version).unwrap_or_default();
        let condition = match value {
            Some(_) => Precondition::Revision(revision),
            None => Precondition::AbsentSince(revision),
        };
        Ok((key, Action::Check(condition)))
    }

    /// Submits `operations` as one atomic write.
    async fn write_atomically(
        &self,
        operations: KeyOperations,
    ) -> Result<Vec<TxnOpResult>, RequestError> {
        check_item_count("operations", operations.len(), self.node.limits())?;
        let key = operations.first().map(|(key, _)| key.clone()).unwrap_or_default();
        let operation = match &*operations {
            // Send a single put as a plain put, not as a transaction, because a transaction would
            // require the read permission in addition to the write permission.
            [(_, Action::Put(value))] => Operation::Put { value: value.clone(), ttl: None },
            _ => Operation::Transact(operations),
        };
        let results = self.call_node(key, operation).await?.results;
        // The write has already been applied, so the values that it returns are sent even if they
        // exceed the memory budget.
        let returned = results.iter().filter_map(|result| result.previous.as_ref());
        self.value_budget.lock().force_grow(returned.map(Bytes::len).sum());
        Ok(results)
    }

    /// Reads a key's value and revision.
    async fn read_stored_value(&self, key: Key) -> Result<Option<StoredValue>, RequestError> {
        let reply = self.call_node(key, Operation::Get { one: true }).await?;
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
    async fn call_node(&self, key: Key, operation: Operation) -> Result<Reply, RequestError> {
        self.node.kv().call(Request { key, operation, options: self.options.clone() }).await
    }

    fn feature_not_available_error(&self, feature: KeyspaceFeature) -> RequestError {
        RequestError::feature_not_available(
            feature,
            self.options.keyspace_name(),
            self.keyspace.merge_strategy(),
        )
    }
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
