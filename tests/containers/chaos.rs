//! Kills, pauses and disconnects one or two random nodes at a time, under load and with security
//! enabled. Halfway through, all node certificates are replaced with nearly expired ones, which the
//! nodes must renew.
//!
//! As long as every partition has a read and a write quorum, no request to a healthy node may fail.
//! When quorums are lost, requests may fail, but each error must correctly report whether the request
//! took effect. Reads may be stale only if R + W ≤ N. At the end, every acknowledged write must be
//! present. `cargo xtask chaos` runs this test, so its output is written for users.
//!
//! Meanwhile, Redis clients use a strong keyspace and must observe a linearizable history. So must
//! Rust clients of the default keyspace, if R and W are majorities. All connect through local tunnels
//! that add TLS, with a client certificate that makes `AUTH` unnecessary.

use std::str::FromStr;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use coterie_client::Client;
use coterie_proto::v1::Level;
use coterie_test_support::harness::{WAIT_TIMEOUT, wait_until};
use coterie_test_support::ledger::assert_no_violations;
use coterie_test_support::redis::RedisClients;
use coterie_test_support::registers::RegisterLoad;
use coterie_test_support::rng::SimRng;

use crate::compose::{ComposeProject, NODES};
use crate::docker::assert_success_and_get_stdout;
use crate::faults::{Fault, FaultEvent, plan_fault_schedule};
use crate::quorums::Quorums;
use crate::renewal::{install_expiring_certificates, wait_until_certificates_are_renewed};
use crate::rust_clients::rust_clients;
use crate::verdict::{EventReport, Verdict};
use crate::workers::{NodeExpectation, WriterPool};

/// The default number of fault events in a run. They cover every kind of fault.
const DEFAULT_FAULT_EVENTS: usize = 7;
/// The number of writes that must be acknowledged in each phase: at the start, after each fault,
/// and during faults that leave quorums intact.
const WRITES_PER_PHASE: u64 = 200;
/// The number of requests that must complete during a fault, either successfully or with an error.
/// Applies to faults that may leave partitions without a quorum.
const RESPONSES_WITHOUT_QUORUM: u64 = 20;
/// Number of Redis clients.
const CLIENTS: usize = 2;
/// Number of distinct hash tags used by the Redis clients. A hash tag is the `{tag}` part of a key,
/// and selects the key's partition.
const TAGS: usize = 8;
/// The CLI exit codes for "unavailable" and "outcome unknown".
const UNAVAILABLE_EXIT_CODES: [i32; 2] = [4, 5];

#[test]
#[ignore = "needs Docker; run by cargo xtask chaos"]
fn acknowledged_writes_survive_random_faults() {
    let seed = number_from_env("COTERIE_CHAOS_SEED").unwrap_or_else(random_seed);
    let events = number_from_env("COTERIE_CHAOS_EVENTS").unwrap_or(DEFAULT_FAULT_EVENTS);
    let quorums = quorums_from_env();
    eprintln!("Starting {NODES} containers with {quorums}");
    eprintln!("To repeat these faults, add: --seed {seed} --events {events}");
    let mut rng = SimRng::new(seed);
    let mut compose = ComposeProject::start(quorums);
    print_console_addresses(&compose);
    let mut clients = start_redis_clients(&compose, &rng);
    let registers = quorums.are_majorities().then(|| start_register_load(&compose, &rng));
    let mut workers = WriterPool::new(&compose, &rng);
    workers.start();
    workers.wait_for_acknowledged_writes(WRITES_PER_PHASE, "at the start");
    let mut reports = Vec::new();
    for (number, event) in (1..).zip(plan_fault_schedule(&mut rng, events)) {
        if number == 1 + events / 2 {
            // Replace the certificates between fault events, not during one. Because the test
            // certificates are about to expire, all nodes switch to new keys within the same
            // second. A node accepts only the peer keys that it has learned from the system group.
            // A node that was disconnected at that moment would therefore miss all the new keys and
            // reject every peer. Normal certificate lifetimes avoid this problem, because nodes
            // then wait for each other to renew.
            eprintln!("Renewing all certificates");
            let short_lived = install_expiring_certificates(&compose);
            wait_until_certificates_are_renewed(&compose, &short_lived);
        }
        let description = format!("[{number}/{events}] {}", describe_event(&event));
        let is_last = number == events;
        reports.push(run_fault_event(
            &mut compose,
            &workers,
            &clients,
            registers.as_ref(),
            &event,
            &description,
            is_last,
        ));
    }
    clients.stop();
    workers.stop();
    let linearizable = registers.map(RegisterLoad::stop_and_check);
    workers.assert_no_violations("at the end");
    compose.wait_until_hints_are_delivered();
    let level = if quorums.overlap() { Level::Unspecified } else { Level::All };
    let mut lost = workers.find_lost_writes(rng.random_index(NODES), level);
    if lost.is_empty() {
        eprintln!("Restarting all nodes and reading every key from all replicas");
        wait_until_no_warnings(&compose);
        restart_cluster(&mut compose, &workers);
        lost = workers.find_lost_writes(rng.random_index(NODES), Level::All);
        clients.check_histories();
    }
    let verdict = Verdict {
        quorums,
        acknowledged_writes: workers.acknowledged_count(),
        lost_writes: lost.len(),
        stale_reads: workers.stale_read_count(),
        linearizable,
        latencies: workers.sorted_latencies(),
        events: reports,
    };
    eprintln!("\n{verdict}");
    assert_no_violations("at the end", &lost);
}

