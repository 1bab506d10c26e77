//! The work that goes through all rows, and how its time grows with their number.

use std::time::{Duration, Instant};

use coterie::cli::bench::Stop;

use crate::load::Work;
use crate::node::Node;
use crate::{AnyError, Args, Case, print_table};

const VALUE_BYTES: u64 = 100;

/// Two replicas, of which one is enough. No rate holds the work back, and none begins by itself.
const UNPACED: [&str; 5] = [
    "--replication-factor=2",
    "--read-quorum=1",
    "--write-quorum=1",
    "--anti-entropy-interval=0s",
    "--transfer-bytes-per-second=16GiB",
];

pub(crate) async fn print(args: &Args) -> Result<(), AnyError> {
    let mut lines = Vec::new();
    for engine in &args.engines {
        for &rows in &args.upkeep_rows {
            let times = measure(args, engine, rows).await?;
            let cells: Vec<String> = times.map(|it| format!("{:.2}", it.as_secs_f64())).into();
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

async fn measure(args: &Args, engine: &str, rows: u64) -> Result<[Duration; 7], AnyError> {
    let settings = [&["--engine", engine, "--memory", &args.memory], &UNPACED[..]].concat();
    let node = Node::start(&settings).await?;
    let mut case = Case { args, node, engine, rows, value_bytes: VALUE_BYTES, is_unary: false };
    case.measure(Work::PutEach, Stop::Operations(rows), None).await?;
    let start = case.node.kill_and_start().await?;
    let (page, all) = list(&case.node).await?;

    let seed = case.node.peer_address.to_string();
    let began = Instant::now();
    let _second =
        Node::start(&[&settings[..], &["--name=second", "--seeds", &seed]].concat()).await?;
    case.node.time_of(&["cluster", "transfers", "--watch", "--for=second"])?;
    let transfer = began.elapsed();
    // The first comparison reads and checks all rows of both nodes, as a scrub does.
    let scrub = case.node.time_of(&["repair"])?;
    let repair = case.node.time_of(&["repair"])?;
    case.measure(Work::Put, Stop::Operations(rows / 100), None).await?;
    Ok([start, page, all, transfer, scrub, repair, case.node.time_of(&["repair"])?])
}

/// The time of an average page, and of all.
async fn list(node: &Node) -> Result<(Duration, Duration), AnyError> {
    let keyspace = node.keyspace()?;
    let began = Instant::now();
    let mut pages = 0;
    let mut cursor = None;
    while pages == 0 || cursor.is_some() {
        cursor = keyspace.list().limit(1000).cursor(cursor).send().await?.cursor;
        pages += 1;
    }
    Ok((began.elapsed() / pages, began.elapsed()))
}
