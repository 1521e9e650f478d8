"""Converts between positions on the earth and scores, measures distances, and finds the scores that an area can have.

A *position* is `(longitude, latitude)` in degrees. The map is a grid of 2**26 columns and rows. A score interleaves the
bits of a column and a row (a geohash), so every *cell* of a coarser grid is one range of scores. The eastern and the
northern edge of the map get a further column and row of their own.

The constants and the order of the floating-point operations decide the digits of replies, which are those of Redis.
"""

from dataclasses import dataclass, field
from math import asin, atan2, cos, degrees, hypot, inf, pi, radians, sin, sqrt
from typing import Final

Position = tuple[float, float]

LONGITUDE_MAX: Final = 180.0
LATITUDE_MAX: Final = 85.05112878
"""The edge of the Web Mercator map. Positions nearer to a pole cannot be stored."""

_BITS: Final = 26
_EARTH_RADIUS_METERS: Final = 6372797.560856
_HALF_EQUATOR_METERS: Final = 20037726.37
_MARGIN_DEGREES: Final = 1e-9
"""Widens the bounds of an area by 0.1 mm, so that rounding cannot exclude a position on its border."""
_BASE32: Final = b"0123456789bcdefghjkmnpqrstuvwxyz"
_NEAREST_CELLS: Final = [(0, 0), (0, 1), (0, -1), (1, 0), (-1, 0), (1, 1), (-1, 1), (1, -1), (-1, -1)]
"""The steps east and north from the cell of an area's centre to the cells around it, in the order of Redis' results."""


def score_of(position: Position) -> int:
    return _interleave(_index_of(position[0], LONGITUDE_MAX), _index_of(position[1], LATITUDE_MAX))


def position_of(score: float) -> Position:
    """Returns the middle of the square that `score` stands for. Any score has one, because ZADD may have written it."""
    bits = int(score) if -(2.0**63) <= score < 2.0**64 else 0
    return _middle_of(_even_bits(bits >> 1), LONGITUDE_MAX), _middle_of(_even_bits(bits), LATITUDE_MAX)


def standard_geohash(position: Position) -> bytes:
    """Returns the usual geohash of 11 letters, whose map reaches the poles. The last letter is always 0."""
    bits = _interleave(_index_of(position[0], LONGITUDE_MAX), _index_of(position[1], 90.0))
    return bytes([_BASE32[bits >> shift & 31] for shift in range(47, 0, -5)]) + b"0"


def distance_meters(start: Position, end: Position) -> float:
    """Returns the distance between two positions along a great circle, by the haversine formula."""
    start_latitude, end_latitude = radians(start[1]), radians(end[1])
    across = sin((radians(end[0]) - radians(start[0])) / 2)
    if not across:
        return _EARTH_RADIUS_METERS * abs(end_latitude - start_latitude)
    along = sin((end_latitude - start_latitude) / 2)
    haversine = along * along + cos(start_latitude) * cos(end_latitude) * across * across
    return 2 * _EARTH_RADIUS_METERS * asin(min(1.0, sqrt(haversine)))


