//! Each key of the default keyspace is a register for our clients, while nodes fail and the ring
//! changes. The wall clocks of the clients differ from those of the nodes by an hour.
//!
//! The Python client takes part if `COTERIE_TEST_PYTHON` names an interpreter that has it.

mod processes;
#[path = "../containers/rust_clients.rs"]
mod rust_clients;

use std::time::Duration;
use std::{env, fs};

use coterie_client::Client;
use coterie_test_support::harness::{Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli};
use coterie_test_support::network::{RegionNetwork, client_ip, peer_ip};
use coterie_test_support::registers::RegisterLoad;
use coterie_test_support::rng::SimRng;

use self::processes::{Cli, Python};
use self::rust_clients::rust_clients;
use crate::clocks::prepare_cluster_with_clock_jump;

const HOUR_S: i64 = 3600;
/// The nodes that the cluster starts with. One more joins later.
const MEMBERS: usize = 3;
/// The number of random faults before, between and after the ring changes of the long test.
const FAULTS_PER_RING: usize = 5;

#[test]
fn keys_are_registers_while_nodes_fail_and_join() {
    let mut cluster = prepare_cluster(-HOUR_S);
    // A busy machine can exceed the default timeouts without any fault.
    for node in &mut cluster.nodes {
        node.spec.arguments.push("--request-timeout=10s".to_owned());
    }
    let mut run = Run::start(cluster, -HOUR_S, Some(WAIT_TIMEOUT), &SimRng::new(1));
    run.survive(&[(0, Fault::Freeze)]);
    run.survive(&[(1, Fault::Kill)]);
    run.add_node();
    run.survive(&[(2, Fault::Freeze)]);
    run.finish();
}

#[test]
#[ignore = "needs root; run by cargo xtask extended --only registers"]
fn keys_are_registers_under_random_faults() {
    let seed = env::var("COTERIE_CHAOS_SEED").map_or(1, |seed| seed.parse().expect("a number"));
    println!("replay the faults with COTERIE_CHAOS_SEED={seed}");
    let mut rng = SimRng::new(seed);
    let network = RegionNetwork::create(MEMBERS as u8 + 1);
    let ahead_s = rng.pick(&[-HOUR_S, HOUR_S]);
    let mut cluster = prepare_cluster(ahead_s);
    for (namespace, node) in (0..).zip(&mut cluster.nodes) {
        node.spec.wrapper = network.wrapper(namespace);
        node.spec.arguments.push("--insecure".to_owned());
        node.spec.client_address.set_ip(client_ip(namespace).into());
        node.spec.peer_address.set_ip(peer_ip(namespace).into());
        node.spec.seeds.iter_mut().for_each(|seed| seed.set_ip(peer_ip(0).into()));
    }
    let mut run = Run::start(cluster, ahead_s, None, &rng);
    let faults = [Fault::Freeze, Fault::Kill, Fault::Cut(&network)];
    for change_ring in [Run::add_node, Run::remove_node, |_: &mut Run| {}] {
        for _ in 0..FAULTS_PER_RING {
            let first = rng.random_index(MEMBERS);
            let victims = [first, (first + 1) % MEMBERS].map(|node| (node, rng.pick(&faults)));
            run.survive(if rng.chance(250) { &victims } else { &victims[..1] });
        }
        change_ring(&mut run);
    }
    run.finish();
}

/// Prepares nodes whose clocks are `ahead_s` seconds ahead of the machine's.
fn prepare_cluster(ahead_s: i64) -> Cluster {
    let (cluster, clocks_are_shifted) = prepare_cluster_with_clock_jump(MEMBERS + 1, ahead_s);
    fs::write(clocks_are_shifted, "").expect("written");
    cluster
}

#[derive(Clone, Copy)]
enum Fault<'a> {
    Freeze,
    Kill,
    /// The node loses its peers, but not its clients.
    Cut(&'a RegionNetwork),
}

struct Run {
    // The nodes are dropped first, so that a failed test does not wait for a frozen one.
    cluster: Cluster,
    spare: Option<NodeProcess>,
    load: RegisterLoad,
    /// The errors on keys with one writer, while at most one node was faulty.
    errors: Vec<String>,
}

