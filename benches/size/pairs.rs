//! A node with much data beside one with little, measured in turns.
//!
//! A machine's speed drifts over minutes, so the two nodes have short windows in turns. The node
//! that waits is stopped: its merges would slow the other one, and flatter the share.

use std::time::Duration;

use coterie::cli::bench::Stop;

use crate::load::Work;
use crate::{AnyError, Args, Case, SKEW, Speed, print_table};

/// Gets come first: they find the files as the puts of all rows have left them.
const LOADS: [(&str, Work, Option<f64>); 3] = [
    ("get", Work::Get, None),
    ("get, Zipfian", Work::Get, Some(SKEW)),
    ("overwrite", Work::Put, None),
];

pub(crate) async fn print(args: &Args, pairs: usize) -> Result<(), AnyError> {
    let mut lines = Vec::new();
    for &value_bytes in &args.value_bytes {
        for engine in &args.engines {
            let rows = args.rows(value_bytes);
            let (Some(&few), Some(&many)) = (rows.first(), rows.last()) else { continue };
            let little = filled(args, engine, few, value_bytes).await?;
            let much = filled(args, engine, many, value_bytes).await?;
            lines.extend(compare([little, much], pairs).await?);
        }
    }
    println!("Means of {pairs} pairs. Speeds are thousands a second / p99 in ms / CPU-µs:\n");
    let columns = ["operation", "with little", "with much", "share (least to most)", "p99, times"];
    print_table(&columns, &lines);
    Ok(())
}

/// A stopped node that has all its rows.
async fn filled<'a>(
    args: &'a Args,
    engine: &'a str,
    rows: u64,
    value_bytes: u64,
) -> Result<Case<'a>, AnyError> {
    let case = Case::start(args, engine, rows, value_bytes).await?;
    case.measure(Work::PutEach, Stop::Operations(rows), None).await?;
    case.settle(rows * value_bytes).await?;
    case.node.signal("STOP")?;
    Ok(case)
}

async fn compare(mut cases: [Case<'_>; 2], pairs: usize) -> Result<Vec<String>, AnyError> {
    let mut lines = Vec::new();
    for (name, work, skew) in LOADS {
        for (is_unary, way) in [(false, ""), (true, ", one gRPC call each")] {
            if is_unary && !cases[0].args.unary {
                continue;
            }
            cases.iter_mut().for_each(|case| case.is_unary = is_unary);
            let mut speeds = Vec::new();
            // The first pair only fills the caches.
            for _ in 0..=pairs {
                let little = window(&cases[0], work, skew).await?;
                speeds.push([little, window(&cases[1], work, skew).await?]);
            }
            let line = format!("{} {name}{way} | {} |", cases[1].name(), cells(&speeds[1..]));
            eprintln!("{line}");
            lines.push(line);
        }
    }
    Ok(lines)
}

async fn window(case: &Case<'_>, work: Work, skew: Option<f64>) -> Result<Speed, AnyError> {
    case.node.signal("CONT")?;
    let speed = case.measure(work, Stop::After(Duration::from_secs(case.args.seconds)), skew).await;
    case.node.signal("STOP")?;
    speed
}

/// Tells means, as a median would leave out the few windows in which tables are merged.
fn cells(pairs: &[[Speed; 2]]) -> String {
    let [little, much] = [0, 1].map(|side| {
        let mean = |figure: fn(&Speed) -> f64| {
            pairs.iter().map(|pair| figure(&pair[side])).sum::<f64>() / pairs.len() as f64
        };
        let p99_ms = mean(|it| it.p99_ms);
        let cpu_us = mean(|it| it.cpu_us);
        Speed { per_second: mean(|it| it.per_second), p99_ms, cpu_us }
    });
    let shares = || pairs.iter().map(|[little, much]| much.per_second / little.per_second);
    let least = shares().fold(f64::MAX, f64::min);
    let most = shares().fold(0.0, f64::max);
    let share = much.per_second / little.per_second;
    let slower = much.p99_ms / little.p99_ms;
    format!("{little} | {much} | {share:.2} ({least:.2} to {most:.2}) | {slower:.1}")
}
