//! The Raft messages that reads, watches and metadata changes cause for a follower.

use std::collections::BTreeMap;
use std::time::Duration;

use coterie_core::cluster::system::SystemCommand;
use coterie_core::message::{GroupMessage, Message};
use coterie_core::raft::message::Body;
use coterie_core::shard::watch::KeySelection;
use coterie_core::types::{GroupId, Key};
use coterie_node::service::watch::{WatchRequest, WatchUpdate};

use crate::cluster::SimCluster;
use crate::directed::failover::{append, count_appends, find_leader, options, start_cluster};
use crate::requests::NodeClient;
use crate::run::run_in_virtual_time;
use crate::strong::keyspaces::group_of;

async fn find_follower(cluster: &SimCluster, group: GroupId) -> usize {
    let leader = find_leader(cluster, group, &cluster.running_machines()).await;
    (leader.expect("the group has a leader") + 1) % cluster.spec.machines
}

/// Ends the capture, and returns the recipient and the body of each Raft message of `group`.
fn captured_messages(cluster: &SimCluster, group: GroupId) -> Vec<(usize, Body)> {
    let captured = cluster.network.finish_capture().into_iter();
    let raft_messages = captured.filter_map(|captured| match captured.message {
        Message::Group(GroupMessage { group: id, message }) if id == group => {
            Some((captured.to, message.body))
        }
        _ => None,
    });
    raft_messages.collect()
}

#[test]
fn read_through_a_follower_needs_no_heartbeats() {
    run_in_virtual_time(async {
        let cluster = &start_cluster(1, 3, 1).await;
        let key = &Key::from("key");
        let group = group_of(cluster, key);
        let follower = find_follower(cluster, group).await;
        // The group is quiet, so it has no periodic heartbeats.
        cluster.network.start_capture();
        assert_eq!(count_appends(cluster, follower, key).await, 0);
        assert_eq!(captured_messages(cluster, group), []);
        cluster.shut_down();
    });
}

#[test]
fn only_a_watched_follower_gets_commit_notices() {
    const WRITES: usize = 20;
    run_in_virtual_time(async {
        let cluster = &start_cluster(1, 3, 1).await;
        let key = &Key::from("key");
        let group = group_of(cluster, key);
        let follower = find_follower(cluster, group).await;
        let node = cluster.session(follower).expect("node is running").node;
        let request = WatchRequest::new(KeySelection::Key(key.clone()));
        let mut watch = node.watches.watch(request, options().into()).await.expect("no faults");
        cluster.scheduler.sleep(Duration::from_millis(100)).await;
        cluster.network.start_capture();
        for _ in 0..WRITES {
            node.transact(vec![append(key)], options()).await.expect("there are no faults");
            loop {
                let message = watch.next().await.expect("the watch is open");
                if matches!(message.update, WatchUpdate::Changes(changes) if !changes.is_empty()) {
                    break;
                }
            }
        }
        let mut notices = captured_messages(cluster, group);
        notices.retain(|(_, body)| matches!(body, Body::Append(it) if it.entries.is_empty()));
        assert!(notices.iter().all(|(to, _)| *to == follower), "{notices:?}");
        // A periodic heartbeat can take the place of a notice.
        assert!((WRITES - 2..=WRITES + 2).contains(&notices.len()), "{notices:?}");
        cluster.shut_down();
    });
}

#[test]
fn every_follower_of_the_system_group_gets_commit_notices() {
    const CHANGES: usize = 10;
    run_in_virtual_time(async {
        let cluster = &start_cluster(1, 3, 1).await;
        let follower = find_follower(cluster, GroupId::SYSTEM).await;
        let node = cluster.session(follower).expect("node is running").node;
        cluster.network.start_capture();
        for _ in 0..CHANGES {
            let no_op = SystemCommand::ReportConverged { groups: BTreeMap::new() };
            node.cluster.propose(no_op).await.expect("there are no faults");
            cluster.scheduler.sleep(Duration::from_millis(100)).await;
        }
        let mut notices = captured_messages(cluster, GroupId::SYSTEM);
        notices.retain(|(_, body)| matches!(body, Body::Append(it) if it.entries.is_empty()));
        for machine in [follower, (follower + 1) % cluster.spec.machines] {
            let received = notices.iter().filter(|(to, _)| *to == machine).count();
            // A periodic heartbeat can take the place of a notice.
            assert!(received >= CHANGES / 2, "{notices:?}");
        }
        cluster.shut_down();
    });
}
