//! Determines how far the replicas of each quorum keyspace have converged.
//!
//! Each node reports the *age* of its copy of a keyspace: it has every row that any other owner had
//! stored that long ago. The *lag* of the keyspace is the greatest age among its owners. It may be
//! too high, but never too low, so every missing or doubtful fact makes it unknown.
//!
//! A new keyspace has no ages until its first rounds. No write is older than the time for which the
//! owners have known the keyspace, so that time is used instead.
//!
//! The lag refers to the time at which an owner stored a write, not to its timestamp. An age is the
//! greater of those on the monotonic and the wall clock. The lag is unknown if an owner's ring
//! differs by a move from that of the collecting node; a rising floor does not count.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coterie_core::cluster::system::partition_map::partition_ids;
use coterie_core::types::{Epoch, KeyspaceId, NodeId};
use coterie_proto::states::MemberState;
use coterie_proto::v1::{Convergence, Finding, Member, Overview, SyncAge};

use crate::health::conditions::new_finding;
use crate::overview::join_names;
use crate::telemetry::Condition;
use crate::topology::{Placement, Topology, WriteRings};

/// The highest lag at which the cluster is healthy.
const MAX_HEALTHY_LAG_MS: u64 = 60_000;

/// The owners of a quorum keyspace, according to the ring of the node that collects the reports.
pub(super) struct KeyspaceOwners {
    id: KeyspaceId,
    name: String,
    /// The current and next owners of the partitions that have more than one.
    pub(super) owners: BTreeSet<NodeId>,
    /// Whether former owners have rows that they have not handed over.
    awaits_handover: bool,
    /// Whether `owners` omits the members whose reports were not requested.
    pub(super) is_partial: bool,
}

/// What a member has reported, in a form for lookups.
struct MemberAges<'m> {
    member: &'m Member,
    /// The ages by keyspace ID. Empty unless the member has reported for the expected owners.
    ages: BTreeMap<u32, &'m SyncAge>,
}

/// Returns the latest epoch in which a move of any partition started, switched or ended.
pub(crate) fn move_epoch(topology: &Topology) -> Epoch {
    let partitions = partition_ids(topology.ring.partition_count());
    partitions.map(|partition| topology.last_move_epoch(partition)).max().unwrap_or_default()
}

/// Returns the owners of each visible quorum keyspace, in order of name.
pub(super) fn keyspace_owners(topology: &Topology) -> Vec<KeyspaceOwners> {
    let handovers = topology.state.partition_map().outages().handovers();
    // Keyspaces with the same replication factor have the same owners.
    let mut by_factor = BTreeMap::new();
    let mut keyspaces = Vec::new();
    for keyspace in topology.state.visible_keyspaces() {
        let Some(placement) = topology.placement(keyspace.id) else { continue };
        let owners = by_factor.entry(keyspace.factor_by_layout());
        keyspaces.push(KeyspaceOwners {
            id: keyspace.id,
            name: keyspace.name.clone(),
            owners: owners.or_insert_with(|| owners_with_peers(placement)).clone(),
            awaits_handover: handovers.values().any(|it| it.contains_key(&keyspace.id)),
            is_partial: false,
        });
    }
    keyspaces.sort_by(|a, b| a.name.cmp(&b.name));
    keyspaces
}

/// Returns the current and next owners that share a partition with another one.
fn owners_with_peers(placement: &Placement) -> BTreeSet<NodeId> {
    let mut all = BTreeSet::new();
    for partition in partition_ids(placement.ring.partition_count()) {
        let WriteRings { current, next } = placement.rings_for_writes(partition);
        let rings = std::iter::once(current).chain(next);
        let owners: BTreeSet<NodeId> =
            rings.flat_map(|ring| ring.primaries(partition)).copied().collect();
        if owners.len() > 1 {
            all.extend(owners);
        }
    }
    all
}

/// Returns the convergence of each of `keyspaces`.
///
/// `move_epoch` is the latest epoch in which a move changed the owners. Unlike the ring epoch, it
/// does not rise with the reap floors. `elapsed` is the time since the reports were requested.
pub(super) fn assess_convergence(
    keyspaces: Vec<KeyspaceOwners>,
    move_epoch: Epoch,
    members: &BTreeMap<NodeId, Member>,
    elapsed: Duration,
) -> Vec<Convergence> {
    let mut reported = BTreeMap::new();
    for (id, member) in members {
        let sync = member.report.as_ref().and_then(|report| report.sync.as_ref());
        let current = sync.filter(|sync| sync.move_epoch == move_epoch.0);
        let ages = current.into_iter().flat_map(|sync| &sync.ages);
        let ages = ages.map(|age| (age.keyspace_id, age)).collect();
        reported.insert(*id, MemberAges { member, ages });
    }
    let elapsed_ms = millis_rounded_up(elapsed);
    keyspaces.into_iter().map(|keyspace| assess_keyspace(keyspace, &reported, elapsed_ms)).collect()
}

