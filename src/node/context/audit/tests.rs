use std::fs;
use std::os::unix::fs::PermissionsExt;

use proptest::prelude::*;
use serde_json::json;

use super::*;
use crate::context::env::SystemEnv;

/// The Unix time in milliseconds of 2026-05-04T10:11:12.034Z.
const WALL_MS: u64 = 1_777_889_472_034;

/// Creates a log without a writer thread, so that lines stay in the queue.
fn new_audit_log_without_writer() -> Arc<AuditLog> {
    Arc::new(AuditLog {
        env: Arc::new(SystemEnv::new()),
        node: "n1".to_owned(),
        queue: Mutex::default(),
        lines_queued: Condvar::new(),
        rejections: Mutex::new(KeyedRateLimiter::new(MAX_REJECTIONS_PER_SECOND, REJECTION_BURST)),
        writer_exited: None,
    })
}

fn take_json_lines(log: &AuditLog) -> Vec<Value> {
    let events = log.take_events(&mut 0);
    let lines = events.iter().flat_map(|event| event.lines());
    lines.map(|line| serde_json::from_str(&line).expect("valid JSON")).collect()
}

fn format_modified_event(change: impl FnOnce(&mut AuditEvent)) -> String {
    let mut event =
        AuditEvent::new(&new_audit_log_without_writer(), "put", Some(([10, 0, 0, 9], 4711).into()));
    change(&mut event);
    let line = event.to_queued(WALL_MS).format_line(event.keys.first());
    line.strip_suffix('\n').expect("line should end with a newline").to_owned()
}

