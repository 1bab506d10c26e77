use super::*;
use crate::quorum::script::{self, DEADLINE, ScriptedStateMachine};
use crate::types::{Incarnation, Timestamp};

impl ScriptedStateMachine for WriteQuorum {
    fn on_event(&mut self, event: &str) {
        let mut words = event.split_whitespace();
        let verb = words.next().expect("event name");
        let now = Moment(1);
        match verb {
            "ack" => {
                self.on_ack(script::parse_node(words.next()), parse_version_rank(words.next()), now)
            }
            "reject" => {
                self.on_rejection(
                    script::parse_node(words.next()),
                    script::parse_rejection(words.next()),
                    now,
                );
            }
            "unsent" => self.on_send_failed(script::parse_node(words.next()), now),
            "lost" => self.on_connection_lost(script::parse_node(words.next()), now),
            "duplicate" => self.on_duplicate_sent(),
            "tick" => self.on_tick(now),
            "deadline" => self.on_tick(DEADLINE),
            "late-ack" => {
                self.on_ack(script::parse_node(words.next()), VersionRank::Newest, DEADLINE)
            }
            _ => panic!("unknown event: {event}"),
        }
    }

    fn poll_effect_as_text(&mut self) -> Option<String> {
        Some(match self.poll()? {
            WriteEffect::Send { to, hint_for: None } => format!("send {}", to.0),
            WriteEffect::Send { to, hint_for: Some(target) } => {
                format!("send {} for {}", to.0, target.0)
            }
            WriteEffect::Hint { target } => format!("hint {}", target.0),
            WriteEffect::Respond(Ok(success)) => format!(
                "ok {}{}{}",
                script::format_nodes(&success.acknowledged),
                script::format_labeled_nodes("hinted", &success.hinted),
                script::format_labeled_nodes("fallbacks", &success.fallbacks),
            ),
            WriteEffect::Respond(Err((error, None))) => script::format_error(&error),
            WriteEffect::Respond(Err((error, Some(newer)))) => {
                let RequestError::QuorumFailed { received, required, .. } = error else {
                    panic!("unexpected error for a superseded write: {error}")
                };
                format!("superseded {received}/{required} by {}", newer.timestamp.0)
            }
        })
    }

    fn is_done(&self) -> bool {
        WriteQuorum::is_done(self)
    }
}

/// Parses the optional last word of a script's `ack` event, which describes how the write compares
/// with the replica's stored version.
///
/// * `below:7`: the replica has a newer version, with timestamp 7.
/// * `unknown`: the replica cannot compare the versions.
/// * No word: the write is the newest version.
fn parse_version_rank(word: Option<&str>) -> VersionRank {
    let Some(word) = word else { return VersionRank::Newest };
    let timestamp = word.strip_prefix("below:").and_then(|timestamp| timestamp.parse().ok());
    timestamp
        .map_or(VersionRank::Unknown, |timestamp| VersionRank::SupersededBy(version_at(timestamp)))
}

fn version_at(timestamp: u64) -> Version {
    Version { timestamp: Timestamp(timestamp), incarnation: Incarnation(1) }
}

fn start_write(setup: &str) -> WriteQuorum {
    WriteQuorum::new(parse_write_params(setup), Moment(0))
}

/// Parses a script's setup line. For a moving partition, `current 3 next 2 3 4 cw 2` means that the
/// first three primaries are the current owners, that nodes 2, 3 and 4 are the next owners, and
/// that two of those must also acknowledge the write.
fn parse_write_params(setup: &str) -> WriteParams {
    let primaries = script::parse_primaries(setup);
    let fallback = |number: i64| {
        let node = NodeId(number.unsigned_abs());
        let substitutes_for = ReplicaSet::matching(&primaries, |primary| {
            script::region_of(primary.node) == script::region_of(node)
        });
        Fallback { node, substitutes_for }
    };
    let fallbacks = script::numbers_after_keyword(setup, "fallbacks");
    let keywords = script::QuorumKeywords {
        size: "w",
        first_set_len: "current",
        second_set: "next",
        second_size: "cw",
    };
    WriteParams {
        fallbacks: fallbacks.into_iter().map(fallback).collect(),
        primaries,
        quorums: script::parse_quorums(setup, keywords),
        awaited: ReplicaSet::default(),
        sloppy: setup.contains("sloppy"),
        is_version_fetched: setup.contains("fetched"),
        deadline: DEADLINE,
    }
}

