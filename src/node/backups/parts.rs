//! One partition of one keyspace, out of the cluster and back into it.
//!
//! **Quorum keyspaces** are read page by page from read quorums, as listings are. So every write
//! that was acknowledged before is there, or a later one. Restored rows keep their versions. Their
//! owners take them as copies, however old they are, and they give way to what is newer.
//!
//! **Strong keyspaces** are read by the leader of the partition's group, exact at one revision
//! ([`crate::node::raft::copies`]). Restored rows are written as transactions in the order of the
//! files: a row that changed while others were read stands there twice.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use serde::{Deserialize, Serialize};

use crate::backup::catalogue::Repository;
use crate::backup::manifest::Part;
use crate::backup::piece::{FULL_BYTES, PieceWriter, name_of};
use crate::config::Limits;
use crate::node::backups::{Backups, FileWork};
use crate::node::context::env::run_blocking;
use crate::node::raft::client::Way;
use crate::node::raft::strong::{Strong, TRANSACTION_BYTES_MAX, check_room};
use crate::protocol::consistency::Consistency;
use crate::protocol::group::command::{Action, SessionStamp};
use crate::protocol::group::stored::Stored;
use crate::protocol::kv::{Guarantee, Operation, Replicas, Request, RequestError, RequestOptions};
use crate::protocol::message::{Ask, Class, ForwardRefusal, ListRange};
use crate::protocol::quorum::level::Level;
use crate::protocol::quorum::listing::Merged;
use crate::protocol::system::SystemState;
use crate::protocol::system::keyspace::{Keyspace, Mode};
use crate::protocol::version::merging::is_sound;
use crate::types::{
    ClientId, GroupId, Key, KeyspaceId, PartitionId, Place, Record, Revision, Row, Timestamp,
    cost_bytes,
};

/// The most bytes and rows of a page, and its bytes when the node is slowest.
const PAGE_BYTES: u32 = 256 << 10;
const PAGE_ROWS: u32 = 2000;
const PAGE_BYTES_MIN: u32 = 32 << 10;

/// How long one request is waited for.
const REQUEST_TIME: Duration = Duration::from_secs(10);

/// How long a request that fails is made again, rather than the whole part, and how soon.
const PATIENCE: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(100);

/// Restored rows of quorum keyspaces that are under way at once, and bytes of them.
const ROWS_AT_ONCE: usize = 256;
const BYTES_AT_ONCE: usize = 8 << 20;

/// Restored rows of one transaction, and bytes of them. Other groups wait while it is applied.
const TRANSACTION_ROWS: usize = 500;
const TRANSACTION_BYTES: usize = 512 << 10;

/// The order to write a partition of a keyspace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PartWish {
    pub(crate) backup: String,
    pub(crate) keyspace: String,
    pub(crate) place: Place,
    /// An earlier part that this one may add to, of the same partition and the very same keyspace.
    pub(crate) base: Option<Part>,
    /// The mark of the backup keys that it must be written with.
    pub(crate) keys: String,
}

impl Backups {
    /// Writes the rows of a partition. Where another node has to do so, the error names it.
    pub(crate) async fn write_part(&self, place: &str, wish: &PartWish) -> Result<Part, String> {
        let repository = Repository::open(place, self.keys_to_write().await?)?;
        repository.keys.check_mark(&wish.keys)?;
        let state = self.decided().await?;
        let unknown = || format!("there is no keyspace {:?}", wish.keyspace);
        let (id, PartitionId(partition)) = wish.place;
        let keyspace = state.keyspace(id).ok_or_else(unknown)?;
        let attempt = self.gate.env.random();
        let mut writer = PartWriter {
            backups: self,
            repository,
            backup: wish.backup.clone(),
            stem: format!("rows/{}.{partition}.{attempt:016x}", wish.keyspace),
            piece: PieceWriter::default(),
            part: Part { keyspace: wish.keyspace.clone(), partition, ..Part::default() },
        };
        match self.copy(keyspace, wish.base.as_ref(), &mut writer).await {
            Ok(()) => Ok(writer.part),
            Err(why) => {
                let pieces = writer.part.pieces.iter();
                let names = pieces.map(|piece| name_of(&wish.backup, &piece.file)).collect();
                // Nobody else has heard of these files.
                let removed = self.work_with(place.to_owned(), FileWork::Remove { names }).await;
                if let Err(error) = removed {
                    tracing::warn!(error, "files of a part that failed are left in its backup");
                }
                Err(why)
            }
        }
    }

