//! Collections outside the Redis protocol: in backups, exports, reads, listings and watches.

mod streams;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use coterie_proto::v1;
use coterie_proto::v1::watch_response::Kind;
use coterie_test_support::binary::coterie_command;
use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_to_completion, wait_for, wait_until,
};
use serde_json::{Value, json};

use crate::backups::{chunk_files, run_expecting_failure, run_expecting_success};
use crate::redis::{RespConnection, RespReply};

/// More elements than a restore writes in one step.
const SEVERAL_STEPS: usize = 520;

/// More elements than a page holds.
const SEVERAL_PAGES: usize = 1020;

/// An expiry time in the year 2096, which is beyond the longest TTL of the gRPC API.
const EXPIRY_MS: u64 = 4_000_000_000_000;

/// A Redis connection to one keyspace.
struct Database(RespConnection);

impl Database {
    fn create(node: &NodeProcess, keyspace: &str, shards: u32) -> Database {
        let create = format!("keyspace create {keyspace} --mode strong --shards {shards}");
        run_expecting_success(node, &create);
        Database::open(node, keyspace)
    }

    fn open(node: &NodeProcess, keyspace: &str) -> Database {
        let mut database = Database(RespConnection::open(node.spec.client_address));
        database.run(format!("SELECT {keyspace}"));
        wait_until("all shards have a leader", WAIT_TIMEOUT, || {
            let reply = node.get(&format!("/v1/kv/{keyspace}?count_only=true"));
            if reply.status == 200 { Ok(()) } else { Err(reply.text()) }
        });
        database
    }

    #[track_caller]
    fn run(&mut self, command: impl AsRef<[u8]>) -> RespReply {
        let reply = self.0.call(&command);
        let is_error =
            matches!(&reply, RespReply::Line(line) if !line.starts_with(['+', ':', '$']));
        assert!(!is_error, "{}: {reply:?}", command.as_ref().escape_ascii());
        reply
    }

    fn items(&mut self, command: impl AsRef<[u8]>) -> Vec<RespReply> {
        match self.run(command) {
            RespReply::Aggregate(_, items) => items,
            other => vec![other],
        }
    }

    /// Writes a string, small hashes, and a collection of each type with about `len` elements.
    fn fill(&mut self, len: usize) {
        let repeat = |element: fn(usize) -> String| (0..len).map(element).collect::<String>();
        self.run(format!("HSET hash{}", repeat(|n| format!(" field{n} {n}"))));
        self.run(format!("RPUSH list{}", repeat(|n| format!(" item{}", n % 300))));
        self.run(format!("SADD set{}", repeat(|n| format!(" member{n}"))));
        self.run(format!("ZADD zset{}", repeat(|n| format!(" {} member{n}", n as f64 / 7.0))));
        self.run(b"HSET hash \xff\x00 \xfe empty ");
        self.run(b"RPUSH list \xff ");
        self.run(b"ZADD zset inf \xff -inf lowest 5e-324 tiny");
        self.run(b"SADD binary\xff \xff");
        self.run(format!("PEXPIREAT list {EXPIRY_MS}"));
        self.run("SET string value");
        for number in 0..10 {
            self.run(format!("HSET small{number} number {number}"));
        }
    }

    /// Returns the type, the expiry time, the length and the content of every key.
    fn dump(&mut self) -> BTreeMap<Vec<u8>, Vec<RespReply>> {
        let names = ["hash", "list", "set", "zset", "string", "renamed", "later", "jobs", "idle"];
        let small = (0..10).map(|number| format!("small{number}").into_bytes());
        let keys = names.map(Vec::from).into_iter().chain([b"binary\xff".to_vec()]).chain(small);
        let mut dump = BTreeMap::new();
        for key in keys {
            let mut read = |name: &str, arguments: &str| {
                self.items([name.as_bytes(), b" ", &key, arguments.as_bytes()].concat())
            };
            let sorted = |items: Vec<RespReply>, width| {
                let mut elements: Vec<_> = items.chunks(width).collect();
                elements.sort();
                elements.concat()
            };
            let kind = read("TYPE", "");
            let content = match &kind[0] {
                kind if *kind == "+none" => continue,
                kind if *kind == "+hash" => [read("HLEN", ""), sorted(read("HGETALL", ""), 2)],
                kind if *kind == "+list" => [read("LLEN", ""), read("LRANGE", " 0 -1")],
                kind if *kind == "+set" => [read("SCARD", ""), sorted(read("SMEMBERS", ""), 1)],
                kind if *kind == "+zset" => [read("ZCARD", ""), read("ZRANGE", " 0 -1 WITHSCORES")],
                kind if *kind == "+stream" => {
                    [read("XLEN", ""), read("XINFO STREAM", " FULL COUNT 0")]
                }
                _ => [read("STRLEN", ""), read("GET", "")],
            };
            let description = [kind, read("PEXPIRETIME", ""), content.concat()].concat();
            dump.insert(key, description);
        }
        assert_eq!(self.run("DBSIZE"), format!(":{}", dump.len()).as_str());
        dump
    }
}

