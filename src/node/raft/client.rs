//! Asks a group, wherever its leader is: here, one hop away, or, where this node has no connection
//! with the leader, by way of another node that hands the request on, once.
//!
//! A node that does not lead says who does, and is asked no more. What was certainly not begun is
//! asked again, elsewhere or a little later, until the deadline; what may have been begun only if
//! that does no harm: a read, or a command that its session tells from its own repetition.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::node::context::env::Env;
use crate::node::context::tasks::Tasks;
use crate::node::context::traces::{RAFT, Span};
use crate::node::peers::calls::PeerCalls;
use crate::node::raft::gateway::{Event, Gateway, QUESTIONS_MAX};
use crate::node::raft::group::UNCOMMITTED_BYTES_MAX;
use crate::node::raft::waiting::{Answer, Asker};
use crate::node::topology::TopologyCell;
use crate::protocol::consistency::Consistency;
use crate::protocol::kv::RequestError;
use crate::protocol::message::{Ask, Class, Forward, ForwardRefusal, ForwardReply, Message, Told};
use crate::types::{GroupId, Moment, NodeId};

/// How long is waited before a group without a known leader is asked again, unless this node hears
/// of one.
const BACK_OFF: Duration = Duration::from_millis(30);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Answered {
    /// The answer to the last attempt.
    pub(crate) told: Told,
    /// Whether an earlier attempt may have been begun, too: then a refusal of the last does not say
    /// that nothing was done.
    pub(crate) may_have_begun_before: bool,
    pub(crate) waited_ms: u64,
}

pub(crate) struct GroupClient {
    pub(crate) own: NodeId,
    pub(crate) env: Arc<dyn Env>,
    pub(crate) gateway: Arc<Gateway>,
    pub(crate) calls: Arc<PeerCalls>,
    pub(crate) topology: Arc<TopologyCell>,
    pub(crate) tasks: Arc<Tasks>,
}

/// The node to ask, and whether it hands the request on to the leader.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Way {
    pub(crate) node: NodeId,
    /// Whether the node is to ask the leader in this one's stead.
    pub(crate) hand_on: bool,
}

/// The search for the node that can answer a request.
struct Quest {
    group: GroupId,
    /// Nodes that have no replica of the group.
    strangers: BTreeSet<NodeId>,
    /// The node that leads, if somebody named one.
    named: Option<NodeId>,
    asked: usize,
}

impl GroupClient {
    /// Asks the group's leader. What is `repeatable` may be asked again although it may have been
    /// begun.
    ///
    /// # Errors
    /// [`RequestError::OutcomeUnknown`] when the time ran out, or whoever was asked was lost: it
    /// may have been done, or may yet be. After any other error nothing was begun.
    pub(crate) async fn ask(
        &self,
        group: GroupId,
        ask: Ask,
        deadline: Moment,
        repeatable: bool,
    ) -> Result<Answered, RequestError> {
        let began = self.env.now();
        let answer = self.seek(group, ask, deadline, repeatable).await;
        let waited_ms = self.env.now().since(began).as_millis() as u64;
        match answer {
            Ok((told, begun)) => Ok(Answered { told, may_have_begun_before: begun, waited_ms }),
            Err(ForwardRefusal::Unknown) => Err(RequestError::OutcomeUnknown { group, waited_ms }),
            Err(ForwardRefusal::Overloaded) => Err(RequestError::GroupOverloaded {
                group,
                uncommitted_bytes_max: UNCOMMITTED_BYTES_MAX,
                questions_max: QUESTIONS_MAX,
            }),
            Err(refusal) => Err(RequestError::NoLeader { group, reason: refusal.to_string() }),
        }
    }

    /// Asks until somebody answers. Tells the answer, and whether an earlier attempt may have been
    /// begun; or the last refusal, which is [`ForwardRefusal::Unknown`] if any attempt may have
    /// been.
    async fn seek(
        &self,
        group: GroupId,
        ask: Ask,
        deadline: Moment,
        repeatable: bool,
    ) -> Result<(Told, bool), ForwardRefusal> {
        // Another replica than the leader may answer.
        let anyone = matches!(
            ask,
            Ask::Read { consistency: Consistency::Stale { .. }, .. }
                | Ask::List { consistency: Consistency::Stale { .. }, .. }
        );
        // One that is down leads no more. Whoever hands a request on does not say who does.
        let up = |node: &NodeId| self.can_be_asked(*node) || self.topology.load().up.contains(node);
        let named = self.gateway.leader(group).filter(|leader| !anyone && up(leader));
        let mut quest = Quest { group, strangers: BTreeSet::new(), named, asked: 0 };
        let mut last_refusal = ForwardRefusal::NotLeader { leader: None };
        let mut may_have_begun = false;
        loop {
            let knew = self.gateway.leader(group);
            let way = self.choose(&quest);
            if let Some(way) = way {
                quest.asked += 1;
                quest.named = if way.hand_on { quest.named } else { Some(way.node) };
                match self.ask_once(way, group, ask.clone(), deadline).await {
                    Ok(told) => {
                        if !anyone {
                            self.gateway.note_leader(group, quest.named);
                        }
                        return Ok((told, may_have_begun));
                    }
                    Err(refusal) => last_refusal = refusal,
                }
            }
            let in_doubt = last_refusal == ForwardRefusal::Unknown;
            may_have_begun |= in_doubt;
            let refused = if may_have_begun { ForwardRefusal::Unknown } else { last_refusal };
            if last_refusal == ForwardRefusal::Overloaded || in_doubt && !repeatable {
                return Err(refused);
            }
            if !self.learn(&mut quest, way.map(|way| way.node), last_refusal) {
                quest.named = self.rest(group, knew, deadline).await.or(quest.named);
            }
            // A node that stops waits for no leader.
            if self.env.now() >= deadline || self.tasks.stop_signal().is_requested() {
                return Err(refused);
            }
        }
    }