    async fn copy(
        &self,
        keyspace: &Keyspace,
        base: Option<&Part>,
        writer: &mut PartWriter<'_>,
    ) -> Result<(), String> {
        match keyspace.mode {
            Mode::Quorum => self.copy_quorum(keyspace, base, writer).await?,
            Mode::Strong => self.copy_strong(keyspace.id, base, writer).await?,
        }
        // One that was dropped meanwhile seems to have no more rows.
        if self.decided().await?.keyspace(keyspace.id).is_none() {
            return Err(format!("{:?} was dropped meanwhile", keyspace.name));
        }
        writer.store_piece().await
    }

    /// Copies what read quorums have of a partition.
    async fn copy_quorum(
        &self,
        keyspace: &Keyspace,
        base: Option<&Part>,
        writer: &mut PartWriter<'_>,
    ) -> Result<(), String> {
        let partition = PartitionId(writer.part.partition);
        let begins = || {
            let floor = self.gate.topology.load().reap_floor(partition).at;
            let times = (self.gate.fence.reap_after, self.gate.replica.live.hint_window.get());
            addition_since(Timestamp(base?.through), floor, times)
        };
        let since = begins();
        let now_ms = self.gate.replica.clock.time_ms();
        let options = options_of(keyspace, Guarantee::Default);
        let mut after = None;
        let mut done = false;
        while !done {
            let bytes_max = self.make_way().await;
            let prefix = Bytes::new();
            let rows_max = PAGE_ROWS;
            let keys_only = false;
            let range = ListRange { prefix, after, rows_max, bytes_max, keys_only };
            let page = self.patiently(|| {
                let how = (&options, self.gate.env.now() + REQUEST_TIME);
                self.coordinator.list(&self.lists, (keyspace.id, partition), range.clone(), how)
            });
            let Merged { mut rows, reached, .. } = page.await?;
            let bytes = rows.iter().map(|(key, record)| cost_bytes(key, record) as u64).sum();
            self.rate.pay_unhurried(bytes);
            rows.retain(|(_, record)| match since {
                None => !is_gone(record, now_ms),
                Some(since) => record.version.timestamp > since,
            });
            writer.add(rows).await?;
            (done, after) = (reached.is_none(), reached);
        }
        if since.is_some() && begins().is_none() {
            return Err("deletes were reaped meanwhile that it should have".to_owned());
        }
        writer.part.since = since.map(|since| since.0);
        writer.part.through = Timestamp::from_wall_ms(now_ms).0;
        Ok(())
    }

