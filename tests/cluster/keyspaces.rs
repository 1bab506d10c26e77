//! Tests of creating, describing, altering and dropping keyspaces in a running cluster.

use coterie_proto::v1::{self, put_request};
use coterie_storage::StorageOptions;
use coterie_storage::engine_dir::EngineDir;
use coterie_test_support::harness::{
    Cluster, GrpcClients, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_until,
};
use serde_json::Value;
use tonic::{Code, Status};

/// `mode` is a name, or the number of an enum value.
fn create_keyspace(
    grpc: &GrpcClients,
    name: &str,
    mode: &str,
    [replication_factor, read_quorum, write_quorum]: [u32; 3],
) -> Result<v1::Keyspace, Status> {
    let name = name.to_owned();
    let mode = mode.parse::<i32>().unwrap_or_else(|_| v1::Mode::named(mode).into());
    let base = v1::CreateKeyspaceRequest { name, mode, ..Default::default() };
    let request =
        v1::CreateKeyspaceRequest { replication_factor, read_quorum, write_quorum, ..base };
    let response = grpc.block_on(grpc.admin().create_keyspace(request))?.into_inner();
    Ok(response.definition.expect("a keyspace"))
}

fn alter_keyspace(
    grpc: &GrpcClients,
    name: &str,
    [n, r, w]: [u32; 3],
) -> Result<v1::Keyspace, Status> {
    let request = v1::AlterKeyspaceRequest {
        name: name.to_owned(),
        replication_factor: n,
        read_quorum: r,
        write_quorum: w,
        ..Default::default()
    };
    let response = grpc.block_on(grpc.admin().alter_keyspace(request))?.into_inner();
    Ok(response.definition.expect("a keyspace"))
}

fn drop_keyspace(grpc: &GrpcClients, name: &str) -> Result<(), Status> {
    let request = v1::DropKeyspaceRequest { name: name.to_owned(), purge: true };
    grpc.block_on(grpc.admin().drop_keyspace(request)).map(drop)
}

fn keyspace_names(grpc: &GrpcClients) -> Vec<String> {
    let call = grpc.block_on(grpc.admin().list_keyspaces(v1::ListKeyspacesRequest {}));
    let all = call.expect("a list").into_inner().keyspaces;
    all.into_iter().map(|keyspace| keyspace.name).collect()
}

fn put(grpc: &GrpcClients, keyspace: &str, key: &str) -> Result<v1::Receipt, Status> {
    let request = v1::PutRequest {
        key: key.to_owned(),
        data: Some(put_request::Data::Value("v".to_owned())),
        keyspace: keyspace.to_owned(),
        ..v1::PutRequest::default()
    };
    Ok(grpc.block_on(grpc.kv().put(request))?.into_inner().receipt.expect("a receipt"))
}

fn get(grpc: &GrpcClients, keyspace: &str, key: &str) -> Result<v1::Receipt, Status> {
    let key = key.to_owned();
    let keyspace = keyspace.to_owned();
    let request = v1::GetRequest { key, keyspace, ..v1::GetRequest::default() };
    Ok(grpc.block_on(grpc.kv().get(request))?.into_inner().receipt.expect("a receipt"))
}

fn is_key_not_found(status: &Status) -> bool {
    status.metadata().get("coterie-code").is_some_and(|code| code == "not_found")
}

/// Asserts that `result` failed with `code` and a message that contains `fragment`.
#[track_caller]
fn assert_rejected<T: std::fmt::Debug>(result: Result<T, Status>, code: Code, fragment: &str) {
    let status = result.expect_err("the request must be rejected");
    assert_eq!(status.code(), code, "{status:?}");
    assert!(status.message().contains(fragment), "{status:?}");
}