fn assess_keyspace(
    keyspace: KeyspaceOwners,
    reported: &BTreeMap<NodeId, MemberAges<'_>>,
    elapsed_ms: u64,
) -> Convergence {
    let mut highest_ms = (!keyspace.awaits_handover).then_some(0);
    let mut behind = BTreeSet::new();
    let known_ms = keyspace.owners.iter().try_fold(0, |longest, owner| {
        Some(u64::max(longest, known_for_ms(reported.get(owner)?.member, keyspace.id)?))
    });
    let known_ms = known_ms.filter(|_| !keyspace.is_partial);
    for owner in &keyspace.owners {
        let Some(MemberAges { member, ages }) = reported.get(owner) else {
            highest_ms = None;
            behind.insert(owner.to_string());
            continue;
        };
        let age = ages.get(&keyspace.id.0);
        let lag_ms =
            age.and_then(|age| age.age_ms).or(known_ms).map(|ms| ms.saturating_add(elapsed_ms));
        highest_ms = highest_ms.zip(lag_ms).map(|(highest, lag)| u64::max(highest, lag));
        if lag_ms.is_some_and(|ms| ms <= MAX_HEALTHY_LAG_MS) || has_disabled_anti_entropy(member) {
            continue;
        }
        // No node completes a round with a peer that is down, so name that peer instead of them all.
        let peer = age.and_then(|age| reported.get(&NodeId(age.raw_peer_id)));
        let absent_peer =
            peer.map(|peer| peer.member).filter(|peer| peer.state() != MemberState::Up);
        behind.insert(absent_peer.unwrap_or(*member).name.clone());
    }
    Convergence {
        keyspace: keyspace.name,
        lag_ms: highest_ms,
        behind: behind.into_iter().collect(),
    }
}

/// Returns an upper bound on the time for which a member has known `keyspace`, if that is new to it.
fn known_for_ms(member: &Member, keyspace: KeyspaceId) -> Option<u64> {
    let new = member.report.as_ref()?.sync.as_ref()?.new_keyspaces.iter();
    new.filter(|it| it.first_keyspace_number <= keyspace.number()).map(|it| it.max_known_ms).min()
}

/// Returns whether the member runs no rounds. Its operator has chosen that, so it leads to a
/// recommendation instead of a permanent warning.
pub(super) fn has_disabled_anti_entropy(member: &Member) -> bool {
    let sync = member.report.as_ref().and_then(|report| report.sync.as_ref());
    sync.is_some_and(|sync| sync.disabled)
}

/// Reports the nodes that are behind in some keyspace.
pub(super) fn find_unconverged_nodes(overview: &Overview) -> Option<Finding> {
    let affected = || overview.convergence.iter().filter(|keyspace| !keyspace.behind.is_empty());
    let nodes: BTreeSet<String> = affected().flat_map(|it| it.behind.iter().cloned()).collect();
    let nodes: Vec<String> = nodes.into_iter().collect();
    let keyspaces: Vec<String> = affected().map(|it| it.keyspace.clone()).collect();
    let noun = match keyspaces.len() {
        0 => return None,
        1 => "keyspace",
        _ => "keyspaces",
    };
    let period = match highest_lag_ms(affected()) {
        Some(lag_ms) => format!("of the last {}", format_lag(lag_ms)),
        None => "of any age".to_owned(),
    };
    let text = format!(
        "{} may lack writes {period} in {noun} {}",
        join_names(&nodes),
        join_names(&keyspaces)
    );
    Some(new_finding(Condition::NotConverged, nodes, text))
}

/// Returns the highest lag of `keyspaces`, or `None` if any is unknown.
pub fn highest_lag_ms<'c>(mut keyspaces: impl Iterator<Item = &'c Convergence>) -> Option<u64> {
    keyspaces.try_fold(0, |highest, keyspace| Some(u64::max(highest, keyspace.lag_ms?)))
}

/// Formats a lag, rounded up so that it remains an upper bound.
pub fn format_lag(lag_ms: u64) -> String {
    match lag_ms {
        ..120_000 => format!("{} s", lag_ms.div_ceil(1000)),
        _ => format!("{} min", lag_ms.div_ceil(60_000)),
    }
}

