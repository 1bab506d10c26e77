//! Compares Coterie with etcd and Valkey on this machine: `cargo xtask compare`.
//!
//! For each part, the comparison starts and loads new clusters ([`testbed`]), and then runs several
//! rounds. In a round, the systems of each case ([`plan`]) run it one after the other. The last two
//! parts have their own loads: [`breadth`] times every kind of operation, and [`sustained`] is one
//! long run on each storage engine. The raw [`results`] are saved as
//! JSON after each part, and [`markdown`] and [`chart`] render them. `docs/performance.md` explains
//! the method.

mod breadth;
mod chart;
pub(crate) mod cluster;
mod etcd;
pub(crate) mod faults;
pub(crate) mod kv;
mod markdown;
pub(crate) mod minimal;
pub(crate) mod plan;
pub(crate) mod resp;
mod results;
pub(crate) mod setup;
mod sustained;
mod svg;
mod target;
mod testbed;
pub(crate) mod versus;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{env, fs};

use anyhow::{Context, Result, ensure};

use crate::compare::plan::{Case, Engine, KeyOrder, KeyspaceKind, Part, Product, System};
use crate::compare::results::{FORMAT, ProductInfo, Results};
use crate::compare::sustained::SustainedRun;
use crate::compare::testbed::Testbed;
use crate::process::find_in_path;

/// Where `.ci/install.sh peers` installs etcd and Valkey.
const PEERS_DIRECTORY: &str = "target/peers/bin";

/// The options of `cargo xtask compare`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Path of the coterie binary to measure.
    #[arg(long, value_name = "PATH", required_unless_present = "render")]
    binary: Option<PathBuf>,
    /// Also measure this previous coterie binary, except with regions or the sustained load.
    #[arg(long, value_name = "PATH")]
    baseline: Option<PathBuf>,
    /// Path of the etcd binary. Defaults to the one in target/peers/bin, or else in PATH.
    #[arg(long, value_name = "PATH")]
    etcd: Option<PathBuf>,
    /// Path of the valkey-server binary. Defaults to the one in target/peers/bin, or else in PATH.
    #[arg(long, value_name = "PATH")]
    valkey: Option<PathBuf>,
    /// Write README.md and docs/ in this directory instead of the repository.
    #[arg(long, value_name = "DIR")]
    output: Option<PathBuf>,
    /// Run only these parts, separated by commas.
    #[arg(long, value_name = "PART", value_delimiter = ',', requires = "output")]
    only: Vec<Part>,
    /// Run only the cases in the README, and write its table instead of the full results.
    #[arg(long)]
    readme: bool,
    /// Check that the comparison works, with one short round and short sustained runs.
    #[arg(long, requires = "output")]
    quick: bool,
    /// Measure each case this many times.
    #[arg(long, default_value_t = 3, default_value_if("quick", "true", "1"))]
    rounds: usize,
    /// Run each measurement for this long.
    #[arg(long, default_value = "5s", default_value_if("quick", "true", "300ms"))]
    #[arg(default_value_if("readme", "true", "3s"))]
    duration: humantime::Duration,
    /// Measure latency at these offered loads, in operations per second.
    #[arg(long, value_delimiter = ',', default_value = "1000,3000,10000")]
    rates: Vec<u32>,
    /// Run the sustained load for this long on each engine.
    #[arg(long, default_value = "10m", default_value_if("quick", "true", "3s"))]
    sustained_duration: humantime::Duration,
    /// Run the sustained load on these engines, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "sled,lsm")]
    engines: Vec<Engine>,
    /// Send the sustained load to this keyspace.
    #[arg(long, default_value = "quorum")]
    keyspace: KeyspaceKind,
    /// Write the keys of the sustained load in this order.
    #[arg(long, default_value = "random")]
    key_order: KeyOrder,
    /// Measure nothing, and write the tables and charts from this results.json.
    #[arg(long, value_name = "FILE")]
    render: Option<PathBuf>,
    #[command(flatten)]
    breadth: breadth::Args,
}

