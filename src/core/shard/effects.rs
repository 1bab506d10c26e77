//! The encoding of the rows that a [procedure](crate::shard::procedure) wrote.
//!
//! The rows of each table are in key order. Consecutive element keys share at least the ID of their
//! collection, so each key is stored as the length of the prefix that it shares with the previous
//! key, followed by the remaining bytes.

use crate::codec::{Codec, DecodeError, Reader, Writer, codec_structs};
use crate::collection::store::rows::{Table, Value, WriteSet};
use crate::types::Key;

const TABLES: [Table; 2] = [Table::Keys, Table::Elements];

codec_structs! { Value { bytes, kind, expires_at } }

impl Codec for WriteSet {
    fn write(&self, writer: &mut Writer<'_>) {
        for table in TABLES {
            writer.write_length(self.table(table).len());
            let mut previous: &[u8] = &[];
            for (key, value) in self.table(table) {
                let key = key.as_bytes();
                let shared_len = shared_prefix_len(previous, key);
                writer.write_byte(shared_len);
                writer.write_slice(&key[shared_len.into()..]);
                value.write(writer);
                previous = key;
            }
        }
    }

    fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self, DecodeError> {
        let mut writes = WriteSet::default();
        for table in TABLES {
            let mut previous = Key::default();
            for _ in 0..reader.read_length(field)? {
                previous = read_key(previous.as_bytes(), reader)?;
                writes.insert(table, previous.clone(), Codec::read(reader, "WriteSet.value")?);
            }
        }
        Ok(writes)
    }
}

/// Returns the length of the common prefix, up to 255 bytes. The limit bounds the memory that
/// decoding needs for each byte of input.
fn shared_prefix_len(a: &[u8], b: &[u8]) -> u8 {
    a.iter().zip(b).take(u8::MAX.into()).take_while(|(a, b)| a == b).count() as u8
}

fn read_key(previous: &[u8], reader: &mut Reader<'_>) -> Result<Key, DecodeError> {
    let field = "WriteSet.key";
    let malformed = DecodeError::Invalid { field, problem: "is not in ascending order" };
    let shared_len = reader.read_byte(field)?;
    let prefix = previous.get(..shared_len.into()).ok_or(malformed)?;
    let key = [prefix, reader.read_slice(field)?].concat();
    // Each set of writes has exactly one valid encoding. This also rules out empty keys.
    if key.as_slice() <= previous || shared_prefix_len(previous, &key) != shared_len {
        return Err(malformed);
    }
    Ok(Key::new(&key))
}
