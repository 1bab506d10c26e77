//! Tests of the JSON encoding and the digest of a member set.

use super::*;

/// Returns a sample member with the given revision.
pub(super) fn sample_member(revision: u64) -> Member {
    Member {
        incarnation: Incarnation(7),
        revision,
        name: "n1".to_owned(),
        region: String::new(),
        zone: "a".to_owned(),
        vnodes: 128,
        peer_address: SocketAddr::from(([127, 0, 0, 1], 7401)),
        client_address: SocketAddr::from(([127, 0, 0, 1], 7400)),
    }
}

/// Returns a set with two members and one removed node.
fn sample_member_set() -> MemberSet {
    let members = [(NodeId(1), sample_member(1)), (NodeId(2), sample_member(5))].into();
    MemberSet { members, removed: [NodeId(3)].into() }
}

#[test]
fn member_set_round_trips_through_json() {
    let text = serde_json::to_string(&sample_member_set()).unwrap();
    assert!(text.contains("\"0000000000000001\""), "{text}");
    assert_eq!(serde_json::from_str::<MemberSet>(&text).unwrap(), sample_member_set());
}

/// The expected digest must never change. All nodes in a cluster must compute the same digest of
/// the member set, even if they run different Coterie versions.
#[test]
fn digest_is_stable() {
    assert_eq!(format!("{:016x}", sample_member_set().digest()), "68536ed292d208e0");
}

#[test]
fn digest_depends_on_every_field() {
    let other_peer = SocketAddr::from(([127, 0, 0, 1], 1));
    let variants = [
        sample_member(1),
        sample_member(2),
        Member { incarnation: Incarnation(8), ..sample_member(1) },
        Member { name: "n1a".to_owned(), zone: String::new(), ..sample_member(1) },
        Member { zone: "b".to_owned(), ..sample_member(1) },
        Member { region: "eu".to_owned(), ..sample_member(1) },
        Member { vnodes: 64, ..sample_member(1) },
        Member { peer_address: other_peer, ..sample_member(1) },
        Member { client_address: other_peer, ..sample_member(1) },
    ];
    let mut digests: BTreeSet<u64> = variants
        .map(|variant| {
            let members = [(NodeId(1), variant)].into();
            MemberSet { members, ..MemberSet::default() }.digest()
        })
        .into();
    let with_removed = MemberSet { removed: [NodeId(1)].into(), ..MemberSet::default() };
    digests
        .extend([MemberSet::default(), sample_member_set(), with_removed].map(|set| set.digest()));
    assert_eq!(digests.len(), 12);
}
