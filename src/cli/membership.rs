//! Membership commands: `cluster plan`, `join`, `leave`, `replace`, `remove` and `transfers`.
//!
//! With `--wait` or `--watch`, a command polls until all partition transfers complete. It shows a
//! progress bar on a terminal, and finally lists the members on the ring.
//!
//! If a node has just started and is not a member yet, no transfers to it exist, so `--watch` would
//! return immediately. The operator can name such a node with `--for`, to wait until it is on the
//! ring.

use std::time::Duration;

use clap::Subcommand;
use coterie_client::ChangeRing;
use coterie_core::text::shell_operand;
use coterie_node::config::ParseError;
use coterie_node::config::units::human_size;
use coterie_proto::states::{MemberState, RingStatus, TransferPhase};
use coterie_proto::v1;
use serde_json::json;
use tokio::time::sleep;

use crate::cli::connection::ClusterEndpoints;
use crate::cli::failure::{Failure, Result};
use crate::cli::operator::has_name_or_id;
use crate::cli::output::{self, columns, print_result};

#[derive(Debug, Subcommand)]
pub(crate) enum MembershipCommand {
    /// Show which partitions a membership change would move and what data it would put at risk,
    /// without applying it.
    Plan {
        /// Add this member to the ring.
        #[arg(long, value_name = "NODE")]
        join: Vec<String>,
        /// Decommission this member.
        #[arg(long, value_name = "NODE")]
        leave: Vec<String>,
        /// Replace member OLD with NEW, which takes over the same partitions.
        #[arg(long, value_name = "OLD=NEW", value_parser = parse_replacement)]
        replace: Vec<v1::Replacement>,
        /// Remove this permanently failed member.
        #[arg(long, value_name = "NODE")]
        remove: Vec<String>,
    },
    /// Add members that were started with --join manual to the ring.
    Join {
        /// The node names or IDs.
        #[arg(required = true)]
        nodes: Vec<String>,
        /// Proceed even if the transfers depend on a region that is unreachable.
        #[arg(long)]
        force: bool,
        /// Wait until all partition transfers complete.
        #[arg(long)]
        wait: bool,
    },
    /// Decommission members: transfer their data to other nodes, then remove them. They must be up.
    Leave {
        /// The node names or IDs.
        #[arg(required = true)]
        nodes: Vec<String>,
        /// Proceed even if a keyspace is left with fewer nodes than replicas. Unlike --force, this
        /// skips no other check.
        #[arg(long)]
        allow_fewer_replicas: bool,
        /// Proceed even if a keyspace is left with fewer nodes than replicas, a member is down, or
        /// the transfers depend on a region that is unreachable.
        #[arg(long)]
        force: bool,
        /// Wait until the members have left.
        #[arg(long)]
        wait: bool,
    },
    /// Replace a member with a new one that was started with --join manual. The new member takes
    /// over the same partitions.
    Replace {
        /// The member to replace. If it is down, its data is copied from the other replicas.
        old: String,
        /// The new member.
        new: String,
        /// Proceed even if a keyspace is left with fewer nodes than replicas. Unlike --force, this
        /// skips no other check.
        #[arg(long)]
        allow_fewer_replicas: bool,
        /// Replace the member even if acknowledged writes may be lost, its region is left with
        /// fewer nodes than replicas, or the transfers depend on a region that is unreachable.
        #[arg(long)]
        force: bool,
        /// Wait until all partition transfers complete.
        #[arg(long)]
        wait: bool,
    },
    /// Remove a permanently failed member, and re-replicate its data from the other replicas.
    Remove {
        /// The node name or ID.
        node: String,
        /// Proceed even if a keyspace is left with fewer nodes than replicas. Unlike --force, this
        /// skips no other check.
        #[arg(long)]
        allow_fewer_replicas: bool,
        /// Remove the member even if it is up, acknowledged writes may be lost, a keyspace is
        /// left with fewer nodes than replicas, or the transfers depend on an unreachable region.
        #[arg(long)]
        force: bool,
        /// Wait until all partition transfers complete.
        #[arg(long)]
        wait: bool,
    },
    /// Show the partition transfers in progress and the members on the ring.
    Transfers {
        /// Wait until all transfers complete. Returns immediately if there are none.
        #[arg(long)]
        watch: bool,
        /// With --watch, also wait until this node is on the ring. Use this for a node that has
        /// just started and has no transfers yet.
        #[arg(long = "for", value_name = "NODE", requires = "watch", value_delimiter = ',')]
        awaited_nodes: Vec<String>,
        /// Let the transfers proceed without regions that are unreachable. Until those regions
        /// return and hand over their rows, reads may miss writes that they acknowledged.
        #[arg(long, conflicts_with = "awaited_nodes")]
        force: bool,
    },
}

