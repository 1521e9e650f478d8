-- Converts numbers to and from big-endian bytes, for `cmsgpack` and `struct`. Lua 5.1 has only doubles, so an integer
-- beyond 2^53 is rounded when it is read.

local byte, char = string.byte, string.char
local abs, floor, frexp, ldexp, huge = math.abs, math.floor, math.frexp, math.ldexp, math.huge
local binary = {}

-- Returns the lowest `size` bytes of the integer `n`, in two's complement if it is negative.
local function integer_bytes(n, size)
  if size == 1 then return char(n % 256) end
  if size == 2 then return char(floor(n / 256) % 256, n % 256) end
  if size == 4 then return char(floor(n / 2 ^ 24) % 256, floor(n / 2 ^ 16) % 256, floor(n / 256) % 256, n % 256) end
  if size == 0 then return "" end
  local low = size > 4 and 4 or 2
  return integer_bytes(floor(n / 256 ^ low), size - low) .. integer_bytes(n, low)
end
binary.integer_bytes = integer_bytes

-- Returns the integer in the `size` bytes of `data` from position `at` on. `size` is at most 8.
local function integer_at(data, at, size, signed)
  -- Two halves, so that the result is rounded only once.
  if size > 4 then return integer_at(data, at, size - 4, signed) * 2 ^ 32 + integer_at(data, at + size - 4, 4) end
  if size == 0 then return 0 end
  local n, b, c, d = byte(data, at, at + size - 1)
  if signed and n > 127 then n = n - 256 end
  if b then n = n * 256 + b end
  if c then n = n * 256 + c end
  return d and n * 256 + d or n
end
binary.integer_at = integer_at

-- Returns the bits of the fraction and the bias of the exponent in the IEEE 754 format of `size` bytes, which is 4 or 8.
local function format_of(size)
  if size == 4 then return 23, 127 end
  return 52, 1023
end

-- Returns the IEEE 754 number of `size` bytes that is nearest to `n`, and whether it equals `n`.
function binary.float_bytes(n, size)
  local bits, bias = format_of(size)
  local exponent, fraction, exact = 2 * bias + 1, n ~= n and 2 ^ (bits - 1) or 0, n == n
  if n - n == 0 then
    local _, power = frexp(n)
    exponent = n ~= 0 and power + bias > 2 and power + bias - 1 or 1
    local scaled = ldexp(abs(n), bits + bias - exponent)
    fraction = floor(scaled)
    exact = fraction == scaled
    if scaled - fraction > 0.5 or (scaled - fraction == 0.5 and fraction % 2 == 1) then fraction = fraction + 1 end
    -- The leading bit is not stored. A subnormal number lacks it, and rounding may have carried beyond it.
    exponent, fraction = exponent - 1 + floor(fraction / 2 ^ bits), fraction % 2 ^ bits
    if exponent > 2 * bias then exponent, fraction, exact = 2 * bias + 1, 0, false end
  end
  local negative = n < 0 or (n == 0 and 1 / n < 0) or (n ~= n and byte(tostring(n)) == byte("-"))
  local sign = negative and 2 ^ 31 or 0
  if size == 4 then return integer_bytes(sign + exponent * 2 ^ 23 + fraction, 4), exact end
  return integer_bytes(sign + exponent * 2 ^ 20 + floor(fraction / 2 ^ 32), 4) .. integer_bytes(fraction, 4), exact
end

-- Returns the IEEE 754 number in the `size` bytes of `data` from position `at` on.
function binary.float_at(data, at, size)
  local bits, bias = format_of(size)
  local head, unit = integer_at(data, at, 4), size == 4 and 2 ^ 23 or 2 ^ 20
  local exponent, fraction, n = floor(head % 2 ^ 31 / unit), head % unit, nil
  if size == 8 then fraction = fraction * 2 ^ 32 + integer_at(data, at + 4, 4) end
  if exponent > 2 * bias then
    n = fraction == 0 and huge or abs(huge - huge)
  else
    n = exponent > 0 and ldexp(fraction + 2 ^ bits, exponent - bias - bits) or ldexp(fraction, 1 - bias - bits)
  end
  return head < 2 ^ 31 and n or -n
end

return binary
