//! The commands that list, acknowledge and claim pending entries.

use std::ops::RangeInclusive;

use coterie_core::collection::store::transaction::ShardTransaction;
use coterie_core::collection::stream::Stream;
use coterie_core::collection::stream::entry::EntryId;
use coterie_core::collection::stream::group::{Group, GroupCursor, PendingEntry, PendingFilter};
use coterie_core::listing::Direction;

use crate::arguments::{parse_integer, to_key, to_upper};
use crate::command::{Argument, CommandError, CommandResult, Context};
use crate::commands::streams::groups::{Delivery, no_group};
use crate::commands::streams::ids::{parse_id, parse_range, parse_start};
use crate::commands::streams::replies::{Page, entry_reply, id_reply};
use crate::reply::RespValue;

const DEFAULT_AUTOCLAIM_COUNT: usize = 100;

/// The largest `COUNT` of `XAUTOCLAIM` that Redis accepts.
const MAX_AUTOCLAIM_COUNT: i64 = i64::MAX / 16;

/// `XAUTOCLAIM` examines at most this many pending entries for each one that it may claim.
const EXAMINED_PER_CLAIM: usize = 10;

/// Parses an integer, and treats a negative one as 0.
fn parse_clamped(text: &[u8]) -> CommandResult<u64> {
    Ok(parse_integer(text)?.try_into().unwrap_or(0))
}

pub(super) fn xack(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let transaction = &mut *context.transaction;
    let key = to_key(&arguments[1]);
    let mut count = 0;
    if let Some(mut stream) = Stream::load_for_write(transaction, &key)?
        && let Some(mut group) = stream.group(transaction, &arguments[2])?
    {
        for id in &arguments[3..] {
            count += i64::from(group.acknowledge(transaction, parse_id(id)?)?);
        }
        stream.store_group(transaction, &key, group)?;
    }
    Ok(RespValue::Integer(count))
}

/// The arguments of the form of `XPENDING` that lists entries.
struct PendingQuery<'a> {
    min_idle_ms: u64,
    ids: RangeInclusive<EntryId>,
    limit: usize,
    consumer: Option<&'a Argument>,
}

fn parse_query(mut arguments: &[Argument]) -> CommandResult<PendingQuery<'_>> {
    let mut min_idle_ms = 0;
    if let [name, value, rest @ ..] = arguments
        && name.eq_ignore_ascii_case(b"IDLE")
    {
        min_idle_ms = parse_clamped(value)?;
        arguments = rest;
    }
    let ([start, end, count] | [start, end, count, _]) = arguments else {
        return Err(CommandError::Syntax);
    };
    let limit = parse_clamped(count)? as usize;
    let ids = parse_range(start, end)?;
    Ok(PendingQuery { min_idle_ms, ids, limit, consumer: arguments.get(3) })
}

pub(super) fn xpending(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let query = (arguments.len() > 3).then(|| parse_query(&arguments[3..])).transpose()?;
    let key = to_key(&arguments[1]);
    let missing = || no_group(&key, &arguments[2]);
    let stream = Stream::load(context.transaction, &key)?.ok_or_else(missing)?;
    let group = stream.group(context.transaction, &arguments[2])?.ok_or_else(missing)?;
    match query {
        Some(query) => list_pending(context, &group, query),
        None => summarize_pending(context, &group),
    }
}

fn list_pending(
    context: &Context<'_, '_>,
    group: &Group,
    query: PendingQuery<'_>,
) -> CommandResult {
    let transaction = &*context.transaction;
    let now_ms = context.ttl_start_ms();
    // After a leader change, a delivery time can be in the future.
    let max_delivered_ms =
        if query.min_idle_ms == 0 { Some(u64::MAX) } else { now_ms.checked_sub(query.min_idle_ms) };
    let Some(max_delivered_ms) = max_delivered_ms else { return Ok(RespValue::Array(Vec::new())) };
    let mut filter =
        PendingFilter { ids: query.ids, consumer: None, max_delivered_ms, limit: query.limit };
    if let Some(name) = query.consumer {
        let Some(consumer) = group.find_consumer(transaction, name)? else {
            return Ok(RespValue::Array(Vec::new()));
        };
        filter.consumer = Some(consumer.id);
    }
    context.collect_replies(group.select_pending(transaction, &filter)?, |entry| {
        Ok(RespValue::Array(vec![
            id_reply(entry.id),
            RespValue::Bulk(group.consumer(transaction, entry.consumer)?.name),
            RespValue::count(now_ms.saturating_sub(entry.delivered_ms)),
            RespValue::count(entry.deliveries),
        ]))
    })
}

