//! The `delete-range` command, which deletes a range of keys one batch at a time.

use std::time::Duration;

use coterie_client::{ClientError, DeleteRange, Level};
use coterie_node::config::units::parse_duration;
use coterie_primitives::DEFAULT_KEYSPACE_NAME;
use coterie_primitives::error_code::TRANSACTION_CONFLICT;
use serde_json::json;

use crate::cli::bulk::{DEFAULT_RETRY_TIME, StallBackoff, is_back_pressure};
use crate::cli::confirmation::{confirm_at_terminal, is_interactive};
use crate::cli::connection::ClusterEndpoints;
use crate::cli::data::KeyspaceArg;
use crate::cli::failure::{CliExitCode, Failure, Result};
use crate::cli::output::{format_count, print_result};
use crate::cli::range_args::{RangeArgs, RangeBounds};

#[derive(Debug, clap::Args)]
pub(crate) struct DeleteRangeArgs {
    #[command(flatten)]
    keyspace: KeyspaceArg,
    #[command(flatten)]
    range: RangeArgs,
    /// Allow an open-ended range: the whole keyspace, or only one of --start and --end.
    #[arg(long, conflicts_with = "prefix")]
    #[arg(required_unless_present_any = ["prefix", "start", "end"])]
    all: bool,
    /// Count the keys instead of deleting them.
    #[arg(long)]
    dry_run: bool,
    /// Delete either the whole range or nothing. Requires a range of up to 1000 keys in one shard
    /// of a strong keyspace.
    #[arg(long)]
    atomic: bool,
    /// Resume from the cursor printed by an interrupted delete.
    #[arg(long, value_name = "CURSOR")]
    cursor: Option<String>,
    /// Consistency level, for quorum keyspaces only: one, quorum, all, local_one, local_quorum or
    /// each_quorum.
    #[arg(long, conflicts_with = "w")]
    level: Option<Level>,
    /// Find and delete the keys on this number of replicas.
    #[arg(short, long = "write-quorum", value_parser = clap::value_parser!(u32).range(1..))]
    w: Option<u32>,
    /// Give up if the cluster is overloaded or rate-limited, and deletes no key for this long.
    #[arg(long, value_name = "DURATION", default_value = DEFAULT_RETRY_TIME)]
    #[arg(value_parser = parse_duration)]
    retry_for: Duration,
    /// Skip the prompt that shows the number of keys at a terminal.
    #[arg(long)]
    yes: bool,
}

/// Runs `coterie delete-range`.
pub(crate) async fn run(cluster: &ClusterEndpoints, args: DeleteRangeArgs) -> Result<()> {
    let RangeBounds { prefix, start, end } = args.range.decode()?;
    let keyspace = cluster.client()?.keyspace(&args.keyspace.name);
    let request = keyspace.delete_range().all(args.all).atomic(args.atomic).level(args.level);
    let mut request = request.write_quorum(args.w);
    // The parser rejects empty arguments, so a bound is empty only if its flag is absent.
    if !prefix.as_bytes().is_empty() {
        request = request.prefix(prefix.as_bytes());
    }
    if !start.as_bytes().is_empty() {
        request = request.start(start.as_bytes());
    }
    if !end.as_bytes().is_empty() {
        request = request.end(end.as_bytes());
    }
    let deleted = match args.dry_run {
        true => send_batches(&request, &args, true).await?,
        false if args.yes || !is_interactive() => send_batches(&request, &args, false).await?,
        false => confirm_and_delete(&request, &args).await?,
    };
    let verb = if args.dry_run { "would delete" } else { "deleted" };
    let text = format!("{verb} {}", format_count(deleted, "key"));
    print_result(json!({ "deleted": deleted, "dry_run": args.dry_run }), text)
}

/// Counts the keys, and deletes them if the user agrees.
async fn confirm_and_delete(request: &DeleteRange, args: &DeleteRangeArgs) -> Result<u64> {
    let keys = match send_batches(request, args, true).await {
        // A key that is written from now on must not be deleted without a prompt.
        Ok(0) => return Ok(0),
        Ok(count) => format_count(count, "key"),
        // A user may have the permission to delete keys, but not to count them.
        Err(failure) if failure.exit == CliExitCode::Denied => "all keys in the range".to_owned(),
        Err(failure) => return Err(failure),
    };
    let name = &args.keyspace.name;
    let name = if name.is_empty() { DEFAULT_KEYSPACE_NAME } else { name };
    let question = format!("Permanently delete {keys} from keyspace {name}?");
    confirm_at_terminal(&question, "nothing was deleted")?;
    send_batches(request, args, false).await
}

/// Sends `request` until it has covered the range, and returns the number of keys.
async fn send_batches(request: &DeleteRange, args: &DeleteRangeArgs, dry_run: bool) -> Result<u64> {
    let mut cursor = args.cursor.clone();
    let mut backoff = StallBackoff::new(args.retry_for);
    let mut deleted = 0;
    loop {
        let batch = match request.clone().dry_run(dry_run).cursor(cursor.clone()).send_batch().await
        {
            Ok(batch) => batch,
            Err(error) if is_transient(&error) && backoff.wait().await => continue,
            Err(error) if dry_run => return Err(Failure::from_read(error)),
            Err(error) => {
                let failure = Failure::from_write(error);
                // The error may be about the cursor that the user passed, so never suggest that one.
                let Some(cursor) = cursor.as_ref().filter(|_| cursor != args.cursor) else {
                    return Err(failure);
                };
                return Err(failure.after_partial_effect(format_args!(
                    "interrupted after deleting at least {}; resume with --cursor {cursor}",
                    format_count(deleted, "key")
                )));
            }
        };
        backoff.reset();
        deleted += batch.deleted;
        cursor = batch.cursor;
        if cursor.is_none() {
            return Ok(deleted);
        }
    }
}

/// Returns whether a batch had no effect, and is likely to succeed after a backoff.
fn is_transient(error: &ClientError) -> bool {
    is_back_pressure(error) || error.code() == TRANSACTION_CONFLICT
}
