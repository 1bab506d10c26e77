//! The change feed of quorum keyspaces: when a token stays valid, and when a watch must be lost.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::system::feed::FeedOptions;
use coterie_core::cluster::system::keyspace::DEFAULT_KEYSPACE_NAME;
use coterie_core::message::Message;
use coterie_core::planted::PlantedBug;
use coterie_core::quorum::feed::log::{LogPosition, LogRow, log_location};
use coterie_core::shard::watch::KeySelection;
use coterie_core::types::level::Level;
use coterie_core::types::{Key, KeyspaceId, MergeStrategy};
use coterie_node::service::Node;
use coterie_node::service::watch::{WatchRequest, WatchUpdate};
use coterie_proto::v1::{Replacement, RingChange};
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;
use futures_util::future::join_all;

use super::moves::assert_detects_planted_bug;
use super::regions::{self, EU, TIMEOUT, US};
use super::retry;
use crate::cluster::{ClusterSpec, RepairMode, SimCluster};
use crate::disk::UnsyncedDataSurvival;
use crate::feeds::consumer::Consumer;
use crate::feeds::replicas::agreed_row;
use crate::feeds::{UNTRIMMED, alter_feed, enable_feed};
use crate::invariants::feed_consumers_converge::{FeedFacts, find_differences};
use crate::keyspaces::create_keyspace_with_merge_strategy;
use crate::planted::InfrastructureBug;
use crate::requests::{NodeClient, RequestOptions};
use crate::run::{run_in_virtual_time, start_initial_nodes, wait_until};

/// Three nodes that own every key, and never reap tombstones.
const SPEC: ClusterSpec = ClusterSpec { machines: 3, partitions: 4, ..super::SPEC };

const REAPING_SPEC: ClusterSpec = ClusterSpec { repair_mode: RepairMode::Reaping, ..SPEC };

/// How long a consumer may take to catch up.
const CATCH_UP_TIME: Duration = Duration::from_secs(25);

/// The time within which the nodes flush their memtables and then trim their logs.
const TRIM_TIME: Duration = Duration::from_secs(15);

/// The time within which nodes notice a partition, and give up on the writes that it has blocked.
const DETECTION_TIME: Duration = Duration::from_secs(10);

/// A change feed that is trimmed as soon as possible.
const TINY: FeedOptions = FeedOptions { max_bytes: Some(1), ..UNTRIMMED };

/// How an attempt to catch up ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    CaughtUp,
    Lost,
    /// The consumer lacks a change, and has not been notified.
    Missed,
}

/// A keyspace with a change feed, and a consumer that is connected only while it catches up.
struct Fixture {
    cluster: Arc<SimCluster>,
    consumer: Consumer,
    /// The values that have been written and not deleted.
    expected: RefCell<BTreeMap<Key, Bytes>>,
}

impl Fixture {
    async fn start(spec: ClusterSpec, feed: FeedOptions) -> Fixture {
        Fixture::with_snapshot(start_cluster(spec).await, DEFAULT_KEYSPACE_NAME, feed).await
    }

    /// Enables the change feed, writes the keys `a` and `b`, and takes a snapshot.
    async fn with_snapshot(cluster: Arc<SimCluster>, keyspace: &str, feed: FeedOptions) -> Fixture {
        enable_feed(&cluster, keyspace, feed).await;
        let consumer = Consumer::new(&cluster, keyspace);
        let fixture = Fixture { cluster, consumer, expected: RefCell::default() };
        for key in ["a", "b"] {
            fixture.write(0, key, Some("original"), Level::All).await;
        }
        fixture.assert_catches_up(0).await;
        fixture
    }

    fn node(&self, machine: usize) -> Arc<Node> {
        self.cluster.session(machine).expect("the node is running").node
    }

