//! Increments and reads of one counter under random faults.
//!
//! Each call is a single cheap command, so its turn runs inline unless a read could block. The
//! parent module's workload cannot cover this, because its journal needs `APPEND` and `STRLEN`.

use std::collections::BTreeSet;
use std::time::Duration;

use coterie_core::shard::procedure::call::CallMode;
use coterie_core::types::Moment;
use coterie_node::service::Node;
use coterie_redis_engine::reply::RespValue;
use coterie_test_support::parallel::map_in_parallel;
use coterie_test_support::rng::SimRng;
use futures_util::future::join_all;

use super::{CLIENTS, COUNTER, Fixture, PHASE, flatten};
use crate::directed::retry;
use crate::faults::{FAULT_KINDS_WITH_RAFT, inject_faults, plan_faults};
use crate::requests::Outcome;
use crate::run::{RunKind, run_in_virtual_time};
use crate::strong::wait_until_groups_healthy;

/// What a client learned about its call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CounterResponse {
    Value(u64),
    NoEffect,
    Unknown,
}

/// An `INCR` or a `GET`, with its response.
#[derive(Clone, Copy, Debug)]
struct CounterEvent {
    is_increment: bool,
    response: CounterResponse,
    started: Moment,
    ended: Moment,
}

impl CounterEvent {
    fn value(&self) -> Option<u64> {
        match self.response {
            CounterResponse::Value(value) => Some(value),
            CounterResponse::NoEffect | CounterResponse::Unknown => None,
        }
    }
}

async fn execute(fixture: &Fixture, node: &Node, is_increment: bool) -> CounterResponse {
    let mode = if is_increment { CallMode::Write } else { CallMode::ReadOnly };
    let name = if is_increment { "INCR" } else { "GET" };
    let commands = [format!("{name} {COUNTER}")];
    let batch = match fixture.call(node, mode, Duration::ZERO, &commands).await {
        Ok(batch) => batch,
        Err(error) if error.outcome() == Outcome::Unknown => return CounterResponse::Unknown,
        Err(_) => return CounterResponse::NoEffect,
    };
    match &batch.replies[0] {
        RespValue::Error(error) if error.text.starts_with("OOM disk is full") => {
            CounterResponse::NoEffect
        }
        RespValue::Null => CounterResponse::Value(0),
        reply => match flatten(reply).concat().parse() {
            Ok(value) => CounterResponse::Value(value),
            Err(_) => panic!("unexpected reply to {name}: {reply:?}"),
        },
    }
}

async fn send(fixture: &Fixture, machine: usize, is_increment: bool) -> CounterEvent {
    let started = fixture.cluster.scheduler.now();
    let mut response = CounterResponse::NoEffect;
    if let Some(mut session) = fixture.cluster.session(machine) {
        let node = session.node.clone();
        response = tokio::select! { biased;
            () = session.wait_for_crash() => CounterResponse::Unknown,
            result = execute(fixture, &node, is_increment) => result,
        };
    }
    CounterEvent { is_increment, response, started, ended: fixture.cluster.scheduler.now() }
}

async fn run_client(fixture: &Fixture, mut rng: SimRng) -> Vec<CounterEvent> {
    const STEP_US: u64 = 100_000;
    let scheduler = &fixture.cluster.scheduler;
    let until = scheduler.now() + PHASE;
    let mut events = Vec::new();
    while scheduler.now() < until {
        // Pauses end at nearly the same time, so that calls share a turn or their turns overlap.
        if rng.chance(700) {
            let pause_us = STEP_US - scheduler.now().0 % STEP_US + rng.between(0, 4_000);
            scheduler.sleep(Duration::from_micros(pause_us)).await;
        }
        let machine = rng.random_index(fixture.cluster.spec.machines);
        events.push(send(fixture, machine, rng.chance(700)).await);
    }
    events
}

