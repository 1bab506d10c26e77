//! Style rules that apply to a single file. Each violation names the offending line and the fix.

use crate::scanner::{SourceFile, module_name};

/// A violation of a rule.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RuleViolation {
    pub(crate) path: String,
    /// The line number, starting at 1.
    pub(crate) line: usize,
    pub(crate) remedy: String,
}

/// A style rule: a function that returns the violations in one source file.
pub(crate) type Rule = fn(&SourceFile) -> Vec<RuleViolation>;

/// All rules, by name.
pub(crate) const RULES: [(&str, Rule); 12] = [
    ("pure crates", check_pure_crates),
    ("upward paths", check_chained_super_paths),
    ("module names", check_module_names),
    ("glob re-exports", check_glob_re_exports),
    ("unfinished code", check_unfinished_code),
    ("unfinished notes", check_todo_comments),
    ("sleeping tests", check_sleeps_in_tests),
    ("unwrapping", check_unwrap_in_production_code),
    ("ignored tests", check_ignored_tests),
    ("admission", check_admission_is_not_bypassed),
    ("planted bugs", check_planted_bugs_are_short),
    ("wake order", check_wake_order),
];

const VAGUE_MODULES: [&str; 9] =
    ["util", "utils", "common", "helper", "helpers", "manager", "misc", "base", "shared"];

/// The test files and directories that are allowed to sleep, with the reason.
pub(crate) const SLEEP_ALLOWLIST: &[(&str, &str)] = &[
    ("tests/simulation/scheduler.rs", "implements virtual time and sleeps in it"),
    ("src/net/connections/linger.rs", "tests time limits on a paused clock"),
    ("tests/support/harness.rs", "polls real processes until a deadline"),
    ("tests/containers/workers.rs", "writers back off after a rejection"),
    ("tests/support/load.rs", "writers back off after a rejection"),
    ("tests/support/registers.rs", "clients send requests at a limited rate"),
    ("tests/crash/file_faults/mod.rs", "writes at a limited rate during a fault"),
    ("tests/crash/file_faults/operator.rs", "each poll lists whole keyspaces"),
    ("tests/cluster/saturation.rs", "nothing reports when nodes have measured their distances"),
    ("tests/cluster/churn.rs", "writes at a fixed rate, so that 10,000 keys are alive"),
    ("tests/cluster/region_outage.rs", "clients write at a limited rate"),
    ("tests/cluster/large_cluster.rs", "polls 50 nodes sparingly, and measures their idle cost"),
    ("tests/cluster/idle.rs", "measures idle cost over a fixed period"),
    ("tests/cluster/memory.rs", "callers back off after a rejection"),
    ("benches/size/", "backs off after a rejection, and measures over fixed periods"),
    ("tests/soak/", "paces its workloads, faults and samples in real time"),
    ("tests/crash/plan.rs", "lets real nodes run for a random time before killing them"),
    ("tests/crash/engine_rewrite.rs", "polls for a file that exists for only milliseconds"),
    ("tests/crash/small_volumes/", "backs off after a rejection, and polls busy nodes sparingly"),
    ("tests/crash/full_disk.rs", "paces changes of TTLs, so that they span several flushes"),
    ("src/node/frontend/batch/tests.rs", "simulates the work of an item in virtual time"),
    ("benches/compare/cluster.rs", "samples the CPU time of real processes at an interval"),
    ("benches/compare/faults/", "paces the load and the faults in real time"),
    ("benches/counters/mod.rs", "backs off until stalled nodes have recovered"),
    ("benches/process.rs", "polls real processes until a deadline"),
    ("src/cli/bench/driver.rs", "simulates server latency"),
    ("src/net/connections/port/tests.rs", "waits in virtual time for a write timeout"),
    ("src/net/peer/tests/exchange.rs", "fills a socket's buffers until they stay full"),
    ("src/net/peer/tests/lifecycle.rs", "polls for a condition that has no notification"),
];

impl SourceFile {
    fn violation_at(&self, line: usize, remedy: impl Into<String>) -> RuleViolation {
        RuleViolation { path: self.path.clone(), line: line + 1, remedy: remedy.into() }
    }

    fn is_in_src_dir(&self) -> bool {
        self.path.starts_with("src/")
    }
}

/// Flags code in `src` that reaches other modules through chained `super` paths.
fn check_chained_super_paths(source: &SourceFile) -> Vec<RuleViolation> {
    if !source.is_in_src_dir() {
        return Vec::new();
    }
    let remedy = "use a path that starts with `crate::`, so that the layer is visible";
    flag_matching_lines(source, |line| line.contains("super::super::"), remedy)
}

fn identifiers_in_line(line: &str) -> impl Iterator<Item = &str> {
    line.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty())
}

