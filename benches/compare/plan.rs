//! What the comparison measures: the systems, the data sets, and the cases of each part.

use serde::{Deserialize, Serialize};

/// Number of servers in every cluster.
pub(super) const NODES: usize = 3;
/// Number of commands that a pipelining connection sends before it reads their replies.
pub(super) const PIPELINE_DEPTH: u64 = 16;
/// The exponent of the Zipfian key distribution, as in YCSB.
const ZIPFIAN_SKEW: f64 = 0.99;
/// Number of callers in a closed loop, unless the case's name has another number.
const CALLERS: usize = 64;
/// Maximum number of requests in flight in an open loop. Further requests wait, and that time
/// counts as latency.
const OPEN_LOOP_CALLERS: usize = 1024;

/// A cluster of server processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Product {
    Coterie,
    /// A previous version of Coterie.
    Baseline,
    Etcd,
    Valkey,
}

impl Product {
    pub(super) fn name(self) -> &'static str {
        match self {
            Product::Coterie => "Coterie",
            Product::Baseline => "Baseline",
            Product::Etcd => "etcd",
            Product::Valkey => "Valkey",
        }
    }
}

/// A system under test. One Coterie cluster serves both of its kinds of keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum System {
    Quorum,
    Strong,
    BaselineQuorum,
    BaselineStrong,
    Etcd,
    Valkey,
}

impl System {
    pub(super) fn name(self) -> &'static str {
        match self {
            System::Quorum => "Coterie quorum",
            System::Strong => "Coterie strong",
            System::BaselineQuorum => "Baseline quorum",
            System::BaselineStrong => "Baseline strong",
            System::Etcd => "etcd",
            System::Valkey => "Valkey",
        }
    }

    pub(super) fn product(self) -> Product {
        match self {
            System::Quorum | System::Strong => Product::Coterie,
            System::BaselineQuorum | System::BaselineStrong => Product::Baseline,
            System::Etcd => Product::Etcd,
            System::Valkey => Product::Valkey,
        }
    }

    /// Returns the Coterie keyspace, or `None` for another product.
    pub(super) fn keyspace(self) -> Option<&'static str> {
        match self {
            System::Quorum | System::BaselineQuorum => Some("default"),
            System::Strong | System::BaselineStrong => Some("strong"),
            System::Etcd | System::Valkey => None,
        }
    }

    /// Returns the systems that this one is compared with.
    pub(super) fn rivals(self) -> &'static [System] {
        match self {
            System::Quorum => &[System::Etcd, System::Valkey, System::BaselineQuorum],
            System::Strong => &[System::Etcd, System::Valkey, System::BaselineStrong],
            _ => &[],
        }
    }
}

/// The data that the clusters hold. Each data set gets new clusters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum DataSet {
    /// Fits in memory.
    Small,
    /// Does not fit in memory.
    Large,
}

/// A group of cases with its own tables and chart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Part {
    /// Only reads or only writes, with uniform keys.
    Operations,
    /// The YCSB workloads A, B and C.
    Ycsb,
    /// Latency against offered load.
    Latency,
    /// `ycsb` with data that does not fit in memory.
    LargeYcsb,
    /// `latency` with data that does not fit in memory.
    LargeLatency,
}

impl Part {
    pub(super) const ALL: [Part; 5] =
        [Part::Operations, Part::Ycsb, Part::Latency, Part::LargeYcsb, Part::LargeLatency];

