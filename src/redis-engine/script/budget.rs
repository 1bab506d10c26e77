//! Enforcement of a script's time and memory limits.
//!
//! See `docs/internals/redis.md`.
//!
//! While a script runs, a [`Budget`] supervises its Lua state. The patched interpreter calls the
//! budget every few milliseconds to check the time limit, and whenever the heap needs to grow.
//! Library functions written in Rust check the time limit through a [`Meter`], and hold a
//! [`Reservation`] for the data that they copy out of the heap.
//!
//! Exceeding a limit [aborts](abort) the script. The interpreter then raises an error at every
//! instruction, so the script cannot continue even if it catches the error.
//!
//! With a heap above 16 MiB, every instruction reads the coarse clock, which makes tight loops a
//! few times slower. The limit is in CPU time, so on a busy machine a script holds its shard for
//! longer.

use std::cell::{OnceCell, RefCell};
use std::ffi::{c_int, c_void};

use coterie_core::collection::store::transaction::TransactionError;
use coterie_core::collection::store::working_memory::{MemoryReservation, WorkingMemory};
use mlua::{Error, Lua, LuaString, Result, lua_State};

use crate::command::{CommandError, CommandResult, ScriptLimits};

/// The heap's reservation grows by at least this much at a time.
const HEAP_STEP_BYTES: usize = 32 << 10;

/// Caught errors trigger a garbage collection once their total size exceeds this value plus a
/// quarter of the heap size.
const MIN_COLLECTED_ERROR_BYTES: usize = 256 << 10;

/// The initial capacity of a [`Buffer`].
const MIN_BUFFER_BYTES: usize = 128;

/// A [`Meter`] reads the clock after this much work. One unit is the cost of processing a byte.
const METER_CHECK_UNITS: usize = 64 << 10;

/// The work of reading or creating one Lua value.
pub(super) const VALUE_UNITS: usize = 64;

/// The limits that apply while a Lua state compiles or runs one script.
pub(super) struct Allowance<'a> {
    pub(super) limits: ScriptLimits,
    /// The working memory to which the heap, and all data copied out of the heap, are charged.
    pub(super) memory: &'a WorkingMemory,
    /// Returns an error if the script must stop. This callback must not use the Lua state.
    pub(super) stop_reason: &'a dyn Fn() -> Option<CommandError>,
}

/// Enforces an [`Allowance`] on a Lua state, as the interpreter's *supervisor*.
///
/// Any use of the state can call back into the budget, so no `RefCell` borrow may be held while the
/// state is in use.
struct Budget<'a> {
    lua: &'a Lua,
    allowance: &'a Allowance<'a>,
    /// The size of the heap at which the script has exceeded its own limit.
    max_heap_bytes: usize,
    /// The reservation for the heap. The Lua allocator is limited to the reserved size.
    heap: RefCell<&'a mut MemoryReservation>,
    /// The reservation for caught errors that have not been garbage collected.
    errors: RefCell<MemoryReservation>,
    abort_reason: OnceCell<CommandError>,
}

impl Budget<'_> {
    fn abort(&self, reason: CommandError) {
        self.abort_reason.get_or_init(|| reason);
        interpreter::interrupt(self.lua);
    }

    fn out_of_memory(&self) -> CommandError {
        CommandError::ScriptOutOfMemory { max_bytes: self.allowance.limits.max_memory_bytes }
    }

    /// Returns whether the script has been aborted, or must be aborted now.
    fn must_stop(&self) -> bool {
        if self.abort_reason.get().is_none()
            && let Some(reason) = (self.allowance.stop_reason)()
        {
            self.abort_reason.get_or_init(|| reason);
        }
        self.abort_reason.get().is_some()
    }

    /// Raises the limit of the allocator, so that it accepts at least `bytes` more bytes.
    fn grow_heap(&self, bytes: usize) -> CommandResult<()> {
        let needed_bytes = self.lua.used_memory().saturating_add(bytes);
        if needed_bytes > self.max_heap_bytes {
            return Err(self.out_of_memory());
        }
        let limit_bytes = needed_bytes.saturating_add(HEAP_STEP_BYTES).min(self.max_heap_bytes);
        self.heap.borrow_mut().resize(limit_bytes).map_err(TransactionError::from)?;
        self.lua.set_memory_limit(limit_bytes).map(drop).map_err(CommandError::invalid)
    }
}

/// The bindings of `lua/lsupervisor.h`.
#[allow(unsafe_code, reason = "mlua has no bindings for our additions to the interpreter")]
mod interpreter {
    use super::{Budget, Lua, c_int, c_void, lua_State};

    type MustStop = unsafe extern "C" fn(*const c_void) -> c_int;
    type GrowHeap = unsafe extern "C" fn(*const c_void, usize) -> c_int;

