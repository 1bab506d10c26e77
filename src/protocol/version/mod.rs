//! Versioning and conflict resolution: last-write-wins records, siblings, counters and sets.

pub(crate) mod counter;
pub(crate) mod dvv;
pub(crate) mod lww;
pub(crate) mod merging;
pub(crate) mod set;
