//! Serves peers that list partitions of this node: off the message path, a few at a time.
//!
//! A node that takes over a partition names the version of the ring by which the partition moves.
//! This node lists no rows before it serves by that ring, and before all writes that it took in
//! until then are visible. From then on it takes no write that the new owners do not get, too.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;

use crate::node::context::env::run_blocking;
use crate::node::context::pacing::PacedRate;
use crate::node::partitions::copying::LISTED_PER_READ;
use crate::node::peers::calls::PeerCalls;
use crate::node::replica::Replica;
use crate::node::replica::ownership_check::OwnershipCheck;
use crate::protocol::digest::Digest;
use crate::protocol::message::{Class, Message, Refusal, RequestId, Scan, ScanPage, ScanReply};
use crate::protocol::planted::{Planted, planted};
use crate::types::{Epoch, Key, NodeId};

/// Pages read at once for all peers.
const SCANS_AT_ONCE_MAX: usize = 4;

/// Pages that wait for their turn; further ones are refused, and asked for again.
const SCANS_WAITING_MAX: usize = 64;

/// How long a page may wait for the rate: who asked waits longer than that, and asks for less often
/// than it is answered.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// Bytes of a page when the node is slowest: a smaller one costs more to ask for than to read.
const PAGE_BYTES_MIN: u32 = 32 << 10;

pub(crate) struct Scans {
    gate: Arc<OwnershipCheck>,
    calls: Arc<PeerCalls>,
    slots: Semaphore,
    queue: Arc<Semaphore>,
    rate: PacedRate,
}

impl Scans {
    pub(crate) fn new(
        gate: &Arc<OwnershipCheck>,
        calls: &Arc<PeerCalls>,
        rate: PacedRate,
    ) -> Arc<Scans> {
        let gate = Arc::clone(gate);
        let calls = Arc::clone(calls);
        let slots = Semaphore::new(SCANS_AT_ONCE_MAX);
        let queue = Arc::new(Semaphore::new(SCANS_AT_ONCE_MAX + SCANS_WAITING_MAX));
        Arc::new(Scans { gate, calls, slots, queue, rate })
    }

    /// Reads one page and sends it, or refuses when too many are being read, or clients have more
    /// than enough for this node to do.
    pub(crate) fn serve(self: &Arc<Self>, from: NodeId, scan: Scan) {
        let has_time = self.gate.replica.admission.admits(Class::Transfer);
        let place = Arc::clone(&self.queue).try_acquire_owned().ok().filter(|_| has_time);
        let Some(place) = place else {
            return self.send(from, refused(scan.request, Refusal::Overloaded));
        };
        if self.gate.topology.load().epoch < scan.epoch && !planted(Planted::UnfencedSource) {
            return self.send(from, refused(scan.request, Refusal::NotServing));
        }
        let me = Arc::clone(self);
        self.gate.tasks.spawn_until_stop(async move {
            let reply = me.reply_to(scan).await;
            me.send(from, reply);
            drop(place);
        });
    }

    /// The page, when its turn has come.
    async fn reply_to(&self, scan: Scan) -> ScanReply {
        let request = scan.request;
        let env = &self.gate.env;
        let longest = env.now() + WAIT_MAX;
        // The semaphore is never closed.
        let _slot = self.slots.acquire().await;
        // In its slot, or all that wait would take the rate for theirs at once.
        tokio::select! { biased;
            () = self.rate.ready() => {}
            () = env.sleep_until(longest) => {}
        }
        let page_bytes_max = self.rate.part_of(scan.page_bytes_max).max(PAGE_BYTES_MIN);
        let scan = Scan { page_bytes_max: page_bytes_max.min(scan.page_bytes_max), ..scan };
        let begins = scan.epoch > Epoch(0) && scan.after.is_none();
        if begins && let Err(refusal) = self.gate.replica.settle().await {
            return refused(request, refusal);
        }
        // Asked before the rows are read: what is complete then stays so.
        let complete = self.gate.replica.is_complete();
        let replica = Arc::clone(&self.gate.replica);
        let found = run_blocking(&**env, move || page(&replica, &scan)).await;
        let outcome = found.map(|(page, read)| {
            self.rate.pay(page.cost_bytes().max(read / LISTED_PER_READ));
            page
        });
        ScanReply { request, outcome, complete }
    }

    fn send(&self, to: NodeId, reply: ScanReply) {
        self.calls.answer(to, Class::Transfer, Message::ScanReply(reply));
    }
}

pub(crate) fn refused(request: RequestId, refusal: Refusal) -> ScanReply {
    ScanReply { request, outcome: Err(refusal), complete: false }
}

/// A page, or that the asker has the same; and how many bytes were read for it.
fn page(replica: &Replica, scan: &Scan) -> Result<(ScanPage, u64), Refusal> {
    let listed = replica.scan(scan)?;
    let mut read = listed.cost_bytes();
    let Some(theirs) = &scan.compare else { return Ok((listed, read)) };
    let is_within = |key: &Key| theirs.up_to.as_ref().is_none_or(|last| key <= last);
    let mut digest = Digest::default();
    let mut damaged = listed.damaged.clone();
    let mut next = None;
    loop {
        let page = next.as_ref().unwrap_or(&listed);
        let within = page.rows.iter().take_while(|(key, _)| is_within(key));
        within.for_each(|(key, record)| digest.add(key, record.version));
        let after = page.rows.last().map(|(key, _)| key.clone());
        if page.done || after.as_ref().is_none_or(|last| !is_within(last)) {
            break;
        }
        let page = replica.scan(&Scan { after, ..scan.clone() })?;
        read += page.cost_bytes();
        damaged.extend(page.damaged.iter().cloned());
        next = Some(page);
    }
    match digest.value() == theirs.digest {
        true => Ok((ScanPage { same: true, damaged, ..ScanPage::default() }, read)),
        false => Ok((listed, read)),
    }
}
