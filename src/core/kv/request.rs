//! Key-value requests: an operation on a key, and the options that control how it is served.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_primitives::stamp::Stamp;

use crate::cluster::access::Caller;
use crate::cluster::system::keyspace::{DEFAULT_KEYSPACE_NAME, Mode};
use crate::kv::error::{CONDITIONAL_WRITE, KeyspaceFeature, RequestError};
use crate::kv::idempotency::IdempotencyKey;
use crate::shard::command::{Action, Precondition, SessionTag, SetUpdate};
use crate::shard::integer::IntegerBounds;
use crate::time::ttl::{Ttl, expiry_from_ttl, ttl_to_ms};
use crate::types::consistency::Consistency;
use crate::types::level::Level;
use crate::types::{Expiry, Key, KeyspaceId, MergeStrategy, Timestamp, Version};
use crate::version::dvv::Context;
use crate::version::fields::{FieldAction, FieldOperation};

/// The maximum number of operations in an [`Operation::Update`].
pub const MAX_UPDATE_OPERATIONS: usize = 1000;

/// How far in the past the expiry time of a write may be. A retry can arrive after that time, but a
/// much earlier one is probably in seconds, and would delete the key.
const MAX_EXPIRY_AGE_MS: u64 = 24 * 60 * 60 * 1000;

/// A request for one key, or a transaction or a batch on several keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// The key. For a transaction or a batch, the key of its first operation.
    pub key: Key,
    /// The operation to perform.
    pub operation: Operation,
    /// The options that control how the request is served.
    pub options: RequestOptions,
}

/// An operation on a key, with its operation-specific arguments.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Reads the value.
    Get {
        /// If true, the read fails when the key has more than one sibling.
        one: bool,
    },
    /// Reads the named fields of a record or a hash, or all of its fields if the set is empty.
    GetFields(BTreeSet<Bytes>),
    /// Checks whether the key has a value. The internal reply still contains the value, because
    /// replicas send it anyway, but the gRPC, HTTP and Redis interfaces do not return it.
    Exists,
    /// Writes a value.
    Put {
        /// The value to write.
        value: Bytes,
        /// The time to live. If absent, the keyspace's default applies.
        ttl: Option<Ttl>,
    },
    /// Deletes the key. Deleting a missing key succeeds.
    Delete,
    /// Returns a [`Stamp`] for a put or a delete of the key, and changes nothing.
    PrepareWrite {
        /// A timestamp that the stamp must exceed.
        above: Timestamp,
    },
    /// Adds to a counter, or to an integer value in a strong keyspace.
    Increment {
        /// The amount to add. A negative amount decrements.
        by: i64,
        /// The limits on the result. Strong keyspaces only.
        bounds: IntegerBounds,
        /// The time to live. If absent, an existing key keeps its expiry.
        ttl: Option<Ttl>,
    },
    /// Adds elements to a set or removes elements from it.
    UpdateSet {
        /// The elements to add and remove.
        update: SetUpdate,
        /// The time to live. If absent, an existing key keeps its expiry.
        ttl: Option<Ttl>,
    },
    /// Changes named fields of a record or a hash atomically.
    Update {
        /// The operations, which are applied in order. There must be between 1 and
        /// [`MAX_UPDATE_OPERATIONS`].
        operations: Vec<FieldOperation>,
        /// The time to live. If absent, an existing key keeps its expiry.
        ttl: Option<Ttl>,
    },
    /// Changes the TTL of the key. Has no effect if the key is missing or has expired.
    Expire(Ttl),
    /// Applies the operations atomically and in order. Strong keyspaces only. It takes one Raft
    /// round if all keys are in the same shard, and two otherwise.
    Transact(Vec<(Key, Action)>),
    /// Applies writes to keys that share a hash tag atomically. In a quorum keyspace, readers may
    /// temporarily see only some of them. The reply has only a receipt.
    WriteBatch(Vec<BatchWrite>),
}

/// One write of an [`Operation::WriteBatch`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BatchWrite {
    /// The key, which no other write of the batch may have.
    pub key: Key,
    /// A put, a delete, an increment, or an update of a set or a record.
    pub operation: Operation,
    /// The version or causal context of this key that the client last saw.
    pub causal_token: Option<CausalToken>,
}

