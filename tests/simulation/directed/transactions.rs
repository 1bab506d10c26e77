//! Bank transfers and list appends across shards, under the random faults of the other runs.
//!
//! Every transfer moves money between two accounts, and appends its own number to the ledger of
//! each. It also reads both ledgers, so its results show which transfers preceded it. The history
//! is strictly serializable if the order of the ledgers, of the reads and of real time has no cycle
//! (Kingsbury and Alvaro, "Elle", VLDB 2020).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::kv::{Guarantee, Operation, Reply, Request, RequestOptions};
use coterie_core::planted::PlantedBug;
use coterie_core::shard::command::{Action, SessionTag};
use coterie_core::types::{ClientId, Expiry, Key, Moment};
use coterie_proto::v1::{BackupAction, BackupRequest};
use coterie_test_support::parallel::map_in_parallel;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;
use futures_util::future::join_all;

use crate::cluster::{ClusterSpec, SimCluster};
use crate::directed::moves::assert_detects_planted_bug;
use crate::disk::UnsyncedDataSurvival;
use crate::faults::{FAULT_KINDS_WITH_RAFT, Fault, PlannedFault, inject_faults, plan_faults};
use crate::run::{run_in_virtual_time, start_initial_nodes};
use crate::strong::keyspaces::{KeyspaceSpec, create_keyspaces};
use crate::strong::{KEYSPACE, wait_until_groups_healthy};

const ACCOUNTS: usize = 6;
const CLIENTS: u64 = 4;
const PHASE: Duration = Duration::from_secs(12);
const MAX_ATTEMPTS: usize = 30;
/// One of this many seeds uses [`plan_majority_outages`] in place of random faults.
const OUTAGE_SEED_PERIOD: u64 = 10;

/// One request of a client, with all of its retries.
#[derive(Debug)]
struct Event {
    /// The number of a transfer, or `None` for a read.
    number: Option<u64>,
    /// The ledgers that the request read, by account. A transfer reads them after its appends.
    ledgers: Vec<(usize, Vec<u64>)>,
    started: Moment,
    /// When the request succeeded.
    ended: Option<Moment>,
}

fn balance_key(account: usize) -> Key {
    Key::from(format!("balance-{account}"))
}

fn ledger_key(account: usize) -> Key {
    Key::from(format!("ledger-{account}"))
}

fn parse_numbers<T: std::str::FromStr>(value: Option<&Bytes>) -> Vec<T> {
    let text = String::from_utf8_lossy(value.map_or(&[], |value| &value[..]));
    text.split(',').filter_map(|number| number.parse().ok()).collect()
}

async fn start_cluster(rng: &SimRng) -> Arc<SimCluster> {
    let mut spec = ClusterSpec { machines: 4, ..crate::directed::SPEC };
    // A short log makes lagging replicas receive their prepared transactions in snapshots.
    spec.groups.max_log_entries = 30;
    spec.groups.retained_log_entries = 5;
    let cluster = SimCluster::new(Arc::new(Trace::new(false)), spec, rng);
    start_initial_nodes(&cluster).await;
    let keyspace = KeyspaceSpec { name: KEYSPACE, shards: Some(4), factor: Some(3) };
    create_keyspaces(&cluster, &[keyspace], &mut rng.fork("keyspace")).await;
    cluster
}

fn request(key: Key, operation: Operation, session: Option<SessionTag>) -> Request {
    let guarantee = Guarantee::for_strong_write(None, session);
    let keyspace = Some(KEYSPACE.into());
    Request {
        key,
        operation,
        options: RequestOptions { keyspace, guarantee, ..Default::default() },
    }
}

fn transaction(operations: Vec<(Key, Action)>, session: Option<SessionTag>) -> Request {
    request(operations[0].0.clone(), Operation::Transact(operations), session)
}

/// Sends a request to random nodes until it succeeds.
async fn send(cluster: &SimCluster, request: Request, rng: &mut SimRng) -> Option<Reply> {
    for _ in 0..MAX_ATTEMPTS {
        if let Some(mut session) = cluster.session(rng.random_index(cluster.spec.machines)) {
            let node = session.node.clone();
            tokio::select! { biased;
                () = session.wait_for_crash() => {}
                result = node.kv.call(request.clone()) => if let Ok(reply) = result {
                    return Some(reply);
                },
            }
        }
        cluster.scheduler.sleep(Duration::from_millis(rng.between(1, 300))).await;
    }
    None
}

