//! Building blocks for tools that configure TLS themselves or call nodes with `tonic` directly,
//! such as the `coterie` command.
//!
//! This module requires the `low-level` feature. Unlike the rest of the crate, it exposes types
//! from `tonic` and `rustls`, so it is exempt from semantic versioning.

use std::sync::Arc;

use rustls::ClientConfig;
use tonic::Status;

pub use crate::clock::NODE_TIMEOUT_BACKSTOP;
pub use crate::cluster_pin::ClusterPin;
pub use crate::error::{AttemptError, ErrorSource, root_cause_message};
pub use crate::keyspace::level_to_proto;
pub use crate::retry::Idempotency;
use crate::retry::{RetryPolicy, RetryState};
pub use crate::transport::{BearerToken, add_token, bearer_token, validate_address};
use crate::{Client, ClientBuilder, ClientError};

/// Creates a client from an already loaded TLS configuration and token. The builder's CA,
/// certificate, token and cluster ID are ignored. Clients that share `cluster` use the same cluster.
///
/// # Errors
/// Returns [`ClientError::Invalid`] if no node is configured, an address is not `host:port`, or the
/// token would be sent to another machine in plaintext.
pub fn connect_with(
    builder: ClientBuilder,
    tls: Option<Arc<ClientConfig>>,
    token: Option<BearerToken>,
    cluster: ClusterPin,
) -> Result<Client, ClientError> {
    builder.connect_with(tls, token, cluster)
}

/// Returns the error of a call whose only attempt failed with `status`.
pub fn error_from_status(status: &Status, idempotency: Idempotency) -> ClientError {
    RetryState::new(idempotency, RetryPolicy::Strict).into_error(AttemptError::from_status(status))
}
