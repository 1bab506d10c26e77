//! The hash commands.

use bytes::Bytes;
use coterie_core::cluster::access::Permission;
use coterie_core::collection::header::CollectionType;
use coterie_core::collection::map::{Map, MapEntry};
use coterie_core::collection::reader::ReadBudget;

use crate::arguments::{add_decimals, parse_double, parse_integer, to_key};
use crate::command::{Argument, Command, CommandError, CommandResult, Context};
use crate::commands::sets::remove;
use crate::counts::RandomCount;
use crate::options::parse_pairs;
use crate::reply::{OK, RespValue};
use crate::route::{HashRead, KeyRead, KeyWrite};
use crate::scan::{ScanOptions, ScanTarget, parse_cursor, scan_reply};

pub(crate) const COMMANDS: &[Command] = &[
    Command::write("hdel", -3, hdel).quorum_write(KeyWrite::RemoveFields),
    Command::read("hexists", 3, hexists).quorum_read(KeyRead::Hash(HashRead::Exists)),
    Command::read("hget", 3, hget).quorum_read(KeyRead::Hash(HashRead::Value)),
    Command::read("hgetall", 2, hgetall).quorum_read(KeyRead::Hash(HashRead::Entries)),
    Command::write("hincrby", 4, hincrby).quorum_write(KeyWrite::IncrementField),
    Command::write("hincrbyfloat", 4, hincrbyfloat),
    Command::read("hkeys", 2, hkeys).quorum_read(KeyRead::Hash(HashRead::Names)),
    Command::read("hlen", 2, hlen).quorum_read(KeyRead::Hash(HashRead::Count)),
    Command::read("hmget", -3, hmget).quorum_read(KeyRead::Hash(HashRead::SelectedValues)),
    Command::write("hmset", -4, hmset).quorum_write(KeyWrite::SetFieldsUncounted),
    Command::read("hrandfield", -2, hrandfield),
    Command::read("hscan", -3, hscan).quorum_read(KeyRead::Hash(HashRead::Scan)),
    Command::write("hset", -4, hset).quorum_write(KeyWrite::SetFields),
    Command::write("hsetnx", 4, hsetnx),
    Command::read("hstrlen", 3, hstrlen).quorum_read(KeyRead::Hash(HashRead::ValueLength)),
    Command::read("hvals", 2, hvals).quorum_read(KeyRead::Hash(HashRead::Values)),
];

fn load(context: &Context<'_, '_>, key: &Argument) -> CommandResult<Option<Map>> {
    Ok(Map::load(context.transaction, &to_key(key), CollectionType::Hash)?)
}

/// Returns the value of the field in `COMMAND key field`.
fn read_field(context: &Context<'_, '_>, arguments: &[Argument]) -> CommandResult<Option<Bytes>> {
    let Some(hash) = load(context, &arguments[1])? else { return Ok(None) };
    Ok(hash.get(context.transaction, &arguments[2])?)
}

/// Returns the fields of `entries`, each followed by its value if `has_values` is true.
fn flatten(entries: Vec<MapEntry>, has_values: bool) -> Vec<RespValue> {
    let parts = entries.into_iter().map(|entry| [entry.member, entry.value]);
    let parts = parts.flat_map(|parts| parts.into_iter().take(1 + usize::from(has_values)));
    parts.map(RespValue::Bulk).collect()
}

fn hget(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    read_field(context, arguments).map(RespValue::bulk_or_null)
}

fn hexists(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    Ok(RespValue::count(read_field(context, arguments)?.is_some()))
}

fn hstrlen(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    Ok(RespValue::count(read_field(context, arguments)?.map_or(0, |value| value.len())))
}

fn hlen(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    Ok(RespValue::count(load(context, &arguments[1])?.map_or(0, |hash| hash.len())))
}

fn hmget(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let hash = load(context, &arguments[1])?;
    let values = arguments[2..].iter().map(|field| match &hash {
        Some(hash) => hash.get(context.transaction, field).map(RespValue::bulk_or_null),
        None => Ok(RespValue::Null),
    });
    let budget = ReadBudget::new(context.transaction);
    Ok(RespValue::Array(budget.collect(values, RespValue::size_bytes)?))
}

fn hgetall(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let entries = load(context, &arguments[1])?.map(|hash| hash.entries(context.transaction));
    Ok(RespValue::Map(flatten(entries.transpose()?.unwrap_or_default(), true)))
}

fn hkeys(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    read_all(context, &arguments[1], |entry| entry.member.clone())
}

fn hvals(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    read_all(context, &arguments[1], |entry| entry.value.clone())
}

