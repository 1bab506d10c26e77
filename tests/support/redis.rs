//! Pipelined Redis clients on plain sockets, for testing a strong keyspace under node faults.
//!
//! The observed history must be linearizable. In addition, commands on one key within a pipeline
//! must take effect in order. Linearizability alone does not require that order, because the
//! commands of a pipeline are in flight concurrently.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::thread::JoinHandle;
use std::time::Instant;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::harness::{Cluster, HTTP_TIMEOUT, WAIT_TIMEOUT, wait_until};
use crate::linearizability::appends::{self, Element, ListCall};
use crate::linearizability::history::{Call, CasOutcome, Operation};
use crate::linearizability::{search, zones};
use crate::rng::SimRng;

/// All clients switch to new keys after this many values have been written, which keeps each key's
/// history short enough to check.
const VALUES_PER_KEY: u64 = 2000;

/// A Redis command that the test sends, with the value that it writes, if any.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Command {
    Append(Element),
    /// Reads the key that `Append` writes.
    GetList,
    Set(u64),
    Get,
    GetSet(u64),
    /// Reads the key that `GetSet` writes.
    GetSwapped,
}

/// The outcome of a command, as seen by the client.
#[derive(Debug)]
enum Reply {
    /// The command succeeded and returned this value, if any.
    Done(Option<Bytes>),
    /// The command failed with this error and had no effect.
    Rejected(String),
    /// The command may have taken effect, or may still do so.
    Unknown(String),
}

impl Reply {
    /// Returns an error unless the command succeeded.
    fn into_result(self) -> io::Result<()> {
        match self {
            Reply::Done(_) => Ok(()),
            Reply::Rejected(message) | Reply::Unknown(message) => Err(io::Error::other(message)),
        }
    }
}

impl Command {
    /// One read command for each of the three keys that a pipeline uses.
    const READS: [Command; 3] = [Command::GetList, Command::Get, Command::GetSwapped];

    /// Returns the commands of one pipeline, with values that increase from `first`.
    fn build_pipeline(first: u64) -> [Command; 7] {
        [
            Command::Append(first),
            Command::GetList,
            Command::Append(first + 1),
            Command::Set(first + 2),
            Command::Get,
            Command::GetSet(first + 3),
            Command::GetSwapped,
        ]
    }

    fn is_write(self) -> bool {
        !Command::READS.contains(&self)
    }

    fn key(self, suffix: &str) -> String {
        let kind = match self {
            Command::Append(_) | Command::GetList => "list",
            Command::Set(_) | Command::Get => "bulk",
            Command::GetSet(_) | Command::GetSwapped => "swap",
        };
        format!("{kind}:{suffix}")
    }

    /// Encodes the command in RESP.
    fn encode(self, suffix: &str) -> String {
        let (name, value) = match self {
            Command::Append(element) => ("APPEND", Some(appends::encode(element))),
            Command::Set(value) => ("SET", Some(value.to_string())),
            Command::GetSet(value) => ("GETSET", Some(value.to_string())),
            Command::GetList | Command::Get | Command::GetSwapped => ("GET", None),
        };
        let key = self.key(suffix);
        let words = [name, key.as_str()].into_iter().chain(value.as_deref());
        encode_resp_array(&words.collect::<Vec<_>>())
    }
}

fn encode_resp_array(words: &[&str]) -> String {
    let encoded = words.iter().map(|word| format!("${}\r\n{word}\r\n", word.len()));
    format!("*{}\r\n{}", words.len(), encoded.collect::<String>())
}

/// A Redis protocol (RESP) connection to one node.
struct Connection(BufReader<TcpStream>);

impl Connection {
    /// Connects to a node and selects the keyspace.
    fn open(to: SocketAddr, keyspace: &str) -> io::Result<Connection> {
        let stream = TcpStream::connect(to)?;
        stream.set_nodelay(true)?;
        // A node that is paused, or that waits for a leader, may not reply in time. The outcome of
        // the commands in flight is then unknown.
        stream.set_read_timeout(Some(HTTP_TIMEOUT))?;
        let mut connection = Connection(BufReader::new(stream));
        connection.0.get_mut().write_all(encode_resp_array(&["SELECT", keyspace]).as_bytes())?;
        connection.read_reply()?.into_result()?;
        Ok(connection)
    }

