//! Encryption at rest.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use coterie_core::collection::header::CollectionType;
use coterie_core::types::MergeStrategy;
use coterie_redis_engine::table::FAMILIES;
use coterie_test_support::harness::{
    Cluster, NodeProcess, NodeSpec, WAIT_TIMEOUT, run_coterie_cli, wait_for, wait_until,
};

use crate::backups::run_expecting_success;
use crate::bootstrap::{BOOTSTRAP_MESSAGE, prepare_peers, sole_bootstrap_node, wait_for_log};
use crate::enrollment::{
    generated_token_flag, run_with_node_certificate, start_prepared_cluster_securely,
};
use crate::redis::{RespConnection, RespReply};

const VALUE: &str = "a-value-that-nobody-else-may-read";

/// How long to wait for a node to encrypt its existing rows. The timeout is long because that work
/// runs at the lowest priority.
const ENCRYPTION_TIMEOUT: Duration = Duration::from_secs(120);

/// Writes an encryption key file and returns the `--encryption-key-file` flag for that file. The
/// key is `digit` repeated 64 times.
pub(crate) fn write_key_file(cluster: &Cluster, digit: char) -> String {
    let path = cluster.root.path().join(format!("key-{digit}"));
    fs::write(&path, digit.to_string().repeat(64)).expect("written");
    fs::set_permissions(&path, Permissions::from_mode(0o600)).expect("a file of ours");
    format!("--encryption-key-file={}", path.display())
}

/// Waits until the "encryption at rest" entry in the node's status has the given state, and a
/// detail text that contains `reason`.
#[track_caller]
fn wait_for_encryption_state(node: &NodeProcess, state: &str, reason: &str) {
    wait_until(&format!("{} is {state}: {reason}", node.spec.name), ENCRYPTION_TIMEOUT, || {
        let activities = node.status()?["activities"].as_array().cloned().unwrap_or_default();
        let found =
            activities.into_iter().find(|activity| activity["name"] == "encryption at rest");
        let found = found.ok_or("no such activity")?;
        let matches = found["state"] == state && found["detail"].to_string().contains(reason);
        if matches { Ok(()) } else { Err(found.to_string()) }
    });
}

/// Returns the files under `directory` that contain `text`.
pub(crate) fn files_containing(directory: &Path, text: &str) -> Vec<String> {
    let searched = Command::new("grep").args(["-rlaF", "--", text]).arg(directory).output();
    let found = searched.expect("grep").stdout;
    String::from_utf8_lossy(&found).lines().map(str::to_owned).collect()
}

#[test]
fn copy_of_encrypted_data_directory_grants_no_access() {
    // The first node has plaintext keys before encryption is enabled. The second never has any.
    let mut cluster = start_prepared_cluster_securely(Cluster::prepare(1, &["--partitions=8"]));
    let key_flag = write_key_file(&cluster, '7');
    let as_node_key = key_flag.replace("--encryption-key-file", "--as-node-key");
    let wrong_key = write_key_file(&cluster, '8').replace("--encryption-key-file", "--as-node-key");
    cluster.nodes[0].terminate();
    cluster.nodes[0].spec.arguments.push(key_flag.clone());
    cluster.nodes[0].start();
    assert_no_plaintext_keys(&cluster.nodes[0]);
    let mut joiner = NodeSpec::new(cluster.root.path(), "n2", &[]);
    let first = &cluster.nodes[0];
    let token = wait_for("the sealed CA key is usable", WAIT_TIMEOUT, || {
        match run_with_node_certificate(first, first, &[&as_node_key, "token", "create", "--join"])
        {
            (0, token, _) => Ok(token),
            failed => Err(failed),
        }
    });
    joiner.arguments = vec![key_flag, format!("--join-token={}", token.trim())];
    let mut joiner = NodeProcess::new(joiner);
    joiner.start();
    let create_token = ["token", "create", "admin"];
    let run = |owner, key: &[&str]| {
        run_with_node_certificate(owner, first, &[key, &create_token[..]].concat())
    };
    for owner in [first, &joiner] {
        wait_until("the key file unlocks the node's identity", WAIT_TIMEOUT, || {
            match run(owner, &[&as_node_key]) {
                (0, ..) => Ok(()),
                failed => Err(failed),
            }
        });
        assert_no_plaintext_keys(owner);
        for key in [&[][..], &[wrong_key.as_str()]] {
            let (code, _, error) = run(owner, key);
            assert!(code == 2 && error.contains("--as-node-key"), "{code}: {error}");
            assert!(!error.contains("--cert-key"), "{error}");
        }
    }
}

