//! Expiry of client sessions, and retries that arrive after a session has been removed.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::planted::PlantedBug;
use coterie_core::shard::SessionError;
use coterie_core::shard::command::{Action, SessionTag};
use coterie_core::shard::session_expiry::SessionPolicy;
use coterie_core::types::{ClientId, Key, KeyspaceId, Row};
use coterie_node::config::GroupOptions;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;

use crate::cluster::{ClusterSpec, SimCluster};
use crate::convergence::read_stored_rows_of_group;
use crate::directed::corruption::{make_leader, strong_options};
use crate::directed::moves::assert_detects_planted_bug;
use crate::disk::UnsyncedDataSurvival;
use crate::invariants::session_at_most_once;
use crate::requests::{NodeClient, RequestError, RequestOptions};
use crate::run::{run_in_virtual_time, start_initial_nodes, wait_until};
use crate::strong::{self, group_of};

const KEY: &str = "key";

const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

const SHORT_TIMEOUT: SessionPolicy =
    SessionPolicy { idle_timeout: Duration::from_secs(2), ..SessionPolicy::DEFAULT };

/// Starts three nodes with Raft logs so short that a lagging replica soon needs a snapshot.
pub(super) async fn start_cluster(sessions: SessionPolicy) -> Arc<SimCluster> {
    let base = crate::directed::SPEC;
    let groups =
        GroupOptions { sessions, max_log_entries: 8, retained_log_entries: 2, ..base.groups };
    let spec = ClusterSpec { machines: 3, partitions: 4, groups, ..base };
    let rng = SimRng::new(1);
    let cluster = SimCluster::new(Arc::new(Trace::new(false)), spec, &rng);
    start_initial_nodes(&cluster).await;
    strong::create_strong_keyspace(&cluster, &mut rng.fork("keyspace")).await;
    cluster
}

fn first_command(client: u64, started_ms: u64) -> Option<SessionTag> {
    let client = ClientId(client);
    Some(SessionTag { client, started_ms, sequence: 1, acknowledged: 0, request: None })
}

async fn append(cluster: &SimCluster, session: Option<SessionTag>) -> Result<(), RequestError> {
    let node = cluster.session(0).expect("node is running").node;
    let operations = vec![(Key::from(KEY), Action::Append(Bytes::from_static(b"x")))];
    let timeout = Some(Duration::from_secs(10));
    let options = RequestOptions { session, timeout, ..strong_options() };
    node.transact(operations, options).await.map(drop)
}

/// Returns the session rows, including tombstones, that the running nodes store for [`KEY`]'s
/// shard.
fn stored_session_rows(cluster: &SimCluster) -> Vec<Row> {
    let group = group_of(cluster, &Key::from(KEY));
    let nodes = cluster.running_nodes();
    let rows = nodes
        .iter()
        .flat_map(|node| read_stored_rows_of_group(node, group).expect("the store is readable"));
    rows.filter(|row| row.keyspace == KeyspaceId::SESSIONS).collect()
}

/// Executes a command while the third node is down, and waits until no trace of its session is
/// stored. Retries it after a restart of all nodes, with the third node as the leader, which knows
/// the watermark only from a snapshot. Returns whether the command was executed only once.
async fn late_retry_is_rejected() -> bool {
    const LAGGING: usize = 2;
    let cluster = start_cluster(SHORT_TIMEOUT).await;
    let group = group_of(&cluster, &Key::from(KEY));
    make_leader(&cluster, group, 0).await;
    cluster.crash(LAGGING, UnsyncedDataSurvival::Everything);
    let session = first_command(1, cluster.machine(0).wall_ms());
    append(&cluster, session).await.expect("the first attempt should succeed");
    let is_stored = || !stored_session_rows(&cluster).is_empty();
    assert!(wait_until(&cluster, WAIT_TIMEOUT, is_stored).await, "the session was never stored");
    assert!(wait_until(&cluster, WAIT_TIMEOUT, || !is_stored()).await, "session rows remain");
    for _ in 0..40 {
        append(&cluster, None).await.expect("write should succeed");
    }
    (0..LAGGING).for_each(|machine| cluster.crash(machine, UnsyncedDataSurvival::Everything));
    (0..3).for_each(|machine| cluster.start_node(machine));
    assert!(wait_until(&cluster, WAIT_TIMEOUT, || cluster.is_settled()).await);
    make_leader(&cluster, group, LAGGING).await;

    let retry = append(&cluster, session).await;
    let violations = cluster.steps.violations();
    let is_rejected = matches!(retry, Err(RequestError::Session(SessionError::Unknown { .. })));
    let is_reported = format!("{violations:?}").contains(session_at_most_once::NAME);
    assert_eq!(is_rejected, !is_reported, "{retry:?} with {violations:?}");
    cluster.shut_down();
    is_rejected
}

#[test]
fn retry_after_session_removal_is_not_executed_again() {
    assert_detects_planted_bug(PlantedBug::SessionWatermarkIgnored, late_retry_is_rejected);
}

#[test]
fn client_with_wrong_clock_gets_a_usable_start_time_and_harms_nobody() {
    const DAY_MS: u64 = 86_400_000;
    run_in_virtual_time(async {
        let cluster = start_cluster(SHORT_TIMEOUT).await;
        let now_ms = || cluster.machine(0).wall_ms();
        append(&cluster, first_command(1, now_ms())).await.expect("the clock is correct");
        for (client, skewed_ms) in [(10, now_ms() + DAY_MS), (20, now_ms() - DAY_MS)] {
            cluster.scheduler.sleep(SHORT_TIMEOUT.idle_timeout * 2).await;
            let rejected = append(&cluster, first_command(client, skewed_ms)).await;
            let start_ms = rejected.expect_err("the clock is wrong").usable_session_start_ms();
            let renewed = first_command(client + 1, start_ms.expect("a start time is suggested"));
            append(&cluster, renewed).await.expect("the suggested start time is accepted");
            cluster.scheduler.sleep(SHORT_TIMEOUT.idle_timeout * 2).await;
            let other = first_command(client + 2, now_ms());
            append(&cluster, other).await.expect("other clients are unaffected");
        }
        cluster.shut_down();
    });
}

#[test]
fn sessions_stay_within_the_memory_budget() {
    // A session takes about 800 bytes.
    const MAX_SESSIONS: usize = 10;
    run_in_virtual_time(async {
        let policy = SessionPolicy { max_bytes: MAX_SESSIONS * 800, ..SessionPolicy::DEFAULT };
        let cluster = start_cluster(policy).await;
        for client in 1..=100 {
            let session = first_command(client, cluster.machine(0).wall_ms());
            append(&cluster, session).await.expect("a new session is accepted");
            cluster.scheduler.sleep(Duration::from_millis(10)).await;
        }
        let stored = || stored_session_rows(&cluster).len();
        let fits = || (3..=3 * MAX_SESSIONS).contains(&stored());
        assert!(wait_until(&cluster, WAIT_TIMEOUT, fits).await, "{} rows are stored", stored());
        cluster.shut_down();
    });
}