    /// Writes a value through a machine, or deletes the key if `value` is `None`.
    async fn write(&self, machine: usize, key: &str, value: Option<&str>, level: Level) {
        let node = self.node(machine);
        let key = Key::from(key);
        let keyspace = Some(self.consumer.keyspace.as_str().into());
        let options = RequestOptions { keyspace, level: Some(level), ..Default::default() };
        let written = if let Some(value) = value.map(|value| Bytes::from(value.to_owned())) {
            self.expected.borrow_mut().insert(key.clone(), value.clone());
            retry(&self.cluster, || node.put(key.clone(), value.clone(), options.clone())).await
        } else {
            self.expected.borrow_mut().remove(&key);
            retry(&self.cluster, || node.delete(key.clone(), options.clone())).await
        };
        written.expect("enough replicas are up");
    }

    /// Overwrites `a`, deletes `b` and creates `c`.
    async fn change_keys(&self, machine: usize, level: Level) {
        for (key, value) in [("a", Some("changed")), ("b", None), ("c", Some("new"))] {
            self.write(machine, key, value, level).await;
        }
    }

    /// Changes the keys on machine 2 while it is cut off, and then reconnects it.
    async fn change_keys_on_one_replica(&self) {
        let side = BTreeSet::from([2]);
        self.cluster.network.set_partitioned(&side, true);
        self.cluster.scheduler.sleep(DETECTION_TIME).await;
        self.change_keys(2, Level::One).await;
        self.cluster.scheduler.sleep(DETECTION_TIME).await;
        self.cluster.network.set_partitioned(&side, false);
        self.wait_for("the heal", || self.cluster.is_settled()).await;
    }

    async fn start_nodes(&self) {
        (0..self.cluster.spec.machines).for_each(|machine| self.cluster.start_node(machine));
        self.wait_for("a settled cluster", || self.cluster.is_settled()).await;
    }

    async fn wait_for(&self, what: &str, condition: impl Fn() -> bool) {
        assert!(
            wait_until(&self.cluster, TIMEOUT, condition).await,
            "timed out waiting for {what}"
        );
    }

    /// Waits until the floors of all partitions are above the current fences, and above everything
    /// that has been written.
    async fn wait_for_floors(&self) {
        let now_ms = self.cluster.true_wall_ms();
        let has_floors = |node: &Arc<Node>| {
            let Some(state) = node.cluster.system_state() else { return false };
            let passed = state.reap_state().floors().filter(|(_, it)| it.at.wall_ms() > now_ms);
            passed.count() == self.cluster.spec.partitions as usize
        };
        self.wait_for("the floors", || self.cluster.running_nodes().iter().all(has_floors)).await;
    }

    fn consumed_values(&self) -> BTreeMap<Key, Bytes> {
        let state = self.consumer.state.lock();
        let rows = state.rows.iter();
        rows.filter_map(|(key, event)| Some((key.clone(), event.reply.value.clone()?))).collect()
    }

    fn is_caught_up(&self) -> bool {
        let has_token = self.consumer.state.lock().token.is_some();
        has_token && self.consumed_values() == *self.expected.borrow()
    }

    async fn catch_up(&self, machine: usize) -> Outcome {
        let losses = self.consumer.losses.lock().len();
        self.consumer.follow(machine, CATCH_UP_TIME, || self.is_caught_up()).await;
        if self.consumer.losses.lock().len() > losses {
            return Outcome::Lost;
        }
        if self.is_caught_up() { Outcome::CaughtUp } else { Outcome::Missed }
    }

    async fn assert_catches_up(&self, machine: usize) {
        let outcome = self.catch_up(machine).await;
        let values = self.consumed_values();
        let history = self.consumer.describe_history(None);
        assert_eq!(outcome, Outcome::CaughtUp, "the consumer has {values:?}{history}");
    }

