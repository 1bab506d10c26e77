//! Fake nodes that listen on real sockets, respond as scripted and record the requests they
//! receive.
//!
//! All nodes share one store, which deduplicates writes by session as a Raft group does.

mod admin;
mod pipeline;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_primitives::SESSION_WINDOW;
use coterie_proto::v1::admin_server::AdminServer;
use coterie_proto::v1::kv_server::{Kv, KvServer};
use coterie_proto::{ErrorDetails, LEADER_HEADER, v1};
use parking_lot::Mutex;
use tokio::net::TcpSocket;
use tokio::runtime::Runtime;
use tokio::sync::Notify;
use tonic::codegen::BoxStream;
use tonic::metadata::MetadataMap;
use tonic::{Code, Request, Response, Status, Streaming};

/// What a fake node does with one key request (such as a get or put) instead of serving it
/// normally.
#[derive(Clone, Debug)]
pub(super) enum ScriptedBehavior {
    /// Rejects the request with this status.
    Reject(Status),
    /// Executes the request, but responds with this error status, as if the real response had been
    /// lost.
    ExecuteAndFail(Status),
    /// Executes the request and never responds.
    ExecuteAndHang,
    /// Neither executes the request nor responds.
    Hang,
    /// Executes the request and responds once the test sends a notification.
    ExecuteWhenNotified(Arc<Notify>),
}

/// A key request (such as a get or put) that a fake node received, recorded for test assertions.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct RecordedRequest {
    pub(super) node: usize,
    pub(super) session: Option<v1::Session>,
    pub(super) timeout: Option<String>,
    /// Whether the request arrived on a pipeline stream rather than as a unary call.
    pub(super) is_pipelined: bool,
}

/// State shared by all fake nodes.
#[derive(Debug, Default)]
struct FakeClusterState {
    values: BTreeMap<String, Vec<u8>>,
    /// Stored results of executed writes, by session and sequence number.
    results: BTreeMap<(String, u64), Result<(), Status>>,
    /// The highest sequence number that the client has acknowledged in each session, by session ID.
    sessions: BTreeMap<String, u64>,
    expired_sessions: BTreeSet<String>,
    /// If set, sessions are rejected unless they start within a minute of this time.
    time_ms: Option<u64>,
    requests: Vec<RecordedRequest>,
    /// Whether `PrepareWrite` returns stamps.
    offers_stamps: bool,
    prepared_stamps: u64,
    /// The stamps of all puts, in order.
    received_stamps: Vec<v1::Stamp>,
    executed_writes: usize,
    scripts: Vec<VecDeque<ScriptedBehavior>>,
    addresses: Vec<String>,
    /// The index of the node that acts as the leader. If `None`, every node serves key requests.
    leader: Option<usize>,
    /// Whether the nodes act as an old version that does not support pipelining.
    is_old_version: bool,
    /// Whether every response on a pipeline stream asks the client to close that stream.
    is_closing: bool,
    /// Descriptions of requests whose sequence number was outside their session's window.
    violations: Vec<String>,
}

/// A cluster of fake nodes.
pub(super) struct FakeCluster {
    store: Arc<Mutex<FakeClusterState>>,
    nodes: Vec<Option<Runtime>>,
    /// Sockets that keep the nodes' addresses reserved, so that other tests cannot take the port of
    /// a stopped node.
    _ports: Vec<TcpSocket>,
}

impl FakeCluster {
    pub(super) fn start(nodes: usize) -> FakeCluster {
        let store = Arc::new(Mutex::new(FakeClusterState::default()));
        let free = "127.0.0.1:0".parse().unwrap();
        let ports: Vec<TcpSocket> = (0..nodes).map(|_| bind_reusable(free)).collect();
        let addresses: Vec<SocketAddr> =
            ports.iter().map(|port| port.local_addr().unwrap()).collect();
        store.lock().addresses = addresses.iter().map(SocketAddr::to_string).collect();
        store.lock().scripts = vec![VecDeque::new(); nodes];
        let serve = |(number, address): (usize, &SocketAddr)| {
            Some(start_server(FakeNode { number, store: store.clone() }, bind_reusable(*address)))
        };
        let nodes = addresses.iter().enumerate().map(serve).collect();
        FakeCluster { store, nodes, _ports: ports }
    }

