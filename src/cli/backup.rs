//! `coterie backup` and `coterie restore`.

use std::path::PathBuf;
use std::time::Duration;

use serde_json::json;

use crate::backup::catalogue::Repository;
use crate::backup::encryption::BackupKeys;
use crate::cli::connection::Cluster;
use crate::cli::failure::{Effect, Failure, Result};
use crate::cli::output::{self, Output, columns};
use crate::cli::positive_duration;
use crate::client::ClientError;
use crate::config::units::{about_size, about_time, show_duration};
use crate::node::context::env::{Env, Machine, run_blocking};
use crate::proto::v1;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum BackupCommand {
    /// Write a backup. One that was broken off goes on if its name is given.
    Create {
        /// An absolute directory, which all nodes see or each has, or s3://BUCKET/PREFIX.
        destination: String,
        #[command(flatten)]
        of: KeyspaceArgs,
        /// Write only what was changed since the last backup there.
        #[arg(long)]
        incremental: bool,
        /// Its name; the present time unless it is said.
        #[arg(id = "backup", long = "name", value_name = "NAME")]
        name: Option<String>,
    },
    /// Show the backups at a place.
    List(PlaceArgs),
    /// Read all that a restoration would, and say what is missing or damaged.
    Verify {
        #[command(flatten)]
        at: PlaceArgs,
        /// The backup; the last complete one unless it is said.
        #[arg(id = "backup", long = "name", value_name = "NAME")]
        name: Option<String>,
    },
    /// Delete a backup that no other one builds on.
    Delete {
        /// The directory or bucket where it lies.
        source: String,
        /// Its name.
        name: String,
    },
    /// Have the cluster make backups by itself; without a destination, show the schedules.
    Schedule(ScheduleArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct ScheduleArgs {
    /// An absolute directory, which all nodes see or each has, or s3://BUCKET/PREFIX.
    #[arg(requires = "how")]
    destination: Option<String>,
    /// How often, such as 1d.
    #[arg(long, value_name = "DURATION", value_parser = positive_duration)]
    #[arg(group = "how", requires = "destination")]
    every: Option<Duration>,
    /// How many backups are kept.
    #[arg(long, value_name = "COUNT", default_value_t = 7)]
    keep: u32,
    /// One of so many backups is a full one; the others add to it.
    #[arg(long, value_name = "COUNT", default_value_t = 1)]
    full_every: u32,
    #[command(flatten)]
    of: KeyspaceArgs,
    /// Make no more backups there; those that exist stay.
    #[arg(long, group = "how", requires = "destination")]
    drop: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct KeyspaceArgs {
    /// A keyspace; may be repeated. All of them without.
    #[arg(id = "keyspace", short = 'k', long = "keyspace", value_name = "NAME")]
    keyspaces: Vec<String>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct PlaceArgs {
    /// The directory or bucket where backups lie.
    source: String,
    /// Look there from this machine, without a cluster.
    #[arg(long)]
    offline: bool,
    /// With --offline, the key file of encrypted backups.
    #[arg(long, value_name = "FILE", requires = "offline")]
    backup_key_file: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct RestoreArgs {
    /// The directory or bucket where the backup lies.
    source: String,
    /// The backup; the last complete one unless it is said.
    #[arg(id = "backup", long = "name", value_name = "NAME")]
    name: Option<String>,
    #[command(flatten)]
    of: KeyspaceArgs,
    /// Another name for the keyspace, if it is one.
    #[arg(long, value_name = "NAME")]
    into: Option<String>,
    /// Write into keyspaces that exist. In a quorum keyspace what was written or deleted after the
    /// backup stays so: to have former values back, use --into.
    #[arg(long)]
    overwrite: bool,
    /// Restore users and roles instead, without tokens. Those that exist stay as they are.
    #[arg(long, conflicts_with_all = ["keyspace", "into", "overwrite"])]
    users: bool,
}

pub(crate) async fn run(cluster: &Cluster, command: BackupCommand, out: Output) -> Result<()> {
    match command {
        BackupCommand::Create { destination: place, of, incremental, name } => {
            let name = name.unwrap_or_default();
            let keyspaces = of.keyspaces;
            let order =
                v1::BackupRequest { place, name, keyspaces, incremental, ..of_work("create") };
            follow(cluster, order, "wrote", out).await
        }
        BackupCommand::List(at) => {
            let request = v1::ListBackupsRequest { place: at.source.clone() };
            let backups = match at.offline {
                true => offline(at, Repository::survey).await?.into_values().collect(),
                false => cluster.client()?.admin().ask(request).await.map_err(failed)?.backups,
            };
            out.print(|| json!({ "backups": backups }), || backups_table(&backups))
        }
        BackupCommand::Verify { at, name } => {
            let name = name.unwrap_or_default();
            if at.offline {
                let told = offline(at, move |place| place.verify(&name)).await?;
                return print(&told, "read", out);
            }
            let order = v1::BackupRequest { place: at.source, name, ..of_work("verify") };
            follow(cluster, order, "read", out).await
        }
        BackupCommand::Delete { source: place, name } => {
            let request = v1::DeleteBackupRequest { place, name: name.clone() };
            cluster.ask(request).await?;
            out.print(|| json!({ "deleted": name }), || format!("deleted {name}"))
        }
        BackupCommand::Schedule(args) => {
            let every_ms = args.every.map_or(0, |every| every.as_millis());
            let schedule = args.destination.map(|destination| v1::BackupSchedule {
                destination,
                every_ms: u64::try_from(every_ms).unwrap_or(u64::MAX),
                keep: args.keep,
                full_every: args.full_every,
                keyspaces: args.of.keyspaces,
                ..v1::BackupSchedule::default()
            });
            let request = v1::ScheduleBackupsRequest { schedule, drop: args.drop };
            let schedules = cluster.ask(request).await?.schedules;
            out.print(|| json!({ "schedules": schedules }), || schedules_table(&schedules))
        }
    }
}

fn of_work(work: &str) -> v1::BackupRequest {
    v1::BackupRequest { work: work.to_owned(), ..v1::BackupRequest::default() }
}

pub(crate) async fn restore(cluster: &Cluster, args: RestoreArgs, out: Output) -> Result<()> {
    let order = v1::BackupRequest {
        place: args.source,
        name: args.name.unwrap_or_default(),
        keyspaces: args.of.keyspaces,
        into: args.into.unwrap_or_default(),
        overwrite: args.overwrite,
        users: args.users,
        ..of_work("restore")
    };
    let done = if args.users { "restored users and roles of" } else { "restored" };
    follow(cluster, order, done, out).await
}

/// Looks at a place from this machine.
async fn offline<T: Send + 'static>(
    at: PlaceArgs,
    look: impl FnOnce(&Repository) -> Result<T, String> + Send + 'static,
) -> Result<T> {
    let job = move || {
        let keys = BackupKeys::read(at.backup_key_file.as_deref())?;
        look(&Repository::open(&at.source, keys)?)
    };
    run_blocking(&Machine::new(), job).await.map_err(Failure::failed)
}

/// Has work done to its end, and shows on a terminal how far it is. Another member goes on when the
/// node is lost that conducts it.
async fn follow(
    cluster: &Cluster,
    order: v1::BackupRequest,
    done: &str,
    out: Output,
) -> Result<()> {
    let members = cluster.status().await?.members.into_iter().filter(|it| it.state == "up");
    let others = members.map(|it| it.client_address).filter(|it| !cluster.nodes.contains(it));
    let all: Vec<String> = cluster.nodes.iter().cloned().chain(others).collect();
    let mut run = Cluster::new(&all, cluster.timeout)?.client()?.admin().run_backup(order);
    let bar = output::progress("{wide_bar} {pos}/{len} partitions, {msg}, {eta} left");
    let told = loop {
        match run.next().await {
            Ok(told) if !told.done => {
                bar.set_length(told.parts);
                bar.set_position(told.parts_done);
                let rate = told.bytes / bar.elapsed().as_secs().max(1);
                bar.set_message(format!("{}, {}/s", about_size(told.bytes), about_size(rate)));
            }
            ended => break ended,
        }
    };
    bar.finish_and_clear();
    print(&told.map_err(failed)?, done, out)
}

fn failed(error: ClientError) -> Failure {
    Failure::of_client(error, Effect::Operates)
}

fn print(told: &v1::BackupProgress, done: &str, out: Output) -> Result<()> {
    if !told.note.is_empty() {
        output::note(format_args!("note: {}", told.note));
    }
    let text = match told.bytes {
        0 => format!("{done} {}", told.name),
        bytes => format!("{done} {}: {} rows, {}", told.name, told.rows, about_size(bytes)),
    };
    out.print(|| json!(told), || text)
}

fn backups_table(backups: &[v1::Backup]) -> String {
    let now_ms = Machine::new().wall_ms();
    let notes = |it: &v1::Backup| match (it.problem.as_str(), it.ended_ms) {
        ("", None) => "not complete".to_owned(),
        ("", Some(_)) if it.base.is_empty() => String::new(),
        ("", Some(_)) => format!("adds to {}", it.base),
        (problem, _) => problem.to_owned(),
    };
    // Of one that cannot be read, no more than its name is known.
    let known = |it: &v1::Backup, text: String| match it.problem.is_empty() {
        true => text,
        false => "?".to_owned(),
    };
    let begun = |it: &v1::Backup| about_time(now_ms.saturating_sub(it.begun_ms)) + " ago";
    columns!(backups, it => "NAME" name,
        "BEGUN" (known(it, begun(it))), "KEYSPACES" (known(it, it.keyspaces.join(" "))),
        ">ROWS" (known(it, it.rows.to_string())), ">SIZE" (known(it, about_size(it.bytes))),
        "NOTES" (notes(it)))
}

fn schedules_table(schedules: &[v1::BackupSchedule]) -> String {
    let now_ms = Machine::new().wall_ms();
    let last = |it: &v1::BackupSchedule| match it.made_ms {
        Some(due_ms) => format!("due {} ago", about_time(now_ms.saturating_sub(due_ms))),
        None => "never".to_owned(),
    };
    columns!(schedules, it => "DESTINATION" destination,
        "EVERY" (show_duration(Duration::from_millis(it.every_ms))), ">KEEP" keep,
        ">FULL" full_every, "KEYSPACES" (it.keyspaces.join(" ")), "LAST" (last(it)), "ERROR" error)
}