/// Printed after a failed node is removed from a cluster that uses the built-in CA. A node that
/// leaves cleanly is routine, and gets no such note.
const ROTATE_CA_NOTE: &str = "note: if the node's machine may be compromised, run `coterie cluster \
    rotate-ca` after it has left, so that clients also stop trusting its certificate. Then check \
    `coterie cluster members`, `coterie user list` and `coterie token list` for anything that it \
    may have created";

/// Parses an `OLD=NEW` argument that names a node and its replacement.
fn parse_replacement(text: &str) -> Result<v1::Replacement, ParseError> {
    let pair = text.split_once('=').filter(|(old, new)| !old.is_empty() && !new.is_empty());
    let (old, new) = pair.ok_or(ParseError::Expected("OLD=NEW, such as n2=n5"))?;
    Ok(v1::Replacement { old: old.to_owned(), new: new.to_owned() })
}

/// Runs a subcommand that previews, applies or waits for a membership change.
pub(crate) async fn run(cluster: &ClusterEndpoints, command: MembershipCommand) -> Result<()> {
    let empty = v1::RingChange::default();
    let (change, wait) = match command {
        MembershipCommand::Plan { join, leave, replace, remove } => {
            let change = v1::RingChange { join, leave, replace, remove, ..empty };
            let planned = cluster.call(change).await?;
            return print_result(json!(planned), format_ring_change_plan(&planned));
        }
        MembershipCommand::Transfers { force: false, watch: false, .. } => {
            let snapshot = RingSnapshot::fetch(cluster).await?;
            return print_result(json!(snapshot.transfers), format_transfers(&snapshot));
        }
        MembershipCommand::Transfers { force: false, watch: true, awaited_nodes: nodes } => {
            return wait_for_transfers(cluster, WaitConditions { nodes, epoch: 0 }).await;
        }
        MembershipCommand::Transfers { force: true, watch, .. } => {
            (v1::RingChange { force: true, ..empty }, watch)
        }
        MembershipCommand::Join { nodes, force, wait } => {
            (v1::RingChange { join: nodes, force, ..empty }, wait)
        }
        MembershipCommand::Leave { nodes, allow_fewer_replicas, force, wait } => {
            (v1::RingChange { leave: nodes, allow_fewer_replicas, force, ..empty }, wait)
        }
        MembershipCommand::Replace { old, new, allow_fewer_replicas, force, wait } => {
            let members = cluster.fetch_status().await?.members;
            let is_down = |member: &v1::Member| {
                has_name_or_id(member, &old) && member.state() != MemberState::Up
            };
            // A node that is down cannot hand over its data and must not rejoin, so remove it in
            // the same change.
            let remove = if members.iter().any(is_down) { vec![old.clone()] } else { Vec::new() };
            let replace = vec![v1::Replacement { old, new }];
            (v1::RingChange { replace, remove, allow_fewer_replicas, force, ..empty }, wait)
        }
        MembershipCommand::Remove { node, allow_fewer_replicas, force, wait } => {
            (v1::RingChange { remove: vec![node], allow_fewer_replicas, force, ..empty }, wait)
        }
    };
    // Choose the nodes to poll for progress now, before the change is submitted. The change may
    // remove the node that this command is connected to.
    let poll_nodes = if wait { nodes_to_poll(cluster, &change).await? } else { cluster.clone() };
    let is_forced = change.force;
    let removes_node = !change.remove.is_empty();
    let committed = cluster.call(ChangeRing(change)).await?;
    let epoch = committed.epoch;
    if removes_node && cluster.uses_builtin_ca().await {
        output::print_diagnostic(ROTATE_CA_NOTE);
    }
    if wait {
        let result =
            wait_for_transfers(&poll_nodes, WaitConditions { epoch, nodes: Vec::new() }).await;
        return result.map_err(|failure| failure.after_committed_ring_change(epoch));
    }
    if is_forced {
        print_transfer_notes(cluster).await;
    }
    let hint = "monitor the transfers with `coterie cluster transfers --watch`";
    print_result(json!(committed), format!("change committed at epoch {epoch}; {hint}"))
}

