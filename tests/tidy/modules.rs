//! Checks the order of the top-level modules of `coterie-core` and `coterie-node`.
//!
//! See `docs/ARCHITECTURE.md`.
//!
//! A module may import only the modules before it, so the modules cannot form a cycle. The files
//! inside one module are checked by `cycles.rs`.

use crate::scanner::SourceFile;

/// The top-level modules of a crate, lowest first. Test-only modules are not listed.
pub(crate) struct ModuleOrder {
    /// The crate's directory, with a trailing `/`.
    pub(crate) dir: &'static str,
    pub(crate) modules: &'static [&'static str],
}

pub(crate) const MODULE_ORDERS: [ModuleOrder; 2] = [
    ModuleOrder {
        dir: "src/core/",
        modules: &[
            "codec",
            "text",
            "types",
            "time",
            "listing",
            "ring",
            "version",
            "load",
            "raft",
            "cluster",
            "collection",
            "shard",
            "message",
            "kv",
            "quorum",
        ],
    },
    ModuleOrder {
        dir: "src/node/",
        modules: &[
            "config",
            "telemetry",
            "overview",
            "context",
            "broadcast",
            "peers",
            "topology",
            "health",
            "replica",
            "machine",
            "raft",
            "system",
            "quorum",
            "shard",
            "driver",
            "backup",
            "dispatcher",
            "service",
            "frontend",
            "launch",
        ],
    },
];

/// Returns the order of the crate that contains `source`, if that crate has one.
fn module_order_of(source: &SourceFile) -> Option<&'static ModuleOrder> {
    MODULE_ORDERS.iter().find(|order| source.path.starts_with(order.dir))
}

/// Returns a description of each import in a file's production code that points upward. A file in
/// a module that has no place in the order is also reported.
pub(crate) fn find_upward_imports(source: &SourceFile) -> Vec<String> {
    let Some(order) = module_order_of(source) else { return Vec::new() };
    let path = &source.path[order.dir.len()..];
    if source.test_only || path == "lib.rs" {
        return Vec::new();
    }
    let module = leading_word(path);
    let rank = |name: &str| order.modules.iter().position(|listed| *listed == name);
    let Some(own_rank) = rank(&module) else {
        return vec![format!("{}: {module} is not listed in MODULE_ORDERS", source.path)];
    };
    let mut imports = imported_modules(&source.code, "crate::");
    // In the root file of a top-level module, `super` is the crate. Chains of `super` are forbidden
    // by another rule.
    if !path.trim_end_matches("/mod.rs").contains('/') {
        imports.extend(imported_modules(&source.code, "super::"));
    }
    imports
        .into_iter()
        .filter(|(line, to)| rank(to) > Some(own_rank) && !source.is_in_test_module(*line))
        .map(|(line, to)| format!("{}:{}: {module} imports {to}", source.path, line + 1))
        .collect()
}

/// Returns the top-level modules that the code refers to through paths that start with `root`, each
/// with the zero-based number of the line that refers to it.
fn imported_modules(code: &str, root: &str) -> Vec<(usize, String)> {
    let mut found = Vec::new();
    for (byte, path) in code.match_indices(root) {
        let line = code[..byte].matches('\n').count();
        let rest = &code[byte + path.len()..];
        let names = match rest.strip_prefix('{') {
            Some(group) => import_group_members(group),
            None => vec![leading_word(rest)],
        };
        found.extend(names.into_iter().map(|name| (line, name)));
    }
    found
}

/// Returns the first path segment of each member of a braced import group. For `{a::b, c::{d, e}}`,
/// these are `a` and `c`.
fn import_group_members(group: &str) -> Vec<String> {
    let mut depth = 0_usize;
    let mut members = Vec::new();
    let mut member = String::new();
    for c in group.chars() {
        match c {
            '{' => depth += 1,
            '}' if depth == 0 => break,
            '}' => depth -= 1,
            ',' if depth == 0 => members.push(std::mem::take(&mut member)),
            _ if depth == 0 => member.push(c),
            _ => {}
        }
    }
    members.push(member);
    let words = members.iter().map(|member| leading_word(member.trim()));
    words.filter(|word| !word.is_empty()).collect()
}

fn leading_word(text: &str) -> String {
    text.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect()
}

#[test]
fn only_upward_imports_and_unlisted_modules_are_reported() {
    let cases = [
        ("src/node/peers/a.rs", "use crate::{context::Env, raft::{a, b}};", 1),
        ("src/node/raft/a.rs", "fn f() { crate::shard::g() }", 1),
        ("src/core/ring/mod.rs", "use super::kv::Request;", 1),
        ("src/core/types.rs", "use super::{kv, shard};", 2),
        ("src/core/attic.rs", "", 1),
        ("src/core/shard/a.rs", "use crate::{raft::Raft, shard::b, types::Key};", 0),
        ("src/core/ring/a.rs", "use super::load::Weights;", 0),
        ("src/core/ring/a.rs", "#[cfg(test)]\nmod tests {\nuse crate::kv;\n}", 0),
        ("src/core/lib.rs", "pub use crate::kv::Request;", 0),
        ("src/net/a.rs", "use crate::launch;", 0),
    ];
    for (path, text, expected) in cases {
        let found = find_upward_imports(&SourceFile::new(path, text));
        assert_eq!(found.len(), expected, "{path}: {text}: {found:?}");
    }
}
