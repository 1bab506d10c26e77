//! Enforcement of a script's time and memory limits.
//!
//! Lua cannot be preempted, so everything that can run for long calls [`check`] regularly. Lua code
//! does so through an instruction hook, and functions written in Rust through a [`Meter`]. The
//! allocator limits the Lua heap, and [`Buffer`] limits the results that Rust functions build.
//!
//! Exceeding a limit [aborts](abort) the script. That raises a Lua error and also records the
//! reason, so that `pcall` and the other functions that catch errors can raise it again.

use std::sync::atomic::{AtomicUsize, Ordering};

use mlua::{Error, Function, HookTriggers, Lua, LuaString, Result, VmState};

use crate::command::{CommandError, ScriptLimits};

/// The number of instructions between calls of the hook.
const HOOK_INSTRUCTIONS: u32 = 100;

/// One instruction, such as a comparison of strings, can take time proportional to the size of the
/// heap. Beyond this size the hook is therefore called more often.
pub(super) const LARGE_HEAP_BYTES: usize = 8 << 20;

/// The number of instructions between calls of the hook once the heap is large.
const LARGE_HEAP_HOOK_INSTRUCTIONS: u32 = 16;

/// The hook adds up the heap sizes that it sees, and reads the clock when they reach this sum.
const HOOK_CHECK_BYTES: usize = 1 << 20;

/// A [`Meter`] reads the clock after this much work. One unit is the cost of processing a byte.
const METER_CHECK_UNITS: usize = 64 << 10;

/// The work of reading or creating one Lua value.
pub(super) const VALUE_UNITS: usize = 64;

/// The work of starting to traverse a table, which may have many empty slots.
pub(super) const TABLE_UNITS: usize = 1024;

/// The limits of the running script, stored in the Lua state.
struct Budget {
    limits: ScriptLimits,
    /// The size of the heap at which allocations fail.
    max_heap_bytes: usize,
    /// A function that returns whether the time limit has passed.
    is_overdue: Function,
    has_large_heap: bool,
    abort_reason: Option<CommandError>,
}

/// How a script has used its budget.
pub(super) struct Usage {
    /// Whether the heap was large at some point, which leaves the state with a slower hook.
    pub(super) had_large_heap: bool,
    pub(super) abort_reason: Option<CommandError>,
}

/// Installs the instruction hook in a new state. Coroutines inherit it.
pub(super) fn install(lua: &Lua) -> Result<()> {
    set_hook(lua, HOOK_INSTRUCTIONS)
}

fn set_hook(lua: &Lua, instructions: u32) -> Result<()> {
    let unchecked_bytes = AtomicUsize::new(0);
    lua.set_global_hook(HookTriggers::new().every_nth_instruction(instructions), move |lua, _| {
        let heap_bytes = lua.used_memory();
        let previous_bytes = unchecked_bytes.fetch_add(heap_bytes, Ordering::Relaxed);
        if previous_bytes + heap_bytes >= HOOK_CHECK_BYTES {
            unchecked_bytes.store(0, Ordering::Relaxed);
            check(lua)?;
        }
        Ok(VmState::Continue)
    })
}

/// Starts to enforce `limits`. Memory that is already in use does not count.
pub(super) fn start(lua: &Lua, limits: ScriptLimits, is_overdue: Function) -> Result<()> {
    let max_memory_bytes = usize::try_from(limits.max_memory_bytes).unwrap_or(usize::MAX);
    let max_heap_bytes = lua.used_memory().saturating_add(max_memory_bytes);
    lua.set_app_data(Budget {
        limits,
        max_heap_bytes,
        is_overdue,
        has_large_heap: false,
        abort_reason: None,
    });
    lua.set_memory_limit(max_heap_bytes).map(drop)
}

/// Stops enforcing the limits.
pub(super) fn finish(lua: &Lua) -> Result<Usage> {
    lua.set_memory_limit(0)?;
    let budget = lua.remove_app_data::<Budget>();
    Ok(Usage {
        had_large_heap: budget.as_ref().is_some_and(|budget| budget.has_large_heap),
        abort_reason: budget.and_then(|budget| budget.abort_reason),
    })
}

/// Ends the script with `reason` as the reply, and returns the error to raise. The script cannot
/// catch it, and its writes are discarded.
pub(super) fn abort(lua: &Lua, reason: CommandError) -> Error {
    abort_with(lua, |_| reason)
}

