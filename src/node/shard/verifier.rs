//! Verifies this node's replicas of strong keyspaces, and repairs those that are corrupt.
//!
//! [`coterie_core::shard::verification`] defines the two checks. One task runs them for all
//! replicas of the node:
//!
//! * A replica is scanned after it starts or installs a snapshot, and then once per scrub interval.
//! * It is compared with the other voters once per anti-entropy interval, unless it has applied no
//!   entry since they last agreed.
//! * An on-demand repair does both immediately.
//! * A replica that has found an unreadable row during a request is corrupt without a scan.
//! * A backup scans the leader itself, and then requests a comparison.
//! * A leader is also scanned after a corrupt replica has requested a snapshot from it.
//!
//! Every node judges and rebuilds only its own replicas, so there is no coordinator.
//!
//! A follower postpones its rebuild, for at most an hour, while another voter is installing a
//! snapshot, or has a lower replica ID and is corrupt or unverified. Until then, it redirects reads
//! to the leader.
//!
//! A corrupt leader rejects backups, and sends snapshots only to learners, which have no rows to
//! lose and fail their first scan. A leader that cannot apply an entry because a row is unreadable
//! transfers its leadership at once, even to an unverified voter.
//!
//! A replica whose sessions are unreadable at startup cannot load its state machine, so it accepts
//! a snapshot from any leader that is not known to be corrupt. A replica whose applied state
//! precedes the start of its log has lost that row, and starts as corrupt, with its log and its
//! vote.

mod findings;
mod runs;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coterie_core::cluster::system::SystemState;
use coterie_core::message::{GroupRequest, GroupResponse};
use coterie_core::plant;
use coterie_core::shard::ForwardRejection;
use coterie_core::shard::command::{Command, Operation};
use coterie_core::shard::verification::{
    ReplicaReport, RowCondition, Verdict, is_shrink_safe, judge_replica, should_defer_rebuild,
    should_keep_values,
};
use coterie_core::types::{GroupId, LogIndex, Moment, ReplicaId};
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use self::findings::{Findings, describe_mismatch};
pub use self::runs::ShardRepairProgress;
use self::runs::{RepairRequest, RepairRuns, VerifyError};
use crate::context::env::run_blocking;
use crate::context::pacing::PacedRateLimiter;
use crate::machine::verification::{ReplicaSummary, ReplicaView, VerifyEvent};
use crate::overview::events::EventLog;
use crate::raft::client::GroupClient;
use crate::raft::events::DriverEvent;
use crate::replica::LocalNode;
use crate::shard::coordinator::commit_command;

/// How often the task looks for due checks. It is also the longest time for which the task works
/// before it looks for more urgent ones.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The delay before another attempt to verify or repair a replica.
const RETRY_BACKOFF: Duration = Duration::from_secs(1);

/// The delay before another attempt to repair a replica that needs an operator.
const PERMANENT_ERROR_BACKOFF: Duration = Duration::from_secs(10);

/// The minimum time between two rebuilds of a replica, in case a rebuild does not repair it.
const MIN_REBUILD_INTERVAL: Duration = Duration::from_secs(30);

/// How long a rebuild waits for the rebuilds of other replicas, in case those never finish.
const MAX_REBUILD_DELAY: Duration = Duration::from_secs(60 * 60);

/// The minimum time between a scan and the next one that a snapshot request causes.
const MIN_RESCAN_INTERVAL: Duration = Duration::from_secs(30);

/// How long a corrupt leader must be unable to commit before a loss can be accepted without the
/// voters that are down. A suspect leader counts as corrupt after the same time.
const MIN_BLOCKED_TIME: Duration = Duration::from_secs(20);

/// How long a replica that may lack tombstones waits for one that is not suspect to become the leader.
const MAX_TAKEOVER_DELAY: Duration = Duration::from_secs(20);

/// How long to wait for the digests of another replica.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// Smaller pages are not charged to the rate limit, so that scanning empty shards does not start
/// the sampling of scheduler lag.
const MIN_CHARGED_BYTES: u64 = 4 << 10;

