"""The cursors of HSCAN, SSCAN and ZSCAN survive Lua's 14 digits, and an upgrade."""

from itertools import cycle

import pytest

from raftcache.formats.feature_level import SHORT_CURSORS
from raftcache.statemachine.collections.field_map import FieldMap
from raftcache.statemachine.model.results import ValueType
from tests.framework.gateway.redis_servers import RedisServers, script
from tests.framework.statemachine.collections import StoredCollection

SCAN_ALL = """
local cursor, count = 0, 0
repeat
  local page = redis.call('SSCAN', KEYS[1], %s, 'COUNT', 7)
  cursor, count = tonumber(page[1]), count + #page[2]
until cursor == 0
return count
"""


@pytest.mark.parametrize(
    ("level", "saved"), [(SHORT_CURSORS, "tostring(cursor)"), (SHORT_CURSORS - 1, "cjson.decode(cjson.encode(cursor))")]
)
def test_a_script_may_keep_the_cursor_as_text(level: int, saved: str) -> None:
    """Every member is returned once."""
    wire = RedisServers(feature_level=level).connect()
    wire.call([b"SADD", b"s", *[b"member:%d" % number for number in range(600)]])
    assert 600 == wire.call(script(SCAN_ALL % saved, "s"))


@pytest.mark.slow
@pytest.mark.interpreted  # `StoredCollection` is a subclass of a compiled class.
@pytest.mark.parametrize("pattern", [[True], [False] * 999 + [True] * 10**5, [True] * 9 + [False] + [True] * 10**5])
def test_no_field_is_missed(pattern: list[bool]) -> None:
    """Neither fields that share a bucket nor nodes that disagree about the feature level make a scan skip a field."""
    fields = FieldMap(StoredCollection(ValueType.SET, 4000).open())
    members = {b"%d" % number for number in range(30_000)}
    for member in members:
        fields.put(member, b"")
    cursor, seen, longest = 0, set(), 0
    for is_short in cycle(pattern):
        cursor, names, _ = fields.scan(cursor, 1, 1 << 20, is_short=is_short)
        seen.update(names)
        longest = max(longest, len(names))
        if not cursor:
            break
    assert (members, True) == (seen, longest > 1)
