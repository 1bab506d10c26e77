//! Pages of partitions for clients that list a keyspace: serves those that this node is asked for,
//! by itself or by a peer, and gathers those of a quorum.
//!
//! A page is read off the message path, a few at a time; those that wait for their turn are bounded
//! too. Whether this node answers for the partition is judged before the rows are read and again
//! afterwards: what a change of the ring moved away meanwhile would be missing among them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::Semaphore;

use crate::net::transport::SendError;
use crate::node::context::env::run_blocking;
use crate::node::peers::calls::PeerCalls;
use crate::node::quorum::{Coordinator, placement};
use crate::node::replica::ownership_check::{OwnershipCheck, Turned};
use crate::node::topology::Access;
use crate::protocol::kv::{Operation, Request, RequestError, RequestOptions};
use crate::protocol::message::{
    Class, List, ListPage, ListRange, ListReply, Message, Refusal, RequestId,
};
use crate::protocol::quorum::is_refused_for;
use crate::protocol::quorum::listing::{ListEffect, ListQuorum, ListSetup, Merged};
use crate::types::{Key, KeyspaceId, Moment, NodeId, PartitionId};

/// Pages that are read at once.
const READ_AT_ONCE_MAX: usize = 4;

/// Pages that are read or wait for it; further ones are refused.
const SERVED_MAX: usize = 256;

/// Pages of whole keyspaces that clients may be waiting for at once.
const LISTINGS_MAX: usize = 64;

pub(crate) struct Lists {
    gate: Arc<OwnershipCheck>,
    calls: Arc<PeerCalls>,
    reads: Semaphore,
    served: Arc<Semaphore>,
    listings: Semaphore,
}

impl Lists {
    pub(crate) fn new(gate: &Arc<OwnershipCheck>, calls: &Arc<PeerCalls>) -> Lists {
        Lists {
            gate: Arc::clone(gate),
            calls: Arc::clone(calls),
            reads: Semaphore::new(READ_AT_ONCE_MAX),
            served: Arc::new(Semaphore::new(SERVED_MAX)),
            listings: Semaphore::new(LISTINGS_MAX),
        }
    }

    /// Lets a client's listing begin.
    ///
    /// # Errors
    /// [`RequestError::Overloaded`] naming `listings_max`.
    pub(crate) fn admit(&self) -> Result<tokio::sync::SemaphorePermit<'_>, RequestError> {
        let limit = "listings_max";
        let max = LISTINGS_MAX;
        self.listings.try_acquire().map_err(|_| RequestError::Overloaded { limit, max })
    }

    /// The pages of as many replicas as must answer, merged. `list` is what each of them is asked.
    async fn gather(
        self: &Arc<Self>,
        setup: ListSetup,
        list: List,
    ) -> Result<Merged, RequestError> {
        let env = &self.gate.env;
        let deadline = setup.deadline;
        let mut core = ListQuorum::new(setup, env.now());
        let mut asked = FuturesUnordered::new();
        loop {
            while let Some(effect) = core.poll() {
                match effect {
                    ListEffect::Answer(answer) => return answer,
                    ListEffect::Ask(node) => asked.push(self.ask(node, list.clone(), deadline)),
                }
            }
            tokio::select! { biased;
                Some((node, outcome)) = asked.next() => match outcome {
                    Some(Ok(page)) => core.on_page(node, page, env.now()),
                    Some(Err(refusal)) => core.on_refusal(node, refusal, env.now()),
                    None => core.on_lost(node, env.now()),
                },
                () = env.sleep_until(core.next_deadline()) => core.on_tick(env.now()),
            }
        }
    }

    /// Asks a replica for a page; `None` when it cannot be reached, or was lost.
    async fn ask(
        self: &Arc<Self>,
        node: NodeId,
        mut list: List,
        deadline: Moment,
    ) -> (NodeId, Option<Result<ListPage, Refusal>>) {
        let (request, mut call) = self.calls.expect(node);
        (list.request, list.time_left) = (request, deadline.since(self.gate.env.now()));
        let sent = if node == self.gate.own {
            self.serve(node, list);
            Ok(())
        } else {
            self.calls.transport.send(node, Class::Client, Message::List(list))
        };
        let outcome = match sent {
            Ok(()) => match call.reply().await {
                Some(Message::ListReply(reply)) => Some(reply.outcome),
                _ => None,
            },
            Err(SendError::NotConnected { .. }) => None,
            Err(SendError::QueueFull { .. }) => Some(Err(Refusal::Overloaded)),
        };
        (node, outcome)
    }

    /// Reads a page and answers, or refuses when too many wait for theirs.
    pub(crate) fn serve(self: &Arc<Self>, from: NodeId, list: List) {
        let Ok(place) = Arc::clone(&self.served).try_acquire_owned() else {
            return self.answer(from, list.request, Err(Refusal::Overloaded));
        };
        let lists = Arc::clone(self);
        self.gate.tasks.spawn(async move {
            let request = list.request;
            let outcome = lists.page(list).await;
            drop(place);
            lists.answer(from, request, outcome);
        });
    }

    async fn page(&self, list: List) -> Result<ListPage, Refusal> {
        let deadline = self.gate.env.now() + list.time_left;
        let turn = self.reads.acquire().await.map_err(|_| Refusal::NotServing)?;
        if self.gate.env.now() >= deadline {
            return Err(Refusal::Expired);
        }
        self.gate.admits_list(&list).map_err(Turned::refusal)?;
        let replica = Arc::clone(&self.gate.replica);
        let asked = list.clone();
        let page = run_blocking(&*self.gate.env, move || replica.list(&asked)).await?;
        drop(turn);
        self.gate.admits_list(&list).map_err(Turned::refusal)?;
        Ok(page)
    }

    fn answer(&self, to: NodeId, request: RequestId, outcome: Result<ListPage, Refusal>) {
        let reply = Message::ListReply(ListReply { request, outcome });
        match to == self.gate.own {
            true => self.calls.on_reply(to, reply),
            false => self.calls.answer(to, Class::Client, reply),
        }
    }
}

