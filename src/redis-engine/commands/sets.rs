//! The set commands.

use std::collections::BTreeSet;

use bytes::Bytes;
use coterie_core::cluster::access::Permission;
use coterie_core::collection::header::{CollectionError, CollectionType};
use coterie_core::collection::map::Map;
use coterie_core::collection::reader::ReadBudget;
use coterie_core::collection::set::{Set, into_members, sort_small_integer_set};
use coterie_core::collection::store::transaction::ShardTransaction;
use coterie_core::types::Key;

use crate::arguments::{to_key, to_upper};
use crate::command::Effect::{Read, Write};
use crate::command::{Argument, Command, CommandError, CommandResult, Context, KeySpec};
use crate::counts::{RandomCount, parse_at_least, parse_pop_count};
use crate::reply::RespValue;
use crate::route::{KeyRead, KeyWrite};
use crate::scan::{ScanOptions, ScanTarget, parse_cursor, scan_reply};

const SINTERCARD_KEYS: KeySpec = KeySpec::Counted { count_at: 1, has_destination: false };

pub(crate) const COMMANDS: &[Command] = &[
    Command::write("sadd", -3, sadd).quorum_write(KeyWrite::AddMembers),
    Command::read("scard", 2, scard).quorum_read(KeyRead::MemberCount),
    Command::new("sdiff", -2, Read, KeySpec::ALL, |c, a| combine(c, a, difference)),
    Command::new("sdiffstore", -3, Write, KeySpec::ALL, |c, a| combine_and_store(c, a, difference)),
    Command::new("sinter", -2, Read, KeySpec::ALL, |c, a| combine(c, a, intersection)),
    Command::new("sintercard", -3, Read, SINTERCARD_KEYS, sintercard),
    Command::new("sinterstore", -3, Write, KeySpec::ALL, |c, a| {
        combine_and_store(c, a, intersection)
    }),
    Command::read("sismember", 3, sismember).quorum_read(KeyRead::IsMember),
    Command::read("smembers", 2, smembers).quorum_read(KeyRead::Members),
    Command::read("smismember", -3, smismember).quorum_read(KeyRead::AreMembers),
    Command::new("smove", 4, Write, KeySpec::FIRST_TWO, smove),
    Command::write("spop", -2, spop),
    Command::read("srandmember", -2, srandmember),
    Command::write("srem", -3, srem).quorum_write(KeyWrite::RemoveMembers),
    Command::read("sscan", -3, sscan).quorum_read(KeyRead::ScanMembers),
    Command::new("sunion", -2, Read, KeySpec::ALL, |c, a| combine(c, a, union)),
    Command::new("sunionstore", -3, Write, KeySpec::ALL, |c, a| combine_and_store(c, a, union)),
];

/// Opens the set at `key` for reading. A missing key is an empty set.
fn load(context: &Context<'_, '_>, key: &Argument) -> CommandResult<Set> {
    Ok(Set::load(context.transaction, &to_key(key))?)
}

fn load_all(context: &Context<'_, '_>, keys: &[Argument]) -> CommandResult<Vec<Set>> {
    keys.iter().map(|key| load(context, key)).collect()
}

fn to_bulks(members: Vec<Bytes>) -> Vec<RespValue> {
    members.into_iter().map(RespValue::Bulk).collect()
}

fn scard(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    Ok(RespValue::count(load(context, &arguments[1])?.len()))
}

fn sismember(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let set = load(context, &arguments[1])?;
    Ok(RespValue::count(set.contains(context.transaction, &arguments[2])?))
}

fn smismember(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let set = load(context, &arguments[1])?;
    let flags = arguments[2..].iter().map(|member| set.contains(context.transaction, member));
    Ok(RespValue::Array(flags.map(|flag| flag.map(RespValue::count)).collect::<Result<_, _>>()?))
}

fn smembers(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    Ok(RespValue::Set(to_bulks(load(context, &arguments[1])?.members(context.transaction)?)))
}

