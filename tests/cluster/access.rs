//! Authorization: calls every endpoint as every kind of user. The test fails if an endpoint is
//! missing from the tables in the `calls` module.

pub(crate) mod calls;

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::io::{self, Write};
use std::path::PathBuf;
use std::pin::Pin;
use std::process::Stdio;

use axum::body::Body;
use bytes::Bytes;
use coterie_client::{Client, Condition};
use coterie_proto::v1;
use coterie_test_support::binary::coterie_command;
use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_for, wait_until,
};
use futures_util::stream;
use hyper::body::{Body as _, Incoming};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use ring::digest::{SHA256, digest};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use self::calls::{
    ALL, AccessCase, QUORUM, READ_ALL, SIBLINGS, STRONG, all_access_cases, data, grpc,
    served_routes,
};
use crate::enrollment::assert_node_refuses_to_start_in_plaintext;
use crate::strong::idempotency::new_key;
use crate::tls::{TlsFiles, connect_tls, create_certificates};

/// A raw HTTP/2 connection to a node, for both gRPC and HTTP requests.
pub(crate) struct RawConnection(http2::SendRequest<Body>);

impl RawConnection {
    pub(crate) async fn open(node: &NodeProcess, ca: &str) -> RawConnection {
        let stream = connect_tls(node.spec.client_address, ca, None).await;
        let mut builder = http2::Builder::new(TokioExecutor::new());
        // Use small HTTP/2 flow-control windows, so that the node cannot send much of a streaming
        // response before the client reads it.
        builder.initial_stream_window_size(1 << 16).initial_connection_window_size(1 << 16);
        let (sender, connection) = builder.handshake(TokioIo::new(stream)).await.expect("HTTP/2");
        tokio::spawn(connection);
        RawConnection(sender)
    }

    /// Sends the request of `case`, authenticated with `token`.
    async fn send(&mut self, case: &AccessCase, token: &str) -> hyper::Response<Incoming> {
        self.send_with_body(case, token, Body::from(case.body.clone())).await
    }

    async fn send_with_body(
        &mut self,
        case: &AccessCase,
        token: &str,
        body: Body,
    ) -> hyper::Response<Incoming> {
        let uri = format!("https://coterie-node{}", case.path);
        let kind = if is_grpc_case(case) { "application/grpc" } else { "application/json" };
        let mut request = hyper::Request::builder().method(case.method).uri(uri);
        request = request.header("content-type", kind);
        if !token.is_empty() {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        let request = request.body(body).expect("a request");
        self.0.ready().await.expect("a connection");
        self.0.send_request(request).await.expect("receive a response")
    }

    /// Makes an unauthenticated gRPC call and returns its final status.
    pub(crate) async fn unauthenticated_grpc_status(&mut self, case: &AccessCase) -> String {
        let (head, mut body) = self.send(case, "").await.into_parts();
        if let Some(status) = head.headers.get("grpc-status") {
            return status.to_str().expect("a number").to_owned();
        }
        loop {
            if let Err(status) = next_chunk(&mut body).await {
                return status;
            }
        }
    }

    /// Returns the error code if the request fails authentication or authorization, or else an
    /// empty string.
    async fn auth_error_code_for(&mut self, case: &AccessCase, token: &str) -> &'static str {
        let response = match token {
            // Send a request body that never ends. The node must reject an unauthenticated request
            // without reading its body. Otherwise, any client could exhaust the node's memory.
            "" if !case.allowed.contains("nobody") => {
                let endless = Body::from_stream(stream::pending::<io::Result<Bytes>>());
                self.send_with_body(case, token, endless).await
            }
            _ => self.send(case, token).await,
        };
        let (head, mut body) = response.into_parts();
        let status_text = match head.headers.get("grpc-status") {
            Some(status) => String::from_utf8_lossy(status.as_bytes()).into_owned(),
            None if is_grpc_case(case) => {
                next_chunk(&mut body).await.unwrap_or_else(|status| status)
            }
            None => head.status.as_str().to_owned(),
        };
        match status_text.as_str() {
            "16" | "401" => "unauthenticated",
            "7" | "403" => "permission_denied",
            _ => "",
        }
    }
}

