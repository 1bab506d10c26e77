//! The change feed across restarts, Raft snapshots, trimming and forced recovery, and the initial
//! snapshot of a watch under concurrent writes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::system::SystemCommand;
use coterie_core::cluster::system::feed::FeedOptions;
use coterie_core::planted::PlantedBug;
use coterie_core::shard::command::Action;
use coterie_core::shard::watch::KeySelection;
use coterie_core::types::{GroupId, Key, Version};
use coterie_node::config::GroupOptions;
use coterie_node::service::watch::{Watch, WatchRequest, WatchUpdate};
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;
use futures_util::future::{join, join_all};

use crate::cluster::{ClusterSpec, SimCluster};
use crate::convergence::read_applied_state;
use crate::directed::corruption::strong_options;
use crate::directed::moves::assert_detects_planted_bug;
use crate::directed::recovery::force_recovery;
use crate::directed::{retry, system_group_voter_machines};
use crate::disk::UnsyncedDataSurvival;
use crate::requests::NodeClient;
use crate::run::{run_in_virtual_time, start_initial_nodes, wait_until};
use crate::strong;
use crate::strong::keyspaces::{KeyspaceSpec, alter_feed};

/// A replica needs a Raft snapshot after missing a few writes.
const SPEC: ClusterSpec = ClusterSpec {
    machines: 3,
    partitions: 4,
    groups: GroupOptions {
        max_log_entries: 16,
        retained_log_entries: 4,
        snapshot_chunk_bytes: 512,
        ..crate::directed::SPEC.groups
    },
    ..crate::directed::SPEC
};

/// How long a test waits for each condition that it expects, in virtual time.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);

const ONE_HOUR: FeedOptions = FeedOptions { retention_ms: Some(3_600_000), max_bytes: None };

fn key(number: usize) -> Key {
    Key::from(format!("k{number:03}"))
}

/// What a resumed watch delivered until it was lost or idle.
#[derive(Debug, PartialEq, Eq)]
struct Resumed {
    keys: Vec<Key>,
    is_lost: bool,
}

impl Resumed {
    fn with(keys: Range<usize>) -> Resumed {
        Resumed { keys: keys.map(key).collect(), is_lost: false }
    }

    fn lost_after(keys: Range<usize>) -> Resumed {
        Resumed { is_lost: true, ..Resumed::with(keys) }
    }
}

/// A cluster with a strong keyspace that was created with a feed.
struct Fixture {
    cluster: Arc<SimCluster>,
    /// The first shard.
    group: GroupId,
}

impl Fixture {
    /// Creates the keyspace, without waiting until its shards have leaders.
    async fn new(shards: u32) -> Fixture {
        Fixture::with_replicas(shards, 3).await
    }

    async fn with_replicas(shards: u32, replicas: u32) -> Fixture {
        let cluster = SimCluster::new(Arc::new(Trace::new(false)), SPEC, &SimRng::new(1));
        start_initial_nodes(&cluster).await;
        while system_group_voter_machines(&cluster).await.len() < SPEC.machines {
            cluster.scheduler.sleep(Duration::from_secs(1)).await;
        }
        let spec =
            KeyspaceSpec { name: strong::KEYSPACE, shards: Some(shards), factor: Some(replicas) };
        let mut create = spec.create_command();
        if let SystemCommand::CreateKeyspace { options: requested, .. } = &mut create {
            requested.feed = ONE_HOUR;
        }
        let node = cluster.session(0).expect("node is running").node;
        node.cluster.propose(create).await.expect("the keyspace is created");
        node.get(key(0), strong_options()).await.expect("the shard elects a leader");
        let group = strong::keyspace(&cluster, strong::KEYSPACE).groups().next().expect("a shard");
        Fixture { cluster, group }
    }

    /// Applies `action` to each key through machine 0, with one log entry per key.
    async fn apply(&self, keys: Range<usize>, action: Action) {
        let node = self.cluster.session(0).expect("node is running").node;
        for key in keys.map(key) {
            let write = || node.transact(vec![(key.clone(), action.clone())], strong_options());
            retry(&self.cluster, write).await.expect("a majority is up");
        }
    }

    async fn write(&self, keys: Range<usize>) {
        self.apply(keys, Action::Put(Bytes::from_static(b"v"))).await;
    }

