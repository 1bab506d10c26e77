//! The encodings of numbers, strings and containers.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use smallvec::SmallVec;

use crate::codec::{Codec, DecodeError, Reader, Writer, codec_enum};

codec_enum! { bool {
    0 => (false);
    1 => (true);
} }

impl Codec for u64 {
    #[inline]
    fn write(&self, writer: &mut Writer<'_>) {
        writer.write_varint(*self);
    }

    #[inline]
    fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self, DecodeError> {
        reader.read_varint(field)
    }
}

/// Implements [`Codec`] for unsigned integers that are encoded like a `u64`.
macro_rules! narrow_integers {
    ($($name:ident)*) => {$(
        impl Codec for $name {
            #[inline]
            fn write(&self, writer: &mut Writer<'_>) {
                writer.write_varint(*self as u64);
            }

            fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self, DecodeError> {
                let value = reader.read_varint(field)?;
                $name::try_from(value).map_err(|_| DecodeError::Unknown { field, value })
            }
        }
    )*};
}

narrow_integers! { u8 u16 u32 usize }

/// Zigzag encoding maps 0, -1, 1, -2 to 0, 1, 2, 3, so that small negative numbers are short too.
impl Codec for i64 {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.write_varint(((self << 1) ^ (self >> 63)).cast_unsigned());
    }

    fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self, DecodeError> {
        let zigzag = reader.read_varint(field)?;
        Ok((zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed())
    }
}

/// `u128` values are random numbers, so a varint would be longer than the fixed-width encoding.
impl Codec for u128 {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.write_raw(&self.to_le_bytes());
    }

    fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self, DecodeError> {
        reader.read_array(field).map(u128::from_le_bytes)
    }
}

impl Codec for f64 {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.write_fixed(self.to_bits());
    }

    fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self, DecodeError> {
        reader.read_fixed(field).map(f64::from_bits)
    }
}

/// A `Duration` is encoded in whole microseconds, which is precise enough for timeouts.
impl Codec for Duration {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.write_varint(u64::try_from(self.as_micros()).unwrap_or(u64::MAX));
    }

    fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self, DecodeError> {
        reader.read_varint(field).map(Duration::from_micros)
    }
}

impl<const N: usize> Codec for [u8; N] {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.write_raw(self);
    }

    fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self, DecodeError> {
        reader.read_array(field)
    }
}

impl Codec for Bytes {
    #[inline]
    fn write(&self, writer: &mut Writer<'_>) {
        writer.write_bytes(self);
    }

    #[inline]
    fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self, DecodeError> {
        reader.read_bytes(field)
    }
}

impl Codec for String {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.write_slice(self.as_bytes());
    }

    fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self, DecodeError> {
        let text = std::str::from_utf8(reader.read_slice(field)?).map(str::to_owned);
        text.map_err(|_| DecodeError::Invalid { field, problem: "is not valid UTF-8" })
    }
}

impl Codec for Cow<'static, str> {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.write_slice(self.as_bytes());
    }

    fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self, DecodeError> {
        String::read(reader, field).map(Cow::Owned)
    }
}

impl Codec for () {
    fn write(&self, _: &mut Writer<'_>) {}

    fn read(_: &mut Reader<'_>, _: &'static str) -> Result<Self, DecodeError> {
        Ok(())
    }
}

impl<A: Codec, B: Codec> Codec for (A, B) {
    fn write(&self, writer: &mut Writer<'_>) {
        self.0.write(writer);
        self.1.write(writer);
    }

    fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self, DecodeError> {
        Ok((A::read(reader, field)?, B::read(reader, field)?))
    }
}

impl<T: Codec> Codec for Option<T> {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.write_byte(self.is_some().into());
        if let Some(value) = self {
            value.write(writer);
        }
    }

    fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self, DecodeError> {
        let is_some = bool::read(reader, field)?;
        if is_some { T::read(reader, field).map(Some) } else { Ok(None) }
    }
}

impl<T: Codec, E: Codec> Codec for Result<T, E> {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.write_byte(self.is_err().into());
        match self {
            Ok(value) => value.write(writer),
            Err(error) => error.write(writer),
        }
    }

    fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self, DecodeError> {
        let is_err = bool::read(reader, field)?;
        if is_err { E::read(reader, field).map(Err) } else { T::read(reader, field).map(Ok) }
    }
}

impl<T: Codec> Codec for Box<T> {
    fn write(&self, writer: &mut Writer<'_>) {
        T::write(self, writer);
    }

    fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self, DecodeError> {
        reader.descend(field)?;
        let value = T::read(reader, field)?;
        reader.ascend();
        Ok(Box::new(value))
    }
}

impl<T: Codec> Codec for Arc<T> {
    fn write(&self, writer: &mut Writer<'_>) {
        T::write(self, writer);
    }

    fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self, DecodeError> {
        Box::<T>::read(reader, field).map(Arc::from)
    }
}

impl<T: Codec> Codec for Vec<T> {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.write_list(self);
    }

    fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self, DecodeError> {
        reader.read_list(field, |reader| T::read(reader, field))
    }
}

/// A list that fits inline is decoded without an allocation.
impl<T: Codec, const N: usize> Codec for SmallVec<T, N> {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.write_list(self.as_slice());
    }

    fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self, DecodeError> {
        let length = reader.read_item_count::<T>(field)?;
        let mut items = Self::with_capacity(reader.safe_capacity(length));
        reader.descend(field)?;
        for _ in 0..length {
            items.push(Codec::read(reader, field)?);
        }
        reader.ascend();
        Ok(items)
    }
}

impl<T: Codec + Ord> Codec for BTreeSet<T> {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.write_length(self.len());
        for item in self {
            item.write(writer);
        }
    }

    fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self, DecodeError> {
        let mut set = BTreeSet::new();
        reader.descend(field)?;
        for _ in 0..reader.read_item_count::<T>(field)? {
            let item = T::read(reader, field)?;
            check_ascending(set.last(), &item, field)?;
            set.insert(item);
        }
        reader.ascend();
        Ok(set)
    }
}

impl<K: Codec + Ord, V: Codec> Codec for BTreeMap<K, V> {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.write_length(self.len());
        for (key, value) in self {
            key.write(writer);
            value.write(writer);
        }
    }

    fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self, DecodeError> {
        let mut map = BTreeMap::new();
        reader.descend(field)?;
        for _ in 0..reader.read_item_count::<(K, V)>(field)? {
            let key = K::read(reader, field)?;
            check_ascending(map.keys().next_back(), &key, field)?;
            map.insert(key, V::read(reader, field)?);
        }
        reader.ascend();
        Ok(map)
    }
}

/// Checks that the keys of a set or map are in ascending order, so that the encoding is canonical.
fn check_ascending<K: Ord>(
    previous: Option<&K>,
    key: &K,
    field: &'static str,
) -> Result<(), DecodeError> {
    let problem = match previous {
        Some(previous) if previous == key => "contains a duplicate",
        Some(previous) if previous > key => "is not in ascending order",
        _ => return Ok(()),
    };
    Err(DecodeError::Invalid { field, problem })
}
