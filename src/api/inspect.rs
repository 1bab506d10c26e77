//! Reports each replica's copy of a key. Shared by `Admin/Inspect` and `GET /v1/admin/inspect`.
//!
//! Replicas agree if all responded and have the same row. Siblings and records with the same writes
//! agree even if their versions differ. "Newest" refers only to the replicas that responded. The
//! joining and leaving owners of a moving partition are listed too. A replica of a shard is
//! `unavailable` while it waits for a snapshot, or until it has had contact with a leader.

use coterie_core::kv::Guarantee;
use coterie_core::kv::inspection::KeyCopyView;
use coterie_node::service::Node;
use coterie_node::service::inspection::PreferenceListEntryView;
use coterie_proto::{KeyFields, v1};

use crate::codec::{self, RequestOrigin, Result, ToProto, same_fields};

/// Fetches each replica's copy of the requested key and reports whether the copies agree.
pub(crate) async fn inspect(
    node: &Node,
    request: v1::InspectRequest,
    origin: RequestOrigin,
) -> Result<v1::InspectResponse> {
    let options = codec::request_options(request.keyspace, Guarantee::Default, "", origin)?;
    let keyspace = options.keyspace_name().to_owned();
    let key = codec::parse_key_fields(&request.key, &request.key_bytes)?;
    let inspection = node.inspection.inspect_key(&key, options).await?;
    let replicas: Vec<_> = inspection
        .replicas
        .into_iter()
        .map(|(owner, copy)| replica_to_proto(owner, copy))
        .collect();
    let KeyFields { key, key_bytes } = KeyFields::new(key.as_bytes());
    Ok(v1::InspectResponse {
        keyspace,
        key,
        key_bytes,
        mode: v1::Mode::named(inspection.mode.name()).into(),
        partition: inspection.partition.to_proto(),
        agree: !replicas.is_empty() && replicas.iter().all(|replica| replica.newest),
        summary: inspection.summary,
        replica_states: replicas,
    })
}

/// Converts a replica and its copy of the key to their protobuf form.
fn replica_to_proto(owner: PreferenceListEntryView, copy: KeyCopyView) -> v1::InspectedReplica {
    same_fields!(v1::InspectedReplica, copy => version size_bytes age_ms expires_in_ms newest note
        collection,
        name: owner.name,
        region: owner.region,
        node_id: owner.node_id.to_proto(),
        role: owner.role.to_proto(),
        state: copy.state.name().to_proto())
}
