//! Batches, range deletes, puts and changes of TTLs within hash tags, compared with a model across
//! outages, ring changes, a restore and tombstone GC.
//!
//! The model is exact because there is one client, faults start and end between its requests, and
//! all of its quorums overlap in its own region.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::system::regions::RegionOptions;
use coterie_core::kv::{Operation, Outcome, RequestError};
use coterie_core::planted::PlantedBug;
use coterie_core::time::ttl::Ttl;
use coterie_core::types::level::Level;
use coterie_core::types::{Key, MergeStrategy};
use coterie_node::service::Node;
use coterie_node::service::listing::{KeyBounds, ListRequest};
use coterie_node::service::range_delete::DeleteRangeRequest;
use coterie_proto::v1::{BackupRequest, RingChange};
use coterie_test_support::parallel::map_in_parallel;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;

use crate::backups::{BackupDestination, run_backup_request};
use crate::batches::write_batch;
use crate::cluster::{ClusterSpec, RepairMode, SimCluster};
use crate::convergence::read_local_record;
use crate::directed::regions::{TIMEOUT, TWO_REGIONS};
use crate::disk::UnsyncedDataSurvival;
use crate::geography::Geography;
use crate::keyspaces::{create_keyspace_in_regions, keyspace_is_on_all_nodes};
use crate::requests::{NodeClient, RequestOptions};
use crate::run::{run_in_virtual_time, start_initial_nodes, wait_until};

const SPEC: ClusterSpec = ClusterSpec {
    machines: 6,
    late_joiners: 1,
    partitions: 4,
    repair_mode: RepairMode::ReapingWithExpiringHints,
    geography: Geography {
        regions: &["eu", "us", "eu", "us", "eu", "eu"],
        zones: 0,
        ..TWO_REGIONS
    },
    ..crate::directed::SPEC
};

/// The machines in `eu` that the client uses. Their nodes never stop.
const COORDINATORS: [usize; 2] = [0, 2];

/// The machine in `eu` that is down for a while, and later leaves. It starts with every partition,
/// so every partition moves to [`JOINER`].
const LEAVER: usize = 4;
const JOINER: usize = 5;

const TAGS: [&str; 2] = ["{a}", "{b}"];
const KEYS_PER_TAG: u64 = 64;

/// The number of consecutive keys that one request deletes. It is enough for a run.
const DELETED_KEYS: u64 = 40;

const MAX_ATTEMPTS: usize = 100;
const MAX_PAGES: usize = 200;
const MAX_ROUNDS_PER_MOVE: usize = 2;

/// How long the nodes take to notice that others are unreachable.
const DETECTION_TIME: Duration = Duration::from_secs(10);

/// The time after which a request has ended, and anti-entropy has spread whatever it wrote.
const SPREAD_TIME: Duration = Duration::from_secs(20);

/// The start of the failure message for a wrong listing.
const MISMATCH: &str = "the listing differs from the model";

type Checked<T = ()> = Result<T, String>;

fn key(tag: &str, number: u64) -> String {
    format!("{tag}{number:02}")
}

/// A keyspace and the values that it must have.
#[derive(Clone)]
struct Model {
    name: String,
    values: BTreeMap<String, String>,
}

impl Model {
    fn options(&self, level: Level) -> RequestOptions {
        let keyspace = Some(self.name.as_str().into());
        RequestOptions { keyspace, level: Some(level), ..RequestOptions::default() }
    }

    /// Records that `key` gets `value` or is deleted, and returns the operation that does so.
    fn change(&mut self, key: &str, value: Option<String>) -> Operation {
        let Some(value) = value else {
            self.values.remove(key);
            return Operation::Delete;
        };
        self.values.insert(key.to_owned(), value.clone());
        Operation::Put { value: Bytes::from(value), ttl: None }
    }

