//! Networking: the peer transport, gossip, and connection handling.
//!
//! This layer makes no protocol decisions. The transport delivers
//! [`crate::protocol::message::Message`]s by priority class, and gossip reports which nodes are
//! alive. The protobuf types of the peer protocol do not leave this module.

pub(crate) mod bodies;
pub(crate) mod budget;
mod codec;
pub(crate) mod connections;
pub(crate) mod gossip;
pub(crate) mod outbox;
pub(crate) mod peer;
pub mod transport;
