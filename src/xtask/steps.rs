//! The steps of CI, of the extended checks and of a release, in the order in which they run.
//!
//! Steps run one at a time. The tests of real processes have timeouts, and would fail at random if
//! they shared the CPUs with a simulation or a compiler.

use std::collections::BTreeSet;
use std::env;

use anyhow::{Result, bail, ensure};

use crate::commands::{
    CARGO_TEST, ExternalCommand, build_test_binary, cargo_test, command, require, run_script,
};
use crate::soak;

/// Several times the duration of a typical step on two cores.
const DEFAULT_TIMEOUT_MINUTES: u32 = 30;

/// One check, or one part of a release.
pub(crate) struct Step {
    pub(crate) group: &'static str,
    pub(crate) name: &'static str,
    pub(crate) about: &'static str,
    pub(crate) timeout_minutes: u32,
    pub(crate) run: fn() -> Result<()>,
}

impl Step {
    const fn new(
        group: &'static str,
        name: &'static str,
        about: &'static str,
        run: fn() -> Result<()>,
    ) -> Step {
        Step { group, name, about, timeout_minutes: DEFAULT_TIMEOUT_MINUTES, run }
    }

    const fn timeout_minutes(self, timeout_minutes: u32) -> Step {
        Step { timeout_minutes, ..self }
    }

    /// Returns the command of `cargo xtask` that runs this step.
    pub(crate) fn command(&self) -> &'static str {
        if GROUPS_OUTSIDE_CI.contains(&self.group) { self.group } else { "ci" }
    }

    pub(crate) fn is_extended(&self) -> bool {
        self.group == "extended"
    }

    /// Returns whether `name` is the name of this step or of its group.
    pub(crate) fn matches(&self, name: &str) -> bool {
        self.name == name || self.group == name
    }
}

