//! Builds one page of a listing.
//!
//! A page is assembled from the rows of one or more partitions. The builder starts by reading one
//! partition at a time. As long as partitions have too few matching rows to fill the page, it keeps
//! doubling the number of partitions that it reads concurrently. Otherwise a page could take one
//! round trip per partition.
//!
//! Deleted and expired rows count against a request's row limit, but are not listed. Whenever a
//! response stops short of the end of its partition, the builder therefore raises the row limit for
//! the next request. Otherwise a one-row page could take one round trip per tombstone.

use crate::listing::{ListPosition, MAX_LIST_ROWS};
use crate::types::{Key, PartitionId};

/// The factor by which the row limit grows when a partition has more rows to scan.
const SCAN_GROWTH_FACTOR: u32 = 4;

/// The maximum number of partitions that are read concurrently.
const MAX_CONCURRENT_PARTITIONS: u16 = 16;

/// Lower bound on the `max_bytes` of a request to one partition, when the page's size limit is
/// divided among several partitions.
const MIN_REQUEST_BYTES: usize = 4 << 10;

/// A request for rows of one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartitionRowsRequest {
    /// The partition to read, and the key after which the scan starts.
    pub position: ListPosition,
    /// The maximum number of rows to scan, including deleted and expired rows that are not listed.
    pub max_rows: u32,
    /// A soft limit on the size of the response.
    pub max_bytes: u32,
}

/// A listed row, which has a key and counts toward the size of the page.
pub trait PageRow {
    /// Returns the row's key. If the page ends at this row, the next page starts after this key.
    fn key(&self) -> &Key;
    /// Returns the number of bytes that the row counts toward the page's size limit.
    fn cost_bytes(&self) -> usize;
}

/// Assembles one page of a listing from per-partition responses.
#[derive(Clone, Debug)]
pub struct PageBuilder<T> {
    partitions: u32,
    /// The position from which the listing continues. `None` once the last partition has been read
    /// completely.
    position: Option<ListPosition>,
    rows_left: u32,
    /// The minimum number of rows to scan per request.
    min_scan_rows: u32,
    bytes_left: usize,
    concurrency: u16,
    rows: Vec<T>,
}

impl<T: PageRow> PageBuilder<T> {
    /// Creates a builder for a page that starts at `position`.
    ///
    /// `partitions` is the number of partitions in the cluster. The page is full once it has
    /// `max_rows` rows or its rows reach `max_bytes`, so it can exceed `max_bytes` by at most one
    /// row.
    pub fn new(position: ListPosition, partitions: u32, max_rows: u32, max_bytes: usize) -> Self {
        let position = Some(position);
        let rows = Vec::new();
        let rows_left = max_rows;
        let bytes_left = max_bytes;
        let concurrency = 1;
        PageBuilder {
            partitions,
            position,
            rows_left,
            min_scan_rows: 1,
            bytes_left,
            concurrency,
            rows,
        }
    }

    /// Returns the next requests to send concurrently, one per partition. Returns an empty list if
    /// the page is complete. The responses must be passed to [`PageBuilder::add_rows`] in the same
    /// order.
    pub fn next_requests(&self) -> Vec<PartitionRowsRequest> {
        let Some(position) = self.position.clone().filter(|_| !self.is_full()) else {
            return Vec::new();
        };
        let first = position.partition.0;
        let further = (first + 1..).take_while(|number| u32::from(*number) < self.partitions);
        let start_of = |number| ListPosition { partition: PartitionId(number), after: None };
        let further = further.take(usize::from(self.concurrency - 1)).map(start_of);
        let bytes_per_partition =
            (self.bytes_left / usize::from(self.concurrency)).max(MIN_REQUEST_BYTES);
        let max_rows = self.rows_left.max(self.min_scan_rows);
        let max_bytes = u32::try_from(bytes_per_partition).unwrap_or(u32::MAX);
        let to_request = |position| PartitionRowsRequest { position, max_rows, max_bytes };
        std::iter::once(position).chain(further).map(to_request).collect()
    }

