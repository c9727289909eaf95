-- Runs the code of a library (redis FUNCTION LOAD), and collects the functions that it registers.
local shared = ...
local globals = shared.globals
local NAME_BYTES_MAX = 128
local FLAGS = {"no-writes", "allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys"}
-- The expected type of each named argument, and the error for a mismatch.
local ARGUMENTS = {
  function_name = {"string", "function_name argument given to %s must be a string"},
  description = {"string", "description argument given to %s must be a string"},
  callback = {"function", "callback argument given to %s must be a function"},
  flags = {"table", "flags argument to %s must be a table representing function flags"},
}

local function ensure(condition, message)
  return condition or error({err = "ERR " .. string.format(message, "redis.register_function")})
end

-- Returns a value as the given type, or false.
local function as(kind, value)
  if type(value) == "number" then value = tostring(value) end
  return type(value) == kind and value
end

local function read_arguments(...)
  local count, first, second = select("#", ...), ...
  ensure(count == 1 or count == 2, "wrong number of arguments to %s")
  if count == 2 then
    return {
      function_name = ensure(as("string", first), "first argument to %s must be a string"),
      callback = ensure(as("function", second), "second argument to %s must be a function"),
    }
  end
  ensure(as("table", first),
    "calling %s with a single argument is only applicable to Lua table (representing named arguments).")
  local named = {}
  for key, value in next, first do
    key = string.lower(ensure(as("string", key), "named argument key given to %s is not a string"))
    local kind, message = unpack(ensure(ARGUMENTS[key], "unknown argument given to %s"))
    named[key] = ensure(as(kind, value), message)
  end
  ensure(named.function_name, "%s must get a function name argument")
  ensure(named.callback, "%s must get a callback argument")
  return named
end

local function read_flags(words)
  local given, flags = {}, {}
  for _, word in ipairs(words) do given[string.lower(as("string", word) or "")] = true end
  for _, flag in ipairs(FLAGS) do
    if given[flag] then flags[#flags + 1] = flag end
    given[flag] = nil
  end
  ensure(not next(given), "unknown flag given")
  return flags
end

-- Runs a library. Returns its callbacks by lowercase name, and a list of {name, description, flags}.
function shared.run_library(bytecode)
  local callbacks, listed, is_loading = {}, {}, true
  local redis = setmetatable({}, getmetatable(globals))
  for name, value in next, shared.contents[globals.redis] do
    if name == "log" or string.find(name, "^LOG_") or string.find(name, "^REDIS_") then redis[name] = value end
  end

  function redis.register_function(...)
    ensure(is_loading, "%s can only be called on FUNCTION LOAD command")
    local named = read_arguments(...)
    local name, flags = named.function_name, read_flags(named.flags or {})
    ensure(#name <= NAME_BYTES_MAX, "name must be at most " .. NAME_BYTES_MAX .. " bytes")
    ensure(string.find(name, "^[A-Za-z0-9_]+$"), "Library names can only contain letters, numbers, "
      .. "or underscores(_) and must be at least one character long")
    ensure(not callbacks[string.lower(name)], "Function already exists in the library")
    callbacks[string.lower(name)] = named.callback
    listed[#listed + 1] = {name, named.description or false, flags}
  end

  -- Any node may run the library again at any time, so loading must see neither data nor random numbers.
  local visible = {redis = shared.read_only(redis)}
  visible.server = visible.redis
  setmetatable(visible, getmetatable(globals))
  local access = {__index = visible, __newindex = shared.refuse_write, __metatable = false}
  setfenv(shared.load_bytecode(bytecode), setmetatable({}, access))()
  access.__index, is_loading = globals, false
  return callbacks, listed
end
