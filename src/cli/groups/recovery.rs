//! `coterie raft recover`: groups that have lost their majority for good go on with what one node
//! has.
//!
//! The node is the one whose log ends last, by term and then by index: it has all that any node
//! which is left knows to be decided. So every node that is up must be heard before anything is
//! planned. Where no replica is left that its group knows, rows from before a move may still lie on
//! nodes: they count for nothing, and the group begins empty.

use std::time::Duration;

use serde_json::json;
use tokio::time::{sleep, timeout};

use crate::cli::connection::Cluster;
use crate::cli::failure::{Exit, Failure, Result};
use crate::cli::groups::view::{GroupView, Picture, SYSTEM, View, group_name};
use crate::cli::groups::{LOOK_INTERVAL, look};
use crate::cli::keyspace::confirm;
use crate::cli::output::{self, Output};
use crate::proto::v1;

/// How long groups may take to go on.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// Groups that are named one by one; of more the page tells the number.
const NAMED_MAX: usize = 8;

/// Groups that have lost the same nodes, and go on with what another has.
#[derive(Clone, Debug, PartialEq)]
struct Rescue {
    groups: Vec<u32>,
    survivor: v1::Member,
    /// Names of members with replicas that were not heard.
    lost: Vec<String>,
    /// Whether nothing is left of the groups, so that they begin empty.
    is_empty: bool,
}

/// Says what would be lost, asks, and has the groups go on: first the system group, which decides
/// for the others.
pub(crate) async fn recover(cluster: &Cluster, yes: bool, out: Output) -> Result<()> {
    // Users who may not ask for groups hear so. To the look, a node that refuses does not answer.
    cluster.ask(v1::GroupsRequest { group: Some(SYSTEM) }).await?;
    let picture = look(cluster, None).await?;
    let status = cluster.status().await?;
    check_heard(&status, &picture)?;
    let plan = plan(&picture);
    let missing = missing(&status, &picture);
    if missing > 0 {
        output::note(format_args!(
            "{missing} partitions have no replica on any node that is up: remove the nodes that \
             are lost (coterie cluster remove NODE --force), and run this again; they begin empty"
        ));
    }
    if plan.is_empty() {
        let none = "no group has lost its majority for good, as far as nodes that are up can tell";
        return out.print(|| json!({ "recovered": [] }), || none.to_owned());
    }
    output::note(page(&plan).trim_end());
    if !yes {
        confirm("Type recover to go on: ", "recover", "nothing was recovered")?;
    }
    let within = cluster.timeout.unwrap_or(RECOVERY_TIMEOUT);
    let late = |_| {
        let advice = "see `coterie raft status`, and run this again for groups without a leader";
        Failure::new(Exit::Unknown, format!("not all groups go on after {within:?}: {advice}"))
    };
    timeout(within, carry_out(cluster, &plan)).await.map_err(late)??;
    let groups = || plan.iter().flat_map(|it| &it.groups).map(|it| group_name(*it));
    let json = || json!({ "recovered": groups().collect::<Vec<String>>() });
    out.print(json, || format!("groups that go on: {}{}", groups().count(), advice(&plan)))
}

async fn carry_out(cluster: &Cluster, plan: &[Rescue]) -> Result<()> {
    for Rescue { groups, survivor, .. } in plan {
        let message = v1::RecoverGroupsRequest { groups: groups.clone() };
        cluster.at(&survivor.client_address).ask(message).await?;
        if groups.contains(&SYSTEM) {
            await_led(cluster, groups).await?;
        }
    }
    let all: Vec<u32> = plan.iter().flat_map(|it| it.groups.clone()).collect();
    await_led(cluster, &all).await
}

/// Resolves once all these groups have leaders.
async fn await_led(cluster: &Cluster, groups: &[u32]) -> Result<()> {
    loop {
        let picture = look(cluster, None).await?;
        let is_led = |group: &u32| picture.group(*group).is_some_and(|it| it.leader().is_some());
        if groups.iter().all(is_led) {
            return Ok(());
        }
        sleep(LOOK_INTERVAL).await;
    }
}

/// Refuses to plan while a node that is up may have more than those that have answered.
fn check_heard(status: &v1::StatusResponse, picture: &Picture) -> Result<()> {
    let is_up = |name: &str| status.members.iter().any(|it| it.name == name && it.state == "up");
    let unheard = picture.unreached.iter().find(|(name, _)| is_up(name));
    let Some((name, reason)) = unheard else { return Ok(()) };
    let advice = "it may have what others lack; try again, or stop it if it is lost, too";
    let message = format!("{name} is up and does not answer ({reason}): {advice}");
    Err(Failure::new(Exit::Unavailable, message))
}

