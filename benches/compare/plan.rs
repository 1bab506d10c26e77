//! What the comparison measures: the systems, and the cases of each part.

use serde::{Deserialize, Serialize};

/// Number of servers in every cluster.
pub(super) const NODES: usize = 3;
/// Number of keys that the cases read and write.
pub(super) const KEYS: u64 = 10_000;
pub(crate) const KEY_BYTES: usize = 16;
pub(super) const VALUE_BYTES: usize = 100;
/// Number of commands that a pipelining connection sends before it reads their replies.
pub(super) const PIPELINE_DEPTH: u64 = 16;
/// The simulated round trip between the nodes of [`Product::Regions`].
pub(super) const ROUND_TRIP_MS: u32 = 20;
/// The exponent of the Zipfian key distribution, as in YCSB.
const ZIPFIAN_SKEW: f64 = 0.99;
/// Number of callers in a closed loop, unless the case's name has another number.
const CALLERS: usize = 64;
/// The default number of connections of `redis-benchmark`.
pub(super) const REDIS_CALLERS: usize = 50;
/// Maximum number of requests in flight in an open loop. Further requests wait, and that time
/// counts as latency.
const OPEN_LOOP_CALLERS: usize = 1024;

/// A cluster of server processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Product {
    Coterie,
    /// Coterie with each node in its own region.
    Regions,
    /// A previous version of Coterie.
    Baseline,
    Etcd,
    Valkey,
    /// A program that only sends and syncs each write.
    Minimal,
}

impl Product {
    pub(super) fn name(self) -> &'static str {
        match self {
            Product::Coterie => "Coterie",
            Product::Regions => "Coterie in three regions",
            Product::Baseline => "Baseline",
            Product::Etcd => "etcd",
            Product::Valkey => "Valkey",
            Product::Minimal => "Minimal replicated write",
        }
    }

    pub(super) fn is_coterie(self) -> bool {
        matches!(self, Product::Coterie | Product::Regions | Product::Baseline)
    }
}

/// A storage engine of Coterie.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Engine {
    Sled,
    Lsm,
}

impl Engine {
    /// Returns the flag of `coterie serve` that selects this engine.
    pub(crate) fn flag(self) -> String {
        format!("--engine={}", self.name().to_lowercase())
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Engine::Sled => "sled",
            Engine::Lsm => "LSM",
        }
    }
}

/// The order in which a sustained run writes its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum KeyOrder {
    Random,
    Ascending,
}

impl KeyOrder {
    pub(crate) fn name(self) -> &'static str {
        match self {
            KeyOrder::Random => "random",
            KeyOrder::Ascending => "ascending",
        }
    }
}

/// One of the three keyspaces of every Coterie cluster.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, clap::ValueEnum,
)]
#[serde(rename_all = "kebab-case")]
pub(super) enum KeyspaceKind {
    /// The keyspace `default`.
    Quorum,
    /// A strong keyspace with the default number of shards.
    Strong,
    /// Redis database 0, which is a strong keyspace with one shard.
    Database,
}

impl KeyspaceKind {
    pub(super) fn label(self) -> &'static str {
        match self {
            KeyspaceKind::Quorum => "quorum keyspace",
            KeyspaceKind::Strong => "strong keyspace",
            KeyspaceKind::Database => "Redis database",
        }
    }

    /// Returns the name of the keyspace in the cluster.
    pub(super) fn name(self) -> &'static str {
        match self {
            KeyspaceKind::Quorum => "default",
            KeyspaceKind::Strong => "strong",
            KeyspaceKind::Database => "redis-0",
        }
    }

    /// Returns the argument of `SELECT`, or `None` if a new Redis connection needs none.
    pub(super) fn selector(self) -> Option<&'static str> {
        (self != KeyspaceKind::Database).then_some(self.name())
    }
}

/// How the callers send their operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum ClientKind {
    /// One gRPC call per operation. The callers share one connection to each server.
    Grpc,
    /// Coterie's Rust client, which combines concurrent operations into one message.
    Batching,
    /// The Redis protocol, with a connection for each caller.
    Resp,
}

