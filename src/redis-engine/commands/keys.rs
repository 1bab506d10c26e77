//! The commands that apply to keys of any type.

use std::collections::BTreeSet;

use coterie_core::cluster::access::Permission;
use coterie_core::collection::ValueKind;
use coterie_core::collection::elements::{self, Element};
use coterie_core::collection::header::CollectionHeader;
use coterie_core::collection::store::rows::{Value, is_full_page};
use coterie_core::collection::store::transaction::TransactionError;
use coterie_core::listing::{Direction, KeyRange};
use coterie_core::types::{Key, ROW_OVERHEAD_BYTES};

use crate::arguments::{parse_integer, to_key, to_upper};
use crate::command::Effect::{Read, Write};
use crate::command::{Argument, Command, CommandError, CommandResult, Context, KeySpec};
use crate::glob::{check_pattern, literal_prefix, match_before_deadline};
use crate::options::check_flush_mode;
use crate::reply::{OK, RespValue};
use crate::route::Route::Database;
use crate::route::{CrossShardOperation, DatabaseCommand, KeyRead, KeyWrite};
use crate::scan::{ScanOptions, ScanTarget, parse_cursor, scan_reply};
use crate::unsupported::subcommand_error;

pub(crate) const COMMANDS: &[Command] = &[
    Command::new("copy", -3, Write, KeySpec::FIRST_TWO, copy),
    Command::new("dbsize", 1, Read, KeySpec::Database, dbsize)
        .with_route(Database(DatabaseCommand::Dbsize)),
    Command::new("del", -2, Write, KeySpec::ALL, del)
        .across_shards(CrossShardOperation::Delete)
        .quorum_write(KeyWrite::Delete),
    Command::new("exists", -2, Read, KeySpec::ALL, exists)
        .across_shards(CrossShardOperation::Exists)
        .quorum_read(KeyRead::Exists),
    Command::local("flushall", -1, Database(DatabaseCommand::Flushall))
        .with_access(Write, KeySpec::Database),
    Command::new("flushdb", -1, Write, KeySpec::Database, flushdb)
        .with_route(Database(DatabaseCommand::Flushdb)),
    Command::new("keys", 2, Read, KeySpec::Database, keys)
        .with_route(Database(DatabaseCommand::Keys)),
    Command::new("memory", -2, Read, KeySpec::Range { first: 2, last: 2, step: 1 }, memory),
    Command::new("randomkey", 1, Read, KeySpec::Database, randomkey)
        .with_route(Database(DatabaseCommand::Randomkey)),
    Command::new("rename", 3, Write, KeySpec::FIRST_TWO, |c, a| rename(c, a, true).map(|_| OK)),
    Command::new("renamenx", 3, Write, KeySpec::FIRST_TWO, |c, a| {
        rename(c, a, false).map(RespValue::count)
    }),
    Command::new("scan", -2, Read, KeySpec::Database, scan)
        .with_route(Database(DatabaseCommand::Scan)),
    Command::new("touch", -2, Read, KeySpec::ALL, exists)
        .across_shards(CrossShardOperation::Exists)
        .quorum_read(KeyRead::Exists),
    Command::read("type", 2, type_of).quorum_read(KeyRead::Type),
    Command::new("unlink", -2, Write, KeySpec::ALL, del)
        .across_shards(CrossShardOperation::Delete)
        .quorum_write(KeyWrite::Delete),
];

/// The number of keys that are read at once. Their values are read too, so it bounds memory use.
const PAGE_KEYS: usize = 64;

/// The time limit for `FLUSHDB`, after which the command fails without effect.
///
/// The command can be slow, because it reads every value that it deletes. The limit ensures that
/// the client's node receives the error before its call times out.
const MAX_FLUSH_TIME_MS: u64 = 5000;

/// The number of elements that `MEMORY USAGE` reads by default.
const DEFAULT_SAMPLES: usize = 5;

/// `MEMORY USAGE` stops at these limits, even if `SAMPLES` requests all elements.
const MAX_SAMPLES: usize = 1000;
const MAX_SAMPLED_BYTES: usize = 1 << 20;

fn del(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let mut count = 0;
    for key in arguments[1..].iter().map(to_key) {
        // The reply reveals whether the key existed.
        context.transaction.check_access(Permission::Read, &key)?;
        count += i64::from(context.transaction.delete(&key)?);
    }
    Ok(RespValue::Integer(count))
}

