//! Coordinates requests in strong (Raft-replicated) keyspaces. Builds a command or a read, sends it
//! to the shard's Raft group, and converts the group's response into the reply to the client.

mod chunks;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::compatibility::ProtocolVersion;
use coterie_core::cluster::system::keyspace::Keyspace;
use coterie_core::collection::ValueKind;
use coterie_core::collection::header::{CollectionHeader, CollectionType};
use coterie_core::collection::set::MAX_INLINE_MEMBERS;
use coterie_core::kv::error::ConditionCause;
use coterie_core::kv::fields::{check_field_name, hash_update_action};
use coterie_core::kv::request::{resolve_ttl, ttl_action};
use coterie_core::kv::{
    BatchWrite, Guarantee, Operation, Receipt, Reply, Request, RequestError, RequestOptions,
    ResponseLimit,
};
use coterie_core::listing::{KeyRange, ListRange};
use coterie_core::load::shares::UserId;
use coterie_core::message::{FieldNames, GroupRequest, GroupResponse, ListPage};
use coterie_core::plant;
use coterie_core::shard::command::Operation::{DeleteRange, ResetTime, Write};
use coterie_core::shard::command::{
    Action, Command, MAX_UPDATED_MEMBERS, SessionTag, TxnOp, TxnOps,
};
use coterie_core::shard::cross_shard::{
    MAX_CROSS_SHARD_BYTES, MAX_CROSS_SHARD_KEYS, ReservedKeys, TransactionPlan,
};
use coterie_core::shard::machine::{MAX_TXN_READ_BYTES, MAX_TXN_RESULT_BYTES};
use coterie_core::shard::range_delete::BatchSize;
use coterie_core::shard::reply::{CommandReply as GroupReply, TxnOpResult};
use coterie_core::shard::stored::StoredValue;
use coterie_core::shard::value::find_bound_violation;
use coterie_core::shard::{ValueError, WriteRejection};
use coterie_core::time::ttl::Ttl;
use coterie_core::types::MAX_ROW_BYTES;
use coterie_core::types::consistency::Consistency;
use coterie_core::types::{GroupId, Key, LogIndex, Moment, PartitionId, Revision, RowData};
use futures_util::future::BoxFuture;

use crate::config::Limits;
use crate::context::clock::Clock;
use crate::raft::client::retry::{
    Attempt, AttemptResult, RetriedRequest, RetryState, classify_write,
};
use crate::raft::client::sessions::SessionLease;
use crate::raft::client::{GroupClient, RequestBuilder};
use crate::shard::lock_waiter::{LockWaiter, ShardKeys};
use crate::shard::result_allowance::ResultAllowance;
use crate::shard::transactions::TransactionCoordinator;

/// Maximum size of the keys and values that one request may carry. They must fit into a single
/// message between nodes.
pub(crate) const MAX_TRANSACTION_BYTES: usize = MAX_ROW_BYTES / 2;

/// Rejects a transaction across shards that has too many distinct keys.
fn check_cross_shard_key_count(operations: &[TxnOp]) -> Result<(), RequestError> {
    let keys = operations.iter().map(|operation| &operation.key).collect::<BTreeSet<_>>().len();
    if keys <= MAX_CROSS_SHARD_KEYS {
        return Ok(());
    }
    let problem = format!(
        "a transaction across shards may have at most {MAX_CROSS_SHARD_KEYS} keys, got {keys}; \
         split it, or keep its keys in one shard with a common hash tag, as in \"cart:{{42}}:items\""
    );
    Err(RequestError::invalid_field("operations", problem))
}

/// Rejects a write that changes too many set elements and fields.
fn check_member_count(operations: &[TxnOp]) -> Result<(), RequestError> {
    let count: usize = operations.iter().map(|operation| operation.action.member_count()).sum();
    if count <= MAX_UPDATED_MEMBERS {
        return Ok(());
    }
    let problem = format!(
        "a request may change at most {MAX_UPDATED_MEMBERS} set elements and fields, got \
         {count}; split it"
    );
    Err(RequestError::invalid_field("operations", problem))
}

/// Rejects the cached reply to a retry if it lacks a value, which would look like an empty key.
fn check_no_value_is_lost(command: &Command, results: &[TxnOpResult]) -> Result<(), RequestError> {
    let is_lost = |result: &TxnOpResult| result.existed && result.previous.is_none();
    let mut ops = command.operation.ops().iter().enumerate();
    if !ops.any(|(index, op)| op.action.returns_value() && results.get(index).is_none_or(is_lost)) {
        return Ok(());
    }
    Err(lost_results_error())
}

fn lost_results_error() -> RequestError {
    let reason = "an earlier attempt was applied, but the values that it returned were too large to \
                  keep for this retry";
    RequestError::Unfinished { reason: reason.to_owned() }
}

/// An upper bound on the size of a response without its key and its results.
const RESPONSE_OVERHEAD_BYTES: usize = 1024;

/// An upper bound on the size of one operation's result in a response, without its value.
const RESULT_OVERHEAD_BYTES: usize = 80;

/// How much of a collection a read returns.
#[derive(Clone, Copy)]
enum Contents<'a> {
    /// Only the header.
    Header,
    /// The members of a set, and the header of any other type.
    SetMembers,
    /// These fields of a hash, or all of them if the set is empty.
    Fields(&'a BTreeSet<Bytes>),
}

/// The record of a key, and the point in the group's history at which it was read.
struct RecordRead {
    record: Option<RowData>,
    applied: LogIndex,
    revision: Revision,
}

impl RecordRead {
    /// Returns the header in the record, if the key holds a set.
    fn set_header(&self) -> Option<CollectionHeader> {
        StoredValue::from_record(self.record.as_ref()?).ok()?.set_header()
    }
}

/// A write that has been validated and is ready to be proposed.
struct PreparedWrite {
    /// The group of the first key.
    group: GroupId,
    /// Whether other keys belong to other groups.
    spans_shards: bool,
    command: Command,
    deadline: Moment,
    /// Whether the session, if any, is the client's. Otherwise only this node can resend the write.
    has_client_session: bool,
    /// Whether the client sent exactly one operation. A request-level condition does not count.
    is_single: bool,
    is_single_key: bool,
    /// See [`Proposal::waits_for_locks`].
    waits_for_locks: bool,
    /// The [expansion](ResponseLimit::expansion) of the values in the response.
    expansion: u8,
}

