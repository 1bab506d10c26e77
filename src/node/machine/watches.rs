//! Serves watch polls (long-poll requests for changes) from the entries applied by this node's Raft
//! groups.
//!
//! Each poll waits until a matching change is applied or the poll times out. The watcher then polls
//! again. A group never waits for a slow watcher. If a watcher falls behind the in-memory
//! history, its poll is served from the group's change feed. Without a feed, the watcher is notified
//! that the changes after its position are no longer available.

use std::collections::BTreeMap;

use coterie_core::message::GroupResponse;
use coterie_core::raft::Raft;
use coterie_core::shard::ForwardRejection;
use coterie_core::shard::applied_state::AppliedState;
use coterie_core::shard::apply_batch::EntryRows;
use coterie_core::shard::watch::history::{HistoryLimits, WatchHistory};
use coterie_core::shard::watch::{WatchPage, WatchPoll, WatchTarget};
use coterie_core::types::{GroupId, LogIndex};

use crate::context::slots::{Slot, Slots};
use crate::context::ticks::duration_to_ticks;
use crate::machine::feed::FeedRead;
use crate::machine::pending::{GroupResult, Requester, Response};

/// Maximum number of watch polls (long-poll requests for changes) waiting on one Raft driver.
///
/// Each node has one poll waiting for each shard that its clients watch.
const MAX_WAITING_POLLS: usize = 65_536;

/// The change history and the waiting polls of one driver's groups.
pub(crate) struct WatchPolls {
    pub(crate) history: WatchHistory,
    queues: BTreeMap<GroupId, PollQueue>,
    /// One slot for each waiting poll, across all groups.
    pub(crate) waiting: Slots,
    /// The polls that [`WatchPolls::on_entries_applied`] has left to the group's change feed. The
    /// caller must take them before it steps another group.
    pub(crate) feed_reads: Vec<FeedRead>,
}

/// The properties of a replica that determine how it serves polls.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReplicaCondition {
    /// Whether the replica receives newly committed entries.
    is_live: bool,
    /// Whether the replica is waiting for a snapshot, which may bring a change feed.
    is_installing: bool,
    has_feed: bool,
}

impl ReplicaCondition {
    pub(crate) fn new(raft: &Raft, state: &AppliedState, is_installing: bool) -> Self {
        // A replica that has no leader or is installing a snapshot does not receive new commits. It
        // must reject polls instead of reporting "no changes", because the rest of the group may
        // still be committing changes.
        let is_live = raft.leader().is_some() && !is_installing;
        ReplicaCondition { is_live, is_installing, has_feed: state.feed.is_enabled }
    }
}

/// The polls that wait on one group.
#[derive(Default)]
struct PollQueue {
    polls: Vec<WaitingPoll>,
    /// The waiting polls have been checked for matching changes up to this log index. `None` if a
    /// poll has been added since the last check.
    checked_through: Option<LogIndex>,
    /// The earliest deadline of any poll.
    deadline: u64,
}

/// A watch poll that is waiting for a matching change or for its timeout.
struct WaitingPoll {
    watched: WatchTarget,
    /// The watcher has seen all matching changes up to this index.
    after: LogIndex,
    max_bytes: usize,
    is_shared: bool,
    /// The tick at which the poll gets an empty response.
    deadline: u64,
    requester: Requester,
    _slot: Slot,
}

impl WatchPolls {
    pub(crate) fn new(limits: HistoryLimits) -> WatchPolls {
        let history = WatchHistory::new(limits);
        WatchPolls {
            history,
            queues: BTreeMap::new(),
            waiting: Slots::default(),
            feed_reads: Vec::new(),
        }
    }

    /// Queues a watch poll, which is checked in the group's next step. Returns a rejection if its
    /// user's share of the waiting polls is used up.
    pub(crate) fn add_poll(
        &mut self,
        group: GroupId,
        request: WatchPoll,
        requester: Requester,
        now: u64,
    ) -> Option<Response> {
        let WatchPoll { target, after, max_bytes, wait, user, is_shared } = request;
        let Ok(slot) = self.waiting.acquire(user, MAX_WAITING_POLLS) else {
            return Some((requester, Err(ForwardRejection::Overloaded)));
        };
        let max_bytes = usize::try_from(max_bytes).unwrap_or(usize::MAX);
        let deadline = if wait.is_zero() { 0 } else { now.saturating_add(duration_to_ticks(wait)) };
        let queue = self.queues.entry(group).or_default();
        queue.polls.push(WaitingPoll {
            watched: target,
            after,
            max_bytes,
            is_shared,
            deadline,
            requester,
            _slot: slot,
        });
        queue.checked_through = None;
        None
    }

