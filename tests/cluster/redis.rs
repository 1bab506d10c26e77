//! Redis's protocol on the client port: order, cut and broken requests, lives, tokens.
//!
//! `redis/differential.rs` compares replies with those of a real Redis, and `redis/clients.py`
//! works as users of redis-py do. Both need programs that `.ci/run` installs.

mod differential;

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::enrolment::{by_owner, start_secure};
use crate::expiry::wall_ms;
use crate::harness::{Cluster, HTTP_TIMEOUT, PATIENCE, wait_until};
use crate::strong::start_with;
use crate::tls::connect;

/// Has new connections use the strong keyspace that [`start_with`] makes.
const STRONG: &str = "--redis-keyspace=lists";

/// A command as it travels. A space ends a word, so two of them have an empty one between them.
fn encode(command: impl AsRef<[u8]>) -> Vec<u8> {
    let words: Vec<&[u8]> = command.as_ref().split(|byte| *byte == b' ').collect();
    let mut bytes = format!("*{}\r\n", words.len()).into_bytes();
    for word in words {
        bytes.extend_from_slice(format!("${}\r\n", word.len()).as_bytes());
        bytes.extend_from_slice(word);
        bytes.extend_from_slice(b"\r\n");
    }
    bytes
}

/// A reply, in which bytes beyond ASCII are escaped.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reply {
    /// A status, an error, a number or nothing: all of the line, with the sign of its type.
    Line(String),
    Text(String),
    /// An array, a set or a map, with the sign of its type.
    Many(char, Vec<Reply>),
}

impl PartialEq<&str> for Reply {
    fn eq(&self, other: &&str) -> bool {
        matches!(self, Reply::Line(text) | Reply::Text(text) if text == other)
    }
}

/// A client's connection.
pub(crate) struct Connection(BufReader<TcpStream>);

impl Connection {
    pub(crate) fn open(to: SocketAddr) -> Self {
        let stream = TcpStream::connect(to).expect("a server");
        stream.set_nodelay(true).expect("an open socket");
        stream.set_read_timeout(Some(HTTP_TIMEOUT)).expect("not zero");
        Connection(BufReader::new(stream))
    }

    fn send(&mut self, bytes: &[u8]) {
        // The missing reply tells of a connection that has ended.
        let _unless_ended = self.0.get_mut().write_all(bytes);
    }

    /// The next reply; an empty line if none comes.
    fn reply(&mut self) -> Reply {
        let mut line = Vec::new();
        let _unless_ended = self.0.read_until(b'\n', &mut line);
        let line = line.trim_ascii_end().escape_ascii().to_string();
        let count = line.get(1..).and_then(|count| count.parse::<usize>().ok());
        match (line.chars().next(), count) {
            (Some('$'), Some(length)) => {
                let mut text = vec![0; length + 2];
                self.0.read_exact(&mut text).expect("a whole text");
                Reply::Text(text[..length].escape_ascii().to_string())
            }
            (Some(sign @ ('*' | '~' | '%')), Some(count)) => {
                let count = if sign == '%' { 2 * count } else { count };
                Reply::Many(sign, (0..count).map(|_| self.reply()).collect())
            }
            _ => Reply::Line(line),
        }
    }

    pub(crate) fn ask(&mut self, command: impl AsRef<[u8]>) -> Reply {
        self.send(&encode(command));
        self.reply()
    }
}

#[test]
fn connections_keep_their_order_and_values_their_lives() {
    let cluster = start_with(&[STRONG, "--redis-multi=refuse"]);
    let nodes: Vec<SocketAddr> = cluster.nodes.iter().map(|it| it.spec.client_address).collect();
    check_order(nodes[0]);
    check_cuts(nodes[0]);
    check_nonsense(nodes[0]);
    check_transactions(nodes[0]);
    check_lives(nodes[0], nodes[1]);
}

/// Sends a thousand commands at once.
fn check_order(node: SocketAddr) {
    let mut connection = Connection::open(node);
    let asked = (1..=250).flat_map(|n| {
        let key = n % 7;
        let commands = [
            "INCR counter".to_owned(),
            format!("SET k{key} {n}"),
            format!("get k{key}"),
            format!("ECHO {n}"),
        ];
        commands.into_iter().flat_map(encode)
    });
    connection.send(&asked.collect::<Vec<u8>>());
    for n in 1..=250 {
        for expected in [format!(":{n}"), "+OK".to_owned(), n.to_string(), n.to_string()] {
            assert_eq!(connection.reply(), &*expected, "in round {n}");
        }
    }
}