#[test]
fn node_without_key_joins_encrypted_cluster_only_if_allowed() {
    let start_rejected = |spec: NodeSpec| {
        let mut node = NodeProcess::new(spec);
        node.start();
        wait_until("the node reports the missing key", WAIT_TIMEOUT, || {
            let log = node.read_log();
            if log.contains("start it with --encryption-key-file") { Ok(()) } else { Err(log) }
        });
        node.kill();
        for secret in [VALUE, "PRIVATE KEY"] {
            assert_eq!(files_containing(&node.spec.data_dir, secret), [""; 0]);
        }
        node
    };

    // Through a seed. A node named n1 is the member after the loss of its disk.
    let mut cluster = Cluster::prepare(2, &["--partitions=8"]);
    let key_flag = write_key_file(&cluster, '7');
    cluster.nodes[0].spec.arguments.push(key_flag.clone());
    cluster.nodes[0].start();
    cluster.nodes[0].wait_ready();
    cluster.nodes[0].put("/kv/key", VALUE).expect_status(200);
    let seeds = [cluster.nodes[0].spec.peer_address];
    for (name, join) in [("n3", "auto"), ("n3", "manual"), ("n1", "auto"), ("n1", "manual")] {
        let mut spec = NodeSpec::new(cluster.root.path(), &format!("{name}-{join}"), &seeds);
        name.clone_into(&mut spec.name);
        spec.arguments.push(format!("--join={join}"));
        start_rejected(spec);
    }
    cluster.nodes[1].spec.arguments.push("--allow-unencrypted".to_owned());
    cluster.nodes[1].start();
    cluster.wait_until_formed();
    cluster.nodes.clear();

    // With a join token for one node, which the rejection must not use up.
    let mut secure = start_prepared_cluster_securely(Cluster::prepare(1, &["--partitions=8"]));
    secure.nodes[0].terminate();
    secure.nodes[0].spec.arguments.push(key_flag.clone());
    secure.nodes[0].start();
    let first = &secure.nodes[0];
    let as_node_key = key_flag.replace("--encryption-key-file", "--as-node-key");
    let create_token = [as_node_key.as_str(), "token", "create", "--join", "--nodes=1"];
    let token = wait_for("a join token", WAIT_TIMEOUT, || {
        match run_with_node_certificate(first, first, &create_token) {
            (0, token, _) => Ok(token),
            failed => Err(failed),
        }
    });
    let mut spec = NodeSpec::new(secure.root.path(), "n2", &[]);
    spec.arguments.push(format!("--join-token={}", token.trim()));
    let mut joiner = start_rejected(spec);
    joiner.spec.arguments.push(key_flag);
    joiner.start();
    let create_token = [as_node_key.as_str(), "token", "create", "admin"];
    wait_until("the node joins with a key", WAIT_TIMEOUT, || {
        match run_with_node_certificate(&joiner, first, &create_token) {
            (0, ..) => Ok(()),
            failed => Err(failed),
        }
    });
}

/// Starts three peers, of which n3 has no key, and checks that they form no cluster. Then restarts
/// n3 with the flag `remedy`, or with a key if there is none. Returns the `--as-node-key` flag.
fn start_peers_with_forgotten_key(cluster: &mut Cluster, remedy: Option<&str>) -> String {
    let key_flag = write_key_file(cluster, '7');
    for node in &mut cluster.nodes[..2] {
        node.spec.arguments.push(key_flag.clone());
    }
    cluster.nodes.iter_mut().for_each(NodeProcess::start);
    wait_for_log(&cluster.nodes[0], "voted for");
    wait_for_log(&cluster.nodes[1], "voted for");
    wait_for_log(&cluster.nodes[2], "start it with --encryption-key-file");
    cluster.nodes[2].kill();
    // No node can win without the vote of n3, whichever has the lowest ID.
    assert!(!cluster.nodes[2].read_log().contains("voted for"));
    for node in &cluster.nodes {
        assert!(!node.read_log().contains(BOOTSTRAP_MESSAGE));
        assert_eq!(files_containing(&node.spec.data_dir, "PRIVATE KEY"), [""; 0]);
    }
    cluster.nodes[2].spec.arguments.push(remedy.unwrap_or(&key_flag).to_owned());
    cluster.nodes[2].start();
    key_flag.replace("--encryption-key-file", "--as-node-key")
}

