//! Failures of single links, in which every node can still reach a majority.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::shard::command::Action;
use coterie_core::types::Key;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;

use crate::cluster::{ClusterSpec, SimCluster};
use crate::directed::corruption::{leader_seen_by, make_leader, strong_options};
use crate::disk::UnsyncedDataSurvival;
use crate::requests::{NodeClient, RequestOptions};
use crate::run::{run_in_virtual_time, start_initial_nodes, wait_until};
use crate::strong;
use crate::strong::monitor::node_group_statuses;

/// A three-node cluster whose WAL segments are large enough for the values that these tests build
/// up by appending.
const SPEC: ClusterSpec =
    ClusterSpec { machines: 3, wal_segment_bytes: 4 << 20, ..crate::directed::SPEC };

/// A read is sent to a Raft leader that is paused. The coordinator must return an error exactly at
/// the request's deadline, because that is when the client stops waiting.
#[test]
fn request_to_paused_leader_fails_at_its_deadline() {
    const TIMEOUT: Duration = Duration::from_millis(80);
    run_in_virtual_time(async {
        let rng = SimRng::new(1);
        let cluster = SimCluster::new(Arc::new(Trace::new(false)), SPEC, &rng);
        start_initial_nodes(&cluster).await;
        strong::create_strong_keyspace(&cluster, &mut rng.fork("keyspace")).await;
        let coordinator = 0;
        let leader_machine = 1;
        let node = cluster.session(coordinator).expect("node is running").node;
        let key = Key::from("key");
        make_leader(&cluster, strong::group_of(&cluster, &key), leader_machine).await;
        cluster.set_paused(leader_machine, true);
        let started = cluster.scheduler.now();
        let options = RequestOptions { timeout: Some(TIMEOUT), ..strong_options() };
        let read = node.get(key, options).await;
        assert!(read.is_err(), "{read:?}");
        assert_eq!(cluster.scheduler.now().since(started), TIMEOUT);
        cluster.shut_down();
    });
}

/// The link between a coordinator and a group's Raft leader is broken. The coordinator's append
/// operations must still succeed, by being forwarded through the third node, and none may be
/// applied twice.
#[test]
fn requests_are_forwarded_around_a_broken_link() {
    const WRITES: usize = 20;
    const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(10);
    run_in_virtual_time(async {
        let rng = SimRng::new(1);
        let cluster = SimCluster::new(Arc::new(Trace::new(false)), SPEC, &rng);
        start_initial_nodes(&cluster).await;
        strong::create_strong_keyspace(&cluster, &mut rng.fork("keyspace")).await;
        let isolated = 0;
        let leader_machine = 1;
        let third = 2;
        let node = cluster.session(isolated).expect("node is running").node;
        let key = Key::from("key");
        let group = strong::group_of(&cluster, &key);
        make_leader(&cluster, group, leader_machine).await;
        for (from, to) in [(isolated, leader_machine), (leader_machine, isolated)] {
            cluster.network.set_link_blocked(from, to, true);
        }
        let leader = cluster.node_ids()[&leader_machine];
        let is_connected = || {
            let members = node.reports.status().members;
            members.iter().any(|member| member.node_id == leader.to_string() && member.connected)
        };
        assert!(
            wait_until(&cluster, DISCONNECT_TIMEOUT, || !is_connected()).await,
            "connection to the leader did not close"
        );
        for count in 0..WRITES {
            let operations = vec![(key.clone(), Action::Append(Bytes::from_static(b"x")))];
            let written = node.transact(operations, strong_options()).await;
            assert!(written.is_ok(), "write {count}: {written:?}");
        }
        assert!(!is_connected());
        assert_eq!(
            leader_seen_by(&cluster, group, third).await,
            Some(leader),
            "leader should not change"
        );
        for machine in [isolated, third] {
            let reader = cluster.session(machine).expect("node is running").node;
            let read =
                reader.get(key.clone(), strong_options()).await.expect("read should succeed");
            assert_eq!(read.value, Some(Bytes::from(vec![b'x'; WRITES])));
        }
        cluster.shut_down();
    });
}

/// After a group's leader crashes, a coordinator that has no replica of the group must find the new
/// leader. Such a coordinator takes no part in the election, so it has to learn the result from
/// other nodes.
#[test]
fn non_replica_learns_new_leader_after_failover() {
    const DETECTION_TIMEOUT: Duration = Duration::from_secs(60);
    run_in_virtual_time(async {
        let rng = SimRng::new(1);
        let cluster = SimCluster::new(Arc::new(Trace::new(false)), crate::directed::SPEC, &rng);
        start_initial_nodes(&cluster).await;
        strong::create_strong_keyspace(&cluster, &mut rng.fork("keyspace")).await;
        let key = Key::from("key");
        let group = strong::group_of(&cluster, &key);
        let mut replica_machines = Vec::new();
        let mut other_machines = Vec::new();
        for machine in 0..cluster.spec.machines {
            let hosted =
                node_group_statuses(cluster.session(machine).expect("node is running")).await;
            let is_hosted = hosted.iter().any(|status| status.group == group);
            if is_hosted { &mut replica_machines } else { &mut other_machines }.push(machine);
        }
        let ([leader_machine, follower, ..], [coordinator, ..]) =
            (&replica_machines[..], &other_machines[..])
        else {
            panic!(
                "unexpected placement: replicas on {replica_machines:?}, none on {other_machines:?}"
            );
        };
        make_leader(&cluster, group, *leader_machine).await;
        let node = cluster.session(*coordinator).expect("node is running").node;
        let write = || node.put(key.clone(), Bytes::from_static(b"v"), strong_options());
        write().await.expect("write should succeed");
        let previous = cluster.node_ids()[leader_machine];
        assert_eq!(node.cluster.leader_for_key(strong::KEYSPACE, &key), Some(previous));

        cluster.crash(*leader_machine, UnsyncedDataSurvival::Everything);
        let is_down = || {
            let members = node.reports.status().members;
            members
                .iter()
                .any(|member| member.node_id == previous.to_string() && member.state != "up")
        };
        assert!(
            wait_until(&cluster, DETECTION_TIMEOUT, is_down).await,
            "leader was not detected as down"
        );
        while leader_seen_by(&cluster, group, *follower)
            .await
            .is_none_or(|leader| leader == previous)
        {
            cluster.scheduler.sleep(Duration::from_millis(100)).await;
        }
        write().await.expect("two of three replicas are serving");
        let leader = node.cluster.leader_for_key(strong::KEYSPACE, &key);
        assert!(leader.is_some_and(|leader| leader != previous));
        cluster.shut_down();
    });
}
