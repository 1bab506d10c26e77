//! `coterie config`: shows the settings of running nodes, and changes them until a restart.

use futures_util::future::join_all;
use serde::Serialize;
use serde_json::json;

use crate::cli::connection::Cluster;
use crate::cli::failure::{Failure, Result};
use crate::cli::operator::is_named;
use crate::cli::output::{self, Output, table};
use crate::client::Call;
use crate::config::load::Source;
use crate::proto::v1;

const UNTIL_RESTART: &str =
    "A restart undoes this. To keep it, put it into the node's file, flags or environment.";

#[derive(Debug, clap::Args)]
pub(crate) struct ConfigArgs {
    #[command(subcommand)]
    command: ConfigCommand,
    /// Ask every member of the cluster, not only the first node of --node.
    #[arg(long, global = true)]
    all: bool,
    /// Ask the member of this name or id.
    #[arg(long, global = true, value_name = "NODE", conflicts_with = "all")]
    member: Option<String>,
}

#[derive(Debug, clap::Subcommand)]
enum ConfigCommand {
    /// Show each setting, where its value comes from, and whether it can change.
    Show {
        /// Show this setting alone.
        name: Option<String>,
    },
    /// Change a setting at once. The change ends when the node restarts.
    Set {
        /// The setting, such as log-level.
        name: String,
        /// Its new value, as the flag of `coterie serve` takes it.
        value: String,
    },
    /// Give a setting the value with which the node started.
    Reset {
        /// The setting.
        name: String,
    },
}

pub(crate) async fn run(cluster: &Cluster, args: ConfigArgs, out: Output) -> Result<()> {
    let nodes = chosen(cluster, &args).await?;
    let (name, value) = match args.command {
        ConfigCommand::Show { name } => {
            return ask_each(nodes, v1::ListSettingsRequest { name }, out, page).await;
        }
        ConfigCommand::Set { name, value } => (name, Some(value)),
        ConfigCommand::Reset { name } => (name, None),
    };
    ask_each(nodes, v1::ChangeSettingRequest { name, value }, out, changes).await
}

/// The nodes to ask, each with its name. No other node stands in for one that does not answer.
async fn chosen(cluster: &Cluster, args: &ConfigArgs) -> Result<Vec<(String, Cluster)>> {
    if !args.all && args.member.is_none() {
        return Ok(vec![(cluster.first().to_owned(), cluster.at(cluster.first()))]);
    }
    let mut members = cluster.status().await?.members;
    members.retain(|member| args.member.as_ref().is_none_or(|name| is_named(member, name)));
    members.sort_by(|one, other| one.name.cmp(&other.name));
    match (&args.member, members.is_empty()) {
        (Some(name), true) => Err(Failure::usage(format!("no member has the id or name {name:?}"))),
        (None, true) => Err(Failure::failed("the node knows no members yet; leave out --all")),
        _ => Ok(members.into_iter().map(|it| (it.name, cluster.at(&it.client_address))).collect()),
    }
}

/// Asks all nodes at once and prints their answers. Fails afterwards if any node has failed.
async fn ask_each<C: Call<Answer: Serialize> + Clone>(
    nodes: Vec<(String, Cluster)>,
    request: C,
    out: Output,
    text: fn(&[C::Answer]) -> String,
) -> Result<()> {
    let outcomes = join_all(nodes.iter().map(|(_, node)| node.ask(request.clone()))).await;
    let mut answers = Vec::new();
    let mut failures = Vec::new();
    for ((name, _), outcome) in nodes.iter().zip(outcomes) {
        match outcome {
            Ok(answer) => answers.push(answer),
            Err(failure) => failures.push((name, failure)),
        }
    }
    if answers.is_empty() && failures.iter().all(|it| it.1.message == failures[0].1.message) {
        return Err(failures.swap_remove(0).1);
    }
    let failed = failures.iter().map(|(name, it)| json!({ "node": name, "error": it.message }));
    out.print(
        || json!({ "nodes": answers, "failed": failed.collect::<Vec<_>>() }),
        || text(&answers),
    )?;
    for (name, failure) in &failures {
        output::note(format_args!("{name}: {failure}"));
    }
    match failures.len() {
        0 => Ok(()),
        count => Err(Failure::failed(format!("{count} of {} nodes failed", nodes.len()))),
    }
}

/// A table with a row for each setting; where nodes differ, with a row for each variant.
fn page(nodes: &[v1::ListSettingsResponse]) -> String {
    let mut variants: Vec<([String; 4], Vec<&str>)> = Vec::new();
    for node in nodes {
        for cells in node.settings.iter().map(cells) {
            if let Some((_, names)) = variants.iter_mut().find(|(known, _)| *known == cells) {
                names.push(&node.node);
                continue;
            }
            let last = variants.iter().rposition(|(known, _)| known[0] == cells[0]);
            variants.insert(last.map_or(variants.len(), |at| at + 1), (cells, vec![&node.node]));
        }
    }
    let row = |(cells, names): ([String; 4], Vec<&str>)| {
        let is_common = names.len() == nodes.len() && names.len() > 1;
        let names = if is_common { "all".to_owned() } else { names.join(", ") };
        let [name, value, source, changes] = cells;
        vec![name, names, source, changes, value]
    };
    // The value stands last, as paths and lists of seeds can be long.
    let header = ["SETTING", "NODE", "FROM", "CAN CHANGE", "VALUE"];
    table(&header, variants.into_iter().map(row).collect())
}

fn cells(setting: &v1::Setting) -> [String; 4] {
    let value = match setting.value.as_str() {
        "" => "-".to_owned(),
        value if is_changed(setting) => format!("{value} (started with {})", setting.start_value),
        value => value.to_owned(),
    };
    let changes = if setting.can_change { "yes" } else { "-" };
    [setting.name.clone(), value, setting.source.clone(), changes.to_owned()]
}

fn is_changed(setting: &v1::Setting) -> bool {
    setting.source == Source::Changed.name()
}

fn changes(nodes: &[v1::ChangeSettingResponse]) -> String {
    let mut text = String::new();
    let mut advice = "";
    for v1::ChangeSettingResponse { node, setting, previous_value } in nodes {
        let Some(setting @ v1::Setting { name, value, .. }) = setting else { continue };
        text += &format!("{node}: {name} is {value} (was {previous_value})\n");
        if is_changed(setting) {
            advice = UNTIL_RESTART;
        }
    }
    text + advice
}
