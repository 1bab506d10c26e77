//! The commands that add, list and remove entries.

use coterie_core::collection::header::CollectionError;
use coterie_core::collection::store::transaction::ShardTransaction;
use coterie_core::collection::stream::Stream;
use coterie_core::collection::stream::entry::{EntryId, StreamEntry};
use coterie_core::listing::Direction;

use crate::arguments::{parse_integer, to_key, to_upper, to_value};
use crate::command::{Argument, CommandError, CommandResult, Context};
use crate::commands::streams::ids::{parse_id, parse_range};
use crate::commands::streams::replies::{entry_reply, id_reply};
use crate::reply::{OK, RespValue};

/// Trimming with `~` removes a multiple of this many entries, as Redis does with small entries.
/// Most appends to a capped stream then do not have to trim.
pub(super) const TRIM_STEP: u64 = 100;

/// Which entries trimming keeps.
#[derive(Clone, Copy)]
enum Threshold {
    MaxLen(u64),
    MinId(EntryId),
}

/// The options of `XADD` and `XTRIM`.
#[derive(Default)]
struct WriteOptions {
    threshold: Option<Threshold>,
    is_approximate: bool,
    /// The maximum number of entries to trim. 0 means no limit.
    limit: Option<u64>,
    must_exist: bool,
}

impl WriteOptions {
    /// Parses the options at the start of `rest`, and advances it past them.
    fn parse(rest: &mut &[Argument]) -> CommandResult<WriteOptions> {
        let mut options = WriteOptions::default();
        while let [name, values @ ..] = *rest {
            *rest = match (&*to_upper(name), values) {
                ("NOMKSTREAM", _) => {
                    options.must_exist = true;
                    values
                }
                ("LIMIT", [limit, after @ ..]) => {
                    options.limit = Some(parse_non_negative("LIMIT", limit)?);
                    after
                }
                (name @ ("MAXLEN" | "MINID"), [mode, value, after @ ..])
                    if matches!(&mode[..], b"~" | b"=") =>
                {
                    options.is_approximate = &mode[..] == b"~";
                    options.set_threshold(name, value)?;
                    after
                }
                (name @ ("MAXLEN" | "MINID"), [value, after @ ..]) => {
                    options.set_threshold(name, value)?;
                    after
                }
                _ => break,
            };
        }
        if options.limit.is_some() && !options.is_approximate {
            return Err(CommandError::invalid("syntax error, LIMIT requires MAXLEN ~ or MINID ~"));
        }
        Ok(options)
    }

    fn set_threshold(&mut self, name: &str, value: &[u8]) -> CommandResult<()> {
        if self.threshold.is_some() {
            return Err(CommandError::invalid("syntax error, give only one MAXLEN or MINID"));
        }
        self.threshold = Some(match name {
            "MAXLEN" => Threshold::MaxLen(parse_non_negative(name, value)?),
            _ => Threshold::MinId(parse_id(value)?),
        });
        Ok(())
    }

    /// Trims the stream, and returns the number of removed entries.
    fn trim(
        &self,
        transaction: &mut ShardTransaction<'_>,
        stream: &mut Stream,
    ) -> CommandResult<u64> {
        let excess = match self.threshold {
            None => return Ok(0),
            Some(Threshold::MaxLen(len)) => stream.len().saturating_sub(len),
            Some(Threshold::MinId(id)) => stream.count_below(transaction, id)?,
        };
        let mut count = excess.min(self.limit.filter(|limit| *limit > 0).unwrap_or(u64::MAX));
        if self.is_approximate && count < stream.len() {
            // A limit below the step must not prevent trimming.
            let has_small_limit = count < TRIM_STEP && excess >= TRIM_STEP;
            count -= if has_small_limit { 0 } else { count % TRIM_STEP };
        }
        stream.trim(transaction, count)?;
        Ok(count)
    }
}

fn parse_non_negative(option: &str, text: &[u8]) -> CommandResult<u64> {
    let number = u64::try_from(parse_integer(text)?);
    number.map_err(|_| CommandError::invalid(format!("{option} must be positive or 0")))
}

/// The ID argument of `XADD`.
#[derive(Clone, Copy)]
enum NewId {
    /// `*`
    Automatic,
    /// `ms-*`
    InMillisecond(u64),
    Exact(EntryId),
}

impl NewId {
    fn parse(text: &[u8]) -> CommandResult<NewId> {
        match text {
            b"*" => Ok(NewId::Automatic),
            [ms @ .., b'-', b'*'] if !ms.contains(&b'-') => {
                Ok(NewId::InMillisecond(parse_id(ms)?.ms))
            }
            _ => parse_id(text).map(NewId::Exact),
        }
    }

    fn resolve(self, context: &Context<'_, '_>, stream: &Stream) -> CommandResult<EntryId> {
        let id = match self {
            NewId::Automatic => stream.next_id(context.ttl_start_ms()),
            NewId::InMillisecond(ms) => stream.next_id(ms).filter(|id| id.ms == ms),
            NewId::Exact(id) => (id > stream.last_id()).then_some(id),
        };
        id.ok_or_else(|| {
            CommandError::invalid(match stream.last_id() {
                EntryId::MAX => "The stream has exhausted the last possible ID",
                _ => "The ID specified in XADD is equal or smaller than the target stream top item",
            })
        })
    }
}

