//! The results of `breadth`, their checks, and their page.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::compare::markdown::Page;
use crate::compare::plan::{Engine, KeyspaceKind, format_number};

/// The most that ten times the work may multiply the time by, unless the peer grows as much.
const MAX_WORK_GROWTH: f64 = 15.0;
/// The most that ten times the unrelated data may multiply the time by.
const MAX_UNRELATED_GROWTH: f64 = 2.0;
/// A value above this share of its limit could be on either side of it by chance.
const NEAR_LIMIT: f64 = 0.8;
const MAX_MESSAGE_CHARACTERS: usize = 200;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Breadth {
    pub(super) engine: Engine,
    pub(super) rows: Vec<Row>,
}

/// What grows with the size of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Growth {
    Work,
    UnrelatedData,
    /// The operation has no size, and runs only in the second stage.
    Fixed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Role {
    Subject,
    Peer,
    Baseline,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Outcome {
    Measured {
        seconds: f64,
        peak_kib: Option<u64>,
    },
    /// The binary or its client does not offer the operation.
    Unavailable(String),
    Failed(String),
}

/// One operation in one keyspace mode. Each array has the small size and then the large one.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Row {
    pub(super) operation: String,
    pub(super) interface: String,
    pub(super) keyspace: KeyspaceKind,
    /// The name of the peer. Empty if there is none.
    pub(super) peer: String,
    pub(super) sizes: [u32; 2],
    pub(super) growth: Growth,
    /// The most that the operation may take, as a multiple of the peer's time.
    pub(super) max_ratio: Option<f64>,
    pub(super) outcomes: BTreeMap<Role, [Option<Outcome>; 2]>,
}

impl Row {
    fn name(&self) -> String {
        format!("{} ({}, {})", self.operation, self.interface, self.mode())
    }

    fn mode(&self) -> &'static str {
        match self.keyspace {
            KeyspaceKind::Quorum => "quorum",
            KeyspaceKind::Strong => "strong",
            KeyspaceKind::Database => "database",
        }
    }

    fn role_name(&self, role: Role) -> &str {
        match role {
            Role::Subject => "Coterie",
            Role::Peer => &self.peer,
            Role::Baseline => "Baseline",
        }
    }

    fn outcome(&self, role: Role, stage: usize) -> Option<&Outcome> {
        self.outcomes.get(&role)?[stage].as_ref()
    }

    fn seconds(&self, role: Role, stage: usize) -> Option<f64> {
        match self.outcome(role, stage)? {
            Outcome::Measured { seconds, .. } => Some(*seconds),
            _ => None,
        }
    }

    fn ratio(&self, role: Role, other: Role, stage: usize) -> Option<f64> {
        Some(self.seconds(role, stage)? / self.seconds(other, stage)?)
    }

    /// Returns the higher of the two ratios to the peer.
    fn worst_ratio(&self) -> Option<f64> {
        (0..2).filter_map(|stage| self.ratio(Role::Subject, Role::Peer, stage)).reduce(f64::max)
    }

    fn growth_of(&self, role: Role) -> Option<f64> {
        Some(self.seconds(role, 1)? / self.seconds(role, 0)?)
    }

    /// Returns whether the row fails a check, or nearly does.
    pub(super) fn is_doubtful(&self) -> bool {
        let mut verdicts = checks().into_iter().filter_map(|(_, check)| check(self));
        verdicts.any(|Verdict { value, limit }| value.is_some_and(|it| it > limit * NEAR_LIMIT))
    }

    fn has_failed(&self, role: Role) -> bool {
        (0..2).any(|stage| matches!(self.outcome(role, stage), Some(Outcome::Failed(_))))
    }

    fn format_time(&self, role: Role, stage: usize) -> Option<String> {
        Some(match self.outcome(role, stage)? {
            Outcome::Measured { seconds, .. } => format_number(seconds * 1e3),
            Outcome::Unavailable(_) => "n/a".to_owned(),
            Outcome::Failed(_) => "**failed**".to_owned(),
        })
    }

    /// Returns a line for the log of a run.
    pub(super) fn describe_stage(&self, stage: usize) -> String {
        let times = self.outcomes.keys().filter_map(|&role| {
            let time = match self.outcome(role, stage)? {
                Outcome::Failed(message) => format!("FAILED: {message}"),
                _ => self.format_time(role, stage)?,
            };
            Some(format!("{} {time}", self.role_name(role)))
        });
        format!(
            "{}, {}, ms: {}",
            self.name(),
            self.sizes[stage],
            times.collect::<Vec<_>>().join(", ")
        )
    }

    fn cells(&self, has_baseline: bool) -> Vec<String> {
        let pair = |cell: &dyn Fn(usize) -> Option<String>| {
            (0..2).filter_map(cell).collect::<Vec<_>>().join(" / ")
        };
        let times = |role| pair(&|stage| self.format_time(role, stage));
        let ratios = |role, other| {
            let has_any = (0..2).any(|stage| self.ratio(role, other, stage).is_some());
            pair(&|stage| {
                self.outcome(role, stage).filter(|_| has_any)?;
                Some(self.ratio(role, other, stage).map_or("n/a".to_owned(), format_factor))
            })
        };
        let size = format_number(self.sizes[1].into());
        let size = size.split('.').next().unwrap_or_default();
        let mut cells = vec![
            self.operation.clone(),
            self.interface.clone(),
            self.mode().to_owned(),
            self.peer.clone(),
            match self.growth {
                Growth::Work => size.to_owned(),
                Growth::UnrelatedData => format!("among {size}"),
                Growth::Fixed => String::new(),
            },
            times(Role::Subject),
            times(Role::Peer),
            ratios(Role::Subject, Role::Peer),
            self.growth_of(Role::Subject).map(format_factor).unwrap_or_default(),
        ];
        if has_baseline {
            cells.extend([times(Role::Baseline), ratios(Role::Baseline, Role::Subject)]);
        }
        cells
    }
}

