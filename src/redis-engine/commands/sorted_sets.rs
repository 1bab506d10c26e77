//! The sorted set commands.
//!
//! Each handler checks its arguments and keys in the same order as Redis, so that a command with
//! several mistakes fails with the same error.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::{Add, Bound, Range};

use bytes::Bytes;
use coterie_core::cluster::access::Permission;
use coterie_core::collection::header::{CollectionError, CollectionHeader};
use coterie_core::collection::reader::ReadBudget;
use coterie_core::collection::set::Set;
use coterie_core::collection::sorted_set::{ScoredMember, SortedSet};
use coterie_core::collection::store::transaction::ShardTransaction;
use coterie_core::listing::Direction::{self, Forward, Reverse};
use coterie_core::types::Key;

use crate::arguments::{
    parse_double, parse_integer, parse_lenient_double, parse_timeout_ms, to_key, to_upper,
};
use crate::command::Effect::{Read, Write};
use crate::command::{Argument, Command, CommandError, CommandResult, Context, KeySpec};
use crate::counts::{MultiPop, RandomCount, parse_at_least, parse_pop_count};
use crate::ranges::resolve_range;
use crate::reply::{RespValue, format_double};
use crate::scan::{ScanOptions, ScanTarget, parse_cursor, scan_reply};

const COUNTED_KEYS: KeySpec = KeySpec::Counted { count_at: 1, has_destination: false };
const TIMEOUT_AND_KEYS: KeySpec = KeySpec::Counted { count_at: 2, has_destination: false };
const DESTINATION_AND_KEYS: KeySpec = KeySpec::Counted { count_at: 2, has_destination: true };

pub(crate) const COMMANDS: &[Command] = &[
    Command::new("bzmpop", -5, Write, TIMEOUT_AND_KEYS, |c, a| zmpop(c, a, true)).blocking(),
    Command::new("bzpopmax", -3, Write, KeySpec::ALL_BUT_LAST, |c, a| bzpop(c, a, Reverse))
        .blocking(),
    Command::new("bzpopmin", -3, Write, KeySpec::ALL_BUT_LAST, |c, a| bzpop(c, a, Forward))
        .blocking(),
    Command::write("zadd", -4, |c, a| zadd(c, a, AddOptions::default())).only_adding_elements(),
    Command::read("zcard", 2, zcard),
    Command::read("zcount", 4, |c, a| zcount(c, a, RangeBy::Score)),
    Command::new("zdiff", -3, Read, COUNTED_KEYS, |c, a| combine(c, a, Operator::Difference)),
    Command::new("zdiffstore", -4, Write, DESTINATION_AND_KEYS, |c, a| {
        combine_and_store(c, a, Operator::Difference)
    }),
    Command::write("zincrby", 4, |c, a| {
        zadd(c, a, AddOptions { is_increment: true, ..AddOptions::default() })
    })
    .only_adding_elements(),
    Command::new("zinter", -3, Read, COUNTED_KEYS, |c, a| combine(c, a, Operator::Intersection)),
    Command::new("zintercard", -3, Read, COUNTED_KEYS, zintercard),
    Command::new("zinterstore", -4, Write, DESTINATION_AND_KEYS, |c, a| {
        combine_and_store(c, a, Operator::Intersection)
    }),
    Command::read("zlexcount", 4, |c, a| zcount(c, a, RangeBy::Member)),
    Command::new("zmpop", -4, Write, COUNTED_KEYS, |c, a| zmpop(c, a, false)),
    Command::read("zmscore", -3, |c, a| Ok(RespValue::Array(scores(c, a)?))),
    Command::write("zpopmax", -2, |c, a| zpop(c, a, Reverse)),
    Command::write("zpopmin", -2, |c, a| zpop(c, a, Forward)),
    Command::read("zrandmember", -2, zrandmember),
    Command::read("zrange", -4, |c, a| zrange(c, a, None)),
    Command::read("zrangebylex", -4, |c, a| zrange(c, a, Some((RangeBy::Member, Forward)))),
    Command::read("zrangebyscore", -4, |c, a| zrange(c, a, Some((RangeBy::Score, Forward)))),
    Command::new("zrangestore", -5, Write, KeySpec::FIRST_TWO, zrangestore),
    Command::read("zrank", -3, |c, a| zrank(c, a, Forward)),
    Command::write("zrem", -3, zrem),
    Command::write("zremrangebylex", 4, |c, a| zremrange(c, a, RangeBy::Member)),
    Command::write("zremrangebyrank", 4, |c, a| zremrange(c, a, RangeBy::Rank)),
    Command::write("zremrangebyscore", 4, |c, a| zremrange(c, a, RangeBy::Score)),
    Command::read("zrevrange", -4, |c, a| zrange(c, a, Some((RangeBy::Rank, Reverse)))),
    Command::read("zrevrangebylex", -4, |c, a| zrange(c, a, Some((RangeBy::Member, Reverse)))),
    Command::read("zrevrangebyscore", -4, |c, a| zrange(c, a, Some((RangeBy::Score, Reverse)))),
    Command::read("zrevrank", -3, |c, a| zrank(c, a, Reverse)),
    Command::read("zscan", -3, zscan),
    Command::read("zscore", 3, |c, a| Ok(scores(c, a)?.pop().unwrap_or_default())),
    Command::new("zunion", -3, Read, COUNTED_KEYS, |c, a| combine(c, a, Operator::Union)),
    Command::new("zunionstore", -4, Write, DESTINATION_AND_KEYS, |c, a| {
        combine_and_store(c, a, Operator::Union)
    }),
];

