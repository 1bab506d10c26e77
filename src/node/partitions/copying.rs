//! Copies rows of partitions from other nodes, for either of two reasons: this node has lost its
//! engine ([`crate::node::partitions::refill`]), or a partition moves to it
//! ([`crate::node::partitions::transfers`]).
//!
//! A partition is copied from one source after another. It is complete when so many of them have
//! been gone through that every write acknowledged by the keyspace's default write quorum must be
//! among what they had. A source that is still refilling, or whose rows are damaged, does not count
//! towards that, unless all sources have been heard: then nobody knows more.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use crate::node::context::env::run_blocking;
use crate::node::context::pacing::PacedRate;
use crate::node::peers::calls::PeerCalls;
use crate::node::replica::committer::{ReplyTo, Submission};
use crate::node::replica::ownership_check::OwnershipCheck;
use crate::protocol::digest::Digest;
use crate::protocol::message::{
    Class, Compare, Message, Refusal, RequestId, Scan, ScanPage, ScanReply,
};
use crate::protocol::planted::{Planted, planted};
use crate::protocol::reaping::{ReapFloor, burial};
use crate::protocol::version::merging::is_sound;
use crate::types::{Epoch, Key, Moment, NodeId, Place, Record, Row, Timestamp};

/// Bytes of one page.
const PAGE_BYTES: u32 = 256 << 10;

/// Bytes of a stretch that is compared: what one differing row costs at most.
const STRETCH_BYTES: u32 = 64 << 10;

/// How long one page is waited for before it is asked for again.
const PAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a source that has too much to do is asked again and again for the same page, rather
/// than for the whole partition later.
const PATIENCE: Duration = Duration::from_secs(30);

/// How long to wait before that.
const PAUSE: Duration = Duration::from_millis(100);

/// A byte that is read and compared counts for so much less than one that is listed.
pub(super) const LISTED_PER_READ: u64 = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    /// This node lost its engine: it takes all rows that there are.
    Loss,
    /// Partitions move here. The digest of what is here already is sent along, stretch by stretch,
    /// and only what differs comes back. So the first source sends the rows, the others next to
    /// nothing, and a copy that was interrupted goes on where it was.
    Move,
}

/// The state of a source whose rows were copied to the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Heard {
    /// It could not tell what there is of some keys.
    Partial,
    /// It told all that it has acknowledged.
    Sound,
}

pub(crate) struct Copier {
    pub(crate) gate: Arc<OwnershipCheck>,
    calls: Arc<PeerCalls>,
    rate: PacedRate,
    reason: Reason,
    /// The sources that were gone through, and need not be again.
    pub(super) heard: Mutex<BTreeMap<(Place, NodeId), Heard>>,
    /// Told when more can be copied than before.
    pub(super) woken: Notify,
}

impl Copier {
    pub(crate) fn new(
        gate: &Arc<OwnershipCheck>,
        calls: &Arc<PeerCalls>,
        rate: PacedRate,
        reason: Reason,
    ) -> Copier {
        let gate = Arc::clone(gate);
        let calls = Arc::clone(calls);
        Copier { gate, calls, rate, reason, heard: Mutex::default(), woken: Notify::new() }
    }

    /// Looks at once whether more can be copied.
    pub(crate) fn wake(&self) {
        if self.reason == Reason::Loss {
            // A source that was not complete may be so by now.
            self.heard.lock().retain(|_, heard| *heard == Heard::Sound);
        }
        self.woken.notify_one();
    }