fn sscan(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let cursor = parse_cursor(&arguments[2])?;
    let key = to_key(&arguments[1]);
    let Some(map) = Map::load(context.transaction, &key, CollectionType::Set)? else {
        return Ok(scan_reply(0, Vec::new()));
    };
    let options = ScanOptions::parse(&arguments[3..], ScanTarget::Members)?;
    let page = map.scan(context.transaction, cursor, options.count)?;
    let members = into_members(page.entries);
    let mut members = options.filter(context.transaction, members, |member| member)?;
    sort_small_integer_set(&mut members);
    Ok(scan_reply(page.next_cursor, to_bulks(members)))
}

fn sadd(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let key = to_key(&arguments[1]);
    // The reply reveals which members the set contained.
    context.transaction.check_access(Permission::Read, &key)?;
    add(context.transaction, &key, &arguments[2..]).map(RespValue::count)
}

fn srem(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let key = to_key(&arguments[1]);
    // The reply reveals which members the set contained.
    context.transaction.check_access(Permission::Read, &key)?;
    remove(context.transaction, &key, CollectionType::Set, &arguments[2..]).map(RespValue::count)
}

/// Adds members to the set at `key`, and returns the number that were new.
fn add(
    transaction: &mut ShardTransaction<'_>,
    key: &Key,
    members: &[Argument],
) -> CommandResult<u64> {
    let mut map = Map::load_or_new(transaction, key, CollectionType::Set)?;
    let previous_len = map.len();
    for member in members {
        map.insert(transaction, member, &[])?;
    }
    if map.len() > previous_len {
        map.store(transaction, key)?;
    }
    Ok(map.len() - previous_len)
}

/// Removes members from the set or hash at `key`, and returns the number that it contained.
pub(super) fn remove(
    transaction: &mut ShardTransaction<'_>,
    key: &Key,
    collection_type: CollectionType,
    members: &[Argument],
) -> CommandResult<u64> {
    let Some(mut map) = Map::load_for_write(transaction, key, collection_type)? else {
        return Ok(0);
    };
    let previous_len = map.len();
    for member in members {
        map.remove(transaction, member)?;
    }
    if map.len() < previous_len {
        map.store(transaction, key)?;
    }
    Ok(previous_len - map.len())
}

fn smove(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let source_key = to_key(&arguments[1]);
    let destination_key = to_key(&arguments[2]);
    context.transaction.check_access(Permission::Write, &source_key)?;
    context.transaction.check_access(Permission::Write, &destination_key)?;
    let source = load(context, &arguments[1])?;
    if source.is_empty() {
        return Ok(RespValue::Integer(0));
    }
    // The destination must be a set even if nothing is moved.
    Map::load_for_write(context.transaction, &destination_key, CollectionType::Set)?;
    let is_member = source.contains(context.transaction, &arguments[3])?;
    if is_member && source_key != destination_key {
        remove(context.transaction, &source_key, CollectionType::Set, &arguments[3..])?;
        add(context.transaction, &destination_key, &arguments[3..])?;
    }
    Ok(RespValue::count(is_member))
}

fn srandmember(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let request = match &arguments[2..] {
        [] => None,
        count @ [_] => Some(RandomCount::parse(count, None)?),
        _ => return Err(CommandError::Syntax),
    };
    let map = Map::load(context.transaction, &to_key(&arguments[1]), CollectionType::Set)?;
    let Some(request) = request else {
        let Some(map) = map else { return Ok(RespValue::Null) };
        let entry = map.sample(context.transaction, 1)?.pop();
        return Ok(RespValue::bulk_or_null(entry.map(|entry| entry.member)));
    };
    let Some(map) = map else { return Ok(RespValue::Array(Vec::new())) };
    let mut members = into_members(request.sample(context.transaction, &map)?);
    if !request.allows_repeats && request.count >= map.len() {
        sort_small_integer_set(&mut members);
    }
    Ok(RespValue::Array(to_bulks(members)))
}

fn spop(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let count = parse_pop_count(arguments)?;
    let key = to_key(&arguments[1]);
    context.transaction.check_access(Permission::Write, &key)?;
    let wanted = count.unwrap_or(1);
    let mut popped = match Map::load(context.transaction, &key, CollectionType::Set)? {
        Some(map) if wanted >= map.len() => {
            let mut members = into_members(map.entries(context.transaction)?);
            sort_small_integer_set(&mut members);
            context.transaction.delete(&key)?;
            members
        }
        Some(mut map) if wanted > 0 => {
            let entries = map.pop(context.transaction, wanted)?;
            map.store(context.transaction, &key)?;
            into_members(entries)
        }
        _ => Vec::new(),
    };
    Ok(match count {
        Some(_) => RespValue::Set(to_bulks(popped)),
        None => RespValue::bulk_or_null(popped.pop()),
    })
}

