//! The values of a group that end next. Its leader ends them in time, although nobody asks for
//! them.
//!
//! Each replica notes the ends in the rows that it applies, so that the next leader knows them,
//! too. Those of rows that it has not applied itself are found in the store, by one [`Search`]. An
//! end that was found there may be out of date. So a command that acts on one has to look at the
//! value.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::protocol::raft::entry::LogPosition;
use crate::types::{Expiry, Key, KeyspaceId, Row};

/// When a key's value ends.
pub(crate) type End = (Expiry, KeyspaceId, Key);

/// Memory for the ends of one group: some 1,300 of short keys. The latest ends are left out.
const BYTES_MAX: usize = 256 << 10;

/// Memory that an end takes besides the bytes of its key, roughly.
const END_BYTES: usize = 160;

/// News of a search of the store for the ends of a group.
#[derive(Debug)]
pub(crate) enum Search {
    /// It begins, and will come to all rows that are there now.
    Begun,
    /// It has found values that end.
    Found(Vec<End>),
    /// It cannot read some rows, and has to be made again.
    Failed,
}

/// The next ends of one group.
#[derive(Debug, Default)]
pub(crate) struct Ends {
    in_order: BTreeSet<End>,
    by_key: BTreeMap<(KeyspaceId, Key), Expiry>,
    bytes: usize,
    /// Ends that entries on their way meet. An entry may be lost, so they are kept until then.
    met: Vec<(LogPosition, End)>,
    /// Whether the store was searched for the ends of rows that were not applied here.
    pub(crate) is_searched: bool,
    /// The first and the last end that were left out since the last search began.
    left_out: Option<(Expiry, Expiry)>,
}

impl Ends {
    /// An entry was applied, and has changed these rows.
    pub(crate) fn note(&mut self, entry: LogPosition, rows: &[Row]) {
        for Row { keyspace, key, record } in rows {
            self.forget(*keyspace, key);
            if let Some(end) = record.expires_at.filter(|_| record.value.is_some()) {
                self.add((end, *keyspace, key.clone()));
            }
        }
        // Entries are applied in order, and their terms never fall: the others of these are lost.
        let is_over = |met: LogPosition| met.index <= entry.index || met.term < entry.term;
        let over: Vec<_> = self.met.extract_if(.., |(met, _)| is_over(*met)).collect();
        for (met, (end, keyspace, key)) in over {
            // The entry has left the value alone: the end was out of date.
            if met == entry && self.by_key.get(&(keyspace, key.clone())) == Some(&end) {
                self.forget(keyspace, &key);
            }
        }
    }

    /// Takes what a search of the store tells.
    pub(crate) fn learn(&mut self, news: Search) {
        match news {
            Search::Begun => {
                self.is_searched = true;
                // A row that is just being written may be missed. One more search follows for it.
                let last = self.left_out.filter(|(first, last)| first < last);
                self.left_out = last.map(|(_, last)| (last, last));
            }
            Search::Found(ends) => ends.into_iter().for_each(|end| self.add(end)),
            Search::Failed => self.is_searched = false,
        }
    }

    /// Whether the store has to be searched now. While all ends that were left out are far, there
    /// is nothing to be found.
    pub(crate) fn wants_search(&self, now_ms: u64) -> bool {
        !self.is_searched || self.left_out.is_some_and(|(first, _)| first.0 <= now_ms)
    }

    /// Adds an end, unless a newer one of the key is known.
    fn add(&mut self, (end, keyspace, key): End) {
        // A copy, as the key may be a part of a large message.
        let key = Key(Bytes::copy_from_slice(key.as_bytes()));
        if self.by_key.contains_key(&(keyspace, key.clone())) {
            return;
        }
        self.bytes += END_BYTES + key.0.len();
        self.in_order.insert((end, keyspace, key.clone()));
        self.by_key.insert((keyspace, key), end);
        while self.bytes > BYTES_MAX
            && let Some((end, keyspace, key)) = self.in_order.last().cloned()
        {
            self.forget(keyspace, &key);
            let (first, last) = self.left_out.unwrap_or((end, end));
            self.left_out = Some((first.min(end), last.max(end)));
        }
    }

    fn forget(&mut self, keyspace: KeyspaceId, key: &Key) {
        if self.by_key.is_empty() {
            return;
        }
        if let Some(end) = self.by_key.remove(&(keyspace, key.clone())) {
            self.in_order.remove(&(end, keyspace, key.clone()));
            self.bytes -= END_BYTES + key.0.len();
        }
    }

    /// The ends that have come by this time; none while entries are on their way that meet some.
    pub(crate) fn due(&self, now_ms: u64) -> Vec<End> {
        if !self.met.is_empty() {
            return Vec::new();
        }
        self.in_order.iter().take_while(|(end, ..)| end.0 <= now_ms).cloned().collect()
    }

