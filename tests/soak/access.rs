//! The addresses and credentials that the operator gives to applications.

use std::net::SocketAddr;

/// The names of the regions. Each has at least one node.
pub(crate) const REGIONS: [&str; 3] = ["eu", "us", "ap"];

/// The client port of a node, which uses TLS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Endpoint {
    /// The address for gRPC, HTTP and the Redis protocol.
    pub(crate) client: SocketAddr,
}

/// What a client needs to connect. It is published in a watch channel, and changes after a CA
/// rotation, a change of members or a restore into a new cluster. Workloads then reconnect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Access {
    /// One node of each region, in the order of [`REGIONS`]. Any of them may be down.
    pub(crate) endpoints: Vec<Endpoint>,
    /// The CA certificate in PEM format.
    pub(crate) ca: String,
    /// The token of a user who may read and write all keyspaces.
    pub(crate) token: String,
}
