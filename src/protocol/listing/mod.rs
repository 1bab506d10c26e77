//! Listing the keys of a keyspace, page by page.
//!
//! Keys lie in partitions by their hash, so a listing goes through the partitions by number, and
//! within each in the order of the keys' bytes. A page ends anywhere: with a partition's last key,
//! amid it, or amid keys that nobody wants. Where it ended is its [`Position`], which a client gets
//! as a [`cursor`] and gives back for the next page.
//!
//! Invariant: a key is listed by at most one page, and every key that has a value from before the
//! first page until after the last is listed. What changes meanwhile may be listed or not: pages
//! are of different moments.
//!
//! **Cursors.** Between two pages a client holds opaque text that names the place. It has nothing
//! that a node would have to remember, so any node takes it, also after restarts and changes of the
//! ring: the partition of a key never changes. It is good for the keyspace and the prefix that it
//! was made for, and for nothing else.
//!
//! The text is hexadecimal: a version byte (1), the keyspace (4 bytes), the CRC32C of the prefix
//! (4), the partition (2), whether a key follows (1), that key, and the CRC32C of all of this (4).
//!
//! **Pages.** One page of a listing is filled from those of partitions. Where partitions have many
//! of the wanted rows, one is asked after the other. Where they have few, several are asked at
//! once, more each time, or a page would take as many rounds as there are partitions.
//!
//! Rows that were deleted or have expired are looked at and not listed. A partition is asked for
//! more rows each time that it has more of them, or a page of one row would take as many rounds as
//! there are deleted rows before it.

use bytes::{Buf, Bytes, TryGetError};

use crate::types::{Key, KeyspaceId, PartitionId, from_hex, hex};

/// The most rows that a page may be asked to have.
pub(crate) const LIST_ROWS_MAX: u32 = 1000;

/// The rows of a page when nobody says how many.
pub(crate) const LIST_ROWS: u32 = 100;

/// A page ends once its rows reach this many bytes, so it has at most one row more.
pub(crate) const LIST_PAGE_BYTES_MAX: usize = 1 << 20;

/// Where a listing has come to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Position {
    /// The partition that comes next.
    pub(crate) partition: PartitionId,
    /// The last key of it that was passed; `None` at its beginning.
    pub(crate) after: Option<Key>,
}

impl Position {
    pub(crate) fn first() -> Position {
        Position { partition: PartitionId(0), after: None }
    }
}

/// The version of cursors, and of the tokens of watches.
const VERSION: u8 = 1;

/// Why a cursor, or the token of a watch, cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CursorError {
    /// It is not what a node made.
    #[error("is malformed; give it back as an answer had it, or leave it out to begin anew")]
    Malformed,
    /// It was made by another program.
    #[error("has version {0}, which this node does not know (it knows {VERSION}); begin anew")]
    Version(u8),
    /// It belongs to another keyspace, or to one that was dropped.
    #[error("was made for another keyspace; leave it out to begin anew")]
    Keyspace,
    /// It belongs to a listing or a watch of other keys.
    #[error("was made for another prefix or key; give the same as before")]
    Selection,
    /// There is no such partition.
    #[error("names partition {named}, and there are {partitions}")]
    Partition { named: u16, partitions: u32 },
    /// It belongs to another cluster.
    #[error("was made where there were {made} partitions, and here are {partitions}")]
    Partitions { made: u32, partitions: u32 },
}

impl From<TryGetError> for CursorError {
    fn from(_: TryGetError) -> Self {
        CursorError::Malformed
    }
}

/// The cursor of a listing that goes on at this position.
pub(crate) fn cursor(keyspace: KeyspaceId, prefix: &[u8], position: &Position) -> String {
    let Position { partition, after } = position;
    let mut bytes = begun(keyspace, crc32c::crc32c(prefix));
    bytes.extend(partition.0.to_be_bytes());
    bytes.push(u8::from(after.is_some()));
    bytes.extend(after.iter().flat_map(|key| key.as_bytes()));
    sealed(bytes)
}

