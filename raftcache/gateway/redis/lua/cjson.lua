-- The library `cjson` that Redis offers to scripts: `encode`, `decode` and `null`, with Redis' default settings.

local errors = ...
local DEPTH_MAX = 1000
local null = newproxy()

local UNESCAPED = { ['"'] = '"', ["\\"] = "\\", ["/"] = "/", b = "\b", f = "\f", n = "\n", r = "\r", t = "\t" }
local ESCAPED = { ["\127"] = "\\u007f" }
for code = 0, 31 do ESCAPED[string.char(code)] = string.format("\\u%04x", code) end
for letter, character in pairs(UNESCAPED) do ESCAPED[character] = "\\" .. letter end

-- Returns the length of a table that is a JSON array, or 0 if it is a JSON object.
local function array_length(value)
  local last, count = 0, 0
  for key in pairs(value) do
    if type(key) ~= "number" or key < 1 or key % 1 ~= 0 then return 0 end
    last, count = math.max(last, key), count + 1
  end
  if last > 10 and last > 2 * count then error("Cannot serialise table: excessively sparse array", 0) end
  return last
end

local function encode(value, depth)
  local kind = type(value)
  if kind == "string" then return '"' .. value:gsub('[%c"\\/]', ESCAPED) .. '"' end
  if kind == "number" and value - value ~= 0 then error("Cannot serialise number: must not be NaN or Inf", 0) end
  if kind == "number" or kind == "boolean" then return tostring(value) end
  if value == nil or value == null then return "null" end
  if kind ~= "table" then error("Cannot serialise " .. kind .. ": type not supported", 0) end
  if depth > DEPTH_MAX then error("Cannot serialise, excessive nesting (" .. depth .. ")", 0) end
  local parts = {}
  for i = 1, array_length(value) do parts[i] = encode(rawget(value, i), depth + 1) end
  if #parts > 0 then return "[" .. table.concat(parts, ",") .. "]" end
  for key, each in pairs(value) do
    if type(key) ~= "string" and type(key) ~= "number" then
      error("Cannot serialise " .. type(key) .. ": table key must be a number or string", 0)
    end
    parts[#parts + 1] = encode(tostring(key)) .. ":" .. encode(each, depth + 1)
  end
  return "{" .. table.concat(parts, ",") .. "}"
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

local function quoted(text, at)
  local parts = {}
  while true do
    local plain, stop, sign = text:match('^([^"\\]*)()(.?)', at)
    parts[#parts + 1] = plain
    if sign == '"' then return table.concat(parts), stop + 1 end
    parts[#parts + 1], at = escape(text, stop)
  end
end

local function next_sign(text, at)
  return text:match("^[ \t\r\n]*(.?)()", at)
end

local CLOSING = { ["["] = "]", ["{"] = "}" }

local function decode(text, from, depth)
  local sign, at = next_sign(text, from)
  if sign == '"' then return quoted(text, at) end
  local closing = CLOSING[sign]
  if not closing then
    local word, after = text:match("^([%w.+-]*)()", at - #sign)
    if WORDS[word] ~= nil then return WORDS[word], after end
    return tonumber(word) or expected("value", text, at - #sign), after
  end
  if depth > DEPTH_MAX then error("Found too many nested data structures (" .. depth .. ") at character " .. at - 1, 0) end
  local result, first, after = {}, next_sign(text, at)
  if first == closing then return result, after end
  repeat
    local key = #result + 1
    if closing == "}" then
      sign, at = next_sign(text, at)
      if sign ~= '"' then expected("object key string", text, at - #sign) end
      key, at = quoted(text, at)
      sign, at = next_sign(text, at)
      if sign ~= ":" then expected("colon", text, at - #sign) end
    end
    result[key], at = decode(text, at, depth + 1)
    sign, at = next_sign(text, at)
  until sign ~= ","
  if sign ~= closing then expected(closing == "}" and "comma or object end" or "comma or array end", text, at - #sign) end
  return result, at
end

local function only_argument(name, ...)
  if select("#", ...) ~= 1 then error("bad argument #1 to '" .. name .. "' (expected 1 argument)", 0) end
  return (...)
end

return {
  null = null,
  encode = function(...) return encode(only_argument("encode", ...), 1) end,
  decode = function(...)
    local problem = errors.bad_argument("decode", 1, "string", only_argument("decode", ...))
    if problem then error(problem, 0) end
    local text = tostring((...))
    local value, at = decode(text, 1, 1)
    local sign, after = next_sign(text, at)
    if sign ~= "" then expected("the end", text, after - 1) end
    return value
  end,
}
