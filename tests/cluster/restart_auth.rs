//! Tests of authorization right after a node starts. The node must not serve clients before it
//! knows any permissions, and must compare its stored permissions with another member's before it
//! serves data. It must also keep rejecting the users and nodes on its deny list. A node whose disk
//! has failed or is full must not serve data with outdated permissions either.

use std::io::{Read, Write};
use std::net::TcpStream;

use coterie_test_support::disk::FaultyDisk;
use coterie_test_support::harness::{
    Cluster, HTTP_TIMEOUT, NodeProcess, WAIT_TIMEOUT, run_with_timeout, wait_until,
};
use coterie_test_support::ports::free_address;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::runtime::Runtime;

use crate::enrollment::{run_with_node_certificate, start_prepared_cluster_securely};
use crate::tls::connect_tls;
use crate::wiretap::send_http_request;

const OK: &str = "HTTP/1.1 200";
const UNAUTHORIZED: &str = "HTTP/1.1 401";
const FORBIDDEN: &str = "HTTP/1.1 403";
const UNAVAILABLE: &str = "HTTP/1.1 503";
const STALE_PERMISSIONS_WARNING: &str = "permissions may be stale";
const OUTDATED_PERMISSIONS_ERROR: &str = "cannot store the current permissions";

/// An access token of the admin user.
struct AdminToken {
    id: String,
    secret: String,
}

impl AdminToken {
    fn create(cluster: &Cluster) -> AdminToken {
        let bootstrap_node = &cluster.nodes[0];
        let command = ["token", "create", "admin", "--output", "json"];
        let (code, created, stderr) =
            run_with_node_certificate(bootstrap_node, bootstrap_node, &command);
        assert_eq!(code, 0, "{stderr}");
        let created: Value = serde_json::from_str(&created).expect("JSON");
        let text = |value: &Value| value.as_str().expect("a string").to_owned();
        AdminToken { id: text(&created["info"]["id"]), secret: text(&created["secret"]) }
    }

    fn revoke(&self, cluster: &Cluster) {
        let bootstrap_node = &cluster.nodes[0];
        let dropped =
            run_with_node_certificate(bootstrap_node, bootstrap_node, &["token", "drop", &self.id]);
        assert_eq!(dropped.0, 0, "{dropped:?}");
    }

    /// Reads a key from one replica through `node` with this token, and returns the raw HTTP
    /// response.
    fn read_key_with_token(
        &self,
        cluster: &Cluster,
        node: &NodeProcess,
        runtime: &Runtime,
    ) -> String {
        self.get(cluster, node, runtime, "/kv/k?read_quorum=1")
    }

    /// Sends an inline Redis command to `node` with this token, and returns the raw replies.
    fn run_redis_command(&self, node: &NodeProcess, runtime: &Runtime, command: &str) -> String {
        let ca = node.spec.data_dir.join("keys/ca.pem").display().to_string();
        let commands = format!("AUTH {}\r\n{command}\r\nQUIT\r\n", self.secret);
        let mut replies = String::new();
        runtime.block_on(async {
            let mut stream = connect_tls(node.spec.client_address, &ca, None).await;
            stream.write_all(commands.as_bytes()).await.expect("the commands are sent");
            stream.flush().await.expect("the commands are sent");
            let _closed = stream.read_to_string(&mut replies).await;
        });
        replies
    }

    /// Requests `path` from `node` with this token, and returns the raw HTTP response.
    fn get(&self, cluster: &Cluster, node: &NodeProcess, runtime: &Runtime, path: &str) -> String {
        let ca = cluster.nodes[0].spec.data_dir.join("keys/ca.pem").display().to_string();
        let head = format!("GET {path} HTTP/1.1\r\nauthorization: Bearer {}", self.secret);
        runtime.block_on(async {
            let stream = connect_tls(node.spec.client_address, &ca, None).await;
            send_http_request(stream, &head, "").await
        })
    }
}

/// Starts a node and returns as soon as it accepts connections.
fn start_and_wait_for_port(node: &mut NodeProcess) {
    node.start();
    wait_until("clients can connect", WAIT_TIMEOUT, || {
        TcpStream::connect(node.spec.client_address).map(drop)
    });
}