    /// Opens a watch on all keys. Without a token, it starts with a snapshot if `snapshot` is set.
    async fn watch(&self, machine: usize, from: Option<&str>, snapshot: bool) -> Watch {
        let selection = KeySelection::Prefix(Bytes::new());
        let request =
            WatchRequest { selection, from: from.map(str::to_owned), snapshot, since: None };
        self.open(machine, request).await
    }

    async fn open(&self, machine: usize, request: WatchRequest) -> Watch {
        self.try_open(machine, request).await.expect("a watch")
    }

    async fn try_open(&self, machine: usize, request: WatchRequest) -> Result<Watch, String> {
        let open = || async {
            let node = self.cluster.session(machine).ok_or("not started".to_owned())?.node;
            let watch = node.watches.watch(request.clone(), strong_options().into()).await;
            watch.map_err(|error| error.to_string())
        };
        retry(&self.cluster, open).await
    }

    async fn current_token(&self) -> String {
        self.watch(0, None, false).await.resume_token()
    }

    async fn resume(&self, machine: usize, token: &str) -> Resumed {
        let selection = KeySelection::Prefix(Bytes::new());
        let request = WatchRequest { from: Some(token.to_owned()), ..WatchRequest::new(selection) };
        self.read_until_idle(machine, request).await
    }

    /// Watches all keys from the Unix time `time_ms` on.
    async fn replay(&self, time_ms: u64) -> Resumed {
        let since = Some(Duration::from_millis(self.cluster.true_wall_ms() - time_ms));
        let all = WatchRequest::new(KeySelection::Prefix(Bytes::new()));
        self.read_until_idle(1, WatchRequest { since, ..all }).await
    }

    /// Waits for 40 seconds, and returns the Unix time in the middle of them.
    async fn pause(&self) -> u64 {
        self.cluster.scheduler.sleep(Duration::from_secs(40)).await;
        self.cluster.true_wall_ms() - 20_000
    }

    async fn read_until_idle(&self, machine: usize, request: WatchRequest) -> Resumed {
        let mut keys = Vec::new();
        // A node without peers serves a watch only for as long as it has changes to deliver.
        let is_alone = self.cluster.running_machines().into_iter().eq([machine]);
        let mut watch = match self.try_open(machine, request).await {
            Err(_) if is_alone => return Resumed { keys, is_lost: true },
            result => result.expect("a watch"),
        };
        loop {
            match watch.next().await.expect("a message").update {
                WatchUpdate::Changes(changes) => {
                    let events = changes.into_iter().flat_map(|changes| changes.entry.events);
                    keys.extend(events.map(|event| event.key));
                }
                WatchUpdate::Progress => return Resumed { keys, is_lost: false },
                WatchUpdate::Ended(_) if is_alone => return Resumed { keys, is_lost: false },
                WatchUpdate::Lost(_) => return Resumed { keys, is_lost: true },
                other => panic!("unexpected update {other:?}"),
            }
        }
    }

    /// Crashes all machines, which empties their history in memory, and starts `machines` again.
    fn restart(&self, machines: Range<usize>) {
        for machine in self.cluster.running_machines() {
            self.cluster.crash(machine, UnsyncedDataSurvival::Everything);
        }
        machines.for_each(|machine| self.cluster.start_node(machine));
    }

    /// Returns the number of feed rows that each running node stores.
    fn feed_row_counts(&self) -> Vec<usize> {
        let nodes = self.cluster.running_nodes();
        let stores = nodes.iter().filter_map(|node| node.store().ok());
        let pages = stores.map(|store| store.scan(self.group.feed_location(), None, usize::MAX));
        pages.map(|page| page.expect("the store is readable").rows.len()).collect()
    }

    async fn wait_for_feed_rows(&self, expected: impl Fn(usize) -> bool) {
        let is_reached = || self.feed_row_counts().into_iter().all(&expected);
        let reached = wait_until(&self.cluster, STEP_TIMEOUT, is_reached).await;
        assert!(reached, "rows: {:?}", self.feed_row_counts());
    }

    /// Waits until all machines store the same applied state.
    async fn wait_until_replicas_agree(&self) {
        let position = |machine| {
            let node = self.cluster.session(machine)?.node;
            Some(read_applied_state(&node, self.group).ok()?.position)
        };
        self.cluster.scheduler.sleep(Duration::from_secs(1)).await;
        let agree = || (1..SPEC.machines).all(|machine| position(machine) == position(0));
        assert!(wait_until(&self.cluster, STEP_TIMEOUT, agree).await, "a replica is behind");
    }
}

