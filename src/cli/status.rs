//! `status` and `top`: the overview of the cluster, for a person at a terminal of 100 columns.

use std::io::{IsTerminal, stdout};
use std::pin::pin;

use console::{Term, style, truncate_str};
use serde_json::{Value, json};
use tokio::time::{MissedTickBehavior, interval, timeout};

use crate::cli::connection::Cluster;
use crate::cli::failure::{Effect, Exit, Failure, Result};
use crate::cli::operator::{self, or_dash};
use crate::cli::output::{self, Output, columns};
use crate::config::units::{about_count, about_latency, about_size, about_time};
use crate::overview::listed;
use crate::overview::load::SAMPLE_INTERVAL;
use crate::proto::v1::{self, KeyspaceReport, Load, NodeReport, Overview, Shortage, Work};

/// Columns that sentences are wrapped at.
const WIDTH: usize = 100;

/// Findings and groups of partitions that are shown without `--verbose`: the first screen is to
/// have room for the nodes.
const FINDINGS_MAX: usize = 4;
const SHORTAGES_MAX: usize = 3;

/// Partitions that a line names.
const PARTITIONS_MAX: usize = 6;

/// Samples of the load that `top` draws: two minutes.
const CHART_SAMPLES: usize = 60;

/// Moves a terminal's cursor to its first line, and clears the screen from there.
const REDRAW: &str = "\x1b[H\x1b[J";

/// Says what is wrong with the cluster, and shows its nodes, its keyspaces and its long work.
///
/// # Errors
/// When no node answers, and, with [`Exit::Unavailable`], once it is shown: when the node does not
/// serve, or some partitions lack a quorum.
pub(crate) async fn status(cluster: &Cluster, verbose: bool, out: Output) -> Result<()> {
    let own = cluster.status().await?;
    if own.serving.is_none() {
        return operator::print_for_clients(&own, out);
    }
    let overview = match cluster.ask(v1::OverviewRequest::default()).await {
        // The node does not know the call.
        Err(failure) if failure.exit == Exit::Usage => None,
        answer => Some(answer?),
    };
    match &overview {
        Some(overview) if verbose => {
            let own_page = format!("As {} sees it\n{}", own.name, operator::status_page(&own));
            let text = || format!("{}\n{own_page}", status_page(overview, true));
            out.print(|| with(json!(overview), "node", json!(own)), text)?;
        }
        Some(overview) => out.print(|| figures(overview), || status_page(overview, false))?,
        None => {
            output::note("note: this node runs an earlier program, and tells only of itself");
            out.print(|| json!({ "node": own }), || operator::status_page(&own))?;
        }
    }
    let outage = overview.filter(|it| !it.is_whole()).map(|_| "not all partitions are served");
    let complaint = operator::complaint(&own).or(outage.map(str::to_owned));
    complaint.map_or(Ok(()), |it| Err(Failure::new(Exit::Unavailable, it)))
}