/// Sends requests for the duration of `phase`, and waits up to `max_pause_ms` before each transfer.
async fn run_client(
    cluster: &SimCluster,
    client: u64,
    phase: Duration,
    max_pause_ms: u64,
    mut rng: SimRng,
) -> Vec<Event> {
    let until = cluster.scheduler.now() + phase;
    let started_ms = cluster.machine(0).wall_ms();
    let mut events = Vec::new();
    let mut sequence = 0;
    while cluster.scheduler.now() < until {
        cluster.scheduler.sleep(Duration::from_millis(rng.between(0, max_pause_ms))).await;
        let started = cluster.scheduler.now();
        let from = rng.random_index(ACCOUNTS);
        let to = (from + 1 + rng.random_index(ACCOUNTS - 1)) % ACCOUNTS;
        let acknowledged = sequence;
        sequence += 1;
        let number = client * 1_000_000 + sequence;
        let session = SessionTag {
            client: ClientId(client),
            started_ms,
            sequence,
            acknowledged,
            request: None,
        };
        let append = |account| (ledger_key(account), Action::Append(format!("{number},").into()));
        let read = |account| (ledger_key(account), Action::Read);
        let mut operations = vec![append(from), read(from)];
        let mut accounts = vec![from];
        match rng.random_index(4) {
            // A write to a single key.
            0 => {}
            // A write that depends on a key that it only reads.
            1 => {
                operations.push(read(to));
                accounts.push(to);
            }
            _ => {
                operations.extend([append(to), read(to)]);
                operations.extend([
                    (balance_key(from), Action::Add(-5)),
                    (balance_key(to), Action::Add(5)),
                ]);
                accounts.push(to);
            }
        }
        let reply = send(cluster, transaction(operations, Some(session)), &mut rng).await;
        let ended = reply.is_some().then(|| cluster.scheduler.now());
        let values = reply.iter().flat_map(|reply| &reply.results).filter_map(|result| {
            // Only reads return a value. A ledger that is still empty is omitted.
            result.previous.as_ref().map(|value| parse_numbers(Some(value)))
        });
        let ledgers = accounts.iter().copied().zip(values).collect();
        events.push(Event { number: Some(number), ledgers, started, ended });

        let started = cluster.scheduler.now();
        let get = request(ledger_key(to), Operation::Get { one: false }, None);
        if let Some(reply) = send(cluster, get, &mut rng).await {
            let ledgers = vec![(to, parse_numbers(reply.value.as_ref()))];
            events.push(Event {
                number: None,
                ledgers,
                started,
                ended: Some(cluster.scheduler.now()),
            });
        }
    }
    events
}

/// Reads all accounts in one transaction. Returns the sum of the balances, and the ledgers.
async fn read_bank(cluster: &SimCluster, rng: &mut SimRng) -> Result<(i64, Vec<Vec<u64>>), String> {
    let keys = (0..ACCOUNTS).map(balance_key).chain((0..ACCOUNTS).map(ledger_key));
    let read = transaction(keys.map(|key| (key, Action::Read)).collect(), None);
    let reply = send(cluster, read, rng).await.ok_or("the accounts are still locked")?;
    let (balances, ledgers) = reply.results.split_at(ACCOUNTS);
    let total =
        balances.iter().flat_map(|result| parse_numbers::<i64>(result.previous.as_ref())).sum();
    Ok((total, ledgers.iter().map(|result| parse_numbers(result.previous.as_ref())).collect()))
}

/// Checks that some serial order, consistent with real time, explains all events.
fn check_strict_serializability(events: &[Event], ledgers: &[Vec<u64>]) -> Result<(), String> {
    let index_of: BTreeMap<u64, usize> = events
        .iter()
        .enumerate()
        .filter_map(|(index, event)| Some((event.number?, index)))
        .collect();
    let mut successors = vec![BTreeSet::new(); events.len()];
    for ledger in ledgers {
        if ledger.iter().collect::<BTreeSet<_>>().len() != ledger.len() {
            return Err(format!("a transfer was applied twice: {ledger:?}"));
        }
        for pair in ledger.windows(2) {
            successors[index_of[&pair[0]]].insert(index_of[&pair[1]]);
        }
    }
    for (index, event) in events.iter().enumerate() {
        for (account, seen) in &event.ledgers {
            let ledger = &ledgers[*account];
            if !ledger.starts_with(seen) {
                return Err(format!("{event:?} is not a prefix of {ledger:?}"));
            }
            // The request follows the last append that it saw, and precedes the next one.
            if let Some(last) = seen.last().filter(|last| Some(**last) != event.number) {
                successors[index_of[last]].insert(index);
            }
            successors[index].extend(ledger.get(seen.len()).map(|next| index_of[next]));
        }
        let is_later =
            |other: &usize| event.ended.is_some_and(|ended| ended < events[*other].started);
        successors[index].extend((0..events.len()).filter(is_later));
    }
    // Kahn's algorithm orders all events unless there is a cycle.
    let mut predecessors = vec![0; events.len()];
    successors.iter().flatten().for_each(|next| predecessors[*next] += 1);
    let mut ready: Vec<usize> =
        (0..events.len()).filter(|index| predecessors[*index] == 0).collect();
    while let Some(index) = ready.pop() {
        for next in &successors[index] {
            predecessors[*next] -= 1;
            ready.extend((predecessors[*next] == 0).then_some(*next));
        }
    }
    match predecessors.iter().position(|count| *count > 0) {
        Some(index) => Err(format!("no serial order includes {:?}", events[index])),
        None => Ok(()),
    }
}