impl PreparedWrite {
    /// Returns whether the command has no session, and cannot be resent without one.
    fn needs_session(&self) -> bool {
        let is_read_only = self.command.operation.ops().iter().all(|op| op.action.is_read_only());
        self.command.session.is_none() && (self.spans_shards || !is_read_only)
    }
}

/// Serves requests in one strong keyspace.
pub(crate) struct StrongKeyspaceCoordinator<'a> {
    pub(crate) client: &'a Arc<GroupClient>,
    pub(crate) clock: &'a Clock,
    pub(crate) limits: &'a Limits,
    /// The timeout for requests that do not specify one.
    pub(crate) timeout: Duration,
    pub(crate) keyspace: &'a Keyspace,
    /// The user whose shares of the shards' tables the requests use.
    pub(crate) user: UserId,
}

impl StrongKeyspaceCoordinator<'_> {
    /// Serves a request for one key, or a transaction on several keys.
    ///
    /// # Errors
    /// Any [`RequestError`]. The error's outcome indicates whether the request may have taken
    /// effect.
    pub(crate) fn serve(
        &self,
        request: Request,
    ) -> impl Future<Output = Result<Reply, RequestError>> {
        // An `async fn` would store both the request and its parts. This future determines the size
        // of the future of every key-value request, including those for quorum keyspaces.
        let Request { key, operation, options } = request;
        async move {
            let is_expire = matches!(operation, Operation::Expire(_));
            let is_set_update = matches!(operation, Operation::UpdateSet { .. });
            let is_hash_update = matches!(operation, Operation::Update { .. });
            let (mut write, has_ttl) = match operation {
                Operation::Get { .. } | Operation::Exists | Operation::GetFields(_) => {
                    let contents = match &operation {
                        Operation::GetFields(names) => Contents::Fields(names),
                        Operation::Exists => Contents::Header,
                        _ => Contents::SetMembers,
                    };
                    return self.read(&key, contents, &options).await;
                }
                Operation::Transact(operations) => {
                    let mut write = self.prepare_write(operations, &options)?;
                    let reply = self.write(&mut write).await?;
                    // A client without a session does not expect the abridged reply to a retry.
                    return match reply.results.is_empty() && !write.has_client_session {
                        true => Err(lost_results_error()),
                        false => Ok(reply),
                    };
                }
                Operation::WriteBatch(writes) => {
                    let mut write = self.prepare_write(self.batch_actions(writes)?, &options)?;
                    // The caller may lack the permission to read the results.
                    let receipt = self.write(&mut write).await?.receipt;
                    let receipt = Receipt { expires_at: None, ..receipt };
                    return Ok(Reply { receipt, ..Reply::default() });
                }
                // Sessions, not stamps, make the retries of these writes safe.
                Operation::PrepareWrite { .. } => return Ok(Reply::default()),
                write => self.prepare_key_write(key, write, &options)?,
            };
            let mut reply = self.write(&mut write).await?;
            match reply.results.iter_mut().nth_back(usize::from(has_ttl)) {
                Some(result) if is_hash_update => {
                    reply.field_results = std::mem::take(&mut result.fields).into();
                }
                Some(result) => {
                    reply.count = if is_set_update { result.elements.into() } else { result.count };
                    reply.existed = is_expire && result.existed;
                }
                None if is_hash_update && !write.has_client_session => {
                    return Err(lost_results_error());
                }
                None => {}
            }
            Ok(reply)
        }
    }

    /// Prepares a write of one key. Also returns whether its last action sets the TTL.
    fn prepare_key_write(
        &self,
        key: Key,
        write: Operation,
        options: &RequestOptions,
    ) -> Result<(PreparedWrite, bool), RequestError> {
        let (action, ttl) = self.to_actions(write)?;
        let has_ttl = ttl.is_some();
        let set_ttl = ttl.map(|action| (key.clone(), action));
        let operations = std::iter::once((key, action)).chain(set_ttl);
        let mut write = self.prepare_write(operations, options)?;
        if has_ttl {
            // The TTL is a second action, but not a second operation of the client.
            write.is_single = true;
            write.command.default_ttl_ms = None;
        }
        Ok((write, has_ttl))
    }

    /// Converts a write of one key to its action, and to the action that then sets its TTL, if any.
    fn to_actions(&self, write: Operation) -> Result<(Action, Option<Action>), RequestError> {
        let (action, ttl) = match write {
            Operation::Put { value, ttl } => (Action::Put(value), ttl),
            Operation::Delete => (Action::Delete, None),
            Operation::Increment { by, bounds, ttl } => (Action::increment(by, bounds), ttl),
            Operation::UpdateSet { update, ttl } => (Action::UpdateSet(update), ttl),
            Operation::Update { operations, ttl } => {
                (hash_update_action(operations, &self.keyspace.name)?, ttl)
            }
            Operation::Expire(ttl) => (ttl_action(ttl)?, None),
            Operation::Get { .. }
            | Operation::GetFields(_)
            | Operation::Exists
            | Operation::PrepareWrite { .. }
            | Operation::Transact(_)
            | Operation::WriteBatch(_) => {
                return Err(RequestError::invalid_field("writes", "must each write one key"));
            }
        };
        if let Some(ttl @ Ttl::At(_)) = ttl {
            resolve_ttl(ttl, self.clock.ttl_start_ms())?;
        }
        Ok((action, ttl.map(ttl_action).transpose()?))
    }

    /// Converts a batch to a transaction. The TTLs come last, so that an error reports the index of
    /// its write.
    fn batch_actions(&self, writes: Vec<BatchWrite>) -> Result<Vec<(Key, Action)>, RequestError> {
        let mut actions = Vec::new();
        let mut ttl_actions = Vec::new();
        for BatchWrite { key, operation, causal_token } in writes {
            RequestOptions { causal_token, ..RequestOptions::default() }.last_seen_version()?;
            let (action, ttl) = self.to_actions(operation)?;
            ttl_actions.extend(ttl.map(|action| (key.clone(), action)));
            actions.push((key, action));
        }
        actions.append(&mut ttl_actions);
        Ok(actions)
    }

    /// Validates a write and builds its command. If the request options contain a condition, it is
    /// inserted as a check before the first operation.
    fn prepare_write(
        &self,
        operations: impl IntoIterator<Item = (Key, Action)>,
        options: &RequestOptions,
    ) -> Result<PreparedWrite, RequestError> {
        options.last_seen_version()?;
        let keyspace = self.keyspace.id;
        let to_operation = |(key, action)| TxnOp { keyspace, key, action };
        let mut operations: TxnOps = operations.into_iter().map(to_operation).collect();
        self.check_protocol_version(&operations)?;
        check_member_count(&operations)?;
        let is_single = operations.len() == 1;
        let is_single_key = operations.windows(2).all(|pair| pair[0].key == pair[1].key);
        let (expect, session) = match &options.guarantee {
            Guarantee::StrongWrite { expect, session } => (expect.clone(), *session),
            _ => (None, None),
        };
        match (expect, operations.first()) {
            (None, _) => {}
            (Some(expect), Some(first)) if is_single_key => {
                operations.insert(0, to_operation((first.key.clone(), Action::Check(expect))));
            }
            (Some(_), _) => {
                let problem = "a request-level condition applies to a single key; add it to the \
                     transaction's operations instead";
                return Err(RequestError::invalid_field("condition", problem));
            }
        }
        let Some(first) = operations.first() else {
            let problem = "a transaction needs at least one operation";
            return Err(RequestError::invalid_field("operations", problem));
        };
        let group = self.group_for_key(&first.key);
        let spans_shards = !is_single_key
            && operations.iter().any(|operation| self.group_for_key(&operation.key) != group);
        if spans_shards {
            check_cross_shard_key_count(&operations)?;
        }
        let needs_default_ttl =
            operations.iter().any(|operation| operation.action.may_create_key());
        let mut command = self.build_write_command(operations, session);
        command.default_ttl_ms = self.keyspace.default_ttl_ms.filter(|_| needs_default_ttl);
        command.max_result_bytes = self.result_limit(&command, options);
        // Bind the session to the user, so that no other user can use it.
        let state = self.client.gateway.system_state_if_auth_enabled();
        let user_name = state.as_ref().and_then(|state| {
            state.access().authenticate(options.caller.as_deref(), self.client.env.wall_ms()).ok()
        });
        let user_name = user_name.unwrap_or_default();
        command.set_fingerprint(user_name);
        if let Some(user) = state.as_ref().and_then(|state| state.access().users().get(user_name)) {
            command.session = command.session.map(|tag| tag.with_user_generation(user.generation));
        }
        command.set_seeds(&|| self.client.env.random());
        let deadline = self.request_deadline(options);
        let expansion = options.response_limit.map_or(1, ResponseLimit::expansion);
        Ok(PreparedWrite {
            group,
            spans_shards,
            command,
            deadline,
            has_client_session: session.is_some(),
            is_single,
            is_single_key,
            waits_for_locks: true,
            expansion,
        })
    }

    /// Returns the size of the values that fit in the response to a write, or `None` if the command
    /// needs no limit or the active protocol version cannot express one.
    fn result_limit(&self, command: &Command, options: &RequestOptions) -> Option<u32> {
        if !command.writes_and_returns_values() {
            return None;
        }
        self.client.gateway.check_protocol_version(Command::RESULT_LIMIT_VERSION).ok()?;
        let ops = command.operation.ops();
        let key_bytes = ops.first().map_or(0, |op| op.key.as_bytes().len());
        let results: usize = ops.iter().map(|op| 1 + op.action.field_count()).sum();
        let overhead = RESPONSE_OVERHEAD_BYTES + key_bytes + results * RESULT_OVERHEAD_BYTES;
        let receivable = options.response_limit.map_or(usize::MAX, ResponseLimit::bytes);
        let sendable = self.user.max_share(self.limits.effective_max_pending_bytes());
        let response_bytes = receivable.min(sendable);
        Some(u32::try_from(response_bytes.saturating_sub(overhead)).unwrap_or(u32::MAX))
    }

    /// Returns the allowance for the first attempt of a write, if it has a result limit.
    fn new_allowance(&self, write: &PreparedWrite) -> Option<Box<ResultAllowance>> {
        let limit = write.command.max_result_bytes?;
        let budget = self.client.memory.connections.for_user(self.user);
        Some(Box::new(ResultAllowance::new(budget, limit, write.expansion.into())))
    }

    /// Applies a write's operations atomically, and builds the reply.
    ///
    /// A write without a session gets one from the pool, so that it can be resent to a new leader.
    async fn write(&self, write: &mut PreparedWrite) -> Result<Reply, RequestError> {
        // Boxed, because this future determines the size of the future of every request.
        let mut lease = write.needs_session().then(|| Box::new(self.lease_session(write.group)));
        loop {
            if let Some(tag) = lease.as_deref().map(SessionLease::tag) {
                // The mark enlarges the log entry, and matters only if the write returns values.
                let returns_values = write.command.max_result_bytes.is_some();
                write.command.session =
                    Some(if returns_values { tag.with_small_cache() } else { tag });
            }
            let result = self.propose(write).await;
            if !lease
                .as_deref_mut()
                .is_some_and(|lease| self.must_repeat(lease, result.as_ref().err()))
            {
                return result;
            }
        }
    }

    fn lease_session(&self, group: GroupId) -> SessionLease<'_> {
        SessionLease::new(self.client, self.clock, group, self.user)
    }

    /// Updates a pooled session after a write, and returns whether to repeat the write with its new
    /// tag. A write that is in doubt never fails with [`RequestError::Session`].
    fn must_repeat(&self, lease: &mut SessionLease<'_>, error: Option<&RequestError>) -> bool {
        match error {
            Some(RequestError::Session(rejection)) => return lease.renew(self.clock, rejection),
            // This cached reply lacks a large value, but proves that nothing was applied.
            Some(RequestError::ConditionFailed { current: Some(current), .. })
                if current.value.is_none() =>
            {
                return lease.advance();
            }
            Some(_) => {}
            None => lease.on_logged(),
        }
        false
    }

    /// Like [`Self::write`], but uses the command's session as it is.
    async fn propose(&self, write: &PreparedWrite) -> Result<Reply, RequestError> {
        let PreparedWrite { group, ref command, deadline, is_single, is_single_key, .. } = *write;
        if write.spans_shards {
            return self.write_across_shards(write).await;
        }
        let mut proposal = self.new_proposal(group, command);
        proposal.user = self.user;
        proposal.waits_for_slow_link = !write.has_client_session;
        proposal.waits_for_locks = write.waits_for_locks;
        proposal.allowance = self.new_allowance(write);
        let result = propose_write(self.client, &mut proposal, deadline).await;
        let (revision, mut results) = result.map_err(|error| {
            add_operation_details(self.explain_write_error(group, error), command, is_single)
        })?;
        check_no_value_is_lost(command, &results)?;
        proposal.allowance.map_or(Ok(()), |allowance| allowance.attach_to(&mut results))?;
        let Write(operations) = &command.operation else {
            unreachable!("invariant: a prepared write has a write command")
        };
        let read_only = operations.iter().map(|operation| operation.action.is_read_only());
        let version = has_written_any_key(read_only, &results).then_some(revision);
        let expires_at =
            results.last().filter(|_| is_single_key).and_then(|result| result.expires_at);
        let receipt = self.build_receipt(group, version, Consistency::Linearizable);
        Ok(Reply { results, receipt: Receipt { expires_at, ..receipt }, ..Reply::default() })
    }

    /// Creates a proposal that reserves its keys and waits after a lock conflict.
    fn new_proposal<'a>(&'a self, group: GroupId, command: &'a Command) -> Proposal<'a> {
        let waiter = Some(LockWaiter::new(self.client, self.clock));
        Proposal {
            group,
            command,
            user: UserId::ANONYMOUS,
            waits_for_slow_link: false,
            waits_for_locks: true,
            waiter,
            allowance: None,
        }
    }

    /// Commits a transaction across shards, and builds the reply. Its receipt has no version,
    /// because each shard assigns its own.
    fn write_across_shards<'a>(
        &'a self,
        write: &'a PreparedWrite,
    ) -> BoxFuture<'a, Result<Reply, RequestError>> {
        Box::pin(async move {
            let PreparedWrite { group, ref command, deadline, .. } = *write;
            let plan =
                TransactionPlan::new(command.operation.ops(), |key| self.group_for_key(key).shard);
            let mut coordinator = TransactionCoordinator {
                client: self.client,
                clock: self.clock,
                home: group,
                command,
                has_client_session: write.has_client_session,
                user: self.user,
                plan,
                deadline,
                waiter: LockWaiter::new(self.client, self.clock),
                allowance: self.new_allowance(write),
            };
            let result = coordinator.run().await;
            let mut results =
                result.map_err(|error| self.explain_write_error(group, error))?.map_err(
                    |rejection| add_operation_details(to_request_error(rejection), command, false),
                )?;
            check_no_value_is_lost(command, &results)?;
            coordinator.allowance.map_or(Ok(()), |allowance| allowance.attach_to(&mut results))?;
            let receipt = self.build_receipt(group, None, Consistency::Linearizable);
            Ok(Reply { results, receipt, ..Reply::default() })
        })
    }

    /// Rejects operations that need a newer protocol version than the cluster has activated,
    /// because some members would be unable to decode them.
    fn check_protocol_version(&self, operations: &[TxnOp]) -> Result<(), RequestError> {
        let required =
            operations.iter().map(|operation| operation.action.min_protocol_version()).max();
        let required = required.filter(|required| *required > ProtocolVersion::OLDEST);
        required.map_or(Ok(()), |required| self.client.gateway.check_protocol_version(required))
    }

    fn build_write_command(&self, operations: TxnOps, session: Option<SessionTag>) -> Command {
        // The command has no time yet. The group's leader fills it in.
        Command {
            max_value_bytes: u32::try_from(self.limits.max_value_bytes).unwrap_or(u32::MAX),
            session,
            ..Command::new(Write(operations))
        }
    }

    /// Reads a key.
    async fn read(
        &self,
        key: &Key,
        contents: Contents<'_>,
        options: &RequestOptions,
    ) -> Result<Reply, RequestError> {
        let consistency = self.requested_read_consistency(options)?;
        let group = self.group_for_key(key);
        let deadline = self.request_deadline(options);
        let needs_members = matches!(contents, Contents::SetMembers);
        if let Contents::Fields(names) = contents {
            names.iter().try_for_each(|name| check_field_name("fields", name))?;
            self.client.gateway.check_protocol_version(Action::FIELDS_VERSION)?;
        }
        let mut read = self.read_record(group, key, contents, consistency, deadline).await?;
        if needs_members && read.set_header().is_some() {
            read = Box::pin(self.read_members(group, key, read, consistency, deadline)).await?;
        }
        let RecordRead { mut record, mut revision, .. } = read;
        plant!(ExpiryByReaderClock if !matches!(consistency, Consistency::Stale { .. }),
            record = record.filter(|record| !self.is_expired_locally(record)));
        // The value has expired by the confirmed time, but perhaps not by the Raft group's
        // time. A stale read can simply report it as absent. Any other read must first commit the
        // expiry through the group, and then read again.
        let is_expired = record.as_ref().is_some_and(|record| self.is_expired_locally(record));
        if is_expired {
            record = match consistency {
                Consistency::Stale { .. } => {
                    record.map(|stored_row| RowData { value: None, ..stored_row })
                }
                _ => {
                    let keyspace = self.keyspace.id;
                    let read = TxnOp { keyspace, key: key.clone(), action: Action::Read };
                    let read = TxnOps::from([read]);
                    self.advance_group_clock(group, read, deadline).await?;
                    let again = self.read_record(group, key, contents, consistency, deadline);
                    let mut again = Box::pin(again).await?;
                    if needs_members {
                        let members = self.read_members(group, key, again, consistency, deadline);
                        again = Box::pin(members).await?;
                    }
                    revision = again.revision;
                    again.record
                }
            };
        }
        let stored = record.as_ref().map(StoredValue::from_record).transpose();
        let stored = stored.map_err(|_| unknown_response_error(self.group_name(group)))?;
        if let Some(stored) = stored.as_ref().filter(|stored| stored.value.is_some()) {
            if needs_members && stored.set_header().is_some() {
                return Err(RequestError::wrong_value(ValueError::SetNeedsPaging));
            }
            if matches!(contents, Contents::Fields(_)) && stored.kind != ValueKind::Fields {
                let is_hash = stored.header_of(CollectionType::Hash).is_some();
                let problem =
                    if is_hash { ValueError::HashNeedsPaging } else { ValueError::NotARecord };
                return Err(RequestError::wrong_value(problem));
            }
        }
        Ok(build_read_reply(stored, revision, self.build_receipt(group, None, consistency)))
    }

    async fn read_record(
        &self,
        group: GroupId,
        key: &Key,
        contents: Contents<'_>,
        consistency: Consistency,
        deadline: Moment,
    ) -> Result<RecordRead, RequestError> {
        let request = || {
            let key = key.clone();
            let user = self.user;
            let Contents::Fields(names) = contents else {
                return GroupRequest::Read { keyspace: self.keyspace.id, key, consistency, user };
            };
            let fields = Box::new(FieldNames { names: names.clone() });
            GroupRequest::ReadFields { key, fields, consistency, user }
        };
        self.send_point_read(group, &request, deadline).await
    }

    /// If `read` returned a set header, reads the key again together with the set's members. The
    /// result remains a header only if a get cannot return the set.
    async fn read_members(
        &self,
        group: GroupId,
        key: &Key,
        mut read: RecordRead,
        consistency: Consistency,
        deadline: Moment,
    ) -> Result<RecordRead, RequestError> {
        let mut requested = None;
        // This repeats only if another set has replaced the one that was requested.
        while let Some(CollectionHeader { id, len, .. }) = read.set_header()
            && len <= MAX_INLINE_MEMBERS as u64
            && requested != Some(id)
        {
            requested = Some(id);
            let request = || GroupRequest::ReadSet {
                key: key.clone(),
                id: Box::new(id),
                consistency,
                user: self.user,
            };
            read = self.send_point_read(group, &request, deadline).await?;
        }
        Ok(read)
    }

    async fn send_point_read(
        &self,
        group: GroupId,
        request: RequestBuilder<'_>,
        deadline: Moment,
    ) -> Result<RecordRead, RequestError> {
        match self.send_read(group, request, deadline).await? {
            GroupResponse::Read { record, applied, revision } => {
                Ok(RecordRead { record, applied, revision })
            }
            _ => Err(unknown_response_error(self.group_name(group))),
        }
    }

    /// Returns whether a value has expired by the confirmed time but has not been replaced with a
    /// tombstone yet. The Raft group's time may not have reached the expiry time.
    fn is_expired_locally(&self, record: &RowData) -> bool {
        record.expires_at.is_some() && record.is_expired(self.clock.confirmed_reached_ms())
    }

    /// Advances the Raft group's time to the leader's confirmed time, by committing a command that
    /// contains `operations`.
    ///
    /// This must happen before an expired value is reported as absent. Otherwise a later read
    /// through a node with a slower clock could still return the value.
    fn advance_group_clock<'a>(
        &'a self,
        group: GroupId,
        operations: TxnOps,
        deadline: Moment,
    ) -> BoxFuture<'a, Result<(), RequestError>> {
        Box::pin(async move {
            let command = self.build_write_command(operations, None);
            let request = || GroupRequest::Propose(command.encode(), UserId::ANONYMOUS);
            let result = self.client.send(group, &request, deadline, true).await;
            result.map(drop).map_err(|error| self.explain_write_error(group, error))
        })
    }

    /// Returns the consistency level that a read requests. Fails if a stale read also has a causal
    /// context, because a stale read cannot guarantee a result as new as the context.
    fn requested_read_consistency(
        &self,
        options: &RequestOptions,
    ) -> Result<Consistency, RequestError> {
        let consistency = options.guarantee.consistency();
        let is_stale = matches!(consistency, Consistency::Stale { .. });
        if options.last_seen_version()?.is_some() && is_stale {
            let problem = "a causal context cannot be combined with a stale read, which may return data \
                 older than the context; omit one of the two";
            return Err(RequestError::invalid_field("context", problem));
        }
        Ok(consistency)
    }

    /// Lists one page of a shard's keys, including only keys that have a value. Also returns the
    /// kind of each value that is not a string.
    pub(crate) async fn list(
        &self,
        shard: PartitionId,
        range: ListRange,
        options: &RequestOptions,
        deadline: Moment,
    ) -> Result<(ListPage, BTreeMap<Key, ValueKind>), RequestError> {
        let group = GroupId::new(self.keyspace.id, shard);
        let consistency = self.requested_read_consistency(options)?;
        let (mut page, kinds) = self.read_page(group, &range, consistency, deadline).await?;
        if !page.rows.iter().any(|(_, record)| self.is_expired_locally(record)) {
            return Ok((page, kinds));
        }
        if let Consistency::Stale { .. } = consistency {
            page.rows.retain(|(_, record)| !self.is_expired_locally(record));
            return Ok((page, kinds));
        }
        self.advance_group_clock(group, TxnOps::new(), deadline).await?;
        self.read_page(group, &range, consistency, deadline).await
    }

    async fn read_page(
        &self,
        group: GroupId,
        range: &ListRange,
        consistency: Consistency,
        deadline: Moment,
    ) -> Result<(ListPage, BTreeMap<Key, ValueKind>), RequestError> {
        let keyspace = self.keyspace.id;
        let request = || GroupRequest::List {
            keyspace,
            range: Box::new(range.clone()),
            consistency,
            user: self.user,
        };
        match self.send_read(group, &request, deadline).await? {
            GroupResponse::Listed { page, kinds } => Ok((page, kinds)),
            _ => Err(unknown_response_error(self.group_name(group))),
        }
    }

    /// Deletes the first batch of a shard's values in the range `keys` with one command. Returns the
    /// number of deleted keys and, if the range has more values, the last key of the batch. With
    /// `atomic`, nothing is deleted in that case.
    pub(crate) async fn delete_range(
        &self,
        shard: PartitionId,
        keys: KeyRange,
        atomic: bool,
        size: BatchSize,
        session: Option<SessionTag>,
        deadline: Moment,
    ) -> Result<(u32, Option<Key>), RequestError> {
        let group = GroupId::new(self.keyspace.id, shard);
        let mut command = Command::new(DeleteRange { keys: Box::new(keys), atomic, size });
        // Without a session, a duplicate could delete keys that were written in between.
        let mut lease = session.is_none().then(|| self.lease_session(group));
        loop {
            command.session = lease.as_ref().map(SessionLease::tag).or(session);
            let result = self.propose_range_delete(group, &command, deadline).await;
            if !lease.as_mut().is_some_and(|lease| self.must_repeat(lease, result.as_ref().err())) {
                return result;
            }
        }
    }

    async fn propose_range_delete(
        &self,
        group: GroupId,
        command: &Command,
        deadline: Moment,
    ) -> Result<(u32, Option<Key>), RequestError> {
        let mut proposal = self.new_proposal(group, command);
        let mut retries = RetryState::new(self.client, group, deadline);
        retries.limit_conflict_retries();
        let result = retries.run(&mut proposal).await;
        match result.map_err(|error| self.explain_write_error(group, error))? {
            Ok(GroupReply::RangeDeleted { deleted, reached }) => Ok((deleted, reached)),
            Ok(_) => Err(retries.unknown_outcome_error()),
            Err(rejection) => Err(to_request_error(rejection)),
        }
    }

    /// Returns the current position in the Raft log of a shard, and its revision at that position.
    ///
    /// The returned index divides the writes. A write that was acknowledged before this method was
    /// called has at most that index. A write that starts after this method has returned has a
    /// higher index.
    pub(crate) async fn current_log_position(
        &self,
        shard: PartitionId,
        options: &RequestOptions,
    ) -> Result<(LogIndex, Revision), RequestError> {
        let group = GroupId::new(self.keyspace.id, shard);
        let deadline = self.request_deadline(options);
        // Read the empty key, which never has a value. Only the position in the response is needed.
        let key = Key::default();
        let consistency = Consistency::Linearizable;
        let read = self.read_record(group, &key, Contents::Header, consistency, deadline).await?;
        Ok((read.applied, read.revision))
    }

    /// Commits an empty command of `session` in the shard of `key`. Fails if the shard has forgotten
    /// the session, or knows the command with another fingerprint.
    pub(crate) async fn open_session(
        &self,
        key: &Key,
        session: SessionTag,
        deadline: Moment,
    ) -> Result<(), RequestError> {
        let group = self.group_for_key(key);
        let command = self.build_write_command(TxnOps::new(), Some(session));
        let mut proposal = Proposal::without_keys(group, &command);
        proposal.user = self.user;
        let result = propose_write(self.client, &mut proposal, deadline).await;
        result.map(drop).map_err(|error| self.explain_write_error(group, error))
    }

    /// Adjusts the error of a write to `group` if the keyspace has been dropped in the meantime. In
    /// that case, a write that no leader has accepted fails with [`RequestError::UnknownKeyspace`].
    fn explain_write_error(&self, group: GroupId, error: RequestError) -> RequestError {
        match error {
            RequestError::OutcomeUnknown { waited_ms, .. } => {
                RequestError::OutcomeUnknown { group: self.group_name(group), waited_ms }
            }
            RequestError::NoLeader { .. }
            | RequestError::GroupOverloaded { .. }
            | RequestError::ShardDiskFull { .. }
            | RequestError::QuotaExceeded { .. } => {
                self.dropped_keyspace_error(group).unwrap_or(error)
            }
            error => error,
        }
    }

    /// Sends a read to a shard, like [`GroupClient::send`]. If the keyspace is dropped, fails with
    /// [`RequestError::UnknownKeyspace`].
    async fn send_read(
        &self,
        group: GroupId,
        request: RequestBuilder<'_>,
        deadline: Moment,
    ) -> Result<GroupResponse, RequestError> {
        let result = self.client.send(group, request, deadline, true).await;
        result.map_err(|error| self.dropped_keyspace_error(group).unwrap_or(error))
    }

    /// Returns the error for a request to `group` if the keyspace has been dropped.
    fn dropped_keyspace_error(&self, group: GroupId) -> Option<RequestError> {
        let error = || RequestError::UnknownKeyspace { name: self.keyspace.name.clone() };
        self.client.gateway.is_group_dropped(group).then(error)
    }

    /// Returns the name of a shard. Unlike the system state, this works after the keyspace is
    /// dropped.
    fn group_name(&self, group: GroupId) -> String {
        format!("{}/{}", self.keyspace.name, group.shard.0)
    }

    fn request_deadline(&self, options: &RequestOptions) -> Moment {
        let timeout = options.timeout.unwrap_or(self.timeout);
        self.client.env.now() + timeout.min(self.limits.max_request_timeout)
    }

    fn group_for_key(&self, key: &Key) -> GroupId {
        self.keyspace.group_for_key(key).expect("invariant: the keyspace is strong")
    }

    fn build_receipt(
        &self,
        group: GroupId,
        revision: Option<Revision>,
        consistency: Consistency,
    ) -> Receipt {
        let factor = self.keyspace.replication.factor;
        let replicas = self.client.gateway.guaranteed_voters(group).unwrap_or(factor);
        Receipt {
            version: revision.map(Into::into),
            required: replicas / 2 + 1,
            replicas,
            under_replicated: replicas < factor,
            consistency: Some(consistency.name()),
            leader: self.client.gateway.known_leader_of(group),
            ..Receipt::default()
        }
    }
}

