use bytes::Bytes;
use proptest::collection::btree_map;
use proptest::prelude::*;

use super::*;
use crate::shard::command::{Action, Command, Operation, TxnOp};
use crate::shard::rejection::WriteRejection;
use crate::shard::reply::TxnOpResult;
use crate::shard::reply::tests::any_reply;
use crate::types::Key;

const CLIENT: ClientId = ClientId(9);

fn session_tag(sequence: u64, acknowledged: u64) -> SessionTag {
    SessionTag { client: CLIENT, started_ms: 1, sequence, acknowledged, request: None }
}

fn tag_for_first_command(client: u64) -> SessionTag {
    SessionTag { client: ClientId(client), ..session_tag(1, 0) }
}

fn written_reply(revision: u64) -> CommandReply {
    CommandReply::without_results(Revision(revision))
}

impl SessionTable {
    pub(in crate::shard) fn len(&self) -> usize {
        self.sessions.len()
    }

    /// Caches a reply, and discards the watermarks of any evicted sessions.
    fn record_reply(&mut self, tag: SessionTag, reply: &CommandReply, at: Revision) -> EntryRows {
        let mut changed = EntryRows::new();
        self.cache_reply(tag, reply, 0, at, &mut SessionWatermarks::default(), &mut changed);
        changed
    }
}

fn empty_table(limits: SessionLimits) -> SessionTable {
    SessionTable::new(std::iter::empty(), limits)
}

/// Returns a session table in which `commands` have been executed at revisions 10, 20 and so on.
/// Each command is given as its sequence number and the sequence number that it acknowledges.
fn table_with_executed_commands(commands: &[(u64, u64)]) -> SessionTable {
    let mut table = empty_table(SessionLimits::default());
    for (revision, (sequence, acknowledged)) in (10..).step_by(10).zip(commands) {
        table.record_reply(
            session_tag(*sequence, *acknowledged),
            &written_reply(revision),
            Revision(revision),
        );
    }
    table
}

fn expired_clients(rows: &[Row]) -> Vec<u64> {
    let tombstones = rows.iter().filter(|row| row.record.value.is_none());
    tombstones.map(|row| parse_session_id(row).unwrap().client.0).collect()
}

#[test]
fn large_values_are_removed_before_they_evict_other_sessions() {
    const VALUE_BYTES: usize = 100_000;
    let result = TxnOpResult { previous: Some(vec![0; VALUE_BYTES].into()), ..Default::default() };
    let taken = CommandReply::Written { revision: Revision(1), results: [result].into() };
    let max_bytes = 5 * VALUE_BYTES / 2;
    for max_replies_bytes in [max_bytes, usize::MAX] {
        let limits = SessionLimits { max_replies_bytes, ..SessionLimits::default() };
        let mut table = empty_table(limits);
        let watermarks = &mut SessionWatermarks::default();
        let mut rows = table.record_reply(tag_for_first_command(1), &written_reply(1), Revision(1));
        for client in 2..=5 {
            let tag = tag_for_first_command(client);
            table.cache_reply(tag, &taken, VALUE_BYTES, Revision(client), watermarks, &mut rows);
        }
        rows.extend(table.expire_sessions(Timestamp(0), max_bytes as u64, Revision(6), watermarks));
        let has_values = |client| match table.check_command(tag_for_first_command(client)) {
            Ok(SessionDecision::Duplicate(reply)) => reply.has_values(),
            other => panic!("session {client} was forgotten: {other:?}"),
        };
        assert_eq!([1, 2, 3, 4, 5].map(has_values), [false, false, false, true, true]);
        let sessions = rows.iter().map(|row| Session::from_row(row).unwrap().unwrap());
        let stored: BTreeMap<_, _> = sessions.map(|session| (session.id, session)).collect();
        assert_eq!(SessionTable::new(stored.into_values(), limits), table);
    }
}

