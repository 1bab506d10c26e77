//! Simulated clients of a strong keyspace.
//!
//! They remember the values they read and use them in conditional writes. They retry commands with
//! an unknown outcome, and sometimes also resend commands that already succeeded.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::kv::{IntegerBounds, Operation};
use coterie_core::shard::command::{Action, Precondition, SessionTag, SetUpdate};
use coterie_core::time::ttl::Ttl;
use coterie_core::types::consistency::Consistency;
use coterie_core::types::{ClientId, Expiry, Key, Moment};
use coterie_test_support::linearizability::appends;
use coterie_test_support::rng::SimRng;

use super::history::{AttemptResult, CommandOutcome, StrongHistory, StrongRequest};
use super::keys::{CommandTarget, KeyCounts, keyspace_of};
use crate::cluster::{RESPONSE_TIMEOUT, Session, SimCluster};
use crate::requests::{NodeClient, RequestOptions};

/// Maximum number of attempts per command.
const MAX_ATTEMPTS: usize = 6;

/// How long a client waits before a deliberately late retry.
const LATE_RETRY_DELAY: Duration = Duration::from_secs(2);

/// Parameters of the strong-keyspace workload.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StrongWorkload {
    pub(crate) clients: usize,
    pub(crate) commands_per_client: usize,
    pub(crate) keys: KeyCounts,
    pub(crate) max_think_ms: u64,
    /// The fraction of writes that use a client session to deduplicate their retries, in
    /// thousandths.
    pub(crate) sessions_per_mille: u64,
    pub(crate) idle: Option<IdlePeriods>,
}

/// Recurring periods in which no client starts a command, so that all Raft groups become quiet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct IdlePeriods {
    busy_ms: u64,
    idle_ms: u64,
}

impl IdlePeriods {
    /// Randomly decides whether a run has idle periods, and returns them if so.
    pub(crate) fn random(rng: &SimRng) -> Option<IdlePeriods> {
        let mut rng = rng.fork("idle periods");
        let busy_ms = rng.pick(&[2000, 4000]);
        let idle_ms = rng.pick(&[1500, 2500, 4000]);
        rng.chance(500).then_some(IdlePeriods { busy_ms, idle_ms })
    }

    /// Returns how long `busy_ms` of work takes if it is interrupted by the idle periods.
    pub(crate) fn stretch(self, busy_ms: u64) -> u64 {
        busy_ms * (self.busy_ms + self.idle_ms) / self.busy_ms
    }

    /// Returns the remainder of the idle period at `now`, which is zero while clients are busy.
    fn remaining_at(self, now: Moment) -> Duration {
        let period_ms = self.busy_ms + self.idle_ms;
        let offset_ms = now.0 / 1000 % period_ms;
        Duration::from_millis(if offset_ms < self.busy_ms { 0 } else { period_ms - offset_ms })
    }
}

/// A simulated client of the strong keyspace.
pub(crate) struct StrongClient {
    pub(crate) number: usize,
    pub(crate) cluster: Arc<SimCluster>,
    pub(crate) history: Arc<StrongHistory>,
    pub(crate) rng: SimRng,
    pub(crate) workload: StrongWorkload,
    /// The client's current session. One session is used for all keys, even though they belong to
    /// different Raft groups.
    pub(crate) session: Option<ClientSession>,
    pub(crate) last_seen_values: BTreeMap<Key, Option<Bytes>>,
}

/// The client-side state of a session, which lets the server deduplicate retried commands.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClientSession {
    client: ClientId,
    started_ms: u64,
    next_sequence: u64,
}

impl StrongClient {
    /// Runs the client's commands.
    pub(crate) async fn run(mut self) {
        let targets = self.workload.keys.all_command_targets();
        for count in 0..self.workload.commands_per_client {
            let think = self.rng.between(0, self.workload.max_think_ms);
            self.cluster.scheduler.sleep(Duration::from_millis(think)).await;
            if let Some(idle) = self.workload.idle {
                let scheduler = &self.cluster.scheduler;
                scheduler.sleep(idle.remaining_at(scheduler.now())).await;
            }
            let target = targets[self.rng.random_index(targets.len())].clone();
            match self.rng.between(0, 99) {
                0..55 => self.send_random_write(&target, count).await,
                _ if matches!(target, CommandTarget::Lease(_)) => {
                    self.read_until_expired(&target).await
                }
                55..90 => self.read(&target, Consistency::Linearizable).await,
                90..93 => self.read(&target, Consistency::Lease).await,
                _ => {
                    let staleness_ms = self.rng.pick(&[100, 1000, 5000]);
                    let max_staleness = Duration::from_millis(staleness_ms);
                    self.read(&target, Consistency::Stale { max_staleness }).await;
                }
            }
        }
    }

