//! Redis lists and counters, mixed with ordinary transactions, under the random faults of the other
//! runs.
//!
//! [`model`] checks that the requests are linearizable. Once the faults have ended, every replica
//! must also store the elements of exactly the live collections, and the right key count.

mod inline;
mod model;
mod streams;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::collection::header::CollectionId;
use coterie_core::kv::RequestError;
use coterie_core::planted::PlantedBug;
use coterie_core::shard::command::{Action, SessionTag};
use coterie_core::shard::procedure::ProcedureId;
use coterie_core::shard::procedure::call::CallMode;
use coterie_core::shard::stored::StoredValue;
use coterie_core::types::{ClientId, GroupId, Key, KeyspaceId, PartitionId, Row};
use coterie_node::service::Node;
use coterie_node::service::procedures::ProcedureCall;
use coterie_redis_engine::batch::{Batch, BatchReply, Unit};
use coterie_redis_engine::command::Argument;
use coterie_redis_engine::reply::RespValue;
use coterie_test_support::parallel::map_in_parallel;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;
use futures_util::future::join_all;

use self::model::{
    ERROR, Event, FlatReply, LISTS, Overwrite, Request, Response, check_history, list_key,
};
use crate::cluster::{ClusterSpec, SimCluster};
use crate::convergence::{read_applied_state, read_stored_rows_of_group};
use crate::directed::corruption::{make_leader, strong_options};
use crate::directed::moves::assert_detects_planted_bug;
use crate::directed::retry;
use crate::disk::UnsyncedDataSurvival;
use crate::faults::{FAULT_KINDS_WITH_RAFT, Fault, inject_faults, plan_faults};
use crate::network::NetworkConditions;
use crate::requests::{NodeClient, Outcome, RequestOptions};
use crate::run::{run_in_virtual_time, start_initial_nodes, wait_until};
use crate::strong::keyspaces::{KeyspaceSpec, create_keyspaces, group_of};
use crate::strong::monitor::node_group_statuses;
use crate::strong::{KEYSPACE, wait_until_groups_healthy};

const CLIENTS: u64 = 5;
const PHASE: Duration = Duration::from_secs(12);
/// How long the replicas may take to reclaim all garbage and to reap the resulting tombstones.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(120);

const JOURNAL: &str = "{a}journal-0";
const COUNTER: &str = "{a}counter";
const EXPIRING_LIST: &str = "{a}expiring";
/// The number of digits of an ID in the journal.
const ID_DIGITS: usize = 5;

/// Redis commands that a shard executes as one call.
struct RedisCall<'a> {
    keyspace: &'a str,
    shard: PartitionId,
    mode: CallMode,
    max_wait: Duration,
    /// Whether the commands are wrapped in `MULTI` and `EXEC`.
    is_transaction: bool,
    /// The commands, with spaces between their arguments.
    commands: &'a [String],
}

impl RedisCall<'_> {
    async fn send(self, node: &Node) -> Result<BatchReply, RequestError> {
        let RedisCall { keyspace, shard, mode, max_wait, is_transaction, commands } = self;
        let to_argument = |word: &str| Argument::new(word.as_bytes());
        let parsed = commands.iter().map(|command| command.split(' ').map(to_argument).collect());
        let units = match is_transaction {
            true => vec![Unit::Transaction { watched: Vec::new(), commands: parsed.collect() }],
            false => parsed.map(Unit::Command).collect(),
        };
        let batch = Batch { units, ..Batch::default() };
        let call = ProcedureCall {
            procedure: ProcedureId::REDIS,
            routed_in: None,
            shard,
            input: batch.encode(),
            mode,
            keys: Vec::new(),
            operations: commands.len() as u64,
            max_wait,
            options: RequestOptions { keyspace: Some(keyspace.into()), ..request_options() }.into(),
            cancellation: None,
        };
        let reply = node.procedures.call(&call, &|_| Vec::new()).await?;
        Ok(BatchReply::decode(reply).expect("the procedure's reply is well-formed"))
    }
}

