//! Generates the requests of the stream workload.

use std::fmt;

use coterie_test_support::rng::SimRng;

use super::model::parse_id;

pub(super) const STREAM: &str = "stream";
const SORTED_SET: &str = "scores";
const LIST: &str = "items";
const GROUPS: [&str; 2] = ["g0", "g1"];
const CONSUMERS: [&str; 2] = ["c0", "c1"];

/// The start of every entry's value, by which its row can be recognized.
pub(super) const ENTRY_PREFIX: &str = "entry:";

/// The number of elements that [`grow`] adds to each collection. Their removal leaves garbage.
const BULK_ELEMENTS: u64 = 300;

/// A `COUNT` that never limits a reply.
const ALL: u64 = 100_000;

/// Commands that take effect atomically.
#[derive(Clone)]
pub(super) struct Request {
    pub(super) commands: Vec<String>,
    pub(super) is_read: bool,
    /// The restored keyspace that receives the request instead of the original one.
    pub(super) copy: Option<String>,
}

impl Request {
    fn write(commands: impl Into<Vec<String>>) -> Request {
        Request { commands: commands.into(), is_read: false, copy: None }
    }

    pub(super) fn read(command: String) -> Request {
        Request { is_read: true, ..Request::write([command]) }
    }

    pub(super) fn is_blocking(&self) -> bool {
        self.commands[0].contains(" BLOCK ")
    }

    /// Returns whether the request adds its ID to the original keyspace's journal.
    pub(super) fn is_journaled(&self) -> bool {
        !self.is_read && self.copy.is_none()
    }
}

impl fmt::Debug for Request {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "`{:.200}` in copy {:?}", self.commands.join("; "), self.copy)
    }
}

fn add_entry(rng: &mut SimRng) -> String {
    format!("XADD {STREAM} * f {ENTRY_PREFIX}{:x}", rng.next() >> 32)
}

/// Returns a member of the sorted set. Some are too long to be stored in its index.
fn member(number: u64) -> String {
    let width = if number.is_multiple_of(8) { 60 } else { 1 };
    format!("m{number:0width$}")
}

fn join(count: u64, word: impl FnMut(u64) -> String) -> String {
    (0..count).map(word).collect::<Vec<_>>().join(" ")
}

/// Creates the groups, and a first entry with the time `first_ms`.
pub(super) fn create(first_ms: u64) -> Request {
    let mut commands = vec![format!("XADD {STREAM} {first_ms}-0 f {ENTRY_PREFIX}first")];
    commands.extend(GROUPS.map(|group| format!("XGROUP CREATE {STREAM} {group} 0")));
    Request::write(commands)
}

/// Adds many elements to each collection. Members of the sorted set may have been removed before.
pub(super) fn grow(rng: &mut SimRng) -> Request {
    let mut commands: Vec<String> = (0..BULK_ELEMENTS).map(|_| add_entry(rng)).collect();
    let members =
        join(BULK_ELEMENTS, |number| format!("{} {}", rng.between(0, 999), member(number)));
    commands.push(format!("ZADD {SORTED_SET} {members}"));
    let run = join(BULK_ELEMENTS, |_| "run".to_owned());
    let items = join(50, |number| format!("i{number}"));
    commands.push(format!("RPUSH {LIST} {items} {run} {items}"));
    Request::write(commands)
}

/// Removes most elements of each collection.
pub(super) fn shrink(rng: &mut SimRng) -> Request {
    Request::write([
        format!("XTRIM {STREAM} MAXLEN {}", rng.between(1, 60)),
        format!("ZREMRANGEBYSCORE {SORTED_SET} {} {}", rng.between(0, 150), rng.between(850, 999)),
        match rng.chance(600) {
            true => format!("LREM {LIST} 0 run"),
            false => format!("LTRIM {LIST} -{} -1", rng.between(1, 60)),
        },
    ])
}

