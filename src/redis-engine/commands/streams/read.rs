//! `XREAD` and `XREADGROUP`.

use std::ops::RangeInclusive;

use coterie_core::collection::store::transaction::ShardTransaction;
use coterie_core::collection::stream::Stream;
use coterie_core::collection::stream::entry::EntryId;
use coterie_core::collection::stream::group::{PendingEntry, PendingFilter};
use coterie_core::listing::Direction;
use coterie_core::shard::procedure::waits::WaitKey;

use crate::arguments::{parse_integer, to_key, to_upper, to_value};
use crate::command::{Argument, Blocked, CommandError, CommandResult, Context};
use crate::commands::streams::groups::Delivery;
use crate::commands::streams::ids::{ids_after, parse_id};
use crate::commands::streams::progress::Progress;
use crate::commands::streams::replies::{Page, entry_reply, id_reply};
use crate::reply::RespValue;

/// The memory that a blocked command needs for each stream, including its encoded copy.
const WAIT_MEMORY_BYTES: usize = 256;

/// The arguments of `XREAD` or `XREADGROUP`.
#[derive(Default)]
struct ReadRequest<'a> {
    /// The names of the group and the consumer.
    group: Option<[&'a Argument; 2]>,
    /// The maximum number of entries from each stream.
    count: Option<usize>,
    /// How long to wait for entries. 0 means indefinitely.
    block_ms: Option<u64>,
    is_noack: bool,
    keys: &'a [Argument],
    /// One ID for each key. These are the last arguments.
    ids: &'a [Argument],
}