/// Where the listing of a keyspace and prefix goes on, as its cursor says.
///
/// # Errors
/// [`CursorError`] when the text is no cursor, or that of another listing.
pub(crate) fn resume(
    text: &str,
    keyspace: KeyspaceId,
    prefix: &[u8],
    partitions: u32,
) -> Result<Position, CursorError> {
    let mut rest = opened(text, keyspace, crc32c::crc32c(prefix))?;
    let named = rest.try_get_u16()?;
    let after = match (rest.try_get_u8()?, rest.is_empty()) {
        (0, true) => None,
        (1, false) => Some(Key(rest)),
        _ => return Err(CursorError::Malformed),
    };
    if u32::from(named) >= partitions {
        return Err(CursorError::Partition { named, partitions });
    }
    Ok(Position { partition: PartitionId(named), after })
}

/// The first bytes of text for a client to keep: what it is for, with a checksum of the keys.
pub(crate) fn begun(keyspace: KeyspaceId, keys_sum: u32) -> Vec<u8> {
    let mut bytes = vec![VERSION];
    bytes.extend(keyspace.0.to_be_bytes());
    bytes.extend(keys_sum.to_be_bytes());
    bytes
}

/// The text of these bytes: with their CRC32C behind them, in hexadecimal.
pub(crate) fn sealed(mut bytes: Vec<u8>) -> String {
    bytes.extend(crc32c::crc32c(&bytes).to_be_bytes());
    hex(&bytes)
}

/// The bytes that follow the [first ones](begun) in a text that was made for the same.
pub(crate) fn opened(
    text: &str,
    keyspace: KeyspaceId,
    keys_sum: u32,
) -> Result<Bytes, CursorError> {
    let mut bytes = Bytes::from(unsealed(text).ok_or(CursorError::Malformed)?);
    let version = bytes.try_get_u8()?;
    if version != VERSION {
        return Err(CursorError::Version(version));
    }
    if bytes.try_get_u32()? != keyspace.0 {
        return Err(CursorError::Keyspace);
    }
    if bytes.try_get_u32()? != keys_sum {
        return Err(CursorError::Selection);
    }
    Ok(bytes)
}

fn unsealed(text: &str) -> Option<Vec<u8>> {
    let mut bytes = from_hex(text)?;
    bytes.truncate(bytes.len().checked_sub(4)?);
    // Digits in capitals were read as well, and the checksum is not compared yet.
    (sealed(bytes.clone()) == text).then_some(bytes)
}

/// How many times more rows a partition is asked for that is not through.
const MORE_ROWS: u32 = 4;

/// The most partitions that are asked at once.
const AT_ONCE_MAX: u16 = 16;

/// The fewest bytes that a partition's page is asked for.
const ASKED_BYTES_LEAST: usize = 4 << 10;

/// A request for rows of one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Wanted {
    pub(crate) position: Position,
    pub(crate) rows_max: u32,
    /// About so many bytes at most.
    pub(crate) bytes_max: u32,
}

/// A row as a page counts it: by its key and its size in bytes.
pub(crate) trait Counted {
    fn key(&self) -> &Key;
    fn cost_bytes(&self) -> usize;
}

/// One page that is being filled.
#[derive(Clone, Debug)]
pub(crate) struct Walk<T> {
    partitions: u32,
    /// `None` once the last partition is through.
    position: Option<Position>,
    rows_left: u32,
    /// The fewest rows to look at in a partition.
    looked_at: u32,
    bytes_left: usize,
    at_once: u16,
    rows: Vec<T>,
}

impl<T: Counted> Walk<T> {
    pub(crate) fn new(
        position: Position,
        partitions: u32,
        rows_max: u32,
        bytes_max: usize,
    ) -> Self {
        let position = Some(position);
        let rows = Vec::new();
        let rows_left = rows_max;
        let bytes_left = bytes_max;
        let at_once = 1;
        Walk { partitions, position, rows_left, looked_at: 1, bytes_left, at_once, rows }
    }