/// Reads N, R and W from the same variables as `coterie serve`, with the same defaults.
fn quorums_from_env() -> Quorums {
    let replicas =
        number_from_env("COTERIE_REPLICATION_FACTOR").unwrap_or(Quorums::DEFAULT.replicas);
    let quorum = |variable| number_from_env(variable).unwrap_or(replicas / 2 + 1);
    Quorums { replicas, read: quorum("COTERIE_READ_QUORUM"), write: quorum("COTERIE_WRITE_QUORUM") }
}

/// Prints the addresses of the TLS tunnels, through which a browser needs no certificate or token.
fn print_console_addresses(compose: &ComposeProject) {
    eprintln!("Watch the cluster in the web console of any node that is up:");
    for node in &compose.cluster.nodes {
        eprintln!("  {}  {}", node.spec.name, node.url("/ui"));
    }
}

fn start_redis_clients(compose: &ComposeProject, rng: &SimRng) -> RedisClients {
    let create = ["keyspace", "create", "firm", "--mode", "strong", "--replication-factor", "3"];
    let created = compose.exec_coterie(0, &create);
    assert_success_and_get_stdout("keyspace create", created);
    let tags = (0..TAGS).map(|tag| tag.to_string()).collect();
    RedisClients::start(CLIENTS, &compose.cluster, "firm", tags, rng)
}

/// The clients do not discover nodes, because the advertised addresses bypass the tunnels.
fn start_register_load(compose: &ComposeProject, rng: &SimRng) -> RegisterLoad {
    let nodes = compose.cluster.nodes.iter().map(|node| node.spec.client_address.to_string());
    let builder = || Client::builder().nodes(nodes.clone()).without_discovery();
    RegisterLoad::start(rust_clients(builder, rng), rng)
}

/// Injects the faults of one event, checks the cluster's behavior, heals the faults, and waits for
/// full recovery. Waiting for convergence takes seconds, so only the last event measures it.
fn run_fault_event(
    compose: &mut ComposeProject,
    workers: &WriterPool,
    clients: &RedisClients,
    registers: Option<&RegisterLoad>,
    event: &FaultEvent,
    description: &str,
    is_last: bool,
) -> EventReport {
    let victims: Vec<usize> = event.iter().map(|(node, _)| *node).collect();
    let keeps_quorums = compose.quorums.survive_loss_of(&victims);
    eprintln!("{description}{}", if keeps_quorums { "" } else { " (keys may lose their quorum)" });
    // The counters of a killed node restart at zero.
    let survivors = (0..NODES).filter(|&node| !event.contains(&(node, Fault::Kill)));
    let hints_before: u64 = survivors.map(|node| compose.delivered_hints(node)).sum();
    // Before injecting the faults, mark the affected nodes as allowed to fail, so that the load
    // workers do not count the resulting errors as test failures.
    set_node_expectations(
        workers,
        &victims,
        if keeps_quorums { NodeExpectation::Healthy } else { NodeExpectation::Degraded },
    );
    event.iter().for_each(|&(node, fault)| fault.inject(compose, node));
    wait_until_victims_are_detected_down(compose, &victims, description);
    if keeps_quorums {
        workers.wait_for_acknowledged_writes(WRITES_PER_PHASE, &format!("during {description}"));
        registers.inspect(|load| load.wait_for_progress(&format!("during {description}")));
    } else {
        workers.wait_for_completed_attempts(
            RESPONSES_WITHOUT_QUORUM,
            &format!("during {description}"),
        );
    }
    // The strong keyspace always has three replicas.
    if Quorums::DEFAULT.survive_loss_of(&victims) {
        clients.wait_for_progress(0..TAGS, &format!("during {description}"));
    }
    assert_isolated_node_rejects_writes(compose, event);
    // Remove the faults. Wait until the affected nodes have reconnected before the workers again
    // treat a failed request as a test failure.
    for &(node, fault) in event {
        fault.heal(compose, node);
        workers.reconnect_to(node);
        workers.set_expectation(node, NodeExpectation::Recovering);
    }
    let healed = Instant::now();
    compose.cluster.wait_until_formed();
    victims.iter().for_each(|&node| workers.reconnect_to(node));
    wait_for_connectivity(compose, &victims);
    set_node_expectations(workers, &[], NodeExpectation::Healthy);
    let time_to_converge = is_last.then(|| {
        compose.wait_until_converged(healed);
        healed.elapsed()
    });
    workers.wait_for_acknowledged_writes(WRITES_PER_PHASE, &format!("after {description}"));
    clients.wait_for_progress(0..TAGS, &format!("after {description}"));
    registers.inspect(|load| load.wait_for_progress(&format!("after {description}")));
    compose.wait_until_hints_are_delivered();
    workers.assert_no_violations(description);
    let hints_after: u64 = (0..NODES).map(|node| compose.delivered_hints(node)).sum();
    let report =
        EventReport::new(&workers.take_failures(), hints_after - hints_before, time_to_converge);
    eprintln!("      recovered: {report}");
    report
}