fn run_write_script(text: &str) {
    script::run_script(text, start_write);
}

#[test]
fn write_goes_to_all_and_responds_after_w_acks() {
    run_write_script(
        "primaries 1 2 3 w 2 > send 1; send 2; send 3
         ack 2 > -
         ack 1 > ok [1 2]
         ack 3 > done",
    );
}

#[test]
fn write_during_transfer_needs_both_quorums() {
    run_write_script(
        "primaries 1 2 3 4 w 2 current 3 next 2 3 4 cw 2 > send 1; send 2; send 3; send 4
         ack 1 > -
         ack 2 > -
         ack 4 > ok [1 2 4]
         ack 3 > done",
    );
    run_write_script(
        "primaries 1 2 3 4 5 6 w 2 current 3 next 4 5 6 cw 2 > send 1; send 2; send 3; send 4; \
         send 5; send 6
         ack 1 > -
         ack 2 > -
         reject 4 Overloaded > -
         reject 5 Overloaded > failed 0/2 unknown [4:Overloaded 5:Overloaded]
         ack 3 > -
         ack 6 > done",
    );
    run_write_script("primaries 1 2 3 -4 -5 w 2 current 3 next 3 4 5 cw 2 > unavailable 1/2; done");
}

#[test]
fn ack_from_replica_with_newer_version_does_not_count_toward_quorum() {
    run_write_script(
        "primaries 1 2 3 w 2 > send 1; send 2; send 3
         ack 1 below:7 > -
         ack 2 > -
         ack 3 > ok [2 3]; done",
    );
    run_write_script(
        "primaries 1 2 3 w 2 > send 1; send 2; send 3
         ack 1 below:7 > -
         ack 2 > -
         ack 3 below:9 > superseded 1/2 by 9; done",
    );
}

#[test]
fn write_at_level_all_must_be_newest_version_only_on_majority() {
    run_write_script(
        "primaries 1 2 3 w 3 > send 1; send 2; send 3
         ack 1 below:7 > -
         ack 2 > -
         ack 3 > ok [1 2 3]; done",
    );
}

#[test]
fn write_that_a_majority_may_have_served_is_not_retried() {
    run_write_script(
        "primaries 1 2 3 w 2 > send 1; send 2; send 3
         ack 1 below:7 > -
         ack 2 > -
         tick > -
         deadline > hint 3; timeout 1/2 unknown; done",
    );
    run_write_script(
        "primaries 1 2 -3 w 2 > send 1; send 2
         ack 1 > hint 3
         ack 2 below:7 > failed 1/2 unknown [2:Superseded]; done",
    );
    run_write_script(
        "primaries 1 2 3 w 2 > send 1; send 2; send 3
         ack 1 unknown > -
         ack 2 below:7 > -
         ack 3 > failed 1/2 unknown [1:NotServing 2:Superseded]; done",
    );
    run_write_script(
        "primaries 1 2 3 4 5 w 2 current 3 next 3 4 5 cw 2 > send 1; send 2; send 3; send 4; send 5
         ack 1 below:7 > -
         ack 2 below:7 > -
         ack 4 > -
         ack 5 > failed 0/2 unknown [1:Superseded 2:Superseded]",
    );
}

#[test]
fn write_above_fetched_version_ignores_newer_versions() {
    run_write_script(
        "primaries 1 2 -3 w 2 fetched > send 1; send 2
         ack 1 below:7 > hint 3
         ack 2 below:7 > ok [1 2] hinted [3]; done",
    );
}