#[track_caller]
fn assert_same_keys(found: &mut Database, expected: &BTreeMap<Vec<u8>, Vec<RespReply>>) {
    let found = found.dump();
    assert!(found.keys().eq(expected.keys()), "{:?}", found.keys());
    for (key, content) in found {
        assert!(content == expected[&key], "{}: {:?}", key.escape_ascii(), &content[..4]);
    }
}

fn create_destination(cluster: &Cluster, name: &str) -> String {
    let destination = cluster.root.path().join(name);
    fs::create_dir_all(&destination).expect("a directory");
    destination.display().to_string()
}

/// Deletes all keys, and waits until a backup of the keyspace has no rows. A backup contains all
/// element rows, so it would reveal those that no key refers to.
fn assert_no_orphaned_elements(cluster: &Cluster, keyspace: &str) {
    let node = &cluster.nodes[0];
    run_expecting_success(node, &format!("delete-range -k {keyspace} --all"));
    let mut attempt = 0;
    wait_until("all elements are reclaimed", WAIT_TIMEOUT, || {
        if !node.get("/metrics").text().contains("\ncoterie_garbage_collections 0\n") {
            return Err("the node still has garbage".to_owned());
        }
        attempt += 1;
        let path = create_destination(cluster, &format!("{keyspace}-{attempt}"));
        let out = run_expecting_success(node, &format!("backup create {path} -k {keyspace}"));
        if chunk_files(Path::new(&path)).is_empty() { Ok(()) } else { Err(out) }
    });
}

fn assert_incremental_backups_restore(nodes: usize, flags: &[&str]) {
    let cluster = Cluster::start_with(nodes, &[&["--partitions=4"], flags].concat());
    let node = &cluster.nodes[0];
    let path = create_destination(&cluster, "backups");
    let mut source = Database::create(node, "source", 1);
    source.fill(SEVERAL_STEPS);
    source.0.pipeline(&["XADD jobs 1-* f v"; 300].join("; "));
    source.run("XGROUP CREATE jobs workers 0");
    source.run("XREADGROUP GROUP workers first COUNT 200 STREAMS jobs >");
    source.run("XGROUP CREATE idle workers $ MKSTREAM");
    let first = source.dump();
    run_expecting_success(node, &format!("backup create {path} -k source --name first"));
    for command in [
        // The elements are only in the base backup, and the key only in an incremental one.
        "RENAME set renamed",
        "SADD set new",
        "HDEL hash field1 field2",
        "HSET hash field3 changed",
        "LTRIM list 100 -1",
        "LREM list 0 item150",
        "ZREMRANGEBYRANK zset 100 400",
        "ZINCRBY zset 1000 member5",
        "XREADGROUP GROUP workers second COUNT 50 STREAMS jobs >",
        "XACK jobs workers 1-210",
        "XGROUP DELCONSUMER jobs workers first",
        "XTRIM jobs MAXLEN 80",
        "DEL small0 string",
        "RPUSH string item",
        "SET small1 string",
    ] {
        source.run(command);
    }
    run_expecting_success(node, &format!("backup create {path} -k source --incremental"));
    source.run("RENAME small2 small3");
    source.run("SREM renamed member7");
    let last = source.dump();
    run_expecting_success(node, &format!("backup create {path} -k source --incremental"));
    run_expecting_success(node, &format!("backup verify {path}"));

    run_expecting_success(node, &format!("restore {path} -k source --into wide --shards 4"));
    assert_same_keys(&mut Database::open(&cluster.nodes[nodes - 1], "wide"), &last);
    assert_no_orphaned_elements(&cluster, "wide");

    // The backed-up collections still exist, with other elements and partly under other keys. They
    // must not share elements with the restored ones.
    run_expecting_success(node, &format!("restore {path} -k source --name first --overwrite"));
    let mut expected = first;
    expected.insert("renamed".into(), last[&b"renamed"[..]].clone());
    assert_same_keys(&mut source, &expected);
    assert_no_orphaned_elements(&cluster, "source");
}

