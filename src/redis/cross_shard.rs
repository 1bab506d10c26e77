//! `MGET`, `MSET`, `MSETNX`, `DEL` and `EXISTS` on keys in several shards.
//!
//! A command with few enough keys runs as one cross-shard transaction. Such a write fails if its
//! values exceed the transaction's size limit. A command with more keys is atomic only within each
//! shard. The exception is `MSETNX`: it is rejected instead.
//!
//! `MGET` stays atomic above the limit on returned values: it starts again whenever a value above
//! 40 kB changes while it is read, and fails with `TRYAGAIN` at its timeout. With up to 100 keys,
//! all of these commands, even `DEL` and `EXISTS`, fail without effect if their stored strings
//! exceed 32 MiB in one shard. A write that loses the leader of its first key's shard while it
//! commits has an unknown outcome.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use coterie_core::collection::ValueKind;
use coterie_core::collection::store::transaction::KeyLookups;
use coterie_core::kv::{Operation, Reply, Request, RequestError};
use coterie_core::shard::command::{Action, Precondition};
use coterie_core::shard::cross_shard::{MAX_CROSS_SHARD_BYTES, MAX_CROSS_SHARD_KEYS};
use coterie_core::shard::reply::TxnOpResult;
use coterie_core::types::{Key, PartitionId, Revision};
use coterie_net::budget::ByteReservation;
use coterie_primitives::backoff::Backoff;
use coterie_redis_engine::arguments::{to_key, to_value};
use coterie_redis_engine::batch::{CommandArguments, Unit};
use coterie_redis_engine::command::{Argument, Command, Effect};
use coterie_redis_engine::options::key_groups;
use coterie_redis_engine::reply::{OK, RespResult, RespValue};
use coterie_redis_engine::route::CrossShardOperation;
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;

use crate::database::{Database, MAX_CONCURRENT_READS};
use crate::errors::{combine_parts, error_reply, read_error_reply};
use crate::shard;

/// A condition that is true for every key. Checking it reports whether the key exists without
/// returning the value. A returned value would count against the transaction's size limit.
const ALWAYS_TRUE: Precondition = Precondition::UnmodifiedSince(Revision(u64::MAX));

/// The maximum number of attempts per transaction. Several may be needed, because other nodes can
/// keep relaying attempts to a failed leader until they also detect the failure.
const MAX_ATTEMPTS: u32 = 4;

/// The minimum remaining time that is required to retry a transaction.
const MIN_RETRY_TIME: Duration = Duration::from_secs(2);

/// The bounds of the backoff before `MGET` rereads large values after a concurrent change.
const MIN_REREAD_DELAY: Duration = Duration::from_millis(5);
const MAX_REREAD_DELAY: Duration = Duration::from_millis(200);

/// The maximum size of a small value. Small values always fit in the results of one transaction,
/// regardless of its number of keys.
const MAX_SMALL_VALUE_BYTES: usize = MAX_CROSS_SHARD_BYTES as usize / MAX_CROSS_SHARD_KEYS;

/// A value that `MGET` has read ahead of its transaction.
struct LargeValue {
    /// The position of its key in the command.
    position: usize,
    revision: Revision,
    value: Bytes,
}

/// How to put the keys of a command or transaction into one shard.
pub(crate) const TAG_ADVICE: &str = "give its keys the same {tag}";

/// Returns the error for `subject`, such as "the command", whose keys are in several shards.
pub(crate) fn cross_slot_error(database: &Database<'_>, subject: &str, advice: &str) -> RespValue {
    RespValue::error(format!(
        "CROSSSLOT {subject} accesses several shards of keyspace {:?}; {advice}, or use a \
         database with one shard",
        database.options.keyspace_name()
    ))
}

