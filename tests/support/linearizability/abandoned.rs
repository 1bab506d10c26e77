//! Checks that an abandoned write never overwrites a later write of its client.
//!
//! Linearizability allows that, because a write with an unknown outcome may take effect at any
//! time. Each client must make one request at a time, and each put must have a unique value.

use std::collections::HashMap;

use super::history::{Call, Operation, Value, Verdict, check_each_key};
use super::search::{self, MAX_STATES};

/// Checks that each key is linearizable, and that no read returns the result of a write after a
/// later write of the same client was acknowledged.
pub fn check_history(history: &[Operation<Call>]) -> Verdict {
    check_each_key(history, check_register)
}

fn check_register(history: &[&Operation<Call>]) -> Verdict {
    let mut history = history.to_vec();
    history.sort_by_key(|operation| operation.invoked);
    // For each result, the writes that have it, each with its client's next acknowledged write.
    let mut sources: HashMap<Option<&Value>, Vec<Source<'_>>> = HashMap::new();
    let mut next_acknowledged: HashMap<u64, &Operation<Call>> = HashMap::new();
    let mut bounded = Vec::new();
    for &operation in history.iter().rev() {
        bounded.push(operation.clone());
        let result = match &operation.call {
            Call::Write(value) => Some(value),
            Call::Delete => None,
            _ => continue,
        };
        let next = next_acknowledged.get(&operation.client).copied();
        sources.entry(result).or_default().push(Source { invoked: operation.invoked, next });
        if operation.returned.is_some() {
            next_acknowledged.insert(operation.client, operation);
        } else if let (None, Some(next), Some(delete)) = (result, next, bounded.last_mut()) {
            // Absence does not name its delete, so the search must also know the limit. A delete
            // without effect can be ordered just before the next write.
            delete.returned = next.returned;
        }
    }
    let first = next_acknowledged.into_values().min_by_key(|write| write.returned);
    sources.entry(None).or_default().push(Source { invoked: 0, next: first });
    for read in history {
        let (Call::Read(value), Some(returned)) = (&read.call, read.returned) else { continue };
        let all = sources.get(&value.as_ref()).into_iter().flatten();
        let later_writes: Option<Vec<_>> = all
            .filter(|source| source.invoked <= returned)
            .map(|source| source.next.filter(|next| next.return_time_or_max() < read.invoked))
            .collect();
        if let Some([later, ..]) = later_writes.as_deref() {
            let witness = format!("a read returned an overwritten state:\n  {later}\n  {read}");
            return Verdict::NotLinearizable { witness };
        }
    }
    search::check_register(&bounded.iter().rev().collect::<Vec<_>>(), MAX_STATES)
}

/// A write, or the initial state, that a read may have returned.
struct Source<'a> {
    invoked: u64,
    /// An acknowledged write that must take effect later.
    next: Option<&'a Operation<Call>>,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks consecutive operations, such as `1?a 1=b 2:a`: client 1 abandons a put of `a` and
    /// puts `b`, and client 2 reads `a`. A `-` stands for absence.
    fn is_legal(text: &'static str) -> bool {
        let operations = (1..).zip(text.split(' ')).map(|(time, word)| {
            let value = Some(Value::from(&word[2..])).filter(|value| value != "-");
            let call = match &word[1..2] {
                ":" => Call::Read(value),
                _ => value.map_or(Call::Delete, Call::Write),
            };
            let client = word[..1].parse().expect("a digit");
            let returned = (!word.contains('?')).then_some(10 * time + 5);
            Operation { client, key: String::new(), call, invoked: 10 * time, returned }
        });
        let history: Vec<_> = operations.collect();
        search::assert_linearizable(&history);
        check_history(&history) == Verdict::Linearizable
    }

    #[test]
    fn abandoned_write_may_take_effect_only_before_the_next_write_of_its_client() {
        let legal = ["1?a 2=b 3:a", "1?a 1?b 3:a", "1=a 1?- 3:- 1=b 3:b", "1?- 2?- 1=b 3:b 3:-"];
        for history in legal {
            assert!(is_legal(history), "{history}");
        }
        let illegal = [
            "1?a 1=b 3:a",
            "1?a 1=- 3:a",
            "1?- 1=b 3:-",
            "2=- 2?- 1?- 2=a 1=b 3:b 3:-",
            "2=- 1?- 1=b 3:b 3:-",
        ];
        for history in illegal {
            assert!(!is_legal(history), "{history}");
        }
    }
}