fn is_grpc_case(case: &AccessCase) -> bool {
    case.path.starts_with("/coterie.") || case.path.starts_with("/grpc.")
}

/// Returns the next chunk of a gRPC response, or the final status as the error.
async fn next_chunk(body: &mut Incoming) -> Result<String, String> {
    let frame = poll_fn(|context| Pin::new(&mut *body).poll_frame(context)).await;
    match frame.expect("a status").expect("a connection").into_data() {
        Ok(data) => Ok(String::from_utf8_lossy(&data).into_owned()),
        Err(frame) => {
            let trailers = frame.into_trailers().expect("data or trailers");
            Err(trailers["grpc-status"].to_str().expect("a number").to_owned())
        }
    }
}

/// A CLI user with a separate configuration directory.
pub(crate) struct CliUser<'c> {
    pub(crate) home: PathBuf,
    pub(crate) cluster: &'c Cluster,
}

impl CliUser<'_> {
    /// Runs a command with `input` on stdin. Returns its exit code, stdout and stderr.
    pub(crate) fn try_run(&self, args: &str, input: &str) -> (i32, String, String) {
        let node = self.cluster.nodes[0].spec.client_address.to_string();
        let mut command = coterie_command();
        if !args.starts_with("--node ") {
            command.args(["--node", &node]);
        }
        command.args(args.split(' '));
        command.env("XDG_CONFIG_HOME", &self.home);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("the coterie binary runs");
        let _ignored_if_exited = child.stdin.take().expect("a pipe").write_all(input.as_bytes());
        let output = child.wait_with_output().expect("wait for the command");
        let text = |bytes| String::from_utf8(bytes).expect("text").trim_end().to_owned();
        let code = output.status.code().expect("an exit code");
        (code, text(output.stdout), text(output.stderr))
    }

    /// Runs a command that must succeed with an empty stderr, and returns its stdout.
    #[track_caller]
    pub(crate) fn run(&self, args: &str) -> String {
        let (code, out, err) = self.try_run(args, "");
        assert!(code == 0 && err.is_empty(), "{args}: {code} {out} {err}");
        out
    }

    /// Runs a command that must fail with the given exit code and message.
    #[track_caller]
    fn run_expecting_failure(&self, args: &str, code: i32, reason: &str) {
        let (exit, out, err) = self.try_run(args, "");
        assert!(exit == code && err.contains(reason), "{args}: {exit} {out} {err}");
    }
}

#[test]
fn every_endpoint_enforces_permissions() {
    let mut cluster = Cluster::prepare(1, &["--partitions=8", "--max-watches=2"]);
    let TlsFiles { ca, node_args } = create_certificates(&cluster);
    let node = &mut cluster.nodes[0];
    node.spec.arguments.extend(node_args);
    node.start();
    wait_until("the node serves", WAIT_TIMEOUT, || {
        match run_coterie_cli(node, &["--ca", &ca, "status"]) {
            (0, ..) => Ok(()),
            other => Err(other),
        }
    });
    let cli_user = |name| CliUser { home: cluster.root.path().join(name), cluster: &cluster };
    let admin = cli_user("admin");
    // Enable authentication, then check every endpoint as every user.
    enable_authentication(&admin, &cli_user("stranger"), &ca);
    let token = admin.run("token create root --expires 1d");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let address = cluster.nodes[0].spec.client_address.to_string();
        let client = |token: &str| {
            Client::builder().nodes([&address]).ca(&ca).token(token).connect().expect("a client")
        };
        let root = client(&token);
        let mut tokens = create_test_users(&root).await;
        tokens.insert("root", token.clone());
        let mut connection = RawConnection::open(&cluster.nodes[0], &ca).await;
        check_endpoint_permissions(&mut connection, &tokens).await;
        check_sessions_are_per_user(&mut connection, &tokens).await;
        check_idempotency_keys_are_per_user(&mut connection, &tokens).await;
        check_idempotency_keys_are_not_inherited(&mut connection, &root).await;
        check_token_revocation_ends_streams(&mut connection, &root, client).await;
        check_transaction_permissions(&root, client).await;
        check_deny_list(&root, client).await;
    });
    check_login_and_rotation(&admin, &cli_user("reader"), &ca);
    // Once the cluster is secure, a node must refuse to start with options that would allow
    // plaintext connections.
    let node = &mut cluster.nodes[0];
    node.terminate();
    node.spec.arguments.push("--tls=optional".to_owned());
    assert_node_refuses_to_start_in_plaintext(node, "without --tls optional");
    node.spec.arguments.truncate(1);
    assert_node_refuses_to_start_in_plaintext(node, "--tls-cert");
}

