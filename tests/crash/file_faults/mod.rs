//! Crosses every kind of file in a data directory with every kind of disk fault.
//!
//! No read may return a wrong result, and a write may be lost only if the fault has hit all of its
//! copies and the cluster has reported that. `COTERIE_FAULT_CASE` selects cases by their number,
//! fault, kind of file, engine or victims. For example, `7,lsm+Removal+3of3` has two alternatives.

mod deleted_keys;
pub(crate) mod fixture;
pub(crate) mod model;
mod operator;
mod table;
mod trees;
mod wrong_contents;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use coterie_test_support::corruption::{find_last, flip_bit, random_used_offset, zero_block};
use coterie_test_support::disk::{FaultyDisk, list_files};
use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_for, wait_until,
};
use coterie_test_support::rng::SimRng;

use self::fixture::{Fixture, MARKER_KEY, OLD_KEYS, RECENT_KEYS, Setup};
use self::model::{KEY_SUFFIX_BYTES, QUORUM, STRONG, key};
use self::operator::Operator;
use self::table::{
    Case, FILES_WITH_ROWS, Fault, FileKind, KEY_FILES, LSM_MANIFESTS, LSM_TABLE, Position,
    SLED_DATA, SLED_SNAPSHOT, WAL, all_cases, file_kinds, is_of_kind, pairwise,
};
use crate::plan::TestPlan;

/// How long a temporary fault lasts.
const FAULT_DURATION: Duration = Duration::from_secs(3);

/// The number of keys that one bad block may cost in their only copy.
const MAX_KEYS_PER_BLOCK: usize = 64;

const SLED_CLUSTER: Setup = Setup { nodes: 3, engine: "sled", is_encrypted: false };
const LSM_CLUSTER: Setup = Setup { nodes: 3, engine: "lsm", is_encrypted: true };
const SLED_NODE: Setup = Setup { nodes: 1, engine: "sled", is_encrypted: true };

/// Returns the cases that have lost data or stopped a cluster in the past.
fn regressions() -> Vec<Case> {
    let deleted_keys_return = Case {
        setup: SLED_CLUSTER,
        kind: SLED_DATA,
        fault: Fault::FlippedBit,
        position: Position::Marker,
        victims: 1,
        is_running: false,
    };
    let bad_row_on_each_node = Case {
        setup: LSM_CLUSTER,
        kind: LSM_TABLE,
        position: Position::Row(QUORUM),
        victims: 3,
        ..deleted_keys_return
    };
    let empty_snapshot = Case {
        setup: SLED_NODE,
        kind: SLED_SNAPSHOT,
        fault: Fault::Truncation,
        position: Position::Start,
        ..deleted_keys_return
    };
    let full_disk = Case { fault: Fault::FullDisk, is_running: true, ..deleted_keys_return };
    vec![
        deleted_keys_return,
        bad_row_on_each_node,
        Case { position: Position::Row(STRONG), victims: 2, ..bad_row_on_each_node },
        Case { position: Position::Row(STRONG), ..bad_row_on_each_node },
        empty_snapshot,
        full_disk,
    ]
}

fn table(rng: &mut SimRng) -> Vec<Case> {
    pairwise([QUORUM, STRONG].map(Position::Row).map(all_cases).concat(), rng)
}

#[test]
#[ignore = "slow; run by cargo xtask ci"]
fn sample_of_the_table() {
    let plan = TestPlan::new("file_faults::sample_of_the_table", 4, 4);
    let mut cases = regressions();
    let table = table(&mut plan.rng());
    for setup in [SLED_CLUSTER, LSM_CLUSTER, SLED_NODE] {
        let with_rows = table.iter().filter(|case| FILES_WITH_ROWS.contains(&case.kind));
        cases.extend(with_rows.filter(|case| case.setup == setup).take(plan.rounds));
    }
    run_cases(&plan, &cases);
}

#[test]
#[ignore = "slow; run by cargo xtask extended"]
fn whole_table() {
    let plan = TestPlan::new("file_faults::whole_table", 1, 1);
    run_cases(&plan, &table(&mut plan.rng()));
}

#[test]
#[ignore = "slow; run by cargo xtask extended"]
fn random_positions() {
    let plan = TestPlan::new("file_faults::random_positions", 100, 100);
    let mut rng = plan.rng();
    let mut candidates = all_cases(Position::Random);
    candidates.retain(|case| FILES_WITH_ROWS.contains(&case.kind) && case.fault.is_small());
    run_cases(&plan, &Vec::from_iter((0..plan.rounds).map(|_| rng.pick(&candidates))));
}

