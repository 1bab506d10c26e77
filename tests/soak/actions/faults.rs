//! Faults that affect one node or its region for a while. None of them may lose a write.

use std::time::Duration;

use anyhow::{Result, ensure};
use coterie_test_support::rng::SimRng;

use crate::access::REGIONS;
use crate::cluster::SoakCluster;
use crate::machine::Machine;

/// A node exits once its engine has stalled for a minute, so faults are shorter.
const DURATIONS_IN_SECONDS: [u64; 4] = [2, 6, 12, 30];
/// The time after which the status must report any fault.
const DETECTION_TIME: Duration = Duration::from_secs(30);
/// Free space between half and all of the default `--disk-reserve`, and below half of it.
const FREE_BYTES: [u64; 2] = [144 << 20, 96 << 20];
/// How often a fault that follows the node's state is adjusted.
const ADJUSTMENT_INTERVAL: Duration = Duration::from_secs(1);

/// Injects a fault, waits, and heals it.
pub(crate) type Fault = fn(&mut Incident) -> Result<()>;

/// One occurrence of a fault.
pub(crate) struct Incident<'a> {
    cluster: &'a SoakCluster,
    victim: &'a Machine,
    rng: SimRng,
    /// False if a procedure runs concurrently, which may take the victim out of the cluster.
    is_alone: bool,
}

/// Runs `fault` on a random node, which may be one that is joining or leaving.
pub(crate) fn inject(
    cluster: &SoakCluster,
    fault: Fault,
    mut rng: SimRng,
    is_alone: bool,
) -> Result<()> {
    loop {
        let victim = rng.pick(&cluster.running());
        let _claim = victim.claim();
        if victim.pid().is_some() {
            cluster.timeline.record_disturbance(format_args!("the fault affects {}", victim.name));
            return fault(&mut Incident { cluster, victim, rng, is_alone });
        }
    }
}

impl Incident<'_> {
    /// Lets the fault last. If it lasts long enough, no other node may still report OK.
    fn wait(&mut self) -> Result<()> {
        self.wait_and_adjust(|| Ok(()))
    }

    /// Like [`Self::wait`], but calls `adjust` at the start and then regularly.
    fn wait_and_adjust(&mut self, mut adjust: impl FnMut() -> Result<()>) -> Result<()> {
        let duration = Duration::from_secs(self.rng.pick(&DURATIONS_IN_SECONDS));
        let end = self.cluster.timeline.now() + duration;
        while self.cluster.timeline.now() < end {
            adjust()?;
            self.cluster.timeline.sleep(ADJUSTMENT_INTERVAL)?;
        }
        if self.is_alone && duration >= DETECTION_TIME {
            for node in self.cluster.running().iter().filter(|node| node.name != self.victim.name) {
                let is_reported = self.cluster.check_ok(node, &[]).is_err();
                ensure!(is_reported, "{} still reports OK after {duration:?}", node.name);
            }
        }
        Ok(())
    }

    fn break_disk(&mut self, fault: &str, argument: &str) -> Result<()> {
        self.victim.disk.inject_fault(fault, argument);
        self.wait()?;
        self.victim.disk.clear_fault(fault);
        Ok(())
    }
}

pub(super) fn kill(incident: &mut Incident) -> Result<()> {
    incident.victim.kill()?;
    incident.wait()?;
    incident.victim.start();
    Ok(())
}

pub(super) fn pause(incident: &mut Incident) -> Result<()> {
    incident.victim.send_signal("STOP");
    incident.wait()?;
    incident.victim.send_signal("CONT");
    Ok(())
}

/// Cuts a region off from the others. Clients still reach both sides.
pub(super) fn partition(incident: &mut Incident) -> Result<()> {
    incident.cluster.network.cut_off(incident.victim.region);
    incident.wait()?;
    incident.cluster.network.reconnect(incident.victim.region);
    Ok(())
}

pub(super) fn cut_link(incident: &mut Incident) -> Result<()> {
    let regions = [incident.victim.region, (incident.victim.region + 1) % REGIONS.len() as u8];
    incident.cluster.network.set_link_cut(regions, true);
    incident.wait()?;
    incident.cluster.network.set_link_cut(regions, false);
    Ok(())
}

/// Fills the disk, like another process that also takes all the space that the node gives up.
pub(super) fn full_disk(incident: &mut Incident) -> Result<()> {
    let victim = incident.victim;
    let nominal = incident.rng.pick(&FREE_BYTES);
    // Reusable space in sled's file replaces up to three quarters of the reserve.
    let free = nominal.saturating_sub(reusable_bytes(incident).unwrap_or(0)).max(nominal / 3);
    let mut size = u64::MAX;
    incident.wait_and_adjust(|| {
        size = size.min(victim.disk_bytes()? + free);
        victim.disk.inject_fault("size", &size.to_string());
        Ok(())
    })?;
    victim.disk.clear_fault("size");
    Ok(())
}

/// Returns the reusable space in the victim's engine, or `None` if the node does not respond.
fn reusable_bytes(incident: &Incident) -> Option<u64> {
    let metrics = incident.cluster.request(incident.victim, "GET", "/metrics").ok()?;
    let value = metrics.lines().find_map(|it| it.strip_prefix("coterie_engine_reusable_bytes "))?;
    value.parse::<f64>().ok().map(|bytes| bytes as u64)
}

pub(super) fn stalled_disk(incident: &mut Incident) -> Result<()> {
    incident.break_disk("stall", "on")
}

/// Fails the syncs of the WAL. The node must restart itself.
pub(super) fn failed_disk(incident: &mut Incident) -> Result<()> {
    if incident.is_alone {
        incident.cluster.wait_ready(incident.victim)?;
        return incident.break_disk("eio", "sync wal/");
    }
    // A procedure may just have started the node, which would then exit, as it should.
    if incident.cluster.request(incident.victim, "GET", "/readyz").is_ok() {
        incident.break_disk("eio", "sync wal/")?;
    }
    Ok(())
}
