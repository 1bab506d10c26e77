//! Coterie and etcd as a [`Store`], with plain gRPC calls.

use anyhow::{Context, Result, bail};
use async_trait::async_trait;
use bytes::Bytes;
use coterie_proto::v1;

use crate::compare::breadth::endpoint::{Endpoint, Store};
use crate::compare::breadth::key_set::Entry;
use crate::compare::etcd::{self, KeyValue, RangeRequest, RequestOp};

pub(super) struct CoterieGrpc<'a>(pub(super) &'a Endpoint);

impl CoterieGrpc<'_> {
    fn keyspace(&self) -> String {
        self.0.keyspace.clone()
    }

    fn list_request(&self, prefix: &str) -> v1::ListRequest {
        v1::ListRequest {
            keyspace: self.keyspace(),
            prefix: prefix.to_owned(),
            ..Default::default()
        }
    }
}

fn to_entry(row: v1::ListedRow) -> Entry {
    (row.key, row.data.map(Bytes::from).unwrap_or_default())
}

#[async_trait(?Send)]
impl Store for CoterieGrpc<'_> {
    async fn put(&self, (key, value): Entry) -> Result<()> {
        let data = Some(v1::put_request::Data::ValueBytes(value));
        let request = v1::PutRequest { key, data, keyspace: self.keyspace(), ..Default::default() };
        self.0.kv().put(request).await?;
        Ok(())
    }

    async fn get(&self, key: String) -> Result<Bytes> {
        let request = v1::GetRequest { key, keyspace: self.keyspace(), ..Default::default() };
        let response = self.0.kv().get(request).await?.into_inner();
        response.data.map(Bytes::from).context("the key has no value")
    }

    async fn put_many(&self, entries: Vec<Entry>) -> Result<()> {
        let items = entries.into_iter().map(|(key, value)| {
            let data = Some(v1::batch_put_item::Data::ValueBytes(value));
            v1::BatchPutItem { key, data, ..Default::default() }
        });
        let keyspace = self.keyspace();
        let request =
            v1::BatchPutRequest { items: items.collect(), keyspace, ..Default::default() };
        let results = self.0.kv().batch_put(request).await?.into_inner().results;
        match results.into_iter().find_map(|result| result.error) {
            Some(error) => bail!("a write of the batch failed: {}", error.message),
            None => Ok(()),
        }
    }

    async fn get_many(&self, keys: Vec<String>) -> Result<Vec<Entry>> {
        let request = v1::BatchGetRequest { keys, keyspace: self.keyspace(), ..Default::default() };
        let results = self.0.kv().batch_get(request).await?.into_inner().results;
        Ok(results.into_iter().filter_map(|it| Some((it.key, it.data?.into()))).collect())
    }

    async fn list(&self, prefix: &str, limit: u32) -> Result<Vec<Entry>> {
        let mut entries = Vec::new();
        let mut request = self.list_request(prefix);
        let mut node = self.0.kv();
        if limit == 0 {
            let mut pages = node.scan(request).await?.into_inner();
            while let Some(page) = pages.message().await? {
                entries.extend(page.rows.into_iter().map(to_entry));
            }
            return Ok(entries);
        }
        loop {
            request.limit = limit - entries.len() as u32;
            let page = node.list(request.clone()).await?.into_inner();
            entries.extend(page.rows.into_iter().map(to_entry));
            if page.cursor.is_empty() || entries.len() >= limit as usize {
                return Ok(entries);
            }
            request.cursor = page.cursor;
        }
    }

    async fn count(&self, prefix: &str) -> Result<u64> {
        let mut request = v1::ListRequest { count_only: true, ..self.list_request(prefix) };
        let mut node = self.0.kv();
        let mut count = 0;
        loop {
            let page = node.list(request.clone()).await?.into_inner();
            count += page.count;
            if page.cursor.is_empty() {
                return Ok(count);
            }
            request.cursor = page.cursor;
        }
    }

    async fn delete_prefix(&self, prefix: &str) -> Result<u64> {
        let prefix = Some(prefix.to_owned());
        let mut request =
            v1::DeleteRangeRequest { keyspace: self.keyspace(), prefix, ..Default::default() };
        let mut node = self.0.kv();
        let mut deleted = 0;
        loop {
            let batch = node.delete_range(request.clone()).await?.into_inner();
            deleted += batch.deleted;
            if batch.cursor.is_empty() {
                return Ok(deleted);
            }
            request.cursor = batch.cursor;
        }
    }
}

pub(super) struct EtcdGrpc<'a>(pub(super) &'a Endpoint);

fn to_entries(kvs: impl IntoIterator<Item = KeyValue>) -> Vec<Entry> {
    kvs.into_iter().map(|kv| (kv.key, kv.value)).collect()
}

#[async_trait(?Send)]
impl Store for EtcdGrpc<'_> {
    async fn put(&self, (key, value): Entry) -> Result<()> {
        Ok(self.0.etcd().put(key, value).await?)
    }

    async fn get(&self, key: String) -> Result<Bytes> {
        let mut response = self.0.etcd().range(RangeRequest { key, ..Default::default() }).await?;
        Ok(response.kvs.pop().context("the key has no value")?.value)
    }

    async fn put_many(&self, entries: Vec<Entry>) -> Result<()> {
        let puts = entries.into_iter().map(|(key, value)| RequestOp::put(key, value));
        self.0.etcd().txn(None, puts.collect()).await?;
        Ok(())
    }

    async fn get_many(&self, keys: Vec<String>) -> Result<Vec<Entry>> {
        let response =
            self.0.etcd().txn(None, keys.into_iter().map(RequestOp::get).collect()).await?;
        let ranges = response.responses.into_iter().filter_map(|response| response.range);
        Ok(to_entries(ranges.flat_map(|range| range.kvs)))
    }

    async fn list(&self, prefix: &str, limit: u32) -> Result<Vec<Entry>> {
        // etcd counts the whole range for every page, so one call is its fastest scan.
        let request = RangeRequest { limit: limit.into(), ..etcd::prefix_range(prefix) };
        Ok(to_entries(self.0.etcd().range(request).await?.kvs))
    }

    async fn count(&self, prefix: &str) -> Result<u64> {
        let request = RangeRequest { count_only: true, ..etcd::prefix_range(prefix) };
        Ok(self.0.etcd().range(request).await?.count)
    }

    async fn delete_prefix(&self, prefix: &str) -> Result<u64> {
        Ok(self.0.etcd().delete_prefix(prefix).await?)
    }
}
