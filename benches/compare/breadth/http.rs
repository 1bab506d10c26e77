//! Coterie's HTTP API and etcd's JSON gateway as a [`Store`].

use anyhow::{Context, Result, ensure};
use async_trait::async_trait;
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use reqwest::{Client, Method, RequestBuilder, Url};
use serde_json::{Value, json};

use crate::compare::breadth::endpoint::{Endpoint, Store};
use crate::compare::breadth::key_set::Entry;
use crate::compare::etcd::prefix_range;

/// The largest page of a listing.
const MAX_PAGE_KEYS: usize = 1000;

async fn send(request: RequestBuilder, body: Option<Value>) -> Result<Value> {
    let request = match body {
        Some(body) => request.header("content-type", "application/json").body(body.to_string()),
        None => request,
    };
    let response = request.send().await?;
    let status = response.status();
    let body = response.bytes().await?;
    ensure!(status.is_success(), "{status}: {}", String::from_utf8_lossy(&body));
    Ok(serde_json::from_slice(&body)?)
}

/// Returns the elements of an array. etcd omits an empty one.
fn elements(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

fn text(value: &Value) -> Result<&str> {
    value.as_str().context("the response lacks a field")
}

pub(super) struct CoterieHttp<'a>(pub(super) &'a Endpoint, pub(super) &'a Client);

impl CoterieHttp<'_> {
    fn url(&self, suffix: &str) -> String {
        format!("http://{}/v1/kv/{}{suffix}", self.0.next_server(), self.0.keyspace)
    }

    async fn batch(&self, operations: Vec<Value>) -> Result<Value> {
        let body = json!({"operations": operations});
        let mut response = send(self.1.post(self.url("?op=batch")), Some(body)).await?;
        let failed = elements(&response["results"]).find(|result| result["status"] != 200);
        ensure!(failed.is_none(), "an operation of the batch failed: {failed:?}");
        Ok(response["results"].take())
    }

    /// Requests pages from one node until `visit` returns `false` or the range ends.
    async fn for_each_page(
        &self,
        method: Method,
        query: &str,
        mut visit: impl FnMut(&Value) -> Result<bool>,
    ) -> Result<()> {
        let first = self.url(query);
        let mut url = Url::parse(&first)?;
        loop {
            let page = send(self.1.request(method.clone(), url), None).await?;
            match (visit(&page)?, page["cursor"].as_str()) {
                (true, Some(cursor)) => url = Url::parse_with_params(&first, [("cursor", cursor)])?,
                _ => return Ok(()),
            }
        }
    }

    /// Adds up a field of all pages.
    async fn sum(&self, method: Method, query: &str, field: &str) -> Result<u64> {
        let mut sum = 0;
        let add = |page: &Value| {
            sum += page[field].as_u64().context("the page has no count")?;
            Ok(true)
        };
        self.for_each_page(method, query, add).await?;
        Ok(sum)
    }
}

fn to_entry(row: &Value) -> Result<Entry> {
    Ok((text(&row["key"])?.to_owned(), text(&row["value"])?.to_owned().into()))
}

