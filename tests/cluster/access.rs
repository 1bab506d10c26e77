//! Who may do what: every call of every interface, made by every kind of user. A call that is
//! missing from the tables in `calls` fails the test.

pub(crate) mod calls;

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::io::{self, Write};
use std::path::PathBuf;
use std::pin::Pin;
use std::process::{Command, Stdio};

use axum::body::Body;
use bytes::Bytes;
use coterie::Client;
use coterie::proto::v1;
use futures_util::stream;
use hyper::body::{Body as _, Incoming};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use ring::digest::{SHA256, digest};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use self::calls::{ALL, QUORUM, READ_ALL, Row, SIBLINGS, STRONG, data, grpc, rows, served};
use crate::enrolment::refuses_to_be_clear;
use crate::harness::{Cluster, NodeProcess, PATIENCE, coterie, wait_for, wait_until};
use crate::tls::{Files, connect, sign};

/// A connection to a node over which requests of any interface go.
pub(crate) struct Way(http2::SendRequest<Body>);

impl Way {
    pub(crate) async fn open(node: &NodeProcess, ca: &str) -> Way {
        let stream = connect(node.spec.client_address, ca, None).await;
        let mut builder = http2::Builder::new(TokioExecutor::new());
        // A node sends no more than this ahead of a client that does not read.
        builder.initial_stream_window_size(1 << 16).initial_connection_window_size(1 << 16);
        let (sender, connection) = builder.handshake(TokioIo::new(stream)).await.expect("HTTP/2");
        tokio::spawn(connection);
        Way(sender)
    }

    async fn send(&mut self, row: &Row, token: &str) -> hyper::Response<Incoming> {
        self.send_body(row, token, Body::from(row.body.clone())).await
    }

    async fn send_body(&mut self, row: &Row, token: &str, body: Body) -> hyper::Response<Incoming> {
        let uri = format!("https://coterie-node{}", row.path);
        let kind = if is_grpc(row) { "application/grpc" } else { "application/json" };
        let mut request = hyper::Request::builder().method(row.method).uri(uri);
        request = request.header("content-type", kind);
        if !token.is_empty() {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        let request = request.body(body).expect("a request");
        self.0.ready().await.expect("a connection");
        self.0.send_request(request).await.expect("an answer")
    }

    /// The status with which a call of gRPC ends that a stranger makes.
    pub(crate) async fn status(&mut self, row: &Row) -> String {
        let (head, mut body) = self.send(row, "").await.into_parts();
        if let Some(status) = head.headers.get("grpc-status") {
            return status.to_str().expect("a number").to_owned();
        }
        loop {
            if let Err(status) = next(&mut body).await {
                return status;
            }
        }
    }

    /// The word by which a request is refused for its sender; empty if it is not.
    async fn refusal(&mut self, row: &Row, token: &str) -> &'static str {
        let response = match token {
            // Nobody waits for the bodies of strangers, who could fill the memory by them.
            "" if !row.who.contains("nobody") => {
                let endless = Body::from_stream(stream::pending::<io::Result<Bytes>>());
                self.send_body(row, token, endless).await
            }
            _ => self.send(row, token).await,
        };
        let (head, mut body) = response.into_parts();
        let said = match head.headers.get("grpc-status") {
            Some(status) => String::from_utf8_lossy(status.as_bytes()).into_owned(),
            None if is_grpc(row) => next(&mut body).await.unwrap_or_else(|status| status),
            None => head.status.as_str().to_owned(),
        };
        match said.as_str() {
            "16" | "401" => "unauthenticated",
            "7" | "403" => "permission_denied",
            _ => "",
        }
    }
}

fn is_grpc(row: &Row) -> bool {
    row.path.starts_with("/coterie.") || row.path.starts_with("/grpc.")
}

