//! A reference model of the state machine, and an in-memory replica that runs the real state
//! machine. Tests compare the two.

use std::collections::BTreeSet;
use std::convert::Infallible;

use bytes::{Buf, Bytes};

use super::*;
use crate::collection::header::{CollectionHeader, CollectionType};
use crate::collection::map::MapEntry;
use crate::listing::KeyRange;
use crate::shard::apply_batch::ApplyBatch;
use crate::shard::command::{SESSION_WINDOW, SessionTag, SetUpdate};
use crate::shard::integer::Comparison;
use crate::shard::range_delete::{BatchSize, RangeBatch};
use crate::shard::rejection::SessionError;
use crate::shard::session_watermarks::MAX_START_LEAD_MS;
use crate::shard::sessions::SESSION_OVERHEAD_BYTES;
use crate::types::{ClientId, Expiry, RowData, Term};
use crate::version::lww;

/// The keyspace that the replicas in tests replicate.
pub(super) const KEYSPACE: KeyspaceId = KeyspaceId(1);

/// An in-memory store of the rows of one shard, by keyspace and key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct RowTable(pub(super) BTreeMap<(KeyspaceId, Key), RowData>);

impl RowSource for RowTable {
    type Error = Infallible;

    fn stored_value(
        &self,
        keyspace: KeyspaceId,
        key: &Key,
    ) -> Result<Option<StoredValue>, Infallible> {
        let record = self.0.get(&(keyspace, key.clone()));
        Ok(record.map(|record| StoredValue::from_record(record).unwrap()))
    }

    fn range_batch(
        &self,
        keyspace: KeyspaceId,
        keys: &KeyRange,
        size: BatchSize,
    ) -> Result<RangeBatch, Infallible> {
        let rows = self.rows().filter(|row| row.keyspace == keyspace && keys.contains(&row.key));
        let mut batch = RangeBatch::new(size);
        rows.for_each(|row| batch.add_row(row.key, StoredValue::from_record(&row.record).unwrap()));
        Ok(batch)
    }
}

impl RowTable {
    /// Merges rows like a replica does: the higher version wins.
    pub(super) fn merge(&mut self, rows: impl IntoIterator<Item = Row>) {
        for row in rows {
            let row_key = (row.keyspace, row.key);
            let merged = lww::merge_optional_records(self.0.remove(&row_key), Some(row.record));
            self.0.extend(merged.map(|record| (row_key, record)));
        }
    }

    pub(super) fn rows(&self) -> impl Iterator<Item = Row> + '_ {
        self.0.iter().map(|((keyspace, key), record)| Row {
            keyspace: *keyspace,
            key: key.clone(),
            record: record.clone(),
        })
    }

    /// Returns the members in the element rows of a set.
    pub(super) fn members(&self, id: CollectionId) -> BTreeSet<Bytes> {
        let rows = self.rows().filter(|row| row.keyspace == KeyspaceId::ELEMENTS);
        let rows = rows.filter(|row| CollectionId::of_element_key(&row.key) == Some(id));
        let entries = rows.filter_map(|row| StoredValue::from_record(&row.record).unwrap().value);
        entries.map(|entry| MapEntry::decode(entry).unwrap().member).collect()
    }

    /// Restores a state machine from the rows, as a replica does at startup.
    pub(super) fn restore_state_machine(&self, limits: SessionLimits) -> StateMachine {
        let applied = self.0.get(&(KeyspaceId::GROUP, AppliedState::row_key()));
        let applied = applied.map_or_else(AppliedState::default, |record| {
            let row = Row { record: record.clone(), ..AppliedState::default().to_row() };
            AppliedState::from_row(&row).unwrap().unwrap()
        });
        let rows = self.rows().filter(|row| row.keyspace == KeyspaceId::SESSIONS);
        let (transactions, sessions): (Vec<_>, Vec<_>) = rows.partition(TransactionTable::owns_row);
        let sessions = sessions.iter().filter_map(|row| Session::from_row(row).unwrap());
        let mut table = TransactionTable::default();
        transactions.iter().for_each(|row| table.load_row(row).unwrap());
        StateMachine::new(KEYSPACE, applied, sessions, limits).with_transactions(table)
    }
}

/// An in-memory replica for tests: the real state machine and the rows that it has written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct InMemoryReplica {
    pub(super) machine: StateMachine,
    pub(super) table: RowTable,
}