#[test]
fn encrypted_incremental_backups_restore_collections_into_more_shards() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let key_file = directory.path().join("key");
    fs::write(&key_file, "5a".repeat(32)).expect("written");
    fs::set_permissions(&key_file, fs::Permissions::from_mode(0o600)).expect("the owner");
    let key_flag = format!("--backup-key-file={}", key_file.display());
    assert_incremental_backups_restore(3, &["--engine=lsm", &key_flag]);
}

#[test]
fn incremental_backups_restore_collections_with_sled() {
    assert_incremental_backups_restore(1, &["--engine=sled", "--memory=256MiB"]);
}

#[test]
fn backup_during_writes_has_elements_that_match_their_headers() {
    let cluster = Cluster::start_with(1, &["--partitions=4"]);
    let node = &cluster.nodes[0];
    let path = create_destination(&cluster, "backups");
    let mut source = Database::create(node, "source", 2);
    let items: String = (0..SEVERAL_STEPS).map(|number| format!(" {number:0500}")).collect();
    source.run(format!("RPUSH {{q}}waiting{items}"));
    let stop = AtomicBool::new(false);
    let moves = AtomicU64::new(0);
    std::thread::scope(|scope| {
        // The limits end the threads if the backup fails.
        let rounds = || (0..20_000).take_while(|_| !stop.load(Ordering::Relaxed));
        let moves = &moves;
        scope.spawn(move || {
            for _ in rounds() {
                source.run("LMOVE {q}waiting {q}done LEFT RIGHT");
                source.run("LMOVE {q}waiting {q}waiting LEFT RIGHT");
                moves.fetch_add(1, Ordering::Relaxed);
            }
        });
        // Transactions across shards make the backup extend its parts to a consistent cut.
        scope.spawn(move || {
            let adds: Vec<_> =
                (0..8).map(|n| json!({ "key": format!("k{n}"), "add": 1 })).collect();
            let body = json!({ "operations": adds }).to_string();
            for _ in rounds() {
                node.http_request("POST", "/v1/kv/source", &[], body.as_bytes());
            }
        });
        wait_until("items are moved", WAIT_TIMEOUT, || {
            if moves.load(Ordering::Relaxed) > 0 { Ok(()) } else { Err("none yet") }
        });
        run_expecting_success(node, &format!("backup create {path} -k source"));
        stop.store(true, Ordering::Relaxed);
    });
    run_expecting_success(node, &format!("restore {path} -k source --into copy --shards 1"));
    let mut copy = Database::open(node, "copy");
    let mut found =
        [copy.items("LRANGE {q}waiting 0 -1"), copy.items("LRANGE {q}done 0 -1")].concat();
    found.sort();
    assert!(
        found.iter().eq(items.split_whitespace().collect::<Vec<_>>().iter()),
        "{}",
        found.len()
    );
}

/// Flips a bit in the first chunk of elements of a backup that is not encrypted.
fn corrupt_element_chunk(backup: &Path) {
    let manifest = fs::read(backup.join("manifest.json")).expect("a manifest");
    let manifest: Value = serde_json::from_slice(&manifest).expect("JSON");
    let chunks = manifest["document"]["parts"][0]["chunks"].as_array().expect("chunks");
    let chunk = chunks.iter().find(|chunk| chunk["has_elements"] == true).expect("elements");
    let file = backup.join(chunk["file"].as_str().expect("a name"));
    let mut bytes = fs::read(&file).expect("a chunk");
    bytes[chunk["offset"].as_u64().expect("the chunk is in a pack") as usize] ^= 1;
    fs::write(file, bytes).expect("written");
}

