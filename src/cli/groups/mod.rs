//! `coterie raft status` and `coterie leader transfer`: what only all nodes together know.

pub(crate) mod recovery;
pub(crate) mod view;

use std::time::Duration;

use futures_util::future::join_all;
use serde_json::json;
use tokio::time::{sleep, timeout};

use crate::cli::connection::Cluster;
use crate::cli::failure::{Exit, Failure, Result};
use crate::cli::groups::view::{GroupView, Picture, SYSTEM, View, group_name};
use crate::cli::operator::is_named;
use crate::cli::output::{self, Output};
use crate::proto::v1;

/// How often a group is looked at while its leader changes.
const LOOK_INTERVAL: Duration = Duration::from_millis(100);

/// How long a member may take to tell of its groups: one that hangs must not keep an answer from
/// whoever asks all.
const MEMBER_TIME: Duration = Duration::from_secs(2);

/// How long leaders are waited for, the first and others, unless said otherwise.
const LEADERS_TIMEOUT: Duration = Duration::from_secs(10);

/// A leader that was told to hand on, and leads still or again after so many looks, is told once
/// more: it gave up after an election timeout, or the balance of leaders gave the group back to it.
const LOOKS_PER_ORDER: u32 = 20;

/// `coterie raft status`: asks every member of the cluster.
pub(crate) async fn status(cluster: &Cluster, group: Option<u32>, out: Output) -> Result<()> {
    let picture = look(cluster, group).await?;
    if out == Output::Json {
        return output::json(&view::json(&picture));
    }
    let Some(number) = group else { return output::line(&view::all(&picture)) };
    let found = picture.group(number).ok_or_else(|| no_such_group(&picture, number))?;
    output::line(&view::one(&picture, found))
}

/// `coterie leader transfer`: asks the leader, whoever that is by now, until the node leads.
pub(crate) async fn transfer(cluster: &Cluster, group: u32, to: String, out: Output) -> Result<()> {
    let within = cluster.timeout.unwrap_or(LEADERS_TIMEOUT);
    let mut orders = Orders::default();
    let handed_on = timeout(within, orders.hand_on(cluster, group, &to)).await;
    let name = group_name(group);
    let late = |_| {
        let message = format!("{to} does not lead group {name} after {within:?}");
        Failure::new(Exit::Unknown, orders.refusal.iter().fold(message, |m, r| m + ": " + r))
    };
    let v1::Member { node_id, name: leader, .. } = handed_on.map_err(late)??;
    let json = || json!({ "group": name, "leader": node_id });
    out.print(json, || format!("{leader} leads group {name}"))
}

#[derive(Default)]
struct Orders {
    /// The last that was taken: by which node, and for how many looks it is waited for still.
    taken: Option<(String, u32)>,
    /// Why the last one was put off.
    refusal: Option<String>,
}

impl Orders {
    /// Resolves once the node leads.
    async fn hand_on(&mut self, cluster: &Cluster, group: u32, to: &str) -> Result<v1::Member> {
        loop {
            let picture = look(cluster, Some(group)).await?;
            let found = picture.group(group).ok_or_else(|| no_such_group(&picture, group))?;
            match found.leader().map(|view: &View| &view.asked) {
                Some(leader) if is_named(leader, to) => return Ok(leader.clone()),
                Some(leader) if self.is_due(leader) => {
                    let order = v1::TransferLeaderRequest { group, node: to.to_owned() };
                    let refusal = cluster.at(&leader.client_address).ask(order).await.err();
                    self.note(leader, refusal.as_ref());
                    if let Some(failure) = refusal
                        && failure.exit != Exit::Unavailable
                        && leads(cluster, group, leader).await
                    {
                        return Err(failure);
                    }
                }
                // It hands on, or is about to be elected.
                _ => {}
            }
            sleep(LOOK_INTERVAL).await;
        }
    }

    /// Whether the leader that a look found is to be told.
    fn is_due(&mut self, leader: &v1::Member) -> bool {
        let Some((_, looks)) = self.taken.as_mut().filter(|(by, _)| *by == leader.node_id) else {
            return true;
        };
        *looks = looks.saturating_sub(1);
        *looks == 0
    }

    fn note(&mut self, leader: &v1::Member, refusal: Option<&Failure>) {
        self.taken = refusal.is_none().then(|| (leader.node_id.clone(), LOOKS_PER_ORDER));
        self.refusal = refusal.map(|failure| failure.message.clone());
    }
}