/// A cluster with a keyspace of two shards. The workload's lists are all in one of them.
struct Fixture {
    cluster: Arc<SimCluster>,
    group: GroupId,
    /// A key in the other shard.
    remote_key: Key,
    /// The start time of the sessions of all transactions.
    started_ms: u64,
    /// Whether each request is wrapped in `MULTI` and `EXEC`, where commands never block.
    ///
    /// Runs that fill a disk need this. A full disk accepts a pop, which frees space, but rejects
    /// the write that records the pop in the journal. A transaction applies both or neither.
    uses_transactions: bool,
}

impl Fixture {
    async fn new(rng: &SimRng) -> Fixture {
        let mut spec = ClusterSpec { machines: 4, ..crate::directed::SPEC };
        // Lagging replicas receive their collections in snapshots of several chunks.
        spec.groups.max_log_entries = 30;
        spec.groups.retained_log_entries = 5;
        spec.groups.snapshot_chunk_bytes = 16 << 10;
        let cluster = SimCluster::new(Arc::new(Trace::new(false)), spec, rng);
        start_initial_nodes(&cluster).await;
        let keyspace = KeyspaceSpec { name: KEYSPACE, shards: Some(2), factor: Some(3) };
        create_keyspaces(&cluster, &[keyspace], &mut rng.fork("keyspace")).await;
        let group = group_of(&cluster, &Key::from(JOURNAL));
        let mut keys = (0..).map(|number| Key::from(format!("remote-{number}")));
        let remote_key = keys.find(|key| group_of(&cluster, key) != group).expect("two shards");
        let started_ms = cluster.machine(0).wall_ms();
        Fixture { cluster, group, remote_key, started_ms, uses_transactions: false }
    }

    /// Returns the machine that leads the shard of the lists.
    async fn leader(&self) -> usize {
        let node = self.cluster.session(0).expect("node is running").node;
        let write = node.put(Key::from(COUNTER), "0".into(), request_options()).await;
        let leader = write.expect("there are no faults").leader;
        let found = self.cluster.node_ids().into_iter().find(|(_, id)| Some(*id) == leader);
        found.expect("the receipt names the leader").0
    }

    /// Executes commands, whose arguments are separated by spaces, as one call.
    async fn call(
        &self,
        node: &Node,
        mode: CallMode,
        max_wait: Duration,
        commands: &[String],
    ) -> Result<BatchReply, RequestError> {
        let shard = self.group.shard;
        let is_transaction = self.uses_transactions;
        RedisCall { keyspace: KEYSPACE, shard, mode, max_wait, is_transaction, commands }
            .send(node)
            .await
    }

    /// Sends a request to the node on `machine`, which retries it as far as that is safe.
    async fn send(&self, machine: usize, id: u64, request: Request) -> Event {
        let started = self.cluster.scheduler.now();
        let mut response = Response::NoEffect;
        if let Some(mut session) = self.cluster.session(machine) {
            let node = session.node.clone();
            response = tokio::select! { biased;
                () = session.wait_for_crash() => Response::Unknown,
                result = self.execute(&node, id, request) => match result {
                    Ok(response) => response,
                    Err(error) if error.outcome() == Outcome::Unknown => Response::Unknown,
                    Err(_) => Response::NoEffect,
                },
            };
        }
        Event { id, request, response, started, ended: self.cluster.scheduler.now() }
    }