    /// Copies what a partition that this node leads has at one revision.
    async fn copy_strong(
        &self,
        keyspace: KeyspaceId,
        base: Option<&Part>,
        writer: &mut PartWriter<'_>,
    ) -> Result<(), String> {
        let partition = PartitionId(writer.part.partition);
        let group = GroupId::of(partition);
        let gateway = &self.groups.gateway;
        let refused = |refusal: ForwardRefusal| not_copied(group, refusal);
        // From then on all is applied here that was acknowledged before.
        self.read_led(group, keyspace, Key::default()).await.map_err(refused)?;
        let mut copy = gateway.begin_copy(group, keyspace).await.map_err(refused)?;
        // This node leads the group in the life that it has heard of, or the copy fails.
        let life = gateway.system().and_then(|state| state.groups().get(&group)?.survivor);
        // Writes that were lost with the former life have left no deletes.
        let since = base.filter(|base| base.life == life).map(|base| base.through);
        (writer.part.life, writer.part.since) = (life, since);
        let mut after = None::<Key>;
        let mut done = false;
        while !done {
            let bytes_max = self.make_way().await as usize;
            let store = Arc::clone(&self.gate.replica.store);
            let from = after.take();
            let scan = move || store.scan((keyspace, partition), from.as_ref(), bytes_max);
            let page = run_blocking(&*self.gate.env, scan).await;
            let mut page = page.map_err(|error| error.to_string())?;
            if let Some(key) = page.missed().cloned() {
                let why = format!("the stored record of {key:?} is damaged");
                // The group learns of it, and another replica takes the lead.
                let _damaged = self.read_led(group, keyspace, key).await;
                return Err(why);
            }
            if !copy.is_led() {
                return Err(refused(ForwardRefusal::NotLeader { leader: gateway.leader(group) }));
            }
            self.rate.pay_unhurried(page.cost_bytes());
            (after, done) = (page.rows.last().map(|(key, _)| key.clone()), page.done);
            page.rows.retain(|(_, record)| match since {
                None => record.value.is_some(),
                Some(since) => record.version.timestamp.0 > since,
            });
            writer.add(page.rows).await?;
        }
        loop {
            let changes = gateway.take_changes(&copy).await.map_err(refused)?;
            let rows = changes.rows.into_iter().map(|row| (row.key, row.record));
            writer.add(rows.collect()).await?;
            if let Some(through) = changes.through {
                writer.part.through = through.0;
                return Ok(());
            }
        }
    }

    /// Has this node's replica of a group read a key, which it does only if it leads.
    async fn read_led(
        &self,
        group: GroupId,
        keyspace: KeyspaceId,
        key: Key,
    ) -> Result<(), ForwardRefusal> {
        let ask = Ask::Read { keyspace, key, consistency: Consistency::Linearizable };
        let way = Way { node: self.gate.own, hand_on: false };
        let deadline = self.gate.env.now() + REQUEST_TIME;
        self.groups.client.ask_once(way, group, ask, deadline).await.map(drop)
    }

    /// Waits until clients and the rate allow another page, and says how large it may be.
    async fn make_way(&self) -> u32 {
        self.gate.replica.admission.wait(Class::Transfer).await;
        self.rate.ready().await;
        self.rate.part_of(PAGE_BYTES).max(PAGE_BYTES_MIN)
    }

    /// Makes a request, and for a while again if it fails.
    async fn patiently<T, F>(&self, request: impl Fn() -> F) -> Result<T, String>
    where
        F: Future<Output = Result<T, RequestError>>,
    {
        let env = &self.gate.env;
        let until = env.now() + PATIENCE;
        loop {
            match request().await {
                Err(_) if env.now() < until => env.sleep_until(env.now() + PAUSE).await,
                done => return done.map_err(|error| error.to_string()),
            }
        }
    }

    /// The present decisions of the system group; those that this node has heard of where no answer
    /// comes.
    pub(crate) async fn decided(&self) -> Result<Arc<SystemState>, String> {
        let decided = self.groups.system.decided().await;
        let state = decided.or_else(|| self.groups.gateway.system());
        state.ok_or_else(|| "this node has not heard of any keyspace yet".to_owned())
    }

    /// Writes the rows of a part into a keyspace of the same kind, whatever partitions this cluster
    /// has, and returns how many. May be repeated: after an error some of the rows are there.
    pub(crate) async fn restore_part(
        &self,
        source: &str,
        backup: &str,
        part: &Part,
        into: KeyspaceId,
    ) -> Result<u64, String> {
        let repository = Repository::open(source, self.keys().await?)?;
        let state = self.decided().await?;
        let keyspace = state.keyspace(into).ok_or("the keyspace to restore was dropped")?;
        let mut restored = 0;
        for piece in part.pieces.clone() {
            let repository = repository.clone();
            let backup = backup.to_owned();
            let read = move || repository.rows(&backup, &piece);
            let rows = run_blocking(&*self.gate.env, read).await?;
            restored += match keyspace.mode {
                Mode::Quorum => self.restore_quorum(rows, keyspace, part.since.is_none()).await?,
                Mode::Strong => self.restore_strong(rows, keyspace).await?,
            };
        }
        Ok(restored)
    }

