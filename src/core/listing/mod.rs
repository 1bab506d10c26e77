//! Paginated listing of a range of keys, in key order or in reverse.
//!
//! Keys are hashed to partitions, and each partition stores its keys in byte order. A range whose
//! keys share a hash tag is in one partition. Any other range is spread over all partitions, whose
//! rows the [`page_builder`] merges. A page can end anywhere, even among keys that are filtered
//! out. The client receives the end of a page as a [`cursor`], and sends it back for the next page.
//!
//! Invariant: a key appears in at most one page. If a key has a value for the whole duration of the
//! listing, it is listed. A listing is not a snapshot, so keys that change during it may or may not
//! appear.

pub mod cursor;
mod key_range;
mod page;
pub mod page_builder;
mod replica_page;
mod run_set;

pub use self::key_range::{Direction, KeyRange};
pub use self::page::{ListRange, Page};
pub use self::replica_page::{ListMode, ReplicaPage, SkippedRun};
pub use self::run_set::{Run, RunSet};

/// The maximum number of rows that a client may request per page.
pub const MAX_LIST_ROWS: u32 = 1000;

/// The maximum number of rows in a page without values that a node uses itself, as in a count.
pub const MAX_KEY_PAGE_ROWS: u32 = 8192;

/// The default number of rows per page.
pub const DEFAULT_LIST_ROWS: u32 = 100;

/// The size limit of a page of a listing. A page ends once its rows reach this size, so it can
/// exceed the limit by at most one row.
pub const MAX_LIST_PAGE_BYTES: u32 = 1 << 20;