/// A system under test, and how it is accessed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct System {
    pub(super) product: Product,
    /// The Coterie keyspace. For another product, the keyspace that resembles it.
    pub(super) keyspace: KeyspaceKind,
    pub(super) client: ClientKind,
    /// Whether the nodes flush a full memtable during each measurement.
    pub(super) is_flushing: bool,
    /// How many servers must respond to a request, or 0 for the default. This is R or W over gRPC.
    /// Valkey gets a `WAIT` for that many servers, less the primary.
    #[serde(default)]
    pub(super) quorum: u32,
}

pub(super) const STRONG: System =
    System::new(Product::Coterie, KeyspaceKind::Strong, ClientKind::Grpc);
pub(super) const QUORUM: System = System { keyspace: KeyspaceKind::Quorum, ..STRONG };
const BATCHING: System = System { client: ClientKind::Batching, ..STRONG };
pub(super) const ETCD: System = System { product: Product::Etcd, ..STRONG };
pub(super) const DATABASE: System =
    System::new(Product::Coterie, KeyspaceKind::Database, ClientKind::Resp);
const QUORUM_RESP: System = System { keyspace: KeyspaceKind::Quorum, ..DATABASE };
const STRONG_RESP: System = System { keyspace: KeyspaceKind::Strong, ..DATABASE };
const FLUSHING: System = System { is_flushing: true, ..QUORUM_RESP };
const VALKEY: System = System { product: Product::Valkey, ..DATABASE };
const VALKEY_WAIT: System = System { quorum: 2, ..VALKEY };
const MINIMAL: System = System { product: Product::Minimal, ..DATABASE };
const REGIONS_RESP: System = System { product: Product::Regions, ..DATABASE };
const REGIONS_GRPC: System = System { client: ClientKind::Grpc, ..REGIONS_RESP };

impl System {
    const fn new(product: Product, keyspace: KeyspaceKind, client: ClientKind) -> System {
        System { product, keyspace, client, is_flushing: false, quorum: 0 }
    }

    pub(super) fn name(self) -> String {
        let product = self.product.name();
        let keyspace = self.keyspace.label();
        match (self.product, self.client) {
            (Product::Valkey, _) if self.quorum > 0 => {
                format!("{product} with WAIT {}", self.quorum - 1)
            }
            (Product::Etcd | Product::Valkey | Product::Minimal, _) => product.to_owned(),
            (Product::Regions, ClientKind::Resp) => "Coterie, Redis protocol".to_owned(),
            (Product::Regions, _) => "Coterie, gRPC".to_owned(),
            _ if self.is_flushing => format!("{product} {keyspace}, flushing"),
            _ => format!("{product} {keyspace}"),
        }
    }
}

/// A section of the results, which is measured on new clusters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Part {
    /// Writes and reads in a quorum keyspace, with quorums of 1, 2 and 3, compared with etcd at 2.
    Quorum,
    /// Writes and linearizable reads, compared with etcd.
    Operations,
    /// The latency of one client, compared with etcd and a minimal replicated write.
    OneClient,
    /// The YCSB workloads A and B, compared with etcd.
    Ycsb,
    /// Latency against offered load, compared with etcd.
    Latency,
    /// The Redis protocol, compared with Valkey.
    Redis,
    /// Redis writers and gRPC writers, with distant replicas.
    Regions,
    /// Cached reads with and without a memtable flush.
    Flush,
    /// Each kind of operation through each interface, at two sizes, compared with etcd or Valkey.
    Breadth,
    /// Unthrottled writes of new keys, on each storage engine.
    Sustained,
}

impl Part {
    pub(super) const ALL: [Part; 10] = [
        Part::Quorum,
        Part::Operations,
        Part::OneClient,
        Part::Ycsb,
        Part::Latency,
        Part::Redis,
        Part::Regions,
        Part::Flush,
        Part::Breadth,
        Part::Sustained,
    ];

