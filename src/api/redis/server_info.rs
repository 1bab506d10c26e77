//! The node and its cluster, as clients of Redis ask about them.
//!
//! Every node serves every key. Clients that spread over a cluster want to hear which node has
//! which of 16,384 slots, so these are dealt out evenly to the nodes that serve. A client that goes
//! by them is never sent elsewhere.

use std::net::SocketAddr;

use bytes::Bytes;

use crate::api::redis::commands::upper;
use crate::api::redis::plan::Prepared;
use crate::api::redis::reply::{OK, Value};
use crate::api::redis::scan::{PATTERN_BYTES_MAX, matches};
use crate::node::service::Node;
use crate::types::NodeId;

/// The version of Redis whose commands and replies these are.
pub(crate) const VERSION: &str = "7.2.0";

/// Slots of a cluster.
const SLOTS: usize = 16_384;

/// The settings that clients ask for, as a Redis that loses nothing would have them.
const SETTINGS: [(&str, &str); 5] = [
    ("appendonly", "yes"),
    ("databases", "16"),
    ("maxmemory", "0"),
    ("maxmemory-policy", "noeviction"),
    ("save", ""),
];

/// `INFO`, with all its sections.
pub(crate) fn info(node: &Node) -> Value {
    let (connected, _) = node.clients.count();
    // Clients that spread over nodes look at `cluster_enabled`. Others would do without databases,
    // which here are keyspaces, if `redis_mode` said the same.
    Value::text(format!(
        "# Server\r\nredis_version:{VERSION}\r\nredis_mode:standalone\r\ncoterie_version:{}\r\n\
         tcp_port:{}\r\n\r\n# Clients\r\nconnected_clients:{connected}\r\nmaxclients:{}\r\n\r\n\
         # Persistence\r\nloading:{}\r\naof_enabled:1\r\n\r\n# Replication\r\nrole:master\r\n\r\n\
         # Cluster\r\ncluster_enabled:1\r\n",
        env!("CARGO_PKG_VERSION"),
        node.config.listen.port(),
        node.clients.max,
        u8::from(!node.serving().ready),
    ))
}

/// `CONFIG GET`. Nothing can be set by it.
pub(crate) fn config(arguments: &[Bytes], _now_ms: u64) -> Prepared {
    Err(match (&*upper(&arguments[1]), &arguments[2..]) {
        ("GET", []) => Value::wrong_number("config|get"),
        ("GET", patterns) => {
            let is_asked = |(name, _): &&(&str, &str)| {
                let mut patterns = patterns.iter().filter(|it| it.len() <= PATTERN_BYTES_MAX);
                patterns.any(|it| matches(&it.to_ascii_lowercase(), name.as_bytes()))
            };
            let asked = SETTINGS.iter().filter(is_asked);
            Value::Map(asked.flat_map(|(name, value)| [*name, *value].map(Value::text)).collect())
        }
        ("RESETSTAT", []) => OK,
        (other, _) => Value::unknown_subcommand("CONFIG", other),
    })
}

/// `WAIT`: how many other nodes have each write by the time that it is answered.
pub(crate) fn wait(node: &Node, keyspace: &str) -> Value {
    let state = node.system();
    let keyspace = state.as_ref().and_then(|state| state.keyspace_named(keyspace));
    let others = keyspace.map_or(0, |it| it.replication.write_quorum.saturating_sub(1));
    Value::Number(others.into())
}

/// A node that serves, and where; with the first of its slots and the last.
type Dealt = (NodeId, SocketAddr, [usize; 2]);

/// Deals the slots out to these nodes.
fn deal(nodes: Vec<(NodeId, SocketAddr)>) -> Vec<Dealt> {
    let count = nodes.len();
    let begin = |at: usize| at * SLOTS / count;
    let slots = |at| [begin(at), begin(at + 1) - 1];
    nodes.into_iter().enumerate().map(|(at, (node, to))| (node, to, slots(at))).collect()
}

/// The nodes to which clients may go.
fn serving(node: &Node) -> Vec<(NodeId, SocketAddr)> {
    let (Some(state), Ok(attached)) = (node.system(), node.attached()) else { return Vec::new() };
    let reports = attached.members.reports();
    let topology = attached.topology.load();
    let serves = |id: &NodeId| {
        reports.get(id).is_some_and(|report| report.up) && !topology.drained.contains(id)
    };
    let members = state.members().iter().filter(|(id, _)| serves(id));
    members.map(|(id, known)| (*id, known.member.client_address)).collect()
}

