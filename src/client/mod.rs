//! The Rust client for a Coterie cluster.
//!
//! The client discovers the cluster's nodes, routes requests for strong keyspaces to the partition
//! leader, and retries failed requests when that is safe.
//!
//! # Examples
//!
//! ```no_run
//! # async fn example() -> Result<(), coterie::client::ClientError> {
//! use coterie::client::Condition;
//!
//! let client = coterie::Client::builder().nodes(["127.0.0.1:7400"]).connect()?;
//! let accounts = client.keyspace("accounts");
//! accounts.put("alice", "100").await?;
//! if let Some(value) = accounts.get("alice").await? {
//!     let change = accounts.compare_and_set("alice", Condition::Version(value.version));
//!     change.put("90").await?;
//! }
//! # Ok(())
//! # }
//! ```
//!
//! # Timeouts and retries
//!
//! A single timeout covers all attempts of a call and the backoff between them. Each attempt passes
//! its share of the remaining time to the node. The client retries:
//!
//! * any request that was certainly not attempted;
//! * reads;
//! * writes to strong keyspaces, which reuse their session and sequence number and are therefore
//!   applied at most once;
//! * writes to quorum keyspaces whose outcome is unknown, but only if the caller marked them as
//!   idempotent.
//!
//! A session expires after a long idle period. A write whose session has expired is retried in a
//! new session if no earlier attempt could have been applied. Otherwise it fails with
//! [`Outcome::Unknown`].
//!
//! # Implementation
//!
//! `routing` chooses the node, `retry` decides whether and when to retry, and `session` assigns
//! sequence numbers. None of them does I/O; `call` drives them. `pipeline` multiplexes calls over
//! one stream per connection.

mod admin;
mod backups;
mod call;
mod clock;
mod error;
mod keyspace;
mod lease;
mod lock;
mod messages;
mod pipeline;
mod read;
mod retry;
mod routing;
mod session;
mod transport;
mod watch;
mod write;

#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use rustls::ClientConfig;

pub use self::admin::{Admin, ChangeRing};
pub use self::backups::BackupOperation;
use self::call::ClientCore;
pub(crate) use self::clock::NODE_TIMEOUT_BACKSTOP;
pub(crate) use self::error::{AttemptError, ErrorSource, root_cause_message};
pub use self::error::{ClientError, CurrentValue, Outcome};
pub use self::keyspace::Keyspace;
pub(crate) use self::keyspace::level_to_proto;
pub use self::lease::Lease;
pub use self::lock::{Lock, LockGuard};
pub use self::read::{Exists, Get, List, Page, Pages, Row, Value};
pub(crate) use self::retry::Idempotency;
use self::retry::RetryPolicy;
use self::transport::is_loopback;
pub(crate) use self::transport::{BearerToken, Call, add_token, bearer_token};
pub use self::watch::{ChangeBatch, Watch, WatchEvent, WatchStream};
pub use self::write::{
    Append, AppendResult, CompareAndSet, Condition, ConditionalWrite, Delete, GetAndSet,
    GetAndSetResult, Increment, IncrementResult, Put, Transaction, TransactionResult, UpdateSet,
    UpdateSetResult,
};
pub use crate::proto::v1::{OperationResult, Receipt};
pub use crate::protocol::consistency::Consistency;
pub use crate::protocol::quorum::level::Level;
pub use crate::protocol::system::keyspace::Mode;
use crate::tls;

/// A client for a Coterie cluster.
///
/// Cloning is cheap, and clones share their connections. A client can be used from many tasks
/// concurrently.
#[derive(Clone, Debug)]
pub struct Client {
    core: Arc<ClientCore>,
}

impl Client {
    /// Returns a builder for configuring a client.
    pub fn builder() -> ClientBuilder {
        ClientBuilder::default()
    }

    /// Returns a handle to the keyspace `name`. The keyspace `default` always exists.
    ///
    /// This does not contact the cluster, so a missing keyspace is reported by the first call.
    pub fn keyspace(&self, name: impl Into<String>) -> Keyspace {
        Keyspace::new(self.core.clone(), name.into())
    }

    /// Returns a handle for cluster administration.
    pub fn admin(&self) -> Admin {
        Admin { core: self.core.clone() }
    }
}

/// Configures and creates a [`Client`].
#[derive(Clone, Debug, Default)]
pub struct ClientBuilder {
    nodes: Vec<String>,
    ca: Option<PathBuf>,
    certificate: Option<(PathBuf, PathBuf)>,
    token: Option<Result<BearerToken, ClientError>>,
    timeout: Option<Duration>,
    retry_policy: RetryPolicy,
}

