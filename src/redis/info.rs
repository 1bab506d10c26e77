//! The `INFO` command. It describes this node, except for the numbers of keys, and the storage
//! quota of the selected database. A figure that the node does not know is never reported as zero.
//!
//! Each replica counts `expired_keys`, so the nodes' values must not be added. `keys` and `expires`
//! are `unknown` if a leader does not respond in 500 ms, `avg_ttl` is always 0, and a quorum
//! database is listed as `uncounted_dbN`.

use std::fmt::Write;
use std::sync::atomic::Ordering;
use std::time::Duration;

use coterie_core::cluster::system::keyspace::Mode;
use coterie_core::ring::partition_ids;
use coterie_node::telemetry::process::{cpu_seconds, peak_resident_bytes, resident_bytes};
use coterie_redis_engine::arguments::to_upper;
use coterie_redis_engine::command::Argument;
use coterie_redis_engine::reply::{RespResult, RespValue};
use futures_util::future::join_all;

use crate::database::{Database, DatabaseClient, DatabaseName};
use crate::errors::{PERMISSION_DENIED, error_cause, error_reply};
use crate::server_info::{eviction_policy, quota_usage};
use crate::state::ServerState;
use crate::statistics::{CommandTotals, Rate};
use crate::{scan, shard};

/// The Redis version whose commands and replies are emulated.
pub(crate) const REDIS_VERSION: &str = "7.2.0";

/// How long `INFO` waits for the size of a database before it reports it as unknown.
const KEY_COUNT_TIMEOUT: Duration = Duration::from_millis(500);

const SECTIONS: [&str; 10] = [
    "Server",
    "Clients",
    "Memory",
    "Persistence",
    "Stats",
    "Replication",
    "CPU",
    "Commandstats",
    "Cluster",
    "Keyspace",
];

/// Executes the Redis `INFO` command.
pub(crate) async fn run_info_command(
    server: &ServerState,
    client: DatabaseClient<'_>,
    keyspace: &str,
    arguments: &[Argument],
) -> RespValue {
    let requested: Vec<String> = arguments[1..].iter().map(|name| to_upper(name)).collect();
    let is_requested = |name: &str| requested.iter().any(|other| other.eq_ignore_ascii_case(name));
    let wants_all = is_requested("all") || is_requested("everything");
    let wants_default = requested.is_empty() || is_requested("default");
    let mut sections = Vec::new();
    for title in SECTIONS {
        if !(wants_all || is_requested(title) || wants_default && title != "Commandstats") {
            continue;
        }
        let mut text = format!("# {title}\r\n");
        for (name, value) in section_fields(server, keyspace, title) {
            let _infallible = write!(text, "{name}:{value}\r\n");
        }
        if title == "Commandstats" {
            let commands = server.statistics.lock().commands.clone();
            text.extend(commands.into_iter().map(|(name, totals)| describe_command(name, totals)));
        }
        if title == "Keyspace" {
            let mut lines = Vec::new();
            for name in server.databases.all() {
                lines.push(describe_database(client, name));
            }
            text.extend(join_all(lines).await.into_iter().flatten());
        }
        sections.push(text);
    }
    RespValue::bulk(sections.join("\r\n"))
}

