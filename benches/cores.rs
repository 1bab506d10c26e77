//! Microbenchmarks of the ring, the quorum state machines, the store and the WAL.
//!
//! Run with `cargo bench --bench cores`. For end-to-end measurements of requests, see
//! `cargo xtask compare`.
#![allow(clippy::print_stdout, reason = "a benchmark prints its results")]

use std::hint::black_box;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::message::{DataOrVersion, ReadMode, ReplicaReadResult, VersionRank};
use coterie_core::quorum::PrimaryReplica;
use coterie_core::quorum::owners::{OwnerQuorum, OwnerQuorums, OwnerRole};
use coterie_core::quorum::read::{ReadEffect, ReadParams, ReadQuorum};
use coterie_core::quorum::write::{WriteEffect, WriteParams, WriteQuorum};
use coterie_core::ring::{Ring, RingMember};
use coterie_core::types::{
    Incarnation, Key, KeyspaceId, Lsn, MergeStrategy, Moment, NodeId, PartitionId, ReplicaList,
    Row, RowData, Timestamp, Version,
};
use coterie_node::context::env::{Env, SystemEnv};
use coterie_storage::disk::DiskFiles;
use coterie_storage::memory::{MemoryDisk, MemoryEngine};
use coterie_storage::store::Store;
use coterie_storage::wal::{Wal, WalRecord};

/// Number of rows in each benchmarked write batch. It matches one group commit when 64 concurrent
/// clients each write one row.
const COMMIT_ROWS: u64 = 64;
/// Number of rows that the store is filled with before it is benchmarked.
const STORED_ROWS: u64 = 100_000;
const VALUE_BYTES: usize = 100;
const START: Moment = Moment(0);
const DEADLINE: Moment = Moment(2_000_000);

/// Number of timed rounds per benchmark. The median time is reported.
const ROUNDS: usize = 11;
/// Minimum duration of one timed round. The number of iterations per round is doubled until a round
/// takes this long.
const ROUND_TIME: Duration = Duration::from_millis(20);

fn main() {
    bench_ring();
    bench_quorum();
    bench_store();
    bench_wal();
}

/// Prints the median time of `step`. The time that `setup` takes to create its input is excluded.
fn print_median_time<I, O>(name: &str, mut setup: impl FnMut() -> I, mut step: impl FnMut(I) -> O) {
    let clock = SystemEnv::new();
    let mut round = |steps: u32| {
        let inputs: Vec<I> = (0..steps).map(|_| setup()).collect();
        let started = clock.now();
        for input in inputs {
            black_box(step(input));
        }
        clock.now().since(started)
    };
    // Double the number of iterations until a round is long enough to time.
    let mut steps = 1;
    while round(steps) < ROUND_TIME {
        steps *= 2;
    }
    let mut times: Vec<Duration> = (0..ROUNDS).map(|_| round(steps)).collect();
    times.sort_unstable();
    println!("{name:<45}{:>12.2?}", times[ROUNDS / 2] / steps);
}

fn bench_ring() {
    let member = |number| RingMember::new(NodeId(number), "", 128);
    let members: Vec<RingMember> = (1..=5).map(member).collect();
    let build = || Ring::new(256, 3, &members).expect("the ring parameters are valid");
    let ring = build();
    let key = Key::from("key-000000000042");
    let first = |key| ring.primaries(ring.partition_of(key)).first().copied();
    print_median_time("ring: look up the primaries of a key", || &key, first);
    print_median_time("ring: build with 5 nodes of 128 vnodes", || (), |()| build());
}

fn three_reachable_primaries() -> ReplicaList<PrimaryReplica> {
    (1..=3).map(|number| PrimaryReplica { node: NodeId(number), reachable: true }).collect()
}

fn two_of_three() -> OwnerQuorums {
    OwnerQuorums::from([OwnerQuorum::new((0..3).collect(), 2, OwnerRole::Authoritative)])
}

/// Runs one write state machine to completion and returns the number of client responses that it
/// produced.
fn run_quorum_write() -> usize {
    let setup = WriteParams {
        primaries: three_reachable_primaries(),
        fallbacks: Vec::new(),
        quorums: two_of_three(),
        awaited: Default::default(),
        sloppy: false,
        is_version_fetched: false,
        deadline: DEADLINE,
    };
    let mut write = WriteQuorum::new(setup, START);
    let mut responses = 0;
    let mut sent = Vec::new();
    while !write.is_done() {
        while let Some(effect) = write.poll() {
            match effect {
                WriteEffect::Send { to, .. } => sent.push(to),
                WriteEffect::Respond(_) => responses += 1,
                WriteEffect::Hint { .. } => {}
            }
        }
        let Some(from) = sent.pop() else { break };
        write.on_ack(from, VersionRank::Newest, START);
    }
    responses
}

