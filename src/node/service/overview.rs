//! Gathers the overview of the cluster: makes this node's report, and asks the members for theirs.
//!
//! A task samples the node's counters every two seconds. All else is read when somebody asks.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;

use crate::backup::BackupProgress;
use crate::node::context::status::MemberStatus;
use crate::node::service::report::{self, quorums};
use crate::node::service::{Attached, Node};
use crate::overview::load::{Counters, SAMPLE_INTERVAL};
use crate::overview::work::Reading;
use crate::overview::{KeyspaceReport, NodeReport, Overview};
use crate::protocol::compatibility::ProtocolVersion;
use crate::protocol::message::{Chore, Class, Message};
use crate::protocol::system::keyspace::Mode;
use crate::types::NodeId;

/// How long a member's report is waited for.
const REPORT_TIME_MAX: Duration = Duration::from_secs(1);

/// The first protocol version in which nodes answer a request for their report.
const REPORTS_SINCE: ProtocolVersion = ProtocolVersion(11);

/// The body of a request for a report with its history. Any other body asks for one without.
const WITH_HISTORY: &[u8] = b"history";

impl Node {
    /// The whole cluster at a glance. Takes a second if a member does not answer.
    pub(crate) async fn overview(&self, with_history: bool) -> Overview {
        let cluster = self.local.identity.get().cluster;
        let mut overview = Overview {
            cluster_id: cluster.map(|it| it.cluster_id.to_string()).unwrap_or_default(),
            answered_by: self.config.name.clone(),
            ..Overview::default()
        };
        if let Ok(attached) = self.attached() {
            let members = report::members(self, attached);
            let ids: Vec<NodeId> = members.iter().map(|member| member.node_id).collect();
            let each = members.into_iter().map(|member| self.ask(attached, member, with_history));
            overview.nodes = join_all(each).await;
            // The quorums go by these very answers, so that no line contradicts another.
            let those = |fits: fn(&NodeReport) -> bool| {
                let fitting = ids.iter().zip(&overview.nodes).filter(|(_, node)| fits(node));
                fitting.map(|(id, _)| *id).collect()
            };
            let up = those(|node| node.state == "up");
            let writers = those(|node| node.state == "up" && !node.disk_full && !node.failed);
            let (quorums, shortages) = quorums::among(self, attached, up, writers);
            let topology = attached.topology.load();
            overview = Overview {
                epoch: topology.epoch.0,
                protocol_version: topology.state.version().0,
                partitions: quorums.partitions,
                partitions_readable: quorums.readable,
                partitions_writable: quorums.writable,
                shortages,
                ..overview
            };
        }
        let own = self.local.identity.node_id().to_string();
        if !overview.nodes.iter().any(|node| node.node_id == own) {
            overview.nodes.push(self.report(with_history));
        }
        overview.conclude(&own);
        overview
    }

    /// A member as this node knows it, with its own report if it gives one.
    async fn ask(
        &self,
        attached: &Attached,
        member: MemberStatus,
        with_history: bool,
    ) -> NodeReport {
        let id = member.node_id;
        let speaks = attached.members.sighting(id).map(|sighting| sighting.facts.speaks);
        let (state, report) = match speaks {
            _ if member.is_self => ("up", Some(self.report(with_history))),
            _ if !member.connected => ("down", None),
            Some(older) if older < REPORTS_SINCE => ("up", None),
            _ => {
                let body = Bytes::from_static(if with_history { WITH_HISTORY } else { b"" });
                let question = |request| Message::Report(Chore { request, body });
                let reply = match attached.calls.send(id, Class::Client, question) {
                    Ok(call) => attached.calls.reply(call, REPORT_TIME_MAX).await,
                    Err(refusal) => Err(refusal),
                };
                match reply {
                    Ok(Message::ReportReply(reply)) => ("up", NodeReport::from_bytes(&reply.body)),
                    _ if attached.transport.is_connected(id) => ("silent", None),
                    _ => ("down", None),
                }
            }
        };
        NodeReport {
            node_id: id.to_string(),
            name: member.name,
            zone: member.zone,
            client_address: member.client_address.to_string(),
            state: state.to_owned(),
            standing: member.standing.to_owned(),
            partitions: member.partitions,
            down_for_ms: attached.members.down_for(id).map(|time| time.as_millis() as u64),
            protocol_version: speaks.map_or(0, |version| version.0),
            ..report.unwrap_or_default()
        }
    }

    /// This node's report. It never waits for the disk, which may be what is wrong.
    fn report(&self, with_history: bool) -> NodeReport {
        let local = &self.local;
        let serving = self.serving();
        let facts = self.facts();
        let attached = self.attached().ok();
        let keyspaces = self.keyspace_reports();
        let (history, tracker) = &*self.samples.lock();
        let own = local.identity.node_id();
        let reached = attached.iter().flat_map(|attached| attached.transport.traffic());
        let reached: Vec<_> = reached.filter(|(id, it)| it.connected && *id != own).collect();
        let is_slow =
            |id| attached.is_some_and(|it| it.coordinator.latencies.pace(id, local.env.now()).slow);
        let hints = local.hint_log.targets().into_iter();
        NodeReport {
            node_id: own.to_string(),
            name: facts.name,
            zone: facts.zone,
            client_address: facts.client_address.to_string(),
            state: "up".to_owned(),
            program_version: env!("CARGO_PKG_VERSION").to_owned(),
            protocol_version: facts.speaks.0,
            uptime_ms: local.env.now().0 / 1000,
            ready: serving.ready,
            reason: if serving.ready { String::new() } else { serving.reason },
            failed: local.health.failure().is_some(),
            keys: keyspaces.iter().map(|it| it.keys).sum(),
            data_bytes: keyspaces.iter().map(|it| it.data_bytes).sum(),
            disk_used_bytes: local.store.engine_stats().disk_bytes
                + local.committer.wal_stats().bytes,
            disk_free_bytes: local.metrics.disk_free_bytes.get(),
            disk_reserve_bytes: local.live.disk_reserve_bytes.get(),
            disk_full: local.health.is_disk_full(),
            disk_sync_us: history.sync_us(),
            clock_error_ms: local.clock.fault_ms(),
            load: Some(history.loads.back().cloned().unwrap_or_default()),
            keyspaces,
            warnings: report::other_warnings(self, attached),
            reaches: reached.iter().map(|(id, _)| id.to_string()).collect(),
            finds_slow: reached
                .iter()
                .filter(|(id, _)| is_slow(*id))
                .map(|(id, _)| id.to_string())
                .collect(),
            keeps_bytes: hints.map(|kept| (kept.target.to_string(), kept.bytes)).collect(),
            work: tracker.work.clone(),
            history: history.loads.iter().filter(|_| with_history).cloned().collect(),
            ..NodeReport::default()
        }
    }