/// Per-request options. Options that are absent use the keyspace's defaults.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequestOptions {
    /// The name of the keyspace. If absent, the default keyspace is used.
    pub keyspace: Option<Arc<str>>,
    /// The consistency guarantee that the request requires.
    pub guarantee: Guarantee,
    /// The version or causal context of this key that the client last saw. A write is assigned a
    /// higher version than this one. A read from a quorum keyspace either returns this version or a
    /// newer one, or fails.
    pub causal_token: Option<CausalToken>,
    /// The request timeout. If absent, the node's default is used.
    pub timeout: Option<Duration>,
    /// The credentials of the caller. If absent, the request is unauthenticated.
    pub caller: Option<Arc<Caller>>,
    /// The key that deduplicates retries of a write to a strong keyspace. Reads ignore it.
    pub idempotency_key: Option<IdempotencyKey>,
    /// The size of the largest response that the caller can receive, if it has a limit. A write
    /// whose response would be larger fails without effect.
    pub response_limit: Option<ResponseLimit>,
}

/// The size of the largest response that a caller can receive, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResponseLimit {
    /// A limit on a response that contains values as they are stored.
    Binary(u32),
    /// A limit on a JSON response before its values are escaped.
    Json(u32),
}

impl ResponseLimit {
    /// Returns the limit.
    pub fn bytes(self) -> usize {
        let (ResponseLimit::Binary(bytes) | ResponseLimit::Json(bytes)) = self;
        bytes as usize
    }

    /// Returns the size that one byte of a value can have in the response.
    pub fn expansion(self) -> u8 {
        match self {
            ResponseLimit::Binary(_) => 1,
            // A control character becomes `\u0000`.
            ResponseLimit::Json(_) => 6,
        }
    }
}

/// The consistency options of a request. Quorum keyspaces and strong keyspaces offer different
/// guarantees, so a request can use the options of only one kind.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Guarantee {
    /// The keyspace's default.
    #[default]
    Default,
    /// Options for a quorum keyspace.
    Quorum {
        /// How many replicas must respond.
        replicas: Option<QuorumSize>,
        /// Whether fallback replicas may count toward a write quorum.
        sloppy: Option<bool>,
        /// The version of a put or a delete, if the client has chosen it.
        stamp: Option<Stamp>,
    },
    /// The consistency of a read from a strong keyspace.
    StrongRead(Consistency),
    /// Options for a write to a strong keyspace.
    StrongWrite {
        /// The condition that must hold for the write to be applied.
        expect: Option<Precondition>,
        /// The session and sequence number that deduplicate retries of the write.
        session: Option<SessionTag>,
    },
}

/// How many replicas must respond to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuorumSize {
    /// A named consistency level.
    Level(Level),
    /// An explicit number: R for a read, W for a write.
    Count(u32),
}

/// The version or causal context of a key that a client received in an earlier reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CausalToken {
    /// A version, in a last-write-wins or strong keyspace.
    Version(Version),
    /// A causal context, in a siblings or record keyspace. A write replaces the values that
    /// the context covers.
    Context(Arc<str>),
}

impl Request {
    /// Calls `visit` with each key of the request and the size, in bytes, of the value sent for it.
    ///
    /// # Errors
    /// Returns the first error that `visit` returns.
    pub fn try_for_each_key<E>(
        &self,
        mut visit: impl FnMut(&Key, usize) -> Result<(), E>,
    ) -> Result<(), E> {
        match &self.operation {
            Operation::Transact(operations) => {
                operations.iter().try_for_each(|(key, action)| visit(key, action.value_bytes()))
            }
            Operation::WriteBatch(writes) => {
                writes.iter().try_for_each(|write| visit(&write.key, write.operation.value_bytes()))
            }
            operation => visit(&self.key, operation.value_bytes()),
        }
    }

    /// Returns all keys that the request accesses.
    pub fn keys(&self) -> Vec<Key> {
        match &self.operation {
            Operation::Transact(operations) => {
                operations.iter().map(|(key, _)| key.clone()).collect()
            }
            Operation::WriteBatch(writes) => writes.iter().map(|write| write.key.clone()).collect(),
            _ => vec![self.key.clone()],
        }
    }

