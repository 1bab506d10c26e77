//! A minimal client for etcd's key-value, watch, lease and maintenance services.
//!
//! Defines only the messages and fields that the benchmark needs, with their published field
//! numbers (etcd v3 API, `rpc.proto` and `kv.proto`).

use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use futures_util::stream;
use http::uri::PathAndQuery;
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic::{Request, Status, Streaming};
use tonic_prost::ProstCodec;

use crate::compare::kv::call_unary;

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct RangeRequest {
    #[prost(string, tag = "1")]
    pub(super) key: String,
    #[prost(string, tag = "2")]
    pub(super) range_end: String,
    #[prost(uint64, tag = "3")]
    pub(super) limit: u64,
    #[prost(bool, tag = "9")]
    pub(super) count_only: bool,
}

/// Returns a request for all keys with a prefix, which must end with an ASCII character.
pub(super) fn prefix_range(prefix: &str) -> RangeRequest {
    let mut range_end = prefix.to_owned();
    let last = range_end.pop().unwrap_or_default();
    range_end.push(char::from(last as u8 + 1));
    RangeRequest { key: prefix.to_owned(), range_end, ..RangeRequest::default() }
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct RangeResponse {
    #[prost(message, repeated, tag = "2")]
    pub(super) kvs: Vec<KeyValue>,
    #[prost(uint64, tag = "4")]
    pub(super) count: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct KeyValue {
    #[prost(string, tag = "1")]
    pub(super) key: String,
    #[prost(bytes = "bytes", tag = "5")]
    pub(super) value: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
struct PutRequest {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
    #[prost(uint64, tag = "3")]
    lease: u64,
}

/// A response whose fields are not needed.
#[derive(Clone, PartialEq, prost::Message)]
struct Ignored {}

#[derive(Clone, PartialEq, prost::Message)]
struct DeleteRangeResponse {
    #[prost(uint64, tag = "2")]
    deleted: u64,
}

/// An operation of a transaction. The first two fields of a range also describe a delete.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct RequestOp {
    #[prost(message, optional, tag = "1")]
    range: Option<RangeRequest>,
    #[prost(message, optional, tag = "2")]
    put: Option<PutRequest>,
    #[prost(message, optional, tag = "3")]
    delete: Option<RangeRequest>,
}

impl RequestOp {
    pub(super) fn get(key: String) -> RequestOp {
        RequestOp { range: Some(RangeRequest { key, ..Default::default() }), ..Default::default() }
    }

    pub(super) fn put(key: String, value: Bytes) -> RequestOp {
        RequestOp { put: Some(PutRequest { key, value, lease: 0 }), ..Default::default() }
    }

    pub(super) fn delete(key: String) -> RequestOp {
        RequestOp { delete: Some(RangeRequest { key, ..Default::default() }), ..Default::default() }
    }
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct ResponseOp {
    #[prost(message, optional, tag = "1")]
    pub(super) range: Option<RangeResponse>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Compare {
    #[prost(int32, tag = "2")]
    target: i32,
    #[prost(string, tag = "3")]
    key: String,
    #[prost(bytes = "bytes", tag = "7")]
    value: Bytes,
}

impl Compare {
    pub(super) fn value_is(key: String, value: Bytes) -> Compare {
        const TARGET_VALUE: i32 = 3;
        Compare { target: TARGET_VALUE, key, value }
    }
}

#[derive(Clone, PartialEq, prost::Message)]
struct TxnRequest {
    #[prost(message, optional, tag = "1")]
    compare: Option<Compare>,
    #[prost(message, repeated, tag = "2")]
    success: Vec<RequestOp>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct TxnResponse {
    #[prost(message, repeated, tag = "3")]
    pub(super) responses: Vec<ResponseOp>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct WatchRequest {
    #[prost(message, optional, tag = "1")]
    create: Option<WatchCreateRequest>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct WatchCreateRequest {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(string, tag = "2")]
    range_end: String,
    #[prost(uint64, tag = "3")]
    start_revision: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct WatchResponse {
    #[prost(message, repeated, tag = "11")]
    pub(super) events: Vec<Event>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Event {
    #[prost(message, optional, tag = "2")]
    pub(super) kv: Option<KeyValue>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct LeaseGrantRequest {
    #[prost(uint64, tag = "1")]
    ttl_seconds: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct LeaseGrantResponse {
    #[prost(uint64, tag = "2")]
    id: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct LeaseRevokeRequest {
    #[prost(uint64, tag = "1")]
    id: u64,
}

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
    #[prost(uint64, tag = "3")]
    revision: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct MoveLeaderRequest {
    #[prost(uint64, tag = "1")]
    target_id: u64,
}

/// A client of one member. Its clones share one HTTP/2 connection.
#[derive(Clone)]
pub(super) struct EtcdClient(Grpc<Channel>);

impl EtcdClient {
    pub(super) fn new(member: Channel) -> Self {
        EtcdClient(Grpc::new(member).max_decoding_message_size(usize::MAX))
    }

    pub(super) async fn put(&mut self, key: String, value: Bytes) -> Result<(), Status> {
        self.put_with_lease(key, value, 0).await
    }

    pub(super) async fn put_with_lease(
        &mut self,
        key: String,
        value: Bytes,
        lease: u64,
    ) -> Result<(), Status> {
        let request = PutRequest { key, value, lease };
        let Ignored {} = call_unary(&mut self.0, "/etcdserverpb.KV/Put", request).await?;
        Ok(())
    }

    /// Performs a linearizable read, and returns whether the key exists.
    pub(super) async fn get(&mut self, key: String) -> Result<bool, Status> {
        Ok(!self.range(RangeRequest { key, ..RangeRequest::default() }).await?.kvs.is_empty())
    }

    pub(super) async fn range(&mut self, request: RangeRequest) -> Result<RangeResponse, Status> {
        call_unary(&mut self.0, "/etcdserverpb.KV/Range", request).await
    }

    /// Returns the number of deleted keys.
    pub(super) async fn delete_prefix(&mut self, prefix: &str) -> Result<u64, Status> {
        let DeleteRangeResponse { deleted } =
            call_unary(&mut self.0, "/etcdserverpb.KV/DeleteRange", prefix_range(prefix)).await?;
        Ok(deleted)
    }

    /// Applies the operations if the comparison holds.
    pub(super) async fn txn(
        &mut self,
        compare: Option<Compare>,
        success: Vec<RequestOp>,
    ) -> Result<TxnResponse, Status> {
        call_unary(&mut self.0, "/etcdserverpb.KV/Txn", TxnRequest { compare, success }).await
    }

    /// Returns the revision of the latest write that this member has applied.
    pub(super) async fn revision(&mut self) -> Result<u64> {
        let StatusResponse { header, .. } =
            call_unary(&mut self.0, "/etcdserverpb.Maintenance/Status", StatusRequest {}).await?;
        Ok(header.context("etcd's status has no header")?.revision)
    }

    /// Watches a prefix from a revision, or from now if that is 0. Returns once the watch exists.
    pub(super) async fn watch(
        &mut self,
        prefix: &str,
        start_revision: u64,
    ) -> Result<Streaming<WatchResponse>> {
        let RangeRequest { key, range_end, .. } = prefix_range(prefix);
        let create = Some(WatchCreateRequest { key, range_end, start_revision });
        let requests = Request::new(stream::iter([WatchRequest { create }]));
        let path = PathAndQuery::from_static("/etcdserverpb.Watch/Watch");
        self.0.ready().await?;
        let mut events =
            self.0.streaming(requests, path, ProstCodec::default()).await?.into_inner();
        events.message().await?.context("etcd did not create the watch")?;
        Ok(events)
    }

    /// Returns the ID of a new lease.
    pub(super) async fn grant_lease(&mut self, ttl: Duration) -> Result<u64, Status> {
        let request = LeaseGrantRequest { ttl_seconds: ttl.as_secs() };
        let LeaseGrantResponse { id } =
            call_unary(&mut self.0, "/etcdserverpb.Lease/LeaseGrant", request).await?;
        Ok(id)
    }

    pub(super) async fn revoke_lease(&mut self, id: u64) -> Result<(), Status> {
        let request = LeaseRevokeRequest { id };
        let Ignored {} =
            call_unary(&mut self.0, "/etcdserverpb.Lease/LeaseRevoke", request).await?;
        Ok(())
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
            let Ignored {} =
                call_unary(&mut client, "/etcdserverpb.Maintenance/MoveLeader", request).await?;
            return Ok(());
        }
    }
    bail!("etcd has no leader")
}
