//! Has reap floors rise, holds to them, and frees what they have reaped.
//!
//! [`crate::protocol::reaping`] says what a floor is and what makes one. Here the parts of one node
//! in it come together: its promise ([`crate::node::replica::fence`]), what exchanges have shown
//! ([`AntiEntropy`]), the telling of it to the system group, and the floors that come back.
//!
//! A data directory that was put back to an earlier state has rows that were deleted since, and a
//! promise that is older than floors it took part in. Such a node must neither answer nor compare:
//! it gives all its rows up and stops, and its next start takes them from the others anew. So no
//! promise is made before the node has heard all that was decided before it started.
//!
//! Strong keyspaces have no floors: what a row was is decided by their groups' logs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::config::units::about_time;
use crate::node::context::env::run_blocking;
use crate::node::context::status::Activity;
use crate::node::context::tasks::Stop;
use crate::node::partitions::anti_entropy::{AntiEntropy, pairs};
use crate::node::raft::begin::GroupHandles;
use crate::node::raft::system::DECISION_TIMEOUT;
use crate::node::replica::committer::ReplyTo;
use crate::node::replica::ownership_check::OwnershipCheck;
use crate::node::topology::Topology;
use crate::protocol::message::{Class, Refusal};
use crate::protocol::pace::Throttle;
use crate::protocol::planted::{Planted, planted};
use crate::protocol::reaping::{FENCE_STEPS, ReapFloor, Share, shared_partitions};
use crate::protocol::system::SystemCommand;
use crate::protocol::system::placing::partition_ids;
use crate::storage::store::StoreError;
use crate::storage::wal::LogRecord;
use crate::types::{Key, Moment, PartitionId, Place, Timestamp};

/// The least and the most time between two looks whether there is something to tell.
const LOOK_INTERVALS: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(30));

/// Rows that are looked at in one turn of a blocking thread.
const TURN_ROWS: usize = 1024;

/// The time whose rows may be read at once.
const SWEEP_BURST: Duration = Duration::from_millis(100);

/// The failure that a node reports when its rows are of no use any more.
const OUTDATED: &str = "this node's rows are older than deletes that were reaped since: its data \
                        directory was put back to an earlier state. The rows are given up; start \
                        the node again, and it takes them from the others anew";

/// State that the task remembers from one look to the next.
#[derive(Default)]
pub(crate) struct Seen {
    floors: BTreeMap<Place, ReapFloor>,
    /// Floors by which places have been freed.
    freed: BTreeMap<Place, ReapFloor>,
    told: BTreeMap<PartitionId, Share>,
}

/// The way through all rows. It begins anew at each start and whenever floors rise, so with much
/// data and many deletes it never ends, and has to keep to a rate.
struct Sweep {
    rate: Throttle,
    /// The place at which the rate has stopped it, its floor when it was begun, and the last key.
    begun: Option<(Place, ReapFloor, Option<Key>)>,
}

pub(crate) struct TombstoneGc {
    pub(crate) gate: Arc<OwnershipCheck>,
    pub(crate) anti_entropy: Arc<AntiEntropy>,
    pub(crate) groups: GroupHandles,
    pub(crate) seen: Mutex<Seen>,
}

impl TombstoneGc {
    /// Follows the floors, tells and frees, until asked to stop.
    pub(crate) async fn run(self: Arc<Self>, mut stop: Stop) {
        let mut topologies = self.gate.topology.follow();
        let mut next_look = self.gate.env.now();
        let reap_after = self.gate.fence.reap_after;
        let rate = self.gate.replica.live.anti_entropy_read_bytes_per_second.get();
        let mut sweep = Sweep { rate: Throttle::new(rate, SWEEP_BURST), begun: None };
        while !stop.is_requested() {
            let topology = self.gate.topology.load();
            self.take_floors(&topology);
            self.enter(&topology).await;
            if self.gate.env.now() >= next_look {
                let (least, most) = LOOK_INTERVALS;
                let interval = (reap_after / FENCE_STEPS).clamp(least, most);
                next_look = self.gate.env.now() + interval;
                self.tell().await;
            }
            let goes_on_at = stop.or(self.free(&mut sweep)).await.flatten();
            let wake_at = goes_on_at.map_or(next_look, |at| at.min(next_look));
            tokio::select! { biased;
                () = stop.requested() => {}
                changed = topologies.changed() => if changed.is_err() { return },
                () = self.gate.env.sleep_until(wake_at) => {}
            }
        }
    }

