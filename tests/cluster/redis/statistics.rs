//! The statistics of `INFO`.

use coterie_test_support::harness::{Cluster, WAIT_TIMEOUT, run_coterie_cli, wait_until};

use super::RespConnection;
use super::databases::connect;

/// Returns the number that follows `label` in the reply to `INFO ALL`.
fn read_number(client: &mut RespConnection, label: &str) -> u64 {
    let info = client.pipeline("INFO all");
    let (_, rest) = info.split_once(label).unwrap_or_else(|| panic!("no {label} in {info}"));
    rest.chars().take_while(char::is_ascii_digit).collect::<String>().parse().expect("a number")
}

#[test]
fn info_counts_commands_lookups_bytes_and_expired_keys() {
    let cluster = Cluster::start_with(1, &["--partitions=8", "--request-timeout=20s"]);
    let node = &cluster.nodes[0];
    let create = ["keyspace", "create", "sharded", "--mode", "strong", "--shards", "4"];
    assert_eq!(run_coterie_cli(node, &create).0, 0);
    let value = "x".repeat(100_000);
    for database in ["0", "sharded", "default"] {
        let mut client = connect(node, database);
        let labels = ["keyspace_hits:", "keyspace_misses:"];
        let [hits, misses] = labels.map(|label| read_number(&mut client, label));
        client.pipeline(&format!("SET a {value}; GET a; GET b; MGET a b c d; DEL a b"));
        let counts = labels.map(|label| read_number(&mut client, label));
        assert_eq!(counts, [hits + 2, misses + 4], "{database}");
    }

    let mut client = connect(node, "0");
    assert_eq!(read_number(&mut client, "total_net_input_bytes:") / 100_000, 3);
    assert_eq!(read_number(&mut client, "total_net_output_bytes:") / 100_000, 6);
    client.pipeline("PUBLISH c m; PUBLISH c m; MULTI; MGET a; EXEC");
    assert_eq!(read_number(&mut client, "cmdstat_publish:calls="), 2);
    assert_eq!(read_number(&mut client, "cmdstat_mget:calls="), 4);
    assert!(!client.pipeline("INFO").contains("cmdstat_"));

    assert_eq!(read_number(&mut client, "expired_keys:"), 0);
    assert_eq!(client.pipeline("SET brief v PX 1; SET lasting v EX 1000; SET k v"), "OK; OK; OK");
    wait_until("the key has expired", WAIT_TIMEOUT, || {
        let info = client.pipeline("INFO");
        let is_counted = info.contains("expired_keys:1") && info.contains("db0:keys=2,expires=1,");
        if is_counted { Ok(()) } else { Err(info) }
    });
}

#[test]
fn node_without_a_majority_reports_neither_health_nor_zero_keys() {
    let arguments = ["--partitions=8", "--request-timeout=1s", "--redis-databases=1=default"];
    let mut cluster = Cluster::start_with(3, &arguments);
    let mut client = connect(&cluster.nodes[0], "0");
    assert_eq!(client.pipeline("SET k v"), "OK");
    let mut wait_for_all = |commands: &str, parts: &[&str]| {
        wait_until(commands, WAIT_TIMEOUT, || {
            let reply = client.pipeline(commands);
            if parts.iter().all(|part| reply.contains(part)) { Ok(()) } else { Err(reply) }
        });
    };
    let commands = "CLUSTER INFO; INFO keyspace";
    let healthy = ["cluster_state:ok", "cluster_slots_ok:16384", "db0:keys=1,", "uncounted_db1:"];
    wait_for_all(commands, &healthy);
    cluster.nodes[1].kill();
    wait_for_all(commands, &healthy);
    cluster.nodes[2].kill();

    // A node that is cut off may close its connections, so each attempt opens a new one.
    for (database, commands, expected) in [
        ("0", "CLUSTER INFO", "cluster_state:fail"),
        ("0", "CLUSTER INFO", "cluster_slots_ok:0"),
        ("0", "INFO keyspace", "db0:keys=unknown,expires=unknown,"),
        ("1", "CLUSTER INFO", "cluster_state:fail"),
        ("1", "DBSIZE", "LOADING"),
    ] {
        wait_until(expected, WAIT_TIMEOUT, || {
            let reply = connect(&cluster.nodes[0], database).pipeline(commands);
            if reply.contains(expected) { Ok(()) } else { Err(reply) }
        });
    }
}
