//! Tests that the most common errors name the keyspace or the nodes involved, and the remedy.

use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_until,
};

use crate::redis::{RespConnection, RespReply};

const USAGE_EXIT_CODE: i32 = 2;
const UNAVAILABLE_EXIT_CODE: i32 = 4;

/// Runs a CLI command, and checks that it exits with the code `exit` and that its error output
/// contains each string in `parts` exactly once.
fn check_cli_error(
    node: &NodeProcess,
    command: &str,
    exit: i32,
    parts: &[&str],
) -> Result<(), String> {
    let arguments: Vec<&str> = command.split(' ').collect();
    let (code, _, error) = run_coterie_cli(node, &arguments);
    if code == exit && parts.iter().all(|part| error.matches(part).count() == 1) {
        return Ok(());
    }
    Err(format!("`{command}` exited with {code}: {error}; expected {exit} and {parts:?}"))
}

#[test]
fn error_messages_state_cause_and_remedy() {
    let mut cluster = Cluster::start_with(3, &["--partitions", "8"]);
    let keyspaces = [["orders", "--mode", "strong"], ["carts", "--merge", "siblings"]];
    for [name, flag, value] in keyspaces {
        let (code, _, error) =
            run_coterie_cli(&cluster.nodes[0], &["keyspace", "create", name, flag, value]);
        assert_eq!(code, 0, "{error}");
    }
    check_unsupported_option_errors(&cluster.nodes[0]);
    check_unsupported_operation_errors(&cluster.nodes[0]);
    check_errors_during_outage(&mut cluster);
}

fn check_unsupported_option_errors(node: &NodeProcess) {
    let check = |command: &str, parts: &[&str]| {
        check_cli_error(node, command, USAGE_EXIT_CODE, parts).expect("a clear error")
    };
    check(
        "put k v -k orders --level all",
        &[
            "level, read_quorum, write_quorum and sloppy do not apply to strong keyspaces",
            "omit them",
        ],
    );
    check(
        "get k -k orders --level one",
        &["level does not apply to strong keyspace \"orders\"", "use consistency"],
    );
    check(
        "get k --consistency lease",
        &["consistency does not apply to quorum keyspace \"default\"", "use level"],
    );
    for name in ["default", "carts"] {
        let cause = format!("requires a record or strong keyspace; {name:?} is");
        let remedy = "`coterie keyspace create NAME --merge record`";
        check(&format!("update k --set f=v -k {name}"), &[&cause, remedy]);
        check(&format!("get k --field f -k {name}"), &[&cause, remedy]);
    }
    check("update k --add f=v -k orders", &["a field cannot hold a set", "use a record keyspace"]);
}

fn check_unsupported_operation_errors(node: &NodeProcess) {
    let keyspace = "\"default\" is last-write-wins";
    let cases = [
        ("increment k", "increment requires a record or strong keyspace", "--merge record"),
        ("update k --add a", "set update requires a record or strong keyspace", "--merge record"),
        ("lock k -- true", "a lock requires a strong keyspace", "--mode strong"),
        ("put k --expect-value a b", "requires a strong keyspace", "--mode strong"),
        ("put --append k v", "append requires a strong keyspace", "--mode strong"),
    ];
    for (command, cause, flag) in cases {
        let remedy = format!("`coterie keyspace create NAME {flag}`");
        check_cli_error(node, command, USAGE_EXIT_CODE, &[cause, keyspace, &remedy])
            .expect("a clear error");
    }
    let mut redis = RespConnection::open(node.spec.client_address);
    assert_eq!(redis.call("SELECT default"), "+OK");
    let reply = redis.call("INCR k");
    let RespReply::Line(error) = reply else { panic!("expected an error, got {reply:?}") };
    // The test client returns the error with its quotes escaped. Remove the backslashes before
    // matching.
    let error = error.replace('\\', "");
    for part in
        ["-ERR increment requires a record", keyspace, "--merge record", "--redis-databases"]
    {
        assert!(error.contains(part), "{error}");
    }
}

fn check_errors_during_outage(cluster: &mut Cluster) {
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    let cases = [
        ("get k", "quorum unavailable"),
        ("put k v", "quorum unavailable"),
        ("--timeout 1s get k -k orders", "is unavailable"),
        ("--timeout 1s put k v -k orders", "is unavailable"),
    ];
    for (command, cause) in cases {
        let parts = [cause, "2 of 3 replicas are down (n2, n3)", "safe to retry"];
        // Retry, because requests fail with a timeout instead of the expected error until the
        // surviving node has noticed that the other two are down.
        wait_until("the error names the nodes that are down", WAIT_TIMEOUT, || {
            check_cli_error(&cluster.nodes[0], command, UNAVAILABLE_EXIT_CODE, &parts)
        });
    }
}
