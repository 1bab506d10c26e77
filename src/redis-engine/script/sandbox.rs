//! A Lua state that runs untrusted scripts, and the pool of such states.
//!
//! Creating a state takes far longer than running a typical script, so states are reused across
//! callers. Nothing that a script does may be visible to the next one. `sandbox.lua` makes the
//! shared tables read-only, and a state is discarded unless it is found unmodified after a run.

use std::cell::RefCell;

use coterie_core::rng::SplitMix64;
use mlua::chunk::ChunkMode;
use mlua::{Function, Lua, LuaOptions, Result, StdLib, Table, Value};
use parking_lot::Mutex;

use crate::command::{Argument, CommandError, CommandResult};
use crate::reply::RespValue;
use crate::script::api::{self, Database, Resp3Selected};
use crate::script::budget::{self, Allowance, Meter, VALUE_UNITS};
use crate::script::convert::{LuaToReply, tagged};
use crate::script::json::{self, JsonOptions};
use crate::script::native::{self, Call, SCRIPT_CHUNK_NAME, ScriptError, define, error_text};
use crate::script::source::Source;
use crate::script::{bit, msgpack, strings, structs};

/// The maximum number of states that are kept for reuse.
const MAX_IDLE_STATES: usize = 8;

/// The maximum size of the heap of a state that is kept for reuse.
const MAX_IDLE_HEAP_BYTES: usize = 2 << 20;

static IDLE_STATES: Mutex<Vec<Sandbox>> = Mutex::new(Vec::new());

/// One run of a script.
pub(super) struct Invocation<'a> {
    pub(super) source: Source<'a>,
    pub(super) keys: &'a [Argument],
    pub(super) arguments: &'a [Argument],
    /// The seed of `math.random`.
    pub(super) seed: u64,
    pub(super) max_reply_bytes: usize,
}

/// Calls `work` with a state from the pool, and enforces the limits while it runs.
/// `Err` means that the script was aborted, and that its writes must be discarded.
pub(super) fn with_sandbox<T>(
    allowance: &Allowance<'_>,
    work: impl FnOnce(&Sandbox) -> Result<T>,
) -> CommandResult<T> {
    let to_command_error = |error: mlua::Error| CommandError::invalid(describe(&error));
    // Declared before `sandbox`, so that the reservation is released after the state is closed.
    let mut heap = allowance.memory.new_reservation();
    let idle = IDLE_STATES.lock().pop();
    let sandbox = idle.map_or_else(Sandbox::new, Ok).map_err(to_command_error)?;
    let mut is_reusable = false;
    let result = budget::enforce(&sandbox.lua, allowance, &mut heap, || {
        let result = work(&sandbox);
        // Keep the limits in force, because this can run the garbage collector, and a script can
        // make collection slow.
        is_reusable = result.is_ok() && sandbox.prepare_for_reuse();
        result
    });
    let output = result?.map_err(to_command_error)?;
    if is_reusable {
        let mut idle = IDLE_STATES.lock();
        if idle.len() < MAX_IDLE_STATES {
            idle.push(sandbox);
        }
    }
    Ok(output)
}

pub(super) struct Sandbox {
    lua: Lua,
    /// The `redis` library itself, as opposed to its read-only proxy.
    redis: Table,
    compile: Function,
    run: Function,
    is_unmodified: Function,
}

impl Sandbox {
    fn new() -> Result<Sandbox> {
        let standard_libraries = StdLib::MATH | StdLib::STRING | StdLib::TABLE;
        let lua = Lua::new_with(standard_libraries, LuaOptions::default())?;
        let host = host_functions(&lua)?;
        strings::install(&lua, &lua.globals().raw_get("string")?, &host)?;
        install_random(&lua, &lua.globals().raw_get("math")?)?;
        let redis = api::library(&lua)?;
        let libraries = lua.create_table_from([
            ("bit", bit::library(&lua)?),
            ("cjson", json::library(&lua)?),
            ("cmsgpack", msgpack::library(&lua)?),
            ("redis", redis.clone()),
            ("struct", structs::library(&lua)?),
        ])?;
        let setup = lua.load(include_str!("sandbox.lua")).set_name("=sandbox");
        setup.set_mode(ChunkMode::Text).call::<()>((&host, libraries))?;
        Ok(Sandbox {
            compile: host.raw_get("compile")?,
            run: host.raw_get("run")?,
            is_unmodified: host.raw_get("is_unmodified")?,
            redis,
            lua,
        })
    }

    /// Compiles a script without running it.
    pub(super) fn compile(&self, source: Source<'_>) -> Result<Function> {
        let code = self.lua.create_string(source.code())?;
        let (script, problem): (Option<Function>, Value) =
            self.compile.call((code, SCRIPT_CHUNK_NAME))?;
        script.ok_or_else(|| {
            let problem = problem.as_string().map(|text| error_text(&text.as_bytes()));
            let problem = problem.unwrap_or_default();
            ScriptError::Message(format!("Error compiling script (new function): {problem}")).into()
        })
    }

