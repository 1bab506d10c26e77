//! A blocking client that sends each request in the table over its protocol, and converts the
//! responses to a common type.
//!
//! Unlike the client library, this client never retries and does not enforce timeouts, so the test
//! sees the node's exact response.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::LazyLock;

use axum::body::Body;
use coterie_proto::v1;
use coterie_test_support::harness::WAIT_TIMEOUT;
use http::{HeaderMap, Request, Response};
use hyper::body::{Body as _, Incoming};
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::runtime::Runtime;
use tokio_rustls::client::TlsStream;

use super::protobuf;
use super::table::{Protocol, split_word};
use crate::redis::encode_command;
use crate::tls::connect_tls;

/// The ID of the trace that all gRPC and HTTP requests belong to.
pub(super) const TRACE_ID: &str = "000000000000000000000000000000ad";

/// The contents of a successful response, or its first error. The error of an item in a batch
/// counts as an error of the request.
pub(super) type Outcome = Result<Vec<u8>, ErrorResponse>;

#[derive(Clone, Debug)]
pub(super) enum ErrorResponse {
    /// An error from gRPC or HTTP.
    Coded {
        code: String,
        message: String,
    },
    /// The status code of a failed `HEAD` request. The response has no body.
    Status(u16),
    Redis(String),
    /// The response violates HTTP/2.
    Malformed(#[expect(dead_code, reason = "shown in the report")] String),
}

/// The runtime shared by all clients. One runtime per client would need too many file descriptors.
static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    runtime.expect("a runtime")
});

/// The connections of one user to one node.
pub(super) struct Client {
    http: SendRequest<Body>,
    redis: BufReader<TlsStream<TcpStream>>,
    token: Option<String>,
    /// The timeout to set on gRPC and HTTP requests.
    pub(super) timeout_ms: Option<u64>,
}

impl Client {
    /// Connects to a node. `token` is `None` for an unauthenticated client.
    pub(super) fn connect(address: SocketAddr, ca: &str, token: Option<&str>) -> Client {
        let connect = async || {
            let stream = connect_tls(address, ca, None).await;
            stream.get_ref().0.set_nodelay(true).expect("an open socket");
            stream
        };
        let mut client = block_on(async {
            let handshake = http2::handshake(TokioExecutor::new(), TokioIo::new(connect().await));
            let (http, driver) = handshake.await.expect("an HTTP/2 connection");
            tokio::spawn(driver);
            let redis = BufReader::new(connect().await);
            Client { http, redis, token: token.map(str::to_owned), timeout_ms: None }
        });
        if let Some(token) = token {
            client.redis(&format!("AUTH {token}")).expect("a valid token");
            // The node closes connections that stay unauthenticated. A health check with a token
            // authenticates the HTTP connection, and is neither audited nor rate limited.
            client.http("GET /healthz").expect("a live node");
        }
        client
    }

    /// Sends a request that is written in the syntax of the table.
    pub(super) fn send(&mut self, protocol: Protocol, keyspace: &str, request: &str) -> Outcome {
        let (method, message) = split_word(request);
        let message = || {
            let mut message: Value = serde_json::from_str(message).expect("a JSON message");
            message["keyspace"] = keyspace.into();
            message
        };
        match protocol {
            Protocol::Grpc => self.grpc(method, protobuf::encode_request(method, &message())),
            Protocol::GrpcPipeline => {
                let field = protobuf::pipeline_field(method).expect("a method for pipelines");
                // The timeout belongs to the call, and not to the stream.
                let timeout_ms = self.timeout_ms.take();
                let request = json!({ field: message() });
                let call = json!({ "timeout_ms": timeout_ms.unwrap_or(0), "request": request });
                let calls = protobuf::encode_request("Kv/Pipeline", &json!({ "calls": [call] }));
                let outcome = self.grpc("Kv/Pipeline", calls);
                self.timeout_ms = timeout_ms;
                outcome
            }
            Protocol::Http => self.http(request),
            Protocol::Redis => {
                // An error from `SELECT` must not be mistaken for an error from the request.
                let selected = self.redis(&format!("SELECT {keyspace}"));
                assert!(selected.is_ok() || self.token.is_none(), "{selected:?}");
                self.redis(request)
            }
        }
    }

    /// Calls a method such as `Kv/Get`, and returns the first message of its response.
    pub(super) fn grpc(&mut self, method: &str, message: Vec<u8>) -> Outcome {
        let message = block_on(self.send_grpc(method, message))?;
        find_grpc_item_error(method, &message).map_or(Ok(message), Err)
    }

    /// Sends a request of the form `METHOD PATH [BODY]`.
    pub(super) fn http(&mut self, request: &str) -> Outcome {
        block_on(self.send_http(request))
    }

    /// Sends a `GET` request that must succeed, and parses its response.
    pub(super) fn get_json(&mut self, path: &str) -> Value {
        let body = self.http(&format!("GET {path}")).expect(path);
        serde_json::from_slice(&body).expect("a JSON response")
    }

    /// Sends commands, which are separated by semicolons, as one pipeline. Returns the bulk strings
    /// in their replies, one per line.
    pub(super) fn redis(&mut self, commands: &str) -> Outcome {
        block_on(self.send_redis(commands))
    }

