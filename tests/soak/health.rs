//! The health invariant: if the status claims that the cluster survives the loss of a node, it does.
//!
//! The probe acts on the first such claim after an action, when it is most likely to be premature.

use std::time::Duration;

use anyhow::{Result, ensure};

use crate::machine::Machine;
use crate::operator::Operator;
use crate::workloads::KEYSPACES;

/// The time for failure detection and elections, with a margin for a busy machine.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(30);
/// Enough keys to reach most partitions and shards.
const KEYS_PER_KEYSPACE: usize = 4;

/// Kills a node as soon as the status permits it. Every keyspace must then serve requests at its
/// default level, through every other node that was ready.
pub(crate) fn probe(operator: &mut Operator) -> Result<()> {
    let cluster = operator.cluster;
    let victim = operator.pick_member();
    let viewer = operator.pick_member();
    operator.wait_for("the cluster claims to survive the loss of a node", || {
        let overview = cluster.get_json(viewer, "/v1/admin/overview")?;
        let is_tolerant = overview["fault_tolerance"]["node_count"].as_u64() >= Some(1);
        ensure!(overview["health"] == "ok" || is_tolerant, "{}", overview["findings"]);
        Ok(())
    })?;
    let mut ready: Vec<&Machine> = operator.members.clone();
    ready
        .retain(|node| node.name != victim.name && cluster.request(node, "GET", "/readyz").is_ok());
    ensure!(!ready.is_empty(), "{} may fail, but no other node is ready", victim.name);
    victim.kill()?;
    let claim = format!("keys are writable without {}, as {} claimed", victim.name, viewer.name);
    for node in ready {
        for (keyspace, _) in KEYSPACES {
            for key in 0..KEYS_PER_KEYSPACE {
                // A delete is a write in every kind of keyspace, and leaves no key for the workloads.
                let path = format!("/v1/kv/{keyspace}/health-probe-{}-{key}", node.name);
                let write = || cluster.request(node, "DELETE", &path);
                cluster.timeline.wait_for(&claim, FAILOVER_TIMEOUT, write)?;
            }
        }
    }
    victim.start();
    Ok(())
}
