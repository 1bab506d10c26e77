//! Makes sled skip the part of its log that has deleted some keys.
//!
//! sled notices that if the skipped part has a page split, and has no need for it once the pages
//! have been rewritten. The deleted keys are therefore on many different pages, and all later writes
//! overwrite a few others.

use coterie_test_support::corruption::{find_last, flip_bit};
use coterie_test_support::harness::{Cluster, WAIT_TIMEOUT, run_coterie_cli, wait_until};

use super::fixture::{ARGUMENTS, FAST_FLUSHES, FAST_REAPING, wait_until_reaped, write_filler};
use super::model::write_until_acknowledged;
use crate::plan::stop_gracefully;

const KEYS: usize = 1500;
const MARKER: &str = "written just before the deletes";

#[test]
#[ignore = "slow; run by cargo xtask extended"]
fn flipped_bit_brings_back_no_deleted_key() {
    let arguments = [&ARGUMENTS[..], &FAST_REAPING, &[FAST_FLUSHES, "--engine=sled"]].concat();
    let mut cluster = Cluster::start_with(3, &arguments);
    let node = &cluster.nodes[0];
    let path = |number: usize| format!("/kv/k{number:04}?level=all");
    let deleted = Vec::from_iter((0..KEYS).step_by(25).map(path));
    assert_eq!(run_coterie_cli(node, &["keyspace", "create", "filler"]).0, 0);
    (0..KEYS).for_each(|number| write_until_acknowledged(node, &path(number), Some("v")));
    write_filler(node, 400);
    write_until_acknowledged(node, &path(1), Some(MARKER));
    deleted.iter().for_each(|path| write_until_acknowledged(node, path, None));
    wait_until_reaped(&cluster, deleted.len());
    write_filler(node, 1000);

    let victim = &mut cluster.nodes[2];
    stop_gracefully(victim);
    let file = victim.spec.data_dir.join("engine/db");
    flip_bit(&file, find_last(&file, MARKER).expect("the marker")).expect("a writable file");
    victim.start();
    cluster.wait_until_formed();
    wait_until("a repair succeeds", 2 * WAIT_TIMEOUT, || {
        let (code, _, error) = run_coterie_cli(&cluster.nodes[0], &["repair", "--full"]);
        if code == 0 { Ok(()) } else { Err(error) }
    });
    for path in deleted {
        wait_until("all replicas respond", WAIT_TIMEOUT, || {
            let reply = cluster.nodes[0].get(&path);
            assert_ne!(reply.status, 200, "{path} has returned");
            if reply.status == 404 { Ok(()) } else { Err(reply.text()) }
        });
    }
}
