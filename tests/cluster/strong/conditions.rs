//! Tests of numeric conditions, bounded increments and `coterie transact`.

use coterie_client::{Client, ClientError, Condition, Keyspace};
use coterie_test_support::harness::{NodeProcess, WAIT_TIMEOUT, run_coterie_cli};
use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::{NAME, key_path, start_cluster_with_strong_keyspace};
use crate::backups::{run_expecting_failure, run_expecting_success};

#[test]
fn numeric_conditions_and_bounds_work_through_every_interface() {
    let cluster = start_cluster_with_strong_keyspace();
    let node = &cluster.nodes[0];
    Runtime::new().expect("a runtime").block_on(async {
        let client = Client::builder().nodes([node.spec.client_address.to_string()]);
        let keyspace = client.timeout(WAIT_TIMEOUT).connect().expect("a client").keyspace(NAME);
        check_concurrent_buyers_do_not_oversell(&keyspace).await;
        check_client_comparisons(&keyspace).await;
    });
    check_http(&cluster.nodes[1]);
    check_single_key_commands(node);
    check_transact_command(node);
}

async fn check_concurrent_buyers_do_not_oversell(keyspace: &Keyspace) {
    keyspace.put("stock", "30").await.expect("written");
    let results = join_all((0..40).map(|_| keyspace.increment("stock", -1).min(0).send())).await;
    let mut totals = Vec::new();
    for result in results {
        match result {
            Ok(sale) => totals.push(sale.total),
            Err(ClientError::ConditionFailed {
                operation_index: 0,
                current: Some(current),
                ..
            }) => {
                assert_eq!(current.value, Some("0".into()));
            }
            Err(error) => panic!("{error:?}"),
        }
    }
    totals.sort_unstable();
    assert_eq!(totals, Vec::from_iter(0..30));

    let order = keyspace.transact().put("{stock}order", "placed");
    let error = order.bounded_increment("stock", -1, 0, None).await.expect_err("sold out");
    assert!(matches!(error, ClientError::ConditionFailed { operation_index: 1, .. }), "{error:?}");
    assert!(error.to_string().ends_with("would be -1, which is below min (0)"), "{error}");
    assert_eq!(keyspace.exists("{stock}order").await, Ok(false));

    // The bound is also named for a missing key, in any shard.
    for number in 0..8 {
        let order = keyspace.transact().put("{stock}order", "placed");
        let error = order.bounded_increment(format!("seats{number}"), 3, None, 2).await;
        let error = error.expect_err("too many").to_string();
        assert!(error.ends_with("would be 3, which is above max (2)"), "{error}");
    }
}

async fn check_client_comparisons(keyspace: &Keyspace) {
    let comparisons: [fn(i64) -> Condition; 4] =
        [Condition::LessThan, Condition::AtMost, Condition::GreaterThan, Condition::AtLeast];
    for (comparison, expected) in comparisons.into_iter().zip(COMPARISONS) {
        for (number, holds) in (-1..).zip(expected.1) {
            let result = keyspace.transact().check("missing", comparison(number)).await;
            let code = result.as_ref().err().map(ClientError::code);
            assert_eq!(code, (!holds).then_some("condition_failed"), "{} {number}", expected.0);
        }
    }
    keyspace.put("text", "one").await.expect("written");
    let error = keyspace.delete("text").only_if(Condition::AtLeast(0)).await;
    assert_eq!(error.expect_err("not an integer").code(), "wrong_value");
}

/// Each comparison, and whether it holds between a missing key and the numbers -1, 0 and 1.
const COMPARISONS: [(&str, [bool; 3]); 4] = [
    ("less_than", [false, false, true]),
    ("at_most", [false, true, true]),
    ("greater_than", [true, false, false]),
    ("at_least", [true, true, false]),
];

