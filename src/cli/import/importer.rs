//! Writes the input chunk by chunk, retries failed rows, and tracks where an import can resume.
//!
//! The keys of a chunk are distinct, and the next chunk starts only when all of its rows are
//! written. A later line for a key is therefore written last, and every line before the first
//! unfinished row has been imported. A chunk is written in rounds of concurrent requests, whose size
//! adapts to what the cluster accepts.
#![allow(clippy::disallowed_methods, reason = "the CLI does not run in simulations")]

use std::collections::{HashSet, VecDeque};
use std::time::{Duration, Instant};

use coterie_client::{ClientError, Outcome, StatusCode};
use coterie_core::kv::error::{ErrorKind, GrpcCode};
use coterie_core::types::Key;
use futures_util::future::join_all;
use serde_json::json;

use crate::cli::bulk::{Progress, StallBackoff, is_back_pressure};
use crate::cli::failure::{CliExitCode, Failure, Result};
use crate::cli::import::batch::{MAX_BATCH_ROWS, Request, take_requests, write_batch};
use crate::cli::import::destination::Destination;
use crate::cli::import::input::{Input, MAX_CHUNK_ROWS};
use crate::cli::import::row::Row;
use crate::cli::import::single::write_row;
use crate::cli::import::source::{Locator, SourceError};
use crate::cli::output::{format_count, print_result};

/// The number of rows in the first round. A transaction can overdraw a rate limit by all its rows.
const INITIAL_ROUND_ROWS: usize = 16;

/// A round that takes longer does not grow. This is well below the default request timeout.
const MAX_GROWING_ROUND_TIME: Duration = Duration::from_millis(400);

/// Writes rows to a keyspace, and tracks how far the import has come.
pub(super) struct Importer {
    destination: Destination,
    input: Input,
    locator: Locator,
    /// The number of rows to write at once. It halves after a failure and grows after a success.
    round_rows: usize,
    /// Halves when a batch is rejected as a whole, until the nodes' limits and the user's
    /// permissions allow it, or the bad row is alone.
    batch_rows: usize,
    backoff: StallBackoff,
    progress: Progress,
    /// The first line that is not known to be imported.
    next_line: u64,
    /// The keys of the writes that got no response from a node, and may therefore still arrive.
    abandoned_keys: HashSet<Key>,
    /// Whether a write that was not acknowledged may have been applied.
    has_unknown_writes: bool,
    /// The number of imported lines that continue a collection, and do not count as keys.
    continuation_lines: u64,
    /// The number of keys that were skipped because they had expired.
    expired: u64,
}

/// A row that must be written again.
struct Unfinished {
    row: Row,
    /// `None` if the row only needs a smaller batch.
    error: Option<ClientError>,
}

impl Importer {
    pub(super) fn new(
        destination: Destination,
        input: Input,
        locator: Locator,
        first_line: u64,
        retry_for: Duration,
    ) -> Importer {
        Importer {
            destination,
            input,
            locator,
            round_rows: INITIAL_ROUND_ROWS,
            batch_rows: MAX_BATCH_ROWS,
            backoff: StallBackoff::new(retry_for),
            progress: Progress::new("imported"),
            next_line: first_line,
            abandoned_keys: HashSet::new(),
            has_unknown_writes: false,
            continuation_lines: 0,
            expired: 0,
        }
    }

    /// Imports the whole input.
    pub(super) async fn run(&mut self) -> Result<()> {
        loop {
            match self.input.next_chunk().await {
                Ok(Some(rows)) => self.import_chunk(rows).await?,
                Ok(None) => return Ok(()),
                Err(SourceError { line, failure, must_restart }) => {
                    self.next_line = if must_restart { 1 } else { self.next_line.max(line) };
                    return Err(failure);
                }
            }
        }
    }

    /// Returns the failure of an import whose [`run`](Self::run) was canceled.
    pub(super) fn interrupt(&mut self) -> Failure {
        self.has_unknown_writes = true;
        Failure::new(CliExitCode::Unknown, "interrupted")
    }

