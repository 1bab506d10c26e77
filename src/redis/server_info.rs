//! `CONFIG`, `WAIT` and `CLUSTER`: the node and the cluster as Redis clients see them.
//!
//! Every node serves every key, so clients are never redirected. Cluster-aware clients expect a map
//! of 16,384 hash slots to nodes, and combine the replies of all primaries to `DBSIZE`, `KEYS` and
//! `SCAN`. The map therefore has one primary, and the other nodes as its replicas. Only if database 0
//! can use several nodes at once, the slots are divided to spread the load. The map lists only the
//! nodes in this node's region, because the node that receives a command determines which region is
//! local.
//!
//! `READONLY`, `READWRITE` and `ASKING` have no effect.

use std::sync::Arc;

use coterie_core::cluster::system::keyspace::DEFAULT_KEYSPACE_NAME;
use coterie_core::cluster::system::replication::Replication;
use coterie_core::load::quota::QuotaPolicy;
use coterie_core::types::NodeId;
use coterie_node::config::RedisOptions;
use coterie_node::context::quotas::QuotaUsage;
use coterie_node::service::Node;
use coterie_node::service::endpoints::addresses::ClientAddresses;
use coterie_node::service::endpoints::{Endpoint, Endpoints};
use coterie_redis_engine::arguments::to_upper;
use coterie_redis_engine::command::{Argument, CommandError};
use coterie_redis_engine::glob::glob_match;
use coterie_redis_engine::reply::{OK, RespValue};

use crate::clients::Client;
use crate::errors::unknown_subcommand;

/// Number of hash slots in Redis Cluster.
const SLOTS: usize = 16_384;

/// The names of rueidis and valkey-go in `CLIENT SETINFO`.
///
/// These libraries have no setting for cluster mode. They enter it whenever `CLUSTER SLOTS` succeeds,
/// and then panic on any command or transaction whose keys have different slots. After an error that
/// contains the word "cluster", they treat the server as standalone.
const LIBRARIES_THAT_PROBE_SLOTS: [&str; 2] = ["rueidis", "valkey"];

const CLUSTER_MODE_ERROR: &str = "ERR cluster mode is disabled for this client library, which would \
    panic on keys of different slots; set Sentinel.MasterSet to mymaster, or list only one address";

/// Returns the reply to the Redis `CONFIG` command. `CONFIG GET` reports the settings that clients
/// commonly query, with the values of a durable Redis server. `CONFIG RESETSTAT` does nothing.
pub(crate) fn config_reply(node: &Node, keyspace: &str, arguments: &[Argument]) -> RespValue {
    match (&*to_upper(&arguments[1]), &arguments[2..]) {
        ("GET", []) => CommandError::WrongArity("config|get").into(),
        ("GET", patterns) => {
            let usage = quota_usage(node, keyspace);
            let settings = [
                ("appendonly", "yes".to_owned()),
                ("databases", RedisOptions::DATABASE_COUNT.to_string()),
                ("maxclients", node.clients.limit().to_string()),
                ("maxmemory", usage.map_or(0, |usage| usage.quota.max_bytes).to_string()),
                ("maxmemory-policy", eviction_policy(usage).to_owned()),
                ("notify-keyspace-events", String::new()),
                ("proto-max-bulk-len", node.limits().max_call_value_bytes().to_string()),
                ("save", String::new()),
                ("timeout", "0".to_owned()),
            ];
            let requested = settings.into_iter().filter(|(name, _)| {
                let mut patterns = patterns.iter().map(|pattern| pattern.to_ascii_lowercase());
                patterns.any(|pattern| glob_match(&pattern, name.as_bytes()))
            });
            RespValue::map(requested.map(|(name, value)| (name, RespValue::bulk(value))))
        }
        ("RESETSTAT", []) => OK,
        (other, _) => unknown_subcommand("CONFIG", other),
    }
}

/// Returns the storage quota of a database, which clients see as `maxmemory`.
pub(crate) fn quota_usage(node: &Node, keyspace: &str) -> Option<QuotaUsage> {
    node.local.quotas.usage(node.cluster.system_state()?.keyspace_named(keyspace)?.id)
}

/// Returns the `maxmemory-policy` of a database. Job queues warn unless it is `noeviction`.
pub(crate) fn eviction_policy(usage: Option<QuotaUsage>) -> &'static str {
    match usage.map(|usage| usage.quota.policy) {
        Some(QuotaPolicy::Evict) => "allkeys-lru",
        Some(QuotaPolicy::Reject) | None => "noeviction",
    }
}

