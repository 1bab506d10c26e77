//! The session of a connection: who speaks, in which keyspace, and the transaction that it begins.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::api::redis::arguments::{Arguments, memory};
use crate::api::redis::commands::{key, upper};
use crate::api::redis::execution::Place;
use crate::api::redis::plan::{Prepare, Prepared, Steps};
use crate::api::redis::reply::{OK, Value};
use crate::api::redis::scan::{self, Cursors};
use crate::api::redis::server_info::{self, VERSION};
use crate::api::redis::table::{self, Own, Run};
use crate::api::{audit, batch, rights};
use crate::net::budget::ByteShare;
use crate::net::connections::ConnectionState;
use crate::node::service::Node;
use crate::protocol::access::{Caller, Demand};
use crate::protocol::kv::RequestError;

/// Memory that the commands of a transaction may take before `EXEC`.
const QUEUE_BYTES_MAX: usize = 64 << 20;

/// Memory that an argument of theirs takes besides, once they are carried out.
const QUEUED_ARGUMENT_BYTES: usize = 128;

/// Memory of a command that the session carries out. Such commands name things, which are kept,
/// compared or told of; only `WATCH` may name many.
const OWN_BYTES_MAX: usize = 4 << 10;

pub(crate) struct Session {
    node: Arc<Node>,
    cursors: Arc<Cursors>,
    from: Arc<ConnectionState>,
    caller: Arc<Caller>,
    keyspace: Arc<str>,
    /// The name that the client has given to the connection.
    name: Bytes,
    is_resp3: bool,
    /// Since `MULTI`.
    queue: Option<Queue>,
    /// The conditions that watched keys are unchanged.
    watched: Steps,
    /// Why nearly all commands are refused.
    denial: Option<RequestError>,
    /// The room that values take until they are sent.
    values: Mutex<ByteShare>,
    /// Whether the client has taken its leave.
    pub(crate) has_quit: bool,
}

#[derive(Default)]
struct Queue {
    /// They are read by `EXEC`: lives of values are counted from then on.
    commands: Vec<(Prepare, Arguments)>,
    bytes: usize,
    /// Whether a command was refused, so that none is to be carried out.
    is_spoilt: bool,
}

impl Session {
    pub(crate) fn new(
        node: Arc<Node>,
        cursors: Arc<Cursors>,
        from: Arc<ConnectionState>,
    ) -> Session {
        let mut session = Session {
            caller: rights::sender(&node, None, &from),
            keyspace: Arc::from(node.config.redis.keyspace.as_str()),
            name: Bytes::new(),
            is_resp3: false,
            queue: None,
            watched: Steps::new(),
            denial: None,
            values: Mutex::new(node.clients.pending.share()),
            has_quit: false,
            node,
            cursors,
            from,
        };
        session.denial = session.admit().err();
        session
    }

    /// Whether the client may have more than a little memory.
    pub(crate) fn is_admitted(&self) -> bool {
        self.denial.is_none()
    }

    /// The memory that its transaction takes, and the keys that it watches.
    pub(crate) fn held_bytes(&self) -> usize {
        let watched: usize = self.watched.iter().map(|(key, _)| key.0.len()).sum();
        watched + self.queue.as_ref().map_or(0, |queue| queue.bytes)
    }

    fn admit(&self) -> Result<(), RequestError> {
        if !self.from.is_admitted() {
            let max = self.node.clients.max;
            return Err(RequestError::Overloaded { limit: "connections_max", max });
        }
        self.node.check_drained()?;
        if self.node.is_guarded() {
            self.node.permit(Some(&self.caller), Demand::Known)?;
        }
        Ok(())
    }

    /// Carries out commands that came together; the bytes of the replies.
    pub(crate) async fn carry_out(&mut self, commands: Vec<Arguments>) -> Vec<u8> {
        self.denial = self.admit().err();
        let mut out = Vec::new();
        let mut jobs = Vec::new();
        for arguments in commands {
            match self.admit_command(&arguments) {
                Ok(Run::Node(prepare)) => jobs.push(prepare(&arguments, self.now_ms())),
                Ok(Run::Session(own)) => {
                    self.flush(&mut jobs, &mut out).await;
                    let reply = self.run(own, &arguments).await.unwrap_or_else(|error| error);
                    reply.write(self.is_resp3, &mut out);
                }
                Err(refusal) => {
                    let transaction = (&mut self.queue, &mut self.watched);
                    jobs.push(Err(refuse(&arguments, refusal, transaction)));
                }
            }
            if self.has_quit {
                break;
            }
        }
        self.flush(&mut jobs, &mut out).await;
        self.values.get_mut().clear();
        out
    }

