//! The binary encoding of peer messages, Raft commands, WAL records, internal rows, procedure calls
//! and cursors.
//!
//! See `docs/internals/network.md`.
//!
//! A type implements [`Codec`], normally by listing its fields in [`codec_structs!`] or its
//! variants in [`codec_enum!`]. That one list generates the encoder and the decoder, and the
//! compiler rejects a list that omits a field or a variant. A length is measured by running the
//! encoder without a buffer ([`encoded_len`]).
//!
//! # Format
//!
//! | Value | Encoding |
//! |---|---|
//! | Struct, tuple | Its fields, in the order in which they are listed |
//! | Enum, `Option`, `Result`, `bool` | One byte that identifies the variant, then its fields |
//! | Unsigned integer, `Duration` in microseconds | A varint (unsigned LEB128) |
//! | Signed integer | A varint, after zigzag encoding |
//! | Random ID, timestamp, revision, `f64` | 8 bytes, little-endian |
//! | `u128` | 16 bytes, little-endian |
//! | List, set, map | The number of items as a varint, then the items, with keys in order |
//! | Key, value, string | The length as a varint, then the bytes |
//!
//! # Changing a format
//!
//! A decoder cannot skip what it does not know, so every change needs a new protocol version
//! ([`NEWEST_VERSION`]), and may be written only once that version is active.
//!
//! * **A new field** is listed as `field since 2`. At any depth within a [`Format`], older versions
//!   omit it, and decode it as its default. A format writes version 1 until its caller passes the
//!   active version to [`Format::at`]. A state machine must take that version from its log, so that
//!   all replicas write the same rows.
//! * **Any other change** of a type's layout branches on [`Writer::version`] and
//!   [`Reader::version`].
//! * **A new variant** gets a new tag. So does a changed peer message or WAL record, because they
//!   have no version byte, and `since` fields are omitted outside a [`Format`].
//!
//! # Guarantees
//!
//! * Equal values have equal encodings, so replicas can hash and compare them.
//! * No input makes a decoder panic. Memory use is proportional to the size of the input, whatever
//!   lengths it declares, and recursion is limited to [`MAX_DEPTH`] levels.
//!
//! # Examples
//!
//! ```
//! use coterie_core::codec::{Format, Reader, codec_structs};
//!
//! #[derive(Debug, PartialEq)]
//! struct Quota {
//!     max_keys: u64,
//!     owner: Option<String>,
//! }
//!
//! codec_structs! { Quota { max_keys, owner } }
//!
//! const FORMAT: Format = Format { name: "a quota", version: 1 };
//!
//! let quota = Quota { max_keys: 300, owner: None };
//! let bytes = FORMAT.encode(&quota);
//! assert_eq!(bytes, [1_u8, 0xac, 0x02, 0].as_slice());
//! assert_eq!(FORMAT.decode(Reader::new(&bytes)), Ok(quota));
//! ```

mod reader;
mod std_types;
#[cfg(test)]
mod tests;
mod writer;

use bytes::Bytes;

pub use self::reader::{MAX_DEPTH, Reader};
pub use self::writer::{MIN_LARGE_VALUE_BYTES, Writer, encode_to_vec, encoded_len};
pub use crate::{codec_enum, codec_structs};

/// The newest protocol version of this binary, and therefore the newest version of any [`Format`].
pub const NEWEST_VERSION: u8 = 2;

/// A value that has a binary encoding.
pub trait Codec: Sized {
    /// Writes the value.
    fn write(&self, writer: &mut Writer<'_>);

    /// Reads a value. `field` names the value in error messages.
    ///
    /// # Errors
    /// Fails if the remaining input does not start with a valid encoding.
    fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self, DecodeError>;
}

/// An error that occurred while decoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The version byte is not one that this binary supports.
    #[error("{format} has format version {version}, which this binary does not support")]
    UnknownVersion {
        /// The name of the format.
        format: &'static str,
        /// The version in the data.
        version: u8,
    },
    /// The input ends before or within a field, or a required field is absent.
    #[error("{field} is missing")]
    Missing {
        /// The name of the field.
        field: &'static str,
    },
    /// A number is out of range, or is not the tag of a known variant.
    #[error("{field} has unknown value {value}")]
    Unknown {
        /// The name of the field.
        field: &'static str,
        /// The value of the field.
        value: u64,
    },
    /// A field violates another rule of the format.
    #[error("{field} {problem}")]
    Invalid {
        /// The name of the field.
        field: &'static str,
        /// What is wrong with the field.
        problem: &'static str,
    },
    /// The input has trailing bytes after the last field.
    #[error("{bytes} trailing bytes after the end of the data")]
    TrailingBytes {
        /// The number of bytes that were not read.
        bytes: usize,
    },
}

