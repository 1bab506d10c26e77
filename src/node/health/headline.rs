//! Summarizes an overview in one word and one line.

use coterie_proto::v1::{KeyspaceAvailability, Overview};

/// Returns the value of `Overview.health`.
pub(super) fn grade(overview: &Overview) -> &'static str {
    if overview.is_fully_available() {
        if overview.findings.is_empty() { "ok" } else { "warning" }
    } else if overview.availability.iter().any(KeyspaceAvailability::is_fully_available) {
        "degraded"
    } else {
        "outage"
    }
}

/// Returns the headline, which states what still works. The findings describe what does not.
pub(super) fn describe_what_works(overview: &Overview) -> String {
    if overview.is_fully_available() {
        return match overview.nodes.len() {
            _ if !overview.findings.is_empty() => "all keyspaces are available".to_owned(),
            1 => "the only node is up".to_owned(),
            count => format!("all {count} nodes are up"),
        };
    }
    let keyspaces = &overview.availability;
    let total = keyspaces.len();
    if total == 0 {
        return format!("no keyspace is available through {}", overview.reported_by);
    }
    let can_read_all = keyspaces.iter().all(|it| it.readable == it.partitions);
    let can_read_any = keyspaces.iter().any(|it| it.readable > 0);
    let can_write_any = keyspaces.iter().any(|it| it.writable > 0);
    let working = keyspaces.iter().filter(|it| it.is_fully_available()).count();
    if working > 0 {
        let verb = if working == 1 { "is" } else { "are" };
        let reads = if can_read_all { ", and all can be read" } else { "" };
        return format!("{working} of {total} keyspaces {verb} fully available{reads}");
    }
    String::from(match (can_read_all, can_write_any) {
        (true, true) => "all keys can be read, and some can be written",
        (true, false) => "all keys can be read, but none can be written",
        (false, true) => "some keys are still available",
        (false, false) if can_read_any => "some keys can be read, but none can be written",
        (false, false) => "no keys can be read or written at their default levels",
    })
}
