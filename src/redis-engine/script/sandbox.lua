-- Builds the environment of scripts in a new Lua state. `sandbox.rs` runs this file once per state.
--
-- `host` holds functions written in Rust, and `libraries` the libraries that Redis adds to Lua.
local host, libraries = ...

local error, load, next, rawget, rawset = error, load, next, rawget, rawset
local setmetatable, tonumber, type = setmetatable, tonumber, type
local raw_pcall, raw_xpcall, raw_unpack = pcall, xpcall, unpack
local create, raw_resume = coroutine.create, coroutine.resume
local concat, raw_insert, raw_remove, raw_sort = table.concat, table.insert, table.remove, table.sort
local sub = string.sub
local check_time, recover, search = host.check_time, host.recover, host.search

-- Lua creates these messages in places where a failed allocation would end the process. As long as
-- they are referenced, creating them allocates nothing.
host.pinned_messages = {
  "C stack overflow",
  "cannot resume non-suspended coroutine",
  "error in error handling",
}

-- Only the globals that are listed here or assigned below are visible to scripts.
local globals = {
  _VERSION = _VERSION,
  assert = assert,
  error = error,
  getmetatable = getmetatable,
  ipairs = ipairs,
  next = next,
  pairs = pairs,
  rawequal = rawequal,
  select = select,
  setmetatable = setmetatable,
  tonumber = tonumber,
  tostring = tostring,
  type = type,
}

local function check_type(value, expected, position, name)
  if type(value) ~= expected then
    host.fail("bad argument #" .. position .. " to '" .. name .. "' ("
      .. expected .. " expected, got " .. type(value) .. ")")
  end
end

---------------------------------------------------------------------------------------------------
-- Catching errors. Every caught error passes through `recover`, which raises it again if the script
-- has been aborted.

local function finish_pcall(ok, ...)
  if ok then return true, ... end
  local problem = recover((...))
  -- As in Redis, `pcall` returns an error reply as a string.
  local reply = type(problem) == "table" and rawget(problem, "err")
  return false, type(reply) == "string" and reply or problem
end

function globals.pcall(...)
  return finish_pcall(raw_pcall(...))
end

-- The handler runs after the stack has been unwound. Lua would run it at the point of the error,
-- which can be inside the hook, where the time limit is not enforced.
local function finish_xpcall(handler, ok, ...)
  if ok then return true, ... end
  local is_handled, result = raw_pcall(handler, recover((...)))
  if not is_handled then result = recover(result) end
  return false, result
end

function globals.xpcall(body, handler)
  return finish_xpcall(handler, raw_pcall(body))
end

local function finish_resume(ok, ...)
  if ok then return true, ... end
  return false, recover((...))
end

-- Each coroutine counts its own instructions, so many short ones would never reach the hook.
local function resume(...)
  check_time()
  return finish_resume(raw_resume(...))
end
coroutine.resume = resume

local function finish_wrapped(ok, ...)
  if ok then return ... end
  error((...), 0)
end

function coroutine.wrap(body)
  local thread = create(body)
  return function(...) return finish_wrapped(resume(thread, ...)) end
end

-- The collector's settings and statistics outlive a script, so scripts cannot access them.
function globals.collectgarbage(option)
  if option == nil or option == "collect" or option == "step" then host.collect_garbage() end
  return option == "step" or 0
end

function globals.gcinfo()
  return 0
end

---------------------------------------------------------------------------------------------------
-- Tables. The loops in Lua's C functions cannot be interrupted, and a table with 30 entries can
-- have a length of a billion.

-- Larger indices would overflow the `int` arithmetic of `unpack` (CVE-2025-46817).
local MAX_UNPACK_INDEX = 2 ^ 30
-- Moving up to this many elements needs no check of the time limit.
local MAX_UNCHECKED_MOVES = 1000

function globals.unpack(list, first, last)
  check_type(list, "table", 1, "unpack")
  first = first == nil and 1 or tonumber(first)
  last = last == nil and #list or tonumber(last)
  check_type(first, "number", 2, "unpack")
  check_type(last, "number", 3, "unpack")
  if first > last then return end
  if not (first > -MAX_UNPACK_INDEX and last < MAX_UNPACK_INDEX) then
    host.fail("too many results to unpack")
  end
  return raw_unpack(list, first, last)
end

-- Checks the cost of moving the elements from `position` to the end of `list`.
local function check_moves(list, position)
  position = tonumber(position)
  if position and type(list) == "table" then
    local length = #list
    if not (position >= 0 and position < 2 ^ 31 and length - position <= MAX_UNCHECKED_MOVES) then
      host.check_moves(length, position)
    end
  end
end

function table.insert(list, ...)
  local position, value = ...
  if value ~= nil or select("#", ...) > 1 then check_moves(list, position) end
  raw_insert(list, ...)
end

function table.remove(list, position)
  if position ~= nil then check_moves(list, position) end
  return raw_remove(list, position)
end

local function is_less(left, right)
  return left < right
end

-- The comparison is always a Lua function, so that the hook runs during the sort.
function table.sort(list, precedes)
  check_type(list, "table", 1, "sort")
  if precedes == nil then return raw_sort(list, is_less) end
  check_type(precedes, "function", 2, "sort")
  raw_sort(list, function(left, right) return precedes(left, right) end)
end

function table.foreach(entries, visit)
  for key, value in next, entries do
    local result = visit(key, value)
    if result ~= nil then return result end
  end
end

function table.foreachi(list, visit)
  for index = 1, #list do
    local result = visit(index, rawget(list, index))
    if result ~= nil then return result end
  end
end

---------------------------------------------------------------------------------------------------
-- Strings. `strings.rs` has already replaced `find`, `match` and `rep`. Offsets start at 0.

