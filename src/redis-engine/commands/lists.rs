//! The list commands.

use bytes::Bytes;
use coterie_core::cluster::access::Permission;
use coterie_core::collection::list::End::{self, Back, Front};
use coterie_core::collection::list::List;
use coterie_core::collection::reader::ReadBudget;
use coterie_core::listing::Direction;
use coterie_core::types::Key;

use crate::arguments::{parse_integer, parse_timeout_ms, to_key, to_upper};
use crate::command::Effect::Write;
use crate::command::{Argument, Command, CommandError, CommandResult, Context, KeySpec};
use crate::counts::{MultiPop, parse_at_least, parse_pop_count};
use crate::ranges::{resolve_index, resolve_range};
use crate::reply::{OK, RespValue};

const LMPOP_KEYS: KeySpec = KeySpec::Counted { count_at: 1, has_destination: false };
const BLMPOP_KEYS: KeySpec = KeySpec::Counted { count_at: 2, has_destination: false };

pub(crate) const COMMANDS: &[Command] = &[
    Command::new("blmove", 6, Write, KeySpec::FIRST_TWO, blmove).blocking(),
    Command::new("blmpop", -5, Write, BLMPOP_KEYS, |c, a| lmpop(c, a, true)).blocking(),
    Command::new("blpop", -3, Write, KeySpec::ALL_BUT_LAST, |c, a| bpop(c, a, Front)).blocking(),
    Command::new("brpop", -3, Write, KeySpec::ALL_BUT_LAST, |c, a| bpop(c, a, Back)).blocking(),
    Command::new("brpoplpush", 4, Write, KeySpec::FIRST_TWO, |c, a| {
        blocking_move(c, a, Back, Front)
    })
    .blocking(),
    Command::read("lindex", 3, lindex),
    Command::write("linsert", 5, linsert),
    Command::read("llen", 2, llen),
    Command::new("lmove", 5, Write, KeySpec::FIRST_TWO, lmove),
    Command::new("lmpop", -4, Write, LMPOP_KEYS, |c, a| lmpop(c, a, false)),
    Command::write("lpop", -2, |c, a| pop(c, a, Front)),
    Command::read("lpos", -3, lpos),
    Command::write("lpush", -3, |c, a| push(c, a, Front)).only_adding_elements(),
    Command::write("lpushx", -3, |c, a| pushx(c, a, Front)).only_adding_elements(),
    Command::read("lrange", 4, lrange),
    Command::write("lrem", 4, lrem),
    Command::write("lset", 4, lset),
    Command::write("ltrim", 4, ltrim),
    Command::write("rpop", -2, |c, a| pop(c, a, Back)),
    Command::new("rpoplpush", 3, Write, KeySpec::FIRST_TWO, |c, a| move_item(c, a, Back, Front)),
    Command::write("rpush", -3, |c, a| push(c, a, Back)).only_adding_elements(),
    Command::write("rpushx", -3, |c, a| pushx(c, a, Back)).only_adding_elements(),
];

fn parse_end(argument: &[u8]) -> CommandResult<End> {
    match to_upper(argument).as_str() {
        "LEFT" => Ok(Front),
        "RIGHT" => Ok(Back),
        _ => Err(CommandError::Syntax),
    }
}

fn llen(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let list = List::load(context.transaction, &to_key(&arguments[1]))?;
    Ok(RespValue::count(list.map_or(0, |list| list.len())))
}

fn lindex(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let Some(list) = List::load(context.transaction, &to_key(&arguments[1]))? else {
        return Ok(RespValue::Null);
    };
    let index = resolve_index(parse_integer(&arguments[2])?, list.len());
    let item = index.map(|index| list.get(context.transaction, index)).transpose()?;
    Ok(RespValue::bulk_or_null(item))
}

fn lrange(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let start = parse_integer(&arguments[2])?;
    let stop = parse_integer(&arguments[3])?;
    let Some(list) = List::load(context.transaction, &to_key(&arguments[1]))? else {
        return Ok(RespValue::Array(Vec::new()));
    };
    let indexes = resolve_range(start, stop, list.len());
    Ok(RespValue::bulks(list.items(context.transaction, indexes, Direction::Forward)?))
}

