//! Opens a sled directory. Verifies that the directory is intact and that flushes are durable.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, TryLockError};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64};
use std::time::{Duration, Instant};

use ::sled::{Db, Tree};
use parking_lot::Mutex;

use super::catalog::Catalog;
use super::catalog_lock::CatalogLock;
use super::digests::{Digests, INTENTS_TREE};
use super::garbage::GarbageLimit;
use super::generations::{GENERATIONS_TREE, Generations};
use super::keyspace::KeyspaceTrees;
use super::layout::{
    self, CHUNKS_PREFIX, DATA_FILE, FORMAT, FORMAT_KEY, META_TREE, OPEN_COUNT_KEY, ROWS_PREFIX,
    SEGMENT_BYTES, TreeId,
};
use super::log::TruncationDetector;
use super::verify::{Scan, verify};
use super::watchdog::{Watchdog, WatchdogConfig};
use super::{SledEngine, abort_on_stall, durability};
use crate::engine::EngineError;
use crate::engine::cache::RowCache;
use crate::engine::guard::{EngineGuard, ErrorContext, catch_panic, classify_read_error};
use crate::engine::markers::Checkpoint;

#[cfg(not(test))]
const WATCHDOG_CONFIG: WatchdogConfig = WatchdogConfig::DEFAULT;
#[cfg(test)]
const WATCHDOG_CONFIG: WatchdogConfig = super::tests::WATCHDOG_CONFIG;

/// The number of low bits in a chunk generation that are used as a counter. A chunk generation is
/// the unique ID that tags the chunks of one large value.
///
/// The high bits hold the number of times the engine has been opened, so no generation is reused
/// after a restart. At a million large values per second, a 40-bit counter lasts twelve days.
const GENERATION_COUNTER_BITS: u32 = 40;

/// The name of a snapshot of sled's page table, before the log position in hexadecimal.
const SNAPSHOT_PREFIX: &str = "snap.";

const SETTINGS_FILE: &str = "conf";

impl SledEngine {
    /// Opens the engine in `dir`, creating the directory if needed. `cache_bytes` limits the total
    /// size of sled's page cache and the row cache.
    ///
    /// # Errors
    /// Returns `EngineError::Corrupt` if the files are inconsistent. Returns `EngineError::Failed`
    /// if flushes are not durable, or for other problems such as a lock held by another process,
    /// missing permissions, a full disk or a newer format.
    pub fn open(dir: &Path, cache_bytes: u64) -> Result<Self, EngineError> {
        let guard = EngineGuard::new(dir)?;
        let checkpoint = guard.last_checkpoint()?;
        // The page cache gets most of the memory, because writes depend on it too.
        let row_cache_bytes = cache_bytes / 4;
        let row_cache = Arc::new(RowCache::new(row_cache_bytes));
        let config = sled_config(dir, cache_bytes - row_cache_bytes);
        let open = || {
            catch_panic("opening the database", || {
                config.open().with_operation_context("opening the database")
            })
        };
        let mut scan = verify_data_file(dir, &checkpoint)?;
        let db = open().or_else(|error| {
            tracing::warn!(%error, "rebuilding the files that sled derives from its data file");
            remove_files(dir, |name| name.starts_with(SNAPSHOT_PREFIX) || name == SETTINGS_FILE)?;
            scan = verify_data_file(dir, &checkpoint)?;
            open()
        })?;
        // Verifying the trees may panic. Keep `db` outside the closure so that a panic does not
        // drop it. Dropping `db` triggers a flush, which must not happen during unwinding.
        catch_panic("verifying its trees", || {
            let meta =
                db.open_tree(META_TREE).with_operation_context("opening the metadata tree")?;
            check_format(&meta)?;
            let intents =
                db.open_tree(INTENTS_TREE).with_operation_context("opening the digests")?;
            let drops =
                db.open_tree(GENERATIONS_TREE).with_operation_context("opening the generations")?;
            let Scan { partitions, generations, stored_bytes, .. } = scan;
            // A checkpoint may have started after the last one that was completed.
            let started = partitions.values().map(|state| state.changed_after);
            let started = started.fold(checkpoint.number, u64::max);
            let mut digests = Digests { intents, checkpoint: started, partitions };
            let catalog = open_catalog(&db, &row_cache, generations, &stored_bytes)?;
            let open_count = verify_durable_flush(&db, &meta)?;
            // The flush in `verify_durable_flush` synced the whole file, so the state that sled
            // recovered is now durable too.
            let recovered = digests.start_checkpoint(checkpoint.lsn, &catalog.generations);
            recovered.store(dir).with_operation_context("writing the checkpoint marker")?;
            durability::sync_dir_and_entries(dir)
                .with_operation_context("syncing the engine directory")?;
            guard.hold_files(&[DATA_FILE])?;
            let truncation = File::open(dir.join(DATA_FILE))
                .and_then(TruncationDetector::new)
                .with_operation_context("opening the data file")?;
            // The watchdog unblocks a stalled call by flushing. The flush runs into the same I/O
            // error that caused the stall, which wakes the waiting threads. The flush's own result
            // can be ignored, because the next write or flush reports the error again.
            let watchdog_db = db.clone();
            let unblock = move || {
                drop(catch_panic("unblocking a stalled call", || {
                    watchdog_db.flush().with_operation_context("flushing")
                }))
            };
            let watchdog = Watchdog::start(WATCHDOG_CONFIG, unblock, abort_on_stall);
            Ok(SledEngine {
                db: db.clone(),
                drops,
                catalog: CatalogLock::new(catalog),
                row_cache,
                applied: AtomicU64::new(checkpoint.lsn.0),
                digests: Mutex::new(digests),
                write_lock: Default::default(),
                next_generation: AtomicU64::new(open_count << GENERATION_COUNTER_BITS),
                guard,
                truncation: Mutex::new(truncation),
                garbage_limit: GarbageLimit::default(),
                cleaner: Mutex::default(),
                disk_bytes: AtomicU64::new(db.size_on_disk().unwrap_or(0)),
                watchdog: watchdog.with_operation_context("starting the watchdog thread")?,
            })
        })
    }
}

