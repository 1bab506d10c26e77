//! Tests of the Redis protocol against strong and quorum keyspaces.

use std::future::Future;
use std::pin::Pin;

use coterie_test_support::harness::{Cluster, NodeProcess, WAIT_TIMEOUT};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::runtime::Runtime;

use crate::enrollment::{run_with_node_certificate, start_prepared_cluster_securely};
use crate::strong::{NAME, start_strong_cluster_with_arguments};
use crate::tls::connect_tls;

/// A minimal client for RESP, the Redis protocol.
struct RespClient<S>(BufReader<S>);

async fn connect_plaintext(node: &NodeProcess) -> RespClient<TcpStream> {
    let stream = TcpStream::connect(node.spec.client_address).await.expect("a connection");
    RespClient(BufReader::new(stream))
}

impl<S: AsyncRead + AsyncWrite + Unpin> RespClient<S> {
    /// Sends `commands`, which are separated by semicolons, as one pipeline. Returns their replies,
    /// also separated by semicolons.
    async fn run_pipeline(&mut self, commands: &str) -> String {
        let mut sent = String::new();
        for command in commands.split("; ") {
            let words: Vec<&str> = command.split(' ').collect();
            sent += &format!("*{}\r\n", words.len());
            words.iter().for_each(|word| sent += &format!("${}\r\n{word}\r\n", word.len()));
        }
        self.0.write_all(sent.as_bytes()).await.expect("sent");
        let mut replies = Vec::new();
        for _ in commands.split("; ") {
            replies.push(self.read_reply().await);
        }
        replies.join("; ")
    }

    /// Reads a reply and formats it on one line. Arrays are in brackets, and errors are reduced to
    /// their code.
    fn read_reply(&mut self) -> Pin<Box<dyn Future<Output = String> + '_>> {
        Box::pin(async {
            let mut line = String::new();
            self.0.read_line(&mut line).await.expect("a reply");
            let (kind, text) = line.trim_end().split_at_checked(1).expect("a reply");
            match (kind, text.parse::<usize>()) {
                ("_", _) | ("$" | "*", Err(_)) => "nil".to_owned(),
                ("$", Ok(length)) => {
                    let mut value = vec![0; length + 2];
                    self.0.read_exact(&mut value).await.expect("a value");
                    String::from_utf8_lossy(&value[..length]).into_owned()
                }
                ("*" | "~" | "%", Ok(count)) => {
                    let count = if kind == "%" { 2 * count } else { count };
                    let mut values = Vec::new();
                    for _ in 0..count {
                        values.push(self.read_reply().await);
                    }
                    format!("[{}]", values.join(" "))
                }
                ("-", _) => text.split(' ').next().unwrap_or_default().to_owned(),
                _ => text.to_owned(),
            }
        })
    }
}

/// Test cases for a strong keyspace. Each is a pipeline of commands and the expected replies.
const STRONG_CASES: [(&str, &str); 16] = [
    ("SET a 1; INCR a; INCRBY a 5; GET a; APPEND a 0; STRLEN a", "OK; 2; 7; 7; 2; 2"),
    ("SET a x NX; SET a y XX GET; GET a; GETSET a z; GETDEL a; GET a", "nil; 70; y; y; z; nil"),
    ("SADD s b a; SADD s a c; SCARD s; SISMEMBER s c; GET s; TYPE s", "2; 1; 3; 1; WRONGTYPE; set"),
    ("INCR s; SMEMBERS s; SREM s a b c; EXISTS s; SREM s a", "WRONGTYPE; [b a c]; 3; 0; 0"),
    (
        "SET e v PX 1000000; TTL e; EXPIRE e 2000 LT; EXPIRE e 500 LT; TTL e; PERSIST e; TTL e",
        "OK; 1000; 0; 1; 500; 1; -1",
    ),
    ("INCRBYFLOAT f 0.1; INCRBYFLOAT f 0.2; INCR f", "0.1; 0.3; ERR"),
    (
        "MULTI; SET {t}a 1; INCR {t}a; SADD {t}a e; GET {t}a; EXEC",
        "OK; QUEUED; QUEUED; QUEUED; QUEUED; [OK 2 WRONGTYPE 2]",
    ),
    ("MULTI; NOSUCH; SET a 1; EXEC; GET a", "OK; ERR; QUEUED; EXECABORT; nil"),
    ("MULTI; SET a 1; EXEC a; EXEC; GET a; EXEC a", "OK; QUEUED; EXECABORT; ERR; nil; EXECABORT"),
    ("MULTI; DISCARD a; WATCH; SET a 1; EXEC; GET a", "OK; ERR; ERR; QUEUED; EXECABORT; nil"),
    ("MULTI; MSET a 1 b 2 c 3 d 4; EXEC; MGET a b c d", "OK; QUEUED; CROSSSLOT; [nil nil nil nil]"),
    ("READONLY; ASKING; READWRITE", "OK; OK; OK"),
    ("MULTI; UNWATCH; PING; EXEC", "OK; QUEUED; QUEUED; [OK PONG]"),
    ("MSETNX {t}1 a {t}2 b; MSETNX {t}2 c {t}3 d", "1; 0"),
    ("MGET {t}1 {t}2 {t}3; DEL {t}1 {t}2 {t}3 {t}4; EXISTS {t}1", "[a b nil]; 2; 0"),
    ("EXEC; DISCARD; GET; GET a b; SET a b c; PING; ECHO hi", "ERR; ERR; ERR; ERR; ERR; PONG; hi"),
];

