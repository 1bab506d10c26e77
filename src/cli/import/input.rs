//! Reads the input of an import, and hands it to the importer in chunks.
//!
//! A separate thread reads the next chunk while the current one is written. A chunk has whatever
//! was read by the time that the importer needs it, so a slow input is not delayed.

use std::collections::HashSet;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;

use coterie_client::ClientError;
use coterie_core::types::Key;
use parking_lot::{Condvar, Mutex};
use tokio::sync::Notify;

use crate::cli::failure::{ActionContext, Failure, Result};
use crate::cli::import::assembly::Assembler;
use crate::cli::import::row::Row;
use crate::cli::import::source::{Locator, Source, SourceError};

/// Maximum number of rows in a chunk, and therefore in flight.
pub(super) const MAX_CHUNK_ROWS: usize = 8192;

/// A chunk ends at this size, so that large rows neither flood a node nor fill the memory.
const MAX_CHUNK_BYTES: usize = 4 << 20;

/// The import stops at this many incomplete collections, without waiting for complete copies.
const MAX_INCOMPLETE_COLLECTIONS: usize = 100;

/// Passes the rows of `source` to `consume`, until one fails `check`. Leaves out incomplete
/// collections, and keeps their first line in `first_incomplete_line`.
pub(super) fn read_rows(
    mut source: Source,
    check: impl Fn(&Row) -> Result<(), ClientError>,
    first_incomplete_line: &AtomicU64,
    mut consume: impl FnMut(Row) -> Result<()>,
) -> Result<(), SourceError> {
    let holding = "keep a large collection in a temporary file";
    let without_line = |failure| SourceError { line: 0, failure, must_restart: false };
    let locator = source.locator();
    let checked = |row: Row| match check(&row) {
        Ok(()) => Ok(row),
        Err(error) => {
            let failure =
                Failure::invalid_usage(format!("{}: {error}", locator.describe(row.line)));
            Err(SourceError { line: row.line, failure, must_restart: false })
        }
    };
    let mut assembler = Assembler::default();
    let mut end = None;
    while end.is_none() {
        match source.next_row().and_then(|row| row.map(checked).transpose()) {
            Ok(Some(row)) => assembler.push(row).or_cannot(holding).map_err(without_line)?,
            Ok(None) => {
                assembler.flush();
                end = Some(Ok(()));
            }
            Err(error) => {
                assembler.abort();
                end = Some(Err(error));
            }
        }
        if assembler.incomplete().len() >= MAX_INCOMPLETE_COLLECTIONS {
            end.get_or_insert(Ok(()));
        }
        let line = assembler.incomplete().map(|(line, _)| line).min();
        first_incomplete_line.store(line.unwrap_or(u64::MAX), Ordering::SeqCst);
        while let Some(row) = assembler.pop().or_cannot(holding).map_err(without_line)? {
            consume(row).map_err(without_line)?;
        }
    }
    match (end.and_then(Result::err), describe_incomplete(&assembler, &locator)) {
        (None, None) => Ok(()),
        (None, Some(problem)) => Err(without_line(Failure::invalid_usage(problem))),
        (Some(error), None) => Err(error),
        (Some(error), Some(problem)) => {
            let failure = Failure::new(error.failure.exit, format!("{}; {problem}", error.failure));
            Err(SourceError { failure, ..error })
        }
    }
}

fn describe_incomplete(assembler: &Assembler, locator: &Locator) -> Option<String> {
    let (line, key) = assembler.incomplete().min()?;
    let others = match assembler.incomplete().len() - 1 {
        0 => String::new(),
        count => format!(", like {count} more"),
    };
    Some(format!(
        "{}: the collection {} is incomplete and was not imported{others} (an import must \
         read all of its lines, from the one with \"offset\":0)",
        locator.describe(line),
        key.quoted()
    ))
}

/// The importer's end of the input.
pub(super) struct Input {
    queue: Arc<Queue>,
    /// Joined when the input ends. A read cannot be canceled, so the thread otherwise ends with the
    /// process.
    reader: Option<JoinHandle<Result<(), SourceError>>>,
}

impl Input {
    /// Starts to read `source`. A row that fails `check` is an error of the input.
    pub(super) fn start(
        source: Source,
        check: impl Fn(&Row) -> Result<(), ClientError> + Send + 'static,
    ) -> Input {
        let queue = Arc::new(Queue {
            next: Mutex::default(),
            was_taken: Condvar::new(),
            has_changed: Notify::new(),
            first_incomplete_line: AtomicU64::new(u64::MAX),
        });
        let producer = Producer(Arc::clone(&queue));
        #[allow(clippy::disallowed_methods, reason = "a read from stdin cannot be canceled")]
        let reader = std::thread::spawn(move || {
            read_rows(source, check, &producer.0.first_incomplete_line, |row| {
                producer.push(row);
                Ok(())
            })
        });
        Input { queue, reader: Some(reader) }
    }

    /// Returns the next rows, whose keys are distinct, or `None` at the end of the input.
    pub(super) async fn next_chunk(&mut self) -> Result<Option<Vec<Row>>, SourceError> {
        loop {
            {
                let mut next = self.queue.next.lock();
                if !next.rows.is_empty() {
                    next.keys.clear();
                    next.bytes = 0;
                    self.queue.was_taken.notify_one();
                    return Ok(Some(mem::take(&mut next.rows)));
                }
                if next.is_last {
                    break;
                }
            }
            self.queue.has_changed.notified().await;
        }
        match self.reader.take().map(JoinHandle::join) {
            Some(Ok(result)) => result.map(|()| None),
            Some(Err(panic)) => std::panic::resume_unwind(panic),
            None => Ok(None),
        }
    }

    /// Returns the first line of a collection that was left out as incomplete, or `u64::MAX`.
    pub(super) fn first_incomplete_line(&self) -> u64 {
        self.queue.first_incomplete_line.load(Ordering::SeqCst)
    }
}

/// The state that the reading thread and the importer share.
struct Queue {
    next: Mutex<Chunk>,
    was_taken: Condvar,
    has_changed: Notify,
    first_incomplete_line: AtomicU64,
}

#[derive(Default)]
struct Chunk {
    rows: Vec<Row>,
    keys: HashSet<Key>,
    bytes: usize,
    /// Whether the reading thread has ended.
    is_last: bool,
}

/// The reading thread's end of the queue. Dropping it ends the input, even after a panic.
struct Producer(Arc<Queue>);

impl Producer {
    /// Adds a row. A repeated key waits for the next chunk, so that the later line is written last.
    fn push(&self, row: Row) {
        let mut next = self.0.next.lock();
        while next.rows.len() == MAX_CHUNK_ROWS
            || next.bytes >= MAX_CHUNK_BYTES
            || !next.keys.insert(row.key.clone())
        {
            self.0.was_taken.wait(&mut next);
        }
        next.bytes += row.memory_bytes();
        next.rows.push(row);
        if next.rows.len() == 1 {
            self.0.has_changed.notify_one();
        }
    }
}

impl Drop for Producer {
    fn drop(&mut self) {
        self.0.next.lock().is_last = true;
        self.0.has_changed.notify_one();
    }
}