/// Builds the reply to a read that has found `stored` at the shard's `revision`.
fn build_read_reply(stored: Option<StoredValue>, revision: Revision, receipt: Receipt) -> Reply {
    let version = stored.as_ref().map(|stored| stored.modified.into());
    let StoredValue { value, kind, expires_at, .. } = stored.unwrap_or_default();
    let receipt = Receipt { version, expires_at, ..receipt };
    Reply { value, kind, read_revision: Some(revision), receipt, ..Reply::default() }
}

/// Sets a group's time back to the confirmed time if it is in the future, and returns whether it
/// was.
pub(crate) async fn reset_group_time(
    client: &GroupClient,
    group: GroupId,
    deadline: Moment,
) -> Result<bool, RequestError> {
    Ok(commit_and_count(client, group, &Command::new(ResetTime), deadline).await?.count > 0)
}

/// The reply to a command whose only result is a number.
pub(crate) struct CountedCommit {
    pub(crate) revision: Revision,
    pub(crate) count: u64,
}

/// Like [`commit_command`], but returns the reply.
pub(crate) async fn commit_and_count(
    client: &GroupClient,
    group: GroupId,
    command: &Command,
    deadline: Moment,
) -> Result<CountedCommit, RequestError> {
    let mut proposal = Proposal::without_keys(group, command);
    let (revision, results) = propose_write(client, &mut proposal, deadline).await?;
    let count = results.first().map_or(0, |result| result.count.unsigned_abs());
    Ok(CountedCommit { revision, count })
}