    /// Returns whether no owner stores a tombstone for an even key. Those keys never get a TTL.
    fn is_reaped(&self, cluster: &SimCluster) -> bool {
        TAGS.into_iter().all(|tag| {
            let owners = cluster.primary_machines_in(&self.name, &Key::from(key(tag, 0)));
            if owners.is_empty() {
                return false;
            }
            let keys = (0..KEYS_PER_TAG).step_by(2).map(|number| key(tag, number));
            keys.filter(|key| !self.values.contains_key(key)).map(Key::from).all(|key| {
                owners.iter().all(|machine| {
                    let Some(session) = cluster.session(*machine) else { return false };
                    read_local_record(&session.node, Some(self.name.as_str()), &key) == Ok(None)
                })
            })
        })
    }
}

/// The only client of the cluster, which is also its operator.
struct Client {
    cluster: Arc<SimCluster>,
    rng: SimRng,
    /// What the scenario is doing, for failure messages.
    phase: &'static str,
    write_level: Level,
    read_level: Level,
    unknown_outcomes: Cell<u64>,
}

impl Client {
    fn enter(&mut self, phase: &'static str, write_level: Level, read_level: Level) {
        self.phase = phase;
        self.write_level = write_level;
        self.read_level = read_level;
    }

    fn coordinator(&mut self) -> Arc<Node> {
        let machine = self.rng.pick(&COORDINATORS);
        self.cluster.session(machine).expect("coordinators never stop").node
    }

    fn new_value(&mut self) -> Option<String> {
        Some(format!("{:08x}", self.rng.next() >> 32))
    }

    /// Returns the sum of a counter on all coordinators.
    fn counter(&self, series: &str) -> u64 {
        let read = |machine: usize| -> Option<u64> {
            let metrics = self.cluster.session(machine)?.node.reports.metrics_text();
            let value = metrics.lines().find_map(|line| line.strip_prefix(series))?;
            value.trim().parse().ok()
        };
        COORDINATORS.into_iter().filter_map(read).sum()
    }

    async fn wait_for(&self, what: &str, condition: impl Fn() -> bool) -> Checked {
        if wait_until(&self.cluster, TIMEOUT, condition).await {
            return Ok(());
        }
        Err(format!("timed out waiting for {what}: {}", self.cluster.describe_nodes()))
    }

    /// Repeats an idempotent request until it succeeds.
    ///
    /// An attempt with an unknown outcome may have reached a single owner. It must spread before
    /// the next attempt, because a write to a record supersedes only what it has read.
    async fn retry<T, F: Future<Output = Result<T, RequestError>>>(
        &self,
        what: &str,
        attempt: impl Fn() -> F,
    ) -> Checked<T> {
        let deadline = self.cluster.scheduler.now() + TIMEOUT;
        let mut last_error = String::new();
        for _ in 0..MAX_ATTEMPTS {
            let error = match Box::pin(attempt()).await {
                Ok(done) => return Ok(done),
                Err(error) => error,
            };
            last_error = format!("{error:?}");
            if self.cluster.scheduler.now() >= deadline {
                break;
            }
            let mut pause = Duration::from_millis(500);
            if error.outcome() == Outcome::Unknown {
                self.unknown_outcomes.set(self.unknown_outcomes.get() + 1);
                pause = SPREAD_TIME;
            }
            self.cluster.scheduler.sleep(pause).await;
        }
        Err(format!("{what} keeps failing with {last_error}: {}", self.cluster.describe_nodes()))
    }

    async fn send(&mut self, model: &Model, key: &str, operation: Operation) -> Checked {
        let node = self.coordinator();
        let options = model.options(self.write_level);
        let what = format!("{operation:?} of {key} in {}", model.name);
        let send = || node.request(Key::from(key.to_owned()), operation.clone(), options.clone());
        self.retry(&what, send).await.map(drop)
    }

    async fn put(&mut self, model: &mut Model, key: &str) -> Checked {
        let operation = model.change(key, self.new_value());
        self.send(model, key, operation).await
    }

    /// Sets a TTL that either ends before the next request, or outlasts the scenario.
    async fn expire(&mut self, model: &mut Model, key: &str) -> Checked {
        let is_short = self.rng.chance(600);
        let ttl = Duration::from_secs(if is_short { 1 } else { 86_400 });
        self.send(model, key, Operation::Expire(Ttl::After(ttl))).await?;
        if is_short {
            self.cluster.scheduler.sleep(ttl * 3).await;
            model.values.remove(key);
        }
        Ok(())
    }