pub(crate) const STEPS: &[Step] = &[
    Step::new("lint", "format", "Check formatting", || command("cargo fmt --all --check").run()),
    Step::new("lint", "dependencies", "Check the dependency trees", check_dependencies),
    Step::new("lint", "features", "Check that releases have no test code", check_features),
    Step::new("lint", "deny", "Check licenses, sources and the layering of crates", || {
        run_script("deny.sh bans licenses sources")
    }),
    Step::new(
        "lint",
        "upgrade-patch",
        "Check that the patch of the step `upgrade` applies",
        || command("git apply --check tests/compatibility/next-version.patch").run(),
    ),
    Step::new("lint", "workflows", "Check the GitHub workflows", || run_script("workflows.sh")),
    Step::new("lint", "scripts", "Lint Python, shell and JavaScript", || run_script("scripts.sh")),
    Step::new("lint", "clippy", "Lint all targets", || {
        // `--all-targets` leaves out the test targets that have `test = false`, even if they are
        // also named. `--benches` includes the unit tests.
        let targets = "--features full-simulation --lib --bins --examples --benches --test *";
        command(&format!("cargo clippy --locked --workspace {targets} -- -D warnings")).run()
    }),
    Step::new("lint", "book", "Build the book and check its links", || run_script("book.sh")),
    Step::new("test", "build", "Build all tests", build_tests).timeout_minutes(60),
    Step::new("test", "cargo-test", "Run `cargo test`, with all packages and simulations", || {
        cargo_test("").run_tests()
    }),
    Step::new("test", "slow-units", "Run the unit tests that need optimization", || {
        run_unit_tests("--ignored")
    }),
    Step::new("test", "cluster", "Test real nodes through their public interfaces", || {
        cargo_test("--test cluster").run_tests()
    }),
    Step::new("test", "sim", "Simulate each kind of run", || {
        simulate(&env_or("COTERIE_SIM_SEEDS", "8"))
    }),
    Step::new("crash", "crash-sled", "Test crashes, power loss and corruption with sled", || {
        run_crash_tests("sled", "medium")
    }),
    Step::new("crash", "file-faults", "Corrupt the files of aged clusters", || {
        run_file_fault_tests("file_faults::sample")
    }),
    Step::new("crash", "full-disk", "Fill a real file system with each engine", || {
        require("root")?;
        ["sled", "lsm"].into_iter().try_for_each(|engine| {
            cargo_test("--test crash -- --ignored full_disk")
                .env("COTERIE_TEST_ENGINE", engine)
                .run_tests()
        })
    }),
    Step::new("integration", "alerts", "Test the alert rules", || run_script("alerts.sh")),
    Step::new("integration", "redis-differential", "Compare responses with those of Redis", || {
        prepare_redis_comparison()?.run_tests()
    }),
    Step::new("integration", "openapi", "Check the OpenAPI document against a cluster", || {
        run_script_with_binary("openapi.sh")
    }),
    Step::new("integration", "python-client", "Test the Python client and the shop", || {
        run_script_with_binary("python-client.sh")
    }),
    Step::new(
        "integration",
        "deployment",
        "Validate the Helm chart, and the systemd and cloud-init files",
        || run_script("deployment.sh"),
    ),
    Step::new("integration", "console", "Test the web console in Chromium", || {
        require("chromium")?;
        cargo_test("--test cluster page:: -- --ignored").run_tests()
    }),
    Step::new("integration", "readme", "Run the README's commands and its chaos tests", || {
        run_script_with_binary("readme.sh")
    }),
    Step::new("integration", "containers", "Test the image and restarts of containers", || {
        let others = EXTENDED_CONTAINER_TESTS.join(" --skip ");
        // The step `readme` runs the chaos test.
        prepare_container_tests(&format!("--skip chaos:: --skip {others}"))?.run_tests()
    }),
    // Otherwise, the build would count toward the duration and the timeout of another step.
    Step::new("extended", "prepare", "Build all tests", build_tests).timeout_minutes(60),
    // This step and the next resolve the same features, so they share the checked dependencies.
    Step::new("extended", "clippy-production", "Lint the code without its test features", || {
        command("cargo clippy --locked --workspace -- -D warnings").run()
    }),
    Step::new("extended", "rustdoc", "Build the API documentation", || {
        command("cargo doc --locked --workspace --no-deps").env("RUSTDOCFLAGS", "-D warnings").run()
    }),
    Step::new("extended", "advisories", "Check for security advisories", || {
        require("advisories")?;
        run_script("deny.sh advisories")
    }),
    Step::new("extended", "properties", "Run the unit and property tests with new seeds", || {
        run_unit_tests("--include-ignored")
    }),
    Step::new("extended", "sim-seeds", "Run every randomized simulation with new seeds", || {
        let seeds = env_or("COTERIE_SIM_SEEDS", "50");
        simulate(&seeds)?;
        cargo_test("--test simulation restores_match_their_model")
            .env("COTERIE_SIM_RESTORE_SEEDS", &env_or("COTERIE_SIM_RESTORE_SEEDS", "2000"))
            .run_tests()?;
        cargo_test("--test simulation first_start").run_tests()?;
        for (test, variable) in SEEDED_SCENARIOS {
            let tests = cargo_test(&format!("--test simulation {test}"));
            tests.env(variable, &env_or(variable, "10")).run_tests()?;
        }
        let seeds = env_or("COTERIE_RAFT_SEEDS", "200");
        cargo_test("--test raft fresh").env("COTERIE_RAFT_SEEDS", &seeds).run_tests()
    })
    .timeout_minutes(120),
    Step::new("extended", "planted", "Catch the planted bugs in random simulations", || {
        catch_planted_bugs("planted")
    }),
    Step::new("extended", "sim-scale", "Simulate 100 nodes that lose a zone", || {
        cargo_test("--test simulation scale:: -- --ignored --nocapture")
            .env("COTERIE_SIM_NODES", &env_or("COTERIE_SIM_NODES", "100"))
            .run_tests()
    }),
    Step::new("extended", "sim-other", "Run all other ignored simulations", || {
        catch_planted_bugs("--skip planted --skip scale::")
    }),
    Step::new("extended", "crash-seeds", "Run more rounds of the crash tests with sled", || {
        run_crash_tests("sled", "full")
    }),
    Step::new("extended", "crash-lsm", "Run the crash tests with the LSM engine", || {
        run_crash_tests("lsm", "medium")
    }),
    Step::new(
        "extended",
        "file-faults-all",
        "Cross all kinds of files with all disk faults",
        || {
            run_file_fault_tests(
                "file_faults:: lost_files:: --skip file_faults::sample --test-threads 1",
            )
        },
    )
    .timeout_minutes(45),
    Step::new("extended", "disk-advice", "Fill clusters and follow the advice of `status`", || {
        require("root")?;
        ["sled", "lsm"].into_iter().try_for_each(|engine| {
            cargo_test(
                "--test crash small_volumes -- --ignored --skip mostly_full --test-threads 1",
            )
            .env("COTERIE_TEST_ENGINE", engine)
            .run_tests()
        })
    }),
    Step::new("extended", "mostly-full", "Operate LSM nodes on volumes that are 70% full", || {
        require("root")?;
        cargo_test("--test crash mostly_full -- --ignored --nocapture").run_tests()
    })
    .timeout_minutes(60),
    Step::new("extended", "memory", "Check that both engines stay below --memory", || {
        slow_cluster_tests("memory::").run_tests()
    }),
    Step::new("extended", "backup-chain", "Restore a chain of 1,440 backups in 256 MiB", || {
        slow_cluster_tests("backup_chains::").run_tests()
    }),
    Step::new("extended", "regions", "Cut off, kill and restart a region under load", || {
        require("root iproute")?;
        cargo_test("--test cluster region_outage:: -- --ignored --nocapture").run_tests()
    }),
    Step::new("extended", "churn", "Create and expire two million keys with each engine", || {
        cargo_test("--test cluster churn:: -- --ignored --nocapture").run_tests()
    }),
    Step::new(
        "extended",
        "large-cluster",
        "Form and restart 50 nodes without IP fragments",
        || {
            require("root iproute nftables")?;
            cargo_test("--test cluster large_cluster:: -- --ignored --nocapture").run_tests()
        },
    ),
    Step::new("extended", "addresses", "Join nodes that listen on all interfaces", || {
        require("root iproute")?;
        slow_cluster_tests("addresses:: advertised::").run_tests()
    }),
    Step::new("extended", "large-shard", "Restart and rebuild a large shard under load", || {
        let keys = env_or("COTERIE_TEST_KEYS", "500000");
        slow_cluster_tests("rolling_restart::").env("COTERIE_TEST_KEYS", &keys).run_tests()
    }),
    Step::new("extended", "saturation", "Check that a saturated cluster holds no election", || {
        slow_cluster_tests("saturation::").run_tests()
    })
    .timeout_minutes(60),
    Step::new("extended", "repair-cost", "Count the bytes of background work at two sizes", || {
        run_scaled_cluster_tests("repair_cost::", "400000")
    }),
    Step::new("extended", "catch-up", "Catch up on 10,000 writes among a million keys", || {
        run_scaled_cluster_tests("catch_up::", "1000000")
    })
    .timeout_minutes(60),
    Step::new("extended", "large-values", "Store values of 8 MiB on the smallest nodes", || {
        slow_cluster_tests("large_values::").run_tests()
    }),
    Step::new("extended", "upgrade", "Upgrade to a binary with other formats under load", || {
        command(&format!("bash .ci/next-version.sh {CARGO_TEST}")).run_tests()
    })
    .timeout_minutes(60),
    Step::new(
        "extended",
        "upgrade-rc1",
        "Upgrade clusters of 0.1.0-rc.1 by following the guide",
        || upgrade_from("a1f034a2", "release_candidate::"),
    )
    .timeout_minutes(60),
    Step::new("extended", "upgrade-previous", "Upgrade a loaded cluster of 0.1.0", || {
        upgrade_from("13cd1f3c", "previous_release::")
    })
    .timeout_minutes(60),
    Step::new(
        "extended",
        "registers",
        "Check the histories of all clients under random faults",
        || command(&format!("bash .ci/registers.sh {CARGO_TEST}")).run_tests(),
    ),
    Step::new(
        "extended",
        "register-model",
        "Check the model of quorum writes within larger bounds",
        || cargo_test("--test register -- --ignored --nocapture").run_tests(),
    ),
    Step::new("extended", "cluster-other", "Run all other ignored cluster tests", || {
        let others = format!("--skip {}", CLUSTER_TESTS_WITH_OWN_STEP.join(" --skip "));
        slow_cluster_tests(&others).run_tests()
    }),
    Step::new("extended", "redis-seeds", "Compare with Redis, with new seeds", || {
        prepare_redis_comparison()?.env("COTERIE_REDIS_SEEDS", "60").run_tests()
    }),
    Step::new("extended", "redis-clients", "Run real Redis clients and applications", || {
        run_script_with_binary("redis-clients.sh")
    }),
    Step::new("extended", "s3", "Store backups in an S3 server", || {
        command(&format!("bash .ci/with-s3.sh {CARGO_TEST} --lib real_s3 -- --ignored --nocapture"))
            .run_tests()
    }),
    Step::new("extended", "rust-client", "Run the standalone Rust client example", || {
        run_script_with_binary("rust-client.sh")
    }),
    Step::new("extended", "retries", "Run the Go and JavaScript examples under kills", || {
        run_script_with_binary("retries.sh")
    }),
    Step::new("extended", "openapi-go", "Generate, compile and run a Go client", || {
        run_script_with_binary("openapi-go.sh")
    }),
    Step::new("extended", "containers-all", "Run all container tests", || {
        prepare_container_tests("")?.run_tests()
    }),
    Step::new("extended", "soak", "Run the soak test for three minutes", soak::run_briefly),
    Step::new("extended", "soak-planted", "Soak a server with bugs", soak::catch_planted_bugs),
    Step::new("extended", "fuzz", "Fuzz each decoder of untrusted input", || {
        run_script("fuzz.sh --dev")
    }),
    Step::new("extended", "install", "Install the Debian package and form a cluster", || {
        run_script_with_binary("package.sh")
    }),
    Step::new("extended", "kubernetes", "Operate the Helm chart on Kubernetes under load", || {
        run_script_with_binary("kubernetes.sh")
    })
    .timeout_minutes(60),
    Step::new("extended", "macos-check", "Type-check the server and all tests for macOS", || {
        run_script("cross.sh macos")
    }),
    Step::new("extended", "arm64", "Run an emulated arm64 node in an x86-64 cluster", || {
        run_script_with_binary("cross.sh arm64")
    })
    .timeout_minutes(60),
    Step::new("extended", "quick-start", "Time `cargo run` and `cargo test` from scratch", || {
        run_script("quick-start.sh")
    })
    .timeout_minutes(60),
    Step::new("dist", "packages", "Build the tarball and the Debian package", || {
        run_script("dist.sh packages")
    })
    .timeout_minutes(120),
    Step::new("dist", "crates", "Package the client crates, and build them", || {
        command("cargo package --locked -p coterie-primitives -p coterie-proto -p coterie-client")
            .run()
    }),
    Step::new("dist", "image", "Build and start the image", || run_script("dist.sh image")),
    Step::new("dist", "wheel", "Build the Python wheel, and use it with the tarball", || {
        run_script("dist.sh wheel")
    }),
    Step::new("dist", "chart", "Package the Helm chart", || run_script("dist.sh chart")),
    Step::new("dist", "book-archive", "Package the book", || run_script("dist.sh book")),
    Step::new("dist", "checksums", "Write SHA256SUMS", || run_script("dist.sh checksums")),
    Step::new("dist", "install-packages", "Install the Debian package and the tarball", || {
        run_script("package.sh --built")
    }),
    Step::new("dist", "install-chart", "Install the packaged chart on Kubernetes", || {
        run_script("dist.sh install-chart")
    })
    .timeout_minutes(60),
    Step::new("publish", "draft", "Attach target/packages to a draft release on GitHub", || {
        run_script("dist.sh draft")
    }),
    Step::new("publish", "push-image", "Push the images in target/packages to a registry", || {
        run_script("dist.sh push-image")
    }),
];

