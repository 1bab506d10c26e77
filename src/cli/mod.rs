//! The command line: `serve` and `dev` run nodes, everything else talks to them.
//!
//! Commands answer with an exit code that programs can act on (`coterie --help` lists them), put
//! what was asked for on stdout and everything else, in one line, on stderr.

mod access;
mod backup;
pub mod bench;
mod connection;
mod credentials;
mod data;
mod dev;
mod engine;
mod failure;
mod groups;
mod inspect;
mod keyspace;
mod lock;
mod logging;
mod login;
mod operator;
mod output;
mod repair;
mod reshape;
mod scan;
mod serve;
mod settings;
mod signal;
mod status;

use std::ffi::{OsStr, OsString};
use std::process::ExitCode;
use std::time::Duration;

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, CommandFactory, FromArgMatches, Parser, Subcommand};
use tokio::runtime::{Builder, Runtime};

use crate::cli::connection::{Cluster, SecurityArgs};
use crate::cli::failure::{Failure, Result};
use crate::cli::groups::view::parse_group;
use crate::cli::output::Output;
use crate::config::units::parse_duration;

/// The command line.
#[derive(Debug, Parser)]
#[command(name = "coterie", version, about, after_help = failure::EXIT_CODES)]
#[command(propagate_version = true)]
struct Cli {
    #[command(flatten)]
    client: ClientArgs,
    #[command(subcommand)]
    command: Command,
}

/// How to reach a cluster and how to show what it says.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Talking to a cluster")]
struct ClientArgs {
    /// Nodes to ask; the next is tried when one cannot be reached or takes no requests.
    #[arg(
        id = "client-nodes",
        long = "node",
        global = true,
        env = "COTERIE_NODE",
        value_name = "HOST:PORT,..."
    )]
    #[arg(value_delimiter = ',', default_value = "127.0.0.1:7400")]
    nodes: Vec<String>,
    #[command(flatten)]
    security: SecurityArgs,
    /// How long to wait for an answer, such as 500ms; without it the node's own limit holds, and
    /// one that shows no sign of life for 5s is given up.
    #[arg(long, global = true, value_name = "DURATION", value_parser = positive_duration)]
    timeout: Option<Duration>,
    /// The form of what is printed.
    #[arg(long, global = true, value_enum, default_value_t)]
    output: Output,
}

/// A duration above zero, for flags.
fn positive_duration(text: &str) -> Result<Duration, String> {
    match parse_duration(text)? {
        Duration::ZERO => Err(String::from("give more than 0")),
        duration => Ok(duration),
    }
}

/// A runtime with so many threads, or one for each core.
fn runtime(threads: Option<usize>) -> Result<Runtime> {
    let mut runtime = Builder::new_multi_thread();
    if let Some(threads) = threads {
        runtime.worker_threads(threads);
    }
    runtime.enable_all().build().map_err(Failure::cannot("start"))
}