fn section_fields(
    server: &ServerState,
    keyspace: &str,
    title: &str,
) -> Vec<(&'static str, String)> {
    let node = &server.node;
    let usage = quota_usage(node, keyspace);
    match title {
        "Server" => {
            let uptime_seconds = node.local.env.now().since(server.started_at).as_secs();
            vec![
                ("redis_version", REDIS_VERSION.to_owned()),
                // Some clients disable `SELECT` if the mode is `cluster`.
                ("redis_mode", "standalone".to_owned()),
                ("coterie_version", env!("CARGO_PKG_VERSION").to_owned()),
                ("os", std::env::consts::OS.to_owned()),
                ("arch_bits", usize::BITS.to_string()),
                ("process_id", std::process::id().to_string()),
                ("run_id", node.local.identity.node_id().to_string()),
                ("tcp_port", node.config.listen.port().to_string()),
                ("uptime_in_seconds", uptime_seconds.to_string()),
                ("uptime_in_days", (uptime_seconds / 86_400).to_string()),
            ]
        }
        "Clients" => {
            let clients = server.clients.all();
            let blocked = clients.iter().filter(|client| client.activity.lock().is_blocked);
            vec![
                ("connected_clients", clients.len().to_string()),
                ("maxclients", node.clients.limit().to_string()),
                ("blocked_clients", blocked.count().to_string()),
            ]
        }
        "Memory" => {
            let resident = resident_bytes();
            // Monitoring tools compare this with `maxmemory`.
            let used = usage.map_or(resident, |it| it.is_measured.then_some(it.used_bytes));
            let peak = peak_resident_bytes().max(used);
            let in_bytes = |bytes: u64| bytes.to_string();
            let in_mebibytes = |bytes: u64| format!("{:.2}M", bytes as f64 / f64::from(1 << 20));
            let fields = [
                ("used_memory", used.map(in_bytes)),
                ("used_memory_human", used.map(in_mebibytes)),
                ("used_memory_peak", peak.map(in_bytes)),
                ("used_memory_peak_human", peak.map(in_mebibytes)),
                ("used_memory_rss", resident.map(in_bytes)),
                ("number_of_cached_scripts", Some(server.scripts.len().to_string())),
                ("maxmemory", Some(in_bytes(usage.map_or(0, |usage| usage.quota.max_bytes)))),
                ("maxmemory_policy", Some(eviction_policy(usage).to_owned())),
            ];
            fields.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
        }
        "Persistence" => vec![
            ("loading", u8::from(!node.cluster.readiness().ready).to_string()),
            ("aof_enabled", "1".to_owned()),
        ],
        "Stats" => {
            let connections = server.connections_received.load(Ordering::Relaxed);
            let subscriptions = server.pubsub.counts();
            let metrics = &node.local.metrics;
            let in_kibibytes = |rate: Rate| format!("{:.2}", rate.per_second / 1024.0);
            let mut statistics = server.statistics.lock();
            statistics.update_rates(node.local.env.now(), metrics);
            vec![
                ("total_connections_received", connections.to_string()),
                ("total_commands_processed", statistics.total_calls().to_string()),
                ("instantaneous_ops_per_sec", format!("{:.0}", statistics.command_rate.per_second)),
                ("total_net_input_bytes", metrics.redis_received_bytes.get().to_string()),
                ("total_net_output_bytes", metrics.redis_sent_bytes.get().to_string()),
                ("instantaneous_input_kbps", in_kibibytes(statistics.received_byte_rate)),
                ("instantaneous_output_kbps", in_kibibytes(statistics.sent_byte_rate)),
                ("keyspace_hits", metrics.redis_key_hits.get().to_string()),
                ("keyspace_misses", metrics.redis_key_misses.get().to_string()),
                ("expired_keys", metrics.keys_expired.get().to_string()),
                ("evicted_keys", usage.map_or(0, |usage| usage.evicted_keys).to_string()),
                ("pubsub_channels", subscriptions.channels.to_string()),
                ("pubsub_patterns", subscriptions.patterns.to_string()),
                ("pubsubshard_channels", subscriptions.shard_channels.to_string()),
            ]
        }
        "Replication" => vec![("role", "master".to_owned()), ("connected_slaves", "0".to_owned())],
        "CPU" => {
            let Some(seconds) = cpu_seconds() else { return Vec::new() };
            vec![
                ("used_cpu_sys", format!("{:.6}", seconds.system)),
                ("used_cpu_user", format!("{:.6}", seconds.user)),
            ]
        }
        // Cluster-aware clients require this value.
        "Cluster" => vec![("cluster_enabled", "1".to_owned())],
        _ => Vec::new(),
    }
}

/// Returns the line of a command in the section `commandstats`.
fn describe_command(name: &str, CommandTotals { calls, time }: CommandTotals) -> String {
    let total_us = time.as_micros();
    let mean_us = total_us as f64 / calls as f64;
    format!("cmdstat_{name}:calls={calls},usec={total_us},usec_per_call={mean_us:.2}\r\n")
}

/// The size of a database that the caller may read.
enum DatabaseSize {
    Counted {
        keys: i64,
        expires: i64,
    },
    /// Counting the keys of a quorum keyspace would read all of them.
    NotCounted,
}

/// Returns the line of a database in the keyspace section. As in Redis, an empty database has none.
/// Neither does one that the caller may not read.
async fn describe_database(client: DatabaseClient<'_>, name: &DatabaseName) -> Option<String> {
    let number = name.number?;
    // The average TTL is not known, but parsers require the field.
    Some(match measure_database(client, name).await {
        Ok(DatabaseSize::Counted { keys: 0, .. }) => return None,
        Ok(DatabaseSize::Counted { keys, expires }) => {
            format!("db{number}:keys={keys},expires={expires},avg_ttl=0\r\n")
        }
        Ok(DatabaseSize::NotCounted) => format!("uncounted_db{number}:use DBSIZE\r\n"),
        Err(error) if error_cause(&error).code == PERMISSION_DENIED => return None,
        Err(_) => format!("db{number}:keys=unknown,expires=unknown,avg_ttl=0\r\n"),
    })
}

async fn measure_database(
    client: DatabaseClient<'_>,
    name: &DatabaseName,
) -> RespResult<DatabaseSize> {
    let empty = DatabaseSize::Counted { keys: 0, expires: 0 };
    // Consult the local state first, because opening an unknown keyspace queries the system group.
    let state = client.node.cluster.system_state();
    if state.is_some_and(|state| state.keyspace_named(&name.keyspace).is_none()) {
        return Ok(empty);
    }
    let Some(mut database) = Database::open(client, name).await? else { return Ok(empty) };
    database.authorize_all_keys(false).map_err(error_reply)?;
    if database.layout.mode != Mode::Strong {
        return Ok(DatabaseSize::NotCounted);
    }
    database.options.timeout = Some(KEY_COUNT_TIMEOUT);
    let mut calls = Vec::new();
    for shard in partition_ids(database.layout.shard_count()) {
        calls.push(shard::execute_one(&database, shard, scan::bare_command("info")));
    }
    let mut keys = 0;
    let mut expires = 0;
    for reply in join_all(calls).await {
        let RespValue::Array(counts) = &reply else { return Err(reply) };
        let [RespValue::Integer(total), RespValue::Integer(expiring)] = counts[..] else {
            return Err(reply);
        };
        keys += total;
        expires += expiring;
    }
    Ok(DatabaseSize::Counted { keys, expires })
}