    async fn read(&mut self, target: &CommandTarget, consistency: Consistency) {
        let keys = target.keys();
        let key = keys[self.rng.random_index(keys.len())].clone();
        let command = self.history.add_command(
            self.number,
            None,
            StrongRequest::Read(key.clone(), consistency),
        );
        if let Some(AttemptResult::Read(value)) = self.send_once(command).await {
            self.last_seen_values.insert(key, value);
        }
    }

    /// Repeatedly reads a key with a short TTL from random nodes. Stops once a few reads have found
    /// the key expired, or after a fixed number of reads.
    async fn read_until_expired(&mut self, target: &CommandTarget) {
        const MAX_READS: usize = 12;
        const READS_AFTER_EXPIRY: usize = 3;
        let mut expired_reads = 0;
        for _ in 0..MAX_READS {
            self.read(target, Consistency::Linearizable).await;
            let is_gone =
                target.keys().iter().all(|key| self.last_seen_values.get(*key) == Some(&None));
            expired_reads += usize::from(is_gone);
            if expired_reads == READS_AFTER_EXPIRY {
                break;
            }
            let pause = Duration::from_millis(self.rng.between(1, 80));
            self.cluster.scheduler.sleep(pause).await;
        }
    }

    async fn send_random_write(&mut self, target: &CommandTarget, count: usize) {
        let operations = self.random_write(target, count);
        if !self.rng.chance(self.workload.sessions_per_mille) {
            let command =
                self.history.add_command(self.number, None, StrongRequest::Write(operations));
            self.send_once(command).await;
            return;
        }
        // The client shares the clock of a machine, so clock faults also affect its start times.
        let clock_ms = self.cluster.machine(self.number % self.cluster.spec.machines).wall_ms();
        let client = ClientId(self.rng.next());
        let fresh = ClientSession { client, started_ms: clock_ms.max(1), next_sequence: 1 };
        let session = *self.session.get_or_insert(fresh);
        // Let the acknowledged sequence number lag behind by a random amount, so that the Raft
        // group has to keep several cached results for this session.
        let lag = self.rng.between(1, 3);
        let acknowledged = session.next_sequence.saturating_sub(lag);
        let ClientSession { client, started_ms, next_sequence: sequence } = session;
        let session_tag = SessionTag { client, started_ms, sequence, acknowledged, request: None };
        let command = self.history.add_command(
            self.number,
            Some(session_tag),
            StrongRequest::Write(operations),
        );
        match self.send_with_retries(command).await {
            CommandOutcome::Completed(..) => {
                self.session = Some(ClientSession { next_sequence: sequence + 1, ..session });
            }
            CommandOutcome::NoEffect if !self.history.has_session_error(command) => {}
            // The command's outcome is unknown or the session was rejected, so the client cannot
            // know which sequence number to use next. Start a new session.
            CommandOutcome::Unknown | CommandOutcome::NoEffect => {
                let start_ms = self.history.usable_session_start_ms(command);
                self.session = start_ms.map(|started_ms| ClientSession {
                    client: ClientId(self.rng.next()),
                    started_ms,
                    next_sequence: 1,
                });
            }
        }
    }

    /// Retries a command until it completes, up to `MAX_ATTEMPTS` times. The command has a session,
    /// so retries are deduplicated. Occasionally sends the command to two nodes concurrently, or
    /// sends it once more after it has succeeded.
    async fn send_with_retries(&mut self, command: usize) -> CommandOutcome {
        for _ in 0..MAX_ATTEMPTS {
            if self.rng.chance(100) {
                let one = self.start_attempt(command);
                let other = self.start_attempt(command);
                tokio::join!(one, other);
            } else {
                self.send_once(command).await;
            }
            if matches!(self.history.outcome(command), CommandOutcome::Completed(..)) {
                break;
            }
            if self.history.usable_session_start_ms(command).is_some() {
                break;
            }
            let pause = Duration::from_millis(self.rng.between(10, 500));
            self.cluster.scheduler.sleep(pause).await;
        }
        if self.rng.chance(150) {
            // Sometimes wait until a session with a short timeout has expired.
            if self.cluster.spec.groups.sessions.idle_timeout <= LATE_RETRY_DELAY
                && self.rng.chance(300)
            {
                self.cluster.scheduler.sleep(LATE_RETRY_DELAY).await;
            }
            self.send_once(command).await;
        }
        self.history.outcome(command)
    }

