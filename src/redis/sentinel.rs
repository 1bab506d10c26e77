//! The discovery commands and events of Redis Sentinel, with which clients find a healthy node.
//!
//! Every node acts as both a Sentinel and a server. The "master" that it reports is only the node
//! that [`Endpoints`] recommends: all nodes accept writes, so it is harmless if two of them
//! disagree. See `docs/internals/redis.md`.
//!
//! A node is *cut off* if it reaches no majority of the database's replicas or, for a sharded,
//! quorum or missing keyspace, less than half of both its region and the cluster. It then replies
//! `NOQUORUM` to `CKQUORUM`, and closes a connection after `LOADING`.
//!
//! `SENTINELS` lists the other healthy nodes. `+switch-master` is sent when any node stops being
//! healthy and again five seconds later, but not for a leader change alone; a pattern receives it
//! only if it equals the channel's name. Clients cannot publish to Sentinel's channels, and need no
//! permission to subscribe. `INFO` never reports `redis_mode:sentinel`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use coterie_core::cluster::access::Caller;
use coterie_core::kv::RequestError;
use coterie_core::types::Moment;
use coterie_node::config::RedisOptions;
use coterie_node::service::Node;
use coterie_node::service::endpoints::addresses::ClientAddresses;
use coterie_node::service::endpoints::{Endpoint, Endpoints};
use coterie_redis_engine::arguments::to_upper;
use coterie_redis_engine::command::{Argument, CommandError};
use coterie_redis_engine::reply::{RespResult, RespValue};

use crate::errors::{error_reply, unknown_subcommand};

/// The channels on which a node directs clients to another node. node-redis omits the plus sign.
pub(crate) const SWITCH_CHANNELS: [&str; 2] = ["+switch-master", "switch-master"];

/// The patterns of node-redis that are not simply the name of a channel. They match only
/// [`SILENT_CHANNELS`].
const EVENT_PATTERNS: [&str; 2] = ["[-+]odown", "[-+]sdown"];

/// The other channels to which Sentinel clients subscribe. They have no messages, but clients name
/// them in the same command, which must not fail.
const SILENT_CHANNELS: [&str; 9] = [
    "+odown",
    "+reboot",
    "+replica-reconf-done",
    "+sdown",
    "+sentinel",
    "+slave",
    "+slave-reconf-done",
    "-odown",
    "-sdown",
];

/// The minimum time between two checks for failed nodes, which bounds their cost on a busy
/// subscription.
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The time after which an announcement is repeated once.
///
/// A node that is being cut off loses its peers one at a time, and may recommend itself in between.
/// Some clients follow the latest message from any node, so the majority must send the last one.
/// The delay exceeds the four seconds in which a node notices a dead connection.
const REPEAT_DELAY: Duration = Duration::from_secs(5);

/// What a client looks up by its "master name".
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Service {
    /// The first database that exists, under the name that most Sentinel deployments use.
    Default,
    /// The database with this number.
    Database(u8),
}

impl Service {
    fn all() -> impl Iterator<Item = Service> {
        let databases = (0..RedisOptions::DATABASE_COUNT).map(Service::Database);
        std::iter::once(Service::Default).chain(databases)
    }

    fn find(name: &[u8]) -> RespResult<Service> {
        Service::all().find(|service| service.name().as_bytes() == name).ok_or_else(|| {
            RespValue::error(
                "ERR No such master with that name; use mymaster, or redis-N for database N",
            )
        })
    }

    fn name(self) -> String {
        match self {
            Service::Default => "mymaster".to_owned(),
            Service::Database(number) => format!("redis-{number}"),
        }
    }
}

/// This node's current view of the services.
struct Sentinel<'a> {
    node: &'a Node,
    endpoints: Endpoints<'a>,
}

impl<'a> Sentinel<'a> {
    fn new(node: &'a Node, caller: &Caller) -> Result<Self, RequestError> {
        let addresses = ClientAddresses::new(&node.cluster, Some(caller));
        Ok(Sentinel { node, endpoints: Endpoints::new(&node.cluster)?.reachable_at(addresses) })
    }

    /// Returns the node that the clients of `service` should use.
    fn master(&self, service: Service) -> RespResult<Endpoint> {
        let options = &self.node.config.redis;
        let exists = |number: &u8| self.endpoints.has_keyspace(&options.keyspace_of(*number));
        let number = match service {
            Service::Default => (0..RedisOptions::DATABASE_COUNT).find(exists).unwrap_or(0),
            Service::Database(number) => number,
        };
        self.endpoints.best_for(&options.keyspace_of(number)).ok_or_else(|| {
            error_reply(RequestError::not_serving(
                "this node cannot reach a majority of the database's nodes; try another node",
            ))
        })
    }