/// Commits an idempotent command that accesses no keys. Fails if the shard rejects it.
pub(crate) async fn commit_command(
    client: &GroupClient,
    group: GroupId,
    command: Command,
    deadline: Moment,
) -> Result<(), RequestError> {
    commit_and_count(client, group, &command, deadline).await.map(drop)
}

/// Proposes a write to one shard, and returns its revision and results.
async fn propose_write(
    client: &GroupClient,
    proposal: &mut Proposal<'_>,
    deadline: Moment,
) -> Result<(Revision, Vec<TxnOpResult>), RequestError> {
    let mut retries = RetryState::new(client, proposal.group, deadline);
    retries.waits_for_slow_link = proposal.waits_for_slow_link;
    let result = retries.run(proposal).await?;
    match result.map_err(to_request_error)? {
        GroupReply::Written { revision, results } => Ok((revision, results.into_vec())),
        _ => Err(retries.unknown_outcome_error()),
    }
}

/// A command for one shard that has a session or is idempotent. It is proposed again while a
/// transaction locks one of its keys.
struct Proposal<'a> {
    group: GroupId,
    command: &'a Command,
    /// The user whose shares of the leader's pending proposals and lock queue the command uses.
    user: UserId,
    /// See [`RetryState::waits_for_slow_link`].
    waits_for_slow_link: bool,
    /// If false, the first conflict fails the command, unless an earlier attempt is in doubt.
    waits_for_locks: bool,
    /// Waits for locks after a conflict. `None` if the command accesses no keys.
    waiter: Option<LockWaiter<'a>>,
    /// Replaces the command's result limit, if it has one.
    allowance: Option<Box<ResultAllowance>>,
}

