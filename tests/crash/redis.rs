//! Clients that speak Redis's protocol over plain sockets, with several commands at a time, on a
//! strong keyspace whose nodes are struck.
//!
//! What they saw is linearizable. And commands of one pipeline on one key take effect in their
//! order, which no judge of linearizability asks for, as they are under way together.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::thread::JoinHandle;
use std::time::Instant;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::dice::Dice;
use crate::harness::{Cluster, HTTP_TIMEOUT, PATIENCE, wait_until};
use crate::linearizability::appends::{self, Element, ListCall};
use crate::linearizability::history::{Call, Operation, Swap};
use crate::linearizability::{search, zones};

/// After so many values all clients go on with other keys, so that no history grows without end.
const VALUES_PER_KEY: u64 = 2000;

/// One command, with its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Command {
    Append(Element),
    GetList,
    Set(u64),
    Get,
    GetSet(u64),
    GetSwapped,
}

/// The outcome of a command, as far as its client can tell.
#[derive(Debug)]
enum Reply {
    /// It was done, and told this value, if there was one.
    Done(Option<Bytes>),
    /// It had no effect, for this reason.
    Refused(String),
    /// It may have been done, or may be yet.
    Unknown(String),
}

impl Reply {
    /// Tells why it was not done, or may not have been.
    fn done(self) -> io::Result<()> {
        match self {
            Reply::Done(_) => Ok(()),
            Reply::Refused(why) | Reply::Unknown(why) => Err(io::Error::other(why)),
        }
    }
}

impl Command {
    /// One read of each key.
    const READS: [Command; 3] = [Command::GetList, Command::Get, Command::GetSwapped];

    /// All commands of a pipeline, in the order in which the values rise.
    fn all(first: u64) -> [Command; 7] {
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

    fn writes(self) -> bool {
        !Command::READS.contains(&self)
    }

    fn key(self, place: &str) -> String {
        let kind = match self {
            Command::Append(_) | Command::GetList => "list",
            Command::Set(_) | Command::Get => "bulk",
            Command::GetSet(_) | Command::GetSwapped => "swap",
        };
        format!("{kind}:{place}")
    }

    /// The command as it travels.
    fn encode(self, place: &str) -> String {
        let (name, value) = match self {
            Command::Append(element) => ("APPEND", Some(appends::encoded(element))),
            Command::Set(value) => ("SET", Some(value.to_string())),
            Command::GetSet(value) => ("GETSET", Some(value.to_string())),
            Command::GetList | Command::Get | Command::GetSwapped => ("GET", None),
        };
        let key = self.key(place);
        let words = [name, key.as_str()].into_iter().chain(value.as_deref());
        encode(&words.collect::<Vec<_>>())
    }
}

fn encode(words: &[&str]) -> String {
    let encoded = words.iter().map(|word| format!("${}\r\n{word}\r\n", word.len()));
    format!("*{}\r\n{}", words.len(), encoded.collect::<String>())
}

struct Connection(BufReader<TcpStream>);

impl Connection {
    /// Connects to a node, and chooses the keyspace.
    fn open(to: SocketAddr, keyspace: &str) -> io::Result<Connection> {
        let stream = TcpStream::connect(to)?;
        stream.set_nodelay(true)?;
        // Longer than a node lets a request wait.
        stream.set_read_timeout(Some(HTTP_TIMEOUT))?;
        let mut connection = Connection(BufReader::new(stream));
        connection.0.get_mut().write_all(encode(&["SELECT", keyspace]).as_bytes())?;
        connection.reply()?.done()?;
        Ok(connection)
    }

    /// The next reply. An error breaks the connection: what comes next would be taken for another.
    fn reply(&mut self) -> io::Result<Reply> {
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
            Some(("-", error)) if error.contains("it may have been done") => {
                Ok(Reply::Unknown(error.to_owned()))
            }
            Some(("-", error)) => Ok(Reply::Refused(error.to_owned())),
            _ => panic!("{line:?} is no reply"),
        }
    }
}

/// The state that clients share.
struct Shared {
    origin: Instant,
    nodes: Vec<SocketAddr>,
    keyspace: String,
    tags: Vec<String>,
    stop: AtomicBool,
    /// No value is written twice.
    values: AtomicU64,
    /// When the last pipeline was sent that was done, for each tag.
    done: Vec<AtomicU64>,
    /// The last reason why one was not.
    failure: Mutex<Option<io::Error>>,
}

impl Shared {
    fn now(&self) -> u64 {
        u64::try_from(self.origin.elapsed().as_nanos()).expect("centuries")
    }

