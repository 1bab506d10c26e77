//! Clock skew scenarios. They check that a later write still supersedes an acknowledged one, and
//! that a node with a skewed clock uses its peers' time and reports the skew.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::types::Key;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;

use crate::cluster::{ClusterSpec, SimCluster};
use crate::disk::UnsyncedDataSurvival;
use crate::requests::{NodeClient, RequestOptions};
use crate::run::{run_in_virtual_time, start_initial_nodes, wait_until};

/// How long a node may take to detect that its clock has become skewed, or that it is correct
/// again.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(20);

/// A simulated cluster with helpers for tests that skew the machines' clocks.
struct ClockFixture {
    cluster: Arc<SimCluster>,
}

impl ClockFixture {
    async fn start(machines: usize) -> ClockFixture {
        let shape = ClusterSpec { machines, ..crate::directed::SPEC };
        let cluster = SimCluster::new(Arc::new(Trace::new(false)), shape, &SimRng::new(1));
        start_initial_nodes(&cluster).await;
        ClockFixture { cluster }
    }

    /// Writes a value and returns its timestamp in milliseconds.
    async fn put(&self, machine: usize, key: &str, value: &str) -> u64 {
        let node = self.cluster.session(machine).expect("node is running").node;
        let value = Bytes::copy_from_slice(value.as_bytes());
        let written = node.put(Key::from(key), value, RequestOptions::default()).await;
        let receipt = written.unwrap_or_else(|error| {
            panic!("write of {key} through node {machine} failed: {error}")
        });
        receipt.version.expect("an acknowledged write has a version").timestamp.wall_ms()
    }

    async fn delete(&self, machine: usize, key: &str) {
        let node = self.cluster.session(machine).expect("node is running").node;
        let deleted = node.delete(Key::from(key), RequestOptions::default()).await;
        deleted.expect("delete should succeed");
    }

    async fn get(&self, machine: usize, key: &str) -> Option<Bytes> {
        let node = self.cluster.session(machine).expect("node is running").node;
        let read = node.get(Key::from(key), RequestOptions::default()).await;
        read.expect("read should succeed").value
    }

    fn warns_about_clock(&self, machine: usize) -> bool {
        let status = self.cluster.session(machine).expect("node is running").node.reports.status();
        status.warnings.iter().any(|warning| warning.text.contains("wall clock"))
    }
}

#[test]
fn writes_from_a_skewed_node_take_effect() {
    for (machines, skew_ms) in [(2, -700), (2, -3_600_000), (3, -400), (3, -700), (3, 30_000)] {
        run_in_virtual_time(async move {
            let fixture = ClockFixture::start(machines).await;
            let skewed = machines - 1;
            fixture.cluster.machine(skewed).set_skew_ms(skew_ms);
            for round in 0..20 {
                let key = format!("k{round}");
                let (first, second) = if round % 2 == 0 { (0, skewed) } else { (skewed, 0) };
                fixture.put(first, &key, "1").await;
                fixture.put(second, &key, "2").await;
                let case = format!("{machines} nodes, {skew_ms} ms, {key}");
                assert_eq!(fixture.get(0, &key).await.as_deref(), Some(&b"2"[..]), "{case}");
                fixture.delete(first, &key).await;
                assert_eq!(fixture.get(second, &key).await, None, "{case}");
            }
            fixture.cluster.shut_down();
        });
    }
}

#[test]
fn write_from_a_fast_clock_can_be_overwritten() {
    run_in_virtual_time(async {
        let fixture = ClockFixture::start(3).await;
        fixture.cluster.machine(2).set_skew_ms(30_000);
        fixture.put(2, "k", "bad").await;
        fixture.cluster.machine(2).set_skew_ms(0);
        fixture.put(0, "k", "new").await;
        for machine in 0..3 {
            assert_eq!(fixture.get(machine, "k").await.as_deref(), Some(&b"new"[..]));
        }
        fixture.cluster.shut_down();
    });
}

