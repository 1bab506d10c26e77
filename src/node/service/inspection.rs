//! Asks each replica of a key for its own copy, for `coterie inspect`.
//!
//! The questions are the ordinary reads between nodes, but no coordinator sends them, so no read
//! repair follows. In a strong keyspace they are stale reads of any age, which each replica
//! answers from the entries that it has applied.

use std::time::Duration;

use futures_util::future::join_all;

use crate::node::context::status::OwnerView;
use crate::node::raft::client::Way;
use crate::node::replica::Lookup;
use crate::node::replica::ownership_check::Turned;
use crate::node::service::call::cost_of;
use crate::node::service::{Attached, Node};
use crate::node::topology::WriteRings;
use crate::protocol::access::Demand;
use crate::protocol::consistency::Consistency;
use crate::protocol::inspection::{CopyAnswer, CopyState, CopyView, Inspector, summary};
use crate::protocol::kv::{RequestError, RequestOptions};
use crate::protocol::message::{
    Ask, Class, ForwardRefusal, Found, Holding, Message, Read, Refusal, Told, Want,
};
use crate::protocol::system::keyspace::Mode;
use crate::telemetry::Operation;
use crate::types::{GroupId, Key, KeyspaceId, NodeId, PartitionId};

/// The copies of one key.
pub(crate) struct Inspection {
    pub(crate) mode: Mode,
    pub(crate) partition: PartitionId,
    pub(crate) summary: String,
    pub(crate) replicas: Vec<(OwnerView, CopyView)>,
}

/// The replicas of a key.
struct Replicas {
    partition: PartitionId,
    owners: Vec<OwnerView>,
    is_moving: bool,
}

impl Node {
    /// Describes each replica's copy of a key. Rights, limits and the audit log take it for a read.
    ///
    /// # Errors
    /// Those of a read before any replica is asked. A replica that fails is part of the answer.
    pub(crate) async fn inspect(
        &self,
        key: &Key,
        options: RequestOptions,
    ) -> Result<Inspection, RequestError> {
        let counted = (Operation::Inspect, options.keyspace.clone());
        let deed = self.deed(counted.0, false, &options, || vec![key.clone()]);
        let began = self.local.env.now();
        let outcome = self.compare_copies(key, options).await;
        self.finish(counted, (began, deed), outcome)
    }

    async fn compare_copies(
        &self,
        key: &Key,
        mut options: RequestOptions,
    ) -> Result<Inspection, RequestError> {
        let attached = self.attached()?;
        self.check_key(key.as_bytes())?;
        let (target, _epoch) = self.resolve(attached, &mut options).await?;
        let keyspace = target.keyspace();
        let mode = target.mode();
        let demand = Demand::Keys { keyspace, prefix: key.as_bytes(), reads: true, writes: false };
        self.permit(options.caller.as_deref(), demand)?;
        self.pay(keyspace, cost_of(key, 0), &options)?;
        let _ticket = self.local.admission.enter()?;
        let Replicas { partition, owners, is_moving } = match mode {
            Mode::Quorum => attached.quorum_replicas(keyspace, key),
            Mode::Strong => attached.strong_replicas(key),
        };
        let lookup = Lookup {
            keyspace,
            partition,
            key: key.clone(),
            want: Want::Value,
            epoch: attached.topology.load().epoch,
            deadline: self.local.env.now() + attached.coordinator.timeout(options.timeout),
        };
        let answers = join_all(owners.iter().map(|it| attached.copy_at(it.node_id, mode, &lookup)));
        let answers = answers.await;
        let now_ms = self.local.clock.time_ms();
        let copies = Inspector { mode, merge: keyspace.merge(), now_ms }.compare(answers);
        let size_bytes = copies.iter().filter_map(|copy| copy.size_bytes).max();
        self.charge_value(keyspace, size_bytes.unwrap_or_default() as usize);
        let named: Vec<_> = owners.iter().map(|it| it.name.as_str()).zip(&copies).collect();
        let summary = summary(&named, is_moving);
        let replicas = owners.into_iter().zip(copies).collect();
        Ok(Inspection { mode, partition, summary, replicas })
    }
}

