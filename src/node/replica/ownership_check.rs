//! Checks requests against the ring before they reach this node's rows.
//!
//! Requests that were made by an older ring and would do harm are turned away. Those that were made
//! by a newer ring wait until this node has heard of it.
//!
//! A write is checked and queued in one step, and the ring cannot change in between. So once a node
//! has heard that a partition moves, and the writes that it had queued by then are visible, it
//! holds every write that it will ever take under the old owners.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use crate::node::context::blocking_reads::BlockingReads;
use crate::node::context::env::{Env, run_blocking};
use crate::node::context::tasks::Tasks;
use crate::node::replica::committer::{self, ReplyTo};
use crate::node::replica::fence::Fence;
use crate::node::replica::{Lookup, Replica};
pub(crate) use crate::node::topology::Turned;
use crate::node::topology::{Access, TopologyCell};
use crate::protocol::message::{Class, Found, List, Mint, Refusal};
use crate::protocol::planted::{Planted, planted};
use crate::protocol::reaping::ReapFloor;
use crate::types::{Epoch, NodeId, PartitionId, Record, Row, Version};

pub(crate) struct OwnershipCheck {
    pub(crate) own: NodeId,
    pub(crate) topology: Arc<TopologyCell>,
    pub(crate) replica: Arc<Replica>,
    pub(crate) fence: Fence,
    pub(crate) env: Arc<dyn Env>,
    pub(crate) tasks: Arc<Tasks>,
    aside: Arc<BlockingReads>,
}

impl OwnershipCheck {
    /// The way to the rows of a node, which reaps tombstones so long after their stamps.
    pub(crate) fn new(
        topology: &Arc<TopologyCell>,
        replica: &Arc<Replica>,
        reap_after: Duration,
        tasks: &Arc<Tasks>,
    ) -> OwnershipCheck {
        OwnershipCheck {
            own: replica.identity.node_id(),
            topology: Arc::clone(topology),
            replica: Arc::clone(replica),
            fence: Fence::new(replica, reap_after),
            env: Arc::clone(&replica.env),
            tasks: Arc::clone(tasks),
            aside: BlockingReads::new(tasks, &replica.metrics),
        }
    }

    /// Queues a row for the log, if this node owns it by the ring; `reply_to` hears what becomes
    /// of it.
    pub(crate) fn write(
        &self,
        row: Row,
        partition: PartitionId,
        epoch: Epoch,
        (class, time_left): (Class, Duration),
        reply_to: ReplyTo,
    ) -> Result<(), Turned> {
        self.topology.with(|topology| {
            let rows = (row.keyspace, partition);
            topology.admits(self.own, Access::Write, rows, epoch)?;
            let is_new = reply_to.is_writer();
            let floor = topology.reap_floor(partition);
            self.check_age(floor, &row.record, epoch, is_new)?;
            // What so old a hint says may have been deleted, and the delete reaped. Whoever the
            // floor was decided with has what it says, or something newer.
            let is_old = || row.record.version.timestamp <= floor.at.max(self.fence.promised());
            if class == Class::Hint && is_old() && !planted(Planted::HintsPassTheFloor) {
                self.replica.metrics.late_hints_dropped.inc();
                let done = self.replica.committer.submit_group(Vec::new(), reply_to);
                return done.map_err(Turned::Away);
            }
            let taken = self.replica.write(row, None, partition, (class, time_left), reply_to);
            taken.map_err(Turned::Away)
        })
    }

    /// Queues a copy of a row in the same way; what is returned resolves once it is durable.
    pub(crate) fn copy(
        &self,
        row: Row,
        partition: PartitionId,
        epoch: Epoch,
        urgency: (Class, Duration),
    ) -> Result<oneshot::Receiver<Result<(), Refusal>>, Refusal> {
        let (sender, durable) = oneshot::channel();
        let taken = self.write(row, partition, epoch, urgency, ReplyTo::Waiter(sender));
        taken.map(|()| durable).map_err(Turned::refusal)
    }

