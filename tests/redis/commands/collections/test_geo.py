"""The GEO commands."""

import random
import socket

import pytest

from raftcache.redis.commands.collections.geo.geometry import LATITUDE_MAX, SearchArea, position_of, score_of
from raftcache.redis.runtime.limits import CostMeter
from tests.framework.gateway.redis_comparison import SEEDS, TINY_PAGES, Comparison
from tests.framework.gateway.redis_servers import BOTH_KINDS, RedisServers

FORMS = [
    *["GEOADD key east north member", "GEOADD key condition east north member east north member"] * 4,
    *["GEOPOS key member member", "GEOHASH key member member", "GEOPOS key", "GEOHASH key"],
    *["GEODIST key member member", "GEODIST key member member unit", "GEODIST key member member unit unit"],
    *["GEOSEARCH key center shape", "GEOSEARCH key shape option center option"] * 3,
    *["GEOSEARCH key center shape center shape", "geosearch key shape option option", "GEOSEARCH key center ASC ANY a"],
    *["GEOSEARCHSTORE target key center shape option", "GEOSEARCHSTORE result key center shape STOREDIST"],
    *["GEORADIUS key east north length unit option option", "GEORADIUS_RO key east north length unit option"],
    *["GEORADIUS key east north length unit store option store", "GEORADIUS_RO key east north length unit store"],
    *["GEORADIUSBYMEMBER key member length unit option", "GEORADIUSBYMEMBER_RO key member length unit option"],
    *["GEORADIUSBYMEMBER key member length unit store", "ZRANGE target 0 -1 WITHSCORES", "ZRANGE result 0 -1"],
    "SET text 1",
]


@pytest.mark.parametrize("seed", SEEDS)
def test_random_commands_get_the_replies_of_redis(redis: socket.socket, seed: int) -> None:
    """Scores, digits, errors and the order of unsorted results are those of Redis, in both protocols."""
    draw = random.Random(seed)
    longitude, latitude = draw.uniform(-170, 170), draw.uniform(-60, 60)
    # No two members share a position, because Redis orders equal distances by chance.
    easts, norths = [[f"{draw.gauss(middle, 1):.6f}" for _ in range(1000)] for middle in (longitude, latitude)]
    lengths = [*[f"{draw.uniform(0, 300):.2f}" for _ in range(40)], "0", "-1", "x"]
    units, members = [*["km", "MI"] * 8, "m", "ft", "yd"], [f"m{number}" for number in range(20)]
    choices = {
        "key": [*["a"] * 10, "b", "absent", "text"],
        "target": ["b", "b", "c"],
        "east": [*easts, *["181", "x", "inf"] * 7],
        "north": [*norths, *["-85.06", "nan", "1 1"] * 7],
        "member": members,
        "condition": ["NX", "XX", "CH", "xx ch", "NX XX", "GT"],
        "length": lengths,
        "unit": units,
        "center": [*[f"FROMMEMBER {each}" for each in members], *map("FROMLONLAT {} {}".format, easts[:20], norths)],
        "shape": [
            *[f"BYRADIUS {each} {draw.choice(units)}" for each in lengths],
            *[f"BYBOX {each} {draw.choice(lengths)} {draw.choice(units)}" for each in lengths],
        ],
        "option": [
            *["ASC", "DESC", "WITHDIST", "WITHHASH", "withcoord", "COUNT 3", "COUNT 2 ANY", "WITHCOORD WITHDIST"] * 3,
            *["ANY", "COUNT 0", "COUNT x", "COUNT"],
        ],
        "store": ["STORE b", "STORE c", "STOREDIST result", "STORE result"],
    }
    comparison = Comparison(redis, RedisServers(1, limits=TINY_PAGES, kind="pinned"))
    comparison.check_random(FORMS, choices, seed=seed, groups=60 if seed else 25)


def test_the_edges_of_the_map_and_foreign_scores_are_shown_as_by_redis(redis: socket.socket) -> None:
    """That includes scores which ZADD has written, and replies that pass through a script."""
    names = "a b c d e f g h"
    Comparison(redis).check(
        "GEOADD k 0 0 a 180 85.05112878 b -180 -85.05112878 c 180 0 d -180 0 e",
        "ZADD k -1 f 1.5 g 1e19 h",
        *[f"{command} k {names}" for command in ("GEOPOS", "GEOHASH")],
        *[f"GEODIST k {first} {second}" for first in names.split() for second in "abd"],
        "ZSCORE k b",
        [b"EVAL", b"redis.setresp(3) return tostring(redis.call('geopos', KEYS[1], 'c')[1][2].double)", b"1", b"k"],
    )