    pub(super) fn address(&self, node: usize) -> String {
        self.store.lock().addresses[node].clone()
    }

    /// Scripts how `node` handles its next key requests, one behavior per request. Once the
    /// behaviors are used up, the node serves requests normally.
    pub(super) fn script_behaviors(
        &self,
        node: usize,
        behaviors: impl IntoIterator<Item = ScriptedBehavior>,
    ) {
        self.store.lock().scripts[node].extend(behaviors);
    }

    /// Makes `node` the leader. The other nodes then reject key requests, and include the leader's
    /// address in the rejection.
    pub(super) fn set_leader(&self, node: usize) {
        self.store.lock().leader = Some(node);
    }

    /// Sets whether the nodes act as an old version without pipelining.
    pub(super) fn set_pipelining_unsupported(&self, is_old_version: bool) {
        self.store.lock().is_old_version = is_old_version;
    }

    /// Makes the nodes ask the client to close its pipeline stream after every response.
    pub(super) fn close_streams_after_each_response(&self) {
        self.store.lock().is_closing = true;
    }

    /// Restarts a node, which breaks its connections.
    pub(super) fn restart(&mut self, node: usize) {
        self.stop(node);
        let socket = bind_reusable(self.address(node).parse().unwrap());
        self.nodes[node] =
            Some(start_server(FakeNode { number: node, store: self.store.clone() }, socket));
    }

    /// Stops a node, which breaks its connections.
    #[allow(clippy::disallowed_methods, reason = "the thread is joined immediately")]
    pub(super) fn stop(&mut self, node: usize) {
        if let Some(runtime) = self.nodes[node].take() {
            // Use a separate thread, because the shutdown blocks until the listener is closed.
            let shutdown = move || runtime.shutdown_timeout(Duration::from_secs(10));
            std::thread::spawn(shutdown).join().expect("no panic");
        }
    }

    /// Gives the cluster a clock that is stopped at `time_ms`, and makes it check start times.
    pub(super) fn set_time(&self, time_ms: u64) {
        self.store.lock().time_ms = Some(time_ms);
    }

    /// Makes the quorum keyspaces act as last-write-wins keyspaces of an upgraded cluster.
    pub(super) fn offer_stamps(&self) {
        self.store.lock().offers_stamps = true;
    }

    pub(super) fn received_stamps(&self) -> Vec<v1::Stamp> {
        self.store.lock().received_stamps.clone()
    }

    pub(super) fn expire_sessions(&self) {
        let mut store = self.store.lock();
        let expired = std::mem::take(&mut store.sessions);
        store.expired_sessions.extend(expired.into_keys());
    }

    /// Returns the key requests received so far. Panics if the sequence number of any request was
    /// outside its session's window.
    pub(super) fn recorded_requests(&self) -> Vec<RecordedRequest> {
        let store = self.store.lock();
        assert_eq!(store.violations, Vec::<String>::new());
        store.requests.clone()
    }

    /// Returns the node that received each key request, in order.
    pub(super) fn contacted_nodes(&self) -> Vec<usize> {
        self.recorded_requests().iter().map(|request| request.node).collect()
    }

    /// Returns the number of applied writes, not counting deduplicated retries.
    pub(super) fn executed_write_count(&self) -> usize {
        self.store.lock().executed_writes
    }

    pub(super) fn stored_value(&self, key: &str) -> Option<String> {
        let value = self.store.lock().values.get(key).cloned();
        value.map(|value| String::from_utf8(value).unwrap())
    }
}

impl Drop for FakeCluster {
    fn drop(&mut self) {
        (0..self.nodes.len()).for_each(|node| self.stop(node));
    }
}

/// Returns a socket bound to `address` with `SO_REUSEADDR`. The option lets a second socket bind to
/// the same address, as long as the first socket is not listening.
fn bind_reusable(address: SocketAddr) -> TcpSocket {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind(address).unwrap();
    socket
}