#[test]
fn peer_without_key_takes_no_part_in_the_election() {
    for remedy in [None, Some("--allow-unencrypted")] {
        let mut cluster = prepare_peers(3);
        start_peers_with_forgotten_key(&mut cluster, remedy);
        cluster.wait_until_formed();
        sole_bootstrap_node(&cluster);
    }
}

#[test]
fn peer_without_key_takes_no_part_in_the_election_with_a_token() {
    for remedy in [None, Some("--allow-unencrypted")] {
        let mut cluster = prepare_peers(3);
        let token = generated_token_flag();
        for node in &mut cluster.nodes {
            node.spec.arguments.push(token.clone());
        }
        let as_node_key = start_peers_with_forgotten_key(&mut cluster, remedy);
        let first = &cluster.nodes[0];
        let put = [as_node_key.as_str(), "put", "k", "v", "--level", "all"];
        wait_until("all nodes store a write", WAIT_TIMEOUT, || {
            match run_with_node_certificate(first, first, &put) {
                (0, ..) => Ok(()),
                failed => Err(failed),
            }
        });
        sole_bootstrap_node(&cluster);
    }
}

#[test]
fn status_names_a_member_without_key_until_it_has_one() {
    let mut cluster = Cluster::prepare(2, &["--partitions=8", "--replication-factor=2"]);
    let key_flag = write_key_file(&cluster, '7');
    cluster.nodes[1].spec.arguments.push(key_flag);
    cluster.nodes.iter_mut().for_each(NodeProcess::start);
    cluster.wait_until_formed();
    let wait_for_status = |node: &NodeProcess, is_mixed: bool| {
        wait_until("the status shows whether encryption is mixed", WAIT_TIMEOUT, || {
            let (_, json, _) = run_coterie_cli(node, &["status", "--output", "json"]);
            let has_condition = json.contains("settings_mismatch");
            let (code, out, _) = run_coterie_cli(node, &["status"]);
            let out = Vec::from_iter(out.split_whitespace()).join(" ");
            let names_n1 = out.contains("n2: node n1") && out.contains("file is not set on that");
            let matches = code == 0 && names_n1 == is_mixed && has_condition == is_mixed;
            if matches { Ok(()) } else { Err(out) }
        });
    };
    wait_for_status(&cluster.nodes[0], true);

    let other_key_flag = write_key_file(&cluster, '8');
    cluster.nodes[0].terminate();
    cluster.nodes[0].spec.arguments.push(other_key_flag);
    cluster.nodes[0].start();
    cluster.wait_until_formed();
    wait_for_status(&cluster.nodes[0], false);
}

#[track_caller]
fn assert_no_plaintext_keys(node: &NodeProcess) {
    wait_until("no file contains a private key", WAIT_TIMEOUT, || {
        let files = files_containing(&node.spec.data_dir, "PRIVATE KEY");
        if files.is_empty() { Ok(()) } else { Err(files) }
    });
}

