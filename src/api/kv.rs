//! The gRPC data service: each call becomes a request, is served by the node, and its reply is
//! translated back.

use std::mem::take;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, Stream, StreamExt, try_unfold};
use tonic::codegen::BoxStream;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::{Request, Response, Status, Streaming};

use crate::api::batch::{self, ReplyBudget};
use crate::api::deadline::serve;
use crate::api::error::{self, Served};
use crate::api::pipeline;
use crate::codec::{self, Origin, Result, Told, invalid, same_fields};
use crate::node::service::Node;
use crate::node::service::listing::{ListRequest, ListedRow, Listing};
use crate::node::service::watch::{Changes, LostPosition, News, Watch, WatchMessage, WatchRequest};
use crate::proto::v1;
use crate::proto::v1::kv_server::Kv;
use crate::proto::v1::watch_response::News as WireNews;
use crate::protocol::group::command::Action;
use crate::protocol::group::reply::StepResult;
use crate::protocol::kv::{self, Guarantee, Operation, Reply, RequestError, RequestOptions};
use crate::protocol::listing::LIST_ROWS_MAX;
use crate::protocol::quorum::Outcome;
use crate::protocol::watch::{Selection, WatchEvent};
use crate::types::{Key, NodeId, Version};

#[derive(Clone)]
pub(crate) struct KvService {
    pub(crate) node: Arc<Node>,
}

/// Where clients reach the node that leads the partition that they asked for, if it is a member: so
/// that they need not be forwarded next time.
pub(crate) fn leader_address(node: &Node, leader: Option<NodeId>) -> Option<SocketAddr> {
    // Most requests are of leaderless keyspaces.
    let leader = leader?;
    Some(node.system()?.members().get(&leader)?.member.client_address)
}

/// The leader's address after an error, which bears no receipt.
pub(crate) fn leader_after(node: &Node, key: &Key, error: &RequestError) -> Option<SocketAddr> {
    match error {
        RequestError::ConditionFailed { .. }
        | RequestError::WrongValue { .. }
        | RequestError::Session(_)
        | RequestError::NoLeader { .. }
        | RequestError::OutcomeUnknown { .. } => leader_address(node, node.leader_of(key)),
        // Requests of leaderless keyspaces end so, too.
        _ => None,
    }
}

fn name_leader(metadata: &mut MetadataMap, address: Option<SocketAddr>) {
    let value = address.and_then(|at| AsciiMetadataValue::try_from(at.to_string()).ok());
    if let Some(value) = value {
        metadata.insert(codec::LEADER, value);
    }
}

