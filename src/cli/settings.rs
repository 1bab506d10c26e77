//! `coterie config`: shows the settings of running nodes and changes them at runtime. Changes are
//! not persisted.

use coterie_node::config::load::SettingSource;
use coterie_proto::v1;

use crate::cli::connection::ClusterEndpoints;
use crate::cli::each_node::call_each_node;
use crate::cli::failure::{Failure, Result};
use crate::cli::operator::{has_name_or_id, unknown_member_failure};
use crate::cli::output::format_table;

const NOT_PERSISTED_NOTE: &str =
    "This change lasts until the node restarts. To keep it, update the node's configuration.";

#[derive(Debug, clap::Args)]
pub(crate) struct ConfigArgs {
    #[command(subcommand)]
    command: ConfigCommand,
    /// Apply to all members [default: only the first address given in --node].
    #[arg(long, global = true)]
    all: bool,
    /// Apply to the member with this name or ID.
    #[arg(long, global = true, value_name = "NODE", conflicts_with = "all")]
    member: Option<String>,
}

#[derive(Debug, clap::Subcommand)]
enum ConfigCommand {
    /// Show each setting's value in effect, its source, and whether it can be changed at runtime.
    Show {
        /// Show only this setting.
        name: Option<String>,
    },
    /// Change a setting immediately. The change is lost when the node restarts.
    Set {
        /// The setting name, such as log-level.
        name: String,
        /// The new value, in the same format as the `coterie serve` flag.
        value: String,
    },
    /// Reset a setting to the value that the node started with.
    Reset {
        /// The setting name.
        name: String,
    },
}

/// Runs a `coterie config` subcommand, which shows or changes the settings of running nodes.
pub(crate) async fn run(cluster: &ClusterEndpoints, args: ConfigArgs) -> Result<()> {
    let nodes = resolve_target_nodes(cluster, &args).await?;
    let (name, value) = match args.command {
        ConfigCommand::Show { name } => {
            return call_each_node(nodes, v1::ListSettingsRequest { name }, format_settings).await;
        }
        ConfigCommand::Set { name, value } => (name, Some(value)),
        ConfigCommand::Reset { name } => (name, None),
    };
    call_each_node(nodes, v1::ChangeSettingRequest { name, value }, format_setting_changes).await
}

/// Returns the nodes that the command applies to. Each entry is a node's name (or address) and the
/// endpoints that reach only that node. Requests must not fail over to another node, because each
/// node has its own settings.
async fn resolve_target_nodes(
    cluster: &ClusterEndpoints,
    args: &ConfigArgs,
) -> Result<Vec<(String, ClusterEndpoints)>> {
    if !args.all && args.member.is_none() {
        let node = cluster.first_node();
        return Ok(vec![(node.to_owned(), cluster.with_only_node(node))]);
    }
    let mut members = cluster.fetch_status().await?.members;
    members.retain(|member| args.member.as_ref().is_none_or(|name| has_name_or_id(member, name)));
    members.sort_by(|a, b| a.name.cmp(&b.name));
    match (&args.member, members.is_empty()) {
        (Some(name), true) => Err(unknown_member_failure(name)),
        (None, true) => Err(Failure::from_message(
            "cannot apply --all: the contacted node has no member list yet; omit --all to \
             address only that node",
        )),
        _ => Ok(members.iter().map(|it| (it.name.clone(), cluster.with_member(it))).collect()),
    }
}

/// Formats the nodes' settings as a table with one row per setting. A setting that differs between
/// nodes gets one row per distinct value.
fn format_settings(nodes: &[v1::ListSettingsResponse]) -> String {
    let mut variants: Vec<([String; 4], Vec<&str>)> = Vec::new();
    for node in nodes {
        for cells in node.settings.iter().map(setting_to_table_cells) {
            if let Some((_, names)) = variants.iter_mut().find(|(existing, _)| *existing == cells) {
                names.push(&node.node);
                continue;
            }
            // Insert the new row after the last row for the same setting, so that the differing
            // values appear together.
            let last = variants.iter().rposition(|(existing, _)| existing[0] == cells[0]);
            variants
                .insert(last.map_or(variants.len(), |index| index + 1), (cells, vec![&node.node]));
        }
    }
    let row = |(cells, names): ([String; 4], Vec<&str>)| {
        let is_common = names.len() == nodes.len() && names.len() > 1;
        let names = if is_common { "all".to_owned() } else { names.join(", ") };
        let [name, value, source, dynamic] = cells;
        vec![name, names, source, dynamic, value]
    };
    // The value is the last column, because paths and seed lists can be long.
    let header = ["SETTING", "NODE", "SOURCE", "DYNAMIC", "VALUE"];
    format_table(&header, variants.into_iter().map(row).collect())
}

/// Returns the table cells of a setting: its name, value, source, and whether it can be changed at
/// runtime.
fn setting_to_table_cells(setting: &v1::Setting) -> [String; 4] {
    let value = match setting.value.as_str() {
        "" => "-".to_owned(),
        value if value != setting.start_value => {
            format!("{value} (started with {})", setting.start_value)
        }
        value => value.to_owned(),
    };
    let dynamic = if setting.can_change { "yes" } else { "-" };
    [setting.name.clone(), value, setting.source.clone(), dynamic.to_owned()]
}

fn was_changed_at_runtime(setting: &v1::Setting) -> bool {
    setting.source == SettingSource::ChangedAtRuntime.name()
}

fn format_setting_changes(nodes: &[v1::ChangeSettingResponse]) -> String {
    let mut text = String::new();
    let mut hint = "";
    for v1::ChangeSettingResponse { node, setting, previous_value } in nodes {
        let Some(setting @ v1::Setting { name, value, .. }) = setting else { continue };
        text += &format!("{node}: {name} is {value} (was {previous_value})\n");
        if was_changed_at_runtime(setting) {
            hint = NOT_PERSISTED_NOTE;
        }
    }
    text + hint
}
