//! `coterie keyspace drop`, `keyspace undrop` and `keyspace list --trash`.

use coterie_core::cluster::system::lifecycle::HIDDEN_SEPARATOR;
use coterie_core::text::shell_operand;
use coterie_node::config::units::human_timestamp;
use coterie_proto::v1;
use serde_json::json;

use crate::cli::backup::check_members_know_option;
use crate::cli::confirmation::{confirm_at_terminal, confirm_irreversible_action};
use crate::cli::connection::ClusterEndpoints;
use crate::cli::failure::{CliExitCode, Failure, Result};
use crate::cli::output::{self, columns, fields, json_array, print_result};

#[derive(Debug, clap::Args)]
pub(crate) struct DropArgs {
    /// The keyspace name. With --purge, also a name in the trash, such as orders~17.
    name: String,
    /// Delete the data permanently, instead of keeping it in the trash.
    #[arg(long)]
    purge: bool,
    /// Skip the confirmation prompt.
    #[arg(long)]
    yes: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct UndropArgs {
    /// The name in the trash, such as orders~17, or a former name for the keyspace that had it last.
    name: String,
    /// Give the keyspace this name [default: its former name].
    #[arg(long = "as", value_name = "NAME")]
    new_name: Option<String>,
    /// Move the keyspace that now has the name to the trash. Its locks, leases and watches end.
    #[arg(long)]
    replace: bool,
    /// Proceed although some members are unreachable.
    #[arg(long)]
    force: bool,
    /// Skip the confirmation prompt of --replace.
    #[arg(long)]
    yes: bool,
}

/// Runs `coterie keyspace drop`.
pub(crate) async fn drop_keyspace(cluster: &ClusterEndpoints, args: DropArgs) -> Result<()> {
    let DropArgs { name, purge, yes } = args;
    if !purge {
        check_members_know_option(cluster, "a drop without --purge").await?;
    }
    if !yes {
        let effect = match purge {
            true => format!("This permanently deletes keyspace {name} and all its keys"),
            false => format!("This moves keyspace {name} and all its keys to the trash"),
        };
        let prompt = format!("{effect}. Type its name to continue: ");
        confirm_irreversible_action(&prompt, &name, "the keyspace was not dropped")?;
    }
    let response = cluster.call(v1::DropKeyspaceRequest { name: name.clone(), purge }).await?;
    let text = match response.trash_name.as_ref().zip(response.purge_at_ms) {
        Some((trash_name, purge_at_ms)) => format!(
            "dropped {name}; until {}, `coterie keyspace undrop {}` brings it back",
            human_timestamp(purge_at_ms),
            shell_operand(trash_name)
        ),
        None => format!("purged {name} and all its keys"),
    };
    let mut json = json!(response);
    json["dropped"] = name.into();
    print_result(json, text)
}

/// Sends the request of `coterie keyspace undrop`.
pub(crate) async fn undrop_keyspace(
    cluster: &ClusterEndpoints,
    args: UndropArgs,
) -> Result<v1::KeyspaceResponse> {
    let UndropArgs { name, new_name, replace, force, yes } = args;
    if replace {
        output::print_diagnostic(
            "note: if this succeeds, the keyspace that is replaced moves to the trash, and its \
             locks, leases and watches end",
        );
        if !yes {
            confirm_at_terminal("Continue?", "nothing was changed")?;
        }
    }
    cluster
        .call(v1::UndropKeyspaceRequest { name, new_name, replace_existing: replace, force })
        .await
}

/// Fails with advice if the user can see a keyspace in the trash that had the name `name`.
pub(crate) async fn check_not_in_trash(cluster: &ClusterEndpoints, name: &str) -> Result<()> {
    let hidden = cluster.fetch_status().await?.hidden_keyspaces;
    let prefix = format!("{name}{HIDDEN_SEPARATOR}");
    let matching = hidden.iter().filter(|keyspace| keyspace.name.starts_with(&prefix));
    let Some(latest) = matching.filter_map(|it| Some((it.purge_at_ms?, &it.name))).max() else {
        return Ok(());
    };
    let command = format!("coterie keyspace undrop {}", shell_operand(latest.1));
    let message = format!("keyspace {name:?} is in the trash; `{command}` brings it back");
    Err(Failure::new(CliExitCode::NotFound, message))
}

/// Runs `coterie keyspace list --trash`.
pub(crate) async fn list_trash(cluster: &ClusterEndpoints) -> Result<()> {
    let overview = cluster.call(v1::OverviewRequest::default()).await?;
    if overview.quorums.is_none() {
        let node = &overview.reported_by;
        let message = format!("{node} is not connected to a cluster; see `coterie status`");
        return Err(Failure::new(CliExitCode::Unavailable, message));
    }
    let trash: Vec<&v1::KeyspaceReport> = overview.trash().collect();
    let json = json_array(&trash, |it| match it.partitions {
        0 => fields!(it => name kind purge_at_ms),
        _ => fields!(it => name kind key_count data_bytes purge_at_ms),
    });
    let text = match trash.is_empty() {
        true => "the trash is empty".to_owned(),
        false => columns!(&trash, keyspace => "NAME" name, "KIND" kind,
            ">KEYS" (output::format_key_count(keyspace)),
            ">DATA" (output::format_data_size(keyspace)),
            "PURGED AT" (human_timestamp(keyspace.purge_at_ms()))),
    };
    print_result(json!({ "trash": json }), text)
}
