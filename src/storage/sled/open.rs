//! Opening sled's directory: prove it whole and durable.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64};
use std::time::Duration;

use ::sled::{Db, Tree};
use parking_lot::RwLock;

use super::failure::on_opening;
use super::keyspace::Keyspace;
use super::layout::{self, APPLIED_KEY, CHUNKS, FORMAT, FORMAT_KEY, LIVES_KEY, META_TREE, ROWS};
use super::watch::{Patience, Watch};
use super::{SledEngine, durability, give_up};
use crate::storage::engine::EngineError;
use crate::storage::engine::guard::{During, Guard, guarded};
use crate::types::{KeyspaceId, Lsn};

#[cfg(not(test))]
const PATIENCE: Patience = Patience::USUAL;
#[cfg(test)]
const PATIENCE: Patience = super::tests::PATIENCE;

/// Generations of large values are counted up from the number of the engine's life, so that none
/// is used twice: 2^40 per life, which at a million a second takes twelve days.
const GENERATIONS_PER_LIFE_BITS: u32 = 40;

impl SledEngine {
    /// Opens the engine in a directory, which is made if need be. `cache_bytes` bounds the pages
    /// that sled keeps in memory.
    ///
    /// # Errors
    /// `EngineError::Damaged` when the files contradict themselves. `EngineError::Failed` when the
    /// directory cannot be used for another reason (locked by another process, rights, a full disk,
    /// a later format), or when the flush is not durable.
    pub fn open(dir: &Path, cache_bytes: u64) -> Result<Self, EngineError> {
        let guard = Guard::of(dir)?;
        remove_unfinished_snapshots(dir).during("removed an unfinished snapshot")?;
        let db = guarded("opened", || open_once_unlocked(&config(dir, cache_bytes)))?;
        // The walk may panic. By then `db` lives out here, so that unwinding does not drop it,
        // which flushes, in the middle of a panic.
        guarded("walked its trees", || {
            let meta = db.open_tree(META_TREE).during("opened its meta tree")?;
            let applied = Lsn(read_number(&meta, APPLIED_KEY)?.unwrap_or(0));
            guard.check_whole(applied)?;
            check_format(&meta, applied)?;
            walk(&db)?;
            let keyspaces = RwLock::new(keyspaces(&db, &meta)?);
            let lives = prove_durable(&db, &meta)?;
            // That flush synced the whole file, so what was recovered is durable as well.
            guard.note_durable(applied)?;
            durability::sync_created(dir).during("synced its directory")?;
            // A flush meets the failure that others wait behind, and wakes them. What it says
            // itself is said to whoever writes or flushes next.
            let flushed = db.clone();
            let nudge = move || drop(guarded("was nudged", || flushed.flush().during("flushed")));
            let watch = Watch::begin(PATIENCE, nudge, give_up);
            Ok(SledEngine {
                db: db.clone(),
                meta,
                keyspaces,
                applied: AtomicU64::new(applied.0),
                next_generation: AtomicU64::new(lives << GENERATIONS_PER_LIFE_BITS),
                guard,
                disk_bytes: AtomicU64::new(db.size_on_disk().unwrap_or(0)),
                watch: watch.during("began to watch its calls")?,
            })
        })
    }
}

pub(super) fn open_keyspace(
    db: &Db,
    meta: &Tree,
    keyspace: KeyspaceId,
) -> Result<Keyspace, EngineError> {
    // Chunks first: a crash between leaves chunks without rows, which the next opening drops.
    let chunks = db.open_tree(layout::tree_name(CHUNKS, keyspace)).during("made a keyspace")?;
    let rows = db.open_tree(layout::tree_name(ROWS, keyspace)).during("made a keyspace")?;
    let held = match read_number(meta, &layout::held_key(keyspace))? {
        Some(held) => held,
        None if rows.is_empty() => 0,
        // An earlier program did not count: nothing is taken for free.
        None => db.size_on_disk().during("looked at its size")?,
    };
    let held_bytes = Arc::new(AtomicI64::new(i64::try_from(held).unwrap_or(i64::MAX)));
    Ok(Keyspace { rows, chunks, held_bytes })
}