/// Whether a node leads a group still. One that refuses an order may have led a moment ago.
async fn leads(cluster: &Cluster, group: u32, leader: &v1::Member) -> bool {
    let now = look(cluster, Some(group)).await;
    now.is_ok_and(|now| {
        let view = now.group(group).and_then(GroupView::leader);
        view.is_some_and(|view| view.asked.node_id == leader.node_id)
    })
}

pub(crate) async fn await_leaders(cluster: &Cluster) -> Result<(), String> {
    let timeout = cluster.timeout.unwrap_or(LEADERS_TIMEOUT);
    let mut waited = Duration::ZERO;
    loop {
        let reason = match leaderless(cluster).await {
            Ok((0, _)) => return Ok(()),
            Ok((missing, all)) => format!("{missing} of {all} partitions have no leader yet"),
            Err(failure) => failure.to_string(),
        };
        if waited >= timeout {
            return Err(reason);
        }
        sleep(LOOK_INTERVAL).await;
        waited += LOOK_INTERVAL;
    }
}

/// How many partitions have no leader, of how many.
async fn leaderless(cluster: &Cluster) -> Result<(usize, usize)> {
    let status = cluster.status().await?;
    let all = status.ring.map_or(0, |ring| ring.partitions as usize);
    let picture = look(cluster, None).await?;
    let led = |group: &&GroupView| group.number != SYSTEM && group.leader().is_some();
    let led = picture.groups.iter().filter(led).count();
    Ok((all.saturating_sub(led), all))
}

/// Asks one node who the members are, and all members for their groups.
async fn look(cluster: &Cluster, group: Option<u32>) -> Result<Picture> {
    let status = cluster.status().await?;
    let names = status.members.iter().map(|it| (it.node_id.clone(), it.name.clone())).collect();
    let said = join_all(status.members.iter().map(async |member| {
        if member.state == "down" {
            return Err("down".to_owned());
        }
        let node = cluster.at(&member.client_address);
        match timeout(MEMBER_TIME, node.ask(v1::GroupsRequest { group })).await {
            Ok(answer) => answer.map(|it| it.groups).map_err(|failure| failure.message),
            Err(_late) => Err(format!("no answer within {MEMBER_TIME:?}")),
        }
    }));
    let mut answers = Vec::new();
    let mut unreached = Vec::new();
    for (member, said) in status.members.iter().zip(said.await) {
        match said {
            Ok(groups) => answers.push((member.clone(), groups)),
            Err(reason) => unreached.push((member.name.clone(), reason)),
        }
    }
    Ok(Picture::new(names, answers, unreached))
}

fn no_such_group(picture: &Picture, group: u32) -> Failure {
    let mut message =
        format!("no node that was asked has a replica of group {}", group_name(group));
    if picture.unreached.is_empty() {
        message.push_str("; groups of partitions exist while there is a strong keyspace");
    }
    for (node, reason) in &picture.unreached {
        message.push_str(&format!("; {node} was not heard ({reason})"));
    }
    Failure::failed(message)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn asked(name: &str) -> v1::Member {
        v1::Member { node_id: name.to_owned(), ..v1::Member::default() }
    }

    #[test]
    fn a_leader_is_told_again_when_it_still_leads_after_a_while_and_another_one_at_once() {
        let mut orders = Orders::default();
        assert!(orders.is_due(&asked("n1")));
        orders.note(&asked("n1"), None);
        assert!(orders.is_due(&asked("n2")));
        let due = (0..LOOKS_PER_ORDER).map(|_| orders.is_due(&asked("n1")));
        assert_eq!(due.filter(|due| *due).count(), 1);
        assert!(orders.is_due(&asked("n1")));
        orders.note(&asked("n1"), None);
        assert!(!orders.is_due(&asked("n1")));
    }

    #[test]
    fn a_leader_that_put_it_off_is_told_again_at_once() {
        let mut orders = Orders::default();
        orders.note(&asked("n1"), Some(&Failure::failed("handing on")));
        assert!(orders.is_due(&asked("n1")));
        assert_eq!(orders.refusal.as_deref(), Some("handing on"));
        orders.note(&asked("n1"), None);
        assert!(!orders.is_due(&asked("n1")) && orders.refusal.is_none());
    }
}
