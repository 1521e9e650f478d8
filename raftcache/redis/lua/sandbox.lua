-- The sandbox in which scripts run, and its side of the messages that `interpreter.py` and `speculation.py` describe. This chunk
-- returns the function that serves one request.
--
-- Rules of this file:
-- - A script can access only the globals in `shared`.
-- - Each table that it can access is created for its run, so not even `rawset` leaves a trace for the next script.
-- - A message is read or written completely, or the process exits.

local directory, first_seed, memory_bytes, extend_cpu_limit = ...
local function library(name, ...)
  local file = assert(io.open(directory .. "/" .. name .. ".lua"))
  local text = file:read("*a")
  file:close()
  return assert(loadstring(text, "=" .. name))(...) -- Error messages show this name, and no path.
end

local errors = library("errors")
local binary = library("binary")
local compile = library("compiler")
local predict = library("predict")
local resp = library("resp")
local EXIT_NO_MEMORY = 3
local NO_MEMORY = "not enough memory"
local KEPT_KIB_MAX = 4096 -- Memory kept between scripts (compiled code and garbage), which the next script cannot use.
local C_STACK_SLOTS = 8000 -- They hold the arguments and the results of a C function.
local SPECULATIVE_INSTRUCTIONS_MAX = 20000 -- About 0.2 ms. Beside a longer run, the round trips of an ordinary one matter little.
local TRANSCRIPT_BYTES_MAX = 4096 -- The node checks a transcript in one step, and does not count its memory.
local PART_BYTES = 32 -- What each part of a transcript counts for besides its own bytes.
local UNCONFIRMED_MAX = 256 -- After so many one-way calls in a row, one waits, so that a script learns that it must abort.
local EARNED_US_MAX = 120e6 -- The most CPU time that a script gets beyond `redis.script_cpu_ms`.
local CALL_US, PART_US, BYTE_US = 100, 4, 1 -- The time earned, with room for a slow machine, and for `cjson` on each byte.
local GRANT_US = 10000 -- Earned time is granted in amounts of at least this, because that takes system calls.

local globals, protocol, seeded -- The state of the running script.
local unconfirmed -- The number of one-way calls since the node's last response, or nil if the script may make none.
local entries -- During speculative runs, the keys that `predict` knows; otherwise nil.
local transcript, transcript_bytes -- The parts of the speculative run's transcript so far, or nil once it is given up, and their size.

-- CPU time and memory ------------------------------------------------------------------------------------------------

local earned_us, granted_us, collect_at_kib

local function or_exit(ok, result)
  if not ok then os.exit(result == NO_MEMORY and EXIT_NO_MEMORY or 1) end
  return result
end

-- Schedules the next full collection for when a third of the free memory is used up. Lua's own collector falls behind long strings,
-- and does not run when an allocation fails.
local function schedule_collection()
  collect_at_kib = gcinfo() + (memory_bytes / 1024 - gcinfo()) / 3
end

-- Adds to the script's CPU time for data that it exchanges with the node, and makes room for that data.
local function earn(us)
  earned_us = earned_us + us
  if earned_us - granted_us < GRANT_US then return end
  if granted_us < EARNED_US_MAX then or_exit(pcall(extend_cpu_limit, (math.min(earned_us, EARNED_US_MAX) - granted_us) / 1e6)) end
  granted_us = earned_us
  if gcinfo() > collect_at_kib then
    collectgarbage()
    schedule_collection()
  end
end

-- Messages -----------------------------------------------------------------------------------------------------------

local byte, char, concat, floor = string.byte, string.char, table.concat, math.floor
local format, getinfo, pcall, select, type, unpack = string.format, debug.getinfo, pcall, select, type, unpack
local flush, read_input, write = io.flush, io.read, io.write
local SMALL_WORDS, SMALL_NUMBERS, DECIMALS = {}, {}, {}
for n = 0, 255 do SMALL_WORDS[n], DECIMALS[n] = char(n, 0, 0, 0), tostring(n) end
for n = 0, 255 do SMALL_NUMBERS[SMALL_WORDS[n]] = n end

