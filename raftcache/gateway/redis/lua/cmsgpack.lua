-- The library `cmsgpack` that Redis offers to scripts: `pack` and `unpack` for MessagePack.
-- As in Redis, it has no binary or extension types, and a table that is nested too deeply is packed as nil.

local errors = ...
local char, floor = string.char, math.floor
local DEPTH_MAX = 16

-- Returns the integer `n` as `size` big-endian bytes, in two's complement if it is negative.
local function bytes_of(n, size)
  return size == 0 and "" or bytes_of(floor(n / 256), size - 1) .. char(n % 256)
end

-- The IEEE 754 formats by their size in bytes: the bits of the fraction, the bias of the exponent, and the value of the
-- exponent's lowest bit within the first two bytes.
local FLOATS = { [4] = { 23, 127, 2 ^ 7 }, [8] = { 52, 1023, 2 ^ 4 } }

-- Returns `n` as an IEEE 754 number of `size` bytes, or nil if that format cannot hold it exactly.
local function float_bytes(n, size)
  local bits, bias, share = unpack(FLOATS[size])
  local exponent, fraction = 2 * bias + 1, n ~= n and 2 ^ (bits - 1) or 0
  if n - n == 0 then
    exponent = math.max(0, select(2, math.frexp(n)) - 1 + bias)
    fraction = math.ldexp(math.abs(n), bits + bias - math.max(1, exponent)) % 2 ^ bits
    if exponent > 2 * bias or fraction % 1 ~= 0 then return nil end
  end
  local head = (n < 0 and 2 ^ 15 or 0) + exponent * share + floor(fraction / 256 ^ (size - 2))
  return bytes_of(head, 2) .. bytes_of(fraction, size - 2)
end

-- Returns the type code and bytes of the shortest encoding of `n`. `code` stands for `size` bytes, and each following code for
-- twice as many.
local function shortest(n, code, size)
  if n >= 256 ^ size or n < -256 ^ size / 2 then return shortest(n, code + 1, size * 2) end
  return char(code) .. bytes_of(n, size)
end

local function encode(value, depth)
  local kind = type(value)
  if kind == "string" then return (#value < 32 and char(0xA0 + #value) or shortest(#value, 0xD9, 1)) .. value end
  if kind == "boolean" then return char(value and 0xC3 or 0xC2) end
  if kind == "number" then
    if value % 1 ~= 0 or value >= 2 ^ 63 or value < -2 ^ 63 then
      local single = value == value and float_bytes(value, 4)
      return single and char(0xCA) .. single or char(0xCB) .. float_bytes(value, 8)
    end
    return value >= -32 and value < 128 and char(value % 256) or shortest(value, value < 0 and 0xD0 or 0xCC, 1)
  end
  if kind ~= "table" or depth == DEPTH_MAX then return char(0xC0) end
  local parts, count, is_array = {}, 0, true
  for _ in pairs(value) do
    count = count + 1
    is_array = is_array and rawget(value, count) ~= nil
  end
  for key, each in (is_array and ipairs or pairs)(value) do
    parts[#parts + 1] = (is_array and "" or encode(key, depth + 1)) .. encode(each, depth + 1)
  end
  local head = count < 16 and char((is_array and 0x90 or 0x80) + count) or shortest(count, is_array and 0xDC or 0xDE, 2)
  return head .. table.concat(parts)
end

local function take(input, size)
  input.taken = input.taken + size
  if input.taken > #input.data then error("Missing bytes in input.", 0) end
  return input.data:sub(input.taken - size + 1, input.taken)
end

local function integer(input, size, signed)
  local data = take(input, size)
  local n = signed and data:byte() > 127 and -1 or 0
  for i = 1, size do n = n * 256 + data:byte(i) end
  return n
end

local function float(input, size)
  local bits, bias, share = unpack(FLOATS[size])
  local head = integer(input, 2)
  local sign, exponent = head < 2 ^ 15 and 1 or -1, floor(head % 2 ^ 15 / share)
  local fraction = head % share * 256 ^ (size - 2) + integer(input, size - 2)
  if exponent > 2 * bias then return fraction == 0 and sign * math.huge or 0 / 0 end
  return sign * math.ldexp(exponent > 0 and fraction + 2 ^ bits or fraction, math.max(1, exponent) - bias - bits)
end

local decode

local function collection(input, count, is_map)
  local result = {}
  for key = 1, count do
    if is_map then key = decode(input) end
    result[key] = decode(input)
  end
  return result
end

function decode(input)
  local code = integer(input, 1)
  if code < 0x80 then return code end
  if code < 0xA0 then return collection(input, code % 16, code < 0x90) end
  if code < 0xC0 then return take(input, code % 32) end
  if code == 0xC0 then return nil end
  if code == 0xC2 or code == 0xC3 then return code == 0xC3 end
  if code == 0xCA or code == 0xCB then return float(input, code == 0xCA and 4 or 8) end
  if code >= 0xE0 then return code - 256 end
  if code >= 0xDC then return collection(input, integer(input, 2 + code % 2 * 2), code >= 0xDE) end
  if code >= 0xD9 then return take(input, integer(input, 2 ^ (code - 0xD9))) end
  if code >= 0xCC and code <= 0xD3 then return integer(input, 2 ^ (code % 4), code >= 0xD0) end
  error("Bad data format in input.", 0)
end

return {
  pack = function(...)
    if select("#", ...) == 0 then error("bad argument #0 to 'pack' (MessagePack pack needs input.)", 0) end
    local parts = { ... }
    for i = 1, select("#", ...) do parts[i] = encode(parts[i], 0) end
    return table.concat(parts)
  end,
  unpack = function(...)
    local problem, data = errors.bad_argument("unpack", 1, "string", ...), tostring((...))
    if problem then error(problem, 0) end
    local input, values, count = { data = data, taken = 0 }, {}, 0
    while input.taken < #data do
      count = count + 1
      values[count] = decode(input)
    end
    return unpack(values, 1, count)
  end,
}
