//! Runs the cluster of `docker/compose.yml` and controls its containers.

use std::fs;
use std::net::SocketAddr;
use std::process::{Command, Output};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use coterie_core::cluster::access::join_token::GeneratedToken;
use coterie_core::cluster::compatibility::ProtocolVersion;
use coterie_proto::v1::OverviewRequest;
use coterie_test_support::harness::{Cluster, NodeProcess, WAIT_TIMEOUT, wait_until};
use parking_lot::{Mutex, MutexGuard};

use crate::cleanup::PROJECT_LABEL;
use crate::docker::{assert_success_and_get_stdout, run_docker, try_run_docker};
use crate::image::{BINARY_PATH, ContainerImage, USER};
use crate::quorums::{Quorums, ZONES};
use crate::tunnels::TlsTunnels;

/// Number of nodes in the Compose file.
pub(crate) const NODES: usize = ZONES.len();
/// The number of nodes with which the cluster growth test starts: one per zone.
pub(crate) const INITIAL_NODES: usize = 3;
/// The number of nodes at the end of the cluster growth test.
const MAX_NODES: usize = 6;
/// The path of the Docker Compose file that is shipped to users.
const COMPOSE_FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docker/compose.yml");
/// An override file that adds a sixth node.
const SIXTH_NODE_FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/sixth.yml");
/// An override file that sets the image and the maximum protocol version per node.
const UPGRADE_FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/upgrade.yml");
/// An override file that mounts one volume at [`BACKUP_PATH`] in every node.
const BACKUPS_FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/backups.yml");
/// The directory that all containers share, if the project was started with a backup volume.
pub(crate) const BACKUP_PATH: &str = "/backups";
/// The file in a node's container with its private key, its certificate and the CA certificate.
pub(crate) const CERTIFICATE_PATH: &str = "/data/keys/node.pem";
/// The nodes' request timeout. Long enough to avoid timeouts on a busy machine.
const REQUEST_TIMEOUT: &str = "5s";
/// How long a new cluster may take to form. Five unoptimized nodes may share two busy cores.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(120);
/// The number of subnets from which a test picks a free one for its Docker network: 172.30.0.0/24
/// to 172.30.255.0/24.
const NETWORKS: u32 = 256;

/// The join token of the secure clusters.
const JOIN_TOKEN: GeneratedToken = GeneratedToken { secret: [7; 32] };

/// Serializes the tests, because concurrent clusters would compete for CPU and distort the results.
static SERIAL_LOCK: Mutex<()> = Mutex::new(());

/// A running Compose project. Its containers, network and volumes are removed on drop.
pub(crate) struct ComposeProject {
    project: String,
    /// The first three octets of the Docker network's subnet, such as `172.30.7`.
    network: String,
    /// Test harness handles for the nodes. They are used only to send requests, because the node
    /// processes run in containers and not under the harness.
    pub(crate) cluster: Cluster,
    /// Handles for the nodes that have not been started yet.
    pending_nodes: Vec<NodeProcess>,
    pub(crate) quorums: Quorums,
    /// Whether the cluster is insecure and uses plaintext.
    is_insecure: bool,
    /// Whether the nodes share a volume at [`BACKUP_PATH`].
    has_backup_volume: bool,
    /// TLS tunnels to the nodes. `None` in an insecure cluster.
    _tunnels: Option<TlsTunnels>,
    image: ContainerImage,
    /// The image and the maximum protocol version of each node. Empty except in upgrade tests.
    versions: Vec<(String, String)>,
    _serial_guard: MutexGuard<'static, ()>,
}

impl ComposeProject {
    /// Builds the image, starts five nodes, and waits for the cluster to form.
    pub(crate) fn start(quorums: Quorums) -> Self {
        let mut compose = ComposeProject::prepare(NODES, false);
        compose.quorums = quorums;
        compose.start_nodes_and_wait_for_cluster(&[])
    }

    /// Starts five nodes that share a volume at [`BACKUP_PATH`].
    pub(crate) fn start_with_backup_volume() -> Self {
        let mut compose = ComposeProject::prepare(NODES, false);
        compose.has_backup_volume = true;
        compose.start_nodes_and_wait_for_cluster(&[])
    }

    /// Starts five nodes with security disabled.
    pub(crate) fn start_insecure() -> Self {
        ComposeProject::prepare(NODES, true).start_nodes_and_wait_for_cluster(&[])
    }

