//! The client of the system group: proposes metadata changes and reads the committed system state.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use coterie_core::cluster::system::{
    SystemCommand, SystemRejection, SystemReply, SystemRequest, SystemState,
};
use coterie_core::kv::RequestError;
use coterie_core::load::shares::UserId;
use coterie_core::message::{GroupRequest, GroupResponse};
use coterie_core::types::consistency::Consistency;
use coterie_core::types::{GroupId, KeyspaceId};
use futures_util::future::BoxFuture;
use tokio::sync::{Mutex, Semaphore};

use crate::machine::state::SystemStateMachine;
use crate::raft::client::GroupClient;
use crate::raft::client::retry::RetryState;

/// Timeout for a proposal to the system group.
pub(crate) const SYSTEM_PROPOSAL_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for reading the system state. Without a timeout, a read would hang for as long as the
/// system group has no majority.
pub(crate) const SYSTEM_READ_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of callers that wait for a read of the system state.
const MAX_WAITING_READERS: usize = 1024;

/// A client that reads the system state (the cluster metadata) and proposes commands to the Raft
/// group that replicates it.
pub(crate) struct SystemClient {
    client: Arc<GroupClient>,
    waiting: Semaphore,
    /// The number of reads that have started.
    reads_started: AtomicU64,
    last: Mutex<SharedSystemStateRead>,
}

/// The result of the most recent linearizable read of the system state, cached so that concurrent
/// callers can share it.
///
/// Only one read runs at a time. A caller that arrives during a read cannot use its result, which
/// may predate the call. All such callers wait for the next read and share its result.
#[derive(Default)]
struct SharedSystemStateRead {
    /// The sequence number of this read.
    number: u64,
    state: Option<Arc<SystemState>>,
}

impl SystemClient {
    pub(crate) fn new(client: Arc<GroupClient>) -> SystemClient {
        let waiting = Semaphore::new(MAX_WAITING_READERS);
        let reads_started = AtomicU64::new(0);
        SystemClient { client, waiting, reads_started, last: Mutex::default() }
    }

    /// Reads the system state linearizably, regardless of what this node has applied. Returns
    /// `None` on a timeout or if too many callers are waiting.
    pub(crate) fn read_committed_state(&self) -> BoxFuture<'_, Option<Arc<SystemState>>> {
        Box::pin(async move {
            let _permit = self.waiting.try_acquire().ok()?;
            let reads_started = self.reads_started.load(Ordering::SeqCst);
            let mut last = self.last.lock().await;
            // Start a new read only if the last one started before this call. A read that started after
            // this call is fresh enough, so its result is reused.
            if last.number <= reads_started {
                let number = self.reads_started.fetch_add(1, Ordering::SeqCst) + 1;
                let state = self.read_linearizable().await.map(Arc::new);
                *last = SharedSystemStateRead { number, state };
            }
            last.state.clone()
        })
    }

    async fn read_linearizable(&self) -> Option<SystemState> {
        let keyspace = KeyspaceId::GROUP;
        let key = SystemStateMachine::system_state_key();
        let consistency = Consistency::Linearizable;
        let user = UserId::ANONYMOUS;
        let group_request = || GroupRequest::Read { keyspace, key: key.clone(), consistency, user };
        // The read may need a redirect, a message to the leader, and two heartbeat rounds.
        let network_delay = 4 * self.client.topology.distances().max_round_trip();
        let deadline = self.client.env.now() + SYSTEM_READ_TIMEOUT + network_delay;
        let result = self.client.send(GroupId::SYSTEM, &group_request, deadline, true).await;
        let GroupResponse::Read { record, .. } = result.ok()? else { return None };
        SystemStateMachine::decode_system_state(record.as_ref()).ok()?
    }

    /// Proposes a command and waits for its result. Retries are deduplicated by request ID.
    ///
    /// # Errors
    /// [`RequestError::Rejected`], [`RequestError::Invalid`] or [`RequestError::UnknownKeyspace`]
    /// if the system group rejects the command. Other errors explain why it could not be committed.
    pub(crate) async fn propose(
        &self,
        command: SystemCommand,
        timeout: Duration,
    ) -> Result<SystemReply, RequestError> {
        let outcome = self.commit(command, timeout).await?;
        outcome.map_err(|rejection| to_request_error(rejection, &self.client.topology.load().state))
    }

    /// Like [`Self::propose`], but returns the system group's rejection instead of converting it.
    ///
    /// # Errors
    /// Fails if the command could not be committed.
    pub(crate) fn commit(
        &self,
        command: SystemCommand,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Result<SystemReply, SystemRejection>, RequestError>> {
        Box::pin(async move {
            let request = SystemRequest { request_id: self.client.env.random(), command };
            let group_request =
                || GroupRequest::Propose(request.encode().into(), UserId::ANONYMOUS);
            let deadline = self.client.env.now() + timeout;
            let mut retries = RetryState::new(&self.client, GroupId::SYSTEM, deadline);
            let response = retries.send(&group_request, true).await?;
            // If the reply cannot be decoded, the outcome is unknown: a leader that runs a newer
            // version may have applied the command and replied in a format that this node does not
            // know.
            let unknown = || retries.unknown_outcome_error();
            let GroupResponse::Proposed(reply) = response else { return Err(unknown()) };
            serde_json::from_slice(&reply).map_err(|_| unknown())
        })
    }
}

/// Converts a rejection to the error that the client gets. `state` provides the names of nodes.
pub(crate) fn to_request_error(rejection: SystemRejection, state: &SystemState) -> RequestError {
    let description = state.replace_node_ids_with_names(&rejection.to_string());
    match rejection {
        SystemRejection::InvalidArgument { .. } => {
            RequestError::Invalid { field: "request", problem: description }
        }
        SystemRejection::UnknownKeyspace { name } => RequestError::UnknownKeyspace { name },
        _ => RequestError::Rejected { reason: description },
    }
}