    /// Returns the keys that a watch from the Unix time `time_ms` on delivers until it is idle, or
    /// `None` if it is lost.
    async fn replay(&self, time_ms: u64) -> Option<BTreeSet<Key>> {
        let since = Some(Duration::from_millis(self.cluster.true_wall_ms() - time_ms));
        let request =
            WatchRequest { since, ..WatchRequest::new(KeySelection::Prefix(Bytes::new())) };
        let node = self.node(0);
        let open = || node.watches.watch(request.clone(), RequestOptions::default().into());
        let mut watch = retry(&self.cluster, open).await.expect("a watch");
        let idle_at_ms = self.cluster.true_wall_ms() + 5000;
        let mut keys = BTreeSet::new();
        while self.cluster.true_wall_ms() < idle_at_ms {
            match watch.next().await.expect("a message").update {
                WatchUpdate::Rows(events) => keys.extend(events.into_iter().map(|it| it.key)),
                WatchUpdate::QuorumProgress(_) => {}
                WatchUpdate::Lost(_) => return None,
                other => panic!("unexpected update {other:?}"),
            }
        }
        Some(keys)
    }

    /// Waits for 20 seconds, and returns the Unix time in the middle of them.
    async fn pause(&self) -> u64 {
        self.cluster.scheduler.sleep(Duration::from_secs(20)).await;
        self.cluster.true_wall_ms() - 10_000
    }

    /// Catches up through `machine`, and stops the cluster.
    async fn finish(self, machine: usize) -> Outcome {
        let outcome = self.catch_up(machine).await;
        println!("{outcome:?}{}", self.consumer.describe_history(None));
        self.cluster.shut_down();
        outcome
    }
}

async fn start_cluster(spec: ClusterSpec) -> Arc<SimCluster> {
    let cluster = SimCluster::new(Arc::new(Trace::new(false)), spec, &SimRng::new(1));
    // The logs keep only what the change feed retains.
    *cluster.max_journal_bytes.lock() = 0;
    start_initial_nodes(&cluster).await;
    cluster
}

#[test]
fn tokens_survive_a_restart_of_the_cluster() {
    for merge in [MergeStrategy::Lww, MergeStrategy::Record] {
        run_in_virtual_time(async {
            let cluster = start_cluster(SPEC).await;
            create_keyspace_with_merge_strategy(&cluster, "watched", merge, TIMEOUT).await;
            let fixture = Fixture::with_snapshot(cluster, "watched", UNTRIMMED).await;
            let earlier = fixture.consumer.state.lock().clone();
            fixture.change_keys(0, Level::All).await;
            fixture.assert_catches_up(1).await;
            fixture.cluster.shut_down();
            fixture.start_nodes().await;
            fixture.write(1, "d", Some("after the restart"), Level::All).await;
            fixture.assert_catches_up(2).await;
            *fixture.consumer.state.lock() = earlier;
            assert_eq!(fixture.finish(1).await, Outcome::CaughtUp, "{merge:?}");
        });
    }
}

#[test]
fn watch_starts_at_a_time_unless_later_changes_may_have_been_trimmed() {
    let keys = |names: &[&str]| Some(names.iter().copied().map(Key::from).collect());
    for spec in [SPEC, REAPING_SPEC] {
        run_in_virtual_time(async {
            let fixture = Fixture::start(spec, UNTRIMMED).await;
            let early = fixture.pause().await;
            fixture.write(0, "b", None, Level::All).await;
            if spec.repair_mode == RepairMode::Reaping {
                fixture.wait_for_floors().await;
            }
            fixture.cluster.shut_down();
            fixture.start_nodes().await;
            let middle = fixture.pause().await;
            fixture.write(0, "c", Some("new"), Level::All).await;
            assert_eq!(fixture.replay(early).await, keys(&["b", "c"]));
            assert_eq!(fixture.replay(middle).await, keys(&["c"]));

            alter_feed(&fixture.cluster, DEFAULT_KEYSPACE_NAME, TINY).await;
            fixture.cluster.scheduler.sleep(TRIM_TIME).await;
            let late = fixture.pause().await;
            assert_eq!(fixture.replay(late).await, keys(&[]));
            assert_eq!(fixture.replay(early).await, None);
            fixture.cluster.shut_down();
        });
    }
}