    /// Starts five nodes with the given image and maximum protocol version.
    ///
    /// Security is disabled. Use
    /// [`ComposeProject::restart_with_version`] to upgrade a node.
    pub(crate) fn start_with_version(image: &str, protocol: &str) -> Self {
        let mut compose = ComposeProject::prepare(NODES, true);
        compose.versions = vec![(image.to_owned(), protocol.to_owned()); NODES];
        compose.start_nodes_and_wait_for_cluster(&[])
    }

    /// Restarts a node on the same data with another image and maximum protocol version. `None`
    /// selects the binary under test with its newest protocol.
    pub(crate) fn restart_with_version(&mut self, node: usize, version: Option<(&str, &str)>) {
        let newest = ProtocolVersion::NEWEST.to_string();
        let (image, protocol) = version.unwrap_or((&self.image.tag, &newest));
        self.versions[node] = (image.to_owned(), protocol.to_owned());
        let name = self.service_name(node).to_owned();
        self.run_compose_command(&["up", "--detach", "--no-deps", &name]);
    }

    /// Starts only the first three nodes, with the default configuration.
    pub(crate) fn start_first_three_nodes() -> Self {
        let mut compose = ComposeProject::prepare(MAX_NODES, false);
        compose.pending_nodes = compose.cluster.nodes.split_off(INITIAL_NODES);
        compose.start_nodes_and_wait_for_cluster(&["n1", "n2", "n3"])
    }

    /// Starts the named nodes, or all nodes if `names` is empty, and waits for the cluster to form.
    fn start_nodes_and_wait_for_cluster(mut self, names: &[&str]) -> Self {
        self.run_compose_command(&[&["up", "--detach"], names].concat());
        if !self.is_insecure {
            // Until n1 is a member, it has a provisional certificate that clients do not trust.
            wait_until("n1 is a member", STARTUP_TIMEOUT, || {
                let output = self.exec_coterie(0, &["whoami"]);
                if output.status.success() { Ok(()) } else { Err(output) }
            });
            let certificate = self.read_file(0, CERTIFICATE_PATH).expect("a certificate");
            let nodes = self.cluster.nodes.iter().chain(&self.pending_nodes);
            let routes = nodes.map(|node| (node.spec.client_address, self.published_address(node)));
            self._tunnels = Some(TlsTunnels::open(&certificate, routes));
        }
        wait_until("the cluster has formed", STARTUP_TIMEOUT, || self.cluster.check_formed());
        self.cluster.wait_until_formed();
        self
    }

    /// Returns the host address at which Compose publishes a node's client port.
    ///
    /// In an insecure cluster, this is the client address that the test harness uses for the node.
    /// In a secure cluster, a TLS tunnel listens on that address, so the port is published on the
    /// harness's otherwise unused peer address instead.
    pub(crate) fn published_address(&self, node: &NodeProcess) -> SocketAddr {
        if self.is_insecure { node.spec.client_address } else { node.spec.peer_address }
    }

    /// Starts the nodes that [`ComposeProject::start_first_three_nodes`] did not start.
    pub(crate) fn start_remaining_nodes(&mut self) {
        self.run_compose_command(&["up", "--detach"]);
        self.cluster.nodes.append(&mut self.pending_nodes);
    }

    /// Builds the image and prepares a project with `nodes` nodes.
    fn prepare(nodes: usize, is_insecure: bool) -> Self {
        static PROJECTS: AtomicU32 = AtomicU32::new(0);
        let guard = SERIAL_LOCK.lock();
        let number = PROJECTS.fetch_add(1, Ordering::Relaxed);
        let project = format!("coterie-test-{}-{number}", std::process::id());
        let cluster = Cluster::prepare(nodes, &[]);
        let pending_nodes = Vec::new();
        let image = ContainerImage::build(&project, cluster.root.path());
        let network = find_free_subnet();
        ComposeProject {
            project,
            network,
            cluster,
            pending_nodes,
            quorums: Quorums::DEFAULT,
            is_insecure,
            has_backup_volume: false,
            _tunnels: None,
            image,
            versions: Vec::new(),
            _serial_guard: guard,
        }
    }

    /// Runs a Compose command on the project and asserts that it succeeds.
    #[track_caller]
    pub(crate) fn run_compose_command(&self, arguments: &[&str]) -> String {
        assert_success_and_get_stdout(
            &format!("compose {}", arguments.join(" ")),
            self.try_run_compose_command(arguments),
        )
    }