/// Reads the whole state, continues to use the stream, and then empties it. The sorted set and the
/// list keep one element each, because deleting them would also reclaim their leaked rows.
pub(super) fn read_all_and_clear() -> Request {
    let mut commands = vec![
        format!("XLEN {STREAM}"),
        format!("XRANGE {STREAM} - + COUNT {ALL}"),
        format!("ZRANGE {SORTED_SET} 0 -1 WITHSCORES"),
        format!("ZMSCORE {SORTED_SET} {}", join(BULK_ELEMENTS, member)),
        format!("LRANGE {LIST} 0 -1"),
        format!("XADD {STREAM} * f {ENTRY_PREFIX}last"),
    ];
    for group in GROUPS {
        let pending = format!("XPENDING {STREAM} {group} - + {ALL}");
        commands.extend(CONSUMERS.map(|consumer| format!("{pending} {consumer}")));
        commands.push(pending);
        commands.push(format!("XREADGROUP GROUP {group} last COUNT 5 STREAMS {STREAM} >"));
        commands.push(format!("XGROUP DESTROY {STREAM} {group}"));
    }
    commands.extend([
        format!("XTRIM {STREAM} MAXLEN 0"),
        format!("ZADD {SORTED_SET} 1000 last"),
        format!("ZREMRANGEBYSCORE {SORTED_SET} 0 999"),
        format!("RPUSH {LIST} last"),
        format!("LTRIM {LIST} -1 -1"),
    ]);
    Request::write(commands)
}

/// A client that produces entries, and is a consumer in one group.
pub(super) struct Client {
    pub(super) rng: SimRng,
    group: &'static str,
    consumer: &'static str,
    may_block: bool,
    /// The IDs in recent replies.
    seen: Vec<String>,
}

impl Client {
    /// Returns one client for each consumer of each group.
    pub(super) fn all(rng: &SimRng, may_block: bool) -> Vec<Client> {
        let mut clients = Vec::new();
        for group in GROUPS {
            for consumer in CONSUMERS {
                let rng = rng.fork(&format!("{group} {consumer}"));
                clients.push(Client { rng, group, consumer, may_block, seen: Vec::new() });
            }
        }
        clients
    }

    pub(super) fn on_replies(&mut self, replies: &[String]) {
        let words = replies.iter().flat_map(|reply| reply.split(' '));
        self.seen.extend(words.filter(|word| parse_id(word).is_some()).map(str::to_owned));
    }

    pub(super) fn next_request(&mut self) -> Request {
        let Client { rng, group, consumer, may_block, seen } = self;
        let block = if *may_block && rng.chance(600) { " BLOCK 0" } else { "" };
        let count = rng.pick(&[1, 3, 40, ALL]);
        let read_group = format!("XREADGROUP GROUP {group} {consumer} COUNT");
        let command = match (rng.random_index(100), seen.last()) {
            (0..22, _) => format!("{read_group} {count}{block} STREAMS {STREAM} >"),
            (22..25, _) => format!("{read_group} 5 STREAMS {STREAM} 0"),
            (25..35, Some(_)) => {
                let ids = seen.split_off(rng.random_index(seen.len()));
                format!("XACK {STREAM} {group} {}", ids.join(" "))
            }
            (35..39, Some(id)) => {
                format!("XCLAIM {STREAM} {group} {} 0 {id}", rng.pick(&CONSUMERS))
            }
            (39..43, _) => format!("XAUTOCLAIM {STREAM} {group} {consumer} 0 - COUNT 20"),
            (43..46, Some(id)) => format!("XDEL {STREAM} {id}"),
            (46, Some(id)) => format!("XTRIM {STREAM} MINID {id}"),
            (47, _) => {
                let clear = format!("XTRIM {STREAM} MAXLEN 0");
                return Request::write([add_entry(rng), clear, add_entry(rng)]);
            }
            (48, _) => format!("XGROUP DELCONSUMER {STREAM} {group} {consumer}"),
            (49, _) => {
                let create = format!("XGROUP CREATE {STREAM} {group} {}", rng.pick(&["0", "$"]));
                return Request::write([format!("XGROUP DESTROY {STREAM} {group}"), create]);
            }
            (50..54, Some(id)) => {
                return Request::read(format!("XREAD COUNT 5{block} STREAMS {STREAM} {id}"));
            }
            (54..58, _) => return Request::read(format!("XRANGE {STREAM} - + COUNT {count}")),
            (58..63, _) => return Request::read(format!("XPENDING {STREAM} {group} - + {count}")),
            (63..69, _) => {
                let member = member(rng.between(0, BULK_ELEMENTS - 1));
                format!("ZADD {SORTED_SET} {} {member}", rng.between(0, 999))
            }
            (69..72, _) => format!("LREM {LIST} 0 i{}", rng.between(0, 49)),
            _ => return Request::write([add_entry(rng), format!("XLEN {STREAM}")]),
        };
        Request::write([command])
    }
}