    pub(super) fn title(self) -> &'static str {
        match self {
            Part::Quorum => "Quorum writes and reads",
            Part::Operations => "Writes and linearizable reads",
            Part::OneClient => "One client",
            Part::Ycsb => "YCSB",
            Part::Latency => "Latency against offered load",
            Part::Redis => "Redis protocol",
            Part::Regions => "Distant replicas",
            Part::Flush => "Reads during a flush",
            Part::Breadth => "Breadth",
            Part::Sustained => "Sustained writes",
        }
    }

    /// Returns the name of the part's chart in `docs/images`, if it has one.
    pub(super) fn chart_file(self) -> Option<&'static str> {
        Some(match self {
            Part::Quorum => "performance-quorum.svg",
            Part::Operations => "performance-operations.svg",
            Part::OneClient => "performance-one-client.svg",
            Part::Ycsb => "performance-ycsb.svg",
            Part::Latency => "performance-latency.svg",
            Part::Redis => "performance-redis.svg",
            Part::Regions => "performance-regions.svg",
            Part::Flush => "performance-flush.svg",
            Part::Breadth => return None,
            Part::Sustained => "performance-sustained.svg",
        })
    }

    /// Returns the cases of this part. `rates` are the offered loads of an open loop.
    pub(super) fn cases(self, rates: &[u32]) -> Vec<Case> {
        let write = |name: &str, subject: System, reference: System| Case {
            part: self,
            name: name.to_owned(),
            subject,
            reference,
            read_ratio: 0.0,
            callers: CALLERS,
            pipeline_depth: 1,
            rate: None,
            is_in_readme: false,
        };
        let read = |name: &str, subject: System, reference: System| Case {
            read_ratio: 1.0,
            ..write(name, subject, reference)
        };
        match self {
            Part::Quorum => {
                let systems = [1, 2, 3].map(|quorum| System { quorum, ..QUORUM });
                // Only a majority is comparable with etcd.
                let peer = |system: System| if system.quorum == 2 { ETCD } else { system };
                let writes = systems.map(|system| {
                    write(&format!("PUT, W = {}, 64 callers", system.quorum), system, peer(system))
                });
                let reads = systems.map(|system| {
                    read(&format!("GET, R = {}, 64 callers", system.quorum), system, peer(system))
                });
                let [read_one, read_two, read_three] = reads;
                let reads = [read_one, read_two.in_readme(), read_three];
                writes.map(Case::in_readme).into_iter().chain(reads).collect()
            }
            Part::Operations => vec![
                write("PUT, 64 callers", STRONG, ETCD).in_readme(),
                read("GET, 64 callers", STRONG, ETCD).in_readme(),
                write("PUT, 64 callers, only Coterie batches", BATCHING, ETCD).in_readme(),
                read("GET, 64 callers, only Coterie batches", BATCHING, ETCD).in_readme(),
            ],
            Part::OneClient => vec![
                write("PUT, 1 caller", STRONG, ETCD).with_callers(1),
                read("GET, 1 caller", STRONG, ETCD).with_callers(1),
                write("Quorum SET, 1 caller", QUORUM_RESP, MINIMAL).with_callers(1).in_readme(),
                write("Database SET, 1 caller", DATABASE, MINIMAL).with_callers(1).in_readme(),
            ],
            Part::Ycsb => vec![
                Case { read_ratio: 0.5, ..write("YCSB A (50% reads)", STRONG, ETCD) },
                Case { read_ratio: 0.95, ..write("YCSB B (95% reads)", STRONG, ETCD) },
            ],
            Part::Latency => {
                let at_rate = |&rate: &u32| Case {
                    read_ratio: 0.5,
                    callers: OPEN_LOOP_CALLERS,
                    rate: Some(rate),
                    ..write(&format!("{} offered", format_number(rate.into())), STRONG, ETCD)
                };
                rates.iter().map(at_rate).collect()
            }
            Part::Redis => vec![
                write("Replicated SET, 50 callers", DATABASE, VALKEY_WAIT)
                    .with_callers(REDIS_CALLERS)
                    .in_readme(),
                write("SET, 50 callers", DATABASE, VALKEY).with_callers(REDIS_CALLERS).in_readme(),
                read("GET, 50 callers", DATABASE, VALKEY).with_callers(REDIS_CALLERS).in_readme(),
                write("Pipelined quorum SET", QUORUM_RESP, VALKEY).pipelined().in_readme(),
                read("Pipelined quorum GET", QUORUM_RESP, VALKEY).pipelined(),
                write("Pipelined sharded SET", STRONG_RESP, VALKEY).pipelined(),
                read("Pipelined sharded GET", STRONG_RESP, VALKEY).pipelined(),
            ],
            Part::Regions => {
                vec![write("50 writers", REGIONS_RESP, REGIONS_GRPC).with_callers(REDIS_CALLERS)]
            }
            Part::Flush => vec![read("Pipelined GET", FLUSHING, QUORUM_RESP).pipelined()],
            // These parts have their own loads.
            Part::Breadth | Part::Sustained => Vec::new(),
        }
    }
}

