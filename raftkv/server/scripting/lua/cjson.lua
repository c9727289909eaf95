-- The cjson library, written in Lua so that script limits apply. decoders.py is the fast path for decoding.
local shared = ...
local settings = shared.settings
local byte, char, find, format = string.byte, string.char, string.find, string.format
local gsub, match, sub, floor, type, next = string.gsub, string.match, string.sub, math.floor, type, next
local concat, rawget = table.concat, rawget
local null = newproxy()
local cjson = {null = null, _NAME = "cjson", _VERSION = "2.1.0"}
shared.globals.cjson = shared.read_only(cjson)
function cjson.new() return shared.globals.cjson end

local DEFAULTS = {
  encode_sparse_array = {false, 2, 10}, encode_max_depth = {1000}, decode_max_depth = {1000},
  encode_number_precision = {14}, encode_keep_buffer = {true},
  encode_invalid_numbers = {false}, decode_invalid_numbers = {true}, decode_array_with_array_mt = {false},
}
local function setting(name) return settings[name] or DEFAULTS[name] end

for name in pairs(DEFAULTS) do
  cjson[name] = function(...)
    local values = {unpack(setting(name))}
    if select("#", ...) > #values then shared.bad_argument(#values + 1, name, "found too many arguments") end
    for i, value in pairs({...}) do
      if type(values[i]) == "number" then
        local low, high = i == 1 and 1 or 0, name == "encode_number_precision" and 14 or 2 ^ 31 - 1
        values[i] = shared.integer(value, i, name)
        if values[i] < low or values[i] > high then
          shared.bad_argument(1, name, "expected integer between " .. low .. " and " .. high)
        end
      else
        values[i] = value == "null" and value or value == true or value == "on"
      end
    end
    settings[name] = values
    return unpack(values)
  end
end

local UNESCAPED = {b = "\b", f = "\f", n = "\n", r = "\r", t = "\t", ['"'] = '"', ["\\"] = "\\", ["/"] = "/"}
local ESCAPED = {["\127"] = "\\u007f"}
for code = 0, 31 do ESCAPED[char(code)] = format("\\u%04x", code) end
for letter, plain in pairs(UNESCAPED) do ESCAPED[plain] = "\\" .. letter end

-- The metatable that marks a table as an array, so that an empty one is not encoded as an object.
local ARRAY_METATABLE = shared.read_only({__is_cjson_array = true})

-- Encoding

local function escape(text)
  local _, last = find(text, '^[^%c"\\/]*')
  return last == #text and text or (gsub(text, '[%c"\\/]', ESCAPED))
end

local function encode_number(number)
  if number - number ~= 0 then
    local allowed = setting("encode_invalid_numbers")[1]
    if not allowed then error("Cannot serialise number: must not be NaN or Inf") end
    return allowed == "null" and allowed or number ~= number and "nan" or tostring(number)
  end
  local precision = settings.encode_number_precision
  local is_short_integer = number % 1 == 0 and number > 0 and number < 2 ^ 31
  if is_short_integer and not precision then return format("%d", number) end -- faster than %g
  return format(precision and "%." .. precision[1] .. "g" or "%.14g", number)
end

-- Returns the length of a table as a JSON array, or nil if it must be encoded as an object.
local function array_length(value)
  local metatable = getmetatable(value)
  if type(metatable) == "table" and rawget(shared.contents[metatable] or metatable, "__is_cjson_array") then
    return #value
  end
  local length, count = 0, 0
  for key in next, value do
    if type(key) ~= "number" or key < 1 or key % 1 ~= 0 then return nil end
    length, count = key > length and key or length, count + 1
  end
  if count == 0 then return nil end
  if length == count then return length end
  local convert, ratio, safe = unpack(setting("encode_sparse_array"))
  if ratio == 0 or length <= count * ratio or length <= safe then return length end
  if not convert then error("Cannot serialise table: excessively sparse array") end
end