pub(super) fn xadd(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let mut rest = &arguments[2..];
    let options = WriteOptions::parse(&mut rest)?;
    let [id, fields @ ..] = rest else { return Err(CommandError::WrongArity("xadd")) };
    let id = NewId::parse(id)?;
    if fields.is_empty() || !fields.len().is_multiple_of(2) {
        return Err(CommandError::WrongArity("xadd"));
    }
    if matches!(id, NewId::Exact(EntryId::MIN)) {
        return Err(CommandError::invalid("The ID specified in XADD must be greater than 0-0"));
    }
    // Check the count before the fields are converted, which allocates for each of them.
    let count = fields.len() / 2;
    if count > StreamEntry::MAX_FIELDS {
        return Err(CollectionError::FieldCount { count, max: StreamEntry::MAX_FIELDS }.into());
    }
    let key = to_key(&arguments[1]);
    let mut stream = match Stream::load_for_write(context.transaction, &key)? {
        Some(stream) => stream,
        None if options.must_exist => return Ok(RespValue::Null),
        None => Stream::new(context.transaction),
    };
    let id = id.resolve(context, &stream)?;
    let fields = fields.as_chunks().0.iter().map(|[name, value]| (to_value(name), to_value(value)));
    stream.append(context.transaction, &StreamEntry { id, fields: fields.collect() })?;
    options.trim(context.transaction, &mut stream)?;
    stream.store(context.transaction, &key)?;
    Ok(id_reply(id))
}

pub(super) fn xtrim(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let mut rest = &arguments[2..];
    let options = WriteOptions::parse(&mut rest)?;
    if !rest.is_empty() || options.must_exist {
        return Err(CommandError::Syntax);
    }
    let key = to_key(&arguments[1]);
    let Some(mut stream) = Stream::load_for_write(context.transaction, &key)? else {
        return Ok(RespValue::Integer(0));
    };
    let count = options.trim(context.transaction, &mut stream)?;
    if count > 0 {
        stream.store(context.transaction, &key)?;
    }
    Ok(RespValue::count(count))
}

pub(super) fn xdel(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let key = to_key(&arguments[1]);
    let Some(mut stream) = Stream::load_for_write(context.transaction, &key)? else {
        return Ok(RespValue::Integer(0));
    };
    let mut count = 0;
    for id in &arguments[2..] {
        count += i64::from(stream.remove(context.transaction, parse_id(id)?)?);
    }
    if count > 0 {
        stream.store(context.transaction, &key)?;
    }
    Ok(RespValue::Integer(count))
}

pub(super) fn xlen(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let stream = Stream::load(context.transaction, &to_key(&arguments[1]))?;
    Ok(RespValue::count(stream.map_or(0, |stream| stream.len())))
}

/// `XRANGE key start end [COUNT count]`, and `XREVRANGE`, which has the end first.
pub(super) fn xrange(
    context: &Context<'_, '_>,
    arguments: &[Argument],
    direction: Direction,
) -> CommandResult {
    let ids = match direction {
        Direction::Forward => parse_range(&arguments[2], &arguments[3])?,
        Direction::Reverse => parse_range(&arguments[3], &arguments[2])?,
    };
    let mut count = usize::MAX;
    for option in arguments[4..].chunks(2) {
        match (&*to_upper(&option[0]), option.get(1)) {
            ("COUNT", Some(value)) => count = parse_integer(value)?.try_into().unwrap_or(0),
            _ => return Err(CommandError::Syntax),
        }
    }
    let Some(stream) = Stream::load(context.transaction, &to_key(&arguments[1]))? else {
        return Ok(RespValue::Array(Vec::new()));
    };
    if count == 0 {
        return Ok(RespValue::NullArray);
    }
    let entries = stream.range(context.transaction, ids, direction)?.take(count);
    context.collect_replies(entries, |entry| Ok(entry_reply(entry?)))
}

pub(super) fn xsetid(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let too_small = |bound| {
        CommandError::invalid(format!("The ID specified in XSETID is smaller than {bound}"))
    };
    let last_id = parse_id(&arguments[2])?;
    let mut entries_added = None;
    let mut max_deleted_id = EntryId::MIN;
    for option in arguments[3..].chunks(2) {
        match (&*to_upper(&option[0]), option.get(1)) {
            (name @ "ENTRIESADDED", Some(value)) => {
                entries_added = Some(parse_non_negative(name, value)?)
            }
            ("MAXDELETEDID", Some(value)) => max_deleted_id = parse_id(value)?,
            _ => return Err(CommandError::Syntax),
        }
        if last_id < max_deleted_id {
            return Err(too_small("MAXDELETEDID"));
        }
    }
    let key = to_key(&arguments[1]);
    let stream = Stream::load_for_write(context.transaction, &key)?;
    let mut stream = stream.ok_or_else(|| CommandError::invalid("no such key"))?;
    if last_id < stream.counters.max_deleted_id {
        return Err(too_small("the highest deleted ID"));
    }
    if Some(last_id) < stream.first_id(context.transaction, Direction::Reverse)? {
        return Err(too_small("the target stream top item"));
    }
    if entries_added.is_some_and(|added| added < stream.len()) {
        return Err(CommandError::invalid("ENTRIESADDED is smaller than the length of the stream"));
    }
    let counters = &mut stream.counters;
    counters.last_id = last_id;
    counters.entries_added = entries_added.unwrap_or(counters.entries_added);
    if max_deleted_id != EntryId::MIN {
        counters.max_deleted_id = max_deleted_id;
    }
    stream.store(context.transaction, &key)?;
    Ok(OK)
}
