//! The `import` command, which writes the output of `export` to a keyspace.
//!
//! The input is imported in batches. The rows of a batch are written concurrently, and the next
//! batch starts only when all of them are written. If the import stops, every line before the first
//! unfinished row has therefore been imported, and `--from-line` can resume there.

pub(super) mod decoder;
mod record;

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashSet, VecDeque};
use std::io::{self, BufRead};
use std::mem;
use std::time::Duration;

use coterie_client::{
    Bytes, ClientError, CollectionType, Element, Keyspace, Level, Outcome, StatusCode, Ttl,
};
use coterie_core::shard::procedure::elements::MAX_PAGE_ELEMENTS;
use coterie_core::time::ttl::MAX_TTL;
use coterie_core::types::Key;
use coterie_node::config::units::parse_duration;
use coterie_node::context::env::{Env, SystemEnv};
use coterie_proto::states::KeyspaceKind;
use futures_util::future::join_all;
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::mpsc;

use self::decoder::{CollectionPart, DecodeError, Row, RowDecoder};
use crate::cli::bulk::{DEFAULT_RETRY_TIME, Progress, StallBackoff, is_back_pressure};
use crate::cli::connection::ClusterEndpoints;
use crate::cli::data::KeyspaceArg;
use crate::cli::failure::{CliExitCode, Failure, Result};
use crate::cli::output::{format_count, print_diagnostic, print_result};
use crate::cli::signal::StopSignals;

/// Maximum number of rows in a batch, which is also the maximum number of writes in flight.
const MAX_BATCH_ROWS: usize = 128;
/// A batch ends when its values reach this size, so that large rows do not flood a node.
const MAX_BATCH_BYTES: usize = 4 << 20;

#[derive(Debug, clap::Args)]
pub(crate) struct ImportArgs {
    #[command(flatten)]
    keyspace: KeyspaceArg,
    /// Consistency level, for quorum keyspaces only: one, quorum, all, local_one, local_quorum or
    /// each_quorum.
    #[arg(long, conflicts_with = "w")]
    level: Option<Level>,
    /// Wait until each row is durable on this number of replicas (W).
    #[arg(short, long = "write-quorum", value_parser = clap::value_parser!(u32).range(1..))]
    w: Option<u32>,
    /// Skip the lines before this one, to resume an interrupted import.
    #[arg(long, value_name = "LINE", default_value_t = 1)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    from_line: u64,
    /// Give up if the cluster is overloaded, rate-limited or unavailable, and accepts no row for
    /// this long.
    #[arg(long, value_name = "DURATION", default_value = DEFAULT_RETRY_TIME)]
    #[arg(value_parser = parse_duration)]
    retry_for: Duration,
}

