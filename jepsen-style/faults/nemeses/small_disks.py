"""Fills small file systems with real data, and checks that deleting it makes the cluster writable without an operator.

The nemesis `disk-full` fills a disk with a foreign file, and heals the fault by deleting that file. Here the nodes' own
files take the space, and only the commands of a client free it. Deleting needs space too: LMDB copies a page for each
scattered key, and releases the old pages only at the next checkpoint.
"""

import asyncio
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from random import Random

from redis.exceptions import OutOfMemoryError, RedisError

from faults.context import NemesisContext
from faults.nemeses.minority import until_served
from faults.nemeses.nemesis import nemesis
from faults.nemeses.nodes import start
from faults.system.processes import Node

DATABASE = 5
RESERVE_BYTES = 32 << 20
SETTINGS = {
    "storage.disk_free_bytes_min": f"{RESERVE_BYTES}B",
    "storage.segment_bytes": "4MiB",
    "storage.log_bytes_per_checkpoint": "8MiB",
    "storage.trailing_log_bytes": "2MiB",
    "storage.memtable_bytes": "4MiB",
    "limits.step_records": 256,
    "storage.log_bytes_max": "32MiB",
    "raft.append_bytes_max": "1MiB",
    "raft.entry_commands_max": 4096,
    "redis.deadline_ms": "8s",
}
"""The reserve, and the five sizes that it must absorb, are an eighth of their defaults. The remaining settings leave most
of the disk to the data, and override the slow ones that a seed may draw.
"""
VALUE_WEIGHTS = {20: 1_000, 700: 3_000, 1_400: 6_000, 20_000: 100, 500_000: 3}
"""How often each value size in bytes is drawn. One percent of the keys hold a quarter of the data. The other values are
stored in LMDB's leaf pages, which a scattered command must copy.
"""
BATCH_KEYS = 500
FULL_REJECTIONS, RETRY_SECONDS = 10, 0.3
"""The disks count as full after this many rejections in a row. A single one may only mean that a checkpoint is due."""
FILL_SECONDS = 300.0
RESUMED_BATCHES = 10
"""The batches that must be accepted after the data is deleted: about 7 MB, so that the nodes must flush again."""


@nemesis(
    "small-disks",
    hold=(0.1, 1.0),
    needs=("power-cut",),
    volume="loop",
    chaos=False,
    splits=False,
    settings=SETTINGS,
    workload="register",
    reaches=("disks filled with data", "large MSETs", "large DELs", "recoveries from full disks"),
)
async def small_disks(context: NemesisContext) -> AsyncIterator[str]:
    """Data fills the disks, amid large commands and restarts. Writes must resume after DEL, and after FLUSHDB."""
    database = _Database(context)
    try:
        # Large MSETs would leave free pages in the files, and the DEL would then need no additional space.
        await database.fill(large_msets=False)
        await database.delete_scattered()
        await _recover(context, database, database.delete_all)
        await database.fill(large_msets=True)
        await _recover(context, database, database.flush)
        await _restart(context, context.nodes, clean=True)
        await database.write_again()
        await database.verify()
        await database.flush()
        await context.cluster.until(lambda info: info.healthy, "every node to recover from its full disk")
    except (TimeoutError, RuntimeError) as error:
        raise RuntimeError(f"with {[free >> 20 for free in _free_bytes(context)]} MiB free: {error}") from error
    yield "filled and emptied twice"


def _free_bytes(context: NemesisContext) -> list[int]:
    return [shutil.disk_usage(node.data).free for node in context.nodes]


async def _recover(context: NemesisContext, database: "_Database", empty: Callable[[], Awaitable[None]]) -> None:
    """Kills and restarts nodes while their disks are full, and checks that writes resume after `empty`."""
    await _restart(context, context.some(context.random.randint(1, len(context.nodes))), clean=False)
    await database.verify()
    await _restart(context, context.nodes, clean=True)
    await database.verify()
    await empty()
    await database.write_again()
    context.counts["recoveries from full disks"] += 1


async def _restart(context: NemesisContext, nodes: Sequence[Node], *, clean: bool) -> None:
    """Stops or kills all of `nodes`, and starts them again. Raises: `RuntimeError` or `TimeoutError` if a node fails."""
    for node in nodes:
        if not node.running or (clean and await node.stop() != 0):
            raise RuntimeError(f"{node.name} ended with {node.exit_status}: {node.tail(3)}")
        node.kill()
        context.counts["clean restarts" if clean else "kills"] += 1
    await start(nodes)


def _value(key: str, size: int) -> bytes:
    return Random(key).randbytes(size)


