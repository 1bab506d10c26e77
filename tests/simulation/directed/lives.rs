//! Values of a strong keyspace that end.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie::protocol::group::command::{Action, Expect};
use coterie::protocol::kv::Operation;
use coterie::types::{Expiry, GroupId, Key, KeyspaceId, Revision, Row};

use crate::asking::{Asking, RequestError, RequestOptions};
use crate::cluster::{Cluster, Shape};
use crate::converging::peek_group;
use crate::dice::Dice;
use crate::directed::damaged::strong_options;
use crate::disk::Survival;
use crate::run::{start_all, virtually, wait_until};
use crate::strong;
use crate::trace::Trace;

const SHAPE: Shape = Shape { machines: 3, ..crate::directed::SHAPE };

const LIFE: Duration = Duration::from_secs(2);

/// How long after its end a value may stay whose end the leader knows.
const LATE_MAX: Duration = Duration::from_secs(2);

/// How long a cluster may take to start again, and leaders to search for ended values.
const FOUND_MAX: Duration = Duration::from_secs(60);

/// A cluster with a key whose value has begun to live.
async fn begin(skew_ms: i64) -> (Arc<Cluster>, Key) {
    let dice = Dice::new(1);
    let key = Key::from("key");
    let cluster = Cluster::new(Arc::new(Trace::new(false)), SHAPE, &dice);
    start_all(&cluster).await;
    strong::create(&cluster, &mut dice.fork("keyspace")).await;
    cluster.machine(2).set_skew_ms(skew_ms);
    let put = Operation::Put { value: Bytes::from_static(b"v"), ttl: Some(LIFE) };
    let node = cluster.session(0).expect("it runs").node;
    let written = node.ask(key.clone(), put, strong_options()).await.expect("it is written");
    assert!(written.receipt.expires_at.is_some());
    (cluster, key)
}

async fn is_there(cluster: &Cluster, machine: usize, key: &Key) -> bool {
    let node = cluster.session(machine).expect("it runs").node;
    node.get(key.clone(), strong_options()).await.expect("it is read").value.is_some()
}

#[test]
fn what_one_node_has_called_ended_is_read_through_none_whose_clock_is_behind() {
    virtually(async {
        let (cluster, key) = begin(-400).await;
        cluster.agenda.sleep(LIFE / 2).await;
        assert!(is_there(&cluster, 0, &key).await && is_there(&cluster, 2, &key).await);
        // By the third node's clock it has some time left.
        cluster.agenda.sleep(LIFE / 2 + Duration::from_millis(100)).await;
        assert!(!is_there(&cluster, 0, &key).await);
        assert!(!is_there(&cluster, 2, &key).await);
        cluster.end();
    });
}

/// Locks are such values: clients write them where there is none.
#[test]
fn a_lock_is_given_to_the_next_only_behind_its_end_whichever_clock_is_asked() {
    virtually(async {
        let (cluster, key) = begin(-400).await;
        let options =
            || RequestOptions { expect: Some(Expect::Absent), ttl: Some(LIFE), ..strong_options() };
        let node = |machine| cluster.session(machine).expect("it runs").node;
        let first = node(0).get(key.clone(), strong_options()).await.expect("it is read");
        let mut end = first.receipt.expires_at.expect("an end");
        let mut holders = 1;
        for machine in [0, 1, 2].into_iter().cycle() {
            match node(machine).put(key.clone(), Bytes::from_static(b"next"), options()).await {
                Ok(taken) => {
                    let revision = taken.version.and_then(Revision::of).expect("a revision");
                    assert!(revision.wall_ms() >= end.0, "{revision:?} is before {end:?}");
                    end = taken.expires_at.expect("an end");
                    holders += 1;
                }
                Err(RequestError::ConditionFailed { .. }) if holders < 5 => {
                    cluster.agenda.sleep(Duration::from_millis(30)).await;
                }
                Err(RequestError::ConditionFailed { .. }) => break,
                Err(error) => panic!("{error}"),
            }
        }
        cluster.end();
    });
}