#[test]
fn replica_that_installed_a_snapshot_serves_the_feed_alone() {
    assert_detects_planted_bug(PlantedBug::FeedNotInSnapshot, async || {
        let fixture = Fixture::new(1).await;
        let token = fixture.current_token().await;
        fixture.write(0..10).await;
        fixture.cluster.crash(2, UnsyncedDataSurvival::Everything);
        fixture.write(10..60).await;
        fixture.cluster.start_node(2);
        fixture.write(60..70).await;
        fixture.wait_until_replicas_agree().await;
        fixture.restart(2..3);
        let resumed = fixture.resume(2, &token).await;
        fixture.cluster.shut_down();
        resumed == Resumed::with(0..70)
    });
}

#[test]
fn watch_is_lost_at_changes_made_while_the_feed_was_disabled() {
    assert_detects_planted_bug(PlantedBug::FeedGapIgnored, async || {
        let fixture = Fixture::new(1).await;
        let before = fixture.current_token().await;
        fixture.write(0..3).await;
        alter_feed(&fixture.cluster, FeedOptions { retention_ms: Some(0), max_bytes: None }).await;
        fixture.write(3..6).await;
        fixture.wait_for_feed_rows(|rows| rows == 0).await;
        // This token predates the new feed, but no change has been made in between.
        let after = fixture.current_token().await;
        alter_feed(&fixture.cluster, ONE_HOUR).await;
        fixture.write(6..9).await;
        fixture.wait_until_replicas_agree().await;
        fixture.restart(0..3);
        assert_eq!(fixture.resume(1, &after).await, Resumed::with(6..9));
        let resumed = fixture.resume(1, &before).await;
        fixture.cluster.shut_down();
        // The crash may have brought back the trimmed rows that precede the gap.
        resumed == Resumed::lost_after(0..0) || resumed == Resumed::lost_after(0..3)
    });
}

#[test]
fn feed_starts_with_the_first_write_and_is_trimmed_by_size_and_age() {
    run_in_virtual_time(async {
        let fixture = Fixture::new(1).await;
        let cluster = &fixture.cluster;
        fixture.write(0..1).await;
        let early = fixture.current_token().await;
        fixture.write(1..45).await;
        let late = fixture.current_token().await;
        fixture.write(45..50).await;
        cluster.scheduler.sleep(Duration::from_secs(20)).await;
        assert_eq!(fixture.feed_row_counts(), [50; 3]);

        // A row counts as about 100 bytes.
        alter_feed(cluster, FeedOptions { retention_ms: None, max_bytes: Some(1060) }).await;
        fixture.wait_for_feed_rows(|rows| rows == 10).await;
        cluster.scheduler.sleep(Duration::from_secs(10)).await;
        fixture.restart(0..3);
        assert_eq!(fixture.resume(0, &early).await, Resumed::lost_after(0..0));
        assert_eq!(fixture.resume(0, &late).await, Resumed::with(45..50));

        // The rows so far are more than 30 seconds old. The newest row of that age is kept.
        fixture.write(50..52).await;
        alter_feed(cluster, FeedOptions { retention_ms: Some(30_000), max_bytes: None }).await;
        fixture.wait_for_feed_rows(|rows| rows == 3).await;
        fixture.wait_for_feed_rows(|rows| rows == 1).await;
        cluster.shut_down();
    });
}

#[test]
fn watch_starts_at_a_time_unless_later_changes_may_have_been_trimmed() {
    run_in_virtual_time(async {
        let fixture = Fixture::new(1).await;
        fixture.write(0..5).await;
        let early = fixture.pause().await;
        fixture.write(5..10).await;
        assert_eq!(fixture.replay(early).await, Resumed::with(5..10));
        fixture.restart(0..3);
        assert_eq!(fixture.replay(early).await, Resumed::with(5..10));
        assert_eq!(fixture.replay(0).await, Resumed::with(0..10));

        let retention = FeedOptions { retention_ms: Some(60_000), max_bytes: None };
        alter_feed(&fixture.cluster, retention).await;
        fixture.wait_for_feed_rows(|rows| rows == 1).await;
        let late = fixture.pause().await;
        assert_eq!(fixture.replay(late).await, Resumed::with(0..0));
        fixture.write(10..12).await;
        fixture.restart(0..3);
        assert_eq!(fixture.replay(late).await, Resumed::with(10..12));
        assert_eq!(fixture.replay(early).await, Resumed::lost_after(0..0));
        fixture.cluster.shut_down();
    });
}