/// Imports JSON Lines from stdin, using the write operation that fits the keyspace's merge
/// strategy. Importing the same input again leaves the values unchanged.
pub(crate) async fn run_import(cluster: &ClusterEndpoints, args: ImportArgs) -> Result<()> {
    let client = cluster.client()?;
    let name = if args.keyspace.name.is_empty() { "default" } else { &args.keyspace.name };
    let all = client.admin().list_keyspaces().await;
    let all = all.map_err(Failure::from_write)?;
    let existing = all.into_iter().find(|keyspace| keyspace.name == name);
    let missing =
        || Failure::invalid_usage(format!("keyspace {name:?} not found; create it first"));
    let existing = existing.ok_or_else(missing)?;
    let kind = match existing.mode() {
        coterie_proto::v1::Mode::Strong => KeyspaceKind::Strong,
        _ => KeyspaceKind::named(existing.merge().name()),
    };
    let keyspace = client.keyspace(name);
    let mut importer = Importer {
        destination: Destination {
            keyspace,
            kind,
            level: args.level,
            write_quorum: args.w,
            accepted_size: Mutex::default(),
            incomplete_keys: Mutex::default(),
        },
        concurrency: MAX_BATCH_ROWS,
        backoff: StallBackoff::new(args.retry_for),
        progress: Progress::new("imported"),
        next_line: args.from_line,
        has_unknown_writes: false,
        continuation_lines: 0,
        expired: 0,
        shortened: 0,
    };
    let mut signals = StopSignals::new()?;
    // Read on a separate thread, so that a stalled input does not delay signals.
    let (sender, batches) = mpsc::channel(1);
    #[allow(clippy::disallowed_methods, reason = "a read from stdin cannot be canceled")]
    std::thread::spawn(move || {
        read_batches(RowDecoder::new(io::stdin().lock(), args.from_line), &sender)
    });
    let finished = tokio::select! { biased;
        _ = signals.recv() => None,
        result = importer.import_batches(batches) => Some(result),
    };
    let result = finished.unwrap_or_else(|| {
        importer.has_unknown_writes = true;
        Err(Failure::new(CliExitCode::Unknown, "interrupted"))
    });
    result.map_err(|failure| importer.describe_partial_import(&failure))?;
    let keys = importer.progress.keys();
    let expired = importer.expired;
    let shortened = importer.shortened;
    let incomplete = importer.destination.list_incomplete_keys();
    drop(importer);
    if !incomplete.is_empty() {
        print_diagnostic(format_args!(
            "warning: these collections have fewer elements than their `length`, so the input is \
             truncated or they changed during the export: {incomplete}"
        ));
    }
    if shortened > 0 {
        print_diagnostic(format_args!(
            "note: the TTL of {} was shortened to the maximum of ten years",
            format_count(shortened, "key")
        ));
    }
    let summary = match expired {
        0 => format!("imported {keys} keys"),
        _ => format!("imported {keys} keys, skipped {}", format_count(expired, "expired key")),
    };
    print_result(json!({ "keys": keys, "expired": expired }), summary)
}

/// Rows with distinct keys, or the number and the error of a line that cannot be decoded.
type Batch = Result<VecDeque<Row>, (u64, DecodeError)>;

/// Sends the input in batches, until it ends, a line is invalid or the receiver is dropped.
fn read_batches(mut decoder: RowDecoder<impl BufRead>, batches: &mpsc::Sender<Batch>) {
    let mut rows = VecDeque::new();
    let mut keys = HashSet::new();
    let mut bytes = 0;
    let error = loop {
        let row = match decoder.next_row() {
            Ok(Some(row)) => row,
            Ok(None) => break None,
            Err(error) => break Some((decoder.line(), error)),
        };
        // A repeated key starts a new batch, so that the later line is written last.
        if rows.len() == MAX_BATCH_ROWS || bytes >= MAX_BATCH_BYTES || keys.contains(&row.key) {
            if batches.blocking_send(Ok(mem::take(&mut rows))).is_err() {
                return;
            }
            keys.clear();
            bytes = 0;
        }
        keys.insert(row.key.clone());
        bytes += row.data_bytes();
        rows.push_back(row);
    };
    for batch in [Ok(rows)].into_iter().chain(error.map(Err)) {
        let _ignored_if_stopped = batches.blocking_send(batch);
    }
}

/// The keyspace that rows are imported into, and the replicas that the import waits for.
struct Destination {
    keyspace: Keyspace,
    /// `strong`, or the name of the merge strategy of a quorum keyspace.
    kind: KeyspaceKind,
    /// Applies to reads and writes.
    level: Option<Level>,
    write_quorum: Option<u32>,
    /// The largest request that the nodes' limits are known to allow.
    accepted_size: Mutex<record::Size>,
    /// The keys that hold only a part of their imported value.
    incomplete_keys: Mutex<BTreeSet<Key>>,
}

impl Destination {
    /// Imports a row, and records whether its key is then complete.
    async fn import(&self, row: &Row) -> Result<RowOutcome, ClientError> {
        let outcome = import_row(self, row).await?;
        if row.expects_continuation() && outcome != RowOutcome::Expired {
            self.mark_incomplete(row);
        } else {
            self.incomplete_keys.lock().remove(&row.key);
        }
        Ok(outcome)
    }

