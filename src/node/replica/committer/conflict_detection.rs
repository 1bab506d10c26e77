//! Finds versions that rows of a commit meet here and that their writers had not seen.
//!
//! Only rows whose writers gave a context are looked up, before any row of the commit is visible.
//! Commits follow one another, so each row meets exactly what the rows before it left. A row that
//! cannot be read counts as absent.

use std::collections::BTreeMap;

use crate::node::replica::committer::queue::Placed;
use crate::protocol::version::lww::unseen;
use crate::storage::store::Store;
use crate::storage::wal::LogRecord;
use crate::types::{Key, KeyspaceId, Version};

/// The versions that single rows met and their writers had not seen, by reply.
pub(super) fn versions_met(
    store: &Store,
    records: &[LogRecord],
    placed: &[Placed],
) -> BTreeMap<usize, Version> {
    let mut met = BTreeMap::new();
    let mut before: BTreeMap<(KeyspaceId, &Key), Version> = BTreeMap::new();
    // Of rows behind the last whose writer told, nothing is to be known.
    let told = placed.iter().rposition(|it| it.seen.is_some()).map_or(0, |last| last + 1);
    let rows = records.iter().filter_map(|record| match record {
        LogRecord::Row(row) => Some(row),
        _ => None,
    });
    for (placed, row) in placed[..told].iter().zip(rows) {
        let key = (row.keyspace, &row.key);
        let version = row.record.version;
        if let Some(seen) = placed.seen {
            let stored = store.read((row.keyspace, placed.partition), &row.key).ok().flatten();
            let held = stored.map(|record| record.version).max(before.get(&key).copied());
            met.extend(unseen(version, seen, held).map(|it| (placed.reply, it)));
        }
        let known = before.entry(key).or_insert(version);
        *known = version.max(*known);
    }
    met
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;

    use super::*;
    use crate::node::replica::committer::queue::Origin;
    use crate::storage::memory::{MemoryDisk, MemoryEngine};
    use crate::types::{Incarnation, Lsn, Moment, PartitionId, Record, Row, Timestamp};

    const PARTITION: PartitionId = PartitionId(0);

    fn version(stamp: u64) -> Version {
        Version { timestamp: Timestamp(stamp), incarnation: Incarnation(1) }
    }

    fn row(key: &str, stamp: u64) -> Row {
        let record = Record::new(version(stamp), Some(Bytes::from_static(b"v")));
        Row { keyspace: KeyspaceId::DEFAULT, key: Key::from(key), record }
    }

    fn store(rows: Vec<Row>) -> Store {
        let engine = MemoryEngine::open(MemoryDisk::new());
        let store = Store::new(Arc::new(engine)).expect("a store");
        store.create_keyspace(KeyspaceId::DEFAULT).expect("a keyspace");
        store.publish(Lsn(1), rows.into_iter().map(|row| (PARTITION, row)), Moment(0));
        store
    }

    /// Rows of a commit: key, stamp, and what the writer had seen, if it told.
    fn met(store: &Store, commit: &[(&str, u64, Option<u64>)]) -> Vec<(usize, Version)> {
        let records: Vec<LogRecord> =
            commit.iter().map(|(key, stamp, _)| LogRecord::Row(row(key, *stamp))).collect();
        let placed = commit.iter().enumerate().map(|(at, (_, _, seen))| {
            let partition = PARTITION;
            let origin = Origin::Writer;
            let reply = at + 10;
            Placed { partition, origin, reply, seen: seen.map(version), mint: None }
        });
        let placed: Vec<Placed> = placed.collect();
        versions_met(store, &records, &placed).into_iter().collect()
    }

    #[test]
    fn a_row_meets_what_the_store_holds() {
        let store = store(vec![row("a", 5)]);
        assert_eq!(met(&store, &[("a", 9, Some(5))]), []);
        assert_eq!(met(&store, &[("a", 9, Some(4))]), [(10, version(5))]);
        assert_eq!(met(&store, &[("a", 3, Some(2))]), [(10, version(5))]);
        assert_eq!(met(&store, &[("b", 9, Some(4))]), []);
        assert_eq!(met(&store, &[("a", 5, Some(4))]), [], "its own repetition");
        assert_eq!(met(&store, &[("a", 9, None)]), [], "its writer told nothing");
    }

    #[test]
    fn a_row_meets_the_rows_before_it_in_its_commit_and_none_behind_it() {
        let store = store(vec![row("a", 5)]);
        let both = [("a", 8, Some(5)), ("b", 1, None), ("a", 9, Some(5))];
        assert_eq!(met(&store, &both), [(12, version(8))]);
        let silent = [("a", 8, None), ("a", 7, Some(5))];
        assert_eq!(met(&store, &silent), [(11, version(8))]);
    }
}
