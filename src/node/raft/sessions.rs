//! Expires client sessions that are idle or exceed the node's memory budget.
//!
//! [`SessionExpiry`] makes the decisions. This module proposes the resulting commands.

use std::cmp::Reverse;

use coterie_core::shard::command::Command;
use coterie_core::shard::session_expiry::{SessionExpiry, SessionPolicy, SessionUsage};
use coterie_core::types::Timestamp;

use crate::raft::driver::RaftDriver;
use crate::raft::group::GroupReplica;
use crate::raft::machine::GroupStateMachine;

/// Maximum number of commands that a node proposes in one housekeeping round to expire sessions.
const MAX_COMMANDS_PER_ROUND: usize = 256;

impl GroupReplica {
    /// Returns the size and age of the replica's session table, or `None` if it has no sessions.
    pub(super) fn session_usage(&self) -> Option<SessionUsage> {
        match &self.machine {
            GroupStateMachine::Strong(machine) => machine.session_usage(),
            GroupStateMachine::System(_) => None,
        }
    }
}

impl RaftDriver {
    /// Proposes the expiry of sessions in the groups that this node leads, where it is due.
    pub(super) fn propose_session_expiry(&mut self) {
        let mut sizes = Vec::new();
        let mut led = Vec::new();
        for group in self.host.groups.values() {
            let Some(usage) = group.session_usage() else { continue };
            sizes.push(usage.bytes);
            if group.raft.is_leader() {
                led.push((group.id, usage));
            }
        }
        let policy = self.host.limits.sessions;
        let policy = SessionPolicy { max_bytes: self.share_of_limit(policy.max_bytes), ..policy };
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
        self.host.request_full_housekeeping();
        for id in proposals.take(self.share_of_limit(MAX_COMMANDS_PER_ROUND)) {
            self.propose_without_waiting(id, command.clone());
        }
    }
}