    /// An entry was proposed that meets these ends.
    pub(crate) fn meet(&mut self, entry: LogPosition, ends: &[End]) {
        self.met.extend(ends.iter().map(|end| (entry, end.clone())));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{LogIndex, Record, Term, Version};

    const KEYSPACE: KeyspaceId = KeyspaceId(4);

    fn row(key: &str, value: Option<&'static str>, end: Option<u64>) -> Row {
        let record = Record::new(Version::NONE, value.map(Bytes::from));
        Row { keyspace: KEYSPACE, key: Key::from(key), record: record.expiring(end.map(Expiry)) }
    }

    fn entry(term: u64, index: u64) -> LogPosition {
        LogPosition { index: LogIndex(index), term: Term(term) }
    }

    fn due(ends: &Ends, now_ms: u64) -> Vec<(u64, String)> {
        ends.due(now_ms).into_iter().map(|(end, _, key)| (end.0, key.to_string())).collect()
    }

    #[test]
    fn the_last_change_of_a_key_says_when_it_ends() {
        let mut ends = Ends::default();
        let changes = [
            vec![row("late", Some("v"), Some(9)), row("early", Some("v"), Some(5))],
            vec![row("moved", Some("v"), Some(4)), row("stays", Some("v"), Some(4))],
            vec![row("gone", Some("v"), Some(4))],
            vec![row("moved", Some("v"), Some(7)), row("stays", Some("v"), None)],
            vec![row("gone", None, None)],
        ];
        changes.iter().zip(1..).for_each(|(rows, index)| ends.note(entry(1, index), rows));
        // The store was read before the last change.
        let found = [(4, "moved"), (6, "found")];
        let found = found.map(|(end, key)| (Expiry(end), KEYSPACE, Key::from(key)));
        ends.learn(Search::Found(found.into()));
        assert!(due(&ends, 4).is_empty());
        let [early, found, moved] =
            [(5_u64, "early"), (6, "found"), (7, "moved")].map(|(end, key)| (end, key.to_owned()));
        assert_eq!(due(&ends, 8), [early, found.clone(), moved.clone()]);
        ends.forget(KEYSPACE, &Key::from("early"));
        assert_eq!(due(&ends, 8), [found, moved]);
    }

    #[test]
    fn an_end_stays_due_until_an_entry_that_meets_it_is_applied() {
        let mut ends = Ends::default();
        ends.note(entry(1, 5), &[row("k", Some("v"), Some(4))]);
        let met = ends.due(4);
        ends.meet(entry(1, 8), &met);
        ends.note(entry(1, 7), &[]);
        assert!(due(&ends, 4).is_empty(), "it is on its way");
        // The next leader has another entry in its place.
        ends.note(entry(2, 8), &[]);
        assert_eq!(ends.due(4), met);
        ends.meet(entry(2, 12), &met);
        // The log of the next one ends before it.
        ends.note(entry(3, 9), &[]);
        assert_eq!(ends.due(4), met);
        // It is applied, and finds that the value does not end.
        ends.meet(entry(3, 10), &met);
        ends.note(entry(3, 10), &[]);
        assert!(due(&ends, 4).is_empty());
        // The key has another end by the time that it is applied.
        ends.note(entry(3, 11), &[row("k", Some("v"), Some(5))]);
        ends.meet(entry(3, 13), &ends.due(5));
        ends.note(entry(3, 12), &[row("k", Some("v"), Some(6))]);
        ends.note(entry(3, 13), &[]);
        assert_eq!(due(&ends, 6), [(6, "k".to_owned())]);
    }

    #[test]
    fn of_many_ends_the_latest_are_left_out() {
        let mut ends = Ends::default();
        ends.learn(Search::Begun);
        let most = BYTES_MAX / END_BYTES;
        for end in (0..2 * most as u64).rev() {
            ends.note(entry(1, 1), &[row(&end.to_string(), Some("v"), Some(end))]);
        }
        let kept = ends.due(u64::MAX);
        let first_left_out = kept.len() as u64;
        assert!(!ends.wants_search(first_left_out - 1) && ends.wants_search(first_left_out));
        assert!(kept.len() > most / 2 && kept.len() <= most, "{}", kept.len());
        assert!(kept.iter().map(|(end, ..)| end.0).eq(0..kept.len() as u64));
        kept.iter().for_each(|(_, keyspace, key)| ends.forget(*keyspace, key));
        assert_eq!((ends.bytes, ends.in_order.len()), (0, 0));
    }

    #[test]
    fn searches_go_on_until_all_ends_have_been_kept_and_wait_while_the_others_are_far() {
        let most = BYTES_MAX / END_BYTES;
        let mut stored: Vec<End> = (1..=3 * most as u64)
            .map(|end| (Expiry(end), KEYSPACE, Key::from(end.to_string())))
            .collect();
        let mut ends = Ends::default();
        let mut now_ms = 0;
        let mut searches = 0;
        while !stored.is_empty() {
            now_ms += 100;
            if ends.wants_search(now_ms) {
                searches += 1;
                ends.learn(Search::Begun);
                ends.learn(Search::Found(stored.clone()));
            }
            let met = ends.due(now_ms);
            met.iter().for_each(|(_, keyspace, key)| ends.forget(*keyspace, key));
            stored.retain(|end| met.binary_search(end).is_err());
            assert!(now_ms <= 4 * most as u64, "{} stay", stored.len());
        }
        assert!((3..=6).contains(&searches), "{searches}");
        // The last one finds nothing.
        ends.learn(Search::Begun);
        assert!(!ends.wants_search(u64::MAX));
    }
}