class _Database:
    """Sends the commands of the nemesis, and remembers what the keys must hold."""

    def __init__(self, context: NemesisContext) -> None:
        self._context = context
        self._keys: list[str] = []
        """The keys that may exist, in the order in which they are stored."""
        self._sizes: dict[str, int | None] = {}
        """The value size of each key whose last write was acknowledged, or None if that deleted the key."""
        self._next_number = 0

    async def fill(self, *, large_msets: bool) -> None:
        """Writes until the cluster keeps rejecting writes. `large_msets` overwrite scattered keys shortly before that."""
        context, loop = self._context, asyncio.get_running_loop()
        deadline, rejections, keys_at_large_mset = loop.time() + FILL_SECONDS, 0, 0
        batch = self._new_batch()
        while rejections < FULL_REJECTIONS:
            error = await self._try_write(batch)
            if loop.time() > deadline:
                raise TimeoutError(
                    f"the disks were not full after {FILL_SECONDS:.0f} s; the last reply: {error or 'OK'}"
                )
            if error is not None:
                rejections += isinstance(error, OutOfMemoryError)
                await asyncio.sleep(RETRY_SECONDS)
                continue
            is_nearly_full = min(_free_bytes(context)) < 1.5 * RESERVE_BYTES
            if large_msets and is_nearly_full and len(self._keys) > 2 * keys_at_large_mset:
                keys_at_large_mset = len(self._keys)
                error = await self._try_write(dict.fromkeys(self._scattered_keys(context.random.choice([3, 30])), 100))
                self._count("large MSETs", error)
            batch, rejections = self._new_batch(), 0
        context.counts["disks filled with data"] += 1

    async def delete_scattered(self) -> None:
        """Deletes half of the keys with one DEL, which touches nearly every leaf page, and kills a node in the meantime."""
        context, keys = self._context, self._scattered_keys(2)
        victim = context.random.choice(context.nodes)
        async with asyncio.TaskGroup() as tasks:
            deleting = tasks.create_task(self._try(dict.fromkeys(keys), "DEL", *keys), name="large DEL")
            await asyncio.wait([deleting], timeout=context.between(0.2, 3.0))
            context.counts["kills"] += victim.kill()
        await start([victim])
        if not _is_decided(error := deleting.result()):
            await self._send("DEL", "probe", what="after a large DEL")
            error = await self._try(dict.fromkeys(keys), "DEL", *keys)
        self._count("large DELs", error)

    async def delete_all(self) -> None:
        """Deletes all keys in small batches, which full disks must accept."""
        for first in range(0, len(self._keys), BATCH_KEYS):
            await self._send("DEL", *self._keys[first : first + BATCH_KEYS], what="on full disks")
        self._on_emptied()

    async def flush(self) -> None:
        await self._send("FLUSHDB", what="on small disks")
        self._on_emptied()

    async def write_again(self) -> None:
        """Raises `TimeoutError` unless the cluster accepts new data soon."""
        for _ in range(RESUMED_BATCHES):
            batch = self._new_batch()
            await self._send(*_mset(batch), what="after all data was deleted")
            self._sizes.update(batch)

    async def verify(self) -> None:
        """Raises `RuntimeError` if a sample of the keys differs from what was acknowledged."""
        keys = self._context.random.sample([*self._sizes], min(len(self._sizes), 4 * BATCH_KEYS))
        values = await self._send("MGET", *keys, what="after a restart")
        assert isinstance(values, list)
        for key, value in zip(keys, values, strict=True):
            size = self._sizes[key]
            if value != (None if size is None else _value(key, size)):
                raise RuntimeError(
                    f"{key} has a wrong value of size {value and len(value)}; size {size} was acknowledged"
                )

    def _count(self, name: str, error: RedisError | None) -> None:
        self._context.counts[name] += _is_decided(error)
        self._context.counts[f"{name} rejected"] += isinstance(error, OutOfMemoryError)

    def _on_emptied(self) -> None:
        self._keys, self._sizes = [], dict.fromkeys(self._sizes)

    def _new_batch(self) -> dict[str, int]:
        sizes = self._context.random.choices([*VALUE_WEIGHTS], [*VALUE_WEIGHTS.values()], k=BATCH_KEYS)
        batch = {f"item:{number:07}": size for number, size in enumerate(sizes, self._next_number)}
        self._next_number += BATCH_KEYS
        self._keys += batch
        return batch

    def _scattered_keys(self, step: int) -> list[str]:
        return self._keys[self._context.random.randrange(step) :: step]

    async def _try_write(self, sizes: dict[str, int]) -> RedisError | None:
        return await self._try({**sizes}, *_mset(sizes))

    async def _try(self, effect: dict[str, int | None], *command: str | bytes) -> RedisError | None:
        """Sends a write once, and returns its error. OOM promises that it had no effect, and other errors leave that open."""
        context = self._context
        try:
            await context.cluster.call_redis(context.random.choice(context.nodes), DATABASE, *command)
        except RedisError as error:
            if not isinstance(error, OutOfMemoryError):
                for key in effect:
                    self._sizes.pop(key, None)
            return error
        self._sizes.update(effect)
        return None

    async def _send(self, *command: str | bytes, what: str) -> object:
        return await until_served(self._context, self._context.nodes, DATABASE, *command, what=what)


def _is_decided(error: RedisError | None) -> bool:
    """Returns whether a command was applied or rejected for lack of space. Either is correct for a large command."""
    return error is None or isinstance(error, OutOfMemoryError)


def _mset(sizes: dict[str, int]) -> list[str | bytes]:
    command: list[str | bytes] = ["MSET"]
    for key, size in sizes.items():
        command += [key, _value(key, size)]
    return command
