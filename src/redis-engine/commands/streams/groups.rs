//! `XGROUP`, and the lookup of groups and consumers for the other commands.

use coterie_core::cluster::access::Permission;
use coterie_core::collection::store::transaction::ShardTransaction;
use coterie_core::collection::stream::Stream;
use coterie_core::collection::stream::group::{Consumer, Group, GroupCursor};
use coterie_core::load::disk_space::DiskSpace;
use coterie_core::types::Key;

use crate::arguments::{parse_integer, to_key, to_upper};
use crate::command::{Argument, CommandError, CommandResult, Context};
use crate::commands::streams::ids::{parse_bound, parse_id};
use crate::reply::{OK, RespValue};

/// A consumer that receives nothing records its attempts at most this often, because each record
/// is a log entry.
const SEEN_INTERVAL_MS: u64 = 60_000;

/// The maximum length of a name in an error message.
const MAX_QUOTED_BYTES: usize = 256;

const HELP: [&str; 5] = [
    "XGROUP CREATE key group id|$ [MKSTREAM] [ENTRIESREAD count]",
    "XGROUP CREATECONSUMER key group consumer",
    "XGROUP DELCONSUMER key group consumer",
    "XGROUP DESTROY key group",
    "XGROUP SETID key group id|$ [ENTRIESREAD count]",
];

/// Returns the error for a missing stream or group.
pub(super) fn no_group(key: &Key, name: &[u8]) -> CommandError {
    let [key, name] = [key.as_bytes(), name]
        .map(|text| String::from_utf8_lossy(&text[..text.len().min(MAX_QUOTED_BYTES)]));
    CommandError::Other(format!("NOGROUP No such key '{key}' or consumer group '{name}'"))
}

/// Returns the error for a subcommand that is unknown or has the wrong arguments. `help` has one
/// line for each subcommand other than `HELP`.
pub(super) fn invalid_subcommand(arguments: &[Argument], help: &[&str]) -> CommandError {
    let command = to_upper(&arguments[0]);
    let name = to_upper(&arguments[1]);
    if name == "HELP" || help.iter().any(|line| line.split(' ').nth(1) == Some(name.as_str())) {
        let full_name = format!("{command}|{name}").to_lowercase();
        return CommandError::invalid(format!(
            "wrong number of arguments for '{full_name}' command"
        ));
    }
    CommandError::invalid(format!("unknown subcommand '{name}' of {command}"))
}

/// A request for entries by one consumer.
pub(super) struct Delivery {
    key: Key,
    pub(super) stream: Stream,
    pub(super) group: Group,
    pub(super) consumer: Consumer,
    pub(super) now_ms: u64,
}

impl Delivery {
    /// Opens the group, and creates the consumer if necessary. Requires both permissions.
    pub(super) fn start(
        transaction: &mut ShardTransaction<'_>,
        key: Key,
        group_name: &[u8],
        consumer_name: &[u8],
    ) -> CommandResult<Delivery> {
        transaction.check_access(Permission::Write, &key)?;
        let missing = || no_group(&key, group_name);
        let stream = Stream::load(transaction, &key)?.ok_or_else(missing)?;
        let mut group = stream.group(transaction, group_name)?.ok_or_else(missing)?;
        let now_ms = transaction.environment().ttl_start_ms();
        let consumer = group.find_or_add_consumer(transaction, consumer_name, now_ms)?;
        Ok(Delivery { key, stream, group, consumer, now_ms })
    }

    /// Stores the changes. `has_received` is whether the consumer has received any entries.
    pub(super) fn finish(
        self,
        transaction: &mut ShardTransaction<'_>,
        has_received: bool,
    ) -> CommandResult<()> {
        let Delivery { key, mut stream, mut group, mut consumer, now_ms } = self;
        let is_record_due = now_ms.abs_diff(consumer.seen_ms) >= SEEN_INTERVAL_MS
            && transaction.environment().disk_space().allows(DiskSpace::ReserveOnly);
        if has_received || is_record_due {
            consumer.seen_ms = now_ms;
            consumer.active_ms = has_received.then_some(now_ms).or(consumer.active_ms);
            group.update_consumer(transaction, &consumer)?;
        }
        Ok(stream.store_group(transaction, &key, group)?)
    }
}