/// Shows the load every two seconds: in place on a terminal, else one picture after the other. It
/// goes on by way of another member when its node is gone.
pub(crate) async fn top(cluster: &Cluster, count: Option<u64>, out: Output) -> Result<()> {
    let admin = cluster.lasting_client()?.admin();
    let mut ticks = interval(SAMPLE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    for picture in 0..count.unwrap_or(u64::MAX) {
        ticks.tick().await;
        let mut asking = pin!(admin.ask(v1::OverviewRequest { history: out == Output::Table }));
        let overview = match timeout(SAMPLE_INTERVAL, &mut asking).await {
            Ok(answer) => answer,
            Err(_late) => {
                // An old picture must not pass for the present one.
                show("No node has answered for 2 s, and top goes on asking.\n", out)?;
                asking.await
            }
        };
        let text = match (overview.map_err(|it| Failure::of_client(it, Effect::Reads)), out) {
            (Ok(overview), Output::Json) => format!("{}\n", figures(&overview)),
            (Ok(overview), Output::Table) => top_page(&overview),
            (Err(failure), Output::Table) if picture > 0 && failure.exit == Exit::Unavailable => {
                wrapped("", &format!("No node answers, and top goes on asking: {failure}"))
            }
            (Err(failure), _) => return Err(failure),
        };
        let is_read = match out {
            Output::Json => output::write_while_read(text.as_bytes())?,
            Output::Table => show(&text, out)?,
        };
        if !is_read {
            break;
        }
    }
    Ok(())
}

/// Shows people a picture, on a terminal in place of the last one; false if nobody reads any more.
fn show(picture: &str, out: Output) -> Result<bool> {
    let text = match Term::stdout().size_checked().filter(|_| stdout().is_terminal()) {
        _ if out == Output::Json => return Ok(true),
        Some(size) => format!("{REDRAW}{}", fitted(picture, size)),
        None => format!("{picture}\n"),
    };
    output::write_while_read(text.as_bytes())
}

fn with(mut object: Value, name: &str, field: Value) -> Value {
    object[name] = field;
    object
}

/// The overview for programs: numbers and stable words, without the sentences.
fn figures(overview: &Overview) -> Value {
    let mut json = json!(overview);
    for (list, sentences) in [("findings", ["text", "advice"]), ("nodes", ["reason", "warnings"])] {
        let items = json[list].as_array_mut().into_iter().flatten();
        for item in items.filter_map(Value::as_object_mut) {
            item.retain(|name, _| !sentences.contains(&name.as_str()));
        }
    }
    json
}

fn status_page(overview: &Overview, verbose: bool) -> String {
    let mut page = verdict(overview, if verbose { usize::MAX } else { FINDINGS_MAX });
    page.push_str(&quorums(overview, if verbose { usize::MAX } else { SHORTAGES_MAX }));
    let nodes = columns!(&overview.nodes, it => "NODE" name, "STATE" (state(it)),
        "ZONE" (or_dash(&it.zone)), "VERSION" (or_dash(&it.program_version)),
        ">PARTITIONS" partitions,
        ">KEYS" (told(it, about_count(it.keys as f64))),
        ">DATA" (told(it, about_size(it.data_bytes))),
        ">DISK FREE" (amount(it.disk_free_bytes, "")),
        ">REQ/S" (told(it, about_count(requests(&load(&it.load))))));
    let keyspaces = columns!(&overview.keyspaces, it => "KEYSPACE" name, "KIND" (kind(it)),
        ">REPLICAS" replicas, ">KEYS" (about_count(it.keys as f64)),
        ">DATA" (about_size(it.data_bytes)), ">REQ/S" (about_count(requests(&load(&it.load)))));
    page + &tables(overview, &nodes, &keyspaces)
}

fn top_page(overview: &Overview) -> String {
    let mut page = verdict(overview, 1) + &quorums(overview, 0);
    let shown = &overview.history[overview.history.len().saturating_sub(CHART_SAMPLES)..];
    let now = load(&overview.load);
    let rates: Vec<f64> = shown.iter().map(requests).collect();
    let latencies: Vec<f64> = shown.iter().map(|it| it.p99_us as f64).collect();
    let rate = about_count(requests(&now));
    let p99 = latency(now.p99_us);
    page.push_str(&format!("\nrequests/s {rate:>8}  {}\n", chart(&rates)));
    page.push_str(&format!("p99        {p99:>8}  {}\n", chart(&latencies)));
    let nodes = columns!(&overview.nodes, it => "NODE" name, "STATE" (state(it)),
        ">READS/S" (told(it, about_count(load(&it.load).reads_per_second))),
        ">WRITES/S" (told(it, about_count(load(&it.load).writes_per_second))),
        ">ERRORS/S" (told(it, about_count(load(&it.load).errors_per_second))),
        ">P50" (latency(load(&it.load).p50_us)), ">P99" (latency(load(&it.load).p99_us)),
        ">DISK SYNC" (latency(it.disk_sync_us)), ">DATA" (told(it, about_size(it.data_bytes))));
    let mut busiest: Vec<&KeyspaceReport> = overview.keyspaces.iter().collect();
    busiest.sort_by(|a, b| requests(&load(&b.load)).total_cmp(&requests(&load(&a.load))));
    let keyspaces = columns!(busiest, it => "KEYSPACE" name, "KIND" (kind(it)),
        ">READS/S" (about_count(load(&it.load).reads_per_second)),
        ">WRITES/S" (about_count(load(&it.load).writes_per_second)),
        ">ERRORS/S" (about_count(load(&it.load).errors_per_second)),
        ">P50" (latency(load(&it.load).p50_us)), ">P99" (latency(load(&it.load).p99_us)),
        ">KEYS" (about_count(it.keys as f64)), ">DATA" (about_size(it.data_bytes)));
    page + &tables(overview, &nodes, &keyspaces)
}

/// The first line, which says that all is well or what is wrong, and the further findings.
fn verdict(overview: &Overview, findings_max: usize) -> String {
    if overview.findings.is_empty() {
        let nodes = match overview.nodes.len() {
            1 => "the only node is up".to_owned(),
            count => format!("all {count} nodes are up"),
        };
        return format!("{}: {nodes}\n", style("All is well").green().bold());
    }
    let mut text = String::new();
    for (place, finding) in overview.findings.iter().take(findings_max).enumerate() {
        let label = match (place, overview.health.as_str()) {
            (0, "outage") => style("OUTAGE: ").red().bold(),
            (0, _) => style("WARNING:").yellow().bold(),
            _ => style("   also:").yellow(),
        };
        text.push_str(&wrapped(&format!("{label} "), &finding.text));
        if findings_max > 1 && !finding.advice.is_empty() {
            let advice = wrapped(&" ".repeat("WARNING: ".len()), &finding.advice);
            advice.lines().for_each(|line| text.push_str(&format!("{}\n", style(line).dim())));
        }
    }
    match overview.findings.len().saturating_sub(findings_max) {
        0 => text,
        more => text + &format!("         and {more} more: see `coterie status --verbose`\n"),
    }
}

/// The partitions that have a quorum, and the nodes that partitions lack.
fn quorums(overview: &Overview, shortages_max: usize) -> String {
    let Overview { partitions, partitions_readable: read, partitions_writable: written, .. } =
        *overview;
    let mut text = match partitions {
        0 => return String::new(),
        _ if overview.is_whole() => {
            format!("All {partitions} partitions can be read and written at QUORUM.\n")
        }
        _ => {
            let counts = format!("{read} of {partitions} partitions can be read, and {written}");
            format!("{}\n", style(format!("At QUORUM {counts} can be written.")).red())
        }
    };
    for shortage in overview.shortages.iter().take(shortages_max) {
        text.push_str(&wrapped("  ", &shortage_line(shortage, partitions)));
    }
    let unnamed = overview.shortages.iter().skip(shortages_max);
    match unnamed.map(|it| it.partitions.len()).sum::<usize>() {
        more if more > 0 && shortages_max > 0 => text + &format!("  {more} more lack others\n"),
        _ => text,
    }
}

fn shortage_line(shortage: &Shortage, all: u32) -> String {
    let Shortage { missing, partitions, readable, writable } = shortage;
    let lacks = if missing.is_empty() { "a leader".to_owned() } else { listed(missing) };
    let effect = match (readable, writable) {
        (true, true) => "served by the other replicas",
        (true, false) => "not writable",
        (false, true) => "not readable",
        (false, false) => "not served",
    };
    let named: Vec<String> = partitions.iter().take(PARTITIONS_MAX).map(u32::to_string).collect();
    let which = match partitions.len() {
        count if count == all as usize => String::new(),
        count if count > named.len() => format!(" (partitions {}, …)", named.join(", ")),
        _ => format!(" (partitions {})", named.join(", ")),
    };
    format!("{} without {lacks}: {effect}{which}", partitions.len())
}

/// The tables of the nodes, in the colours of their states, of the keyspaces, and of long work.
fn tables(overview: &Overview, nodes: &str, keyspaces: &str) -> String {
    let is_named = |node: &NodeReport| {
        let mut faults = overview.findings.iter().filter(|it| it.kind != "warning");
        faults.any(|finding| finding.nodes.contains(&node.name))
    };
    let mut text = String::from("\n");
    for (row, line) in nodes.lines().enumerate() {
        let line = match row.checked_sub(1).and_then(|row| overview.nodes.get(row)) {
            None => style(line).bold(),
            Some(node) if node.state != "up" || node.failed => style(line).red(),
            Some(node) if is_named(node) => style(line).yellow(),
            Some(_) => style(line),
        };
        text.push_str(&format!("{line}\n"));
    }
    let work = columns!(&overview.work, it => "IN PROGRESS" (work_name(it)),
        "DONE" (format!("{} of {} {}", it.done, it.total, it.unit)),
        ">BYTES" (amount(it.bytes, "")), ">RATE" (amount(it.bytes_per_second, "/s")),
        ">TIME LEFT" (it.left_ms.map_or_else(|| "unknown".to_owned(), about_time)));
    for table in [&work, keyspaces] {
        if let Some((header, rows)) = table.split_once('\n') {
            text.push_str(&format!("\n{}\n{rows}\n", style(header).bold()));
        }
    }
    text
}

fn work_name(work: &Work) -> String {
    let name = format!("{} {}", work.kind.replace('_', " "), work.name);
    match work.node.as_str() {
        "" => name.trim_end().to_owned(),
        node => format!("{} on {node}", name.trim_end()),
    }
}

fn amount(bytes: u64, per: &str) -> String {
    if bytes == 0 { "-".to_owned() } else { about_size(bytes) + per }
}

/// A member's state, with its standing where that is not the usual one.
fn state(node: &NodeReport) -> String {
    match node.standing.as_str() {
        "" | "active" => node.state.clone(),
        standing => format!("{}, {standing}", node.state),
    }
}

fn kind(keyspace: &KeyspaceReport) -> &str {
    if keyspace.kind == "lww" { "last write wins" } else { &keyspace.kind }
}

/// A figure of a member's report, if there is a report.
fn told(node: &NodeReport, figure: String) -> String {
    if node.has_reported() { figure } else { "-".to_owned() }
}

fn load(load: &Option<Load>) -> Load {
    load.clone().unwrap_or_default()
}

fn requests(load: &Load) -> f64 {
    load.reads_per_second + load.writes_per_second
}

fn latency(us: u64) -> String {
    if us == 0 { "-".to_owned() } else { about_latency(us) }
}

/// One character for each value, as high as the value is beside the greatest one.
fn chart(values: &[f64]) -> String {
    const LEVELS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
    let greatest = values.iter().copied().fold(f64::MIN_POSITIVE, f64::max);
    let level = |value: &f64| LEVELS[((value / greatest * 7.0).round() as usize).min(7)];
    style(values.iter().map(level).collect::<String>()).cyan().to_string()
}

/// Breaks a text into lines between its words. The first line has the label, the others its width.
fn wrapped(label: &str, text: &str) -> String {
    let indent = console::measure_text_width(label);
    let mut lines = label.to_owned();
    let mut column = indent;
    for word in text.split_whitespace() {
        let width = console::measure_text_width(word);
        if column > indent && column + 1 + width > WIDTH {
            lines.push_str(&format!("\n{:indent$}", ""));
            column = indent;
        } else if column > indent {
            lines.push(' ');
            column += 1;
        }
        lines.push_str(word);
        column += width;
    }
    lines + "\n"
}

/// As much of a picture as a screen of so many rows and columns shows without scrolling.
fn fitted(text: &str, (rows, columns): (u16, u16)) -> String {
    let lines = text.lines().take(usize::from(rows).saturating_sub(1));
    lines.map(|line| format!("{}\n", truncate_str(line, columns.into(), "…"))).collect()
}

#[cfg(test)]
mod tests;