#[test]
fn cluster_with_operator_certificates_is_secure_from_first_start() {
    let mut cluster = Cluster::prepare(2, &["--secure"]);
    let TlsFiles { ca, node_args } = create_certificates(&cluster);
    for node in &mut cluster.nodes {
        node.spec.arguments.extend(node_args.iter().cloned());
        node.start();
    }
    let cli_user = |name| CliUser { home: cluster.root.path().join(name), cluster: &cluster };
    let typed = |text: &str| text.trim().strip_prefix("coterie ").map(str::to_owned);
    let command = wait_for("the bootstrap node logs the login command", WAIT_TIMEOUT, || {
        let log = cluster.nodes[0].read_log();
        let command = log.lines().find(|line| line.ends_with("--login")).and_then(typed);
        command.ok_or(log)
    });
    cli_user("stranger").run_expecting_failure(
        &format!("--ca {ca} get k"),
        7,
        "log in with `coterie login`",
    );
    let admin = cli_user("admin");
    let login = typed(&admin.run(&command)).expect("a command");
    admin.run(&login);
    let other = cluster.nodes[1].spec.client_address;
    wait_until("another node joins and knows the user", WAIT_TIMEOUT, || {
        match admin.try_run(&format!("--node {other} whoami"), "") {
            (0, who, _) if who == "admin: admin" => Ok(()),
            rejected => Err(rejected),
        }
    });
}

/// Creates an administrator while authentication is off, logs in, and enables authentication.
fn enable_authentication(admin: &CliUser<'_>, anonymous: &CliUser<'_>, ca: &str) {
    let run_unauthenticated = |args: &str| anonymous.run(&format!("--ca {ca} {args}"));
    let strong = format!("{STRONG} --mode strong");
    let siblings = format!("{SIBLINGS} --merge siblings");
    let quorum = format!("{QUORUM} --feed-retention 1h");
    for keyspace in ["spare", &quorum, &strong, &siblings] {
        run_unauthenticated(&format!("keyspace create {keyspace}"));
    }
    assert_eq!(run_unauthenticated("user create root --role admin"), "root: admin");
    let code = extract_login_code(&run_unauthenticated("token create root --login"));
    anonymous.run_expecting_failure(&format!("--ca {ca} cluster secure --yes"), 1, "log in");

    let fingerprint = sha256_hex(&CertificateDer::from_pem_file(ca).expect("PEM")).to_uppercase();
    let other = format!("login --ca-fingerprint {}", "0".repeat(64));
    admin.run_expecting_failure(&other, 1, "no CA certificate with this fingerprint");
    let login = format!("login --ca-fingerprint {fingerprint}");
    let (exit, out, err) = admin.try_run(&login, &code);
    assert!(exit == 0 && out.starts_with("logged in as root"), "{exit} {out} {err}");
    admin.run_expecting_failure(&format!("login --code {code}"), 2, "already used");
    assert_eq!(admin.run("whoami"), "root: admin");

    admin.run_expecting_failure("cluster secure", 2, "pass --yes");
    admin.run("cluster secure --yes");
    admin.run_expecting_failure("user create localhost", 2, "reserved for node certificates");
    anonymous.run_expecting_failure(&format!("--ca {ca} get k"), 7, "log in with `coterie login`");
}

