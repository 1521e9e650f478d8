"""What a disk may do to files without reporting an error. `damage_budget.py` decides which of it happens.

Each kind of damage is a function from a `Scene` to the files as they would be afterwards; none changes the disk.

A write that was lost, torn or misdirected, and a sync that did nothing, are hidden by the page cache at first. So they are done in
hindsight, from the disk's journal, at the moment when the cache gives the pages up.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from random import Random

from tests.framework.fakes.disk import PAGE_BYTES, SECTOR_BYTES, SimulatedDisk, Written

Files = dict[str, bytes | None]
"""Path -> new content; None: the file is gone."""


@dataclass(slots=True)
class Scene:
    """A file that is not empty, and another of its kind, which may be the same."""

    disk: SimulatedDisk
    path: str
    other: str
    draw: Random

    def place(self, path: str, unit: int = 1) -> int:
        """An offset in the used part of the file, a multiple of `unit`. Half of them are near its end."""
        used = max(1, len(self.disk.content(path).rstrip(b"\0")))
        return self.draw.randrange(self.draw.choice([0, max(0, used - PAGE_BYTES)]), used) // unit * unit

    def block_bytes(self) -> int:
        return self.draw.choice([SECTOR_BYTES, PAGE_BYTES])

    def writes(self) -> list[Written]:
        """Those to the file from some moment on."""
        writes = self.disk.writes_to(self.path)
        return writes[self.draw.randrange(len(writes)) :] if writes else []

    def patched(self, patches: Iterable[tuple[str, int, bytes]]) -> Files:
        """With these bytes at these offsets. No file grows."""
        files: dict[str, bytearray] = {}
        for path, offset, data in patches:
            if path not in files:
                files[path] = bytearray(self.disk.content(path))
            fitting = data[: max(0, len(files[path]) - offset)]
            files[path][offset : offset + len(fitting)] = fitting
        return {path: bytes(content) for path, content in files.items()}

    def undone(self, writes: list[Written]) -> list[tuple[str, int, bytes]]:
        return [(self.path, write.offset, write.before) for write in reversed(writes)]


def flipped_bit(scene: Scene) -> Files:
    """In the log, half of the bits lie in the newest batch, for which no later batch vouches."""
    path, at = scene.path, scene.place(scene.path)
    # The last write to a spare segment is its header, at offset 0.
    written = [
        each
        for each in scene.disk.paths()
        if each.endswith(".wal") and any(w.offset for w in scene.disk.writes_to(each)[-1:])
    ]
    if path in written and scene.draw.random() < 0.5:
        path = written[-1]
        newest = scene.disk.writes_to(path)[-1]
        at = newest.offset + scene.draw.randrange(max(1, len(newest.after)))
    bit = 1 << scene.draw.randrange(8)
    return scene.patched([(path, at, bytes(byte ^ bit for byte in scene.disk.content(path)[at : at + 1]))])


def lost_write(scene: Scene) -> Files:
    return scene.patched(scene.undone(scene.writes()[:1]))


def torn_write(scene: Scene) -> Files:
    """Only its first sectors arrived."""
    for write in scene.writes():
        if edges := range(SECTOR_BYTES - write.offset % SECTOR_BYTES, len(write.before), SECTOR_BYTES):
            arrived = scene.draw.choice(edges)
            return scene.patched([(scene.path, write.offset + arrived, write.before[arrived:])])
    return {}


def misdirected_write(scene: Scene) -> Files:
    """It lands exactly where another write began, so that it looks well-formed there."""
    writes, others = scene.writes()[:1], scene.disk.writes_to(scene.other)
    if not writes or not others:
        return {}
    return scene.patched([*scene.undone(writes), (scene.other, scene.draw.choice(others).offset, writes[0].after)])


def lying_sync(scene: Scene) -> Files:
    """Up to twenty syncs in a row succeeded and wrote nothing."""
    writes, lies = scene.writes(), scene.draw.choice([1, 3, 20])
    return scene.patched(scene.undone([write for write in writes if write.syncs < writes[0].syncs + lies]))


def missing_block(scene: Scene) -> Files:
    size = scene.block_bytes()
    return scene.patched([(scene.path, scene.place(scene.path, size), bytes(size))])


def doubled_block(scene: Scene) -> Files:
    return scene.patched(_exchange(scene)[:1])


def swapped_blocks(scene: Scene) -> Files:
    return scene.patched(_exchange(scene))


def _exchange(scene: Scene) -> list[tuple[str, int, bytes]]:
    size = scene.block_bytes()
    here, there = scene.place(scene.path, size), scene.place(scene.other, size)
    return [
        (scene.path, here, scene.disk.content(scene.other)[there : there + size]),
        (scene.other, there, scene.disk.content(scene.path)[here : here + size]),
    ]


def stale_block(scene: Scene) -> Files:
    writes = scene.writes()
    old = scene.patched(scene.undone(writes)).get(scene.path)
    if old is None:
        return {}
    at = writes[0].offset // PAGE_BYTES * PAGE_BYTES
    return scene.patched([(scene.path, at, old[at : at + PAGE_BYTES])])


def short_file(scene: Scene) -> Files:
    return {scene.path: scene.disk.content(scene.path)[: scene.place(scene.path)]}


def missing_file(scene: Scene) -> Files:
    return {scene.path: None}


def doubled_file(scene: Scene) -> Files:
    return {scene.path: scene.disk.content(scene.other)}


def swapped_files(scene: Scene) -> Files:
    return {scene.path: scene.disk.content(scene.other), scene.other: scene.disk.content(scene.path)}


def stale_file(scene: Scene) -> Files:
    return scene.patched(scene.undone(scene.writes()))


DAMAGE: dict[str, Callable[[Scene], Files]] = {
    kind.__name__.replace("_", " "): kind
    for kind in (
        *(flipped_bit, lost_write, torn_write, misdirected_write, lying_sync),
        *(missing_block, doubled_block, swapped_blocks, stale_block),
        *(short_file, missing_file, doubled_file, swapped_files, stale_file),
    )
}