/// Executes a command whose keys are in several shards.
pub(crate) async fn execute(
    database: &Database<'_>,
    command: &Command,
    operation: CrossShardOperation,
    arguments: &[Argument],
) -> RespResult {
    let reject = |error: RespValue| {
        database.recorder().reject_command(arguments, &error);
        error
    };
    let groups = key_groups(command, arguments).map_err(|error| reject(error.into()))?;
    let items: Vec<&[Argument]> = groups.clone().collect();
    let is_read_only = command.effect == Effect::Read;
    if items.len() > MAX_CROSS_SHARD_KEYS {
        match operation {
            CrossShardOperation::Get | CrossShardOperation::Exists => {}
            CrossShardOperation::Delete => database.authorize_each(&Operation::Delete, groups)?,
            CrossShardOperation::Set => {
                database.check_sizes(&arguments[0], groups.clone())?;
                let put = Operation::Put { value: Bytes::new(), ttl: None };
                database.authorize_each(&put, groups)?;
            }
            CrossShardOperation::SetIfAllAbsent => {
                let subject = format!("MSETNX with more than {MAX_CROSS_SHARD_KEYS} keys");
                return Err(reject(cross_slot_error(database, &subject, TAG_ADVICE)));
            }
        }
        return execute_in_each_shard(database, command, &items).await;
    }
    let actions = build_transaction(operation, &items);
    let results = match operation {
        CrossShardOperation::Get => read_values(database, &actions).await,
        _ => run_transaction(database, &actions).await,
    };
    if is_read_only {
        for result in results.iter().flatten() {
            database.recorder().count_lookups(KeyLookups::single(result.existed));
        }
    }
    let reply = match results {
        Ok(results) => transaction_reply(operation, results, items.len()),
        Err(RequestError::ConditionFailed { .. }) => RespValue::Integer(0),
        Err(error) if is_read_only => read_error_reply(error),
        Err(error) => error_reply(error),
    };
    Ok(database.client.replies.admit(reply, is_read_only))
}

/// Runs a read-only transaction, even if the values exceed the size limit for its results.
///
/// If the limit is exceeded, the large values are read first, and the transaction only checks that
/// their revisions are unchanged. The results are therefore a consistent snapshot as of the
/// transaction's commit.
async fn read_values(
    database: &Database<'_>,
    reads: &[(Key, Action)],
) -> Result<Vec<TxnOpResult>, RequestError> {
    let env = &database.client.node.local.env;
    let deadline = env.now() + database.timeout();
    let mut large_values: Vec<LargeValue> = Vec::new();
    let mut reservation = database.client.replies.budget().new_reservation();
    let mut backoff = Backoff::new(MIN_REREAD_DELAY, MAX_REREAD_DELAY, env.random());
    let mut has_read_values = false;
    loop {
        let mut actions = reads.to_vec();
        for large in &large_values {
            actions[large.position].1 = Action::Check(Precondition::Revision(large.revision));
        }
        match run_transaction(database, &actions).await {
            Ok(mut results) => {
                for large in large_values {
                    if let Some(result) = results.get_mut(large.position) {
                        result.previous = Some(large.value);
                    }
                }
                return Ok(results);
            }
            // If a key is too large, reading it fails with the same error.
            Err(RequestError::TooLarge { .. } | RequestError::ConditionFailed { .. }) => {}
            Err(error) => return Err(error),
        }
        if env.now() >= deadline {
            let reason = "large values changed during every read attempt".to_owned();
            return Err(RequestError::Unfinished { reason });
        }
        large_values.clear();
        reservation.release_all();
        if std::mem::replace(&mut has_read_values, true) {
            env.sleep_until(deadline.min(env.now() + backoff.on_failure())).await;
        }
        large_values = read_large_values(database, reads, &mut reservation).await?;
    }
}

/// Reads the keys of `reads` independently of each other, and returns the large values.
///
/// Once a value does not fit in memory, the rest are only measured. Their total size decides whether
/// a retry can succeed.
async fn read_large_values(
    database: &Database<'_>,
    reads: &[(Key, Action)],
    reservation: &mut ByteReservation,
) -> Result<Vec<LargeValue>, RequestError> {
    let mut large_values = Vec::new();
    let replies = database.client.replies;
    let mut total_bytes = 0;
    let mut fits = true;
    for (index, chunk) in reads.chunks(MAX_CONCURRENT_READS).enumerate() {
        let mut calls = FuturesUnordered::new();
        for (offset, (key, _)) in chunk.iter().enumerate() {
            let read = database.request(key.clone(), Operation::Get { one: false });
            calls.push(async move { (index * MAX_CONCURRENT_READS + offset, read.await) });
        }
        while let Some((position, reply)) = calls.next().await {
            let reply = match reply {
                // The key holds a set that a get cannot return. The transaction reads its header.
                Err(RequestError::WrongValue { .. }) => Reply::default(),
                reply => reply?,
            };
            if let Some(value) = reply.value.filter(|value| value.len() > MAX_SMALL_VALUE_BYTES)
                && let Some(revision) = reply.receipt.version.and_then(Revision::from_version)
            {
                total_bytes += value.len();
                if total_bytes > replies.budget().max_message_bytes() {
                    return Err(replies.drop_read(total_bytes));
                }
                fits = fits && replies.reserve(reservation, total_bytes);
                if fits {
                    large_values.push(LargeValue { position, revision, value });
                } else {
                    large_values.clear();
                    reservation.release_all();
                }
            }
        }
    }
    if fits { Ok(large_values) } else { Err(replies.drop_read(total_bytes)) }
}

