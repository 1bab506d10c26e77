//! Encoding of quorum replica messages: reads, writes, scans, lists and Merkle tree exchanges.

use coterie_core::message::{
    CrdtUpdate, CrdtUpdateReply, List, ListPage, ListRange, ListReply, OpaqueMessage, RangeDigest,
    Read, ReadMode, ReadReply, RecordOrVersion, ReplicaReadResult, ReplicaRejection, RequestId,
    Scan, ScanPage, ScanReply, TreeQuery, TreeReply, TreeRequest, TreeResult, VersionPage,
    VersionRank, Write, WriteAck,
};
use coterie_core::types::{
    Epoch, Expiry, Incarnation, Key, KeyspaceId, Record, Row, Timestamp, Version,
};
use coterie_core::version::dvv::Context;
use coterie_core::version::merging::CrdtChange;

use crate::codec::convert::{
    ConversionError, Result, Wire, check_columns, forms, messages, missing, required, unknown,
};
use crate::proto as wire;
use crate::proto::list_reply::Outcome as ListOutcome;
use crate::proto::tree_reply::Result as WireTreeResult;
use crate::proto::tree_request::Query as WireTreeQuery;

messages! {
    Version { timestamp, incarnation }
    Record { version, value; expires_at: expires_at_ms }
    Read { request, keyspace, key, epoch; mode: version_only, time_left: time_left_us }
    Scan { request, keyspace, partition, after, max_page_bytes, epoch, compare }
    RangeDigest { up_to, digest }
    List { request, keyspace, partition, range, epoch; time_left: time_left_us }
    ListRange { prefix, after, max_rows, max_bytes, keys_only }
    ListReply { request, outcome }
    TreeRequest { request, keyspace, partition, epoch, query }
    OpaqueMessage { request, body }
}

/// Converts one page of a key listing from a quorum keyspace. The protobuf field `sets`, which
/// identifies the keys whose values are sets, is left empty. It is only used for pages from strong
/// keyspaces, which are converted in the `forward` module.
impl Wire<wire::ListPage> for ListPage {
    fn into_wire(self) -> wire::ListPage {
        let rows = self.rows.into_wire();
        let reached = self.reached.into_wire();
        wire::ListPage { rows, reached, ..Default::default() }
    }

    fn from_wire(page: wire::ListPage, _: &'static str) -> Result<Self> {
        let rows = Wire::from_wire(page.rows, "ListPage.rows")?;
        Ok(ListPage { rows, reached: page.reached.map(Key) })
    }
}

forms! { Result<ListPage, ReplicaRejection>, ListOutcome {
    (Ok(page)) = (ListOutcome::Page(page)), ListReply: page;
    (Err(rejection)) = (ListOutcome::Rejection(rejection)), ListReply: rejection;
} }

forms! { TreeQuery, WireTreeQuery {
    (TreeQuery::Root) = (WireTreeQuery::Root(wire::TreeRoot {}));
    (TreeQuery::Branches) = (WireTreeQuery::Branches(wire::TreeBranches {}));
    (TreeQuery::Buckets(branches)) =
        (WireTreeQuery::Buckets(wire::TreeBuckets { branches })), TreeBuckets: branches;
    (TreeQuery::Rows { buckets, after }) =
        (WireTreeQuery::Rows(wire::TreeRows { buckets, after })), TreeRows: buckets after;
} }

forms! { TreeResult, WireTreeResult {
    (TreeResult::Hashes(hashes)) =
        (WireTreeResult::Hashes(wire::TreeHashes { hashes })), TreeHashes: hashes;
    (TreeResult::Rows(rows)) = (WireTreeResult::Rows(rows)), TreeReply: rows;
} }

forms! { (Key, Record), wire::Row {
    ((key, Record { version, value, expires_at: expires_at_ms })) =
        (wire::Row { key, version, value, expires_at_ms }), Row: key version value expires_at_ms;
} }

forms! { Write, wire::Write {
    (Write {
        request,
        row: Row { keyspace, key, record: Record { version, value, expires_at: expires_at_ms } },
        epoch, hint_for, seen, class, time_left: time_left_us
    }) = (wire::Write {
        request, keyspace, key, version, value, expires_at_ms, epoch, hint_for, seen, class,
        time_left_us
    }), Write: request keyspace key version value expires_at_ms epoch hint_for seen class
        time_left_us;
} }

forms! { (RequestId, ReplicaRejection), wire::WriteRejection {
    ((request, reason)) = (wire::WriteRejection { request, reason }), WriteRejection: request reason;
} }

impl Wire<wire::WriteConflict> for (RequestId, WriteAck) {
    fn into_wire(self) -> wire::WriteConflict {
        let (RequestId(request), WriteAck { conflict, rank }) = self;
        let newer = match rank {
            VersionRank::SupersededBy(newer) => newer.into_wire(),
            VersionRank::Newest | VersionRank::Unknown => None,
        };
        let version = conflict.into_wire();
        let rank_unknown = rank == VersionRank::Unknown;
        wire::WriteConflict { request, version, newer, rank_unknown }
    }