    /// Brings the change history up to date with a group's last applied index. Call it before the
    /// group applies more entries.
    pub(crate) fn sync_history_before_apply(&mut self, group: GroupId, applied: &AppliedState) {
        if group != GroupId::SYSTEM {
            self.history.track_group(group, applied.position.index, || applied.feed.last_change);
        }
    }

    /// Adds newly applied entries to the history. Then responds to each poll that matches the new
    /// entries, has timed out, or cannot be served by this replica.
    pub(crate) fn on_entries_applied(
        &mut self,
        group: GroupId,
        state: &AppliedState,
        condition: ReplicaCondition,
        applied: &[(GroupId, LogIndex, EntryRows)],
        now: u64,
    ) -> Vec<Response> {
        if group == GroupId::SYSTEM {
            return self.remove_group(group);
        }
        // No watch can start before the shard is opened, and the rows would evict other changes.
        for (_, index, rows) in applied.iter().filter(|_| !state.access.is_loading) {
            self.history.record_applied_entry(group, *index, rows);
        }
        self.history.advance_applied_index(group, state.position.index);
        self.resolve_polls(group, condition, now)
    }

    /// Checks the waiting polls of a group, and returns the responses to those that complete.
    fn resolve_polls(
        &mut self,
        group: GroupId,
        condition: ReplicaCondition,
        now: u64,
    ) -> Vec<Response> {
        let through = self.history.last_applied_index(group);
        let Some(queue) = self.queues.get_mut(&group) else { return Vec::new() };
        // Skip checking each poll if no entry has been applied since the last check and no poll has
        // timed out.
        let is_unchanged = queue.checked_through.is_some() && queue.checked_through == through;
        if is_unchanged && condition.is_live && now < queue.deadline {
            return Vec::new();
        }
        let mut responses = Vec::new();
        let mut still_waiting = Vec::new();
        for poll in std::mem::take(&mut queue.polls) {
            if let Some(through) = through.filter(|_| poll.after == WatchPoll::LATEST) {
                let page = WatchPage::Changed { entries: Vec::new(), through };
                responses.push((poll.requester, Ok(GroupResponse::Watched(page))));
                continue;
            }
            let WaitingPoll { ref watched, after, max_bytes, is_shared, .. } = poll;
            let page = match is_shared {
                true => self.history.changes_or_keys_after(group, after, watched, max_bytes),
                false => self.history.changes_after(group, after, watched, max_bytes),
            };
            let condition =
                ReplicaCondition { has_feed: condition.has_feed && !is_shared, ..condition };
            match decide_poll_action(page, poll.deadline <= now, condition) {
                PollAction::ReadFeed { history_start } => self.feed_reads.push(FeedRead {
                    selection: poll.watched.selection,
                    after: poll.after,
                    history_start,
                    max_bytes: poll.max_bytes,
                    requester: poll.requester,
                }),
                PollAction::Respond(response) => responses.push((poll.requester, response)),
                PollAction::Wait { through } if !poll.requester.has_stopped_waiting() => {
                    still_waiting.push(WaitingPoll { after: through, ..poll });
                }
                PollAction::Wait { .. } => {}
            }
        }
        queue.deadline = still_waiting.iter().map(|poll| poll.deadline).min().unwrap_or(u64::MAX);
        queue.checked_through = through;
        queue.polls = still_waiting;
        if queue.polls.is_empty() {
            self.queues.remove(&group);
        }
        responses
    }

    pub(crate) fn earliest_poll_deadline(&self, group: GroupId) -> u64 {
        self.queues.get(&group).map_or(u64::MAX, |queue| queue.deadline)
    }

    /// Removes a group's history, and returns rejections for its waiting polls.
    pub(crate) fn remove_group(&mut self, group: GroupId) -> Vec<Response> {
        self.history.remove_group(group);
        let polls = self.queues.remove(&group).unwrap_or_default().polls;
        let reject = |poll: WaitingPoll| (poll.requester, Err(ForwardRejection::NotReplica));
        polls.into_iter().map(reject).collect()
    }
}

/// Whether a watch poll gets a response now, keeps waiting, or needs the change feed.
#[derive(Debug, PartialEq, Eq)]
enum PollAction {
    Respond(GroupResult),
    Wait { through: LogIndex },
    ReadFeed { history_start: LogIndex },
}