#[test]
fn new_keyspace_is_usable_immediately_and_reaches_other_nodes() {
    let cluster = Cluster::start(3);
    let all: Vec<GrpcClients> = cluster.nodes.iter().map(NodeProcess::grpc_clients).collect();
    for (node, mode) in [(0, "quorum"), (1, "strong"), (2, "")] {
        let name = format!("k{node}");
        let created = create_keyspace(&all[node], &name, mode, [0; 3]).expect("created");
        let expected = if mode.is_empty() { "quorum" } else { mode };
        assert_eq!((created.mode().name(), created.replication_factor), (expected, 3));
        if expected == "quorum" {
            put(&all[node], &name, "k").expect("the keyspace must be usable immediately");
        }
        for grpc in &all {
            wait_until("every node knows the keyspace", WAIT_TIMEOUT, || {
                get(grpc, &name, "no-such-key").map(drop).or_else(|status| match status.code() {
                    Code::NotFound if is_key_not_found(&status) => Ok(()),
                    _ => Err(status),
                })
            });
        }
    }
    assert_eq!(keyspace_names(&all[0]), ["default", "k0", "k1", "k2"]);
}

#[test]
fn keyspaces_have_separate_keys_and_quorums() {
    let cluster = Cluster::start(3);
    let grpc = cluster.nodes[0].grpc_clients();
    create_keyspace(&grpc, "all", "quorum", [3, 1, 3]).expect("created");
    create_keyspace(&grpc, "one", "quorum", [1, 1, 1]).expect("created");
    let receipt = put(&grpc, "all", "k").expect("written");
    assert_eq!((receipt.required, receipt.replicas, receipt.acknowledged.len()), (3, 3, 3));
    let receipt = put(&grpc, "one", "k").expect("written");
    assert_eq!((receipt.required, receipt.replicas, receipt.acknowledged.len()), (1, 1, 1));
    assert_eq!(get(&grpc, "all", "k").expect("read").required, 1);
    assert_rejected(get(&grpc, "", "k"), Code::NotFound, "key \"k\" not found");
    assert_rejected(get(&grpc, "none", "k"), Code::NotFound, "keyspace \"none\" does not exist");
}

#[test]
fn altered_quorums_apply_to_next_request() {
    let cluster = Cluster::start(3);
    let grpc = cluster.nodes[0].grpc_clients();
    create_keyspace(&grpc, "k", "quorum", [0; 3]).expect("created");
    assert_eq!(put(&grpc, "k", "a").expect("written").required, 2);
    let altered = alter_keyspace(&grpc, "k", [0, 1, 1]).expect("altered");
    let quorums = (altered.replication_factor, altered.read_quorum, altered.write_quorum);
    assert_eq!((quorums, altered.weak), ((3, 1, 1), true));
    assert_eq!(put(&grpc, "k", "a").expect("written").required, 1);
    alter_keyspace(&grpc, "default", [0, 0, 3]).expect("altered");
    wait_until("the default keyspace is altered", WAIT_TIMEOUT, || {
        let required = put(&grpc, "", "a").map(|receipt| receipt.required);
        if required.as_ref().ok() == Some(&3) { Ok(()) } else { Err(required) }
    });
    let status = cluster.nodes[0].status().expect("a status");
    assert_eq!(status["replication"]["write_quorum"], 3);
    assert_rejected(alter_keyspace(&grpc, "k", [0; 3]), Code::InvalidArgument, "nothing to change");
    assert_rejected(
        alter_keyspace(&grpc, "k", [2, 3, 0]),
        Code::InvalidArgument,
        "invalid read_quorum (3): must be between",
    );
    assert_rejected(
        alter_keyspace(&grpc, "none", [2, 0, 0]),
        Code::NotFound,
        "keyspace \"none\" does not exist",
    );
}