fn check_module_names(source: &SourceFile) -> Vec<RuleViolation> {
    let stem = source.path.rsplit('/').next().unwrap_or_default().trim_end_matches(".rs");
    let declared = source.code.lines().enumerate().filter_map(|(line_index, line)| {
        let declares = line.trim_end().ends_with(['{', ';']);
        Some((line_index, module_name(line.trim()).filter(|_| declares)?))
    });
    let all = std::iter::once((0, stem.to_owned())).chain(declared);
    all.filter(|(_, name)| VAGUE_MODULES.contains(&name.as_str()))
        .map(|(line_index, name)| {
            let remedy = format!(
                "`{name}` is too vague: name the module after the concept that it implements"
            );
            source.violation_at(line_index, remedy)
        })
        .collect()
}

fn check_glob_re_exports(source: &SourceFile) -> Vec<RuleViolation> {
    let is_glob = |line: &str| {
        let line = line.trim();
        let public = line.starts_with("pub use") || line.starts_with("pub(");
        public && line.contains(" use ") && line.ends_with("*;")
    };
    flag_matching_lines(
        source,
        is_glob,
        "list the re-exported items: a glob hides where they are defined",
    )
}

/// Checks the purity rules of the sans-I/O crates that clippy's configuration cannot express.
fn check_pure_crates(source: &SourceFile) -> Vec<RuleViolation> {
    if !["src/core/", "src/primitives/"].iter().any(|dir| source.path.starts_with(dir)) {
        return Vec::new();
    }
    let forbidden = ["async", "await", "fs", "thread", "rand", "Instant", "SystemTime", "HashMap"];
    let remedy = "keep this crate pure: take time and randomness as parameters, and return effects";
    source
        .production_code()
        .filter(|(_, line)| identifiers_in_line(line).any(|word| forbidden.contains(&word)))
        .map(|(line_index, _)| source.violation_at(line_index, remedy))
        .collect()
}

/// Flags a service that calls a coordinator without an admitted request. Visibility rules cannot
/// prevent this, because background tasks in the same crate also call the coordinators.
fn check_admission_is_not_bypassed(source: &SourceFile) -> Vec<RuleViolation> {
    let uses = |line: &str, names: &[&str]| identifiers_in_line(line).any(|id| names.contains(&id));
    if !["src/node/service/", "src/node/frontend/"].iter().any(|dir| source.path.starts_with(dir))
        || source.production_code().any(|(_, line)| uses(line, &["Admitted"]))
    {
        return Vec::new();
    }
    let entry_points = ["serve_request", "StrongKeyspaceCoordinator", "ShardCall"];
    let remedy =
        "execute the request in `RequestService::serve`, which applies the admission rules";
    source
        .production_code()
        .filter(|(_, line)| uses(line, &entry_points))
        .map(|(line_index, _)| source.violation_at(line_index, remedy))
        .collect()
}

/// Flags a `plant!` statement that does not end on its first or second line.
fn check_planted_bugs_are_short(source: &SourceFile) -> Vec<RuleViolation> {
    let lines: Vec<&str> = source.code.lines().collect();
    let is_closed = |code: &str| code.matches('(').count() == code.matches(')').count();
    let remedy = "move the bug to a function in the file's test-only `planted` module";
    source
        .production_code()
        .filter(|(_, line)| line.contains("plant!(") && !is_closed(line))
        .filter(|(line_index, line)| !is_closed(&format!("{line}{}", lines[line_index + 1])))
        .map(|(line_index, _)| source.violation_at(line_index, remedy))
        .collect()
}

/// Flags Tokio's watch channel in the node, which simulations must be able to replay.
fn check_wake_order(source: &SourceFile) -> Vec<RuleViolation> {
    if !source.path.starts_with("src/node/") {
        return Vec::new();
    }
    let imports_watch = |line: &str| {
        line.contains("tokio::sync::") && identifiers_in_line(line).any(|word| word == "watch")
    };
    let remedy = "use `context::ordered_watch`: Tokio's channel wakes receivers in a random order";
    flag_matching_lines(source, imports_watch, remedy)
}

fn check_unfinished_code(source: &SourceFile) -> Vec<RuleViolation> {
    let calls = ["todo!", "unimplemented!", "dbg!"];
    let unfinished = |line: &str| calls.iter().any(|call| line.contains(call));
    flag_matching_lines(source, unfinished, "finish the code, or remove it and open an issue")
}

fn check_todo_comments(source: &SourceFile) -> Vec<RuleViolation> {
    // Each forbidden word is written in two parts, so that this rule does not flag its own source
    // file.
    let notes = [concat!("TO", "DO"), concat!("FIX", "ME"), concat!("XX", "X")];
    let lines = source.text.lines().enumerate();
    let flagged =
        lines.filter(|(_, line)| identifiers_in_line(line).any(|word| notes.contains(&word)));
    flagged
        .map(|(line_index, _)| {
            source.violation_at(line_index, "resolve the note, or replace it with an issue")
        })
        .collect()
}