/// The reason to check a replica, from the most to the least urgent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Reason {
    /// The replica has failed verification, or does not serve until it has passed.
    Finding,
    /// An operator has requested a repair.
    Repair,
    /// The replica has not been scanned since it started or installed a snapshot.
    FirstScan,
    /// The replica has been the source of a rebuild, which fails if the source has lost rows.
    Rescan,
    /// The replica leads a group that is waiting to remove voters.
    Shrink,
    Comparison,
    Scrub,
}

/// The verifier's record of one local replica.
#[derive(Debug, Default)]
struct Schedule {
    replica: Option<ReplicaId>,
    /// Whether a repair or a snapshot request has made a complete scan necessary.
    needs_scan: bool,
    /// Whether the scan must start again from the first row.
    needs_restart: bool,
    scanned_at: Moment,
    compared_at: Moment,
    /// The last log index at which all voters had the same digest.
    agreed_index: Option<LogIndex>,
    retry_at: Moment,
    /// The start of a rebuild that has not been followed by a successful verification.
    rebuild_started_at: Option<Moment>,
    /// Since when the rebuild has been waiting for that of another replica.
    deferred_since: Option<Moment>,
    /// Since when the replica has been a corrupt or suspect leader that cannot commit entries.
    blocked_since: Option<Moment>,
    /// Since when the suspect replica has been waiting for another one to become the leader.
    takeover_since: Option<Moment>,
    /// The value of [`ReplicaSummary::snapshot_requests`] at the start of the last rescan.
    snapshot_requests: u64,
}

/// One check that is due.
struct Check {
    reason: Reason,
    summary: ReplicaSummary,
    repair: Option<RepairRequest>,
}

/// Schedules the scans and comparisons of this node's replicas, and acts on their results.
pub(crate) struct ReplicaVerifier {
    local: Arc<LocalNode>,
    client: Arc<GroupClient>,
    rate: PacedRateLimiter,
    /// How often all rows of a replica are scanned. Zero disables scrubbing.
    scrub_interval: Duration,
    findings: Findings,
    runs: Mutex<RepairRuns>,
    wakeup: Notify,
}

impl ReplicaVerifier {
    pub(crate) fn new(
        local: &Arc<LocalNode>,
        client: &Arc<GroupClient>,
        node_name: String,
        events: Arc<EventLog>,
        scrub_interval: Duration,
    ) -> ReplicaVerifier {
        let bytes_per_second = &local.live.anti_entropy_read_bytes_per_second;
        ReplicaVerifier {
            local: Arc::clone(local),
            client: Arc::clone(client),
            rate: PacedRateLimiter::new(&local.admission.pacing, bytes_per_second),
            scrub_interval,
            findings: Findings::new(Arc::clone(local), client.local_id, node_name, events),
            runs: Mutex::default(),
            wakeup: Notify::new(),
        }
    }

    /// Starts the repair `run` on `shards`, which maps each group to its name.
    pub(crate) fn start_repair(
        &self,
        run: u64,
        shards: BTreeMap<GroupId, String>,
        accept_loss: bool,
    ) {
        self.runs.lock().start(run, shards, accept_loss);
        self.wakeup.notify_one();
    }

    /// Returns the progress of a repair, or `None` if the run is no longer tracked.
    pub(crate) fn repair_progress(&self, run: u64) -> Option<ShardRepairProgress> {
        self.runs.lock().progress(run)
    }

    /// Returns warnings about the replicas that have failed verification and are not repaired yet.
    pub(crate) fn warnings(&self) -> Vec<String> {
        self.findings.warnings()
    }

