//! Decides which of the members' client addresses a caller is given.
//!
//! A loopback address leads to the member only from the member's own machine. Elsewhere, it leads
//! nowhere, or to an unrelated node. The exception is a loopback address in `--advertise`, with
//! which the operator declares that clients arrive through forwarded ports.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use coterie_core::cluster::access::Caller;
use coterie_core::cluster::membership::Member;
use coterie_core::types::NodeId;

use crate::config::{AdvertiseSource, Config};
use crate::service::cluster::ClusterService;

/// The members' client addresses, from the point of view of one caller.
pub struct ClientAddresses<'a> {
    config: &'a Config,
    local_id: NodeId,
    /// The caller's address, unless it connected through loopback.
    remote: Option<SocketAddr>,
}

impl<'a> ClientAddresses<'a> {
    /// Creates the view of `caller`.
    pub fn new(cluster: &'a ClusterService, caller: Option<&Caller>) -> Self {
        let address = caller.and_then(|caller| caller.address);
        let address = address.map(|it| SocketAddr::new(it.ip().to_canonical(), it.port()));
        ClientAddresses {
            config: &cluster.config,
            local_id: cluster.local.identity.node_id(),
            remote: address.filter(|address| !address.ip().is_loopback()),
        }
    }

    /// Returns the address at which the caller reaches a member, if there is one.
    pub fn of(&self, id: NodeId, member: &Member) -> Option<SocketAddr> {
        let address = member.client_address;
        if !is_local_only(self.config, address) {
            return Some(address);
        }
        match self.remote {
            Some(caller) => self.local_address_for(caller).filter(|_| id == self.local_id),
            None => {
                let ip = member.peer_address.ip();
                (ip.is_loopback() || ip == self.config.peer_address().ip()).then_some(address)
            }
        }
    }

    /// Corrects the client address of the member `id` in a report for a caller on another machine.
    /// It becomes empty if the caller cannot use it.
    pub fn correct(&self, id: &str, address: &mut String) {
        let Some(caller) = self.remote else { return };
        if address.parse().is_ok_and(|address| is_local_only(self.config, address)) {
            // Without `--advertise`, the caller may be behind a container's published port. It then
            // cannot reach the container's address, and should keep the address that it has.
            let is_named = self.config.advertise_source == AdvertiseSource::LocalName;
            let local = self.local_address_for(caller);
            let local = local.filter(|_| is_named && id == self.local_id.to_string());
            *address = local.map(|local| local.to_string()).unwrap_or_default();
        }
    }

    /// Returns the addresses for a join token, starting with this node's, which is `local`.
    ///
    /// The token may be taken to any machine, so it has loopback addresses only if there is no other.
    pub(crate) fn for_join_token(
        &self,
        local: SocketAddr,
        members: impl Iterator<Item = SocketAddr>,
    ) -> Vec<SocketAddr> {
        let is_routable = |address: &SocketAddr| !is_local_only(self.config, *address);
        let caller = self.remote.filter(|_| !is_routable(&local));
        let first = caller.and_then(|caller| self.local_address_for(caller)).unwrap_or(local);
        let mut addresses = vec![first];
        addresses.extend(members.filter(|address| *address != local));
        if addresses.iter().any(is_routable) {
            addresses.retain(is_routable);
        }
        addresses
    }

    /// Returns this node's client address on the route to `caller`.
    fn local_address_for(&self, caller: SocketAddr) -> Option<SocketAddr> {
        let port = self.config.advertise.unwrap_or(self.config.listen).port();
        Some(SocketAddr::new(source_ip(caller).ok()?, port))
    }
}

/// Returns whether every client of this node can be expected to reach a member at `address`.
pub fn is_usable_by_all_clients(config: &Config, address: SocketAddr) -> bool {
    config.listen.ip().is_loopback() || !is_local_only(config, address)
}

fn is_local_only(config: &Config, address: SocketAddr) -> bool {
    let has_forwarded_ports = config.advertise_source == AdvertiseSource::Given
        && config.advertise.is_some_and(|advertise| advertise.ip().is_loopback());
    address.ip().is_loopback() && !has_forwarded_ports
}

fn source_ip(destination: SocketAddr) -> io::Result<IpAddr> {
    let any: IpAddr = match destination {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    // Connecting a UDP socket selects a route without sending a packet or blocking.
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(destination)?;
    Ok(socket.local_addr()?.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn join_token_has_loopback_addresses_only_if_there_is_no_other() {
        let config = Config::default();
        let addresses = ClientAddresses { config: &config, local_id: NodeId(1), remote: None };
        let parse = |list: &str| -> Vec<SocketAddr> {
            list.split(' ').map(|address| address.parse().expect("an address")).collect()
        };
        for (members, expected) in [
            ("127.0.0.1:1 127.0.0.1:2", "127.0.0.1:1 127.0.0.1:2"),
            ("127.0.1.1:1 10.0.0.2:1 [::1]:3", "10.0.0.2:1"),
            ("10.0.0.2:1 127.0.0.1:2 10.0.0.1:1", "10.0.0.2:1 10.0.0.1:1"),
        ] {
            let members = parse(members);
            let listed = addresses.for_join_token(members[0], members.iter().copied());
            assert_eq!(listed, parse(expected));
        }
    }
}