    /// Reads the next reply. After an I/O error the connection must not be reused, because replies
    /// could be matched to the wrong command.
    fn read_reply(&mut self) -> io::Result<Reply> {
        let mut line = String::new();
        self.0.read_line(&mut line)?;
        let Some(line) = line.strip_suffix("\r\n") else {
            return Err(io::ErrorKind::UnexpectedEof.into());
        };
        match line.split_at_checked(1) {
            Some(("+" | ":", _) | ("$", "-1")) => Ok(Reply::Done(None)),
            Some(("$", length)) => {
                let length: usize = length.parse().expect("a length");
                let mut value = vec![0; length + 2];
                self.0.read_exact(&mut value)?;
                value.truncate(length);
                Ok(Reply::Done(Some(value.into())))
            }
            Some(("-", error))
                if error.contains("the outcome is unknown")
                    || error.contains("the request may have been applied") =>
            {
                Ok(Reply::Unknown(error.to_owned()))
            }
            Some(("-", error)) => Ok(Reply::Rejected(error.to_owned())),
            _ => panic!("invalid reply {line:?}"),
        }
    }
}

/// State shared by all clients.
struct SharedState {
    origin: Instant,
    nodes: Vec<SocketAddr>,
    keyspace: String,
    tags: Vec<String>,
    stop: AtomicBool,
    /// Source of unique values, so that no value is written twice.
    values: AtomicU64,
    /// For each hash tag, the send time of the latest successful pipeline on that tag's keys.
    last_success: Vec<AtomicU64>,
    /// The most recent pipeline error.
    failure: Mutex<Option<io::Error>>,
}

impl SharedState {
    fn now(&self) -> u64 {
        u64::try_from(self.origin.elapsed().as_nanos()).expect("elapsed nanoseconds fit in u64")
    }

    /// Returns the suffix of the keys to which `value` is written, such as `{tag}:3`. `tag` is an
    /// index into the list of hash tags. The number after the colon increases every
    /// `VALUES_PER_KEY` values, which switches the clients to new keys.
    fn key_suffix(&self, tag: usize, value: u64) -> String {
        format!("{{{}}}:{}", self.tags[tag], value / VALUES_PER_KEY)
    }
}

/// A set of Redis clients, running or stopped.
pub struct RedisClients {
    shared: Arc<SharedState>,
    running: Vec<JoinHandle<Client>>,
    stopped: Vec<Client>,
}

impl RedisClients {
    /// Starts `count` clients on a strong keyspace. Their keys use the hash tags in `tags`.
    pub fn start(
        count: usize,
        cluster: &Cluster,
        keyspace: &str,
        tags: Vec<String>,
        rng: &SimRng,
    ) -> RedisClients {
        let shared = Arc::new(SharedState {
            origin: Instant::now(),
            nodes: cluster.nodes.iter().map(|node| node.spec.client_address).collect(),
            keyspace: keyspace.to_owned(),
            stop: AtomicBool::new(false),
            values: AtomicU64::new(0),
            last_success: tags.iter().map(|_| AtomicU64::new(0)).collect(),
            tags,
            failure: Mutex::default(),
        });
        let spawn = |id: usize| {
            let rng = rng.fork(&format!("client {id}"));
            let shared = Arc::clone(&shared);
            let client = Client { id, rng, shared, histories: Histories::default() };
            std::thread::spawn(|| client.run())
        };
        let running = (0..count).map(spawn).collect();
        RedisClients { shared, running, stopped: Vec::new() }
    }

