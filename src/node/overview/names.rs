//! Formats lists of names for messages.

/// Maximum number of node names to list in one message. Longer lists are abbreviated.
const MAX_NAMES: usize = 4;

/// Joins names as `a`, `a and b`, or `a, b and c`. A long list ends with "and N more".
pub fn join_names(names: &[String]) -> String {
    match names {
        [] => String::new(),
        [only] => only.clone(),
        [first @ .., last] if names.len() <= MAX_NAMES => {
            format!("{} and {last}", first.join(", "))
        }
        _ => {
            let (named, others) = names.split_at(MAX_NAMES - 1);
            format!("{} and {} more", named.join(", "), others.len())
        }
    }
}