impl InMemoryReplica {
    pub(super) fn new(limits: SessionLimits) -> InMemoryReplica {
        let table = RowTable::default();
        InMemoryReplica { machine: table.restore_state_machine(limits), table }
    }

    /// Applies `entries` as one batch and stores the changed rows. Returns the reply to each entry,
    /// or `None` for an entry that is not a command.
    pub(super) fn apply_batch(&mut self, entries: &[Entry]) -> Vec<Option<CommandReply>> {
        let mut batch = ApplyBatch::default();
        let mut overlay = self.table.clone();
        let mut replies = Vec::new();
        for entry in entries {
            let applied = self.machine.apply(entry, &overlay).unwrap();
            overlay.merge(applied.rows.clone());
            batch.add_rows(applied.rows);
            replies.push(applied.reply);
        }
        self.table.merge(batch.into_rows(self.machine.applied_state().to_row()));
        replies
    }

    /// Wraps `payload` in the next log entry and applies that entry as a batch of one.
    pub(super) fn apply_payload(&mut self, payload: Payload) -> Option<CommandReply> {
        let index = self.machine.applied_state().position.index.next();
        self.apply_batch(&[Entry { term: Term(1), index, payload }]).remove(0)
    }

    pub(super) fn apply_command(&mut self, command: &Command) -> CommandReply {
        self.apply_payload(Payload::Command(command.encode())).expect("a command has a reply")
    }
}

/// The unexpired values in user keyspaces, by keyspace and key.
pub(super) type ModelValues = BTreeMap<(KeyspaceId, Key), ModelValue>;

/// A value in a user keyspace, with the revisions at which it was created and last modified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ModelValue {
    created: Revision,
    modified: Revision,
    content: ValueContent,
}

/// The content of a value: its bytes, its members if it is a set, and its expiry time. For a set,
/// the bytes are the header.
type ValueContent = (Vec<u8>, Option<BTreeSet<Bytes>>, Option<Expiry>);

impl ModelValue {
    fn is_expired(&self, now: Revision) -> bool {
        self.content.2.is_some_and(|expiry| now.0 >> Timestamp::COUNTER_BITS >= expiry.0)
    }
}

/// Returns the unexpired user values in the table.
pub(super) fn live_user_values(table: &RowTable) -> ModelValues {
    let applied = table.0.get(&(KeyspaceId::GROUP, AppliedState::row_key()));
    let now = applied.and_then(|record| Revision::from_version(record.version)).unwrap_or_default();
    let user_rows = table.rows().filter(|row| !row.keyspace.is_internal());
    let values = user_rows.filter_map(|row| {
        let stored = StoredValue::from_record(&row.record).unwrap();
        let members = stored.set_header().map(|header| table.members(header.id));
        let StoredValue { created, modified, value, expires_at, .. } = stored;
        let content = (value?.to_vec(), members, expires_at);
        Some(((row.keyspace, row.key), ModelValue { created, modified, content }))
    });
    values.filter(|(_, value)| !value.is_expired(now)).collect()
}

/// A client session in the reference model, with its cached replies.
#[derive(Clone, Debug, Default)]
struct ModelSession {
    started_ms: u64,
    last_used: Revision,
    acknowledged: u64,
    replies: BTreeMap<u64, CommandReply>,
}

/// A simple, unoptimized reimplementation of the state machine.
#[derive(Clone, Debug)]
pub(super) struct ReferenceModel {
    pub(super) values: ModelValues,
    /// The revision of each key's last change. Expiry itself is not a change: the key counts as
    /// changed at the revision of the next command that accesses it, because that command writes
    /// the tombstone.
    last_changed_at: BTreeMap<(KeyspaceId, Key), Revision>,
    /// Keys whose value has expired and has not been accessed since.
    expired_values: BTreeSet<(KeyspaceId, Key)>,
    revision: Revision,
    limits: SessionLimits,
    sessions: BTreeMap<ClientId, ModelSession>,
    /// The start times of all expired sessions.
    expired_sessions: BTreeSet<u64>,
}

impl ReferenceModel {
    pub(super) fn new(limits: SessionLimits) -> ReferenceModel {
        ReferenceModel {
            values: ModelValues::new(),
            last_changed_at: BTreeMap::new(),
            expired_values: BTreeSet::new(),
            revision: Revision(0),
            limits,
            sessions: BTreeMap::new(),
            expired_sessions: BTreeSet::new(),
        }
    }

