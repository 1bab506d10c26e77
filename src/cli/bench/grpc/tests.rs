use std::collections::VecDeque;

use coterie_proto::v1::kv_server::{Kv, KvServer};
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::Server;
use tonic::{Request, Response};

use super::*;

/// A fake node that returns the scripted errors in order, and then succeeds.
#[derive(Clone, Default)]
struct FakeNode {
    failures: Arc<Mutex<VecDeque<Status>>>,
    keys: Arc<Mutex<Vec<String>>>,
}

impl FakeNode {
    fn record_key_and_respond(&self, key: String) -> Result<(), Status> {
        self.keys.lock().push(key);
        self.failures.lock().pop_front().map_or(Ok(()), Err)
    }

    fn request_count(&self) -> usize {
        self.keys.lock().len()
    }

    /// Starts serving on a free port and returns the address.
    async fn serve(&self) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("bound").to_string();
        let server = Server::builder().add_service(KvServer::new(self.clone()));
        tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
        address
    }
}

#[tonic::async_trait]
impl Kv for FakeNode {
    async fn put(
        &self,
        request: Request<v1::PutRequest>,
    ) -> Result<Response<v1::PutResponse>, Status> {
        self.record_key_and_respond(request.into_inner().key)?;
        Ok(Response::new(v1::PutResponse::default()))
    }

    async fn get(
        &self,
        request: Request<v1::GetRequest>,
    ) -> Result<Response<v1::GetResponse>, Status> {
        self.record_key_and_respond(request.into_inner().key)?;
        let data = Some(v1::get_response::Data::Value("four".into()));
        Ok(Response::new(v1::GetResponse { data, ..v1::GetResponse::default() }))
    }
}

fn request_options() -> RequestOptions {
    RequestOptions {
        connections: 1,
        value_bytes: 10,
        level: None,
        read_quorum: 0,
        write_quorum: 0,
        timeout: None,
        keyspace: String::new(),
    }
}

fn status_with_not_attempted_outcome() -> Status {
    let mut status = Status::unavailable("too few replicas");
    status.metadata_mut().insert("coterie-outcome", "not-attempted".parse().expect("ascii"));
    status
}

const PUT: BenchOp = BenchOp { kind: OpKind::Put, key: 1 };
const GET: BenchOp = BenchOp { kind: OpKind::Get, key: 2 };

/// Returns an address with no listener.
fn unused_address() -> String {
    coterie_test_support::ports::free_address().to_string()
}

#[tokio::test]
async fn operations_are_sent_and_bytes_counted() {
    let node = FakeNode::default();
    let cluster =
        ClusterTarget::connect(&[node.serve().await], request_options()).await.expect("reached");
    let mut caller = cluster.new_client(0);
    assert_eq!(
        caller.execute(PUT).await,
        Ok(OpSuccess { value_bytes: 10, ..OpSuccess::default() })
    );
    assert_eq!(caller.execute(GET).await, Ok(OpSuccess { value_bytes: 4, ..OpSuccess::default() }));
    assert_eq!(*node.keys.lock(), [format_key(1), format_key(2)]);
}

#[tokio::test]
async fn only_a_written_key_counts_as_missing() {
    let node = FakeNode::default();
    let cluster =
        ClusterTarget::connect(&[node.serve().await], request_options()).await.expect("reached");
    cluster.new_client(0).execute(PUT).await.expect("written");
    for (key, missing) in [(PUT.key, true), (GET.key, false), (MAX_TRACKED_KEYS + PUT.key, false)] {
        node.failures.lock().push_back(not_found_status(NOT_FOUND));
        let result = cluster.new_client(1).execute(BenchOp { key, ..GET }).await;
        assert_eq!(result, Ok(OpSuccess { missing, ..OpSuccess::default() }), "key {key}");
    }
}

fn not_found_status(code: &str) -> Status {
    let mut status = Status::not_found("not found");
    status.metadata_mut().insert(CODE_TRAILER, code.parse().expect("ASCII"));
    status
}

#[tokio::test]
async fn read_of_an_unknown_keyspace_fails() {
    let node = FakeNode::default();
    let cluster =
        ClusterTarget::connect(&[node.serve().await], request_options()).await.expect("reached");
    node.failures.lock().push_back(not_found_status("unknown_keyspace"));
    cluster.new_client(0).execute(GET).await.expect_err("there is no such keyspace");
}

#[tokio::test]
async fn operation_fails_if_every_node_fails_or_one_is_overloaded() {
    let first = FakeNode::default();
    let second = FakeNode::default();
    let nodes = [first.serve().await, second.serve().await];
    let cluster = ClusterTarget::connect(&nodes, request_options()).await.expect("reached");
    let mut caller = cluster.new_client(0);

    first.failures.lock().push_back(Status::unknown("quorum failed"));
    assert!(caller.execute(PUT).await.is_ok_and(|done| done.retried));

    first.failures.lock().push_back(Status::resource_exhausted("overloaded"));
    caller.execute(PUT).await.expect_err("overloaded");
    assert_eq!((first.request_count(), second.request_count()), (2, 1));

    first.failures.lock().push_back(status_with_not_attempted_outcome());
    second.failures.lock().push_back(status_with_not_attempted_outcome());
    assert_eq!(caller.execute(PUT).await.expect_err("rejected").kind, "Unavailable, not-attempted");
    assert_eq!((first.request_count(), second.request_count()), (3, 2));
}

#[tokio::test]
async fn bench_client_fails_over_from_dead_nodes() {
    let nodes = [unused_address(), unused_address(), FakeNode::default().serve().await];
    let cluster = ClusterTarget::connect(&nodes, request_options()).await.expect("one is reached");
    let mut caller = cluster.new_client(0);
    assert!(caller.execute(PUT).await.is_ok_and(|done| done.retried));
    assert!(caller.execute(GET).await.is_ok_and(|done| !done.retried));
}

#[tokio::test]
async fn connect_error_lists_unreachable_nodes() {
    let nodes = [unused_address(), unused_address()];
    let error =
        ClusterTarget::connect(&nodes, request_options()).await.err().expect("none is reached");
    assert!(nodes.iter().all(|node| error.to_string().contains(node)), "{error}");
}

#[test]
fn failure_kind_includes_code_and_outcome() {
    assert_eq!(
        classify_failure(&AttemptError::from_status(&status_with_not_attempted_outcome())).kind,
        "Unavailable, not-attempted"
    );
    assert_eq!(
        classify_failure(&AttemptError::from_status(&Status::internal("x"))).kind,
        "Internal, outcome not reported"
    );
    let lost = Status::from_error(Box::new(std::io::Error::other("reset")));
    assert!(
        classify_failure(&AttemptError::from_status(&lost)).kind.ends_with(", no response"),
        "{:?}",
        classify_failure(&AttemptError::from_status(&lost))
    );
}

#[test]
fn values_are_binary_and_keys_have_fixed_length() {
    assert!(std::str::from_utf8(&random_bytes(100)).is_err());
    assert_eq!((format_key(0).len(), format_key(999_999_999_999).len()), (16, 16));
}
