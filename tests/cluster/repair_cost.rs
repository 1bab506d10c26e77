//! Checks that the background work of quorum keyspaces costs what has changed, not what is stored.
//!
//! Two clusters, one with ten times the data of the other, run the same scenarios. The costs are the
//! bytes that a node reads from its engine and sends to its peers. The clusters run concurrently, so
//! that a slow machine adds similar amounts of periodic traffic to both. The scrub is not due within
//! a run. `COTERIE_TEST_KEYS` sets the number of keys in the larger cluster.
//!
//! `COTERIE_GOLDEN=update cargo xtask extended --only repair-cost --seed 1` also writes the counts of
//! the default engine to `docs/performance.md`.

use std::fs;
use std::thread;
use std::time::Duration;

use coterie_proto::v1::{self, Level, batch_put_item};
use coterie_test_support::binary::coterie_command;
use coterie_test_support::harness::{
    Cluster, NodeProcess, run_coterie_cli, run_to_completion, wait_until,
};
use futures_util::future::join_all;

use crate::backups::run_expecting_success;
use crate::expiry::unix_time_ms;

/// Long enough for a million keys on a busy machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(180);

/// The node that misses writes.
pub(crate) const STALE_NODE: usize = 2;

pub(crate) const BATCH_KEYS: usize = 128;

const VALUE_BYTES: usize = 1000;
const MAX_WRITES: usize = 3000;
const DIFFERING_KEYS: usize = 100;
const TOMBSTONES: usize = 600;
const BACKUP_CHANGES: usize = 100;

/// Ten times the data may cost twice as much, plus this.
const ALLOWANCE_BYTES: u64 = 1_000_000;

const REAP_AFTER_MS: u64 = 2000;

/// At 76 bytes per key, the journal of a larger load can exceed the 8 MiB that a node always keeps.
const MAX_KEYS_WITHOUT_TRIMMING: usize = 100_000;

/// The journal keeps every row for 30 seconds, and is trimmed every three seconds.
const TRIM_DELAY_MS: u64 = 33_000;

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/performance.md");
const SECTION_START: &str =
    "<!-- Start of the output of `tests/cluster/repair_cost.rs`. Do not edit. -->";
const SECTION_END: &str = "<!-- End of the output of `tests/cluster/repair_cost.rs`. -->";

/// Hints are disabled, rows soon reach the engine, and the floors rise about twice per second.
const ARGUMENTS: [&str; 7] = [
    "--partitions=4",
    "--max-hint-size-per-node=0",
    "--hint-window=1s",
    "--anti-entropy-interval=500ms",
    "--max-memtable-age=300ms",
    "--max-memtable-size=1MiB",
    "--transfer-bytes-per-second=256MiB",
];

#[test]
fn cost_follows_changes_with_sled() {
    check_costs("sled");
}

#[test]
fn cost_follows_changes_with_lsm() {
    check_costs("lsm");
}

fn check_costs(engine: &str) {
    let large_keys = key_count(12_000);
    let small_keys = large_keys / 10;
    // The sizes of a partition are counted again once an eighth of it has changed.
    let writes = (large_keys / 64).min(MAX_WRITES);
    let [small, large] = thread::scope(|scope| {
        [small_keys, large_keys]
            .map(|keys| scope.spawn(move || run_scenarios(engine, keys, writes)))
            .map(|run| run.join().expect("the scenarios complete"))
    });

    let mut table = format!(
        "{engine}: kB on the busiest node, with {small_keys} and {large_keys} keys of 1 kB\n\
         {:<32}{:>18}{:>18}{:>18}\n",
        "", "engine", "of which journal", "sent"
    );
    let mut is_bounded = true;
    for ((name, small), (_, large)) in small.scenarios.iter().zip(&large.scenarios) {
        let is_within_bound = large.is_within_bound_of(small);
        is_bounded &= is_within_bound;
        table += &format_row(name, small, large);
        table += if is_within_bound { "\n" } else { "  exceeds the bound\n" };
    }
    table += &format_row("full comparison (control)", &small.control, &large.control);
    println!("{table}");
    assert!(is_bounded, "ten times the data costs more than twice as much plus 1 MB\n{table}");
    assert!(
        !large.control.is_within_bound_of(&small.control),
        "the check does not detect a job that reads all rows\n{table}"
    );
    if engine == "sled" {
        let page = render_page(&small, &large);
        if std::env::var("COTERIE_GOLDEN").is_ok_and(|value| value == "update") {
            fs::write(PAGE, page).expect("the page is writable");
        }
    }
}