    /// Adds one partition's response to the page. Responses must be added in the order of
    /// [`PageBuilder::next_requests`]. `reached` is the last key that was scanned, or `None` if the
    /// scan reached the end of the partition.
    ///
    /// Returns false if the caller must discard the remaining responses of this round of requests.
    /// That is the case if the page is full, or if this partition has more rows, which must be
    /// listed before those of later partitions.
    pub fn add_rows(&mut self, rows: Vec<T>, reached: Option<Key>) -> bool {
        for row in rows {
            if self.is_full() {
                return self.end_round();
            }
            self.rows_left -= 1;
            self.bytes_left = self.bytes_left.saturating_sub(row.cost_bytes());
            self.advance_position(Some(row.key().clone()));
            self.rows.push(row);
        }
        let is_exhausted = reached.is_none();
        if !is_exhausted {
            self.min_scan_rows =
                (self.rows_left.max(self.min_scan_rows) * SCAN_GROWTH_FACTOR).min(MAX_LIST_ROWS);
        }
        self.advance_position(reached);
        if is_exhausted && !self.is_full() { true } else { self.end_round() }
    }

    /// Doubles the number of partitions that are read concurrently. Called after a round of
    /// requests in which every partition was read to its end.
    pub fn double_concurrency(&mut self) {
        self.concurrency = (self.concurrency * 2).min(MAX_CONCURRENT_PARTITIONS);
    }

    /// Returns the rows and the position of the next page, which is `None` if the listing is
    /// complete.
    pub fn finish(self) -> (Vec<T>, Option<ListPosition>) {
        (self.rows, self.position)
    }

    fn is_full(&self) -> bool {
        self.rows_left == 0 || self.bytes_left == 0
    }

    /// Resets the concurrency to one partition. Always returns `false`, which
    /// [`PageBuilder::add_rows`] returns to its caller to end the current round of requests.
    fn end_round(&mut self) -> bool {
        self.concurrency = 1;
        false
    }