#[test]
fn watch_starts_between_the_trimmed_changes_and_the_retained_ones() {
    run_in_virtual_time(async {
        let feed = FeedOptions { retention_ms: Some(60_000), max_bytes: None };
        let fixture = Fixture::start(SPEC, feed).await;
        fixture.cluster.scheduler.sleep(Duration::from_secs(60)).await;
        let start = fixture.pause().await;
        fixture.write(0, "c", Some("new"), Level::All).await;
        fixture.cluster.scheduler.sleep(TRIM_TIME).await;
        assert_eq!(fixture.replay(start).await, Some(BTreeSet::from([Key::from("c")])));
        assert_eq!(fixture.replay(0).await, None, "the first write is trimmed");
        fixture.cluster.shut_down();
    });
}

#[test]
fn invariant_reports_each_key_that_a_consumer_has_missed() {
    run_in_virtual_time(async {
        let fixture = Fixture::start(SPEC, UNTRIMMED).await;
        let facts = FeedFacts::default();
        let differences =
            || find_differences(&fixture.cluster, KeyspaceId::DEFAULT, &fixture.consumer, &facts);
        fixture.change_keys(0, Level::All).await;
        assert_eq!(differences().len(), 3, "{:?}", differences());
        fixture.assert_catches_up(1).await;
        assert_eq!(differences(), Vec::<String>::new());
        fixture.cluster.shut_down();
    });
}

/// Lets changes spread from one replica to the others, and then destroys that replica.
async fn resume_without_the_first_replica(repair_mode: RepairMode) -> Outcome {
    let fixture = Fixture::start(ClusterSpec { repair_mode, ..SPEC }, UNTRIMMED).await;
    fixture.change_keys_on_one_replica().await;
    let is_repaired =
        |key: &str| agreed_row(&fixture.cluster, DEFAULT_KEYSPACE_NAME, &Key::from(key)).is_some();
    fixture.wait_for("the repair", || ["a", "b", "c"].into_iter().all(is_repaired)).await;
    fixture.cluster.destroy_machine(2);
    fixture.finish(0).await
}

#[test]
fn hinted_changes_survive_the_loss_of_their_first_replica() {
    let outcome = run_in_virtual_time(resume_without_the_first_replica(RepairMode::Hints));
    assert_eq!(outcome, Outcome::CaughtUp);
}

#[test]
fn repaired_changes_survive_the_loss_of_their_first_replica() {
    let scenario = async || {
        resume_without_the_first_replica(RepairMode::AntiEntropy).await == Outcome::CaughtUp
    };
    assert_detects_planted_bug(PlantedBug::RepairsNotLogged, scenario);
}

#[test]
fn token_survives_reaping_and_a_join() {
    run_in_virtual_time(async {
        let spec = ClusterSpec { machines: 4, late_joiners: 1, ..REAPING_SPEC };
        let fixture = Fixture::start(spec, UNTRIMMED).await;
        fixture.change_keys(0, Level::All).await;
        fixture.wait_for_floors().await;
        fixture.cluster.start_node(3);
        let has_joined = || fixture.cluster.is_settled() && fixture.cluster.node_ids().len() == 4;
        fixture.wait_for("the join", has_joined).await;
        fixture.write(0, "d", Some("after the join"), Level::All).await;
        assert_eq!(fixture.finish(3).await, Outcome::CaughtUp);
    });
}

/// The new owners never learn about a delete that was reaped before they copied the partition.
#[test]
fn watch_is_lost_if_all_owners_are_replaced_after_reaping() {
    let scenario = async || {
        let spec = ClusterSpec { machines: 6, late_joiners: 3, ..REAPING_SPEC };
        let fixture = Fixture::start(spec, UNTRIMMED).await;
        let cluster = &fixture.cluster;
        for machine in 3..6 {
            cluster.set_manual_join(machine);
            cluster.start_node(machine);
        }
        fixture.change_keys(0, Level::All).await;
        fixture.wait_for_floors().await;
        let pair = |old: u32| Replacement { old: format!("n{old}"), new: format!("n{}", old + 3) };
        let replace = (0..3).map(pair).collect();
        let change = RingChange { replace, force: true, ..RingChange::default() };
        fixture.node(0).ring.change_ring(&change).await.expect("all nodes are up");
        (0..3).for_each(|machine| cluster.mark_as_leaving(machine));
        let is_replaced = || cluster.is_settled() && cluster.running_machines() == [3, 4, 5];
        fixture.wait_for("the replacement", is_replaced).await;
        fixture.finish(3).await == Outcome::Lost
    };
    assert_detects_planted_bug(PlantedBug::NewOwnerAlwaysCovers, scenario);
}