/// Prints how unreachable regions affect the transfers, so that the operator learns what `--force`
/// has given up. The change is already committed, so a failure is ignored.
pub(crate) async fn print_transfer_notes(cluster: &ClusterEndpoints) {
    let Ok(transfers) = cluster.call(v1::TransfersRequest {}).await else { return };
    for note in transfers.notes {
        output::print_diagnostic(format!("note: {note}"));
    }
}

/// Returns the nodes to poll for the progress of `change`.
///
/// If `change` takes the node that this command is connected to out of the cluster, the members
/// that stay are tried first.
async fn nodes_to_poll(
    cluster: &ClusterEndpoints,
    change: &v1::RingChange,
) -> Result<ClusterEndpoints> {
    let members = cluster.fetch_status().await?.members;
    let leaving =
        change.leave.iter().chain(change.replace.iter().map(|replacement| &replacement.old));
    let is_leaving = |member: &v1::Member| leaving.clone().any(|node| has_name_or_id(member, node));
    let mut staying =
        members.iter().filter(|member| !is_leaving(member) && member.state() == MemberState::Up);
    // A proxy may choose another node for each connection, including one that is leaving.
    if cluster.is_proxied() && members.iter().any(is_leaving) {
        return Ok(staying.next().map_or_else(|| cluster.clone(), |it| cluster.with_member(it)));
    }
    if !members.iter().any(|member| member.is_self && is_leaving(member)) {
        return Ok(cluster.clone());
    }
    cluster.with_preferred_nodes(staying.map(|member| member.client_address.clone()).collect())
}

fn format_ring_change_plan(plan: &v1::RingPlan) -> String {
    let v1::RingPlan { epoch, partitions, copies, group_count: groups, .. } = plan;
    let size = human_size(plan.bytes_estimated);
    let mut text = format!(
        "At epoch {epoch}, this change reassigns {partitions} partitions ({copies} replica copies, \
         about {size} in total) and moves {groups} Raft groups.\n"
    );
    if !plan.shares.is_empty() {
        let shares = columns!(&plan.shares, share =>
            "NODE" (if share.name.is_empty() { &share.node_id } else { &share.name }),
            ">GAINS" gains, ">LOSES" loses);
        text += &format!("\n{shares}");
    }
    for risk in &plan.at_risk {
        text += &format!("\nAT RISK  {risk}");
    }
    for shortage in &plan.shortages {
        text += &format!("\nTOO FEW NODES  {shortage}");
    }
    text
}

fn format_transfers(snapshot: &RingSnapshot) -> String {
    let mut text = snapshot.format_summary();
    let transfers = &snapshot.transfers;
    if !transfers.moves.is_empty() {
        let names = |ids: &[String]| format_node_names(ids, &snapshot.members);
        let moves = columns!(&transfers.moves, transfer => ">PARTITION" partition, "PHASE" phase,
            "FROM" (names(&transfer.old_owners)), "TO" (names(&transfer.new_owners)),
            "WAITING FOR" (names(&transfer.waiting_for)));
        text += &format!("\n\n{moves}");
    }
    for v1::MemberRingState { name, ring_state, holds, .. } in &transfers.members {
        let holds = if holds.is_empty() { String::new() } else { format!(": {holds}") };
        text += &format!("\n{name} is {ring_state}{holds}");
    }
    text
}

/// Joins the names of the nodes with the given IDs. A node that is not a member keeps its ID.
fn format_node_names(ids: &[String], members: &[v1::Member]) -> String {
    let names = ids.iter().map(|id| {
        let member = members.iter().find(|it| it.node_id == *id && !it.name.is_empty());
        member.map_or(id.as_str(), |member| member.name.as_str())
    });
    names.collect::<Vec<_>>().join(" ")
}