/// How many partitions have a group of which nobody has told.
fn missing(status: &v1::StatusResponse, picture: &Picture) -> usize {
    let told = picture.groups.iter().filter(|group| group.number != SYSTEM).count();
    let all = status.ring.as_ref().map_or(0, |ring| ring.partitions as usize);
    // Where nobody has told of any, there are none.
    if told > 0 { all.saturating_sub(told) } else { 0 }
}

fn plan(picture: &Picture) -> Vec<Rescue> {
    let mut plan: Vec<Rescue> = Vec::new();
    // The system group has the highest number, and decides for the others.
    for group in picture.groups.iter().rev() {
        let Some(rescue) = rescue(picture, group) else { continue };
        let is_alike = |it: &&mut Rescue| {
            let groups = it.groups.clone();
            !groups.contains(&SYSTEM) && **it == Rescue { groups, ..rescue.clone() }
        };
        match plan.iter_mut().find(is_alike) {
            Some(alike) => alike.groups.insert(0, group.number),
            None => plan.push(rescue),
        }
    }
    plan
}

/// How a group is to go on, if it has lost its majority.
fn rescue(picture: &Picture, group: &GroupView) -> Option<Rescue> {
    let whole = group.views.iter().filter(|view| !view.group.installing);
    let last = |view: &&View| {
        let group = &view.group;
        (is_named(group), group.last_term, group.last_index)
    };
    let View { asked, group: best } = whole.max_by_key(last)?;
    if group.leader().is_some() || best.has_majority {
        return None;
    }
    let voters = best.replicas.iter().filter(|it| it.voter);
    let is_lost = |name: &&str| picture.unreached.iter().any(|(unheard, _)| unheard == name);
    let lost = voters.map(|it| picture.name(&it.node_id)).filter(is_lost);
    let mut lost: Vec<String> = lost.map(str::to_owned).collect();
    lost.sort_unstable();
    let groups = vec![group.number];
    let survivor = asked.clone();
    let is_empty = best.last_index == 0 || !is_named(best);
    Some(Rescue { groups, survivor, lost, is_empty })
}

/// Whether a replica belongs to its group, as far as it knows. Another one has at most what an
/// earlier replica left on its node.
fn is_named(group: &v1::Group) -> bool {
    group.group == SYSTEM || group.replicas.iter().any(|it| it.replica == group.replica)
}

/// The plan in words.
fn page(plan: &[Rescue]) -> String {
    let mut page = String::new();
    for Rescue { groups, survivor, lost, is_empty } in plan {
        let named: Vec<String> = groups.iter().take(NAMED_MAX).map(|it| group_name(*it)).collect();
        let more = groups.len() - named.len();
        let more = if more > 0 { format!(" and {more} more") } else { String::new() };
        let begins = match is_empty {
            true => format!("nothing is left; begins empty on {}", survivor.name),
            // The lost nodes were removed before.
            false if lost.is_empty() => {
                format!("lost its majority; goes on with what {} has", survivor.name)
            }
            false => format!("lost {}; goes on with what {} has", lost.join(", "), survivor.name),
        };
        page += &format!("group {}{more}: {begins}\n", named.join(", "));
    }
    page.push_str(
        "\nChanges that only lost nodes had are gone for good, also those that were acknowledged: \
         writes to strong\nkeyspaces, and, for the system group, of members, keyspaces and users.\n\
         Make sure that the lost nodes are off. If one comes back, it takes over what the others \
         have, and what only it\nhad is never merged. If you can still start enough of them, do \
         that instead: then nothing is lost.\n",
    );
    page
}

