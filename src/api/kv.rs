//! The `coterie.v1.Kv` gRPC service. It converts each gRPC call into a request for the node, and
//! converts the node's reply into the gRPC response.
//!
//! The server passes `Kv/Pipeline` streams directly to the `pipeline` module instead, and the
//! calls that become a single request, such as `Put` and `Get`, to the `unary` module.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::collection::ValueKind;
use coterie_core::collection::summary::ReportedValue;
use coterie_core::kv::{Guarantee, Operation, Reply, RequestOptions};
use coterie_core::listing::MAX_LIST_ROWS;
use coterie_core::shard::watch::{KeySelection, WatchEvent};
use coterie_core::types::{Expiry, Key, RowVersion, Version};
use coterie_node::frontend::admission::check_item_count;
use coterie_node::frontend::batch::{BatchItem, execute_batch};
use coterie_node::service::Node;
use coterie_node::service::listing::{KeyBounds, KeyPage, ListRequest, ListedRow};
use coterie_node::service::range_delete::{DeleteRangeRequest, DeletedBatch};
use coterie_node::service::requests::rejections::note_keyspace;
use coterie_node::service::watch::{
    LogEntryChanges, LostWatchPosition, QuorumEvent, QuorumProgress, SnapshotRow, Watch,
    WatchMessage, WatchRequest, WatchUpdate,
};
use coterie_proto::v1::kv_server::Kv;
use coterie_proto::v1::watch_request::Selection;
use coterie_proto::v1::watch_response::Kind as WatchResponseKind;
use coterie_proto::{KeyFields, v1};
use futures_util::stream::{self, Stream, StreamExt, try_unfold};
use tonic::Status;
use tonic::codegen::BoxStream;

use crate::batch::{self, BatchGetEncoder, BatchPutEncoder};
use crate::codec::{self, RequestOrigin, Result, ToProto, same_fields};
use crate::deadline::grpc_service;
use crate::error::error_to_status;
use crate::{elements, idle_streams, record};

/// The implementation of the `Kv` gRPC service.
#[derive(Clone)]
pub(crate) struct KvService {
    pub(crate) node: Arc<Node>,
}

grpc_service! { Kv for KvService as (node, origin),
    inspect(message) note_keyspace(&message.keyspace);

    async fn batch_get(request: v1::BatchGetRequest) -> v1::BatchGetResponse {
        let v1::BatchGetRequest { keys, keys_bytes, level, read_quorum, keyspace } = request;
        let items = batch::parse_get_items(&keys, &keys_bytes, node.limits())?;
        let guarantee = codec::quorum_guarantee(level, read_quorum, None)?;
        let options = codec::request_options(keyspace, guarantee, "", origin)?;
        v1::BatchGetResponse { results: execute_batch::<BatchGetEncoder>(node, items, &options).await? }
    }

    async fn batch_put(request: v1::BatchPutRequest) -> v1::BatchPutResponse {
        let v1::BatchPutRequest { items, level, write_quorum, sloppy, keyspace } = request;
        check_item_count("items", items.len(), node.limits())?;
        let guarantee = codec::quorum_guarantee(level, write_quorum, sloppy)?;
        let options = codec::write_options(keyspace, guarantee, origin)?;
        let items = items.into_iter().map(parse_put_item).collect();
        v1::BatchPutResponse { results: execute_batch::<BatchPutEncoder>(node, items, &options).await? }
    }

    async fn list(message: v1::ListRequest) -> v1::ListResponse {
        let (request, options) = parse_list_request(message, origin)?;
        page_to_proto(node.listing.list_keys(request, options).await?)
    }

    async fn scan(message: v1::ListRequest) -> BoxStream<v1::ListResponse> {
        let (request, options) = parse_list_request(message, origin)?;
        // Do not apply the client's deadline to the individual pages. The deadline covers the whole
        // stream, and the gRPC transport enforces it.
        let options = RequestOptions { timeout: None, ..options };
        // Fetch each page only when the client is ready for it, so that the node does not have to
        // wait for a slow client or buffer pages for it.
        let node = Arc::clone(node);
        let next = move |remaining: Option<ListRequest>| {
            let node = Arc::clone(&node);
            let options = options.clone();
            async move {
                let Some(request) = remaining else { return Ok::<_, Status>(None) };
                Ok(Some(next_page(&node, request, options).await.map_err(error_to_status)?))
            }
        };
        Box::pin(try_unfold(Some(request), next)) as BoxStream<v1::ListResponse>
    }

    async fn list_elements(request: v1::ListElementsRequest) -> v1::ListElementsResponse {
        elements::list_elements(node, request, origin).await?
    }

    async fn put_elements(request: v1::PutElementsRequest) -> v1::PutElementsResponse {
        elements::put_elements(node, request, origin).await?
    }

    async fn append_entry(request: v1::AppendEntryRequest) -> v1::AppendEntryResponse {
        elements::append_entry(node, request, origin).await?
    }

    async fn delete_range(message: v1::DeleteRangeRequest) -> v1::DeleteRangeResponse {
        let (request, options) = parse_delete_range_request(message, origin)?;
        let DeletedBatch { deleted, cursor } = node.range_deletes.delete_range(request, options).await?;
        v1::DeleteRangeResponse { deleted, cursor: cursor.unwrap_or_default() }
    }

    async fn watch(request: v1::WatchRequest) -> BoxStream<v1::WatchResponse> {
        let v1::WatchRequest { keyspace, selection, from, snapshot, since_ms } = request;
        // The client's deadline applies only to setting up the watch.
        let options = codec::request_options(keyspace, Guarantee::Default, "", origin)?;
        let selection = parse_watch_selection(selection)?;
        let from = (!from.is_empty()).then_some(from);
        let since = (since_ms > 0).then(|| Duration::from_millis(since_ms));
        let mut watch = node.watches.watch(WatchRequest { selection, from, snapshot, since }, options).await?;
        let start_time_ms = watch.start_time_ms().unwrap_or_default();
        let kind = Some(WatchResponseKind::Created(v1::WatchCreated { start_time_ms }));
        let created = v1::WatchResponse { kind, token: watch.resume_token(), partial: watch.is_partial() };
        let budget = watch.budget();
        let mut response = idle_streams::respond::<v1::WatchResponse>(move |connection| {
            watch.set_connection(connection);
            Box::pin(watch_stream(watch, created))
        });
        response.extensions_mut().insert(budget);
        response
    }
}