/// Returns the page with these costs in its generated section.
fn render_page(small: &Costs, large: &Costs) -> String {
    let [small_mb, large_mb] = [small, large].map(|it| it.keys * VALUE_BYTES / 1_000_000);
    let mut table = format!(
        "| MB read / sent by the busiest node | {small_mb} MB stored | {large_mb} MB stored |\n\
         |---|--:|--:|\n"
    );
    let cell = |it: &Cost| format!("{:.2} / {:.2}", it.engine as f64 / 1e6, it.sent as f64 / 1e6);
    for ((name, small), (_, large)) in small.scenarios.iter().zip(&large.scenarios) {
        if name.starts_with("repair") {
            table += &format!("| {name} | {} | {} |\n", cell(small), cell(large));
        }
    }
    table +=
        &format!("| `repair --full` | {} | {} |\n", cell(&small.control), cell(&large.control));

    let (_, version, _) = run_to_completion(coterie_command().arg("--version"), b"");
    let version = version.trim().trim_start_matches("coterie ");
    let page = fs::read_to_string(PAGE).expect("the page is readable");
    let (before, _) = page.split_once(SECTION_START).expect("the start of the section");
    let (_, after) = page.split_once(SECTION_END).expect("the end of the section");
    format!(
        "{before}{SECTION_START}\n\n{table}\nCoterie {version} on sled.\n\n{SECTION_END}{after}"
    )
}

fn format_row(name: &str, small: &Cost, large: &Cost) -> String {
    let cell =
        |bytes: fn(&Cost) -> u64| format!("{:>9}{:>9}", bytes(small) / 1000, bytes(large) / 1000);
    let cells = [cell(|it| it.engine), cell(|it| it.journal), cell(|it| it.sent)];
    format!("{name:<32}{}", cells.concat())
}

/// Byte counts of a node.
#[derive(Clone, Copy, Default)]
struct Cost {
    engine: u64,
    journal: u64,
    sent: u64,
}

impl Cost {
    fn since_start(node: &NodeProcess) -> Cost {
        Cost {
            engine: metric_sum(node, "coterie_engine_read_bytes_total"),
            journal: metric_sum(node, "coterie_engine_journal_read_bytes_total"),
            sent: metric_sum(node, "coterie_peer_bytes_sent_total"),
        }
    }

    /// Bounds each count separately, so that a large one cannot hide the growth of another.
    fn is_within_bound_of(&self, small: &Cost) -> bool {
        self.engine <= 2 * small.engine + ALLOWANCE_BYTES
            && self.journal <= 2 * small.journal + ALLOWANCE_BYTES
            && self.sent <= 2 * small.sent + ALLOWANCE_BYTES
    }
}

