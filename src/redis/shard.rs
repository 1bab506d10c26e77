//! Sends commands to the leader of one shard, and waits on behalf of blocking commands.
//!
//! A command is not sent to a third leader after two have disconnected while they had it, because
//! it may have crashed them; its outcome is unknown. Waiting pops are exempt. Scripts and commands
//! with many arguments get additional time. A wait is renewed every two seconds, so waiters are
//! served only approximately in order. A waiter is served between a pipeline's push and its later
//! pop, trim or delete, except while its wait is being renewed.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use coterie_core::kv::{Outcome, RequestError};
use coterie_core::shard::procedure::ProcedureId;
use coterie_core::shard::procedure::call::CallMode;
use coterie_core::types::{Key, Moment, PartitionId};
use coterie_node::frontend::admission::memory_budget_exhausted_error;
use coterie_node::service::procedures::{DeclaredKey, ProcedureCall};
use coterie_redis_engine::batch::{Batch, BatchReply, Unit};
use coterie_redis_engine::command::{Argument, Command, Effect};
use coterie_redis_engine::reply::RespValue;
use coterie_redis_engine::route::Route;
use coterie_redis_engine::table;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use crate::channels::ChannelKind;
use crate::compiler::script_limits;
use crate::database::Database;
use crate::errors::{error_reply, is_transient, read_error_reply};
use crate::reply_budget::ReplyAllowance;
use crate::{large_values, routing};

/// The size at which a batch takes no further units. The first unit may be larger.
const MAX_BATCH_BYTES: usize = 1 << 20;

/// Maximum size of a unit. It is checked before encoding, because each `EVALSHA` of a transaction
/// expands to its whole script.
const MAX_UNIT_BYTES: usize = 64 << 20;

/// How long the leader holds one call of a blocking command. A blocked client notices a shutdown or
/// a drain between two calls, because cancelling a call could lose the element that it pops.
const MAX_WAIT_PER_CALL: Duration = Duration::from_secs(2);

/// The time that each argument of a batch adds to its timeout.
const TIMEOUT_PER_ARGUMENT: Duration = Duration::from_micros(200);

/// How long a command waits before it retries a call that failed without effect.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// How often a write is executed again because its reply has outgrown the memory reserved for it.
const MAX_REPLY_RESERVATIONS: usize = 3;

/// A blocking command that has found nothing to do so far.
pub(crate) struct BlockedCommand {
    pub(crate) unit: Unit,
    /// When the command times out, if it has a timeout.
    deadline: Option<Moment>,
}

/// The result of one attempt to execute a blocking command.
pub(crate) enum Attempt {
    Finished(RespValue),
    Blocked(Box<BlockedCommand>),
}

/// A blocking command may have popped an element, but the shard's reply is not available.
///
/// The connection is then closed without a reply, unless that would make the client resend earlier
/// writes. Job queue workers reconnect after a disconnect, whereas many of them exit on an error
/// reply.
pub(crate) struct PopOutcomeUnknown;

/// Executes units in order on one shard, and returns one reply for each.
pub(crate) async fn execute(
    database: &Database<'_>,
    shard: PartitionId,
    mut units: &[Unit],
) -> Vec<RespValue> {
    let env = &database.client.node.local.env;
    let mut retry_until = None;
    let mut replies = Vec::new();
    while !units.is_empty() {
        let mut bytes = 0;
        let fitting = units.iter().take_while(|unit| {
            bytes += unit.size_bytes();
            bytes <= MAX_BATCH_BYTES
        });
        let batch = &units[..fitting.count().max(1)];
        let count_before = replies.len();
        match call(database, shard, batch, Duration::ZERO).await {
            // One call usually executes all units, so its vector is reused.
            Ok(reply) if replies.is_empty() => replies = reply.replies,
            Ok(reply) => replies.extend(reply.replies),
            Err(error)
                if large_values::should_retry(&batch[0], &error)
                    && env.now() < *retry_until.get_or_insert(env.now() + database.timeout()) =>
            {
                env.sleep_until(env.now() + RETRY_DELAY).await;
            }
            Err(RequestError::KeyspaceRestoring { .. })
                if units.iter().all(may_be_rerouted)
                    && env.now() < *retry_until.get_or_insert(env.now() + database.timeout()) =>
            {
                replies.extend(execute_after_swap(database, units).await);
            }
            Err(error) => replies.extend(batch.iter().map(|unit| match is_read_only(unit) {
                true => read_error_reply(error.clone()),
                false => error_reply(error.clone()),
            })),
        }
        // The leader may have stopped early. Continue with the first unit that has no reply.
        units = &units[replies.len() - count_before..];
    }
    replies
}

