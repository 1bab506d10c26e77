//! The addresses and directories of the nodes in a local development cluster.

use std::fs;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};

use crate::cli::failure::{ActionContext, Failure, Result};

/// Port offset between consecutive nodes, chosen to keep addresses easy to remember.
const PORT_STEP: u16 = 10;

/// The file in the cluster's directory that lists its regions, one per line.
const REGIONS_FILE: &str = "regions";

/// The size and the regions of the cluster that a previous run has left in a directory.
pub(super) struct PreviousCluster {
    pub(super) nodes: u16,
    pub(super) regions: Vec<String>,
}

impl PreviousCluster {
    /// Returns the cluster in `directory`, if there is one.
    pub(super) fn find(directory: &Path) -> Result<Option<PreviousCluster>> {
        let numbers = node_dirs(directory)?.into_iter().filter_map(|path| node_number(&path));
        let Some(nodes) = numbers.max() else { return Ok(None) };
        let file = directory.join(REGIONS_FILE);
        let regions = match fs::read_to_string(&file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            read => read.or_cannot(format!("read {}", file.display()))?,
        };
        Ok(Some(PreviousCluster { nodes, regions: regions.lines().map(str::to_owned).collect() }))
    }
}

/// The name, addresses and paths of one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct NodeLayout {
    pub(super) name: String,
    /// The node's region, or `None` in a cluster without regions.
    pub(super) region: Option<String>,
    pub(super) client: SocketAddr,
    pub(super) peer: SocketAddr,
    /// The node's directory, which contains its data directory and its log file.
    pub(super) directory: PathBuf,
    pub(super) log: PathBuf,
}

impl NodeLayout {
    /// Returns the node's data directory.
    pub(super) fn data_dir(&self) -> PathBuf {
        self.directory.join("data")
    }
}

/// The nodes of a local cluster. The first one is the bootstrap node.
#[derive(Clone, Debug)]
pub(super) struct DevLayout {
    pub(super) directory: PathBuf,
    /// The nodes in start order. There is always at least one.
    pub(super) nodes: Vec<NodeLayout>,
}

impl DevLayout {
    pub(super) fn new(directory: PathBuf, nodes: u16, base_port: u16) -> Result<Self> {
        let layouts: Option<Vec<NodeLayout>> =
            (0..nodes).map(|index| node_layout(&directory, index, base_port)).collect();
        let layouts = layouts.ok_or_else(|| {
            Failure::invalid_usage(format!(
                "{nodes} nodes starting at port {base_port} would exceed port 65535; choose a \
                 lower --base-port"
            ))
        })?;
        Ok(DevLayout { directory, nodes: layouts })
    }

    /// Assigns the nodes to `regions` in turn, so that a node keeps its region if the cluster is
    /// resumed with more nodes.
    pub(super) fn with_regions(mut self, regions: &[String]) -> Result<Self> {
        let is_repeated = |(index, region): &(usize, &String)| regions[..*index].contains(region);
        if let Some((_, region)) = regions.iter().enumerate().find(is_repeated) {
            return Err(Failure::invalid_usage(format!("--regions lists {region:?} twice")));
        }
        if self.nodes.len() < regions.len() {
            return Err(Failure::invalid_usage(format!(
                "--nodes {} is too few for {} regions; use at least one node per region",
                self.nodes.len(),
                regions.len()
            )));
        }
        for (node, region) in self.nodes.iter_mut().zip(regions.iter().cycle()) {
            node.region = Some(region.clone());
        }
        Ok(self)
    }

    /// Returns the nodes in `region`.
    pub(super) fn nodes_in_region(&self, region: &str) -> impl Iterator<Item = &NodeLayout> {
        self.nodes.iter().filter(move |node| node.region.as_deref() == Some(region))
    }

    /// Returns the seed address through which `node` joins, or `None` for the bootstrap node.
    pub(super) fn seed_address_for(&self, node: &NodeLayout) -> Option<SocketAddr> {
        let bootstrap_node = &self.nodes[0];
        (bootstrap_node != node).then_some(bootstrap_node.peer)
    }