/// The results of one cluster.
struct Costs {
    keys: usize,
    scenarios: Vec<(&'static str, Cost)>,
    /// The cost of `repair --full`, which must exceed the bound.
    control: Cost,
}

fn run_scenarios(engine: &str, keys: usize, writes: usize) -> Costs {
    let mut run = Run::start(engine, keys);
    // The restart is first, because it also flushes all rows and empties the caches.
    let scenarios = vec![
        ("rounds and sweep after a restart", run.measure_restart()),
        ("idle while the floors rise", run.measure_idle()),
        ("repair without a difference", run.measure_repair_after_writes(writes)),
        ("repair of 100 differing keys", run.measure_repair_of_missed_writes()),
        ("reaping 600 tombstones", run.measure_reaping()),
        ("backup of 100 changes", run.measure_incremental_backup()),
    ];
    let control = run.measure(|run| {
        run_expecting_success(&run.cluster.nodes[0], "repair --full");
    });
    Costs { keys, scenarios, control }
}

/// A cluster that is being measured.
///
/// Rounds run continuously, so a measurement includes the writes that cause the work. It polls only
/// the metrics, because `coterie status` sends requests to all nodes.
struct Run {
    cluster: Cluster,
    keys: usize,
    /// The counts of each node at the start of the current measurement.
    baselines: Vec<Cost>,
}

impl Run {
    fn start(engine: &str, keys: usize) -> Run {
        let engine = format!("--engine={engine}");
        let reap_after = format!("--reap-after={REAP_AFTER_MS}ms");
        let arguments = [&ARGUMENTS[..], &[engine.as_str(), reap_after.as_str()]].concat();
        let cluster = Cluster::start_with(3, &arguments);
        // The partitions that moved during the joins are compared in full once.
        wait_until_status_is_ok(&cluster.nodes[0]);
        // With a quota, sizes are counted without delay, and so within the scenario that causes it.
        run_expecting_success(&cluster.nodes[0], "keyspace alter default --quota 1000GiB");
        let run = Run { cluster, keys, baselines: Vec::new() };
        run.put(&spread_keys(keys, keys, ""), Level::All);
        // Trimming reads each row of the journal once. That is a cost of the load, not of a scenario.
        if keys > MAX_KEYS_WITHOUT_TRIMMING {
            run.wait_for_floor_above(unix_time_ms() + TRIM_DELAY_MS);
        }
        run.wait_for_background_work();
        run.cluster.nodes.iter().for_each(wait_until_sizes_are_counted);
        run
    }

    /// Returns the highest counts that `scenario` causes on any node.
    fn measure(&mut self, scenario: impl FnOnce(&mut Run)) -> Cost {
        self.baselines = self.cluster.nodes.iter().map(Cost::since_start).collect();
        scenario(self);
        let mut highest = Cost::default();
        for (node, before) in self.cluster.nodes.iter().zip(&self.baselines) {
            let after = Cost::since_start(node);
            highest.engine = highest.engine.max(after.engine - before.engine);
            highest.journal = highest.journal.max(after.journal - before.journal);
            highest.sent = highest.sent.max(after.sent - before.sent);
        }
        highest
    }

    fn measure_restart(&mut self) -> Cost {
        self.measure(|run| {
            restart(&mut run.cluster.nodes);
            run.baselines.fill(Cost::default());
            run.wait_for_background_work();
        })
    }

    fn measure_idle(&mut self) -> Cost {
        self.measure(|run| {
            for _ in 0..3 {
                let floors = run.cluster.nodes.iter().map(floor_ms);
                run.wait_for_floor_above(floors.max().expect("a node"));
            }
        })
    }

    fn measure_repair_after_writes(&mut self, writes: usize) -> Cost {
        let keys = spread_keys(self.keys, writes, "-new");
        self.measure(|run| {
            // A round finds each row either in a memtable or in the engine, depending on timing.
            // With short values, that difference stays below the allowance.
            put_keys(&run.cluster.nodes[0], &keys, "v", Level::All);
            run.wait_for_background_work();
        })
    }

    fn measure_repair_of_missed_writes(&mut self) -> Cost {
        let keys = spread_keys(self.keys, DIFFERING_KEYS, "");
        self.measure(|run| {
            stop_stale_node(&mut run.cluster);
            run.put(&keys, Level::Quorum);
            run.baselines[STALE_NODE] = Cost::default();
            run.cluster.nodes[STALE_NODE].start();
            let stale = &run.cluster.nodes[STALE_NODE];
            wait_until_ready(stale);
            wait_for_metric(
                stale,
                "coterie_anti_entropy_rows_fetched_total",
                DIFFERING_KEYS as u64,
            );
            run.wait_for_background_work();
        })
    }

