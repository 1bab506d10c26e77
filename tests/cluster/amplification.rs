//! Tests that small requests cannot make a node allocate excessive memory.
//!
//! See `docs/internals/overload.md`.
//!
//! The node runs under a limit on its data segment, and its peak resident memory is checked too.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use coterie_test_support::harness::{
    Cluster, GrpcClients, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_for,
};
use coterie_test_support::usage::CpuTime;
use futures_util::{StreamExt, stream};
use hyper::body::Body as _;
use prost::encoding::{WireType, encode_key, encode_varint};
use prost_types::DescriptorProto;
use prost_types::field_descriptor_proto::{Label, Type};
use serde_json::{Value, json};
use tonic::codegen::Service;

use crate::admission::protobuf;
use crate::memory::peak_memory_mib;
use crate::redis::{RespConnection, RespReply, encode_command};

/// The maximum resident memory of a node with `--memory 256MiB`, including the executable.
const MAX_PEAK_MIB: u64 = 320;

/// Limits the node's data segment to 1 GiB. The limit includes thread stacks and untouched buffers.
pub(crate) const MEMORY_LIMIT_WRAPPER: &[&str] =
    &["sh", "-c", r#"ulimit -d 1048576 && exec "$0" "$@""#];

const COMMANDS: &str = include_str!("amplification/commands.txt");
const DATABASES: usize = 4;
const LARGE_VALUE_BYTES: usize = 1_000_000;
const CONCURRENT_CLIENTS: usize = 16;
const REPETITIONS: usize = 20;

/// A command that makes its whole transaction fail.
const FATAL_COMMAND: &str = "SETRANGE string 1000000000 x";

/// A script whose reply is much larger than the script.
const SCRIPT: &str = "return(redis.call('lrange','list',0,-1))";

/// The methods that would disrupt the test if they succeeded. Their requests end with a truncated
/// field, so that decoding fails.
const DISRUPTIVE_METHODS: [&str; 8] = [
    "Admin/ChangeRing",
    "Admin/Deny",
    "Admin/DrainNode",
    "Admin/EnableAuth",
    "Admin/FinalizeUpgrade",
    "Admin/RecoverGroups",
    "Admin/ResetGroupTime",
    "Admin/RotateCa",
];

fn start_small_node() -> Cluster {
    let arguments = ["--memory=256MiB", "--engine=lsm", "--partitions=8"];
    let mut cluster = Cluster::prepare(1, &arguments);
    cluster.nodes[0].spec.wrapper = MEMORY_LIMIT_WRAPPER;
    cluster.nodes[0].start();
    cluster.wait_until_formed();
    cluster
}

fn assert_survived(node: &mut NodeProcess) {
    assert_eq!(node.exit_status(), None, "the node exited");
    let peak = peak_memory_mib(node);
    println!("peak memory: {peak} MiB");
    assert!(peak < MAX_PEAK_MIB, "the node used {peak} MiB");
}

/// Sends an idempotent command until its reply is not an error, and returns that reply.
fn call_until_accepted(connection: &mut RespConnection, command: &str) -> RespReply {
    wait_for("the command is accepted", WAIT_TIMEOUT, || match connection.call(command) {
        RespReply::Line(line) if line.is_empty() || line.starts_with('-') => Err(line),
        reply => Ok(reply),
    })
}

fn connect_to_database(node: &NodeProcess, database: usize) -> RespConnection {
    let mut connection = RespConnection::open(node.spec.client_address);
    call_until_accepted(&mut connection, &format!("SELECT {database}"));
    connection
}

/// Sends a pipeline to a database, reads all replies, and returns their first 1,024 bytes.
fn run_pipeline(address: SocketAddr, database: usize, commands: &[u8]) -> String {
    let socket = TcpStream::connect(address).expect("the node is running");
    socket.set_read_timeout(Some(4 * WAIT_TIMEOUT)).expect("a nonzero timeout");
    let select = encode_command(format!("SELECT {database}"));
    let input = [&select[..], commands, &encode_command("QUIT")[..]].concat();
    let mut start = Vec::new();
    thread::scope(|scope| {
        // Writing fails if the node has closed the connection, which is a valid defense.
        scope.spawn(|| (&socket).write_all(&input).is_ok());
        let _closed = (&socket).take(1024).read_to_end(&mut start);
        let _closed = io::copy(&mut &socket, &mut io::sink());
    });
    String::from_utf8_lossy(&start).into_owned()
}

/// A line of `commands.txt`.
struct CommandRow {
    style: &'static str,
    template: &'static str,
}

impl CommandRow {
    fn all() -> Vec<CommandRow> {
        let lines = COMMANDS.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
        let rows = lines.map(|line| line.split_once(' ').expect("two columns"));
        rows.map(|(style, template)| CommandRow { style, template: template.trim() }).collect()
    }

    fn name(&self) -> String {
        self.template.split(' ').next().expect("a name").to_lowercase()
    }

    /// Encodes the pipeline that sends this command. `sha` identifies [`SCRIPT`].
    fn encode(&self, sha: &str) -> Vec<u8> {
        let expand = |word: &str| match word.rsplit_once('*').map(|(word, n)| (word, n.parse())) {
            Some((word, Ok(count))) => vec![word; count].join(" "),
            _ if word == "$large" => "x".repeat(LARGE_VALUE_BYTES),
            _ => word.replace("$sha", sha),
        };
        let words: Vec<String> = self.template.split(' ').map(expand).collect();
        let command = encode_command(words.join(" "));
        let repeated = command.repeat(REPETITIONS);
        let [multi, fatal, exec] = ["MULTI", FATAL_COMMAND, "EXEC"].map(encode_command);
        match self.style {
            "read" => [multi, repeated, exec].concat(),
            "write" => [multi, repeated, fatal, exec].concat(),
            "alone" => repeated,
            "once" => command,
            style => panic!("unknown style {style}"),
        }
    }
}

fn fill_database(node: &NodeProcess, database: usize) {
    let mut connection = connect_to_database(node, database);
    let mut call = |command: &str| drop(call_until_accepted(&mut connection, command));
    let large = "x".repeat(LARGE_VALUE_BYTES);
    call(&format!("SET string {large}"));
    for number in 0..4 {
        call(&format!("RPUSH list {large}"));
        call(&format!("HSET hash {number} {large}"));
    }
    call(&format!("XADD stream 1-* f {large}"));
    call(&format!("XADD stream 1-*{}", " f v".repeat(500)));
    call("XGROUP CREATE stream g 0");
    call("XREADGROUP GROUP g c STREAMS stream >");
    call("RPUSH list last");
    let members: Vec<String> = (0..100).map(|number| number.to_string()).collect();
    // The pattern `strin*` of `SORT` turns the member `g` into the key `string`.
    call(&format!("SADD set g {}", members.join(" ")));
    call(&format!("ZADD zset 0 {}", members.join(" 0 ")));
}

/// Encodes a message of the given type in which the repeated fields have many empty elements.
fn encode_many_elements(message: &DescriptorProto) -> Vec<u8> {
    const MAX_ELEMENTS: usize = 25_000;
    let repeated = message.field.iter().filter(|field| field.label() == Label::Repeated);
    let mut encoded = Vec::new();
    for field in repeated.clone() {
        let wire_type = match field.r#type() {
            Type::Message | Type::String | Type::Bytes => WireType::LengthDelimited,
            _ => WireType::Varint,
        };
        for _ in 0..MAX_ELEMENTS / repeated.clone().count() {
            encode_key(field.number().unsigned_abs(), wire_type, &mut encoded);
            encode_varint(0, &mut encoded);
        }
    }
    encoded
}