@dataclass(slots=True)
class SearchArea:
    """A circle, a box or a polygon around `center`. Its lengths are in meters, and those of the other shapes are infinite.
    A polygon has those of a box that contains it.
    """

    center: Position = (0.0, 0.0)
    radius: float = inf
    half_width: float = inf
    """The greatest distance of a position from the point that has its latitude and the centre's longitude."""
    half_height: float = inf
    vertices: list[Position] = field(default_factory=list)
    """The corners of a polygon. Its edges are straight lines in longitude and latitude."""

    def set_polygon(self, vertices: list[Position]) -> None:
        """Makes the area a polygon. Its centre is the mean of the `vertices` in space, unless that is off the map."""
        x = y = z = 0.0
        for longitude, latitude in vertices:
            x += cos(radians(latitude)) * cos(radians(longitude))
            y += cos(radians(latitude)) * sin(radians(longitude))
            z += sin(radians(latitude))
        longitudes, latitudes = [each[0] for each in vertices], [each[1] for each in vertices]
        west, east, south, north = min(longitudes), max(longitudes), min(latitudes), max(latitudes)
        center = atan2(y, x) / (pi / 180), atan2(z, sqrt(x * x + y * y)) / (pi / 180)
        if abs(center[1]) > LATITUDE_MAX:
            center = (west + east) / 2, (south + north) / 2
        self.center, self.vertices = center, vertices
        self.half_width = _EARTH_RADIUS_METERS * radians(max(east - center[0], center[0] - west))
        self.half_height = _EARTH_RADIUS_METERS * radians(max(north - center[1], center[1] - south))

    def distance_to(self, position: Position) -> float | None:
        """Returns the distance of `position` from the centre in meters, or None if it is outside the area."""
        if self.vertices:
            if not _is_in_polygon(position, self.vertices):
                return None
        elif self.radius == inf:
            level = self.center[0], position[1]
            if (
                distance_meters(level, self.center) > self.half_height
                or distance_meters(position, level) > self.half_width
            ):
                return None
        distance = distance_meters(self.center, position)
        return distance if distance <= self.radius else None

    def halved(self) -> "SearchArea":
        """Returns a circle around the same centre that reaches half as far."""
        reach = min(self.radius, hypot(self.half_width, self.half_height), _HALF_EQUATOR_METERS)
        return SearchArea(self.center, reach / 2)

    def score_ranges(self) -> list[tuple[int, int]]:
        """Returns the scores `[lo, hi)` of a few cells that cover the area, and are about as wide as it is."""
        bounds, shift = self._bounds(), self._cell_shift()
        cells = self._cells(bounds, shift)
        if shift < _BITS - 1 and cells[-1][0] == len(_NEAREST_CELLS):
            shift += 1
            cells = self._cells(bounds, shift)
        return [(cell << 2 * shift, cell + 1 << 2 * shift) for _, cell in cells]

    def _bounds(self) -> tuple[float, float]:
        """Returns by how many degrees of longitude and of latitude the area reaches beyond its centre."""
        latitude, height = radians(abs(self.center[1])), min(self.radius, self.half_height) / _EARTH_RADIUS_METERS
        if self.radius == inf:
            # A box spans the most longitudes at the edge that is nearer to a pole.
            edge = min(latitude + height, radians(LATITUDE_MAX))
            width = 2 * asin(min(1.0, sin(min(self.half_width / _EARTH_RADIUS_METERS, pi) / 2) / cos(edge)))
        else:
            width = pi if latitude + height >= pi / 2 else asin(min(1.0, sin(height) / cos(latitude)))
        return degrees(width) + _MARGIN_DEGREES, degrees(height) + _MARGIN_DEGREES

    def _cell_shift(self) -> int:
        """Returns how many low bits of a column and a row lie within a cell that is two to four radii wide."""
        radius, shift = min(self.radius, hypot(self.half_width, self.half_height)), _BITS + 1
        while shift > -2 and radius * 2 ** (_BITS + 1 - shift) < _HALF_EQUATOR_METERS:
            shift -= 1
        # Cells get narrower towards the poles.
        latitude = abs(self.center[1])
        return max(0, min(shift + (latitude > 66) + (latitude > 80), _BITS - 1))

    def _cells(self, bounds: tuple[float, float], shift: int) -> list[tuple[int, int]]:
        """Returns `(rank in _NEAREST_CELLS, interleaved number)` of each cell within `bounds` of the centre, sorted."""
        (longitude, latitude), (width, height) = self.center, bounds
        columns = {
            column
            for middle in (longitude - 360, longitude, longitude + 360)  # The area may cross the date line.
            for column in _indexes_between(middle - width, middle + width, LONGITUDE_MAX, shift)
        }
        own_column, own_row = _index_of(longitude, LONGITUDE_MAX) >> shift, _index_of(latitude, LATITUDE_MAX) >> shift
        count, ranks = 1 << _BITS - shift, dict[tuple[int, int], int]()
        for rank, (east, north) in enumerate(_NEAREST_CELLS):
            ranks.setdefault(((own_column + east) % count, (own_row + north) % count), rank)
        return sorted(
            (ranks.get((column % count, row % count), len(_NEAREST_CELLS)), _interleave(column, row))
            for row in _indexes_between(latitude - height, latitude + height, LATITUDE_MAX, shift)
            for column in columns
        )


def _is_in_polygon(position: Position, vertices: list[Position]) -> bool:
    """Returns whether an odd number of the polygon's edges passes to the east of `position`."""
    (x, y), (end_x, end_y), crossings = position, vertices[-1], 0
    for start_x, start_y in vertices:
        if (start_y > y) != (end_y > y) and x < (end_x - start_x) * (y - start_y) / (end_y - start_y) + start_x:
            crossings += 1
        end_x, end_y = start_x, start_y
    return crossings % 2 == 1


def _index_of(coordinate: float, limit: float) -> int:
    """Returns the column or row of a coordinate between `-limit` and `limit`."""
    return int((coordinate + limit) / (2 * limit) * (1 << _BITS))


def _indexes_between(low: float, high: float, limit: float, shift: int) -> range:
    """Returns the columns or rows of the cells that have a coordinate from `low` to `high`."""
    low, high = max(low, -limit), min(high, limit)
    return range(_index_of(low, limit) >> shift, (_index_of(high, limit) >> shift) + 1) if low <= high else range(0)


def _middle_of(index: int, limit: float) -> float:
    step = 2 * limit / (1 << _BITS)
    return min(limit, ((index * step - limit) + ((index + 1) * step - limit)) / 2)


def _interleave(column: int, row: int) -> int:
    # Reading binary digits in base 4 puts a zero before each bit.
    return int(f"{column:b}", 4) << 1 | int(f"{row:b}", 4)


def _even_bits(bits: int) -> int:
    """Returns the number that consists of the bits 0, 2, 4, ... 62 of `bits`."""
    return int(f"{bits & 0xFFFF_FFFF_FFFF_FFFF:064b}"[1::2], 2)
