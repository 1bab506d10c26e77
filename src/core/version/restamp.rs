//! Gives a row a new version, for a keyspace that is being filled.
//!
//! See `docs/internals/backups.md`.
//!
//! The new row has the content and the expiry that clients saw in the old one, and none of its
//! history. It depends only on that row and the [`Stamp`], so writing it twice changes nothing.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::plant;
use crate::types::{Expiry, Incarnation, MergeStrategy, RowData, Timestamp, Version};
use crate::version::content::{CrdtContent, visible_fields};
use crate::version::dvv::{CrdtRow, Dot, Entry, Generation, NEVER, Payload, TtlEntry, Writer};
use crate::version::fields::FieldValue;
use crate::version::merging::decode_valid_row;

/// The update under which a fill writes the rows of one source.
///
/// Both sources of a fill have the same writer, so a row at the later timestamp replaces all of a
/// row at the earlier one, as any later update of that writer would.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp {
    /// The writer of all rows of the fill.
    pub writer: Incarnation,
    /// The timestamp of the fill.
    pub first: Timestamp,
    /// The timestamp of the rows: `first`, or the next one for the preferred source.
    pub at: Timestamp,
}

/// A row that no node could have written to a keyspace with its merge strategy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the row does not match the merge strategy of its keyspace")]
pub struct InvalidRow;

impl Stamp {
    /// Rewrites `record` as a single update. Returns `None` if its key was deleted.
    ///
    /// # Errors
    /// Fails if `record` is not [valid](crate::version::merging::is_valid_record).
    pub fn rewrite(
        self,
        merge: MergeStrategy,
        record: RowData,
    ) -> Result<Option<RowData>, InvalidRow> {
        if record.value.is_none() {
            return Ok(None);
        }
        plant!(FillKeepsVersions, return Ok(Some(record)));
        let timestamp = self.at;
        plant!(PreferredSourceLoses, let timestamp = self.first);
        let dot = Dot { timestamp, writer: Writer { incarnation: self.writer, first: self.first } };
        if !merge.is_crdt() {
            let version = Version { timestamp, incarnation: self.writer };
            return Ok(Some(RowData::new(version, record.value).with_expiry(record.expires_at)));
        }
        let old = decode_valid_row(merge, &record).ok_or(InvalidRow)?;
        let expiry = record.expires_at.unwrap_or(NEVER);
        let mut update = SingleUpdate { row: CrdtRow::default(), dot, expiry, generations: 0 };
        if merge == MergeStrategy::Siblings {
            // Entries form a set. Their generations keep equal siblings apart, and all in order.
            for sibling in CrdtContent::from_row(&old, merge, 0).siblings {
                update.start_generation();
                update.add(&Bytes::new(), Payload::Value(sibling));
            }
        } else {
            for (name, value) in visible_fields(&old, 0) {
                update.add_field(&name, value);
            }
        }
        Ok(update.row.to_record())
    }
}

/// Builds a row whose entries all have one dot.
struct SingleUpdate {
    row: CrdtRow,
    dot: Dot,
    expiry: Expiry,
    generations: u64,
}

impl SingleUpdate {
    fn start_generation(&mut self) {
        self.generations += 1;
        self.row.clock.add(self.dot);
        self.add(&Bytes::new(), Payload::Ttl(TtlEntry::Created));
        // Even `NEVER` is recorded, so that it takes precedence over a TTL that an update has
        // inherited from the row of the other source.
        self.add(&Bytes::new(), Payload::Ttl(TtlEntry::Requested(self.expiry)));
    }

    fn add_field(&mut self, name: &Bytes, value: FieldValue) {
        if self.generations == 0 {
            self.start_generation();
        }
        match value {
            FieldValue::Value(value) => self.add(name, Payload::Value(value)),
            FieldValue::Counter(sum) => {
                self.add(name, Payload::Subtotal { run: self.dot.timestamp, sum });
            }
            FieldValue::Set(elements) => {
                elements.into_iter().for_each(|element| self.add(name, Payload::Element(element)));
            }
        }
    }

    fn add(&mut self, field: &Bytes, payload: Payload) {
        // The key precedes every generation that a client creates, whatever the clocks show.
        let generation = Generation { created_ms: 0, id: self.generations };
        self.row.entries.insert(Entry { field: field.clone(), payload, dot: self.dot, generation });
    }
}
