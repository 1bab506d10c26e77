//! Recognizes the requests of job workers, which may use the reserve above a storage quota.
//!
//! A worker registers itself before its first pop, and records a job on another connection than the
//! one that popped it, possibly after a failover. Each request is therefore judged by its own writes.

use coterie_core::shard::procedure::rows::{Table, WriteSet};
use coterie_core::types::{Key, SmallBytes};

use crate::reply::RespValue;

/// The commands with which a producer adds a message to a queue.
pub(crate) const ENQUEUE_COMMANDS: &[&str] = &["lpush", "lpushx", "rpush", "rpushx", "xadd"];

/// The commands with which workers take and acknowledge jobs.
#[rustfmt::skip]
const CONSUMER_COMMANDS: &[&str] = &[
    "lpop", "rpop", "lmpop", "lmove", "rpoplpush", "lrem",
    "blpop", "brpop", "blmpop", "blmove", "brpoplpush",
    "zpopmin", "zpopmax", "zmpop", "zrem", "bzpopmin", "bzpopmax", "bzmpop",
    "spop", "smove",
    "xreadgroup", "xclaim", "xautoclaim", "xack",
];

/// A transaction or script with more writing commands is a bulk load, not the record of a job.
const MAX_BOOKKEEPING_COMMANDS: usize = 16;

/// The maximum total size of the arguments of a lock or a heartbeat.
const MAX_HEARTBEAT_BYTES: usize = 256;

/// Summarizes the commands of one request that have written something.
#[derive(Debug, Default)]
pub(crate) struct RequestWrites {
    commands: usize,
    consumes: bool,
    enqueues: bool,
    has_lock_or_heartbeat: bool,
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
        self.has_lock_or_heartbeat |= is_lock_or_heartbeat(name, arguments, reply, writes);
    }

    /// Returns whether the request takes a job, or does bookkeeping without adding a job.
    pub(crate) fn is_from_worker(&self, is_transaction_or_script: bool) -> bool {
        let is_bookkeeping = if is_transaction_or_script {
            (1..=MAX_BOOKKEEPING_COMMANDS).contains(&self.commands) && !self.enqueues
        } else {
            self.has_lock_or_heartbeat
        };
        self.consumes || is_bookkeeping
    }
}

fn is_lock_or_heartbeat(
    name: &str,
    arguments: &[SmallBytes],
    reply: &RespValue,
    writes: &WriteSet,
) -> bool {
    let [_, key, _, options @ ..] = arguments else { return false };
    if arguments.iter().map(|argument| argument.len()).sum::<usize>() > MAX_HEARTBEAT_BYTES {
        return false;
    }
    let written = writes.table(Table::Keys).get(&Key::new(key)).and_then(Option::as_ref);
    let expires = written.is_some_and(|value| value.expires_at.is_some());
    match name {
        "set" => expires && options.iter().any(|option| option.eq_ignore_ascii_case(b"nx")),
        // The reply is the number of new fields.
        "hset" => expires || matches!(reply, RespValue::Integer(0)),
        _ => false,
    }
}
