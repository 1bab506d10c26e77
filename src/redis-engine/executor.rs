//! Executes a batch of commands at the leader of a shard.
//!
//! The CPU limit of a command or transaction is 5 seconds, or 1 second more than the script limit
//! if that is longer, and at most six times as much real time. If the request's deadline passes
//! first, the outcome is unknown. A call's working memory is four times `--max-pending-bytes`, and
//! at least 64 MiB.

use std::collections::BTreeSet;

use bytes::Bytes;
use coterie_core::collection::store::rows::Modified;
use coterie_core::collection::store::transaction::{
    CallLimits, KeyLookups, ShardTransaction, TransactionError,
};
use coterie_core::load::quota::QuotaSpace;
use coterie_core::shard::procedure::{Procedure, ProcedureOutput};
use coterie_core::types::Key;

use crate::arguments::to_key;
use crate::batch::{Batch, BatchReply, CommandArguments, Unit, WatchedKey};
use crate::command::{Argument, CommandError, CommandResult, Context, Effect};
use crate::reply::RespValue;
use crate::report::{Failure, UnitReport};
use crate::route::Route;
use crate::table;
use crate::workers::{ENQUEUE_COMMANDS, RequestKind, RequestWrites};

/// A batch ends early once its replies exceed this size. The replies of a batch that writes are
/// replicated and cached, so that a retry can return them.
const MAX_BATCH_REPLY_BYTES: usize = 256 << 10;

/// A batch ends early once it has run for this long, so that other clients get their turn.
const MAX_BATCH_TIME_MS: u64 = 50;

/// The CPU time limit of a batch, after which the running command or transaction fails. All other
/// commands for the shard wait for the batch, so the limit is well below their default timeout.
const MAX_UNIT_TIME_MS: u64 = 5000;

/// The minimum amount by which the time limit of a batch exceeds the time limit of scripts.
const SCRIPT_MARGIN_MS: u64 = 1000;

/// The [cheap](Procedure::is_cheap) commands. Each reads or writes one row per key, and returns at
/// most one value. A command whose arguments determine the size of its result must not be listed.
const CHEAP_COMMANDS: &[&str] = &[
    "decr", "decrby", "del", "exists", "expire", "get", "incr", "incrby", "pexpire", "psetex",
    "pttl", "set", "setex", "setnx", "ttl",
];

/// A new message must leave one part in this many of the value size limit unused. With the default
/// limit, that is 64 KiB beside a message of 8 MiB.
const HEADROOM_DIVISOR: usize = 129;

/// The procedure that executes Redis commands. Its input is a [`Batch`], and its output a
/// [`BatchReply`].
#[derive(Debug, Default)]
pub struct RedisProcedure;

impl Procedure for RedisProcedure {
    fn execute(&self, input: &Bytes, transaction: &mut ShardTransaction<'_>) -> ProcedureOutput {
        let reply = match decode_batch(input, transaction) {
            Ok(batch) => execute_batch(&batch, transaction),
            Err(error) => BatchReply { replies: vec![error.into()], ..BatchReply::default() },
        };
        let wait_for = reply.blocked.as_ref().map(|blocked| blocked.keys.clone());
        ProcedureOutput { reply: reply.encode(), wait_for: wait_for.unwrap_or_default() }
    }

    fn may_be_slow(&self, input: &[u8]) -> bool {
        !matches!(Batch::count_plain_arguments(input, is_script), Ok(Some(_)))
    }

    fn width(&self, input: &[u8]) -> usize {
        Batch::count_plain_arguments(input, is_script).ok().flatten().unwrap_or(0)
    }

    fn is_cheap(&self, input: &[u8]) -> bool {
        matches!(Batch::count_plain_arguments(input, may_be_expensive), Ok(Some(_)))
    }
}

fn may_be_expensive(name: &[u8]) -> bool {
    !CHEAP_COMMANDS.iter().any(|cheap| cheap.as_bytes().eq_ignore_ascii_case(name))
}

fn is_script(name: &[u8]) -> bool {
    table::find(name).is_some_and(|command| command.route == Route::Script)
}

fn request_kind(unit: &Unit) -> RequestKind {
    let Unit::Command(arguments) = unit else { return RequestKind::Transaction };
    if is_script(&arguments[0]) { RequestKind::Script } else { RequestKind::Command }
}

/// Decodes a batch, and reserves working memory for its arguments.
fn decode_batch(input: &Bytes, transaction: &ShardTransaction<'_>) -> CommandResult<Batch> {
    transaction.reserve_memory(input.len())?;
    let batch = Batch::decode(input.clone());
    let batch =
        batch.ok_or_else(|| CommandError::invalid("the leader cannot decode the request"))?;
    let commands = batch.units.iter().flat_map(Unit::commands);
    let argument_count: usize = commands.map(|arguments| arguments.len()).sum();
    transaction.reserve_memory(argument_count * size_of::<Argument>())?;
    Ok(batch)
}