#[test]
fn version_is_fetched_only_if_replies_may_be_inconclusive() {
    let cases = [
        ("primaries 1 2 3 w 2", false),
        ("primaries 1 2 3 w 3", false),
        ("primaries 1 2 -3 w 2", true),
        ("primaries 1 2 9 w 2", true),
        ("primaries 1 2 -3 w 3", false),
        ("primaries 1 2 -3 w 1", false),
        ("primaries 1 -2 -3 w 1", true),
        ("primaries 1 2 -3 fallbacks 4 w 2 sloppy", false),
        ("primaries 1 2 3 4 w 2 current 3 next 2 3 4 cw 2", true),
        ("primaries 1 2 3 -11 -12 -13 local_quorum", false),
        ("primaries 1 2 -3 11 12 13 local_quorum", true),
        ("primaries 1 2 -3 11 fallbacks 14 local_quorum sloppy", true),
        ("primaries 1 2 3 11 12 13 each_quorum", true),
        ("primaries 1 2 3 11 -12 -13 each_quorum", false),
    ];
    for (setup, expected) in cases {
        let is_responsive = |node| node != NodeId(9);
        assert_eq!(
            parse_write_params(setup).needs_version_fetch(is_responsive),
            expected,
            "{setup}"
        );
    }
}

#[test]
fn write_is_retried_once_no_majority_can_serve_it() {
    run_write_script(
        "primaries 1 2 -3 w 2 > send 1; send 2
         ack 1 below:9 > hint 3
         ack 2 below:7 > superseded 0/2 by 9; done",
    );
    run_write_script(
        "primaries 1 2 3 w 1 > send 1; send 2; send 3
         ack 1 below:7 > -
         ack 2 below:7 > superseded 0/1 by 7
         ack 3 > done",
    );
    run_write_script(
        "primaries 1 2 w 2 > send 1; send 2
         ack 1 below:7 > superseded 0/2 by 7
         ack 2 > done",
    );
}

#[test]
fn ack_from_replica_that_cannot_compare_versions_is_not_counted_or_hinted() {
    run_write_script(
        "primaries 1 2 -3 w 2 > send 1; send 2
         ack 1 > hint 3
         ack 2 unknown > failed 1/2 unknown [2:NotServing]; done",
    );
}

#[test]
fn ack_of_superseded_write_counts_toward_quorum_of_next_owners() {
    run_write_script(
        "primaries 1 2 3 4 w 2 current 3 next 2 3 4 cw 2 > send 1; send 2; send 3; send 4
         ack 1 > -
         ack 2 > -
         ack 4 below:7 > ok [1 2 4]
         ack 3 > done",
    );
}

#[test]
fn write_without_reachable_quorum_sends_no_requests() {
    run_write_script("primaries 1 -2 -3 w 2 > unavailable 1/2; done");
    run_write_script("primaries 1 -2 -3 fallbacks 4 5 w 2 > unavailable 1/2; done");
    run_write_script("primaries -1 -2 -3 fallbacks 4 w 2 sloppy > unavailable 1/2; done");
    run_write_script("primaries 1 w 2 > unavailable 1/2; done");
}

#[test]
fn quorum_of_zero_is_treated_as_one() {
    run_write_script("primaries -1 w 0 > unavailable 0/1; done");
}

#[test]
fn unreachable_primary_is_hinted_after_first_ack() {
    run_write_script(
        "primaries 1 2 -3 w 2 > send 1; send 2
         ack 1 > hint 3
         ack 2 > ok [1 2] hinted [3]; done",
    );
    run_write_script(
        "primaries 1 -2 -3 w 1 > send 1
         ack 1 > hint 2; hint 3; ok [1] hinted [2 3]; done",
    );
}

#[test]
fn sloppy_quorum_counts_fallbacks() {
    run_write_script(
        "primaries 1 -2 -3 fallbacks 4 5 6 w 3 sloppy > send 1; send 4 for 2; send 5 for 3
         ack 5 > -
         ack 4 > -
         ack 1 > ok [1 4 5] hinted [2 3] fallbacks [4 5]; done",
    );
}

