"""The commands that find the members in a circle, a box or a polygon: GEOSEARCH, GEOSEARCHSTORE and the older GEORADIUS
commands.

A search reads only the cells that cover its area. Only a sorted one keeps members in memory, and at most COUNT.
A search for the nearest COUNT members reads only a circle that has so many.
"""

from collections.abc import Iterator
from heapq import heappop, heappush
from itertools import islice
from typing import Final

from raftcache.formats.feature_level import REDIS_8_WRITES
from raftcache.redis.commands.arguments import parse_int32
from raftcache.redis.commands.collections.geo.geometry import SearchArea, position_of
from raftcache.redis.commands.collections.geo.positions import (
    POSITION_WORK_BYTES,
    distance_reply,
    parse_unit,
    position_reply,
    read_position,
)
from raftcache.redis.commands.collections.replies import ReplyBuilder
from raftcache.redis.commands.collections.sorted_sets.members import sorted_set_to_read
from raftcache.redis.commands.collections.sorted_sets.ranges import store_members
from raftcache.redis.commands.collections.sorted_sets.scores import parse_score
from raftcache.redis.commands.upgrades import needs_level
from raftcache.redis.protocol.replies import SYNTAX_ERROR, CommandError, refusal
from raftcache.redis.runtime.command_table import RedisCommand
from raftcache.redis.runtime.slot_view import SlotView
from raftcache.redis.runtime.syntax import KEY, OPTIONS, ArgumentReader, fixed

MATCH_OVERHEAD_BYTES: Final = 200
"""The memory that sorting needs for each member, in addition to its name."""

CANDIDATES_MIN: Final = 256
"""A search whose cells have no more members than this is not narrowed, because that would cost as much as it saves."""

VERTICES_MAX: Final = 4096
"""The most vertices of a polygon. A search does not pause within a pass over them."""
VERTEX_WORK_BYTES: Final = 64
"""The work of testing a position against one edge of a polygon, in bytes of values."""

_CENTERS_AND_SHAPES: Final = (b"FROMMEMBER", b"FROMLONLAT", b"BYRADIUS", b"BYBOX")
_DETAILS: Final = (b"WITHDIST", b"WITHHASH", b"WITHCOORD")
_STORES: Final = (b"STORE", b"STOREDIST")

_Match = tuple[bytes, float, float]
"""A member in the area: its name, its score, and its distance from the centre in meters."""