#[test]
fn audit_line_contains_only_fields_that_are_set() {
    let start = r#"{"time":"2026-05-04T10:11:12.034Z","node":"n1","event":"put""#;
    type EventMutation = fn(&mut AuditEvent);
    let cases: [(EventMutation, &str); 6] = [
        (|_| (), r#""address":"10.0.0.9:4711","outcome":"unknown"}"#),
        (
            |event| {
                event.user = Some("alice".to_owned());
                event.outcome = Some(OUTCOME_DONE);
            },
            r#""user":"alice","address":"10.0.0.9:4711","outcome":"done"}"#,
        ),
        (
            |event| event.keys = vec![Key::from("a\"\n\u{9b}ö")],
            r#""keyspace":"default","key":"a\"\n\u009bö","outcome":"unknown"}"#,
        ),
        (
            |event| event.keys = vec![Key::new(b"a\xff")],
            r#""keyspace":"default","key_hex":"61ff","outcome":"unknown"}"#,
        ),
        (
            |event| {
                event.keyspace = Some("orders".into());
                event.request = Some(json!({ "name": "orders" }));
            },
            r#""keyspace":"orders","request":{"name":"orders"},"outcome":"unknown"}"#,
        ),
        (
            |event| event.keyspace = Some("x".repeat(65).into()),
            r#""address":"10.0.0.9:4711","outcome":"unknown"}"#,
        ),
    ];
    for (change, end) in cases {
        let line = format_modified_event(change);
        assert!(line.starts_with(start) && line.ends_with(end), "{line}\n{end}");
    }
}

proptest! {
    #[test]
    fn audit_event_is_single_line_json_for_any_input(
        key in ".{1,20}", user in ".{1,20}", value in ".{0,20}",
    ) {
        let line = format_modified_event(|event| {
            event.keys = vec![Key::from(key.as_str())];
            event.user = Some(user.clone());
            event.request = Some(json!({ "value": value }));
        });
        prop_assert!(!line.contains(char::is_control), "{line:?}");
        let read: Value = serde_json::from_str(&line).expect("valid JSON");
        prop_assert_eq!(&read["key"], &json!(key));
        prop_assert_eq!(&read["user"], &json!(user));
        prop_assert_eq!(&read["request"]["value"], &json!(value));
    }
}

#[test]
fn event_is_logged_on_drop_and_denials_are_always_logged() {
    let log = new_audit_log_without_writer();
    let forbidden =
        || AccessError::Forbidden { user: "bob".to_owned(), restriction: String::new() };
    let denials = [AccessError::MissingCredentials, forbidden()].map(RequestError::from);
    for outcome in [Some(OUTCOME_UNKNOWN), None] {
        for error in [None, Some(&denials[0]), Some(&denials[1])] {
            let mut event = AuditEvent::new(&log, "put", None);
            event.outcome = outcome;
            event.set_outcome(error);
        }
        AuditEvent::new(&log, "get", None).outcome = outcome;
    }
    let logged = take_json_lines(&log)
        .into_iter()
        .map(|line| format!("{} {}", line["user"], line["outcome"]));
    let unauthenticated = format!("null {:?}", REJECTION_OUTCOMES[1]);
    let denied = r#""bob" "permission_denied""#;
    let all = [r#"null "done""#, &unauthenticated, denied, r#"null "unknown""#];
    let expected: Vec<&str> = all.into_iter().chain([&*unauthenticated, denied]).collect();
    assert_eq!(logged.collect::<Vec<_>>(), expected);
}

#[test]
fn denial_known_only_by_its_code_is_logged_with_its_first_key() {
    let log = new_audit_log_without_writer();
    for code in [OUTCOME_DENIED, OUTCOME_UNAUTHENTICATED, "invalid_argument"] {
        let mut event = AuditEvent::new(&log, "transact", None);
        event.keys = vec![Key::from("a"), Key::from("b")];
        event.outcome = None;
        event.set_outcome_code(Some(code));
    }
    let keys: Vec<Value> = take_json_lines(&log).iter().map(|line| line["key"].clone()).collect();
    assert_eq!(keys, ["a", "a"]);
}

#[test]
fn transaction_logs_one_line_per_key() {
    let log = new_audit_log_without_writer();
    AuditEvent::new(&log, "transact", None).keys = vec![Key::from("a"), Key::from("b")];
    let keys: Vec<Value> = take_json_lines(&log).iter().map(|line| line["key"].clone()).collect();
    assert_eq!(keys, ["a", "b"]);
}

#[test]
fn every_field_that_a_client_controls_is_bounded() {
    // DEL expands the most when escaped, relative to its encoded size.
    let long = "\u{7f}".repeat(100_000);
    for request in [json!({ "name": long }), json!({ "names": vec!["\u{7f}".repeat(200); 1000] })] {
        let line = format_modified_event(|event| {
            event.user = Some(long.clone());
            event.keyspace = Some(long.as_str().into());
            event.keys = vec![Key::from(long.as_str())];
            event.request = Some(request);
        });
        assert!(line.len() < 64 << 10, "{}", line.len());
        let read: Value = serde_json::from_str(&line).expect("valid JSON");
        assert_eq!((&read["truncated"], &read["keyspace"]), (&json!(true), &Value::Null));
    }
}

#[test]
fn padding_one_field_does_not_hide_the_others() {
    let request = json!({ "a": "x".repeat(100_000), "user": "root" });
    assert_eq!(shorten_request(&request).expect("too large")["user"], "root");
}

#[test]
fn text_key_is_truncated_at_a_character_boundary() {
    let key = format!("x{}", "ö".repeat(2000));
    let expected = ("key", Some(key[..MAX_AUDITED_KEY_BYTES - 1].into()));
    assert_eq!(key_field("key", "key_hex", key.as_bytes()), expected);
}

#[test]
fn denied_request_logs_a_single_line() {
    let log = new_audit_log_without_writer();
    let mut event = AuditEvent::new(&log, "transact", None);
    event.keys = vec![Key::from("a"); 1000];
    event.set_outcome(Some(&AccessError::MissingCredentials.into()));
    drop(event);
    let logged = take_json_lines(&log);
    assert_eq!(
        (logged.len(), &logged[0]["key"], &logged[0]["keys"]),
        (1, &json!("a"), &json!(1000))
    );
}

#[test]
fn event_larger_than_the_queue_loses_no_lines() {
    let log = new_audit_log_without_writer();
    let key_count = MAX_QUEUE_BYTES / MAX_AUDITED_KEY_BYTES + 1;
    drop(AuditEvent::new(&log, "put", None));
    AuditEvent::new(&log, "read_call", None).keys =
        vec![Key::from("x".repeat(MAX_AUDITED_KEY_BYTES).as_str()); key_count];
    drop(AuditEvent::new(&log, "get", None));
    assert_eq!(log.queued_and_dropped_line_counts(), (key_count as u64 + 2, 0));
}

/// Starts the event of a data request with 500 keys of 2,000 bytes.
fn start_large_read(log: &Arc<AuditLog>, user: &str) -> AuditEvent {
    let mut event = AuditEvent::new(log, "read_call", None);
    event.user = Some(user.to_owned());
    event.keys = vec![Key::from("x".repeat(2000).as_str()); 500];
    event.request_queue_space();
    event
}

#[test]
fn full_queue_rejects_new_requests_and_keeps_the_lines_of_started_ones() {
    let log = new_audit_log_without_writer();
    let started: Vec<AuditEvent> = (0..20).map(|_| start_large_read(&log, "eve")).collect();
    assert!(!started.iter().any(AuditEvent::is_rejected));
    let call = start_large_read(&log, "eve");
    drop(started);
    call.for_part("read_call", "get").outcome = Some(OUTCOME_DONE);
    drop(call);
    let mut lines = 21 * 500 + 1;
    assert_eq!(log.queued_and_dropped_line_counts(), (lines, 0));

    // A rejected request has a single line. Other users and administrators are not affected.
    assert!(start_large_read(&log, "eve").is_rejected());
    assert!(!start_large_read(&log, "bob").is_rejected());
    drop(AuditEvent::new(&log, "DropKeyspace", None));
    lines += 1 + 500 + 1;
    assert_eq!(log.queued_and_dropped_line_counts(), (lines, 0));

    drop(log.take_events(&mut 0));
    assert!(!start_large_read(&log, "eve").is_rejected());
}

#[test]
fn full_queue_rejects_administration_only_for_the_user_who_filled_it() {
    let log = new_audit_log_without_writer();
    for _ in 0..4 {
        let head = "x".repeat(MAX_QUEUE_BYTES / 2);
        log.push(QueuedEvent { head, ..QueuedEvent::default() }, EventClass::Admin, "eve");
    }
    assert_eq!(log.queued_and_dropped_line_counts(), (4, 0));
    assert_eq!(log.check_admin_capacity(Some("eve")), Err(queue_full_error()));
    assert_eq!(log.check_admin_capacity(Some("bob")), Ok(()));
    drop(log.take_events(&mut 0));
    assert_eq!(log.check_admin_capacity(Some("eve")), Ok(()));
}

#[test]
fn rejections_do_not_displace_other_events() {
    let log = new_audit_log_without_writer();
    let push_large = |class| {
        let head = "x".repeat(MAX_QUEUE_BYTES / 2);
        log.push(QueuedEvent { head, ..QueuedEvent::default() }, class, "eve");
    };
    for _ in 0..3 {
        push_large(EventClass::Rejection);
    }
    push_large(EventClass::Admin);
    assert_eq!(log.queued_and_dropped_line_counts(), (3, 1));
    assert!(!start_large_read(&log, "eve").is_rejected());
}

#[test]
fn dropped_lines_are_counted_and_reported() {
    let log = new_audit_log_without_writer();
    let head = format!("{{\"padding\":\"{}\"", "x".repeat(MAX_QUEUE_BYTES / 2));
    for key_count in [0, 0, 1, 2] {
        let keys = vec![Key::from("k"); key_count];
        let event = QueuedEvent { head: head.clone(), keys, ..QueuedEvent::default() };
        log.push(event, EventClass::Rejection, "");
    }
    assert_eq!(log.queued_and_dropped_line_counts(), (2, 3));
    let logged = take_json_lines(&log);
    assert_eq!(
        (logged.len(), &logged[2]["event"], &logged[2]["count"]),
        (3, &json!(GAP_EVENTS[0]), &json!(3))
    );
    log.queue.lock().is_closed = true;
    assert_eq!(take_json_lines(&log), [] as [Value; 0]);
}

#[test]
fn rejections_are_rate_limited_and_counted() {
    let log = new_audit_log_without_writer();
    let admitted = |user, second: u64| {
        let now = Moment(second * 1_000_000);
        (0..25).filter(|_| log.should_log_rejection(user, false, now)).count() as u64
    };
    let counts = [admitted("", 7), admitted("bob", 7), admitted("bob", 8)];
    assert_eq!(counts, [MAX_REJECTIONS_PER_SECOND; 3]);
    let logged = take_json_lines(&log);
    assert_eq!((&logged[0]["event"], &logged[0]["count"]), (&json!(GAP_EVENTS[1]), &json!(45)));
}

#[test]
fn rejection_flood_does_not_hide_rejected_admin_call() {
    let log = new_audit_log_without_writer();
    let reject = |event| AuditEvent::new(&log, event, None).outcome = Some(OUTCOME_REJECTED);
    for event in ["get", "Enroll", "LogIn", "connect"] {
        (0..MAX_REJECTIONS_PER_SECOND).for_each(|_| reject(event));
    }
    reject("CreateToken");
    assert!(take_json_lines(&log).iter().any(|line| line["event"] == "CreateToken"));
}

#[test]
fn rotated_file_is_recreated_with_complete_lines() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let [path, old] = ["log", "old"].map(|name| dir.path().join(name));
    let mut target = AuditFile::open(&path).expect("open");
    let mode = fs::metadata(&path).expect("stat").permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    let lines = b"one\ntwo\n";
    let mut offset = 0;
    target.append(&lines[..6], &mut offset).expect("append");
    fs::rename(&path, &old).expect("rename");
    target.append(lines, &mut offset).expect("append");
    let read = |path| fs::read_to_string(path).expect("read file");
    assert_eq!((read(&old).as_str(), read(&path).as_str(), offset), ("one\ntw", "two\n", 8));
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /dev/full")]
async fn full_disk_is_reported_without_blocking() {
    let env: Arc<dyn Env> = Arc::new(SystemEnv::new());
    let log = AuditLog::open(Path::new("/dev/full"), "n1", &env).expect("open");
    drop(AuditEvent::new(&log, "put", None));
    log.close().await;
    let Activity { state, detail, .. } = log.activity_status();
    assert!(state == "failed" && detail.contains("No space left"), "{detail}");
}