#[test]
fn invalid_keyspace_definitions_are_rejected() {
    let cluster = Cluster::start(3);
    let grpc = cluster.nodes[1].grpc_clients();
    let invalid = [
        ("system", "quorum", [0; 3], "invalid name (system): the name is reserved"),
        ("Orders", "quorum", [0; 3], "invalid name (Orders)"),
        ("", "quorum", [0; 3], "invalid name (empty)"),
        ("k", "9", [0; 3], "unknown mode 9"),
        ("k", "quorum", [2, 3, 0], "invalid read_quorum (3): must be between 1 and n (2)"),
        ("k", "quorum", [2, 1, 3], "invalid write_quorum (3): must be between 1 and n (2)"),
        ("k", "quorum", [16, 0, 0], "invalid n (16): must be between 1 and 15"),
        ("k", "strong", [3, 1, 0], "invalid read_quorum (1): a strong keyspace with n = 3"),
    ];
    for (name, mode, quorums, fragment) in invalid {
        assert_rejected(
            create_keyspace(&grpc, name, mode, quorums),
            Code::InvalidArgument,
            fragment,
        );
    }
    create_keyspace(&grpc, "first", "strong", [3, 0, 0]).expect("created");
    create_keyspace(&grpc, "second", "strong", [1, 0, 0]).expect("each keyspace has its own n");
    assert_rejected(
        create_keyspace(&grpc, "first", "quorum", [0; 3]),
        Code::FailedPrecondition,
        "keyspace \"first\" already exists",
    );
    alter_keyspace(&grpc, "second", [3, 0, 0]).expect("n can be changed");
    assert_eq!(keyspace_names(&grpc), ["default", "first", "second"]);
}

#[test]
fn dropping_keyspace_deletes_keys_and_frees_the_name() {
    let cluster = Cluster::start(3);
    let grpc = cluster.nodes[0].grpc_clients();
    for mode in ["quorum", "strong"] {
        let before = create_keyspace(&grpc, "k", mode, [0; 3]).expect("created");
        wait_until("a key is written", WAIT_TIMEOUT, || put(&grpc, "k", "a").map(drop));
        drop_keyspace(&grpc, "k").expect("dropped");
        assert_rejected(get(&grpc, "k", "a"), Code::NotFound, "keyspace \"k\" does not exist");
        assert_rejected(drop_keyspace(&grpc, "k"), Code::NotFound, "keyspace \"k\" does not exist");
        let recreated = create_keyspace(&grpc, "k", mode, [0; 3]).expect("created again");
        assert!(
            recreated.keyspace_id > before.keyspace_id,
            "{mode}: {} after {}",
            recreated.keyspace_id,
            before.keyspace_id
        );
        wait_until("the old keys are gone", WAIT_TIMEOUT, || match get(&grpc, "k", "a") {
            Err(status) if is_key_not_found(&status) => Ok(()),
            other => Err(format!("{other:?}")),
        });
        drop_keyspace(&grpc, "k").expect("dropped");
    }
    let text = "the default keyspace \"default\" cannot be dropped";
    assert_rejected(drop_keyspace(&grpc, "default"), Code::FailedPrecondition, text);
}

/// Returns the value of a metric that has no labels.
fn gauge(node: &NodeProcess, name: &str) -> Option<u64> {
    let text = node.get("/metrics").expect_status(200).text();
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}

