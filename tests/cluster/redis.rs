//! Tests of the Redis protocol (RESP) on the client port: ordering, fragmented and malformed
//! requests, TTLs and authentication.
//!
//! `redis/differential.rs` compares replies with a real Redis server, and `redis/clients.py`
//! exercises redis-py. Both need software that `.ci/run` installs.

mod blocking;
mod databases;
mod default_ttl;
mod differential;
mod failures;
mod large_values;
mod order;
mod pubsub;
mod quotas;
mod records;
mod rejections;
mod retries;
mod scripts;
pub(crate) mod secure_node;
mod sentinel;
mod statistics;
mod swaps;

use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};

use coterie_test_support::harness::{Cluster, WAIT_TIMEOUT, run_coterie_cli, wait_until};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::enrollment::{run_with_node_certificate, start_prepared_cluster_securely};
use crate::expiry::unix_time_ms;
use crate::strong::start_strong_cluster_with_arguments;
use crate::tls::connect_tls;

/// A `coterie serve` flag that selects the keyspace for new Redis connections. It names the strong
/// keyspace created by [`start_strong_cluster_with_arguments`].
const STRONG_KEYSPACE_FLAG: &str = "--redis-databases=0=lists";

/// Encodes a command as RESP. Arguments are split on single spaces, so two spaces produce an empty
/// argument.
pub(crate) fn encode_command(command: impl AsRef<[u8]>) -> Vec<u8> {
    let words: Vec<&[u8]> = command.as_ref().split(|byte| *byte == b' ').collect();
    let mut bytes = format!("*{}\r\n", words.len()).into_bytes();
    for word in words {
        bytes.extend_from_slice(format!("${}\r\n", word.len()).as_bytes());
        bytes.extend_from_slice(word);
        bytes.extend_from_slice(b"\r\n");
    }
    bytes
}

/// A RESP reply, with non-ASCII bytes escaped.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RespReply {
    /// A status, error, integer or null: the whole line, including its type prefix.
    Line(String),
    Bulk(String),
    /// An array, set or map, with its type prefix.
    Aggregate(char, Vec<RespReply>),
}

impl PartialEq<&str> for RespReply {
    fn eq(&self, other: &&str) -> bool {
        matches!(self, RespReply::Line(text) | RespReply::Bulk(text) if text == other)
    }
}

/// A blocking RESP client connection.
pub(crate) struct RespConnection(BufReader<TcpStream>);

impl RespConnection {
    pub(crate) fn open(address: SocketAddr) -> Self {
        let stream = TcpStream::connect(address).expect("a server");
        stream.set_nodelay(true).expect("an open socket");
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).expect("a nonzero timeout");
        RespConnection(BufReader::new(stream))
    }

    fn send(&mut self, bytes: &[u8]) {
        // Ignore write errors. If the node has closed the connection, the test notices it as a
        // missing reply.
        let _result = self.0.get_mut().write_all(bytes);
    }

    /// Reads the next reply. Returns an empty `RespReply::Line` if the connection is closed.
    ///
    /// # Panics
    /// Panics if the read times out.
    fn read_reply(&mut self) -> RespReply {
        let mut line = Vec::new();
        let result = self.0.read_until(b'\n', &mut line);
        let has_timed_out = result.is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
        assert!(!has_timed_out, "timed out waiting for a reply");
        let line = line.trim_ascii_end().escape_ascii().to_string();
        let count = line.get(1..).and_then(|count| count.parse::<usize>().ok());
        match (line.chars().next(), count) {
            (Some('$'), Some(length)) => {
                let mut text = vec![0; length + 2];
                self.0.read_exact(&mut text).expect("a complete bulk string");
                RespReply::Bulk(text[..length].escape_ascii().to_string())
            }
            (Some(prefix @ ('*' | '~' | '%' | '>')), Some(count)) => {
                let count = if prefix == '%' { 2 * count } else { count };
                RespReply::Aggregate(prefix, (0..count).map(|_| self.read_reply()).collect())
            }
            _ => RespReply::Line(line),
        }
    }

    /// Sends a command and reads its reply.
    pub(crate) fn call(&mut self, command: impl AsRef<[u8]>) -> RespReply {
        self.send(&encode_command(command));
        self.read_reply()
    }

    /// Sends commands, which are separated by semicolons, as one pipeline. Returns their
    /// [summarized](RespReply::summary) replies, also separated by semicolons.
    pub(crate) fn pipeline(&mut self, commands: &str) -> String {
        self.send(&commands.split("; ").flat_map(encode_command).collect::<Vec<u8>>());
        let replies = commands.split("; ").map(|_| self.read_reply().summary());
        replies.collect::<Vec<_>>().join("; ")
    }
}

impl RespReply {
    /// Formats the reply on one line. Arrays are in brackets, and errors are reduced to their code.
    fn summary(&self) -> String {
        match self {
            RespReply::Line(line) => match line.split_at_checked(1) {
                None => "closed".to_owned(),
                Some(("$" | "*" | "_", _)) => "nil".to_owned(),
                Some((_, text)) => text.split(' ').next().unwrap_or_default().to_owned(),
            },
            RespReply::Bulk(text) => text.clone(),
            RespReply::Aggregate(_, values) => {
                format!("[{}]", values.iter().map(RespReply::summary).collect::<Vec<_>>().join(" "))
            }
        }
    }
}