fn start_server(node: FakeNode, socket: TcpSocket) -> Runtime {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let listener = {
        let _guard = runtime.enter();
        socket.listen(1024).unwrap()
    };
    runtime.spawn(async move {
        let incoming = tokio_stream::wrappers::TcpListenerStream::new(listener);
        let router = tonic::transport::Server::builder()
            .add_service(KvServer::new(node.clone()))
            .add_service(AdminServer::new(node));
        router.serve_with_incoming(incoming).await.unwrap();
    });
    runtime
}

/// Returns an error status with Coterie's code and outcome trailers.
pub(super) fn status_with_trailers(code: Code, error_code: &str, outcome: &str) -> Status {
    let mut trailers = MetadataMap::new();
    trailers.insert("coterie-code", error_code.parse().unwrap());
    trailers.insert("coterie-outcome", outcome.parse().unwrap());
    Status::with_metadata(code, error_code, trailers)
}

/// The gRPC service of one node in a `FakeCluster`.
#[derive(Clone)]
struct FakeNode {
    /// The node's index in the cluster.
    number: usize,
    store: Arc<Mutex<FakeClusterState>>,
}

impl FakeNode {
    /// Records `request`, and then applies the node's next scripted behavior to it. If no behavior
    /// is left, serves the request normally with `handler`.
    async fn handle_key_request<T, A>(
        &self,
        request: Request<T>,
        session: impl Fn(&T) -> Option<v1::Session>,
        handler: impl Fn(&mut FakeClusterState, &T) -> Result<A, Status>,
    ) -> Result<Response<A>, Status> {
        let timeout = request.metadata().get("grpc-timeout");
        let timeout = timeout.map(|timeout| timeout.to_str().unwrap().to_owned());
        let is_pipelined = request.extensions().get::<pipeline::PipelinedCallMarker>().is_some();
        let request = request.into_inner();
        let session = session(&request);
        let behavior = {
            let mut store = self.store.lock();
            let node = self.number;
            let session = session.clone();
            store.requests.push(RecordedRequest { node, session, timeout, is_pipelined });
            store.scripts[self.number].pop_front()
        };
        let execute =
            || self.execute_deduplicated(session.as_ref(), |store| handler(store, &request));
        match behavior {
            None => self
                .reject_unless_leader()
                .and_then(|()| execute())
                .map(|a| self.response_with_leader(a)),
            Some(ScriptedBehavior::Reject(status)) => Err(status),
            Some(ScriptedBehavior::ExecuteAndFail(status)) => execute().and(Err(status)),
            Some(ScriptedBehavior::ExecuteAndHang) => {
                execute()?;
                std::future::pending().await
            }
            Some(ScriptedBehavior::Hang) => std::future::pending().await,
            Some(ScriptedBehavior::ExecuteWhenNotified(notify)) => {
                notify.notified().await;
                execute().map(Response::new)
            }
        }
    }

    fn reject_unless_leader(&self) -> Result<(), Status> {
        let store = self.store.lock();
        let Some(leader) = store.leader.filter(|leader| *leader != self.number) else {
            return Ok(());
        };
        let mut rejection = status_with_trailers(Code::Unavailable, "no_leader", "not-attempted");
        let address = store.addresses[leader].parse().unwrap();
        rejection.metadata_mut().insert(LEADER_HEADER, address);
        Err(rejection)
    }

    fn response_with_leader<A>(&self, message: A) -> Response<A> {
        let mut response = Response::new(message);
        let store = self.store.lock();
        if let Some(leader) = store.leader {
            let address = store.addresses[leader].parse().unwrap();
            response.metadata_mut().insert(LEADER_HEADER, address);
        }
        response
    }

