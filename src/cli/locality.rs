//! Selects the nodes in the client's region and zone.
//!
//! The node that receives a request determines which region is local. Commands that read or write
//! keys therefore replace the listed nodes with the members in the region, and never fail over to
//! another region. Administration commands keep the listed nodes, because many of them apply to the
//! contacted node.

use std::collections::BTreeSet;

use coterie_proto::states::MemberState;
use coterie_proto::v1;

use crate::cli::connection::ClusterEndpoints;
use crate::cli::failure::{Failure, Result};

/// The location of the client. The flags have a prefix, because `--region` and `--zone` are
/// settings of `coterie serve`.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct LocalityArgs {
    /// Read and write keys only through nodes in this region, which the local levels then refer to
    /// [default: use the nodes of --node].
    #[arg(long, global = true, env = "COTERIE_CLIENT_REGION", value_name = "REGION")]
    client_region: Option<String>,
    /// Prefer the nodes in this zone when reading and writing keys.
    #[arg(long, global = true, env = "COTERIE_CLIENT_ZONE", value_name = "ZONE")]
    client_zone: Option<String>,
}

impl LocalityArgs {
    fn region(&self) -> Option<&str> {
        self.client_region.as_deref().filter(|region| !region.is_empty())
    }

    fn zone(&self) -> Option<&str> {
        self.client_zone.as_deref().filter(|zone| !zone.is_empty())
    }

    /// Returns the endpoints of the members in the client's region, nearest first. Returns
    /// `cluster` unchanged if neither a region nor a zone is set.
    pub(crate) async fn select_nodes(&self, cluster: ClusterEndpoints) -> Result<ClusterEndpoints> {
        if self.region().is_none() && self.zone().is_none() {
            return Ok(cluster);
        }
        let status = cluster.fetch_status().await?;
        let nodes = self.nearest_members(&status)?;
        if cluster.is_proxied() {
            return Err(Failure::invalid_usage(format!(
                "--client-region and --client-zone need direct connections to the members, but {} \
                 is not a member's address; omit them, and pass an address in the region to --node",
                cluster.first_node()
            )));
        }
        ClusterEndpoints::new(&nodes, cluster.timeout)
    }

    /// Returns the addresses of the members in the region: first those that are up, and among them
    /// first those in the zone. The region defaults to that of the node that sent `status`.
    fn nearest_members(&self, status: &v1::NodeReport) -> Result<Vec<String>> {
        let is_responder = |member: &v1::Member| member.node_id == status.node_id;
        let responder = status.members.iter().find(|member| is_responder(member));
        let region = self.region().or(responder.map(|member| &*member.region)).unwrap_or_default();
        let mut members: Vec<&v1::Member> =
            status.members.iter().filter(|member| member.region == region).collect();
        if members.is_empty() {
            return Err(unknown_region_error(region, &status.members));
        }
        members.sort_by_key(|member| {
            (
                member.state() != MemberState::Up,
                self.zone() != Some(&member.zone),
                !is_responder(member),
            )
        });
        Ok(members.iter().map(|member| member.client_address.clone()).collect())
    }
}

fn unknown_region_error(region: &str, members: &[v1::Member]) -> Failure {
    let regions = members.iter().map(|member| member.region.as_str());
    let regions: BTreeSet<&str> = regions.filter(|region| !region.is_empty()).collect();
    let remedy = match regions.is_empty() {
        true => "the cluster has no regions, so omit the option".to_owned(),
        false => format!("use one of {}", Vec::from_iter(regions).join(", ")),
    };
    Failure::invalid_usage(format!("--client-region: no node is in region {region:?}; {remedy}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_of_the_region_are_ordered_by_liveness_and_zone() {
        let nodes = [("us", "a", "up"), ("eu", "a", "down"), ("eu", "b", "up"), ("eu", "c", "up")];
        let members = nodes.map(|(region, zone, state)| v1::Member {
            node_id: format!("{region}-{zone}"),
            client_address: format!("{region}-{zone}"),
            region: region.to_owned(),
            zone: zone.to_owned(),
            state: state.to_owned(),
            ..Default::default()
        });
        let node_id = "us-a".to_owned();
        let status = v1::NodeReport { node_id, members: members.into(), ..Default::default() };
        let select = |region: &str, zone: &str| {
            let client_region = Some(region.to_owned());
            let client_zone = Some(zone.to_owned());
            LocalityArgs { client_region, client_zone }.nearest_members(&status).ok()
        };
        assert_eq!(select("eu", "c").unwrap(), ["eu-c", "eu-b", "eu-a"]);
        assert_eq!(select("eu", "a").unwrap(), ["eu-b", "eu-c", "eu-a"]);
        assert_eq!(select("", "b").unwrap(), ["us-a"]);
        assert_eq!(select("ap", ""), None);
    }
}
