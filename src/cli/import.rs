//! The `import` command, which writes the rows of files to a keyspace.
//!
//! A [`source`] decodes the files into [rows](row). [`input`] reads them on a separate thread, and
//! leaves out incomplete collections. The [`importer`] writes them in [batches](batch) where it can,
//! and otherwise [one by one](single).

mod assembly;
mod batch;
pub(super) mod decoder;
mod destination;
mod importer;
mod input;
mod record;
mod row;
mod single;
pub(super) mod source;

use std::sync::atomic::AtomicU64;
use std::time::Duration;

use coterie_client::Level;
use coterie_node::config::units::parse_duration;

use self::destination::Destination;
use self::importer::Importer;
use self::input::{Input, read_rows};
use self::source::preview::Preview;
use self::source::{Source, SourceArgs};
use crate::cli::bulk::DEFAULT_RETRY_TIME;
use crate::cli::connection::ClusterEndpoints;
use crate::cli::data::KeyspaceArg;
use crate::cli::failure::Result;
use crate::cli::signal::StopSignals;

#[derive(Debug, clap::Args)]
pub(crate) struct ImportArgs {
    #[command(flatten)]
    keyspace: KeyspaceArg,
    #[command(flatten)]
    source: SourceArgs,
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

/// Runs `coterie import`. Importing the same input again leaves the values unchanged.
pub(crate) async fn run_import(cluster: &ClusterEndpoints, args: ImportArgs) -> Result<()> {
    let name = if args.keyspace.name.is_empty() { "default" } else { &args.keyspace.name };
    let destination = Destination::open(&cluster.client()?, name, args.level, args.w).await?;
    let is_dry_run = args.source.dry_run;
    let source = args.source.open(destination.kind, args.from_line)?;
    if is_dry_run {
        return check_input(&destination, source);
    }
    let mut signals = StopSignals::new()?;
    let locator = source.locator();
    let input = Input::start(source, destination.row_check());
    let mut importer = Importer::new(destination, input, locator, args.from_line, args.retry_for);
    let finished = tokio::select! { biased;
        _ = signals.recv() => None,
        result = importer.run() => Some(result),
    };
    let result = finished.unwrap_or_else(|| Err(importer.interrupt()));
    result.map_err(|failure| importer.describe_partial_import(&failure))?;
    importer.print_summary()
}

/// Reads and checks the whole input, and prints its first rows.
fn check_input(destination: &Destination, source: Source) -> Result<()> {
    let mut preview = Preview::new(destination.now_ms());
    let check = destination.row_check();
    let result = read_rows(source, check, &AtomicU64::default(), |row| preview.record(&row));
    result.map_err(|error| error.failure)?;
    preview.finish()
}
