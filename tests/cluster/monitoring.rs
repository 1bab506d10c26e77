//! Checks the alert rules, the dashboard and the documentation against the metrics that a node
//! exports.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use coterie_node::telemetry::{Condition, Metrics};
use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_until,
};

const ALERTS: &str = include_str!("../../docker/alerts.yml");
const DASHBOARD: &str = include_str!("../../docker/grafana/dashboards/coterie.json");
const RUNBOOKS: &str = include_str!("../../docs/how-to/runbooks.md");

/// The crates that the documentation mentions. Their names look like metric names.
const CRATES: [&str; 2] = ["coterie_client", "coterie_net"];

/// The columns of a CSV export, whose names look like those of metrics.
const CSV_COLUMNS: [&str; 5] =
    ["coterie_key", "coterie_value", "coterie_expires_at", "coterie_type", "coterie_absent"];

/// Returns the metric names mentioned in `text`.
fn metric_names_in(text: &str) -> BTreeSet<&str> {
    let words =
        text.split(|character: char| !character.is_ascii_alphanumeric() && character != '_');
    let is_metric = |word: &&str| word.starts_with("coterie_") || word.starts_with("process_");
    let is_other = |word: &&str| CRATES.contains(word) || CSV_COLUMNS.contains(word);
    words.filter(is_metric).filter(|word| !word.ends_with('_') && !is_other(word)).collect()
}

/// Returns the metric names that a node exports, including the series of its histograms.
fn exported_metrics(node: &NodeProcess) -> BTreeSet<String> {
    let text = node.get("/metrics").expect_status(200).text();
    let mut names = BTreeSet::new();
    for declared in text.lines().filter_map(|line| line.strip_prefix("# TYPE ")) {
        let (name, kind) = declared.split_once(' ').expect("a name and a type");
        let suffixes =
            if kind == "histogram" { &["", "_bucket", "_sum", "_count"][..] } else { &[""] };
        names.extend(suffixes.iter().map(|suffix| format!("{name}{suffix}")));
    }
    // A node omits some labeled metrics from its output until they have a sample. Record a sample
    // for each of them in a separate registry, to learn their names.
    let lazy_metrics = Metrics::default();
    lazy_metrics.backup_age_seconds.get_or_create(&[("destination", String::new())]).set(1);
    lazy_metrics.background_tasks_deferred.get_or_create(&[("class", "")]).inc();
    let peer = [("peer", String::new()), ("peer_name", String::new())];
    lazy_metrics.peer_uncompressed_bytes_sent.get_or_create(&peer).inc();
    lazy_metrics.peer_compressed_bytes_sent.get_or_create(&peer).inc();
    let text = lazy_metrics.encode_open_metrics();
    names.extend(text.lines().filter_map(|line| Some(line.split_once('{')?.0.to_owned())));
    names
}

#[test]
fn every_referenced_metric_is_exported() {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs");
    let mut texts = vec![ALERTS.to_owned(), DASHBOARD.to_owned()];
    for dir in [docs.join("internals"), docs.join("how-to"), docs.join("concepts"), docs] {
        let pages = fs::read_dir(dir).expect("a directory").flatten();
        texts.extend(pages.filter_map(|page| fs::read_to_string(page.path()).ok()));
    }
    let cluster = Cluster::start_with(2, &["--partitions=2"]);
    let exported = exported_metrics(&cluster.nodes[0]);
    let referenced = texts.iter().flat_map(|text| metric_names_in(text));
    let missing: BTreeSet<&str> = referenced.filter(|name| !exported.contains(*name)).collect();
    assert!(missing.is_empty(), "metrics are referenced but not exported: {missing:?}");
}