    fn try_run_compose_command(&self, arguments: &[&str]) -> Output {
        let mut command = compose_command();
        command.args(["--project-name", &self.project, "--file", COMPOSE_FILE]);
        let nodes = || self.cluster.nodes.iter().chain(&self.pending_nodes);
        if nodes().count() == MAX_NODES {
            command.args(["--file", SIXTH_NODE_FILE]);
            command.env("COTERIE_EXPECTED_NODES", INITIAL_NODES.to_string());
        }
        if self.has_backup_volume {
            command.args(["--file", BACKUPS_FILE]);
        }
        if !self.versions.is_empty() {
            command.args(["--file", UPGRADE_FILE]);
        }
        for (number, (image, protocol)) in (1..).zip(&self.versions) {
            command.env(format!("COTERIE_IMAGE_{number}"), image);
            command.env(format!("COTERIE_PROTOCOL_{number}"), protocol);
        }
        command.args(arguments);
        command.env("COTERIE_IMAGE", &self.image.tag).env("COTERIE_NETWORK", &self.network);
        command.env("COTERIE_REPLICATION_FACTOR", self.quorums.replicas.to_string());
        command.env("COTERIE_READ_QUORUM", self.quorums.read.to_string());
        command.env("COTERIE_WRITE_QUORUM", self.quorums.write.to_string());
        command.env("COTERIE_REQUEST_TIMEOUT", REQUEST_TIMEOUT);
        command.env("COTERIE_INSECURE", self.is_insecure.to_string());
        match self.is_insecure {
            true => command.env_remove("COTERIE_JOIN_TOKEN"),
            false => command.env("COTERIE_JOIN_TOKEN", JOIN_TOKEN.to_string()),
        };
        for (number, node) in (1..).zip(nodes()) {
            let port = self.published_address(node).port().to_string();
            command.env(format!("COTERIE_PORT_{number}"), port);
        }
        command.output().expect("docker-compose, or docker with its compose plugin")
    }

    /// Returns a node's service name.
    pub(crate) fn service_name(&self, node: usize) -> &str {
        &self.cluster.nodes[node].spec.name
    }

    /// Kills a node with SIGKILL.
    pub(crate) fn kill(&self, node: usize) {
        run_docker(&["kill", &self.container_id(node)]);
    }

    /// Restarts a killed node.
    pub(crate) fn restart(&self, node: usize) {
        run_docker(&["start", &self.container_id(node)]);
    }

    /// Pauses a node. Retries, because the cgroup v1 freezer sometimes fails on a busy machine.
    pub(crate) fn pause(&self, node: usize) {
        let container = self.container_id(node);
        wait_until(&format!("{} is paused", self.service_name(node)), WAIT_TIMEOUT, || {
            let output = try_run_docker(&["pause", &container]);
            if output.status.success() { Ok(()) } else { Err(output) }
        });
    }

    /// Resumes a paused node.
    pub(crate) fn resume(&self, node: usize) {
        run_docker(&["unpause", &self.container_id(node)]);
    }

    /// Disconnects a node from its peers and clients.
    pub(crate) fn disconnect(&self, node: usize) {
        run_docker(&["network", "disconnect", &self.network_name(), &self.container_id(node)]);
    }

    /// Reconnects a node with its previous address and DNS name.
    pub(crate) fn reconnect(&self, node: usize) {
        let address = format!("{}.{}", self.network, 11 + node);
        let name = self.service_name(node);
        let network = self.network_name();
        let container = self.container_id(node);
        run_docker(&[
            "network", "connect", "--ip", &address, "--alias", name, &network, &container,
        ]);
    }

    /// Runs `coterie` inside a node's container. This also works while the node is disconnected.
    pub(crate) fn exec_coterie(&self, node: usize, arguments: &[&str]) -> Output {
        let container = self.container_id(node);
        try_run_docker(&[&["exec", &container, BINARY_PATH], arguments].concat())
    }

    /// Reads a file from a node's container with `docker cp`, because the image has no shell tools.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read, for example because it does not exist yet.
    pub(crate) fn read_file(&self, node: usize, path: &str) -> Result<String, String> {
        let copy = self.cluster.root.path().join("copy");
        let from = format!("{}:{path}", self.container_id(node));
        let copied = try_run_docker(&["cp", &from, &copy.display().to_string()]);
        if !copied.status.success() {
            return Err(String::from_utf8_lossy(&copied.stderr).into_owned());
        }
        fs::read_to_string(copy).map_err(|error| error.to_string())
    }