/// The next piece of a gRPC answer, or the status at its end.
async fn next(body: &mut Incoming) -> Result<String, String> {
    let frame = poll_fn(|context| Pin::new(&mut *body).poll_frame(context)).await;
    match frame.expect("a status").expect("a connection").into_data() {
        Ok(data) => Ok(String::from_utf8_lossy(&data).into_owned()),
        Err(frame) => {
            let trailers = frame.into_trailers().expect("data or trailers");
            Err(trailers["grpc-status"].to_str().expect("a number").to_owned())
        }
    }
}

/// A person at a command line, with a home of its own.
pub(crate) struct Person<'c> {
    pub(crate) home: PathBuf,
    pub(crate) cluster: &'c Cluster,
}

impl Person<'_> {
    /// Runs a command that reads this; its exit code, stdout and stderr.
    pub(crate) fn try_to(&self, words: &str, input: &str) -> (i32, String, String) {
        let node = self.cluster.nodes[0].spec.client_address.to_string();
        let mut command = Command::new(env!("CARGO_BIN_EXE_coterie"));
        if !words.starts_with("--node ") {
            command.args(["--node", &node]);
        }
        command.args(words.split(' '));
        command.env("XDG_CONFIG_HOME", &self.home).env_remove("COTERIE_TOKEN");
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("the coterie binary runs");
        let _unless_it_ended = child.stdin.take().expect("a pipe").write_all(input.as_bytes());
        let output = child.wait_with_output().expect("a child of ours");
        let text = |bytes| String::from_utf8(bytes).expect("text").trim_end().to_owned();
        let code = output.status.code().expect("an exit code");
        (code, text(output.stdout), text(output.stderr))
    }

    /// Runs a command that succeeds and has nothing to remark; its stdout.
    #[track_caller]
    pub(crate) fn run(&self, words: &str) -> String {
        let (code, out, err) = self.try_to(words, "");
        assert!(code == 0 && err.is_empty(), "{words}: {code} {out} {err}");
        out
    }

    /// Runs a command that fails like this.
    #[track_caller]
    fn fail(&self, words: &str, code: i32, reason: &str) {
        let (exit, out, err) = self.try_to(words, "");
        assert!(exit == code && err.contains(reason), "{words}: {exit} {out} {err}");
    }
}

#[test]
fn every_call_is_for_those_who_have_a_right_to_it() {
    let mut cluster = Cluster::prepare(1, &["--partitions=8", "--watches-max=2"]);
    let Files { ca, of_nodes } = sign(&cluster);
    let node = &mut cluster.nodes[0];
    node.spec.arguments.extend(of_nodes);
    node.start();
    wait_until("the node serves", PATIENCE, || match coterie(node, &["--ca", &ca, "status"]) {
        (0, ..) => Ok(()),
        other => Err(other),
    });
    let person = |name| Person { home: cluster.root.path().join(name), cluster: &cluster };
    let admin = person("admin");
    make_secure(&admin, &person("stranger"), &ca);
    let token = admin.run("token create root --expires 1d");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let address = cluster.nodes[0].spec.client_address.to_string();
        let client = |token: &str| {
            Client::builder().nodes([&address]).ca(&ca).token(token).connect().expect("a client")
        };
        let root = client(&token);
        let mut tokens = make_users(&root).await;
        tokens.insert("root", token.clone());
        let mut way = Way::open(&cluster.nodes[0], &ca).await;
        check_tables(&mut way, &tokens).await;
        check_sessions(&mut way, &tokens).await;
        check_streams(&mut way, &root, client).await;
        check_denials(&root, client).await;
    });
    come_and_go(&admin, &person("reader"), &ca);
    let node = &mut cluster.nodes[0];
    node.terminate();
    node.spec.arguments.push("--tls=optional".to_owned());
    refuses_to_be_clear(node, "without --tls optional");
    node.spec.arguments.truncate(1);
    refuses_to_be_clear(node, "--tls-cert");
}

