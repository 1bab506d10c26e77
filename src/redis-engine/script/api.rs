//! The `redis` library, through which a script runs commands.

use mlua::{Error, Lua, LuaString, MultiValue, Result, Table, Value};

use coterie_core::cluster::access::Permission;
use coterie_core::collection::store::transaction::{Savepoint, TransactionError};

use crate::arguments::to_key;
use crate::batch::CommandArguments;
use crate::command::{Argument, CommandError, CommandResult, Context, Effect, KeySpec};
use crate::reply::{RespValue, format_double};
use crate::script::budget::{self, Buffer, Reservation};
use crate::script::convert::{ReplyToLua, tagged};
use crate::script::native::{Call, ScriptError, as_number, define, error_text};
use crate::script::source::sha1_hex;

/// The maximum size of a message in the server log.
const MAX_LOG_BYTES: usize = 1024;

const CONSTANTS: [(&str, i32); 10] = [
    ("LOG_DEBUG", 0),
    ("LOG_VERBOSE", 1),
    ("LOG_NOTICE", 2),
    ("LOG_WARNING", 3),
    ("REPL_NONE", 0),
    ("REPL_AOF", 1),
    ("REPL_SLAVE", 2),
    ("REPL_REPLICA", 2),
    ("REPL_ALL", 3),
    ("REDIS_VERSION_NUM", 0x07_02_00),
];

/// Stored in the Lua state while the script has selected RESP3 with `redis.setresp`.
pub(super) struct Resp3Selected;

/// Returns whether the running script has selected RESP3.
pub(super) fn is_resp3(lua: &Lua) -> bool {
    lua.app_data_ref::<Resp3Selected>().is_some()
}

/// Creates the library, without the functions of [`Database`].
pub(super) fn library(lua: &Lua) -> Result<Table> {
    let library = lua.create_table_from(CONSTANTS)?;
    library.raw_set("REDIS_VERSION", "7.2.0")?;
    define(lua, &library, "error_reply", |call| reply_table(call, "err", with_error_prefix))?;
    define(lua, &library, "status_reply", |call| {
        reply_table(call, "ok", |_, text| Ok(text.clone()))
    })?;
    define(lua, &library, "sha1hex", digest)?;
    define(lua, &library, "log", log)?;
    define(lua, &library, "setresp", select_protocol)?;
    define(lua, &library, "set_repl", check_replication_flags)?;
    // The effects of a script are always replicated, and there is no debugger.
    define(lua, &library, "replicate_commands", |_| Ok(true))?;
    define(lua, &library, "breakpoint", |_| Ok(false))?;
    define(lua, &library, "debug", |_| Ok(()))?;
    Ok(library)
}

fn raise(message: &str) -> Error {
    ScriptError::Reply(format!("ERR {message}")).into()
}

fn reply_table(
    call: &Call<'_>,
    tag: &str,
    normalize: fn(&Lua, &LuaString) -> Result<LuaString>,
) -> Result<Value> {
    match call.value(1) {
        Value::String(text) if call.arguments.len() == 1 => {
            tagged(call.lua, tag, normalize(call.lua, text)?)
        }
        _ => tagged(call.lua, "err", "ERR wrong number or type of arguments"),
    }
}

/// Adds the prefix `ERR` to an error that consists of a single word.
fn with_error_prefix(lua: &Lua, text: &LuaString) -> Result<LuaString> {
    let bytes = text.as_bytes();
    let mut text = bytes.strip_prefix(b"-").unwrap_or(&bytes[..]);
    while let [rest @ .., b'\r' | b'\n'] = text {
        text = rest;
    }
    let mut output = Buffer::new(lua)?;
    if !text.contains(&b' ') {
        output.push(b"ERR ")?;
    }
    output.push(text)?;
    output.finish()
}

fn digest(call: &Call<'_>) -> Result<String> {
    if call.arguments.len() != 1 {
        return Err(raise("wrong number of arguments"));
    }
    let text = call.lua.coerce_string(call.value(1).clone())?;
    Ok(text.map_or_else(|| sha1_hex(b""), |text| sha1_hex(&text.as_bytes())))
}