    async fn send_once(&mut self, command: usize) -> Option<AttemptResult> {
        self.start_attempt(command).await
    }

    /// Sends the command once, to a random node.
    fn start_attempt(
        &mut self,
        command: usize,
    ) -> impl Future<Output = Option<AttemptResult>> + Send + use<> {
        let machine = self.rng.random_index(self.cluster.spec.machines);
        let timeout = Duration::from_millis(self.rng.pick(&[300, 1000, 3000]));
        let cluster = self.cluster.clone();
        let history = self.history.clone();
        async move { send_command(&cluster, &history, command, machine, timeout).await }
    }

    /// Generates a random write for `target`.
    fn random_write(&mut self, target: &CommandTarget, count: usize) -> Vec<(Key, Action)> {
        let unique = self.number as u64 * 1_000_000 + count as u64;
        let value =
            format!("c{}-{count}{}", self.number, self.cluster.plaintext_marker_suffix()).into();
        match target {
            CommandTarget::List(key) => {
                // In runs that have lease keys, append several elements in one transaction. This
                // imitates pipelined Redis commands, which the server combines into one
                // transaction.
                let is_pipelined = self.workload.keys.leases > 0;
                let append_count = if is_pipelined { self.rng.between(1, 3) } else { 1 };
                let append = |number: u64| {
                    let element = appends::encode(unique + number * 100_000_000);
                    (key.clone(), Action::Append(Bytes::from(element)))
                };
                (0..append_count).map(append).collect()
            }
            CommandTarget::Register(key) => {
                let mut rng = self.rng.fork(&format!("life {count}"));
                let has_ttl = self.workload.keys.has_extra_types && rng.chance(300);
                let action = match self.rng.between(0, 99) {
                    0..35 if has_ttl => {
                        let ttl_ms = rng.pick(&[1, 200, 2000]);
                        let expiry = Action::SetExpiry(Some(Expiry(ttl_ms)));
                        return vec![(key.clone(), Action::Put(value)), (key.clone(), expiry)];
                    }
                    0..35 => Action::Put(value),
                    35..45 => Action::GetAndSet(value),
                    45..55 => Action::Delete,
                    choice => {
                        let check = Action::Check(self.last_seen_value_precondition(key));
                        let write = if choice < 60 { Action::Delete } else { Action::Put(value) };
                        return vec![(key.clone(), check), (key.clone(), write)];
                    }
                };
                vec![(key.clone(), action)]
            }
            CommandTarget::Lease(key) => self.random_lease_operations(key, value),
            CommandTarget::Pair(left, right) => self.random_key_pair_operations(left, right, value),
            CommandTarget::Counter(key) => {
                let by = self.rng.between(1, 2).cast_signed();
                // In runs that have lease keys, most writes are decrements with a lower bound, so
                // the counter stays near that bound.
                let mut rng = self.rng.fork(&format!("bounds {count}"));
                let action = if self.workload.keys.leases > 0 && rng.chance(600) {
                    Action::increment(-by, IntegerBounds { min: Some(0), max: None })
                } else {
                    Action::Add(by)
                };
                vec![(key.clone(), action)]
            }
            CommandTarget::Set(key) => {
                let update = SetUpdate { add: [value].into(), ..SetUpdate::default() };
                vec![(key.clone(), Action::UpdateSet(update))]
            }
        }
    }

    /// Returns the operations of one write to a lease. Here a lease is a key with a short TTL whose
    /// value identifies the holder. If the client last saw the lease as free, the write acquires
    /// it. Otherwise the write renews the lease or transfers it to a new holder.
    fn random_lease_operations(&mut self, key: &Key, value: Bytes) -> Vec<(Key, Action)> {
        let expect = self.last_seen_value_precondition(key);
        let holder = match &expect {
            Precondition::Value(holder) if self.rng.chance(750) => holder.clone(),
            _ => value,
        };
        self.last_seen_values.insert(key.clone(), Some(holder.clone()));
        let keeps_expiry = self.rng.chance(500);
        let write = if keeps_expiry { Action::Replace(holder) } else { Action::Put(holder) };
        let ttl = Expiry(self.rng.pick(&[50, 300, 1500]));
        let actions = [Action::Check(expect), write, Action::SetExpiry(Some(ttl))];
        actions.map(|action| (key.clone(), action)).into()
    }

