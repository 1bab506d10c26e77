//! A progress message of a strong keyspace follows the changes of all writes that were acknowledged
//! more than [`MAX_LAG`] earlier.
//!
//! This holds because a watch reports progress only after it has reached a recent read index of each
//! shard. A change that is never delivered violates `watches_match_applied_entries` instead.

use std::collections::BTreeMap;
use std::time::Duration;

use coterie_core::types::{Key, Moment, Version};

use crate::history::RecordedRun;
use crate::strong::history::{AttemptResult, CommandOutcome, StrongRequest};
use crate::strong::watcher::WatchSegment;

pub(crate) const NAME: &str = "watch_progress_is_confirmed";

/// The bound that `docs/concepts/strong-keyspaces.md` states.
const MAX_LAG: Duration = Duration::from_secs(7);

/// When each version of a key was acknowledged.
pub(crate) type Acknowledgments = BTreeMap<(Key, Version), Moment>;

/// Returns a violation for each change that followed a progress message which it had to precede.
pub(crate) fn check(evidence: &RecordedRun) -> Vec<String> {
    let mut acknowledged = Acknowledgments::new();
    for command in &evidence.strong.commands {
        if let StrongRequest::Write(operations) = &command.request
            && let CommandOutcome::Completed(position, AttemptResult::Written(Some(version), _)) =
                command.outcome()
        {
            acknowledged
                .extend(operations.iter().map(|(key, _)| ((key.clone(), version), position.at)));
        }
    }
    let segments = evidence.strong.watch_segments.iter();
    segments.flat_map(|segment| find_late_changes(segment, &acknowledged)).collect()
}

/// Checks the messages of one consumer.
pub(crate) fn find_late_changes(
    segment: &WatchSegment,
    acknowledged: &Acknowledgments,
) -> Vec<String> {
    let mut violations = Vec::new();
    for (number, changes) in segment.changes.iter().enumerate() {
        let Some((_, progress_at)) = segment.progress.range(..=number).next_back() else {
            continue;
        };
        let version = Version::from(changes.entry.revision);
        for event in &changes.entry.events {
            let written_at = acknowledged.get(&(event.key.clone(), version));
            if let Some(written_at) = written_at.filter(|at| **at + MAX_LAG < *progress_at) {
                violations.push(format!(
                    "{} was written at {written_at:?}, but delivered after the progress message at \
                     {progress_at:?}",
                    event.key
                ));
            }
        }
    }
    violations
}
