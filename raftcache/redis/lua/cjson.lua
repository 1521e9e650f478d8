-- The library `cjson` that Redis offers to scripts. This chunk returns it, and a function that restores its default settings.

local errors = ...
local byte, find, gsub, match, sub, concat = string.byte, string.find, string.gsub, string.match, string.sub, table.concat
local tonumber, type = tonumber, type
local BACKSLASH, COMMA = byte("\\,", 1, 2)
local null = newproxy()

local INTEGER_MAX = 2 ^ 31 - 1
-- The parameters of each function that changes settings. One with a `max` takes integers, and the others are switches.
local SETTERS = {
  encode_sparse_array = {
    { name = "converts_sparse", default = false },
    { name = "sparse_ratio", default = 2, min = 0, max = INTEGER_MAX },
    { name = "sparse_safe", default = 10, min = 0, max = INTEGER_MAX },
  },
  encode_max_depth = { { name = "encode_depth", default = 1000, min = 1, max = INTEGER_MAX } },
  decode_max_depth = { { name = "decode_depth", default = 1000, min = 1, max = INTEGER_MAX } },
  encode_number_precision = { { name = "precision", default = 14, min = 1, max = 14 } },
  encode_keep_buffer = { { name = "keeps_buffer", default = true } },
  encode_invalid_numbers = { { name = "encodes_invalid", default = false, extra = "null" } },
  decode_invalid_numbers = { { name = "decodes_invalid", default = true } },
}
local DEFAULTS = {}
for _, parameters in pairs(SETTERS) do
  for _, each in ipairs(parameters) do DEFAULTS[each.name] = each.default end
end
local settings -- Those of the instance of the library that is encoding or decoding.

local UNESCAPED = { ['"'] = '"', ["\\"] = "\\", ["/"] = "/", b = "\b", f = "\f", n = "\n", r = "\r", t = "\t" }
local TO_ESCAPE = '[%c"\\/]'
local ESCAPED = { ["\127"] = "\\u007f" }
for code = 0, 31 do ESCAPED[string.char(code)] = string.format("\\u%04x", code) end
for letter, character in pairs(UNESCAPED) do ESCAPED[character] = "\\" .. letter end

-- Returns the length of a table that is a JSON array, or 0 if it is a JSON object.
local function array_length(value)
  local last, count = 0, 0
  for key in pairs(value) do
    if type(key) ~= "number" or key < 1 or key % 1 ~= 0 then return 0 end
    last, count = key > last and key or last, count + 1
  end
  if last <= settings.sparse_safe or last <= settings.sparse_ratio * count or settings.sparse_ratio == 0 then return last end
  return settings.converts_sparse and 0 or error("Cannot serialise table: excessively sparse array", 0)
end

local function number_text(value)
  if value - value == 0 then return ("%." .. settings.precision .. "g"):format(value) end
  if not settings.encodes_invalid then error("Cannot serialise number: must not be NaN or Inf", 0) end
  return settings.encodes_invalid == "null" and "null" or value ~= value and "nan" or tostring(value)
end

-- Appends the encoding of `value` to the first `count` elements of `parts`, and returns their new number. `names` caches
-- the encoded keys of objects.
local function encode(parts, count, names, value, depth)
  local kind = type(value)
  count = count + 1
  if kind == "string" then
    parts[count] = '"' .. gsub(value, TO_ESCAPE, ESCAPED) .. '"'
  elseif kind == "number" then
    parts[count] = value - value == 0 and settings.precision == 14 and value or number_text(value) -- `concat` prints 14 digits.
  elseif kind == "boolean" then
    parts[count] = value and "true" or "false"
  elseif value == nil or value == null then
    parts[count] = "null"
  else
    if kind ~= "table" then error("Cannot serialise " .. kind .. ": type not supported", 0) end
    if depth > settings.encode_depth then error("Cannot serialise, excessive nesting (" .. depth .. ")", 0) end
    -- A comma follows each element, and the closing sign replaces the last.
    local first, length = count, array_length(value)
    parts[first] = length > 0 and "[" or "{"
    for i = 1, length do
      count = encode(parts, count, names, rawget(value, i), depth + 1) + 1
      parts[count] = ","
    end
    if length == 0 then
      for key, each in pairs(value) do
        if not names[key] then
          if type(key) ~= "string" and type(key) ~= "number" then
            error("Cannot serialise " .. type(key) .. ": table key must be a number or string", 0)
          end
          names[key] = '"' .. gsub(type(key) == "number" and number_text(key) or key, TO_ESCAPE, ESCAPED) .. '":'
        end
        parts[count + 1] = names[key]
        count = encode(parts, count + 1, names, each, depth + 1) + 1
        parts[count] = ","
      end
    end
    if count == first then count = count + 1 end
    parts[count] = length > 0 and "]" or "}"
  end
  return count
