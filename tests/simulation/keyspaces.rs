//! The quorum keyspaces of a run: the default one and, in half of the runs, a second one with
//! different replication.
//!
//! The second keyspace's name encodes its N, R and W, and its keys start with that name. A checker
//! can therefore derive the replication from a key or a request.

use std::sync::Arc;
use std::time::Duration;

use coterie_core::cluster::system::SystemCommand;
use coterie_core::cluster::system::keyspace::{
    DEFAULT_KEYSPACE_NAME, KeyspaceOptions, Mode, ReplicationOptions,
};
use coterie_core::cluster::system::regions::RegionOptions;
use coterie_core::cluster::system::replication::Replication;
use coterie_core::load::limits::LimitOptions;
use coterie_core::types::{Key, MergeStrategy};
use coterie_node::service::Node;
use coterie_test_support::rng::SimRng;

use crate::cluster::SimCluster;
use crate::regions::HOME_KEYSPACE;
use crate::run::wait_until;

/// How long a cluster without faults may take to apply a keyspace's settings.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Randomly decides whether this simulation run has a second quorum keyspace besides the default
/// one, and if so returns its N, R and W.
pub(crate) fn random_second_keyspace_replication(rng: &SimRng) -> Option<Replication> {
    let mut rng = rng.fork("second keyspace");
    let factor = rng.pick(&[1, 2, 2, 4, 5]);
    let mut quorum = || u32::try_from(rng.between(1, u64::from(factor))).expect("N is small");
    let read_quorum = quorum();
    let write_quorum = quorum();
    rng.chance(500).then_some(Replication { factor, read_quorum, write_quorum })
}

/// Returns the name of the run's second quorum keyspace, which encodes its N, R and W, as in
/// `n5r1w4`.
pub(crate) fn second_keyspace_name(replication: Replication) -> String {
    let Replication { factor, read_quorum, write_quorum } = replication;
    format!("n{factor}r{read_quorum}w{write_quorum}")
}

/// Parses the replication factor N from a keyspace name such as `n5r1w4`. Returns `None` for other
/// names.
pub(crate) fn parse_replication_factor(name: &str) -> Option<u32> {
    name.strip_prefix('n')?.split_once('r')?.0.parse().ok()
}

/// Returns the key with the given number in the run's second quorum keyspace, whose settings are
/// `replication`. The key starts with the keyspace's name.
pub(crate) fn second_keyspace_key(replication: Replication, number: usize) -> Key {
    Key::from(format!("{}-{number}", second_keyspace_name(replication)))
}

/// Returns the name of a workload key's keyspace, or `None` for the default keyspace. The key's
/// prefix encodes the name.
pub(crate) fn keyspace_of_key(key: &Key) -> Option<Arc<str>> {
    let text = key.to_string();
    let (name, _) = text.split_once('-')?;
    (name == HOME_KEYSPACE || parse_replication_factor(name).is_some()).then(|| Arc::from(name))
}

/// Creates the run's second quorum keyspace, which is named after its replication settings.
pub(crate) async fn create_second_keyspace(cluster: &SimCluster, replication: Replication) {
    create_quorum_keyspace(
        cluster,
        &second_keyspace_name(replication),
        MergeStrategy::Lww,
        Some(replication),
        RegionOptions::default(),
    )
    .await;
}

/// Creates a keyspace with the given name and merge strategy and the default replication, and waits
/// until all nodes know it.
pub(crate) async fn create_keyspace_with_merge_strategy(
    cluster: &SimCluster,
    name: &str,
    merge: MergeStrategy,
    timeout: Duration,
) {
    let default = cluster.regional.lock().keyspace(None).map(|default| default.replicas.clone());
    let replicas = default.filter(|replicas| !replicas.is_empty());
    let replication = replicas.is_none().then_some(cluster.spec.replication);
    let regions = RegionOptions { replicas, ..RegionOptions::default() };
    create_quorum_keyspace(cluster, name, merge, replication, regions).await;
    let is_known = wait_until(cluster, timeout, || keyspace_is_on_all_nodes(cluster, name)).await;
    assert!(is_known, "keyspace {name} did not reach all nodes");
}

/// Creates a quorum keyspace with region settings, and waits until all nodes know it and the cluster
/// has settled.
pub(crate) async fn create_keyspace_in_regions(
    cluster: &SimCluster,
    name: &str,
    merge: MergeStrategy,
    regions: RegionOptions,
) {
    create_quorum_keyspace(cluster, name, merge, None, regions.clone()).await;
    wait_for_region_options(cluster, name, &regions).await;
}