#[test]
fn cut_off_region_follows_its_own_changes_and_gets_the_others_later() {
    run_in_virtual_time(async {
        let spec = ClusterSpec { machines: 4, ..regions::SPEC };
        let cluster = regions::start_cluster(spec, "eu=2,us=2").await;
        let fixture = Fixture::with_snapshot(cluster, DEFAULT_KEYSPACE_NAME, UNTRIMMED).await;
        fixture.cluster.set_region_cut_off("us", true);
        fixture.change_keys(US, Level::LocalQuorum).await;
        fixture.assert_catches_up(US).await;
        fixture.write(EU, "d", Some("from the other side"), Level::LocalQuorum).await;
        assert_eq!(fixture.catch_up(US).await, Outcome::Missed);
        fixture.cluster.set_region_cut_off("us", false);
        fixture.wait_for("the heal", || fixture.cluster.is_settled()).await;
        assert_eq!(fixture.finish(US).await, Outcome::CaughtUp);
    });
}

#[test]
fn token_is_not_lost_on_a_node_that_missed_the_enabling_of_the_feed() {
    run_in_virtual_time(async {
        let cluster = start_cluster(SPEC).await;
        let consumer = Consumer::new(&cluster, DEFAULT_KEYSPACE_NAME);
        let fixture = Fixture { cluster, consumer, expected: RefCell::default() };
        let cluster = &fixture.cluster;
        let side = BTreeSet::from([2]);
        cluster.network.set_partitioned(&side, true);
        cluster.scheduler.sleep(DETECTION_TIME).await;
        alter_feed(cluster, DEFAULT_KEYSPACE_NAME, UNTRIMMED).await;
        cluster.scheduler.sleep(DETECTION_TIME).await;
        fixture.assert_catches_up(0).await;
        fixture.write(0, "a", Some("new"), Level::One).await;
        assert_eq!(fixture.catch_up(2).await, Outcome::Missed);
        cluster.network.set_partitioned(&side, false);
        fixture.wait_for("the heal", || cluster.is_settled()).await;
        cluster.scheduler.sleep(DETECTION_TIME).await;
        assert_eq!(fixture.finish(2).await, Outcome::CaughtUp);
    });
}

/// Resumes after all logs were trimmed. Without reaping, all marks and horizons are zero.
async fn trimmed_watch_is_lost() -> bool {
    let fixture = Fixture::start(SPEC, TINY).await;
    fixture.change_keys(0, Level::All).await;
    fixture.cluster.scheduler.sleep(TRIM_TIME).await;
    let is_lost = fixture.catch_up(1).await == Outcome::Lost;
    // A new snapshot recovers from the loss.
    is_lost && fixture.finish(2).await == Outcome::CaughtUp
}

#[test]
fn trimming_loses_the_watch() {
    assert_detects_planted_bug(PlantedBug::GapIgnored, trimmed_watch_is_lost);
}

#[test]
fn owner_covers_only_if_the_mark_is_above_its_horizon() {
    assert_detects_planted_bug(PlantedBug::MarkEqualToHorizonCovers, trimmed_watch_is_lost);
}

