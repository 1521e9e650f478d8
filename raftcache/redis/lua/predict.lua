-- Predicts the replies of common commands on short strings, so that a speculative run of a script need not ask the node for them.
--
-- This is no second implementation of those commands. The node runs every call itself, and discards a run in which one prediction
-- was wrong. So a predictor covers only the plain cases, and returns nothing for all others, which ends the run.
--
-- A predictor gets the key's entry and the arguments after the key, updates the entry, and returns the reply in RESP2. An entry has
-- a `value`, which is false for an absent key, and a `ttl` in milliseconds, which is 0 for a key that does not expire.

local find, format, upper = string.find, string.format, string.upper
local ARGUMENTS_MAX = 6 -- As many as in `SET key value NX PX 100`.
local UNITS_MS = { EX = 1000, PX = 1 }
local OK, NIL, ZERO, ONE = "+OK\r\n", "$-1\r\n", ":0\r\n", ":1\r\n"

-- Returns the integer that `text` spells, unless it has so many digits that a sum of two might not be exact in a Lua number.
local function integer(text)
  return text and #text <= 15 and (text == "0" or find(text, "^%-?[1-9]%d*$")) and tonumber(text)
end

local function duration_ms(text, unit_ms)
  local count = integer(text)
  return count and count > 0 and count * unit_ms
end

local predictors = {}

function predictors.GET(entry, extra)
  return not extra and (entry.value and "$" .. #entry.value .. "\r\n" .. entry.value .. "\r\n" or NIL)
end

function predictors.EXISTS(entry, extra)
  return not extra and (entry.value and ONE or ZERO)
end

function predictors.DEL(entry, extra)
  local reply = predictors.EXISTS(entry, extra)
  entry.value, entry.ttl = false, 0
  return reply
end

function predictors.SET(entry, value, ...)
  local options, at, ttl, writes = { ... }, 1, 0, true
  while options[at] do
    local option = upper(options[at])
    if option == "NX" or option == "XX" then
      writes, at = (option == "NX") == not entry.value, at + 1
    else
      ttl, at = UNITS_MS[option] and duration_ms(options[at + 1], UNITS_MS[option]), at + 2
    end
  end
  if not (value and ttl) then return nil end
  if writes then entry.value, entry.ttl = value, ttl end
  return writes and OK or NIL
end

for option, prefix in pairs({ EX = "", PX = "P" }) do
  local unit_ms = UNITS_MS[option]

  predictors[prefix .. "SETEX"] = function(entry, count, value, extra)
    return count and not extra and predictors.SET(entry, value, option, count)
  end

  predictors[prefix .. "EXPIRE"] = function(entry, count, extra)
    local ttl = not extra and duration_ms(count, unit_ms)
    if ttl and entry.value then entry.ttl = ttl end
    return ttl and (entry.value and ONE or ZERO)
  end

  predictors[prefix .. "TTL"] = function(entry, extra)
    local left = not entry.value and -2 or entry.ttl == 0 and -1 or math.floor(entry.ttl / unit_ms + 0.5)
    return not extra and format(":%d\r\n", left)
  end
end

for name, sign in pairs({ INCR = 1, DECR = -1 }) do
  local function add(entry, amount)
    local number = amount and integer(entry.value or "0")
    if not number then return nil end
    entry.value = format("%d", number + sign * amount)
    return ":" .. entry.value .. "\r\n"
  end

  predictors[name] = function(entry, extra)
    return not extra and add(entry, 1)
  end

  predictors[name .. "BY"] = function(entry, amount, extra)
    return not extra and add(entry, integer(amount))
  end
end

-- Returns the predicted reply to a request of the sandbox, or a false value if there is none. `entries` has the entries of the keys
-- that are known.
return function(entries, request)
  if request[1] ~= "call" or request[2] ~= "2" or #request > 2 + ARGUMENTS_MAX then return nil end
  local predictor, entry = predictors[request[3]] or predictors[upper(request[3])], entries[request[4]]
  return predictor and entry and predictor(entry, unpack(request, 5))
end