/// Parses one item of a `BatchPut` request. A missing value or an invalid TTL fails only that item.
fn parse_put_item(
    v1::BatchPutItem { key, key_bytes, data, ttl_ms, no_ttl, expires_at_ms }: v1::BatchPutItem,
) -> BatchItem {
    let ttl = codec::parse_expiry(ttl_ms, no_ttl, expires_at_ms);
    match codec::parse_value(data).and_then(|value| Ok(Operation::Put { value, ttl: ttl? })) {
        Ok(operation) => batch::parse_item(&key, &key_bytes, operation),
        Err(error) => {
            // This operation is never executed. It only determines the required permissions.
            let operation = Operation::Put { value: Bytes::new(), ttl: None };
            BatchItem { rejection: Some(error), ..batch::parse_item(&key, &key_bytes, operation) }
        }
    }
}

fn parse_list_request(
    message: v1::ListRequest,
    origin: RequestOrigin,
) -> Result<(ListRequest, RequestOptions)> {
    let guarantee = codec::quorum_guarantee(message.level, message.read_quorum, None)?
        .combine(codec::read_guarantee(message.consistency, message.max_staleness_ms)?)?;
    let options = codec::request_options(message.keyspace, guarantee, "", origin)?;
    let bounds = KeyBounds {
        prefix: codec::parse_text_or_bytes("prefix", message.prefix, message.prefix_bytes)?,
        start: codec::parse_text_or_bytes("start", message.start, message.start_bytes)?,
        end: codec::parse_text_or_bytes("end", message.end, message.end_bytes)?,
    };
    let request = ListRequest {
        bounds,
        reverse: message.reverse,
        limit: (message.limit > 0).then_some(message.limit),
        cursor: (!message.cursor.is_empty()).then_some(message.cursor),
        keys_only: message.keys_only,
        count_only: message.count_only,
    };
    Ok((request, options))
}

fn parse_delete_range_request(
    message: v1::DeleteRangeRequest,
    origin: RequestOrigin,
) -> Result<(DeleteRangeRequest, RequestOptions)> {
    let guarantee = codec::quorum_guarantee(message.level, message.write_quorum, None)?;
    let options = match message.dry_run {
        true => codec::request_options(message.keyspace, guarantee, "", origin)?,
        false => codec::write_options(message.keyspace, guarantee, origin)?,
    };
    let bounds = KeyBounds {
        prefix: parse_delete_bound("prefix", message.prefix, message.prefix_bytes)?,
        start: parse_delete_bound("start", message.start, message.start_bytes)?,
        end: parse_delete_bound("end", message.end, message.end_bytes)?,
    };
    let cursor = (!message.cursor.is_empty()).then_some(message.cursor);
    let v1::DeleteRangeRequest { all, atomic, dry_run, .. } = message;
    Ok((DeleteRangeRequest { bounds, all, atomic, dry_run, cursor }, options))
}

