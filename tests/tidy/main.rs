//! Enforces the parts of the project's style that can be checked automatically.
//!
//! Run with `cargo test --test tidy`. The per-file rules are in `rules.rs`. This file selects
//! the sources and holds the checks that span the whole repository. The layering of the crates is
//! checked by `deny.toml`, and the purity of the core by `src/core/clippy.toml`.

mod cycles;
mod formats;
mod modules;
mod rules;
mod scanner;

use std::fs;
use std::path::{Path, PathBuf};

use cycles::find_import_cycles;
use modules::{MODULE_ORDERS, find_upward_imports};
use rules::{RULES, RuleViolation, SLEEP_ALLOWLIST};
use scanner::SourceFile;

/// The directories to scan.
const SOURCE_DIRS: [&str; 4] = ["src", "tests", "benches", "proto"];

#[test]
fn every_source_file_follows_the_style_rules() {
    let sources = load_sources();
    let mut findings: Vec<String> = Vec::new();
    for (name, rule) in RULES {
        let found = sources.iter().flat_map(rule);
        findings.extend(found.map(|finding| format_violation(name, &finding)));
    }
    assert!(findings.is_empty(), "{} findings:\n{}", findings.len(), findings.join("\n"));
}

#[test]
fn modules_of_core_and_node_import_only_lower_modules() {
    let sources = load_sources();
    let findings: Vec<String> = sources.iter().flat_map(find_upward_imports).collect();
    assert!(
        findings.is_empty(),
        "{} violations of the order in tests/tidy/modules.rs: move the shared code to a lower module\n{}",
        findings.len(),
        findings.join("\n")
    );
    for order in MODULE_ORDERS {
        for module in order.modules {
            let stem = format!("{}{module}", order.dir);
            let roots = [format!("{stem}.rs"), format!("{stem}/mod.rs")];
            let exists = sources.iter().any(|source| roots.contains(&source.path));
            assert!(exists, "{stem} does not exist: remove it from MODULE_ORDERS");
        }
    }
}

#[test]
fn no_import_cycle_spans_more_than_three_files() {
    let mut found_cycles = find_import_cycles(&load_sources());
    found_cycles.retain(|cycle| cycle.len() > 3);
    let descriptions: Vec<String> = found_cycles.iter().map(|cycle| cycle.join(", ")).collect();
    assert!(
        found_cycles.is_empty(),
        "{} import cycles: move the shared code to a lower module, or merge the files\n{}",
        found_cycles.len(),
        descriptions.join("\n")
    );
}

#[test]
fn encodings_stay_compatible() {
    formats::check_against_record("encodings.txt", &formats::list_encodings(&load_sources()));
}

#[test]
fn protobuf_definitions_stay_compatible() {
    formats::check_against_record("protobuf.txt", &formats::list_protobuf(&load_sources()));
}

#[test]
fn docs_refer_to_existing_files() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut pages = vec![root.join("README.md"), root.join("CONTRIBUTING.md")];
    collect_files(&root.join("docs"), "md", &mut pages);
    let is_path = |word: &&str| {
        ["src/", "tests/", "proto/", "benches/"].iter().any(|prefix| word.starts_with(prefix))
    };
    let mut missing = Vec::new();
    for page in &pages {
        let text = fs::read_to_string(page).expect("documentation is UTF-8");
        let referenced = text.split('`').skip(1).step_by(2).filter(is_path);
        for path in referenced.filter(|path| !path.contains(['*', ' ', '{', '<'])) {
            if !root.join(path).exists() {
                missing.push(format!("{} refers to {path}, which does not exist", page.display()));
            }
        }
    }
    assert!(
        missing.is_empty(),
        "{}",
        missing.join(
            "
"
        )
    );
}

#[test]
fn required_files_are_scanned_and_sleep_allowlist_has_no_stale_entries() {
    let sources = load_sources();
    let required_files = [
        "src/lib.rs",
        "src/core/lib.rs",
        "tests/tidy/main.rs",
        "build.rs",
        "proto/coterie/v1/kv.proto",
    ];
    for required in required_files {
        assert!(sources.iter().any(|source| source.path == required), "{required} was not scanned");
    }
    for (path, reason) in SLEEP_ALLOWLIST {
        let mut allowed = sources.iter().filter(|source| source.path.starts_with(path));
        let sleeps = allowed.any(|source| source.code.contains("::sleep"));
        assert!(sleeps, "{path} no longer sleeps ({reason}): remove it from SLEEP_ALLOWLIST");
    }
}

fn format_violation(rule: &str, finding: &RuleViolation) -> String {
    format!("  {}:{}: [{rule}] {}", finding.path, finding.line, finding.remedy)
}

fn load_sources() -> Vec<SourceFile> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut paths = vec![root.join("build.rs")];
    for extension in ["rs", "proto"] {
        SOURCE_DIRS.iter().for_each(|dir| collect_files(&root.join(dir), extension, &mut paths));
    }
    paths.sort();
    let mut sources: Vec<SourceFile> = paths.iter().map(|path| read_source(root, path)).collect();
    let test_only_paths: Vec<String> = sources.iter().flat_map(test_only_files).collect();
    for source in &mut sources {
        let inside = |file: &String| {
            source.path == format!("{file}.rs") || source.path.starts_with(&format!("{file}/"))
        };
        source.test_only |= test_only_paths.iter().any(inside);
    }
    sources
}

/// Recursively collects the files with the given extension. Skips symbolic links, because their
/// targets are collected under their own paths, and the build output of the fuzz targets.
fn collect_files(dir: &Path, extension: &str, paths: &mut Vec<PathBuf>) {
    let Ok(entries) = fs::read_dir(dir) else { return };
    for entry in entries.map(|entry| entry.expect("the directory is readable").path()) {
        if entry.is_symlink() || entry.ends_with("target") {
            continue;
        }
        if entry.is_dir() {
            collect_files(&entry, extension, paths);
        } else if entry.extension().is_some_and(|actual| actual == extension) {
            paths.push(entry);
        }
    }
}

fn read_source(root: &Path, path: &Path) -> SourceFile {
    let text = fs::read_to_string(path).expect("source files are UTF-8");
    let name = path.strip_prefix(root).expect("sources are inside the repository");
    SourceFile::new(&name.to_string_lossy().replace('\\', "/"), &text)
}

/// Returns the paths, without `.rs`, of the test-only modules that a file declares.
fn test_only_files(source: &SourceFile) -> Vec<String> {
    let stem = source.path.trim_end_matches(".rs");
    let dir = stem.strip_suffix("/mod").or(stem.strip_suffix("/lib")).unwrap_or(stem);
    source.test_only_modules().iter().map(|name| format!("{dir}/{name}")).collect()
}
