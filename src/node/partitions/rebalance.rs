//! Orders the steps of moving partitions and the rise of the protocol version, and has this node go
//! when it is to leave.
//!
//! Every node runs this; the leader of the system group orders the steps, so that there is one who
//! does. Should two hold themselves for it, each order bears the epoch that it was thought of in,
//! and the later one is refused.
//!
//! A node that leaves, and that nothing lies on any more, may still be asked by requests which
//! began before: by an older ring, or by what was known of leaders then. It goes once all members
//! that are up have told, by gossip, that they have heard of the ring in which it is not needed,
//! and that no request is under way with them which began before that. A client may give its
//! request `request_timeout_max`, a minute, and hardly any does: to wait for so long each time
//! would make every leave slow, and to wait as long as requests usually take broke the few that
//! take longer.

use std::sync::Arc;
use std::time::Duration;

use crate::config::{Config, Initiative};
use crate::node::hints::HintedHandoff;
use crate::node::raft::begin::GroupHandles;
use crate::node::replica::ownership_check::OwnershipCheck;
use crate::node::topology::members::Members;
use crate::protocol::planted::{Planted, planted};
use crate::protocol::system::state::Standing;
use crate::protocol::system::transfers::{due, next_version};
use crate::protocol::system::{SystemCommand, SystemState};
use crate::types::{Epoch, GroupId, Moment};

/// How often it is looked whether a step is due while partitions move.
const INTERVAL: Duration = Duration::from_millis(100);

/// How long the system group may take to take an order.
const ORDER_TIME: Duration = Duration::from_secs(2);

/// How long a node that nothing lies on waits for members to hear of that which seem to be alive.
const NEWS_MAX: Duration = Duration::from_secs(60);

pub(crate) struct Rebalance {
    pub(crate) gate: Arc<OwnershipCheck>,
    pub(crate) groups: GroupHandles,
    pub(crate) members: Arc<Members>,
    pub(crate) handoff: Arc<HintedHandoff>,
    pub(crate) config: Config,
}

/// How far a node is that is not needed any more.
#[derive(Clone, Copy, Debug, Default)]
struct Farewell {
    /// The first epoch in which nothing lay on the node, and when it was seen.
    unneeded: Option<(Epoch, Moment)>,
    /// When all members had heard of that.
    heard_at: Option<Moment>,
}

impl Rebalance {
    pub(crate) async fn run(self) {
        let mut farewell = Farewell::default();
        let env = &self.gate.env;
        loop {
            let topology = self.gate.topology.load();
            let busy = self.is_busy(&topology.state);
            if busy {
                self.look(&topology.state, &mut farewell).await;
            }
            tokio::select! { biased;
                () = self.gate.topology.until(|it| !std::ptr::eq(it, &*topology)) => {}
                () = env.sleep_until(env.now() + INTERVAL), if busy => {}
            }
        }
    }

    fn is_busy(&self, state: &SystemState) -> bool {
        !state.placing().is_settled() || anybody_leaves(state) || self.awaits_version(state)
    }

    /// Whether this node speaks a newer protocol version, and orders it once all members do.
    fn awaits_version(&self, state: &SystemState) -> bool {
        let Config { finalize, protocol_version_max, .. } = self.config;
        finalize == Initiative::Auto && protocol_version_max > state.version()
    }

    async fn look(&self, state: &SystemState, farewell: &mut Farewell) {
        if anybody_leaves(state) {
            self.members.tell_of_requests();
        }
        if self.groups.gateway.leader(GroupId::SYSTEM) == Some(self.gate.own)
            && let Some(command) = self.due(state)
        {
            // It is ordered again after the next look, if it is still due then.
            if let Err(error) = self.groups.system.propose(command, ORDER_TIME).await {
                tracing::debug!(%error, "a step of the moves was not taken");
            }
        }
        let own = state.members().get(&self.gate.own);
        let leaves = own.is_some_and(|own| own.standing == Standing::Leaving);
        let is_unneeded = leaves && state.needs(self.gate.own).is_none();
        // Nobody may need anything any more that is here alone.
        let is_empty = || self.handoff.is_empty() || planted(Planted::LeavesWithHints);
        if !is_unneeded {
            *farewell = Farewell::default();
        } else if self.is_asked_nothing(state, farewell) && is_empty() {
            self.retire().await;
        }
    }

    fn due(&self, state: &SystemState) -> Option<SystemCommand> {
        let reports = self.members.reports();
        let next = || next_version(state, &reports).filter(|_| self.awaits_version(state));
        due(state, &reports).or_else(|| next().map(|version| SystemCommand::Activate { version }))
    }

    /// Whether no member asks anything of this node any more: all have heard of a ring in which
    /// nothing lies on it, and what they began before has ended.
    fn is_asked_nothing(&self, state: &SystemState, progress: &mut Farewell) -> bool {
        let now = self.gate.env.now();
        let (since, seen_at) = *progress.unneeded.get_or_insert((state.epoch(), now));
        let have_heard = || self.members.reports().values().all(|it| !it.up || it.epoch >= since);
        if progress.heard_at.is_none() && (now >= seen_at + NEWS_MAX || have_heard()) {
            progress.heard_at = Some(now);
        }
        let request_timeout = self.gate.replica.live.request_timeout.get();
        let request_timeout_max = self.config.limits.request_timeout_max;
        let is_over = |heard_at: Moment| {
            let waited = now.since(heard_at);
            let asked = || self.members.have_requests_before(since);
            // Nobody is waited for longer whose requests do not end, or who does not tell. It is
            // waited for the shorter time in any case: members that seem to be down may only not be
            // heard, and requests that began a moment ago may still take the node for the leader of
            // a group.
            waited >= request_timeout_max
                || (waited >= request_timeout && (planted(Planted::LeavesLongRequests) || !asked()))
        };
        progress.heard_at.is_some_and(is_over) || planted(Planted::LeavesVoting)
    }

    /// Leaves, unless the system group may need this node's vote: it takes that from it first, and
    /// those who stay could not decide anything if several went with theirs.
    async fn retire(&self) {
        let groups = self.groups.gateway.report().await;
        let votes = groups.iter().any(|it| it.group == GroupId::SYSTEM && it.may_vote());
        if votes && !planted(Planted::LeavesVoting) {
            return;
        }
        let command = SystemCommand::Retire { node: self.gate.own };
        match self.groups.system.propose(command, ORDER_TIME).await {
            Ok(_) => self.members.has_left(),
            Err(error) => tracing::debug!(%error, "this node cannot leave yet"),
        }
    }
}

fn anybody_leaves(state: &SystemState) -> bool {
    state.members().values().any(|known| known.standing == Standing::Leaving)
}