    fn list_incomplete_keys(&self) -> String {
        self.incomplete_keys.lock().iter().map(Key::quoted).collect::<Vec<_>>().join(", ")
    }

    /// Records that the key of `row` has been changed, but does not have its whole value yet.
    fn mark_incomplete(&self, row: &Row) {
        self.incomplete_keys.lock().insert(row.key.clone());
    }
}

/// Writes rows to a keyspace, and tracks how far the import has come.
struct Importer {
    destination: Destination,
    /// The number of rows to write at once. It halves after a failure and grows after a success.
    concurrency: usize,
    backoff: StallBackoff,
    progress: Progress,
    /// The first line that is not known to be imported.
    next_line: u64,
    /// Whether a write that was not acknowledged may have been applied.
    has_unknown_writes: bool,
    /// The number of imported lines that continue a collection, and do not count as keys.
    continuation_lines: u64,
    /// The number of rows that were skipped because they had expired.
    expired: u64,
    /// The number of rows whose TTL was shortened.
    shortened: u64,
}

/// What was done with a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RowOutcome {
    Imported,
    /// The row was imported with the maximum TTL, because it expires even later. Redis commands can
    /// set such an expiry time, and an export that contains one must remain importable.
    Shortened,
    /// The row was skipped, because it has already expired.
    Expired,
}

impl Importer {
    async fn import_batches(&mut self, mut batches: mpsc::Receiver<Batch>) -> Result<()> {
        while let Some(batch) = batches.recv().await {
            match batch {
                Ok(rows) => self.import_rows(rows).await?,
                Err((line, error)) => {
                    self.next_line = self.next_line.max(line);
                    let is_io = matches!(error, DecodeError::Read(_));
                    let exit = if is_io { CliExitCode::Failed } else { CliExitCode::Usage };
                    return Err(Failure::new(exit, format!("line {line}: {error}")));
                }
            }
        }
        Ok(())
    }

    /// Writes one batch, and retries the rows that fail for a temporary reason.
    async fn import_rows(&mut self, mut pending: VecDeque<Row>) -> Result<()> {
        let end_line = pending.back().map_or(self.next_line, |row| row.line + 1);
        while !pending.is_empty() {
            let mut failed = self.write_next_rows(&mut pending).await;
            let first_unfinished = failed.first().map(|(row, _)| row).or(pending.front());
            self.next_line = first_unfinished.map_or(end_line, |row| row.line);
            self.progress.show(failed.first().map(|(_, error)| error));
            if failed.is_empty() {
                self.concurrency = (self.concurrency + 1).min(MAX_BATCH_ROWS);
                continue;
            }
            self.concurrency = self.concurrency.div_ceil(2);
            // A bad row is reported only when it is the first unfinished row, so that the import
            // can be resumed exactly at its line.
            let is_fatal = |(row, error): &(Row, ClientError)| {
                row.line == self.next_line && !is_temporary(error)
            };
            let fatal = failed.iter().position(is_fatal);
            if fatal.is_some() || !self.backoff.wait().await {
                let (row, error) = failed.swap_remove(fatal.unwrap_or(0));
                // Keep only the message of the failure. Its advice is about a single request.
                let Failure { exit, message, .. } = Failure::from_write(error);
                return Err(Failure::new(exit, format!("line {}: {message}", row.line)));
            }
            failed.into_iter().rev().for_each(|(row, _)| pending.push_front(row));
        }
        Ok(())
    }

