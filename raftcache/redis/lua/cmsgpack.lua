-- The library `cmsgpack` that Redis offers to scripts: `pack`, `unpack`, `unpack_one` and `unpack_limit` for MessagePack.
-- As in Redis, it has no binary or extension types, and a table that is nested too deeply is packed as nil.

local errors, binary = ...
local byte, char, sub, concat, type = string.byte, string.char, string.sub, table.concat, type
local integer_at, integer_bytes, float_at, float_bytes = binary.integer_at, binary.integer_bytes, binary.float_at, binary.float_bytes
local DEPTH_MAX = 16

-- Returns the type code and bytes of the shortest encoding of `n`. `code` stands for `size` bytes, and each following code for
-- twice as many.
local function shortest(n, code, size)
  local limit = 256 ^ size
  while n >= limit or n < -limit / 2 do code, size, limit = code + 1, size * 2, limit * limit end
  return char(code) .. integer_bytes(n, size)
end

local function encode_number(n)
  if n % 1 == 0 and n < 2 ^ 63 and n >= -2 ^ 63 then
    return n >= -32 and n < 128 and char(n % 256) or shortest(n, n < 0 and 0xD0 or 0xCC, 1)
  end
  -- Most numbers have more than the 24 significant bits of a float.
  if n - n ~= 0 or math.frexp(n) * 2 ^ 24 % 1 == 0 then
    local single, exact = float_bytes(n, 4)
    if exact then return "\202" .. single end
  end
  return "\203" .. float_bytes(n, 8)
end

-- Appends the encoding of `value` to the first `count` elements of `parts`, and returns their new number.
local function encode(parts, count, value, depth)
  local kind = type(value)
  count = count + 1
  if kind == "string" then
    parts[count], parts[count + 1] = #value < 32 and char(0xA0 + #value) or shortest(#value, 0xD9, 1), value
    return count + 1
  elseif kind == "number" then
    parts[count] = encode_number(value)
  elseif kind == "boolean" then
    parts[count] = value and "\195" or "\194"
  elseif kind ~= "table" or depth == DEPTH_MAX then
    parts[count] = "\192"
  else
    local size, is_array = 0, true
    for _ in pairs(value) do
      size = size + 1
      is_array = is_array and rawget(value, size) ~= nil
    end
    parts[count] = size < 16 and char((is_array and 0x90 or 0x80) + size) or shortest(size, is_array and 0xDC or 0xDE, 2)
    for key, each in (is_array and ipairs or pairs)(value) do
      if not is_array then count = encode(parts, count, key, depth + 1) end
      count = encode(parts, count, each, depth + 1)
    end
  end
  return count
end

local function missing_bytes()
  error("Missing bytes in input.", 0)
end

-- The bytes of the number or the length that follows each type code.
local SIZES = {
  [0xCA] = 4, [0xCB] = 8, [0xCC] = 1, [0xCD] = 2, [0xCE] = 4, [0xCF] = 8, [0xD0] = 1, [0xD1] = 2, [0xD2] = 4, [0xD3] = 8,
  [0xD9] = 1, [0xDA] = 2, [0xDB] = 4, [0xDC] = 2, [0xDD] = 4, [0xDE] = 2, [0xDF] = 4,
}

-- Returns the value that begins at position `at` of `data`, and the position after it.
local function decode(data, at)
  local code, length = byte(data, at) or missing_bytes(), nil
  at = at + 1
  if code < 0x80 then return code, at end
  if code < 0xC0 then
    length = code % (code < 0xA0 and 16 or 32)
  else
    if code >= 0xE0 then return code - 256, at end
    if code == 0xC0 then return nil, at end
    if code == 0xC2 or code == 0xC3 then return code == 0xC3, at end
    local size = SIZES[code] or error("Bad data format in input.", 0)
    if at + size > #data + 1 then missing_bytes() end
    if code <= 0xCB then return float_at(data, at, size), at + size end
    if code <= 0xD3 then return integer_at(data, at, size, code >= 0xD0), at + size end
    length, at = integer_at(data, at, size), at + size
  end
  if code >= 0xA0 and code < 0xDC then
    if at + length > #data + 1 then missing_bytes() end
    return sub(data, at, at + length - 1), at + length
  end
  local result, is_map = {}, code < 0x90 or code >= 0xDE
  for position = 1, length do
    local key = position
    if is_map then key, at = decode(data, at) end
    result[key], at = decode(data, at)
  end
  return result, at
end

local function check(name, position, kind, ...)
  local problem = errors.bad_argument(name, position, kind, ...)
  if problem then error(problem, 0) end
end

local function whole(n)
  return (math.modf(tonumber(n) or 0))
end

-- Returns the offset behind up to `limit` values from `offset` on, or -1 at the end of `data`, and then the values. If both
-- are 0, it returns all values and no offset.
local function decode_some(data, limit, offset)
  if offset < 0 or limit < 0 then -- Redis shows the length as the limit.
    error(("Invalid request to unpack with offset of %d and limit of %d."):format(offset, #data), 0)
  end
  if offset > #data then error(("Start offset %d greater than input length %d."):format(offset, #data), 0) end
  local all, values, count, at = limit == 0 and offset == 0, {}, 0, offset + 1
  while at <= #data and (all or count < limit) do
    count = count + 1
    values[count], at = decode(data, at)
  end
  if all then return unpack(values, 1, count) end
  return at > #data and -1 or at - 1, unpack(values, 1, count)
end

local cmsgpack = {}

function cmsgpack.pack(...)
  if select("#", ...) == 0 then error("bad argument #0 to 'pack' (MessagePack pack needs input.)", 0) end
  local values, parts, count = { ... }, {}, 0
  for i = 1, select("#", ...) do count = encode(parts, count, values[i], 0) end
  return concat(parts)
end

function cmsgpack.unpack(...)
  check("unpack", 1, "string", ...)
  return decode_some(tostring((...)), 0, 0)
end

function cmsgpack.unpack_one(...)
  local data, offset = ...
  if offset ~= nil then check("unpack_one", 2, "number", ...) end
  check("unpack_one", 1, "string", ...)
  return decode_some(tostring(data), 1, whole(offset))
end

function cmsgpack.unpack_limit(...)
  local data, limit, offset = ...
  check("unpack_limit", 2, "number", ...)
  if offset ~= nil then check("unpack_limit", 3, "number", ...) end
  check("unpack_limit", 1, "string", ...)
  return decode_some(tostring(data), whole(limit), whole(offset))
end

return cmsgpack