#[test]
fn aborted_restore_leaves_no_partial_collection() {
    let cluster = Cluster::start_with(1, &["--partitions=4"]);
    let node = &cluster.nodes[0];
    let path = create_destination(&cluster, "backups");
    let mut source = Database::create(node, "source", 1);
    source.run("RPUSH list a b c");
    source.run("SET string value");
    run_expecting_success(node, &format!("backup create {path} -k source"));
    source.run("RPUSH list d");
    run_expecting_success(node, &format!("backup create {path} -k source --incremental --name b"));
    corrupt_element_chunk(&Path::new(&path).join("b"));
    run_expecting_failure(node, &format!("backup verify {path}"), "checksum");
    run_expecting_failure(node, &format!("restore {path} -k source --into copy"), "is incomplete");
    let response = node.get("/v1/kv/copy/string").text();
    assert!(response.contains("keyspace_restoring"), "{response}");
    run_expecting_failure(node, "scan -k copy", "does not exist");
    run_expecting_success(node, "restore --abort -k copy");
    run_expecting_failure(node, "scan -k copy", "does not exist");

    let before = source.dump();
    run_expecting_failure(node, &format!("restore {path} -k source --overwrite"), "is incomplete");
    run_expecting_success(node, "restore --abort -k source");
    assert_same_keys(&mut source, &before);
    assert_no_orphaned_elements(&cluster, "source");
}

fn import(node: &NodeProcess, options: &str, input: &str) -> (i32, String, String) {
    let mut command = coterie_command();
    command.args(["--node", &node.spec.client_address.to_string(), "import"]);
    run_to_completion(command.args(options.split(' ')), input.as_bytes())
}

