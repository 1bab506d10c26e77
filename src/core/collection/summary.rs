//! What clients see of a collection's header: its type and its length.

use bytes::Bytes;

use crate::collection::ValueKind;
use crate::collection::header::{CollectionHeader, CollectionType};
use crate::version::fields::{Fields, decode_fields};

/// The type and the length of a collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CollectionSummary {
    /// The data structure.
    pub collection_type: CollectionType,
    /// The number of elements.
    pub len: u64,
}

impl From<&CollectionHeader> for CollectionSummary {
    fn from(header: &CollectionHeader) -> CollectionSummary {
        CollectionSummary { collection_type: header.collection_type, len: header.len }
    }
}

/// A stored value in the form in which it is reported to clients. At most one field is set, so the
/// bytes of a header are never mistaken for user data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReportedValue {
    /// The bytes of a string, or the JSON array of a set that was read.
    pub bytes: Option<Bytes>,
    /// The summary of a collection.
    pub collection: Option<CollectionSummary>,
    /// The named fields that were read from a record or a hash.
    pub fields: Option<Fields>,
}

impl ReportedValue {
    /// Converts the stored bytes of a value of the given kind.
    pub fn new(kind: ValueKind, stored: Option<Bytes>) -> ReportedValue {
        let mut reported = ReportedValue::default();
        match kind {
            ValueKind::String | ValueKind::InlineSet => reported.bytes = stored,
            ValueKind::Collection => {
                let header = stored.and_then(|bytes| CollectionHeader::decode(bytes, None));
                reported.collection = header.as_ref().map(CollectionSummary::from);
            }
            ValueKind::Fields => reported.fields = stored.and_then(decode_fields),
        }
        reported
    }

    /// Returns whether there is a value of any kind.
    pub fn exists(&self) -> bool {
        self.bytes.is_some() || self.collection.is_some() || self.fields.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::collection::header::CollectionId;

    #[test]
    fn header_bytes_are_never_reported() {
        let header = CollectionHeader {
            collection_type: CollectionType::List,
            id: CollectionId([1; CollectionId::BYTES]),
            len: 3,
            state: Bytes::new(),
            expires_at: None,
        };
        let bytes = Some(header.to_value().bytes);
        let reported = ReportedValue::new(ValueKind::Collection, bytes.clone());
        assert_eq!(reported.bytes, None);
        assert_eq!(reported.collection, Some(CollectionSummary::from(&header)));
        assert!(!ReportedValue::new(ValueKind::Collection, Some("x".into())).exists());
        let string = ReportedValue::new(ValueKind::String, bytes.clone());
        assert_eq!(string, ReportedValue { bytes, ..ReportedValue::default() });
    }
}