/// Opens or creates a pair of trees, whose keys and values have the size `stored_bytes`.
pub(super) fn open_trees(
    db: &Db,
    row_cache: &Arc<RowCache>,
    id: TreeId,
    stored_bytes: usize,
) -> Result<KeyspaceTrees, EngineError> {
    // Create the chunk tree before the row tree. A crash between the two then leaves only an
    // orphaned chunk tree, which is dropped when the engine is next opened.
    let chunks = db.open_tree(id.name(CHUNKS_PREFIX)).with_operation_context("opening a tree")?;
    let rows = db.open_tree(id.name(ROWS_PREFIX)).with_operation_context("opening a tree")?;
    let stored_bytes = Arc::new(AtomicI64::new(stored_bytes as i64));
    Ok(KeyspaceTrees { id, rows, chunks, stored_bytes, row_cache: Arc::clone(row_cache) })
}

/// Verifies the data file, and returns the digests of its partitions.
#[allow(clippy::disallowed_methods, reason = "opening a real engine is not simulated")]
fn verify_data_file(dir: &Path, checkpoint: &Checkpoint) -> Result<Scan, EngineError> {
    let started = Instant::now();
    let file = match File::options().read(true).write(true).open(dir.join(DATA_FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound && checkpoint.lsn.0 == 0 => {
            return Ok(Scan::default());
        }
        file => file.map_err(|error| classify_read_error("opening the data file", &error))?,
    };
    wait_until_unlocked(&file).with_operation_context("locking the data file")?;
    // sled would mistake a snapshot that a crash left unfinished for the newest one.
    remove_files(dir, |name| name.ends_with(".generating"))?;
    let position =
        |name: &String| u64::from_str_radix(name.strip_prefix(SNAPSHOT_PREFIX)?, 16).ok();
    let snapshot_position = list_files(dir)?.iter().filter_map(position).max().unwrap_or(0);
    let scan = verify(&file, snapshot_position, checkpoint)?;
    let elapsed_ms = started.elapsed().as_millis() as u64;
    tracing::info!(elapsed_ms, "verified the rows of the storage engine");
    Ok(scan)
}

fn list_files(dir: &Path) -> Result<Vec<String>, EngineError> {
    let name = |entry: io::Result<fs::DirEntry>| Ok(entry?.file_name().display().to_string());
    let names = fs::read_dir(dir).and_then(|entries| entries.map(name).collect());
    names.with_operation_context("listing the engine directory")
}

fn remove_files(dir: &Path, is_selected: fn(&str) -> bool) -> Result<(), EngineError> {
    for name in list_files(dir)?.iter().filter(|name| is_selected(name)) {
        fs::remove_file(dir.join(name)).with_operation_context("removing a derived file")?;
    }
    Ok(())
}

/// How long to wait for the lock on sled's data file when opening the engine. The lock may still
/// belong to a recently dropped engine, or to a previous process that is shutting down. In both
/// cases it is released after a few milliseconds, when sled's last thread exits.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(10);

#[allow(
    clippy::disallowed_methods,
    reason = "a file lock cannot be awaited, and opening blocks anyway"
)]
fn wait_until_unlocked(file: &File) -> io::Result<()> {
    let mut waited = Duration::ZERO;
    loop {
        match file.try_lock() {
            Ok(()) => return file.unlock(),
            Err(TryLockError::WouldBlock) if waited < LOCK_TIMEOUT => {
                std::thread::sleep(LOCK_POLL_INTERVAL);
                waited += LOCK_POLL_INTERVAL;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

fn sled_config(dir: &Path, cache_bytes: u64) -> ::sled::Config {
    // Disable sled's periodic flushes. They are not needed, because checkpoints flush explicitly
    // and the WAL holds every write since the last checkpoint.
    let config = ::sled::Config::new().path(dir).flush_every_ms(None);
    config.segment_size(SEGMENT_BYTES).cache_capacity(cache_bytes)
}

fn check_format(meta: &Tree) -> Result<(), EngineError> {
    let stored = meta.get(FORMAT_KEY).with_operation_context("checking the format version")?;
    match stored.as_deref().map(|bytes| bytes.first_chunk().copied().map(u16::from_be_bytes)) {
        None | Some(Some(1)) => meta
            .insert(FORMAT_KEY, &FORMAT.to_be_bytes())
            .with_operation_context("writing the format version")
            .map(drop),
        Some(Some(FORMAT)) => Ok(()),
        Some(Some(found)) => Err(EngineError::Failed {
            during: "checking the format version",
            detail: format!(
                "the engine's data has unsupported format {found} (this version supports format \
                 {FORMAT}); run the version that wrote it, or a newer one"
            ),
        }),
        Some(None) => Err(EngineError::Corrupt {
            detail: "the format version is missing from the engine's metadata".to_owned(),
        }),
    }
}

fn read_metadata_u64(meta: &Tree, key: &str) -> Result<Option<u64>, EngineError> {
    let Some(stored) = meta.get(key).with_operation_context("reading metadata")? else {
        return Ok(None);
    };
    let number = (stored.len() == 8).then(|| layout::read_u64(&stored)).flatten();
    let corrupt = || EngineError::Corrupt {
        detail: format!("metadata value {key:?} is not a 64-bit integer"),
    };
    number.ok_or_else(corrupt).map(Some)
}

/// Opens all trees, and drops chunk trees that have no row tree.
fn open_catalog(
    db: &Db,
    row_cache: &Arc<RowCache>,
    generations: Generations,
    stored_bytes: &BTreeMap<TreeId, usize>,
) -> Result<Catalog, EngineError> {
    let names = db.tree_names();
    let with_prefix = |prefix| names.iter().filter_map(move |name| TreeId::from_name(name, prefix));
    let mut ids: BTreeSet<TreeId> = with_prefix(ROWS_PREFIX).collect();
    // A crash can come between the record of a drop and the creation of the new trees.
    for base in with_prefix(ROWS_PREFIX).filter(|id| *id == generations.base(id.keyspace)) {
        ids.extend(generations.in_use(base.keyspace));
    }
    for orphan in with_prefix(CHUNKS_PREFIX).filter(|id| !ids.contains(id)) {
        db.drop_tree(orphan.name(CHUNKS_PREFIX))
            .with_operation_context("dropping an orphaned chunk tree")?;
    }
    let mut trees = BTreeMap::new();
    for id in ids {
        let bytes = stored_bytes.get(&id).copied().unwrap_or(0);
        trees.insert(id, open_trees(db, row_cache, id, bytes)?);
    }
    Catalog::new(generations, trees)
}

/// Checks that sled's flushes are durable, then increments and flushes the number of times the
/// engine has been opened. Returns the new count.
fn verify_durable_flush(db: &Db, meta: &Tree) -> Result<u64, EngineError> {
    durability::check_sync_override_is_linked()?;
    let open_count = read_metadata_u64(meta, OPEN_COUNT_KEY)?.unwrap_or(0) + 1;
    meta.insert(OPEN_COUNT_KEY, &open_count.to_be_bytes())
        .with_operation_context("writing the open count")?;
    db.flush().with_operation_context("flushing")?;
    Ok(open_count)
}
