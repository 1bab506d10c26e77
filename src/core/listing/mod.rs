//! Paginated listing of the keys in a keyspace.
//!
//! Keys are hashed to partitions, so a listing visits the partitions in numeric order, and the keys
//! within each partition in byte order. A page can end anywhere: at the end of a partition, in the
//! middle of one, or among keys that are filtered out. The end of a page is a [`ListPosition`],
//! which the client receives as a [`cursor`] and sends back for the next page.
//!
//! Invariant: a key appears in at most one page. If a key has a value for the whole duration of the
//! listing, it is listed. A listing is not a snapshot, so keys that change during it may or may not
//! appear.

pub mod cursor;
pub mod page_builder;

use crate::types::{Key, PartitionId};

/// The maximum number of rows that a client may request per page.
pub const MAX_LIST_ROWS: u32 = 1000;

/// The default number of rows per page.
pub const DEFAULT_LIST_ROWS: u32 = 100;

/// The size limit of a page of a listing. A page ends once its rows reach this size, so it can
/// exceed the limit by at most one row.
pub const MAX_LIST_PAGE_BYTES: usize = 1 << 20;

/// The position at which a listing continues.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListPosition {
    /// The partition to read next.
    pub partition: PartitionId,
    /// The last key that was scanned in the partition, or `None` to start at the beginning of the
    /// partition.
    pub after: Option<Key>,
}

impl ListPosition {
    /// Returns the position of the first page: the beginning of partition 0.
    pub fn start_of_listing() -> ListPosition {
        ListPosition { partition: PartitionId(0), after: None }
    }
}