serve! { Kv for KvService as (node, origin):

    async fn put(asked: v1::PutRequest) -> v1::PutResponse {
        let guarantee = codec::quorum(asked.level, asked.w, asked.sloppy)?
            .and(codec::guarded(asked.session, asked.condition)?)?;
        let options = codec::options(asked.keyspace, guarantee, &asked.context, origin)?;
        let operation = put(asked.data, asked.ttl_ms)?;
        let answer = |key, _, receipt| v1::PutResponse { key, receipt };
        call(node, asked.key, operation, options, answer).await?
    }

    async fn get(asked: v1::GetRequest) -> v1::GetResponse {
        let guarantee = codec::quorum(asked.level, asked.r, None)?
            .and(codec::fresh(asked.consistency, asked.max_staleness_ms)?)?;
        let options = codec::options(asked.keyspace, guarantee, &asked.context, origin)?;
        let key = codec::key(asked.key.clone())?;
        let operation = Operation::Get { one: asked.one };
        let reply = ask(node, kv::Request { key, operation, options }).await?;
        let elements = reply.elements();
        let Reply { value, siblings, receipt, .. } = reply;
        let Some(value) = value else {
            let mut status = error::key_not_found(&asked.key, &receipt);
            name_leader(status.metadata_mut(), leader_address(node, receipt.leader));
            return Err(status);
        };
        let leader = receipt.leader;
        let data = Some(value.into());
        let told = Some(receipt.into());
        let siblings = siblings.into_iter().map(Into::into).collect();
        let answer = v1::GetResponse { key: asked.key, data, receipt: told, siblings, elements };
        led(node, leader, answer)
    }

    async fn exists(asked: v1::ExistsRequest) -> v1::ExistsResponse {
        let guarantee = codec::quorum(asked.level, asked.r, None)?
            .and(codec::fresh(asked.consistency, asked.max_staleness_ms)?)?;
        let options = codec::options(asked.keyspace, guarantee, &asked.context, origin)?;
        let answer = |key, reply: Reply, receipt| {
            let exists = reply.value.is_some();
            v1::ExistsResponse { key, exists, receipt }
        };
        call(node, asked.key, Operation::Exists, options, answer).await?
    }

    async fn delete(asked: v1::DeleteRequest) -> v1::DeleteResponse {
        let guarantee = codec::quorum(asked.level, asked.w, asked.sloppy)?
            .and(codec::guarded(asked.session, asked.condition)?)?;
        let options = codec::options(asked.keyspace, guarantee, &asked.context, origin)?;
        let answer = |key, _, receipt| v1::DeleteResponse { key, receipt };
        call(node, asked.key, Operation::Delete, options, answer).await?
    }

    async fn increment(asked: v1::IncrementRequest) -> v1::IncrementResponse {
        let guarantee = codec::quorum(asked.level, asked.w, asked.sloppy)?
            .and(codec::guarded(asked.session, asked.condition)?)?;
        let options = codec::options(asked.keyspace, guarantee, &asked.context, origin)?;
        let operation = Operation::Increment { by: asked.by.unwrap_or(1) };
        let answer =
            |key, reply: Reply, receipt| v1::IncrementResponse { key, total: reply.count, receipt };
        call(node, asked.key, operation, options, answer).await?
    }

    async fn update_set(asked: v1::UpdateSetRequest) -> v1::UpdateSetResponse {
        let guarantee = codec::quorum(asked.level, asked.w, asked.sloppy)?
            .and(codec::guarded(asked.session, asked.condition)?)?;
        let options = codec::options(asked.keyspace, guarantee, &asked.context, origin)?;
        let operation = batch::elements(asked.add, asked.remove, node.limits())?;
        let answer = |key, reply: Reply, receipt| {
            let size = reply.count.unsigned_abs();
            v1::UpdateSetResponse { key, size, receipt }
        };
        call(node, asked.key, operation, options, answer).await?
    }

    async fn append(asked: v1::AppendRequest) -> v1::AppendResponse {
        let guarantee = codec::guarded(asked.session, asked.condition)?;
        let options = codec::options(asked.keyspace, guarantee, "", origin)?;
        let operation = alone(&asked.key, Action::Append(codec::value(asked.data)?))?;
        let answer = |key, reply: Reply, receipt| {
            let value_bytes = reply.value_bytes_after();
            v1::AppendResponse { key, value_bytes, receipt }
        };
        call(node, asked.key, operation, options, answer).await?
    }

    async fn compare_and_set(asked: v1::CompareAndSetRequest) -> v1::CompareAndSetResponse {
        let guarantee = codec::guarded(asked.session, None)?;
        let options = codec::options(asked.keyspace, guarantee, "", origin)?;
        let missing = || invalid("expect", "is absent; without a condition, use Put or Delete");
        let expect = codec::expect(asked.expect.ok_or_else(missing)?)?;
        let then = asked.data.map(Into::into);
        let operation = alone(&asked.key, Action::CompareAndSet { expect, then })?;
        let answer = |key, _, receipt| v1::CompareAndSetResponse { key, receipt };
        call(node, asked.key, operation, options, answer).await?
    }

    async fn get_and_set(asked: v1::GetAndSetRequest) -> v1::GetAndSetResponse {
        let guarantee = codec::guarded(asked.session, asked.condition)?;
        let options = codec::options(asked.keyspace, guarantee, "", origin)?;
        let operation = alone(&asked.key, Action::GetAndSet(codec::value(asked.data)?))?;
        let answer = |key, mut reply: Reply, receipt| {
            let StepResult { existed, former, .. } = reply.steps.pop().unwrap_or_default();
            v1::GetAndSetResponse { key, existed, data: former.map(Into::into), receipt }
        };
        call(node, asked.key, operation, options, answer).await?
    }

    async fn transact(asked: v1::TransactRequest) -> v1::TransactResponse {
        let v1::TransactRequest { keyspace, steps, session } = asked;
        batch::admit("steps", steps.len(), node.limits())?;
        let options = codec::options(keyspace, codec::guarded(session, None)?, "", origin)?;
        let Reply { steps, receipt, .. } = ask(node, codec::transaction(steps, options)?).await?;
        let leader = receipt.leader;
        let results = steps.into_iter().map(Into::into).collect();
        led(node, leader, v1::TransactResponse { results, receipt: Some(receipt.into()) })
    }

    async fn batch_get(asked: v1::BatchGetRequest) -> v1::BatchGetResponse {
        let v1::BatchGetRequest { keys, level, r, keyspace } = asked;
        batch::admit("keys", keys.len(), node.limits())?;
        let options = codec::options(keyspace, codec::quorum(level, r, None)?, "", origin)?;
        permit(node, &keys, &Operation::Get { one: false }, &options)?;
        let budget = ReplyBudget::new(node.limits(), &node.clients.pending);
        let start = async |key: String| {
            let operation = budget.check().map(|()| Operation::Get { one: false });
            let outcome = item(node, &key, operation, &options).await;
            budget.admit(batch::get_result(key, outcome))
        };
        // A read changes nothing, so one that was cut off has failed for certain.
        let time = batch_time(node, &options);
        let when_cut_off = |_| Outcome::Failed;
        let outputs = batch::run(&keys, keys.clone(), time, when_cut_off, start).await;
        let results = keys
            .into_iter()
            .zip(outputs)
            .map(|(key, output)| output.unwrap_or_else(|late| batch::get_result(key, Err(late))));
        v1::BatchGetResponse { results: results.collect() }
    }

    async fn batch_put(asked: v1::BatchPutRequest) -> v1::BatchPutResponse {
        let v1::BatchPutRequest { items, level, w, sloppy, keyspace } = asked;
        batch::admit("items", items.len(), node.limits())?;
        let options = codec::options(keyspace, codec::quorum(level, w, sloppy)?, "", origin)?;
        let keys: Vec<String> = items.iter().map(|item| item.key.clone()).collect();
        permit(node, &keys, &Operation::Put { value: Bytes::new(), ttl: None }, &options)?;
        let start = async |v1::BatchPutItem { key, data, ttl_ms }| {
            let outcome = item(node, &key, put(data, ttl_ms), &options).await;
            batch::put_result(key, outcome)
        };
        let time = batch_time(node, &options);
        let outputs = batch::run(&keys, items, time, |_| Outcome::Unknown, start).await;
        let results = keys
            .into_iter()
            .zip(outputs)
            .map(|(key, output)| output.unwrap_or_else(|late| batch::put_result(key, Err(late))));
        v1::BatchPutResponse { results: results.collect() }
    }

    async fn list(asked: v1::ListRequest) -> v1::ListResponse {
        let (request, options) = listed(asked, origin)?;
        page(node.list(request, options).await?)
    }

    async fn scan(asked: v1::ListRequest) -> BoxStream<v1::ListResponse> {
        let (request, options) = listed(asked, origin)?;
        // The client's deadline is that of all pages, and is kept by what carries the stream.
        let options = RequestOptions { timeout: None, ..options };
        // Each page is made when it is taken, so that a slow client holds up nobody and nothing is
        // kept for it.
        let node = Arc::clone(node);
        let next = move |rest: Option<ListRequest>| {
            let node = Arc::clone(&node);
            let options = options.clone();
            async move {
                let Some(request) = rest else { return Ok::<_, Status>(None) };
                Ok(Some(next_page(&node, request, options).await?))
            }
        };
        Box::pin(try_unfold(Some(request), next)) as BoxStream<v1::ListResponse>
    }

    async fn watch(asked: v1::WatchRequest) -> BoxStream<v1::WatchResponse> {
        let v1::WatchRequest { keyspace, selection, from } = asked;
        // The client's deadline is for the beginning; the stream goes on.
        let options = codec::options(keyspace, Guarantee::Default, "", origin)?;
        let selection = match selection {
            Some(v1::watch_request::Selection::Key(key)) => Selection::Key(codec::key(key)?),
            Some(v1::watch_request::Selection::Prefix(prefix)) => Selection::Prefix(prefix.into()),
            None => Selection::Prefix(Bytes::new()),
        };
        let from = (!from.is_empty()).then_some(from);
        let watch = node.watch(WatchRequest { selection, from }, options).await?;
        let news = Some(WireNews::Created(v1::WatchCreated {}));
        let created = v1::WatchResponse { news, token: watch.token() };
        Box::pin(messages(watch, created)) as BoxStream<v1::WatchResponse>
    }

    with async fn pipeline(
        &self,
        calls: Request<Streaming<v1::PipelineRequest>>,
    ) -> Served<BoxStream<v1::PipelineResponse>> {
        Ok(Response::new(pipeline::serve(self.clone(), &self.node, calls)))
    }
}

