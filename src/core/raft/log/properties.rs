//! Property tests that compare [`RaftLog`] with a model: an uncompacted list of all entries.

use std::collections::BTreeSet;

use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::types::ReplicaId;

/// Returns a deterministic test entry for `index` and `term`. About one in four is a membership
/// entry, and the rest are commands.
fn test_entry(index: u64, term: u64) -> Entry {
    let payload = if (index + 3 * term).is_multiple_of(4) {
        let voters: BTreeSet<ReplicaId> = [ReplicaId(index), ReplicaId(100 + term)].into();
        Payload::Membership(Membership { voters, ..Membership::default() })
    } else {
        Payload::Command(Bytes::from(vec![0; (index % 5) as usize]))
    };
    Entry { term: Term(term), index: LogIndex(index), payload }
}

fn entries_with_terms(terms: &[u64]) -> Vec<Entry> {
    terms.iter().zip(1..).map(|(&term, index)| test_entry(index, term)).collect()
}

fn log_from_model(model: &[Entry]) -> RaftLog {
    let position = LogPosition::default();
    let membership = Membership::default();
    RaftLog::new(LogStart { position, membership, membership_index: LogIndex(0) }, model.to_vec())
}

fn position_in_model(model: &[Entry], index: usize) -> LogPosition {
    index.checked_sub(1).map_or(LogPosition::default(), |at| model[at].position())
}

/// Returns the length of the common prefix of two logs.
fn common_prefix_len(one: &[Entry], other: &[Entry]) -> usize {
    one.iter().zip(other).take_while(|(one, other)| one == other).count()
}

/// Applies Raft's append rule (Ongaro 2014, section 3.5) to the model log, one entry at a time.
/// Returns false if the model does not contain `previous`.
fn append_to_model(model: &mut Vec<Entry>, previous: LogPosition, entries: &[Entry]) -> bool {
    let at = previous.index.0 as usize;
    if at > model.len() || position_in_model(model, at) != previous {
        return false;
    }
    for (entry, at) in entries.iter().zip(at..) {
        if model.get(at).is_some_and(|existing| existing.term != entry.term) {
            model.truncate(at);
        }
        if model.len() == at {
            model.push(entry.clone());
        }
    }
    true
}

/// Asserts that the log agrees with the model.
fn assert_log_matches_model(log: &RaftLog, model: &[Entry]) {
    let uncompacted = &model[log.start_position().index.0 as usize..];
    assert_eq!(log.entries_from(LogIndex(0)), uncompacted);
    assert_eq!(log.last_position(), position_in_model(model, model.len()));
    assert!(
        log.start_position().index <= log.last_durable_index()
            && log.last_durable_index() <= log.last_index()
    );
    assert_eq!(log.membership_index(), latest_membership_in_model(model).0);
    assert_eq!(*log.membership(), latest_membership_in_model(model).1);
    for index in log.start_position().index.0..=log.last_index().0 {
        let (membership_index, membership) = latest_membership_in_model(&model[..index as usize]);
        let position = position_in_model(model, index as usize);
        let expected = LogStart { position, membership, membership_index };
        assert_eq!(log.log_start_at(LogIndex(index)), Some(expected));
    }
}

fn latest_membership_in_model(model: &[Entry]) -> (LogIndex, Membership) {
    let latest = model.iter().rev().find_map(|entry| match &entry.payload {
        Payload::Membership(membership) => Some((entry.index, membership.clone())),
        _ => None,
    });
    latest.unwrap_or_default()
}

/// A leader's log and a follower's log that are identical up to some index and differ in every
/// entry after it.
#[derive(Clone, Debug)]
struct DivergedLogPair {
    leader: Vec<Entry>,
    follower: Vec<Entry>,
    prefix_len: usize,
}

/// Generates the terms of the entries that follow the prefix shared by the leader's and the
/// follower's logs.
///
/// The terms are odd if `odd` is set and even otherwise, so that the two logs have no entry in
/// common after the prefix. `base` is the last term of the shared prefix. If `extends_base` is set,
/// the first entries may still have that term.
fn diverging_terms(base: u64, steps: &[u64], odd: bool, extends_base: bool) -> Vec<u64> {
    let mut term = base;
    let mut terms = Vec::new();
    for &step in steps {
        if step > 0 || (terms.is_empty() && !extends_base) {
            term += 2 * step.max(1) - 1;
            term += u64::from(term.is_multiple_of(2) == odd);
        }
        terms.push(term);
    }
    terms
}

