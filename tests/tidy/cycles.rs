//! Finds import cycles among the files in `src/`. A file in a cycle cannot be understood, moved or
//! tested without the other files in that cycle.
//!
//! A file imports another if it names an item that the other defines, by any path and through any
//! re-exports. A `mod` declaration, a re-export that the file does not use, and test modules do not
//! count. Method calls are not followed, because that would require type inference.

use std::collections::{BTreeMap, BTreeSet};

use crate::scanner::SourceFile;

/// The import graph: for each file, the indexes of the files that it imports.
type ImportGraph = Vec<BTreeSet<usize>>;

/// The segments of a path such as `crate::a::B`.
type Path<'a> = Vec<&'a str>;

/// Bounds the resolution of an import that appears to refer to itself, such as `use time::time`.
const MAX_RE_EXPORTS: usize = 8;

/// The names in one file.
#[derive(Default)]
struct Module<'a> {
    /// The index of the file.
    file: usize,
    /// The path behind each name that a `use` declaration introduces.
    bindings: BTreeMap<&'a str, Path<'a>>,
    /// The paths in the code and in private `use` declarations.
    references: BTreeSet<Path<'a>>,
}

/// Returns the import cycles, largest first, each as a list of paths. Cycles that share a file
/// count as one.
pub(crate) fn find_import_cycles(sources: &[SourceFile]) -> Vec<Vec<String>> {
    let is_production = |source: &&SourceFile| source.path.starts_with("src/") && !source.test_only;
    let files: Vec<&SourceFile> = sources.iter().filter(is_production).collect();
    let mut modules = BTreeMap::new();
    for (index, &file) in files.iter().enumerate() {
        modules.insert(module_path_of_file(&file.path), parse_module(index, &tokenize(file)));
    }
    let mut imports: ImportGraph = vec![BTreeSet::new(); files.len()];
    for (scope, module) in &modules {
        for path in &module.references {
            imports[module.file].extend(defining_file(&modules, scope.clone(), path, 0));
        }
    }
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

/// Returns a file's module path, starting with its crate: `net::peer` for `src/net/peer/mod.rs`. The
/// root package, which consists of `src/cli` and the files directly in `src`, is named `src`.
fn module_path_of_file(file: &str) -> Path<'_> {
    let mut path: Path<'_> = file.trim_end_matches(".rs").split('/').collect();
    if path.len() > 2 && path[1] != "cli" {
        path.remove(0);
        path.retain(|segment| *segment != "main");
    }
    path.retain(|segment| !matches!(*segment, "mod" | "lib"));
    path
}

fn is_word_char(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// Splits the production code into words, `::`, `..` and single characters. In an inline module,
/// `super` stays within the file, so it becomes `self`.
fn tokenize(file: &SourceFile) -> Vec<&str> {
    let mut tokens: Vec<&str> = Vec::new();
    // For each open brace, whether it starts an inline module.
    let mut braces: Vec<bool> = Vec::new();
    for (_, line) in file.production_code() {
        let mut rest = line.trim_start();
        while let Some(first) = rest.chars().next() {
            let length = match rest.find(|c: char| !is_word_char(c)) {
                Some(0) if rest.starts_with("::") || rest.starts_with("..") => 2,
                Some(0) => first.len_utf8(),
                end => end.unwrap_or(rest.len()),
            };
            let mut token = &rest[..length];
            match token {
                "{" => braces.push(matches!(tokens[..], [.., "mod", _])),
                "}" => _ = braces.pop(),
                "super" if braces.contains(&true) => token = "self",
                _ => {}
            }
            tokens.push(token);
            rest = rest[length..].trim_start();
        }
    }
    tokens
}

fn parse_module<'a>(file: usize, tokens: &[&'a str]) -> Module<'a> {
    let mut module = Module { file, ..Module::default() };
    let mut position = 0;
    while let Some(&token) = tokens.get(position) {
        let previous = tokens[..position].last().copied().unwrap_or_default();
        position += 1;
        if token == "use" && tokens[position] != "<" {
            let mut bindings = Vec::new();
            position = parse_use_tree(tokens, position, Vec::new(), &mut bindings);
            for (name, path) in bindings {
                if !matches!(previous, "pub" | ")") {
                    module.references.insert(path.clone());
                }
                if path != ["self", name] {
                    module.bindings.insert(name, path);
                }
            }
        } else if token.starts_with(is_word_char) && !matches!(previous, "mod" | "fn" | "::" | ".")
        {
            let mut path = vec![token];
            while let ["::", segment, ..] = tokens[position..] {
                path.push(segment);
                position += 2;
            }
            module.references.insert(path);
        }
    }
    module
}

