//! Replays the corpus of each fuzz target, so that the inputs that a fuzzer found are regression
//! tests on stable Rust.

use std::fs;
use std::panic::catch_unwind;
use std::path::Path;

fn replay(target: &str, decode: fn(&[u8])) {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fuzz/corpus").join(target);
    let mut inputs = 0;
    for entry in fs::read_dir(&corpus).expect("the corpus exists") {
        let path = entry.expect("a directory entry").path();
        let data = fs::read(&path).expect("the input is readable");
        assert!(catch_unwind(|| decode(&data)).is_ok(), "{} causes a panic", path.display());
        inputs += 1;
    }
    assert!(inputs > 0, "{} is empty", corpus.display());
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
