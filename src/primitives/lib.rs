//! Definitions that the clients and the nodes of a Coterie cluster share.
//!
//! A client must hash keys, number its writes and interpret errors exactly as a node does. This
//! crate holds the single definition of each such rule, and the retry backoff that both sides use.
//! It performs no I/O and depends on no async runtime, so that the protocol logic of a node can
//! depend on it too.
//!
//! Applications should use `coterie-client` instead of this crate.

pub mod backoff;
pub mod credentials;
pub mod error_code;
pub mod placement;
pub mod rng;
pub mod stamp;
pub mod version;

/// The name of the keyspace that every cluster starts with.
pub const DEFAULT_KEYSPACE_NAME: &str = "default";

/// How far a write's sequence number may be ahead of the last one that the client has
/// acknowledged. This limits the number of outstanding writes per session.
pub const SESSION_WINDOW: u64 = 64;

/// The DNS name that the certificates of all cluster members share. Any certificate with this name
/// is accepted as a node certificate, so the name must never appear in a client's certificate.
pub const NODE_NAME: &str = "coterie-node";

/// The phrase that error messages use for a write that has a condition. The client replaces it when
/// the write was sent in order to acquire a lock.
pub const CONDITIONAL_WRITE: &str = "a conditional write";
