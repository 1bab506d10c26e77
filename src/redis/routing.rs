//! Routes pipelined commands to the shards of their keys.
//!
//! Commands for the same shard take effect in order. Different shards run concurrently, unless
//! `--redis-pipeline-order` is `strict`. A command that spans shards runs on its own, after all
//! earlier commands and before all later ones.

use coterie_core::cluster::system::keyspace::Mode;
use coterie_core::types::{Key, PartitionId};
use coterie_node::config::PipelineOrder;
use coterie_redis_engine::batch::{CommandArguments, Unit};
use coterie_redis_engine::command::{Effect, KeySpec};
use coterie_redis_engine::reply::RespValue;
use coterie_redis_engine::route::Route;
use coterie_redis_engine::table;
use futures_util::future::join_all;

use crate::database::Database;
use crate::reply_budget::MAX_SMALL_BYTES;
use crate::shard::{self, Attempt, BlockedCommand, PopOutcomeUnknown};
use crate::{cross_shard, quorum};

/// The destination of a unit, and its position in the pipeline.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct RoutedUnit {
    shard: PartitionId,
    position: usize,
}

/// Executes units, and returns one reply for each. Blocking commands do not wait.
pub(crate) async fn execute(database: &Database<'_>, units: Vec<Unit>) -> Vec<RespValue> {
    if database.layout.shard_count() > 1 && units.len() > 1 {
        return execute_on_shards(database, units).await;
    }
    let budget = database.client.replies;
    let earlier_bytes = budget.start_command();
    let replies = execute_in_order(database, &units).await;
    // Large writes wait for memory. They would starve large reads if those did not wait too.
    let may_retry = matches!(&replies[..], [reply] if reply.error_text().is_some())
        && earlier_bytes <= MAX_SMALL_BYTES
        && is_repeatable(&units[0]);
    if may_retry && Box::pin(budget.reserve_for_dropped_read()).await {
        return Box::pin(execute_in_order(database, &units)).await;
    }
    replies
}

/// Returns whether a unit has no effect. Even a read-only script can publish messages.
fn is_repeatable(unit: &Unit) -> bool {
    let Unit::Command(arguments) = unit else { return false };
    table::find(&arguments[0])
        .is_some_and(|command| command.effect == Effect::Read && command.route != Route::Script)
}

/// Executes a single unit, or the units of a keyspace that has at most one shard.
async fn execute_in_order(database: &Database<'_>, units: &[Unit]) -> Vec<RespValue> {
    if database.layout.mode == Mode::Quorum {
        return quorum::execute(database, units).await;
    }
    match units.first().map(|first| (first, find_shard(database, first))) {
        Some((_, Some(shard))) => shard::execute(database, shard, units).await,
        Some((unit, None)) => vec![execute_across_shards(database, unit).await],
        None => Vec::new(),
    }
}

/// Executes a blocking command without waiting.
pub(crate) async fn try_blocking(
    database: &Database<'_>,
    unit: Unit,
) -> Result<Attempt, PopOutcomeUnknown> {
    match route_blocking(database, &unit) {
        Ok(shard) => shard::try_blocking(database, shard, unit).await,
        Err(rejection) => Ok(Attempt::Finished(rejection)),
    }
}

/// Waits a while for a blocked command. It is routed each time, because a keyspace with other shards
/// may have replaced the one in which it blocked.
pub(crate) async fn wait(
    database: &Database<'_>,
    command: &BlockedCommand,
) -> Result<Option<RespValue>, PopOutcomeUnknown> {
    match route_blocking(database, &command.unit) {
        Ok(shard) => shard::wait(database, shard, command).await,
        Err(rejection) => Ok(Some(rejection)),
    }
}

/// Returns the shard of a blocking command, or the reply that rejects the command.
fn route_blocking(database: &Database<'_>, unit: &Unit) -> Result<PartitionId, RespValue> {
    if database.layout.mode == Mode::Quorum {
        let error = quorum::unsupported(database, "this command");
        return Err(database.recorder().reject_unit(unit, error));
    }
    find_shard(database, unit).ok_or_else(|| reject_cross_slot(database, unit))
}