/// Creates all users except the administrator, and returns their tokens.
async fn create_test_users(root: &Client) -> BTreeMap<&'static str, String> {
    let grants = |permissions: &[&str], prefix: &str| -> Vec<v1::Grant> {
        let grant = |permission: &&str| {
            [QUORUM, STRONG, SIBLINGS].map(|keyspace| v1::Grant {
                permission: v1::Permission::named(permission).into(),
                keyspace: keyspace.to_owned(),
                prefix: prefix.to_owned(),
            })
        };
        permissions.iter().flat_map(grant).collect()
    };
    let spare = v1::Grant { keyspace: "spare".to_owned(), ..grants(&["admin"], "").remove(0) };
    let admin = root.admin();
    for (role, grant) in [
        ("loads", grants(&["write"], "")),
        ("users-alone", grants(&["read", "write"], "user:")),
        ("keeps", [grants(&["admin"], ""), vec![spare]].concat()),
    ] {
        let name = role.to_owned();
        let revoke = Vec::new();
        let request = v1::ChangeRoleRequest { name, create: true, grant, revoke };
        admin.send(request).await.expect("a role");
    }
    let mut tokens = BTreeMap::new();
    for (user, role) in [
        ("loader", "loads"),
        ("reader", "reader"),
        ("writer", "writer"),
        ("prefixed", "users-alone"),
        ("keeper", "keeps"),
        ("observer", "observer"),
        ("operator", "operator"),
    ] {
        let name = user.to_owned();
        let grant = vec![role.to_owned()];
        let revoke = Vec::new();
        let request = v1::ChangeUserRequest { name, create: true, grant, revoke };
        admin.send(request).await.expect("a user");
        tokens.insert(user, create_token(root, user).await.secret);
    }
    tokens
}

async fn create_token(root: &Client, user: &str) -> v1::NewToken {
    let request = v1::CreateTokenRequest { user: user.to_owned(), ..Default::default() };
    root.admin().send(request).await.expect("a token")
}

async fn check_endpoint_permissions(
    connection: &mut RawConnection,
    tokens: &BTreeMap<&str, String>,
) {
    let rows = all_access_cases();
    let known: BTreeSet<&str> = rows.iter().map(|case| &*case.route).collect();
    let served = served_routes();
    assert!(
        served.iter().any(|path| path == "/metrics"),
        "cannot parse the routes from the router's source"
    );
    let missing: Vec<&String> = served.iter().filter(|path| !known.contains(&***path)).collect();
    assert!(
        missing.is_empty(),
        "add the allowed users for {missing:?} to the tables in access/calls.rs"
    );
    let mut failures = Vec::new();
    for case in &rows {
        for user in ALL.split(' ') {
            let expected = match case.allowed.split(' ').any(|allowed| allowed == user) {
                true => "",
                false if user == "nobody" => "unauthenticated",
                false => "permission_denied",
            };
            let found = connection
                .auth_error_code_for(case, tokens.get(user).map_or("", |token| token))
                .await;
            if found != expected {
                let AccessCase { method, path, .. } = case;
                failures.push(format!(
                    "{method} {path} as {user}: got {found:?}, expected {expected:?}"
                ));
            }
        }
    }
    assert!(
        failures.is_empty(),
        "{} authorization checks failed:\n{}",
        failures.len(),
        failures.join("\n")
    );
}

