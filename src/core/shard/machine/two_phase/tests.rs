use super::*;
use crate::listing::KeyRange;
use crate::load::shares::UserId;
use crate::shard::command::{Action, Operation, SetUpdate};
use crate::shard::cross_shard::Priority;
use crate::shard::feed::FeedRow;
use crate::shard::machine::model::{InMemoryReplica, KEYSPACE};
use crate::shard::range_delete::BatchSize;
use crate::shard::sessions::SessionLimits;
use crate::types::{Expiry, Timestamp};

const ID: TransactionId = TransactionId { started: Timestamp(5), nonce: 1 };
const SHARD: PartitionId = PartitionId(1);
const CONFLICT: CommandReply = CommandReply::Rejected(WriteRejection::Conflict);

fn op(action: Action) -> TxnOp {
    TxnOp { keyspace: KEYSPACE, key: Key::from("k"), action }
}

fn apply(replica: &mut InMemoryReplica, operation: Operation) -> CommandReply {
    replica.apply_command(&Command { max_value_bytes: 100, ..Command::new(operation) })
}

fn step(replica: &mut InMemoryReplica, step: CrossShardCommand) -> CommandReply {
    apply(replica, Operation::CrossShard(Box::new(step)))
}

fn prepare(replica: &mut InMemoryReplica, action: Action) -> Revision {
    prepare_with_id(replica, ID, action)
}

fn prepare_with_id(replica: &mut InMemoryReplica, id: TransactionId, action: Action) -> Revision {
    let ops = [op(action)].into();
    let priority = Priority::default();
    let reply =
        step(replica, CrossShardCommand::Prepare { id, home: PartitionId(0), priority, ops });
    let CommandReply::CrossShard(CrossShardReply::Prepared { revision, .. }) = reply else {
        panic!("{reply:?}")
    };
    revision
}

fn resolve(replica: &mut InMemoryReplica, committed: Option<Revision>) {
    step(replica, CrossShardCommand::Resolve(vec![Resolution { id: ID, committed }]));
}

fn commit(replica: &mut InMemoryReplica) -> CrossShardReply {
    commit_with_size(replica, WriteSize::default())
}

fn commit_with_size(replica: &mut InMemoryReplica, prepared_size: WriteSize) -> CrossShardReply {
    let participants = vec![Participant { shard: SHARD, prepared_at: Revision(7) }];
    let ops = [op(Action::Add(1))].into();
    let command =
        CrossShardCommand::Commit { id: ID, participants, ops, results: vec![None], prepared_size };
    let reply = step(replica, command);
    assert_eq!(CommandReply::decode(&reply.encode()).as_ref(), Ok(&reply));
    let CommandReply::CrossShard(reply) = reply else { panic!("{reply:?}") };
    reply
}

fn recover(replica: &mut InMemoryReplica) -> CommandReply {
    step(replica, CrossShardCommand::Recover { id: ID, shard: SHARD })
}

fn value(replica: &InMemoryReplica) -> Option<Bytes> {
    replica.table.stored_value(KEYSPACE, &Key::from("k")).unwrap()?.value
}

fn new_replica() -> InMemoryReplica {
    InMemoryReplica::new(SessionLimits::default())
}

#[test]
fn prepared_write_locks_its_key_across_a_restart() {
    let mut replica = new_replica();
    let prepared_at = prepare(&mut replica, Action::Add(1));
    let restored = replica.table.restore_state_machine(SessionLimits::default());
    assert_eq!(restored.transactions(), replica.machine.transactions());
    replica.machine = restored;
    assert_eq!(value(&replica), None);
    assert_eq!(apply(&mut replica, Operation::Write([op(Action::Read)].into())), CONFLICT);
    resolve(&mut replica, Some(prepared_at));
    assert_eq!(value(&replica), Some("1".into()));
    assert!(!replica.machine.transactions().has_pending());
}