class _GeoSearch:
    """Parses and runs one GEOSEARCH or GEORADIUS. The methods that parse raise `CommandError`."""

    def __init__(self, view: SlotView, key: bytes, reader: ArgumentReader) -> None:
        self.flags: set[bytes] = set()
        """The options that were given, except ASC, DESC and COUNT."""
        self.destination: bytes | None = None
        self._view = view
        self._reader = reader
        self._members = sorted_set_to_read(view, key)
        self._area = SearchArea()
        self._unit_meters = 1.0
        self._order = b""
        self._count: int | None = None

    def read_center(self, *, is_member: bool) -> None:
        """Reads a position, or the name of a member. Any name will do if the key is absent."""
        if not is_member:
            self._area.center = read_position(self._reader)
        elif (score := self._members.score(self._reader.take())) is not None:
            self._area.center = position_of(score)
        elif self._members.length():
            raise CommandError("ERR could not decode requested zset member")

    def read_shape(self, *, is_box: bool) -> None:
        """Reads a radius, or a width and a height, and then their unit."""
        names = ["width", "height"] if is_box else ["radius"]
        lengths = [parse_score(self._reader.take(), f"ERR need numeric {name}") for name in names]
        if min(lengths) < 0:
            raise CommandError(f"ERR {' or '.join(reversed(names))} cannot be negative")
        unit = self._unit_meters = parse_unit(self._reader.take())
        if is_box:
            self._area.half_width, self._area.half_height = [length * unit / 2 for length in lengths]
        else:
            self._area.radius = lengths[0] * unit

    def read_polygon(self) -> None:
        """Reads the number of vertices, and their positions."""
        count = parse_int32(self._reader.take(), "ERR invalid number of vertices")
        if not 3 <= count <= self._reader.left() // 2:
            raise CommandError("ERR GEOSEARCH BYPOLYGON must have at least 3 vertices")
        if count > VERTICES_MAX:
            raise refusal(f"ERR a polygon may have at most {VERTICES_MAX} vertices")
        self._view.meter.count_scan(count * POSITION_WORK_BYTES)
        self._area.set_polygon([read_position(self._reader) for _ in range(count)])

    def is_key_absent(self) -> bool:
        return not self._members.length()

    def accept(self, option: bytes, operands: int = 0, *, unless: bytes = b"") -> bool:
        """Like `ArgumentReader.accept`, but adds the option to `flags`, and does not accept it after the option `unless`."""
        is_accepted = unless not in self.flags and self._reader.accept(option, operands)
        if is_accepted:
            self.flags.add(option)
        return is_accepted

    def read_common_option(self) -> None:
        reader = self._reader
        if flag := reader.accept_any((*_DETAILS, b"ANY")):
            self.flags.add(flag)
        elif order := reader.accept_any((b"ASC", b"DESC")):
            self._order = order
        elif reader.accept(b"COUNT", 1):
            self._count = reader.integer()
            if self._count <= 0:
                raise CommandError("ERR COUNT must be > 0")
        else:
            raise CommandError(SYNTAX_ERROR)

    def check_store(self, subject: str) -> None:
        """Refuses the options that shape the reply if the result is stored. The error begins with `subject`."""
        if self.destination is not None and self.flags.intersection(_DETAILS):
            raise CommandError(f"ERR {subject} is not compatible with WITHDIST, WITHHASH and WITHCOORD options")

    def run(self, event: bytes) -> object:
        """Returns the members in the area, or stores them with the keyspace event `event` and returns their number."""
        view, flags, unit = self._view, self.flags, self._unit_meters
        wants_nearest = self._order != b"DESC" and b"ANY" not in flags
        matches = self._nearest_matches(self._count) if self._count and wants_nearest else self._matches(self._area)
        if b"ANY" in flags:
            if self._count is None:
                raise CommandError("ERR the ANY argument requires COUNT argument")
            matches = islice(matches, self._count)
        if self._order or (self._count and b"ANY" not in flags):
            matches = self._sorted(matches)
        if self.destination is not None:
            chunks = (([name], [meters / unit if b"STOREDIST" in flags else score]) for name, score, meters in matches)
            return store_members(view, self.destination, chunks, event)
        reply = ReplyBuilder(view)
        for name, score, meters in matches:
            row: list[object] = [name]
            if b"WITHDIST" in flags:
                row.append(distance_reply(meters / unit))
            if b"WITHHASH" in flags:
                row.append(int(score))
            if b"WITHCOORD" in flags:
                row.append(position_reply(score, view.protocol))
            view.meter.count_scan(len(row) * POSITION_WORK_BYTES)
            reply.add([row if len(row) > 1 else name])
        return reply.finish()

    def _nearest_matches(self, count: int) -> Iterator[_Match]:
        """Returns matches among which are the nearest `count`."""
        areas = [self._area]
        while areas[-1].radius > 1 and sum(map(len, self._rank_ranges(areas[-1]))) > max(count, CANDIDATES_MIN):
            areas.append(areas[-1].halved())
        for circle in reversed(areas[1:]):
            if any(islice(self._matches(circle), count - 1, None)):
                return self._matches(circle)
        return self._matches(self._area)

    def _rank_ranges(self, area: SearchArea) -> Iterator[range]:
        """Yields the ranks of the members in each cell of `area`."""
        self._view.meter.count_scan(16 * POSITION_WORK_BYTES)
        for scores_between in area.score_ranges():
            lo, hi = [self._members.count_below_score(float(score), or_equal=False) for score in scores_between]
            yield range(lo, hi)

    def _matches(self, within: SearchArea) -> Iterator[_Match]:
        """Yields the members that lie in the search's area, and no further from its centre than `within.radius`."""
        for ranks in self._rank_ranges(within):
            for names, scores in self._members.chunks(ranks.start, ranks.stop):
                self._view.meter.count_scan(len(names) * POSITION_WORK_BYTES)
                for name, score in zip(names, scores, strict=True):
                    if self._area.vertices:
                        self._view.meter.count_scan(len(self._area.vertices) * VERTEX_WORK_BYTES)
                    meters = self._area.distance_to(position_of(score))
                    if meters is not None and meters <= within.radius:
                        yield name, score, meters

    def _sorted(self, matches: Iterator[_Match]) -> Iterator[_Match]:
        """Yields the first COUNT of `matches` by distance. It uses a heap, because `list.sort` cannot pause."""
        meter, sign = self._view.meter, 1 if self._order == b"DESC" else -1
        last_on_top: list[tuple[float, int, _Match]] = []
        for number, match in enumerate(matches):
            meter.count_read(MATCH_OVERHEAD_BYTES + len(match[0]))
            heappush(last_on_top, (sign * match[2], -number, match))
            if self._count and len(last_on_top) > self._count:
                meter.release_read(MATCH_OVERHEAD_BYTES + len(heappop(last_on_top)[2][0]))
        backwards: list[_Match] = []
        while last_on_top:
            meter.count_scan(POSITION_WORK_BYTES)
            backwards.append(heappop(last_on_top)[2])
        while backwards:
            meter.release_read(MATCH_OVERHEAD_BYTES + len(backwards[-1][0]))
            yield backwards.pop()