fn load(context: &Context<'_, '_>, key: &Argument) -> CommandResult<Option<SortedSet>> {
    Ok(SortedSet::load(context.transaction, &to_key(key))?)
}

/// Replaces the value of `destination` with a new set, and returns the number of members.
fn store_new_set(
    transaction: &mut ShardTransaction<'_>,
    destination: &Argument,
    entries: &[ScoredMember],
) -> CommandResult {
    let mut set = SortedSet::new(transaction);
    for entry in entries {
        set.insert(transaction, &entry.member, entry.score)?;
    }
    set.store(transaction, &to_key(destination))?;
    Ok(RespValue::count(set.len()))
}

fn member_and_score(entry: ScoredMember) -> [RespValue; 2] {
    [RespValue::Bulk(entry.member), RespValue::Double(entry.score)]
}

fn members_reply(entries: Vec<ScoredMember>, has_scores: bool) -> RespValue {
    if has_scores {
        RespValue::Pairs(entries.into_iter().flat_map(member_and_score).collect())
    } else {
        RespValue::bulks(entries.into_iter().map(|entry| entry.member))
    }
}

/// Sorts entries into the order of a sorted set. No score may be negative zero.
fn sort_entries(entries: &mut [ScoredMember]) {
    entries.sort_unstable_by(|left, right| {
        left.score.total_cmp(&right.score).then_with(|| left.member.cmp(&right.member))
    });
}

/// The flags of `ZADD`.
#[derive(Clone, Copy, Debug, Default)]
struct AddOptions {
    only_if_absent: bool,
    only_if_present: bool,
    only_if_greater: bool,
    only_if_less: bool,
    counts_updates: bool,
    is_increment: bool,
}

impl AddOptions {
    /// Sets the flags at the start of `arguments`, and returns the scores and members after them.
    fn parse<'a>(&mut self, mut arguments: &'a [Argument]) -> CommandResult<&'a [Argument]> {
        while let [flag, rest @ ..] = arguments {
            match to_upper(flag).as_str() {
                "NX" => self.only_if_absent = true,
                "XX" => self.only_if_present = true,
                "GT" => self.only_if_greater = true,
                "LT" => self.only_if_less = true,
                "CH" => self.counts_updates = true,
                "INCR" => self.is_increment = true,
                _ => break,
            }
            arguments = rest;
        }
        if arguments.is_empty() || !arguments.len().is_multiple_of(2) {
            return Err(CommandError::Syntax);
        }
        let exclusive_flags = [self.only_if_absent, self.only_if_greater, self.only_if_less];
        let conflict = if self.only_if_absent && self.only_if_present {
            "XX and NX options at the same time are not compatible"
        } else if exclusive_flags.into_iter().filter(|is_set| *is_set).count() > 1 {
            "GT, LT, and/or NX options at the same time are not compatible"
        } else if self.is_increment && arguments.len() > 2 {
            "INCR option supports a single increment-element pair"
        } else {
            return Ok(arguments);
        };
        Err(CommandError::invalid(conflict))
    }

    /// Returns the score that a member gets, or `None` if a condition does not hold.
    fn new_score(self, current: Option<f64>, given: f64) -> CommandResult<Option<f64>> {
        let Some(current) = current else { return Ok((!self.only_if_present).then_some(given)) };
        if self.only_if_absent {
            return Ok(None);
        }
        let score = if self.is_increment { current + given } else { given };
        if score.is_nan() {
            return Err(CommandError::invalid("resulting score is not a number (NaN)"));
        }
        let is_rejected =
            self.only_if_greater && score <= current || self.only_if_less && score >= current;
        Ok((!is_rejected).then_some(score))
    }
}

/// `ZADD key [NX | XX] [GT | LT] [CH] [INCR] score member ...` and `ZINCRBY key increment member`
fn zadd(
    context: &mut Context<'_, '_>,
    arguments: &[Argument],
    mut options: AddOptions,
) -> CommandResult {
    let (pairs, _) = options.parse(&arguments[2..])?.as_chunks();
    let pairs = pairs.iter().map(|[score, member]| Ok((parse_double(score)?, member)));
    let pairs = pairs.collect::<Result<Vec<_>, CommandError>>()?;
    let key = to_key(&arguments[1]);
    let transaction = &mut *context.transaction;
    if options.is_increment {
        // The reply reveals the score.
        transaction.check_access(Permission::Read, &key)?;
    }
    let mut set = SortedSet::load_or_new(transaction, &key)?;
    let len_before = set.len();
    let mut changed: u64 = 0;
    let mut last_score = None;
    for (given, member) in pairs {
        let current = set.score(transaction, member)?;
        last_score = options.new_score(current, given)?;
        if let Some(score) = last_score.filter(|score| Some(*score) != current) {
            set.insert(transaction, member, score)?;
            changed += 1;
        }
    }
    if changed > 0 {
        set.store(transaction, &key)?;
    }
    if options.is_increment {
        return Ok(last_score.map_or(RespValue::Null, RespValue::Double));
    }
    Ok(RespValue::count(if options.counts_updates { changed } else { set.len() - len_before }))
}

