-- Converts RESP replies to Lua values and back, by the same rules as Redis.

local find, format, sub = string.find, string.format, string.sub
local DEPTH_MAX = 100 -- Clients parse replies by recursion.
local resp = {}
local COMMON = { [":0\r\n"] = 0, [":1\r\n"] = 1, ["$-1\r\n"] = false }

-- Decodes the reply at position `at` of `data`. Returns its Lua value and the position after it.
function resp.decode(data, at)
  if COMMON[data] ~= nil then return COMMON[data], #data + 1 end
  local stop = find(data, "\r\n", at, true)
  local kind, line = sub(data, at, at), sub(data, at + 1, stop - 1)
  at = stop + 2
  if kind == "+" then return { ok = line }, at end
  if kind == "-" then return { err = line }, at end
  if kind == "_" then return nil, at end
  local number = tonumber(line)
  if kind == ":" then return number, at end
  if kind == "," then return { double = number }, at end
  if number < 0 then return false, at end
  if kind == "$" then return sub(data, at, at + number - 1), at + number + 2 end
  if kind == "=" then
    return { verbatim_string = { format = sub(data, at, at + 2), string = sub(data, at + 4, at + number - 1) } }, at + number + 2
  end
  if kind == "%" or kind == "~" then
    local keyed = {}
    for _ = 1, number do
      local key
      key, at = resp.decode(data, at)
      if kind == "~" then keyed[key] = true else keyed[key], at = resp.decode(data, at) end
    end
    return kind == "~" and { set = keyed } or { map = keyed }, at
  end
  assert(kind == "*", "no command of a script has such a reply")
  local array = {}
  for i = 1, number do
    array[i], at = resp.decode(data, at)
  end
  return array, at
end

local function line(text)
  return (text:match("^%Z*"):gsub("[\r\n]", " "))
end

local function bulk(text)
  return "$" .. #text .. "\r\n" .. text .. "\r\n"
end

-- Returns a number as text, by the rule of `format_double` in `protocol/replies.py`.
function resp.format_double(number)
  local size = math.abs(number)
  if number ~= number then return "nan" end
  if size == math.huge or size <= 2 ^ 62 and number % 1 == 0 then return format("%.0f", number) end
  local text
  -- Any 15 digits survive in a double, unless it is subnormal.
  for decimals = size < 1e-307 and 0 or 14, 16 do
    text = format("%." .. decimals .. "e", number)
    if tonumber(text) == number then break end
  end
  local first, rest, exponent = text:match("^(-?%d)%.?(%d-)0*e(.*)")
  exponent = tonumber(exponent)
  local last = exponent - #rest -- The power of ten of the last digit.
  if last >= 0 and last < 8 then return first .. rest .. ("0"):rep(last) end
  if last < 0 and (last > -7 or math.abs(exponent) < 4) then return format("%." .. -last .. "f", number) end
  return format("%s%s%se%+d", first, rest == "" and "" or ".", rest, exponent)
end

local function field(value, name, kind)
  local found = rawget(value, name)
  return type(found) == kind and found
end

-- Returns the encoded reply for a table that stands for a single value, such as `{ err = ... }`, or nil for any other table.
local function tagged(value, resp3)
  if field(value, "err", "string") then return "-" .. line(value.err) .. "\r\n" end
  if field(value, "ok", "string") then return "+" .. line(value.ok) .. "\r\n" end
  if field(value, "double", "number") then
    local text = resp.format_double(value.double)
    return resp3 and "," .. text .. "\r\n" or bulk(text)
  end
  if field(value, "big_number", "string") then
    return resp3 and "(" .. line(value.big_number) .. "\r\n" or bulk(line(value.big_number))
  end
  local text = field(value, "verbatim_string", "table")
  if text and field(text, "format", "string") and field(text, "string", "string") then
    return resp3 and "=" .. sub(bulk(format("%-3.3s:", text.format) .. text.string), 2) or bulk(text.string)
  end
end

-- Appends the encoding of `value` to the list `out`. Returns false if it is nested too deeply. It calls no metamethod.
local function put(out, value, depth)
  local kind, position, resp3 = type(value), #out + 1, out.resp3
  if kind == "string" then
    out[position] = bulk(value)
  elseif kind == "number" then
    out[position] = format(":%d\r\n", value)
  elseif kind == "boolean" and out.booleans and resp3 then
    out[position] = value and "#t\r\n" or "#f\r\n"
  elseif kind == "boolean" and (value or out.booleans) then
    out[position] = value and ":1\r\n" or ":0\r\n"
  elseif kind ~= "table" then
    out[position] = resp3 and "_\r\n" or "$-1\r\n"
  else
    out[position] = tagged(value, resp3) or false
  end
  if out[position] then return true end
  if depth > DEPTH_MAX then return false end

  local map, count = field(value, "map", "table"), 0
  local keyed = map or field(value, "set", "table")
  for key, each in (keyed and pairs or ipairs)(keyed or value) do
    if keyed and not put(out, key, depth + 1) then return false end
    if (map or not keyed) and not put(out, each, depth + 1) then return false end
    count = count + 1
  end
  if keyed and resp3 then
    out[position] = (map and "%" or "~") .. count .. "\r\n"
  else
    out[position] = "*" .. (map and 2 * count or count) .. "\r\n"
  end
  return true
end

-- Returns a script's result as an encoded reply, or false if it is nested too deeply. `resp3` says that the client speaks RESP3,
-- and `booleans` that the script has chosen RESP3, so that its booleans stay booleans.
function resp.encode(value, resp3, booleans)
  local out = { resp3 = resp3, booleans = booleans }
  return put(out, value, 1) and table.concat(out)
end

return resp
