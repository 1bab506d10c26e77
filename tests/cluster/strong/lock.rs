//! Tests of locks. They cover `coterie lock` processes that exit, are killed or are paused while
//! they hold a lock, and the client library's lock API.

use std::io::{BufRead, BufReader, Lines, read_to_string};
use std::pin::pin;
use std::process::{Child, ChildStdin, ChildStdout, Stdio};
use std::time::Duration;

use coterie_client::Client;
use coterie_client::{ClientError, Keyspace};
use coterie_node::config::units::parse_duration;
use coterie_test_support::binary::coterie_command;
use coterie_test_support::harness::{
    NodeProcess, WAIT_TIMEOUT, run_coterie_cli, signals, wait_for,
};
use futures_util::FutureExt;
use futures_util::future::join_all;
use rustix::process::{Pid, test_kill_process};
use tokio::runtime::Runtime;
use tokio::time::{sleep, timeout};

use super::sessions::now_ms;
use super::{NAME, key_path, start_cluster_with_strong_keyspace};

/// The lock TTL. It is longer than any scheduling delay on a busy machine, so that a lock does not
/// expire merely because a renewal ran late.
const TTL: &str = "4s";

/// A running `coterie lock` process. The command that it runs under the lock prints the fencing
/// token, and exits when stdin closes.
struct LockHolder {
    child: Child,
    input: Option<ChildStdin>,
    lines: Lines<BufReader<ChildStdout>>,
}

impl LockHolder {
    fn spawn(node: &NodeProcess) -> LockHolder {
        LockHolder::spawn_script(node, "job", "echo $COTERIE_FENCING_TOKEN; exec cat")
    }

