//! The CI steps, in the order in which they run.
//!
//! Steps run one at a time. The tests of real processes have timeouts, and would fail at random if
//! they shared the CPUs with a simulation or a compiler.

use std::collections::BTreeSet;
use std::{env, fs};

use crate::commands::{CARGO_TEST, cargo_test, command, is_installed, is_root, run_script};
use crate::error::{Error, Result};
use crate::soak;

/// One CI step.
pub(crate) struct Step {
    pub(crate) group: &'static str,
    pub(crate) name: &'static str,
    pub(crate) about: &'static str,
    /// Returns why the step cannot run on this machine, or `None` if it can.
    pub(crate) skip_reason: fn() -> Option<&'static str>,
    pub(crate) run: fn() -> Result,
}

impl Step {
    const fn new(
        group: &'static str,
        name: &'static str,
        about: &'static str,
        run: fn() -> Result,
    ) -> Step {
        Step { group, name, about, skip_reason: || None, run }
    }

    const fn skip_if(self, skip_reason: fn() -> Option<&'static str>) -> Step {
        Step { skip_reason, ..self }
    }

    /// Returns whether `name` is the name of this step or of its group.
    pub(crate) fn matches(&self, name: &str) -> bool {
        self.name == name || self.group == name
    }
}

pub(crate) const STEPS: &[Step] = &[
    Step::new("lint", "format", "Check formatting", || command("cargo fmt --all --check").run()),
    Step::new("lint", "readme", "Check that the README documents `cargo test`", check_readme),
    Step::new("lint", "dependencies", "Check the dependency trees", check_dependencies),
    Step::new("lint", "features", "Check that releases have no test code", check_features),
    Step::new("lint", "deny", "Check licenses, sources and the layering of crates", || {
        run_script("deny.sh bans licenses sources")
    })
    .skip_if(|| needs_conda_tools(&["cargo-deny"], "needs micromamba or cargo-deny")),
    Step::new("lint", "workflows", "Check the GitHub workflows", || run_script("workflows.sh"))
        .skip_if(|| needs_conda_tools(&["actionlint", "shellcheck"], "needs micromamba")),
    Step::new("lint", "clippy", "Lint all targets", || {
        // `--all-targets` leaves out the test targets that have `test = false`, even if they are
        // also named. `--benches` includes the unit tests.
        let targets = "--lib --bins --examples --benches --test *";
        command(&format!("cargo clippy --locked --workspace {targets} -- -D warnings")).run()
    }),
    // This step and the next resolve the same features, so they share the checked dependencies.
    Step::new("lint", "clippy-production", "Lint the code without its test features", || {
        command("cargo clippy --locked --workspace -- -D warnings").run()
    }),
    Step::new("lint", "rustdoc", "Build the API documentation", || {
        command("cargo doc --locked --workspace --no-deps").env("RUSTDOCFLAGS", "-D warnings").run()
    }),
    Step::new("lint", "book", "Build the book and check its links", || run_script("book.sh"))
        .skip_if(|| {
            needs_conda_tools(&["mdbook", "lychee"], "needs micromamba, or mdbook and lychee")
        }),
    // The `sim` group runs the new seeds, so this step leaves them out. `.ci/run` does the same.
    Step::new("test", "test", "Run the unit, doc and short cluster tests", || {
        cargo_test("").env("COTERIE_SIM_SEEDS", "0").env("COTERIE_RAFT_SEEDS", "0").run_tests()
    }),
    Step::new("cluster", "growth", "Scale a cluster out and in under load", || {
        cargo_test("--test cluster -- --ignored growth").run_tests()
    }),
    Step::new("cluster", "memory", "Check that nodes stay below --memory", || {
        let options = "--ignored --nocapture --test-threads 1 --skip smallest_limit";
        cargo_test(&format!("--test cluster -- {options} --skip lsm_node memory::")).run_tests()
    }),
    Step::new("cluster", "memory-lsm", "Run the same memory workloads with the LSM engine", || {
        cargo_test("--test cluster -- --ignored --nocapture memory::lsm_node").run_tests()
    }),
    Step::new("cluster", "regions", "Cut off, kill and restart a region under load", || {
        run_script("install.sh iproute")?;
        cargo_test("--test cluster region_outage:: -- --ignored --nocapture").run_tests()
    })
    .skip_if(needs_root),
    Step::new("sim", "sim-quorum", "Simulate quorum keyspaces", || {
        simulate("quorum", &env_or("COTERIE_SIM_SEEDS", "200"))
    }),
    Step::new("sim", "sim-strong", "Simulate strong keyspaces", || {
        simulate("strong", &env_or("COTERIE_SIM_STRONG_SEEDS", "200"))
    }),
    Step::new("sim", "sim-ring", "Simulate ring changes", || {
        simulate("ring", &env_or("COTERIE_SIM_RING_SEEDS", "100"))
    }),
    Step::new("sim", "sim-regions", "Simulate several regions", || {
        simulate("regions", &env_or("COTERIE_SIM_REGIONS_SEEDS", "40"))
    }),
    Step::new("sim", "sim-operations", "Simulate operator actions", || {
        simulate("operations", &env_or("COTERIE_SIM_OPERATIONS_SEEDS", "20"))
    }),
    Step::new("sim", "sim-raft", "Simulate the Raft core", || {
        cargo_test("--test raft fresh -- --nocapture")
            .env("COTERIE_RAFT_SEEDS", &env_or("COTERIE_RAFT_SEEDS", "200"))
            .run_tests()
    }),
    Step::new(
        "sim",
        "planted",
        "Catch the bugs planted in Raft, ring changes and siblings",
        || catch_planted_bugs(&CORE_PLANTED_TESTS.join(" ")),
    ),
    Step::new("sim", "planted-other", "Run the other slow tests of planted bugs", || {
        catch_planted_bugs(&format!("planted --skip {}", CORE_PLANTED_TESTS.join(" --skip ")))
    }),
    Step::new("crash", "crash-sled", "Test crashes, power loss and corruption with sled", || {
        run_crash_tests("sled")
    }),
    Step::new("crash", "crash-lsm", "Run the same tests with the LSM engine", || {
        run_crash_tests("lsm")
    }),
    Step::new("crash", "full-disk", "Fill a real file system with each engine", || {
        ["sled", "lsm"].into_iter().try_for_each(|engine| {
            cargo_test("--test crash -- --ignored full_disk")
                .env("COTERIE_TEST_ENGINE", engine)
                .run_tests()
        })
    })
    .skip_if(needs_root),
    Step::new("integration", "soak", "Run the soak test for three minutes", soak::run_briefly)
        .skip_if(needs_root),
    Step::new("integration", "s3", "Store backups in an S3 server", || {
        command(&format!("bash .ci/with-s3.sh {CARGO_TEST} --lib real_s3 -- --ignored --nocapture"))
            .run_tests()
    })
    .skip_if(|| (!is_installed("micromamba")).then_some("needs micromamba")),
    Step::new("integration", "alerts", "Test the alert rules", || run_script("alerts.sh"))
        .skip_if(|| needs_debian_tool("promtool", "needs promtool")),
    Step::new("integration", "redis-differential", "Compare responses with those of Redis", || {
        run_script("install.sh redis")?;
        cargo_test("--test cluster differential -- --ignored --nocapture").run_tests()
    })
    .skip_if(needs_redis),
    Step::new("integration", "redis-clients", "Run real Redis clients and applications", || {
        run_script("install.sh redis")?;
        run_script("install.sh haproxy")?;
        run_script("install.sh sidekiq")?;
        build_binary()?;
        run_script("redis-clients.sh")
    })
    .skip_if(|| {
        needs_redis()
            .or_else(|| needs_debian_tool("haproxy", "needs haproxy"))
            .or_else(|| needs_conda_tools(&["sidekiq"], "needs micromamba or sidekiq"))
    }),
    Step::new("integration", "openapi", "Check the OpenAPI document against a cluster", || {
        run_script("install.sh venv")?;
        build_binary()?;
        run_script("openapi.sh")
    })
    .skip_if(|| needs_debian_tool("python3", "needs python3")),
    Step::new("integration", "rust-client", "Run the standalone Rust client example", || {
        build_binary()?;
        run_script("rust-client.sh")
    }),
    Step::new("integration", "python-client", "Test the Python client and the shop", || {
        run_script("install.sh venv")?;
        build_binary()?;
        run_script("python-client.sh")
    })
    .skip_if(|| needs_debian_tool("python3", "needs python3")),
    Step::new("integration", "retries", "Run the Go and JavaScript examples under kills", || {
        build_binary()?;
        run_script("retries.sh")
    })
    .skip_if(|| needs_conda_tools(&["go", "node"], "needs micromamba, or go and node")),
    Step::new(
        "integration",
        "deployment",
        "Validate the Helm chart, and the systemd and cloud-init files",
        || {
            run_script("install.sh systemd")?;
            run_script("deployment.sh")
        },
    )
    .skip_if(needs_root_and_helm),
    Step::new("integration", "console", "Test the web console in Chromium", || {
        run_script("install.sh chromium")?;
        cargo_test("--test cluster page:: -- --ignored").run_tests()
    })
    .skip_if(|| needs_debian_tool("chromedriver", "needs chromedriver")),
    Step::new("chaos", "containers", "Kill, pause and partition containers under load", || {
        command("docker version").run()?;
        run_script("install.sh compose")?;
        let mut arguments = "--test containers -- --include-ignored --nocapture".to_owned();
        for filter in env_or("COTERIE_CHAOS_SKIP", "").split_whitespace() {
            arguments += &format!(" --skip {filter}");
        }
        cargo_test(&arguments).run_tests()
    })
    .skip_if(docker_is_disabled),
    Step::new("nightly", "advisories", "Check for security advisories", || {
        run_script("deny.sh advisories")
    }),
    Step::new("nightly", "churn", "Create and expire two million keys with each engine", || {
        cargo_test("--test cluster churn:: -- --ignored --nocapture").run_tests()
    }),
    Step::new("nightly", "openapi-go", "Generate, compile and run a Go client", || {
        run_script("install.sh venv")?;
        run_script("install.sh openapi-go")?;
        build_binary()?;
        run_script("openapi-go.sh")
    })
    .skip_if(|| needs_debian_tool("go", "needs go")),
    Step::new("nightly", "large-removals", "Remove more elements than a log entry holds", || {
        cargo_test("--test cluster collections::removals -- --ignored").run_tests()
    }),
    Step::new("nightly", "idle", "Measure the cost of 500 idle strong keyspaces", || {
        cargo_test("--release --test cluster idle:: -- --ignored --nocapture").run_tests()
    }),
    Step::new("nightly", "sim-operations-long", "Simulate many more operator actions", || {
        simulate("operations", &env_or("COTERIE_SIM_OPERATIONS_SEEDS", "2000"))?;
        cargo_test("--test simulation tagged_writes_match")
            .env("COTERIE_SIM_TAG_SEEDS", "50")
            .run_tests()?;
        cargo_test("--test simulation operator_actions_ -- --ignored --nocapture").run_tests()
    }),
    Step::new(
        "nightly",
        "sim-streams",
        "Simulate streams and their backups with more seeds",
        || {
            cargo_test("--test simulation streams_survive -- --nocapture")
                .env("COTERIE_SIM_STREAM_SEEDS", &env_or("COTERIE_SIM_STREAM_SEEDS", "500"))
                .run_tests()
        },
    ),
    Step::new("nightly", "sim-rollbacks", "Simulate restores from volume snapshots", || {
        cargo_test("--test simulation rollbacks:: -- --ignored").run_tests()
    }),
    Step::new("nightly", "sim-scale", "Simulate 300 nodes that lose a zone", || {
        cargo_test("--release --test simulation scale:: -- --ignored --nocapture").run_tests()
    }),
    Step::new("nightly", "large-cluster", "Form and restart 50 nodes without IP fragments", || {
        run_script("install.sh iproute")?;
        run_script("install.sh nftables")?;
        cargo_test("--release --test cluster large_cluster:: -- --ignored --nocapture").run_tests()
    })
    .skip_if(needs_root),
    Step::new("nightly", "large-shard", "Restart and rebuild a shard of five million keys", || {
        cargo_test("--release --test cluster rolling_restart:: -- --ignored --nocapture")
            .run_tests()
    }),
    Step::new("nightly", "many-watches", "Serve 10,000 watches from one node", || {
        cargo_test("--release --test cluster many_watches:: -- --ignored").run_tests()
    }),
    Step::new("nightly", "small-memory", "Check that sled stays below --memory 256MiB", || {
        cargo_test("--test cluster -- --ignored --nocapture smallest_limit").run_tests()
    }),
    // These tests time out if they compete for a few cores.
    Step::new("nightly", "large-values", "Store values of 8 MiB on the smallest nodes", || {
        let options = "--ignored --nocapture --test-threads 1";
        cargo_test(&format!("--release --test cluster redis::large_values:: -- {options}"))
            .run_tests()
    }),
    Step::new("nightly", "soak-planted", "Soak a server with bugs", soak::catch_planted_bugs)
        .skip_if(needs_root),
    Step::new("nightly", "fuzz", "Fuzz each decoder of untrusted input", || run_script("fuzz.sh")),
    Step::new("nightly", "install", "Install the Debian package and form a cluster", || {
        run_script("install.sh debootstrap")?;
        run_script("package.sh")
    })
    .skip_if(|| docker_is_disabled().or_else(needs_root)),
    Step::new("nightly", "kubernetes", "Operate the Helm chart on Kubernetes under load", || {
        for software in ["iproute", "nftables"] {
            run_script(&format!("install.sh {software}"))?;
        }
        build_binary()?;
        run_script("kubernetes.sh")
    })
    .skip_if(needs_root),
    Step::new("dist", "packages", "Build the tarball and the Debian package", || {
        run_script("dist.sh")
    }),
    Step::new("release", "crates", "Package the client crates, and build them", || {
        command("cargo package --locked -p coterie-primitives -p coterie-proto -p coterie-client")
            .run()
    }),
    Step::new("release", "image", "Build the container image", || run_script("release.sh image")),
    Step::new("release", "chart", "Package the Helm chart", || run_script("release.sh chart")),
    Step::new("release", "book-archive", "Package the book", || run_script("release.sh book")),
    Step::new("publish", "draft", "Attach target/packages to a draft release on GitHub", || {
        run_script("release.sh draft")
    }),
];