/// How often to poll the transfer status.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Conditions to wait for, in addition to the completion of all transfers.
#[derive(Debug, Default)]
struct WaitConditions {
    /// The ring epoch (the version number of the ring) that the polled node must have reached
    /// before its transfer status is trusted.
    epoch: u64,
    /// Names or IDs of members that must be on the ring.
    nodes: Vec<String>,
}

/// One node's view of the members and of the transfers between them.
#[derive(Debug, Default)]
struct RingSnapshot {
    members: Vec<v1::Member>,
    /// The ring epoch at which `members` was read.
    epoch: u64,
    transfers: v1::TransfersResponse,
}

/// Waits until all partitions and Raft groups have moved, no member is leaving, and everything in
/// `conditions` is satisfied.
async fn wait_for_transfers(cluster: &ClusterEndpoints, conditions: WaitConditions) -> Result<()> {
    let bar = output::new_progress_bar("{wide_bar} {elapsed} {msg}");
    let mut reported = Vec::new();
    let mut notes = Vec::new();
    let deadline = sleep(cluster.timeout.unwrap_or(Duration::MAX));
    tokio::pin!(deadline);
    let snapshot = loop {
        let snapshot = RingSnapshot::fetch(cluster).await?;
        if snapshot.are_transfers_complete(&conditions) {
            // The last leaving member may have been removed after the member list was read.
            break RingSnapshot { members: cluster.fetch_status().await?.members, ..snapshot };
        }
        let transfers = &snapshot.transfers;
        let missing = snapshot.describe_nodes_not_on_ring(&conditions.nodes);
        bar.set_length(u64::from(transfers.partitions));
        bar.set_position(u64::from(settled_partition_count(transfers)));
        bar.set_message(format!("{} moving", transfers.moves.len()));
        // Report which of the `--for` nodes are not on the ring yet, but only when that list has
        // changed since the last poll.
        if !missing.is_empty() && missing != reported {
            bar.suspend(|| {
                output::print_diagnostic(format!("note: waiting for {}", missing.join("; ")))
            });
            reported = missing;
        }
        if transfers.notes != notes {
            notes.clone_from(&transfers.notes);
            let print = |note| output::print_diagnostic(format!("note: {note}"));
            bar.suspend(|| notes.iter().for_each(print));
        }
        tokio::select! { biased;
            () = &mut deadline => {
                bar.finish_and_clear();
                return Err(snapshot.to_timeout_failure(&conditions));
            }
            () = sleep(POLL_INTERVAL) => {}
        }
    };
    bar.finish_and_clear();
    print_result(json!(snapshot.transfers), snapshot.format_summary())
}

impl RingSnapshot {
    /// Fetches the members and then the transfers, so that the transfers are at least as recent as
    /// the member list.
    async fn fetch(cluster: &ClusterEndpoints) -> Result<RingSnapshot> {
        let v1::NodeReport { members, ring, .. } = cluster.fetch_status().await?;
        let epoch = ring.map_or(0, |ring| ring.epoch);
        let transfers = cluster.call(v1::TransfersRequest {}).await?;
        Ok(RingSnapshot { members, epoch, transfers })
    }

    /// Returns whether the wait is over: no transfers remain, no member is leaving, and everything
    /// in `conditions` is satisfied.
    fn are_transfers_complete(&self, conditions: &WaitConditions) -> bool {
        let transfers = &self.transfers;
        let leaving =
            transfers.members.iter().any(|member| member.ring_state() == RingStatus::Leaving);
        // Transfers reported at an older ring epoch may predate the membership change. An empty
        // list would then wrongly suggest that the change is complete.
        let is_current = transfers.epoch >= conditions.epoch.max(self.epoch);
        let is_settled = transfers.settled && transfers.group_count == 0 && !leaving;
        is_current && is_settled && self.describe_nodes_not_on_ring(&conditions.nodes).is_empty()
    }

    /// Returns the error to report when `--timeout` expires. It names the nodes or transfers that
    /// the command was still waiting for.
    fn to_timeout_failure(&self, conditions: &WaitConditions) -> Failure {
        let pending = match self.describe_nodes_not_on_ring(&conditions.nodes).as_slice() {
            [] => format_transfer_progress(&self.transfers),
            missing => format!("still waiting for {}", missing.join("; ")),
        };
        Failure::from_message(format!("--timeout expired before the ring was ready: {pending}"))
    }

