//! The commands that quorum keyspaces support.
//!
//! A quorum keyspace has no leader that could execute a command. It supports only the commands that
//! map to a single-key request, and multi-key commands that map to one such request per key.
//! Commands for the same partition run in order.
//!
//! The command table maps each command to a request, and the engine parses the command's arguments.

use std::collections::BTreeSet;
use std::slice::Chunks;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::kv::error::KeyspaceFeature;
use coterie_core::kv::{IntegerBounds, Operation, Reply, RequestError};
use coterie_core::shard::command::SetUpdate;
use coterie_core::shard::stored::ValueKind;
use coterie_core::shard::value::decode_set_elements;
use coterie_core::types::{Expiry, MergeStrategy};
use coterie_node::config::PipelineOrder;
use coterie_node::frontend::executor::Executor;
use coterie_node::service::requests::ResolvedKeyspace;
use coterie_redis_engine::arguments::{substring, to_key, to_value};
use coterie_redis_engine::batch::Unit;
use coterie_redis_engine::command::{Argument, CommandError};
use coterie_redis_engine::options::{
    StringWrite, key_groups, parse_decrement, parse_increment, parse_offsets,
};
use coterie_redis_engine::reply::{OK, RespValue};
use coterie_redis_engine::route::{KeyRead, KeyWrite, QuorumOperation};
use coterie_redis_engine::table;

use crate::database::Database;
use crate::errors::{combine_parts, error_reply, read_error_reply};

/// Maximum number of requests that one connection has in flight.
const MAX_CONCURRENT_REQUESTS: usize = 128;

/// The part of a command that concerns one key.
struct KeyCommand<'a> {
    operation: QuorumOperation,
    /// The whole command.
    arguments: &'a [Argument],
    key: &'a Argument,
    /// The arguments that follow the key and belong to it.
    rest: &'a [Argument],
}

/// A supported command, divided by key.
struct ParsedCommand<'a> {
    operation: QuorumOperation,
    arguments: &'a [Argument],
    groups: Chunks<'a, Argument>,
}

impl<'a> ParsedCommand<'a> {
    /// Returns whether the reply is an array of the per-key replies instead of their sum.
    fn returns_array(&self) -> bool {
        self.operation == QuorumOperation::Read(KeyRead::StringElement)
    }

    fn parts(&self) -> impl Iterator<Item = KeyCommand<'a>> + use<'a> {
        let ParsedCommand { operation, arguments, .. } = *self;
        let groups = self.groups.clone();
        groups.map(move |group| KeyCommand {
            operation,
            arguments,
            key: &group[0],
            rest: &group[1..],
        })
    }
}

/// Executes units, and returns one reply for each.
pub(crate) async fn execute(database: &Database<'_>, units: &[Unit]) -> Vec<RespValue> {
    let mut replies = Vec::with_capacity(units.len());
    let mut pending = Vec::with_capacity(units.len());
    for unit in units {
        let parsed = parse_unit(database, unit);
        if let Ok(command) = &parsed
            && command.groups.len() == 1
            && !command.returns_array()
        {
            pending.extend(command.parts());
            continue;
        }
        execute_pipeline(database, &pending, &mut replies).await;
        pending.clear();
        replies.push(match parsed {
            Ok(command) => execute_multi_key(database, &command).await,
            Err(error) => database.recorder().reject_unit(unit, error),
        });
    }
    execute_pipeline(database, &pending, &mut replies).await;
    replies
}

/// Returns the error for a feature that needs a strong keyspace.
pub(crate) fn unsupported(database: &Database<'_>, feature: &'static str) -> RespValue {
    not_available(database, KeyspaceFeature::StrongOnly(feature))
}

fn not_available(database: &Database<'_>, feature: KeyspaceFeature) -> RespValue {
    let merge = database.layout.id.merge_strategy();
    error_reply(RequestError::feature_not_available(
        feature,
        database.options.keyspace_name(),
        merge,
    ))
}

