//! One step of compaction: merges two levels of a tree.
//!
//! The `lsm-tree` crate runs the merge, and passes each row to a compaction filter. Besides
//! discarding dropped rows, that filter is the only place to pace, measure and abandon the merge.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use std::{fs, io};

use lsm_tree::compaction::filter::Context;
use lsm_tree::compaction::{CompactionFilter, Factory, ItemAccessor, PullDown, Verdict};
use lsm_tree::{AbstractTree, TableId};

use super::prefixes::DroppedKeys;
use super::tree::Tree;
use super::view::LATEST_SEQNO;
use super::writeback::{STEP_BYTES, write_back};
use super::{manifest, table};
use crate::engine::EngineError;
use crate::engine::guard::ErrorContext;

pub(super) const OPERATION: &str = "compacting";

/// How long a finished merge waits for readers to release its input files.
const MAX_RELEASE_TIME: Duration = Duration::from_secs(2);

/// The size at which the `lsm-tree` crate starts the next output table.
const TABLE_BYTES: u64 = 64_000_000;

/// Called with the duration of each slice of work. It may pause, and an error ends the merge.
pub(super) type Supervisor = Box<dyn FnMut(Duration) -> io::Result<()> + Send>;

thread_local! {
    /// The filter of the merge that this thread is starting. The crate's factory takes no arguments.
    static NEXT_FILTER: Cell<Option<Merge>> = const { Cell::new(None) };
}

/// Passes a [`Merge`] to the `lsm-tree` crate.
pub(super) struct FilterFactory;

impl Factory for FilterFactory {
    fn name(&self) -> &str {
        "dropped rows"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        Box::new(NEXT_FILTER.take().expect("invariant: only `Merge::run` starts compactions"))
    }
}

/// A compaction of two levels into the lower one. The levels between them must be empty.
pub(super) struct Merge {
    tree: Arc<Tree>,
    levels: [u8; 2],
    supervisor: Supervisor,
    dropped: DroppedKeys,
    verified: BTreeSet<TableId>,
    output: OutputMeter,
    has_started: bool,
    /// Set after the last row. From then on, the manifest may refer to the output.
    is_committing: Arc<AtomicBool>,
    slice_bytes: usize,
    slice_started: Instant,
}

#[allow(clippy::disallowed_methods, reason = "compaction is not simulated")]
impl Merge {
    /// Creates a merge that keeps `written_bytes` updated with the size of its output.
    pub(super) fn new(
        tree: &Arc<Tree>,
        levels: [u8; 2],
        written_bytes: Arc<AtomicU64>,
        supervisor: Supervisor,
    ) -> Merge {
        let next_id = tree.lsm.next_table_id();
        Merge {
            tree: Arc::clone(tree),
            levels,
            supervisor,
            dropped: DroppedKeys::new(&tree.durable.lock()),
            verified: BTreeSet::new(),
            output: OutputMeter { next_id, growing: Vec::new(), complete_bytes: 0, written_bytes },
            has_started: false,
            is_committing: Arc::default(),
            slice_bytes: 0,
            slice_started: Instant::now(),
        }
    }

    /// Runs the merge. If the disk fills up, removes the output and returns `false`.
    pub(super) fn run(mut self) -> Result<bool, EngineError> {
        let tree = Arc::clone(&self.tree);
        let is_committing = Arc::clone(&self.is_committing);
        let first_id = self.output.next_id;
        let strategy = Arc::new(PullDown(self.levels[0], self.levels[1]));
        let inputs: Vec<_> =
            tree.tables_in(&self.levels).iter().map(|it| it.path.clone()).collect();
        let running = tree.merge_lock.read();
        let merged = self.verify_inputs().and_then(|()| {
            NEXT_FILTER.set(Some(self));
            tree.lsm.compact(strategy, LATEST_SEQNO)
        });
        NEXT_FILTER.take();
        if let Err(lsm_tree::Error::Io(error)) = &merged
            && error.kind() == io::ErrorKind::StorageFull
            && !is_committing.load(Ordering::Relaxed)
        {
            drop(running);
            return remove_unlisted(&tree, first_id..tree.lsm.next_table_id()).map(|()| false);
        }
        merged.with_operation_context(OPERATION)?;
        tree.publish_tables()?;
        // The last reader of an input deletes it. Until then, the merge still takes extra space.
        let deadline = Instant::now() + MAX_RELEASE_TIME;
        while inputs.iter().any(|path| path.exists()) && Instant::now() < deadline {
            std::thread::sleep(MAX_RELEASE_TIME / 200);
        }
        Ok(true)
    }