#[test]
fn watch_starts_at_any_time_after_the_feed_was_enabled() {
    run_in_virtual_time(async {
        let fixture = Fixture::new(2).await;
        alter_feed(&fixture.cluster, FeedOptions { retention_ms: Some(0), max_bytes: None }).await;
        let before = fixture.pause().await;
        fixture.write(0..8).await;
        alter_feed(&fixture.cluster, ONE_HOUR).await;
        // The history in memory must not have the changes that the feed lacks.
        fixture.pause().await;
        fixture.restart(0..3);
        let after = fixture.pause().await;
        fixture.write(8..9).await;
        assert_eq!(fixture.replay(after).await, Resumed::with(8..9));
        assert_eq!(fixture.replay(before).await, Resumed::lost_after(0..0));
        fixture.cluster.shut_down();
    });
}

#[test]
fn watch_is_lost_at_a_forced_recovery_and_the_feed_continues() {
    run_in_virtual_time(async {
        let fixture = Fixture::new(1).await;
        let before = fixture.current_token().await;
        fixture.write(0..5).await;
        fixture.wait_until_replicas_agree().await;
        fixture.restart(0..1);
        fixture.cluster.scheduler.sleep(Duration::from_secs(5)).await;
        force_recovery(&fixture.cluster, 0, BTreeSet::from([GroupId::SYSTEM])).await;
        force_recovery(&fixture.cluster, 0, BTreeSet::from([fixture.group])).await;
        let after = fixture.current_token().await;
        fixture.write(5..8).await;
        fixture.cluster.scheduler.sleep(Duration::from_secs(1)).await;
        fixture.restart(0..1);
        assert_eq!(fixture.resume(0, &after).await, Resumed::with(5..8));
        assert_eq!(fixture.resume(0, &before).await, Resumed::lost_after(0..5));
        fixture.cluster.shut_down();
    });
}

/// Two nodes poll the only replica over slow links, and it writes more than its history holds in one
/// round trip. Every node watches a key from the burst, and one that is written after it.
#[test]
fn burst_ends_only_the_watches_of_its_keys() {
    const BURST: usize = 20;
    assert_detects_planted_bug(PlantedBug::WatchSkipsOmittedChange, async || {
        let fixture = Fixture::with_replicas(1, 1).await;
        let cluster = &fixture.cluster;
        fixture.write(0..1).await;
        cluster.scheduler.sleep(Duration::from_secs(1)).await;
        let replica = fixture.feed_row_counts().iter().position(|rows| *rows > 0).expect("a row");
        alter_feed(cluster, FeedOptions { retention_ms: Some(0), max_bytes: None }).await;
        let mut watches = Vec::new();
        for machine in 0..SPEC.machines {
            for number in [3, BURST] {
                let selection = KeySelection::Key(key(number));
                let request = WatchRequest::new(selection);
                watches.push((number, fixture.open(machine, request).await));
            }
            cluster.network.set_link_delay(replica, machine, Duration::from_millis(500));
        }
        let write = async {
            cluster.scheduler.sleep(Duration::from_secs(2)).await;
            let node = cluster.session(replica).expect("node is running").node;
            for number in 0..=BURST {
                let put = (key(number), Action::Put(vec![0; 128 << 10].into()));
                node.transact(vec![put], strong_options()).await.expect("the replica is local");
            }
        };
        let is_notified = |(number, mut watch): (usize, Watch)| async move {
            match watch.next().await.expect("a message").update {
                WatchUpdate::Changes(changes) => changes[0].entry.events[0].key == key(number),
                WatchUpdate::Lost(_) => number < BURST,
                _ => false,
            }
        };
        let ((), notified) = join(write, join_all(watches.into_iter().map(is_notified))).await;
        cluster.shut_down();
        !notified.contains(&false)
    });
}

