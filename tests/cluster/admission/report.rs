//! Collects all failures, so that one run shows every cell that breaks a rule.

use std::fmt::Write;

use super::table::Cell;

/// The number of characters of a response that are shown.
const MAX_DETAIL_CHARS: usize = 200;

#[derive(Default)]
pub(super) struct Report {
    failures: Vec<Failure>,
}

/// A violation of one rule by one request.
struct Failure {
    rule: &'static str,
    request: String,
    problem: String,
    /// The kinds of keyspace in which the problem occurs.
    kinds: Vec<String>,
    /// The response in the first of those keyspaces.
    detail: String,
}

impl Report {
    /// Records a cell that breaks a rule.
    pub(super) fn add(&mut self, rule: &'static str, cell: &Cell, problem: &str, detail: &str) {
        let failure = self.find_or_insert(rule, &cell.row.to_string(), problem);
        if failure.kinds.is_empty() {
            failure.detail = detail.chars().take(MAX_DETAIL_CHARS).collect();
        }
        failure.kinds.push(cell.kind.to_string());
    }

    /// Records a failure that does not depend on the keyspace.
    pub(super) fn add_for_operation(&mut self, rule: &'static str, operation: &str, problem: &str) {
        self.find_or_insert(rule, operation, problem);
    }

    fn find_or_insert(&mut self, rule: &'static str, request: &str, problem: &str) -> &mut Failure {
        let index = self.failures.iter().position(|failure| {
            failure.rule == rule && failure.request == request && failure.problem == problem
        });
        let index = index.unwrap_or_else(|| {
            self.failures.push(Failure {
                rule,
                request: request.to_owned(),
                problem: problem.to_owned(),
                kinds: Vec::new(),
                detail: String::new(),
            });
            self.failures.len() - 1
        });
        &mut self.failures[index]
    }

    /// Panics with a description of all failures, if there are any.
    pub(super) fn assert_no_failures(mut self) {
        self.failures.sort_by_key(|failure| failure.rule);
        let mut text = String::new();
        for failures in self.failures.chunk_by(|left, right| left.rule == right.rule) {
            let _ = writeln!(text, "\n{}:", failures[0].rule);
            for Failure { request, problem, kinds, detail, .. } in failures {
                let kinds = if kinds.is_empty() {
                    String::new()
                } else {
                    format!("[{}] ", kinds.join(", "))
                };
                let description = format!("{kinds}{problem} {detail}");
                let _ = writeln!(text, "  {request}\n      {}", description.trim_end());
            }
        }
        assert!(self.failures.is_empty(), "{} failures:\n{text}", self.failures.len());
    }
}
