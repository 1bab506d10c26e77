//! Holds background work back while this node has much to do for clients.
//!
//! [`crate::protocol::admission`] decides which work is held back; this module knows the load.
//! Code that begins background work asks here first: the replica for hints and repairs that peers
//! send, the coordinator for repairs after its answers, hinted handoff before it sends, refilling,
//! and the listing of rows for other nodes.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use crate::config::live::Live;
use crate::node::context::pacing::Pacing;
use crate::node::context::status::Activity;
use crate::node::replica::committer::Committer;
use crate::node::replica::held_values::HeldValues;
use crate::protocol::admission::{Load, Share, admits};
use crate::protocol::kv::RequestError;
use crate::protocol::message::Class;

/// How soon work that waits asks again.
const PAUSE: Duration = Duration::from_millis(100);

pub(crate) struct Admission {
    pub(crate) committer: Arc<Committer>,
    /// Client requests that wait for this node's answer.
    pub(crate) requests: AtomicUsize,
    pub(crate) requests_max: Live<usize>,
    pub(crate) values: HeldValues,
    /// How fast work that was let in goes on.
    pub(crate) pacing: Arc<Pacing>,
}

/// The place of one client request, which is free again once this is dropped.
pub(crate) struct Permit<'a>(&'a AtomicUsize);

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

impl Admission {
    /// Whether work of a class may begin; counts it as held back if not.
    pub(crate) fn admits(&self, class: Class) -> bool {
        // Most of what asks is a client's write, which is always let in.
        let admitted = class == Class::Client || admits(class, &self.load());
        if !admitted {
            self.held_back(class).inc();
        }
        admitted
    }

    /// Resolves once work of a class may begin.
    pub(crate) async fn wait(&self, class: Class) {
        while !self.admits(class) {
            let env = &self.committer.env;
            env.sleep_until(env.now() + PAUSE).await;
        }
    }

    /// Lets a client's request in, unless as many as may be wait for their answers. It counts until
    /// the permit goes. That is when the client has its answer; what the request waits for then,
    /// from replicas that are late, is counted elsewhere.
    pub(crate) fn enter(&self) -> Result<Permit<'_>, RequestError> {
        let limit = "requests_in_flight_max";
        let max = self.requests_max.get();
        let one_more = |count: usize| (count < max).then(|| count + 1);
        match self.requests.fetch_update(Relaxed, Relaxed, one_more) {
            Ok(_) => Ok(Permit(&self.requests)),
            Err(_) => Err(RequestError::Overloaded { limit, max }),
        }
    }

    pub(crate) fn requests(&self) -> usize {
        self.requests.load(Relaxed)
    }

    pub(crate) fn activity(&self) -> Activity {
        let load = self.load();
        let held: Vec<String> = Class::ALL
            .into_iter()
            .map(|class| (class, self.held_back(class).get()))
            .filter(|(_, count)| *count > 0)
            .map(|(class, count)| format!("{count} {}", class.name()))
            .collect();
        let state = if admits(Class::AntiEntropy, &load) { "idle" } else { "throttled" };
        let pace = self.pacing.shown().map_or_else(
            || "no rows are copied".to_owned(),
            |pace| format!("rows are copied at {} % of their rates", pace.percent()),
        );
        let held = if held.is_empty() { "nothing".to_owned() } else { held.join(", ") };
        let Share { used, max } = load.requests;
        let detail = format!(
            "load {} %, {used} of {max} requests in flight; {pace}; held back: {held}",
            load.percent()
        );
        Activity { name: "admission", state, detail }
    }

    fn load(&self) -> Load {
        let requests = Share { used: self.requests(), max: self.requests_max.get() };
        let (log_queue, tables) = self.committer.fill();
        Load { log_queue, tables, requests }
    }

    fn held_back(&self, class: Class) -> prometheus_client::metrics::counter::Counter {
        let labels = [("class", class.name())];
        self.committer.metrics.background_held_back.get_or_create(&labels).clone()
    }
}