/// Returns one part of every entry, in insertion order. The other part does not count against the
/// size limit of the reply.
fn read_all(
    context: &Context<'_, '_>,
    key: &Argument,
    select: fn(&MapEntry) -> Bytes,
) -> CommandResult {
    let Some(hash) = load(context, key)? else { return Ok(RespValue::Array(Vec::new())) };
    let entries = hash.iter(context.transaction);
    let parts = entries.map(|entry| entry.map(|entry| (entry.sequence, select(&entry))));
    let mut parts = ReadBudget::new(context.transaction).collect(parts, |(_, part)| part.len())?;
    parts.sort_unstable_by_key(|(sequence, _)| *sequence);
    Ok(RespValue::bulks(parts.into_iter().map(|(_, part)| part)))
}

fn hset(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    set_fields(context, arguments, "hset").map(RespValue::count)
}

fn hmset(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    set_fields(context, arguments, "hmset").map(|_| OK)
}

/// Executes `name key field value...`, and returns the number of new fields.
fn set_fields(
    context: &mut Context<'_, '_>,
    arguments: &[Argument],
    name: &'static str,
) -> CommandResult<u64> {
    let pairs = parse_pairs(&arguments[2..], name)?;
    let key = to_key(&arguments[1]);
    let mut hash = Map::load_or_new(context.transaction, &key, CollectionType::Hash)?;
    let previous_len = hash.len();
    for [field, value] in pairs {
        hash.insert(context.transaction, field, value)?;
    }
    hash.store(context.transaction, &key)?;
    Ok(hash.len() - previous_len)
}

fn hsetnx(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let key = to_key(&arguments[1]);
    let mut hash = Map::load_or_new(context.transaction, &key, CollectionType::Hash)?;
    let is_new = hash.get(context.transaction, &arguments[2])?.is_none();
    if is_new {
        hash.insert(context.transaction, &arguments[2], &arguments[3])?;
        hash.store(context.transaction, &key)?;
    }
    Ok(RespValue::count(is_new))
}

fn hdel(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let key = to_key(&arguments[1]);
    remove(context.transaction, &key, CollectionType::Hash, &arguments[2..]).map(RespValue::count)
}

fn hincrby(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let increment = parse_integer(&arguments[3])?;
    let sum = update_number(context, arguments, |current| {
        let current = parse_integer(current).map_err(|_| {
            CommandError::invalid("hash value is not an integer").into_wrong_value()
        })?;
        let sum = current.checked_add(increment);
        sum.ok_or_else(|| CommandError::invalid("increment or decrement would overflow"))
    });
    sum.map(RespValue::Integer)
}

fn hincrbyfloat(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    if !parse_double(&arguments[3])?.is_finite() {
        return Err(CommandError::invalid("value is NaN or Infinity"));
    }
    let sum = update_number(context, arguments, |current| {
        parse_double(current)
            .map_err(|_| CommandError::invalid("hash value is not a float").into_wrong_value())?;
        add_decimals(current, &arguments[3])
    });
    sum.map(RespValue::bulk)
}

/// Replaces the field in `COMMAND key field ...` with the result of `update`, and returns the
/// result. A missing field counts as 0.
fn update_number<T: ToString>(
    context: &mut Context<'_, '_>,
    arguments: &[Argument],
    update: impl FnOnce(&[u8]) -> CommandResult<T>,
) -> CommandResult<T> {
    let key = to_key(&arguments[1]);
    context.transaction.check_access(Permission::Read, &key)?;
    let mut hash = Map::load_or_new(context.transaction, &key, CollectionType::Hash)?;
    let current = hash.get(context.transaction, &arguments[2])?;
    let number = update(current.as_deref().unwrap_or(b"0"))?;
    hash.insert(context.transaction, &arguments[2], number.to_string().as_bytes())?;
    hash.store(context.transaction, &key)?;
    Ok(number)
}

fn hrandfield(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    if arguments.len() == 2 {
        let Some(hash) = load(context, &arguments[1])? else { return Ok(RespValue::Null) };
        let entry = hash.sample(context.transaction, 1)?.pop();
        return Ok(RespValue::bulk_or_null(entry.map(|entry| entry.member)));
    }
    let request = RandomCount::parse(&arguments[2..], Some("WITHVALUES"))?;
    let Some(hash) = load(context, &arguments[1])? else { return Ok(RespValue::Array(Vec::new())) };
    let items = flatten(request.sample(context.transaction, &hash)?, request.has_values);
    Ok(if request.has_values { RespValue::Pairs(items) } else { RespValue::Array(items) })
}

