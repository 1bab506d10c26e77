use console::strip_ansi_codes;
use coterie_node::health::testing::{
    aggregate_overview, healthy_cluster_overview, kill_node, report_mut,
};

use super::*;

fn strip_colors(output: &str) -> String {
    strip_ansi_codes(output).into_owned()
}

/// Returns the overview of a five-node cluster in which `n4` and `n5` are down, so that seven of
/// its eight partitions are unavailable.
fn overview_with_outage() -> Overview {
    let mut overview = healthy_cluster_overview(5);
    for node in &mut overview.nodes {
        let report = report_mut(node);
        report.warnings = vec![v1::Warning { kind: "memory".to_owned(), text: "word ".repeat(40) }];
        report.serving = Some(v1::Serving { ready: true, reason: "free text".to_owned() });
    }
    for index in [3, 4] {
        kill_node(&mut overview.nodes, index);
        overview.nodes[index].down_for_ms = Some(125_000);
    }
    overview.quorums =
        Some(v1::Quorums { partitions: 8, readable: 1, writable: 1, ..Default::default() });
    overview.availability = vec![v1::KeyspaceAvailability {
        keyspace: "default".to_owned(),
        read_state: "partial".to_owned(),
        write_state: "partial".to_owned(),
        partitions: 8,
        readable: 1,
        writable: 1,
        reason: "the reason".to_owned(),
        remedy: "The remedy.".to_owned(),
    }];
    let degraded = |missing: &[&str], partitions, served| DegradedPartitions {
        missing: missing.iter().map(|name| (*name).to_owned()).collect(),
        partition_numbers: partitions,
        is_readable: served,
        is_writable: served,
    };
    let unavailable = degraded(&["n4", "n5"], (0..7).collect(), false);
    overview.degraded = vec![unavailable, degraded(&["n4"], vec![7], true)];
    aggregate_overview(overview)
}

#[test]
fn status_of_healthy_cluster_starts_with_ok() {
    let output = strip_colors(&format_cluster_status(
        &aggregate_overview(healthy_cluster_overview(3)),
        false,
    ));
    let lines: Vec<&str> = output.lines().collect();
    assert_eq!(lines[0], "OK: all 3 nodes are up");
    assert_eq!(lines[1], "All 8 partitions are readable and writable at their default levels.");
    assert!(!output.contains("id1") && !output.contains("IN PROGRESS"), "{output}");
}

#[test]
fn status_shows_the_convergence_and_its_exceptions() {
    let mut overview = healthy_cluster_overview(3);
    for (keyspace, lag_ms) in [("a", 40), ("b", 1001)] {
        let keyspace = keyspace.to_owned();
        overview.convergence.push(v1::Convergence {
            keyspace,
            lag_ms: Some(lag_ms),
            behind: Vec::new(),
        });
    }
    let output = strip_colors(&format_cluster_status(&aggregate_overview(overview.clone()), false));
    let expected = "\nWrites to quorum keyspaces older than 2 s are on all replicas.\n";
    assert!(output.starts_with("OK") && output.contains(expected), "{output}");
    assert_eq!(format_keyspace_lag(&overview, "a"), "1 s");

    overview.convergence[0].lag_ms = None;
    overview.convergence[0].behind = vec!["n3".to_owned()];
    report_mut(&mut overview.nodes[0]).fallback_hint_count = 2;
    let output = strip_colors(&format_cluster_status(&aggregate_overview(overview), false));
    assert!(
        output.starts_with(
            "WARNING: all keyspaces are available\n\
             problem: n3 may lack writes of any age in keyspace a\n"
        ),
        "{output}"
    );
    let expected = "have converged. Behind: n3. Up to 2 sloppy writes may exist only as hints.";
    assert!(output.replace('\n', " ").contains(expected), "{output}");
}

#[test]
fn status_during_outage_shows_cause_and_degraded_partitions() {
    let output = strip_colors(&format_cluster_status(&overview_with_outage(), false));
    assert!(output.starts_with("OUTAGE:  some keys are still available\n"), "{output}");
    for line in [
        "problem: n4 and n5 are down (last seen 2 min ago)",
        "Keyspace default: reads partial (1 of 8), writes partial (1 of 8)",
        "         the reason",
        "         The remedy.",
        "  7 partitions without n4 and n5: unavailable (partitions 0, 1, 2, 3, 4, 5, …)",
        "  1 partition without n4: still available (partitions 7)",
    ] {
        assert!(output.lines().any(|actual| actual == line), "{line:?} is not in\n{output}");
    }
}

