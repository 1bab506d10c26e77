//! `coterie inspect`: each replica's copy of a key, and whether the copies agree.

use std::time::Duration;

use serde_json::json;

use crate::cli::connection::Cluster;
use crate::cli::failure::Result;
use crate::cli::output::{Output, columns};
use crate::config::units::{about_duration, about_size};
use crate::proto::v1;

/// Columns of a line of the summary.
const LINE_COLUMNS_MAX: usize = 100;

#[derive(Debug, clap::Args)]
pub(crate) struct InspectArgs {
    /// The key.
    key: String,
    /// The key's keyspace; the default keyspace unless named.
    #[arg(short, long, value_name = "NAME")]
    keyspace: Option<String>,
}

pub(crate) async fn run(cluster: &Cluster, args: InspectArgs, out: Output) -> Result<()> {
    let key = args.key;
    let keyspace = args.keyspace.unwrap_or_default();
    let found = cluster.ask(v1::InspectRequest { key, keyspace }).await?;
    out.print(|| json!(found), || page(&found))
}

fn page(found: &v1::InspectResponse) -> String {
    let v1::InspectResponse { keyspace, key, mode, partition, summary, replicas, .. } = found;
    let time = |ms| about_duration(Duration::from_millis(ms));
    let cell = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
    let table = columns!(replicas, it => "NODE" name, "ROLE" role, "STATE" state,
        "VERSION" (cell(it.version.clone())),
        ">SIZE" (cell(it.size_bytes.map(about_size))),
        ">WRITTEN" (cell(it.age_ms.map(|ms| format!("{} ago", time(ms))))),
        "NEWEST" (if it.newest { "yes" } else { "-" }));
    let mut notes = String::new();
    for replica in replicas {
        let expiry = replica.expires_in_ms.map(|ms| format!("its value expires in {}", time(ms)));
        for note in replica.note.iter().chain(&expiry) {
            notes += &format!("\n{}: {note}", replica.name);
        }
    }
    let separator = if summary.len() > LINE_COLUMNS_MAX { ";\n" } else { "; " };
    let summary = summary.replace("; ", separator);
    let place = format!("key {key:?} of keyspace {keyspace} ({mode}), partition {partition}");
    format!("{summary}\n{place}\n\n{table}\n{notes}")
}