/// Has the node do something with a key, and answers with the key, the reply and its receipt.
async fn call<T>(
    node: &Node,
    key: String,
    operation: Operation,
    options: RequestOptions,
    answer: impl FnOnce(String, Reply, Option<v1::Receipt>) -> T,
) -> Result<Response<T>, Status> {
    let request = kv::Request { key: codec::key(key.clone())?, operation, options };
    let mut reply = ask(node, request).await?;
    let leader = reply.receipt.leader;
    let receipt = Some(take(&mut reply.receipt).into());
    Ok(led(node, leader, answer(key, reply, receipt)))
}

/// The node's reply. An error names the leader that the request should have gone to.
async fn ask(node: &Node, request: kv::Request) -> Result<Reply, Status> {
    let key = request.key.clone();
    node.call(request).await.map_err(|error| {
        let address = leader_after(node, &key, &error);
        let mut status = Status::from(error);
        name_leader(status.metadata_mut(), address);
        status
    })
}

/// An answer that names the leader of what was asked, if it has one.
fn led<T>(node: &Node, leader: Option<NodeId>, answer: T) -> Response<T> {
    let mut response = Response::new(answer);
    name_leader(response.metadata_mut(), leader_address(node, leader));
    response
}

/// A put whose value lives for so long; the node judges how long it may.
fn put(data: Option<impl Into<Bytes>>, ttl_ms: Option<u64>) -> Result<Operation> {
    Ok(Operation::Put { value: codec::value(data)?, ttl: ttl_ms.map(Duration::from_millis) })
}

