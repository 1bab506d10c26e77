//! A client for etcd that hedges and fails over, as Coterie's client does.
//!
//! It sends requests to the members in turn, and avoids a member from the moment that a request to
//! it fails or is overdue. An overdue read or write is also sent to another member, but only to one
//! that responds in time. Hedging therefore adds no load to a cluster that is slow as a whole. Probes
//! run in the background, so that no measured request waits for one.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Result;
use coterie::cli::bench::OpKind;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::Status;

use crate::compare::cluster::grpc_channel;
use crate::compare::etcd::EtcdClient;
use crate::compare::target::random_value;

/// The lowest threshold that Coterie's client uses.
const OVERDUE_AFTER: Duration = Duration::from_millis(50);
/// The longest time between two hedges of a request. The time doubles with each hedge.
const MAX_HEDGE_DELAY: Duration = Duration::from_millis(200);
/// How often a member that is being avoided is probed. This is also the timeout of a probe.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// The backoff after each failed attempt of a request except the first.
const RETRY_BACKOFF: Duration = Duration::from_millis(10);

/// Its clones share their connections and their view of the members.
#[derive(Clone)]
pub(super) struct FailoverClient {
    members: Arc<[EtcdClient]>,
    routing: Arc<Mutex<Routing>>,
}

impl FailoverClient {
    pub(super) fn new(members: &[SocketAddr]) -> Result<FailoverClient> {
        let routing = Routing { next_probes: vec![None; members.len()], previous: 0 };
        let members = members.iter().map(|&member| grpc_channel(member).map(EtcdClient::new));
        let members = members.collect::<Result<Vec<EtcdClient>>>()?;
        Ok(FailoverClient { members: members.into(), routing: Arc::new(Mutex::new(routing)) })
    }

    /// Sends attempts until one succeeds. Returns `false` if it read a key that does not exist.
    pub(super) async fn execute(&self, kind: OpKind, key: String) -> bool {
        self.start_due_probe(&key);
        let mut attempts = JoinSet::new();
        let mut member = self.routing().choose();
        let mut hedge_delay = OVERDUE_AFTER;
        let mut has_failed = false;
        loop {
            attempts.spawn(self.clone().attempt(member, kind, key.clone()));
            member = loop {
                match timeout(hedge_delay, attempts.join_next()).await {
                    Ok(Some(Ok(Ok(is_found)))) => return is_found,
                    Ok(_) => {
                        if has_failed {
                            tokio::time::sleep(RETRY_BACKOFF).await;
                        }
                        has_failed = true;
                        break self.routing().choose();
                    }
                    Err(_) => {
                        let Some(other) = self.routing().choose_hedge(member) else { continue };
                        hedge_delay = MAX_HEDGE_DELAY.min(2 * hedge_delay);
                        break other;
                    }
                }
            };
        }
    }

    /// Reads `key` in the background from a member that is due for a probe, if there is one.
    fn start_due_probe(&self, key: &str) {
        let Some(member) = self.routing().take_due_probe(Instant::now()) else { return };
        let probe = self.clone().attempt(member, OpKind::Get, key.to_owned());
        tokio::spawn(timeout(PROBE_INTERVAL, probe));
    }

    /// Sends one attempt, and records whether the member responded successfully and in time.
    async fn attempt(self, member: usize, kind: OpKind, key: String) -> Result<bool, Status> {
        let mut client = self.members[member].clone();
        let call = async move {
            match kind {
                OpKind::Get => client.get(key).await,
                OpKind::Put => client.put(key, random_value()).await.map(|()| true),
            }
        };
        tokio::pin!(call);
        let timely = timeout(OVERDUE_AFTER, &mut call).await;
        self.routing().record(member, matches!(timely, Ok(Ok(_))), Instant::now());
        match timely {
            Ok(result) => result,
            Err(_) => call.await,
        }
    }

    fn routing(&self) -> MutexGuard<'_, Routing> {
        self.routing.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Chooses the member for each attempt.
struct Routing {
    /// For each member that is being avoided, when its next probe is due.
    next_probes: Vec<Option<Instant>>,
    /// The member that was chosen last.
    previous: usize,
}

impl Routing {
    /// Chooses a responsive member, or any member if there is none.
    fn choose(&mut self) -> usize {
        let responsive = self.find(|member| self.next_probes[member].is_none());
        self.previous = responsive.unwrap_or((self.previous + 1) % self.next_probes.len());
        self.previous
    }

    /// Returns a member that is due for a probe, and schedules its next probe.
    fn take_due_probe(&mut self, now: Instant) -> Option<usize> {
        let member = self.find(|member| self.next_probes[member].is_some_and(|due| due <= now))?;
        self.next_probes[member] = Some(now + PROBE_INTERVAL);
        Some(member)
    }

    /// Chooses a responsive member other than `overdue`.
    fn choose_hedge(&self, overdue: usize) -> Option<usize> {
        self.find(|member| member != overdue && self.next_probes[member].is_none())
    }

    /// Returns the next member in round-robin order that is eligible.
    fn find(&self, is_eligible: impl Fn(usize) -> bool) -> Option<usize> {
        let count = self.next_probes.len();
        (1..=count).map(|step| (self.previous + step) % count).find(|&member| is_eligible(member))
    }

    fn record(&mut self, member: usize, is_responsive: bool, now: Instant) {
        let probe = &mut self.next_probes[member];
        *probe = if is_responsive { None } else { probe.or(Some(now + PROBE_INTERVAL)) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unresponsive_member_receives_only_probes() {
        let now = Instant::now();
        let mut routing = Routing { next_probes: vec![None; 3], previous: 0 };
        routing.record(0, false, now);
        assert_eq!(routing.take_due_probe(now), None);
        let later = now + PROBE_INTERVAL;
        assert_eq!(routing.take_due_probe(later), Some(0));
        assert_eq!(routing.take_due_probe(later), None);
        assert_eq!([routing.choose(), routing.choose(), routing.choose()], [1, 2, 1]);
        assert_eq!(routing.choose_hedge(1), Some(2));
        routing.record(2, false, later);
        assert_eq!(routing.choose_hedge(1), None);
        routing.record(0, true, later);
        assert_eq!(routing.choose_hedge(1), Some(0));
    }
}
