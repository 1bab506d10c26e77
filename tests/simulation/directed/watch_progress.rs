//! A watch reports progress only if its replicas confirm it, and ends if its node is cut off.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::system::keyspace::DEFAULT_KEYSPACE_NAME;
use coterie_core::kv::RequestError;
use coterie_core::planted::PlantedBug;
use coterie_core::shard::watch::KeySelection;
use coterie_core::types::Key;
use coterie_node::service::watch::{Watch, WatchRequest, WatchUpdate};
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;

use super::moves::assert_detects_planted_bug;
use super::retry;
use crate::cluster::{ClusterSpec, SimCluster};
use crate::convergence::read_applied_state;
use crate::disk::UnsyncedDataSurvival;
use crate::feeds::{UNTRIMMED, enable_feed};
use crate::invariants::watch_progress_is_confirmed::{Acknowledgments, find_late_changes};
use crate::requests::{NodeClient, RequestOptions};
use crate::run::{run_in_virtual_time, start_initial_nodes};
use crate::strong;
use crate::strong::keyspaces::{KeyspaceSpec, create_keyspaces};
use crate::strong::watcher::WatchSegment;

const SPEC: ClusterSpec = ClusterSpec { machines: 3, partitions: 4, ..super::SPEC };

const STRONG: KeyspaceSpec =
    KeyspaceSpec { name: strong::KEYSPACE, shards: Some(4), factor: Some(3) };

/// The machine that serves the watch.
const WATCHED: usize = 2;

/// The time in which a watch sends two progress messages.
const TWO_INTERVALS: Duration = Duration::from_secs(25);

/// A consumer of all keys of a keyspace in either mode.
struct Fixture {
    cluster: Arc<SimCluster>,
    options: RequestOptions,
    token: Option<String>,
    /// The messages of a strong keyspace.
    segment: WatchSegment,
    acknowledged: Acknowledgments,
}

/// What a consumer has received during some time.
#[derive(Debug, Default)]
struct Received {
    events: usize,
    /// The progress messages that reported no stalled partition.
    progress: usize,
    error: Option<RequestError>,
}

impl Fixture {
    async fn start(keyspace: &str) -> Fixture {
        Fixture::with_layout(SPEC, keyspace, STRONG).await
    }

    /// `layout` applies only to a strong keyspace.
    async fn with_layout(spec: ClusterSpec, keyspace: &str, layout: KeyspaceSpec) -> Fixture {
        let mut rng = SimRng::new(1);
        let cluster = SimCluster::new(Arc::new(Trace::new(false)), spec, &rng);
        start_initial_nodes(&cluster).await;
        if keyspace == strong::KEYSPACE {
            create_keyspaces(&cluster, &[layout], &mut rng).await;
        } else {
            enable_feed(&cluster, keyspace, UNTRIMMED).await;
        }
        Fixture {
            cluster,
            options: RequestOptions { keyspace: Some(keyspace.into()), ..Default::default() },
            token: None,
            segment: WatchSegment::default(),
            acknowledged: Acknowledgments::new(),
        }
    }

    async fn open(&mut self, machine: usize) -> Result<Watch, RequestError> {
        let selection = KeySelection::Prefix(Bytes::new());
        let request = WatchRequest { from: self.token.clone(), ..WatchRequest::new(selection) };
        let node = self.cluster.session(machine).expect("the node is running").node;
        let watch = node.watches.watch(request, self.options.clone().into()).await?;
        self.token = Some(watch.resume_token());
        Ok(watch)
    }

    /// Writes a key through machine 0.
    async fn write(&mut self, key: &str) {
        let node = self.cluster.session(0).expect("the node is running").node;
        let key = Key::from(key);
        let put = || node.put(key.clone(), Bytes::from_static(b"v"), self.options.clone());
        let receipt = retry(&self.cluster, put).await.expect("a majority is up");
        let version = receipt.version.expect("a write has a version");
        self.acknowledged.insert((key, version), self.cluster.scheduler.now());
    }

