//! Transfers money between accounts in different shards while nodes are killed, paused and
//! disconnected, and takes a full backup and incremental ones in the meantime.
//!
//! Every read of all accounts must find the opening total, both in the live keyspace and in each
//! restored backup. Each transfer also increments a counter, which shows whether it was applied
//! exactly once.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use coterie_client::{Client, ClientError, Keyspace, Outcome};
use coterie_test_support::harness::{WAIT_TIMEOUT, wait_for, wait_until};
use coterie_test_support::rng::SimRng;
use tokio::runtime::Runtime;
use tokio::time::MissedTickBehavior;

use crate::accounts::{OPENING_TOTAL, Statement, TELLERS, open_accounts, random_transfer};
use crate::chaos::{number_from_env, random_seed};
use crate::compose::{BACKUP_PATH, ComposeProject, NODES};
use crate::docker::assert_success_and_get_stdout;
use crate::faults::Fault;

const KEYSPACE: &str = "bank";
/// The number of transfers that must commit before, during and after each fault.
const TRANSFERS_PER_PHASE: u64 = 50;
/// The time between two audits. An audit locks all accounts, so it delays the transfers.
const AUDIT_INTERVAL: Duration = Duration::from_millis(200);

/// State shared by the clients and the test.
#[derive(Default)]
struct Progress {
    stop: AtomicBool,
    committed: AtomicU64,
    /// The number of transfers that may or may not have been applied.
    in_doubt: AtomicU64,
    audits: AtomicU64,
}

impl Progress {
    fn wait_for_transfers(&self, phase: &str) {
        let goal = self.committed.load(Ordering::SeqCst) + TRANSFERS_PER_PHASE;
        wait_until(&format!("transfers commit {phase}"), 2 * WAIT_TIMEOUT, || {
            let committed = self.committed.load(Ordering::SeqCst);
            if committed >= goal { Ok(()) } else { Err(format!("{committed} of {goal}")) }
        });
    }
}

#[test]
#[ignore = "needs Docker; run by cargo xtask extended"]
fn transfers_and_their_backups_keep_the_total() {
    let seed = number_from_env("COTERIE_CHAOS_SEED").unwrap_or_else(random_seed);
    eprintln!("bank: COTERIE_CHAOS_SEED={seed}");
    let mut rng = SimRng::new(seed);
    let mut compose = ComposeProject::start_with_backup_volume();
    run_cli(&compose, &["keyspace", "create", KEYSPACE, "--mode", "strong", "--shards", "8"]);
    let runtime = Runtime::new().expect("a runtime");
    let _guard = runtime.enter();
    let bank = connect(&compose, 0).keyspace(KEYSPACE);
    wait_until("the accounts are opened", WAIT_TIMEOUT, || runtime.block_on(open_accounts(&bank)));

    let progress = Arc::new(Progress::default());
    let mut clients = vec![runtime.spawn(run_auditor(bank, Arc::clone(&progress)))];
    for teller in 0..TELLERS {
        let bank = connect(&compose, teller).keyspace(KEYSPACE);
        let rng = rng.fork(&format!("teller {teller}"));
        clients.push(runtime.spawn(run_teller(bank, teller, Arc::clone(&progress), rng)));
    }
    progress.wait_for_transfers("at the start");
    let mut backups = vec![back_up(&compose, 0, "start", &progress)];
    for fault in Fault::ALL {
        let victim = rng.random_index(NODES);
        fault.inject(&compose, victim);
        let name = format!("{fault:?}").to_lowercase();
        backups.push(back_up(&compose, (victim + 1) % NODES, &name, &progress));
        progress.wait_for_transfers(&format!("during {fault:?} of n{}", victim + 1));
        fault.heal(&compose, victim);
        compose.cluster.wait_until_formed();
        progress.wait_for_transfers(&format!("after {fault:?} of n{}", victim + 1));
    }
    progress.stop.store(true, Ordering::SeqCst);
    for client in clients {
        runtime.block_on(client).expect("the client found no violation");
    }

    let client = connect(&compose, 0);
    let count_transfers = |keyspace: &str| {
        let keyspace = client.keyspace(keyspace);
        wait_for("the accounts are read", WAIT_TIMEOUT, || runtime.block_on(audit(&keyspace)))
    };
    let applied = count_transfers(KEYSPACE);
    let [committed, in_doubt, audits] = [&progress.committed, &progress.in_doubt, &progress.audits]
        .map(|count| count.load(Ordering::SeqCst));
    eprintln!("bank: {committed} transfers, {in_doubt} in doubt, {audits} audits");
    assert!(audits > 0, "no audit succeeded during the transfers");
    assert!((committed..=committed + in_doubt).contains(&applied), "{applied} were applied");
    for Backup { name, committed_before } in backups {
        run_cli(
            &compose,
            &["restore", BACKUP_PATH, "--name", &name, "-k", KEYSPACE, "--into", &name],
        );
        let restored = count_transfers(&name);
        assert!((committed_before..=applied).contains(&restored), "{name} has {restored}");
    }
}

