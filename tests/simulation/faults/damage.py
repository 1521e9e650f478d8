"""The kinds of damage that a disk may do to files without reporting an error. `damage_budget` decides which of it
happens.

Each kind is a function from a `DamageSite` to the files as they would be afterwards; none changes the disk. The page
cache at first hides a lost, torn or misdirected write, and a sync that did nothing. So these are done in hindsight,
from the disk's journal, as if the cache had just dropped the pages.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from random import Random

from tests.framework.fakes.disk import PAGE_BYTES, SECTOR_BYTES, SimulatedDisk, Written

Files = dict[str, bytes | None]
"""The new content of each damaged file, by path. None means that the file is deleted."""


@dataclass(slots=True)
class DamageSite:
    """Where damage is done: a file that is not empty, and a second file of the same kind, which may be the same one."""

    disk: SimulatedDisk
    path: str
    other: str
    draw: Random

    def place(self, path: str, unit: int = 1) -> int:
        """Returns a random offset in the used part of the file, as a multiple of `unit`. Half of them are near its
        end.
        """
        used = max(1, len(self.disk.content(path).rstrip(b"\0")))
        return self.draw.randrange(self.draw.choice([0, max(0, used - PAGE_BYTES)]), used) // unit * unit

    def block_bytes(self) -> int:
        return self.draw.choice([SECTOR_BYTES, PAGE_BYTES])

    def writes(self) -> list[Written]:
        """Returns the writes to the file from a random moment on."""
        writes = self.disk.writes_to(self.path)
        return writes[self.draw.randrange(len(writes)) :] if writes else []

    def patched(self, patches: Iterable[tuple[str, int, bytes]]) -> Files:
        """Returns the files' contents with the given bytes at the given offsets. No file grows."""
        files: dict[str, bytearray] = {}
        for path, offset, data in patches:
            if path not in files:
                files[path] = bytearray(self.disk.content(path))
            fitting = data[: max(0, len(files[path]) - offset)]
            files[path][offset : offset + len(fitting)] = fitting
        return {path: bytes(content) for path, content in files.items()}

    def undone(self, writes: list[Written]) -> list[tuple[str, int, bytes]]:
        return [(self.path, write.offset, write.before) for write in reversed(writes)]


def flipped_bit(site: DamageSite) -> Files:
    """Flips one bit. In the log, half of the flips hit the newest batch, for which no later batch vouches."""
    path, at = site.path, site.place(site.path)
    # The last write to a spare segment is its header, at offset 0.
    written = [
        each
        for each in site.disk.paths()
        if each.endswith(".wal") and any(w.offset for w in site.disk.writes_to(each)[-1:])
    ]
    if path in written and site.draw.random() < 0.5:
        path = written[-1]
        newest = site.disk.writes_to(path)[-1]
        at = newest.offset + site.draw.randrange(max(1, len(newest.after)))
    bit = 1 << site.draw.randrange(8)
    return site.patched([(path, at, bytes(byte ^ bit for byte in site.disk.content(path)[at : at + 1]))])


def lost_write(site: DamageSite) -> Files:
    return site.patched(site.undone(site.writes()[:1]))


def torn_write(site: DamageSite) -> Files:
    """Undoes all but the first sectors of one write."""
    for write in site.writes():
        if edges := range(SECTOR_BYTES - write.offset % SECTOR_BYTES, len(write.before), SECTOR_BYTES):
            arrived = site.draw.choice(edges)
            return site.patched([(site.path, write.offset + arrived, write.before[arrived:])])
    return {}


def misdirected_write(site: DamageSite) -> Files:
    """Moves one write to exactly where another one began, so that it looks well-formed there."""
    writes, others = site.writes()[:1], site.disk.writes_to(site.other)
    if not writes or not others:
        return {}
    return site.patched([*site.undone(writes), (site.other, site.draw.choice(others).offset, writes[0].after)])


def lying_sync(site: DamageSite) -> Files:
    """Undoes the writes of up to twenty syncs in a row."""
    writes, lies = site.writes(), site.draw.choice([1, 3, 20])
    return site.patched(site.undone([write for write in writes if write.syncs < writes[0].syncs + lies]))


def missing_block(site: DamageSite) -> Files:
    size = site.block_bytes()
    return site.patched([(site.path, site.place(site.path, size), bytes(size))])


def doubled_block(site: DamageSite) -> Files:
    return site.patched(_exchange(site)[:1])


def swapped_blocks(site: DamageSite) -> Files:
    return site.patched(_exchange(site))


def _exchange(site: DamageSite) -> list[tuple[str, int, bytes]]:
    size = site.block_bytes()
    here, there = site.place(site.path, size), site.place(site.other, size)
    return [
        (site.path, here, site.disk.content(site.other)[there : there + size]),
        (site.other, there, site.disk.content(site.path)[here : here + size]),
    ]


def stale_block(site: DamageSite) -> Files:
    writes = site.writes()
    old = site.patched(site.undone(writes)).get(site.path)
    if old is None:
        return {}
    at = writes[0].offset // PAGE_BYTES * PAGE_BYTES
    return site.patched([(site.path, at, old[at : at + PAGE_BYTES])])


def short_file(site: DamageSite) -> Files:
    return {site.path: site.disk.content(site.path)[: site.place(site.path)]}


def missing_file(site: DamageSite) -> Files:
    return {site.path: None}


def doubled_file(site: DamageSite) -> Files:
    return {site.path: site.disk.content(site.other)}


def swapped_files(site: DamageSite) -> Files:
    return {site.path: site.disk.content(site.other), site.other: site.disk.content(site.path)}


def stale_file(site: DamageSite) -> Files:
    return site.patched(site.undone(site.writes()))


DAMAGE: dict[str, Callable[[DamageSite], Files]] = {
    kind.__name__.replace("_", " "): kind
    for kind in (
        *(flipped_bit, lost_write, torn_write, misdirected_write, lying_sync),
        *(missing_block, doubled_block, swapped_blocks, stale_block),
        *(short_file, missing_file, doubled_file, swapped_files, stale_file),
    )
}