/// Returns the reply to the Redis `WAIT` command, without waiting. The reply is the keyspace's
/// write quorum minus one, because Redis does not count the primary. There is no need to wait,
/// because a write quorum has already stored each acknowledged write.
pub(crate) fn wait_command_reply(node: &Node, keyspace: &str) -> RespValue {
    let state = node.cluster.system_state();
    // A database that is not created yet will have the replication of the default keyspace.
    let find = |name| state.as_ref()?.keyspace_named(name);
    let keyspace = find(keyspace).or_else(|| find(DEFAULT_KEYSPACE_NAME));
    let has_regions = state.as_ref().is_some_and(|state| !state.regions().is_empty());
    let stored = keyspace.map_or(0, |keyspace| {
        let Replication { factor, write_quorum, .. } = keyspace.replication;
        match keyspace.regions.write_level {
            None => write_quorum,
            Some(level) if has_regions => {
                keyspace.regions.min_responses(level, factor, &node.config.region)
            }
            Some(level) => level.required_responses(factor),
        }
    });
    RespValue::Integer(stored.saturating_sub(1).into())
}

/// A range of Redis hash slots, and the nodes that are listed for it.
struct SlotRange {
    /// The first and the last slot.
    slots: [usize; 2],
    /// The primary, followed by its replicas.
    nodes: Vec<Endpoint>,
}

/// Divides the Redis hash slots evenly among `nodes`, giving each node one contiguous range.
fn divide_slots(nodes: Vec<Endpoint>) -> Vec<SlotRange> {
    let count = nodes.len();
    let start = |index: usize| index * SLOTS / count;
    let range = |(index, node)| SlotRange {
        slots: [start(index), start(index + 1) - 1],
        nodes: vec![node],
    };
    nodes.into_iter().enumerate().map(range).collect()
}

/// Returns the map of hash slots for `client`.
fn slot_map(node: &Node, client: &Client) -> Vec<SlotRange> {
    let mut nodes = serving_nodes(node, client);
    let keyspace = node.config.redis.keyspace_of(0);
    let is_distributed = node.cluster.system_state().is_some_and(|state| {
        state.keyspace_named(&keyspace).is_some_and(|keyspace| keyspace.shards != Some(1))
    });
    if is_distributed || nodes.is_empty() {
        return divide_slots(nodes);
    }
    let best = Endpoints::new(&node.cluster).ok().and_then(|it| it.best_for(&keyspace));
    let best_id = best.map(|best| best.id);
    let local_id = node.local.identity.node_id();
    nodes.sort_by_key(|it| (Some(it.id) != best_id, it.id != local_id));
    vec![SlotRange { slots: [0, SLOTS - 1], nodes }]
}

/// Returns the nodes in this node's region that are up, not drained, and reachable by `client`.
fn serving_nodes(node: &Node, client: &Client) -> Vec<Endpoint> {
    let (Some(state), Ok(attached)) =
        (node.cluster.system_state(), node.cluster.require_cluster_components())
    else {
        return Vec::new();
    };
    let reports = attached.members.member_reports();
    let topology = attached.topology.load();
    let serves = |id: &NodeId| {
        reports.get(id).is_some_and(|report| report.up) && !topology.drained.contains(id)
    };
    let members = state.members().iter().filter(|(id, _)| serves(id));
    let members = members.filter(|(_, entry)| entry.member.region == node.config.region);
    let caller = Arc::clone(&client.activity.lock().caller);
    let addresses = ClientAddresses::new(&node.cluster, Some(&caller));
    members
        .filter_map(|(id, entry)| {
            Some(Endpoint { id: *id, address: addresses.of(*id, &entry.member)? })
        })
        .collect()
}

/// Formats one entry of the `CLUSTER SLOTS` reply.
fn cluster_slots_entry(range: &SlotRange) -> RespValue {
    let nodes = range.nodes.iter().map(|Endpoint { id, address }| {
        let ip = RespValue::bulk(address.ip().to_string());
        let port = RespValue::Integer(address.port().into());
        RespValue::Array(vec![ip, port, RespValue::bulk(id.to_string())])
    });
    RespValue::Array(range.slots.map(RespValue::count).into_iter().chain(nodes).collect())
}

/// Formats one entry of the `CLUSTER SHARDS` reply.
fn cluster_shards_entry(range: &SlotRange) -> RespValue {
    let nodes = range.nodes.iter().enumerate().map(|(index, Endpoint { id, address })| {
        RespValue::map([
            ("id", RespValue::bulk(id.to_string())),
            ("port", RespValue::Integer(address.port().into())),
            ("ip", RespValue::bulk(address.ip().to_string())),
            ("endpoint", RespValue::bulk(address.ip().to_string())),
            ("role", RespValue::bulk(if index == 0 { "master" } else { "replica" })),
            ("replication-offset", RespValue::Integer(0)),
            ("health", RespValue::bulk("online")),
        ])
    });
    RespValue::map([
        ("slots", RespValue::Array(range.slots.map(RespValue::count).into())),
        ("nodes", RespValue::Array(nodes.collect())),
    ])
}

/// Formats the lines of the `CLUSTER NODES` reply for one range.
fn cluster_nodes_lines(range: &SlotRange, local_id: NodeId) -> String {
    let [first, last] = range.slots;
    let line = |Endpoint { id, address }: &Endpoint| {
        let port = address.port();
        let myself = if *id == local_id { "myself," } else { "" };
        let primary = range.nodes[0].id;
        let role = match *id == primary {
            true => format!("master - 0 0 0 connected {first}-{last}"),
            false => format!("slave {primary} 0 0 0 connected"),
        };
        format!("{id} {address}@{port} {myself}{role}\n")
    };
    range.nodes.iter().map(line).collect()
}

