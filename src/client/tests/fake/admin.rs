//! The fake nodes' implementation of the `Admin` gRPC service, which reports the cluster status and
//! lists and creates keyspaces.

use coterie_proto::v1;
use coterie_proto::v1::admin_server::Admin;
use tonic::{Request, Response, Status};

use super::FakeNode;

fn default_keyspaces() -> Vec<v1::Keyspace> {
    let named = |name: &str, mode: &str| v1::Keyspace {
        name: name.to_owned(),
        mode: v1::Mode::named(mode).into(),
        shards: (mode == "strong").then_some(256),
        ..Default::default()
    };
    vec![named("strong", "strong"), named("default", "quorum")]
}

#[tonic::async_trait]
impl Admin for FakeNode {
    async fn status(
        &self,
        _: Request<v1::StatusRequest>,
    ) -> Result<Response<v1::NodeReport>, Status> {
        let addresses = self.store.lock().addresses.clone();
        let member = |(number, address)| v1::Member {
            node_id: format!("{number:016x}"),
            client_address: address,
            ..Default::default()
        };
        Ok(Response::new(v1::NodeReport {
            node_id: format!("{:016x}", self.number),
            members: addresses.into_iter().enumerate().map(member).collect(),
            ring: Some(v1::RingSummary { partitions: 256, ..Default::default() }),
            ..Default::default()
        }))
    }

    async fn list_keyspaces(
        &self,
        _: Request<v1::ListKeyspacesRequest>,
    ) -> Result<Response<v1::ListKeyspacesResponse>, Status> {
        Ok(Response::new(v1::ListKeyspacesResponse { keyspaces: default_keyspaces() }))
    }

    async fn create_keyspace(
        &self,
        request: Request<v1::CreateKeyspaceRequest>,
    ) -> Result<Response<v1::KeyspaceResponse>, Status> {
        let v1::CreateKeyspaceRequest { name, mode, shards, .. } = request.into_inner();
        let keyspace = Some(v1::Keyspace { name, mode, shards, ..Default::default() });
        Ok(Response::new(v1::KeyspaceResponse { definition: keyspace, ..Default::default() }))
    }
}
