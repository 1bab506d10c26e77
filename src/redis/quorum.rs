//! The commands that quorum keyspaces support.
//!
//! A quorum keyspace has no leader that could execute a command. It supports only the commands that
//! map to a single-key request, and multi-key commands that map to one such request per key.
//! A pipeline runs in *waves*, each of which has at most one command for a partition.
//!
//! In a record keyspace, a string is a bare value or counter, a set is a bare set, and a hash has
//! named fields.
//!
//! The command table maps each command to a request, and the engine parses the command's arguments.
//!
//! Replies describe only the replicas that took part. Counts, totals and `WRONGTYPE` come from the
//! replica that applied the write; if concurrent writes give a key different types, one type
//! remains. Outside record keyspaces, the results of `DEL` and `EXPIRE` come from a read just
//! before the write, which needs the `read` permission. `PERSIST` always reads first, and writes
//! nothing if it finds no TTL.
//!
//! Fields and members are returned sorted, `HSCAN` and `SSCAN` return one page, `HSET` and `HDEL`
//! take up to 1,000 non-empty field names, a set in a named field reads as a JSON array, and a TTL
//! is limited to ten years.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use coterie_core::collection::ValueKind;
use coterie_core::collection::store::transaction::KeyLookups;
use coterie_core::kv::error::KeyspaceFeature;
use coterie_core::kv::{IntegerBounds, Operation, Reply, Request, RequestError};
use coterie_core::shard::ValueError;
use coterie_core::shard::command::SetUpdate;
use coterie_core::shard::value::decode_set_elements;
use coterie_core::time::ttl::Ttl;
use coterie_core::types::{Expiry, MergeStrategy};
use coterie_core::version::fields::{
    FieldAction, FieldOperation, FieldValue, Fields, decode_fields,
};
use coterie_node::config::PipelineOrder;
use coterie_node::frontend::batch::call_many;
use coterie_node::service::requests::ResolvedKeyspace;
use coterie_redis_engine::arguments::{parse_integer, substring, to_key, to_value};
use coterie_redis_engine::batch::Unit;
use coterie_redis_engine::command::{Argument, CommandError};
use coterie_redis_engine::options::{
    KeyGroups, StringWrite, key_groups, parse_decrement, parse_expire_time, parse_increment,
    parse_offsets, parse_pairs,
};
use coterie_redis_engine::reply::{OK, RespResult, RespValue};
use coterie_redis_engine::route::{HashRead, KeyRead, KeyWrite, QuorumOperation};
use coterie_redis_engine::scan::{ScanTarget, parse_cursor};
use coterie_redis_engine::table;
use futures_util::FutureExt;

use crate::binary_names::{from_stored_name, to_stored_name};
use crate::database::Database;
use crate::errors::{combine_parts, error_reply, read_error_reply};
use crate::scan_filters::{inline_type_name, scan_entries};

/// Maximum number of single-key commands that one connection has in flight.
const MAX_CONCURRENT_COMMANDS: usize = 256;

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
    groups: KeyGroups<'a>,
}

impl<'a> ParsedCommand<'a> {
    /// Returns whether the reply is an array of the per-key replies instead of their sum.
    fn returns_array(&self) -> bool {
        self.operation == QuorumOperation::Read(KeyRead::StringElement)
    }