impl<'a> Proposal<'a> {
    /// Returns a proposal of an idempotent command that accesses no keys.
    fn without_keys(group: GroupId, command: &'a Command) -> Self {
        Proposal {
            group,
            command,
            user: UserId::ANONYMOUS,
            waits_for_slow_link: false,
            waits_for_locks: true,
            waiter: None,
            allowance: None,
        }
    }

    fn encode_command(&self) -> Bytes {
        let Some(allowance) = &self.allowance else { return self.command.encode() };
        Command { max_result_bytes: Some(allowance.bytes()), ..self.command.clone() }.encode()
    }
}

impl RetriedRequest for Proposal<'_> {
    type Output = Result<GroupReply, WriteRejection>;

    async fn attempt(&mut self, retries: &mut RetryState<'_>) -> AttemptResult<Self::Output> {
        let (needed, allowance) = {
            let request = || GroupRequest::Propose(self.encode_command(), self.user);
            let response = retries.send(&request, true).await?;
            let reply = decode_reply(&response).ok_or_else(|| retries.unknown_outcome_error())?;
            match (reply, &mut self.allowance) {
                (Err(WriteRejection::ResultsTooLarge { bytes, .. }), Some(it)) => (bytes, it),
                (Err(WriteRejection::Conflict), _)
                    if !self.waits_for_locks && !retries.is_in_doubt() =>
                {
                    return Err(RequestError::Conflict);
                }
                (reply, _) => return classify_write(&retries.client.gateway, self.group, reply),
            }
        };
        allowance.raise(needed, retries).await.map(|()| Attempt::Retry)
    }

    fn wait_for_locks(&mut self, until: Moment) -> Option<BoxFuture<'_, ()>> {
        let keys = match &self.command.operation {
            DeleteRange { keys, .. } => ReservedKeys::Range(KeyRange::clone(keys)),
            operation => ReservedKeys::from_ops(operation.ops()),
        };
        let shard = ShardKeys { group: self.group, keys, will_prepare: false };
        Some(self.waiter.as_mut()?.wait(vec![shard], self.user, until))
    }
}

