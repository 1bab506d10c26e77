//! Collects the usage of the keyspaces that have a quota from all nodes.
//!
//! Every node needs the totals, because it may coordinate writes to a keyspace of which it stores
//! little or nothing. No messages are sent while no keyspace has a quota.

use std::collections::BTreeMap;
use std::sync::Weak;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::codec::{Format, Reader};
use coterie_core::types::KeyspaceId;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use crate::context::quotas::MeasuredUsage;
use crate::dispatcher::ClusterComponents;
use crate::service::report::ReportService;
use crate::service::report::collect::request_report;

/// The body of a report request for the usage.
pub(super) const USAGE_REQUEST: &[u8] = b"usage";

/// The pause between two collections in a small cluster.
const MIN_INTERVAL: Duration = Duration::from_secs(1);

/// The pause for each node, which bounds the rate of messages in a large cluster.
const INTERVAL_PER_NODE: Duration = Duration::from_millis(50);

const FORMAT: Format = Format { name: "a usage report", version: 1 };

type UsageReport = BTreeMap<KeyspaceId, MeasuredUsage>;

/// Collects the usage periodically until the service is dropped.
pub(super) async fn run(service: Weak<ReportService>) {
    while let Some(service) = service.upgrade() {
        let Some(attached) = service.cluster.attached() else { return };
        if !service.local.quotas.is_empty() {
            collect_usage(&service, attached).await;
        }
        let nodes = attached.topology.load().up.len() as u32;
        let env = &service.local.env;
        let sleep = env.sleep_until(env.now() + MIN_INTERVAL.max(INTERVAL_PER_NODE * nodes));
        drop(service);
        sleep.await;
    }
}

async fn collect_usage(service: &ReportService, attached: &ClusterComponents) {
    let mut peers = attached.topology.load().up.clone();
    peers.remove(&attached.ownership.local_id);
    let mut replies: FuturesUnordered<_> =
        peers.into_iter().map(|peer| request_report(attached, peer, USAGE_REQUEST)).collect();
    let mut total = local_usage(service);
    while let Some(reply) = replies.next().await {
        let report = reply.and_then(|body| FORMAT.decode::<UsageReport>(Reader::new(&body)).ok());
        for (keyspace, measured) in report.unwrap_or_default() {
            total.entry(keyspace).or_default().merge(measured);
        }
    }
    for (keyspace, measured) in total {
        service.local.quotas.set_usage(keyspace, measured);
    }
}

/// Returns the response to a [`USAGE_REQUEST`].
pub(super) fn encode_local_usage(service: &ReportService) -> Bytes {
    FORMAT.encode(&local_usage(service))
}

/// Returns the usage of the partitions that this node stores, and of the shards that it leads.
fn local_usage(service: &ReportService) -> UsageReport {
    let mut report = UsageReport::new();
    let Ok(attached) = service.cluster.require_cluster_components() else { return report };
    for (keyspace, evicted_keys) in service.local.quotas.locally_evicted_keys() {
        let partitions = service.sizes.usage_by_partition(keyspace);
        report.insert(keyspace, MeasuredUsage { partitions, evicted_keys });
    }
    for (group, bytes) in attached.groups.gateway.stats().used_bytes {
        report.entry(group.keyspace).or_default().partitions.insert(group.shard, bytes);
    }
    report
}