    async fn execute(
        &self,
        node: &Node,
        id: u64,
        request: Request,
    ) -> Result<Response, RequestError> {
        let entry = format!("{id:0ID_DIGITS$}");
        let mut mode = CallMode::Write;
        let mut max_wait = Duration::ZERO;
        let mut last_command = format!("APPEND {JOURNAL} {entry}");
        let mut commands = Vec::new();
        let command = match request {
            Request::Read(list) => {
                mode = CallMode::ReadOnly;
                last_command = format!("STRLEN {JOURNAL}");
                format!("LRANGE {} 0 -1", list_key(list))
            }
            Request::Push(list) => format!("RPUSH {} {id}", list_key(list)),
            Request::Pop(list) => format!("LPOP {}", list_key(list)),
            Request::BlockingPop(list) => {
                max_wait = Duration::from_millis(500);
                format!("BLPOP {} 0", list_key(list))
            }
            Request::Move { from, to } => {
                format!("LMOVE {} {} LEFT RIGHT", list_key(from), list_key(to))
            }
            Request::Rename { from, to } => format!("RENAME {} {}", list_key(from), list_key(to)),
            Request::Delete(list) => format!("DEL {}", list_key(list)),
            Request::Increment => format!("INCR {COUNTER}"),
            Request::PushExpiring(elements) => {
                commands.push(format!("RPUSH {EXPIRING_LIST}{}", " x".repeat(elements as usize)));
                format!("PEXPIRE {EXPIRING_LIST} 200")
            }
            Request::Transact { change, is_cross_shard } => {
                let remote = is_cross_shard.then(|| (self.remote_key.clone(), Action::Add(1)));
                let change = change.map(|(list, overwrite)| match overwrite {
                    Overwrite::Put => (Key::from(list_key(list)), Action::Put(Bytes::new())),
                    Overwrite::Delete => (Key::from(list_key(list)), Action::Delete),
                });
                let mut operations: Vec<_> = remote.into_iter().chain(change).collect();
                operations.push((Key::from(COUNTER), Action::Add(1)));
                operations.push((Key::from(JOURNAL), Action::Append(entry.into())));
                // Without a session, a duplicated message would apply the transaction twice.
                let session = Some(SessionTag {
                    client: ClientId(id + 1),
                    started_ms: self.started_ms,
                    sequence: 1,
                    acknowledged: 0,
                    request: None,
                });
                let options = RequestOptions { session, ..request_options() };
                let result = node.transact(operations, options).await;
                return Ok(if result.is_ok() { Response::Committed } else { Response::Unknown });
            }
        };
        commands.extend([command, last_command]);
        let reply = self.call(node, mode, max_wait, &commands).await?;
        let replies = match &reply.replies[..] {
            [RespValue::Array(replies)] if self.uses_transactions => &replies[..],
            replies => replies,
        };
        Ok(match replies {
            [RespValue::Error(error)] if error.text.starts_with("OOM disk is full") => {
                Response::NoEffect
            }
            [_] if reply.blocked.is_some() => Response::NoEffect,
            [.., reply, RespValue::Integer(bytes)] => Response::Replied {
                reply: flatten(reply),
                journal_len: *bytes as usize / ID_DIGITS,
            },
            replies => panic!("unexpected replies to {commands:?}: {replies:?}"),
        })
    }

    async fn run_client(&self, client: u64, mut rng: SimRng) -> Vec<Event> {
        let scheduler = &self.cluster.scheduler;
        let until = scheduler.now() + PHASE;
        let mut events = Vec::new();
        while scheduler.now() < until {
            // Pauses end at common instants, so that calls of several clients share a turn.
            const STEP_US: u64 = 100_000;
            if rng.chance(700) {
                scheduler.sleep(Duration::from_micros(STEP_US - scheduler.now().0 % STEP_US)).await;
            }
            let id = events.len() as u64 * CLIENTS + client;
            let machine = rng.random_index(self.cluster.spec.machines);
            let request = match random_request(&mut rng) {
                Request::BlockingPop(list) if self.uses_transactions => Request::Pop(list),
                request => request,
            };
            events.push(self.send(machine, id, request).await);
        }
        events
    }

    /// Reads all lists and then the journal, and checks the whole history.
    async fn check_requests(&self, mut events: Vec<Event>) -> Result<(), String> {
        for list in 0..LISTS {
            let read = || async {
                let event = self.send(0, u64::MAX, Request::Read(list)).await;
                matches!(event.response, Response::Replied { .. }).then_some(event).ok_or(())
            };
            events.push(retry(&self.cluster, read).await.or(Err("a list is not readable"))?);
        }
        check_history(&events, &read_journal(&self.cluster).await?)
    }

