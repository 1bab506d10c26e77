//! Messages between replicas of a partition: reads, writes, pages of rows, and hash trees.

use crate::net::codec::forms::{
    ConversionError, Result, Wire, check_columns, forms, messages, missing, required, unknown,
};
use crate::proto::cluster as wire;
use crate::proto::cluster::list_reply::Outcome as Listed;
use crate::proto::cluster::tree_ask::Question as Asked;
use crate::proto::cluster::tree_reply::Answer as Told;
use crate::protocol::message::{
    Answer, Chore, Compare, Found, Holding, List, ListPage, ListRange, ListReply, Mint, MintReply,
    Question, Rank, Read, ReadReply, Refusal, RequestId, RowList, Scan, ScanPage, ScanReply,
    Stored, TreeAsk, TreeReply, Want, Write,
};
use crate::protocol::version::dvv::Context;
use crate::protocol::version::merging::Change;
use crate::types::{Epoch, Expiry, Incarnation, Key, KeyspaceId, Record, Row, Timestamp, Version};

messages! {
    Version { timestamp, incarnation }
    Record { version, value; expires_at: expires_at_ms }
    Read { request, keyspace, key, epoch; want: version_only, time_left: time_left_us }
    Scan { request, keyspace, partition, after, page_bytes_max, epoch, compare }
    Compare { up_to, digest }
    List { request, keyspace, partition, range, epoch; time_left: time_left_us }
    ListRange { prefix, after, rows_max, bytes_max, keys_only }
    ListReply { request, outcome }
    TreeAsk { request, keyspace, partition, epoch, question }
    Chore { request, body }
}

/// A page of a quorum keyspace. Those of strong keyspaces also say which values are sets; `forward`
/// describes them.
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

forms! { Result<ListPage, Refusal>, Listed {
    (Ok(page)) = (Listed::Page(page)), ListReply: page;
    (Err(refusal)) = (Listed::Refusal(refusal)), ListReply: refusal;
} }

forms! { Question, Asked {
    (Question::Root) = (Asked::Root(wire::TreeRoot {}));
    (Question::Branches) = (Asked::Branches(wire::TreeBranches {}));
    (Question::Buckets(branches)) =
        (Asked::Buckets(wire::TreeBuckets { branches })), TreeBuckets: branches;
    (Question::Rows { buckets, after }) =
        (Asked::Rows(wire::TreeRows { buckets, after })), TreeRows: buckets after;
} }