    /// Describes each of `nodes` that is not on the ring, with the reason.
    fn describe_nodes_not_on_ring(&self, nodes: &[String]) -> Vec<String> {
        let describe_missing = |node: &String| {
            let mut named =
                self.members.iter().filter(|member| has_name_or_id(member, node)).peekable();
            let is_member = named.peek().is_some();
            let reason = match named.find_map(|member| self.ring_state(member)) {
                None if is_member => return None,
                None => "is not a member yet".to_owned(),
                Some(RingStatus::Waiting) => {
                    format!("must be added with `coterie cluster join {}`", shell_operand(node))
                }
                Some(ring_state) => format!("is {ring_state}"),
            };
            Some(format!("{node}, which {reason}"))
        };
        nodes.iter().filter_map(describe_missing).collect()
    }

    /// Returns the member's ring state, such as `waiting` or `leaving`, or `None` if it is an
    /// active member of the ring.
    fn ring_state(&self, member: &v1::Member) -> Option<RingStatus> {
        let entry = self.transfers.members.iter().find(|it| it.node_id == member.node_id);
        entry.map(v1::MemberRingState::ring_state)
    }

    /// Formats two lines: the transfer progress and the members on the ring.
    fn format_summary(&self) -> String {
        let on_ring = self.members.iter().filter(|member| self.ring_state(member).is_none());
        let mut names: Vec<String> = on_ring.map(format_member_label).collect();
        names.sort_unstable();
        let are = if names.len() == 1 { "member is" } else { "members are" };
        let moves = format_transfer_progress(&self.transfers);
        let notes: String = self.transfers.notes.iter().map(|it| format!("\nnote: {it}")).collect();
        format!("{moves}\n{} {are} on the ring: {}{notes}", names.len(), names.join(", "))
    }
}

fn format_member_label(member: &v1::Member) -> String {
    let name = if member.name.is_empty() { &member.node_id } else { &member.name };
    match member.state() {
        MemberState::Up => name.clone(),
        _ => format!("{name} ({})", member.state),
    }
}

/// Returns the number of partitions that are neither being transferred nor waiting for a transfer.
fn settled_partition_count(transfers: &v1::TransfersResponse) -> u32 {
    transfers.partitions.saturating_sub(transfers.pending + transfers.moves.len() as u32)
}