/// A workload that two systems run once per round.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Case {
    pub(super) part: Part,
    pub(super) name: String,
    /// The numerator of the case's ratios.
    pub(super) subject: System,
    /// The system that the subject is compared with, or the subject itself if there is none.
    pub(super) reference: System,
    pub(super) read_ratio: f64,
    pub(super) callers: usize,
    /// Number of Redis commands that each caller sends at a time.
    pub(super) pipeline_depth: u64,
    /// The offered load in operations per second, or `None` for a closed loop.
    pub(super) rate: Option<u32>,
    pub(super) is_in_readme: bool,
}

impl Case {
    fn with_callers(self, callers: usize) -> Case {
        Case { callers, ..self }
    }

    fn pipelined(self) -> Case {
        Case { pipeline_depth: PIPELINE_DEPTH, ..self }
    }

    fn in_readme(self) -> Case {
        Case { is_in_readme: true, ..self }
    }

    /// Returns the skew of the key distribution, or `None` if it is uniform.
    pub(super) fn skew(&self) -> Option<f64> {
        matches!(self.part, Part::Ycsb | Part::Latency).then_some(ZIPFIAN_SKEW)
    }
}

/// Formats a number with three significant digits, at most two decimals, and thousands separators.
pub(crate) fn format_number(number: f64) -> String {
    if number < 99.95 {
        return format!("{number:.*}", if number < 9.995 { 2 } else { 1 });
    }
    let unit = 10_f64.powf(number.round().log10().floor() - 2.0);
    let mut digits = format!("{:.0}", (number / unit).round() * unit);
    for position in (1..=digits.len().saturating_sub(3)).rev().step_by(3) {
        digits.insert(position, ',');
    }
    digits
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn etcd_is_compared_only_with_requests_that_wait_for_a_majority() {
        let cases = Part::ALL.into_iter().flat_map(|part| part.cases(&[100]));
        for case in cases.filter(|case| case.reference.product == Product::Etcd) {
            let System { keyspace, quorum, .. } = case.subject;
            assert!(keyspace == KeyspaceKind::Strong || quorum == 2, "{case:?}");
        }
    }

    #[test]
    fn cases_with_unequal_clients_are_labeled_and_come_last() {
        for part in Part::ALL {
            let cases = part.cases(&[100]);
            let is_unequal = |case: &Case| {
                !case.reference.product.is_coterie() && case.subject.client != case.reference.client
            };
            assert!(cases.iter().map(is_unequal).is_sorted(), "{part:?}");
            for case in &cases {
                assert_eq!(is_unequal(case), case.name.contains("only Coterie"), "{case:?}");
            }
        }
    }

    #[test]
    fn numbers_have_three_significant_digits() {
        let numbers = [0.0, 0.256, 9.996, 12.34, 99.96, 123.4, 999.7, 45_678.0, 1_234_567.0];
        let texts = ["0.00", "0.26", "10.0", "12.3", "100", "123", "1,000", "45,700", "1,230,000"];
        assert_eq!(numbers.map(format_number), texts);
    }
}
