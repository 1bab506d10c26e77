//! Describes a request for admission control: its keys, its type of access, and its size.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::kv::{Operation, Request, RequestError, RequestOptions};
use coterie_core::listing::KeyRange;
use coterie_core::load::keyspace_rates::RequestCost;
use coterie_core::types::Key;

use crate::config::Limits;
use crate::service::audit::DataAccess;
use crate::service::requests::keyspaces::ResolvedKeyspace;
use crate::shard::coordinator::MAX_TRANSACTION_BYTES;
use crate::telemetry::OperationKind;

/// The keys that a client selects: those that satisfy all three bounds. An empty bound is absent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyBounds {
    /// The prefix of the keys.
    pub prefix: Bytes,
    /// The lowest key, inclusive.
    pub start: Bytes,
    /// The key at which the range ends, exclusive.
    pub end: Bytes,
}

impl KeyBounds {
    /// Returns the bounds that select the keys with a prefix.
    pub fn with_prefix(prefix: Bytes) -> KeyBounds {
        KeyBounds { prefix, ..KeyBounds::default() }
    }

    pub(crate) fn to_range(&self) -> KeyRange {
        let end = (!self.end.is_empty()).then(|| Key::new(&self.end));
        let between = KeyRange { start: Key::new(&self.start), end };
        KeyRange::with_prefix(&self.prefix).intersection(&between)
    }

    /// Returns the prefix on which the caller needs permissions.
    fn common_prefix(&self) -> Key {
        let keys = self.to_range();
        Key::new(if keys.is_empty() { &self.prefix } else { keys.common_prefix() })
    }
}

/// A key that a procedure call names.
#[derive(Clone, Debug)]
pub struct DeclaredKey {
    /// The key.
    pub key: Key,
    /// The size of the largest value that the call sends for the key.
    pub value_bytes: usize,
}

/// A request that reads or writes the data of a keyspace.
pub(crate) struct DataRequest<'r> {
    /// The name of the request in metrics, traces and the audit log.
    pub(crate) operation: OperationKind,
    pub(crate) options: &'r RequestOptions,
    pub(crate) scope: Scope<'r>,
}