    fn now_ms(&self) -> u64 {
        self.node.local.clock.time_ms()
    }

    /// Says how a command is carried out. In a transaction, those on keys are queued instead.
    fn admit_command(&mut self, arguments: &[Bytes]) -> Result<Run, Value> {
        let command = table::find(arguments)?;
        if let Some(denial) = self.denial.as_ref().filter(|_| !command.is_open()) {
            audit::tell_denied(&self.node, "redis", &self.caller, denial);
            return Err(denial.clone().into());
        }
        batch::admit("arguments", command.items(arguments), self.node.limits())?;
        let is_own = matches!(command.run, Run::Session(own) if own != Own::Watch);
        if is_own && memory(arguments) > OWN_BYTES_MAX {
            let problem = format!("ERR such a command has at most {OWN_BYTES_MAX} bytes");
            return Err(Value::error(problem));
        }
        let Some(queue) = &mut self.queue else { return Ok(command.run) };
        let prepare: Prepare = match command.run {
            Run::Node(prepare) => prepare,
            // `EXEC` lets go of all keys in any case.
            Run::Session(Own::Unwatch) => |_, _| Err(OK),
            Run::Session(
                Own::Discard | Own::Exec | Own::Multi | Own::Quit | Own::Reset | Own::Watch,
            ) => return Ok(command.run),
            Run::Session(_) => {
                return Err(Value::error("ERR Command not allowed inside a transaction"));
            }
        };
        queue.bytes += memory(arguments) + QUEUED_ARGUMENT_BYTES * arguments.len();
        if queue.bytes > QUEUE_BYTES_MAX {
            *queue = Queue::default();
            let problem = format!("ERR a transaction has at most {QUEUE_BYTES_MAX} bytes");
            return Err(Value::error(problem));
        }
        queue.commands.push((prepare, arguments.to_vec()));
        Ok(Run::Node(|_, _| Err(Value::Word("QUEUED"))))
    }

