//! `coterie repair`: has every node compare what it owns with the other owners.

use std::time::Duration;

use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::cli::connection::Cluster;
use crate::cli::failure::{Exit, Failure, Result};
use crate::cli::output::{Output, columns, each, fields};
use crate::proto::v1;

/// How often a node is asked how far it is.
const INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, clap::Args)]
pub(crate) struct RepairArgs {
    /// A partition's number; all of them without.
    #[arg(long, value_name = "PARTITION")]
    partition: Option<u32>,
    /// A quorum keyspace; all of them without.
    #[arg(long, short, value_name = "NAME")]
    keyspace: Option<String>,
}

/// A node's name, and the result of its repair.
type Report = (String, Result<v1::RepairResponse, String>);

/// Has all members repair, and waits until they have.
pub(crate) async fn run(cluster: &Cluster, args: RepairArgs, out: Output) -> Result<()> {
    let status = cluster.status().await?;
    let mut cluster = cluster.clone();
    // It is for all that a node is asked.
    let time = cluster.timeout.take().unwrap_or(Duration::MAX);
    let repairs = status.members.iter().map(async |member| {
        let late = "it is not done in the time that --timeout gives, and goes on";
        let repair = repair(cluster.at(&member.client_address), &args);
        let outcome = timeout(time, repair).await.unwrap_or_else(|_| Err(Failure::failed(late)));
        (member.name.clone(), outcome.map_err(|failure| failure.message))
    });
    let reports = join_all(repairs).await;
    out.print(|| json!({ "nodes": each(&reports, report_json) }), || table(&reports))?;
    let unfinished: Vec<String> = reports.iter().filter_map(complaint).collect();
    match unfinished.is_empty() {
        true => Ok(()),
        false => Err(Failure::new(Exit::Failed, unfinished.join("; "))),
    }
}

async fn repair(node: Cluster, args: &RepairArgs) -> Result<v1::RepairResponse> {
    let keyspace = args.keyspace.clone();
    let partition = args.partition;
    let mut heard = node.ask(v1::RepairRequest { keyspace, partition, run: None }).await?;
    while !heard.done {
        sleep(INTERVAL).await;
        heard = node.ask(v1::RepairRequest { run: Some(heard.run), ..Default::default() }).await?;
    }
    Ok(heard)
}

fn table(reports: &[Report]) -> String {
    let count = |it: &Report, of: fn(&v1::RepairResponse) -> u64| match &it.1 {
        Ok(told) => of(told).to_string(),
        Err(_) => "-".to_owned(),
    };
    columns!(reports, it => "NODE" (it.0),
        ">COMPARED" (count(it, |it| it.compared)), ">FAILED" (count(it, |it| it.failed)),
        ">DIFFERING ROWS" (count(it, |it| it.rows_differing)),
        ">SENT" (count(it, |it| it.rows_sent)), ">TAKEN" (count(it, |it| it.rows_fetched)))
}

fn report_json((name, outcome): &Report) -> Value {
    match outcome {
        Err(reason) => json!({ "name": name, "error": reason }),
        Ok(it) => fields!(it => pairs compared failed rows_differing rows_sent rows_fetched,
            "name": name,
            "failures": it.failures),
    }
}

/// The work that a node has left, if there is any.
fn complaint((name, outcome): &Report) -> Option<String> {
    match outcome {
        Err(reason) => Some(format!("{name} did not repair: {reason}")),
        Ok(it) if it.failed == 0 => None,
        Ok(it) => {
            let reasons: Vec<&str> = it.failures.iter().map(|it| it.reason.as_str()).collect();
            let failed = it.failed;
            let pairs = it.pairs;
            let reasons = reasons.join(", ");
            Some(format!("{name} could not compare {failed} of {pairs} replicas: {reasons}"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(failed: u64) -> Report {
        let reason = "no connection".to_owned();
        let failures = vec![v1::RepairFailure { reason, pairs: failed }];
        let counts = v1::RepairResponse { pairs: 4, failed, failures, ..Default::default() };
        ("n1".to_owned(), Ok(counts))
    }

    #[test]
    fn what_is_left_is_told() {
        assert_eq!(complaint(&report(0)), None);
        let told = complaint(&report(3)).expect("something is left");
        assert_eq!(told, "n1 could not compare 3 of 4 replicas: no connection");
        let down = ("n2".to_owned(), Err("refused".to_owned()));
        assert_eq!(complaint(&down).as_deref(), Some("n2 did not repair: refused"));
        assert!(table(&[report(3), down]).contains("n2"));
    }
}