/// A transaction of one step.
fn alone(key: &str, action: Action) -> Result<Operation> {
    Ok(Operation::Transact(vec![(codec::key(key.to_owned())?, action)]))
}

/// Does one item of a batch, if it can be done.
async fn item(
    node: &Node,
    key: &str,
    operation: Result<Operation>,
    options: &RequestOptions,
) -> Result<Reply, v1::Error> {
    let reply = async {
        let operation = operation?;
        let key = codec::key(key.to_owned())?;
        let options = options.clone();
        node.call(kv::Request { key, operation, options }).await
    };
    reply.await.map_err(|error| error::batch_error(&error))
}

/// Checks that an operation may be done with all keys of a batch.
fn permit(
    node: &Node,
    keys: &[String],
    operation: &Operation,
    options: &RequestOptions,
) -> Result<()> {
    let item = |key: &String| {
        let key = Key::from(key.as_str());
        let operation = operation.clone();
        kv::Request { key, operation, options: options.clone() }
    };
    node.permit_batch(options, keys.iter().map(item))
}

/// How long a batch may take.
pub(crate) fn batch_time(node: &Node, options: &RequestOptions) -> Duration {
    options.timeout.unwrap_or_else(|| node.request_timeout())
}

fn listed(asked: v1::ListRequest, origin: Origin) -> Result<(ListRequest, RequestOptions)> {
    let guarantee = codec::quorum(asked.level, asked.r, None)?
        .and(codec::fresh(asked.consistency, asked.max_staleness_ms)?)?;
    let options = codec::options(asked.keyspace, guarantee, "", origin)?;
    let request = ListRequest {
        prefix: Bytes::from(asked.prefix),
        limit: (asked.limit > 0).then_some(asked.limit),
        cursor: (!asked.cursor.is_empty()).then_some(asked.cursor),
        keys_only: asked.keys_only,
    };
    Ok((request, options))
}