prop_compose! {
    fn any_diverged_log_pair()(
        prefix_steps in prop::collection::vec(0u64..3, 0..8),
        leader_steps in prop::collection::vec(0u64..3, 0..8),
        follower_steps in prop::collection::vec(0u64..3, 0..8),
        extends_base in 0..3,
    ) -> DivergedLogPair {
        let mut terms: Vec<u64> = prefix_steps.iter().scan(1, |term, step| {
            *term += step;
            Some(*term)
        }).collect();
        let base = terms.last().copied().unwrap_or(1);
        let mut follower = terms.clone();
        terms.extend(diverging_terms(base, &leader_steps, true, extends_base == 1));
        follower.extend(diverging_terms(base, &follower_steps, false, extends_base == 2));
        DivergedLogPair { leader: entries_with_terms(&terms), follower: entries_with_terms(&follower), prefix_len: prefix_steps.len() }
    }
}

impl DivergedLogPair {
    /// Builds an append request with up to `count` of the leader's entries, starting at the offset
    /// selected by `from`. Returns the position of the preceding entry, and the entries.
    fn append_request(&self, from: usize, count: usize) -> (LogPosition, Vec<Entry>) {
        let from = from % (self.leader.len() + 1);
        let through = (from + count).min(self.leader.len());
        (position_in_model(&self.leader, from), self.leader[from..through].to_vec())
    }

    /// Returns the follower's log. Its commit index and compaction point are derived from the
    /// arguments, and both fall within the prefix that it shares with the leader.
    fn follower_log(&self, compacted: usize, committed: usize) -> RaftLog {
        let mut log = log_from_model(&self.follower);
        log.commit_to(LogIndex((committed % (self.prefix_len + 1)) as u64));
        log.compact(LogIndex(compacted as u64));
        log
    }
}

fn any_append_offset_and_count() -> impl Strategy<Value = (usize, usize)> {
    (0usize..20, 0usize..8)
}

proptest! {
    #[test]
    fn try_append_matches_model(
        pair in any_diverged_log_pair(),
        message in any_append_offset_and_count(),
        compacted in 0usize..8,
        committed in 0usize..8,
    ) {
        let mut log = pair.follower_log(compacted, committed);
        assert_log_matches_model(&log, &pair.follower);
        let mut model = pair.follower.clone();
        let (previous, entries) = pair.append_request(message.0, message.1);
        let outcome = log.try_append(previous, &entries);
        if append_to_model(&mut model, previous, &entries) {
            prop_assert_eq!(outcome, Ok(LogIndex(previous.index.0 + entries.len() as u64)));
            let kept = common_prefix_len(&model, &pair.follower).max(log.start_position().index.0 as usize);
            prop_assert_eq!(log.last_durable_index(), LogIndex(kept.min(pair.follower.len()) as u64));
        } else {
            let hint = outcome.expect_err("the previous entry is missing");
            prop_assert!(hint.index.0 >= pair.prefix_len as u64, "{hint:?} skips a matching entry");
            prop_assert!(hint.index <= previous.index && hint.term <= previous.term);
            prop_assert!(hint != previous && log.contains_position(hint));
        }
        assert_log_matches_model(&log, &model);
    }

    #[test]
    fn reordered_appends_keep_acknowledged_entries(
        pair in any_diverged_log_pair(),
        messages in prop::collection::vec(any_append_offset_and_count(), 1..20),
    ) {
        let mut log = log_from_model(&pair.follower);
        let mut confirmed = 0;
        for message in messages {
            let (previous, entries) = pair.append_request(message.0, message.1);
            if let Ok(index) = log.try_append(previous, &entries) {
                confirmed = confirmed.max(index.0 as usize);
            }
            let uncompacted = log.entries_from(LogIndex(1));
            prop_assert!(uncompacted.starts_with(&pair.leader[..confirmed]));
        }
    }

    #[test]
    fn conflict_hints_lead_to_common_prefix_or_snapshot(
        mut pair in any_diverged_log_pair(),
        compacted in 0usize..20,
        committed in 0usize..8,
    ) {
        // A new leader appends an entry with a term higher than all others.
        pair.leader.push(test_entry(pair.leader.len() as u64 + 1, 999));
        let mut leader = log_from_model(&pair.leader);
        leader.commit_to(LogIndex(compacted as u64));
        leader.compact(LogIndex(compacted as u64));
        let mut follower = pair.follower_log(committed, committed);
        let mut previous = leader.last_position();
        let terms: BTreeSet<Term> = pair.leader.iter().map(|entry| entry.term).collect();
        // Each rejection skips at least one term, which bounds the number of probes.
        for _ in 0..=terms.len() {
            let entries = leader.entries_from(previous.index.next()).to_vec();
            let Err(hint) = follower.try_append(previous, &entries) else {
                assert_log_matches_model(&follower, &pair.leader);
                return Ok(());
            };
            let index = leader.highest_possible_match_index(hint);
            prop_assert!(index < previous.index, "{hint:?} does not move the probe back");
            let Some(term) = leader.term_at(index) else {
                prop_assert!(index < leader.start_position().index);
                prop_assert!(pair.prefix_len < leader.start_position().index.0 as usize, "unnecessary snapshot");
                return Ok(());
            };
            prop_assert!(index.0 as usize >= pair.prefix_len, "{hint:?} skips a matching entry");
            previous = LogPosition { index, term };
        }
        prop_assert!(false, "more hints than terms");
    }

    #[test]
    fn size_limited_read_returns_as_many_entries_as_fit(
        pair in any_diverged_log_pair(),
        from in 1u64..18,
        max_bytes in 0usize..400,
    ) {
        let slice = log_from_model(&pair.leader).entries_up_to_size(LogIndex(from), max_bytes).expect("not compacted");
        let rest = pair.leader.get(from as usize - 1..).unwrap_or_default();
        let cost = |count: usize| rest[..count].iter().map(Entry::size_bytes).sum::<usize>();
        let longest = (0..=rest.len()).rev().find(|&count| cost(count) <= max_bytes);
        let expected = longest.unwrap_or(0).max(1).min(rest.len());
        prop_assert_eq!(&slice[..], &rest[..expected]);
    }
}