/// `ZREM key member ...`
fn zrem(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let key = to_key(&arguments[1]);
    let mut set = SortedSet::load_or_new(context.transaction, &key)?;
    let mut removed: u64 = 0;
    for member in &arguments[2..] {
        removed += u64::from(set.remove(context.transaction, member)?.is_some());
    }
    if removed > 0 {
        set.store(context.transaction, &key)?;
    }
    Ok(RespValue::count(removed))
}

/// `ZCARD key`
fn zcard(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    Ok(RespValue::count(load(context, &arguments[1])?.map_or(0, |set| set.len())))
}

/// `ZSCORE key member` and `ZMSCORE key member ...`
fn scores(context: &Context<'_, '_>, arguments: &[Argument]) -> CommandResult<Vec<RespValue>> {
    let members = &arguments[2..];
    let Some(set) = load(context, &arguments[1])? else {
        return Ok(vec![RespValue::Null; members.len()]);
    };
    let scores = members.iter().map(|member| set.score(context.transaction, member));
    scores.map(|score| Ok(score?.map_or(RespValue::Null, RespValue::Double))).collect()
}

/// `ZRANK key member [WITHSCORE]` and `ZREVRANK`
fn zrank(context: &Context<'_, '_>, arguments: &[Argument], direction: Direction) -> CommandResult {
    let has_score = match &arguments[3..] {
        [] => false,
        [option] if option.eq_ignore_ascii_case(b"WITHSCORE") => true,
        [_] => return Err(CommandError::Syntax),
        _ if direction == Forward => return Err(CommandError::WrongArity("zrank")),
        _ => return Err(CommandError::WrongArity("zrevrank")),
    };
    let absent = if has_score { RespValue::NullArray } else { RespValue::Null };
    let member = &arguments[2];
    let Some(set) = load(context, &arguments[1])? else { return Ok(absent) };
    let Some(score) = set.score(context.transaction, member)? else { return Ok(absent) };
    let below = set.rank(context.transaction, member, score)?;
    let rank = RespValue::count(match direction {
        Forward => below,
        Reverse => set.len().saturating_sub(below + 1),
    });
    Ok(if has_score { RespValue::Array(vec![rank, RespValue::Double(score)]) } else { rank })
}

/// `ZRANDMEMBER key [count [WITHSCORES]]`
fn zrandmember(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    if arguments.len() == 2 {
        let Some(set) = load(context, &arguments[1])? else { return Ok(RespValue::Null) };
        let entry = set.sample(context.transaction, 1, false)?.pop();
        return Ok(RespValue::bulk_or_null(entry.map(|entry| entry.member)));
    }
    let count = RandomCount::parse(&arguments[2..], Some("WITHSCORES"))?;
    let Some(set) = load(context, &arguments[1])? else { return Ok(RespValue::Array(Vec::new())) };
    let sample = set.sample(context.transaction, count.count, count.allows_repeats)?;
    Ok(members_reply(sample, count.has_values))
}

/// `ZSCAN key cursor [MATCH pattern] [COUNT count]`
fn zscan(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let cursor = parse_cursor(&arguments[2])?;
    let Some(set) = load(context, &arguments[1])? else { return Ok(scan_reply(0, Vec::new())) };
    let options = ScanOptions::parse(&arguments[3..], ScanTarget::Members)?;
    let page = set.scan(context.transaction, cursor, options.count)?;
    let entries =
        options.filter(context.transaction, page.entries, |entry| &entry.member)?.into_iter();
    let mut entries = entries.map(ScoredMember::from_map_entry).collect::<Result<Vec<_>, _>>()?;
    // Redis returns a small set in one page and in order.
    sort_entries(&mut entries);
    let items = entries.into_iter().flat_map(|entry| {
        [RespValue::Bulk(entry.member), RespValue::bulk(format_double(entry.score))]
    });
    Ok(scan_reply(page.next_cursor, items.collect()))
}

/// What the two ends of an interval refer to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RangeBy {
    Rank,
    Score,
    Member,
}

/// A part of a sorted set, as a command specifies it: a lower and an upper bound.
enum Interval<'a> {
    /// Inclusive ranks. Negative ones count from the end.
    Ranks(i64, i64),
    Members(Bound<&'a [u8]>, Bound<&'a [u8]>),
    Scores(Bound<f64>, Bound<f64>),
    Empty,
}

