//! The argument of `--key`: a column name, or text with column names in braces.
//!
//! Only the innermost braces enclose a column. All others stay in the key, where they form a hash
//! tag, so `cart:{{user}}:{item}` becomes `cart:{ada}:tea`. A backslash makes any brace literal.

use anyhow::bail;

use super::document::{Cell, Member, excerpt, require_cell};

#[derive(Clone, Debug)]
pub(super) struct KeyTemplate {
    parts: Vec<Part>,
}

#[derive(Clone, Debug)]
enum Part {
    Literal(String),
    Column(String),
}

impl KeyTemplate {
    pub(super) fn of_column(name: &str) -> Self {
        KeyTemplate { parts: vec![Part::Column(name.to_owned())] }
    }

    pub(super) fn parse(template: &str) -> anyhow::Result<Self> {
        if template.contains("{{{") {
            bail!("to make a column the hash tag, write it in two braces, as in `{{{{id}}}}`");
        }
        let mut parts = Vec::new();
        let mut text = String::new();
        // The position in `text` of the last `{`, while it may still start a column.
        let mut opening = None;
        let mut depth = 0_usize;
        let mut chars = template.chars().peekable();
        while let Some(char) = chars.next() {
            match char {
                '\\' => text.push(chars.next_if(|next| matches!(next, '{' | '}')).unwrap_or(char)),
                '{' => {
                    depth += 1;
                    opening = Some(text.len());
                    text.push(char);
                }
                '}' if depth == 0 => bail!("`}}` has no opening brace; write `\\}}` to keep it"),
                '}' => {
                    depth -= 1;
                    let Some(start) = opening.take() else {
                        text.push(char);
                        continue;
                    };
                    let name = text.split_off(start).split_off(1);
                    parts.extend([Part::Literal(std::mem::take(&mut text)), Part::Column(name)]);
                }
                _ => text.push(char),
            }
        }
        if depth > 0 {
            bail!("`{{` has no closing brace; write `\\{{` to keep it");
        }
        parts.push(if parts.is_empty() { Part::Column(text) } else { Part::Literal(text) });
        let template = KeyTemplate { parts };
        if template.columns().any(|name| name.trim().is_empty()) {
            bail!("a column name is empty");
        }
        Ok(template)
    }

    pub(super) fn columns(&self) -> impl Iterator<Item = &str> {
        self.parts.iter().filter_map(|part| match part {
            Part::Column(name) => Some(name.as_str()),
            Part::Literal(_) => None,
        })
    }

    /// Appends the key of a row to `key`. Returns whether one of its cells is probably not spelled
    /// as the user expects: it has spaces around it, or is a JSON number such as `7.0`.
    pub(super) fn render(&self, members: &[Member<'_>], key: &mut Vec<u8>) -> anyhow::Result<bool> {
        let mut is_surprising = false;
        for part in &self.parts {
            let name = match part {
                Part::Literal(text) => {
                    key.extend_from_slice(text.as_bytes());
                    continue;
                }
                Part::Column(name) => name,
            };
            let cell = require_cell(members, name, "--key")?;
            match cell {
                _ if cell.is_empty() => bail!("--key needs {name:?}, which is empty in this row"),
                Cell::Json(json) if json.starts_with(['{', '[']) => {
                    bail!("--key needs text or a number in {name:?}, but found {}", excerpt(json));
                }
                Cell::Json(json) => is_surprising |= json.ends_with(".0"),
                Cell::Text(text) => is_surprising |= text.trim().len() < text.len(),
                Cell::Binary(_) => {}
            }
            key.extend_from_slice(&cell.bytes()?);
        }
        Ok(is_surprising)
    }
}