    /// Compares a local replica whose rows match its digest with the other voters. If it differs,
    /// starts its repair and returns `true`. Fails unless a majority responds.
    pub(crate) async fn has_diverged(&self, group: GroupId) -> Result<bool, ForwardRejection> {
        plant!(BackupNotVerified, return Ok(false));
        let view = self.request(group, VerifyEvent::Inspect).await;
        let view = view.or(Err(ForwardRejection::NotReplica))?;
        let mut peers = self.collect_reports(group, &view).await;
        let has_responded = |voter: ReplicaId| {
            voter == view.report.replica || peers.iter().any(|peer| peer.replica == voter)
        };
        if !view.membership.has_quorum(has_responded) {
            return Err(ForwardRejection::NotLeader { leader: None });
        }
        peers.retain(|peer| !peer.is_suspect());
        // The digest of an unscanned voter is evidence too. A rebuild still waits for its scan.
        for peer in peers.iter_mut().filter(|peer| peer.condition == RowCondition::Unverified) {
            peer.condition = RowCondition::Intact;
        }
        let local = ReplicaReport { condition: RowCondition::Intact, ..view.report };
        let verdict = judge_replica(&local, &peers, &view.membership);
        let differs = matches!(verdict, Verdict::Rebuild { .. } | Verdict::NoMajority);
        if differs && let Some(state) = self.client.gateway.durable_system_state() {
            self.findings.open(group, state.group_name(group), "differs from the other replicas");
        }
        Ok(differs)
    }

    /// Runs each check when it becomes due.
    pub(crate) async fn run(self: Arc<Self>) {
        let env = &self.local.env;
        let mut schedules = BTreeMap::new();
        loop {
            let started = env.now();
            let mut pause = POLL_INTERVAL;
            if let Some(state) = self.client.gateway.durable_system_state() {
                let deadline = started + POLL_INTERVAL;
                for check in self.due_checks(&state, &mut schedules).await {
                    if check.reason <= Reason::Repair {
                        pause = RETRY_BACKOFF;
                    }
                    let Some(schedule) = schedules.get_mut(&check.summary.group) else { continue };
                    if env.now() < deadline && env.now() >= schedule.retry_at {
                        self.run_check(&state, &check, schedule, deadline).await;
                    }
                }
            }
            tokio::select! { biased;
                () = self.wakeup.notified() => {}
                () = env.sleep_until(started + pause) => {}
            }
        }
    }

    /// Updates `schedules` to match the local replicas, and returns the due checks in order of
    /// urgency.
    async fn due_checks(
        &self,
        state: &SystemState,
        schedules: &mut BTreeMap<GroupId, Schedule>,
    ) -> Vec<Check> {
        let mut summaries = self.client.gateway.replica_summaries().await;
        // The rows of a dropped keyspace may already be gone.
        summaries.retain(|summary| state.groups().contains_key(&summary.group));
        summaries.sort_unstable_by_key(|summary| summary.group);
        let is_local = |group| summaries.binary_search_by_key(&group, |it| it.group).is_ok();
        schedules.retain(|group, _| is_local(*group));
        self.findings.retain(is_local);
        let repairs = self.runs.lock().take_requests();
        for group in repairs.keys().filter(|group| !is_local(**group)) {
            self.runs.lock().on_attempt(*group, Err(VerifyError::Unavailable));
        }
        let now = self.local.env.now();
        let mut checks = Vec::new();
        for summary in summaries {
            let replica = Some(summary.replica);
            let new =
                || Schedule { replica, scanned_at: now, compared_at: now, ..Schedule::default() };
            let schedule = schedules.entry(summary.group).or_insert_with(new);
            if schedule.replica != replica {
                *schedule = new();
            }
            let repair = repairs.get(&summary.group).copied();
            if repair.is_some_and(|repair| repair.is_new) {
                schedule.needs_scan = true;
                schedule.needs_restart = true;
                schedule.retry_at = now;
            }
            if summary.condition == RowCondition::Intact
                && summary.snapshot_requests != schedule.snapshot_requests
                && !schedule.needs_scan
                && now.since(schedule.scanned_at) >= MIN_RESCAN_INTERVAL
            {
                schedule.snapshot_requests = summary.snapshot_requests;
                schedule.needs_scan = true;
                schedule.needs_restart = true;
            }
            let reason = self.reason_to_check(&summary, schedule, repair.is_some());
            checks.extend(reason.map(|reason| Check { reason, summary, repair }));
        }
        // Among equally urgent checks, those that have just been attempted come last.
        checks.sort_by_key(|check| (check.reason, schedules[&check.summary.group].retry_at));
        checks
    }