    /// Replaces a file in a running node's container, owned by the node's user.
    pub(crate) fn write_file(&self, node: usize, path: &str, text: &str) {
        let (dir, name) = path.rsplit_once('/').expect("an absolute path");
        let copy = self.cluster.root.path();
        fs::write(copy.join(name), text).expect("written");
        // Pipe the file through `tar` to set its owner, because a plain `docker cp` would make root
        // the owner.
        let pipe = format!(
            "tar --owner={USER} --group={USER} --mode=600 -C '{}' -cf - {name} | \
             docker cp - {}:{dir}",
            copy.display(),
            self.container_id(node)
        );
        assert_success_and_get_stdout(
            &pipe,
            Command::new("sh").args(["-c", &pipe]).output().expect("a shell"),
        );
    }

    /// Returns the exit code of a stopped container.
    pub(crate) fn exit_code(&self, node: usize) -> String {
        run_docker(&["inspect", "--format", "{{.State.ExitCode}}", &self.container_id(node)])
    }

    /// Returns the number of hints that a node has delivered since it started.
    pub(crate) fn delivered_hints(&self, node: usize) -> u64 {
        let metrics = self.cluster.nodes[node].get("/metrics").expect_status(200).text();
        let count =
            metrics.lines().find_map(|line| line.strip_prefix("coterie_hints_delivered_total "));
        count.expect("the metric").parse().expect("a count")
    }

    /// Waits until all hints are delivered.
    pub(crate) fn wait_until_hints_are_delivered(&self) {
        wait_until("all hints are delivered", WAIT_TIMEOUT * 2, || self.check_no_hints());
    }

    /// Waits until the cluster reports that every write from before `time` is on all its replicas.
    pub(crate) fn wait_until_converged(&self, time: Instant) {
        let clients = self.cluster.nodes[0].grpc_clients();
        wait_until("the replicas have converged", WAIT_TIMEOUT * 2, || {
            let elapsed_ms = time.elapsed().as_millis();
            let overview = clients.block_on(clients.admin().overview(OverviewRequest::default()));
            let keyspaces = overview.map_err(|status| status.to_string())?.into_inner().convergence;
            let is_too_high = |lag_ms: u64| u128::from(lag_ms) > elapsed_ms;
            let behind = keyspaces.iter().find(|keyspace| keyspace.lag_ms.is_none_or(is_too_high));
            behind.map_or(Ok(()), |keyspace| Err(format!("{keyspace:?}")))
        });
    }

    fn check_no_hints(&self) -> Result<(), String> {
        for node in &self.cluster.nodes {
            let status = node.status()?;
            for member in status["members"].as_array().into_iter().flatten() {
                if member["hint_bytes"] != 0 {
                    return Err(format!("{} has hints for {member}", node.spec.name));
                }
            }
        }
        Ok(())
    }

    /// Returns a node's container ID. Looks it up by label, because container names differ between
    /// Compose versions.
    fn container_id(&self, node: usize) -> String {
        let service = format!("label=com.docker.compose.service={}", self.service_name(node));
        let id = run_docker(&[
            "ps",
            "--all",
            "--quiet",
            "--filter",
            &self.project_label_filter(),
            "--filter",
            &service,
        ]);
        assert!(!id.is_empty(), "{} has no container", self.service_name(node));
        id
    }

    fn project_label_filter(&self) -> String {
        format!("label={PROJECT_LABEL}={}", self.project)
    }

    fn network_name(&self) -> String {
        format!("{}_ring", self.project)
    }

    /// Saves the container logs to the files that the harness prints on failure.
    fn save_logs(&self) {
        for node in &self.cluster.nodes {
            let logs = self.try_run_compose_command(&["logs", "--no-color", &node.spec.name]);
            // Ignore write errors. The logs only help to debug a test that has already failed.
            let _ = fs::write(&node.spec.log, logs.stdout);
        }
    }
}

impl Drop for ComposeProject {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.save_logs();
        }
    }
}

/// Returns a `docker-compose` command, or `docker compose` if that is not installed.
fn compose_command() -> Command {
    if Command::new("docker-compose").arg("version").output().is_ok() {
        return Command::new("docker-compose");
    }
    let mut command = Command::new("docker");
    command.arg("compose");
    command
}

/// Returns the first three octets of a subnet that no Docker network uses.
fn find_free_subnet() -> String {
    let ids = run_docker(&["network", "ls", "--quiet"]);
    let mut arguments = vec!["network", "inspect", "--format", "{{json .IPAM.Config}}"];
    arguments.extend(ids.split_whitespace());
    let taken = run_docker(&arguments);
    let numbers = (0..NETWORKS).map(|step| (std::process::id() + step) % NETWORKS);
    let mut networks = numbers.map(|number| format!("172.30.{number}"));
    networks.find(|network| !taken.contains(&format!("\"{network}."))).expect("a free network")
}