    /// Waits until every replica has cleaned up, and all have the same elements.
    async fn check_replicas(&self) -> Result<(), String> {
        let check = || {
            let mut copies = Vec::new();
            for node in self.cluster.running_nodes() {
                copies.extend(read_checked_elements(&node, self.group)?);
            }
            copies.dedup();
            if copies.len() == 1 { Ok(()) } else { Err("the replicas' elements differ".to_owned()) }
        };
        wait_until(&self.cluster, CLEANUP_TIMEOUT, || check().is_ok()).await;
        check()
    }
}

/// Returns the IDs of the writes that have taken effect, in order.
async fn read_journal(cluster: &SimCluster) -> Result<Vec<u64>, String> {
    let node = cluster.running_nodes().into_iter().next().ok_or("no node is running")?;
    let read = retry(cluster, || node.get(Key::from(JOURNAL), request_options())).await;
    let journal = read.map_err(|error| error.to_string())?.value.unwrap_or_default();
    let parse = |digits| String::from_utf8_lossy(digits).parse().expect("an ID");
    Ok(journal.chunks(ID_DIGITS).map(parse).collect())
}

/// Returns options whose timeout allows a node to retry a request after a leader change.
fn request_options() -> RequestOptions {
    RequestOptions { timeout: Some(Duration::from_secs(6)), ..strong_options() }
}

fn random_request(rng: &mut SimRng) -> Request {
    let list = rng.random_index(LISTS);
    let to = rng.random_index(LISTS);
    match rng.random_index(40) {
        0..12 => Request::Push(list),
        12..15 => Request::Pop(list),
        15..17 => Request::BlockingPop(list),
        17..20 => Request::Move { from: list, to },
        20..22 => Request::Rename { from: list, to },
        22 => Request::Delete(list),
        23..25 => Request::Increment,
        25 => Request::PushExpiring(rng.pick(&[1, 1, 5, 300])),
        26..32 => {
            let overwrite = rng.pick(&[Overwrite::Put, Overwrite::Delete, Overwrite::Delete]);
            let change = rng.chance(300).then_some((list, overwrite));
            Request::Transact { change, is_cross_shard: rng.chance(400) }
        }
        _ => Request::Read(list),
    }
}

fn flatten(reply: &RespValue) -> FlatReply {
    match reply {
        RespValue::Simple(text) => vec![text.to_string()],
        RespValue::Bulk(bytes) => vec![String::from_utf8_lossy(bytes).into_owned()],
        RespValue::Integer(number) => vec![number.to_string()],
        RespValue::Null | RespValue::NullArray => Vec::new(),
        RespValue::Array(items) => items.iter().flat_map(flatten).collect(),
        _ => vec![ERROR.to_owned()],
    }
}

/// Returns the element rows of a node's replica, or `None` if it has no replica. Fails if the
/// replica has garbage or element tombstones, lacks a collection, or has a wrong key count.
fn read_checked_elements(node: &Node, group: GroupId) -> Result<Option<Vec<Row>>, String> {
    let applied = read_applied_state(node, group)?;
    let mut rows = read_stored_rows_of_group(node, group)?;
    if rows.is_empty() {
        return Ok(None);
    }
    let values = rows.iter().filter(|row| row.keyspace == group.keyspace);
    let values = values.filter_map(|row| StoredValue::from_record(&row.record).ok());
    let values: Vec<StoredValue> = values.filter(|stored| stored.value.is_some()).collect();
    if applied.key_count() != values.len() as u64 {
        return Err(format!("{} keys are counted as {}", values.len(), applied.key_count()));
    }
    rows.retain(|row| row.keyspace == KeyspaceId::ELEMENTS);
    if applied.garbage_markers > 0 || rows.iter().any(|row| row.record.value.is_none()) {
        return Err(format!("tombstones or {} garbage markers remain", applied.garbage_markers));
    }
    let live: BTreeSet<_> =
        values.iter().filter_map(StoredValue::collection_id).map(Some).collect();
    let stored: BTreeSet<_> =
        rows.iter().map(|row| CollectionId::of_element_key(&row.key)).collect();
    if live != stored {
        return Err(format!("{} collections have elements, not {}", stored.len(), live.len()));
    }
    Ok(Some(rows))
}