/// A consumer pauses after a change, while other keys get more writes than its node keeps pages for,
/// and more bytes than the replica's history holds.
#[test]
fn paused_watch_outlasts_the_history_if_its_key_does_not_change() {
    run_in_virtual_time(async {
        let fixture = Fixture::with_replicas(1, 1).await;
        let cluster = &fixture.cluster;
        alter_feed(cluster, FeedOptions { retention_ms: Some(0), max_bytes: None }).await;
        cluster.scheduler.sleep(Duration::from_secs(1)).await;
        let selection = KeySelection::Key(key(0));
        let request = WatchRequest::new(selection);
        let mut watch = fixture.open(0, request.clone()).await;
        cluster.scheduler.sleep(Duration::from_secs(1)).await;
        fixture.write(0..1).await;
        cluster.scheduler.sleep(Duration::from_secs(1)).await;
        let first = watch.next().await.expect("a message");
        assert!(matches!(first.update, WatchUpdate::Changes(_)), "{:?}", first.update);

        // The key is long because the history keeps keys after it has evicted their values.
        let put = (Key::from("x".repeat(1024)), Action::Put(Bytes::from_static(b"v")));
        let node = cluster.session(0).expect("node is running").node;
        for _ in 0..1200 {
            node.transact(vec![put.clone()], strong_options()).await.expect("the replica is up");
            // Give each write a page of its own.
            cluster.scheduler.sleep(Duration::from_millis(50)).await;
        }
        let mut resumed =
            fixture.open(0, WatchRequest { from: Some(first.token), ..request }).await;
        let update = resumed.next().await.expect("a message").update;
        assert!(matches!(update, WatchUpdate::Lost(_)), "the history is retained: {update:?}");

        let update = watch.next().await.expect("a message").update;
        assert!(matches!(update, WatchUpdate::Progress), "{update:?}");
        fixture.write(0..1).await;
        let update = watch.next().await.expect("a message").update;
        assert!(matches!(update, WatchUpdate::Changes(_)), "{update:?}");
        cluster.shut_down();
    });
}

/// The consumer reopens its watch on another node after every message, and keys are written and
/// deleted in between. Each shard has several pages.
#[test]
fn snapshot_and_changes_add_up_to_the_current_data() {
    const KEYS: usize = 60;
    assert_detects_planted_bug(PlantedBug::WatchSnapshotIncludesLaterWrites, async || {
        let fixture = Fixture::new(2).await;
        let value = Bytes::from(vec![b'v'; 32 << 10]);
        fixture.apply(0..KEYS, Action::Put(value)).await;
        let mut token = fixture.watch(0, None, true).await.resume_token();
        let mut versions: BTreeMap<Key, Version> = BTreeMap::new();
        let mut is_in_order = true;
        let mut pages = 0;
        for round in 0.. {
            // The writes end during the snapshot, so it must include them when it is complete.
            if round < 4 {
                let first = KEYS - 10 * round;
                fixture.write(first - 3..first + 1).await;
                fixture.apply(first - 5..first - 3, Action::Delete).await;
            }
            let mut watch = fixture.watch(round % SPEC.machines, Some(&token), false).await;
            let message = watch.next().await.expect("a message");
            token = message.token;
            match message.update {
                WatchUpdate::Snapshot(rows) => {
                    pages += 1;
                    for row in rows {
                        is_in_order &= versions.insert(row.key, row.version).is_none();
                    }
                }
                WatchUpdate::Changes(changes) => {
                    for entry in changes.into_iter().map(|changes| changes.entry) {
                        let version = Version::from(entry.revision);
                        for event in entry.events {
                            let previous = match event.value {
                                Some(_) => versions.insert(event.key, version),
                                None => versions.remove(&event.key),
                            };
                            is_in_order &= previous < Some(version);
                        }
                    }
                }
                WatchUpdate::SnapshotComplete => break,
                other => panic!("unexpected update {other:?}"),
            }
        }
        assert!(pages >= 4, "{pages} pages");
        let node = fixture.cluster.session(0).expect("node is running").node;
        for key in (0..=KEYS).map(key) {
            let read = node.get(key.clone(), strong_options()).await.expect("a read");
            assert_eq!(versions.get(&key).copied(), read.value.and(read.receipt.version), "{key}");
        }
        fixture.cluster.shut_down();
        is_in_order
    });
}
