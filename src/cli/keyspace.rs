//! `coterie keyspace`: list, describe, create, alter and drop.

use std::io::IsTerminal;

use serde_json::json;

use crate::cli::connection::Cluster;
use crate::cli::failure::{Exit, Failure, Result};
use crate::cli::groups;
use crate::cli::output::{self, Output, columns};
use crate::config::settings::word;
use crate::config::units::{parse_size, show_size};
use crate::proto::v1;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum KeyspaceCommand {
    /// Create a keyspace.
    Create {
        /// Its name: a-z, 0-9, `_` and `-`, beginning with a letter.
        name: String,
        /// Its promise, which cannot be changed later.
        #[arg(long, value_enum, default_value_t)]
        mode: Mode,
        /// How copies of a key that differ become one, in a quorum keyspace; it stays so.
        #[arg(long, value_enum, default_value_t)]
        merge: Merge,
        #[command(flatten)]
        settings: SettingArgs,
    },
    /// Show all keyspaces.
    List,
    /// Show one keyspace.
    Describe(Named),
    /// Change N, R or W of a quorum keyspace (those of a strong one are fixed), or limits of any.
    Alter {
        /// Its name.
        name: String,
        #[command(flatten)]
        settings: SettingArgs,
    },
    /// Drop a keyspace with all its keys.
    Drop {
        /// Its name.
        name: String,
        /// Do not ask.
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct Named {
    /// Its name.
    pub(crate) name: String,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Mode {
    /// Leaderless and always writable, N, R and W as you like.
    #[default]
    Quorum,
    /// Linearizable: the replicas of each partition run Raft.
    Strong,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Merge {
    /// The last writer wins.
    #[default]
    Lww,
    /// Values that were written concurrently all stand, until a write that has seen them.
    Siblings,
    /// Each key is a number to which all additions count.
    Counter,
    /// Each key is a set of texts; an addition wins over a removal that had not seen it.
    Set,
}

#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct SettingArgs {
    /// N: replicas of every key.
    #[arg(short, long = "replication-factor", value_name = "COUNT")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    n: Option<u32>,
    /// R: replicas that answer a read by default.
    #[arg(short, long = "read-quorum", value_name = "COUNT")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    r: Option<u32>,
    /// W: replicas that acknowledge a write by default.
    #[arg(short, long = "write-quorum", value_name = "COUNT")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    w: Option<u32>,
    /// Reads and writes that clients may do in a second through each node; 0 for no limit.
    #[arg(long = "limit-operations", value_name = "COUNT")]
    operations: Option<u64>,
    /// Bytes of keys and values likewise, such as 10MiB.
    #[arg(long = "limit-bytes", value_name = "SIZE", value_parser = parse_size)]
    bytes: Option<u64>,
}

pub(crate) async fn run(cluster: &Cluster, command: KeyspaceCommand, out: Output) -> Result<()> {
    let (done, answer) = match command {
        KeyspaceCommand::Create { name, mode, merge, settings } => {
            let request = v1::CreateKeyspaceRequest {
                name,
                mode: word(&mode),
                replication_factor: settings.n.unwrap_or(0),
                read_quorum: settings.r.unwrap_or(0),
                write_quorum: settings.w.unwrap_or(0),
                limit_operations_per_second: settings.operations,
                limit_bytes_per_second: settings.bytes,
                merge: word(&merge),
            };
            let created = cluster.ask(request).await?;
            // So that the next command finds it served.
            if mode == Mode::Strong
                && let Err(reason) = groups::await_leaders(cluster).await
            {
                let wait = "writes to those wait";
                output::note(format!("note: the keyspace is there, but {reason}; {wait}"));
            }
            ("created", created)
        }
        KeyspaceCommand::Alter { name, settings } => {
            let request = v1::AlterKeyspaceRequest {
                name,
                replication_factor: settings.n.unwrap_or(0),
                read_quorum: settings.r.unwrap_or(0),
                write_quorum: settings.w.unwrap_or(0),
                limit_operations_per_second: settings.operations,
                limit_bytes_per_second: settings.bytes,
            };
            ("altered", cluster.ask(request).await?)
        }
        KeyspaceCommand::List => {
            let all = cluster.ask(v1::ListKeyspacesRequest {}).await?;
            return out.print(|| json!(all), || keyspaces_table(&all.keyspaces));
        }
        KeyspaceCommand::Describe(Named { name }) => {
            let all = cluster.ask(v1::ListKeyspacesRequest {}).await?.keyspaces;
            let keyspace = one("keyspace", &name, all, |keyspace| keyspace.name == name)?;
            return out.print(|| json!(keyspace), || description(&keyspace));
        }
        KeyspaceCommand::Drop { name, yes } => return drop(cluster, name, yes, out).await,
    };
    let keyspace = answer.keyspace.unwrap_or_default();
    out.print(|| json!(keyspace), || format!("{done} {}", in_short(&keyspace)))
}

async fn drop(cluster: &Cluster, name: String, yes: bool, out: Output) -> Result<()> {
    if !yes {
        let question =
            format!("This drops keyspace {name} with all its keys. Type its name to go on: ");
        confirm(&question, &name, "the keyspace was not dropped")?;
    }
    cluster.ask(v1::DropKeyspaceRequest { name: name.clone() }).await?;
    out.print(|| json!({ "dropped": name }), || format!("dropped {name} with all its keys"))
}

/// Has whoever sits at the terminal type a name before something that cannot be taken back.
pub(crate) fn confirm(question: &str, name: &str, refusal: &str) -> Result<()> {
    if !std::io::stdin().is_terminal() {
        let right = "nobody is at the terminal to confirm it; give --yes";
        return Err(Failure::usage(format!("{refusal}: {right}")));
    }
    output::tell(std::io::stderr(), question.as_bytes());
    let mut typed = String::new();
    let read = std::io::stdin().read_line(&mut typed);
    read.map_err(|error| Failure::failed(format!("{refusal}: cannot read the answer: {error}")))?;
    match typed.trim() {
        typed if typed == name => Ok(()),
        typed => Err(Failure::failed(format!("{refusal}: {typed:?} is not {name:?}"))),
    }
}

/// The one that was asked for.
pub(crate) fn one<T>(kind: &str, name: &str, all: Vec<T>, is_it: impl Fn(&T) -> bool) -> Result<T> {
    let mut found = all.into_iter().filter(is_it);
    match (found.next(), found.next()) {
        (Some(one), None) => Ok(one),
        (None, _) => Err(Failure::new(Exit::NotFound, format!("there is no {kind} {name:?}"))),
        _ => Err(Failure::usage(format!("{name:?} is the beginning of several; give more of it"))),
    }
}

fn keyspaces_table(keyspaces: &[v1::Keyspace]) -> String {
    columns!(keyspaces, keyspace => "NAME" name, ">ID" id, "MODE" mode, ">N" replication_factor,
        ">R" read_quorum, ">W" write_quorum, "NOTES" (notes(keyspace)))
}

/// Remarks on a keyspace: all that is not as usual.
fn notes(keyspace: &v1::Keyspace) -> String {
    let weak = keyspace.weak.then(|| String::from("weak"));
    weak.into_iter().chain(merges_and_limits(keyspace)).collect::<Vec<_>>().join(", ")
}

/// How it merges, where that is not as usual, and its limits, if it has any.
fn merges_and_limits(keyspace: &v1::Keyspace) -> impl Iterator<Item = String> {
    let merges = Some(keyspace.merge.clone()).filter(|it| !["", "lww"].contains(&it.as_str()));
    let operations = keyspace.limit_operations_per_second.map(|limit| format!("{limit} ops/s"));
    let bytes = keyspace.limit_bytes_per_second.map(|limit| format!("{}/s", show_size(limit)));
    let limits: Vec<String> = operations.into_iter().chain(bytes).collect();
    let limits =
        (!limits.is_empty()).then(|| format!("at most {} on each node", limits.join(" and ")));
    merges.into_iter().chain(limits)
}

fn in_short(keyspace: &v1::Keyspace) -> String {
    let v1::Keyspace { name, mode, replication_factor, read_quorum, write_quorum, .. } = keyspace;
    let text = format!("{name}: {mode}, N={replication_factor} R={read_quorum} W={write_quorum}");
    [text].into_iter().chain(merges_and_limits(keyspace)).collect::<Vec<_>>().join(", ")
}

fn description(keyspace: &v1::Keyspace) -> String {
    let promise = match (keyspace.mode.as_str(), keyspace.weak) {
        ("strong", _) => "linearizable reads and writes; a majority of each key's replicas decides",
        (_, false) => {
            "a read sees every write that was acknowledged before, while no quorum is sloppy"
        }
        (_, true) => "a read may miss the newest acknowledged write, since R + W does not exceed N",
    };
    format!("{} (id {})\n{promise}", in_short(keyspace), keyspace.id)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keyspace(name: &str, mode: &str, weak: bool) -> v1::Keyspace {
        let name = name.to_owned();
        let mode = mode.to_owned();
        let replication_factor = 3;
        let read_quorum = 1;
        let write_quorum = 2;
        let merge = "lww".to_owned();
        let keyspace = v1::Keyspace { name, id: 4, mode, merge, weak, ..Default::default() };
        v1::Keyspace { replication_factor, read_quorum, write_quorum, ..keyspace }
    }

    #[test]
    fn the_table_has_one_line_for_each() {
        let text =
            keyspaces_table(&[keyspace("a", "strong", false), keyspace("b", "quorum", true)]);
        let lines: Vec<&str> = text.lines().map(str::trim_end).collect();
        let expected = [
            "NAME  ID  MODE    N  R  W  NOTES",
            "a      4  strong  3  1  2",
            "b      4  quorum  3  1  2  weak",
        ];
        assert_eq!(lines, expected);
    }

    #[test]
    fn limits_are_told_wherever_a_keyspace_is() {
        let limited = v1::Keyspace {
            limit_operations_per_second: Some(100),
            limit_bytes_per_second: Some(1 << 20),
            ..keyspace("k", "quorum", true)
        };
        let text = in_short(&limited);
        assert_eq!(text, "k: quorum, N=3 R=1 W=2, at most 100 ops/s and 1MiB/s on each node");
        let siblings = v1::Keyspace { merge: "siblings".to_owned(), ..limited.clone() };
        let text = in_short(&siblings);
        assert!(text.starts_with("k: quorum, N=3 R=1 W=2, siblings, at most"), "{text}");
        let table = keyspaces_table(std::slice::from_ref(&limited));
        assert!(table.contains("weak, at most 100 ops/s and 1MiB/s on each node"), "{table}");
        assert_eq!(json!(limited)["limit_operations_per_second"], 100);
    }

    #[test]
    fn a_description_says_what_is_promised() {
        let promises = [("strong", false, "linearizable"), ("quorum", true, "may miss")];
        for (mode, weak, promise) in promises {
            let text = description(&keyspace("k", mode, weak));
            assert!(text.starts_with(&format!("k: {mode}, N=3 R=1 W=2 (id 4)\n")), "{text}");
            assert!(text.contains(promise), "{text}");
        }
    }

    #[test]
    fn json_names_every_field_as_the_interface_does() {
        let expected = json!({
            "name": "k",
            "id": 4,
            "mode": "quorum",
            "merge": "lww",
            "replication_factor": 3,
            "read_quorum": 1,
            "write_quorum": 2,
            "weak": true,
            "limit_operations_per_second": null,
            "limit_bytes_per_second": null,
        });
        assert_eq!(json!(keyspace("k", "quorum", true)), expected);
    }
}