    pub(super) fn clients_with_sessions(&self) -> Vec<ClientId> {
        self.sessions.keys().copied().collect()
    }

    pub(super) fn apply_entry(&mut self, payload: &Payload) -> Option<CommandReply> {
        let command = match payload {
            Payload::Command(bytes) => Command::decode(bytes),
            _ => {
                self.revision.0 += 1;
                return None;
            }
        };
        Some(match command {
            Ok(command) => self.apply_command(&command),
            Err(error) => {
                self.revision.0 += 1;
                CommandReply::Rejected(WriteRejection::Malformed { detail: error.to_string() })
            }
        })
    }

    fn apply_command(&mut self, command: &Command) -> CommandReply {
        self.revision = Revision((self.revision.0 + 1).max(command.timestamp.0));
        let revision = self.revision;
        let expired = self.values.iter().filter(|(_, value)| value.is_expired(revision));
        self.expired_values.extend(expired.map(|(row_key, _)| row_key.clone()));
        self.values.retain(|_, value| !value.is_expired(revision));
        if let Some(keyspace) = find_other_keyspace(&command.operation, KEYSPACE) {
            let detail = format!("the group does not replicate keyspace {}", keyspace.0);
            return CommandReply::Rejected(WriteRejection::Malformed { detail });
        }
        if let Some(reply) = command.session.and_then(|tag| self.cached_reply_or_session_error(tag))
        {
            return reply;
        }
        let reply = match &command.operation {
            Operation::Write(ops) => {
                let start_ms = command.ttl_start_ms.max(revision.wall_ms());
                let ops: Vec<TxnOp> = ops.iter().map(|op| resolve_ttl(op, start_ms)).collect();
                match self.execute_transaction(&ops, command.max_value_bytes) {
                    Ok(results) => {
                        CommandReply::Written { revision: self.reply_revision(&ops), results }
                    }
                    Err(rejection) => CommandReply::Rejected(rejection),
                }
            }
            _ => CommandReply::without_results(revision),
        };
        if let Some(tag) = command.session {
            self.cache_reply(tag, reply.clone());
        }
        match command.operation {
            Operation::ExpireSessions { idle_since, max_bytes } => {
                let bound = idle_since.0.min(revision.0);
                self.expire_sessions(|session| session.last_used.0 < bound);
                while let Some(oldest) = self.oldest_session_use().filter(|at| *at < revision)
                    && self.sessions.len() * SESSION_OVERHEAD_BYTES
                        + self.total_cached_reply_bytes()
                        > max_bytes as usize
                {
                    self.expire_sessions(|session| session.last_used == oldest);
                }
            }
            Operation::Write(_) | Operation::SetFeed { .. } => {}
            Operation::CrossShard(_) => unreachable!("the model has a single shard"),
            Operation::DeleteRange { .. } | Operation::Effects { .. } => {
                unreachable!("the model has only single-key writes")
            }
            Operation::RaiseWatermark { .. } | Operation::HoldTombstones { .. } => {
                unreachable!("the model keeps all tombstones")
            }
            Operation::SetAccess(_) | Operation::Load(_) | Operation::Open { .. } => {
                unreachable!("the model is always open")
            }
            Operation::RecordLoss => unreachable!("the model loses no rows"),
            Operation::ResetTime | Operation::RaiseRevision { .. } => {
                unreachable!("the model derives the time from the revision")
            }
        }
        reply
    }

    /// Returns the cached reply or session error for a command that must not be executed.
    fn cached_reply_or_session_error(&self, tag: SessionTag) -> Option<CommandReply> {
        let sequence = tag.sequence;
        let reject = |error| Some(CommandReply::Rejected(WriteRejection::Session(error)));
        let empty = ModelSession::default();
        let session = self.sessions.get(&tag.client);
        if let Some(session) = session.filter(|session| session.started_ms != tag.started_ms) {
            return reject(SessionError::StartChanged { started_ms: session.started_ms });
        }
        if let Some(reply) = session.and_then(|session| session.replies.get(&sequence)) {
            return Some(reply.clone());
        }
        let acknowledged = session.unwrap_or(&empty).acknowledged.max(tag.acknowledged);
        if sequence <= acknowledged {
            return reject(SessionError::Acknowledged { sequence, acknowledged });
        }
        if sequence > acknowledged + SESSION_WINDOW {
            return reject(SessionError::WindowExceeded { sequence, acknowledged });
        }
        if session.is_some() {
            return None;
        }
        let started_ms = tag.started_ms;
        let now_ms = self.revision.wall_ms();
        let earliest_ms = self.expired_sessions.last().map_or(1, |latest| latest + 1);
        let latest_ms = earliest_ms.max(now_ms + MAX_START_LEAD_MS);
        let usable_start_ms = if now_ms < earliest_ms { latest_ms } else { now_ms };
        if started_ms < earliest_ms {
            return reject(SessionError::Unknown { sequence, usable_start_ms });
        }
        if started_ms > latest_ms {
            return reject(SessionError::StartInFuture { started_ms, usable_start_ms });
        }
        None
    }