#[test]
fn with_certificates_of_its_operator_a_cluster_is_closed_from_its_first_start_too() {
    let mut cluster = Cluster::prepare(2, &["--secure"]);
    let Files { ca, of_nodes } = sign(&cluster);
    for node in &mut cluster.nodes {
        node.spec.arguments.extend(of_nodes.iter().cloned());
        node.start();
    }
    let person = |name| Person { home: cluster.root.path().join(name), cluster: &cluster };
    let typed = |text: &str| text.trim().strip_prefix("coterie ").map(str::to_owned);
    let told = wait_for("the founder says how to log in", PATIENCE, || {
        let log = cluster.nodes[0].log();
        let told = log.lines().find(|line| line.ends_with("--login")).and_then(typed);
        told.ok_or(log)
    });
    person("stranger").fail(&format!("--ca {ca} get k"), 7, "log in with `coterie login`");
    let admin = person("admin");
    let login = typed(&admin.run(&told)).expect("a command");
    admin.run(&login);
    let other = cluster.nodes[1].spec.client_address;
    wait_until("another node joins and knows the user", PATIENCE, || {
        match admin.try_to(&format!("--node {other} whoami"), "") {
            (0, who, _) if who == "admin: admin" => Ok(()),
            refused => Err(refused),
        }
    });
}

/// Makes an administrator while everybody may, who then closes the cluster.
fn make_secure(admin: &Person<'_>, stranger: &Person<'_>, ca: &str) {
    let in_the_open = |words: &str| stranger.run(&format!("--ca {ca} {words}"));
    let strong = format!("{STRONG} --mode strong");
    let siblings = format!("{SIBLINGS} --merge siblings");
    for keyspace in [QUORUM, "spare", &strong, &siblings] {
        in_the_open(&format!("keyspace create {keyspace}"));
    }
    assert_eq!(in_the_open("user create root --role admin"), "root: admin");
    let code = code_in(&in_the_open("token create root --login"));
    stranger.fail(&format!("--ca {ca} cluster secure --yes"), 1, "log in");

    let fingerprint = sha256(&CertificateDer::from_pem_file(ca).expect("PEM")).to_uppercase();
    let other = format!("login --ca-fingerprint {}", "0".repeat(64));
    admin.fail(&other, 1, "shows no authority with this fingerprint");
    let login = format!("login --ca-fingerprint {fingerprint}");
    let (exit, out, err) = admin.try_to(&login, &code);
    assert!(exit == 0 && out.starts_with("logged in as root"), "{exit} {out} {err}");
    admin.fail(&format!("login --code {code}"), 2, "was used");
    assert_eq!(admin.run("whoami"), "root: admin");

    admin.fail("cluster secure", 2, "give --yes");
    admin.run("cluster secure --yes");
    admin.fail("user create localhost", 2, "in the certificates of nodes");
    stranger.fail(&format!("--ca {ca} get k"), 7, "log in with `coterie login`");
}

/// Makes all users but the administrator; their tokens.
async fn make_users(root: &Client) -> BTreeMap<&'static str, String> {
    let grants = |rights: &[&str], prefix: &str| -> Vec<v1::Grant> {
        let grant = |right: &&str| {
            [QUORUM, STRONG, SIBLINGS].map(|keyspace| v1::Grant {
                right: (*right).to_owned(),
                keyspace: keyspace.to_owned(),
                prefix: prefix.to_owned(),
            })
        };
        rights.iter().flat_map(grant).collect()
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
        admin.ask(request).await.expect("a role");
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
        admin.ask(request).await.expect("a user");
        tokens.insert(user, token_of(root, user).await.secret);
    }
    tokens
}

async fn token_of(root: &Client, user: &str) -> v1::NewToken {
    let request = v1::CreateTokenRequest { user: user.to_owned(), ..Default::default() };
    root.admin().ask(request).await.expect("a token")
}

