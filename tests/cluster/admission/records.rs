//! Checks that every request is recorded in the metrics, the audit log and the traces.
//!
//! Not every record identifies its request, but each names a keyspace. The requests are therefore
//! sent in rounds, with at most one per keyspace. A read in the keyspace `default` marks the start
//! and end of each round in the audit log and among the spans, which are both written in order.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use coterie_test_support::harness::{WAIT_TIMEOUT, wait_for};
use serde_json::Value;

use super::client::{Client, Outcome, TRACE_ID};
use super::pass::Pass;
use super::report::Report;
use super::table::{Cell, Effect, Protocol, by_keyspace};
use super::testbed::{Node, Testbed, User, scrape_metrics};
use crate::traces::FakeOtlpCollector;

const MARKER_KEYSPACE: &str = "default";
const REQUESTS_METRIC: &str = "coterie_requests_total";

/// Sends the requests of `pass`, and reports those that succeed without being recorded. Returns the
/// outcomes in the order of the cells.
pub(super) fn send_and_check_records(
    testbed: &Testbed,
    collector: &FakeOtlpCollector,
    pass: &Pass,
    report: &mut Report,
) -> Vec<Outcome> {
    let mut client = testbed.connect(Node::Coordinator, User::Writer);
    let mut admin = testbed.connect(Node::Coordinator, User::Admin);
    let mark = |client: &mut Client| {
        client.http(&format!("GET /v1/kv/{MARKER_KEYSPACE}?level=one")).expect("a marker");
    };
    let keyspaces = by_keyspace(&pass.cells);
    let rounds = keyspaces.iter().map(|cells| cells.len()).max().unwrap_or(0);
    let mut outcomes = vec![Vec::new(); keyspaces.len()];
    let metrics_before = scrape_metrics(&mut admin, REQUESTS_METRIC);
    mark(&mut client);
    for round in 0..rounds {
        for (cells, outcomes) in keyspaces.iter().zip(&mut outcomes) {
            outcomes.extend(cells.get(round).map(|cell| pass.send(&mut client, cell)));
        }
        mark(&mut client);
    }

    let metrics_after = scrape_metrics(&mut admin, REQUESTS_METRIC);
    let events = wait_for_rounds(rounds, "keyspace", || {
        let log = fs::read_to_string(&testbed.audit_log).expect("an audit log");
        log.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
    });
    let spans = wait_for_rounds(rounds, "db.namespace", || {
        let spans = collector.spans.lock();
        spans.iter().filter(|span| span["db.namespace"].is_string()).cloned().collect()
    });
    // A scrape after every round would be slow, so the metrics are compared with the other records.
    let mut expected_counts: BTreeMap<String, u64> = BTreeMap::new();
    for (cells, outcomes) in keyspaces.iter().zip(&outcomes) {
        for (round, cell) in cells.iter().enumerate().filter(|(round, _)| outcomes[*round].is_ok())
        {
            let events = events[round].iter().filter(|event| is_audit_event_of(event, cell));
            // A flush also has an administrative event, which is not an operation.
            let names = events.filter_map(|event| event["event"].as_str());
            let mut operations: BTreeSet<&str> =
                names.filter(|name| !name.starts_with("FLUSH")).collect();
            // A preparation accesses no data, so only its denial is logged.
            operations.extend((cell.row.effect == Effect::Prepare).then_some("prepare_write"));
            if operations.is_empty() {
                let problem = "is not logged as done, with its user and key";
                report.add("The audit log records every request", cell, problem, "");
            }
            let spans: Vec<_> = spans[round].iter().filter(|span| is_span_of(span, cell)).collect();
            if spans.is_empty() {
                report.add("Every request is traced", cell, "has no span in its trace", "");
            }
            // A batch or a Redis command can consist of several requests, each with its own span.
            for operation in operations {
                let requests = spans.iter().filter(|span| span["name"] == operation).count().max(1);
                let keyspace = &cell.keyspace;
                let labels =
                    format!(r#"{{keyspace="{keyspace}",operation="{operation}",result="ok"}}"#);
                *expected_counts.entry(labels).or_default() += requests as u64;
            }
        }
    }
    for (labels, expected) in expected_counts {
        let count = |metrics: &BTreeMap<String, u64>| metrics.get(&labels).copied().unwrap_or(0);
        let counted = count(&metrics_after) - count(&metrics_before);
        if counted < expected {
            let problem = format!("counted {counted} of {expected} requests");
            report.add_for_operation("Metrics count every request", &labels, &problem);
        }
    }
    outcomes.concat()
}

/// Returns the number of successful requests per keyspace and operation. Zero counts are omitted.
pub(super) fn count_served_requests(admin: &mut Client) -> BTreeMap<String, u64> {
    let mut counts = scrape_metrics(admin, REQUESTS_METRIC);
    counts.retain(|labels, count| labels.contains(r#"result="ok""#) && *count > 0);
    counts
}

/// Waits until `read` returns the records of all rounds, and splits them at the markers.
fn wait_for_rounds(
    rounds: usize,
    keyspace_field: &str,
    read: impl Fn() -> Vec<Value>,
) -> Vec<Vec<Value>> {
    let is_marker = |record: &Value| record[keyspace_field] == MARKER_KEYSPACE;
    let records = wait_for("the last round is recorded", WAIT_TIMEOUT, || {
        let records = read();
        let markers = records.iter().filter(|record| is_marker(record)).count();
        if markers == rounds + 1 { Ok(records) } else { Err(markers) }
    });
    records.split(is_marker).skip(1).map(<[Value]>::to_vec).collect()
}

fn is_audit_event_of(event: &Value, cell: &Cell) -> bool {
    let has_key = event["key"].as_str().is_some_and(|key| key.starts_with(&cell.prefix));
    event["keyspace"] == cell.keyspace
        && (has_key || !cell.row.names_keys())
        && event["user"] == "test-writer"
        && event["outcome"] == "done"
}

fn is_span_of(span: &Value, cell: &Cell) -> bool {
    // A Redis command cannot name a trace, so the node starts one.
    span["db.namespace"] == cell.keyspace
        && span["coterie.result"] == "ok"
        && (span["traceId"] == TRACE_ID || cell.row.protocol == Protocol::Redis)
}
