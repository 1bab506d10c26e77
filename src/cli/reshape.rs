//! `cluster plan`, `join`, `leave`, `replace`, `remove` and `transfers`. They follow partitions
//! until all have arrived: with a bar on a terminal, and at the end who is on the ring.
//!
//! A node that was started a moment ago is no member yet, and nothing moves to it. Nobody can tell
//! that it is to come but whoever started it, so one can be waited for by name.

use std::time::Duration;

use clap::Subcommand;
use serde_json::json;
use tokio::time::sleep;

use crate::cli::connection::Cluster;
use crate::cli::failure::{Failure, Result};
use crate::cli::operator::is_named;
use crate::cli::output::{self, Output, columns};
use crate::client::ChangeRing;
use crate::config::units::about_size;
use crate::proto::v1;

#[derive(Debug, Subcommand)]
pub(crate) enum ReshapeCommand {
    /// Show what a change of the ring would move, and what it would risk; changes nothing.
    Plan {
        /// A member that takes a place.
        #[arg(long, value_name = "NODE")]
        join: Vec<String>,
        /// A member that gives its place up.
        #[arg(long, value_name = "NODE")]
        leave: Vec<String>,
        /// A member that gives its exact place up to another.
        #[arg(long, value_name = "OLD=NEW", value_parser = replacement)]
        replace: Vec<v1::Replacement>,
        /// A member that is gone for good.
        #[arg(long, value_name = "NODE")]
        remove: Vec<String>,
    },
    /// Have members take their places on the ring: those that were started with --join manual.
    Join {
        /// Names or ids.
        #[arg(required = true)]
        nodes: Vec<String>,
        /// Return once every partition has arrived.
        #[arg(long)]
        wait: bool,
    },
    /// Have members hand over all that they hold, and go for good. They must be up.
    Leave {
        /// Names or ids.
        #[arg(required = true)]
        nodes: Vec<String>,
        /// Return once they have gone.
        #[arg(long)]
        wait: bool,
    },
    /// Have a new member, started with --join manual, take the exact place of another.
    Replace {
        /// The member that goes: it hands over if it is up; if it is not, its other owners do.
        old: String,
        /// The member that comes.
        new: String,
        /// Replace a member that is down even if acknowledged writes may be lost with it.
        #[arg(long)]
        force: bool,
        /// Return once every partition has arrived.
        #[arg(long)]
        wait: bool,
    },
    /// Remove a member that is down and will not come back; other owners fill its place.
    Remove {
        /// Its name or id.
        node: String,
        /// Remove it even if acknowledged writes may be lost with it, or while it is up.
        #[arg(long)]
        force: bool,
        /// Return once every partition has arrived.
        #[arg(long)]
        wait: bool,
    },
    /// Show which partitions are on their way, and who is on the ring.
    Transfers {
        /// Follow them until all have arrived: at once where nothing moves.
        #[arg(long)]
        watch: bool,
        /// With --watch, wait for this member to be on the ring, too: one that was started a moment
        /// ago is not, and nothing moves to it yet.
        #[arg(long = "for", value_name = "NODE", requires = "watch", value_delimiter = ',')]
        comers: Vec<String>,
    },
}

/// Advice after a node was taken out of a cluster with an authority of its own.
const SHUT_OUT: &str = "note: if the node's machine may be in other hands, run `coterie cluster \
                        renew-authority` once it has gone: that shuts its certificate out towards \
                        clients as well. Then look through `coterie cluster members`, `coterie \
                        user list` and `coterie token list` for what it may have made";

fn replacement(text: &str) -> Result<v1::Replacement, String> {
    let pair = text.split_once('=').filter(|(old, new)| !old.is_empty() && !new.is_empty());
    let (old, new) = pair.ok_or("give OLD=NEW, as in n2=n5")?;
    Ok(v1::Replacement { old: old.to_owned(), new: new.to_owned() })
}