    /// Copies a partition from those of these sources that can be reached and are not over. One
    /// that refuses is left alone from then on.
    pub(super) async fn copy(
        &self,
        place: Place,
        sources: impl IntoIterator<Item = NodeId>,
        epoch: Epoch,
        refusing: &mut BTreeSet<NodeId>,
    ) {
        let keyspace = place.0.0;
        let partition = place.1.0;
        for source in sources {
            let is_over = self.heard(place, source).is_some();
            if is_over || refusing.contains(&source) || !self.calls.transport.is_connected(source) {
                continue;
            }
            let heard = match self.go_through(place, source, epoch).await {
                Ok(heard) => heard,
                // More of its rows are damaged than a page names.
                Err(Refusal::Corrupt) => Some(Heard::Partial),
                Err(refusal) => {
                    let copy = if self.reason == Reason::Loss { "refill" } else { "transfer" };
                    tracing::debug!(keyspace, partition, %source, %refusal, "{copy}");
                    refusing.insert(source);
                    continue;
                }
            };
            if heard == Some(Heard::Partial) && self.reason == Reason::Move {
                tracing::error!(keyspace, partition, %source,
                    "rows of a partition that moves are damaged at this source; others are asked");
            }
            self.heard.lock().extend(heard.map(|heard| ((place, source), heard)));
        }
    }

    fn heard(&self, place: Place, source: NodeId) -> Option<Heard> {
        self.heard.lock().get(&(place, source)).copied()
    }

    /// Whether enough was heard of a partition.
    pub(super) fn is_satisfied(&self, place: Place, wanted: &Wanted) -> bool {
        let is_connected = |source| self.calls.transport.is_connected(source);
        wanted.is_satisfied(|source| self.heard(place, source), is_connected)
    }

    /// Takes what a source has and this node has not; says what the source was all along, or
    /// nothing if it refills itself and is to be gone through again. The source must have heard of
    /// the ring of that epoch.
    async fn go_through(
        &self,
        place: Place,
        source: NodeId,
        epoch: Epoch,
    ) -> Result<Option<Heard>, Refusal> {
        let mut after = None;
        let mut complete = true;
        let mut damaged = 0;
        let floor = self.burying_floor(place);
        loop {
            self.gate.replica.admission.wait(Class::Transfer).await;
            self.rate.ready().await;
            let mut scan = scan(place, after.clone(), epoch);
            if self.reason == Reason::Move {
                scan.compare = self.compare(&scan).await?;
            }
            let has_rows = scan.compare.is_some();
            let up_to = scan.compare.as_ref().and_then(|here| here.up_to.clone());
            let reply = self.ask(source, scan).await?;
            complete &= reply.complete;
            let mut page = reply.outcome?;
            // Rows that no sound node has are as good as damaged there; they are not kept.
            let unsound = page.rows.iter().filter(|(_, record)| !is_sound(place.0.merge(), record));
            page.damaged.extend(unsound.map(|(key, _)| key.clone()));
            if !planted(Planted::DamageOverlooked) {
                damaged += page.damaged.len() as u64;
            }
            let (last, done) = match page.same {
                true => (up_to.clone(), up_to.is_none()),
                false => (page.rows.last().map(|(key, _)| key.clone()), page.done),
            };
            if !page.same && reply.complete && has_rows && floor.at > Timestamp::default() {
                self.bury(place, floor, after.clone(), &page).await?;
            }
            after = last.or(after);
            self.take(place, page).await?;
            if !done {
                continue;
            }
            if self.reason == Reason::Move {
                self.gate.replica.metrics.damaged_rows_missed.inc_by(damaged);
            }
            return Ok(match (complete, damaged) {
                (true, 0) => Some(Heard::Sound),
                (false, _) if self.reason == Reason::Move => None,
                // Of two nodes that refill neither waits for the other.
                _ => Some(Heard::Partial),
            });
        }
    }

    /// The rows that are here already behind the key of a scan, for its source to compare.
    async fn compare(&self, scan: &Scan) -> Result<Option<Compare>, Refusal> {
        let replica = Arc::clone(&self.gate.replica);
        let here = Scan { page_bytes_max: STRETCH_BYTES, ..scan.clone() };
        let here = match run_blocking(&*self.gate.env, move || replica.scan(&here)).await {
            // More rows are damaged here than a page names: what the source has comes whole.
            Err(Refusal::Corrupt) => return Ok(None),
            here => here?,
        };
        self.rate.pay(here.cost_bytes() / LISTED_PER_READ);
        Ok(digested(&here))
    }