    /// Reads until the watch ends or `duration` has passed.
    async fn read(&mut self, watch: &mut Watch, duration: Duration) -> Received {
        let cluster = Arc::clone(&self.cluster);
        let mut timer = std::pin::pin!(cluster.scheduler.sleep(duration));
        let mut received = Received::default();
        loop {
            let message = tokio::select! { biased;
                () = &mut timer => None,
                message = watch.next() => message,
            };
            let Some(message) = message else { return received };
            match message.update {
                WatchUpdate::Changes(changes) => {
                    received.events += changes.len();
                    self.segment.changes.extend(changes);
                }
                WatchUpdate::Rows(events) => received.events += events.len(),
                WatchUpdate::Progress => {
                    received.progress += 1;
                    self.segment.record_progress(cluster.scheduler.now());
                }
                WatchUpdate::QuorumProgress(progress) => {
                    received.progress += usize::from(progress.stalled_partitions == 0);
                }
                WatchUpdate::Ended(error) => received.error = Some(error),
                other => panic!("unexpected update {other:?}"),
            }
            self.token = Some(message.token);
        }
    }

    /// Stops the cluster, and returns whether the invariant of strong keyspaces has held.
    fn finish(self) -> bool {
        self.cluster.shut_down();
        find_late_changes(&self.segment, &self.acknowledged).is_empty()
    }
}

/// Cuts off the node of a watch, and writes through another. Returns what the watch has received on
/// the first node, after it has received the write on the second.
async fn cut_off_and_resume(fixture: &mut Fixture) -> Received {
    let mut watch = fixture.open(WATCHED).await.expect("all nodes are up");
    fixture.read(&mut watch, Duration::from_secs(9)).await;
    fixture.cluster.network.set_partitioned(&BTreeSet::from([WATCHED]), true);
    fixture.write("missed").await;
    let received = fixture.read(&mut watch, TWO_INTERVALS).await;
    let rejection = fixture.open(WATCHED).await.err();
    assert!(matches!(rejection, Some(RequestError::NotServing { .. })), "{rejection:?}");
    let mut watch = fixture.open(0).await.expect("a majority is up");
    let resumed = fixture.read(&mut watch, TWO_INTERVALS).await;
    assert!(matches!(resumed, Received { events: 1, progress: 2, error: None }), "{resumed:?}");
    received
}

fn has_ended_without_progress(received: &Received) -> bool {
    matches!(received, Received { progress: 0, error: Some(RequestError::NotServing { .. }), .. })
}

#[test]
fn strong_watch_ends_on_a_node_that_is_cut_off() {
    assert_detects_planted_bug(PlantedBug::WatchProgressUnconfirmed, async || {
        let mut fixture = Fixture::start(strong::KEYSPACE).await;
        let received = cut_off_and_resume(&mut fixture).await;
        let holds = fixture.finish();
        assert_eq!(has_ended_without_progress(&received), holds, "{received:?}");
        holds
    });
}

#[test]
fn quorum_watch_ends_on_a_node_that_is_cut_off() {
    assert_detects_planted_bug(PlantedBug::WatchProgressUnconfirmed, async || {
        let mut fixture = Fixture::start(DEFAULT_KEYSPACE_NAME).await;
        let received = cut_off_and_resume(&mut fixture).await;
        fixture.finish() && has_ended_without_progress(&received)
    });
}

/// The node of the watch reaches most of the cluster, but not the side on which the shard commits.
#[test]
fn strong_watch_ends_on_a_node_that_is_cut_off_from_its_shard() {
    run_in_virtual_time(async {
        let spec = ClusterSpec { machines: 5, ..SPEC };
        let layout = KeyspaceSpec { shards: Some(1), ..STRONG };
        let mut fixture = Fixture::with_layout(spec, strong::KEYSPACE, layout).await;
        fixture.write("first").await;
        let cluster = Arc::clone(&fixture.cluster);
        cluster.scheduler.sleep(TWO_INTERVALS).await;
        let group = strong::keyspace(&cluster, strong::KEYSPACE).groups().next().expect("a shard");
        let (replicas, others): (Vec<usize>, Vec<usize>) = (0..5).partition(|machine| {
            let node = cluster.session(*machine).expect("the node is running").node;
            read_applied_state(&node, group).is_ok_and(|state| state.position.index.0 > 0)
        });
        assert_eq!(replicas.len(), 3);
        let mut watch = fixture.open(others[0]).await.expect("all nodes are up");
        cluster.network.set_partitioned(&BTreeSet::from([replicas[0], replicas[1]]), true);
        let received = fixture.read(&mut watch, TWO_INTERVALS).await;
        assert!(has_ended_without_progress(&received), "{received:?}");
        let mut watch = fixture.open(replicas[0]).await.expect("the shard has a majority");
        let resumed = fixture.read(&mut watch, TWO_INTERVALS).await;
        assert!(matches!(resumed, Received { progress: 1.., error: None, .. }), "{resumed:?}");
        fixture.finish();
    });
}