/// Crashes two machines at once, twice. Some shards then lose their majority for longer than a
/// recovery round, while others keep it. Random faults rarely have that effect.
fn plan_majority_outages(rng: &mut SimRng, machines: usize) -> Vec<PlannedFault> {
    let plan_outage = |start_s| {
        let first = rng.random_index(machines);
        let fault = Fault::Crash {
            machines: [first, (first + 1) % machines].into(),
            survival: UnsyncedDataSurvival::Pages(500),
            behind_ms: 0,
            loses_engine: false,
        };
        let starts = Moment::default() + Duration::from_secs(start_s);
        PlannedFault { starts, ends: starts + Duration::from_secs(6), fault }
    };
    [1, 10].map(plan_outage).into()
}

fn run_seed(seed: u64, bug: Option<PlantedBug>) -> Result<(), String> {
    PlantedBug::set(bug);
    let result = run_in_virtual_time(async {
        let rng = SimRng::new(seed);
        let cluster = start_cluster(&rng).await;
        let machines = cluster.spec.machines;
        let mut faults_rng = rng.fork("faults");
        let plan = if seed % OUTAGE_SEED_PERIOD == OUTAGE_SEED_PERIOD - 1 {
            plan_majority_outages(&mut faults_rng, machines)
        } else {
            plan_faults(&mut faults_rng, machines, PHASE, FAULT_KINDS_WITH_RAFT)
        };
        let clients = (1..=CLIENTS).map(|client| {
            run_client(&cluster, client, PHASE, 100, rng.fork(&format!("client {client}")))
        });
        let faults = inject_faults(cluster.clone(), plan, cluster.scheduler.now());
        let (events, ()) = tokio::join!(join_all(clients), faults);
        let events: Vec<Event> = events.into_iter().flatten().collect();
        let problems = wait_until_groups_healthy(&cluster).await;
        let bank = read_bank(&cluster, &mut rng.fork("audit")).await;
        cluster.shut_down();
        let (total, ledgers) = bank?;
        if total != 0 {
            return Err(format!("the balances add up to {total}"));
        }
        check_strict_serializability(&events, &ledgers)?;
        match cluster.steps.violations() {
            violations if violations.is_empty() && problems.is_empty() => Ok(()),
            violations => Err(format!("{violations:?} {problems:?}")),
        }
    });
    PlantedBug::set(None);
    result.map_err(|violation| format!("seed {seed}: {violation}"))
}