async fn check_tables(way: &mut Way, tokens: &BTreeMap<&str, String>) {
    let rows = rows();
    let known: BTreeSet<&str> = rows.iter().map(|row| &*row.route).collect();
    let served = served();
    assert!(served.iter().any(|path| path == "/metrics"), "the router is written in another way");
    let missing: Vec<&String> = served.iter().filter(|path| !known.contains(&***path)).collect();
    assert!(missing.is_empty(), "the tables in this file must say who may call {missing:?}");
    let mut wrong = Vec::new();
    for row in &rows {
        for user in ALL.split(' ') {
            let expected = match row.who.split(' ').any(|allowed| allowed == user) {
                true => "",
                false if user == "nobody" => "unauthenticated",
                false => "permission_denied",
            };
            let found = way.refusal(row, tokens.get(user).map_or("", |token| token)).await;
            if found != expected {
                let Row { method, path, .. } = row;
                wrong.push(format!("{method} {path} by {user}: {found:?}, not {expected:?}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{} are wrong:\n{}", wrong.len(), wrong.join("\n"));
}

/// Has two users name one session: neither uses the other's numbers up, or is told its answers.
async fn check_sessions(way: &mut Way, tokens: &BTreeMap<&str, String>) {
    // User, key, number, how many are acknowledged, and whether the write is refused.
    let cases = [
        ("root", "user:{q}boss", 1, 0, false),
        ("root", "user:{q}boss", 1, 0, false),
        ("root", "user:{q}x", 1, 0, true),
        ("prefixed", "user:{q}x", 1, 0, false),
        ("prefixed", "user:{q}x", 60, 59, false),
        ("root", "user:{q}boss", 2, 1, false),
    ];
    for (user, key, sequence, acknowledged, is_refused) in cases {
        let client = "00112233aabbccdd".to_owned();
        let asked = v1::GetAndSetRequest {
            keyspace: STRONG.to_owned(),
            key: key.to_owned(),
            data: data(),
            session: Some(v1::Session { client, sequence, acknowledged }),
            ..Default::default()
        };
        let row = grpc("coterie.v1.Kv/GetAndSet", &asked, READ_ALL);
        let answer = way.send(&row, &tokens[user]).await;
        // An answer without a message has its status in the head.
        let status = answer.headers().get("grpc-status");
        let refused = is_refused.then_some("9");
        let said = status.map(|status| status.to_str().expect("a number"));
        assert_eq!(said, refused, "{user} {key} {sequence}");
    }
}

/// Ends a token while a scan, a watch and a stream of calls are under way with it. Its user has one
/// of two watches, and leaves the other one to others.
async fn check_streams(way: &mut Way, root: &Client, client: impl Fn(&str) -> Client) {
    for number in 0..6 {
        let value = "x".repeat(1 << 19);
        root.keyspace(QUORUM).put(format!("large-{number}"), value).await.expect("written");
    }
    let made = token_of(root, "reader").await;
    let reader = client(&made.secret);
    let mut watch = reader.keyspace(STRONG).watch().await.expect("a watch");
    let get = || reader.keyspace(QUORUM).get("large-0");
    assert!(get().await.expect("the reader may read").is_some());
    let refused = reader.keyspace(QUORUM).put("k", "v").await.expect_err("written");
    assert_eq!(refused.code(), "permission_denied", "{refused}");
    assert!(get().await.expect("the refusal ends no other call").is_some());
    let asked = v1::WatchRequest { keyspace: STRONG.to_owned(), ..Default::default() };
    let another = way.send(&grpc("coterie.v1.Kv/Watch", &asked, READ_ALL), &made.secret).await;
    let said = another.headers().get("grpc-message").expect("a refusal").to_str().expect("text");
    assert!(said.contains("watches_max%20is%202") && said.contains("reader%20has%201"), "{said}");
    root.keyspace(STRONG).watch().await.expect("a watch of another user");
    let asked = v1::ListRequest { keyspace: QUORUM.to_owned(), ..Default::default() };
    let scan = grpc("coterie.v1.Kv/Scan", &asked, READ_ALL);
    let mut scan = way.send(&scan, &made.secret).await.into_body();
    next(&mut scan).await.expect("the beginning of a page");

    let id = made.token.unwrap_or_default().id;
    root.admin().ask(v1::DropTokenRequest { id }).await.expect("dropped");
    let refused = get().await.expect_err("the stream of calls went on");
    assert_eq!(refused.code(), "unauthenticated", "{refused}");
    // The node looks at the watch again when something happens.
    root.keyspace(STRONG).put("k", "secret").await.expect("written");
    let ended = loop {
        match watch.next().await {
            Ok(changes) => assert_eq!(changes.events, [], "told to nobody"),
            Err(error) => break error,
        }
    };
    assert_eq!(ended.code(), "unauthenticated", "{ended}");
    let status = loop {
        if let Err(status) = next(&mut scan).await {
            break status;
        }
    };
    assert_eq!(status, "16", "the scan went on");
}

/// Has the node deny a user, and then a token, while a watch is under way.
async fn check_denials(root: &Client, client: impl Fn(&str) -> Client) {
    let made = token_of(root, "reader").await;
    let reader = client(&made.secret);
    let id = made.token.unwrap_or_default().id;
    let deny = async |kind: &str, name: &str, allow| {
        let kind = kind.to_owned();
        let name = name.to_owned();
        root.admin().ask(v1::DenyRequest { kind, name, allow }).await.expect("an answer").node
    };
    for (kind, name) in [("user", "reader"), ("token", &*id)] {
        let mut watch = reader.keyspace(STRONG).watch().await.expect("a watch");
        assert_eq!(deny(kind, name, false).await, "n1");
        let ended = watch.next().await.expect_err("the watch went on");
        assert_eq!(ended.code(), "permission_denied", "{ended}");
        let refused = reader.admin().ask(v1::WhoAmIRequest {}).await.expect_err("served");
        assert!(refused.to_string().contains("user reader is denied here"), "{refused}");
        deny(kind, name, true).await;
        reader.admin().ask(v1::WhoAmIRequest {}).await.expect("served again");
    }
}

/// Has a user log in and out, who is no administrator, and gives a program another token.
fn come_and_go(admin: &Person<'_>, reader: &Person<'_>, ca: &str) {
    let code = code_in(&admin.run("token create reader --login"));
    reader.run(&format!("--ca {ca} login --code {code}"));
    assert_eq!(reader.run("whoami"), "reader: reader");
    reader.fail("put k v", 7, "needs the right to write");
    reader.fail("user list", 7, "needs the right to admin");
    let (exit, out, err) = reader.try_to("status", "");
    let is_calm = exit == 0 && out.contains("CLIENTS") && !out.contains("refilling");
    assert!(is_calm && err.contains("needs the right to observe"), "{exit} {out} {err}");
    assert_eq!(reader.run("logout"), "logged out");
    reader.fail(&format!("--ca {ca} whoami"), 7, "coterie login");

    let file = reader.home.join("token");
    let old = admin.run("token create reader");
    std::fs::write(&file, &old).expect("written");
    let who = format!("--ca {ca} --token-file {} whoami", file.display());
    assert_eq!(reader.run(&who), "reader: reader");
    let new = admin.run(&format!("token rotate {}", &sha256(old.as_bytes())[..8]));
    reader.fail(&who, 7, "not valid");
    std::fs::write(&file, new).expect("written");
    assert_eq!(reader.run(&who), "reader: reader");
}

/// The code in a command that logs in.
pub(crate) fn code_in(command: &str) -> String {
    assert!(command.starts_with("coterie login 127.0.0.1:"), "{command}");
    command.rsplit(' ').next().unwrap_or_default().to_owned()
}

fn sha256(bytes: &[u8]) -> String {
    digest(&SHA256, bytes).as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}