    fn from_wire(reply: wire::WriteConflict, _: &'static str) -> Result<Self> {
        let conflict = Wire::from_wire(reply.version, "WriteConflict.version")?;
        let rank = match Option::from_wire(reply.newer, "WriteConflict.newer")? {
            Some(newer) => VersionRank::SupersededBy(newer),
            None if reply.rank_unknown => VersionRank::Unknown,
            None => VersionRank::Newest,
        };
        Ok((RequestId(reply.request), WriteAck { conflict, rank }))
    }
}

impl Wire<wire::CrdtUpdate> for CrdtUpdate {
    fn into_wire(self) -> wire::CrdtUpdate {
        let mut value = None;
        let mut add = None;
        let mut elements = None;
        match self.change {
            CrdtChange::Delete => {}
            CrdtChange::Put(put) => value = Some(put),
            CrdtChange::Add(delta) => add = Some(delta),
            CrdtChange::Elements { added, removed } => {
                let [added, removed] = [added, removed].map(|set| set.into_iter().collect());
                elements = Some(wire::Elements { added, removed });
            }
        }
        wire::CrdtUpdate {
            request: self.request.0,
            keyspace: self.keyspace.0,
            key: self.key.0,
            value,
            add,
            elements,
            context: self.context.map(|context| context.encode()),
            time_left_us: self.time_left.into_wire(),
            epoch: self.epoch.0,
        }
    }

    fn from_wire(update: wire::CrdtUpdate, _: &'static str) -> Result<Self> {
        let context = update.context.map(Context::decode).transpose();
        let context = context.map_err(ConversionError::InvalidContext)?;
        let change = match (update.value, update.add, update.elements) {
            (None, None, None) => CrdtChange::Delete,
            (Some(value), None, None) => CrdtChange::Put(value),
            (None, Some(delta), None) => CrdtChange::Add(delta),
            (None, None, Some(wire::Elements { added, removed })) => {
                let [added, removed] = [added, removed].map(|set| set.into_iter().collect());
                CrdtChange::Elements { added, removed }
            }
            _ => return Err(ConversionError::ConflictingCrdtChanges),
        };
        Ok(CrdtUpdate {
            request: RequestId(update.request),
            keyspace: KeyspaceId(update.keyspace),
            key: Key(update.key),
            change,
            context,
            epoch: Epoch(update.epoch),
            time_left: Wire::from_wire(update.time_left_us, "CrdtUpdate.time_left_us")?,
        })
    }
}

/// Decodes the outcome of a replica's reply: the rejection if its `rejection` field is set, and
/// otherwise the result of `decode_success`, which reads the reply's other fields.
fn decode_outcome<T>(
    rejection: i32,
    field: &'static str,
    decode_success: impl FnOnce() -> Result<T>,
) -> Result<Result<T, ReplicaRejection>> {
    match Option::from_wire(rejection, field)? {
        Some(rejection) => Ok(Err(rejection)),
        None => decode_success().map(Ok),
    }
}

impl Wire<wire::CrdtUpdateReply> for CrdtUpdateReply {
    fn into_wire(self) -> wire::CrdtUpdateReply {
        let (row, rejection) = match self.outcome {
            Ok(record) => ((Key::default(), record).into_wire(), 0),
            Err(rejection) => (None, rejection.into_wire()),
        };
        wire::CrdtUpdateReply { request: self.request.0, row, rejection }
    }

    fn from_wire(reply: wire::CrdtUpdateReply, _: &'static str) -> Result<Self> {
        let outcome = decode_outcome(reply.rejection, "CrdtUpdateReply.rejection", || {
            Ok(<(Key, Record)>::from_wire(reply.row, "CrdtUpdateReply.row")?.1)
        })?;
        Ok(CrdtUpdateReply { request: RequestId(reply.request), outcome })
    }
}

forms! { ReadMode, bool {
    (ReadMode::Value) = (false);
    (ReadMode::Version) = (true);
} }

impl Wire<wire::ReadReply> for ReadReply {
    fn into_wire(self) -> wire::ReadReply {
        let mut reply = wire::ReadReply { request: self.request.0, ..Default::default() };
        let found = match self.outcome {
            Ok(found) => found,
            Err(rejection) => return wire::ReadReply { rejection: rejection.into_wire(), ..reply },
        };
        reply.complete = found.complete;
        reply.version = found.record.as_ref().map(RecordOrVersion::version).into_wire();
        let holding = match found.record {
            None => wire::Holding::Nothing,
            Some(RecordOrVersion::Version(_)) => wire::Holding::Version,
            Some(RecordOrVersion::Record(record)) => {
                reply.expires_at_ms = record.expires_at.into_wire();
                let is_tombstone = record.value.is_none();
                reply.value = record.value.unwrap_or_default();
                if is_tombstone { wire::Holding::Tombstone } else { wire::Holding::Value }
            }
        };
        wire::ReadReply { holding: i32::from(holding), ..reply }
    }

