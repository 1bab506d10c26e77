//! The Rust client, for a [register load](coterie_test_support::registers). The cluster tests also
//! use this module.

use std::time::Duration;

use coterie_client::{ClientBuilder, ClientError, Keyspace, Outcome};
use coterie_test_support::registers::{Failure, RegisterClient, Request};
use coterie_test_support::rng::SimRng;
use tokio::runtime::Runtime;

const CLIENTS: usize = 4;
/// An impatient caller cancels a write after a random time of up to this many microseconds.
const MAX_WAIT_US: u64 = 50_000;

/// Returns independent clients. Half of them have impatient callers, because a client abandons no
/// write by itself while only one node fails.
pub(crate) fn rust_clients(
    builder: impl Fn() -> ClientBuilder,
    rng: &SimRng,
) -> Vec<Box<dyn RegisterClient>> {
    let connect = |number: usize| -> Box<dyn RegisterClient> {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        Box::new(RustClient {
            keyspace: builder().connect().expect("a client").keyspace("default"),
            runtime: runtime.worker_threads(1).enable_all().build().expect("a runtime"),
            impatience: number.is_multiple_of(2).then(|| rng.fork(&format!("patience {number}"))),
            has_just_cancelled: false,
        })
    };
    (0..CLIENTS).map(connect).collect()
}

struct RustClient {
    keyspace: Keyspace,
    runtime: Runtime,
    impatience: Option<SimRng>,
    has_just_cancelled: bool,
}

impl RegisterClient for RustClient {
    fn call(&mut self, key: &str, request: &Request) -> Result<Option<String>, Failure> {
        let patience = match &mut self.impatience {
            Some(rng) if *request != Request::Get && !self.has_just_cancelled => {
                Duration::from_micros(rng.between(0, MAX_WAIT_US))
            }
            _ => Duration::MAX,
        };
        let call =
            async { tokio::time::timeout(patience, send(&self.keyspace, key, request)).await };
        let result = self.runtime.block_on(call);
        self.has_just_cancelled = result.is_err();
        result.map_err(|_| Failure::Cancelled)?.map_err(|error| match error.outcome() {
            Outcome::Unknown => Failure::Unknown(error.to_string()),
            Outcome::NotAttempted | Outcome::Failed => Failure::NoEffect(error.to_string()),
        })
    }
}

async fn send(
    keyspace: &Keyspace,
    key: &str,
    request: &Request,
) -> Result<Option<String>, ClientError> {
    match request {
        Request::Get => {
            let value = keyspace.get(key).await?;
            Ok(value.map(|value| String::from_utf8_lossy(&value.bytes).into_owned()))
        }
        Request::Put(value) => keyspace.put(key, value.clone()).await.map(|_| None),
        Request::Delete => keyspace.delete(key).await.map(|_| None),
    }
}