fn format_factor(factor: f64) -> String {
    format!("{}×", format_number(factor))
}

/// The result of a check for one row.
struct Verdict {
    /// `None` if a measurement is missing.
    value: Option<f64>,
    limit: f64,
}

/// Evaluates a rule for a row. Returns `None` if the rule does not apply to it.
type Check = fn(&Row) -> Option<Verdict>;

fn checks() -> [(String, Check); 3] {
    [
        ("A watch event takes at most three times as long as in etcd".to_owned(), |row| {
            Some(Verdict { value: row.worst_ratio(), limit: row.max_ratio? })
        }),
        (
            format!(
                "Ten times the work takes at most {MAX_WORK_GROWTH} times as long, unless the peer \
                 grows as much"
            ),
            |row| {
                let limit = row.growth_of(Role::Peer).unwrap_or_default().max(MAX_WORK_GROWTH);
                let value = row.growth_of(Role::Subject);
                (row.growth == Growth::Work).then_some(Verdict { value, limit })
            },
        ),
        (
            format!(
                "Ten times the unrelated data takes at most {MAX_UNRELATED_GROWTH} times as long"
            ),
            |row| {
                let verdict =
                    Verdict { value: row.growth_of(Role::Subject), limit: MAX_UNRELATED_GROWTH };
                (row.growth == Growth::UnrelatedData).then_some(verdict)
            },
        ),
    ]
}

impl Breadth {
    /// Names the operations that failed on the binary under test.
    pub(crate) fn failures(&self) -> impl Iterator<Item = String> {
        let failed = self.rows.iter().filter(|row| row.has_failed(Role::Subject));
        failed.map(|row| format!("{} failed", row.name()))
    }