    /// Asks a source for a page; again for a while, if it has too much to do.
    async fn ask(&self, source: NodeId, scan: Scan) -> Result<ScanReply, Refusal> {
        let env = &self.gate.env;
        let until = env.now() + PATIENCE;
        loop {
            let scan = scan.clone();
            let message = |request| Message::Scan(Scan { request, ..scan });
            let call = self.calls.send(source, Class::Transfer, message)?;
            let Message::ScanReply(reply) = self.calls.reply(call, PAGE_TIMEOUT).await? else {
                return Err(Refusal::NotServing);
            };
            if reply.outcome != Err(Refusal::Overloaded) || env.now() >= until {
                return Ok(reply);
            }
            env.sleep_until(env.now() + PAUSE).await;
        }
    }

    /// Counts the rows of a page, and makes them durable here.
    async fn take(&self, place: Place, page: ScanPage) -> Result<(), Refusal> {
        let metrics = &self.gate.replica.metrics;
        let rows = page.rows.len() as u64;
        let bytes = page.cost_bytes();
        match self.reason {
            Reason::Loss => {
                metrics.damaged_rows_missed.inc_by(page.damaged.len() as u64);
                metrics.refill_rows.inc_by(rows);
                metrics.refill_bytes.inc_by(bytes);
            }
            Reason::Move => {
                metrics.transfer_rows.inc_by(rows);
                metrics.transfer_bytes.inc_by(bytes);
            }
        }
        self.rate.pay(bytes);
        self.keep(place, page.rows).await
    }

    /// Makes rows durable here.
    async fn keep(
        &self,
        (keyspace, partition): Place,
        rows: Vec<(Key, Record)>,
    ) -> Result<(), Refusal> {
        let Some(last) = rows.len().checked_sub(1) else { return Ok(()) };
        let mut waiting = Vec::new();
        let submissions = rows.into_iter().enumerate().map(|(index, (key, record))| {
            // They become durable together, but of those that are joined each may be refused.
            let reply_to = if index == last || keyspace.merge().joins() {
                let (sender, durable) = oneshot::channel();
                waiting.push(durable);
                ReplyTo::Waiter(sender)
            } else {
                ReplyTo::Nobody
            };
            let row = Row { keyspace, key, record };
            Submission { row, mint: None, partition, expires: Moment(u64::MAX), reply_to }
        });
        self.gate.replica.committer.submit(submissions)?;
        for durable in waiting {
            match durable.await.unwrap_or(Err(Refusal::NotServing)) {
                // It is none that a sound node has, and named as damaged.
                Ok(()) | Err(Refusal::Corrupt) => {}
                refused => return refused,
            }
        }
        Ok(())
    }
}

/// Rows that a node still has of a partition from the time before it lost it, as it comes back.
///
/// Rows whose delete was reaped meanwhile would come back to life with them. Below the
/// partition's floor its present owners have everything that there is, so what they do not have is
/// to go: it is buried, under a tombstone that the floor hides, or under a row without it.
impl Copier {
    /// The floor below which rows are to go that the present owners do not have; none where this
    /// node is one of them.
    fn burying_floor(&self, (keyspace, partition): Place) -> ReapFloor {
        let topology = self.gate.topology.load();
        let owns = topology.placement(keyspace).is_some_and(|placement| {
            placement.write_rings(partition).present.primaries(partition).contains(&self.gate.own)
        });
        match owns || planted(Planted::LeftoversKept) {
            true => ReapFloor::default(),
            false => topology.reap_floor(partition),
        }
    }