fn runtime_of_this_thread() -> Result<Runtime> {
    Builder::new_current_thread().enable_all().build().map_err(Failure::cannot("start"))
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a node. Without --seeds it founds a cluster (or resumes); with --seeds it joins one.
    Serve(serve::ServeArgs),
    /// Run a whole cluster on this machine, one process a node, until Ctrl-C.
    Dev(dev::DevArgs),
    #[command(flatten)]
    Data(data::DataCommand),
    /// List the keys of a keyspace: by partition, and within one in the order of their bytes.
    Scan(scan::ScanArgs),
    /// Print what changes in a strong keyspace, one line for each change, until it is stopped.
    Watch(scan::WatchArgs),
    /// Run a command while it holds a lock of a strong keyspace, and end with its exit code.
    Lock(lock::LockArgs),
    /// Say what is wrong with the cluster, and show its nodes, keyspaces and long work.
    Status {
        /// Also show the asked node's own view: ids, addresses, hot keys and background work.
        #[arg(short, long)]
        verbose: bool,
    },
    /// Show the load of each node and keyspace, live, until Ctrl-C.
    Top {
        /// End after so many pictures. They follow each other every two seconds.
        #[arg(short = 'n', long, value_name = "COUNT")]
        #[arg(value_parser = clap::value_parser!(u64).range(1..))]
        count: Option<u64>,
    },
    /// Show how the ring is shared out, or where one key lies.
    Ring {
        /// Show the preference list of this key.
        key: Option<String>,
        /// The key's keyspace; the default keyspace unless named.
        #[arg(short, long, value_name = "NAME", requires = "key")]
        keyspace: Option<String>,
    },
    /// Show each replica's version, size and age of a key, and whether they agree.
    Inspect(inspect::InspectArgs),
    /// Show the settings of running nodes, and change some without a restart.
    Config(settings::ConfigArgs),
    /// Have all nodes compare their replicas now and copy what differs; waits until they have.
    Repair(repair::RepairArgs),
    /// Take a node out of service for a while, or have it shut somebody out.
    #[command(subcommand)]
    Node(NodeCommand),
    /// Write, show, check, delete and schedule backups.
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// Restore keyspaces from a backup, into new ones unless it is said otherwise.
    Restore(backup::RestoreArgs),
    /// Print the keys of a keyspace for other programs and `import`, one JSON object on each line.
    Export(scan::ExportArgs),
    /// Write keys that `export` has printed, from stdin. The keyspace must exist.
    Import(data::KeyspaceArg),
    /// Look at the cluster's members and change them.
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Create, show, change and drop keyspaces.
    #[command(subcommand)]
    Keyspace(keyspace::KeyspaceCommand),
    /// Look at the Raft groups of strong keyspaces, and at the system group.
    #[command(subcommand)]
    Raft(RaftCommand),
    /// Say who leads.
    #[command(subcommand)]
    Leader(LeaderCommand),
    /// Log in with a code; later commands that ask these nodes are made as this user.
    Login(login::LoginArgs),
    /// Forget a login and end its token.
    Logout {
        /// A node of the cluster, instead of --node.
        #[arg(value_name = "HOST:PORT")]
        node: Option<String>,
    },
    /// Show whom the cluster takes you for.
    Whoami,
    /// Create, show, change and drop users.
    #[command(subcommand)]
    User(access::UserCommand),
    /// Create, show, change and drop roles, which say what users may do.
    #[command(subcommand)]
    Role(access::RoleCommand),
    /// Make, show and end the tokens by which users are known.
    #[command(subcommand)]
    Token(access::TokenCommand),
    /// Work on the storage engine of a stopped node.
    #[command(subcommand)]
    Engine(engine::EngineCommand),
    /// Load a cluster and measure throughput and latency.
    Bench(bench::args::BenchArgs),
    /// Print a completion script for a shell.
    Completions {
        /// The shell.
        shell: clap_complete::Shell,
    },
}

#[derive(Debug, Subcommand)]
enum RaftCommand {
    /// Show each group's leader, term, indexes and replicas, as all members tell of them.
    Status {
        /// Show this group, replica by replica: a partition's number, or system.
        #[arg(value_name = "PARTITION", value_parser = parse_group)]
        group: Option<u32>,
    },
    /// Have groups that lost their majority for good go on with what one node has. Writes may be
    /// lost: first it says which groups, and asks.
    Recover {
        /// Do not ask.
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Debug, Subcommand)]
enum LeaderCommand {
    /// Have another node lead a group. It keeps the group for five minutes at least.
    Transfer {
        /// A partition's number, or system.
        #[arg(value_name = "PARTITION", value_parser = parse_group)]
        group: u32,
        /// The node that is to lead, by name or id; it must have a voting replica.
        node: String,
    },
}

#[derive(Debug, Subcommand)]
enum NodeCommand {
    /// Have other nodes lead its groups and serve its clients, until it is resumed or restarted.
    Drain {
        /// Its name or id; the node that is asked unless it is said.
        node: Option<String>,
    },
    /// Have a drained node serve clients and lead groups again.
    Resume {
        /// Its name or id; the node that is asked unless it is said.
        node: Option<String>,
    },
    /// Have this node alone serve somebody no more, at once and without a majority.
    Deny(access::DenyArgs),
    /// Have this node serve somebody again.
    Allow(access::DenyArgs),
}

