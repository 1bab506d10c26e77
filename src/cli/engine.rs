//! `coterie engine`: offline maintenance of a stopped node's storage engine.

use std::path::{Path, PathBuf};

use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use coterie_node::config::units::human_size;
use coterie_node::launch::migration::{RowTotals, migrate};
use coterie_storage::EngineKind;
use serde_json::json;

use crate::cli::failure::{Failure, Result};
use crate::cli::output::{self, OutputFormat};

/// Returns the parser for the name of a storage engine.
fn engine_parser() -> impl TypedValueParser<Value = EngineKind> {
    let choices = EngineKind::ALL.map(|kind| {
        PossibleValue::new(kind.name()).help(match kind {
            EngineKind::Sled => "A B-tree, for data sets that fit in memory",
            EngineKind::Lsm => "A log-structured merge tree, for larger data sets",
        })
    });
    PossibleValuesParser::new(choices)
        .try_map(|name| EngineKind::named(&name).ok_or("unknown engine"))
}

#[derive(Debug, clap::Subcommand)]
pub(crate) enum EngineCommand {
    /// Migrate a stopped node to another storage engine. Requires free disk space for a copy of its
    /// data.
    Migrate {
        /// The target engine.
        #[arg(long, value_parser = engine_parser(), value_name = "ENGINE")]
        to: EngineKind,
        #[command(flatten)]
        node: DataDirArg,
    },
    /// Rewrite a stopped node's data to reclaim the space that deletes leave in sled files.
    /// Requires free disk space for a copy of the data.
    Compact(DataDirArg),
}

#[derive(Debug, clap::Args)]
pub(crate) struct DataDirArg {
    /// The node's data directory.
    #[arg(long, value_name = "DIR", env = "COTERIE_DATA_DIR")]
    data_dir: PathBuf,
}

pub(crate) fn run(command: EngineCommand, out: OutputFormat) -> Result<()> {
    let (to, DataDirArg { data_dir }) = match command {
        EngineCommand::Migrate { to, node } => (Some(to), node),
        EngineCommand::Compact(node) => (None, node),
    };
    // `disk_usage` does not follow symlinks. Append "." to the path, so that if `data_dir` is a
    // symlink, its target is measured instead of the link itself.
    let disk_bytes = || disk_usage(&data_dir.join("."));
    let before = disk_bytes();
    let progress = output::new_progress_bar("{elapsed} copied {bytes}, {bytes_per_sec}");
    let copied = migrate(&data_dir, to, |totals| progress.set_position(totals.bytes));
    progress.finish_and_clear();
    let copied = copied.map_err(|error| Failure::from_message(error.to_string()))?;
    let dir = data_dir.display();
    let RowTotals { rows, bytes } = copied.unwrap_or_default();
    let after = disk_bytes();
    let [copied_size, size_before, size_after] = [bytes, before, after].map(human_size);
    let summary = format!(
        "copied {rows} rows and tombstones ({copied_size}); newer writes remain in the WAL. Disk \
         usage was {size_before} and is now {size_after}"
    );
    let Some(to) = to.map(EngineKind::name) else {
        let text = || format!("compacted {dir}: {summary}\n");
        let result = json!({"rows": rows, "bytes": bytes, "disk_before": before, "disk": after});
        return out.print_result(|| result, text);
    };
    out.print_result(
        || json!({"engine": to, "migrated": copied.is_some(), "rows": rows, "bytes": bytes}),
        || match copied {
            Some(_) => format!("migrated {dir} to {to}: {summary}\n"),
            None => format!("{dir} already uses {to}\n"),
        },
    )
}

/// Returns the total size of a file or directory tree. Unreadable entries count as zero.
fn disk_usage(path: &Path) -> u64 {
    match path.symlink_metadata() {
        Ok(metadata) if metadata.is_dir() => {
            let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
            entries.map(|entry| disk_usage(&entry.path())).sum()
        }
        metadata => metadata.map_or(0, |file| file.len()),
    }
}