#[test]
fn sloppy_quorum_hints_locally_without_enough_fallbacks() {
    run_write_script(
        "primaries 1 -2 -3 fallbacks 4 w 2 sloppy > send 1; send 4 for 2
         ack 4 > hint 3
         ack 1 > ok [1 4] hinted [2 3] fallbacks [4]; done",
    );
}

#[test]
fn unresponsive_primary_is_hinted_at_deadline() {
    run_write_script(
        "primaries 1 2 3 w 2 > send 1; send 2; send 3
         ack 1 > -
         ack 2 > ok [1 2]
         tick > -
         deadline > hint 3; done",
    );
}

#[test]
fn no_hint_is_stored_for_primary_that_acks_late() {
    run_write_script(
        "primaries 1 2 3 w 1 > send 1; send 2; send 3
         ack 1 > ok [1]
         ack 3 > -
         deadline > hint 2; done
         late-ack 2 > -
         late-ack 9 > -",
    );
}

#[test]
fn ack_at_deadline_counts_toward_quorum() {
    run_write_script(
        "primaries 1 2 w 2 > send 1; send 2
         ack 1 > -
         late-ack 2 > ok [1 2]; done",
    );
}

#[test]
fn duplicate_and_unsolicited_acks_do_not_count() {
    run_write_script(
        "primaries 1 2 -3 fallbacks 4 w 2 > send 1; send 2
         ack 1 > hint 3
         ack 1 > -
         ack 9 > -
         ack 3 > -
         ack 4 > -
         ack 2 > ok [1 2] hinted [3]; done
         ack 2 > -",
    );
}

#[test]
fn acks_from_primary_and_its_fallback_count_as_one() {
    run_write_script(
        "primaries 1 2 3 fallbacks 4 w 3 sloppy > send 1; send 2; send 3
         lost 3 > send 4 for 3
         ack 4 > -
         ack 3 > -
         ack 1 > -
         ack 2 > ok [1 2 3]; done",
    );
}

#[test]
fn late_primary_ack_makes_fallback_unnecessary() {
    run_write_script(
        "primaries 1 2 3 fallbacks 4 w 3 sloppy > send 1; send 2; send 3
         lost 3 > send 4 for 3
         ack 3 > -
         ack 1 > -
         ack 2 > ok [1 2 3]; done",
    );
}

#[test]
fn disconnected_primary_is_hinted_immediately() {
    run_write_script(
        "primaries 1 2 3 w 2 > send 1; send 2; send 3
         lost 3 > hint 3
         ack 1 > -
         ack 2 > ok [1 2] hinted [3]; done",
    );
}

#[test]
fn hint_for_failed_send_is_stored_only_after_an_ack() {
    run_write_script(
        "primaries 1 2 3 w 2 > send 1; send 2; send 3
         unsent 3 > -
         ack 1 > hint 3
         ack 2 > ok [1 2] hinted [3]; done",
    );
    run_write_script(
        "primaries 1 2 3 w 2 > send 1; send 2; send 3
         ack 1 > -
         unsent 3 > hint 3
         ack 2 > ok [1 2] hinted [3]; done",
    );
}

#[test]
fn rejection_reason_decides_whether_hint_is_stored() {
    for rejection in ReplicaRejection::ALL {
        let never =
            ["Overloaded", "Expired", "ClockOffset", "KeyspaceDropped", "ReadOnly", "Sealed"];
        let name = script::rejection_name(rejection);
        let (hint, hinted) =
            if never.contains(&name.as_str()) { ("-", "") } else { ("hint 3", " hinted [3]") };
        run_write_script(&format!(
            "primaries 1 2 3 w 2 > send 1; send 2; send 3
             ack 1 > -
             reject 3 {name} > {hint}
             ack 2 > ok [1 2]{hinted}; done
             deadline > -"
        ));
    }
}

#[test]
fn rejected_write_has_an_unknown_outcome_if_it_was_sent_twice() {
    run_write_script(
        "primaries 1 w 1 > send 1
         duplicate > -
         reject 1 Overloaded > failed 0/1 unknown [1:Overloaded]; done",
    );
}

