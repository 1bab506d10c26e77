//! Compares Coterie with etcd and Valkey on this machine: `cargo xtask compare`.
//!
//! For each data set, the comparison starts and loads one cluster of each product ([`testbed`]). It
//! then runs several rounds. In a round, every system runs every case ([`plan`]), one at a time.
//! The raw [`results`] are saved as JSON after each round, and [`markdown`] and [`chart`] render
//! them. `docs/performance.md` explains the method.

mod cgroup;
mod chart;
pub(crate) mod cluster;
mod etcd;
mod markdown;
pub(crate) mod plan;
pub(crate) mod resp;
mod results;
mod setup;
mod target;
mod testbed;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::compare::plan::{Case, DataSet, Part, Product, System};
use crate::compare::results::{FORMAT, ProductInfo, Results};
use crate::compare::testbed::{Data, Testbed};
use crate::process::find_in_path;

/// The options of `cargo xtask compare`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Path of the coterie binary to measure.
    #[arg(long, required_unless_present = "render")]
    binary: Option<PathBuf>,
    /// Also measure this previous coterie binary, in the parts `operations` and `latency`.
    #[arg(long, value_name = "PATH")]
    baseline: Option<PathBuf>,
    /// Path of the etcd binary. Defaults to the one in PATH.
    #[arg(long, value_name = "PATH")]
    etcd: Option<PathBuf>,
    /// Path of the valkey-server binary. Defaults to the one in PATH.
    #[arg(long, value_name = "PATH")]
    valkey: Option<PathBuf>,
    /// Write README.md and docs/ in this directory instead of the repository.
    #[arg(long, value_name = "DIR")]
    output: Option<PathBuf>,
    /// Run only these parts, separated by commas.
    #[arg(long, value_name = "PART", value_delimiter = ',', requires = "output")]
    only: Vec<Part>,
    /// Check that the comparison works, with one short round and little data.
    #[arg(long, requires = "output")]
    quick: bool,
    /// Measure each case this many times.
    #[arg(long, default_value_t = 3, default_value_if("quick", "true", "1"))]
    rounds: usize,
    /// Run each measurement for this long.
    #[arg(long, default_value = "1200ms", default_value_if("quick", "true", "300ms"))]
    duration: humantime::Duration,
    /// Offer these loads in the part `latency`, in operations per second.
    #[arg(long, value_delimiter = ',', default_value = "1000,3000,10000,30000")]
    rates: Vec<u32>,
    /// Offer these loads in the part `large-latency`.
    #[arg(long, value_delimiter = ',', default_value = "1000,3000,10000")]
    large_rates: Vec<u32>,
    /// Load this many MiB into each system as the large data set.
    #[arg(long, default_value_t = 512, default_value_if("quick", "true", "8"))]
    large_mib: u32,
    /// Start no further case after this time, and report the rounds that have run.
    #[arg(long, default_value = "640s")]
    time_limit: humantime::Duration,
    /// Measure nothing, and write the tables and charts from this results.json.
    #[arg(long, value_name = "FILE")]
    render: Option<PathBuf>,
}

pub(crate) async fn run(args: Args) -> Result<()> {
    let root = args.output.as_deref().unwrap_or(Path::new("."));
    let results = match &args.render {
        Some(path) => read_results(path)?,
        None => {
            let mut comparison = Comparison::new(&args, root)?;
            comparison.measure(Data::SMALL).await?;
            comparison.measure(Data::large(args.large_mib)).await?;
            comparison.results
        }
    };
    publish(&results, root)?;
    println!("{}", markdown::readme_section(&results));
    eprintln!("wrote {}", root.join("docs/performance/results.md").display());
    Ok(())
}

/// A run in progress.
struct Comparison<'a> {
    args: &'a Args,
    root: &'a Path,
    binaries: BTreeMap<Product, PathBuf>,
    started: Instant,
    results: Results,
}

impl<'a> Comparison<'a> {
    fn new(args: &'a Args, root: &'a Path) -> Result<Self> {
        ensure!(
            args.rates.iter().chain(&args.large_rates).all(|rate| *rate > 0),
            "an offered load must be at least 1"
        );
        let mut results = Results {
            format: FORMAT,
            date: setup::today(),
            machine: setup::describe_machine(),
            rounds: args.rounds,
            seconds: args.duration.as_secs_f64(),
            ..Results::default()
        };
        let mut binaries = BTreeMap::new();
        for (product, binary) in [
            (Product::Coterie, args.binary.clone()),
            (Product::Baseline, args.baseline.clone()),
            (Product::Etcd, args.etcd.clone().or_else(|| find_in_path("etcd"))),
            (Product::Valkey, args.valkey.clone().or_else(|| find_in_path("valkey-server"))),
        ] {
            if let Some(binary) = binary {
                let version = setup::read_version(&binary)?;
                let durability = cluster::describe_durability(product).to_owned();
                results.products.insert(product, ProductInfo { version, durability });
                binaries.insert(product, binary);
            } else if product != Product::Baseline {
                let note = format!("{} was not found in `PATH`.", product.name());
                eprintln!("warning: {note}");
                results.notes.push(note);
            }
        }
        Ok(Comparison { args, root, binaries, started: Instant::now(), results })
    }