    /// Writes consecutive keys in one batch, which deletes those in `deleted` and puts the others.
    async fn batch(
        &mut self,
        model: &mut Model,
        tag: &str,
        numbers: Range<u64>,
        deleted: Range<u64>,
    ) -> Checked {
        let what = format!("the batch of {tag}{numbers:?} in {}", model.name);
        let mut writes = Vec::new();
        for number in numbers {
            let key = key(tag, number);
            let value = if deleted.contains(&number) { None } else { self.new_value() };
            let operation = model.change(&key, value);
            writes.push((Key::from(key), operation));
        }
        let node = self.coordinator();
        let options = model.options(self.write_level);
        self.retry(&what, || write_batch(&node, writes.clone(), options.clone())).await
    }

    async fn delete_range(&mut self, model: &mut Model, tag: &str, numbers: Range<u64>) -> Checked {
        let what = format!("the range delete of {tag}{numbers:?} in {}", model.name);
        let bounds = KeyBounds {
            prefix: Bytes::from(tag.to_owned()),
            start: Bytes::from(key(tag, numbers.start)),
            end: Bytes::from(key(tag, numbers.end)),
        };
        for number in numbers {
            model.values.remove(&key(tag, number));
        }
        let options = model.options(self.write_level);
        let mut request = DeleteRangeRequest { bounds, ..DeleteRangeRequest::default() };
        for _ in 0..MAX_PAGES {
            let node = self.coordinator();
            let delete =
                || node.range_deletes.delete_range(request.clone(), options.clone().into());
            let deleted = self.retry(&what, delete).await?;
            request.cursor = deleted.cursor;
            if request.cursor.is_none() {
                return Ok(());
            }
        }
        Err(format!("{what} does not end"))
    }

    /// Lists a prefix in pages of `limit` keys, and compares the result with the model.
    async fn compare(&mut self, model: &Model, prefix: &str, reverse: bool, limit: u32) -> Checked {
        let what = format!("listing {prefix:?} in {}, reverse={reverse} limit={limit}", model.name);
        let selected = model.values.iter().filter(|(key, _)| key.starts_with(prefix));
        let mut expected: Vec<String> =
            selected.map(|(key, value)| format!("{key}={value}")).collect();
        if reverse {
            expected.reverse();
        }
        let bounds = KeyBounds { prefix: Bytes::from(prefix.to_owned()), ..KeyBounds::default() };
        let mut request =
            ListRequest { bounds, reverse, limit: Some(limit), ..ListRequest::default() };
        let options = model.options(self.read_level);
        let mut listed: Vec<String> = Vec::new();
        for _ in 0..MAX_PAGES {
            let node = self.coordinator();
            let list = || node.listing.list_keys(request.clone(), options.clone().into());
            let page = self.retry(&what, list).await?;
            if page.count > u64::from(limit) {
                return Err(format!("{what}: a page has {} keys", page.count));
            }
            for row in page.rows {
                let key = String::from_utf8_lossy(row.key.as_bytes());
                let value = row.value.unwrap_or_default();
                listed.push(format!("{key}={}", String::from_utf8_lossy(&value)));
            }
            request.cursor = page.cursor;
            if request.cursor.is_none() {
                break;
            }
        }
        if request.cursor.is_none() && listed == expected {
            return Ok(());
        }
        let missing: Vec<_> = expected.iter().filter(|row| !listed.contains(row)).collect();
        let extra: Vec<_> = listed.iter().filter(|row| !expected.contains(row)).collect();
        Err(format!(
            "{MISMATCH}: {what} lacks {missing:?}, adds {extra:?}, and ends at {:?} after {listed:?}",
            request.cursor
        ))
    }

    /// Compares a full, a reverse and a limited listing.
    async fn check(&mut self, model: &Model, tag: &str) -> Checked {
        self.compare(model, "", false, 1000).await?;
        self.compare(model, "", true, 1000).await?;
        let reverse = self.rng.chance(500);
        let limit = self.rng.pick(&[3, 10, 30]);
        self.compare(model, tag, reverse, limit).await
    }

