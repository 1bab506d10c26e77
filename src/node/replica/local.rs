//! The parts of a node that need no cluster: its storage, its clock and what they recovered.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::config::live::LiveSettings;
use crate::config::{ClusterSettings, Config, ROW_BYTES_MAX};
use crate::net::budget::ByteBudget;
use crate::node::context::clock::Clock;
use crate::node::context::env::Env;
use crate::node::context::health::Health;
use crate::node::context::hot_keys::KeySampler;
use crate::node::context::identity::IdentityKeeper;
use crate::node::context::pacing::Pacing;
use crate::node::context::start_error::StartError;
use crate::node::context::traces::Tracer;
use crate::node::replica::Replica;
use crate::node::replica::admission::Admission;
use crate::node::replica::committer::{Committer, Pen};
use crate::node::replica::group_rows::give_up;
use crate::node::replica::held_values::HeldValues;
use crate::protocol::membership::MemberSet;
use crate::protocol::ring::Ring;
use crate::storage::encryption::{Cipher, EncryptedEngine};
use crate::storage::engine::Engine;
use crate::storage::files::Files;
use crate::storage::group_log::{self, GroupLogs};
use crate::storage::hint_log::HintLog;
use crate::storage::identity::Identity;
use crate::storage::store::{Store, StoreError};
use crate::storage::wal::{LogRecord, Recovery, ReplayError, Wal, WalError};
use crate::types::{
    Epoch, Incarnation, KeyspaceId, Lsn, Moment, NodeId, PartitionId, Row, Timestamp,
};

const HINT_SEGMENT_BYTES: u64 = 8 << 20;

/// The seams of a node: its machine, its disk and its engine.
pub struct Parts {
    /// Clock, randomness and blocking threads.
    pub env: Arc<dyn Env>,
    /// The data directory, but for the engine.
    pub files: Arc<dyn Files>,
    /// The table of rows.
    pub engine: Arc<dyn Engine>,
    /// Set when the engine's earlier contents are lost: why, and where they were put aside.
    pub engine_lost: Option<String>,
}

impl Replica {
    /// Opens everything and recovers what the log holds beyond the engine. Blocks on the disk. A
    /// node that has a certificate already is the one that it names.
    pub(crate) fn open(
        config: &Config,
        parts: Parts,
        named: Option<NodeId>,
    ) -> Result<Arc<Replica>, StartError> {
        let Parts { env, files, engine, engine_lost } = parts;
        let health = Arc::new(Health::default());
        let mut identity = load_identity(&*env, &*files, named)?;
        let store = open_store(engine, files.cipher())
            .map_err(|error| StartError::new("cannot read the storage engine", &error))?;
        let mut recovered = recover(config, &identity, &files, &store, &*env)?;
        if let Some(lost) = engine_lost.or_else(|| recovered.loss(&identity)) {
            recovered.give_up_groups(&identity, &store, &*env)?;
            store.forget_up_to(identity.reap_fence, env.now());
            // A node that has lost rows begins a new life, and refills before its answers count.
            // One that belongs to no cluster yet had nothing to lose.
            identity.incarnation = Incarnation(env.random());
            identity.rebuilding = identity.cluster.is_some();
            identity.outdated = false;
            health.notice(lost);
        }
        health.set_rebuilding(identity.rebuilding);
        let floor = recovered.floor.max(identity.clock_floor);
        let hint_log = open_hints(&files, &health)?;
        let identity = IdentityKeeper::new(Arc::clone(&files), identity)
            .map_err(|error| StartError::new("cannot keep the node's identity", &error))?;
        let clock = Clock::new(Arc::clone(&env), floor, config.limits.max_clock_offset);
        let identity = Arc::new(identity);
        let clock = Arc::new(clock);
        let pen = Pen::new(Arc::clone(&env), Arc::clone(&clock), ROW_BYTES_MAX);
        let logs = (recovered.wal, recovered.group_logs);
        let committer =
            Committer::new(Arc::clone(&env), config.storage, logs, (store, pen), health);
        let committer = Arc::new(committer);
        let Committer { health, store, metrics, .. } = &*committer;
        let live = LiveSettings::of(config);
        let admission = Admission {
            committer: Arc::clone(&committer),
            requests: Default::default(),
            requests_max: live.requests_in_flight_max.clone(),
            values: HeldValues(ByteBudget::new(config.limits.pending_bytes())),
            pacing: Arc::new(Pacing::new(Arc::clone(&env), Arc::clone(metrics))),
        };
        Ok(Arc::new(Replica {
            live,
            tracer: Tracer::open(config, identity.node_id(), &env, metrics)?,
            identity,
            health: Arc::clone(health),
            clock,
            store: Arc::clone(store),
            admission,
            hint_log,
            meters: Arc::default(),
            hot_keys: KeySampler::new(env.now()),
            encrypting: Default::default(),
            metrics: Arc::clone(metrics),
            files,
            committer,
            env,
        }))
    }
}

