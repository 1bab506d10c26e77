//! The CLI as an operator uses it: flags, saved logins, the terminal and messages.

use std::env;

use coterie_proto::v1;
use coterie_test_support::binary::{coterie_command, isolated_command};
use coterie_test_support::harness::{
    Cluster, NodeProcess, NodeSpec, WAIT_TIMEOUT, run_coterie_cli, run_to_completion, wait_until,
};
use serde_json::Value;

use crate::enrollment::{run_with_node_certificate, start_prepared_cluster_securely};
use crate::terminal::Terminal;

fn run(node: &NodeProcess, line: &str) -> (i32, String, String) {
    run_coterie_cli(node, &line.split(' ').collect::<Vec<_>>())
}

/// Runs a command that ends before it contacts a node.
fn run_offline(line: &str) -> (i32, String, String) {
    run_to_completion(coterie_command().args(line.split(' ')), b"")
}

#[test]
fn unknown_command_suggests_its_equivalent() {
    for (line, suggestion) in [
        ("set k v", "`coterie put`"),
        ("--timeout 1s DEL status", "`coterie delete`"),
        ("keyspace describe orders", "`coterie keyspace list NAME`"),
    ] {
        let (code, _, err) = run_offline(line);
        assert!(code == 2 && err.contains(suggestion), "{line}: {code} {err}");
    }
    assert!(!run_offline("keyspace set").2.contains("coterie put"));
}

#[test]
fn flags_that_a_request_would_ignore_are_rejected() {
    for line in [
        "put k v --expect-absent --expect-value old",
        "put k v --expect-absent --level all",
        "put k v --append --print-previous",
        "put k v --append -w 2",
        "delete k --expect-value old --context 01",
        "get k --exists --field f",
        "update k --add a --remove b",
        "token create alice --join",
        "token create alice --nodes 3",
    ] {
        let (code, _, err) = run_offline(line);
        assert!(code == 2 && err.contains("cannot be"), "{line}: {code} {err}");
    }
}

#[test]
fn serve_help_shows_common_settings_and_the_manual_shows_all() {
    let (_, help, _) = run_offline("serve --help");
    assert_eq!(help.matches("[env: ").count(), 20, "{help}");
    assert!(help.contains("--seeds") && help.contains("man coterie-serve"), "{help}");
    let directory = tempfile::tempdir().expect("a directory");
    run_to_completion(coterie_command().arg("man").arg(directory.path()), b"");
    let manual = std::fs::read_to_string(directory.path().join("coterie-serve.1")).expect("a page");
    assert!(manual.contains(r"hint\-window") && !help.contains("hint-window"));
}

#[test]
fn missing_key_error_names_the_keyspace_in_every_interface() {
    let cluster = Cluster::start_with(1, &["--partitions=8", "--request-timeout=20s"]);
    let node = &cluster.nodes[0];
    assert_eq!(run(node, "keyspace create s --mode strong --shards 1 --timeout 60s").0, 0);
    let expected = r#"key "k" not found in keyspace "s""#;
    for line in ["get k", "get k --exists", "expire k 1h", "elements k"] {
        let (code, _, err) = run(node, &format!("{line} -k s --timeout 20s"));
        assert!(code == 3 && err.contains(expected), "{line}: {code} {err}");
    }
    for path in ["/v1/kv/s/k", "/v1/kv/s/k?elements=true"] {
        assert_eq!(node.get(path).json()["error"], expected, "{path}");
    }
    let batch = br#"{"operations":[{"op":"get","key":"k"}]}"#;
    let headers = [("content-type", "application/json")];
    let reply = node.http_request("POST", "/v1/kv/s?op=batch", &headers, batch);
    assert_eq!(reply.json()["results"][0]["error"], expected);
    let grpc = node.grpc_clients();
    let request = v1::GetRequest { key: "k".into(), keyspace: "s".into(), ..Default::default() };
    assert_eq!(grpc.block_on(grpc.kv().get(request)).expect_err("missing").message(), expected);
}

#[test]
fn short_output_flag_selects_the_format() {
    let cluster = Cluster::start_with(1, &["--partitions=8"]);
    let node = &cluster.nodes[0];
    assert_eq!(run(node, "put k v").0, 0);
    let mut get = coterie_command();
    get.args(["get", "k", "-o", "json", "--node", &node.spec.client_address.to_string()]);
    let (_, out, err) = run_to_completion(get.current_dir(cluster.root.path()), b"");
    assert!(!cluster.root.path().join("json").exists());
    assert_eq!(serde_json::from_str::<Value>(&out).expect(&err)["value"], "v");
}

