//! The layout of `--help`: headings for the top-level commands, and examples for every command.
//!
//! The descriptions come from the doc comments on the argument types. clap cannot group
//! subcommands, so the top-level command list is rendered here.

use std::fmt::Write;

use clap::builder::StyledStr;
use clap::{Arg, Command};

/// The main uses, with which `coterie --help` starts.
const INTRODUCTION: &str = r#"Start peer nodes that discover each other, locally or with the same command on each machine:
  coterie dev
  coterie serve --seeds a:7401,b:7401,c:7401 --expected-nodes 3 ...

Put, get and delete keys with grpcurl:
  grpcurl -plaintext -d '{"key":"k","value":"v"}' 127.0.0.1:7400 coterie.v1.Kv/Put
  grpcurl -plaintext -d '{"key":"k"}' 127.0.0.1:7400 coterie.v1.Kv/Get
  grpcurl -plaintext -d '{"key":"k"}' 127.0.0.1:7400 coterie.v1.Kv/Delete

Tune the quorums of a cluster or of one request:
  coterie dev --replication-factor 3 --read-quorum 1 --write-quorum 3
  coterie put k v --write-quorum 2

Run a chaos test that kills containers, from a source checkout:
  cargo xtask chaos
"#;

/// The headings of `coterie --help`, with their commands in display order.
const HEADINGS: &[(&str, &[&str])] = &[
    ("Run nodes", &["serve", "dev"]),
    (
        "Read and write keys",
        &["put", "get", "delete", "expire", "write-batch", "scan", "delete-range"],
    ),
    ("Records, counters and sets", &["update", "increment"]),
    ("Strong keyspaces", &["transact", "lock", "elements", "append-entry"]),
    ("Observe", &["watch", "status", "top", "events", "inspect"]),
    ("Administer", &["keyspace", "cluster", "node", "config", "repair", "raft"]),
    ("Back up and restore", &["backup", "restore", "export", "import"]),
    ("Authentication", &["login", "logout", "whoami", "user", "role", "token"]),
    ("Other", &["bench", "completions", "man"]),
];

