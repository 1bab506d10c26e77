//! Tracks the turns that are running on this node.
//!
//! A *turn* is a batch of procedure calls that a shard's leader executes in order. The shard serves
//! no other calls or writes during a turn. The registry lets the node report a turn that takes too
//! long, and lets an operator kill the running script.

use std::sync::Arc;
use std::time::Duration;

use coterie_core::types::{GroupId, Moment};
use parking_lot::Mutex;

/// A shard is reported as stuck once a turn has run for this long. That is twice the default time
/// limit of a script.
pub(crate) const STUCK_TURN_TIME: Duration = Duration::from_secs(2);

/// The minimum time that a call must have run before it can be killed. This protects short calls
/// from other clients that happen to be running at the time of the kill.
const MIN_KILLED_CALL_TIME: Duration = Duration::from_millis(50);

/// Whether the current call of a turn can be killed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum KillState {
    Unkillable,
    Killable { call_started: Moment },
    Killed,
}

#[derive(Debug)]
struct Turn {
    group: GroupId,
    started: Moment,
    kill_state: Mutex<KillState>,
}

/// The registry of a node's running turns.
#[derive(Debug, Default)]
pub struct RunningTurns(Mutex<Vec<Arc<Turn>>>);

impl RunningTurns {
    /// Registers a turn. It stays registered until the returned guard is dropped.
    pub(crate) fn register(&self, group: GroupId, now: Moment) -> RunningTurn<'_> {
        let kill_state = Mutex::new(KillState::Unkillable);
        let turn = Arc::new(Turn { group, started: now, kill_state });
        self.0.lock().push(Arc::clone(&turn));
        RunningTurn { registry: self, turn }
    }

    /// Returns the sorted IDs of the groups whose turn has run for at least [`STUCK_TURN_TIME`].
    pub(crate) fn stuck_groups(&self, now: Moment) -> Vec<GroupId> {
        let turns = self.0.lock();
        let stuck = turns.iter().filter(|turn| now.since(turn.started) >= STUCK_TURN_TIME);
        let mut groups: Vec<GroupId> = stuck.map(|turn| turn.group).collect();
        groups.sort();
        groups.dedup();
        groups
    }

    /// Kills all long-running calls that are killable, and returns the number of calls killed.
    pub fn kill_calls(&self, now: Moment) -> u64 {
        let mut count = 0;
        for turn in self.0.lock().iter() {
            let mut state = turn.kill_state.lock();
            if let KillState::Killable { call_started } = *state
                && now.since(call_started) >= MIN_KILLED_CALL_TIME
            {
                *state = KillState::Killed;
                count += 1;
            }
        }
        count
    }
}

/// The entry of one turn in [`RunningTurns`]. Dropping it removes the entry.
pub(crate) struct RunningTurn<'a> {
    registry: &'a RunningTurns,
    turn: Arc<Turn>,
}

impl RunningTurn<'_> {
    /// Marks the current call as killable, and clears any earlier kill.
    pub(crate) fn allow_kill(&self, call_started: Moment) {
        *self.turn.kill_state.lock() = KillState::Killable { call_started };
    }

    /// Marks the current call as unkillable, unless it has already been killed.
    pub(crate) fn forbid_kill(&self) {
        let mut state = self.turn.kill_state.lock();
        if *state != KillState::Killed {
            *state = KillState::Unkillable;
        }
    }

    pub(crate) fn is_killed(&self) -> bool {
        *self.turn.kill_state.lock() == KillState::Killed
    }
}

impl Drop for RunningTurn<'_> {
    fn drop(&mut self) {
        self.registry.0.lock().retain(|turn| !Arc::ptr_eq(turn, &self.turn));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_long_killable_calls_are_killed() {
        let turns = RunningTurns::default();
        let start = Moment::default();
        let later = start + MIN_KILLED_CALL_TIME;
        let turn = turns.register(GroupId::for_test(0), start);
        assert_eq!(turns.kill_calls(later), 0);
        turn.allow_kill(start);
        assert_eq!(turns.kill_calls(start), 0);
        assert_eq!(turns.kill_calls(later), 1);
        turn.forbid_kill();
        assert!(turn.is_killed());
        turn.allow_kill(start);
        turn.forbid_kill();
        assert_eq!(turns.kill_calls(later), 0);
        assert!(!turn.is_killed());
    }

    #[test]
    fn shard_is_stuck_while_a_long_turn_runs() {
        let turns = RunningTurns::default();
        let group = GroupId::for_test(0);
        let start = Moment::default();
        let turn = turns.register(group, start);
        assert!(turns.stuck_groups(start).is_empty());
        assert_eq!(turns.stuck_groups(start + STUCK_TURN_TIME), [group]);
        drop(turn);
        assert!(turns.stuck_groups(start + STUCK_TURN_TIME).is_empty());
    }
}
