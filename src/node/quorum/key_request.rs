//! The parameters that all steps of a request for one key share.

use coterie_core::kv::RequestOptions;
use coterie_core::types::{Key, KeyspaceId, Moment, Row, RowData, WriteRows};

/// A client request for one key, with its start time and deadline.
#[derive(Clone, Copy)]
pub(super) struct KeyRequest<'r> {
    pub(super) keyspace: KeyspaceId,
    pub(super) key: &'r Key,
    pub(super) options: &'r RequestOptions,
    pub(super) started: Moment,
    pub(super) deadline: Moment,
}

impl KeyRequest<'_> {
    /// Returns the write that stores `record` under the request's key.
    pub(super) fn rows_with(&self, record: RowData) -> WriteRows {
        Row { keyspace: self.keyspace, key: self.key.clone(), record }.into()
    }
}
