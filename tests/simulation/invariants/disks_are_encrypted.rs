//! A node with encryption at rest has no plaintext value on its disks, even if it originally ran
//! without encryption.
//!
//! This holds because values are encrypted before they are written, and data that was written
//! before the encryption key was configured is rewritten or deleted.

use coterie_node::service::Node;

use super::Violation;
use crate::cluster::SimCluster;
use crate::run::{HEAL_TIMEOUT, wait_until};

pub(crate) const NAME: &str = "disks_are_encrypted";

/// The suffix of every value that the clients write. It is long enough never to occur in ciphertext
/// by chance.
pub(crate) const PLAINTEXT_MARKER: &str = " is a secret";

/// Waits for re-encryption to finish, and then searches the disks for plaintext.
pub(crate) async fn check(cluster: &SimCluster) -> Vec<Violation> {
    let progress = |node: &Node| {
        let activities = node.reports.status().activities;
        activities
            .into_iter()
            .find(|activity| activity.name == "encryption at rest")
            .map_or_else(String::new, |activity| activity.state)
    };
    let is_busy = || {
        // A leaving node may be removed only now. It then stops all work, including re-encryption,
        // and a real process would exit.
        cluster.stop_departed_nodes();
        cluster.running_nodes().iter().any(|node| progress(node) == "busy")
    };
    wait_until(cluster, HEAL_TIMEOUT, || !is_busy()).await;
    let has_plaintext = |machine: &usize| {
        let engine_has_plaintext =
            || format!("{:?}", cluster.engine_disk(*machine)).contains(PLAINTEXT_MARKER);
        let state = cluster.session(*machine).map(|session| progress(&session.node));
        match state.as_deref().unwrap_or_default() {
            "idle" => {
                cluster.disk(*machine).contains_text(PLAINTEXT_MARKER) || engine_has_plaintext()
            }
            state => state == "busy",
        }
    };
    let to_violation = |machine| {
        let activities =
            cluster.session(machine).map(|session| session.node.reports.status().activities);
        let mut activities = activities.into_iter().flatten();
        let status_detail = activities
            .find(|activity| activity.name == "encryption at rest")
            .map(|activity| activity.detail);
        let detail = format!(
            "n{machine} has plaintext on disk; its status is: {}",
            status_detail.unwrap_or_default()
        );
        Violation { invariant: NAME, detail }
    };
    cluster.running_machines().into_iter().filter(has_plaintext).map(to_violation).collect()
}