/// The groups that `cargo xtask ci` leaves out. Each runs only through the command of its name.
pub(crate) const GROUPS_OUTSIDE_CI: [&str; 4] = ["nightly", "dist", "release", "publish"];

/// The crates that each package must not depend on, even indirectly, outside its tests.
const FORBIDDEN_DEPENDENCIES: [(&str, &[&str]); 4] = [
    ("coterie-client", &["sled", "lsm-tree", "chitchat", "clap", "rcgen", "zstd"]),
    ("coterie-core", &["tokio", "async-std", "smol", "async-executor", "futures-executor"]),
    ("coterie", &["coterie-test-support", "proptest", "raft"]),
    ("coterie-bench", &["coterie-test-support"]),
];

/// The features that compile planted bugs, test hooks or a clock that can be paused.
const TEST_FEATURES: [&str; 2] = ["testing", "test-util"];

/// The slow tests of planted bugs that `.ci/run` includes.
const CORE_PLANTED_TESTS: [&str; 4] = [
    "planted_strong_keyspace_bugs",
    "planted_ring_change_bugs",
    "planted_context_bugs",
    "planted_sibling_bugs",
];

/// How many lines of output to print when the planted-bug tests fail.
const FAILURE_LINES_SHOWN: usize = 100;

fn env_or(name: &str, default: &str) -> String {
    env::var(name).unwrap_or_else(|_| default.to_owned())
}

