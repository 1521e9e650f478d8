"""Disks that lose power, fail, or are full (`faults/system/disks.py`). All of them need root."""

from collections.abc import AsyncIterator, Sequence
from pathlib import Path

from faults.context import NemesisContext
from faults.nemeses.nemesis import nemesis
from faults.nemeses.nodes import start
from faults.system.disks import Loop, Thin
from faults.system.failpoints import CHECKPOINT_THREAD_POINTS
from faults.system.processes import Node, became_true

FATAL_STATUS = 70
"""The exit status of a node after a failed sync."""
NOTICE_SECONDS = 10.0
FREQUENT_CHECKPOINTS = {"storage.log_bytes_per_checkpoint": "64KiB", "storage.memtable_bytes": "64KiB"}
"""Settings with which a light load takes checkpoints, and commits to LMDB between them, every second or so."""


def _disk(node: Node) -> Loop:
    assert isinstance(node.volume, Loop), f"{node.name} has no disk of its own"
    return node.volume


async def _power_cut(context: NemesisContext, victims: Sequence[Node]) -> AsyncIterator[str]:
    logged = {node: node.log.stat().st_size for node in victims}
    for node in victims:
        # Otherwise the kernel writes nothing back in so short a time, and every unsynced page would be lost alike.
        _disk(node).write_back_some("**/data.mdb", context.random)
    # The disks first: between a kill and a cut the kernel would go on writing back.
    for node in victims:
        _disk(node).shut_down()
    for node in victims:
        node.kill()
        context.counts["power cuts"] += 1
    context.cut_off += [
        event
        for node in victims
        for event in node.events("log_damaged", "state_lost", "damage_found", since=logged[node])
    ]
    try:
        yield ", ".join(node.name for node in victims)
    finally:
        for node in victims:
            _disk(node).remount()
        await start(victims)


@nemesis("power-cut-one", needs=("power-cut",), volume="loop", hold=(0.2, 4.0), reaches=("power cuts",))
async def power_cut_one(context: NemesisContext) -> AsyncIterator[str]:
    """A node at random loses power: what its disk had not synced is gone."""
    async for said in _power_cut(context, context.some(1)):
        yield said


@nemesis("power-cut-leader", needs=("power-cut",), volume="loop", hold=(0.2, 4.0), reaches=("power cuts",))
async def power_cut_leader(context: NemesisContext) -> AsyncIterator[str]:
    """The node that leads a shard loses power."""
    async for said in _power_cut(context, [await context.leader()]):
        yield said


@nemesis("power-cut-all", needs=("power-cut",), volume="loop", hold=(0.1, 1.0), reaches=("power cuts",))
async def power_cut_all(context: NemesisContext) -> AsyncIterator[str]:
    """All nodes lose power at once."""
    async for said in _power_cut(context, context.nodes):
        yield said


@nemesis(
    "power-cut-checkpoint",
    needs=("power-cut",),
    volume="loop",
    hold=(0.1, 1.0),
    settings=FREQUENT_CHECKPOINTS,
    reaches=("power cuts", "failpoints"),
)
async def power_cut_checkpoint(context: NemesisContext) -> AsyncIterator[str]:
    """One node or all lose power in the middle of a checkpoint, after their later writes have reused all free pages."""
    victims = context.some(context.random.choice([1, len(context.nodes)]))
    logged = {node: node.log.stat().st_size for node in victims}
    for node in victims:
        point = context.random.choice(CHECKPOINT_THREAD_POINTS)
        await node.try_command("arm", point=point, passes=context.random.randint(0, 1), hold=True)

    def held() -> list[Node]:
        return [node for node in victims if node.events("failpoint", since=logged[node])]

    await became_true(lambda: held() == victims, NOTICE_SECONDS)
    # A database grows only when LMDB has overwritten every page that it takes for free. The catalog's is idle.
    files = [file for node in held() for file in node.data.glob("replicas/*/state-*/data.mdb")]
    sizes = {file: _size(file) for file in files}
    idle = len(held())
    await became_true(lambda: sum(_size(file) == size for file, size in sizes.items()) <= idle, NOTICE_SECONDS)
    context.counts["failpoints"] += len(held())
    async for said in _power_cut(context, victims):
        yield said


def _size(file: Path) -> int:
    """Returns the size of `file` in bytes, or 0 if it has been deleted."""
    try:
        return file.stat().st_size
    except FileNotFoundError:
        return 0


async def _fatal(context: NemesisContext, node: Node) -> None:
    """Waits for the node to exit after a disk error, and checks its exit status. A node with nothing to write may keep
    running.
    """
    await became_true(lambda: not node.running, NOTICE_SECONDS)
    if node.exit_status == FATAL_STATUS:
        context.counts["fatal syncs"] += 1
    elif node.exit_status is not None:
        context.problems.append(f"{node.name} ended with {node.exit_status} after a disk error: {node.tail(3)}")


@nemesis("sync-fails", needs=("power-cut",), volume="loop", hold=(0.1, 1.0), reaches=("fatal syncs",))
async def sync_fails(context: NemesisContext) -> AsyncIterator[str]:
    """The disk of a running node dies: its next sync fails, and the node must end at once."""
    victim = context.random.choice(context.nodes)
    if victim.running:
        _disk(victim).shut_down()
        await _fatal(context, victim)
    victim.kill()
    try:
        yield victim.name
    finally:
        _disk(victim).remount()
        await start([victim])


@nemesis("disk-eio", needs=("thin-disk",), volume="thin", hold=(0.1, 1.0), reaches=("fatal syncs",))
async def disk_eio(context: NemesisContext) -> AsyncIterator[str]:
    """The device under a file system fails for new blocks: EIO once, after which the kernel forgets the data."""
    victim = context.random.choice(context.nodes)
    disk = _disk(victim)
    assert isinstance(disk, Thin)
    disk.starve()
    await _fatal(context, victim)
    victim.kill()
    try:
        yield victim.name
    finally:
        disk.feed()
        disk.remount()
        await start([victim])


@nemesis("disk-full", needs=("power-cut",), volume="loop", hold=(2.0, 6.0), reaches=("full disks",))
async def disk_full(context: NemesisContext) -> AsyncIterator[str]:
    """Fills the disks of some nodes. They must refuse writes, transfer their leaderships, and recover when there is
    free space.
    """
    victims = context.some(context.random.randint(1, len(context.nodes)))
    for node in victims:
        _disk(node).fill()
        context.counts["full disks"] += 1
    try:
        yield ", ".join(node.name for node in victims)
    finally:
        for node in victims:
            _disk(node).free()
            if not node.running:
                context.problems.append(f"{node.name} ended with {node.exit_status} on a full disk: {node.tail(3)}")
        await start(victims)