#[test]
fn every_alert_has_runbook_and_dashboard_panel() {
    let anchor = |title: &str| title.to_lowercase().replace(' ', "-").replace([',', '\''], "");
    let sections: BTreeSet<String> =
        RUNBOOKS.lines().filter_map(|line| line.strip_prefix("## ")).map(anchor).collect();
    let dashboard: serde_json::Value = serde_json::from_str(DASHBOARD).expect("JSON");
    let panels = dashboard["panels"].as_array().expect("panels").iter();
    let queries: String = panels.map(|panel| panel["targets"].to_string()).collect();
    let alerts: Vec<&str> = ALERTS.split("- alert: ").skip(1).collect();
    assert!(!alerts.is_empty());
    for alert in alerts {
        let link = alert.split_once("runbook_url: docs/how-to/runbooks.md#").map(|(_, rest)| rest);
        let section = link.and_then(|rest| rest.lines().next()).unwrap_or_default();
        assert!(sections.contains(section), "no section {section:?} for {alert}");
        let name = alert.lines().next().unwrap_or_default();
        assert!(RUNBOOKS.contains(&format!("`{name}`")), "no runbook mentions {name}");
        assert!(
            metric_names_in(alert).is_subset(&metric_names_in(&queries)),
            "no panel for {alert}"
        );
    }
}

#[test]
fn every_condition_has_an_alert_rule() {
    let selectors = ALERTS.split("condition=").skip(1);
    let names = selectors.filter_map(|rest| rest.split('"').nth(1)).flat_map(|it| it.split('|'));
    let expected = BTreeSet::from(Condition::ALL.map(Condition::name));
    assert_eq!(names.collect::<BTreeSet<_>>(), expected);
}

/// Returns the conditions that are 1 on a node, each with the affected member.
fn exported_conditions(node: &NodeProcess) -> BTreeSet<(String, String)> {
    let text = node.get("/metrics").text();
    let series =
        text.lines().filter(|it| it.starts_with("coterie_condition{") && it.ends_with('1'));
    let labels = series.map(|line| Vec::from_iter(line.split('"').map(str::to_owned)));
    labels.map(|parts| (parts[1].clone(), parts[3].clone())).collect()
}