/// A write with a clock that is an hour fast leaves future timestamps in the WALs of both nodes.
/// Once the clock is corrected, new writes must get normal timestamps again, also after a restart.
#[test]
fn timestamps_recover_after_the_clock_is_corrected() {
    run_in_virtual_time(async {
        let fixture = ClockFixture::start(2).await;
        fixture.cluster.machine(1).set_skew_ms(3_600_000);
        let ahead_ms = fixture.put(1, "k", "1").await;
        fixture.cluster.machine(1).set_skew_ms(0);
        for restarts in [false, true] {
            for machine in 0..2 {
                if restarts {
                    fixture.cluster.crash(machine, UnsyncedDataSurvival::Everything);
                    fixture.cluster.start_node(machine);
                    let is_back = || fixture.cluster.is_settled();
                    assert!(wait_until(&fixture.cluster, DETECTION_TIMEOUT, is_back).await);
                }
                let timestamp_ms = fixture.put(machine, "other", "2").await;
                assert!(
                    timestamp_ms + 3_000_000 < ahead_ms,
                    "{machine}, {restarts}: {timestamp_ms}"
                );
            }
        }
        fixture.cluster.shut_down();
    });
}

/// A node that has just restarted knows only one peer's clock while the third node is down, which
/// is not enough to correct its own.
#[test]
fn wrong_clock_that_cannot_be_corrected_does_not_shorten_a_quorum_ttl() {
    for skew_ms in [3_600_000, -3_600_000] {
        run_in_virtual_time(async move {
            let ClockFixture { cluster } = &ClockFixture::start(3).await;
            (1..3).for_each(|machine| cluster.crash(machine, UnsyncedDataSurvival::Everything));
            cluster.machine(2).set_skew_ms(skew_ms);
            cluster.start_node(2);
            cluster.scheduler.sleep(DETECTION_TIMEOUT).await;
            let node = |machine| cluster.session(machine).expect("node is running").node;
            for (writer, reader) in [(0, 2), (2, 0)] {
                let key = Key::from(format!("k{writer}"));
                let ttl = Some(Duration::from_secs(60));
                let options = RequestOptions { ttl, ..RequestOptions::default() };
                let written = node(writer).put(key.clone(), Bytes::new(), options).await;
                written.expect("write should succeed");
                let read = node(reader).get(key, RequestOptions::default()).await;
                assert!(read.expect("read should succeed").value.is_some(), "{skew_ms}, {writer}");
            }
            cluster.shut_down();
        });
    }
}

#[test]
fn clock_skew_is_reported_until_corrected() {
    run_in_virtual_time(async {
        let fixture = ClockFixture::start(3).await;
        let reports_skew = || fixture.warns_about_clock(2);
        fixture.cluster.machine(2).set_skew_ms(-30_000);
        assert!(
            wait_until(&fixture.cluster, DETECTION_TIMEOUT, reports_skew).await,
            "skew was not reported"
        );
        assert!(
            !fixture.warns_about_clock(0) && !fixture.warns_about_clock(1),
            "nodes with correct clocks should not warn"
        );
        fixture.cluster.machine(2).set_skew_ms(0);
        assert!(
            wait_until(&fixture.cluster, DETECTION_TIMEOUT, || !reports_skew()).await,
            "skew warning did not clear"
        );
        fixture.cluster.shut_down();
    });
}

#[test]
fn forged_causal_context_is_rejected_without_side_effects() {
    run_in_virtual_time(async {
        let fixture = ClockFixture::start(3).await;
        fixture.put(0, "k", "1").await;
        let node = fixture.cluster.session(0).expect("node is running").node;
        let forged = "0fffffffffff0000-0000000000000001".parse().expect("valid version");
        let options = RequestOptions { context: Some(forged), ..RequestOptions::default() };
        let rejected = node.put(Key::from("k"), Bytes::from_static(b"2"), options).await;
        let rejected = rejected.expect_err("forged context should be rejected").to_string();
        assert!(rejected.contains("context"), "{rejected}");
        fixture.put(1, "k", "3").await;
        assert_eq!(fixture.get(2, "k").await.as_deref(), Some(&b"3"[..]));
        fixture.cluster.shut_down();
    });
}