    unsafe extern "C" {
        fn lua_supervise(
            state: *mut lua_State,
            must_stop: Option<MustStop>,
            grow_heap: Option<GrowHeap>,
            supervisor: *const c_void,
        );
        fn lua_supervisor(state: *mut lua_State) -> *const c_void;
        fn lua_interrupt(state: *mut lua_State);
        fn lua_interrupted(state: *mut lua_State) -> c_int;
    }

    unsafe extern "C" fn must_stop(supervisor: *const c_void) -> c_int {
        // SAFETY: The interpreter passes the pointer from `supervise`, which is still running.
        let budget = unsafe { &*supervisor.cast::<Budget<'_>>() };
        budget.must_stop().into()
    }

    unsafe extern "C" fn grow_heap(supervisor: *const c_void, bytes: usize) -> c_int {
        // SAFETY: The interpreter passes the pointer from `supervise`, which is still running.
        let budget = unsafe { &*supervisor.cast::<Budget<'_>>() };
        budget.grow_heap(bytes).map_err(|reason| budget.abort(reason)).is_ok().into()
    }

    /// Removes the supervisor of a state on drop.
    struct Supervised<'a>(&'a Lua);

    impl Drop for Supervised<'_> {
        fn drop(&mut self) {
            // SAFETY: The state is valid and locked.
            self.0.exec_raw_lua(|raw| unsafe {
                lua_supervise(raw.state(), None, None, std::ptr::null());
            });
        }
    }

    /// Calls `work` while `budget` is the supervisor of its state.
    pub(super) fn supervise<T>(budget: &Budget<'_>, work: impl FnOnce() -> T) -> T {
        budget.lua.exec_raw_lua(|raw| {
            let _supervised = Supervised(budget.lua);
            let supervisor = std::ptr::from_ref(budget).cast();
            // SAFETY: `_supervised` removes the pointer before `budget` can be dropped, even after
            // a panic. The state stays locked until then, so no other thread can use the pointer.
            unsafe { lua_supervise(raw.state(), Some(must_stop), Some(grow_heap), supervisor) };
            work()
        })
    }

    /// Calls `action` with the supervisor of a state, if it has one.
    pub(super) fn with_budget<T>(lua: &Lua, action: impl FnOnce(&Budget<'_>) -> T) -> Option<T> {
        // SAFETY: The state is valid and locked. The pointer is therefore null, or was set by a
        // call of `supervise` further up this thread's stack.
        lua.exec_raw_lua(|raw| {
            unsafe { lua_supervisor(raw.state()).cast::<Budget<'_>>().as_ref() }.map(action)
        })
    }

    /// Makes the interpreter raise an error at every further checkpoint.
    pub(super) fn interrupt(lua: &Lua) {
        // SAFETY: The state is valid and locked.
        lua.exec_raw_lua(|raw| unsafe { lua_interrupt(raw.state()) });
    }

    /// Runs one of the interpreter's periodic time limit checkpoints, and returns whether the state
    /// has been interrupted.
    pub(super) fn is_interrupted(lua: &Lua) -> bool {
        // SAFETY: The state is valid and locked, and the function raises no Lua error.
        lua.exec_raw_lua(|raw| unsafe { lua_interrupted(raw.state()) != 0 })
    }
}

/// Calls `work` while the limits of `allowance` apply to `lua`.
///
/// The `heap` reservation grows to cover the whole Lua heap. The caller should keep it until the
/// state is closed or returned to the pool. Memory that is already in use does not count toward the
/// script's own memory limit.
///
/// # Errors
/// Returns the abort reason if the script was aborted. The Lua state must then be discarded.
pub(super) fn enforce<T>(
    lua: &Lua,
    allowance: &Allowance<'_>,
    heap: &mut MemoryReservation,
    work: impl FnOnce() -> T,
) -> CommandResult<T> {
    let max_memory_bytes = usize::try_from(allowance.limits.max_memory_bytes).unwrap_or(usize::MAX);
    let budget = Budget {
        lua,
        allowance,
        max_heap_bytes: lua.used_memory().saturating_add(max_memory_bytes),
        heap: RefCell::new(heap),
        errors: RefCell::new(allowance.memory.new_reservation()),
        abort_reason: OnceCell::new(),
    };
    budget.grow_heap(0)?;
    let output = interpreter::supervise(&budget, work);
    lua.set_memory_limit(0).map_err(CommandError::invalid)?;
    budget.abort_reason.into_inner().map_or(Ok(output), Err)
}

/// Ends the script with `reason` as the reply, and returns the error to raise. The script cannot
/// catch it, and its writes are discarded.
pub(super) fn abort(lua: &Lua, reason: CommandError) -> Error {
    interpreter::with_budget(lua, |budget| budget.abort(reason));
    aborted()
}

/// Aborts the script because it needs more memory than it may use.
pub(super) fn abort_out_of_memory(lua: &Lua) -> Error {
    interpreter::with_budget(lua, |budget| budget.abort(budget.out_of_memory()));
    aborted()
}

fn aborted() -> Error {
    Error::runtime("the script was aborted")
}

/// Aborts the script if its time limit has passed, or if it has been killed.
pub(super) fn check(lua: &Lua) -> Result<()> {
    if interpreter::with_budget(lua, |budget| budget.must_stop()) == Some(true) {
        interpreter::interrupt(lua);
        return Err(aborted());
    }
    Ok(())
}

/// Returns how many more bytes the script may allocate.
fn free_bytes(lua: &Lua) -> usize {
    let max_heap_bytes = interpreter::with_budget(lua, |budget| budget.max_heap_bytes);
    max_heap_bytes.unwrap_or(0).saturating_sub(lua.used_memory())
}

/// Reserves memory for an error that a Rust function raised and the script caught.
///
/// The Lua heap holds only a small handle to the error's text and stack trace. The garbage
/// collector does not see their real size, and would let errors accumulate without bound.
pub(super) fn charge_caught_error(lua: &Lua, error: &Error) -> Result<()> {
    let bytes = size_of::<Error>() + error.to_string().len();
    let max_bytes = MIN_COLLECTED_ERROR_BYTES + lua.used_memory() / 4;
    let charge = |budget: &Budget<'_>| {
        let mut total_bytes = budget.errors.borrow().bytes() + bytes;
        if total_bytes > max_bytes {
            lua.gc_collect()?;
            total_bytes = bytes;
        }
        resize(lua, &mut budget.errors.borrow_mut(), total_bytes)
    };
    interpreter::with_budget(lua, charge).unwrap_or(Ok(()))
}

fn resize(lua: &Lua, reservation: &mut MemoryReservation, bytes: usize) -> Result<()> {
    reservation.resize(bytes).map_err(|error| abort(lua, TransactionError::from(error).into()))
}

/// A reservation of working memory for data outside the Lua heap. It is released on drop.
pub(super) struct Reservation<'a> {
    lua: &'a Lua,
    memory: MemoryReservation,
}