/// Checks that no increment was lost or applied twice, and that no read was stale.
fn check_counter(events: &[CounterEvent]) -> Result<(), String> {
    let mut results_of_increments = BTreeSet::new();
    for event in events {
        let Some(value) = event.value() else { continue };
        if event.is_increment && !results_of_increments.insert(value) {
            return Err(format!("{event:?} has the result of another increment"));
        }
        let earlier = events.iter().filter(|other| other.ended < event.started);
        let observed = earlier.filter_map(CounterEvent::value).max().unwrap_or(0);
        let min = observed + u64::from(event.is_increment);
        let possible_increments = events.iter().filter(|other| {
            other.is_increment
                && other.response != CounterResponse::NoEffect
                && other.started <= event.ended
        });
        let max = possible_increments.count() as u64;
        if !(min..=max).contains(&value) {
            return Err(format!("expected a value from {min} to {max} for {event:?}"));
        }
    }
    Ok(())
}

async fn check_after_faults(
    fixture: &Fixture,
    mut events: Vec<CounterEvent>,
) -> Result<(), String> {
    let cluster = &fixture.cluster;
    let mut problems = wait_until_groups_healthy(cluster).await;
    let read = || async {
        let event = send(fixture, 0, false).await;
        event.value().is_some().then_some(event).ok_or(())
    };
    events.push(retry(cluster, read).await.or(Err("the counter is not readable"))?);
    check_counter(&events)?;
    problems.extend(cluster.steps.violations().iter().map(|it| format!("{it:?}")));
    if problems.is_empty() { Ok(()) } else { Err(format!("{problems:?}")) }
}

async fn simulate(seed: u64) -> Result<(), String> {
    let rng = SimRng::new(seed);
    let fixture = Fixture::new(&rng).await;
    let cluster = &fixture.cluster;
    let machines = cluster.spec.machines;
    let plan = plan_faults(&mut rng.fork("faults"), machines, PHASE, FAULT_KINDS_WITH_RAFT);
    let clients =
        (0..CLIENTS).map(|client| run_client(&fixture, rng.fork(&format!("client {client}"))));
    let faults = inject_faults(cluster.clone(), plan, cluster.scheduler.now());
    let (events, ()) = tokio::join!(join_all(clients), faults);
    let result = check_after_faults(&fixture, events.concat()).await;
    cluster.shut_down();
    result
}

/// Runs a seed on a new thread, so that no thread-local state carries over between runs.
fn run_seed(seed: u64) -> Result<(), String> {
    let run = move || run_in_virtual_time(simulate(seed));
    let joined = std::thread::scope(|scope| scope.spawn(run).join());
    let result = joined.unwrap_or_else(|_| Err("the run panicked".to_owned()));
    result.map_err(|violation| {
        format!(
            "seed {seed}: {violation}\n  replay: COTERIE_SIM_KIND=strong COTERIE_SIM_BASE={seed} \
             COTERIE_SIM_SEEDS=1 cargo test --features full-simulation \
             --test simulation fresh_seeds_run_inline_turns"
        )
    })
}

/// Runs the even seeds among the fresh seeds for strong keyspaces.
#[test]
fn fresh_seeds_run_inline_turns() {
    let seeds: Vec<u64> = crate::fresh_run_configs()
        .into_iter()
        .filter(|config| config.kind == RunKind::Strong && config.seed.is_multiple_of(2))
        .map(|config| config.seed)
        .collect();
    let results = map_in_parallel(&seeds, |seed| run_seed(*seed));
    println!("{} fresh seeds with inline turns", seeds.len());
    let failures: Vec<String> = results.into_iter().filter_map(Result::err).collect();
    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
}

#[test]
fn counter_check_detects_lost_and_duplicated_increments() {
    let event = |started: u64, is_increment: bool, value: u64| CounterEvent {
        is_increment,
        response: CounterResponse::Value(value),
        started: Moment(started),
        ended: Moment(started + 1),
    };
    let first = event(0, true, 1);
    assert_eq!(check_counter(&[first, event(2, true, 2), event(4, false, 2)]), Ok(()));
    for wrong in [event(0, true, 1), event(2, false, 0), event(2, false, 2)] {
        assert!(check_counter(&[first, wrong]).is_err(), "{wrong:?}");
    }
}
