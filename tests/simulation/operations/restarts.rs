//! The operator's stops and restarts, which test what the health signals promise.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coterie_node::service::Node;

use super::Operator;
use crate::invariants::permitted_stop_keeps_keyspaces_writable::{
    check_after_stop, check_stop, keyspace_names, probe_despite_fault,
};
use crate::invariants::readiness_is_accurate::{
    MAX_LAG, check_isolated_start, check_start, commit_indexes,
};
use crate::run::HEAL_TIMEOUT;

/// The longest time that it takes to stop a node and to check the keyspaces.
const STOP_PROBE_DURATION: Duration = Duration::from_secs(20);

/// The time within which all nodes notice a fault.
const DETECTION_TIME: Duration = Duration::from_secs(6);

impl Operator {
    /// Makes a node miss some writes, and then stops a node as soon as that is permitted.
    pub(super) async fn stop_if_permitted(&self) {
        self.with_downtime(self.rewrite()).await;
        let machine = self.pick(&self.members());
        if !(self.chance(500) && self.stop_during_partial_fault(machine).await) {
            self.until(async || {
                self.await_period_without_faults(STOP_PROBE_DURATION).await;
                let is_stopped = self.try_stop(machine, &[]).await;
                is_stopped.then_some(()).ok_or(format!("n{machine} may not stop"))
            })
            .await;
        }
        self.start(machine).await;
    }

    /// Tries to stop a node while two others cannot reach each other, or while another one receives
    /// no Raft messages. All nodes still respond to the check. Returns whether the node has stopped.
    async fn stop_during_partial_fault(&self, machine: usize) -> bool {
        self.await_period_without_faults(HEAL_TIMEOUT).await;
        let mut others = self.members();
        others.retain(|other| *other != machine);
        let count = self.pick(&[1, 2]);
        let impaired: Vec<usize> =
            (0..count).map(|_| others.swap_remove(self.random_index(others.len()))).collect();
        let network = &self.cluster.network;
        let set_active = |is_active| match impaired[..] {
            [a, b] => {
                network.set_link_blocked(a, b, is_active);
                network.set_link_blocked(b, a, is_active);
            }
            _ => network.set_raft_blocked(impaired[0], is_active),
        };
        self.cluster.log(format_args!("operator: impairs {impaired:?}"));
        set_active(true);
        self.rewrite().await;
        self.cluster.scheduler.sleep(DETECTION_TIME).await;
        let is_stopped = self.try_stop(machine, &impaired).await;
        set_active(false);
        is_stopped
    }

    /// Stops a node if that is permitted, and checks that it was safe.
    async fn try_stop(&self, machine: usize, impaired: &[usize]) -> bool {
        let probe = probe_despite_fault(&self.cluster, machine, impaired).await;
        self.report(probe.violations);
        probe.stopped
    }

    /// Restarts every node as the guide describes.
    pub(super) async fn restart_all_nodes(&self) {
        for machine in self.members() {
            let check = self.until(async || {
                let check = check_stop(&self.cluster, machine).await.ok_or("the node is down")?;
                if check.safe { Ok(check) } else { Err(format!("n{machine}: {}", check.reason)) }
            });
            let exempt = keyspace_names(&check.await.outages);
            let is_checked = self.have_faults_ended(DETECTION_TIME);
            self.cluster.call(machine, async |node: &Node| node.draining.drain().await).await;
            self.stop(machine);
            if is_checked {
                self.report(check_after_stop(&self.cluster, machine, &exempt, &[]).await);
            }
            self.cluster.scheduler.sleep(Duration::from_millis(self.pick(&[100, 3000]))).await;
            self.start(machine).await;
            self.until(async || {
                let session = self.cluster.session(machine).ok_or("the node is down")?;
                let serving = session.node.cluster.readiness();
                serving.ready.then_some(()).ok_or(format!("n{machine}: {}", serving.reason))
            })
            .await;
        }
    }

    /// Restarts a node that has missed writes, and checks when it becomes ready. Sometimes the node,
    /// or its region, is cut off.
    pub(super) async fn restart_behind(&self) {
        self.await_period_without_faults(HEAL_TIMEOUT).await;
        self.await_stability().await;
        let machine = self.pick(&self.members());
        self.stop(machine);
        for _ in 0..self.pick(&[1, 4, 8]) {
            self.rewrite().await;
        }
        let mut committed = commit_indexes(&self.cluster).await;
        let mut cut_off = BTreeSet::new();
        if self.chance(400) {
            committed = BTreeMap::new();
            cut_off = match self.cluster.region_of(machine) {
                "" => BTreeSet::from([machine]),
                region => self.cluster.machines_in(region),
            };
        }
        self.cluster.log(format_args!("operator: cuts off {cut_off:?}"));
        self.cluster.network.set_partitioned(&cut_off, true);
        self.cluster.scheduler.sleep(MAX_LAG).await;
        // A long round trip slows the catch-up, as a large amount of data would.
        self.delay_messages_to(machine, Duration::from_millis(self.pick(&[0, 250])));
        self.start(machine).await;
        if !cut_off.is_empty() {
            self.report(check_isolated_start(&self.cluster, machine).await);
        }
        self.report(check_start(&self.cluster, machine, &committed).await);
        self.delay_messages_to(machine, Duration::ZERO);
        self.cluster.network.set_partitioned(&cut_off, false);
    }

    fn delay_messages_to(&self, machine: usize, delay: Duration) {
        for from in 0..self.cluster.spec.machines {
            self.cluster.network.set_link_delay(from, machine, delay);
        }
    }
}
