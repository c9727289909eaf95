-- The part of Lua's standard library that scripts may use.
-- Functions are wrapped if they could corrupt memory, catch an abort, or leave state for the next script.
local shared = ...
local check, integer = shared.check, shared.integer
local contents, settings, read_only = shared.contents, shared.settings, shared.read_only
local type, select, unpack, sub, insert = type, select, unpack, string.sub, table.insert

local function copy(from, to, names)
  for name in string.gmatch(names, "%S+") do to[name] = from[name] end
  return to
end

local globals =
  copy(_G, {}, "_VERSION assert error gcinfo ipairs rawequal select tonumber tostring type")
local strings = copy(string, shared.string, "byte char format len lower reverse sub upper")
local tables = copy(table, {}, "concat foreach foreachi getn maxn remove setn")
local coroutines = copy(coroutine, {}, "create running status yield")
shared.globals = setmetatable(globals, {__index = function(_, name)
  error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'")
end})
globals._G, globals.string, globals.table = read_only(globals), read_only(strings), read_only(tables)
globals.math, globals.coroutine = read_only(math), read_only(coroutines)
globals.os = read_only({clock = os.clock})
getmetatable("").__index = strings
getmetatable("").__metatable = read_only({__index = globals.string})

local function writable(target)
  if contents[target] then error("Attempt to modify a readonly table", 0) end
  return target
end

-- In Redis, _G is the only read-only table with a metatable.
local globals_metatable = read_only(getmetatable(globals))
function globals.getmetatable(...)
  if contents[(...)] then return (...) == globals._G and globals_metatable or nil end
  return getmetatable(...)
end

function globals.rawset(target, ...) return rawset(writable(target), ...) end
function globals.setmetatable(target, ...) return setmetatable(writable(target), ...) end
function globals.rawget(target, ...) return rawget(contents[target] or target, ...) end
function globals.next(target, key) return next(contents[target] or target, key) end
function globals.pairs(target)
  if contents[target] then return globals.next, target, nil end
  return pairs(target)
end