/// Runs the cases of each setup on a thread of its own.
fn run_cases(plan: &TestPlan, cases: &[Case]) {
    let only = std::env::var("COTERIE_FAULT_CASE").ok();
    let mut cases = Vec::from_iter(cases.iter().enumerate());
    cases.retain(|(n, case)| {
        let names = [
            n.to_string(),
            format!("{:?}", case.fault),
            case.kind.to_owned(),
            case.setup.engine.to_owned(),
            format!("{}of{}", case.victims, case.setup.nodes),
        ];
        let is_match = |terms: &str| terms.split('+').all(|it| names.contains(&it.to_owned()));
        only.as_ref().is_none_or(|only| only.split(',').any(is_match))
    });
    let run_setup = |setup: Setup| {
        let mut fixture = Fixture::new(setup);
        assert_all_files_are_known(&fixture.pristine(0), &file_kinds(setup));
        let mut failed = Vec::new();
        for (number, case) in cases.iter().filter(|(_, case)| case.setup == setup) {
            let started = Instant::now();
            let mut rng = plan.rng().fork(&number.to_string());
            let result = catch_unwind(AssertUnwindSafe(|| run_case(&mut fixture, case, &mut rng)));
            let outcome = result.unwrap_or_else(|_| {
                failed.push(*number);
                let logs = fixture.cluster.nodes.iter().map(NodeProcess::read_log);
                format!("FAILED\n{}", Vec::from_iter(logs).join("---\n"))
            });
            println!("case {number}, {:.0?}: {case:?}: {outcome}", started.elapsed());
        }
        failed
    };
    let setups = BTreeSet::from_iter(cases.iter().map(|(_, case)| case.setup));
    let failed: Vec<usize> = std::thread::scope(|scope| {
        let threads = Vec::from_iter(setups.iter().map(|setup| scope.spawn(|| run_setup(*setup))));
        threads.into_iter().flat_map(|thread| thread.join().expect("an aged cluster")).collect()
    });
    assert!(failed.is_empty(), "of {} cases, these failed: {failed:?}", cases.len());
}

fn assert_all_files_are_known(data_dir: &Path, kinds: &[FileKind]) {
    for file in list_files(data_dir) {
        // A kill may have interrupted the replacement of a file.
        let replaced = file.to_string_lossy().trim_end_matches(".new").to_owned();
        let replaced = match replaced.split_once("/.tmp") {
            Some((tree, _)) => format!("{tree}/current"),
            None => replaced,
        };
        let is_known =
            |kind: &FileKind| is_of_kind(&file, kind) || is_of_kind(Path::new(&replaced), kind);
        assert!(kinds.iter().any(is_known), "the table lacks {}", file.display());
    }
}

/// Returns a description of how the cluster recovered.
fn run_case(fixture: &mut Fixture, case: &Case, rng: &mut SimRng) -> String {
    fixture.reset();
    let Fixture { cluster, disks, models, .. } = fixture;
    let victims = &disks[..case.victims];
    if case.is_running {
        cluster.nodes.iter_mut().for_each(NodeProcess::start);
        cluster.wait_until_formed();
    }
    for (node, disk) in victims.iter().enumerate() {
        // A running node may delete the chosen file.
        wait_until("the fault is injected", WAIT_TIMEOUT, || inject(case, node, disk, rng));
    }
    if !case.is_running {
        cluster.nodes.iter_mut().for_each(NodeProcess::start);
    }
    if case.fault.is_temporary() {
        write_during_fault(&cluster.nodes[0]);
        victims.iter().for_each(FaultyDisk::clear_all_faults);
        // A node that has never started leaves the retries to its supervisor.
        cluster.nodes.iter_mut().filter(|_| !case.is_running).for_each(restart);
    }
    let max_losses = max_losses(case);
    let mut operator = Operator { cluster, models: models.clone(), max_losses, actions: vec![] };
    operator.restore_health();
    operator.put_key(RECENT_KEYS.end);
    // A restart reveals what a running node has not read, and that the repair is durable.
    operator.cluster.nodes[..case.victims].iter_mut().for_each(restart);
    operator.restore_health();
    // The list of the LSM tables is not derived, so its loss needs the operator's consent too.
    let has_hit_all_copies = case.victims == case.setup.nodes && !case.fault.is_temporary();
    let is_manifest = LSM_MANIFESTS.contains(&case.kind);
    let may_need_help = has_hit_all_copies && (FILES_WITH_ROWS.contains(&case.kind) || is_manifest);
    let actions = BTreeSet::from_iter(operator.actions);
    assert!(may_need_help || actions.iter().all(|it| *it == "--rolled-back"), "{actions:?}");
    if case.victims == 1 && case.setup.nodes > 1 {
        wait_until_quarantine_is_deleted(&cluster.nodes[0]);
    }
    let salvaged = cluster.nodes.iter().filter(|node| node.read_log().contains(" is corrupt"));
    format!("{} nodes found corruption, actions: {actions:?}", salvaged.count())
}