impl<'a> Interval<'a> {
    fn parse(by: RangeBy, min: &'a [u8], max: &'a [u8]) -> CommandResult<Interval<'a>> {
        Ok(match by {
            RangeBy::Rank => Interval::Ranks(parse_integer(min)?, parse_integer(max)?),
            RangeBy::Score => Interval::Scores(score_bound(min)?, score_bound(max)?),
            RangeBy::Member => {
                let members = Interval::Members(member_bound(min)?, member_bound(max)?);
                let is_empty = min == b"+" || max == b"-";
                if is_empty { Interval::Empty } else { members }
            }
        })
    }

    /// Returns the ranks of the members in the interval.
    fn resolve(
        self,
        transaction: &ShardTransaction<'_>,
        set: &SortedSet,
    ) -> Result<Range<u64>, CollectionError> {
        match self {
            Interval::Ranks(start, stop) => Ok(resolve_range(start, stop, set.len())),
            Interval::Members(lower, upper) => set.ranks_by_member(transaction, lower, upper),
            Interval::Scores(lower, upper) => set.ranks_by_score(transaction, lower, upper),
            Interval::Empty => Ok(0..0),
        }
    }
}

fn score_bound(text: &[u8]) -> CommandResult<Bound<f64>> {
    let bound = match text {
        [b'(', score @ ..] => parse_lenient_double(score).map(Bound::Excluded),
        score => parse_lenient_double(score).map(Bound::Included),
    };
    bound.ok_or_else(|| CommandError::invalid("min or max is not a float"))
}

fn member_bound(text: &[u8]) -> CommandResult<Bound<&[u8]>> {
    match text {
        [b'(', member @ ..] => Ok(Bound::Excluded(member)),
        [b'[', member @ ..] => Ok(Bound::Included(member)),
        b"-" | b"+" => Ok(Bound::Unbounded),
        _ => Err(CommandError::invalid("min or max not valid string range item")),
    }
}

/// `ZCOUNT key min max` and `ZLEXCOUNT`
fn zcount(context: &Context<'_, '_>, arguments: &[Argument], by: RangeBy) -> CommandResult {
    let interval = Interval::parse(by, &arguments[2], &arguments[3])?;
    let Some(set) = load(context, &arguments[1])? else { return Ok(RespValue::Integer(0)) };
    let ranks = interval.resolve(context.transaction, &set)?;
    Ok(RespValue::count(ranks.end - ranks.start))
}

/// `ZREMRANGEBYRANK key start stop`, `ZREMRANGEBYSCORE` and `ZREMRANGEBYLEX`
fn zremrange(context: &mut Context<'_, '_>, arguments: &[Argument], by: RangeBy) -> CommandResult {
    let interval = Interval::parse(by, &arguments[2], &arguments[3])?;
    let key = to_key(&arguments[1]);
    let mut set = SortedSet::load_or_new(context.transaction, &key)?;
    let ranks = interval.resolve(context.transaction, &set)?;
    let removed = set.remove_ranks(context.transaction, ranks)?;
    if removed > 0 {
        set.store(context.transaction, &key)?;
    }
    Ok(RespValue::count(removed))
}

/// The arguments of `ZRANGE` and its variants.
struct RangeQuery<'a> {
    key: &'a Argument,
    interval: Interval<'a>,
    direction: Direction,
    /// The positions within the interval that `LIMIT` selects.
    positions: Range<u64>,
    has_scores: bool,
}

impl<'a> RangeQuery<'a> {
    /// Parses `key start stop [option ...]`. The older commands imply the kind of range and the
    /// direction, and do not accept options for them.
    fn parse(
        arguments: &'a [Argument],
        implied: Option<(RangeBy, Direction)>,
        allows_scores: bool,
    ) -> CommandResult<RangeQuery<'a>> {
        let (mut by, mut direction) = implied.unzip();
        let mut has_scores = false;
        let mut offset = 0;
        let mut count = -1;
        let mut options = &arguments[3..];
        while let [option, rest @ ..] = options {
            options = rest;
            match (to_upper(option).as_str(), rest) {
                ("WITHSCORES", _) if allows_scores => has_scores = true,
                ("LIMIT", [offset_text, count_text, rest @ ..]) => {
                    offset = parse_integer(offset_text)?;
                    count = parse_integer(count_text)?;
                    options = rest;
                }
                ("REV", _) if direction.is_none() => direction = Some(Reverse),
                ("BYSCORE", _) if by.is_none() => by = Some(RangeBy::Score),
                ("BYLEX", _) if by.is_none() => by = Some(RangeBy::Member),
                _ => return Err(CommandError::Syntax),
            }
        }
        let by = by.unwrap_or(RangeBy::Rank);
        let direction = direction.unwrap_or(Forward);
        if by == RangeBy::Rank && count != -1 {
            return Err(CommandError::invalid(
                "syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
            ));
        }
        if by == RangeBy::Member && has_scores {
            return Err(CommandError::invalid(
                "syntax error, WITHSCORES not supported in combination with BYLEX",
            ));
        }
        let interval = if direction == Reverse && by != RangeBy::Rank {
            Interval::parse(by, &arguments[2], &arguments[1])?
        } else {
            Interval::parse(by, &arguments[1], &arguments[2])?
        };
        // A negative offset selects nothing, and a negative count everything after the offset.
        let start = u64::try_from(offset).unwrap_or(u64::MAX);
        let positions = start..start.saturating_add(u64::try_from(count).unwrap_or(u64::MAX));
        Ok(RangeQuery { key: &arguments[0], interval, direction, positions, has_scores })
    }

    fn read(self, context: &Context<'_, '_>) -> CommandResult<Vec<ScoredMember>> {
        let Some(set) = load(context, self.key)? else { return Ok(Vec::new()) };
        let transaction = &*context.transaction;
        if let Interval::Ranks(start, stop) = self.interval {
            let ranks = resolve_range(start, stop, set.len());
            return Ok(set.select_ranks(transaction, self.direction, ranks)?);
        }
        let ranks = self.interval.resolve(transaction, &set)?;
        Ok(set.select(transaction, ranks, self.direction, self.positions)?)
    }
}

