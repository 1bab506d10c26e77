//! Gets, puts and deletes of a last-write-wins key are linearizable at majority quorums, through any
//! retry. A write that its client has abandoned does not overwrite a later write of that client.
//!
//! This holds because all attempts of a write have one stamp (decision 0049).

use coterie_test_support::linearizability::history::{Call, Operation, Verdict};
use coterie_test_support::linearizability::search;

/// Describes each violation in `history`.
pub(crate) fn check(history: &[Operation<Call>]) -> Vec<String> {
    let mut violations = Vec::new();
    match search::check_history(history) {
        Verdict::Linearizable => {}
        Verdict::NotLinearizable { witness } => violations.push(witness),
        Verdict::GaveUp { reason } => violations.push(format!("the checker gave up: {reason}")),
    }
    let overtaken = history.iter().filter(|read| returns_only_overwritten_writes(history, read));
    violations.extend(overtaken.map(|read| format!("an abandoned write came last: {read:?}")));
    violations
}

/// Returns whether every write that explains `read` was overwritten by its own client before the read.
fn returns_only_overwritten_writes(history: &[Operation<Call>], read: &Operation<Call>) -> bool {
    let Call::Read(found) = &read.call else { return false };
    let writes =
        || history.iter().filter(|it| it.key == read.key && !matches!(it.call, Call::Read(_)));
    let effect = found.clone().map_or(Call::Delete, Call::Write);
    let mut sources = writes()
        .filter(|it| it.call == effect && it.invoked < read.return_time_or_max())
        .peekable();
    sources.peek().is_some()
        && sources.all(|source| {
            writes().any(|later| {
                later.client == source.client
                    && later.invoked > source.invoked
                    && later.return_time_or_max() < read.invoked
            })
        })
}

#[test]
fn abandoned_write_may_overwrite_only_the_writes_of_other_clients() {
    let history_with_second_writer = |client| {
        let operation = |client, call, invoked, returned| Operation {
            client,
            key: "k".to_owned(),
            call,
            invoked,
            returned,
        };
        [
            operation(0, Call::Write("a".into()), 0, None),
            operation(client, Call::Write("b".into()), 1, Some(2)),
            operation(2, Call::Read(Some("a".into())), 3, Some(4)),
        ]
    };
    assert_eq!(check(&history_with_second_writer(0)).len(), 1);
    assert_eq!(check(&history_with_second_writer(1)).len(), 0);
}