    /// Runs all rounds of the selected parts that use a data set.
    async fn measure(&mut self, data: Data) -> Result<()> {
        let cases = self.cases(data.set);
        if cases.is_empty() || !self.has_time_for(data.set, 0) {
            return Ok(());
        }
        let systems: BTreeSet<System> = cases.iter().flat_map(|case| self.systems(case)).collect();
        let deadline = self.started + *self.args.time_limit;
        let mut testbed = Testbed::start(data, &systems, &self.binaries, deadline).await;
        self.results.data_sets.insert(data.set, testbed.describe());
        for round in 0..self.args.rounds {
            for (index, case) in cases.iter().enumerate() {
                if !self.has_time_for(data.set, round) {
                    return Ok(());
                }
                self.measure_case(&mut testbed, case, round, round * cases.len() + index).await;
            }
            publish(&self.results, self.root)?;
        }
        Ok(())
    }

    async fn measure_case(
        &mut self,
        testbed: &mut Testbed,
        case: &Case,
        round: usize,
        seed: usize,
    ) {
        let mut systems = self.systems(case);
        // Alternate the order, so that no system always runs in the wake of the same other one.
        if round % 2 == 1 {
            systems.reverse();
        }
        let duration: Duration = self.args.duration.into();
        for system in systems {
            let result = testbed.measure(case, system, duration, seed as u64).await;
            let result = result.map_err(|error| format!("{error:#}"));
            let outcome = match &result {
                Ok(done) => format!("{:.0} ops/s, {:.1} µs of CPU", done.per_second, done.cpu_us),
                Err(error) => format!("FAILED: {error}"),
            };
            let seconds = self.started.elapsed().as_secs();
            let name = case.full_name();
            eprintln!("{seconds:>4} s  round {}, {name}, {}: {outcome}", round + 1, system.name());
            self.results.record(case, system, result);
        }
    }

    fn cases(&self, data_set: DataSet) -> Vec<Case> {
        let Args { only, rates, large_rates, .. } = self.args;
        let rates = if data_set == DataSet::Small { rates } else { large_rates };
        let is_selected = |part: &Part| only.is_empty() || only.contains(part);
        let parts = Part::ALL.into_iter().filter(|part| part.data_set() == data_set);
        parts.filter(is_selected).flat_map(|part| part.cases(rates)).collect()
    }

    /// Returns the systems of a case for which there is a binary.
    fn systems(&self, case: &Case) -> Vec<System> {
        let systems = case.systems().iter().copied();
        systems.filter(|system| self.binaries.contains_key(&system.product())).collect()
    }

    /// Returns whether there is time left. If not, records where the run stopped.
    fn has_time_for(&mut self, data_set: DataSet, round: usize) -> bool {
        let has_time = self.started.elapsed() < *self.args.time_limit;
        if !has_time {
            let size = if data_set == DataSet::Small { "small" } else { "large" };
            self.results.notes.push(format!(
                "The time limit ended round {} of the {size} data set, so some of its cases have \
                 fewer rounds.",
                round + 1
            ));
        }
        has_time
    }
}

fn read_results(path: &Path) -> Result<Results> {
    let text = fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    let json: serde_json::Value = serde_json::from_slice(&text)?;
    let format = &json["format"];
    ensure!(*format == FORMAT, "{} has format {format}; expected {FORMAT}", path.display());
    Ok(serde_json::from_value(json)?)
}

/// Writes the raw results, the results page, the charts and the README's section below `root`.
fn publish(results: &Results, root: &Path) -> Result<()> {
    let pages = root.join("docs/performance");
    let images = root.join("docs/images");
    fs::create_dir_all(&pages)?;
    fs::create_dir_all(&images)?;
    fs::write(pages.join("results.json"), serde_json::to_string(results)? + "\n")?;
    fs::write(pages.join("results.md"), markdown::results_page(results))?;
    for part in results.parts() {
        fs::write(images.join(part.chart_file()), chart::draw(results, part))?;
    }
    let path = root.join("README.md");
    let readme = if path.exists() { Some(fs::read_to_string(&path)?) } else { None };
    Ok(fs::write(path, markdown::update_readme(readme.as_deref(), results)?)?)
}
