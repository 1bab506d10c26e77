//! Reads and loads the elements of collections, and appends to streams, for the gRPC and HTTP APIs.
//!
//! All operations run at the shard's leader as a built-in procedure (see
//! [`coterie_core::shard::procedure::elements`]), so a page always matches its header.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::collection::entries::{EntryRange, NewEntry};
use coterie_core::collection::stream::entry::EntryId;
use coterie_core::collection::stream::state::{GroupState, StreamState};
use coterie_core::kv::digest::RequestDigest;
use coterie_core::kv::{Guarantee, RequestError, RequestOptions};
use coterie_core::shard::ValueError;
use coterie_core::shard::procedure::ProcedureId;
use coterie_core::shard::procedure::elements::{
    CollectionPage, ElementBatch, ElementCursor, ElementOperation, ElementReply, ElementRequest,
    MAX_PAGE_ELEMENTS, StateCursor, StatePage,
};
use coterie_core::time::ttl::{Ttl, ttl_to_ms};
use coterie_core::types::{Expiry, Key};

use crate::service::audit::DataAccess;
use crate::service::procedures::call_leader;
use crate::service::requests::idempotency::{claim_key, to_key_error, user_generation};
use crate::service::requests::{Admitted, DataRequest, RequestService, Scope};
use crate::shard::procedure_client::{CallSession, ShardCall};
use crate::telemetry::OperationKind;

/// The number of elements in a page if the request has no limit.
const DEFAULT_PAGE_ELEMENTS: u32 = 100;

/// Serves requests for the elements of collections.
pub struct ElementService {
    pub(super) requests: Arc<RequestService>,
}

impl ElementService {
    /// Reads one page of the collection at `key`. Returns `None` if the key has no value, or no
    /// longer holds the collection that `cursor` refers to. A `range` requires a stream. With
    /// `by_score`, a sorted set is read in score order.
    ///
    /// # Errors
    /// [`RequestError::WrongValue`] if the key holds another kind of value, or any error of a read.
    pub async fn list_elements(
        &self,
        key: Key,
        cursor: Option<&str>,
        limit: Option<u32>,
        range: Option<EntryRange>,
        by_score: bool,
        options: RequestOptions,
    ) -> Result<Option<CollectionPage>, RequestError> {
        let limit = check_page_limit(limit)?;
        let cursor =
            cursor.map(|text| ElementCursor::parse(text).ok_or_else(malformed_cursor_error));
        let operation =
            ElementOperation::List { cursor: cursor.transpose()?, limit, range, by_score };
        match self.call(key, operation, false, options).await? {
            ElementReply::Page(page) => Ok(Some(page)),
            _ => Ok(None),
        }
    }

    /// Writes one batch of a collection that is being loaded. The call is idempotent. With
    /// `applies_default_ttl`, a new collection without an expiry time gets the default TTL.
    ///
    /// # Errors
    /// [`RequestError::Invalid`] if the batch does not continue the key's collection, or any error
    /// of a write.
    pub async fn put_elements(
        &self,
        key: Key,
        batch: ElementBatch,
        applies_default_ttl: bool,
        options: RequestOptions,
    ) -> Result<(), RequestError> {
        let count = batch.elements.len();
        if count > MAX_PAGE_ELEMENTS as usize {
            let problem = format!(
                "at most {MAX_PAGE_ELEMENTS} are allowed, got {count}; send the others with an offset"
            );
            return Err(RequestError::invalid_field("elements", problem));
        }
        let ElementBatch { collection_type, offset, .. } = batch;
        let operation = ElementOperation::Put(batch);
        if self.call(key, operation, applies_default_ttl, options).await? == ElementReply::Written {
            return Ok(());
        }
        let problem = format!(
            "the key does not hold a {collection_type} with the first {offset} elements; load the \
             collection again from offset 0"
        );
        Err(RequestError::invalid_field("offset", problem))
    }