    pub(super) fn title(self) -> &'static str {
        match self {
            Part::Operations => "Single operations",
            Part::Ycsb => "YCSB, data in memory",
            Part::Latency => "Latency against offered load, data in memory",
            Part::LargeYcsb => "YCSB, large data",
            Part::LargeLatency => "Latency against offered load, large data",
        }
    }

    /// Returns the name of the part's chart in `docs/images`.
    pub(super) fn chart_file(self) -> &'static str {
        match self {
            Part::Operations => "performance-operations.svg",
            Part::Ycsb => "performance-ycsb.svg",
            Part::Latency => "performance-latency.svg",
            Part::LargeYcsb => "performance-large-ycsb.svg",
            Part::LargeLatency => "performance-large-latency.svg",
        }
    }

    pub(super) fn data_set(self) -> DataSet {
        match self {
            Part::Operations | Part::Ycsb | Part::Latency => DataSet::Small,
            Part::LargeYcsb | Part::LargeLatency => DataSet::Large,
        }
    }

    pub(super) fn is_open_loop(self) -> bool {
        matches!(self, Part::Latency | Part::LargeLatency)
    }

    /// Returns the cases of this part. `rates` are the offered loads of an open loop.
    pub(super) fn cases(self, rates: &[u32]) -> Vec<Case> {
        let case = |name: &str, read_ratio| Case {
            part: self,
            name: name.to_owned(),
            read_ratio,
            callers: CALLERS,
            is_pipelined: false,
            rate: None,
        };
        match self {
            Part::Operations => vec![
                Case { is_pipelined: true, ..case("Pipelined SET", 0.0) },
                Case { is_pipelined: true, ..case("Pipelined GET", 1.0) },
                case("PUT, 64 callers", 0.0),
                case("GET, 64 callers", 1.0),
                Case { callers: 1024, ..case("PUT, 1,024 callers", 0.0) },
                Case { callers: 1024, ..case("GET, 1,024 callers", 1.0) },
            ],
            Part::Ycsb | Part::LargeYcsb => vec![
                case("YCSB A (50% reads)", 0.5),
                case("YCSB B (95% reads)", 0.95),
                case("YCSB C (only reads)", 1.0),
            ],
            Part::Latency | Part::LargeLatency => {
                let at_rate = |&rate: &u32| Case {
                    rate: Some(rate),
                    callers: OPEN_LOOP_CALLERS,
                    ..case(&format!("{} offered", format_number(rate.into())), 0.5)
                };
                rates.iter().map(at_rate).collect()
            }
        }
    }
}

/// A workload that each of its systems runs once per round.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Case {
    pub(super) part: Part,
    pub(super) name: String,
    pub(super) read_ratio: f64,
    pub(super) callers: usize,
    /// Whether each caller pipelines RESP commands over its own connection. Otherwise, all callers
    /// share one client.
    pub(super) is_pipelined: bool,
    /// The offered load in operations per second, or `None` for a closed loop.
    pub(super) rate: Option<u32>,
}

impl Case {
    /// Returns the systems that run this case. Neighbors in the list run one after the other, so
    /// the closest rivals are adjacent.
    pub(super) fn systems(&self) -> &'static [System] {
        use System::{BaselineQuorum, BaselineStrong, Etcd, Quorum, Strong, Valkey};
        match self.part {
            Part::Operations if self.is_pipelined => {
                &[BaselineQuorum, Quorum, Valkey, Strong, BaselineStrong]
            }
            Part::Operations => &[BaselineStrong, Strong, Etcd],
            Part::Ycsb => &[Valkey, Quorum, Strong, Etcd],
            Part::Latency => &[Valkey, Quorum, BaselineQuorum, BaselineStrong, Strong, Etcd],
            Part::LargeYcsb | Part::LargeLatency => &[Quorum, Strong, Etcd],
        }
    }

    /// Returns the skew of the key distribution, or `None` if it is uniform.
    pub(super) fn skew(&self) -> Option<f64> {
        (self.part != Part::Operations).then_some(ZIPFIAN_SKEW)
    }

    /// Returns the name with enough context to be understood outside the tables of its part.
    pub(super) fn full_name(&self) -> String {
        match self.part.data_set() {
            DataSet::Small => self.name.clone(),
            DataSet::Large => format!("{}, large data", self.name),
        }
    }
}

/// Formats a number with three significant digits, at most two decimals, and thousands separators.
pub(super) fn format_number(number: f64) -> String {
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
    fn numbers_have_three_significant_digits() {
        let numbers = [0.0, 0.256, 9.996, 12.34, 99.96, 123.4, 999.7, 45_678.0, 1_234_567.0];
        let texts = ["0.00", "0.26", "10.0", "12.3", "100", "123", "1,000", "45,700", "1,230,000"];
        assert_eq!(numbers.map(format_number), texts);
    }
}