/// Computes a set from the sets at several keys.
type Operation = fn(&ShardTransaction<'_>, &[Set]) -> CommandResult<Vec<Bytes>>;

/// Iterates over the members of `base` that are in all of `others` if `is_in_others` is true, and
/// in none of them otherwise.
fn filter_members<'t>(
    transaction: &'t ShardTransaction<'t>,
    base: &'t Set,
    others: impl Iterator<Item = &'t Set> + Clone + 't,
    is_in_others: bool,
) -> impl Iterator<Item = Result<Bytes, CollectionError>> + 't {
    let check = move |member: Bytes| {
        for other in others.clone() {
            if other.contains(transaction, &member)? != is_in_others {
                return Ok(None);
            }
        }
        Ok(Some(member))
    };
    base.iter(transaction).filter_map(move |member| member.and_then(&check).transpose())
}

/// Iterates over the members that all sets contain. Only the smallest set is read in full.
fn common_members<'t>(
    transaction: &'t ShardTransaction<'t>,
    sets: &'t [Set],
) -> impl Iterator<Item = Result<Bytes, CollectionError>> + 't {
    let smallest = (0..sets.len()).min_by_key(|index| sets[*index].len());
    smallest.into_iter().flat_map(move |index| {
        let others = sets[..index].iter().chain(&sets[index + 1..]);
        filter_members(transaction, &sets[index], others, true)
    })
}

fn intersection(transaction: &ShardTransaction<'_>, sets: &[Set]) -> CommandResult<Vec<Bytes>> {
    Ok(ReadBudget::new(transaction).collect(common_members(transaction, sets), Bytes::len)?)
}

fn difference(transaction: &ShardTransaction<'_>, sets: &[Set]) -> CommandResult<Vec<Bytes>> {
    let members = filter_members(transaction, &sets[0], sets[1..].iter(), false);
    Ok(ReadBudget::new(transaction).collect(members, Bytes::len)?)
}

fn union(transaction: &ShardTransaction<'_>, sets: &[Set]) -> CommandResult<Vec<Bytes>> {
    let mut budget = ReadBudget::new(transaction);
    let mut members = BTreeSet::new();
    for member in sets.iter().flat_map(|set| set.iter(transaction)) {
        let member = member?;
        let bytes = member.len();
        if members.insert(member) {
            budget.charge(bytes)?;
        }
    }
    Ok(members.into_iter().collect())
}

/// Executes `COMMAND key...`.
fn combine(
    context: &Context<'_, '_>,
    arguments: &[Argument],
    operation: Operation,
) -> CommandResult {
    let mut members = operation(context.transaction, &load_all(context, &arguments[1..])?)?;
    sort_small_integer_set(&mut members);
    Ok(RespValue::Set(to_bulks(members)))
}

/// Executes `COMMAND destination key...`. The result replaces a value of any type.
fn combine_and_store(
    context: &mut Context<'_, '_>,
    arguments: &[Argument],
    operation: Operation,
) -> CommandResult {
    let destination = to_key(&arguments[1]);
    context.transaction.check_access(Permission::Write, &destination)?;
    let members = operation(context.transaction, &load_all(context, &arguments[2..])?)?;
    let mut map = Map::new(context.transaction, CollectionType::Set);
    for member in &members {
        map.insert(context.transaction, member, &[])?;
    }
    map.store(context.transaction, &destination)?;
    Ok(RespValue::count(members.len()))
}

