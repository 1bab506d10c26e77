-- Builds the environment of scripts in a new Lua state. `sandbox.rs` runs this file once per state.
--
-- `host` holds functions written in Rust, and `libraries` the libraries that Redis adds to Lua.
local host, libraries = ...

local error, loadstring, next, rawget, rawset = error, loadstring, next, rawget, rawset
local setmetatable, tonumber, type = setmetatable, tonumber, type
local raw_pcall, raw_xpcall = pcall, xpcall
local create, raw_resume = coroutine.create, coroutine.resume
local concat, sub = table.concat, string.sub
local recover, search = host.recover, host.search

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
  unpack = unpack,
}

---------------------------------------------------------------------------------------------------
-- Catching errors. Every caught error passes through `recover`, which converts the errors of Rust
-- functions to plain values.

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

-- The handler runs after the stack has been unwound, so that `recover` has stack space.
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

local function resume(...)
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
local MAX_CACHED_SOURCE_BYTES = 256 * 1024

local cache = {}
local cached_scripts = 0
local cached_bytes = 0

-- Returns the function for `code`, or nil and a message. `code` must not be bytecode.
function host.compile(code, chunk_name)
  if cache[code] then return cache[code] end
  local script, problem = loadstring(code, chunk_name)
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
