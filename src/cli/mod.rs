//! The command-line interface. `serve` and `dev` run nodes; most other commands are clients of a
//! cluster.
//!
//! Commands write their result to stdout. Each error or note is written to stderr as one line.
//! `coterie --help` lists the exit codes.

mod access;
mod backup;
pub mod bench;
mod bulk;
mod config_file;
mod confirmation;
mod connection;
mod credentials;
mod data;
mod delete_range;
mod dev;
mod duration_arg;
mod each_node;
mod elements;
mod environment;
mod events;
mod export;
mod failure;
mod field_args;
mod groups;
mod help;
mod import;
mod inspect;
mod key_arg;
mod keyboard;
mod keyspace;
mod locality;
mod lock;
mod logging;
mod login;
mod man;
mod membership;
mod operator;
mod output;
mod range_args;
#[cfg(test)]
mod reference;
mod repair;
mod replication_args;
mod restart;
mod row_format;
mod runtime;
mod scan;
mod serve;
mod settings;
mod signal;
mod status;
mod stopping;
mod suggestions;
mod transact;
mod trash;
mod watch;
mod write_batch;

use std::ffi::{OsStr, OsString};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, CommandFactory, FromArgMatches, Parser, Subcommand};
use coterie_client::low_level::validate_address;

use crate::cli::connection::{ClusterEndpoints, SecurityArgs};
use crate::cli::duration_arg::positive_duration;
use crate::cli::failure::Result;
use crate::cli::groups::view::parse_group;
#[doc(hidden)]
pub use crate::cli::import::decoder::decode_import_file;
use crate::cli::output::OutputFormat;
use crate::cli::runtime::build_current_thread_runtime;

/// The output of `--version`, after the name.
const VERSION: &str =
    concat!(env!("CARGO_PKG_VERSION"), " (commit ", env!("COTERIE_BUILD_COMMIT"), ")");

/// The parsed command line.
#[derive(Debug, Parser)]
#[command(name = "coterie", version = VERSION, about, after_help = failure::EXIT_CODES)]
#[command(propagate_version = true)]
struct Cli {
    #[command(flatten)]
    client: ClientArgs,
    #[command(subcommand)]
    command: Command,
}