/// Test cases for a quorum keyspace, in the same format as `STRONG_CASES`.
const QUORUM_CASES: [(&str, &str); 5] = [
    ("SELECT default; SET q 1 EX 100; GET q; TTL r; DEL q r; GET q", "OK; OK; 1; -2; 1; nil"),
    ("MSET q 1 r 2; MGET q r none; EXISTS q r none; TYPE q", "OK; [1 2 nil]; 2; string"),
    ("INCR q; SADD q a; SETNX q 2; EXPIRE q 5 NX; WATCH q; GET q", "ERR; ERR; ERR; ERR; ERR; 1"),
    ("UNWATCH; MULTI; SET q 5; EXEC; GET q; SET q 5", "OK; OK; QUEUED; ERR; 1; OK"),
    ("SELECT nowhere; GET q; SELECT 0; GET q", "ERR; 5; OK; nil"),
];

#[test]
fn redis_commands_work_in_both_keyspace_modes() {
    let cluster = start_strong_cluster_with_arguments(&[&format!("--redis-databases=0={NAME}")]);
    let runtime = Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let mut client = connect_plaintext(&cluster.nodes[1]).await;
        for (commands, replies) in STRONG_CASES.iter().chain(&QUORUM_CASES) {
            assert_eq!(client.run_pipeline(commands).await, *replies, "{commands}");
        }
        check_watch_aborts_transaction(&cluster).await;
        check_rejected_command_is_atomic(&cluster).await;
        check_concurrent_increments(&cluster).await;
        check_cluster_slots_and_scan(&cluster).await;
        check_deep_nesting_closes_only_the_connection(&cluster).await;
    });
}

async fn check_watch_aborts_transaction(cluster: &Cluster) {
    let mut one = connect_plaintext(&cluster.nodes[0]).await;
    let mut other = connect_plaintext(&cluster.nodes[2]).await;
    assert_eq!(
        one.run_pipeline("WATCH {w}; GET {w}; MULTI; SET {w} 1").await,
        "OK; nil; OK; QUEUED"
    );
    assert_eq!(one.run_pipeline("EXEC; WATCH {w}; MULTI; SET {w} 2").await, "[OK]; OK; OK; QUEUED");
    assert_eq!(other.run_pipeline("SET {w} 3").await, "OK");
    assert_eq!(one.run_pipeline("EXEC; GET {w}; WATCH {w}").await, "nil; 3; OK");
    assert_eq!(other.run_pipeline("SET {w} 4").await, "OK");
    assert_eq!(
        one.run_pipeline("MULTI; EXEC").await,
        "OK; nil",
        "an empty transaction must abort too"
    );
    for key in ["nowhere{w}", "{w}"] {
        one.run_pipeline("DEL {w}").await;
        assert_eq!(one.run_pipeline(&format!("WATCH {key}")).await, "OK");
        assert_eq!(other.run_pipeline(&format!("SET {key} 5; DEL {key}")).await, "OK; 1");
        assert_eq!(one.run_pipeline("MULTI; EXEC").await, "OK; nil", "{key} was modified");
    }
    // Let the key `{w}` expire without reading it. A read would replace the expired value with a
    // tombstone, and the test needs `WATCH` to find the expired value itself. To detect the expiry,
    // poll a second key that expires 1 ms later.
    assert_eq!(one.run_pipeline("SET {w} 6 PX 100; SET {w}2 6 PX 101").await, "OK; OK");
    let expired = async { while one.run_pipeline("GET {w}2").await != "nil" {} };
    tokio::time::timeout(WAIT_TIMEOUT, expired).await.expect("the second key must expire");
    assert_eq!(
        one.run_pipeline("WATCH {w} {w}; MULTI; EXEC").await,
        "OK; OK; []",
        "the key expired before WATCH"
    );
    assert_eq!(one.run_pipeline("SADD {w} a; WATCH {w}").await, "1; OK");
    assert_eq!(other.run_pipeline("SADD {w} a; SREM {w} b").await, "0; 0");
    assert_eq!(one.run_pipeline("MULTI; EXEC").await, "OK; []", "the set was not modified");
}