/// Parses the command in `unit`. Fails if quorum keyspaces do not support it.
fn parse_unit<'a>(database: &Database<'_>, unit: &'a Unit) -> Result<ParsedCommand<'a>, RespValue> {
    let Unit::Command(arguments) = unit else { return Err(unsupported(database, "a transaction")) };
    let command = table::resolve(arguments)?;
    let operation = command.quorum.ok_or_else(|| unsupported(database, "this command"))?;
    Ok(ParsedCommand { operation, arguments, groups: key_groups(command, arguments)? })
}

/// Executes single-key commands in the order that `--redis-pipeline-order` demands.
async fn execute_pipeline(
    database: &Database<'_>,
    commands: &[KeyCommand<'_>],
    replies: &mut Vec<RespValue>,
) {
    let node = database.client.node;
    let is_concurrent =
        commands.len() > 1 && node.config.redis.pipeline_order == PipelineOrder::Partition;
    if is_concurrent && let Ok(attached) = node.cluster().require_cluster_components() {
        let partitioning = ResolvedKeyspace::Quorum(database.layout.id).partitioning(attached);
        let partition = |key: &Argument| partitioning.partition_for_key(&to_key(key));
        return execute_concurrently(database, commands, partition, replies).await;
    }
    for command in commands {
        replies.push(execute_on_key(database, command).await);
    }
}

/// Executes commands concurrently, except that those with the same `order_by` value run in order.
async fn execute_concurrently<K: Clone + Ord>(
    database: &Database<'_>,
    commands: &[KeyCommand<'_>],
    order_by: impl Fn(&Argument) -> K,
    replies: &mut Vec<RespValue>,
) {
    let first = replies.len();
    replies.resize(first + commands.len(), RespValue::Null);
    let slots = commands.iter().zip(&mut replies[first..]);
    let mut slots: Vec<_> =
        slots.map(|(command, reply)| (order_by(command.key), command, reply)).collect();
    // The sort is stable, so the commands of each group stay in order.
    slots.sort_by(|left, right| left.0.cmp(&right.0));
    let mut executor =
        Executor::new(MAX_CONCURRENT_REQUESTS, |group| execute_group(database, group));
    for group in slots.chunk_by_mut(has_same_order_key) {
        executor.submit(Vec::<K>::new(), group);
    }
    while executor.next_output().await.is_some() {}
}

/// A command with the value that orders it, and the destination of its reply.
type Slot<'a, K> = (K, &'a KeyCommand<'a>, &'a mut RespValue);

fn has_same_order_key<K: Eq>(left: &Slot<'_, K>, right: &Slot<'_, K>) -> bool {
    left.0 == right.0
}

async fn execute_group<K>(database: &Database<'_>, group: &mut [Slot<'_, K>]) {
    for (_, command, reply) in group {
        **reply = execute_on_key(database, command).await;
    }
}

/// Executes a multi-key command as one request for each key.
async fn execute_multi_key(database: &Database<'_>, command: &ParsedCommand<'_>) -> RespValue {
    let parts: Vec<_> = command.parts().collect();
    let is_write = matches!(command.operation, QuorumOperation::Write(_));
    if let Err(error) = database.check_sizes(&command.arguments[0], &mut command.groups.clone()) {
        return error;
    }
    // Authorize all keys of a write first, so that a denial cannot leave it partially applied. A
    // read needs no such check, because it has no effect.
    let operations = match command.operation {
        QuorumOperation::Read(_) => Vec::new(),
        QuorumOperation::Write(KeyWrite::Delete) => {
            vec![Operation::Get { one: false }, Operation::Delete]
        }
        QuorumOperation::Write(_) => vec![Operation::Put { value: Bytes::new(), ttl: None }],
    };
    for operation in &operations {
        if let Err(error) = database.authorize_each_key(operation, &mut command.groups.clone()) {
            return error;
        }
    }
    let mut replies = Vec::new();
    execute_concurrently(database, &parts, Argument::clone, &mut replies).await;
    let succeeded = replies.iter().filter(|reply| reply.error_text().is_none()).count();
    if command.returns_array() && succeeded == parts.len() {
        return RespValue::Array(replies);
    }
    combine_parts(replies, if is_write { succeeded } else { 0 }, parts.len())
}