    fn random_key_pair_operations(
        &mut self,
        left: &Key,
        right: &Key,
        value: Bytes,
    ) -> Vec<(Key, Action)> {
        let put = |key: &Key| (key.clone(), Action::Put(value.clone()));
        match self.rng.between(0, 99) {
            0..40 => vec![put(left), put(right)],
            40..75 => {
                let expect = self.last_seen_value_precondition(left);
                // Put the conditional write last, so that if its condition fails, the transaction
                // has to roll back the preceding put.
                vec![put(right), (left.clone(), Action::Check(expect)), put(left)]
            }
            _ => {
                let expect = self.last_seen_value_precondition(left);
                let check = |key: &Key| (key.clone(), Action::Check(expect.clone()));
                vec![check(left), check(right)]
            }
        }
    }

    /// Returns the condition that `key` still has the value that the client last saw.
    fn last_seen_value_precondition(&self, key: &Key) -> Precondition {
        match self.last_seen_values.get(key) {
            Some(Some(value)) => Precondition::Value(value.clone()),
            Some(None) | None => Precondition::Absent,
        }
    }
}

/// Sends a command to the node on `machine` and records the result. Returns `None` if that node is
/// not running.
pub(crate) async fn send_command(
    cluster: &SimCluster,
    history: &StrongHistory,
    command: usize,
    machine: usize,
    timeout: Duration,
) -> Option<AttemptResult> {
    let mut session = cluster.session(machine)?;
    let (request, session_tag) = history.request_and_session(command);
    let sent = history.start_attempt(command, machine, cluster.scheduler.now());
    cluster
        .log(format_args!("#{command} sent to {machine}: {request:?} {session_tag:?} {timeout:?}"));
    let node = session.clone();
    let wall_ms = cluster.machine(machine).wall_ms();
    let result = tokio::select! {
        biased;
        () = session.wait_for_crash() => AttemptResult::NodeDied,
        result = execute_request(node, with_absolute_expiry(request, wall_ms), session_tag, timeout) => result,
        () = cluster.scheduler.sleep(RESPONSE_TIMEOUT) => AttemptResult::NoResponse,
    };
    let now = cluster.scheduler.now();
    cluster.trace.record_counted(now, format_args!("#{command} returned {result:?}"), |counts| {
        counts.responses += 1;
    });
    history.finish_attempt(sent, now, result.clone());
    Some(result)
}

/// Converts the TTLs in a request to absolute expiry times if the request will be sent as a
/// transaction.
///
/// Requests in the history store a relative TTL in their `SetExpiry` actions. The put API accepts
/// such a TTL directly, but the transaction API needs an absolute time. For a transaction, the TTL
/// is therefore added to `wall_ms`, the wall clock time of this attempt.
fn with_absolute_expiry(mut request: StrongRequest, wall_ms: u64) -> StrongRequest {
    if let StrongRequest::Write(operations) = &mut request
        && operations.iter().any(|(_, action)| matches!(action, Action::Replace(_)))
    {
        for (_, action) in operations {
            if let Action::SetExpiry(Some(Expiry(expiry))) = action {
                *expiry += wall_ms;
            }
        }
    }
    request
}

async fn execute_request(
    session: Session,
    request: StrongRequest,
    session_tag: Option<SessionTag>,
    timeout: Duration,
) -> AttemptResult {
    let options = RequestOptions {
        keyspace: Some(keyspace_of(request.first_key()).into()),
        timeout: Some(timeout),
        session: session_tag,
        ..RequestOptions::default()
    };
    match request {
        StrongRequest::Read(key, consistency) => {
            let options = RequestOptions { consistency: Some(consistency), ..options };
            match session.node.get(key, options).await {
                Ok(read) => AttemptResult::Read(read.value),
                Err(error) => AttemptResult::Error(error),
            }
        }
        StrongRequest::Write(operations) => {
            let (expect, writes) = match operations.as_slice() {
                [(_, Action::Check(expect)), writes @ ..] => (Some(expect.clone()), writes),
                writes => (None, writes),
            };
            let response = match writes {
                [(key, Action::Put(value)), (_, Action::SetExpiry(Some(ttl)))] => {
                    let ttl = Some(Ttl::After(Duration::from_millis(ttl.0)));
                    let put = Operation::Put { value: value.clone(), ttl };
                    let options = RequestOptions { expect, ..options };
                    session.node.request(key.clone(), put, options).await
                }
                _ => session.node.transact(operations, options).await,
            };
            match response {
                Ok(response) => AttemptResult::Written(response.receipt.version, response.results),
                Err(error) => AttemptResult::Error(error),
            }
        }
    }
}
