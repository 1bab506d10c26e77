//! Drives a strong keyspace the way an application would: through one `coterie_client::Client` that
//! all callers share.

use bytes::Bytes;
use coterie::cli::bench::{BenchClient, BenchOp, BenchTarget, OpError, OpKind, OpSuccess};
use coterie_client::Client;
use coterie_client::{ClientError, Keyspace};

use crate::{format_key, strong, value_for_caller};

/// A benchmark target whose callers share one client.
pub(crate) struct SharedClient {
    keyspace: Keyspace,
    value_bytes: usize,
}

impl SharedClient {
    pub(crate) fn connect(nodes: Vec<String>, value_bytes: usize) -> Result<Self, ClientError> {
        let client = Client::builder().nodes(nodes).connect()?;
        Ok(SharedClient { keyspace: client.keyspace(strong::KEYSPACE), value_bytes })
    }
}

impl BenchTarget for SharedClient {
    type Client = ClientCaller;

    fn new_client(&self, index: usize) -> ClientCaller {
        ClientCaller {
            keyspace: self.keyspace.clone(),
            value: value_for_caller(index, self.value_bytes),
        }
    }
}

/// One task of the simulated application.
pub(crate) struct ClientCaller {
    keyspace: Keyspace,
    value: Bytes,
}

impl BenchClient for ClientCaller {
    async fn execute(&mut self, step: BenchOp) -> Result<OpSuccess, OpError> {
        let result = match step.kind {
            OpKind::Put => self.put(step.key).await,
            OpKind::Get => self.get(step.key).await,
        };
        result.map_err(|error| OpError {
            kind: format!("{:?}", error.outcome()),
            message: error.to_string(),
        })
    }
}

impl ClientCaller {
    async fn put(&self, number: u64) -> Result<OpSuccess, ClientError> {
        self.keyspace.put(format_key(number), self.value.clone()).await?;
        Ok(OpSuccess { value_bytes: self.value.len() as u64, ..OpSuccess::default() })
    }

    async fn get(&self, number: u64) -> Result<OpSuccess, ClientError> {
        let found = self.keyspace.get(format_key(number)).await?;
        let value_bytes = found.as_ref().map_or(0, |value| value.bytes.len() as u64);
        Ok(OpSuccess { value_bytes, missing: found.is_none(), ..OpSuccess::default() })
    }
}