/// Parses one bound of a range delete. The result is empty if the bound is absent.
fn parse_delete_bound(
    name: &'static str,
    text: Option<String>,
    bytes: Option<Bytes>,
) -> Result<Bytes> {
    if text.is_none() && bytes.is_none() {
        return Ok(Bytes::new());
    }
    let bound =
        codec::parse_text_or_bytes(name, text.unwrap_or_default(), bytes.unwrap_or_default())?;
    codec::check_delete_bound(name, &bound)?;
    Ok(bound)
}

/// Fetches the next page of a scan. Also returns the request for the following page. That request
/// is `None` if there are no more keys or the scan has reached its row limit.
async fn next_page(
    node: &Node,
    request: ListRequest,
    options: RequestOptions,
) -> Result<(v1::ListResponse, Option<ListRequest>)> {
    node.draining.check_not_drained()?;
    let page_rows = request.limit.unwrap_or(MAX_LIST_ROWS).min(MAX_LIST_ROWS);
    let limit = if request.count_only { request.limit } else { Some(page_rows) };
    let listing = node.listing.list_keys(ListRequest { limit, ..request.clone() }, options).await?;
    let rows = u32::try_from(listing.count).unwrap_or(u32::MAX);
    let limit = request.limit.map(|limit| limit.saturating_sub(rows));
    let cursor = listing.cursor.clone().filter(|_| limit != Some(0));
    let remaining = cursor.map(|cursor| ListRequest { limit, cursor: Some(cursor), ..request });
    Ok((page_to_proto(listing), remaining))
}

/// Converts one page of a key listing to its protobuf response.
fn page_to_proto(listing: KeyPage) -> v1::ListResponse {
    let row = |row: ListedRow| {
        let KeyFields { key, key_bytes } = KeyFields::new(row.key.as_bytes());
        same_fields!(v1::ListedRow, row => version siblings collection, key: key, key_bytes: key_bytes,
            is_set: row.kind == ValueKind::InlineSet,
            fields: record::fields_to_proto(row.fields),
            data: row.value.map(Into::into), expires_at_ms: row.expires_at.to_proto())
    };
    let rows = listing.rows.into_iter().map(row).collect();
    v1::ListResponse { rows, count: listing.count, cursor: listing.cursor.unwrap_or_default() }
}

fn parse_watch_selection(selection: Option<Selection>) -> Result<KeySelection> {
    Ok(match selection {
        Some(Selection::Key(key)) => KeySelection::Key(codec::parse_key(&key)?),
        Some(Selection::KeyBytes(key)) => KeySelection::Key(codec::parse_key_fields("", &key)?),
        Some(Selection::Prefix(prefix)) => KeySelection::Prefix(prefix.into()),
        Some(Selection::PrefixBytes(prefix)) => KeySelection::Prefix(prefix),
        None => KeySelection::Prefix(Bytes::new()),
    })
}

/// Returns the response stream of a watch. The first message is `created`, which carries the resume
/// token for the position at which the watch starts.
fn watch_stream(
    watch: Watch,
    created: v1::WatchResponse,
) -> impl Stream<Item = Result<v1::WatchResponse, Status>> + Send {
    let updates = stream::unfold(watch, move |mut watch| async move {
        let message = watch.next().await?;
        Some((watch_response(message), watch))
    });
    stream::once(async { Ok(created) }).chain(updates)
}

/// Converts a watch message to its protobuf response.
fn watch_response(message: WatchMessage) -> Result<v1::WatchResponse, Status> {
    let WatchMessage { update: kind, token, is_partial } = message;
    let kind = match kind {
        WatchUpdate::Changes(changes) => changes_to_proto(FlatEvent::from_changes(changes)),
        WatchUpdate::Snapshot(rows) => changes_to_proto(FlatEvent::from_snapshot(rows)),
        WatchUpdate::Rows(events) => changes_to_proto(FlatEvent::from_quorum(events)),
        WatchUpdate::SnapshotComplete => {
            WatchResponseKind::SnapshotComplete(v1::WatchSnapshotComplete {})
        }
        WatchUpdate::Progress => WatchResponseKind::Progress(v1::WatchProgress::default()),
        WatchUpdate::QuorumProgress(progress) => WatchResponseKind::Progress(v1::WatchProgress {
            mark: format_mark(progress),
            stalled_partitions: progress.stalled_partitions,
        }),
        WatchUpdate::Lost(loss) => {
            let LostWatchPosition { partition, position, oldest } = loss.position();
            WatchResponseKind::Lost(v1::WatchLost {
                shard: partition.0.into(),
                position: position.0,
                oldest: oldest.0,
                reason: loss.to_string(),
            })
        }
        WatchUpdate::Ended(error) => return Err(error_to_status(error)),
    };
    Ok(v1::WatchResponse { kind: Some(kind), token, partial: is_partial })
}

