//! `coterie repair`: repairs the replicas on every node and reports the results.

use std::collections::BTreeMap;
use std::time::Duration;

use coterie_proto::v1;
use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::cli::connection::ClusterEndpoints;
use crate::cli::failure::{Failure, Result};
use crate::cli::output::{columns, fields, json_array, print_result};

/// How often to poll a node for the progress of its repair.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, clap::Args)]
pub(crate) struct RepairArgs {
    /// Repair only this partition, or this shard of a strong keyspace [default: all].
    #[arg(long, visible_alias = "shard", value_name = "PARTITION")]
    partition: Option<u32>,
    /// Repair only this keyspace [default: all keyspaces].
    #[arg(long, short, value_name = "NAME")]
    keyspace: Option<String>,
    /// Compare all rows of quorum keyspaces, instead of only those that have changed.
    #[arg(long)]
    full: bool,
    /// If a shard cannot be repaired from another replica, continue with its leader's rows.
    ///
    /// Rows that the leader has lost are then lost permanently. Requires the admin permission on
    /// the keyspace.
    #[arg(long, requires = "keyspace")]
    accept_loss: bool,
}

/// A node's name and the result of its repair: the final counts, or the failure.
type NodeRepairResult = (String, Result<v1::RepairResponse>);

/// Starts a repair on all members concurrently and waits for them to finish.
pub(crate) async fn run(cluster: &ClusterEndpoints, args: RepairArgs) -> Result<()> {
    let status = cluster.fetch_status().await?;
    let mut cluster = cluster.clone();
    // --timeout bounds each node's whole repair, not the individual requests.
    let time_limit = cluster.timeout.take().unwrap_or(Duration::MAX);
    let repairs = status.members.iter().map(async |member| {
        let timed_out = "--timeout expired before the repair finished; it continues on the nodes";
        let repair = repair_node(cluster.with_member(member), &args);
        let outcome = timeout(time_limit, repair)
            .await
            .unwrap_or_else(|_| Err(Failure::from_message(timed_out)));
        (member.name.clone(), outcome)
    });
    let reports = join_all(repairs).await;
    print_result(
        json!({ "nodes": json_array(&reports, repair_result_json) }),
        format_results(&reports),
    )?;
    let mut unfinished: Vec<String> = reports.iter().filter_map(repair_error_message).collect();
    unfinished.extend(reports.iter().flat_map(shard_error_messages));
    match unfinished.is_empty() {
        true => Ok(()),
        false => Err(Failure::from_message(unfinished.join("\n"))),
    }
}

/// Starts a repair on one node and polls it until it is done.
async fn repair_node(node: ClusterEndpoints, args: &RepairArgs) -> Result<v1::RepairResponse> {
    let RepairArgs { partition, full, accept_loss, .. } = *args;
    let keyspace = args.keyspace.clone();
    let request = v1::RepairRequest { keyspace, partition, full, accept_loss, run: None };
    let mut progress = node.call(request).await?;
    while !progress.done {
        sleep(POLL_INTERVAL).await;
        progress =
            node.call(v1::RepairRequest { run: Some(progress.run), ..Default::default() }).await?;
    }
    Ok(progress)
}

/// Formats the table for quorum keyspaces, and one for strong keyspaces if any shard was checked.
fn format_results(reports: &[NodeRepairResult]) -> String {
    let shards: Vec<(&String, &v1::RepairResponse)> = reports
        .iter()
        .filter_map(|(name, result)| Some((name, result.as_ref().ok().filter(|it| it.shards > 0)?)))
        .collect();
    let partitions = format_results_table(reports);
    if shards.is_empty() {
        return partitions;
    }
    let list = |names: &[String]| if names.is_empty() { "-".to_owned() } else { names.join(",") };
    let shards = columns!(&shards, row => "NODE" (row.0), ">SHARDS" (row.1.shards),
        ">VERIFIED" (row.1.shards_verified), ">FAILED" (row.1.shard_failures.len()),
        "REBUILT" (list(&row.1.shards_rebuilt)), "LOSS ACCEPTED" (list(&row.1.shards_accepted)));
    format!("Quorum keyspaces:\n{}\n\nStrong keyspaces:\n{shards}", partitions.trim_end())
}

fn format_results_table(reports: &[NodeRepairResult]) -> String {
    let count = |report: &NodeRepairResult, field: fn(&v1::RepairResponse) -> u64| match &report.1 {
        Ok(response) => field(response).to_string(),
        Err(_) => "-".to_owned(),
    };
    columns!(reports, report => "NODE" (report.0),
        ">COMPARED" (count(report, |response| response.compared)), ">FAILED" (count(report, |response| response.pairs_failed)),
        ">DIFFERING ROWS" (count(report, |response| response.rows_differing)),
        ">SENT" (count(report, |response| response.rows_sent)), ">FETCHED" (count(report, |response| response.rows_fetched)))
}

fn repair_result_json((name, outcome): &NodeRepairResult) -> Value {
    match outcome {
        Err(failure) => json!({ "name": name, "error": failure.message }),
        Ok(response) => {
            fields!(response => pairs compared pairs_failed rows_differing rows_sent rows_fetched
            shards shards_verified shards_rebuilt shards_accepted shard_failures,
            "name": name,
            "failures": response.failures)
        }
    }
}

/// Returns an error message if a node's repair failed or was incomplete.
fn repair_error_message((name, outcome): &NodeRepairResult) -> Option<String> {
    match outcome {
        Err(failure) => Some(format!("repair failed on {name}: {}", failure.message)),
        Ok(response) if response.pairs_failed == 0 => None,
        Ok(response) => {
            let reasons: Vec<&str> =
                response.failures.iter().map(|failure| failure.reason.as_str()).collect();
            let failed = response.pairs_failed;
            let pairs = response.pairs;
            let reasons = reasons.join(", ");
            Some(format!("{failed} of {pairs} replica comparisons failed on {name}: {reasons}"))
        }
    }
}

/// Returns one error message for each reason why shards could not be verified on a node.
fn shard_error_messages((name, outcome): &NodeRepairResult) -> Vec<String> {
    let mut by_reason = BTreeMap::<&str, Vec<&str>>::new();
    for failure in outcome.iter().flat_map(|response| &response.shard_failures) {
        by_reason.entry(&failure.reason).or_default().push(&failure.group);
    }
    let message = |(reason, shards): (&str, Vec<&str>)| {
        format!("cannot verify {} on {name}: {reason}", shards.join(", "))
    };
    by_reason.into_iter().map(message).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_repair_result_with_failures(failed: u64) -> NodeRepairResult {
        let reason = "no connection".to_owned();
        let failures = vec![v1::RepairFailure { reason, pairs: failed }];
        let counts =
            v1::RepairResponse { pairs: 4, pairs_failed: failed, failures, ..Default::default() };
        ("n1".to_owned(), Ok(counts))
    }

    #[test]
    fn incomplete_repair_is_reported() {
        assert_eq!(repair_error_message(&sample_repair_result_with_failures(0)), None);
        let message =
            repair_error_message(&sample_repair_result_with_failures(3)).expect("incomplete");
        assert_eq!(message, "3 of 4 replica comparisons failed on n1: no connection");
        let down = ("n2".to_owned(), Err(Failure::from_message("refused")));
        assert_eq!(repair_error_message(&down).as_deref(), Some("repair failed on n2: refused"));
        assert!(
            format_results_table(&[sample_repair_result_with_failures(3), down]).contains("n2")
        );
    }
}
