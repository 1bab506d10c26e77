//! Estimates how much data a command reads and writes in addition to the data that it carries.
//!
//! An append or a TTL change stores the whole value again, so a short command can cause megabytes
//! of work on every replica. Replicas cannot reject a committed entry, so the leader must admit the
//! command by that work. The estimate never affects the outcome of a command. See
//! `docs/internals/overload.md` and `docs/internals/transactions.md`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::collection::store::rows::Table;
use crate::load::shares::UserId;
use crate::raft::entry::{Entry, Payload};
use crate::shard::command::{Command, Operation, TxnOp};
use crate::shard::cross_shard::{CrossShardCommand, TransactionTable};
use crate::shard::machine::{StateMachine, max_txn_write_bytes};
use crate::types::{Key, LogIndex};

/// The cached replies of a session are charged only for their size above this limit. A session
/// whose replies contain no values stays below it.
const UNCOUNTED_SESSION_BYTES: usize = 16 << 10;

/// The size of the value of each key, in bytes. It is 0 for a key that has no value.
pub type ValueSizes = BTreeMap<Key, usize>;

/// The existing data that a command copies or reads when it is applied.
#[derive(Debug, Default)]
pub struct Rewrites {
    /// How often the command copies the stored value of each key.
    stored_copies: BTreeMap<Key, usize>,
    /// The other keys of a command with several keys. Every action reads its key's stored value.
    read_keys: BTreeSet<Key>,
    /// The size of the copies of data that earlier operations of the same command have written.
    own_bytes: usize,
    /// The number of further rows that contain each written value.
    extra_rows: usize,
    /// The charged size of the session's row, which every command of the session stores again.
    session_bytes: usize,
    max_value_bytes: usize,
    /// The owner of the transaction, if the command commits one across shards.
    transaction_user: Option<UserId>,
    /// The stored data that the participants copy, if the command commits a transaction.
    participant_bytes: usize,
    /// How much of its copies the command can store: its write limit, or 0 for a prepare. The
    /// other copies count as reads.
    max_stored_bytes: usize,
}

/// A value that an operation of the command has written.
#[derive(Clone, Copy)]
struct WrittenValue {
    /// Whether the value starts with the key's stored value.
    includes_stored: bool,
    /// The size of the part that came from the command.
    own_bytes: usize,
}

impl Rewrites {
    /// Determines which existing data `command` will copy or read when `machine` applies it.
    pub fn new(command: &Command, machine: &StateMachine) -> Rewrites {
        let reply_bytes = command.session.map_or(0, |tag| machine.cached_reply_bytes(tag));
        let session_bytes = reply_bytes.saturating_sub(UNCOUNTED_SESSION_BYTES);
        let ops = command.operation.ops();
        let step = match &command.operation {
            Operation::CrossShard(step) => Some(&**step),
            _ => None,
        };
        let mut transaction_user = None;
        let mut participant_bytes = 0;
        // The commit pays for the whole transaction, because a resolution must not be rejected.
        if let Some(CrossShardCommand::Commit { id, prepared_size, .. }) = step {
            transaction_user = Some(id.user_tag());
            participant_bytes =
                u32::try_from(prepared_size.copied_bytes).unwrap_or(u32::MAX) as usize;
        }
        let may_copy = session_bytes > 0
            || participant_bytes > 0
            || ops.iter().any(|op| op.action.copies_value());
        let has_several_keys = ops.iter().skip(1).any(|op| op.key != ops[0].key);
        // A duplicate is not executed. Rejecting it would hide the outcome of the original.
        if !(may_copy || has_several_keys) || machine.is_duplicate(command) {
            return Rewrites::default();
        }
        let max_stored_bytes = match step {
            Some(CrossShardCommand::Prepare { .. }) => 0,
            _ => max_txn_write_bytes(command.max_value_bytes) as usize,
        };
        let mut rewrites = Rewrites {
            extra_rows: usize::from(machine.applied_state().feed.is_enabled),
            session_bytes,
            max_value_bytes: command.max_value_bytes as usize,
            transaction_user,
            participant_bytes,
            max_stored_bytes,
            ..Rewrites::default()
        };
        rewrites.count_copies(ops);
        if has_several_keys {
            let read = ops.iter().filter(|op| !rewrites.stored_copies.contains_key(&op.key));
            rewrites.read_keys = read.map(|op| op.key.clone()).collect();
        }
        rewrites
    }