    /// The partitions to ask now, in order; none when the page is finished. Their rows are to be
    /// handed to [`Walk::take`] in the same order.
    pub(crate) fn wanted(&self) -> Vec<Wanted> {
        let Some(position) = self.position.clone().filter(|_| !self.is_full()) else {
            return Vec::new();
        };
        let first = position.partition.0;
        let further = (first + 1..).take_while(|number| u32::from(*number) < self.partitions);
        let fresh = |number| Position { partition: PartitionId(number), after: None };
        let further = further.take(usize::from(self.at_once - 1)).map(fresh);
        let share = (self.bytes_left / usize::from(self.at_once)).max(ASKED_BYTES_LEAST);
        let rows_max = self.rows_left.max(self.looked_at);
        let bytes_max = u32::try_from(share).unwrap_or(u32::MAX);
        let wanted = |position| Wanted { position, rows_max, bytes_max };
        std::iter::once(position).chain(further).map(wanted).collect()
    }

    /// Takes what the next partition has, and up to which key that is all; false when the others
    /// that were asked with it come to nothing: the page is full, or the partition is not through.
    pub(crate) fn take(&mut self, rows: Vec<T>, reached: Option<Key>) -> bool {
        for row in rows {
            if self.is_full() {
                return self.stop();
            }
            self.rows_left -= 1;
            self.bytes_left = self.bytes_left.saturating_sub(row.cost_bytes());
            self.advance(Some(row.key().clone()));
            self.rows.push(row);
        }
        let through = reached.is_none();
        if !through {
            self.looked_at = (self.rows_left.max(self.looked_at) * MORE_ROWS).min(LIST_ROWS_MAX);
        }
        self.advance(reached);
        if through && !self.is_full() { true } else { self.stop() }
    }

    /// All partitions that were asked are through.
    pub(crate) fn goes_on(&mut self) {
        self.at_once = (self.at_once * 2).min(AT_ONCE_MAX);
    }

    /// The rows, and where the next page begins; `None` when all is listed.
    pub(crate) fn finish(self) -> (Vec<T>, Option<Position>) {
        (self.rows, self.position)
    }

    fn is_full(&self) -> bool {
        self.rows_left == 0 || self.bytes_left == 0
    }

    fn stop(&mut self) -> bool {
        self.at_once = 1;
        false
    }