    /// Runs `handler` for a request. If the request is a retry, which means that its session has
    /// already used the sequence number, the store is left unchanged.
    fn execute_deduplicated<A>(
        &self,
        session: Option<&v1::Session>,
        handler: impl Fn(&mut FakeClusterState) -> Result<A, Status>,
    ) -> Result<A, Status> {
        let mut store = self.store.lock();
        let Some(session) = session else { return handler(&mut store) };
        let number = (session.client.clone(), session.sequence);
        if let Some(stored_result) = store.results.get(&number).cloned() {
            // This write was already executed, so it is a retry. Run the handler again only to
            // build a response, and then restore the store so that the write is not applied twice.
            let values = store.values.clone();
            let executed = store.executed_writes;
            let response = stored_result.and_then(|()| handler(&mut store));
            store.values = values;
            store.executed_writes = executed;
            return response;
        }
        store.check_session_window(session)?;
        let response = handler(&mut store);
        let stored = response.as_ref().map(|_| ()).map_err(Status::clone);
        store.results.insert(number, stored);
        response
    }
}

impl FakeClusterState {
    /// Rejects an expired session, and records a violation if the sequence number is outside the
    /// session's window.
    fn check_session_window(&mut self, session: &v1::Session) -> Result<(), Status> {
        let v1::Session { client, started_ms, sequence, acknowledged_sequence: acknowledged } =
            session;
        if let Some(time_ms) = self.time_ms.filter(|now| now.abs_diff(*started_ms) > 60_000) {
            let mut status =
                status_with_trailers(Code::FailedPrecondition, "session_unknown", "failed");
            status.metadata_mut().insert(coterie_proto::SESSION_START_TRAILER, time_ms.into());
            return Err(status);
        }
        if self.expired_sessions.contains(client) {
            return Err(status_with_trailers(
                Code::FailedPrecondition,
                "session_unknown",
                "failed",
            ));
        }
        let known = self.sessions.entry(client.clone()).or_default();
        *known = (*known).max(*acknowledged);
        let in_window = *known < *sequence && *sequence <= *known + SESSION_WINDOW;
        if !in_window {
            self.violations
                .push(format!("{session:?} is outside the window that starts after {known}"));
        }
        Ok(())
    }

    fn put(&mut self, key: &str, value: &[u8]) -> Option<v1::Receipt> {
        self.executed_writes += 1;
        self.values.insert(key.to_owned(), value.to_vec());
        Some(v1::Receipt { version: self.executed_writes.to_string(), ..Default::default() })
    }
}

#[tonic::async_trait]
impl Kv for FakeNode {
    /// Ends a snapshot after its first event. Never responds to any other watch.
    async fn watch(
        &self,
        request: Request<v1::WatchRequest>,
    ) -> Result<Response<BoxStream<v1::WatchResponse>>, Status> {
        if !request.get_ref().snapshot {
            return std::future::pending().await;
        }
        let changes = v1::WatchChanges { events: vec![v1::WatchEvent::default()] };
        let kinds = [None, Some(v1::watch_response::Kind::Changes(changes))];
        let responses = kinds.map(|kind| v1::WatchResponse { kind, ..Default::default() });
        Ok(Response::new(Box::pin(futures_util::stream::iter(responses.map(Ok)))))
    }

    /// Returns stamps that are an hour ahead of the node's time, and decrease unless they have a bound.
    async fn prepare_write(
        &self,
        request: Request<v1::PrepareWriteRequest>,
    ) -> Result<Response<v1::PrepareWriteResponse>, Status> {
        let mut store = self.store.lock();
        store.prepared_stamps += 1;
        let unbounded = (3_600_000 << 16) - store.prepared_stamps;
        let timestamp = unbounded.max(request.get_ref().above + 1);
        let stamp = v1::Stamp { timestamp, writer: 1, keyspace_id: 0, fetched: true };
        let stamp = store.offers_stamps.then_some(stamp);
        Ok(Response::new(v1::PrepareWriteResponse { stamp, node_time_ms: 1 }))
    }

