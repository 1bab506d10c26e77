//! The operations of a load, by `coterie::Client` or by plain gRPC calls.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coterie::cli::bench::{Caller, Done, Failed, Monitor, Step, Target};
use coterie::client::Keyspace;
use coterie::proto::v1::kv_client::KvClient;
use coterie::proto::v1::put_request::Data;
use coterie::proto::v1::{GetRequest, PutRequest};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tonic::Code;
use tonic::transport::Channel;

/// Values are cut from random bytes at so many places.
const VALUE_VARIETY: u64 = 1 << 20;

const OVERLOADED: &str = "overloaded";
const RETRY_AFTER: Duration = Duration::from_millis(20);

/// The one kind of operation that a load does.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Work {
    /// Puts each row once.
    PutEach,
    Put,
    Get,
    /// Deletes every second row.
    DeleteEach,
}

/// A load, and each of its callers.
#[derive(Clone)]
pub(crate) struct Load {
    keyspace: Keyspace,
    /// Has each put and get be a call of its own. Without it, many share a message.
    pub(crate) unary: Option<KvClient<Channel>>,
    work: Work,
    begun: Arc<AtomicU64>,
    /// Stopped at the first failure, as the node may have ended.
    pub(crate) monitor: Arc<Monitor>,
    values: Bytes,
}

impl Load {
    pub(crate) fn new(keyspace: Keyspace, work: Work, value_bytes: usize) -> Self {
        let mut values = vec![0; value_bytes + VALUE_VARIETY as usize];
        StdRng::seed_from_u64(1).fill_bytes(&mut values);
        let (begun, monitor) = Default::default();
        Load { keyspace, unary: None, work, begun, monitor, values: values.into() }
    }

    /// Does an operation, and tells whether it has found no value.
    async fn operate(&self, turn: u64, chosen: u64) -> Result<bool, Failed> {
        let from = (turn * 7919 % VALUE_VARIETY) as usize;
        let value = self.values.slice(from..self.values.len() - VALUE_VARIETY as usize + from);
        if let Some(client) = self.unary.clone() {
            return unary(client, self.work, key(chosen), value).await;
        }
        let done = match self.work {
            Work::PutEach => self.keyspace.put(key(turn), value).await.map(|_| false),
            Work::Put => self.keyspace.put(key(chosen), value).await.map(|_| false),
            Work::Get => self.keyspace.get(key(chosen)).await.map(|found| found.is_none()),
            Work::DeleteEach => self.keyspace.delete(key(2 * turn)).await.map(|_| false),
        };
        done.map_err(|error| Failed { kind: error.code().into(), message: error.to_string() })
    }
}

/// Gets or puts by a call of its own.
async fn unary(
    mut client: KvClient<Channel>,
    work: Work,
    key: String,
    value: Bytes,
) -> Result<bool, Failed> {
    let data = Some(Data::ValueBytes(value));
    let done = match work {
        Work::Get => client.get(GetRequest { key, ..GetRequest::default() }).await.map(drop),
        _ => client.put(PutRequest { key, data, ..PutRequest::default() }).await.map(drop),
    };
    done.map(|()| false).map_err(|status| {
        let kind = if status.code() == Code::ResourceExhausted { OVERLOADED } else { "unary" };
        Failed { kind: kind.to_owned(), message: status.to_string() }
    })
}

/// Keys do not come in their order, which would spare an engine most of its work.
fn key(number: u64) -> String {
    format!("{:016x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

impl Target for Load {
    type Caller = Load;

    fn caller(&self, _: usize) -> Load {
        self.clone()
    }
}

impl Caller for Load {
    async fn call(&mut self, step: Step) -> Result<Done, Failed> {
        let turn = self.begun.fetch_add(1, Ordering::Relaxed);
        loop {
            match self.operate(turn, step.key).await {
                Ok(missing) => return Ok(Done { missing, ..Done::default() }),
                // An engine that falls behind is to show as latency.
                Err(error) if error.kind == OVERLOADED => tokio::time::sleep(RETRY_AFTER).await,
                Err(error) => {
                    self.monitor.stop();
                    return Err(error);
                }
            }
        }
    }
}
