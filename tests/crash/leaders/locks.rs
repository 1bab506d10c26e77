//! Checks that a lock is not granted again before it expires, even when its holder and Raft leaders
//! are paused, and that fencing tokens increase.
//!
//! Each contender is a separate `coterie lock` process, which records its fencing token once it
//! holds the lock. A paused holder never releases the lock, so the next holder can only get the
//! lock after it expires. A fencing token contains the time of the grant, so the test checks that
//! the time in the next holder's token is not earlier than the expiry.

use std::fs;
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::Duration;

use coterie_test_support::binary::coterie_command;
use coterie_test_support::harness::{Cluster, NodeProcess, WAIT_TIMEOUT, signals, wait_for};

use crate::leaders::admin::ClusterAdmin;
use crate::leaders::workers::KEYSPACE;
use crate::leaders::{ARGUMENTS, NODES};
use crate::plan::{TestPlan, sleep_for_random_time};

const LOCK: &str = "job";
/// The lock's TTL: how long it remains held after its holder stops renewing it.
const TTL: &str = "3s";
/// How long the test waits for another contender to acquire the lock.
///
/// The timeout is long because, while leaders are paused, a contender can be granted the lock
/// without receiving the response. That grant must then expire, and this can happen several times
/// in a row.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(90);
/// The shell command that a contender runs while it holds the lock. It appends the contender's
/// number and fencing token to a file, and then runs until stdin is closed.
const RECORD_TOKEN: &str = r#"echo "$0 $COTERIE_FENCING_TOKEN" >>"$1"; exec cat"#;
/// The exit code of `coterie lock` after losing the lock.
const LOCK_LOST: i32 = 8;

/// A process that competes for the lock.
struct LockContender {
    number: usize,
    node: usize,
    child: Child,
}

impl LockContender {
    fn send_signal(&self, name: &str) {
        signals::send_signal(self.child.id(), name);
    }
}

impl Drop for LockContender {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The processes that compete for the lock, one per node, and their shared file. Every lock holder
/// records its fencing token in that file.
struct LockContest<'a> {
    cluster: &'a Cluster,
    contenders: Vec<LockContender>,
    tokens: PathBuf,
    /// For each contender process, the highest fencing token that had been recorded when the
    /// process started. The entries are in start order.
    highest_at_start: Vec<u64>,
}

/// A lock whose holder is paused.
#[derive(Debug)]
struct HeldLock {
    /// The holder's index in the list of contenders.
    holder_index: usize,
    token: u64,
    expires_at_ms: u64,
    /// The node that leads the lock's group.
    leader: usize,
}

impl<'a> LockContest<'a> {
    fn start(cluster: &'a Cluster) -> Self {
        let tokens = cluster.root.path().join("tokens");
        fs::write(&tokens, "").expect("a file for tokens");
        let mut contest =
            LockContest { cluster, contenders: Vec::new(), tokens, highest_at_start: Vec::new() };
        for node in 0..NODES {
            let contender = contest.spawn_contender(node);
            contest.contenders.push(contender);
        }
        contest
    }

    fn spawn_contender(&mut self, node: usize) -> LockContender {
        let number = self.highest_at_start.len();
        self.highest_at_start
            .push(self.recorded_fencing_tokens().last().map_or(0, |(token, _)| *token));
        let address = self.cluster.nodes[node].spec.client_address.to_string();
        let mut command = coterie_command();
        command.args(["--node", &address, "lock", LOCK, "-k", KEYSPACE]);
        command.args(["--ttl", TTL, "--wait", "10m", "--", "sh", "-c", RECORD_TOKEN]);
        command.arg(number.to_string()).arg(&self.tokens);
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        LockContender { number, node, child: command.spawn().expect("the coterie binary runs") }
    }

    /// Returns all recorded tokens in ascending order, each with its holder's number.
    fn recorded_fencing_tokens(&self) -> Vec<(u64, usize)> {
        let recorded = fs::read_to_string(&self.tokens).expect("text");
        let parse = |line: &str| {
            let (number, token) = line.split_once(' ').expect("a number and a token");
            (token.parse().expect("a token"), number.parse().expect("a number"))
        };
        let mut tokens: Vec<(u64, usize)> = recorded.lines().map(parse).collect();
        tokens.sort_unstable();
        tokens
    }

    /// Replaces the contenders that exited because they could not reach a leader or lost the lock.
    /// A contender is not replaced while its node is the `paused` one.
    fn replace_exited_contenders(&mut self, paused: Option<usize>) {
        for index in 0..self.contenders.len() {
            let LockContender { node, child, .. } = &mut self.contenders[index];
            let has_exited = child.try_wait().expect("a child process").is_some();
            if has_exited && Some(*node) != paused {
                let node = *node;
                self.contenders[index] = self.spawn_contender(node);
            }
        }
    }

