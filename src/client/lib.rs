//! The Rust client for a Coterie cluster.
//!
//! The client discovers the cluster's nodes, routes requests for strong keyspaces to the shard
//! leader, and retries failed requests when that is safe. It requires a Tokio runtime.
//!
//! Create a [`Client`] with [`Client::builder`]. Then use a [`Keyspace`] for reads, writes,
//! transactions, watches, locks and leases, and [`Admin`] for cluster administration.
//!
//! # Examples
//!
//! ```no_run
//! # async fn example() -> Result<(), coterie_client::ClientError> {
//! use coterie_client::Condition;
//!
//! let client = coterie_client::Client::builder().nodes(["127.0.0.1:7400"]).connect()?;
//! let accounts = client.keyspace("accounts");
//! accounts.put("alice", "100").await?;
//! if let Some(value) = accounts.get("alice").await? {
//!     accounts.put("alice", "90").only_if(Condition::Version(value.version)).await?;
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
//! * puts and deletes in last-write-wins keyspaces, whose attempts all write the same version;
//! * other writes whose outcome is unknown, but only if they are marked as
//!   [idempotent](Put::idempotent).
//!
//! A session expires after a long idle period. A write whose session has expired is retried in a
//! new session if no earlier attempt could have been applied. Otherwise it fails with
//! [`Outcome::Unknown`].
//!
//! # Failover
//!
//! The client measures the latency of its requests, and avoids a node as soon as its requests are
//! overdue. It sends an overdue request that is safe to retry to a second node too. It replaces a
//! connection that keeps failing, because the address may be a load balancer or a DNS name of several
//! nodes.
//!
//! # Regions
//!
//! The client prefers the nodes in its own [zone](ClientBuilder::zone) and
//! [region](ClientBuilder::region). Requests at a local [`Level`] never leave the region, unless
//! [`ClientBuilder::allow_region_failover`] is set.
//!
//! # Errors
//!
//! Every call fails with a [`ClientError`]. [`ClientError::code`] returns a stable error code, and
//! [`ClientError::outcome`] reports whether a failed write may have taken effect.
//!
//! # Security
//!
//! Connections are plaintext by default. [`ClientBuilder::ca`] enables TLS, and
//! [`ClientBuilder::token`] or [`ClientBuilder::certificate`] authenticates the client.
//!
//! # Features
//!
//! `low-level` (off by default) adds the `low_level` module, for tools that need a custom `rustls`
//! configuration or call nodes with `tonic` directly.

// `routing` chooses the node, `failover` judges nodes by their latency, `retry` decides whether and
// when to retry, and `session` assigns sequence numbers. None of them does I/O; `call` drives them.
// `pipeline` multiplexes calls over one stream per connection.

#![cfg_attr(
    not(feature = "low-level"),
    allow(unreachable_pub, reason = "some items are exported only by `low_level`")
)]

mod admin;
mod backups;
mod call;
mod clock;
mod cluster_pin;
mod delete_many;
mod elements;
mod error;
mod failover;
mod keyspace;
mod lease;
mod lock;
mod lock_queue;
#[cfg(feature = "low-level")]
pub mod low_level;
mod messages;
mod options;
mod pipeline;
mod put_many;
mod range_delete;
mod read;
mod record;
mod relay;
mod retry;
mod routing;
mod session;
mod stamped;
mod tls;
mod transport;
mod watch;
mod write;
mod write_batch;

#[cfg(test)]
mod tests;

/// Compiles the example in the README as a doc test.
#[cfg(doctest)]
#[doc = include_str!("README.md")]
struct Readme;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

pub use bytes::Bytes;
pub use coterie_proto::v1::{
    Collection, CollectionType, Consumer, ConsumerGroup, Element, EntryField, FieldResult,
    OperationResult, PendingEntry, Receipt, StreamState,
};
use rustls::ClientConfig;

pub use self::admin::{Admin, ChangeRing};
pub use self::backups::BackupOperation;
use self::call::ClientCore;
use self::cluster_pin::ClusterPin;
pub use self::delete_many::DeleteMany;
pub use self::elements::{AppendEntry, ElementPage, ListElements, PutElements};
pub use self::error::{ClientError, CurrentValue, Outcome, StatusCode};
pub use self::keyspace::Keyspace;
pub use self::lease::Lease;
pub use self::lock::{Lock, LockGuard};
pub use self::options::{Consistency, Level, Mode, ParseLevelError, Ttl};
pub use self::put_many::{PutItem, PutMany};
pub use self::range_delete::{DeleteRange, DeletedBatch};
pub use self::read::{Exists, Get, List, Page, Pages, Row, Value};
pub use self::record::{Field, Update, UpdateResult};
use self::retry::RetryPolicy;
use self::routing::Locality;
use self::tls::CertificateFiles;
pub use self::transport::Call;
use self::transport::{BearerToken, bearer_token, validate_address};
pub use self::watch::{ChangeBatch, Watch, WatchEvent, WatchStream};
pub use self::write::{
    Append, AppendResult, Condition, Delete, Expire, ExpireResult, GetAndSet, GetAndSetResult,
    Increment, IncrementResult, Put, Transaction, TransactionResult, UpdateSet, UpdateSetResult,
};
pub use self::write_batch::{BatchWrite, FieldChange, WriteBatch};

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
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use std::time::Duration;
    /// use coterie_client::Client;
    ///
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// let client = Client::builder()
    ///     .nodes(["10.0.0.1:7400", "10.0.0.2:7400"])
    ///     .timeout(Duration::from_secs(10))
    ///     .connect()?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn builder() -> ClientBuilder {
        ClientBuilder::default()
    }

    /// Returns a handle to the keyspace `name`. The keyspace `default` always exists.
    ///
    /// This does not contact the cluster, so a missing keyspace is reported by the first call.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use coterie_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let orders = client.keyspace("orders");
    /// orders.put("43", "placed").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn keyspace(&self, name: impl Into<String>) -> Keyspace {
        Keyspace::new(self.core.clone(), name.into())
    }

    /// Returns a handle for cluster administration.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use coterie_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let members = client.admin().nodes().await?;
    /// println!("the cluster has {} members", members.len());
    /// # Ok(())
    /// # }
    /// ```
    pub fn admin(&self) -> Admin {
        Admin { core: self.core.clone() }
    }
}

