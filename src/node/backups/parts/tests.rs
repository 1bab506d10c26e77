use std::fs::{self, Permissions};
use std::future::{pending, ready};
use std::os::unix::fs::PermissionsExt;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use tempfile::TempDir;

use super::*;
use crate::config::{Config, Replication};
use crate::net::gossip::tests::free_address;
use crate::node::launch::launch;
use crate::node::service::Node;
use crate::protocol::kv::{Reply, SetUpdate};
use crate::protocol::system::SystemCommand;
use crate::protocol::system::backups::{BackupCommand, Restoration};
use crate::protocol::system::settings::LimitsAsked;
use crate::types::Merge;

/// Generous: only a failing test waits this long.
const DEADLINE: Duration = Duration::from_secs(60);

const PARTITIONS: u16 = 4;

/// A cluster of one node, and a place for its backups, which are encrypted.
struct Place {
    node: Arc<Node>,
    folder: TempDir,
}

impl Place {
    async fn new() -> Place {
        let folder = tempfile::tempdir().unwrap();
        let key_file = folder.path().join("key");
        fs::write(&key_file, "0f".repeat(32)).unwrap();
        fs::set_permissions(&key_file, Permissions::from_mode(0o600)).unwrap();
        let config = Config {
            name: "n".to_owned(),
            data_dir: folder.path().join("data"),
            listen: free_address(),
            peer_listen: free_address(),
            partitions: PARTITIONS.into(),
            replication: Some(Replication::majority_of(1)),
            backup_key_file: Some(key_file),
            ..Config::default()
        };
        let node = launch(config).await.unwrap();
        let ready = async {
            while !node.serving().ready {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(DEADLINE, ready).await.unwrap();
        std::fs::create_dir(folder.path().join("backups")).unwrap();
        Place { node, folder }
    }

    fn backups(&self) -> &Backups {
        &self.node.dispatcher.attached.get().unwrap().backups
    }

    async fn create(&self, name: &str, mode: Mode, merge: Merge) -> KeyspaceId {
        let limits = LimitsAsked::default();
        let replication = None;
        let keyspace = name.to_owned();
        let command =
            SystemCommand::CreateKeyspace { name: keyspace, mode, merge, replication, limits };
        let made =
            self.node.decide_here(command, None, |_, state| Some(state.keyspace_named(name)?.id));
        made.await.unwrap()
    }

    async fn write(&self, backup: &str, of: (&str, u16), base: Option<&Part>) -> Part {
        let place = self.folder.path().join("backups").display().to_string();
        let state = self.node.system().unwrap();
        let keyspace = state.keyspace_named(of.0).unwrap();
        let wish = PartWish {
            backup: backup.to_owned(),
            keyspace: of.0.to_owned(),
            place: (keyspace.id, PartitionId(of.1)),
            base: base.cloned(),
            keys: self.backups().keys().await.unwrap().mark(),
        };
        self.backups().write_part(&place, &wish).await.unwrap()
    }

    async fn restore(&self, backup: &str, part: &Part, into: KeyspaceId) -> u64 {
        let source = self.folder.path().join("backups").display().to_string();
        self.backups().restore_part(&source, backup, part, into).await.unwrap()
    }
}

async fn call(node: &Node, keyspace: &str, key: &str, operation: Operation) -> Reply {
    let keyspace = Some(Arc::from(keyspace));
    let timeout = Some(DEADLINE);
    let options = RequestOptions { keyspace, timeout, ..RequestOptions::default() };
    node.call(Request { key: Key::from(key), operation, options }).await.unwrap()
}

async fn get(node: &Node, keyspace: &str, key: &str) -> Option<Bytes> {
    call(node, keyspace, key, Operation::Get { one: false }).await.value
}

/// The two keys of a pair lie in one partition, and far apart in the order of keys.
fn pair(number: usize) -> [String; 2] {
    ["a", "b"].map(|half| format!("{{t}}{half}/{number:03}"))
}

/// Gives both keys of a pair the same value, or takes it away from both.
async fn change(node: &Node, number: usize, value: Option<u64>) {
    // Large, so that the partition is read in many pages.
    let action = value.map(|value| Action::Put(Bytes::from(format!("{value:04096}"))));
    let action = action.unwrap_or(Action::Delete);
    let keys = pair(number);
    let steps = keys.clone().map(|key| (Key::from(key), action.clone()));
    call(node, "pairs", &keys[0], Operation::Transact(steps.to_vec())).await;
}

/// The values that a keyspace has of a pair, as far as they are there.
async fn values(node: &Node, keyspace: &str, number: usize) -> [Option<u64>; 2] {
    let number_of = |value: Bytes| std::str::from_utf8(&value).unwrap().parse().unwrap();
    let [a, b] = pair(number);
    [get(node, keyspace, &a).await.map(number_of), get(node, keyspace, &b).await.map(number_of)]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sets_and_ends_of_strong_keyspaces_are_restored() {
    let place = Place::new().await;
    let node = &place.node;
    place.create("kinds", Mode::Strong, Merge::Lww).await;
    let keys = ["{t}set", "{t}ending", "{t}ended"];
    let add = [Bytes::from("b"), Bytes::from("a")].into();
    let update = SetUpdate { add, ..SetUpdate::default() };
    call(node, "kinds", keys[0], Operation::UpdateSet(update)).await;
    for (key, ttl) in [(keys[1], Duration::from_secs(3600)), (keys[2], Duration::from_millis(1))] {
        let put = Operation::Put { value: Bytes::from("v"), ttl: Some(ttl) };
        call(node, "kinds", key, put).await;
    }
    let partitioning = place.backups().gate.topology.load().ring.partitioning();
    let of = ("kinds", partitioning.of_tagged(&Key::from("{t}")).0);
    let part = place.write("whole", of, None).await;
    let copy = place.create("copy", Mode::Strong, Merge::Lww).await;
    place.restore("whole", &part, copy).await;
    let read = async |keyspace, key| {
        let read = call(node, keyspace, key, Operation::Get { one: false }).await;
        (read.value.clone(), read.elements(), read.receipt.expires_at)
    };
    for key in &keys[..2] {
        assert_eq!(read("copy", key).await, read("kinds", key).await, "{key}");
    }
    assert_eq!(read("copy", keys[0]).await.1, ["a", "b"]);
    assert!(read("copy", keys[1]).await.2.is_some());
    assert_eq!(read("copy", keys[2]).await.0, None);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_strong_partition_is_copied_and_restored_without_a_torn_transaction() {
    const PAIRS: usize = 150;
    let place = Place::new().await;
    let node = &place.node;
    place.create("pairs", Mode::Strong, Merge::Lww).await;
    for number in 0..PAIRS {
        change(node, number, Some(1)).await;
    }
    let partitioning = place.backups().gate.topology.load().ring.partitioning();
    let of = ("pairs", partitioning.of_tagged(&Key::from("{t}")).0);

    let stop = Arc::new(AtomicBool::new(false));
    let writing = Arc::clone(node);
    let stopped = Arc::clone(&stop);
    let writer = tokio::spawn(async move {
        let mut value = 1;
        while !stopped.load(SeqCst) {
            value += 1;
            change(&writing, 2 + value as usize % (PAIRS - 2), Some(value)).await;
        }
        value
    });
    let whole = place.write("whole", of, None).await;
    change(node, 0, None).await;
    change(node, 1, Some(0)).await;
    let later = place.write("later", of, Some(&whole)).await;
    stop.store(true, SeqCst);
    assert!(writer.await.unwrap() > 10, "nothing happened meanwhile");
    assert_eq!((whole.since, later.since), (None, Some(whole.through)));

    let copy = place.create("copy", Mode::Strong, Merge::Lww).await;
    place.restore("whole", &whole, copy).await;
    let first = [values(node, "copy", 0).await, values(node, "copy", 1).await];
    assert_eq!(first, [[Some(1); 2]; 2], "as it was before they were changed");
    let mut sums = Vec::new();
    for (backup, part) in [("whole", &whole), ("later", &later), ("later", &later)] {
        place.restore(backup, part, copy).await;
        let mut sum = 0;
        for number in 0..PAIRS {
            let [a, b] = values(node, "copy", number).await;
            assert_eq!(a, b, "pair {number} is torn in {backup}");
            sum += a.unwrap_or_default();
        }
        sums.push(sum);
    }
    assert!(sums[0] < sums[1] && sums[1] == sums[2], "{sums:?}");
    assert_eq!(values(node, "copy", 0).await, [None; 2]);
    assert_eq!(values(node, "copy", 1).await, [Some(0); 2]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_part_adds_to_none_from_another_life_of_its_group() {
    let place = Place::new().await;
    let node = &place.node;
    place.create("strong", Mode::Strong, Merge::Lww).await;
    call(node, "strong", "k", Operation::Put { value: Bytes::from("v"), ttl: None }).await;
    let partitioning = place.backups().gate.topology.load().ring.partitioning();
    let partition = partitioning.of_tagged(&Key::from("k"));
    let of = ("strong", partition.0);
    let group = GroupId::of(partition);
    let before = place.write("before", of, None).await;

    let groups = [(group, node.system().unwrap().groups()[&group].generation)].into();
    let command = SystemCommand::RecoverGroups { node: place.backups().gate.own, groups };
    let recovered = node.decide_here(command, None, |_, state| state.groups()[&group].survivor);
    let survivor = recovered.await.unwrap();
    let goes_on = async {
        while !node.groups().await.iter().any(|it| it.replica == survivor && it.leader.is_some()) {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(DEADLINE, goes_on).await.unwrap();
    assert_eq!(get(node, "strong", "k").await, Some(Bytes::from("v")));
    let after = place.write("after", of, Some(&before)).await;
    let later = place.write("later", of, Some(&after)).await;
    assert_eq!((after.since, later.since), (None, Some(after.through)));
    assert!(after.rows > 0);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn work_at_a_restoration_ends_when_it_is_begun_again_or_over() {
    let place = Place::new().await;
    let node = &place.node;
    let into = [place.create("strong", Mode::Strong, Merge::Lww).await];
    let decide = async |command: BackupCommand| {
        let decided = node.decide_here(SystemCommand::Backup(command), None, |_, _| Some(()));
        decided.await.unwrap();
    };
    // Always from one backup, as when another node goes on.
    let begin = async |run: u64| {
        let keyspace = node.system().unwrap().keyspace(into[0]).unwrap().clone();
        let keyspaces = vec![Restoration::new(keyspace, None, true)];
        let backup = "a".to_owned();
        let run = Some(run);
        decide(BackupCommand::Restore { backup, keyspaces, run }).await;
    };
    let work = |run: u64| {
        let endless = pending::<Result<(), String>>();
        let work = place.backups().unless_displaced((&into, run), endless);
        tokio::time::timeout(DEADLINE, work)
    };
    begin(1).await;
    let (ended, ()) = tokio::join!(work(1), begin(2));
    assert!(ended.unwrap().unwrap_err().contains("another restoration"));
    let is_begun = AtomicBool::new(false);
    let late = async {
        is_begun.store(true, SeqCst);
        Ok(())
    };
    let late = place.backups().unless_displaced((&into, 1), late).await;
    assert!(late.is_err() && !is_begun.load(SeqCst), "it had waited for its turn");
    let later = place.backups().unless_displaced((&into, 2), ready(Ok(5)));
    assert_eq!(later.await, Ok(5));
    let over = BackupCommand::Restored { keyspaces: into.into(), run: Some(2), backup: None };
    let (ended, ()) = tokio::join!(work(2), decide(over));
    assert!(ended.unwrap().is_err(), "clients may have written since");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quorum_rows_come_back_as_they_were() {
    let place = Place::new().await;
    let node = &place.node;
    let put = |value: &'static str, ttl| Operation::Put { value: Bytes::from(value), ttl };
    place.create("counts", Mode::Quorum, Merge::Counter).await;
    for number in 1..=40 {
        let ttl = (number == 5).then_some(Duration::from_secs(3600));
        call(node, "default", &number.to_string(), put("first", ttl)).await;
        call(node, "counts", &number.to_string(), Operation::Increment { by: number }).await;
    }
    call(node, "default", "1", Operation::Delete).await;
    let mut parts = Vec::new();
    for partition in 0..PARTITIONS {
        parts.push(("whole", place.write("whole", ("default", partition), None).await));
    }
    assert_eq!(parts.iter().map(|(_, part)| part.rows).sum::<u64>(), 39);
    call(node, "default", "2", Operation::Delete).await;
    call(node, "default", "3", put("second", None)).await;
    for partition in 0..PARTITIONS {
        let (_, base) = &parts[usize::from(partition)];
        let added = place.write("later", ("default", partition), Some(base)).await;
        assert!(added.since < Some(base.through) && added.since.is_some());
        parts.push(("later", added));
    }

    let copy = place.create("copy", Mode::Quorum, Merge::Lww).await;
    for (backup, part) in &parts {
        place.restore(backup, part, copy).await;
    }
    for number in 1..=40 {
        let key = number.to_string();
        let read = |keyspace| call(node, keyspace, &key, Operation::Get { one: false });
        let theirs = read("default").await;
        let ours = read("copy").await;
        assert_eq!(theirs.value, ours.value, "{key}");
        assert_eq!(theirs.receipt.version, ours.receipt.version, "{key}");
        assert_eq!(theirs.receipt.expires_at, ours.receipt.expires_at, "{key}");
    }

    let counts = place.create("recount", Mode::Quorum, Merge::Counter).await;
    for partition in 0..PARTITIONS {
        let part = place.write("counts", ("counts", partition), None).await;
        // Whatever is restored twice counts once.
        assert_eq!(place.restore("counts", &part, counts).await, part.rows);
        assert_eq!(place.restore("counts", &part, counts).await, part.rows);
        let source = place.folder.path().join("backups").display().to_string();
        let misfit = place.backups().restore_part(&source, "whole", &parts[0].1, counts).await;
        assert!(misfit.unwrap_err().contains("is of another kind"));
    }
    for number in 1..=40 {
        let count = get(node, "recount", &number.to_string()).await;
        assert_eq!(count, Some(Bytes::from(number.to_string())));
    }
    node.stop().await;
}

#[test]
fn an_addition_knows_all_deletes_or_has_all_rows() {
    let hours = |hours: u64| Duration::from_secs(hours * 3600);
    let stamp = |hours: u64| Timestamp::from_wall_ms(hours * 3_600_000);
    let since = |floor, reap_after, hint_window| {
        addition_since(stamp(100), floor, (hours(reap_after), hours(hint_window)))
    };
    assert_eq!(since(stamp(0), 6, 3), Some(stamp(94)));
    assert_eq!(since(stamp(97), 6, 3), Some(stamp(94)));
    assert_eq!(since(Timestamp(stamp(97).0 + 1), 6, 3), None, "a late delete may be gone");
    assert_eq!(since(stamp(0), 0, 3), None, "nobody knows how late rows come");
}
