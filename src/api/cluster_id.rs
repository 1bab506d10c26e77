//! Rejects requests that are meant for another cluster.
//!
//! A client may name its cluster in the header [`CLUSTER_ID_HEADER`]. The response to a request
//! without that header carries it, so that the client can learn the ID.

use axum::http::HeaderMap;
use coterie_core::kv::RequestError;
use coterie_core::types::ClusterId;
use coterie_proto::CLUSTER_ID_HEADER;

use crate::codec::invalid;

/// Checks that a request names either no cluster or `own`, the cluster of this node.
///
/// A node that has not joined a cluster still serves administrative requests, because they report
/// why it has not joined. It rejects data requests, because a stream of them could outlast the
/// node's entry into another cluster.
pub(crate) fn check_requested_cluster(
    headers: &HeaderMap,
    own: Option<ClusterId>,
    is_data: bool,
) -> Result<(), RequestError> {
    let Some(value) = headers.get(CLUSTER_ID_HEADER) else { return Ok(()) };
    let Some(requested) = value.to_str().ok().and_then(|id| id.parse::<ClusterId>().ok()) else {
        let problem = format!("{value:?} is not a cluster ID, which has 16 hexadecimal digits");
        return Err(invalid(CLUSTER_ID_HEADER, problem));
    };
    match own {
        Some(own) if own != requested => Err(RequestError::not_serving(format!(
            "the request is for cluster {requested}, but this node belongs to another cluster; \
             check the client's node addresses, or restart the client if the cluster was recreated"
        ))),
        None if is_data => Err(RequestError::not_serving("it has not joined a cluster yet")),
        _ => Ok(()),
    }
}