pub(crate) async fn run(cluster: &Cluster, command: ReshapeCommand, out: Output) -> Result<()> {
    let none = v1::RingChange::default();
    let (change, wait) = match command {
        ReshapeCommand::Plan { join, leave, replace, remove } => {
            let change = v1::RingChange { join, leave, replace, remove, ..none };
            let planned = cluster.ask(change).await?;
            return out.print(|| json!(planned), || plan_page(&planned));
        }
        ReshapeCommand::Transfers { watch: false, .. } => {
            let seen = Seen::ask(cluster).await?;
            return out.print(|| json!(seen.transfers), || transfers_page(&seen));
        }
        ReshapeCommand::Transfers { watch: true, comers: nodes } => {
            return follow(cluster, Awaited { nodes, epoch: 0 }, out).await;
        }
        ReshapeCommand::Join { nodes, wait } => (v1::RingChange { join: nodes, ..none }, wait),
        ReshapeCommand::Leave { nodes, wait } => (v1::RingChange { leave: nodes, ..none }, wait),
        ReshapeCommand::Replace { old, new, force, wait } => {
            let members = cluster.status().await?.members;
            let is_down = |it: &v1::Member| is_named(it, &old) && it.state != "up";
            // It can hand nothing over, and must not return: it is removed in the same breath.
            let remove = if members.iter().any(is_down) { vec![old.clone()] } else { Vec::new() };
            let replace = vec![v1::Replacement { old, new }];
            (v1::RingChange { replace, remove, force, ..none }, wait)
        }
        ReshapeCommand::Remove { node, force, wait } => {
            (v1::RingChange { remove: vec![node], force, ..none }, wait)
        }
    };
    let witnesses = if wait { witnesses(cluster, &change).await? } else { cluster.clone() };
    let nobody_goes = !change.join.is_empty();
    let decided = cluster.ask(ChangeRing(change)).await?;
    let epoch = decided.epoch;
    if !nobody_goes && cluster.has_own_authority().await {
        output::note(SHUT_OUT);
    }
    if wait {
        let followed = follow(&witnesses, Awaited { epoch, nodes: Vec::new() }, out).await;
        return followed.map_err(|failure| failure.once_decided(epoch));
    }
    let follow = "partitions are on their way: coterie cluster transfers --watch";
    out.print(|| json!(decided), || format!("decided, epoch {epoch}; {follow}"))
}

/// The way to members that can tell how a change ends: to others first where the node that answers
/// goes by it.
async fn witnesses(cluster: &Cluster, change: &v1::RingChange) -> Result<Cluster> {
    let members = cluster.status().await?.members;
    let leaving = change.leave.iter().chain(change.replace.iter().map(|it| &it.old));
    let goes = |it: &v1::Member| leaving.clone().any(|node| is_named(it, node));
    if !members.iter().any(|it| it.is_self && goes(it)) {
        return Ok(cluster.clone());
    }
    let staying = members.iter().filter(|it| !goes(it) && it.state == "up");
    cluster.by_way_of(staying.map(|it| it.client_address.clone()).collect())
}

fn plan_page(plan: &v1::RingPlan) -> String {
    let v1::RingPlan { epoch, partitions, copies, groups, .. } = plan;
    let size = about_size(plan.bytes_estimated);
    let mut page = format!(
        "At epoch {epoch}: {partitions} partitions get other owners, {copies} copies of about \
         {size} in all; {groups} groups of strong keyspaces move.\n"
    );
    if !plan.shares.is_empty() {
        let shares = columns!(&plan.shares, it =>
            "node" (if it.name.is_empty() { &it.node_id } else { &it.name }),
            ">gains" gains, ">loses" loses);
        page += &format!("\n{shares}");
    }
    for risk in &plan.at_risk {
        page += &format!("\nAT RISK  {risk}");
    }
    page
}

fn transfers_page(seen: &Seen) -> String {
    let mut page = seen.summary();
    let transfers = &seen.transfers;
    if !transfers.moves.is_empty() {
        let moves = columns!(&transfers.moves, it => ">partition" partition, "step" step,
            "from" (it.from.join(" ")), "to" (it.to.join(" ")), "waits for" (it.waiting.join(" ")));
        page += &format!("\n\n{moves}");
    }
    for v1::MemberStanding { name, standing, holds, .. } in &transfers.members {
        let holds = if holds.is_empty() { String::new() } else { format!(": {holds}") };
        page += &format!("\n{name} is {standing}{holds}");
    }
    page
}

/// How often the cluster is asked.
const INTERVAL: Duration = Duration::from_millis(250);

/// Conditions for the end, beside that nothing moves.
#[derive(Debug, Default)]
struct Awaited {
    /// An epoch that the node must have heard of which tells.
    epoch: u64,
    /// Members that must be on the ring, by name or id.
    nodes: Vec<String>,
}

/// A node's view of the members and of what moves between them.
#[derive(Debug, Default)]
struct Seen {
    members: Vec<v1::Member>,
    /// The epoch in which they were members.
    epoch: u64,
    transfers: v1::TransfersResponse,
}