/// Encodes a message of the given type in which the text fields are long and need escaping.
fn encode_long_strings(message: &DescriptorProto) -> Vec<u8> {
    let fields = message.field.iter();
    let fields = fields.filter(|field| matches!(field.r#type(), Type::String | Type::Bytes));
    let text = "\u{1}".repeat(LARGE_VALUE_BYTES / fields.clone().count().max(1));
    let mut encoded = Vec::new();
    for field in fields {
        prost::encoding::string::encode(field.number().unsigned_abs(), &text, &mut encoded);
    }
    encoded
}

/// Returns requests for every gRPC method, plus requests that read or rewrite large stored values.
fn grpc_requests() -> Vec<(String, Bytes)> {
    let mut requests = Vec::new();
    for (method, message) in protobuf::methods() {
        for mut encoded in [encode_many_elements(message), encode_long_strings(message)] {
            if DISRUPTIVE_METHODS.contains(&method.as_str()) {
                encode_key(1000, WireType::SixtyFourBit, &mut encoded);
            }
            requests.push((method.clone(), Bytes::from(encoded)));
        }
    }
    let keyspace = "redis-0";
    let read = json!({ "key": "string", "read": true });
    let get = json!({ "request": { "get": { "keyspace": keyspace, "key": "string" } } });
    let append = json!({ "key": "string", "append_bytes": "x" });
    let amplifying = [
        ("Kv/Get", json!({ "keyspace": keyspace, "key": "string" })),
        ("Kv/BatchGet", json!({ "keyspace": keyspace, "keys": vec!["string"; 1000] })),
        ("Kv/List", json!({ "keyspace": keyspace })),
        ("Kv/Scan", json!({ "keyspace": keyspace })),
        ("Kv/ListElements", json!({ "keyspace": keyspace, "key": "list" })),
        ("Kv/Transact", json!({ "keyspace": keyspace, "operations": vec![read; 25] })),
        ("Kv/Pipeline", json!({ "calls": vec![get; 200] })),
        // A short append stores the whole value again.
        ("Kv/Append", json!({ "keyspace": keyspace, "key": "string", "value": "x" })),
        ("Kv/Transact", json!({ "keyspace": keyspace, "operations": vec![append; 25] })),
    ];
    for (method, message) in amplifying {
        let encoded = Bytes::from(protobuf::encode_request(method, &message));
        requests.extend(vec![(method.to_owned(), encoded); REPETITIONS]);
    }
    requests
}

/// An HTTP request whose response is much larger than the request.
struct HttpRequest {
    method: &'static str,
    path: String,
    body: String,
}

/// Returns HTTP requests that read large amounts of data from a quorum and a strong keyspace.
fn http_requests() -> Vec<HttpRequest> {
    let get = |path: String| HttpRequest { method: "GET", path, body: String::new() };
    let post = |path: String, operations: Vec<Value>| HttpRequest {
        method: "POST",
        path,
        body: json!({ "operations": operations }).to_string(),
    };
    let read = json!({ "key": "string", "read": true });
    let mut requests = vec![
        get("/v1/kv/redis-0/list".to_owned()),
        post("/v1/kv/redis-0".to_owned(), vec![read; 25]),
    ];
    for keyspace in ["default", "redis-0"] {
        let batch = vec![json!({ "op": "get", "key": "string" }); 1000];
        requests.push(get(format!("/v1/kv/{keyspace}")));
        requests.push(get(format!("/v1/kv/{keyspace}/string")));
        requests.push(post(format!("/v1/kv/{keyspace}?op=batch"), batch));
    }
    requests
}

/// Calls a method and discards its response. Any outcome is acceptable.
async fn call_grpc(grpc: &GrpcClients, method: &str, message: &[u8]) {
    let length = u32::try_from(message.len()).expect("a small message").to_be_bytes();
    let body = axum::body::Body::from([&[0], &length[..], message].concat());
    let request = http::Request::post(format!("/coterie.v1.{method}"))
        .header("content-type", "application/grpc")
        .body(tonic::body::Body::new(body))
        .expect("a valid request");
    let mut channel = grpc.channel.clone();
    poll_fn(|context| channel.poll_ready(context)).await.expect("the node is running");
    let Ok(response) = channel.call(request).await else { return };
    let mut body = response.into_body();
    let read = async {
        while let Some(Ok(_)) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await {}
    };
    // A stream such as a watch never ends.
    let _is_open = tokio::time::timeout(Duration::from_secs(2), read).await;
}

#[test]
fn every_command_and_method_stays_within_the_memory_limit() {
    let mut cluster = start_small_node();
    let node = &cluster.nodes[0];
    let address = node.spec.client_address;
    let mut connection = connect_to_database(node, 0);
    let rows = CommandRow::all();
    let RespReply::Aggregate(_, names) = connection.call("COMMAND LIST") else { panic!("a list") };
    let covered: BTreeSet<RespReply> = rows.iter().map(|row| RespReply::Bulk(row.name())).collect();
    let served: BTreeSet<RespReply> = names.into_iter().collect();
    let differences: Vec<_> = served.symmetric_difference(&covered).collect();
    assert!(differences.is_empty(), "commands.txt must list every command: {differences:?}");

    (0..DATABASES).for_each(|database| fill_database(node, database));
    node.put("/kv/string", &"x".repeat(LARGE_VALUE_BYTES)).expect_status(200);
    let loaded = call_until_accepted(&mut connection, &format!("SCRIPT LOAD {SCRIPT}"));
    let RespReply::Bulk(sha) = loaded else { panic!("{loaded:?}") };
    let next_row = AtomicUsize::new(0);
    thread::scope(|scope| {
        for client in 0..CONCURRENT_CLIENTS {
            let run_rows = |database| {
                while let Some(row) = rows.get(next_row.fetch_add(1, Ordering::Relaxed)) {
                    let replies = run_pipeline(address, database, &row.encode(&sha));
                    assert!(!replies.contains("wrong number of"), "{}: {replies}", row.template);
                }
            };
            scope.spawn(move || run_rows(client % DATABASES));
        }
        for HttpRequest { method, path, body } in http_requests() {
            scope.spawn(move || {
                let headers = [("content-type", "application/json")];
                let _any_outcome = node.try_http_request(method, &path, &headers, body.as_bytes());
            });
        }
        let grpc = node.grpc_clients();
        let requests = grpc_requests();
        let calls = requests.iter().map(|(method, message)| call_grpc(&grpc, method, message));
        grpc.block_on(stream::iter(calls).buffer_unordered(4 * CONCURRENT_CLIENTS).count());
    });
    assert_survived(&mut cluster.nodes[0]);

    // The memory has been released, so an ordinary large request succeeds.
    let large = "x".repeat(LARGE_VALUE_BYTES);
    let pairs: Vec<String> = (0..8).map(|number| format!("key{number} {large}")).collect();
    let mut connection = connect_to_database(&cluster.nodes[0], 0);
    assert_eq!(call_until_accepted(&mut connection, &format!("MSET {}", pairs.join(" "))), "+OK");
}

#[test]
fn transactions_in_all_databases_share_the_working_memory() {
    const ALL_DATABASES: usize = 16;
    let mut cluster = start_small_node();
    let node = &cluster.nodes[0];
    for database in 0..ALL_DATABASES {
        call_until_accepted(&mut connect_to_database(node, database), "SET a x");
    }
    let address = node.spec.client_address;
    let [multi, grow, get, exec] =
        ["MULTI", "SETRANGE a 1048575 x", "GET a", "EXEC"].map(encode_command);
    let transaction = [multi, grow, get.repeat(200), exec].concat();
    thread::scope(|scope| {
        for database in 0..ALL_DATABASES {
            let transaction = &transaction;
            scope.spawn(move || run_pipeline(address, database, transaction));
        }
    });
    assert_survived(&mut cluster.nodes[0]);

    // A transaction that needs more than the shared pool succeeds when nothing else is running.
    let mut connection = connect_to_database(&cluster.nodes[0], 0);
    assert_eq!(connection.call("MULTI"), "+OK");
    for key in 0..11 {
        assert_eq!(connection.call(format!("SETRANGE {key} 1048575 x")), "+QUEUED");
    }
    let reply = connection.call("EXEC");
    assert!(matches!(&reply, RespReply::Aggregate(_, all) if all.len() == 11), "{reply:?}");
}

#[test]
fn call_is_not_sent_to_a_third_leader() {
    let arguments = ["--partitions=8", "--redis-script-timeout=60s"];
    let mut cluster = Cluster::start_with(4, &arguments);
    call_until_accepted(&mut connect_to_database(&cluster.nodes[0], 0), "SET a x");
    let coordinator = wait_for("the database has three replicas", WAIT_TIMEOUT, || {
        let (_, owners, _) =
            run_coterie_cli(&cluster.nodes[0], &["inspect", "--owners", "a", "-k", "redis-0"]);
        let is_owner = |index: &usize| {
            owners.split_whitespace().any(|word| word == cluster.nodes[*index].spec.name)
        };
        let others: Vec<usize> = (0..4).filter(|index| !is_owner(index)).collect();
        if others.len() == 1 { Ok(others[0]) } else { Err(owners) }
    });
    let mut connection = connect_to_database(&cluster.nodes[coordinator], 0);
    call_until_accepted(&mut connection, "GET a");
    let mut replicas: Vec<usize> = (0..4).filter(|index| *index != coordinator).collect();
    let cpu_time = |node: &NodeProcess| CpuTime::of_process(node.pid()).expect("a running node");
    let started: Vec<CpuTime> = cluster.nodes.iter().map(cpu_time).collect();
    let mut socket =
        TcpStream::connect(cluster.nodes[coordinator].spec.client_address).expect("a server");
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).expect("a nonzero timeout");
    socket.write_all(b"EVAL_RO \"while true do end\" 0\r\n").expect("an open connection");

    let wait_for_script = |cluster: &Cluster, replicas: &[usize]| {
        let is_busy = |index: &usize| {
            let used = cpu_time(&cluster.nodes[*index]).duration_since(started[*index]);
            used > Duration::from_millis(2500)
        };
        wait_for("a leader runs the script", 2 * WAIT_TIMEOUT, || {
            replicas.iter().position(is_busy).ok_or("all replicas are idle")
        })
    };
    let position = wait_for_script(&cluster, &replicas);
    let first_leader = replicas.remove(position);
    // The coordinator is paused during the election, so that its route does not depend on timing.
    // The simulation tests cover relayed calls.
    let mut survivor = connect_to_database(&cluster.nodes[replicas[0]], 0);
    cluster.nodes[coordinator].pause();
    cluster.nodes[first_leader].kill();
    call_until_accepted(&mut survivor, "GET a");
    cluster.nodes[coordinator].resume();

    // The call is sent again after the first failover. Leader balancing may then move it from one
    // survivor to the other, so both are killed.
    wait_for_script(&cluster, &replicas);
    for index in replicas {
        cluster.nodes[index].kill();
    }
    // Without the limit on lost leaders, the coordinator would keep retrying for over a minute.
    let mut marker = [0];
    socket.read_exact(&mut marker).expect("a reply before the deadline");
    assert_eq!(&marker, b"-");
}
