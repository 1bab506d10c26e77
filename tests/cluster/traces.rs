//! Traces, as a collector gets them from real nodes.

use std::sync::Arc;

use axum::http::StatusCode;
use axum::routing::post;
use axum::{Json, Router};
use coterie::proto::v1;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::runtime::Runtime;

use crate::harness::{Cluster, NodeProcess, PATIENCE, coterie, wait_for, wait_until};

/// The span of the client, under which it sends its requests.
const CLIENT_SPAN: &str = "00000000000000c1";

/// Takes spans by OTLP. Each gets the name of its node, and its attributes, as fields.
struct Collector {
    url: String,
    spans: Arc<Mutex<Vec<Value>>>,
    _runtime: Runtime,
}

impl Collector {
    fn start() -> Collector {
        let runtime = Runtime::new().expect("a runtime");
        let spans = Arc::new(Mutex::new(vec![]));
        let taken = Arc::clone(&spans);
        let take = async move |Json(body): Json<Value>| {
            let of_node = &body["resourceSpans"][0];
            let node = flat(&of_node["resource"])["coterie.node.name"].clone();
            for span in of_node["scopeSpans"][0]["spans"].as_array().expect("spans") {
                let mut span = flat(span);
                span["node"] = node.clone();
                taken.lock().push(span);
            }
            StatusCode::OK
        };
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).expect("a port");
        let url = format!("http://{}", listener.local_addr().expect("an address"));
        let router = Router::new().route("/v1/traces", post(take));
        runtime.spawn(axum::serve(listener, router).into_future());
        Collector { url, spans, _runtime: runtime }
    }

    /// The spans of a trace beneath the client's: a line for each, with the way that leads to it.
    fn tree(&self, trace: u32) -> Vec<String> {
        let spans = self.spans.lock();
        let trace = format!("{trace:032x}");
        let mut lines = Vec::new();
        let mut open = vec![(json!(CLIENT_SPAN), String::new())];
        while let Some((parent, way)) = open.pop() {
            for span in
                spans.iter().filter(|it| it["traceId"] == trace && it["parentSpanId"] == parent)
            {
                let text = |field: &Value| field.as_str().unwrap_or_default().to_owned();
                let error = span["status"].get("message").map(|it| format!(" ({})", text(it)));
                let node = text(&span["node"]);
                let name = text(&span["name"]);
                let line = format!("{way}{node} {name}{}", error.unwrap_or_default());
                open.push((span["spanId"].clone(), format!("{line} > ")));
                lines.push(line);
            }
        }
        lines
    }

    /// Waits until a trace has these lines.
    fn wait_lines(&self, trace: u32, lines: &[&str]) {
        wait_until("the collector has the trace", PATIENCE, || {
            let tree = self.tree(trace);
            if lines.iter().all(|line| tree.iter().any(|it| it == line)) {
                Ok(())
            } else {
                Err(tree)
            }
        });
    }
}

fn flat(with_attributes: &Value) -> Value {
    let mut flat = with_attributes.clone();
    for attribute in with_attributes["attributes"].as_array().expect("attributes") {
        flat[attribute["key"].as_str().expect("a key")] = attribute["value"]["stringValue"].clone();
    }
    flat
}

fn traceparent(trace: u32, flags: &str) -> String {
    format!("00-{trace:032x}-{CLIENT_SPAN}-{flags}")
}

/// Sends a request in a trace, again until it has this status.
fn send(node: &NodeProcess, (method, path): (&str, &str), parent: &str, status: u16) {
    let headers = [("traceparent", parent), ("content-type", "application/json")];
    let body: &[u8] = if method == "PUT" { br#"{"value":"secret"}"# } else { b"" };
    wait_until(path, PATIENCE, || {
        let reply = node.http(method, path, &headers[..1 + usize::from(method == "PUT")], body);
        if reply.status == status { Ok(()) } else { Err(reply.text()) }
    });
}

/// Reads from all replicas: by a call of its own in trace 2, and within a pipeline in trace 5.
fn read_by_grpc(node: &NodeProcess) {
    fn traced<T>(message: T, trace: u32) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        let parent = traceparent(trace, "01");
        request.metadata_mut().insert("traceparent", parent.parse().expect("metadata"));
        request
    }
    let grpc = node.grpc();
    let level = v1::Level::All.into();
    let get = v1::GetRequest { key: "secret".into(), level, ..Default::default() };
    grpc.wait(grpc.kv().get(traced(get.clone(), 2))).expect("read");
    let request = v1::AnyRequest { request: Some(v1::any_request::Request::Get(get)) };
    let calls = vec![v1::PipelinedCall { request: Some(request.into()), ..Default::default() }];
    let stream = tokio_stream::once(v1::PipelineRequest { calls, at_once: false });
    let mut answers = grpc.wait(grpc.kv().pipeline(traced(stream, 5))).expect("open").into_inner();
    grpc.wait(answers.message()).expect("an answer");
}

