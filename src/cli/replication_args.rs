//! The flags for N, R and W, which `keyspace`, `dev` and `bench` share.

use coterie_core::cluster::system::replication::ReplicationOptions;

#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct ReplicationArgs {
    /// Store this many replicas of each key.
    #[arg(short, long = "replication-factor", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) n: Option<u32>,
    /// Require this many replicas to respond to a read.
    #[arg(short, long = "read-quorum", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) r: Option<u32>,
    /// Require this many replicas to acknowledge a write. Reads may be stale unless R + W > N.
    #[arg(short, long = "write-quorum", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) w: Option<u32>,
}

impl From<ReplicationArgs> for ReplicationOptions {
    fn from(args: ReplicationArgs) -> Self {
        ReplicationOptions { factor: args.n, read_quorum: args.r, write_quorum: args.w }
    }
}