/// A node as `CLUSTER SLOTS` has it.
fn range((node, address, slots): &Dealt) -> Value {
    let [first, last] = slots.map(|slot| Value::Number(slot as i64));
    let ip = Value::text(address.ip().to_string());
    let port = Value::Number(address.port().into());
    Value::List(vec![first, last, Value::List(vec![ip, port, Value::text(node.to_string())])])
}

/// A node as `CLUSTER SHARDS` has it.
fn details((node, address, slots): &Dealt) -> Value {
    let details = Value::map([
        ("id", Value::text(node.to_string())),
        ("port", Value::Number(address.port().into())),
        ("ip", Value::text(address.ip().to_string())),
        ("endpoint", Value::text(address.ip().to_string())),
        ("role", Value::text("master")),
        ("replication-offset", Value::Number(0)),
        ("health", Value::text("online")),
    ]);
    let slots = slots.map(|slot| Value::Number(slot as i64));
    Value::map([("slots", Value::List(slots.into())), ("nodes", Value::List(vec![details]))])
}

/// `CLUSTER` with its forms.
pub(crate) fn cluster(node: &Node, arguments: &[Bytes]) -> Value {
    let own = node.local.identity.node_id();
    let dealt = deal(serving(node));
    match (&*upper(&arguments[1]), &arguments[2..]) {
        ("MYID", []) => Value::text(own.to_string()),
        ("KEYSLOT", [key]) => Value::Number(slot(key).into()),
        ("SLOTS", []) => Value::List(dealt.iter().map(range).collect()),
        ("SHARDS", []) => Value::List(dealt.iter().map(details).collect()),
        ("NODES", []) => {
            let line = |(node, address, [first, last]): &Dealt| {
                let port = address.port();
                let myself = if *node == own { "myself," } else { "" };
                format!("{node} {address}@{port} {myself}master - 0 0 0 connected {first}-{last}\n")
            };
            Value::text(dealt.iter().map(line).collect::<String>())
        }
        ("INFO", []) => Value::text(format!(
            "cluster_enabled:1\r\ncluster_state:{}\r\ncluster_slots_assigned:{SLOTS}\r\n\
             cluster_slots_ok:{SLOTS}\r\ncluster_known_nodes:{count}\r\ncluster_size:{count}\r\n",
            if dealt.is_empty() { "fail" } else { "ok" },
            count = dealt.len(),
        )),
        (other, _) => Value::unknown_subcommand("CLUSTER", other),
    }
}

/// The slot of a key: by its tag, if it has one (Redis Cluster specification, "Key distribution
/// model" and "Hash tags").
fn slot(key: &[u8]) -> u16 {
    let place = |text: &[u8], mark| text.iter().position(|byte| *byte == mark);
    let tag = place(key, b'{').map(|begin| &key[begin + 1..]);
    let tag = tag.and_then(|rest| place(rest, b'}').map(|end| &rest[..end]));
    let hashed = tag.filter(|tag| !tag.is_empty()).unwrap_or(key);
    let shift = |sum: u16, _| (sum << 1) ^ if sum & 0x8000 == 0 { 0 } else { 0x1021 };
    let sum = hashed.iter().fold(0, |sum, byte| (0..8).fold(sum ^ (u16::from(*byte) << 8), shift));
    sum % SLOTS as u16
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn slots_are_those_of_redis() {
        let cases = [
            ("123456789", 12739),
            ("foo{123456789}bar", 12739),
            ("{123456789}{a}", 12739),
            ("8xjx7vWrfPq54mKfFD3Y1CcjjofpnAcQ", 5458),
            ("foo}123456789", 6965),
        ];
        for (key, expected) in cases {
            assert_eq!(slot(key.as_bytes()), expected, "{key}");
        }
        assert_ne!(slot(b"{}a"), slot(b"{}b"), "an empty tag is none");
    }

    proptest! {
        #[test]
        fn every_slot_has_one_node(count in 1..200_u64) {
            let address = SocketAddr::from(([127, 0, 0, 1], 7400));
            let dealt = deal((0..count).map(|id| (NodeId(id), address)).collect());
            let mut next = 0;
            for (.., [first, last]) in dealt {
                prop_assert_eq!(first, next);
                prop_assert!(last - first <= SLOTS / count as usize);
                next = last + 1;
            }
            prop_assert_eq!(next, SLOTS);
        }
    }
}