fn run_seed(seed: u64, bug: Option<PlantedBug>) -> Result<(), String> {
    PlantedBug::set(bug);
    let result = run_in_virtual_time(async {
        let rng = SimRng::new(seed);
        let mut fixture = Fixture::new(&rng).await;
        let machines = fixture.cluster.spec.machines;
        let plan = plan_faults(&mut rng.fork("faults"), machines, PHASE, FAULT_KINDS_WITH_RAFT);
        fixture.uses_transactions =
            plan.iter().any(|it| matches!(it.fault, Fault::FullDisk { .. }));
        let cluster = &fixture.cluster;
        let clients = (0..CLIENTS)
            .map(|client| fixture.run_client(client, rng.fork(&format!("client {client}"))));
        let faults = inject_faults(cluster.clone(), plan, cluster.scheduler.now());
        let (events, ()) = tokio::join!(join_all(clients), faults);
        let check = async {
            let mut problems = wait_until_groups_healthy(cluster).await;
            fixture.check_requests(events.concat()).await?;
            fixture.check_replicas().await?;
            problems.extend(cluster.steps.violations().iter().map(|it| format!("{it:?}")));
            if problems.is_empty() { Ok(()) } else { Err(format!("{problems:?}")) }
        };
        let result = check.await;
        cluster.shut_down();
        result
    });
    PlantedBug::set(None);
    result.map_err(|violation| format!("seed {seed}: {violation}"))
}