/// Returns whether a unit has the same meaning in another keyspace. Watched keys belong to their own,
/// and a command such as `DBSIZE` is sent to each of its shards.
fn may_be_rerouted(unit: &Unit) -> bool {
    let mut commands = unit.commands().iter().filter_map(|arguments| table::find(&arguments[0]));
    unit.watched().is_empty()
        && !commands.any(|command| matches!(command.route, Route::Database(_) | Route::Server(_)))
}

/// Executes units in the keyspace that has taken the name of `database`, whose shards may differ. If
/// this node knows of none yet, returns no replies after a short delay.
fn execute_after_swap<'a>(
    database: &'a Database<'_>,
    units: &'a [Unit],
) -> BoxFuture<'a, Vec<RespValue>> {
    Box::pin(async move {
        let client = database.client;
        match client.node.procedures.layout(&database.options).await {
            Ok(layout) if layout.id == database.layout.id => {
                let env = &client.node.local.env;
                env.sleep_until(env.now() + RETRY_DELAY).await;
                Vec::new()
            }
            Ok(layout) => {
                let successor = Database { client, options: database.options.clone(), layout };
                routing::execute(&successor, units.to_vec()).await
            }
            Err(error) => vec![error_reply(error); units.len()],
        }
    })
}

/// Executes one unit on a shard.
pub(crate) async fn execute_one(
    database: &Database<'_>,
    shard: PartitionId,
    unit: Unit,
) -> RespValue {
    execute(database, shard, &[unit]).await.pop().unwrap_or_default()
}

/// Executes a blocking command without waiting.
pub(crate) async fn try_blocking(
    database: &Database<'_>,
    shard: PartitionId,
    mut unit: Unit,
) -> Result<Attempt, PopOutcomeUnknown> {
    let started = database.client.node.local.env.now();
    match call(database, shard, std::slice::from_ref(&unit), Duration::ZERO).await {
        Ok(BatchReply { blocked: Some(blocked), .. }) => {
            blocked.rewrite(&mut unit);
            let deadline = blocked.timeout_ms.map(|ms| started + Duration::from_millis(ms));
            Ok(Attempt::Blocked(Box::new(BlockedCommand { unit, deadline })))
        }
        Ok(mut reply) => Ok(Attempt::Finished(reply.replies.swap_remove(0))),
        Err(error) => pop_error_reply(&unit, error).map(Attempt::Finished),
    }
}

/// Lets the leader hold a blocked command for a while. Returns the reply if the command has finished
/// or timed out, and `None` if this function must be called again.
pub(crate) async fn wait(
    database: &Database<'_>,
    shard: PartitionId,
    command: &BlockedCommand,
) -> Result<Option<RespValue>, PopOutcomeUnknown> {
    let env = &database.client.node.local.env;
    let remaining = || command.deadline.map_or(Duration::MAX, |deadline| deadline.since(env.now()));
    let max_wait = remaining().min(MAX_WAIT_PER_CALL);
    let may_retry = |error: &RequestError| {
        is_transient(error) || error.outcome() == Outcome::Unknown && is_read_only(&command.unit)
    };
    match call(database, shard, std::slice::from_ref(&command.unit), max_wait).await {
        Ok(reply) if reply.blocked.is_some() && !remaining().is_zero() => Ok(None),
        Ok(mut reply) => Ok(Some(reply.replies.swap_remove(0))),
        Err(error) if may_retry(&error) && !remaining().is_zero() => {
            env.sleep_until(env.now() + RETRY_DELAY.min(remaining())).await;
            Ok(None)
        }
        Err(error) => pop_error_reply(&command.unit, error).map(Some),
    }
}

/// Returns the reply for a blocking command that has failed without effect.
fn pop_error_reply(unit: &Unit, error: RequestError) -> Result<RespValue, PopOutcomeUnknown> {
    if is_read_only(unit) {
        return Ok(read_error_reply(error));
    }
    if error.outcome() == Outcome::Unknown {
        tracing::warn!(%error,
            "a blocking pop has an unknown outcome; if it popped an element, no client receives \
             that element");
        return Err(PopOutcomeUnknown);
    }
    Ok(error_reply(error))
}

