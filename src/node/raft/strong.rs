//! Requests of strong keyspaces: from keys to a command, through the partition's group, and back to
//! a receipt.

use std::collections::BTreeMap;

use std::time::Duration;

use crate::config::{Limits, ROW_BYTES_MAX};
use crate::node::context::clock::Clock;
use crate::node::context::health::Health;
use crate::node::raft::client::{Answered, GroupClient};
use crate::protocol::compatibility::ProtocolVersion;
use crate::protocol::consistency::Consistency;
use crate::protocol::group::WriteRefusal;
use crate::protocol::group::command::Operation::Write;
use crate::protocol::group::command::{Action, Command, SessionStamp, Step};
use crate::protocol::group::machine::TOLD_BYTES_MAX;
use crate::protocol::group::reply::{Reply as GroupReply, StepResult};
use crate::protocol::group::stored::Stored;
use crate::protocol::kv::{
    Guarantee, Operation, Receipt, Reply, Request, RequestError, RequestOptions,
};
use crate::protocol::message::{Ask, ListPage, ListRange, Refusal, Told};
use crate::protocol::planted::{Planted, planted};
use crate::protocol::quorum::Outcome;
use crate::protocol::reaping::expiry;
use crate::protocol::ring::Ring;
use crate::protocol::system::keyspace::Keyspace;
use crate::types::{GroupId, Key, LogIndex, Moment, NodeId, PartitionId, Record, Revision};

/// Refuses steps that take room while this node has none for them: what groups write goes into its
/// log in any case, and would use the reserve up that deletes and drops need.
pub(crate) fn check_room(
    steps: &[(Key, Action)],
    health: &Health,
    own: NodeId,
) -> Result<(), RequestError> {
    if !health.is_disk_full() || steps.iter().all(|(_, action)| action.needs_no_room()) {
        return Ok(());
    }
    let refusals = vec![(own, Refusal::DiskFull)];
    let outcome = Outcome::NotAttempted;
    Err(RequestError::QuorumFailed { required: 1, received: 0, refusals, outcome })
}

/// Bytes of keys and values that a transaction may write: it is one message between nodes.
pub(crate) const TRANSACTION_BYTES_MAX: usize = ROW_BYTES_MAX / 2;

/// Refuses a transaction whose outcome could be too large to be logged: each key that it appends to
/// counts as the largest value. An end leaves a value as large as the steps before have made it.
pub(crate) fn check_outcome(
    steps: &[(Key, Action)],
    value_bytes_max: usize,
    max: usize,
) -> Result<(), RequestError> {
    let mut outcome: BTreeMap<&Key, usize> = BTreeMap::new();
    for (key, action) in steps {
        let most = outcome.entry(key).or_default();
        if *most == 0 || !matches!(action, Action::SetEnd(_)) {
            *most = action.value_bytes_after(value_bytes_max).max(*most);
        }
    }
    let got = outcome.iter().map(|(key, value_bytes)| key.0.len() + value_bytes).sum();
    let limit = "transaction_bytes_max";
    if got > max { Err(RequestError::TooLarge { limit, max, got }) } else { Ok(()) }
}

pub(crate) struct Strong<'a> {
    pub(crate) client: &'a GroupClient,
    pub(crate) clock: &'a Clock,
    pub(crate) limits: &'a Limits,
    /// The time for a request that names none.
    pub(crate) timeout: Duration,
    pub(crate) ring: &'a Ring,
    pub(crate) keyspace: &'a Keyspace,
}