/// A slow consumer reads a backlog of several pages, all of which are below the floors.
#[test]
fn mark_rises_only_after_the_backlog_is_delivered() {
    let scenario = async || {
        let fixture = Fixture::start(REAPING_SPEC, UNTRIMMED).await;
        let started_ms = fixture.cluster.true_wall_ms();
        let value = "x".repeat(30_000);
        for number in 0..32 {
            fixture.write(0, &format!("k{number}"), Some(&value), Level::All).await;
        }
        fixture.wait_for_floors().await;
        let node = fixture.node(0);
        let mut watch = fixture.consumer.open(&node).await.expect("all nodes are up");
        let mut has_risen = false;
        let deadline = fixture.cluster.scheduler.now() + TIMEOUT;
        while !has_risen {
            assert!(fixture.cluster.scheduler.now() < deadline, "the mark does not rise");
            let message = watch.next().await.expect("the watch is open");
            if let WatchUpdate::QuorumProgress(progress) = &message.update {
                has_risen = progress.mark.wall_ms() > started_ms;
            }
            assert!(fixture.consumer.apply(message), "the watch has ended");
            fixture.cluster.scheduler.sleep(Duration::from_secs(1)).await;
        }
        fixture.cluster.shut_down();
        fixture.is_caught_up()
    };
    assert_detects_planted_bug(PlantedBug::MarkRisesBeforeLogEnd, scenario);
}

/// The tokens name positions that the rollback has removed from the logs.
#[test]
fn undeclared_rollback_of_all_owners_loses_the_watch() {
    let scenario = async || {
        let fixture = Fixture::start(SPEC, UNTRIMMED).await;
        let cluster = &fixture.cluster;
        cluster.shut_down();
        let images = [0, 1, 2].map(|machine| cluster.copy_disks(machine));
        fixture.start_nodes().await;
        fixture.write(0, "d", Some("discarded"), Level::All).await;
        fixture.assert_catches_up(0).await;
        // Get a token with the end of every log, and not just of the one that has delivered `d`.
        fixture.consumer.follow(0, CATCH_UP_TIME, || false).await;
        cluster.shut_down();
        (0..3).for_each(|machine| cluster.restore_disks(machine, &images[machine]));
        cluster.steps.suspend_checks();
        fixture.expected.borrow_mut().remove(&Key::from("d"));
        fixture.start_nodes().await;
        fixture.change_keys(0, Level::All).await;
        fixture.finish(1).await == Outcome::Lost
    };
    assert_detects_planted_bug(PlantedBug::PositionSurvivesRollback, scenario);
}

/// The only replica with some changes crashes after the watch has got its position, but before the
/// listing. Nothing repairs the others.
#[test]
fn snapshot_reads_the_whole_log_of_an_owner_that_it_could_not_list() {
    let scenario = async || {
        let fixture = Fixture::start(SPEC, UNTRIMMED).await;
        fixture.cluster.plant_bug(Some(InfrastructureBug::BlockedHints));
        fixture.change_keys_on_one_replica().await;
        let consumer = &fixture.consumer;
        consumer.state.lock().token = None;
        let node = fixture.node(0);
        let mut watch = consumer.open(&node).await.expect("all nodes are up");
        fixture.cluster.crash(2, UnsyncedDataSurvival::Everything);
        while consumer.state.lock().token.is_none() {
            let message = watch.next().await.expect("the watch is open");
            assert!(consumer.apply(message), "{}", consumer.describe_history(None));
        }
        drop(watch);
        assert!(!fixture.is_caught_up(), "the snapshot has listed the crashed node");
        fixture.start_nodes().await;
        fixture.finish(0).await == Outcome::CaughtUp
    };
    assert_detects_planted_bug(PlantedBug::SnapshotKeepsUnlistedPosition, scenario);
}

/// The write waits for the watching node's replica, whose disk takes no virtual time.
#[test]
fn change_is_delivered_without_waiting_for_a_timer() {
    run_in_virtual_time(async {
        let fixture = Fixture::start(SPEC, UNTRIMMED).await;
        fixture.cluster.machine(0).set_max_disk_job_ms(Some(0));
        let scheduler = &fixture.cluster.scheduler;
        let mut watch = fixture.consumer.open(&fixture.node(0)).await.expect("all nodes are up");
        while !matches!(watch.next().await.expect("open").update, WatchUpdate::QuorumProgress(_)) {}
        for key in ["c", "d", "e"] {
            fixture.write(0, key, Some("new"), Level::All).await;
            let written_at = scheduler.now();
            let update = watch.next().await.expect("the watch is open").update;
            assert!(matches!(update, WatchUpdate::Rows(events) if events[0].key == Key::from(key)));
            assert_eq!(scheduler.now(), written_at);
        }
        fixture.cluster.shut_down();
    });
}

