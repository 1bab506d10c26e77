//! Clients that retry, hedge and abandon stamped writes, under the faults and ring changes of the
//! random runs. `COTERIE_SIM_STAMP_SEEDS` sets the number of seeds, from `COTERIE_SIM_BASE` on.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coterie_core::kv::Operation;
use coterie_core::planted::PlantedBug;
use coterie_core::stamp::Stamper;
use coterie_core::types::{Key, Moment};
use coterie_test_support::linearizability::history::{self, Call};
use coterie_test_support::parallel::map_in_parallel;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;
use futures_util::future::{join, join_all};

use super::SPEC;
use super::client::StampingClient;
use crate::cluster::{ClusterSpec, SimCluster};
use crate::disk::UnsyncedDataSurvival;
use crate::faults::{self, Fault, PlannedFault};
use crate::invariants::keys_are_registers;
use crate::requests::Outcome;
use crate::run::{RunConfig, RunKind, run_in_virtual_time, start_initial_nodes};
use crate::scenario::Scenario;
use crate::{number_from_env_var, strong_keyspace_run_config};

const SEEDS: u64 = 12;
const CLIENTS: u64 = 3;
const OPERATIONS_PER_CLIENT: u64 = 100;

/// How long the clients keep reading after the faults, which exceeds the longest delay of an attempt.
const FINAL_READS: Duration = Duration::from_secs(15);

struct Run {
    shape: ClusterSpec,
    plan: Vec<PlannedFault>,
    delayed_per_mille: u64,
    timeouts_ms: &'static [u64],
}

#[derive(Default)]
struct Observed {
    history: Vec<history::Operation<Call>>,
    /// The failed writes of keys that have one writer.
    errors: Vec<String>,
}

/// Returns the cluster and the faults of a random run, with majority quorums.
fn random_run(seed: u64) -> Run {
    let kind = if seed.is_multiple_of(2) { RunKind::Quorum } else { RunKind::Ring };
    let rng = SimRng::new(seed);
    let config = RunConfig { kind, ..strong_keyspace_run_config(seed) };
    let Scenario { shape, mut plan, .. } = Scenario::generate(&config, &rng);
    plan.retain(|planned| match &planned.fault {
        Fault::Alter { replication } => {
            2 * replication.read_quorum.min(replication.write_quorum) > replication.factor
        }
        Fault::AlterStrong { .. } => false,
        // Connections do not duplicate messages, and a duplicate can apply a write that has failed.
        fault => !fault.duplicates_messages(),
    });
    Run {
        shape: ClusterSpec { replication: SPEC.replication, ..shape },
        plan,
        delayed_per_mille: rng.fork("delays").pick(&[0, 50, 200]),
        timeouts_ms: &[100, 1000, 5000],
    }
}

async fn simulate(run: Run, seed: u64) -> Observed {
    let rng = SimRng::new(seed);
    let cluster = SimCluster::new(Arc::new(Trace::counts_only()), run.shape, &rng);
    faults::prepare_machines(&cluster, &run.plan);
    start_initial_nodes(&cluster).await;
    let start = cluster.scheduler.now();
    let last_fault = run.plan.iter().map(|planned| planned.ends).max().unwrap_or_default();
    let period = last_fault.since(Moment::default()).max(Duration::from_secs(5));
    let clock = AtomicU64::new(0);
    let clients = (0..CLIENTS).map(|number| {
        let mut rng = rng.fork(&format!("stamping client {number}"));
        let client = StampingClient {
            cluster: cluster.clone(),
            stamper: Stamper::new(rng.next()),
            rng,
            delayed_per_mille: run.delayed_per_mille,
            missed: Duration::ZERO,
        };
        run_client(client, number, &run, period, &clock)
    });
    let faults = faults::inject_faults(cluster.clone(), run.plan.clone(), start);
    let (clients, ()) = join(join_all(clients), faults).await;
    cluster.shut_down();
    let mut observed = Observed::default();
    for client in clients {
        observed.history.extend(client.history);
        observed.errors.extend(client.errors);
    }
    observed
}