#[test]
fn token_revoked_during_downtime_is_rejected_after_restart() {
    let mut cluster = start_prepared_cluster_securely(Cluster::prepare(3, &[]));
    let runtime = Runtime::new().expect("a runtime");
    let bootstrap_node = &cluster.nodes[0];
    assert_eq!(
        run_with_node_certificate(bootstrap_node, bootstrap_node, &["put", "k", "v", "-w", "3"]).0,
        0
    );
    let tokens = [(); 3].map(|()| AdminToken::create(&cluster));
    let wait_for_response =
        |cluster: &Cluster, token: &AdminToken, expected: &str, forbidden: Option<&str>| {
            wait_until(&format!("the response is {expected}"), WAIT_TIMEOUT, || {
                let response = token.read_key_with_token(cluster, &cluster.nodes[2], &runtime);
                assert!(
                    !forbidden.is_some_and(|forbidden| response.starts_with(forbidden)),
                    "{response}"
                );
                if response.starts_with(expected) { Ok(()) } else { Err(response) }
            });
        };
    // Wait until n3 accepts the last token. Tokens are replicated in order, so n3 then knows the
    // others too.
    wait_for_response(&cluster, &tokens[2], OK, None);

    // Revoke a token while the node is down. The restarted node must never accept it.
    cluster.nodes[2].terminate();
    tokens[0].revoke(&cluster);
    start_and_wait_for_port(&mut cluster.nodes[2]);
    wait_for_response(&cluster, &tokens[0], UNAUTHORIZED, Some(OK));
    wait_for_response(&cluster, &tokens[1], OK, Some(UNAUTHORIZED));

    // Revoke the second token while n3 is down, and start n3 alone. It keeps serving monitoring and
    // node certificates, but no data to any token, even after `node resume`.
    cluster.nodes[2].terminate();
    tokens[1].revoke(&cluster);
    cluster.nodes[..2].iter().for_each(NodeProcess::pause);
    start_and_wait_for_port(&mut cluster.nodes[2]);
    let alone = &cluster.nodes[2];
    wait_until("n3 stops waiting for a majority", WAIT_TIMEOUT, || {
        let response = tokens[1].read_key_with_token(&cluster, alone, &runtime);
        assert!(!response.starts_with(OK), "{response}");
        if response.contains(STALE_PERMISSIONS_WARNING) { Ok(()) } else { Err(response) }
    });
    for path in ["/metrics", "/v1/admin/status"] {
        let response = tokens[2].get(&cluster, alone, &runtime, path);
        assert!(response.starts_with(OK), "{path}: {response}");
    }
    assert_eq!(run_with_node_certificate(alone, alone, &["node", "resume"]).0, 0);
    assert_eq!(run_with_node_certificate(alone, alone, &["get", "k", "-r", "1"]).1, "v");
    assert_rejects_everything_but_monitoring(&cluster, &tokens[1], &runtime);
    let wait_warning = |expected: bool| {
        let node = &cluster.nodes[2];
        wait_until(
            &format!("the presence of the status warning is {expected}"),
            WAIT_TIMEOUT,
            || {
                let (_, status, stderr) =
                    run_with_node_certificate(node, node, &["status", "-v", "--output", "json"]);
                let is_reported =
                    !status.is_empty() && node.read_log().contains(STALE_PERMISSIONS_WARNING);
                let is_match =
                    is_reported && status.contains(STALE_PERMISSIONS_WARNING) == expected;
                if is_match { Ok(()) } else { Err(status + &stderr) }
            },
        );
    };
    wait_warning(true);
    cluster.nodes[0].resume();
    wait_for_response(&cluster, &tokens[1], UNAUTHORIZED, Some(OK));
    wait_for_response(&cluster, &tokens[2], OK, Some(UNAUTHORIZED));
    wait_warning(false);
}

/// Asserts that n3 rejects `token` on every interface, because its permissions may be stale.
fn assert_rejects_everything_but_monitoring(
    cluster: &Cluster,
    token: &AdminToken,
    runtime: &Runtime,
) {
    let node = &cluster.nodes[2];
    for path in ["/kv/k?read_quorum=1", "/v1/admin/backup-schedules"] {
        let response = token.get(cluster, node, runtime, path);
        assert!(response.contains(STALE_PERMISSIONS_WARNING), "{path}: {response}");
    }
    assert!(token.get(cluster, node, runtime, "/readyz").starts_with(UNAVAILABLE));
    for command in ["GET k", "SET k w", "SUBSCRIBE c", "PSUBSCRIBE *", "PUBLISH c m"] {
        let replies = token.run_redis_command(node, runtime, command);
        assert!(replies.contains(STALE_PERMISSIONS_WARNING), "{command}: {replies}");
    }
    let ca = node.spec.data_dir.join("keys/ca.pem");
    for command in [
        "get k -r 1",
        "put k w -w 1",
        "watch --keyspace default k",
        "scan",
        "inspect k",
        "user list",
    ] {
        let mut cli = node.spec.cli_command();
        cli.env("COTERIE_TOKEN", &token.secret).arg("--ca").arg(&ca).arg("--timeout=1s");
        let (code, out, error) = run_with_timeout(cli.args(command.split(' ')), b"", WAIT_TIMEOUT);
        assert!(code != 0 && error.contains(STALE_PERMISSIONS_WARNING), "{command}: {out}{error}");
    }
}