/// The groups that `cargo xtask ci` leaves out. Each runs only through the command of its name.
const GROUPS_OUTSIDE_CI: [&str; 3] = ["extended", "dist", "publish"];

/// The crates that each package must not depend on, even indirectly, outside its tests.
const FORBIDDEN_DEPENDENCIES: [(&str, &[&str]); 4] = [
    ("coterie-client", &["sled", "lsm-tree", "chitchat", "clap", "rcgen", "zstd"]),
    ("coterie-core", &["tokio", "async-std", "smol", "async-executor", "futures-executor"]),
    ("coterie-server", &["coterie-test-support", "proptest", "raft", "stateright"]),
    ("coterie-bench", &["coterie-test-support"]),
];

/// The features for tests, each with the packages whose builds must not enable it. No build outside
/// the tests has planted bugs or test hooks, and no released binary has a clock that can be paused.
const TEST_FEATURES: [(&str, &str); 2] =
    [("testing", "--workspace"), ("test-util", "-p coterie-server -p coterie-bench")];

/// The ignored cluster tests that `cluster-other` leaves to other steps.
const CLUSTER_TESTS_WITH_OWN_STEP: [&str; 16] = [
    "addresses::",
    "advertised::",
    "backup_chains::",
    "churn::",
    "differential::",
    "large_cluster::",
    "large_values::",
    "memory::",
    "page::",
    "previous_release::",
    "region_outage::",
    "registers::",
    "release_candidate::",
    "rolling_restart::",
    "saturation::",
    "upgrade::",
];