    /// Runs a script. An error that the script raises is returned as an error reply.
    pub(super) fn run(
        &self,
        invocation: &Invocation<'_>,
        database: Database<'_, '_, '_>,
    ) -> Result<RespValue> {
        let lua = &self.lua;
        lua.remove_app_data::<Resp3Selected>();
        lua.remove_app_data::<JsonOptions>();
        lua.set_app_data(SplitMix64(invocation.seed));
        let script = self.compile(invocation.source)?;
        let keys = self.string_array(invocation.keys)?;
        let arguments = self.string_array(invocation.arguments)?;

        // These functions borrow the transaction, so they exist only during this run.
        let database = RefCell::new(database);
        let (has_succeeded, result, line): (bool, Value, Option<usize>) = lua.scope(|scope| {
            let call = |lua: &Lua, values| database.borrow_mut().call(lua, values);
            let pcall = |lua: &Lua, values| database.borrow_mut().protected_call(lua, values);
            let is_permitted = |lua: &Lua, values| database.borrow().is_permitted(lua, values);
            self.redis.raw_set("call", scope.create_function(call)?)?;
            self.redis.raw_set("pcall", scope.create_function(pcall)?)?;
            self.redis.raw_set("acl_check_cmd", scope.create_function(is_permitted)?)?;
            self.run.call((script, keys, arguments))
        })?;

        if has_succeeded {
            let is_resp3 = api::is_resp3(lua);
            return LuaToReply::new(lua, is_resp3, invocation.max_reply_bytes)?.convert(&result, 0);
        }
        let message = error_reply_text(lua, result)?;
        let digest = invocation.source.sha1_hex();
        let location = line.map(|line| format!(", on {SCRIPT_CHUNK_NAME}:{line}."));
        Ok(RespValue::error(format!("{message} script: {digest}{}", location.unwrap_or_default())))
    }

    fn string_array(&self, strings: &[Argument]) -> Result<Table> {
        let mut meter = Meter::new(&self.lua);
        let array = self.lua.create_table_with_capacity(strings.len(), 0)?;
        for (index, string) in strings.iter().enumerate() {
            meter.charge(VALUE_UNITS)?;
            array.raw_seti(index + 1, self.lua.create_string(&string[..])?)?;
        }
        Ok(array)
    }

    /// Returns whether the state can be reused for another script. Runs the garbage collector if
    /// the heap is too large to keep.
    fn prepare_for_reuse(&self) -> bool {
        let is_small = || self.lua.used_memory() <= MAX_IDLE_HEAP_BYTES;
        self.is_unmodified.call(()).unwrap_or(false)
            && (is_small() || self.lua.gc_collect().is_ok() && is_small())
    }
}

/// Returns the text of the reply to an error that a script has not caught.
fn error_reply_text(lua: &Lua, error: Value) -> Result<String> {
    Ok(match error {
        Value::Table(table) => match table.raw_get("err")? {
            Value::String(text) => error_text(&text.as_bytes()),
            _ => "ERR unknown error".to_owned(),
        },
        Value::Boolean(flag) => format!("ERR {flag}"),
        other => match lua.coerce_string(other.clone())? {
            Some(text) => format!("ERR {}", error_text(&text.as_bytes())),
            None => format!("ERR {}", native::type_name(&other)),
        },
    })
}

/// Creates the functions that `sandbox.lua` uses. Scripts cannot call them directly.
fn host_functions(lua: &Lua) -> Result<Table> {
    let host = lua.create_table()?;
    define(lua, &host, "recover", recover)?;
    define(lua, &host, "current_line", |call| Ok(native::current_line(call.lua)))?;
    define(lua, &host, "fail", |call| {
        Err::<(), _>(call.error(error_text(&call.string(1)?.as_bytes())))
    })?;
    define(lua, &host, "collect_garbage", |call| call.lua.gc_collect())?;
    Ok(host)
}

/// Converts a caught error to the value that the script sees.
fn recover(call: &Call<'_>) -> Result<Value> {
    let lua = call.lua;
    match call.value(1) {
        Value::String(text) => {
            // A position in `sandbox.lua` would mean nothing to the script's author.
            let bytes = text.as_bytes();
            let Some(rest) = bytes.strip_prefix(b"sandbox:") else {
                return Ok(call.value(1).clone());
            };
            let message = rest.splitn(2, |&byte| byte == b' ').last().unwrap_or_default();
            lua.create_string(message).map(Value::String)
        }
        Value::Error(error) => {
            budget::charge_caught_error(lua, error)?;
            match error.downcast_ref() {
                Some(ScriptError::Reply(text)) => tagged(lua, "err", text.as_str()),
                _ => lua.create_string(describe(error)).map(Value::String),
            }
        }
        other => Ok(other.clone()),
    }
}

/// Returns the message of an error without the stack trace that `mlua` adds.
fn describe(error: &mlua::Error) -> String {
    let mut message = match error {
        mlua::Error::CallbackError { cause, .. } => return describe(cause),
        mlua::Error::RuntimeError(message) => message.clone(),
        other => other.to_string(),
    };
    message.truncate(message.find("\nstack traceback:").unwrap_or(message.len()));
    message
}

/// Replaces `math.random` and `math.randomseed`, whose generator is shared by the whole process.
fn install_random(lua: &Lua, math: &Table) -> Result<()> {
    define(lua, math, "randomseed", |call| {
        call.lua.set_app_data(SplitMix64(call.integer(1)? as u64));
        Ok(())
    })?;
    define(lua, math, "random", |call| {
        let bits = call.lua.app_data_mut::<SplitMix64>().map_or(0, |mut rng| rng.next_u64());
        let fraction = (bits >> 11) as f64 / (1_u64 << 53) as f64;
        let (low, high) = match call.arguments.len() {
            0 => return Ok(fraction),
            1 => (1.0, call.integer(1)? as f64),
            2 => (call.integer(1)? as f64, call.integer(2)? as f64),
            _ => return Err(call.error("wrong number of arguments")),
        };
        if low > high {
            return Err(call.bad_argument(call.arguments.len(), "interval is empty"));
        }
        Ok(low + (fraction * (high - low + 1.0)).floor())
    })
}
