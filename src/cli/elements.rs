//! The `elements` command, which pages through a collection and prints one line per element.

use coterie_client::Element;

use crate::cli::connection::ClusterEndpoints;
use crate::cli::data::{KeyspaceArg, key_not_found_failure};
use crate::cli::failure::{Failure, Result};
use crate::cli::key_arg::KeyArg;
use crate::cli::output;
use crate::cli::row_format::{element_json, format_element};

/// Maximum number of elements to fetch in one request.
const PAGE_SIZE: u64 = 1000;

#[derive(Debug, clap::Args)]
pub(crate) struct ElementsArgs {
    #[command(flatten)]
    key: KeyArg,
    #[command(flatten)]
    keyspace: KeyspaceArg,
    /// Print at most this many elements [default: all].
    #[arg(short, long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Print a stream from this ID, or from this time in Unix milliseconds.
    #[arg(long, value_name = "ID", default_value = "", hide_default_value = true)]
    from_id: String,
    /// Print only the entries of a stream that have a higher ID.
    #[arg(long, value_name = "ID", default_value = "", hide_default_value = true)]
    #[arg(conflicts_with = "from_id")]
    after_id: String,
    /// Print a stream up to and including this ID or time.
    #[arg(long, value_name = "ID", default_value = "", hide_default_value = true)]
    to_id: String,
    /// Print the newest entries of a stream first.
    #[arg(long)]
    reverse: bool,
}

/// Runs `coterie elements`, which prints each page as it arrives.
pub(crate) async fn run(cluster: &ClusterEndpoints, args: ElementsArgs) -> Result<()> {
    let key = args.key.decode()?;
    let list = cluster.client()?.keyspace(&args.keyspace.name).list_elements(&key);
    let list = list.from_id(args.from_id).after_id(args.after_id).to_id(args.to_id);
    let list = list.reverse(args.reverse);
    let mut remaining = args.limit.unwrap_or(u64::MAX);
    let mut cursor = None;
    loop {
        let page = list.clone().limit(remaining.min(PAGE_SIZE) as u32).cursor(cursor.clone()).await;
        let page = page.map_err(Failure::from_read)?;
        let page = page.ok_or_else(|| match cursor {
            None => key_not_found_failure(&args.keyspace, &key),
            Some(_) => {
                let message = "the collection was deleted or replaced while it was being printed";
                Failure::from_message(message)
            }
        })?;
        let line = |element: &Element| match output::is_json() {
            true => format!("{}\n", element_json(element)),
            false => format!("{}\n", format_element(element)),
        };
        let lines: String = page.elements.iter().map(line).collect();
        let pipe_open = output::try_write_stdout(lines.as_bytes())?;
        remaining = remaining.saturating_sub(page.elements.len() as u64);
        cursor = page.cursor;
        if remaining == 0 || cursor.is_none() || !pipe_open {
            return Ok(());
        }
    }
}
