//! This node as a replica: what it does with rows and questions, its own or a peer's.

pub(crate) mod admission;
pub(crate) mod committer;
pub(crate) mod encrypting;
pub(crate) mod fence;
pub(crate) mod flusher;
pub(crate) mod group_rows;
pub(crate) mod held_values;
pub mod local;
pub(crate) mod ownership_check;

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::config::live::LiveSettings;
use crate::node::context::clock::Clock;
use crate::node::context::env::Env;
use crate::node::context::health::Health;
use crate::node::context::hot_keys::KeySampler;
use crate::node::context::identity::IdentityKeeper;
use crate::node::context::meters::Meters;
use crate::node::context::traces::Tracer;
use crate::node::replica::admission::Admission;
use crate::node::replica::committer::{Committer, Mint, ReplyTo, Submission};
use crate::protocol::merkle::{BRANCHES, Buckets};
use crate::protocol::message::{
    Answer, Class, Found, Holding, List, ListPage, Question, Refusal, Scan, ScanPage, Want,
};
use crate::storage::data_keys::Upkeep;
use crate::storage::files::Files;
use crate::storage::hint_log::HintLog;
use crate::storage::store::{Pass, Store, StoreError};
use crate::telemetry::Metrics;
use crate::types::{Epoch, Key, KeyspaceId, Moment, PartitionId, Record, Row, Timestamp};

/// The most bytes of one page of a scan, whatever was asked.
const SCAN_PAGE_BYTES_MAX: usize = 1 << 20;

/// Serves the rows of this node. It has all parts of the node that need no cluster.
pub(crate) struct Replica {
    pub(crate) env: Arc<dyn Env>,
    pub(crate) live: LiveSettings,
    pub(crate) identity: Arc<IdentityKeeper>,
    pub(crate) health: Arc<Health>,
    pub(crate) clock: Arc<Clock>,
    pub(crate) store: Arc<Store>,
    pub(crate) committer: Arc<Committer>,
    pub(crate) admission: Admission,
    pub(crate) hint_log: Arc<HintLog>,
    pub(crate) meters: Arc<Meters>,
    pub(crate) hot_keys: KeySampler,
    encrypting: Encrypting,
    pub(crate) metrics: Arc<Metrics>,
    /// Absent unless the node has a collector for traces.
    pub(crate) tracer: Option<Arc<Tracer>>,
    /// The data directory, but for the engine.
    files: Arc<dyn Files>,
}

/// How many partitions of keyspaces there are to encrypt, and how many are; and with which keys.
#[derive(Default)]
struct Encrypting {
    all: AtomicUsize,
    done: AtomicUsize,
    keys: Mutex<Upkeep>,
}

/// A row of this node that is asked for.
#[derive(Clone, Debug)]
pub(crate) struct Lookup {
    pub(crate) keyspace: KeyspaceId,
    pub(crate) partition: PartitionId,
    pub(crate) key: Key,
    pub(crate) want: Want,
    /// The version of the ring by which this node was asked.
    pub(crate) epoch: Epoch,
    /// When nobody waits for it any more.
    pub(crate) deadline: Moment,
}

impl Replica {
    /// Queues a row for the log, or what is to be minted into it here; `reply_to` hears once it is
    /// durable, or that it was refused.
    ///
    /// # Errors
    /// A [`Refusal`] when it was not even queued; `reply_to` then hears nothing.
    pub(crate) fn write(
        &self,
        row: Row,
        mint: Option<Mint>,
        partition: PartitionId,
        (class, time_left): (Class, Duration),
        reply_to: ReplyTo,
    ) -> Result<(), Refusal> {
        self.check_keyspace(row.keyspace)?;
        if !self.admission.admits(class) {
            return Err(Refusal::Overloaded);
        }
        if mint.is_none() {
            self.admit_stamp(&row)?;
        }
        let expires = self.env.now() + time_left;
        let submission = Submission { row, mint, partition, expires, reply_to };
        self.committer.submit([submission]).inspect_err(|_| {
            self.metrics.writes_refused.inc();
        })
    }

    /// Takes notice of a row's stamp. One that lies ahead of this clock is taken all the same: a
    /// later write is stamped above it.
    pub(crate) fn admit_stamp(&self, row: &Row) -> Result<(), Refusal> {
        let stamp = row.record.version.timestamp;
        self.clock.observe(stamp);
        match stamp < Timestamp::HORIZON {
            true => Ok(()),
            false => Err(Refusal::ClockOffset),
        }
    }

    /// Reads this node's copy of a key. May block on the disk.
    pub(crate) fn read(&self, lookup: &Lookup) -> Result<Found, Refusal> {
        let Lookup { keyspace, partition, key, .. } = lookup;
        self.check_keyspace(*keyspace)?;
        // Asked before the row is: what is complete then stays so.
        let complete = self.is_complete();
        let record = self.store.read((*keyspace, *partition), key).map_err(|e| self.refuse(&e))?;
        self.found(record, lookup.want, complete)
    }