impl Args {
    /// Returns the directory below which the results are written.
    fn root(&self) -> &Path {
        self.output.as_deref().unwrap_or(Path::new("."))
    }

    /// Returns the selected parts.
    fn parts(&self) -> Vec<Part> {
        let mut parts = Part::ALL.to_vec();
        parts.retain(|part| self.only.is_empty() || self.only.contains(part));
        parts.retain(|&part| !self.readme || !self.cases(part).is_empty());
        parts
    }

    /// Returns the selected cases of a part.
    fn cases(&self, part: Part) -> Vec<Case> {
        let mut cases = part.cases(&self.rates);
        cases.retain(|case| case.is_in_readme || !self.readme);
        cases
    }

    /// Returns the systems that run a case.
    fn systems(&self, case: &Case) -> Vec<System> {
        let mut systems = vec![case.subject, case.reference];
        systems.dedup();
        if self.baseline.is_some() && case.subject.product == Product::Coterie {
            systems.push(System { product: Product::Baseline, ..case.subject });
        }
        systems
    }

    fn find_binary(&self, product: Product) -> Result<PathBuf> {
        match product {
            Product::Coterie | Product::Regions => self.binary.clone().context("pass --binary"),
            Product::Baseline => self.baseline.clone().context("pass --baseline"),
            Product::Etcd => self.etcd.clone().map_or_else(|| find_peer("etcd"), Ok),
            Product::Valkey => self.valkey.clone().map_or_else(|| find_peer("valkey-server"), Ok),
            Product::Minimal => Ok(env::current_exe()?),
        }
    }
}

fn find_peer(name: &str) -> Result<PathBuf> {
    let installed = Path::new(PEERS_DIRECTORY).join(name);
    let binary = if installed.is_file() { Some(installed) } else { find_in_path(name) };
    binary.with_context(|| format!("{name} was not found; run `bash .ci/install.sh peers`"))
}

/// Measures and writes the results. Afterward, fails if they include [failures](Results::failures).
pub(crate) async fn run(args: Args) -> Result<()> {
    let results = match &args.render {
        Some(path) => read_results(path)?,
        None => Comparison::new(&args)?.measure().await?,
    };
    publish(&results, &args)?;
    println!("{}", markdown::results_page(&results));
    println!("{}", markdown::breadth_page(&results).unwrap_or_default());
    let page = if args.readme { "README.md" } else { "docs/performance/results.md" };
    eprintln!("wrote {}", args.root().join(page).display());
    let failures = results.failures();
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

/// A run in progress.
struct Comparison<'a> {
    args: &'a Args,
    parts: Vec<Part>,
    /// The binary of every product that the parts need.
    binaries: BTreeMap<Product, PathBuf>,
    started: Instant,
    results: Results,
}

impl<'a> Comparison<'a> {
    fn new(args: &'a Args) -> Result<Self> {
        ensure!(args.rounds > 0, "--rounds must be at least 1");
        ensure!(!args.rates.contains(&0), "an offered load must be at least 1");
        ensure!(args.sustained_duration.as_secs() > 0, "--sustained-duration must be at least 1s");
        let parts = args.parts();
        let mut products = BTreeSet::from([Product::Coterie]);
        for case in parts.iter().flat_map(|&part| args.cases(part)) {
            products.extend(args.systems(&case).iter().map(|system| system.product));
        }
        if parts.contains(&Part::Breadth) {
            products.extend([Product::Etcd, Product::Valkey]);
            products.extend(args.baseline.is_some().then_some(Product::Baseline));
        }

        let mut results = Results {
            format: FORMAT,
            date: setup::today(),
            machine: setup::describe_machine(),
            rounds: args.rounds,
            seconds: args.duration.as_secs_f64(),
            ..Results::default()
        };
        let mut binaries = BTreeMap::new();
        for product in products {
            let binary = args.find_binary(product)?;
            let version = match product {
                Product::Minimal => String::new(),
                _ => setup::read_version(&binary)?,
            };
            let durability = cluster::describe_durability(product).to_owned();
            results.products.insert(product, ProductInfo { version, durability });
            binaries.insert(product, binary);
        }
        Ok(Comparison { args, parts, binaries, started: Instant::now(), results })
    }

