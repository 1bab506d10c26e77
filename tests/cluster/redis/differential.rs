//! Differential test: sends the same random commands, including invalid ones, to a cluster and to a
//! real Redis server, and compares the replies and the final contents.
//!
//! A seed determines the commands, the protocol version and the keyspace. Most seeds use database
//! 0, with pipelines, transactions and scripts. The others use a sharded or a quorum keyspace, with
//! the commands that the command table lists for it.
//!
//! `COTERIE_REDIS_SEED` sets the first seed, and `COTERIE_REDIS_SEEDS` the number of seeds.

mod compare;
mod fixed_cases;
mod generate;
mod keyspace;
mod replay;
mod templates;

use std::net::{SocketAddr, TcpStream};
use std::process::{Child, Command, Stdio};

use coterie_test_support::harness::{WAIT_TIMEOUT, wait_until};
use coterie_test_support::ports::free_address;

use self::generate::{Generator, Step, generated_names};
use self::keyspace::KeyspaceKind;
use self::replay::{Difference, Servers, replay};
use self::templates::EXCLUDED;
use super::{RespConnection, RespReply};
use crate::expiry::unix_time_ms;
use crate::strong::start_strong_cluster_with_arguments;

/// The number of seeds, unless `COTERIE_REDIS_SEEDS` is set.
const DEFAULT_SEEDS: u64 = 12;

/// The keyspace kinds for consecutive seeds. The length is odd, so that each kind is tested with
/// both protocol versions.
const KEYSPACE_ROTATION: [KeyspaceKind; 5] = [
    KeyspaceKind::Sharded,
    KeyspaceKind::OneShard,
    KeyspaceKind::OneShard,
    KeyspaceKind::Quorum,
    KeyspaceKind::OneShard,
];

/// The time after which a failing sequence is reported without shrinking it further.
const MAX_SHRINK_TIME_MS: u64 = 30_000;

/// A Redis server without persistence, which is killed on drop.
struct RedisServer(Child);

impl RedisServer {
    fn start(address: SocketAddr) -> Self {
        let mut command = Command::new("redis-server");
        command.args(["--bind", "127.0.0.1", "--port", &address.port().to_string()]);
        command.args(["--save", "", "--appendonly", "no"]);
        // Redis checks the timeouts of blocked clients on a timer, and `SORT` uses the locale.
        command.args(["--hz", "500"]).env("LC_ALL", "C");
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).spawn();
        let redis = RedisServer(child.expect("redis-server is installed"));
        wait_until("Redis accepts connections", WAIT_TIMEOUT, || {
            TcpStream::connect(address).map(drop)
        });
        redis
    }
}

impl Drop for RedisServer {
    fn drop(&mut self) {
        let _result = (self.0.kill(), self.0.wait());
    }
}

/// Removes as many steps as possible while the same command still gets different replies.
fn shrink(servers: &Servers, steps: &mut Vec<Step>, difference: &mut Box<Difference>) {
    let deadline_ms = unix_time_ms() + MAX_SHRINK_TIME_MS;
    for chunk_len in [32, 8, 1] {
        // The first step creates the fixed keys.
        for start in (1..steps.len()).step_by(chunk_len).rev() {
            if unix_time_ms() > deadline_ms {
                return;
            }
            let mut fewer = steps.clone();
            fewer.drain(start..(start + chunk_len).min(steps.len()));
            if let Err(found) = replay(servers, &fewer)
                && found.command.arguments == difference.command.arguments
            {
                *steps = fewer;
                *difference = found;
            }
        }
    }
}

fn check_seed(nodes: [SocketAddr; 3], redis: SocketAddr, seed: u64) {
    let keyspace = KEYSPACE_ROTATION[seed as usize % KEYSPACE_ROTATION.len()];
    let servers = Servers {
        // Writes through different nodes within the same millisecond may be ordered either way in a
        // last-write-wins keyspace.
        nodes: if keyspace == KeyspaceKind::Quorum { [nodes[0]; 3] } else { nodes },
        redis,
        keyspace,
        protocol: if seed.is_multiple_of(2) { "2" } else { "3" },
    };
    let mut generator = Generator::new(seed, |name| keyspace.supports_name(name));
    let mut steps = match keyspace {
        KeyspaceKind::OneShard => generator.mixed_sequence(),
        KeyspaceKind::Sharded | KeyspaceKind::Quorum => generator.plain_sequence(),
    };
    steps.iter_mut().for_each(|step| step.commands.retain(|command| keyspace.supports(command)));
    let Err(mut difference) = replay(&servers, &steps) else { return };
    println!("seed {seed}: the replies differ for {difference}\nshrinking");
    shrink(&servers, &mut steps, &mut difference);
    println!("SELECT {}, HELLO {}", keyspace.database(), servers.protocol);
    for Step { connection, commands } in &steps {
        commands.iter().for_each(|command| println!("connection {connection}: {command}"));
    }
    panic!(
        "seed {seed}: the replies differ for {difference}\nreplay: COTERIE_REDIS_SEED={seed} \
         COTERIE_REDIS_SEEDS=1 cargo test --test cluster differential -- --ignored --nocapture"
    );
}

fn number_from_environment(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} must be a decimal number")))
}

#[test]
#[ignore = "requires redis-server, which .ci/run installs"]
fn replies_and_contents_match_redis() {
    let cluster = start_strong_cluster_with_arguments(&[]);
    let nodes = [0, 1, 2].map(|node: usize| cluster.nodes[node].spec.client_address);
    let redis = free_address();
    let _redis_server = RedisServer::start(redis);
    let first_seed = number_from_environment("COTERIE_REDIS_SEED").unwrap_or(0);
    let seed_count = number_from_environment("COTERIE_REDIS_SEEDS").unwrap_or(DEFAULT_SEEDS);
    for seed in first_seed..first_seed + seed_count {
        check_seed(nodes, redis, seed);
    }
    fixed_cases::check_copied_sketches(nodes[0], redis);
    fixed_cases::check_no_command_is_unknown(nodes[0], redis);
}

#[test]
fn every_command_is_generated_or_excluded() {
    let generated = generated_names();
    let is_excluded = |name: &str| EXCLUDED.iter().any(|(excluded, _)| *excluded == name);
    let supported: Vec<&str> = coterie_redis::commands().map(|command| command.name).collect();
    let mut uncovered = supported.clone();
    uncovered.retain(|name| !generated.contains(*name) && !is_excluded(name));
    assert!(uncovered.is_empty(), "add {uncovered:?} to the templates, or exclude them");
    for (name, reason) in EXCLUDED {
        let is_needed = supported.contains(name) && !generated.contains(*name);
        assert!(is_needed, "{name} is excluded because {reason}, but is generated or unsupported");
    }
}