    /// Buries what lies here behind a key, as far as a source's page goes, and is not in it.
    async fn bury(
        &self,
        place: Place,
        floor: ReapFloor,
        mut after: Option<Key>,
        page: &ScanPage,
    ) -> Result<(), Refusal> {
        let listed = page.rows.iter().map(|(key, _)| key);
        // Of a row that is damaged there the other owners say whether it is to go.
        let theirs: BTreeSet<&Key> = listed.chain(&page.damaged).collect();
        let end = page.rows.last().map(|(key, _)| key).filter(|_| !page.done);
        loop {
            let store = Arc::clone(&self.gate.replica.store);
            let from = after.take();
            let scan = move || store.scan(place, from.as_ref(), STRETCH_BYTES as usize);
            let here = run_blocking(&*self.gate.env, scan).await.map_err(|_| Refusal::Storage)?;
            let last = here.rows.last().map(|(key, _)| key.clone());
            let is_left = |(key, record): &(Key, _)| {
                end.is_none_or(|end| key <= end) && floor.covers(record) && !theirs.contains(key)
            };
            let left = here.rows.into_iter().filter(is_left);
            let rows = left.map(|(key, record)| (key, burial(place.0.merge(), &record))).collect();
            self.keep(place, rows).await?;
            let is_behind = last.as_ref().is_none_or(|last| end.is_some_and(|end| last >= end));
            if here.done || is_behind {
                return Ok(());
            }
            after = last;
        }
    }
}

/// The digest of the rows that are here; `None` where there are none. A source would go through all
/// that it has left, for each page anew, only to find that this is something else.
fn digested(here: &ScanPage) -> Option<Compare> {
    let (last, _) = here.rows.last()?;
    let mut digest = Digest::default();
    here.rows.iter().for_each(|(key, record)| digest.add(key, record.version));
    Some(Compare { up_to: (!here.done).then(|| last.clone()), digest: digest.value() })
}

/// The request for the page behind a key.
fn scan((keyspace, partition): Place, after: Option<Key>, epoch: Epoch) -> Scan {
    let request = RequestId(0);
    let compare = None;
    let page_bytes_max = PAGE_BYTES;
    Scan { request, keyspace, partition, after, epoch, compare, page_bytes_max }
}

/// The nodes to copy a partition's rows from.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Wanted {
    pub(super) sources: BTreeSet<NodeId>,
    /// Those among them on whom acknowledged writes must be found.
    pub(super) holders: BTreeSet<NodeId>,
    /// How many of the holders must have told all that they have acknowledged.
    pub(super) enough: usize,
    /// Those that give the partition up, and its rows with it: none is left out, even if it has to
    /// be waited for.
    pub(super) leaving: BTreeSet<NodeId>,
}

impl Wanted {
    pub(super) fn is_satisfied(
        &self,
        heard: impl Fn(NodeId) -> Option<Heard>,
        connected: impl Fn(NodeId) -> bool,
    ) -> bool {
        let is_over = |source: &NodeId| heard(*source).is_some();
        if self.sources.iter().all(is_over) {
            return true;
        }
        let is_sound = |source: &&NodeId| heard(**source) == Some(Heard::Sound);
        let sound = self.holders.iter().filter(is_sound).count();
        if planted(Planted::SyncedAfterOneSource) && sound > 0 {
            return true;
        }
        let missed = self.sources.iter().any(|source| !is_over(source) && connected(*source));
        sound >= self.enough && !missed && self.leaving.iter().all(is_over)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Version;

    #[test]
    fn a_source_compares_only_what_is_here() {
        let row = (Key::from("k"), Record::new(Version::NONE, None));
        let up_to = |rows, done| digested(&ScanPage { rows, done, ..ScanPage::default() });
        assert_eq!(up_to(Vec::new(), true), None, "it would read all that it has");
        let last = |done| up_to(vec![row.clone()], done).expect("there is a row").up_to;
        assert_eq!([last(false), last(true)], [Some(Key::from("k")), None]);
    }
}
