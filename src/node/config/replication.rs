//! Compares a node's flags for N, R and W with the settings of the default keyspace.
//!
//! The flags apply only when a cluster is bootstrapped. If they applied at every start, a node with
//! an outdated configuration would undo `coterie keyspace alter` for the whole cluster.

use coterie_core::cluster::system::replication::{Replication, ReplicationOptions};
use coterie_core::types::level::Level;
use coterie_primitives::DEFAULT_KEYSPACE_NAME;

/// Returns the change that makes a keyspace match `flags`, or `None` if it already does.
///
/// In `current`, R or W is absent if a level replaces it. A value without a flag is kept, unless N
/// changes: the old quorums might then not overlap, so they become majorities, as in a new cluster.
/// If R or W exceeds the current N, then N also becomes that of a new cluster.
pub fn change_to_match(
    flags: ReplicationOptions,
    current: ReplicationOptions,
) -> Option<ReplicationOptions> {
    let exceeds_factor = flags.read_quorum.max(flags.write_quorum) > current.factor;
    if exceeds_factor || (flags.factor.is_some() && flags.factor != current.factor) {
        return Some(flags.for_new_keyspace(Replication::default()).into());
    }
    let change = ReplicationOptions {
        factor: None,
        read_quorum: flags.read_quorum.filter(|_| flags.read_quorum != current.read_quorum),
        write_quorum: flags.write_quorum.filter(|_| flags.write_quorum != current.write_quorum),
    };
    (change != ReplicationOptions::default()).then_some(change)
}

/// Returns the command-line arguments that set `options`.
pub fn to_flags(options: ReplicationOptions) -> Vec<String> {
    let flags = [
        options.factor.map(|count| format!("--replication-factor={count}")),
        options.read_quorum.map(|count| format!("--read-quorum={count}")),
        options.write_quorum.map(|count| format!("--write-quorum={count}")),
    ];
    flags.into_iter().flatten().collect()
}

/// Returns the command that applies `change` to the default keyspace.
pub fn alter_command(change: ReplicationOptions) -> String {
    format!("coterie keyspace alter {DEFAULT_KEYSPACE_NAME} {}", to_flags(change).join(" "))
}

/// Formats a default quorum: the level if there is one, or else the number of replicas.
pub(crate) fn format_quorum(level: Option<Level>, count: u32) -> String {
    level.map_or_else(|| count.to_string(), |level| level.name().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds options from N, R and W, where 0 means absent.
    fn options(counts: [u32; 3]) -> ReplicationOptions {
        let [factor, read_quorum, write_quorum] = counts.map(|count| (count > 0).then_some(count));
        ReplicationOptions { factor, read_quorum, write_quorum }
    }

    #[test]
    fn only_differing_flags_cause_a_change() {
        for (flags, current, expected) in [
            ([0, 0, 0], [5, 1, 1], None),
            ([0, 0, 3], [5, 1, 3], None),
            ([5, 0, 0], [5, 1, 1], None),
            ([5, 1, 3], [5, 1, 1], Some([0, 0, 3])),
            ([0, 2, 0], [3, 0, 0], Some([0, 2, 0])),
            ([5, 0, 4], [3, 2, 2], Some([5, 3, 4])),
            ([1, 0, 0], [3, 2, 2], Some([1, 1, 1])),
            ([0, 0, 3], [1, 1, 1], Some([3, 2, 3])),
            ([0, 2, 0], [1, 1, 1], Some([3, 2, 2])),
            ([0, 0, 3], [3, 2, 2], Some([0, 0, 3])),
        ] {
            let change = change_to_match(options(flags), options(current));
            assert_eq!(change, expected.map(options), "{flags:?} on {current:?}");
        }
    }
}
