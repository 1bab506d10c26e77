//! The operations of a workload, sent through `coterie_client::Client` or as unary gRPC calls.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coterie::cli::bench::{BenchClient, BenchMonitor, BenchOp, BenchTarget, OpError, OpSuccess};
use coterie_client::Keyspace;
use coterie_proto::v1::kv_client::KvClient;
use coterie_proto::v1::put_request::Data;
use coterie_proto::v1::{GetRequest, PutRequest};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tonic::Code;
use tonic::transport::Channel;

/// Number of distinct values. Each is a slice of one random buffer at a different offset.
const DISTINCT_VALUES: u64 = 1 << 20;

const OVERLOADED: &str = "overloaded";
const RETRY_AFTER: Duration = Duration::from_millis(20);

/// The operation that a workload performs.
#[derive(Clone, Copy, Debug)]
pub(crate) enum OperationKind {
    /// Writes each row once, in order of row number.
    PutEach,
    /// Overwrites randomly chosen rows.
    Put,
    /// Reads randomly chosen rows.
    Get,
    /// Deletes each even-numbered row once, which removes half of the rows.
    DeleteEach,
}

/// The state needed to issue one kind of operation against a node. Each concurrent caller holds a
/// clone.
#[derive(Clone)]
pub(crate) struct Workload {
    keyspace: Keyspace,
    /// If set, each put and get is a separate gRPC call on this client. Otherwise, operations go
    /// through `keyspace`, whose `coterie_client::Client` batches them.
    pub(crate) unary: Option<KvClient<Channel>>,
    operation: OperationKind,
    next_sequence: Arc<AtomicU64>,
    /// Handle for stopping the benchmark run early. The run is stopped at the first failed
    /// operation, because the failure may mean that the node has exited.
    pub(crate) monitor: Arc<BenchMonitor>,
    values: Bytes,
}

impl Workload {
    pub(crate) fn new(keyspace: Keyspace, operation: OperationKind, value_bytes: usize) -> Self {
        let mut values = vec![0; value_bytes + DISTINCT_VALUES as usize];
        StdRng::seed_from_u64(1).fill_bytes(&mut values);
        let (next_sequence, monitor) = Default::default();
        Workload { keyspace, unary: None, operation, next_sequence, monitor, values: values.into() }
    }

    /// Performs one operation. Returns `true` if it was a read that found no value.
    async fn send_once(&self, sequence: u64, random_key: u64) -> Result<bool, OpError> {
        let offset = (sequence * 7919 % DISTINCT_VALUES) as usize;
        let value =
            self.values.slice(offset..self.values.len() - DISTINCT_VALUES as usize + offset);
        if let Some(client) = self.unary.clone() {
            return call_unary(client, self.operation, key_for_row(random_key), value).await;
        }
        let result = match self.operation {
            OperationKind::PutEach => {
                self.keyspace.put(key_for_row(sequence), value).await.map(|_| false)
            }
            OperationKind::Put => {
                self.keyspace.put(key_for_row(random_key), value).await.map(|_| false)
            }
            OperationKind::Get => {
                self.keyspace.get(key_for_row(random_key)).await.map(|found| found.is_none())
            }
            OperationKind::DeleteEach => {
                self.keyspace.delete(key_for_row(2 * sequence)).await.map(|_| false)
            }
        };
        result.map_err(|error| OpError { kind: error.code().into(), message: error.to_string() })
    }
}

/// Performs a get or a put as a unary gRPC call.
async fn call_unary(
    mut client: KvClient<Channel>,
    operation: OperationKind,
    key: String,
    value: Bytes,
) -> Result<bool, OpError> {
    let data = Some(Data::ValueBytes(value));
    let result = match operation {
        OperationKind::Get => {
            client.get(GetRequest { key, ..GetRequest::default() }).await.map(drop)
        }
        _ => client.put(PutRequest { key, data, ..PutRequest::default() }).await.map(drop),
    };
    result.map(|()| false).map_err(|status| {
        let kind = if status.code() == Code::ResourceExhausted { OVERLOADED } else { "unary" };
        OpError { kind: kind.to_owned(), message: status.to_string() }
    })
}

/// Returns the key for a row number. The number is hashed so that keys are written in random order,
/// because sequential keys are an unrealistically easy case for a storage engine.
fn key_for_row(number: u64) -> String {
    format!("{:016x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

impl BenchTarget for Workload {
    type Client = Workload;

    fn new_client(&self, _: usize) -> Workload {
        self.clone()
    }
}

impl BenchClient for Workload {
    async fn execute(&mut self, step: BenchOp) -> Result<OpSuccess, OpError> {
        let sequence = self.next_sequence.fetch_add(1, Ordering::Relaxed);
        loop {
            match self.send_once(sequence, step.key).await {
                Ok(missing) => return Ok(OpSuccess { missing, ..OpSuccess::default() }),
                // Retry when the node is overloaded. If the storage engine cannot keep up, the
                // benchmark then reports higher latency instead of failing.
                Err(error) if error.kind == OVERLOADED => tokio::time::sleep(RETRY_AFTER).await,
                Err(error) => {
                    self.monitor.stop();
                    return Err(error);
                }
            }
        }
    }
}
