//! The `Kv` calls that become one request to the node: those for a single key, transactions and
//! atomic batches.
//!
//! Each of them can arrive as a unary RPC and, except for a batch, on a `Kv/Pipeline` stream.
//! [`KeyCall`] defines how a call is parsed and how its response is built, so that both ways behave
//! the same.

use std::mem;
use std::net::SocketAddr;

use bytes::Bytes;
use coterie_core::kv::{Operation, Reply, Request, RequestError, RequestOptions};
use coterie_core::shard::command::Action;
use coterie_core::shard::reply::TxnOpResult;
use coterie_core::time::ttl::Ttl;
use coterie_core::types::{Key, NodeId, Timestamp};
use coterie_node::config::Limits;
use coterie_node::frontend::admission::check_item_count;
use coterie_node::service::Node;
use coterie_node::service::endpoints::addresses::is_usable_by_all_clients;
use coterie_proto::{KeyFields, select_key, v1};
use tonic::Status;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};

use crate::codec::{self, RequestOrigin, Result, ToProto, invalid};
use crate::error::{error_to_status, key_not_found_status};
use crate::{batch, record, write_batch};

/// A request message of the `Kv` service that becomes one request to the node.
pub(crate) trait KeyCall {
    /// The response message.
    type Response;

    /// Validates the message and converts it.
    fn parse(self, origin: RequestOrigin, limits: &Limits) -> Result<ParsedCall>;

    /// Builds the response from the node's reply.
    fn respond(call: ExecutedCall<'_>) -> Result<Self::Response, Status>;
}

/// The node's reply to a call, and the properties of the call that its response depends on.
pub(crate) struct ExecutedCall<'a> {
    keyspace: Option<&'a str>,
    key: KeyFields,
    omits_value: bool,
    updates_set: bool,
    is_transaction: bool,
    reply: Reply,
}