fn run_cli(compose: &ComposeProject, arguments: &[&str]) {
    assert_success_and_get_stdout(&arguments.join(" "), compose.exec_coterie(0, arguments));
}

/// Creates a client that prefers node `first`, and fails over to the others.
fn connect(compose: &ComposeProject, first: usize) -> Client {
    let nodes = compose.cluster.nodes.iter().cycle().skip(first).take(NODES);
    let addresses = nodes.map(|node| node.spec.client_address.to_string());
    // The nodes advertise addresses on their private network, which bypass the TLS tunnels.
    Client::builder().nodes(addresses).without_discovery().connect().expect("a client")
}

async fn run_teller(bank: Keyspace, teller: usize, progress: Arc<Progress>, mut rng: SimRng) {
    while !progress.stop.load(Ordering::SeqCst) {
        match random_transfer(&bank, teller, &mut rng).await {
            Ok(_) => progress.committed.fetch_add(1, Ordering::SeqCst),
            Err(error) if error.outcome() == Outcome::Unknown => {
                progress.in_doubt.fetch_add(1, Ordering::SeqCst)
            }
            Err(_without_effect) => continue,
        };
    }
}

async fn run_auditor(bank: Keyspace, progress: Arc<Progress>) {
    let mut interval = tokio::time::interval(AUDIT_INTERVAL);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while !progress.stop.load(Ordering::SeqCst) {
        interval.tick().await;
        if audit(&bank).await.is_ok() {
            progress.audits.fetch_add(1, Ordering::SeqCst);
        }
    }
}

/// Reads all keys in one transaction and checks the balances. Returns the number of transfers.
async fn audit(bank: &Keyspace) -> Result<u64, ClientError> {
    let statement = Statement::read(bank).await?;
    assert_eq!(statement.check(OPENING_TOTAL), Ok(()));
    Ok(statement.transfers)
}

struct Backup {
    name: String,
    /// The number of transfers that were acknowledged before the backup started.
    committed_before: u64,
}

/// Takes a backup through `node`. Every backup but the first is incremental.
///
/// A backup may fail while the other nodes have not detected a fault yet, so it is retried.
fn back_up(compose: &ComposeProject, node: usize, label: &str, progress: &Progress) -> Backup {
    let mut attempts = 0;
    wait_for(&format!("backup {label} is complete"), 4 * WAIT_TIMEOUT, || {
        attempts += 1;
        let name = format!("{label}-{attempts}");
        let committed_before = progress.committed.load(Ordering::SeqCst);
        let create =
            ["backup", "create", BACKUP_PATH, "-k", KEYSPACE, "--incremental", "--name", &name];
        let output = compose.exec_coterie(node, &create);
        if !output.status.success() {
            return Err(output);
        }
        let notes = format!("{output:?}");
        let were_all_parts_full = notes.contains("nothing could build on");
        assert!(were_all_parts_full || !notes.contains("took a full backup"), "{notes}");
        Ok(Backup { name, committed_before })
    })
}