fn wait_until_quarantine_is_deleted(node: &NodeProcess) {
    wait_until("the quarantined files are deleted", WAIT_TIMEOUT, || {
        let entries = fs::read_dir(&node.spec.data_dir).expect("a data directory").flatten();
        let mut names = entries.map(|entry| entry.file_name());
        names.find(|name| name.to_string_lossy().contains(".quarantined")).map_or(Ok(()), Err)
    });
}

/// Returns how many keys of the quorum keyspace and of the strong one may be lost.
fn max_losses(case: &Case) -> [usize; 2] {
    let hits_rows = FILES_WITH_ROWS.contains(&case.kind) && !case.fault.is_temporary();
    match case.victims {
        victims if victims < case.setup.nodes || !hits_rows => [0, 0],
        _ if !case.fault.is_small() => [usize::MAX; 2],
        1 => [MAX_KEYS_PER_BLOCK; 2],
        // The replicas of a shard are not merged.
        _ => [0, MAX_KEYS_PER_BLOCK],
    }
}

fn restart(node: &mut NodeProcess) {
    node.kill();
    node.start();
}

fn write_during_fault(node: &NodeProcess) {
    let started = Instant::now();
    for number in (0..).take_while(|_| started.elapsed() < FAULT_DURATION) {
        let path = format!("/v1/kv/filler/{}?timeout=500ms", number % 50);
        let headers = [("content-type", "application/octet-stream")];
        let _may_fail = node.try_http_request("PUT", &path, &headers, &[b'x'; 16_000]);
        std::thread::sleep(Duration::from_millis(30));
    }
}

fn inject(case: &Case, node: usize, disk: &FaultyDisk, rng: &mut SimRng) -> io::Result<()> {
    let files = list_files(&disk.data).into_iter().filter(|file| is_of_kind(file, case.kind));
    let mut files: Vec<PathBuf> = files.map(|file| disk.data.join(file)).collect();
    files.sort_by_key(|file| (file.as_os_str().len(), file.clone()));
    if files.is_empty() && !case.fault.is_temporary() {
        // Only the first node has hints, until it has delivered them.
        let is_optional = case.kind.starts_with("hints") && (node > 0 || case.is_running);
        return if is_optional { Ok(()) } else { Err(io::ErrorKind::NotFound.into()) };
    }
    let mut locate = || -> io::Result<(&Path, u64)> {
        let row = match case.position {
            Position::Row(keyspace) => {
                let keys = if case.kind == WAL { RECENT_KEYS } else { OLD_KEYS };
                let third = keys.len() / 3;
                Some(key(keyspace, keys.start + node * third + rng.random_index(third)))
            }
            Position::Marker => Some(key(QUORUM, MARKER_KEY)),
            Position::Start => return Ok((&files[0], 0)),
            Position::Random => None,
        };
        let suffix = row.as_ref().map(|key| &key[key.len() - KEY_SUFFIX_BYTES..]);
        let found = files.iter().rev().find_map(|file| Some((&**file, find_last(file, suffix?)?)));
        let any = &*files[rng.random_index(files.len())];
        found.map_or_else(|| Ok((any, random_used_offset(any, rng)?)), Ok)
    };
    match case.fault {
        Fault::FlippedBit => locate().and_then(|(file, offset)| flip_bit(file, offset))?,
        Fault::ZeroedBlock => locate().and_then(|(file, offset)| zero_block(file, offset))?,
        Fault::ReadError => locate().and_then(|(file, at)| disk.make_unreadable(file, at))?,
        Fault::Truncation => {
            let (file, offset) = locate()?;
            File::options().write(true).open(file)?.set_len(offset)?;
        }
        Fault::Removal => fs::remove_file(locate()?.0)?,
        Fault::FailedSync => {
            let prefix = case.kind.split('*').next().unwrap_or_default();
            disk.inject_fault("eio", &format!("sync {prefix}"));
        }
        Fault::FullDisk => disk.inject_fault("size", "1"),
        Fault::StaleBlock | Fault::MisplacedBlock | Fault::StaleFile | Fault::MisplacedFile => {
            let (file, offset) = locate()?;
            wrong_contents::inject(case, disk, file, offset)?;
        }
    }
    Ok(())
}