    /// Writes one chunk, but no row that an abandoned write of an earlier line could overwrite.
    async fn import_chunk(&mut self, mut rows: Vec<Row>) -> Result<()> {
        let Some(index) = rows.iter().position(|row| self.abandoned_keys.contains(&row.key)) else {
            return self.write_rows(rows.into()).await;
        };
        let Row { line, key, .. } = rows.swap_remove(index);
        rows.truncate(index);
        self.write_rows(rows.into()).await?;
        self.next_line = line;
        let message = format!(
            "{}: an earlier write of {} got no response, and could still overwrite this line",
            self.locator.describe(line),
            key.quoted()
        );
        Err(Failure::new(CliExitCode::Unknown, message))
    }

    /// Writes rows with distinct keys, and retries those that fail for a temporary reason.
    async fn write_rows(&mut self, mut pending: VecDeque<Row>) -> Result<()> {
        let end_line = pending.back().map_or(self.next_line, |row| row.line + 1);
        loop {
            self.skip_expired_rows(&mut pending);
            self.next_line = pending.front().map_or(end_line, |row| row.line);
            if pending.is_empty() {
                return Ok(());
            }
            let unfinished = self.write_round(&mut pending).await;
            let first = unfinished.first().map(|it| &it.row).or(pending.front());
            self.next_line = first.map_or(end_line, |row| row.line);
            let failed = unfinished.iter().find_map(|it| Some((it.row.line, it.error.as_ref()?)));
            self.progress.show(failed.map(|(_, error)| error));
            if let Some((line, error)) = failed {
                // A bad row is reported only when it is the first unfinished row, so that the import
                // can be resumed exactly at its line.
                let is_fatal = line == self.next_line && !is_temporary(error);
                if is_fatal || !self.backoff.wait().await {
                    // Keep only the message of the failure. Its advice is about a single request.
                    let Failure { exit, message, .. } = Failure::from_write(error.clone());
                    let position = self.locator.describe(line);
                    return Err(Failure::new(exit, format!("{position}: {message}")));
                }
            }
            unfinished.into_iter().rev().for_each(|it| pending.push_front(it.row));
        }
    }

    fn skip_expired_rows(&mut self, pending: &mut VecDeque<Row>) {
        pending.retain(|row| {
            let has_expired = self.destination.has_expired(row);
            if has_expired {
                self.destination.record_finished(row);
                self.expired += u64::from(!row.is_continuation());
            }
            !has_expired
        });
    }

    /// Takes rows from the front of `pending` and writes them concurrently. Returns those that must
    /// be written again, in the order of the input.
    async fn write_round(&mut self, pending: &mut VecDeque<Row>) -> Vec<Unfinished> {
        let started = Instant::now();
        let waiting = pending.len();
        let to = &self.destination;
        let requests = take_requests(to, pending, self.round_rows, self.batch_rows);
        let taken = waiting - pending.len();
        let responses = join_all(requests.iter().map(|request| async move {
            match request {
                Request::Single(row) => Ok(vec![write_row(to, row).await]),
                Request::Batch(rows) => write_batch(to, rows).await,
            }
        }))
        .await;

        let mut unfinished = Vec::new();
        for (request, response) in requests.into_iter().zip(responses) {
            let rows = match request {
                Request::Single(row) => vec![row],
                Request::Batch(rows) => rows,
            };
            let results = match response {
                Ok(results) => results,
                Err(error) if is_temporary(&error) => vec![Err(error); rows.len()],
                Err(_) => {
                    self.batch_rows = self.batch_rows.min(rows.len().div_ceil(2));
                    unfinished.extend(rows.into_iter().map(|row| Unfinished { row, error: None }));
                    continue;
                }
            };
            for (row, result) in rows.into_iter().zip(results) {
                match result {
                    Ok(()) => self.record_imported(&row),
                    Err(error) => {
                        self.has_unknown_writes |= error.outcome() == Outcome::Unknown;
                        if may_still_arrive(&error) {
                            self.abandoned_keys.insert(row.key.clone());
                        }
                        unfinished.push(Unfinished { row, error: Some(error) });
                    }
                }
            }
        }
        unfinished.sort_unstable_by_key(|it| it.row.line);

        if unfinished.iter().any(|it| it.error.is_some()) {
            self.round_rows = taken.div_ceil(2);
        } else if taken == self.round_rows && started.elapsed() < MAX_GROWING_ROUND_TIME {
            self.round_rows = (taken + taken.div_ceil(2)).min(MAX_CHUNK_ROWS);
        }
        unfinished
    }