    /// Measures the selected parts. An error in one of them does not stop the others.
    async fn measure(mut self) -> Result<Results> {
        for part in self.parts.clone() {
            self.log(part.title());
            let measured = match part {
                Part::Breadth => self.measure_breadth().await,
                Part::Sustained => self.measure_sustained().await,
                _ => self.measure_cases(part).await,
            };
            if let Err(error) = measured {
                self.record_error(part.title(), &error);
            }
            publish(&self.results, self.args)?;
        }
        Ok(self.results)
    }

    /// Runs all rounds of a part. Fails only if its clusters cannot be started and loaded.
    async fn measure_cases(&mut self, part: Part) -> Result<()> {
        let args = self.args;
        let cases = args.cases(part);
        let systems: BTreeSet<System> = cases.iter().flat_map(|case| args.systems(case)).collect();
        let mut testbed = Testbed::start(&systems, &self.binaries).await?;
        for round in 0..args.rounds {
            for (index, case) in cases.iter().enumerate() {
                self.measure_case(&mut testbed, case, round, round * cases.len() + index).await;
            }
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
        let mut systems = self.args.systems(case);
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
            self.log(&format!("round {}, {}, {}: {outcome}", round + 1, case.name, system.name()));
            self.results.record(case, system, result);
        }
    }

    async fn measure_breadth(&mut self) -> Result<()> {
        let measuring = breadth::measure(&self.args.breadth, &self.binaries, |line| self.log(line));
        self.results.breadth = Some(measuring.await?);
        Ok(())
    }

    /// Runs the sustained load on each engine. Fails only if the results cannot be written.
    async fn measure_sustained(&mut self) -> Result<()> {
        let args = self.args;
        let binary = args.find_binary(Product::Coterie)?;
        let seconds = args.sustained_duration.as_secs() as usize;
        for &engine in &args.engines {
            self.log(engine.name());
            let measuring =
                SustainedRun::measure(&binary, engine, args.keyspace, args.key_order, seconds);
            match measuring.await {
                Ok(run) => self.results.sustained.push(run),
                Err(error) => self.record_error(engine.name(), &error),
            }
            publish(&self.results, self.args)?;
        }
        Ok(())
    }

    fn record_error(&mut self, name: &str, error: &anyhow::Error) {
        let message = format!("{name}: {error:#}");
        self.log(&format!("FAILED: {message}"));
        self.results.errors.push(message);
    }

    fn log(&self, message: &str) {
        eprintln!("{:>4} s  {message}", self.started.elapsed().as_secs());
    }
}

fn read_results(path: &Path) -> Result<Results> {
    let text = fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    let json: serde_json::Value = serde_json::from_slice(&text)?;
    let format = &json["format"];
    ensure!(*format == FORMAT, "{} has format {format}; expected {FORMAT}", path.display());
    Ok(serde_json::from_value(json)?)
}

/// Writes the raw results, and either the README's section or the results page and its charts.
fn publish(results: &Results, args: &Args) -> Result<()> {
    let root = args.root();
    let pages = root.join("docs/performance");
    let json = serde_json::to_string(results)? + "\n";
    fs::create_dir_all(&pages)?;
    if args.readme {
        fs::write(pages.join("readme.json"), json)?;
        let section = markdown::readme_section(results);
        return markdown::write_section(&root.join("README.md"), "compare --readme", &section);
    }
    let images = root.join("docs/images");
    fs::create_dir_all(&images)?;
    fs::write(pages.join("results.json"), json)?;
    fs::write(pages.join("results.md"), markdown::results_page(results))?;
    if let Some(page) = markdown::breadth_page(results) {
        fs::write(pages.join("breadth.md"), page)?;
    }
    for part in results.parts() {
        if let Some(chart) = part.chart_file() {
            fs::write(images.join(chart), chart::draw(results, part))?;
        }
    }
    Ok(())
}