#[test]
fn redis_api_preserves_reply_order_and_honors_ttls() {
    let cluster = start_strong_cluster_with_arguments(&[STRONG_KEYSPACE_FLAG]);
    let nodes: Vec<SocketAddr> =
        cluster.nodes.iter().map(|node| node.spec.client_address).collect();
    check_pipelined_reply_order(nodes[0]);
    check_fragmented_requests(nodes[0]);
    check_malformed_requests(nodes[0]);
    check_cross_shard_transaction_is_rejected(nodes[0]);
    check_ttls(nodes[0], nodes[1]);
}

#[test]
fn partly_applied_mset_reports_the_applied_keys() {
    let cluster = Cluster::start_with(1, &["--replication-factor=1", "--max-value-size=1KiB"]);
    let create = ["keyspace", "create", "carts", "--merge", "siblings"];
    assert_eq!(run_coterie_cli(&cluster.nodes[0], &create).0, 0);
    let mut connection = RespConnection::open(cluster.nodes[0].spec.client_address);
    assert_eq!(connection.call("SELECT carts"), "+OK");

    // Sizes are checked before any key is written.
    let reply = connection.call(format!("MSET small 1 large {}", "x".repeat(2048)));
    assert!(format!("{reply:?}").contains("-ERR request too large"), "{reply:?}");
    assert_eq!(connection.call("GET small"), "$-1");

    // Only a replica can detect that a key has too many siblings. Each `SET` adds one.
    let is_full = (0..1000).any(|value| connection.call(format!("SET full {value}")) != "+OK");
    assert!(is_full, "the key must reach its sibling limit");
    let reply = connection.call("MSET small 1 full last");
    assert!(format!("{reply:?}").contains("applied to 1 of its 2 keys"), "{reply:?}");
    assert_eq!(connection.call("GET small"), "1");
}

#[test]
fn del_removes_a_key_with_siblings() {
    let cluster = Cluster::start_with(1, &["--replication-factor=1"]);
    let create = ["keyspace", "create", "carts", "--merge", "siblings"];
    assert_eq!(run_coterie_cli(&cluster.nodes[0], &create).0, 0);
    let mut connection = RespConnection::open(cluster.nodes[0].spec.client_address);
    for command in ["SELECT carts", "SET cart a", "SET cart b"] {
        assert_eq!(connection.call(command), "+OK");
    }
    let reply = connection.call("GET cart");
    assert!(format!("{reply:?}").contains("2 siblings"), "{reply:?}");
    assert_eq!(connection.call("DEL cart"), ":1");
    assert_eq!(connection.call("GET cart"), "$-1");
}

/// Pipelines 1,000 commands and checks the order of the replies.
fn check_pipelined_reply_order(node: SocketAddr) {
    let mut connection = RespConnection::open(node);
    let requests = (1..=250).flat_map(|n| {
        let key = n % 7;
        let commands = [
            "INCR counter".to_owned(),
            format!("SET k{key} {n}"),
            format!("get k{key}"),
            format!("ECHO {n}"),
        ];
        commands.into_iter().flat_map(encode_command)
    });
    connection.send(&requests.collect::<Vec<u8>>());
    for n in 1..=250 {
        for expected in [format!(":{n}"), "+OK".to_owned(), n.to_string(), n.to_string()] {
            assert_eq!(connection.read_reply(), &*expected, "in round {n}");
        }
    }
}

/// Sends a request in two fragments, split at every possible offset.
fn check_fragmented_requests(node: SocketAddr) {
    let mut connection = RespConnection::open(node);
    // Send the first command one byte at a time. The node detects the protocol from the first
    // bytes, and must not mistake a single byte of RESP for HTTP.
    encode_command("PING").iter().for_each(|byte| connection.send(&[*byte]));
    assert_eq!(connection.read_reply(), "+PONG");
    let request = encode_command(b"APPEND cut \xff\r\n");
    for offset in 0..request.len() {
        // Send a PING and the first fragment of the request in one write. Once the reply to the
        // PING arrives, the node has also read that fragment, so it must receive the rest of the
        // request in a separate read.
        connection.send(&[&encode_command("PING")[..], &request[..offset]].concat());
        assert_eq!(connection.read_reply(), "+PONG", "split at {offset}");
        connection.send(&request[offset..]);
        assert_eq!(
            connection.read_reply(),
            &*format!(":{}", 3 * (offset + 1)),
            "split at {offset}"
        );
    }
    let value = "\\xff\\r\\n".repeat(request.len());
    assert_eq!(connection.call("GET cut"), &*value);
}