fn format_transfer_progress(transfers: &v1::TransfersResponse) -> String {
    let v1::TransfersResponse { epoch, partitions, pending, moves, group_count: groups, .. } =
        transfers;
    if transfers.settled && *groups == 0 {
        return format!(
            "no transfers in progress: all {partitions} partitions are in place (epoch {epoch})"
        );
    }
    let copying =
        moves.iter().filter(|transfer| transfer.phase() == TransferPhase::Copying).count();
    let settled = settled_partition_count(transfers);
    let served = moves.len() - copying;
    format!(
        "{settled} of {partitions} partitions are in place (epoch {epoch}): {pending} pending, \
         {copying} copying, {served} served by their new owners; {groups} Raft groups left to \
         move"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replacement_argument_requires_old_and_new_node() {
        let expected = v1::Replacement { old: "a".to_owned(), new: "b".to_owned() };
        assert_eq!(parse_replacement("a=b").ok(), Some(expected));
        for invalid in ["a", "=b", "a=", ""] {
            assert!(parse_replacement(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn membership_output_shows_transfers_and_risks() {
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
        let text = format_ring_change_plan(&plan);
        for part in ["epoch 7", "9 partitions", "4.0 KiB", "n4", "AT RISK  keyspace default"] {
            assert!(text.contains(part), "{text}");
        }
        let moving = v1::PartitionMove { phase: "copying".to_owned(), ..Default::default() };
        let leaving = v1::MemberRingState {
            name: "n2".to_owned(),
            ring_state: "leaving".to_owned(),
            holds: "3 groups".to_owned(),
            ..Default::default()
        };
        let transfers = v1::TransfersResponse {
            partitions: 256,
            pending: 10,
            moves: vec![moving],
            members: vec![leaving],
            ..Default::default()
        };
        let text = format_transfers(&RingSnapshot { transfers, ..RingSnapshot::default() });
        for part in ["245 of 256", "copying", "n2 is leaving: 3 groups"] {
            assert!(text.contains(part), "{text}");
        }
    }

    #[test]
    fn transfers_name_the_nodes_that_are_members() {
        let ids = ["id-n1", "id-removed"].map(String::from);
        assert_eq!(format_node_names(&ids, &[sample_member("n1")]), "n1 id-removed");
    }

    fn sample_member(name: &str) -> v1::Member {
        let node_id = format!("id-{name}");
        let name = name.to_owned();
        v1::Member { name, node_id, state: "up".to_owned(), ..Default::default() }
    }

    fn sample_member_ring_state(name: &str, state: &str) -> v1::MemberRingState {
        let node_id = format!("id-{name}");
        let name = name.to_owned();
        v1::MemberRingState { name, node_id, ring_state: state.to_owned(), ..Default::default() }
    }

    /// Returns a snapshot of a ring with the given members and no transfers in progress.
    fn settled_snapshot_at_epoch(epoch: u64, members: &[&str]) -> RingSnapshot {
        let transfers =
            v1::TransfersResponse { epoch, settled: true, partitions: 256, ..Default::default() };
        RingSnapshot {
            members: members.iter().map(|name| sample_member(name)).collect(),
            epoch,
            transfers,
        }
    }

    fn wait_conditions_for_nodes(nodes: &[&str]) -> WaitConditions {
        let nodes = nodes.iter().map(|&node| node.to_owned()).collect();
        WaitConditions { epoch: 0, nodes }
    }

    #[test]
    fn wait_ends_only_after_new_node_joins_and_transfers_finish() {
        let conditions = wait_conditions_for_nodes(&["n2"]);
        let mut snapshot = settled_snapshot_at_epoch(3, &["n1"]);
        assert!(
            snapshot.are_transfers_complete(&wait_conditions_for_nodes(&[])),
            "no transfers in progress"
        );
        assert!(!snapshot.are_transfers_complete(&conditions));
        assert_eq!(
            snapshot.describe_nodes_not_on_ring(&conditions.nodes),
            ["n2, which is not a member yet"]
        );
        snapshot.members.push(sample_member("n2"));
        snapshot.transfers.settled = false;
        assert!(!snapshot.are_transfers_complete(&conditions));
        assert!(
            snapshot.describe_nodes_not_on_ring(&conditions.nodes).is_empty(),
            "n2 is on the ring"
        );
        snapshot.transfers.settled = true;
        assert!(
            snapshot.are_transfers_complete(&conditions)
                && snapshot.are_transfers_complete(&wait_conditions_for_nodes(&["id-n2"]))
        );
        snapshot.epoch = 4;
        assert!(
            !snapshot.are_transfers_complete(&conditions),
            "the transfer status is older than the member list"
        );
    }

    #[test]
    fn node_awaiting_manual_join_is_not_on_ring() {
        let mut snapshot = settled_snapshot_at_epoch(3, &["n1", "n2"]);
        snapshot.transfers.members.push(sample_member_ring_state("n2", "waiting"));
        assert!(
            snapshot.are_transfers_complete(&wait_conditions_for_nodes(&["n1"]))
                && !snapshot.are_transfers_complete(&wait_conditions_for_nodes(&["n2"]))
        );
        let missing =
            snapshot.describe_nodes_not_on_ring(&wait_conditions_for_nodes(&["n2"]).nodes);
        assert_eq!(missing, ["n2, which must be added with `coterie cluster join n2`"]);
    }

    #[test]
    fn summary_lists_ring_members() {
        let mut snapshot = settled_snapshot_at_epoch(3, &["n2", "n1", "n3"]);
        snapshot.members[0].state = "down".to_owned();
        snapshot.transfers.members.push(sample_member_ring_state("n3", "waiting"));
        let expected = "no transfers in progress: all 256 partitions are in place (epoch 3)\n\
                        2 members are on the ring: n1, n2 (down)";
        assert_eq!(snapshot.format_summary(), expected);
        snapshot.transfers.group_count = 2;
        assert!(
            snapshot.format_summary().starts_with("256 of 256 partitions"),
            "{}",
            snapshot.format_summary()
        );
    }
}