fn exists(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    /// Values of at least this size are read only once, even if the command repeats their key.
    const LARGE_VALUE_BYTES: usize = 16 << 10;

    let mut large_keys = BTreeSet::new();
    let mut count = 0;
    for key in arguments[1..].iter().map(to_key) {
        if large_keys.contains(&key) {
            count += 1;
        } else if let Some(value) = context.transaction.get(&key)? {
            count += 1;
            if value.bytes.len() >= LARGE_VALUE_BYTES {
                large_keys.insert(key);
            }
        }
    }
    Ok(RespValue::Integer(count))
}

fn type_name(value: &Value) -> CommandResult<&'static str> {
    Ok(match value.kind {
        ValueKind::String => "string",
        _ => CollectionHeader::from_value(value)?.collection_type.name(),
    })
}

fn type_of(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let value = context.transaction.get(&to_key(&arguments[1]))?;
    value.as_ref().map_or(Ok("none"), type_name).map(RespValue::simple)
}

/// Executes `MEMORY USAGE`, which estimates the bytes that one replica stores for a key.
fn memory(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let (key, options) = match (&*to_upper(&arguments[1]), &arguments[2..]) {
        ("USAGE", [key, options @ ..]) => (key, options),
        ("USAGE", []) => return Err(CommandError::WrongArity("memory|usage")),
        (other, _) => return Err(subcommand_error("MEMORY", other)),
    };
    let samples = parse_samples(options)?;
    let Some(value) = context.transaction.get(&to_key(key))? else { return Ok(RespValue::Null) };
    let mut bytes = (ROW_OVERHEAD_BYTES + key.len() + value.bytes.len()) as u64;
    if value.kind == ValueKind::Collection {
        let header = CollectionHeader::from_value(&value)?;
        let page =
            elements::read_page(context.transaction, &header, 0, samples, MAX_SAMPLED_BYTES)?;
        let sampled_bytes: usize = page.elements.iter().map(Element::size_bytes).sum();
        let mean_bytes = sampled_bytes.div_ceil(page.elements.len().max(1));
        bytes += header.len * (ROW_OVERHEAD_BYTES + mean_bytes) as u64;
    }
    Ok(RespValue::count(bytes))
}

/// Parses the options of `MEMORY USAGE`, and returns the number of elements to read.
fn parse_samples(options: &[Argument]) -> CommandResult<usize> {
    let mut samples = DEFAULT_SAMPLES;
    for option in options.chunks(2) {
        let count = match option {
            [name, count] if name.eq_ignore_ascii_case(b"SAMPLES") => parse_integer(count)?,
            _ => return Err(CommandError::Syntax),
        };
        samples = usize::try_from(count).map_err(|_| CommandError::Syntax)?;
    }
    Ok(if samples == 0 { MAX_SAMPLES } else { samples.min(MAX_SAMPLES) })
}

/// Moves a value to another key, and returns whether it did. The elements of a collection do not
/// move, because their rows do not contain the key.
fn rename(
    context: &mut Context<'_, '_>,
    arguments: &[Argument],
    may_replace: bool,
) -> CommandResult<bool> {
    let source = to_key(&arguments[1]);
    let destination = to_key(&arguments[2]);
    let value = context.transaction.get(&source)?;
    let value = value.ok_or_else(|| CommandError::invalid("no such key"))?;
    context.transaction.check_access(Permission::Write, &destination)?;
    let is_blocked = !may_replace && context.transaction.get(&destination)?.is_some();
    if source == destination || is_blocked {
        return Ok(false);
    }
    context.transaction.delete(&source)?;
    context.transaction.put(&destination, value)?;
    Ok(true)
}

fn copy(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let mut may_replace = false;
    for (position, option) in arguments.iter().enumerate().skip(3) {
        match &*to_upper(option) {
            "REPLACE" => may_replace = true,
            "DB" if position + 1 < arguments.len() => {
                let message = "COPY does not support the DB option; copy within one database";
                return Err(CommandError::invalid(message));
            }
            _ => return Err(CommandError::Syntax),
        }
    }
    let source = to_key(&arguments[1]);
    let destination = to_key(&arguments[2]);
    if source == destination {
        return Err(CommandError::invalid("source and destination objects are the same"));
    }
    let Some(mut value) = context.transaction.get(&source)? else {
        return Ok(RespValue::Integer(0));
    };
    if !may_replace && context.transaction.get_for_update(&destination)?.is_some() {
        return Ok(RespValue::Integer(0));
    }
    if value.kind == ValueKind::Collection {
        let header = CollectionHeader::from_value(&value)?;
        value = elements::copy(context.transaction, &header)?.to_value();
    }
    context.transaction.put(&destination, value)?;
    Ok(RespValue::Integer(1))
}