    /// Returns whether the command holds all fields or members while it matches them. Nothing
    /// accounts for that memory, so such a command runs on its own.
    fn is_scan(&self) -> bool {
        matches!(
            self.operation,
            QuorumOperation::Read(KeyRead::ScanMembers | KeyRead::Hash(HashRead::Scan))
        )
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
            if command.is_scan() {
                execute_pipeline(database, &pending, &mut replies).await;
                pending.clear();
                for part in command.parts() {
                    replies.push(Box::pin(execute_on_key(database, &part)).await);
                }
            } else {
                pending.extend(command.parts());
            }
            continue;
        }
        execute_pipeline(database, &pending, &mut replies).await;
        pending.clear();
        replies.push(match parsed {
            Ok(command) => {
                execute_multi_key(database, &command).await.unwrap_or_else(|error| error)
            }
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

fn is_record_keyspace(database: &Database<'_>) -> bool {
    database.layout.id.merge_strategy() == MergeStrategy::Record
}

/// Rejects a command that needs a record keyspace in any other keyspace.
fn check_merge_strategy(database: &Database<'_>, command: &KeyCommand<'_>) -> RespResult<()> {
    let missing = command.operation.record_feature().filter(|_| !is_record_keyspace(database));
    let Some(feature) = missing else { return Ok(()) };
    let error = not_available(database, feature);
    database.recorder().reject_command(command.arguments, &error);
    Err(error)
}

/// Parses the command in `unit`. Fails if quorum keyspaces do not support it.
fn parse_unit<'a>(database: &Database<'_>, unit: &'a Unit) -> RespResult<ParsedCommand<'a>> {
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
    if is_concurrent && let Ok(attached) = node.cluster.require_cluster_components() {
        let partitioning = ResolvedKeyspace::Quorum(database.layout.id).partitioning(attached);
        let partition = |key: &Argument| partitioning.partition_for_key(&to_key(key));
        return Box::pin(execute_concurrently(database, commands, partition, replies)).await;
    }
    for command in commands {
        replies.push(execute_on_key(database, command).await);
    }
}

/// Executes commands concurrently, except that those with the same `order_by` value run in order.
///
/// Such commands cannot share a message. A reader could find the later write on one replica, and
/// then miss the earlier one on the others.
async fn execute_concurrently<K: Ord>(
    database: &Database<'_>,
    commands: &[KeyCommand<'_>],
    order_by: impl Fn(&Argument) -> K,
    replies: &mut Vec<RespValue>,
) {
    let first = replies.len();
    replies.resize(first + commands.len(), RespValue::Null);
    let waves = divide_into_waves(commands.iter().map(|command| order_by(command.key)));
    for wave in &waves {
        for positions in wave.chunks(MAX_CONCURRENT_COMMANDS) {
            let together = Vec::from_iter(positions.iter().map(|position| &commands[*position]));
            for (position, reply) in
                positions.iter().zip(execute_together(database, &together).await)
            {
                replies[first + position] = reply;
            }
        }
    }
}

/// Returns the positions of the first occurrence of each value, then of the second, and so on.
fn divide_into_waves<K: Ord>(values: impl Iterator<Item = K>) -> Vec<Vec<usize>> {
    let mut waves: Vec<Vec<usize>> = Vec::new();
    let mut occurrences = BTreeMap::new();
    for (position, value) in values.enumerate() {
        let earlier: &mut usize = occurrences.entry(value).or_default();
        match waves.get_mut(*earlier) {
            Some(wave) => wave.push(position),
            None => waves.push(vec![position]),
        }
        *earlier += 1;
    }
    waves
}

/// Executes independent commands, whose requests share their messages to the replicas.
async fn execute_together(database: &Database<'_>, commands: &[&KeyCommand<'_>]) -> Vec<RespValue> {
    let mut stages = Vec::from_iter(commands.iter().map(|command| Stage::first(database, command)));
    loop {
        let mut positions = Vec::new();
        let mut requests = Vec::with_capacity(commands.len());
        for (position, stage) in stages.iter().enumerate() {
            if let Some(operation) = stage.operation() {
                let key = to_key(commands[position].key);
                positions.push(position);
                requests.push(Request { key, operation, options: database.options.clone() });
            }
        }
        if requests.is_empty() {
            break;
        }
        let advance = |index: usize, result: Result<Reply, RequestError>| {
            stages[positions[index]].next(database, commands[positions[index]], result)
        };
        let call = || call_many(database.client.node, &requests, advance).map(Ok);
        let advanced = database.client.unless_abandoned(call).await.unwrap_or_else(|error| {
            (0..requests.len()).map(|index| advance(index, Err(error.clone()))).collect()
        });
        for (position, stage) in positions.into_iter().zip(advanced) {
            stages[position] = stage;
        }
    }
    let mut replies = Vec::with_capacity(commands.len());
    for (stage, command) in stages.into_iter().zip(commands) {
        replies.push(stage.into_reply(database, command).await);
    }
    replies
}

/// Executes a multi-key command as one request for each key.
async fn execute_multi_key(database: &Database<'_>, command: &ParsedCommand<'_>) -> RespResult {
    let parts: Vec<_> = command.parts().collect();
    let is_write = matches!(command.operation, QuorumOperation::Write(_));
    database.check_sizes(&command.arguments[0], command.groups.clone())?;
    // Authorize all keys of a write first, so that a denial cannot leave it partially applied. A
    // read needs no such check, because it has no effect.
    let authorize =
        |operation: Operation| database.authorize_each(&operation, command.groups.clone());
    if command.operation == QuorumOperation::Write(KeyWrite::Delete) {
        if !is_record_keyspace(database) {
            authorize(Operation::Get { one: false })?;
        }
        authorize(Operation::Delete)?;
    } else if is_write {
        authorize(Operation::Put { value: Bytes::new(), ttl: None })?;
    }
    let mut replies = Vec::new();
    database.client.replies.start_command();
    Box::pin(execute_concurrently(database, &parts, Argument::clone, &mut replies)).await;
    if command.returns_array() {
        database.client.replies.check_read_size()?;
    }
    let succeeded = replies.iter().filter(|reply| reply.error_text().is_none()).count();
    if command.returns_array() && succeeded == parts.len() {
        return Ok(RespValue::Array(replies));
    }
    Ok(combine_parts(replies, if is_write { succeeded } else { 0 }, parts.len()))
}

async fn execute_on_key(database: &Database<'_>, command: &KeyCommand<'_>) -> RespValue {
    let mut stage = Stage::first(database, command);
    while let Some(operation) = stage.operation() {
        let result = database.request(to_key(command.key), operation).await;
        stage = stage.next(database, command, result);
    }
    stage.into_reply(database, command).await
}

/// How far the command for one key has come.
enum Stage {
    Read(KeyRead, Operation),
    /// The reply needs something that the write does not report: whether the key had a TTL, or
    /// whether a deleted key existed. Only record keyspaces report the latter.
    ReadBeforeWrite(KeyWrite, Operation),
    Write {
        write: KeyWrite,
        operation: Operation,
        deletes_value: bool,
    },
    /// The fields or members have been read, and remain to be matched against the pattern.
    Scan(Vec<(Bytes, Option<Bytes>)>, ScanTarget),
    Done(RespValue),
}

impl Stage {
    fn first(database: &Database<'_>, command: &KeyCommand<'_>) -> Stage {
        let stage = match command.operation {
            QuorumOperation::Read(read) => start_read(database, command, read),
            QuorumOperation::Write(write) => start_write(database, command, write),
        };
        stage.unwrap_or_else(Stage::Done)
    }

    /// Returns the request that this stage waits for, if any.
    fn operation(&self) -> Option<Operation> {
        match self {
            Stage::Read(_, operation) | Stage::Write { operation, .. } => Some(operation.clone()),
            Stage::ReadBeforeWrite(..) => Some(Operation::Get { one: false }),
            Stage::Scan(..) | Stage::Done(_) => None,
        }
    }

    /// Returns the stage that follows the result of [`Self::operation`].
    fn next(
        &self,
        database: &Database<'_>,
        command: &KeyCommand<'_>,
        result: Result<Reply, RequestError>,
    ) -> Stage {
        match (self, result) {
            (Stage::Read(read, _), Ok(current)) => {
                database.recorder().count_lookups(KeyLookups::single(current.value.is_some()));
                match finish_read(database, command, *read, &current) {
                    Ok(Stage::Done(reply)) => {
                        Stage::Done(database.client.replies.admit(reply, true))
                    }
                    stage => stage.unwrap_or_else(Stage::Done),
                }
            }
            (Stage::ReadBeforeWrite(write, operation), Ok(current)) => {
                if *write == KeyWrite::Persist && current.receipt.expires_at.is_none() {
                    return Stage::Done(RespValue::Integer(0));
                }
                let deletes_value =
                    matches!(operation, Operation::Delete) && current.value.is_some();
                Stage::Write { write: *write, operation: operation.clone(), deletes_value }
            }
            (Stage::Read(..) | Stage::ReadBeforeWrite(..), Err(error)) => {
                Stage::Done(read_error_reply(error))
            }
            (Stage::Write { write, deletes_value, .. }, result) => Stage::Done(match result {
                Ok(reply) => write_reply(*write, &reply, *deletes_value),
                Err(error) => write_error_reply(*write, error),
            }),
            (Stage::Scan(..) | Stage::Done(_), _) => {
                unreachable!("invariant: nothing was requested")
            }
        }
    }

    /// Returns the reply of a command that needs no further request.
    async fn into_reply(self, database: &Database<'_>, command: &KeyCommand<'_>) -> RespValue {
        match self {
            Stage::Done(reply) => reply,
            Stage::Scan(entries, target) => {
                let page = Box::pin(scan_entries(entries, &command.rest[1..], target)).await;
                page.map_or_else(|error| error, |page| database.client.replies.admit(page, true))
            }
            Stage::Read(..) | Stage::ReadBeforeWrite(..) | Stage::Write { .. } => {
                unreachable!("invariant: all requests have finished")
            }
        }
    }
}

fn start_read(
    database: &Database<'_>,
    command: &KeyCommand<'_>,
    read: KeyRead,
) -> RespResult<Stage> {
    check_merge_strategy(database, command)?;
    if read == KeyRead::StringElement {
        database.client.replies.check_read_size()?;
    }
    let operation = match read {
        // Siblings share their existence, type and expiry.
        KeyRead::Exists | KeyRead::Type | KeyRead::Expiry(_) => Operation::Get { one: false },
        KeyRead::Hash(
            HashRead::Value | HashRead::SelectedValues | HashRead::Exists | HashRead::ValueLength,
        ) => select_fields(database, command.rest),
        _ => Operation::Get { one: true },
    };
    Ok(Stage::Read(read, operation))
}

/// Returns the request for some fields of a record. It reads all of them if the names exceed the
/// limits of a request.
fn select_fields(database: &Database<'_>, names: &[Argument]) -> Operation {
    // No record has a field with an empty name.
    let names = names.iter().filter(|name| !name.is_empty()).map(to_value).map(to_stored_name);
    let names: BTreeSet<Bytes> = names.collect();
    let limits = database.client.node.limits();
    let fits = names.len() <= limits.max_batch_keys
        && names.iter().map(Bytes::len).sum::<usize>() <= limits.max_value_bytes;
    if fits { Operation::GetFields(names) } else { Operation::Get { one: true } }
}

fn start_write(
    database: &Database<'_>,
    command: &KeyCommand<'_>,
    write: KeyWrite,
) -> RespResult<Stage> {
    let operation = build_write(database, command, write)
        .inspect_err(|error| database.recorder().reject_command(command.arguments, error))?;
    check_merge_strategy(database, command)?;
    let counts_delete =
        matches!((write, &operation), (KeyWrite::Delete | KeyWrite::Expire(_), Operation::Delete));
    if write == KeyWrite::Persist || (counts_delete && !is_record_keyspace(database)) {
        return Ok(Stage::ReadBeforeWrite(write, operation));
    }
    Ok(Stage::Write { write, operation, deletes_value: false })
}

fn write_reply(write: KeyWrite, reply: &Reply, deletes_value: bool) -> RespValue {
    let results = reply.field_results.iter();
    match write {
        KeyWrite::Set | KeyWrite::SetWithTtl(_) | KeyWrite::SetPair => OK,
        KeyWrite::SetFieldsUncounted => OK,
        KeyWrite::Delete | KeyWrite::Expire(_) | KeyWrite::Persist => {
            RespValue::count(deletes_value || reply.existed)
        }
        KeyWrite::Increment | KeyWrite::Decrement => RespValue::Integer(reply.count),
        KeyWrite::IncrementField => RespValue::Integer(results.map(|result| result.count).sum()),
        KeyWrite::AddMembers | KeyWrite::RemoveMembers => {
            RespValue::Integer(results.map(|result| i64::from(result.changed)).sum())
        }
        KeyWrite::SetFields => RespValue::count(results.filter(|result| !result.existed).count()),
        KeyWrite::RemoveFields => RespValue::count(results.filter(|result| result.existed).count()),
    }
}

fn write_error_reply(write: KeyWrite, error: RequestError) -> RespValue {
    match error {
        RequestError::WrongValue {
            problem: ValueError::NotAnInteger | ValueError::IsCollection,
            ..
        } if write == KeyWrite::IncrementField => {
            RespValue::error("ERR hash value is not an integer")
        }
        error => error_reply(error),
    }
}

/// Builds the write request for one key of a command.
fn build_write(
    database: &Database<'_>,
    &KeyCommand { arguments, rest, .. }: &KeyCommand<'_>,
    write: KeyWrite,
) -> RespResult<Operation> {
    let increment = |by| Operation::Increment { by, bounds: IntegerBounds::NONE, ttl: None };
    let update_set = |update| Operation::UpdateSet { update, ttl: None };
    let update = |operations| Operation::Update { operations, ttl: None };
    let on_field =
        |name: &Argument, action| FieldOperation { field: to_stored_name(to_value(name)), action };
    let members = || rest.iter().map(to_value).map(to_stored_name).collect();
    Ok(match write {
        // Most writes have no options, and need not read the clock.
        KeyWrite::Set if rest.len() > 1 => {
            let now_ms = now_ms(database);
            build_put(database, StringWrite::parse_set(arguments, now_ms)?, now_ms)?
        }
        KeyWrite::SetWithTtl(unit) => {
            let now_ms = now_ms(database);
            build_put(database, StringWrite::parse_setex(arguments, unit, now_ms)?, now_ms)?
        }
        KeyWrite::Set | KeyWrite::SetPair => {
            Operation::Put { value: to_value(&rest[0]), ttl: None }
        }
        KeyWrite::Delete => Operation::Delete,
        KeyWrite::Increment => increment(parse_increment(arguments)?),
        KeyWrite::Decrement => increment(parse_decrement(arguments)?),
        KeyWrite::AddMembers => update_set(SetUpdate { add: members(), ..SetUpdate::default() }),
        KeyWrite::RemoveMembers => {
            update_set(SetUpdate { remove: members(), ..SetUpdate::default() })
        }
        KeyWrite::SetFields | KeyWrite::SetFieldsUncounted => {
            let pairs = parse_pairs(rest, table::resolve(arguments)?.name)?;
            let operations =
                pairs.iter().map(|[name, value]| on_field(name, FieldAction::Set(to_value(value))));
            update(operations.collect())
        }
        KeyWrite::RemoveFields => {
            update(rest.iter().map(|name| on_field(name, FieldAction::Remove)).collect())
        }
        KeyWrite::IncrementField => {
            update(vec![on_field(&rest[0], FieldAction::Increment(parse_integer(&rest[1])?))])
        }
        KeyWrite::Expire(_) if rest.len() > 1 => {
            return Err(unsupported(database, "EXPIRE with NX, XX, GT or LT"));
        }
        KeyWrite::Expire(unit) => {
            let now_ms = now_ms(database);
            let expiry = parse_expire_time(arguments, unit, now_ms)?;
            ttl_until(expiry, now_ms).map_or(Operation::Delete, Operation::Expire)
        }
        KeyWrite::Persist => Operation::Expire(Ttl::Never),
    })
}

/// Returns the request that writes a string. `now_ms` is the time at which `write` was parsed.
fn build_put(
    database: &Database<'_>,
    write: StringWrite<'_>,
    now_ms: u64,
) -> RespResult<Operation> {
    if write.reads_key() {
        return Err(unsupported(database, "SET with NX, XX, GET or KEEPTTL"));
    }
    let put = |ttl| Operation::Put { value: to_value(write.value), ttl };
    Ok(match write.expires_at {
        None => put(None),
        Some(expiry) => ttl_until(expiry, now_ms).map_or(Operation::Delete, |ttl| put(Some(ttl))),
    })
}

/// Returns the TTL that ends at an expiry time, or `None` if that time has passed. The command then
/// deletes the key.
fn ttl_until(Expiry(expiry_ms): Expiry, now_ms: u64) -> Option<Ttl> {
    (expiry_ms > now_ms).then(|| Ttl::After(Duration::from_millis(expiry_ms - now_ms)))
}

fn now_ms(database: &Database<'_>) -> u64 {
    database.client.node.local.clock.expiry_check_ms()
}

/// Returns the last stage of a read-only command, given the current state of its key.
fn finish_read(
    database: &Database<'_>,
    &KeyCommand { arguments, rest, .. }: &KeyCommand<'_>,
    read: KeyRead,
    current: &Reply,
) -> RespResult<Stage> {
    let exists = current.value.is_some();
    let string = || value_of_kind(current, ValueKind::String).map(|value| value.cloned());
    Ok(Stage::Done(match read {
        KeyRead::Exists => RespValue::Integer(exists.into()),
        KeyRead::Type if !exists => RespValue::simple("none"),
        KeyRead::Type => RespValue::simple(inline_type_name(current.kind)),
        KeyRead::Expiry(_) if !exists => RespValue::Integer(-2),
        KeyRead::Expiry(unit) => {
            RespValue::Integer(unit.report(current.receipt.expires_at, now_ms(database)))
        }
        KeyRead::String => RespValue::bulk_or_null(string()?),
        KeyRead::StringElement => RespValue::bulk_or_null(string().unwrap_or_default()),
        KeyRead::Length => RespValue::count(string()?.map_or(0, |value| value.len())),
        KeyRead::Substring => {
            let [first, last] = parse_offsets(arguments)?;
            RespValue::Bulk(substring(&string()?.unwrap_or_default(), first, last))
        }
        KeyRead::Members => {
            RespValue::Set(set_members(current)?.into_iter().map(RespValue::Bulk).collect())
        }
        KeyRead::MemberCount => RespValue::count(set_members(current)?.len()),
        KeyRead::IsMember => RespValue::count(set_members(current)?.contains(&*rest[0])),
        KeyRead::AreMembers => {
            let members = set_members(current)?;
            let replies = rest.iter().map(|member| RespValue::count(members.contains(&**member)));
            RespValue::Array(replies.collect())
        }
        KeyRead::ScanMembers => {
            parse_cursor(&rest[0])?;
            let entries = set_members(current)?.into_iter().map(|member| (member, None)).collect();
            return Ok(Stage::Scan(entries, ScanTarget::Members));
        }
        KeyRead::Hash(read) => return finish_hash_read(read, rest, current),
    }))
}

/// Like [`finish_read`], for a hash. `rest` are the arguments after the key.
fn finish_hash_read(read: HashRead, rest: &[Argument], current: &Reply) -> RespResult<Stage> {
    let fields = hash_fields(current)?;
    let value_of = |name: &Argument| fields.get(&**name).map(FieldValue::to_bytes);
    Ok(Stage::Done(match read {
        HashRead::Value => RespValue::bulk_or_null(value_of(&rest[0])),
        HashRead::SelectedValues => {
            // Convert each field once, so that repeating a name does not multiply the memory.
            let mut values = BTreeMap::new();
            let replies = rest.iter().map(|name| {
                RespValue::bulk_or_null(
                    values.entry(name).or_insert_with(|| value_of(name)).clone(),
                )
            });
            RespValue::Array(replies.collect())
        }
        HashRead::Exists => RespValue::count(fields.contains_key(&*rest[0])),
        HashRead::ValueLength => {
            RespValue::count(value_of(&rest[0]).map_or(0, |value| value.len()))
        }
        HashRead::Count => RespValue::count(fields.len()),
        HashRead::Names => RespValue::bulks(fields.keys().cloned()),
        HashRead::Values => RespValue::bulks(fields.values().map(FieldValue::to_bytes)),
        HashRead::Entries => {
            let parts = fields.iter().flat_map(|(name, value)| [name.clone(), value.to_bytes()]);
            RespValue::Map(parts.map(RespValue::Bulk).collect())
        }
        HashRead::Scan => {
            parse_cursor(&rest[0])?;
            let entries: Vec<_> =
                fields.iter().map(|(name, value)| (name.clone(), Some(value.to_bytes()))).collect();
            return Ok(Stage::Scan(entries, ScanTarget::Hash));
        }
    }))
}

/// Returns the value that was read, or `None` if the key is missing. Fails if it has another kind.
fn value_of_kind(current: &Reply, kind: ValueKind) -> Result<Option<&Bytes>, CommandError> {
    match &current.value {
        Some(_) if current.kind != kind => Err(CommandError::WrongType),
        value => Ok(value.as_ref()),
    }
}

fn set_members(current: &Reply) -> Result<BTreeSet<Bytes>, CommandError> {
    let Some(array) = value_of_kind(current, ValueKind::InlineSet)? else {
        return Ok(BTreeSet::new());
    };
    Ok(decode_set_elements(array)
        .map(|member| from_stored_name(member.into_owned().into()))
        .collect())
}

fn hash_fields(current: &Reply) -> Result<Fields, CommandError> {
    let Some(encoded) = value_of_kind(current, ValueKind::Fields)? else {
        return Ok(Fields::new());
    };
    let fields = decode_fields(encoded.clone());
    let fields = fields.ok_or_else(|| CommandError::invalid("the record is malformed"))?;
    Ok(fields.into_iter().map(|(name, value)| (from_stored_name(name), value)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_values_are_in_successive_waves() {
        let waves = divide_into_waves("abacba".chars());
        assert_eq!(waves, [vec![0, 1, 3], vec![2, 4], vec![5]]);
    }
}
