-- Gives the library functions of the sandbox the same error messages as in Redis, where they are written in C instead of Lua.
--
-- Such an error begins with the position of its caller. In `return f()`, Lua keeps the caller's stack frame only if `f` is written
-- in C. If that frame is lost, `errors.line` is used instead.

local errors = {
  source = "@user_script", -- The name of the running script's chunk.
  line = 1, -- The script's line that last looked up a library or one of its functions.
}

-- Raises `text` from a library function, prefixed with the position of that function's caller. `depth` skips further frames.
function errors.raise(text, depth)
  local frame = debug.getinfo(3 + (depth or 0), "Sl")
  if frame and frame.what == "tail" then error(errors.source:sub(2) .. ":" .. errors.line .. ": " .. text, 0) end
  error(frame and frame.currentline > 0 and frame.short_src .. ":" .. frame.currentline .. ": " .. text or text, 0)
end

-- Checks argument number `position` of the function `name`, whose arguments are `...`. Returns nil if it has the type `kind` or Lua
-- would convert it, and otherwise the error message.
function errors.bad_argument(name, position, kind, ...)
  local value = (select(position, ...))
  local found = select("#", ...) < position and "no value" or type(value)
  if found == kind or (kind == "number" and tonumber(value)) or (kind == "string" and found == "number") then return nil end
  return ("bad argument #%d to '%s' (%s expected, got %s)"):format(position, name, kind, found)
end

local function results(ok, ...)
  if not ok then errors.raise(tostring((...)), 1) end
  return ...
end

local function pass(...)
  return ...
end

-- Wraps each function of `library` so that its errors begin with the position of its caller, and returns `library`.
function errors.positioned(library)
  for name, each in pairs(library) do
    if type(each) == "function" then
      -- `pass` keeps this function's frame on the stack while `results` runs.
      library[name] = function(...) return pass(results(pcall(each, ...))) end
    end
  end
  return library
end

return errors