#[derive(Debug, Subcommand)]
enum ClusterCommand {
    /// Show the members as a node sees them, and their part in the system group.
    Members,
    #[command(flatten)]
    Reshape(reshape::ReshapeCommand),
    /// Make a token by which new nodes join a secure cluster, for 30 minutes. `coterie token list`
    /// shows it, and `coterie token drop` ends it.
    Token {
        /// How many nodes it is for.
        #[arg(long, value_name = "COUNT", default_value_t = 2)]
        #[arg(value_parser = clap::value_parser!(u32).range(1..=1000))]
        nodes: u32,
    },
    /// Have a new authority sign the certificates of nodes. Clients have a week to learn it.
    RenewAuthority,
    /// Use the newest protocol that all nodes speak; the program before cannot come back then.
    Finalize,
    /// Have all nodes serve only users from now on, each by its rights. It cannot be taken back.
    Secure {
        /// Do not ask.
        #[arg(long)]
        yes: bool,
    },
}

/// Runs the command line and returns its exit code.
pub fn main() -> ExitCode {
    match run(parse(std::env::args_os()).unwrap_or_else(|error| error.exit())) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            output::note(format_args!("error: {failure}"));
            ExitCode::from(failure.exit as u8)
        }
    }
}

/// Reads a command line. Options that a command has no use for are refused: whoever gives one means
/// something by it, as in `coterie dev --node 5`.
fn parse<W: Into<OsString> + Clone>(words: impl Iterator<Item = W>) -> Result<Cli, clap::Error> {
    let mut grammar = Cli::command();
    let matches = grammar.try_get_matches_from_mut(words)?;
    if let Some(problem) = idle_option(&grammar, &matches) {
        return Err(grammar.error(ErrorKind::ArgumentConflict, problem));
    }
    if let Some(problem) = empty_name(&matches) {
        return Err(grammar.error(ErrorKind::InvalidValue, problem));
    }
    Cli::from_arg_matches(&matches)
}

/// Arguments without which a command means more: all keyspaces, all keys, all tokens.
const NAMES: [&str; 8] =
    ["keyspace", "watched_keyspace", "prefix", "user", "id", "backup", "destination", "into"];

/// Says which name was given and is empty, as that of an unset variable of a shell is.
fn empty_name(matches: &ArgMatches) -> Option<String> {
    let (_, matches) = matches.subcommand()?;
    let is_empty = |name: &&str| {
        let mut values = matches.try_get_raw(name).ok().flatten().into_iter().flatten();
        values.any(OsStr::is_empty) && matches.value_source(name) == Some(ValueSource::CommandLine)
    };
    let Some(name) = NAMES.into_iter().find(is_empty) else { return empty_name(matches) };
    let name = name.trim_start_matches("watched_");
    Some(format!("the {name} is empty; leave it out if you mean none in particular"))
}

/// Says which option of those that talk to a cluster, the global ones, was given to a command that
/// talks to none.
fn idle_option(grammar: &clap::Command, matches: &ArgMatches) -> Option<String> {
    let command = matches.subcommand_name()?;
    let is_idle = |arg: &&Arg| match command {
        "dev" | "engine" => arg.is_global_set() && arg.get_long() != Some("output"),
        "serve" | "completions" => arg.is_global_set(),
        _ => false,
    };
    let is_given =
        |arg: &&Arg| matches.value_source(arg.get_id().as_str()) == Some(ValueSource::CommandLine);
    let option = grammar.get_arguments().filter(is_idle).find(is_given)?.get_long()?;
    let meant = match (command, option) {
        ("dev", "node") => "; --nodes says how many nodes it starts",
        ("serve", "node") => "; --name is the node's name, --seeds are the nodes to join",
        ("serve", "ca" | "cert" | "cert-key") => "; --tls-ca, --tls-cert, --tls-key are its",
        ("dev", "ca" | "cert" | "cert-key") => {
            "; --tls-ca, --tls-cert, --tls-key are its nodes', and stand after `--`"
        }
        _ => "",
    };
    Some(format!("`coterie {command}` asks no cluster and takes no --{option}{meant}"))
}

