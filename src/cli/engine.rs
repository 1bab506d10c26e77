//! `coterie engine`: the storage engine of a stopped node.

use std::path::PathBuf;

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
        /// The node's data directory.
        #[arg(long, value_name = "DIR", env = "COTERIE_DATA_DIR")]
        data_dir: PathBuf,
    },
}

pub(crate) fn run(command: EngineCommand, out: Output) -> Result<()> {
    let EngineCommand::Migrate { to, data_dir } = command;
    let progress = output::progress("{elapsed} copied {bytes}, {bytes_per_sec}");
    let copied = migrate(&data_dir, to, |so_far| progress.set_position(so_far.bytes));
    progress.finish_and_clear();
    let copied = copied.map_err(|error| Failure::failed(error.to_string()))?;
    let (to, dir, Tally { rows, bytes }) =
        (word(&to), data_dir.display(), copied.unwrap_or_default());
    out.print(
        || json!({"engine": to, "migrated": copied.is_some(), "rows": rows, "bytes": bytes}),
        || match copied {
            Some(_) => {
                let bytes = about_size(bytes);
                format!("{dir} has {to} now: {rows} rows, {bytes}; newer ones stay in its log\n")
            }
            None => format!("{dir} has {to} already\n"),
        },
    )
}