#[async_trait(?Send)]
impl Store for CoterieHttp<'_> {
    async fn put(&self, (key, value): Entry) -> Result<()> {
        let body = json!({"value": str::from_utf8(&value)?});
        send(self.1.put(self.url(&format!("/{key}"))), Some(body)).await.map(drop)
    }

    async fn get(&self, key: String) -> Result<Bytes> {
        Ok(to_entry(&send(self.1.get(self.url(&format!("/{key}"))), None).await?)?.1)
    }

    async fn put_many(&self, entries: Vec<Entry>) -> Result<()> {
        let put = |(key, value): &Entry| json!({"op": "put", "key": key, "value": String::from_utf8_lossy(value)});
        self.batch(entries.iter().map(put).collect()).await.map(drop)
    }

    async fn get_many(&self, keys: Vec<String>) -> Result<Vec<Entry>> {
        let gets = keys.iter().map(|key| json!({"op": "get", "key": key}));
        elements(&self.batch(gets.collect()).await?).map(to_entry).collect()
    }

    async fn list(&self, prefix: &str, limit: u32) -> Result<Vec<Entry>> {
        let limit = if limit == 0 { usize::MAX } else { limit as usize };
        let query = format!("?prefix={prefix}&limit={}", limit.min(MAX_PAGE_KEYS));
        let mut entries = Vec::new();
        let collect = |page: &Value| {
            for row in elements(&page["rows"]).take(limit - entries.len()) {
                entries.push(to_entry(row)?);
            }
            Ok(entries.len() < limit)
        };
        self.for_each_page(Method::GET, &query, collect).await?;
        Ok(entries)
    }

    async fn count(&self, prefix: &str) -> Result<u64> {
        self.sum(Method::GET, &format!("?prefix={prefix}&count_only=true"), "count").await
    }

    async fn delete_prefix(&self, prefix: &str) -> Result<u64> {
        self.sum(Method::DELETE, &format!("?prefix={prefix}"), "deleted").await
    }
}

pub(super) struct EtcdHttp<'a>(pub(super) &'a Endpoint, pub(super) &'a Client);

impl EtcdHttp<'_> {
    async fn call(&self, method: &str, body: Value) -> Result<Value> {
        let url = format!("http://{}/v3/kv/{method}", self.0.next_server());
        send(self.1.post(url), Some(body)).await
    }
}

fn encode(bytes: impl AsRef<[u8]>) -> String {
    BASE64_STANDARD.encode(bytes)
}

fn encode_put((key, value): &Entry) -> Value {
    json!({"key": encode(key), "value": encode(value)})
}

fn encode_range(prefix: &str) -> Value {
    json!({"key": encode(prefix), "range_end": encode(prefix_range(prefix).range_end)})
}

fn decode_entry(kv: &Value) -> Result<Entry> {
    let decode = |field: &str| anyhow::Ok(BASE64_STANDARD.decode(text(&kv[field])?)?);
    Ok((String::from_utf8(decode("key")?)?, decode("value")?.into()))
}

/// Decodes a 64-bit number, which is a string, and is omitted if it is 0.
fn decode_number(number: &Value) -> Result<u64> {
    Ok(number.as_str().unwrap_or("0").parse()?)
}

#[async_trait(?Send)]
impl Store for EtcdHttp<'_> {
    async fn put(&self, entry: Entry) -> Result<()> {
        self.call("put", encode_put(&entry)).await.map(drop)
    }

    async fn get(&self, key: String) -> Result<Bytes> {
        Ok(decode_entry(&self.call("range", json!({"key": encode(key)})).await?["kvs"][0])?.1)
    }

    async fn put_many(&self, entries: Vec<Entry>) -> Result<()> {
        let puts = entries.iter().map(|entry| json!({"request_put": encode_put(entry)}));
        self.call("txn", json!({"success": puts.collect::<Value>()})).await.map(drop)
    }

    async fn get_many(&self, keys: Vec<String>) -> Result<Vec<Entry>> {
        let gets = keys.iter().map(|key| json!({"request_range": {"key": encode(key)}}));
        let response = self.call("txn", json!({"success": gets.collect::<Value>()})).await?;
        let ranges = elements(&response["responses"]).map(|it| &it["response_range"]["kvs"]);
        ranges.flat_map(elements).map(decode_entry).collect()
    }

    async fn list(&self, prefix: &str, limit: u32) -> Result<Vec<Entry>> {
        let mut request = encode_range(prefix);
        request["limit"] = limit.into();
        elements(&self.call("range", request).await?["kvs"]).map(decode_entry).collect()
    }

    async fn count(&self, prefix: &str) -> Result<u64> {
        let mut request = encode_range(prefix);
        request["count_only"] = true.into();
        decode_number(&self.call("range", request).await?["count"])
    }

    async fn delete_prefix(&self, prefix: &str) -> Result<u64> {
        decode_number(&self.call("deleterange", encode_range(prefix)).await?["deleted"])
    }
}
