-- Compiles untrusted text into functions that Lua 5.1.5 can run safely. This chunk returns the replacement of `loadstring`.
--
-- If a function uses `...` and is called with fewer arguments than it has named parameters, Lua overruns its stack by one slot for each
-- missing argument (CVE-2014-5461). Such a function is therefore rewritten into an equivalent one without named parameters:
--
--     function(a, b, c, ...) return ... end
--     function(...) local a, b, c, arg = ...; arg = nil; return select(4, ...) end
--
-- Safety does not depend on the rewriting: the bytecode is checked, and a chunk that still has such a function is refused.
--
-- On request it also marks the calls of `redis.call` that are statements, and whose replies are therefore unused:
--
--     redis.call("DEL", key)
--     do end __one_way(redis.call)("DEL", key)
--
-- `do end` compiles only where a statement begins, so Lua itself confirms each mark.

local dump = string.dump
local PARAMETERS_MAX = 2 -- At least seven slots are spare beyond a stack frame, and the call of a metamethod takes four of them.
local MARKED_BYTES_MAX = 64 * 1024 -- Marking so much code takes up to a tenth of the default CPU limit.

-- Checking (the format is that of Lua's ldump.c) ---------------------------------------------------------------------

local USES_DOTS = { [2] = true, [3] = true } -- Values of `is_vararg`. With the table `arg` instead, Lua checks its stack correctly.
local CONSTANT_BYTES = { [0] = 0, [1] = 1, [3] = 8 } -- By type: nil, boolean and number. Any other constant is a string.

local function can_overrun_stack(chunk)
  local code, at = dump(chunk), 13
  local little_endian, int_bytes, size_bytes, instruction_bytes = code:byte(7, 10)

  local function skip(bytes)
    at = at + bytes
  end

  local function read(bytes)
    local value = 0
    for i = 1, bytes do value = 256 * value + code:byte(little_endian == 1 and at + bytes - i or at + i - 1) end
    skip(bytes)
    return value
  end

  local function is_unsafe_function()
    skip(read(size_bytes) + 2 * int_bytes + 1) -- The chunk's name, two line numbers, and the number of upvalues.
    local parameters, is_vararg = read(1), read(1)
    if parameters > PARAMETERS_MAX and USES_DOTS[is_vararg] then return true end
    skip(1) -- The size of the stack frame.
    skip(read(int_bytes) * instruction_bytes)
    for _ = 1, read(int_bytes) do skip(CONSTANT_BYTES[read(1)] or read(size_bytes)) end
    for _ = 1, read(int_bytes) do
      if is_unsafe_function() then return true end
    end
    skip(read(int_bytes) * int_bytes) -- The line numbers.
    for _ = 1, read(int_bytes) do skip(read(size_bytes) + 2 * int_bytes) end -- The local variables.
    for _ = 1, read(int_bytes) do skip(read(size_bytes)) end -- The names of the upvalues.
  end

  return is_unsafe_function() or at ~= #code + 1
end

-- Rewriting ----------------------------------------------------------------------------------------------------------

-- Returns the position after the token, comment or white space that begins at `at` in the valid Lua `text`.
local function token_end(text, at)
  local plain = text:match("^[%w_]+()", at) or text:match("^%s+()", at)
  if plain then return plain end
  local level = text:match("^%[(=*)%[", at) or text:match("^%-%-%[(=*)%[", at)
  if level then return text:match("%]" .. level .. "%]()", at) end
  local quote = text:match("^['\"]", at)
  while quote do
    at = text:find("[\\" .. quote .. "]", at + 1) + 1
    if text:sub(at - 1, at - 1) == quote then return at end
  end
  return text:match("^%-%-[^\r\n]*()", at) or text:match("^%.%.?%.?()", at) or at + 1
end

-- Returns `text` with the unsafe functions rewritten. Every token stays on its line.
local function rewritten(text)
  local select_name = "select_"
  while text:find(select_name, 1, true) do select_name = select_name .. "_" end
  local out, at, previous = { "local " .. select_name .. " = select; " }, 1, nil
  -- For each open block, the function that it is in: the number of its `named` parameters, and the positions in `out` of the `open` and
  -- `close` parentheses around them and of its `dots`.
  local blocks = { { named = 0, close = 0 } }
  while at <= #text do
    local token, position, current = text:sub(at, token_end(text, at) - 1), #out + 1, blocks[#blocks]
    out[position], at = token, at + #token
    if not current.close then
      if token == "(" then current.open = position end
      if token == "," then current.named = current.named + 1 end
      if token == "..." then current.dots = position end
      if token == ")" then current.close = position end
    elseif token == "function" then
      blocks[#blocks + 1] = { named = 0 }
    elseif token == "do" or token == "if" then
      blocks[#blocks + 1] = current
    elseif token == "end" then
      blocks[#blocks] = nil
    elseif token == "..." and current.named + 1 > PARAMETERS_MAX then -- A method also has `self`.
      out[current.open], out[current.dots], out[current.close] = "(...) local ", "arg", " = ...; arg = nil; "
      out[position] = (" %s(%d, ...)"):format(select_name, current.named + 1)
    elseif token == "(" and previous == "..." then -- This begins a statement, and must not call the result of `select`.
      out[position] = ";("
    end
    if not (token:find("^%s") or token:find("^%-%-")) then previous = token end
  end
  return table.concat(out)
end

local CONTINUED = {} -- The tokens after which no statement begins.
for token in ("= ( [ { , . .. : + - * / % ^ # < > and or not if elseif while until in return function"):gmatch("%S+") do
  CONTINUED[token] = true
end

-- Returns `text` with marks on the statements that call `redis.call`, or a variable to which that is assigned.
local function marked(text)
  local callees, out, at, previous = { ["redis.call"] = true }, {}, 1, nil
  for name in text:gmatch("%f[%w_]([%w_]+)%s*=%s*redis%.call%f[^%w_(]") do callees[name] = true end
  -- These hold positions of callees in `out`, or false: for each open parenthesis, for the last token, and for the call that it has ended.
  local open, callee, called = {}, false, false
  repeat
    local token = text:match("^redis%.call%f[^%w_]", at) or text:sub(at, token_end(text, at) - 1)
    out[#out + 1], at = token, at + #token
    if not (token:find("^%s") or token:find("^%-%-")) then
      if called and not token:find("^[.:[({'\"]") then out[called] = "do end __one_way(" .. out[called] .. ")" end
      if token == "(" then open[#open + 1] = callee end
      called = token == ")" and table.remove(open)
      callee, previous = callees[token] and not CONTINUED[previous] and #out or false, token
    end
  until token == ""
  return table.concat(out)
end

local function compile(text, name)
  -- Lua does not verify bytecode, which begins with ESC. The leading space turns bytecode into a syntax error.
  local chunk, problem = loadstring(" " .. text, name)
  if chunk and text:find("...", 1, true) and can_overrun_stack(chunk) then
    chunk, problem = loadstring(rewritten(text), name)
    if chunk and can_overrun_stack(chunk) then return nil, "a function has too many parameters before '...'" end
  end
  return chunk, problem
end

return function(text, name, marks_calls)
  local chunk, problem = compile(text, name)
  if chunk and marks_calls and #text <= MARKED_BYTES_MAX and not text:find("__one_way", 1, true) then
    chunk = compile(marked(text), name) or chunk
  end
  return chunk, problem
end