impl Run {
    /// Starts the members and the clients. Only `timeout` differs from the clients' defaults.
    fn start(mut cluster: Cluster, ahead_s: i64, timeout: Option<Duration>, rng: &SimRng) -> Run {
        let spare = cluster.nodes.pop();
        cluster.nodes.iter_mut().for_each(NodeProcess::start);
        cluster.wait_until_formed();
        let nodes: Vec<_> =
            cluster.nodes.iter().map(|it| it.spec.client_address.to_string()).collect();
        let builder = || match timeout {
            Some(timeout) => Client::builder().nodes(&nodes).timeout(timeout),
            None => Client::builder().nodes(&nodes),
        };
        let mut clients = rust_clients(builder, rng);
        // The CLI's clock is wrong in the other direction.
        let mut environment = cluster.nodes[0].spec.environment.clone();
        environment.push(("SICK_LATE_S".to_owned(), (-2 * ahead_s).to_string()));
        let mut options = vec![format!("--node={}", nodes.join(","))];
        options.extend(timeout.map(|timeout| format!("--timeout={}s", timeout.as_secs())));
        clients.push(Box::new(Cli { options, environment }));
        if let Some(interpreter) = env::var_os("COTERIE_TEST_PYTHON") {
            clients.push(Box::new(Python::start(&interpreter, &nodes)));
        }
        let load = RegisterLoad::start(clients, rng);
        let mut run = Run { cluster, spare, load, errors: Vec::new() };
        run.expect_progress_without_errors("at the start");
        run
    }

    fn expect_progress_without_errors(&mut self, context: &str) {
        self.load.wait_for_progress(context);
        let errors = self.load.take_single_writer_errors().into_iter();
        self.errors.extend(errors.map(|error| format!("{context}: {error}")));
    }

    /// Injects and heals faults. Keys with one writer may have errors only if there are several.
    fn survive(&mut self, faults: &[(usize, Fault<'_>)]) {
        let mut context = String::new();
        for &(index, fault) in faults {
            let node = &mut self.cluster.nodes[index];
            let state = match fault {
                Fault::Freeze => {
                    node.pause();
                    "frozen"
                }
                Fault::Kill => {
                    node.kill();
                    "killed"
                }
                Fault::Cut(network) => {
                    network.cut_off(index as u8);
                    "cut off"
                }
            };
            context += &format!("[{} {state}]", node.spec.name);
        }
        println!("{context}");
        match faults {
            [_] => self.expect_progress_without_errors(&format!("during {context}")),
            _ => self.wait_until_detected(faults),
        }
        for &(index, fault) in faults {
            match fault {
                Fault::Freeze => self.cluster.nodes[index].resume(),
                Fault::Kill => self.cluster.nodes[index].start(),
                Fault::Cut(network) => network.reconnect(index as u8),
            }
        }
        self.cluster.wait_until_formed();
        if faults.len() > 1 {
            self.load.wait_for_progress(&format!("after {context}"));
            self.load.take_single_writer_errors();
        }
        self.expect_progress_without_errors(&format!("after {context}"));
    }

    fn wait_until_detected(&self, faults: &[(usize, Fault<'_>)]) {
        let is_healthy = |node: &usize| faults.iter().all(|(victim, _)| victim != node);
        let viewer = (0..MEMBERS).find(is_healthy).expect("a healthy node");
        for (victim, _) in faults {
            self.cluster.wait_for_member_state(viewer, *victim, "down");
        }
    }

    fn add_node(&mut self) {
        let mut node = self.spare.take().expect("a spare node");
        node.start();
        self.cluster.nodes.push(node);
        self.cluster.wait_until_formed();
        self.expect_progress_without_errors("during a join");
    }

    fn remove_node(&mut self) {
        let node = self.cluster.nodes.pop().expect("a node");
        let leave = ["cluster", "leave", &node.spec.name, "--wait"];
        let (code, _, errors) = run_coterie_cli(&self.cluster.nodes[0], &leave);
        assert_eq!(code, 0, "{errors}");
        self.cluster.wait_until_formed();
        self.expect_progress_without_errors("during a leave");
    }

    fn finish(self) {
        println!("{}", self.load.stop_and_check());
        assert!(self.errors.is_empty(), "errors on keys with one writer: {:#?}", self.errors);
    }
}
