//! The encoding of the rows that a [procedure](crate::shard::procedure) wrote.
//!
//! The rows of each table are in key order. Consecutive element keys share at least the ID of their
//! collection, so each key is stored as the length of the prefix that it shares with the previous
//! key, followed by the remaining bytes. Lengths are LEB128 varints.

use bytes::BufMut;

use crate::shard::codec::{COUNT_BYTES, DecodeError, Reader, put_count, put_varint, varint_len};
use crate::shard::procedure::rows::{Table, Value, WriteSet};
use crate::shard::stored::ValueKind;
use crate::types::Key;

const TABLES: [Table; 2] = [Table::Keys, Table::Elements];

// The byte that follows a key. The tag of a value is followed by its kind, its expiry if it has
// one, and its bytes.
const TAG_DELETE: u8 = 0;
const TAG_VALUE: u8 = 1;
const TAG_VALUE_WITH_EXPIRY: u8 = 2;

/// One write, with its key split at the end of the prefix that it shares with the previous key.
struct CompressedWrite<'a> {
    shared_len: u8,
    suffix: &'a [u8],
    value: Option<&'a Value>,
}

fn compress(writes: &WriteSet, table: Table) -> impl Iterator<Item = CompressedWrite<'_>> {
    let mut previous: &[u8] = &[];
    writes.table(table).iter().map(move |(key, value)| {
        let key = key.as_bytes();
        let shared_len = shared_prefix_len(std::mem::replace(&mut previous, key), key);
        CompressedWrite { shared_len, suffix: &key[shared_len.into()..], value: value.as_ref() }
    })
}

/// Returns the length of the common prefix, up to 255 bytes. The limit bounds the memory that
/// decoding needs for each byte of input.
fn shared_prefix_len(a: &[u8], b: &[u8]) -> u8 {
    a.iter().zip(b).take(u8::MAX.into()).take_while(|(a, b)| a == b).count() as u8
}

/// Returns the number of bytes that [`put_writes`] writes.
pub(super) fn writes_len(writes: &WriteSet) -> usize {
    let sized_len = |bytes: &[u8]| varint_len(bytes.len()) + bytes.len();
    let value_len = |value: &Value| 1 + value.expires_at.map_or(0, |_| 8) + sized_len(&value.bytes);
    let rows = TABLES.into_iter().flat_map(|table| compress(writes, table));
    let rows = rows.map(|row| 1 + sized_len(row.suffix) + 1 + row.value.map_or(0, value_len));
    TABLES.len() * COUNT_BYTES + rows.sum::<usize>()
}

pub(super) fn put_writes(writes: &WriteSet, out: &mut Vec<u8>) {
    for table in TABLES {
        put_count(writes.table(table).len(), out);
        for CompressedWrite { shared_len, suffix, value } in compress(writes, table) {
            out.put_u8(shared_len);
            put_varint(suffix.len(), out);
            out.put_slice(suffix);
            put_value(value, out);
        }
    }
}

fn put_value(value: Option<&Value>, out: &mut Vec<u8>) {
    let Some(value) = value else { return out.put_u8(TAG_DELETE) };
    out.put_u8(if value.expires_at.is_some() { TAG_VALUE_WITH_EXPIRY } else { TAG_VALUE });
    out.put_u8(value.kind as u8);
    if let Some(expiry) = value.expires_at {
        out.put_u64_le(expiry.0);
    }
    put_varint(value.bytes.len(), out);
    out.put_slice(&value.bytes);
}

pub(super) fn read_writes(reader: &mut Reader<'_>) -> Result<WriteSet, DecodeError> {
    let mut writes = WriteSet::default();
    for table in TABLES {
        let mut previous = Key::default();
        for _ in 0..reader.read_u32()? {
            previous = read_key(previous.as_bytes(), reader)?;
            writes.insert(table, previous.clone(), read_value(reader)?);
        }
    }
    Ok(writes)
}

fn read_key(previous: &[u8], reader: &mut Reader<'_>) -> Result<Key, DecodeError> {
    let malformed =
        DecodeError::Malformed { reason: "the keys of a procedure's writes are not in order" };
    let shared_len = reader.read_u8()?;
    let prefix = previous.get(..shared_len.into()).ok_or(malformed)?;
    let suffix_len = reader.read_varint()?;
    let key = [prefix, reader.read_exact(suffix_len)?].concat();
    // Each set of writes has exactly one valid encoding. This also rules out empty keys.
    if key.as_slice() <= previous || shared_prefix_len(previous, &key) != shared_len {
        return Err(malformed);
    }
    Ok(Key::new(&key))
}

fn read_value(reader: &mut Reader<'_>) -> Result<Option<Value>, DecodeError> {
    let has_expiry = match reader.read_u8()? {
        TAG_DELETE => return Ok(None),
        TAG_VALUE => false,
        TAG_VALUE_WITH_EXPIRY => true,
        kind => return Err(DecodeError::UnknownKind { what: "a procedure's write", kind }),
    };
    let kind = ValueKind::read(reader)?;
    let expires_at = has_expiry.then(|| reader.read_expiry()).transpose()?;
    let length = reader.read_varint()?;
    let data = reader.read_exact(length)?;
    Ok(Some(Value { bytes: reader.share_or_copy(data), kind, expires_at }))
}