fn summarize_pending(context: &Context<'_, '_>, group: &Group) -> CommandResult {
    let transaction = &*context.transaction;
    let mut total = 0;
    let mut outer_ids = Vec::new();
    let mut owners = Vec::new();
    for consumer in group.consumers(transaction)? {
        let count = group.owned_count(transaction, consumer.id)?;
        if count == 0 {
            continue;
        }
        total += count;
        for direction in [Direction::Forward, Direction::Reverse] {
            outer_ids.extend(group.first_owned_id(transaction, consumer.id, direction)?);
        }
        let owner = RespValue::Array(vec![
            RespValue::Bulk(consumer.name),
            RespValue::bulk(count.to_string()),
        ]);
        context.reserve_for(&owner)?;
        owners.push(owner);
    }
    Ok(RespValue::Array(vec![
        RespValue::count(total),
        outer_ids.iter().copied().min().map_or(RespValue::Null, id_reply),
        outer_ids.iter().copied().max().map_or(RespValue::Null, id_reply),
        if owners.is_empty() { RespValue::NullArray } else { RespValue::Array(owners) },
    ]))
}

/// The options of `XCLAIM`. `XAUTOCLAIM` has a subset of them.
#[derive(Default)]
struct ClaimOptions {
    min_idle_ms: u64,
    /// The new delivery time, instead of the current time.
    delivered_ms: Option<u64>,
    /// The new delivery count.
    deliveries: Option<u64>,
    /// Whether to claim entries that are not pending.
    is_forced: bool,
    /// Whether to return only IDs, which does not count as a delivery.
    is_id_only: bool,
    /// The group's cursor advances to at least this ID.
    last_id: EntryId,
}

/// The result of an attempt to claim one entry.
enum Claim {
    Claimed(RespValue),
    /// The entry is not in the stream, and is no longer pending either.
    Deleted,
    Skipped,
}

impl ClaimOptions {
    fn parse(arguments: &[Argument], now_ms: u64) -> CommandResult<ClaimOptions> {
        let mut options = ClaimOptions::default();
        let mut arguments = arguments.iter();
        while let Some(name) = arguments.next() {
            let mut value = || arguments.next().ok_or(CommandError::Syntax);
            match &*to_upper(name) {
                "FORCE" => options.is_forced = true,
                "JUSTID" => options.is_id_only = true,
                "IDLE" => options.delivered_ms = now_ms.checked_sub(parse_clamped(value()?)?),
                "TIME" => options.delivered_ms = parse_integer(value()?)?.try_into().ok(),
                "RETRYCOUNT" => options.deliveries = parse_integer(value()?)?.try_into().ok(),
                "LASTID" => options.last_id = parse_id(value()?)?,
                other => {
                    return Err(CommandError::invalid(format!("unknown XCLAIM option '{other}'")));
                }
            }
        }
        Ok(options)
    }

    /// Tries to claim the entry `id`, whose state in the pending list is `pending`.
    fn claim(
        &self,
        transaction: &mut ShardTransaction<'_>,
        delivery: &mut Delivery,
        id: EntryId,
        pending: Option<PendingEntry>,
    ) -> CommandResult<Claim> {
        let now_ms = delivery.now_ms;
        let Delivery { stream, group, consumer, .. } = delivery;
        let is_idle =
            |pending: PendingEntry| now_ms.saturating_sub(pending.delivered_ms) >= self.min_idle_ms;
        let is_eligible = pending.map_or(self.is_forced, is_idle);
        let reply = if is_eligible && !self.is_id_only {
            stream.get(transaction, id)?.map(entry_reply)
        } else {
            stream.contains(transaction, id)?.then(|| id_reply(id))
        };
        let Some(reply) = reply else {
            group.acknowledge(transaction, id)?;
            return Ok(Claim::Deleted);
        };
        if !is_eligible {
            return Ok(Claim::Skipped);
        }
        let earlier = pending.map_or(1, |pending| pending.deliveries);
        let deliveries =
            self.deliveries.unwrap_or(earlier.saturating_add(u64::from(!self.is_id_only)));
        let delivered_ms = self.delivered_ms.unwrap_or(now_ms).min(now_ms);
        let claimed = PendingEntry { id, consumer: consumer.id, delivered_ms, deliveries };
        group.put_pending(transaction, claimed)?;
        Ok(Claim::Claimed(reply))
    }
}