/// Formats the mark as a version, so that a consumer can compare it with those of events.
pub(crate) fn format_mark(progress: QuorumProgress) -> String {
    Version { timestamp: progress.mark, ..Version::NONE }.to_string()
}

fn changes_to_proto(events: Vec<FlatEvent>) -> WatchResponseKind {
    let to_proto = |mut event: FlatEvent| {
        let values_context =
            codec::take_values_context(&mut event.quorum.context, &event.quorum.siblings);
        let KeyFields { key, key_bytes } = KeyFields::new(event.key.as_bytes());
        v1::WatchEvent {
            time_ms: event.time_ms(),
            key,
            key_bytes,
            data: event.value.bytes.map(Into::into),
            collection: event.value.collection.to_proto(),
            version: event.version.to_string(),
            expired: event.is_expired,
            snapshot: event.is_snapshot,
            context: event.quorum.context.unwrap_or_default(),
            expires_at_ms: event.quorum.expires_at.map_or(0, |expiry| expiry.0),
            values: event.quorum.siblings.into_iter().map(Into::into).collect(),
            values_context,
            elements: event.quorum.elements,
            fields: record::fields_to_proto(event.value.fields),
        }
    };
    WatchResponseKind::Changes(v1::WatchChanges {
        events: events.into_iter().map(to_proto).collect(),
    })
}

/// A change or a value of a snapshot, in the form that gRPC and HTTP report for both.
pub(crate) struct FlatEvent {
    pub(crate) key: Key,
    /// The new value, which does not exist after a deletion or an expiry.
    pub(crate) value: ReportedValue,
    pub(crate) version: RowVersion,
    pub(crate) is_expired: bool,
    pub(crate) is_snapshot: bool,
    pub(crate) quorum: QuorumEventDetails,
}

/// The parts of an event that only quorum keyspaces have.
#[derive(Default)]
pub(crate) struct QuorumEventDetails {
    pub(crate) context: Option<String>,
    pub(crate) expires_at: Option<Expiry>,
    pub(crate) siblings: Vec<Bytes>,
    pub(crate) elements: Vec<String>,
}

impl FlatEvent {
    /// Returns when the change was made, in Unix milliseconds.
    pub(crate) fn time_ms(&self) -> u64 {
        self.version.latest_timestamp().wall_ms()
    }

    pub(crate) fn from_changes(changes: Vec<LogEntryChanges>) -> Vec<FlatEvent> {
        let events = changes.into_iter().flat_map(|LogEntryChanges { entry, .. }| {
            let version = RowVersion::from(Version::from(entry.revision));
            entry.events.into_iter().map(move |event| {
                let value = event.reported_value();
                let WatchEvent { key, is_expired, .. } = event;
                let quorum = QuorumEventDetails::default();
                FlatEvent { key, value, version, is_expired, is_snapshot: false, quorum }
            })
        });
        events.collect()
    }

    pub(crate) fn from_snapshot(rows: Vec<SnapshotRow>) -> Vec<FlatEvent> {
        let events = rows.into_iter().map(|SnapshotRow { key, value, version }| FlatEvent {
            key,
            value,
            version: version.into(),
            is_expired: false,
            is_snapshot: true,
            quorum: QuorumEventDetails::default(),
        });
        events.collect()
    }

    pub(crate) fn from_quorum(events: Vec<QuorumEvent>) -> Vec<FlatEvent> {
        let events = events.into_iter().map(|event| {
            let QuorumEvent { key, version, reply, is_snapshot, .. } = event;
            let value = reply.reported_value();
            let elements = reply.elements();
            let Reply { siblings, receipt, .. } = reply;
            let expires_at = receipt.expires_at;
            let is_expired = !value.exists() && expires_at.is_some();
            let quorum =
                QuorumEventDetails { context: receipt.context, expires_at, siblings, elements };
            FlatEvent { key, value, version, is_expired, is_snapshot, quorum }
        });
        events.collect()
    }
}