    /// Queues a write that is to be minted into a row of this node, if it owns it by the ring.
    pub(crate) fn mint(
        &self,
        partition: PartitionId,
        mint: Mint,
        reply_to: ReplyTo,
    ) -> Result<(), Turned> {
        let Mint { keyspace, key, change, context, epoch, time_left, .. } = mint;
        if !change.fits(keyspace.merge()) {
            return Err(Turned::Away(Refusal::NotServing));
        }
        // The stamp that it gets must lie above what this node has promised.
        self.replica.clock.observe(self.fence.promised());
        let row = Row { keyspace, key, record: Record::new(Version::NONE, None) };
        let mint = committer::Mint { change, context };
        let urgency = (Class::Client, time_left);
        self.topology.with(|topology| {
            topology.admits(self.own, Access::Write, (keyspace, partition), epoch)?;
            let taken = self.replica.write(row, Some(mint), partition, urgency, reply_to);
            taken.map_err(Turned::Away)
        })
    }

    /// Refuses what may be older than deletes that were reaped: rows that were read, or written,
    /// before their partition's floor was decided, and new writes from below this node's fence.
    pub(crate) fn check_age(
        &self,
        floor: ReapFloor,
        record: &Record,
        epoch: Epoch,
        is_new: bool,
    ) -> Result<(), Turned> {
        if floor.outdates(record, epoch) {
            self.replica.metrics.outdated_writes_refused.inc();
            return Err(Turned::Away(Refusal::StaleRing));
        }
        if is_new && record.version.timestamp <= self.fence.promised() {
            self.replica.metrics.outdated_writes_refused.inc();
            return Err(Turned::Away(Refusal::ClockOffset));
        }
        Ok(())
    }

    /// Reads a key from this node's rows, if this node answers for the key by the ring. Returns
    /// `None` where the read may wait for the disk: then [`OwnershipCheck::read_behind`] does it.
    pub(crate) fn read(&self, lookup: &Lookup) -> Result<Option<Found>, Turned> {
        self.judge_read(lookup)?;
        self.replica.read_at_once(lookup).map_err(Turned::Away)
    }

    /// Reads a key like [`OwnershipCheck::read`], but on another thread, which may wait for the
    /// disk.
    pub(crate) async fn read_aside(self: &Arc<Self>, lookup: Lookup) -> Result<Found, Turned> {
        let gate = Arc::clone(self);
        let read = move || {
            gate.judge_read(&lookup)?;
            let found = gate.replica.read(&lookup).map_err(Turned::Away)?;
            // The rows may have gone to others meanwhile, and from here.
            gate.judge_read(&lookup)?;
            Ok(found)
        };
        run_blocking(&*self.env, read).await
    }

    /// Reads aside in its turn, if anybody waits for it then, and hands on what is found.
    pub(crate) fn read_behind(
        self: &Arc<Self>,
        lookup: Lookup,
        then: impl FnOnce(Result<Found, Turned>) + Send + 'static,
    ) {
        let Some(place) = self.aside.queue() else {
            return then(Err(Turned::Away(Refusal::Overloaded)));
        };
        let gate = Arc::clone(self);
        self.aside.take_turn(Some(place), async move {
            let found = match gate.env.now() < lookup.deadline {
                true => gate.read_aside(lookup).await,
                false => Err(Turned::Away(Refusal::Expired)),
            };
            then(found);
        });
    }

    fn judge_read(&self, lookup: &Lookup) -> Result<(), Turned> {
        let rows = (lookup.keyspace, lookup.partition);
        self.topology.with(|it| it.admits(self.own, Access::Read, rows, lookup.epoch))
    }

    /// Whether this node answers for the rows that are to be listed, and has them all.
    pub(crate) fn admits_list(&self, list: &List) -> Result<(), Turned> {
        let List { keyspace, partition, epoch, .. } = *list;
        self.topology.with(|topology| {
            topology.check_keyspace(keyspace)?;
            topology.admits(self.own, Access::Read, (keyspace, partition), epoch)
        })?;
        match self.replica.is_complete() {
            true => Ok(()),
            false => Err(Turned::Away(Refusal::NotServing)),
        }
    }
}
