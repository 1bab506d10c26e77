//! The conventions of `coterie export --format csv`, which an import reverses.
//!
//! A spreadsheet executes a cell that starts like a formula, so the export puts an apostrophe before
//! it. An import removes that apostrophe only from a file that has [`KEY_COLUMN`].

pub(in crate::cli) const KEY_COLUMN: &str = "coterie_key";
/// Has the values that are not split into columns.
pub(in crate::cli) const VALUE_COLUMN: &str = "coterie_value";
pub(in crate::cli) const EXPIRY_COLUMN: &str = "coterie_expires_at";

/// Maximum number of columns in a file. It is also the limit of Excel and LibreOffice.
pub(in crate::cli) const MAX_COLUMNS: usize = 16_384;

/// The characters that can start a formula, including their full-width forms (OWASP, "CSV
/// Injection").
const FORMULA_STARTS: [char; 11] = ['=', '+', '-', '@', '\t', '\r', '\n', '＝', '＋', '－', '＠'];

/// Returns whether the export puts an apostrophe before `cell`. A formula that already has
/// apostrophes gets another, so that the import can tell them apart.
pub(in crate::cli) fn needs_escape(cell: &str) -> bool {
    let text = cell.trim_start_matches(['\'', ' ']);
    let is_digits = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    let is_negative_number = text.strip_prefix('-').is_some_and(is_digits);
    text.starts_with(FORMULA_STARTS) && !is_negative_number
}

pub(super) fn unescape_cell(cell: &str) -> &str {
    cell.strip_prefix('\'').filter(|rest| needs_escape(rest)).unwrap_or(cell)
}