/// Parses a tree such as `a::{self, b::{C, D as E}}`, and appends each name that it introduces to
/// `bindings`. `path` is the tree's prefix. Returns the position after the tree.
fn parse_use_tree<'a>(
    tokens: &[&'a str],
    mut position: usize,
    mut path: Path<'a>,
    bindings: &mut Vec<(&'a str, Path<'a>)>,
) -> usize {
    if tokens[position] == "{" {
        while matches!(tokens[position], "{" | ",") {
            position += 1;
            if tokens[position] != "}" {
                position = parse_use_tree(tokens, position, path.clone(), bindings);
            }
        }
        return position + 1;
    }
    if tokens[position] != "self" || path.is_empty() {
        path.push(tokens[position]);
    }
    let (name, length) = match tokens[position + 1] {
        "::" => return parse_use_tree(tokens, position + 2, path, bindings),
        "as" => (tokens[position + 2], 3),
        _ => (path[path.len() - 1], 1),
    };
    bindings.push((name, path));
    position + length
}

/// Returns the file that defines the item at `path`, as seen from the module `scope`. Returns `None`
/// for a local name, for an item of another crate, and for a module.
fn defining_file<'a>(
    modules: &BTreeMap<Path<'a>, Module<'a>>,
    mut scope: Path<'a>,
    path: &[&'a str],
    re_exports: usize,
) -> Option<usize> {
    for (index, &segment) in path.iter().enumerate() {
        match segment {
            "crate" => scope.truncate(1),
            "super" => _ = scope.pop(),
            "self" => {}
            _ => {
                scope.push(segment);
                if modules.contains_key(&scope) {
                    continue;
                }
                scope.pop();
                let module = modules.get(&scope)?;
                return match module.bindings.get(segment) {
                    Some(target) if re_exports < MAX_RE_EXPORTS => {
                        let path = [target.as_slice(), &path[index + 1..]].concat();
                        defining_file(modules, scope, &path, re_exports + 1)
                    }
                    _ => (index > 0).then_some(module.file),
                };
            }
        }
    }
    None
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
fn every_kind_of_import_closes_a_cycle_and_nothing_else_does() {
    let cases = [
        ("use crate::{b::{c::C as D, Other}, Key};", true),
        ("use super::b::c::*;", true),
        ("fn f() { crate::b::c::g::<u8>() }", true),
        ("use crate::b::{self}; fn f() { 0..b::c::MAX }", true),
        ("use crate::Renamed;", true),
        ("pub use crate::b::C; struct A(C);", true),
        ("pub use crate::b::C; pub(crate) use crate::Renamed;", false),
        ("use crate::b::Other;", false),
        ("use y::b::c::C; // crate::b::C", false),
        ("mod inner { use super::Renamed; }", false),
        ("#[cfg(test)]\nmod tests {\nuse crate::b::C;\n}", false),
    ];
    for (text, is_cycle) in cases {
        let sources = [
            SourceFile::new("src/x/lib.rs", "mod a; mod b; pub use b::C as Renamed;"),
            SourceFile::new("src/x/a.rs", text),
            SourceFile::new("src/x/b/mod.rs", "mod c; pub use self::c::C;"),
            SourceFile::new("src/x/b/c.rs", "use crate::d::D;"),
            SourceFile::new("src/x/d.rs", "use crate::a::A;"),
            // The same import in another crate refers to another file.
            SourceFile::new("src/y/a.rs", "use crate::b::C;"),
        ];
        let expected =
            Vec::from_iter(is_cycle.then_some(["src/x/a.rs", "src/x/b/c.rs", "src/x/d.rs"]));
        assert_eq!(find_import_cycles(&sources), expected, "{text}");
    }
}