/// Global options for connecting to a cluster and formatting output.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Client options")]
struct ClientArgs {
    /// Connect to these nodes. If one is unreachable or not serving, the next is tried. Without
    /// this flag, the other nodes of a saved login are tried too.
    #[arg(
        id = "client-nodes",
        long = "node",
        global = true,
        env = "COTERIE_NODE",
        value_name = "HOST:PORT,..."
    )]
    #[arg(value_delimiter = ',', default_value = "127.0.0.1:7400")]
    nodes: Vec<String>,
    /// Whether the command line names the nodes, so that no others may be contacted.
    #[arg(skip)]
    has_explicit_nodes: bool,
    #[command(flatten)]
    locality: locality::LocalityArgs,
    #[command(flatten)]
    security: SecurityArgs,
    /// Request timeout, such as 500ms [default: the node's timeout, or 5s if the node is
    /// unresponsive].
    #[arg(long, global = true, value_name = "DURATION", value_parser = positive_duration)]
    timeout: Option<Duration>,
    /// Output format.
    #[arg(short, long, global = true, value_enum, default_value_t)]
    output: OutputFormat,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a node. Nodes with the same --seeds discover each other and form one cluster.
    Serve(serve::ServeArgs),
    /// Run a local development cluster, with one process per node.
    Dev(dev::DevArgs),
    #[command(flatten)]
    Data(data::DataCommand),
    /// Apply several operations atomically. Requires a strong keyspace.
    Transact(transact::TransactArgs),
    /// Write several keys with the same hash tag atomically, in any keyspace.
    WriteBatch(write_batch::WriteBatchArgs),
    /// List or count a range of keys, in key order.
    Scan(scan::ScanArgs),
    /// Print the elements of a hash, list, set, sorted set or stream, one per line.
    Elements(elements::ElementsArgs),
    /// Delete a range of keys.
    DeleteRange(delete_range::DeleteRangeArgs),
    /// Stream the changes to a keyspace, one per line.
    Watch(watch::WatchArgs),
    /// Run a command while holding a lock in a strong keyspace, and exit with its exit code.
    Lock(lock::LockArgs),
    /// Show cluster health, nodes, keyspaces and running tasks.
    Status {
        /// Also show the contacted node's details: IDs, addresses, hot keys and background work.
        #[arg(short, long)]
        verbose: bool,
    },
    /// Show the live load of each node and keyspace. Press q to quit.
    Top {
        /// Exit after this many updates. The display updates every two seconds.
        #[arg(short = 'n', long, value_name = "COUNT")]
        #[arg(value_parser = clap::value_parser!(u64).range(1..))]
        count: Option<u64>,
    },
    /// Show recent events: node failures, ring changes, keyspace changes and backups.
    Events(events::EventsArgs),
    /// Compare the version, size and age of a key across its replicas, or show its owners.
    Inspect(inspect::InspectArgs),
    /// Show or change the settings of running nodes.
    Config(settings::ConfigArgs),
    /// Compare and repair the replicas on all nodes now, and wait for the result.
    Repair(repair::RepairArgs),
    /// Check whether a node can be stopped, drain or resume it, or edit its deny list.
    #[command(subcommand)]
    Node(NodeCommand),
    /// Create, list, verify, delete and schedule backups.
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// Restore keyspaces from a backup. By default, the keyspaces must not exist yet.
    Restore(backup::RestoreArgs),
    /// Export a keyspace to stdout as JSON Lines or CSV.
    Export(scan::ExportArgs),
    /// Import CSV, JSON, DynamoDB files or the output of `export` into an existing keyspace.
    Import(import::ImportArgs),
    /// Manage cluster membership, upgrades and security.
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Manage keyspaces.
    #[command(subcommand)]
    Keyspace(keyspace::KeyspaceCommand),
    /// Inspect Raft groups, transfer their leadership, or recover them.
    #[command(subcommand)]
    Raft(RaftCommand),
    /// Log in with a login code, and save the token for later commands.
    Login(login::LoginArgs),
    /// Revoke the saved token and remove the login.
    Logout {
        /// The node to log out from. Overrides --node.
        #[arg(value_name = "HOST:PORT")]
        node: Option<String>,
    },
    /// Show the current user and their roles.
    Whoami,
    /// Manage users.
    #[command(subcommand)]
    User(access::UserCommand),
    /// Manage roles and their permissions.
    #[command(subcommand)]
    Role(access::RoleCommand),
    /// Manage user tokens and join tokens.
    #[command(subcommand)]
    Token(access::TokenCommand),
    /// Benchmark a cluster's throughput and latency.
    Bench(bench::args::BenchArgs),
    /// Generate a shell completion script.
    Completions {
        /// The shell to generate the script for.
        shell: clap_complete::Shell,
    },
    /// Generate a manual page for each command.
    Man {
        /// Write the pages to this directory. It is created if necessary.
        directory: PathBuf,
    },
}

impl Command {
    /// Returns whether the command reads or writes keys through [`ClusterEndpoints`].
    fn accesses_keys(&self) -> bool {
        matches!(
            self,
            Command::Data(_)
                | Command::Transact(_)
                | Command::WriteBatch(_)
                | Command::Scan(_)
                | Command::Elements(_)
                | Command::DeleteRange(_)
                | Command::Watch(_)
                | Command::Lock(_)
                | Command::Export(_)
                | Command::Import(_)
        )
    }
}

#[derive(Debug, Subcommand)]
enum RaftCommand {
    /// Show the leader, term, log indexes and replicas of each group.
    Status {
        /// Show the groups of a keyspace, or the replicas of one group, such as `orders/3` or
        /// `system`.
        #[arg(value_parser = parse_group)]
        group: Option<String>,
    },
    /// Set the time of groups back if it is in the future, after most clocks were ahead. Versions
    /// and fencing tokens keep increasing.
    ResetTime,
    /// Force recovery of groups that have permanently lost their majority. Acknowledged writes may
    /// be lost. Shows the plan and prompts first.
    Recover {
        /// Recover only this keyspace or group, and the system group if necessary [default: all].
        #[arg(value_parser = parse_group)]
        group: Option<String>,
        /// Skip the confirmation prompt.
        #[arg(long)]
        yes: bool,
    },
    /// Transfer leadership of a Raft group. Automatic leader balancing does not undo the transfer
    /// for at least five minutes.
    TransferLeader {
        /// A group, such as `orders/3` or `system`, or a keyspace to transfer all its groups of
        /// which the node is a voter.
        #[arg(value_parser = parse_group)]
        group: String,
        /// The name or ID of the new leader. It must be a voter in the group.
        node: String,
    },
}