#[test]
fn create_write_drop_cycles_leave_no_groups_or_rows() {
    // Use the LSM engine, because only the `coterie` binary can open sled.
    let mut cluster = Cluster::start_with(3, &["--partitions", "8", "--engine", "lsm"]);
    let all: Vec<GrpcClients> = cluster.nodes.iter().map(NodeProcess::grpc_clients).collect();
    let mut ids = Vec::new();
    for cycle in 0..5 {
        let creator = &all[cycle % 3];
        ids.push(create_keyspace(creator, "k", "strong", [0; 3]).expect("created").keyspace_id);
        // Do not wait for the other nodes or for elections: the first requests must succeed.
        for number in 0..24 {
            put(&all[number % 3], "k", &format!("key-{number}")).expect("written");
        }
        // One node misses the last drop.
        if cycle == 4 {
            cluster.nodes[2].kill();
        }
        wait_until("the keyspace is dropped", WAIT_TIMEOUT, || match drop_keyspace(creator, "k") {
            Err(status) if status.code() != Code::NotFound => Err(status),
            _ => Ok(()),
        });
        for node in cluster.nodes.iter().take(if cycle == 4 { 2 } else { 3 }) {
            wait_until("the node knows about the drop", WAIT_TIMEOUT, || {
                let names = keyspace_names(&node.grpc_clients());
                if names == ["default"] { Ok(()) } else { Err(names) }
            });
        }
    }
    cluster.nodes[2].start();
    cluster.nodes[2].wait_ready();
    for node in &mut cluster.nodes {
        wait_until("only the system group is left", WAIT_TIMEOUT, || {
            let groups = gauge(node, "coterie_groups");
            if groups == Some(1) { Ok(()) } else { Err(groups) }
        });
    }
    // The engine can be inspected only while its node is stopped.
    for node in &mut cluster.nodes {
        wait_until("the engine has no dropped keyspace", WAIT_TIMEOUT, || {
            node.terminate();
            let directory = EngineDir::new(&node.spec.data_dir, StorageOptions::default());
            let engine = directory.and_then(|directory| directory.open()).expect("opened");
            let mut stored = engine.keyspaces();
            drop(engine);
            stored.retain(|keyspace| ids.contains(&keyspace.0));
            node.start();
            node.wait_ready();
            if stored.is_empty() { Ok(()) } else { Err(stored) }
        });
    }
}

#[test]
fn cli_manages_keyspaces() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let (code, out, error) =
        run_coterie_cli(node, &["keyspace", "create", "orders", "--mode", "strong"]);
    assert_eq!((code, out.as_str()), (0, "created orders: strong, N=3, 16 shards\n"), "{error}");
    let (_, out, _) = run_coterie_cli(node, &["keyspace", "list"]);
    let lines: Vec<&str> = out.lines().map(str::trim_end).collect();
    assert!(lines[2].starts_with("orders") && lines[2].contains("strong"), "{out}");
    let (code, _, error) = run_coterie_cli(node, &["keyspace", "create", "orders"]);
    assert_eq!(code, 1, "{error}");
    let (code, _, error) = run_coterie_cli(node, &["keyspace", "create", "admin"]);
    assert!(code == 2 && error.contains("reserved"), "{code}: {error}");
    let (_, out, _) = run_coterie_cli(node, &["keyspace", "list", "orders", "--output", "json"]);
    let described: Value = serde_json::from_str(&out).expect("JSON");
    assert_eq!(
        (&described["mode"], &described["replication_factor"]),
        (&"strong".into(), &3.into())
    );
    assert_eq!(run_coterie_cli(node, &["keyspace", "list", "none"]).0, 3);
    let (code, _, error) = run_coterie_cli(node, &["keyspace", "drop", "orders"]);
    assert!(code == 2 && error.contains("--yes"), "{code}: {error}");
    let (code, out, _) = run_coterie_cli(node, &["keyspace", "drop", "orders", "--purge", "--yes"]);
    assert_eq!((code, out.as_str()), (0, "purged orders and all its keys\n"));
}

#[test]
fn ring_view_shows_replicas_for_any_keyspace() {
    let cluster = Cluster::start(3);
    let node = &cluster.nodes[1];
    let run = |arguments: &[&str]| {
        let (code, out, stderr) = run_coterie_cli(node, arguments);
        assert_eq!(code, 0, "{arguments:?}: {stderr}");
        out
    };
    run(&["keyspace", "create", "single", "-n", "1", "-r", "1", "-w", "1"]);
    run(&["keyspace", "create", "orders", "--mode", "strong"]);
    let roles = |keyspace: &str| {
        let output = run(&["inspect", "--owners", "{a}1", "-k", keyspace]);
        ["primary", "fallback", "leader", "voter"].map(|role| output.matches(role).count())
    };
    assert_eq!([roles("default"), roles("single")], [[3, 0, 0, 0], [1, 2, 0, 0]]);
    assert_eq!(roles("orders"), [0, 0, 1, 2]);
    let partition = |key: &str| {
        node.get(&format!("/v1/admin/ring?key={key}&keyspace=orders")).expect_status(200).json()["partition"]
            .clone()
    };
    assert_eq!(
        partition("%7Ba%7D1"),
        partition("%7Ba%7D2"),
        "the hash tag must determine the shard"
    );
    let (code, _, stderr) = run_coterie_cli(node, &["inspect", "--owners", "k", "-k", "nowhere"]);
    assert!(code == 2 && stderr.contains("nowhere"), "{code}: {stderr}");
}

