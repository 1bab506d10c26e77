//! `MGET`, `MSET`, `MSETNX`, `DEL` and `EXISTS` on keys in several shards.
//!
//! A command is one transaction across shards if it has few enough keys. A larger one is atomic
//! within each shard, except for `MSETNX`, which is rejected.

use std::collections::{BTreeMap, BTreeSet};

use coterie_core::kv::{Operation, RequestError};
use coterie_core::shard::command::{Action, Precondition};
use coterie_core::shard::cross_shard::MAX_CROSS_SHARD_KEYS;
use coterie_core::shard::reply::TxnOpResult;
use coterie_core::shard::stored::ValueKind;
use coterie_core::types::{Key, PartitionId};
use coterie_redis_engine::arguments::{to_key, to_value};
use coterie_redis_engine::batch::{CommandArguments, Unit};
use coterie_redis_engine::command::{Argument, CommandError, Effect};
use coterie_redis_engine::reply::{OK, RespValue};
use futures_util::future::join_all;

use crate::database::Database;
use crate::errors::{combine_parts, error_reply, read_error_reply};
use crate::shard;
use crate::table::CommandSpec;

/// Returns the error for `subject`, such as "the command", whose keys are in several shards.
pub(crate) fn cross_slot_error(database: &Database<'_>, subject: &str) -> RespValue {
    RespValue::error(format!(
        "CROSSSLOT {subject} accesses several shards of keyspace {:?}; give its keys the same \
         {{tag}}, or use a database with one shard",
        database.options.keyspace_name()
    ))
}

/// Executes a command whose keys are in several shards.
pub(crate) async fn execute(
    database: &Database<'_>,
    command: &CommandSpec,
    arguments: &[Argument],
) -> RespValue {
    let item_len = if command.name.starts_with("mset") { 2 } else { 1 };
    if !(arguments.len() - 1).is_multiple_of(item_len) {
        return CommandError::WrongArity(command.name).into();
    }
    let items: Vec<&[Argument]> = arguments[1..].chunks(item_len).collect();
    if items.len() <= MAX_CROSS_SHARD_KEYS {
        let reply = execute_as_transaction(database, command, &items).await;
        database.client.replies.admit(reply, command.effect == Effect::Read)
    } else if command.name == "msetnx" {
        cross_slot_error(database, &format!("MSETNX with more than {MAX_CROSS_SHARD_KEYS} keys"))
    } else {
        execute_in_each_shard(database, command, &items).await
    }
}

async fn execute_as_transaction(
    database: &Database<'_>,
    command: &CommandSpec,
    items: &[&[Argument]],
) -> RespValue {
    let mut operations: Vec<(Key, Action)> = Vec::new();
    if command.name == "msetnx" {
        let keys: BTreeSet<Key> = items.iter().map(|item| to_key(&item[0])).collect();
        operations.extend(keys.into_iter().map(|key| (key, Action::Check(Precondition::Absent))));
    }
    operations.extend(items.iter().map(|item| {
        let action = match (item.get(1), command.effect) {
            (Some(value), _) => Action::Put(to_value(value)),
            (None, Effect::Read) => Action::Read,
            (None, _) => Action::Delete,
        };
        (to_key(&item[0]), action)
    }));
    let results =
        match database.request(to_key(&items[0][0]), Operation::Transact(operations)).await {
            Ok(reply) => reply.results,
            Err(RequestError::ConditionFailed { .. }) => return RespValue::Integer(0),
            Err(error) if command.effect == Effect::Read => return read_error_reply(error),
            Err(error) => return error_reply(error),
        };
    let string = |result: TxnOpResult| {
        RespValue::bulk_or_null(result.previous.filter(|_| result.kind == ValueKind::String))
    };
    match command.name {
        "mset" => OK,
        "msetnx" => RespValue::Integer(1),
        _ if results.len() != items.len() => error_reply(RequestError::Unfinished {
            reason: "the transaction was retried, and its results are no longer known".to_owned(),
        }),
        "mget" => RespValue::Array(results.into_iter().map(string).collect()),
        _ => RespValue::count(results.iter().filter(|result| result.existed).count()),
    }
}

/// Splits the command into one for each shard, and executes those concurrently.
async fn execute_in_each_shard(
    database: &Database<'_>,
    command: &CommandSpec,
    items: &[&[Argument]],
) -> RespValue {
    let mut positions_by_shard: BTreeMap<PartitionId, Vec<usize>> = BTreeMap::new();
    for (position, item) in items.iter().enumerate() {
        let shard = database.layout.shard_of(&to_key(&item[0])).unwrap_or(PartitionId(0));
        positions_by_shard.entry(shard).or_default().push(position);
    }
    let mut calls = Vec::new();
    for (shard, positions) in &positions_by_shard {
        let mut part = CommandArguments::from_iter([Argument::new(command.name.as_bytes())]);
        part.extend(positions.iter().flat_map(|position| items[*position].iter().cloned()));
        calls.push(shard::execute_one(database, *shard, Unit::Command(part)));
    }
    let replies = join_all(calls).await;
    if command.name == "mget" {
        let mut values = vec![RespValue::Null; items.len()];
        for (positions, reply) in positions_by_shard.values().zip(replies) {
            let RespValue::Array(found) = reply else { return reply };
            positions.iter().zip(found).for_each(|(position, value)| values[*position] = value);
        }
        return RespValue::Array(values);
    }
    let parts = positions_by_shard.values().zip(&replies);
    let applied =
        parts.filter(|(_, reply)| command.effect != Effect::Read && reply.error_text().is_none());
    let applied_keys = applied.map(|(positions, _)| positions.len()).sum();
    combine_parts(replies, applied_keys, items.len())
}