/// Logs at debug level, whatever level the script names, so that a client cannot flood the log.
fn log(call: &Call<'_>) -> Result<()> {
    if call.arguments.len() < 2 {
        return Err(raise("redis.log() requires two arguments or more."));
    }
    let level =
        call.integer(1).map_err(|_| raise("First argument must be a number (log level)."))?;
    if !(0..=3).contains(&level) {
        return Err(raise("Invalid debug level."));
    }
    let mut text = Vec::new();
    for argument in call.arguments.iter().skip(1) {
        if let Some(word) = call.lua.coerce_string(argument.clone())? {
            text.extend(b" ".iter().chain(&word.as_bytes()).take(MAX_LOG_BYTES - text.len()));
        }
    }
    tracing::debug!(level, text = %text.trim_ascii_start().escape_ascii(), "script called redis.log");
    Ok(())
}

fn select_protocol(call: &Call<'_>) -> Result<()> {
    if call.arguments.len() != 1 {
        return Err(raise("redis.setresp() requires one argument."));
    }
    match call.integer(1) {
        Ok(2) => call.lua.remove_app_data::<Resp3Selected>(),
        Ok(3) => call.lua.set_app_data(Resp3Selected),
        _ => return Err(raise("RESP version must be 2 or 3.")),
    };
    Ok(())
}

/// Implements `redis.set_repl`, which has no effect: replicas must not diverge from their leader.
fn check_replication_flags(call: &Call<'_>) -> Result<()> {
    if call.arguments.len() != 1 {
        return Err(raise("redis.set_repl() requires one argument."));
    }
    match call.integer(1) {
        Ok(0..=3) => Ok(()),
        _ => Err(raise(
            "Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.",
        )),
    }
}

/// A running script's access to the shard.
pub(super) struct Database<'c, 'a, 'b> {
    context: &'c mut Context<'a, 'b>,
    is_read_only: bool,
    /// The savepoint taken when the script started.
    start: Savepoint,
    /// The size of the undo log at which the script has used up its memory.
    max_undo_bytes: usize,
    /// The size of the messages that the script has published.
    published_bytes: usize,
}

impl<'c, 'a, 'b> Database<'c, 'a, 'b> {
    pub(super) fn new(
        context: &'c mut Context<'a, 'b>,
        is_read_only: bool,
        max_memory_bytes: u64,
    ) -> Self {
        let max_memory_bytes = usize::try_from(max_memory_bytes).unwrap_or(usize::MAX);
        let max_undo_bytes = context.transaction.undo_bytes().saturating_add(max_memory_bytes);
        let start = context.transaction.savepoint();
        Database { context, is_read_only, start, max_undo_bytes, published_bytes: 0 }
    }

    /// Implements `redis.call`, which raises an error reply.
    pub(super) fn call(&mut self, lua: &Lua, values: MultiValue) -> Result<Value> {
        match self.execute(lua, values)? {
            RespValue::Error(error) => {
                Err(ScriptError::Reply(error_text(error.text.as_bytes())).into())
            }
            reply => to_lua(lua, &reply),
        }
    }

    /// Implements `redis.pcall`, which returns an error reply.
    pub(super) fn protected_call(&mut self, lua: &Lua, values: MultiValue) -> Result<Value> {
        to_lua(lua, &self.execute(lua, values)?)
    }

    /// Implements `redis.acl_check_cmd`. For a command that writes, it checks the write permission
    /// on all keys.
    pub(super) fn is_permitted(&self, lua: &Lua, values: MultiValue) -> Result<bool> {
        let invalid = |_| raise("Invalid command passed to redis.acl_check_cmd()");
        let _copies = reserve_arguments(lua, &values)?;
        let arguments = to_arguments(values).map_err(invalid)?;
        let command = (self.context.resolve)(&arguments).map_err(invalid)?;
        let permission =
            if command.effect == Effect::Read { Permission::Read } else { Permission::Write };
        let environment = self.context.transaction.environment();
        let mut positions = command.keys.positions(&arguments).into_iter();
        Ok(positions
            .all(|position| environment.is_allowed(permission, &to_key(&arguments[position]))))
    }

