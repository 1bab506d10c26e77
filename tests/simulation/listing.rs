//! A client that repeatedly lists the default keyspace in small pages, in either direction,
//! requesting each page from a random node.

use std::sync::Arc;
use std::time::Duration;

use coterie_core::types::level::Level;
use coterie_node::service::listing::{KeyPage, ListRequest, ListedRow};
use coterie_test_support::rng::SimRng;

use crate::cluster::{RESPONSE_TIMEOUT, SimCluster};
use crate::history::History;
use crate::invariants::permissions_are_enforced::{CLIENT, with_permission_check};
use crate::requests::RequestOptions;
use crate::run::RunKind;
use crate::workload::Workload;

/// The number of failed page requests after which the client abandons its current pass over the
/// keyspace.
const MAX_ATTEMPTS: usize = 8;

/// The rows that one complete listing of the keyspace returned, across all of its pages.
#[derive(Clone, Debug)]
pub(crate) struct ListResult {
    /// The region in which all pages were requested at LOCAL_QUORUM, or `None` for a listing at
    /// QUORUM.
    pub(crate) region: Option<&'static str>,
    /// The logical time in the operation history at which the first page was requested.
    pub(crate) started_at: u64,
    /// The logical time in the operation history at which the last page was received.
    pub(crate) completed_at: u64,
    /// The rows in the order in which they were returned, reversed for a reverse listing.
    pub(crate) rows: Vec<ListedRow>,
}

/// The number of keys added to the workload in runs with a listing client, so that each partition
/// has a few keys to list.
const LISTED_KEYS: usize = 40;

/// Replaces [`LISTED_KEYS`] in runs with regions, which have fewer partitions and slower requests.
const LISTED_KEYS_WITH_REGIONS: usize = 8;

/// Randomly decides whether this run has a client that lists keys, and returns the decision. If it
/// does, adds keys to the workload. Uses a forked RNG, so that the choice does not affect other
/// random decisions.
pub(crate) fn maybe_enable_list_client(
    workload: &mut Workload,
    kind: RunKind,
    rng: &SimRng,
) -> bool {
    let lists = kind != RunKind::Strong && workload.clients > 0 && rng.fork("listings").chance(500);
    let added_keys = if kind == RunKind::Regions { LISTED_KEYS_WITH_REGIONS } else { LISTED_KEYS };
    workload.keys += if lists { added_keys } else { 0 };
    lists
}

/// Runs a client that repeatedly lists the keys of the default keyspace and records the results in
/// the history.
pub(crate) fn run_list_client(
    cluster: Arc<SimCluster>,
    history: Arc<History>,
    rng: &SimRng,
    workload: Workload,
) -> impl Future<Output = ()> + use<> {
    let rng = rng.fork("lister");
    CLIENT.scope(0, ListClient { cluster, history, rng, workload }.run())
}

/// A simulated client that repeatedly lists all keys of the default keyspace.
struct ListClient {
    cluster: Arc<SimCluster>,
    history: Arc<History>,
    rng: SimRng,
    workload: Workload,
}

impl ListClient {
    /// Lists the keyspace for about as long as the other clients run.
    async fn run(mut self) {
        for _ in 0..self.workload.operations_per_client / 2 {
            let think = self.rng.between(0, 2 * self.workload.max_think_ms);
            self.cluster.scheduler.sleep(Duration::from_millis(think)).await;
            if let Some(result) = self.list_all_pages().await {
                self.history.record_list(result);
            }
        }
    }

    async fn list_all_pages(&mut self) -> Option<ListResult> {
        let started_at = self.history.advance_logical_clock();
        let reverse = self.rng.chance(500);
        let regions = self.cluster.spec.geography.regions;
        let region = (!regions.is_empty() && self.rng.chance(600)).then(|| self.rng.pick(regions));
        let mut rows = Vec::new();
        let mut cursor = None;
        let mut attempts = 0;
        loop {
            match self.fetch_page(region, cursor.clone(), reverse).await {
                Some(page) => {
                    rows.extend(page.rows);
                    match page.cursor {
                        None => {
                            if reverse {
                                rows.reverse();
                            }
                            return Some(ListResult {
                                region,
                                started_at,
                                completed_at: self.history.advance_logical_clock(),
                                rows,
                            });
                        }
                        next => cursor = next,
                    }
                }
                None if attempts == MAX_ATTEMPTS => return None,
                None => {
                    attempts += 1;
                    self.cluster.scheduler.sleep(Duration::from_millis(300)).await;
                }
            }
        }
    }

    async fn fetch_page(
        &mut self,
        region: Option<&str>,
        cursor: Option<String>,
        reverse: bool,
    ) -> Option<KeyPage> {
        let (machine, level) = match region {
            Some(region) => {
                let machines = Vec::from_iter(self.cluster.machines_in(region));
                (self.rng.pick(&machines), Level::LocalQuorum)
            }
            None => (self.rng.random_index(self.cluster.spec.machines), Level::Quorum),
        };
        let limit = Some(self.rng.pick(&[1, 1, 2, 5]));
        let request = ListRequest { limit, cursor, reverse, ..ListRequest::default() };
        let timeout = Some(Duration::from_millis(1000));
        let options = RequestOptions { level: Some(level), timeout, ..Default::default() };
        let mut session = self.cluster.session(machine)?;
        let node = session.clone();
        self.cluster.log(format_args!("list request to {machine}: {request:?}"));
        let response = tokio::select! {
            biased;
            () = session.wait_for_crash() => None,
            page = with_permission_check(&node.node, node.node.listing.list_keys(request, options.into())) => Some(page),
            () = self.cluster.scheduler.sleep(RESPONSE_TIMEOUT) => None,
        };
        self.cluster.log(format_args!("list response: {response:?}"));
        response?.ok()
    }
}