    fn spawn_script(node: &NodeProcess, lock: &str, script: &str) -> LockHolder {
        let address = node.spec.client_address.to_string();
        let mut command = coterie_command();
        command.args(["--node", &address, "lock", lock, "-k", NAME, "--ttl", TTL, "--"]);
        command.args(["sh", "-c", script]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("the coterie binary runs");
        let lines = BufReader::new(child.stdout.take().expect("piped")).lines();
        LockHolder { input: child.stdin.take(), child, lines }
    }

    /// Waits until the lock is acquired and returns the fencing token.
    fn wait_for_fencing_token(&mut self) -> u64 {
        self.lines.next().expect("more output").expect("a line").parse().expect("a number")
    }

    fn send_signal(&self, name: &str) {
        signals::send_signal(self.child.id(), name);
    }

    /// Waits for the process to exit and returns its exit code and stderr.
    fn wait_for_exit(&mut self) -> (Option<i32>, String) {
        let status = wait_for("the lock holder exits", WAIT_TIMEOUT, || {
            self.child.try_wait().expect("a child process").ok_or("still running")
        });
        (status.code(), read_to_string(self.child.stderr.take().expect("piped")).expect("text"))
    }
}

impl Drop for LockHolder {
    fn drop(&mut self) {
        // Ignore errors, because the process may already have exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn lock_is_exclusive_across_exits_kills_and_pauses() {
    let cluster = start_cluster_with_strong_keyspace();
    let [first, second, third] = &cluster.nodes[..] else { panic!("three nodes") };
    let lock = |wait, command: &[&str]| {
        let line = ["lock", "job", "-k", NAME, "--wait", wait, "--"];
        run_coterie_cli(second, &[&line, command].concat())
    };
    assert_eq!(
        lock("0s", &["sh", "-c", "exit 7"]).0,
        7,
        "the command's exit code must be passed through"
    );

    // Kill a lock holder, so that it cannot release the lock. The next process must acquire the
    // lock only after the lock has expired.
    let mut killed = LockHolder::spawn(first);
    let token = killed.wait_for_fencing_token();
    let (code, _, error) = lock("0s", &["true"]);
    assert!(code == 6 && error.contains("is held by "), "{code} {error}");
    let mut paused = LockHolder::spawn(second);
    let lock_row = third.get(&key_path("job")).expect_status(200).json();
    let expiry_ms = lock_row["expires_at_ms"].as_u64().expect("an expiry");
    killed.child.kill().expect("a child process");
    let next = paused.wait_for_fencing_token();
    // A fencing token is the timestamp of the log entry that acquired the lock. Shifting out its
    // 16-bit counter gives the time in milliseconds, which must not be before the previous lock's
    // expiry.
    assert!(next > token && next >> 16 >= expiry_ms, "{token} until {expiry_ms}, then {next}");

    // Pause the lock holder until another process acquires the lock. When the paused holder
    // resumes, it must notice that it has lost the lock.
    let mut last = LockHolder::spawn(third);
    paused.send_signal("STOP");
    assert!(last.wait_for_fencing_token() > next);
    paused.send_signal("CONT");
    let (code, error) = paused.wait_for_exit();
    assert!(code == Some(8) && error.contains("was lost"), "{code:?} {error}");
    let (code, _, error) = lock("0s", &["true"]);
    assert!(code == 6, "the resumed holder must not release the new holder's lock: {code} {error}");
    drop(last.input.take());
    assert_eq!(last.wait_for_exit().0, Some(0));
    first.get(&key_path("job")).expect_status(404);
    check_every_exit_releases_lock(third);

    let address = third.spec.client_address.to_string();
    Runtime::new().expect("a runtime").block_on(check_lock_through_client_library(address));
}

#[test]
fn command_that_ignores_sigterm_is_killed_when_its_lock_expires() {
    const SCRIPT: &str = "steps=$(seq 1200); trap 'echo $$' TERM; echo $COTERIE_FENCING_TOKEN; \
         for _ in $steps; do sleep 0.05; done";
    /// Allows for a busy machine, but is shorter than the command's grace period after SIGTERM.
    const MAX_DELAY_MS: u64 = 3000;
    let cluster = start_cluster_with_strong_keyspace();
    let node = &cluster.nodes[0];
    let mut holders = ["running", "stopping"].map(|lock| {
        let mut holder = LockHolder::spawn_script(node, lock, SCRIPT);
        holder.wait_for_fencing_token();
        holder
    });
    holders[1].send_signal("TERM");
    cluster.nodes.iter().for_each(NodeProcess::pause);
    let latest_expiry_ms = now_ms() + parse_duration(TTL).expect("a duration").as_millis() as u64;
    for holder in &mut holders {
        let pid = holder.lines.next().expect("SIGTERM must precede SIGKILL").expect("a line");
        let pid = Pid::from_raw(pid.parse().expect("a number")).expect("a PID");
        wait_for("the command is killed", WAIT_TIMEOUT, || test_kill_process(pid).err().ok_or(pid));
    }
    let delay_ms = now_ms().saturating_sub(latest_expiry_ms);
    cluster.nodes.iter().for_each(NodeProcess::resume);
    assert!(delay_ms < MAX_DELAY_MS, "a command ran for {delay_ms} ms without its lock");
    assert_eq!(holders[0].wait_for_exit().0, Some(8));
}

fn check_every_exit_releases_lock(node: &NodeProcess) {
    for signal in ["TERM", "HUP", "QUIT"] {
        let mut holder = LockHolder::spawn(node);
        holder.wait_for_fencing_token();
        holder.send_signal(signal);
        let (code, error) = holder.wait_for_exit();
        assert_eq!(
            code,
            Some(128 + 15),
            "{signal}: the command must be stopped with SIGTERM: {error}"
        );
        node.get(&key_path("job")).expect_status(404);
    }
    for (command, expected) in [("no-such-command", 127), ("/", 126)] {
        let (code, _, error) = run_coterie_cli(node, &["lock", "job", "-k", NAME, "--", command]);
        assert!(code == expected && error.contains("cannot run"), "{code} {error}");
        node.get(&key_path("job")).expect_status(404);
    }
}

async fn check_lock_through_client_library(address: String) {
    check_contended_lock(&address).await;
    let client = Client::builder().nodes([address]).connect().expect("a client");
    let keyspace = client.keyspace(NAME);
    // The TTL is long enough that no lock expires during the test.
    let lock =
        || keyspace.lock("own").holder("one").ttl(Duration::from_secs(600)).wait(WAIT_TIMEOUT);
    let first = lock().await.expect("the lock must be free");
    assert!(first.is_held());
    let conflict = lock().wait(Duration::ZERO).await.expect_err("the lock is held");
    assert!(matches!(conflict, ClientError::ConditionFailed { .. }), "{conflict:?}");
    assert!(conflict.to_string().contains("is held by one#"), "{conflict}");
    let waiter = tokio::spawn(lock().into_future());
    let token = first.token();
    assert_eq!(first.release().await, Ok(true));
    let second = waiter.await.expect("no panic").expect("the lock must have been released");
    assert!(second.token() > token);
    drop(second);
    let third = lock().ttl(Duration::from_secs(3)).await.expect("the lock must have been released");
    keyspace.delete("own").await.expect("deleted");
    timeout(WAIT_TIMEOUT, third.lost()).await.expect("the holder must detect the lost lock");
    assert!(!third.is_held());
    assert_eq!(third.release().await, Ok(false));
    let error =
        client.keyspace("default").lock("own").await.expect_err("locks require a strong keyspace");
    assert_eq!(error.code(), "not_available");
}

/// Lets several tasks of each of two clients increment a key under one lock.
async fn check_contended_lock(address: &str) {
    let increment = async |keyspace: Keyspace| {
        let guard = keyspace.lock("busy").wait(WAIT_TIMEOUT).await.expect("the lock");
        let count = keyspace.get("count").await.expect("read").map_or(0, |value| value.bytes[0]);
        keyspace.put("count", vec![count + 1]).await.expect("written");
        let token = guard.token();
        assert_eq!(guard.release().await, Ok(true));
        (token, count)
    };
    let connect = || Client::builder().nodes([address]).connect().expect("a client").keyspace(NAME);
    let keyspaces = [connect(), connect()];
    let mut turns = join_all(keyspaces.iter().cycle().take(20).cloned().map(increment)).await;
    turns.sort_unstable();
    assert!(turns.iter().map(|(_, count)| *count).eq(0..20), "{turns:?}");
}

/// Polls `future` until a key with `prefix` exists, and then drops it without another poll.
async fn drop_once_written(keyspace: &Keyspace, prefix: &str, future: impl Future) {
    let mut future = pin!(future);
    while future.as_mut().now_or_never().is_none() {
        sleep(Duration::from_millis(50)).await;
        if has_keys(keyspace, prefix).await {
            return;
        }
    }
}

async fn has_keys(keyspace: &Keyspace, prefix: &str) -> bool {
    let page = keyspace.list().prefix(prefix).send().await.expect("the keyspace is available");
    !page.rows.is_empty()
}

#[test]
fn lock_or_lease_that_is_dropped_during_its_write_leaves_no_key() {
    const LONG_TTL: Duration = Duration::from_secs(600);
    let cluster = start_cluster_with_strong_keyspace();
    let address = cluster.nodes[0].spec.client_address.to_string();
    Runtime::new().expect("a runtime").block_on(async {
        let client = Client::builder().nodes([address]).connect().expect("a client");
        let keyspace = client.keyspace(NAME);
        drop_once_written(&keyspace, "job/lock", keyspace.lock("job/lock").ttl(LONG_TTL).send())
            .await;
        let lease = keyspace.lease("job/lease", LONG_TTL).await.expect("a lease");
        drop_once_written(&keyspace, "job/lease", lease.put("job/lease", "v")).await;
        drop(lease);
        let deleted = async {
            while has_keys(&keyspace, "job/").await {
                sleep(Duration::from_millis(20)).await;
            }
        };
        timeout(WAIT_TIMEOUT, deleted).await.expect("the keys must be deleted");
    });
}
