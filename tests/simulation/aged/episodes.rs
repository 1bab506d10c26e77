//! Faults that need more time or a more specific workload than a fault plan provides.
//!
//! An episode runs after the other invariants have their evidence, so they need no exception for it.

use std::collections::BTreeSet;
use std::time::Duration;

use coterie_core::cluster::system::regions::RegionOptions;
use coterie_core::cluster::system::replication::Replication;
use coterie_core::kv::{IntegerBounds, Operation};
use coterie_core::time::ttl::Ttl;
use coterie_core::types::level::Level;
use coterie_core::types::{Key, MergeStrategy};
use coterie_test_support::rng::SimRng;
use futures_util::future::join_all;

use super::rows::{Change, LONG_TTL, OldRow, RowKind};
use super::{AgedCluster, MAX_ATTEMPTS, Target};
use crate::cluster::{DiskImage, SimCluster};
use crate::disk::UnsyncedDataSurvival;
use crate::invariants::expired_windows_do_not_add_up;
use crate::keyspaces::create_quorum_keyspace;
use crate::run::RunKind;

/// The number of rows for each change, so that some are in the partitions that are refilled last.
const ROWS_PER_CHANGE: usize = 6;

/// The bandwidth of the links to a refilling node, at which the old rows take about a second.
const REFILL_BYTES_PER_SECOND: u64 = 16 << 10;

/// A keyspace that every node can update alone.
const WINDOWS_KEYSPACE: &str = "windows";

/// The TTL of the counter.
const WINDOW_MS: u64 = 2_000;

pub(super) enum Episode {
    /// A node is rolled back to an `image` from before `rows` were written. It coordinates their
    /// changes while it refills slowly.
    Refill { machine: usize, image: Box<DiskImage>, rows: Vec<OldRow> },
    /// A node is cut off. Both sides increment a counter with a short TTL in turn.
    Windows { machine: usize },
}

impl Episode {
    /// Selects an episode for some of the runs that have neither ring changes nor strong keyspaces.
    pub(super) async fn maybe_prepare(
        cluster: &SimCluster,
        kind: RunKind,
        rng: &mut SimRng,
    ) -> Option<Episode> {
        if kind != RunKind::Quorum || rng.chance(300) {
            return None;
        }
        let machines = cluster.spec.machines;
        let machine = rng.random_index(machines);
        // A node that is rolled back needs a majority of the others.
        if machines >= 3 && rng.chance(500) {
            let changes = [Change::Delete, Change::Remove, Change::SetTtl, Change::RemoveTtl];
            let rows = changes.into_iter().flat_map(|change| {
                (1..=ROWS_PER_CHANGE).map(move |it| OldRow::new(RowKind::Fields, change, it))
            });
            let image = Box::new(cluster.copy_disks(machine));
            return Some(Episode::Refill { machine, image, rows: rows.collect() });
        }
        let factor = u32::try_from(machines).expect("clusters are small");
        let replication = Some(Replication { factor, read_quorum: 1, write_quorum: 1 });
        let merge = MergeStrategy::Record;
        let regions = RegionOptions::default();
        create_quorum_keyspace(cluster, WINDOWS_KEYSPACE, merge, replication, regions).await;
        Some(Episode::Windows { machine })
    }

    /// Returns the old rows that only the episode uses.
    pub(super) fn rows(&self) -> &[OldRow] {
        match self {
            Episode::Refill { rows, .. } => rows,
            Episode::Windows { .. } => &[],
        }
    }

    pub(super) async fn run(&self, aged: &AgedCluster) {
        match self {
            Episode::Refill { machine, image, rows } => {
                change_rows_during_refill(aged, *machine, image, rows).await;
            }
            Episode::Windows { machine } => count_on_both_sides(aged, *machine).await,
        }
    }
}

async fn change_rows_during_refill(
    aged: &AgedCluster,
    machine: usize,
    image: &DiskImage,
    rows: &[OldRow],
) {
    let cluster = &aged.cluster;
    cluster.crash(machine, UnsyncedDataSurvival::Everything);
    cluster.restore_disks(machine, image);
    // The node's Raft state moves backward.
    cluster.steps.suspend_checks();
    cluster.declare_rollback(machine);
    for other in cluster.running_machines() {
        cluster.network.set_link_bandwidth(other, machine, REFILL_BYTES_PER_SECOND);
    }
    cluster.start_node(machine);
    let change = |row| aged.change_and_read(row, Some(machine), Level::Quorum, MAX_ATTEMPTS);
    join_all(rows.iter().map(change)).await;
}

/// Each increment is another power of two, so a total shows which of them it includes.
async fn count_on_both_sides(aged: &AgedCluster, machine: usize) {
    let cluster = &aged.cluster;
    let target = |level| Target { keyspace: WINDOWS_KEYSPACE, key: Key::from("hits"), level };
    let sides = [machine, (machine + 1) % cluster.spec.machines];
    let turns = aged.rng.lock().between(3, 6);
    cluster.log(format_args!("{machine} is cut off, and {sides:?} count in turn"));
    cluster.network.set_partitioned(&BTreeSet::from([machine]), true);
    let mut last_totals = [0; 2];
    for (turn, side) in (1..=turns).zip([0, 1].into_iter().cycle()) {
        let pause_ms = aged.rng.lock().between(WINDOW_MS * 2 / 5, WINDOW_MS);
        cluster.scheduler.sleep(Duration::from_millis(pause_ms)).await;
        // The last window stays open, however long the partition takes to heal.
        let window = Ttl::After(Duration::from_millis(WINDOW_MS));
        let ttl = Some(if turn == turns { LONG_TTL } else { window });
        let increment = Operation::Increment { by: 1 << turn, bounds: IntegerBounds::NONE, ttl };
        // After a failure, the side's total is unknown.
        let reply = aged.send(Some(sides[side]), target(Level::One), increment, 1).await;
        let Some(reply) = reply else { return };
        last_totals = [last_totals[1], reply.count];
    }
    cluster.network.set_partitioned(&BTreeSet::from([machine]), false);
    let read = aged.send(None, target(Level::All), Operation::Get { one: false }, MAX_ATTEMPTS);
    if let Some(reply) = read.await {
        let total = reply.value.and_then(|text| str::from_utf8(&text).ok()?.parse().ok());
        let violation = expired_windows_do_not_add_up::check(last_totals, total.unwrap_or(0));
        aged.violations.lock().extend(violation);
    }
}
