//! Reads of a key whose partition is being transferred. The partition then has two owner sets, its
//! old and its new owners, which the scripts call `first` and `second`.

use super::run_read_script;

#[test]
fn node_in_old_and_new_owner_sets_counts_toward_both_quorums() {
    run_read_script(
        "primaries 1 2 3 4 r 2 blocking first 3 second 1 2 4 hold 2 \
         > get 1 value; get 2 version
         found 1 v5 > -
         found 2 #5 > ok v5 [1 2]; done",
    );
}

#[test]
fn second_owner_set_is_repaired_before_response() {
    run_read_script(
        "primaries 2 3 1 r 2 blocking first 2 second 1 3 hold 2 \
         > get 2 value; get 3 version; get 1 version
         found 2 v5 > -
         found 3 #4 > sync-repair 3 v5
         found 1 #4 > sync-repair 1 v5
         repaired 3 > -
         repaired 1 > ok v5 [2 3] repaired [3 1]; done",
    );
}

#[test]
fn record_from_second_owner_set_is_returned_but_not_counted_toward_read_quorum() {
    run_read_script(
        "primaries 1 2 r 1 blocking first 1 second 2 hold 1 > get 1 value; get 2 version
         found 2 #7 > -
         found 1 v5 > get 2 value
         found 2 v7 > sync-repair 1 v7
         repaired 1 > ok v7 [1] repaired [1]; done",
    );
}

#[test]
fn slow_replica_in_second_owner_set_triggers_hedged_request() {
    run_read_script(
        "primaries 1 2 3 4 r 1 blocking hedge 10 first 1 second 2 3 4 hold 2 \
         > get 1 value; get 2 version; get 3 version
         found 1 v5 > -
         found 2 #5 > -
         wait 10 > get 4 version
         found 4 #5 > ok v5 [1]
         found 3 #5 > done",
    );
}

#[test]
fn read_is_unavailable_if_second_owner_set_lacks_quorum() {
    run_read_script(
        "primaries 1 2 -3 r 2 blocking first 2 second 2 3 hold 2 > unavailable 1/2; done",
    );
}

#[test]
fn read_fails_if_second_owner_set_rejects_it() {
    run_read_script(
        "primaries 1 2 r 1 blocking first 1 second 2 hold 1 > get 1 value; get 2 version
         found 1 v5 > -
         reject 2 StaleRing > failed 0/1 unknown [2:StaleRing]; done",
    );
}
