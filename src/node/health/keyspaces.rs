//! Determines whether each keyspace can be read and written, and if not, why.

use std::collections::{BTreeMap, BTreeSet};

use coterie_core::cluster::system::SystemState;
use coterie_core::cluster::system::keyspace::Keyspace;
use coterie_core::cluster::system::lifecycle::Access;
use coterie_core::cluster::system::partition_map::partition_ids;
use coterie_core::types::level::Level;
use coterie_core::types::{KeyspaceId, MergeStrategy, NodeId};
use coterie_proto::states::MemberState;
use coterie_proto::v1::KeyspaceAvailability;

use crate::health::conditions::LOST_MAJORITY_REMEDY;
use crate::health::members::{accepts_writes, ids_where};
use crate::health::quorums::QuorumTally;
use crate::health::survey::Survey;
use crate::overview::join_names;
use crate::topology::{AccessKind, Placement, WriteRings};

/// The partitions of a quorum keyspace that lack their read quorum, or their write quorum.
struct Shortfall<'a> {
    access: AccessKind,
    partitions: u32,
    /// The quorum of the partition that has the fewest replicas left.
    worst: QuorumTally<'a>,
    /// Whether every partition of the keyspace has as few replicas left as the worst one.
    is_uniform: bool,
    /// The owners of these partitions that do not count.
    missing: BTreeSet<NodeId>,
}

/// The unavailable shards of a strong keyspace.
#[derive(Default)]
struct UnavailableShards {
    count: u32,
    /// How many of them are blocked by a long-running request.
    stuck: u32,
    /// The nodes whose replicas of these shards do not count.
    missing: BTreeSet<NodeId>,
}

/// Returns the availability of every visible keyspace, in order of name.
pub(super) fn assess(survey: &Survey) -> Vec<KeyspaceAvailability> {
    let state = survey.view.state();
    let mut assessed = Vec::new();
    for (placement, ids) in survey.available.distinct_placements(&survey.view.topology) {
        let shortfalls: Vec<Shortfall<'_>> = [AccessKind::Read, AccessKind::Write]
            .into_iter()
            .filter_map(|access| find_shortfall(survey, placement, access))
            .collect();
        for keyspace in ids.into_iter().filter_map(|id| state.visible_keyspace(id)) {
            assessed.push(assess_quorum_keyspace(survey, keyspace, placement, &shortfalls));
        }
    }
    let mut unavailable = find_unavailable_shards(survey);
    for keyspace in state.visible_keyspaces().filter(|keyspace| keyspace.shards.is_some()) {
        let shards = unavailable.remove(&keyspace.id).unwrap_or_default();
        assessed.push(assess_strong_keyspace(survey, keyspace, &shards));
    }
    for keyspace in state.visible_keyspaces().filter(|keyspace| is_closed(state, keyspace)) {
        if let Some(availability) = assessed.iter_mut().find(|it| it.keyspace == keyspace.name) {
            mark_restoring(availability);
        }
    }
    assessed.sort_by(|a, b| a.keyspace.cmp(&b.keyspace));
    assessed
}

/// Returns whether a keyspace serves no clients, because it is being replaced or restored.
pub(super) fn is_closed(state: &SystemState, keyspace: &Keyspace) -> bool {
    keyspace.access.level == Access::Sealed || state.backups().is_restoring(keyspace.id)
}

/// Reports `keyspaces` as unavailable, whatever the state of their replicas.
pub(super) fn mark_unavailable(keyspaces: &mut [KeyspaceAvailability], reason: &str, remedy: &str) {
    for keyspace in keyspaces {
        *keyspace = KeyspaceAvailability {
            reason: reason.to_owned(),
            remedy: remedy.to_owned(),
            ..from_counts(&keyspace.keyspace, keyspace.partitions, 0, 0)
        };
    }
}

/// Reports a keyspace that is being restored as unavailable. A lack of replicas can stop the
/// restore, so its remedy is kept.
fn mark_restoring(keyspace: &mut KeyspaceAvailability) {
    let reason = format!("`{}` serves no clients until its restore is complete", keyspace.keyspace);
    let remedy = format!(
        "Wait for `coterie restore`, or run it again if it has stopped. {}",
        keyspace.remedy
    );
    mark_unavailable(std::slice::from_mut(keyspace), &reason, remedy.trim_end());
}