/// Runs a command as one transaction, and returns the results of its operations.
///
/// A transaction can fail if it loses the leader of one of its shards. It is then started again,
/// unless it may have written keys.
async fn run_transaction(
    database: &Database<'_>,
    actions: &[(Key, Action)],
) -> Result<Vec<TxnOpResult>, RequestError> {
    let node = database.client.node;
    let deadline = node.local.env.now() + database.timeout();
    let mut options = database.options.clone();
    let mut attempts = 0;
    loop {
        let operation = Operation::Transact(actions.to_vec());
        let is_read_only = operation.is_read_only();
        let request = Request { key: actions[0].0.clone(), operation, options: options.clone() };
        let error = match database.client.unless_abandoned(|| node.kv.call(request)).await {
            Ok(reply) => return Ok(reply.results),
            Err(error) => error,
        };
        attempts += 1;
        let may_retry = match error {
            RequestError::NoLeader { .. } => true,
            RequestError::OutcomeUnknown { .. } => is_read_only,
            _ => false,
        };
        // An attempt with too little time would turn a definite failure into an unknown outcome.
        let time_left = deadline.since(node.local.env.now());
        if !may_retry || attempts == MAX_ATTEMPTS || time_left < MIN_RETRY_TIME {
            return Err(error);
        }
        options.timeout = Some(time_left);
    }
}

fn build_transaction(operation: CrossShardOperation, items: &[&[Argument]]) -> Vec<(Key, Action)> {
    let mut actions: Vec<(Key, Action)> = Vec::new();
    if operation == CrossShardOperation::SetIfAllAbsent {
        let keys: BTreeSet<Key> = items.iter().map(|item| to_key(&item[0])).collect();
        actions.extend(keys.into_iter().map(|key| (key, Action::Check(Precondition::Absent))));
    }
    actions.extend(items.iter().map(|item| {
        let action = match operation {
            CrossShardOperation::Get => Action::Read,
            CrossShardOperation::Exists => Action::Check(ALWAYS_TRUE),
            CrossShardOperation::Delete => Action::Delete,
            CrossShardOperation::Set | CrossShardOperation::SetIfAllAbsent => {
                Action::Put(to_value(&item[1]))
            }
        };
        (to_key(&item[0]), action)
    }));
    actions
}

/// Returns the reply to a command whose transaction has committed.
fn transaction_reply(
    operation: CrossShardOperation,
    results: Vec<TxnOpResult>,
    key_count: usize,
) -> RespValue {
    let string = |result: TxnOpResult| {
        RespValue::bulk_or_null(result.previous.filter(|_| result.kind == ValueKind::String))
    };
    match operation {
        CrossShardOperation::Set => OK,
        CrossShardOperation::SetIfAllAbsent => RespValue::Integer(1),
        _ if results.len() != key_count => error_reply(RequestError::Unfinished {
            reason: "the transaction was retried, and its results are no longer known".to_owned(),
        }),
        CrossShardOperation::Get => RespValue::Array(results.into_iter().map(string).collect()),
        CrossShardOperation::Exists | CrossShardOperation::Delete => {
            RespValue::count(results.iter().filter(|result| result.existed).count())
        }
    }
}

/// Splits the command into one for each shard, and executes those concurrently.
async fn execute_in_each_shard(
    database: &Database<'_>,
    command: &Command,
    items: &[&[Argument]],
) -> RespResult {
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
    database.client.replies.start_command();
    let replies = join_all(calls).await;
    if command.cross_shard == Some(CrossShardOperation::Get) {
        database.client.replies.check_read_size()?;
        let mut values = vec![RespValue::Null; items.len()];
        for (positions, reply) in positions_by_shard.values().zip(replies) {
            let RespValue::Array(found) = reply else { return Err(reply) };
            positions.iter().zip(found).for_each(|(position, value)| values[*position] = value);
        }
        return Ok(RespValue::Array(values));
    }
    let parts = positions_by_shard.values().zip(&replies);
    let applied =
        parts.filter(|(_, reply)| command.effect != Effect::Read && reply.error_text().is_none());
    let applied_keys = applied.map(|(positions, _)| positions.len()).sum();
    Ok(combine_parts(replies, applied_keys, items.len()))
}
