//! The operations that need a cluster of their own: its start, and the join of a node.

use std::time::Duration;

use anyhow::Result;

use crate::compare::breadth::endpoint::{Endpoint, concurrently};
use crate::compare::breadth::key_set::KeySet;
use crate::compare::breadth::site::{Site, timed};
use crate::compare::cluster::BenchCluster;
use crate::compare::plan::Product;
use crate::size::cluster::{NodeOptions, OperatedCluster};

const KEYS_PER_KEYSPACE: u32 = 10;
const CREATE_CALLERS: usize = 8;
/// How long to wait for background work before and after a join.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(5);

async fn start_coterie(site: &Site) -> Result<OperatedCluster> {
    let binary = site.binary.clone();
    let flags = vec![site.engine.flag()];
    OperatedCluster::start(NodeOptions { binary, flags, hard_limit_mib: None, preload: None }).await
}

/// Returns the time until all servers of a new cluster are ready.
pub(super) async fn start(site: &Site) -> Result<Duration> {
    Ok(if site.endpoint.is_etcd() {
        timed(BenchCluster::start(Product::Etcd, &site.binary, &[])).await?.0
    } else {
        timed(start_coterie(site)).await?.0
    })
}

/// Returns the CPU time of all nodes while a fourth one starts and joins. The cluster has ten keys
/// for each unit of the size, in as many keyspaces or in one.
pub(super) async fn join(site: &Site, is_spread: bool) -> Result<Duration> {
    let mut cluster = start_coterie(site).await?;
    let count = if is_spread { site.size } else { 1 };
    let names: Vec<String> = (0..count).map(|number| format!("data-{number}")).collect();
    let keys = KeySet::new(site.size * KEYS_PER_KEYSPACE / count);
    let endpoint = Endpoint::new(site.endpoint.product, cluster.addresses(), "")?;
    concurrently(CREATE_CALLERS, names.iter(), async |name| {
        cluster.cli(&["keyspace", "create", name]).await?;
        endpoint.with_keyspace(name).load(&keys).await
    })
    .await?;
    cluster.settle(SETTLE_TIMEOUT).await?;
    let before = cluster.cpu_time()?;
    cluster.join().await?;
    cluster.settle(SETTLE_TIMEOUT).await?;
    let cpu = cluster.cpu_time()?.saturating_sub(before);
    for name in &names {
        endpoint.with_keyspace(name).verify_count(&keys.prefix, keys.len).await?;
    }
    Ok(cpu)
}