async fn execute_on_shards(database: &Database<'_>, mut units: Vec<Unit>) -> Vec<RespValue> {
    let is_strict = database.client.node.config.redis.pipeline_order == PipelineOrder::Strict;
    let mut replies = vec![RespValue::Null; units.len()];
    // The units whose shards may run concurrently.
    let mut stage = Vec::<RoutedUnit>::with_capacity(units.len());
    for position in 0..units.len() {
        let shard = find_shard(database, &units[position]);
        if shard.is_none() || is_strict && stage.last().map(|last| last.shard) != shard {
            execute_stage(database, &mut stage, &mut units, &mut replies).await;
            stage.clear();
        }
        match shard {
            Some(shard) => stage.push(RoutedUnit { shard, position }),
            None => replies[position] = execute_across_shards(database, &units[position]).await,
        }
    }
    execute_stage(database, &mut stage, &mut units, &mut replies).await;
    replies
}

/// Takes the units of a stage out of `units`, and executes those of different shards concurrently.
/// The size of a pipeline bounds their number.
async fn execute_stage(
    database: &Database<'_>,
    stage: &mut [RoutedUnit],
    units: &mut [Unit],
    replies: &mut [RespValue],
) {
    // Sort by shard and then by position, so that each shard gets a slice of one vector.
    stage.sort_unstable();
    let mut by_shard = Vec::with_capacity(stage.len());
    for routed in stage.iter() {
        let empty = Unit::Command(CommandArguments::new());
        by_shard.push(std::mem::replace(&mut units[routed.position], empty));
    }
    // The future of a call takes kilobytes. With an exact count, `join_all` allocates them once.
    let mut batches = Vec::with_capacity(stage.len());
    let mut start = 0;
    for group in stage.chunk_by(is_same_shard) {
        batches.push((group[0].shard, start..start + group.len()));
        start += group.len();
    }
    let sorted: &[Unit] = &by_shard;
    let calls =
        batches.into_iter().map(|(shard, range)| shard::execute(database, shard, &sorted[range]));
    let results = join_all(calls).await;
    for (routed, reply) in stage.iter().zip(results.into_iter().flatten()) {
        replies[routed.position] = reply;
    }
}

fn is_same_shard(left: &RoutedUnit, right: &RoutedUnit) -> bool {
    left.shard == right.shard
}

async fn execute_across_shards(database: &Database<'_>, unit: &Unit) -> RespValue {
    if let Unit::Command(arguments) = unit
        && let Some(command) = table::find(&arguments[0])
        && let Some(operation) = command.cross_shard
    {
        let result = Box::pin(cross_shard::execute(database, command, operation, arguments)).await;
        return result.unwrap_or_else(|error| error);
    }
    reject_cross_slot(database, unit)
}

fn reject_cross_slot(database: &Database<'_>, unit: &Unit) -> RespValue {
    let subject = if matches!(unit, Unit::Command(_)) { "the command" } else { "the transaction" };
    let mut commands = unit.commands().iter().filter_map(|arguments| table::find(&arguments[0]));
    let advice = match commands.find(|command| matches!(command.keys, KeySpec::Database)) {
        Some(command) => format!("send {} outside a transaction", command.name.to_uppercase()),
        None => cross_shard::TAG_ADVICE.to_owned(),
    };
    database.recorder().reject_unit(unit, cross_shard::cross_slot_error(database, subject, &advice))
}

/// Returns the shard that holds all keys of a unit, or `None` if they are in several. A unit without
/// keys, such as a script that declares none, goes to the first shard.
fn find_shard(database: &Database<'_>, unit: &Unit) -> Option<PartitionId> {
    let layout = database.layout;
    let mut found = None;
    if layout.shard_count() > 1 {
        let mut is_in_same_shard = |key: &Key| {
            let shard = layout.shard_of(key);
            found = found.or(shard);
            found == shard
        };
        unit.watched().iter().all(|watched| is_in_same_shard(&watched.key)).then_some(())?;
        for arguments in unit.commands() {
            let command = table::find(&arguments[0])?;
            let mut keys = command.key_arguments(arguments);
            let is_in_one_shard = !matches!(command.keys, KeySpec::Database)
                && keys.all(|key| is_in_same_shard(&Key(key.clone())));
            is_in_one_shard.then_some(())?;
        }
    }
    Some(found.unwrap_or(PartitionId(0)))
}