    fn from_wire(reply: wire::ReadReply, _: &'static str) -> Result<Self> {
        let request = RequestId(reply.request);
        let complete = reply.complete;
        let outcome = decode_outcome(reply.rejection, "ReadReply.rejection", || {
            Ok(ReplicaReadResult { complete, record: decode_record_or_version(reply)? })
        })?;
        Ok(ReadReply { request, outcome })
    }
}

fn decode_record_or_version(reply: wire::ReadReply) -> Result<Option<RecordOrVersion>> {
    const FIELD: &str = "ReadReply.holding";
    const VERSION: &str = "ReadReply.version";
    let record = |value| {
        let version = Wire::from_wire(reply.version, VERSION)?;
        let expires_at = reply.expires_at_ms.map(Expiry);
        Ok(Some(RecordOrVersion::Record(Record { version, value, expires_at })))
    };
    match wire::Holding::try_from(reply.holding).map_err(|_| unknown(FIELD, reply.holding))? {
        wire::Holding::Unspecified => Err(missing(FIELD)),
        wire::Holding::Nothing => Ok(None),
        wire::Holding::Version => {
            Ok(Some(RecordOrVersion::Version(Wire::from_wire(reply.version, VERSION)?)))
        }
        wire::Holding::Tombstone => record(None),
        wire::Holding::Value => record(Some(reply.value)),
    }
}

impl Wire<wire::ScanReply> for ScanReply {
    fn into_wire(self) -> wire::ScanReply {
        let ScanReply { request, outcome, complete } = self;
        let (page, rejection) = match outcome {
            Ok(page) => (page, 0),
            Err(rejection) => (ScanPage::default(), rejection.into_wire()),
        };
        let ScanPage { rows, done, same, corrupt_keys } = page;
        let request = request.0;
        let rows = rows.into_wire();
        let corrupt_keys = corrupt_keys.into_wire();
        wire::ScanReply { request, rejection, rows, done, complete, same, corrupt_keys }
    }

    fn from_wire(reply: wire::ScanReply, _: &'static str) -> Result<Self> {
        let wire::ScanReply { request, rejection, rows, done, complete, same, corrupt_keys } =
            reply;
        let outcome = decode_outcome(rejection, "ScanReply.rejection", || {
            let rows = Wire::from_wire(rows, "ScanReply.rows")?;
            let corrupt_keys = Wire::from_wire(corrupt_keys, "ScanReply.corrupt_keys")?;
            Ok(ScanPage { rows, done, same, corrupt_keys })
        })?;
        Ok(ScanReply { request: RequestId(request), outcome, complete })
    }
}

impl Wire<wire::TreeReply> for TreeReply {
    fn into_wire(self) -> wire::TreeReply {
        let (result, rejection) = match self.outcome {
            Ok(result) => (result.into_wire(), 0),
            Err(rejection) => (None, rejection.into_wire()),
        };
        let request = self.request.0;
        let complete = self.complete;
        let fence = self.fence.0;
        wire::TreeReply { request, complete, fence, result, rejection }
    }

    fn from_wire(reply: wire::TreeReply, _: &'static str) -> Result<Self> {
        let wire::TreeReply { request, rejection, complete, fence, result } = reply;
        let result = || TreeResult::from_wire(result, "TreeReply.result");
        let outcome = decode_outcome(rejection, "TreeReply.rejection", result)?;
        let request = RequestId(request);
        let fence = Timestamp(fence);
        Ok(TreeReply { request, outcome, complete, fence })
    }
}

impl Wire<wire::TreeRowList> for VersionPage {
    fn into_wire(self) -> wire::TreeRowList {
        let complete_to = self.reached.into_wire();
        let mut list = wire::TreeRowList { complete_to, ..Default::default() };
        for (key, version) in self.rows {
            list.keys.push(key.0);
            list.timestamps.push(version.timestamp.0);
            list.incarnations.push(version.incarnation.0);
        }
        list
    }

    fn from_wire(list: wire::TreeRowList, _: &'static str) -> Result<Self> {
        check_columns!(TreeRowList, list: keys timestamps incarnations);
        let versions = list.timestamps.into_iter().zip(list.incarnations);
        let versions = versions.map(|(timestamp, incarnation)| Version {
            timestamp: Timestamp(timestamp),
            incarnation: Incarnation(incarnation),
        });
        let rows = list.keys.into_iter().map(Key).zip(versions).collect();
        Ok(VersionPage { rows, reached: list.complete_to.map(Key) })
    }
}
