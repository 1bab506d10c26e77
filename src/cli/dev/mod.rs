//! `coterie dev`: runs a local cluster for development, with one process per node.
//!
//! Each node is this executable running `coterie serve`, so it behaves as it would in production.
//! The nodes exit with this command: it sends them SIGTERM on shutdown, and on Linux the kernel
//! signals them if this process is killed.

mod layout;
mod process;
mod quorums;

use std::path::PathBuf;
use std::time::Duration;

use coterie_core::cluster::system::member_validation::{
    is_valid_region_name, region_name_requirement,
};
use coterie_core::cluster::system::replication::ReplicationOptions;
use coterie_core::text::shell_word;
use coterie_net::tls::key_dir::{KeyDir, write_secret};
use coterie_node::config::load::LoadedConfig;
use coterie_node::config::memory::memory_per_node;
use coterie_node::config::units::{format_duration, format_size};
use coterie_node::config::{Config, Trigger, replication, threads_per_node};
use coterie_proto::v1;
use futures_util::future::{join_all, try_join};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::cli::connection::{ClusterEndpoints, SecurityArgs, format_file_flags, init_security};
use crate::cli::credentials::SavedLogin;
use crate::cli::dev::layout::{DevLayout, NodeLayout, PreviousCluster, remove_dir_if_exists};
use crate::cli::dev::process::{NodeProcess, PER_NODE_ENV_VARS, serve_command_arguments};
use crate::cli::duration_arg::positive_duration;
use crate::cli::failure::{ActionContext, Failure, Result};
use crate::cli::keyspace::{describe_guarantee, format_keyspace_summary};
use crate::cli::output::{self, columns, json_array};
use crate::cli::replication_args::ReplicationArgs;
use crate::cli::runtime::build_current_thread_runtime;
use crate::cli::serve::ServeArgs;
use crate::cli::signal::StopSignals;

/// How long to wait at startup for every node to be ready and to report all other nodes as up.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// The multiple of `--latency` that is added to the startup timeout. It leaves enough time for a
/// high latency, or for a cluster that is configured with more than [`PARTITIONS_WITH_LATENCY`].
const STARTUP_LATENCY_FACTOR: u32 = 6000;
/// The default number of partitions with `--latency`.
///
/// A new cluster is ready once its partitions have moved from the bootstrap node to their owners.
/// Even an empty partition takes round trips between regions to move. This many partitions fit in
/// one batch of moves, and do not reduce the default shard count of strong keyspaces.
const PARTITIONS_WITH_LATENCY: u32 = 32;
/// How often to check whether the node processes are ready or have exited, and to read their new
/// log lines.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The default number of nodes in the cluster, or in each region.
const DEFAULT_NODES: u16 = 3;
/// The maximum number of nodes.
const MAX_NODES: u16 = 32;

#[derive(Debug, clap::Args)]
pub(crate) struct DevArgs {
    /// Number of nodes to start. Defaults to 3 per region, or to the size of a resumed cluster.
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=i64::from(MAX_NODES)))]
    nodes: Option<u16>,
    #[command(flatten)]
    replication: ReplicationArgs,
    /// Spread the nodes over these regions, such as `eu,us,ap`. A resumed cluster keeps its regions.
    #[arg(long, value_name = "REGION,...", value_delimiter = ',', value_parser = parse_region)]
    regions: Vec<String>,
    /// Delay messages between regions by this long in each direction, such as `40ms`.
    #[arg(long, value_name = "DURATION", requires = "regions", value_parser = positive_duration)]
    latency: Option<Duration>,
    /// Store data and logs in this directory. An existing cluster there is resumed.
    #[arg(long, value_name = "DIR", default_value = "coterie-dev")]
    data_dir: PathBuf,
    /// Client port of the first node. Each further node's client port is 10 higher, and a node's
    /// peer port is its client port plus 1.
    #[arg(long, value_name = "PORT", default_value_t = 7400)]
    #[arg(value_parser = clap::value_parser!(u16).range(1024..=65000))]
    base_port: u16,
    /// Delete the data of a previous run before starting.
    #[arg(long)]
    fresh: bool,
    /// Use a temporary directory and delete it on exit.
    #[arg(long, conflicts_with_all = ["data_dir", "fresh"])]
    ephemeral: bool,
    /// Bootstrap a secure cluster, with TLS and authentication. An existing cluster keeps its mode.
    #[arg(long)]
    secure: bool,
    /// Print the logs of all nodes.
    #[arg(short, long)]
    verbose: bool,
    /// Extra arguments for each `coterie serve`, after `--`.
    #[arg(last = true, value_name = "SERVE_ARGS")]
    serve_args: Vec<String>,
}