    /// Pauses the process that acquired the lock most recently. If it turns out not to hold the
    /// lock anymore, resumes it and returns an error.
    fn pause_holder(&mut self) -> Result<HeldLock, String> {
        self.replace_exited_contenders(None);
        let (token, number) =
            self.recorded_fencing_tokens().pop().ok_or("no contender has acquired the lock yet")?;
        let holder_index = self.contenders.iter().position(|contender| contender.number == number);
        let holder_index = holder_index.ok_or("the last holder has exited")?;
        let holder = &self.contenders[holder_index];
        holder.send_signal("STOP");
        let held = self.lock_expiry_and_leader(holder);
        if held.is_err() {
            holder.send_signal("CONT");
        }
        held.map(|(expires_at_ms, leader)| HeldLock { holder_index, token, expires_at_ms, leader })
    }

    /// Returns the expiry of `holder`'s lock and the index of the node that leads its group.
    fn lock_expiry_and_leader(&self, holder: &LockContender) -> Result<(u64, usize), String> {
        let nodes = &self.cluster.nodes;
        let path = format!("/v1/kv/{KEYSPACE}/{LOCK}");
        let reply = nodes[holder.node].try_http_request("GET", &path, &[], b"");
        let reply = reply.map_err(|error| error.to_string())?;
        let is_leader = |node: &NodeProcess| {
            node.spec.client_address.to_string() == reply.header("coterie-leader")
        };
        let leader = nodes.iter().position(is_leader);
        let held = if reply.status == 200 { reply.json() } else { return Err(reply.text()) };
        // The lock's value contains the holder's PID.
        let process = format!(":{}#", holder.child.id());
        let is_holder = held["value"].as_str().is_some_and(|value| value.contains(&process));
        let found = held["expires_at_ms"].as_u64().zip(leader).filter(|_| is_holder);
        found.ok_or_else(|| held.to_string())
    }
}

#[test]
fn lock_is_not_granted_before_expiry() {
    let test = "leaders::locks::lock_is_not_granted_before_expiry";
    let plan = TestPlan::new(test, 3, 12);
    let mut rng = plan.rng();
    let cluster = Cluster::start_with(NODES, &ARGUMENTS);
    let admin = ClusterAdmin::start(&cluster);
    let mut contest = LockContest::start(&cluster);
    for round in 0..plan.rounds {
        sleep_for_random_time(&mut rng, 0, 1000);
        let held = wait_for("a holder is paused", WAIT_TIMEOUT, || contest.pause_holder());
        // In addition to the lock holder, pause up to one node. The rounds cycle through three
        // cases: the Raft leader of the lock's group, no node, and the node that the holder is
        // connected to.
        let candidates =
            [Some(held.leader), None, Some(contest.contenders[held.holder_index].node)];
        let paused = candidates[round % candidates.len()];
        paused.into_iter().for_each(|node| cluster.nodes[node].pause());
        let next = wait_for("the lock has another holder", HANDOVER_TIMEOUT, || {
            contest.replace_exited_contenders(paused);
            let later = contest
                .recorded_fencing_tokens()
                .into_iter()
                .find(|(token, _)| *token > held.token);
            later.ok_or("no new holder yet")
        });
        // A fencing token consists of its log entry's timestamp in milliseconds, followed by a
        // 16-bit counter. Shifting out the counter gives the time at which the lock was granted.
        assert!(
            next.0 >> 16 >= held.expires_at_ms,
            "{next:?} was granted before the expiry of {held:?}"
        );
        paused.into_iter().for_each(|node| cluster.nodes[node].resume());
        let resumed = &mut contest.contenders[held.holder_index];
        resumed.send_signal("CONT");
        let status = wait_for("the resumed holder exits", WAIT_TIMEOUT, || {
            resumed.child.try_wait().expect("a child process").ok_or("still running")
        });
        assert_eq!(status.code(), Some(LOCK_LOST), "{held:?}");
        admin.wait_for_leaders();
    }
    let tokens = contest.recorded_fencing_tokens();
    println!(
        "{} contenders acquired the lock {} times",
        contest.highest_at_start.len(),
        tokens.len()
    );
    for pair in tokens.windows(2) {
        assert!(pair[0].0 < pair[1].0, "two holders have the same token: {pair:?}");
    }
    for (token, number) in tokens {
        let highest_at_start = contest.highest_at_start[number];
        assert!(
            token > highest_at_start,
            "token {token} was issued after {highest_at_start} but is not greater"
        );
    }
}
