//! The commands that apply to all keys of a database: `SCAN`, `KEYS`, `RANDOMKEY`, `DBSIZE`,
//! `FLUSHDB` and `FLUSHALL`.
//!
//! They work in every kind of keyspace. None of them creates a database: one that has not been used
//! yet is empty.
//!
//! In a transaction or script, these commands fail with `CROSSSLOT` in a sharded keyspace.
//! Otherwise, `KEYS`, `SCAN` and `RANDOMKEY` there omit the keys that the user may not read, and
//! `FLUSHDB` is always atomic, and fails beyond the write limit or after five seconds.

use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::system::keyspace::Mode;
use coterie_core::kv::RequestError;
use coterie_core::listing::{MAX_KEY_PAGE_ROWS, MAX_LIST_ROWS};
use coterie_core::ring::partition_ids;
use coterie_core::shard::range_delete::BatchSize;
use coterie_core::types::{Key, Moment, PartitionId};
use coterie_node::service::listing::{KeyBounds, KeyPage, ListRequest, ListedRow};
use coterie_node::service::range_delete::{BatchExtent, DeleteRangeRequest, ShardBatch};
use coterie_redis_engine::batch::Unit;
use coterie_redis_engine::command::Argument;
use coterie_redis_engine::options::check_flush_mode;
use coterie_redis_engine::reply::{OK, RespResult, RespValue};
use coterie_redis_engine::scan::{ScanOptions, ScanTarget, parse_cursor, scan_reply};
use futures_util::future::join_all;

use crate::cursors::{CursorCache, cursor_after};
use crate::database::{Database, DatabaseClient, DatabaseName};
use crate::errors::{combine_parts, error_reply, partial_reply, read_error_reply};
use crate::scan_filters::{KeyPattern, inline_type_name};
use crate::shard;

/// Iterates over the pages of a listing, for at most one minute.
struct KeyPages<'a> {
    database: &'a Database<'a>,
    /// The request for the next page, or `None` after the last page.
    request: Option<ListRequest>,
    deadline: Moment,
}

impl<'a> KeyPages<'a> {
    fn new(database: &'a Database<'a>, request: ListRequest) -> KeyPages<'a> {
        let node = database.client.node;
        let deadline = node.local.env.now() + node.limits().max_request_timeout;
        KeyPages { database, request: Some(request), deadline }
    }

    /// Lists the keys that start with the prefix of `pattern`, from `start` on.
    fn matching(
        database: &'a Database<'a>,
        pattern: &KeyPattern<'_>,
        start: Option<&Key>,
        page_keys: u32,
    ) -> KeyPages<'a> {
        let prefix = Bytes::copy_from_slice(pattern.prefix);
        let start = start.map(Key::to_bytes).unwrap_or_default();
        let bounds = KeyBounds { start, ..KeyBounds::with_prefix(prefix) };
        let limit = Some(page_keys.min(MAX_KEY_PAGE_ROWS));
        let request = ListRequest { bounds, limit, ..ListRequest::default() };
        KeyPages::new(database, request)
    }

    /// Returns the next page, which may be empty, or `None` after the last page.
    async fn next(&mut self) -> RespResult<Option<KeyPage>> {
        let Some(request) = self.request.take() else { return Ok(None) };
        let node = self.database.client.node;
        if node.local.env.now() > self.deadline {
            return Err(RespValue::error(
                "ERR timed out while listing keys; use SCAN on one \
                 connection to iterate over a large keyspace",
            ));
        }
        let list = || node.listing.list_many_keys(request.clone(), self.database.options.clone());
        let listed = self.database.client.unless_abandoned(list).await;
        let page = listed.map_err(read_error_reply)?;
        if page.cursor.is_some() {
            self.request = Some(ListRequest { cursor: page.cursor.clone(), ..request });
        }
        Ok(Some(page))
    }
}

