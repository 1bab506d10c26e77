//! Reports lost broadcast messages to the nodes that missed them, which evict their subscribers.

use std::sync::Arc;
use std::time::Duration;

use coterie_core::load::admission::TrafficClass;
use coterie_core::message::{Broadcast, Message};
use futures_util::future::join_all;

use crate::broadcast::gaps::{Gap, NOTICE_NAMESPACE};
use crate::context::progress::idle;
use crate::dispatcher::{ClusterComponents, Dispatcher};

/// How long a node waits for the acknowledgement of a notice before it sends another.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(1);

/// The pause between two rounds of reports. An eviction visits every subscription of a node.
const REPORT_INTERVAL: Duration = Duration::from_millis(100);

/// Reports each gap until its node has acknowledged it, or is no longer a member.
pub(crate) async fn report_broadcast_gaps(dispatcher: Arc<Dispatcher>) {
    let Some(attached) = dispatcher.attached.get() else { return };
    let env = &attached.ownership.env;
    loop {
        let gaps = idle(attached.subscriptions.gaps.take()).await;
        join_all(gaps.into_iter().map(|gap| report(attached, gap))).await;
        env.sleep_until(env.now() + REPORT_INTERVAL).await;
    }
}

async fn report(attached: &ClusterComponents, gap: Gap) {
    if gap.node == attached.ownership.local_id {
        return attached.subscriptions.evict_all(gap.namespace);
    }
    let notice = |request| {
        let operation = gap.notice();
        Message::Broadcast(Box::new(Broadcast { request, namespace: NOTICE_NAMESPACE, operation }))
    };
    let is_acknowledged = match attached.calls.send(gap.node, TrafficClass::Client, notice) {
        Ok(call) => matches!(
            attached.calls.wait_for_reply(call, NOTICE_TIMEOUT).await,
            Ok(Message::BroadcastReply(_))
        ),
        Err(_) => false,
    };
    if !is_acknowledged && attached.topology.load().members.contains(&gap.node) {
        attached.subscriptions.gaps.add(gap);
    }
}
