-- The library `bit` that Redis offers to scripts: bitwise operations on signed 32-bit integers.

local errors = ...
local floor = math.floor

local function unsigned(x)
  return (x + 1.5 * 2 ^ 52) % 2 ^ 32 -- The sum has no fraction: x is rounded to the nearest integer.
end

local function signed(x)
  return unsigned(x + 2 ^ 31) - 2 ^ 31
end

-- Returns a bitwise operation whose result bit is `one` where exactly one input bit is set, and `both` where both are.
local function bitwise(one, both)
  local results = { [0] = 0, one, both }
  return function(result, ...)
    for _, other in ipairs({ ... }) do
      local a, b = unsigned(result), unsigned(other)
      result = 0
      for position = 0, 31 do
        result = result + results[a % 2 + b % 2] * 2 ^ position
        a, b = floor(a / 2), floor(b / 2)
      end
    end
    return signed(result)
  end
end

local bit = { tobit = signed, band = bitwise(0, 1), bor = bitwise(1, 1), bxor = bitwise(1, 0) }

function bit.bnot(x) return -1 - signed(x) end
function bit.lshift(x, n) return signed(unsigned(x) * 2 ^ (n % 32) % 2 ^ 32) end
function bit.rshift(x, n) return signed(floor(unsigned(x) / 2 ^ (n % 32))) end
function bit.arshift(x, n) return floor(signed(x) / 2 ^ (n % 32)) end
function bit.rol(x, n) return bit.bor(bit.lshift(x, n), bit.rshift(x, -n)) end
function bit.ror(x, n) return bit.rol(x, -n) end
function bit.bswap(x) return bit.bor(bit.band(bit.rol(x, 8), 0x00FF00FF), bit.band(bit.ror(x, 8), 0xFF00FF00)) end

function bit.tohex(x, digits)
  digits = signed(digits or 8)
  return string.format(digits < 0 and "%08X" or "%08x", unsigned(x)):sub(math.max(1, 9 - math.abs(digits)))
end

-- Scripts get wrappers that check the arguments. The functions above call each other without these checks.
local SECOND_ARGUMENT = { lshift = true, rshift = true, arshift = true, rol = true, ror = true }
local ANY_NUMBER = { band = true, bor = true, bxor = true }
local checked = {}
for name, each in pairs(bit) do
  checked[name] = function(...)
    for position = 1, math.max(SECOND_ARGUMENT[name] and 2 or 1, ANY_NUMBER[name] and select("#", ...) or 0) do
      if type((select(position, ...))) ~= "number" then
        local problem = errors.bad_argument(name, position, "number", ...)
        if problem then error(problem, 0) end
      end
    end
    return each(...)
  end
end

return checked