/// How many values each replica has in the partition of a key.
fn held(cluster: &Cluster, key: &Key) -> [usize; 3] {
    [0, 1, 2].map(|machine| {
        let node = cluster.session(machine).expect("it runs").node;
        let group = GroupId(node.owners(key).partition.0);
        let rows = peek_group(&node, group).expect("it can be looked at");
        let is_value = |row: &&Row| row.keyspace != KeyspaceId::SESSIONS;
        rows.iter().filter(is_value).filter(|row| row.record.value.is_some()).count()
    })
}

#[test]
fn an_ended_value_soon_goes_from_all_replicas_although_nobody_asks_for_it() {
    virtually(async {
        let (cluster, key) = begin(0).await;
        let all_hold = || held(&cluster, &key) == [1; 3];
        assert!(wait_until(&cluster, LIFE, all_hold).await, "all have it");
        let none_holds = || held(&cluster, &key) == [0; 3];
        assert!(wait_until(&cluster, LIFE + LATE_MAX, none_holds).await, "its value stays");
        cluster.end();
    });
}

#[test]
fn a_value_ends_although_all_nodes_have_started_anew_since_it_was_written() {
    virtually(async {
        let (cluster, key) = begin(0).await;
        let all_hold = || held(&cluster, &key) == [1; 3];
        assert!(wait_until(&cluster, LIFE, all_hold).await, "all have it");
        (0..3).for_each(|machine| cluster.crash(machine, Survival::Everything));
        (0..3).for_each(|machine| cluster.start(machine));
        assert!(wait_until(&cluster, FOUND_MAX, || cluster.is_settled()).await, "they are back");
        let none_holds = || held(&cluster, &key) == [0; 3];
        assert!(wait_until(&cluster, FOUND_MAX, none_holds).await, "its value stays");
        cluster.end();
    });
}

/// The leader would see to it half a second later at most, so it is tried at several moments.
#[test]
fn a_read_of_an_ended_value_leaves_a_tombstone_also_where_the_group_has_passed_its_end() {
    const SOON: Duration = Duration::from_millis(100);
    virtually(async {
        let (cluster, key) = begin(0).await;
        let node = cluster.session(0).expect("it runs").node;
        let other = Key::from("{key}other");
        let value = Bytes::from_static(b"v");
        node.put(other.clone(), value.clone(), strong_options()).await.expect("it is written");
        for _ in 0..5 {
            cluster.agenda.sleep(SOON).await;
            let options = RequestOptions { ttl: Some(LIFE), ..strong_options() };
            node.put(key.clone(), value.clone(), options).await.expect("it is written");
            cluster.agenda.sleep(LIFE + Duration::from_millis(1)).await;
            // This brings the group's revision past the end, and does not meet the value.
            node.put(other.clone(), value.clone(), strong_options()).await.expect("it is written");
            assert!(!is_there(&cluster, 0, &key).await);
            let is_gone = || held(&cluster, &key).contains(&1);
            assert!(wait_until(&cluster, SOON, is_gone).await, "its value stays");
        }
        cluster.end();
    });
}

/// Their leader keeps some 1,300 ends in memory, and searches for the others.
#[test]
fn all_of_very_many_values_end() {
    const VALUES: usize = 2000;
    virtually(async {
        let (cluster, key) = begin(0).await;
        let node = cluster.session(0).expect("it runs").node;
        let first = node.get(key, strong_options()).await.expect("it is read");
        let first_ms = first.receipt.expires_at.expect("an end").0;
        let mortal = |number: usize| {
            let key = Key::from(format!("{{many}}{number}"));
            let end = Action::SetEnd(Some(Expiry(first_ms + 3000 + number as u64)));
            [(key.clone(), Action::Put(Bytes::from_static(b"v"))), (key, end)]
        };
        let steps = (0..VALUES).flat_map(mortal).collect();
        node.transact(steps, strong_options()).await.expect("they are written");
        let place = Key::from("many");
        let all_hold = || held(&cluster, &place) == [VALUES; 3];
        assert!(wait_until(&cluster, LIFE + LATE_MAX, all_hold).await, "all have them");
        let none_holds = || held(&cluster, &place) == [0; 3];
        assert!(wait_until(&cluster, FOUND_MAX, none_holds).await, "some stay");
        cluster.end();
    });
}