    fn count_copies(&mut self, ops: &[TxnOp]) {
        let mut written = BTreeMap::<&Key, WrittenValue>::new();
        for TxnOp { key, action, .. } in ops.iter().filter(|op| !op.action.is_read_only()) {
            let earlier = written.get(key).copied();
            let mut value = WrittenValue { includes_stored: false, own_bytes: 0 };
            if action.copies_value() {
                // A key has one row, so the TTL of a value that is written anyway costs nothing.
                if action.changes_only_expiry() && earlier.is_some() {
                    continue;
                }
                value = earlier.unwrap_or(WrittenValue { includes_stored: true, own_bytes: 0 });
                self.own_bytes += value.own_bytes;
                if value.includes_stored {
                    *self.stored_copies.entry(key.clone()).or_default() += 1;
                }
            }
            value.own_bytes += action.max_contributed_bytes();
            written.insert(key, value);
        }
    }

    /// Returns the distinct keys whose stored values the command copies or reads.
    pub fn keys(&self) -> Vec<Key> {
        self.stored_copies.keys().chain(&self.read_keys).cloned().collect()
    }

    /// Returns the size of the stored values that the command reads without storing them again. The
    /// value of a command's only key counts only if its copies cannot be stored. A key that is
    /// missing from `sizes` counts as a value of the maximum size.
    pub fn read_bytes(&self, sizes: &ValueSizes) -> usize {
        let read: usize = self.read_keys.iter().map(|key| self.size_of(key, sizes)).sum();
        read + self.copied_bytes(sizes).saturating_sub(self.max_stored_bytes)
    }

    fn copied_bytes(&self, sizes: &ValueSizes) -> usize {
        let stored: usize =
            self.stored_copies.iter().map(|(key, n)| self.size_of(key, sizes) * n).sum();
        stored + self.own_bytes
    }

    fn size_of(&self, key: &Key, sizes: &ValueSizes) -> usize {
        sizes.get(key).copied().unwrap_or(self.max_value_bytes)
    }

    /// Returns the number of bytes that the command copies. A key that is missing from `sizes`
    /// counts as a value of the maximum size.
    pub fn bytes(&self, sizes: &ValueSizes) -> usize {
        let copied = self.copied_bytes(sizes).min(self.max_stored_bytes);
        (copied + self.participant_bytes) * (1 + self.extra_rows) + self.session_bytes
    }

    /// Returns the user to charge for a command from `sender`. The commit of a transaction across
    /// shards is sent anonymously, but its ID has a tag for the user.
    pub fn charged_user(&self, sender: UserId) -> UserId {
        self.transaction_user.unwrap_or(sender)
    }
}

/// Tracks how large the unapplied entries of a leader's log can make each value.
///
/// Without this, a client could write large values and have any number of appends to them admitted
/// before the values are stored. The tracker must be replaced if the log is truncated.
#[derive(Debug, Default)]
pub struct ValueGrowth {
    by_key: BTreeMap<Key, KeyGrowth>,
    /// The writes that `by_key` includes, in log order.
    writes: VecDeque<TrackedWrite>,
    /// The index of the last entry that was added.
    last_index: LogIndex,
}

#[derive(Debug, Default)]
struct KeyGrowth {
    appended_bytes: usize,
    /// The size of the largest value that replaces the key's value.
    replacement_bytes: usize,
    /// The last entry that replaces the value. `replacement_bytes` counts until it is applied.
    last_replacement: LogIndex,
}

#[derive(Debug)]
struct TrackedWrite {
    index: LogIndex,
    key: Key,
    appended_bytes: usize,
}

impl ValueGrowth {
    /// Adds those of the `unapplied` entries that have not been added before.
    pub fn add_entries(&mut self, unapplied: &[Entry]) {
        let known = unapplied.partition_point(|entry| entry.index <= self.last_index);
        for entry in &unapplied[known..] {
            self.last_index = entry.index;
            let Payload::Command(command) = &entry.payload else { continue };
            let Ok(command) = Command::decode_shared(command) else { continue };
            for TxnOp { key, action, .. } in command.operation.ops() {
                self.add_write(key, action.max_contributed_bytes(), action.copies_value());
            }
            if let Operation::Effects { writes, .. } = &command.operation {
                for (key, value) in writes.table(Table::Keys) {
                    self.add_write(key, value.as_ref().map_or(0, |value| value.bytes.len()), false);
                }
            }
        }
    }