    /// Stores a reply in its session, and evicts the least recently used sessions while a session
    /// limit is exceeded.
    fn cache_reply(&mut self, tag: SessionTag, reply: CommandReply) {
        let reply = reply.truncated_to_fit(self.limits.max_reply_bytes);
        let session = self.sessions.entry(tag.client).or_default();
        session.started_ms = tag.started_ms;
        session.last_used = self.revision;
        session.acknowledged = session.acknowledged.max(tag.acknowledged);
        session.replies.insert(tag.sequence, reply);
        let acknowledged = session.acknowledged;
        session.replies.retain(|sequence, _| *sequence > acknowledged);
        while self.sessions.len() > 1
            && (self.sessions.len() > self.limits.max_sessions
                || self.total_cached_reply_bytes() > self.limits.max_replies_bytes)
        {
            let oldest = self.oldest_session_use();
            self.expire_sessions(|session| Some(session.last_used) == oldest);
        }
    }

    fn oldest_session_use(&self) -> Option<Revision> {
        self.sessions.values().map(|session| session.last_used).min()
    }

    fn total_cached_reply_bytes(&self) -> usize {
        let replies = self.sessions.values().flat_map(|session| session.replies.values());
        // The generated commands have no fingerprint, and an absent fingerprint takes one byte. A
        // cached reply omits its version byte.
        replies.map(|reply| reply.encode().len()).sum()
    }

    fn expire_sessions(&mut self, should_expire: impl Fn(&ModelSession) -> bool) {
        let expiring = self.sessions.iter().filter(|(_, session)| should_expire(session));
        self.expired_sessions.extend(expiring.map(|(_, session)| session.started_ms));
        self.sessions.retain(|_, session| !should_expire(session));
    }

    /// Executes `ops` in order, and rolls all of them back if one is rejected.
    fn execute_transaction(
        &mut self,
        ops: &[TxnOp],
        max_bytes: u32,
    ) -> Result<TxnOpResults, WriteRejection> {
        let before =
            (self.values.clone(), self.last_changed_at.clone(), self.expired_values.clone());
        let results = ops
            .iter()
            .enumerate()
            .map(|(op_index, op)| self.execute_op(op_index, op, u64::from(max_bytes)));
        let results = results.collect();
        if Result::is_err(&results) {
            (self.values, self.last_changed_at, self.expired_values) = before;
        }
        results
    }

    /// Returns the revision to report in the reply to `ops`. This is normally the current revision.
    /// The exception is a transaction whose only writes are set updates that neither add nor remove
    /// anything. Its reply reports the latest revision at which one of those sets was changed.
    fn reply_revision(&self, ops: &[TxnOp]) -> Revision {
        let row_key = |op: &TxnOp| (op.keyspace, op.key.clone());
        let has_changed =
            |op: &TxnOp| self.last_changed_at.get(&row_key(op)) == Some(&self.revision);
        let sets = ops.iter().filter(|op| matches!(op.action, Action::UpdateSet(_)));
        let set_revisions =
            sets.filter_map(|op| self.values.get(&row_key(op))).map(|set| set.modified);
        set_revisions.max().filter(|_| !ops.iter().any(has_changed)).unwrap_or(self.revision)
    }