    fn reason_to_check(
        &self,
        summary: &ReplicaSummary,
        schedule: &Schedule,
        is_in_repair: bool,
    ) -> Option<Reason> {
        let now = self.local.env.now();
        let has_elapsed =
            |interval: Duration, since: Moment| !interval.is_zero() && now.since(since) >= interval;
        let live = &self.local.live;
        let is_comparison_due = schedule.agreed_index != Some(summary.applied)
            && has_elapsed(live.anti_entropy_interval.get(), schedule.compared_at);
        match summary.condition {
            RowCondition::Corrupt => Some(Reason::Finding),
            _ if summary.is_suspect || self.findings.contains(summary.group) => {
                Some(Reason::Finding)
            }
            _ if is_in_repair => Some(Reason::Repair),
            RowCondition::Unverified => Some(Reason::FirstScan),
            RowCondition::Intact if schedule.needs_scan => Some(Reason::Rescan),
            _ if summary.unapproved_shrink.is_some() => Some(Reason::Shrink),
            RowCondition::Installing => None,
            RowCondition::Intact if is_comparison_due => Some(Reason::Comparison),
            RowCondition::Intact => {
                has_elapsed(self.scrub_interval, schedule.scanned_at).then_some(Reason::Scrub)
            }
        }
    }

    /// Runs a check and records its result. A scan that is incomplete at `deadline` continues in a
    /// later call.
    async fn run_check(
        &self,
        state: &SystemState,
        check: &Check,
        schedule: &mut Schedule,
        deadline: Moment,
    ) {
        let ReplicaSummary { group, condition, .. } = check.summary;
        let needs_scan = schedule.needs_scan
            || condition == RowCondition::Unverified
            || check.reason == Reason::Scrub;
        let scanned = match condition {
            RowCondition::Installing => Err(VerifyError::InProgress),
            _ if needs_scan => self.scan(check, schedule, deadline).await,
            _ => Ok(true),
        };
        let result = match scanned {
            Ok(false) => return,
            Ok(true) => self.judge(state, check, schedule).await,
            Err(error) => Err(error),
        };
        if let Some(generation) = check.summary.unapproved_shrink {
            self.approve_shrink_if_safe(state, group, generation).await;
        }
        self.runs.lock().on_attempt(group, result);
        if let Err(error) = result {
            self.findings.set_obstacle(group, error);
            let needs_operator = error.is_permanent() && check.repair.is_none();
            let backoff = if needs_operator { PERMANENT_ERROR_BACKOFF } else { RETRY_BACKOFF / 2 };
            schedule.retry_at = self.local.env.now() + backoff;
        }
    }

    /// Lets the local leader remove voters, unless they may have the last intact copies.
    async fn approve_shrink_if_safe(&self, state: &SystemState, group: GroupId, generation: u64) {
        let placement = state.groups().get(&group).filter(|it| it.generation == generation);
        let Some(placement) = placement else { return };
        let Ok(view) = self.request(group, VerifyEvent::Inspect).await else { return };
        let mut reports = self.collect_reports(group, &view).await;
        reports.push(view.report);
        if is_shrink_safe(&reports, &placement.replicas.keys().copied().collect()) {
            let event = VerifyEvent::ApproveShrink(generation);
            self.client.gateway.push_event(DriverEvent::Verify(group, event));
        }
    }

