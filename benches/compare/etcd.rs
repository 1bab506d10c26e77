//! A minimal client for etcd's key-value service.
//!
//! Defines only the messages and fields that the benchmark needs, with their published field
//! numbers (etcd v3 API, `rpc.proto` and `kv.proto`).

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
