//! A network of regions, built from network namespaces.
//!
//! Each region is a namespace with two links. One leads to a bridge in a further namespace, the
//! backbone, and carries the peer traffic. The other leads to the test's own namespace, so that
//! clients still reach a region that is cut off from the backbone.

use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{self, Command};
use std::sync::LazyLock;

use crate::ports::free_address;

/// The start of a namespace's name, which continues with the ID of the test process.
const NAMESPACE_PREFIX: &str = "coterie-test-";
const MAX_REGIONS: u8 = 4;

/// The namespaces of all regions. They are deleted on drop, together with their links.
pub struct RegionNetwork {
    regions: u8,
}

impl RegionNetwork {
    /// Creates `regions` connected regions, which are numbered from 0. Requires root.
    ///
    /// First deletes the networks of tests that were killed, and kills the nodes in them.
    pub fn create(regions: u8) -> RegionNetwork {
        assert!(regions <= MAX_REGIONS, "there are only addresses for {MAX_REGIONS} regions");
        let namespaces = try_ip("netns list");
        let names = namespaces.split_whitespace();
        names.filter(|name| is_abandoned(name, NAMESPACE_PREFIX)).for_each(delete_namespace);

        let network = RegionNetwork { regions };
        let backbone = backbone_namespace();
        run_ip(&format!("netns add {backbone}"));
        run_ip(&format!("-n {backbone} link add name switch up type bridge"));
        for region in 0..regions {
            let namespace = region_namespace(region);
            run_ip(&format!("netns add {namespace}"));
            run_ip(&format!("-n {namespace} link set lo up"));

            let port = format!("port{region}");
            let pair = format!("type veth peer name peers netns {namespace}");
            run_ip(&format!("-n {backbone} link add name {port} up master switch {pair}"));
            run_ip(&format!("-n {namespace} address add {}/24 dev peers", peer_ip(region)));
            run_ip(&format!("-n {namespace} link set peers up"));
            // A node joins a secure cluster through the client port of a member.
            for other in (0..regions).filter(|other| *other != region) {
                let route = format!("{} via {}", client_ip(other), peer_ip(other));
                run_ip(&format!("-n {namespace} route add {route}"));
            }

            let link = client_link(region);
            run_ip(&format!(
                "link add name {link} up type veth peer name clients netns {namespace}"
            ));
            run_ip(&format!("address add {}/30 dev {link}", client_subnet_ip(region, 1)));
            run_ip(&format!("-n {namespace} address add {}/30 dev clients", client_ip(region)));
            run_ip(&format!("-n {namespace} link set clients up"));
        }
        network
    }

    /// Returns the command prefix that runs a program in `region`.
    pub fn wrapper(&self, region: u8) -> &'static [&'static str] {
        vec!["ip", "netns", "exec", region_namespace(region).leak()].leak()
    }

    /// Drops all packets between `region` and the other regions. The links stay up, so the nodes
    /// notice only that nothing arrives.
    pub fn cut_off(&self, region: u8) {
        run_ip(&format!("-n {} link set port{region} nomaster", backbone_namespace()));
    }

    /// Reverts [`RegionNetwork::cut_off`].
    pub fn reconnect(&self, region: u8) {
        run_ip(&format!("-n {} link set port{region} master switch", backbone_namespace()));
    }

    /// Cuts or repairs the link between two regions. Both still reach all other regions.
    pub fn set_link_cut(&self, regions: [u8; 2], is_cut: bool) {
        let backbone = backbone_namespace();
        let state = if is_cut { "on" } else { "off" };
        for region in regions {
            // A bridge forwards no packets from one isolated port to another.
            let port = format!("port{region} type bridge_slave");
            run_ip(&format!("-n {backbone} link set {port} isolated {state}"));
        }
    }
}

impl Drop for RegionNetwork {
    fn drop(&mut self) {
        for namespace in (0..self.regions).map(region_namespace).chain([backbone_namespace()]) {
            delete_namespace(&namespace);
        }
    }
}

/// Returns whether `name` has the form `{prefix}{pid}-...`, and that process no longer exists.
pub fn is_abandoned(name: &str, prefix: &str) -> bool {
    let owner = name.strip_prefix(prefix).and_then(|rest| rest.split_once('-'));
    owner.is_some_and(|(pid, _)| {
        pid.parse::<u32>().is_ok() && !Path::new("/proc").join(pid).exists()
    })
}

/// Kills the processes in a namespace, and deletes it. A missing namespace is ignored, because the
/// setup may have failed early, or another test may have deleted it.
fn delete_namespace(namespace: &str) {
    for pid in try_ip(&format!("netns pids {namespace}")).lines() {
        let _ = Command::new("sh").args(["-c", r#"kill -KILL "$0""#, pid]).output();
    }
    // The kernel would delete the link later, when the next network may need its name or address.
    try_ip(&format!("-n {namespace} link delete clients"));
    try_ip(&format!("netns delete {namespace}"));
}

/// Returns the address at which other regions reach the nodes of `region`.
pub fn peer_ip(region: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 0, 0, region + 1)
}

/// Returns the address at which the test reaches the nodes of `region`.
pub fn client_ip(region: u8) -> Ipv4Addr {
    client_subnet_ip(region, 2)
}

/// Returns an address in the region's /30 subnet of 198.18.0.0/15, which is reserved for tests
/// (RFC 2544). The subnet is derived from a reserved port, so no concurrent test has the same one.
fn client_subnet_ip(region: u8, host: u8) -> Ipv4Addr {
    // The range has 8,192 blocks, which is more than there are ports to reserve.
    static BLOCK: LazyLock<u32> = LazyLock::new(|| u32::from(free_address().port()) % 8192);
    let subnet = *BLOCK * u32::from(MAX_REGIONS) + u32::from(region);
    Ipv4Addr::from_bits(Ipv4Addr::new(198, 18, 0, host).to_bits() + 4 * subnet)
}

fn client_link(region: u8) -> String {
    format!("cot{}r{region}", process::id())
}

fn backbone_namespace() -> String {
    format!("{NAMESPACE_PREFIX}{}-backbone", process::id())
}

fn region_namespace(region: u8) -> String {
    format!("{NAMESPACE_PREFIX}{}-region{region}", process::id())
}

/// Returns the output of `ip`, which is empty if it fails.
fn try_ip(arguments: &str) -> String {
    let output = Command::new("ip").args(arguments.split(' ')).output();
    output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default()
}

#[track_caller]
fn run_ip(arguments: &str) {
    let output = Command::new("ip").args(arguments.split(' ')).output().expect("iproute2");
    assert!(output.status.success(), "ip {arguments}: {}", String::from_utf8_lossy(&output.stderr));
}