    fn execute(&mut self, lua: &Lua, values: MultiValue) -> Result<RespValue> {
        budget::check(lua)?;
        let _copies = reserve_arguments(lua, &values)?;
        let result = to_arguments(values).and_then(|arguments| self.run(&arguments));
        self.context.transaction.compact_undo_log(self.start);
        // Overwritten values are kept for a rollback, outside the Lua heap.
        if self.context.transaction.undo_bytes() > self.max_undo_bytes {
            return Err(budget::abort_out_of_memory(lua));
        }
        match result {
            Err(error) if error.is_fatal() => Err(budget::abort(lua, error)),
            result => Ok(result.unwrap_or_else(RespValue::from)),
        }
    }

    fn run(&mut self, arguments: &[Argument]) -> CommandResult {
        self.check_command(arguments)?;
        // Outside of scripts, the sender of the batch routes or rejects these commands.
        if !self.context.transaction.environment().is_only_shard()
            && matches!((self.context.resolve)(arguments)?.keys, KeySpec::Database)
        {
            return Err(TransactionError::SeveralShards.into());
        }
        let publication_count = self.context.publications.len();
        let reply = self.context.run(arguments)?;
        // A blocking command has returned the reply for a timeout, and must not wait.
        self.context.blocked = None;
        let published_bytes = self.context.published_bytes_since(publication_count);
        self.published_bytes += published_bytes;
        self.context.check_reply_size(self.published_bytes)?;
        self.context.transaction.reserve_memory(published_bytes)?;
        Ok(reply)
    }

    /// Checks that the script may run a command, and otherwise returns the message of Redis.
    fn check_command(&self, arguments: &[Argument]) -> CommandResult<()> {
        Err(CommandError::invalid(match (self.context.resolve)(arguments) {
            Ok(command) if !command.is_allowed_in_scripts() => {
                "This Redis command is not allowed from script"
            }
            Ok(command) if self.is_read_only && command.effect != Effect::Read => {
                "Write commands are not allowed from read-only scripts."
            }
            Ok(_) => return Ok(()),
            Err(CommandError::WrongArity(_)) => {
                "Wrong number of args calling Redis command from script"
            }
            Err(CommandError::UnknownCommand(_)) => "Unknown Redis command called from script",
            Err(unsupported) => return Err(unsupported),
        }))
    }
}

/// Converts a command's reply to a Lua value. Reserves memory for the reply during the conversion.
fn to_lua(lua: &Lua, reply: &RespValue) -> Result<Value> {
    let _reply = Reservation::new(lua, reply.memory_bytes())?;
    ReplyToLua::new(lua, is_resp3(lua)).convert(reply)
}

/// Reserves the memory for copies of the arguments of `redis.call`. The same large string may be
/// passed thousands of times.
fn reserve_arguments<'a>(lua: &'a Lua, values: &MultiValue) -> Result<Reservation<'a>> {
    let lengths = values.iter().filter_map(Value::as_string).map(|text| text.as_bytes().len());
    let mut reservation = Reservation::within_script_limit(lua, lengths.sum())?;
    reservation.grow(values.len() * (size_of::<Value>() + size_of::<Argument>()))?;
    Ok(reservation)
}

/// Converts the arguments of `redis.call`.
fn to_arguments(values: MultiValue) -> CommandResult<CommandArguments> {
    if values.is_empty() {
        let problem = "Please specify at least one argument for this redis lib call";
        return Err(CommandError::invalid(problem));
    }
    let mut arguments = CommandArguments::with_capacity(values.len());
    for value in values {
        if let Value::String(text) = value {
            arguments.push(Argument::new(&text.as_bytes()));
        } else if let Some(number) = as_number(&value) {
            // Adding zero removes the sign of -0, which is not a valid integer argument.
            arguments.push(Argument::new(format_double(number + 0.0).as_bytes()));
        } else {
            let problem = "Lua redis lib command arguments must be strings or integers";
            return Err(CommandError::invalid(problem));
        }
    }
    Ok(arguments)
}
