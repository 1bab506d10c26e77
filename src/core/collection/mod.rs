//! Collections: values that consist of one header row and one row for each element.
//!
//! The [header](header::CollectionHeader) is the value of the user's key. It holds the type, the
//! length and a unique ID, and the key of every element row starts with that ID. An operation
//! therefore costs only the rows that it touches. Deleting, expiring or renaming a collection
//! changes only the header. Elements whose header is gone are unreachable, and the leader removes
//! them in the background. See `docs/internals/redis.md`.
//!
//! Hashes and sets ([`map`]), [`list`]s, [`sorted_set`]s and [`stream`]s access their rows through
//! the ordered row [`store`], and know nothing about replication.
//!
//! Encryption at rest does not cover row keys. The key of an element row must therefore contain
//! neither user data nor an unkeyed hash of it.

mod counted_tree;
pub(crate) mod discarded;
pub mod elements;
pub mod entries;
pub mod garbage;
pub mod header;
pub mod list;
mod list_index;
pub mod map;
pub mod reader;
mod score_index;
pub mod set;
pub mod sorted_set;
pub mod store;
pub mod stream;
pub mod summary;
mod value_kind;

pub use value_kind::ValueKind;