fn hscan(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let cursor = parse_cursor(&arguments[2])?;
    let Some(hash) = load(context, &arguments[1])? else { return Ok(scan_reply(0, Vec::new())) };
    let options = ScanOptions::parse(&arguments[3..], ScanTarget::Hash)?;
    let page = hash.scan(context.transaction, cursor, options.count)?;
    let entries = options.filter(context.transaction, page.entries, |entry| &entry.member)?;
    Ok(scan_reply(page.next_cursor, flatten(entries, options.has_values)))
}

#[cfg(test)]
mod tests {
    use coterie_core::types::Key;

    use super::*;
    use crate::testing::TestDatabase;

    #[test]
    fn fields_are_returned_in_insertion_order() {
        let mut database = TestDatabase::default();
        database.check("HSET h c 1 a 2 b 3 c 4", "3");
        database.check("HMSET h a 5", "OK");
        database.check("HSETNX h a 6", "0");
        database.check("HSETNX h d 77", "1");
        database.check("HGETALL h", "[c, 4, a, 5, b, 3, d, 77]");
        database.check("HKEYS h", "[c, a, b, d]");
        database.check("HVALS h", "[4, 5, 3, 77]");
        database.check("HMGET h a x", "[5, nil]");
        database.check("HSTRLEN h d", "2");
        database.check("HEXISTS h x", "0");
        database.check("HSCAN h 0 COUNT 1 MATCH [ac]", "[0, [c, 4, a, 5]]");
        database.check("HSCAN h 0 NOVALUES", "[0, [c, a, b, d]]");
        database.check("HRANDFIELD h 9", "[c, a, b, d]");
        database.check("HDEL h a a x b c", "3");
        database.check("HRANDFIELD h -2 WITHVALUES", "[d, 77, d, 77]");
        database.check("HRANDFIELD h", "d");
        database.check("HLEN h", "1");
        database.check("HDEL h d", "1");
        database.check("EXISTS h", "0");
        database.check("HGET h d", "nil");
    }

    #[test]
    fn increments_check_the_stored_value() {
        let mut database = TestDatabase::default();
        database.check("HINCRBY h n 9223372036854775807", "9223372036854775807");
        database.check("HINCRBY h n 1", "!ERR increment or decrement would overflow");
        database.check("HINCRBYFLOAT h f 0.1", "0.1");
        database.check("HINCRBYFLOAT h f 0.2", "0.3");
        database.check("HINCRBY h f 1", "!ERR hash value is not an integer");
        database.check("HSET h s text", "1");
        database.check("HINCRBYFLOAT h s 1", "!ERR hash value is not a float");
        database.check("HINCRBYFLOAT other f inf", "!ERR value is NaN or Infinity");
        database.check("EXISTS other", "0");
    }

    #[test]
    fn invalid_commands_are_rejected() {
        let mut database = TestDatabase::default();
        database.check("SADD s a", "1");
        database.check("HSET s a 1", "!WRONGTYPE");
        database.check("HGETALL s", "!WRONGTYPE");
        database.check("HSET s a 1 b", "!ERR wrong number of arguments for 'hset' command");
        database.check("HSET h a 1", "1");
        database.check("HSCAN h x", "!ERR invalid cursor");
        database.check("HSCAN h 0 COUNT 0", "!ERR syntax error");
        database.check("HSCAN missing 0 COUNT 0", "[0, []]");
        database.check("HRANDFIELD h 1 WITHSCORES", "!ERR syntax error");
        database
            .check("HRANDFIELD h -9000000000000000000 WITHVALUES", "!ERR value is out of range");
        database.check("HRANDFIELD h -9000000000000000000", "!ERR the reply exceeds");
    }

    #[test]
    fn reading_a_value_needs_the_read_permission() {
        let mut database = TestDatabase::default();
        database.shard.denied.insert((Permission::Read, Key::new(b"k")));
        database.check("HSET k a 1 b 2", "2");
        database.check("HDEL k b", "1");
        database.check("HINCRBY k a 0", "!NOPERM");
        database.check("HGET k a", "!NOPERM");
    }

    #[test]
    fn cost_does_not_depend_on_size() {
        let mut database = TestDatabase::default();
        let elements: String = (0..5000).map(|number| format!(" {number} 1")).collect();
        database.run(&format!("HSET h{elements}"));
        for line in [
            "HSET h new 1",
            "HGET h 7",
            "HDEL h 7",
            "HLEN h",
            "HINCRBY h 8 1",
            "HSCAN h 0",
            "HRANDFIELD h",
        ] {
            let rows = database.count_rows_read(line);
            assert!(rows <= 100, "{line} read {rows} rows");
        }
    }
}