#[derive(Debug, Subcommand)]
enum NodeCommand {
    /// Check that a node can be stopped without making any keyspace unavailable. Exits with 4 if it
    /// cannot.
    CheckStop {
        #[command(flatten)]
        stop: stopping::StopArgs,
        /// Announce that the contacted node will be stopped whatever the result, as in a Kubernetes
        /// preStop hook. The check succeeds once all running nodes have announced a stop.
        #[arg(long, conflicts_with = "node")]
        announce: bool,
    },
    /// Move Raft leadership and clients off a node until it is resumed or restarted. Fails if the
    /// node cannot be stopped safely.
    Drain {
        #[command(flatten)]
        stop: stopping::StopArgs,
        /// Drain the node even if it cannot be stopped safely.
        #[arg(long, conflicts_with = "wait")]
        force: bool,
    },
    /// Return a drained node to service, or let a node that has reached no other member become ready.
    Resume {
        /// The node name or ID [default: the contacted node].
        node: Option<String>,
    },
    /// Block a user, token or node on all members. Takes effect immediately and works without a
    /// majority.
    Deny(access::DenyArgs),
    /// Unblock a user, token or node on all members.
    Allow(access::DenyArgs),
}

#[derive(Debug, Subcommand)]
enum ClusterCommand {
    /// List the members, their shares of the ring and their roles in the system group, as seen by
    /// the contacted node. JSON output includes the owners of each partition.
    Members,
    #[command(flatten)]
    Membership(membership::MembershipCommand),
    /// Print the CA certificates that clients should trust, in PEM format.
    Ca,
    /// Rotate the CA that signs node certificates. Clients have one week to fetch the new CA.
    RotateCa,
    /// Finalize an upgrade by switching to the newest protocol version that all nodes support.
    /// Downgrading is not possible afterward.
    Finalize,
    /// Enable authentication and permission checks on all nodes. This cannot be undone.
    Secure {
        /// Skip the confirmation prompt.
        #[arg(long)]
        yes: bool,
    },
}

/// Runs the command line and returns its exit code.
pub fn main() -> ExitCode {
    let cli = match parse_command_line(std::env::args_os()) {
        Ok(cli) => cli,
        // clap repeats invalid arguments without escaping them.
        Err(error) if error.use_stderr() => {
            error.to_string().lines().for_each(output::print_diagnostic);
            return ExitCode::from(failure::CliExitCode::Usage as u8);
        }
        Err(help) => help.exit(),
    };
    match run(cli) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            format!("error: {failure}").lines().for_each(output::print_diagnostic);
            ExitCode::from(failure.exit as u8)
        }
    }
}

/// Returns the definition of the command line, including the help layout.
#[doc(hidden)]
pub fn cli_definition() -> clap::Command {
    // The value of a variable may be a secret, even if it is not meant to be.
    let hide_value =
        |arg: Arg| if arg.get_env().is_some() { arg.hide_env_values(true) } else { arg };
    help::with_headings_and_examples(Cli::command().mut_args(hide_value))
}

/// Parses a command line.
///
/// Global options that the subcommand would ignore are rejected, because they usually indicate a
/// mistake, such as `coterie dev --node 5` for `coterie dev --nodes 5`.
fn parse_command_line<W: Into<OsString>>(
    args: impl Iterator<Item = W>,
) -> Result<Cli, clap::Error> {
    let args: Vec<OsString> = args.map(Into::into).collect();
    let mut command = help::with_short_serve_help(cli_definition());
    let matches = command.try_get_matches_from_mut(&args);
    let matches = matches.map_err(|error| environment::name_empty_variable(error, &command));
    let matches = matches.map_err(|error| suggestions::add_suggestion(error, &command, &args))?;
    if let Some(message) = find_unused_option(&command, &matches) {
        return Err(command.error(ErrorKind::ArgumentConflict, message));
    }
    if let Some(message) = environment::find_misspelt_variable(&command) {
        return Err(clap::Error::raw(ErrorKind::UnknownArgument, message + "\n"));
    }
    if let Some(message) = find_empty_argument(&matches) {
        return Err(command.error(ErrorKind::InvalidValue, message));
    }
    let mut cli = Cli::from_arg_matches(&matches)?;
    cli.client.has_explicit_nodes =
        matches.value_source("client-nodes") == Some(ValueSource::CommandLine);
    Ok(cli)
}

