//! The ordered row store in which collections are kept.
//!
//! * [`rows`] defines the rows, and the trait through which they are read.
//! * [`transaction`] is one call's view of the rows. It checks permissions and limits, and buffers
//!   the writes. [`accesses`] records the accessed keys for the audit log.
//! * [`working_memory`] limits the memory that calls allocate.
//! * `memory` is an in-memory store for tests.

pub mod accesses;
mod growth;
#[cfg(any(test, feature = "testing"))]
pub mod memory;
pub mod rows;
#[cfg(test)]
mod tests;
pub mod transaction;
pub mod working_memory;