impl Strong<'_> {
    /// Serves a request for a key, or for several of one partition.
    ///
    /// # Errors
    /// Any [`RequestError`]; its outcome says what is known of the effect.
    pub(crate) async fn serve(&self, request: Request) -> Result<Reply, RequestError> {
        let Request { key, operation, options } = request;
        let (action, ttl) = match operation {
            Operation::Get { .. } | Operation::Exists => return self.read(key, &options).await,
            Operation::Transact(steps) => return self.write(steps, &options).await,
            Operation::Put { value, ttl } => (Action::Put(value), ttl),
            Operation::Delete => (Action::Delete, None),
            Operation::Increment { by } => (Action::Add(by), None),
            Operation::UpdateSet(update) => (Action::UpdateSet(update), None),
        };
        let end = ttl.map(|ttl| expiry(self.clock.time_ms(), ttl)).transpose();
        let end = end.map_err(|error| RequestError::invalid("ttl", error))?;
        let is_of_set = matches!(action, Action::UpdateSet(_));
        let ends = end.map(|end| (key.clone(), Action::SetEnd(Some(end))));
        let steps = std::iter::once((key, action)).chain(ends).collect();
        let mut reply = self.write(steps, &options).await?;
        if let Some(done) = reply.steps.last() {
            reply.count = if is_of_set { i64::from(done.elements) } else { done.count };
        }
        // One that has ended already has no end in the group's answer.
        reply.receipt.expires_at = reply.receipt.expires_at.or(end);
        Ok(reply)
    }

    /// Does all steps or none. A condition of the request is one more step, before those of its
    /// key.
    async fn write(
        &self,
        mut steps: Vec<(Key, Action)>,
        options: &RequestOptions,
    ) -> Result<Reply, RequestError> {
        options.version_seen()?;
        self.check_version(&mut steps)?;
        let is_single = steps.len() == 1;
        let is_of_one_key = steps.iter().all(|(key, _)| *key == steps[0].0);
        let (expect, session) = match &options.guarantee {
            Guarantee::Guarded { expect, session } => (expect.clone(), *session),
            _ => (None, None),
        };
        match (expect, steps.first()) {
            (None, _) => {}
            (Some(expect), Some((key, _))) if is_of_one_key => {
                steps.insert(0, (key.clone(), Action::Check(expect)));
            }
            (Some(_), _) => {
                let problem = "belongs to one key; put it into the steps";
                return Err(RequestError::invalid("condition", problem));
            }
        }
        let group = self.group_of(steps.iter().map(|(key, _)| key))?;
        let looks: Vec<bool> = steps.iter().map(|(_, action)| action.only_looks()).collect();
        let mut command = self.command(steps, session);
        match self.client.gateway.guarded() {
            Some(state) => {
                let caller = options.caller.as_deref();
                let user = state.access().identify(caller, self.client.env.wall_ms());
                command.bind(user.unwrap_or_default());
            }
            None => command.bind(""),
        }
        let ask = Ask::Propose(command.encode());
        let deadline = self.deadline(options);
        let answered = self.client.ask(group, ask, deadline, session.is_some()).await?;
        let (revision, steps) = written(group, &answered).map_err(|error| match error {
            RequestError::WrongValue { problem, .. } if is_single => {
                RequestError::WrongValue { step: None, problem }
            }
            error => error,
        })?;
        let version = Some(revision).filter(|_| has_changed(&looks, &steps));
        let end = steps.last().filter(|_| is_of_one_key).and_then(|done| done.expires_at);
        let receipt = self.receipt(group, version, Consistency::Linearizable);
        Ok(Reply { steps, receipt: Receipt { expires_at: end, ..receipt }, ..Reply::default() })
    }

    /// Refuses what members with the earlier program could not read in their logs. Changes of sets
    /// take the form that those know.
    fn check_version(&self, steps: &mut [(Key, Action)]) -> Result<(), RequestError> {
        let check = |steps: &[(Key, Action)]| {
            let since = steps.iter().map(|(_, action)| action.since()).max();
            let since = since.filter(|since| *since > ProtocolVersion::OLDEST);
            since.map_or(Ok(()), |since| self.client.gateway.check_version(since))
        };
        check(steps).or_else(|_| {
            for (_, action) in steps.iter_mut() {
                if let Action::UpdateSet(update) = action {
                    update.rewrites = true;
                }
            }
            check(steps)
        })
    }

    fn command(&self, steps: Vec<(Key, Action)>, session: Option<SessionStamp>) -> Command {
        let keyspace = self.keyspace.id;
        let step = |(key, action)| Step { keyspace, key, action };
        Command {
            // Whatever the client has seen of the key, the group's next revision is above that.
            stamp: self.clock.stamp(None),
            value_bytes_max: u32::try_from(self.limits.value_bytes_max).unwrap_or(u32::MAX),
            session,
            operation: Write(steps.into_iter().map(step).collect()),
        }
    }

    async fn read(&self, key: Key, options: &RequestOptions) -> Result<Reply, RequestError> {
        let consistency = self.consistency(options)?;
        let group = self.group_of(std::iter::once(&key))?;
        let deadline = self.deadline(options);
        let (mut record, _) = self.record(group, &key, consistency, deadline).await?;
        if record.as_ref().is_some_and(|record| self.has_just_ended(record)) {
            record = match consistency {
                Consistency::Stale { .. } => record.map(|it| Record { value: None, ..it }),
                _ if planted(Planted::EndsByReadersClock) => None,
                _ => {
                    let look = vec![(key.clone(), Action::Read)];
                    Box::pin(self.bring_time(group, look, deadline)).await?;
                    Box::pin(self.record(group, &key, consistency, deadline)).await?.0
                }
            };
        }
        let stored = record.as_ref().map(Stored::from_record).transpose();
        let stored = stored.map_err(|_| foreign(group))?;
        let receipt = self.receipt(group, stored.as_ref().map(|it| it.modified), consistency);
        let Some(stored) = stored else { return Ok(Reply { receipt, ..Reply::default() }) };
        let receipt = Receipt { expires_at: stored.expires_at, ..receipt };
        Ok(Reply { value: stored.value, is_set: stored.is_set, receipt, ..Reply::default() })
    }

    /// The record of a key, and the entry of the log at which it was read.
    async fn record(
        &self,
        group: GroupId,
        key: &Key,
        consistency: Consistency,
        deadline: Moment,
    ) -> Result<(Option<Record>, LogIndex), RequestError> {
        let ask = Ask::Read { keyspace: self.keyspace.id, key: key.clone(), consistency };
        match self.client.ask(group, ask, deadline, true).await?.told {
            Told::Read { record, applied } => Ok((record, applied)),
            _ => Err(foreign(group)),
        }
    }

    /// Whether a value has ended by this node's clock, and no command has met it since: that leaves
    /// a tombstone, which has no end. The group's revision may have come to the end before.
    fn has_just_ended(&self, record: &Record) -> bool {
        record.is_expired(self.clock.time_ms())
    }

    /// Has the group come to this node's time, by a command that does these steps, before a value
    /// that has just ended is read again. Otherwise a node whose clock is behind could read what
    /// this one has called absent.
    async fn bring_time(
        &self,
        group: GroupId,
        steps: Vec<(Key, Action)>,
        deadline: Moment,
    ) -> Result<(), RequestError> {
        let ask = Ask::Propose(self.command(steps, None).encode());
        self.client.ask(group, ask, deadline, true).await.map(drop)
    }

    /// How fresh a read must be. A context that the read could not keep to is refused.
    fn consistency(&self, options: &RequestOptions) -> Result<Consistency, RequestError> {
        let consistency = options.guarantee.consistency();
        let is_stale = matches!(consistency, Consistency::Stale { .. });
        if options.version_seen()?.is_some() && is_stale {
            let problem = "cannot be joined with a stale read, which promises its bound alone; \
                           leave one of the two out";
            return Err(RequestError::invalid("context", problem));
        }
        Ok(consistency)
    }

    /// A page of the keys that have a value, and in order those of which it is a set.
    pub(crate) async fn list(
        &self,
        partition: PartitionId,
        range: ListRange,
        options: &RequestOptions,
        deadline: Moment,
    ) -> Result<(ListPage, Vec<Key>), RequestError> {
        let group = GroupId::of(partition);
        let consistency = self.consistency(options)?;
        let range = Box::new(range);
        let (mut page, sets) = self.page(group, range.clone(), consistency, deadline).await?;
        if !page.rows.iter().any(|(_, record)| self.has_just_ended(record)) {
            return Ok((page, sets));
        }
        if let Consistency::Stale { .. } = consistency {
            page.rows.retain(|(_, record)| !self.has_just_ended(record));
            return Ok((page, sets));
        }
        self.bring_time(group, Vec::new(), deadline).await?;
        self.page(group, range, consistency, deadline).await
    }

    async fn page(
        &self,
        group: GroupId,
        range: Box<ListRange>,
        consistency: Consistency,
        deadline: Moment,
    ) -> Result<(ListPage, Vec<Key>), RequestError> {
        let ask = Ask::List { keyspace: self.keyspace.id, range, consistency };
        match self.client.ask(group, ask, deadline, true).await?.told {
            Told::Listed { page, sets } => Ok((page, sets)),
            _ => Err(foreign(group)),
        }
    }

    /// An entry of the partition's log behind which all lies that is acknowledged after this call
    /// began.
    pub(crate) async fn position(
        &self,
        partition: PartitionId,
        options: &RequestOptions,
    ) -> Result<LogIndex, RequestError> {
        let group = GroupId::of(partition);
        let deadline = self.deadline(options);
        // No key is empty, so that this reads nothing but the position.
        let key = Key::default();
        let consistency = Consistency::Linearizable;
        Ok(self.record(group, &key, consistency, deadline).await?.1)
    }

    fn deadline(&self, options: &RequestOptions) -> Moment {
        let timeout = options.timeout.unwrap_or(self.timeout);
        self.client.env.now() + timeout.min(self.limits.request_timeout_max)
    }

    fn group_of<'k>(&self, keys: impl Iterator<Item = &'k Key>) -> Result<GroupId, RequestError> {
        let mut group = None;
        for key in keys {
            let of_key = GroupId::of(self.ring.partitioning().of_tagged(key));
            let known = *group.get_or_insert(of_key);
            if known != of_key {
                let problem = format!(
                    "the keys of a transaction must lie in one partition; {key} lies in partition \
                     {of_key}, the first key in {known}. Give them one tag, as in \
                     \"cart:{{42}}:items\" and \"cart:{{42}}:total\""
                );
                return Err(RequestError::Invalid { field: "key", problem });
            }
        }
        group.ok_or_else(|| RequestError::invalid("steps", "a transaction has at least one step"))
    }

    fn receipt(
        &self,
        group: GroupId,
        revision: Option<Revision>,
        consistency: Consistency,
    ) -> Receipt {
        let factor = self.keyspace.replication.factor;
        let state = self.client.gateway.system();
        let placement = state.as_ref().and_then(|state| state.groups().get(&group));
        let replicas = placement.map_or(factor, |placement| placement.replicas.len() as u32);
        Receipt {
            version: revision.map(Into::into),
            required: replicas / 2 + 1,
            replicas,
            under_replicated: replicas < factor,
            consistency: Some(consistency.name()),
            leader: self.client.gateway.leader(group),
            ..Receipt::default()
        }
    }
}

