//! Distinguishes a new client session from one that the group has forgotten.
//!
//! Every command of a session carries the session's start time. When a group forgets a session, it
//! raises a watermark to that start time. A session that is not in the table and started at or
//! before the watermark may have been forgotten, so its commands are rejected. The start time is
//! only compared with other start times, so this is safe whatever the clocks say.
//!
//! Clocks affect only whether a *new* session is accepted. Three rules keep a wrong or malicious
//! clock from locking out other clients (see `docs/internals/raft.md`):
//!
//! * A session cannot start more than [`MAX_START_LEAD_MS`] after the group's time.
//! * Each user has a separate watermark.
//! * A rejection includes a start time that the group accepts.
//!
//! A keyspace that replaces another in a restore does not get that one's sessions. Its watermarks
//! are raised to the current time, and to at least two seconds after the last change in the backup
//! or the replaced keyspace. The restore waits for those two seconds. If the backup is dated in the
//! future, new sessions need the start time from the error.

use std::collections::BTreeMap;

use crate::codec::codec_structs;
use crate::plant;
use crate::shard::command::SessionTag;
use crate::shard::rejection::SessionError;

/// How far the start time of a new session may be ahead of the group's time, in milliseconds.
pub const MAX_START_LEAD_MS: u64 = 2000;

/// The maximum number of users with their own watermark. The watermarks are written with every
/// batch of applied entries, so they must stay small.
const MAX_USERS: usize = 8;

/// The latest start times of the sessions that a group has forgotten, in Unix milliseconds.
/// Watermarks never decrease.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SessionWatermarks {
    /// The watermark that applies to all users. It covers anonymous sessions, and the users that
    /// did not fit in `by_user`.
    shared_ms: u64,
    /// The watermarks that are above `shared_ms`, by the hash of the user name.
    by_user: BTreeMap<u64, u64>,
}

codec_structs! { SessionWatermarks { shared_ms, by_user } }

impl SessionWatermarks {
    /// Records that the group has forgotten a session. `user` is 0 for an anonymous session.
    pub(super) fn record_forgotten_session(&mut self, user: u64, started_ms: u64) {
        let watermark =
            if user == 0 { &mut self.shared_ms } else { self.by_user.entry(user).or_default() };
        *watermark = started_ms.max(*watermark);
        self.by_user.retain(|_, watermark| *watermark > self.shared_ms);
        if self.by_user.len() > MAX_USERS {
            // Share the lowest watermark. A single user therefore cannot impose a high one on the
            // others.
            self.shared_ms = self.by_user.values().copied().min().unwrap_or(self.shared_ms);
            self.by_user.retain(|_, watermark| *watermark > self.shared_ms);
        }
    }

    /// Records that the group receives rows from a backup whose last entry has the time
    /// `backup_ms`. Backups contain no sessions, so every session that can have written those rows
    /// counts as forgotten.
    pub(super) fn record_restore(&mut self, backup_ms: u64) {
        self.record_forgotten_session(0, backup_ms.saturating_add(MAX_START_LEAD_MS));
    }

    /// Returns the watermark for the commands of `user`. An anonymous command may be a retry of any
    /// user's command, so all watermarks apply to it.
    fn watermark_ms(&self, user: u64) -> u64 {
        let own = if user == 0 { self.by_user.values().max() } else { self.by_user.get(&user) };
        own.copied().unwrap_or(self.shared_ms)
    }

    /// Checks whether a command may open its session, which is not in the session table. `time_ms`
    /// is the group's time.
    pub(super) fn check_new_session(
        &self,
        tag: SessionTag,
        time_ms: u64,
    ) -> Result<(), SessionError> {
        let earliest_ms = self.watermark_ms(tag.id().user).saturating_add(1);
        // The watermark can be far ahead of the group's time after that time was reset. At least
        // one start time must remain acceptable.
        let latest_ms = time_ms.saturating_add(MAX_START_LEAD_MS).max(earliest_ms);
        // If the watermark has overtaken the group's time, suggest the start time that stays
        // acceptable for longest.
        let usable_start_ms = if earliest_ms <= time_ms { time_ms } else { latest_ms };
        plant!(SessionWatermarkIgnored, let earliest_ms = 0);
        let SessionTag { sequence, started_ms, .. } = tag;
        if started_ms < earliest_ms {
            Err(SessionError::Unknown { sequence, usable_start_ms })
        } else if started_ms > latest_ms {
            Err(SessionError::StartInFuture { started_ms, usable_start_ms })
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::codec::{Codec, Reader, encode_to_vec};
    use crate::shard::command::RequestFingerprint;
    use crate::types::ClientId;

    const NOW_MS: u64 = 100_000;

    fn tag(user: u64, started_ms: u64) -> SessionTag {
        let request = Some(RequestFingerprint { user, operation: 0 });
        SessionTag { client: ClientId(1), started_ms, sequence: 1, acknowledged: 0, request }
    }

    #[test]
    fn start_time_must_be_after_watermark_and_not_in_future() {
        let mut watermarks = SessionWatermarks::default();
        watermarks.record_forgotten_session(0, 500);
        watermarks.record_forgotten_session(0, 400);
        let check = |started_ms| watermarks.check_new_session(tag(0, started_ms), NOW_MS);
        let usable_start_ms = NOW_MS;
        assert_eq!(check(500), Err(SessionError::Unknown { sequence: 1, usable_start_ms }));
        assert_eq!(check(501), Ok(()));
        assert_eq!(check(NOW_MS + MAX_START_LEAD_MS), Ok(()));
        let started_ms = NOW_MS + MAX_START_LEAD_MS + 1;
        let in_future = SessionError::StartInFuture { started_ms, usable_start_ms };
        assert_eq!(check(started_ms), Err(in_future));
    }

    #[test]
    fn one_user_cannot_raise_the_watermark_of_others() {
        let mut watermarks = SessionWatermarks::default();
        watermarks.record_forgotten_session(1, NOW_MS + MAX_START_LEAD_MS);
        assert_eq!(watermarks.check_new_session(tag(2, 1), NOW_MS), Ok(()));
        (2..100).for_each(|user| watermarks.record_forgotten_session(user, user));
        assert_eq!(watermarks.check_new_session(tag(2, 100), NOW_MS), Ok(()));
        assert!(watermarks.check_new_session(tag(1, NOW_MS), NOW_MS).is_err());
    }

    proptest! {
        #[test]
        fn forgotten_sessions_are_rejected_with_a_usable_start_time(
            forgotten in vec((0..20_u64, 1..10_000_u64), 1..60),
            time_ms in 0..10_000_u64,
        ) {
            let mut watermarks = SessionWatermarks::default();
            for (user, started_ms) in &forgotten {
                watermarks.record_forgotten_session(*user, *started_ms);
            }
            prop_assert!(watermarks.by_user.len() <= MAX_USERS);
            let encoded = encode_to_vec(&|writer| watermarks.write(writer));
            let decoded = SessionWatermarks::read(&mut Reader::new(&encoded), "watermarks");
            prop_assert_eq!(decoded, Ok(watermarks.clone()));
            for (user, started_ms) in forgotten {
                // While authentication is being enabled, a retry may gain or lose its user.
                for sender in [user, if user == 0 { 7 } else { 0 }] {
                    let check = |start| watermarks.check_new_session(tag(sender, start), time_ms);
                    let usable_start_ms = check(started_ms).unwrap_err().usable_start_ms();
                    prop_assert_eq!(usable_start_ms.map(check), Some(Ok(())));
                }
            }
        }
    }
}
