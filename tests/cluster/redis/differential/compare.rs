//! Decides whether two replies to a command are equivalent.
//!
//! Replies must be identical, including their RESP types and the text of errors. The exceptions are
//! what Redis leaves open: the order of unordered elements, random choices, the current time, and
//! the number of digits with which a score is printed. Some error messages are compared only in part.

use super::RespReply::{self, Aggregate, Bulk, Line};
use super::generate::Command;

/// The largest accepted difference between two TTLs or expiry times. The TTLs in the test are years
/// apart, and the servers receive a command at slightly different times.
const MAX_TIME_DIFFERENCE_SECONDS: u64 = 600;

/// The stream errors that clients recognize by their text. Of the others, the code is compared.
const RECOGNIZED_STREAM_ERRORS: [&str; 4] = [
    "-BUSYGROUP Consumer Group name already exists",
    "-ERR no such key",
    "-ERR The ID specified in XADD",
    "-ERR The XGROUP subcommand requires the key to exist",
];

/// The fields of `XINFO` that describe the storage or the time.
const UNCOMPARED_STREAM_FIELDS: [&str; 6] =
    ["radix-tree-keys", "radix-tree-nodes", "idle", "inactive", "seen-time", "active-time"];

/// Returns whether `left` and `right` are equivalent replies to `command`.
pub(super) fn are_equivalent(command: &Command, left: &RespReply, right: &RespReply) -> bool {
    let name = command.name();
    match name.as_str() {
        _ if left == right => true,
        "ttl" | "expiretime" => are_close(left, right, MAX_TIME_DIFFERENCE_SECONDS),
        "pttl" | "pexpiretime" => are_close(left, right, MAX_TIME_DIFFERENCE_SECONDS * 1000),
        // The servers may end a page anywhere. Most generated scans fit into one page.
        "scan" | "hscan" | "sscan" | "zscan" if is_partial(left) || is_partial(right) => {
            matches!((left, right), (Aggregate(..), Aggregate(..)))
        }
        _ => normalize(command, left.clone()) == normalize(command, right.clone()),
    }
}

fn are_close(left: &RespReply, right: &RespReply, max_difference: u64) -> bool {
    let time = |reply: &RespReply| match reply {
        Line(line) => line.strip_prefix(':')?.parse::<u64>().ok(),
        _ => None,
    };
    time(left).zip(time(right)).is_some_and(|(left, right)| left.abs_diff(right) <= max_difference)
}

fn is_partial(scan_reply: &RespReply) -> bool {
    matches!(scan_reply, Aggregate(_, parts) if parts.first().is_some_and(|cursor| *cursor != "0"))
}

fn normalize(command: &Command, mut reply: RespReply) -> RespReply {
    let name = command.name();
    if name.starts_with('z') || name.starts_with("bz") {
        for_each_scalar(&mut reply, &normalize_score);
    }
    let has_values = command.has_argument("WITHVALUES") || command.has_argument("WITHSCORES");
    match (name.as_str(), &mut reply) {
        (
            "smembers" | "sunion" | "sinter" | "sdiff" | "spop" | "hkeys" | "hvals" | "keys",
            reply,
        ) => {
            sort_groups(reply, 1);
        }
        // In the error for a subscribed connection, only Redis names the subcommand.
        ("pubsub", Line(error)) if error.contains("execute") => {
            error.truncate(error.find("pubsub").unwrap_or(error.len()));
        }
        ("pubsub", reply) if !command.has_argument("NUMSUB") => sort_groups(reply, 1),
        // Coterie does not repeat the arguments of an unknown command, which may be secret.
        ("nope", Line(error)) => error.truncate(error.find(", with args").unwrap_or(error.len())),
        // The servers store values differently.
        ("memory", Line(size)) if size.starts_with(':') => size.truncate(1),
        (name, Line(error)) if name.starts_with('x') && error.starts_with('-') => {
            let known = RECOGNIZED_STREAM_ERRORS.into_iter().find(|text| error.starts_with(text));
            error.truncate(known.map(str::len).or(error.find(' ')).unwrap_or(error.len()));
        }
        ("xgroup", Line(created)) if command.has_argument("CREATECONSUMER") => created.truncate(1),
        ("xpending", reply) if command.arguments.len() > 3 => erase_delivery_times(reply),
        ("xinfo", reply) if command.has_argument("STREAM") => normalize_stream_info(reply),
        ("xinfo", Aggregate(_, items)) if command.has_argument("GROUPS") => {
            items.iter_mut().for_each(normalize_stream_info)
        }
        ("xinfo", reply) => normalize_consumers(reply),
        ("hgetall", reply) => sort_groups(reply, 2),
        ("scan" | "sscan", Aggregate(_, parts)) => sort_groups(&mut parts[1], 1),
        ("hscan" | "zscan", Aggregate(_, parts)) => sort_groups(&mut parts[1], 2),
        // A sample of 100 contains every element.
        ("srandmember" | "hrandfield" | "zrandmember", reply) if command.has_argument("100") => {
            sort_groups(reply, if has_values { 2 } else { 1 });
        }
        ("srandmember" | "hrandfield" | "zrandmember" | "randomkey" | "time", reply) => {
            for_each_scalar(reply, &erase_content);
        }
        _ => {}
    }
    reply
}

