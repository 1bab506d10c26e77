//! Finds import cycles among the files in `src/`. A file in a cycle cannot be understood, moved or
//! tested without the other files in that cycle.
//!
//! Crates whose modules have an order are checked module by module instead. See `modules.rs`.

use std::collections::{BTreeMap, BTreeSet};

use crate::modules::module_order_of;
use crate::scanner::SourceFile;

/// The import graph: for each file, the indexes of the files that it imports.
type ImportGraph = Vec<BTreeSet<usize>>;

/// Returns the import cycles, largest first, each as a list of paths.
pub(crate) fn find_import_cycles(sources: &[SourceFile]) -> Vec<Vec<String>> {
    let is_production = |source: &&SourceFile| source.path.starts_with("src/") && !source.test_only;
    let is_unordered = |source: &&SourceFile| module_order_of(source).is_none();
    let files: Vec<&SourceFile> =
        sources.iter().filter(is_production).filter(is_unordered).collect();
    let modules: BTreeMap<String, usize> = files
        .iter()
        .enumerate()
        .map(|(index, file)| (module_path_of_file(&file.path), index))
        .collect();
    let imports: ImportGraph = files.iter().map(|file| imports_of(file, &modules)).collect();
    let reachable: Vec<BTreeSet<usize>> =
        (0..files.len()).map(|index| transitive_imports(index, &imports)).collect();
    let mut components: Vec<Vec<String>> = Vec::new();
    let mut seen = BTreeSet::new();
    // Two files are in the same cycle if each can reach the other.
    for index in 0..files.len() {
        let component =
            reachable[index].iter().copied().filter(|to| reachable[*to].contains(&index));
        let component: Vec<usize> = component.collect();
        if component.len() > 1 && seen.insert(component[0]) {
            components.push(component.iter().map(|file| files[*file].path.clone()).collect());
        }
    }
    components.sort_by_key(|component| std::cmp::Reverse(component.len()));
    components
}

/// Converts a path to a module path: `src/net/peer/mod.rs` becomes `net::peer`, and
/// `src/net/lib.rs` becomes `net`.
fn module_path_of_file(path: &str) -> String {
    let path = path.trim_start_matches("src/").trim_end_matches(".rs");
    let path = path.strip_suffix("/mod").or(path.strip_suffix("/lib")).unwrap_or(path);
    path.replace('/', "::")
}

/// Returns the module path that `crate::` stands for in a file: `net::` in `src/net/tls.rs`. It is
/// empty for the root package, which consists of `src/cli` and the files directly in `src`.
fn crate_prefix(path: &str) -> String {
    match path.trim_start_matches("src/").split_once('/') {
        Some((directory, _)) if directory != "cli" => format!("{directory}::"),
        _ => String::new(),
    }
}

/// Returns the files that `file` refers to through `crate::` paths. A `mod` declaration is not an
/// import.
fn imports_of(file: &SourceFile, modules: &BTreeMap<String, usize>) -> BTreeSet<usize> {
    let code: Vec<&str> = file.production_code().map(|(_, line)| line).collect();
    let code = code.join(" ");
    let mut found = BTreeSet::new();
    for (offset, start) in code.match_indices("crate::") {
        let mut paths = Vec::new();
        expand_import_path(&crate_prefix(&file.path), &code[offset + start.len()..], &mut paths);
        found.extend(paths.iter().filter_map(|path| defining_file(path, modules)));
    }
    found
}

/// Expands the import path at the start of `text` and appends the results to `paths`. For example,
/// `a::{b, c::{d, e}}` yields `a::b`, `a::c::d` and `a::c::e`. Returns the text after the import
/// path.
fn expand_import_path<'a>(prefix: &str, text: &'a str, paths: &mut Vec<String>) -> &'a str {
    let end = text.find(|c: char| !(c.is_alphanumeric() || "_:".contains(c)));
    let (word, mut rest) = text.split_at(end.unwrap_or(text.len()));
    let path = format!("{prefix}{word}");
    if !(rest.starts_with('{') && (word.is_empty() || word.ends_with("::"))) {
        paths.push(path);
        return rest;
    }
    while rest.starts_with(['{', ',']) {
        rest = rest[1..].trim_start();
        if !rest.starts_with('}') {
            rest = expand_import_path(&path, rest, paths);
            // Skip a trailing ` as name`.
            rest = &rest[rest.find([',', '}']).unwrap_or(rest.len())..];
        }
    }
    rest.strip_prefix('}').unwrap_or(rest)
}

/// Returns the index of the file that defines the item at `path`. That is the file of the longest
/// prefix of `path` that names a module.
fn defining_file(path: &str, modules: &BTreeMap<String, usize>) -> Option<usize> {
    let mut path = path.trim_end_matches("::self").trim_end_matches("::");
    loop {
        if let Some(file) = modules.get(path) {
            return Some(*file);
        }
        path = &path[..path.rfind("::")?];
    }
}

/// Returns all files that `from` imports transitively. Includes `from` only if it is in a cycle.
fn transitive_imports(from: usize, imports: &ImportGraph) -> BTreeSet<usize> {
    let mut reachable = BTreeSet::new();
    let mut next = vec![from];
    while let Some(file) = next.pop() {
        next.extend(imports[file].iter().copied().filter(|to| reachable.insert(*to)));
    }
    reachable
}

#[test]
fn cycle_is_found_through_grouped_and_transitive_imports() {
    let files = [
        ("src/x/a.rs", "use crate::{b::{C, d::E as F}, types::Key};"),
        ("src/x/b.rs", "mod d;"),
        ("src/x/b/d.rs", "fn f() { crate::g::h() }"),
        ("src/x/g/mod.rs", "use crate::a::A;"),
        ("src/x/types.rs", ""),
        // The same import in another crate refers to another file.
        ("src/y/g.rs", "use crate::a::A;"),
    ];
    let sources: Vec<SourceFile> =
        files.iter().map(|(path, text)| SourceFile::new(path, text)).collect();
    assert_eq!(find_import_cycles(&sources), [["src/x/a.rs", "src/x/b/d.rs", "src/x/g/mod.rs"]]);
}
