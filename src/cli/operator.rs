//! `status --verbose`, `ring`, `cluster members` and `cluster finalize`: what one node reports, and
//! how people read it. `node drain` and `node resume`: whether it serves.

use serde_json::{Value, json};

use crate::cli::connection::Cluster;
use crate::cli::failure::{Exit, Failure, Result};
use crate::cli::groups::view::SYSTEM;
use crate::cli::output::{self, Output, columns, each, fields};
use crate::config::units::about_size;
use crate::node::context::status::Quorums;
use crate::proto::v1;

/// Shows the part of a status that nodes tell to users without the right to observe.
pub(crate) fn print_for_clients(status: &v1::StatusResponse, out: Output) -> Result<()> {
    output::note(format_args!("note: the rest of the status needs the right to observe"));
    out.print(|| status_for_clients(status), || members_for_clients(&status.members))
}

/// The members, with their parts in the system group as the node that answers knows them.
pub(crate) async fn members(cluster: &Cluster, out: Output) -> Result<()> {
    let status = cluster.status().await?;
    if status.members.is_empty() {
        let reason = status.serving.unwrap_or_default().reason;
        let message = format!("{} knows no members: {reason}", status.name);
        return Err(Failure::new(Exit::Unavailable, message));
    }
    let message = v1::GroupsRequest { group: Some(SYSTEM) };
    let system = cluster.ask(message).await?.groups.pop().unwrap_or_default();
    let member = |member: &v1::Member| {
        let mut value = json!(member);
        value["system_group"] = part(member, &system).into();
        value
    };
    let json = || json!({ "members": each(&status.members, member) });
    out.print(json, || cluster_members(&status.members, &system))
}

/// Has the cluster use the newest protocol version that all members speak.
pub(crate) async fn finalize(cluster: &Cluster, out: Output) -> Result<()> {
    let used = cluster.ask(v1::FinalizeUpgradeRequest {}).await?;
    out.print(|| json!(used), || format!("the cluster uses protocol {}", used.protocol_version))
}

/// Has other nodes serve a node's clients and lead its groups, or has it do so again; without a
/// name, the node that is asked first.
///
/// # Errors
/// Also when it could not hand over everything: it should not be stopped yet.
pub(crate) async fn drain(
    cluster: &Cluster,
    node: Option<String>,
    resume: bool,
    out: Output,
) -> Result<()> {
    let mut member = cluster.at(cluster.first());
    if let Some(node) = node {
        let members = cluster.status().await?.members;
        let found = members.iter().find(|member| is_named(member, &node));
        let unknown = || Failure::usage(format!("no member has the id or name {node:?}"));
        member = cluster.at(&found.ok_or_else(unknown)?.client_address);
    }
    let drained = member.ask(v1::DrainNodeRequest { resume }).await?;
    let address = member.first();
    let v1::Drained { leaders_left, requests_left } = drained;
    if leaders_left > 0 || requests_left > 0 {
        return Err(Failure::failed(format!(
            "{address} is drained, but leads {leaders_left} groups still that other nodes have \
             replicas of, and has {requests_left} requests under way; ask again"
        )));
    }
    match resume {
        true => out.print(|| json!({ "address": address }), || format!("{address} serves again")),
        false => out.print(|| json!(drained), || format!("{address} is drained")),
    }
}

pub(crate) fn is_named(member: &v1::Member, node: &str) -> bool {
    member.name == node || member.node_id == node
}

/// Shows the ring, or where a key lies.
pub(crate) async fn ring(
    cluster: &Cluster,
    key: Option<String>,
    keyspace: Option<String>,
    out: Output,
) -> Result<()> {
    let Some(key) = key else {
        let ring = cluster.ask(v1::RingRequest {}).await?;
        return out.print(|| json!(ring), || ring_page(&ring));
    };
    let keyspace = keyspace.unwrap_or_default();
    let owners = cluster.ask(v1::OwnersRequest { key, keyspace }).await?;
    out.print(|| json!(owners), || owners_page(&owners))
}

/// Characters of the bar of the member with the largest share.
const BAR_WIDTH: usize = 24;

