//! Replays the corpus of each fuzz target, so that the inputs that a fuzzer found are regression
//! tests on stable Rust. A corpus is a text file with one percent-encoded input on each line.

use std::fs;
use std::panic::catch_unwind;

use percent_encoding::percent_decode_str;

fn replay(target: &str, decode: fn(&[u8])) {
    let path = format!("{}/tests/fuzz/corpus/{target}.txt", env!("CARGO_MANIFEST_DIR"));
    let corpus = fs::read_to_string(&path).expect("the corpus exists");
    assert!(!corpus.is_empty(), "{path} is empty");
    for (index, line) in corpus.lines().enumerate() {
        let input: Vec<u8> = percent_decode_str(line).collect();
        assert!(catch_unwind(|| decode(&input)).is_ok(), "{path}:{} causes a panic", index + 1);
    }
}

#[test]
fn backup_corpus_causes_no_panic() {
    replay("backup", coterie_backup::fuzzing::backup);
}

#[test]
fn gossip_corpus_causes_no_panic() {
    replay("gossip", coterie_net::fuzzing::gossip);
}

#[test]
fn http_request_corpus_causes_no_panic() {
    replay("http_request", coterie_api::fuzzing::http_request);
}

#[test]
fn import_corpus_causes_no_panic() {
    replay("import", coterie::fuzzing::decode_import_file);
}

#[test]
fn peer_frame_corpus_causes_no_panic() {
    replay("peer_frame", coterie_net::fuzzing::peer_frame);
}

#[test]
fn raft_entry_corpus_causes_no_panic() {
    replay("raft_entry", coterie_core::fuzzing::raft_entry);
}

#[test]
fn resp_corpus_causes_no_panic() {
    replay("resp", coterie_api::fuzzing::resp);
}

#[test]
fn wal_corpus_causes_no_panic() {
    replay("wal", coterie_storage::wal::fuzzing::wal);
}
