//! Asks the system group for a change of the cluster's facts, and what they are.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::{Mutex, Semaphore};

use crate::node::raft::client::{Answered, GroupClient, Way};
use crate::node::raft::machine::SystemMachine;
use crate::protocol::consistency::Consistency;
use crate::protocol::kv::RequestError;
use crate::protocol::message::{Ask, Told};
use crate::protocol::system::{
    SystemCommand, SystemRefusal, SystemReply, SystemRequest, SystemState,
};
use crate::types::{GroupId, KeyspaceId, NodeId};

/// How long the system group is given to decide.
pub(crate) const DECISION_TIMEOUT: Duration = Duration::from_secs(10);

/// How long it is waited for to say what it has decided. Without a majority it never does.
pub(crate) const QUESTION_TIME: Duration = Duration::from_secs(1);

/// How old a state may be that another node has heard of. Without a leader it grows old.
const HEARSAY_AGE_MAX: Duration = Duration::from_secs(24 * 3600);

/// Requests that may wait for that.
const WAITING_MAX: usize = 1024;

pub(crate) struct SystemClient {
    client: Arc<GroupClient>,
    waiting: Semaphore,
    /// How many questions have begun.
    begun: AtomicU64,
    last: Mutex<Question>,
}

/// A question of what the group has decided. One is asked at a time, and whoever comes meanwhile
/// shares the next.
#[derive(Default)]
struct Question {
    /// How many had begun with it.
    number: u64,
    answer: Option<Arc<SystemState>>,
}

impl SystemClient {
    pub(crate) fn new(client: Arc<GroupClient>) -> SystemClient {
        let waiting = Semaphore::new(WAITING_MAX);
        let begun = AtomicU64::new(0);
        SystemClient { client, waiting, begun, last: Mutex::default() }
    }

    /// The state that the group had decided at some moment since the call, whatever this node has
    /// heard; `None` where no answer comes in time, or too many callers wait.
    pub(crate) async fn decided(&self) -> Option<Arc<SystemState>> {
        let _place = self.waiting.try_acquire().ok()?;
        let begun = self.begun.load(Ordering::SeqCst);
        let mut last = self.last.lock().await;
        // One that began since the call is as good as one's own.
        if last.number <= begun {
            let number = self.begun.fetch_add(1, Ordering::SeqCst) + 1;
            let answer = self.ask_decided().await.map(Arc::new);
            *last = Question { number, answer };
        }
        last.answer.clone()
    }

    /// The state that another node has heard of. It needs no leader to say so.
    pub(crate) async fn heard_by(&self, node: NodeId) -> Option<SystemState> {
        let keyspace = KeyspaceId::GROUP;
        let key = SystemMachine::state_key();
        let consistency = Consistency::Stale { max_staleness: HEARSAY_AGE_MAX };
        let ask = Ask::Read { keyspace, key, consistency };
        let way = Way { node, hand_on: false };
        let deadline = self.client.env.now() + QUESTION_TIME;
        let told = self.client.ask_once(way, GroupId::SYSTEM, ask, deadline).await.ok()?;
        let Told::Read { record, .. } = told else { return None };
        SystemMachine::read_state(record.as_ref()).ok()?
    }

    async fn ask_decided(&self) -> Option<SystemState> {
        let keyspace = KeyspaceId::GROUP;
        let key = SystemMachine::state_key();
        let ask = Ask::Read { keyspace, key, consistency: Consistency::Linearizable };
        let deadline = self.client.env.now() + QUESTION_TIME;
        let answered = self.client.ask(GroupId::SYSTEM, ask, deadline, true).await;
        let Told::Read { record, .. } = answered.ok()?.told else { return None };
        SystemMachine::read_state(record.as_ref()).ok()?
    }

    /// Has a command decided, in that time. A repetition is recognised by the number that it bears.
    ///
    /// # Errors
    /// [`RequestError::Invalid`] when the command is refused, else what kept it from being decided.
    pub(crate) async fn propose(
        &self,
        command: SystemCommand,
        time: Duration,
    ) -> Result<SystemReply, RequestError> {
        let request = SystemRequest { request_id: self.client.env.random(), command };
        let ask = Ask::Propose(request.encode().into());
        let group = GroupId::SYSTEM;
        let deadline = self.client.env.now() + time;
        let Answered { told, waited_ms, .. } = self.client.ask(group, ask, deadline, true).await?;
        // A newer program may have decided it in its own words.
        let unknown = || RequestError::OutcomeUnknown { group, waited_ms };
        let Told::Proposed(reply) = told else { return Err(unknown()) };
        let outcome: Result<SystemReply, SystemRefusal> =
            serde_json::from_slice(&reply).map_err(|_| unknown())?;
        outcome.map_err(|refusal| match refusal {
            SystemRefusal::Unusable { .. } => {
                RequestError::Invalid { field: "request", problem: refusal.to_string() }
            }
            SystemRefusal::UnknownKeyspace { name } => RequestError::UnknownKeyspace { name },
            refusal => RequestError::Rejected { reason: refusal.to_string() },
        })
    }
}