/// Checks that a rejected command is not partially applied and does not affect adjacent commands.
async fn check_rejected_command_is_atomic(cluster: &Cluster) {
    let mut client = connect_plaintext(&cluster.nodes[0]).await;
    let too_large = "x".repeat((8 << 20) + (64 << 10) + 1);
    let commands = format!("SET {{p}}a 1; MSET {{p}}b 1 {{p}}c {too_large}; SET {{p}}d 1");
    assert_eq!(client.run_pipeline(&commands).await, "OK; ERR; OK");
    assert_eq!(client.run_pipeline("MGET {p}a {p}b {p}c {p}d").await, "[1 nil nil 1]");
    // The number of keys is not subject to `--max-batch-keys`.
    let keys: String = (0..5000).map(|key| format!(" {{p}}{key}")).collect();
    assert_eq!(client.run_pipeline(&format!("DEL{keys}; DEL {{p}}a {{p}}d{keys}")).await, "0; 2");
}

async fn check_concurrent_increments(cluster: &Cluster) {
    let add = async |node: &NodeProcess| {
        let mut client = connect_plaintext(node).await;
        for _ in 0..20 {
            let added =
                client.run_pipeline("MULTI; INCR {n}; EXPIRE {n} 1000; EXEC; INCRBYFLOAT {f} 0.5");
            let added = added.await;
            assert!(
                added.starts_with("OK; QUEUED; QUEUED; [") && !added.contains("ERR"),
                "{added}"
            );
        }
    };
    let [one, two, three] = &cluster.nodes[..] else { panic!("three nodes") };
    tokio::join!(add(one), add(two), add(three));
    assert_eq!(connect_plaintext(one).await.run_pipeline("GET {n}; GET {f}").await, "60; 30");
}

async fn check_cluster_slots_and_scan(cluster: &Cluster) {
    for node in &cluster.nodes {
        let mut client = connect_plaintext(node).await;
        let slots = client.run_pipeline("CLUSTER SLOTS").await;
        for other in &cluster.nodes {
            let port = other.spec.client_address.port();
            assert!(slots.contains(&format!("[127.0.0.1 {port} {}]", other.node_id())), "{slots}");
        }
        let mut cursor = "0".to_owned();
        let mut found = Vec::new();
        loop {
            let page = client.run_pipeline(&format!("SCAN {cursor} MATCH {{* COUNT 2")).await;
            let (next, keys) = page[1..page.len() - 2].split_once(" [").expect("a page");
            found.extend(keys.split_whitespace().map(str::to_owned));
            cursor = next.to_owned();
            if cursor == "0" {
                break;
            }
        }
        found.sort();
        assert_eq!(found, ["{f}", "{n}", "{t}a", "{w}"]);
        assert_eq!(
            client.run_pipeline("HELLO 3; CLIENT GETNAME").await.matches("proto 3").count(),
            1
        );
    }
}

