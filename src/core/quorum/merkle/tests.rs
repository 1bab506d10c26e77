use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::types::{Incarnation, Timestamp, Version};

type RowsByKey = BTreeMap<Key, Version>;

fn version_at(timestamp: u64) -> Version {
    Version { timestamp: Timestamp(timestamp), incarnation: Incarnation(1) }
}

fn numbered_key(number: u16) -> Key {
    Key::from(format!("k{number}").as_str())
}

fn add_rows_to_refresh(mut refresh: TreeRefresh, rows: &RowsByKey) -> TreeRefresh {
    rows.iter().for_each(|(key, version)| refresh.add_row(key, (*version).into()));
    refresh
}

fn tree_from_rows(rows: &RowsByKey) -> MerkleTree {
    let mut tree = MerkleTree::default();
    let refresh = add_rows_to_refresh(tree.start_refresh_of_stale_buckets(), rows);
    assert_eq!(tree.finish_refresh(refresh), Some(0));
    tree
}

fn assert_same_hashes(a: &MerkleTree, b: &MerkleTree) {
    assert_eq!(a.root_hash(), b.root_hash());
    assert_eq!(a.branch_hashes(), b.branch_hashes());
    for branch in 0..=BRANCHES as u8 {
        assert_eq!(a.bucket_hashes(branch), b.bucket_hashes(branch), "branch {branch}");
    }
}

#[test]
fn inner_hashes_are_xor_of_children() {
    let rows: RowsByKey = (0..3000).map(|number| (numbered_key(number), version_at(7))).collect();
    let tree = tree_from_rows(&rows);
    let xor = |hashes: &[u64]| hashes.iter().fold(0, |a, b| a ^ b);
    assert_eq!(xor(&tree.branch_hashes()), tree.root_hash());
    for (branch, hash) in tree.branch_hashes().into_iter().enumerate() {
        let buckets =
            tree.bucket_hashes(u8::try_from(branch).expect("the branch index fits in a u8"));
        assert_eq!((buckets.len(), xor(&buckets)), (BUCKETS_PER_BRANCH, hash));
    }
    assert!(tree.bucket_hashes(BRANCHES as u8).is_empty());
}

#[test]
fn row_change_affects_only_its_bucket() {
    let mut rows: RowsByKey =
        (0..3000).map(|number| (numbered_key(number), version_at(7))).collect();
    let before = tree_from_rows(&rows);
    rows.insert(numbered_key(5), version_at(8));
    let after = tree_from_rows(&rows);
    let buckets = |tree: &MerkleTree| {
        (0..BRANCHES as u8).flat_map(|branch| tree.bucket_hashes(branch)).collect()
    };
    let before: Vec<u64> = buckets(&before);
    let after: Vec<u64> = buckets(&after);
    let differing: Vec<usize> =
        (0..BUCKETS).filter(|index| before[*index] != after[*index]).collect();
    assert_eq!(differing, [usize::from(bucket_for_key(&numbered_key(5)))]);
}

#[test]
fn bucket_marked_during_refresh_stays_stale() {
    let mut rows = RowsByKey::from([(numbered_key(1), version_at(1))]);
    let mut tree = tree_from_rows(&rows);
    tree.mark_stale(bucket_for_key(&numbered_key(1)));
    let refresh = add_rows_to_refresh(tree.start_refresh_of_stale_buckets(), &rows);
    rows.insert(numbered_key(1), version_at(2));
    tree.mark_stale(bucket_for_key(&numbered_key(1)));
    assert_eq!(tree.finish_refresh(refresh), Some(0));
    assert!(!tree.has_no_stale_buckets());
    let refresh = add_rows_to_refresh(tree.start_refresh_of_stale_buckets(), &rows);
    assert_eq!(tree.finish_refresh(refresh), Some(0));
    assert!(tree.has_no_stale_buckets());
    assert_same_hashes(&tree, &tree_from_rows(&rows));
}

#[test]
fn superseded_refresh_is_discarded() {
    let mut rows = RowsByKey::from([(numbered_key(1), version_at(1))]);
    let mut tree = MerkleTree::default();
    let first = add_rows_to_refresh(tree.start_refresh_of_stale_buckets(), &rows);
    rows.insert(numbered_key(1), version_at(2));
    tree.mark_stale(bucket_for_key(&numbered_key(1)));
    let second = add_rows_to_refresh(tree.start_refresh_of_stale_buckets(), &rows);
    assert_eq!(tree.finish_refresh(second), Some(0));
    assert_eq!(tree.finish_refresh(first), None);
    assert_same_hashes(&tree, &tree_from_rows(&rows));
}

