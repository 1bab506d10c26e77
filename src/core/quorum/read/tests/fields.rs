//! Reads of selected fields.

use super::run_read_script;

const START: &str = "primaries 1 2 3 r 2 blocking fields > get 1 fields; get 2 fields";

#[test]
fn excerpt_is_returned_if_the_quorum_has_its_version() {
    for second in ["e5", "#5"] {
        run_read_script(&format!(
            "{START}
             found 1 e5 > -
             found 2 {second} > ok v5 [1 2]; done"
        ));
    }
}

#[test]
fn excerpt_is_neither_merged_nor_sent_as_a_repair() {
    for other in ["e4", "e6", "v4", "v6", "none"] {
        for [first, second] in [["e5", other], [other, "e5"]] {
            run_read_script(&format!(
                "{START}
                 found 1 {first} > -
                 found 2 {second} > again; done"
            ));
        }
    }
    run_read_script(&format!(
        "{START}
         found 1 e5 > -
         reject 2 Corrupt > again; done"
    ));
}

#[test]
fn replicas_after_an_excerpt_return_only_their_version() {
    run_read_script(&format!(
        "{START}
         found 1 e5 > -
         lost 2 > get 3 version
         found 3 #5 > ok v5 [1 3]; done"
    ));
}

#[test]
fn whole_rows_are_repaired_as_usual() {
    run_read_script(&format!(
        "{START}
         found 1 v5 > -
         found 2 none > sync-repair 2 v5
         repaired 2 > ok v5 [1 2] repaired [2]; done"
    ));
}