/// Opening writes a snapshot of sled's page table under a name of its own, and renames it when it
/// is durable. sled looks past the wrong ending for what a crash left of one, takes the unfinished
/// file for the newest snapshot, and calls the whole directory corrupt.
fn remove_unfinished_snapshots(dir: &Path) -> io::Result<()> {
    let entries = match std::fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if name.starts_with("snap.") && name.ends_with(".generating") {
            std::fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Leaves above a quarter of a segment go to files that sled never syncs, so segments are large.
///
/// sled allows twice this size, but counts a segment's bytes in 24 bits. A write that fills such a
/// segment to its last byte carries over into the count of writers. The segment is then never
/// written, and every flush waits for ever.
const SEGMENT_BYTES: usize = 8 << 20;

/// Earlier programs made directories with that size, and a directory keeps its size.
pub(super) const FORMER_SEGMENT_BYTES: usize = 16 << 20;

/// An engine that was dropped keeps its files locked until sled's last thread lets go of them,
/// which was seen to take milliseconds; so may a predecessor that is just being stopped.
const LOCK_WAIT: Duration = Duration::from_secs(1);
const LOCK_POLL: Duration = Duration::from_millis(10);

#[allow(
    clippy::disallowed_methods,
    reason = "a file lock cannot be awaited; opening blocks anyway"
)]
fn open_once_unlocked(config: &::sled::Config) -> Result<Db, EngineError> {
    let mut waited = Duration::ZERO;
    loop {
        match config.open() {
            Err(::sled::Error::Io(error)) if says_locked(&error) && waited < LOCK_WAIT => {
                std::thread::sleep(LOCK_POLL);
                waited += LOCK_POLL;
            }
            outcome => return outcome.during("opened"),
        }
    }
}

/// sled wraps the operating system's answer in words of its own.
fn says_locked(error: &io::Error) -> bool {
    error.to_string().starts_with("could not acquire lock")
}

fn config(dir: &Path, cache_bytes: u64) -> ::sled::Config {
    // Only checkpoints flush: the log holds what the engine would lose.
    let config = ::sled::Config::new().path(dir).flush_every_ms(None);
    config.segment_size(segment_bytes(dir)).cache_capacity(cache_bytes)
}

/// The size of a directory's segments. sled itself tells if its settings cannot be read.
fn segment_bytes(dir: &Path) -> usize {
    let settings = std::fs::read(dir.join("conf")).unwrap_or_default();
    if !settings.starts_with(format!("segment_size: {FORMER_SEGMENT_BYTES}\n").as_bytes()) {
        return SEGMENT_BYTES;
    }
    tracing::warn!(
        "the engine's files have a layout in which sled may stand still under many writes; stop \
         this node and run `coterie engine compact`",
    );
    FORMER_SEGMENT_BYTES
}

fn check_format(meta: &Tree, applied: Lsn) -> Result<(), EngineError> {
    let stored = meta.get(FORMAT_KEY).during("read its format")?;
    match stored.as_deref().map(|bytes| bytes.first_chunk().copied().map(u16::from_be_bytes)) {
        None if applied == Lsn(0) => {
            meta.insert(FORMAT_KEY, &FORMAT.to_be_bytes()).during("stored its format").map(drop)
        }
        Some(Some(FORMAT)) => Ok(()),
        Some(Some(found)) => Err(EngineError::Failed {
            during: "read its format",
            detail: format!("format {found} is unknown; this program reads format {FORMAT}"),
        }),
        None | Some(None) => {
            Err(EngineError::Damaged { detail: "its format is missing".to_owned() })
        }
    }
}

fn read_number(meta: &Tree, key: &str) -> Result<Option<u64>, EngineError> {
    let Some(stored) = meta.get(key).during("read its meta tree")? else {
        return Ok(None);
    };
    let number = (stored.len() == 8).then(|| layout::read_u64(&stored)).flatten();
    let damaged = || EngineError::Damaged { detail: format!("{key:?} is no number") };
    number.ok_or_else(damaged).map(Some)
}

/// Reads both ends of every tree: sled finds much of its damage only when it loads a page.
fn walk(db: &Db) -> Result<(), EngineError> {
    for name in db.tree_names() {
        let tree = db.open_tree(name).map_err(on_opening("opened a tree"))?;
        tree.first().map_err(on_opening("read a tree's first row"))?;
        tree.last().map_err(on_opening("read a tree's last row"))?;
    }
    Ok(())
}

fn keyspaces(db: &Db, meta: &Tree) -> Result<BTreeMap<KeyspaceId, Keyspace>, EngineError> {
    let names = db.tree_names();
    let ids = names.iter().filter_map(|name| layout::keyspace_of(name, ROWS));
    let keyspaces: BTreeMap<_, _> =
        ids.map(|id| Ok((id, open_keyspace(db, meta, id)?))).collect::<Result<_, EngineError>>()?;
    let chunked = names.iter().filter_map(|name| layout::keyspace_of(name, CHUNKS));
    for orphan in chunked.filter(|id| !keyspaces.contains_key(id)) {
        db.drop_tree(layout::tree_name(CHUNKS, orphan)).during("dropped chunks without rows")?;
    }
    Ok(keyspaces)
}

/// Counts this opening in the meta tree, and refuses an engine whose flush of it is not durable.
fn prove_durable(db: &Db, meta: &Tree) -> Result<u64, EngineError> {
    let lives = read_number(meta, LIVES_KEY)?.unwrap_or(0) + 1;
    meta.insert(LIVES_KEY, &lives.to_be_bytes()).during("counted its openings")?;
    let calls_before = durability::calls();
    db.flush().during("flushed")?;
    durability::require_calls_since(calls_before)?;
    Ok(lives)
}
