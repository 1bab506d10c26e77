//! Property tests of the Raft group state machine. They compare it with a reference model, and
//! check that restarts, retried commands and merging rows in any order do not change the result.

use std::cell::Cell;

use bytes::Bytes;
use proptest::collection::{btree_set, vec};
use proptest::option;
use proptest::prelude::*;
use proptest::sample::{Index, select};

use super::model::{InMemoryReplica, KEYSPACE, ReferenceModel, RowTable, live_user_values};
use super::*;
use crate::listing::KeyRange;
use crate::raft::membership::Membership;
use crate::shard::command::{SessionTag, SetUpdate};
use crate::shard::integer::{Comparison, IntegerBounds};
use crate::shard::range_delete::{BatchSize, RangeBatch};
use crate::shard::rejection::SessionError;
use crate::shard::session_watermarks::MAX_START_LEAD_MS;
use crate::shard::verification::RowCondition;
use crate::types::{ClientId, Expiry, ReplicaId, Term};

/// Session limits that are small enough for the generated logs to exceed them.
const LIMITS: SessionLimits =
    SessionLimits { max_sessions: 3, max_replies_bytes: 180, max_reply_bytes: 36 };

fn any_value() -> impl Strategy<Value = Bytes> {
    vec(select(&b"xy"[..]), 0..5).prop_map(Bytes::from)
}

fn any_precondition() -> impl Strategy<Value = Precondition> {
    prop_oneof![
        Just(Precondition::Absent),
        Just(Precondition::Present),
        (0..60_u64).prop_map(|revision| Precondition::Revision(Revision(revision))),
        any_value().prop_map(Precondition::Value),
        (select(&Comparison::ALL[..]), -2..3_i64)
            .prop_map(|(comparison, number)| Precondition::Compare(comparison, number)),
        prop_oneof![Just(0), 0..60_u64]
            .prop_map(|revision| Precondition::UnmodifiedSince(Revision(revision))),
    ]
}

fn any_set_update() -> impl Strategy<Value = SetUpdate> {
    let elements = || btree_set(select(&["", "x"][..]).prop_map(Bytes::from), 0..3);
    (elements(), elements(), any::<u128>()).prop_map(|(add, remove, seed)| SetUpdate {
        add,
        remove,
        seed,
    })
}

fn any_txn_op() -> impl Strategy<Value = TxnOp> {
    let action = prop_oneof![
        4 => any_value().prop_map(Action::Put),
        2 => Just(Action::Delete),
        3 => any_value().prop_map(Action::Append),
        2 => any_value().prop_map(Action::GetAndSet),
        4 => any_precondition().prop_map(Action::Check),
        1 => select(vec![Action::Read, Action::GetAndDelete]),
        1 => any_value().prop_map(Action::Replace),
        2 => (-2..3_i64).prop_map(Action::Add),
        3 => (-2..3_i64, option::of(-2..2_i64), option::of(-1..3_i64))
            .prop_map(|(by, min, max)| Action::increment(by, IntegerBounds { min, max })),
        2 => any_set_update().prop_map(Action::UpdateSet),
        2 => option::of((0..4_u64).prop_map(Expiry)).prop_map(Action::SetExpiry),
        1 => (0..3_u64).prop_map(Action::SetTtl),
    ];
    // A few operations name a keyspace that the group does not replicate.
    let keyspace = prop_oneof![60 => Just(KEYSPACE), 1 => Just(KeyspaceId::GROUP)];
    (keyspace, select(&["a", "b", "c", "d", "e"][..]), action)
        .prop_map(|(keyspace, key, action)| TxnOp { keyspace, key: Key::from(key), action })
}