/// Arguments for which an empty string is rejected. If it were accepted, it would be treated as an
/// omitted argument, and the command could then apply to all keyspaces, keys or tokens.
const NON_EMPTY_ARGS: [&str; 13] = [
    "keyspace",
    "member",
    "prefix",
    "user",
    "id",
    "backup",
    "destination",
    "into",
    "start",
    "end",
    "group",
    "node",
    "expect_version",
];

/// Returns an error message if one of [`NON_EMPTY_ARGS`] was passed as an empty string, typically
/// from an unset shell variable.
fn find_empty_argument(matches: &ArgMatches) -> Option<String> {
    let (_, matches) = matches.subcommand()?;
    let is_empty = |name: &&str| {
        let mut values = matches.try_get_raw(name).ok().flatten().into_iter().flatten();
        values.any(OsStr::is_empty) && matches.value_source(name) == Some(ValueSource::CommandLine)
    };
    let Some(name) = NON_EMPTY_ARGS.into_iter().find(is_empty) else {
        return find_empty_argument(matches);
    };
    Some(format!("the {name} argument is empty; provide a value or omit the argument"))
}

/// Returns an error message if a global client option was passed to a subcommand that does not use
/// it.
fn find_unused_option(cli: &clap::Command, matches: &ArgMatches) -> Option<String> {
    let command = matches.subcommand_name()?;
    let is_unused = |arg: &&Arg| match command {
        "dev" => arg.is_global_set() && arg.get_long() != Some("output"),
        "serve" | "completions" | "man" => arg.is_global_set(),
        _ => false,
    };
    let is_explicit =
        |arg: &&Arg| matches.value_source(arg.get_id().as_str()) == Some(ValueSource::CommandLine);
    let option = cli.get_arguments().filter(is_unused).find(is_explicit)?.get_long()?;
    let suggestion = match (command, option) {
        ("dev", "node") => "; use --nodes to set the number of nodes",
        ("serve", "node") => "; use --name to name the node, or --seeds to join a cluster",
        ("serve", "client-region" | "client-zone") => "; use --region and --zone",
        ("serve", "ca" | "cert" | "cert-key") => "; use --tls-ca, --tls-cert and --tls-key",
        ("dev", "ca" | "cert" | "cert-key") => {
            "; use --tls-ca, --tls-cert and --tls-key after `--`"
        }
        _ => "",
    };
    Some(format!("`coterie {command}` does not accept --{option}{suggestion}"))
}

/// Runs the subcommand of the parsed command line.
fn run(cli: Cli) -> Result<()> {
    let Cli { mut client, command } = cli;
    output::init_format(match &command {
        Command::Scan(args) if args.json => OutputFormat::Json,
        Command::Watch(args) if args.json => OutputFormat::Json,
        _ => client.output,
    });
    if let Command::Login(login::LoginArgs { node: Some(node), .. })
    | Command::Logout { node: Some(node) } = &command
    {
        client.nodes = vec![node.clone()];
        client.has_explicit_nodes = true;
    }
    let uses_saved_login = match command {
        // These commands do not load client credentials here. `login` sets up TLS itself, `dev` may
        // have to create its certificates first, and the others are not clients.
        Command::Serve(_)
        | Command::Dev(_)
        | Command::Completions { .. }
        | Command::Man { .. }
        | Command::Token(access::TokenCommand::Generate)
        | Command::Login(_) => false,
        _ => load_credentials(&mut client, &command)?,
    };
    let result = match command {
        Command::Serve(args) => serve::run(&args),
        Command::Dev(args) => dev::run(args),
        Command::Bench(args) => run_bench(&client, args),
        Command::Completions { shell } => print_completions(shell),
        Command::Man { directory } => man::write_pages(cli_definition(), &directory),
        command => run_client_command(&client, command),
    };
    result.map_err(|error| if uses_saved_login { error.with_saved_login_hint() } else { error })
}

