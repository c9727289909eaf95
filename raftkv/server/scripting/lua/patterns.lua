-- Versions of find, match, gmatch and gsub that the time limit can interrupt.
-- They use the C functions if the worst case is fast enough, and otherwise a matcher written in Lua.
local shared = ...
local check, integer = shared.check, shared.integer
local find, match, gmatch, gsub = string.find, string.match, string.gmatch, string.gsub
local byte, sub, type = string.byte, string.sub, type
local STEPS_MAX = 2e8 -- about a second
local STEPS_PER_TICK = 1e7
local ITEMS_MAX = 200 -- the C matcher recurses once per item

-- Counts work done in C, where the hook does not run, and checks the limits when it adds up.
local steps_since_tick = 0
local function charge(steps)
  steps_since_tick = steps_since_tick + steps
  if steps_since_tick > STEPS_PER_TICK then
    steps_since_tick = 0
    shared.tick()
  end
end

-- Returns the position after the character class at `pos`. C reports malformed classes when they are used.
local function class_end(pattern, pos)
  local first = sub(pattern, pos, pos)
  if first ~= "[" then return pos + (first == "%" and 2 or 1) end
  pos = pos + (sub(pattern, pos + 1, pos + 1) == "^" and 2 or 1)
  repeat
    pos = pos + (sub(pattern, pos, pos) == "%" and 2 or 1)
  until pos > #pattern or sub(pattern, pos, pos) == "]"
  return pos + 1
end

-- `item[code]` is true if the item's class contains that byte.
local CLASS = {__index = function(item, code)
  item[code] = code >= 0 and find(string.char(code), item.class == "$" and "%$" or "^" .. item.class) ~= nil
  return item[code]
end}