/// Runs one read state machine to completion and returns the number of client responses that it
/// produced.
fn run_quorum_read() -> usize {
    let setup = ReadParams {
        primaries: three_reachable_primaries(),
        quorums: two_of_three(),
        merge: MergeStrategy::Lww,
        seen: None,
        at_least: None,
        blocking_repair: true,
        version_only: false,
        fields: None,
        hedge_after: Some(Duration::from_millis(20)),
        deadline: DEADLINE,
    };
    let mut read = ReadQuorum::new(setup, START);
    let mut responses = 0;
    let mut requests = Vec::new();
    while !read.is_done() {
        while let Some(effect) = read.poll() {
            match effect {
                ReadEffect::SendRequest { to, want } => requests.push((to, want)),
                ReadEffect::Respond(_) => responses += 1,
                ReadEffect::Repair { .. } => {}
            }
        }
        let Some((from, want)) = requests.pop() else { break };
        read.on_response(from, replica_read_result(want), START);
    }
    responses
}

fn replica_read_result(want: ReadMode) -> ReplicaReadResult {
    let record = sample_record(7);
    let holding = match want {
        ReadMode::Value | ReadMode::Fields(_) => DataOrVersion::Data(record),
        ReadMode::Version | ReadMode::Clock => DataOrVersion::Version(record.row_version()),
    };
    ReplicaReadResult { record: Some(holding), complete: true }
}

fn bench_quorum() {
    assert_eq!(
        (run_quorum_write(), run_quorum_read()),
        (1, 1),
        "each operation responds exactly once"
    );
    print_median_time("quorum: write with N=3, W=2", || (), |()| run_quorum_write());
    print_median_time("quorum: read with N=3, R=2", || (), |()| run_quorum_read());
}

fn sample_record(number: u64) -> RowData {
    let version = Version { timestamp: Timestamp(number + 1), incarnation: Incarnation(1) };
    RowData::new(version, Some(Bytes::from(vec![0xff; VALUE_BYTES])))
}

fn sample_row(number: u64) -> Row {
    let key = Key::from(format!("key-{number:012}"));
    Row { keyspace: KeyspaceId::DEFAULT, key, record: sample_record(number) }
}

fn store_with_rows(rows: u64) -> Store {
    let engine = Arc::new(MemoryEngine::open(MemoryDisk::new()));
    let store = Store::new(engine).expect("open the store");
    store.create_keyspace(KeyspaceId::DEFAULT).expect("create the keyspace");
    let partitioned_rows = (0..rows).map(|number| (PartitionId(0), sample_row(number)));
    store.publish_rows(Lsn(rows), partitioned_rows, START);
    store
}

fn bench_store() {
    let store = store_with_rows(STORED_ROWS);
    let key = sample_row(STORED_ROWS / 2).key;
    let read = |key| store.read((KeyspaceId::DEFAULT, PartitionId(0)), key);
    print_median_time("store: read a row from the memtable", || &key, read);
    let mut next = STORED_ROWS;
    let batch = || {
        next += COMMIT_ROWS;
        let rows = (next - COMMIT_ROWS..next).map(|number| (PartitionId(0), sample_row(number)));
        (Lsn(next), rows.collect::<Vec<_>>())
    };
    let publish = |(lsn, rows): (Lsn, Vec<(PartitionId, Row)>)| {
        store.publish_rows(lsn, rows.iter().map(|(partition, row)| (*partition, row)), START)
    };
    print_median_time("store: publish 64 rows", batch, publish);
}

fn bench_wal() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let files = Arc::new(DiskFiles::open(directory.path()).expect("lock the directory"));
    let (mut wal, _) =
        Wal::open(files, 64 << 20, Lsn(0), &mut |_, _| Ok(())).expect("open the WAL");
    let records: Vec<WalRecord> = (0..COMMIT_ROWS).map(|n| WalRecord::Row(sample_row(n))).collect();
    let commit = |()| {
        let last = wal.commit(&records).expect("commit to the WAL");
        // Delete old WAL segments so that the directory stays small. The benchmark never replays
        // them.
        wal.truncate_through(last).expect("truncate the WAL")
    };
    print_median_time("wal: commit 64 rows, including fdatasync", || (), commit);
}