/// The part of a status that nodes tell to users without the right to observe.
fn status_for_clients(status: &v1::StatusResponse) -> Value {
    let member = |it: &v1::Member| fields!(it => node_id name state client_address zone);
    let members = each(&status.members, member);
    fields!(status => cluster_id node_id name ring, "members": members)
}

/// The members, as far as that part tells of them.
fn members_for_clients(members: &[v1::Member]) -> String {
    columns!(by_name(members), it => "NAME" name, "ID" node_id, "STATE" state,
        "ZONE" (or_dash(&it.zone)), "CLIENTS" client_address)
}

/// A node's own view, which `coterie status --verbose` adds.
pub(crate) fn status_page(status: &v1::StatusResponse) -> String {
    let mut page = heading(status);
    let mut add = |title: &str, body: String| {
        if !body.is_empty() {
            page.push_str(&format!("\n{title}\n{}", indented(&body)));
        }
    };
    add("Members", members_table(&status.members));
    if !status.hot_keys.is_empty() {
        add("Hot keys", hot_keys(&status.hot_keys));
    }
    if status.concurrent_writes_discarded > 0 {
        let met = status.concurrent_writes_discarded;
        let told = "times a write met a version that its writer had not seen";
        add("Conflicts", format!("{met} {told}; one of the two was discarded"));
    }
    add("In the background", activities(&status.activities));
    add("Warnings", status.warnings.join("\n"));
    page
}

fn heading(status: &v1::StatusResponse) -> String {
    let cluster = if status.cluster_id.is_empty() { "none yet" } else { &status.cluster_id };
    let node = format!("{} ({}), version {}", status.name, status.node_id, status.program_version);
    let rows = [
        ("State", state(status)),
        ("Cluster", cluster.to_owned()),
        ("Node", node),
        ("Ring", ring_line(&status.ring.clone().unwrap_or_default())),
        ("Replicas", replication(status.replication.as_ref())),
        ("Raft", raft(status)),
    ];
    rows.iter().map(|(name, text)| format!("{name:<9} {text}\n")).collect()
}

fn ring_line(ring: &v1::RingSummary) -> String {
    let v1::RingSummary { epoch, partitions, vnodes, digest, unsettled } = ring;
    let moving = match unsettled {
        0 => String::new(),
        some => format!(" ({some} on their way)"),
    };
    format!(
        "epoch {epoch}, {partitions} partitions{moving}, {vnodes} virtual nodes, digest {digest}"
    )
}

/// Whether the node serves, and how many partitions can be read and written.
fn state(status: &v1::StatusResponse) -> String {
    let serving = status.serving.clone().unwrap_or_default();
    match quorums(status) {
        _ if !serving.ready => format!("not serving: {}", serving.reason),
        Some(quorums) => format!("serving; {quorums}"),
        None => String::from("serving"),
    }
}

fn quorums(status: &v1::StatusResponse) -> Option<Quorums> {
    let v1::Quorums { partitions, readable, writable, missing } = status.quorums.clone()?;
    Some(Quorums { partitions, readable, writable, missing })
}

/// The reason why clients are not served, if there is one.
pub(crate) fn complaint(status: &v1::StatusResponse) -> Option<String> {
    let serving = status.serving.clone().unwrap_or_default();
    if !serving.ready {
        return Some(format!("{} does not serve: {}", status.name, serving.reason));
    }
    quorums(status).filter(|quorums| !quorums.are_whole()).map(|lacking| lacking.to_string())
}

fn replication(replication: Option<&v1::ReplicationStatus>) -> String {
    let r = replication.copied().unwrap_or_default();
    let configured = (r.replication_factor, r.read_quorum, r.write_quorum);
    let in_effect = (r.replicas_in_effect, r.read_quorum_in_effect, r.write_quorum_in_effect);
    let show = |(n, r, w): (u32, u32, u32)| format!("N={n} R={r} W={w}");
    let now = show(in_effect);
    let wanted = show(configured);
    if now == wanted {
        return now;
    }
    format!("{now} in effect, {wanted} configured (fewer members than replicas)")
}