    /// Continues the scan of a replica until `deadline`, and returns whether it is complete.
    async fn scan(
        &self,
        check: &Check,
        schedule: &mut Schedule,
        deadline: Moment,
    ) -> Result<bool, VerifyError> {
        let env = &self.local.env;
        let is_paced = check.reason > Reason::Repair;
        while env.now() < deadline {
            if is_paced {
                tokio::select! { biased;
                    () = self.rate.wait_until_ready() => {}
                    () = env.sleep_until(deadline) => break,
                }
            }
            let restart = schedule.needs_restart;
            let request = |reply| VerifyEvent::ScanPage { restart, reply };
            let progress = self.request(check.summary.group, request).await?;
            schedule.needs_restart = false;
            if is_paced && progress.bytes_read >= MIN_CHARGED_BYTES {
                self.rate.charge(progress.bytes_read);
            }
            if progress.is_complete {
                self.local.metrics.group_scans.inc();
                schedule.needs_scan = false;
                schedule.scanned_at = env.now();
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Compares a scanned replica with the others, and takes the next step to repair it if needed.
    /// Succeeds if the replica is intact and all voters agree with it.
    async fn judge(
        &self,
        state: &SystemState,
        check: &Check,
        schedule: &mut Schedule,
    ) -> Result<(), VerifyError> {
        let group = check.summary.group;
        let view = self.request(group, VerifyEvent::Inspect).await?;
        if view.report.condition == RowCondition::Corrupt {
            self.findings.open(group, state.group_name(group), &describe_mismatch(view.mismatch));
        } else if check.reason > Reason::Repair && check.reason != Reason::Comparison {
            // Comparisons have their own schedule.
            return Ok(());
        }
        let mut peers = self.collect_reports(group, &view).await;
        if view.report.is_suspect() && view.report.condition == RowCondition::Intact {
            self.restore_tombstones(group, &view, &peers, schedule).await?;
            return Err(VerifyError::InProgress);
        }
        let now = self.local.env.now();
        schedule.compared_at = now;
        self.local.metrics.group_comparisons.inc();
        let all_settled = check_voters_settled(&view, &peers);
        let is_leader = view.leader == Some(view.report.replica);
        let is_corrupt_leader = is_leader && view.report.condition == RowCondition::Corrupt;
        let is_blocked = is_corrupt_leader && quorum_needs_snapshot(&view, &peers);
        let blocked_for = track_duration(&mut schedule.blocked_since, is_blocked, now);
        if is_corrupt_leader {
            // A voter gets no snapshot from this leader, so one that needs it can never take over.
            peers.retain(|peer| !view.needs_snapshot(peer));
        }
        let verdict = judge_replica(&view.report, &peers, &view.membership);
        // A leader does not wait, because its next step only transfers the leadership.
        let is_deferred = matches!(verdict, Verdict::Rebuild { .. })
            && !is_leader
            && should_defer_rebuild(view.report.replica, &peers);
        let deferred_for = track_duration(&mut schedule.deferred_since, is_deferred, now);
        if matches!(verdict, Verdict::Rebuild { .. } | Verdict::NoMajority) {
            self.findings.open(group, state.group_name(group), "differs from the other replicas");
        }
        // A loss is accepted only if no replica that might still have the rows is unaccounted for,
        // or if the group is blocked. A blocked group cannot even remove the voters that are down.
        let accept_loss = check.repair.is_some_and(|repair| repair.accept_loss);
        if accept_loss {
            let local = Arc::clone(&self.local);
            let keep = move || local.keep_quarantined_files();
            run_blocking(&*self.local.env, keep).await.map_err(|_| VerifyError::Unreadable)?;
        }
        match verdict {
            Verdict::Healthy { index, is_unanimous } => {
                let was_rebuilt = schedule.rebuild_started_at.take().is_some();
                if was_rebuilt {
                    self.local.metrics.group_rebuilds.inc();
                    self.runs.lock().add_to_list(group, |progress| &mut progress.rebuilt);
                }
                self.findings.close(group, if was_rebuilt { "was rebuilt" } else { "is healthy" });
                if !is_unanimous {
                    return all_settled.and(Err(VerifyError::Disagreement));
                }
                schedule.agreed_index = Some(index);
                Ok(())
            }
            Verdict::Undecided => all_settled.and(Err(VerifyError::Disagreement)),
            Verdict::Rebuild { .. } if is_deferred && deferred_for < MAX_REBUILD_DELAY => {
                Err(VerifyError::InProgress)
            }
            Verdict::Rebuild { sources } => {
                Err(self.rebuild(group, &view, sources, schedule).await)
            }
            Verdict::NoIntactReplica
                if blocked_for >= MIN_BLOCKED_TIME
                    && all_settled == Err(VerifyError::Unreachable) =>
            {
                Err(if accept_loss { self.accept_loss(group).await } else { VerifyError::Blocked })
            }
            Verdict::NoIntactReplica if accept_loss && is_leader => {
                all_settled?;
                Err(self.accept_loss(group).await)
            }
            Verdict::NoIntactReplica => all_settled.and(Err(VerifyError::NoIntactReplica)),
            Verdict::NoMajority if accept_loss && !is_leader => {
                all_settled?;
                let intact = peers.iter().filter(|peer| peer.condition == RowCondition::Intact);
                let sources = intact.map(|peer| peer.replica).collect();
                Err(self.rebuild(group, &view, sources, schedule).await)
            }
            Verdict::NoMajority => all_settled.and(Err(VerifyError::NoMajority)),
        }
    }

    /// Takes the next step for a suspect replica that has all values, but may lack tombstones.
    ///
    /// The replica is rebuilt from a leader that is not suspect. If the group cannot get such a
    /// leader, the suspect leader resumes, and the other replicas are then rebuilt from it.
    async fn restore_tombstones(
        &self,
        group: GroupId,
        view: &ReplicaView,
        peers: &[ReplicaReport],
        schedule: &mut Schedule,
    ) -> Result<(), VerifyError> {
        let now = self.local.env.now();
        let is_blocked =
            view.leader == Some(view.report.replica) && quorum_needs_snapshot(view, peers);
        if track_duration(&mut schedule.blocked_since, is_blocked, now) >= MIN_BLOCKED_TIME {
            // The watermark cannot commit without a snapshot, which would spread any loss.
            let event = VerifyEvent::AssumeTombstonesLost;
            self.client.gateway.push_event(DriverEvent::Verify(group, event));
            return Ok(());
        }
        let can_lead = |peer: &&ReplicaReport| {
            !peer.is_suspect()
                && peer.condition != RowCondition::Corrupt
                && !view.needs_snapshot(peer)
        };
        let candidates: Vec<&ReplicaReport> = peers.iter().filter(can_lead).collect();
        let has_leader = candidates.iter().any(|peer| view.leader == Some(peer.replica));
        let awaits_takeover = !has_leader && !candidates.is_empty();
        let waited = track_duration(&mut schedule.takeover_since, awaits_takeover, now);
        let may_have_to_lead =
            view.leader.is_some() && (candidates.is_empty() || waited >= MAX_TAKEOVER_DELAY);
        let is_deferred = has_leader
            && should_keep_values(view.report.replica, peers, other_voters(view).count());
        let deferred_for = track_duration(&mut schedule.deferred_since, is_deferred, now);
        if may_have_to_lead || (is_deferred && deferred_for < MAX_REBUILD_DELAY) {
            // A follower stays suspect, but applies entries, so that its log can be compacted.
            self.client.gateway.push_event(DriverEvent::Verify(group, VerifyEvent::Resume));
            return Ok(());
        }
        let intact = candidates.iter().filter(|peer| peer.condition == RowCondition::Intact);
        let sources = intact.map(|peer| peer.replica).collect();
        self.request(group, |reply| VerifyEvent::Rebuild(sources, reply)).await.map(drop)
    }

    /// Returns the reports of the other voters that respond in time.
    async fn collect_reports(&self, group: GroupId, view: &ReplicaView) -> Vec<ReplicaReport> {
        let deadline = self.local.env.now() + REPORT_TIMEOUT;
        let reports = other_voters(view).map(|replica| async move {
            let node = view.membership.node_hosting(replica);
            let node = node.filter(|node| self.client.is_reachable(*node))?;
            match self.client.send_once(node, group, GroupRequest::Digests, deadline).await {
                Ok(GroupResponse::Digests(report)) if report.replica == replica => Some(report),
                _ => None,
            }
        });
        join_all(reports).await.into_iter().flatten().collect()
    }

    /// Takes the next step to rebuild a replica, and returns why it is not verified yet.
    async fn rebuild(
        &self,
        group: GroupId,
        view: &ReplicaView,
        sources: BTreeSet<ReplicaId>,
        schedule: &mut Schedule,
    ) -> VerifyError {
        let now = self.local.env.now();
        if schedule.rebuild_started_at.is_some_and(|at| now.since(at) < MIN_REBUILD_INTERVAL) {
            return VerifyError::Disagreement;
        }
        if view.leader == Some(view.report.replica) {
            self.client
                .gateway
                .push_event(DriverEvent::Verify(group, VerifyEvent::StepDown(sources)));
            return VerifyError::NoIntactLeader;
        }
        // This replica may have been backed up while no other voter could be compared with it.
        let has_source = view.leader.is_some_and(|leader| sources.contains(&leader));
        if !has_source || !self.require_full_backup(group).await {
            return VerifyError::NoIntactLeader;
        }
        match self.request(group, |reply| VerifyEvent::Rebuild(sources, reply)).await {
            Ok(true) => {
                schedule.rebuild_started_at = Some(now);
                VerifyError::InProgress
            }
            Ok(false) => VerifyError::NoIntactLeader,
            Err(error) => error,
        }
    }

    /// Makes the next backup copy the shard in full. Returns whether that is committed.
    async fn require_full_backup(&self, group: GroupId) -> bool {
        plant!(IncrementalAcrossLoss, return true);
        let command = Command::new(Operation::RecordLoss);
        let deadline = self.local.env.now() + REPORT_TIMEOUT;
        commit_command(&self.client, group, command, deadline).await.is_ok()
    }

    /// Makes the group continue with the local leader's rows, and returns why the replica is not
    /// verified yet.
    async fn accept_loss(&self, group: GroupId) -> VerifyError {
        match self.request(group, VerifyEvent::AcceptLoss).await {
            Ok(true) => {
                self.runs.lock().add_to_list(group, |progress| &mut progress.accepted);
                self.findings.close(group, "continues without its lost rows, as an operator chose");
                VerifyError::InProgress
            }
            Ok(false) => VerifyError::Unreadable,
            Err(error) => error,
        }
    }

    /// Sends a request to the driver of a local replica, and waits for the reply.
    async fn request<T>(
        &self,
        group: GroupId,
        event: impl FnOnce(oneshot::Sender<T>) -> VerifyEvent,
    ) -> Result<T, VerifyError> {
        let (sender, receiver) = oneshot::channel();
        self.client.gateway.push_event(DriverEvent::Verify(group, event(sender)));
        receiver.await.or(Err(VerifyError::Unavailable))
    }
}

fn other_voters(view: &ReplicaView) -> impl Iterator<Item = ReplicaId> + '_ {
    let voters = view.membership.voters.union(&view.membership.outgoing);
    voters.copied().filter(|replica| *replica != view.report.replica)
}

/// Returns for how long a condition has held. `since` stores when it was first observed.
fn track_duration(since: &mut Option<Moment>, holds: bool, now: Moment) -> Duration {
    *since = holds.then_some(since.unwrap_or(now));
    since.map_or(Duration::ZERO, |since| now.since(since))
}

/// Returns whether the voters that responded form a quorum only with those that need a snapshot.
fn quorum_needs_snapshot(view: &ReplicaView, peers: &[ReplicaReport]) -> bool {
    let is_current = |voter: ReplicaId| {
        voter == view.report.replica
            || peers.iter().any(|peer| peer.replica == voter && !view.needs_snapshot(peer))
    };
    peers.iter().any(|peer| view.needs_snapshot(peer)) && !view.membership.has_quorum(is_current)
}

/// Checks that every other voter has responded, and that none is about to have a scan result.
///
/// A replica that waits for a snapshot gets one only from a leader that is not corrupt. From the
/// view of a corrupt replica, it therefore counts as settled.
fn check_voters_settled(view: &ReplicaView, peers: &[ReplicaReport]) -> Result<(), VerifyError> {
    let is_corrupt = view.report.condition == RowCondition::Corrupt;
    let is_in_progress = |report: &ReplicaReport| match report.condition {
        RowCondition::Unverified => true,
        RowCondition::Installing => !is_corrupt,
        RowCondition::Intact => report.is_suspect() && !is_corrupt,
        RowCondition::Corrupt => false,
    };
    if peers.len() < other_voters(view).count() {
        Err(VerifyError::Unreachable)
    } else if peers.iter().chain([&view.report]).any(is_in_progress) {
        Err(VerifyError::InProgress)
    } else {
        Ok(())
    }
}
