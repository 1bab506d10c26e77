//! The clusters of one suite: one for each product and stage. Clusters and data are created when
//! they are first needed.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use coterie_net::tls::public::http_client_builder;

use crate::compare::breadth::endpoint::Endpoint;
use crate::compare::breadth::key_set::KeySet;
use crate::compare::breadth::site::{Interface, Site};
use crate::compare::breadth::{Args, cli, redis};
use crate::compare::cluster::{BenchCluster, find_leader, settle_all};
use crate::compare::plan::{KeyspaceKind, Product};
use crate::process::wait_until;

const LARGE_VALUE_BYTES: usize = 10_000;
const FIELD_VALUE_BYTES: usize = 16;
/// How long to wait for background work after a load or a long operation.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(3);

/// The contents of a keyspace. Operations with the same data and size share one keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Data {
    /// The operation starts its own cluster.
    NoCluster,
    /// Only what operations write under new prefixes.
    Scratch,
    /// Keys with values of 100 bytes.
    Rows,
    /// The same, with a change feed.
    Feed,
    /// Keys with values of 10 kB.
    LargeRows,
    /// Deleted keys, followed by one that remains.
    Queue,
    /// One record or hash.
    Fields,
    List,
    SortedSet,
}

struct Deployment {
    cluster: BenchCluster,
    endpoint: Endpoint,
    loaded: BTreeMap<(Data, Option<KeyspaceKind>, u32), (String, KeySet)>,
    keyspace_count: u32,
}

pub(super) struct Testbed<'a> {
    args: &'a Args,
    binaries: &'a BTreeMap<Product, PathBuf>,
    deployments: BTreeMap<(Product, usize), Deployment>,
    /// Whether a load or a long operation may have left background work.
    pub(super) is_busy: bool,
}

impl<'a> Testbed<'a> {
    pub(super) fn new(args: &'a Args, binaries: &'a BTreeMap<Product, PathBuf>) -> Self {
        Testbed { args, binaries, deployments: BTreeMap::new(), is_busy: false }
    }

    /// Returns a site whose keyspace holds `data`. `mode` is `None` for etcd and Valkey.
    pub(super) async fn prepare(
        &mut self,
        product: Product,
        stage: usize,
        interface: Interface,
        mode: Option<KeyspaceKind>,
        data: Data,
        size: u32,
    ) -> Result<Site> {
        let python = match product {
            Product::Baseline => self.args.baseline_python.clone(),
            _ => Some(self.args.python.clone()),
        };
        let mut site = Site {
            endpoint: Endpoint::new(product, Vec::new(), "")?,
            interface,
            size,
            keys: KeySet::new(size),
            binary: self.binaries[&product].clone(),
            engine: self.args.engine,
            python,
            directory: tempfile::Builder::new().prefix("coterie-bench-").tempdir()?,
            http: http_client_builder(Vec::new()).no_proxy().build()?,
            connections: Vec::new(),
            interpreter: None,
            peak_kib: None,
        };
        if data == Data::NoCluster {
            return Ok(site);
        }
        let deployment = self.deployment(product, stage).await?;
        let identity = (data, mode, if data == Data::Scratch { 0 } else { size });
        if let Some((keyspace, keys)) = deployment.loaded.get(&identity) {
            site.endpoint = deployment.endpoint.with_keyspace(keyspace);
            site.keys = keys.clone();
        } else {
            deployment.keyspace_count += 1;
            let number = deployment.keyspace_count;
            let keyspace = mode.map_or(number.to_string(), |_| format!("data-{number}"));
            site.endpoint = deployment.endpoint.with_keyspace(&keyspace);
            let loaded = load(&mut site, mode, data).await;
            deployment
                .loaded
                .extend(loaded.is_ok().then(|| (identity, (keyspace, site.keys.clone()))));
            self.is_busy = true;
            self.check_running(product, stage).and(loaded).context("cannot load the data")?;
        }
        // As with Valkey, the client of a database connects to the node that executes its commands.
        if mode == Some(KeyspaceKind::Database) {
            let Endpoint { servers, keyspace, .. } = &site.endpoint;
            let find = async || find_leader(servers[0], keyspace, "any").await;
            let leader = wait_until("the database has a leader", find).await?;
            site.endpoint.servers.sort_by_key(|server| *server != leader);
        }
        site.connections.clear();
        Ok(site)
    }