/// Decodes the group's response to a command. Returns `None` if decoding fails. The command's
/// outcome is then unknown.
fn decode_reply(response: &GroupResponse) -> Option<Result<GroupReply, WriteRejection>> {
    let GroupResponse::Proposed(reply) = response else { return None };
    Some(match GroupReply::decode(reply).ok()? {
        GroupReply::Rejected(rejection) => Err(rejection),
        reply => Ok(reply),
    })
}

/// Returns whether any operation of a transaction wrote its key. If so, the transaction's revision
/// is the new version of that key.
///
/// A set update counts as a write even if it changes no element. Deleting a key that does not exist
/// does not count.
fn has_written_any_key(read_only: impl Iterator<Item = bool>, results: &[TxnOpResult]) -> bool {
    let changed = |(is_read_only, result): (bool, &TxnOpResult)| {
        !is_read_only && (result.existed || result.created.is_some())
    };
    // Empty results mean that this write was a retry, and the original results were too large for
    // the session to cache. Assume that the write changed a key.
    results.is_empty() || read_only.zip(results).any(changed)
}

/// Adds the violated bound, or the key with the wrong value, from the failed operation of `command`.
/// If the client has sent a single operation, the error has no index, and names only a field's key.
fn add_operation_details(
    mut error: RequestError,
    command: &Command,
    is_single: bool,
) -> RequestError {
    if let RequestError::ConditionFailed { operation_index, current, cause } = &mut error
        && let Some(operation) = command.operation.ops().get(*operation_index)
        && let Action::BoundedAdd { by, bounds } = operation.action
    {
        let bound = find_bound_violation(current.as_ref(), by, bounds);
        *cause = bound.map(|bound| Box::new(ConditionCause::Bound(bound)));
    }
    if let RequestError::WrongValue { operation_index, target, .. } = &mut error
        && let Some(operation) = operation_index.and_then(|at| command.operation.ops().get(at))
    {
        let key = format!("key {}", operation.key.quoted());
        *target = match target.take() {
            Some(field) => Some(format!("{field} of {key}")),
            None => (!is_single).then_some(key),
        };
        operation_index.take_if(|_| is_single);
    }
    error
}