/// A page takes longer than the reads that latencies are measured by: another replica is not asked
/// before this.
const HEDGE_LEAST: Duration = Duration::from_millis(100);

/// How long is waited before replicas that do not serve yet are asked again.
const BACK_OFF: Duration = Duration::from_millis(30);

/// Keys of one page that are read once more because a replica is stale for them.
const STALE_READ_MAX: usize = 32;

impl Coordinator {
    /// A page of a partition, deleted rows included.
    pub(crate) async fn list(
        &self,
        lists: &Arc<Lists>,
        (keyspace, partition): (KeyspaceId, PartitionId),
        range: ListRange,
        (options, deadline): (&RequestOptions, Moment),
    ) -> Result<Merged, RequestError> {
        let started = self.gate.env.now();
        loop {
            let topology = self.gate.topology.load();
            let placement = placement(&topology, keyspace, options)?;
            let ring = placement.read_ring(partition);
            let required = placement.quorum(Access::Read, ring, options.guarantee.replicas())?;
            let mut primaries = Vec::new();
            self.add_owners(&mut primaries, &topology.up, ring.primaries(partition));
            let hedge_after = self.order(&mut primaries, required, started);
            let hedge_after = hedge_after.map(|after| after.max(HEDGE_LEAST));
            let merge = keyspace.merge();
            let setup = ListSetup { primaries, required, merge, hedge_after, deadline };
            let epoch = topology.epoch;
            let range = range.clone();
            // Each replica is asked under a number of its own, with the time that is left then.
            let request = RequestId(0);
            let time_left = Duration::ZERO;
            let list = List { request, keyspace, partition, range, epoch, time_left };
            let error = match lists.gather(setup, list).await {
                Ok(merged) => return Ok(merged),
                Err(error) => error,
            };
            let back_off = self.gate.env.now() + BACK_OFF;
            // Some may only not have heard of the keyspace or the ring yet.
            if is_refused_for(&error, Refusal::NotServing) && back_off < deadline {
                self.gate.env.sleep_until(back_off).await;
            } else {
                self.await_news(error, epoch, (started, deadline)).await?;
            }
        }
    }

    /// Reads keys once more that a replica was stale for, so that it is repaired; not all of many,
    /// and none while there is more urgent work.
    pub(crate) async fn read_again(
        &self,
        keyspace: KeyspaceId,
        keys: BTreeSet<Key>,
        options: &RequestOptions,
    ) {
        for key in keys.into_iter().take(STALE_READ_MAX) {
            if !self.gate.replica.admission.admits(Class::Repair) {
                return;
            }
            let operation = Operation::Get { one: false };
            let options = options.clone();
            // Whatever comes of it: the next listing, or read, finds the key again.
            let _read = self.serve(keyspace, Request { key, operation, options }).await;
        }
    }
}