impl<'a> ReadRequest<'a> {
    fn parse(arguments: &'a [Argument]) -> CommandResult<ReadRequest<'a>> {
        let mut request = ReadRequest::default();
        let mut rest = arguments.get(1..).unwrap_or_default().iter();
        let mut next = || rest.next().ok_or(CommandError::Syntax);
        loop {
            match &*to_upper(next()?) {
                "GROUP" => request.group = Some([next()?, next()?]),
                "COUNT" => {
                    let count = usize::try_from(parse_integer(next()?)?);
                    request.count = count.ok().filter(|count| *count > 0);
                }
                "BLOCK" => request.block_ms = Some(parse_block_ms(next()?)?),
                "NOACK" => request.is_noack = true,
                "STREAMS" => break,
                _ => return Err(CommandError::Syntax),
            }
        }
        let (keys, ids) = rest.as_slice().split_at(rest.len() / 2);
        if keys.is_empty() || keys.len() != ids.len() {
            return Err(CommandError::invalid("Unbalanced list of streams: each key needs one ID"));
        }
        Ok(ReadRequest { keys, ids, ..request })
    }

    /// Calls `read` with the index of each stream and a page to fill, and builds the reply. `read`
    /// returns whether the reply includes the stream.
    fn read_each(
        &self,
        transaction: &mut ShardTransaction<'_>,
        mut read: impl FnMut(&mut ShardTransaction<'_>, usize, &mut Page) -> CommandResult<bool>,
    ) -> CommandResult {
        transaction.reserve_memory(self.keys.len() * WAIT_MEMORY_BYTES)?;
        let mut unused_bytes = Page::max_bytes(transaction);
        // Half of the space is reserved in equal shares, so that a backlog does not starve the
        // later streams.
        let share_bytes = unused_bytes / 2 / self.keys.len();
        let mut replies = Vec::new();
        for (index, key) in self.keys.iter().enumerate() {
            let later_streams = self.keys.len() - index - 1;
            let max_bytes = unused_bytes.saturating_sub(later_streams * share_bytes);
            let mut page = Page::new(self.count.unwrap_or(usize::MAX), max_bytes);
            if read(transaction, index, &mut page)? {
                unused_bytes = unused_bytes.saturating_sub(page.used_bytes);
                replies.extend([RespValue::Bulk(to_value(key)), RespValue::Array(page.replies)]);
            }
        }
        Ok(if replies.is_empty() { RespValue::NullArray } else { RespValue::NestedMap(replies) })
    }

    /// Returns a request to wait, still without keys, if the command blocks after this reply.
    fn blocked(&self, reply: &RespValue) -> Option<Blocked> {
        let block_ms = self.block_ms.filter(|_| *reply == RespValue::NullArray)?;
        Some(Blocked { timeout_ms: (block_ms > 0).then_some(block_ms), ..Blocked::default() })
    }
}

fn parse_block_ms(text: &[u8]) -> CommandResult<u64> {
    let block_ms = parse_integer(text)
        .map_err(|_| CommandError::invalid("timeout is not an integer or out of range"))?;
    block_ms.try_into().map_err(|_| CommandError::invalid("timeout is negative"))
}

pub(super) fn key_positions(arguments: &[Argument]) -> Vec<usize> {
    let count = ReadRequest::parse(arguments).map_or(0, |request| request.keys.len());
    (arguments.len() - 2 * count..arguments.len() - count).collect()
}

pub(super) fn xread(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let request = ReadRequest::parse(arguments)?;
    if request.group.is_some() || request.is_noack {
        return Err(CommandError::invalid("GROUP and NOACK are options of XREADGROUP"));
    }
    let mut resolved_ids = Vec::new();
    let reply = request.read_each(context.transaction, |transaction, index, page| {
        let stream = Stream::load(transaction, &to_key(&request.keys[index]))?;
        let after = resolve_id(transaction, stream.as_ref(), &request.ids[index])?;
        resolved_ids.push(after);
        let Some(stream) = stream else { return Ok(false) };
        Ok(!fill_page(transaction, &stream, after, page)?.is_empty())
    })?;
    if let Some(mut blocked) = request.blocked(&reply) {
        let positions = arguments.len() - request.ids.len()..;
        for ((key, id), position) in request.keys.iter().zip(resolved_ids).zip(positions) {
            // If a later attempt resolved `$` again, it would skip the entries added in between.
            let id = id.to_string();
            blocked.replacements.push((position, Argument::new(id.as_bytes())));
            blocked.keys.push(WaitKey::with_condition(to_key(key), &[b"after", id.as_bytes()]));
        }
        context.blocked = Some(blocked);
    }
    Ok(reply)
}

/// Returns the ID after which `XREAD` starts.
fn resolve_id(
    transaction: &ShardTransaction<'_>,
    stream: Option<&Stream>,
    text: &[u8],
) -> CommandResult<EntryId> {
    match (text, stream) {
        (b"$" | b"+", None) => Ok(EntryId::MIN),
        (b"$", Some(stream)) => Ok(stream.last_id()),
        (b"+", Some(stream)) => {
            let newest = stream.first_id(transaction, Direction::Reverse)?;
            Ok(newest.and_then(EntryId::previous).unwrap_or(stream.last_id()))
        }
        (b">", _) => Err(CommandError::invalid("the ID > requires XREADGROUP")),
        _ => parse_id(text),
    }
}

/// Adds the entries that follow `after` to the page, and returns their IDs.
fn fill_page(
    transaction: &ShardTransaction<'_>,
    stream: &Stream,
    after: EntryId,
    page: &mut Page,
) -> CommandResult<Vec<EntryId>> {
    let mut ids = Vec::new();
    if after >= stream.last_id() {
        return Ok(ids);
    }
    let mut entries = stream.range(transaction, ids_after(after), Direction::Forward)?;
    while !page.is_full()
        && let Some(entry) = entries.next().transpose()?
    {
        ids.push(entry.id);
        page.push(transaction, entry_reply(entry))?;
    }
    Ok(ids)
}

pub(super) fn xreadgroup(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let request = ReadRequest::parse(arguments)?;
    let Some([group, consumer]) = request.group else {
        return Err(CommandError::invalid("XREADGROUP requires the GROUP option"));
    };
    let reply = request.read_each(context.transaction, |transaction, index, page| {
        let key = to_key(&request.keys[index]);
        let mut delivery = Delivery::start(transaction, key, group, consumer)?;
        let is_included = match &request.ids[index][..] {
            b">" => deliver_new(transaction, &mut delivery, request.is_noack, page)?,
            b"$" | b"+" => {
                return Err(CommandError::invalid("the IDs $ and + require XREAD; use > instead"));
            }
            id => deliver_again(transaction, &mut delivery, ids_after(parse_id(id)?), page)?,
        };
        delivery.finish(transaction, !page.replies.is_empty())?;
        Ok(is_included)
    })?;
    if let Some(blocked) = request.blocked(&reply) {
        let wait_key = |key| WaitKey::with_condition(to_key(key), &[b"group", group]);
        context.blocked =
            Some(Blocked { keys: request.keys.iter().map(wait_key).collect(), ..blocked });
    }
    Ok(reply)
}

/// Delivers the entries after the group's cursor, and returns whether there were any.
fn deliver_new(
    transaction: &mut ShardTransaction<'_>,
    delivery: &mut Delivery,
    is_noack: bool,
    page: &mut Page,
) -> CommandResult<bool> {
    let Delivery { stream, group, consumer, now_ms, .. } = delivery;
    let ids = fill_page(transaction, stream, group.cursor().last_delivered_id, page)?;
    group.set_cursor(Progress::advance(transaction, stream, group.cursor(), &ids)?);
    if !is_noack {
        for &id in &ids {
            let entry =
                PendingEntry { id, consumer: consumer.id, delivered_ms: *now_ms, deliveries: 1 };
            group.put_pending(transaction, entry)?;
        }
    }
    Ok(!ids.is_empty())
}

/// Delivers the consumer's pending entries again. Returns false if the page had no space, because
/// an empty list would mean that nothing is pending.
fn deliver_again(
    transaction: &mut ShardTransaction<'_>,
    delivery: &mut Delivery,
    ids: RangeInclusive<EntryId>,
    page: &mut Page,
) -> CommandResult<bool> {
    let Delivery { stream, group, consumer, now_ms, .. } = delivery;
    let limit = page.max_redeliveries();
    let filter =
        PendingFilter { ids, consumer: Some(consumer.id), max_delivered_ms: u64::MAX, limit };
    for pending in group.select_pending(transaction, &filter)? {
        if page.is_full() {
            break;
        }
        let Some(entry) = stream.get(transaction, pending.id)? else {
            page.push(
                transaction,
                RespValue::Array(vec![id_reply(pending.id), RespValue::NullArray]),
            )?;
            continue;
        };
        page.push(transaction, entry_reply(entry))?;
        page.charge_redelivery();
        let deliveries = pending.deliveries.saturating_add(1);
        group.put_pending(
            transaction,
            PendingEntry { delivered_ms: *now_ms, deliveries, ..pending },
        )?;
    }
    Ok(limit > 0)
}
