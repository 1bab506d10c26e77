//! A minimal client for Coterie's `Put` and `Get`.
//!
//! Like the client for etcd, it decodes only the value of a response. It therefore also works with
//! versions of Coterie whose receipts differ.

use bytes::Bytes;
use coterie_proto::v1;
use http::uri::PathAndQuery;
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;

#[derive(Clone, PartialEq, prost::Message)]
struct GetResponse {
    #[prost(bytes = "bytes", tag = "3")]
    value_bytes: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
struct PutResponse {}

/// A client of one node. Its clones share one HTTP/2 connection.
#[derive(Clone)]
pub(crate) struct KvClient(Grpc<Channel>);

impl KvClient {
    pub(crate) fn new(node: Channel) -> Self {
        KvClient(Grpc::new(node))
    }

    pub(crate) async fn put(&mut self, request: v1::PutRequest) -> Result<(), Status> {
        let PutResponse {} = call_unary(&mut self.0, "/coterie.v1.Kv/Put", request).await?;
        Ok(())
    }

    /// Returns a binary value. A value that is valid UTF-8 is in another field, and appears empty.
    pub(crate) async fn get(&mut self, request: v1::GetRequest) -> Result<Option<Bytes>, Status> {
        match call_unary(&mut self.0, "/coterie.v1.Kv/Get", request).await {
            Ok(GetResponse { value_bytes }) => Ok(Some(value_bytes)),
            Err(status) if status.code() == Code::NotFound => Ok(None),
            Err(status) => Err(status),
        }
    }
}

pub(super) async fn call_unary<T, U>(
    client: &mut Grpc<Channel>,
    path: &'static str,
    request: T,
) -> Result<U, Status>
where
    T: prost::Message + 'static,
    U: prost::Message + Default + 'static,
{
    client.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
    let path = PathAndQuery::from_static(path);
    let codec = ProstCodec::<T, U>::default();
    Ok(client.unary(Request::new(request), path, codec).await?.into_inner())
}