/// A node that refuses to start has changed no data, so restoring the file restores every key.
#[test]
#[ignore = "slow; run by cargo xtask ci"]
fn sample_refusal_of_a_single_node_changes_nothing() {
    let mut fixture = Fixture::new(SLED_NODE);
    for kind in [SLED_DATA, WAL] {
        fixture.reset();
        let node = &mut fixture.cluster.nodes[0];
        let file = list_files(&node.spec.data_dir).into_iter().rfind(|it| is_of_kind(it, kind));
        let file = node.spec.data_dir.join(file.expect("a file"));
        let intact = fs::read(&file).expect("readable");
        let corrupted = &intact[..intact.len() / 64];
        fs::write(&file, corrupted).expect("truncated");
        node.start();
        wait_for("the node exits", WAIT_TIMEOUT, || node.exit_status().ok_or("it is running"));
        assert!(node.read_log().contains("--salvage"), "{}", node.read_log());
        assert!(fs::read(&file).expect("readable") == corrupted, "{kind} was changed");
        fs::write(&file, intact).expect("restored");
        restart(node);
        node.wait_ready();
        for model in &fixture.models {
            let lost = wait_for("a listing", WAIT_TIMEOUT, || model.find_losses(node, ""));
            assert_eq!(lost, [""; 0]);
        }
    }
}

/// Certificates and private keys cannot be rebuilt. A node must never fall back to plaintext without
/// them, and must have all of its data once they have been restored from a copy.
#[test]
#[ignore = "slow; run by cargo xtask extended"]
fn key_files() {
    let mut rng = TestPlan::new("file_faults::key_files", 1, 1).rng();
    let mut cluster =
        Cluster::prepare(1, &["--secure", "--engine=sled", "--wal-segment-size=9MiB"]);
    let node = &mut cluster.nodes[0];
    let disk = FaultyDisk::attach(&mut node.spec, false);
    let data_dir = disk.data.display().to_string();
    let run = |node: &NodeProcess, command: &[&str]| {
        wait_for("the command succeeds", WAIT_TIMEOUT, || {
            let arguments = [&["--as-node", &data_dir], command].concat();
            let (code, out, error) = run_coterie_cli(node, &arguments);
            if code == 0 { Ok(out) } else { Err(error) }
        })
    };
    node.start();
    run(node, &["put", "key", "kept"]);
    node.kill();
    assert_all_files_are_known(&disk.data, &[&file_kinds(SLED_NODE)[..], &KEY_FILES].concat());
    for kind in KEY_FILES {
        for fault in Fault::BASIC {
            let intact = fs::read(disk.data.join(kind)).expect(kind);
            let case = Case { kind, fault, position: Position::Random, ..regressions()[0] };
            inject(&case, 0, &disk, &mut rng).expect("a fault");
            fs::write(&node.spec.log, "").expect("an empty log");
            node.start();
            wait_until("the node starts or exits", WAIT_TIMEOUT, || {
                let is_listening = node.read_log().contains("is listening");
                if is_listening || node.exit_status().is_some() { Ok(()) } else { Err(case) }
            });
            let plaintext = node.try_http_request("GET", "/kv/key", &[], b"");
            assert!(!plaintext.is_ok_and(|reply| reply.status == 200), "{case:?}");
            let log = node.read_log();
            let is_explained = log.contains("is listening") || log.contains("/keys/");
            assert!(is_explained || fault.is_temporary(), "{case:?}: {log}");
            node.kill();
            disk.clear_all_faults();
            fs::write(disk.data.join(kind), intact).expect("restored");
            node.start();
            assert!(run(node, &["get", "key"]).contains("kept"), "{case:?}");
            node.kill();
        }
    }
}
