//! The patterns and type names by which scans select keys, fields and members.

use bytes::Bytes;
use coterie_core::collection::ValueKind;
use coterie_node::service::listing::ListedRow;
use coterie_redis_engine::command::Argument;
use coterie_redis_engine::glob::{check_pattern, glob_match, literal_prefix};
use coterie_redis_engine::reply::{RespResult, RespValue};
use coterie_redis_engine::scan::{ScanOptions, ScanTarget, scan_reply};

/// Pattern matching yields to other tasks after this many comparisons, estimated for the worst
/// case.
const MAX_MATCH_STEPS_WITHOUT_YIELD: usize = 1 << 20;

/// A glob pattern. The listing filters by its literal prefix, and the rest is matched here.
pub(crate) struct KeyPattern<'a> {
    pub(crate) prefix: &'a [u8],
    rest: &'a [u8],
}

impl<'a> KeyPattern<'a> {
    pub(crate) const ALL: KeyPattern<'static> = KeyPattern { prefix: b"", rest: b"*" };

    pub(crate) fn parse(pattern: &'a [u8]) -> RespResult<KeyPattern<'a>> {
        let (prefix, rest) = pattern.split_at(literal_prefix(pattern).len());
        check_pattern(pattern)?;
        Ok(KeyPattern { prefix, rest })
    }

    /// Returns the keys of the matching rows.
    pub(crate) async fn select(&self, rows: &[ListedRow]) -> Vec<RespValue> {
        let mut keys = Vec::new();
        let mut steps = 0;
        for row in rows {
            if self.matches(row.key.as_bytes(), &mut steps).await {
                keys.push(RespValue::Bulk(row.key.to_bytes()));
            }
        }
        keys
    }

    /// Returns whether `name` matches. `steps` counts the comparisons since the last yield.
    async fn matches(&self, name: &[u8], steps: &mut usize) -> bool {
        let Some(rest) = name.strip_prefix(self.prefix) else { return false };
        *steps += self.rest.len() * rest.len();
        if *steps > MAX_MATCH_STEPS_WITHOUT_YIELD {
            *steps = 0;
            tokio::task::yield_now().await;
        }
        glob_match(self.rest, rest)
    }
}

/// Returns the reply of `HSCAN` or `SSCAN` in a quorum keyspace. `entries` are the fields with their
/// values, or the members. They have all been read, so they form a single page.
pub(crate) async fn scan_entries(
    entries: Vec<(Bytes, Option<Bytes>)>,
    options: &[Argument],
    target: ScanTarget,
) -> RespResult {
    // Redis ignores the options if the key is missing.
    if entries.is_empty() {
        return Ok(scan_reply(0, Vec::new()));
    }
    let options = ScanOptions::parse(options, target)?;
    let pattern = options.pattern.as_deref().map_or(Ok(KeyPattern::ALL), KeyPattern::parse)?;
    let mut items = Vec::new();
    let mut steps = 0;
    for (name, value) in entries {
        if pattern.matches(&name, &mut steps).await {
            items.push(RespValue::Bulk(name));
            items.extend(value.filter(|_| options.has_values).map(RespValue::Bulk));
        }
    }
    Ok(scan_reply(0, items))
}

/// Returns the Redis type of a value that is not the header of a collection.
pub(crate) fn inline_type_name(kind: ValueKind) -> &'static str {
    match kind {
        ValueKind::InlineSet => "set",
        ValueKind::Fields => "hash",
        ValueKind::String | ValueKind::Collection => "string",
    }
}
