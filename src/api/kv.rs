//! The `coterie.v1.Kv` gRPC service. It converts each gRPC call into a request for the node, and
//! converts the node's reply into the gRPC response.

use std::mem::take;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::group::command::Action;
use coterie_core::group::reply::TxnOpResult;
use coterie_core::kv::{self, Guarantee, Operation, Reply, RequestError, RequestOptions};
use coterie_core::listing::MAX_LIST_ROWS;
use coterie_core::types::{Key, NodeId, Version};
use coterie_core::watch::{KeySelection, WatchEvent};
use coterie_node::frontend::admission::check_item_count;
use coterie_node::frontend::batch::{BatchItem, execute_batch};
use coterie_node::service::Node;
use coterie_node::service::listing::{KeyPage, ListRequest, ListedRow};
use coterie_node::service::watch::{
    LogEntryChanges, LostWatchPosition, Watch, WatchMessage, WatchRequest, WatchUpdate,
};
use coterie_proto::v1;
use coterie_proto::v1::kv_server::Kv;
use coterie_proto::v1::watch_response::Kind as WatchResponseKind;
use futures_util::stream::{self, Stream, StreamExt, try_unfold};
use tonic::codegen::BoxStream;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::{Request, Response, Status, Streaming};

use crate::batch::{self, BatchGetEncoder, BatchPutEncoder};
use crate::codec::{self, RequestOrigin, Result, ToProto, invalid, same_fields};
use crate::deadline::grpc_service;
use crate::error::{self, GrpcResult, error_to_status};
use crate::pipeline;

/// The implementation of the `Kv` gRPC service.
#[derive(Clone)]
pub(crate) struct KvService {
    pub(crate) node: Arc<Node>,
}

/// Returns the client address of `leader`, or `None` if there is no leader or it is not a cluster
/// member. Clients use the address to send their next request directly to the leader.
pub(crate) fn leader_address(node: &Node, leader: Option<NodeId>) -> Option<SocketAddr> {
    // Fast path: most requests go to quorum keyspaces, which have no leader.
    let leader = leader?;
    Some(node.cluster().system_state()?.members().get(&leader)?.member.client_address)
}

/// Returns the client address of the leader of `key`'s partition, to attach to an error response.
///
/// A successful reply names the leader, but an error does not, so the leader is looked up here.
/// Returns `None` unless `error` is one that only strong keyspaces produce.
pub(crate) fn leader_for_error(node: &Node, key: &Key, error: &RequestError) -> Option<SocketAddr> {
    match error {
        RequestError::ConditionFailed { .. }
        | RequestError::WrongValue { .. }
        | RequestError::Session(_)
        | RequestError::NoLeader { .. }
        | RequestError::OutcomeUnknown { .. } => {
            leader_address(node, node.cluster().leader_for_key(key))
        }
        // All other errors can also occur in quorum keyspaces, which have no leader to report.
        _ => None,
    }
}

/// Adds the leader's address, if known, to the response metadata.
fn insert_leader_address(metadata: &mut MetadataMap, address: Option<SocketAddr>) {
    let value = address.and_then(|addr| AsciiMetadataValue::try_from(addr.to_string()).ok());
    if let Some(value) = value {
        metadata.insert(coterie_proto::LEADER_HEADER, value);
    }
}

