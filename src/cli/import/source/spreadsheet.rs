//! The conventions of `coterie export --format csv`, which an import reverses.
//!
//! A spreadsheet executes a cell that starts like a formula, so the export puts an apostrophe before
//! it. An import removes that apostrophe only from a file that has [`KEY_COLUMN`].

use std::borrow::Cow;

pub(in crate::cli) const KEY_COLUMN: &str = "coterie_key";
/// Has the values that are not split into columns.
pub(in crate::cli) const VALUE_COLUMN: &str = "coterie_value";
pub(in crate::cli) const EXPIRY_COLUMN: &str = "coterie_expires_at";
/// Has [`HASH_TYPE`] in the row of a hash, which would otherwise return as a document, and
/// [`RECORD_TYPE`] in that of a record with only empty fields, which looks like an empty value.
pub(in crate::cli) const TYPE_COLUMN: &str = "coterie_type";
pub(in crate::cli) const HASH_TYPE: &str = "hash";
pub(in crate::cli) const RECORD_TYPE: &str = "record";
/// Has a JSON array of the columns that a row lacks, whose cells would otherwise return as empty text.
pub(in crate::cli) const ABSENT_COLUMN: &str = "coterie_absent";

/// The columns that an export adds, which no field may be named after.
pub(in crate::cli) const OWN_COLUMNS: [&str; 5] =
    [KEY_COLUMN, VALUE_COLUMN, EXPIRY_COLUMN, TYPE_COLUMN, ABSENT_COLUMN];

/// Maximum number of columns in a file. It is also the limit of Excel and LibreOffice.
pub(in crate::cli) const MAX_COLUMNS: usize = 16_384;

/// The characters that can start a formula, including their full-width forms (OWASP, "CSV
/// Injection").
const FORMULA_STARTS: [char; 8] = ['=', '+', '-', '@', '＝', '＋', '－', '＠'];

/// A spreadsheet that expects another delimiter starts a new cell after these, even inside quotes.
const SEPARATORS: [char; 4] = [';', '\t', '\r', '\n'];

/// A formula that already has apostrophes counts too, so that the escaping can be reversed.
fn is_formula(text: &str) -> bool {
    text.trim_start_matches(['\'', '"', ' ']).starts_with(FORMULA_STARTS)
}

/// Puts an apostrophe before each part of `cell` that a spreadsheet could execute.
pub(in crate::cli) fn escape_cell(cell: &str) -> String {
    let is_digits = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    if cell.strip_prefix('-').is_some_and(is_digits) {
        return cell.to_owned();
    }
    let escape = |part| [if is_formula(part) { "'" } else { "" }, part];
    cell.split_inclusive(SEPARATORS).flat_map(escape).collect()
}

pub(super) fn unescape_cell(cell: &str) -> Cow<'_, str> {
    if !cell.contains('\'') {
        return Cow::Borrowed(cell);
    }
    let parts = cell.split_inclusive(SEPARATORS);
    parts
        .map(|part| part.strip_prefix('\'').filter(|rest| is_formula(rest)).unwrap_or(part))
        .collect()
}