#[test]
fn closed_watches_leave_one_poll_waiting_on_each_node() {
    run_in_virtual_time(async {
        let fixture = Fixture::start(SPEC, UNTRIMMED).await;
        fixture.cluster.network.start_capture();
        for _ in 0..4 {
            fixture.consumer.follow(0, Duration::from_secs(1), || false).await;
        }
        let mut waiting = BTreeSet::new();
        for sent in fixture.cluster.network.finish_capture() {
            match sent.message {
                Message::Feed(poll) if sent.to == 1 => waiting.insert(poll.request),
                Message::FeedReply(reply) if sent.from == 1 => waiting.remove(&reply.request),
                _ => false,
            };
        }
        assert_eq!(waiting.len(), 1);
        fixture.cluster.shut_down();
    });
}

/// The replicas differ after the first page, so that only the comparison of digests finds the changes.
#[test]
fn snapshot_fetches_values_once_unless_the_replicas_differ() {
    const ROWS: usize = 60;
    const VALUE_BYTES: usize = 48 << 10;
    assert_detects_planted_bug(PlantedBug::SnapshotOmitsDifferentRows, async || {
        let fixture = Fixture::start(SPEC, UNTRIMMED).await;
        let value = "v".repeat(VALUE_BYTES);
        for number in 0..ROWS {
            fixture.write(0, &format!("A{number:02}"), Some(&value), Level::All).await;
        }
        fixture.cluster.plant_bug(Some(InfrastructureBug::BlockedHints));
        fixture.change_keys_on_one_replica().await;
        fixture.consumer.state.lock().token = None;
        fixture.cluster.network.start_capture();
        let outcome = fixture.catch_up(0).await;
        let messages = fixture.cluster.network.finish_capture();
        let sizes = messages.iter().map(|sent| match &sent.message {
            Message::FeedReply(reply) => reply.body.len(),
            _ => 0,
        });
        let received: usize = sizes.sum();
        assert!(received < ROWS * VALUE_BYTES / 2, "the other nodes have sent {received} bytes");
        fixture.cluster.shut_down();
        outcome == Outcome::CaughtUp
    });
}

#[test]
fn overlapping_commits_leave_no_gap_in_the_journal() {
    assert_detects_planted_bug(PlantedBug::JournalForked, async || {
        let cluster = start_cluster(SPEC).await;
        enable_feed(&cluster, DEFAULT_KEYSPACE_NAME, UNTRIMMED).await;
        let consumer = Consumer::new(&cluster, DEFAULT_KEYSPACE_NAME);
        let fixture = Fixture { cluster, consumer, expected: RefCell::default() };
        fixture.assert_catches_up(0).await;
        let shared = &fixture;
        let writer = |number: u64| async move {
            shared.cluster.scheduler.sleep(Duration::from_millis(2 * number)).await;
            shared.write(0, &format!("k{number}"), Some("value"), Level::All).await;
        };
        for machine in 0..SPEC.machines {
            fixture.cluster.machine(machine).set_max_disk_job_ms(Some(10));
        }
        join_all((0..40).map(writer)).await;
        // A broken chain would hide a trimmed row from consumers.
        let node = fixture.node(0);
        let store = node.store().expect("the store is open");
        let header = LogPosition::ORIGIN.key();
        let page = store.scan(log_location(KeyspaceId::DEFAULT), Some(&header), 1 << 20);
        let rows = page.expect("the log is readable").rows;
        let rows = Vec::from_iter(rows.iter().filter_map(|(_, record)| LogRow::decode(record)));
        let is_chained = rows.windows(2).all(|pair| pair[1].previous == pair[0].last);
        fixture.finish(0).await == Outcome::CaughtUp && is_chained
    });
}