/// Loads the credentials of a client command, and adds the nodes of a saved login to
/// `client.nodes` as fallbacks. Returns whether the command uses a saved login.
fn load_credentials(client: &mut ClientArgs, command: &Command) -> Result<bool> {
    let security = &client.security;
    security.check_node_certificate()?;
    let mut login = login::find_saved_login(&client.nodes, security)?;
    if security.ca.is_none() && security.as_node.is_none() {
        // `logout` needs the login even if it is stale.
        if security.cert.is_none() && !matches!(command, Command::Logout { .. }) {
            login = login::check_local_login(&client.nodes[0], login)?;
        }
        // `bench` spreads its load over all listed nodes, so more nodes would change its results.
        if !client.has_explicit_nodes && !matches!(command, Command::Bench(_)) {
            let is_usable = |node: &&String| validate_address(node, login.ca.is_none()).is_ok();
            client.nodes.extend(login.nodes.iter().filter(is_usable).cloned());
        }
    }
    let uses_saved_login = !login.token.is_empty() && security.as_node.is_none();
    connection::init_security(security, login)?;
    Ok(uses_saved_login)
}

/// Runs `coterie bench` against the listed nodes, or against all nodes in the client's region.
fn run_bench(client: &ClientArgs, args: bench::args::BenchArgs) -> Result<()> {
    let cluster = build_current_thread_runtime()?.block_on(async {
        client.locality.select_nodes(ClusterEndpoints::new(&client.nodes, client.timeout)?).await
    })?;
    bench::args::run(args, &cluster.nodes, client.timeout)
}

/// Runs a client command on a single-threaded runtime.
fn run_client_command(client: &ClientArgs, command: Command) -> Result<()> {
    let cluster = ClusterEndpoints::new(&client.nodes, client.timeout)?;
    build_current_thread_runtime()?.block_on(async {
        let cluster = match command.accesses_keys() {
            true => client.locality.select_nodes(cluster).await?,
            false => cluster,
        };
        let result = match command {
            Command::Data(command) => data::run(&cluster, command).await,
            Command::Transact(args) => transact::run(&cluster, args).await,
            Command::WriteBatch(args) => write_batch::run(&cluster, args).await,
            Command::Scan(args) => scan::run_scan(&cluster, args).await,
            Command::Elements(args) => elements::run(&cluster, args).await,
            Command::DeleteRange(args) => delete_range::run(&cluster, args).await,
            Command::Watch(args) => watch::run_watch(&cluster, args).await,
            Command::Lock(args) => lock::run(&cluster, args).await,
            Command::Events(args) => events::run(&cluster, args).await,
            Command::Inspect(args) => inspect::run(&cluster, args).await,
            Command::Config(args) => settings::run(&cluster, args).await,
            Command::Repair(args) => repair::run(&cluster, args).await,
            Command::Node(command) => match command {
                NodeCommand::CheckStop { stop, announce } => {
                    stopping::check_stop(&cluster, &stop, announce).await
                }
                NodeCommand::Drain { stop, force } => stopping::drain(&cluster, &stop, force).await,
                NodeCommand::Resume { node } => stopping::resume(&cluster, node).await,
                NodeCommand::Deny(args) => access::update_deny_list(&cluster, args, false).await,
                NodeCommand::Allow(args) => access::update_deny_list(&cluster, args, true).await,
            },
            Command::Export(args) => scan::run_export(&cluster, args).await,
            Command::Import(args) => import::run_import(&cluster, args).await,
            Command::Backup(command) => backup::run(&cluster, command).await,
            Command::Restore(args) => backup::restore(&cluster, args).await,
            Command::Cluster(command) => match command {
                ClusterCommand::Members => operator::list_members(&cluster).await,
                ClusterCommand::Membership(command) => membership::run(&cluster, command).await,
                ClusterCommand::Ca => login::print_ca(&cluster).await,
                ClusterCommand::RotateCa => login::rotate_ca(&cluster).await,
                ClusterCommand::Finalize => operator::finalize_upgrade(&cluster).await,
                ClusterCommand::Secure { yes } => {
                    access::enable_authentication(&cluster, yes).await
                }
            },
            Command::Keyspace(command) => keyspace::run(&cluster, command).await,
            Command::Login(args) => login::log_in(&cluster, args, &client.security).await,
            Command::Logout { .. } => login::log_out(&cluster).await,
            Command::Whoami => access::print_current_user(&cluster).await,
            Command::User(command) => access::run_user_command(&cluster, command).await,
            Command::Role(command) => access::run_role_command(&cluster, command).await,
            Command::Token(command) => access::run_token_command(&cluster, command).await,
            Command::Raft(command) => match command {
                RaftCommand::Status { group } => {
                    groups::show_raft_status(&cluster, group.as_deref()).await
                }
                RaftCommand::ResetTime => groups::reset_time(&cluster).await,
                RaftCommand::Recover { group, yes } => {
                    groups::recovery::run_forced_recovery(&cluster, group.as_deref(), yes).await
                }
                RaftCommand::TransferLeader { group, node } => {
                    groups::transfer_leadership(&cluster, &group, &node).await
                }
            },
            Command::Top { count } => status::run_top(&cluster, count).await,
            Command::Status { verbose } => status::run_status(&cluster, verbose).await,
            // `run` handles these commands itself and never passes them to this function.
            Command::Serve(_)
            | Command::Dev(_)
            | Command::Bench(_)
            | Command::Completions { .. }
            | Command::Man { .. } => Ok(()),
        };
        result?;
        cluster.refresh_ca_certs().await;
        Ok(())
    })
}