/// Example command lines, without the leading `coterie`.
///
/// A command's help shows the examples that start with its name. A command that has subcommands
/// shows the first example of each.
const EXAMPLES: &[&str] = &[
    "serve --data-dir a",
    "serve --data-dir b --listen 127.0.0.1:7410 --peer-listen 127.0.0.1:7411 --seeds 127.0.0.1:7401",
    "dev --nodes 3",
    "dev --read-quorum 1 --write-quorum 3",
    "dev --nodes 5 --ephemeral -- --engine lsm",
    "put color green",
    "put color green --write-quorum 3",
    "put presence:ada online --ttl 30m --level all",
    "get color",
    "get color --read-quorum 1",
    "get order:42 -k orders --consistency stale --max-staleness 500ms",
    "get ada -k carts --level local_quorum --client-region eu",
    "get --hex-key ff00",
    "get ada -k users --field city --field logins",
    "get --exists color",
    "delete color",
    "delete order:42 --expect-value cancelled -k orders",
    "expire presence:ada 30m",
    "expire presence:ada none",
    "write-batch put {ada}/order/7 placed ttl 90d delete {ada}/cart",
    "write-batch -k users update {ada} incr orders 1 put {ada}/order/7 placed",
    "update ada -k users --set city=London --incr logins=1 --add roles=admin",
    "update ada -k users --remove-element roles=admin --remove city --ttl 90d",
    "increment home 5 -k views",
    "increment stock:tea -1 --min 0 -k orders",
    "update ada --add tea --remove-element coffee -k carts",
    "scan -k orders --prefix order: --keys-only",
    "scan -k orders --prefix order:{ada}: --reverse --limit 10",
    "scan --start log:2025-01 --end log:2025-07 --count",
    "delete-range --prefix log: --end log:2025",
    "delete-range -k orders --prefix cart:{42}: --atomic",
    "put order:42 --expect-value placed paid -k orders",
    "put order:43 --expect-absent placed -k orders",
    "put --append history:42 ,shipped -k orders",
    "append-entry lobby user=ada text=Hello --max-length 1000 -k chat",
    "put --print-previous order:42 shipped -k orders",
    "transact -k orders add {tea}stock -1 min 0 put {tea}order:44 placed",
    "transact -k orders check {tea}stock at-most 5 read {tea}supplier",
    "lock nightly -k orders --ttl 10s -- ./report.sh",
    "watch -k orders --prefix order:",
    "watch -k orders --snapshot --json",
    "watch -k orders --since 20m",
    "elements user:42 -k redis-0",
    "elements lobby -k chat --after-id 1767225600000-0",
    "elements queue -k redis-0 --limit 10 --output json",
    "status",
    "status --verbose --node 127.0.0.1:7410",
    "top --count 5",
    "events --count 20",
    "inspect color",
    "inspect --owners order:42 -k orders",
    "keyspace create orders --mode strong --shards 16 -n 3",
    "keyspace create views --merge record --if-not-exists",
    "keyspace create sessions --default-ttl 30m",
    "keyspace create cache -n 2 -r 1 -w 1",
    "keyspace create carts --replicas eu=3,us=3 --read-level local_quorum --write-level local_quorum",
    "keyspace list",
    "keyspace list orders",
    "keyspace list --trash",
    "keyspace alter cache -r 2 -w 2",
    "keyspace alter orders --feed-retention 24h --feed-max-size 1GiB",
    "keyspace alter orders --replicas eu=2,us=2,ap=1 --leader-region eu",
    "keyspace alter orders --read-only",
    "keyspace alter orders --shards 64",
    "keyspace drop cache",
    "keyspace drop cache~17 --purge",
    "keyspace undrop cache",
    "keyspace undrop orders~17 --as orders-before",
    "cluster members",
    "cluster plan --join node-4 --leave node-1",
    "cluster join node-4 --wait",
    "cluster leave node-1 --wait",
    "cluster replace node-2 node-5 --wait",
    "cluster remove node-3",
    "cluster transfers --watch",
    "cluster ca",
    "cluster rotate-ca",
    "cluster finalize",
    "cluster secure",
    "node check-stop node-2 --wait",
    "node drain node-2 --wait",
    "node resume node-2",
    "node deny user mallory",
    "node allow user mallory",
    "config show max-value-size",
    "config set log-level debug --all",
    "config reset log-level --all",
    "repair",
    "repair -k carts --partition 17",
    "repair -k orders --accept-loss",
    "raft status",
    "raft status orders/3",
    "raft reset-time",
    "raft recover",
    "raft transfer-leader orders/3 node-2",
    "backup create /backups",
    "backup create s3://bucket/prefix -k orders --incremental",
    "backup list /backups",
    "backup verify /backups",
    "backup delete /backups before-upgrade",
    "backup schedule /backups --every 1d --keep 7",
    "backup schedule /backups --every 1m --keep-for 7d",
    "restore /backups -k orders --into orders-restored",
    "restore /backups -k orders --replace --at 20m",
    "restore /backups -k orders --missing",
    "export -k orders > orders.jsonl",
    "export -k users --format csv > users.csv",
    "import -k orders orders.jsonl",
    "import -k orders --from-line 3001 orders.jsonl",
    "import users.csv --key email",
    "import films.json --key 'film:{id}' --dry-run",
    "login 10.0.0.1:7400 --code CODE --ca ca.pem",
    "logout",
    "whoami",
    "user create alice --role reader",
    "user list",
    "user list alice",
    "user drop alice",
    "user grant alice writer",
    "user revoke alice writer",
    "role create support",
    "role list",
    "role list support",
    "role drop support",
    "role grant support read -k profiles --prefix user:",
    "role revoke support read -k profiles --prefix user:",
    "token create alice --expires 90d",
    "token create alice --login",
    "token create --join --nodes 2",
    "token generate",
    "token list alice",
    "token drop 12ab34cd",
    "token rotate 12ab34cd",
    "bench --op mixed --read-ratio 0.9 --duration 30s",
    "bench --replication-factor 3 --read-quorum 1 --write-quorum 1",
    "completions bash > coterie.bash",
    "man /usr/local/share/man/man1",
];

/// The flags that `coterie serve --help` shows.
const COMMON_SERVE_FLAGS: &[&str] = &[
    "config",
    "name",
    "data-dir",
    "listen",
    "advertise",
    "peer-listen",
    "peer-advertise",
    "seeds",
    "expected-nodes",
    "replication-factor",
    "read-quorum",
    "write-quorum",
    "memory",
    "insecure",
    "join-token",
    "log-level",
    "region",
    "zone",
    "engine",
    "encryption-key-file",
];

const OTHER_SETTINGS_NOTE: &str = "\
These are the common settings. For the others, see `man coterie-serve` or
docs/reference/settings.md. `coterie config show` lists all settings of a running node.";