/// Normalizes the description of a stream, a group or a consumer.
fn normalize_stream_info(reply: &mut RespReply) {
    let Aggregate(_, parts) = reply else { return };
    let mut fields: Vec<_> = parts.chunks(2).map(<[_]>::to_vec).collect();
    fields.retain(|field| !UNCOMPARED_STREAM_FIELDS.iter().any(|name| field[0] == *name));
    for field in &mut fields {
        match &mut field[..] {
            [name, value] if *name == "pending" => erase_delivery_times(value),
            [name, value] if *name == "consumers" => normalize_consumers(value),
            [name, Aggregate(_, groups)] if *name == "groups" => {
                groups.iter_mut().for_each(normalize_stream_info)
            }
            _ => {}
        }
    }
    // A script returns the fields of a map in any order.
    fields.sort();
    *parts = fields.concat();
}

/// Ignores the consumers without pending entries, and therefore the number of consumers. Unlike
/// later versions, Redis 7.0 does not create a consumer that receives nothing.
fn normalize_consumers(reply: &mut RespReply) {
    let Aggregate(_, consumers) = reply else { return *reply = Line(String::new()) };
    consumers.iter_mut().for_each(normalize_stream_info);
    let zero = Line(":0".to_owned());
    consumers.retain(|consumer| !matches!(consumer, Aggregate(_, parts) if parts.contains(&zero)));
}

fn erase_delivery_times(pending: &mut RespReply) {
    let Aggregate(_, entries) = pending else { return };
    for entry in entries {
        if let Aggregate(_, parts) = entry
            && let [.., Line(time), _count] = &mut parts[..]
        {
            time.truncate(1);
        }
    }
}

fn for_each_scalar(reply: &mut RespReply, change: &impl Fn(&mut RespReply)) {
    match reply {
        Aggregate(_, parts) => parts.iter_mut().for_each(|part| for_each_scalar(part, change)),
        scalar => change(scalar),
    }
}

/// Rewrites a score with the fewest digits, and without the sign of zero. Redis 7.0 prints 17
/// digits. Members that look like integers stay as they are.
fn normalize_score(scalar: &mut RespReply) {
    let shortest = |text: &str| text.parse::<f64>().ok().map(|score| (score + 0.0).to_string());
    match scalar {
        Bulk(text) if !text.starts_with("00") => *text = shortest(text).unwrap_or(text.clone()),
        Line(line) => {
            if let Some(score) = line.strip_prefix(',').and_then(shortest) {
                *line = format!(",{score}");
            }
        }
        _ => {}
    }
}

/// Keeps only the type of a string or a floating-point number.
fn erase_content(scalar: &mut RespReply) {
    match scalar {
        Bulk(text) => text.clear(),
        Line(line) if line.starts_with(',') => line.truncate(1),
        _ => {}
    }
}

/// Sorts an aggregate in groups of `group_len` elements, unless the groups are already nested.
fn sort_groups(reply: &mut RespReply, group_len: usize) {
    let Aggregate(_, parts) = reply else { return };
    let is_nested = matches!(parts.first(), Some(Aggregate(..)));
    let mut groups: Vec<_> = parts.chunks(if is_nested { 1 } else { group_len }).collect();
    groups.sort();
    *parts = groups.concat();
}