    /// Adds a write of the entry at `last_index`.
    fn add_write(&mut self, key: &Key, bytes: usize, is_append: bool) {
        if bytes == 0 {
            return;
        }
        let index = self.last_index;
        let appended_bytes = if is_append { bytes } else { 0 };
        let growth = self.by_key.entry(key.clone()).or_default();
        growth.appended_bytes += appended_bytes;
        if !is_append {
            growth.replacement_bytes = growth.replacement_bytes.max(bytes);
            growth.last_replacement = index;
        }
        self.writes.push_back(TrackedWrite { index, key: key.clone(), appended_bytes });
    }

    /// Forgets the entries up to `applied`.
    pub fn on_applied(&mut self, applied: LogIndex) {
        let count = self.writes.partition_point(|write| write.index <= applied);
        for write in self.writes.drain(..count) {
            let Some(growth) = self.by_key.get_mut(&write.key) else { continue };
            growth.appended_bytes -= write.appended_bytes;
            if growth.last_replacement <= applied {
                growth.replacement_bytes = 0;
            }
            if growth.appended_bytes == 0 && growth.replacement_bytes == 0 {
                self.by_key.remove(&write.key);
            }
        }
        if self.writes.is_empty() {
            self.writes.shrink_to_fit();
        }
    }

    /// Raises each of `sizes` to an upper bound for the time when the added entries have been
    /// applied. Those entries may also commit any of the prepared `transactions`.
    pub fn add_to(&self, sizes: &mut ValueSizes, transactions: &TransactionTable) {
        for (key, size) in sizes {
            *size = transactions.prepared_value_bytes(key).max(*size);
            if let Some(growth) = self.by_key.get(key) {
                *size = growth.replacement_bytes.max(*size) + growth.appended_bytes;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::shard::applied_state::AppliedState;
    use crate::shard::command::{Action, TxnOps};
    use crate::shard::cross_shard::{Priority, TransactionId, WriteSize};
    use crate::shard::sessions::SessionLimits;
    use crate::types::{KeyspaceId, PartitionId, Term, Timestamp};

    const KEYSPACE: KeyspaceId = KeyspaceId(1);

    fn put(bytes: usize) -> Action {
        Action::Put(Bytes::from(vec![0; bytes]))
    }

    fn append(bytes: usize) -> Action {
        Action::Append(Bytes::from(vec![0; bytes]))
    }

    /// Returns a command that applies `actions` to the key "k".
    fn write(actions: Vec<Action>) -> Command {
        let to_op = |action| TxnOp { keyspace: KEYSPACE, key: Key::from("k"), action };
        let ops: TxnOps = actions.into_iter().map(to_op).collect();
        Command { max_value_bytes: 5000, ..Command::new(Operation::Write(ops)) }
    }

    fn new_machine(has_feed: bool) -> StateMachine {
        let mut applied = AppliedState::default();
        applied.feed.is_enabled = has_feed;
        StateMachine::new(KEYSPACE, applied, std::iter::empty(), SessionLimits::default())
    }

    #[test]
    fn only_copies_of_existing_data_count() {
        let sizes = ValueSizes::from([(Key::from("k"), 100)]);
        let cases = [
            (vec![put(10)], 0),
            (vec![put(10), Action::SetTtl(1)], 0),
            (vec![Action::Delete, append(10)], 0),
            (vec![put(10), append(1)], 10),
            (vec![append(1)], 100),
            (vec![Action::Read, Action::SetExpiry(None)], 100),
            (vec![append(1), Action::SetTtl(1)], 100),
            (vec![append(1), append(1), append(1)], 303),
        ];
        for (actions, expected) in cases {
            let command = write(actions);
            let bytes = |has_feed| Rewrites::new(&command, &new_machine(has_feed)).bytes(&sizes);
            assert_eq!(bytes(false), expected, "{command:?}");
            assert_eq!(bytes(true), 2 * expected, "{command:?}");
        }
    }

    #[test]
    fn reads_count_once_per_key_in_commands_with_several_keys() {
        let sizes = ValueSizes::from([(Key::from("a"), 100), (Key::from("b"), 20)]);
        let cases = [
            (vec![("a", Action::Read), ("a", put(1))], 0),
            (vec![("a", Action::Read), ("b", Action::Delete), ("a", Action::Read)], 120),
            (vec![("a", append(1)), ("b", put(1))], 20),
            (vec![("a", Action::Read), ("unknown", Action::Read)], 5100),
        ];
        for (ops, expected) in cases {
            let to_op = |(key, action): (&'static str, Action)| TxnOp {
                keyspace: KEYSPACE,
                key: Key::from(key),
                action,
            };
            let operation = Operation::Write(ops.into_iter().map(to_op).collect());
            let command = Command { max_value_bytes: 5000, ..Command::new(operation) };
            let rewrites = Rewrites::new(&command, &new_machine(false));
            assert_eq!(rewrites.read_bytes(&sizes), expected, "{command:?}");
        }
    }

    #[test]
    fn prepare_counts_as_a_read_and_commit_as_all_rewrites() {
        let sizes = ValueSizes::from([(Key::from("k"), 100)]);
        let id = TransactionId { started: Timestamp(5), nonce: 1 };
        let ops = |action| write(vec![action]).operation.ops().iter().cloned().collect::<TxnOps>();
        let commit = |action| CrossShardCommand::Commit {
            id,
            participants: Vec::new(),
            ops: ops(action),
            results: vec![None],
            prepared_size: WriteSize { written_bytes: 900, copied_bytes: 700 },
        };
        let priority = Priority::default();
        let prepare =
            CrossShardCommand::Prepare { id, home: PartitionId(0), priority, ops: ops(append(1)) };
        let cases = [(prepare, 100, 0), (commit(put(1)), 0, 700), (commit(append(1)), 0, 800)];
        for (step, read_bytes, rewritten_bytes) in cases {
            let command = Command::new(Operation::CrossShard(Box::new(step)));
            let rewrites = Rewrites::new(&command, &new_machine(false));
            assert_eq!(rewrites.read_bytes(&sizes), read_bytes, "{command:?}");
            assert_eq!(rewrites.bytes(&sizes), rewritten_bytes, "{command:?}");
        }
    }

    #[test]
    fn copies_beyond_the_write_limit_count_as_reads() {
        let keys = ["a", "b", "c"].map(Key::from);
        let sizes: ValueSizes = keys.iter().map(|key| (key.clone(), 2 << 20)).collect();
        let ops = keys.into_iter().map(|key| TxnOp { keyspace: KEYSPACE, key, action: append(1) });
        let command = Command::new(Operation::Write(ops.collect()));
        let rewrites = Rewrites::new(&command, &new_machine(false));
        assert_eq!(rewrites.bytes(&sizes), 4 << 20);
        assert_eq!(rewrites.read_bytes(&sizes), 2 << 20);
    }

    #[test]
    fn value_of_unknown_size_counts_as_the_maximum() {
        let rewrites = Rewrites::new(&write(vec![append(1)]), &new_machine(false));
        assert_eq!(rewrites.keys(), [Key::from("k")]);
        assert_eq!(rewrites.bytes(&ValueSizes::new()), 5000);
    }

    #[test]
    fn growth_counts_until_its_entry_is_applied() {
        let to_entry = |(index, action)| {
            let payload = Payload::Command(write(vec![action]).encode());
            Entry { term: Term(1), index: LogIndex(index), payload }
        };
        let entries = [(1, put(900)), (2, put(500)), (3, append(7))].map(to_entry);
        let mut growth = ValueGrowth::default();
        growth.add_entries(&entries[..2]);
        growth.add_entries(&entries);
        for (applied, expected) in [(0, 907), (1, 907), (2, 107), (3, 100)] {
            growth.on_applied(LogIndex(applied));
            let mut sizes = ValueSizes::from([(Key::from("k"), 100)]);
            growth.add_to(&mut sizes, &TransactionTable::default());
            assert_eq!(sizes[&Key::from("k")], expected, "after entry {applied}");
        }
        assert!(growth.by_key.is_empty());
    }
}