fn any_operation() -> impl Strategy<Value = Operation> {
    prop_oneof![
        30 => vec(any_txn_op(), 0..4).prop_map(|ops| Operation::Write(ops.into())),
        6 => (any_precondition(), any_txn_op()).prop_map(|(expected, op)| {
            let check = TxnOp { action: Action::Check(expected), ..op.clone() };
            Operation::Write(vec![check, op].into())
        }),
        2 => (0..70_u64, 0..5000_u64).prop_map(|(at, max_bytes)| {
            Operation::ExpireSessions { idle_since: Timestamp(at), max_bytes }
        }),
    ]
}

fn any_session_tag() -> impl Strategy<Value = SessionTag> {
    let sequence = prop_oneof![20 => 0..7_u64, 1 => 60..80_u64];
    let acknowledged = prop_oneof![5 => Just(0), 2 => 0..5_u64];
    // A few commands have an inconsistent start time, which may be in the future.
    let delay_ms = prop_oneof![20 => Just(0), 1 => 0..2 * MAX_START_LEAD_MS];
    (1..9_u64, delay_ms, sequence, acknowledged).prop_map(
        |(client, delay_ms, sequence, acknowledged)| SessionTag {
            client: ClientId(client),
            started_ms: client + delay_ms,
            sequence,
            acknowledged,
            request: None,
        },
    )
}

fn any_command() -> impl Strategy<Value = Command> {
    // Most generated timestamps are below 70, which is within the first millisecond of the clock.
    // That keeps revisions small, so that conditions on a randomly chosen revision sometimes hold.
    let later = (1..4_u64).prop_map(|ms| Timestamp::from_wall_ms(ms).0);
    (
        prop_oneof![15 => 0..70_u64, 1 => later],
        option::weighted(0.7, any_session_tag()),
        any_operation(),
    )
        .prop_map(|(timestamp, session, operation)| Command {
            timestamp: Timestamp(timestamp),
            ttl_start_ms: timestamp % 3,
            max_value_bytes: 8,
            default_ttl_ms: None,
            max_result_bytes: None,
            session,
            operation,
        })
}

fn any_payload() -> impl Strategy<Value = Payload> {
    let membership = (1..9_u64).prop_map(|replica| {
        Payload::Membership(Membership {
            voters: [ReplicaId(replica)].into(),
            ..Membership::default()
        })
    });
    prop_oneof![
        20 => any_command().prop_map(|command| Payload::Command(command.encode())),
        1 => Just(Payload::Empty),
        1 => membership,
        1 => Just(Payload::Command(Bytes::from_static(&[1, 2, 3]))),
    ]
}

/// Generates a log in which some entries are exact duplicates of earlier ones.
fn any_log() -> impl Strategy<Value = Vec<Entry>> {
    let item = (any_payload(), option::weighted(0.3, any::<Index>()));
    vec(item, 1..40).prop_map(|items| {
        let mut payloads: Vec<Payload> = Vec::new();
        for (fresh, repeat) in items {
            let again = repeat.filter(|_| !payloads.is_empty());
            let again = again.map(|index| index.get(&payloads).clone());
            payloads.push(again.unwrap_or(fresh));
        }
        entries_from_payloads(payloads)
    })
}

fn entries_from_payloads(payloads: Vec<Payload>) -> Vec<Entry> {
    let numbered = (1..).zip(payloads);
    let entries =
        numbered.map(|(index, payload)| Entry { term: Term(1), index: LogIndex(index), payload });
    entries.collect()
}

/// Generates commands from clients that follow the session protocol. Each client numbers its
/// commands consecutively, and acknowledges the reply to each command a few commands later.
fn any_commands_from_valid_sessions() -> impl Strategy<Value = Vec<Command>> {
    let item = (1..4_u64, 0..5_u64, vec(any_txn_op(), 0..3));
    vec(item, 1..25).prop_map(|items| {
        let mut sequences = BTreeMap::new();
        let commands = (1..).zip(items).map(|(number, (client, lag, ops))| {
            let sequence = sequences.entry(client).or_insert(0_u64);
            *sequence += 1;
            let acknowledged = sequence.saturating_sub(1 + lag);
            let client = ClientId(client);
            let sequence = *sequence;
            let session =
                SessionTag { client, started_ms: 1, sequence, acknowledged, request: None };
            Command {
                timestamp: Timestamp(number * 1000),
                ttl_start_ms: 0,
                max_value_bytes: 8,
                default_ttl_ms: None,
                max_result_bytes: None,
                session: Some(session),
                operation: Operation::Write(ops.into()),
            }
        });
        commands.collect()
    })
}