    async fn check_all(&mut self, models: &[Model]) -> Checked {
        for model in models {
            let tag = self.rng.pick(&TAGS);
            self.check(model, tag).await?;
        }
        Ok(())
    }

    /// Fills most of a tag, deletes a run of its keys, and writes into and around that run.
    async fn change_tag(&mut self, model: &mut Model) -> Checked {
        let series = format!("coterie_list_runs_total{{keyspace=\"{}\"}} ", model.name);
        let runs = self.counter(&series);
        let unknown_outcomes = self.unknown_outcomes.get();
        let tag = self.rng.pick(&TAGS);
        let start = self.rng.between(2, KEYS_PER_TAG - DELETED_KEYS - 2);
        let end = start + DELETED_KEYS;
        self.batch(model, tag, start - 2..end + 2, start - 1..start).await?;
        self.compare(model, tag, false, 1000).await?;
        self.delete_range(model, tag, start..end).await?;
        self.check(model, tag).await?;
        // The pause after an unknown outcome is long enough for the run to be reaped.
        if self.counter(&series) == runs && self.unknown_outcomes.get() == unknown_outcomes {
            return Err(format!("no listing of {} skipped {tag}{start}..{end}", model.name));
        }

        // Only odd keys get a TTL.
        let inside = key(tag, self.rng.between(start + 2, end - 3) | 1);
        self.put(model, &inside).await?;
        self.compare(model, tag, false, 1000).await?;
        self.expire(model, &inside).await?;
        let other = key(tag, self.rng.between(0, KEYS_PER_TAG - 1) | 1);
        match self.rng.between(0, 2) {
            0 => self.put(model, &other).await?,
            1 => self.expire(model, &other).await?,
            _ => self.batch(model, tag, start - 2..end + 1, start - 1..end).await?,
        }
        self.check(model, tag).await
    }

    async fn round(&mut self, models: &mut [Model]) -> Checked {
        for model in models {
            Box::pin(self.change_tag(model)).await?;
        }
        Ok(())
    }

    /// Keeps writing while partitions move, and waits until `is_done` and the cluster has settled.
    async fn write_during_move(
        &mut self,
        models: &mut [Model],
        is_done: impl Fn() -> bool,
    ) -> Checked {
        let cluster = Arc::clone(&self.cluster);
        let has_moved = || cluster.is_settled() && is_done();
        for _ in 0..MAX_ROUNDS_PER_MOVE {
            self.round(models).await?;
            if has_moved() {
                break;
            }
        }
        self.wait_for("the ring change", has_moved).await
    }

    /// Compares the listings before and after the tombstones are reaped.
    async fn reap(&mut self, models: &[Model]) -> Checked {
        self.check_all(models).await?;
        self.wait_for("the cluster to settle", || self.cluster.is_settled()).await?;
        for model in models {
            let what = format!("the reaping of {}", model.name);
            self.wait_for(&what, || model.is_reaped(&self.cluster)).await?;
        }
        self.check_all(models).await
    }

    async fn run_backup(&self, request: &BackupRequest) -> Checked {
        match Box::pin(run_backup_request(&self.cluster, COORDINATORS[0], request)).await {
            Some(Ok(())) => Ok(()),
            result => Err(format!("{request:?} returned {result:?}")),
        }
    }

