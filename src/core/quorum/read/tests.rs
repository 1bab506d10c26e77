mod at_least;
mod fields;
mod regions;
mod repair;
mod transfer;

use bytes::Bytes;

use super::*;
use crate::quorum::script::{self, DEADLINE, ScriptedStateMachine};
use crate::types::{Incarnation, Timestamp};

/// A quorum read under test, together with the current time in its test script.
struct ScriptedRead {
    read: ReadQuorum,
    now: Moment,
}

impl ScriptedStateMachine for ScriptedRead {
    fn on_event(&mut self, event: &str) {
        let mut words = event.split_whitespace();
        let verb = words.next().expect("event name");
        let argument = words.next();
        let now = self.now;
        let read = &mut self.read;
        match verb {
            "found" | "incomplete" => {
                let found = parse_replica_response(
                    words.next().expect("record or version"),
                    verb == "found",
                );
                read.on_response(script::parse_node(argument), found, now);
            }
            "reject" => read.on_rejection(
                script::parse_node(argument),
                script::parse_rejection(words.next()),
                now,
            ),
            "unsent" => read.on_send_failed(script::parse_node(argument), now),
            "lost" => read.on_connection_lost(script::parse_node(argument), now),
            "repaired" => {
                let newer =
                    words.next().map(|timestamp| timestamp.parse().expect("valid timestamp"));
                let rank = newer.map_or(VersionRank::Newest, |timestamp| {
                    VersionRank::SupersededBy(version_at(timestamp))
                });
                read.on_repair_ack(script::parse_node(argument), rank, now);
            }
            "unrepaired" => {
                read.on_repair_rejected(
                    script::parse_node(argument),
                    script::parse_rejection(words.next()),
                    now,
                );
            }
            "wait" => {
                let ms = argument.and_then(|word| word.parse().ok()).expect("milliseconds");
                self.now = now + Duration::from_millis(ms);
                read.on_tick(self.now);
            }
            "deadline" => read.on_tick(DEADLINE),
            _ => panic!("unknown event: {event}"),
        }
    }

    fn poll_effect_as_text(&mut self) -> Option<String> {
        Some(match self.read.poll()? {
            ReadEffect::SendRequest { to, want: ReadMode::Fields(_) } => {
                format!("get {} fields", to.0)
            }
            ReadEffect::SendRequest { to, want } => format!("get {} {want:?}", to.0).to_lowercase(),
            ReadEffect::Repair { to, record, blocking } => {
                let kind = if blocking { "sync-repair" } else { "repair" };
                format!("{kind} {} {}", to.0, format_record(&record))
            }
            ReadEffect::Respond(Ok(success)) if success.needs_whole_rows => "again".to_owned(),
            ReadEffect::Respond(Ok(success)) => format!(
                "ok {} {}{}",
                success.record.as_ref().map_or("none".to_owned(), format_record),
                script::format_nodes(&success.responded),
                script::format_labeled_nodes("repaired", &success.repaired),
            ),
            ReadEffect::Respond(Err(error)) => script::format_error(&error),
        })
    }

    fn is_done(&self) -> bool {
        self.read.is_done()
    }
}

/// Parses a replica's response from its script notation. `v5` is a value with timestamp 5, `t5` is
/// a tombstone, `e5` is an excerpt, `#5` is a version without the value, and `none` means that the
/// replica has no record.
fn parse_replica_response(text: &str, complete: bool) -> ReplicaReadResult {
    let (kind, timestamp) = text.split_at(1);
    let version = |timestamp: &str| version_at(timestamp.parse().expect("valid timestamp"));
    let record = match kind {
        "v" => {
            let value = Some(Bytes::copy_from_slice(timestamp.as_bytes()));
            Some(DataOrVersion::Data(RowData::new(version(timestamp), value)))
        }
        "e" => Some(DataOrVersion::Excerpt(RowData::new(version(timestamp), Some(Bytes::new())))),
        "t" => Some(DataOrVersion::Data(RowData::new(version(timestamp), None))),
        "#" => Some(DataOrVersion::Version(version(timestamp).into())),
        _ => None,
    };
    ReplicaReadResult { record, complete }
}

