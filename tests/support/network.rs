//! A network of regions, built from network namespaces.
//!
//! Each region is a namespace with two links. One leads to a bridge in a further namespace, the
//! backbone, and carries the peer traffic. The other leads to the test's own namespace, so that
//! clients still reach a region that is cut off from the backbone.

use std::net::Ipv4Addr;
use std::process::{self, Command};

/// The namespaces of all regions. They are deleted on drop, together with their links.
pub struct RegionNetwork {
    regions: u8,
}

impl RegionNetwork {
    /// Creates `regions` connected regions, which are numbered from 0. Requires root.
    pub fn create(regions: u8) -> RegionNetwork {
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
        // The kernel deletes a namespace's links later, when the next network may need their names.
        for link in (0..self.regions).map(client_link) {
            let _ = Command::new("ip").args(["link", "delete", &link]).output();
        }
        for namespace in (0..self.regions).map(region_namespace).chain([backbone_namespace()]) {
            // The namespace does not exist if the setup failed early.
            let _ = Command::new("ip").args(["netns", "delete", &namespace]).output();
        }
    }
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
/// (RFC 2544). The subnet depends on the process ID, so that concurrent runs rarely collide.
fn client_subnet_ip(region: u8, host: u8) -> Ipv4Addr {
    Ipv4Addr::new(198, 18, process::id().to_le_bytes()[0], 4 * region + host)
}

fn client_link(region: u8) -> String {
    format!("cot{}r{region}", process::id())
}

fn backbone_namespace() -> String {
    format!("coterie-test-{}-backbone", process::id())
}

fn region_namespace(region: u8) -> String {
    format!("coterie-test-{}-region{region}", process::id())
}

#[track_caller]
fn run_ip(arguments: &str) {
    let output = Command::new("ip").args(arguments.split(' ')).output().expect("iproute2");
    assert!(output.status.success(), "ip {arguments}: {}", String::from_utf8_lossy(&output.stderr));
}