    pub(crate) fn activity(&self) -> Activity {
        let seen = self.seen.lock();
        let waiting = seen.floors.iter().filter(|it| seen.freed.get(it.0) != Some(it.1)).count();
        let oldest = seen.floors.values().map(|floor| floor.at.wall_ms()).min().unwrap_or_default();
        let ago = about_time(self.gate.env.wall_ms().saturating_sub(oldest));
        let reaped = self.gate.replica.metrics.rows_reaped.get();
        let (state, detail) = match (self.gate.fence.reap_after.is_zero(), seen.floors.len()) {
            (true, _) => ("off", "deletes are kept for ever (--reap-after 0s)".to_owned()),
            (false, 0) => ("idle", "no partition is shared by all its owners yet".to_owned()),
            (false, places) => (
                if waiting > 0 { "busy" } else { "idle" },
                format!(
                    "deletes of {places} partitions and keyspaces are reaped, of all of them up \
                     to {ago} ago; {waiting} are to be freed, {reaped} rows were"
                ),
            ),
        };
        Activity { name: "reaping", state, detail }
    }

    /// Promises for everything that was taken over from those who share it. Blocks on the disk.
    pub(crate) fn promise_for_all(&self) {
        let topology = self.gate.topology.load();
        let floors = partition_ids(topology.ring.partitions()).map(|it| topology.reap_floor(it).at);
        let highest = floors.max().unwrap_or_default();
        self.gate.fence.heed(highest);
        if let Err(error) = self.gate.replica.identity.keep_reap_fence(highest) {
            tracing::error!(%error, "the reap fence could not be kept");
        }
    }

    /// Hides what has been reaped by now.
    fn take_floors(&self, topology: &Topology) {
        let owned = topology.places().filter(|(it, placed)| placed.owns(self.gate.own, it.1));
        let of_owned = owned.map(|(place, _)| (place, topology.reap_floor(place.1)));
        let floors: BTreeMap<Place, ReapFloor> =
            of_owned.filter(|(_, floor)| floor.at > Timestamp::default()).collect();
        let mut seen = self.seen.lock();
        if seen.floors != floors {
            self.gate.replica.store.set_floors(floors.clone());
            seen.freed.retain(|place, _| floors.contains_key(place));
            seen.floors = floors;
        }
    }

    /// Begins to promise once everything is known that was decided before this start; gives up if
    /// that shows rows from before a floor that this node has promised for.
    async fn enter(&self, topology: &Topology) {
        let fence = &self.gate.fence;
        let owned = topology.places_of(self.gate.own);
        let highest = owned.map(|((_, partition), ..)| topology.reap_floor(partition).at).max();
        let Some(highest) = highest.filter(|at| *at > fence.promised()) else {
            if self.has_heard() {
                fence.open();
            }
            return;
        };
        if fence.is_open() {
            // Rows that came with what was decided since: they were taken over from those who share
            // them.
            let _tried_again_at_the_next_look = fence.promise(highest).await;
        } else if self.has_heard() {
            match self.gate.replica.is_complete() && !planted(Planted::OutdatedRowsKept) {
                true => self.give_up(topology).await,
                false => fence.open(),
            }
        }
    }

    /// Whether the system group has told this node of everything up to its present start.
    fn has_heard(&self) -> bool {
        let Some(state) = self.groups.gateway.system() else { return false };
        let known = state.members().get(&self.gate.own);
        known.is_some_and(|known| {
            known.member.incarnation == self.gate.replica.identity.incarnation()
                && known.member.revision >= self.gate.replica.identity.generation()
        })
    }

    /// Gives up all rows, and has the node serve no more: its next start takes them from others.
    async fn give_up(&self, topology: &Topology) {
        let dropped = topology
            .places()
            .map(|((keyspace, partition), _)| LogRecord::DropPartition(keyspace, partition));
        let queued = self.gate.replica.committer.submit_group(dropped.collect(), ReplyTo::Nobody);
        let is_settled = queued.is_ok() && self.gate.replica.settle().await.is_ok();
        let identity = Arc::clone(&self.gate.replica.identity);
        let kept =
            run_blocking(&*self.gate.env, move || identity.change(|it| it.outdated = true)).await;
        if is_settled && kept.is_ok() {
            self.gate.replica.health.fail(OUTDATED.to_owned());
        }
    }