/// Executes the first unit of a batch, and as many of the others as the limits allow.
fn execute_batch(batch: &Batch, transaction: &mut ShardTransaction<'_>) -> BatchReply {
    let environment = transaction.environment();
    let script_time_ms = batch.script_limits.map_or(0, |limits| limits.max_time_ms);
    let script_time_ms = script_time_ms.saturating_add(SCRIPT_MARGIN_MS);
    transaction.set_deadline(MAX_UNIT_TIME_MS.max(script_time_ms));
    transaction.set_default_ttl_ms(batch.default_ttl_ms);
    let mut context = Context {
        transaction,
        script_limits: batch.script_limits,
        is_audited: batch.is_audited,
        publications: Vec::new(),
        lookups: KeyLookups::default(),
        request_writes: RequestWrites::default(),
        blocked: None,
        resolve: table::resolve,
    };
    let mut replies = Vec::with_capacity(batch.units.len());
    let mut reports = Vec::new();
    let mut reply_bytes = 0;
    let mut allowed_bytes = batch.max_reply_bytes.unwrap_or(usize::MAX);
    // The keys that blocked clients wait for, and that the units so far have written.
    let mut ready_keys = BTreeSet::new();
    for unit in &batch.units {
        // Redis serves blocked clients after every command. Ending the batch lets them go first.
        if !ready_keys.is_empty() && may_remove_elements(unit, &ready_keys) {
            break;
        }
        let savepoint = context.transaction.savepoint();
        let publication_count = context.publications.len();
        let earlier_lookups = context.lookups;
        let mut report = UnitReport { position: replies.len(), ..UnitReport::default() };
        let result = execute_unit(&mut context, unit, &mut report);
        let result = result.inspect_err(|error| report.set_error(error));
        reply_bytes += report.size_bytes();
        let blocked = context.blocked.take().filter(|_| result.is_ok() && may_block(unit));
        let is_out_of_space = result.as_ref().is_err_and(exceeds_call_limit);
        let reply = result.unwrap_or_else(RespValue::from);
        let bytes = reply.size_bytes();
        reply_bytes += bytes + context.published_bytes_since(publication_count);

        // A unit that blocks, or that does not fit beside the earlier ones, is undone. The sender
        // submits it again as the first unit of the next batch.
        let needs_own_batch =
            blocked.is_some() || is_out_of_space || reply_bytes > MAX_BATCH_REPLY_BYTES;
        if bytes > allowed_bytes || needs_own_batch && !replies.is_empty() {
            context.transaction.rollback(savepoint);
            context.publications.truncate(publication_count);
            context.lookups = earlier_lookups;
            if replies.is_empty() {
                report.set_rolled_back(Failure::NoReplyMemory(bytes));
                reports.push(report);
                replies.push(RespValue::Null);
            }
            break;
        }
        allowed_bytes -= bytes;
        if !report.is_empty() {
            reports.push(report);
        }
        // Every timeout is a null array, even if the command returns a null string in a script.
        replies.push(if blocked.is_some() { RespValue::NullArray } else { reply });
        if blocked.is_some() {
            return BatchReply { replies, blocked, reports, ..BatchReply::default() };
        }
        let is_aborted = context.transaction.abort_reason().is_some();
        let has_more = replies.len() < batch.units.len();
        if needs_own_batch || is_aborted || has_more && environment.elapsed_ms() > MAX_BATCH_TIME_MS
        {
            break;
        }
        if has_more {
            let written = context.transaction.keys_written_since(savepoint);
            ready_keys.extend(written.filter(|key| environment.is_awaited(key)).cloned());
        }
    }
    let Context { publications, lookups, .. } = context;
    BatchReply { replies, blocked: None, publications, reports, lookups }
}

/// Returns whether the unit is a blocking command. Those do not block in transactions and scripts.
fn may_block(unit: &Unit) -> bool {
    let Unit::Command(arguments) = unit else { return false };
    table::resolve(arguments).is_ok_and(|command| command.is_blocking)
}

/// Returns whether a unit names one of `keys` in a write that may remove elements.
fn may_remove_elements(unit: &Unit, keys: &BTreeSet<Key>) -> bool {
    unit.commands().iter().any(|arguments| {
        let Ok(command) = table::resolve(arguments) else { return false };
        command.effect != Effect::Read
            && !command.only_adds_elements
            && command.key_arguments(arguments).any(|key| keys.contains(&to_key(key)))
    })
}