fn to_request_error(rejection: WriteRejection) -> RequestError {
    match rejection {
        WriteRejection::ConditionFailed { op_index, current } => {
            RequestError::ConditionFailed { operation_index: op_index, current, cause: None }
        }
        WriteRejection::FieldConditionFailed { op_index, current, field } => {
            let cause = Some(Box::new(ConditionCause::Field(*field)));
            RequestError::ConditionFailed { operation_index: op_index, current, cause }
        }
        WriteRejection::WrongField { op_index, name, problem } => {
            let target = Some(format!("field {name}"));
            RequestError::WrongValue { operation_index: Some(op_index), target, problem }
        }
        WriteRejection::ValueTooLarge { op_index, max_bytes: MAX_TXN_READ_BYTES, .. } => {
            let max = MAX_TXN_READ_BYTES as usize;
            RequestError::TransactionReadLimit { operation_index: op_index, max }
        }
        WriteRejection::ValueTooLarge { bytes, max_bytes, .. } => RequestError::TooLarge {
            limit: match max_bytes {
                MAX_TXN_RESULT_BYTES => "the transaction size limit",
                MAX_CROSS_SHARD_BYTES => "the size limit of a transaction across shards",
                _ => "--max-value-size",
            },
            max: usize::try_from(max_bytes).unwrap_or(usize::MAX),
            got: usize::try_from(bytes).unwrap_or(usize::MAX),
        },
        WriteRejection::WritesTooLarge { bytes, max_bytes } => RequestError::TransactionTooLarge {
            max: usize::try_from(max_bytes).unwrap_or(usize::MAX),
            got: usize::try_from(bytes).unwrap_or(usize::MAX),
        },
        WriteRejection::ResultsTooLarge { bytes, max_bytes } => RequestError::ResultsTooLarge {
            max: usize::try_from(max_bytes).unwrap_or(usize::MAX),
            got: usize::try_from(bytes).unwrap_or(usize::MAX),
        },
        WriteRejection::WrongValue { op_index, problem } => {
            RequestError::WrongValue { operation_index: Some(op_index), target: None, problem }
        }
        WriteRejection::Conflict => RequestError::Conflict,
        WriteRejection::Restricted(_) => RequestError::Rejected { reason: rejection.to_string() },
        WriteRejection::Session(error) => RequestError::Session(error),
        WriteRejection::Malformed { .. } => RequestError::invalid_field("request", rejection),
    }
}

