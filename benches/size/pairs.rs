//! Compares a node with a large data set against one with a small data set.
//!
//! The speed of a machine drifts over minutes, so the two nodes are measured in short, alternating
//! windows. The node that is not being measured is suspended. Otherwise its compactions would slow
//! down the measured node and distort the ratio between their results.

use std::time::Duration;

use anyhow::Result;
use coterie::cli::bench::StopCondition;

use crate::size::load::OperationKind;
use crate::size::{Args, BenchCase, WorkloadResult, ZIPFIAN_SKEW, print_table};

/// The workloads to compare, each with its label, operation and Zipfian skew. Gets run before
/// overwrites, so that they read the engine's files as the initial load left them.
const WORKLOADS: [(&str, OperationKind, Option<f64>); 3] = [
    ("get", OperationKind::Get, None),
    ("get, Zipfian", OperationKind::Get, Some(ZIPFIAN_SKEW)),
    ("overwrite", OperationKind::Put, None),
];

pub(crate) async fn run_paired_benchmark(args: &Args, pairs: usize) -> Result<()> {
    let mut lines = Vec::new();
    for &value_bytes in &args.value_bytes {
        for engine in &args.engines {
            let rows = args.row_counts(value_bytes);
            let (Some(&few), Some(&many)) = (rows.first(), rows.last()) else { continue };
            let small = start_loaded_case(args, engine, few, value_bytes).await?;
            let large = start_loaded_case(args, engine, many, value_bytes).await?;
            lines.extend(compare_cases([small, large], pairs).await?);
        }
    }
    println!("Means of {pairs} pairs, as thousand ops/s / p99 in ms / CPU µs per operation:\n");
    let columns = ["operation", "small", "large", "throughput ratio (min to max)", "p99 ratio"];
    print_table(&columns, &lines);
    Ok(())
}

/// Starts a node, loads all rows, and suspends the node with `SIGSTOP`.
async fn start_loaded_case<'a>(
    args: &'a Args,
    engine: &'a str,
    rows: u64,
    value_bytes: u64,
) -> Result<BenchCase<'a>> {
    let case = BenchCase::start(args, engine, rows, value_bytes).await?;
    case.measure_operation(OperationKind::PutEach, StopCondition::Operations(rows), None).await?;
    case.wait_for_stable_disk_usage(rows * value_bytes).await?;
    case.node.send_signal("STOP")?;
    Ok(case)
}

async fn compare_cases(mut cases: [BenchCase<'_>; 2], pairs: usize) -> Result<Vec<String>> {
    let mut lines = Vec::new();
    for (name, operation, skew) in WORKLOADS {
        for (is_unary, suffix) in [(false, ""), (true, ", unary gRPC")] {
            if is_unary && !cases[0].args.unary {
                continue;
            }
            cases.iter_mut().for_each(|case| case.is_unary = is_unary);
            let mut results = Vec::new();
            // Measure both nodes one extra time. The first pair of measurements only warms the
            // caches, and is not reported.
            for _ in 0..=pairs {
                let small = resume_and_measure(&cases[0], operation, skew).await?;
                results.push([small, resume_and_measure(&cases[1], operation, skew).await?]);
            }
            let line = format!(
                "{} {name}{suffix} | {} |",
                cases[1].label_cells(),
                format_comparison_cells(&results[1..])
            );
            eprintln!("{line}");
            lines.push(line);
        }
    }
    Ok(lines)
}

async fn resume_and_measure(
    case: &BenchCase<'_>,
    operation: OperationKind,
    skew: Option<f64>,
) -> Result<WorkloadResult> {
    case.node.send_signal("CONT")?;
    let performance = case
        .measure_operation(
            operation,
            StopCondition::After(Duration::from_secs(case.args.seconds)),
            skew,
        )
        .await;
    case.node.send_signal("STOP")?;
    performance
}

/// Formats table cells with the mean performance of the small and the large node, and the ratios
/// between them. Means are used because a median would hide the few measurements during which a
/// compaction ran.
fn format_comparison_cells(pairs: &[[WorkloadResult; 2]]) -> String {
    let [small, large] = [0, 1].map(|side| {
        let mean = |metric: fn(&WorkloadResult) -> f64| {
            pairs.iter().map(|pair| metric(&pair[side])).sum::<f64>() / pairs.len() as f64
        };
        let p99_ms = mean(|performance| performance.p99_ms);
        let cpu_us = mean(|performance| performance.cpu_us);
        WorkloadResult { per_second: mean(|performance| performance.per_second), p99_ms, cpu_us }
    });
    let ratios = || pairs.iter().map(|[small, large]| large.per_second / small.per_second);
    let min = ratios().fold(f64::MAX, f64::min);
    let max = ratios().fold(0.0, f64::max);
    let throughput_ratio = large.per_second / small.per_second;
    let p99_ratio = large.p99_ms / small.p99_ms;
    format!("{small} | {large} | {throughput_ratio:.2} ({min:.2} to {max:.2}) | {p99_ratio:.1}")
}
