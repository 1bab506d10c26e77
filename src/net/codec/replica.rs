//! Encoding of quorum replica messages: reads, writes, scans, lists and Merkle tree exchanges.

use bytes::Bytes;
use coterie_core::cluster::reaping::UnverifiedSender;
use coterie_core::listing::{Direction, KeyRange, ListRange};
use coterie_core::message::{
    CrdtUpdate, CrdtUpdateReply, FanOutFailure, FanOutWrite, ForwardedWrite, List, ListPage,
    ListReply, MissedWrite, RangeDigest, Read, ReadMode, ReadReply, RecordOrVersion,
    ReplicaReadResult, Scan, ScanPage, ScanReply, TreeQuery, TreeReply, TreeRequest, TreeResult,
    VersionPage, VersionRank, Write, WriteAck, WriteReply,
};
use coterie_core::types::{Record, ReplicaPair, Row, Version};
use coterie_core::version::dvv::Context;
use coterie_core::version::merging::CrdtChange;

use crate::codec::wire::{FrameDecodeError, Reader, Result, Wire, Writer, wire_enum, wire_structs};

wire_structs! {
    Version { timestamp, incarnation }
    Record { version, value, expires_at }
    Row { keyspace, key, record }

    Write { request, row, epoch, hint_for, seen, class, time_left, unverified }
    UnverifiedSender { fence, epoch }
    WriteReply { request, outcome }
    WriteAck { conflict, rank }
    FanOutWrite { write, targets }
    ForwardedWrite { coordinator, write }
    FanOutFailure { request, targets }
    MissedWrite { pair, since_ms }
    ReplicaPair { keyspace, partition, peer }
    CrdtUpdate { request, keyspace, key, change, context, epoch, time_left, floor, unverified }
    CrdtUpdateReply { request, outcome }

    Read { request, keyspace, key, mode, epoch, time_left, floor }
    ReadReply { request, outcome }
    ReplicaReadResult { record, complete }

    Scan { request, keyspace, partition, after, epoch, compare, max_page_bytes, floor }
    RangeDigest { up_to, digest }
    ScanReply { request, outcome, complete }
    ScanPage { rows, done, same, corrupt_keys }

    List { request, keyspace, partitions, range, epoch, time_left, floor, unverified }
    ListRange { keys, direction, max_rows, max_bytes, keys_only }
    KeyRange { start, end }
    ListReply { request, outcome }
    ListPage { rows, reached }

    TreeRequest { request, keyspace, partition, epoch, query }
    TreeReply { request, outcome, complete, fence }
    VersionPage { rows, reached }
}

wire_enum! { Direction {
    0 => (Direction::Forward);
    1 => (Direction::Reverse);
} }

wire_enum! { VersionRank {
    0 => (VersionRank::Newest);
    1 => (VersionRank::SupersededBy(newer)) newer;
    2 => (VersionRank::Unknown);
} }

wire_enum! { CrdtChange {
    0 => (CrdtChange::Put(value)) value;
    1 => (CrdtChange::Delete);
    2 => (CrdtChange::Add(delta)) delta;
    3 => (CrdtChange::Elements { added, removed }) added, removed;
} }

wire_enum! { ReadMode {
    0 => (ReadMode::Value);
    1 => (ReadMode::Version);
} }

wire_enum! { RecordOrVersion {
    0 => (RecordOrVersion::Record(record)) record;
    1 => (RecordOrVersion::Version(version)) version;
} }

wire_enum! { TreeQuery {
    0 => (TreeQuery::Root);
    1 => (TreeQuery::Branches);
    2 => (TreeQuery::Buckets(branches)) branches;
    3 => (TreeQuery::Rows { buckets, after }) buckets, after;
} }

wire_enum! { TreeResult {
    0 => (TreeResult::Hashes(hashes)) hashes;
    1 => (TreeResult::Rows(page)) page;
} }

impl Wire for Context {
    fn write(&self, writer: &mut Writer) {
        self.encode().write(writer);
    }

    fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self> {
        Context::decode(Bytes::read(reader, field)?).map_err(FrameDecodeError::InvalidContext)
    }
}
