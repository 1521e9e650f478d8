"""The rewriting of functions that would overrun Lua's stack, compared with Lua's own compiler."""

from pathlib import Path

import pytest
from lupa.lua51 import LuaRuntime

from raftcache.redis import lua

COMPILER = Path(lua.__file__).with_name("compiler.lua").read_text()
HEADS = [
    "function t.f(a, b, c, ...)",
    "function t:f(b,c,...)",
    "t.f = function --[[ ( ]] (a, -- ), ...\n b, arg,\n ... --[=[ ]] , ]=] )",
]
BODIES = [
    "return self, a, b, c, arg, ...",
    "return...",
    "return select('#', ...), (...), #{...}, ..., 1.5, true",
    "local select, select_ = 1, 2 return select_, ...",
    "return ... and 'x'.. .....'y'",
    "local x = ... --\n (type)(x) x = ... (type)(x) return x",
    "if a then for i = 1, 2 do repeat b = ... until i end elseif b then do end else while c do break end end return b, ...",
    "local function g(x, ...) return ... end return g(...), ...",
    "local function g(w, x, y, z, ...) return b, z, ... end return ..., g(1, 2, 3, ...)",
    "local function g(x, y, z, ...) return arg.n end return g(1, 2, 3, ...)",
    r"""return 'end ... \' "', "\\", '', [[ ... end]], [==[ ]] ... ]==], ({2})[1]-#[[--]], '\.', ...""",
    "local end_, iffy = 1, 2 -- end ' \r return end_, --[ end\n ...",
    "local x = ...\n\n return c.field",
]


@pytest.mark.slow
@pytest.mark.parametrize("body", BODIES)
def test_rewritten_function_behaves_like_the_original(body: str) -> None:
    """Results, error messages and line numbers are the same, for any number of arguments."""
    runtime = LuaRuntime()
    safe, library = runtime.execute(COMPILER), runtime.globals()
    for head in HEADS:
        source = f"local t = {{}} {head} {body} end return pcall(t.f, ...)"
        original, (rewritten, problem) = library.loadstring(source, "=script"), safe(source, "=script")
        assert problem is None
        for count in range(7):
            arguments = [1, None, 3, 4, 5, None][:count]
            assert original(*arguments) == rewritten(*arguments)


def test_function_that_the_rewriting_misses_is_refused() -> None:
    """The check of the bytecode finds it behind other functions, and inside them."""
    safe = LuaRuntime().execute(COMPILER.replace("loadstring(rewritten(text)", "loadstring(text"))
    source = "local u local function f(x) return u == true, x == nil, 1.5, 's' end return function() return {} end"
    assert safe(source.format("function(a, b, ...) return ... end"))[1] is None
    assert "too many parameters" in safe(source.format("function(a, b, c, ...) return ... end"))[1]
