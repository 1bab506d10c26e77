//! A benchmark target for etcd's key-value service.
//!
//! Defines only the messages and fields that the benchmark needs, with their published field
//! numbers (etcd v3 API, `rpc.proto` and `kv.proto`).

use std::net::SocketAddr;

use bytes::Bytes;
use coterie::cli::bench::{BenchClient, BenchOp, BenchTarget, OpError, OpKind, OpSuccess};
use http::uri::PathAndQuery;
use tonic::client::Grpc;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};
use tonic_prost::ProstCodec;

use crate::{AnyError, format_key, value_for_caller};

#[derive(Clone, PartialEq, prost::Message)]
struct RangeRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
struct RangeResponse {
    #[prost(message, repeated, tag = "2")]
    kvs: Vec<KeyValue>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct KeyValue {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "5")]
    value: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
struct PutRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
struct PutResponse {}

/// The connections to an etcd cluster.
pub(crate) struct EtcdTarget {
    /// The connections, ordered so that adjacent entries go to different etcd members. Callers take
    /// them in turn, which spreads the callers over the members.
    channels: Vec<Channel>,
    value_bytes: usize,
}

impl EtcdTarget {
    /// Opens `connections` connections to each member.
    pub(crate) async fn connect(
        members: &[SocketAddr],
        connections: usize,
        value_bytes: usize,
    ) -> Result<Self, AnyError> {
        let mut channels = Vec::new();
        for _ in 0..connections {
            for member in members {
                channels.push(connect_channel(*member).await?);
            }
        }
        Ok(EtcdTarget { channels, value_bytes })
    }
}

async fn connect_channel(member: SocketAddr) -> Result<Channel, AnyError> {
    let endpoint = Endpoint::from_shared(format!("http://{member}"))?;
    Ok(endpoint.tcp_nodelay(true).connect().await?)
}

/// Returns whether a member serves a linearizable read, which requires a leader.
pub(crate) async fn is_serving(member: SocketAddr) -> bool {
    let Ok(channel) = connect_channel(member).await else { return false };
    let request = RangeRequest { key: Bytes::from_static(b"ready") };
    send_range_request(&mut Grpc::new(channel), request).await.is_ok()
}

impl BenchTarget for EtcdTarget {
    type Client = EtcdCaller;

    fn new_client(&self, index: usize) -> EtcdCaller {
        let channel = self.channels[index % self.channels.len()].clone();
        EtcdCaller { client: Grpc::new(channel), value: value_for_caller(index, self.value_bytes) }
    }
}

/// One etcd client, pinned to one member.
pub(crate) struct EtcdCaller {
    client: Grpc<Channel>,
    value: Bytes,
}

impl BenchClient for EtcdCaller {
    async fn execute(&mut self, step: BenchOp) -> Result<OpSuccess, OpError> {
        let key = Bytes::from(format_key(step.key));
        let result = match step.kind {
            OpKind::Put => self.put(key).await,
            OpKind::Get => self.get(key).await,
        };
        result.map_err(|status| OpError {
            kind: format!("{:?}", status.code()),
            message: status.message().to_owned(),
        })
    }
}

impl EtcdCaller {
    async fn put(&mut self, key: Bytes) -> Result<OpSuccess, Status> {
        let request = PutRequest { key, value: self.value.clone() };
        let value_bytes = request.value.len() as u64;
        wait_until_ready(&mut self.client).await?;
        let path = PathAndQuery::from_static("/etcdserverpb.KV/Put");
        let codec = ProstCodec::<PutRequest, PutResponse>::default();
        self.client.unary(Request::new(request), path, codec).await?;
        Ok(OpSuccess { value_bytes, ..OpSuccess::default() })
    }

    async fn get(&mut self, key: Bytes) -> Result<OpSuccess, Status> {
        let response = send_range_request(&mut self.client, RangeRequest { key }).await?;
        let found = response.kvs.first();
        let value_bytes = found.map_or(0, |found| found.value.len() as u64);
        Ok(OpSuccess { value_bytes, missing: found.is_none(), ..OpSuccess::default() })
    }
}

async fn send_range_request(
    client: &mut Grpc<Channel>,
    request: RangeRequest,
) -> Result<RangeResponse, Status> {
    wait_until_ready(client).await?;
    let path = PathAndQuery::from_static("/etcdserverpb.KV/Range");
    let codec = ProstCodec::<RangeRequest, RangeResponse>::default();
    Ok(client.unary(Request::new(request), path, codec).await?.into_inner())
}

async fn wait_until_ready(client: &mut Grpc<Channel>) -> Result<(), Status> {
    client.ready().await.map_err(|error| Status::unavailable(error.to_string()))
}