/// The container tests that CI leaves out. It covers their subjects with processes or simulations.
const EXTENDED_CONTAINER_TESTS: [&str; 4] = ["bank::", "growth::", "recovery::", "upgrade::"];

/// The directed simulations with random faults, and the variables that set their numbers of seeds.
const SEEDED_SCENARIOS: [(&str, &str); 6] = [
    ("conditional_updates_of_fields", "COTERIE_SIM_FIELD_SEEDS"),
    ("keys_are_registers_under", "COTERIE_SIM_STAMP_SEEDS"),
    ("calls_are_linearizable", "COTERIE_SIM_PROCEDURE_SEEDS"),
    ("streams_survive", "COTERIE_SIM_STREAM_SEEDS"),
    ("tagged_writes_match", "COTERIE_SIM_TAG_SEEDS"),
    ("transfers_across_shards", "COTERIE_SIM_BANK_SEEDS"),
];

/// How many lines of output to print when the planted-bug tests fail.
const FAILURE_LINES_SHOWN: usize = 100;

fn env_or(name: &str, default: &str) -> String {
    env::var(name).unwrap_or_else(|_| default.to_owned())
}

/// Builds all test targets with one command, so that they compile in parallel.
fn build_tests() -> Result<()> {
    cargo_test("--no-run --lib --test *").run()
}