#[test]
fn second_acknowledgment_does_not_make_a_write_look_superseded() {
    run_write_script(
        "primaries 1 2 3 w 2 > send 1; send 2; send 3
         duplicate > -
         ack 2 > -
         ack 2 below:7 > -
         ack 3 below:7 > -
         ack 1 > ok [1 2]; done",
    );
}

#[test]
fn overloaded_primary_gets_no_fallback() {
    run_write_script(
        "primaries 1 2 3 fallbacks 4 5 w 2 sloppy > send 1; send 2; send 3
         unsent 1 > send 4 for 1
         reject 2 Overloaded > -
         reject 3 DiskFull > send 5 for 3
         ack 4 > -
         ack 5 > ok [4 5] hinted [1 3] fallbacks [4 5]; done",
    );
}

#[test]
fn failed_fallback_is_replaced_by_next_fallback_then_by_local_hint() {
    run_write_script(
        "primaries 1 2 -3 fallbacks 4 5 6 w 2 sloppy > send 1; send 2; send 4 for 3
         reject 4 Overloaded > send 5 for 3
         unsent 5 > send 6 for 3
         lost 6 > hint 3
         ack 1 > -
         ack 2 > ok [1 2] hinted [3]; done",
    );
}

#[test]
fn no_fallback_is_contacted_after_response() {
    run_write_script(
        "primaries 1 2 -3 fallbacks 4 5 w 1 sloppy > send 1; send 2; send 4 for 3
         ack 1 > ok [1]
         reject 4 HintNotAdmitted > hint 3
         lost 2 > hint 2; done",
    );
}

#[test]
fn unresponsive_fallback_causes_hint_at_deadline() {
    run_write_script(
        "primaries 1 2 -3 fallbacks 4 w 2 sloppy > send 1; send 2; send 4 for 3
         ack 1 > -
         ack 2 > ok [1 2]
         deadline > hint 3; done",
    );
}

#[test]
fn write_rejected_by_all_leaves_no_hint() {
    run_write_script(
        "primaries 1 2 -3 w 2 > send 1; send 2
         unsent 1 > failed 0/2 unknown []
         reject 2 DiskFull > done
         deadline > -",
    );
    run_write_script(
        "primaries 1 -2 -3 w 1 > send 1
         reject 1 DiskFull > failed 0/1 failed [1:DiskFull]; done
         deadline > -",
    );
    run_write_script(
        "primaries 1 2 3 w 1 > send 1; send 2; send 3
         reject 2 Storage > -
         unsent 1 > -
         reject 3 Overloaded > failed 0/1 failed [2:Storage 3:Overloaded]; done",
    );
}

#[test]
fn failure_with_pending_or_lost_replies_has_unknown_outcome() {
    run_write_script(
        "primaries 1 2 3 w 2 > send 1; send 2; send 3
         lost 1 > hint 1
         reject 2 DiskFull > hint 2; failed 0/2 unknown [2:DiskFull]
         reject 3 DiskFull > hint 3; done",
    );
}

/// A replica rejects a write as `InDoubt` if its WAL failed while appending the row. The row may
/// still appear after a restart, so the outcome must be unknown and the replica must get a hint.
#[test]
fn in_doubt_rejection_has_unknown_outcome_and_stores_hint() {
    run_write_script(
        "primaries 1 w 1 > send 1
         reject 1 InDoubt > hint 1; failed 0/1 unknown [1:InDoubt]; done",
    );
    run_write_script(
        "primaries 1 2 3 w 2 > send 1; send 2; send 3
         reject 1 InDoubt > hint 1
         reject 2 LogFailed > hint 2; failed 0/2 unknown [1:InDoubt 2:LogFailed]
         reject 3 LogFailed > hint 3; done",
    );
}

#[test]
fn failed_write_is_hinted_once_a_node_may_have_applied_it() {
    run_write_script(
        "primaries 1 2 -3 w 2 > send 1; send 2
         reject 1 Storage > failed 0/2 unknown [1:Storage]
         ack 2 > hint 1; hint 3; done",
    );
    run_write_script(
        "primaries 1 2 -3 w 2 > send 1; send 2
         reject 1 Storage > failed 0/2 unknown [1:Storage]
         deadline > hint 1; hint 2; hint 3; done",
    );
}

