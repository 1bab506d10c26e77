//! The adapter for the reference implementation: the `raft` crate with in-memory storage.

use raft::eraftpb::{Entry, EntryType, Message};
use raft::storage::MemStorage;
use raft::{Config, RawNode, StateRole};

use super::group::{ELECTION_TICKS, HEARTBEAT_TICKS, Replica};

/// A reference replica whose writes complete immediately.
pub(super) struct ReferenceReplica {
    pub(super) node: RawNode<MemStorage>,
    applied: Vec<Vec<u8>>,
}

/// Returns a configuration equivalent to Coterie's, which always uses pre-vote and check-quorum.
fn config_matching_coterie(id: u64) -> Config {
    let ticks = |ticks: u64| usize::try_from(ticks).expect("the tick count fits in usize");
    Config {
        id,
        election_tick: ticks(ELECTION_TICKS),
        heartbeat_tick: ticks(HEARTBEAT_TICKS),
        max_size_per_msg: 1 << 20,
        max_inflight_msgs: 16,
        check_quorum: true,
        pre_vote: true,
        ..Config::default()
    }
}

impl ReferenceReplica {
    pub(super) fn with_storage(id: u64, storage: MemStorage) -> ReferenceReplica {
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let node = RawNode::new(&config_matching_coterie(id), storage, &logger)
            .expect("the options are valid");
        ReferenceReplica { node, applied: Vec::new() }
    }

    fn apply_entries(&mut self, entries: Vec<Entry>) {
        let commands = entries.into_iter().filter(|entry| {
            entry.get_entry_type() == EntryType::EntryNormal && !entry.get_data().is_empty()
        });
        self.applied.extend(commands.map(|entry| entry.get_data().to_vec()));
    }
}

impl Replica for ReferenceReplica {
    type Message = Message;

    fn new(id: u64, voters: u64, _seed: u64) -> Self {
        let voters: Vec<u64> = (1..=voters).collect();
        ReferenceReplica::with_storage(id, MemStorage::new_with_conf_state((voters, Vec::new())))
    }

    fn tick(&mut self) {
        self.node.tick();
    }

    fn step(&mut self, message: Message) {
        // An error only means that the message was ignored.
        let _ignored = self.node.step(message);
    }

    fn propose(&mut self, command: &[u8]) -> bool {
        self.node.propose(Vec::new(), command.to_vec()).is_ok()
    }

    fn drain_messages(&mut self) -> Vec<Message> {
        let mut messages = Vec::new();
        while self.node.has_ready() {
            let mut ready = self.node.ready();
            messages.extend(ready.take_messages());
            self.apply_entries(ready.take_committed_entries());
            let storage = self.node.raft.raft_log.store.clone();
            storage.wl().append(ready.entries()).expect("the entries are consecutive");
            if let Some(hard_state) = ready.hs() {
                storage.wl().set_hardstate(hard_state.clone());
            }
            messages.extend(ready.take_persisted_messages());
            let mut light = self.node.advance(ready);
            messages.extend(light.take_messages());
            self.apply_entries(light.take_committed_entries());
            self.node.advance_apply();
        }
        messages
    }

    fn sender_and_recipient(message: &Message) -> (u64, u64) {
        (message.from, message.to)
    }

    fn leader_term(&self) -> Option<u64> {
        (self.node.raft.state == StateRole::Leader).then_some(self.node.raft.term)
    }

    fn applied_commands(&self) -> &[Vec<u8>] {
        &self.applied
    }
}