    fn record_imported(&mut self, row: &Row) {
        self.backoff.reset();
        self.destination.record_finished(row);
        if row.is_continuation() {
            self.continuation_lines += 1;
            self.progress.record_bytes(row.data_bytes());
        } else {
            self.progress.record_key(row.key.as_bytes().len() + row.data_bytes());
        }
    }

    /// Prints the result of a complete import.
    pub(super) fn print_summary(self) -> Result<()> {
        let keys = self.progress.keys();
        let expired = self.expired;
        drop(self.progress);
        let mut summary = format!("imported {}", format_count(keys, "key"));
        if expired > 0 {
            summary += &format!(", skipped {}", format_count(expired, "expired key"));
        }
        print_result(json!({ "keys": keys, "expired": expired }), summary)
    }

    /// Adds to the failure that stopped the import what was written and how to resume.
    pub(super) fn describe_partial_import(&self, failure: &Failure) -> Failure {
        let keys = self.progress.keys();
        let mut effect = format!("imported {}", format_count(keys, "key"));
        if self.continuation_lines > 0 {
            effect += &format!(
                " and {} of collections",
                format_count(self.continuation_lines, "further line")
            );
        }
        effect += " before stopping";
        if self.has_unknown_writes {
            effect += ", and more may have been written";
        }
        let partial = self.destination.list_partial_keys();
        if !partial.is_empty() {
            effect += &format!("; these keys are only partly imported: {partial}");
        }
        let has_effect =
            keys + self.continuation_lines > 0 || self.has_unknown_writes || !partial.is_empty();
        let effect = if has_effect { &effect } else { "nothing was changed" };
        // The exit code for "unavailable" promises that nothing was changed.
        let exit = match failure.exit {
            CliExitCode::Unavailable if has_effect => CliExitCode::Unknown,
            exit => exit,
        };
        let line = self.next_line.min(self.input.first_incomplete_line());
        let line = line.min(self.destination.first_partial_line());
        Failure::new(exit, format!("{failure}; {effect}; resume with --from-line {line}"))
    }
}

/// Returns whether a failed write may not have reached a node yet. An error with a code is a node's
/// response, after which the write can no longer get a newer version.
fn may_still_arrive(error: &ClientError) -> bool {
    error.outcome() == Outcome::Unknown
        && (matches!(error, ClientError::NoResponse { .. }) || error.code().is_empty())
}

/// Returns whether a row that failed with `error` may succeed later.
fn is_temporary(error: &ClientError) -> bool {
    use StatusCode::{Aborted, DeadlineExceeded, Unavailable};
    // An item of a batch has only a code, and the error of a proxy has only a status.
    let kind = ErrorKind::ALL.iter().find(|kind| kind.code == error.code());
    is_back_pressure(error)
        || error.outcome() == Outcome::Unknown
        || matches!(
            kind.map(|kind| kind.grpc),
            Some(GrpcCode::Aborted | GrpcCode::DeadlineExceeded | GrpcCode::Unavailable)
        )
        || matches!(
            error,
            ClientError::NoResponse { .. }
                | ClientError::HandshakeFailed { .. }
                | ClientError::Rejected { status: Aborted | DeadlineExceeded | Unavailable, .. }
        )
}