fn run(cli: Cli) -> Result<()> {
    let Cli { mut client, command } = cli;
    if let Command::Login(login::LoginArgs { node: Some(node), .. })
    | Command::Logout { node: Some(node) } = &command
    {
        client.nodes = vec![node.clone()];
    }
    match command {
        // A login says itself whom to trust, and a local cluster may make its certificates first.
        Command::Serve(_)
        | Command::Dev(_)
        | Command::Completions { .. }
        | Command::Login(_)
        | Command::Engine(_) => {}
        _ => {
            client.security.check_as_node()?;
            let login = login::find(&client.nodes, &client.security)?;
            connection::secure(&client.security, login)?;
        }
    }
    match command {
        Command::Serve(args) => serve::run(&args),
        Command::Dev(args) => dev::run(args, client.output),
        Command::Engine(command) => engine::run(command, client.output),
        Command::Bench(args) => {
            bench::args::run(args, &client.nodes, client.timeout, client.output)
        }
        Command::Completions { shell } => completions(shell),
        command => ask(&client, command),
    }
}

/// Runs a command that asks a cluster one thing. One thread is enough for that.
fn ask(client: &ClientArgs, command: Command) -> Result<()> {
    let cluster = Cluster::new(&client.nodes, client.timeout)?;
    let out = client.output;
    runtime_of_this_thread()?.block_on(async {
        let done = match command {
            Command::Data(command) => data::run(&cluster, command, out).await,
            Command::Scan(args) => scan::scan(&cluster, args, out).await,
            Command::Watch(args) => scan::watch(&cluster, args, out).await,
            Command::Lock(args) => lock::run(&cluster, args).await,
            Command::Ring { key, keyspace } => operator::ring(&cluster, key, keyspace, out).await,
            Command::Inspect(args) => inspect::run(&cluster, args, out).await,
            Command::Config(args) => settings::run(&cluster, args, out).await,
            Command::Repair(args) => repair::run(&cluster, args, out).await,
            Command::Node(command) => match command {
                NodeCommand::Drain { node } => operator::drain(&cluster, node, false, out).await,
                NodeCommand::Resume { node } => operator::drain(&cluster, node, true, out).await,
                NodeCommand::Deny(of) => access::admit(&cluster, of, false, out).await,
                NodeCommand::Allow(of) => access::admit(&cluster, of, true, out).await,
            },
            Command::Export(args) => scan::export(&cluster, args).await,
            Command::Import(of) => scan::import(&cluster, of, out).await,
            Command::Backup(command) => backup::run(&cluster, command, out).await,
            Command::Restore(args) => backup::restore(&cluster, args, out).await,
            Command::Cluster(command) => match command {
                ClusterCommand::Members => operator::members(&cluster, out).await,
                ClusterCommand::Reshape(command) => reshape::run(&cluster, command, out).await,
                ClusterCommand::Token { nodes } => login::join_token(&cluster, nodes, out).await,
                ClusterCommand::RenewAuthority => login::renew_authority(&cluster, out).await,
                ClusterCommand::Finalize => operator::finalize(&cluster, out).await,
                ClusterCommand::Secure { yes } => access::secure(&cluster, yes, out).await,
            },
            Command::Keyspace(command) => keyspace::run(&cluster, command, out).await,
            Command::Login(args) => login::log_in(&cluster, args, &client.security, out).await,
            Command::Logout { .. } => login::log_out(&cluster, out).await,
            Command::Whoami => access::who_am_i(&cluster, out).await,
            Command::User(command) => access::user(&cluster, command, out).await,
            Command::Role(command) => access::role(&cluster, command, out).await,
            Command::Token(command) => access::token(&cluster, command, out).await,
            Command::Raft(command) => match command {
                RaftCommand::Status { group } => groups::status(&cluster, group, out).await,
                RaftCommand::Recover { yes } => groups::recovery::recover(&cluster, yes, out).await,
            },
            Command::Leader(LeaderCommand::Transfer { group, node }) => {
                groups::transfer(&cluster, group, node, out).await
            }
            Command::Top { count } => status::top(&cluster, count, out).await,
            Command::Status { verbose } => status::status(&cluster, verbose, out).await,
            // They ask no cluster in this way.
            Command::Serve(_)
            | Command::Dev(_)
            | Command::Engine(_)
            | Command::Bench(_)
            | Command::Completions { .. } => Ok(()),
        };
        done?;
        cluster.refresh_authorities().await;
        Ok(())
    })
}