/// Simulates a follower's log and its disk while a sequence of leaders replicates to it. As in
/// Raft, each leader has all committed entries.
struct FollowerLogHarness {
    /// The term and log of each leader so far. The last one is the current leader.
    leaders: Vec<(u64, Vec<Entry>)>,
    committed: Vec<Entry>,
    log: RaftLog,
    model: Vec<Entry>,
    disk: Vec<Entry>,
    write: Option<Vec<Entry>>,
}

/// A random event that [`FollowerLogHarness`] applies to the follower's log or its leaders.
#[derive(Clone, Debug)]
enum LogHarnessEvent {
    /// Elects a new leader. Its log is a prefix, selected by `cut`, of an existing log, selected by
    /// `source`. The prefix always includes all committed entries.
    Elect {
        source: usize,
        cut: usize,
    },
    /// The leader appends this many entries.
    Extend(usize),
    /// The follower receives entries from the leader.
    Deliver {
        from: usize,
        count: usize,
    },
    /// Commits the entries that the leader's and the follower's logs have in common, up to this
    /// index.
    Commit(usize),
    Compact(u64),
    StartWrite,
    FinishWrite,
    /// The follower restarts and loses everything that is not on disk.
    Restart,
}

fn any_harness_events() -> impl Strategy<Value = Vec<LogHarnessEvent>> {
    let step = prop_oneof![
        3 => (0usize..6, 0usize..12).prop_map(|(source, cut)| LogHarnessEvent::Elect { source, cut }),
        4 => (1usize..4).prop_map(LogHarnessEvent::Extend),
        8 => (0usize..12, 0usize..6).prop_map(|(from, count)| LogHarnessEvent::Deliver { from, count }),
        1 => (0usize..12).prop_map(LogHarnessEvent::Commit),
        1 => (0u64..12).prop_map(LogHarnessEvent::Compact),
        4 => Just(LogHarnessEvent::StartWrite),
        4 => Just(LogHarnessEvent::FinishWrite),
        1 => Just(LogHarnessEvent::Restart),
    ];
    prop::collection::vec(step, 1..60)
}

impl FollowerLogHarness {
    fn new() -> FollowerLogHarness {
        FollowerLogHarness {
            leaders: vec![(1, Vec::new())],
            committed: Vec::new(),
            log: log_from_model(&[]),
            model: Vec::new(),
            disk: Vec::new(),
            write: None,
        }
    }

