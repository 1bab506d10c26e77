//! Proposes the commands that keep shard state bounded, for the shards that this node leads.
//!
//! * Sessions that are idle or exceed the node's memory budget are expired (see [`SessionExpiry`]).
//! * Values whose TTL has passed are replaced with tombstones.
//! * Tombstone watermarks are raised (see [`WatermarkScheduler`]).
//!   [`crate::shard::tombstone_sweep`] later deletes the tombstones from the store.
//! * The elements of deleted collections are removed.
//! * Caches evict keys.
//!
//! The leaders also propose the [`ShardSettings`] of their keyspaces.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coterie_core::cluster::system::SystemState;
use coterie_core::shard::command::{Action, Command, Operation, TxnOp};
use coterie_core::shard::expiry::ExpiryEntry;
use coterie_core::shard::session_expiry::{SessionExpiry, SessionPolicy, SessionUsage};
use coterie_core::shard::tombstones::{TombstoneRetention, WatermarkScheduler};
use coterie_core::types::{GroupId, Timestamp};

use crate::machine::calls::HeldProposal;
use crate::machine::settings::ShardSettings;
use crate::raft::dependencies::RaftDriverDependencies;
use crate::raft::group::GroupReplica;
use crate::raft::host::GroupHost;
use crate::shard::copies::KeyspaceCopies;
use crate::shard::housekeeping::has_expired_values;
use crate::shard::turns::CallRunner;

/// Maximum number of commands that a node proposes in one housekeeping round to expire sessions.
const MAX_SESSION_COMMANDS_PER_ROUND: usize = 256;

/// The expiry indexes of a node get this fraction of the limit on unflushed rows, which follows
/// `--memory`. By default that is 16 MiB, or about 100,000 keys.
const EXPIRY_BUDGET_DIVISOR: usize = 8;

/// The lower bound on one group's share of that budget.
const MIN_EXPIRY_INDEX_BYTES: usize = 32 << 10;

/// How large an empty expiry index may grow before the next round gives it a share of the budget.
const MAX_UNUSED_EXPIRY_INDEX_BYTES: usize = 256 << 10;

/// Maximum number of expired values in one command. Other groups wait while it is applied.
const MAX_EXPIRIES_PER_COMMAND: usize = 500;

/// Proposes the maintenance commands of one driver's shards.
pub(crate) struct ShardMaintenance {
    deps: Arc<RaftDriverDependencies>,
    /// The schedulers of the groups that have tombstones above their watermark.
    watermark_schedulers: BTreeMap<GroupId, WatermarkScheduler>,
}

impl ShardMaintenance {
    pub(crate) fn new(deps: &Arc<RaftDriverDependencies>) -> ShardMaintenance {
        ShardMaintenance { deps: Arc::clone(deps), watermark_schedulers: BTreeMap::new() }
    }

    /// Proposes all commands that are due.
    pub(crate) fn run(&mut self, host: &mut GroupHost, copies: &KeyspaceCopies) {
        host.propose_all_settings();
        self.propose_session_expiry(host);
        self.propose_expiry_in_led_groups(host);
        self.propose_watermarks(host, copies);
        CallRunner { deps: &self.deps, host }.start_reclaiming_garbage();
        CallRunner { deps: &self.deps, host }.resume_eviction();
    }

    /// Proposes the expiry of sessions in the groups that this node leads, where it is due.
    fn propose_session_expiry(&self, host: &mut GroupHost) {
        let mut sizes = Vec::new();
        let mut led = Vec::new();
        for group in host.groups.values() {
            let Some(usage) = group.session_usage() else { continue };
            sizes.push(usage.bytes);
            if group.raft.is_leader() {
                led.push((group.id, usage));
            }
        }
        let policy = host.limits.sessions;
        let policy =
            SessionPolicy { max_bytes: self.deps.share_of_limit(policy.max_bytes), ..policy };
        let now_ms = self.deps.local.clock.confirmed_reached_ms();
        let expiry = SessionExpiry::new(policy, now_ms, sizes);
        led.retain(|(_, usage)| expiry.commands_needed(*usage) > 0);
        if led.is_empty() {
            return;
        }
        // If the limit on commands is reached, the largest tables must have been served.
        led.sort_by_key(|(_, usage)| Reverse(usage.bytes));
        let timestamp = Timestamp::from_wall_ms(now_ms);
        let command = Command { timestamp, ..Command::new(expiry.operation()) }.encode();
        let proposals = led
            .into_iter()
            .flat_map(|(id, usage)| std::iter::repeat_n(id, expiry.commands_needed(usage)));
        host.request_full_housekeeping();
        for id in proposals.take(self.deps.share_of_limit(MAX_SESSION_COMMANDS_PER_ROUND)) {
            host.propose_without_waiting(id, command.clone());
        }
    }