    fn measure_reaping(&mut self) -> Cost {
        const REAPED: &str = "coterie_rows_reaped_total";
        let keys = spread_keys(self.keys, TOMBSTONES, "");
        let reaped = Vec::from_iter(self.cluster.nodes.iter().map(|it| metric_sum(it, REAPED)));
        self.measure(|run| {
            delete_keys(&run.cluster.nodes[0], &keys);
            for (node, before) in run.cluster.nodes.iter().zip(reaped) {
                wait_for_metric(node, REAPED, before + TOMBSTONES as u64);
            }
        })
    }

    fn measure_incremental_backup(&mut self) -> Cost {
        let destination = self.cluster.root.path().join("backups");
        fs::create_dir(&destination).expect("a directory");
        let create = format!("backup create {}", destination.display());
        run_expecting_success(&self.cluster.nodes[0], &format!("{create} --name base"));
        self.put(&spread_keys(self.keys, BACKUP_CHANGES, ""), Level::All);
        self.measure(|run| {
            let command = format!("{create} --name next --incremental");
            run_expecting_success(&run.cluster.nodes[0], &command);
        })
    }

    fn put(&self, keys: &[String], level: Level) {
        put_keys(&self.cluster.nodes[0], keys, &"v".repeat(VALUE_BYTES), level);
    }

    /// Waits for a floor that needs rounds from after this call, and then runs `coterie repair`.
    fn wait_for_background_work(&self) {
        self.wait_for_floor_above(unix_time_ms() - REAP_AFTER_MS);
        repair(&self.cluster.nodes[0]);
    }

