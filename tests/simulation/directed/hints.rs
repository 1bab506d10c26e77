//! Writes that arrive faster than hints are flushed on their timer.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::types::Key;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;
use futures_util::future::join_all;

use super::write_pacing::metric;
use crate::cluster::{ClusterSpec, SimCluster};
use crate::disk::UnsyncedDataSurvival;
use crate::requests::{NodeClient, RequestOptions};
use crate::run::{run_in_virtual_time, start_initial_nodes};

const SPEC: ClusterSpec =
    ClusterSpec { machines: 3, wal_segment_bytes: 8 << 20, ..crate::directed::SPEC };

/// Regression test: a healthy disk took at most 16 MiB of hints in each flush interval.
#[test]
fn burst_of_large_writes_leaves_a_hint_for_each() {
    const ROUNDS: usize = 16;
    const WRITERS: usize = 4;
    run_in_virtual_time(async {
        let cluster = SimCluster::new(Arc::new(Trace::counts_only()), SPEC, &SimRng::new(1));
        *cluster.max_memtable_bytes.lock() = 64 << 20;
        start_initial_nodes(&cluster).await;
        cluster.crash(2, UnsyncedDataSurvival::Everything);
        cluster.scheduler.sleep(Duration::from_secs(5)).await;
        let node = cluster.session(0).expect("the node is running").node;
        let value = Bytes::from(vec![7; 900_000]);
        let write_rounds = async |writer: usize| {
            for _ in 0..ROUNDS {
                let key = Key::from(writer.to_string());
                let written = node.put(key, value.clone(), RequestOptions::default()).await;
                written.expect("two owners are up");
            }
        };
        join_all((0..WRITERS).map(write_rounds)).await;
        cluster.scheduler.sleep(Duration::from_secs(5)).await;
        assert_eq!(metric(&cluster, 0, "coterie_hints_stored_total "), (ROUNDS * WRITERS) as f64);
        cluster.shut_down();
    });
}
