//! A minimal Rust scanner for the style rules. It separates code from comments and literals, and
//! finds test modules.
//!
//! It only matches characters and braces, and does not parse the code. That is sufficient for
//! ordinary formatted code, but macros can confuse it.

use std::ops::Range;

/// One source file.
pub(crate) struct SourceFile {
    /// The path relative to the repository root, with `/` as the separator.
    pub(crate) path: String,
    /// The original text.
    pub(crate) text: String,
    /// The text with comments and literals replaced by spaces.
    pub(crate) code: String,
    /// The zero-based line ranges of the file's inline test modules.
    pub(crate) tests: Vec<Range<usize>>,
    /// Whether the whole file is compiled only for tests.
    pub(crate) test_only: bool,
}

impl SourceFile {
    pub(crate) fn new(path: &str, text: &str) -> SourceFile {
        let code = replace_comments_and_literals_with_spaces(text);
        let tests = inline_test_module_ranges(&code, text);
        let test_only = path.split('/').any(|directory| matches!(directory, "tests" | "benches"));
        SourceFile { path: path.to_owned(), text: text.to_owned(), code, tests, test_only }
    }

    /// Returns the lines of production code with their zero-based numbers. Empty for a test-only
    /// file.
    pub(crate) fn production_code(&self) -> impl Iterator<Item = (usize, &str)> {
        let lines = self.code.lines().enumerate();
        lines.filter(|(number, _)| !self.test_only && !self.is_in_test_module(*number))
    }

    /// Returns whether a line is inside an inline test module.
    pub(crate) fn is_in_test_module(&self, line: usize) -> bool {
        self.tests.iter().any(|module| module.contains(&line))
    }

    /// Returns the test-only modules that are declared in this file but defined in other files.
    pub(crate) fn test_only_modules(&self) -> Vec<String> {
        let gated = test_only_items(&self.code, &self.text).into_iter();
        gated.filter(|item| item.terminator == ';').filter_map(|item| item.module).collect()
    }
}

/// Extracts the name from a `mod` declaration with any visibility.
pub(crate) fn module_name(line: &str) -> Option<String> {
    let mut words = line.split_whitespace().skip_while(|word| *word != "mod");
    words.next()?;
    let name = words.next()?.trim_end_matches(['{', ';']);
    Some(name.to_owned()).filter(|name| !name.is_empty())
}

/// Replaces comments and string and character literals with spaces, preserving line breaks.
pub(crate) fn replace_comments_and_literals_with_spaces(text: &str) -> String {
    let characters: Vec<char> = text.chars().collect();
    let mut code = String::with_capacity(text.len());
    let mut position = 0;
    while position < characters.len() {
        let end = literal_or_comment_end(&characters, position).unwrap_or(position + 1);
        if end == position + 1 {
            code.push(characters[position]);
        } else {
            characters[position..end]
                .iter()
                .for_each(|c| code.push(if *c == '\n' { '\n' } else { ' ' }));
        }
        position = end;
    }
    code
}

/// Returns the end of the comment or literal that starts at `start`, if there is one.
fn literal_or_comment_end(text: &[char], start: usize) -> Option<usize> {
    let rest = &text[start..];
    match rest {
        ['/', '/', ..] => Some(start + rest.iter().position(|c| *c == '\n').unwrap_or(rest.len())),
        ['/', '*', ..] => Some(block_comment_end(text, start)),
        ['"', ..] => Some(string_literal_end(text, start + 1)),
        ['\'', ..] => char_literal_end(text, start),
        ['r', '"' | '#', ..] if !follows_identifier_char(text, start) => {
            raw_string_end(text, start + 1)
        }
        ['b' | 'c', 'r', '"' | '#', ..] if !follows_identifier_char(text, start) => {
            raw_string_end(text, start + 2)
        }
        _ => None,
    }
}

fn follows_identifier_char(text: &[char], position: usize) -> bool {
    position > 0 && (text[position - 1].is_alphanumeric() || text[position - 1] == '_')
}

fn block_comment_end(text: &[char], start: usize) -> usize {
    let mut depth = 0;
    let mut position = start;
    while position < text.len() {
        match &text[position..] {
            ['/', '*', ..] => {
                depth += 1;
                position += 2;
            }
            ['*', '/', ..] => {
                depth -= 1;
                position += 2;
            }
            _ => position += 1,
        }
        if depth == 0 {
            break;
        }
    }
    position
}

fn string_literal_end(text: &[char], inside: usize) -> usize {
    let mut position = inside;
    while position < text.len() {
        match text[position] {
            '\\' => position += 2,
            '"' => return position + 1,
            _ => position += 1,
        }
    }
    text.len()
}

/// Returns the end of a character literal such as `'a'` or `'\n'`, or `None` for a lifetime.
fn char_literal_end(text: &[char], start: usize) -> Option<usize> {
    match &text[start..] {
        ['\'', '\\', _, rest @ ..] => {
            Some(start + 3 + rest.iter().position(|c| *c == '\'').map_or(rest.len(), |end| end + 1))
        }
        ['\'', _, '\'', ..] => Some(start + 3),
        _ => None,
    }
}

fn raw_string_end(text: &[char], start: usize) -> Option<usize> {
    let hashes = text[start..].iter().take_while(|c| **c == '#').count();
    if text.get(start + hashes) != Some(&'"') {
        return None;
    }
    let closes = |end: usize| {
        text[end] == '"'
            && text[end + 1..].iter().take(hashes).filter(|c| **c == '#').count() == hashes
    };
    let inside = start + hashes + 1;
    Some((inside..text.len()).find(|end| closes(*end)).map_or(text.len(), |end| end + 1 + hashes))
}