async fn execute_on_key(database: &Database<'_>, command: &KeyCommand<'_>) -> RespValue {
    let result = match command.operation {
        QuorumOperation::Read(read) => execute_read(database, command, read).await,
        QuorumOperation::Write(write) => execute_write(database, command, write).await,
    };
    result.unwrap_or_else(|error| error)
}

async fn execute_read(
    database: &Database<'_>,
    command: &KeyCommand<'_>,
    read: KeyRead,
) -> Result<RespValue, RespValue> {
    let get = Operation::Get { one: true };
    let current = database.request(to_key(command.key), get).await.map_err(read_error_reply)?;
    Ok(database.client.replies.admit(read_reply(database, command, read, current)?, true))
}

async fn execute_write(
    database: &Database<'_>,
    command: &KeyCommand<'_>,
    write: KeyWrite,
) -> Result<RespValue, RespValue> {
    let request = build_write(database, command, write)
        .inspect_err(|error| database.recorder().reject_command(command.arguments, error))?;
    // `DEL`, `SADD` and `SREM` read first, because they reply with the number of their changes.
    let mut change_count = None;
    if matches!(write, KeyWrite::Delete | KeyWrite::AddMembers | KeyWrite::RemoveMembers) {
        let get = Operation::Get { one: write != KeyWrite::Delete };
        let current = database.request(to_key(command.key), get).await.map_err(read_error_reply)?;
        change_count = Some(match &request {
            Operation::UpdateSet(SetUpdate { add, remove, .. }) => {
                let members = set_members(&current)?;
                add.difference(&members).count() + remove.intersection(&members).count()
            }
            _ => usize::from(current.value.is_some()),
        });
    }
    let count = database.request(to_key(command.key), request).await.map_err(error_reply)?.count;
    Ok(match write {
        KeyWrite::Increment | KeyWrite::Decrement => RespValue::Integer(count),
        _ => change_count.map_or(OK, RespValue::count),
    })
}

/// Builds the write request for one key of a command.
fn build_write(
    database: &Database<'_>,
    &KeyCommand { operation, arguments, rest, .. }: &KeyCommand<'_>,
    write: KeyWrite,
) -> Result<Operation, RespValue> {
    let merge = database.layout.id.merge_strategy();
    let require_merge = |feature| match operation.required_merge() {
        Some(required) if required != merge => Err(not_available(database, feature)),
        _ => Ok(()),
    };
    let increment = |by| {
        let request = Operation::Increment { by, bounds: IntegerBounds::NONE };
        require_merge(KeyspaceFeature::Increment).map(|()| request)
    };
    let members = || -> Result<BTreeSet<Bytes>, RespValue> {
        require_merge(KeyspaceFeature::UpdateSet)?;
        if rest.iter().any(|member| str::from_utf8(member).is_err()) {
            return Err(RespValue::error("ERR set members must be valid UTF-8 in a set keyspace"));
        }
        Ok(rest.iter().map(to_value).collect())
    };
    match write {
        // Most writes have no options, and need not read the clock.
        KeyWrite::Set if rest.len() > 1 => {
            let now_ms = now_ms(database);
            build_put(database, StringWrite::parse_set(arguments, now_ms)?, now_ms)
        }
        KeyWrite::SetWithTtl(unit) => {
            let now_ms = now_ms(database);
            build_put(database, StringWrite::parse_setex(arguments, unit, now_ms)?, now_ms)
        }
        KeyWrite::Set | KeyWrite::SetPair => {
            Ok(Operation::Put { value: to_value(&rest[0]), ttl: None })
        }
        KeyWrite::Delete => Ok(Operation::Delete),
        KeyWrite::Increment => increment(parse_increment(arguments)?),
        KeyWrite::Decrement => increment(parse_decrement(arguments)?),
        KeyWrite::AddMembers => {
            Ok(Operation::UpdateSet(SetUpdate { add: members()?, ..SetUpdate::default() }))
        }
        KeyWrite::RemoveMembers => {
            Ok(Operation::UpdateSet(SetUpdate { remove: members()?, ..SetUpdate::default() }))
        }
    }
}