/// A page of a listing that has no other limit than the request's, and the request for the rest.
async fn next_page(
    node: &Node,
    request: ListRequest,
    options: RequestOptions,
) -> Result<(v1::ListResponse, Option<ListRequest>)> {
    node.check_drained()?;
    let limit = Some(request.limit.unwrap_or(LIST_ROWS_MAX).min(LIST_ROWS_MAX));
    let listing = node.list(ListRequest { limit, ..request.clone() }, options).await?;
    let rows = u32::try_from(listing.rows.len()).unwrap_or(u32::MAX);
    let limit = request.limit.map(|limit| limit.saturating_sub(rows));
    let cursor = listing.cursor.clone().filter(|_| limit != Some(0));
    let rest = cursor.map(|cursor| ListRequest { limit, cursor: Some(cursor), ..request });
    Ok((page(listing), rest))
}

fn page(listing: Listing) -> v1::ListResponse {
    let row = |row: ListedRow| {
        same_fields!(v1::ListedRow, row => key version siblings is_set,
            data: row.value.map(Into::into), expires_at_ms: row.expires_at.told())
    };
    let rows = listing.rows.into_iter().map(row).collect();
    v1::ListResponse { rows, cursor: listing.cursor.unwrap_or_default() }
}

/// The messages of a watch; the first says where it begins.
fn messages(
    watch: Watch,
    created: v1::WatchResponse,
) -> impl Stream<Item = Result<v1::WatchResponse, Status>> + Send {
    let following = stream::unfold(watch, move |mut watch| async move {
        let message = watch.next().await?;
        Some((response(message), watch))
    });
    stream::once(async { Ok(created) }).chain(following)
}

fn response(message: WatchMessage) -> Result<v1::WatchResponse, Status> {
    let WatchMessage { news, token } = message;
    let news = match news {
        News::Changes(changes) => {
            let events = events(changes).map(|(key, value, version)| v1::WatchEvent {
                key,
                data: value.map(Into::into),
                version,
            });
            WireNews::Changes(v1::WatchChanges { events: events.collect() })
        }
        News::Progress => WireNews::Progress(v1::WatchProgress {}),
        News::Lost(LostPosition { partition, position, oldest }) => {
            let partition = u32::from(partition.0);
            WireNews::Lost(v1::WatchLost { partition, position: position.0, oldest: oldest.0 })
        }
        News::Ended(error) => return Err(error.into()),
    };
    Ok(v1::WatchResponse { news: Some(news), token })
}

/// The changes: each key with its value now, and the version that the change made.
pub(crate) fn events(
    changes: Vec<Changes>,
) -> impl Iterator<Item = (String, Option<Bytes>, String)> {
    changes.into_iter().flat_map(|Changes { entry, .. }| {
        let version = Version::from(entry.revision).to_string();
        let event = move |it: WatchEvent| (it.key.to_string(), it.value, version.clone());
        entry.events.into_iter().map(event)
    })
}