    async fn deployment(&mut self, product: Product, stage: usize) -> Result<&mut Deployment> {
        let entry = match self.deployments.entry((product, stage)) {
            Entry::Occupied(entry) => return Ok(entry.into_mut()),
            Entry::Vacant(entry) => entry,
        };
        let engine = self.args.engine.flag();
        let flags: &[&str] = match product {
            // The default limit is 128. Coterie's is 1,000.
            Product::Etcd => &["--max-txn-ops=1000"],
            // This only shortens the start.
            Product::Valkey => &["--repl-diskless-sync-delay", "0"],
            _ => &[&engine],
        };
        let cluster = BenchCluster::start(product, &self.binaries[&product], flags).await;
        let cluster = cluster.with_context(|| format!("cannot start {}", product.name()))?;
        let mut servers = cluster.addresses();
        if product == Product::Valkey {
            servers.truncate(1);
        }
        let endpoint = Endpoint::new(product, servers, "")?;
        Ok(entry.insert(Deployment {
            cluster,
            endpoint,
            loaded: BTreeMap::new(),
            keyspace_count: 0,
        }))
    }

    /// If a server has exited, fails and discards its cluster, so that the next operation gets a new
    /// one.
    pub(super) fn check_running(&mut self, product: Product, stage: usize) -> Result<()> {
        let Some(deployment) = self.deployments.get_mut(&(product, stage)) else { return Ok(()) };
        let result = deployment.cluster.check_running();
        if result.is_err() {
            self.deployments.remove(&(product, stage));
        }
        result
    }

    /// Waits for the background work of all clusters, because they share the machine.
    pub(super) async fn settle(&mut self) -> Result<()> {
        if !std::mem::take(&mut self.is_busy) {
            return Ok(());
        }
        let mut running: Vec<&BenchCluster> = Vec::new();
        for deployment in self.deployments.values_mut() {
            // A cluster that has lost a server fails in its own next turn.
            if deployment.cluster.check_running().is_ok() {
                running.push(&deployment.cluster);
            }
        }
        settle_all(&running, SETTLE_TIMEOUT).await
    }
}

/// Creates the keyspace of a site, and writes its data.
async fn load(site: &mut Site, mode: Option<KeyspaceKind>, data: Data) -> Result<()> {
    if let Some(mode) = mode {
        let mut flags = match mode {
            KeyspaceKind::Quorum if data == Data::Fields => vec!["--merge=record"],
            KeyspaceKind::Quorum => vec![],
            KeyspaceKind::Strong => vec!["--mode=strong"],
            KeyspaceKind::Database => vec!["--mode=strong", "--shards=1"],
        };
        flags.extend((data == Data::Feed).then_some("--feed-retention=1h"));
        cli::create_keyspace(site, &site.endpoint.keyspace, &flags).await?;
    }
    match data {
        Data::LargeRows => site.keys.value_bytes = LARGE_VALUE_BYTES,
        Data::Fields => site.keys.value_bytes = FIELD_VALUE_BYTES,
        _ => {}
    }
    match data {
        Data::NoCluster | Data::Scratch => Ok(()),
        Data::Rows | Data::Feed | Data::LargeRows if site.endpoint.product == Product::Valkey => {
            redis::load_strings(site).await
        }
        Data::Rows | Data::Feed | Data::LargeRows => site.endpoint.load(&site.keys).await,
        Data::Queue => {
            site.endpoint.load(&site.keys).await?;
            let store = site.endpoint.grpc();
            store.delete_prefix(&site.keys.prefix).await?;
            store.put(site.keys.entry(site.size)).await?;
            site.keys.len += 1;
            Ok(())
        }
        Data::Fields => redis::load_hash(site).await,
        Data::List => redis::load_list(site).await,
        Data::SortedSet => redis::load_sorted_set(site).await,
    }
}