/// How far the generations of two starts may lie apart while the clock is behind them.
const STARTS_APART_MAX: u64 = 10_000;

/// Loads the identity, or makes one, and counts this start.
fn load_identity(
    env: &dyn Env,
    files: &dyn Files,
    named: Option<NodeId>,
) -> Result<Identity, StartError> {
    let loaded = Identity::load(files)
        .map_err(|error| StartError::new("cannot read the node's identity", &error))?;
    let mut identity = loaded.unwrap_or_else(|| Identity {
        node_id: named.unwrap_or_else(|| NodeId(env.random())),
        incarnation: Incarnation(env.random()),
        generation: 0,
        cluster: None,
        founder: false,
        members: MemberSet::default(),
        clock_floor: Timestamp::default(),
        reap_fence: Timestamp::default(),
        outdated: false,
        rebuilding: false,
        encrypted: files.cipher().is_some(),
        certified: false,
        denied: Default::default(),
    });
    if let Some(named) = named.filter(|named| *named != identity.node_id) {
        let why = format!("it is that of {named}, and this is {}", identity.node_id);
        return Err(StartError::because("the node's certificate is another's", why));
    }
    identity.certified |= named.is_some();
    // A generation that starts at the wall clock stays above those of an identity that was lost.
    // Where the clock was ahead once, chance tells the runs of a copied directory apart.
    let next = identity.generation + 1 + env.random() % STARTS_APART_MAX;
    identity.generation = next.max(env.wall_ms());
    Ok(identity)
}

struct Recovered {
    wal: Wal,
    group_logs: Mutex<GroupLogs>,
    recovery: Recovery,
    /// The highest stamp among the rows that were replayed.
    floor: Timestamp,
    engine_was_empty: bool,
}

impl Recovered {
    /// Rows are lost: what is left of the groups' rows is of no single moment, and their replicas
    /// here are given up, durably and before the node begins its new life.
    fn give_up_groups(
        &mut self,
        identity: &Identity,
        store: &Store,
        env: &dyn Env,
    ) -> Result<(), StartError> {
        let Some(cluster) = &identity.cluster else { return Ok(()) };
        let failed = |error: &dyn std::error::Error| {
            StartError::new("cannot give up the replicas of Raft groups whose rows are lost", error)
        };
        let above = Timestamp::from_wall_ms(env.wall_ms()).max(self.floor);
        let stamp = Timestamp(above.0 + 1);
        let logs = self.group_logs.lock();
        let (records, marks) =
            give_up(&logs, store, cluster.partitions, stamp).map_err(|error| failed(&error))?;
        drop(logs);
        let last = group_log::commit(&mut self.wal, &self.group_logs, &records)
            .map_err(|error| failed(&error))?;
        store.publish(last, marks.into_iter(), env.now());
        self.floor = self.floor.max(stamp);
        Ok(())
    }

    /// Describes the loss, if log and engine together cannot hold all acknowledged writes.
    fn loss(&self, identity: &Identity) -> Option<String> {
        identity.cluster.as_ref()?;
        if identity.outdated {
            return Some("the data directory had been put back to an earlier state".to_owned());
        }
        let begins_late = self.recovery.first_lsn > Lsn(1);
        if self.recovery.first_segment == 0 {
            Some("the write-ahead log was missing; rows may be lost".to_owned())
        } else if self.engine_was_empty && begins_late {
            Some("the storage engine was missing; rows older than the log are lost".to_owned())
        } else {
            None
        }
    }
}

