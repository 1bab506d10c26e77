//! `coterie engine`: the storage engine of a stopped node.

use std::path::{Path, PathBuf};

use serde_json::json;

use crate::cli::failure::{Failure, Result};
use crate::cli::output::{self, Output};
use crate::config::EngineKind;
use crate::config::settings::word;
use crate::config::units::about_size;
use crate::node::launch::migration::{Tally, migrate};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum EngineCommand {
    /// Move a stopped node to the other storage engine. The disk needs room for a copy of its rows.
    Migrate {
        /// The engine that the node is to have.
        #[arg(long, value_enum, value_name = "ENGINE")]
        to: EngineKind,
        #[command(flatten)]
        node: Stopped,
    },
    /// Write the rows of a stopped node into new files, which gives back the room that deletes have
    /// left in sled's. The disk needs room for a copy of its rows.
    Compact(Stopped),
}

#[derive(Debug, clap::Args)]
pub(crate) struct Stopped {
    /// The node's data directory.
    #[arg(long, value_name = "DIR", env = "COTERIE_DATA_DIR")]
    data_dir: PathBuf,
}

pub(crate) fn run(command: EngineCommand, out: Output) -> Result<()> {
    let (to, Stopped { data_dir }) = match command {
        EngineCommand::Migrate { to, node } => (Some(to), node),
        EngineCommand::Compact(node) => (None, node),
    };
    // The data directory itself may be a link.
    let disk_bytes = || bytes_below(&data_dir.join("."));
    let before = disk_bytes();
    let progress = output::progress("{elapsed} copied {bytes}, {bytes_per_sec}");
    let copied = migrate(&data_dir, to, |so_far| progress.set_position(so_far.bytes));
    progress.finish_and_clear();
    let copied = copied.map_err(|error| Failure::failed(error.to_string()))?;
    let dir = data_dir.display();
    let Tally { rows, bytes } = copied.unwrap_or_default();
    let after = disk_bytes();
    let [of_rows, was, is] = [bytes, before, after].map(about_size);
    let amount = format!(
        "{rows} rows and deletes, {of_rows}; newer ones stay in its log. All its files took {was}, \
         and now take {is}"
    );
    let Some(to) = to.as_ref().map(word) else {
        let text = || format!("{dir} has new files now: {amount}\n");
        let told = json!({"rows": rows, "bytes": bytes, "disk_before": before, "disk": after});
        return out.print(|| told, text);
    };
    out.print(
        || json!({"engine": to, "migrated": copied.is_some(), "rows": rows, "bytes": bytes}),
        || match copied {
            Some(_) => format!("{dir} has {to} now: {amount}\n"),
            None => format!("{dir} has {to} already\n"),
        },
    )
}

/// Bytes of a file, or of all files in a folder. What cannot be read counts for nothing.
fn bytes_below(path: &Path) -> u64 {
    match path.symlink_metadata() {
        Ok(found) if found.is_dir() => {
            let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
            entries.map(|entry| bytes_below(&entry.path())).sum()
        }
        found => found.map_or(0, |file| file.len()),
    }
}
