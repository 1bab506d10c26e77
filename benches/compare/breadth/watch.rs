//! Watches: the delay of an event, a snapshot, and the replay of recent changes.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use coterie_proto::v1;
use coterie_proto::v1::watch_response::Kind;
use tonic::Streaming;

use crate::compare::breadth::endpoint::Endpoint;
use crate::compare::breadth::key_set::{Entry, KeySet};
use crate::compare::breadth::site::{Site, Unavailable};
use crate::compare::etcd;
use crate::compare::plan::NODES;

/// A replay starts this long before its first write, to allow for the error of the cluster's time.
const SINCE_MARGIN: Duration = Duration::from_millis(100);

/// Where a watch starts.
#[derive(Clone, Copy, Default)]
struct Start {
    has_snapshot: bool,
    since_ms: u64,
    etcd_revision: u64,
}

enum Events {
    Coterie(Streaming<v1::WatchResponse>),
    Etcd(Streaming<etcd::WatchResponse>),
}

/// A watch of a set of keys, which verifies each event.
struct Watch<'a> {
    events: Events,
    keys: &'a KeySet,
    is_seen: Vec<bool>,
    /// The number of distinct keys that were reported. A quorum keyspace may repeat events.
    seen: u32,
    is_snapshot_complete: bool,
}

impl<'a> Watch<'a> {
    /// Returns once the server has established the watch.
    async fn open(endpoint: &Endpoint, keys: &'a KeySet, start: Start) -> Result<Watch<'a>> {
        let events = if endpoint.is_etcd() {
            Events::Etcd(endpoint.etcd().watch(&keys.prefix, start.etcd_revision).await?)
        } else {
            let request = v1::WatchRequest {
                keyspace: endpoint.keyspace.clone(),
                selection: Some(v1::watch_request::Selection::Prefix(keys.prefix.clone())),
                snapshot: start.has_snapshot,
                since_ms: start.since_ms,
                ..Default::default()
            };
            let mut stream = endpoint.kv().watch(request).await?.into_inner();
            let first = stream.message().await?.and_then(|message| message.kind);
            let Some(Kind::Created(created)) = first else {
                bail!("the watch began with {first:?}")
            };
            let is_ignored = start.since_ms > 0 && created.start_time_ms == 0;
            ensure!(!is_ignored, Unavailable("the node ignores `since_ms`".to_owned()));
            Events::Coterie(stream)
        };
        let is_seen = vec![false; keys.len as usize];
        Ok(Watch { events, keys, is_seen, seen: 0, is_snapshot_complete: false })
    }

    async fn receive(&mut self) -> Result<()> {
        let mut entries: Vec<Entry> = Vec::new();
        match &mut self.events {
            Events::Etcd(stream) => {
                let events = stream.message().await?.context("the watch ended")?.events;
                entries
                    .extend(events.into_iter().filter_map(|it| it.kv).map(|it| (it.key, it.value)));
            }
            Events::Coterie(stream) => {
                match stream.message().await?.context("the watch ended")?.kind {
                    Some(Kind::Changes(changes)) => {
                        let value = |data: Option<_>| data.map(Bytes::from).unwrap_or_default();
                        entries
                            .extend(changes.events.into_iter().map(|it| (it.key, value(it.data))));
                    }
                    Some(Kind::SnapshotComplete(_)) => self.is_snapshot_complete = true,
                    Some(Kind::Lost(lost)) => bail!("the watch was lost: {}", lost.reason),
                    _ => {}
                }
            }
        }
        for entry in &entries {
            let is_seen = &mut self.is_seen[self.keys.identify(entry)? as usize];
            self.seen += u32::from(!std::mem::replace(is_seen, true));
        }
        Ok(())
    }

    async fn wait_for_keys(&mut self, count: u32) -> Result<()> {
        while self.seen < count {
            self.receive().await?;
        }
        Ok(())
    }
}

/// Returns the mean time from sending a write to receiving its event, over all pairs of the server
/// that receives the write and the server that is watched. A median could hide slow followers.
pub(super) async fn event_delay(site: &Site) -> Result<Duration> {
    // A separate endpoint has its own turn, so both visit every server.
    let watched = site.endpoint.clone();
    let store = site.endpoint.grpc();
    let mut delays = Vec::new();
    for _ in 0..NODES {
        let keys = KeySet::new(NODES as u32);
        let mut watch = Watch::open(&watched, &keys, Start::default()).await?;
        for index in 0..keys.len {
            let started = Instant::now();
            let event = async { watch.wait_for_keys(index + 1).await.map(|()| started.elapsed()) };
            delays.push(tokio::try_join!(store.put(keys.entry(index)), event)?.1);
        }
    }
    Ok(delays.iter().sum::<Duration>() / delays.len() as u32)
}

/// Receives all current values. With etcd, that is a read of the range followed by a watch.
pub(super) async fn snapshot(site: &Site) -> Result<Duration> {
    let started = Instant::now();
    if site.endpoint.is_etcd() {
        site.keys.verify(&site.endpoint.grpc().list(&site.keys.prefix, 0).await?, 0..site.size)?;
        Watch::open(&site.endpoint, &site.keys, Start::default()).await?;
        return Ok(started.elapsed());
    }
    let start = Start { has_snapshot: true, ..Start::default() };
    let mut watch = Watch::open(&site.endpoint, &site.keys, start).await?;
    while !watch.is_snapshot_complete {
        watch.receive().await?;
    }
    ensure!(watch.seen == site.size, "the snapshot has {} of {} keys", watch.seen, site.size);
    Ok(started.elapsed())
}

/// Writes keys, and then receives them from a watch that starts before the first write.
pub(super) async fn replay(site: &Site) -> Result<Duration> {
    let keys = KeySet::new(site.size);
    let mut start = Start::default();
    if site.endpoint.is_etcd() {
        start.etcd_revision = site.endpoint.etcd().revision().await? + 1;
    }
    let before_writes = Instant::now();
    site.endpoint.load(&keys).await?;
    start.since_ms = (before_writes.elapsed() + SINCE_MARGIN).as_millis().try_into()?;
    let started = Instant::now();
    Watch::open(&site.endpoint, &keys, start).await?.wait_for_keys(keys.len).await?;
    Ok(started.elapsed())
}