fn check_sleeps_in_tests(source: &SourceFile) -> Vec<RuleViolation> {
    let is_allowed = SLEEP_ALLOWLIST.iter().any(|(path, _)| source.path.starts_with(path));
    let sleeps = |line: &str| line.contains("thread::sleep") || line.contains("time::sleep");
    let lines = source.code.lines().enumerate();
    let is_test = |line_index| source.is_in_test_module(line_index) || source.test_only;
    let sleeping =
        lines.filter(|(line_index, line)| !is_allowed && sleeps(line) && is_test(*line_index));
    let remedy = "wait for the condition instead of sleeping; if the test is about time, add the file and \
         the reason to SLEEP_ALLOWLIST in tests/tidy/rules.rs";
    sleeping.map(|(line_index, _)| source.violation_at(line_index, remedy)).collect()
}

fn check_unwrap_in_production_code(source: &SourceFile) -> Vec<RuleViolation> {
    if !source.is_in_src_dir() {
        return Vec::new();
    }
    let raw: Vec<&str> = source.text.lines().collect();
    let mut found = Vec::new();
    for (line_index, line) in source.production_code() {
        if line.contains(".unwrap()") {
            let remedy =
                "return an error, or use `expect(\"invariant: …\")` if failure is impossible";
            found.push(source.violation_at(line_index, remedy));
        }
        let states_invariant = raw[line_index].contains(".expect(\"invariant: ");
        if raw[line_index].contains(".expect(\"") && line.contains(".expect(") && !states_invariant
        {
            let remedy = "start the message with `invariant: ` and explain why failure is impossible, or \
                 return an error";
            found.push(source.violation_at(line_index, remedy));
        }
    }
    found
}

fn check_ignored_tests(source: &SourceFile) -> Vec<RuleViolation> {
    let bare = |line: &str| {
        let line = line.trim();
        line.starts_with("#[ignore") && !line.contains('=')
    };
    flag_matching_lines(source, bare, "state what the test requires: #[ignore = \"…\"]")
}

fn flag_matching_lines(
    source: &SourceFile,
    is_violation: impl Fn(&str) -> bool,
    remedy: &str,
) -> Vec<RuleViolation> {
    let lines = source.code.lines().enumerate().filter(|(_, line)| is_violation(line));
    lines.map(|(line_index, _)| source.violation_at(line_index, remedy)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A test case for a style rule. The fields are the rule name, a file path, source text that
    /// violates the rule, and source text that passes it.
    type RuleTestCase<'a> = (&'a str, &'a str, &'a str, &'a str);

    const CASES: &[RuleTestCase<'_>] = &[
        ("pure crates", "src/core/a.rs", "async fn f() {}", "fn f() {}"),
        ("pure crates", "src/primitives/a.rs", "use std::{fs, mem};", "use std::mem;"),
        ("upward paths", "src/net/a.rs", "use super::super::node;", "use super::b;"),
        ("module names", "src/node/util.rs", "", ""),
        ("module names", "src/node/a.rs", "pub(crate) mod common;", "// mod common;"),
        ("glob re-exports", "src/node/a.rs", "pub(crate) use x::*;", "use super::*;"),
        ("unfinished code", "src/node/a.rs", "fn f() { todo!() }", "// not `todo!`"),
        ("unwrapping", "src/node/a.rs", "x.unwrap()", "x.unwrap_or(1)"),
        ("unwrapping", "src/node/a.rs", "x.expect(\"a\")", "x.expect(\"invariant: a\")"),
        ("wake order", "src/node/a.rs", "use tokio::sync::{Notify, watch};", "use a::watch;"),
        ("ignored tests", "tests/a.rs", "#[ignore]", "#[ignore = \"needs root\"]"),
        ("planted bugs", "src/node/a.rs", "plant!(A, {\nf();\n});", "plant!(A if b,\nf());"),
        (
            "admission",
            "src/node/service/a.rs",
            "fn f() { x.serve_request() }",
            "fn f(x: Admitted) { x.serve_request() }",
        ),
    ];

    fn count_violations(name: &str, path: &str, text: &str) -> usize {
        let rule = RULES.iter().find(|(rule, _)| *rule == name).unwrap().1;
        rule(&SourceFile::new(path, text)).len()
    }

    #[test]
    fn every_rule_flags_bad_code_and_accepts_good_code() {
        for &(name, path, invalid, valid) in CASES {
            assert!(count_violations(name, path, invalid) > 0, "{name} does not flag: {invalid}");
            let valid_path = if valid.is_empty() { "src/lib.rs" } else { path };
            assert_eq!(
                count_violations(name, valid_path, valid),
                0,
                "{name} wrongly flags: {valid}"
            );
        }
    }

    #[test]
    fn todo_comments_and_sleeps_in_tests_are_flagged() {
        let note = format!("// {}{}: later", "TO", "DO");
        assert_eq!(count_violations("unfinished notes", "src/a.rs", &note), 1);
        assert_eq!(count_violations("unfinished notes", "src/a.rs", "// to do"), 0);
        let sleep = "fn f() { std::thread::sleep(x) }";
        assert_eq!(count_violations("sleeping tests", "tests/a.rs", sleep), 1);
        assert_eq!(count_violations("sleeping tests", "src/a.rs", sleep), 0);
        let inline = format!("#[cfg(test)]\nmod tests {{\n{sleep}\n}}");
        assert_eq!(count_violations("sleeping tests", "src/a.rs", &inline), 1);
    }
}