    /// Returns the file in which the new nodes of a secure cluster wait for their join token.
    pub(super) fn join_token_file(&self) -> PathBuf {
        self.directory.join("join-token")
    }

    /// Checks that the client and peer ports of all nodes are free.
    pub(super) fn check_ports_are_free(&self) -> Result<()> {
        for node in &self.nodes {
            for address in [node.client, node.peer] {
                TcpListener::bind(address)
                    .map_err(|error| port_bind_failure(address, "TCP", &error))?;
            }
            UdpSocket::bind(node.peer)
                .map_err(|error| port_bind_failure(node.peer, "UDP", &error))?;
        }
        Ok(())
    }

    /// Deletes the node directories of a previous run, and leaves other files alone.
    pub(super) fn delete_node_dirs(&self) -> Result<()> {
        node_dirs(&self.directory)?.iter().try_for_each(|directory| remove_dir_if_exists(directory))
    }

    /// Creates the node directories. If a previous run left directories behind, first checks that
    /// they can be reused with the requested number of nodes.
    ///
    /// # Errors
    ///
    /// Fails if a directory cannot be created, if the previous run had more nodes, or if the
    /// previous run left directories for other nodes but none for the bootstrap node.
    pub(super) fn create_node_dirs(&self) -> Result<()> {
        let existing = node_dirs(&self.directory)?;
        let is_expected =
            |directory: &PathBuf| self.nodes.iter().any(|p| p.directory == *directory);
        let hint = "use the same --nodes as before, or add --fresh to start over";
        if let Some(extra) = existing.iter().find(|directory| !is_expected(directory)) {
            let message =
                format!("{} belongs to a previous, larger cluster; {hint}", extra.display());
            return Err(Failure::invalid_usage(message));
        }
        // Reject a missing bootstrap node directory if other nodes still have their data. The
        // bootstrap node would otherwise start empty and create a second, unrelated cluster.
        if !existing.is_empty() && !existing.contains(&self.nodes[0].directory) {
            let directory = self.nodes[0].directory.display();
            return Err(Failure::invalid_usage(format!(
                "the directory of the bootstrap node is missing ({directory}), but other nodes \
                 still have data; restore it, or add --fresh to start over"
            )));
        }
        for node in &self.nodes {
            let directory = &node.directory;
            fs::create_dir_all(directory).or_cannot(format!("create {}", directory.display()))?;
        }
        Ok(())
    }

    /// Stores the cluster's regions for the next run.
    pub(super) fn store_regions(&self, regions: &[String]) -> Result<()> {
        let file = self.directory.join(REGIONS_FILE);
        fs::write(&file, regions.join("\n")).or_cannot(format!("write {}", file.display()))
    }
}

/// Returns the node directories that a previous run has left in `directory`.
fn node_dirs(directory: &Path) -> Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        read => read.or_cannot(format!("read {}", directory.display()))?,
    };
    let paths = entries.flatten().map(|entry| entry.path());
    Ok(paths.filter(|path| node_number(path).is_some()).collect())
}

fn node_number(directory: &Path) -> Option<u16> {
    directory.file_name()?.to_str()?.strip_prefix("node-")?.parse().ok()
}

/// Returns the name, addresses and paths of the node at `index`, or `None` if its ports would
/// exceed 65535.
fn node_layout(directory: &Path, index: u16, base_port: u16) -> Option<NodeLayout> {
    let port = base_port.checked_add(index.checked_mul(PORT_STEP)?)?;
    let name = format!("node-{}", index + 1);
    let directory = directory.join(&name);
    let localhost = |port: u16| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let client = localhost(port);
    let peer = localhost(port.checked_add(1)?);
    let log = directory.join("log");
    Some(NodeLayout { name, region: None, client, peer, directory, log })
}

fn port_bind_failure(address: SocketAddr, protocol: &str, error: &io::Error) -> Failure {
    let hint = "stop the process that uses it, or choose a different --base-port";
    Failure::from_message(format!("cannot bind {address} ({protocol}): {error}; {hint}"))
}

