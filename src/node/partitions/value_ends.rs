//! Searches strong partitions that this node leads for values that end.
//!
//! Leaders end values in time whose ends they know ([`Ends`](crate::protocol::group::ends::Ends)).
//! They have not applied all rows themselves: some are from before the node's start, or came with
//! a snapshot. So a partition is searched when this node first leads it afterwards, and not at
//! each change of its leader. Of very many ends a leader keeps only the next ones. Such a partition
//! is searched again when the first of the others has come.

use std::sync::Arc;
use std::time::Duration;

use crate::config::Limits;
use crate::node::context::env::run_blocking;
use crate::node::raft::begin::GroupHandles;
use crate::node::raft::gateway::Event;
use crate::node::raft::strong::Strong;
use crate::node::replica::ownership_check::OwnershipCheck;
use crate::protocol::group::command::Action;
use crate::protocol::group::ends::{End, Search};
use crate::protocol::kv::{Operation, Request, RequestOptions};
use crate::protocol::message::Class;
use crate::protocol::system::keyspace::Mode;
use crate::types::{GroupId, Key, Record};

/// How often it is looked which partitions have to be searched. The driver's census, which tells
/// it, is half a second old at most.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// How long to rest after rows could not be read, before anything is searched again.
const REST: Duration = Duration::from_secs(10);

/// Bytes of rows that are looked at in one turn of a blocking thread.
const TURN_BYTES: usize = 64 << 10;

/// Searches one partition after the other, each when its time has come, and rests for as long as
/// that took: where very many values end all the time, a search is due again at once.
pub(crate) async fn run(gate: Arc<OwnershipCheck>, groups: GroupHandles) {
    let env = &gate.env;
    let gateway = &groups.gateway;
    loop {
        let began = env.now();
        for group in gateway.census().ends_unsearched {
            // Others may lead it by the time that its turn comes.
            if gateway.leader(group) != Some(gate.own) {
                continue;
            }
            // A snapshot that is installed from now on has it searched once more.
            gateway.push(Event::Ends(group, Search::Begun));
            if !search(&gate, &groups, group).await {
                gateway.push(Event::Ends(group, Search::Failed));
                env.sleep_until(env.now() + REST).await;
            }
        }
        let now = env.now();
        env.sleep_until(now + LOOK_INTERVAL.max(now.since(began))).await;
    }
}

/// Searches a partition; false if some of its rows cannot be read now.
async fn search(gate: &OwnershipCheck, groups: &GroupHandles, group: GroupId) -> bool {
    let Some(state) = groups.gateway.system() else { return false };
    let topology = gate.topology.load();
    let limits = Limits::default();
    let client = &*groups.client;
    let clock = &*gate.replica.clock;
    let timeout = limits.request_timeout;
    let tell = |found| groups.gateway.push(Event::Ends(group, Search::Found(found)));
    for keyspace in state.keyspaces().filter(|keyspace| keyspace.mode == Mode::Strong) {
        let strong =
            Strong { client, clock, limits: &limits, timeout, ring: &topology.ring, keyspace };
        let place = (keyspace.id, group.partition());
        let mut after = None::<Key>;
        loop {
            gate.replica.admission.wait(Class::AntiEntropy).await;
            let store = Arc::clone(&gate.replica.store);
            let from = after.take();
            let scan = move || store.scan(place, from.as_ref(), TURN_BYTES);
            let page = match run_blocking(&*gate.env, scan).await {
                Ok(page) => page,
                Err(error) => {
                    tracing::warn!(%group, %error, "rows cannot be searched for values that end");
                    return false;
                }
            };
            let end = |(key, record): &(Key, Record)| {
                let end = record.expires_at.filter(|_| record.value.is_some())?;
                Some((end, keyspace.id, key.clone()))
            };
            let now_ms = clock.time_ms();
            let (ended, next): (Vec<End>, Vec<End>) =
                page.rows.iter().filter_map(end).partition(|(end, ..)| end.0 <= now_ms);
            if !next.is_empty() {
                tell(next);
            }
            // There may be very many, so they are met here, at the pace of the search.
            if !end_values(&strong, &ended).await {
                tell(ended);
            }
            after = page.rows.last().map(|(key, _)| key.clone());
            if page.done || after.is_none() {
                break;
            }
        }
    }
    true
}

/// Has tombstones take the places of ended values, and says whether that is done. An entry of the
/// group's log does it, so no replica lets go of what another one still has.
async fn end_values(strong: &Strong<'_>, ended: &[End]) -> bool {
    let Some((_, _, key)) = ended.first() else { return true };
    let key = key.clone();
    let options = RequestOptions::default();
    // Whoever meets an ended value leaves a tombstone. A read leaves another value alone.
    let meet = |(_, _, key): &End| (key.clone(), Action::Read);
    let operation = Operation::Transact(ended.iter().map(meet).collect());
    strong.serve(Request { key, operation, options }).await.is_ok()
}
