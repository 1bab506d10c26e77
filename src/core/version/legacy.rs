//! Converts the rows in backups of siblings, counter and set keyspaces from before records existed.
//!
//! Such a row has format version 1. It consists of a height (2 bytes), a counted list of
//! incarnations with their latest timestamps, and a counted list of values, each with an
//! incarnation, a timestamp and a length.
//!
//! Each value becomes an entry of the bare field with its old dot. Runs and the first timestamps of
//! writers are 0, so the rows of a full backup and its incremental backups still merge correctly.

use bytes::{Buf, Bytes};

use crate::types::{Incarnation, RowData, Timestamp};
use crate::version::dvv::codec::{require, take_bytes};
use crate::version::dvv::{
    CrdtDecodeError, CrdtRow, Dot, Entry, Generation, NEVER, Payload, TtlEntry, Writer,
};

const LEGACY_FORMAT_VERSION: u8 = 1;

/// The merge strategy of the keyspace that was backed up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LegacyKind {
    /// Each value is a sibling.
    Siblings,
    /// Each value is the subtotal of an incarnation.
    Counter,
    /// Each value is an element.
    Set,
}

/// Converts a row of format version 1, or returns `None` if it is malformed. Returns any other
/// record unchanged. The caller must validate the result.
pub fn convert_legacy_record(kind: LegacyKind, record: RowData) -> Option<RowData> {
    match &record.value {
        Some(value) if value.first() == Some(&LEGACY_FORMAT_VERSION) => {
            decode_legacy_row(kind, value.slice(1..)).ok()?.to_record()
        }
        _ => Some(record),
    }
}

fn decode_legacy_row(kind: LegacyKind, mut bytes: Bytes) -> Result<CrdtRow, CrdtDecodeError> {
    let mut row = CrdtRow { height: bytes.try_get_u16()?, ..CrdtRow::default() };
    for _ in 0..bytes.try_get_u32()? {
        row.clock.add(take_legacy_dot(&mut bytes)?);
    }
    for _ in 0..bytes.try_get_u32()? {
        let dot = take_legacy_dot(&mut bytes)?;
        require(row.clock.covers(dot))?;
        let mut value = take_bytes(&mut bytes)?;
        let payload = match kind {
            LegacyKind::Siblings => Payload::Value(value),
            LegacyKind::Set => Payload::Element(value),
            LegacyKind::Counter => {
                require(value.len() == size_of::<i64>())?;
                Payload::Subtotal { run: Timestamp(0), sum: value.try_get_i64()? }
            }
        };
        let generation = Generation::default();
        let entry = |payload| Entry { field: Bytes::new(), payload, dot, generation };
        row.entries.insert(entry(payload));
        if kind == LegacyKind::Siblings {
            // As after any put without a TTL, another sibling's TTL must not expire this one.
            let ttl = [TtlEntry::Created, TtlEntry::Requested(NEVER)];
            row.entries.extend(ttl.map(Payload::Ttl).map(entry));
        }
    }
    require(bytes.is_empty())?;
    Ok(row)
}

fn take_legacy_dot(bytes: &mut Bytes) -> Result<Dot, CrdtDecodeError> {
    let writer = Writer { incarnation: Incarnation(bytes.try_get_u64()?), first: Timestamp(0) };
    Ok(Dot { timestamp: Timestamp(bytes.try_get_u64()?), writer })
}