    fn peers(&self) -> impl Iterator<Item = Endpoint> {
        let local_id = self.node.local.identity.node_id();
        self.endpoints.healthy().filter(move |endpoint| endpoint.id != local_id)
    }

    fn describe_master(&self, service: Service) -> RespResult {
        let Endpoint { id, address } = self.master(service)?;
        Ok(RespValue::map([
            ("name", RespValue::bulk(service.name())),
            ("ip", RespValue::bulk(address.ip().to_string())),
            ("port", RespValue::bulk(address.port().to_string())),
            ("runid", RespValue::bulk(id.to_string())),
            ("flags", RespValue::bulk("master")),
            ("role-reported", RespValue::bulk("master")),
            ("num-slaves", RespValue::bulk("0")),
            ("num-other-sentinels", RespValue::bulk(self.peers().count().to_string())),
            // Each node decides alone.
            ("quorum", RespValue::bulk("1")),
        ]))
    }
}

fn describe_peer(Endpoint { id, address }: Endpoint) -> RespValue {
    RespValue::map([
        // Older clients connect to the name.
        ("name", RespValue::bulk(address.to_string())),
        ("ip", RespValue::bulk(address.ip().to_string())),
        ("port", RespValue::bulk(address.port().to_string())),
        ("runid", RespValue::bulk(id.to_string())),
        ("flags", RespValue::bulk("sentinel")),
    ])
}

/// Executes the Redis `SENTINEL` command.
pub(crate) fn run_sentinel_command(
    node: &Node,
    caller: &Caller,
    arguments: &[Argument],
) -> RespResult {
    let sentinel = Sentinel::new(node, caller).map_err(error_reply)?;
    let service = || match arguments {
        [_, _, name] => Service::find(name),
        _ => Err(CommandError::WrongArity("sentinel").into()),
    };
    match &*to_upper(&arguments[1]) {
        "GET-MASTER-ADDR-BY-NAME" if arguments.len() == 3 && service().is_err() => {
            Ok(RespValue::NullArray)
        }
        "GET-MASTER-ADDR-BY-NAME" => {
            let address = sentinel.master(service()?)?.address;
            Ok(RespValue::bulks([address.ip().to_string(), address.port().to_string()]))
        }
        "MASTER" => sentinel.describe_master(service()?),
        "MASTERS" | "MYID" if arguments.len() > 2 => {
            Err(CommandError::WrongArity("sentinel").into())
        }
        "MASTERS" => {
            let masters = Service::all().filter_map(|one| sentinel.describe_master(one).ok());
            Ok(RespValue::Array(masters.collect()))
        }
        "MYID" => Ok(RespValue::bulk(node.local.identity.node_id().to_string())),
        // The leader executes reads too, so sending them to another node would only add a hop.
        "REPLICAS" | "SLAVES" => service().map(|_| RespValue::Array(Vec::new())),
        "SENTINELS" => {
            service().map(|_| RespValue::Array(sentinel.peers().map(describe_peer).collect()))
        }
        "CKQUORUM" => match sentinel.master(service()?) {
            Ok(_) => Ok(RespValue::simple("OK this node reaches enough of the database's nodes")),
            Err(_) => Err(RespValue::error("NOQUORUM this node reaches too few nodes")),
        },
        name @ ("CONFIG" | "FAILOVER" | "FLUSHCONFIG" | "MONITOR" | "REMOVE" | "RESET" | "SET") => {
            Err(RespValue::error(format!(
                "ERR SENTINEL {name} is not supported, because failover needs no configuration; \
                 to move the clients of a node, run `coterie node drain`"
            )))
        }
        other => Err(unknown_subcommand("SENTINEL", other)),
    }
}

/// Returns the reply to the Redis `ROLE` command. Every node accepts writes, so each is a master.
///
/// A node that is cut off reports a replica without a master instead. After a timeout, some clients
/// reconnect to the same node, and query the Sentinels only if its role has changed.
pub(crate) fn role_reply(is_cut_off: bool) -> RespValue {
    if is_cut_off {
        let [role, host, state] = ["slave", "?", "connect"].map(RespValue::bulk);
        let [port, offset] = [0, -1].map(RespValue::Integer);
        return RespValue::Array(vec![role, host, port, state, offset]);
    }
    let replicas = RespValue::Array(Vec::new());
    RespValue::Array(vec![RespValue::bulk("master"), RespValue::Integer(0), replicas])
}