local function word(n)
  return SMALL_WORDS[n] or char(n % 256, floor(n / 2 ^ 8) % 256, floor(n / 2 ^ 16) % 256, floor(n / 2 ^ 24))
end

local function read(size)
  if size > 4 then earn(size * BYTE_US) end
  local data = size == 0 and "" or read_input(size)
  return data and #data == size and data or os.exit(0)
end

local function word_at(data, at)
  local a, b, c, d = byte(data, at, at + 3)
  return a + 256 * (b + 256 * (c + 256 * d))
end

local function receive()
  flush()
  local parts, count = {}, word_at(read(4), 1)
  local sizes = read(4 * count) -- This earns `PART_US` for each part.
  for i = 1, count do parts[i] = read(word_at(sizes, 4 * i - 3)) end
  return parts
end

-- Returns the head of a packed list, which is the number of `parts` and the length of each, and the length of the whole list.
local function head_of(parts)
  local count = #parts
  local head, size = word(count), 4 + 4 * count
  local words = count > 16 and { head } -- For a few parts, a table costs more than it saves.
  for i = 1, count do
    local length = #parts[i]
    if words then words[i + 1] = word(length) else head = head .. (SMALL_WORDS[length] or word(length)) end
    size = size + length
  end
  return words and concat(words) or head, size
end

local function packed(parts)
  return head_of(parts) .. concat(parts)
end

-- Writes a message into the output buffer, which is flushed before the next read.
local function send(parts)
  local head, size = head_of(parts)
  earn(CALL_US + size * BYTE_US)
  if size <= 4096 then return write(word(size) .. head .. concat(parts)) end
  write(word(size), head)
  for i = 1, #parts do write(parts[i]) end
end

-- Sends a request, and returns the only part of its response, or nil if that is empty.
local function exchange(parts)
  send(parts)
  flush()
  if read(4) == SMALL_WORDS[0] then return nil end
  local size = read(4)
  return read(SMALL_NUMBERS[size] or word_at(size, 1))
end