    /// Sends rows to the owners of their keys, many at a time. What is gone is left out of a part
    /// that has all rows. In another part it hides an earlier row, and all owners must have it:
    /// below a reap floor, no repair brings it to those who lack it.
    async fn restore_quorum(
        &self,
        rows: Vec<(Key, Record)>,
        keyspace: &Keyspace,
        is_whole: bool,
    ) -> Result<u64, String> {
        let options =
            |replicas| options_of(keyspace, Guarantee::Quorum { replicas, sloppy: Some(false) });
        let usual = options(None);
        let by_all = options(Some(Replicas::Level(Level::All)));
        let now_ms = self.gate.replica.clock.time_ms();
        let merge = keyspace.id.merge();
        let name = &keyspace.name;
        let mut under_way = FuturesUnordered::new();
        let mut bytes = 0;
        let mut restored = 0;
        for (key, record) in rows {
            if Revision::of(record.version).is_some() || !is_sound(merge, &record) {
                return Err(format!("{key:?} is of another kind than keyspace {name:?}"));
            }
            let is_gone = is_gone(&record, now_ms);
            if is_gone && is_whole {
                continue;
            }
            self.gate.replica.admission.wait(Class::Transfer).await;
            let row = Row { keyspace: keyspace.id, key, record };
            bytes += row.cost_bytes();
            while under_way.len() >= ROWS_AT_ONCE || bytes > BYTES_AT_ONCE {
                let Some(done) = under_way.next().await else { break };
                bytes -= done?;
            }
            under_way.push(self.restore_row(row, if is_gone { &by_all } else { &usual }));
            restored += 1;
        }
        while let Some(done) = under_way.next().await {
            done?;
        }
        Ok(restored)
    }

    /// Returns the bytes of the row, once enough owners have it.
    async fn restore_row(&self, row: Row, options: &RequestOptions) -> Result<usize, String> {
        self.patiently(|| self.coordinator.restore(row.clone(), options)).await?;
        Ok(row.cost_bytes())
    }

    /// Writes rows as transactions: partitions side by side, the rows of each in their order.
    async fn restore_strong(
        &self,
        rows: Vec<(Key, Record)>,
        keyspace: &Keyspace,
    ) -> Result<u64, String> {
        let topology = self.gate.topology.load();
        let partitioning = topology.ring.partitioning();
        let mut steps = BTreeMap::<PartitionId, Vec<_>>::new();
        let restored = rows.len() as u64;
        for (key, record) in rows {
            let stored = Stored::from_record(&record);
            let stored = stored.map_err(|error| format!("{key:?}: {error}"))?;
            let actions = stored.into_actions().into_iter().map(|action| (key.clone(), action));
            steps.entry(partitioning.of_tagged(&key)).or_default().push(actions.collect());
        }
        // A limit that was lowered since does not keep values out that were let in before.
        let limits =
            Limits { value_bytes_max: TRANSACTION_BYTES_MAX, ..self.config.limits.clone() };
        let client = &*self.groups.client;
        let clock = &*self.gate.replica.clock;
        let timeout = self.gate.replica.live.request_timeout.get();
        let strong =
            Strong { client, clock, limits: &limits, timeout, ring: &topology.ring, keyspace };
        try_join_all(steps.into_values().map(|steps| self.transact(&strong, steps))).await?;
        Ok(restored)
    }