/// Returns whether a channel is reserved for Sentinel's events.
///
/// Every user may subscribe to these channels. No user may publish to them, because a forged event
/// would make clients send their tokens to any address.
pub(crate) fn is_event_channel(name: &[u8]) -> bool {
    SWITCH_CHANNELS.iter().chain(&SILENT_CHANNELS).any(|channel| channel.as_bytes() == name)
}

/// Returns whether a pattern is one with which clients subscribe to Sentinel's events.
pub(crate) fn is_event_pattern(pattern: &[u8]) -> bool {
    is_event_channel(pattern) || EVENT_PATTERNS.iter().any(|known| known.as_bytes() == pattern)
}

/// Produces the messages for one subscriber of [`SWITCH_CHANNELS`].
///
/// Clients drop their connections when they switch, so a change of leader alone is not announced.
/// A client may therefore be on any node, and the failure of any node is announced for all services.
#[derive(Default)]
pub(crate) struct SwitchAnnouncer {
    /// The nodes that were healthy at the last check.
    healthy: Vec<SocketAddr>,
    pending: BTreeMap<Service, Announcement>,
    next_check_at: Moment,
}

struct Announcement {
    failed: SocketAddr,
    /// When the message is due again, or `None` if it has not been sent yet.
    repeat_at: Option<Moment>,
}

impl SwitchAnnouncer {
    /// Checks for failed nodes, and returns the messages that are due.
    pub(crate) fn poll(&mut self, node: &Node, caller: &Caller) -> Vec<String> {
        let now = node.local.env.now();
        if now < self.next_check_at {
            return Vec::new();
        }
        self.next_check_at = now + MIN_CHECK_INTERVAL;
        let Ok(sentinel) = Sentinel::new(node, caller) else { return Vec::new() };
        self.record_healthy(sentinel.endpoints.healthy().map(|one| one.address).collect());
        self.take_due(now, &|service| sentinel.master(service).ok().map(|one| one.address))
    }

    fn record_healthy(&mut self, healthy: Vec<SocketAddr>) {
        if let Some(&failed) = self.healthy.iter().find(|address| !healthy.contains(address)) {
            let announce = |service| (service, Announcement { failed, repeat_at: None });
            self.pending = Service::all().map(announce).collect();
        }
        self.healthy = healthy;
    }

    /// Returns the messages that are due. A service without a master is announced once it has one.
    fn take_due(
        &mut self,
        now: Moment,
        find_master: &dyn Fn(Service) -> Option<SocketAddr>,
    ) -> Vec<String> {
        let format = |address: SocketAddr| format!("{} {}", address.ip(), address.port());
        let mut messages = Vec::new();
        self.pending.retain(|service, Announcement { failed, repeat_at }| {
            if repeat_at.is_some_and(|due| now < due) {
                return true;
            }
            let Some(master) = find_master(*service) else { return true };
            messages.push(format!("{} {} {}", service.name(), format(*failed), format(master)));
            let is_repeat = repeat_at.is_some();
            *repeat_at = Some(now + REPEAT_DELAY);
            !is_repeat
        });
        messages
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(port: u16) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, 1], port))
    }

    #[test]
    fn only_failures_are_announced_and_each_is_repeated_once() {
        let mut announcer = SwitchAnnouncer::default();
        let mut check = |seconds, healthy: &[u16], master: Option<u16>| {
            announcer.record_healthy(healthy.iter().copied().map(address).collect());
            let now = Moment::default() + Duration::from_secs(seconds);
            announcer.take_due(now, &|_| master.map(address)).first().cloned().unwrap_or_default()
        };
        assert_eq!(check(0, &[1, 2], Some(1)), "");
        assert_eq!(check(1, &[1, 2, 3], Some(2)), "", "a new node and a new leader");
        assert_eq!(check(2, &[3], None), "", "no majority");
        assert_eq!(check(20, &[2, 3], Some(2)), "mymaster 10.0.0.1 1 10.0.0.1 2");
        assert_eq!(check(21, &[2, 3], Some(3)), "");
        assert_eq!(check(25, &[2, 3], Some(3)), "mymaster 10.0.0.1 1 10.0.0.1 3");
        assert_eq!(check(60, &[2, 3], Some(3)), "");
    }
}