fn print_completions(shell: clap_complete::Shell) -> Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "coterie", &mut script);
    output::write_stdout(&script)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_has_a_manual_page_with_examples() {
        let directory = tempfile::tempdir().unwrap();
        man::write_pages(cli_definition(), directory.path()).unwrap();
        let read = |name: &str| std::fs::read_to_string(directory.path().join(name)).unwrap();
        assert!(read("coterie.1").contains(".SH \"EXIT CODES\""));
        assert!(read("coterie-backup-create.1").contains("\ncoterie backup create /backups\n"));
        for command in cli_definition().get_subcommands() {
            assert!(read(&format!("coterie-{}.1", command.get_name())).contains(".SH EXAMPLES"));
        }
    }

    #[test]
    fn clap_definition_is_valid() {
        cli_definition().debug_assert();
    }

    const VALID_COMMAND_LINES: &[&str] = &[
        "put k v",
        "put k -",
        "put k --write-quorum 2 --sloppy",
        "put k -5 --sloppy=false",
        "get k --level one -o json --out file",
        "get k -r 2 --raw --node a:1,b:2 --node c:3",
        "--node a:1 delete k --timeout 500ms",
        "put k -- -ks",
        "update k --add=-x --remove-element -1 -k tags",
        "put k --expect-value=-x -k orders -- -y",
        "inspect --owners k",
        "inspect --owners k -k orders",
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
        "restore /backups --overwrite --yes --at 2027-01-05T14:30:00+01:00",
        "restore --abort -k orders",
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
        "delete k -k orders",
        "increment k -k hits",
        "increment k -5 -k hits --write-quorum 2",
        "update k --add a --add b -k tags",
        "update k --add a --remove-element b --context 01 -k tags",
        "update k --set a=1 --incr n=-1 --remove b --ttl none -k users",
        "expire k 30m --level all",
        "expire k none",
        "get k --field a --field b -k users",
        "increment k --ttl 1h -k hits",
        "put --append k v -k orders",
        "put k --expect-absent v -k orders",
        "watch -k orders",
        "watch -k orders k --output json",
        "watch -k orders --prefix user: --json",
        "watch -k orders --from 01ab",
        "lock deploy -k orders --ttl 10s --wait 0s -- make -j deploy",
        "cluster members",
        "cluster finalize",
        "token create --join --nodes 5",
        "cluster ca",
        "cluster rotate-ca",
        "--as-node data token create admin --login",
        "keyspace create orders --mode strong -n 3 --if-not-exists",
        "keyspace alter cache -r 1 -w 1",
        "keyspace list --output json",
        "keyspace list orders",
        "keyspace drop orders --yes",
        "keyspace drop orders~17 --purge",
        "keyspace undrop orders --as old --replace --force",
        "keyspace alter orders --read-only=false",
        "raft status",
        "raft status system",
        "raft status orders",
        "raft status orders/17",
        "raft recover orders",
        "raft recover --yes",
        "raft reset-time",
        "raft transfer-leader orders/17 node-2",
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
        "dev --nodes 5 -- --partitions 64",
        "bench --op mixed --read-ratio 0.9 --duration 5s",
        "serve --seeds a:1,b:2 --partitions 64 --sloppy",
    ];

    fn parse_space_separated_args(line: &str) -> Result<Cli, clap::Error> {
        parse_command_line(std::iter::once("coterie").chain(line.split(' ')))
    }

    #[test]
    fn valid_command_lines_parse_and_invalid_ones_are_rejected() {
        for line in VALID_COMMAND_LINES {
            parse_space_separated_args(line).unwrap_or_else(|error| panic!("{line}: {error}"));
        }
        let rejected = [
            "put",
            "get k --level two",
            "keyspace create k --replicas eu",
            "keyspace alter k --shards 4 --read-only",
            "keyspace list k --trash",
            "keyspace create k --replicas eu=3 -n 3",
            "keyspace alter k --read-level local_quorum -r 1",
            "get k -r 0",
            "status --timeout 0s",
            "dev x",
            "get k --consistency stale",
            "get k --max-staleness 1s",
            "token create",
            "increment k x",
            "update k",
            "expire k",
            "expire k 0s",
            "put k v --ttl never",
            "keyspace create k --mode weak",
            "watch",
            "watch orders",
            "get k -o file",
            "watch -k orders k --prefix k",
            "lock deploy",
            "lock deploy make",
            "raft status 17",
            "raft status orders/x",
            "raft transfer-leader orders/1",
            "cluster transfers --for n4",
            "inspect --owners -k orders",
            "user grant alice",
            "role grant support reed",
            "role grant support read --prefix user:",
            "token create alice --expires 0s",
            "node deny role reader",
            "backup verify /backups --backup-key-file key",
            "restore /backups --users -k orders",
            "restore /backups --users --replace",
            "restore /backups --replace --missing",
            "restore /backups --at 20m --name a",
            "restore /backups --at 2027-01-05T14:30:00",
        ];
        for line in rejected {
            assert!(parse_space_separated_args(line).is_err(), "{line} was accepted");
        }
        // Each of these command lines ends in a space, so splitting on spaces makes its last
        // argument an empty string.
        let empty_arguments = [
            "role grant support admin --keyspace ",
            "role revoke support read -k ",
            "role grant support read -k orders --prefix ",
            "repair --keyspace ",
            "restore /backups --into ",
            "restore /backups --name ",
            "backup create /backups -k ",
            "scan -k orders --prefix ",
            "watch -k orders --prefix ",
            "put k v -k ",
            "token drop ",
            "delete-range --start log/ --end ",
            "delete-range --prefix log/ --start ",
            "delete k --expect-version ",
            "node check-stop ",
        ];
        for line in empty_arguments {
            let error = parse_space_separated_args(line).expect_err(line).to_string();
            assert!(error.contains("is empty"), "{line}: {error}");
        }
    }

    #[test]
    fn unknown_flag_is_not_parsed_as_value() {
        let put =
            format!("{:?}", parse_space_separated_args("put k -ks").expect("an option").command);
        assert!(put.contains("value: None") && put.contains("name: \"s\""), "{put}");
        for line in [
            "put k --keyspce=s",
            "put k -x",
            "put --append k --keyspce=s",
            "put --append k -x",
            "put k --expect-absent -x",
            "put k --expect-value -ks v",
            "update k --add -ks",
            "update k --add x --remove-element --keyspce=s",
            "increment k -x",
        ] {
            assert!(parse_space_separated_args(line).is_err(), "{line} was accepted");
        }
    }

    #[test]
    fn unused_global_options_are_rejected() {
        for (line, expected) in [
            ("dev --node 5", "does not accept --node; use --nodes"),
            ("--node 5 dev", "does not accept --node; use --nodes"),
            ("dev --timeout 5s", "does not accept --timeout"),
            ("dev --ca ca.pem", "does not accept --ca; use --tls-ca"),
            ("serve --node a", "does not accept --node; use --name"),
            ("serve --output json", "does not accept --output"),
            ("serve --ca ca.pem", "does not accept --ca; use --tls-ca"),
            ("completions bash --timeout 1s", "does not accept --timeout"),
        ] {
            let error = parse_space_separated_args(line).err().map(|error| error.to_string());
            assert!(
                error.as_ref().is_some_and(|error| error.contains(expected)),
                "{line}: {error:?}"
            );
        }
    }

    #[test]
    fn node_flag_accepts_repeated_and_comma_separated_values() {
        let line = "coterie status --node a:1,b:2 --node c:3";
        let cli = Cli::try_parse_from(line.split(' ')).expect("parses");
        assert_eq!(cli.client.nodes, ["a:1", "b:2", "c:3"]);
    }
}