    /// Reads one page of the state of the stream at `key`. Returns `None` if the key has no value,
    /// or no longer holds the stream that `cursor` refers to.
    ///
    /// # Errors
    /// [`RequestError::WrongValue`] if the key holds another kind of value, or any error of a read.
    pub async fn list_stream_state(
        &self,
        key: Key,
        cursor: Option<&str>,
        limit: Option<u32>,
        options: RequestOptions,
    ) -> Result<Option<StatePage>, RequestError> {
        let limit = check_page_limit(limit)?;
        let cursor = cursor.map(|text| StateCursor::parse(text).ok_or_else(malformed_cursor_error));
        let operation = ElementOperation::ListState { cursor: cursor.transpose()?, limit };
        match self.call(key, operation, false, options).await? {
            ElementReply::State(page) => Ok(Some(page)),
            _ => Ok(None),
        }
    }

    /// Adds one page of state to the stream at `key`, unless it has expired at `expires_at`. The
    /// call is idempotent.
    ///
    /// # Errors
    /// [`RequestError::Invalid`] if the key does not hold a stream, or any error of a write.
    pub async fn put_stream_state(
        &self,
        key: Key,
        state: StreamState,
        expires_at: Option<Expiry>,
        options: RequestOptions,
    ) -> Result<(), RequestError> {
        let items: usize = state.groups.iter().map(GroupState::item_count).sum();
        if items.max(state.groups.len()) > MAX_PAGE_ELEMENTS as usize {
            let problem = format!(
                "at most {MAX_PAGE_ELEMENTS} groups, and as many consumers and pending entries, are \
                 allowed; split the request"
            );
            return Err(RequestError::invalid_field("stream_state", problem));
        }
        let operation = ElementOperation::PutState { state, expires_at };
        if self.call(key, operation, false, options).await? == ElementReply::Written {
            return Ok(());
        }
        let problem = "the key does not hold a stream; load the stream again from offset 0";
        Err(RequestError::invalid_field("stream_state", problem))
    }

    /// Replaces `key` with a string that may be as large as a Redis command can store. With
    /// `applies_default_ttl`, a string without an expiry time gets the default TTL.
    ///
    /// # Errors
    /// Any error of a write.
    pub async fn put_string(
        &self,
        key: Key,
        value: Bytes,
        expires_at: Option<Expiry>,
        applies_default_ttl: bool,
        options: RequestOptions,
    ) -> Result<(), RequestError> {
        let operation = ElementOperation::PutString { value, expires_at };
        self.call(key, operation, applies_default_ttl, options).await.map(drop)
    }

    /// Appends an entry to the stream at `key`, and returns its ID. If `options` has a session, a
    /// retry at any node returns the same ID instead of appending again.
    ///
    /// # Errors
    /// [`RequestError::WrongValue`] if the key holds another kind of value, or any error of a write.
    pub async fn append_entry(
        &self,
        key: Key,
        entry: NewEntry,
        options: RequestOptions,
    ) -> Result<EntryId, RequestError> {
        if entry.fields.is_empty() {
            return Err(RequestError::invalid_field("fields", "an entry needs at least one field"));
        }
        if let Some(Ttl::After(ttl)) = entry.ttl {
            ttl_to_ms(ttl).map_err(|error| RequestError::invalid_field("ttl", error))?;
        }
        if entry.max_len == Some(0) {
            let problem = "must be at least 1, got 0; omit it to keep all entries";
            return Err(RequestError::invalid_field("max_length", problem));
        }
        if matches!(options.guarantee, Guarantee::StrongWrite { expect: Some(_), .. }) {
            let problem = "an append to a stream cannot be conditional; omit the condition";
            return Err(RequestError::invalid_field("condition", problem));
        }
        match self.call(key, ElementOperation::Append(entry), true, options).await? {
            ElementReply::Appended(id) => Ok(id),
            _ => Err(undecodable_reply_error()),
        }
    }

    async fn call(
        &self,
        key: Key,
        operation: ElementOperation,
        applies_default_ttl: bool,
        options: RequestOptions,
    ) -> Result<ElementReply, RequestError> {
        let request = ElementRequest { key, operation, default_ttl_ms: None };
        let key = &request.key;
        let writes = !request.operation.is_read_only();
        let input = request.encode();
        let input_bytes = input.len();
        let access = DataAccess { reads: !writes, writes };
        let scope = match &request.operation {
            ElementOperation::Put(batch) => {
                let sizes = batch.elements.iter().map(|element| element.largest_value_bytes());
                Scope::Load { key, input_bytes, largest_value_bytes: sizes.max().unwrap_or(0) }
            }
            ElementOperation::PutString { value, .. } => {
                Scope::Load { key, input_bytes, largest_value_bytes: value.len() }
            }
            ElementOperation::Append(entry) => {
                Scope::Key { key, access, input_bytes, largest_value_bytes: entry.value_bytes() }
            }
            ElementOperation::List { .. }
            | ElementOperation::ListState { .. }
            | ElementOperation::PutState { .. } => {
                Scope::Key { key, access, input_bytes, largest_value_bytes: 0 }
            }
        };
        let described =
            DataRequest { operation: OperationKind::for_call(writes), options: &options, scope };
        self.requests
            .serve(&described, |admitted| execute(admitted, &request, input, applies_default_ttl))
            .await
    }
}