/// A secure cluster that stores the key `k`, and whose third node has a simulated disk.
struct DiskFaultTestbed {
    cluster: Cluster,
    disk: FaultyDisk,
    runtime: Runtime,
}

impl DiskFaultTestbed {
    /// After a failure, the third node backs off as if it had already restarted `restarts` times.
    fn start(restarts: u32) -> Self {
        let mut cluster = Cluster::prepare(3, &[]);
        let variable = ("_COTERIE_RESTARTS".to_owned(), restarts.to_string());
        cluster.nodes[2].spec.environment.push(variable);
        let disk = FaultyDisk::attach(&mut cluster.nodes[2].spec, false);
        let cluster = start_prepared_cluster_securely(cluster);
        let healthy = &cluster.nodes[0];
        assert_eq!(run_with_node_certificate(healthy, healthy, &["put", "k", "v", "-w", "3"]).0, 0);
        DiskFaultTestbed { cluster, disk, runtime: Runtime::new().expect("a runtime") }
    }

    /// Creates a token, and waits until the third node accepts it.
    fn create_token(&self) -> AdminToken {
        let token = AdminToken::create(&self.cluster);
        self.wait_for_response(&token, "/kv/k", OK, "");
        token
    }

    /// Requests `path` from the third node, and returns the raw HTTP response. The response is empty
    /// while the node restarts.
    fn get(&self, token: &AdminToken, path: &str) -> String {
        let get = || token.get(&self.cluster, &self.cluster.nodes[2], &self.runtime, path);
        std::panic::catch_unwind(std::panic::AssertUnwindSafe(get)).unwrap_or_default()
    }

