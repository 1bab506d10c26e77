//! A lock has no second holder before the log has ended the first one's, also where that holder and
//! leaders stand still; and its fencing tokens rise.
//!
//! Each contender is a `coterie lock` of its own, whose command notes its token. A holder that
//! stands still releases nothing. So the next token must be as late as the end that the log had.

use std::fs;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crate::harness::{Cluster, NodeProcess, PATIENCE, signals, wait_for};
use crate::leaders::crew::KEYSPACE;
use crate::leaders::steering::Steering;
use crate::leaders::{ARGUMENTS, NODES};
use crate::plan::{Plan, pass};

const LOCK: &str = "job";
/// How long a lock outlives its holder.
const TTL: &str = "3s";
/// How long a lock may take to pass on. While leaders stand still, contenders may take it without
/// hearing so, one after another.
const PASSES_ON_MAX: Duration = Duration::from_secs(90);
/// Notes the contender's number and its token, and ends with its input.
const NOTE_TOKEN: &str = r#"echo "$0 $COTERIE_FENCING_TOKEN" >>"$1"; exec cat"#;
/// The exit code of one that has lost the lock.
const LOCK_LOST: i32 = 8;

struct Contender {
    number: usize,
    node: usize,
    child: Child,
}

impl Contender {
    fn signal(&self, name: &str) {
        signals::signal(self.child.id(), name);
    }
}

impl Drop for Contender {
    fn drop(&mut self) {
        // It may have ended by itself.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// One contender at each node, and those that were there before.
struct Contest<'a> {
    cluster: &'a Cluster,
    contenders: Vec<Contender>,
    tokens: PathBuf,
    /// The highest token that was known when each contender began.
    known: Vec<u64>,
}

/// A lock whose holder stands still.
#[derive(Debug)]
struct Held {
    /// The holder's place among the contenders.
    by: usize,
    token: u64,
    end_ms: u64,
    /// The node that leads the lock's group.
    leader: usize,
}

impl<'a> Contest<'a> {
    fn begin(cluster: &'a Cluster) -> Self {
        let tokens = cluster.root.path().join("tokens");
        fs::write(&tokens, "").expect("a file for tokens");
        let mut contest = Contest { cluster, contenders: Vec::new(), tokens, known: Vec::new() };
        for node in 0..NODES {
            let contender = contest.contender(node);
            contest.contenders.push(contender);
        }
        contest
    }

    fn contender(&mut self, node: usize) -> Contender {
        let number = self.known.len();
        self.known.push(self.tokens().last().map_or(0, |(token, _)| *token));
        let address = self.cluster.nodes[node].spec.client_address.to_string();
        let mut command = Command::new(env!("CARGO_BIN_EXE_coterie"));
        command.args(["--node", &address, "lock", LOCK, "-k", KEYSPACE]);
        command.args(["--ttl", TTL, "--wait", "10m", "--", "sh", "-c", NOTE_TOKEN]);
        command.arg(number.to_string()).arg(&self.tokens);
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        Contender { number, node, child: command.spawn().expect("the coterie binary runs") }
    }

    /// All tokens so far, in their order, with their holders' numbers.
    fn tokens(&self) -> Vec<(u64, usize)> {
        let noted = fs::read_to_string(&self.tokens).expect("text");
        let parse = |line: &str| {
            let (number, token) = line.split_once(' ').expect("a number and a token");
            (token.parse().expect("a token"), number.parse().expect("a number"))
        };
        let mut tokens: Vec<(u64, usize)> = noted.lines().map(parse).collect();
        tokens.sort_unstable();
        tokens
    }

    /// Has others take the places of contenders that could not reach a leader, or lost the lock.
    fn replace_ended(&mut self, paused: Option<usize>) {
        for place in 0..self.contenders.len() {
            let Contender { node, child, .. } = &mut self.contenders[place];
            let has_ended = child.try_wait().expect("a child of ours").is_some();
            if has_ended && Some(*node) != paused {
                let node = *node;
                self.contenders[place] = self.contender(node);
            }
        }
    }

    /// Has the present holder stand still, if it holds the lock then.
    fn stop_holder(&mut self) -> Result<Held, String> {
        self.replace_ended(None);
        let (token, number) = self.tokens().pop().ok_or("nobody has had it")?;
        let by = self.contenders.iter().position(|it| it.number == number);
        let by = by.ok_or("its last holder has ended")?;
        let holder = &self.contenders[by];
        holder.signal("STOP");
        let held = self.held_by(holder);
        if held.is_err() {
            holder.signal("CONT");
        }
        held.map(|(end_ms, leader)| Held { by, token, end_ms, leader })
    }

    /// The end of a contender's lock by the log, and which node leads there.
    fn held_by(&self, holder: &Contender) -> Result<(u64, usize), String> {
        let nodes = &self.cluster.nodes;
        let path = format!("/v1/{KEYSPACE}/{LOCK}");
        let reply = nodes[holder.node].try_http("GET", &path, &[], b"");
        let reply = reply.map_err(|error| error.to_string())?;
        let leads =
            |it: &NodeProcess| it.spec.client_address.to_string() == reply.header("coterie-leader");
        let leader = nodes.iter().position(leads);
        let held = if reply.status == 200 { reply.json() } else { return Err(reply.text()) };
        // The value of a lock has its holder's process.
        let process = format!(":{}#", holder.child.id());
        let is_its = held["value"].as_str().is_some_and(|value| value.contains(&process));
        let found = held["expires_at_ms"].as_u64().zip(leader).filter(|_| is_its);
        found.ok_or_else(|| held.to_string())
    }
}

#[test]
fn a_lock_passes_on_behind_its_end_while_holders_and_leaders_stand_still() {
    let test = "leaders::locks::\
                a_lock_passes_on_behind_its_end_while_holders_and_leaders_stand_still";
    let plan = Plan::of(test, 3, 12);
    let mut dice = plan.dice();
    let cluster = Cluster::start_with(NODES, &ARGUMENTS);
    let steering = Steering::begin(&cluster);
    let mut contest = Contest::begin(&cluster);
    for round in 0..plan.rounds {
        pass(&mut dice, 0, 1000);
        let held = wait_for("a holder stands still", PATIENCE, || contest.stop_holder());
        let beside = [Some(held.leader), None, Some(contest.contenders[held.by].node)];
        let paused = beside[round % beside.len()];
        paused.into_iter().for_each(|node| cluster.nodes[node].pause());
        let next = wait_for("the lock has another holder", PASSES_ON_MAX, || {
            contest.replace_ended(paused);
            let later = contest.tokens().into_iter().find(|(token, _)| *token > held.token);
            later.ok_or("nobody yet")
        });
        // A token has the time of its entry, above 16 bits of a counter.
        assert!(next.0 >> 16 >= held.end_ms, "{next:?} came before the end of {held:?}");
        paused.into_iter().for_each(|node| cluster.nodes[node].resume());
        let woken = &mut contest.contenders[held.by];
        woken.signal("CONT");
        let status = wait_for("the holder that woke up ends", PATIENCE, || {
            woken.child.try_wait().expect("a child of ours").ok_or("it still runs")
        });
        assert_eq!(status.code(), Some(LOCK_LOST), "{held:?}");
        steering.await_leaders();
    }
    let tokens = contest.tokens();
    println!("{} contenders came, and had the lock {} times", contest.known.len(), tokens.len());
    for pair in tokens.windows(2) {
        assert!(pair[0].0 < pair[1].0, "two holders have one token: {pair:?}");
    }
    for (token, number) in tokens {
        let known = contest.known[number];
        assert!(token > known, "{token} came later than {known}, and is not above it");
    }
}