#[test]
fn prepared_read_allows_reads_but_not_writes() {
    let mut replica = new_replica();
    prepare(&mut replica, Action::Read);
    assert_ne!(apply(&mut replica, Operation::Write([op(Action::Read)].into())), CONFLICT);
    assert_eq!(apply(&mut replica, Operation::Write([op(Action::Add(1))].into())), CONFLICT);
}

#[test]
fn prepared_read_blocks_other_reads_only_once_the_value_has_expired() {
    const EXPIRY_MS: u64 = 1000;
    let mut replica = new_replica();
    let put = [Action::Put("v".into()), Action::SetExpiry(Some(Expiry(EXPIRY_MS)))];
    apply(&mut replica, Operation::Write(put.into_iter().map(op).collect()));
    let prepared_at = prepare(&mut replica, Action::Read);
    let restored = replica.table.restore_state_machine(SessionLimits::default());
    let table = restored.transactions();
    for (time_ms, is_blocked) in [(EXPIRY_MS - 1, false), (EXPIRY_MS, true)] {
        assert_eq!(table.blocks_read(&Key::from("k"), prepared_at, time_ms), is_blocked);
        assert_eq!(table.conflicts_with(&[op(Action::Read)], time_ms), is_blocked);
    }
}

#[test]
fn expiry_enters_the_feed_once_however_many_commands_see_it() {
    const EXPIRY_MS: u64 = 1000;
    let set = SetUpdate { add: [Bytes::from("member")].into(), ..SetUpdate::default() };
    for create in [Action::Put("v".into()), Action::UpdateSet(set)] {
        for committed_count in 0..=3 {
            let mut replica = new_replica();
            apply(&mut replica, Operation::SetFeed { generation: 1, is_enabled: true });
            let ops = [create.clone(), Action::SetExpiry(Some(Expiry(EXPIRY_MS)))];
            apply(&mut replica, Operation::Write(ops.into_iter().map(op).collect()));
            let timestamp = Timestamp::from_wall_ms(EXPIRY_MS);
            let advance_time = Command::new(Operation::Write(Default::default()));
            replica.apply_command(&Command { timestamp, ..advance_time });

            let ids = [0, 1, 2].map(|nonce| TransactionId { nonce, ..ID });
            let revisions = ids.map(|id| prepare_with_id(&mut replica, id, Action::Read));
            apply(&mut replica, Operation::Write([op(Action::Read)].into()));
            for (id, revision) in ids.into_iter().zip(revisions) {
                let committed = (id.nonce < committed_count).then_some(revision);
                step(&mut replica, CrossShardCommand::Resolve(vec![Resolution { id, committed }]));
            }
            apply(&mut replica, Operation::Write([op(Action::Delete)].into()));
            let keys = Box::<KeyRange>::default();
            apply(
                &mut replica,
                Operation::DeleteRange { keys, atomic: false, size: BatchSize::Ordinary },
            );

            let feed = replica.table.rows().filter(|row| row.keyspace == KeyspaceId::FEED);
            let changes =
                feed.flat_map(|row| FeedRow::decode(&row.key, &row.record).unwrap().changes);
            let removals = changes.filter(|(_, stored)| stored.value.is_none());
            let expiries: Vec<_> = removals.map(|(_, stored)| stored.expires_at).collect();
            assert_eq!(expiries, [Some(Expiry(EXPIRY_MS))], "{create:?}, {committed_count}");
            let is_set = matches!(create, Action::UpdateSet(_));
            assert_eq!(replica.machine.applied_state().garbage_markers, u64::from(is_set));
        }
    }
}

