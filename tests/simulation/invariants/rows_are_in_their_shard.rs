//! Every row of a strong keyspace is stored by the shard that its key hashes to, given the shard
//! count with which the keyspace was created.
//!
//! Clients cannot detect a routing error that all nodes make alike. It would still leave shards
//! unused, and hide rows from any code that computes the shard correctly.

use coterie_core::ring::token_of;
use coterie_core::types::Key;

use crate::history::RecordedRun;

pub(crate) const NAME: &str = "rows_are_in_their_shard";

/// Returns a violation for each replica that stores a row of another shard.
pub(crate) fn check(run: &RecordedRun) -> Vec<String> {
    let violations = run.strong.replica_contents.iter().filter_map(|copy| {
        let group = copy.group;
        let shards = *run.strong.shard_counts.get(&group.keyspace)?;
        let mut rows = copy.rows.iter().filter(|row| row.keyspace == group.keyspace);
        let stray = rows.find(|row| shard_of(&row.key, shards) != group.shard.0)?;
        let shard = shard_of(&stray.key, shards);
        Some(format!("group {group} stores {}, which is in shard {shard} of {shards}", stray.key))
    });
    violations.collect()
}

/// Computes a key's shard independently of the code under test. The shards divide the token space
/// into equal ranges.
fn shard_of(key: &Key, shards: u32) -> u16 {
    ((u128::from(token_of(key).0) * u128::from(shards)) >> 64) as u16
}

#[cfg(test)]
mod tests {
    use coterie_core::types::{GroupId, LogIndex, NodeId, ReplicaId, Row, RowData};

    use super::*;
    use crate::history::builders::version_at;
    use crate::strong::ReplicaContents;

    #[test]
    fn exactly_one_shard_may_store_a_key() {
        let passes = |shard: &u16| {
            let group = GroupId::for_test(*shard);
            let record = RowData::new(version_at(1), None);
            let mut run = RecordedRun::default();
            run.strong.shard_counts.insert(group.keyspace, 4);
            run.strong.replica_contents.push(ReplicaContents {
                group,
                replica: ReplicaId(1),
                node: NodeId(1),
                applied: LogIndex(1),
                rows: vec![Row { keyspace: group.keyspace, key: Key::from("k"), record }],
            });
            check(&run).is_empty()
        };
        assert_eq!((0..4).filter(passes).count(), 1);
    }
}