    /// Moves the position past a key of the current partition, or to the next partition if
    /// `reached` is `None`.
    fn advance_position(&mut self, reached: Option<Key>) {
        let Some(ListPosition { partition, .. }) = self.position else { return };
        let next = partition.0.checked_add(1).filter(|next| u32::from(*next) < self.partitions);
        self.position = match reached {
            Some(key) => Some(ListPosition { partition, after: Some(key) }),
            None => next.map(|next| ListPosition { partition: PartitionId(next), after: None }),
        };
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    impl PageRow for Key {
        fn key(&self) -> &Key {
            self
        }
        fn cost_bytes(&self) -> usize {
            10
        }
    }

    fn parse_keys(text: &str) -> Vec<Key> {
        text.split_whitespace().map(Key::from).collect()
    }

    fn requested_partitions(builder: &PageBuilder<Key>) -> Vec<u16> {
        builder.next_requests().iter().map(|request| request.position.partition.0).collect()
    }

    fn list_position(partition: u16, after: Option<&str>) -> ListPosition {
        ListPosition { partition: PartitionId(partition), after: after.map(Key::from) }
    }

    #[test]
    fn concurrency_grows_over_empty_partitions() {
        let mut builder = PageBuilder::new(ListPosition::start_of_listing(), 256, 100, 1 << 20);
        let mut rounds = Vec::new();
        loop {
            let partitions = requested_partitions(&builder);
            if partitions.is_empty() {
                break;
            }
            rounds.push(partitions.len());
            assert!(partitions.iter().all(|_| builder.add_rows(Vec::new(), None)));
            builder.double_concurrency();
        }
        assert_eq!(rounds[..6], [1, 2, 4, 8, 16, 16]);
        assert_eq!(rounds.iter().sum::<usize>(), 256);
        assert_eq!(builder.finish(), (Vec::new(), None));
    }

    #[test]
    fn unfinished_partition_is_requested_again_alone() {
        let mut builder = PageBuilder::new(ListPosition::start_of_listing(), 8, 100, 1 << 20);
        builder.double_concurrency();
        assert_eq!(requested_partitions(&builder), [0, 1]);
        assert!(!builder.add_rows(parse_keys("a b"), Some(Key::from("c"))));
        let [request] = &builder.next_requests()[..] else {
            panic!("expected a request for exactly one partition")
        };
        assert_eq!(
            (&request.position, request.max_rows),
            (&list_position(0, Some("c")), 98 * SCAN_GROWTH_FACTOR)
        );
        assert!(builder.add_rows(parse_keys("d"), None));
        assert_eq!(requested_partitions(&builder), [1]);
    }

    #[test]
    fn tombstones_are_skipped_in_few_rounds() {
        for max_rows in [1, 100, MAX_LIST_ROWS] {
            let mut builder: PageBuilder<Key> =
                PageBuilder::new(ListPosition::start_of_listing(), 1, max_rows, 1 << 20);
            let mut deleted = 50_000_u32;
            let mut rounds = 0;
            while let [request] = &builder.next_requests()[..] {
                assert!(request.max_rows <= MAX_LIST_ROWS, "{request:?}");
                deleted = deleted.saturating_sub(request.max_rows);
                let reached = Key::from(format!("{:05}", 50_000 - deleted).as_str());
                builder.add_rows(Vec::new(), Some(reached).filter(|_| deleted > 0));
                rounds += 1;
            }
            assert!(rounds <= 55, "{rounds} rounds for a limit of {max_rows}");
        }
    }

    #[test]
    fn full_page_resumes_after_its_last_row() {
        let mut builder = PageBuilder::new(list_position(3, Some("x")), 8, 3, 1 << 20);
        assert!(builder.add_rows(parse_keys("y"), None));
        assert!(!builder.add_rows(parse_keys("a b c"), None));
        assert_eq!(builder.next_requests(), []);
        assert_eq!(builder.finish(), (parse_keys("y a b"), Some(list_position(4, Some("b")))));

        let mut by_bytes = PageBuilder::new(ListPosition::start_of_listing(), 8, 100, 15);
        assert!(!by_bytes.add_rows(parse_keys("a b c"), None));
        assert_eq!(by_bytes.finish(), (parse_keys("a b"), Some(list_position(0, Some("b")))));

        let mut exactly = PageBuilder::new(list_position(7, None), 8, 2, 1 << 20);
        assert!(!exactly.add_rows(parse_keys("a b"), None));
        assert_eq!(exactly.finish(), (parse_keys("a b"), None), "the listing is complete");
    }

    #[test]
    fn size_limit_is_split_across_partitions() {
        let mut builder: PageBuilder<Key> =
            PageBuilder::new(ListPosition::start_of_listing(), 64, 10, 1 << 20);
        builder.double_concurrency();
        builder.double_concurrency();
        let limits: Vec<u32> =
            builder.next_requests().iter().map(|request| request.max_bytes).collect();
        assert_eq!(limits, [1 << 18; 4]);
    }

    /// Simulates a partition: returns up to `at_most` keys after the requested position.
    fn scan_partition(
        keys: &BTreeSet<u8>,
        request: &PartitionRowsRequest,
        at_most: usize,
    ) -> (Vec<Key>, Option<Key>) {
        let key = |number: &u8| Key::new(&[*number]);
        let above = |key: &Key| request.position.after.as_ref().is_none_or(|after| key > after);
        let mut rest = keys.iter().map(key).filter(above);
        let max_rows = at_most.min(request.max_rows as usize);
        let rows: Vec<Key> = rest.by_ref().take(max_rows).collect();
        let reached = rest.next().and_then(|_| rows.last().cloned());
        (rows, reached)
    }

    proptest! {
        #[test]
        fn every_key_is_listed_once_and_in_order(
            partitions in proptest::collection::vec(
                proptest::collection::btree_set(any::<u8>(), 0..8), 1..40),
            max_rows in 1..20_u32,
            max_bytes in 1..200_usize,
            at_most in 1..6_usize,
        ) {
            let count = partitions.len() as u32;
            let mut position = Some(ListPosition::start_of_listing());
            let mut all = Vec::new();
            while let Some(start) = position {
                let mut builder = PageBuilder::new(start.clone(), count, max_rows, max_bytes);
                loop {
                    let requests = builder.next_requests();
                    if requests.is_empty() {
                        break;
                    }
                    let mut is_exhausted = true;
                    for request in requests {
                        let stored = &partitions[usize::from(request.position.partition.0)];
                        let (rows, reached) = scan_partition(stored, &request, at_most);
                        is_exhausted = builder.add_rows(rows, reached);
                        if !is_exhausted {
                            break;
                        }
                    }
                    if is_exhausted {
                        builder.double_concurrency();
                    }
                }
                prop_assert!(builder.position.as_ref() != Some(&start));
                let (rows, next) = builder.finish();
                prop_assert!(rows.len() <= max_rows as usize);
                all.extend(rows.into_iter().map(|key| key.0[0]));
                position = next;
            }
            let model: Vec<u8> = partitions.iter().flatten().copied().collect();
            prop_assert_eq!(all, model);
        }
    }
}
