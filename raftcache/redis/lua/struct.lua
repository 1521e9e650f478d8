-- The library `struct` that Redis offers to scripts: `pack`, `unpack` and `size`, with the sizes and the byte order of
-- x86-64. A format has these options, where `n` is an optional number:
--
--   > <  big or little endian     ![n]  the largest alignment    x     a zero byte        s     a string that ends with zero
--   b B  1 byte, signed or not    h H   2 bytes                  l L T 8 bytes            i[n] I[n]  n bytes, or 4
--   f d  a float, a double        c[n]  n bytes of a string. `c0` packs all of it, and unpacks as many as the last value says.

local errors, binary = ...
local SIZES = { b = 1, B = 1, h = 2, H = 2, l = 8, L = 8, T = 8, f = 4, d = 8, x = 1, s = 0 }
local DEFAULT_SIZES = { i = 4, I = 4, c = 1, ["!"] = 8 } -- The options that a number may follow.
local SIGNED = { b = true, h = true, i = true, l = true }
local INTEGER_BYTES_MAX = 32

local function fail(text, ...)
  error(text:format(...), 0)
end

local function bad_argument(name, position, text)
  fail("bad argument #%d to '%s' (%s)", position, name, text)
end

-- Returns argument number `position` of the function `name` as a `kind`, which is "string" or "number".
local function checked(name, position, kind, value)
  if type(value) == kind then return value end
  local converted = kind == "number" and tonumber(value) or kind == "string" and type(value) == "number" and tostring(value)
  return converted or bad_argument(name, position, kind .. " expected, got " .. type(value))
end

local function truncated(n)
  return n < 0 and math.ceil(n) or math.floor(n)
end

-- Returns an iterator over the items of the format that is the first of the arguments `...` of the function `name`. It
-- gives the option, its size, its alignment and whether it is little-endian.
local function items(name, ...)
  local problem = errors.bad_argument(name, 1, "string", ...)
  if problem then error(problem, 0) end
  local format, at, little, alignment_max = tostring((...)):match("^%Z*"), 1, true, 1
  return function()
    while at <= #format do
      local option = format:sub(at, at)
      local size = SIZES[option]
      at = at + 1
      if DEFAULT_SIZES[option] then
        local digits = format:match("^%d*", at)
        size, at = tonumber(digits) or DEFAULT_SIZES[option], at + #digits
        if size >= 2 ^ 31 then fail("integral size overflow") end
      end
      if option == "!" then
        if math.frexp(size) ~= 0.5 then fail("alignment %d is not a power of 2", size) end
        alignment_max = size
      elseif size then
        if option ~= "c" and size > INTEGER_BYTES_MAX then
          fail("integral size %d is larger than limit of %d", size, INTEGER_BYTES_MAX)
        end
        return option, size, (option == "c" or size == 0) and 1 or math.min(size, alignment_max), little
      elseif option == "<" or option == ">" then
        little = option == "<"
      elseif option ~= " " and not (name == "size" and option:find("%w")) then -- `size` skips unknown letters, as in Redis.
        bad_argument(name, 1, "invalid format option '" .. option .. "'")
      end
    end
  end
end

local function both_bits(a, b)
  if a == 0 or b == 0 then return 0 end
  return a % 2 * (b % 2) + 2 * both_bits(math.floor(a / 2), math.floor(b / 2))
end

-- Returns the number of bytes to skip at `offset`. Redis computes it with bit masks, also if `alignment` is no power of 2.
local function padding(offset, alignment)
  return alignment == 1 and 0 or both_bits(alignment - both_bits(offset, alignment - 1), alignment - 1)
end

local function number_bytes(option, size, n)
  if option == "f" or option == "d" then return (binary.float_bytes(n, size)) end
  -- C leaves these conversions undefined. The results are those of x86-64.
  if n >= 2 ^ 64 then n = 0 elseif n ~= n or n < -2 ^ 63 then n = 2 ^ 63 end
  return ("\0"):rep(size - 8) .. binary.integer_bytes(truncated(n), math.min(size, 8))
end

local function number_in(option, bytes)
  if option == "f" or option == "d" then return binary.float_at(bytes, 1, #bytes) end
  local size = math.min(#bytes, 8)
  return binary.integer_at(bytes, #bytes - size + 1, size, SIGNED[option])
end

local struct = {}

function struct.pack(...)
  local values, position, parts, length = { ... }, 1, {}, 0
  for option, size, alignment, little in items("pack", ...) do
    local part = "\0"
    if option ~= "x" then position = position + 1 end
    if option == "c" or option == "s" then
      part = checked("pack", position, "string", values[position])
      if #part < size then bad_argument("pack", position + 1, "string too short") end -- Redis names the next argument.
      part = option == "s" and part .. "\0" or size > 0 and part:sub(1, size) or part
    elseif option ~= "x" then
      part = number_bytes(option, size, checked("pack", position, "number", values[position]))
      if little then part = part:reverse() end
    end
    if alignment > 1 then part = ("\0"):rep(padding(length, alignment)) .. part end
    parts[#parts + 1], length = part, length + #part
  end
  return table.concat(parts)
end

function struct.unpack(...)
  local format, problem = items("unpack", ...), errors.bad_argument("unpack", 2, "string", ...)
  if problem then error(problem, 0) end
  local _, data, first = ...
  data, first = tostring(data), first == nil and 1 or truncated(checked("unpack", 3, "number", first))
  if first == 0 then bad_argument("unpack", 3, "offset must be 1 or greater") end
  local values, count, offset = {}, 0, first - 1
  local function require_bytes(size)
    if not (offset >= 0 and size >= 0 and offset + size <= #data) then bad_argument("unpack", 2, "data string too short") end
  end
  for option, size, alignment, little in format do
    require_bytes(0)
    offset = offset + padding(offset, alignment)
    require_bytes(size)
    if option == "c" and size == 0 then
      size, count = truncated(count > 0 and tonumber(values[count]) or fail("format 'c0' needs a previous size")), count - 1
      require_bytes(size)
    elseif option == "s" then
      size = (data:find("\0", offset + 1, true) or fail("unfinished string in data")) - offset
    end
    if option ~= "x" then
      local bytes = data:sub(offset + 1, offset + size - (option == "s" and 1 or 0))
      count = count + 1
      values[count] = (option == "c" or option == "s") and bytes or number_in(option, little and bytes:reverse() or bytes)
    end
    offset = offset + size
  end
  values[count + 1] = offset + 1
  return unpack(values, 1, count + 1)
end

function struct.size(...)
  local length = 0
  for option, size, alignment in items("size", ...) do
    if option == "s" or (option == "c" and size == 0) then
      bad_argument("size", 1, "option '" .. (option == "s" and "s" or "c0") .. "' has no fixed size")
    end
    length = length + padding(length, alignment) + size
  end
  return length
end

return struct
