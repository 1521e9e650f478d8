"""Redis clients that send FLUSHDB at random times, and during the last steps of a split.

split: flush    after the reply, a shard serves the database's old number, or a node shows a key that was set before
"""

import itertools
from functools import partial

from raftcache.config.settings import RedisSection
from raftcache.errors import NamespaceNotFound, RaftCacheError
from raftcache.redis.commands.arguments import namespace_of_database
from raftcache.statemachine.operations import Get
from tests.simulation.workloads.all_shards.sequential import SequentialWorkload, Steps
from tests.simulation.workloads.feature import Outcome
from tests.simulation.world.nodes import SimulatedNode
from tests.simulation.world.world import World

DATABASE = 1
"""The database that is flushed. The other Redis workloads use database 0."""
PROBES = 4
"""The number of keys that are read after a flush."""


class FlushWorkload(SequentialWorkload):
    """Sets keys, flushes their database, and then reads them: as a Redis client, and by the old number of the database,
    as a node does that has not heard of the flush.
    """

    random_stream = "Flushes"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        kind = self.random.choice(["pinned", "sharded", "sharded"])
        world.redis_settings = world.redis_settings or RedisSection(database_kind=kind)
        self._acknowledged: list[bytes] = []

    def start(self) -> None:
        self.world.splits.on_step.append(self._on_step)
        self.run(self._write())

    def _on_step(self, step: str, node: SimulatedNode) -> None:
        if step in ("paused", "comparing", "closing", "closed") and self.random.random() < 0.4:
            self.run(self._flush())

    def _write(self) -> Steps:
        for number in itertools.count():
            yield self.pause(300)
            if (yield from self.redis(DATABASE, b"SET flushed%d v" % number)) == b"OK":
                self._acknowledged.append(b"flushed%d" % number)
            if self.random.random() < 0.1:
                self.run(self._flush())

    def _flush(self) -> Steps:
        world, keys = self.world, self._acknowledged[-PROBES:]
        old = world.splits.metadata.namespaces.by_name.get(namespace_of_database(DATABASE))
        closed = len(world.splits.closed)
        if old is None or (yield from self.redis(DATABASE, b"FLUSHDB")) != b"OK":
            return
        world.checker.count("flushes" + " across a split" * (closed < len(world.splits.closed)))
        for _ in range(PROBES):
            get = Get(b"%d" % self.random.getrandbits(16), namespace=old.number)
            self.ask(get, partial(self._on_old_number_read, get))
        for key in reversed(keys):
            if (yield from self.redis(DATABASE, b"EXISTS " + key)) == 1:
                world.fail("split: flush", f"{key!r} still exists")

    def _on_old_number_read(self, get: Get, outcome: Outcome) -> None:
        if isinstance(outcome, NamespaceNotFound):
            self.world.checker.count("reads of a flushed database refused")
        elif outcome is not None and not isinstance(outcome, RaftCacheError):
            self.world.fail("split: flush", f"{get} returns {outcome}")