/// `COTERIE_SIM_BASE` and `COTERIE_SIM_BANK_SEEDS` select other seeds.
#[test]
fn transfers_across_shards_are_strictly_serializable() {
    let base = crate::number_from_env_var("COTERIE_SIM_BASE").unwrap_or(0);
    let count = crate::number_from_env_var("COTERIE_SIM_BANK_SEEDS").unwrap_or(10);
    let seeds: Vec<u64> = (base..base + count).collect();
    let results = map_in_parallel(&seeds, |seed| run_seed(*seed, None));
    let failures: Vec<String> = results.into_iter().filter_map(Result::err).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
#[ignore = "slow; run by cargo xtask extended"]
fn planted_transaction_bugs_are_caught() {
    const MAX_SEEDS: usize = 150;
    // The search for each bug starts at the seed that last caught it, which saves several minutes.
    let bugs = [
        (PlantedBug::DecisionForgottenEarly, 349),
        (PlantedBug::TransactionRetryExecuted, 223),
        (PlantedBug::PreparedTransactionsNotLoaded, 0),
        (PlantedBug::PreparedKeysReadable, 68),
        (PlantedBug::WritesIgnoreLocks, 0),
        (PlantedBug::SharedLocksIgnored, 221),
        (PlantedBug::RecoveryIgnoresDecision, 741),
    ];
    let mut missed = Vec::new();
    for (bug, first) in bugs {
        // Keep to the same kind of fault plan.
        let mut seeds = (first..).step_by(OUTAGE_SEED_PERIOD as usize).take(MAX_SEEDS);
        match seeds.find(|seed| run_seed(*seed, Some(bug)).is_err()) {
            Some(seed) => println!("{bug:?} was caught by seed {seed}"),
            None => missed.push(bug),
        }
    }
    assert!(missed.is_empty(), "{missed:?} were not caught in {MAX_SEEDS} seeds");
}

/// Appends to all ledgers and changes their expiry, in transactions across shards. Returns whether
/// every ledger has the expected value and expiry after each transaction.
async fn participants_keep_the_values_that_they_extend() -> bool {
    let mut rng = SimRng::new(1);
    let cluster = start_cluster(&rng).await;
    let expiry = Some(Expiry(cluster.machine(0).wall_ms() + 3_600_000));
    let steps = [
        (Action::Append("1,".into()), "1,", None),
        (Action::SetExpiry(expiry), "1,", expiry),
        (Action::Append("2,".into()), "1,2,", expiry),
        (Action::SetExpiry(None), "1,2,", None),
    ];
    let on_all_ledgers = |action: Action| {
        let operations = (0..ACCOUNTS).map(|account| (ledger_key(account), action.clone()));
        transaction(operations.collect(), None)
    };
    let mut holds = true;
    for (action, value, expires_at) in steps {
        send(&cluster, on_all_ledgers(action), &mut rng).await.expect("no faults");
        let read = send(&cluster, on_all_ledgers(Action::Read), &mut rng).await.expect("no faults");
        assert_eq!(read.results.len(), ACCOUNTS);
        holds &= read.results.iter().all(|result| {
            result.previous.as_deref() == Some(value.as_bytes()) && result.expires_at == expires_at
        });
    }
    cluster.shut_down();
    holds
}

#[test]
fn appends_and_ttl_changes_across_shards_keep_the_stored_values() {
    assert_detects_planted_bug(
        PlantedBug::ResolutionDropsStoredValue,
        participants_keep_the_values_that_they_extend,
    );
}

/// Takes a full backup and incremental ones during transfers. Returns whether each of them, once
/// restored, has balances that add up to zero, and has each transfer in all of its ledgers or none.
async fn backups_during_transfers_balance() -> bool {
    const BACKUPS: usize = 16;
    let rng = SimRng::new(1);
    let cluster = start_cluster(&rng).await;
    let destination = tempfile::tempdir().expect("a directory");
    let node = cluster.session(0).expect("node is running").node;
    let run = async |action: &str, number: usize| {
        let request = BackupRequest {
            action: BackupAction::named(action).into(),
            destination: destination.path().display().to_string(),
            name: format!("b{number}"),
            keyspaces: vec![KEYSPACE.to_owned()],
            incremental: action == "create",
            ..BackupRequest::default()
        };
        node.backups
            .run_backup_operation(&request, &Arc::default())
            .await
            .expect("all nodes are up");
    };
    let phase = Duration::from_secs(12);
    let clients = (1..=CLIENTS).map(|client| {
        run_client(&cluster, client, phase, 2, rng.fork(&format!("client {client}")))
    });
    let backups = async {
        for number in 0..BACKUPS {
            cluster.scheduler.sleep(Duration::from_millis(100)).await;
            run("create", number).await;
            let files = std::fs::read_dir(destination.path().join(format!("b{number}/rows")));
            let packs = files.map_or(0, Iterator::count);
            assert!(packs <= 2 * 4, "backup {number} has {packs} packs from four nodes");
        }
    };
    tokio::join!(join_all(clients), backups);
    let (_, all_ledgers) = read_bank(&cluster, &mut rng.fork("audit")).await.expect("no faults");
    let count = |ledgers: &[Vec<u64>], transfer: &u64| {
        ledgers.iter().filter(|ledger| ledger.contains(transfer)).count()
    };
    let mut is_balanced = true;
    for number in 0..BACKUPS {
        let drop = coterie_core::cluster::system::SystemCommand::DropKeyspace {
            name: KEYSPACE.to_owned(),
        };
        node.cluster.propose(drop).await.expect("all nodes are up");
        run("restore", number).await;
        let (total, ledgers) =
            read_bank(&cluster, &mut rng.fork("audit")).await.expect("no key is locked");
        assert!(ledgers.iter().any(|ledger| !ledger.is_empty()), "the backup has no transfers");
        let is_whole = |transfer| count(&ledgers, transfer) == count(&all_ledgers, transfer);
        is_balanced &= total == 0 && ledgers.iter().flatten().all(is_whole);
    }
    cluster.shut_down();
    is_balanced
}

#[test]
fn backup_contains_no_partial_transaction() {
    assert_detects_planted_bug(PlantedBug::BackupCutSkipped, backups_during_transfers_balance);
    assert_detects_planted_bug(PlantedBug::DeferredRowsLost, backups_during_transfers_balance);
}