/// Checks that each operation of a transaction needs only the permissions for its own key.
async fn check_transaction_permissions(root: &Client, client: impl Fn(&str) -> Client) {
    let grant = vec!["reader".to_owned(), "users-alone".to_owned()];
    let name = "clerk".to_owned();
    let request = v1::ChangeUserRequest { name, create: true, grant, revoke: Vec::new() };
    root.admin().send(request).await.expect("a user");
    // This user reads all keys, and writes only those with the prefix `user:`.
    let clerk = client(&create_token(root, "clerk").await.secret).keyspace(STRONG);
    let checked = || clerk.transact().put("user:t", "1").check("other", Condition::Absent);
    checked().read("other").await.expect("the other key is only read");
    let prefixed = client(&create_token(root, "prefixed").await.secret).keyspace(STRONG);
    for denied in [
        checked().put("other", "1"),
        checked().delete("other"),
        checked().expires_at_ms("other", None),
        prefixed.transact().put("user:t", "1").check("other", Condition::Absent),
    ] {
        assert_eq!(denied.await.expect_err("denied").code(), "permission_denied");
    }
}

/// Checks that two users with the same session ID do not share sequence numbers or cached
/// responses.
async fn check_sessions_are_per_user(
    connection: &mut RawConnection,
    tokens: &BTreeMap<&str, String>,
) {
    // Each case lists the user, the key, the session's sequence number, its acknowledged sequence
    // number, and whether the write must be rejected.
    let cases = [
        ("root", "user:{q}boss", 1, 0, false),
        ("root", "user:{q}boss", 1, 0, false),
        ("root", "user:{q}x", 1, 0, true),
        ("prefixed", "user:{q}x", 1, 0, false),
        ("prefixed", "user:{q}x", 60, 59, false),
        ("root", "user:{q}boss", 2, 1, false),
    ];
    for (user, key, sequence, acknowledged, is_rejected) in cases {
        let client = "00112233aabbccdd".to_owned();
        let request = v1::PutRequest {
            return_previous: true,
            keyspace: STRONG.to_owned(),
            key: key.to_owned(),
            data: data(),
            session: Some(v1::Session {
                client,
                started_ms: 1,
                sequence,
                acknowledged_sequence: acknowledged,
            }),
            ..Default::default()
        };
        let case = grpc("coterie.v1.Kv/Put", &request, READ_ALL);
        let response = connection.send(&case, &tokens[user]).await;
        // A gRPC error response has no body and carries `grpc-status` in its headers. A successful
        // response carries `grpc-status` in its trailers instead, so the header is absent.
        let status = response.headers().get("grpc-status");
        let rejected = is_rejected.then_some("9");
        let status_text = status.map(|status| status.to_str().expect("a number"));
        assert_eq!(status_text, rejected, "{user} {key} {sequence}");
    }
}

/// Checks that a request with another user's idempotency key is neither a retry nor a reuse.
async fn check_idempotency_keys_are_per_user(
    connection: &mut RawConnection,
    tokens: &BTreeMap<&str, String>,
) {
    let idempotency_key = new_key();
    let cases = [("root", "a", 200), ("root", "b", 409), ("prefixed", "b", 200)];
    for (user, key, status) in cases {
        let actual = delete_once(connection, &tokens[user], &idempotency_key, key).await;
        assert_eq!(actual, status, "{user} {key}");
    }
}

/// Checks that a dropped user's idempotency key and session are rejected for a new user with the
/// same name.
async fn check_idempotency_keys_are_not_inherited(connection: &mut RawConnection, root: &Client) {
    const USER: &str = "recreated";
    let idempotency_key = new_key();
    for status in [200, 409] {
        let grant = vec!["writer".to_owned()];
        let name = USER.to_owned();
        let request = v1::ChangeUserRequest { name, create: true, grant, revoke: Vec::new() };
        root.admin().send(request).await.expect("a user");
        for _attempt in 0..2 {
            let token = create_token(root, USER).await.secret;
            assert_eq!(delete_once(connection, &token, &idempotency_key, "a").await, status);
            assert_eq!(delete_once(connection, &token, &new_key(), "a").await, 200);
            let session = ("coterie-session", "00000000000000ab@1/1");
            assert_eq!(delete_with_header(connection, &token, session, "a").await, status);
        }
        root.admin().send(v1::DropUserRequest { name: USER.to_owned() }).await.expect("dropped");
    }
}