    /// Takes rows from the front of `pending` and writes them concurrently. Returns those that
    /// failed, in the order of the input.
    async fn write_next_rows(&mut self, pending: &mut VecDeque<Row>) -> Vec<(Row, ClientError)> {
        let rows: Vec<Row> = pending.drain(..self.concurrency.min(pending.len())).collect();
        let writes = rows.iter().map(|row| self.destination.import(row));
        let results = join_all(writes).await;
        let mut failed = Vec::new();
        for (row, result) in rows.into_iter().zip(results) {
            match result {
                Ok(RowOutcome::Expired) => self.expired += u64::from(!row.is_continuation()),
                Ok(_) if row.is_continuation() => {
                    self.backoff.reset();
                    self.continuation_lines += 1;
                    self.progress.record_bytes(row.data_bytes());
                }
                Ok(outcome) => {
                    self.backoff.reset();
                    self.shortened += u64::from(outcome == RowOutcome::Shortened);
                    self.progress.record_key(row.key.as_bytes().len() + row.data_bytes());
                }
                Err(error) => {
                    self.has_unknown_writes |= error.outcome() == Outcome::Unknown;
                    failed.push((row, error));
                }
            }
        }
        failed
    }

    /// Adds to the failure that stopped the import what was written and how to resume.
    fn describe_partial_import(&self, failure: &Failure) -> Failure {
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
        let incomplete = self.destination.list_incomplete_keys();
        if !incomplete.is_empty() {
            effect += &format!("; these keys are only partly imported: {incomplete}");
        }
        let has_effect =
            keys + self.continuation_lines > 0 || self.has_unknown_writes || !incomplete.is_empty();
        let effect = if has_effect { &effect } else { "nothing was changed" };
        // The exit code for "unavailable" promises that nothing was changed.
        let exit = match failure.exit {
            CliExitCode::Unavailable if has_effect => CliExitCode::Unknown,
            exit => exit,
        };
        let line = self.next_line;
        Failure::new(exit, format!("{failure}; {effect}; resume with --from-line {line}"))
    }
}

/// Returns whether a row that failed with `error` may succeed later.
fn is_temporary(error: &ClientError) -> bool {
    use StatusCode::{Aborted, DeadlineExceeded, Unavailable};
    is_back_pressure(error)
        || error.outcome() == Outcome::Unknown
        || matches!(
            error,
            ClientError::NoResponse { .. }
                | ClientError::HandshakeFailed { .. }
                | ClientError::Rejected { status: Aborted | DeadlineExceeded | Unavailable, .. }
        )
}

/// Checks that keyspaces of the given `kind` support the row's type.
fn check_row_is_supported(kind: KeyspaceKind, row: &Row) -> Result<(), ClientError> {
    let unsupported = |field, feature: &str, supported: &str| {
        let kind = if kind == KeyspaceKind::Lww { "last-write-wins" } else { kind.name() };
        let problem = format!(
            "a {kind} keyspace does not support {feature}; import into a {supported} keyspace"
        );
        Err(ClientError::invalid_argument(field, problem))
    };
    if !row.fields.is_empty() && kind != KeyspaceKind::Record {
        return unsupported("fields", "records", "record");
    }
    if !row.older_siblings.is_empty() && kind != KeyspaceKind::Siblings {
        return unsupported("values", "several values of one key", "siblings");
    }
    if row.is_set && !matches!(kind, KeyspaceKind::Record | KeyspaceKind::Strong) {
        return unsupported("is_set", "sets", "record or strong");
    }
    let is_supported = |part: &CollectionPart| {
        kind == KeyspaceKind::Strong
            || (kind == KeyspaceKind::Record && part.collection_type == CollectionType::Set)
    };
    if row.collection.as_ref().is_some_and(|part| !is_supported(part)) {
        let problem = "the keyspace does not support this type of collection; import into a strong \
                       keyspace";
        return Err(ClientError::invalid_argument("collection", problem));
    }
    Ok(())
}

