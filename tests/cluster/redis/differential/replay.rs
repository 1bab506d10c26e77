//! Sends a sequence of commands to both servers, and finds the first difference.

use std::fmt;
use std::net::SocketAddr;

use super::compare::are_equivalent;
use super::generate::{CONNECTIONS, Command, Step, unescape};
use super::keyspace::KeyspaceKind;
use super::{RespConnection, RespReply};

/// The servers that are compared, and how connections to them are set up.
#[derive(Clone, Copy)]
pub(super) struct Servers {
    /// The node for each connection.
    pub(super) nodes: [SocketAddr; CONNECTIONS],
    pub(super) redis: SocketAddr,
    /// The keyspace that is selected on the nodes.
    pub(super) keyspace: KeyspaceKind,
    /// The argument of `HELLO`.
    pub(super) protocol: &'static str,
}

/// A command to which the servers replied differently.
pub(super) struct Difference {
    pub(super) command: Command,
    node_reply: RespReply,
    redis_reply: RespReply,
}

impl fmt::Display for Difference {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Difference { command, node_reply, redis_reply } = self;
        write!(formatter, "{command}\n  Coterie: {node_reply:?}\n  Redis:   {redis_reply:?}")
    }
}

fn compare(
    command: &Command,
    node_reply: &RespReply,
    redis_reply: &RespReply,
) -> Result<(), Box<Difference>> {
    if are_equivalent(command, node_reply, redis_reply) {
        return Ok(());
    }
    Err(Box::new(Difference {
        command: command.clone(),
        node_reply: node_reply.clone(),
        redis_reply: redis_reply.clone(),
    }))
}

/// One client's connections to a node and to Redis.
struct Client {
    node: RespConnection,
    redis: RespConnection,
    /// The commands since `MULTI`, which determine how the parts of the reply to `EXEC` compare.
    queued: Vec<Command>,
}

impl Client {
    fn connect(servers: &Servers, node: SocketAddr) -> Client {
        let mut node = RespConnection::open(node);
        let mut redis = RespConnection::open(servers.redis);
        assert_eq!(node.call(format!("SELECT {}", servers.keyspace.database())), "+OK");
        for connection in [&mut node, &mut redis] {
            let reply = connection.call(format!("HELLO {}", servers.protocol));
            assert!(matches!(reply, RespReply::Aggregate(..)), "{reply:?}");
        }
        Client { node, redis, queued: Vec::new() }
    }

    /// Pipelines the commands to both servers, and returns the replies of Redis if they match.
    fn run(&mut self, commands: &[Command]) -> Result<Vec<RespReply>, Box<Difference>> {
        let request: Vec<u8> = commands.iter().flat_map(Command::encode).collect();
        self.node.send(&request);
        self.redis.send(&request);
        // Read all replies first, so that the connections stay usable after a difference.
        let node_replies: Vec<_> = commands.iter().map(|_| self.node.read_reply()).collect();
        let redis_replies: Vec<_> = commands.iter().map(|_| self.redis.read_reply()).collect();
        for (command, replies) in commands.iter().zip(node_replies.iter().zip(&redis_replies)) {
            match replies {
                (RespReply::Aggregate('*', node), RespReply::Aggregate('*', redis))
                    if command.name() == "exec" && node.len() == redis.len() =>
                {
                    for (queued, (node, redis)) in self.queued.iter().zip(node.iter().zip(redis)) {
                        compare(queued, node, redis)?;
                    }
                }
                (node, redis) => compare(command, node, redis)?,
            }
            if *replies.1 == "+QUEUED" {
                self.queued.push(command.clone());
            } else if ["exec", "discard", "reset"].contains(&command.name().as_str()) {
                self.queued.clear();
            }
        }
        Ok(redis_replies)
    }

    /// Compares the keys, and the type, expiry time and content of each.
    fn compare_contents(&mut self, keyspace: KeyspaceKind) -> Result<(), Box<Difference>> {
        let keys = self.run(&[Command::new(&[b"KEYS", b"*"])])?.remove(0);
        // The commands for the other types fail in the same way on both servers.
        let reads = keys_in(&keys).into_iter().flat_map(|key| {
            let read_string = if key.starts_with(b"k:hll") { "PFCOUNT" } else { "GET" };
            [
                Command::new(&[b"PEXPIRETIME", &key]),
                Command::new(&[read_string.as_bytes(), &key]),
                Command::new(&[b"HGETALL", &key]),
                Command::new(&[b"LRANGE", &key, b"0", b"-1"]),
                Command::new(&[b"SMEMBERS", &key]),
                Command::new(&[b"XINFO", b"STREAM", &key, b"FULL", b"COUNT", b"0"]),
                Command::new(&[b"ZRANGE", &key, b"0", b"-1", b"WITHSCORES"]),
            ]
        });
        let reads: Vec<_> = reads.filter(|read| keyspace.supports(read)).collect();
        self.run(&reads).map(drop)
    }
}

/// Returns the keys in a reply to `KEYS`.
fn keys_in(reply: &RespReply) -> Vec<Vec<u8>> {
    let RespReply::Aggregate(_, keys) = reply else { panic!("KEYS failed: {reply:?}") };
    let keys = keys.iter().map(|key| match key {
        RespReply::Bulk(escaped) => unescape(&escaped.replace("\\r", "\r").replace("\\n", "\n")),
        other => panic!("KEYS returned {other:?}"),
    });
    keys.collect()
}

/// Runs the steps on empty databases, and then compares the contents.
pub(super) fn replay(servers: &Servers, steps: &[Step]) -> Result<(), Box<Difference>> {
    let mut inspector = Client::connect(servers, servers.nodes[0]);
    assert_eq!(inspector.redis.call("FLUSHDB"), "+OK");
    assert_eq!(inspector.node.call("FLUSHDB"), "+OK");
    let mut clients = servers.nodes.map(|node| Client::connect(servers, node));
    let result =
        steps.iter().try_for_each(|step| clients[step.connection].run(&step.commands).map(drop));
    // A server notices a closed connection too late for the next sequence to find no subscribers.
    for client in &mut clients {
        client.node.call("RESET");
        client.redis.call("RESET");
    }
    result.and_then(|()| inspector.compare_contents(servers.keyspace))
}