/// Changes the region settings of a keyspace in a cluster without faults, and waits until its
/// partitions have moved.
pub(crate) async fn set_region_options(
    cluster: &Arc<SimCluster>,
    name: &'static str,
    regions: RegionOptions,
) {
    alter_region_options(cluster.clone(), name, regions.clone()).await;
    wait_for_region_options(cluster, name, &regions).await;
}

async fn wait_for_region_options(cluster: &SimCluster, name: &str, regions: &RegionOptions) {
    let has_options = |node: &Arc<Node>| {
        let state = node.cluster.system_state();
        state.as_ref().and_then(|state| state.keyspace_named(name)).is_some_and(|keyspace| {
            regions.apply_to(&keyspace.regions, ReplicationOptions::default()) == keyspace.regions
        })
    };
    let is_applied = || cluster.running_nodes().iter().all(has_options) && cluster.is_settled();
    let is_applied = wait_until(cluster, SETTLE_TIMEOUT, is_applied).await;
    assert!(is_applied, "keyspace {name} did not settle with {regions:?}");
}

fn to_replication_options(
    Replication { factor, read_quorum, write_quorum }: Replication,
) -> ReplicationOptions {
    let [factor, read_quorum, write_quorum] = [factor, read_quorum, write_quorum].map(Some);
    ReplicationOptions { factor, read_quorum, write_quorum }
}

/// Creates a quorum keyspace in a cluster without faults.
pub(crate) async fn create_quorum_keyspace(
    cluster: &SimCluster,
    name: &str,
    merge: MergeStrategy,
    replication: Option<Replication>,
    regions: RegionOptions,
) {
    let command = SystemCommand::CreateKeyspace {
        name: name.to_owned(),
        mode: Mode::Quorum,
        merge,
        shards: None,
        options: KeyspaceOptions {
            replication: replication.map(to_replication_options).unwrap_or_default(),
            regions,
            ..Default::default()
        },
    };
    let node = cluster.running_nodes().into_iter().next().expect("a settled cluster has nodes");
    let created = node.cluster.propose(command.forced_if(true)).await;
    assert!(created.is_ok(), "cannot create a keyspace in a healthy cluster: {created:?}");
}

/// Changes the replication of the default keyspace.
pub(crate) async fn alter_default_keyspace(cluster: Arc<SimCluster>, replication: Replication) {
    // Notify the test harness of the new replication settings before proposing them, because the
    // change may commit even if the node crashes before responding.
    cluster.set_altered_replication(replication);
    let replication = to_replication_options(replication);
    alter_keyspace(&cluster, DEFAULT_KEYSPACE_NAME, replication, RegionOptions::default()).await;
}

/// Changes the region settings of a keyspace.
pub(crate) async fn alter_region_options(
    cluster: Arc<SimCluster>,
    name: &'static str,
    regions: RegionOptions,
) {
    alter_keyspace(&cluster, name, ReplicationOptions::default(), regions).await;
}

/// Returns the command that changes the replication and region settings of a keyspace.
pub(crate) fn alter_command(
    name: &str,
    replication: ReplicationOptions,
    regions: RegionOptions,
) -> SystemCommand {
    SystemCommand::AlterKeyspace {
        name: name.to_owned(),
        options: KeyspaceOptions { replication, regions, ..Default::default() },
    }
}

/// Proposes new settings for a keyspace. The cluster rejects a change of the replicas while
/// partitions are moving, so this retries, each time on the next node.
async fn alter_keyspace(
    cluster: &SimCluster,
    name: &str,
    replication: ReplicationOptions,
    regions: RegionOptions,
) {
    const MAX_ATTEMPTS: usize = 600;
    let _pending = cluster.pending_change_guard();
    let alter = alter_command(name, replication, regions);
    for attempt in 0..MAX_ATTEMPTS {
        if let Some(mut session) = cluster.session(attempt % cluster.spec.machines) {
            let node = Arc::clone(&session.node);
            let result = tokio::select! {
                biased;
                () = session.wait_for_crash() => continue,
                result = node.cluster.propose(alter.clone().forced_if(true)) => result,
            };
            cluster.log(format_args!("{alter:?}: {result:?}"));
            if result.is_ok() {
                return;
            }
        }
        cluster.scheduler.sleep(Duration::from_millis(500)).await;
    }
}

/// Returns whether every running node knows the run's second quorum keyspace, whose settings are
/// `replication`.
pub(crate) fn second_keyspace_is_on_all_nodes(
    cluster: &SimCluster,
    replication: Replication,
) -> bool {
    keyspace_is_on_all_nodes(cluster, &second_keyspace_name(replication))
}

