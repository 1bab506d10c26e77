//! The operations of a load, by `coterie::Client`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use coterie::cli::bench::{Caller, Done, Failed, Step, Target};
use coterie::client::{ClientError, Keyspace};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

/// Values are cut from random bytes at so many places.
const VALUE_VARIETY: u64 = 1 << 20;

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
    work: Work,
    begun: Arc<AtomicU64>,
    values: Bytes,
}

impl Load {
    pub(crate) fn new(keyspace: Keyspace, work: Work, value_bytes: usize) -> Self {
        let mut values = vec![0; value_bytes + VALUE_VARIETY as usize];
        StdRng::seed_from_u64(1).fill_bytes(&mut values);
        Load { keyspace, work, begun: Arc::default(), values: values.into() }
    }

    /// Does an operation, and tells whether it has found no value.
    async fn operate(&self, chosen: u64) -> Result<bool, ClientError> {
        let turn = self.begun.fetch_add(1, Ordering::Relaxed);
        let from = (turn * 7919 % VALUE_VARIETY) as usize;
        let value = self.values.slice(from..self.values.len() - VALUE_VARIETY as usize + from);
        match self.work {
            Work::PutEach => self.keyspace.put(key(turn), value).await.map(|_| false),
            Work::Put => self.keyspace.put(key(chosen), value).await.map(|_| false),
            Work::Get => self.keyspace.get(key(chosen)).await.map(|found| found.is_none()),
            Work::DeleteEach => self.keyspace.delete(key(2 * turn)).await.map(|_| false),
        }
    }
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
        match self.operate(step.key).await {
            Ok(missing) => Ok(Done { missing, ..Done::default() }),
            Err(error) => {
                Err(Failed { kind: format!("{:?}", error.outcome()), message: error.to_string() })
            }
        }
    }
}