async fn check_deep_nesting_closes_only_the_connection(cluster: &Cluster) {
    let mut client = connect_plaintext(&cluster.nodes[0]).await;
    // Ignore errors, because the node may close the connection before the whole request is sent.
    let _sent = client.0.write_all("*1\r\n".repeat(100_000).as_bytes()).await;
    let _closed = client.0.read_to_end(&mut Vec::new()).await;
    assert_eq!(connect_plaintext(&cluster.nodes[0]).await.run_pipeline("PING").await, "PONG");
}

#[test]
fn redis_clients_authenticate_over_tls() {
    let cluster = start_prepared_cluster_securely(Cluster::prepare(1, &["--partitions=8"]));
    let node = &cluster.nodes[0];
    let run = |command: &str| {
        let (code, stdout, error) =
            run_with_node_certificate(node, node, &command.split(' ').collect::<Vec<_>>());
        assert_eq!(code, 0, "{command}: {error}");
        stdout
    };
    let token = run("token create admin");
    run("keyspace create redis-0 --mode strong --shards 1");
    run("role create loads");
    run("role grant loads write --keyspace redis-0 --prefix w:");
    run("user create loader --role loads");
    let loader = run("token create loader");
    let ca = node.spec.data_dir.join("keys/ca.pem").display().to_string();
    Runtime::new().expect("a runtime").block_on(async {
        assert_eq!(
            connect_plaintext(node).await.run_pipeline("PING").await,
            "ERR",
            "plaintext must be rejected"
        );
        let mut client =
            RespClient(BufReader::new(connect_tls(node.spec.client_address, &ca, None).await));
        assert_eq!(client.run_pipeline("SET a 1; PING; HELLO 3").await, "NOAUTH; NOAUTH; NOAUTH");
        assert_eq!(client.run_pipeline("AUTH wrong; GET a").await, "WRONGPASS; NOAUTH");
        let login = format!("AUTH admin {}; SET a 1; GET a", token.trim());
        assert_eq!(client.run_pipeline(&login).await, "OK; OK; 1");
        // The user `loader` may write keys with the prefix `w:`, and may not read any key.
        let login = format!("AUTH {}; SET w:a 1; SET w:a 2 EX 50; SET a 2", loader.trim());
        assert_eq!(client.run_pipeline(&login).await, "OK; OK; OK; NOPERM");
        let forbidden = "GET w:a; MGET a w:a; TYPE w:a; SCAN 0; SCAN 0 MATCH w:*; DBSIZE; KEYS *; \
                         FLUSHDB; FLUSHALL; INCR w:a; BLPOP w:b 0; WATCH w:a";
        assert_eq!(client.run_pipeline(forbidden).await, ["NOPERM"; 12].join("; "));
        // The replies to these writes would reveal whether the key or the member exists.
        let revealing = "DEL w:a; EXPIRE w:a 9; SET w:a 3 NX; SADD w:set a; SREM w:set a";
        assert_eq!(client.run_pipeline(revealing).await, ["NOPERM"; 5].join("; "));
        assert_eq!(client.run_pipeline("RPUSH w:queue a; HSET w:hash f v").await, "1; 1");
        let transaction = "MULTI; SET w:b 1; SET b 1; EXEC";
        assert_eq!(client.run_pipeline(transaction).await, "OK; QUEUED; QUEUED; EXECABORT");
        assert_eq!(client.run_pipeline(transaction).await, "OK; QUEUED; QUEUED; NOPERM");
        assert!(!client.run_pipeline("INFO keyspace").await.contains("db0"));
        // Only an administrator may create a database, or see and close others' connections.
        assert_eq!(client.run_pipeline("SELECT 1; SET w:a 1").await, "OK; NOPERM");
        let mut admin =
            RespClient(BufReader::new(connect_tls(node.spec.client_address, &ca, None).await));
        let login = format!("AUTH {}; EXISTS w:b; SELECT 1; SET a 1", token.trim());
        assert_eq!(admin.run_pipeline(&login).await, "OK; 0; OK; OK");
        assert!(admin.run_pipeline("CLIENT LIST").await.contains("user=loader"));
        assert!(!client.run_pipeline("CLIENT LIST").await.contains("user=admin"));
        assert_eq!(client.run_pipeline("CLIENT KILL USER admin").await, "0");
    });
}