fn version_at(timestamp: u64) -> Version {
    Version { timestamp: Timestamp(timestamp), incarnation: Incarnation(1) }
}

fn format_record(record: &RowData) -> String {
    let kind = if record.value.is_some() { "v" } else { "t" };
    format!("{kind}{}", record.version.timestamp.0)
}

/// Starts a read from the setup line of a script. The line's keywords are:
///
/// * `primaries`: the key's replicas.
/// * `r`: the read quorum, unless the line names a level.
/// * `least`: the minimum version that the client requires.
/// * `blocking`: read repair completes before the response.
/// * `fields`: the read selects fields of a record.
/// * `hedge`: the hedging delay in milliseconds.
/// * `first`, `second` and `hold`, for a partition that is being transferred: the number of
///   primaries in the first owner set, the nodes of the second owner set, and the quorum of the
///   second set.
fn start_read(setup: &str) -> ScriptedRead {
    let keywords = script::QuorumKeywords {
        size: "r",
        first_set_len: "first",
        second_set: "second",
        second_size: "hold",
    };
    let read = ReadParams {
        primaries: script::parse_primaries(setup),
        quorums: script::parse_quorums(setup, keywords),
        at_least: script::first_number_after_keyword(setup, "least").map(version_at),
        merge: if setup.contains("fields") { MergeStrategy::Record } else { MergeStrategy::Lww },
        seen: None,
        blocking_repair: setup.contains("blocking"),
        version_only: false,
        fields: setup.contains("fields").then(Default::default),
        hedge_after: script::first_number_after_keyword(setup, "hedge").map(Duration::from_millis),
        deadline: DEADLINE,
    };
    ScriptedRead { read: ReadQuorum::new(read, Moment(0)), now: Moment(0) }
}

fn run_read_script(text: &str) {
    script::run_script(text, start_read);
}

#[test]
fn read_at_level_one_contacts_nearest_reachable_replica() {
    run_read_script(
        "primaries 1 2 3 r 1 > get 1 value
         found 1 v5 > ok v5 [1]; done",
    );
    run_read_script(
        "primaries -1 2 3 r 1 > get 2 value
         found 2 none > ok none [2]; done",
    );
}

#[test]
fn agreeing_replicas_send_value_once_and_need_no_repair() {
    run_read_script(
        "primaries 1 2 3 r 2 blocking > get 1 value; get 2 version
         found 2 #5 > -
         found 1 v5 > ok v5 [1 2]; done",
    );
}

#[test]
fn missing_key_needs_no_repair() {
    run_read_script(
        "primaries 1 2 3 r 2 blocking > get 1 value; get 2 version
         found 1 none > -
         found 2 none > ok none [1 2]; done",
    );
}

#[test]
fn tombstone_is_returned_and_repaired() {
    run_read_script(
        "primaries 1 2 3 r 2 blocking > get 1 value; get 2 version
         found 1 t7 > -
         found 2 #5 > sync-repair 2 t7
         repaired 2 > ok t7 [1 2] repaired [2]; done",
    );
}

#[test]
fn read_without_reachable_quorum_sends_no_requests() {
    run_read_script("primaries 1 -2 -3 r 2 > unavailable 1/2; done");
    run_read_script("primaries -1 r 0 > unavailable 0/1; done");
}

#[test]
fn failed_replica_is_replaced_immediately() {
    for event in ["reject 2 Overloaded", "unsent 2", "lost 2"] {
        run_read_script(&format!(
            "primaries 1 2 3 r 2 > get 1 value; get 2 version
             {event} > get 3 version
             found 1 v5 > -
             found 3 #5 > ok v5 [1 3]; done"
        ));
    }
}

#[test]
fn replica_that_replaces_failed_value_request_is_asked_for_value() {
    run_read_script(
        "primaries 1 2 3 r 2 > get 1 value; get 2 version
         lost 1 > get 3 value
         found 3 v5 > -
         found 2 #5 > ok v5 [2 3]; done",
    );
    run_read_script(
        "primaries 1 2 3 r 1 > get 1 value
         reject 1 Storage > get 2 value
         unsent 2 > get 3 value
         found 3 v5 > ok v5 [3]; done",
    );
}