fn needs_root() -> Option<&'static str> {
    (!is_root()).then_some("needs root")
}

fn needs_root_and_helm() -> Option<&'static str> {
    needs_root().or_else(|| needs_conda_tools(&["helm"], "needs micromamba or helm"))
}

fn needs_redis() -> Option<&'static str> {
    needs_debian_tool("redis-server", "needs redis-server")
}

/// Returns `reason` unless `tool` is installed or can be installed with apt.
fn needs_debian_tool(tool: &str, reason: &'static str) -> Option<&'static str> {
    (!is_installed(tool) && !is_root()).then_some(reason)
}

/// Returns `reason` unless `tools` are installed or can be installed with micromamba.
fn needs_conda_tools(tools: &[&str], reason: &'static str) -> Option<&'static str> {
    (!is_installed("micromamba") && !tools.iter().copied().all(is_installed)).then_some(reason)
}

fn docker_is_disabled() -> Option<&'static str> {
    (env_or("COTERIE_CI_WITHOUT_DOCKER", "") == "1").then_some("COTERIE_CI_WITHOUT_DOCKER=1")
}

/// Builds the `coterie` binary as part of the test build. `cargo build` would compile it again with
/// different features.
fn build_binary() -> Result {
    cargo_test("--test cluster --no-run").run()
}

fn check_readme() -> Result {
    let is_documented = fs::read_to_string("README.md")?.lines().any(|line| line == "cargo test");
    if is_documented { Ok(()) } else { Err(Error::TestCommandNotInReadme) }
}

/// Checks [`FORBIDDEN_DEPENDENCIES`], and lists the crates that are used in several versions.
fn check_dependencies() -> Result {
    let tree = |arguments: &str| {
        command(&format!("cargo tree --locked -e normal --prefix none {arguments}")).read_stdout()
    };
    for (package, forbidden) in FORBIDDEN_DEPENDENCIES {
        let crates = tree(&format!("-p {package}"))?;
        let names: BTreeSet<&str> =
            crates.lines().filter_map(|line| line.split(' ').next()).collect();
        if let Some(dependency) = forbidden.iter().copied().find(|name| names.contains(name)) {
            return Err(Error::ForbiddenDependency { package, dependency });
        }
        println!("{package} consists of {} crates", names.len());
    }
    let duplicates = tree("-p coterie --duplicates --depth 0")?;
    let duplicates: BTreeSet<&str> = duplicates.lines().filter(|line| !line.is_empty()).collect();
    println!("{} versions of crates that appear more than once in the tree:", duplicates.len());
    duplicates.iter().for_each(|line| println!("  {line}"));
    Ok(())
}

/// Checks that only dev-dependencies enable [`TEST_FEATURES`]. `cargo build` and `cargo install`
/// ignore dev-dependencies, and enable a subset of the features of the whole workspace.
fn check_features() -> Result {
    let tree = "cargo tree --locked --workspace -e normal --prefix none --format {f};{p}";
    for line in command(tree).read_stdout()?.lines() {
        let Some((features, package)) = line.split_once(';') else { continue };
        if let Some(feature) = features.split(',').find(|name| TEST_FEATURES.contains(name)) {
            return Err(Error::TestFeatureInRelease {
                package: package.to_owned(),
                feature: feature.to_owned(),
            });
        }
    }
    Ok(())
}

fn run_crash_tests(engine: &str) -> Result {
    cargo_test("--test crash -- --nocapture")
        .env("COTERIE_TEST_ENGINE", engine)
        .env("COTERIE_CRASH_ROUNDS", &env_or("COTERIE_CRASH_ROUNDS", "full"))
        .run_tests()
}

fn simulate(kind: &str, seeds: &str) -> Result {
    cargo_test("--test simulation fresh -- --nocapture")
        .env("COTERIE_SIM_KIND", kind)
        .env("COTERIE_SIM_SEEDS", seeds)
        .run_tests()
}

/// Runs the slow planted-bug tests that match `filters`, and prints the seed that caught each bug.
/// The panics that the bugs cause are expected, so other output is shown only on failure.
fn catch_planted_bugs(filters: &str) -> Result {
    let mut output = Vec::new();
    let arguments = format!("--test simulation -- --ignored --nocapture {filters}");
    let result = cargo_test(&arguments).env("RUST_BACKTRACE", "0").run_tests_with_output(|line| {
        if line.contains("was caught by") || line.starts_with("test ") {
            println!("{line}");
        }
        output.push(line.to_owned());
    });
    if result.is_err() {
        println!("{}", output[output.len().saturating_sub(FAILURE_LINES_SHOWN)..].join("\n"));
        return result;
    }
    let caught = output.iter().filter(|line| line.contains("was caught by")).count();
    println!("{caught} planted bugs were caught");
    if caught > 0 { Ok(()) } else { Err(Error::NoPlantedBugCaught) }
}
