//! The connections to one keyspace, and the requests that Coterie and etcd have in common.

use std::cell::Cell;
use std::net::SocketAddr;

use anyhow::{Result, ensure};
use async_trait::async_trait;
use bytes::Bytes;
use coterie_client::Client;
use coterie_proto::v1::kv_client::KvClient;
use futures_util::{StreamExt, TryStreamExt, stream};
use tonic::transport::Channel;

use crate::compare::breadth::grpc::{CoterieGrpc, EtcdGrpc};
use crate::compare::breadth::key_set::{Entry, KeySet};
use crate::compare::cluster::grpc_channel;
use crate::compare::etcd::EtcdClient;
use crate::compare::plan::Product;
use crate::process::wait_until;

/// Keys are loaded in batches of at most this many keys and bytes.
const MAX_LOAD_KEYS: usize = 500;
const MAX_LOAD_BYTES: usize = 1 << 20;
const LOAD_CALLERS: usize = 4;

/// A key-value store, through one protocol.
#[async_trait(?Send)]
pub(super) trait Store {
    async fn put(&self, entry: Entry) -> Result<()>;
    /// Fails if the key is missing.
    async fn get(&self, key: String) -> Result<Bytes>;
    async fn put_many(&self, entries: Vec<Entry>) -> Result<()>;
    /// Omits missing keys.
    async fn get_many(&self, keys: Vec<String>) -> Result<Vec<Entry>>;
    /// Returns the first `limit` entries with a prefix, or all of them if `limit` is 0.
    async fn list(&self, prefix: &str, limit: u32) -> Result<Vec<Entry>>;
    async fn count(&self, prefix: &str) -> Result<u64>;
    /// Returns the number of deleted keys.
    async fn delete_prefix(&self, prefix: &str) -> Result<u64>;
}

/// One keyspace of a cluster. Requests go to its servers in turn.
#[derive(Clone)]
pub(super) struct Endpoint {
    pub(super) product: Product,
    pub(super) servers: Vec<SocketAddr>,
    /// The name of a keyspace, or the number of a Valkey database. etcd has only prefixes.
    pub(super) keyspace: String,
    channels: Vec<Channel>,
    turn: Cell<usize>,
}

impl Endpoint {
    pub(super) fn new(product: Product, servers: Vec<SocketAddr>, keyspace: &str) -> Result<Self> {
        let channels = servers.iter().copied().map(grpc_channel).collect::<Result<_>>()?;
        Ok(Endpoint {
            product,
            servers,
            keyspace: keyspace.to_owned(),
            channels,
            turn: Cell::new(0),
        })
    }

    /// Returns another keyspace, which shares the connections of this one.
    pub(super) fn with_keyspace(&self, keyspace: &str) -> Endpoint {
        Endpoint { keyspace: keyspace.to_owned(), ..self.clone() }
    }

    pub(super) fn is_etcd(&self) -> bool {
        self.product == Product::Etcd
    }

    fn next_turn(&self) -> usize {
        self.turn.replace(self.turn.get() + 1) % self.servers.len()
    }

    pub(super) fn next_server(&self) -> SocketAddr {
        self.servers[self.next_turn()]
    }

    pub(super) fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channels[self.next_turn()].clone()).max_decoding_message_size(usize::MAX)
    }

    pub(super) fn etcd(&self) -> EtcdClient {
        EtcdClient::new(self.channels[self.next_turn()].clone())
    }

    /// Returns a new Rust client that has discovered the cluster.
    pub(super) async fn rust_client(&self) -> Result<coterie_client::Keyspace> {
        let nodes = self.servers.iter().map(SocketAddr::to_string);
        let keyspace = Client::builder().nodes(nodes).connect()?.keyspace(&self.keyspace);
        keyspace.delete("warm-up").await?;
        Ok(keyspace)
    }

    pub(super) fn grpc(&self) -> Box<dyn Store + '_> {
        if self.is_etcd() { Box::new(EtcdGrpc(self)) } else { Box::new(CoterieGrpc(self)) }
    }

    /// Writes all keys in batches. Retries a batch that is rejected because of overload.
    pub(super) async fn load(&self, keys: &KeySet) -> Result<()> {
        let store = &self.grpc();
        let batch = MAX_LOAD_KEYS.min(MAX_LOAD_BYTES / keys.value_bytes) as u32;
        concurrently(LOAD_CALLERS, keys.chunks(batch), async |indexes| {
            let write = async || store.put_many(keys.entries(indexes.clone())).await;
            wait_until("a batch is loaded", write).await
        })
        .await
    }

    pub(super) async fn verify_count(&self, prefix: &str, expected: u32) -> Result<()> {
        let count = self.grpc().count(prefix).await?;
        ensure!(count == u64::from(expected), "counted {count} keys; expected {expected}");
        Ok(())
    }
}

/// Calls `work` for each item, with at most `callers` calls in flight.
pub(super) async fn concurrently<T>(
    callers: usize,
    items: impl Iterator<Item = T>,
    work: impl AsyncFn(T) -> Result<()>,
) -> Result<()> {
    stream::iter(items).map(|item| work(item)).buffer_unordered(callers).try_collect().await
}
