//! Parses the table in `requests.txt`, and expands each row into one cell per kind of keyspace.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::LazyLock;

use coterie_core::types::hex;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};

use super::protobuf;

/// The script for the placeholders `$script` and `$sha`. It has no spaces, because spaces separate
/// the arguments of a command.
pub(super) const SCRIPT: &str = "return(redis.call(ARGV[1],KEYS[1],unpack(ARGV,2)))";

/// Two hash tags that belong to different shards of a sharded keyspace.
pub(super) const TAGS: [&str; 2] = ["{a}", "{c}"];

/// The names of the placeholders for keys.
const KEY_NAMES: [&str; 11] = [
    "string",
    "number",
    "expiring",
    "list",
    "hash",
    "set",
    "zset",
    "stream",
    "new",
    "remote_string",
    "remote_new",
];

pub(super) static ROWS: LazyLock<Vec<Row>> = LazyLock::new(parse_rows);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    Grpc,
    /// A gRPC request inside a `Kv/Pipeline` stream.
    GrpcPipeline,
    Http,
    Redis,
}

/// The effect of a request on the stored data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    Read,
    Prepare,
    Add,
    Remove,
    Flush,
}

/// A kind of keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Quorum { merge: &'static str },
    Strong { shards: u32 },
}

impl Kind {
    pub(super) const ALL: [Kind; 5] = [
        Kind::Quorum { merge: "lww" },
        Kind::Quorum { merge: "siblings" },
        Kind::Quorum { merge: "record" },
        Kind::Strong { shards: 1 },
        Kind::Strong { shards: 4 },
    ];

    pub(super) fn is_strong(self) -> bool {
        matches!(self, Kind::Strong { .. })
    }

    /// Returns the names of the keyspaces of this kind.
    pub(super) fn keyspaces(self) -> BTreeSet<String> {
        ROWS.iter().map(|row| self.keyspace_of(row)).collect()
    }

    /// Returns the keyspace in which a request runs. Each flush request gets a dedicated keyspace,
    /// because deleting all keys would hide the effects of other requests.
    fn keyspace_of(self, row: &Row) -> String {
        match row.effect {
            Effect::Flush => format!("{self}-{}", row.template.to_lowercase()),
            _ => self.to_string(),
        }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Kind::Quorum { merge } => formatter.write_str(merge),
            Kind::Strong { shards } => write!(formatter, "strong-{shards}"),
        }
    }
}

/// One request of one protocol.
#[derive(Clone, Copy, Debug)]
pub(super) struct Row {
    pub(super) protocol: Protocol,
    pub(super) effect: Effect,
    merge_strategies: &'static str,
    /// The request, with placeholders.
    pub(super) template: &'static str,
}

impl Row {
    pub(super) fn mentions(&self, text: &str) -> bool {
        self.template.contains(text)
    }

    /// Returns the names of the key placeholders in the request.
    pub(super) fn key_names(&self) -> Vec<&'static str> {
        KEY_NAMES.into_iter().filter(|name| self.mentions(&format!("${name}"))).collect()
    }

    /// Returns whether the request contains a key or a key prefix.
    pub(super) fn names_keys(&self) -> bool {
        self.mentions("$prefix") || !self.key_names().is_empty()
    }
}

impl fmt::Display for Row {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let note = if self.protocol == Protocol::GrpcPipeline { " (pipelined)" } else { "" };
        write!(formatter, "{}{note}", self.template)
    }
}

fn parse_rows() -> Vec<Row> {
    let mut rows = Vec::new();
    let mut protocol = None;
    for line in include_str!("requests.txt").lines() {
        match line {
            "[grpc]" => protocol = Some(Protocol::Grpc),
            "[http]" => protocol = Some(Protocol::Http),
            "[redis]" => protocol = Some(Protocol::Redis),
            _ if line.is_empty() || line.starts_with('#') => {}
            _ => rows.push(parse_row(protocol.expect("a section header"), line)),
        }
    }
    let can_be_pipelined = |row: &&Row| {
        row.protocol == Protocol::Grpc
            && protobuf::pipeline_field(split_word(row.template).0).is_some()
    };
    let pipelined = rows.iter().filter(can_be_pipelined);
    let pipelined: Vec<Row> =
        pipelined.map(|row| Row { protocol: Protocol::GrpcPipeline, ..*row }).collect();
    [rows, pipelined].concat()
}