    async fn place(&self) -> Result<Place<'_>, Value> {
        Ok(Place::open(&self.node, (&self.keyspace, &self.caller), &self.values).await?)
    }

    /// Carries out the jobs so far, and writes the replies.
    async fn flush(&self, jobs: &mut Vec<Prepared>, out: &mut Vec<u8>) {
        let jobs = std::mem::take(jobs);
        let asks_node = jobs.iter().any(Result::is_ok);
        let place = if asks_node { self.place().await } else { Err(Value::Nothing) };
        let replies = match place {
            Ok(place) => place.carry_out(jobs, None).await.unwrap_or_else(|error| vec![error]),
            Err(error) => {
                let said = |job: Prepared| job.err().unwrap_or_else(|| error.clone());
                jobs.into_iter().map(said).collect()
            }
        };
        replies.iter().for_each(|reply| reply.write(self.is_resp3, out));
    }

    async fn run(&mut self, own: Own, arguments: &[Bytes]) -> Result<Value, Value> {
        match own {
            Own::Auth => match arguments {
                [_, token] => self.authenticate(None, token)?,
                [_, user, token] => self.authenticate(Some(user), token)?,
                _ => return Err(Value::syntax_error()),
            },
            Own::Client => return self.client(arguments),
            Own::Cluster => return Ok(server_info::cluster(&self.node, arguments)),
            Own::Dbsize => return scan::count(&self.place().await?).await,
            Own::Discard => {
                self.queue.take().ok_or_else(|| Value::error("ERR DISCARD without MULTI"))?;
                self.watched.clear();
            }
            Own::Exec => return self.exec().await,
            Own::Hello => return self.hello(arguments),
            Own::Info => return Ok(server_info::info(&self.node)),
            Own::Multi if self.queue.is_some() => {
                return Err(Value::error("ERR MULTI calls can not be nested"));
            }
            Own::Multi => self.queue = Some(Queue::default()),
            Own::Quit => self.has_quit = true,
            Own::Reset => {
                let node = Arc::clone(&self.node);
                let cursors = Arc::clone(&self.cursors);
                *self = Session::new(node, cursors, Arc::clone(&self.from));
                return Ok(Value::Word("RESET"));
            }
            Own::Scan => return scan::scan(&self.place().await?, &self.cursors, arguments).await,
            Own::Select => self.select(&arguments[1]).await?,
            Own::Unwatch => self.watched.clear(),
            Own::Wait => return Ok(server_info::wait(&self.node, &self.keyspace)),
            Own::Watch => self.watch(&arguments[1..]).await?,
        }
        Ok(OK)
    }

    /// Has the client be who the token says. Without rights to check, everybody may do everything.
    fn authenticate(&mut self, user: Option<&Bytes>, token: &Bytes) -> Result<(), Value> {
        let caller = rights::sender(&self.node, Some(token), &self.from);
        let found = self.node.permit(Some(&caller), Demand::Known);
        if let Err(error) = &found {
            audit::tell_denied(&self.node, "redis", &caller, error);
        }
        let is_meant = |found: &str| user.is_none_or(|it| **it == *b"default" || *it == found);
        match found {
            Err(error) if !matches!(error, RequestError::Denied(_)) => Err(error.into()),
            Ok(found) if found.as_deref().is_none_or(is_meant) => {
                self.caller = caller;
                self.denial = self.admit().err();
                Ok(())
            }
            _ => Err(Value::error("WRONGPASS invalid username-password pair or user is disabled.")),
        }
    }

    fn hello(&mut self, arguments: &[Bytes]) -> Result<Value, Value> {
        let is_resp3 = match arguments.get(1).map(|version| &**version) {
            None => self.is_resp3,
            Some(b"2") => false,
            Some(b"3") => true,
            Some(_) => return Err(Value::error("NOPROTO unsupported protocol version")),
        };
        let mut options = arguments.get(2..).unwrap_or_default();
        while let Some((option, rest)) = options.split_first() {
            options = match (&*upper(option), rest) {
                ("AUTH", [user, token, rest @ ..]) => {
                    self.authenticate(Some(user), token)?;
                    rest
                }
                ("SETNAME", [name, rest @ ..]) => {
                    self.name = name.clone();
                    rest
                }
                _ => return Err(Value::error("ERR Syntax error in HELLO option")),
            };
        }
        if let Some(denial) = &self.denial {
            return Err(denial.clone().into());
        }
        self.is_resp3 = is_resp3;
        Ok(Value::map([
            ("server", Value::text("redis")),
            ("version", Value::text(VERSION)),
            ("proto", Value::Number(if is_resp3 { 3 } else { 2 })),
            ("id", Value::Number(self.from.number as i64)),
            ("mode", Value::text("standalone")),
            ("role", Value::text("master")),
            ("modules", Value::List(Vec::new())),
        ]))
    }

    fn client(&mut self, arguments: &[Bytes]) -> Result<Value, Value> {
        Ok(match (&*upper(&arguments[1]), &arguments[2..]) {
            ("ID", []) => Value::Number(self.from.number as i64),
            ("GETNAME", []) if self.name.is_empty() => Value::Nothing,
            ("GETNAME", []) => Value::Text(self.name.clone()),
            ("SETNAME", [name]) => {
                if !name.iter().all(u8::is_ascii_graphic) {
                    let problem = "ERR Client names cannot contain spaces, newlines or special \
                                   characters.";
                    return Err(Value::error(problem));
                }
                self.name = name.clone();
                OK
            }
            ("SETINFO", [_, _]) | ("NO-EVICT" | "NO-TOUCH", [_]) => OK,
            ("INFO" | "LIST", _) => {
                let number = self.from.number;
                let (address, _) = self.from.peer();
                let address = address.map(|address| address.to_string()).unwrap_or_default();
                let name = self.name.escape_ascii();
                let keyspace = &self.keyspace;
                let resp = if self.is_resp3 { 3 } else { 2 };
                let line =
                    format!("id={number} addr={address} name={name} db={keyspace} resp={resp}\n");
                Value::text(line)
            }
            (other, _) => return Err(Value::unknown_subcommand("CLIENT", other)),
        })
    }

    /// Goes to the keyspace of that name, or back to the first one.
    async fn select(&mut self, name: &Bytes) -> Result<(), Value> {
        if !self.watched.is_empty() {
            return Err(Value::error("ERR SELECT after WATCH: send UNWATCH before"));
        }
        let name: Arc<str> = match &**name {
            b"0" => self.node.config.redis.keyspace.as_str().into(),
            name => String::from_utf8_lossy(name).into(),
        };
        Place::open(&self.node, (&name, &self.caller), &self.values).await?;
        self.keyspace = name;
        Ok(())
    }

    async fn watch(&mut self, names: &[Bytes]) -> Result<(), Value> {
        if self.queue.is_some() {
            return Err(Value::error("ERR WATCH inside MULTI is not allowed"));
        }
        batch::admit("keys", self.watched.len() + names.len(), self.node.limits())?;
        let place = self.place().await?;
        let mut watched = Steps::new();
        for name in names {
            let key = key(name)?;
            // A first condition may leave a tombstone, which a second one would take for a change.
            if self.watched.iter().chain(&watched).all(|(known, _)| *known != key) {
                watched.push(place.watch(key).await?);
            }
        }
        drop(place);
        self.watched.extend(watched);
        Ok(())
    }

    async fn exec(&mut self) -> Result<Value, Value> {
        let queue = self.queue.take().ok_or_else(|| Value::error("ERR EXEC without MULTI"))?;
        let watched = std::mem::take(&mut self.watched);
        if queue.is_spoilt {
            let problem = "EXECABORT Transaction discarded because of previous errors.";
            return Err(Value::error(problem));
        }
        let place = self.place().await?;
        let now_ms = self.now_ms();
        let commands = queue.commands.into_iter();
        let jobs = commands.map(|(prepare, arguments)| prepare(&arguments, now_ms)).collect();
        place.carry_out(jobs, Some(&watched)).await.map(Value::List)
    }
}