    async fn send_grpc(&mut self, method: &str, message: Vec<u8>) -> Outcome {
        let mut request = Request::post(format!("https://coterie-node/coterie.v1.{method}"));
        request = request.header("content-type", "application/grpc");
        if let Some(timeout_ms) = self.timeout_ms {
            request = request.header("grpc-timeout", format!("{timeout_ms}m"));
        }
        let length = u32::try_from(message.len()).expect("a small message").to_be_bytes();
        let response = self.exchange(request, [&[0], &length[..], &message].concat()).await;
        let (mut head, body) = response.into_parts();
        let has_message = |bytes: &[u8]| first_grpc_message(bytes).is_some();
        let body = read_body(body, &mut head.headers, has_message).await?;
        if let Some(message) = first_grpc_message(&body) {
            return Ok(message.to_vec());
        }
        let status = tonic::Status::from_header_map(&head.headers).expect("a gRPC status");
        let code = head.headers.get("coterie-code").and_then(|code| code.to_str().ok());
        Err(coded_error(code.unwrap_or("no code"), status.message()))
    }

    async fn send_http(&mut self, request: &str) -> Outcome {
        let (method, rest) = split_word(request);
        let (path, body) = split_word(rest);
        let mut uri = format!("https://coterie-node{path}");
        if let Some(timeout_ms) = self.timeout_ms {
            let separator = if path.contains('?') { '&' } else { '?' };
            uri += &format!("{separator}timeout={timeout_ms}ms");
        }
        let request = Request::builder().method(method).uri(uri);
        let (mut head, body) = self.exchange(request, body.into()).await.into_parts();
        // A watch does not end, so read only its first line.
        let is_watch = path.contains("watch=true");
        let has_line = |bytes: &[u8]| is_watch && bytes.ends_with(b"\n");
        let body = read_body(body, &mut head.headers, has_line).await?;
        let json: Value = serde_json::from_slice(&body).unwrap_or_default();
        let items = json["results"].as_array().into_iter().flatten();
        let error = std::iter::once(&json).chain(items).find_map(|result| {
            Some(coded_error(result["code"].as_str()?, result["error"].as_str()?))
        });
        match error {
            Some(error) => Err(error),
            None if head.status.is_success() => Ok(body),
            None => Err(ErrorResponse::Status(head.status.as_u16())),
        }
    }

    async fn exchange(
        &mut self,
        mut request: http::request::Builder,
        body: Vec<u8>,
    ) -> Response<Incoming> {
        request = request.header("traceparent", format!("00-{TRACE_ID}-0000000000000001-01"));
        if let Some(token) = &self.token {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        let request = request.body(Body::from(body)).expect("a valid request");
        self.http.ready().await.expect("an open connection");
        self.http.send_request(request).await.expect("a response")
    }

    async fn send_redis(&mut self, commands: &str) -> Outcome {
        let encoded: Vec<u8> = commands.split("; ").flat_map(encode_command).collect();
        self.redis.write_all(&encoded).await.expect("an open connection");
        self.redis.flush().await.expect("an open connection");
        let mut strings = Vec::new();
        let mut first_error = None;
        let mut unread_values = commands.split("; ").count();
        while unread_values > 0 {
            unread_values -= 1;
            let mut line = String::new();
            self.redis.read_line(&mut line).await.expect("an open connection");
            let (kind, text) = line.trim_end().split_at_checked(1).expect("a reply");
            match (kind, text.parse::<usize>()) {
                ("-", _) => first_error = first_error.or(Some(text.to_owned())),
                ("*", Ok(count)) => unread_values += count,
                ("$", Ok(length)) => {
                    let mut string = vec![0; length + "\r\n".len()];
                    self.redis.read_exact(&mut string).await.expect("a complete string");
                    strings.extend(string);
                }
                _ => {}
            }
        }
        first_error.map_or(Ok(strings), |error| Err(ErrorResponse::Redis(error)))
    }
}

fn block_on<T>(request: impl Future<Output = T>) -> T {
    let result = RUNTIME.block_on(async { tokio::time::timeout(WAIT_TIMEOUT, request).await });
    result.expect("the node responds")
}

/// Reads a body until it ends or `is_complete` holds, and adds its trailers to `headers`.
async fn read_body(
    mut body: Incoming,
    headers: &mut HeaderMap,
    is_complete: impl Fn(&[u8]) -> bool,
) -> Outcome {
    let mut bytes = Vec::new();
    while !is_complete(&bytes)
        && let Some(frame) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await
    {
        match frame.map_err(|error| ErrorResponse::Malformed(format!("{error:?}")))?.into_data() {
            Ok(data) => bytes.extend_from_slice(&data),
            Err(frame) => headers.extend(frame.into_trailers().expect("data or trailers")),
        }
    }
    Ok(bytes)
}

/// Returns the first message of a gRPC body, if it is complete.
fn first_grpc_message(body: &[u8]) -> Option<&[u8]> {
    let (_compression_flag, rest) = body.split_first()?;
    let (length, rest) = rest.split_first_chunk()?;
    rest.get(..u32::from_be_bytes(*length) as usize)
}

/// Returns the first error among the results in the response of a batch or pipeline.
fn find_grpc_item_error(method: &str, response: &[u8]) -> Option<ErrorResponse> {
    let error = match method {
        "Kv/BatchGet" => {
            let results = v1::BatchGetResponse::decode(response).expect("a response").results;
            results.into_iter().find_map(|result| result.error)?
        }
        "Kv/BatchPut" => {
            let results = v1::BatchPutResponse::decode(response).expect("a response").results;
            results.into_iter().find_map(|result| result.error)?
        }
        "Kv/Pipeline" => {
            let results = v1::PipelineResponse::decode(response).expect("a response").results;
            let result = results.first().expect("the result of the call");
            let Some(v1::pipelined_result::Outcome::Error(error)) = &result.outcome else {
                return None;
            };
            let code = result.metadata.get("coterie-code").map_or("no code", |code| code);
            return Some(coded_error(code, &error.message));
        }
        _ => return None,
    };
    Some(coded_error(&error.code, &error.message))
}

fn coded_error(code: &str, message: &str) -> ErrorResponse {
    ErrorResponse::Coded { code: code.to_owned(), message: message.to_owned() }
}
