//! A minimal client for etcd's key-value and maintenance services.
//!
//! Defines only the messages and fields that the benchmark needs, with their published field
//! numbers (etcd v3 API, `rpc.proto` and `kv.proto`).

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use tonic::Status;
use tonic::client::Grpc;
use tonic::transport::Channel;

use crate::compare::kv::call_unary;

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

#[derive(Clone, PartialEq, prost::Message)]
struct StatusRequest {}

#[derive(Clone, PartialEq, prost::Message)]
struct StatusResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
    #[prost(uint64, tag = "4")]
    leader: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ResponseHeader {
    #[prost(uint64, tag = "2")]
    member_id: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct MoveLeaderRequest {
    #[prost(uint64, tag = "1")]
    target_id: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct MoveLeaderResponse {}

/// A client of one member. Its clones share one HTTP/2 connection.
#[derive(Clone)]
pub(super) struct EtcdClient(Grpc<Channel>);

impl EtcdClient {
    pub(super) fn new(member: Channel) -> Self {
        EtcdClient(Grpc::new(member))
    }

    pub(super) async fn put(&mut self, key: String, value: Bytes) -> Result<(), Status> {
        let request = PutRequest { key: key.into(), value };
        let PutResponse {} = call_unary(&mut self.0, "/etcdserverpb.KV/Put", request).await?;
        Ok(())
    }

    /// Performs a linearizable read, and returns whether the key exists.
    pub(super) async fn get(&mut self, key: String) -> Result<bool, Status> {
        let request = RangeRequest { key: key.into() };
        let RangeResponse { kvs } =
            call_unary(&mut self.0, "/etcdserverpb.KV/Range", request).await?;
        Ok(!kvs.is_empty())
    }
}

/// Transfers the leadership to the first of `members`, unless it already is the leader.
pub(super) async fn make_first_member_leader(members: &[Channel]) -> Result<()> {
    let mut first_id = None;
    for member in members {
        let mut client = Grpc::new(member.clone());
        let StatusResponse { header, leader } =
            call_unary(&mut client, "/etcdserverpb.Maintenance/Status", StatusRequest {}).await?;
        let member_id = header.context("etcd's status has no header")?.member_id;
        let target_id = *first_id.get_or_insert(member_id);
        if leader == target_id {
            return Ok(());
        }
        // Only the leader accepts the request, and it responds when the transfer is complete.
        if member_id == leader {
            let request = MoveLeaderRequest { target_id };
            let MoveLeaderResponse {} =
                call_unary(&mut client, "/etcdserverpb.Maintenance/MoveLeader", request).await?;
            return Ok(());
        }
    }
    bail!("etcd has no leader")
}