#[test]
fn encrypted_node_stores_no_plaintext_values() {
    let mut cluster = Cluster::prepare(3, &["--max-memtable-age=500ms"]);
    let key = write_key_file(&cluster, '7');
    for node in &mut cluster.nodes {
        node.spec.arguments.push(key.clone());
        node.start();
    }
    cluster.wait_until_formed();
    let created =
        run_coterie_cli(&cluster.nodes[0], &["keyspace", "create", "s", "--mode", "strong"]);
    assert_eq!(created.0, 0, "{created:?}");
    let large = VALUE.repeat(10_000);
    let put = |node: &NodeProcess, number: usize| {
        node.put(&format!("/kv/some-key-{number}"), VALUE).expect_status(200);
        node.put(&format!("/kv/large-{number}"), &large).expect_status(200);
        node.put(&format!("/v1/kv/s/some-key-{number}?timeout=20s"), VALUE).expect_status(200);
        let path = format!("/v1/kv/s/some-set-{number}?op=update&timeout=20s");
        let update = format!(r#"{{"add":["{VALUE}"]}}"#);
        node.http_request("POST", &path, &[], update.as_bytes()).expect_status(200);
    };
    // Put values into the WAL, the Raft logs and, with one node down, the hint log.
    put(&cluster.nodes[0], 1);
    cluster.nodes[2].kill();
    cluster.wait_for_member_state(0, 2, "down");
    put(&cluster.nodes[0], 2);
    wait_until("hints are stored", WAIT_TIMEOUT, || {
        let bytes = cluster.nodes[0].member_status("n3")?["hint_bytes"].as_u64();
        if bytes > Some(0) { Ok(()) } else { Err(format!("{bytes:?}")) }
    });
    let assert_no_plaintext = |cluster: &Cluster| {
        for node in &cluster.nodes {
            assert_eq!(files_containing(&node.spec.data_dir, VALUE), [""; 0]);
        }
    };
    assert_no_plaintext(&cluster);
    // A clean shutdown flushes the rows to the storage engine, so the engine's files can be checked
    // too.
    for index in [0, 1] {
        cluster.nodes[index].terminate();
        let directory = cluster.nodes[index].spec.data_dir.join("engine");
        assert_ne!(
            files_containing(&directory, "some-key-"),
            [""; 0],
            "keys are stored in plaintext"
        );
        assert_no_plaintext(&cluster);
        cluster.nodes[index].start();
    }
    cluster.nodes[2].start();
    cluster.wait_until_formed();
    for (node, path) in [(0, "/kv/large-1"), (1, "/kv/large-2"), (2, "/kv/some-key-2")] {
        let value = cluster.nodes[node].get(path).expect_status(200).json()["value"].clone();
        assert!(value.as_str().is_some_and(|value| value.starts_with(VALUE)), "{path}");
    }
    assert_eq!(
        cluster.nodes[1].get("/v1/kv/s/some-key-2").expect_status(200).json()["value"],
        VALUE
    );
    cluster.nodes.iter_mut().for_each(|node| {
        node.terminate();
    });
    assert_no_plaintext(&cluster);
}

/// A marker that occurs in every value, field and member that [`write_every_data_type`] writes.
const SECRET: &str = "Zq7xK2w";

/// Returns a Redis command that stores the secret in every part of a collection's elements. `$` is
/// the placeholder for the secret.
fn command_for_collection(collection_type: CollectionType) -> String {
    match collection_type {
        CollectionType::Hash => "HSET hash $ $".to_owned(),
        CollectionType::List => "RPUSH list $".to_owned(),
        CollectionType::Set => "SADD set $".to_owned(),
        CollectionType::Stream => "XADD stream * $ $".to_owned(),
        CollectionType::SortedSet => {
            // The last seven bytes of this score are the secret.
            let bytes = format!("A{SECRET}").into_bytes().try_into().expect("eight bytes");
            format!("ZADD zset {} $ 1 $", f64::from_be_bytes(bytes))
        }
    }
}

/// Returns Redis commands that store the secret (`$`) for one family of the command table. A new
/// family fails the test until it is added here.
fn commands_for_family(title: &str) -> Vec<String> {
    let commands: &[&str] = match title {
        "Strings" => &["SET string $", "APPEND string $", "GETSET string $"],
        "Bitmaps" => &["SET bits $", "SETBIT bits 50000 1", "BITOP OR combined bits"],
        "HyperLogLog" => &["PFADD sketch $", "PFMERGE merged sketch"],
        "Keys" => &["SET source $", "COPY source copy", "RENAME copy renamed"],
        "Expiry" => &["SET expiring $", "EXPIRE expiring 1000"],
        "Hashes" => &["HSETNX fields $ $"],
        "Lists" => &["LPUSH items $", "LMOVE items moved LEFT RIGHT"],
        "Sets" => &["SADD members $", "SUNIONSTORE union members"],
        "Sorted sets" => &["ZINCRBY scores 1 $", "ZUNIONSTORE totals 1 scores", "ZPOPMIN scores"],
        "Streams" => &[
            "XGROUP CREATE jobs $ 0 MKSTREAM",
            "XADD jobs * $ $",
            "XREADGROUP GROUP $ $ STREAMS jobs >",
        ],
        "Sorting" => &["RPUSH unsorted $", "SORT unsorted ALPHA STORE sorted"],
        "Scripting" => &["EVAL return(redis.call('set',KEYS[1],'$')) 1 scripted"],
        "Server" | "Transactions" | "Pub/sub" | "Connection" => &[],
        _ => panic!("the test for plaintext does not cover the command family {title:?}"),
    };
    commands.iter().map(|command| (*command).to_owned()).collect()
}

/// Returns CLI commands that store the secret (`$`) in a quorum keyspace.
fn commands_for_merge_strategy(merge: MergeStrategy) -> &'static [&'static str] {
    match merge {
        MergeStrategy::Lww | MergeStrategy::Siblings => &["put key $", "expire key 1h"],
        MergeStrategy::Record => &[
            "put key $",
            "update set --add $",
            "update fields --set value$=$ --incr counter$=1 --add set$=$ --ttl 1h",
            // A removed counter leaves an offset, which contains the name of the field.
            "update fields --incr removed$=1 --remove removed$",
        ],
    }
}