def _geosearch(view: SlotView, key: bytes, reader: ArgumentReader, destination: bytes | None = None) -> object:
    search = _GeoSearch(view, key, reader)
    search.destination = destination
    while reader.left():
        view.meter.pace(POSITION_WORK_BYTES)
        if search.flags.isdisjoint(_CENTERS_AND_SHAPES) and search.accept(b"BYPOLYGON", 2):
            search.read_polygon()
        elif b"BYPOLYGON" in search.flags and reader.peek() in _CENTERS_AND_SHAPES:
            raise CommandError(SYNTAX_ERROR)
        elif search.accept(b"FROMMEMBER", 1, unless=b"FROMLONLAT"):
            search.read_center(is_member=True)
        elif search.accept(b"FROMLONLAT", 2, unless=b"FROMMEMBER"):
            search.read_center(is_member=False)
        elif search.accept(b"BYRADIUS", 2, unless=b"BYBOX"):
            search.read_shape(is_box=False)
        elif search.accept(b"BYBOX", 3, unless=b"BYRADIUS"):
            search.read_shape(is_box=True)
        elif destination is None or not search.accept(b"STOREDIST"):
            search.read_common_option()
    search.check_store("GEOSEARCHSTORE")
    for first, word, second in [("FROMMEMBER", "or", "FROMLONLAT"), ("BYRADIUS", "and", "BYBOX")]:
        if search.flags.isdisjoint((first.encode(), second.encode(), b"BYPOLYGON")):
            raise CommandError(f"ERR exactly one of {first} {word} {second} can be specified for {reader.given_name()}")
    return search.run(b"geosearchstore")


def _polygon_option(key: bytes, reader: ArgumentReader) -> str:
    """Returns "BYPOLYGON" if a GEOSEARCH or GEOSEARCHSTORE has that option, and otherwise ""."""
    while reader.left() and reader.peek() != b"BYPOLYGON":
        reader.take_many(2 if reader.peek() == b"FROMMEMBER" and reader.left() > 1 else 1)
    return reader.peek().decode()


def _georadius(view: SlotView, key: bytes, reader: ArgumentReader, by_member: bool, may_store: bool) -> object:
    """Runs GEORADIUS, GEORADIUSBYMEMBER or one of their read-only forms."""
    search = _GeoSearch(view, key, reader)
    search.read_center(is_member=by_member)
    if by_member and search.is_key_absent():
        reader.take_many(2)  # Redis does not look at the radius then.
    else:
        search.read_shape(is_box=False)
    while reader.left():
        if may_store and (store := reader.accept_any(_STORES, 1)):
            search.destination = reader.take()
            search.flags.difference_update(_STORES)
            search.flags.add(store)
        else:
            search.read_common_option()
    search.check_store("STORE option in GEORADIUS")
    return search.run(b"georadiusstore")


def _georadius_keys(key: bytes, reader: ArgumentReader, by_member: bool, may_store: bool) -> list[bytes]:
    """Returns the key to search, and the destination of the last STORE or STOREDIST option, if any."""
    destinations: list[bytes] = []
    reader.take_many(3 if by_member else 4)
    while reader.left():
        if reader.accept_any(_STORES, 1):
            destinations = [reader.take()]
        else:
            reader.take()
    return [key, *destinations]


def _georadius_commands(name: str, *, by_member: bool) -> list[RedisCommand]:
    syntax = KEY + OPTIONS.at_least(3 if by_member else 4) + fixed(by_member=by_member)
    flags, storing = "write denyoom movablekeys", syntax + fixed(may_store=True)
    return [
        RedisCommand(name, flags, storing.with_keys(_georadius_keys), _georadius, access="r w"),
        RedisCommand(f"{name}_ro", "readonly", syntax + fixed(may_store=False), _georadius),
    ]


COMMANDS: Final[list[RedisCommand]] = [
    RedisCommand(
        "geosearch",
        "readonly",
        KEY + OPTIONS.at_least(5),
        _geosearch,
        handler=needs_level(REDIS_8_WRITES, _polygon_option),
    ),
    RedisCommand(
        "geosearchstore",
        "write denyoom",
        KEY + KEY + OPTIONS.at_least(5),
        lambda view, destination, key, reader: _geosearch(view, key, reader, destination),
        handler=needs_level(REDIS_8_WRITES, lambda destination, key, reader: _polygon_option(key, reader)),
        access="w r",
    ),
    *_georadius_commands("georadius", by_member=False),
    *_georadius_commands("georadiusbymember", by_member=True),
]
