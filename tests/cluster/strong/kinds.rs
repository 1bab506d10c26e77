//! Numbers, sets, and values that end.

use coterie::proto::v1::{self, step};
use serde_json::{Value, json};
use tonic::Code;

use crate::harness::{Cluster, NodeProcess, PATIENCE, coterie, wait_until};
use crate::strong::{NAME, path, start};

fn post(node: &NodeProcess, key: &str, query: &str, headers: &[(&str, &str)], body: &str) -> Value {
    let path = format!("{}?op={query}", path(key));
    node.http("POST", &path, headers, body.as_bytes()).expect(200).json()
}

fn read(node: &NodeProcess, key: &str) -> Value {
    node.get(&path(key)).expect(200).json()
}

#[test]
fn strong_keyspaces_have_numbers_sets_and_ends() {
    let cluster = start();
    additions_count_once(&cluster);
    sets_have_their_elements(&cluster);
    values_end_on_every_node(&cluster);
    what_does_not_fit_the_value_is_refused(&cluster);
    steps_of_every_kind_are_done_together(&cluster);
}

fn additions_count_once(cluster: &Cluster) {
    let [first, second, third] = &cluster.nodes[..] else { panic!("three nodes") };
    std::thread::scope(|scope| {
        for node in &cluster.nodes {
            scope
                .spawn(|| (0..10).for_each(|_| drop(post(node, "sum", "increment&by=3", &[], ""))));
        }
    });
    let once = [("coterie-session", "00000000000000ad/1")];
    for node in [first, second, third] {
        assert_eq!(post(node, "sum", "increment", &once, "")["value"], "91", "it is counted once");
    }
    let (code, text, said) = coterie(second, &["increment", "sum", "-100", "-k", NAME]);
    assert!(code == 0 && text.starts_with("counted, -9 now: version"), "{text} {said}");
    assert_eq!(read(third, "sum")["value"], "-9");
    let grpc = first.grpc();
    let key = "sum".to_owned();
    let keyspace = NAME.to_owned();
    let request = v1::IncrementRequest { key, keyspace, by: Some(10), ..Default::default() };
    assert_eq!(grpc.wait(grpc.kv().increment(request)).expect("counted").into_inner().total, 1);
}