local PARTS_MAX, NAMES_MAX = 4096, 256

-- All levels append to one list. A string for each table would be slow: Lua interns every string, and its hash
-- skips bytes of long ones, so that similar records collide.
function cjson.encode(...)
  if select("#", ...) ~= 1 then shared.bad_argument(1, "encode", "expected 1 argument") end
  local depth_max = setting("encode_max_depth")[1]
  local parts, count, chunks = {}, 0, nil
  local names, names_count = {}, 0 -- encoded keys, because records repeat them

  local function encode(value, depth)
    if count > PARTS_MAX then
      chunks = chunks or {}
      chunks[#chunks + 1], count = concat(parts, "", 1, count), 0
    end
    local kind, last = type(value), nil
    if kind == "string" then
      parts[count + 1], parts[count + 2], count, last = '"', escape(value), count + 2, '"'
    elseif kind == "number" then
      last = encode_number(value)
    elseif kind == "table" then
      if depth > depth_max then error("Cannot serialise, excessive nesting (" .. depth .. ")") end
      local length = array_length(value)
      if length then
        for i = 1, length do
          parts[count + 1], count = i == 1 and "[" or ",", count + 1
          encode(rawget(value, i), depth + 1)
        end
        last = length > 0 and "]" or "[]"
      else
        local separator = '{"'
        for key, item in next, value do
          local name = names[key]
          if not name then
            name = type(key) == "string" and escape(key) or type(key) == "number" and encode_number(key)
              or error("Cannot serialise " .. type(key) .. ": table key must be a number or string")
            if depth > 1 and names_count < NAMES_MAX and key ~= 0 then -- 0 and -0 are the same key
              names[key], names_count = name, names_count + 1
            end
          end
          parts[count + 1], parts[count + 2], parts[count + 3], count = separator, name, '":', count + 3
          separator = ',"'
          encode(item, depth + 1)
        end
        last = separator == ',"' and "}" or "{}"
      end
    else
      last = kind == "boolean" and tostring(value) or (value == nil or value == null) and "null"
        or error("Cannot serialise " .. kind .. ": type not supported")
    end
    parts[count + 1], count = last, count + 1
  end

  encode(..., 1)
  local rest = concat(parts, "", 1, count)
  if not chunks then return rest end
  chunks[#chunks + 1] = rest
  return concat(chunks)
end

-- Decoding. A token consists of its kind, its start position, the position after it, and its value.
-- The kinds are the words in cjson's error messages.

local PUNCTUATION = {
  [0] = "T_END", [44] = "T_COMMA", [58] = "T_COLON",
  [91] = "T_ARR_BEGIN", [93] = "T_ARR_END", [123] = "T_OBJ_BEGIN", [125] = "T_OBJ_END",
}
local WORDS = {
  [116] = {"true", "T_BOOLEAN", true}, [102] = {"false", "T_BOOLEAN", false},
  [110] = {"null", "T_NULL", null},
}

-- Returns the UTF-8 bytes of a \u escape and the position after it, or nil if it is invalid.
local function unicode_escape(text, pos)
  local code = tonumber(match(text, "^\\u(%x%x%x%x)", pos) or "", 16)
  if not code then return nil end
  if code >= 0xD800 and code < 0xE000 then
    local low = code < 0xDC00 and match(text, "^\\u([dD][c-fC-F]%x%x)", pos + 6)
    if not low then return nil end
    code, pos = 0x10000 + code % 1024 * 1024 + tonumber(low, 16) % 1024, pos + 6
  end
  if code < 128 then return char(code), pos + 6 end
  local tail, room = "", 64
  repeat
    tail, code, room = char(128 + code % 64) .. tail, floor(code / 64), room / 2
  until code < room
  return char(256 - 2 * room + code) .. tail, pos + 6
end

local function string_token(text, first)
  local pos, parts = first + 1, nil
  while true do
    local plain, stop, ending = match(text, '^([^"\\%z]*)()(.?)', pos)
    if ending == '"' then
      return "T_STRING", first, stop + 1, parts and concat(parts) .. plain or plain
    end
    if ending ~= "\\" then return "unexpected end of string", stop end
    local letter, decoded = sub(text, stop + 1, stop + 1)
    if letter == "u" then
      decoded, pos = unicode_escape(text, stop)
    else
      decoded, pos = UNESCAPED[letter], stop + 2
    end
    if not decoded then
      return letter == "u" and "invalid unicode escape code" or "invalid escape code", stop
    end
    parts = parts or {}
    parts[#parts + 1] = plain .. decoded
  end
end

local function token(text, pos)
  local code = byte(text, pos) or 0
  if code <= 32 then
    pos = match(text, "^[ \t\r\n]*()", pos)
    code = byte(text, pos) or 0
  end
  if code == 34 then return string_token(text, pos) end
  if PUNCTUATION[code] then return PUNCTUATION[code], pos, pos + 1 end
  local word = WORDS[code]
  if word and sub(text, pos, pos + #word[1] - 1) == word[1] then
    return word[2], pos, pos + #word[1], word[3]
  end
  local digits, lenient = match(text, "^[%w.+-]*", pos), setting("decode_invalid_numbers")[1]
  if code ~= 46 and (lenient or find(digits, "^-?%d") and not find(digits, "^-?0[%dxX]")) then
    for length = #digits, 1, -1 do
      local number = tonumber(sub(digits, 1, length))
      if number then return "T_NUMBER", pos, pos + length, number end
    end
  end
  return find(digits, lenient and "^[%d+-]" or "^[%d-]") and "invalid number" or "invalid token", pos
end

local function unexpected(expected, kind, pos)
  error(format("Expected %s but found %s at character %d", expected, kind, pos))
end

-- Returns the value that starts with the given token, and the position after it.
local function decode(text, depth, kind, first, pos, value)
  if value ~= nil then return value, pos end
  local is_object = kind == "T_OBJ_BEGIN"
  if not is_object and kind ~= "T_ARR_BEGIN" then unexpected("value", kind, first) end
  if depth > setting("decode_max_depth")[1] then
    error(format("Found too many nested data structures (%d) at character %d", depth, first))
  end
  local result, key, closing = {}, 0, is_object and "T_OBJ_END" or "T_ARR_END"
  if not is_object and setting("decode_array_with_array_mt")[1] then setmetatable(result, ARRAY_METATABLE) end
  kind, first, pos, value = token(text, pos)
  if kind == closing then return result, pos end
  while true do
    if is_object then
      if kind ~= "T_STRING" then unexpected("object key string", kind, first) end
      key, kind, first, pos = value, token(text, pos)
      if kind ~= "T_COLON" then unexpected("colon", kind, first) end
      kind, first, pos, value = token(text, pos)
    else
      key = key + 1
    end
    if value == nil then value, pos = decode(text, depth + 1, kind, first, pos) end
    result[key], kind, first, pos = value, token(text, pos)
    if kind == closing then return result, pos end
    if kind ~= "T_COMMA" then
      unexpected(is_object and "comma or object end" or "comma or array end", kind, first)
    end
    kind, first, pos, value = token(text, pos)
  end
end

function cjson.decode(...)
  if select("#", ...) ~= 1 then shared.bad_argument(1, "decode", "expected 1 argument") end
  local text = shared.check("string", ..., 1, "decode")
  if #text >= 2 and find(text, "^.?%z") then error("JSON parser does not support UTF-16 or UTF-32") end
  local is_worth_a_call = #text > 48 and not settings.decode_max_depth
    and not setting("decode_array_with_array_mt")[1]
  local decoded = is_worth_a_call and shared.host(shared.python.decode_json, text, null)
  if decoded then return decoded end
  local value, pos = decode(text, 1, token(text, 1))
  local kind, first = token(text, pos)
  if kind ~= "T_END" then unexpected("the end", kind, first) end
  return value
end