pub(super) fn xclaim(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let key = to_key(&arguments[1]);
    let mut delivery = Delivery::start(context.transaction, key, &arguments[2], &arguments[3])?;
    let min_idle_ms = parse_clamped(&arguments[4])?;
    // The options start at the first argument that is not an ID.
    let ids = arguments[5..].iter().map_while(|id| EntryId::parse(id, 0));
    let options = ClaimOptions::parse(&arguments[5 + ids.clone().count()..], delivery.now_ms)?;
    let options = ClaimOptions { min_idle_ms, ..options };
    let cursor = delivery.group.cursor();
    let last_delivered_id = cursor.last_delivered_id.max(options.last_id);
    delivery.group.set_cursor(GroupCursor { last_delivered_id, ..cursor });

    let mut replies = Vec::new();
    let mut reply_bytes = 0;
    for id in ids {
        let pending = delivery.group.get_pending(context.transaction, id)?;
        let claim = options.claim(context.transaction, &mut delivery, id, pending)?;
        if let Claim::Claimed(reply) = claim {
            reply_bytes += reply.size_bytes();
            context.check_reply_size(reply_bytes)?;
            context.reserve_for(&reply)?;
            replies.push(reply);
        }
    }
    delivery.finish(context.transaction, !replies.is_empty())?;
    Ok(RespValue::Array(replies))
}

pub(super) fn xautoclaim(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let min_idle_ms = parse_clamped(&arguments[4])?;
    let mut options = ClaimOptions { min_idle_ms, ..ClaimOptions::default() };
    let start = parse_start(&arguments[5])?;
    let mut count = DEFAULT_AUTOCLAIM_COUNT;
    let mut rest = arguments[6..].iter();
    while let Some(name) = rest.next() {
        match &*to_upper(name) {
            "JUSTID" => options.is_id_only = true,
            "COUNT" => match parse_integer(rest.next().ok_or(CommandError::Syntax)?) {
                Ok(number @ 1..=MAX_AUTOCLAIM_COUNT) => count = number as usize,
                _ => return Err(CommandError::invalid("COUNT must be > 0")),
            },
            _ => return Err(CommandError::Syntax),
        }
    }

    let transaction = &mut *context.transaction;
    let key = to_key(&arguments[1]);
    let mut delivery = Delivery::start(transaction, key, &arguments[2], &arguments[3])?;
    let mut page = Page::new(count, Page::max_bytes(transaction));
    let max_examined = page.max_redeliveries() * EXAMINED_PER_CLAIM;
    // One more entry is selected, because its ID is the next cursor.
    let filter = PendingFilter::starting_at(start, None, max_examined + 1);
    let mut candidates = delivery.group.select_pending(transaction, &filter)?.into_iter();
    let mut deleted = Vec::new();
    for pending in candidates.by_ref().take(max_examined) {
        match options.claim(transaction, &mut delivery, pending.id, Some(pending))? {
            Claim::Claimed(reply) => page.push(transaction, reply)?,
            Claim::Deleted => deleted.push(id_reply(pending.id)),
            Claim::Skipped => continue,
        }
        page.charge_redelivery();
        if page.is_full() || page.replies.len() + deleted.len() == count {
            break;
        }
    }
    delivery.finish(transaction, !page.replies.is_empty())?;
    let cursor = id_reply(candidates.next().map_or(EntryId::MIN, |next| next.id));
    Ok(RespValue::Array(vec![cursor, RespValue::Array(page.replies), RespValue::Array(deleted)]))
}
