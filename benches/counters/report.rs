//! The results for one binary, and their Markdown tables.

use std::collections::BTreeMap;

use crate::counters::load::RequestPath;

/// A quantity that is reported per operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Counter {
    Allocations,
    AllocatedBytes,
    Instructions,
    PeerMessages,
    SystemCalls,
    ContextSwitches,
    CpuMicroseconds,
}

const COLUMNS: [(Counter, &str); 7] = [
    (Counter::Allocations, "Allocations"),
    (Counter::AllocatedBytes, "Bytes allocated"),
    (Counter::Instructions, "Instructions"),
    (Counter::PeerMessages, "Peer messages"),
    (Counter::SystemCalls, "System calls"),
    (Counter::ContextSwitches, "Context switches"),
    (Counter::CpuMicroseconds, "CPU µs"),
];

/// The counts per operation. A count is absent if its tool was skipped or has failed.
#[derive(Default)]
pub(super) struct Report {
    counts: BTreeMap<(RequestPath, Counter), f64>,
    notes: Vec<String>,
    has_failed: bool,
}

impl Report {
    pub(super) fn set(&mut self, path: RequestPath, counter: Counter, per_operation: f64) {
        self.counts.insert((path, counter), per_operation);
    }

    pub(super) fn add_note(&mut self, note: String) {
        self.notes.push(note);
    }

    pub(super) fn add_failure(&mut self, note: String) {
        self.add_note(note);
        self.has_failed = true;
    }

    pub(super) fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// Formats the counts, followed by the notes.
    pub(super) fn counts_table(&self) -> String {
        let mut text = format_table(|cell| self.counts.get(&cell).copied().map(format_count));
        text.extend(self.notes.iter().map(|note| format!("\nNote: {note}\n")));
        text
    }

    /// Formats the counts as multiples of those in `baseline`.
    pub(super) fn ratios_table(&self, baseline: &Report) -> String {
        format_table(|cell| {
            let before = baseline.counts.get(&cell).filter(|count| **count > 0.0)?;
            Some(format!("{:.2}×", self.counts.get(&cell)? / before))
        })
    }
}

fn format_table(cell: impl Fn((RequestPath, Counter)) -> Option<String>) -> String {
    let mut text = format!("| {:12} |", "Path");
    text.extend(COLUMNS.map(|(_, heading)| format!(" {heading} |")));
    text += &format!("\n|{:-<14}|", "");
    text.extend(COLUMNS.map(|(_, heading)| format!("-{}:|", "-".repeat(heading.chars().count()))));
    for path in RequestPath::ALL {
        text += &format!("\n| {:12} |", path.name());
        for (counter, heading) in COLUMNS {
            let width = heading.chars().count();
            text += &format!(" {:>width$} |", cell((path, counter)).unwrap_or_default());
        }
    }
    text + "\n"
}

/// Formats a count with at least three significant digits if it is above 0.1.
fn format_count(count: f64) -> String {
    let decimals = [100.0, 10.0, 1.0].iter().filter(|limit| count < **limit).count();
    format!("{count:.decimals$}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn first_row(table: &str) -> Vec<&str> {
        table.lines().nth(2).unwrap().split('|').map(str::trim).skip(1).take(4).collect()
    }

    #[test]
    fn missing_counts_leave_their_cells_empty() {
        let mut before = Report::default();
        before.set(RequestPath::QuorumWrite, Counter::Allocations, 40.0);
        let mut after = Report::default();
        after.set(RequestPath::QuorumWrite, Counter::Allocations, 10.0);
        after.set(RequestPath::QuorumWrite, Counter::Instructions, 1234.4);
        assert_eq!(first_row(&after.counts_table()), ["Quorum write", "10.0", "", "1234"]);
        assert_eq!(first_row(&after.ratios_table(&before)), ["Quorum write", "0.25×", "", ""]);
    }
}
