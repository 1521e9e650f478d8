"""The base class of the workloads that fill small disks.

space recovery    after the faults, the keys cannot be deleted, or a node still rejects writes once they are gone
replies           an error that neither a fault nor a full disk explains
"""

from collections.abc import Iterator

import hiredis

from faults.scenarios.exchange import STATUS_OF_ERROR, Command
from raftcache.clock import NS_PER_MS
from raftcache.config.settings import RedisSection
from raftcache.redis.commands.arguments import namespace_of_database
from raftcache.statemachine.model.footprint import footprint
from tests.simulation.checkers.convergence import run_until
from tests.simulation.workloads.all_shards.sequential import SequentialWorkload, Steps
from tests.simulation.world.world import World

DATABASE = 5
"""A database that no other workload uses."""
RECOVERY_MS = 60_000
"""The time for deleting everything and writing again. A compaction or a snapshot takes several periods of 5 s."""
DEADLINE_MS = 20_000
"""A write with an unknown outcome is retried until its deadline if the disks are full, and the client waits that long."""
BATCH_BYTES = 128 << 10
"""About how much disk space one call of `fill` takes."""


class SmallDiskWorkload(SequentialWorkload):
    """One Redis client that runs `load` during the faults. Afterwards it deletes its keys, and must be able to write."""

    database_kinds: tuple[str, ...] = ("pinned",)

    def __init__(self, world: World) -> None:
        super().__init__(world)
        kind = self.random.choice(self.database_kinds)
        world.redis_settings = RedisSection(database_kind=kind, deadline_ms=DEADLINE_MS)
        self.reserve_bytes = world.settings.storage.disk_free_bytes_min
        self.room_bytes = min(world.plan.disk_bytes) - self.reserve_bytes
        """What the smallest disk has for its log and its databases."""
        self.keys: list[bytes] = []
        """The keys that `fill` has written, and that the client has not tried to remove since."""
        self.is_deleting = False
        self._sent: list[bytes] = []
        self._awaited = "the load to end"
        self._last_error = ""
        self._pause_ms_max = self.random.choice([40, 100])

    def load(self) -> Steps:
        """Uses the database until the world has healed."""
        raise NotImplementedError

    def start(self) -> None:
        self.run(self._load_and_recover())

    def recover(self) -> None:
        world = self.world
        world.heal(frozenset(world.nodes))
        if run_until(world, lambda: not self._awaited, bound_ms=RECOVERY_MS) < 0 and not world.problems:
            free = [node.free_bytes() for node in world.nodes.values()]
            causes = "; ".join([f"free bytes: {free}", f"last error: {self._last_error}", *self._refusals()])
            world.fail("space recovery", f"the client still waits for {self._awaited}; {causes}")

    def namespace(self) -> int | None:
        """Returns the number that the database has in the newest metadata, or None if it does not exist."""
        known = [node.engine.metadata for node in self.world.nodes.values() if node.engine is not None]
        by_name = max(known, key=lambda each: each.epoch).namespaces.by_name if known else {}
        found = by_name.get(namespace_of_database(DATABASE))
        return None if found is None else found.number

    def new_key(self) -> bytes:
        """Returns an unused key, which is deleted at the end. Most keys ascend, because that fills a disk fastest."""
        count = len(self._sent)
        place = self.random.randint(0, count) if self.random.random() < 0.05 else count
        self._sent.append(b"%06d.%05d" % (place, count))
        return self._sent[-1]

    def call(self, *commands: Command) -> Steps:
        """Sends a pipeline after a short pause. Returns the first error, or else the last reply."""
        yield self.pause(self._pause_ms_max)
        reply = yield from self.redis_pipeline(DATABASE, list(map(hiredis.pack_command, commands)))
        if isinstance(reply, hiredis.ReplyError):
            self._last_error, code = str(reply), str(reply).partition(" ")[0]
            self.world.checker.count(f"small disks: {code}")
            if code not in STATUS_OF_ERROR:
                self.world.fail("replies", f"{commands[0][0]}: {reply}")
        if isinstance(reply, Exception):
            yield self.pause(600)
        return reply

    def retry(self, *commands: Command) -> Steps:
        """Repeats a pipeline until it succeeds, and returns its last reply."""
        while isinstance(reply := (yield from self.call(*commands)), Exception):
            pass
        return reply

    def fill(self, size_bytes: int, value_sizes: list[int]) -> Steps:
        """Adds keys until they take `size_bytes`, a write is rejected for lack of space, or the faults have ended."""
        while size_bytes > 0 and not self.world.healed:
            words, batch_bytes = [], 0
            while batch_bytes < BATCH_BYTES:
                words += [self.new_key(), bytes(self.random.choice(value_sizes))]
                batch_bytes += footprint(len(words[-2]), len(words[-1]))
            reply = yield from self.call(("MSET", *words))
            if reply == b"OK":
                self.keys += words[::2]
                size_bytes -= batch_bytes
            elif str(reply).startswith("OOM"):
                return

    def _load_and_recover(self) -> Steps:
        yield from self.load()
        self._awaited, self.is_deleting = "its keys to be deleted", True
        if self.random.random() < 0.4:
            yield from self.retry(("FLUSHDB",))
        else:
            self.random.shuffle(self._sent)
            count = self.random.choice([500, 4_000])
            for start in range(0, len(self._sent), count):
                yield from self.retry(("DEL", *self._sent[start : start + count]))
        self._awaited, deleted_ns = "writes to be accepted", self.world.now_ns
        for _ in range(self.room_bytes // 8 // BATCH_BYTES):
            yield from self.retry(("SET", self.new_key(), bytes(BATCH_BYTES)))
        self._awaited = "all nodes to have space"
        while any(self._refusals()):
            yield self.pause(200)
        self.world.note(0, f"recovered in {(self.world.now_ns - deleted_ns) // NS_PER_MS} ms")
        self.world.checker.count("small disks: recoveries")
        self._awaited = ""

    def _refusals(self) -> Iterator[str]:
        for node in self.world.nodes.values():
            if reason := "it is down" if node.engine is None else node.engine.core.space_guard.write_refusal:
                yield f"node {node.node}: {reason}"