/// The data that a request accesses.
#[derive(Clone, Copy)]
pub(crate) enum Scope<'r> {
    /// The keys of a key-value request or a transaction.
    KeyValue(&'r Request),
    /// A single key. The request also carries `input_bytes` of input that may contain values.
    Key { key: &'r Key, access: DataAccess, input_bytes: usize, largest_value_bytes: usize },
    /// A write to a single key that loads what a procedure may have stored, and therefore has the
    /// value size limit of a procedure.
    Load { key: &'r Key, input_bytes: usize, largest_value_bytes: usize },
    /// All keys of a range.
    Range { bounds: &'r KeyBounds, access: DataAccess },
    /// The keys that a procedure accesses. They may differ from the keys that the call declares, so
    /// the shard's leader checks the permissions and the size of each key.
    Call {
        declared_keys: &'r [DeclaredKey],
        writes: bool,
        operations: u64,
        input_bytes: usize,
        /// How long the leader may park the call, in addition to its timeout.
        max_wait: Duration,
    },
}

impl<'r> DataRequest<'r> {
    /// Describes a key-value request.
    pub(crate) fn key_value(request: &'r Request) -> DataRequest<'r> {
        let operation = OperationKind::from_request(&request.operation);
        DataRequest { operation, options: &request.options, scope: Scope::KeyValue(request) }
    }
}

impl Scope<'_> {
    /// Returns whether the request reveals stored data and whether it changes any. If the keyspace
    /// is not known, a key-value request is assumed to reveal data.
    pub(super) fn access(self, keyspace: Option<&ResolvedKeyspace>) -> DataAccess {
        let request = match self {
            Scope::KeyValue(request) => request,
            Scope::Key { access, .. } | Scope::Range { access, .. } => return access,
            Scope::Load { .. } => return DataAccess { reads: false, writes: true },
            Scope::Call { writes, .. } => return DataAccess { reads: true, writes },
        };
        let (reads, writes) = request.required_read_write_access();
        let reveals_data = match keyspace {
            // In a CRDT keyspace, the response to a write contains the merged state, unless the
            // write only changes the TTL or is only prepared. The version of a batch is a digest of such state.
            Some(ResolvedKeyspace::Quorum(keyspace)) => {
                keyspace.merge_strategy().is_crdt()
                    && !matches!(
                        request.operation,
                        Operation::Expire(_) | Operation::PrepareWrite { .. }
                    )
            }
            // The response to a delete reveals whether the key existed. So does that to a batch of
            // deletes, which has a version only if it has changed a key.
            Some(ResolvedKeyspace::Strong(_)) => match &request.operation {
                Operation::WriteBatch(batch) => {
                    batch.iter().any(|write| matches!(write.operation, Operation::Delete))
                }
                operation => matches!(operation, Operation::Delete),
            },
            None => true,
        };
        DataAccess { reads: reads || reveals_data, writes }
    }

    /// Calls `visit` with each key that the request names, and the size of the value sent for it. A
    /// range names no keys.
    pub(super) fn for_each_key(self, visit: &mut dyn FnMut(&Key, usize)) {
        match self {
            Scope::KeyValue(request) => {
                let Ok(()) = request.try_for_each_key(|key, value_bytes| {
                    visit(key, value_bytes);
                    Ok::<(), Infallible>(())
                });
            }
            Scope::Key { key, largest_value_bytes, .. }
            | Scope::Load { key, largest_value_bytes, .. } => visit(key, largest_value_bytes),
            Scope::Range { .. } => {}
            Scope::Call { declared_keys, .. } => {
                declared_keys.iter().for_each(|declared| visit(&declared.key, declared.value_bytes))
            }
        }
    }

    /// Calls `check` with each key or prefix on which the request needs permissions, and with a
    /// flag that indicates whether it needs the write permission. Does nothing for a procedure
    /// call, because its keys are not known in advance.
    pub(super) fn check_each_prefix(
        self,
        writes: bool,
        check: &dyn Fn(&Key, bool) -> Result<(), RequestError>,
    ) -> Result<(), RequestError> {
        match self {
            Scope::KeyValue(Request { operation: Operation::Transact(operations), .. }) => {
                operations.iter().try_for_each(|(key, action)| check(key, !action.is_read_only()))
            }
            Scope::KeyValue(Request { operation: Operation::WriteBatch(batch), .. }) => {
                batch.iter().try_for_each(|write| check(&write.key, true))
            }
            Scope::KeyValue(request) => check(&request.key, writes),
            Scope::Key { key, .. } | Scope::Load { key, .. } => check(key, writes),
            Scope::Range { bounds, .. } => check(&bounds.common_prefix(), writes),
            Scope::Call { .. } => Ok(()),
        }
    }

    /// Returns the keys for the audit log.
    pub(super) fn audited_keys(self) -> Vec<Key> {
        match self {
            Scope::KeyValue(request) => request.keys(),
            Scope::Key { key, .. } | Scope::Load { key, .. } => vec![key.clone()],
            Scope::Range { bounds, access } if access.writes => {
                let KeyRange { start, end } = bounds.to_range();
                std::iter::once(start).chain(end).collect()
            }
            Scope::Range { bounds, .. } => vec![bounds.common_prefix()],
            Scope::Call { declared_keys, .. } => {
                declared_keys.iter().map(|declared| declared.key.clone()).collect()
            }
        }
    }

    /// Returns the operations and bytes that are charged before the request is executed.
    pub(super) fn cost(self) -> RequestCost {
        match self {
            Scope::KeyValue(_) => {
                let mut cost = RequestCost { operations: 0, bytes: 0 };
                self.for_each_key(&mut |key, value_bytes| {
                    cost.operations += 1;
                    cost.bytes += (key.0.len() + value_bytes) as u64;
                });
                cost
            }
            Scope::Key { key, input_bytes, .. } | Scope::Load { key, input_bytes, .. } => {
                RequestCost { operations: 1, bytes: (key.0.len() + input_bytes) as u64 }
            }
            Scope::Range { bounds, .. } => {
                RequestCost { operations: 1, bytes: bounds.common_prefix().0.len() as u64 }
            }
            Scope::Call { operations, input_bytes, .. } => {
                RequestCost { operations, bytes: input_bytes as u64 }
            }
        }
    }

    /// Returns how long the request may wait for a write by another client.
    pub(super) fn max_wait(self) -> Duration {
        if let Scope::Call { max_wait, .. } = self { max_wait } else { Duration::ZERO }
    }

    /// Rejects keys that are empty, and keys, values or inputs that are too large.
    pub(super) fn check_sizes(self, limits: &Limits) -> Result<(), RequestError> {
        let check_key = |key: &[u8]| match key.len() {
            0 => Err(RequestError::invalid_field("key", "must not be empty")),
            bytes => check_size("--max-key-size", limits.max_key_bytes, bytes),
        };
        let check_input =
            |bytes| check_size("the transaction size limit", MAX_TRANSACTION_BYTES, bytes);
        match self {
            Scope::KeyValue(request) => {
                request.try_for_each_key(|key, value_bytes| {
                    check_key(key.as_bytes())?;
                    check_size("--max-value-size", limits.max_value_bytes, value_bytes)
                })?;
                check_input(usize::try_from(self.cost().bytes).unwrap_or(usize::MAX))
            }
            Scope::Key { key, input_bytes, largest_value_bytes, .. } => {
                check_key(key.as_bytes())?;
                check_size("--max-value-size", limits.max_value_bytes, largest_value_bytes)?;
                check_input(input_bytes)
            }
            Scope::Load { key, input_bytes, largest_value_bytes } => {
                check_key(key.as_bytes())?;
                check_size("--max-value-size", limits.max_call_value_bytes(), largest_value_bytes)?;
                check_input(input_bytes)
            }
            Scope::Range { bounds: KeyBounds { prefix, start, end }, .. } => {
                let mut bounds = [prefix, start, end].into_iter().filter(|bound| !bound.is_empty());
                bounds.try_for_each(|bound| check_key(bound))
            }
            Scope::Call { input_bytes, .. } => check_input(input_bytes),
        }
    }
}

fn check_size(limit: &'static str, max: usize, got: usize) -> Result<(), RequestError> {
    if got > max { Err(RequestError::TooLarge { limit, max, got }) } else { Ok(()) }
}