    fn execute_op(
        &mut self,
        op_index: usize,
        op: &TxnOp,
        max_bytes: u64,
    ) -> Result<TxnOpResult, WriteRejection> {
        let row_key = (op.keyspace, op.key.clone());
        let current = self.values.get(&row_key).cloned();
        let changed = self.last_changed_at.get(&row_key).copied().unwrap_or_default();
        let is_allowed = match &op.action {
            Action::Check(expect) => condition_holds(expect, current.as_ref(), changed),
            // The generated numbers are small, so the sum cannot overflow.
            Action::BoundedAdd { by, bounds } => integer_value(current.as_ref()).map(|number| {
                let allowed = bounds.min.unwrap_or(i64::MIN)..=bounds.max.unwrap_or(i64::MAX);
                allowed.contains(&(number + by))
            }),
            _ => Ok(true),
        };
        if !is_allowed.map_err(|problem| WriteRejection::WrongValue { op_index, problem })? {
            let current = current.map(|ModelValue { created, modified, content }| {
                let (bytes, members, expires_at) = content;
                let kind = value_kind(members.is_some());
                StoredValue { created, modified, value: Some(bytes.into()), kind, expires_at }
            });
            return Err(WriteRejection::ConditionFailed { op_index, current });
        }
        let content = current.as_ref().map(|value| value.content.clone());
        let new_id = CollectionId::from_parts(self.revision.0, op_index as u64);
        let (after, count, elements) = action_outcome(&op.action, content.clone(), new_id)
            .map_err(|problem| WriteRejection::WrongValue { op_index, problem })?;
        let is_read_only = matches!(op.action, Action::Check(_) | Action::Read);
        let bytes = after.as_ref().map_or(0, |(bytes, ..)| bytes.len() as u64);
        let is_unlimited = matches!(op.action, Action::SetExpiry(_) | Action::UpdateSet(_));
        if bytes > max_bytes && !is_read_only && !is_unlimited {
            return Err(WriteRejection::ValueTooLarge { op_index, bytes, max_bytes });
        }
        let is_unchanged_set = matches!(op.action, Action::UpdateSet(_)) && count == 0;
        let is_unchanged = is_read_only || is_unchanged_set;
        if !is_unchanged {
            self.values.remove(&row_key);
            let created = current.as_ref().map_or(self.revision, |value| value.created);
            let modified = self.revision;
            let value = after.map(|content| ModelValue { created, modified, content });
            let value = value.filter(|value| !value.is_expired(modified));
            self.values.extend(value.map(|value| (row_key.clone(), value)));
        }
        let returns_value =
            matches!(op.action, Action::GetAndSet(_) | Action::GetAndDelete | Action::Read);
        let after = self.values.get(&row_key);
        let has_changed = !is_unchanged && (current.is_some() || after.is_some());
        if self.expired_values.remove(&row_key) || has_changed {
            self.last_changed_at.insert(row_key, self.revision);
        }
        let reported = if returns_value { current.as_ref() } else { after };
        Ok(TxnOpResult {
            fields: Box::default(),
            existed: current.is_some(),
            created: after.map(|value| value.created),
            value_bytes: after.map_or(0, |value| value.content.0.len() as u64),
            previous: content.filter(|_| returns_value).map(|(bytes, ..)| bytes.into()),
            kind: value_kind(reported.is_some_and(|value| value.content.1.is_some())),
            count,
            elements,
            expires_at: after.and_then(|value| value.content.2),
        })
    }
}

fn value_kind(is_set: bool) -> ValueKind {
    if is_set { ValueKind::Collection } else { ValueKind::String }
}

/// Replaces a TTL that counts from `start_ms` with the equivalent expiry time.
fn resolve_ttl(op: &TxnOp, start_ms: u64) -> TxnOp {
    let Action::SetTtl(ttl_ms) = op.action else { return op.clone() };
    TxnOp { action: Action::SetExpiry(Some(Expiry(start_ms + ttl_ms))), ..op.clone() }
}