fn sets_have_their_elements(cluster: &Cluster) {
    let [first, second, third] = &cluster.nodes[..] else { panic!("three nodes") };
    let changed = post(first, "tags", "update", &[], r#"{"add":["red","green"]}"#);
    assert_eq!(changed["size"], 2, "{changed}");
    let changed = post(second, "tags", "update", &[], r#"{"add":["blue"],"remove":["red"]}"#);
    assert_eq!(changed["size"], 2, "{changed}");
    assert_eq!(read(third, "tags")["elements"], json!(["blue", "green"]));
    let listed = third.get(&format!("/v1/{NAME}?prefix=tags")).expect(200).json();
    let row = &listed["rows"][0];
    assert_eq!((&row["value"], &row["is_set"]), (&json!(r#"["blue","green"]"#), &json!(true)));
    let line = ["update-set", "tags", "-k", NAME, "--remove", "green", "--remove", "blue"];
    let (code, text, said) = coterie(first, &line);
    assert!(code == 0 && text.starts_with("changed, 0 elements now: version"), "{text} {said}");
    second.get(&path("tags")).expect(404);
}

fn values_end_on_every_node(cluster: &Cluster) {
    let [first, second, third] = &cluster.nodes[..] else { panic!("three nodes") };
    let long = first.put(&format!("{}?ttl=1h", path("long")), "v").expect(200).json();
    assert!(long["expires_at_ms"].is_u64(), "{long}");
    assert_eq!(read(second, "long")["expires_at_ms"], long["expires_at_ms"]);
    post(third, "long", "append", &[], r#"{"value":"w"}"#);
    let later = read(second, "long");
    assert_eq!((&later["value"], &later["expires_at_ms"]), (&json!("vw"), &long["expires_at_ms"]));
    first.put(&path("long"), "stays").expect(200);
    assert_eq!(read(second, "long").get("expires_at_ms"), None);

    let (code, text, said) = coterie(first, &["put", "short", "v", "--ttl", "50ms", "-k", NAME]);
    assert!(code == 0 && text.contains(", expires at "), "{text} {said}");
    wait_until("the short value has ended", PATIENCE, || {
        let read = second.get(&path("short"));
        if read.status == 404 { Ok(()) } else { Err(read.text()) }
    });
    for node in &cluster.nodes {
        node.get(&path("short")).expect(404);
        let listed = node.get(&format!("/v1/{NAME}?prefix=short")).expect(200).json();
        assert_eq!(listed["rows"], json!([]));
    }
    let absent = [("if-none-match", "*"), ("content-type", "application/octet-stream")];
    third.http("PUT", &path("short"), &absent, b"again").expect(200);
    let refused = third.put(&format!("{}?ttl=0s", path("short")), "v").expect(400).json();
    assert!(
        refused["error"].as_str().is_some_and(|it| it.starts_with("ttl: is from")),
        "{refused}"
    );
}

fn what_does_not_fit_the_value_is_refused(cluster: &Cluster) {
    let node = &cluster.nodes[0];
    node.put(&path("text"), "one").expect(200);
    let refused = node.http("POST", &format!("{}?op=increment", path("text")), &[], b"");
    let told = refused.expect(409).json();
    assert_eq!(json!([told["code"], told["outcome"]]), json!(["wrong_value", "failed"]));
    let grpc = node.grpc();
    let key = "text".to_owned();
    let keyspace = NAME.to_owned();
    let add = vec!["a".to_owned()];
    let request = v1::UpdateSetRequest { key, keyspace, add, ..Default::default() };
    let status = grpc.wait(grpc.kv().update_set(request)).expect_err("it is no set");
    assert_eq!(status.code(), Code::FailedPrecondition, "{status:?}");
    assert!(status.message().contains("it is no set"), "{status:?}");
    assert_eq!(read(node, "text")["value"], "one");
}

fn steps_of_every_kind_are_done_together(cluster: &Cluster) {
    let grpc = cluster.nodes[1].grpc();
    let step = |key: &str, action| v1::Step { key: format!("{{s}}{key}"), action: Some(action) };
    let set = |add: &[&str]| {
        let add = add.iter().map(|it| (*it).to_owned()).collect();
        step::Action::ChangeSet(v1::SetChange { add, ..Default::default() })
    };
    let end_ms = 4_102_444_800_000;
    let steps = vec![
        step("n", step::Action::Add(5)),
        step("n", step::Action::ExpiresAtMs(end_ms)),
        step("n", step::Action::Replace("7".into())),
        step("n", step::Action::Read(true)),
        step("s", set(&["a", "b"])),
        step("s", step::Action::GetAndDelete(true)),
    ];
    let request = v1::TransactRequest { keyspace: NAME.to_owned(), steps, session: None };
    let done = grpc.wait(grpc.kv().transact(request)).expect("done").into_inner().results;
    assert_eq!(done.iter().map(|it| it.count).collect::<Vec<_>>(), [5, 0, 0, 0, 2, 0]);
    assert_eq!(done[3].former.as_deref(), Some(&b"7"[..]));
    assert_eq!(done[3].expires_at_ms, Some(end_ms), "it is kept");
    let former = (done[5].is_set, done[5].former.as_deref());
    assert_eq!(former, (true, Some(&br#"["a","b"]"#[..])));
    let steps = r#"{"steps":[{"key":"{s}n","read":true},{"key":"{s}n","expires_at_ms":0}]}"#;
    let reply = cluster.nodes[2].http("POST", &format!("/v1/{NAME}"), &[], steps.as_bytes());
    let results = reply.expect(200).json()["results"].clone();
    let expected = json!([
        {"existed": true, "value_bytes": 1, "value": "7", "expires_at_ms": end_ms},
        {"existed": true, "value_bytes": 1},
    ]);
    assert_eq!(results, expected);
}
