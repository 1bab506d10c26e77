//! Coordinates reads of selected fields in record keyspaces.
//!
//! The replicas of a large record return only an [excerpt](excerpt_of) of it. If they turn out to
//! have different rows, the read starts again with whole rows, which it can merge and repair.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use coterie_core::collection::ValueKind;
use coterie_core::kv::{Reply, RequestError};
use coterie_core::message::ReadMode;
use coterie_core::shard::ValueError;
use coterie_core::version::dvv::excerpt_of;

use crate::quorum::Coordinator;
use crate::quorum::key_request::KeyRequest;
use crate::quorum::read::{build_reply, into_record_and_receipt};

impl Coordinator {
    /// Reads the `selected` fields of a record at a read quorum, or all fields if none is selected.
    pub(super) async fn read_fields(
        &self,
        key_request: &KeyRequest<'_>,
        selected: &BTreeSet<Bytes>,
    ) -> Result<Reply, RequestError> {
        let KeyRequest { keyspace, key, options, .. } = *key_request;
        let seen = options.causal_context(keyspace, key)?;
        let mut want = match selected.is_empty() {
            true => ReadMode::Value,
            false => ReadMode::Fields(Arc::new(selected.clone())),
        };
        let (mut record, receipt) = loop {
            let (read, receipt) = self.read_at_quorum(key_request, want, seen.as_ref()).await?;
            if !read.needs_whole_rows {
                break into_record_and_receipt(read, receipt);
            }
            want = ReadMode::Value;
        };
        if !selected.is_empty() {
            // The other fields of a whole row need not be decoded either.
            record = record.map(|record| excerpt_of(&record, selected).unwrap_or(record));
        }
        let wall_ms = || self.ownership.replica.clock.expiry_check_ms();
        let reply = build_reply(record, receipt, keyspace, key, selected, wall_ms);
        if reply.value.is_some() && reply.kind != ValueKind::Fields {
            return Err(RequestError::wrong_value(ValueError::NotARecord));
        }
        Ok(reply)
    }
}