/// A search for the items that equal `item`.
struct Search<'a> {
    item: &'a [u8],
    direction: Direction,
    /// The number of matches to ignore before the first result.
    skipped_matches: u64,
    /// The maximum number of results, or 0 for no limit.
    max_matches: u64,
    /// The maximum number of items to compare, or 0 for no limit.
    max_compared: u64,
}

impl<'a> Search<'a> {
    /// Creates a search for the first match from the front.
    fn first(item: &'a [u8]) -> Search<'a> {
        let direction = Direction::Forward;
        Search { item, direction, skipped_matches: 0, max_matches: 1, max_compared: 0 }
    }

    /// Returns the indexes of the matches, in the order in which they were found.
    fn run(mut self, context: &Context<'_, '_>, list: &List) -> CommandResult<Vec<u64>> {
        let len = list.len();
        let compared = if self.max_compared == 0 { len } else { self.max_compared.min(len) };
        let indexes = match self.direction {
            Direction::Forward => 0..compared,
            Direction::Reverse => len - compared..len,
        };
        let items = list.iter(context.transaction, indexes.clone(), self.direction);
        let mut matches = Vec::new();
        for (index, item) in self.direction.iterate(indexes).zip(items) {
            if item? != self.item {
                continue;
            }
            if self.skipped_matches > 0 {
                self.skipped_matches -= 1;
                continue;
            }
            // The capacity of the vector is up to twice its length.
            context.transaction.reserve_memory(2 * size_of::<u64>())?;
            matches.push(index);
            if matches.len() as u64 == self.max_matches {
                break;
            }
        }
        Ok(matches)
    }
}

/// Returns the direction of a search whose count or rank is `number`.
fn direction_of(number: i64) -> Direction {
    if number < 0 { Direction::Reverse } else { Direction::Forward }
}

fn lpos(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let mut search = Search::first(&arguments[2]);
    let mut has_count = false;
    for option in arguments[3..].chunks(2) {
        let [name, value] = option else { return Err(CommandError::Syntax) };
        match to_upper(name).as_str() {
            "RANK" => {
                let rank = parse_integer(value)?;
                search.direction = direction_of(rank);
                search.skipped_matches = rank.unsigned_abs().checked_sub(1).ok_or_else(|| {
                    CommandError::invalid(
                        "RANK can't be zero: use 1 to start from the first match, 2 from the \
                         second ... or use negative to start from the end of the list",
                    )
                })?;
            }
            "COUNT" => {
                search.max_matches = parse_at_least(value, 0, "COUNT can't be negative")?;
                has_count = true;
            }
            "MAXLEN" => search.max_compared = parse_at_least(value, 0, "MAXLEN can't be negative")?,
            _ => return Err(CommandError::Syntax),
        }
    }
    let list = List::load(context.transaction, &to_key(&arguments[1]))?;
    let matches = list.map(|list| search.run(context, &list)).transpose()?.unwrap_or_default();
    let mut budget = ReadBudget::new(context.transaction);
    matches.iter().try_for_each(|_| budget.charge(0))?;
    let mut matches = matches.into_iter().map(RespValue::count);
    Ok(match has_count {
        true => RespValue::Array(matches.collect()),
        false => matches.next().unwrap_or(RespValue::Null),
    })
}

fn lset(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let key = to_key(&arguments[1]);
    let list = List::load_for_write(context.transaction, &key)?;
    let mut list = list.ok_or_else(|| CommandError::invalid("no such key"))?;
    let index = resolve_index(parse_integer(&arguments[2])?, list.len());
    let index = index.ok_or_else(|| CommandError::invalid("index out of range"))?;
    list.set(context.transaction, index, &arguments[3])?;
    list.store(context.transaction, &key)?;
    Ok(OK)
}

fn linsert(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let offset = match to_upper(&arguments[2]).as_str() {
        "BEFORE" => 0,
        "AFTER" => 1,
        _ => return Err(CommandError::Syntax),
    };
    let key = to_key(&arguments[1]);
    let Some(mut list) = List::load_for_write(context.transaction, &key)? else {
        return Ok(RespValue::Integer(0));
    };
    let Some(pivot) = Search::first(&arguments[3]).run(context, &list)?.pop() else {
        return Ok(RespValue::Integer(-1));
    };
    list.insert(context.transaction, pivot + offset, &arguments[4])?;
    list.store(context.transaction, &key)?;
    Ok(RespValue::count(list.len()))
}

fn lrem(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let count = parse_integer(&arguments[2])?;
    let key = to_key(&arguments[1]);
    let Some(mut list) = List::load_for_write(context.transaction, &key)? else {
        return Ok(RespValue::Integer(0));
    };
    let search = Search {
        direction: direction_of(count),
        max_matches: count.unsigned_abs(),
        ..Search::first(&arguments[3])
    };
    let mut matches = search.run(context, &list)?;
    if !matches.is_empty() {
        matches.sort_unstable();
        list.remove(context.transaction, &matches)?;
        list.store(context.transaction, &key)?;
    }
    Ok(RespValue::count(matches.len()))
}

fn ltrim(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let start = parse_integer(&arguments[2])?;
    let stop = parse_integer(&arguments[3])?;
    let key = to_key(&arguments[1]);
    if let Some(mut list) = List::load_for_write(context.transaction, &key)? {
        list.trim(context.transaction, resolve_range(start, stop, list.len()))?;
        list.store(context.transaction, &key)?;
    }
    Ok(OK)
}

/// Adds the items in `COMMAND key item...` to the list, which is created if necessary.
fn push(context: &mut Context<'_, '_>, arguments: &[Argument], end: End) -> CommandResult {
    let key = to_key(&arguments[1]);
    let mut list = List::load_or_new(context.transaction, &key)?;
    for item in &arguments[2..] {
        list.push(context.transaction, end, item)?;
    }
    list.store(context.transaction, &key)?;
    Ok(RespValue::count(list.len()))
}

fn pushx(context: &mut Context<'_, '_>, arguments: &[Argument], end: End) -> CommandResult {
    let exists = List::load_for_write(context.transaction, &to_key(&arguments[1]))?.is_some();
    if exists { push(context, arguments, end) } else { Ok(RespValue::Integer(0)) }
}

/// The items that were popped from one list.
struct Popped {
    key: Key,
    items: Vec<Bytes>,
}

/// Pops up to `count` items from the first of `keys` that holds a list.
fn pop_first(
    context: &mut Context<'_, '_>,
    keys: &[Key],
    end: End,
    count: u64,
) -> CommandResult<Option<Popped>> {
    // All keys are checked first, so that an error does not depend on which lists are empty.
    for key in keys {
        context.transaction.check_access(Permission::Read, key)?;
        context.transaction.check_access(Permission::Write, key)?;
    }
    for key in keys {
        if let Some(mut list) = List::load(context.transaction, key)? {
            let items = list.pop(context.transaction, end, count)?;
            if !items.is_empty() {
                list.store(context.transaction, key)?;
            }
            return Ok(Some(Popped { key: key.clone(), items }));
        }
    }
    Ok(None)
}

/// Executes `COMMAND key [count]`.
fn pop(context: &mut Context<'_, '_>, arguments: &[Argument], end: End) -> CommandResult {
    if arguments.len() > 3 {
        return Err(CommandError::WrongArity(if matches!(end, Front) { "lpop" } else { "rpop" }));
    }
    let count = parse_pop_count(arguments)?;
    let popped = pop_first(context, &[to_key(&arguments[1])], end, count.unwrap_or(1))?;
    Ok(match count {
        Some(_) => popped.map_or(RespValue::NullArray, |popped| RespValue::bulks(popped.items)),
        None => RespValue::bulk_or_null(popped.and_then(|mut popped| popped.items.pop())),
    })
}

/// Executes `COMMAND key... timeout`.
fn bpop(context: &mut Context<'_, '_>, arguments: &[Argument], end: End) -> CommandResult {
    let timeout_at = arguments.len() - 1;
    let timeout_ms = parse_timeout_ms(&arguments[timeout_at])?;
    let keys: Vec<Key> = arguments[1..timeout_at].iter().map(to_key).collect();
    let Some(Popped { key, mut items }) = pop_first(context, &keys, end, 1)? else {
        return Ok(context.block(keys, timeout_ms));
    };
    items.insert(0, Bytes::copy_from_slice(key.as_bytes()));
    Ok(RespValue::bulks(items))
}

/// Executes `LMPOP`, or `BLMPOP` if `blocks` is true.
fn lmpop(context: &mut Context<'_, '_>, arguments: &[Argument], blocks: bool) -> CommandResult {
    let request = MultiPop::parse(arguments, ["LEFT", "RIGHT"], blocks)?;
    let end = if request.is_first_end { Front } else { Back };
    let Some(Popped { key, items }) = pop_first(context, &request.keys, end, request.count)? else {
        return Ok(context.block(request.keys, request.timeout_ms));
    };
    Ok(RespValue::Array(vec![RespValue::Bulk(key.to_bytes()), RespValue::bulks(items)]))
}

fn lmove(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    move_item(context, arguments, parse_end(&arguments[3])?, parse_end(&arguments[4])?)
}

fn blmove(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    blocking_move(context, arguments, parse_end(&arguments[3])?, parse_end(&arguments[4])?)
}

/// Executes `COMMAND source destination ... timeout`.
fn blocking_move(
    context: &mut Context<'_, '_>,
    arguments: &[Argument],
    from: End,
    to: End,
) -> CommandResult {
    let timeout_ms = parse_timeout_ms(&arguments[arguments.len() - 1])?;
    let reply = move_item(context, arguments, from, to)?;
    if reply == RespValue::Null {
        context.block(vec![to_key(&arguments[1])], timeout_ms);
    }
    Ok(reply)
}

/// Executes `COMMAND source destination ...`, and returns the moved item or null.
fn move_item(
    context: &mut Context<'_, '_>,
    arguments: &[Argument],
    from: End,
    to: End,
) -> CommandResult {
    let source_key = to_key(&arguments[1]);
    let destination_key = to_key(&arguments[2]);
    context.transaction.check_access(Permission::Write, &source_key)?;
    context.transaction.check_access(Permission::Write, &destination_key)?;
    let Some(mut list) = List::load(context.transaction, &source_key)? else {
        return Ok(RespValue::Null);
    };
    let item = list.pop(context.transaction, from, 1)?.pop().unwrap_or_default();
    // A rotation stores the list only once, so that a list of one item keeps its TTL.
    if source_key != destination_key {
        list.store(context.transaction, &source_key)?;
        list = List::load_or_new(context.transaction, &destination_key)?;
    }
    list.push(context.transaction, to, &item)?;
    list.store(context.transaction, &destination_key)?;
    Ok(RespValue::Bulk(item))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::Unit;
    use crate::command::Blocked;
    use crate::testing::{TestDatabase, parse_command};

    #[test]
    fn pushes_and_pops_work_at_both_ends() {
        let mut database = TestDatabase::default();
        database.check("LPUSHX l a", "0");
        database.check("LPUSH l c b a", "3");
        database.check("RPUSHX l d e f g h", "8");
        database.check("LPOP l", "a");
        database.check("RPOP l 2", "[h, g]");
        database.check("LPOP l 0", "[]");
        database.check("BLPOP missing l 0", "[l, b]");
        database.check("BRPOP l 0", "[l, f]");
        database.check("LMPOP 2 missing l RIGHT", "[l, [e]]");
        database.check("BLMPOP 0 1 l LEFT COUNT 9", "[l, [c, d]]");
        database.check("EXISTS l", "0");
        database.check("LPOP l 0", "nil");
    }

    #[test]
    fn items_are_found_and_changed_in_the_middle() {
        let mut database = TestDatabase::default();
        database.check("RPUSH l a b a c a", "5");
        database.check("LPOS l a RANK 2", "2");
        database.check("LPOS l a RANK -1 COUNT 0", "[4, 2, 0]");
        database.check("LPOS l a RANK -1 COUNT 0 MAXLEN 3", "[4, 2]");
        database.check("LPOS l x", "nil");
        database.check("LINSERT l AFTER b x", "6");
        database.check("LINSERT l BEFORE y x", "-1");
        database.check("LREM l -2 a", "2");
        database.check("LSET l -1 z", "OK");
        database.check("LRANGE l -100 100", "[a, b, x, z]");
        database.check("LRANGE l 0 -5", "[]");
        database.check("LINDEX l -4", "a");
        database.check("LINDEX l 4", "nil");
        database.check("LTRIM l 1 -2", "OK");
        database.check("LRANGE l 0 -1", "[b, x]");
        database.check("LTRIM l 1 0", "OK");
        database.check("LLEN l", "0");
    }

    #[test]
    fn move_is_atomic_and_rotation_keeps_the_ttl() {
        let mut database = TestDatabase::default();
        database.check("RPUSH l a b", "2");
        database.check("SADD s a", "1");
        database.check("RPOPLPUSH l s", "!WRONGTYPE");
        database.check("BLMOVE l m LEFT RIGHT 0", "a");
        database.check("EXPIRE l 100", "1");
        database.check("LMOVE l l RIGHT LEFT", "b");
        database.check("TTL l", "100");
        database.check("BRPOPLPUSH l m 0", "b");
        database.check("LRANGE m 0 -1", "[b, a]");
        database.check("RPOPLPUSH l s", "nil");
    }

    #[test]
    fn invalid_commands_are_rejected() {
        let mut database = TestDatabase::default();
        database.check("LSET l x a", "!ERR no such key");
        database.check("RPUSH l a", "1");
        database.check("LSET l 1 a", "!ERR index out of range");
        database.check("LPOP l -1", "!ERR value is out of range, must be positive");
        database.check("LPOP l 1 1", "!ERR wrong number of arguments for 'lpop' command");
        database.check("LPOS l a RANK 0", "!ERR RANK can't be zero");
        database.check("LPOS l a COUNT", "!ERR syntax error");
        database.check("LMPOP 0 l LEFT", "!ERR numkeys should be greater than 0");
        database.check("LMPOP 2 l LEFT", "!ERR syntax error");
        database.check("LMPOP 1 l LEFT COUNT 0", "!ERR count should be greater than 0");
        database.check("LMPOP 1 l LEFT COUNT 1 COUNT 1", "!ERR syntax error");
        database.check("BLPOP l -1", "!ERR timeout is negative");
    }

    #[test]
    fn popping_needs_the_read_permission() {
        let mut database = TestDatabase::default();
        database.shard.denied.insert((Permission::Read, Key::new(b"k")));
        database.check("RPUSH k a b", "2");
        database.check("LTRIM k 0 0", "OK");
        database.check("LPOP k", "!NOPERM");
        database.check("RPUSH l a", "1");
        database.check("BLPOP l k 0", "!NOPERM");
        database.check("RPOPLPUSH l k", "a");
    }

    #[test]
    fn blocking_commands_wait_for_their_source_keys() {
        for line in ["BLPOP a 1.5", "BLMPOP 1.5 1 a LEFT", "BLMOVE a b LEFT LEFT 1.5"] {
            let reply = TestDatabase::default().execute(vec![Unit::Command(parse_command(line))]);
            let blocked = Blocked {
                keys: vec![Key::new(b"a").into()],
                timeout_ms: Some(1500),
                ..Blocked::default()
            };
            assert_eq!(reply.blocked, Some(blocked), "{line}");
            assert_eq!(reply.replies, [RespValue::NullArray], "{line}");
        }
    }

    #[test]
    fn cost_does_not_depend_on_size() {
        let mut database = TestDatabase::default();
        let elements: String = (0..5000).map(|number| format!(" {number}")).collect();
        database.run(&format!("RPUSH l{elements}"));
        database.run("LPOP l 2000");
        for line in [
            "LPUSH l a",
            "RPOP l",
            "LPOP l",
            "LINDEX l 1500",
            "LSET l 1500 a",
            "LRANGE l 1500 1509",
            "LREM l -1 4997",
            "LMOVE l l LEFT RIGHT",
            "LTRIM l 100 -100",
        ] {
            let rows = database.count_rows_read(line);
            assert!(rows <= 25, "{line} read {rows} rows");
        }
    }
}