/// Waits until each node that was affected by a fault can write to all other nodes again.
///
/// Waiting for gossip is not enough, because gossip can report a node as up when a peer connection
/// to that node is still half-open. Requests on that connection fail until it is detected as dead.
/// The check writes sixteen keys, which is enough for their replicas to cover all other nodes.
fn wait_for_connectivity(compose: &ComposeProject, victims: &[usize]) {
    for &victim in victims {
        let node = &compose.cluster.nodes[victim];
        wait_until("a victim reaches all others", WAIT_TIMEOUT, || {
            for number in 0..16 {
                let path = format!("/kv/healed-{number}?level=all");
                let reply = node.try_http_request("PUT", &path, &[], b"{\"value\":\"v\"}");
                let reply = reply.map_err(|error| error.to_string())?;
                if reply.status != 200 {
                    return Err(reply.text());
                }
            }
            Ok(())
        });
    }
}

/// Restarts all nodes with their renewed certificates.
fn restart_cluster(compose: &mut ComposeProject, workers: &WriterPool) {
    compose.run_compose_command(&["stop"]);
    compose.run_compose_command(&["start"]);
    compose.cluster.wait_until_formed();
    workers.reconnect_to_all_nodes();
}

/// Allows any request to the nodes in `victims` to fail, and sets the expected behavior of all
/// other nodes to `others`.
fn set_node_expectations(workers: &WriterPool, victims: &[usize], others: NodeExpectation) {
    for node in 0..NODES {
        let is_victim = victims.contains(&node);
        workers.set_expectation(node, if is_victim { NodeExpectation::Faulty } else { others });
    }
}

fn wait_until_victims_are_detected_down(
    compose: &ComposeProject,
    victims: &[usize],
    description: &str,
) {
    let nodes = &compose.cluster.nodes;
    let observers: Vec<_> = (0..NODES).filter(|node| !victims.contains(node)).collect();
    wait_until(&format!("the other nodes detect {description}"), WAIT_TIMEOUT, || {
        for &observer in &observers {
            for &victim in victims {
                let member = nodes[observer].member_status(&nodes[victim].spec.name)?;
                if member["state"] == "up" {
                    return Err(format!("{} sees {member}", nodes[observer].spec.name));
                }
            }
        }
        Ok(())
    });
}

/// Asserts that a disconnected node does not acknowledge a QUORUM write.
fn assert_isolated_node_rejects_writes(compose: &ComposeProject, event: &FaultEvent) {
    for &(node, fault) in event {
        if fault == Fault::Disconnect && compose.quorums.replicas > 1 {
            let output =
                compose.exec_coterie(node, &["put", "lonely", "value", "--level", "quorum"]);
            let code = output.status.code().unwrap_or_default();
            let name = compose.service_name(node);
            assert!(
                UNAVAILABLE_EXIT_CODES.contains(&code),
                "disconnected node {name} returned {output:?}"
            );
        }
    }
}

/// Waits until no node reports a warning in its status, to check that the faults did not corrupt
/// any data.
///
/// Corruption warnings are permanent, so they make this wait time out. Other warnings, such as a
/// missing leader, clear up. Warnings about slow nodes are ignored, because a recent fault or a
/// busy machine can cause them.
fn wait_until_no_warnings(compose: &ComposeProject) {
    for node in &compose.cluster.nodes {
        wait_until(&format!("{} has no warnings", node.spec.name), WAIT_TIMEOUT, || {
            let status = node.status()?;
            let warnings = status["warnings"].as_array().expect("a list").iter();
            let mut texts = warnings.map(|text| text.to_string());
            texts.find(|text| !text.contains(" is slow (")).map_or(Ok(()), Err)
        });
    }
}

fn describe_event(event: &FaultEvent) -> String {
    let describe_fault = |(node, fault): &(usize, Fault)| format!("{fault:?} n{}", node + 1);
    event.iter().map(describe_fault).collect::<Vec<_>>().join(" and ").to_lowercase()
}

pub(crate) fn number_from_env<T: FromStr>(variable: &str) -> Option<T> {
    let text = std::env::var(variable).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{variable} is a number")))
}

pub(crate) fn random_seed() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970");
    u64::from(since.subsec_nanos()) ^ u64::from(std::process::id()) << 32
}