    fn apply_event(&mut self, event: &LogHarnessEvent) {
        match *event {
            LogHarnessEvent::Elect { source, cut } => self.elect_new_leader(source, cut),
            LogHarnessEvent::Extend(count) => {
                let (term, log) = self.leaders.last_mut().expect("there is always a leader");
                (0..count).for_each(|_| log.push(test_entry(log.len() as u64 + 1, *term)));
            }
            LogHarnessEvent::Deliver { from, count } => self.deliver_append(from, count),
            LogHarnessEvent::Commit(max_count) => self.commit_common_prefix(max_count),
            LogHarnessEvent::Compact(index) => self.log.compact(LogIndex(index)),
            LogHarnessEvent::StartWrite
                if self.write.is_none() && !self.log.unstable_entries().is_empty() =>
            {
                self.write = Some(self.log.unstable_entries().to_vec());
            }
            LogHarnessEvent::StartWrite => {}
            LogHarnessEvent::FinishWrite => self.finish_disk_write(),
            LogHarnessEvent::Restart => self.restart_follower(),
        }
    }

    fn elect_new_leader(&mut self, source: usize, cut: usize) {
        let term = self.leaders.last().map_or(1, |(term, _)| term + 1);
        let earlier = self.leaders.iter().rev().map(|(_, log)| log);
        let mut candidates: Vec<&Vec<Entry>> =
            earlier.chain([&self.model, &self.committed]).collect();
        candidates.retain(|log| log.starts_with(&self.committed));
        let mut log = candidates[source % candidates.len()].clone();
        log.truncate(cut.max(self.committed.len()));
        self.leaders.push((term, log));
    }

    fn leader_log(&self) -> &[Entry] {
        &self.leaders.last().expect("there is always a leader").1
    }

    fn deliver_append(&mut self, from: usize, count: usize) {
        let from = from % (self.leader_log().len() + 1);
        let through = (from + count).min(self.leader_log().len());
        let previous = position_in_model(self.leader_log(), from);
        let entries = self.leader_log()[from..through].to_vec();
        let accepted = self.log.try_append(previous, &entries).is_ok();
        assert_eq!(accepted, append_to_model(&mut self.model, previous, &entries));
    }

    fn commit_common_prefix(&mut self, max_count: usize) {
        let count = common_prefix_len(&self.model, self.leader_log()).min(max_count);
        if count > self.committed.len() {
            self.committed = self.model[..count].to_vec();
        }
        self.log.commit_to(LogIndex(count as u64));
    }

    fn finish_disk_write(&mut self) {
        let Some(write) = self.write.take() else { return };
        let first = &write[0];
        let last = &write[write.len() - 1];
        self.disk.truncate(first.index.0 as usize - 1);
        assert_eq!(self.disk.len() as u64 + 1, first.index.0, "a gap on disk");
        self.log.mark_durable_through(last.position());
        self.disk.extend(write);
    }

    fn restart_follower(&mut self) {
        self.write = None;
        let start =
            self.log.log_start_at(self.log.start_position().index).expect("the start is known");
        let disk_entries = self.disk[start.position.index.0 as usize..].to_vec();
        self.log = RaftLog::new(start, disk_entries);
        self.model = self.disk.clone();
    }

    fn check_invariants(&self) {
        assert_log_matches_model(&self.log, &self.model);
        let stable = self.log.last_durable_index().0 as usize;
        assert!(self.disk.len() >= stable && self.disk[..stable] == self.model[..stable]);
        let committed = self.log.commit_index().0 as usize;
        assert_eq!(self.model[..committed], self.committed[..committed]);
    }
}

proptest! {
    #[test]
    fn stable_entries_are_on_disk_despite_truncation(steps in any_harness_events()) {
        let mut harness = FollowerLogHarness::new();
        for step in &steps {
            harness.apply_event(step);
            harness.check_invariants();
        }
        for step in [LogHarnessEvent::FinishWrite, LogHarnessEvent::StartWrite, LogHarnessEvent::FinishWrite] {
            harness.apply_event(&step);
        }
        prop_assert!(harness.log.unstable_entries().is_empty());
        prop_assert_eq!(harness.disk, harness.model);
    }
}
