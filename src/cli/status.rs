//! `coterie status` and `coterie top`: render the cluster overview for a 100-column terminal.

mod local;

use std::collections::BTreeSet;
use std::io::{IsTerminal, stdout};
use std::pin::pin;

use console::{Term, style, truncate_str};
use coterie_core::text::shell_word;
use coterie_node::config::units::{human_count, human_latency, human_millis, human_size};
use coterie_node::health::convergence::{format_lag, highest_lag_ms};
use coterie_node::overview::join_names;
use coterie_node::overview::load::SAMPLE_INTERVAL;
use coterie_proto::states::{HiddenReason, KeyspaceKind, MemberState, RingStatus};
use coterie_proto::v1::{
    self, DegradedPartitions, DegradedShards, KeyspaceReport, Load, Member, NodeReport, Overview,
    Task,
};
use serde_json::{Value, json};
use tokio::time::{MissedTickBehavior, interval, timeout};

use crate::cli::connection::ClusterEndpoints;
use crate::cli::failure::{CliExitCode, Failure, Result};
use crate::cli::keyboard::Keyboard;
use crate::cli::keyspace::{format_region_replicas, format_shards};
use crate::cli::operator::or_dash;
use crate::cli::output::{self, columns, format_data_size, format_key_count, print_result};
use crate::cli::signal::StopSignals;

/// The column at which text is wrapped.
const WIDTH: usize = 100;

/// The indentation of the text that follows a label such as `WARNING:`.
const INDENT: &str = "         ";

/// Maximum number of health findings (detected problems) shown without `--verbose`, so that the
/// node table fits on the first screen.
const MAX_FINDINGS: usize = 4;
/// Maximum number of keyspaces with unavailable keys that are described without `--verbose`.
const MAX_KEYSPACES: usize = 3;
/// Maximum number of lines about degraded partitions shown without `--verbose`. Partitions that are
/// missing the same replicas share one line.
const MAX_DEGRADED_GROUPS: usize = 3;

/// Maximum number of partition numbers listed on one line.
const MAX_PARTITIONS: usize = 6;

/// Number of load samples in the charts of `coterie top`. They cover the last two minutes.
const CHART_SAMPLES: usize = 60;

/// Moves the cursor to the top left corner and clears the screen.
const REDRAW: &str = "\x1b[H\x1b[J";

/// Prints the cluster's health, nodes, keyspaces and running tasks.
///
/// # Errors
///
/// Fails if no node responds. Also fails, with [`CliExitCode::Unavailable`] and after printing the
/// status, if the contacted node is not serving requests or some keys are unavailable.
pub(crate) async fn run_status(cluster: &ClusterEndpoints, verbose: bool) -> Result<()> {
    let requested = cluster.first_node();
    let (cluster, report) = cluster.fetch_status_and_source().await?;
    if cluster.first_node() != requested {
        output::print_diagnostic(format!(
            "note: {requested} is not serving, so this is the status that {} reports; \
             `coterie --node {} status` shows why",
            report.name,
            shell_word(requested)
        ));
    }
    // The node omits the `serving` field if the user lacks the `observe` permission. Such users get
    // only a limited status.
    if report.serving.is_none() {
        return local::print_limited_status(&report);
    }
    let overview = cluster.call(v1::OverviewRequest::default()).await?;
    if !output::is_json() {
        let text = format_cluster_status(&overview, verbose);
        output::try_write_unescaped(text.as_bytes())?;
    }
    if verbose {
        let local_text = local::format_node_status(&report);
        let mut json = json!(overview);
        json["node"] = json!(report);
        print_result(json, format!("\nLocal view of {}\n{local_text}", report.name))?;
    } else if output::is_json() {
        output::print_json(&overview_json(&overview))?;
    }
    // Take availability from the cluster overview, because the node's own report omits leaders that
    // only its peers can reach.
    if report.is_ready() && overview.is_fully_available() {
        return Ok(());
    }
    let reason = match report.is_ready() {
        true => "some keys are unavailable".to_owned(),
        false => format!("{} is not serving: {}", report.name, report.serving_reason()),
    };
    Err(Failure::new(CliExitCode::Unavailable, reason))
}