/// The reply to a command that is refused before it is queued. The transaction that it was sent in
/// cannot be carried out any more, and ends if the command is `EXEC`.
fn refuse(
    arguments: &[Bytes],
    refusal: Value,
    (queue, watched): (&mut Option<Queue>, &mut Steps),
) -> Value {
    let is_exec = arguments.first().is_some_and(|name| name.eq_ignore_ascii_case(b"exec"));
    match refusal {
        Value::Error(reason) if is_exec => {
            *queue = None;
            watched.clear();
            let reason = reason.strip_prefix("ERR ").unwrap_or(&reason);
            Value::error(format!("EXECABORT Transaction discarded because of: {reason}"))
        }
        refusal => {
            queue.iter_mut().for_each(|queue| queue.is_spoilt = true);
            refusal
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::group::command::Action;
    use crate::types::Key;

    #[test]
    fn a_refused_command_spoils_its_transaction_and_a_refused_exec_ends_it() {
        let cases = [
            ("DISCARD a", "ERR wrong number of arguments for 'discard' command", Some(true)),
            ("MULTI a", "ERR wrong number of arguments for 'multi' command", Some(true)),
            ("WATCH", "ERR wrong number of arguments for 'watch' command", Some(true)),
            (
                "exec a",
                "EXECABORT Transaction discarded because of: \
                 wrong number of arguments for 'exec' command",
                None,
            ),
        ];
        for (text, reply, is_spoilt) in cases {
            let words = text.split(' ').map(|it| Bytes::copy_from_slice(it.as_bytes()));
            let arguments: Arguments = words.collect();
            let refusal = table::find(&arguments).err().unwrap();
            let mut queue = Some(Queue::default());
            let mut watched = vec![(Key::from("k"), Action::Read)];
            let told = refuse(&arguments, refusal, (&mut queue, &mut watched));
            assert_eq!(told, Value::error(reply));
            assert_eq!(queue.map(|queue| queue.is_spoilt), is_spoilt, "{text}");
            assert_eq!(watched.is_empty(), is_spoilt.is_none(), "{text}");
        }
    }
}