impl DevArgs {
    fn node_count(&self) -> u16 {
        let regions = u16::try_from(self.regions.len()).unwrap_or(u16::MAX);
        self.nodes.unwrap_or(DEFAULT_NODES.saturating_mul(regions.max(1)).min(MAX_NODES))
    }

    /// Completes the arguments with the size and the regions of the cluster that they resume.
    fn resuming(mut self) -> Result<DevArgs> {
        if !self.fresh
            && !self.ephemeral
            && let Some(previous) = PreviousCluster::find(&self.data_dir)?
            && (self.regions.is_empty() || self.regions == previous.regions)
        {
            self.nodes.get_or_insert(previous.nodes.clamp(1, MAX_NODES));
            self.regions = previous.regions;
        }
        Ok(self)
    }

    /// Returns the arguments that all nodes get.
    fn shared_serve_args(&self) -> Vec<String> {
        let latency = self.latency.map(format_duration);
        let latency = latency.map(|latency| format!("--simulated-region-latency={latency}"));
        let replication = replication::to_flags(self.replication.into());
        latency.into_iter().chain(replication).chain(self.serve_args.iter().cloned()).collect()
    }
}

fn parse_region(name: &str) -> std::result::Result<String, String> {
    match !name.is_empty() && is_valid_region_name(name) {
        true => Ok(name.to_owned()),
        false => Err(region_name_requirement()),
    }
}

pub(crate) fn run(args: DevArgs) -> Result<()> {
    let args = args.resuming()?;
    // Spawn the nodes from the main thread. On Linux, a node receives its parent-death signal as
    // soon as the spawning thread exits. That thread must therefore live as long as this process.
    let runtime = build_current_thread_runtime()?;
    let directory = match args.ephemeral {
        true => std::env::temp_dir().join(format!("coterie-dev-{}", std::process::id())),
        false => args.data_dir.clone(),
    };
    let layout = DevLayout::new(directory, args.node_count(), args.base_port)?;
    let layout = layout.with_regions(&args.regions)?;
    // Load the first node's configuration here, so that invalid arguments fail before any node
    // starts.
    let bootstrap_args = serve_command_arguments(&layout.nodes[0], None, &args.shared_serve_args());
    let loaded = ServeArgs::parse_from(&bootstrap_args, &PER_NODE_ENV_VARS).load_config()?;
    let result = runtime.block_on(run_cluster(&args, &loaded, &layout));
    if args.ephemeral {
        remove_dir_if_exists(&layout.directory)?;
    }
    result
}

async fn run_cluster(args: &DevArgs, loaded: &LoadedConfig, layout: &DevLayout) -> Result<()> {
    let mut signals = StopSignals::new()?;
    layout.check_ports_are_free()?;
    if args.fresh {
        layout.delete_node_dirs()?;
    }
    layout.create_node_dirs()?;
    layout.store_regions(&args.regions)?;
    let credentials = admin_credentials(args, layout, &loaded.config)?;
    let replication = loaded.config.replication;
    let mut cluster = LocalCluster { nodes: Vec::new(), args, replication, credentials };
    let serve_args = prepend_default_flags(&args.shared_serve_args(), args.node_count(), loaded);
    let result = tokio::select! { biased;
        _ = signals.recv() => {
            print_progress("\nstopping (press Ctrl-C again to force)");
            Ok(())
        }
        result = cluster.supervise(layout, &serve_args) => result,
    };
    // Stop the nodes gracefully. If a second stop signal arrives, stop waiting: the node processes
    // are then killed when `cluster` is dropped.
    tokio::select! { biased;
        _ = signals.recv() => {}
        _ = join_all(cluster.nodes.iter_mut().map(NodeProcess::stop)) => {}
    }
    result
}