fn parse_row(protocol: Protocol, line: &'static str) -> Row {
    let (effect, rest) = split_word(line);
    let (merge_strategies, template) = split_word(rest);
    let effect = match effect {
        "read" => Effect::Read,
        "prepare" => Effect::Prepare,
        "add" => Effect::Add,
        "remove" => Effect::Remove,
        "flush" => Effect::Flush,
        _ => panic!("unknown effect in {line:?}"),
    };
    Row { protocol, effect, merge_strategies, template }
}

/// Splits text into its first word and the rest.
pub(super) fn split_word(text: &str) -> (&str, &str) {
    let (word, rest) = text.split_once(' ').unwrap_or((text, ""));
    (word, rest.trim_start())
}

/// A row in one kind of keyspace.
#[derive(Clone, Debug)]
pub(super) struct Cell {
    pub(super) row: &'static Row,
    pub(super) kind: Kind,
    pub(super) keyspace: String,
    /// The prefix of the cell's keys. No other cell uses it, in any pass over the table.
    pub(super) prefix: String,
}

impl Cell {
    /// Returns all cells for one pass over the table, sorted by keyspace. Their keys start with
    /// `pass_prefix`.
    pub(super) fn all(pass_prefix: &str) -> Vec<Cell> {
        let mut cells = Vec::new();
        for kind in Kind::ALL {
            cells.extend(ROWS.iter().enumerate().map(|(number, row)| {
                let prefix = format!("{pass_prefix}{number}:");
                Cell { row, kind, keyspace: kind.keyspace_of(row), prefix }
            }));
        }
        cells.sort_by(|left, right| left.keyspace.cmp(&right.keyspace));
        cells
    }

    /// Returns whether the keyspace supports the request.
    pub(super) fn is_supported(&self) -> bool {
        match (self.kind, self.row.merge_strategies) {
            (kind, "only-record") => kind == Kind::Quorum { merge: "record" },
            (Kind::Strong { .. }, _) | (_, "all") => true,
            (Kind::Quorum { merge }, listed) => listed.split(',').any(|listed| listed == merge),
        }
    }

    /// Returns the request with its placeholders replaced. `padding` lengthens every key.
    pub(super) fn request(&self, value: &str, padding: &str) -> String {
        let mut request = self.row.template.to_owned();
        for name in self.row.key_names() {
            request = request.replace(&format!("${name}"), &(self.key(name) + padding));
        }
        request
            .replace("$prefix", &(self.prefix.clone() + padding))
            .replace("$keyspace", &self.keyspace)
            .replace("$script", SCRIPT)
            .replace("$sha", &hex(digest(&SHA1_FOR_LEGACY_USE_ONLY, SCRIPT.as_bytes()).as_ref()))
            .replace("$value", value)
    }

    /// Returns the Redis commands that create the keys which the request needs. Each key that is
    /// not a number contains `value`.
    pub(super) fn setup_commands(&self, value: &str) -> Vec<String> {
        let mut names = self.row.key_names();
        if names.is_empty() {
            // A request for a range or for all keys needs a key to find.
            names.push("string");
        }
        let command = |name: &str| {
            let key = self.key(name);
            Some(match (self.kind, name) {
                (_, "new" | "remote_new") => return None,
                (Kind::Quorum { merge: "lww" | "siblings" }, "hash" | "set")
                | (Kind::Quorum { .. }, "list" | "zset" | "stream") => format!("SET {key} {value}"),
                (_, "number") => format!("SET {key} 1"),
                (_, "expiring") => format!("SET {key} {value} EX 3600"),
                (_, "list") => format!("RPUSH {key} a {value}"),
                (_, "hash") => format!("HSET {key} a 1 b {value}"),
                (_, "set") => format!("SADD {key} a {value}"),
                (_, "zset") => format!("ZADD {key} 1 a 2 {value}"),
                (_, "stream") => format!(
                    "XADD {key} 1 a 1; XGROUP CREATE {key} g 0; \
                     XREADGROUP GROUP g c STREAMS {key} >; XADD {key} 2 b {value}"
                ),
                _ => format!("SET {key} {value}"),
            })
        };
        names.into_iter().filter_map(command).collect()
    }

    fn key(&self, name: &str) -> String {
        let tag = TAGS[usize::from(name.starts_with("remote_"))];
        format!("{}{tag}{name}", self.prefix)
    }
}

/// Groups cells that are sorted by keyspace.
pub(super) fn by_keyspace(cells: &[Cell]) -> Vec<&[Cell]> {
    cells.chunk_by(|left, right| left.keyspace == right.keyspace).collect()
}
