//! The values that clients have written, against which every successful read is compared.

use std::collections::BTreeMap;

use coterie_test_support::harness::{NodeProcess, WAIT_TIMEOUT, wait_until};
use coterie_test_support::rng::SimRng;

pub(super) const QUORUM: &str = "default";
pub(super) const STRONG: &str = "firm";

/// The length of the unique end of each key, which prefix compression leaves in the files.
pub(super) const KEY_SUFFIX_BYTES: usize = 12;

pub(super) fn key(keyspace: &str, number: usize) -> String {
    let suffix = SimRng::new(number as u64).fork(keyspace).next() >> 16;
    format!("k{number:04}-{suffix:012x}")
}

/// Sends a put or a delete until it is acknowledged.
pub(crate) fn write_until_acknowledged(node: &NodeProcess, path: &str, value: Option<&str>) {
    wait_until(&format!("{path} is written"), WAIT_TIMEOUT, || send_write(node, path, value));
}

fn send_write(node: &NodeProcess, path: &str, value: Option<&str>) -> Result<(), String> {
    let method = if value.is_some() { "PUT" } else { "DELETE" };
    let headers = [("content-type", "application/octet-stream")];
    let reply = node.try_http_request(method, path, &headers, value.unwrap_or("").as_bytes());
    let reply = reply.map_err(|error| error.to_string())?;
    if reply.status == 200 { Ok(()) } else { Err(reply.text()) }
}

/// The history of each key in one keyspace.
#[derive(Clone)]
pub(super) struct Model {
    pub(super) keyspace: &'static str,
    history: BTreeMap<String, Vec<Option<String>>>,
}

impl Model {
    pub(super) fn new(keyspace: &'static str) -> Model {
        Model { keyspace, history: BTreeMap::new() }
    }

    pub(super) fn put(&mut self, node: &NodeProcess, number: usize) {
        wait_until("a key is written", WAIT_TIMEOUT, || self.try_put(node, number));
    }

    pub(super) fn delete(&mut self, node: &NodeProcess, number: usize) {
        wait_until("a key is deleted", WAIT_TIMEOUT, || self.try_write(node, number, None));
    }

    /// A failed put may have taken effect, so it must be retried before the next check.
    pub(super) fn try_put(&mut self, node: &NodeProcess, number: usize) -> Result<(), String> {
        let version = self.history.get(&key(self.keyspace, number)).map_or(0, Vec::len);
        // sled stores the large values in chunks.
        let bytes = if number % 150 == 149 { 20_000 } else { 400 };
        // The values are incompressible, so that the number of keys in a disk block is known.
        let mut rng = SimRng::new(number as u64).fork(&version.to_string());
        let words = Vec::from_iter((0..bytes / 16).map(|_| format!("{:016x}", rng.next())));
        self.try_write(node, number, Some(words.concat()))
    }

    fn try_write(
        &mut self,
        node: &NodeProcess,
        number: usize,
        value: Option<String>,
    ) -> Result<(), String> {
        let key = key(self.keyspace, number);
        let query = if self.keyspace == QUORUM { "?level=all" } else { "" };
        let path = format!("/v1/kv/{}/{key}{query}", self.keyspace);
        send_write(node, &path, value.as_deref())?;
        self.history.entry(key).or_default().push(value);
        Ok(())
    }

    /// Lists the keyspace through `node`, and returns the keys that are missing or outdated.
    ///
    /// Panics if a value was never written. Returns an error if the request fails.
    pub(super) fn find_losses(&self, node: &NodeProcess, query: &str) -> Result<Vec<&str>, String> {
        let mut found = BTreeMap::new();
        let mut cursor = Some(String::new());
        while let Some(position) = cursor {
            let path = format!("/v1/kv/{}?limit=1000&timeout=2s{query}{position}", self.keyspace);
            let reply =
                node.try_http_request("GET", &path, &[], b"").map_err(|it| it.to_string())?;
            if reply.status != 200 {
                return Err(reply.text());
            }
            let page = reply.json();
            for row in page["rows"].as_array().expect("a list") {
                let key = row["key"].as_str().expect("a key");
                let value = row["value"].as_str().map(str::to_owned);
                let was_written = self.history.get(key).is_some_and(|all| all.contains(&value));
                assert!(was_written && value.is_some(), "never written: {row}");
                found.insert(key.to_owned(), value);
            }
            cursor = page["cursor"].as_str().map(|cursor| format!("&cursor={cursor}"));
        }
        let is_lost =
            |(key, all): &(&String, &Vec<_>)| all.last() != found.get(*key).or(Some(&None));
        Ok(self.history.iter().filter(is_lost).map(|(key, _)| key.as_str()).collect())
    }
}