/// The revision and the results of a write, by the group's answer.
fn written(
    group: GroupId,
    answered: &Answered,
) -> Result<(Revision, Vec<StepResult>), RequestError> {
    let unknown = || RequestError::OutcomeUnknown { group, waited_ms: answered.waited_ms };
    // An answer in a form that this node does not know tells nothing of the effect.
    let Told::Proposed(reply) = &answered.told else { return Err(unknown()) };
    match GroupReply::decode(reply).map_err(|_| unknown())? {
        GroupReply::Written { revision, results } => Ok((revision, results)),
        // The session may have ended between two attempts, of which the first may have counted.
        GroupReply::Refused(WriteRefusal::Session(_)) if answered.may_have_begun_before => {
            Err(unknown())
        }
        GroupReply::Refused(refusal) => Err(refused(refusal)),
    }
}

/// Whether any step changed its key, or left a set as it was, so that reads show the revision. A
/// delete of a key without a value does neither.
fn has_changed(looks: &[bool], results: &[StepResult]) -> bool {
    let changed = |(only_looks, result): (&bool, &StepResult)| {
        !only_looks && (result.existed || result.created.is_some())
    };
    // A repeated answer that was too large to be remembered whole has no results.
    results.is_empty() || looks.iter().zip(results).any(changed)
}

