//! Recognizes the requests of job workers, which may use the reserve above a storage quota.
//!
//! A worker registers itself before its first pop, and records a job on another connection than the
//! one that popped it, possibly after a failover. Each request is therefore judged by its own writes.

use coterie_core::collection::store::rows::{Table, WriteSet};
use coterie_core::types::{Key, SmallBytes};

use crate::reply::RespValue;

/// The commands with which a producer adds a message to a queue.
pub(crate) const ENQUEUE_COMMANDS: &[&str] = &["lpush", "lpushx", "rpush", "rpushx", "xadd"];

/// The commands with which workers join a group, and take and acknowledge jobs.
#[rustfmt::skip]
const CONSUMER_COMMANDS: &[&str] = &[
    "lpop", "rpop", "lmpop", "lmove", "rpoplpush", "lrem",
    "blpop", "brpop", "blmpop", "blmove", "brpoplpush",
    "zpopmin", "zpopmax", "zmpop", "zrem", "bzpopmin", "bzpopmax", "bzmpop",
    "spop", "smove",
    "xgroup", "xreadgroup", "xclaim", "xautoclaim", "xack",
];

/// The commands with which workers record themselves and their jobs.
const BOOKKEEPING_COMMANDS: &[&str] =
    &["hset", "hsetnx", "hmset", "hincrby", "hincrbyfloat", "sadd", "zadd", "zincrby"];

/// A transaction or script with more writing commands is a bulk load, not the record of a job.
const MAX_BOOKKEEPING_COMMANDS: usize = 16;

/// The maximum total size of the arguments of a lock or a heartbeat.
const MAX_HEARTBEAT_BYTES: usize = 256;

/// How a request groups its commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestKind {
    Command,
    Transaction,
    Script,
}

/// Summarizes the commands of one request that have written something.
#[derive(Debug, Default)]
pub(crate) struct RequestWrites {
    commands: usize,
    consumes: bool,
    enqueues: bool,
    has_bookkeeping: bool,
    has_lock_or_heartbeat: bool,
    may_renew_lock: bool,
    has_setex: bool,
}

impl RequestWrites {
    /// Records a command that has written something. `name` is in lowercase, and `writes` includes
    /// the command's writes.
    pub(crate) fn record(
        &mut self,
        name: &str,
        arguments: &[SmallBytes],
        reply: &RespValue,
        writes: &WriteSet,
    ) {
        self.commands += 1;
        self.consumes |= CONSUMER_COMMANDS.contains(&name);
        self.enqueues |= ENQUEUE_COMMANDS.contains(&name);
        self.has_bookkeeping |= BOOKKEEPING_COMMANDS.contains(&name);
        self.has_lock_or_heartbeat |= is_lock_or_heartbeat(name, arguments, reply, writes);
        self.has_setex |= name == "setex";
        self.may_renew_lock |= name == "set" && is_small(arguments) && has_ttl(arguments, writes);
    }

    /// Returns whether the request takes a job, or does bookkeeping without adding a job.
    pub(crate) fn is_from_worker(&self, kind: RequestKind) -> bool {
        let is_bookkeeping = if matches!(kind, RequestKind::Transaction | RequestKind::Script) {
            // Caches also write strings in transactions, so a string counts only as a lock or as a
            // result. Celery stores each result with one `SETEX`; the `PUBLISH` that follows it does
            // not reach the leader. A script renews a lock without `NX` (BullMQ).
            let is_result =
                self.has_setex && self.commands == 1 && kind == RequestKind::Transaction;
            let renews_lock = self.may_renew_lock && kind == RequestKind::Script;
            (1..=MAX_BOOKKEEPING_COMMANDS).contains(&self.commands)
                && !self.enqueues
                && (self.has_bookkeeping || self.has_lock_or_heartbeat || renews_lock || is_result)
        } else {
            self.has_lock_or_heartbeat
        };
        self.consumes || is_bookkeeping
    }
}

fn is_small(arguments: &[SmallBytes]) -> bool {
    arguments.iter().map(|argument| argument.len()).sum::<usize>() <= MAX_HEARTBEAT_BYTES
}

/// Returns whether the command's key has been written with a TTL.
fn has_ttl(arguments: &[SmallBytes], writes: &WriteSet) -> bool {
    let [_, key, ..] = arguments else { return false };
    let written = writes.table(Table::Keys).get(&Key::new(key)).and_then(Option::as_ref);
    written.is_some_and(|value| value.expires_at.is_some())
}

fn is_lock_or_heartbeat(
    name: &str,
    arguments: &[SmallBytes],
    reply: &RespValue,
    writes: &WriteSet,
) -> bool {
    let [_, _, _, options @ ..] = arguments else { return false };
    if !is_small(arguments) {
        return false;
    }
    let expires = has_ttl(arguments, writes);
    match name {
        "set" => expires && options.iter().any(|option| option.eq_ignore_ascii_case(b"nx")),
        // The reply is the number of new fields.
        "hset" => expires || matches!(reply, RespValue::Integer(0)),
        _ => false,
    }
}