/// Returns whether every running node knows a keyspace with this name.
pub(crate) fn keyspace_is_on_all_nodes(cluster: &SimCluster, name: &str) -> bool {
    let nodes = cluster.running_nodes();
    nodes.iter().all(|item| {
        item.cluster.system_state().is_some_and(|item| item.keyspace_named(name).is_some())
    })
}

#[cfg(test)]
#[cfg(feature = "full-simulation")]
mod tests {
    use std::collections::BTreeMap;

    use bytes::Bytes;
    use coterie_core::cluster::reaping::SyncMark;
    use coterie_core::planted::PlantedBug;
    use coterie_core::types::level::Level;
    use coterie_core::types::{PartitionId, Timestamp};
    use coterie_node::config::GroupOptions;
    use coterie_test_support::trace::Trace;

    use super::*;
    use crate::cluster::{ClusterSpec, RepairMode};
    use crate::convergence::read_local_record;
    use crate::disk::UnsyncedDataSurvival;
    use crate::requests::{NodeClient, ReadResponse, Receipt, RequestError, RequestOptions};

    const SECOND: Replication = Replication { factor: 2, read_quorum: 1, write_quorum: 2 };

    /// Runs a scenario in virtual time on three machines whose nodes are not started yet.
    fn run_on_three_machines<F: Future<Output = ()>>(scenario: impl FnOnce(Arc<SimCluster>) -> F) {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .unwrap();
        runtime.block_on(async {
            let spec = ClusterSpec {
                machines: 3,
                late_joiners: 0,
                replication: Replication::default(),
                partitions: 16,
                groups: GroupOptions::default(),
                wal_segment_bytes: 16 * 1024,
                repair_mode: RepairMode::Hints,
                ..crate::directed::SPEC
            };
            let cluster = SimCluster::new(Arc::new(Trace::new(false)), spec, &SimRng::new(1));
            scenario(Arc::clone(&cluster)).await;
            cluster.shut_down();
        });
    }

    async fn assert_eventually(cluster: &SimCluster, condition: impl Fn() -> bool) {
        assert!(wait_until(cluster, Duration::from_secs(60), condition).await);
    }

    async fn start_nodes_and_wait_until_ready(
        cluster: &SimCluster,
        machines: std::ops::Range<usize>,
    ) {
        machines.for_each(|machine| cluster.start_node(machine));
        let is_ready = || cluster.running_nodes().iter().all(|node| node.cluster.readiness().ready);
        assert_eventually(cluster, is_ready).await;
    }

    /// Starts `machines` nodes, creates a keyspace with the replication `SECOND`, and writes 20
    /// keys to it.
    async fn start_with_rows(cluster: &SimCluster, machines: usize) {
        start_nodes_and_wait_until_ready(cluster, 0..machines).await;
        create_second_keyspace(cluster, SECOND).await;
        assert_eventually(cluster, || second_keyspace_is_on_all_nodes(cluster, SECOND)).await;
        for number in 0..20 {
            put_numbered_key(cluster, number % machines, number).await;
        }
    }

    fn second_keyspace_options(level: Option<Level>) -> RequestOptions {
        let keyspace = Some(Arc::from(second_keyspace_name(SECOND)));
        RequestOptions { keyspace, level, ..RequestOptions::default() }
    }

    async fn put_numbered_key(cluster: &SimCluster, machine: usize, number: usize) -> Receipt {
        let node = cluster.session(machine).unwrap().node;
        let value = Bytes::from(number.to_string());
        node.put(second_keyspace_key(SECOND, number), value, second_keyspace_options(None))
            .await
            .unwrap()
    }

    async fn get(cluster: &SimCluster, machine: usize) -> Result<ReadResponse, RequestError> {
        let node = cluster.session(machine).unwrap().node;
        node.get(second_keyspace_key(SECOND, 0), second_keyspace_options(Some(Level::All))).await
    }

    async fn propose_command(cluster: &SimCluster, command: SystemCommand) {
        cluster.session(1).unwrap().node.cluster.propose(command).await.unwrap();
    }