string.dump = nil

function string.gmatch(...)
  local subject, pattern = host.gmatch(...)
  local offset = 0
  local function advance(start, finish, ...)
    if not start then return end
    offset = finish > start and finish or finish + 1
    return ...
  end
  return function() return advance(search(subject, pattern, offset, false)) end
end
string.gfind = string.gmatch

local function compute_replacement(replacement, start, finish, ...)
  if not start then return end
  if type(replacement) == "table" then return start, finish, replacement[(...)] end
  return start, finish, (replacement(...))
end

function string.gsub(subject, pattern, replacement, max_count)
  if type(replacement) ~= "function" and type(replacement) ~= "table" then
    local result, count = host.gsub(subject, pattern, replacement, max_count)
    return result, count
  end
  -- Replacing nothing checks the other arguments and converts the subject to a string.
  subject = host.gsub(subject, pattern, "", 0)
  max_count = tonumber(max_count) or #subject + 1
  local is_anchored = sub(pattern, 1, 1) == "^"
  local chunks = {}
  local count = 0
  local copied = 0
  local offset = 0
  while count + 1 <= max_count do
    local start, finish, text =
      compute_replacement(replacement, search(subject, pattern, offset, true))
    if not start then break end
    count = count + 1
    if text then
      if type(text) ~= "string" and type(text) ~= "number" then
        host.fail("invalid replacement value (a " .. type(text) .. ")")
      end
      chunks[#chunks + 1] = sub(subject, copied + 1, start)
      chunks[#chunks + 1] = text
      copied = finish
    end
    offset = finish > start and finish or finish + 1
    if is_anchored then break end
  end
  chunks[#chunks + 1] = sub(subject, copied + 1)
  return concat(chunks), count
end

---------------------------------------------------------------------------------------------------
-- Numbers. These C functions can convert thousands of long strings to numbers in one call.

local MAX_UNCHECKED_CONVERSIONS = 8
local char, format, max, min = string.char, string.format, math.max, math.min

-- Returns its arguments. If there are many, it first converts them in Lua, where the hook runs. The
-- conversions in C then take no longer than the time limit.
local function check_conversions(...)
  if select("#", ...) > MAX_UNCHECKED_CONVERSIONS then
    for _, argument in next, { ... } do tonumber(argument) end
  end
  return ...
end

function string.char(...) return char(check_conversions(...)) end
function string.format(...) return format(check_conversions(...)) end
function math.max(...) return max(check_conversions(...)) end
function math.min(...) return min(check_conversions(...)) end

---------------------------------------------------------------------------------------------------
-- Read-only tables. Scripts see each shared table only through an empty proxy.

local contents = {}

local function reject_write()
  host.fail("Attempt to modify a readonly table")
end

local function read_only(content, visible_metatable)
  local proxy = setmetatable({}, {
    __index = content,
    __newindex = reject_write,
    __metatable = visible_metatable or false,
  })
  contents[proxy] = content
  return proxy
end

local empty = read_only({})

function globals.rawget(target, key)
  return rawget(contents[target] or target, key)
end

function globals.rawset(target, key, value)
  if contents[target] then reject_write() end
  return rawset(target, key, value)
end

libraries.coroutine = coroutine
libraries.math = math
libraries.string = string
libraries.table = table
for name, library in next, libraries do
  globals[name] = read_only(library, empty)
end
getmetatable("").__metatable = read_only({ __index = globals.string }, empty)

local environment = read_only(globals, empty)
globals._G = environment
setmetatable(globals, {
  __index = function(_, name)
    host.fail("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'")
  end,
})

---------------------------------------------------------------------------------------------------
-- The interface for `sandbox.rs`.

local MAX_CACHED_SCRIPTS = 256
local MAX_CACHED_SOURCE_BYTES = 512 * 1024
-- Some inputs take quadratic time to compile. The time limit is checked between chunks of this size.
local COMPILE_CHUNK_BYTES = 4096

local cache = {}
local cached_scripts = 0
local cached_bytes = 0

-- Returns the function for `code`, or nil and a message. `code` must not be bytecode.
function host.compile(code, chunk_name)
  if cache[code] then return cache[code] end
  local offset = 0
  local script, problem = load(function()
    if offset > 0 and offset < #code then check_time() end
    offset = offset + COMPILE_CHUNK_BYTES
    return sub(code, offset - COMPILE_CHUNK_BYTES + 1, offset)
  end, chunk_name)
  if not script then return nil, recover(problem) end
  setfenv(script, environment)
  if cached_scripts == MAX_CACHED_SCRIPTS or cached_bytes + #code > MAX_CACHED_SOURCE_BYTES then
    cache = {}
    cached_scripts = 0
    cached_bytes = 0
  end
  cache[code] = script
  cached_scripts = cached_scripts + 1
  cached_bytes = cached_bytes + #code
  return script
end

local error_line

local function record_line(problem)
  error_line = host.current_line()
  return problem
end

-- Returns whether the script succeeded, its result or error, and the line of the error.
function host.run(script, keys, arguments)
  globals.KEYS = keys
  globals.ARGV = arguments
  error_line = nil
  local ok, result = raw_xpcall(script, record_line)
  globals.KEYS = nil
  globals.ARGV = nil
  if ok then return true, result end
  return false, recover(result), error_line
end

-- Returns whether all proxies are still empty. `table.insert` can write to them, for example.
function host.is_unmodified()
  for proxy in next, contents do
    if next(proxy) ~= nil then return false end
  end
  return true
end

-- Lua 5.1 does not collect garbage when an allocation fails, and its incremental collector falls far
-- behind a script that creates large strings. This makes every collection a complete one.
collectgarbage("setstepmul", 0)