    /// Divides this driver's memory for expiry indexes among the groups that have expiring values.
    /// A group whose index is too small has to scan its rows to find them.
    fn divide_expiry_index_budget(&self, host: &mut GroupHost) {
        let budget = self.deps.share_of_limit(host.flush_backlog.max / EXPIRY_BUDGET_DIVISOR);
        let users = host.groups.values().filter(|group| !group.expiry_index.is_empty());
        let share = (budget / users.count().max(1)).max(MIN_EXPIRY_INDEX_BYTES);
        for group in host.groups.values_mut() {
            // Limit an unused index more tightly, because many may start to fill at once.
            let is_used = !group.expiry_index.is_empty();
            let max_bytes = if is_used { share } else { share.min(MAX_UNUSED_EXPIRY_INDEX_BYTES) };
            group.expiry_index.set_max_bytes(max_bytes);
        }
    }

    /// Proposes the removal of expired values in the groups that this node leads. Without these
    /// proposals, a watch would report that a value has expired only when its key is next accessed.
    fn propose_expiry_in_led_groups(&self, host: &mut GroupHost) {
        self.divide_expiry_index_budget(host);
        let now_ms = self.deps.local.clock.confirmed_reached_ms();
        let groups = host.group_ids_matching(|group| has_expired_values(group, now_ms));
        self.propose_expiry(host, groups, now_ms);
    }

    /// Proposes the removal of the values that have expired in `groups` by the confirmed time
    /// `now_ms`.
    pub(crate) fn propose_expiry(&self, host: &mut GroupHost, groups: Vec<GroupId>, now_ms: u64) {
        for id in groups {
            if let Some(group) = host.group_mut(id) {
                group.propose_removal_of_expired_values(now_ms);
            }
        }
    }

    /// Polls the scheduler of each group that has tombstones above its watermark. Other groups are
    /// left alone, so an idle group stays quiet.
    fn propose_watermarks(&mut self, host: &mut GroupHost, copies: &KeyspaceCopies) {
        let local = &self.deps.local;
        let retention = TombstoneRetention {
            min_age: local.live.tombstone_retention.get(),
            after_backup: local.live.backup_tombstone_retention.get(),
        };
        let now = local.env.now();
        let now_ms = local.clock.corrected_wall_ms();
        let mut previous = std::mem::take(&mut self.watermark_schedulers);
        let mut due = Vec::new();
        for group in host.groups.values() {
            let state = &group.machine.applied_state().tombstones;
            if !state.has_retained_tombstones() {
                continue;
            }
            let mut scheduler = previous.remove(&group.id).unwrap_or_default();
            // A cache deletes as many keys as it receives. If it kept their tombstones until the next
            // backup, they would fill the disk and slow down eviction.
            let retention = match local.quotas.eviction_threshold(group.id) {
                Some(_) => TombstoneRetention { after_backup: Duration::ZERO, ..retention },
                None => retention,
            };
            // A backup in progress may need the tombstones, and places its hold only at its end.
            if let Some(watermark) = scheduler.poll(state, retention, now, now_ms)
                && group.raft.is_leader()
                && !group.installing
                && !copies.is_copying(group.id)
            {
                due.push((group.id, watermark));
            }
            self.watermark_schedulers.insert(group.id, scheduler);
        }
        for (group, watermark) in due {
            let command = Command::new(Operation::RaiseWatermark { watermark });
            host.propose_without_waiting(group, command.encode());
        }
    }
}

