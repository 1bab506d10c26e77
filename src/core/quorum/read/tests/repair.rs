//! Tests of read repair. A blocking repair (`sync-repair` in the scripts) completes before the
//! response is sent to the client. A background repair (`repair`) is sent after the response.

use super::{run_read_script, start_read};
use crate::quorum::script::DEADLINE;
use crate::types::Moment;

#[test]
fn non_blocking_repair_is_sent_after_client_response() {
    run_read_script(
        "primaries 1 2 3 r 2 > get 1 value; get 2 version
         found 1 v5 > -
         found 2 none > ok v5 [1 2]; repair 2 v5; done",
    );
}

#[test]
fn blocking_repair_waits_for_required_replicas() {
    run_read_script(
        "primaries 1 2 3 r 3 blocking > get 1 value; get 2 version; get 3 version
         found 1 v5 > -
         found 2 #4 > -
         found 3 none > sync-repair 2 v5; sync-repair 3 v5
         repaired 3 > -
         repaired 2 > ok v5 [1 2 3] repaired [2 3]; done",
    );
}

#[test]
fn newer_version_found_by_repair_is_returned() {
    run_read_script(
        "primaries 1 2 3 r 2 blocking > get 1 value; get 2 version
         found 1 v5 > -
         found 2 none > sync-repair 2 v5
         repaired 2 7 > get 2 value
         found 2 v7 > sync-repair 1 v7
         repaired 1 > ok v7 [1 2] repaired [1 2]; done",
    );
    run_read_script(
        "primaries 1 2 3 r 1 > get 1 value
         found 1 v5 > ok v5 [1]; done
         repaired 1 7 > -",
    );
}

#[test]
fn response_does_not_wait_for_unneeded_repair() {
    run_read_script(
        "primaries 1 2 3 r 2 blocking hedge 10 > get 1 value; get 2 version
         wait 10 > get 3 value
         found 2 #4 > -
         found 3 v5 > sync-repair 2 v5
         found 1 v5 > ok v5 [1 2 3]; done",
    );
}

#[test]
fn slow_repair_is_hedged() {
    run_read_script(
        "primaries 1 2 3 r 2 blocking hedge 10 > get 1 value; get 2 version
         found 1 v5 > -
         found 2 #4 > sync-repair 2 v5
         wait 509 > -
         wait 1 > get 3 version
         found 3 #5 > ok v5 [1 2 3]; done",
    );
}

/// The coordinator sets a read's next timer only when the previous one expires.
#[test]
fn repair_hedge_is_scheduled_before_any_repair_is_sent() {
    let mut read = start_read("primaries 1 2 3 r 2 blocking hedge 10").read;
    for expected in [Moment(10_000), Moment(20_000), Moment(510_000), DEADLINE] {
        while read.poll().is_some() {}
        assert_eq!(read.next_deadline(), Some(expected));
        read.on_tick(expected);
    }
}

#[test]
fn read_contacts_another_replica_after_failed_repair() {
    for event in ["unrepaired 2 DiskFull", "lost 2", "unsent 2"] {
        run_read_script(&format!(
            "primaries 1 2 3 r 2 blocking > get 1 value; get 2 version
             found 1 v5 > -
             found 2 #4 > sync-repair 2 v5
             {event} > get 3 version
             found 3 #4 > sync-repair 3 v5
             repaired 3 > ok v5 [1 2 3] repaired [3]; done"
        ));
    }
    run_read_script(
        "primaries 1 2 3 r 2 blocking > get 1 value; get 2 version
         found 1 v5 > -
         found 2 #4 > sync-repair 2 v5
         lost 2 > get 3 version
         found 3 #5 > ok v5 [1 2 3]; done",
    );
}

#[test]
fn read_fails_early_if_repair_fails_and_no_replica_is_left() {
    run_read_script(
        "primaries 1 2 -3 r 2 blocking > get 1 value; get 2 version
         found 1 v5 > -
         found 2 #4 > sync-repair 2 v5
         unrepaired 2 DiskFull > failed 1/2 unknown [2:DiskFull]; done",
    );
}

#[test]
fn unacknowledged_repair_times_out() {
    run_read_script(
        "primaries 1 2 3 r 2 blocking > get 1 value; get 2 version
         found 1 v5 > -
         found 2 #4 > sync-repair 2 v5
         wait 500 > -
         deadline > timeout 1/2 unknown; done
         repaired 2 > -",
    );
}

#[test]
fn newer_record_during_repair_triggers_another_repair() {
    run_read_script(
        "primaries 1 2 3 r 2 blocking hedge 10 > get 1 value; get 2 version
         wait 10 > get 3 value
         found 1 v5 > -
         found 2 #4 > sync-repair 2 v5
         found 3 v6 > sync-repair 1 v6
         repaired 2 > sync-repair 2 v6
         repaired 1 > ok v6 [1 2 3] repaired [1]; done",
    );
}

#[test]
fn late_responses_trigger_repairs() {
    run_read_script(
        "primaries 1 2 3 r 1 hedge 10 > get 1 value
         wait 10 > get 2 value
         found 2 v5 > ok v5 [2]
         found 1 v4 > repair 1 v5; done",
    );
    run_read_script(
        "primaries 1 2 3 r 1 hedge 10 > get 1 value
         wait 10 > get 2 value
         found 2 v5 > ok v5 [2]
         found 1 t6 > repair 2 t6; done",
    );
}

#[test]
fn late_newer_version_is_fetched_for_repair() {
    run_read_script(
        "primaries 1 2 3 r 2 hedge 10 > get 1 value; get 2 version
         found 1 v5 > -
         wait 10 > get 3 version
         found 3 #5 > ok v5 [1 3]
         found 2 #6 > get 2 value
         found 2 v6 > repair 1 v6; repair 3 v6; done",
    );
}

#[test]
fn corrupt_replica_is_not_counted_and_is_repaired() {
    run_read_script(
        "primaries 1 2 3 r 2 > get 1 value; get 2 version
         reject 1 Corrupt > get 3 value
         found 2 #5 > -
         found 3 v5 > ok v5 [2 3]; repair 1 v5; done",
    );
    run_read_script(
        "primaries 1 2 3 r 3 > get 1 value; get 2 version; get 3 version
         reject 1 Corrupt > failed 0/3 unknown [1:Corrupt]
         found 2 #5 > get 2 value
         found 3 #4 > -
         found 2 v5 > repair 1 v5; repair 3 v5; done",
    );
}

#[test]
fn corruption_invalidates_earlier_response() {
    run_read_script(
        "primaries 1 2 3 r 2 blocking > get 1 value; get 2 version
         found 1 v4 > -
         found 2 #5 > get 2 value
         reject 2 Corrupt > get 3 value
         found 2 #5 > -
         found 3 v5 > sync-repair 1 v5; sync-repair 2 v5
         repaired 2 > ok v5 [1 3] repaired [2]; done",
    );
}
