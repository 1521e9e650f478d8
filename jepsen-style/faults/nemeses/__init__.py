"""The faults, by name: `NEMESES`. Each module registers its own."""

from faults.nemeses import (
    damage,
    disks,
    links,
    membership,
    nodes,
    operations,
    packets,
    partitions,
    points,
    shortage,
    timing,
)
from faults.nemeses.nemesis import NEMESES, Nemesis

__all__ = [
    "NEMESES",
    "Nemesis",
    "damage",
    "disks",
    "links",
    "membership",
    "nodes",
    "operations",
    "packets",
    "partitions",
    "points",
    "shortage",
    "timing",
]