    /// Waits until a new pipeline has succeeded for each hash tag in `tags`, which holds tag
    /// indexes. Only pipelines sent after this call count.
    pub fn wait_for_progress(&self, tags: impl IntoIterator<Item = usize>, context: &str) {
        let started_at = self.shared.now();
        for tag in tags {
            wait_until(
                &format!("a pipeline succeeds for tag {tag} {context}"),
                WAIT_TIMEOUT * 2,
                || {
                    let is_done = self.shared.last_success[tag].load(SeqCst) > started_at;
                    if is_done { Ok(()) } else { Err(format!("{:?}", self.shared.failure.lock())) }
                },
            );
        }
    }

    /// Stops the clients after their in-flight pipelines.
    pub fn stop(&mut self) {
        self.shared.stop.store(true, SeqCst);
        let finished = self.running.drain(..).map(|client| client.join().expect("a client"));
        self.stopped.extend(finished);
    }

    /// Stops the clients and checks that their histories are linearizable.
    ///
    /// Reads every key first, because the last acknowledged writes may not have been observed yet.
    pub fn check_histories(mut self) {
        self.stop();
        let shared = &self.shared;
        let reader = &mut self.stopped[0];
        let values = shared.values.load(SeqCst);
        for tag in 0..shared.tags.len() {
            wait_until(&format!("all keys of tag {tag} are read"), WAIT_TIMEOUT * 2, || {
                let mut connection = Connection::open(shared.nodes[0], &shared.keyspace)?;
                let firsts = (0..=values).step_by(VALUES_PER_KEY as usize);
                let mut suffixes = firsts.map(|value| shared.key_suffix(tag, value));
                suffixes.try_for_each(|suffix| {
                    reader.send_pipeline(&mut connection, &suffix, &Command::READS)
                })
            });
        }
        let mut histories = Histories::default();
        for client in self.stopped.drain(..) {
            histories.lists.extend(client.histories.lists);
            histories.bulk.extend(client.histories.bulk);
            histories.swapped.extend(client.histories.swapped);
        }
        let counts = [histories.lists.len(), histories.bulk.len(), histories.swapped.len()];
        println!("commands on lists, registers and swap registers: {counts:?}");
        appends::assert_linearizable(&histories.lists);
        zones::check_history(&histories.bulk).expect_linearizable();
        search::assert_linearizable(&histories.swapped);
    }
}

impl Drop for RedisClients {
    /// Stops the clients even if the test panics.
    fn drop(&mut self) {
        self.shared.stop.store(true, SeqCst);
    }
}

/// The recorded operations, with one history per checker.
#[derive(Default)]
struct Histories {
    lists: Vec<Operation<ListCall>>,
    bulk: Vec<Operation<Call>>,
    swapped: Vec<Operation<Call>>,
}

impl Histories {
    /// Records an operation. `returned` is `None` for a write with an unknown outcome.
    fn record(
        &mut self,
        client: usize,
        key: String,
        command: Command,
        response: Option<Bytes>,
        invoked: u64,
        returned: Option<u64>,
    ) {
        let client = client as u64;
        let value = |value: u64| Bytes::from(value.to_string());
        let call = match command {
            Command::Append(element) => {
                let call = ListCall::Append(element);
                return self.lists.push(Operation { client, key, call, invoked, returned });
            }
            Command::GetList => {
                let call = ListCall::Read(decode_list(response.as_ref()));
                return self.lists.push(Operation { client, key, call, invoked, returned });
            }
            Command::Set(new) => Call::Write(value(new)),
            Command::Get | Command::GetSwapped => Call::Read(response),
            // This GETSET has an unknown outcome, so the previous value that it would have returned
            // is unknown too. Record it as a plain write.
            Command::GetSet(new) if returned.is_none() => Call::Write(value(new)),
            Command::GetSet(new) => {
                let new = Some(value(new));
                let outcome = CasOutcome::Succeeded;
                Call::CompareAndSet { expect: response, new, outcome }
            }
        };
        let history = match command {
            Command::Set(_) | Command::Get => &mut self.bulk,
            _ => &mut self.swapped,
        };
        history.push(Operation { client, key, call, invoked, returned });
    }
}