#[test]
fn value_is_fetched_from_another_replica_after_failure() {
    run_read_script(
        "primaries 1 2 3 r 2 > get 1 value; get 2 version
         found 2 #5 > -
         lost 1 > get 2 value; get 3 version
         found 3 #5 > -
         found 2 v5 > ok v5 [2 3]; done",
    );
}

#[test]
fn late_response_from_lost_connection_counts_toward_quorum() {
    run_read_script(
        "primaries 1 2 3 r 2 > get 1 value; get 2 version
         lost 2 > get 3 version
         found 2 #5 > -
         found 1 v5 > ok v5 [1 2]
         found 3 #5 > done",
    );
}

#[test]
fn slow_replica_triggers_only_one_hedged_request() {
    run_read_script(
        "primaries 1 2 3 r 2 hedge 10 > get 1 value; get 2 version
         found 1 v5 > -
         wait 9 > -
         wait 1 > get 3 version
         wait 100 > -
         found 3 #5 > ok v5 [1 3]
         found 2 #5 > done",
    );
}

#[test]
fn slow_value_request_is_hedged() {
    run_read_script(
        "primaries 1 2 3 r 2 hedge 10 > get 1 value; get 2 version
         found 2 #5 > -
         wait 10 > get 2 value; get 3 version
         found 3 #5 > -
         found 2 v5 > ok v5 [2 3]
         deadline > done",
    );
    run_read_script(
        "primaries 1 2 3 r 1 hedge 10 > get 1 value
         wait 10 > get 2 value
         wait 10 > get 3 value
         found 2 v5 > ok v5 [2]
         found 1 v5 > -
         found 3 v4 > repair 3 v5; done",
    );
}

#[test]
fn every_slow_replica_is_hedged() {
    run_read_script(
        "primaries 1 2 3 4 5 r 3 hedge 10 > get 1 value; get 2 version; get 3 version
         found 3 none > -
         wait 10 > get 4 value; get 5 version
         found 4 v2 > -
         found 5 none > ok v2 [3 4 5]; repair 3 v2; repair 5 v2
         found 1 v3 > repair 3 v3; repair 4 v3; repair 5 v3
         found 2 #3 > done",
    );
}

#[test]
fn value_of_newest_version_is_fetched() {
    run_read_script(
        "primaries 1 2 3 r 2 > get 1 value; get 2 version
         found 1 v4 > -
         found 2 #5 > get 2 value
         found 2 v5 > ok v5 [1 2]; repair 1 v5; done",
    );
}

#[test]
fn value_request_may_return_newer_version() {
    run_read_script(
        "primaries 1 2 3 r 2 blocking > get 1 value; get 2 version
         found 1 v4 > -
         found 2 #5 > get 2 value
         found 2 v6 > sync-repair 1 v6
         repaired 1 > ok v6 [1 2] repaired [1]; done",
    );
}

#[test]
fn value_request_for_newer_version_does_not_wait_for_older_one() {
    run_read_script(
        "primaries 1 2 3 r 3 > get 1 value; get 2 version; get 3 version
         found 1 v4 > -
         found 2 #5 > get 2 value
         found 3 #6 > get 3 value
         found 3 v6 > ok v6 [1 2 3]; repair 1 v6; repair 2 v6
         found 2 v5 > done",
    );
}

#[test]
fn failed_value_request_tries_other_up_to_date_replica_then_unqueried_one() {
    run_read_script(
        "primaries 1 2 3 4 r 3 > get 1 value; get 2 version; get 3 version
         found 1 v4 > -
         found 2 #5 > get 2 value
         found 3 #5 > -
         lost 2 > get 3 value
         reject 3 Overloaded > get 4 value
         found 4 v5 > ok v5 [1 2 3 4]; repair 1 v5; done",
    );
}