/// Waits until every partition and group is where it is to be, nobody is leaving any more, and what
/// else is awaited holds.
async fn follow(cluster: &Cluster, awaited: Awaited, out: Output) -> Result<()> {
    let bar = output::progress("{wide_bar} {elapsed} {msg}");
    let mut noted = Vec::new();
    let time_is_up = sleep(cluster.timeout.unwrap_or(Duration::MAX));
    tokio::pin!(time_is_up);
    let seen = loop {
        let seen = Seen::ask(cluster).await?;
        if seen.is_over(&awaited) {
            break seen;
        }
        let transfers = &seen.transfers;
        let missing = seen.missing(&awaited.nodes);
        bar.set_length(u64::from(transfers.partitions));
        bar.set_position(u64::from(settled(transfers)));
        bar.set_message(format!("{} moving", transfers.moves.len()));
        if !missing.is_empty() && missing != noted {
            bar.suspend(|| output::note(format!("note: waiting for {}", missing.join("; "))));
            noted = missing;
        }
        tokio::select! { biased;
            () = &mut time_is_up => {
                bar.finish_and_clear();
                return Err(seen.unfinished(&awaited));
            }
            () = sleep(INTERVAL) => {}
        }
    };
    bar.finish_and_clear();
    out.print(|| json!(seen.transfers), || seen.summary())
}

impl Seen {
    /// Members are asked for first: what is told of moves then is no older than they are.
    async fn ask(cluster: &Cluster) -> Result<Seen> {
        let v1::StatusResponse { members, ring, .. } = cluster.status().await?;
        let epoch = ring.map_or(0, |ring| ring.epoch);
        let transfers = cluster.ask(v1::TransfersRequest {}).await?;
        Ok(Seen { members, epoch, transfers })
    }

    fn is_over(&self, awaited: &Awaited) -> bool {
        let transfers = &self.transfers;
        let leaving = transfers.members.iter().any(|member| member.standing == "leaving");
        let has_heard = transfers.epoch >= awaited.epoch.max(self.epoch);
        let nothing_moves = transfers.settled && transfers.groups == 0 && !leaving;
        has_heard && nothing_moves && self.missing(&awaited.nodes).is_empty()
    }

    /// The failure when the time is up, with what is still awaited.
    fn unfinished(&self, awaited: &Awaited) -> Failure {
        let left = match self.missing(&awaited.nodes).as_slice() {
            [] => moves_line(&self.transfers),
            missing => format!("it waits for {}", missing.join("; ")),
        };
        Failure::failed(format!("the time that --timeout gives is up: {left}"))
    }

    /// Those of the nodes that are not on the ring, with what keeps them from it.
    fn missing(&self, nodes: &[String]) -> Vec<String> {
        let keeps_off = |node: &String| {
            let mut named = self.members.iter().filter(|member| is_named(member, node)).peekable();
            let is_member = named.peek().is_some();
            let reason = match named.find_map(|member| self.standing(member)) {
                None if is_member => return None,
                None => "is no member yet".to_owned(),
                Some("waiting") => format!("waits for: coterie cluster join {node}"),
                Some(standing) => format!("is {standing}"),
            };
            Some(format!("{node}, which {reason}"))
        };
        nodes.iter().filter_map(keeps_off).collect()
    }

    /// Whether a member waits for a place or gives its own up; `None` of one that is on the ring.
    fn standing(&self, member: &v1::Member) -> Option<&str> {
        let told = self.transfers.members.iter().find(|it| it.node_id == member.node_id);
        told.map(|told| told.standing.as_str())
    }

    /// How far it is, in one line, and who is on the ring, in another.
    fn summary(&self) -> String {
        let on_ring = self.members.iter().filter(|member| self.standing(member).is_none());
        let mut names: Vec<String> = on_ring.map(shown).collect();
        names.sort_unstable();
        let are = if names.len() == 1 { "member is" } else { "members are" };
        let moves = moves_line(&self.transfers);
        format!("{moves}\n{} {are} on the ring: {}", names.len(), names.join(", "))
    }
}

fn shown(member: &v1::Member) -> String {
    let name = if member.name.is_empty() { &member.node_id } else { &member.name };
    match member.state.as_str() {
        "up" => name.clone(),
        state => format!("{name} ({state})"),
    }
}

/// Partitions that are where they are to lie.
fn settled(transfers: &v1::TransfersResponse) -> u32 {
    transfers.partitions.saturating_sub(transfers.unmoved + transfers.moves.len() as u32)
}