fn refused(refusal: WriteRefusal) -> RequestError {
    match refusal {
        WriteRefusal::ConditionFailed { step, current } => {
            RequestError::ConditionFailed { step, current }
        }
        WriteRefusal::ValueTooLarge { bytes, bytes_max, .. } => RequestError::TooLarge {
            limit: if bytes_max == TOLD_BYTES_MAX {
                "transaction_bytes_max"
            } else {
                "value_bytes_max"
            },
            max: usize::try_from(bytes_max).unwrap_or(usize::MAX),
            got: usize::try_from(bytes).unwrap_or(usize::MAX),
        },
        WriteRefusal::WrongValue { step, problem } => {
            RequestError::WrongValue { step: Some(step), problem }
        }
        WriteRefusal::Session(error) => RequestError::Session(error),
        other => RequestError::Invalid { field: "keyspace", problem: other.to_string() },
    }
}

/// The group answered in a way that this program does not know.
fn foreign(group: GroupId) -> RequestError {
    let reason = "its leader answers in a form that this node does not know".to_owned();
    RequestError::NoLeader { group, reason }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::protocol::group::SessionError;

    fn step(key: &str, action: Action) -> (Key, Action) {
        (Key::from(key), action)
    }

    /// A client that is told that its session is unknown begins another and sends the command anew.
    #[test]
    fn a_refused_session_says_nothing_of_an_attempt_before() {
        let told = |reply: &GroupReply| Told::Proposed(reply.encode());
        let outcome = |told: Told, may_have_begun_before: bool| {
            let answered = Answered { told, may_have_begun_before, waited_ms: 5 };
            written(GroupId(1), &answered).map_err(|error| error.outcome())
        };
        let session = SessionError::Unknown { sequence: 3 };
        let refused = GroupReply::Refused(WriteRefusal::Session(session));
        assert_eq!(outcome(told(&refused), false), Err(Outcome::Failed));
        assert_eq!(outcome(told(&refused), true), Err(Outcome::Unknown));
        let done = GroupReply::Written { revision: Revision(7), results: Vec::new() };
        assert_eq!(outcome(told(&done), true), Ok((Revision(7), Vec::new())));
        let garbled = Told::Proposed(Bytes::from_static(b"?"));
        assert_eq!(outcome(garbled, false), Err(Outcome::Unknown));
    }

    #[test]
    fn only_what_changed_a_key_has_a_version() {
        let result = |existed, created: Option<u64>| StepResult {
            existed,
            created: created.map(Revision),
            ..StepResult::default()
        };
        let put = result(false, Some(7));
        let deleted = result(true, None);
        let nothing = result(false, None);
        let held = result(true, Some(3));
        let changed = |checks: &[bool], results: &[&StepResult]| {
            has_changed(checks, &results.iter().copied().cloned().collect::<Vec<_>>())
        };
        assert!(changed(&[false], &[&put]) && changed(&[false], &[&deleted]));
        assert!(!changed(&[false], &[&nothing]), "a delete of nothing");
        assert!(!changed(&[true, false], &[&held, &nothing]), "a check beside it");
        assert!(changed(&[true, false], &[&nothing, &put]));
        assert!(changed(&[false], &[]), "a shortened answer");
    }

    #[test]
    fn appends_count_as_the_largest_value_once_for_each_key() {
        let append = |key| step(key, Action::Append(Bytes::from_static(b"x")));
        let put = |key| step(key, Action::Put(Bytes::from_static(b"12345")));
        let many_of_one: Vec<_> = (0..1000).map(|_| append("k")).collect();
        assert_eq!(check_outcome(&many_of_one, 100, 101), Ok(()));
        let puts_and_deletes = [put("a"), put("b"), step("c", Action::Delete)];
        assert_eq!(check_outcome(&puts_and_deletes, 100, 13), Ok(()));
        let end = |key| step(key, Action::SetEnd(None));
        let kept = |steps: &[_]| check_outcome(steps, 100, 12).is_ok();
        assert!(kept(&[put("a"), end("a"), put("b"), end("b")]), "as the steps before left them");
        assert!(!kept(&[step("a", Action::Read), end("a")]), "of unknown size");
        let two = [append("a"), put("a"), append("b")];
        let refused = RequestError::TooLarge { limit: "transaction_bytes_max", max: 201, got: 202 };
        assert_eq!(check_outcome(&two, 100, 201), Err(refused));
        assert_eq!(check_outcome(&two, 100, 202), Ok(()));
    }
}