/// Imports one exported row, unless it has already expired.
async fn import_row(to: &Destination, row: &Row) -> Result<RowOutcome, ClientError> {
    let remaining = |expiry_ms: u64| expiry_ms.saturating_sub(SystemEnv::new().wall_ms());
    let ttl = row.expires_at_ms.map(remaining).map(Duration::from_millis);
    if ttl == Some(Duration::ZERO) {
        return Ok(RowOutcome::Expired);
    }
    let Destination { ref keyspace, kind, .. } = *to;
    check_row_is_supported(kind, row)?;
    if kind == KeyspaceKind::Strong && row.is_set {
        put_set(to, row).await?;
        return Ok(RowOutcome::Imported);
    }
    if let Some(part) = row.collection.as_ref().filter(|_| kind == KeyspaceKind::Strong) {
        let put = keyspace.put_elements(&row.key, part.collection_type, part.elements.clone());
        let put = put.last_id(part.last_id.clone());
        put.offset(part.offset).expires_at_ms(row.expires_at_ms).await?;
        return Ok(RowOutcome::Imported);
    }
    // A key that was exported without an expiry must not get the keyspace's default TTL.
    let new_ttl = ttl.map_or(Ttl::Never, |ttl| Ttl::After(ttl.min(MAX_TTL)));
    write_row(to, row, new_ttl).await?;
    Ok(if ttl > Some(MAX_TTL) { RowOutcome::Shortened } else { RowOutcome::Imported })
}

/// Replaces a key of a strong keyspace with a set that was exported as a JSON array.
async fn put_set(to: &Destination, row: &Row) -> Result<(), ClientError> {
    let to_element = |member: String| Element { member: Some(member.into()), ..Element::default() };
    let mut members = set_elements(row)?;
    // If any member is too large, the first request must fail, because it replaces the key.
    members.sort_by_key(|member| Reverse(member.len()));
    let mut offset = 0;
    for page in record::split_into_batches(members, MAX_PAGE_ELEMENTS as usize, String::len) {
        let count = page.len() as u64;
        let elements = page.into_iter().map(to_element).collect();
        let put = to.keyspace.put_elements(&row.key, CollectionType::Set, elements);
        put.offset(offset).expires_at_ms(row.expires_at_ms).await?;
        to.mark_incomplete(row);
        offset += count;
    }
    Ok(())
}

fn set_elements(row: &Row) -> Result<Vec<String>, ClientError> {
    row.set_elements().ok_or_else(|| match row.collection {
        Some(_) => invalid_value(row, "a set of UTF-8 strings"),
        None => invalid_value(row, r#"a JSON array of strings, such as "value":"[\"a\",\"b\"]""#),
    })
}

fn invalid_value(row: &Row, expected: &str) -> ClientError {
    let problem = format!("the imported value of {} is not {expected}", row.key.quoted());
    ClientError::invalid_argument("value", problem)
}

/// Writes a row with the operation that fits the kind of keyspace.
async fn write_row(to: &Destination, row: &Row, ttl: Ttl) -> Result<(), ClientError> {
    let Row { key, value, .. } = row;
    if !row.fields.is_empty() {
        return record::replace_record(to, row, ttl).await;
    }
    if row.is_set || row.collection.is_some() {
        return record::add_to_set(to, row, set_elements(row)?, ttl).await;
    }
    // In a siblings keyspace, read the key's context first and pass it to the put. The imported
    // value then replaces the existing siblings instead of becoming another sibling.
    let context = match to.kind {
        KeyspaceKind::Siblings => to
            .keyspace
            .get(key)
            .fail_on_siblings(false)
            .level(to.level)
            .await?
            .and_then(|found| found.receipt.context),
        _ => None,
    };
    // Puts with the same context do not replace each other.
    let put = |value: &Bytes| {
        let put = to.keyspace.put(key, value.clone()).context(context.clone().unwrap_or_default());
        put.ttl(ttl).level(to.level).write_quorum(to.write_quorum)
    };
    for sibling in &row.older_siblings {
        put(sibling).await?;
        to.mark_incomplete(row);
    }
    put(value).await.map(drop)
}
