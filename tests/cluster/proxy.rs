//! The CLI behind a TCP proxy, from where the members' advertised addresses are unreachable.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;

use coterie_test_support::binary::coterie_command;
use coterie_test_support::harness::{Cluster, WAIT_TIMEOUT, run_to_completion, wait_for};
use serde_json::Value;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;

use crate::enrollment::start_prepared_cluster_securely;

/// A proxy in front of the first node, and a CLI that can connect to nothing else.
struct ProxiedCli {
    address: SocketAddr,
    firewall: PathBuf,
    _runtime: Runtime,
}

impl ProxiedCli {
    fn start(cluster: &Cluster) -> ProxiedCli {
        let firewall = cluster.root.path().join("firewall.so");
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/proxy/firewall.c");
        let mut compiler = Command::new("cc");
        compiler.args(["-shared", "-fPIC", source, "-o"]).arg(&firewall);
        assert!(compiler.status().expect("a C compiler").success());
        let runtime = Runtime::new().expect("a runtime");
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).expect("a free port");
        let address = listener.local_addr().expect("an address");
        let backend = cluster.nodes[0].spec.client_address;
        runtime.spawn(async move {
            while let Ok((mut client, _)) = listener.accept().await {
                tokio::spawn(async move {
                    let mut node = TcpStream::connect(backend).await?;
                    client.set_nodelay(true)?;
                    node.set_nodelay(true)?;
                    copy_bidirectional(&mut client, &mut node).await
                });
            }
        });
        ProxiedCli { address, firewall, _runtime: runtime }
    }

    /// Repeats a command until `check` accepts its exit code, stdout and stderr, which it returns.
    /// Repetition covers elections and the replication of users and tokens.
    #[track_caller]
    fn run_until(
        &self,
        credentials: &[String],
        line: &str,
        check: impl Fn(i32, &str, &str) -> bool,
    ) -> (String, String) {
        wait_for(line, WAIT_TIMEOUT, || {
            let mut command = coterie_command();
            command.env("LD_PRELOAD", &self.firewall);
            command.env("ALLOWED_PORT", self.address.port().to_string());
            command.args(["--node", &self.address.to_string()]).args(credentials);
            let (code, out, err) = run_to_completion(command.args(line.split(' ')), b"");
            if check(code, &out, &err) { Ok((out, err)) } else { Err((code, out, err)) }
        })
    }

    /// Runs a command that must succeed without dialing another address. Returns its stdout.
    #[track_caller]
    fn run(&self, credentials: &[String], line: &str) -> String {
        self.run_until(credentials, line, |code, _, err| code == 0 && !err.contains("firewall")).0
    }

    #[track_caller]
    fn expect_denied(&self, credentials: &[String], line: &str, reason: &str) {
        self.run_until(credentials, line, |code, _, err| code == 7 && err.contains(reason));
    }
}

fn as_node(cluster: &Cluster, index: usize) -> Vec<String> {
    vec![format!("--as-node={}", cluster.nodes[index].spec.data_dir.display())]
}

#[test]
fn every_command_works_through_one_endpoint() {
    let cluster = Cluster::start_with(4, &["--partitions=8"]);
    let cli = ProxiedCli::start(&cluster);
    let run = |line: &str| cli.run(&[], line);
    run("node drain n2 --wait");
    cluster.nodes[1].get("/readyz").expect_status(503);
    run("node resume n2");
    run("node drain n1 --wait");
    run("node resume n1");

    run("keyspace create orders --mode strong --if-not-exists");
    cli.run_until(&[], "raft status", |code, out, _| {
        code == 0 && out.contains("8 shards") && !out.contains("unreachable")
    });
    let owners: Value =
        serde_json::from_str(&run("inspect --owners k -k orders -o json")).expect("JSON");
    let follower = owners["owners"][2]["name"].as_str().expect("a name");
    let group = owners["group"].as_str().expect("a group name");
    run(&format!("raft transfer-leader {group} {follower}"));
    assert!(run("raft recover --yes").contains("nothing to recover"));
    run("put k v -k orders");
    run("lock job -k orders -- true");
    run("top --count 1");
    run("status --verbose");
    run("bench --keys 10 --operations 10 --warmup 0s -c 2");
    for line in ["repair", "config set log-level info --all"] {
        let out = run(line);
        assert!(["n1", "n2", "n3", "n4"].iter().all(|name| out.contains(name)), "{out}");
    }
    assert!(run("config show name --member n3").contains("n3"));
    let backups = cluster.root.path().join("backups");
    fs::create_dir(&backups).expect("a directory");
    run(&format!("backup create {} -k orders", backups.display()));

    // The node behind the proxy leaves, so the progress must come from a member that stays.
    let left = run("cluster leave n1 --wait");
    assert!(left.contains("3 members are on the ring: n2, n3, n4"), "{left}");
    for node in &cluster.nodes[1..] {
        let warnings = node.status().expect("a status")["warnings"].to_string();
        assert!(!warnings.contains("removed"), "a clean leave is routine: {warnings}");
    }
}

#[test]
fn target_of_a_relayed_call_enforces_permissions_deny_list_and_audit() {
    let mut cluster = Cluster::prepare(3, &["--partitions=8"]);
    let root = cluster.root.path().to_owned();
    for node in &mut cluster.nodes {
        let log = root.join(format!("{}.audit", node.spec.name));
        node.spec.arguments.push(format!("--audit-log={}", log.display()));
    }
    let cluster = start_prepared_cluster_securely(cluster);
    let cli = ProxiedCli::start(&cluster);
    let admin = as_node(&cluster, 0);
    let user = |name: &str, role: &str| {
        cli.run(&admin, &format!("user create {name} --role {role}"));
        fs::write(root.join(name), cli.run(&admin, &format!("token create {name}")))
            .expect("saved");
        let ca = cluster.nodes[0].spec.data_dir.join("keys/ca.pem");
        [format!("--ca={}", ca.display()), format!("--token-file={}", root.join(name).display())]
    };
    let alice = user("alice", "operator");
    let change = "config set log-level info --member n3";
    cli.run(&alice, change);
    cli.expect_denied(&user("olga", "observer"), change, "olga");
    cli.expect_denied(&user("rita", "reader"), change, "rita");

    // Only the target denies these callers. The relaying node still accepts them.
    cli.run(&admin, "node deny user alice --member n3");
    cli.expect_denied(&alice, change, "alice");
    cli.run(&alice, "config set log-level info --member n2");
    let second_node = as_node(&cluster, 1);
    cli.run(&second_node, change);
    cli.run(&admin, "node deny node n2 --member n3");
    cli.expect_denied(&second_node, change, "");
    cli.expect_denied(&second_node, "node allow node n2 --member n3", "");

    for (node, event, user, outcome) in [
        ("n1", "Relay", "alice", "done"),
        ("n1", "Relay", "rita", "permission_denied"),
        ("n3", "ChangeSetting", "alice", "done"),
        ("n3", "ChangeSetting", "olga", "permission_denied"),
    ] {
        wait_for(&format!("{node} logs {event} by {user}"), WAIT_TIMEOUT, || {
            let log = fs::read_to_string(root.join(format!("{node}.audit"))).expect("a log");
            let is_logged = log.lines().flat_map(serde_json::from_str::<Value>).any(|line| {
                line["event"] == event && line["user"] == user && line["outcome"] == outcome
            });
            if is_logged { Ok(()) } else { Err(log) }
        });
    }
}