/// Returns the request that writes a string. `now_ms` is the time at which `write` was parsed.
fn build_put(
    database: &Database<'_>,
    write: StringWrite<'_>,
    now_ms: u64,
) -> Result<Operation, RespValue> {
    if write.reads_key() {
        return Err(unsupported(database, "SET with NX, XX, GET or KEEPTTL"));
    }
    let ttl = write.expires_at.map(|Expiry(ms)| Duration::from_millis(ms.saturating_sub(now_ms)));
    // An expiry time in the past deletes the key. The other kinds of keyspace reject any TTL.
    if ttl == Some(Duration::ZERO) && database.layout.id.merge_strategy() == MergeStrategy::Lww {
        return Ok(Operation::Delete);
    }
    Ok(Operation::Put { value: to_value(write.value), ttl })
}

fn now_ms(database: &Database<'_>) -> u64 {
    database.client.node.local.clock.expiry_check_ms()
}

/// Returns the reply of a read-only command, given the current state of its key.
fn read_reply(
    database: &Database<'_>,
    &KeyCommand { arguments, rest, .. }: &KeyCommand<'_>,
    read: KeyRead,
    current: Reply,
) -> Result<RespValue, CommandError> {
    let exists = current.value.is_some();
    let is_set = exists && current.kind == ValueKind::InlineSet;
    let string =
        |value: Option<Bytes>| if is_set { Err(CommandError::WrongType) } else { Ok(value) };
    Ok(match read {
        KeyRead::Exists => RespValue::Integer(exists.into()),
        KeyRead::Type if !exists => RespValue::simple("none"),
        KeyRead::Type => RespValue::simple(if is_set { "set" } else { "string" }),
        KeyRead::Expiry(_) if !exists => RespValue::Integer(-2),
        KeyRead::Expiry(unit) => {
            RespValue::Integer(unit.report(current.receipt.expires_at, now_ms(database)))
        }
        KeyRead::String => RespValue::bulk_or_null(string(current.value)?),
        KeyRead::StringElement => {
            RespValue::bulk_or_null(string(current.value).unwrap_or_default())
        }
        KeyRead::Length => RespValue::count(string(current.value)?.map_or(0, |value| value.len())),
        KeyRead::Substring => {
            let [first, last] = parse_offsets(arguments)?;
            RespValue::Bulk(substring(&string(current.value)?.unwrap_or_default(), first, last))
        }
        KeyRead::Members => {
            RespValue::Set(set_members(&current)?.into_iter().map(RespValue::Bulk).collect())
        }
        KeyRead::MemberCount => RespValue::count(set_members(&current)?.len()),
        KeyRead::IsMember => RespValue::count(set_members(&current)?.contains(&*rest[0])),
        KeyRead::AreMembers => {
            let members = set_members(&current)?;
            let replies = rest.iter().map(|member| RespValue::count(members.contains(&**member)));
            RespValue::Array(replies.collect())
        }
    })
}

fn set_members(current: &Reply) -> Result<BTreeSet<Bytes>, CommandError> {
    match &current.value {
        None => Ok(BTreeSet::new()),
        Some(array) if current.kind == ValueKind::InlineSet => {
            Ok(decode_set_elements(array).map(|member| member.into_owned().into()).collect())
        }
        Some(_) => Err(CommandError::WrongType),
    }
}