fn check_http(node: &NodeProcess) {
    let increment = |query: &str| {
        node.http_request("POST", &format!("{}?op=increment&{query}", key_path("seats")), &[], b"")
    };
    assert_eq!(increment("by=2&max=2").expect_status(200).json()["value"], "2");
    assert_eq!(increment("max=2").expect_status(412).json()["value"], "2");
    increment("by=-3&min=0").expect_status(412);
    increment("min=3&max=2").expect_status(400);

    let post = |query: &str, operations: Value| {
        let body = json!({ "operations": operations }).to_string();
        node.http_request("POST", &format!("/v1/kv/{NAME}{query}"), &[], body.as_bytes())
    };
    let take = json!({ "op": "increment", "key": "seats", "by": -2, "min": 0 });
    let batch = post("?op=batch", json!([take, take])).expect_status(200).json();
    let summary = |result: &Value| json!([result["status"], result["value"]]);
    assert_eq!(summary(&batch["results"][0]), json!([200, "0"]), "{batch}");
    assert_eq!(summary(&batch["results"][1]), json!([412, "0"]), "{batch}");

    for bounded in [
        json!({ "key": "seats", "add": 2, "max": 1 }),
        json!({ "key": "seats", "add": -1, "min": 0 }),
    ] {
        let failed =
            post("", json!([{ "key": "{seats}a", "put": "v" }, bounded])).expect_status(412).json();
        assert_eq!(json!([failed["operation_index"], failed["value"]]), json!([1, "0"]));
    }
    for (name, expected) in COMPARISONS {
        for (number, holds) in (-1..).zip(expected) {
            let reply = post("", json!([{ "key": "missing", "check": { name: number } }]));
            assert_eq!(reply.status, if holds { 200 } else { 412 }, "{name} {number}");
        }
    }
}

fn run(node: &NodeProcess, line: &str) -> (i32, String, String) {
    run_coterie_cli(node, &line.split(' ').chain(["-k", NAME]).collect::<Vec<_>>())
}

fn check_single_key_commands(node: &NodeProcess) {
    assert_eq!(run(node, "increment debt -2 --min -2").0, 0);
    for line in [
        "increment debt -1 --min -2",
        "increment debt 3 --max 0",
        "put debt --expect-less-than -2 0",
        "put debt --expect-greater-than -2 0",
    ] {
        let (code, _, error) = run(node, line);
        assert!(code == 6 && error.contains("current value: \"-2\""), "{line}: {code} {error}");
    }
    assert_eq!(run(node, "put debt --expect-at-most -1 5").0, 0);
    assert_eq!(run(node, "put debt --expect-at-least 4 0").0, 0);

    run_expecting_success(node, "keyspace create hits --merge record");
    let reason = "an increment with min or max requires a strong keyspace";
    run_expecting_failure(node, "increment home --max 5 -k hits", reason);
}

fn check_transact_command(node: &NodeProcess) {
    let line = "transact check {t}n absent add {t}n 2 max 2 put {t}a put append {t}a -1 \
                ttl {t}a 1h insert {t}s x insert {t}s y remove {t}s x read {t}a read {t}s \
                put {t}b gone get-and-delete {t}b";
    let (code, out, error) = run(node, line);
    let expected =
        "{t}n\t2\n{t}a\tput-1\n{t}s\t(set with 1 element)\n{t}b\tgone\ncommitted: version ";
    assert!(code == 0 && out.starts_with(expected), "{out} {error}");

    let (code, _, error) = run(node, "transact delete {t}a add {t}n -3 min 0");
    assert!(
        code == 6 && error.contains("add \"{t}n\": condition failed at operation 1"),
        "{error}"
    );
    let (_, out, error) =
        run(node, "-o json transact check {t}n at-least 2 replace {t}a new read {t}a");
    let body: Value = serde_json::from_str(&out).expect(&error);
    let read = &body["results"][2];
    assert!(read["value"] == "new" && read["expires_at_ms"].is_u64(), "{body}");

    for (operations, problem) in [
        ("put k", "\"put\" is missing a value"),
        ("put k v set k v", "unknown operation \"set\""),
        ("check k above 1", "unknown condition \"above\""),
        ("add k 1 min x", "\"min\" requires a 64-bit integer"),
    ] {
        let (code, _, error) = run(node, &format!("transact {operations}"));
        assert!(code == 2 && error.contains(problem), "{operations}: {code} {error}");
    }
}