#[test]
fn going_below_n_needs_force_and_is_exported_like_other_conditions() {
    let mut cluster = Cluster::start_with(3, &["--partitions=2"]);
    let run = |line: &str| run_coterie_cli(&cluster.nodes[0], &Vec::from_iter(line.split(' ')));
    for line in ["cluster leave n3", "keyspace create wide -n 5", "keyspace alter default -n 4"] {
        let (code, _, error) = run(line);
        assert!(code != 0 && error.contains("too few nodes"), "{line}: {code} {error}");
    }
    let plan = run("cluster plan --leave n3").1;
    assert!(plan.contains("keyspace default would have only 2 of its 3 replicas"), "{plan}");
    let (code, _, warning) = run("keyspace create wide -n 5 --force");
    assert!(code == 0 && warning.contains("lacks 2 of its replicas"), "{code} {warning}");
    wait_until("the status shows the missing copies", WAIT_TIMEOUT, || {
        let status = run("status").1;
        if status.contains("keyspace wide has only 3 of its 5") { Ok(()) } else { Err(status) }
    });
    let metrics = cluster.nodes[0].get("/metrics").text();
    assert!(metrics.contains(r#"coterie_keyspace_missing_replicas{keyspace="wide"} 2"#));
    assert!(metrics.contains(r#"coterie_condition{condition="certificate_expiring",member=""} 0"#));

    cluster.nodes[2].kill();
    let expected = [("down", "n3"), ("under_replicated", "")];
    let expected = BTreeSet::from(expected.map(|(kind, member)| (kind.into(), member.into())));
    wait_until("both conditions are exported", WAIT_TIMEOUT, || {
        let exported = exported_conditions(&cluster.nodes[0]);
        if exported.is_superset(&expected) { Ok(()) } else { Err(exported) }
    });
}

#[test]
fn every_dashboard_query_uses_the_variables() {
    let dashboard: serde_json::Value = serde_json::from_str(DASHBOARD).expect("JSON");
    let variables = dashboard["templating"]["list"].as_array().expect("variables");
    let names: Vec<_> = variables.iter().map(|variable| &variable["name"]).collect();
    assert_eq!(names, ["datasource", "node", "keyspace"]);
    let panels = dashboard["panels"].as_array().expect("panels");
    for panel in panels.iter().filter(|panel| panel["type"] != "row") {
        assert_eq!(panel["datasource"]["uid"], "${datasource}", "{panel}");
        for target in panel["targets"].as_array().expect("queries") {
            let query = target["expr"].as_str().expect("a query");
            for metric in metric_names_in(query) {
                let (_, rest) = query.split_once(&format!("{metric}{{")).unwrap_or_default();
                let (selector, _) = rest.split_once('}').unwrap_or_default();
                assert!(selector.contains(r#"instance=~"$node""#), "{query}");
                let has_keyspace =
                    metric.starts_with("coterie_request") || metric.contains("_keyspace_");
                assert_eq!(selector.contains(r#"keyspace=~"$keyspace""#), has_keyspace, "{query}");
            }
        }
    }
}

#[test]
fn metric_label_is_removed_when_keyspace_is_dropped() {
    let cluster = Cluster::start_with(1, &["--partitions=2"]);
    let node = &cluster.nodes[0];
    assert_eq!(run_coterie_cli(node, &["keyspace", "create", "carts"]).0, 0);
    wait_until("a write is counted under its keyspace", WAIT_TIMEOUT, || {
        node.put("/v1/kv/carts/k", "v").expect_status(200);
        let text = node.get("/metrics").text();
        let is_counted = text.contains(r#"{keyspace="carts",operation="put",result="ok"}"#);
        if is_counted { Ok(()) } else { Err(text) }
    });
    assert!(!node.get("/metrics").text().contains("coterie_wal_sync_seconds_count 0"));
    assert_eq!(run_coterie_cli(node, &["keyspace", "drop", "carts", "--yes"]).0, 0);
    wait_until("the label is removed", WAIT_TIMEOUT, || {
        node.get("/v1/kv/carts/k");
        let text = node.get("/metrics").text();
        let is_other = text.contains(r#"{keyspace="other",operation="get",result="unknown_"#);
        if is_other && !text.contains(r#""carts""#) { Ok(()) } else { Err(text) }
    });
}

/// Returns the value of a metric for one keyspace, or NaN if the node does not export it.
fn keyspace_metric(node: &NodeProcess, name: &str, keyspace: &str) -> f64 {
    let series = format!("coterie_keyspace_{name}{{keyspace=\"{keyspace}\"}} ");
    let text = node.get("/metrics").text();
    text.lines().find_map(|line| line.strip_prefix(&series)?.parse().ok()).unwrap_or(f64::NAN)
}

#[test]
fn shares_add_up_to_the_replicas_and_dead_nodes_count_as_missing_replicas() {
    let mut cluster = Cluster::start_with(3, &["--partitions=2"]);
    let create = ["keyspace", "create", "locks", "--mode", "strong", "--shards", "1"];
    assert_eq!(run_coterie_cli(&cluster.nodes[0], &create).0, 0);
    let wait_for_sum = |nodes: &[NodeProcess], name: &str, expected: f64| {
        for keyspace in ["default", "locks"] {
            wait_until(&format!("{name} of {keyspace} is {expected}"), WAIT_TIMEOUT, || {
                let sum: f64 = nodes.iter().map(|node| keyspace_metric(node, name, keyspace)).sum();
                if sum == expected { Ok(()) } else { Err(sum) }
            });
        }
    };
    wait_for_sum(&cluster.nodes, "share_ratio", 3.0);
    wait_for_sum(&cluster.nodes, "missing_replicas", 0.0);
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    wait_for_sum(&cluster.nodes[..1], "missing_replicas", 2.0);
}

#[test]
fn dashboard_hides_idle_request_series_and_counts_each_key_once() {
    let queries_of = |metric: &'static str| {
        let is_match = move |line: &&str| line.contains(r#""expr""#) && line.contains(metric);
        let queries: Vec<&str> = DASHBOARD.lines().filter(is_match).collect();
        assert!(!queries.is_empty(), "no query uses {metric}");
        queries
    };
    for metric in ["requests_total{", "request_errors_total{", "request_latency_seconds_bucket{"] {
        assert!(queries_of(metric).iter().all(|query| query.contains(") > 0")), "{metric}");
    }
    for metric in ["keyspace_keys{", "keyspace_bytes{"] {
        assert!(queries_of(metric).iter().all(|query| query.contains("share_ratio")), "{metric}");
    }
}