/// Returns the availability of a keyspace, without a reason and a remedy.
fn from_counts(name: &str, partitions: u32, readable: u32, writable: u32) -> KeyspaceAvailability {
    let extent = |available: u32| match available {
        _ if available == partitions => "available",
        0 => "unavailable",
        _ => "partial",
    };
    KeyspaceAvailability {
        keyspace: name.to_owned(),
        read_state: extent(readable).to_owned(),
        write_state: extent(writable).to_owned(),
        partitions,
        readable,
        writable,
        ..KeyspaceAvailability::default()
    }
}

/// Returns the partitions of `placement` that lack a quorum for `access`, if there are any.
fn find_shortfall<'a>(
    survey: &Survey,
    placement: &'a Placement,
    access: AccessKind,
) -> Option<Shortfall<'a>> {
    let available = &survey.available;
    let mut tallies = Vec::new();
    let mut missing = BTreeSet::new();
    for partition in partition_ids(survey.view.topology.ring.partition_count()) {
        let Some(tally) = available.find_shortfall(placement, partition, access) else { continue };
        tallies.push(tally);
        let WriteRings { current, next } = placement.rings_for_writes(partition);
        let owners = std::iter::once(current).chain(next).flat_map(|it| it.primaries(partition));
        let location = (placement.keyspace, partition);
        missing.extend(owners.copied().filter(|node| !available.counts(*node, location, access)));
    }
    let worst = tallies.iter().copied().min_by_key(|tally| tally.counted)?;
    let partitions = tallies.len() as u32;
    let is_uniform = partitions == survey.view.topology.ring.partition_count()
        && tallies.iter().all(|tally| tally.counted == worst.counted);
    Some(Shortfall { access, partitions, worst, is_uniform, missing })
}