    fn wait_for_response(&self, token: &AdminToken, path: &str, status: &str, text: &str) {
        wait_until(&format!("the response to {path} is {status}"), WAIT_TIMEOUT, || {
            let response = self.get(token, path);
            let is_match = response.starts_with(status) && response.contains(text);
            if is_match { Ok(()) } else { Err(response) }
        });
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "disk faults need LD_PRELOAD")]
fn failed_node_stops_serving_data_when_a_token_is_revoked() {
    let testbed = DiskFaultTestbed::start(3);
    let healthy = &testbed.cluster.nodes[0];
    let [kept, revoked] = [(); 2].map(|()| testbed.create_token());

    // Fail the WAL first. If a leader failed during the revocation, its outcome would be unknown.
    testbed.disk.inject_fault("eio", "sync wal/");
    assert_eq!(run_with_node_certificate(healthy, healthy, &["put", "k", "w"]).0, 0);
    testbed.wait_for_response(&kept, "/readyz", UNAVAILABLE, "nput/output error");
    // Without free space, the node postpones its restart.
    testbed.disk.inject_fault("size", "1");
    revoked.revoke(&testbed.cluster);
    for path in ["/kv/k", "/v1/admin/backup-schedules"] {
        testbed.wait_for_response(&revoked, path, UNAVAILABLE, "nput/output error");
    }
    for path in ["/v1/admin/status", "/metrics"] {
        testbed.wait_for_response(&kept, path, OK, "");
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "disk faults need LD_PRELOAD")]
fn revoked_token_is_rejected_on_a_full_disk_and_after_space_is_freed() {
    let testbed = DiskFaultTestbed::start(0);
    let healthy = &testbed.cluster.nodes[0];
    let [kept, revoked] = [(); 2].map(|()| testbed.create_token());

    testbed.disk.inject_fault("size", "1");
    wait_until("the disk is full", WAIT_TIMEOUT, || {
        let status = testbed.get(&kept, "/v1/admin/status").replace(' ', "");
        if status.contains(r#""disk_full":true"#) { Ok(()) } else { Err(status) }
    });
    // A leader with a full disk may step down during the revocation, whose outcome is then unknown.
    // Check the effect of the command instead of its exit code.
    wait_until("a healthy node rejects the token", WAIT_TIMEOUT, || {
        let output = run_with_node_certificate(healthy, healthy, &["token", "drop", &revoked.id]);
        let response = revoked.read_key_with_token(&testbed.cluster, healthy, &testbed.runtime);
        if response.starts_with(UNAUTHORIZED) { Ok(()) } else { Err((output, response)) }
    });
    // The node either stores the revocation in a preallocated WAL segment, or stops serving data.
    wait_until("the node with the full disk rejects the token", WAIT_TIMEOUT, || {
        let response = testbed.get(&revoked, "/kv/k");
        let reasons = [UNAUTHORIZED, OUTDATED_PERMISSIONS_ERROR, "No space left on device"];
        let is_rejected = reasons.iter().any(|reason| response.contains(reason));
        if is_rejected { Ok(()) } else { Err(response) }
    });

    testbed.disk.clear_fault("size");
    testbed.wait_for_response(&kept, "/kv/k", OK, "");
    wait_until("the node has stored the revocation", WAIT_TIMEOUT, || {
        let response = testbed.get(&revoked, "/kv/k");
        assert!(!response.starts_with(OK), "{response}");
        if response.starts_with(UNAUTHORIZED) { Ok(()) } else { Err(response) }
    });
}

#[test]
fn deny_list_survives_restart_and_works_without_majority() {
    let mut cluster = start_prepared_cluster_securely(Cluster::prepare(3, &[]));
    let runtime = Runtime::new().expect("a runtime");
    let run = |cluster: &Cluster, command: &str| {
        let node = &cluster.nodes[0];
        let (code, out, stderr) =
            run_with_node_certificate(node, node, &command.split(' ').collect::<Vec<_>>());
        assert_eq!(code, 0, "{command}: {out} {stderr}");
        out
    };
    run(&cluster, "put k v -w 3");
    let token = AdminToken::create(&cluster);
    let wait_for_response = |cluster: &Cluster, node: usize, expected: &str, forbidden: &str| {
        wait_until(&format!("the response is {expected}"), WAIT_TIMEOUT, || {
            let response = token.read_key_with_token(cluster, &cluster.nodes[node], &runtime);
            assert!(!response.starts_with(forbidden), "{response}");
            if response.starts_with(expected) { Ok(()) } else { Err(response) }
        });
    };
    let output = run(&cluster, "node deny node n3");
    assert_eq!(output, "n1: node n3 is denied\nn2: node n3 is denied\n");
    run(&cluster, "node allow node n3");
    run(&cluster, "node deny user admin");
    (0..3).for_each(|node| wait_for_response(&cluster, node, FORBIDDEN, OK));
    run(&cluster, "node allow user admin");
    (0..3).for_each(|node| wait_for_response(&cluster, node, OK, FORBIDDEN));

    let output = run(&cluster, "node deny user admin --member n1");
    assert!(output.starts_with("n1: user admin is denied"), "{output}");
    wait_for_response(&cluster, 0, FORBIDDEN, OK);
    wait_for_response(&cluster, 1, OK, FORBIDDEN);

    run(&cluster, "node deny node n3 --member n1");
    let [first, second, third] = &cluster.nodes[..] else { panic!("three nodes") };
    let (code, _, stderr) = run_with_node_certificate(third, first, &["get", "k"]);
    assert!(code != 0 && stderr.contains("log in"), "{stderr}");
    assert_eq!(run_with_node_certificate(third, second, &["get", "k"]).0, 0);
    wait_until("n1 and n3 are disconnected", WAIT_TIMEOUT, || {
        let (_, status, stderr) = run_with_node_certificate(first, first, &["status", "--verbose"]);
        let is_reported = status.contains("access to this node is denied for user admin, node n3");
        if is_reported && status.contains("not connected") { Ok(()) } else { Err(status + &stderr) }
    });

    // The deny list must survive a restart, and must be editable without a majority.
    cluster.nodes[0].terminate();
    start_and_wait_for_port(&mut cluster.nodes[0]);
    wait_for_response(&cluster, 0, FORBIDDEN, OK);
    cluster.nodes[1..].iter_mut().for_each(NodeProcess::kill);
    let first = &cluster.nodes[0];
    let (code, out, stderr) =
        run_with_node_certificate(first, first, &["node", "allow", "user", "admin"]);
    assert_eq!((code, out.as_str()), (1, "n1: user admin is allowed again\n"), "{stderr}");
    assert!(stderr.contains("n2: ") && stderr.contains("n3: "), "{stderr}");
    wait_for_response(&cluster, 0, OK, FORBIDDEN);
}

#[test]
fn privileged_call_is_rejected_before_node_joins() {
    let mut cluster = Cluster::prepare(1, &[]);
    // Configure the node with a seed address that never responds, so that it never finishes joining
    // a cluster.
    cluster.nodes[0].spec.seeds.push(free_address());
    start_and_wait_for_port(&mut cluster.nodes[0]);
    // Send only the headers of a privileged call, and expect an immediate rejection. The node does
    // not know any permissions yet. If it let the headers pass unchecked now, a client could bypass
    // authorization by withholding the body until the node has joined.
    let head = "POST /coterie.v1.Admin/CreateToken HTTP/1.1\r\nhost: coterie-node\r\n\
                content-type: application/grpc\r\ncontent-length: 9\r\n\r\n";
    let mut stream = TcpStream::connect(cluster.nodes[0].spec.client_address).expect("a node");
    stream.set_read_timeout(Some(HTTP_TIMEOUT)).expect("a socket");
    stream.write_all(head.as_bytes()).expect("sent");
    let mut response = [0; 1024];
    let length = stream.read(&mut response).expect("a response before the body is sent");
    let response = String::from_utf8_lossy(&response[..length]);
    assert!(response.contains("grpc-status: 14"), "{response}");
}