/// Limits `coterie serve --help` to [`COMMON_SERVE_FLAGS`]. Manual pages and shell completions do
/// not use this, so they include every setting.
pub(super) fn with_short_serve_help(cli: Command) -> Command {
    // `serve` rejects the client options. It needs its own copies of them to hide them.
    let client_options: Vec<Arg> =
        cli.get_arguments().filter(|arg| arg.is_global_set()).cloned().collect();
    cli.mut_subcommand("serve", |serve| {
        let examples = serve.get_after_help().cloned().unwrap_or_default();
        let footer = format!("{OTHER_SETTINGS_NOTE}\n\n{}", examples.ansi());
        serve.args(client_options).after_help(footer).mut_args(|arg| {
            let is_common = COMMON_SERVE_FLAGS.contains(&arg.get_id().as_str());
            arg.hide(!is_common).help_heading("Settings")
        })
    })
}

/// Adds the headings and examples to the top-level command.
pub(super) fn with_headings_and_examples(cli: Command) -> Command {
    let template = top_level_template(&cli);
    cli.help_template(template).mut_subcommands(|command| with_examples(command, ""))
}

/// Returns a help template that lists the commands under [`HEADINGS`].
fn top_level_template(cli: &Command) -> StyledStr {
    let heading_style = cli.get_styles().get_header();
    let name_style = cli.get_styles().get_literal();
    let width = cli.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or(0);
    let mut template =
        ["{about-with-newline}", INTRODUCTION, "{usage-heading} {usage}\n"].join("\n");
    for (heading, names) in HEADINGS {
        let _ = writeln!(template, "\n{heading_style}{heading}:{heading_style:#}");
        for command in names.iter().filter_map(|name| cli.find_subcommand(name)) {
            let name = command.get_name();
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            let summary = about.split(". ").next().unwrap_or_default();
            let _ = writeln!(template, "  {name_style}{name:width$}{name_style:#}  {summary}");
        }
    }
    template.push_str("\nRun `coterie <COMMAND> --help` for options and examples.\n");
    let _ = write!(template, "\n{heading_style}Options:{heading_style:#}\n");
    template.push_str("{options}{after-help}");
    template.into()
}

/// Appends examples to the help of `command` and its subcommands. `parent` is the path of the
/// parent command with a trailing space, or empty at the top level.
fn with_examples(command: Command, parent: &str) -> Command {
    let path = format!("{parent}{}", command.get_name());
    let examples: Vec<&str> = if command.has_subcommands() {
        command
            .get_subcommands()
            .filter_map(|child| examples_for(&format!("{path} {}", child.get_name())).next())
            .collect()
    } else {
        examples_for(&path).collect()
    };
    let style = command.get_styles().get_header();
    let mut text = format!("{style}Examples:{style:#}");
    for example in examples {
        let _ = write!(text, "\n  coterie {example}");
    }
    let parent = format!("{path} ");
    command.after_help(text).mut_subcommands(|child| with_examples(child, &parent))
}

/// Returns the examples of the command at `path`, such as `keyspace create`.
fn examples_for(path: &str) -> impl Iterator<Item = &'static str> {
    EXAMPLES.iter().copied().filter(move |example| {
        example.strip_prefix(path).is_some_and(|rest| rest.is_empty() || rest.starts_with(' '))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::{cli_definition, parse_command_line};

    #[test]
    fn every_command_is_under_exactly_one_heading() {
        let cli = cli_definition();
        let mut defined: Vec<&str> = cli.get_subcommands().map(Command::get_name).collect();
        let mut listed: Vec<&str> =
            HEADINGS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        defined.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, defined);
    }

    #[test]
    fn every_command_shows_an_example() {
        fn check(command: &Command, parent: &str) {
            let path = format!("{parent} {}", command.get_name());
            let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            assert!(help.contains(&path), "add an example for `{path}` to EXAMPLES");
            command.get_subcommands().for_each(|child| check(child, &path));
        }
        cli_definition().get_subcommands().for_each(|child| check(child, "coterie"));
    }

    #[test]
    fn every_example_parses() {
        for example in EXAMPLES {
            let words = example.split(' ').take_while(|word| !matches!(*word, "<" | ">"));
            if let Err(error) = parse_command_line(std::iter::once("coterie").chain(words)) {
                panic!("coterie {example}: {error}");
            }
        }
    }
}
