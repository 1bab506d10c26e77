//! One page of a listing: through the partitions by number, each by its own replicas or its group.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;

use crate::node::service::call::{Target, cost_of};
use crate::node::service::{Attached, Node};
use crate::protocol::access::Demand;
use crate::protocol::kv::{RequestError, RequestOptions};
use crate::protocol::listing::{
    self, Counted, LIST_PAGE_BYTES_MAX, LIST_ROWS, LIST_ROWS_MAX, Position, Walk, Wanted,
};
use crate::protocol::message::ListRange;
use crate::protocol::version::dvv::Siblings;
use crate::protocol::version::merging::Reading;
use crate::telemetry;
use crate::types::{Expiry, Key, KeyspaceId, Merge, Moment, Record, Version};

/// A request to list keys of a keyspace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListRequest {
    /// Only keys that begin with this; empty for all.
    pub prefix: Bytes,
    /// So many rows at most, from 1 to 1000; 100 when absent.
    pub limit: Option<u32>,
    /// Where the page before ended; absent for the first one.
    pub cursor: Option<String>,
    /// Whether values are left out.
    pub keys_only: bool,
}

/// One page. It may have fewer rows than were asked for, or none, though more follow: it ends also
/// at 1 MiB, and when half of the request's time is over.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Listing {
    /// Keys that have a value: by partition, and within one in the order of their bytes.
    pub rows: Vec<ListedRow>,
    /// The cursor to ask for the next page with; `None` when this was the last.
    pub cursor: Option<String>,
}

/// A key that has a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedRow {
    /// The key.
    pub key: Key,
    /// Its value; `None` when only keys were asked for.
    pub value: Option<Bytes>,
    /// The version of the value.
    pub version: Version,
    /// When the value ends by itself.
    pub expires_at: Option<Expiry>,
    /// How many values the key has, where there are several; the one above was written last.
    pub siblings: Option<u32>,
    /// Of a strong keyspace: whether the value is a set, as an array in JSON.
    pub is_set: bool,
}

impl Counted for ListedRow {
    fn key(&self) -> &Key {
        &self.key
    }

    fn cost_bytes(&self) -> usize {
        const ROW_OVERHEAD_BYTES: usize = 64;
        self.key.0.len() + self.value.as_ref().map_or(0, Bytes::len) + ROW_OVERHEAD_BYTES
    }
}

/// A partition's part of a page: its rows, and the key up to which they are complete. Without a key
/// they are complete to the partition's end.
type Page = Result<(Vec<ListedRow>, Option<Key>), RequestError>;

/// Parameters that all partitions of a page are asked with.
struct Asked<'r> {
    attached: &'r Attached,
    target: &'r Target,
    request: &'r ListRequest,
    options: &'r RequestOptions,
    deadline: Moment,
}

impl Node {
    /// One page of the keys of a keyspace that have a value.
    ///
    /// # Errors
    /// [`RequestError::Invalid`] naming `limit`, `prefix` or `cursor`; else any error of a read, if
    /// nothing was listed by then.
    pub async fn list(
        &self,
        request: ListRequest,
        options: RequestOptions,
    ) -> Result<Listing, RequestError> {
        let began = self.local.env.now();
        let counted = (telemetry::Operation::List, options.keyspace.clone());
        let deed = self.deed(counted.0, false, &options, || vec![Key(request.prefix.clone())]);
        let outcome = match self.span(counted.0, &options) {
            None => self.list_page(&request, options, began).await,
            Some(span) => Box::pin(span.around(self.list_page(&request, options, began))).await,
        };
        self.finish(counted, (began, deed), outcome)
    }

    async fn list_page(
        &self,
        request: &ListRequest,
        mut options: RequestOptions,
        began: Moment,
    ) -> Result<Listing, RequestError> {
        let attached = self.attached()?;
        let limit = check_limit(request.limit)?;
        if !request.prefix.is_empty() {
            self.check_key(&request.prefix)?;
        }
        // Its time is counted from when it began, so that the wait for the name is taken off.
        let time = options.timeout;
        let (target, _epoch) = self.resolve(attached, &mut options).await?;
        options.timeout = time;
        let name = options.keyspace_name();
        let mode = target.mode();
        if let Some(what) = options.guarantee.missing_in(mode) {
            return Err(RequestError::not_available(what, name, mode));
        }
        let keyspace = target.keyspace();
        let demand = Demand::Keys { keyspace, prefix: &request.prefix, reads: true, writes: false };
        self.permit(options.caller.as_deref(), demand)?;
        let _place = attached.lists.admit()?;
        let partitions = attached.topology.load().ring.partitions();
        let begun = match &request.cursor {
            None => Position::first(),
            Some(cursor) => listing::resume(cursor, keyspace, &request.prefix, partitions)
                .map_err(|error| RequestError::invalid("cursor", error))?,
        };
        let prefix = Key(request.prefix.clone());
        self.pay(keyspace, cost_of(&prefix, 0), &options)?;
        let timeout = attached.coordinator.timeout(options.timeout);
        let asked = Asked {
            attached,
            target: &target,
            request,
            options: &options,
            deadline: began + timeout,
        };
        let walk = Walk::new(begun, partitions, limit, LIST_PAGE_BYTES_MAX);
        let (rows, next) = self.walk(walk, &asked, began + timeout / 2).await?;
        self.charge_value(keyspace, rows.iter().map(Counted::cost_bytes).sum());
        let cursor = next.map(|next| listing::cursor(keyspace, &request.prefix, &next));
        Ok(Listing { rows, cursor })
    }

