//! A command that belongs to a client session is executed at most once, however often it appears in
//! the Raft log. On every replica, all log entries for that command report the same revision.
//!
//! This holds because sessions are part of the replicated state and are consulted when entries are
//! applied (Ongaro 2014, section 6.3).

use std::collections::BTreeMap;

use coterie_core::raft::entry::Payload;
use coterie_core::shard::command::Command;
use coterie_core::shard::reply::CommandReply;
use coterie_core::types::{ClientId, Revision};
use coterie_node::context::observer::AppliedEntry;

pub(crate) const NAME: &str = "session_at_most_once";

/// Records the revision at which each session command was executed.
#[derive(Default)]
pub(crate) struct SessionAtMostOnce {
    executed: BTreeMap<(ClientId, u64), Revision>,
}

impl SessionAtMostOnce {
    /// Returns the invariant's name and a description if this entry executed a session command a
    /// second time.
    pub(crate) fn check(&mut self, observed: &AppliedEntry) -> Option<(&'static str, String)> {
        let Payload::Command(command) = &observed.entry.payload else { return None };
        let session = Command::decode(command).ok()?.session?;
        let CommandReply::Written { revision, .. } =
            CommandReply::decode(observed.reply.as_ref()?).ok()?
        else {
            return None;
        };
        let command = (session.client, session.sequence);
        let first = *self.executed.entry(command).or_insert(revision);
        let index = observed.entry.index;
        (first != revision).then(|| {
            (NAME, format!("{command:?} was executed at {first:?}, and again in entry {index} at {revision:?}"))
        })
    }
}

#[cfg(test)]
mod tests {
    use coterie_core::raft::entry::Entry;
    use coterie_core::shard::command::{Operation, SessionTag};
    use coterie_core::types::{LogIndex, Term};

    use super::*;

    fn applied_entry(sequence: u64, index: u64, revision: u64) -> AppliedEntry {
        let client = ClientId(1);
        let session =
            Some(SessionTag { client, started_ms: 1, sequence, acknowledged: 0, request: None });
        let operation = Operation::Write(Default::default());
        let command = Command { session, max_value_bytes: 1, ..Command::new(operation) }.encode();
        let payload = Payload::Command(command);
        let reply =
            CommandReply::Written { revision: Revision(revision), results: Default::default() };
        let entry = Entry { term: Term(1), index: LogIndex(index), payload };
        AppliedEntry { entry, reply: Some(reply.encode()) }
    }

    #[test]
    fn passes_when_retry_returns_first_revision() {
        let mut sessions = SessionAtMostOnce::default();
        let entries = [applied_entry(1, 1, 1), applied_entry(2, 2, 2), applied_entry(1, 3, 1)];
        assert!(entries.iter().all(|observed| sessions.check(observed).is_none()));
    }

    #[test]
    fn fails_when_retry_writes_again() {
        let mut sessions = SessionAtMostOnce::default();
        assert!(sessions.check(&applied_entry(1, 1, 1)).is_none());
        assert!(sessions.check(&applied_entry(1, 3, 3)).is_some());
    }
}