/// Aborts the script because it needs more memory than it may use.
pub(super) fn abort_out_of_memory(lua: &Lua) -> Error {
    abort_with(lua, |limits| CommandError::ScriptOutOfMemory { max_bytes: limits.max_memory_bytes })
}

fn abort_with(lua: &Lua, reason: impl FnOnce(ScriptLimits) -> CommandError) -> Error {
    if let Some(mut budget) = lua.app_data_mut::<Budget>() {
        let limits = budget.limits;
        budget.abort_reason.get_or_insert_with(|| reason(limits));
    }
    aborted()
}

fn aborted() -> Error {
    Error::runtime("the script was aborted")
}

/// Returns whether an error reports a failed allocation.
pub(super) fn is_out_of_memory(error: &Error) -> bool {
    match error {
        Error::CallbackError { cause, .. } => is_out_of_memory(cause),
        error => matches!(error, Error::MemoryError(_)),
    }
}

/// Fails if the script has been aborted.
pub(super) fn check_not_aborted(lua: &Lua) -> Result<()> {
    match lua.app_data_ref::<Budget>() {
        Some(budget) if budget.abort_reason.is_some() => Err(aborted()),
        _ => Ok(()),
    }
}

/// Aborts the script if its time limit has passed.
pub(super) fn check(lua: &Lua) -> Result<()> {
    check_not_aborted(lua)?;
    let is_heap_large = lua.used_memory() > LARGE_HEAP_BYTES;
    let Some(mut budget) = lua.app_data_mut::<Budget>() else { return Ok(()) };
    budget.has_large_heap |= is_heap_large;
    let is_overdue = budget.is_overdue.clone();
    drop(budget);
    if is_heap_large {
        set_hook(lua, LARGE_HEAP_HOOK_INSTRUCTIONS)?;
    }
    match is_overdue.call(()) {
        Ok(false) => Ok(()),
        Ok(true) => Err(abort_with(lua, |limits| CommandError::ScriptTimeout {
            max_ms: limits.max_time_ms,
        })),
        Err(error) if is_out_of_memory(&error) => Err(abort_out_of_memory(lua)),
        // If the script could catch this error, it could evade the time limit by running with a
        // full stack.
        Err(_) => Err(abort(lua, CommandError::invalid("script caused a stack overflow"))),
    }
}

/// Returns how many more bytes the script may allocate.
pub(super) fn free_bytes(lua: &Lua) -> usize {
    let max_heap_bytes = lua.app_data_ref::<Budget>().map_or(0, |budget| budget.max_heap_bytes);
    max_heap_bytes.saturating_sub(lua.used_memory())
}

/// Counts the work of one call of a Rust function, and checks the time limit at intervals.
pub(super) struct Meter<'a> {
    lua: &'a Lua,
    unchecked_units: usize,
}

impl<'a> Meter<'a> {
    pub(super) fn new(lua: &'a Lua) -> Meter<'a> {
        Meter { lua, unchecked_units: 0 }
    }

    pub(super) fn charge(&mut self, units: usize) -> Result<()> {
        self.unchecked_units += units;
        if self.unchecked_units < METER_CHECK_UNITS {
            return Ok(());
        }
        self.unchecked_units = 0;
        check(self.lua)
    }
}

/// Builds a string that must fit into the script's free memory.
pub(super) struct Buffer<'a> {
    pub(super) meter: Meter<'a>,
    bytes: Vec<u8>,
    max_bytes: usize,
}

impl<'a> Buffer<'a> {
    pub(super) fn new(lua: &'a Lua) -> Buffer<'a> {
        Buffer { meter: Meter::new(lua), bytes: Vec::new(), max_bytes: free_bytes(lua) }
    }

    pub(super) fn len(&self) -> usize {
        self.bytes.len()
    }

    pub(super) fn push(&mut self, bytes: &[u8]) -> Result<()> {
        if bytes.len() > self.max_bytes - self.bytes.len() {
            return Err(abort_out_of_memory(self.meter.lua));
        }
        self.bytes.extend_from_slice(bytes);
        self.meter.charge(bytes.len() + 1)
    }

    pub(super) fn finish(self) -> Result<LuaString> {
        self.meter.lua.create_string(self.bytes)
    }
}
