//! The messages and the gRPC service of the peer protocol, generated from
//! `proto/coterie/cluster/v1/`.

#![allow(missing_docs, unreachable_pub, clippy::all, rustdoc::all)]

tonic::include_proto!("coterie.cluster.v1");

/// The value of the `magic` field in the first message from a peer. It distinguishes releases from
/// pre-release builds, whose formats differ although their protocol version is also 1.
pub const MAGIC: u64 = u64::from_be_bytes(*b"COTR-P2P");
