//! If two logs contain an entry with the same index and term, the logs are identical up to that
//! entry (Ongaro 2014, figure 3.2, "Log Matching").
//!
//! By induction, it suffices to check that an index and term always identify the same payload and
//! the same preceding entry. Entries are checked whenever they are sent or applied.

use std::collections::BTreeMap;

use coterie_core::raft::entry::{Entry, LogPosition, Payload};
use coterie_core::raft::message::Body;

use super::{Invariant, StepEvent, StepView, ensure};

/// Checks that a Raft index and term always identify the same entry. Stores the payload of every
/// observed entry and, if known, the position of the entry before it.
#[derive(Default)]
pub(super) struct LogMatching {
    known: BTreeMap<LogPosition, (Option<LogPosition>, Payload)>,
}

impl LogMatching {
    fn record_and_check_entry(
        &mut self,
        previous: Option<LogPosition>,
        entry: &Entry,
    ) -> Result<(), String> {
        let position = entry.position();
        let known = self.known.entry(position).or_insert_with(|| (previous, entry.payload.clone()));
        known.0 = known.0.or(previous);
        let same = known.1 == entry.payload && (previous.is_none() || known.0 == previous);
        ensure(same, || {
            format!(
                "{position:?} was seen as {known:?} and as {:?} after {previous:?}",
                entry.payload
            )
        })
    }
}

impl Invariant for LogMatching {
    fn check(&mut self, view: StepView<'_>) -> Result<(), String> {
        for event in view.events {
            match event {
                StepEvent::Sent(message) => {
                    let Body::Append(append) = &message.body else { continue };
                    let mut previous = append.previous;
                    for entry in &append.entries {
                        self.record_and_check_entry(Some(previous), entry)?;
                        previous = entry.position();
                    }
                }
                StepEvent::Applied(entry) => self.record_and_check_entry(None, entry)?,
                _ => {}
            }
        }
        Ok(())
    }
}
