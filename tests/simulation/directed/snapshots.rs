//! Raft snapshots sent by a leader that has an outdated copy of the cluster metadata (system
//! state).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::system::SystemCommand;
use coterie_core::system::keyspace::Mode;
use coterie_core::system::limits::LimitOptions;
use coterie_core::types::{GroupId, Key, LogIndex, MergeStrategy};
use coterie_node::config::GroupOptions;
use coterie_node::raft::report::GroupStatus;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;

use crate::cluster::{Cluster, ClusterSpec};
use crate::directed::corruption::{leader_seen_by, make_leader, strong_options};
use crate::directed::{retry, system_group_voter_machines};
use crate::disk::UnsyncedDataSurvival;
use crate::requests::{NodeClient, RequestOptions};
use crate::run::{run_in_virtual_time, start_initial_nodes};
use crate::strong;
use crate::strong::monitor::node_group_statuses;

/// A cluster with very short Raft logs. A replica needs a snapshot after missing only a few writes.
const SPEC: ClusterSpec = ClusterSpec {
    groups: GroupOptions {
        max_log_entries: 16,
        retained_log_entries: 4,
        ..crate::directed::SPEC.groups
    },
    ..crate::directed::SPEC
};

/// The name of a keyspace that the Raft leader under test does not know. The leader is cut off from
/// system group updates when the keyspace is created.
const NEW_KEYSPACE: &str = "unheard";

/// How many times to check whether a replica has caught up, one second apart.
const MAX_ATTEMPTS: usize = 60;

/// A Raft leader that has not learned of a new keyspace still stores that keyspace's rows, because
/// other nodes forward writes to the leader. A snapshot sent by this leader must include those
/// rows.
#[test]
fn snapshot_includes_keyspaces_unknown_to_the_sender() {
    run_in_virtual_time(async {
        let rng = SimRng::new(1);
        let cluster = Cluster::new(Arc::new(Trace::new(false)), SPEC, &rng);
        start_initial_nodes(&cluster).await;
        // Wait until all five nodes are system group voters. The test takes one down and cuts
        // another off from system group updates, so the other three are needed for a majority.
        while system_group_voter_machines(&cluster).await.len() < SPEC.machines {
            cluster.scheduler.sleep(Duration::from_secs(1)).await;
        }
        strong::create_strong_keyspace(&cluster, &mut rng.fork("keyspace")).await;
        let key = Key::from("key");
        let ids = cluster.node_ids();
        let system_leader = leader_seen_by(&cluster, GroupId::SYSTEM, 0).await;
        let informed = (0..SPEC.machines).find(|item| system_leader == Some(ids[item]));
        let informed = informed.expect("the system group has a leader");
        let mut others =
            cluster.primary_machines_of(&key).into_iter().filter(|item| *item != informed);
        let leader = others.next().expect("N is 3");
        let absent = others.next().expect("N is 3");
        let node = |machine: usize| cluster.session(machine).expect("node is running").node;
        let group = GroupId(node(informed).inspection().owners(&key).partition.0);
        // The leader balancer must not move this group's leadership during the test. The balancer
        // leaves a leader in place only if that leader was chosen by an explicit transfer. Transfer
        // the leadership away and back, so that a transfer happens even if `leader` already leads
        // the group.
        make_leader(&cluster, group, absent).await;
        make_leader(&cluster, group, leader).await;

        cluster.crash(absent, UnsyncedDataSurvival::Everything);
        cluster.network.set_system_group_blocked(leader, true);
        create_new_keyspace(&cluster, informed).await;
        let (_, missed_after) =
            group_status(&cluster, leader, group).await.expect("node is the leader").log;
        // Write to the new keyspace. Then keep writing until that entry has been compacted out of
        // the leader's log, so that the crashed replica can get it only from a snapshot.
        write_to_keyspace(&cluster, informed, NEW_KEYSPACE, &key, "kept").await;
        while group_status(&cluster, leader, group).await.expect("node is the leader").log.0
            <= missed_after.next()
        {
            write_to_keyspace(&cluster, informed, strong::KEYSPACE, &key, "other").await;
        }
        cluster.start_node(absent);
        wait_until_applied_past(&cluster, absent, group, missed_after).await;
        let state = node(leader).cluster().system_state().expect("node has the system state");
        assert!(
            state.keyspace_named(NEW_KEYSPACE).is_none(),
            "leader should not know the keyspace"
        );
        assert_eq!(leader_seen_by(&cluster, group, absent).await, Some(ids[&leader]));

        // Read from the replica that installed the snapshot.
        cluster.network.set_system_group_blocked(leader, false);
        make_leader(&cluster, group, absent).await;
        let reader = node(absent);
        let read =
            retry(&cluster, || reader.get(key.clone(), request_options_for_keyspace(NEW_KEYSPACE)))
                .await;
        assert_eq!(read.expect("node is the leader").value, Some(Bytes::from_static(b"kept")));
        cluster.shut_down();
    });
}

async fn create_new_keyspace(cluster: &Cluster, machine: usize) {
    let command = SystemCommand::CreateKeyspace {
        name: NEW_KEYSPACE.to_owned(),
        mode: Mode::Strong,
        merge: MergeStrategy::Lww,
        replication: None,
        limits: LimitOptions::default(),
    };
    let created =
        cluster.session(machine).expect("node is running").node.cluster().propose(command).await;
    assert!(created.is_ok(), "three of five voters should be enough: {created:?}");
}

fn request_options_for_keyspace(keyspace: &str) -> RequestOptions {
    RequestOptions { keyspace: Some(keyspace.into()), ..strong_options() }
}

async fn write_to_keyspace(
    cluster: &Cluster,
    machine: usize,
    keyspace: &str,
    key: &Key,
    value: &'static str,
) {
    let node = cluster.session(machine).expect("node is running").node;
    let put = || node.put(key.clone(), Bytes::from(value), request_options_for_keyspace(keyspace));
    let written = retry(cluster, put).await;
    assert!(written.is_ok(), "two of three replicas should be enough: {written:?}");
}

async fn group_status(cluster: &Cluster, machine: usize, group: GroupId) -> Option<GroupStatus> {
    let all = node_group_statuses(cluster.session(machine)?).await;
    all.into_iter().find(|item| item.group == group)
}

/// Waits until a machine's replica has applied an entry after `index`.
async fn wait_until_applied_past(
    cluster: &Cluster,
    machine: usize,
    group: GroupId,
    index: LogIndex,
) {
    for _ in 0..MAX_ATTEMPTS {
        if group_status(cluster, machine, group).await.is_some_and(|item| item.applied > index) {
            return;
        }
        cluster.scheduler.sleep(Duration::from_secs(1)).await;
    }
    panic!("replica did not catch up");
}