    /// Returns `(reads, writes)`: whether the request needs read permission, and whether it needs
    /// write permission.
    ///
    /// A write also needs read permission if its result reveals stored state. This applies to
    /// conditional writes, increments, updates of sets and fields, changes of a TTL, and
    /// transactions. It also applies to a write with a causal context, because the receipt of such
    /// a write lists the versions that the writer had not seen.
    pub fn required_read_write_access(&self) -> (bool, bool) {
        let is_conditional =
            matches!(self.options.guarantee, Guarantee::StrongWrite { expect: Some(_), .. });
        match &self.operation {
            Operation::Get { .. } | Operation::GetFields(_) | Operation::Exists => (true, false),
            Operation::Put { .. } | Operation::Delete | Operation::PrepareWrite { .. } => {
                (is_conditional || self.options.causal_token.is_some(), true)
            }
            Operation::Increment { .. }
            | Operation::UpdateSet { .. }
            | Operation::Update { .. }
            | Operation::Expire(_) => (true, true),
            Operation::Transact(_) => (true, !self.operation.is_read_only()),
            Operation::WriteBatch(writes) => {
                let reveals_state = |write: &BatchWrite| {
                    write.causal_token.is_some()
                        || !matches!(write.operation, Operation::Put { .. } | Operation::Delete)
                };
                (is_conditional || writes.iter().any(reveals_state), true)
            }
        }
    }

    /// Checks that keyspaces of the given mode support the request.
    ///
    /// # Errors
    /// Returns [`RequestError::NotAvailable`], which names the unsupported operation or option, or
    /// [`RequestError::InvalidStamp`].
    pub fn check_supported_by_keyspace(
        &self,
        mode: Mode,
        merge: MergeStrategy,
    ) -> Result<(), RequestError> {
        let guarantee = &self.options.guarantee;
        if guarantee.stamp().is_some() && (mode == Mode::Strong || merge.is_crdt()) {
            return Err(RequestError::InvalidStamp {
                problem: "the keyspace is not last-write-wins",
            });
        }
        let has_bounds = |operation: &Operation| match operation {
            Operation::Increment { bounds, .. } => *bounds != IntegerBounds::NONE,
            _ => false,
        };
        let has_bounds = match &self.operation {
            Operation::WriteBatch(writes) => writes.iter().any(|it| has_bounds(&it.operation)),
            operation => has_bounds(operation),
        };
        let unsupported = match (mode, &self.operation) {
            (Mode::Quorum, Operation::Transact(operations)) => {
                let name = match operations.as_slice() {
                    [(_, action)]
                    | [(_, action), (_, Action::SetTtl(_) | Action::SetExpiry(None))] => {
                        action.strong_only_call_name()
                    }
                    _ => None,
                };
                Some(KeyspaceFeature::StrongOnly(name.unwrap_or("a transaction")))
            }
            (Mode::Quorum, _) if has_bounds => {
                Some(KeyspaceFeature::StrongOnly("an increment with min or max"))
            }
            (Mode::Strong, Operation::Get { .. } | Operation::GetFields(_) | Operation::Exists) => {
                match guarantee {
                    Guarantee::StrongWrite { expect: Some(_), .. } => {
                        Some(KeyspaceFeature::WriteOption("a condition"))
                    }
                    Guarantee::StrongWrite { .. } => {
                        Some(KeyspaceFeature::WriteOption("a session"))
                    }
                    _ => None,
                }
            }
            _ => None,
        };
        let unsupported = unsupported.or_else(|| guarantee.find_unsupported_option(mode));
        let Some(feature) = unsupported else { return Ok(()) };
        Err(RequestError::feature_not_available(feature, self.options.keyspace_name(), merge))
    }
}

/// Returns the action that gives a key in a strong keyspace this TTL.
///
/// # Errors
/// Returns [`RequestError::Invalid`] if the TTL is out of range.
pub fn ttl_action(ttl: Ttl) -> Result<Action, RequestError> {
    Ok(match ttl {
        Ttl::Never => Action::SetExpiry(None),
        Ttl::At(expiry) => Action::SetExpiry(Some(expiry)),
        Ttl::After(duration) => Action::SetTtl(
            ttl_to_ms(duration).map_err(|error| RequestError::invalid_field("ttl", error))?,
        ),
    })
}

/// Returns the expiry time for a TTL that starts at the Unix time `start_ms`.
///
/// # Errors
/// Returns [`RequestError::Invalid`] if the TTL or the expiry time is out of range.
pub fn resolve_ttl(ttl: Ttl, start_ms: u64) -> Result<Option<Expiry>, RequestError> {
    let invalid = |problem: String| Err(RequestError::invalid_field("expires_at_ms", problem));
    match ttl {
        Ttl::Never => Ok(None),
        Ttl::After(ttl) => match expiry_from_ttl(start_ms, ttl) {
            Ok(expiry) => Ok(Some(expiry)),
            Err(error) => Err(RequestError::invalid_field("ttl", error)),
        },
        Ttl::At(Expiry(at_ms)) if at_ms < start_ms.saturating_sub(MAX_EXPIRY_AGE_MS) => {
            invalid(format!(
                "{at_ms} is more than a day in the past; it is now {start_ms} in Unix milliseconds"
            ))
        }
        Ttl::At(Expiry(at_ms)) if i64::try_from(at_ms).is_err() => {
            invalid(format!("must be at most {}, got {at_ms}", i64::MAX))
        }
        // A value that expired before its write could be reaped before all replicas have it.
        Ttl::At(expiry) => Ok(Some(expiry.max(Expiry(start_ms)))),
    }
}

