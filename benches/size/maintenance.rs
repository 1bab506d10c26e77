//! Times the operations that read all rows, for different row counts.

use std::time::{Duration, Instant};

use anyhow::Result;
use coterie::cli::bench::StopCondition;

use crate::size::load::OperationKind;
use crate::size::node::Node;
use crate::size::{Args, BenchCase, print_table};

const VALUE_BYTES: u64 = 100;

/// Server flags for the maintenance benchmark. They configure two replicas with quorums of one,
/// effectively lift the transfer rate limit, and disable scheduled anti-entropy.
const UNTHROTTLED_FLAGS: [&str; 5] = [
    "--replication-factor=2",
    "--read-quorum=1",
    "--write-quorum=1",
    "--anti-entropy-interval=0s",
    "--transfer-bytes-per-second=16GiB",
];

pub(crate) async fn run_maintenance_benchmark(args: &Args) -> Result<()> {
    let mut lines = Vec::new();
    for engine in &args.engines {
        for &rows in &args.maintenance_rows {
            let times = time_maintenance_operations(args, engine, rows).await?;
            let cells: Vec<String> = times.map(|time| format!("{:.2}", time.as_secs_f64())).into();
            let line =
                format!("| {VALUE_BYTES} B | {engine} | {rows} rows | {} |", cells.join(" | "));
            eprintln!("{line}");
            lines.push(line);
        }
    }
    println!("Seconds:\n");
    print_table(
        &["start", "list 1,000", "list all", "transfer", "scrub", "repair", "repair after writes"],
        &lines,
    );
    Ok(())
}

async fn time_maintenance_operations(
    args: &Args,
    engine: &str,
    rows: u64,
) -> Result<[Duration; 7]> {
    let settings =
        [&["--engine", engine, "--memory", &args.memory], &UNTHROTTLED_FLAGS[..]].concat();
    let node = Node::start(&args.binary, &settings).await?;
    let mut case =
        BenchCase { args, node, engine, rows, value_bytes: VALUE_BYTES, is_unary: false };
    case.measure_operation(OperationKind::PutEach, StopCondition::Operations(rows), None).await?;
    let start = case.node.kill_and_restart().await?;
    let (page, all) = time_full_listing(&case.node).await?;

    let seed = case.node.peer_address.to_string();
    let started = Instant::now();
    let _second =
        Node::start(&args.binary, &[&settings[..], &["--name=second", "--seeds", &seed]].concat())
            .await?;
    case.node.time_command(&["cluster", "transfers", "--watch", "--for=second"])?;
    let transfer = started.elapsed();
    // The first repair has to read and verify all rows on both nodes, so its duration is reported
    // as the scrub time.
    let scrub = case.node.time_command(&["repair"])?;
    let repair = case.node.time_command(&["repair"])?;
    case.measure_operation(OperationKind::Put, StopCondition::Operations(rows / 100), None).await?;
    Ok([start, page, all, transfer, scrub, repair, case.node.time_command(&["repair"])?])
}

/// Lists all keys, and returns the average time per page and the total time.
async fn time_full_listing(node: &Node) -> Result<(Duration, Duration)> {
    let keyspace = node.connect_default_keyspace()?;
    let started = Instant::now();
    let mut pages = 0;
    let mut cursor = None;
    while pages == 0 || cursor.is_some() {
        cursor = keyspace.list().limit(1000).cursor(cursor).send().await?.cursor;
        pages += 1;
    }
    Ok((started.elapsed() / pages, started.elapsed()))
}