/// `ZRANGE key start stop [BYSCORE | BYLEX] [REV] [LIMIT offset count] [WITHSCORES]`, and the older
/// commands that it replaces.
fn zrange(
    context: &Context<'_, '_>,
    arguments: &[Argument],
    implied: Option<(RangeBy, Direction)>,
) -> CommandResult {
    let query = RangeQuery::parse(&arguments[1..], implied, true)?;
    let has_scores = query.has_scores;
    Ok(members_reply(query.read(context)?, has_scores))
}

/// `ZRANGESTORE destination key start stop [BYSCORE | BYLEX] [REV] [LIMIT offset count]`
fn zrangestore(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let entries = RangeQuery::parse(&arguments[2..], None, false)?.read(context)?;
    store_new_set(context.transaction, &arguments[1], &entries)
}

/// The members that a pop removed, and their key.
struct Popped {
    key: Bytes,
    entries: Vec<ScoredMember>,
}

/// Removes the first `count` members in `direction` from the first of `keys` that has a value.
fn pop_first(
    transaction: &mut ShardTransaction<'_>,
    keys: &[Key],
    direction: Direction,
    count: u64,
) -> CommandResult<Option<Popped>> {
    for key in keys {
        let Some(mut set) = SortedSet::load(transaction, key)? else { continue };
        let entries = set.select_ranks(transaction, direction, 0..count)?;
        if count >= set.len() {
            transaction.delete(key)?;
        } else if count > 0 {
            let start = if direction == Forward { 0 } else { set.len() - count };
            set.remove_ranks(transaction, start..start + count)?;
            set.store(transaction, key)?;
        }
        return Ok(Some(Popped { key: key.to_bytes(), entries }));
    }
    Ok(None)
}

/// `ZPOPMIN key [count]` and `ZPOPMAX`
fn zpop(
    context: &mut Context<'_, '_>,
    arguments: &[Argument],
    direction: Direction,
) -> CommandResult {
    let count = parse_pop_count(arguments)?;
    let keys = [to_key(&arguments[1])];
    let popped = pop_first(context.transaction, &keys, direction, count.unwrap_or(1))?;
    let values = popped.into_iter().flat_map(|popped| popped.entries).flat_map(member_and_score);
    let reply = if count.is_some() { RespValue::Pairs } else { RespValue::Array };
    Ok(reply(values.collect()))
}

/// `BZPOPMIN key ... timeout` and `BZPOPMAX`
fn bzpop(
    context: &mut Context<'_, '_>,
    arguments: &[Argument],
    direction: Direction,
) -> CommandResult {
    let timeout_at = arguments.len() - 1;
    let timeout_ms = parse_timeout_ms(&arguments[timeout_at])?;
    let keys: Vec<Key> = arguments[1..timeout_at].iter().map(to_key).collect();
    let Some(popped) = pop_first(context.transaction, &keys, direction, 1)? else {
        return Ok(context.block(keys, timeout_ms));
    };
    let mut reply = vec![RespValue::Bulk(popped.key)];
    reply.extend(popped.entries.into_iter().flat_map(member_and_score));
    Ok(RespValue::Array(reply))
}

/// `ZMPOP numkeys key ... MIN | MAX [COUNT count]`, and `BZMPOP`, which starts with a timeout.
fn zmpop(context: &mut Context<'_, '_>, arguments: &[Argument], blocks: bool) -> CommandResult {
    let request = MultiPop::parse(arguments, ["MIN", "MAX"], blocks)?;
    let direction = if request.is_first_end { Forward } else { Reverse };
    let popped = pop_first(context.transaction, &request.keys, direction, request.count)?;
    let Some(Popped { key, entries }) = popped else {
        return Ok(context.block(request.keys, request.timeout_ms));
    };
    // The pairs are nested in RESP2 as well.
    let pairs = entries.into_iter().map(|entry| RespValue::Array(member_and_score(entry).into()));
    Ok(RespValue::Array(vec![RespValue::Bulk(key), RespValue::Array(pairs.collect())]))
}