/// Prepares writes of `bytes` to new keys until one conflicts, and returns the prepared IDs.
fn prepare_until_conflict(
    replica: &mut InMemoryReplica,
    user: UserId,
    bytes: usize,
) -> Vec<TransactionId> {
    let mut ids = Vec::new();
    loop {
        let id = TransactionId::new(1, Timestamp(0), user, ids.len() as u64);
        let key = Key::new(id.to_string().as_bytes());
        let ops = [TxnOp { key, ..op(Action::Put(vec![7; bytes].into())) }].into();
        let priority = Priority::default();
        let prepare = CrossShardCommand::Prepare { id, home: PartitionId(0), priority, ops };
        let operation = Operation::CrossShard(Box::new(prepare));
        let command = Command { max_value_bytes: u32::MAX, ..Command::new(operation) };
        let reply = replica.apply_command(&command);
        if reply == CONFLICT {
            return ids;
        }
        assert!(
            matches!(reply, CommandReply::CrossShard(CrossShardReply::Prepared { .. })),
            "{reply:?}"
        );
        ids.push(id);
    }
}

#[test]
fn one_user_cannot_fill_the_prepared_transactions() {
    let largest = 4_000_000;
    // Three quarters of the table are 6,291,456 bytes.
    for (bytes, count) in [(largest, 1), (1_000_000, 6), (100_000, 62)] {
        let mut replica = new_replica();
        let mut ids = prepare_until_conflict(&mut replica, UserId(1), bytes);
        assert_eq!(ids.len(), count);
        let restored = replica.table.restore_state_machine(SessionLimits::default());
        assert!(restored.transactions() == replica.machine.transactions(), "shares are restored");

        let others = prepare_until_conflict(&mut replica, UserId(2), largest);
        assert_eq!(others.len(), 1, "another user can prepare a transaction of any size");

        ids.extend(others);
        let cancellations = ids.into_iter().map(|id| Resolution { id, committed: None });
        step(&mut replica, CrossShardCommand::Resolve(cancellations.collect()));
        assert_eq!(prepare_until_conflict(&mut replica, UserId(1), bytes).len(), count);
    }
}

#[test]
fn full_table_of_prepared_transactions_rejects_every_user() {
    let mut replica = new_replica();
    assert_eq!(prepare_until_conflict(&mut replica, UserId::ANONYMOUS, 1_000_000).len(), 9);
    assert!(prepare_until_conflict(&mut replica, UserId(1), 1).is_empty());
}

#[test]
fn new_transaction_starts_after_the_fence_of_any_user() {
    let users = [0, 1, 0xfffe, 0xffff, u64::MAX].map(UserId);
    for earlier in users {
        let fence = TransactionId::new(9, Timestamp(0), earlier, 0).started;
        assert_eq!(fence.wall_ms(), 9);
        for user in users {
            assert!(TransactionId::new(9, fence, user, 0).started > fence);
        }
    }
}

#[test]
fn duplicate_prepare_is_not_applied_again() {
    let mut replica = new_replica();
    let original = prepare(&mut replica, Action::Add(1));
    resolve(&mut replica, Some(original));
    prepare(&mut replica, Action::Add(1));
    resolve(&mut replica, Some(original));
    assert_eq!(value(&replica), Some("1".into()));
    assert!(!replica.machine.transactions().has_pending());
}

#[test]
fn recovery_prevents_a_late_commit() {
    let mut home = new_replica();
    assert_eq!(recover(&mut home), CommandReply::CrossShard(CrossShardReply::Recovered(None)));
    assert_eq!(commit(&mut home), CrossShardReply::Fenced(ID.started));
    assert_eq!(value(&home), None);
}

#[test]
fn duplicate_commit_is_not_applied_even_after_the_decision_is_forgotten() {
    let mut home = new_replica();
    for _ in 0..2 {
        assert!(matches!(commit(&mut home), CrossShardReply::Decided { is_committed: true, .. }));
    }
    let committed = CrossShardReply::Recovered(Some(Revision(7)));
    assert_eq!(recover(&mut home), CommandReply::CrossShard(committed));
    step(&mut home, CrossShardCommand::Forget(vec![ID]));
    assert_eq!(commit(&mut home), CrossShardReply::Fenced(ID.started));
    assert_eq!(value(&home), Some("1".into()));
}