#[test]
fn bench_removes_its_data_unless_keyspace_is_given() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let load = |extra_args: &[&str]| {
        let bench = ["bench", "--keys", "20", "--operations", "20", "--warmup", "0s"];
        let (code, out, stderr) = run_coterie_cli(node, &[&bench, extra_args].concat());
        assert_eq!(code, 0, "{out} {stderr}");
    };
    let rows = || run_coterie_cli(node, &["scan", "--keys-only"]).1.lines().count();
    load(&[]);
    assert_eq!((keyspace_names(&node.grpc_clients()), rows()), (vec!["default".to_owned()], 0));
    load(&["-k", "default"]);
    assert_eq!(rows(), 20);
    assert_eq!(run_coterie_cli(node, &["keyspace", "create", "s", "--mode=strong"]).0, 0);
    load(&["-k", "s", "--client", "rust"]);
    assert_eq!(run_coterie_cli(node, &["scan", "-k", "s", "--keys-only"]).1.lines().count(), 20);
}

#[test]
fn cli_append_and_cas_work_in_strong_keyspace() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    assert_eq!(run_coterie_cli(node, &["keyspace", "create", "s", "--mode", "strong"]).0, 0);
    let run = |line: &str| run_coterie_cli(node, &line.split(' ').collect::<Vec<&str>>());
    let (code, out, error) = run("put --append k ab -k s --timeout 20s");
    assert!(code == 0 && out.starts_with("appended, new size 2 bytes: version "), "{out}{error}");
    assert!(out.contains(", linearizable, leader "), "{out}");
    assert_eq!(run("put --append k cd -k s").0, 0);
    assert_eq!(run("get k -k s").1, "abcd");
    assert_eq!(run("get k -k s --consistency stale --max-staleness 1m").1, "abcd");
    let (code, _, error) = run("put k --expect-absent x -k s");
    assert!(code == 6 && error.contains("current value: \"abcd\""), "{code}: {error}");
    assert_eq!(run("put k --expect-value abcd x -k s").0, 0);
    assert_eq!(run("get k -k s").1, "x");
    let (_, out, _) = run("put k --expect-value x y -k s --output json");
    let receipt: Value = serde_json::from_str(&out).expect("JSON");
    let version = receipt["version"].as_str().expect("a version").to_owned();
    let delete = format!("delete k --expect-version {version} -k s");
    assert_eq!((run(&delete).0, run(&delete).0), (0, 6));
    assert_eq!(run("get k -k s").0, 3);
    let (code, _, error) = run("put --append k ab");
    assert!(code == 2 && error.contains("append requires a strong keyspace"), "{code}: {error}");
}

/// The clients and the CLI look a keyspace up in this list before they use it.
#[test]
fn every_node_lists_a_change_as_soon_as_it_has_returned() {
    let cluster = Cluster::start_with(4, &["--partitions=4"]);
    let nodes = Vec::from_iter(cluster.nodes.iter().map(NodeProcess::grpc_clients));
    for (number, node) in nodes.iter().cycle().take(12).enumerate() {
        let name = format!("k{number}");
        let listings =
            || nodes.iter().rev().filter(|it| keyspace_names(it).contains(&name)).count();
        create_keyspace(node, &name, "quorum", [0; 3]).expect("created");
        assert_eq!(listings(), nodes.len(), "{name}");
        drop_keyspace(node, &name).expect("dropped");
        assert_eq!(listings(), 0, "{name}");
    }
}