#[test]
fn unavailable_newest_value_fails_the_read() {
    run_read_script(
        "primaries 1 2 r 2 > get 1 value; get 2 version
         found 1 v4 > -
         found 2 #5 > get 2 value
         lost 2 > failed 1/2 unknown []; done",
    );
    run_read_script(
        "primaries 1 2 r 2 > get 1 value; get 2 version
         found 1 v4 > -
         found 2 #5 > get 2 value
         deadline > timeout 1/2 unknown; done",
    );
    run_read_script(
        "primaries 1 2 r 2 > get 1 value; get 2 version
         found 1 v4 > -
         found 2 #5 > get 2 value
         found 2 none > failed 1/2 unknown []; done",
    );
}

#[test]
fn duplicate_response_does_not_complete_value_request() {
    run_read_script(
        "primaries 1 2 3 r 2 > get 1 value; get 2 version
         found 1 v4 > -
         found 2 #5 > get 2 value
         found 2 #5 > -
         found 1 v4 > -
         found 9 v9 > -
         found 3 v9 > -
         found 2 v5 > ok v5 [1 2]; repair 1 v5; done",
    );
}

#[test]
fn response_of_replica_with_incomplete_data_is_merged_but_not_counted() {
    run_read_script(
        "primaries 1 2 3 r 2 blocking > get 1 value; get 2 version
         incomplete 1 v5 > get 3 value
         found 2 #5 > -
         found 3 v5 > ok v5 [2 3]; done",
    );
    run_read_script(
        "primaries 1 2 3 r 1 > get 1 value
         incomplete 1 v5 > get 2 value
         found 2 v4 > ok v5 [2]; repair 2 v5; done",
    );
    run_read_script(
        "primaries 1 2 3 r 1 > get 1 value
         incomplete 1 none > get 2 value
         found 2 v4 > ok v4 [2]; repair 1 v4; done",
    );
    run_read_script(
        "primaries 1 2 r 2 > get 1 value; get 2 version
         incomplete 1 v5 > failed 0/2 unknown []
         found 2 none > repair 2 v5; done",
    );
}

#[test]
fn read_fails_definitely_only_if_all_replicas_reject() {
    run_read_script(
        "primaries 1 2 -3 r 1 > get 1 value
         unsent 1 > get 2 value
         reject 2 NotServing > failed 0/1 failed [2:NotServing]; done",
    );
    run_read_script(
        "primaries 1 2 3 r 2 > get 1 value; get 2 version
         reject 1 Storage > get 3 value
         lost 3 > failed 0/2 unknown [1:Storage]
         found 2 none > done",
    );
}

#[test]
fn read_times_out_if_response_is_missing() {
    run_read_script(
        "primaries 1 2 3 r 2 > get 1 value; get 2 version
         found 2 #5 > -
         deadline > timeout 1/2 unknown; done
         found 1 v5 > -",
    );
}

#[test]
fn response_at_deadline_counts_toward_quorum() {
    run_read_script(
        "primaries 1 r 1 > get 1 value
         wait 999 > -
         found 1 v5 > ok v5 [1]; done",
    );
    let mut scripted = start_read("primaries 1 r 1");
    while scripted.read.poll().is_some() {}
    scripted.read.on_response(NodeId(1), parse_replica_response("v5", true), DEADLINE);
    assert_eq!(scripted.poll_effect_as_text().as_deref(), Some("ok v5 [1]"));
    assert!(scripted.read.is_done());
}

#[test]
fn next_deadline_is_earlier_of_next_hedge_and_timeout() {
    let mut read = start_read("primaries 1 2 3 r 1 hedge 10").read;
    while read.poll().is_some() {}
    assert_eq!(read.next_deadline(), Some(Moment(10_000)));
    read.on_tick(Moment(12_000));
    while read.poll().is_some() {}
    assert_eq!(read.next_deadline(), Some(Moment(22_000)));
    read.on_response(NodeId(2), parse_replica_response("v5", true), Moment(13_000));
    while read.poll().is_some() {}
    assert_eq!(read.next_deadline(), Some(DEADLINE), "the first replica may still reply");
    read.on_response(NodeId(1), parse_replica_response("v5", true), Moment(14_000));
    assert_eq!(read.next_deadline(), None);
}