/// Stores [`SECRET`] in every data type, once in short and once in long values.
fn write_every_data_type(node: &NodeProcess) {
    let run = |command: String| run_expecting_success(node, &command);
    run("keyspace create redis --mode strong --shards 1".to_owned());
    run("keyspace create sharded --mode strong --shards 2".to_owned());
    for merge in MergeStrategy::ALL {
        run(format!("keyspace create {0} --merge {0}", merge.name()));
    }
    for keyspace in ["redis", "sharded"] {
        node.put(&format!("/v1/kv/{keyspace}/readable-key?timeout=20s"), SECRET).expect_status(200);
    }
    let mut redis_commands = CollectionType::ALL.map(command_for_collection).to_vec();
    redis_commands.extend(FAMILIES.iter().flat_map(|family| commands_for_family(family.title)));
    let mut redis = RespConnection::open(node.spec.client_address);
    assert_eq!(redis.call("SELECT redis"), "+OK");
    for secret in [SECRET.to_owned(), SECRET.repeat(100)] {
        for command in &redis_commands {
            // Distinct members exercise the rows that only larger collections have.
            for number in 0..if command.starts_with("ZADD") { 20 } else { 1 } {
                let mut parts = command.split('$');
                let mut line = parts.next().unwrap_or_default().to_owned();
                for (index, part) in parts.enumerate() {
                    line.push_str(&format!("{number}{index}{secret}{part}"));
                }
                let reply = redis.call(&line);
                let is_error = matches!(&reply, RespReply::Line(text) if text.starts_with('-'));
                assert!(!is_error, "{command}: {reply:?}");
            }
        }
        for merge in MergeStrategy::ALL {
            for command in commands_for_merge_strategy(merge) {
                run(format!("{} -k {}", command.replace('$', &secret), merge.name()));
            }
        }
        // A transaction across shards also stores its operations in separate transaction records.
        let puts: String = (0..8).map(|key| format!(" put key{key} {secret}")).collect();
        run(format!("transact -k sharded{puts} insert tags {secret} read key0"));
    }
}