#[test]
fn a_trace_has_a_span_for_each_replica_and_the_replicas_own_beneath_it() {
    let collector = Collector::start();
    let mut cluster = Cluster::prepare(3, &["--partitions=2", "--trace-ratio=0"]);
    let variable = ("OTEL_EXPORTER_OTLP_ENDPOINT".to_owned(), collector.url.clone());
    cluster.nodes[0].spec.environment.push(variable);
    for node in &mut cluster.nodes[1..] {
        node.spec.arguments.push(format!("--otlp-endpoint={}", collector.url));
    }
    cluster.nodes.iter_mut().for_each(NodeProcess::start);
    cluster.wait_formed();
    let first = &cluster.nodes[0];
    send(first, ("PUT", "/kv/secret?level=all"), &traceparent(9, "00"), 200);
    first.get("/kv/secret").expect(200);

    send(first, ("PUT", "/kv/secret?level=all"), &traceparent(1, "01"), 200);
    let at = |node| format!("n1 put > n1 replica write > {node} replica write");
    collector.wait_lines(1, &["n1 put > n1 replica write", &at("n2"), &at("n3")]);
    let is_own = |span: &Value| span["name"] == "replica write" && span["kind"] == 1;
    wait_until("the coordinator's own replica has a span", PATIENCE, || {
        collector.spans.lock().iter().any(is_own).then_some(()).ok_or("it has none")
    });

    read_by_grpc(first);
    for (trace, node) in [(2, "n2"), (2, "n3"), (5, "n2")] {
        collector.wait_lines(trace, &[&format!("n1 get > n1 replica read > {node} replica read")]);
    }
    send(first, ("GET", "/v1/default?level=all"), &traceparent(6, "01"), 200);
    collector.wait_lines(6, &["n1 list > n1 replica list > n2 replica list"]);

    // At least two of the nodes do not lead the key's group.
    assert_eq!(coterie(first, &["keyspace", "create", "firm", "--mode=strong"]).0, 0);
    for node in &cluster.nodes {
        send(node, ("PUT", "/v1/firm/secret"), &traceparent(3, "01"), 200);
    }
    wait_until("a leader's span is beneath a forward", PATIENCE, || {
        let tree = collector.tree(3);
        if tree.iter().any(|it| it.matches("raft request").count() == 2) {
            Ok(())
        } else {
            Err(tree)
        }
    });

    cluster.nodes[2].pause();
    send(first, ("PUT", "/kv/secret?level=all&timeout=300ms"), &traceparent(4, "01"), 504);
    collector.wait_lines(4, &["n1 put (timeout) > n1 replica write (no answer)"]);

    let spans = collector.spans.lock();
    let is_asked_for = |span: &Value| (1..=6).any(|it| span["traceId"] == format!("{it:032x}"));
    assert!(spans.iter().all(is_asked_for), "{spans:?}");
    assert!(!json!(*spans).to_string().contains("secret"), "{spans:?}");
    let waited_for = |it: &Value| it["coterie.peer.name"] == "n3" && it["status"]["code"] == 2;
    assert!(spans.iter().any(waited_for) && spans.iter().any(|it| it["db.namespace"] == "firm"));
}

#[test]
fn requests_are_sampled_and_spans_that_nobody_takes_are_counted() {
    let collector = Collector::start();
    let endpoint = format!("--otlp-endpoint={}", collector.url);
    let cluster = Cluster::start_with(1, &["--partitions=2", "--trace-ratio=1", &endpoint]);
    let node = &cluster.nodes[0];
    node.get("/kv/k").expect(404);
    let root = wait_for("a trace begins at the node", PATIENCE, || {
        collector.spans.lock().iter().find(|it| it["name"] == "get").cloned().ok_or("no span")
    });
    assert_eq!((&root["parentSpanId"], &root["coterie.result"]), (&json!(""), &json!("ok")));
    drop(collector);
    wait_until("the node tells of the loss", PATIENCE, || {
        node.get("/kv/k").expect(404);
        let told = node.get("/status").text() + &node.get("/metrics").text();
        let is_counted = !told.contains("coterie_trace_spans_dropped_total 0");
        if is_counted && told.contains("takes no spans") { Ok(()) } else { Err(told) }
    });
}