#[test]
fn create_if_not_exists_accepts_only_a_matching_keyspace() {
    let cluster = Cluster::start_with(1, &["--partitions=8"]);
    let node = &cluster.nodes[0];
    for verb in ["created hits", "kept existing hits"] {
        let (code, out, err) = run(node, "keyspace create hits --merge record --if-not-exists");
        assert!(code == 0 && out.starts_with(verb), "{code} {out} {err}");
    }
    let (code, _, err) = run(node, "keyspace create hits --if-not-exists");
    assert!(code == 1 && err.contains("merge strategy record, not lww"), "{code} {err}");
    assert_ne!(run(node, "keyspace create hits --merge record").0, 0);
}

#[test]
fn create_if_not_exists_compares_every_named_setting_until_the_keyspace_is_altered() {
    let cluster = Cluster::start_with(1, &["--partitions=8", "--region=eu"]);
    let node = &cluster.nodes[0];
    let script = "keyspace create q --if-not-exists -n 3 -r 2 -w 2 --default-ttl 1m --force";
    let strong = "keyspace create s --if-not-exists --mode strong --shards 1";
    for line in [script, script, strong, "keyspace create q --if-not-exists"] {
        let (code, _, err) = run(node, line);
        assert!(code == 0 && !err.contains("altered"), "{line}: {code} {err}");
    }
    for (arguments, difference) in [
        ("q -n 1", "replication_factor 3, not 1"),
        ("q -r 3", "read_quorum 2, not 3"),
        ("q -w 3", "write_quorum 2, not 3"),
        ("q --replicas eu=1", "region_replicas none, not eu=1"),
        ("q --read-level all", "read_level none, not all"),
        ("q --write-level all", "write_level none, not all"),
        ("q --default-ttl none", "default_ttl_ms 60000, not none"),
        ("q --limit-operations 5", "limit_operations_per_second none, not 5"),
        ("q --limit-bytes 1MiB", "limit_bytes_per_second none, not 1048576"),
        ("q --quota 1GiB", "quota_bytes none, not 1073741824"),
        ("q --feed-retention 1h", "feed_retention_ms none, not 3600000"),
        ("q --feed-max-size 1MiB", "feed_max_bytes none, not 1048576"),
        ("s --mode strong --leader-region eu", "leader_region none, not eu"),
        ("s --mode strong --quota-policy evict", "quota_policy reject, not evict"),
    ] {
        let (code, _, err) = run(node, &format!("keyspace create --if-not-exists {arguments}"));
        assert!(code == 1 && err.contains(difference), "{arguments}: {code} {err}");
    }

    assert_eq!(run(node, "keyspace alter q --default-ttl 2m").0, 0);
    for _ in 0..2 {
        let (code, _, err) = run(node, script);
        assert!(code == 0 && err.contains("default_ttl_ms 120000, not 60000"), "{code} {err}");
    }
}

#[test]
fn bench_at_a_fixed_rate_does_not_preload() {
    let cluster = Cluster::start_with(1, &["--partitions=8"]);
    let node = &cluster.nodes[0];
    let bench = "bench -k default --keys 500 --rate 100 --operations 10 --warmup 0s";
    assert_eq!(run(node, bench).0, 0);
    let keys = run(node, "scan --keys-only").1.lines().count();
    assert!(keys <= 10, "{keys} keys were written");
}

#[test]
fn q_quits_top() {
    let cluster = Cluster::start_with(1, &["--partitions=8"]);
    let mut top = cluster.nodes[0].spec.cli_command();
    top.arg("top");
    let mut terminal = Terminal::spawn(top, None);
    terminal.wait_for_text("requests/s");
    terminal.type_text("q");
    let status = terminal.wait_for_exit();
    assert!(status.success(), "{status}");
}

