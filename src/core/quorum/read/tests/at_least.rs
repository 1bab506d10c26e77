//! Reads that require a minimum version.

use super::run_read_script;

#[test]
fn read_at_level_one_tries_replicas_until_minimum_version_is_found() {
    run_read_script(
        "primaries 1 2 3 r 1 least 5 > get 1 value
         found 1 v5 > ok v5 [1]; done",
    );
    run_read_script(
        "primaries 1 2 3 r 1 least 5 > get 1 value
         found 1 v4 > get 2 value
         found 2 none > get 3 value
         found 3 v7 > ok v7 [1 2 3]; repair 1 v7; repair 2 v7; done",
    );
}

#[test]
fn read_fails_if_no_replica_has_minimum_version() {
    run_read_script(
        "primaries 1 2 3 r 1 least 5 > get 1 value
         found 1 v4 > get 2 value
         found 2 v3 > get 3 value
         found 3 none > behind 5 newest 4 of 3; done",
    );
    run_read_script(
        "primaries 1 2 -3 r 2 least 5 blocking > get 1 value; get 2 version
         found 2 none > -
         found 1 none > behind 5 newest none of 2; done",
    );
}

#[test]
fn quorum_read_contacts_extra_replica_for_minimum_version_and_repairs_stale_ones() {
    run_read_script(
        "primaries 1 2 3 r 2 least 5 blocking > get 1 value; get 2 version
         found 1 v4 > get 3 value
         found 2 #4 > -
         found 3 v5 > sync-repair 1 v5; sync-repair 2 v5
         repaired 1 > ok v5 [1 2 3] repaired [1]; done",
    );
}

#[test]
fn value_of_minimum_version_is_fetched() {
    run_read_script(
        "primaries 1 2 r 2 least 5 blocking > get 1 value; get 2 version
         found 2 #5 > -
         found 1 v4 > get 2 value
         found 2 v5 > sync-repair 1 v5
         repaired 1 > ok v5 [1 2] repaired [1]; done",
    );
}

#[test]
fn stale_ring_rejection_is_reported() {
    run_read_script(
        "primaries 1 2 r 1 least 5 > get 1 value
         found 1 v4 > get 2 value
         reject 2 StaleRing > failed 0/1 unknown [2:StaleRing]; done",
    );
}

#[test]
fn minimum_version_read_waits_for_unresponsive_replica() {
    run_read_script(
        "primaries 1 2 r 1 least 5 > get 1 value
         found 1 v4 > get 2 value
         deadline > timeout 0/1 unknown; done",
    );
    run_read_script(
        "primaries 1 2 r 1 least 5 > get 1 value
         found 1 v4 > get 2 value
         lost 2 > behind 5 newest 4 of 1; done",
    );
}