fn moves_line(transfers: &v1::TransfersResponse) -> String {
    let v1::TransfersResponse { epoch, partitions, unmoved, moves, groups, .. } = transfers;
    if transfers.settled && *groups == 0 {
        return format!(
            "nothing moves: all {partitions} partitions are where they are to lie (epoch {epoch})"
        );
    }
    let copying = moves.iter().filter(|it| it.step == "copying").count();
    let settled = settled(transfers);
    let served = moves.len() - copying;
    format!(
        "{settled} of {partitions} partitions are where they are to lie (epoch {epoch}): {unmoved} \
         have not set out, {copying} are being copied, {served} are served by their new owners; \
         {groups} groups have to move"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replacement_names_two_nodes() {
        let expected = v1::Replacement { old: "a".to_owned(), new: "b".to_owned() };
        assert_eq!(replacement("a=b"), Ok(expected));
        for wrong in ["a", "=b", "a=", ""] {
            assert!(replacement(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn pages_say_what_moves_and_what_is_at_risk() {
        let share = v1::RingShare { name: "n4".to_owned(), gains: 9, ..Default::default() };
        let plan = v1::RingPlan {
            epoch: 7,
            partitions: 9,
            copies: 9,
            bytes_estimated: 4096,
            shares: vec![share],
            at_risk: vec!["keyspace default: some".to_owned()],
            ..Default::default()
        };
        let page = plan_page(&plan);
        for part in ["epoch 7", "9 partitions", "4.0 KiB", "n4", "AT RISK  keyspace default"] {
            assert!(page.contains(part), "{page}");
        }
        let moving = v1::PartitionMove { step: "copying".to_owned(), ..Default::default() };
        let leaving = v1::MemberStanding {
            name: "n2".to_owned(),
            standing: "leaving".to_owned(),
            holds: "3 groups".to_owned(),
            ..Default::default()
        };
        let transfers = v1::TransfersResponse {
            partitions: 256,
            unmoved: 10,
            moves: vec![moving],
            members: vec![leaving],
            ..Default::default()
        };
        let page = transfers_page(&Seen { transfers, ..Seen::default() });
        for part in ["245 of 256", "copying", "n2 is leaving: 3 groups"] {
            assert!(page.contains(part), "{page}");
        }
    }

    fn member(name: &str) -> v1::Member {
        let (name, node_id) = (name.to_owned(), format!("id-{name}"));
        v1::Member { name, node_id, state: "up".to_owned(), ..Default::default() }
    }

    fn standing(name: &str, standing: &str) -> v1::MemberStanding {
        let (name, node_id) = (name.to_owned(), format!("id-{name}"));
        v1::MemberStanding { name, node_id, standing: standing.to_owned(), ..Default::default() }
    }

    fn settled_at(epoch: u64, members: &[&str]) -> Seen {
        let transfers =
            v1::TransfersResponse { epoch, settled: true, partitions: 256, ..Default::default() };
        Seen { members: members.iter().map(|name| member(name)).collect(), epoch, transfers }
    }

    fn awaiting(nodes: &[&str]) -> Awaited {
        let nodes = nodes.iter().map(|&node| node.to_owned()).collect();
        Awaited { epoch: 0, nodes }
    }

    #[test]
    fn a_node_that_is_no_member_yet_is_waited_for_until_its_partitions_have_come() {
        let awaited = awaiting(&["n2"]);
        let mut seen = settled_at(3, &["n1"]);
        assert!(seen.is_over(&awaiting(&[])), "nothing moves");
        assert!(!seen.is_over(&awaited));
        assert_eq!(seen.missing(&awaited.nodes), ["n2, which is no member yet"]);
        seen.members.push(member("n2"));
        seen.transfers.settled = false;
        assert!(!seen.is_over(&awaited));
        assert!(seen.missing(&awaited.nodes).is_empty(), "it is on the ring");
        seen.transfers.settled = true;
        assert!(seen.is_over(&awaited) && seen.is_over(&awaiting(&["id-n2"])));
        seen.epoch = 4;
        assert!(!seen.is_over(&awaited), "what was told of moves is older than the members");
    }

    #[test]
    fn a_node_that_was_not_told_to_join_is_not_on_the_ring() {
        let mut seen = settled_at(3, &["n1", "n2"]);
        seen.transfers.members.push(standing("n2", "waiting"));
        assert!(seen.is_over(&awaiting(&["n1"])) && !seen.is_over(&awaiting(&["n2"])));
        let missing = seen.missing(&awaiting(&["n2"]).nodes);
        assert_eq!(missing, ["n2, which waits for: coterie cluster join n2"]);
    }

    #[test]
    fn the_last_words_say_who_is_on_the_ring() {
        let mut seen = settled_at(3, &["n2", "n1", "n3"]);
        seen.members[0].state = "down".to_owned();
        seen.transfers.members.push(standing("n3", "waiting"));
        let expected = "nothing moves: all 256 partitions are where they are to lie (epoch 3)\n\
                        2 members are on the ring: n1, n2 (down)";
        assert_eq!(seen.summary(), expected);
        seen.transfers.groups = 2;
        assert!(seen.summary().starts_with("256 of 256 partitions"), "{}", seen.summary());
    }
}