#[test]
fn prepared_write_omits_the_stored_value_that_it_keeps() {
    const EXPIRY_MS: u64 = 1000;
    let append = || Action::Append("+".into());
    let persist = || Action::SetExpiry(None);
    let cases = [
        (vec![append(), Action::Read, append(), persist()], "stored++", 6),
        (vec![persist()], "stored", 6),
        (vec![Action::Put("new".into()), append()], "new+", 0),
        (vec![Action::Delete, append()], "+", 0),
        (vec![Action::SetExpiry(Some(Expiry(0))), append()], "+", 0),
    ];
    for (actions, expected, copied_bytes) in cases {
        let mut replica = new_replica();
        let put = [Action::Put("stored".into()), Action::SetExpiry(Some(Expiry(EXPIRY_MS)))];
        apply(&mut replica, Operation::Write(put.into_iter().map(op).collect()));
        let ops = actions.into_iter().map(op).collect();
        let priority = Priority::default();
        let prepare = CrossShardCommand::Prepare { id: ID, home: PartitionId(0), priority, ops };
        let reply = step(&mut replica, prepare);
        assert_eq!(CommandReply::decode(&reply.encode()).as_ref(), Ok(&reply));
        let CommandReply::CrossShard(CrossShardReply::Prepared { revision, size, .. }) = reply
        else {
            panic!("{reply:?}")
        };
        assert_eq!(size, WriteSize { written_bytes: 1 + expected.len() as u64, copied_bytes });

        replica.machine = replica.table.restore_state_machine(SessionLimits::default());
        let table = replica.machine.transactions();
        assert_eq!(table.prepared_value_bytes(&Key::from("k")), expected.len());
        let prepared = table.committed_by(&Resolution { id: ID, committed: Some(revision) });
        let suffix = prepared.unwrap().writes[0].stored.value.clone();
        assert_eq!(suffix, Some(Bytes::from(&expected[copied_bytes as usize..])));

        // The lock keeps the stored value from being removed after its expiry.
        let timestamp = Timestamp::from_wall_ms(EXPIRY_MS);
        let expire = Command::new(Operation::Write([op(Action::Read)].into()));
        assert_eq!(replica.apply_command(&Command { timestamp, ..expire }), CONFLICT);
        resolve(&mut replica, Some(revision));
        assert_eq!(value(&replica), Some(Bytes::from(expected)));
    }
}

#[test]
fn commit_applies_the_write_limit_to_the_whole_transaction() {
    let max_bytes = 4 << 20;
    // The home shard writes two bytes.
    let fitting = WriteSize { written_bytes: max_bytes - 2, copied_bytes: 0 };
    let reply = commit_with_size(&mut new_replica(), fitting);
    assert!(matches!(reply, CrossShardReply::Decided { is_committed: true, .. }), "{reply:?}");

    let mut home = new_replica();
    let rejection = WriteRejection::WritesTooLarge { bytes: max_bytes + 1, max_bytes };
    let reply = Box::new(CommandReply::Rejected(rejection));
    assert_eq!(
        commit_with_size(&mut home, WriteSize { written_bytes: max_bytes - 1, ..fitting }),
        CrossShardReply::Decided { is_committed: false, reply }
    );
    assert_eq!(value(&home), None);
    assert_eq!(recover(&mut home), CommandReply::CrossShard(CrossShardReply::Recovered(None)));
}

#[test]
fn entry_applies_at_most_one_prepared_transaction() {
    let mut replica = new_replica();
    let resolutions = [0, 1].map(|nonce| {
        let id = TransactionId { nonce, ..ID };
        Resolution { id, committed: Some(prepare_with_id(&mut replica, id, Action::Read)) }
    });
    let resolve_both = CrossShardCommand::Resolve(resolutions.to_vec());
    let reply = step(&mut replica, resolve_both.clone());
    assert_eq!(reply, CommandReply::CrossShard(CrossShardReply::PartlyResolved));
    assert_eq!(replica.machine.transactions().activity().prepared, 1);
    assert!(matches!(step(&mut replica, resolve_both), CommandReply::Written { .. }));
    assert!(!replica.machine.transactions().has_pending());
}
