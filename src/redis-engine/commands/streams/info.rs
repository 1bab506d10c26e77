//! `XINFO`.

use coterie_core::collection::stream::Stream;
use coterie_core::collection::stream::entry::EntryId;
use coterie_core::collection::stream::group::{ConsumerId, Group, PendingFilter};
use coterie_core::listing::Direction;

use crate::arguments::{parse_integer, to_key, to_upper};
use crate::command::{Argument, CommandError, CommandResult, Context};
use crate::commands::streams::entries::TRIM_STEP;
use crate::commands::streams::groups::{invalid_subcommand, no_group};
use crate::commands::streams::progress::Progress;
use crate::commands::streams::replies::{entry_reply, id_reply};
use crate::reply::RespValue;

/// The default length of each list of entries in `XINFO STREAM FULL`.
const DEFAULT_FULL_COUNT: usize = 10;

/// The time that is reported for a consumer that has never received an entry.
const NEVER: RespValue = RespValue::Integer(-1);

const HELP: [&str; 3] =
    ["XINFO CONSUMERS key group", "XINFO GROUPS key", "XINFO STREAM key [FULL [COUNT count]]"];

pub(super) fn xinfo(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let load = |key: &Argument| -> CommandResult<Stream> {
        let stream = Stream::load(context.transaction, &to_key(key))?;
        stream.ok_or_else(|| CommandError::invalid("no such key"))
    };
    match (&*to_upper(&arguments[1]), &arguments[2..]) {
        ("STREAM", [key, options @ ..]) => {
            describe_stream(context, &load(key)?, parse_full_count(options)?)
        }
        ("GROUPS", [key]) => list_groups(context, &load(key)?),
        ("CONSUMERS", [key, name]) => {
            let group = load(key)?.group(context.transaction, name)?;
            list_consumers(context, &group.ok_or_else(|| no_group(&to_key(key), name))?)
        }
        ("HELP", []) => Ok(RespValue::Array(HELP.map(RespValue::simple).into())),
        _ => Err(invalid_subcommand(arguments, &HELP)),
    }
}

/// Returns the maximum length of each list of entries, or `None` without the option `FULL`.
fn parse_full_count(options: &[Argument]) -> CommandResult<Option<usize>> {
    match options {
        [] => Ok(None),
        [full] if to_upper(full) == "FULL" => Ok(Some(DEFAULT_FULL_COUNT)),
        [full, name, count] if to_upper(full) == "FULL" && to_upper(name) == "COUNT" => {
            let count = usize::try_from(parse_integer(count)?).unwrap_or(DEFAULT_FULL_COUNT);
            Ok(Some(if count == 0 { usize::MAX } else { count }))
        }
        _ => Err(CommandError::Syntax),
    }
}

fn describe_stream(
    context: &Context<'_, '_>,
    stream: &Stream,
    full_count: Option<usize>,
) -> CommandResult {
    let transaction = &*context.transaction;
    let progress = Progress::new(transaction, stream)?;
    // There is no radix tree, but clients require these fields.
    let blocks = stream.len().div_ceil(TRIM_STEP);
    let mut fields = vec![
        ("length", RespValue::count(stream.len())),
        ("radix-tree-keys", RespValue::count(blocks)),
        ("radix-tree-nodes", RespValue::count(blocks + 1)),
        ("last-generated-id", id_reply(stream.last_id())),
        ("max-deleted-entry-id", id_reply(stream.counters.max_deleted_id)),
        ("entries-added", RespValue::count(stream.counters.entries_added)),
        ("recorded-first-entry-id", id_reply(progress.first_id.unwrap_or(EntryId::MIN))),
    ];
    let read_all = |direction| stream.range(transaction, EntryId::MIN..=EntryId::MAX, direction);
    if let Some(count) = full_count {
        let entries = read_all(Direction::Forward)?.take(count);
        let entries = context.collect_replies(entries, |entry| Ok(entry_reply(entry?)))?;
        let describe = |group| describe_group(context, &progress, &group, count);
        let groups = context.collect_replies(stream.groups(transaction)?, describe)?;
        fields.extend([("entries", entries), ("groups", groups)]);
    } else {
        fields.push(("groups", RespValue::count(stream.group_count(transaction)?)));
        for (name, direction) in
            [("first-entry", Direction::Forward), ("last-entry", Direction::Reverse)]
        {
            let entry = read_all(direction)?.next().transpose()?;
            fields.push((name, entry.map_or(RespValue::Null, entry_reply)));
        }
    }
    Ok(RespValue::map(fields))
}