fn dbsize(context: &mut Context<'_, '_>, _arguments: &[Argument]) -> CommandResult {
    context.transaction.check_keyspace_access(Permission::Read)?;
    Ok(RespValue::count(context.transaction.key_counts().total))
}

/// Calls `visit` for every key that matches `pattern` and that the caller may read.
fn for_each_key(
    context: &mut Context<'_, '_>,
    pattern: &[u8],
    mut visit: impl FnMut(&mut Context<'_, '_>, &Key, &Value) -> CommandResult<()>,
) -> CommandResult<()> {
    check_pattern(pattern)?;
    let mut unread = KeyRange::with_prefix(literal_prefix(pattern));
    loop {
        let page = context.transaction.scan_keys(&unread, PAGE_KEYS)?;
        for (key, value) in &page {
            if match_before_deadline(context.transaction, pattern, key.as_bytes())? {
                visit(context, key, value)?;
            }
        }
        let Some((last_key, _)) = page.last().filter(|_| is_full_page(&page, PAGE_KEYS)) else {
            return Ok(());
        };
        unread = unread.after(last_key, Direction::Forward);
    }
}

/// Returns the keys that match `pattern` and, if given, have the type `required_type`.
fn matching_keys(
    context: &mut Context<'_, '_>,
    pattern: &[u8],
    required_type: Option<&[u8]>,
) -> CommandResult<Vec<RespValue>> {
    let mut keys = Vec::new();
    let mut reply_bytes = 0;
    for_each_key(context, pattern, |context, key, value| {
        let actual_type = type_name(value)?.as_bytes();
        if required_type.is_none_or(|required| required.eq_ignore_ascii_case(actual_type)) {
            let reply = RespValue::Bulk(key.to_bytes());
            reply_bytes += reply.size_bytes();
            context.reserve_for(&reply)?;
            keys.push(reply);
        }
        context.check_reply_size(reply_bytes)
    })?;
    Ok(keys)
}

fn keys(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    matching_keys(context, &arguments[1], None).map(RespValue::Array)
}

/// Executes `SCAN` in a transaction or script. `COUNT` is only a hint, so it returns all matching
/// keys at once, with the cursor 0.
fn scan(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    parse_cursor(&arguments[1])?;
    let options = ScanOptions::parse(&arguments[2..], ScanTarget::Keys)?;
    let pattern = options.pattern.as_deref().unwrap_or(b"*");
    Ok(scan_reply(0, matching_keys(context, pattern, options.type_name.as_deref())?))
}

/// Returns one of the first keys. Keys are stored in order, so a uniform choice would read them all.
fn randomkey(context: &mut Context<'_, '_>, _arguments: &[Argument]) -> CommandResult {
    let page = context.transaction.scan_keys(&KeyRange::default(), PAGE_KEYS)?;
    let position = context.transaction.rng().random_below(page.len().max(1) as u64);
    Ok(RespValue::bulk_or_null(page.get(position as usize).map(|(key, _)| key.to_bytes())))
}

fn flushdb(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    check_flush_mode(arguments)?;
    context.transaction.check_keyspace_access(Permission::Write)?;
    context.transaction.check_keyspace_access(Permission::Read)?;
    let environment = context.transaction.environment();
    let deadline_ms = environment.elapsed_ms() + MAX_FLUSH_TIME_MS;
    for_each_key(context, b"*", |context, key, _| {
        if environment.elapsed_ms() > deadline_ms {
            return Err(TransactionError::DeadlineExceeded.into());
        }
        Ok(context.transaction.delete(key).map(drop)?)
    })?;
    Ok(OK)
}

#[cfg(test)]
mod tests {
    use coterie_core::cluster::access::Permission;

    use crate::reply::RespValue;
    use crate::testing::TestDatabase;

    #[test]
    fn rename_moves_a_collection_with_its_ttl() {
        let mut database = TestDatabase::default();
        database.check("RENAME a b", "!ERR no such key");
        database.check("RPUSH a 1 2", "2");
        database.check("EXPIRE a 10", "1");
        database.check("SET b x", "OK");
        database.check("RENAMENX a b", "0");
        database.check("RENAME a a", "OK");
        database.check("RENAME a b", "OK");
        database.check("TYPE a", "none");
        database.check("LRANGE b 0 -1", "[1, 2]");
        database.check("TTL b", "10");
    }