/// Applies `entries` one at a time. Returns two lists: the rows that each entry wrote, and a copy
/// of the table before the first entry and after each entry.
fn apply_and_record_history(entries: &[Entry]) -> (Vec<Vec<Row>>, Vec<RowTable>) {
    let mut replica = InMemoryReplica::new(LIMITS);
    let mut outcomes = Vec::new();
    let mut tables = vec![replica.table.clone()];
    for entry in entries {
        let applied = replica.machine.clone().apply(entry, &replica.table).unwrap();
        replica.apply_batch(std::slice::from_ref(entry));
        outcomes.push(
            applied.rows.into_iter().chain([replica.machine.applied_state().to_row()]).collect(),
        );
        tables.push(replica.table.clone());
    }
    (outcomes, tables)
}

/// Adds a page of at most one row to the verification scan, and returns whether it is complete.
pub(super) fn scan_next_row(replica: &mut InMemoryReplica) -> bool {
    let cursor = replica.machine.verification().scan_cursor();
    let keyspace = replica.machine.verification().scan_table().keyspace(KEYSPACE);
    let is_next = |row: &Row| row.keyspace == keyspace && Some(&row.key) > cursor;
    let mut page = DigestPage::default();
    if let Some(Row { key, record, .. }) = replica.table.rows().find(is_next) {
        page.rows.insert(key.clone(), Some(StateDigest::of_record(keyspace, &key, &record)));
        page.last = Some(key);
    }
    replica.machine.add_scan_page(page)
}

