//! Single links that are cut, while every node has a majority within reach.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie::protocol::group::command::Action;
use coterie::types::{GroupId, Key};

use crate::asking::{Asking, RequestOptions};
use crate::cluster::{Cluster, Shape};
use crate::dice::Dice;
use crate::directed::damaged::{lead, leader_at, strong_options};
use crate::disk::Survival;
use crate::run::{start_all, virtually, wait_until};
use crate::strong;
use crate::strong::watch::groups;
use crate::trace::Trace;

/// Segments that take whatever a value may grow to.
const SHAPE: Shape = Shape { machines: 3, wal_segment_bytes: 4 << 20, ..crate::directed::SHAPE };

/// Clients stop listening when their time is up, and an answer that comes then tells them nothing.
#[test]
fn whoever_asks_a_leader_that_stands_still_is_answered_in_time() {
    const TIME: Duration = Duration::from_millis(80);
    virtually(async {
        let dice = Dice::new(1);
        let cluster = Cluster::new(Arc::new(Trace::new(false)), SHAPE, &dice);
        start_all(&cluster).await;
        strong::create(&cluster, &mut dice.fork("keyspace")).await;
        let asked = 0;
        let leads = 1;
        let node = cluster.session(asked).expect("it runs").node;
        let key = Key::from("key");
        lead(&cluster, GroupId(node.owners(&key).partition.0), leads).await;
        cluster.set_paused(leads, true);
        let began = cluster.agenda.now();
        let options = RequestOptions { timeout: Some(TIME), ..strong_options() };
        let read = node.get(key, options).await;
        assert!(read.is_err(), "{read:?}");
        assert_eq!(cluster.agenda.now().since(began), TIME);
        cluster.end();
    });
}

/// A node has no connection with the leader of a group. The third one hands its requests on, and
/// none is done twice.
#[test]
fn a_node_that_cannot_reach_a_leader_is_served_by_way_of_another() {
    const WRITES: usize = 20;
    const BREAK_MAX: Duration = Duration::from_secs(10);
    virtually(async {
        let dice = Dice::new(1);
        let cluster = Cluster::new(Arc::new(Trace::new(false)), SHAPE, &dice);
        start_all(&cluster).await;
        strong::create(&cluster, &mut dice.fork("keyspace")).await;
        let cut = 0;
        let leads = 1;
        let third = 2;
        let node = cluster.session(cut).expect("it runs").node;
        let key = Key::from("key");
        let group = GroupId(node.owners(&key).partition.0);
        lead(&cluster, group, leads).await;
        for (from, to) in [(cut, leads), (leads, cut)] {
            cluster.network.set_blocked(from, to, true);
        }
        let leader = cluster.node_ids()[&leads];
        let is_reached = || {
            let members = node.status().members;
            members.iter().any(|member| member.node_id == leader && member.connected)
        };
        assert!(wait_until(&cluster, BREAK_MAX, || !is_reached()).await, "the link is cut");
        for count in 0..WRITES {
            let steps = vec![(key.clone(), Action::Append(Bytes::from_static(b"x")))];
            let written = node.transact(steps, strong_options()).await;
            assert!(written.is_ok(), "write {count}: {written:?}");
        }
        assert!(!is_reached());
        assert_eq!(leader_at(&cluster, group, third).await, Some(leader), "nobody else leads");
        for machine in [cut, third] {
            let reader = cluster.session(machine).expect("it runs").node;
            let read = reader.get(key.clone(), strong_options()).await.expect("it is read");
            assert_eq!(read.value, Some(Bytes::from(vec![b'x'; WRITES])));
        }
        cluster.end();
    });
}

/// A node without a replica of a group hears from others alone who leads it.
#[test]
fn a_node_learns_who_leads_once_the_leader_that_it_knew_is_gone() {
    const GONE_MAX: Duration = Duration::from_secs(60);
    virtually(async {
        let dice = Dice::new(1);
        let cluster = Cluster::new(Arc::new(Trace::new(false)), crate::directed::SHAPE, &dice);
        start_all(&cluster).await;
        strong::create(&cluster, &mut dice.fork("keyspace")).await;
        let key = Key::from("key");
        let partition = cluster.session(0).expect("it runs").node.owners(&key).partition;
        let group = GroupId(partition.0);
        let mut with = Vec::new();
        let mut without = Vec::new();
        for machine in 0..cluster.shape.machines {
            let hosted = groups(cluster.session(machine).expect("it runs")).await;
            let is_hosted = hosted.iter().any(|it| it.group == group);
            if is_hosted { &mut with } else { &mut without }.push(machine);
        }
        let ([leads, follows, ..], [asked, ..]) = (&with[..], &without[..]) else {
            panic!("{with:?} have replicas, and {without:?} have none");
        };
        lead(&cluster, group, *leads).await;
        let node = cluster.session(*asked).expect("it runs").node;
        let write = || node.put(key.clone(), Bytes::from_static(b"v"), strong_options());
        write().await.expect("all serve");
        let former = cluster.node_ids()[leads];
        assert_eq!(node.leader_of(&key), Some(former));

        cluster.crash(*leads, Survival::Everything);
        let is_down = || {
            let members = node.status().members;
            members.iter().any(|member| member.node_id == former && member.state != "up")
        };
        assert!(wait_until(&cluster, GONE_MAX, is_down).await, "it is gone");
        while leader_at(&cluster, group, *follows).await.is_none_or(|leader| leader == former) {
            cluster.agenda.sleep(Duration::from_millis(100)).await;
        }
        write().await.expect("two of three serve");
        assert!(node.leader_of(&key).is_some_and(|leader| leader != former));
        cluster.end();
    });
}
