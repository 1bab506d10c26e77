//! The `scan` and `export` commands, which page through a keyspace and print one line per key.
//!
//! `export` is a complete scan with JSON output, which also contains the elements of collections.

use std::io::{IsTerminal, stdout};
use std::time::Duration;

use coterie_client::{Level, Row};
use coterie_node::config::units::parse_duration;
use serde_json::json;

use crate::cli::bulk::{DEFAULT_RETRY_TIME, Progress, StallBackoff, is_back_pressure};
use crate::cli::connection::ClusterEndpoints;
use crate::cli::data::KeyspaceArg;
use crate::cli::export::csv::{CsvWriter, ExportFormat};
use crate::cli::export::{ExportOptions, Exporter};
use crate::cli::failure::{Failure, Result};
use crate::cli::output::{self, print_result};
use crate::cli::range_args::{RangeArgs, RangeBounds};
use crate::cli::row_format::{
    add_exact_counters, fields_json, format_entry, format_row, row_to_json,
};

/// Maximum number of keys to fetch in one request.
const PAGE_SIZE: u32 = 1000;

#[derive(Debug, clap::Args)]
pub(crate) struct ScanArgs {
    #[command(flatten)]
    filter: ListingArgs,
    /// List at most this many keys [default: all].
    #[arg(short, long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Print keys without their values.
    #[arg(long)]
    keys_only: bool,
    /// List the keys in descending order. --start is still the lower bound.
    #[arg(long)]
    reverse: bool,
    /// Print only the number of keys.
    #[arg(long, conflicts_with = "keys_only")]
    count: bool,
    /// Print one JSON object per line. Same as --output json.
    #[arg(long)]
    pub(super) json: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ExportArgs {
    #[command(flatten)]
    filter: ListingArgs,
    /// Write the keys in this format.
    #[arg(long, value_enum, default_value = "jsonl")]
    format: ExportFormat,
}

/// The options that `scan` and `export` share.
#[derive(Debug, clap::Args)]
struct ListingArgs {
    #[command(flatten)]
    keyspace: KeyspaceArg,
    #[command(flatten)]
    range: RangeArgs,
    /// Consistency level, for quorum keyspaces only: one, quorum, all, local_one, local_quorum or
    /// each_quorum.
    #[arg(long, conflicts_with = "r")]
    level: Option<Level>,
    /// Wait for responses from this number of replicas (R).
    #[arg(short, long = "read-quorum", value_parser = clap::value_parser!(u32).range(1..))]
    r: Option<u32>,
    /// Resume from the cursor printed by an interrupted scan or export.
    #[arg(long, value_name = "CURSOR")]
    cursor: Option<String>,
    /// Give up if the cluster is overloaded or rate-limited, and returns no key for this long.
    #[arg(long, value_name = "DURATION", default_value = DEFAULT_RETRY_TIME)]
    #[arg(value_parser = parse_duration)]
    retry_for: Duration,
}

/// Runs `coterie export`, which prints the matching keys and their values.
pub(crate) async fn run_export(cluster: &ClusterEndpoints, args: ExportArgs) -> Result<()> {
    let ExportArgs { filter, format } = args;
    let args = ScanArgs {
        filter,
        limit: None,
        keys_only: false,
        reverse: false,
        count: false,
        json: true,
    };
    // Progress would be mixed with the rows if they were printed to the terminal too.
    let progress = |verb| (!stdout().is_terminal()).then(|| Progress::new(verb));
    if matches!(format, ExportFormat::Jsonl) {
        return print_rows(cluster, &args, RowOutput::Export, progress("exported")).await;
    }
    if args.filter.cursor.is_some() {
        return Err(Failure::invalid_usage("a CSV export cannot be resumed; omit --cursor"));
    }
    // The header needs all columns, so a first pass only collects them.
    let mut csv = CsvWriter::default();
    print_rows(cluster, &args, RowOutput::Csv(&mut csv), progress("examined")).await?;
    output::write_stdout(csv.finish_survey().as_bytes())?;
    print_rows(cluster, &args, RowOutput::Csv(&mut csv), progress("exported")).await
}

/// Runs `coterie scan`.
pub(crate) async fn run_scan(cluster: &ClusterEndpoints, args: ScanArgs) -> Result<()> {
    print_rows(cluster, &args, RowOutput::Scan, None).await
}

/// How the listed keys are printed.
enum RowOutput<'a> {
    Scan,
    Export,
    Csv(&'a mut CsvWriter),
}

/// Lists keys and prints each page as it arrives.
async fn print_rows(
    cluster: &ClusterEndpoints,
    args: &ScanArgs,
    mut kind: RowOutput<'_>,
    mut progress: Option<Progress>,
) -> Result<()> {
    let mut remaining = args.limit.unwrap_or(u64::MAX);
    let mut cursor = args.filter.cursor.clone();
    let mut backoff = StallBackoff::new(args.filter.retry_for);
    let mut conflicts = 0;
    let keyspace = cluster.client()?.keyspace(&args.filter.keyspace.name);
    let RangeBounds { prefix, start, end } = args.filter.range.decode()?;
    let list = keyspace.list().reverse(args.reverse).keys_only(args.keys_only);
    let list = list.level(args.filter.level).read_quorum(args.filter.r);
    let list = list.prefix(prefix.as_bytes()).start(start.as_bytes()).end(end.as_bytes());
    if args.count {
        let count = list.cursor(cursor).limit(u32::try_from(remaining).unwrap_or(0)).count().await;
        let count = count.map_err(Failure::from_read)?;
        let count = count.min(remaining);
        return print_result(json!({ "count": count }), count.to_string());
    }
    let result = loop {
        let limit = u32::try_from(remaining).unwrap_or(PAGE_SIZE).min(PAGE_SIZE);
        let page = match list.clone().limit(limit).cursor(cursor.clone()).await {
            Ok(page) => page,
            Err(error) if is_back_pressure(&error) && backoff.wait().await => {
                progress.iter_mut().for_each(|progress| progress.show(Some(&error)));
                continue;
            }
            Err(error) => break Err(Failure::from_read(error)),
        };
        backoff.reset();
        let printed = match &mut kind {
            RowOutput::Scan => {
                conflicts += page.rows.iter().filter(|row| row.siblings > 1).count();
                print_page(&page.rows, args.keys_only)
            }
            export => {
                let csv = if let RowOutput::Csv(csv) = export { Some(&mut **csv) } else { None };
                let ListingArgs { level, r: read_quorum, retry_for, .. } = args.filter;
                let options = ExportOptions { level, read_quorum, retry_for };
                let exporter = Exporter::new(&keyspace, options, progress.as_mut(), csv);
                exporter.export_rows(&page.rows).await
            }
        };
        remaining = remaining.saturating_sub(page.rows.len() as u64);
        match printed {
            Ok(true) if remaining > 0 && page.cursor.is_some() => cursor = page.cursor,
            finished => break finished,
        }
    };
    drop(progress);
    // The error may be about the cursor that the user passed, so never suggest that one.
    let can_resume = cursor != args.filter.cursor && !matches!(kind, RowOutput::Csv(_));
    if let Some(cursor) = cursor.filter(|_| result.is_err() && can_resume) {
        output::print_diagnostic(format_args!("interrupted; resume with --cursor {cursor}"));
    }
    result?;
    if conflicts > 0 {
        let keys = output::format_count(conflicts, "key");
        output::print_diagnostic(format_args!(
            "note: only one value is shown for {keys} with siblings; use `coterie get` to see all"
        ));
    }
    Ok(())
}

/// Prints one line for each row. Returns whether stdout is still open.
fn print_page(rows: &[Row], keys_only: bool) -> Result<bool> {
    let line = |row: &Row| {
        if output::is_json() {
            let mut body = row_to_json(row);
            add_exact_counters(&mut body, &row.fields);
            body.to_string()
        } else if !row.fields.is_empty() {
            format_row(&row.key_bytes, Some(fields_json(&row.fields).to_string().as_bytes()))
        } else {
            let collection = row.collection.as_ref().filter(|_| !keys_only);
            format_entry(&row.key_bytes, row.value.as_deref(), collection)
        }
    };
    output::try_write_stdout(rows.iter().map(|row| line(row) + "\n").collect::<String>().as_bytes())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use clap::Parser;

    use super::*;

    fn sample_row(value: Option<&'static [u8]>) -> Row {
        let mut row = Row::default();
        row.key_bytes = Bytes::from_static(b"a\tb");
        row.value = value.map(Bytes::from_static);
        row.version = "01-02".to_owned();
        row.siblings = 1;
        row
    }

    #[derive(clap::Parser)]
    struct ScanTestCli {
        #[command(flatten)]
        scan: ScanArgs,
    }

    #[test]
    fn scan_limit_of_zero_is_rejected() {
        let parse = |line: &str| ScanTestCli::try_parse_from(line.split(' ')).map(|line| line.scan);
        let args = parse("scan -k orders --prefix user: --limit 10 --keys-only --json");
        assert_eq!(args.expect("parses").limit, Some(10));
        assert!(parse("scan --limit 0").is_err());
    }

    #[test]
    fn row_json_matches_http_api() {
        let expected = json!({ "key": "a\tb", "value": "v", "version": "01-02" });
        assert_eq!(row_to_json(&sample_row(Some(b"v"))), expected);
        let mut expiring = sample_row(Some(&[0xff]));
        expiring.expires_at_ms = Some(9);
        let mut with_siblings = sample_row(Some(b"v"));
        with_siblings.siblings = 2;
        assert_eq!(row_to_json(&with_siblings)["siblings"], 2);
        let json = row_to_json(&expiring);
        let hex = json!("ff");
        assert_eq!((&json["value_hex"], &json["expires_at_ms"]), (&hex, &json!(9)));
    }
}