impl ClientBuilder {
    /// Adds seed nodes, each as `host:port`.
    ///
    /// The client discovers the other nodes through the seed nodes. After that, it keeps working
    /// even if the seed nodes become unavailable.
    #[must_use]
    pub fn nodes(mut self, nodes: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.nodes.extend(nodes.into_iter().map(Into::into));
        self
    }

    /// Enables TLS and trusts the CA certificates in the given PEM file.
    #[must_use]
    pub fn ca(mut self, file: impl Into<PathBuf>) -> Self {
        self.ca = Some(file.into());
        self
    }

    /// Sets the client certificate and its private key, both PEM files. Requires [`Self::ca`].
    #[must_use]
    pub fn certificate(mut self, cert: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        self.certificate = Some((cert.into(), key.into()));
        self
    }

    /// Authenticates every call with a user's token.
    ///
    /// Tokens are never sent to another machine in plaintext, so this requires [`Self::ca`] unless
    /// the nodes are on localhost.
    #[must_use]
    pub fn token(mut self, secret: impl AsRef<str>) -> Self {
        self.token = Some(bearer_token(secret.as_ref()));
        self
    }

    /// Sets the default timeout of a call, including all retries and backoff. Defaults to 5
    /// seconds.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Restricts the client to the configured nodes and makes it fail fast.
    ///
    /// By default, the client retries on any node until the call times out. A strict client tries
    /// the configured nodes in order, once each. If a response was lost and the call is safe to
    /// retry, it tries each node twice.
    ///
    /// If no timeout is set, the node's own request timeout applies, but the client stops waiting
    /// for a node that is completely unresponsive for 5 seconds.
    ///
    /// This mode is meant for tools whose users choose the node and want to see that node's errors
    /// immediately.
    #[must_use]
    pub fn strict(mut self) -> Self {
        self.retry_policy = RetryPolicy::Strict;
        self
    }

    /// Creates the client. Connections are established lazily.
    ///
    /// # Errors
    /// Returns [`ClientError::Invalid`] if no node is configured, an address is not `host:port`, a
    /// certificate file or the token is invalid, or a token would be sent to another machine in
    /// plaintext.
    pub fn connect(mut self) -> Result<Client, ClientError> {
        let identity = self.certificate.as_ref().map(|(cert, key)| (&**cert, &**key));
        let tls = match (&self.ca, identity) {
            (None, Some(_)) => {
                Err("a CA certificate is required when a client certificate is set".into())
            }
            (ca, identity) => {
                ca.as_ref().map(|ca| tls::load_client_config(ca, identity)).transpose()
            }
        };
        let tls = tls.map_err(|problem: String| ClientError::invalid_argument("ca", problem))?;
        let token = self.token.take().transpose()?;
        self.connect_with(tls, token)
    }

    /// Creates the client from an already loaded TLS configuration and token.
    pub(crate) fn connect_with(
        self,
        tls: Option<Arc<ClientConfig>>,
        token: Option<BearerToken>,
    ) -> Result<Client, ClientError> {
        let has_plaintext_token = token.is_some() && tls.is_none();
        let mut nodes = Vec::new();
        for node in &self.nodes {
            let node = validate_address(node, has_plaintext_token)?;
            // Remove duplicates, so that a strict client tries each node only once.
            if !nodes.contains(&node) {
                nodes.push(node);
            }
        }
        if nodes.is_empty() {
            return Err(ClientError::invalid_argument(
                "nodes",
                "at least one node address is required",
            ));
        }
        Ok(Client {
            core: Arc::new(ClientCore::new(nodes, tls, token, self.timeout, self.retry_policy)),
        })
    }
}

/// Validates a node address and normalizes it to `host:port`.
///
/// Set `sends_plaintext_secret` if the client would send a token without TLS. Only loopback
/// addresses are accepted then.
pub(crate) fn validate_address(
    node: &str,
    sends_plaintext_secret: bool,
) -> Result<String, ClientError> {
    let address = node.trim().trim_start_matches("http://").trim_end_matches('/');
    let port = address.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
    let authority: Option<http::uri::Authority> = address.parse().ok();
    match (port, authority) {
        (Some(_), Some(_)) if sends_plaintext_secret && !is_loopback(address) => {
            let problem = format!(
                "required to send a token to {address}, because tokens are never sent to another \
                 machine in plaintext; specify the cluster's CA certificate file"
            );
            Err(ClientError::invalid_argument("ca", problem))
        }
        (Some(_), Some(_)) => Ok(address.to_owned()),
        _ => Err(ClientError::invalid_argument(
            "nodes",
            format!("invalid address {node:?}; use host:port, such as 127.0.0.1:7400"),
        )),
    }
}