/// Has a request arrive in two pieces, cut at each of its bytes.
fn check_cuts(node: SocketAddr) {
    let mut connection = Connection::open(node);
    // The first byte of a connection, alone, must not pass for HTTP.
    encode("PING").iter().for_each(|byte| connection.send(&[*byte]));
    assert_eq!(connection.reply(), "+PONG");
    let request = encode(b"APPEND cut \xff\r\n");
    for at in 0..request.len() {
        // Once the PING is answered, the node has read the piece behind it, too.
        connection.send(&[&encode("PING")[..], &request[..at]].concat());
        assert_eq!(connection.reply(), "+PONG", "cut at {at}");
        connection.send(&request[at..]);
        assert_eq!(connection.reply(), &*format!(":{}", 3 * (at + 1)), "cut at {at}");
    }
    let value = "\\xff\\r\\n".repeat(request.len());
    assert_eq!(connection.ask("GET cut"), &*value);
}

/// Breaks the protocol, which ends the connection and no other.
fn check_nonsense(node: SocketAddr) {
    let mut other = Connection::open(node);
    assert_eq!(other.ask("PING"), "+PONG");
    for nonsense in [
        "*1\r\n!PING\r\n",
        "*x\r\n",
        "*99999999999\r\n",
        "*1\r\n$-5\r\n",
        "*1\r\n$1099511627776\r\n",
        "*2\r\n$3\r\nGET\r\n$99999999999999999999\r\n",
    ] {
        let mut connection = Connection::open(node);
        connection.send(&[&encode("PING")[..], nonsense.as_bytes()].concat());
        assert_eq!(connection.reply(), "+PONG");
        let mut told = String::new();
        let ended = connection.0.read_to_string(&mut told);
        let is_refused = told.starts_with("-ERR ") && told.lines().count() == 1;
        assert!(ended.is_ok() && is_refused, "{nonsense:?}: {ended:?} {told:?}");
        assert_eq!(other.ask("PING"), "+PONG", "after {nonsense:?}");
    }
}

/// Writes to several partitions in one transaction, which this node refuses as a whole.
fn check_transactions(node: SocketAddr) {
    let mut connection = Connection::open(node);
    let keys: Vec<String> = (0..16).map(|n| format!("spread-{n}")).collect();
    assert_eq!(connection.ask("MULTI"), "+OK");
    for key in &keys {
        connection.ask(format!("SET {key} v"));
    }
    let refused = connection.ask("EXEC");
    assert!(matches!(&refused, Reply::Line(it) if it.starts_with('-')), "{refused:?}");
    assert_eq!(connection.ask(format!("EXISTS {}", keys.join(" "))), ":0");
}

/// Lets a value end, and a lock pass to a client of another node when its first holder's life ends.
fn check_lives(node: SocketAddr, other: SocketAddr) {
    const LIFE_MS: u64 = 300;
    let mut holder = Connection::open(node);
    let mut waiter = Connection::open(other);
    let asked_ms = wall_ms();
    assert_eq!(holder.ask(format!("SET lock holder NX PX {LIFE_MS}")), "+OK");
    wait_until("the lock is free", PATIENCE, || match waiter.ask("SET lock waiter NX") {
        taken if taken == "+OK" => Ok(()),
        refused => Err(refused),
    });
    assert!(wall_ms() >= asked_ms + LIFE_MS, "two have held the lock");
    assert_eq!(holder.ask("GET lock"), "waiter");
    assert_eq!(holder.ask("SET short v PX 50"), "+OK");
    wait_until("the value has ended", PATIENCE, || match waiter.ask("GET short") {
        none if none == "$-1" => Ok(()),
        value => Err(value),
    });
    assert_eq!(holder.ask("PTTL short"), ":-2");
    // A life that a transaction gives is counted from its end.
    assert_eq!(holder.ask("SET timer v PX 2000"), "+OK");
    assert_eq!(holder.ask("MULTI"), "+OK");
    assert_eq!(holder.ask("SET late v PX 2000"), "+QUEUED");
    wait_until("the timer has ended", PATIENCE, || match waiter.ask("GET timer") {
        none if none == "$-1" => Ok(()),
        value => Err(value),
    });
    assert_eq!(holder.ask("EXEC"), Reply::Many('*', vec![Reply::Line("+OK".to_owned())]));
    assert_eq!(holder.ask("GET late"), "v");
}

#[test]
fn a_secure_cluster_asks_for_a_token() {
    let cluster = start_secure(Cluster::prepare(1, &["--partitions=8"]));
    let node = &cluster.nodes[0];
    let (code, token, error) = by_owner(node, node, &["token", "create", "admin"]);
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
        // The name that clients give when they were told none.
        (format!("AUTH default {token}"), "+OK $-1 +OK"),
    ] {
        let mut told = Vec::new();
        runtime.block_on(async {
            let mut stream = connect(node.spec.client_address, &ca, None).await;
            let asked = [&*first, "GET k", "QUIT"].map(encode).concat();
            stream.write_all(&asked).await.expect("a node that reads");
            stream.flush().await.expect("a node that reads");
            let _ended = stream.read_to_end(&mut told).await;
        });
        let told = String::from_utf8(told).expect("text");
        let words: Vec<&str> = told.lines().filter_map(|line| line.split(' ').next()).collect();
        assert_eq!(words.join(" "), expected, "{}: {told}", first.replace(token, "TOKEN"));
    }
}
