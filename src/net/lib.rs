//! The networking of a Coterie node: the peer transport, gossip, TLS and connection limits.
//!
//! # How it works
//!
//! Each pair of nodes shares one gRPC stream. The transport queues outgoing
//! [`Message`](coterie_core::message::Message)s by traffic class, and sends them in batches,
//! highest priority first. Delivery is best effort: queued messages are lost when a connection
//! fails, and their senders retry. Independently, nodes gossip over UDP to discover each other's
//! addresses and to detect failures.
//!
//! The crate makes no replication or membership decisions. The node uses it through the traits in
//! [`transport`], which the simulation replaces with an in-memory network.
//!
//! # Main modules
//!
//! * [`transport`] defines the traits for messaging and discovery.
//! * [`peer`] implements messaging, with the send queues of [`outbox`], the encoding of [`codec`]
//!   and the gRPC service of [`proto`].
//! * [`gossip`] implements discovery.
//! * [`tls`] loads certificates, verifies peers and implements the built-in CA.
//! * [`connections`], [`budget`] and [`bodies`] limit the connections and the memory that clients
//!   and peers can use. [`cpu_time`] measures the CPU time of threads and tasks.
//! * [`batch_collector`] lets the consumers of queues take larger batches under load.
//! * [`trailers`] keeps gRPC errors within the size that clients accept.
//!
//! # Features
//!
//! `testing` adds fixtures for the tests of other crates, such as a test CA.

pub mod batch_collector;
pub mod bodies;
pub mod budget;
pub mod codec;
pub mod connections;
pub mod cpu_time;
pub mod file_watch;
#[cfg(feature = "testing")]
pub mod fuzzing;
pub mod gossip;
#[cfg(feature = "testing")]
pub mod in_memory;
pub mod outbox;
pub mod peer;
pub mod proto;
mod self_wake;
pub mod tls;
pub mod trailers;
pub mod transport;
