use std::fs;
use std::os::unix::fs::PermissionsExt;

use proptest::prelude::*;
use serde_json::json;

use super::*;
use crate::node::context::env::Machine;

/// 2026-05-04T10:11:12.034Z.
const WALL_MS: u64 = 1_777_889_472_034;

/// A log without a thread: its lines stay in the queue.
fn log() -> Arc<AuditLog> {
    Arc::new(AuditLog {
        env: Arc::new(Machine::new()),
        node: "n1".to_owned(),
        queue: Mutex::default(),
        news: Condvar::new(),
        ended: Mutex::default(),
    })
}

fn lines(log: &AuditLog) -> Vec<Value> {
    let lines = String::from_utf8(log.next(&mut 0)).expect("text");
    lines.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
}

fn told(change: impl FnOnce(&mut Deed)) -> String {
    let mut deed = Deed::new(&log(), "put", Some(([10, 0, 0, 9], 4711).into()));
    change(&mut deed);
    let line = deed.line(WALL_MS, deed.keys.first());
    line.strip_suffix('\n').expect("a whole line").to_owned()
}

#[test]
fn a_line_has_what_is_known() {
    let start = r#"{"time":"2026-05-04T10:11:12.034Z","node":"n1","event":"put""#;
    type Change = fn(&mut Deed);
    let cases: [(Change, &str); 6] = [
        (|_| (), r#""address":"10.0.0.9:4711","outcome":"unknown"}"#),
        (
            |deed| (deed.user, deed.outcome) = (Some("alice".to_owned()), Some(DONE)),
            r#""user":"alice","address":"10.0.0.9:4711","outcome":"done"}"#,
        ),
        (
            |deed| deed.keys = vec![Key::from("a\"\n\u{9b}ö")],
            r#""keyspace":"default","key":"a\"\n\u009bö","outcome":"unknown"}"#,
        ),
        (
            |deed| deed.keys = vec![Key(b"a\xff"[..].into())],
            r#""keyspace":"default","key_hex":"61ff","outcome":"unknown"}"#,
        ),
        (
            |deed| {
                deed.keyspace = Some("orders".into());
                deed.request = Some(json!({ "name": "orders" }));
            },
            r#""keyspace":"orders","request":{"name":"orders"},"outcome":"unknown"}"#,
        ),
        (
            |deed| deed.keyspace = Some("x".repeat(65).into()),
            r#""address":"10.0.0.9:4711","outcome":"unknown"}"#,
        ),
    ];
    for (change, end) in cases {
        let line = told(change);
        assert!(line.starts_with(start) && line.ends_with(end), "{line}\n{end}");
    }
}

proptest! {
    #[test]
    fn whatever_is_in_it_a_line_is_one_object_on_one_line(
        key in ".{1,20}", user in ".{1,20}", value in ".{0,20}",
    ) {
        let line = told(|deed| {
            deed.keys = vec![Key::from(key.as_str())];
            deed.user = Some(user.clone());
            deed.request = Some(json!({ "value": value }));
        });
        prop_assert!(!line.contains(char::is_control), "{line:?}");
        let read: Value = serde_json::from_str(&line).expect("JSON");
        prop_assert_eq!(&read["key"], &json!(key));
        prop_assert_eq!(&read["user"], &json!(user));
        prop_assert_eq!(&read["request"]["value"], &json!(value));
    }
}

#[test]
fn a_deed_is_told_when_it_has_ended_or_was_given_up_and_denied_ones_in_any_case() {
    let log = log();
    let forbidden = || Denial::Forbidden { user: "bob".to_owned(), needed: String::new() };
    let denials = [Denial::NoToken, forbidden()].map(RequestError::from);
    for outcome in [Some(UNKNOWN), None] {
        for error in [None, Some(&denials[0]), Some(&denials[1])] {
            let mut deed = Deed::new(&log, "put", None);
            deed.outcome = outcome;
            deed.end(error);
        }
        Deed::new(&log, "get", None).outcome = outcome;
    }
    let told = lines(&log).into_iter().map(|line| format!("{} {}", line["user"], line["outcome"]));
    let unauthenticated = format!("null {:?}", REFUSALS[1]);
    let denied = r#""bob" "permission_denied""#;
    let all = [r#"null "done""#, &unauthenticated, denied, r#"null "unknown""#];
    let expected: Vec<&str> = all.into_iter().chain([&*unauthenticated, denied]).collect();
    assert_eq!(told.collect::<Vec<_>>(), expected);
}

#[test]
fn a_transaction_has_a_line_for_each_key() {
    let log = log();
    Deed::new(&log, "transact", None).keys = vec![Key::from("a"), Key::from("b")];
    let keys: Vec<Value> = lines(&log).iter().map(|line| line["key"].clone()).collect();
    assert_eq!(keys, ["a", "b"]);
}

#[test]
fn a_denied_request_has_one_line_however_many_keys_it_has() {
    let log = log();
    let mut deed = Deed::new(&log, "transact", None);
    deed.keys = vec![Key::from("a"); 1000];
    deed.end(Some(&Denial::NoToken.into()));
    drop(deed);
    let told = lines(&log);
    assert_eq!((told.len(), &told[0]["key"], &told[0]["keys"]), (1, &json!("a"), &json!(1000)));
}

#[test]
fn lines_without_room_are_counted_and_told_once_there_is_some() {
    let log = log();
    let long = "x".repeat(QUEUE_BYTES_MAX / 2);
    for _ in 0..4 {
        Deed::new(&log, "put", None).user = Some(long.clone());
    }
    assert_eq!(log.counts(), (1, 3));
    let told = lines(&log);
    assert_eq!((told.len(), &told[1]["event"], &told[1]["count"]), (2, &json!(GAPS[0]), &json!(3)));
    log.queue.lock().is_closed = true;
    assert_eq!(lines(&log), [] as [Value; 0]);
}

#[test]
fn refusals_have_few_lines_in_a_second_and_the_rest_is_counted() {
    let log = log();
    let mut queue = log.queue.lock();
    let mut admitted = |user, second| {
        (0..25).filter(|_| queue.admits_refusal((user, false), second)).count() as u64
    };
    let counts = [admitted("", 7), admitted("bob", 7), admitted("bob", 8)];
    assert_eq!(counts, [REFUSALS_PER_SECOND; 3]);
    drop(queue);
    let told = lines(&log);
    assert_eq!((&told[0]["event"], &told[0]["count"]), (&json!(GAPS[1]), &json!(45)));
}

#[test]
fn no_burst_of_other_refusals_hides_a_refused_call_of_an_operator() {
    let log = log();
    let refused = |event| Deed::new(&log, event, None).outcome = Some(REFUSED);
    for event in ["get", "Enrol", "LogIn", "connect"] {
        (0..REFUSALS_PER_SECOND).for_each(|_| refused(event));
    }
    refused("CreateToken");
    assert!(lines(&log).iter().any(|line| line["event"] == "CreateToken"));
}

#[test]
fn a_file_that_is_moved_away_is_made_anew_and_takes_whole_lines() {
    let folder = tempfile::tempdir().expect("a folder");
    let [path, old] = ["log", "old"].map(|name| folder.path().join(name));
    let mut target = Target::open(&path).expect("opened");
    let mode = fs::metadata(&path).expect("a file").permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    let lines = b"one\ntwo\n";
    let mut at = 0;
    target.append(&lines[..6], &mut at).expect("written");
    fs::rename(&path, &old).expect("moved");
    target.append(lines, &mut at).expect("written");
    let read = |path| fs::read_to_string(path).expect("text");
    assert_eq!((read(&old).as_str(), read(&path).as_str(), at), ("one\ntw", "two\n", 8));
}

#[tokio::test]
async fn a_disk_that_takes_nothing_holds_up_nobody_and_is_told() {
    let env: Arc<dyn Env> = Arc::new(Machine::new());
    let log = AuditLog::open(Path::new("/dev/full"), "n1", &env).expect("opened");
    drop(Deed::new(&log, "put", None));
    log.close().await;
    let Activity { state, detail, .. } = log.activity();
    assert!(state == "failed" && detail.contains("No space left"), "{detail}");
}
