//! Versioning and conflict resolution: last-write-wins records, siblings, counters and sets.

pub mod counter;
pub mod dvv;
pub mod lww;
pub mod merging;
pub mod set;