#[test]
fn write_rejected_as_read_only_has_no_effect_and_no_hint() {
    run_write_script(
        "primaries 1 2 3 w 2 > send 1; send 2; send 3
         reject 1 ReadOnly > -
         reject 2 ReadOnly > -
         reject 3 Sealed > failed 0/2 failed [1:ReadOnly 2:ReadOnly 3:Sealed]; done",
    );
    run_write_script(
        "primaries 1 2 3 w 2 > send 1; send 2; send 3
         reject 1 ReadOnly > -
         reject 2 ReadOnly > -
         ack 3 > failed 1/2 unknown [1:ReadOnly 2:ReadOnly]; done",
    );
}

#[test]
fn write_rejected_by_full_disks_waits_for_a_definite_outcome() {
    run_write_script(
        "primaries 1 2 3 w 2 > send 1; send 2; send 3
         reject 1 DiskFull > -
         reject 2 DiskFull > -
         reject 3 DiskFull > failed 0/2 failed [1:DiskFull 2:DiskFull 3:DiskFull]; done",
    );
    run_write_script(
        "primaries 1 2 w 2 > send 1; send 2
         reject 1 DiskFull > -
         ack 2 > hint 1; failed 1/2 unknown [1:DiskFull]; done",
    );
    run_write_script(
        "primaries 1 2 w 2 > send 1; send 2
         reject 1 DiskFull > -
         deadline > hint 1; hint 2; failed 0/2 unknown [1:DiskFull]; done",
    );
}

#[test]
fn failure_after_acks_has_unknown_outcome_and_stores_hints() {
    run_write_script(
        "primaries 1 2 -3 w 2 > send 1; send 2
         ack 1 > hint 3
         reject 2 Overloaded > failed 1/2 unknown [2:Overloaded]; done",
    );
}

#[test]
fn timeout_has_unknown_outcome_and_hints_missing_primaries() {
    run_write_script(
        "primaries 1 2 -3 w 2 > send 1; send 2
         ack 1 > hint 3
         deadline > hint 2; timeout 1/2 unknown; done",
    );
    run_write_script(
        "primaries 1 2 -3 w 2 > send 1; send 2
         deadline > hint 1; hint 2; hint 3; timeout 0/2 unknown; done",
    );
}

#[test]
fn write_has_next_deadline_until_it_is_done() {
    let mut write = start_write("primaries 1 2 w 1");
    assert_eq!(write.next_deadline(), Some(DEADLINE));
    while write.poll().is_some() {}
    write.on_ack(NodeId(1), VersionRank::Newest, Moment(1));
    while write.poll().is_some() {}
    assert_eq!(write.next_deadline(), Some(DEADLINE), "the second replica may still reply");
    write.on_ack(NodeId(2), VersionRank::Newest, Moment(2));
    assert_eq!(write.next_deadline(), None);
}

#[test]
fn queued_sends_are_dropped_at_deadline() {
    let mut write = start_write("primaries 1 2 -3 w 2");
    write.on_tick(DEADLINE);
    let error = timeout_error(2, 0, Outcome::Failed);
    assert_eq!(write.poll(), Some(WriteEffect::Respond(Err((error, None)))));
    assert!(write.poll().is_none() && write.is_done());
}

#[test]
fn queued_fallback_send_is_canceled_on_failure() {
    let mut write = start_write("primaries 1 2 fallbacks 4 w 2 sloppy");
    while write.poll().is_some() {}
    let _ =
        [1, 2].map(|node| write.on_rejection(NodeId(node), ReplicaRejection::DiskFull, Moment(1)));
    let expected = Some("failed 0/2 failed [1:DiskFull 2:DiskFull]");
    assert_eq!(
        (write.poll_effect_as_text().as_deref(), write.poll(), write.is_done()),
        (expected, None, true)
    );
}