    /// Returns `docs/performance/breadth.md`. `run` describes the machine and the versions.
    pub(crate) fn page(&self, run: &str) -> String {
        let mut page = Page::default();
        page.block("<!-- Generated by `cargo xtask compare`. Do not edit. -->");
        page.block("# Results for each operation");
        page.paragraph(&format!(
            "{run} The storage engine was {}. [Performance](../performance.md#breadth) explains the \
             method.",
            self.engine.name()
        ));
        self.write_checks(&mut page);
        self.write_times(&mut page);
        self.write_memory(&mut page);
        self.write_problems(&mut page);
        page.finish()
    }

    fn write_checks(&self, page: &mut Page) {
        let mut summary = Vec::new();
        let mut violations = Vec::new();
        for (rule, check) in checks() {
            let mut passed = 0;
            let mut failed = 0;
            let mut missing = 0;
            for row in &self.rows {
                match check(row) {
                    None => {}
                    Some(Verdict { value: None, .. }) => missing += 1,
                    Some(Verdict { value: Some(value), limit }) if value > limit => {
                        failed += 1;
                        violations.push(vec![
                            row.name(),
                            format_factor(value),
                            format_factor(limit),
                        ]);
                    }
                    Some(_) => passed += 1,
                }
            }
            summary.push(vec![rule, passed.to_string(), failed.to_string(), missing.to_string()]);
        }
        page.block("## Checks");
        page.table(&["Check", "Passed", "Failed", "Not measured"], 1, summary);
        page.table(&["Operation that fails a check", "Measured", "Limit"], 1, violations);
    }

    fn write_times(&self, page: &mut Page) {
        page.block("## Times");
        page.paragraph(
            "The worst ratios come first. A pair of figures is for a tenth of the size, and then for \
             the full size. *Growth* is the second time divided by the first. A size with *among* is \
             the amount of unrelated data.",
        );
        let has_baseline = self.rows.iter().any(|row| row.outcomes.contains_key(&Role::Baseline));
        let mut header = vec!["Operation", "Interface", "Keyspace", "Peer", "Size", "Time, ms"];
        header.extend(["Peer, ms", "Ratio", "Growth"]);
        if has_baseline {
            header.extend(["Baseline, ms", "Improvement"]);
        }
        let badness = |row: &Row| {
            if row.has_failed(Role::Subject) {
                f64::INFINITY
            } else {
                row.worst_ratio().unwrap_or(0.0)
            }
        };
        let mut rows: Vec<&Row> = self.rows.iter().collect();
        rows.sort_by(|left, right| badness(right).total_cmp(&badness(left)));
        page.table(&header, 4, rows.iter().map(|row| row.cells(has_baseline)).collect());
    }

    fn write_memory(&self, page: &mut Page) {
        let cells = |row: &Row| match row.outcome(Role::Subject, 1)? {
            &Outcome::Measured { seconds, peak_kib: Some(kib) } => {
                let size = f64::from(row.sizes[1]);
                let figures = [size, size / seconds, kib as f64 / 1024.0].map(format_number);
                Some([row.name()].into_iter().chain(figures).collect())
            }
            _ => None,
        };
        let header = ["Operation", "Rows", "Rows per second", "Peak memory of the client, MiB"];
        page.table(&header, 1, self.rows.iter().filter_map(cells).collect());
    }

    fn write_problems(&self, page: &mut Page) {
        let mut problems = Vec::new();
        for row in &self.rows {
            for (&role, outcomes) in &row.outcomes {
                let problem = outcomes.iter().flatten().rev().find_map(|outcome| match outcome {
                    Outcome::Measured { .. } => None,
                    Outcome::Unavailable(message) => Some(format!("Not available: {message}")),
                    Outcome::Failed(message) => Some(format!("Failed: {message}")),
                });
                if let Some(problem) = problem {
                    let text: String = problem.chars().take(MAX_MESSAGE_CHARACTERS).collect();
                    let text = text.replace(['\n', '|', '<', '>'], " ");
                    problems.push(vec![row.name(), row.role_name(role).to_owned(), text]);
                }
            }
        }
        page.table(&["Operation that was not measured", "System", "Reason"], 3, problems);
    }
}