end

local WORDS = { ["true"] = true, ["false"] = false, null = null }
local TOKENS = {
  [""] = "T_END", ["{"] = "T_OBJ_BEGIN", ["}"] = "T_OBJ_END", ["["] = "T_ARR_BEGIN", ["]"] = "T_ARR_END", [":"] = "T_COLON",
  [","] = "T_COMMA", ['"'] = "T_STRING", ["true"] = "T_BOOLEAN", ["false"] = "T_BOOLEAN", null = "T_NULL",
}

local function unexpected(what, found, at)
  error("Expected " .. what .. " but found " .. found .. " at character " .. at, 0)
end

local function expected(what, text, at)
  local word = text:match("^[%w.+-]+", at) or text:sub(at, at)
  unexpected(what, TOKENS[word] or tonumber(word) and "T_NUMBER" or "invalid token", at)
end

local function utf8(code)
  if code < 0x80 then return string.char(code) end
  local tail, limit = "", 64
  repeat
    tail, code, limit = string.char(0x80 + code % 64) .. tail, math.floor(code / 64), limit / 2
  until code < limit
  return string.char(256 - 2 * limit + code) .. tail
end

-- Each function below parses one item at a position in `text`, and returns the item and the position after it.
local function escape(text, at)
  local plain = UNESCAPED[text:sub(at + 1, at + 1)]
  if plain then return plain, at + 2 end
  if at > #text then unexpected("value", "unexpected end of string", at) end
  if text:sub(at + 1, at + 1) ~= "u" then unexpected("value", "invalid escape code", at) end
  local code = tonumber(text:match("^\\u(%x%x%x%x)", at) or unexpected("value", "invalid unicode escape code", at), 16)
  if code < 0xD800 or code > 0xDFFF then return utf8(code), at + 6 end
  local low = code < 0xDC00 and text:match("^\\u([dD][c-fC-F]%x%x)", at + 6)
  if not low then unexpected("value", "invalid unicode escape code", at) end
  return utf8(0x10000 + (code - 0xD800) * 1024 + tonumber(low, 16) - 0xDC00), at + 12
end