/// Converts an age to milliseconds, so that it remains an upper bound.
pub(crate) fn millis_rounded_up(age: Duration) -> u64 {
    u64::try_from(age.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use coterie_proto::v1::{NewKeyspaces, SyncReport};

    use super::*;
    use crate::health::testing::{
        aggregate_overview, healthy_cluster_overview, kill_node, report_mut,
    };

    const MOVE_EPOCH: Epoch = Epoch(7);

    /// A function that edits the members' reports.
    type Edit = fn(&mut [Member]);

    fn sync_of(node: &mut Member) -> &mut SyncReport {
        report_mut(node).sync.get_or_insert_default()
    }

    /// Assesses three owners, whose reports took 100 ms. Before `edit`, each is one second behind
    /// the third.
    fn assess(awaits_handover: bool, edit: Edit) -> Overview {
        let mut overview = healthy_cluster_overview(3);
        for node in &mut overview.nodes {
            let keyspace_id = KeyspaceId::DEFAULT.0;
            let ages = vec![SyncAge { keyspace_id, age_ms: Some(1000), raw_peer_id: 3 }];
            *sync_of(node) = SyncReport { move_epoch: MOVE_EPOCH.0, ages, ..Default::default() };
        }
        edit(&mut overview.nodes);
        let members: BTreeMap<NodeId, Member> =
            (1..=3).map(NodeId).zip(overview.nodes.clone()).collect();
        let keyspace = KeyspaceOwners {
            id: KeyspaceId::DEFAULT,
            name: "default".to_owned(),
            owners: members.keys().copied().collect(),
            awaits_handover,
            is_partial: false,
        };
        let elapsed = Duration::from_millis(100);
        overview.convergence = assess_convergence(vec![keyspace], MOVE_EPOCH, &members, elapsed);
        aggregate_overview(overview)
    }

    #[test]
    fn lag_is_the_highest_age_plus_the_time_since_the_request() {
        let overview = assess(false, |nodes| sync_of(&mut nodes[1]).ages[0].age_ms = Some(59_900));
        assert_eq!((overview.convergence[0].lag_ms, &*overview.health), (Some(60_000), "ok"));

        let overview = assess(false, |nodes| sync_of(&mut nodes[1]).ages[0].age_ms = Some(59_901));
        let expected = "n2 may lack writes of the last 61 s in keyspace default";
        assert_eq!((&*overview.findings[0].text, &*overview.health), (expected, "warning"));
    }

    #[test]
    fn missing_or_doubtful_facts_make_the_lag_unknown() {
        let edits: [Edit; 4] = [
            |nodes| sync_of(&mut nodes[1]).ages[0].age_ms = None,
            |nodes| sync_of(&mut nodes[1]).ages.clear(),
            |nodes| sync_of(&mut nodes[1]).move_epoch += 1,
            |nodes| report_mut(&mut nodes[1]).sync = None,
        ];
        for edit in edits {
            let overview = assess(false, edit);
            assert_eq!(overview.convergence[0].lag_ms, None);
            assert_eq!(overview.convergence[0].behind, ["n2"]);
            assert_eq!(overview.findings[0].kind, "not_converged");
        }
        assert_eq!(assess(true, |_| {}).convergence[0].lag_ms, None);
    }

    #[test]
    fn lag_of_a_new_keyspace_is_the_longest_time_for_which_an_owner_has_known_it() {
        fn make_new(nodes: &mut [Member]) {
            for (node, max_known_ms) in nodes.iter_mut().zip([0, 700, 20]) {
                let first_keyspace_number = KeyspaceId::DEFAULT.number();
                let sync = sync_of(node);
                sync.ages.clear();
                sync.new_keyspaces = vec![NewKeyspaces { first_keyspace_number, max_known_ms }];
            }
        }
        let overview = assess(false, make_new);
        assert_eq!((overview.convergence[0].lag_ms, &*overview.health), (Some(800), "ok"));

        let overview = assess(false, |nodes| {
            make_new(nodes);
            sync_of(&mut nodes[2]).new_keyspaces[0].first_keyspace_number += 1;
        });
        assert_eq!(overview.convergence[0].lag_ms, None, "one owner may have old rows");
    }

    #[test]
    fn node_that_is_down_is_named_instead_of_its_peers() {
        let overview = assess(false, |nodes| {
            kill_node(nodes, 2);
            sync_of(&mut nodes[0]).ages[0].age_ms = Some(100_000);
        });
        assert_eq!(overview.convergence[0].lag_ms, None);
        assert_eq!(overview.convergence[0].behind, ["n3"]);
        assert_eq!(Vec::from_iter(overview.findings.iter().map(|it| &*it.kind)), ["down"]);
    }

    #[test]
    fn disabled_anti_entropy_gets_a_recommendation() {
        let overview = assess(false, |nodes| {
            let sync = sync_of(&mut nodes[1]);
            sync.disabled = true;
            sync.ages[0].age_ms = None;
        });
        assert_eq!((overview.convergence[0].lag_ms, &*overview.health), (None, "ok"));
        assert_eq!(overview.recommendations[0].kind, "anti_entropy_disabled");
    }
}