/// A data format whose encoding starts with a version byte.
#[derive(Clone, Copy, Debug)]
pub struct Format {
    /// The name of the format in error messages, such as "a command".
    pub name: &'static str,
    /// The protocol version whose encoding is written. All up to [`NEWEST_VERSION`] can be read.
    pub version: u8,
}

impl Format {
    /// Returns this format as it is written while the protocol version `active` is in use.
    #[must_use]
    pub fn at(self, active: u32) -> Format {
        Format { version: active.clamp(1, u32::from(NEWEST_VERSION)) as u8, ..self }
    }

    /// Encodes the version and `value` into a buffer without spare capacity.
    pub fn encode(self, value: &impl Codec) -> Bytes {
        self.encode_with(&|writer| value.write(writer))
    }

    /// Like [`Format::encode`], but calls `write` to encode the value, so that the caller does not
    /// need an owned value.
    pub fn encode_with(self, write: &dyn Fn(&mut Writer<'_>)) -> Bytes {
        Bytes::from(encode_to_vec(&|writer| {
            writer.write_version(self.version);
            write(writer);
        }))
    }

    /// Decodes the whole input of `reader`.
    ///
    /// # Errors
    /// Fails if the input has an unknown version, is malformed, or has trailing bytes.
    pub fn decode<T: Codec>(self, mut reader: Reader<'_>) -> Result<T, DecodeError> {
        self.read_version(&mut reader)?;
        let value = T::read(&mut reader, self.name)?;
        reader.finish()?;
        Ok(value)
    }

    /// Reads the version byte, which applies to the rest of the input.
    ///
    /// # Errors
    /// Fails if the byte is missing or is an unknown version.
    pub fn read_version(self, reader: &mut Reader<'_>) -> Result<(), DecodeError> {
        let version = reader.read_byte(self.name)?;
        if !(1..=NEWEST_VERSION).contains(&version) {
            return Err(DecodeError::UnknownVersion { format: self.name, version });
        }
        reader.version = version;
        Ok(())
    }
}

/// Writes or reads one field. Only a field that was added later needs a check of the version.
#[doc(hidden)]
#[macro_export]
macro_rules! codec_field {
    (write $writer:ident, $field:ident) => {
        $crate::codec::Codec::write($field, $writer)
    };
    (write $writer:ident, $field:ident, $since:literal) => {
        if $writer.version() >= $since {
            $crate::codec::Codec::write($field, $writer);
        }
    };
    (read $reader:ident, $name:ident) => {
        $crate::codec::Codec::read($reader, $name)?
    };
    (read $reader:ident, $name:ident, $since:literal) => {
        if $reader.version() >= $since {
            $crate::codec::Codec::read($reader, $name)?
        } else {
            ::std::default::Default::default()
        }
    };
}

/// Implements [`crate::codec::Codec`] for structs.
///
/// All fields must be listed, and are encoded in the listed order. If a field is followed by
/// `then function`, the decoded field is passed to that function. The function may transform the
/// field or return an error. `field since 2` marks a field that protocol version 2 has added.
#[macro_export]
macro_rules! codec_structs {
    ($($name:ident { $($field:ident $(since $since:literal)? $(then $function:ident)?),* $(,)? })*) => {$(
        impl $crate::codec::Codec for $name {
            fn write(&self, writer: &mut $crate::codec::Writer<'_>) {
                let $name { $($field),* } = self;
                $($crate::codec_field!(write writer, $field $(, $since)?);)*
            }

            fn read(
                reader: &mut $crate::codec::Reader<'_>,
                _: &'static str,
            ) -> ::std::result::Result<Self, $crate::codec::DecodeError> {
                $(
                    let name = concat!(stringify!($name), ".", stringify!($field));
                    let $field = $crate::codec_field!(read reader, name $(, $since)?);
                    $(let $field = $function($field)?;)?
                )*
                Ok($name { $($field),* })
            }
        }
    )*};
}

/// Implements [`crate::codec::Codec`] for an enum.
///
/// Each rule has the form `tag => (variant) fields;`. The variant is used both as a pattern and as
/// an expression, and `fields` lists its variables as in [`codec_structs!`]. A tag must never be
/// reused for another variant.
#[macro_export]
macro_rules! codec_enum {
    ($name:ident {$(
        $tag:literal => ($($variant:tt)*) $($field:ident $(since $since:literal)? $(then $function:ident)?),*;
    )*}) => {
        impl $crate::codec::Codec for $name {
            fn write(&self, writer: &mut $crate::codec::Writer<'_>) {
                match self {$(
                    $($variant)* => {
                        writer.write_byte($tag);
                        $($crate::codec_field!(write writer, $field $(, $since)?);)*
                    }
                )*}
            }

            fn read(
                reader: &mut $crate::codec::Reader<'_>,
                field: &'static str,
            ) -> ::std::result::Result<Self, $crate::codec::DecodeError> {
                match reader.read_byte(field)? {
                    $($tag => {
                        $(
                            let name = concat!(stringify!($name), ".", stringify!($field));
                            let $field = $crate::codec_field!(read reader, name $(, $since)?);
                            $(let $field = $function($field)?;)?
                        )*
                        Ok($($variant)*)
                    })*
                    tag => Err($crate::codec::DecodeError::Unknown { field, value: tag.into() }),
                }
            }
        }
    };
}

/// Implements [`Codec`] for enums without fields that have an `ALL` constant. A variant is encoded
/// as its discriminant.
macro_rules! codec_discriminants {
    ($($name:ident)*) => {$(
        impl $crate::codec::Codec for $name {
            fn write(&self, writer: &mut $crate::codec::Writer<'_>) {
                writer.write_byte(*self as u8);
            }

            fn read(
                reader: &mut $crate::codec::Reader<'_>,
                field: &'static str,
            ) -> Result<Self, $crate::codec::DecodeError> {
                let tag = reader.read_byte(field)?;
                let known = $name::ALL.into_iter().find(|variant| *variant as u8 == tag);
                known.ok_or($crate::codec::DecodeError::Unknown { field, value: tag.into() })
            }
        }
    )*};
}
pub(crate) use codec_discriminants;

/// Implements [`Codec`] for newtypes, which are encoded like the type that they wrap.
macro_rules! codec_newtypes {
    ($($name:ident)*) => {$(
        impl $crate::codec::Codec for $name {
            #[inline]
            fn write(&self, writer: &mut $crate::codec::Writer<'_>) {
                $crate::codec::Codec::write(&self.0, writer);
            }

            #[inline]
            fn read(
                reader: &mut $crate::codec::Reader<'_>,
                field: &'static str,
            ) -> Result<Self, $crate::codec::DecodeError> {
                $crate::codec::Codec::read(reader, field).map($name)
            }
        }
    )*};
}
pub(crate) use codec_newtypes;

/// Implements [`Codec`] for `u64` newtypes with a fixed 8-byte encoding. Use this for values that
/// are usually large.
macro_rules! codec_fixed_newtypes {
    ($($name:ident)*) => {$(
        impl $crate::codec::Codec for $name {
            #[inline]
            fn write(&self, writer: &mut $crate::codec::Writer<'_>) {
                writer.write_fixed(self.0);
            }

            #[inline]
            fn read(
                reader: &mut $crate::codec::Reader<'_>,
                field: &'static str,
            ) -> Result<Self, $crate::codec::DecodeError> {
                reader.read_fixed(field).map($name)
            }
        }
    )*};
}
pub(crate) use codec_fixed_newtypes;