local function quoted_in_steps(text, at)
  local parts = {}
  while true do
    local plain, stop, sign = match(text, '^([^"\\]*)()(.?)', at)
    parts[#parts + 1] = plain
    if sign == '"' then return concat(parts), stop + 1 end
    parts[#parts + 1], at = escape(text, stop)
  end
end

-- The metatable of a table `escapes`, which caches what each escape stands for, with the hex digits behind it. An invalid
-- escape, or half of a surrogate pair, sets its field `irregular`.
local ON_NEW_ESCAPE = {
  __index = function(known, found)
    local plain, code = UNESCAPED[sub(found, 2, 2)], #found == 6 and sub(found, 2, 2) == "u" and tonumber(sub(found, 3), 16)
    local text = plain and plain .. sub(found, 3) or code and (code < 0xD800 or code > 0xDFFF) and utf8(code) or nil
    if text then known[found] = text else known.irregular = true end
    return text
  end,
}

-- Does what `quoted_in_steps` does, but replaces all escapes in one call if they are regular.
local function quoted(text, from, escapes)
  local stop = from - 1
  repeat
    stop = find(text, '"', stop + 1, true)
    if not stop then return quoted_in_steps(text, from) end
    local before = stop - 1
    while byte(text, before) == BACKSLASH do before = before - 1 end
  until (stop - before) % 2 == 1
  local body = sub(text, from, stop - 1)
  if not find(body, "\\", 1, true) then return body, stop + 1 end
  escapes.irregular = false
  body = gsub(body, "\\.%x?%x?%x?%x?", escapes)
  if escapes.irregular then return quoted_in_steps(text, from) end
  return body, stop + 1
end

local function next_sign(text, at)
  return match(text, "^[ \t\r\n]*(.?)()", at)
end

-- Parses the key of an object and its colon.
local function name(text, from, escapes)
  local key, at = match(text, '^ ?"([^"\\]*)":()', from)
  if key then return key, at end
  local sign
  sign, at = next_sign(text, from)
  if sign ~= '"' then expected("object key string", text, at - #sign) end
  key, at = quoted(text, at, escapes)
  sign, at = next_sign(text, at)
  if sign ~= ":" then expected("colon", text, at - #sign) end
  return key, at
end

local CLOSING = { ["["] = "]", ["{"] = "}" }

local function decode(text, from, escapes, depth)
  local word, at, sign = match(text, "^[ \t\r\n]*([%w.+-]*)()(.?)", from)
  if word == "" and sign == '"' then return quoted(text, at + 1, escapes) end
  local closing = word == "" and CLOSING[sign]
  if not closing then
    if WORDS[word] ~= nil then return WORDS[word], at end
    if not settings.decodes_invalid and (find(word, "^%-?0[%dxX]") or not find(word, "^%-?%d")) then
      unexpected("value", find(word, "^[%d-]") and "invalid number" or "invalid token", at - #word)
    end
    return tonumber(word) or expected("value", text, at - #word), at
  end
  if depth > settings.decode_depth then error("Found too many nested data structures (" .. depth .. ") at character " .. at, 0) end
  local result, key, first, after = {}, 0, next_sign(text, at + 1)
  if first == closing then return result, after end
  at = at + 1
  repeat
    if closing == "}" then key, at = name(text, at, escapes) else key = key + 1 end
    result[key], at = decode(text, at, escapes, depth + 1)
    if byte(text, at) == COMMA then sign, at = ",", at + 1 else sign, at = next_sign(text, at) end
  until sign ~= ","
  if sign ~= closing then expected(closing == "}" and "comma or object end" or "comma or array end", text, at - #sign) end
  return result, at
end

local function only_argument(name, ...)
  if select("#", ...) ~= 1 then error("bad argument #1 to '" .. name .. "' (expected 1 argument)", 0) end
  return (...)
end

-- Returns the new value of a setting, which is argument number `position` of the function `setter`.
local function checked_setting(setter, position, parameter, ...)
  local value = (select(position, ...))
  if not parameter.max and type(value) == "boolean" then return value end
  local problem = errors.bad_argument(setter, position, parameter.max and "number" or "string", ...)
  if problem then error(problem, 0) end
  if parameter.max then
    value = math.modf(value)
    if value >= parameter.min and value <= parameter.max then return value end
    error(("bad argument #1 to '%s' (expected integer between %d and %d)"):format(setter, parameter.min, parameter.max), 0)
  end
  if value == "on" or value == "off" then return value == "on" end
  return value == parameter.extra and value or error(("bad argument #%d to '%s' (invalid option '%s')"):format(position, setter, value), 0)
end

local function new()
  local library, own = { null = null, _NAME = "cjson", _VERSION = "2.1.0" }, DEFAULTS

  function library.encode(...)
    local parts = {}
    settings = own
    encode(parts, 0, {}, only_argument("encode", ...), 1)
    return concat(parts)
  end

  function library.decode(...)
    local problem = errors.bad_argument("decode", 1, "string", only_argument("decode", ...))
    if problem then error(problem, 0) end
    settings = own
    local text = tostring((...))
    local value, at = decode(text, 1, setmetatable({}, ON_NEW_ESCAPE), 1)
    local sign, after = next_sign(text, at)
    if sign ~= "" then expected("the end", text, after - 1) end
    return value
  end

  function library.new()
    return errors.positioned((new()))
  end

  for setter, parameters in pairs(SETTERS) do
    library[setter] = function(...)
      if select("#", ...) > #parameters then error(("bad argument #%d to '%s' (found too many arguments)"):format(#parameters + 1, setter), 0) end
      if own == DEFAULTS then own = setmetatable({}, { __index = DEFAULTS }) end
      local values = {}
      for position, each in ipairs(parameters) do
        if (select(position, ...)) ~= nil then own[each.name] = checked_setting(setter, position, each, ...) end
        values[position] = own[each.name]
      end
      return unpack(values)
    end
  end

  return library, function() own = DEFAULTS end
end

return new()
