//! Routes pipelined commands to the shards of their keys.
//!
//! Commands for the same shard take effect in order. Different shards run concurrently, unless
//! `--redis-pipeline-order` is `strict`. A command that spans shards runs on its own, after all
//! earlier commands and before all later ones.

use std::collections::BTreeMap;

use coterie_core::cluster::system::keyspace::Mode;
use coterie_core::types::{Key, PartitionId};
use coterie_node::config::PipelineOrder;
use coterie_redis_engine::batch::{CommandArguments, Unit};
use coterie_redis_engine::command::KeySpec;
use coterie_redis_engine::reply::RespValue;
use coterie_redis_engine::table;
use futures_util::future::join_all;

use crate::database::Database;
use crate::shard::{self, Attempt, PopOutcomeUnknown};
use crate::{cross_shard, quorum};

/// The pipeline positions of each shard's units. The shards of one stage run concurrently.
type Stage = BTreeMap<PartitionId, Vec<usize>>;

/// Executes units, and returns one reply for each. Blocking commands do not wait.
pub(crate) async fn execute(database: &Database<'_>, units: Vec<Unit>) -> Vec<RespValue> {
    if database.layout.mode == Mode::Quorum {
        return quorum::execute(database, &units).await;
    }
    if database.layout.shard_count() > 1 && units.len() > 1 {
        return execute_on_shards(database, units).await;
    }
    let mut replies = Vec::with_capacity(units.len());
    match units.first().map(|first| (first, find_shard(database, first))) {
        Some((_, Some(shard))) => shard::execute(database, shard, &units, &mut replies).await,
        Some((unit, None)) => replies.push(execute_across_shards(database, unit).await),
        None => {}
    }
    replies
}

/// Executes a blocking command without waiting.
pub(crate) async fn try_blocking(
    database: &Database<'_>,
    unit: Unit,
) -> Result<Attempt, PopOutcomeUnknown> {
    if database.layout.mode == Mode::Quorum {
        let error = quorum::unsupported(database, "this command");
        return Ok(Attempt::Finished(database.recorder().reject_unit(&unit, error)));
    }
    match find_shard(database, &unit) {
        Some(shard) => shard::try_blocking(database, shard, unit).await,
        None => Ok(Attempt::Finished(reject_cross_slot(database, &unit))),
    }
}

async fn execute_on_shards(database: &Database<'_>, mut units: Vec<Unit>) -> Vec<RespValue> {
    let is_strict = database.client.node.config.redis.pipeline_order == PipelineOrder::Strict;
    let mut replies = vec![RespValue::Null; units.len()];
    let mut stage = Stage::new();
    for position in 0..units.len() {
        let shard = find_shard(database, &units[position]);
        if shard.is_none_or(|shard| is_strict && !stage.contains_key(&shard)) {
            execute_stage(database, std::mem::take(&mut stage), &mut units, &mut replies).await;
        }
        match shard {
            Some(shard) => stage.entry(shard).or_default().push(position),
            None => replies[position] = execute_across_shards(database, &units[position]).await,
        }
    }
    execute_stage(database, stage, &mut units, &mut replies).await;
    replies
}

/// Takes the units of a stage out of `units`, and executes those of different shards concurrently.
/// The size of a pipeline bounds their number.
async fn execute_stage(
    database: &Database<'_>,
    stage: Stage,
    units: &mut [Unit],
    replies: &mut [RespValue],
) {
    // Each shard gets a slice of one vector, which saves an allocation per shard.
    let mut by_shard = Vec::with_capacity(stage.values().map(Vec::len).sum());
    for &position in stage.values().flatten() {
        let empty = Unit::Command(CommandArguments::new());
        by_shard.push(std::mem::replace(&mut units[position], empty));
    }
    let mut remaining: &[Unit] = &by_shard;
    let calls = stage.into_iter().map(move |(shard, positions)| {
        let (batch, rest) = remaining.split_at(positions.len());
        remaining = rest;
        async move {
            let mut replies = Vec::with_capacity(batch.len());
            shard::execute(database, shard, batch, &mut replies).await;
            positions.into_iter().zip(replies)
        }
    });
    for (position, reply) in join_all(calls).await.into_iter().flatten() {
        replies[position] = reply;
    }
}

async fn execute_across_shards(database: &Database<'_>, unit: &Unit) -> RespValue {
    if let Unit::Command(arguments) = unit
        && let Some(command) = table::find(&arguments[0])
        && let Some(operation) = command.cross_shard
    {
        return Box::pin(cross_shard::execute(database, command, operation, arguments)).await;
    }
    reject_cross_slot(database, unit)
}

fn reject_cross_slot(database: &Database<'_>, unit: &Unit) -> RespValue {
    let subject = if matches!(unit, Unit::Command(_)) { "the command" } else { "the transaction" };
    database.recorder().reject_unit(unit, cross_shard::cross_slot_error(database, subject))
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
