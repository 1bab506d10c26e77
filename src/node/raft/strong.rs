//! Coordinates requests in strong (Raft-replicated) keyspaces. Builds a command or a read, sends it
//! to the partition's Raft group, and converts the group's response into the reply to the client.

use std::collections::BTreeMap;
use std::time::Duration;

use coterie_core::compatibility::ProtocolVersion;
use coterie_core::consistency::Consistency;
use coterie_core::group::WriteRejection;
use coterie_core::group::command::Operation::Write;
use coterie_core::group::command::{Action, Command, SessionTag, TxnOp};
use coterie_core::group::machine::MAX_TXN_RESULT_BYTES;
use coterie_core::group::reply::{CommandReply as GroupReply, TxnOpResult};
use coterie_core::group::stored::StoredValue;
use coterie_core::kv::{
    Guarantee, Operation, Receipt, Reply, Request, RequestError, RequestOptions,
};
use coterie_core::message::{GroupRequest, GroupResponse, ListPage, ListRange, ReplicaRejection};
use coterie_core::plant;
use coterie_core::quorum::Outcome;
use coterie_core::ring::Ring;
use coterie_core::system::keyspace::Keyspace;
use coterie_core::ttl::expiry_from_ttl;
use coterie_core::types::MAX_ROW_BYTES;
use coterie_core::types::{GroupId, Key, LogIndex, Moment, NodeId, PartitionId, Record, Revision};

use crate::config::Limits;
use crate::context::clock::Clock;
use crate::context::health::NodeHealth;
use crate::raft::client::{GroupCallResult, GroupClient};

/// Rejects operations that need disk space if this node's disk is full.
///
/// The check must happen before the operations are proposed, because an entry cannot be rejected
/// once it is committed. Its rows are written to the WAL regardless, and would use up the disk
/// space that is reserved for deleting keys and dropping keyspaces.
pub(crate) fn check_disk_space(
    operations: &[(Key, Action)],
    health: &NodeHealth,
    local_id: NodeId,
) -> Result<(), RequestError> {
    if !health.is_disk_full()
        || operations.iter().all(|(_, action)| action.is_allowed_on_full_disk())
    {
        return Ok(());
    }
    let rejections = vec![(local_id, ReplicaRejection::DiskFull)];
    let outcome = Outcome::NotAttempted;
    Err(RequestError::quorum_failed(1, 0, rejections, outcome))
}

/// Maximum size of the keys and values that one transaction may write. They must fit into a single
/// message between nodes.
pub(crate) const MAX_TRANSACTION_BYTES: usize = MAX_ROW_BYTES / 2;

/// Rejects a transaction whose resulting rows could exceed `max` bytes and therefore be too large
/// for one WAL record.
///
/// The result of an append is not known in advance, so it is assumed to have the maximum value
/// size. An operation that only sets an expiry does not change the value, so the size estimated
/// from earlier operations on the same key still applies.
pub(crate) fn check_result_size(
    operations: &[(Key, Action)],
    max_value_bytes: usize,
    max: usize,
) -> Result<(), RequestError> {
    let mut sizes: BTreeMap<&Key, usize> = BTreeMap::new();
    for (key, action) in operations {
        let max_size = sizes.entry(key).or_default();
        if *max_size == 0 || !matches!(action, Action::SetExpiry(_)) {
            *max_size = action.max_result_bytes(max_value_bytes).max(*max_size);
        }
    }
    let size = sizes.iter().map(|(key, value_bytes)| key.0.len() + value_bytes).sum();
    let limit = "the transaction size limit";
    if size > max { Err(RequestError::TooLarge { limit, max, got: size }) } else { Ok(()) }
}

/// Serves requests in one strong keyspace.
pub(crate) struct StrongKeyspaceCoordinator<'a> {
    pub(crate) client: &'a GroupClient,
    pub(crate) clock: &'a Clock,
    pub(crate) limits: &'a Limits,
    /// The timeout for requests that do not specify one.
    pub(crate) timeout: Duration,
    pub(crate) ring: &'a Ring,
    pub(crate) keyspace: &'a Keyspace,
}