fn raft(status: &v1::StatusResponse) -> String {
    let raft = status.raft.clone().unwrap_or_default();
    let leader = status.members.iter().find(|member| member.node_id == raft.system_leader);
    let system = match leader.map_or(&raft.system_leader, |member| &member.name).as_str() {
        "" => "without a leader".to_owned(),
        name => format!("led by {name}"),
    };
    let text = format!("system group {system}; {} groups here, {} led here", raft.groups, raft.led);
    match raft.leaderless {
        0 => text,
        some => format!("{text}, {some} without a leader"),
    }
}

fn members_table(members: &[v1::Member]) -> String {
    columns!(by_name(members), member => "NAME" name, "ID" node_id, "STATE" state,
        "ZONE" (or_dash(&member.zone)), "CLIENTS" client_address, "PEERS" peer_address,
        ">PARTITIONS" partitions, ">REQ/S" load_per_second,
        ">HINTS" (about_size(member.hint_bytes)), "NOTES" (notes(member)))
}

fn hot_keys(keys: &[v1::HotKey]) -> String {
    // Quoted: a key may hold anything.
    columns!(keys, hot => "KEYSPACE" keyspace, "KEY" (format!("{:?}", hot.key)),
        ">REQ/S" requests_per_second, ">SHARE" (format!("{} %", hot.share_percent)))
}

/// The page of `coterie cluster members`.
fn cluster_members(members: &[v1::Member], system: &v1::Group) -> String {
    columns!(by_name(members), member => "NAME" name, "ID" node_id, "STATE" state,
        "SYSTEM GROUP" (part(member, system)), "ZONE" (or_dash(&member.zone)),
        "CLIENTS" client_address, "PEERS" peer_address, ">PARTITIONS" partitions,
        "NOTES" (notes(member)))
}

/// A member's part in the system group: `leader`, `voter`, `learner`, or `none` known.
fn part(member: &v1::Member, system: &v1::Group) -> &'static str {
    let own = system.replicas.iter().find(|replica| replica.node_id == member.node_id);
    match own {
        Some(_) if system.leader == member.node_id => "leader",
        Some(replica) if replica.voter => "voter",
        Some(_) => "learner",
        None => "none",
    }
}

fn by_name(members: &[v1::Member]) -> Vec<&v1::Member> {
    let mut members: Vec<&v1::Member> = members.iter().collect();
    members.sort_by_key(|member| (&member.name, &member.node_id));
    members
}

/// Remarks on a member: all that is out of the ordinary.
fn notes(member: &v1::Member) -> String {
    let up = member.state == "up";
    let notes = [
        (member.is_self, "this node"),
        (member.standing == "leaving", "leaving"),
        (member.standing == "drained", "drained"),
        (member.standing == "waiting", "waits to be told to join"),
        (up && !member.is_self && !member.connected, "no stream"),
        (up && member.slow, "slow"),
        (up && !member.complete, "refilling"),
        (up && !member.agrees, "sees other members"),
    ];
    let holding = notes.into_iter().filter_map(|(holds, note)| holds.then_some(note));
    holding.collect::<Vec<&str>>().join(", ")
}

fn activities(activities: &[v1::Activity]) -> String {
    let lines = columns!(activities, it => "" name, "" state, "" detail);
    lines.lines().skip(1).collect::<Vec<&str>>().join("\n")
}

/// The page of `coterie ring`.
fn ring_page(ring: &v1::RingResponse) -> String {
    let summary = v1::RingSummary { unsettled: 0, ..ring.summary.clone().unwrap_or_default() };
    let held: u32 = ring.members.iter().map(|member| member.partitions).sum();
    let most = ring.members.iter().map(|member| member.partitions).max().unwrap_or(0);
    let leads = |member: &v1::Member| {
        let led = |p: &&v1::Partition| p.leader == member.node_id;
        ring.partitions.iter().filter(led).count()
    };
    let share = |member: &v1::Member| {
        let percent = 100.0 * f64::from(member.partitions) / f64::from(held.max(1));
        format!("{percent:.1} %")
    };
    let members = columns!(by_name(&ring.members), member => "NAME" name, "ID" node_id,
        "STATE" state, "ZONE" (or_dash(&member.zone)), ">VNODES" vnodes, ">PARTITIONS" partitions,
        ">LEADS" (leads(member)), ">SHARE" (share(member)), "" (bar(member.partitions, most)));
    format!("{}\n\n{members}", ring_line(&summary))
}