/// `COTERIE_SIM_BASE` and `COTERIE_SIM_PROCEDURE_SEEDS` select other seeds.
#[test]
fn calls_are_linearizable_and_garbage_is_reclaimed() {
    let base = crate::number_from_env_var("COTERIE_SIM_BASE").unwrap_or(0);
    let count = crate::number_from_env_var("COTERIE_SIM_PROCEDURE_SEEDS").unwrap_or(10);
    let seeds: Vec<u64> = (base..base + count).collect();
    let results = map_in_parallel(&seeds, |seed| run_seed(*seed, None));
    let failures: Vec<String> = results.into_iter().filter_map(Result::err).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
#[ignore = "slow; run by cargo xtask extended"]
fn planted_procedure_bugs_are_caught() {
    let max_seeds = crate::number_from_env_var("COTERIE_SIM_PROCEDURE_SEEDS").unwrap_or(150);
    // The search for each bug starts at the seed that last caught it.
    let bugs = [
        (PlantedBug::TurnKeptAfterLogChanged, 0),
        (PlantedBug::TurnIgnoresEarlierCalls, 0),
        (PlantedBug::TurnIgnoresUnappliedWrites, 0),
        (PlantedBug::CallsIgnoreLocks, 0),
        (PlantedBug::RemovedHeaderNotMarked, 0),
        (PlantedBug::RenamedCollectionMarked, 0),
        (PlantedBug::ElementsNotInSnapshot, 0),
    ];
    let mut missed = Vec::new();
    for (bug, first) in bugs {
        match (first..first + max_seeds).find_map(|seed| run_seed(seed, Some(bug)).err()) {
            Some(violation) => println!("{bug:?} was caught by {violation}"),
            None => missed.push(bug),
        }
    }
    assert!(missed.is_empty(), "{missed:?} were not caught in {max_seeds} seeds");
}

#[test]
fn push_wakes_a_blocked_pop() {
    assert_detects_planted_bug(PlantedBug::WaiterNeverWoken, async || {
        let fixture = Fixture::new(&SimRng::new(1)).await;
        let push = async {
            fixture.cluster.scheduler.sleep(Duration::from_millis(100)).await;
            fixture.send(1, 1, Request::Push(0)).await
        };
        let (pop, push) = tokio::join!(fixture.send(0, 0, Request::BlockingPop(0)), push);
        fixture.cluster.shut_down();
        matches!(pop.response, Response::Replied { .. })
            && pop.ended < push.ended + Duration::from_millis(100)
    });
}

/// Cuts off the leader, and returns whether it then fails `request`.
async fn isolated_leader_fails(request: Request) -> bool {
    let fixture = Fixture::new(&SimRng::new(1)).await;
    let cluster = &fixture.cluster;
    let leader = fixture.leader().await;
    cluster.network.set_partitioned(&BTreeSet::from([leader]), true);
    let event = fixture.send(leader, 0, request).await;
    cluster.shut_down();
    !matches!(event.response, Response::Replied { .. })
}

#[test]
fn isolated_leader_does_not_reply_to_calls() {
    let write = async || isolated_leader_fails(Request::Push(0)).await;
    assert_detects_planted_bug(PlantedBug::CallRepliedBeforeCommit, write);
    let read = async || isolated_leader_fails(Request::Read(0)).await;
    assert_detects_planted_bug(PlantedBug::CallReadUnconfirmed, read);
}

/// The delay of each message between distant nodes.
const LINK_DELAY: Duration = Duration::from_millis(50);

/// The time between two calls. It is longer than a turn, and much shorter than a round trip.
const CALL_GAP: Duration = Duration::from_millis(20);

/// Starts a cluster whose nodes are [`LINK_DELAY`] apart. Also returns the machine that leads.
async fn start_distant_nodes() -> (Fixture, usize) {
    let fixture = Fixture::new(&SimRng::new(1)).await;
    let cluster = &fixture.cluster;
    // Let all replicas start, and let the leader balancer finish.
    cluster.scheduler.sleep(Duration::from_secs(10)).await;
    let leader = fixture.leader().await;
    for other in (0..cluster.spec.machines).filter(|machine| *machine != leader) {
        cluster.network.set_link_delay(leader, other, LINK_DELAY);
        cluster.network.set_link_delay(other, leader, LINK_DELAY);
    }
    (fixture, leader)
}

/// Sends each request [`CALL_GAP`] after the previous one, without waiting for responses.
async fn send_staggered(fixture: &Fixture, machine: usize, requests: &[Request]) -> Vec<Event> {
    let sends = (0_u32..).zip(requests).map(|(id, request)| async move {
        fixture.cluster.scheduler.sleep(CALL_GAP * id).await;
        fixture.send(machine, u64::from(id), *request).await
    });
    join_all(sends).await
}

#[test]
fn turns_overlap_with_the_replication_of_earlier_turns() {
    assert_detects_planted_bug(PlantedBug::TurnIgnoresUnappliedWrites, async || {
        let (fixture, leader) = start_distant_nodes().await;
        let requests = [Request::Push(0), Request::Push(0), Request::Read(0), Request::Pop(0)];
        let events = send_staggered(&fixture, leader, &requests).await;
        fixture.cluster.shut_down();
        // A call that waited for the previous turn would need almost two round trips.
        for event in &events {
            assert!(event.ended.since(event.started) < 3 * LINK_DELAY, "{event:?}");
        }
        check_history(&events, &[0, 1, 3]).is_ok()
    });
}

/// The followers confirm the leadership, but cannot store the write that the read has seen.
#[test]
fn read_does_not_return_the_uncommitted_write_of_an_earlier_turn() {
    assert_detects_planted_bug(PlantedBug::CallReadUncommitted, async || {
        let (fixture, leader) = start_distant_nodes().await;
        let cluster = &fixture.cluster;
        for other in (0..cluster.spec.machines).filter(|machine| *machine != leader) {
            cluster.machine(other).set_disk_stalled(true);
        }
        let events = send_staggered(&fixture, leader, &[Request::Push(0), Request::Read(0)]).await;
        cluster.shut_down();
        !matches!(events[1].response, Response::Replied { journal_len: 1, .. })
    });
}

#[test]
fn duplicate_of_an_unapplied_call_is_not_executed() {
    assert_detects_planted_bug(PlantedBug::TurnIgnoresUnappliedSessions, async || {
        let (fixture, leader) = start_distant_nodes().await;
        let cluster = &fixture.cluster;
        let coordinator = (leader + 1) % cluster.spec.machines;
        // This call lets the coordinator learn who leads.
        fixture.send(coordinator, 0, Request::Push(0)).await;
        let conditions =
            NetworkConditions { duplicate_per_mille: 1000, ..NetworkConditions::default() };
        cluster.network.set_conditions(conditions);
        fixture.send(coordinator, 1, Request::Push(0)).await;
        let read = fixture.send(leader, 2, Request::Read(0)).await;
        cluster.shut_down();
        matches!(read.response, Response::Replied { journal_len: 2, .. })
    });
}

/// The other requests of this module append to the journal, so their turns never run inline.
#[test]
fn inline_turns_see_the_writes_of_unapplied_turns() {
    assert_detects_planted_bug(PlantedBug::TurnIgnoresUnappliedWrites, async || {
        let (fixture, leader) = start_distant_nodes().await;
        let fixture = &fixture;
        let node = &fixture.cluster.session(leader).expect("node is running").node;
        let increments = (0..3_u32).map(|number| async move {
            fixture.cluster.scheduler.sleep(CALL_GAP * number).await;
            let commands = [format!("INCR {COUNTER}")];
            let reply = fixture.call(node, CallMode::Write, Duration::ZERO, &commands).await;
            flatten(&reply.expect("there are no faults").replies[0])
        });
        let replies: Vec<FlatReply> = join_all(increments).await;
        fixture.cluster.shut_down();
        replies.concat() == ["1", "2", "3"]
    });
}

/// A stalled disk also stalls the simulated blocking pool, so only an inline turn can finish.
#[test]
fn only_cheap_commands_on_small_values_run_inline() {
    for (command, is_inline) in
        [("GET {a}small", true), ("GET {a}large", false), ("GETRANGE {a}small 0 1", false)]
    {
        run_in_virtual_time(async {
            let (fixture, leader) = start_distant_nodes().await;
            let cluster = &fixture.cluster;
            let node = cluster.session(leader).expect("node is running").node;
            let writes = ["SET {a}small 1", "SETRANGE {a}large 20000 x"].map(str::to_owned);
            let written = fixture.call(&node, CallMode::Write, Duration::ZERO, &writes).await;
            written.expect("there are no faults");
            cluster.machine(leader).set_disk_stalled(true);
            let commands = [command.to_owned()];
            let has_replied = tokio::select! { biased;
                () = cluster.scheduler.sleep(4 * LINK_DELAY) => false,
                read = fixture.call(&node, CallMode::ReadOnly, Duration::ZERO, &commands) => {
                    read.is_ok()
                }
            };
            cluster.shut_down();
            assert_eq!(has_replied, is_inline, "{command}");
        });
    }
}

#[test]
fn call_whose_reply_was_lost_gets_it_from_the_next_leader() {
    assert_detects_planted_bug(PlantedBug::CallRetryExecutedAgain, async || {
        let fixture = Fixture::new(&SimRng::new(1)).await;
        let cluster = &fixture.cluster;
        let leader = fixture.leader().await;
        let coordinator = (leader + 1) % cluster.spec.machines;
        // This call lets the coordinator learn who leads.
        fixture.send(coordinator, 0, Request::Push(0)).await;
        cluster.network.set_link_delay(leader, coordinator, Duration::from_secs(60));
        let crash = async {
            cluster.scheduler.sleep(Duration::from_millis(100)).await;
            cluster.crash(leader, UnsyncedDataSurvival::Everything);
        };
        let (retried, ()) = tokio::join!(fixture.send(coordinator, 1, Request::Push(0)), crash);
        cluster.shut_down();
        matches!(retried.response, Response::Replied { journal_len: 2, .. })
    });
}

/// Sends a call whose coordinator presumes a silent former leader, and therefore asks for a relay.
///
/// The relay must redirect the coordinator to the real leader, which crashes before it responds. If
/// `loses_next_target` is set, so does the replica that receives the retry.
async fn lose_leader_behind_relay(loses_next_target: bool) -> Event {
    const LONG_DELAY: Duration = Duration::from_secs(60);
    let fixture = Fixture::new(&SimRng::new(1)).await;
    let cluster = &fixture.cluster;
    // Let all replicas start, and let the leader balancer finish.
    cluster.scheduler.sleep(Duration::from_secs(10)).await;
    let former_leader = fixture.leader().await;
    let mut followers = Vec::new();
    let mut non_replicas = Vec::new();
    for machine in (0..cluster.spec.machines).filter(|machine| *machine != former_leader) {
        let hosted = node_group_statuses(cluster.session(machine).expect("node is running")).await;
        if hosted.iter().any(|status| status.group == fixture.group) {
            followers.push(machine);
        } else {
            non_replicas.push(machine);
        }
    }
    let [leader, follower] = followers[..] else {
        panic!("expected two followers, found {followers:?}");
    };
    let [coordinator] = non_replicas[..] else {
        panic!("expected one machine without a replica, found {non_replicas:?}");
    };
    // The coordinator learns who leads from the first call, and finds it silent during the second.
    fixture.send(coordinator, 0, Request::Push(0)).await;
    cluster.network.set_link_delay(former_leader, coordinator, LONG_DELAY);
    let relayed = fixture.send(coordinator, 1, Request::Push(0)).await;
    assert!(matches!(relayed.response, Response::Replied { journal_len: 2, .. }));
    make_leader(cluster, fixture.group, leader).await;
    cluster.scheduler.sleep(Duration::from_millis(100)).await;

    // The leader receives no acknowledgements, so it cannot respond to the call.
    cluster.network.set_raft_blocked(leader, true);
    let crashes = async {
        cluster.scheduler.sleep(Duration::from_millis(200)).await;
        cluster.crash(leader, UnsyncedDataSurvival::Everything);
        if loses_next_target {
            cluster.network.set_link_delay(follower, coordinator, LONG_DELAY);
            cluster.scheduler.sleep(Duration::from_secs(1)).await;
            cluster.crash(follower, UnsyncedDataSurvival::Everything);
        }
    };
    let (call, ()) = tokio::join!(fixture.send(coordinator, 2, Request::Push(0)), crashes);
    cluster.shut_down();
    call
}

#[test]
fn relayed_call_survives_one_lost_leader() {
    let call = run_in_virtual_time(lose_leader_behind_relay(false));
    assert!(matches!(call.response, Response::Replied { journal_len: 3, .. }));
}

#[test]
fn leader_lost_behind_a_relay_counts_toward_the_limit() {
    let call = run_in_virtual_time(lose_leader_behind_relay(true));
    assert!(matches!(call.response, Response::Unknown));
    // Without the limit, the coordinator would look for another leader until the deadline.
    let took = call.ended.since(call.started);
    assert!(took < Duration::from_secs(3), "the call failed only after {took:?}");
}

#[test]
fn node_that_stalls_beyond_the_deadline_recovers_the_reply() {
    run_in_virtual_time(async {
        let fixture = Fixture::new(&SimRng::new(1)).await;
        let cluster = &fixture.cluster;
        let leader = fixture.leader().await;
        let coordinator = (leader + 1) % cluster.spec.machines;
        fixture.send(coordinator, 0, Request::Push(0)).await;
        // The pop commits, but its reply is still in flight when the connection closes.
        cluster.network.set_link_delay(leader, coordinator, Duration::from_secs(15));
        let stall = async {
            cluster.scheduler.sleep(Duration::from_millis(100)).await;
            cluster.set_paused(coordinator, true);
            cluster.network.set_link_delay(leader, coordinator, Duration::ZERO);
            cluster.scheduler.sleep(Duration::from_secs(20)).await;
            cluster.set_paused(coordinator, false);
        };
        let (pop, ()) = tokio::join!(fixture.send(coordinator, 1, Request::Pop(0)), stall);
        cluster.shut_down();
        let Response::Replied { reply, journal_len } = pop.response else {
            panic!("the popped element was lost");
        };
        assert_eq!(reply, ["0"]);
        assert_eq!(journal_len, 2);
    });
}