    /// Reads this node's copy of a key; `None` where that may have to wait for the disk.
    pub(crate) fn read_at_once(&self, lookup: &Lookup) -> Result<Option<Found>, Refusal> {
        let Lookup { keyspace, partition, key, .. } = lookup;
        self.check_keyspace(*keyspace)?;
        let complete = self.is_complete();
        let read = self.store.read_at_once((*keyspace, *partition), key);
        let record = read.map_err(|error| self.refuse(&error))?;
        record.map(|record| self.found(record, lookup.want, complete)).transpose()
    }

    /// False while this node may lack rows that it should have.
    pub(crate) fn is_complete(&self) -> bool {
        !self.health.is_rebuilding()
    }

    /// Resolves once everything that was queued for the log by now is durable and visible, or will
    /// never be.
    pub(crate) async fn settle(&self) -> Result<(), Refusal> {
        let (sender, settled) = oneshot::channel();
        self.committer.submit_group(Vec::new(), ReplyTo::Waiter(sender))?;
        settled.await.unwrap_or(Err(Refusal::LogFailed))
    }

    /// One page of a partition's rows. May block on the disk.
    pub(crate) fn scan(&self, scan: &Scan) -> Result<ScanPage, Refusal> {
        self.check_keyspace(scan.keyspace)?;
        let bytes_max = (scan.page_bytes_max as usize).min(SCAN_PAGE_BYTES_MAX);
        self.store
            .scan((scan.keyspace, scan.partition), scan.after.as_ref(), bytes_max)
            .map_err(|error| self.refuse(&error))
    }

    /// Answers a question about a partition from its hash tree, or from its rows. May block on the
    /// disk for as long as it takes to go through the partition.
    pub(crate) fn answer(
        &self,
        (keyspace, partition): (KeyspaceId, PartitionId),
        question: &Question,
        pass: Pass,
    ) -> Result<Answer, Refusal> {
        self.check_keyspace(keyspace)?;
        if let Question::Rows { buckets, after } = question {
            let buckets: Buckets = buckets.iter().copied().collect();
            let list = self.store.rows_of((keyspace, partition), &buckets, after.clone());
            return list.map(Answer::Rows).map_err(|error| self.refuse(&error));
        }
        let hashed = self.store.hashed((keyspace, partition), pass);
        let hashed = hashed.map_err(|error| self.refuse(&error))?;
        self.metrics.anti_entropy_rows_hashed.inc_by(hashed.rows);
        if hashed.wrong_buckets > 0 {
            let keyspace = keyspace.0;
            let partition = partition.0;
            let buckets = hashed.wrong_buckets;
            tracing::warn!(keyspace, partition, buckets, "rows changed that nobody wrote to");
            self.metrics.anti_entropy_wrong_buckets.inc_by(u64::from(buckets));
        }
        let tree = hashed.tree;
        Ok(Answer::Hashes(match question {
            Question::Branches => tree.branches(),
            Question::Buckets(branches) => {
                branches.iter().take(BRANCHES).flat_map(|branch| tree.buckets(*branch)).collect()
            }
            Question::Root | Question::Rows { .. } => vec![tree.root()],
        }))
    }

    /// One page of what a client wants listed of a partition. May block on the disk.
    pub(crate) fn list(&self, list: &List) -> Result<ListPage, Refusal> {
        self.check_keyspace(list.keyspace)?;
        self.store
            .list((list.keyspace, list.partition), &list.range)
            .map_err(|error| self.refuse(&error))
    }

    /// A keyspace that this node has not heard of has no rows here yet, and gets none: its
    /// replication, and whether it is leaderless at all, is not known.
    fn check_keyspace(&self, keyspace: KeyspaceId) -> Result<(), Refusal> {
        match self.store.has_keyspace(keyspace) {
            true => Ok(()),
            false if self.store.is_dropped(keyspace) => Err(Refusal::KeyspaceDropped),
            false => Err(Refusal::NotServing),
        }
    }

    fn refuse(&self, error: &StoreError) -> Refusal {
        if error.is_damage() {
            tracing::warn!(%error, "a stored row is damaged; it is repaired from its replicas");
            return Refusal::Corrupt;
        }
        self.health.fail(format!("the storage engine failed: {error}"));
        Refusal::Storage
    }

    fn found(&self, record: Option<Record>, want: Want, complete: bool) -> Result<Found, Refusal> {
        let holding = match (record, want) {
            (None, _) => None,
            (Some(record), Want::Version) => Some(Holding::Version(record.version)),
            (Some(record), Want::Value) => {
                let held = self.admission.values.hold_record(record);
                Some(Holding::Record(held.map_err(|_| Refusal::Overloaded)?))
            }
        };
        Ok(Found { holding, complete })
    }
}
