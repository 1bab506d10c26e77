//! Snapshots from a leader that is behind in what the system group has decided.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie::config::GroupOptions;
use coterie::node::raft::report::GroupStatus;
use coterie::protocol::system::SystemCommand;
use coterie::protocol::system::keyspace::Mode;
use coterie::protocol::system::settings::LimitsAsked;
use coterie::types::{GroupId, Key, LogIndex, Merge};

use crate::asking::{Asking, RequestOptions};
use crate::cluster::{Cluster, Shape};
use crate::dice::Dice;
use crate::directed::damaged::{lead, leader_at, strong_options};
use crate::directed::{insist, system_voters};
use crate::disk::Survival;
use crate::run::{start_all, virtually};
use crate::strong;
use crate::strong::watch::groups;
use crate::trace::Trace;

/// Logs are so short that a replica which misses a few writes needs a snapshot.
const SHAPE: Shape = Shape {
    groups: GroupOptions {
        log_entries_max: 16,
        log_entries_kept: 4,
        ..crate::directed::SHAPE.groups
    },
    ..crate::directed::SHAPE
};

/// The keyspace that the leader does not hear of.
const UNHEARD: &str = "unheard";

/// How often it is looked whether a replica has caught up, once a second.
const TRIES_MAX: usize = 60;

/// Other nodes know the keyspace, and send its writes to the leader.
#[test]
fn a_snapshot_has_the_rows_of_a_keyspace_that_its_sender_has_not_heard_of() {
    virtually(async {
        let dice = Dice::new(1);
        let cluster = Cluster::new(Arc::new(Trace::new(false)), SHAPE, &dice);
        start_all(&cluster).await;
        // One will be down, and one hears nothing: the others must be able to decide.
        while system_voters(&cluster).await.len() < SHAPE.machines {
            cluster.agenda.sleep(Duration::from_secs(1)).await;
        }
        strong::create(&cluster, &mut dice.fork("keyspace")).await;
        let key = Key::from("key");
        let ids = cluster.node_ids();
        let decides = leader_at(&cluster, GroupId::SYSTEM, 0).await;
        let knows = (0..SHAPE.machines).find(|it| decides == Some(ids[it]));
        let knows = knows.expect("the system group has a leader");
        let mut others = cluster.primaries(&key).into_iter().filter(|it| *it != knows);
        let leader = others.next().expect("N is 3");
        let absent = others.next().expect("N is 3");
        let node = |machine: usize| cluster.session(machine).expect("it runs").node;
        let group = GroupId(node(knows).owners(&key).partition.0);
        // A group stays only with a leader that it was handed to.
        lead(&cluster, group, absent).await;
        lead(&cluster, group, leader).await;

        cluster.crash(absent, Survival::Everything);
        cluster.network.set_uninformed(leader, true);
        create_unheard(&cluster, knows).await;
        let (_, missed_after) = status(&cluster, leader, group).await.expect("it leads").log;
        write(&cluster, knows, (UNHEARD, &key), "kept").await;
        while status(&cluster, leader, group).await.expect("it leads").log.0 <= missed_after.next()
        {
            write(&cluster, knows, (strong::KEYSPACE, &key), "other").await;
        }
        cluster.start(absent);
        await_applied(&cluster, absent, group, missed_after).await;
        let heard = node(leader).system().expect("it is a member");
        assert!(heard.keyspace_named(UNHEARD).is_none(), "the leader has heard of the keyspace");
        assert_eq!(leader_at(&cluster, group, absent).await, Some(ids[&leader]));

        cluster.network.set_uninformed(leader, false);
        lead(&cluster, group, absent).await;
        let reader = node(absent);
        let read = insist(&cluster, || reader.get(key.clone(), options(UNHEARD))).await;
        assert_eq!(read.expect("it leads").value, Some(Bytes::from_static(b"kept")));
        cluster.end();
    });
}

async fn create_unheard(cluster: &Cluster, machine: usize) {
    let command = SystemCommand::CreateKeyspace {
        name: UNHEARD.to_owned(),
        mode: Mode::Strong,
        merge: Merge::Lww,
        replication: None,
        limits: LimitsAsked::default(),
    };
    let created = cluster.session(machine).expect("it runs").node.decide(command).await;
    assert!(created.is_ok(), "three of five can decide: {created:?}");
}

fn options(keyspace: &str) -> RequestOptions {
    RequestOptions { keyspace: Some(keyspace.into()), ..strong_options() }
}

async fn write(
    cluster: &Cluster,
    machine: usize,
    (keyspace, key): (&str, &Key),
    value: &'static str,
) {
    let node = cluster.session(machine).expect("it runs").node;
    let put = || node.put(key.clone(), Bytes::from(value), options(keyspace));
    let written = insist(cluster, put).await;
    assert!(written.is_ok(), "two of three serve: {written:?}");
}

async fn status(cluster: &Cluster, machine: usize, group: GroupId) -> Option<GroupStatus> {
    let all = groups(cluster.session(machine)?).await;
    all.into_iter().find(|it| it.group == group)
}

/// Waits until a machine's replica has applied more than this.
async fn await_applied(cluster: &Cluster, machine: usize, group: GroupId, index: LogIndex) {
    for _ in 0..TRIES_MAX {
        if status(cluster, machine, group).await.is_some_and(|it| it.applied > index) {
            return;
        }
        cluster.agenda.sleep(Duration::from_secs(1)).await;
    }
    panic!("it does not catch up");
}
