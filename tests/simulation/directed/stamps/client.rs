//! A client that chooses stamps as the real ones do, over a network that delays and loses its
//! attempts. An attempt keeps running after the client has abandoned it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::kv::Operation;
use coterie_core::stamp::{Stamp, StampSource, Stamper};
use coterie_core::types::{Key, Moment, Timestamp};
use coterie_test_support::rng::SimRng;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::task::JoinHandle;

use super::Response;
use crate::cluster::SimCluster;
use crate::requests::{NodeClient, Outcome, ReadResponse, RequestError, RequestOptions};

const KEYSPACE: &str = "default";

/// The time after which another attempt starts, on the next node.
const HEDGE_DELAY: Duration = Duration::from_millis(150);

/// How long a client waits for the response to one attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

/// How the attempts of one request have ended.
enum Ending {
    Succeeded(Box<ReadResponse>),
    /// All attempts have ended, and no quorum read can return their stamp.
    Rejected(RequestError),
    /// The deadline has passed. The outcome is `Unknown` if an attempt may have been applied.
    TimedOut(Outcome),
}

pub(super) struct StampingClient {
    pub(super) cluster: Arc<SimCluster>,
    pub(super) rng: SimRng,
    pub(super) stamper: Stamper,
    /// The share of attempts that are delayed on their way, in thousandths.
    pub(super) delayed_per_mille: u64,
    /// How much the client's monotonic clock has missed, as in a suspended machine.
    pub(super) missed: Duration,
}

impl StampingClient {
    fn clock(&self) -> Duration {
        self.cluster.scheduler.now().since(Moment::default()) - self.missed
    }

    /// Returns the key's value, or `None` if the read fails.
    pub(super) async fn get(&mut self, key: &Key, deadline: Moment) -> Option<Option<Bytes>> {
        match self.send(key, Operation::Get { one: false }, None, deadline).await {
            Ending::Succeeded(reply) => Some(reply.value),
            Ending::Rejected(_) | Ending::TimedOut(_) => None,
        }
    }

    /// Sends a put or a delete. After an error other than `Unknown`, no quorum read can return it.
    pub(super) async fn write(
        &mut self,
        key: &Key,
        operation: Operation,
        deadline: Moment,
    ) -> Result<(), Outcome> {
        let name = key.as_bytes();
        while let Some(stamp) = self.choose_stamp(key, deadline).await {
            match self.send(key, operation.clone(), Some(stamp), deadline).await {
                Ending::Succeeded(reply) => {
                    let now = self.clock();
                    self.stamper.on_node_time(reply.receipt.node_time_ms, now);
                    self.stamper.on_success(KEYSPACE, name, stamp, now);
                    return Ok(());
                }
                Ending::Rejected(RequestError::Superseded) => {
                    self.stamper.on_superseded(KEYSPACE, name, self.clock());
                }
                Ending::Rejected(_) => self.stamper.on_invalid(),
                Ending::TimedOut(outcome) => {
                    if outcome == Outcome::Unknown {
                        self.stamper.on_abandoned(KEYSPACE, name, stamp);
                    }
                    return Err(outcome);
                }
            }
        }
        Err(Outcome::Failed)
    }

    async fn choose_stamp(&mut self, key: &Key, deadline: Moment) -> Option<Stamp> {
        let above = match self.stamper.choose(KEYSPACE, key.as_bytes(), self.clock()) {
            StampSource::Client(stamp) => return Some(stamp),
            StampSource::Node { above } => Timestamp(above),
            StampSource::Unavailable => unreachable!("the default keyspace offers stamps"),
        };
        let prepared = self.send(key, Operation::PrepareWrite { above }, None, deadline).await;
        let Ending::Succeeded(reply) = prepared else { return None };
        let stamp = reply.stamp.map(|stamp| *stamp);
        self.stamper.on_node_time(reply.receipt.node_time_ms, self.clock());
        self.stamper.on_prepared(KEYSPACE, stamp, self.clock());
        stamp
    }

    /// Sends a request to one node after another, without waiting for the earlier attempts.
    async fn send(
        &mut self,
        key: &Key,
        operation: Operation,
        stamp: Option<Stamp>,
        deadline: Moment,
    ) -> Ending {
        let scheduler = self.cluster.scheduler.clone();
        let mut machine = self.rng.random_index(self.cluster.spec.machines);
        let mut in_flight = FuturesUnordered::new();
        let mut next_attempt = scheduler.now();
        let mut is_in_doubt = false;
        let mut rejection = None;
        loop {
            if in_flight.is_empty()
                && !is_in_doubt
                && let Some(error) = rejection
            {
                return Ending::Rejected(error);
            }
            tokio::select! {
                biased;
                () = scheduler.sleep_until(deadline) => {
                    let may_exist = is_in_doubt || !in_flight.is_empty();
                    return Ending::TimedOut(if may_exist { Outcome::Unknown } else { Outcome::Failed });
                }
                Some(ended) = in_flight.next() => match Result::expect(ended, "no panic") {
                    Some(Ok(reply)) => return Ending::Succeeded(Box::new(reply)),
                    Some(Err(error @ (RequestError::Superseded | RequestError::InvalidStamp { .. }))) => {
                        rejection = Some(error);
                    }
                    Some(Err(error)) => is_in_doubt |= error.outcome() == Outcome::Unknown,
                    None => is_in_doubt = true,
                },
                () = scheduler.sleep_until(next_attempt), if rejection.is_none() || is_in_doubt => {
                    machine = (machine + 1) % self.cluster.spec.machines;
                    next_attempt = scheduler.now() + HEDGE_DELAY;
                    in_flight.push(self.start_attempt(machine, key.clone(), operation.clone(), stamp));
                }
            }
        }
    }

    /// Starts an attempt. Its result is `None` if the response is lost or late.
    fn start_attempt(
        &mut self,
        machine: usize,
        key: Key,
        operation: Operation,
        stamp: Option<Stamp>,
    ) -> JoinHandle<Option<Response>> {
        let cluster = self.cluster.clone();
        let max_delay_ms = match self.rng.chance(self.delayed_per_mille) {
            true => self.rng.pick(&[300, 3000, 10_000]),
            false => 2,
        };
        let delay = Duration::from_millis(self.rng.between(0, max_delay_ms));
        let is_response_lost = self.rng.chance(self.delayed_per_mille / 2);
        let is_connected = cluster.session(machine).is_some();
        tokio::spawn(async move {
            if !is_connected {
                return Some(Err(RequestError::not_serving("the connection was refused")));
            }
            let gives_up = cluster.scheduler.now() + ATTEMPT_TIMEOUT;
            cluster.scheduler.sleep(delay).await;
            // A frozen node reads the request when it continues.
            while cluster.machine(machine).is_paused() {
                cluster.scheduler.sleep(Duration::from_millis(50)).await;
            }
            let node = cluster.session(machine)?;
            let mut crashed = node.clone();
            let options = RequestOptions { stamp, ..RequestOptions::default() };
            let response = tokio::select! {
                biased;
                () = crashed.wait_for_crash() => return None,
                response = node.node.request(key, operation, options) => response,
            };
            (!is_response_lost && cluster.scheduler.now() < gives_up).then_some(response)
        })
    }
}