/// The page of `coterie ring KEY`.
fn owners_page(owners: &v1::OwnersResponse) -> String {
    let v1::OwnersResponse { key, token, partition, owners } = owners;
    let mut place = 0_u32;
    let owners = columns!(owners, owner => ">#" ({ place += 1; place }), "ROLE" role, "NAME" name,
        "ID" node_id, "STATE" state, "CLIENTS" client_address);
    format!("key {key:?}: token {token:016x}, partition {partition}\n\n{owners}")
}

fn bar(part: u32, most: u32) -> String {
    "█".repeat((part as usize * BAR_WIDTH).div_ceil(most.max(1) as usize))
}

pub(crate) fn or_dash(text: &str) -> String {
    if text.is_empty() { String::from("-") } else { text.to_owned() }
}

fn indented(text: &str) -> String {
    text.lines().map(|line| format!("  {}\n", line.trim_end())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: &str, state: &str, partitions: u32) -> v1::Member {
        v1::Member {
            node_id: format!("{name}-id"),
            name: name.into(),
            state: state.into(),
            connected: true,
            complete: true,
            agrees: true,
            peer_address: "127.0.0.1:7401".into(),
            client_address: "127.0.0.1:7400".into(),
            partitions,
            vnodes: 128,
            ..v1::Member::default()
        }
    }

    #[test]
    fn status_shows_what_differs_from_the_configuration() {
        let replication = v1::ReplicationStatus {
            replication_factor: 3,
            read_quorum: 2,
            write_quorum: 2,
            replicas_in_effect: 1,
            read_quorum_in_effect: 1,
            write_quorum_in_effect: 1,
        };
        let page = status_page(&v1::StatusResponse {
            name: "a".into(),
            serving: Some(v1::Serving { ready: false, reason: "joining".into() }),
            members: vec![v1::Member { is_self: true, ..member("a", "up", 256) }],
            replication: Some(replication),
            raft: Some(v1::RaftSummary {
                groups: 3,
                led: 2,
                leaderless: 1,
                system_leader: "a-id".into(),
                ..v1::RaftSummary::default()
            }),
            activities: vec![v1::Activity {
                name: "hinted handoff".into(),
                state: "idle".into(),
                detail: "nothing kept".into(),
            }],
            hot_keys: vec![v1::HotKey {
                keyspace: "orders".into(),
                key: "k\n".into(),
                requests_per_second: 700,
                share_percent: 61,
            }],
            warnings: vec!["the disk is full".into()],
            ..v1::StatusResponse::default()
        });
        let expected = [
            "Cluster   none yet",
            "State     not serving: joining",
            "N=1 R=1 W=1 in effect, N=3 R=2 W=2 configured",
            "Raft      system group led by a; 3 groups here, 2 led here, 1 without a leader",
            "this node",
            "orders    \"k\\n\"    700   61 %",
            "hinted handoff  idle  nothing kept",
            "  the disk is full",
        ];
        for text in expected {
            assert!(page.contains(text), "{text:?} is not in\n{page}");
        }
    }

    #[test]
    fn json_has_null_for_what_is_unknown_and_leaves_out_what_build_rs_says() {
        let members = vec![member("a", "up", 1)];
        let raft = Some(v1::RaftSummary::default());
        let told = json!(v1::StatusResponse { members, raft, ..v1::StatusResponse::default() });
        let partition = json!(v1::Partition::default());
        let unknown = [&told["cluster_id"], &told["raft"]["system_leader"], &partition["leader"]];
        assert!(unknown.iter().all(|it| it.is_null()), "{unknown:?}");
        for left_out in ["hot_keys", "concurrent_writes_discarded"] {
            assert_eq!(told.get(left_out), None);
        }
        for left_out in ["read_latency_us", "write_latency_us", "slow"] {
            assert_eq!(told["members"][0].get(left_out), None);
        }
    }

    #[test]
    fn the_first_line_tells_how_many_partitions_are_served_and_who_is_missing() {
        let told = |readable, writable, missing: &[&str]| {
            let missing = missing.iter().map(|&name| name.to_owned()).collect();
            let quorums = v1::Quorums { partitions: 256, readable, writable, missing };
            let told = v1::StatusResponse {
                serving: Some(v1::Serving { ready: true, reason: String::new() }),
                quorums: Some(quorums),
                ..v1::StatusResponse::default()
            };
            let page = status_page(&told);
            (page.lines().next().unwrap_or_default().to_owned(), complaint(&told).is_some())
        };
        let whole = "State     serving; all 256 partitions can be read and written at QUORUM";
        assert_eq!(told(256, 256, &[]), (whole.to_owned(), false));
        assert_eq!(told(256, 256, &["n3"]), (format!("{whole}; missing: n3"), false));
        let lacking = "State     serving; at QUORUM 189 of 256 partitions can be read, and 190 \
                       written; missing: n4, n5";
        assert_eq!(told(189, 190, &["n4", "n5"]), (lacking.to_owned(), true));
    }

    #[test]
    fn members_have_their_part_in_the_system_group() {
        let replica = |name: &str, voter| v1::GroupReplica {
            node_id: format!("{name}-id"),
            voter,
            ..v1::GroupReplica::default()
        };
        let system = v1::Group {
            leader: "a-id".into(),
            replicas: vec![replica("a", true), replica("b", true), replica("c", false)],
            ..v1::Group::default()
        };
        let parts = ["a", "b", "c", "d"].map(|name| part(&member(name, "up", 1), &system));
        assert_eq!(parts, ["leader", "voter", "learner", "none"]);
        let page = cluster_members(&[member("a", "up", 3)], &system);
        assert!(page.contains("up     leader"), "{page}");
    }

    #[test]
    fn notes_tell_only_what_is_unusual() {
        assert_eq!(notes(&member("a", "up", 1)), "");
        let lone = v1::Member { connected: false, agrees: false, ..member("a", "up", 1) };
        assert_eq!(notes(&lone), "no stream, sees other members");
        let slow = v1::Member { slow: true, ..member("a", "up", 1) };
        assert_eq!(notes(&slow), "slow");
        let leaving = v1::Member { standing: "leaving".into(), ..member("a", "up", 199) };
        assert_eq!(notes(&leaving), "leaving");
        let drained = v1::Member { standing: "drained".into(), ..member("a", "up", 1) };
        assert_eq!(notes(&drained), "drained");
        assert_eq!(notes(&v1::Member { state: "down".into(), ..lone }), "");
    }

    #[test]
    fn the_ring_shows_shares_and_bars() {
        let members = vec![member("a", "up", 30), member("b", "down", 10)];
        let led = |leader: &str| v1::Partition { leader: leader.into(), ..Default::default() };
        let partitions = vec![led("a-id"), led(""), led("a-id")];
        let page = ring_page(&v1::RingResponse { members, partitions, summary: None });
        assert!(page.contains("     30      2  ") && page.contains("     10      0  "), "{page}");
        assert!(page.contains("75.0 %") && page.contains("25.0 %"), "{page}");
        assert!(page.contains(&bar(30, 30)), "{page}");
        assert_eq!(bar(30, 30).chars().count(), BAR_WIDTH);
        assert_eq!(bar(10, 30).chars().count(), BAR_WIDTH / 3);
        assert_eq!(bar(1, 1000).chars().count(), 1);
    }

    #[test]
    fn owners_are_numbered_in_preference_order() {
        let owner = |name: &str, role: &str| v1::Owner {
            name: name.into(),
            role: role.into(),
            state: "up".into(),
            ..v1::Owner::default()
        };
        let page = owners_page(&v1::OwnersResponse {
            key: "k".into(),
            token: 255,
            partition: 7,
            owners: vec![owner("a", "primary"), owner("b", "fallback")],
        });
        assert!(page.starts_with("key \"k\": token 00000000000000ff, partition 7\n"), "{page}");
        assert!(page.contains("1  primary   a") && page.contains("2  fallback  b"), "{page}");
    }
}