/// Sends a delete with an idempotency key, and returns the HTTP status.
async fn delete_once(
    connection: &mut RawConnection,
    token: &str,
    idempotency_key: &str,
    key: &str,
) -> u16 {
    delete_with_header(connection, token, ("idempotency-key", idempotency_key), key).await
}

async fn delete_with_header(
    connection: &mut RawConnection,
    token: &str,
    (name, value): (&str, &str),
    key: &str,
) -> u16 {
    let uri = format!("https://coterie-node/v1/kv/{STRONG}/user:once-{key}?timeout=30s");
    let request = hyper::Request::delete(uri)
        .header("authorization", format!("Bearer {token}"))
        .header(name, value)
        .body(Body::empty())
        .expect("a request");
    connection.0.ready().await.expect("a connection");
    let response = connection.0.send_request(request).await.expect("receive a response");
    response.status().as_u16()
}

/// Revokes a token while a scan, a watch and a pipeline are using it, and checks that all three
/// fail. Also checks the per-user watch limit: the node allows two watches in total
/// (`--max-watches=2`), and a single user may open only one of them.
async fn check_token_revocation_ends_streams(
    connection: &mut RawConnection,
    root: &Client,
    client: impl Fn(&str) -> Client,
) {
    for number in 0..6 {
        let value = "x".repeat(1 << 19);
        root.keyspace(QUORUM).put(format!("large-{number}"), value).await.expect("written");
    }
    let created = create_token(root, "reader").await;
    let reader = client(&created.secret);
    let mut watch = reader.keyspace(STRONG).watch().await.expect("a watch");
    let get = || reader.keyspace(QUORUM).get("large-0");
    assert!(get().await.expect("the reader may read").is_some());
    let rejected =
        reader.keyspace(QUORUM).put("k", "v").await.expect_err("the reader must not write");
    assert_eq!(rejected.code(), "permission_denied", "{rejected}");
    assert!(get().await.expect("a rejection must not affect other calls").is_some());
    let request = v1::WatchRequest { keyspace: STRONG.to_owned(), ..Default::default() };
    let another =
        connection.send(&grpc("coterie.v1.Kv/Watch", &request, READ_ALL), &created.secret).await;
    let status_text = another
        .headers()
        .get("grpc-message")
        .expect("the second watch is rejected")
        .to_str()
        .expect("text");
    assert!(
        status_text.contains("is%20using%201%20of%20the%202%20slots")
            && status_text.contains("reader"),
        "{status_text}"
    );
    assert!(status_text.contains("2%20slots%20that%20--max-watches%20allows"), "{status_text}");
    root.keyspace(STRONG).watch().await.expect("another user can still watch");
    let request = v1::ListRequest { keyspace: QUORUM.to_owned(), ..Default::default() };
    let scan = grpc("coterie.v1.Kv/Scan", &request, READ_ALL);
    let mut scan = connection.send(&scan, &created.secret).await.into_body();
    next_chunk(&mut scan).await.expect("the scan starts");

    // Revoke the token. All three streams must fail.
    let id = created.info.unwrap_or_default().id;
    root.admin().send(v1::DropTokenRequest { id }).await.expect("dropped");
    let rejected = get().await.expect_err("the pipeline must fail after revocation");
    assert_eq!(rejected.code(), "unauthenticated", "{rejected}");
    // The node rechecks a watch's token when there is an event to deliver, so write a key to
    // trigger the check.
    root.keyspace(STRONG).put("k", "secret").await.expect("written");
    let ended = loop {
        match watch.next().await {
            Ok(changes) => {
                assert_eq!(changes.events, [], "no events may be delivered after revocation")
            }
            Err(error) => break error,
        }
    };
    assert_eq!(ended.code(), "unauthenticated", "{ended}");
    let status = loop {
        if let Err(status) = next_chunk(&mut scan).await {
            break status;
        }
    };
    assert_eq!(status, "16", "the scan must fail after revocation");
}

