//! The text forms of collections and their elements.

use std::fmt;

use crate::v1::{Collection, Element};

impl fmt::Display for Collection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let plural = if self.length == 1 { "" } else { "s" };
        write!(f, "{} with {} element{plural}", self.r#type, self.length)
    }
}

impl Element {
    /// Returns the shortest text that parses to exactly the element's score, such as `2`, `0.1`,
    /// `1e100` or `-inf`. JSON carries scores in this form, because its numbers cannot be infinite.
    pub fn score_text(&self) -> Option<String> {
        self.score.map(|score| format!("{score:?}").trim_end_matches(".0").to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn score_text_is_short_and_exact() {
        for text in ["2", "100", "-0", "0.1", "0.30000000000000004", "1e100", "inf", "-inf"] {
            let element = Element { score: text.parse().ok(), ..Element::default() };
            assert_eq!(element.score_text().as_deref(), Some(text));
        }
    }
}