    #[test]
    fn altered_quorums_apply_to_later_requests() {
        run_on_three_machines(|cluster| async move {
            start_nodes_and_wait_until_ready(&cluster, 0..3).await;
            create_second_keyspace(&cluster, SECOND).await;
            assert_eventually(&cluster, || second_keyspace_is_on_all_nodes(&cluster, SECOND)).await;
            let before = put_numbered_key(&cluster, 0, 0).await;
            assert_eq!((before.required, before.replicas), (2, 2));
            let replication =
                ReplicationOptions { factor: Some(3), read_quorum: None, write_quorum: Some(1) };
            let alter = SystemCommand::AlterKeyspace {
                name: second_keyspace_name(SECOND),
                options: KeyspaceOptions { replication, ..Default::default() },
            };
            propose_command(&cluster, alter).await;
            let is_altered = || {
                let state = cluster.session(0).unwrap().node.cluster.system_state().unwrap();
                state.keyspace_named(&second_keyspace_name(SECOND)).unwrap().replication.factor == 3
            };
            assert_eventually(&cluster, is_altered).await;
            assert_eventually(&cluster, || cluster.is_settled()).await;
            let after = put_numbered_key(&cluster, 0, 0).await;
            assert_eq!((after.required, after.replicas), (1, 3));
        });
    }

    /// Regression test: while a keyspace's replication factor grows, reads at level ONE must still
    /// find every row. The added owners used to serve reads before they had received any data.
    #[test]
    fn reads_at_one_see_all_rows_while_factor_grows() {
        run_on_three_machines(|cluster| async move {
            start_with_rows(&cluster, 3).await;
            let replication =
                ReplicationOptions { factor: Some(3), read_quorum: Some(1), write_quorum: Some(3) };
            let name = second_keyspace_name(SECOND);
            let limits = LimitOptions::default();
            propose_command(
                &cluster,
                SystemCommand::AlterKeyspace {
                    name,
                    options: KeyspaceOptions { replication, limits, ..Default::default() },
                },
            )
            .await;
            while !cluster.is_settled() {
                assert_all_keys_readable(&cluster).await;
                cluster.scheduler.sleep(Duration::from_millis(1)).await;
            }
            assert_all_keys_readable(&cluster).await;
        });
    }

    /// Plants a bug so that new owners serve reads before they have any data. Checks that
    /// `reads_at_one_see_all_rows_while_factor_grows` then fails. Random runs rarely trigger this
    /// bug.
    #[test]
    #[should_panic(expected = "left: None")]
    fn premature_reads_from_new_owners_are_detected() {
        PlantedBug::set(Some(PlantedBug::AddedOwnersServeImmediately));
        reads_at_one_see_all_rows_while_factor_grows();
    }

    /// Regression test: a repair must succeed while one replica still has an older ring epoch,
    /// whichever side starts it. Replicas on different epochs used to reject each other's repair
    /// requests.
    #[test]
    fn repair_succeeds_across_an_epoch_change() {
        [false, true].into_iter().for_each(repair_with_lagging_node);
    }

    fn repair_with_lagging_node(lagging_node_repairs: bool) {
        run_on_three_machines(move |cluster| async move {
            start_nodes_and_wait_until_ready(&cluster, 0..3).await;
            let node = |machine: usize| cluster.session(machine).unwrap().node;
            let leads = |machine: &usize| {
                let status = node(*machine).reports.status();
                status.raft.unwrap_or_default().system_leader == status.node_id
            };
            let leads = (0..3).find(leads).expect("the system group has a leader");
            let leader = node(leads);
            let lagging = (leads + 1) % 3;
            cluster.network.set_raft_blocked(lagging, true);
            let state = node(leads).cluster.system_state().unwrap();
            let epoch = |machine: usize| node(machine).cluster.system_state().unwrap().epoch();
            let before = epoch(leads);
            // Start a new ring epoch without moving any partition. To do so, report on behalf of
            // every member that partition 0 is in sync. That raises the partition's reap floor (the
            // timestamp below which tombstones are purged), and such a change increments the epoch.
            let share = SyncMark { at: Timestamp(1), epoch: before };
            for (node_id, entry) in state.members() {
                let node = *node_id;
                let incarnation = entry.member.incarnation;
                let partitions = BTreeMap::from([(PartitionId(0), share)]);
                let shared = SystemCommand::ReportSyncMarks { node, incarnation, partitions };
                leader.cluster.propose(shared).await.unwrap();
            }
            assert_eventually(&cluster, || epoch(leads) > before).await;
            assert_eq!(epoch(lagging), before);
            let repairer = if lagging_node_repairs { node(lagging) } else { node(leads) };
            let started =
                repairer.repairs.start_repair(None, None, Default::default()).unwrap().partitions;
            cluster.scheduler.sleep(Duration::from_millis(300)).await;
            cluster.network.set_raft_blocked(lagging, false);
            let done = || repairer.repairs.repair_progress(started.run).unwrap().is_done();
            assert_eventually(&cluster, done).await;
            let progress = repairer.repairs.repair_progress(started.run).unwrap().partitions;
            assert!(progress.compared > 0 && progress.failed == 0, "{progress:?}");
        });
    }