-- A C function is limited to 8000 arguments and results combined, so omit unnecessary arguments.
function globals.unpack(list, first, last)
  if #check("table", list, 1, "unpack") <= 8000 and last == nil then
    if first == nil then return unpack(list) end
    return unpack(list, integer(first, 2, "unpack"))
  end
  -- The length of a sparse table can also overflow C's count of results (CVE-2025-46817).
  return unpack(list, integer(first, 2, "unpack", 1), integer(last == nil and #list or last, 3, "unpack"))
end

function globals.collectgarbage(option)
  if option == nil or option == "collect" or option == "count" then return collectgarbage(option) end
  return option == "step" or 0
end

-- Errors and coroutines

local function after_pcall(ok, ...)
  if ok then return ok, ... end
  local problem = ...
  shared.on_caught(problem)
  local text = type(problem) == "table" and rawget(problem, "err")
  return false, type(text) == "string" and text or problem
end

-- Like `unpack`, but also handles lists that just exceed the C stack limit because of its own arguments.
local function spread(list, first, last)
  if last - first < 7997 or last - first > 8100 then return unpack(list, first, last) end
  return list[first], spread(list, first + 1, last)
end

function globals.pcall(body, ...)
  local args, count = {...}, select("#", ...)
  return after_pcall(xpcall(function() return body(spread(args, 1, count)) end, shared.locate))
end

-- The handler runs after the stack is unwound. Otherwise it could run inside the hook, where hooks are off.
local function after_xpcall(handler, ok, ...)
  if ok then return ok, ... end
  shared.on_caught((...))
  local handled, result = globals.pcall(handler, (...))
  if handled then return false, result end
  return false, "error in error handling"
end
function globals.xpcall(body, handler) return after_xpcall(handler, xpcall(body, shared.locate)) end

local function after_resume(ok, ...)
  if ok then return ok, ... end
  shared.on_caught((...))
  return false, (shared.locate((...)))
end

function coroutines.resume(thread, ...)
  if type(thread) == "thread" then shared.arm_coroutine(thread) end
  return after_resume(coroutine.resume(thread, ...))
end

local function results_or_raise(ok, ...)
  if ok then return ... end
  error((...))
end

function coroutines.wrap(body)
  local thread = coroutine.create(body)
  return function(...) return results_or_raise(coroutines.resume(thread, ...)) end
end

-- Compiling

-- Returns bytecode, or nil and a message. Parsing can take quadratic time, so check limits between chunks.
function shared.compile(text, name)
  if #text > shared.TEXT_BYTES_MAX then return nil, "the script is too long" end
  -- The parser does not protect its copy of the name from the collector (CVE-2025-49844). Without a NUL byte,
  -- that copy is the very string that this frame holds.
  name = string.match(sub(name, 1, 200), "^%Z*")
  local pos = 0
  text = " " .. text -- so that it is never treated as bytecode, which could access arbitrary memory
  local body, problem = load(function()
    shared.tick()
    pos = pos + 256
    return sub(text, pos - 255, pos)
  end, name)
  shared.on_caught(problem)
  if not body then return nil, problem end
  local bytecode, refusal = shared.host(shared.python.patch, string.dump(body))
  if bytecode == "" then return nil, refusal end
  return bytecode
end

function shared.load_bytecode(bytecode)
  local body, problem = loadstring(bytecode, "=script")
  shared.on_caught(problem)
  return setfenv(body or error(problem), globals._G)
end

function globals.loadstring(text, name)
  text = check("string", text, 1, "loadstring")
  local bytecode, problem = shared.compile(text, check("string", name or text, 2, "loadstring"))
  if not bytecode then return nil, problem end
  return shared.load_bytecode(bytecode)
end

function globals.load(reader, name)
  local parts = {}
  for part in check("function", reader, 1, "load") do
    if part == "" then break end
    parts[#parts + 1] = part
  end
  return globals.loadstring(tables.concat(parts), name or "=(load)")
end

-- Strings and tables

function strings.rep(text, count)
  text, count = check("string", text, 1, "rep"), integer(count, 2, "rep")
  if #text * count > shared.MEMORY_BYTES_MAX then shared.exceed("memory limit") end
  if count < 2 or #text * count < 256 then return string.rep(text, text == "" and 0 or count) end
  local half = strings.rep(text, count / 2) -- C copies byte by byte
  return half .. half .. (count % 2 == 1 and text or "")
end

function tables.insert(list, ...)
  if contents[list] then writable(list) end
  return insert(list, ...)
end

-- Sorting allocates nothing and counts as one instruction, so the hook would be late in a loop that sorts.
function tables.sort(list, before)
  if type(list) == "table" and #list > 1000 then shared.tick() end
  return table.sort(list, before)
end

-- Random numbers: POSIX lrand48, as in Redis. The state is two halves of 24 bits.

local function seeded(seed) return {math.floor(seed % 2 ^ 32 / 256), seed % 256 * 65536 + 0x330E} end
local unseeded = seeded(shared.SEED)
function math.randomseed(seed) settings.random = seeded(math.modf(check("number", seed, 1, "randomseed"))) end

function math.random(...)
  local state, count, first, last = settings.random or unseeded, select("#", ...), ...
  local low = state[2] * 0xECE66D + 11
  state[1], state[2] =
    (state[1] * 0xECE66D + state[2] * 0x5DE + math.floor(low / 2 ^ 24)) % 2 ^ 24, low % 2 ^ 24
  local fraction = (state[1] * 128 + math.floor(state[2] / 2 ^ 17)) % (2 ^ 31 - 1) / (2 ^ 31 - 1)
  if count == 0 then return fraction end
  if count > 2 then error("wrong number of arguments") end
  if count == 1 then first, last = 1, first end
  first, last =
    math.modf(check("number", first, 1, "random")), math.modf(check("number", last, count, "random"))
  if first > last then shared.bad_argument(count, "random", "interval is empty") end
  return math.floor(fraction * (last - first + 1)) + first
end