/// Decides how to serve a poll.
///
/// `page` holds the changes since the poll's position, or is `None` if this node has no change
/// history for the group.
fn decide_poll_action(
    page: Option<WatchPage>,
    timed_out: bool,
    condition: ReplicaCondition,
) -> PollAction {
    let ReplicaCondition { is_live, is_installing, has_feed } = condition;
    let no_leader = PollAction::Respond(Err(ForwardRejection::NotLeader { leader: None }));
    let Some(page) = page else { return PollAction::Respond(Err(ForwardRejection::NotReplica)) };
    let is_empty = matches!(&page, WatchPage::Changed { entries, .. } if entries.is_empty());
    match page {
        WatchPage::Gone { .. } if is_installing => no_leader,
        WatchPage::Gone { oldest } if has_feed => PollAction::ReadFeed { history_start: oldest },
        WatchPage::Changed { .. } if is_empty && !is_live => no_leader,
        WatchPage::Changed { through, .. } if is_empty && !timed_out => {
            PollAction::Wait { through }
        }
        page => PollAction::Respond(Ok(GroupResponse::Watched(page))),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use coterie_core::load::shares::UserId;
    use coterie_core::message::RequestId;
    use coterie_core::shard::stored::StoredValue;
    use coterie_core::shard::watch::{KeySelection, WatchEntry};
    use coterie_core::types::{Key, KeyspaceId, NodeId, Revision, Row};
    use tokio::sync::oneshot;

    use super::*;

    const GROUP: GroupId = GroupId::for_test(1);

    fn without_feed(is_live: bool) -> ReplicaCondition {
        ReplicaCondition { is_live, is_installing: false, has_feed: false }
    }

    fn poll_for_key(key: &str, user: UserId) -> WatchPoll {
        let selection = KeySelection::Key(Key::from(key));
        let target = WatchTarget { keyspace: KeyspaceId(1), selection };
        let wait = Duration::from_secs(1);
        WatchPoll { target, after: LogIndex(10), max_bytes: 1000, wait, user, is_shared: false }
    }

    /// Test fixture: the watch polls and change history of a group that has applied ten entries.
    struct WatchFixture {
        watches: WatchPolls,
        applied: u64,
    }

    impl WatchFixture {
        fn new() -> WatchFixture {
            let limits = HistoryLimits { max_events: 100, max_bytes: 10_000 };
            let mut watches = WatchPolls::new(limits);
            watches.history.track_group(GROUP, LogIndex(10), || LogIndex(10));
            WatchFixture { watches, applied: 10 }
        }

        fn add_poll_for_key(&mut self, key: &str, now: u64) -> oneshot::Receiver<GroupResult> {
            let (sender, receiver) = oneshot::channel();
            let request = poll_for_key(key, UserId::ANONYMOUS);
            assert!(self.watches.add_poll(GROUP, request, Requester::Local(sender), now).is_none());
            receiver
        }

        fn apply_write_to_key(&mut self, key: &str) {
            self.applied += 1;
            let at = Revision(self.applied);
            let value = Some(Bytes::from_static(b"v"));
            let record = StoredValue { created: at, modified: at, value, ..StoredValue::default() }
                .to_record();
            let row = Row { keyspace: KeyspaceId(1), key: Key::from(key), record };
            self.watches.history.record_applied_entry(GROUP, LogIndex(self.applied), &[row]);
        }

        /// Checks the waiting polls at tick `now` and returns the responses to those that complete.
        fn responses_at(&mut self, is_live: bool, now: u64) -> Vec<GroupResult> {
            let responses = self.watches.resolve_polls(GROUP, without_feed(is_live), now);
            responses.into_iter().map(|(_, response)| response).collect()
        }
    }

    fn page_summaries(responses: &[GroupResult]) -> Vec<(usize, u64)> {
        let summarize = |response: &GroupResult| match response {
            Ok(GroupResponse::Watched(WatchPage::Changed { entries, through })) => {
                (entries.len(), through.0)
            }
            other => panic!("{other:?}"),
        };
        responses.iter().map(summarize).collect()
    }

    #[test]
    fn poll_returns_matching_change_or_times_out() {
        let mut fixture = WatchFixture::new();
        let _receivers = (fixture.add_poll_for_key("a", 100), fixture.add_poll_for_key("b", 105));
        assert!(fixture.responses_at(true, 105).is_empty());
        assert_eq!(
            (fixture.watches.waiting.used(), fixture.watches.earliest_poll_deadline(GROUP)),
            (2, 120)
        );
        fixture.apply_write_to_key("a");
        assert_eq!(page_summaries(&fixture.responses_at(true, 106)), [(1, 11)]);
        assert_eq!(
            (fixture.watches.waiting.used(), fixture.watches.earliest_poll_deadline(GROUP)),
            (1, 125)
        );
        assert!(fixture.responses_at(true, 124).is_empty());
        assert_eq!(page_summaries(&fixture.responses_at(true, 125)), [(0, 11)]);
        assert_eq!(
            (fixture.watches.waiting.used(), fixture.watches.earliest_poll_deadline(GROUP)),
            (0, u64::MAX)
        );
    }

    #[test]
    fn one_user_cannot_take_all_waiting_polls() {
        let mut fixture = WatchFixture::new();
        let mut is_accepted = |user| {
            let requester = Requester::Peer(NodeId(1), RequestId(1));
            fixture.watches.add_poll(GROUP, poll_for_key("a", user), requester, 100).is_none()
        };
        let accepted = (0..MAX_WAITING_POLLS).filter(|_| is_accepted(UserId(1))).count();
        assert_eq!(accepted, MAX_WAITING_POLLS / 4 * 3);
        assert!(is_accepted(UserId(2)));
        assert_eq!(fixture.responses_at(true, 120).len(), accepted + 1, "all polls time out");
        assert_eq!(fixture.watches.waiting.used(), 0);
    }

    #[test]
    fn poll_is_rejected_without_leader_or_replica() {
        let mut fixture = WatchFixture::new();
        let _receivers = fixture.add_poll_for_key("a", 100);
        assert!(fixture.responses_at(true, 100).is_empty());
        let no_leader = ForwardRejection::NotLeader { leader: None };
        assert_eq!(fixture.responses_at(false, 101), [Err(no_leader)]);
        let _receivers = fixture.add_poll_for_key("a", 102);
        let rejections: Vec<GroupResult> =
            fixture.watches.remove_group(GROUP).into_iter().map(|(_, response)| response).collect();
        assert_eq!(rejections, [Err(ForwardRejection::NotReplica)]);
        assert_eq!(fixture.watches.waiting.used(), 0);
    }

    #[test]
    fn abandoned_poll_is_dropped_and_history_gap_is_reported() {
        let mut fixture = WatchFixture::new();
        let receiver = fixture.add_poll_for_key("a", 100);
        drop(fixture.add_poll_for_key("a", 100));
        assert!(fixture.responses_at(true, 100).is_empty());
        assert_eq!(fixture.watches.waiting.used(), 1);
        // Simulate a snapshot that advances the replica to index 20. The changes between the
        // watch's position and that index are then missing from the history.
        fixture.watches.history.track_group(GROUP, LogIndex(20), || LogIndex(20));
        let history_gap = WatchPage::Gone { oldest: LogIndex(20) };
        assert_eq!(fixture.responses_at(true, 101), [Ok(GroupResponse::Watched(history_gap))]);
        drop(receiver);
    }

    #[test]
    fn poll_waits_only_if_replica_is_live_and_has_no_changes() {
        let through = LogIndex(9);
        let entry = WatchEntry { index: through, revision: Revision(9), events: Vec::new() };
        let changed = WatchPage::Changed { entries: vec![entry], through };
        let empty = WatchPage::Changed { entries: Vec::new(), through };
        let history_gap = WatchPage::Gone { oldest: through };
        let respond =
            |page: &WatchPage| PollAction::Respond(Ok(GroupResponse::Watched(page.clone())));
        let reject = |rejection| PollAction::Respond(Err(rejection));
        let cases = [
            (Some(&changed), false, true, respond(&changed)),
            (Some(&changed), false, false, respond(&changed)),
            (Some(&history_gap), false, true, respond(&history_gap)),
            (Some(&empty), false, true, PollAction::Wait { through }),
            (Some(&empty), true, true, respond(&empty)),
            (Some(&empty), false, false, reject(ForwardRejection::NotLeader { leader: None })),
            (Some(&empty), true, false, reject(ForwardRejection::NotLeader { leader: None })),
            (None, false, true, reject(ForwardRejection::NotReplica)),
        ];
        for (page, timed_out, is_live, expected) in cases {
            let action = decide_poll_action(page.cloned(), timed_out, without_feed(is_live));
            assert_eq!(action, expected, "{page:?} {timed_out} {is_live}");
        }
        let with_feed = ReplicaCondition { has_feed: true, ..without_feed(false) };
        let action = decide_poll_action(Some(history_gap.clone()), false, with_feed);
        assert_eq!(action, PollAction::ReadFeed { history_start: through });
        let installing = ReplicaCondition { is_installing: true, ..with_feed };
        let action = decide_poll_action(Some(history_gap), false, installing);
        assert_eq!(action, reject(ForwardRejection::NotLeader { leader: None }));
    }
}