-- Returns the items of a pattern. A search in n bytes takes at most about `factor * n ^ degree` steps.
local parsed = setmetatable({}, {__mode = "v"})
local function parse(text)
  local pattern = match(text, "^%Z*")
  local items = {anchored = byte(pattern) == 94, factor = #pattern + 1}
  local pos, degree, ends_greedy = items.anchored and 2 or 1, items.anchored and 0 or 1, false
  while pos <= #pattern do
    local one, two, item, stop = sub(pattern, pos, pos), sub(pattern, pos, pos + 1)
    if two == "()" then
      item, stop = {kind = two}, pos + 2
    elseif one == "(" or one == ")" or two == "$" then
      item, stop = {kind = one}, pos + 1
    elseif two == "%b" then
      item, stop, degree = {kind = two, pattern = "^" .. sub(pattern, pos, pos + 3)}, pos + 4, degree + 1
    elseif find(two, "^%%%d") then
      item, stop, degree = {kind = "%1", index = byte(two, 2) - 48}, pos + 2, degree + 1
    elseif two == "%f" then
      stop = class_end(pattern, pos + 2)
      local first = sub(pattern, pos + 2, pos + 2) == "[" and pos + 2 or pos
      item = setmetatable({kind = two, class = sub(pattern, first, stop - 1)}, CLASS)
    else
      stop = class_end(pattern, pos)
      local kind = match(pattern, "^[*+?-]?", stop)
      item, stop = setmetatable({kind = kind, class = sub(pattern, pos, stop - 1)}, CLASS), stop + #kind
      if kind == "?" then items.factor = items.factor * 2 elseif kind ~= "" then degree = degree + 1 end
    end
    ends_greedy = item.kind == "*" or item.kind == "+" or ends_greedy and item.kind == ")"
    items[#items + 1], pos = item, stop
  end
  -- A repetition at the end never backtracks.
  items.degree = ends_greedy and degree > 1 and degree - 1 or degree
  if #items > ITEMS_MAX then items.factor = math.huge end
  parsed[text] = items
  return items
end

-- Returns the pattern's items if it must be matched in Lua, or nil if C is fast enough.
local function expensive(pattern, length)
  local items = parsed[pattern] or parse(pattern)
  local steps = items.factor * (length + 1) ^ items.degree
  if steps > STEPS_MAX then return items end
  charge(steps)
end

-- Returns the first and last position of the first match from `init` on, and its captures.
local function search(text, items, init)
  local starts, values = {}, {} -- the value of an open capture is false
  local function step(index, pos, count)
    local item = items[index]
    if not item then return pos, count end
    local kind = item.kind
    index = index + 1
    if kind == "" then
      if item[byte(text, pos) or -1] then return step(index, pos + 1, count) end
    elseif kind == "*" or kind == "+" or kind == "?" then
      local last, limit = pos, kind == "?" and pos or #text
      while last <= limit and item[byte(text, last) or -1] do last = last + 1 end
      for rest = last, kind == "+" and pos + 1 or pos, -1 do
        local stop, total = step(index, rest, count)
        if stop then return stop, total end
      end
    elseif kind == "-" then
      for rest = pos, #text + 1 do
        local stop, total = step(index, rest, count)
        if stop or not item[byte(text, rest) or -1] then return stop, total end
      end
    elseif kind == "(" or kind == "()" then
      if count == 32 then error("too many captures") end
      starts[count + 1], values[count + 1] = pos, kind == "()" and pos
      return step(index, pos, count + 1)
    elseif kind == ")" then
      local open = count
      while values[open] do open = open - 1 end
      if open == 0 then error("invalid pattern capture") end
      values[open] = -pos -- negative: the end of a string capture
      local stop, total = step(index, pos, count)
      if stop then return stop, total end
      values[open] = false
    elseif kind == "$" then
      if pos > #text then return pos, count end
    elseif kind == "%b" then
      local _, last = find(text, item.pattern, pos)
      if last then return step(index, last + 1, count) end
    elseif kind == "%f" then
      if not item[byte(text, pos - 1) or 0] and item[byte(text, pos) or 0] then
        return step(index, pos, count)
      end
    else
      local value = item.index <= count and values[item.index] or error("invalid capture index")
      local same = value < 0 and sub(text, starts[item.index], -value - 1)
      if same and sub(text, pos, pos + #same - 1) == same then return step(index, pos + #same, count) end
    end
  end
  for first = init, items.anchored and init or #text + 1 do
    local stop, count = step(1, first, 0)
    if stop then
      local captures = {}
      for i = 1, count do
        local value = values[i] or error("unfinished capture")
        captures[i] = value < 0 and sub(text, starts[i], -value - 1) or value
      end
      return first, stop - 1, captures
    end
  end
end

local function captured(text, first, last, captures)
  if not first then return nil end
  if captures[1] then return unpack(captures) end
  return sub(text, first, last)
end

local function arguments(name, text, pattern, init)
  text, pattern = check("string", text, 1, name), check("string", pattern, 2, name)
  if init == nil then return text, pattern, 1 end
  init = integer(init, 3, name)
  return text, pattern, math.max(1, math.min(init < 0 and #text + init + 1 or init, #text + 1))
end

local library = {}
shared.string = library

function library.find(text, pattern, init, plain)
  text, pattern, init = arguments("find", text, pattern, init)
  if plain or not find(match(pattern, "^%Z*"), "[%^$*+?.(%[%%-]") then
    local head = sub(pattern, 1, 64)
    while true do
      charge(#text)
      local first = find(text, head, init, true)
      if not first then return nil end
      if sub(text, first, first + #pattern - 1) == pattern then return first, first + #pattern - 1 end
      init = first + 1
    end
  end
  local items = expensive(pattern, #text - init + 1)
  if not items then return find(text, pattern, init) end
  local first, last, captures = search(text, items, init)
  if not first then return nil end
  return first, last, unpack(captures)
end

function library.match(text, pattern, init)
  text, pattern, init = arguments("match", text, pattern, init)
  local items = expensive(pattern, #text - init + 1)
  if not items then return match(text, pattern, init) end
  return captured(text, search(text, items, init))
end

function library.gmatch(text, pattern)
  text, pattern = arguments("gmatch", text, pattern)
  if byte(pattern) == 94 then pattern = "%" .. pattern end -- gmatch has no anchor
  local items, pos = expensive(pattern, #text), 1
  if not items then return gmatch(text, pattern) end
  return function()
    local first, last, captures = search(text, items, pos)
    if not first then return end
    pos = math.max(first, last) + 1
    return captured(text, first, last, captures)
  end
end
library.gfind = library.gmatch

function library.gsub(text, pattern, replacement, count_max)
  text, pattern = arguments("gsub", text, pattern)
  count_max = integer(count_max, 4, "gsub", #text + 1)
  if type(replacement) == "number" then replacement = tostring(replacement) end
  local kind, whole = type(replacement), nil
  if kind ~= "string" and kind ~= "table" and kind ~= "function" then return gsub("", "", replacement) end
  local items = expensive(pattern, #text)
  if not items then return gsub(text, pattern, replacement, count_max) end
  local function replace(...)
    if kind == "function" then return (replacement(...)) end
    if kind == "table" then return replacement[(...)] end
    local captures = {[0] = whole, ...}
    return (gsub(replacement, "%%(.?)", function(letter)
      if not tonumber(letter) then return letter == "" and "\0" or letter end
      return captures[tonumber(letter)] or error("invalid capture index")
    end))
  end
  local parts, count, pos, copied = {}, 0, 1, 0
  while count < count_max do
    local first, last, captures = search(text, items, pos)
    if not first then break end
    whole, count = sub(text, first, last), count + 1
    local value = replace(captured(text, first, last, captures)) or whole
    if type(value) ~= "string" and type(value) ~= "number" then
      error("invalid replacement value (a " .. type(value) .. ")")
    end
    parts[count], copied, pos = sub(text, copied + 1, first - 1) .. value, last, math.max(first, last) + 1
    if items.anchored then break end
  end
  return table.concat(parts) .. sub(text, copied + 1), count
end
