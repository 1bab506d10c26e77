//! A node that has missed writes catches up from the journals of its peers: without hints, without
//! an operator, and without a full comparison. `COTERIE_TEST_KEYS` sets the number of keys.

use coterie_proto::v1::{self, Level, batch_get_result};
use coterie_test_support::harness::{Cluster, NodeProcess, wait_for, wait_until};

use crate::expiry::unix_time_ms;
use crate::repair_cost::{
    BATCH_KEYS, STALE_NODE, TIMEOUT, check_status_is_ok, key_count, metric_sum, put_keys, repair,
    restart, spread_keys, stop_stale_node, wait_until_ready, wait_until_status_is_ok,
};

const OLD_VALUE_BYTES: usize = 100;
const NEW_VALUE_BYTES: usize = 1000;

/// The node misses a write to one key in a hundred, but at least this many.
const MIN_MISSED_WRITES: usize = 500;

/// Stretches the smallest catch-up over seconds, so that a premature "OK" would be observed.
const SLOW_REPAIR: &str = "--anti-entropy-bytes-per-second=128KiB";

#[test]
fn returning_node_catches_up_before_status_is_ok() {
    check_catch_up(false);
}

#[test]
fn returning_node_catches_up_after_all_others_restarted() {
    check_catch_up(true);
}

fn check_catch_up(restarts_others: bool) {
    let keys = key_count(3000);
    let missed = spread_keys(keys, (keys / 100).max(MIN_MISSED_WRITES), "");
    let mut cluster = Cluster::start_with(3, &["--partitions=16", "--max-hint-size-per-node=0"]);
    // The partitions that moved during the joins are compared in full once.
    wait_until_status_is_ok(&cluster.nodes[0]);
    let old_value = "o".repeat(OLD_VALUE_BYTES);
    put_keys(&cluster.nodes[0], &spread_keys(keys, keys, ""), &old_value, Level::All);
    repair(&cluster.nodes[0]);

    let mut compared = Vec::from_iter(cluster.nodes.iter().map(full_comparison_work));
    stop_stale_node(&mut cluster);
    compared[STALE_NODE] = 0;
    let new_value = "n".repeat(NEW_VALUE_BYTES);
    put_keys(&cluster.nodes[0], &missed, &new_value, Level::Quorum);
    if restarts_others {
        restart(&mut cluster.nodes[..STALE_NODE]);
        compared.fill(0);
    }

    let stale = &mut cluster.nodes[STALE_NODE];
    if missed.len() == MIN_MISSED_WRITES {
        stale.spec.arguments.push(SLOW_REPAIR.to_owned());
    }
    let started_ms = unix_time_ms();
    stale.start();
    wait_until_ready(stale);
    let ready_ms = unix_time_ms();
    let mut viewers = cluster.nodes.iter().cycle();
    wait_until("any node reports OK", TIMEOUT, || {
        check_status_is_ok(viewers.next().expect("a node"))
    });
    println!(
        "{} missed writes among {keys} keys: ready after {} ms, and in sync {} ms later",
        missed.len(),
        ready_ms.saturating_sub(started_ms),
        unix_time_ms().saturating_sub(ready_ms),
    );

    let compared_after = Vec::from_iter(cluster.nodes.iter().map(full_comparison_work));
    // Without its peers, the node can neither fetch more rows nor respond with theirs.
    cluster.nodes[..STALE_NODE].iter_mut().for_each(NodeProcess::kill);
    let stale_keys = count_stale_keys(&cluster.nodes[STALE_NODE], &missed, &new_value);
    assert_eq!(stale_keys, 0, "the status was OK before the node had every key");
    assert_eq!(compared_after, compared, "a node ran a full comparison");
}

/// Returns a number that rises whenever the node takes part in a full comparison.
fn full_comparison_work(node: &NodeProcess) -> u64 {
    metric_sum(node, "coterie_anti_entropy_comparisons_total")
        + metric_sum(node, "coterie_anti_entropy_rows_hashed_total")
}

/// Returns for how many of the keys a read from one replica does not return `value`.
fn count_stale_keys(node: &NodeProcess, keys: &[String], value: &str) -> usize {
    let grpc = node.grpc_clients();
    let expected = Some(batch_get_result::Data::Value(value.to_owned()));
    let mut current = 0;
    for batch in keys.chunks(BATCH_KEYS) {
        let results = wait_for("a batch is read", TIMEOUT, || {
            let level = Level::One.into();
            let request = v1::BatchGetRequest { keys: batch.to_vec(), level, ..Default::default() };
            let response = grpc.block_on(grpc.kv().batch_get(request));
            let results = response.map_err(|status| status.to_string())?.into_inner().results;
            let error = results.iter().find_map(|result| result.error.clone());
            error.map_or(Ok(results), |error| Err(error.message))
        });
        current += results.iter().filter(|result| result.data == expected).count();
    }
    keys.len() - current
}