/// Checks that a protocol error closes only the connection that caused it.
fn check_malformed_requests(node: SocketAddr) {
    let mut other = RespConnection::open(node);
    assert_eq!(other.call("PING"), "+PONG");
    for malformed in [
        "*1\r\n!PING\r\n",
        "*x\r\n",
        "*99999999999\r\n",
        "*1\r\n$-5\r\n",
        "*1\r\n$1099511627776\r\n",
        "*2\r\n$3\r\nGET\r\n$99999999999999999999\r\n",
    ] {
        let mut connection = RespConnection::open(node);
        connection.send(&[&encode_command("PING")[..], malformed.as_bytes()].concat());
        assert_eq!(connection.read_reply(), "+PONG");
        let mut output = String::new();
        let read_result = connection.0.read_to_string(&mut output);
        let is_rejected = output.starts_with("-ERR ") && output.lines().count() == 1;
        assert!(read_result.is_ok() && is_rejected, "{malformed:?}: {read_result:?} {output:?}");
        assert_eq!(other.call("PING"), "+PONG", "after {malformed:?}");
    }
}

/// Checks that a transaction that spans shards is rejected entirely.
fn check_cross_shard_transaction_is_rejected(node: SocketAddr) {
    let mut connection = RespConnection::open(node);
    let keys: Vec<String> = (0..16).map(|n| format!("spread-{n}")).collect();
    assert_eq!(connection.call("MULTI"), "+OK");
    for key in &keys {
        connection.call(format!("SET {key} v"));
    }
    let reply = connection.call("EXEC");
    assert!(matches!(&reply, RespReply::Line(line) if line.starts_with('-')), "{reply:?}");
    assert_eq!(connection.call(format!("EXISTS {}", keys.join(" "))), ":0");
}

/// Checks that values expire. Also checks that, once a lock's TTL has elapsed, a client of another
/// node can acquire the lock.
fn check_ttls(node: SocketAddr, other: SocketAddr) {
    const TTL_MS: u64 = 300;
    let mut holder = RespConnection::open(node);
    let mut waiter = RespConnection::open(other);
    let requested_ms = unix_time_ms();
    assert_eq!(holder.call(format!("SET lock holder NX PX {TTL_MS}")), "+OK");
    wait_until("the lock is free", WAIT_TIMEOUT, || match waiter.call("SET lock waiter NX") {
        reply if reply == "+OK" => Ok(()),
        reply => Err(reply),
    });
    assert!(unix_time_ms() >= requested_ms + TTL_MS, "two clients held the lock at the same time");
    assert_eq!(holder.call("GET lock"), "waiter");
    assert_eq!(holder.call("SET short v PX 50"), "+OK");
    wait_until("the value has expired", WAIT_TIMEOUT, || match waiter.call("GET short") {
        none if none == "$-1" => Ok(()),
        value => Err(value),
    });
    assert_eq!(holder.call("PTTL short"), ":-2");
    // A TTL set in a transaction counts from EXEC, not from when the command was queued.
    assert_eq!(holder.call("SET timer v PX 2000"), "+OK");
    assert_eq!(holder.call("MULTI"), "+OK");
    assert_eq!(holder.call("SET late v PX 2000"), "+QUEUED");
    wait_until("the timer key has expired", WAIT_TIMEOUT, || match waiter.call("GET timer") {
        none if none == "$-1" => Ok(()),
        value => Err(value),
    });
    assert_eq!(
        holder.call("EXEC"),
        RespReply::Aggregate('*', vec![RespReply::Line("+OK".to_owned())])
    );
    assert_eq!(holder.call("GET late"), "v");
}

#[test]
fn secure_cluster_requires_auth() {
    let cluster = start_prepared_cluster_securely(Cluster::prepare(1, &["--partitions=8"]));
    let node = &cluster.nodes[0];
    let (code, token, error) = run_with_node_certificate(node, node, &["token", "create", "admin"]);
    assert_eq!(code, 0, "{error}");
    let token = token.trim();
    let ca = node.spec.data_dir.join("keys/ca.pem").display().to_string();
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    for (first, expected) in [
        ("PING".to_owned(), "-NOAUTH -NOAUTH +OK"),
        ("AUTH nonsense".to_owned(), "-WRONGPASS -NOAUTH +OK"),
        (format!("AUTH stranger {token}"), "-WRONGPASS -NOAUTH +OK"),
        (format!("AUTH {token}"), "+OK $-1 +OK"),
        (format!("AUTH admin {token}"), "+OK $-1 +OK"),
        // Redis clients send the user name "default" when none is configured, so it must be
        // accepted with the admin's token.
        (format!("AUTH default {token}"), "+OK $-1 +OK"),
    ] {
        let mut output = Vec::new();
        runtime.block_on(async {
            let mut stream = connect_tls(node.spec.client_address, &ca, None).await;
            let requests = [&*first, "GET k", "QUIT"].map(encode_command).concat();
            stream.write_all(&requests).await.expect("failed to write the request");
            stream.flush().await.expect("failed to flush the request");
            let _result = stream.read_to_end(&mut output).await;
        });
        let output = String::from_utf8(output).expect("text");
        let words: Vec<&str> = output.lines().filter_map(|line| line.split(' ').next()).collect();
        assert_eq!(words.join(" "), expected, "{}: {output}", first.replace(token, "TOKEN"));
    }
}