/// Executes the Redis `SCAN` command.
pub(crate) async fn scan(
    database: Option<&Database<'_>>,
    cursors: &CursorCache,
    arguments: &[Argument],
) -> RespResult {
    let cursor = parse_cursor(&arguments[1])?;
    let options = ScanOptions::parse(&arguments[2..], ScanTarget::Keys)?;
    let count = options.count.min(MAX_KEY_PAGE_ROWS as usize) as u32;
    let pattern = options.pattern.as_deref().map_or(Ok(KeyPattern::ALL), KeyPattern::parse)?;
    let wanted_type = options.type_name.as_deref();
    let Some(database) = database else { return Ok(scan_reply(0, Vec::new())) };
    let after = match cursor {
        0 => None,
        _ => match cursors.find(database.client.node, cursor).await {
            None => find_cursor_key(database, &pattern, cursor).await?,
            cached => cached,
        },
    };
    // The listing starts at the last key of the previous page, which is skipped.
    let page_keys = count + u32::from(after.is_some());
    let mut pages = KeyPages::matching(database, &pattern, after.as_ref(), page_keys);
    while let Some(mut page) = pages.next().await? {
        page.rows.retain(|row| Some(&row.key) != after.as_ref());
        let Some(last) = page.rows.last() else { continue };
        let user = database.client.replies.budget().user();
        let next = if page.cursor.is_some() { cursors.issue(user, &last.key) } else { 0 };
        let has_type = |row: &ListedRow| {
            wanted_type.is_none_or(|name| name.eq_ignore_ascii_case(type_name(row).as_bytes()))
        };
        page.rows.retain(has_type);
        let keys = pattern.select(&page.rows).await;
        return Ok(database.client.replies.admit(scan_reply(next, keys), true));
    }
    Ok(scan_reply(0, Vec::new()))
}

/// Searches for the key of a cursor that no node has cached. If that key has been deleted, the result
/// is `None` and the scan starts again, which is allowed because `SCAN` may return a key repeatedly.
async fn find_cursor_key(
    database: &Database<'_>,
    pattern: &KeyPattern<'_>,
    cursor: u64,
) -> RespResult<Option<Key>> {
    let mut pages = KeyPages::matching(database, pattern, None, MAX_KEY_PAGE_ROWS);
    while let Some(page) = pages.next().await? {
        if let Some(row) = page.rows.into_iter().find(|row| cursor_after(&row.key) == cursor) {
            return Ok(Some(row.key));
        }
    }
    Ok(None)
}

fn type_name(row: &ListedRow) -> &'static str {
    match &row.collection {
        Some(collection) => collection.collection_type.name(),
        None => inline_type_name(row.kind),
    }
}

/// Executes the Redis `KEYS` command. It reads page by page, so it does not stall the shard, and its
/// result is not a snapshot.
pub(crate) async fn keys(database: Option<&Database<'_>>, pattern: &[u8]) -> RespResult {
    let pattern = KeyPattern::parse(pattern)?;
    let mut keys = Vec::new();
    if let Some(database) = database {
        let mut pages = KeyPages::matching(database, &pattern, None, MAX_KEY_PAGE_ROWS);
        while let Some(page) = pages.next().await? {
            let found = pattern.select(&page.rows).await;
            match database.client.replies.admit(RespValue::Array(found), true) {
                RespValue::Array(found) => keys.extend(found),
                error => return Err(error),
            }
        }
    }
    Ok(RespValue::Array(keys))
}

/// Executes the Redis `RANDOMKEY` command. In a quorum keyspace, it picks one of the first keys.
pub(crate) async fn random_key(database: &Database<'_>) -> RespResult {
    let random = database.client.node.local.env.random() as usize;
    if database.layout.mode == Mode::Strong {
        authorize_all_keys(database, "randomkey", false)?;
        let mut shards: Vec<PartitionId> = partition_ids(database.layout.shard_count()).collect();
        let first = random % shards.len();
        shards.rotate_left(first);
        for shard in shards {
            let reply = shard::execute_one(database, shard, bare_command("randomkey")).await;
            if reply != RespValue::Null {
                return Ok(reply);
            }
        }
        return Ok(RespValue::Null);
    }
    let mut pages = KeyPages::matching(database, &KeyPattern::ALL, None, MAX_LIST_ROWS);
    while let Some(KeyPage { rows, .. }) = pages.next().await? {
        if !rows.is_empty() {
            return Ok(RespValue::Bulk(rows[random % rows.len()].key.to_bytes()));
        }
    }
    Ok(RespValue::Null)
}

/// Executes the Redis `DBSIZE` command. The shards of a strong keyspace know their numbers of keys,
/// whereas the keys of a quorum keyspace must be counted.
pub(crate) async fn count_keys(database: &Database<'_>) -> RespResult {
    if database.layout.mode == Mode::Strong {
        authorize_all_keys(database, "dbsize", false)?;
        if database.layout.shard_count() > 1 {
            let listing = &database.client.node.listing;
            let wait = || listing.wait_for_transactions(database.options.clone());
            database.client.unless_abandoned(wait).await.map_err(read_error_reply)?;
        }
        let mut calls = Vec::new();
        for shard in partition_ids(database.layout.shard_count()) {
            calls.push(shard::execute_one(database, shard, bare_command("dbsize")));
        }
        return Ok(combine_parts(join_all(calls).await, 0, 0));
    }
    let request = ListRequest { count_only: true, ..ListRequest::default() };
    let mut pages = KeyPages::new(database, request);
    let mut count = 0;
    while let Some(page) = pages.next().await? {
        count += page.count;
    }
    Ok(RespValue::count(count))
}

