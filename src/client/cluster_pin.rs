//! Keeps a client's requests within one cluster.
//!
//! An address does not identify a node: after a node stops, a node of another cluster may get its
//! address. The client therefore sends the ID of its cluster with every request, and nodes of other
//! clusters reject the request without executing it.

use std::sync::{Arc, OnceLock};

use coterie_proto::CLUSTER_ID_HEADER;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::{Request, Status};

use crate::error::{ClientError, Result};

/// The number of hexadecimal digits in a cluster ID.
const CLUSTER_ID_DIGITS: usize = 16;

/// The ID of a client's cluster. It is configured or learned from the first response, and never
/// changes afterward. Clones share the ID.
#[derive(Clone, Debug, Default)]
pub struct ClusterPin(Arc<OnceLock<AsciiMetadataValue>>);

impl ClusterPin {
    /// Creates a pin for a configured cluster ID.
    pub(crate) fn parse(id: &str) -> Result<ClusterPin> {
        let is_valid = id.len() == CLUSTER_ID_DIGITS && id.bytes().all(|b| b.is_ascii_hexdigit());
        match id.to_ascii_lowercase().parse::<AsciiMetadataValue>() {
            Ok(value) if is_valid => Ok(ClusterPin(Arc::new(OnceLock::from(value)))),
            _ => Err(ClientError::invalid_argument(
                "cluster_id",
                format!(
                    "{id:?} is not {CLUSTER_ID_DIGITS} hexadecimal digits; use the ID that \
                     `coterie status --verbose` prints"
                ),
            )),
        }
    }

    /// Adds the cluster ID to a request, if it is known.
    pub(crate) fn add_to<T>(&self, request: &mut Request<T>) {
        if let Some(id) = self.0.get() {
            request.metadata_mut().insert(CLUSTER_ID_HEADER, id.clone());
        }
    }

    /// Learns the cluster ID from the metadata of a response.
    ///
    /// # Errors
    /// Fails if the response is from another cluster. This is possible only for a request that was
    /// sent before the ID was known. The status has no outcome, like that of a lost response.
    pub(crate) fn check_response(&self, metadata: &MetadataMap) -> Result<(), Status> {
        let Some(responder) = metadata.get(CLUSTER_ID_HEADER) else { return Ok(()) };
        if self.0.get_or_init(|| responder.clone()) == responder {
            return Ok(());
        }
        Err(Status::unavailable("the node belongs to another cluster"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response_from(id: &'static str) -> MetadataMap {
        let mut metadata = MetadataMap::new();
        metadata.insert(CLUSTER_ID_HEADER, AsciiMetadataValue::from_static(id));
        metadata
    }

    #[test]
    fn first_response_determines_the_cluster() {
        let pin = ClusterPin::default();
        assert!(pin.check_response(&MetadataMap::new()).is_ok());
        assert!(pin.check_response(&response_from("000000000000000a")).is_ok());
        assert!(pin.check_response(&response_from("000000000000000b")).is_err());
        let mut request = Request::new(());
        pin.clone().add_to(&mut request);
        assert_eq!(request.metadata().get(CLUSTER_ID_HEADER).unwrap(), "000000000000000a");
    }

    #[test]
    fn configured_id_is_validated() {
        for id in ["", "abc", "000000000000000g", "00000000000000000"] {
            assert!(ClusterPin::parse(id).is_err(), "{id}");
        }
        let pin = ClusterPin::parse("000000000000000A").unwrap();
        assert!(pin.check_response(&response_from("000000000000000a")).is_ok());
    }
}