    /// The part that the keys of a tag have in common while this value is written.
    fn place(&self, tag: usize, value: u64) -> String {
        format!("{{{}}}:{}", self.tags[tag], value / VALUES_PER_KEY)
    }
}

/// The clients, at work or resting.
pub(crate) struct Clients {
    shared: Arc<Shared>,
    working: Vec<JoinHandle<Client>>,
    resting: Vec<Client>,
}

impl Clients {
    /// Sets that many to work on a strong keyspace, with keys that bear these tags.
    pub(crate) fn start(
        count: usize,
        cluster: &Cluster,
        keyspace: &str,
        tags: Vec<String>,
        dice: &Dice,
    ) -> Clients {
        let shared = Arc::new(Shared {
            origin: Instant::now(),
            nodes: cluster.nodes.iter().map(|node| node.spec.client_address).collect(),
            keyspace: keyspace.to_owned(),
            stop: AtomicBool::new(false),
            values: AtomicU64::new(0),
            done: tags.iter().map(|_| AtomicU64::new(0)).collect(),
            tags,
            failure: Mutex::default(),
        });
        let begin = |id: usize| {
            let dice = dice.fork(&format!("client {id}"));
            let shared = Arc::clone(&shared);
            let client = Client { id, dice, shared, seen: Seen::default() };
            std::thread::spawn(|| client.run())
        };
        let working = (0..count).map(begin).collect();
        Clients { shared, working, resting: Vec::new() }
    }

    /// Waits until a pipeline that is sent from now on was done for each of these tags.
    pub(crate) fn wait_done(&self, tags: impl IntoIterator<Item = usize>, when: &str) {
        let began = self.shared.now();
        for tag in tags {
            wait_until(&format!("a pipeline is done for tag {tag} {when}"), PATIENCE * 2, || {
                let is_done = self.shared.done[tag].load(SeqCst) > began;
                if is_done { Ok(()) } else { Err(format!("{:?}", self.shared.failure.lock())) }
            });
        }
    }

    /// Lets all finish what they have under way, and rest.
    pub(crate) fn stop(&mut self) {
        self.shared.stop.store(true, SeqCst);
        let ended = self.working.drain(..).map(|client| client.join().expect("a client"));
        self.resting.extend(ended);
    }

    /// Judges what all have seen, once every key is read again: what was acknowledged last may have
    /// been read by nobody.
    pub(crate) fn judge(mut self) {
        self.stop();
        let shared = &self.shared;
        let reader = &mut self.resting[0];
        let values = shared.values.load(SeqCst);
        for tag in 0..shared.tags.len() {
            wait_until(&format!("all keys of tag {tag} are read"), PATIENCE * 2, || {
                let mut connection = Connection::open(shared.nodes[0], &shared.keyspace)?;
                let firsts = (0..=values).step_by(VALUES_PER_KEY as usize);
                let mut places = firsts.map(|value| shared.place(tag, value));
                places.try_for_each(|it| reader.send(&mut connection, &it, &Command::READS))
            });
        }
        let mut seen = Seen::default();
        for client in self.resting.drain(..) {
            seen.lists.extend(client.seen.lists);
            seen.bulk.extend(client.seen.bulk);
            seen.swapped.extend(client.seen.swapped);
        }
        let counts = [seen.lists.len(), seen.bulk.len(), seen.swapped.len()];
        println!("commands on lists, registers, and registers that are swapped: {counts:?}");
        appends::assert_linearizable(&seen.lists);
        zones::check(&seen.bulk).expect_linearizable();
        search::assert_linearizable(&seen.swapped);
    }
}

impl Drop for Clients {
    /// Ends them where the test fails, too.
    fn drop(&mut self) {
        self.shared.stop.store(true, SeqCst);
    }
}

/// The histories of all keys, by their judge.
#[derive(Default)]
struct Seen {
    lists: Vec<Operation<ListCall>>,
    bulk: Vec<Operation<Call>>,
    swapped: Vec<Operation<Call>>,
}