impl Operation {
    /// Returns a transaction that applies `action` to `key`, and then sets the TTL, if there is one.
    ///
    /// # Errors
    /// Returns [`RequestError::Invalid`] if the TTL is out of range.
    pub fn for_action(
        key: &Key,
        action: Action,
        ttl: Option<Ttl>,
    ) -> Result<Operation, RequestError> {
        let actions = std::iter::once(action).chain(ttl.map(ttl_action).transpose()?);
        Ok(Operation::Transact(actions.map(|action| (key.clone(), action)).collect()))
    }

    /// Returns whether the operation stores a value, a field or an element, even in place of another.
    pub fn adds_data(&self) -> bool {
        match self {
            Operation::Put { .. } | Operation::Increment { .. } => true,
            Operation::UpdateSet { update, .. } => !update.add.is_empty(),
            Operation::Update { operations, .. } => operations.iter().any(|operation| {
                !matches!(operation.action, FieldAction::Remove | FieldAction::RemoveElements(_))
            }),
            Operation::Transact(operations) => {
                operations.iter().any(|(_, action)| action.may_create_key())
            }
            Operation::WriteBatch(writes) => writes.iter().any(|write| write.operation.adds_data()),
            Operation::Get { .. }
            | Operation::GetFields(_)
            | Operation::Exists
            | Operation::Delete
            | Operation::PrepareWrite { .. }
            | Operation::Expire(_) => false,
        }
    }

    /// Returns whether the operation never modifies a key.
    pub fn is_read_only(&self) -> bool {
        match self {
            Operation::Get { .. }
            | Operation::GetFields(_)
            | Operation::Exists
            | Operation::PrepareWrite { .. } => true,
            Operation::Transact(operations) => {
                operations.iter().all(|(_, action)| action.is_read_only())
            }
            _ => false,
        }
    }

    /// Returns the size of the operation's values and field names, in bytes. Returns 0 for a
    /// transaction or a batch, because the caller counts each of its operations separately.
    pub(super) fn value_bytes(&self) -> usize {
        match self {
            Operation::Put { value, .. } => value.len(),
            Operation::UpdateSet { update, .. } => update.value_bytes(),
            Operation::Update { operations, .. } => {
                operations.iter().map(FieldOperation::size_bytes).sum()
            }
            Operation::GetFields(names) => names.iter().map(Bytes::len).sum(),
            Operation::Get { .. }
            | Operation::Exists
            | Operation::Delete
            | Operation::PrepareWrite { .. }
            | Operation::Increment { .. }
            | Operation::Expire(_)
            | Operation::Transact(_)
            | Operation::WriteBatch(_) => 0,
        }
    }
}

impl Guarantee {
    /// Builds the options for a quorum keyspace. Returns [`Guarantee::Default`] if both arguments
    /// are `None`.
    pub fn for_quorum(replicas: Option<QuorumSize>, sloppy: Option<bool>) -> Guarantee {
        match (replicas, sloppy) {
            (None, None) => Guarantee::Default,
            _ => Guarantee::Quorum { replicas, sloppy, stamp: None },
        }
    }

    /// Builds the options for a put or a delete in a quorum keyspace.
    pub fn for_quorum_write(
        replicas: Option<QuorumSize>,
        sloppy: Option<bool>,
        stamp: Option<Stamp>,
    ) -> Guarantee {
        match stamp {
            None => Guarantee::for_quorum(replicas, sloppy),
            Some(_) => Guarantee::Quorum { replicas, sloppy, stamp },
        }
    }

    /// Builds the options for a write to a strong keyspace. Returns [`Guarantee::Default`] if both
    /// arguments are `None`.
    pub fn for_strong_write(
        expect: Option<Precondition>,
        session: Option<SessionTag>,
    ) -> Guarantee {
        match (&expect, &session) {
            (None, None) => Guarantee::Default,
            _ => Guarantee::StrongWrite { expect, session },
        }
    }

