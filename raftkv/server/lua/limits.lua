-- Enforces the limits on time and memory, and provides the helpers of the other files.
-- Every file gets the same table `shared`. Scripts see only `shared.globals`, never the real globals.
local shared = ...
local python, may_run = shared.python, shared.python.may_run
local sethook, getinfo, gcinfo, type = debug.sethook, debug.getinfo, gcinfo, type
local MEMORY_KB_MAX = shared.MEMORY_BYTES_MAX / 1024
debug = nil -- otherwise lupa prepares a traceback for each call

-- Ends the script. Every function that catches errors calls `tick`, which raises again.
local function exceed(limit)
  python.exceed(limit)
  error("aborted", 0)
end

-- `tick` checks the limits. Lua calls it as a debug hook, once every `period` instructions.
--
-- One instruction, such as `digits + 1`, can take time in proportion to the memory in use. So the period gets
-- shorter as the memory grows. It is computed again when the memory exceeds `armed_kb`.
--
-- The memory can also multiply within one period. The garbage collector detects that:
-- 1. Whenever the memory has doubled, the collector runs a whole cycle.
-- 2. The cycle frees the sentinel, an object that only a weak table refers to.
-- 3. The sentinel's finalizer makes the hook run at the next instruction.
local KB_PER_TICK = 2 ^ 17
local period, armed_kb = 1, 0
local weak, prototype = setmetatable({}, {__mode = "v"}), newproxy(true)
collectgarbage("setstepmul", 0)

local function tick()
  if not may_run() then error("aborted", 0) end
  if gcinfo() <= armed_kb and weak.sentinel then return end
  if gcinfo() > MEMORY_KB_MAX then
    collectgarbage()
    if gcinfo() > MEMORY_KB_MAX then exceed("memory limit") end
  end
  armed_kb = math.min(gcinfo() * 1.25, MEMORY_KB_MAX)
  period = armed_kb > 16384 and 2 or KB_PER_TICK / armed_kb
  weak.sentinel = weak.sentinel or newproxy(prototype)
  sethook(tick, "", period, nil, nil, nil, nil) -- the nils overwrite copies of the sentinel on the stack
end

getmetatable(prototype).__gc = function()
  armed_kb = 0
  sethook(tick, "", 1)
end

-- Each coroutine has its own hook. Call this before switching to `thread`, and with no argument afterwards.
function shared.rearm(thread)
  armed_kb = 0
  tick()
  if thread then sethook(thread, tick, "", period) end
end

local function after_host(first, ...)
  shared.pinned = false
  if first == nil or gcinfo() > armed_kb then tick() end
  return first, ...
end

-- Calls a Python function. A Lua error while lupa pushes the results would jump over Python's frames and
-- crash the process. Two such errors are possible. `tick` prevents a lack of memory. Pinning the sentinel
-- prevents a stack overflow in its finalizer.
function shared.host(callback, ...)
  if gcinfo() > armed_kb or not weak.sentinel then tick() end
  shared.pinned = weak.sentinel
  return after_host(callback(...))
end

-- Call this with every caught error. It raises again if a limit was exceeded, so scripts cannot catch that.
function shared.on_caught(problem)
  tick()
  local is_from_python = type(problem) == "userdata" and getmetatable(problem) ~= nil
  if problem == "not enough memory" or is_from_python then exceed("memory limit") end
end

-- An error handler. Replaces a position in the engine with that of the calling script, as if the libraries
-- were written in C. Also returns the script's frame.
function shared.locate(problem)
  local frame
  for level = 2, 3100 do
    local info = getinfo(level, "Slf")
    if not info or info.func == xpcall then break end
    if info.currentline > 0 and info.source ~= "=engine" then frame = info break end
  end
  local rest = type(problem) == "string" and string.match(problem, "^engine:%d+: (.*)")
  if rest then problem = frame and frame.short_src .. ":" .. frame.currentline .. ": " .. rest or rest end
  return problem, frame
end

function shared.check_size(bytes)
  if bytes > shared.STRING_BYTES_MAX then exceed("size limit for strings") end
end

-- C needs about 20 ms to scan one MB of a pattern, or of a format of `struct`.
function shared.check_pattern(text)
  if #text > 2 ^ 20 then exceed("size limit for patterns") end
  if #text > 4096 then tick() end
  return text
end

function shared.bad_argument(index, name, reason)
  error("bad argument #" .. index .. " to '" .. name .. "' (" .. reason .. ")")
end

-- Returns argument number `index` of the function `name` as a value of type `kind`.
local function check(kind, value, index, name)
  local actual = type(value)
  if actual == "string" and #value > 65536 then -- the caller is about to scan it
    shared.check_size(#value)
    tick()
  end
  if actual == kind then return value end
  return kind == "string" and actual == "number" and tostring(value) or kind == "number" and tonumber(value)
    or shared.bad_argument(index, name, kind .. " expected, got " .. (value == nil and "no value" or actual))
end

-- Returns an argument as an integer that is small enough for C's arithmetic.
function shared.integer(value, index, name, default)
  if value == nil and default then return default end
  value = check("number", value, index, name)
  if value >= 0 then return value < 2 ^ 30 and value - value % 1 or 2 ^ 30 - 1 end
  return value > -2 ^ 30 and value + -value % 1 or 1 - 2 ^ 30
end

-- Maps each read-only proxy to its content.
shared.contents = {}
function shared.refuse_write() error("Attempt to modify a readonly table") end
function shared.read_only(content)
  local proxy = setmetatable({}, {__index = content, __newindex = shared.refuse_write, __metatable = false})
  shared.contents[proxy] = content
  return proxy
end

-- The settings that the running script has changed.
shared.settings = {}
shared.tick, shared.exceed, shared.check = tick, exceed, check
