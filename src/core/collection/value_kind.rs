//! Distinguishes collections from other values.

use crate::codec::codec_discriminants;
use crate::version::content::ContentKind;

/// The format of a value's bytes. The discriminants are stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ValueKind {
    /// Arbitrary bytes.
    #[default]
    String = 0,
    /// A set of UTF-8 strings, as a JSON array whose elements are sorted by their bytes. Reads
    /// return sets in this form. A shard stores a set as a `Collection`.
    InlineSet = 1,
    /// The header of a [collection](crate::collection), whose elements are separate rows.
    Collection = 2,
    /// The named fields that were read from a record or a hash, as encoded by
    /// [`encode_fields`](crate::version::fields::encode_fields). A shard never stores this kind.
    Fields = 3,
}

impl ValueKind {
    /// The kinds that shards store and peers exchange, in the order of the discriminants.
    pub const ALL: [ValueKind; 3] = [Self::String, Self::InlineSet, Self::Collection];
}

impl From<ContentKind> for ValueKind {
    fn from(kind: ContentKind) -> ValueKind {
        match kind {
            ContentKind::Value => ValueKind::String,
            ContentKind::Set => ValueKind::InlineSet,
            ContentKind::Fields => ValueKind::Fields,
        }
    }
}

codec_discriminants! { ValueKind }