/// The value of an input key of a union, intersection or difference.
enum Operand {
    /// A plain set, whose members have the score 1. A missing key is an empty set.
    Plain(Set),
    Sorted(SortedSet),
}

type OperandEntries<'t> = Box<dyn Iterator<Item = Result<ScoredMember, CollectionError>> + 't>;

impl Operand {
    fn load(transaction: &ShardTransaction<'_>, key: &Key) -> Result<Operand, CollectionError> {
        let Some(value) = transaction.get(key)? else { return Ok(Operand::Plain(Set::default())) };
        match Set::from_value(&value) {
            Err(CollectionError::WrongType) => {
                SortedSet::from_header(CollectionHeader::from_value(&value)?).map(Operand::Sorted)
            }
            set => set.map(Operand::Plain),
        }
    }

    fn len(&self) -> u64 {
        match self {
            Operand::Plain(set) => set.len(),
            Operand::Sorted(set) => set.len(),
        }
    }

    fn score(
        &self,
        transaction: &ShardTransaction<'_>,
        member: &[u8],
    ) -> Result<Option<f64>, CollectionError> {
        match self {
            Operand::Plain(set) => Ok(set.contains(transaction, member)?.then_some(1.0)),
            Operand::Sorted(set) => set.score(transaction, member),
        }
    }

    fn entries<'t>(&'t self, transaction: &'t ShardTransaction<'_>) -> OperandEntries<'t> {
        match self {
            Operand::Plain(set) => Box::new(
                set.iter(transaction)
                    .map(|member| Ok(ScoredMember { member: member?, score: 1.0 })),
            ),
            Operand::Sorted(set) => Box::new(set.iter(transaction, 0..set.len(), Forward)),
        }
    }
}

/// An operand, and the factor for its scores.
struct Input {
    operand: Operand,
    weight: f64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operator {
    Union,
    Intersection,
    Difference,
}

/// What a command does with the combined set. This determines which options it accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Output {
    Reply,
    Store,
    Count,
}

/// How the scores of a member in several inputs are merged.
type Aggregate = fn(f64, f64) -> f64;

/// Replaces NaN, which results from `inf * 0` and `inf - inf`, and negative zero with zero.
fn normalize(score: f64) -> f64 {
    if score.is_nan() || score == 0.0 { 0.0 } else { score }
}

/// The arguments of a union, intersection or difference, with the inputs loaded.
struct Combination {
    operator: Operator,
    /// At least one input.
    inputs: Vec<Input>,
    aggregate: Aggregate,
    has_scores: bool,
    /// The number of members at which `ZINTERCARD` stops counting.
    max_count: u64,
}

impl Combination {
    /// Parses `command [destination] numkeys key ... [option ...]`.
    fn load(
        transaction: &ShardTransaction<'_>,
        arguments: &[Argument],
        operator: Operator,
        output: Output,
    ) -> CommandResult<Combination> {
        let count_at = if output == Output::Store { 2 } else { 1 };
        let key_count = usize::try_from(parse_integer(&arguments[count_at])?).unwrap_or(0);
        if key_count == 0 {
            let name = to_upper(&arguments[0]).to_ascii_lowercase();
            let message = format!("at least 1 input key is needed for '{name}' command");
            return Err(CommandError::invalid(message));
        }
        let (keys, options) =
            arguments[count_at + 1..].split_at_checked(key_count).ok_or(CommandError::Syntax)?;
        let mut inputs = Vec::with_capacity(keys.len());
        for key in keys {
            let operand = Operand::load(transaction, &to_key(key))?;
            inputs.push(Input { operand, weight: 1.0 });
        }
        let mut combination = Combination {
            operator,
            inputs,
            aggregate: f64::add,
            has_scores: false,
            max_count: u64::MAX,
        };
        combination.parse_options(options, output)?;
        if operator != Operator::Difference {
            // An intersection then iterates over the smallest input. A union also adds scores in this
            // order in Redis, and the order affects the rounding.
            combination.inputs.sort_by_key(|input| input.operand.len());
        }
        Ok(combination)
    }

    fn parse_options(&mut self, mut options: &[Argument], output: Output) -> CommandResult<()> {
        let merges_scores = self.operator != Operator::Difference && output != Output::Count;
        while let [option, rest @ ..] = options {
            options = match (to_upper(option).as_str(), rest) {
                ("WEIGHTS", _) if merges_scores && rest.len() >= self.inputs.len() => {
                    for (input, weight) in self.inputs.iter_mut().zip(rest) {
                        input.weight = parse_double(weight)
                            .map_err(|_| CommandError::invalid("weight value is not a float"))?;
                    }
                    &rest[self.inputs.len()..]
                }
                ("AGGREGATE", [name, rest @ ..]) if merges_scores => {
                    self.aggregate = match to_upper(name).as_str() {
                        "SUM" => f64::add,
                        "MIN" => f64::min,
                        "MAX" => f64::max,
                        _ => return Err(CommandError::Syntax),
                    };
                    rest
                }
                ("WITHSCORES", _) if output == Output::Reply => {
                    self.has_scores = true;
                    rest
                }
                ("LIMIT", [limit, rest @ ..]) if output == Output::Count => {
                    let limit = parse_at_least(limit, 0, "LIMIT can't be negative")?;
                    self.max_count = if limit == 0 { u64::MAX } else { limit };
                    rest
                }
                _ => return Err(CommandError::Syntax),
            };
        }
        Ok(())
    }

