//! Groups rows into requests, and writes the requests that have many rows.
//!
//! A quorum keyspace gets batches of independent puts. A strong keyspace gets one transaction for
//! each shard, which costs one Raft log entry instead of one for each row.

use std::collections::{BTreeMap, VecDeque};

use coterie_client::{Bytes, ClientError, FieldChange, PutItem};
use coterie_core::kv::request::MAX_UPDATE_OPERATIONS;
use coterie_core::time::ttl::MAX_TTL;
use coterie_primitives::placement::token_of;
use coterie_proto::states::KeyspaceKind;

use crate::cli::import::destination::Destination;
use crate::cli::import::row::{Content, Row, RowExpiry, hash_fields};

/// Maximum number of rows in a batch. By default, `--max-batch-keys` allows a transaction two
/// operations for each: a put and an expiry time.
pub(super) const MAX_BATCH_ROWS: usize = 500;

/// A batch ends at this size. A larger row is written on its own.
const MAX_BATCH_BYTES: usize = 256 << 10;

/// Maximum number of requests in flight, in addition to one unfilled batch for each shard.
const MAX_REQUESTS: usize = 256;

/// A transaction rejects an expiry time beyond the maximum TTL. This leaves a day for clock skew.
const MAX_TRANSACTION_TTL_MS: u64 = MAX_TTL.as_secs() * 1000 - 86_400_000;

/// The rows that are written together.
pub(super) enum Request {
    Single(Row),
    Batch(Vec<Row>),
}

/// Takes up to `max_rows` rows from the front of `pending`, and groups them into requests.
pub(super) fn take_requests(
    to: &Destination,
    pending: &mut VecDeque<Row>,
    max_rows: usize,
    max_batch_rows: usize,
) -> Vec<Request> {
    let mut requests = Vec::new();
    let mut batches: BTreeMap<Option<u16>, OpenBatch> = BTreeMap::new();
    for _ in 0..max_rows {
        let Some(row) = pending.pop_front_if(|_| requests.len() < MAX_REQUESTS) else { break };
        if max_batch_rows == 1 || !fits_in_batch(to, &row) {
            requests.push(Request::Single(row));
            continue;
        }
        let shard =
            to.shards.map(|shards| shards.partition_for_token(token_of(row.key.as_bytes())));
        let batch = batches.entry(shard).or_default();
        batch.bytes += row.memory_bytes();
        batch.rows.push(row);
        if batch.rows.len() == max_batch_rows || batch.bytes >= MAX_BATCH_BYTES {
            requests.push(Request::Batch(std::mem::take(batch).rows));
        }
    }
    let unfilled = batches.into_values().filter(|batch| !batch.rows.is_empty());
    requests.extend(unfilled.map(|batch| Request::Batch(batch.rows)));
    requests
}

#[derive(Default)]
struct OpenBatch {
    rows: Vec<Row>,
    bytes: usize,
}

fn fits_in_batch(to: &Destination, row: &Row) -> bool {
    // A transaction has no quorum options, so only a put reports that they do not apply.
    let fits_in_transaction = || {
        let is_near = |time_ms| time_ms <= to.now_ms() + MAX_TRANSACTION_TTL_MS;
        to.level.is_none() && to.write_quorum.is_none() && row.expiry.time_ms().is_none_or(is_near)
    };
    let is_supported = match (&row.content, to.kind) {
        (Content::Value(_), KeyspaceKind::Lww | KeyspaceKind::Record) => true,
        (Content::Value(_), KeyspaceKind::Strong) => fits_in_transaction(),
        (Content::Fields(fields), KeyspaceKind::Strong) => {
            fields.len() <= MAX_UPDATE_OPERATIONS && fits_in_transaction()
        }
        // The other writes depend on a read of their key, or are not part of a transaction.
        _ => false,
    };
    is_supported && row.memory_bytes() < MAX_BATCH_BYTES
}

/// Writes the rows of a [`Request::Batch`], and returns the result of each. Fails if the whole
/// request does.
pub(super) async fn write_batch(
    to: &Destination,
    rows: &[Row],
) -> Result<Vec<Result<(), ClientError>>, ClientError> {
    if to.kind == KeyspaceKind::Strong {
        let mut transaction = to.keyspace.transact();
        for row in rows {
            transaction = match &row.content {
                Content::Fields(fields) => {
                    let sets =
                        hash_fields(fields).map(|(name, value)| FieldChange::set(name, value));
                    transaction.delete(&row.key).update(&row.key, sets)
                }
                _ => transaction.put(&row.key, value_of(row)),
            };
            if row.expiry != RowExpiry::Default {
                transaction = transaction.expires_at_ms(&row.key, row.expiry.time_ms());
            }
        }
        transaction.await?;
        return Ok(vec![Ok(()); rows.len()]);
    }
    let items = rows.iter().map(|row| {
        let item = PutItem::new(&row.key, value_of(row));
        item.ttl(row.expiry.ttl()).expires_at_ms(row.expiry.time_ms())
    });
    let results = to.keyspace.put_many(items).level(to.level).write_quorum(to.write_quorum).await?;
    assert_eq!(results.len(), rows.len(), "a batch has one result for each item");
    Ok(results.into_iter().map(|result| result.map(drop)).collect())
}

fn value_of(row: &Row) -> Bytes {
    let Content::Value(value) = &row.content else {
        unreachable!("invariant: the other rows of a batch are values");
    };
    value.clone()
}
