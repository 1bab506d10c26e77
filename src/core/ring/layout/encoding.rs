//! The compact JSON encoding of a layout.
//!
//! The whole system state is written for every change, and it holds several layouts while
//! partitions move. Members with equal attributes are therefore grouped, and each rank is a base64
//! string of varints, which are indices into the members in order of node ID. With 256 partitions,
//! N = 3 and 75 nodes, a layout takes about 2.5 kB.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use prost::encoding::{decode_varint, encode_varint};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::ring::layout::{Layout, RingMember, Table, sorted_members};
use crate::ring::tokens::Partitioning;
use crate::types::NodeId;

#[derive(Serialize, Deserialize)]
struct EncodedLayout {
    partitions: u32,
    members: Vec<MemberGroup>,
    /// The token seeds that differ from the ID of their node.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    token_seeds: BTreeMap<NodeId, NodeId>,
    cluster: Vec<String>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    regions: BTreeMap<String, Vec<String>>,
}

/// The members that have the same attributes.
#[derive(Serialize, Deserialize)]
struct MemberGroup {
    #[serde(default, skip_serializing_if = "String::is_empty")]
    region: String,
    zone: String,
    vnodes: u32,
    nodes: Vec<NodeId>,
}

impl Serialize for Layout {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut groups: BTreeMap<_, Vec<NodeId>> = BTreeMap::new();
        for member in self.members() {
            groups.entry((member.location(), member.vnodes)).or_default().push(member.node);
        }
        let groups = groups.into_iter().map(|(((region, zone), vnodes), nodes)| MemberGroup {
            region: region.to_owned(),
            zone: zone.to_owned(),
            vnodes,
            nodes,
        });
        let seeds = self.members().iter().map(|member| (member.node, member.token_seed));
        let regions = self.0.regions.iter();
        let encoded = EncodedLayout {
            partitions: self.partitioning().partition_count(),
            members: groups.collect(),
            token_seeds: seeds.filter(|(node, seed)| node != seed).collect(),
            cluster: encode_table(&self.0.cluster),
            regions: regions.map(|(name, table)| (name.clone(), encode_table(table))).collect(),
        };
        encoded.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Layout {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Layout, D::Error> {
        let encoded = EncodedLayout::deserialize(deserializer)?;
        let partitioning = Partitioning::new(encoded.partitions).map_err(de::Error::custom)?;
        let mut members = Vec::new();
        for MemberGroup { region, zone, vnodes, nodes } in &encoded.members {
            members.extend(nodes.iter().map(|node| RingMember {
                node: *node,
                token_seed: *encoded.token_seeds.get(node).unwrap_or(node),
                region: region.clone(),
                zone: zone.clone(),
                vnodes: *vnodes,
            }));
        }
        let members = sorted_members(&members).map_err(de::Error::custom)?;
        let decode = |ranks: &[String]| {
            decode_table(ranks, encoded.partitions, &members).ok_or_else(|| {
                <D::Error as de::Error>::custom(
                    "a layout does not name a member for each partition",
                )
            })
        };
        let cluster = decode(&encoded.cluster)?;
        let mut regions = BTreeMap::new();
        for (name, ranks) in &encoded.regions {
            regions.insert(name.clone(), decode(ranks)?);
        }
        Ok(Layout::from_tables(partitioning, members, cluster, regions))
    }
}

fn encode_table(table: &Table) -> Vec<String> {
    let encode_rank = |rank: &Vec<u32>| {
        let mut bytes = Vec::with_capacity(2 * rank.len());
        rank.iter().for_each(|member| encode_varint(u64::from(*member), &mut bytes));
        STANDARD_NO_PAD.encode(bytes)
    };
    table.ranks.iter().map(encode_rank).collect()
}

/// Returns `None` unless each rank has the index of a member for every partition.
fn decode_table(ranks: &[String], partitions: u32, members: &[RingMember]) -> Option<Table> {
    let decode_rank = |text: &String| {
        let bytes = STANDARD_NO_PAD.decode(text).ok()?;
        let mut rest = bytes.as_slice();
        let indices = (0..partitions).map(|_| {
            let index = decode_varint(&mut rest).ok()?;
            (index < members.len() as u64).then_some(index as u32)
        });
        let rank: Option<Vec<u32>> = indices.collect();
        rank.filter(|_| rest.is_empty())
    };
    Some(Table::new(ranks.iter().map(decode_rank).collect::<Option<_>>()?, members))
}