    /// Returns the score that a member of the first input has in an intersection or difference, or
    /// `None` if the other inputs exclude it.
    fn filter(
        &self,
        transaction: &ShardTransaction<'_>,
        entry: &ScoredMember,
    ) -> Result<Option<f64>, CollectionError> {
        let mut total = normalize(entry.score * self.inputs[0].weight);
        for input in &self.inputs[1..] {
            match (self.operator, input.operand.score(transaction, &entry.member)?) {
                (Operator::Difference, None) => {}
                (Operator::Difference, Some(_)) | (_, None) => return Ok(None),
                (_, Some(score)) => {
                    total = normalize((self.aggregate)(total, score * input.weight))
                }
            }
        }
        Ok(Some(total))
    }

    /// Returns the members of the combined set in order.
    fn evaluate(
        &self,
        transaction: &ShardTransaction<'_>,
    ) -> Result<Vec<ScoredMember>, CollectionError> {
        let mut budget = ReadBudget::new(transaction);
        let mut entries = Vec::new();
        if self.operator == Operator::Union {
            let mut totals = BTreeMap::new();
            for input in &self.inputs {
                for entry in input.operand.entries(transaction) {
                    let entry = entry?;
                    let score = normalize(entry.score * input.weight);
                    match totals.entry(entry.member) {
                        Entry::Vacant(total) => {
                            budget.charge(total.key().len())?;
                            total.insert(score);
                        }
                        Entry::Occupied(mut total) => {
                            total.insert(normalize((self.aggregate)(*total.get(), score)));
                        }
                    }
                }
            }
            entries
                .extend(totals.into_iter().map(|(member, score)| ScoredMember { member, score }));
        } else {
            for entry in self.inputs[0].operand.entries(transaction) {
                let entry = entry?;
                if let Some(score) = self.filter(transaction, &entry)? {
                    budget.charge(entry.member.len())?;
                    entries.push(ScoredMember { score, ..entry });
                }
            }
        }
        sort_entries(&mut entries);
        Ok(entries)
    }
}

/// `ZUNION numkeys key ... [WEIGHTS weight ...] [AGGREGATE SUM | MIN | MAX] [WITHSCORES]`, `ZINTER`
/// and `ZDIFF`
fn combine(context: &Context<'_, '_>, arguments: &[Argument], operator: Operator) -> CommandResult {
    let combination = Combination::load(context.transaction, arguments, operator, Output::Reply)?;
    Ok(members_reply(combination.evaluate(context.transaction)?, combination.has_scores))
}

/// `ZUNIONSTORE destination numkeys key ... [WEIGHTS weight ...] [AGGREGATE SUM | MIN | MAX]`,
/// `ZINTERSTORE` and `ZDIFFSTORE`
fn combine_and_store(
    context: &mut Context<'_, '_>,
    arguments: &[Argument],
    operator: Operator,
) -> CommandResult {
    let combination = Combination::load(context.transaction, arguments, operator, Output::Store)?;
    let entries = combination.evaluate(context.transaction)?;
    store_new_set(context.transaction, &arguments[1], &entries)
}

/// `ZINTERCARD numkeys key ... [LIMIT limit]`
fn zintercard(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let transaction = &*context.transaction;
    let combination =
        Combination::load(transaction, arguments, Operator::Intersection, Output::Count)?;
    let mut count: u64 = 0;
    for entry in combination.inputs[0].operand.entries(transaction) {
        count += u64::from(combination.filter(transaction, &entry?)?.is_some());
        if count == combination.max_count {
            break;
        }
    }
    Ok(RespValue::count(count))
}

#[cfg(test)]
mod tests {
    use crate::batch::Unit;
    use crate::testing::{TestDatabase, parse_command};

    use super::*;

    fn database() -> TestDatabase {
        let mut database = TestDatabase::default();
        database.check("ZADD z 1 a 2 b 2 c 3.5 d", "4");
        database.check("SET text v", "OK");
        database
    }

