//! Everything that one system needs to take samples of one operation.

use std::fmt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Result;
use tempfile::TempDir;

use crate::compare::breadth::endpoint::{Endpoint, Store};
use crate::compare::breadth::http::{CoterieHttp, EtcdHttp};
use crate::compare::breadth::key_set::KeySet;
use crate::compare::breadth::python::Interpreter;
use crate::compare::plan::Engine;
use crate::compare::resp::Connection;

/// How an operation reaches the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Interface {
    Grpc,
    Http,
    Redis,
    Rust,
    Python,
    Cli,
}

impl Interface {
    pub(super) fn name(self) -> &'static str {
        match self {
            Interface::Grpc => "gRPC",
            Interface::Http => "HTTP",
            Interface::Redis => "Redis",
            Interface::Rust => "Rust",
            Interface::Python => "Python",
            Interface::Cli => "CLI",
        }
    }
}

/// A keyspace with its data, and the state that lasts from one sample to the next.
pub(super) struct Site {
    pub(super) endpoint: Endpoint,
    pub(super) interface: Interface,
    pub(super) size: u32,
    /// The keys or elements that were loaded, which no operation changes.
    pub(super) keys: KeySet,
    /// The server's binary.
    pub(super) binary: PathBuf,
    pub(super) engine: Engine,
    pub(super) python: Option<PathBuf>,
    /// A directory for the files of this operation.
    pub(super) directory: TempDir,
    pub(super) http: reqwest::Client,
    /// A Redis connection to each server, once one is needed.
    pub(super) connections: Vec<Connection>,
    pub(super) interpreter: Option<Interpreter>,
    /// The highest resident memory of the client, if the operation reports it.
    pub(super) peak_kib: Option<u64>,
}

impl Site {
    /// Returns the store through the operation's interface.
    pub(super) fn store(&self) -> Box<dyn Store + '_> {
        match (self.interface, self.endpoint.is_etcd()) {
            (Interface::Http, true) => Box::new(EtcdHttp(&self.endpoint, &self.http)),
            (Interface::Http, false) => Box::new(CoterieHttp(&self.endpoint, &self.http)),
            _ => self.endpoint.grpc(),
        }
    }
}

/// The error of an operation that a binary or a client does not offer.
#[derive(Debug)]
pub(super) struct Unavailable(pub(super) String);

impl fmt::Display for Unavailable {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

impl std::error::Error for Unavailable {}

/// Returns how long `work` takes, and its result.
pub(super) async fn timed<T, E: Into<anyhow::Error>>(
    work: impl IntoFuture<Output = Result<T, E>>,
) -> Result<(Duration, T)> {
    let started = Instant::now();
    let output = work.await.map_err(Into::into)?;
    Ok((started.elapsed(), output))
}