/// Runs the cluster tests that match `filter`, with the binary of an earlier commit.
fn upgrade_from(commit: &str, filter: &str) -> Result<()> {
    command(&format!("bash .ci/old-version.sh {commit} {filter} {CARGO_TEST}")).run_tests()
}

/// Runs a script that needs the `coterie` binary.
fn run_script_with_binary(script: &str) -> Result<()> {
    build_test_binary()?;
    run_script(script)
}

/// Checks [`FORBIDDEN_DEPENDENCIES`], and lists the crates that are used in several versions.
fn check_dependencies() -> Result<()> {
    let tree = |arguments: &str| {
        command(&format!("cargo tree --locked -e normal --prefix none {arguments}")).read_stdout()
    };
    for (package, forbidden) in FORBIDDEN_DEPENDENCIES {
        let crates = tree(&format!("-p {package}"))?;
        let names: BTreeSet<&str> =
            crates.lines().filter_map(|line| line.split(' ').next()).collect();
        if let Some(dependency) = forbidden.iter().copied().find(|name| names.contains(name)) {
            bail!("{package} must not depend on {dependency}; see `cargo tree -i {dependency}`");
        }
        println!("{package} consists of {} crates", names.len());
    }
    let duplicates = tree("-p coterie-server --duplicates --depth 0")?;
    let duplicates: BTreeSet<&str> = duplicates.lines().filter(|line| !line.is_empty()).collect();
    println!("{} versions of crates that appear more than once in the tree:", duplicates.len());
    duplicates.iter().for_each(|line| println!("  {line}"));
    Ok(())
}