    #[test]
    fn copy_is_independent_of_its_source() {
        let mut database = TestDatabase::default();
        database.check("HSET a f 1", "1");
        database.check("COPY a b", "1");
        database.check("HSET a f 2", "0");
        database.check("COPY a b", "0");
        database.check("HGET b f", "1");
        database.check("COPY a b REPLACE", "1");
        database.check("DEL a a", "1");
        database.check("HGET b f", "2");
    }

    #[test]
    fn memory_usage_extrapolates_from_a_bounded_sample() {
        for command in ["RPUSH", "SADD", "HSET", "ZADD"] {
            let mut database = TestDatabase::default();
            database.check("MEMORY USAGE k", "nil");
            let element = |number: u32| match command {
                "HSET" | "ZADD" => format!(" {number} {number:0200}"),
                _ => format!(" {number:0200}"),
            };
            let elements: String = (0..2000).map(element).collect();
            database.check(&format!("{command} k{elements}"), "2000");
            let usage = database.run("MEMORY USAGE k");
            assert!(matches!(usage, RespValue::Integer(400_000..800_000)), "{command}: {usage:?}");
            assert!(database.count_rows_read("MEMORY USAGE k") < 100, "{command}");
            assert!(database.count_rows_read("MEMORY USAGE k SAMPLES 0") < 1500, "{command}");
        }
    }

    #[test]
    fn keys_and_flushdb_cover_several_pages() {
        let mut database = TestDatabase::default();
        for number in 0..200 {
            database.check(&format!("SET key:{number} v"), "OK");
        }
        database.check("SADD key:set a", "1");
        assert!(matches!(database.run("KEYS key:*"), RespValue::Array(keys) if keys.len() == 201));
        database.check("KEYS *:?99", "[key:199]");
        database.check("SCAN 0 COUNT 1 TYPE set", "[0, [key:set]]");
        database.check("FLUSHDB", "OK");
        database.check("DBSIZE", "0");
        database.check("RANDOMKEY", "nil");
    }

    #[test]
    fn slow_flushdb_fails_without_effect() {
        // The clock of the test shard advances by a millisecond whenever it is read.
        let count = super::MAX_FLUSH_TIME_MS + 1;
        let pairs: String = (0..count).map(|number| format!(" key:{number} v")).collect();
        let mut database = TestDatabase::default();
        database.check(&format!("MSET{pairs}"), "OK");
        database.check("FLUSHDB", "!ERR the request ran for too long");
        database.check("DBSIZE", &count.to_string());
    }

    #[test]
    fn unreadable_keys_are_not_listed_renamed_or_copied() {
        let mut database = TestDatabase::default();
        database.check("MSET public 1 secret 2", "OK");
        database.shard.denied.insert((Permission::Read, "secret".into()));
        database.check("KEYS *", "[public]");
        database.check("RENAME secret public", "!NOPERM");
        database.check("COPY secret other", "!NOPERM");
    }

    #[test]
    fn writes_need_the_read_permission_if_their_key_value_request_does() {
        let mut database = TestDatabase::default();
        database.check("SET other v", "OK");
        database.shard.denied.insert((Permission::Read, "k".into()));
        for command in [
            "DEL k",
            "UNLINK k",
            "SADD k a",
            "SREM k a",
            "SET k v NX",
            "SET k v XX",
            "SETNX k v",
            "MSETNX k v",
            "EXPIRE k 10",
            "PERSIST k",
            "RENAMENX other k",
            "COPY other k",
        ] {
            database.check(command, "!NOPERM");
        }
        for command in ["SET k v", "SET k v EX 10", "MSET k v", "RENAME other k"] {
            database.check(command, "OK");
        }
    }

    #[test]
    fn dbsize_and_flushdb_require_permissions_on_all_keys() {
        for (permission, size) in [(Permission::Read, "!NOPERM"), (Permission::Write, "1")] {
            let mut database = TestDatabase::default();
            database.check("SET k v", "OK");
            database.shard.denied.insert((permission, "".into()));
            database.check("DBSIZE", size);
            database.check("FLUSHDB", "!NOPERM");
            database.check("EVAL redis.pcall('flushdb') 0", "!NOPERM");
            database.check("GET k", "v");
        }
    }

    #[test]
    fn long_patterns_are_rejected() {
        let mut database = TestDatabase::default();
        database.check("SADD s a", "1");
        for command in ["KEYS", "SCAN 0 MATCH", "SSCAN s 0 MATCH"] {
            database.check(&format!("{command} *{}", "a".repeat(300)), "!ERR pattern exceeds");
        }
    }
}
