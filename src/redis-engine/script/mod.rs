//! Lua scripts: `EVAL` and `EVAL_RO`.
//!
//! A script runs at the leader of a shard, inside the transaction of its call and with the caller's
//! permissions. Only its writes are replicated. The node that the client is connected to keeps the
//! script cache, and turns `EVALSHA` into `EVAL`. See `docs/internals/redis.md`.
//!
//! A script can fail in two ways:
//!
//! * It raises an error, or does not catch the error of a command. As in Redis, the reply is that
//!   error, and the earlier writes take effect.
//! * It is *aborted*, because it exceeds a limit, is killed, or accesses a forbidden key. A script
//!   cannot catch an abort, and none of its writes or messages take effect.
//!
//! `sandbox` sets up and pools the Lua states, and `budget` enforces the limits. `api` is the
//! `redis` library, and `convert` translates replies. `json`, `msgpack`, `bit` and `structs` are the
//! other libraries that Redis provides. `strings` and `pattern` replace parts of Lua's own library.

mod api;
mod bit;
mod budget;
mod convert;
mod json;
mod msgpack;
mod native;
mod pattern;
mod sandbox;
mod source;
mod strings;
mod structs;
#[cfg(test)]
mod tests;

use coterie_core::collection::store::transaction::TransactionError;
use coterie_core::collection::store::working_memory::WorkingMemory;

use crate::arguments::parse_integer;
use crate::command::{
    Argument, Command, CommandError, CommandResult, Context, Effect, KeySpec, ScriptLimits,
};
use crate::route::{Route, ServerCommand};
use crate::script::api::Database;
use crate::script::budget::Allowance;
use crate::script::sandbox::{Invocation, with_sandbox};
use crate::script::source::{DeclaredAccess, Source};
pub use crate::script::source::{MAX_SCRIPT_BYTES, sha1_hex};

/// The maximum CPU time used earlier in a call that does not count toward a script's time limit.
///
/// Any time beyond this is deducted from the limit, so the scripts of one long transaction share a
/// single time limit.
const MAX_START_DELAY_MS: u64 = 100;

const KEYS: KeySpec = KeySpec::Counted { count_at: 2, has_destination: false };

pub(crate) const COMMANDS: &[Command] = &[
    Command::new("eval", -3, Effect::Write, KEYS, |c, a| evaluate(c, a, Effect::Write))
        .with_route(Route::Script),
    Command::new("eval_ro", -3, Effect::Read, KEYS, |c, a| evaluate(c, a, Effect::Read))
        .with_route(Route::Script),
    Command::local("evalsha", -3, Route::Script).with_access(Effect::Write, KEYS),
    Command::local("evalsha_ro", -3, Route::Script).with_access(Effect::Read, KEYS),
    Command::local("script", -2, Route::Server(ServerCommand::Script)),
];

/// Compiles a script without running it. May block the thread for up to the script time limit.
///
/// `cpu_ms` returns the CPU time of the current thread in milliseconds.
///
/// # Errors
/// Fails if the script is too large, if its header or its code is invalid, or if compiling it
/// exceeds a limit.
pub fn check_syntax(
    source: &[u8],
    limits: ScriptLimits,
    memory: &WorkingMemory,
    cpu_ms: &dyn Fn() -> u64,
) -> CommandResult<()> {
    let max_ms = limits.max_time_ms;
    let deadline_ms = cpu_ms().saturating_add(max_ms);
    let stop_reason = || (cpu_ms() > deadline_ms).then_some(CommandError::ScriptTimeout { max_ms });
    let allowance = Allowance { limits, memory, stop_reason: &stop_reason };
    let source = Source::parse(source)?;
    with_sandbox(&allowance, |sandbox| sandbox.compile(source).map(drop))
}

fn evaluate(
    context: &mut Context<'_, '_>,
    arguments: &[Argument],
    effect: Effect,
) -> CommandResult {
    let limits = context.script_limits;
    let limits =
        limits.ok_or_else(|| CommandError::invalid("scripting is disabled on this node"))?;
    let key_count = usize::try_from(parse_integer(&arguments[2])?)
        .map_err(|_| CommandError::invalid("Number of keys can't be negative"))?;
    let (keys, script_arguments) = arguments[3..].split_at_checked(key_count).ok_or_else(|| {
        CommandError::invalid("Number of keys can't be greater than number of args")
    })?;
    let source = Source::parse(&arguments[1])?;
    if effect == Effect::Read && source.access == DeclaredAccess::ReadWrite {
        let problem = "Can not execute a script with write flag using *_ro command.";
        return Err(CommandError::invalid(problem));
    }

    let environment = context.transaction.environment();
    let deadline_ms =
        environment.cpu_ms().min(MAX_START_DELAY_MS).saturating_add(limits.max_time_ms);
    let stop_reason = || {
        if environment.is_killed() {
            return Some(CommandError::ScriptKilled);
        }
        let timeout = CommandError::ScriptTimeout { max_ms: limits.max_time_ms };
        (environment.cpu_ms() > deadline_ms).then_some(timeout)
    };
    let invocation = Invocation {
        source,
        keys,
        arguments: script_arguments,
        seed: context.transaction.rng().next_u64(),
        max_reply_bytes: environment.limits().max_reply_bytes,
    };
    let is_read_only = effect == Effect::Read || source.access == DeclaredAccess::ReadOnly;
    environment.set_killable(true);
    context.transaction.set_cpu_deadline(Some(deadline_ms));
    let database = Database::new(context, is_read_only, limits.max_memory_bytes);
    let allowance = Allowance { limits, memory: environment.memory(), stop_reason: &stop_reason };
    let result = with_sandbox(&allowance, |sandbox| sandbox.run(&invocation, database));
    context.transaction.set_cpu_deadline(None);
    environment.set_killable(false);
    match result {
        // The script may have been killed or have timed out after the last periodic check, or while
        // it was running a command.
        Ok(_) | Err(CommandError::Transaction(TransactionError::DeadlineExceeded)) => {
            stop_reason().map_or(result, Err)
        }
        _ if environment.is_killed() => Err(CommandError::ScriptKilled),
        result => result,
    }
}
