//! Alert rules, dashboard and documentation, held against the metrics that a node serves.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use coterie::telemetry::Metrics;
use coterie::types::PartitionId;

use crate::harness::{Cluster, NodeProcess, PATIENCE, coterie, wait_until};

const ALERTS: &str = include_str!("../../docker/alerts.yml");
const DASHBOARD: &str = include_str!("../../docker/grafana/dashboards/coterie.json");
const OPERATIONS: &str = include_str!("../../docs/operations.md");

/// The names of the metrics in a text.
fn metrics_in(text: &str) -> BTreeSet<&str> {
    let words = text.split(|at: char| !at.is_ascii_alphanumeric() && at != '_');
    let is_metric = |word: &&str| word.starts_with("coterie_") || word.starts_with("process_");
    words.filter(is_metric).filter(|word| !word.ends_with('_')).collect()
}

/// The names under which a node declares metrics, and those of the parts of its histograms.
fn served(node: &NodeProcess) -> BTreeSet<String> {
    let text = node.get("/metrics").expect(200).text();
    let mut names = BTreeSet::new();
    for declared in text.lines().filter_map(|line| line.strip_prefix("# TYPE ")) {
        let (name, kind) = declared.split_once(' ').expect("a name and a type");
        let ends = if kind == "histogram" { &["", "_bucket", "_sum", "_count"][..] } else { &[""] };
        names.extend(ends.iter().map(|end| format!("{name}{end}")));
    }
    // These families are left out until something has happened.
    let rare = Metrics::default();
    rare.note_divergence(PartitionId(0), 1);
    rare.backup_age_seconds.get_or_create(&[("destination", String::new())]).set(1);
    rare.background_held_back.get_or_create(&[("class", "")]).inc();
    let text = rare.text();
    names.extend(text.lines().filter_map(|line| Some(line.split_once('{')?.0.to_owned())));
    names
}

#[test]
fn every_metric_that_is_named_is_served() {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs");
    let mut texts = vec![ALERTS.to_owned(), DASHBOARD.to_owned()];
    for folder in [docs.join("design"), docs] {
        let pages = fs::read_dir(folder).expect("a folder").flatten();
        texts.extend(pages.filter_map(|page| fs::read_to_string(page.path()).ok()));
    }
    let cluster = Cluster::start_with(2, &["--partitions=2"]);
    let served = served(&cluster.nodes[0]);
    let named = texts.iter().flat_map(|text| metrics_in(text));
    let missing: BTreeSet<&str> = named.filter(|name| !served.contains(*name)).collect();
    assert!(missing.is_empty(), "no node serves {missing:?}");
}

#[test]
fn every_alert_has_a_section_and_a_panel() {
    let anchor = |title: &str| title.to_lowercase().replace(' ', "-").replace([',', '\''], "");
    let sections: BTreeSet<String> =
        OPERATIONS.lines().filter_map(|line| line.strip_prefix("## ")).map(anchor).collect();
    let dashboard: serde_json::Value = serde_json::from_str(DASHBOARD).expect("JSON");
    let panels = dashboard["panels"].as_array().expect("panels").iter();
    let queries: String = panels.map(|panel| panel["targets"].to_string()).collect();
    let alerts: Vec<&str> = ALERTS.split("- alert: ").skip(1).collect();
    assert!(!alerts.is_empty());
    for alert in alerts {
        let link = alert.split_once("runbook_url: docs/operations.md#").map(|(_, rest)| rest);
        let section = link.and_then(|rest| rest.lines().next()).unwrap_or_default();
        assert!(sections.contains(section), "no section {section:?} for {alert}");
        assert!(metrics_in(alert).is_subset(&metrics_in(&queries)), "no panel for {alert}");
    }
}

#[test]
fn a_keyspace_has_a_label_until_it_is_dropped() {
    let cluster = Cluster::start_with(1, &["--partitions=2"]);
    let node = &cluster.nodes[0];
    assert_eq!(coterie(node, &["keyspace", "create", "carts"]).0, 0);
    wait_until("a write is counted under its keyspace", PATIENCE, || {
        node.put("/v1/carts/k", "v").expect(200);
        let text = node.get("/metrics").text();
        let is_counted = text.contains(r#"{keyspace="carts",operation="put",result="ok"}"#);
        if is_counted { Ok(()) } else { Err(text) }
    });
    assert!(!node.get("/metrics").text().contains("coterie_wal_sync_seconds_count 0"));
    assert_eq!(coterie(node, &["keyspace", "drop", "carts", "--yes"]).0, 0);
    wait_until("the label is gone", PATIENCE, || {
        node.get("/v1/carts/k");
        let text = node.get("/metrics").text();
        let is_other = text.contains(r#"{keyspace="other",operation="get",result="unknown_"#);
        if is_other && !text.contains(r#""carts""#) { Ok(()) } else { Err(text) }
    });
}