    /// Asks partition after partition until the page is full. What there is by `enough`, or before
    /// a partition that fails, is a page, too.
    async fn walk(
        &self,
        mut walk: Walk<ListedRow>,
        asked: &Asked<'_>,
        enough: Moment,
    ) -> Result<(Vec<ListedRow>, Option<Position>), RequestError> {
        let mut moved = false;
        loop {
            let wanted = walk.wanted();
            if wanted.is_empty() || (moved && self.local.env.now() >= enough) {
                return Ok(walk.finish());
            }
            let pages = wanted.into_iter().map(|wanted| self.partition_page(asked, wanted));
            let mut through = true;
            for page in join_all(pages).await {
                let (rows, reached) = match page {
                    Ok(page) => page,
                    Err(_) if moved => return Ok(walk.finish()),
                    Err(error) => return Err(error),
                };
                moved = true;
                through = walk.take(rows, reached);
                if !through {
                    break;
                }
            }
            if through {
                walk.goes_on();
            }
        }
    }

    async fn partition_page(&self, asked: &Asked<'_>, wanted: Wanted) -> Page {
        let Wanted { position: Position { partition, after }, rows_max, bytes_max } = wanted;
        let prefix = asked.request.prefix.clone();
        let keys_only = asked.request.keys_only;
        let merge = asked.target.keyspace().merge();
        // Whether anything is left is known only to who has joined the rows.
        let range_keys_only = keys_only && !merge.joins();
        let range = ListRange { prefix, after, rows_max, bytes_max, keys_only: range_keys_only };
        let (rows, reached, sets, wall_ms) = match asked.target {
            Target::Quorum(keyspace) => {
                let place = (*keyspace, partition);
                let how = (asked.options, asked.deadline);
                let lists = &asked.attached.lists;
                let merged = asked.attached.coordinator.list(lists, place, range, how).await?;
                self.mend(asked, *keyspace, merged.stale);
                (merged.rows, merged.reached, Vec::new(), self.local.clock.time_ms())
            }
            Target::Strong(keyspace) => {
                let topology = asked.attached.topology.load();
                let strong = self.strong(asked.attached, &topology.ring, keyspace);
                let page = strong.list(partition, range, asked.options, asked.deadline);
                let (page, sets) = page.await?;
                // The group has judged which values have ended.
                (page.rows, page.reached, sets, 0)
            }
        };
        let row = |(key, record)| {
            let row = listed(key, record, (merge, keys_only), wall_ms)?;
            Some(ListedRow { is_set: sets.binary_search(&row.key).is_ok(), ..row })
        };
        Ok((rows.into_iter().filter_map(row).collect(), reached))
    }

    /// Has stale replicas repaired, behind the answer.
    fn mend(&self, asked: &Asked<'_>, keyspace: KeyspaceId, stale: BTreeSet<Key>) {
        if stale.is_empty() {
            return;
        }
        self.local.metrics.listed_stale.inc_by(stale.len() as u64);
        let coordinator = Arc::clone(&asked.attached.coordinator);
        let options = asked.options.clone();
        self.tasks.spawn(async move { coordinator.read_again(keyspace, stale, &options).await });
    }
}

/// The row as a client sees it, unless the key has no value.
fn listed(
    key: Key,
    record: Record,
    (merge, keys_only): (Merge, bool),
    wall_ms: u64,
) -> Option<ListedRow> {
    if record.is_expired(wall_ms) {
        return None;
    }
    // A row that is none of siblings is one that no sound node has sent.
    let joined = merge.joins().then(|| Siblings::of_record(&record)).transpose().ok()?;
    let Record { version, value, expires_at } = record;
    let Reading { value, siblings } = match joined {
        None => Reading { value, ..Reading::default() },
        Some(row) => Reading::of(&row, merge),
    };
    let value = value.map(|value| (!keys_only).then_some(value))?;
    let siblings = Some(siblings.len() as u32).filter(|siblings| *siblings > 1);
    Some(ListedRow { key, value, version, expires_at, siblings, is_set: false })
}

fn check_limit(limit: Option<u32>) -> Result<u32, RequestError> {
    match limit {
        None => Ok(LIST_ROWS),
        Some(limit) if (1..=LIST_ROWS_MAX).contains(&limit) => Ok(limit),
        Some(limit) => {
            let problem = format!("is {limit}; a page has from 1 to {LIST_ROWS_MAX} rows");
            Err(RequestError::invalid("limit", problem))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Incarnation, Timestamp};

    #[test]
    fn a_limit_is_from_one_to_a_thousand() {
        assert_eq!(check_limit(None), Ok(100));
        assert_eq!(check_limit(Some(1000)), Ok(1000));
        for limit in [0, 1001] {
            let error = check_limit(Some(limit)).expect_err("a limit").to_string();
            assert_eq!(error, format!("limit: is {limit}; a page has from 1 to 1000 rows"));
        }
    }

    #[test]
    fn what_has_no_value_is_not_listed() {
        let version = Version { timestamp: Timestamp(1), incarnation: Incarnation(1) };
        let value = Record::new(version, Some(Bytes::from_static(b"v")));
        let show = |record: Record, keys_only| {
            listed(Key::from("k"), record, (Merge::Lww, keys_only), 100)
        };
        let shown = |record, keys_only| show(record, keys_only).map(|row| row.value.is_some());
        assert_eq!(shown(value.clone(), false), Some(true));
        assert_eq!(shown(value.clone(), true), Some(false));
        assert_eq!(shown(Record::new(version, None), false), None);
        assert_eq!(shown(value.clone().expiring(Some(Expiry(100))), true), None);
        assert_eq!(shown(value.expiring(Some(Expiry(101))), true), Some(false));
    }
}