fn assess_quorum_keyspace(
    survey: &Survey,
    keyspace: &Keyspace,
    placement: &Placement,
    shortfalls: &[Shortfall<'_>],
) -> KeyspaceAvailability {
    let name = &keyspace.name;
    let merge = keyspace.id.merge_strategy();
    let partitions = survey.view.topology.ring.partition_count();
    let count_available = |access: AccessKind| {
        let shortfall = shortfalls.iter().find(|shortfall| shortfall.access == access);
        partitions - shortfall.map_or(0, |shortfall| shortfall.partitions)
    };
    let readable = count_available(AccessKind::Read);
    let mut writable = count_available(AccessKind::Write);
    // A write to a record first reads the key. At a local level, that read stays in the region.
    let writes_locally = placement.default_level(AccessKind::Write).is_some_and(Level::is_local);
    if merge == MergeStrategy::Record && !writes_locally {
        writable = writable.min(readable);
    }
    let counts = from_counts(name, partitions, readable, writable);
    let reason = match shortfalls {
        [] => return counts,
        [reads, writes]
            if describe_replicas(survey, reads) == describe_replicas(survey, writes) =>
        {
            let quorums = format!("{} and {}", describe_quorum(reads), describe_quorum(writes));
            format!("`{name}` needs {quorums}, and {}", describe_replicas(survey, reads))
        }
        _ => {
            let needs = shortfalls.iter().map(|it| {
                format!("needs {}, and {}", describe_quorum(it), describe_replicas(survey, it))
            });
            format!("`{name}` {}", Vec::from_iter(needs).join("; it "))
        }
    };
    let missing: BTreeSet<NodeId> =
        shortfalls.iter().flat_map(|it| it.missing.iter().copied()).collect();
    let mut advice = advise_on_nodes(survey, &missing);
    advice.extend(advise_smaller_quorums(shortfalls, merge));
    KeyspaceAvailability { reason, remedy: advice.join(" "), ..counts }
}

/// Formats the quorum that is not reached, such as `W = 3`.
fn describe_quorum(shortfall: &Shortfall<'_>) -> String {
    match shortfall.access {
        AccessKind::Read => format!("R = {}", shortfall.worst.needed),
        AccessKind::Write => format!("W = {}", shortfall.worst.needed),
    }
}

/// Describes the replicas that are left, such as `2 replicas are up`.
fn describe_replicas(survey: &Survey, shortfall: &Shortfall<'_>) -> String {
    let mut text = match shortfall.worst.counted {
        0 => "no replica is".to_owned(),
        1 => "1 replica is".to_owned(),
        count => format!("{count} replicas are"),
    };
    // A node that is up does not count while it refills, or while its disk rejects writes.
    let are_all_absent = shortfall.missing.iter().all(|node| !is_up(survey, *node));
    text.push_str(if are_all_absent { " up" } else { " usable" });
    if let Some(region) = shortfall.worst.region {
        text.push_str(&format!(" in region {region}"));
    }
    if !shortfall.is_uniform {
        text.push_str(" for the worst partition");
    }
    text
}

/// Returns the quorums with which requests for all keys still succeed, if there are any.
///
/// A write cannot lower the quorum of the read that precedes it in a record or siblings keyspace.
fn advise_smaller_quorums(shortfalls: &[Shortfall<'_>], merge: MergeStrategy) -> Option<String> {
    let lacks_read_quorum = shortfalls.iter().any(|it| it.access == AccessKind::Read);
    let mut flags = Vec::new();
    for Shortfall { access, worst, .. } in shortfalls {
        // A number cannot express a quorum in each region.
        if worst.counted == 0 || worst.region.is_some() {
            return None;
        }
        flags.push(match access {
            AccessKind::Read => format!("`--read-quorum {}`", worst.counted),
            AccessKind::Write if lacks_read_quorum && merge == MergeStrategy::Record => continue,
            AccessKind::Write => format!("`--write-quorum {}`", worst.counted),
        });
    }
    let limit = match merge {
        MergeStrategy::Record if lacks_read_quorum => {
            " Most writes to records read the key first, so they need R replicas at any W."
        }
        MergeStrategy::Siblings if lacks_read_quorum => {
            " TTL changes, and deletes without a context, still need R replicas."
        }
        _ => "",
    };
    let flags = join_names(&flags);
    Some(format!("Until then, requests can use {flags}, but reads may be stale.{limit}"))
}

fn find_unavailable_shards(survey: &Survey) -> BTreeMap<KeyspaceId, UnavailableShards> {
    let mut by_keyspace = BTreeMap::<KeyspaceId, UnavailableShards>::new();
    let degraded = survey.available.find_degraded_shards(survey.view.state());
    for (degradation, groups) in degraded.iter().filter(|(it, _)| !it.available) {
        for group in groups {
            let shards = by_keyspace.entry(group.keyspace).or_default();
            shards.count += 1;
            shards.stuck += u32::from(survey.groups.get(group).is_some_and(|it| it.is_stuck));
            shards.missing.extend(degradation.missing.iter().copied());
        }
    }
    by_keyspace
}

fn assess_strong_keyspace(
    survey: &Survey,
    keyspace: &Keyspace,
    unavailable: &UnavailableShards,
) -> KeyspaceAvailability {
    let name = &keyspace.name;
    let total = keyspace.shards.unwrap_or(0);
    let available = total.saturating_sub(unavailable.count);
    let counts = from_counts(name, total, available, available);
    if unavailable.count == 0 {
        return counts;
    }
    let shards = format!("{} of {total} shards", unavailable.count);
    if unavailable.stuck == unavailable.count {
        return KeyspaceAvailability {
            reason: format!("`{name}` is blocked by a script or command in {shards}"),
            remedy: "Wait for it, or stop a script with the Redis command SCRIPT KILL.".to_owned(),
            ..counts
        };
    }
    KeyspaceAvailability {
        reason: format!("`{name}` needs a leader with a majority, and has none in {shards}"),
        remedy: advise_on_shards(survey, &unavailable.missing),
        ..counts
    }
}

/// Returns the remedy for shards without a leader, whose replicas on `missing` do not count.
fn advise_on_shards(survey: &Survey, missing: &BTreeSet<NodeId>) -> String {
    // A replica on a node that accepts writes is missing only because it is behind or has no vote.
    let faulty = missing - &ids_where(&survey.members, accepts_writes);
    if !faulty.is_empty() {
        return advise_on_nodes(survey, &faulty).join(" ");
    }
    let are_all_up = survey.members.values().all(|member| member.state() == MemberState::Up);
    String::from(match are_all_up && survey.nodes_with_broken_links(None).is_empty() {
        true => LOST_MAJORITY_REMEDY,
        false => "Make sure that all nodes are up and can reach each other.",
    })
}

/// Returns the sentences that explain how to make the replicas on `missing` count again.
fn advise_on_nodes(survey: &Survey, missing: &BTreeSet<NodeId>) -> Vec<String> {
    let running: BTreeSet<NodeId> =
        missing.iter().copied().filter(|it| is_up(survey, *it)).collect();
    let absent = missing - &running;
    let names = |nodes: &BTreeSet<NodeId>| join_names(&survey.view.sorted_names(nodes));
    let mut advice = Vec::new();
    if !absent.is_empty() {
        advice.push(format!("Restart or reconnect {}.", names(&absent)));
    }
    if !running.is_empty() {
        advice.push(format!("Resolve the problems that are reported for {}.", names(&running)));
    }
    advice
}

fn is_up(survey: &Survey, node: NodeId) -> bool {
    survey.members.get(&node).is_some_and(|member| member.state() == MemberState::Up)
}
