//! Writes and checks numbered rows with incompressible values.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use coterie_proto::v1::{self, Level, get_response, put_request};
use coterie_test_support::harness::{GrpcClients, NodeProcess, WAIT_TIMEOUT};
use coterie_test_support::rng::SimRng;
use futures_util::{StreamExt, TryStreamExt, stream};
use tonic::{Code, Status};

const CONCURRENCY: usize = 16;
const REQUEST_INTERVAL: Duration = Duration::from_millis(50);

/// A client of one node. Each row exists in all of its keyspaces.
pub(super) struct Rows {
    grpc: GrpcClients,
    keyspaces: &'static [&'static str],
    value_bytes: usize,
    /// Selects the values that are written and expected.
    pub(super) version: u64,
    pub(super) read_level: Level,
}

impl Rows {
    pub(super) fn new(
        node: &NodeProcess,
        keyspaces: &'static [&'static str],
        value_bytes: usize,
    ) -> Rows {
        let grpc = node.grpc_clients();
        Rows { grpc, keyspaces, value_bytes, version: 0, read_level: Level::default() }
    }

    /// Fails as soon as one write is rejected for lack of space.
    pub(super) fn put(&self, rows: impl Iterator<Item = u64>) -> Result<(), String> {
        self.for_each(rows, async |keyspace, key| {
            let data = Some(put_request::Data::ValueBytes(self.value(&keyspace, &key).into()));
            let request = v1::PutRequest { keyspace, key, data, ..Default::default() };
            retry_unless_full(async || self.grpc.kv().put(request.clone()).await.map(drop)).await
        })
    }

    pub(super) fn delete(&self, rows: impl Iterator<Item = u64>) -> Result<(), String> {
        self.for_each(rows, async |keyspace, key| {
            let request = v1::DeleteRequest { keyspace, key, ..Default::default() };
            retry_unless_full(async || self.grpc.kv().delete(request.clone()).await.map(drop)).await
        })
    }

    /// Panics unless each row has the expected value at the first attempt.
    pub(super) fn verify(&self, rows: impl Iterator<Item = u64>) {
        self.try_verify(rows).expect("reads never fail");
    }

    /// Fails if a read fails, and panics if a row is missing or wrong.
    pub(super) fn try_verify(&self, rows: impl Iterator<Item = u64>) -> Result<(), String> {
        self.for_each(rows, async |keyspace, key| {
            let expected = get_response::Data::ValueBytes(self.value(&keyspace, &key).into());
            let level = self.read_level.into();
            let request = v1::GetRequest { keyspace, key, level, ..Default::default() };
            let data = match self.grpc.kv().get(request.clone()).await {
                Err(status) if status.code() == Code::NotFound => None,
                response => response?.into_inner().data,
            };
            assert!(data == Some(expected), "the row is missing or wrong: {request:?}");
            Ok(())
        })
    }

    fn value(&self, keyspace: &str, key: &str) -> Vec<u8> {
        SimRng::new(self.version).fork(keyspace).fork(key).random_bytes(self.value_bytes)
    }

    fn for_each(
        &self,
        rows: impl Iterator<Item = u64>,
        request: impl AsyncFn(String, String) -> Result<(), Status>,
    ) -> Result<(), String> {
        let request = &request;
        let keys = rows.flat_map(|row| self.keyspaces.iter().map(move |&keyspace| (keyspace, row)));
        let requests = stream::iter(keys).map(|(keyspace, row)| async move {
            // Reversing the bits scatters the keys. Ascending keys are the easiest case for an engine.
            let result = request(keyspace.to_owned(), format!("{:016x}", row.reverse_bits())).await;
            result.map_err(|status| format!("row {row} of {keyspace}: {}", status.message()))
        });
        self.grpc.block_on(requests.buffer_unordered(CONCURRENCY).try_collect())
    }
}

/// Retries a write that was slowed down until it failed, unless a full disk had a part in that.
async fn retry_unless_full(write: impl AsyncFn() -> Result<(), Status>) -> Result<(), Status> {
    let started = Instant::now();
    while let Err(status) = write().await {
        if status.message().contains("disk") && status.message().contains("full") {
            return Err(status);
        }
        assert!(started.elapsed() < 4 * WAIT_TIMEOUT, "a write keeps failing: {status:?}");
        println!("retrying a write: {}", status.message());
        tokio::time::sleep(REQUEST_INTERVAL).await;
    }
    Ok(())
}

/// Runs `work`, while another thread calls `request` with increasing numbers.
pub(super) fn with_background_requests(request: impl Fn(u64) + Send, work: impl FnOnce()) {
    std::thread::scope(|scope| {
        // Dropping the sender stops the thread, even if `work` panics.
        let (_running, stopped) = mpsc::channel::<()>();
        scope.spawn(move || {
            let is_due =
                || stopped.recv_timeout(REQUEST_INTERVAL) == Err(RecvTimeoutError::Timeout);
            (0..).take_while(|_| is_due()).for_each(request);
        });
        work();
    });
}