/// Reads and writes for about `period`, and then only reads. Half of the operations are on a key that
/// only this client writes.
async fn run_client(
    mut client: StampingClient,
    number: u64,
    run: &Run,
    period: Duration,
    clock: &AtomicU64,
) -> Observed {
    let scheduler = client.cluster.scheduler.clone();
    let max_think_ms = 2 * period.as_millis() as u64 / OPERATIONS_PER_CLIENT;
    let mut observed = Observed::default();
    let final_reads = 10;
    for count in 0..OPERATIONS_PER_CLIENT + final_reads {
        let is_final = count >= OPERATIONS_PER_CLIENT;
        let think = match is_final {
            true => FINAL_READS / final_reads as u32,
            false => Duration::from_millis(client.rng.between(0, max_think_ms)),
        };
        scheduler.sleep(think).await;
        if client.rng.chance(run.delayed_per_mille) {
            client.missed += think;
        }
        let is_own = client.rng.chance(500);
        let name = match is_own {
            true => format!("own-{number}"),
            false => format!("shared-{}", client.rng.between(0, 1)),
        };
        let key = Key::from(name.as_str());
        let deadline = scheduler.now() + Duration::from_millis(client.rng.pick(run.timeouts_ms));
        let invoked = clock.fetch_add(1, Ordering::Relaxed);
        let value = Bytes::from(format!("c{number}-{count}"));
        let (call, result) = match client.rng.between(0, 9) {
            0..4 if !is_final => {
                let put = Operation::Put { value: value.clone(), ttl: None };
                (Call::Write(value), client.write(&key, put, deadline).await)
            }
            4 if !is_final => (Call::Delete, client.write(&key, Operation::Delete, deadline).await),
            _ => match client.get(&key, deadline).await {
                Some(found) => (Call::Read(found), Ok(())),
                None => continue,
            },
        };
        if is_own && result.is_err() {
            observed.errors.push(format!("{call:?} of {key}: {result:?}"));
        }
        let returned = result.is_ok().then(|| clock.fetch_add(1, Ordering::Relaxed));
        if matches!(result, Ok(()) | Err(Outcome::Unknown)) {
            let operation =
                history::Operation { client: number, key: name, call, invoked, returned };
            observed.history.push(operation);
        }
    }
    observed
}

fn violations_of_seed(seed: u64) -> Vec<String> {
    let observed = run_in_virtual_time(simulate(random_run(seed), seed));
    let completed = observed.history.iter().filter(|operation| operation.returned.is_some());
    assert!(completed.count() >= 10, "seed {seed}: the clients made no progress");
    keys_are_registers::check(&observed.history)
}

#[test]
fn keys_are_registers_under_random_faults() {
    let base = number_from_env_var("COTERIE_SIM_BASE").unwrap_or(0);
    let count = number_from_env_var("COTERIE_SIM_STAMP_SEEDS").unwrap_or(SEEDS);
    let seeds: Vec<u64> = (base..base + count).collect();
    let violations = map_in_parallel(&seeds, |seed| violations_of_seed(*seed));
    let failed = seeds.iter().zip(violations).filter(|(_, violations)| !violations.is_empty());
    let replay = |(seed, violations): (_, Vec<String>)| {
        format!("COTERIE_SIM_BASE={seed} COTERIE_SIM_STAMP_SEEDS=1: {}", violations.join("\n"))
    };
    let failed: Vec<String> = failed.map(replay).collect();
    assert!(failed.is_empty(), "{}", failed.join("\n"));
}

#[test]
#[ignore = "slow; run by cargo xtask extended"]
fn planted_stamp_bugs_are_caught() {
    use PlantedBug::{FetchedVersionIgnored, StampAssumedFetched, StampReplaced};

    for bug in [StampReplaced, StampAssumedFetched, FetchedVersionIgnored] {
        PlantedBug::set(Some(bug));
        let caught = (0..300).find(|seed| !violations_of_seed(*seed).is_empty());
        PlantedBug::set(None);
        let seed = caught.unwrap_or_else(|| panic!("{bug:?} was not caught"));
        println!("{bug:?} was caught by seed {seed}");
    }
}

#[test]
fn only_writer_of_a_key_does_not_notice_one_faulty_node() {
    let machine = 1;
    let crash = Fault::Crash {
        machines: [machine].into(),
        survival: UnsyncedDataSurvival::Pages(0),
        behind_ms: 0,
        loses_engine: false,
    };
    let faults = [
        crash,
        Fault::Pause { machine },
        Fault::SlowDisk { machine, max_job_ms: 2000 },
        Fault::StalledDisk { machine },
        Fault::Partition { side: [machine].into() },
    ];
    map_in_parallel(&faults, |fault| {
        let at_secs = |seconds| Moment::default() + Duration::from_secs(seconds);
        let plan = [(1, 4), (6, 14)].map(|(starts, ends)| PlannedFault {
            starts: at_secs(starts),
            ends: at_secs(ends),
            fault: fault.clone(),
        });
        let run =
            Run { shape: SPEC, plan: plan.into(), delayed_per_mille: 0, timeouts_ms: &[5000] };
        let observed = run_in_virtual_time(simulate(run, 1));
        assert_eq!(observed.errors, Vec::<String>::new(), "{fault:?}");
        assert_eq!(keys_are_registers::check(&observed.history), Vec::<String>::new(), "{fault:?}");
    });
}