impl StrongKeyspaceCoordinator<'_> {
    /// Serves a request for one key, or for several keys in the same partition.
    ///
    /// # Errors
    /// Any [`RequestError`]. The error's outcome indicates whether the request may have taken
    /// effect.
    pub(crate) async fn serve(&self, request: Request) -> Result<Reply, RequestError> {
        let Request { key, operation, options } = request;
        let (action, ttl) = match operation {
            Operation::Get { .. } | Operation::Exists => return self.read(key, &options).await,
            Operation::Transact(operations) => return self.write(operations, &options).await,
            Operation::Put { value, ttl } => (Action::Put(value), ttl),
            Operation::Delete => (Action::Delete, None),
            Operation::Increment { by } => (Action::Add(by), None),
            Operation::UpdateSet(update) => (Action::UpdateSet(update), None),
        };
        let expires_at =
            ttl.map(|ttl| expiry_from_ttl(self.clock.corrected_wall_ms(), ttl)).transpose();
        let expires_at = expires_at.map_err(|error| RequestError::invalid_field("ttl", error))?;
        let is_set_update = matches!(action, Action::UpdateSet(_));
        let set_expiry =
            expires_at.map(|expires_at| (key.clone(), Action::SetExpiry(Some(expires_at))));
        let operations = std::iter::once((key, action)).chain(set_expiry).collect();
        let mut reply = self.write(operations, &options).await?;
        if let Some(result) = reply.results.last() {
            reply.count = if is_set_update { i64::from(result.elements) } else { result.count };
        }
        // If the TTL was so short that the value expired as it was written, the Raft group reports
        // no expiry time. Report the requested expiry time in that case.
        reply.receipt.expires_at = reply.receipt.expires_at.or(expires_at);
        Ok(reply)
    }

    /// Applies all operations atomically. If the request options contain a condition, it is
    /// inserted as a check before the first operation.
    async fn write(
        &self,
        mut operations: Vec<(Key, Action)>,
        options: &RequestOptions,
    ) -> Result<Reply, RequestError> {
        options.last_seen_version()?;
        self.check_protocol_version(&operations)?;
        let is_single = operations.len() == 1;
        let is_single_key = operations.iter().all(|(key, _)| *key == operations[0].0);
        let (expect, session) = match &options.guarantee {
            Guarantee::StrongWrite { expect, session } => (expect.clone(), *session),
            _ => (None, None),
        };
        match (expect, operations.first()) {
            (None, _) => {}
            (Some(expect), Some((key, _))) if is_single_key => {
                operations.insert(0, (key.clone(), Action::Check(expect)));
            }
            (Some(_), _) => {
                let problem = "a request-level condition applies to a single key; add it to the \
                     transaction's operations instead";
                return Err(RequestError::invalid_field("condition", problem));
            }
        }
        let group = self.group_for_keys(operations.iter().map(|(key, _)| key))?;
        let read_only: Vec<bool> =
            operations.iter().map(|(_, action)| action.is_read_only()).collect();
        let mut command = self.build_write_command(operations, session);
        // Bind the session to the user, so that no other user can use it.
        match self.client.gateway.system_state_if_auth_enabled() {
            Some(state) => {
                let caller = options.caller.as_deref();
                let user = state.access().authenticate(caller, self.client.env.wall_ms());
                command.set_fingerprint(user.unwrap_or_default());
            }
            None => command.set_fingerprint(""),
        }
        let group_request = GroupRequest::Propose(command.encode());
        let deadline = self.request_deadline(options);
        let call_result =
            self.client.send(group, group_request, deadline, session.is_some()).await?;
        let (revision, operations) =
            decode_write_result(group, &call_result).map_err(|error| match error {
                RequestError::WrongValue { problem, .. } if is_single => {
                    RequestError::WrongValue { operation_index: None, problem }
                }
                error => error,
            })?;
        let version = Some(revision).filter(|_| has_written_any_key(&read_only, &operations));
        let expires_at =
            operations.last().filter(|_| is_single_key).and_then(|result| result.expires_at);
        let receipt = self.build_receipt(group, version, Consistency::Linearizable);
        Ok(Reply {
            results: operations,
            receipt: Receipt { expires_at, ..receipt },
            ..Reply::default()
        })
    }

    /// Rejects operations that need a newer protocol version than the cluster has activated,
    /// because some members would be unable to decode them.
    fn check_protocol_version(&self, operations: &[(Key, Action)]) -> Result<(), RequestError> {
        let required = operations.iter().map(|(_, action)| action.min_protocol_version()).max();
        let required = required.filter(|required| *required > ProtocolVersion::OLDEST);
        required.map_or(Ok(()), |required| self.client.gateway.check_protocol_version(required))
    }

    fn build_write_command(
        &self,
        operations: Vec<(Key, Action)>,
        session: Option<SessionTag>,
    ) -> Command {
        let keyspace = self.keyspace.id;
        let to_operation = |(key, action)| TxnOp { keyspace, key, action };
        Command {
            // A write must be ordered after everything that the client has seen. In a strong
            // keyspace, the Raft log provides that order, so the timestamp does not need to exceed
            // the client's causal context.
            timestamp: self.clock.next_timestamp(None),
            max_value_bytes: u32::try_from(self.limits.max_value_bytes).unwrap_or(u32::MAX),
            session,
            operation: Write(operations.into_iter().map(to_operation).collect()),
        }
    }

    async fn read(&self, key: Key, options: &RequestOptions) -> Result<Reply, RequestError> {
        let consistency = self.requested_read_consistency(options)?;
        let group = self.group_for_keys(std::iter::once(&key))?;
        let deadline = self.request_deadline(options);
        let (mut record, _) = self.read_record(group, &key, consistency, deadline).await?;
        // The value has expired by this node's clock, but perhaps not by the Raft group's logical
        // clock. A stale read can simply report it as absent. Any other read must first commit the
        // expiry through the group, and then read again.
        let is_expired = record.as_ref().is_some_and(|record| self.is_expired_locally(record));
        plant!(
            ExpiryByReaderClock if is_expired && !matches!(consistency, Consistency::Stale { .. }),
            let is_expired = {
                record = None;
                false
            }
        );
        if is_expired {
            record = match consistency {
                Consistency::Stale { .. } => {
                    record.map(|stored_row| Record { value: None, ..stored_row })
                }
                _ => {
                    let read = vec![(key.clone(), Action::Read)];
                    Box::pin(self.advance_group_clock(group, read, deadline)).await?;
                    Box::pin(self.read_record(group, &key, consistency, deadline)).await?.0
                }
            };
        }
        let stored = record.as_ref().map(StoredValue::from_record).transpose();
        let stored = stored.map_err(|_| unknown_response_error(group))?;
        let receipt = self.build_receipt(
            group,
            stored.as_ref().map(|stored_row| stored_row.modified),
            consistency,
        );
        let Some(stored) = stored else { return Ok(Reply { receipt, ..Reply::default() }) };
        let receipt = Receipt { expires_at: stored.expires_at, ..receipt };
        Ok(Reply { value: stored.value, is_set: stored.is_set, receipt, ..Reply::default() })
    }

    /// Reads the record of a key. Also returns the applied index at which it was read.
    async fn read_record(
        &self,
        group: GroupId,
        key: &Key,
        consistency: Consistency,
        deadline: Moment,
    ) -> Result<(Option<Record>, LogIndex), RequestError> {
        let group_request =
            GroupRequest::Read { keyspace: self.keyspace.id, key: key.clone(), consistency };
        match self.client.send(group, group_request, deadline, true).await?.response {
            GroupResponse::Read { record, applied } => Ok((record, applied)),
            _ => Err(unknown_response_error(group)),
        }
    }

    /// Returns whether a value has expired by this node's clock but has not been replaced with a
    /// tombstone yet. The Raft group's logical clock may not have reached the expiry time.
    fn is_expired_locally(&self, record: &Record) -> bool {
        record.is_expired(self.clock.corrected_wall_ms())
    }

    /// Advances the Raft group's logical clock to this node's time, by committing a command that
    /// contains `operations`.
    ///
    /// This must happen before an expired value is reported as absent. Otherwise a later read
    /// through a node with a slower clock could still return the value.
    async fn advance_group_clock(
        &self,
        group: GroupId,
        operations: Vec<(Key, Action)>,
        deadline: Moment,
    ) -> Result<(), RequestError> {
        let group_request =
            GroupRequest::Propose(self.build_write_command(operations, None).encode());
        self.client.send(group, group_request, deadline, true).await.map(drop)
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

    /// Lists one page of a partition's keys, including only keys that have a value. Also returns a
    /// sorted list of the page's keys that hold a set.
    pub(crate) async fn list(
        &self,
        partition: PartitionId,
        range: ListRange,
        options: &RequestOptions,
        deadline: Moment,
    ) -> Result<(ListPage, Vec<Key>), RequestError> {
        let group = GroupId::from_partition(partition);
        let consistency = self.requested_read_consistency(options)?;
        let range = Box::new(range);
        let (mut page, sets) = self.read_page(group, range.clone(), consistency, deadline).await?;
        if !page.rows.iter().any(|(_, record)| self.is_expired_locally(record)) {
            return Ok((page, sets));
        }
        if let Consistency::Stale { .. } = consistency {
            page.rows.retain(|(_, record)| !self.is_expired_locally(record));
            return Ok((page, sets));
        }
        self.advance_group_clock(group, Vec::new(), deadline).await?;
        self.read_page(group, range, consistency, deadline).await
    }

    async fn read_page(
        &self,
        group: GroupId,
        range: Box<ListRange>,
        consistency: Consistency,
        deadline: Moment,
    ) -> Result<(ListPage, Vec<Key>), RequestError> {
        let group_request = GroupRequest::List { keyspace: self.keyspace.id, range, consistency };
        match self.client.send(group, group_request, deadline, true).await?.response {
            GroupResponse::Listed { page, sets } => Ok((page, sets)),
            _ => Err(unknown_response_error(group)),
        }
    }

    /// Returns the current position in the Raft log of a partition.
    ///
    /// The returned index divides the writes. A write that was acknowledged before this method was
    /// called has at most that index. A write that starts after this method has returned has a
    /// higher index.
    pub(crate) async fn current_log_position(
        &self,
        partition: PartitionId,
        options: &RequestOptions,
    ) -> Result<LogIndex, RequestError> {
        let group = GroupId::from_partition(partition);
        let deadline = self.request_deadline(options);
        // Read the empty key, which never has a value. Only the applied log index in the response
        // is needed.
        let key = Key::default();
        let consistency = Consistency::Linearizable;
        Ok(self.read_record(group, &key, consistency, deadline).await?.1)
    }

    fn request_deadline(&self, options: &RequestOptions) -> Moment {
        let timeout = options.timeout.unwrap_or(self.timeout);
        self.client.env.now() + timeout.min(self.limits.max_request_timeout)
    }

    /// Returns the group that serves all of `keys`. Fails if they span partitions.
    fn group_for_keys<'k>(
        &self,
        keys: impl Iterator<Item = &'k Key>,
    ) -> Result<GroupId, RequestError> {
        let mut group = None;
        for key in keys {
            let key_group =
                GroupId::from_partition(self.ring.partitioning().partition_for_tagged_key(key));
            let first_group = *group.get_or_insert(key_group);
            if first_group != key_group {
                let problem = format!(
                    "all keys of a transaction must be in the same partition, but {key} is in \
                     partition {key_group} and the first key is in partition {first_group}; give them a \
                     common hash tag, as in \"cart:{{42}}:items\" and \"cart:{{42}}:total\""
                );
                return Err(RequestError::Invalid { field: "key", problem });
            }
        }
        let problem = "a transaction needs at least one operation";
        group.ok_or_else(|| RequestError::invalid_field("operations", problem))
    }

    fn build_receipt(
        &self,
        group: GroupId,
        revision: Option<Revision>,
        consistency: Consistency,
    ) -> Receipt {
        let factor = self.keyspace.replication.factor;
        let state = self.client.gateway.durable_system_state();
        let placement = state.as_ref().and_then(|state| state.groups().get(&group));
        let replicas = placement.map_or(factor, |placement| placement.replicas.len() as u32);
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

/// Decodes the group's response to a write into its revision and results.
fn decode_write_result(
    group: GroupId,
    call_result: &GroupCallResult,
) -> Result<(Revision, Vec<TxnOpResult>), RequestError> {
    let unknown = || RequestError::OutcomeUnknown { group, waited_ms: call_result.waited_ms };
    // If this node cannot decode the response, it cannot know whether the write took effect, so the
    // outcome is unknown.
    let GroupResponse::Proposed(reply) = &call_result.response else { return Err(unknown()) };
    match GroupReply::decode(reply).map_err(|_| unknown())? {
        GroupReply::Written { revision, results } => Ok((revision, results)),
        // The group rejected the client's session, but an earlier attempt of this write may have
        // been applied before the session expired. The outcome is therefore unknown.
        GroupReply::Rejected(WriteRejection::Session(_))
            if call_result.earlier_attempt_in_doubt =>
        {
            Err(unknown())
        }
        GroupReply::Rejected(rejection) => Err(to_request_error(rejection)),
    }
}

/// Returns whether any operation of a transaction wrote its key. If so, the transaction's revision
/// is the new version of that key.
///
/// A set update counts as a write even if it changes no element. Deleting a key that does not exist
/// does not count.
fn has_written_any_key(read_only: &[bool], results: &[TxnOpResult]) -> bool {
    let changed = |(is_read_only, result): (&bool, &TxnOpResult)| {
        !is_read_only && (result.existed || result.created.is_some())
    };
    // Empty results mean that this write was a retry, and the original results were too large for
    // the session to cache. Assume that the write changed a key.
    results.is_empty() || read_only.iter().zip(results).any(changed)
}

fn to_request_error(rejection: WriteRejection) -> RequestError {
    match rejection {
        WriteRejection::ConditionFailed { op_index, current } => {
            RequestError::ConditionFailed { operation_index: op_index, current }
        }
        WriteRejection::ValueTooLarge { bytes, max_bytes, .. } => RequestError::TooLarge {
            limit: if max_bytes == MAX_TXN_RESULT_BYTES {
                "the transaction size limit"
            } else {
                "--max-value-size"
            },
            max: usize::try_from(max_bytes).unwrap_or(usize::MAX),
            got: usize::try_from(bytes).unwrap_or(usize::MAX),
        },
        WriteRejection::WrongValue { op_index, problem } => {
            RequestError::WrongValue { operation_index: Some(op_index), problem }
        }
        WriteRejection::Session(error) => RequestError::Session(error),
        WriteRejection::KeyspaceDropped { .. } => {
            RequestError::invalid_field("keyspace", rejection)
        }
        WriteRejection::Malformed { .. } => RequestError::invalid_field("request", rejection),
    }
}

/// Returns the error for a response from a Raft group that this binary cannot interpret.
fn unknown_response_error(group: GroupId) -> RequestError {
    let reason =
        "the leader sent a response in an unknown format; it may be running a newer version of \
         Coterie"
            .to_owned();
    RequestError::NoLeader { group, reason }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use coterie_core::group::SessionError;

    use super::*;

    fn keyed_action(key: &str, action: Action) -> (Key, Action) {
        (Key::from(key), action)
    }

    /// If an earlier attempt of a write may have been applied, a session rejection must be reported
    /// as an unknown outcome. If it were reported as a definite failure, the client would open a
    /// new session and resend the write. The write could then be applied twice.
    #[test]
    fn session_error_after_retry_has_unknown_outcome() {
        let proposed = |reply: &GroupReply| GroupResponse::Proposed(reply.encode());
        let outcome = |response: GroupResponse, earlier_attempt_in_doubt: bool| {
            let call_result = GroupCallResult { response, earlier_attempt_in_doubt, waited_ms: 5 };
            decode_write_result(GroupId(1), &call_result).map_err(|error| error.outcome())
        };
        let session = SessionError::Unknown { sequence: 3 };
        let rejected = GroupReply::Rejected(WriteRejection::Session(session));
        assert_eq!(outcome(proposed(&rejected), false), Err(Outcome::Failed));
        assert_eq!(outcome(proposed(&rejected), true), Err(Outcome::Unknown));
        let result = GroupReply::Written { revision: Revision(7), results: Vec::new() };
        assert_eq!(outcome(proposed(&result), true), Ok((Revision(7), Vec::new())));
        let garbled = GroupResponse::Proposed(Bytes::from_static(b"?"));
        assert_eq!(outcome(garbled, false), Err(Outcome::Unknown));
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
            has_written_any_key(checks, &results.iter().copied().cloned().collect::<Vec<_>>())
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
    fn result_size_check_counts_each_appended_key_once_at_max_value_size() {
        let append = |key| keyed_action(key, Action::Append(Bytes::from_static(b"x")));
        let put = |key| keyed_action(key, Action::Put(Bytes::from_static(b"12345")));
        let same_key: Vec<_> = (0..1000).map(|_| append("k")).collect();
        assert_eq!(check_result_size(&same_key, 100, 101), Ok(()));
        let puts_and_deletes = [put("a"), put("b"), keyed_action("c", Action::Delete)];
        assert_eq!(check_result_size(&puts_and_deletes, 100, 13), Ok(()));
        let set_expiry = |key| keyed_action(key, Action::SetExpiry(None));
        let fits = |operations: &[_]| check_result_size(operations, 100, 12).is_ok();
        assert!(
            fits(&[put("a"), set_expiry("a"), put("b"), set_expiry("b")]),
            "an expiry keeps the size of the preceding put"
        );
        assert!(
            !fits(&[keyed_action("a", Action::Read), set_expiry("a")]),
            "an expiry on a value of unknown size"
        );
        let two = [append("a"), put("a"), append("b")];
        let rejected =
            RequestError::TooLarge { limit: "the transaction size limit", max: 201, got: 202 };
        assert_eq!(check_result_size(&two, 100, 201), Err(rejected));
        assert_eq!(check_result_size(&two, 100, 202), Ok(()));
    }
}
