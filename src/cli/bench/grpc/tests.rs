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

fn request_options(retry_elsewhere: bool) -> RequestOptions {
    RequestOptions {
        connections: 1,
        value_bytes: 10,
        level: None,
        r: 0,
        w: 0,
        timeout: None,
        retry_elsewhere,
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
    let cluster = ClusterTarget::connect(&[node.serve().await], request_options(false))
        .await
        .expect("reached");
    let mut caller = cluster.new_client(0);
    assert_eq!(
        caller.execute(PUT).await,
        Ok(OpSuccess { value_bytes: 10, ..OpSuccess::default() })
    );
    assert_eq!(caller.execute(GET).await, Ok(OpSuccess { value_bytes: 4, ..OpSuccess::default() }));
    assert_eq!(*node.keys.lock(), [format_key(1), format_key(2)]);
}

#[tokio::test]
async fn missing_key_counts_as_success() {
    let node = FakeNode::default();
    node.failures.lock().push_back(Status::not_found("no value"));
    let cluster = ClusterTarget::connect(&[node.serve().await], request_options(false))
        .await
        .expect("reached");
    let result = cluster.new_client(0).execute(GET).await;
    assert_eq!(result, Ok(OpSuccess { missing: true, ..OpSuccess::default() }));
}

#[tokio::test]
async fn unattempted_request_is_retried_once_if_enabled() {
    let rejecting = FakeNode::default();
    let serving = FakeNode::default();
    let nodes = [rejecting.serve().await, serving.serve().await];
    rejecting
        .failures
        .lock()
        .extend([status_with_not_attempted_outcome(), status_with_not_attempted_outcome()]);

    let plain = ClusterTarget::connect(&nodes, request_options(false)).await.expect("reached");
    let rejected = plain.new_client(0).execute(PUT).await.expect_err("rejected");
    assert_eq!(
        (rejected.kind.as_str(), serving.request_count()),
        ("Unavailable, not-attempted", 0)
    );

    let retrying = ClusterTarget::connect(&nodes, request_options(true)).await.expect("reached");
    let mut caller = retrying.new_client(0);
    assert!(caller.execute(PUT).await.is_ok_and(|done| done.retried));
    assert!(
        caller.execute(PUT).await.is_ok_and(|done| !done.retried),
        "the next operation must use the original node"
    );
    assert_eq!((rejecting.request_count(), serving.request_count()), (3, 1));
}

#[tokio::test]
async fn request_with_unknown_outcome_is_not_retried() {
    let failing = FakeNode::default();
    let other = FakeNode::default();
    let nodes = [failing.serve().await, other.serve().await];
    let mut status = Status::unknown("quorum failed");
    status.metadata_mut().insert("coterie-outcome", "unknown".parse().expect("ascii"));
    failing.failures.lock().push_back(status);
    let cluster = ClusterTarget::connect(&nodes, request_options(true)).await.expect("reached");
    let failed = cluster.new_client(0).execute(PUT).await.expect_err("unknown");
    assert_eq!((failed.kind.as_str(), other.request_count()), ("Unknown, unknown", 0));
}

#[tokio::test]
async fn bench_client_fails_over_from_dead_node() {
    let live = FakeNode::default();
    let nodes = [unused_address(), live.serve().await];
    let cluster =
        ClusterTarget::connect(&nodes, request_options(false)).await.expect("one is reached");
    let mut caller = cluster.new_client(0);
    let failed = caller.execute(PUT).await.expect_err("connection refused");
    assert!(failed.kind.ends_with(", no response"), "{failed:?}");
    assert!(caller.execute(PUT).await.is_ok() && caller.execute(GET).await.is_ok());

    let retrying =
        ClusterTarget::connect(&nodes, request_options(true)).await.expect("one is reached");
    assert!(retrying.new_client(0).execute(PUT).await.is_ok_and(|done| done.retried));
}

#[tokio::test]
async fn connect_error_lists_unreachable_nodes() {
    let nodes = [unused_address(), unused_address()];
    let error = ClusterTarget::connect(&nodes, request_options(false))
        .await
        .err()
        .expect("none is reached");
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