/// Checks [`TEST_FEATURES`]. `cargo build` and `cargo install` ignore dev-dependencies, and enable a
/// subset of the features that the selected packages enable together.
fn check_features() -> Result<()> {
    for (feature, packages) in TEST_FEATURES {
        let tree = format!("cargo tree --locked {packages} -e normal --prefix none");
        for line in command(&format!("{tree} --format {{f}};{{p}}")).read_stdout()?.lines() {
            let Some((features, package)) = line.split_once(';') else { continue };
            ensure!(
                !features.split(',').any(|name| name == feature),
                "`cargo build {packages}` must not enable the feature `{feature}` of {package}"
            );
        }
    }
    Ok(())
}

/// Runs unit tests, except the one that needs an S3 server and the one that only prints a table.
fn run_unit_tests(options: &str) -> Result<()> {
    cargo_test(&format!("--lib -- {options} --skip real_s3 --skip print_balance_table")).run_tests()
}

/// Selects ignored cluster tests. They run one at a time, because they time out if they compete for
/// a few cores.
fn slow_cluster_tests(filters: &str) -> ExternalCommand {
    cargo_test(&format!("--test cluster -- --ignored --nocapture --test-threads 1 {filters}"))
}

/// Runs cluster tests of which CI runs a small version, one at a time and with more keys.
fn run_scaled_cluster_tests(filter: &str, default_keys: &str) -> Result<()> {
    cargo_test(&format!("--test cluster -- --nocapture --test-threads 1 {filter}"))
        .env("COTERIE_TEST_KEYS", &env_or("COTERIE_TEST_KEYS", default_keys))
        .run_tests()
}

fn prepare_redis_comparison() -> Result<ExternalCommand> {
    require("redis")?;
    Ok(slow_cluster_tests("differential::"))
}

fn prepare_container_tests(filters: &str) -> Result<ExternalCommand> {
    require("docker compose")?;
    build_test_binary()?;
    Ok(cargo_test(&format!("--test containers -- --include-ignored --nocapture {filters}")))
}

fn run_crash_tests(engine: &str, rounds: &str) -> Result<()> {
    cargo_test("--test crash -- --nocapture")
        .env("COTERIE_TEST_ENGINE", engine)
        .env("COTERIE_CRASH_ROUNDS", &env_or("COTERIE_CRASH_ROUNDS", rounds))
        .run_tests()
}

fn run_file_fault_tests(filters: &str) -> Result<()> {
    cargo_test(&format!("--test crash -- --ignored --nocapture {filters}")).run_tests()
}

fn simulate(seeds: &str) -> Result<()> {
    ["quorum", "strong", "ring", "regions", "operations"].into_iter().try_for_each(|kind| {
        cargo_test("--test simulation fresh -- --nocapture")
            .env("COTERIE_SIM_KIND", kind)
            .env("COTERIE_SIM_SEEDS", seeds)
            .run_tests()
    })
}

/// Runs the ignored simulations that match `filters`, and prints the seed that caught each bug.
/// The panics that the bugs cause are expected, so other output is shown only on failure.
fn catch_planted_bugs(filters: &str) -> Result<()> {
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
    ensure!(caught > 0, "the tests reported no planted bug as caught");
    Ok(())
}
