"""`rawget` and `next` see the globals and the libraries as in Redis, although the sandbox wraps these tables."""

from tests.framework.gateway.redis_servers import RedisServers, script


def test_a_script_can_detect_features() -> None:
    """`rawget` finds what exists and nothing else, and `next` lists what `pairs` does."""
    wire = RedisServers().connect()
    names = (
        "rawget(_G, 'cjson')",
        "rawget(_G, 'KEYS')",
        "rawget(_G, 'bogus')",
        "rawget(redis, 'call')",
        "rawget({7}, 1)",
    )
    types = wire.call(script("return {" + ", ".join(f"type({each})" for each in names) + "}"))
    assert [b"table", b"table", b"nil", b"function", b"number"] == types
    count = "local n = 0 for _ in %s do n = n + 1 end return n"
    assert [31, 31, 2] == wire.pipeline(
        *[script(count % each) for each in ("next, math", "pairs(math)", "next, {1, 2}")]
    )


def test_raw_access_gives_no_writable_library() -> None:
    """A script cannot leave a trace for the next one."""
    wire = RedisServers().connect()
    assert "readonly table" in str(wire.call(script("rawget(_G, 'math').floor = nil")))
    assert "readonly table" in str(wire.call(script("for k, v in next, _G do if k == 'math' then v.x = 1 end end")))