/// Returns the error for a response from a Raft group that this binary cannot interpret.
fn unknown_response_error(group: String) -> RequestError {
    let reason =
        "the leader sent a response in an unknown format; it may be running a newer version of \
         Coterie"
            .to_owned();
    RequestError::NoLeader { group, reason }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use coterie_core::shard::SessionError;
    use coterie_core::shard::command::SetUpdate;
    use coterie_core::types::KeyspaceId;

    use super::*;

    #[test]
    fn undecodable_response_is_neither_a_result_nor_a_rejection() {
        let decode = |reply: &GroupReply| decode_reply(&GroupResponse::Proposed(reply.encode()));
        let session = SessionError::Unknown { sequence: 3, usable_start_ms: 7 };
        let rejection = WriteRejection::Session(session);
        assert_eq!(decode(&GroupReply::Rejected(rejection.clone())), Some(Err(rejection)));
        let written = GroupReply::Written { revision: Revision(7), results: Default::default() };
        assert_eq!(decode(&written), Some(Ok(written)));
        assert_eq!(decode_reply(&GroupResponse::Proposed(Bytes::from_static(b"?"))), None);
    }

    #[test]
    fn only_writes_that_change_a_key_have_a_version() {
        let result = |existed, created: Option<u64>| TxnOpResult {
            existed,
            created: created.map(Revision),
            ..TxnOpResult::default()
        };
        let put = result(false, Some(7));
        let deleted = result(true, None);
        let missing = result(false, None);
        let existing = result(true, Some(3));
        let changed = |checks: &[bool], results: &[&TxnOpResult]| {
            let results: Vec<_> = results.iter().copied().cloned().collect();
            has_written_any_key(checks.iter().copied(), &results)
        };
        assert!(changed(&[false], &[&put]) && changed(&[false], &[&deleted]));
        assert!(!changed(&[false], &[&missing]), "deleting a missing key");
        assert!(
            !changed(&[true, false], &[&existing, &missing]),
            "a check and a delete of a missing key"
        );
        assert!(changed(&[true, false], &[&missing, &put]));
        assert!(changed(&[false], &[]), "a cached response without results");
    }

    #[test]
    fn elements_of_all_set_updates_count_against_the_limit() {
        let add = (0..1000).map(|number| Bytes::from(format!("{number:04}"))).collect();
        let update = Action::UpdateSet(SetUpdate { add, ..SetUpdate::default() });
        let operation = TxnOp { keyspace: KeyspaceId(1), key: Key::from("k"), action: update };
        assert_eq!(check_member_count(&vec![operation.clone(); 10]), Ok(()));
        assert!(check_member_count(&vec![operation; 11]).is_err());
    }
}