    /// Asserts that all 20 keys written by `start_with_rows` can be read at level ONE through every
    /// node.
    async fn assert_all_keys_readable(cluster: &SimCluster) {
        for (machine, number) in (0..3).flat_map(|machine| (0..20).map(move |it| (machine, it))) {
            let node = cluster.session(machine).unwrap().node;
            let read = node
                .get(second_keyspace_key(SECOND, number), second_keyspace_options(Some(Level::One)))
                .await
                .unwrap();
            assert_eq!(read.value, Some(Bytes::from(number.to_string())), "{number} at {machine}");
        }
    }

    #[test]
    fn new_keyspace_is_usable_through_lagging_nodes() {
        run_on_three_machines(|cluster| async move {
            start_nodes_and_wait_until_ready(&cluster, 0..3).await;
            create_second_keyspace(&cluster, SECOND).await;
            let knows_keyspace = |machine: &usize| {
                let state = cluster.session(*machine).unwrap().node.cluster.system_state().unwrap();
                state.keyspace_named(&second_keyspace_name(SECOND)).is_some()
            };
            let lagging: Vec<usize> = (0..3).filter(|machine| !knows_keyspace(machine)).collect();
            assert!(!lagging.is_empty(), "all nodes already know the keyspace");
            for machine in lagging {
                put_numbered_key(&cluster, machine, 0).await;
            }
        });
    }

    #[test]
    fn recreated_keyspace_is_empty() {
        run_on_three_machines(|cluster| async move {
            start_nodes_and_wait_until_ready(&cluster, 0..3).await;
            create_second_keyspace(&cluster, SECOND).await;
            assert_eventually(&cluster, || second_keyspace_is_on_all_nodes(&cluster, SECOND)).await;
            put_numbered_key(&cluster, 0, 0).await;
            assert!(get(&cluster, 1).await.unwrap().value.is_some());
            propose_command(
                &cluster,
                SystemCommand::DropKeyspace { name: second_keyspace_name(SECOND) },
            )
            .await;
            let is_gone = || {
                let states = cluster
                    .running_nodes()
                    .into_iter()
                    .map(|node| node.cluster.system_state().unwrap());
                states
                    .into_iter()
                    .all(|state| state.keyspace_named(&second_keyspace_name(SECOND)).is_none())
            };
            assert_eventually(&cluster, is_gone).await;
            let result = get(&cluster, 0).await.map_err(|error| error.code());
            assert_eq!(result, Err("unknown_keyspace"));
            create_second_keyspace(&cluster, SECOND).await;
            assert_eventually(&cluster, || second_keyspace_is_on_all_nodes(&cluster, SECOND)).await;
            assert_eq!(get(&cluster, 2).await.unwrap().receipt.version, None);
            put_numbered_key(&cluster, 2, 0).await;
            cluster.crash(1, UnsyncedDataSurvival::Everything);
            start_nodes_and_wait_until_ready(&cluster, 1..2).await;
            assert_eventually(&cluster, || cluster.is_settled()).await;
            assert_eq!(get(&cluster, 1).await.unwrap().value, Some(Bytes::from_static(b"0")));
        });
    }

    #[test]
    fn joining_node_receives_rows_of_all_keyspaces() {
        run_on_three_machines(|cluster| async move {
            start_with_rows(&cluster, 2).await;
            start_nodes_and_wait_until_ready(&cluster, 2..3).await;
            assert_eventually(&cluster, || cluster.is_settled()).await;
            let keys: Vec<Key> =
                (0..20).map(|number| second_keyspace_key(SECOND, number)).collect();
            let owned: Vec<&Key> =
                keys.iter().filter(|key| cluster.primary_machines_of(key).contains(&2)).collect();
            assert!(!owned.is_empty());
            let joined = cluster.session(2).unwrap().node;
            for key in owned {
                assert!(
                    read_local_record(&joined, Some(&second_keyspace_name(SECOND)), key)
                        .unwrap()
                        .is_some(),
                    "{key}"
                );
            }
        });
    }

    #[test]
    fn workload_key_encodes_keyspace_name_and_replication_factor() {
        let replication = Replication { factor: 5, read_quorum: 1, write_quorum: 4 };
        let keyspace = keyspace_of_key(&second_keyspace_key(replication, 7)).unwrap();
        assert_eq!((&*keyspace, parse_replication_factor(&keyspace)), ("n5r1w4", Some(5)));
        assert_eq!(keyspace_of_key(&Key::from("key-7")), None);
    }
}
