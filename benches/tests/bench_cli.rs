//! Tests what `coterie-bench compare` writes, from saved results and without starting servers.

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use serde_json::{Value, json};

const README: &str = include_str!("../../README.md");

fn system(product: &str) -> Value {
    json!({"product": product, "keyspace": "strong", "client": "grpc", "is_flushing": false})
}

/// Returns the results of a product that has the given throughput in each of two rounds.
fn series(part: &str, rate: Option<u32>, product: &str, per_second: [f64; 2]) -> Value {
    let latency = json!({"p50_ms": 1.0, "p99_ms": 5.0});
    let rounds = per_second.map(|per_second| {
        json!({"Ok": {
            "per_second": per_second, "cpu_us": 10.0, "read": latency, "write": latency, "errors": 0,
        }})
    });
    let case = json!({
        "part": part, "name": format!("{part} case"), "subject": system("coterie"),
        "reference": system("etcd"), "read_ratio": 0.5, "callers": 64, "pipeline_depth": 1,
        "rate": rate, "is_in_readme": rate.is_none(),
    });
    json!({"case": case, "system": system(product), "rounds": rounds})
}

/// Returns a sustained run of two seconds, which wrote five bytes for each byte that it stored.
fn sustained(engine: &str, successes: [u64; 2]) -> Value {
    let disk_write_bytes = successes.iter().sum::<u64>() * 116 * 3 * 5;
    let seconds = successes.map(|successes| {
        let p99_ms = (successes > 0).then_some(20.0);
        json!({"successes": successes, "rejected": 4, "unknown": 0, "p99_ms": p99_ms})
    });
    json!({
        "engine": engine, "keyspace": "quorum", "key_order": "random",
        "disk_write_bytes": disk_write_bytes,
        "timeline": {"seconds": seconds, "longest_gap_seconds": 0.25, "unknown_example": null},
    })
}

fn sample_results() -> Value {
    let mut failed = series("operations", None, "etcd", [0.0; 2]);
    failed["rounds"] = json!([{"Err": "a server exited"}]);
    let mut alone = series("quorum", None, "coterie", [7000.0; 2]);
    alone["case"]["reference"] = system("coterie");
    let product = json!({"version": "1.2.3", "durability": "Synced"});
    json!({
        "format": 2, "date": "2026-01-01", "machine": "2 cores", "rounds": 2, "seconds": 1.0,
        "products": {"coterie": product, "etcd": product},
        "series": [
            series("operations", None, "coterie", [1000.0, 1500.0]),
            failed,
            alone,
            series("ycsb", None, "coterie", [4000.0, 6000.0]),
            series("ycsb", None, "etcd", [2000.0, 3000.0]),
            series("latency", Some(1000), "coterie", [500.0, 500.0]),
            series("latency", Some(1000), "etcd", [1000.0, 1000.0]),
        ],
        "sustained": [sustained("sled", [3000, 1000]), sustained("lsm", [4000, 4000])],
        "errors": [],
    })
}

fn render(results: &Value, root: &Path, options: &[&str]) -> Output {
    let input = root.join("input.json");
    fs::write(&input, results.to_string()).expect("the directory is writable");
    let mut command = Command::new(env!("CARGO_BIN_EXE_coterie-bench"));
    command.args(["compare", "--render"]).arg(input).arg("--output").arg(root).args(options);
    command.output().expect("the benchmark binary runs")
}

#[test]
fn results_page_shows_ratios_overload_and_failures() {
    let root = tempfile::tempdir().unwrap();
    let output = render(&sample_results(), root.path(), &[]);
    assert!(output.status.success(), "{output:?}");
    let page = fs::read_to_string(root.path().join("docs/performance/results.md")).unwrap();
    for expected in [
        "| ycsb case | Coterie strong keyspace | 5,000 (4,000–6,000) |",
        "| ycsb case | Coterie strong keyspace / etcd | 2.00× |",
        "| latency case | Coterie strong keyspace | 500 | **overloaded** |  |",
        "| sled | 2,000 | 0.50 | 0.25 | 8 | 0 | 5.00 |",
        "new keys in random order to a quorum keyspace",
        "operations case, etcd: round 1 failed: a server exited",
    ] {
        assert!(page.contains(expected), "{expected} is missing from:\n{page}");
    }
    for chart in ["performance-ycsb.svg", "performance-latency.svg", "performance-sustained.svg"] {
        let svg = fs::read_to_string(root.path().join("docs/images").join(chart)).unwrap();
        assert!(page.contains(chart) && !svg.contains("NaN") && !svg.contains("inf"), "{svg}");
    }
}

#[test]
fn only_the_generated_section_of_the_readme_is_replaced() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("README.md");
    fs::write(&path, README).unwrap();
    assert!(render(&sample_results(), root.path(), &["--readme"]).status.success());
    assert!(!root.path().join("docs/performance/results.md").exists());
    let updated = fs::read_to_string(&path).unwrap();
    for expected in [
        "| ycsb case | strong | etcd 1.2.3 | 5,000 (4,000–6,000) | 2.00× |",
        "| quorum case | strong |  | 7,000 |  |\n| operations case |",
        "| 1,250 (1,000–1,500) | failed |",
        "measurements failed",
    ] {
        assert!(updated.contains(expected), "{expected} is missing from:\n{updated}");
    }
    assert!(!updated.contains("latency case"), "{updated}");
    let start = "<!-- Start of the output of `cargo xtask compare --readme`";
    let end = "<!-- End of the output of `cargo xtask compare --readme`";
    assert!(updated.starts_with(README.split_once(start).unwrap().0));
    assert!(updated.ends_with(README.split_once(end).unwrap().1));

    assert!(render(&sample_results(), root.path(), &["--readme"]).status.success());
    assert_eq!(fs::read_to_string(&path).unwrap(), updated);
}

#[test]
fn stall_or_unknown_outcome_fails_the_command_after_the_results_are_written() {
    let mut unknown = sustained("sled", [1000, 1000]);
    unknown["timeline"]["seconds"][1]["unknown"] = json!(3);
    for (run, expected) in [
        (sustained("sled", [1000, 0]), "sled: no write succeeded in 1 of the seconds"),
        (sustained("lsm", [0, 0]), "| LSM | 0.00 | n/a |"),
        (unknown, "sled: 3 writes had an unknown outcome"),
    ] {
        let root = tempfile::tempdir().unwrap();
        let mut results = sample_results();
        results["sustained"] = json!([run]);
        assert!(!render(&results, root.path(), &[]).status.success(), "{expected}");
        let page = fs::read_to_string(root.path().join("docs/performance/results.md")).unwrap();
        assert!(page.contains(expected), "{expected} is missing from:\n{page}");
    }
}

#[test]
fn unknown_results_format_is_rejected() {
    let root = tempfile::tempdir().unwrap();
    let mut results = sample_results();
    results["format"] = json!(1);
    assert!(!render(&results, root.path(), &[]).status.success());
    assert!(!root.path().join("docs").exists());
}
