//! Locks: of programs that end, die and stand still, and of the client library.

use std::io::{BufRead, BufReader, Lines, read_to_string};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::Duration;

use coterie::Client;
use coterie::client::ClientError;
use tokio::runtime::Runtime;
use tokio::time::timeout;

use super::{NAME, path, start};
use crate::harness::{NodeProcess, PATIENCE, coterie, signals, wait_for};

/// How long the locks of programs outlive them; longer than a busy machine forgets one of them.
const TTL: &str = "4s";

/// `coterie lock` with a command that prints its token, and ends with its input.
struct Holder {
    child: Child,
    input: Option<ChildStdin>,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Holder {
    fn begin(node: &NodeProcess) -> Holder {
        let address = node.spec.client_address.to_string();
        let mut command = Command::new(env!("CARGO_BIN_EXE_coterie"));
        command.args(["--node", &address, "lock", "job", "-k", NAME, "--ttl", TTL, "--"]);
        command.args(["sh", "-c", "echo $COTERIE_FENCING_TOKEN; exec cat"]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("the coterie binary runs");
        let lines = BufReader::new(child.stdout.take().expect("piped")).lines();
        Holder { input: child.stdin.take(), child, lines }
    }

    /// Waits until it has the lock.
    fn token(&mut self) -> u64 {
        self.lines.next().expect("no end").expect("a line").parse().expect("a number")
    }

    fn signal(&self, name: &str) {
        signals::signal(self.child.id(), name);
    }

    /// Waits until it has ended: its exit code, and what it said of it.
    fn end(&mut self) -> (Option<i32>, String) {
        let status = wait_for("a holder ends", PATIENCE, || {
            self.child.try_wait().expect("a child of ours").ok_or("it still runs")
        });
        (status.code(), read_to_string(self.child.stderr.take().expect("piped")).expect("text"))
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        // It may have ended by itself.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn a_lock_has_one_holder_at_a_time_whether_they_end_die_or_stand_still() {
    let cluster = start();
    let [first, second, third] = &cluster.nodes[..] else { panic!("three nodes") };
    let lock = |wait, command: &[&str]| {
        let line = ["lock", "job", "-k", NAME, "--wait", wait, "--"];
        coterie(second, &[&line, command].concat())
    };
    assert_eq!(lock("0s", &["sh", "-c", "exit 7"]).0, 7, "the command's own code");

    let mut killed = Holder::begin(first);
    let token = killed.token();
    let (code, _, error) = lock("0s", &["true"]);
    assert!(code == 6 && error.contains("is held by "), "{code} {error}");
    let mut paused = Holder::begin(second);
    let held = third.get(&path("job")).expect(200).json();
    let end_ms = held["expires_at_ms"].as_u64().expect("an end");
    killed.child.kill().expect("a child of ours");
    let next = paused.token();
    // A token has the time of its entry, above 16 bits of a counter.
    assert!(next > token && next >> 16 >= end_ms, "{token} until {end_ms}, then {next}");

    let mut last = Holder::begin(third);
    paused.signal("STOP");
    assert!(last.token() > next);
    paused.signal("CONT");
    let (code, error) = paused.end();
    assert!(code == Some(8) && error.contains("was lost"), "{code:?} {error}");
    let (code, _, error) = lock("0s", &["true"]);
    assert!(code == 6, "the one that woke up has left the lock alone: {code} {error}");
    drop(last.input.take());
    assert_eq!(last.end().0, Some(0));
    first.get(&path("job")).expect(404);
    each_end_releases_the_lock(third);

    let address = third.spec.client_address.to_string();
    Runtime::new().expect("a runtime").block_on(by_the_library(address));
}

fn each_end_releases_the_lock(node: &NodeProcess) {
    for signal in ["TERM", "HUP", "QUIT"] {
        let mut holder = Holder::begin(node);
        holder.token();
        holder.signal(signal);
        let (code, error) = holder.end();
        assert_eq!(code, Some(128 + 15), "{signal}: its command is stopped by SIGTERM: {error}");
        node.get(&path("job")).expect(404);
    }
    for (command, expected) in [("no-such-command", 127), ("/", 126)] {
        let (code, _, error) = coterie(node, &["lock", "job", "-k", NAME, "--", command]);
        assert!(code == expected && error.contains("cannot run"), "{code} {error}");
        node.get(&path("job")).expect(404);
    }
}

async fn by_the_library(address: String) {
    let client = Client::builder().nodes([address]).connect().expect("a client");
    let keyspace = client.keyspace(NAME);
    // So long that no lock here ends by itself.
    let lock = || keyspace.lock("own").holder("one").ttl(Duration::from_secs(600)).wait(PATIENCE);
    let first = lock().await.expect("it is free");
    assert!(first.is_held());
    let refused = lock().wait(Duration::ZERO).await.expect_err("it is held");
    assert!(matches!(refused, ClientError::ConditionFailed { .. }), "{refused:?}");
    assert!(refused.to_string().contains("is held by one#"), "{refused}");
    let waiting = tokio::spawn(lock().into_future());
    let token = first.token();
    assert_eq!(first.release().await, Ok(true));
    let second = waiting.await.expect("no panic").expect("it was released");
    assert!(second.token() > token);
    drop(second);
    let third = lock().ttl(Duration::from_secs(3)).await.expect("it was released");
    keyspace.delete("own").await.expect("deleted");
    timeout(PATIENCE, third.lost()).await.expect("its holder hears of it");
    assert!(!third.is_held());
    assert_eq!(third.release().await, Ok(false));
    let error = client.keyspace("default").lock("own").await.expect_err("it is not strong");
    assert_eq!(error.code(), "not_available");
}
