-- Makes functions that are written in Lua here, and in C in Redis, raise the errors that they raise there.
--
-- Such an error begins with the position of its caller. In `return f()`, Lua keeps the caller's stack frame only if `f` is written
-- in C. So `errors.line` stands in for a frame that is lost.

local errors = {
  line = 1, -- The line in which the script has last looked up a name of a library.
}

-- Raises `text` at the position of the caller of the function that calls this one, or of the one `depth` calls further up.
function errors.raise(text, depth)
  local frame = debug.getinfo(3 + (depth or 0), "Sl")
  if frame and frame.what == "tail" then error("user_script:" .. errors.line .. ": " .. text, 0) end
  error(frame and frame.currentline > 0 and frame.short_src .. ":" .. frame.currentline .. ": " .. text or text, 0)
end

-- Returns the text for an argument that is not of type `kind`; nil if it is, or Lua would convert it. `...` are all arguments.
function errors.bad_argument(name, place, kind, ...)
  local value = (select(place, ...))
  local found = select("#", ...) < place and "no value" or type(value)
  if found == kind or (kind == "number" and tonumber(value)) or (kind == "string" and found == "number") then return nil end
  return ("bad argument #%d to '%s' (%s expected, got %s)"):format(place, name, kind, found)
end

local function results(ok, ...)
  if not ok then errors.raise(tostring((...)), 1) end
  return ...
end

local function pass(...)
  return ...
end

-- Returns `library` with each of its functions changed, so that what it raises gets the position of its caller.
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
