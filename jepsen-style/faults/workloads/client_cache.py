"""Registers that clients read from their own caches, while these clients are cut off, stopped and killed.

A written key gets no copies for a second, and for longer with each further write. So each key is written only a few
times, with pauses, and is then replaced by a new one.

A run is conclusive only if it has at least 100 cache hits and 5 recalls (requests from the leader to drop a cached
key).
"""

import asyncio
import signal
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from random import Random

from faults.checkers import Verdict
from faults.checkers.client_cache import check_cache_use, count_cache_use
from faults.clients import Client, Outcome
from faults.context import NemesisContext
from faults.history import Op
from faults.system.network import worsen
from faults.system.processes import START_SECONDS, became_true
from faults.system.readers import CachingReader
from faults.workloads import judging
from faults.workloads.workload import Workload, pause_unless, within_session

READERS = 3
READ_SECONDS = 0.01
"""The pause between two reads of each caching client."""
WRITE_SECONDS = (0.0, 2.0)
"""The range of the pause before each write of a key. Short ones race with fetches, and long ones find copies."""
REST_SECONDS = (0.5, 2.5)
"""The range of the pause between two faults of caching clients."""
FAULT_SECONDS = (0.5, 3.5)
"""The range of the duration of such a fault. Half of them outlast a delegation."""
FAULTS = ("cut off", "stopped", "left half-open", "killed", "delayed", "reset")


class CachedRegisters(Workload):
    """A register workload in which three processes also read through the Python client with a `Cache`. Their reads
    must be linearizable together with all other operations.
    """

    keys_at_once = 12
    ops_per_key = 3
    """How often a key is written before a new one replaces it."""

    def __init__(self, random: Random) -> None:
        super().__init__(random)
        self._readers: list[CachingReader] = []
        self._write_at: dict[str, float] = {}
        """The keys in use, each with the monotonic time of its next write."""

    async def step(self, client: Client) -> None:
        key, chance = self.key(), client.random.random()
        if time.monotonic() >= self._write_at[key]:
            self._schedule_write(key)
            await self._write(client, key)
        elif chance > 0.2:
            return
        else:
            await pause_unless(await self.read(client, key))
        # A stale copy is most likely just after somebody has seen a newer value.
        for reader in self._readers:
            reader.begin_read(key)

    def key(self) -> str:
        """Returns a random one of the keys in use."""
        while len(self._write_at) < self.keys_at_once:
            self.keys.append(self.name(len(self.keys)))
            self._schedule_write(self.keys[-1])
        return self.random.choice([*self._write_at])

    def _schedule_write(self, key: str) -> None:
        """Draws the time of the next write of `key`, or retires the key if it has had all its writes."""
        self._uses[key] = self._uses.get(key, 0) + 1
        if self._uses[key] > self.ops_per_key:
            del self._write_at[key]
        else:
            self._write_at[key] = time.monotonic() + self.random.uniform(*WRITE_SECONDS)

    async def _write(self, client: Client, key: str) -> None:
        """Changes `key` by a put with or without a session, a delete or a compare-and-swap."""
        chance, value = client.random.random(), self.fresh()
        if chance < 0.4:
            await client.write(key, value)
        elif chance < 0.7:
            await within_session(client, key, lambda stamp: client.write(key, value, stamp))
        elif chance < 0.8:
            await client.write(key, None)
        else:
            await client.cas(key, (await self.read(client, key)).result, value)

    async def read(self, client: Client, key: str) -> Outcome:
        return await client.read(key)

    def check(self, history: Sequence[Op]) -> list[Verdict]:
        return [*judging.registers(history), check_cache_use(history)]

    def has_enough(self, history: Sequence[Op]) -> bool:
        return check_cache_use(history).ok

    def count(self, history: Sequence[Op]) -> Mapping[str, int]:
        hits, recalls = count_cache_use(history)
        return {"cache hits": hits, "cache recalls": recalls}

    # --- The caching clients ------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def background(self, context: NemesisContext) -> AsyncIterator[None]:
        is_started = False  # Hits from before the first write prove nothing, and must not count.

        def record(read: Op) -> None:
            if is_started:
                # The reads of one process overlap, so each counts as a client of its own.
                context.recorder.add(replace(read, client=context.recorder.new_client()), "")

        readers = [CachingReader(f"reader{n + 1}", context.cluster, self.random, record) for n in range(READERS)]
        self._readers = readers
        async with asyncio.TaskGroup() as tasks:
            running = [tasks.create_task(_supervise(reader, context), name=reader.name) for reader in readers]
            running.append(tasks.create_task(self._keep_reading(tasks), name="cached reads"))
            try:
                if not await became_true(lambda: all(reader.has_read for reader in readers), START_SECONDS):
                    context.problems.append("a caching client could not read before the first fault")
                self._write_at.clear()  # Their writes are overdue, and would all come at once.
                is_started = True
                running.append(tasks.create_task(self._inject_faults(context), name="faults of caching clients"))
                yield
            finally:
                for task in running:
                    task.cancel()
                for link in [link for reader in readers for link in reader.links.values()]:
                    await link.close()
        for reader in readers:
            if "Traceback" in reader.log.read_text():
                context.problems.append(f"{reader.name} raised an exception: see {reader.log.name}")

    async def _keep_reading(self, tasks: asyncio.TaskGroup) -> None:
        """Has the caching clients read random keys, also while all other clients wait for the cluster."""
        while True:
            for reader in self._readers:
                await reader.link_new_nodes(tasks)
                reader.begin_read(self.key())
            await asyncio.sleep(READ_SECONDS)

    async def _inject_faults(self, context: NemesisContext) -> None:
        """Injects each of `FAULTS` into a random caching client, one at a time, and then begins again."""
        while True:
            for fault in self.random.sample(FAULTS, len(FAULTS)):
                await asyncio.sleep(self.random.uniform(*REST_SECONDS))
                context.counts[f"caching clients {fault}"] += 1
                await self._inject(fault, self.random.choice(self._readers))
                # A slow client gets no copies for a minute, which is longer than a run.
                for reader in self._readers:
                    if reader.is_slow:
                        reader.send_signal(signal.SIGKILL)

    async def _inject(self, fault: str, reader: CachingReader) -> None:
        """Injects one of `FAULTS` into `reader`, and returns when it is healed."""
        links = [*reader.links.values()]
        match fault:
            case "cut off":
                worsen(links, blocked=True)
            case "delayed":
                worsen(links, delay_ms=self.random.uniform(10, 500))
            case "stopped":
                reader.send_signal(signal.SIGSTOP)
            case "killed":
                reader.send_signal(signal.SIGKILL)
            case "left half-open":
                for link in links:
                    link.leave_half_open()
            case "reset":
                for link in links:
                    link.reset()
            case _:
                raise ValueError(f"unknown fault {fault!r}")
        await asyncio.sleep(self.random.uniform(*FAULT_SECONDS))
        reader.send_signal(signal.SIGCONT)
        for link in links:
            await link.heal()


async def _supervise(reader: CachingReader, context: NemesisContext) -> None:
    """Runs a caching client until it is cancelled, and records a problem if its process ends by itself."""
    status = await reader.run()
    context.problems.append(f"a process of {reader.name} ended with {status}")
