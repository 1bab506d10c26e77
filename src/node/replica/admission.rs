//! Admission control: limits client requests and defers background work under load.
//!
//! [`coterie_core::load::admission`] defines the policy, and this module measures the load. The
//! following kinds of background work must be admitted by this module before they start:
//!
//! * incoming hints and repairs
//! * non-blocking read repairs
//! * hint delivery
//! * copying data back after data loss
//! * scans for other nodes

use std::sync::Arc;
use std::time::Duration;

use coterie_core::load::admission::{NodeLoad, TrafficClass, Utilization, is_admitted_at_load};
use coterie_core::load::shares::UserId;
use coterie_proto::v1::Activity;

use crate::config::live::Live;
use crate::context::memory::MemoryBudget;
use crate::context::pacing::BackgroundPacer;
use crate::context::slots::{NoSlot, Slot, Slots};
use crate::replica::committer::Committer;

/// How often background work that was deferred because of high load checks the load again.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Decides, from the current load, whether client requests and background work may start.
pub(crate) struct AdmissionControl {
    pub(crate) committer: Arc<Committer>,
    /// The client requests in flight.
    pub(crate) requests: Slots,
    pub(crate) max_requests: Live<usize>,
    pub(crate) memory: Arc<MemoryBudget>,
    /// Slows down background work that has already been admitted, by scaling its configured rates.
    pub(crate) pacing: Arc<BackgroundPacer>,
}

impl AdmissionControl {
    /// Returns whether work of the traffic class `class` may start under the current load. If not,
    /// increments the metric for deferred work.
    pub(crate) fn may_start_work(&self, class: TrafficClass) -> bool {
        // Fast path: most calls are for client writes, which this check always admits. The number
        // of client requests is limited separately, by `admit_request`.
        let admitted =
            class == TrafficClass::Client || self.is_admitted(class, &self.current_load());
        if !admitted {
            self.deferred_work_counter(class).inc();
        }
        admitted
    }

    /// Waits until work of this class may start.
    pub(crate) async fn wait_until_admitted(&self, class: TrafficClass) {
        while !self.may_start_work(class) {
            let env = &self.committer.env;
            env.sleep_until(env.now() + POLL_INTERVAL).await;
        }
    }

    /// Admits a client request, unless `user` has used its share of `max_requests_in_flight`.
    ///
    /// The permit is held until the response is ready for the client. After that, the node may keep
    /// waiting for responses from slow replicas, but the number of such waits has a separate limit.
    pub(crate) fn admit_request(&self, user: UserId) -> Result<Slot, NoSlot> {
        self.requests.acquire(user, self.max_requests.get())
    }

    pub(crate) fn requests_in_flight(&self) -> usize {
        self.requests.used()
    }

    /// Returns a status entry that describes the current load and how often work of each traffic
    /// class has been deferred.
    pub(crate) fn activity_status(&self) -> Activity {
        let load = self.current_load();
        let deferred: Vec<String> = TrafficClass::ALL
            .into_iter()
            .map(|class| (class, self.deferred_work_counter(class).get()))
            .filter(|(_, count)| *count > 0)
            .map(|(class, count)| format!("{count} {}", class.name()))
            .collect();
        let state =
            if self.is_admitted(TrafficClass::AntiEntropy, &load) { "idle" } else { "throttled" };
        let throttle = self.pacing.peek_throttle_factor().map_or_else(
            || "no background copying".to_owned(),
            |throttle| {
                format!("background copying at {} % of the configured rates", throttle.percent())
            },
        );
        let deferred = if deferred.is_empty() { "none".to_owned() } else { deferred.join(", ") };
        let Utilization { used, max } = load.requests;
        let detail = format!(
            "load {} %, {used} of {max} requests in flight; {throttle}; deferred: {deferred}",
            load.percent()
        );
        Activity::new("admission", state, detail)
    }

    fn is_admitted(&self, class: TrafficClass, load: &NodeLoad) -> bool {
        is_admitted_at_load(class, load) && self.committer.write_pressure().admits(class)
    }

    fn current_load(&self) -> NodeLoad {
        let requests =
            Utilization { used: self.requests_in_flight(), max: self.max_requests.get() };
        let (wal_queue, memtables) = self.committer.write_load_utilization();
        NodeLoad { wal_queue, memtables, requests }
    }

    fn deferred_work_counter(
        &self,
        class: TrafficClass,
    ) -> prometheus_client::metrics::counter::Counter {
        let labels = [("class", class.name())];
        self.committer.metrics.background_tasks_deferred.get_or_create(&labels).clone()
    }
}