/// Computes the effect of `action` on a key, assuming that the action's condition holds. Returns
/// the key's new content, followed by the values of the `count` and `elements` fields of the
/// `TxnOpResult`. A new set gets the ID `new_id`.
fn action_outcome(
    action: &Action,
    current: Option<ValueContent>,
    new_id: CollectionId,
) -> Result<(Option<ValueContent>, i64, u32), ValueError> {
    let is_set = current.as_ref().is_some_and(|(_, members, _)| members.is_some());
    let expiry = current.as_ref().and_then(|(.., expiry)| *expiry);
    let bytes = current.as_ref().map(|(bytes, ..)| bytes.clone());
    let content = match action {
        Action::Append(_) | Action::GetAndSet(_) | Action::GetAndDelete | Action::Add(_)
            if is_set =>
        {
            return Err(ValueError::IsCollection);
        }
        Action::Put(value) | Action::GetAndSet(value) => Some((value.to_vec(), None, None)),
        Action::Replace(value) => Some((value.to_vec(), None, expiry)),
        Action::Delete | Action::GetAndDelete => None,
        Action::Append(suffix) => {
            Some(([bytes.unwrap_or_default(), suffix.to_vec()].concat(), None, expiry))
        }
        Action::Check(_) | Action::Read => current,
        Action::SetExpiry(expiry) => current.map(|(bytes, members, _)| (bytes, members, *expiry)),
        Action::UpdateHash(_) => unreachable!("the model has no hashes"),
        Action::SetTtl(_) => unreachable!("TTLs are resolved to expiry times first"),
        Action::Add(delta) | Action::BoundedAdd { by: delta, .. } => {
            let digits = bytes.map_or("0".to_owned(), |raw| String::from_utf8(raw).unwrap());
            let number: i64 = digits.parse().map_err(|_| ValueError::NotAnInteger)?;
            let sum = number.checked_add(*delta).ok_or(ValueError::Overflow)?;
            return Ok((Some((sum.to_string().into_bytes(), None, expiry)), sum, 0));
        }
        Action::UpdateSet(_) if bytes.is_some() && !is_set => return Err(ValueError::NotASet),
        Action::UpdateSet(update) => return Ok(set_outcome(update, current, new_id)),
    };
    Ok((content, 0, 0))
}

/// Like [`action_outcome`], for an update of a set or of a missing key.
fn set_outcome(
    update: &SetUpdate,
    current: Option<ValueContent>,
    new_id: CollectionId,
) -> (Option<ValueContent>, i64, u32) {
    let (bytes, members, expiry) = current.unwrap_or_default();
    let before = members.unwrap_or_default();
    let after = &(&before - &update.remove) | &update.add;
    let added = after.difference(&before).count() as u64;
    let removed = before.difference(&after).count() as u64;
    let mut header = CollectionHeader::decode(bytes.into(), None).unwrap_or_else(|| {
        let state = [update.seed.to_le_bytes(), [0; 16]].concat().into();
        CollectionHeader { state, ..CollectionHeader::with_id(CollectionType::Set, new_id) }
    });
    let seed = header.state.get_u128_le().to_le_bytes();
    let insertions = (header.state.get_u64_le() + added).to_le_bytes();
    let removals = (header.state.get_u64_le() + removed).to_le_bytes();
    header.state = [&seed[..], &insertions[..], &removals[..]].concat().into();
    header.len = after.len() as u64;
    let content = (header.to_value().bytes.to_vec(), Some(after), expiry);
    ((header.len > 0).then_some(content), (added + removed) as i64, header.len as u32)
}

fn integer_value(value: Option<&ModelValue>) -> Result<i64, ValueError> {
    match value.map(|value| &value.content) {
        None => Ok(0),
        Some((_, Some(_), _)) => Err(ValueError::IsCollection),
        Some((bytes, ..)) => {
            String::from_utf8_lossy(bytes).parse().map_err(|_| ValueError::NotAnInteger)
        }
    }
}

fn condition_holds(
    expect: &Precondition,
    value: Option<&ModelValue>,
    changed: Revision,
) -> Result<bool, ValueError> {
    Ok(match expect {
        Precondition::Compare(comparison, number) => {
            let order = integer_value(value)?.cmp(number);
            match comparison {
                Comparison::LessThan => order.is_lt(),
                Comparison::AtMost => order.is_le(),
                Comparison::GreaterThan => order.is_gt(),
                Comparison::AtLeast => order.is_ge(),
            }
        }
        Precondition::Field(_) => unreachable!("the model has no hashes"),
        Precondition::Absent => value.is_none(),
        Precondition::UnmodifiedSince(revision) => changed <= *revision,
        Precondition::Present => value.is_some(),
        Precondition::Revision(revision) => value.is_some_and(|value| value.modified == *revision),
        Precondition::Value(_) if value.is_some_and(|value| value.content.1.is_some()) => {
            return Err(ValueError::IsCollection);
        }
        Precondition::Value(bytes) => value.is_some_and(|value| value.content.0 == *bytes),
    })
}