fn decode_list(response: Option<&Bytes>) -> Vec<Element> {
    appends::decode(response.map_or(&[][..], |response| response)).expect("complete elements")
}

/// A Redis client that sends pipelines of commands and records their outcomes.
struct Client {
    id: usize,
    rng: SimRng,
    shared: Arc<SharedState>,
    histories: Histories,
}

impl Client {
    /// Sends pipelines until the client is stopped. Whenever a command fails, moves on to the next
    /// node.
    fn run(mut self) -> Self {
        let shared = Arc::clone(&self.shared);
        let nodes = shared.nodes.iter().cycle().skip(self.id);
        for node in nodes.take_while(|_| !shared.stop.load(SeqCst)) {
            if let Err(error) = self.run_on_node(*node) {
                *shared.failure.lock() = Some(error);
            }
        }
        self
    }

    /// Sends pipelines to `node` until the client is stopped or a command fails.
    fn run_on_node(&mut self, node: SocketAddr) -> io::Result<()> {
        let mut connection = Connection::open(node, &self.shared.keyspace)?;
        while !self.shared.stop.load(SeqCst) {
            let tag = self.rng.random_index(self.shared.tags.len());
            let first = self.shared.values.fetch_add(4, SeqCst);
            let suffix = self.shared.key_suffix(tag, first);
            let mut commands = Command::build_pipeline(first);
            let rotation = self.rng.random_index(commands.len());
            commands.rotate_left(rotation);
            let started_at = self.shared.now();
            self.send_pipeline(&mut connection, &suffix, &commands)?;
            self.shared.last_success[tag].fetch_max(started_at, SeqCst);
        }
        Ok(())
    }

    /// Sends one pipeline of commands for a single shard, and records each outcome.
    fn send_pipeline(
        &mut self,
        connection: &mut Connection,
        suffix: &str,
        commands: &[Command],
    ) -> io::Result<()> {
        let request: String = commands.iter().map(|command| command.encode(suffix)).collect();
        let invoked = self.shared.now();
        let broken = io::ErrorKind::BrokenPipe;
        let mut is_open = connection.0.get_mut().write_all(request.as_bytes()).is_ok();
        let replies = commands.iter().map(|&command| {
            let reply = if is_open { connection.read_reply() } else { Err(broken.into()) };
            is_open &= reply.is_ok();
            let reply = reply.unwrap_or_else(|error| Reply::Unknown(error.to_string()));
            let key = command.key(suffix);
            let returned = self.shared.now();
            match &reply {
                Reply::Done(response) => {
                    self.histories.record(
                        self.id,
                        key,
                        command,
                        response.clone(),
                        invoked,
                        Some(returned),
                    );
                }
                Reply::Unknown(_) if command.is_write() => {
                    self.histories.record(self.id, key, command, None, invoked, None);
                }
                Reply::Unknown(_) | Reply::Rejected(_) => {}
            }
            reply
        });
        let replies: Vec<Reply> = replies.collect();
        assert_pipeline_order(commands, &replies);
        replies.into_iter().try_for_each(Reply::into_result)
    }
}

/// Asserts that a list read sees the earlier appends of its pipeline, in order, and none of the
/// later ones.
fn assert_pipeline_order(commands: &[Command], replies: &[Reply]) {
    let read_index = commands.iter().zip(replies).position(|(command, reply)| {
        *command == Command::GetList && matches!(reply, Reply::Done(_))
    });
    let Some(read) = read_index else { return };
    let Reply::Done(response) = &replies[read] else { return };
    let list = decode_list(response.as_ref());
    let mut last = None;
    for (index, command) in commands.iter().enumerate() {
        let Command::Append(element) = command else { continue };
        let position = list.iter().position(|item| item == element);
        let is_required = index < read && matches!(replies[index], Reply::Done(_));
        let is_wrong = (is_required && position.is_none()) || (index > read && position.is_some());
        let is_reordered = position.is_some() && position < last;
        assert!(!is_wrong && !is_reordered, "out of order: {commands:?} returned {replies:?}");
        last = last.max(position);
    }
}