forms! { Answer, Told {
    (Answer::Hashes(hashes)) = (Told::Hashes(wire::TreeHashes { hashes })), TreeHashes: hashes;
    (Answer::Rows(rows)) = (Told::Rows(rows)), TreeReply: rows;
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

forms! { (RequestId, Refusal), wire::WriteRefusal {
    ((request, refusal)) = (wire::WriteRefusal { request, refusal }), WriteRefusal: request refusal;
} }

impl Wire<wire::WriteMet> for (RequestId, Stored) {
    fn into_wire(self) -> wire::WriteMet {
        let (RequestId(request), Stored { met, rank }) = self;
        let newer = match rank {
            Rank::Below(newer) => newer.into_wire(),
            Rank::Newest | Rank::Unknown => None,
        };
        let version = met.into_wire();
        let rank_unknown = rank == Rank::Unknown;
        wire::WriteMet { request, version, newer, rank_unknown }
    }

    fn from_wire(reply: wire::WriteMet, _: &'static str) -> Result<Self> {
        let met = Wire::from_wire(reply.version, "WriteMet.version")?;
        let rank = match Option::from_wire(reply.newer, "WriteMet.newer")? {
            Some(newer) => Rank::Below(newer),
            None if reply.rank_unknown => Rank::Unknown,
            None => Rank::Newest,
        };
        Ok((RequestId(reply.request), Stored { met, rank }))
    }
}

impl Wire<wire::Mint> for Mint {
    fn into_wire(self) -> wire::Mint {
        let mut value = None;
        let mut add = None;
        let mut elements = None;
        match self.change {
            Change::Delete => {}
            Change::Put(put) => value = Some(put),
            Change::Add(by) => add = Some(by),
            Change::Elements { added, removed } => {
                let [added, removed] = [added, removed].map(|it| it.into_iter().collect());
                elements = Some(wire::Elements { added, removed });
            }
        }
        wire::Mint {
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

    fn from_wire(mint: wire::Mint, _: &'static str) -> Result<Self> {
        let context = mint.context.map(Context::decode).transpose();
        let context = context
            .map_err(|error| ConversionError(format!("Mint.context cannot be read: it {error}")))?;
        let change = match (mint.value, mint.add, mint.elements) {
            (None, None, None) => Change::Delete,
            (Some(value), None, None) => Change::Put(value),
            (None, Some(by), None) => Change::Add(by),
            (None, None, Some(wire::Elements { added, removed })) => {
                let [added, removed] = [added, removed].map(|it| it.into_iter().collect());
                Change::Elements { added, removed }
            }
            _ => {
                let problem = "Mint.value and another that excludes it are both set";
                return Err(ConversionError(problem.to_owned()));
            }
        };
        Ok(Mint {
            request: RequestId(mint.request),
            keyspace: KeyspaceId(mint.keyspace),
            key: Key(mint.key),
            change,
            context,
            epoch: Epoch(mint.epoch),
            time_left: Wire::from_wire(mint.time_left_us, "Mint.time_left_us")?,
        })
    }
}

/// The outcome in a reply whose other fields say something only if none is refused.
fn outcome<T>(
    refusal: i32,
    field: &'static str,
    others: impl FnOnce() -> Result<T>,
) -> Result<Result<T, Refusal>> {
    match Option::from_wire(refusal, field)? {
        Some(refusal) => Ok(Err(refusal)),
        None => others().map(Ok),
    }
}

impl Wire<wire::MintReply> for MintReply {
    fn into_wire(self) -> wire::MintReply {
        let (row, refusal) = match self.outcome {
            Ok(record) => ((Key::default(), record).into_wire(), 0),
            Err(refusal) => (None, refusal.into_wire()),
        };
        wire::MintReply { request: self.request.0, row, refusal }
    }

    fn from_wire(reply: wire::MintReply, _: &'static str) -> Result<Self> {
        let outcome = outcome(reply.refusal, "MintReply.refusal", || {
            Ok(<(Key, Record)>::from_wire(reply.row, "MintReply.row")?.1)
        })?;
        Ok(MintReply { request: RequestId(reply.request), outcome })
    }
}

forms! { Want, bool {
    (Want::Value) = (false);
    (Want::Version) = (true);
} }

impl Wire<wire::ReadReply> for ReadReply {
    fn into_wire(self) -> wire::ReadReply {
        let mut to = wire::ReadReply { request: self.request.0, ..Default::default() };
        let found = match self.outcome {
            Ok(found) => found,
            Err(refusal) => return wire::ReadReply { refusal: refusal.into_wire(), ..to },
        };
        to.complete = found.complete;
        to.version = found.holding.as_ref().map(Holding::version).into_wire();
        let holding = match found.holding {
            None => wire::Holding::Nothing,
            Some(Holding::Version(_)) => wire::Holding::Version,
            Some(Holding::Record(record)) => {
                to.expires_at_ms = record.expires_at.into_wire();
                let is_tombstone = record.value.is_none();
                to.value = record.value.unwrap_or_default();
                if is_tombstone { wire::Holding::Tombstone } else { wire::Holding::Value }
            }
        };
        wire::ReadReply { holding: i32::from(holding), ..to }
    }

    fn from_wire(reply: wire::ReadReply, _: &'static str) -> Result<Self> {
        let request = RequestId(reply.request);
        let complete = reply.complete;
        let outcome = outcome(reply.refusal, "ReadReply.refusal", || {
            Ok(Found { complete, holding: decode_holding(reply)? })
        })?;
        Ok(ReadReply { request, outcome })
    }
}

fn decode_holding(reply: wire::ReadReply) -> Result<Option<Holding>> {
    const FIELD: &str = "ReadReply.holding";
    const VERSION: &str = "ReadReply.version";
    let record = |value| {
        let version = Wire::from_wire(reply.version, VERSION)?;
        let expires_at = reply.expires_at_ms.map(Expiry);
        Ok(Some(Holding::Record(Record { version, value, expires_at })))
    };
    match wire::Holding::try_from(reply.holding).map_err(|_| unknown(FIELD, reply.holding))? {
        wire::Holding::Unspecified => Err(missing(FIELD)),
        wire::Holding::Nothing => Ok(None),
        wire::Holding::Version => {
            Ok(Some(Holding::Version(Wire::from_wire(reply.version, VERSION)?)))
        }
        wire::Holding::Tombstone => record(None),
        wire::Holding::Value => record(Some(reply.value)),
    }
}

impl Wire<wire::ScanReply> for ScanReply {
    fn into_wire(self) -> wire::ScanReply {
        let ScanReply { request, outcome, complete } = self;
        let (page, refusal) = match outcome {
            Ok(page) => (page, 0),
            Err(refusal) => (ScanPage::default(), refusal.into_wire()),
        };
        let ScanPage { rows, done, same, damaged } = page;
        let request = request.0;
        let rows = rows.into_wire();
        let damaged = damaged.into_wire();
        wire::ScanReply { request, refusal, rows, done, complete, same, damaged }
    }

    fn from_wire(reply: wire::ScanReply, _: &'static str) -> Result<Self> {
        let wire::ScanReply { request, refusal, rows, done, complete, same, damaged } = reply;
        let outcome = outcome(refusal, "ScanReply.refusal", || {
            let rows = Wire::from_wire(rows, "ScanReply.rows")?;
            let damaged = Wire::from_wire(damaged, "ScanReply.damaged")?;
            Ok(ScanPage { rows, done, same, damaged })
        })?;
        Ok(ScanReply { request: RequestId(request), outcome, complete })
    }
}

impl Wire<wire::TreeReply> for TreeReply {
    fn into_wire(self) -> wire::TreeReply {
        let (answer, refusal) = match self.outcome {
            Ok(answer) => (answer.into_wire(), 0),
            Err(refusal) => (None, refusal.into_wire()),
        };
        let request = self.request.0;
        let complete = self.complete;
        let fence = self.fence.0;
        wire::TreeReply { request, complete, fence, answer, refusal }
    }

    fn from_wire(reply: wire::TreeReply, _: &'static str) -> Result<Self> {
        let wire::TreeReply { request, refusal, complete, fence, answer } = reply;
        let answer = || Answer::from_wire(answer, "TreeReply.answer");
        let outcome = outcome(refusal, "TreeReply.refusal", answer)?;
        let request = RequestId(request);
        let fence = Timestamp(fence);
        Ok(TreeReply { request, outcome, complete, fence })
    }
}

impl Wire<wire::TreeRowList> for RowList {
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
        Ok(RowList { rows, reached: list.complete_to.map(Key) })
    }
}