fn exceeds_call_limit(error: &CommandError) -> bool {
    use TransactionError::{MemoryLimitExceeded, TooManyAuditedKeys, WritesTooLarge};
    matches!(
        error,
        CommandError::Transaction(
            WritesTooLarge { .. } | MemoryLimitExceeded { .. } | TooManyAuditedKeys { .. }
        )
    )
}

/// Executes a unit. If it fails, it has no effect.
fn execute_unit(
    context: &mut Context<'_, '_>,
    unit: &Unit,
    report: &mut UnitReport,
) -> CommandResult {
    let savepoint = context.transaction.savepoint();
    let publication_count = context.publications.len();
    context.request_writes = RequestWrites::default();
    let result = match unit {
        Unit::Command(arguments) => {
            check_message_size(context.transaction.environment().limits(), arguments)?;
            report.run(context, 0, arguments)
        }
        Unit::Transaction { watched, commands } => {
            for key in watched {
                if has_changed(context.transaction, key)? {
                    report.failure = Some(Failure::Discarded);
                    return Ok(RespValue::NullArray);
                }
            }
            execute_transaction(context, commands, report)
        }
    };
    // Check the unit as a whole, so that a script or a transaction can move data on a full disk.
    let result = result.and_then(|reply| {
        if context.transaction.environment().quota_space() == QuotaSpace::ConsumersOnly
            && context.request_writes.is_from_worker(request_kind(unit))
        {
            context.transaction.mark_as_consumer();
        }
        context.transaction.check_disk_space()?;
        // The reply and the publications are kept until the batch is encoded, which copies them.
        let published_bytes = context.published_bytes_since(publication_count);
        let copied_bytes = reply.size_bytes() + 2 * published_bytes;
        context.transaction.reserve_memory(reply.memory_bytes() + copied_bytes)?;
        Ok(reply)
    });
    if result.is_err() {
        context.transaction.rollback(savepoint);
        context.publications.truncate(publication_count);
    }
    result
}

/// Rejects a new message for a queue unless it leaves headroom below the size limits.
///
/// A worker pops a message, and then stores a copy with some metadata. If that copy were rejected,
/// the message would be lost. Transactions and scripts are exempt, because workers use them to
/// return such a copy to its queue.
fn check_message_size(limits: CallLimits, arguments: &[Argument]) -> Result<(), TransactionError> {
    let max_stored_bytes = limits.max_value_bytes.min(limits.max_write_bytes);
    let max_bytes = max_stored_bytes - max_stored_bytes / HEADROOM_DIVISOR;
    let is_command = |name: &&str| name.as_bytes().eq_ignore_ascii_case(&arguments[0]);
    match arguments.iter().skip(2).find(|argument| argument.len() > max_bytes) {
        Some(message) if ENQUEUE_COMMANDS.iter().any(is_command) => {
            Err(TransactionError::ValueTooLarge { bytes: message.len(), max_bytes })
        }
        _ => Ok(()),
    }
}

/// Executes the commands of a transaction.
///
/// As in Redis, a command that fails on its arguments or on a value does not stop the others. An
/// error that Redis would report before `EXEC`, or not at all, fails the whole transaction.
fn execute_transaction(
    context: &mut Context<'_, '_>,
    commands: &[CommandArguments],
    report: &mut UnitReport,
) -> CommandResult {
    let _scope = context.transaction.environment().memory().enter_scope();
    let savepoint = context.transaction.savepoint();
    let mut replies = Vec::with_capacity(commands.len());
    let mut reply_bytes = 0;
    for arguments in commands {
        context.transaction.compact_undo_log(savepoint);
        context.transaction.check_deadline()?;
        let publication_count = context.publications.len();
        let reply = match report.run(context, replies.len(), arguments) {
            Err(error) if error.is_fatal() => return Err(error),
            result => result.unwrap_or_else(RespValue::from),
        };
        let published_bytes = context.published_bytes_since(publication_count);
        reply_bytes += reply.size_bytes() + published_bytes;
        context.check_reply_size(reply_bytes)?;
        context.transaction.reserve_memory(reply.memory_bytes() + published_bytes)?;
        replies.push(reply);
    }
    Ok(RespValue::Array(replies))
}

/// Returns whether a key was written, was deleted or has expired since `WATCH` saw it.
fn has_changed(
    transaction: &ShardTransaction<'_>,
    watched: &WatchedKey,
) -> Result<bool, TransactionError> {
    let current = transaction.get_state(&watched.key)?;
    let was_modified = match current.modified {
        Modified::Never => false,
        Modified::At(revision) => revision > watched.revision,
        Modified::Pending => true,
    };
    Ok(was_modified || current.value.is_some() != watched.existed)
}

#[cfg(test)]
mod tests;
