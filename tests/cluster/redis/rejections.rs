//! Tests that rejected commands have no effect, and that their replies report this.

use coterie_test_support::harness::{Cluster, WAIT_TIMEOUT, run_coterie_cli, wait_until};

use super::RespConnection;

#[test]
fn quorum_write_that_every_full_disk_rejects_is_out_of_memory() {
    let cluster = Cluster::start_with(3, &["--partitions=8", "--redis-databases=0=default"]);
    for node in &cluster.nodes {
        let status = || node.get("/v1/admin/status").json();
        // With free space between 50% and 100% of the reserve, a node rejects only writes that add
        // data.
        let reserve = status()["disk_free_bytes"].as_u64().expect("the free space") / 3 * 4;
        let (code, _, error) =
            run_coterie_cli(node, &["config", "set", "disk-reserve", &reserve.to_string()]);
        assert_eq!(code, 0, "{error}");
        wait_until("the disk is full", WAIT_TIMEOUT, || match status()["disk_full"].as_bool() {
            Some(true) => Ok(()),
            other => Err(other),
        });
    }
    let mut connection = RespConnection::open(cluster.nodes[0].spec.client_address);
    for _ in 0..10 {
        assert_eq!(connection.pipeline("SET k v; GET k"), "OOM; nil");
    }
}

#[test]
fn mset_with_one_oversized_value_writes_no_key() {
    let limits = ["--partitions=8", "--max-value-size=49152"];
    let cluster = Cluster::start_with(1, &limits);
    let node = &cluster.nodes[0];
    let create = ["keyspace", "create", "sharded", "--mode", "strong", "--shards", "4"];
    assert_eq!(run_coterie_cli(node, &create).0, 0);
    let mut connection = RespConnection::open(node.spec.client_address);
    // With this many keys, the command is split into several requests even in a strong keyspace.
    let pairs: Vec<String> = (0..200).map(|number| format!("k{number} v")).collect();
    let mset = format!("MSET {} large {}", pairs.join(" "), "v".repeat(49153));
    for keyspace in ["default", "sharded"] {
        let replies = connection.pipeline(&format!("SELECT {keyspace}; {mset}; DBSIZE"));
        assert_eq!(replies, "OK; ERR; 0", "{keyspace}");
    }
}
