//! `coterie events`: shows the recent history of the cluster.

use coterie_node::config::units::human_timestamp;
use coterie_node::overview::join_names;
use coterie_proto::v1;
use serde_json::json;

use crate::cli::connection::ClusterEndpoints;
use crate::cli::failure::Result;
use crate::cli::output::{columns, print_diagnostic, print_result};

#[derive(Debug, clap::Args)]
pub(crate) struct EventsArgs {
    /// Show at most this many of the newest events.
    #[arg(short = 'n', long, value_name = "COUNT", default_value_t = 50)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    count: u32,
}

/// Runs `coterie events`. The table lists the newest event last, like a log.
pub(crate) async fn run(cluster: &ClusterEndpoints, args: EventsArgs) -> Result<()> {
    let mut response = cluster.call(v1::EventsRequest {}).await?;
    response.events.truncate(args.count as usize);
    if !response.missing.is_empty() {
        let names = join_names(&response.missing);
        print_diagnostic(format_args!("note: {names} did not respond; some events may be missing"));
    }
    let table = columns!(response.events.iter().rev(), event =>
        "TIME" (human_timestamp(event.time_ms)), "SEVERITY" severity, "EVENT" text,
        "OBSERVED BY" (join_names(&event.observed_by)));
    print_result(json!(response), table)
}
