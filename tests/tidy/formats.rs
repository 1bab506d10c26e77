//! Detects incompatible changes to the binary encodings and to the protobuf definitions.
//!
//! Both are reduced to sets of lines, such that a compatible change only adds lines. The sets are
//! recorded in `tests/compatibility`. The types of Rust fields and handwritten encoders are not
//! visible here. The fixtures and the tests that compare encoded bytes cover those.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use crate::scanner::SourceFile;

/// Fails unless `current` equals the record. `COTERIE_GOLDEN=update` adds lines, but removes none.
pub(crate) fn check_against_record(name: &str, current: &BTreeSet<String>) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/compatibility").join(name);
    let recorded = fs::read_to_string(&path).unwrap_or_default();
    let lost: Vec<&str> = recorded.lines().filter(|line| !current.contains(*line)).collect();
    assert!(
        lost.is_empty(),
        "incompatible changes; edit {name} only if a Rust item was merely renamed: {lost:#?}"
    );
    let text = current.iter().cloned().collect::<Vec<_>>().join("\n") + "\n";
    if std::env::var("COTERIE_GOLDEN").is_ok_and(|value| value == "update") {
        fs::write(path, text).expect("the record is writable");
    } else {
        let remedy = "COTERIE_GOLDEN=update cargo test --test tidy";
        assert!(text == recorded, "{name} lacks new definitions; run {remedy}");
    }
}

/// Lists each field, enum value and method, with its package and its enclosing definitions.
pub(crate) fn list_protobuf(sources: &[SourceFile]) -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    for source in sources.iter().filter(|source| source.path.ends_with(".proto")) {
        let mut scopes = Vec::new();
        for statement in source.code.split_inclusive(['{', '}', ';']) {
            // Options in brackets, such as `deprecated`, do not affect compatibility.
            let text = normalize(statement.split(['{', '}', ';', '[']).next().unwrap_or_default());
            let (keyword, name) = text.split_once(' ').unwrap_or_default();
            let is_field = text.contains('=') && !["syntax", "option"].contains(&keyword);
            if is_field || keyword == "rpc" {
                lines.insert(format!("{}: {text}", scopes.join(".")));
            }
            if keyword == "package" || statement.ends_with('{') {
                scopes.push(name.to_owned());
            } else if statement.ends_with('}') {
                scopes.pop();
            }
        }
    }
    lines
}

/// Lists the field order of each struct, the tag of each variant, and the kind of each newtype.
pub(crate) fn list_encodings(sources: &[SourceFile]) -> BTreeSet<String> {
    let code = sources.iter().flat_map(|source| source.production_code().map(|(_, line)| line));
    let code = code.collect::<Vec<_>>().join("\n");
    let mut lines = BTreeSet::new();
    for body in blocks_after(&code, "codec_structs!") {
        for (name, fields) in body.split('}').filter_map(|item| item.split_once('{')) {
            lines.extend(list_layouts(name.trim(), fields));
        }
    }
    for body in blocks_after(&code, "codec_enum!") {
        let (name, rules) = body.split_once('{').expect("the name of an enum");
        for (tag, rule) in rules.split(';').filter_map(|rule| rule.split_once("=> (")) {
            let (pattern, fields) = rule.rsplit_once(')').expect("a pattern");
            let variant = pattern.split(['(', '{']).next().unwrap_or_default();
            let variant = variant.rsplit("::").next().unwrap_or_default();
            lines.extend(list_layouts(&normalize(&format!("{name} {tag} {variant}")), fields));
        }
    }
    for name in
        blocks_after(&code, "codec_discriminants!").into_iter().flat_map(str::split_whitespace)
    {
        for body in blocks_after(&code, &format!("enum {name}")) {
            // Skip the attributes of each variant.
            let variants = body.split(',').filter_map(|variant| variant.rsplit(']').next());
            for (index, variant) in variants.map(normalize).filter(|it| !it.is_empty()).enumerate()
            {
                lines.insert(format!("{name} #{index} {variant}"));
            }
        }
    }
    for kind in ["codec_newtypes!", "codec_fixed_newtypes!"] {
        let names = blocks_after(&code, kind).into_iter().flat_map(str::split_whitespace);
        lines.extend(names.map(|name| format!("{name}: {kind}")));
    }
    lines
}

/// Returns a line for each version in which a list of fields has changed.
fn list_layouts(name: &str, fields: &str) -> Vec<String> {
    let mut parsed: Vec<(&str, u8)> = Vec::new();
    for field in fields.split(',') {
        match field.split_whitespace().collect::<Vec<_>>()[..] {
            [field, "since", since, ..] => parsed.push((field, since.parse().expect("a version"))),
            [field, ..] => parsed.push((field, 1)),
            [] => {}
        }
    }
    let versions: BTreeSet<u8> = parsed.iter().map(|(_, since)| *since).chain([1]).collect();
    let layout = |version: u8| {
        let present = parsed.iter().filter(|(_, since)| *since <= version);
        let present: Vec<&str> = present.map(|(field, _)| *field).collect();
        format!("{name} v{version} ({})", present.join(", "))
    };
    versions.into_iter().map(layout).collect()
}

/// Returns the contents of the braces that follow each occurrence of `head`.
fn blocks_after<'a>(code: &'a str, head: &str) -> Vec<&'a str> {
    let opening = format!("{head} {{");
    let mut blocks = Vec::new();
    for rest in code.split(opening.as_str()).skip(1) {
        let mut depth = 1;
        let end = rest.bytes().position(|byte| {
            depth += i32::from(byte == b'{') - i32::from(byte == b'}');
            depth == 0
        });
        blocks.push(&rest[..end.expect("balanced braces")]);
    }
    blocks
}

fn normalize(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[test]
fn only_compatible_encoding_changes_keep_all_lines() {
    let list = |text: &str| list_encodings(&[SourceFile::new("src/a.rs", text)]);
    let old = "codec_structs! { S { x, y } } codec_enum! { E { 1 => (E::A(z)) z; } }
               enum D { P, Q } codec_discriminants! { D }";
    for (from, to, is_compatible) in [
        ("x, y", "x then check, w since 2, y", true),
        ("z;", "z; 2 => (E::B);", true),
        ("P, Q", "P, Q, R", true),
        ("x, y", "x, y, w", false),
        ("x, y", "y, x", false),
        ("1 =>", "2 =>", false),
        ("P, Q", "Q, P", false),
    ] {
        assert_eq!(list(old).is_subset(&list(&old.replace(from, to))), is_compatible, "{to}");
    }
}

#[test]
fn only_compatible_protobuf_changes_keep_all_lines() {
    let list = |text: &str| list_protobuf(&[SourceFile::new("proto/a.proto", text)]);
    let old = "package v1; message M { bool x = 1; } service S { rpc Get(M) returns (M); }";
    for (from, to, is_compatible) in [
        ("= 1;", "= 1 [deprecated = true]; bool y = 2;", true),
        ("= 1", "= 2", false),
        ("bool", "string", false),
        ("bool x = 1;", "oneof o { bool x = 1; }", false),
        ("returns (M)", "returns (stream M)", false),
        ("v1", "v2", false),
    ] {
        assert_eq!(list(old).is_subset(&list(&old.replace(from, to))), is_compatible, "{to}");
    }
}