impl Attached {
    /// The owners of the key's partition, and while it moves the coming owners, too.
    fn quorum_replicas(&self, keyspace: KeyspaceId, key: &Key) -> Replicas {
        let topology = self.topology.load();
        let partition = topology.ring.partition_of(key);
        let placement = topology.placement(keyspace).unwrap_or(topology.default_placement());
        let WriteRings { present, coming } = placement.write_rings(partition);
        let now = present.primaries(partition);
        let then = coming.unwrap_or(present).primaries(partition);
        let role = |node| if then.contains(node) { "primary" } else { "leaving" };
        let joining = then.iter().filter(|node| !now.contains(node)).map(|node| (*node, "joining"));
        let owners = self.known(now.iter().map(|node| (*node, role(node))).chain(joining));
        Replicas { partition, owners, is_moving: coming.is_some() }
    }

    fn strong_replicas(&self, key: &Key) -> Replicas {
        let found = self.strong_owners(key);
        let group = GroupId::of(found.partition);
        let state = self.groups.gateway.system();
        let placement = state.as_ref().and_then(|state| state.groups().get(&group));
        let is_moving = placement.is_some_and(|placement| !placement.is_followed());
        Replicas { partition: found.partition, owners: found.owners, is_moving }
    }

    async fn copy_at(&self, node: NodeId, mode: Mode, lookup: &Lookup) -> CopyAnswer {
        if !self.groups.client.can_be_asked(node) {
            return Err((CopyState::Unreachable, "there is no connection to it".to_owned()));
        }
        let asking = async {
            match mode {
                Mode::Quorum => row_answer(self.read_row(node, lookup).await),
                Mode::Strong => self.read_in_group(node, lookup).await,
            }
        };
        tokio::select! { biased;
            answer = asking => answer,
            () = self.gate.env.sleep_until(lookup.deadline) => silence(),
        }
    }

    async fn read_row(&self, node: NodeId, lookup: &Lookup) -> Result<Found, Refusal> {
        if node == self.gate.own {
            return self.gate.read_aside(lookup.clone()).await.map_err(Turned::refusal);
        }
        let Lookup { keyspace, key, want, epoch, deadline, .. } = lookup.clone();
        let time_left = deadline.since(self.gate.env.now());
        let read = |request| Message::Read(Read { request, keyspace, key, want, epoch, time_left });
        match self.calls.send(node, Class::Client, read)?.reply().await {
            Some(Message::ReadReply(reply)) => reply.outcome,
            _ => Err(Refusal::Expired),
        }
    }

    async fn read_in_group(&self, node: NodeId, lookup: &Lookup) -> CopyAnswer {
        let Lookup { keyspace, partition, key, deadline, .. } = lookup.clone();
        let consistency = Consistency::Stale { max_staleness: Duration::MAX };
        let way = Way { node, hand_on: false };
        let ask = Ask::Read { keyspace, key, consistency };
        match self.groups.client.ask_once(way, GroupId::of(partition), ask, deadline).await {
            Ok(Told::Read { record, .. }) => Ok(record),
            Ok(_) | Err(ForwardRefusal::Unknown) => silence(),
            Err(ForwardRefusal::Storage) => {
                Err((CopyState::Damaged, "it cannot read its copy; see its log".to_owned()))
            }
            Err(ForwardRefusal::NotLeader { .. }) => {
                let reason = "it waits for a snapshot, or for word from a leader of its group";
                Err((CopyState::Unavailable, reason.to_owned()))
            }
            Err(refusal) => Err((CopyState::Unavailable, refusal.to_string())),
        }
    }
}

fn row_answer(found: Result<Found, Refusal>) -> CopyAnswer {
    match found {
        Ok(Found { holding: Some(Holding::Record(record)), .. }) => Ok(Some(record)),
        Ok(Found { complete: true, .. }) => Ok(None),
        Ok(_) => Err((CopyState::Refilling, "it copies its lost rows from others".to_owned())),
        Err(Refusal::Expired) => silence(),
        Err(refusal @ Refusal::Corrupt) => Err((CopyState::Damaged, refusal.to_string())),
        Err(refusal) => Err((CopyState::Unavailable, refusal.to_string())),
    }
}

fn silence() -> CopyAnswer {
    Err((CopyState::Unreachable, "it did not answer in time".to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_replica_says_that_a_key_is_absent() {
        let state = |found| row_answer(found).map_err(|(state, _)| state);
        assert_eq!(state(Ok(Found { holding: None, complete: true })), Ok(None));
        assert_eq!(state(Ok(Found { holding: None, complete: false })), Err(CopyState::Refilling));
        assert_eq!(state(Err(Refusal::Corrupt)), Err(CopyState::Damaged));
    }
}
