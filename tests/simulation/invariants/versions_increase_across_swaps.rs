//! The version of a key in a strong keyspace never decreases, and each write increases it, whatever
//! replaces the keyspace in between.

use coterie_core::types::Version;

pub(crate) const NAME: &str = "versions_increase_across_swaps";

/// Describes the violation if a reply with the version `found` must not follow one with `highest`.
pub(crate) fn check(highest: Option<Version>, found: Version, is_write: bool) -> Option<String> {
    let highest = highest.filter(|highest| found < *highest || (is_write && found == *highest))?;
    let request = if is_write { "write" } else { "read" };
    Some(format!("a {request} returned the version {found}, after {highest}"))
}

#[cfg(test)]
mod tests {
    use coterie_core::types::{Incarnation, Timestamp};

    use super::*;

    #[test]
    fn only_a_read_may_repeat_a_version() {
        let version = |at| Version { timestamp: Timestamp(at), incarnation: Incarnation(0) };
        let passes = |found, is_write| check(Some(version(2)), version(found), is_write).is_none();
        assert!(passes(2, false) && passes(3, true));
        assert!(!passes(2, true) && !passes(1, false));
    }
}