    #[test]
    fn add_honors_its_conditions() {
        let mut database = database();
        database.check("ZADD z NX 9 a 5 e", "1");
        database.check("ZADD z XX CH 0 a 6 f", "1");
        database.check("ZADD z GT CH 1 b 4 c", "1");
        database.check("ZADD z LT INCR 1 b", "nil");
        database.check("ZINCRBY z -0.5 b", "1.5");
        database.check("ZRANGE z 0 -1 WITHSCORES", "[a, 0, b, 1.5, d, 3.5, c, 4, e, 5]");
        database.check("ZADD absent XX 1 a", "0");
        database.check("EXISTS absent", "0");
        database.check("ZADD z inf a", "0");
        database.check("ZINCRBY z -inf a", "!ERR resulting score is not a number");
        database.check("ZADD z NX GT 1 a", "!ERR GT, LT, and/or NX");
        database.check("ZADD text x a", "!ERR value is not a valid float");
        database.check("ZADD text 1 a", "!WRONGTYPE");
    }

    #[test]
    fn ranges_select_by_rank_score_and_member() {
        let mut database = database();
        database.check("ZRANGE z -3 -2", "[b, c]");
        database.check("ZREVRANGE z 0 1 WITHSCORES", "[d, 3.5, c, 2]");
        database.check("ZRANGE z +inf (1 BYSCORE REV LIMIT 1 -1", "[c, b]");
        database.check("ZRANGEBYSCORE z -inf +inf LIMIT -1 1", "[]");
        database.check("ZRANGE z 0 -1 LIMIT 0 1", "!ERR syntax error, LIMIT");
        database.check("ZCOUNT z (1 3.5", "3");
        database.check("ZREVRANK z b WITHSCORE", "[2, 2]");
        database.check("ZRANGESTORE text z 2 2 BYSCORE", "2");
        database.check("ZREVRANGEBYLEX text + (b", "[c]");
        database.check("ZLEXCOUNT text + -", "0");
        database.check("ZRANGEBYLEX z (a [c", "[b, c]");
        database.check("ZREMRANGEBYLEX z [f [g", "0");
        database.check("ZSCAN z 0 MATCH [a-c]", "[0, [a, 1, b, 2, c, 2]]");
    }

    #[test]
    fn range_removal_keeps_the_ttl_and_deletes_an_empty_set() {
        let mut database = database();
        database.check("EXPIRE z 100", "1");
        database.check("ZREMRANGEBYRANK z 0 -2", "3");
        database.check("TTL z", "100");
        database.check("ZREMRANGEBYSCORE z -inf +inf", "1");
        database.check("EXISTS z", "0");
    }

    #[test]
    fn pops_take_from_the_first_key_with_members() {
        let mut database = database();
        database.check("ZPOPMIN z 0", "[]");
        database.check("ZPOPMAX z", "[d, 3.5]");
        database.check("BZPOPMIN absent z text 0", "[z, a, 1]");
        database.check("ZMPOP 2 absent z MAX COUNT 5", "[z, [[c, 2], [b, 2]]]");
        for line in ["BZPOPMAX z 1.5", "BZMPOP 1.5 1 z MIN"] {
            let blocked = database.execute(vec![Unit::Command(parse_command(line))]).blocked;
            let blocked = blocked.expect("the set is empty");
            assert_eq!(blocked.keys, [Key::from("z").into()]);
            assert_eq!(blocked.timeout_ms, Some(1500));
        }
    }

    #[test]
    fn combinations_weigh_scores_and_accept_plain_sets() {
        let mut database = database();
        database.check("SADD s a d e", "3");
        database.check("ZUNION 2 z s WEIGHTS 2 -1 WITHSCORES", "[e, -1, a, 1, b, 4, c, 4, d, 6]");
        database.check("ZINTER 2 z s AGGREGATE MAX WITHSCORES", "[a, 1, d, 3.5]");
        database.check("ZINTERCARD 2 z s LIMIT 1", "1");
        database.check("ZDIFFSTORE z 3 z s absent", "2");
        database.check("ZUNION 2 z z WEIGHTS inf -inf WITHSCORES", "[b, 0, c, 0]");
        database.check("ZUNION 2 z text NOPE", "!WRONGTYPE");
        database.check("ZDIFF 0 z", "!ERR at least 1 input key is needed for 'zdiff'");
    }

    #[test]
    fn commands_on_a_large_set_read_few_rows() {
        let mut database = TestDatabase::default();
        let pairs: String = (0..3000).map(|number| format!(" {number} m{number}")).collect();
        database.check(&format!("ZADD z{pairs}"), "3000");
        for line in [
            "ZADD z 1500.5 new",
            "ZINCRBY z 1 m700",
            "ZREM z m1000",
            "ZPOPMIN z",
            "ZPOPMAX z 2",
            "ZRANGEBYSCORE z 2000 +inf LIMIT 0 1",
            "ZRANGE z -2 -1",
            "ZREVRANK z m2995",
            "ZREVRANK z m1500",
            "ZRANGE z 1400 1410",
            "ZRANGEBYSCORE z -inf +inf LIMIT 1500 1",
            "ZCOUNT z 5 +inf",
            "ZCOUNT z 700 2200",
            "ZREMRANGEBYRANK z 0 -2996",
        ] {
            database.shard.rows_read.set(0);
            assert_eq!(database.run(line).error_text(), None);
            let rows = database.shard.rows_read.get();
            assert!(rows < 70, "{line} read {rows} rows");
        }
    }
}