    /// Does the steps of these rows. Those of one row stay together: a value without its end would
    /// live on.
    async fn transact(
        &self,
        strong: &Strong<'_>,
        rows: Vec<Vec<(Key, Action)>>,
    ) -> Result<(), String> {
        // By its session a transaction that is made again is done once, and none after a later one.
        let client = ClientId(self.gate.env.random());
        let mut acknowledged = 0;
        let mut rows = rows.into_iter().peekable();
        while rows.peek().is_some() {
            let mut bytes = 0;
            let next = || {
                rows.next_if(|steps| {
                    let is_first = bytes == 0;
                    let step_bytes =
                        |(key, action): &(Key, Action)| key.0.len() + action.value_bytes();
                    bytes += steps.iter().map(step_bytes).sum::<usize>();
                    is_first || bytes <= TRANSACTION_BYTES
                })
            };
            let together = std::iter::from_fn(next).take(TRANSACTION_ROWS).flatten();
            let together: Vec<_> = together.collect();
            self.gate.replica.admission.wait(Class::Transfer).await;
            check_room(&together, &self.gate.replica.health, self.gate.own)
                .map_err(|error| error.to_string())?;
            let sequence = acknowledged + 1;
            let opens = true;
            let request = None;
            let session = SessionStamp { client, sequence, acknowledged, opens, request };
            let options = options_of(strong.keyspace, Guarantee::of_group(None, Some(session)));
            let key = together[0].0.clone();
            let request = Request { key, operation: Operation::Transact(together), options };
            self.patiently(|| strong.serve(request.clone())).await?;
            acknowledged = sequence;
        }
        Ok(())
    }
}

/// The files of a part that is being written.
struct PartWriter<'b> {
    backups: &'b Backups,
    repository: Repository,
    backup: String,
    /// The beginning of the files' names. No other attempt has it.
    stem: String,
    piece: PieceWriter,
    part: Part,
}

impl PartWriter<'_> {
    async fn add(&mut self, rows: Vec<(Key, Record)>) -> Result<(), String> {
        // A file is compressed, hashed and synced in one go, and clients wait meanwhile. So a busy
        // node writes smaller ones.
        let full_bytes = self.backups.rate.part_of(FULL_BYTES);
        for (key, record) in rows {
            self.piece.add(&key, &record);
            if self.piece.is_full(full_bytes) {
                self.store_piece().await?;
            }
        }
        Ok(())
    }

    async fn store_piece(&mut self) -> Result<(), String> {
        let writer = std::mem::take(&mut self.piece);
        if writer.is_empty() {
            return Ok(());
        }
        let file = format!("{}.{}", self.stem, self.part.pieces.len());
        let repository = self.repository.clone();
        let backup = self.backup.clone();
        let env = Arc::clone(&self.backups.gate.env);
        let store = move || {
            let (piece, bytes) = writer.finish((&backup, file), &repository.keys, || env.random());
            repository.archive.put(&name_of(&backup, &piece.file), &bytes).map(|()| piece)
        };
        let piece = run_blocking(&*self.backups.gate.env, store).await?;
        self.part.rows += piece.rows;
        self.part.pieces.push(piece);
        Ok(())
    }
}

/// The stamp above which rows are in an addition to a part that goes through another stamp; `None`
/// if the addition has to have all rows.
///
/// Rows come late, by hints or from clocks that are behind, but not later than `reap_after`. The
/// deletes that the part lacks are late hints, or later than the part. If they may have been
/// reaped, the rows that they removed would come back.
fn addition_since(
    through: Timestamp,
    floor: Timestamp,
    (reap_after, hint_window): (Duration, Duration),
) -> Option<Timestamp> {
    let before = |time: Duration| {
        let time_ms = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        Timestamp::from_wall_ms(through.wall_ms().saturating_sub(time_ms))
    };
    let has_deletes = !reap_after.is_zero() && floor <= before(hint_window);
    has_deletes.then(|| before(reap_after))
}

/// Whether a key reads as absent by its record.
fn is_gone(record: &Record, now_ms: u64) -> bool {
    record.value.is_none() || record.is_expired(now_ms)
}

fn options_of(keyspace: &Keyspace, guarantee: Guarantee) -> RequestOptions {
    let keyspace = Some(Arc::from(keyspace.name.as_str()));
    let timeout = Some(REQUEST_TIME);
    RequestOptions { keyspace, guarantee, timeout, ..RequestOptions::default() }
}

/// Why this node does not copy a strong partition.
fn not_copied(group: GroupId, refusal: ForwardRefusal) -> String {
    match refusal {
        ForwardRefusal::NotLeader { leader: Some(leader) } => {
            format!("partition {group} is led by node {leader}, which has to write it")
        }
        refusal => format!("partition {group} cannot be written here: {refusal}"),
    }
}

#[cfg(test)]
mod tests;