#[test]
fn no_data_type_is_stored_in_plaintext() {
    let mut cluster = Cluster::prepare(2, &["--partitions=8", "--replication-factor=2"]);
    // The nodes have different engines and different keys.
    for (index, (engine, digit)) in [("sled", '7'), ("lsm", '8')].into_iter().enumerate() {
        let key_flag = write_key_file(&cluster, digit);
        let node = &mut cluster.nodes[index];
        node.spec.arguments.extend([key_flag, format!("--engine={engine}")]);
        node.start();
    }
    cluster.wait_until_formed();
    write_every_data_type(&cluster.nodes[0]);
    let assert_no_secret = |node: &NodeProcess| {
        assert_eq!(files_containing(&node.spec.data_dir, SECRET), [""; 0]);
    };
    cluster.nodes.iter().for_each(assert_no_secret);
    for node in &mut cluster.nodes {
        // A clean shutdown flushes the rows to the engine.
        node.terminate();
        let engine = node.spec.data_dir.join("engine");
        assert_ne!(files_containing(&engine, "readable-key"), [""; 0], "key names are readable");
        assert_no_secret(node);
    }
}

#[test]
fn existing_data_is_encrypted_while_serving_and_then_requires_the_key() {
    let mut cluster = Cluster::start_with(1, &["--max-memtable-age=500ms"]);
    let correct = write_key_file(&cluster, '7');
    let wrong = write_key_file(&cluster, '8');
    let node = &mut cluster.nodes[0];
    node.put("/kv/old", VALUE).expect_status(200);
    node.terminate();
    assert_ne!(files_containing(&node.spec.data_dir, VALUE), [""; 0]);
    let hints = node.spec.data_dir.join("hints");
    fs::create_dir_all(&hints).expect("a folder");
    fs::write(hints.join("some.hints.damaged"), VALUE).expect("written");
    let without = node.spec.arguments.clone();
    let with = |key: &String| [without.clone(), vec![key.clone()]].concat();
    node.spec.arguments = with(&correct);
    node.start();
    node.wait_ready();
    assert_eq!(node.get("/kv/old").expect_status(200).json()["value"], VALUE);
    // The node must finish encrypting its existing data even though it receives no new writes.
    wait_for_encryption_state(node, "idle", "but key names, sizes and times are not; the current");
    node.put("/kv/new", VALUE).expect_status(200);
    for directory in [node.spec.data_dir.join("wal"), hints] {
        assert_eq!(files_containing(&directory, VALUE), [""; 0]);
    }
    node.terminate();
    // The node must refuse to start if the key is missing or wrong.
    let cases = [
        (without.clone(), "the data directory is encrypted"),
        (with(&wrong), "with a different key"),
    ];
    for (arguments, reason) in cases {
        node.spec.arguments = arguments;
        node.start();
        wait_until("the node exits", WAIT_TIMEOUT, || {
            node.exit_status().map(drop).ok_or_else(|| "still running".to_owned())
        });
        node.kill();
        assert!(node.read_log().contains(reason), "{reason}");
    }
    node.spec.arguments = with(&correct);
    node.start();
    node.wait_ready();
    for path in ["/kv/old", "/kv/new"] {
        assert_eq!(node.get(path).expect_status(200).json()["value"], VALUE);
    }
    assert!(!node.read_log().contains("engine.quarantined"));
}

#[test]
fn encryption_key_file_is_rotated_online() {
    let mut cluster = Cluster::prepare(1, &[]);
    let argument = write_key_file(&cluster, '7');
    let path = cluster.root.path().join("key-7");
    let node = &mut cluster.nodes[0];
    node.spec.arguments.push(argument);
    node.start();
    node.wait_ready();
    node.put("/kv/old", VALUE).expect_status(200);
    let [old, new] = ["7", "8"].map(|digit| digit.repeat(64));
    // The new key alone cannot decrypt the existing data. To rotate the key, the file must contain
    // both the new and the old key.
    fs::write(&path, &new).expect("written");
    wait_for_encryption_state(node, "failed", "with a different key");
    fs::write(&path, format!("{new}\n{old}")).expect("written");
    node.send_signal("HUP");
    wait_for_encryption_state(node, "idle", "the current key is");
    node.put("/kv/new", VALUE).expect_status(200);
    fs::write(&path, &new).expect("written");
    node.kill();
    node.start();
    node.wait_ready();
    for path in ["/kv/old", "/kv/new"] {
        assert_eq!(node.get(path).expect_status(200).json()["value"], VALUE);
    }
}