/// Tests the node's deny list, first with an entry for a user and then with an entry for a token.
/// Adding the entry must make an open watch and new requests fail. Requests must succeed again once
/// the entry is removed.
async fn check_deny_list(root: &Client, client: impl Fn(&str) -> Client) {
    let created = create_token(root, "reader").await;
    let reader = client(&created.secret);
    let id = created.info.unwrap_or_default().id;
    let deny = async |kind: &str, name: &str, allow| {
        let identity_kind = v1::IdentityKind::named(kind).into();
        let name = name.to_owned();
        root.admin()
            .send(v1::DenyRequest { identity_kind, name, allow })
            .await
            .expect("the deny request succeeds")
            .node
    };
    for (kind, name) in [("user", "reader"), ("token", &*id)] {
        let mut watch = reader.keyspace(STRONG).watch().await.expect("a watch");
        assert_eq!(deny(kind, name, false).await, "n1");
        let error = watch.next().await.expect_err("the watch must fail");
        assert_eq!(error.code(), "permission_denied", "{error}");
        let rejected = reader
            .admin()
            .send(v1::WhoAmIRequest {})
            .await
            .expect_err("a denied user must be rejected");
        assert!(
            rejected
                .to_string()
                .contains("user \"reader\" or its token is on this node's deny list"),
            "{rejected}"
        );
        deny(kind, name, true).await;
        reader.admin().send(v1::WhoAmIRequest {}).await.expect("served again");
    }
}

/// Tests logging in and out as a non-administrator, and replacing a token that the CLI reads from a
/// file.
fn check_login_and_rotation(admin: &CliUser<'_>, reader: &CliUser<'_>, ca: &str) {
    let code = extract_login_code(&admin.run("token create reader --login"));
    reader.run(&format!("--ca {ca} login --code {code}"));
    assert_eq!(reader.run("whoami"), "reader: reader");
    reader.run_expecting_failure("put k v", 7, "may not write");
    reader.run_expecting_failure("user list", 7, "may not administer the cluster");
    let (exit, out, err) = reader.try_run("status", "");
    let is_healthy = exit == 0 && out.contains("CLIENT ADDRESS") && !out.contains("refilling");
    assert!(is_healthy && err.contains("requires the observe permission"), "{exit} {out} {err}");
    assert_eq!(reader.run("logout"), "logged out");
    reader.run_expecting_failure(&format!("--ca {ca} whoami"), 7, "coterie login");

    let file = reader.home.join("token");
    let old = admin.run("token create reader");
    std::fs::write(&file, &old).expect("written");
    let who = format!("--ca {ca} --token-file {} whoami", file.display());
    assert_eq!(reader.run(&who), "reader: reader");
    let new = admin.run(&format!("token rotate {}", &sha256_hex(old.as_bytes())[..8]));
    reader.run_expecting_failure(&who, 7, "invalid token");
    std::fs::write(&file, new).expect("written");
    assert_eq!(reader.run(&who), "reader: reader");
}

/// Extracts the login code from a `coterie login` command.
pub(crate) fn extract_login_code(command: &str) -> String {
    assert!(command.starts_with("coterie login 127.0.0.1:"), "{command}");
    command.rsplit(' ').next().unwrap_or_default().to_owned()
}

fn sha256_hex(bytes: &[u8]) -> String {
    digest(&SHA256, bytes).as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}