/// Configures and creates a [`Client`].
#[derive(Clone, Debug, Default)]
pub struct ClientBuilder {
    nodes: Vec<String>,
    cluster_id: Option<String>,
    ca: Option<PathBuf>,
    certificate: Option<CertificateFiles>,
    token: Option<Result<BearerToken, ClientError>>,
    timeout: Option<Duration>,
    retry_policy: RetryPolicy,
    seeds_only: bool,
    locality: Locality,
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

    /// Sets the ID of the cluster, as `coterie status --verbose` prints it.
    ///
    /// The client sends the ID with every request, and nodes of other clusters reject the request.
    /// By default, the client uses the cluster of the first node that responds.
    #[must_use]
    pub fn cluster_id(mut self, id: impl Into<String>) -> Self {
        self.cluster_id = Some(id.into());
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
        self.certificate = Some(CertificateFiles { cert: cert.into(), key: key.into() });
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
    /// retry, it tries each node twice. It hedges overdue requests only among these nodes.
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

    /// Makes the client use only the configured nodes, and never the addresses that members
    /// advertise. Use this if the client reaches the cluster through a proxy or a load balancer.
    ///
    /// Unlike a [strict](Self::strict) client, it still retries until the call times out.
    #[must_use]
    pub fn without_discovery(mut self) -> Self {
        self.seeds_only = true;
        self
    }

    /// Sets the client's region. Defaults to the region of the first seed node that responds.
    ///
    /// The client prefers the nodes in this region, except that it sends a request for a strong
    /// keyspace directly to the shard's leader.
    ///
    /// The node that receives a request determines which region is local. A request for a quorum
    /// keyspace therefore goes only to nodes in this region if it has a local [`Level`], or if it
    /// has no level, because the keyspace's default may be local. Other requests fail over to other
    /// regions.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use coterie_client::{Client, Level};
    ///
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// let client = Client::builder().nodes(["10.0.0.1:7400"]).region("eu").zone("a").connect()?;
    /// let receipt = client.keyspace("carts").put("ada", "tea").level(Level::LocalQuorum).await?;
    /// println!("the quorum was in {:?}", receipt.region);
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn region(mut self, region: impl Into<String>) -> Self {
        self.locality.region = Some(region.into()).filter(|region| !region.is_empty());
        self
    }

    /// Prefers the nodes in this zone of the client's region. The client uses the other nodes if
    /// the zone has none, or if they fail.
    #[must_use]
    pub fn zone(mut self, zone: impl Into<String>) -> Self {
        self.locality.zone = Some(zone.into()).filter(|zone| !zone.is_empty());
        self
    }

    /// Lets requests at a local level fail over to other regions.
    ///
    /// Such a request uses a quorum of the other region, so a read may miss a write that this
    /// client has just completed. [`Receipt::region`] reports which region served a request.
    #[must_use]
    pub fn allow_region_failover(mut self) -> Self {
        self.locality.allows_region_failover = true;
        self
    }

    /// Creates the client. Connections are established lazily.
    ///
    /// # Errors
    /// Returns [`ClientError::Invalid`] if no node is configured, an address is not `host:port`, a
    /// certificate file, the token or the cluster ID is invalid, a token would be sent to another
    /// machine in plaintext, or a region or zone is set for a client that does not discover nodes.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use coterie_client::Client;
    ///
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// let token = std::env::var("COTERIE_TOKEN")?;
    /// let builder = Client::builder().nodes(["10.0.0.1:7400"]);
    /// let client = builder.ca("ca.pem").token(token).connect()?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn connect(mut self) -> Result<Client, ClientError> {
        let tls = tls::load_config(self.ca.as_deref(), self.certificate.as_ref())
            .map_err(|error| ClientError::invalid_argument("ca", error.to_string()))?;
        let token = self.token.take().transpose()?;
        let cluster = self.cluster_id.as_deref().map(ClusterPin::parse).transpose()?;
        self.connect_with(tls, token, cluster.unwrap_or_default())
    }

    /// Creates the client from an already loaded TLS configuration and token.
    fn connect_with(
        self,
        tls: Option<Arc<ClientConfig>>,
        token: Option<BearerToken>,
        cluster: ClusterPin,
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
        let has_location = self.locality.region.is_some() || self.locality.zone.is_some();
        if has_location && (self.seeds_only || self.retry_policy == RetryPolicy::Strict) {
            return Err(ClientError::invalid_argument(
                "region",
                "a region or zone requires discovery, but this client uses only the configured \
                 nodes; configure only nodes in the client's region instead",
            ));
        }
        let mut core = ClientCore::new(nodes, tls, token, self.timeout, self.retry_policy);
        core.cluster = cluster;
        core.routing.lock().seeds_only = self.seeds_only;
        core.routing.lock().set_locality(self.locality);
        Ok(Client { core: Arc::new(core) })
    }
}
