use proptest::prelude::*;

use super::RowCondition::{Corrupt, Installing, Intact, Unverified};
use super::*;
use crate::types::NodeId;

const INDEX: LogIndex = LogIndex(9);

fn voters(count: u64) -> Membership {
    Membership::initial((1..=count).map(|id| (ReplicaId(id), NodeId(id))).collect())
}

/// Judges replica 1 in a group of `count` voters. `replicas` lists the condition and the digest of
/// each replica that responded. Those beyond `count` are not voters.
fn judge(count: u64, replicas: &[(RowCondition, u64)]) -> Verdict {
    let report = |(id, &(condition, hash))| ReplicaReport {
        replica: ReplicaId(id),
        condition,
        samples: vec![DigestSample {
            index: INDEX,
            digest: StateDigest { hash, rows: 1, keys: 1, ..StateDigest::default() },
        }],
    };
    let reports: Vec<ReplicaReport> = (1..).zip(replicas).map(report).collect();
    judge_replica(&reports[0], &reports[1..], &voters(count))
}

#[test]
fn replica_is_rebuilt_only_from_intact_voters() {
    let healthy = |is_unanimous| Verdict::Healthy { index: INDEX, is_unanimous };
    let rebuild =
        |ids: &[u64]| Verdict::Rebuild { sources: ids.iter().copied().map(ReplicaId).collect() };
    for (count, replicas, expected) in [
        (1, vec![(Intact, 1)], healthy(true)),
        (3, vec![(Intact, 1), (Intact, 1), (Intact, 1)], healthy(true)),
        (3, vec![(Intact, 1), (Intact, 1), (Intact, 2)], healthy(false)),
        (3, vec![(Intact, 1), (Intact, 1)], healthy(false)),
        (3, vec![(Intact, 1)], Verdict::Undecided),
        (3, vec![(Intact, 1), (Unverified, 2), (Corrupt, 2)], Verdict::Undecided),
        (3, vec![(Unverified, 1), (Intact, 2), (Intact, 2)], Verdict::Undecided),
        (3, vec![(Intact, 1), (Intact, 2), (Intact, 2)], rebuild(&[2, 3])),
        (3, vec![(Intact, 1), (Intact, 2), (Intact, 3)], Verdict::NoMajority),
        (3, vec![(Intact, 1), (Intact, 2), (Corrupt, 2)], Verdict::NoMajority),
        (2, vec![(Intact, 1), (Intact, 2), (Intact, 2)], Verdict::NoMajority),
        (3, vec![(Corrupt, 1), (Corrupt, 1), (Intact, 1)], rebuild(&[3])),
        (3, vec![(Corrupt, 1), (Unverified, 1), (Installing, 1)], Verdict::NoIntactReplica),
        (1, vec![(Corrupt, 1), (Intact, 1)], Verdict::NoIntactReplica),
    ] {
        assert_eq!(judge(count, &replicas), expected, "{count} voters: {replicas:?}");
    }
}

/// Returns a report for each condition, with replica IDs from 1.
fn reports_with(conditions: [RowCondition; 3]) -> Vec<ReplicaReport> {
    let report = |(id, condition)| ReplicaReport { condition, ..report_at(id, 1) };
    (1..).zip(conditions).map(report).collect()
}

#[test]
fn followers_are_rebuilt_one_at_a_time() {
    for (conditions, is_deferred) in [
        ([Intact, Corrupt, Intact], false),
        ([Intact, Corrupt, Corrupt], false),
        ([Intact, Corrupt, Unverified], false),
        ([Intact, Corrupt, Installing], true),
        ([Installing, Corrupt, Intact], true),
        ([Corrupt, Corrupt, Intact], true),
        ([Unverified, Corrupt, Intact], true),
    ] {
        let mut peers = reports_with(conditions);
        let local = peers.remove(1).replica;
        assert_eq!(should_defer_rebuild(local, &peers), is_deferred, "{conditions:?}");
    }
}

#[test]
fn shrink_does_not_remove_the_last_intact_replica() {
    for (conditions, is_safe) in [
        ([Intact, Intact, Unverified], true),
        ([Unverified, Intact, Intact], false),
        ([Installing, Intact, Corrupt], false),
        ([Corrupt, Corrupt, Intact], false),
        ([Corrupt, Corrupt, Unverified], false),
        ([Corrupt, Corrupt, Installing], true),
    ] {
        let retained = BTreeSet::from([ReplicaId(1)]);
        assert_eq!(is_shrink_safe(&reports_with(conditions), &retained), is_safe, "{conditions:?}");
    }
}

/// Returns the report of an intact replica that has applied the entries up to `applied`.
fn report_at(replica: u64, applied: u64) -> ReplicaReport {
    let mut verification = Verification::default();
    for index in 1..=applied {
        let digest = StateDigest { hash: index, ..StateDigest::default() };
        verification.on_entry_applied(DigestSample { index: LogIndex(index), digest });
    }
    let samples = verification.samples().collect();
    ReplicaReport { replica: ReplicaId(replica), condition: Intact, samples }
}

proptest! {
    #[test]
    fn replicas_at_different_indexes_have_a_recent_common_sample(
        behind in 1000..3000_u64,
        distance in 0..200_u64,
    ) {
        let peers = [report_at(2, behind + distance)];
        let verdict = judge_replica(&report_at(1, behind), &peers, &voters(2));
        let is_recent = matches!(verdict, Verdict::Healthy { index, is_unanimous: true }
            if behind - index.0 <= 4 * distance);
        prop_assert!(is_recent, "{:?}", verdict);
    }
}

#[test]
fn unreadable_row_makes_the_replica_corrupt_and_restarts_the_scan() {
    let mut verification = Verification::new(StateDigest::default());
    let first_page = DigestPage { last: Some(Key::from("m")), ..DigestPage::default() };
    verification.add_page(first_page.clone(), StateDigest::default());
    verification.on_unreadable_row();
    assert_eq!(verification.condition(), Corrupt);
    assert_eq!(verification.scan_cursor(), None);
    assert_eq!(verification.accept_stored_rows(), None);

    // Repeated errors must not keep the scan of a repair from finishing.
    verification.add_page(first_page, StateDigest::default());
    verification.on_unreadable_row();
    assert!(verification.scan_cursor().is_some());
}

#[test]
fn suspect_follower_keeps_the_second_copy_of_the_values() {
    let suspect = |id| ReplicaReport { samples: Vec::new(), ..report_at(id, 1) };
    let corrupt = ReplicaReport { condition: Corrupt, ..report_at(3, 1) };
    let leader = || report_at(1, 1);
    assert!(should_keep_values(ReplicaId(2), &[leader()], 2));
    assert!(!should_keep_values(ReplicaId(2), &[leader()], 1));
    // A corrupt voter goes first, even with a higher ID.
    assert!(should_keep_values(ReplicaId(2), &[leader(), corrupt], 2));
    assert!(!should_defer_rebuild(ReplicaId(3), &[leader(), suspect(2)]));
    // Two suspect voters take turns.
    assert!(!should_keep_values(ReplicaId(2), &[leader(), suspect(3)], 2));
    assert!(should_keep_values(ReplicaId(3), &[leader(), suspect(2)], 2));
}
