//! The session tags of calls that the session table does not reflect yet.

use std::collections::BTreeMap;

use crate::shard::command::SessionTag;
use crate::types::ClientId;

/// The session tags of the calls of one turn.
#[derive(Clone, Debug, Default)]
pub(super) struct SessionTags(BTreeMap<(ClientId, u64), SessionTag>);

impl SessionTags {
    /// Adds the tag of a call, if it has one.
    pub(super) fn insert(&mut self, tag: Option<SessionTag>) {
        self.0.extend(tag.map(|tag| ((tag.client, tag.sequence), tag)));
    }

    /// Returns whether the session table must reflect these calls before it can check `tag`.
    ///
    /// Concurrent calls of a session are independent, unless one may be a duplicate of the other,
    /// or acknowledges it. A client's appends can thus share a turn and a round trip.
    pub(super) fn conflicts_with(&self, tag: SessionTag) -> bool {
        self.0.range((tag.client, 0)..=(tag.client, u64::MAX)).any(|(_, other)| {
            other.sequence == tag.sequence
                || other.sequence <= tag.acknowledged
                || tag.sequence <= other.acknowledged
                || other.started_ms != tag.started_ms
                || other.user() != tag.user()
        })
    }
}