/// Creates a join token for the nodes that have no certificate yet, if there are any.
async fn write_join_token(cluster: &ClusterEndpoints, layout: &DevLayout) -> Result<()> {
    let is_new = |node: &&NodeLayout| KeyDir::new(&node.data_dir()).tls_options().is_none();
    let nodes = layout.nodes.iter().filter(is_new).count() as u32;
    if nodes == 0 {
        return Ok(());
    }
    // The request fails until the system group has a leader.
    loop {
        if let Ok(created) =
            cluster.call(v1::CreateJoinTokenRequest { node_count: nodes, ttl_ms: None }).await
        {
            let written = write_secret(&layout.join_token_file(), &created.token);
            return written.or_cannot("write the join token");
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the options that authenticate with a node's certificate, which grants full access.
/// Returns `None` if the cluster uses plaintext.
fn admin_credentials(
    args: &DevArgs,
    layout: &DevLayout,
    config: &Config,
) -> Result<Option<SecurityArgs>> {
    if config.tls.cert.is_some() {
        return Ok(Some(SecurityArgs::from_tls_options(&config.tls)));
    }
    let bootstrap_dir = layout.nodes[0].data_dir();
    // An existing cluster stays secure or insecure, as it was bootstrapped. `--secure` applies only
    // to a new cluster.
    let is_secure = match bootstrap_dir.exists() {
        true => KeyDir::new(&bootstrap_dir).tls_options().is_some(),
        false => args.secure,
    };
    if args.secure && !is_secure {
        let directory = layout.directory.display();
        let message =
            format!("{directory} contains an insecure cluster; add --fresh to replace it");
        return Err(Failure::invalid_usage(message));
    }
    Ok(is_secure
        .then(|| SecurityArgs::for_data_dir(&bootstrap_dir, config.encryption_key_file.as_deref())))
}

/// Prepends `--worker-threads` and `--memory` flags that give each node an equal share of the
/// machine's cores and memory, `--expected-nodes`, and `--partitions` if latency is simulated. A
/// flag is omitted if the user has already configured that setting.
fn prepend_default_flags(serve_args: &[String], nodes: u16, loaded: &LoadedConfig) -> Vec<String> {
    let threads = ("worker-threads", threads_per_node(usize::from(nodes)).to_string());
    let memory = ("memory", format_size(memory_per_node(u64::from(nodes))));
    let is_configured = |name: &str| loaded.values.iter().any(|given| given.setting.name == name);
    // With `--join manual`, the nodes are not added to the ring until an operator adds them.
    let joining = if loaded.config.join == Trigger::Auto { nodes } else { 1 };
    let expected = ("expected-nodes", joining.to_string());
    let has_latency = !loaded.config.simulated_region_latency.is_zero();
    let partitions = has_latency.then(|| ("partitions", PARTITIONS_WITH_LATENCY.to_string()));
    let defaults = [threads, memory, expected].into_iter().chain(partitions);
    let defaults = defaults.filter(|(name, _)| !is_configured(name));
    let flags = defaults.map(|(name, value)| format!("--{name}={value}"));
    flags.chain(serve_args.iter().cloned()).collect()
}

/// Prints a progress message. With JSON output it goes to stderr, to keep stdout parseable.
fn print_progress(text: &str) {
    match output::is_json() {
        false => output::write_best_effort(std::io::stdout(), format!("{text}\n").as_bytes()),
        true => text.trim_start().lines().for_each(output::print_diagnostic),
    }
}

/// The running node processes of a development cluster. Dropping this value kills those that are
/// still running.
struct LocalCluster<'a> {
    nodes: Vec<NodeProcess>,
    args: &'a DevArgs,
    /// The requested N, R and W, including those after `--` and in the environment.
    replication: ReplicationOptions,
    /// Credentials with full access to the cluster, or `None` if the cluster uses plaintext.
    credentials: Option<SecurityArgs>,
}

impl LocalCluster<'_> {
    /// Starts the nodes and reports each one that exits. Runs until all nodes have exited, and then
    /// returns an error.
    async fn supervise(&mut self, layout: &DevLayout, serve_args: &[String]) -> Result<()> {
        self.start_nodes(layout, serve_args).await?;
        while !self.nodes.is_empty() {
            sleep(POLL_INTERVAL).await;
            self.print_node_logs_if_verbose();
            for index in (0..self.nodes.len()).rev() {
                let Some(failure) = self.nodes[index].failure_if_exited() else { continue };
                let command = self.nodes.remove(index).command;
                print_progress(&format!("\n{failure}"));
                print_progress(&format!(
                    "any other nodes keep running; restart the exited node with:\n  {command}"
                ));
            }
        }
        Err(Failure::from_message(
            "all nodes have exited, so the development cluster has stopped; see the node logs \
             for the cause",
        ))
    }

    async fn start_nodes(&mut self, layout: &DevLayout, serve_args: &[String]) -> Result<()> {
        // Nodes need a join token only if the cluster uses the built-in CA, and `as_node` is set
        // only in that case.
        let uses_join_token =
            self.credentials.as_ref().is_some_and(|credentials| credentials.as_node.is_some());
        let is_new_cluster = layout.nodes.iter().all(|node| !node.data_dir().exists());
        for node_layout in &layout.nodes {
            let seed = layout.seed_address_for(node_layout);
            let mut flags = Vec::from_iter(self.args.secure.then(|| "--secure".to_owned()));
            if uses_join_token && seed.is_some() {
                flags.push(format!("--join-token-file={}", layout.join_token_file().display()));
            }
            flags.extend_from_slice(serve_args);
            self.nodes.push(NodeProcess::start(node_layout, seed, &flags, is_new_cluster)?);
        }
        print_progress(&format!("starting {} nodes ...", self.nodes.len()));
        if let Some(credentials) = self.credentials.clone() {
            // Wait for the bootstrap node to create its certificate, because the readiness check
            // authenticates with that certificate.
            while credentials.with_node_cert_files().cert.is_none()
                && self.nodes[0].failure_if_exited().is_none()
            {
                sleep(POLL_INTERVAL).await;
            }
            init_security(&credentials, SavedLogin::default())?;
        }
        let max_wait = startup_timeout(self.args.latency);
        let cluster = ClusterEndpoints::new(&[layout.nodes[0].client.to_string()], None)?;
        let admission = async {
            if uses_join_token { write_join_token(&cluster, layout).await } else { Ok(()) }
        };
        let ready = timeout(max_wait, try_join(admission, self.wait_until_ready())).await;
        ready.unwrap_or_else(|_| {
            let logs = self.nodes.iter().map(|node| node.layout.log.display().to_string());
            let wait = max_wait.as_secs();
            let logs = logs.collect::<Vec<_>>().join(", ");
            let message = "the cluster did not form within";
            Err(Failure::from_message(format!("{message} {wait} s; see the node logs: {logs}")))
        })?;
        let keyspace = quorums::apply_flags(&cluster, self.replication, max_wait).await?;
        let startup_banner = match output::is_json() {
            false => self.startup_banner(layout, &keyspace),
            true => format!("{:#}", describe_cluster_as_json(&self.nodes, layout)),
        };
        output::write_best_effort(std::io::stdout(), (startup_banner + "\n").as_bytes());
        Ok(())
    }

    /// Waits until [`NodeProcess::is_ready`] holds for every node. Fails if a node exits.
    async fn wait_until_ready(&mut self) -> Result<()> {
        let count = self.nodes.len();
        for index in 0..count {
            while !self.nodes[index].is_ready(count).await {
                self.print_node_logs_if_verbose();
                if let Some(failure) =
                    self.nodes.iter_mut().find_map(NodeProcess::failure_if_exited)
                {
                    return Err(failure);
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    fn print_node_logs_if_verbose(&mut self) {
        for node in self.nodes.iter_mut().filter(|_| self.args.verbose) {
            for line in node.read_new_log_lines() {
                print_progress(&format!("{} | {line}", node.layout.name));
            }
        }
    }

    /// Formats the startup banner: a table of nodes, the default keyspace and some example commands.
    fn startup_banner(&self, layout: &DevLayout, keyspace: &v1::Keyspace) -> String {
        let pid = |node: &NodeProcess| node.pid().map_or("-".to_owned(), |pid| pid.to_string());
        let nodes = columns!(&self.nodes, node => "NODE" (node.layout.name),
            "CLIENT ADDRESS" (node.layout.client), "PEER ADDRESS" (node.layout.peer), "PID" (pid(node)),
            "LOG" (node.layout.log.display()));
        let binary = shell_word(&binary_name(std::env::args().next()));
        let commands = match &self.credentials {
            Some(credentials) => {
                tls_example_commands(layout, &binary, credentials, self.args.secure)
            }
            None => example_commands(layout, &binary),
        };
        let summary = format_keyspace_summary(keyspace);
        let quorums = format!("Keyspace {summary}\n  {}", describe_guarantee(keyspace));
        let mut sections = vec![nodes.to_string(), quorums, commands];
        if !self.args.regions.is_empty() {
            let flags = self.credentials.iter().map(SecurityArgs::to_flags);
            let base_command = [binary].into_iter().chain(flags).collect::<Vec<_>>().join(" ");
            sections.push(region_example_commands(layout, &self.args.regions, &base_command));
        }
        sections.push(shutdown_hint(layout, self.args.ephemeral));
        format!("\n{}", sections.join("\n\n"))
    }
}

/// Lists the nodes of each region, followed by example commands that use the regions.
fn region_example_commands(layout: &DevLayout, regions: &[String], base_command: &str) -> String {
    let mut text = String::from("The regions and their client addresses:\n\n");
    let mut replicas = Vec::new();
    for region in regions {
        let addresses: Vec<String> =
            layout.nodes_in_region(region).map(|node| node.client.to_string()).collect();
        text += &format!("  {region}: {}\n", addresses.join(","));
        replicas.push(format!("{region}={}", addresses.len().min(DEFAULT_NODES.into())));
    }
    let replicas = replicas.join(",");
    let [first, last] = [0, regions.len() - 1].map(|index| layout.nodes[index].client);
    text + &format!(
        "
Replicate a keyspace to every region. Then write in one region, and read in another:

  {base_command} --node {first} keyspace create carts --replicas {replicas}
  {base_command} --node {first} put -k carts --level local_quorum ann apples
  {base_command} --node {last} get -k carts --level local_quorum ann"
    )
}

fn shutdown_hint(layout: &DevLayout, ephemeral: bool) -> String {
    let directory = layout.directory.display();
    match ephemeral {
        true => format!("Press Ctrl-C to stop the cluster and delete its data in {directory}."),
        false => format!("Press Ctrl-C to stop the cluster. Its data is kept in {directory}."),
    }
}

fn describe_cluster_as_json(nodes: &[NodeProcess], layout: &DevLayout) -> Value {
    let node = |node: &NodeProcess| {
        let NodeLayout { name, region, client, peer, log, .. } = &node.layout;
        json!({ "name": name, "region": region, "client_address": client, "peer_address": peer, "pid": node.pid(),
            "log": log.display().to_string() })
    };
    json!({ "directory": layout.directory.display().to_string(), "nodes": json_array(nodes, node) })
}

/// Returns the command name to print in the example commands: `argv0` if it is a path, and
/// `coterie` otherwise. The path is kept because a binary that was invoked that way may not be in
/// `PATH`.
fn binary_name(argv0: Option<String>) -> String {
    argv0.filter(|argv0| argv0.contains('/')).unwrap_or_else(|| String::from("coterie"))
}

/// Returns example commands for an insecure, plaintext cluster.
fn example_commands(layout: &DevLayout, binary: &str) -> String {
    let clients: Vec<String> =
        layout.nodes.iter().map(|node_layout| node_layout.client.to_string()).collect();
    let first = &clients[0];
    let last = &clients[clients.len() - 1];
    format!(
        "Try these commands in another terminal:

  grpcurl -plaintext -d '{{\"key\":\"mykey\",\"value\":\"myvalue\"}}' {first} coterie.v1.Kv/Put
  grpcurl -plaintext -d '{{\"key\":\"mykey\"}}' {last} coterie.v1.Kv/Get

  curl -X PUT http://{first}/kv/greeting -d '{{\"value\":\"hello\"}}'
  curl http://{last}/kv/greeting

  {binary} --node {first} status
  {binary} --node {first} inspect mykey
  {binary} --node {all} bench --duration 5s

In a browser: http://{first}/ui",
        all = clients.join(",")
    )
}

/// Returns example commands for a TLS cluster, authenticated with a node's certificate.
fn tls_example_commands(
    layout: &DevLayout,
    binary: &str,
    credentials: &SecurityArgs,
    secure: bool,
) -> String {
    let [first, last] = [0, layout.nodes.len() - 1].map(|index| layout.nodes[index].client);
    let SecurityArgs { ca, cert, cert_key, .. } = credentials.with_node_cert_files();
    let curl = format_file_flags(&[("--cacert", &ca), ("--cert", &cert), ("--key", &cert_key)]);
    let base_command = format!("{binary} {}", credentials.to_flags());
    let mut commands = format!(
        "Try these commands in another terminal. They authenticate with a node's certificate:

  {base_command} --node {first} put greeting hello
  {base_command} --node {last} get greeting"
    );
    // Other programs cannot use a private key that is encrypted at rest.
    if credentials.as_node_key.is_none() {
        commands += &format!("\n  curl {curl} https://{last}/kv/greeting");
    }
    if secure || credentials.as_node.is_some() {
        commands += &format!(
            "

To log in as the admin user, run this command and then the one that it prints:

  {base_command} --node {first} token create admin --login"
        );
    }
    commands
}

/// Returns how long to wait for the cluster to form, given the `latency` between its regions.
fn startup_timeout(latency: Option<Duration>) -> Duration {
    let network_delay = latency.unwrap_or_default().saturating_mul(STARTUP_LATENCY_FACTOR);
    STARTUP_TIMEOUT.saturating_add(network_delay)
}

#[cfg(test)]
mod tests {
    use coterie_net::tls::TlsOptions;

    use super::*;

    #[test]
    fn cores_and_memory_are_divided_among_nodes_unless_configured() {
        let resolve = |given: &[&str]| {
            let given: Vec<String> = given.iter().map(|arg| arg.to_string()).collect();
            let line = [&["serve".to_owned()], &given[..]].concat();
            prepend_default_flags(
                &given,
                u16::MAX,
                &ServeArgs::parse_from(&line, &[]).load_config().expect("loads"),
            )
        };
        assert_eq!(
            resolve(&["--partitions=8"]),
            ["--worker-threads=1", "--memory=256MiB", "--expected-nodes=65535", "--partitions=8"]
        );
        let all = ["--worker-threads=7", "--memory=1GiB", "--expected-nodes=2"];
        assert_eq!(resolve(&all), all);
        assert_eq!(threads_per_node(usize::MAX), 1);
    }

    #[test]
    fn latency_reduces_the_partition_count_unless_configured() {
        let is_reduced = |line: &[&str]| {
            let line: Vec<String> = line.iter().map(|arg| arg.to_string()).collect();
            let loaded = ServeArgs::parse_from(&line, &[]).load_config().expect("loads");
            prepend_default_flags(&[], 9, &loaded).iter().any(|flag| flag == "--partitions=32")
        };
        let latency = "--simulated-region-latency=40ms";
        assert!(is_reduced(&["serve", latency]));
        assert!(!is_reduced(&["serve", latency, "--partitions=256"]));
        assert!(!is_reduced(&["serve"]));
    }

    #[test]
    fn example_commands_use_the_node_addresses() {
        let layout = DevLayout::new("d".into(), 3, 7400).expect("fits");
        let text = example_commands(&layout, "target/debug/coterie");
        assert!(text.contains("-d '{\"key\":\"mykey\",\"value\":\"myvalue\"}' 127.0.0.1:7400"));
        assert!(text.contains("http://127.0.0.1:7420/kv/greeting"));
        assert!(text.contains("--node 127.0.0.1:7400,127.0.0.1:7410,127.0.0.1:7420 bench"));
        assert!(text.contains("  target/debug/coterie --node 127.0.0.1:7400 status"), "{text}");
        assert!(shutdown_hint(&layout, false).ends_with("data is kept in d."));
        assert!(shutdown_hint(&layout, true).ends_with("delete its data in d."));
    }

    #[test]
    fn region_examples_request_no_more_replicas_than_a_region_has_nodes() {
        let regions = ["eu", "us"].map(String::from);
        let layout = DevLayout::new("d".into(), 5, 7400).expect("fits");
        let layout = layout.with_regions(&regions).expect("enough nodes");
        let text = region_example_commands(&layout, &regions, "coterie");
        assert!(text.contains("  us: 127.0.0.1:7410,127.0.0.1:7430\n"), "{text}");
        assert!(text.contains("--replicas eu=3,us=2\n"), "{text}");
        assert!(text.contains("coterie --node 127.0.0.1:7410 get"), "{text}");
    }

    #[test]
    fn tls_examples_include_certificate_files() {
        let layout = DevLayout::new("d".into(), 2, 7400).expect("fits");
        let [ca, cert, key] = ["/ca.pem", "/n.pem", "/n.key"].map(|file| Some(file.into()));
        let credentials =
            SecurityArgs::from_tls_options(&TlsOptions { ca, cert, key, ..Default::default() });
        let text = tls_example_commands(&layout, "coterie", &credentials, true);
        let base_command =
            "coterie --ca /ca.pem --cert /n.pem --cert-key /n.key --node 127.0.0.1:7400";
        assert!(text.contains(&format!("{base_command} put greeting hello")), "{text}");
        assert!(text.ends_with(&format!("{base_command} token create admin --login")), "{text}");
        let curl = "curl --cacert /ca.pem --cert /n.pem --key /n.key https://127.0.0.1:7410/";
        assert!(text.contains(curl), "{text}");
    }

    #[test]
    fn binary_name_keeps_the_path_it_was_invoked_with() {
        assert_eq!(binary_name(Some("./coterie".to_owned())), "./coterie");
        assert_eq!(binary_name(Some("coterie".to_owned())), "coterie");
    }

    #[test]
    fn resumed_cluster_keeps_its_size_and_regions() {
        #[derive(clap::Parser)]
        struct Command {
            #[command(flatten)]
            args: DevArgs,
        }
        let directory = tempfile::tempdir().expect("a directory");
        let resume = |flags: &[&str]| {
            let data_dir = format!("--data-dir={}", directory.path().display());
            let line = [&["dev", data_dir.as_str()][..], flags].concat();
            let args = <Command as clap::Parser>::parse_from(line).args.resuming().expect("read");
            format!("{} {}", args.node_count(), args.regions.join(","))
        };
        assert_eq!(resume(&[]), "3 ");
        let layout = DevLayout::new(directory.path().to_owned(), 4, 7400).expect("fits");
        layout.create_node_dirs().expect("created");
        layout.store_regions(&["eu", "us"].map(String::from)).expect("stored");
        assert_eq!(resume(&[]), "4 eu,us");
        assert_eq!(resume(&["--regions=eu,us"]), "4 eu,us");
        assert_eq!(resume(&["--nodes=6"]), "6 eu,us");
        assert_eq!(resume(&["--fresh"]), "3 ");
    }

    #[test]
    fn startup_timeout_grows_with_the_latency() {
        assert_eq!(startup_timeout(None), STARTUP_TIMEOUT);
        assert_eq!(startup_timeout(Some(Duration::from_millis(40))), Duration::from_secs(300));
        assert_eq!(startup_timeout(Some(Duration::MAX)), Duration::MAX);
    }
}
