//! The operations on keys and ranges, which are the same for each product and protocol.

use std::time::Duration;

use anyhow::{Result, ensure};

use crate::compare::breadth::endpoint::concurrently;
use crate::compare::breadth::key_set::KeySet;
use crate::compare::breadth::site::{Site, timed};

/// Returns the number of requests in one sample with this many callers.
pub(super) fn request_count(callers: usize) -> u32 {
    if callers == 1 { 1 } else { 5 * callers as u32 }
}

pub(super) async fn get(site: &Site, callers: usize) -> Result<Duration> {
    let store = site.store();
    let reads = concurrently(callers, 0..request_count(callers), async |_| {
        let key = site.keys.key(site.keys.random_index());
        let value = store.get(key.clone()).await?;
        site.keys.identify(&(key, value)).map(drop)
    });
    Ok(timed(reads).await?.0)
}

pub(super) async fn put(site: &Site, callers: usize) -> Result<Duration> {
    let store = site.store();
    let keys = KeySet::new(request_count(callers));
    let write = async |index| store.put(keys.entry(index)).await;
    let (elapsed, ()) = timed(concurrently(callers, 0..keys.len, write)).await?;
    verify_written(site, &keys).await?;
    Ok(elapsed)
}

pub(super) async fn get_many(site: &Site) -> Result<Duration> {
    let (elapsed, entries) = timed(site.store().get_many(site.keys.keys())).await?;
    site.keys.verify(&entries, 0..site.size)?;
    Ok(elapsed)
}

pub(super) async fn put_many(site: &Site) -> Result<Duration> {
    let keys = KeySet::new(site.size);
    let (elapsed, ()) = timed(site.store().put_many(keys.entries(0..keys.len))).await?;
    verify_written(site, &keys).await?;
    Ok(elapsed)
}

/// Lists a prefix that ten keys have.
pub(super) async fn list_prefix(site: &Site) -> Result<Duration> {
    let first = rand::random_range(0..site.size.div_ceil(10)) * 10;
    let mut prefix = site.keys.key(first);
    prefix.pop();
    let (elapsed, entries) = timed(site.store().list(&prefix, 100)).await?;
    site.keys.verify(&entries, first..site.size.min(first + 10))?;
    Ok(elapsed)
}

/// Lists the first `limit` keys, or all keys if `limit` is 0.
pub(super) async fn list(site: &Site, limit: u32) -> Result<Duration> {
    let (elapsed, entries) = timed(site.store().list(&site.keys.prefix, limit)).await?;
    site.keys.verify(&entries, 0..if limit == 0 { site.size } else { limit.min(site.size) })?;
    Ok(elapsed)
}

pub(super) async fn head_of_queue(site: &Site) -> Result<Duration> {
    let (elapsed, entries) = timed(site.store().list(&site.keys.prefix, 1)).await?;
    site.keys.verify(&entries, site.size..site.size + 1)?;
    Ok(elapsed)
}

pub(super) async fn count(site: &Site) -> Result<Duration> {
    let (elapsed, count) = timed(site.store().count(&site.keys.prefix)).await?;
    ensure!(count == u64::from(site.size), "counted {count} of {} keys", site.size);
    Ok(elapsed)
}

pub(super) async fn delete_range(site: &Site) -> Result<Duration> {
    let keys = KeySet::new(site.size);
    site.endpoint.load(&keys).await?;
    let (elapsed, deleted) = timed(site.store().delete_prefix(&keys.prefix)).await?;
    ensure!(deleted == u64::from(keys.len), "deleted {deleted} of {} keys", keys.len);
    site.endpoint.verify_count(&keys.prefix, 0).await?;
    Ok(elapsed)
}

/// Reads all keys back.
pub(super) async fn verify_written(site: &Site, keys: &KeySet) -> Result<()> {
    keys.verify(&site.endpoint.grpc().get_many(keys.keys()).await?, 0..keys.len)
}
