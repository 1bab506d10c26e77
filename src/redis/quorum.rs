//! The commands that quorum keyspaces support.
//!
//! A quorum keyspace has no leader that could execute a command. It supports only the commands that
//! are equivalent to one of its single-key requests, and multi-key commands that repeat one. Commands
//! for the same partition run in order.

use std::collections::BTreeSet;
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
use coterie_redis_engine::arguments::{parse_integer, substring, to_key, to_upper, to_value};
use coterie_redis_engine::batch::Unit;
use coterie_redis_engine::command::{Argument, CommandError, Effect};
use coterie_redis_engine::reply::{OK, RespValue};

use crate::database::Database;
use crate::errors::{combine_parts, error_reply, read_error_reply};
use crate::table::{self, CROSS_SHARD_COMMANDS, CommandSpec, QUORUM_COMMANDS};

/// Maximum number of requests that one connection has in flight.
const MAX_CONCURRENT_REQUESTS: usize = 128;

/// The part of a command that concerns one key: the key and the arguments after it.
struct KeyCommand<'a> {
    command: &'static CommandSpec,
    key: &'a Argument,
    rest: &'a [Argument],
}

/// Executes units, and returns one reply for each.
pub(crate) async fn execute(database: &Database<'_>, units: &[Unit]) -> Vec<RespValue> {
    let mut replies = Vec::with_capacity(units.len());
    let mut pending = Vec::with_capacity(units.len());
    for unit in units {
        let parsed = parse_unit(database, unit);
        if let Ok((command, [key, rest @ ..])) = parsed
            && !CROSS_SHARD_COMMANDS.contains(&command.name)
        {
            pending.push(KeyCommand { command, key, rest });
            continue;
        }
        if let Ok((command @ CommandSpec { name: "del" | "unlink" | "exists", .. }, [key])) = parsed
        {
            pending.push(KeyCommand { command, key, rest: &[] });
            continue;
        }
        execute_pipeline(database, &pending, &mut replies).await;
        pending.clear();
        replies.push(match parsed {
            Ok((command, arguments)) => execute_multi_key(database, command, arguments).await,
            Err(error) => error,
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

/// Returns the command of a unit and the arguments after its name, if it is supported.
fn parse_unit<'a>(
    database: &Database<'_>,
    unit: &'a Unit,
) -> Result<(&'static CommandSpec, &'a [Argument]), RespValue> {
    let Unit::Command(arguments) = unit else { return Err(unsupported(database, "a transaction")) };
    let command = table::resolve(arguments)?;
    match QUORUM_COMMANDS.contains(&command.name) {
        true => Ok((command, &arguments[1..])),
        false => Err(unsupported(database, "this command")),
    }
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
async fn execute_multi_key(
    database: &Database<'_>,
    command: &'static CommandSpec,
    arguments: &[Argument],
) -> RespValue {
    let item_len = if command.name == "mset" { 2 } else { 1 };
    if !arguments.len().is_multiple_of(item_len) {
        return CommandError::WrongArity(command.name).into();
    }
    let items = arguments.chunks(item_len);
    let parts: Vec<_> =
        items.map(|item| KeyCommand { command, key: &item[0], rest: &item[1..] }).collect();
    let mut replies = Vec::new();
    execute_concurrently(database, &parts, Argument::clone, &mut replies).await;
    let succeeded = replies.iter().filter(|reply| reply.error_text().is_none()).count();
    if command.name == "mget" && succeeded == parts.len() {
        return RespValue::Array(replies);
    }
    let applied_keys = if command.effect == Effect::Read { 0 } else { succeeded };
    combine_parts(replies, applied_keys, parts.len())
}

async fn execute_on_key(database: &Database<'_>, command: &KeyCommand<'_>) -> RespValue {
    try_execute_on_key(database, command).await.unwrap_or_else(|error| error)
}

async fn try_execute_on_key(
    database: &Database<'_>,
    command: &KeyCommand<'_>,
) -> Result<RespValue, RespValue> {
    let write = build_write(database, command)?;
    // `DEL`, `SADD` and `SREM` read first, because they reply with the number of their changes.
    let mut current = Reply::default();
    if matches!(write, None | Some(Operation::Delete | Operation::UpdateSet(_))) {
        let read = Operation::Get { one: write != Some(Operation::Delete) };
        current = database.request(to_key(command.key), read).await.map_err(read_error_reply)?;
    }
    let Some(write) = write else {
        return Ok(database.client.replies.admit(read_reply(database, command, current)?, true));
    };
    let reply = match &write {
        Operation::Delete => Some(RespValue::Integer(current.value.is_some().into())),
        Operation::UpdateSet(SetUpdate { add, remove }) => {
            let members = set_members(&current)?;
            let added = add.difference(&members).count();
            Some(RespValue::count(added + remove.intersection(&members).count()))
        }
        Operation::Increment { .. } => None,
        _ => Some(OK),
    };
    drop(current);
    let count = database.request(to_key(command.key), write).await.map_err(error_reply)?.count;
    Ok(reply.unwrap_or(RespValue::Integer(count)))
}

/// Returns the request that a command makes to change its key, or `None` if it only reads.
fn build_write(
    database: &Database<'_>,
    &KeyCommand { command, rest, .. }: &KeyCommand<'_>,
) -> Result<Option<Operation>, RespValue> {
    let merge = database.layout.id.merge_strategy();
    let put = |value, ttl| Operation::Put { value: to_value(value), ttl };
    let parse_ttl = |unit: &str, time: &Argument| {
        let now_ms = database.client.node.local.clock.expiry_check_ms();
        let invalid =
            || CommandError::invalid(format!("invalid expire time in '{}' command", command.name));
        let time = u64::try_from(parse_integer(time)?).ok().filter(|time| *time > 0);
        let ms =
            time.and_then(|time| time.checked_mul(if unit.starts_with('P') { 1 } else { 1000 }));
        let start_ms = if unit.ends_with("AT") { now_ms } else { 0 };
        let ttl_ms = ms.ok_or_else(invalid)?.saturating_sub(start_ms).max(1);
        Ok::<_, CommandError>(Some(Duration::from_millis(ttl_ms)))
    };
    Ok(Some(match (command.name, rest) {
        ("del" | "unlink", _) => Operation::Delete,
        ("set" | "mset", [value]) => put(value, None),
        ("set", [value, options @ ..]) => match (options, &*to_upper(&options[0])) {
            ([_, time], unit @ ("EX" | "PX" | "EXAT" | "PXAT")) => {
                put(value, parse_ttl(unit, time)?)
            }
            _ if options.iter().any(|option| is_conditional_option(option)) => {
                return Err(unsupported(database, "SET with NX, XX, GET or KEEPTTL"));
            }
            _ => return Err(CommandError::Syntax.into()),
        },
        ("setex", [time, value]) => put(value, parse_ttl("EX", time)?),
        ("psetex", [time, value]) => put(value, parse_ttl("PX", time)?),
        ("incr" | "incrby" | "decr" | "decrby", _) if merge == MergeStrategy::Counter => {
            let by = rest.first().map_or(Ok(1), |by| parse_integer(by))?;
            let by = if command.name.starts_with("decr") { by.checked_neg() } else { Some(by) };
            let by = by.ok_or_else(|| CommandError::invalid("decrement would overflow"))?;
            Operation::Increment { by, bounds: IntegerBounds::NONE }
        }
        ("incr" | "incrby" | "decr" | "decrby", _) => {
            return Err(not_available(database, KeyspaceFeature::Increment));
        }
        ("sadd" | "srem", _) if merge != MergeStrategy::Set => {
            return Err(not_available(database, KeyspaceFeature::UpdateSet));
        }
        ("sadd" | "srem", members)
            if members.iter().any(|bytes| str::from_utf8(bytes).is_err()) =>
        {
            return Err(RespValue::error("ERR set members must be valid UTF-8 in a set keyspace"));
        }
        ("sadd", members) => Operation::UpdateSet(SetUpdate {
            add: members.iter().map(to_value).collect(),
            ..SetUpdate::default()
        }),
        ("srem", members) => Operation::UpdateSet(SetUpdate {
            remove: members.iter().map(to_value).collect(),
            ..SetUpdate::default()
        }),
        _ => return Ok(None),
    }))
}

fn is_conditional_option(option: &[u8]) -> bool {
    matches!(&*to_upper(option), "NX" | "XX" | "GET" | "KEEPTTL")
}

/// Returns the reply of a read-only command, given the current state of its key.
fn read_reply(
    database: &Database<'_>,
    &KeyCommand { command, rest, .. }: &KeyCommand<'_>,
    current: Reply,
) -> Result<RespValue, CommandError> {
    let exists = current.value.is_some();
    let is_set = exists && current.kind == ValueKind::InlineSet;
    Ok(match (command.name, rest) {
        ("exists" | "touch", _) => RespValue::Integer(exists.into()),
        ("type", _) if !exists => RespValue::simple("none"),
        ("type", _) => RespValue::simple(if is_set { "set" } else { "string" }),
        ("ttl" | "pttl" | "expiretime" | "pexpiretime", _) => match current.receipt.expires_at {
            _ if !exists => RespValue::Integer(-2),
            None => RespValue::Integer(-1),
            Some(Expiry(mut ms)) => {
                if command.name.ends_with("ttl") {
                    ms = ms.saturating_sub(database.client.node.local.clock.expiry_check_ms());
                }
                let in_ms = command.name.starts_with('p');
                RespValue::count(if in_ms { ms } else { ms.saturating_add(500) / 1000 })
            }
        },
        ("smembers", _) => {
            RespValue::Set(set_members(&current)?.into_iter().map(RespValue::Bulk).collect())
        }
        ("scard", _) => RespValue::count(set_members(&current)?.len()),
        ("sismember", [member]) => RespValue::count(set_members(&current)?.contains(&**member)),
        ("smismember", requested) => {
            let members = set_members(&current)?;
            let replies =
                requested.iter().map(|member| RespValue::count(members.contains(&**member)));
            RespValue::Array(replies.collect())
        }
        ("mget", _) if is_set => RespValue::Null,
        _ if is_set => return Err(CommandError::WrongType),
        ("strlen", _) => RespValue::count(current.value.map_or(0, |value| value.len())),
        ("getrange" | "substr", [first, last]) => {
            let value = current.value.unwrap_or_default();
            RespValue::Bulk(substring(&value, parse_integer(first)?, parse_integer(last)?))
        }
        _ => RespValue::bulk_or_null(current.value),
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
