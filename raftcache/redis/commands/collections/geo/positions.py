"""GEOADD, GEOPOS, GEOHASH and GEODIST, and the arguments and replies that they share with the searches."""

from typing import Final

from raftcache.redis.commands.collections.geo.geometry import (
    LATITUDE_MAX,
    LONGITUDE_MAX,
    Position,
    distance_meters,
    position_of,
    score_of,
    standard_geohash,
)
from raftcache.redis.commands.collections.sorted_sets.members import add_members, sorted_set_to_read
from raftcache.redis.commands.collections.sorted_sets.scores import parse_score
from raftcache.redis.commands.collections.unordered import reply_for_each
from raftcache.redis.protocol.replies import NULL_ARRAY, SYNTAX_ERROR, CommandError, EncodedReply
from raftcache.redis.runtime.command_table import RedisCommand
from raftcache.redis.runtime.limits import ELEMENT_WORK_BYTES
from raftcache.redis.runtime.slot_view import SlotView
from raftcache.redis.runtime.syntax import KEY, OPTIONS, STRING, STRINGS, ArgumentReader, fixed, optional, parse_keyword
from raftcache.statemachine.collections.field_map import FieldMap
from raftcache.statemachine.model.limits import check_value

POSITION_WORK_BYTES: Final = 8 * ELEMENT_WORK_BYTES
"""The work of converting one position and measuring its distance, in bytes of values."""

_UNIT_METERS: Final = {b"M": 1.0, b"KM": 1000.0, b"FT": 0.3048, b"MI": 1609.34}


def read_position(reader: ArgumentReader) -> Position:
    """Reads a longitude and a latitude. Raises: `CommandError` unless they are on the map."""
    longitude, latitude = parse_score(reader.take()), parse_score(reader.take())
    if abs(longitude) > LONGITUDE_MAX or abs(latitude) > LATITUDE_MAX:
        raise CommandError(f"ERR invalid longitude,latitude pair {longitude:f},{latitude:f}")
    return longitude, latitude


def parse_unit(argument: bytes) -> float:
    """Returns the length of a unit such as KM in meters. Raises: `CommandError`."""
    return parse_keyword(argument, _UNIT_METERS, "ERR unsupported unit provided. please use M, KM, FT, MI")


def distance_reply(distance: float) -> bytes:
    """Returns a distance with four decimals. It is a string in RESP3 too."""
    return b"%d.%04d" % divmod(round(distance * 10_000), 10_000)


def position_reply(score: float, protocol: int) -> list[object]:
    """Returns the longitude and latitude of a score, with up to 17 decimals."""
    texts = [(b"%.17f" % each).rstrip(b"0").rstrip(b".") for each in position_of(score)]
    return [EncodedReply(b",%b\r\n" % each) if protocol == 3 else each for each in texts]


def _geoadd(view: SlotView, key: bytes, reader: ArgumentReader) -> object:
    """Runs GEOADD, which is a ZADD with positions in place of scores."""
    options: set[bytes] = set()
    while option := reader.accept_any((b"NX", b"XX", b"CH")):
        options.add(option)
    if not reader.left() or reader.left() % 3 or {b"NX", b"XX"} <= options:
        raise CommandError(SYNTAX_ERROR)
    pairs: list[bytes] = []
    while reader.left():
        view.meter.pace(POSITION_WORK_BYTES)
        pairs += b"%d" % score_of(read_position(reader)), reader.take()
    return add_members(view, key, pairs, options)


def _locate(view: SlotView, key: bytes, names: list[bytes], as_geohash: bool) -> object:
    """Runs GEOPOS or GEOHASH. Returns the position of each named member, or nil if it is absent."""
    members = sorted_set_to_read(view, key)

    def locate(name: bytes) -> object:
        view.meter.count_scan(POSITION_WORK_BYTES)
        score = members.score(name)
        if score is None:
            return None if as_geohash else NULL_ARRAY
        return standard_geohash(position_of(score)) if as_geohash else position_reply(score, view.protocol)

    return reply_for_each(view, FieldMap(members.collection), names, locate)


def _geodist(view: SlotView, key: bytes, first: bytes, second: bytes, unit_meters: float | None) -> object:
    """Runs GEODIST. Returns the distance between two members, or nil if one is absent."""
    members = sorted_set_to_read(view, key)
    start, end = members.score(first), members.score(second)
    if start is None or end is None:
        return None
    return distance_reply(distance_meters(position_of(start), position_of(end)) / (unit_meters or 1.0))


COMMANDS: Final[list[RedisCommand]] = [
    RedisCommand("geoadd", "write denyoom", KEY + OPTIONS.at_least(3).checked(check_value), _geoadd),
    RedisCommand("geopos", "readonly", KEY + STRINGS.at_least(0) + fixed(as_geohash=False), _locate),
    RedisCommand("geohash", "readonly", KEY + STRINGS.at_least(0) + fixed(as_geohash=True), _locate),
    RedisCommand("geodist", "readonly", KEY + STRING + STRING + optional(parse_unit), _geodist),
]