-- Appends a part to the transcript of a speculative run, or gives the run up if the part is missing or does not fit.
local function transcribe(part)
  transcript_bytes = transcript_bytes + PART_BYTES + (part and #part or TRANSCRIPT_BYTES_MAX)
  if transcript_bytes > TRANSCRIPT_BYTES_MAX then transcript = nil end
  if transcript then transcript[#transcript + 1] = part end
end

-- Sends a request to the node, and returns its response. An empty response aborts the script. In a speculative run it predicts the
-- response instead, and aborts the script if it cannot.
local function ask(parts)
  if entries then
    local reply = transcript and predict(entries, parts)
    if reply then
      transcribe(DECIMALS[#parts - 2])
      for i = 3, #parts do transcribe(parts[i]) end
    end
    transcribe(reply)
    return transcript and reply or error("this run is void")
  end
  unconfirmed = unconfirmed and 0
  local response = or_exit(pcall(exchange, parts))
  if response then return response end
  earned_us = -math.huge -- A script that catches this error earns no more time.
  error("this run is void")
end

-- The library `redis` ------------------------------------------------------------------------------------------------

local redis = {
  LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
  REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
  REDIS_VERSION = "7.4.0", REDIS_VERSION_NUM = 0x070400,
  replicate_commands = function() return true end,
  breakpoint = function() return false end,
  debug = function() end,
}

local function failure(text)
  return { err = "ERR " .. text }
end

-- Converts the `count` arguments of a command in the request `parts` to strings. Returns an error reply if that is impossible.
local function convert_arguments(parts, count)
  if count == 0 then return failure("Please specify at least one argument for this redis lib call") end
  for i = 3, count + 2 do
    local value = parts[i]
    local kind = type(value)
    if kind == "number" then
      parts[i] = value > 0 and (DECIMALS[value] or value < 2 ^ 31 and value % 1 == 0 and format("%d", value)) or value == 0 and "0" or resp.format_double(value)
    elseif kind ~= "string" then
      return failure("Lua redis lib command arguments must be strings or integers")
    end
  end
end

function redis.pcall(...)
  local parts = { "call", DECIMALS[protocol], ... }
  return convert_arguments(parts, select("#", ...)) or (resp.decode(ask(parts), 1))
end

function redis.call(...)
  local reply = redis.pcall(...)
  if type(reply) == "table" and reply.err then error(reply) end
  return reply
end

-- Does what `redis.call` does, without waiting for the reply. If that is an error, the node ends the script.
local function call_one_way(...)
  if unconfirmed and unconfirmed < UNCONFIRMED_MAX then
    local parts = { "one-way", word(getinfo(2, "l").currentline % 2 ^ 32), ... }
    local problem = convert_arguments(parts, select("#", ...))
    if problem then error(problem) end
    unconfirmed = unconfirmed + 1
    or_exit(pcall(send, parts))
  else
    redis.call(...)
  end
end

-- `compiler.lua` wraps this around the function of each call that it marks.
local function as_one_way(callee)
  return callee == redis.call and call_one_way or callee
end

-- Waits for the one-way calls, and makes all later calls wait, because the script may now catch their errors.
local function stop_one_way_calls()
  if unconfirmed and unconfirmed > 0 then ask({ "name" }) end -- Any request will do: the node handles messages in order.
  unconfirmed = nil
end

function redis.sha1hex(...)
  if select("#", ...) ~= 1 then error(failure("wrong number of arguments")) end
  local kind = type(...)
  return ask({ "sha1", (kind == "string" or kind == "number") and tostring(...) or "" })
end

function redis.status_reply(text)
  return type(text) == "string" and { ok = text } or failure("wrong number or type of arguments")
end

function redis.error_reply(text)
  if type(text) ~= "string" then return failure("wrong number or type of arguments") end
  text = text:gsub("^%-", ""):gsub("[\r\n]+$", "")
  return text:find(" ", 1, true) and { err = text } or failure(text)
end

function redis.log(...)
  if select("#", ...) < 2 then error(failure("redis.log() requires two arguments or more.")) end
  local level = tonumber((...)) or error(failure("First argument must be a number (log level)."))
  if level <= -1 or level >= 4 then error(failure("Invalid log level.")) end
end

function redis.setresp(...)
  if select("#", ...) ~= 1 then error(failure("redis.setresp() requires one argument.")) end
  local version = tonumber((...))
  if version ~= 2 and version ~= 3 then error(failure("RESP version must be 2 or 3.")) end
  protocol = version
end

function redis.acl_check_cmd(...)
  local parts = { "check", "", ... }
  local reply = convert_arguments(parts, select("#", ...)) or resp.decode(ask(parts), 1)
  if type(reply) == "table" then error(reply) end
  return reply == 1
end

-- Every write is replicated, so this only checks its argument.
function redis.set_repl(...)
  if select("#", ...) ~= 1 then error(failure("redis.set_repl() requires one argument.")) end
  local flags = tonumber((...)) or 0
  if flags < 0 or flags > redis.REPL_ALL then
    error(failure("Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE."))
  end
end

-- Globals ------------------------------------------------------------------------------------------------------------

local cjson, reset_cjson = library("cjson", errors)
local shared = { redis = redis, os = { clock = os.clock } }
local IN_LUA = { redis = true } -- The libraries that are written in Lua here, and in C in Redis.
for _, name in ipairs({ "cjson", "cmsgpack", "bit", "struct" }) do
  shared[name], IN_LUA[name] = errors.positioned(name == "cjson" and cjson or library(name, errors, binary)), true
end
for name in ([[_VERSION assert coroutine error gcinfo getmetatable ipairs math rawequal rawset select
  setmetatable string table tonumber tostring type]]):gmatch("%S+") do
  shared[name] = _G[name]
end
getmetatable("").__metatable = false

local randomseed = math.randomseed
randomseed(first_seed)
function math.randomseed(...)
  local problem = errors.bad_argument("randomseed", 1, "number", ...)
  if problem then errors.raise(problem) end
  seeded = seeded or math.random(2 ^ 30) -- The seed for the next script, which this one must not choose.
  randomseed(...)
end

function shared.loadstring(...)
  local wrong = errors.bad_argument("loadstring", 1, "string", ...)
  if wrong then errors.raise(wrong) end
  local text, name = ...
  local chunk, problem = compile(text, type(name) == "string" and name or text)
  if problem == NO_MEMORY then os.exit(EXIT_NO_MEMORY) end
  return chunk and setfenv(chunk, globals), problem
end

-- Lua's own `load` runs script code inside the compiler, whose data the garbage collector can then free (CVE-2025-49844).
function shared.load(...)
  local wrong = errors.bad_argument("load", 1, "function", ...)
  if wrong then errors.raise(wrong) end
  local pieces, next_piece, name = {}, ...
  repeat
    local ok, piece = globals.pcall(next_piece)
    if not ok then return nil, piece end
    if piece ~= nil and errors.bad_argument("load", 1, "string", piece) then return nil, "reader function must return a string" end
    pieces[#pieces + 1] = piece
  until piece == nil or piece == ""
  return shared.loadstring(concat(pieces), name or "=(load)")
end

-- Lua's own `unpack` overflows an integer on a huge range (CVE-2025-46817).
function shared.unpack(...)
  local list, first, last = ...
  if type(list) ~= "table" then errors.raise(errors.bad_argument("unpack", 1, "table", ...)) end
  first, last = tonumber(first) or 1, tonumber(last) or #list
  if not (math.abs(first) < 2 ^ 29 and math.abs(last) < 2 ^ 29 and last - first + select("#", ...) < C_STACK_SLOTS) then
    errors.raise("too many results to unpack")
  end
  return unpack(...)
end

-- Redis has no limit on a script's memory, so a script must not catch the out-of-memory error and continue.
local function unless_out_of_memory(ok, ...)
  -- `coroutine.wrap` puts a position in front of the message.
  if not ok and type((...)) == "string" and (...):sub(-#NO_MEMORY) == NO_MEMORY then os.exit(EXIT_NO_MEMORY) end
  return ok, ...
end

function shared.xpcall(...)
  if select("#", ...) < 2 then errors.raise("bad argument #2 to 'xpcall' (value expected)") end
  return unless_out_of_memory(xpcall(...))
end

local resume = coroutine.resume
function coroutine.resume(...)
  return unless_out_of_memory(resume(...))
end

local function with_plain_error(ok, ...)
  local text = not ok and type((...)) == "table" and rawget((...), "err")
  if type(text) == "string" then return false, text end
  return ok, ...
end

function shared.pcall(...)
  return with_plain_error(unless_out_of_memory(pcall(...)))
end

-- Only `collect` and `count` work, because the effect of the other options would outlast the script.
function shared.collectgarbage(option)
  return (option == nil or option == "collect" or option == "count") and collectgarbage(option) or 0
end

local function refuse_change()
  error("Attempt to modify a readonly table", 2)
end

-- Returns an empty table that looks its fields up in `index`. For `pairs`, `next` and `rawget` it has the keys of `listed`.
local function read_only(index, listed)
  return setmetatable({}, { __index = index, __newindex = refuse_change, __metatable = false, listed = listed })
end

local metatable_of = debug.getmetatable
-- Returns the metatable of a table that `read_only` has made, and nil for any other table.
local function read_only_meta(value)
  local meta = metatable_of(value)
  if meta and rawget(meta, "__newindex") == refuse_change then return meta end
end

function shared.next(...)
  local value, previous = ...
  if type(value) ~= "table" then errors.raise(errors.bad_argument("next", 1, "table", ...)) end
  local meta = read_only_meta(value)
  if not meta then return next(value, previous) end
  local key = next(meta.listed, previous)
  if key == nil then return nil end
  return key, value[key]
end

function shared.pairs(...)
  local value = ...
  if type(value) ~= "table" then errors.raise(errors.bad_argument("pairs", 1, "table", ...)) end
  return read_only_meta(value) and shared.next or next, value, nil
end

function shared.rawget(...)
  local value, key = ...
  if type(value) ~= "table" then errors.raise(errors.bad_argument("rawget", 1, "table", ...)) end
  local meta = read_only_meta(value)
  if not meta or rawget(value, key) ~= nil then return rawget(value, key) end
  if meta.listed[key] ~= nil then return value[key] end
  return type(meta.__index) == "table" and rawget(meta.__index, key) or nil -- Such as KEYS, which only this run has.
end

local function noting_lines(functions)
  return function(_, name)
    errors.line = getinfo(2, "l").currentline
    return functions[name]
  end
end

local function missing_global(_, name, level)
  error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", level or 2)
end

local CATCHES_ERRORS = { pcall = true, xpcall = true, coroutine = true }
local on_first_use = {
  __index = function(used, name)
    local value = shared[name]
    if CATCHES_ERRORS[name] then stop_one_way_calls() end
    if value == nil then missing_global(used, name, 3) end
    errors.line = getinfo(2, "l").currentline
    used[name] = type(value) == "table" and read_only(IN_LUA[name] and noting_lines(value) or value, value) or value
    return used[name]
  end,
}

-- Running ------------------------------------------------------------------------------------------------------------

-- The error handler of a script. Returns a table with the error's `text` and the script's `line`.
local function locate(problem)
  unless_out_of_memory(false, problem)
  local text = type(problem) ~= "table" and "ERR " .. tostring(problem) or rawget(problem, "err")
  local found = { text = type(text) == "string" and text or "ERR unknown error" }
  for level = 2, 20 do
    local frame = debug.getinfo(level, "Sl")
    if frame and (frame.source == errors.source or frame.what == "tail") then
      found.line = frame.what == "tail" and errors.line or frame.currentline
      break
    end
  end
  return found
end

local register = library("registration", redis, read_only, missing_global)

-- Runs a script, or the function `function_name` of a library. The library's top level runs each time, so that no call leaves
-- anything for the next: a run may be void, and the next may be at another node.
local function run(script, function_name, keys, arguments)
  local chunk, used = script.chunk, { __one_way = as_one_way }
  globals = read_only(used, shared)
  local main = setfenv(chunk, globals)
  if function_name then
    local functions, problem = register(chunk, used, function_name)
    local callback = (functions or error(problem, 0))[function_name:lower()].callback
    main = function() return (callback(keys, arguments)) end
  else
    used.KEYS, used.ARGV = keys, arguments
  end
  setmetatable(used, on_first_use)._G = globals
  local ok, result = xpcall(main, locate)
  globals = nil
  setfenv(chunk, {})
  reset_cjson()
  if seeded then randomseed(seeded) end
  if ok then return result end
  if result == NO_MEMORY then os.exit(EXIT_NO_MEMORY) end
  if type(result) ~= "table" then result = { text = "ERR " .. result } end
  local _, name = pcall(ask, { "name" }) -- If the run is void, the node discards the reply.
  return { err = result.text .. " script: " .. name .. ", on " .. errors.source .. ":" .. (result.line or script.default_line) .. "." }
end

local by_source, by_name = {}, {} -- The compiled scripts. Only those in `by_name` make one-way calls.

-- Runs the script whose request is the parts `first` to `last` of `request`, and returns its encoded reply. The first part is its key
-- in `compiled`, unless it names a function.
local function evaluate(request, first, last, compiled)
  local key, client_protocol, key_count, function_name = request[first], request[first + 1], tonumber(request[first + 2]), nil
  if client_protocol == "2f" or client_protocol == "3f" then
    key, function_name, client_protocol, compiled = key:sub(1, 40), key:sub(41), client_protocol:sub(1, 1), by_name
  end
  local script, is_named, result = compiled[key], compiled == by_name, nil
  protocol, seeded, unconfirmed = 2, nil, is_named and not entries and 0 or nil
  errors.source, errors.line = function_name and "@user_function" or "@user_script", 1
  if not script then
    local text, chunk = is_named and ask({ "source" }) or key, nil
    chunk, result = compile(text, errors.source, is_named)
    script = chunk and { chunk = chunk, default_line = text:find("\n", 1, true) and "?" or 1 }
    compiled[key] = script
  end
  if not script then
    result = failure("Error compiling script (new function): " .. result)
  elseif key_count then
    local keys, arguments = {}, {}
    local last_key = first + 2 + key_count
    for i = 1, key_count do keys[i] = request[first + 2 + i] end
    for i = 1, last - last_key do arguments[i] = request[last_key + i] end
    result = run(script, function_name, keys, arguments)
  end
  if type(result) == "table" then earn(#result * PART_US) end
  local reply = resp.encode(result, client_protocol == "3", protocol == 3)
  if not reply then pcall(ask, { "missing", "a reply that is nested more than 100 deep" }) end
  return reply or ""
end

-- The hook that gives up a long speculative run. It interrupts only the script's own code, so that the sandbox stays in order. If a
-- script evades it, the kernel kills the process as usual.
local function give_up()
  transcript = nil
  if debug.getinfo(2, "S").source == errors.source then error("this run is void") end
end

-- Runs a script as `evaluate` does, but speculatively. Returns its packed transcript, or nil if the run was given up.
local function speculate(request, first, last)
  transcript, transcript_bytes = {}, 0
  debug.sethook(give_up, "", SPECULATIVE_INSTRUCTIONS_MAX)
  local ok, reply = unless_out_of_memory(pcall(evaluate, request, first, last, by_source))
  debug.sethook()
  transcribe(ok and reply)
  return transcript and packed(transcript)
end

-- Runs the groups of scripts in `request` speculatively, and returns the packed list of their transcripts.
local function speculate_all(request)
  local transcripts, at = {}, 3
  while request[at] do
    local key_count, script_count = tonumber(request[at]), tonumber(request[at + 1])
    entries, at = {}, at + 2
    for _ = 1, key_count do
      local ttl = tonumber(request[at + 2])
      entries[request[at]], at = { value = ttl >= 0 and request[at + 1], ttl = ttl >= 0 and ttl or 0 }, at + 3
    end
    local latest = true
    for _ = 1, script_count do
      local last = at + tonumber(request[at])
      latest = latest and speculate(request, at + 1, last)
      transcripts[#transcripts + 1], at = latest or "", last + 1
    end
  end
  entries, transcript = nil, nil
  return packed(transcripts)
end

-- Runs the libraries in `request`, and returns the description of their functions, or an encoded error.
local function register_all(request)
  local parts = {}
  errors.source, errors.line = "@user_function", 1
  for at = 3, #request do
    local chunk, problem = compile(request[at], errors.source)
    if not chunk then return resp.encode(failure("Error compiling function: " .. problem)) end
    local used, functions = {}, nil
    functions, problem = register(setfenv(chunk, read_only(used, used)), used)
    if not functions then
      unless_out_of_memory(false, problem)
      return resp.encode(failure("Error registering functions: " .. (type(problem) == "table" and problem.err or "ERR " .. problem)))
    end
    if #functions == 0 then return resp.encode(failure("No functions registered")) end
    for _, each in ipairs(functions) do
      local description = each.description and "+" .. each.description or ""
      for _, part in ipairs({ tostring(at - 3), each.function_name, each.flags or "", description }) do parts[#parts + 1] = part end
    end
  end
  return "+" .. packed(parts)
end

local function serve_one()
  local request = receive()
  if request[2] == "speculate" then return speculate_all(request) end
  if request[2] == "register" then return register_all(request) end
  if request[2] == "named" then return evaluate(request, 3, #request, by_name) end
  return evaluate(request, 1, #request, by_source)
end

return function()
  earned_us, granted_us = 0, 0
  schedule_collection()
  local reply = or_exit(pcall(serve_one))
  -- Collect before the reply, so that the time counts against the script that made the garbage.
  if gcinfo() > KEPT_KIB_MAX then
    collectgarbage()
    if gcinfo() > KEPT_KIB_MAX / 2 then
      by_source, by_name = {}, {}
      collectgarbage()
    end
  end
  or_exit(pcall(send, { "reply", reply }))
end