grpc_service! { Kv for KvService as (node, origin):

    async fn put(request: v1::PutRequest) -> v1::PutResponse {
        let guarantee = codec::quorum_guarantee(request.level, request.w, request.sloppy)?
            .combine(codec::write_guarantee(request.session, request.condition)?)?;
        let options = codec::request_options(request.keyspace, guarantee, &request.context, origin)?;
        let operation = put_operation(request.data, request.ttl_ms)?;
        let respond = |key, _, receipt| v1::PutResponse { key, receipt };
        execute_single(node, request.key, operation, options, respond).await?
    }

    async fn get(request: v1::GetRequest) -> v1::GetResponse {
        let guarantee = codec::quorum_guarantee(request.level, request.r, None)?
            .combine(codec::read_guarantee(request.consistency, request.max_staleness_ms)?)?;
        let options = codec::request_options(request.keyspace, guarantee, &request.context, origin)?;
        let key = codec::parse_key(request.key.clone())?;
        let operation = Operation::Get { one: request.one };
        let reply = execute(node, kv::Request { key, operation, options }).await?;
        let elements = reply.elements();
        let Reply { value, siblings, receipt, .. } = reply;
        let Some(value) = value else {
            let mut status = error::key_not_found_status(&request.key, &receipt);
            insert_leader_address(status.metadata_mut(), leader_address(node, receipt.leader));
            return Err(status.into());
        };
        let leader = receipt.leader;
        let data = Some(value.into());
        let proto_receipt = Some(receipt.to_proto());
        let siblings = siblings.into_iter().map(Into::into).collect();
        let response = v1::GetResponse { key: request.key, data, receipt: proto_receipt, siblings, elements };
        response_with_leader(node, leader, response)
    }

    async fn exists(request: v1::ExistsRequest) -> v1::ExistsResponse {
        let guarantee = codec::quorum_guarantee(request.level, request.r, None)?
            .combine(codec::read_guarantee(request.consistency, request.max_staleness_ms)?)?;
        let options = codec::request_options(request.keyspace, guarantee, &request.context, origin)?;
        let respond = |key, reply: Reply, receipt| {
            let exists = reply.value.is_some();
            v1::ExistsResponse { key, exists, receipt }
        };
        execute_single(node, request.key, Operation::Exists, options, respond).await?
    }

    async fn delete(request: v1::DeleteRequest) -> v1::DeleteResponse {
        let guarantee = codec::quorum_guarantee(request.level, request.w, request.sloppy)?
            .combine(codec::write_guarantee(request.session, request.condition)?)?;
        let options = codec::request_options(request.keyspace, guarantee, &request.context, origin)?;
        let respond = |key, _, receipt| v1::DeleteResponse { key, receipt };
        execute_single(node, request.key, Operation::Delete, options, respond).await?
    }

    async fn increment(request: v1::IncrementRequest) -> v1::IncrementResponse {
        let guarantee = codec::quorum_guarantee(request.level, request.w, request.sloppy)?
            .combine(codec::write_guarantee(request.session, request.condition)?)?;
        let options = codec::request_options(request.keyspace, guarantee, &request.context, origin)?;
        let operation = Operation::Increment { by: request.by.unwrap_or(1) };
        let respond =
            |key, reply: Reply, receipt| v1::IncrementResponse { key, total: reply.count, receipt };
        execute_single(node, request.key, operation, options, respond).await?
    }

    async fn update_set(request: v1::UpdateSetRequest) -> v1::UpdateSetResponse {
        let guarantee = codec::quorum_guarantee(request.level, request.w, request.sloppy)?
            .combine(codec::write_guarantee(request.session, request.condition)?)?;
        let options = codec::request_options(request.keyspace, guarantee, &request.context, origin)?;
        let operation = batch::build_set_update(request.add, request.remove, node.limits())?;
        let respond = |key, reply: Reply, receipt| {
            let size = reply.count.unsigned_abs();
            v1::UpdateSetResponse { key, size, receipt }
        };
        execute_single(node, request.key, operation, options, respond).await?
    }

    async fn append(request: v1::AppendRequest) -> v1::AppendResponse {
        let guarantee = codec::write_guarantee(request.session, request.condition)?;
        let options = codec::request_options(request.keyspace, guarantee, "", origin)?;
        let operation = single_operation(&request.key, Action::Append(codec::parse_value(request.data)?))?;
        let respond = |key, reply: Reply, receipt| {
            let value_bytes = reply.final_value_bytes();
            v1::AppendResponse { key, value_bytes, receipt }
        };
        execute_single(node, request.key, operation, options, respond).await?
    }

    async fn compare_and_set(request: v1::CompareAndSetRequest) -> v1::CompareAndSetResponse {
        let guarantee = codec::write_guarantee(request.session, None)?;
        let options = codec::request_options(request.keyspace, guarantee, "", origin)?;
        let missing =
            || invalid("expect", "a condition is required; use Put or Delete to write without one");
        let expect = codec::parse_condition(request.expect.ok_or_else(missing)?)?;
        let new_value = request.data.map(Into::into);
        let operation = single_operation(&request.key, Action::CompareAndSet { expect, new_value })?;
        let respond = |key, _, receipt| v1::CompareAndSetResponse { key, receipt };
        execute_single(node, request.key, operation, options, respond).await?
    }

    async fn get_and_set(request: v1::GetAndSetRequest) -> v1::GetAndSetResponse {
        let guarantee = codec::write_guarantee(request.session, request.condition)?;
        let options = codec::request_options(request.keyspace, guarantee, "", origin)?;
        let operation = single_operation(&request.key, Action::GetAndSet(codec::parse_value(request.data)?))?;
        let respond = |key, mut reply: Reply, receipt| {
            let TxnOpResult { existed, previous, .. } = reply.results.pop().unwrap_or_default();
            v1::GetAndSetResponse { key, existed, data: previous.map(Into::into), receipt }
        };
        execute_single(node, request.key, operation, options, respond).await?
    }

    async fn transact(request: v1::TransactRequest) -> v1::TransactResponse {
        let v1::TransactRequest { keyspace, operations, session } = request;
        check_item_count("operations", operations.len(), node.limits())?;
        let options = codec::request_options(keyspace, codec::write_guarantee(session, None)?, "", origin)?;
        let Reply { results, receipt, .. } = execute(node, codec::parse_transaction(operations, options)?).await?;
        let leader = receipt.leader;
        let results = results.into_iter().map(ToProto::to_proto).collect();
        response_with_leader(node, leader, v1::TransactResponse { results, receipt: Some(receipt.to_proto()) })
    }

    async fn batch_get(request: v1::BatchGetRequest) -> v1::BatchGetResponse {
        let v1::BatchGetRequest { keys, level, r, keyspace } = request;
        check_item_count("keys", keys.len(), node.limits())?;
        let options = codec::request_options(keyspace, codec::quorum_guarantee(level, r, None)?, "", origin)?;
        let items = keys.into_iter().map(|key| batch::parse_item(key, Operation::Get { one: false })).collect();
        v1::BatchGetResponse { results: execute_batch::<BatchGetEncoder>(node, items, &options).await? }
    }

    async fn batch_put(request: v1::BatchPutRequest) -> v1::BatchPutResponse {
        let v1::BatchPutRequest { items, level, w, sloppy, keyspace } = request;
        check_item_count("items", items.len(), node.limits())?;
        let options = codec::request_options(keyspace, codec::quorum_guarantee(level, w, sloppy)?, "", origin)?;
        let items = items.into_iter().map(parse_put_item).collect();
        v1::BatchPutResponse { results: execute_batch::<BatchPutEncoder>(node, items, &options).await? }
    }

    async fn list(message: v1::ListRequest) -> v1::ListResponse {
        let (request, options) = parse_list_request(message, origin)?;
        page_to_proto(node.listing().list_keys(request, options).await?)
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

    async fn watch(request: v1::WatchRequest) -> BoxStream<v1::WatchResponse> {
        let v1::WatchRequest { keyspace, selection, from } = request;
        // The client's deadline applies only to setting up the watch.
        let options = codec::request_options(keyspace, Guarantee::Default, "", origin)?;
        let selection = match selection {
            Some(v1::watch_request::Selection::Key(key)) => KeySelection::Key(codec::parse_key(key)?),
            Some(v1::watch_request::Selection::Prefix(prefix)) => KeySelection::Prefix(prefix.into()),
            None => KeySelection::Prefix(Bytes::new()),
        };
        let from = (!from.is_empty()).then_some(from);
        let watch = node.watches().watch(WatchRequest { selection, from }, options).await?;
        let kind = Some(WatchResponseKind::Created(v1::WatchCreated {}));
        let created = v1::WatchResponse { kind, token: watch.resume_token() };
        Box::pin(watch_stream(watch, created)) as BoxStream<v1::WatchResponse>
    }

    with async fn pipeline(
        &self,
        calls: Request<Streaming<v1::PipelineRequest>>,
    ) -> GrpcResult<BoxStream<v1::PipelineResponse>> {
        Ok(Response::new(pipeline::serve(self.clone(), &self.node, calls)))
    }
}

/// Executes a single-key operation and builds the gRPC response by calling `respond` with the key,
/// the node's reply and the receipt (the metadata about how the request was served).
async fn execute_single<T>(
    node: &Node,
    key: String,
    operation: Operation,
    options: RequestOptions,
    respond: impl FnOnce(String, Reply, Option<v1::Receipt>) -> T,
) -> Result<Response<T>, Status> {
    let request = kv::Request {
        key: codec::parse_key(key.clone()).map_err(error_to_status)?,
        operation,
        options,
    };
    let mut reply = execute(node, request).await?;
    let leader = reply.receipt.leader;
    let receipt = Some(take(&mut reply.receipt).to_proto());
    Ok(response_with_leader(node, leader, respond(key, reply, receipt)))
}

/// Executes a request. On error, adds the address of the partition's leader to the status.
async fn execute(node: &Node, request: kv::Request) -> Result<Reply, Status> {
    let key = request.key.clone();
    node.kv().call(request).await.map_err(|error| {
        let address = leader_for_error(node, &key, &error);
        let mut status = error_to_status(error);
        insert_leader_address(status.metadata_mut(), address);
        status
    })
}

/// Wraps a message in a response whose metadata names the leader, if there is one.
fn response_with_leader<T>(node: &Node, leader: Option<NodeId>, message: T) -> Response<T> {
    let mut response = Response::new(message);
    insert_leader_address(response.metadata_mut(), leader_address(node, leader));
    response
}

/// Builds a put operation. The node validates the TTL.
fn put_operation(data: Option<impl Into<Bytes>>, ttl_ms: Option<u64>) -> Result<Operation> {
    Ok(Operation::Put { value: codec::parse_value(data)?, ttl: ttl_ms.map(Duration::from_millis) })
}

/// Builds a transaction with a single operation.
fn single_operation(key: &str, action: Action) -> Result<Operation> {
    Ok(Operation::Transact(vec![(codec::parse_key(key.to_owned())?, action)]))
}

/// Parses one item of a `BatchPut` request. A missing value fails only that item.
fn parse_put_item(v1::BatchPutItem { key, data, ttl_ms }: v1::BatchPutItem) -> BatchItem {
    match put_operation(data, ttl_ms) {
        Ok(operation) => batch::parse_item(key, operation),
        Err(error) => {
            // This operation is never executed. It only determines the required permissions.
            let operation = Operation::Put { value: Bytes::new(), ttl: None };
            BatchItem { key: Key::from(key), operation, rejection: Some(error) }
        }
    }
}

fn parse_list_request(
    message: v1::ListRequest,
    origin: RequestOrigin,
) -> Result<(ListRequest, RequestOptions)> {
    let guarantee = codec::quorum_guarantee(message.level, message.r, None)?
        .combine(codec::read_guarantee(message.consistency, message.max_staleness_ms)?)?;
    let options = codec::request_options(message.keyspace, guarantee, "", origin)?;
    let request = ListRequest {
        prefix: Bytes::from(message.prefix),
        limit: (message.limit > 0).then_some(message.limit),
        cursor: (!message.cursor.is_empty()).then_some(message.cursor),
        keys_only: message.keys_only,
    };
    Ok((request, options))
}

/// Fetches the next page of a scan. Also returns the request for the following page. That request
/// is `None` if there are no more keys or the scan has reached its row limit.
async fn next_page(
    node: &Node,
    request: ListRequest,
    options: RequestOptions,
) -> Result<(v1::ListResponse, Option<ListRequest>)> {
    node.draining().check_not_drained()?;
    let limit = Some(request.limit.unwrap_or(MAX_LIST_ROWS).min(MAX_LIST_ROWS));
    let listing =
        node.listing().list_keys(ListRequest { limit, ..request.clone() }, options).await?;
    let rows = u32::try_from(listing.rows.len()).unwrap_or(u32::MAX);
    let limit = request.limit.map(|limit| limit.saturating_sub(rows));
    let cursor = listing.cursor.clone().filter(|_| limit != Some(0));
    let remaining = cursor.map(|cursor| ListRequest { limit, cursor: Some(cursor), ..request });
    Ok((page_to_proto(listing), remaining))
}

/// Converts one page of a key listing to its protobuf response.
fn page_to_proto(listing: KeyPage) -> v1::ListResponse {
    let row = |row: ListedRow| {
        same_fields!(v1::ListedRow, row => key version siblings is_set,
            data: row.value.map(Into::into), expires_at_ms: row.expires_at.to_proto())
    };
    let rows = listing.rows.into_iter().map(row).collect();
    v1::ListResponse { rows, cursor: listing.cursor.unwrap_or_default() }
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
    let WatchMessage { update: kind, token } = message;
    let kind = match kind {
        WatchUpdate::Changes(changes) => {
            let events = flatten_changes(changes).map(|(key, value, version)| v1::WatchEvent {
                key,
                data: value.map(Into::into),
                version,
            });
            WatchResponseKind::Changes(v1::WatchChanges { events: events.collect() })
        }
        WatchUpdate::Progress => WatchResponseKind::Progress(v1::WatchProgress {}),
        WatchUpdate::Lost(LostWatchPosition { partition, position, oldest }) => {
            let partition = u32::from(partition.0);
            WatchResponseKind::Lost(v1::WatchLost {
                partition,
                position: position.0,
                oldest: oldest.0,
            })
        }
        WatchUpdate::Ended(error) => return Err(error_to_status(error)),
    };
    Ok(v1::WatchResponse { kind: Some(kind), token })
}

/// Flattens changes into `(key, new value, version)` tuples. The value is `None` for a deletion.
pub(crate) fn flatten_changes(
    changes: Vec<LogEntryChanges>,
) -> impl Iterator<Item = (String, Option<Bytes>, String)> {
    changes.into_iter().flat_map(|LogEntryChanges { entry, .. }| {
        let version = Version::from(entry.revision).to_string();
        let event =
            move |change: WatchEvent| (change.key.to_string(), change.value, version.clone());
        entry.events.into_iter().map(event)
    })
}