    fn wait_for_floor_above(&self, wall_ms: u64) {
        for node in &self.cluster.nodes {
            wait_until("the reap floors rise", TIMEOUT, || {
                let floor = floor_ms(node);
                if floor > wall_ms { Ok(()) } else { Err(format!("{floor} <= {wall_ms}")) }
            });
        }
    }
}

/// Returns the lowest reap floor of a node, rounded down to a second.
fn floor_ms(node: &NodeProcess) -> u64 {
    1000 * metric_sum(node, "coterie_reap_floor_timestamp_seconds")
}

/// Returns the value of `COTERIE_TEST_KEYS`, or `default`.
pub(crate) fn key_count(default: usize) -> usize {
    let keys = std::env::var("COTERIE_TEST_KEYS");
    keys.map_or(default, |keys| keys.parse().expect("COTERIE_TEST_KEYS is a number"))
}

/// Returns `count` keys that are evenly spread among `total` keys. With a suffix, they are new keys.
pub(crate) fn spread_keys(total: usize, count: usize, suffix: &str) -> Vec<String> {
    (0..count).map(|index| format!("key-{:08}{suffix}", index * total / count)).collect()
}

/// Writes `value` to all keys, and retries the writes that a busy node rejects.
pub(crate) fn put_keys(node: &NodeProcess, keys: &[String], value: &str, level: Level) {
    let grpc = node.grpc_clients();
    let item = |key: &String| v1::BatchPutItem {
        key: key.clone(),
        data: Some(batch_put_item::Data::Value(value.to_owned())),
        ..Default::default()
    };
    for batch in keys.chunks(BATCH_KEYS) {
        let mut pending = batch.to_vec();
        wait_until("a batch is written", TIMEOUT, || {
            let items = pending.iter().map(item).collect();
            let request = v1::BatchPutRequest { items, level: level.into(), ..Default::default() };
            let response = grpc.block_on(grpc.kv().batch_put(request));
            let mut results = response.map_err(|status| status.to_string())?.into_inner().results;
            results.retain(|result| result.error.is_some());
            pending = results.iter().map(|result| result.key.clone()).collect();
            results.first().map_or(Ok(()), |failed| Err(format!("{failed:?}")))
        });
    }
}

fn delete_keys(node: &NodeProcess, keys: &[String]) {
    let grpc = node.grpc_clients();
    for batch in keys.chunks(BATCH_KEYS / 4) {
        wait_until("a batch is deleted", TIMEOUT, || {
            let deletes = batch.iter().map(|key| {
                let level = Level::All.into();
                let request = v1::DeleteRequest { key: key.clone(), level, ..Default::default() };
                let mut client = grpc.kv();
                async move { client.delete(request).await.map(drop).map_err(|it| it.to_string()) }
            });
            grpc.block_on(join_all(deletes)).into_iter().collect::<Result<(), String>>()
        });
    }
}

/// Stops the stale node, and waits until the first node can no longer send writes to it.
pub(crate) fn stop_stale_node(cluster: &mut Cluster) {
    assert!(cluster.nodes[STALE_NODE].terminate().success());
    wait_until("only one peer is connected", TIMEOUT, || {
        let connected = metric_sum(&cluster.nodes[0], "coterie_peer_connected");
        if connected == 1 { Ok(()) } else { Err(connected) }
    });
}

/// Stops all of `nodes`, and then starts them again.
pub(crate) fn restart(nodes: &mut [NodeProcess]) {
    for node in nodes.iter_mut() {
        assert!(node.terminate().success());
    }
    nodes.iter_mut().for_each(NodeProcess::start);
    nodes.iter().for_each(wait_until_ready);
}

/// Like [`NodeProcess::wait_ready`], with enough time for sled to verify a million rows.
pub(crate) fn wait_until_ready(node: &NodeProcess) {
    wait_until("the node is ready", TIMEOUT, || {
        let reply = node.try_http_request("GET", "/readyz", &[], b"");
        let reply = reply.map_err(|error| error.to_string())?;
        if reply.status == 200 { Ok(()) } else { Err(reply.text()) }
    });
}

/// Runs `coterie repair` until it succeeds.
pub(crate) fn repair(node: &NodeProcess) {
    wait_until("a repair succeeds", TIMEOUT, || {
        let (code, out, error) = run_coterie_cli(node, &["repair"]);
        if code == 0 { Ok(()) } else { Err(out + &error) }
    });
}

pub(crate) fn check_status_is_ok(node: &NodeProcess) -> Result<(), String> {
    let (_, out, error) = run_coterie_cli(node, &["status"]);
    if out.starts_with("OK") { Ok(()) } else { Err(out + &error) }
}

pub(crate) fn wait_until_status_is_ok(node: &NodeProcess) {
    wait_until("the status is OK", TIMEOUT, || check_status_is_ok(node));
}

fn wait_until_sizes_are_counted(node: &NodeProcess) {
    wait_until("the sizes are counted and saved", TIMEOUT, || {
        let activities = node.status()?["activities"].as_array().cloned().unwrap_or_default();
        let is_idle = activities.iter().any(|it| it["name"] == "sizes" && it["state"] == "idle");
        if is_idle { Ok(()) } else { Err(format!("{activities:?}")) }
    });
}

fn wait_for_metric(node: &NodeProcess, name: &str, minimum: u64) {
    wait_until(&format!("{name} reaches {minimum}"), TIMEOUT, || {
        let value = metric_sum(node, name);
        if value >= minimum { Ok(()) } else { Err(value) }
    });
}

/// Returns the sum of all time series of a metric, which must have at least one.
pub(crate) fn metric_sum(node: &NodeProcess, name: &str) -> u64 {
    let text = node.get("/metrics").expect_status(200).text();
    let series = text.lines().filter(|line| line.split([' ', '{']).next() == Some(name));
    let values = series.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok());
    values.reduce(|sum, value| sum + value).unwrap_or_else(|| panic!("no value of {name}"))
}