pub(super) fn xgroup(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let transaction = &mut *context.transaction;
    match (&*to_upper(&arguments[1]), &arguments[2..]) {
        ("CREATE", [key, name, id, options @ ..]) => {
            create(transaction, &to_key(key), name, id, &GroupOptions::parse(options)?)
        }
        ("SETID", [key, name, id, options @ ..]) => {
            let GroupOptions { entries_read, may_create_stream: false } =
                GroupOptions::parse(options)?
            else {
                return Err(CommandError::Syntax);
            };
            update(transaction, &to_key(key), name, &|_, stream, group| {
                let last_delivered_id =
                    if &id[..] == b"$" { stream.last_id() } else { parse_bound(id, 0)? };
                group.set_cursor(GroupCursor { last_delivered_id, entries_read });
                Ok(OK)
            })
        }
        ("DESTROY", [key, name]) => destroy(transaction, &to_key(key), name),
        ("CREATECONSUMER", [key, name, consumer]) => {
            update(transaction, &to_key(key), name, &|transaction, _, group| {
                let is_new = group.find_consumer(transaction, consumer)?.is_none();
                let now_ms = transaction.environment().ttl_start_ms();
                group.find_or_add_consumer(transaction, consumer, now_ms)?;
                Ok(RespValue::count(is_new))
            })
        }
        ("DELCONSUMER", [key, name, consumer]) => {
            update(transaction, &to_key(key), name, &|transaction, _, group| {
                Ok(RespValue::count(group.remove_consumer(transaction, consumer)?))
            })
        }
        ("HELP", []) => Ok(RespValue::Array(HELP.map(RespValue::simple).into())),
        _ => Err(invalid_subcommand(arguments, &HELP)),
    }
}

/// The options of `XGROUP CREATE` and `XGROUP SETID`.
#[derive(Default)]
struct GroupOptions {
    may_create_stream: bool,
    entries_read: Option<u64>,
}

impl GroupOptions {
    fn parse(arguments: &[Argument]) -> CommandResult<GroupOptions> {
        let mut options = GroupOptions::default();
        let mut arguments = arguments.iter();
        while let Some(name) = arguments.next() {
            match &*to_upper(name) {
                "MKSTREAM" => options.may_create_stream = true,
                "ENTRIESREAD" => {
                    let count = parse_integer(arguments.next().ok_or(CommandError::Syntax)?)?;
                    if count < -1 {
                        return Err(CommandError::invalid(
                            "value for ENTRIESREAD must be positive or -1",
                        ));
                    }
                    options.entries_read = count.try_into().ok();
                }
                _ => return Err(CommandError::Syntax),
            }
        }
        Ok(options)
    }
}

fn load_existing(transaction: &ShardTransaction<'_>, key: &Key) -> CommandResult<Stream> {
    let message = "The XGROUP subcommand requires the key to exist. Use CREATE with MKSTREAM";
    Stream::load_for_write(transaction, key)?.ok_or_else(|| CommandError::invalid(message))
}

fn create(
    transaction: &mut ShardTransaction<'_>,
    key: &Key,
    name: &[u8],
    id: &[u8],
    options: &GroupOptions,
) -> CommandResult {
    let mut stream = if options.may_create_stream {
        Stream::load_or_new(transaction, key)?
    } else {
        load_existing(transaction, key)?
    };
    let last_delivered_id = if id == b"$" { stream.last_id() } else { parse_id(id)? };
    let cursor = GroupCursor { last_delivered_id, entries_read: options.entries_read };
    if !stream.create_group(transaction, name, cursor)? {
        return Err(CommandError::Other("BUSYGROUP Consumer Group name already exists".to_owned()));
    }
    stream.store(transaction, key)?;
    Ok(OK)
}

fn destroy(transaction: &mut ShardTransaction<'_>, key: &Key, name: &[u8]) -> CommandResult {
    let mut stream = load_existing(transaction, key)?;
    let existed = stream.remove_group(transaction, name)?;
    if existed {
        stream.store(transaction, key)?;
    }
    Ok(RespValue::count(existed))
}

/// Applies `change` to a group that must exist.
fn update(
    transaction: &mut ShardTransaction<'_>,
    key: &Key,
    name: &[u8],
    change: &dyn Fn(&mut ShardTransaction<'_>, &Stream, &mut Group) -> CommandResult,
) -> CommandResult {
    let mut stream = load_existing(transaction, key)?;
    let mut group = stream.group(transaction, name)?.ok_or_else(|| no_group(key, name))?;
    let reply = change(transaction, &stream, &mut group)?;
    stream.store_group(transaction, key, group)?;
    Ok(reply)
}