/// Describes a group for `XINFO STREAM FULL`.
fn describe_group(
    context: &Context<'_, '_>,
    progress: &Progress,
    group: &Group,
    count: usize,
) -> CommandResult {
    let transaction = &*context.transaction;
    let consumers = context.collect_replies(group.consumers(transaction)?, |consumer| {
        Ok(RespValue::map([
            ("name", RespValue::Bulk(consumer.name)),
            ("seen-time", RespValue::count(consumer.seen_ms)),
            ("active-time", consumer.active_ms.map_or(NEVER, RespValue::count)),
            ("pel-count", RespValue::count(group.owned_count(transaction, consumer.id)?)),
            ("pending", describe_pending(context, group, Some(consumer.id), count)?),
        ]))
    })?;
    let mut fields = vec![("name", RespValue::Bulk(group.name().clone()))];
    fields.extend(cursor_fields(progress, group));
    fields.extend([
        ("pel-count", RespValue::count(group.pending_count(transaction)?)),
        ("pending", describe_pending(context, group, None, count)?),
        ("consumers", consumers),
    ]);
    Ok(RespValue::map(fields))
}

/// Lists the first pending entries of a consumer, or those of the group with their owners.
fn describe_pending(
    context: &Context<'_, '_>,
    group: &Group,
    consumer: Option<ConsumerId>,
    count: usize,
) -> CommandResult {
    let transaction = &*context.transaction;
    let filter = PendingFilter::starting_at(EntryId::MIN, consumer, count);
    context.collect_replies(group.select_pending(transaction, &filter)?, |entry| {
        let mut parts = vec![id_reply(entry.id)];
        if consumer.is_none() {
            parts.push(RespValue::Bulk(group.consumer(transaction, entry.consumer)?.name));
        }
        parts.extend([entry.delivered_ms, entry.deliveries].map(RespValue::count));
        Ok(RespValue::Array(parts))
    })
}

fn cursor_fields(progress: &Progress, group: &Group) -> [(&'static str, RespValue); 3] {
    let cursor = group.cursor();
    [
        ("last-delivered-id", id_reply(cursor.last_delivered_id)),
        ("entries-read", cursor.entries_read.map_or(RespValue::Null, RespValue::count)),
        ("lag", progress.lag(cursor).map_or(RespValue::Null, RespValue::Integer)),
    ]
}

fn list_groups(context: &Context<'_, '_>, stream: &Stream) -> CommandResult {
    let transaction = &*context.transaction;
    let progress = Progress::new(transaction, stream)?;
    context.collect_replies(stream.groups(transaction)?, |group| {
        let fields = [
            ("name", RespValue::Bulk(group.name().clone())),
            ("consumers", RespValue::count(group.consumer_count(transaction)?)),
            ("pending", RespValue::count(group.pending_count(transaction)?)),
        ];
        Ok(RespValue::map(fields.into_iter().chain(cursor_fields(&progress, &group))))
    })
}

fn list_consumers(context: &Context<'_, '_>, group: &Group) -> CommandResult {
    let transaction = &*context.transaction;
    let now_ms = context.ttl_start_ms();
    let since = |time_ms: u64| RespValue::count(now_ms.saturating_sub(time_ms));
    context.collect_replies(group.consumers(transaction)?, |consumer| {
        Ok(RespValue::map([
            ("name", RespValue::Bulk(consumer.name)),
            ("pending", RespValue::count(group.owned_count(transaction, consumer.id)?)),
            ("idle", since(consumer.seen_ms)),
            ("inactive", consumer.active_ms.map_or(NEVER, since)),
        ]))
    })
}
