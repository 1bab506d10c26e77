//! Reads at the levels that count replicas by region. Nodes 1 to 9 are in the coordinator's region.

use super::run_read_script;

#[test]
fn local_read_does_not_hedge_or_fail_over_to_other_regions() {
    run_read_script(
        "primaries 11 1 2 3 12 local_quorum blocking hedge 10 > get 1 value; get 2 version
         found 1 v5 > -
         wait 10 > get 3 version
         wait 10 > -
         lost 2 > -
         lost 3 > failed 1/2 unknown []; done",
    );
    run_read_script("primaries -1 11 12 local_one > unavailable 0/1; done");
}

#[test]
fn local_read_does_not_look_for_its_context_in_other_regions() {
    run_read_script(
        "primaries 1 11 2 local_one least 7 > get 1 value
         found 1 v5 > get 2 value
         found 2 v5 > behind 7 newest 5 of 2; done",
    );
}

#[test]
fn each_quorum_read_repairs_majority_in_every_region() {
    run_read_script(
        "primaries 1 2 3 11 12 13 each_quorum blocking \
         > get 1 value; get 2 version; get 11 version; get 12 version
         found 1 v5 > -
         found 2 #5 > -
         found 11 #5 > -
         found 12 #4 > sync-repair 12 v5
         repaired 12 > ok v5 [1 2 11 12] repaired [12]; done",
    );
    run_read_script("primaries 1 2 3 11 -12 -13 each_quorum blocking > unavailable 1/2; done");
}

#[test]
fn region_without_spare_replica_does_not_block_failover_in_another() {
    run_read_script(
        "primaries 1 11 12 13 each_quorum blocking hedge 10 \
         > get 1 value; get 11 version; get 12 version
         found 11 #5 > -
         wait 10 > get 11 value; get 13 version
         lost 12 > -
         found 11 v5 > -
         found 13 #5 > -
         found 1 v5 > ok v5 [1 11 13]; done",
    );
}

#[test]
fn local_read_during_transfer_repairs_only_new_local_owners() {
    run_read_script(
        "primaries 1 11 2 12 local_quorum blocking first 2 second 2 12 > get 1 value; get 2 version
         found 1 v5 > -
         found 2 none > sync-repair 2 v5
         repaired 2 > ok v5 [1] repaired [2]; done",
    );
}