/// Sends one batch to the leader, and then publishes its messages. The result has a reply for at
/// least the first unit. After a failed call, the units may still take effect.
pub(crate) async fn call(
    database: &Database<'_>,
    shard: PartitionId,
    units: &[Unit],
    max_wait: Duration,
) -> Result<BatchReply, RequestError> {
    let client = &database.client;
    let bytes = units[0].size_bytes();
    // A unit can far exceed the memory budget only after script digests are replaced with sources.
    let max = MAX_UNIT_BYTES.min(client.node.clients.pending.max_bytes.saturating_mul(2));
    if bytes > max {
        let limit = "the size limit of a transaction and its scripts";
        let error = RequestError::TooLarge { limit, max, got: bytes };
        database.recorder().reject_unit(&units[0], error_reply(error.clone()));
        return Err(error);
    }
    let writes = units.iter().flat_map(Unit::commands).any(|arguments| {
        table::find(&arguments[0]).is_some_and(|command| command.effect == Effect::Write)
    });
    if writes
        && let Err(error) = client.replies.check_write(client.node.limits().max_call_value_bytes())
    {
        for unit in units {
            database.recorder().reject_unit(unit, error_reply(error.clone()));
        }
        return Err(error);
    }
    let has_allowance = writes
        && (client.node.cluster.system_state())
            .is_some_and(|state| state.version() >= Batch::REPLY_LIMIT_VERSION);
    let allowance = has_allowance.then(|| client.replies.allow_replies());
    let mut reply = call_once(database, shard, units, max_wait, allowance).await?;
    if reply.undone_reply_bytes().is_some() {
        reply = match Box::pin(call_with_large_reply(database, shard, &units[0], reply)).await {
            // The other units have not been attempted.
            Err(error) if units.len() > 1 => {
                let to_reply = if is_read_only(&units[0]) { read_error_reply } else { error_reply };
                BatchReply { replies: vec![to_reply(error)], ..BatchReply::default() }
            }
            result => result?,
        };
    }
    database.recorder().count_lookups(reply.lookups);
    database.recorder().log_nested_flushes(units, &reply);
    for (reply, unit) in reply.replies.iter_mut().zip(units) {
        match is_read_only(unit) {
            false if has_allowance => client.replies.admit_allowed(reply),
            only_reads => *reply = client.replies.admit(std::mem::take(reply), only_reads),
        }
    }
    let publications = std::mem::take(&mut reply.publications);
    if !publications.is_empty() {
        let channels = client.pubsub.channels(client.caller, database.recorder().keyspace);
        Box::pin(channels.publish(ChannelKind::Channel, publications)).await;
    }
    Ok(reply)
}

/// Reserves memory for the reply of a unit that the leader has undone, and executes the unit again.
/// The call does not block, because it would hold that memory.
async fn call_with_large_reply(
    database: &Database<'_>,
    shard: PartitionId,
    unit: &Unit,
    mut reply: BatchReply,
) -> Result<BatchReply, RequestError> {
    let replies = database.client.replies;
    let mut reservations = 0;
    while let Some(bytes) = reply.undone_reply_bytes() {
        if reservations == MAX_REPLY_RESERVATIONS {
            return Err(memory_budget_exhausted_error(replies.budget().max_bytes));
        }
        reservations += 1;
        let allowance = Some(replies.reserve_reply(bytes)?);
        let units = std::slice::from_ref(unit);
        reply = call_once(database, shard, units, Duration::ZERO, allowance).await?;
    }
    Ok(reply)
}