/// Executes a request at the leader, and converts the replies that are errors for any request.
async fn execute(
    admitted: Admitted<'_>,
    request: &ElementRequest,
    input: Bytes,
    applies_default_ttl: bool,
) -> Result<ElementReply, RequestError> {
    let is_append = matches!(request.operation, ElementOperation::Append(_));
    let keyspace = admitted.require_strong(if is_append { "a stream" } else { "a collection" })?;
    admitted
        .attached
        .groups
        .gateway
        .check_protocol_version(request.operation.min_protocol_version())?;
    let idempotency_key = admitted.options().idempotency_key;
    let mut timeout = admitted.timeout;
    // The fingerprint excludes the default TTL, which may change between two attempts.
    let session = match (idempotency_key, &admitted.options().guarantee) {
        _ if request.operation.is_read_only() => CallSession::None,
        (Some(key), _) => {
            let digest = RequestDigest::of_elements(&input, applies_default_ttl);
            Box::pin(claim_key(&admitted, key, digest)).await?;
            timeout = admitted.deadline.since(admitted.now());
            CallSession::Client(key.part_session(0).with_fingerprint(admitted.user, &digest.0))
        }
        (None, Guarantee::StrongWrite { session: Some(tag), .. }) => {
            let tag = tag.with_fingerprint(admitted.user, &input);
            CallSession::Client(tag.with_user_generation(user_generation(&admitted)?))
        }
        _ => CallSession::Pooled,
    };
    // The request was encoded before its keyspace was known.
    let input = match keyspace.default_ttl_ms.filter(|_| applies_default_ttl) {
        None => input,
        default_ttl_ms => ElementRequest { default_ttl_ms, ..request.clone() }.encode(),
    };
    let call = ShardCall {
        group: keyspace
            .group_for_key(&request.key)
            .expect("invariant: a strong keyspace has shards"),
        procedure: ProcedureId::ELEMENTS,
        input,
        permissions: admitted.key_permissions()?,
        user: admitted.user,
        session,
        max_wait: Duration::ZERO,
        timeout,
        cancellation: None,
    };
    let reply = call_leader(&admitted, &call).await.map_err(|error| match idempotency_key {
        Some(key) => to_key_error(error, key),
        None => error,
    })?;
    match ElementReply::decode(&reply) {
        Some(ElementReply::NotACollection) => {
            let problem = ValueError::NotACollection;
            Err(RequestError::wrong_value(problem))
        }
        Some(ElementReply::NotAStream) => Err(RequestError::wrong_value(ValueError::NotAStream)),
        Some(ElementReply::Failed(reason)) => {
            let field = if is_append { "key" } else { "elements" };
            Err(RequestError::invalid_field(field, reason))
        }
        Some(reply) => Ok(reply),
        None => Err(undecodable_reply_error()),
    }
}

/// Returns the size of a page, given the limit in a request.
fn check_page_limit(limit: Option<u32>) -> Result<u32, RequestError> {
    let limit = limit.unwrap_or(DEFAULT_PAGE_ELEMENTS);
    if !(1..=MAX_PAGE_ELEMENTS).contains(&limit) {
        let problem = format!("must be between 1 and {MAX_PAGE_ELEMENTS}, got {limit}");
        return Err(RequestError::invalid_field("limit", problem));
    }
    Ok(limit)
}

fn malformed_cursor_error() -> RequestError {
    let problem = "is malformed; pass the cursor of the previous page of elements";
    RequestError::invalid_field("cursor", problem)
}

fn undecodable_reply_error() -> RequestError {
    let reason = "the reply of the shard's leader cannot be decoded; check that all nodes run the \
                  same version";
    RequestError::Unfinished { reason: reason.to_owned() }
}