impl Seen {
    /// Notes an operation that returned at some time, or a write of which nobody knows the outcome.
    fn note(
        &mut self,
        (client, key): (usize, String),
        command: Command,
        told: Option<Bytes>,
        (invoked, returned): (u64, Option<u64>),
    ) {
        let client = client as u64;
        let value = |value: u64| Bytes::from(value.to_string());
        let call = match command {
            Command::Append(element) => {
                let call = ListCall::Append(element);
                return self.lists.push(Operation { client, key, call, invoked, returned });
            }
            Command::GetList => {
                let call = ListCall::Read(list(told.as_ref()));
                return self.lists.push(Operation { client, key, call, invoked, returned });
            }
            Command::Set(new) => Call::Write(value(new)),
            Command::Get | Command::GetSwapped => Call::Read(told),
            Command::GetSet(new) if returned.is_none() => Call::Write(value(new)),
            Command::GetSet(new) => {
                let new = Some(value(new));
                let outcome = Swap::Succeeded;
                Call::CompareAndSet { expect: told, new, outcome }
            }
        };
        let history = match command {
            Command::Set(_) | Command::Get => &mut self.bulk,
            _ => &mut self.swapped,
        };
        history.push(Operation { client, key, call, invoked, returned });
    }
}

fn list(told: Option<&Bytes>) -> Vec<Element> {
    appends::decoded(told.map_or(&[][..], |told| told)).expect("whole elements")
}

struct Client {
    id: usize,
    dice: Dice,
    shared: Arc<Shared>,
    seen: Seen,
}

impl Client {
    /// Works at one node until that does not serve it any more, and then at the next.
    fn run(mut self) -> Self {
        let shared = Arc::clone(&self.shared);
        let nodes = shared.nodes.iter().cycle().skip(self.id);
        for node in nodes.take_while(|_| !shared.stop.load(SeqCst)) {
            if let Err(error) = self.work_at(*node) {
                *shared.failure.lock() = Some(error);
            }
        }
        self
    }

    /// Works until it is to stop, or something was not done.
    fn work_at(&mut self, node: SocketAddr) -> io::Result<()> {
        let mut connection = Connection::open(node, &self.shared.keyspace)?;
        while !self.shared.stop.load(SeqCst) {
            let tag = self.dice.index(self.shared.tags.len());
            let first = self.shared.values.fetch_add(4, SeqCst);
            let place = self.shared.place(tag, first);
            let mut commands = Command::all(first);
            let begin = self.dice.index(commands.len());
            commands.rotate_left(begin);
            let began = self.shared.now();
            self.send(&mut connection, &place, &commands)?;
            self.shared.done[tag].fetch_max(began, SeqCst);
        }
        Ok(())
    }

    /// Sends commands on keys of one partition at once, and notes what comes of each.
    fn send(
        &mut self,
        connection: &mut Connection,
        place: &str,
        commands: &[Command],
    ) -> io::Result<()> {
        let request: String = commands.iter().map(|command| command.encode(place)).collect();
        let invoked = self.shared.now();
        let broken = io::ErrorKind::BrokenPipe;
        let mut is_open = connection.0.get_mut().write_all(request.as_bytes()).is_ok();
        let replies = commands.iter().map(|&command| {
            let reply = if is_open { connection.reply() } else { Err(broken.into()) };
            is_open &= reply.is_ok();
            let reply = reply.unwrap_or_else(|error| Reply::Unknown(error.to_string()));
            let key = command.key(place);
            let returned = self.shared.now();
            match &reply {
                Reply::Done(told) => {
                    let span = (invoked, Some(returned));
                    self.seen.note((self.id, key), command, told.clone(), span);
                }
                Reply::Unknown(_) if command.writes() => {
                    self.seen.note((self.id, key), command, None, (invoked, None));
                }
                Reply::Unknown(_) | Reply::Refused(_) => {}
            }
            reply
        });
        let replies: Vec<Reply> = replies.collect();
        check_order(commands, &replies);
        replies.into_iter().try_for_each(Reply::done)
    }
}

/// A read has what was written before it in its pipeline, and nothing that is written behind it.
fn check_order(commands: &[Command], replies: &[Reply]) {
    let reads = commands.iter().zip(replies).position(|(command, reply)| {
        *command == Command::GetList && matches!(reply, Reply::Done(_))
    });
    let Some(read) = reads else { return };
    let Reply::Done(told) = &replies[read] else { return };
    let list = list(told.as_ref());
    let mut last = None;
    for (at, command) in commands.iter().enumerate() {
        let Command::Append(element) = command else { continue };
        let place = list.iter().position(|held| held == element);
        let is_due = at < read && matches!(replies[at], Reply::Done(_));
        let is_wrong = (is_due && place.is_none()) || (at > read && place.is_some());
        let is_late = place.is_some() && place < last;
        assert!(!is_wrong && !is_late, "out of order: {commands:?} came to {replies:?}");
        last = last.max(place);
    }
}