/// Replays the log: rows above the engine's into the store, what groups remember into its mirror.
fn recover(
    config: &Config,
    identity: &Identity,
    files: &Arc<dyn Files>,
    store: &Store,
    env: &dyn Env,
) -> Result<Recovered, StartError> {
    let ring = identity.cluster.as_ref().map(empty_ring).transpose()?;
    let segment_bytes = config.storage.wal_segment_bytes;
    let floor = Timestamp::default();
    let group_logs = GroupLogs::recovering();
    let mut replay = Replay { store, ring, now: env.now(), floor, group_logs };
    let applied = store.applied_lsn();
    let mut take = |lsn, record| replay.take(lsn, record);
    let (wal, recovery) = Wal::open(Arc::clone(files), segment_bytes, applied, &mut take)
        .map_err(|error| StartError::new("cannot recover the write-ahead log", &error))?;
    let Replay { floor, mut group_logs, .. } = replay;
    group_logs.recovered().map_err(|error| match recovery.first_segment {
        0 | 1 => StartError::new("cannot recover the logs of the Raft groups", &error),
        // Whatever a segment that may go holds of a group is written anew before it goes.
        first => {
            let reason = format!("the file is missing: {error}");
            let lost = WalError::Damaged { segment: first - 1, offset: 0, reason };
            StartError::new("cannot recover the logs of the Raft groups", &lost)
        }
    })?;
    tracing::debug!(?recovery, "recovered the write-ahead log");
    // The log may end in records that make no rows. They are covered, too: its segments can go.
    store.publish(wal.last_lsn(), std::iter::empty(), env.now());
    let engine_was_empty = applied == Lsn(0);
    let group_logs = Mutex::new(group_logs);
    Ok(Recovered { wal, group_logs, recovery, floor, engine_was_empty })
}

struct Replay<'a> {
    store: &'a Store,
    /// None for a node that has no cluster yet, and so no rows.
    ring: Option<Ring>,
    now: Moment,
    floor: Timestamp,
    group_logs: GroupLogs,
}

impl Replay<'_> {
    fn take(&mut self, lsn: Lsn, record: LogRecord) -> Result<(), ReplayError> {
        match record {
            LogRecord::Row(row) => {
                let placed = self.ring.as_ref().map(|ring| (ring.partition_of(&row.key), row));
                self.publish(lsn, placed);
            }
            LogRecord::Rows(rows) => self.publish(lsn, rows),
            LogRecord::Group(record) => self.group_logs.on_record(lsn, &record)?,
            LogRecord::DropKeyspace(keyspace) => {
                self.store.drop_keyspace(keyspace, self.now);
                self.publish(lsn, None);
            }
            LogRecord::DropPartition(keyspace, partition) => {
                self.store.drop_partition((keyspace, partition), self.now);
                self.publish(lsn, None);
            }
        }
        Ok(())
    }

    fn publish(&mut self, lsn: Lsn, rows: impl IntoIterator<Item = (PartitionId, Row)>) {
        let floor = &mut self.floor;
        let seen =
            |(_, row): &(PartitionId, Row)| *floor = (*floor).max(row.record.version.timestamp);
        self.store.publish(lsn, rows.into_iter().inspect(seen), self.now);
    }
}

fn open_store(
    mut engine: Arc<dyn Engine>,
    cipher: Option<&Arc<Cipher>>,
) -> Result<Store, StoreError> {
    if let Some(cipher) = cipher.cloned() {
        engine = Arc::new(EncryptedEngine { engine, cipher });
    }
    let store = Store::new(engine)?;
    for keyspace in [KeyspaceId::DEFAULT, KeyspaceId::GROUP, KeyspaceId::SESSIONS] {
        store.create_keyspace(keyspace)?;
    }
    Ok(store)
}

/// A ring without members: enough to tell a key's partition.
fn empty_ring(cluster: &ClusterSettings) -> Result<Ring, StartError> {
    Ring::new(Epoch(0), cluster.partitions, cluster.replication.factor, &[])
        .map_err(|error| StartError::new("the cluster's settings make no ring", &error))
}

fn open_hints(files: &Arc<dyn Files>, health: &Health) -> Result<Arc<HintLog>, StartError> {
    let (hint_log, recovery) = HintLog::open(Arc::clone(files), HINT_SEGMENT_BYTES)
        .map_err(|error| StartError::new("cannot open the hints", &error))?;
    for segment in recovery.damaged_segments {
        health.notice(format!("hints after a damaged place of {segment} are lost"));
    }
    Ok(Arc::new(hint_log))
}

#[cfg(test)]
mod tests;