#[test]
fn unavailable_shards_degrade_a_cluster_whose_partitions_are_available() {
    let mut overview = healthy_cluster_overview(3);
    let quorums = overview.quorums.as_mut().expect("quorums");
    quorums.shards = 16;
    quorums.available_shards = 11;
    for (keyspace, extent, available) in [("default", "available", 16), ("orders", "partial", 11)] {
        overview.availability.push(v1::KeyspaceAvailability {
            keyspace: keyspace.to_owned(),
            read_state: extent.to_owned(),
            write_state: extent.to_owned(),
            partitions: 16,
            readable: available,
            writable: available,
            ..Default::default()
        });
    }
    overview.degraded_shards = vec![DegradedShards {
        missing: vec!["n3".to_owned()],
        count: 5,
        examples: vec!["orders/0".to_owned(), "orders/3".to_owned()],
        available: false,
    }];
    let output = strip_colors(&format_cluster_status(&aggregate_overview(overview), false));
    assert!(output.starts_with("DEGRADED: 1 of 2 keyspaces is fully available\n"), "{output}");
    assert!(output.contains("\nKeyspace orders: reads partial (11 of 16), writes"), "{output}");
    assert!(!output.contains("Keyspace default"), "{output}");
    let line = "  5 shards without n3: unavailable (orders/0, orders/3, …)\n";
    assert!(output.contains(line), "{output}");
}

#[test]
fn status_output_fits_in_100_columns() {
    let mut overview = overview_with_outage();
    for node in &mut overview.nodes {
        node.name = format!("coterie-{}", node.name);
        node.zone = "eu-west-1a".to_owned();
        node.ring_state = "leaving".to_owned();
        if let Some(report) = &mut node.report {
            report.data_bytes = 999 << 30;
            report.disk_free_bytes = 999 << 30;
            report.key_count = 123_456_789;
        }
    }
    overview.history = vec![Load::default(); 150];
    for output in [format_cluster_status(&overview, false), format_top_screen(&overview)] {
        assert!(
            strip_colors(&output).lines().all(|line| line.chars().count() <= WIDTH),
            "{output}"
        );
    }
}

#[test]
fn task_shows_bytes_rate_and_remaining_time() {
    let mut overview = aggregate_overview(healthy_cluster_overview(1));
    overview.tasks = vec![Task {
        kind: "transfer".to_owned(),
        completed: 10,
        total: 40,
        unit: "partitions".to_owned(),
        bytes: 3 << 29,
        bytes_per_second: 20 << 20,
        remaining_ms: Some(230_000),
        ..Task::default()
    }];
    let output = strip_colors(&format_cluster_status(&overview, false));
    let line = output.lines().find(|line| line.starts_with("transfer")).expect("a line");
    let words: Vec<&str> = line.split_whitespace().collect();
    assert_eq!(words.join(" "), "transfer 10 of 40 partitions 1.5 GiB 20.0 MiB/s 3 min");
}

#[test]
fn status_json_omits_free_text_fields() {
    fn collect_strings(json: &Value) -> Vec<&str> {
        match json {
            Value::String(text) => vec![text],
            Value::Array(items) => items.iter().flat_map(collect_strings).collect(),
            Value::Object(fields) => fields.values().flat_map(collect_strings).collect(),
            _ => Vec::new(),
        }
    }
    let json = overview_json(&overview_with_outage());
    assert_eq!(collect_strings(&json).into_iter().find(|text| text.contains(' ')), None);
    assert_eq!(json["findings"][0], json!({ "kind": "down", "nodes": ["n4", "n5"] }));
    assert_eq!(json["nodes"][4]["down_for_ms"], 125_000);
}

#[test]
fn top_screen_is_truncated_to_terminal_and_sparkline_is_scaled() {
    assert_eq!(fit_to_screen("abcdef\nghi\njkl\n", 3, 4), "abc…\nghi\n");
    assert_eq!(strip_colors(&sparkline(&[0.0, 50.0, 100.0])), "▁▅█");
    assert_eq!(strip_colors(&sparkline(&[0.0, 0.0])), "▁▁");
}

#[test]
fn zone_or_region_with_the_only_ca_keys_is_not_said_to_be_expendable() {
    let zone = v1::ZoneLoss { zone: "eu/a".to_owned(), loses_ca_key: true, ..Default::default() };
    let region =
        v1::RegionLoss { region: "eu".to_owned(), loses_ca_key: true, ..Default::default() };
    let mut overview = healthy_cluster_overview(3);
    overview.fault_tolerance = Some(v1::FaultTolerance {
        node_count: 1,
        zones: vec![zone],
        regions: vec![region],
        outages: Vec::new(),
    });
    let text = Vec::from_iter(format_fault_tolerance(&overview).split_whitespace()).join(" ");
    assert!(text.contains("but not of zone eu/a"), "{text}");
    assert!(text.ends_with("the CA key). Only region eu has the CA key."), "{text}");
}