fn sintercard(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let key_count = parse_at_least(&arguments[1], 1, "numkeys should be greater than 0")?;
    let split = usize::try_from(key_count).ok().and_then(|at| arguments[2..].split_at_checked(at));
    let (keys, options) = split.ok_or_else(|| {
        CommandError::invalid("Number of keys can't be greater than number of args")
    })?;
    let mut limit = 0;
    for option in options.chunks(2) {
        match option {
            [name, value] if to_upper(name) == "LIMIT" => {
                limit = parse_at_least(value, 0, "LIMIT can't be negative")?;
            }
            _ => return Err(CommandError::Syntax),
        }
    }
    let sets = load_all(context, keys)?;
    let mut count = 0;
    for member in common_members(context.transaction, &sets) {
        member?;
        count += 1;
        if count == limit {
            break;
        }
    }
    Ok(RespValue::count(count))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TestDatabase;

    #[test]
    fn small_integer_sets_are_sorted() {
        let mut database = TestDatabase::default();
        database.check("SADD s 10 -1 2 10", "3");
        database.check("SMEMBERS s", "[-1, 2, 10]");
        database.check("SSCAN s 0 MATCH *1*", "[0, [-1, 10]]");
        database.check("SMISMEMBER s 2 3", "[1, 0]");
        database.check("SMOVE s s 2", "1");
        database.check("SMOVE s t 2", "1");
        database.check("SMOVE s t 2", "0");
        database.check("SREM s -1 7", "1");
        database.check("SRANDMEMBER s -2", "[10, 10]");
        database.check("SPOP s 0", "[]");
        database.check("SPOP s", "10");
        database.check("EXISTS s", "0");
        database.check("SPOP s", "nil");
        database.check("SISMEMBER t 2", "1");
    }

    #[test]
    fn sets_are_combined() {
        let mut database = TestDatabase::default();
        database.check("SADD a 1 2 3", "3");
        database.check("SADD b 2 3 4", "3");
        database.check("SINTER a b a", "[2, 3]");
        database.check("SINTER a missing", "[]");
        database.check("SUNION b missing a", "[1, 2, 3, 4]");
        database.check("SDIFF a missing b", "[1]");
        database.check("SINTERCARD 2 a b", "2");
        database.check("SINTERCARD 2 a b LIMIT 1", "1");
        database.check("SET d text EX 100", "OK");
        database.check("SUNIONSTORE d a b", "4");
        database.check("TTL d", "-1");
        database.check("SDIFFSTORE d d a", "1");
        database.check("SMEMBERS d", "[4]");
        database.check("SINTERSTORE d d a", "0");
        database.check("EXISTS d", "0");
    }

    #[test]
    fn invalid_commands_are_rejected() {
        let mut database = TestDatabase::default();
        database.check("HSET h a 1", "1");
        database.check("SADD s a", "1");
        database.check("SINTER missing h", "!WRONGTYPE");
        database.check("SMOVE s h x", "!WRONGTYPE");
        database.check("SMOVE missing h x", "0");
        database.check("SPOP s 1 1", "!ERR syntax error");
        database.check("SINTERCARD 2 s", "!ERR Number of keys can't be greater");
        database.check("SINTERCARD 1 s LIMIT -1", "!ERR LIMIT can't be negative");
        database.check("SRANDMEMBER s -9000000000000000000", "!ERR the reply exceeds");
    }

    #[test]
    fn popping_most_members_writes_only_the_rest() {
        let mut database = TestDatabase::default();
        let members: String = (0..1000).map(|number| format!(" {number}")).collect();
        database.run(&format!("SADD s{members}"));
        database.check("EXPIRE s 100", "1");
        database.shard.limits.max_write_bytes = 5000;
        let RespValue::Set(mut members) = database.run("SPOP s 990") else { panic!("not a set") };
        database.check("TTL s", "100");
        let RespValue::Set(rest) = database.run("SMEMBERS s") else { panic!("not a set") };
        assert!(rest.iter().all(|member| !members.contains(member)));
        members.extend(rest);
        assert_eq!(members.len(), 1000);
    }

    #[test]
    fn cost_does_not_depend_on_size() {
        let mut database = TestDatabase::default();
        let elements: String = (0..5000).map(|number| format!(" {number}")).collect();
        database.run(&format!("SADD s{elements}"));
        database.run("SADD small 1 2 x");
        for line in [
            "SADD s new",
            "SREM s 7",
            "SCARD s",
            "SPOP s",
            "SSCAN s 0",
            "SINTER s small",
            "SDIFF small s",
            "SINTERCARD 2 s s LIMIT 3",
            "SMOVE s small 9",
        ] {
            let rows = database.count_rows_read(line);
            assert!(rows <= 100, "{line} read {rows} rows");
        }
    }
}
