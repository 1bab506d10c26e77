//! The copies of a key, in the one form that `Admin/Inspect` and `GET /inspect` share.

use crate::codec::{self, Origin, Result, Told, same_fields};
use crate::node::context::status::OwnerView;
use crate::node::service::Node;
use crate::proto::v1;
use crate::protocol::inspection::CopyView;
use crate::protocol::kv::Guarantee;

pub(crate) async fn inspect(
    node: &Node,
    asked: v1::InspectRequest,
    origin: Origin,
) -> Result<v1::InspectResponse> {
    let options = codec::options(asked.keyspace, Guarantee::Default, "", origin)?;
    let keyspace = options.keyspace_name().to_owned();
    let key = codec::key(asked.key)?;
    let found = node.inspect(&key, options).await?;
    let replicas: Vec<_> = found.replicas.into_iter().map(replica).collect();
    Ok(v1::InspectResponse {
        keyspace,
        key: key.told(),
        mode: found.mode.name().to_owned(),
        partition: found.partition.told(),
        agree: !replicas.is_empty() && replicas.iter().all(|replica| replica.newest),
        summary: found.summary,
        replicas,
    })
}

fn replica((owner, copy): (OwnerView, CopyView)) -> v1::InspectedReplica {
    same_fields!(v1::InspectedReplica, copy => version size_bytes age_ms expires_in_ms newest note,
        name: owner.name,
        node_id: owner.node_id.told(),
        role: owner.role.told(),
        state: copy.state.name().told())
}