/// Runs `coterie top`: prints the cluster's request load every two seconds, redrawing in place on a
/// terminal. Fails over to another member if the contacted node becomes unreachable.
pub(crate) async fn run_top(cluster: &ClusterEndpoints, count: Option<u64>) -> Result<()> {
    // Leave the keyboard alone if the output is piped, because a pager may be reading it.
    if !stdout().is_terminal() {
        return draw_top_frames(cluster, count).await;
    }
    // Handle signals, so that the terminal's settings are restored before the process exits.
    let mut signals = StopSignals::with_terminal_signals()?;
    let keyboard = Keyboard::open();
    tokio::select! { biased;
        _ = signals.recv() => Ok(()),
        () = keyboard.wait_for_quit() => Ok(()),
        result = draw_top_frames(cluster, count) => result,
    }
}

async fn draw_top_frames(cluster: &ClusterEndpoints, count: Option<u64>) -> Result<()> {
    let admin = cluster.failover_client().await?.admin();
    let mut ticks = interval(SAMPLE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    for frame in 0..count.unwrap_or(u64::MAX) {
        ticks.tick().await;
        let mut request = pin!(admin.send(v1::OverviewRequest {
            include_history: !output::is_json(),
            ..Default::default()
        }));
        let overview = match timeout(SAMPLE_INTERVAL, &mut request).await {
            Ok(result) => result,
            Err(_elapsed) => {
                // The response is late. Replace the previous screen with a notice, so that its
                // stale data does not look current.
                draw_frame("No response from any node for 2 s. Still waiting.\n")?;
                request.await
            }
        };
        let pipe_open = match overview.map_err(Failure::from_read) {
            result if output::is_json() => {
                output::try_write_stdout(format!("{}\n", overview_json(&result?)).as_bytes())?
            }
            Err(failure) if frame > 0 && failure.exit == CliExitCode::Unavailable => {
                draw_frame(&word_wrap("", &format!("No node is reachable, retrying: {failure}")))?
            }
            result => draw_frame(&format_top_screen(&result?))?,
        };
        if !pipe_open {
            break;
        }
    }
    Ok(())
}

/// Prints one screen of `coterie top`, replacing the previous screen on a terminal. Prints nothing
/// if the output format is JSON. Returns `false` if stdout is closed.
fn draw_frame(frame: &str) -> Result<bool> {
    let text = match Term::stdout().size_checked().filter(|_| stdout().is_terminal()) {
        _ if output::is_json() => return Ok(true),
        Some((rows, columns)) => format!("{REDRAW}{}", fit_to_screen(frame, rows, columns)),
        None => format!("{frame}\n"),
    };
    output::try_write_unescaped(text.as_bytes())
}

/// Returns the overview as JSON, without the free-text fields, whose wording is not stable.
fn overview_json(overview: &Overview) -> Value {
    let mut json = json!(overview);
    remove_json_fields(&mut json, &["headline"]);
    for list in ["findings", "recommendations", "availability"] {
        for entry in json[list].as_array_mut().into_iter().flatten() {
            remove_json_fields(entry, &["text", "reason", "remedy"]);
        }
    }
    let nodes = json["nodes"].as_array_mut().into_iter().flatten();
    for report in nodes.filter_map(|node| node.get_mut("report")) {
        remove_json_fields(report, &["warnings"]);
        remove_json_fields(&mut report["serving"], &["reason"]);
    }
    json
}

fn remove_json_fields(object: &mut Value, names: &[&str]) {
    if let Some(fields) = object.as_object_mut() {
        fields.retain(|name, _| !names.contains(&name.as_str()));
    }
}

fn format_cluster_status(overview: &Overview, verbose: bool) -> String {
    let limit = |max| if verbose { usize::MAX } else { max };
    let mut text = format_health(overview, limit(MAX_FINDINGS));
    text.push_str(&format_availability(overview, limit(MAX_KEYSPACES)));
    text.push_str(&format_missing_replicas(overview, limit(MAX_DEGRADED_GROUPS)));
    text.push_str(&format_fault_tolerance(overview));
    text.push_str(&format_convergence(overview));
    let nodes = columns!(&overview.nodes, node => "NODE" name, "STATE" (format_node_state(node)),
        "?REGION" (or_dash(&node.region)), "ZONE" (or_dash(&node.zone)),
        "VERSION" (report_cell(node, |report| report.binary_version.clone())),
        ">PARTITIONS" partitions,
        ">KEYS" (size_cell(node, |report| human_count(report.key_count as f64))),
        ">DATA" (size_cell(node, |report| human_size(report.data_bytes))),
        ">DISK FREE" (report_cell(node, |report| size_or_dash(report.disk_free_bytes, ""))),
        "?>PENDING HINTS" (size_or_dash(node.hint_bytes, "")),
        ">REQ/S" (load_cell(node, |load| human_count(request_rate(load)))));
    let keyspaces = columns!(&overview.keyspaces, keyspace => "KEYSPACE" name, "KIND" (format_keyspace_kind(keyspace)),
        ">SHARDS" (format_shards(keyspace.shards)),
        ">REPLICAS" (format_region_replicas(&keyspace.region_replicas).unwrap_or_else(|| keyspace.replicas.to_string())),
        ">R" (keyspace.read_default.as_deref().unwrap_or("-")),
        ">W" (keyspace.write_default.as_deref().unwrap_or("-")),
        ">KEYS" (format_key_count(keyspace)),
        ">DATA" (format_data_size(keyspace)), ">REQ/S" (human_count(request_rate(&load_or_default(&keyspace.load)))),
        "?>LAG" (format_keyspace_lag(overview, &keyspace.name)));
    text.push_str(&format_status_tables(overview, &nodes, &keyspaces));
    text.push_str(&format_hidden_keyspaces(overview));
    text + &format_recommendations(overview, limit(MAX_FINDINGS))
}

/// Formats the keyspaces that are being filled, and the size of the trash. A fill that has stopped
/// is among the findings.
fn format_hidden_keyspaces(overview: &Overview) -> String {
    let mut text = String::new();
    for keyspace in
        overview.hidden_keyspaces.iter().filter(|it| it.is_hidden_as(HiddenReason::Filling))
    {
        let summary = match keyspace.partitions {
            0 => keyspace.name.clone(),
            _ => format!("{}, {} so far", keyspace.name, human_size(keyspace.data_bytes)),
        };
        text.push_str(&word_wrap("Filling: ", &summary));
    }
    if let count @ 1.. = overview.trash().count() {
        let size = overview.trash_bytes().map_or_else(|| "data".to_owned(), human_size);
        let keyspaces = output::format_count(count, "keyspace");
        let summary = format!("{size} in {keyspaces}; see `coterie keyspace list --trash`");
        text.push_str(&word_wrap("Trash: ", &summary));
    }
    if text.is_empty() { text } else { format!("\n{text}") }
}

/// Formats up to `max_shown` recommendations, each with its remedy.
fn format_recommendations(overview: &Overview, max_shown: usize) -> String {
    const LABEL: &str = "Recommendation: ";
    let mut text = String::new();
    for recommendation in overview.recommendations.iter().take(max_shown) {
        text.push('\n');
        text.push_str(&word_wrap(LABEL, &recommendation.text));
        text.push_str(&word_wrap(&" ".repeat(LABEL.len()), &recommendation.remedy));
    }
    match overview.recommendations.len().saturating_sub(max_shown) {
        0 => text,
        more => text + &format!("\nand {more} more: see `coterie status --verbose`\n"),
    }
}

/// Formats one screen of `coterie top`.
fn format_top_screen(overview: &Overview) -> String {
    let mut text = format_health(overview, 1) + &format_availability(overview, 1);
    let recent = &overview.history[overview.history.len().saturating_sub(CHART_SAMPLES)..];
    let now = load_or_default(&overview.load);
    let rates: Vec<f64> = recent.iter().map(request_rate).collect();
    let latencies: Vec<f64> = recent.iter().map(|sample| sample.p99_us as f64).collect();
    let rate = human_count(request_rate(&now));
    let p99 = format_latency(now.p99_us);
    text.push_str(&format!("\nrequests/s {rate:>8}  {}\n", sparkline(&rates)));
    text.push_str(&format!("p99        {p99:>8}  {}\n", sparkline(&latencies)));
    let nodes = columns!(&overview.nodes, node => "NODE" name, "STATE" (format_node_state(node)),
        "?REGION" (or_dash(&node.region)),
        ">READS/S" (load_cell(node, |load| human_count(load.reads_per_second))),
        ">WRITES/S" (load_cell(node, |load| human_count(load.writes_per_second))),
        ">ERRORS/S" (load_cell(node, |load| human_count(load.errors_per_second))),
        ">P50" (load_cell(node, |load| format_latency(load.p50_us))),
        ">P99" (load_cell(node, |load| format_latency(load.p99_us))),
        ">DISK SYNC" (report_cell(node, |report| format_latency(report.disk_sync_us))),
        ">DATA" (size_cell(node, |report| human_size(report.data_bytes))));
    let mut busiest: Vec<&KeyspaceReport> = overview.keyspaces.iter().collect();
    busiest.sort_by(|a, b| {
        request_rate(&load_or_default(&b.load)).total_cmp(&request_rate(&load_or_default(&a.load)))
    });
    let keyspaces = columns!(busiest, keyspace => "KEYSPACE" name, "KIND" (format_keyspace_kind(keyspace)),
        ">READS/S" (human_count(load_or_default(&keyspace.load).reads_per_second)),
        ">WRITES/S" (human_count(load_or_default(&keyspace.load).writes_per_second)),
        ">ERRORS/S" (human_count(load_or_default(&keyspace.load).errors_per_second)),
        ">P50" (format_latency(load_or_default(&keyspace.load).p50_us)), ">P99" (format_latency(load_or_default(&keyspace.load).p99_us)),
        ">KEYS" (format_key_count(keyspace)), ">DATA" (format_data_size(keyspace)));
    text + &format_status_tables(overview, &nodes, &keyspaces)
}

/// Formats the headline, followed by up to `max_findings` of the detected problems.
fn format_health(overview: &Overview, max_findings: usize) -> String {
    let label = match overview.health.as_str() {
        "ok" => style("OK:").green(),
        "warning" => style("WARNING:").yellow(),
        "degraded" => style("DEGRADED:").yellow(),
        _ => style("OUTAGE: ").red(),
    };
    let mut text = word_wrap(&format!("{} ", label.bold()), &overview.headline);
    for (index, finding) in overview.findings.iter().take(max_findings).enumerate() {
        let label = style(if index == 0 { "problem:" } else { "   also:" }).yellow();
        text.push_str(&word_wrap(&format!("{label} "), &finding.text));
        if max_findings > 1 {
            text.push_str(&format_remedy(&finding.remedy));
        }
    }
    match overview.findings.len().saturating_sub(max_findings) {
        0 => text,
        more => text + &format!("{INDENT}and {more} more: see `coterie status --verbose`\n"),
    }
}

/// Formats a remedy, which may be empty, below the problem that it belongs to.
fn format_remedy(remedy: &str) -> String {
    let mut text = String::new();
    if !remedy.is_empty() {
        for line in word_wrap(INDENT, remedy).lines() {
            text.push_str(&format!("{}\n", style(line).dim()));
        }
    }
    text
}

/// Formats one line if all keys are available, or else describes up to `max_keyspaces` of the
/// keyspaces that have unavailable keys.
fn format_availability(overview: &Overview, max_keyspaces: usize) -> String {
    if let Some(quorums) = overview.quorums.as_ref().filter(|_| overview.is_fully_available()) {
        let mut summary = quorums.summary() + ".";
        summary[..1].make_ascii_uppercase();
        return word_wrap("", &summary);
    }
    let affected = overview.availability.iter().filter(|it| !it.is_fully_available());
    let mut text = String::new();
    for it in affected.clone().take(max_keyspaces) {
        let reads = format_extent(&it.read_state, it.readable, it.partitions);
        let writes = format_extent(&it.write_state, it.writable, it.partitions);
        let line =
            word_wrap("", &format!("Keyspace {}: reads {reads}, writes {writes}", it.keyspace));
        text.push_str(&format!("{}\n", style(line.trim_end()).red()));
        text.push_str(&word_wrap(INDENT, &it.reason));
        if max_keyspaces > 1 {
            text.push_str(&format_remedy(&it.remedy));
        }
    }
    match affected.count().saturating_sub(max_keyspaces) {
        0 => text,
        more => text + &format!("{INDENT}and {more} more: see `coterie status --verbose`\n"),
    }
}

/// Formats the availability of reads or writes. If it is partial, adds the number of partitions.
fn format_extent(extent: &str, available: u32, partitions: u32) -> String {
    match extent {
        "partial" => format!("partial ({available} of {partitions})"),
        _ => extent.to_owned(),
    }
}

/// Lists the partitions and shards that are missing a replica or a leader. Those that are missing
/// the same nodes form one group, and at most `max_degraded` groups of each kind are listed.
fn format_missing_replicas(overview: &Overview, max_degraded: usize) -> String {
    let mut text = String::new();
    for degraded in overview.degraded.iter().take(max_degraded) {
        text.push_str(&word_wrap("  ", &format_degraded_partitions(overview, degraded)));
    }
    let omitted = overview.degraded.iter().skip(max_degraded);
    let more: usize = omitted.map(|degraded| degraded.partition_numbers.len()).sum();
    if more > 0 {
        text.push_str(&format!("  {more} more are missing other nodes\n"));
    }
    for degraded in overview.degraded_shards.iter().take(max_degraded) {
        text.push_str(&word_wrap("  ", &format_degraded_shards(degraded)));
    }
    let omitted = overview.degraded_shards.iter().skip(max_degraded);
    let more: u32 = omitted.map(|degraded| degraded.count).sum();
    if more > 0 {
        text.push_str(&format!("  {more} more shards are missing other nodes\n"));
    }
    text
}

fn format_degraded_shards(degraded: &DegradedShards) -> String {
    let DegradedShards { missing, count, examples, available } = degraded;
    let missing =
        if missing.is_empty() { "a responsive leader".to_owned() } else { join_names(missing) };
    let effect = if *available { "still available" } else { "unavailable" };
    let more = if *count as usize > examples.len() { ", …" } else { "" };
    let shards = output::format_count(*count as usize, "shard");
    format!("{shards} without {missing}: {effect} ({}{more})", examples.join(", "))
}

/// Formats the time up to which all quorum keyspaces have converged, and the exceptions.
fn format_convergence(overview: &Overview) -> String {
    if overview.convergence.is_empty() {
        return String::new();
    }
    let mut text = match highest_lag_ms(overview.convergence.iter()) {
        Some(lag_ms) => {
            format!(
                "Writes to quorum keyspaces older than {} are on all replicas.",
                format_lag(lag_ms)
            )
        }
        None => "It is unknown whether all replicas of quorum keyspaces have converged.".to_owned(),
    };
    let behind = overview.convergence.iter().flat_map(|keyspace| keyspace.behind.iter().cloned());
    let behind = Vec::from_iter(behind.collect::<BTreeSet<String>>());
    if !behind.is_empty() {
        text.push_str(&format!(" Behind: {}.", join_names(&behind)));
    }
    if overview.fallback_hint_count > 0 {
        let writes = output::format_count(overview.fallback_hint_count as usize, "sloppy write");
        text.push_str(&format!(" Up to {writes} may exist only as hints."));
    }
    word_wrap("", &text)
}

/// Formats the LAG column of a keyspace. A strong keyspace has a dash.
fn format_keyspace_lag(overview: &Overview, name: &str) -> String {
    match overview.convergence.iter().find(|convergence| convergence.keyspace == name) {
        Some(convergence) => convergence.lag_ms.map_or_else(|| "unknown".to_owned(), format_lag),
        None => "-".to_owned(),
    }
}

/// Formats the sentence that states which further failures the cluster survives.
fn format_fault_tolerance(overview: &Overview) -> String {
    let Some((tolerance, quorums)) =
        overview.fault_tolerance.as_ref().zip(overview.quorums.as_ref())
    else {
        return String::new();
    };
    let more = if overview.is_degraded() { " more" } else { "" };
    let nodes = match tolerance.node_count {
        0 => {
            let names = Vec::from_iter(tolerance.outages.iter().map(|it| it.keyspace.clone()));
            let noun = if names.len() == 1 { "keyspace" } else { "keyspaces" };
            let names = join_names(&names);
            return word_wrap("", &format!("Losing one{more} node can interrupt {noun} {names}."));
        }
        1 => format!("any one{more} node"),
        count => format!("any {count}{more} nodes"),
    };
    let critical = tolerance.zones.iter().filter(|loss| loss.causes_outage() || loss.loses_ca_key);
    let critical: Vec<String> = critical
        .map(|loss| {
            let count = loss.unavailable_partitions;
            let shards = match loss.unavailable_shards {
                0 => String::new(),
                count => format!(", {count} of {} shards", quorums.shards),
            };
            let ca_key = if loss.loses_ca_key { ", the CA key" } else { "" };
            let total = quorums.partitions;
            format!("zone {} ({count} of {total} partitions{shards}{ca_key})", loss.zone)
        })
        .collect();
    let zones = match critical.as_slice() {
        _ if tolerance.zones.is_empty() => String::new(),
        [] => ", or of any one zone".to_owned(),
        critical => format!(", but not of {}", critical.join(" or ")),
    };
    let critical = tolerance.regions.iter().filter(|loss| loss.causes_outage());
    let critical: Vec<&str> = critical.map(|loss| loss.region.as_str()).collect();
    let ca_key = match tolerance.regions.iter().find(|loss| loss.loses_ca_key) {
        Some(loss) => format!(" Only region {} has the CA key.", loss.region),
        None => String::new(),
    };
    let regions = match critical.as_slice() {
        [] if tolerance.regions.is_empty() || !ca_key.is_empty() => String::new(),
        [] => " It survives the loss of any one region.".to_owned(),
        critical => format!(" Losing region {} makes keys unavailable.", critical.join(" or ")),
    };
    word_wrap("", &format!("The cluster survives the loss of {nodes}{zones}.{regions}{ca_key}"))
}

fn format_degraded_partitions(overview: &Overview, degraded: &DegradedPartitions) -> String {
    let total_partitions = overview.quorums.as_ref().map_or(0, |quorums| quorums.partitions);
    let DegradedPartitions { missing, partition_numbers: partitions, is_readable, is_writable } =
        degraded;
    let missing_names =
        if missing.is_empty() { "a leader".to_owned() } else { join_names(missing) };
    let effect = match (is_readable, is_writable) {
        (true, true) => "still available",
        (true, false) => "not writable",
        (false, true) => "not readable",
        (false, false) => "unavailable",
    };
    // A partition is listed as unavailable if it lacks a quorum in any keyspace.
    let is_general = (*is_readable && *is_writable) || overview.availability.len() <= 1;
    let scope = if is_general { "" } else { " in some keyspaces" };
    let listed_partitions: Vec<String> =
        partitions.iter().take(MAX_PARTITIONS).map(u32::to_string).collect();
    let suffix = match partitions.len() {
        count if count == total_partitions as usize => String::new(),
        count if count > listed_partitions.len() => {
            format!(" (partitions {}, …)", listed_partitions.join(", "))
        }
        _ => format!(" (partitions {})", listed_partitions.join(", ")),
    };
    let count = output::format_count(partitions.len(), "partition");
    format!("{count} without {missing_names}: {effect}{scope}{suffix}")
}

/// Formats the node table, colored by node health, followed by the task and keyspace tables.
fn format_status_tables(overview: &Overview, nodes: &str, keyspaces: &str) -> String {
    let has_finding =
        |node: &Member| overview.findings.iter().any(|finding| finding.nodes.contains(&node.name));
    let has_failed = |node: &Member| node.report.as_ref().is_some_and(|report| report.failed);
    let mut text = String::from("\n");
    for (row, line) in nodes.lines().enumerate() {
        let line = match row.checked_sub(1).and_then(|row| overview.nodes.get(row)) {
            None => style(line).bold(),
            Some(node) if node.state() != MemberState::Up || has_failed(node) => style(line).red(),
            Some(node) if has_finding(node) => style(line).yellow(),
            Some(_) => style(line),
        };
        text.push_str(&format!("{line}\n"));
    }
    let tasks = columns!(&overview.tasks, task => "IN PROGRESS" (task_name(task)),
        "DONE" (format!("{} of {} {}", task.completed, task.total, task.unit)),
        ">BYTES" (size_or_dash(task.bytes, "")), ">RATE" (size_or_dash(task.bytes_per_second, "/s")),
        ">TIME LEFT" (task.remaining_ms.map_or_else(|| "unknown".to_owned(), human_millis)));
    for table in [&tasks, keyspaces] {
        if let Some((header, rows)) = table.split_once('\n') {
            text.push_str(&format!("\n{}\n{rows}\n", style(header).bold()));
        }
    }
    text
}

/// Formats a background task's kind and name, and the node that runs it.
fn task_name(task: &Task) -> String {
    let name = format!("{} {}", task.kind.replace('_', " "), task.name);
    match task.node.as_str() {
        "" => name.trim_end().to_owned(),
        node => format!("{} on {node}", name.trim_end()),
    }
}

/// Formats `bytes` as a human-readable size followed by `suffix`, or `-` if it is zero.
fn size_or_dash(bytes: u64, suffix: &str) -> String {
    if bytes == 0 { "-".to_owned() } else { human_size(bytes) + suffix }
}

/// Formats the STATE column of a node: its liveness, such as `up`, followed by its state in the
/// ring. The ring state is omitted if it is `active`.
fn format_node_state(node: &Member) -> String {
    if node.ring_state.is_empty() || node.ring_state() == RingStatus::Active {
        return node.state.clone();
    }
    format!("{}, {}", node.state, node.ring_state)
}

fn format_keyspace_kind(keyspace: &KeyspaceReport) -> String {
    let kind =
        if keyspace.kind() == KeyspaceKind::Lww { "last write wins" } else { &keyspace.kind };
    if keyspace.read_only { format!("{kind}, read-only") } else { kind.to_owned() }
}

/// Formats a table cell from a member's report. Returns a dash if the member did not respond.
fn report_cell(node: &Member, format: impl FnOnce(&NodeReport) -> String) -> String {
    node.report.as_ref().map_or_else(|| "-".to_owned(), format)
}

/// Like [`report_cell`], but also shows a dash while a starting member has not counted any data.
fn size_cell(node: &Member, format: impl FnOnce(&NodeReport) -> String) -> String {
    let is_known = |report: &NodeReport| {
        report.data_bytes > 0
            || report.keyspaces.iter().any(|keyspace| keyspace.partitions > 0)
            || report.is_ready() && node.partitions == 0
    };
    report_cell(node, |report| if is_known(report) { format(report) } else { "-".to_owned() })
}

/// Like [`report_cell`], but formats the member's request load.
fn load_cell(node: &Member, format: impl FnOnce(&Load) -> String) -> String {
    report_cell(node, |report| format(&load_or_default(&report.load)))
}

/// Returns the reported request load, or zero load if none was reported.
fn load_or_default(reported: &Option<Load>) -> Load {
    reported.clone().unwrap_or_default()
}

/// Returns the total number of reads and writes per second.
fn request_rate(load: &Load) -> f64 {
    load.reads_per_second + load.writes_per_second
}

fn format_latency(us: u64) -> String {
    if us == 0 { "-".to_owned() } else { human_latency(us) }
}

/// Draws a sparkline with one character per value, scaled to the maximum.
fn sparkline(values: &[f64]) -> String {
    const LEVELS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
    let max = values.iter().copied().fold(f64::MIN_POSITIVE, f64::max);
    let level = |value: &f64| LEVELS[((value / max * 7.0).round() as usize).min(7)];
    style(values.iter().map(level).collect::<String>()).cyan().to_string()
}

/// Word-wraps `text` after `label`, with a hanging indent of the label's width.
fn word_wrap(label: &str, text: &str) -> String {
    let indent = console::measure_text_width(label);
    let mut lines = label.to_owned();
    let mut column = indent;
    for word in text.split_whitespace().map(output::inline) {
        let width = console::measure_text_width(&word);
        if column > indent && column + 1 + width > WIDTH {
            lines.push_str(&format!("\n{:indent$}", ""));
            column = indent;
        } else if column > indent {
            lines.push(' ');
            column += 1;
        }
        lines.push_str(&word);
        column += width;
    }
    lines + "\n"
}

/// Truncates `text` to the terminal's rows and columns, so that printing it does not scroll the
/// screen.
fn fit_to_screen(text: &str, rows: u16, columns: u16) -> String {
    let lines = text.lines().take(usize::from(rows).saturating_sub(1));
    lines.map(|line| format!("{}\n", truncate_str(line, columns.into(), "…"))).collect()
}

#[cfg(test)]
mod tests;