    /// Verifies the input tables. The output has new checksums, so a stale or misplaced block could
    /// never be detected afterward.
    fn verify_inputs(&mut self) -> lsm_tree::Result<()> {
        for input in self.tree.tables_in(&self.levels) {
            if self.verified.insert(input.id()) {
                table::verify(&input).map_err(|error| match error {
                    EngineError::Corrupt { detail } => {
                        io::Error::new(io::ErrorKind::InvalidData, detail)
                    }
                    error => io::Error::other(error),
                })?;
                self.end_slice()?;
            }
        }
        Ok(())
    }

    fn end_slice(&mut self) -> io::Result<()> {
        self.output.measure(&self.tree);
        let growing = self.output.growing.iter().map(|id| self.tree.table_path(*id));
        growing.flat_map(fs::File::open).for_each(|table| write_back(&table));
        (self.supervisor)(self.slice_started.elapsed())?;
        self.slice_bytes = 0;
        self.slice_started = Instant::now();
        Ok(())
    }
}

impl CompactionFilter for Merge {
    fn filter_item(&mut self, row: ItemAccessor<'_>, _: &Context) -> lsm_tree::Result<Verdict> {
        // Until the crate had chosen the inputs, a flush could add to them. A merge of level 0
        // always gets here, because every flush writes metadata rows.
        if !std::mem::replace(&mut self.has_started, true) {
            self.verify_inputs()?;
        }
        self.slice_bytes += row.key().len() + row.value()?.len();
        if self.slice_bytes >= STEP_BYTES {
            self.end_slice()?;
        }
        if self.dropped.contains(row.key()) {
            return Ok(Verdict::Destroy);
        }
        Ok(Verdict::Keep)
    }

    fn finish(self: Box<Self>) {
        self.is_committing.store(true, Ordering::Relaxed);
    }
}

/// Measures a merge's output, which consists of the new files that are not part of the tree.
struct OutputMeter {
    next_id: TableId,
    growing: Vec<TableId>,
    complete_bytes: u64,
    written_bytes: Arc<AtomicU64>,
}

impl OutputMeter {
    fn measure(&mut self, tree: &Tree) {
        let next_id = tree.lsm.next_table_id();
        self.growing.extend(std::mem::replace(&mut self.next_id, next_id)..next_id);
        self.growing.retain(|id| tree.view.read().tables().all(|table| table.id() != *id));
        let mut growing_bytes = 0;
        for id in std::mem::take(&mut self.growing) {
            let bytes = tree.table_path(id).metadata().map_or(0, |file| file.len());
            if bytes >= TABLE_BYTES {
                self.complete_bytes += bytes;
            } else {
                growing_bytes += bytes;
                self.growing.push(id);
            }
        }
        self.written_bytes.store(self.complete_bytes + growing_bytes, Ordering::Relaxed);
    }
}

/// Removes the table files among `ids` that the manifest does not list.
fn remove_unlisted(tree: &Tree, ids: Range<TableId>) -> Result<(), EngineError> {
    // The output of a concurrent merge or flush is not listed yet either.
    let _no_merge = tree.merge_lock.write();
    let _no_flush = tree.lsm.get_flush_lock();
    tree.check_files()?;
    let listed = manifest::read_tables(&tree.dir)?;
    for id in ids.filter(|id| listed.iter().all(|table| table.id != *id)) {
        // The file may not exist, and the next start removes any that remains.
        let _best_effort = fs::remove_file(tree.table_path(id));
    }
    Ok(())
}