    /// Moves behind a key of the present partition, or to the next one.
    fn advance(&mut self, reached: Option<Key>) {
        let Some(Position { partition, .. }) = self.position else { return };
        let next = partition.0.checked_add(1).filter(|next| u32::from(*next) < self.partitions);
        self.position = match reached {
            Some(key) => Some(Position { partition, after: Some(key) }),
            None => next.map(|next| Position { partition: PartitionId(next), after: None }),
        };
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const KEYSPACE: KeyspaceId = KeyspaceId(7);

    fn text(partition: u16, after: Option<&str>) -> String {
        let position = Position { partition: PartitionId(partition), after: after.map(Key::from) };
        cursor(KEYSPACE, b"user:", &position)
    }

    fn resume(text: &str) -> Result<Position, CursorError> {
        super::resume(text, KEYSPACE, b"user:", 16)
    }

    #[test]
    fn a_cursor_is_for_its_own_listing() {
        let made = text(3, Some("user:9"));
        assert_eq!(resume(&made).map(|at| at.partition), Ok(PartitionId(3)));
        let of = |keyspace, prefix| super::resume(&made, KeyspaceId(keyspace), prefix, 16);
        assert_eq!(of(8, b"user:"), Err(CursorError::Keyspace));
        assert_eq!(of(7, b"user"), Err(CursorError::Selection));
        let beyond = CursorError::Partition { named: 16, partitions: 16 };
        assert_eq!(resume(&text(16, None)), Err(beyond));
    }

    #[test]
    fn what_no_node_made_is_malformed() {
        let made = text(3, Some("k"));
        let upper = made.to_uppercase();
        let cut = &made[..made.len() - 2];
        for text in ["", "0", "zz", "01", "ö", "01000000", cut, upper.as_str(), "über"] {
            assert_eq!(resume(text), Err(CursorError::Malformed), "{text:?}");
        }
    }

    #[test]
    fn a_later_version_is_named() {
        let mut bytes = unsealed(&text(3, None)).expect("a cursor");
        bytes[0] = 2;
        assert_eq!(resume(&sealed(bytes)), Err(CursorError::Version(2)));
    }

    proptest! {
        #[test]
        fn a_cursor_survives_its_text(
            partition in 0..16_u16,
            after in proptest::option::of(proptest::collection::vec(any::<u8>(), 1..40)),
        ) {
            let after = after.map(|bytes| Key(Bytes::from(bytes)));
            let position = Position { partition: PartitionId(partition), after };
            let text = cursor(KEYSPACE, b"user:", &position);
            prop_assert_eq!(resume(&text), Ok(position));
        }

        #[test]
        fn a_changed_cursor_is_noticed(at in 0..36_usize, to in 0..16_u8) {
            let made = text(3, Some("user:9"));
            let at = at % made.len();
            let mut changed = made.clone();
            changed.replace_range(at..=at, &format!("{to:x}"));
            prop_assert_eq!(resume(&changed).is_ok(), changed == made);
        }

        #[test]
        fn no_text_panics(text in ".{0,60}|[0-9a-f]{0,60}") {
            let _ = resume(&text);
        }
    }
}

#[cfg(test)]
mod walk_tests {
    use std::collections::BTreeSet;

    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;

    impl Counted for Key {
        fn key(&self) -> &Key {
            self
        }
        fn cost_bytes(&self) -> usize {
            10
        }
    }

    fn keys(text: &str) -> Vec<Key> {
        text.split_whitespace().map(Key::from).collect()
    }

    fn asked(walk: &Walk<Key>) -> Vec<u16> {
        walk.wanted().iter().map(|wanted| wanted.position.partition.0).collect()
    }

    fn position(partition: u16, after: Option<&str>) -> Position {
        Position { partition: PartitionId(partition), after: after.map(Key::from) }
    }

    #[test]
    fn the_fewer_rows_there_are_the_more_partitions_are_asked_at_once() {
        let mut walk = Walk::new(Position::first(), 256, 100, 1 << 20);
        let mut rounds = Vec::new();
        loop {
            let wanted = asked(&walk);
            if wanted.is_empty() {
                break;
            }
            rounds.push(wanted.len());
            assert!(wanted.iter().all(|_| walk.take(Vec::new(), None)));
            walk.goes_on();
        }
        assert_eq!(rounds[..6], [1, 2, 4, 8, 16, 16]);
        assert_eq!(rounds.iter().sum::<usize>(), 256);
        assert_eq!(walk.finish(), (Vec::new(), None));
    }

    #[test]
    fn a_partition_that_is_not_through_is_asked_again_alone() {
        let mut walk = Walk::new(Position::first(), 8, 100, 1 << 20);
        walk.goes_on();
        assert_eq!(asked(&walk), [0, 1]);
        assert!(!walk.take(keys("a b"), Some(Key::from("c"))));
        let [wanted] = &walk.wanted()[..] else { panic!("one partition") };
        assert_eq!((&wanted.position, wanted.rows_max), (&position(0, Some("c")), 98 * MORE_ROWS));
        assert!(walk.take(keys("d"), None));
        assert_eq!(asked(&walk), [1]);
    }