#[test]
fn saved_login_fails_over_and_does_not_break_a_later_cluster() {
    let mut cluster = start_prepared_cluster_securely(Cluster::prepare(2, &["--partitions=8"]));
    let first = &cluster.nodes[0];
    let root = cluster.root.path().to_owned();
    let address = first.spec.client_address;
    let run = |line: &str| {
        let mut command = coterie_command();
        command.env("XDG_CONFIG_HOME", root.join("home")).env("COTERIE_NODE", address.to_string());
        run_to_completion(command.args(line.split(' ')), b"")
    };
    let wait_for_result = |line: &str, exit: i32, text: &str| {
        wait_until(line, WAIT_TIMEOUT, || match run(line) {
            (code, out, err) if code == exit && format!("{out}{err}").contains(text) => Ok(()),
            other => Err(other),
        });
    };
    let login = run_with_node_certificate(first, first, &["token", "create", "admin", "--login"]).1;
    let login = login.lines().find_map(|line| line.trim().strip_prefix("coterie ")).expect(&login);
    assert_eq!(run(login).0, 0);
    let second = cluster.nodes[1].spec.client_address;
    wait_for_result(&format!("whoami --node {second}"), 0, "admin");

    cluster.nodes[0].kill();
    wait_for_result("whoami", 0, "admin");
    assert_eq!(run(&format!("whoami --node {address}")).0, 4, "--node must be exact");

    // Other clusters reuse the address. The login skips a secure one, and is ignored for a
    // plaintext one.
    let start_on_same_address = |name: &str, arguments: &[&str]| {
        let mut spec = NodeSpec::new(&root, name, &[]);
        spec.client_address = address;
        spec.arguments = arguments.iter().map(|&argument| argument.to_owned()).collect();
        let mut node = NodeProcess::new(spec);
        node.start();
        node
    };
    let secure = start_on_same_address("secure", &["--partitions=8", "--secure"]);
    wait_for_result("whoami", 0, &format!("skipping {address}"));
    wait_for_result(&format!("whoami --node {address}"), 4, "coterie logout");
    drop(secure);
    let mut plaintext = start_on_same_address("plaintext", &["--partitions=8"]);
    plaintext.wait_ready();
    wait_for_result("put k v", 0, "coterie logout");
    plaintext.get("/kv/k").expect_status(200);
    assert_eq!(run(&format!("logout {address}")).0, 0);
    assert_eq!(run("get k"), (0, "v".to_owned(), String::new()));
}

#[test]
fn clean_leave_prints_no_warning() {
    let arguments = ["--partitions=8", "--replication-factor=1"];
    let cluster = start_prepared_cluster_securely(Cluster::prepare(2, &arguments));
    let first = &cluster.nodes[0];
    let left = run_with_node_certificate(first, first, &["cluster", "leave", "n2", "--wait"]);
    assert!(left.0 == 0 && left.2.is_empty(), "{left:?}");
    // The node that left may reconnect before it learns of its removal.
    wait_until("n2 learns that it has left", WAIT_TIMEOUT, || {
        let log = cluster.nodes[1].read_log();
        if log.contains("has left the cluster") { Ok(()) } else { Err(log) }
    });
    let status = run_with_node_certificate(first, first, &["status"]).1;
    assert!(!status.contains("rejected"), "{status}");
}

/// Runs [`child_starts_with_default_signals_and_settings`] as `nohup` in a configured shell would.
#[test]
fn tests_do_not_depend_on_how_they_were_launched() {
    let mut shell = isolated_command("sh");
    shell.args(["-c", "trap '' HUP INT QUIT; exec \"$@\"", "sh"]);
    shell.arg(env::current_exe().expect("the test binary"));
    shell.args(["--exact", "command_line::child_starts_with_default_signals_and_settings"]);
    let (code, out, err) = run_to_completion(shell.env("COTERIE_NODE", "example.com:1"), b"");
    assert!(code == 0 && out.contains("1 passed"), "{out} {err}");
}

#[test]
fn child_starts_with_default_signals_and_settings() {
    for signal in ["HUP", "INT"] {
        let script = format!("echo \"$COTERIE_NODE\"; kill -{signal} $$; echo survived");
        let output = isolated_command("sh").args(["-c", &script]).output().expect("a shell");
        assert_eq!(output.stdout, b"\n", "{signal}: {output:?}");
    }
}

#[test]
fn plaintext_node_survives_sighup() {
    let mut cluster = Cluster::start_with(1, &["--partitions=2"]);
    let node = &mut cluster.nodes[0];
    node.send_signal("HUP");
    node.put("/kv/k", "v").expect_status(200);
    assert!(node.terminate().success());
}