#[test]
fn quorum_watch_ends_on_an_isolated_node_of_a_region_with_two() {
    run_in_virtual_time(async {
        let spec = ClusterSpec { machines: 4, ..super::regions::SPEC };
        let mut fixture = Fixture::with_layout(spec, DEFAULT_KEYSPACE_NAME, STRONG).await;
        let received = cut_off_and_resume(&mut fixture).await;
        assert!(has_ended_without_progress(&received), "{received:?}");
        fixture.finish();
    });
}

/// Each shard has one replica, so the crash leaves some without a leader. The node cannot know that no
/// other node does better, so it ends the watch at each confirmation, but lets it resume.
#[test]
fn strong_watch_delivers_the_other_shards_while_one_has_no_leader() {
    run_in_virtual_time(async {
        let layout = KeyspaceSpec { factor: Some(1), ..STRONG };
        let mut fixture = Fixture::with_layout(SPEC, strong::KEYSPACE, layout).await;
        let mut watch = fixture.open(WATCHED).await.expect("all nodes are up");
        fixture.read(&mut watch, TWO_INTERVALS).await;
        fixture.cluster.crash(1, UnsyncedDataSurvival::Everything);
        let idle = fixture.read(&mut watch, TWO_INTERVALS).await;
        assert!(has_ended_without_progress(&idle), "{idle:?}");

        let node = fixture.cluster.session(0).expect("the node is running").node;
        let mut written = 0;
        for key in (0..16).map(|number| Key::from(format!("k{number}"))) {
            let result = node.put(key, Bytes::from_static(b"v"), fixture.options.clone()).await;
            written += usize::from(result.is_ok());
        }
        assert!((1..16).contains(&written), "{written}");
        let mut watch = fixture.open(WATCHED).await.expect("the node reaches a majority");
        let down = fixture.read(&mut watch, TWO_INTERVALS).await;
        assert!(has_ended_without_progress(&down), "{down:?}");
        assert_eq!(down.events, written);

        fixture.cluster.start_node(1);
        fixture.cluster.scheduler.sleep(TWO_INTERVALS).await;
        let mut watch = fixture.open(WATCHED).await.expect("all nodes are up");
        let up = fixture.read(&mut watch, TWO_INTERVALS).await;
        assert!(matches!(up, Received { progress: 1.., error: None, .. }), "{up:?}");
        fixture.finish();
    });
}

/// The watch polls its node's own replicas, which have a leader but apply nothing.
#[test]
fn progress_follows_the_changes_that_a_stalled_replica_lacks() {
    assert_detects_planted_bug(PlantedBug::WatchProgressBeforeCatchUp, async || {
        let mut fixture = Fixture::start(strong::KEYSPACE).await;
        let mut watch = fixture.open(WATCHED).await.expect("all nodes are up");
        fixture.read(&mut watch, Duration::from_secs(1)).await;
        fixture.cluster.machine(WATCHED).set_disk_stalled(true);
        for key in ["a", "b", "c", "d"] {
            fixture.write(key).await;
        }
        let stalled = fixture.read(&mut watch, TWO_INTERVALS).await;
        fixture.cluster.machine(WATCHED).set_disk_stalled(false);
        let recovered = fixture.read(&mut watch, TWO_INTERVALS).await;
        assert!(stalled.progress > 0, "{stalled:?}");
        assert_eq!(stalled.events + recovered.events, 4, "{stalled:?} {recovered:?}");
        fixture.finish()
    });
}

/// Each of the other nodes crashes just before a progress message is due.
#[test]
fn idle_watch_survives_the_failure_of_any_other_node() {
    for keyspace in [strong::KEYSPACE, DEFAULT_KEYSPACE_NAME] {
        run_in_virtual_time(async {
            let mut fixture = Fixture::start(keyspace).await;
            for machine in 0..WATCHED {
                let mut watch = fixture.open(WATCHED).await.expect("all nodes are up");
                fixture.read(&mut watch, Duration::from_millis(9990)).await;
                fixture.cluster.crash(machine, UnsyncedDataSurvival::Everything);
                let down = fixture.read(&mut watch, TWO_INTERVALS).await;
                fixture.cluster.start_node(machine);
                let up = fixture.read(&mut watch, TWO_INTERVALS).await;
                for received in [down, up] {
                    let is_alive = matches!(received, Received { progress: 2.., error: None, .. });
                    assert!(is_alive, "{keyspace}: {received:?}");
                }
            }
            fixture.finish();
        });
    }
}
