//! The default TTL of a strong keyspace, with writes through Redis and the other interfaces.

use coterie_test_support::harness::{Cluster, run_coterie_cli};

use super::databases::connect;

#[test]
fn strong_keyspace_applies_its_default_ttl_to_every_kind_of_write() {
    let cluster = Cluster::start_with(1, &["--partitions=8", "--request-timeout=20s"]);
    let node = &cluster.nodes[0];
    let run = |line: &str| {
        let (code, out, error) = run_coterie_cli(node, &line.split(' ').collect::<Vec<_>>());
        assert_eq!(code, 0, "{line}: {error}");
        out
    };
    run("keyspace create cache --mode strong --shards 4 --default-ttl 10h");
    assert!(run("keyspace list").contains("default TTL of 10h"));
    let mut client = connect(node, "cache");
    // Returns the TTL of each key in hours, rounded, or 0 if it has none.
    let hours = |keys: &str| -> Vec<i64> {
        let replies =
            keys.split(' ').map(|key| connect(node, "cache").pipeline(&format!("TTL {key}")));
        let seconds = replies.map(|reply| reply.parse::<i64>().expect("a TTL"));
        seconds
            .inspect(|ttl| assert_ne!(*ttl, -2, "{keys}"))
            .map(|ttl| (ttl + 1800) / 3600)
            .collect()
    };

    assert_eq!(client.pipeline("MSET a 1 b 2 c 3 d 4; HSET h f v"), "OK; 1");
    node.put("/v1/kv/cache/plain", "v").expect_status(200);
    node.put("/v1/kv/cache/kept?ttl=none", "1").expect_status(200);
    run("increment kept -k cache");
    assert_eq!(hours("a b c d h plain kept"), [10, 10, 10, 10, 10, 10, 0]);

    run("expire a 2h -k cache");
    run("expire h none -k cache");
    assert!(run("increment kept --ttl 3h -k cache").contains("new value 3"));
    run("keyspace alter cache --default-ttl none");
    assert_eq!(client.pipeline("SET b 1"), "OK");
    assert_eq!(hours("a h kept b c"), [2, 0, 3, 0, 10]);
}