    #[test]
    fn deleted_rows_are_passed_in_few_rounds_whatever_the_limit() {
        for rows_max in [1, 100, LIST_ROWS_MAX] {
            let mut walk: Walk<Key> = Walk::new(Position::first(), 1, rows_max, 1 << 20);
            let mut deleted = 50_000_u32;
            let mut rounds = 0;
            while let [wanted] = &walk.wanted()[..] {
                assert!(wanted.rows_max <= LIST_ROWS_MAX, "{wanted:?}");
                deleted = deleted.saturating_sub(wanted.rows_max);
                let reached = Key::from(format!("{:05}", 50_000 - deleted).as_str());
                walk.take(Vec::new(), Some(reached).filter(|_| deleted > 0));
                rounds += 1;
            }
            assert!(rounds <= 55, "{rounds} rounds for a limit of {rows_max}");
        }
    }

    #[test]
    fn a_full_page_ends_behind_its_last_row() {
        let mut walk = Walk::new(position(3, Some("x")), 8, 3, 1 << 20);
        assert!(walk.take(keys("y"), None));
        assert!(!walk.take(keys("a b c"), None));
        assert_eq!(walk.wanted(), []);
        assert_eq!(walk.finish(), (keys("y a b"), Some(position(4, Some("b")))));

        let mut by_bytes = Walk::new(Position::first(), 8, 100, 15);
        assert!(!by_bytes.take(keys("a b c"), None));
        assert_eq!(by_bytes.finish(), (keys("a b"), Some(position(0, Some("b")))));

        let mut exactly = Walk::new(position(7, None), 8, 2, 1 << 20);
        assert!(!exactly.take(keys("a b"), None));
        assert_eq!(exactly.finish(), (keys("a b"), None), "nothing can follow");
    }

    #[test]
    fn what_a_partition_is_asked_for_is_its_share() {
        let mut walk: Walk<Key> = Walk::new(Position::first(), 64, 10, 1 << 20);
        walk.goes_on();
        walk.goes_on();
        let shares: Vec<u32> = walk.wanted().iter().map(|wanted| wanted.bytes_max).collect();
        assert_eq!(shares, [1 << 18; 4]);
    }

    /// Lists the keys of a partition above the wanted position, at most `at_most` of them.
    fn listed(keys: &BTreeSet<u8>, wanted: &Wanted, at_most: usize) -> (Vec<Key>, Option<Key>) {
        let key = |number: &u8| Key(Bytes::copy_from_slice(&[*number]));
        let above = |key: &Key| wanted.position.after.as_ref().is_none_or(|after| key > after);
        let mut rest = keys.iter().map(key).filter(above);
        let rows_max = at_most.min(wanted.rows_max as usize);
        let rows: Vec<Key> = rest.by_ref().take(rows_max).collect();
        let reached = rest.next().and_then(|_| rows.last().cloned());
        (rows, reached)
    }

    proptest! {
        #[test]
        fn every_key_is_listed_once_and_in_order(
            partitions in proptest::collection::vec(
                proptest::collection::btree_set(any::<u8>(), 0..8), 1..40),
            rows_max in 1..20_u32,
            bytes_max in 1..200_usize,
            at_most in 1..6_usize,
        ) {
            let count = partitions.len() as u32;
            let mut position = Some(Position::first());
            let mut all = Vec::new();
            while let Some(begun) = position {
                let mut walk = Walk::new(begun.clone(), count, rows_max, bytes_max);
                loop {
                    let wanted = walk.wanted();
                    if wanted.is_empty() {
                        break;
                    }
                    let mut through = true;
                    for wanted in wanted {
                        let of = &partitions[usize::from(wanted.position.partition.0)];
                        let (rows, reached) = listed(of, &wanted, at_most);
                        through = walk.take(rows, reached);
                        if !through {
                            break;
                        }
                    }
                    if through {
                        walk.goes_on();
                    }
                }
                prop_assert!(walk.position.as_ref() != Some(&begun));
                let (rows, next) = walk.finish();
                prop_assert!(rows.len() <= rows_max as usize);
                all.extend(rows.into_iter().map(|key| key.0[0]));
                position = next;
            }
            let model: Vec<u8> = partitions.iter().flatten().copied().collect();
            prop_assert_eq!(all, model);
        }
    }
}
