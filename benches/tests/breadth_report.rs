//! Tests the page of the part `breadth`, from saved results and without starting servers.

use std::fs;
use std::process::Command;

use serde_json::{Value, json};

fn times(milliseconds: [f64; 2]) -> Value {
    json!(milliseconds.map(|ms| json!({"measured": {"seconds": ms / 1e3}})))
}

/// Returns a row with the times of Coterie and of etcd at both sizes.
fn row(operation: &str, growth: &str, subject: [f64; 2], peer: [f64; 2]) -> Value {
    json!({
        "operation": operation, "interface": "gRPC", "keyspace": "strong", "peer": "etcd",
        "sizes": [100, 1000], "growth": growth,
        "outcomes": {"subject": times(subject), "peer": times(peer)},
    })
}

/// Returns whether the command succeeded, and the page that it wrote.
fn render(rows: &[Value]) -> (bool, String) {
    let results = json!({
        "format": 2, "date": "2026-01-01", "machine": "2 cores", "rounds": 1, "seconds": 1.0,
        "products": {}, "series": [], "sustained": [], "errors": [],
        "breadth": {"engine": "sled", "rows": rows},
    });
    let root = tempfile::tempdir().expect("a temporary directory");
    let input = root.path().join("input.json");
    fs::write(&input, results.to_string()).expect("the directory is writable");
    let mut command = Command::new(env!("CARGO_BIN_EXE_coterie-bench"));
    command.args(["compare", "--render"]).arg(input).arg("--output").arg(root.path());
    let output = command.output().expect("the benchmark binary runs");
    let page = fs::read_to_string(root.path().join("docs/performance/breadth.md"));
    (output.status.success(), page.unwrap_or_else(|_| panic!("no page: {output:?}")))
}

fn assert_in_order(page: &str, texts: &[&str]) {
    let mut rest = page;
    for text in texts {
        let found = rest.split_once(text);
        rest = found.unwrap_or_else(|| panic!("{text} is missing or out of order in:\n{page}")).1;
    }
}

#[test]
fn checks_name_the_rows_that_exceed_their_limits() {
    let event = |name, subject| {
        let mut event = row(name, "unrelated-data", subject, [1.0, 1.0]);
        event["max_ratio"] = json!(3.0);
        event
    };
    let (succeeded, page) = render(&[
        event("Prompt event", [2.0, 2.5]),
        event("Late event", [4.0, 2.0]),
        row("Linear", "work", [1.0, 14.0], [1.0, 1.0]),
        row("Quadratic", "work", [1.0, 20.0], [1.0, 18.0]),
        row("Quadratic for both", "work", [1.0, 20.0], [1.0, 25.0]),
        row("Distracted", "unrelated-data", [1.0, 2.5], [1.0, 5.0]),
    ]);
    assert!(succeeded);
    assert_in_order(
        &page,
        &[
            "as in etcd | 1 | 1 | 0 |",
            "grows as much | 2 | 1 | 0 |",
            "2 times as long | 2 | 1 | 0 |",
            "| Late event (gRPC, strong) | 4.00× | 3.00× |\n\
             | Quadratic (gRPC, strong) | 20.0× | 18.0× |\n\
             | Distracted (gRPC, strong) | 2.50× | 2.00× |\n\n",
        ],
    );
}

#[test]
fn failures_come_first_and_then_the_worst_ratios() {
    let mut fast = row("Fast", "work", [1.0, 5.0], [2.0, 10.0]);
    fast["outcomes"]["baseline"] = times([3.0, 20.0]);
    let mut new = row("New", "work", [8.0, 10.0], [1.0, 10.0]);
    new["outcomes"]["baseline"] = json!([{"unavailable": "too old"}, {"unavailable": "too old"}]);
    let slow = row("Slow", "work", [1.0, 10.0], [1.0, 2.0]);
    let mut broken = row("Broken", "work", [1.0, 1.0], [9.0, 9.0]);
    broken["outcomes"]["subject"][1] = json!({"failed": "got 9 of 10 keys"});
    let mut rows = vec![fast, new, slow];
    assert!(render(&rows).0, "an operation that the baseline lacks is no failure");

    rows.push(broken);
    let (succeeded, page) = render(&rows);
    assert!(!succeeded);
    assert_in_order(
        &page,
        &[
            "grows as much | 3 | 0 | 1 |",
            "| Broken | gRPC | strong | etcd | 1,000 | 1.00 / **failed** |",
            "| New | gRPC | strong | etcd | 1,000 | 8.00 / 10.0 | 1.00 / 10.0 | 8.00× / 1.00× | 1.25× | n/a / n/a |  |",
            "| Slow |",
            "| 0.50× / 0.50× | 5.00× | 3.00 / 20.0 | 3.00× / 4.00× |",
            "| New (gRPC, strong) | Baseline | Not available: too old |",
            "| Broken (gRPC, strong) | Coterie | Failed: got 9 of 10 keys |",
        ],
    );
}