fn completions(shell: clap_complete::Shell) -> Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "coterie", &mut script);
    output::write(&script)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_well_formed() {
        Cli::command().debug_assert();
    }

    const ACCEPTED: [&str; 83] = [
        "put k v",
        "put k -",
        "put k --w 2 --sloppy",
        "put k -5 --sloppy=false",
        "get k --level one --output json",
        "get k -r 2 --raw --node a:1,b:2 --node c:3",
        "--node a:1 delete k --timeout 500ms",
        "put k -- -ks",
        "update-set k --add=-x --remove -1 -k tags",
        "cas k --expect-value=-x -k orders -- -y",
        "ring k",
        "ring k -k orders",
        "status",
        "repair",
        "repair --partition 17 -k orders",
        "--node a:1 node drain",
        "node resume n2",
        "backup create /backups -k orders -k carts --incremental --name before-upgrade",
        "backup list s3://bucket/prefix",
        "backup verify /backups --offline --backup-key-file key",
        "backup delete /backups 20261223t005403z",
        "backup schedule",
        "backup schedule /backups --every 1d --keep 7 --full-every 7",
        "backup schedule /backups --drop",
        "restore /backups -k orders --into orders-2",
        "restore /backups --users",
        "export -k orders --prefix user:",
        "import -k orders",
        "cluster plan --join n4 --leave n1 --replace n2=n5",
        "cluster join n4 n5 --wait",
        "cluster leave n4",
        "cluster replace n4 n5",
        "cluster remove n4 --force",
        "cluster transfers --watch",
        "cluster transfers --watch --for n4,n5 --for n6",
        "put -k orders k v",
        "get k --keyspace orders --consistency lease",
        "get k -k orders --consistency stale --max-staleness 500ms",
        "del k -k orders",
        "increment k -k hits",
        "incr k -5 -k hits --w 2",
        "update-set k --add a --add b -k tags",
        "update-set k -a a -r b --context 01 -k tags",
        "append k v -k orders",
        "cas k --expect-absent v -k orders",
        "watch orders",
        "watch orders k --output json",
        "watch orders --prefix user: --json",
        "watch orders --from 01ab",
        "lock deploy -k orders --ttl 10s --wait 0s -- make -j deploy",
        "cluster members",
        "cluster finalize",
        "cluster token --nodes 5",
        "cluster renew-authority",
        "--as-node data token create admin --login",
        "keyspace create orders --mode strong -n 3",
        "keyspace alter cache -r 1 -w 1",
        "keyspace list --output json",
        "keyspace describe orders",
        "keyspace drop orders --yes",
        "raft status",
        "raft status system",
        "raft status 17",
        "raft recover --yes",
        "leader transfer 17 node-2",
        "login a:1 --code coterie_1 --ca-fingerprint \
         ab12ab12ab12ab12ab12ab12ab12ab12ab12ab12ab12ab12ab12ab12ab12ab12",
        "logout",
        "whoami --token-file token",
        "cluster secure --yes",
        "user create alice --role reader --role writer",
        "user grant alice reader writer",
        "role grant support read,write -k orders --prefix user:",
        "role revoke support observe",
        "token create alice --expires 90d",
        "token create alice --login",
        "token list alice",
        "token rotate 12ab",
        "--node a:1 node deny user alice",
        "node allow token 12ab",
        "completions bash",
        "dev --nodes 5 -- --vnodes 64",
        "bench --op mixed --read-ratio 0.9 --duration 5s",
        "serve --seeds a:1,b:2 --vnodes 64 --sloppy",
    ];

    fn parse_line(line: &str) -> Result<Cli, clap::Error> {
        parse(std::iter::once("coterie").chain(line.split(' ')))
    }

    #[test]
    fn command_lines_are_accepted_or_refused() {
        for line in ACCEPTED {
            parse_line(line).unwrap_or_else(|error| panic!("{line}: {error}"));
        }
        let refused = [
            "put",
            "get k --level two",
            "get k -r 0",
            "status --timeout 0s",
            "dev x",
            "get k --consistency stale",
            "get k --max-staleness 1s",
            "cas k v",
            "increment k x",
            "update-set k",
            "keyspace create k --mode weak",
            "watch",
            "watch orders k --prefix k",
            "lock deploy",
            "lock deploy make",
            "raft status x",
            "leader transfer 1",
            "cluster transfers --for n4",
            "ring -k orders",
            "user grant alice",
            "role grant support reed",
            "role grant support read --prefix user:",
            "token create alice --expires 0s",
            "node deny role reader",
            "backup verify /backups --backup-key-file key",
            "restore /backups --users -k orders",
        ];
        for line in refused {
            assert!(parse_line(line).is_err(), "{line} was accepted");
        }
        // Each ends with an empty word.
        let widened = [
            "role grant support admin --keyspace ",
            "role revoke support read -k ",
            "role grant support read -k orders --prefix ",
            "repair --keyspace ",
            "restore /backups --into ",
            "restore /backups --name ",
            "backup create /backups -k ",
            "scan -k orders --prefix ",
            "watch orders --prefix ",
            "put k v -k ",
            "token drop ",
        ];
        for line in widened {
            let error = parse_line(line).expect_err(line).to_string();
            assert!(error.contains("is empty"), "{line}: {error}");
        }
    }

    #[test]
    fn what_looks_like_an_option_is_never_a_value() {
        let put = format!("{:?}", parse_line("put k -ks").expect("an option").command);
        assert!(put.contains("value: None") && put.contains("name: \"s\""), "{put}");
        for line in [
            "put k --keyspce=s",
            "put k -x",
            "append k --keyspce=s",
            "append k -x",
            "cas k --expect-absent -x",
            "cas k --expect-value -ks v",
            "update-set k --add -ks",
            "update-set k --add x --remove --keyspce=s",
            "increment k -x",
        ] {
            assert!(parse_line(line).is_err(), "{line} was accepted");
        }
    }

    #[test]
    fn options_that_a_command_has_no_use_for_are_refused() {
        for (line, told) in [
            ("dev --node 5", "takes no --node; --nodes says"),
            ("--node 5 dev", "takes no --node; --nodes says"),
            ("dev --timeout 5s", "takes no --timeout"),
            ("dev --ca ca.pem", "takes no --ca; --tls-ca"),
            ("serve --node a", "takes no --node; --name is"),
            ("serve --output json", "takes no --output"),
            ("serve --ca ca.pem", "takes no --ca; --tls-ca"),
            ("completions bash --timeout 1s", "takes no --timeout"),
        ] {
            let error = parse_line(line).err().map(|error| error.to_string());
            assert!(error.as_ref().is_some_and(|error| error.contains(told)), "{line}: {error:?}");
        }
    }

    #[test]
    fn nodes_may_be_repeated_or_separated_by_commas() {
        let line = "coterie status --node a:1,b:2 --node c:3";
        let cli = Cli::try_parse_from(line.split(' ')).expect("parses");
        assert_eq!(cli.client.nodes, ["a:1", "b:2", "c:3"]);
    }
}