    /// Combines the quorum-keyspace options and the strong-keyspace options of a request, which are
    /// parsed separately.
    ///
    /// # Errors
    ///
    /// Returns [`RequestError::Invalid`] if both differ from the default, because a request may use
    /// the options of only one kind of keyspace.
    pub fn combine(self, other: Guarantee) -> Result<Guarantee, RequestError> {
        match (self, other) {
            (Guarantee::Default, one) | (one, Guarantee::Default) => Ok(one),
            _ => {
                let problem = "level, read_quorum, write_quorum and sloppy do not apply to strong \
                               keyspaces; omit them, or for a quorum keyspace omit consistency, \
                               condition and session instead"
                    .to_owned();
                Err(RequestError::Invalid { field: "options", problem })
            }
        }
    }

    /// Returns the requested quorum size, if any.
    pub fn quorum_size(&self) -> Option<QuorumSize> {
        if let Guarantee::Quorum { replicas, .. } = self { *replicas } else { None }
    }

    /// Returns whether fallback replicas may count toward the quorum, if the request specifies it.
    pub fn sloppy_override(&self) -> Option<bool> {
        if let Guarantee::Quorum { sloppy, .. } = self { *sloppy } else { None }
    }

    /// Returns the version that the client has chosen for its write, if any.
    pub fn stamp(&self) -> Option<Stamp> {
        if let Guarantee::Quorum { stamp, .. } = self { *stamp } else { None }
    }

    /// Returns the consistency for a read from a strong keyspace.
    pub fn consistency(&self) -> Consistency {
        if let Guarantee::StrongRead(consistency) = self {
            *consistency
        } else {
            Consistency::default()
        }
    }

    /// Returns an option of this request that keyspaces of the given mode do not support, if there
    /// is one.
    ///
    /// A quorum keyspace has no leader, so it cannot enforce a write condition. A strong keyspace
    /// always uses a Raft majority, so it accepts no quorum size.
    pub fn find_unsupported_option(&self, mode: Mode) -> Option<KeyspaceFeature> {
        match (mode, self) {
            (Mode::Quorum, Guarantee::StrongRead(_)) => Some(KeyspaceFeature::Consistency),
            (Mode::Quorum, Guarantee::StrongWrite { expect: Some(_), .. }) => {
                Some(KeyspaceFeature::StrongOnly(CONDITIONAL_WRITE))
            }
            (Mode::Quorum, Guarantee::StrongWrite { .. }) => {
                Some(KeyspaceFeature::StrongOnly("a session"))
            }
            (Mode::Strong, Guarantee::Quorum { replicas, sloppy, .. }) => {
                match (replicas, sloppy) {
                    (Some(QuorumSize::Level(_)), _) => Some(KeyspaceFeature::QuorumOption("level")),
                    (Some(QuorumSize::Count(_)), _) => {
                        Some(KeyspaceFeature::QuorumOption("read_quorum or write_quorum"))
                    }
                    (None, Some(true)) => Some(KeyspaceFeature::QuorumOption("sloppy")),
                    (None, None | Some(false)) => None,
                }
            }
            _ => None,
        }
    }
}

impl RequestOptions {
    /// Returns the name of the keyspace that the request targets.
    pub fn keyspace_name(&self) -> &str {
        self.keyspace.as_deref().unwrap_or(DEFAULT_KEYSPACE_NAME)
    }

    /// Returns the version that the client last saw. Used for last-write-wins and strong keyspaces,
    /// where the causal token is a version.
    ///
    /// # Errors
    ///
    /// Returns [`RequestError::Invalid`] if the client sent a causal context instead of a version.
    pub fn last_seen_version(&self) -> Result<Option<Version>, RequestError> {
        match &self.causal_token {
            None => Ok(None),
            Some(CausalToken::Version(version)) => Ok(Some(*version)),
            Some(CausalToken::Context(_)) => Err(RequestError::invalid_context(
                "expected a version, but got a context from a siblings or record keyspace; \
                 send the version from an earlier response for this key",
            )),
        }
    }

    /// Parses the causal context that the client last saw, for a siblings or record keyspace.
    ///
    /// # Errors
    /// Returns [`RequestError::Invalid`] if the client sent a version, or the context of another
    /// key.
    pub fn causal_context(
        &self,
        keyspace: KeyspaceId,
        key: &Key,
    ) -> Result<Option<Context>, RequestError> {
        match &self.causal_token {
            None => Ok(None),
            Some(CausalToken::Version(_)) => Err(RequestError::invalid_context(
                "expected a causal context, got a version; send the context from an earlier reply",
            )),
            Some(CausalToken::Context(text)) => Context::from_text(text, keyspace, key)
                .map(Some)
                .map_err(|error| RequestError::invalid_context(&error.to_string())),
        }
    }
}