#[test]
fn full_refresh_detects_change_in_bucket_not_marked_stale() {
    let mut rows: RowsByKey =
        (0..100).map(|number| (numbered_key(number), version_at(7))).collect();
    let mut tree = tree_from_rows(&rows);
    rows.remove(&numbered_key(3));
    rows.insert(numbered_key(4), version_at(9));
    tree.mark_stale(bucket_for_key(&numbered_key(4)));
    let check = add_rows_to_refresh(tree.start_full_refresh(), &rows);
    assert_eq!(tree.finish_refresh(check), Some(1));
    assert!(tree.has_no_stale_buckets());
    assert_same_hashes(&tree, &tree_from_rows(&rows));
}

#[test]
fn bucket_set_contains_inserted_buckets() {
    let set: BucketSet = [0, 63, 64, 1023, 1024, u16::MAX].into_iter().collect();
    assert_eq!(set.iter().collect::<Vec<_>>(), [0, 63, 64, 1023]);
    assert!(!set.contains(1024) && !set.contains(1) && !set.is_empty());
    assert_eq!(BucketSet::ALL.iter().count(), BUCKETS);
    assert!(BucketSet::NONE.is_empty());
}

#[derive(Clone, Debug)]
enum TreeAction {
    /// Writes or removes a row, and marks its bucket as stale.
    Change(u16, Option<u64>),
    Start,
    /// Scans the rows for the most recently started refresh of the tree.
    Scan,
    Finish,
}

fn any_action() -> impl Strategy<Value = TreeAction> {
    prop_oneof![
        4 => (0_u16..40, prop::option::weighted(0.8, 1_u64..50))
            .prop_map(|(key, timestamp)| TreeAction::Change(key, timestamp)),
        1 => Just(TreeAction::Start),
        1 => Just(TreeAction::Scan),
        1 => Just(TreeAction::Finish),
    ]
}

proptest! {
    /// For any interleaving of writes and refreshes, every bucket that is not stale has the correct
    /// hash.
    #[test]
    fn non_stale_buckets_have_correct_hashes(actions in prop::collection::vec(any_action(), 0..80)) {
        let mut tree = MerkleTree::default();
        let mut rows = RowsByKey::new();
        let mut in_progress = Vec::new();
        for action in actions {
            match action {
                TreeAction::Change(number, Some(timestamp)) => {
                    rows.insert(numbered_key(number), version_at(timestamp));
                    tree.mark_stale(bucket_for_key(&numbered_key(number)));
                }
                TreeAction::Change(number, None) => {
                    rows.remove(&numbered_key(number));
                    tree.mark_stale(bucket_for_key(&numbered_key(number)));
                }
                TreeAction::Start => in_progress.push((tree.start_refresh_of_stale_buckets(), false)),
                TreeAction::Scan => {
                    if let Some((refresh, scanned)) = in_progress.pop() {
                        let refresh = if scanned { refresh } else { add_rows_to_refresh(refresh, &rows) };
                        in_progress.push((refresh, true));
                    }
                }
                TreeAction::Finish => {
                    if in_progress.last().is_some_and(|(_, scanned)| *scanned) {
                        let (refresh, _) = in_progress.pop().expect("a refresh is in progress");
                        prop_assert_ne!(tree.finish_refresh(refresh), Some(1));
                    }
                }
            }
            let expected = tree_from_rows(&rows);
            for bucket in (0..BUCKETS).filter(|index| !tree.stale.contains(*index as u16)) {
                prop_assert_eq!(tree.buckets[bucket], expected.buckets[bucket]);
            }
        }
    }
}

#[test]
fn keys_with_one_hash_tag_are_spread_over_buckets() {
    let bucket = |number: u32| bucket_for_key(&Key::from(format!("{{tag}}:{number}")));
    let buckets: std::collections::BTreeSet<u16> = (0..100).map(bucket).collect();
    assert!(buckets.len() > 80, "{buckets:?}");
}