/// The next step, which is for the operator to take; empty if there is none.
fn advice(plan: &[Rescue]) -> String {
    let mut lost: Vec<&str> = plan.iter().flat_map(|it| &it.lost).map(String::as_str).collect();
    lost.sort_unstable();
    lost.dedup();
    if lost.is_empty() {
        return String::new();
    }
    format!(
        "\nnodes that are gone for good ({}) still have to be removed, so that others take their \
         places: coterie cluster remove NODE --force",
        lost.join(", ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A view of a group whose replicas 1, 2 and 3 lie on n1, n2 and n3, by one of them.
    fn view(node: u64, group: u32, last: (u64, u64)) -> (v1::Member, Vec<v1::Group>) {
        let name = format!("n{node}");
        let member = v1::Member { name: name.clone(), node_id: name, ..v1::Member::default() };
        let replica = |replica: u64| v1::GroupReplica {
            replica,
            node_id: format!("n{replica}"),
            voter: true,
            matched: None,
        };
        let group = v1::Group {
            group,
            replica: node,
            role: "follower".to_owned(),
            last_term: last.0,
            last_index: last.1,
            replicas: (1..=3).map(replica).collect(),
            ..v1::Group::default()
        };
        (member, vec![group])
    }

    /// These answers, with the word that the others of n1, n2 and n3 were not heard.
    fn heard(answers: Vec<(v1::Member, Vec<v1::Group>)>) -> Picture {
        let mut unreached: Vec<(String, String)> =
            (1..=3).map(|node| (format!("n{node}"), "down".to_owned())).collect();
        unreached.retain(|(name, _)| answers.iter().all(|(member, _)| member.name != *name));
        Picture::new([].into(), answers, unreached)
    }

    /// The survivors of the groups that are to be recovered, and what they have lost.
    fn planned(answers: Vec<(v1::Member, Vec<v1::Group>)>) -> Vec<(Vec<u32>, String, String)> {
        let plan = plan(&heard(answers));
        plan.into_iter().map(|it| (it.groups, it.survivor.name, it.lost.join(" "))).collect()
    }

    #[test]
    fn the_log_that_ends_last_goes_on_and_the_system_group_comes_first() {
        let told = |groups: &[u32], node: &str, lost: &str| {
            (groups.to_vec(), node.to_owned(), lost.to_owned())
        };
        let alone = [4, 7, SYSTEM].map(|group| view(3, group, (5, 9))).to_vec();
        let expected = [told(&[SYSTEM], "n3", "n1 n2"), told(&[4, 7], "n3", "n1 n2")];
        assert_eq!(planned(alone), expected);
        // A later term counts more than more entries.
        let cases = [((6, 2), (5, 9), "n2"), ((5, 8), (5, 9), "n3"), ((5, 9), (4, 99), "n2")];
        for (second, third, survivor) in cases {
            let both = vec![view(2, 4, second), view(3, 4, third)];
            assert_eq!(planned(both), [told(&[4], survivor, "n1")], "{second:?} {third:?}");
        }
    }

    #[test]
    fn what_a_group_left_behind_when_it_moved_away_counts_for_nothing() {
        let leftover = |node: u64| {
            let (member, mut groups) = view(node, 4, (6, 99));
            groups[0].replica = 10 + node;
            (member, groups)
        };
        let plan = plan(&heard((1..=3).map(leftover).collect()));
        let page = page(&plan);
        assert!(page.starts_with("group 4: nothing is left; begins empty on n3\n"), "{page}");
        assert_eq!(advice(&plan), "", "nodes that are up are not lost");
        let expected = [(vec![4], "n2".to_owned(), "n1".to_owned())];
        assert_eq!(planned(vec![view(2, 4, (5, 9)), leftover(3)]), expected);
    }

    #[test]
    fn a_group_that_may_decide_by_itself_is_left_alone() {
        let changed = |change: fn(&mut v1::Group)| {
            let (member, mut groups) = view(3, 4, (5, 9));
            groups.iter_mut().for_each(change);
            planned(vec![(member, groups)])
        };
        assert_eq!(changed(|_| {}).len(), 1);
        assert!(changed(|group| group.has_majority = true).is_empty());
        assert!(changed(|group| group.role = "leader".to_owned()).is_empty());
        assert!(changed(|group| group.installing = true).is_empty());
    }

    #[test]
    fn a_node_that_is_up_must_be_heard() {
        let unreached = vec![("n2".to_owned(), "it hangs".to_owned())];
        let picture = Picture { unreached, ..Picture::default() };
        let check = |state: &str| {
            let name = "n2".to_owned();
            let state = state.to_owned();
            let members = vec![v1::Member { name, state, ..v1::Member::default() }];
            check_heard(&v1::StatusResponse { members, ..Default::default() }, &picture)
        };
        assert!(check("down").is_ok() && check("unseen").is_ok());
        let refused = check("up").expect_err("it may have more").to_string();
        assert!(refused.contains("n2 is up and does not answer (it hangs)"), "{refused}");
    }
}