/// Returns the reply to the Redis `CLUSTER` command, for any of its subcommands.
pub(crate) fn cluster_command_reply(
    node: &Node,
    client: &Client,
    keyspace: &str,
    arguments: &[Argument],
) -> RespValue {
    let local_id = node.local.identity.node_id();
    let ranges = slot_map(node, client);
    match (&*to_upper(&arguments[1]), &arguments[2..]) {
        ("MYID", []) => RespValue::bulk(local_id.to_string()),
        ("KEYSLOT", [key]) => RespValue::Integer(hash_slot_of_key(key).into()),
        ("SLOTS" | "SHARDS", [])
            if LIBRARIES_THAT_PROBE_SLOTS.iter().any(|name| client.uses_library(name)) =>
        {
            RespValue::error(CLUSTER_MODE_ERROR)
        }
        ("SLOTS", []) => RespValue::Array(ranges.iter().map(cluster_slots_entry).collect()),
        ("SHARDS", []) => RespValue::Array(ranges.iter().map(cluster_shards_entry).collect()),
        ("NODES", []) => {
            let lines = ranges.iter().map(|range| cluster_nodes_lines(range, local_id));
            RespValue::bulk(lines.collect::<String>())
        }
        ("INFO", []) => {
            // The slots say nothing about where keys are stored, so they all fail together.
            let is_ok = !ranges.is_empty() && is_available(node, keyspace);
            let (state, slots_ok) = if is_ok { ("ok", SLOTS) } else { ("fail", 0) };
            RespValue::bulk(format!(
                "cluster_enabled:1\r\ncluster_state:{state}\r\ncluster_slots_assigned:{SLOTS}\r\n\
                 cluster_slots_ok:{slots_ok}\r\ncluster_slots_fail:{slots_failed}\r\n\
                 cluster_known_nodes:{nodes}\r\ncluster_size:{count}\r\n",
                slots_failed = SLOTS - slots_ok,
                nodes = ranges.iter().map(|range| range.nodes.len()).sum::<usize>(),
                count = ranges.len(),
            ))
        }
        (other, _) => unknown_subcommand("CLUSTER", other),
    }
}

/// Returns whether all keys of a database can be read and written through this node, by the same
/// count as `coterie status`. A database that is not created yet needs a majority of the members.
fn is_available(node: &Node, keyspace: &str) -> bool {
    let Ok(endpoints) = Endpoints::new(&node.cluster) else { return false };
    if !endpoints.has_keyspace(keyspace) {
        return !endpoints.is_cut_off(keyspace);
    }
    let quorums = node.reports.status().quorums;
    quorums.is_some_and(|it| !it.unavailable_keyspaces.iter().any(|name| name == keyspace))
}

/// Returns the hash slot of a key: the CRC16 of its hash tag or, without one, of the whole key
/// (Redis Cluster specification, "Key distribution model" and "Hash tags").
fn hash_slot_of_key(key: &[u8]) -> u16 {
    let find = |text: &[u8], delimiter| text.iter().position(|byte| *byte == delimiter);
    let tag = find(key, b'{').map(|start| &key[start + 1..]);
    let tag = tag.and_then(|rest| find(rest, b'}').map(|end| &rest[..end]));
    let hashed = tag.filter(|tag| !tag.is_empty()).unwrap_or(key);
    let shift = |crc: u16, _| (crc << 1) ^ if crc & 0x8000 == 0 { 0 } else { 0x1021 };
    let crc = hashed.iter().fold(0, |crc, byte| (0..8).fold(crc ^ (u16::from(*byte) << 8), shift));
    crc % SLOTS as u16
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn key_hash_slots_match_redis() {
        let cases = [
            ("123456789", 12739),
            ("foo{123456789}bar", 12739),
            ("{123456789}{a}", 12739),
            ("8xjx7vWrfPq54mKfFD3Y1CcjjofpnAcQ", 5458),
            ("foo}123456789", 6965),
        ];
        for (key, expected) in cases {
            assert_eq!(hash_slot_of_key(key.as_bytes()), expected, "{key}");
        }
        assert_ne!(
            hash_slot_of_key(b"{}a"),
            hash_slot_of_key(b"{}b"),
            "an empty hash tag is ignored"
        );
    }

    proptest! {
        #[test]
        fn every_slot_has_exactly_one_node(count in 1..200_u64) {
            let address = SocketAddr::from(([127, 0, 0, 1], 7400));
            let ranges = divide_slots((0..count).map(|id| Endpoint { id: NodeId(id), address }).collect());
            let mut next = 0;
            for SlotRange { slots: [first, last], .. } in ranges {
                prop_assert_eq!(first, next);
                prop_assert!(last - first <= SLOTS / count as usize);
                next = last + 1;
            }
            prop_assert_eq!(next, SLOTS);
        }
    }
}
