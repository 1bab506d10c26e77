//! The client load during the steps: one gRPC call per operation, without retries.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Result;
use coterie::cli::bench::report::BenchReport;
use coterie::cli::bench::{
    self, BenchClient, BenchMonitor, BenchOp, BenchPlan, BenchTarget, OpError, OpKind, OpSuccess,
    StopCondition,
};
use coterie_proto::v1;
use tokio::sync::Mutex;
use tonic::Status;

use crate::compare::cluster::grpc_channel;
use crate::compare::kv::KvClient;
use crate::size::rows::{row_key, row_value};

pub(super) const VALUE_BYTES: usize = 1000;
const READ_RATIO: f64 = 0.8;
const CALLERS: usize = 63;

/// Reads and checks the loaded rows with even numbers, which are never deleted, and writes new rows.
#[derive(Clone)]
pub(super) struct ClientLoad {
    client: KvClient,
    loaded_rows: u64,
    next_row: Arc<AtomicU64>,
    acknowledged: Arc<Mutex<Vec<u64>>>,
}

impl ClientLoad {
    pub(super) fn new(node: SocketAddr, loaded_rows: u64) -> Result<ClientLoad> {
        Ok(ClientLoad {
            client: KvClient::new(grpc_channel(node)?),
            loaded_rows,
            next_row: Arc::new(AtomicU64::new(loaded_rows)),
            acknowledged: Arc::default(),
        })
    }

    /// Runs until `monitor` is stopped, at a fixed `rate` or else as fast as possible.
    pub(super) async fn run(&self, rate: Option<f64>, monitor: &Arc<BenchMonitor>) -> BenchReport {
        let plan = BenchPlan {
            read_ratio: READ_RATIO,
            keys: self.loaded_rows / 2,
            skew: None,
            rate,
            concurrency: CALLERS,
            stop: StopCondition::Operations(u64::MAX),
            warmup: Duration::ZERO,
            preload: false,
            // With a fixed seed, each step would find the keys of the previous one in the caches.
            seed: rand::random(),
        };
        bench::run(&plan, self, monitor).await
    }

    /// Returns the rows whose writes have been acknowledged so far.
    pub(super) async fn acknowledged_rows(&self) -> Vec<u64> {
        self.acknowledged.lock().await.clone()
    }

    /// Returns whether the row has the correct value.
    async fn check_row(&mut self, row: u64) -> Result<bool, Status> {
        let request = v1::GetRequest { key: row_key(row), ..Default::default() };
        Ok(self
            .client
            .get(request)
            .await?
            .is_some_and(|value| value == row_value(row, VALUE_BYTES)))
    }

    async fn write_new_row(&mut self) -> Result<(), Status> {
        let row = self.next_row.fetch_add(1, Ordering::Relaxed);
        let data = Some(v1::put_request::Data::ValueBytes(row_value(row, VALUE_BYTES).into()));
        self.client.put(v1::PutRequest { key: row_key(row), data, ..Default::default() }).await?;
        self.acknowledged.lock().await.push(row);
        Ok(())
    }
}

impl BenchTarget for ClientLoad {
    type Client = ClientLoad;

    fn new_client(&self, _: usize) -> ClientLoad {
        self.clone()
    }
}

impl BenchClient for ClientLoad {
    async fn execute(&mut self, operation: BenchOp) -> Result<OpSuccess, OpError> {
        let result = match operation.kind {
            OpKind::Get => self.check_row(2 * operation.key).await,
            OpKind::Put => self.write_new_row().await.map(|()| true),
        };
        match result {
            Ok(is_correct) => Ok(OpSuccess { missing: !is_correct, ..OpSuccess::default() }),
            Err(status) => Err(OpError {
                kind: format!("{:?}", status.code()),
                message: status.message().to_owned(),
            }),
        }
    }
}