/// Makes one call to the leader, and decodes its reply.
async fn call_once(
    database: &Database<'_>,
    shard: PartitionId,
    units: &[Unit],
    max_wait: Duration,
    allowance: Option<ReplyAllowance<'_>>,
) -> Result<BatchReply, RequestError> {
    let client = &database.client;
    let max_reply_bytes = allowance.as_ref().map(|allowance| allowance.bytes);
    let call = build_call(database, shard, units, max_wait, max_reply_bytes);
    let decoded = OnceLock::new();
    let parts = |output: Option<&Bytes>| {
        let reply = output.and_then(|output| BatchReply::decode(output.clone()));
        let reply = reply.filter(|reply| (1..=units.len()).contains(&reply.replies.len()));
        let reply = reply.map(|reply| decoded.get_or_init(|| reply));
        database.recorder().describe_call(units, reply)
    };
    let execute = || client.node.procedures.call(&call, &parts);
    let result = if let Some(cancellation) = &call.cancellation {
        // Do not start the call if the client has already given up.
        client.unless_abandoned(|| std::future::ready(Ok(()))).await?;
        let mut execution = Box::pin(execute());
        let finished = execution.as_mut().map(Ok);
        let finished = client.unless_abandoned(move || finished).await;
        match finished {
            Ok(result) => result,
            Err(_abandoned) => {
                let _already_set = cancellation.set(());
                execution.await
            }
        }
    } else {
        client.unless_abandoned(execute).await
    };
    if result.as_ref().is_err_and(|error| error.outcome() == Outcome::Unknown) {
        database.recorder().log_unconfirmed_flushes(units);
    }
    result?;
    decoded.into_inner().ok_or_else(|| RequestError::Unfinished {
        reason: "the leader's reply cannot be decoded".to_owned(),
    })
}

fn build_call(
    database: &Database<'_>,
    shard: PartitionId,
    units: &[Unit],
    max_wait: Duration,
    max_reply_bytes: Option<usize>,
) -> ProcedureCall {
    let node = database.client.node;
    let settings = &node.config.redis;
    let script_limits = settings.scripts.then(|| script_limits(&node.config));
    let is_audited = node.audit.is_keyspace_audited(database.options.keyspace_name());
    let mut call = ProcedureCall {
        procedure: ProcedureId::REDIS,
        shard,
        routed_in: Some(database.layout.id),
        input: Batch::encode_units(
            units,
            script_limits,
            is_audited,
            database.layout.default_ttl_ms,
            max_reply_bytes,
        ),
        mode: CallMode::ReadOnly,
        keys: Vec::with_capacity(units.len()),
        operations: 0,
        max_wait,
        options: database.options.clone(),
        cancellation: None,
    };
    let mut argument_count = 0;
    let mut has_undeclared_keys = false;
    let mut script_time = Duration::ZERO;
    for arguments in units.iter().flat_map(Unit::commands) {
        let Some(command) = table::find(&arguments[0]) else { continue };
        has_undeclared_keys |= command.accesses_undeclared_keys();
        if command.effect == Effect::Write {
            call.mode = CallMode::Write;
        }
        call.operations += 1;
        declare_keys(command, arguments, &mut call.keys);
        argument_count += arguments.len() as u32;
        if command.route == Route::Script {
            script_time = settings.script_timeout;
        }
    }
    // A Redis client cannot choose a timeout, so a batch that is known to be slow gets more time.
    let extra_time = script_time + TIMEOUT_PER_ARGUMENT * argument_count;
    call.options.timeout = Some(database.timeout() + extra_time);
    // Only the reply lists the keys that a script or `SORT` has accessed. If the call were dropped,
    // a client could evade the audit log by disconnecting.
    if is_audited && call.mode == CallMode::Write && has_undeclared_keys {
        call.cancellation = Some(Arc::default());
    }
    call
}

/// Appends the keys of a command to `declared`. In a write, the arguments between a key and the next
/// one count as its values.
fn declare_keys(command: &Command, arguments: &[Argument], declared: &mut Vec<DeclaredKey>) {
    let mut keys = command.key_arguments(arguments).peekable();
    let mut remaining = arguments.iter();
    // Compare addresses, because a value may be equal to a key.
    if let Some(first) = keys.peek() {
        remaining.find(|argument| std::ptr::eq(*argument, *first));
    }
    while let Some(key) = keys.next() {
        let next_key = keys.peek().copied();
        let values = remaining
            .by_ref()
            .take_while(|argument| next_key.is_none_or(|next| !std::ptr::eq(*argument, next)));
        let value_bytes = match command.effect {
            Effect::Write => values.map(|value| value.len()).max().unwrap_or(0),
            _ => 0,
        };
        declared.push(DeclaredKey { key: Key(key.clone()), value_bytes });
    }
}

pub(crate) fn is_read_only(unit: &Unit) -> bool {
    let mut commands = unit.commands().iter().filter_map(|arguments| table::find(&arguments[0]));
    commands.all(|command| command.effect == Effect::Read)
}