/// Builds the response to a call, in the form that its transport needs.
pub(crate) type Responder<T> = fn(ExecutedCall<'_>) -> Result<T, Status>;

/// A valid call.
pub(crate) struct ParsedCall {
    /// The key, which the response repeats. Empty for a transaction or a batch.
    key: KeyFields,
    request: Request,
}

/// The response to a call that succeeded.
pub(crate) struct CallReply<T> {
    pub(crate) message: T,
    /// The client address of the leader of the key's shard. Strong keyspaces only.
    pub(crate) leader: Option<SocketAddr>,
}

impl ParsedCall {
    fn new(
        key: String,
        key_bytes: &[u8],
        operation: Operation,
        options: RequestOptions,
    ) -> Result<ParsedCall> {
        let request =
            Request { key: codec::parse_key_fields(&key, key_bytes)?, operation, options };
        // Reuse the request's string for the response, which saves an allocation.
        let key = match key_bytes {
            [] => KeyFields { key, key_bytes: Bytes::new() },
            _ => KeyFields::new(key_bytes),
        };
        Ok(ParsedCall { key, request })
    }

    /// Creates a transaction that applies one action, and then the TTL.
    fn for_action(
        key: String,
        key_bytes: &[u8],
        action: Action,
        ttl: Option<Ttl>,
        options: RequestOptions,
    ) -> Result<ParsedCall> {
        let operation =
            Operation::for_action(&codec::parse_key_fields(&key, key_bytes)?, action, ttl)?;
        ParsedCall::new(key, key_bytes, operation, options)
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.request.operation.is_read_only()
    }

    /// Checks that it is safe to execute the call although an earlier attempt may have been applied.
    pub(crate) fn check_retry(&self) -> Result<()> {
        if self.is_read_only() { Ok(()) } else { codec::check_retried_write(&self.request.options) }
    }

    pub(crate) fn is_transaction(&self) -> bool {
        matches!(self.request.operation, Operation::Transact(_))
    }

    /// Executes the call and builds its response with `respond`. An error status names the leader
    /// in its metadata, if there is one.
    ///
    /// Call this only once. It borrows the call so that its future does not store another copy.
    pub(crate) async fn execute<T>(
        &mut self,
        node: &Node,
        respond: Responder<T>,
    ) -> Result<CallReply<T>, Status> {
        codec::check_expiry_times(&self.request, || node.local.env.wall_ms())
            .map_err(error_to_status)?;
        let keyspace = self.request.options.keyspace.as_deref();
        let omits_value = matches!(self.request.operation, Operation::Exists);
        let updates_set = matches!(self.request.operation, Operation::UpdateSet { .. });
        let is_transaction = self.is_transaction();
        let (response, leader) = match node.kv.call_by_ref(&self.request).await {
            Ok(reply) => {
                let leader = leader_address(node, reply.receipt.leader);
                let key = mem::take(&mut self.key);
                let call =
                    ExecutedCall { keyspace, key, omits_value, updates_set, is_transaction, reply };
                (respond(call), leader)
            }
            Err(error) => {
                let leader = leader_for_error(node, keyspace, &self.request.key, &error);
                (Err(error_to_status(error)), leader)
            }
        };
        response.map(|message| CallReply { message, leader }).map_err(|mut status| {
            insert_leader_address(status.metadata_mut(), leader);
            status
        })
    }
}

/// Returns the client address of `leader`, or `None` if there is no leader or it is not a cluster
/// member. Clients use the address to send their next request directly to the leader.
pub(crate) fn leader_address(node: &Node, leader: Option<NodeId>) -> Option<SocketAddr> {
    // Fast path: most requests go to quorum keyspaces, which have no leader.
    let leader = leader?;
    let address = node.cluster.system_state()?.members().get(&leader)?.member.client_address;
    is_usable_by_all_clients(&node.config, address).then_some(address)
}

/// Returns the client address of the leader of `key`'s shard, to attach to an error response.
///
/// A successful reply names the leader, but an error does not, so the leader is looked up here.
/// Returns `None` unless `error` is one that only strong keyspaces produce.
pub(crate) fn leader_for_error(
    node: &Node,
    keyspace: Option<&str>,
    key: &Key,
    error: &RequestError,
) -> Option<SocketAddr> {
    match error {
        RequestError::ConditionFailed { .. }
        | RequestError::WrongValue { .. }
        | RequestError::Session(_)
        | RequestError::NoLeader { .. }
        | RequestError::OutcomeUnknown { .. } => {
            leader_address(node, node.cluster.leader_for_key(keyspace?, key))
        }
        // All other errors can also occur in quorum keyspaces, which have no leader to report.
        _ => None,
    }
}

/// Adds the leader's address, if known, to the response metadata.
pub(crate) fn insert_leader_address(metadata: &mut MetadataMap, address: Option<SocketAddr>) {
    let value = address.and_then(|addr| AsciiMetadataValue::try_from(addr.to_string()).ok());
    if let Some(value) = value {
        metadata.insert(coterie_proto::LEADER_HEADER, value);
    }
}

impl KeyCall for v1::PutRequest {
    type Response = v1::PutResponse;

    fn parse(self, origin: RequestOrigin, _limits: &Limits) -> Result<ParsedCall> {
        let guarantee =
            codec::quorum_write_guarantee(self.level, self.write_quorum, self.sloppy, self.stamp)?
                .combine(codec::write_guarantee(self.session, self.condition)?)?;
        let options = codec::request_options(self.keyspace, guarantee, &self.context, origin)?;
        let value = codec::parse_value(self.data)?;
        let ttl = codec::parse_expiry(self.ttl_ms, self.no_ttl, self.expires_at_ms)?;
        if !self.return_previous {
            return ParsedCall::new(
                self.key,
                &self.key_bytes,
                Operation::Put { value, ttl },
                options,
            );
        }
        if self.expires_at_ms.is_some() {
            return Err(invalid(
                "expires_at_ms",
                "cannot be combined with return_previous; use ttl_ms",
            ));
        }
        ParsedCall::for_action(self.key, &self.key_bytes, Action::GetAndSet(value), ttl, options)
    }

    fn respond(mut call: ExecutedCall<'_>) -> Result<Self::Response, Status> {
        let KeyFields { key, key_bytes } = call.key;
        // A plain put needs no permission to read, so it must not reveal whether the key existed.
        let TxnOpResult { existed, previous, .. } = if call.is_transaction {
            call.reply.take_get_and_set_result()
        } else {
            TxnOpResult::default()
        };
        let data = previous.map(Into::into);
        let node_time_ms = call.reply.receipt.node_time_ms;
        let receipt = Some(call.reply.receipt.to_proto());
        Ok(v1::PutResponse { key, key_bytes, receipt, existed, data, node_time_ms })
    }
}

impl KeyCall for v1::GetRequest {
    type Response = v1::GetResponse;

    fn parse(self, origin: RequestOrigin, limits: &Limits) -> Result<ParsedCall> {
        let guarantee = codec::quorum_guarantee(self.level, self.read_quorum, None)?
            .combine(codec::read_guarantee(self.consistency, self.max_staleness_ms)?)?;
        let options = codec::request_options(self.keyspace, guarantee, &self.context, origin)?;
        let fields = record::FieldSelection { names: self.field_names, all: self.all_fields };
        let operation = match record::read_operation(self.one, fields, limits)? {
            operation if !self.omit_value => operation,
            Operation::Get { one: false } => Operation::Exists,
            _ => {
                return Err(invalid(
                    "omit_value",
                    "cannot be combined with one, field_names or all_fields",
                ));
            }
        };
        ParsedCall::new(self.key, &self.key_bytes, operation, options)
    }

    fn respond(call: ExecutedCall<'_>) -> Result<Self::Response, Status> {
        let KeyFields { key, key_bytes } = call.key;
        if call.omits_value && call.reply.value.is_some() {
            let receipt = Some(call.reply.receipt.to_proto());
            return Ok(v1::GetResponse { key, key_bytes, receipt, ..Default::default() });
        }
        let elements = call.reply.elements();
        let value = call.reply.reported_value();
        let Reply { siblings, mut receipt, .. } = call.reply;
        if !value.exists() {
            let key = Key::new(select_key(&key, &key_bytes));
            return Err(key_not_found_status(call.keyspace, &key, &receipt));
        }
        let data = value.bytes.map(Into::into);
        let values_context = codec::take_values_context(&mut receipt.context, &siblings);
        let siblings = siblings.into_iter().map(Into::into).collect();
        Ok(v1::GetResponse {
            key,
            key_bytes,
            data,
            receipt: Some(receipt.to_proto()),
            values: siblings,
            values_context,
            elements,
            collection: value.collection.to_proto(),
            fields: record::fields_to_proto(value.fields),
        })
    }
}

impl KeyCall for v1::DeleteRequest {
    type Response = v1::DeleteResponse;

    fn parse(self, origin: RequestOrigin, _limits: &Limits) -> Result<ParsedCall> {
        let guarantee =
            codec::quorum_write_guarantee(self.level, self.write_quorum, self.sloppy, self.stamp)?
                .combine(codec::write_guarantee(self.session, self.condition)?)?;
        let options = codec::request_options(self.keyspace, guarantee, &self.context, origin)?;
        ParsedCall::new(self.key, &self.key_bytes, Operation::Delete, options)
    }

    fn respond(call: ExecutedCall<'_>) -> Result<Self::Response, Status> {
        let KeyFields { key, key_bytes } = call.key;
        let node_time_ms = call.reply.receipt.node_time_ms;
        let receipt = Some(call.reply.receipt.to_proto());
        Ok(v1::DeleteResponse { key, key_bytes, receipt, node_time_ms })
    }
}

impl KeyCall for v1::PrepareWriteRequest {
    type Response = v1::PrepareWriteResponse;

    fn parse(self, origin: RequestOrigin, _limits: &Limits) -> Result<ParsedCall> {
        let guarantee = codec::quorum_guarantee(self.level, self.write_quorum, None)?;
        let options = codec::request_options(self.keyspace, guarantee, &self.context, origin)?;
        let operation = Operation::PrepareWrite { above: Timestamp(self.above) };
        ParsedCall::new(self.key, &self.key_bytes, operation, options)
    }

    fn respond(call: ExecutedCall<'_>) -> Result<Self::Response, Status> {
        let stamp = call.reply.stamp.map(|stamp| v1::Stamp {
            timestamp: stamp.timestamp,
            writer: stamp.writer,
            keyspace_id: stamp.keyspace_id,
            fetched: stamp.is_fetched,
        });
        Ok(v1::PrepareWriteResponse { stamp, node_time_ms: call.reply.receipt.node_time_ms })
    }
}

impl KeyCall for v1::IncrementRequest {
    type Response = v1::IncrementResponse;

    fn parse(self, origin: RequestOrigin, _limits: &Limits) -> Result<ParsedCall> {
        let guarantee = codec::quorum_guarantee(self.level, self.write_quorum, self.sloppy)?
            .combine(codec::write_guarantee(self.session, self.condition)?)?;
        let options = codec::request_options(self.keyspace, guarantee, &self.context, origin)?;
        let bounds = codec::parse_bounds(self.min, self.max)?;
        let ttl = codec::parse_ttl(self.ttl_ms, self.no_ttl)?;
        let operation = Operation::Increment { by: self.by.unwrap_or(1), bounds, ttl };
        ParsedCall::new(self.key, &self.key_bytes, operation, options)
    }

    fn respond(call: ExecutedCall<'_>) -> Result<Self::Response, Status> {
        let KeyFields { key, key_bytes } = call.key;
        let Reply { count: total, receipt, .. } = call.reply;
        Ok(v1::IncrementResponse { key, key_bytes, total, receipt: Some(receipt.to_proto()) })
    }
}

impl KeyCall for v1::UpdateRequest {
    type Response = v1::UpdateResponse;

    fn parse(self, origin: RequestOrigin, limits: &Limits) -> Result<ParsedCall> {
        let guarantee = codec::quorum_guarantee(self.level, self.write_quorum, self.sloppy)?
            .combine(codec::write_guarantee(self.session, self.condition)?)?;
        let options = codec::request_options(self.keyspace, guarantee, &self.context, origin)?;
        let ttl = codec::parse_expiry(self.ttl_ms, self.no_ttl, self.expires_at_ms)?;
        let operation = if self.add.is_empty() && self.remove.is_empty() {
            record::update_operation(self.operations, ttl, limits)?
        } else if self.operations.is_empty() {
            batch::build_set_update(self.add, self.remove, ttl, limits)?
        } else {
            return Err(invalid("operations", "cannot be combined with add or remove"));
        };
        ParsedCall::new(self.key, &self.key_bytes, operation, options)
    }

    fn respond(call: ExecutedCall<'_>) -> Result<Self::Response, Status> {
        let KeyFields { key, key_bytes } = call.key;
        let Reply { field_results, count, receipt, .. } = call.reply;
        let size = count.unsigned_abs();
        let results = if call.updates_set { Vec::new() } else { field_results.to_proto() };
        Ok(v1::UpdateResponse { key, key_bytes, size, results, receipt: Some(receipt.to_proto()) })
    }
}

impl KeyCall for v1::ExpireRequest {
    type Response = v1::ExpireResponse;

    fn parse(self, origin: RequestOrigin, _limits: &Limits) -> Result<ParsedCall> {
        let guarantee = codec::quorum_guarantee(self.level, self.write_quorum, None)?
            .combine(codec::write_guarantee(self.session, self.condition)?)?;
        let options = codec::request_options(self.keyspace, guarantee, &self.context, origin)?;
        let missing = || invalid("ttl_ms", "missing; set ttl_ms, or no_ttl to remove the TTL");
        let ttl = codec::parse_ttl(self.ttl_ms, self.no_ttl)?.ok_or_else(missing)?;
        ParsedCall::new(self.key, &self.key_bytes, Operation::Expire(ttl), options)
    }

    fn respond(call: ExecutedCall<'_>) -> Result<Self::Response, Status> {
        let KeyFields { key, key_bytes } = call.key;
        let Reply { existed, receipt, .. } = call.reply;
        Ok(v1::ExpireResponse { key, key_bytes, existed, receipt: Some(receipt.to_proto()) })
    }
}

impl KeyCall for v1::AppendRequest {
    type Response = v1::AppendResponse;

    fn parse(self, origin: RequestOrigin, _limits: &Limits) -> Result<ParsedCall> {
        let guarantee = codec::write_guarantee(self.session, self.condition)?;
        let options = codec::request_options(self.keyspace, guarantee, "", origin)?;
        let action = Action::Append(codec::parse_value(self.data)?);
        let ttl = codec::parse_ttl(self.ttl_ms, self.no_ttl)?;
        ParsedCall::for_action(self.key, &self.key_bytes, action, ttl, options)
    }

    fn respond(call: ExecutedCall<'_>) -> Result<Self::Response, Status> {
        let KeyFields { key, key_bytes } = call.key;
        let size_bytes = call.reply.final_value_bytes();
        let receipt = Some(call.reply.receipt.to_proto());
        Ok(v1::AppendResponse { key, key_bytes, size_bytes, receipt })
    }
}

impl KeyCall for v1::WriteBatchRequest {
    type Response = v1::WriteBatchResponse;

    fn parse(self, origin: RequestOrigin, limits: &Limits) -> Result<ParsedCall> {
        let guarantee = codec::quorum_guarantee(self.level, self.write_quorum, self.sloppy)?
            .combine(codec::write_guarantee(self.session, None)?)?;
        let options = codec::request_options(self.keyspace, guarantee, "", origin)?;
        let writes = write_batch::parse_writes(self.writes, limits)?;
        let request = write_batch::build_request(writes, options)?;
        Ok(ParsedCall { key: KeyFields::default(), request })
    }

    fn respond(call: ExecutedCall<'_>) -> Result<Self::Response, Status> {
        Ok(v1::WriteBatchResponse { receipt: Some(call.reply.receipt.to_proto()) })
    }
}

impl KeyCall for v1::TransactRequest {
    type Response = v1::TransactResponse;

    fn parse(self, origin: RequestOrigin, limits: &Limits) -> Result<ParsedCall> {
        check_item_count("operations", self.operations.len(), limits)?;
        let guarantee = codec::write_guarantee(self.session, None)?;
        let options = codec::request_options(self.keyspace, guarantee, "", origin)?;
        let request = codec::parse_transaction(self.operations, options)?;
        Ok(ParsedCall { key: KeyFields::default(), request })
    }

    fn respond(call: ExecutedCall<'_>) -> Result<Self::Response, Status> {
        let results = call.reply.results.into_iter().map(ToProto::to_proto).collect();
        Ok(v1::TransactResponse { results, receipt: Some(call.reply.receipt.to_proto()) })
    }
}