proptest! {
    #[test]
    fn state_machine_matches_model(entries in any_log()) {
        let mut replica = InMemoryReplica::new(LIMITS);
        let mut model = ReferenceModel::new(LIMITS);
        for entry in entries {
            let expected = model.apply_entry(&entry.payload);
            prop_assert_eq!(replica.apply_payload(entry.payload), expected);
            prop_assert_eq!(live_user_values(&replica.table), model.values.clone());
            let known = replica.table.rows().filter(|row| row.keyspace == KeyspaceId::SESSIONS);
            let known = known.filter_map(|row| Session::from_row(&row).unwrap());
            let known: Vec<ClientId> = known.map(|session| session.id.client).collect();
            prop_assert_eq!(known, model.clients_with_sessions());
        }
    }

    /// Scans one key at a time while entries are applied. Without a loss, no scan may fail. After
    /// a value has been lost, every later scan must fail, even if the key is written again.
    #[test]
    fn scan_during_writes_fails_exactly_after_a_loss(
        entries in any_log(),
        pages in vec(0..3_usize, 40),
        loss in option::of(any::<(Index, Index)>()),
    ) {
        let mut replica = InMemoryReplica::new(LIMITS);
        let mut expected = RowCondition::Intact;
        for (at, entry) in entries.iter().enumerate() {
            replica.apply_batch(std::slice::from_ref(entry));
            let values: Vec<_> = live_user_values(&replica.table).into_keys().collect();
            if let Some((when, which)) = &loss
                && when.index(entries.len()) == at
                && !values.is_empty()
            {
                replica.table.0.remove(which.get(&values));
                replica.machine = replica.table.restore_state_machine(LIMITS);
                expected = RowCondition::Corrupt;
            }
            for _ in 0..pages[at] {
                if scan_next_row(&mut replica) {
                    prop_assert_eq!(replica.machine.verification().condition(), expected);
                }
            }
        }
        while !scan_next_row(&mut replica) {}
        prop_assert_eq!(replica.machine.verification().condition(), expected);
        // After a restart, the sessions come from their stored rows.
        replica.machine = replica.table.restore_state_machine(LIMITS);
        while !scan_next_row(&mut replica) {}
        prop_assert_eq!(replica.machine.accept_stored_rows(), expected == RowCondition::Corrupt);
        while !scan_next_row(&mut replica) {}
        prop_assert_eq!(replica.machine.verification().condition(), RowCondition::Intact);
    }

    #[test]
    fn retried_commands_are_executed_once(
        commands in any_commands_from_valid_sessions(),
        retries in vec((any::<Index>(), any::<Index>()), 0..30),
    ) {
        let limits = SessionLimits::default();
        let mut once = InMemoryReplica::new(limits);
        let replies: Vec<CommandReply> = commands.iter().map(|command| once.apply_command(command)).collect();

        // Apply the same commands to a second replica, with retries of earlier commands in between.
        // A retry must get the original reply, or be rejected if the client has already
        // acknowledged the command.
        let mut with_retries = InMemoryReplica::new(limits);
        for (at, command) in commands.iter().enumerate() {
            prop_assert_eq!(&with_retries.apply_command(command), &replies[at]);
            let now = retries.iter().filter(|(when, _)| when.index(commands.len()) == at);
            for (_, retried) in now {
                let which = retried.index(at + 1);
                let retry = Command { timestamp: Timestamp(0), ..commands[which].clone() };
                let reply = with_retries.apply_command(&retry);
                let was_acknowledged = matches!(
                    reply,
                    CommandReply::Rejected(WriteRejection::Session(SessionError::Acknowledged { .. }))
                );
                prop_assert!(was_acknowledged || reply == replies[which], "{:?}", reply);
            }
        }
        // Each retry is a log entry, so the row that stores the applied state differs between the
        // two replicas. All other rows must be identical.
        let applied = (KeyspaceId::GROUP, AppliedState::row_key());
        prop_assert!(once.table.0.remove(&applied).is_some());
        prop_assert!(with_retries.table.0.remove(&applied).is_some());
        prop_assert_eq!(once.table, with_retries.table);
    }

    #[test]
    fn restart_at_any_point_yields_same_rows(
        entries in any_log(),
        cut in any::<Index>(),
        lost in any::<Index>(),
    ) {
        let mut uninterrupted = InMemoryReplica::new(LIMITS);
        entries.iter().for_each(|entry| _ = uninterrupted.apply_batch(std::slice::from_ref(entry)));

        // Apply two batches of entries. The rows of the first are durable. The second is applied
        // and its replies are sent, but its rows are lost in a crash.
        let cut = cut.index(entries.len() + 1);
        let mut replica = InMemoryReplica::new(LIMITS);
        let mut replies = replica.apply_batch(&entries[..cut]);
        let durable = replica.table.clone();
        let lost = cut + lost.index(entries.len() - cut + 1);
        let lost_replies = replica.apply_batch(&entries[cut..lost]);

        // Restart from the durable rows and replay the rest of the log.
        let mut restarted = InMemoryReplica { machine: durable.restore_state_machine(LIMITS), table: durable };
        replies.extend(restarted.apply_batch(&entries[cut..]));
        prop_assert_eq!(&replies[cut..lost], &lost_replies[..]);
        prop_assert_eq!(&restarted, &uninterrupted);
        prop_assert_eq!(&restarted.table.restore_state_machine(LIMITS), &uninterrupted.machine);
    }

    #[test]
    fn merging_output_rows_is_commutative_and_idempotent(
        entries in any_log(),
        order in any::<u64>(),
    ) {
        let (outcomes, tables) = apply_and_record_history(&entries);
        let mut rows: Vec<Row> = outcomes.concat();
        rows.extend(rows.clone());
        rows.sort_by_cached_key(|row| {
            let id = (row.keyspace, &row.key, row.record.version.timestamp.0.wrapping_mul(order));
            crc32c::crc32c(format!("{id:?}").as_bytes())
        });
        let mut merged = RowTable::default();
        merged.merge(rows);
        prop_assert_eq!(Some(&merged), tables.last());
        let machine = merged.restore_state_machine(LIMITS);
        merged.merge(outcomes.concat());
        prop_assert_eq!(Some(&merged), tables.last());
        prop_assert_eq!(merged.restore_state_machine(LIMITS), machine);
    }

    /// A snapshot reads each row at an arbitrary moment while entries are being applied, and then
    /// merges in the rows that changed during that time. The result must equal the state after the
    /// last of those entries.
    #[test]
    fn snapshot_taken_during_writes_matches_final_state(
        entries in any_log(),
        bounds in any::<(Index, Index)>(),
        reads in vec(any::<Index>(), 12),
    ) {
        let (outcomes, tables) = apply_and_record_history(&entries);
        let a = bounds.0.index(tables.len());
        let b = bounds.1.index(tables.len());
        let from = a.min(b);
        let to = a.max(b);
        let mut snapshot = RowTable::default();
        let keys: Vec<_> = tables[to].0.keys().chain(tables[from].0.keys()).cloned().collect();
        for (key, read) in keys.into_iter().zip(reads.iter().cycle()) {
            let table = &tables[from + read.index(to - from + 1)];
            let row = table.rows().find(|row| (row.keyspace, &row.key) == (key.0, &key.1));
            snapshot.merge(row);
        }
        snapshot.merge(outcomes[from..to].concat());
        prop_assert_eq!(&snapshot, &tables[to]);

        let mut restored = InMemoryReplica { machine: snapshot.restore_state_machine(LIMITS), table: snapshot };
        restored.apply_batch(&entries[to..]);
        prop_assert_eq!(Some(&restored.table), tables.last());
    }

    #[test]
    fn read_error_leaves_state_machine_unchanged(
        entries in any_log(),
        failures in vec(0..4_usize, 40),
    ) {
        let mut replica = InMemoryReplica::new(LIMITS);
        let mut reference = InMemoryReplica::new(LIMITS);
        for (entry, reads) in entries.into_iter().zip(failures) {
            let before = replica.machine.clone();
            let failing = FailingRowSource { table: &replica.table, remaining_reads: Cell::new(reads) };
            match replica.machine.apply(&entry, &failing) {
                Ok(applied) => {
                    let again = before.clone().apply(&entry, &replica.table);
                    prop_assert_eq!(Ok(applied), again);
                    replica.machine = before;
                }
                Err(error) => {
                    let index = entry.index;
                    prop_assert_eq!(error, ApplyError::ReadFailed { index, source: "unreadable" });
                    prop_assert_eq!(&replica.machine, &before);
                }
            }
            let reply = replica.apply_payload(entry.payload.clone());
            prop_assert_eq!(reply, reference.apply_payload(entry.payload));
        }
        prop_assert_eq!(replica, reference);
    }
}

/// A row source that fails after a given number of reads.
pub(super) struct FailingRowSource<'a> {
    pub(super) table: &'a RowTable,
    pub(super) remaining_reads: Cell<usize>,
}

impl RowSource for FailingRowSource<'_> {
    type Error = &'static str;

    fn stored_value(
        &self,
        keyspace: KeyspaceId,
        key: &Key,
    ) -> Result<Option<StoredValue>, &'static str> {
        let remaining = self.remaining_reads.get().checked_sub(1).ok_or("unreadable")?;
        self.remaining_reads.set(remaining);
        let Ok(stored) = self.table.stored_value(keyspace, key);
        Ok(stored)
    }

    fn range_batch(
        &self,
        _: KeyspaceId,
        _: &KeyRange,
        _: BatchSize,
    ) -> Result<RangeBatch, &'static str> {
        Err("unreadable")
    }
}