    /// Tells the system group what is new.
    async fn tell(&self) {
        let news = match self.news().await {
            Ok(news) if news.is_empty() => return,
            Ok(news) => news,
            Err(refusal) => return tracing::debug!(%refusal, "nothing can be promised now"),
        };
        let node = self.gate.own;
        let incarnation = self.gate.replica.identity.incarnation();
        let command = SystemCommand::Shared { node, incarnation, partitions: news.clone() };
        match self.groups.system.propose(command, DECISION_TIMEOUT).await {
            Ok(_) => self.seen.lock().told.extend(news),
            Err(error) => tracing::debug!(%error, "the system group was not told what is shared"),
        }
    }

    async fn news(&self) -> Result<BTreeMap<PartitionId, Share>, Refusal> {
        let topology = self.gate.topology.load();
        if !topology.is_admitted || !self.gate.fence.is_open() || !self.gate.replica.is_complete() {
            return Ok(BTreeMap::new());
        }
        let own = Share { at: self.gate.fence.raise().await?, epoch: topology.epoch };
        let mut pairs = pairs(&topology, self.gate.own, false);
        let at_rest = topology.places_of(self.gate.own).filter(|(.., moves)| !moves);
        let at_rest = at_rest.map(|((_, partition), ..)| partition);
        let mut shares = self.anti_entropy.shares.lock();
        shares.retain(|pair, _| pairs.contains(pair));
        if planted(Planted::ReapedUnshared) {
            pairs.clear();
        }
        let compared = pairs.into_iter().filter(|pair| pair.peer > self.gate.own);
        let mut news = shared_partitions(&shares, at_rest, compared, own);
        drop(shares);
        let seen = self.seen.lock();
        news.retain(|partition, share| {
            share.at > topology.reap_floor(*partition).at && seen.told.get(partition) != Some(share)
        });
        Ok(news)
    }

    /// Frees what is reaped, the places first that have waited longest, as far as the rate allows.
    /// Returns when it allows more, if anything is left.
    async fn free(&self, sweep: &mut Sweep) -> Option<Moment> {
        let waiting: Vec<(Place, ReapFloor)> = {
            let seen = self.seen.lock();
            let floors = seen.floors.iter().filter(|it| seen.freed.get(it.0) != Some(it.1));
            let mut floors: Vec<_> = floors.map(|(place, floor)| (*place, *floor)).collect();
            let begun = sweep.begun.as_ref().map(|(place, ..)| *place);
            let freed_at = |place| seen.freed.get(&place).map(|floor| floor.at);
            floors.sort_by_key(|(place, _)| (Some(*place) != begun, freed_at(*place)));
            floors
        };
        // Rows that were accepted before their floor was known may lie below it.
        if waiting.is_empty() || self.gate.replica.settle().await.is_err() {
            return None;
        }
        for (place, floor) in waiting {
            match self.free_place(place, floor, sweep).await {
                Ok(true) => {}
                Ok(false) => return Some(sweep.rate.ready_at() + SWEEP_BURST / 2),
                Err(error) => {
                    self.gate.replica.health.fail(format!("the storage engine failed: {error}"));
                    break;
                }
            }
        }
        None
    }

    /// Goes on through a place; false if the rate has stopped it before its end.
    async fn free_place(
        &self,
        place: Place,
        floor: ReapFloor,
        sweep: &mut Sweep,
    ) -> Result<bool, StoreError> {
        let replica = &self.gate.replica;
        let env = &self.gate.env;
        let begun = sweep.begun.take().filter(|(of, ..)| *of == place);
        let (floor, mut after) = begun.map_or((floor, None), |(_, floor, after)| (floor, after));
        sweep.rate.set_rate(replica.live.anti_entropy_read_bytes_per_second.get(), env.now());
        while sweep.rate.is_ready(env.now()) {
            replica.admission.wait(Class::AntiEntropy).await;
            let store = Arc::clone(&replica.store);
            let turn = move || store.reap(place, after.as_ref(), TURN_ROWS);
            let reaped = run_blocking(&**env, turn).await?;
            replica.metrics.rows_reaped.inc_by(reaped.rows);
            sweep.rate.take(reaped.read_bytes, env.now());
            after = reaped.after;
            if after.is_none() {
                self.seen.lock().freed.insert(place, floor);
                return Ok(true);
            }
        }
        sweep.begun = Some((place, floor, after));
        Ok(false)
    }
}
