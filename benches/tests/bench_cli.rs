//! Tests what `coterie-bench compare` writes, from saved results and without starting servers.

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use serde_json::{Value, json};

const README: &str = include_str!("../../README.md");

/// Returns the results of a system that has the given throughput in each of two rounds.
fn series(part: &str, rate: Option<u32>, system: &str, per_second: [f64; 2]) -> Value {
    let latency = json!({"p50_ms": 1.0, "p99_ms": 5.0});
    let rounds = per_second.map(|per_second| {
        json!({"Ok": {
            "per_second": per_second, "cpu_us": 10.0, "disk_read_bytes": 0.0,
            "read": latency, "write": latency, "errors": 0,
        }})
    });
    let case = json!({
        "part": part, "name": format!("{part} case"), "read_ratio": 0.5, "callers": 64,
        "is_pipelined": false, "rate": rate,
    });
    json!({"case": case, "system": system, "rounds": rounds})
}

fn sample_results() -> Value {
    let mut failed = series("ycsb", None, "valkey", [0.0; 2]);
    failed["rounds"] = json!([{"Err": "a server exited"}]);
    let product = json!({"version": "1.2.3", "durability": "Synced"});
    json!({
        "format": 1, "date": "2026-01-01", "machine": "2 cores", "rounds": 2, "seconds": 1.0,
        "products": {"coterie": product, "etcd": product, "valkey": product},
        "data_sets": {"small": "10 keys."},
        "notes": [],
        "series": [
            series("ycsb", None, "quorum", [4000.0, 6000.0]),
            series("ycsb", None, "strong", [1000.0, 1500.0]),
            series("ycsb", None, "etcd", [2000.0, 3000.0]),
            failed,
            series("latency", Some(1000), "strong", [500.0, 500.0]),
            series("latency", Some(1000), "etcd", [1000.0, 1000.0]),
        ],
    })
}

fn render(results: &Value, root: &Path) -> Output {
    let input = root.join("input.json");
    fs::write(&input, results.to_string()).expect("the directory is writable");
    let mut command = Command::new(env!("CARGO_BIN_EXE_coterie-bench"));
    command.args(["compare", "--render"]).arg(input).arg("--output").arg(root);
    command.output().expect("the benchmark binary runs")
}

#[test]
fn results_page_shows_ratios_losses_overload_and_failures() {
    let root = tempfile::tempdir().unwrap();
    let output = render(&sample_results(), root.path());
    assert!(output.status.success(), "{output:?}");
    let page = fs::read_to_string(root.path().join("docs/performance/results.md")).unwrap();
    for expected in [
        "| ycsb case | Coterie quorum | 5,000 (4,000–6,000) |",
        "| ycsb case | Coterie quorum / etcd | 2.00× |",
        "| latency case | Coterie strong | 500 | **overloaded** |  |",
        "| ycsb case |  | Throughput 0.50× |\n| latency case |  | overloaded |",
        "| ycsb case | Valkey | `round 1 failed: a server exited` |",
    ] {
        assert!(page.contains(expected), "{expected} is missing from:\n{page}");
    }
    for chart in ["performance-ycsb.svg", "performance-latency.svg"] {
        let svg = fs::read_to_string(root.path().join("docs/images").join(chart)).unwrap();
        assert!(page.contains(chart) && !svg.contains("NaN") && !svg.contains("inf"), "{svg}");
    }
}

#[test]
fn only_the_generated_section_of_the_readme_is_replaced() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("README.md");
    fs::write(&path, README).unwrap();
    assert!(render(&sample_results(), root.path()).status.success());
    let updated = fs::read_to_string(&path).unwrap();
    assert!(updated.contains("| ycsb case | 5,000 (10.0 µs) | 1,250 (10.0 µs) |"), "{updated}");
    assert!(updated.contains("| failed |"), "{updated}");
    assert!(updated.starts_with(README.split_once("<!-- Start of the output").unwrap().0));
    assert!(updated.ends_with(README.split_once("<!-- End of the output").unwrap().1));

    assert!(render(&sample_results(), root.path()).status.success());
    assert_eq!(fs::read_to_string(&path).unwrap(), updated);
}

#[test]
fn unknown_results_format_is_rejected() {
    let root = tempfile::tempdir().unwrap();
    let mut results = sample_results();
    results["format"] = json!(2);
    assert!(!render(&results, root.path()).status.success());
    assert!(!root.path().join("docs").exists());
}