/// Executes the Redis `FLUSHDB` or `FLUSHALL` command on the databases in `names`. It deletes nothing
/// unless the caller may delete all of their keys.
pub(crate) async fn flush(
    client: DatabaseClient<'_>,
    names: &[DatabaseName],
    arguments: &[Argument],
) -> RespResult {
    check_flush_mode(arguments)?;
    let mut databases = Vec::new();
    for name in names {
        if let Some(database) = Database::open(client, name).await? {
            authorize_all_keys(&database, "flushdb", true)?;
            databases.push(database);
        }
    }
    let mut has_deleted = false;
    for database in &databases {
        let Err(error) = delete_all_keys(database, &mut has_deleted).await else {
            client.node.range_deletes.record_event(database.options.keyspace_name());
            continue;
        };
        let reply = error_reply(error);
        // The error may state that the request had no effect, but earlier requests may have deleted
        // keys.
        let summary = "the flush is incomplete, and must be repeated; its last step failed with";
        return Err(if has_deleted { partial_reply(summary, &reply) } else { reply });
    }
    Ok(OK)
}

/// Deletes all keys in batches. A shard's first batch is large, so most flushes of a single shard are
/// atomic. Sets `has_deleted` once a request may have deleted keys and has succeeded.
async fn delete_all_keys(
    database: &Database<'_>,
    has_deleted: &mut bool,
) -> Result<(), RequestError> {
    let layout = database.layout;
    let state = database.client.node.cluster.system_state();
    let has_large_batches = state.is_some_and(|state| state.version() >= BatchSize::LARGE_VERSION);
    let mut start = None;
    if layout.mode == Mode::Quorum {
        loop {
            start = delete_batch(database, BatchExtent::LargePage, start, has_deleted).await?;
            if start.is_none() {
                return Ok(());
            }
        }
    } else if layout.shard_count() != 1 {
        // Most databases are so small that this is faster than a command for each shard.
        start = delete_batch(database, BatchExtent::Ordinary, None, has_deleted).await?;
        if start.is_none() {
            return Ok(());
        }
    } else if !has_large_batches {
        // Until an upgrade is finalized, only the command for transactions is atomic. A call that
        // fails without a reply may still take effect, so no batches may follow it.
        let flush = [bare_command("flushdb")];
        if shard::call(database, PartitionId(0), &flush, Duration::ZERO).await?.replies == [OK] {
            *has_deleted = true;
            return Ok(());
        }
    }
    for shard in partition_ids(layout.shard_count()) {
        let batch = |size| BatchExtent::Shard(ShardBatch { keyspace: layout.id, shard, size });
        let first = batch(if has_large_batches { BatchSize::Large } else { BatchSize::Ordinary });
        let mut cursor = delete_batch(database, first, start.clone(), has_deleted).await?;
        while cursor.is_some() {
            cursor =
                delete_batch(database, batch(BatchSize::Ordinary), cursor, has_deleted).await?;
        }
    }
    Ok(())
}

/// Deletes the batch of keys at `cursor`, and returns the next cursor.
async fn delete_batch(
    database: &Database<'_>,
    extent: BatchExtent,
    cursor: Option<String>,
    has_deleted: &mut bool,
) -> Result<Option<String>, RequestError> {
    let request = DeleteRangeRequest { all: true, cursor, ..DeleteRangeRequest::default() };
    let deletes = &database.client.node.range_deletes;
    let delete = || deletes.delete_range_in(extent, request, database.options.clone());
    let batch = database.client.unless_abandoned(delete).await?;
    *has_deleted |= batch.deleted > 0;
    Ok(batch.cursor)
}

fn authorize_all_keys(database: &Database<'_>, command: &str, writes: bool) -> RespResult<()> {
    let reject =
        |error| database.recorder().reject_unit(&bare_command(command), error_reply(error));
    database.authorize_all_keys(writes).map_err(reject)
}

/// Returns a command that has no arguments.
pub(crate) fn bare_command(name: &str) -> Unit {
    Unit::Command(std::iter::once(Argument::new(name.as_bytes())).collect())
}