/// Returns the end of the first block that opens at or after `from`.
fn block_end(code: &[char], from: usize) -> Option<usize> {
    let mut depth = 0_usize;
    for (position, c) in code.iter().enumerate().skip(from) {
        match c {
            '{' => depth += 1,
            '}' if depth <= 1 => return Some(position),
            '}' => depth -= 1,
            _ => {}
        }
    }
    None
}

fn line_number_at(code: &[char], position: usize) -> usize {
    code[..position].iter().filter(|c| **c == '\n').count()
}

/// An item whose `#[cfg]` attribute requires `test` or the `testing` feature.
struct TestOnlyItem {
    /// The byte offset of the item's `#[cfg]` attribute in the file.
    offset: usize,
    /// The module name, if the item is a module.
    module: Option<String>,
    /// The character that ends the item's header: `{` or `;`.
    terminator: char,
}

fn test_only_items(code: &str, text: &str) -> Vec<TestOnlyItem> {
    let mut items = Vec::new();
    for (offset, _) in code.match_indices("#[cfg(") {
        let Some(end) = code[offset..].find(']') else { continue };
        let condition = &code[offset..offset + end];
        let for_tests = condition.split(|c: char| !c.is_alphanumeric()).any(|word| word == "test");
        // The feature's name is a literal, so it appears only in the original text.
        let line = text.lines().nth(code[..offset].matches('\n').count()).unwrap_or_default();
        let for_tests = for_tests || line.contains("feature = \"testing\"");
        if !for_tests || condition.starts_with("#[cfg(not(") || condition.contains("not(test") {
            continue;
        }
        let item = skip_attributes(&code[offset + end + 1..]);
        let header = item.split(['{', ';']).next().unwrap_or_default();
        let terminator = item[header.len()..].chars().next().unwrap_or(';');
        items.push(TestOnlyItem { offset, module: module_name(header), terminator });
    }
    items
}

fn skip_attributes(mut item: &str) -> &str {
    loop {
        item = item.trim_start();
        match item.strip_prefix("#[").and_then(|rest| rest.split_once(']')) {
            Some((_, rest)) => item = rest,
            None => return item,
        }
    }
}

/// Returns the line range of every inline test module, including its attributes.
fn inline_test_module_ranges(code: &str, text: &str) -> Vec<Range<usize>> {
    let characters: Vec<char> = code.chars().collect();
    let mut modules: Vec<Range<usize>> = Vec::new();
    let inline = |item: &TestOnlyItem| item.terminator == '{' && item.module.is_some();
    for item in test_only_items(code, text).into_iter().filter(inline) {
        let start = code[..item.offset].chars().count();
        if let Some(end) = block_end(&characters, start) {
            modules.push(line_number_at(&characters, start)..line_number_at(&characters, end) + 1);
        }
    }
    modules
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_comments_and_literals_are_replaced_with_spaces() {
        let cases = [
            ("a // unwrap\nb", "a          \nb"),
            ("a /* x /* y */ z */ b", "a                   b"),
            (r#"f("un\"wrap") g"#, "f(          ) g"),
            (r##"r#"a "b" {"# }"##, "             }"),
            ("b\"{\" '{' '\\'' c", "b             c"),
            ("fn f<'a>(x: &'a str)", "fn f<'a>(x: &'a str)"),
            ("attr\"{\"", "attr   "),
        ];
        for (text, code) in cases {
            assert_eq!(replace_comments_and_literals_with_spaces(text), code, "{text}");
        }
    }

    #[test]
    fn inline_test_modules_are_not_production_code() {
        let text = "fn a() {}\n#[cfg(test)]\nmod tests {\n  fn b() { \"}\"; }\n}\nfn c() {}\n";
        let source = SourceFile::new("src/a.rs", text);
        assert_eq!(source.tests, std::iter::once(1..5).collect::<Vec<_>>());
        assert_eq!(source.production_code().count(), 2);
        let production: Vec<usize> = source.production_code().map(|(line, _)| line).collect();
        assert_eq!(production, [0, 5]);
    }

    #[test]
    fn cfg_all_test_is_test_only_but_cfg_not_test_is_not() {
        let all = "#[cfg(all(test, target_os = \"linux\"))]\n#[allow(x)]\nmod tests {\n}\n";
        assert_eq!(SourceFile::new("src/a.rs", all).production_code().count(), 0);
        let not = "#[cfg(not(test))]\nmod real {\n}\n";
        assert_eq!(SourceFile::new("src/a.rs", not).production_code().count(), 3);
    }

    #[test]
    fn testing_feature_is_test_only_but_other_features_are_not() {
        let modules = |condition: &str| {
            SourceFile::new("src/a.rs", &format!("#[cfg({condition})]\nmod b;")).test_only_modules()
        };
        assert_eq!(modules(r#"feature = "testing""#), ["b"]);
        assert!(modules(r#"feature = "tls""#).is_empty());
        assert!(modules(r#"not(any(test, feature = "testing"))"#).is_empty());
    }

    #[test]
    fn test_module_in_separate_file_is_listed_and_following_code_stays_production() {
        let source =
            SourceFile::new("src/a.rs", "#[cfg(test)]\npub(crate) mod tests;\nfn c() {}\n");
        assert_eq!(source.test_only_modules(), ["tests"]);
        assert_eq!(source.production_code().count(), 3);
    }
}
