//! Writes the batches of a fill.
//!
//! A batch needs only a write quorum, but waits for every owner that responds. Reads at any level
//! then find its rows, and the fill does not outrun its slowest owner. An owner that fails to store
//! a batch is skipped for a while, and gets the rows from hints and anti-entropy.

use std::time::Duration;

use coterie_core::kv::{Guarantee, QuorumSize, RequestError, RequestOptions};
use coterie_core::quorum::owners::ReplicaSet;
use coterie_core::types::{KeyspaceId, NodeId, WriteRows};

use super::WriteOrigin;
use crate::quorum::Coordinator;
use crate::quorum::rule::level_for_backups;
use crate::topology::AccessKind;

/// How long a batch waits for an owner that its quorum does not need. This outlasts a reconnection
/// or a brief overload.
const MAX_OWNER_WAIT: Duration = Duration::from_secs(3);

/// The delay before a batch is sent again because such an owner has rejected it.
const RESEND_DELAY: Duration = Duration::from_millis(500);

/// How long other batches do not wait for an owner that has missed one.
const SKIP_DURATION: Duration = Duration::from_secs(30);

impl Coordinator {
    /// Returns the options with which the keyspace `id` is filled.
    pub(crate) fn fill_options(&self, id: KeyspaceId) -> RequestOptions {
        let topology = self.ownership.topology.load();
        let level = topology.placement(id).and_then(|it| level_for_backups(it, AccessKind::Write));
        RequestOptions {
            keyspace: topology.state.keyspace(id).map(|keyspace| keyspace.name.as_str().into()),
            guarantee: Guarantee::for_quorum(level.map(QuorumSize::Level), Some(false)),
            ..RequestOptions::default()
        }
    }

    /// Writes the rows of one partition, which keep their versions. The quorum gets `timeout` to
    /// store them. After an error, some replicas may have the rows.
    pub(crate) async fn write_fill_batch(
        &self,
        rows: &WriteRows,
        timeout: Duration,
    ) -> Result<(), RequestError> {
        let env = &self.ownership.env;
        let skip_at = env.now() + MAX_OWNER_WAIT;
        let mut attempt_timeout = MAX_OWNER_WAIT;
        loop {
            match self.attempt_fill_batch(rows, attempt_timeout).await {
                Ok(missed) if missed.is_empty() => return Ok(()),
                Ok(_) if env.now() < skip_at => env.sleep_until(env.now() + RESEND_DELAY).await,
                Ok(missed) => {
                    let until = env.now() + SKIP_DURATION;
                    self.skipped_by_fills.lock().extend(missed.into_iter().map(|it| (it, until)));
                    return Ok(());
                }
                // The quorum itself is slow.
                Err(RequestError::Timeout { .. }) if attempt_timeout < timeout => {
                    attempt_timeout = timeout;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Sends a batch once. Returns the owners that it has waited for, but that have not stored it.
    async fn attempt_fill_batch(
        &self,
        rows: &WriteRows,
        timeout: Duration,
    ) -> Result<Vec<NodeId>, RequestError> {
        let keyspace = rows.first.keyspace;
        let options = self.fill_options(keyspace);
        let key_request = self.new_key_request(keyspace, &rows.first.key, &options, timeout);
        let topology = self.ownership.topology.load();
        let mut plan = self.plan_write(&topology, &key_request)?;
        let owners = plan.setup.primaries.clone();
        let awaited = {
            let mut skipped = self.skipped_by_fills.lock();
            skipped.retain(|_, until| key_request.started < *until);
            ReplicaSet::matching(&owners, |it| it.reachable && !skipped.contains_key(&it.node))
        };
        plan.setup.awaited = awaited;
        // A newer version is that of the preferred source, or of a client after the swap.
        plan.setup.is_version_fetched = true;
        let attempt =
            self.start_attempt(&topology, plan, &key_request, rows.clone(), WriteOrigin::Fill);
        let (success, _) =
            attempt.await.map_err(|(error, _)| self.record_error(error, key_request.started))?;
        let awaited = awaited.positions().map(|at| owners[at].node);
        Ok(awaited.filter(|node| !success.acknowledged.contains(node)).collect())
    }
}
