//! `coterie inspect`: shows each replica's copy of a key and whether the copies agree.

use std::time::Duration;

use coterie_core::types::Key;
use coterie_node::config::units::{human_duration, human_size};
use coterie_proto::{select_key, v1};
use serde_json::json;

use crate::cli::connection::ClusterEndpoints;
use crate::cli::failure::Result;
use crate::cli::key_arg::KeyArg;
use crate::cli::operator::or_dash;
use crate::cli::output::{columns, print_result};

/// Maximum width, in characters, of the summary line at the top of the `coterie inspect` output. A
/// longer summary is split into several lines at its semicolons.
const MAX_SUMMARY_WIDTH: usize = 100;

#[derive(Debug, clap::Args)]
pub(crate) struct InspectArgs {
    #[command(flatten)]
    key: KeyArg,
    /// Use this keyspace instead of the default keyspace.
    #[arg(short, long, value_name = "NAME")]
    keyspace: Option<String>,
    /// Show the key's token and preference list instead, without reading the replicas.
    #[arg(long)]
    owners: bool,
}

/// Runs `coterie inspect`, which shows the state of one key on each of its replicas.
pub(crate) async fn run(cluster: &ClusterEndpoints, args: InspectArgs) -> Result<()> {
    let key_bytes = args.key.decode()?.to_bytes();
    let keyspace = args.keyspace.unwrap_or_default();
    if args.owners {
        let owners =
            cluster.call(v1::OwnersRequest { key_bytes, keyspace, ..Default::default() }).await?;
        return print_result(json!(owners), format_key_owners(&owners));
    }
    let response =
        cluster.call(v1::InspectRequest { key_bytes, keyspace, ..Default::default() }).await?;
    print_result(json!(response), format_inspect_response(&response))
}

fn format_inspect_response(response: &v1::InspectResponse) -> String {
    let v1::InspectResponse { keyspace, key, partition, summary, replica_states: replicas, .. } =
        response;
    let key = Key::new(select_key(key, &response.key_bytes)).quoted();
    let time = |ms| human_duration(Duration::from_millis(ms));
    let cell = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
    let size = |replica: &v1::InspectedReplica| {
        replica.collection.as_ref().map(ToString::to_string).or(replica.size_bytes.map(human_size))
    };
    let table = columns!(replicas, replica => "NODE" name,
        "?REGION" (or_dash(&replica.region)), "ROLE" role, "STATE" state,
        "VERSION" (cell(replica.version.clone())),
        ">SIZE" (cell(size(replica))),
        ">WRITTEN" (cell(replica.age_ms.map(|ms| format!("{} ago", time(ms))))),
        "NEWEST" (if replica.newest { "yes" } else { "-" }));
    let mut notes = String::new();
    for replica in replicas {
        let expiry = replica.expires_in_ms.map(|ms| format!("expires in {}", time(ms)));
        for note in replica.note.iter().chain(&expiry) {
            notes += &format!("\n{}: {note}", replica.name);
        }
    }
    let separator = if summary.len() > MAX_SUMMARY_WIDTH { ";\n" } else { "; " };
    let summary = summary.replace("; ", separator);
    let mode = response.mode();
    let unit = if mode == v1::Mode::Strong { "shard" } else { "partition" };
    let location = format!("key {key} in keyspace {keyspace} ({mode}), {unit} {partition}");
    format!("{summary}\n{location}\n\n{table}\n{notes}")
}

/// Formats the output of `coterie inspect --owners KEY`.
fn format_key_owners(owners: &v1::OwnersResponse) -> String {
    let v1::OwnersResponse { key, key_bytes, ring_token: token, partition, group, owners } = owners;
    let key = Key::new(select_key(key, key_bytes)).quoted();
    let location = match group {
        Some(group) => format!("shard {group}"),
        None => format!("partition {partition}"),
    };
    let mut rank = 0_u32;
    let owners = columns!(owners, owner => ">#" ({ rank += 1; rank }), "ROLE" role, "NAME" name,
        "ID" node_id, "STATE" state, "?REGION" (or_dash(&owner.region)),
        "CLIENT ADDRESS" client_address);
    format!("key {key}: token {token:016x}, {location}\n\n{owners}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_owners_are_numbered_in_preference_list_order() {
        let owner = |name: &str, role: &str| v1::Owner {
            name: name.into(),
            role: role.into(),
            state: "up".into(),
            ..v1::Owner::default()
        };
        let text = format_key_owners(&v1::OwnersResponse {
            key: "k".into(),
            ring_token: 255,
            partition: 7,
            owners: vec![owner("a", "primary"), owner("b", "fallback")],
            ..Default::default()
        });
        assert!(text.starts_with("key \"k\": token 00000000000000ff, partition 7\n"), "{text}");
        assert!(text.contains("1  primary   a") && text.contains("2  fallback  b"), "{text}");
    }
}
