//! Versioning and conflict resolution: last-write-wins values, siblings and records.

pub mod content;
pub mod delta;
pub mod dvv;
#[cfg(test)]
mod exhaustive;
pub mod fields;
pub mod lww;
pub mod merging;
#[cfg(test)]
mod properties;
pub mod restamp;
#[cfg(test)]
mod tests;
pub mod update;