    /// Rests until this node hears of another leader than it `knew`, and names that one; or until
    /// it is time to ask again.
    async fn rest(&self, group: GroupId, knew: Option<NodeId>, deadline: Moment) -> Option<NodeId> {
        tokio::select! { biased;
            leader = self.gateway.next_leader(group, knew) => Some(leader),
            () = self.env.sleep_until((self.env.now() + BACK_OFF).min(deadline)) => None,
        }
    }

    /// Learns from a refusal whom to ask next; whether to do so at once.
    fn learn(&self, quest: &mut Quest, asked: Option<NodeId>, refusal: ForwardRefusal) -> bool {
        quest.named = None;
        match (refusal, asked) {
            (ForwardRefusal::NotLeader { leader: Some(leader) }, Some(asked))
                if asked != leader =>
            {
                quest.named = Some(leader);
                // Two nodes that each take the other for the leader must not keep us running.
                !quest.asked.is_multiple_of(4)
            }
            (ForwardRefusal::NotReplica, Some(asked)) if asked != self.own => {
                quest.strangers.insert(asked);
                false
            }
            _ => false,
        }
    }

    /// Takes a peer's request: for this node's replica or, where the peer wants it handed on, for
    /// the leader. It is handed on once and asked once, so that it neither goes round nor is done
    /// twice. What is refused was not begun.
    pub(crate) fn serve(
        self: &Arc<Self>,
        from: NodeId,
        forward: Forward,
    ) -> Result<(), ForwardRefusal> {
        let Forward { request, group, ask, time_left, hand_on } = forward;
        let asker = Asker::Peer(from, request);
        let leader = self.gateway.leader(group).filter(|it| ![self.own, from].contains(it));
        match leader.filter(|_| hand_on) {
            _ if time_left.is_zero() => Err(ForwardRefusal::Expired),
            None => self.gateway.offer(Event::Ask(group, ask, asker)),
            Some(node) if !self.can_be_asked(node) => Err(ForwardRefusal::NotLeader { leader }),
            Some(_) if self.calls.len() >= QUESTIONS_MAX => Err(ForwardRefusal::Overloaded),
            Some(node) => {
                let client = Arc::clone(self);
                let until = self.env.now() + time_left;
                self.tasks.spawn(async move {
                    let mut stop = client.tasks.stop_signal();
                    let way = Way { node, hand_on: false };
                    let outcome = tokio::select! { biased;
                        () = stop.requested() => Err(ForwardRefusal::Unknown),
                        outcome = client.ask_once(way, group, ask, until) => outcome,
                    };
                    let reply = Message::ForwardReply(ForwardReply { request, outcome });
                    if let Err(error) = client.calls.transport.send(from, Class::Client, reply) {
                        tracing::debug!(%error, "an answer was not handed on");
                    }
                });
                Ok(())
            }
        }
    }

    /// The node to ask next: the one that is said to lead, else this node, else any other in turn.
    /// If this node cannot reach the leader, it asks by way of the others.
    fn choose(&self, quest: &Quest) -> Option<Way> {
        let usable = |node: &NodeId| !quest.strangers.contains(node) && self.can_be_asked(*node);
        if let Some(node) = quest.named.filter(usable) {
            return Some(Way { node, hand_on: false });
        }
        let hand_on = quest.named.is_some_and(|leader| !self.can_be_asked(leader));
        let candidates = self.candidates(quest.group);
        let start = quest.asked % candidates.len().max(1);
        let mut in_turn = candidates.iter().cycle().skip(start).take(candidates.len()).copied();
        let node = in_turn.find(|node| usable(node) && !(hand_on && *node == self.own))?;
        Some(Way { node, hand_on })
    }

    pub(crate) fn can_be_asked(&self, node: NodeId) -> bool {
        let transport = &self.calls.transport;
        node == self.own || transport.is_connected(node) && transport.is_known(node)
    }

    /// Nodes that may have a replica of the group, this one first.
    pub(crate) fn candidates(&self, group: GroupId) -> Vec<NodeId> {
        let state = self.gateway.system();
        let placement = state.as_ref().and_then(|state| state.groups().get(&group));
        let mut nodes: Vec<NodeId> = match placement {
            Some(placement) => placement.nodes().into_iter().collect(),
            None => self.topology.load().members.iter().copied().collect(),
        };
        nodes.sort_by_key(|node| (*node != self.own, *node));
        nodes
    }

    /// Asks this very node once; [`ForwardRefusal::Unknown`] when no answer came.
    pub(crate) async fn ask_once(
        &self,
        way: Way,
        group: GroupId,
        ask: Ask,
        deadline: Moment,
    ) -> Answer {
        let Way { node, hand_on } = way;
        if node == self.own {
            let span = Span::here(RAFT);
            let answer = tokio::select! { biased;
                answer = self.gateway.ask(group, ask) => answer,
                () = self.env.sleep_until(deadline) => Err(ForwardRefusal::Unknown),
            };
            Span::end_with(span, &answer);
            return answer;
        }
        let time_left = deadline.since(self.env.now());
        let forward =
            |request| Message::Forward(Forward { request, group, time_left, ask, hand_on });
        let call = self.calls.send(node, Class::Client, forward);
        let call = call.map_err(|_| ForwardRefusal::NotServing)?;
        match self.calls.reply(call, time_left).await {
            Ok(Message::ForwardReply(reply)) => reply.outcome,
            // It may or may not have been done.
            _ => Err(ForwardRefusal::Unknown),
        }
    }
}