    async fn run_scenario(&mut self, models: &mut [Model]) -> Checked {
        let cluster = Arc::clone(&self.cluster);
        self.round(models).await?;

        self.enter("while us is cut off", Level::LocalQuorum, Level::LocalQuorum);
        cluster.set_region_cut_off("us", true);
        cluster.scheduler.sleep(DETECTION_TIME).await;
        self.round(models).await?;
        self.enter("after us has returned", Level::LocalQuorum, Level::All);
        cluster.set_region_cut_off("us", false);
        self.reap(models).await?;

        self.enter("before the backup", Level::All, Level::All);
        self.round(models).await?;
        let destination = BackupDestination::new();
        let mut backed_up = models.to_vec();
        for model in &backed_up {
            self.run_backup(&destination.request("create", &model.name, &model.name)).await?;
        }

        self.enter("while a replica is down", Level::LocalQuorum, Level::LocalQuorum);
        cluster.crash(LEAVER, UnsyncedDataSurvival::Pages(0));
        cluster.scheduler.sleep(DETECTION_TIME).await;
        self.round(models).await?;
        self.enter("after the replica has returned", Level::LocalQuorum, Level::All);
        cluster.start_node(LEAVER);
        self.reap(models).await?;

        self.enter("while a node joins", Level::LocalQuorum, Level::LocalQuorum);
        cluster.start_node(JOINER);
        self.write_during_move(models, || true).await?;
        self.enter("while a node leaves", Level::LocalQuorum, Level::LocalQuorum);
        let node = self.coordinator();
        let change = RingChange { leave: vec![format!("n{LEAVER}")], ..RingChange::default() };
        self.retry("the ring change", || node.ring.change_ring(&change)).await?;
        cluster.mark_as_leaving(LEAVER);
        self.write_during_move(models, || cluster.session(LEAVER).is_none()).await?;
        self.enter("after the node has left", Level::LocalQuorum, Level::All);
        self.reap(models).await?;
        if self.counter("coterie_rows_reaped_total ") == 0 {
            return Err("no coordinator has reaped a row".to_owned());
        }

        self.enter("after the restore", Level::All, Level::All);
        for model in &mut backed_up {
            let restore = destination.request("restore", &model.name, &model.name);
            model.name.push_str("copy");
            self.run_backup(&BackupRequest { into: Some(model.name.clone()), ..restore }).await?;
            let is_known = || keyspace_is_on_all_nodes(&cluster, &model.name);
            self.wait_for("the restored keyspace", is_known).await?;
        }
        self.check_all(&backed_up).await?;
        self.round(&mut backed_up).await
    }
}

fn run_seed(seed: u64) -> Checked {
    run_in_virtual_time(async {
        let rng = SimRng::new(seed);
        let cluster = SimCluster::new(Arc::new(Trace::new(false)), SPEC, &rng);
        // The default memtable of the simulation is too small for these batches.
        *cluster.max_memtable_bytes.lock() = 256 << 10;
        start_initial_nodes(&cluster).await;
        let mut models = Vec::new();
        for (name, merge) in [("lww", MergeStrategy::Lww), ("records", MergeStrategy::Record)] {
            let replicas = Some("eu=3,us=2".parse().expect("the replicas are valid"));
            let regions = RegionOptions { replicas, ..RegionOptions::default() };
            create_keyspace_in_regions(&cluster, name, merge, regions).await;
            models.push(Model { name: name.to_owned(), values: BTreeMap::new() });
        }
        let mut client = Client {
            cluster: Arc::clone(&cluster),
            rng: rng.fork("client"),
            phase: "before any fault",
            write_level: Level::All,
            read_level: Level::All,
            unknown_outcomes: Cell::new(0),
        };
        let result = Box::pin(client.run_scenario(&mut models)).await;
        cluster.shut_down();
        let unknown = client.unknown_outcomes.get();
        result.map_err(|failure| {
            format!("seed {seed}, {}, {unknown} unknown outcomes: {failure}", client.phase)
        })
    })
}

/// `COTERIE_SIM_BASE` and `COTERIE_SIM_TAG_SEEDS` select other seeds.
#[test]
fn tagged_writes_match_a_model() {
    let base = crate::number_from_env_var("COTERIE_SIM_BASE").unwrap_or(0);
    let count = crate::number_from_env_var("COTERIE_SIM_TAG_SEEDS").unwrap_or(2);
    let seeds: Vec<u64> = (base..base + count).collect();
    let results = map_in_parallel(&seeds, |seed| run_seed(*seed));
    let failures: Vec<String> = results.into_iter().filter_map(Result::err).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn model_detects_a_write_that_a_cached_run_hides() {
    PlantedBug::set(Some(PlantedBug::RunSurvivesWrite));
    let result = run_seed(0);
    PlantedBug::set(None);
    let failure = result.expect_err("the planted bug was not detected");
    assert!(failure.contains(MISMATCH), "{failure}");
}