    async fn put(
        &self,
        request: Request<v1::PutRequest>,
    ) -> Result<Response<v1::PutResponse>, Status> {
        self.store.lock().received_stamps.extend(request.get_ref().stamp);
        let handler = |store: &mut FakeClusterState, message: &v1::PutRequest| {
            let Some(v1::put_request::Data::ValueBytes(value)) = &message.data else {
                return Err(Status::invalid_argument("no bytes"));
            };
            Ok(v1::PutResponse {
                key: message.key.clone(),
                receipt: store.put(&message.key, value),
                ..Default::default()
            })
        };
        self.handle_key_request(request, |message| message.session.clone(), handler).await
    }

    async fn get(
        &self,
        request: Request<v1::GetRequest>,
    ) -> Result<Response<v1::GetResponse>, Status> {
        let handler = |store: &mut FakeClusterState, message: &v1::GetRequest| {
            let missing = || status_with_trailers(Code::NotFound, "not_found", "failed");
            let value = store.values.get(&message.key).cloned().ok_or_else(missing)?;
            let data = Some(v1::get_response::Data::ValueBytes(value.into()));
            Ok(v1::GetResponse { key: message.key.clone(), data, ..Default::default() })
        };
        self.handle_key_request(request, |_| None, handler).await
    }

    async fn append(
        &self,
        request: Request<v1::AppendRequest>,
    ) -> Result<Response<v1::AppendResponse>, Status> {
        let handler = |store: &mut FakeClusterState, message: &v1::AppendRequest| {
            let Some(v1::append_request::Data::ValueBytes(suffix)) = &message.data else {
                return Err(Status::invalid_argument("no bytes"));
            };
            let mut value = store.values.get(&message.key).cloned().unwrap_or_default();
            value.extend_from_slice(suffix);
            let receipt = store.put(&message.key, &value);
            let value_bytes = value.len() as u64;
            Ok(v1::AppendResponse {
                key: message.key.clone(),
                size_bytes: value_bytes,
                receipt,
                ..Default::default()
            })
        };
        self.handle_key_request(request, |message| message.session.clone(), handler).await
    }

    async fn delete(
        &self,
        request: Request<v1::DeleteRequest>,
    ) -> Result<Response<v1::DeleteResponse>, Status> {
        let handler = |store: &mut FakeClusterState, message: &v1::DeleteRequest| {
            // The fake node treats any condition as "the key is absent".
            if message.condition.is_some()
                && let Some(value) = store.values.get(&message.key)
            {
                let value = Bytes::from(value.clone());
                let version = "v7".to_owned();
                let failed = v1::ConditionFailed {
                    operation_index: 0,
                    found: true,
                    value_bytes: value,
                    version,
                    collection: None,
                };
                let rejection =
                    status_with_trailers(Code::FailedPrecondition, "condition_failed", "failed");
                let code = rejection.code();
                let message = "the condition does not hold";
                let details = ErrorDetails { condition: Some(failed), ..ErrorDetails::default() };
                let trailers = rejection.metadata().clone();
                return Err(details.into_status(code, message.to_owned(), trailers));
            }
            store.values.remove(&message.key);
            Ok(v1::DeleteResponse { key: message.key.clone(), ..Default::default() })
        };
        self.handle_key_request(request, |message| message.session.clone(), handler).await
    }

    async fn transact(
        &self,
        request: Request<v1::TransactRequest>,
    ) -> Result<Response<v1::TransactResponse>, Status> {
        let handler = |store: &mut FakeClusterState, message: &v1::TransactRequest| {
            let mut receipt = None;
            for operation in &message.operations {
                receipt = store.put(&operation.key, b"stepped");
            }
            let result = v1::OperationResult { size_bytes: 7, ..v1::OperationResult::default() };
            Ok(v1::TransactResponse { results: vec![result; message.operations.len()], receipt })
        };
        self.handle_key_request(request, |message| message.session.clone(), handler).await
    }

    async fn pipeline(
        &self,
        request: Request<Streaming<v1::PipelineRequest>>,
    ) -> Result<Response<BoxStream<v1::PipelineResponse>>, Status> {
        if self.store.lock().is_old_version {
            return Err(Status::unimplemented(""));
        }
        Ok(Response::new(pipeline::serve_pipeline(self.clone(), request.into_inner())))
    }
}