@pytest.mark.slow
@BOTH_KINDS
def test_places_are_stored_measured_and_found(kind: str) -> None:
    """A search crosses the date line and the pole, and a stored result survives its leader."""
    servers = RedisServers(kind=kind)
    wire = servers.connect()
    assert 5 == wire.call("GEOADD {g} 179.9 0 west -179.8 0 east 180 0 line 0 85 near 180 85 far")
    around_line = "{g} FROMLONLAT -179.99 0 BYBOX 50 1 km"
    assert [b"33367.8582", [b"line", b"west", b"east"], [b"near", b"far"], 2] == wire.pipeline(
        "GEODIST {g} west east",
        f"GEOSEARCH {around_line} ASC",
        "GEORADIUSBYMEMBER {g} near 1200 km COUNT 5",
        f"GEOSEARCHSTORE {{g}}2 {around_line} COUNT 2 DESC",
    )
    servers.nodes.lead().crash()
    assert [b"east", b"west"] == wire.call("ZRANGE {g}2 0 -1")


@pytest.mark.slow
def test_the_cells_of_an_area_have_all_its_positions() -> None:
    """They are few and distinct for every size and shape, also at the poles and the date line."""
    draw = random.Random(0)

    def near(middle: float, spread: float, limit: float) -> float:
        return max(-limit, min(limit, middle + draw.uniform(-spread, spread)))

    inside = 0
    for _ in range(400):
        center = near(draw.choice([-180, 0, 180]), 10 ** draw.uniform(-6, 2), 180), near(0, 100, LATITUDE_MAX)
        size, other = 10 ** draw.uniform(-1, 7.5), 10 ** draw.uniform(-2, 0)
        boxes = [SearchArea(center, half_width=size * each, half_height=size * other / each) for each in (other, 1)]
        area = draw.choice([SearchArea(center, size), *boxes])
        ranges = area.score_ranges()
        assert len(set(ranges)) == len(ranges) <= 20, area
        for _ in range(20):
            longitude = (center[0] + draw.uniform(-size, size) / draw.choice([1e4, 1e5]) + 180) % 360 - 180
            score = score_of((longitude, near(center[1], size / 1e5, LATITUDE_MAX)))
            if area.distance_to(position_of(score)) is not None:
                inside += 1
                assert any(lo <= score < hi for lo, hi in ranges), (area, score)
    assert inside > 1000


@pytest.mark.slow
@pytest.mark.interpreted
def test_a_search_reads_the_pages_of_its_area(monkeypatch: pytest.MonkeyPatch) -> None:
    """In a set that is twenty times as large, it reads only the further levels of the tree."""
    servers, pages = RedisServers(1, limits=TINY_PAGES), list[int]()
    wire = servers.connect(servers.nodes[1])
    monkeypatch.setattr(CostMeter, "count_page_read", lambda meter, size: pages.append(size))

    def pages_of_search(rows: int, radius_km: int) -> int:
        wire.call(f"GEOADD k {' '.join(f'{at % 10 / 10} {at // 10 / 10} m{at}' for at in range(10 * rows))}")
        pages.clear()
        assert b"m11" == wire.call(f"GEOSEARCH k FROMLONLAT 0.1 0.1 BYRADIUS {radius_km} km ASC")[0]
        return len(pages)

    few, many, everything = pages_of_search(5, 12), pages_of_search(100, 12), pages_of_search(1, 2000)
    assert 0 < many < 3 * few < everything


@pytest.mark.slow
@pytest.mark.interpreted
def test_a_search_for_the_nearest_members_reads_few_others(monkeypatch: pytest.MonkeyPatch) -> None:
    """It returns the beginning of the whole result, also in a narrow box and far from all members."""
    servers, measured = RedisServers(1), list[object]()
    wire, distance_to = servers.connect(servers.nodes[1]), SearchArea.distance_to
    wire.call(f"GEOADD k {' '.join(f'{at % 40 / 100} {at // 40 / 100} m{at}' for at in range(1600))}")
    monkeypatch.setattr(SearchArea, "distance_to", lambda area, at: measured.append(at) or distance_to(area, at))
    for area in ["3 1 BYRADIUS 900", "0.2003 0.1312 BYBOX 1 900", "0.2003 0.1312 BYRADIUS 900"]:
        expected = wire.call(f"GEOSEARCH k FROMLONLAT {area} km ASC")[:5]
        measured.clear()
        assert expected == wire.call(f"GEOSEARCH k FROMLONLAT {area} km COUNT 5")
    assert len(measured) < 400
