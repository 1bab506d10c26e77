//! A [`BenchTarget`] whose workers share one Rust client, as the tasks of an application do.
//!
//! The client sends each request of a strong keyspace to its leader, combines concurrent requests
//! into one message, and retries until its timeout.

use std::sync::Arc;

use bytes::Bytes;
use coterie_client::{Client, ClientError, Keyspace};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::cli::bench::grpc::{
    MAX_VALUE_OFFSET, RequestOptions, WrittenKeys, format_key, random_bytes,
};
use crate::cli::bench::{BenchClient, BenchOp, BenchTarget, OpError, OpKind, OpSuccess};

#[derive(Clone)]
pub(super) struct RustClientTarget {
    keyspace: Keyspace,
    options: Arc<RequestOptions>,
    /// A buffer of random bytes. Each written value is a slice of it.
    values: Bytes,
    written: Arc<WrittenKeys>,
}

impl RustClientTarget {
    pub(super) fn new(client: &Client, options: RequestOptions) -> Self {
        RustClientTarget {
            keyspace: client.keyspace(&options.keyspace),
            values: random_bytes(options.value_bytes + MAX_VALUE_OFFSET),
            options: Arc::new(options),
            written: Arc::new(WrittenKeys::new()),
        }
    }

    async fn put(&self, key: u64, offset: usize) -> Result<OpSuccess, ClientError> {
        let options = &self.options;
        let value = self.values.slice(offset..offset + options.value_bytes);
        let put = self.keyspace.put(format_key(key), value).level(options.level);
        put.write_quorum(Some(options.write_quorum).filter(|quorum| *quorum > 0)).await?;
        self.written.insert(key);
        Ok(OpSuccess { value_bytes: options.value_bytes as u64, ..OpSuccess::default() })
    }

    async fn get(&self, key: u64) -> Result<OpSuccess, ClientError> {
        let options = &self.options;
        // Check before sending, because a read need not see a concurrent write.
        let was_written = self.written.contains(key);
        let get = self.keyspace.get(format_key(key)).level(options.level);
        let value = get.read_quorum(Some(options.read_quorum).filter(|quorum| *quorum > 0)).await?;
        let bytes = value.as_ref().and_then(|value| value.bytes().ok());
        Ok(OpSuccess {
            value_bytes: bytes.map_or(0, |bytes| bytes.len() as u64),
            missing: was_written && value.is_none(),
            ..OpSuccess::default()
        })
    }
}

impl BenchTarget for RustClientTarget {
    type Client = RustClientWorker;

    fn new_client(&self, index: usize) -> RustClientWorker {
        RustClientWorker { target: self.clone(), rng: StdRng::seed_from_u64(index as u64) }
    }
}

/// A worker that has one request in flight.
pub(super) struct RustClientWorker {
    target: RustClientTarget,
    rng: StdRng,
}

impl BenchClient for RustClientWorker {
    async fn execute(&mut self, BenchOp { kind, key }: BenchOp) -> Result<OpSuccess, OpError> {
        let result = match kind {
            OpKind::Put => self.target.put(key, self.rng.random_range(0..MAX_VALUE_OFFSET)).await,
            OpKind::Get => self.target.get(key).await,
        };
        result.map_err(|error| OpError {
            kind: format!("{}, {}", error.code(), error.outcome().name()),
            message: error.to_string(),
        })
    }
}