#[test]
fn export_and_import_round_trip_collections() {
    let cluster = Cluster::start_with(1, &["--partitions=4"]);
    let node = &cluster.nodes[0];
    let mut source = Database::create(node, "source", 1);
    source.fill(SEVERAL_PAGES);
    // These items do not fit into one line.
    source.run(format!("RPUSH later{}", format!(" {}", "x".repeat(600_000)).repeat(3)));
    let expected = source.dump();
    let file = run_expecting_success(node, "export -k source");
    let mut target = Database::create(node, "target", 4);
    target.run("HSET hash stale 1");
    let (code, out, error) = import(node, "-k target", &file);
    assert_eq!((code, out), (0, format!("imported {} keys\n", expected.len())), "{error}");
    assert_same_keys(&mut target, &expected);

    // The rest of a list is not added to whatever the key holds.
    let is_second_line =
        |line: &str| line.contains(r#""key":"list""#) && line.contains(r#""offset":1000"#);
    let line = file.lines().position(is_second_line).expect("a second line") + 1;
    let (code, _, error) = import(node, &format!("-k target --from-line {line}"), &file);
    assert!(code != 0 && error.contains("is incomplete"), "{error}");
    assert_same_keys(&mut target, &expected);

    let (code, _, error) = import(node, "-k default", &file);
    assert!(code != 0 && error.contains("import into a strong keyspace"), "{error}");
    // A listing has no elements, so importing it must not delete the collections.
    let (code, _, error) =
        import(node, "-k target", &run_expecting_success(node, "scan -k source --json"));
    assert!(code != 0 && error.contains("missing field `elements`"), "{error}");
}

#[test]
fn http_and_cli_report_collections_without_their_headers() {
    let cluster = Cluster::start_with(1, &["--partitions=4"]);
    let node = &cluster.nodes[0];
    let mut database = Database::create(node, "data", 1);
    database.run(b"RPUSH list a \xff c");
    database.run("ZADD zset inf top");
    database.run("SET string value");
    let post = |path: &str, operation: Value| {
        let body = json!({ "operations": [operation] }).to_string();
        node.http_request("POST", path, &[], body.as_bytes())
    };
    let transact = |operation| post("/v1/kv/data", operation);
    let reports = [
        node.get("/v1/kv/data/list").expect_status(200).json(),
        node.get("/v1/kv/data?prefix=list").json()["rows"][0].take(),
        node.get("/v1/kv/data?prefix=list&keys_only=true").json()["rows"][0].take(),
        node.get("/v1/admin/inspect?keyspace=data&key=list").json()["replica_states"][0].take(),
        post("/v1/kv/data?op=batch", json!({ "op": "get", "key": "list" })).json()["results"][0]
            .take(),
        transact(json!({ "key": "list", "read": true })).json()["results"][0].take(),
        transact(json!({ "key": "list", "check": { "absent": true } })).expect_status(412).json(),
        serde_json::from_str(&run_expecting_success(node, "get list -k data -o json"))
            .expect("JSON"),
    ];
    for report in reports {
        assert_eq!(report["collection"], json!({ "type": "list", "length": 3 }), "{report}");
        assert!(report.get("value").is_none() && report.get("value_hex").is_none(), "{report}");
    }

    let first = node.get("/v1/kv/data/list?elements=true&limit=2").expect_status(200).json();
    assert_eq!(first["elements"], json!([{ "value": "a" }, { "value_hex": "ff" }]));
    let next = format!(
        "/v1/kv/data/list?elements=true&cursor={}",
        first["cursor"].as_str().expect("more")
    );
    let last = node.get(&next).json();
    assert_eq!((&last["elements"], &last["cursor"]), (&json!([{ "value": "c" }]), &Value::Null));
    let scores = node.get("/v1/kv/data/zset?elements=true").json();
    assert_eq!(scores["elements"], json!([{ "member": "top", "score": "inf" }]));

    let raw = [("accept", "application/octet-stream")];
    for (reply, code) in [
        (node.http_request("GET", "/v1/kv/data/list", &raw, b""), "wrong_value"),
        (transact(json!({ "key": "list", "append": "x" })), "wrong_value"),
        (transact(json!({ "key": "list", "get_and_delete": true })), "wrong_value"),
        (node.get("/v1/kv/data/string?elements=true"), "wrong_value"),
        (node.get("/v1/kv/data/absent?elements=true"), "not_found"),
        (node.get("/v1/kv/data/list?elements=true&cursor=x"), "invalid_argument"),
        (node.get("/v1/kv/data/list?elements=true&limit=1001"), "invalid_argument"),
        (node.get("/kv/list?elements=true"), "not_available"),
    ] {
        assert_eq!(reply.json()["code"], code, "{}", reply.text());
    }

    assert_eq!(run_expecting_success(node, "elements list -k data"), "a\n0xff\nc\n");
    assert_eq!(run_expecting_success(node, "elements list -k data --limit 1"), "a\n");
    assert_eq!(run_expecting_success(node, "elements zset -k data"), "top\tinf\n");
    let described = "list\t(list with 3 elements)\n";
    assert_eq!(run_expecting_success(node, "scan -k data --prefix list"), described);
    assert!(run_expecting_success(node, "transact -k data read list").contains(described));
    assert!(run_expecting_success(node, "inspect list -k data").contains("list with 3 elements"));
    run_expecting_failure(node, "get list -k data", "coterie elements");

    database.run("DEL list");
    database.run("RPUSH list x y z");
    node.get(&next).expect_status(404);
}

#[test]
fn grpc_reads_and_watches_report_collections() {
    let cluster = Cluster::start_with(1, &["--partitions=4"]);
    let node = &cluster.nodes[0];
    let mut database = Database::create(node, "data", 1);
    database.run("HSET hash a 1");
    let hash_of = |length| Some(v1::Collection { r#type: v1::CollectionType::Hash.into(), length });
    let grpc = node.grpc_clients();
    let keyspace = || "data".to_owned();
    let key = || "hash".to_owned();

    let get = v1::GetRequest { keyspace: keyspace(), key: key(), ..Default::default() };
    let found = grpc.block_on(grpc.kv().get(get)).expect("found").into_inner();
    assert_eq!((found.collection, found.data), (hash_of(1), None));
    let get = v1::BatchGetRequest { keyspace: keyspace(), keys: vec![key()], ..Default::default() };
    let found =
        grpc.block_on(grpc.kv().batch_get(get)).expect("read").into_inner().results.remove(0);
    assert_eq!((found.found, found.collection, found.data), (true, hash_of(1), None));

    let watch = v1::WatchRequest { keyspace: keyspace(), snapshot: true, ..Default::default() };
    let mut stream = grpc.block_on(grpc.kv().watch(watch)).expect("a watch").into_inner();
    let mut next_event = || {
        let event = wait_for("a change arrives", WAIT_TIMEOUT, || {
            match grpc.block_on(stream.message()).expect("a message").and_then(|it| it.kind) {
                Some(Kind::Changes(mut changes)) => changes.events.pop().ok_or(None),
                other => Err(other),
            }
        });
        assert_eq!((event.key, event.data), (key(), None));
        event.collection
    };
    assert_eq!(next_event(), hash_of(1));
    for (command, expected) in
        [("HSET hash b 2", hash_of(2)), ("HSET hash b 3", hash_of(2)), ("DEL hash", None)]
    {
        database.run(command);
        assert_eq!(next_event(), expected, "{command}");
    }
}

#[test]
#[ignore = "writes about 100 MB; run by `cargo xtask extended`"]
fn removals_that_exceed_a_log_entry_succeed_and_are_reclaimed() {
    let cluster = Cluster::start_with(1, &["--partitions=4", "--engine=lsm"]);
    let node = &cluster.nodes[0];
    let mut database = Database::create(node, "source", 1);
    let mut load = |command: &str, len: usize, element: fn(usize) -> String| {
        for start in (0..len).step_by(len / 100) {
            let elements: String = (start..start + len / 100).map(element).collect();
            database.run(format!("{command}{elements}"));
        }
    };
    load("ZADD zset", 200_000, |n| format!(" {n} member{n}"));
    load("ZADD later", 300, |n| format!(" {n} {n}{}", "x".repeat(100_000)));
    load("RPUSH list", 30_000, |n| format!(" {n:01000}"));
    load("SADD set", 45_000, |n| format!(" member{n}"));

    assert_eq!(database.run(format!("LREM list 1 {:01000}", 15_000)), ":1");
    assert_eq!(database.run(format!("LINSERT list AFTER {:01000} new", 14_000)), ":30000");
    database.run("LTRIM list 13500 15499");
    assert_eq!(database.run("LPOS list new"), ":501");
    assert_eq!(database.run("ZREMRANGEBYRANK later 0 200"), ":201");
    assert_eq!(database.run("ZREMRANGEBYSCORE zset 1000 (151000"), ":150000");
    assert_eq!(database.run("ZADD zset 2000 member2000"), ":1");
    assert_eq!(database.items("SPOP set 40000").len(), 40_000);
    let set: Value = serde_json::from_str(&node.get("/v1/kv/source/set").text()).expect("JSON");
    assert_eq!(set["elements"].as_array().map(Vec::len), Some(5000));

    // The backup starts while most of the discarded rows still exist.
    let path = create_destination(&cluster, "backups");
    run_expecting_success(node, &format!("backup create {path} -k source"));
    let expected = database.dump();
    run_expecting_success(node, &format!("restore {path} -k source --into restored"));
    wait_until("the discarded rows are reclaimed", 4 * WAIT_TIMEOUT, || {
        let is_done = node.get("/metrics").text().contains("\ncoterie_garbage_collections 0\n");
        if is_done { Ok(()) } else { Err("the node still has garbage".to_owned()) }
    });
    for mut database in [database, Database::open(node, "restored")] {
        assert_same_keys(&mut database, &expected);
        assert_eq!(database.run("ZREM zset member2000 member2001 member100000"), ":1");
    }
}

#[test]
fn sorted_set_is_listed_by_score_across_pages() {
    let cluster = Cluster::start_with(1, &["--partitions=4"]);
    let node = &cluster.nodes[0];
    let members: String = (0..SEVERAL_PAGES).map(|n| format!(" {n} member{n}")).collect();
    Database::create(node, "data", 1).run(format!("ZADD zset{members}"));
    let path = "/v1/kv/data/zset?elements=true&by_score=true&limit=1000";
    let first = node.get(path).json();
    let cursor = first["cursor"].as_str().expect("a cursor");
    let last = node.get(&format!("{path}&cursor={cursor}")).json();
    assert_eq!(last["cursor"], Value::Null);
    let pages = [&first, &last].map(|page| page["elements"].as_array().expect("elements").clone());
    let element = |n: usize| json!({ "member": format!("member{n}"), "score": n.to_string() });
    assert_eq!(pages.concat(), (0..SEVERAL_PAGES).map(element).collect::<Vec<_>>());
}