impl GroupReplica {
    /// Returns the size and age of the replica's session table, or `None` if it has no sessions.
    pub(crate) fn session_usage(&self) -> Option<SessionUsage> {
        self.machine.as_strong()?.session_usage()
    }

    /// Returns the time that the group has after applying a command with the time `now_ms`.
    pub(crate) fn time_after_advancing_to(&self, now_ms: u64) -> u64 {
        self.machine.applied_state().time_ms.max(now_ms)
    }

    /// Proposes a command that advances the group's time to `now_ms`, which must be a confirmed
    /// time, and removes the values that have expired by then.
    pub(crate) fn propose_removal_of_expired_values(&mut self, now_ms: u64) {
        match self.calls_holding_proposals() {
            Some(calls) => _ = calls.hold(HeldProposal::ExpiredValues { now_ms }),
            None => self.append_removal_of_expired_values(now_ms),
        }
    }

    /// Like [`GroupReplica::propose_removal_of_expired_values`], but does not wait for a turn.
    pub(crate) fn append_removal_of_expired_values(&mut self, now_ms: u64) {
        let mut expired = self.expiry_index.expired_entries(self.time_after_advancing_to(now_ms));
        // One locked key would cause the whole command to be rejected.
        if let Some(transactions) = self.machine.pending_transactions() {
            expired.retain(|(_, _, key)| !transactions.is_locked(key));
        }
        for expiries in expired.chunks(MAX_EXPIRIES_PER_COMMAND) {
            // Remove each value by proposing a read of its key, because any access to an expired
            // value replaces it with a tombstone. Unlike a delete, a read is harmless if the key
            // has been overwritten in the meantime.
            let to_read = |(_, keyspace, key): &ExpiryEntry| TxnOp {
                keyspace: *keyspace,
                key: key.clone(),
                action: Action::Read,
            };
            let operation = Operation::Write(expiries.iter().map(to_read).collect());
            let timestamp = Timestamp::from_wall_ms(now_ms);
            let command = Command { timestamp, ..Command::new(operation) };
            // If the proposal fails, a later housekeeping round proposes these expiries again.
            if let Ok(entry) = self.raft.propose(command.encode()) {
                self.expiry_index.on_deletion_proposed(entry, expiries);
            }
        }
    }
}

impl GroupHost {
    /// Copies the settings of the keyspaces from the system state, and proposes those that are new.
    pub(crate) fn update_shard_settings(&mut self, state: &SystemState) {
        let settings = state.keyspaces().filter_map(|it| Some((it.id, ShardSettings::of(it)?)));
        let settings: BTreeMap<_, _> = settings.collect();
        if settings != self.shard_settings {
            self.shard_settings = settings;
            self.propose_all_settings();
        }
    }

    /// Proposes the keyspace's settings to a group that this node leads, unless they are in its log
    /// already.
    ///
    /// This precedes every client proposal, so a keyspace that is created with a feed records even
    /// its first write. A running turn is discarded, because it saw the previous access level.
    pub(crate) fn propose_settings(&mut self, id: GroupId) {
        let Some(&settings) = self.shard_settings.get(&id.keyspace) else { return };
        let Some(group) = self.group(id).filter(|group| group.raft.is_leader()) else { return };
        let proposed = Some((group.raft.term(), settings));
        // A leader's entries stay in its log for the rest of its term.
        if group.proposed_settings == proposed {
            return;
        }
        let operations = settings.missing_from(group.machine.applied_state());
        if operations.is_empty() {
            return;
        }
        let Some(group) = self.group_mut(id) else { return };
        let mut commands = operations.into_iter().map(|operation| Command::new(operation).encode());
        if commands.all(|command| group.raft.propose(command).is_ok()) {
            group.proposed_settings = proposed;
        }
    }

    /// Calls [`GroupHost::propose_settings`] for every group, including those without requests.
    fn propose_all_settings(&mut self) {
        let has_settings =
            |group: &GroupReplica| self.shard_settings.contains_key(&group.id.keyspace);
        for id in self.group_ids_matching(has_settings) {
            self.propose_settings(id);
        }
    }
}
