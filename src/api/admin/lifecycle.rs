//! Drops, undrops and reshards keyspaces, and makes them read-only.

use coterie_core::cluster::system::lifecycle::HIDDEN_SEPARATOR;
use coterie_core::kv::RequestError;
use coterie_node::service::Node;
use coterie_proto::v1;

use crate::admin::{check_keyspace_admin, to_keyspace_response};
use crate::codec::{RequestOrigin, Result};

pub(super) async fn drop_keyspace(
    node: &Node,
    request: v1::DropKeyspaceRequest,
    origin: &RequestOrigin,
) -> Result<v1::DropKeyspaceResponse> {
    check_keyspace_admin(node, &request.name, origin)?;
    let mut response = v1::DropKeyspaceResponse::default();
    if request.purge {
        node.cluster.purge_keyspace(&request.name, origin.timeout).await?;
    } else {
        let trashed = node.cluster.trash_keyspace(&request.name, origin.timeout).await?;
        response.purge_at_ms = trashed.as_ref().and_then(|it| Some(it.trashed()?.purge_ms()));
        response.trash_name = trashed.map(|keyspace| keyspace.name);
    }
    node.cluster.wait_for_members_to_apply_changes(origin.timeout).await;
    Ok(response)
}

pub(super) async fn undrop_keyspace(
    node: &Node,
    request: v1::UndropKeyspaceRequest,
    origin: &RequestOrigin,
) -> Result<v1::KeyspaceResponse> {
    let v1::UndropKeyspaceRequest { name, new_name, replace_existing: replace, force } = request;
    if replace && origin.is_retry && !name.contains(HIDDEN_SEPARATOR) {
        let problem = "a retry could undo the replacement; use the name in the trash instead";
        return Err(RequestError::invalid_field("name", problem));
    }
    let id = node.backups.undrop_keyspace(&name, new_name.as_deref(), replace, force).await?;
    node.cluster.wait_for_members_to_apply_changes(origin.timeout).await;
    let state = node.cluster.require_system_state()?;
    let keyspace = state.keyspace(id).ok_or(RequestError::UnknownKeyspace { name })?;
    Ok(to_keyspace_response(keyspace, &state))
}

pub(super) async fn reshard_keyspace(
    node: &Node,
    request: v1::ReshardKeyspaceRequest,
    origin: &RequestOrigin,
) -> Result<v1::KeyspaceResponse> {
    check_keyspace_admin(node, &request.name, origin)?;
    node.backups.reshard_keyspace(&request.name, request.shards).await?;
    describe_changed_keyspace(node, request.name, origin).await
}

pub(super) async fn set_read_only(
    node: &Node,
    request: v1::SetReadOnlyRequest,
    origin: &RequestOrigin,
) -> Result<v1::KeyspaceResponse> {
    check_keyspace_admin(node, &request.keyspace, origin)?;
    node.backups.set_read_only(&request.keyspace, request.read_only, request.force).await?;
    describe_changed_keyspace(node, request.keyspace, origin).await
}

/// Waits until the members have applied a change to a keyspace, and describes the keyspace.
async fn describe_changed_keyspace(
    node: &Node,
    name: String,
    origin: &RequestOrigin,
) -> Result<v1::KeyspaceResponse> {
    node.cluster.wait_for_members_to_apply_changes(origin.timeout).await;
    let state = node.cluster.require_system_state()?;
    let keyspace = state.keyspace_named(&name).ok_or(RequestError::UnknownKeyspace { name })?;
    Ok(to_keyspace_response(keyspace, &state))
}