#[test]
fn local_write_goes_to_other_regions_once_it_is_acknowledged() {
    run_write_script(
        "primaries 11 1 12 2 -13 3 local_quorum > send 1; send 2; send 3
         ack 1 > -
         ack 2 > send 11; send 12; hint 13; ok [1 2] hinted [13]
         ack 3 > -
         ack 11 below:7 > -
         deadline > hint 12; done",
    );
    run_write_script(
        "primaries 1 2 11 local_one > send 1; send 2
         ack 2 > send 11; ok [2]",
    );
}

#[test]
fn other_regions_do_not_count_toward_local_level() {
    run_write_script("primaries 1 -2 -3 11 12 13 local_quorum > unavailable 1/2; done");
    run_write_script("primaries -1 11 fallbacks 12 local_one sloppy > unavailable 0/1; done");
    run_write_script(
        "primaries 1 2 -3 11 12 local_quorum > send 1; send 2
         ack 1 > hint 3
         deadline > hint 2; hint 11; hint 12; timeout 1/2 unknown; done",
    );
}

#[test]
fn overloaded_replica_in_other_region_is_hinted() {
    run_write_script(
        "primaries 1 11 12 13 local_quorum > send 1
         ack 1 > send 11; send 12; send 13; ok [1]
         reject 11 Overloaded > hint 11
         reject 12 Expired > hint 12
         reject 13 KeyspaceDropped > done",
    );
}

#[test]
fn rejected_local_write_leaves_no_trace_in_other_regions() {
    run_write_script(
        "primaries 1 11 -12 local_quorum > send 1
         reject 1 Overloaded > failed 0/1 failed [1:Overloaded]; done",
    );
}

#[test]
fn superseded_version_stays_in_its_region() {
    run_write_script(
        "primaries 1 2 3 11 12 -13 local_quorum > send 1; send 2; send 3
         ack 1 below:7 > -
         ack 2 below:9 > superseded 0/2 by 9
         deadline > hint 3; done",
    );
}

#[test]
fn fallback_comes_from_region_of_its_primary() {
    run_write_script(
        "primaries 1 -2 11 -12 fallbacks 14 4 each_quorum sloppy \
         > send 1; send 4 for 2; send 11; send 14 for 12",
    );
    run_write_script(
        "primaries 1 -2 11 -12 fallbacks 14 4 local_quorum sloppy > send 1; send 4 for 2
         ack 1 > -
         ack 4 > send 11; hint 12; ok [1 4] hinted [2 12] fallbacks [4]",
    );
    run_write_script("primaries 1 -11 -12 fallbacks 4 5 w 2 sloppy > unavailable 1/2; done");
}

#[test]
fn each_quorum_needs_majority_in_every_region() {
    run_write_script(
        "primaries 1 2 3 11 12 13 each_quorum fetched \
         > send 1; send 2; send 3; send 11; send 12; send 13
         ack 1 > -
         ack 2 > -
         ack 3 > -
         ack 11 > -
         ack 13 > ok [1 2 3 11 13]",
    );
    run_write_script("primaries 1 2 3 11 -12 -13 each_quorum > unavailable 1/2; done");
}

#[test]
fn each_quorum_write_is_retried_only_if_no_region_can_serve_it() {
    run_write_script(
        "primaries 1 11 each_quorum > send 1; send 11
         ack 1 below:7 > -
         ack 11 > failed 0/1 unknown [1:Superseded]; done",
    );
    run_write_script(
        "primaries 1 11 each_quorum > send 1; send 11
         ack 1 below:7 > -
         ack 11 below:7 > superseded 0/1 by 7; done",
    );
}

#[test]
fn local_write_during_transfer_needs_old_and_new_local_owners() {
    run_write_script(
        "primaries 1 2 3 11 4 12 local_quorum current 4 next 2 3 4 12 \
         > send 1; send 2; send 3; send 4
         ack 1 > -
         ack 2 > -
         ack 4 > send 11; send 12; ok [1 2 4]",
    );
}
