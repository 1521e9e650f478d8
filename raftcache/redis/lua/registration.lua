-- Runs the top level of a library, which registers its functions. That code sees no global but `redis`, and there only
-- `register_function`, `log` and constants. So it registers the same functions each time.

local redis, read_only, missing_global = ...
local FLAGS = { ["no-writes"] = true, ["allow-oom"] = true, ["allow-stale"] = true, ["no-cluster"] = true, ["allow-cross-slot-keys"] = true }
local registered -- While a library runs: its functions in order, and also by their names in lower case. Otherwise nil.
local wanted -- The name of the only function that is needed of a library that has been checked before, or nil.

local function fail(text)
  error({ err = "ERR " .. text })
end

local function text_of(value)
  return (type(value) == "string" or type(value) == "number") and tostring(value)
end

local function flags_of(list)
  if type(list) ~= "table" then fail("flags argument to redis.register_function must be a table representing function flags") end
  local flags = {}
  for i, flag in ipairs(list) do flags[i] = FLAGS[tostring(flag):lower()] and flag:lower() or fail("unknown flag given") end
  return table.concat(flags, " ")
end

local function from_named_arguments(arguments)
  if type(arguments) ~= "table" then
    fail("calling redis.register_function with a single argument is only applicable to Lua table (representing named arguments).")
  end
  local found = {}
  for given, value in pairs(arguments) do
    local key = (text_of(given) or fail("named argument key given to redis.register_function is not a string")):lower()
    if key == "function_name" or key == "description" then
      found[key] = text_of(value) or fail(key .. " argument given to redis.register_function must be a string")
    elseif key == "callback" then
      found[key] = type(value) == "function" and value or fail("callback argument given to redis.register_function must be a function")
    else
      found[key] = key == "flags" and flags_of(value) or fail("unknown argument given to redis.register_function")
    end
  end
  if not found.function_name then fail("redis.register_function must get a function name argument") end
  return found.callback and found or fail("redis.register_function must get a callback argument")
end

local function from_arguments(...)
  if select("#", ...) == 1 then return from_named_arguments(...) end
  if select("#", ...) ~= 2 then fail("wrong number of arguments to redis.register_function") end
  local name, callback = ...
  name = text_of(name) or fail("first argument to redis.register_function must be a string")
  if type(callback) ~= "function" then fail("second argument to redis.register_function must be a function") end
  return { function_name = name, callback = callback }
end

local api = setmetatable({}, { __index = missing_global })
for name, value in pairs(redis) do api[name] = (name == "log" or name:find("^LOG_") or name:find("^REDIS_")) and value or nil end

function api.register_function(...)
  if not registered then fail("redis.register_function can only be called on FUNCTION LOAD command") end
  local given = ...
  if type(given) == "table" then given = given.function_name end
  if wanted and given ~= wanted and type(given) == "string" then return end
  local found = from_arguments(...)
  local name = found.function_name
  if not name:find("^[%w_]+$") then
    fail("Library names can only contain letters, numbers, or underscores(_) and must be at least one character long")
  end
  if registered[name:lower()] then fail("Function already exists in the library") end
  registered[#registered + 1], registered[name:lower()] = found, found
end

-- Runs `chunk`, whose globals are looked up in the table `used`, and leaves that without `redis`. Returns the functions, each with
-- the named arguments of `register_function`, or nil and an error. Given a `name`, it may leave out all other functions.
return function(chunk, used, name)
  setmetatable(used, getmetatable(api)).redis = read_only(api, api)
  registered, wanted = {}, name
  local functions, ok, problem = registered, pcall(chunk)
  registered, used.redis = nil, nil
  return ok and functions or nil, problem
end