impl<'a> Reservation<'a> {
    /// Reserves `bytes`, or aborts the script if the memory is not available.
    pub(super) fn new(lua: &'a Lua, bytes: usize) -> Result<Reservation<'a>> {
        let memory =
            interpreter::with_budget(lua, |budget| budget.allowance.memory.new_reservation());
        let mut reservation = Reservation { lua, memory: memory.ok_or_else(aborted)? };
        reservation.grow(bytes)?;
        Ok(reservation)
    }

    /// Like [`new`](Self::new), but also checks `bytes` against the script's own memory limit.
    pub(super) fn within_script_limit(lua: &'a Lua, bytes: usize) -> Result<Reservation<'a>> {
        if bytes > free_bytes(lua) {
            return Err(abort_out_of_memory(lua));
        }
        Reservation::new(lua, bytes)
    }

    /// Reserves `bytes` more, or aborts the script if the memory is not available.
    pub(super) fn grow(&mut self, bytes: usize) -> Result<()> {
        let total_bytes = self.memory.bytes().saturating_add(bytes);
        resize(self.lua, &mut self.memory, total_bytes)
    }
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
        // Accessing a value can take far longer than its units suggest, for example in a table with
        // colliding keys. The interpreter's checkpoints account for that time, so run one too.
        if units >= VALUE_UNITS && interpreter::is_interrupted(self.lua) {
            return Err(aborted());
        }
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
    /// The reservation that covers the capacity of `bytes`.
    reservation: Reservation<'a>,
}

impl<'a> Buffer<'a> {
    pub(super) fn new(lua: &'a Lua) -> Result<Buffer<'a>> {
        Ok(Buffer {
            meter: Meter::new(lua),
            bytes: Vec::new(),
            max_bytes: free_bytes(lua),
            reservation: Reservation::new(lua, 0)?,
        })
    }

    pub(super) fn len(&self) -> usize {
        self.bytes.len()
    }

    pub(super) fn push(&mut self, bytes: &[u8]) -> Result<()> {
        let length = self.bytes.len() + bytes.len();
        if length > self.max_bytes {
            return Err(abort_out_of_memory(self.meter.lua));
        }
        let old_capacity = self.bytes.capacity();
        if length > old_capacity {
            let capacity = (length + length / 4).max(MIN_BUFFER_BYTES).min(self.max_bytes);
            self.reservation.grow(capacity - old_capacity)?;
            self.bytes.reserve_exact(capacity - self.bytes.len());
        }
        self.bytes.extend_from_slice(bytes);
        self.meter.charge(bytes.len() + 1)
    }

    pub(super) fn finish(self) -> Result<LuaString> {
        self.meter.lua.create_string(&self.bytes)
    }
}