    /// The size and the load of each keyspace on this node.
    pub(crate) fn keyspace_reports(&self) -> Vec<KeyspaceReport> {
        let (Some(state), sizes) = (self.system(), self.sizes.by_keyspace()) else {
            return Vec::new();
        };
        let (history, _) = &*self.samples.lock();
        let each = state.keyspaces().map(|keyspace| {
            let (partitions, size) = sizes.get(&keyspace.id).copied().unwrap_or_default();
            let kind = match keyspace.mode {
                Mode::Quorum => keyspace.id.merge().name(),
                Mode::Strong => keyspace.mode.name(),
            };
            KeyspaceReport {
                name: keyspace.name.clone(),
                kind: kind.to_owned(),
                replicas: keyspace.replication.factor,
                partitions,
                keys: size.keys,
                data_bytes: size.bytes,
                load: Some(history.by_keyspace.get(&keyspace.name).cloned().unwrap_or_default()),
            }
        });
        each.collect()
    }

    /// Has the node answer requests for its report, sample its counters, and count its keys.
    pub(crate) fn start_reporting(self: &Arc<Self>) {
        let Some(attached) = self.dispatcher.attached.get() else { return };
        let node = Arc::downgrade(self);
        self.dispatcher.reporter.get_or_init(|| {
            Box::new(move |body| Some(node.upgrade()?.report(body == WITH_HISTORY).to_bytes()))
        });
        self.tasks.spawn_until_stop(sample(Arc::downgrade(self)));
        self.tasks.spawn_until_stop(Arc::clone(&self.sizes).run(Arc::clone(&attached.gate)));
    }

    /// Has the overview show the work at a backup for as long as somebody holds its progress.
    pub(crate) fn show_backup(&self, kind: &'static str, told: &Arc<Mutex<BackupProgress>>) {
        self.backup_runs.lock().push((kind, Arc::downgrade(told)));
    }

    fn take_sample(&self) {
        let metrics = &self.local.metrics;
        let now = self.local.env.now();
        let counters = Counters {
            at: now,
            requests: metrics.requests_by_keyspace().into_iter().collect(),
            syncs: metrics.wal_sync_totals(),
            is_syncing: self.local.committer.wal.is_locked(),
        };
        let readings = self.attached().map(|attached| self.work(attached)).unwrap_or_default();
        let (history, tracker) = &mut *self.samples.lock();
        history.note(counters);
        tracker.note(now, readings);
    }

    /// The state of all long work.
    fn work(&self, attached: &Attached) -> Vec<Reading> {
        let metrics = &self.local.metrics;
        let topology = attached.topology.load();
        let of_all = |kind, unit, left: usize, bytes| Reading {
            kind,
            unit,
            left: left as u64,
            bytes,
            ..Reading::default()
        };
        let own = |kind, unit, (left, total): (u64, u64), bytes| {
            let node = self.config.name.clone();
            Reading { kind, node, unit, left, total, bytes, ..Reading::default() }
        };
        let moving = topology.state.placing().unsettled(topology.state.partitions());
        let groups = self.transfers().map_or(0, |transfers| transfers.groups);
        let refills = self.local.health.is_rebuilding().then(|| attached.refill.progress());
        let refill = refills.map_or((0, 0), |(done, all)| ((all - done) as u64, all as u64));
        let is_drained = topology.drained.contains(&attached.gate.own);
        let led = if is_drained { metrics.groups_led.get() } else { 0 };
        let repaired = metrics.anti_entropy_tree_bytes.get() + metrics.anti_entropy_row_bytes.get();
        let mut readings = vec![
            of_all("transfer", "partitions", moving, metrics.transfer_bytes.get()),
            of_all("group_move", "groups", groups, 0),
            own("refill", "pieces", refill, metrics.refill_bytes.get()),
            own("drain", "leaders", (led, 0), 0),
            own("repair", "comparisons", attached.anti_entropy.repairs_left(), repaired),
        ];
        self.backup_runs.lock().retain(|(kind, told)| {
            let Some(told) = told.upgrade() else { return false };
            let BackupProgress { name, parts, parts_done, bytes, .. } = told.lock().clone();
            let steps = (parts.saturating_sub(parts_done), parts);
            readings.push(Reading { name, ..own(kind, "partitions", steps, bytes) });
            true
        });
        readings
    }
}

async fn sample(node: Weak<Node>) {
    while let Some(node) = node.upgrade() {
        node.take_sample();
        let rest = node.local.env.sleep_until(node.local.env.now() + SAMPLE_INTERVAL);
        drop(node);
        rest.await;
    }
}