/// A test case. The elements are the commands already executed, the next command, and the decision
/// expected for it. Each command is given as its sequence number and the sequence number that it
/// acknowledges.
type SessionDecisionCase =
    (&'static [(u64, u64)], (u64, u64), Result<SessionDecision, SessionError>);

#[test]
fn sequence_number_decides_if_command_is_executed_deduplicated_or_rejected() {
    use SessionDecision::{Duplicate, Execute, Open};
    let acknowledged =
        |sequence, acknowledged| Err(SessionError::Acknowledged { sequence, acknowledged });
    let exceeded =
        |sequence, acknowledged| Err(SessionError::WindowExceeded { sequence, acknowledged });
    let cases: [SessionDecisionCase; 18] = [
        (&[], (1, 0), Ok(Open)),
        (&[], (2, 0), Ok(Open)),
        (&[], (70, 69), Ok(Open)),
        (&[], (0, 0), acknowledged(0, 0)),
        (&[], (1, 1), acknowledged(1, 1)),
        (&[(1, 0)], (1, 0), Ok(Duplicate(written_reply(10)))),
        (&[(1, 0)], (2, 0), Ok(Execute)),
        (&[(1, 0)], (0, 0), acknowledged(0, 0)),
        (&[(1, 0)], (64, 0), Ok(Execute)),
        (&[(1, 0)], (65, 0), exceeded(65, 0)),
        (&[(1, 0)], (65, 1), Ok(Execute)),
        (&[(1, 0), (2, 1)], (1, 0), acknowledged(1, 1)),
        (&[(1, 0), (2, 1)], (2, 0), Ok(Duplicate(written_reply(20)))),
        // The retry of command 2 also acknowledges command 2. Its reply is still cached, so the
        // reply is returned instead of an error.
        (&[(1, 0), (2, 1)], (2, 2), Ok(Duplicate(written_reply(20)))),
        (&[(1, 0), (3, 0)], (2, 0), Ok(Execute)),
        (&[(1, 0), (3, 0), (2, 0)], (3, 0), Ok(Duplicate(written_reply(20)))),
        // The client acknowledged everything up to 8 without command 5 being executed, so it has
        // abandoned that command. If the command arrives late, it is rejected.
        (&[(1, 0), (9, 8)], (5, 0), acknowledged(5, 8)),
        (&[(1, 0), (9, 8)], (73, 0), exceeded(73, 8)),
    ];
    for (before, (sequence, up_to), expected) in cases {
        let admitted =
            table_with_executed_commands(before).check_command(session_tag(sequence, up_to));
        assert_eq!(admitted, expected, "{before:?} then {sequence} acknowledging {up_to}");
    }
}

#[test]
fn session_at_the_last_sequence_number_is_small_and_survives_a_reload() {
    let tag = session_tag(LAST_SEQUENCE, LAST_SEQUENCE - 1);
    let mut table = empty_table(SessionLimits::default());
    assert_eq!(table.check_command(tag), Ok(SessionDecision::Open));
    let rows = table.record_reply(tag, &written_reply(10), Revision(10));
    assert!(table.estimated_bytes() < 350);
    let stored = Session::from_row(&rows[0]).unwrap();
    assert_eq!(SessionTable::new(stored.into_iter(), SessionLimits::default()), table);
    assert_eq!(table.check_command(tag), Ok(SessionDecision::Duplicate(written_reply(10))));
}

/// Returns the tag `session` with the fingerprint of a request in which `user` writes to `key`.
fn tag_with_fingerprint(user: &str, key: &str, session: SessionTag) -> SessionTag {
    let action = Action::GetAndSet(Bytes::from_static(b"v"));
    let op = TxnOp { keyspace: KeyspaceId(5), key: Key::from(key), action };
    let session = Some(session);
    let operation = Operation::Write([op].into());
    let mut command =
        Command { timestamp: Timestamp(1), max_value_bytes: 9, session, ..Command::new(operation) };
    command.set_fingerprint(user);
    command.session.expect("the command has a session")
}

#[test]
fn session_belongs_to_one_user_and_cached_reply_to_one_request() {
    let mut table = empty_table(SessionLimits::default());
    table.record_reply(
        tag_with_fingerprint("root", "boss", session_tag(1, 0)),
        &written_reply(10),
        Revision(10),
    );
    let duplicate = Ok(SessionDecision::Duplicate(written_reply(10)));
    assert_eq!(
        table.check_command(tag_with_fingerprint("root", "boss", session_tag(1, 0))),
        duplicate
    );
    let reused = Err(SessionError::Reused { sequence: 1 });
    assert_eq!(
        table.check_command(tag_with_fingerprint("root", "desk", session_tag(1, 0))),
        reused
    );
    // Another user sends the same client ID, with a higher sequence number and acknowledgment. That
    // must open a separate session and leave the first user's session unchanged.
    let foreign = tag_with_fingerprint("helpdesk", "boss", session_tag(60, 59));
    assert_eq!(table.check_command(foreign), Ok(SessionDecision::Open));
    table.record_reply(foreign, &written_reply(20), Revision(20));
    assert_eq!(
        table.check_command(tag_with_fingerprint("root", "boss", session_tag(1, 0))),
        duplicate
    );
    assert_eq!(
        table.check_command(tag_with_fingerprint("root", "boss", session_tag(2, 1))),
        Ok(SessionDecision::Execute)
    );
    assert_eq!(table.len(), 2);
    for session in table.sessions.into_values() {
        assert_eq!(Session::from_row(&session.to_row()), Ok(Some(session)));
    }
}

#[test]
fn retry_is_detected_while_auth_is_being_enabled() {
    let anonymous = tag_with_fingerprint("", "boss", session_tag(1, 0));
    let authenticated = tag_with_fingerprint("root", "boss", session_tag(1, 0));
    let unhashed = session_tag(1, 0);
    let pairs = [(anonymous, authenticated), (anonymous, unhashed), (authenticated, unhashed)];
    for (first, retry) in pairs.into_iter().chain(pairs.map(|(first, retry)| (retry, first))) {
        let mut table = empty_table(SessionLimits::default());
        table.record_reply(first, &written_reply(10), Revision(10));
        assert_eq!(
            table.check_command(retry),
            Ok(SessionDecision::Duplicate(written_reply(10))),
            "{retry:?}"
        );
        let next = SessionTag { sequence: 2, ..retry };
        assert_eq!(table.check_command(next), Ok(SessionDecision::Execute), "{next:?}");
        table.record_reply(next, &written_reply(20), Revision(20));
        assert_eq!(table.len(), 1, "all replies of a session must expire together");
    }
}

#[test]
fn reused_sequence_number_is_detected_with_auth_disabled() {
    let mut table = empty_table(SessionLimits::default());
    table.record_reply(
        tag_with_fingerprint("", "boss", session_tag(1, 0)),
        &written_reply(10),
        Revision(10),
    );
    let reused = Err(SessionError::Reused { sequence: 1 });
    assert_eq!(table.check_command(tag_with_fingerprint("", "desk", session_tag(1, 0))), reused);
}

#[test]
fn replies_are_cached_for_every_sequence_number_in_the_window() {
    let mut table = empty_table(SessionLimits::default());
    for sequence in 1..=SESSION_WINDOW {
        assert!(matches!(
            table.check_command(session_tag(sequence, 0)),
            Ok(SessionDecision::Execute | SessionDecision::Open)
        ));
        table.record_reply(session_tag(sequence, 0), &written_reply(sequence), Revision(sequence));
    }
    for sequence in 1..=SESSION_WINDOW {
        let repeated = table.check_command(session_tag(sequence, 0));
        assert_eq!(repeated, Ok(SessionDecision::Duplicate(written_reply(sequence))));
    }
    let next = SESSION_WINDOW + 1;
    let expected = SessionError::WindowExceeded { sequence: next, acknowledged: 0 };
    assert_eq!(table.check_command(session_tag(next, 0)), Err(expected));
}

#[test]
fn stale_acknowledgment_is_ignored() {
    let mut table = table_with_executed_commands(&[(1, 0), (5, 4)]);
    table.record_reply(session_tag(6, 2), &written_reply(70), Revision(70));
    let error = SessionError::Acknowledged { sequence: 3, acknowledged: 4 };
    assert_eq!(table.check_command(session_tag(3, 0)), Err(error));
}

#[test]
fn least_recently_used_session_is_evicted() {
    let mut table = empty_table(SessionLimits { max_sessions: 3, ..SessionLimits::default() });
    for client in 1..=3 {
        table.record_reply(tag_for_first_command(client), &written_reply(client), Revision(client));
    }
    let retry = SessionTag { sequence: 2, ..tag_for_first_command(1) };
    assert!(expired_clients(&table.record_reply(retry, &written_reply(4), Revision(4))).is_empty());
    let rows = table.record_reply(tag_for_first_command(4), &written_reply(5), Revision(5));
    assert_eq!(expired_clients(&rows), [2], "session 1 was used more recently");
    assert!(rows.iter().all(|row| Revision::from_version(row.record.version) == Some(Revision(5))));
    let usage = table.usage().unwrap();
    assert_eq!((usage.count, usage.oldest_use), (3, Revision(3)));
}

#[test]
fn flood_of_sessions_evicts_only_those_of_its_own_user() {
    let mut table = empty_table(SessionLimits { max_sessions: 8, ..SessionLimits::default() });
    let victim = tag_with_fingerprint("victim", "k", tag_for_first_command(1));
    table.record_reply(victim, &written_reply(1), Revision(1));
    for client in 2..100 {
        let tag = tag_with_fingerprint("greedy", "k", tag_for_first_command(client));
        table.record_reply(tag, &written_reply(client), Revision(client));
    }
    let max_bytes = table.estimated_bytes() / 2;
    let watermarks = &mut SessionWatermarks::default();
    assert!(!table.expire_sessions(Timestamp(0), max_bytes, Revision(100), watermarks).is_empty());
    assert_eq!(table.check_command(victim), Ok(SessionDecision::Duplicate(written_reply(1))));
    assert_eq!(table.usage().unwrap().oldest_use, Revision(1));
}

#[test]
fn idempotency_keys_do_not_evict_the_sessions_of_their_user() {
    for user in ["", "app"] {
        let mut table = empty_table(SessionLimits { max_sessions: 8, ..SessionLimits::default() });
        let idle = tag_with_fingerprint(user, "k", tag_for_first_command(1));
        table.record_reply(idle, &written_reply(1), Revision(1));
        let key = tag_with_fingerprint(user, "k", session_tag(LAST_SEQUENCE, LAST_SEQUENCE - 1));
        for client in 2..100 {
            let tag = SessionTag { client: ClientId(client), ..key };
            table.record_reply(tag, &written_reply(client), Revision(client));
        }
        assert_eq!(table.len(), 8);
        assert_eq!(table.check_command(idle), Ok(SessionDecision::Duplicate(written_reply(1))));
    }
}

#[test]
fn total_size_of_cached_replies_is_limited() {
    let bytes = CachedReply { request: None, reply: written_reply(1) }.encoded_len();
    let limits = SessionLimits { max_replies_bytes: 3 * bytes, ..SessionLimits::default() };
    let mut table = empty_table(limits);
    for client in 1..=3 {
        assert!(
            expired_clients(&table.record_reply(
                tag_for_first_command(client),
                &written_reply(client),
                Revision(client)
            ))
            .is_empty()
        );
    }
    assert_eq!(
        expired_clients(&table.record_reply(
            tag_for_first_command(4),
            &written_reply(4),
            Revision(4)
        )),
        [1]
    );
    for sequence in 2..=5 {
        let tag = SessionTag { sequence, ..tag_for_first_command(4) };
        table.record_reply(tag, &written_reply(sequence), Revision(sequence + 3));
    }
    assert_eq!(table.len(), 1, "the session in use is kept even above the limit");
    let tag = SessionTag { sequence: 6, acknowledged: 5, ..tag_for_first_command(4) };
    table.record_reply(tag, &written_reply(9), Revision(9));
    assert_eq!(table.replies_bytes, bytes, "acknowledged replies are discarded");
}

#[test]
fn large_reply_is_truncated_in_cache() {
    let limits = SessionLimits { max_reply_bytes: 100, ..SessionLimits::default() };
    let rejection = |value: Option<Vec<u8>>| {
        let created = Revision(1);
        let modified = Revision(2);
        let current = Some(StoredValue {
            value: value.map(Bytes::from),
            created,
            modified,
            kind: crate::collection::ValueKind::String,
            expires_at: None,
        });
        CommandReply::Rejected(WriteRejection::ConditionFailed { op_index: 0, current })
    };
    let result = TxnOpResult { existed: true, ..TxnOpResult::default() };
    let many = CommandReply::Written { revision: Revision(3), results: vec![result; 50].into() };
    let small = rejection(Some(vec![7; 50]));
    let cases = [
        (rejection(Some(vec![7; 101])), rejection(None)),
        (small.clone(), small),
        (many, written_reply(3)),
    ];
    for (original, cached) in cases {
        let mut table = empty_table(limits);
        table.record_reply(session_tag(1, 0), &original, Revision(5));
        assert_eq!(table.check_command(session_tag(1, 0)), Ok(SessionDecision::Duplicate(cached)));
    }
}

#[test]
fn idle_sessions_expire_oldest_first_in_batches() {
    let mut table = empty_table(SessionLimits::default());
    let count = MAX_EXPIRED_PER_ENTRY as u64 + 3;
    for client in 1..=count {
        table.record_reply(tag_for_first_command(client), &written_reply(client), Revision(client));
    }
    let late = Revision(count + 1);
    let mut watermarks = SessionWatermarks::default();
    let rows = table.expire_sessions(Timestamp(count), u64::MAX, late, &mut watermarks);
    assert_eq!(expired_clients(&rows), (1..=MAX_EXPIRED_PER_ENTRY as u64).collect::<Vec<_>>());
    let rows = table.expire_sessions(Timestamp(count), u64::MAX, late, &mut watermarks);
    assert_eq!(
        expired_clients(&rows),
        [count - 2, count - 1],
        "the last session was used at {count}, so it is not idle"
    );
    assert_eq!(
        table.check_command(SessionTag { sequence: 2, ..tag_for_first_command(count) }),
        Ok(SessionDecision::Execute)
    );
    let expired = SessionTag { sequence: 2, ..tag_for_first_command(1) };
    assert_eq!(
        table.check_command(expired),
        Ok(SessionDecision::Open),
        "the table does not check the watermarks"
    );
    assert!(watermarks.check_new_session(expired, 0).is_err());
}

#[test]
fn oldest_sessions_expire_until_table_fits() {
    let mut table = empty_table(SessionLimits::default());
    for client in 1..=4 {
        table.record_reply(tag_for_first_command(client), &written_reply(1), Revision(client));
    }
    let half = table.estimated_bytes() / 2;
    let watermarks = &mut SessionWatermarks::default();
    let rows = table.expire_sessions(Timestamp(0), half, Revision(5), watermarks);
    assert_eq!(expired_clients(&rows), [1, 2]);
    assert!(table.expire_sessions(Timestamp(0), half, Revision(6), watermarks).is_empty());
}

#[test]
fn start_time_of_a_session_cannot_change() {
    let table = table_with_executed_commands(&[(1, 0)]);
    for sequence in [1, 2] {
        let tag = SessionTag { started_ms: 2, ..session_tag(sequence, 0) };
        assert_eq!(table.check_command(tag), Err(SessionError::StartChanged { started_ms: 1 }));
    }
}

fn any_session() -> impl Strategy<Value = Session> {
    let replies = btree_map(1..=SESSION_WINDOW, any_reply(), 0..5);
    let id = (any::<u64>(), prop_oneof![Just(0), any::<u64>()]);
    let id = id.prop_map(|(client, user)| SessionId { client: ClientId(client), user });
    (id, 0..1000_u64, 0..1000_u64, 0..1000_u64, replies).prop_map(
        |(id, opened, open_for, acknowledged, replies)| {
            let mut cached = CachedReplies::default();
            for (at, reply) in replies {
                cached.insert(acknowledged + at, &CachedReply { request: None, reply });
            }
            Session {
                id,
                started_ms: 1,
                opened: Revision(opened),
                last_used: Revision(opened + open_for),
                acknowledged,
                replies: cached,
            }
        },
    )
}

fn row_with_value(row: &Row, value: Bytes) -> Row {
    let record = RowData { value: Some(value), ..row.record.clone() };
    Row { record, ..row.clone() }
}

proptest! {
    #[test]
    fn session_row_round_trips(session in any_session()) {
        prop_assert_eq!(Session::from_row(&session.to_row()), Ok(Some(session)));
    }

    #[test]
    fn truncated_row_is_rejected(session in any_session(), cut in any::<prop::sample::Index>()) {
        let row = session.to_row();
        let value = row.record.value.clone().unwrap();
        // Truncate only after the eight-byte header of the stored value, so that the error comes
        // from decoding the session and not the header.
        let cut = value.slice(..8 + cut.index(value.len() - 8));
        let error = Session::from_row(&row_with_value(&row, cut)).unwrap_err();
        let is_missing =
            matches!(error, RowError::Value { source: DecodeError::Missing { .. }, .. });
        prop_assert!(is_missing, "{}", error);
    }

    #[test]
    fn decoding_corrupt_session_row_does_not_panic(
        session in any_session(),
        at in any::<prop::sample::Index>(),
        byte in any::<u8>(),
    ) {
        let row = session.to_row();
        let mut value = row.record.value.clone().unwrap().to_vec();
        let at = at.index(value.len());
        value[at] = byte;
        let read = Session::from_row(&row_with_value(&row, value.into()));
        // The corrupted row may still decode. In that case, looking up each of its cached replies
        // must not panic.
        if let Ok(Some(session)) = read {
            for (sequence, _) in session.replies.iter() {
                let _ = session.check_command(SessionTag {
                    client: session.id.client,
                    ..session_tag(sequence, 0)
                });
            }
        }
    }

    #[test]
    fn table_is_restored_from_its_rows(
        clients in proptest::collection::vec((1..6_u64, any_reply()), 1..30),
    ) {
        let limits = SessionLimits { max_sessions: 4, ..SessionLimits::default() };
        let mut table = empty_table(limits);
        let mut rows = BTreeMap::new();
        for (revision, (client, reply)) in (1..).zip(clients) {
            let tag = SessionTag { sequence: revision, ..tag_for_first_command(client) };
            let changed = table.record_reply(tag, &reply, Revision(revision));
            rows.extend(changed.into_iter().map(|row| (row.key.clone(), row)));
        }
        let sessions = rows.values().filter_map(|row| Session::from_row(row).unwrap());
        prop_assert_eq!(SessionTable::new(sessions, limits), table);
    }
}

#[test]
fn invalid_session_row_is_rejected_with_reason() {
    let session = table_with_executed_commands(&[(1, 0), (2, 0)])
        .sessions
        .remove(&session_tag(1, 0).id())
        .unwrap();
    let row = session.to_row();
    let misplaced = [
        Row { keyspace: KeyspaceId::DEFAULT, ..row.clone() },
        Row { key: Key::from("short"), ..row.clone() },
    ];
    for row in misplaced {
        assert!(matches!(Session::from_row(&row), Err(RowError::UnexpectedKey { .. })));
    }
    let record = RowData { value: Some(Bytes::from_static(b"1234")), ..row.record.clone() };
    let error = Session::from_row(&Row { record, ..row.clone() }).unwrap_err().to_string();
    assert!(error.contains("corrupt") && error.contains("4 bytes"), "{error}");
    let outside = Session { acknowledged: 1, ..session };
    let source =
        DecodeError::Invalid { field: "Session.replies", problem: "exceeds the session's window" };
    let error = RowError::Value { what: FORMAT.name, source };
    assert_eq!(Session::from_row(&outside.to_row()), Err(error));
    let tombstone = Row { record: RowData { value: None, ..row.record.clone() }, ..row };
    assert_eq!(Session::from_row(&tombstone), Ok(None), "the session has expired");
}