/// Deletes a directory recursively. Succeeds if it does not exist.
pub(super) fn remove_dir_if_exists(directory: &Path) -> Result<()> {
    match fs::remove_dir_all(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        deleted => deleted.or_cannot(format!("delete {}", directory.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_layout(directory: &Path, nodes: u16) -> DevLayout {
        DevLayout::new(directory.to_owned(), nodes, 7400).expect("fits")
    }

    #[test]
    fn ports_and_seeds_are_assigned_in_order() {
        let layout = sample_layout(Path::new("d"), 3);
        let clients: Vec<u16> = layout.nodes.iter().map(|node| node.client.port()).collect();
        let peers: Vec<u16> = layout.nodes.iter().map(|node| node.peer.port()).collect();
        assert_eq!((clients, peers), (vec![7400, 7410, 7420], vec![7401, 7411, 7421]));
        let seeds: Vec<Option<u16>> = layout
            .nodes
            .iter()
            .map(|node| layout.seed_address_for(node).map(|a| a.port()))
            .collect();
        assert_eq!(seeds, [None, Some(7401), Some(7401)]);
    }

    #[test]
    fn nodes_are_assigned_to_regions_in_turn() {
        let with_regions = |nodes, regions: [&str; 2]| {
            sample_layout(Path::new("d"), nodes).with_regions(&regions.map(String::from))
        };
        let layout = with_regions(3, ["eu", "us"]).expect("enough nodes");
        let regions: Vec<_> = layout.nodes.iter().map(|node| node.region.as_deref()).collect();
        assert_eq!(regions, [Some("eu"), Some("us"), Some("eu")]);
        assert!(with_regions(1, ["eu", "us"]).is_err());
        assert!(with_regions(3, ["eu", "eu"]).is_err());
    }

    #[test]
    fn layout_with_ports_above_65535_is_rejected() {
        assert!(DevLayout::new(PathBuf::from("d"), 2, 65_530).is_err());
        assert!(DevLayout::new(PathBuf::from("d"), 2, 65_520).is_ok());
    }

    #[test]
    fn error_names_the_port_that_is_in_use() {
        let taken = TcpListener::bind("127.0.0.1:0").expect("a port");
        let port = taken.local_addr().expect("bound").port();
        let layout = DevLayout::new(PathBuf::from("d"), 1, port).expect("fits");
        let error = layout.check_ports_are_free().err().map(|failure| failure.to_string());
        assert!(error.is_some_and(|text| text.contains(&format!("127.0.0.1:{port} (TCP)"))));
    }

    #[test]
    fn existing_cluster_can_grow_but_not_shrink() {
        let directory = tempfile::tempdir().expect("a directory");
        sample_layout(directory.path(), 2).create_node_dirs().expect("new");
        sample_layout(directory.path(), 2).create_node_dirs().expect("the same again");
        sample_layout(directory.path(), 3).create_node_dirs().expect("one more");
        let error =
            sample_layout(directory.path(), 2).create_node_dirs().err().map(|f| f.to_string());
        assert!(error.is_some_and(|text| text.contains("node-3") && text.contains("--fresh")));
        fs::write(directory.path().join("notes"), "kept").expect("written");
        sample_layout(directory.path(), 2).delete_node_dirs().expect("cleared");
        sample_layout(directory.path(), 2).create_node_dirs().expect("starts over");
        assert!(directory.path().join("notes").exists());
    }

    #[test]
    fn existing_cluster_without_first_node_directory_is_rejected() {
        let directory = tempfile::tempdir().expect("a directory");
        sample_layout(directory.path(), 3).create_node_dirs().expect("new");
        fs::remove_dir_all(directory.path().join("node-1")).expect("removed");
        let error =
            sample_layout(directory.path(), 3).create_node_dirs().err().map(|f| f.to_string());
        assert!(error.is_some_and(|text| text.contains("bootstrap node is missing")));
    }
}
