"""Calls whose requests are small, but that change records on most pages of a database which nearly fills its disk.

large call    only a part of a DEL has taken effect, or an acknowledged one has not
"""

from raftcache.shard.request import Reply, Request
from raftcache.statemachine.model.limits import CEILINGS
from raftcache.statemachine.operations import Delete, Touch
from tests.simulation.faults.plan import DAY_MS
from tests.simulation.workloads.all_shards.sequential import Steps
from tests.simulation.workloads.counters import TIMEOUT_NS
from tests.simulation.workloads.small_disks.recovery import SmallDiskWorkload

VALUE_SIZES = (
    [1_200],
    [10, 1_900, 1_900],
    [10] * 40 + [900] * 150 + [3_000] * 9 + [40_000],
)
"""The distributions of value sizes from which a seed draws one."""


class LargeCallWorkload(SmallDiskWorkload):
    """Fills the disks, changes a large random share of the keys at once, and repeats that."""

    random_stream = "Large calls"
    database_kinds = ("pinned", "pinned", "pinned", "sharded")

    def load(self) -> Steps:
        draw, value_sizes = self.random, self.random.choice(VALUE_SIZES)
        # Only a disk that is not quite full accepts a large overwrite.
        yield from self.fill(int(self.room_bytes * draw.choice([0.5, 0.7, 2])), value_sizes)
        while not self.world.healed:
            draw.shuffle(self.keys)
            change = draw.choices([self._delete, self._overwrite, self._send_batch, self._flush], [4, 3, 3, 1])[0]
            if count := int(len(self.keys) * draw.choice([0.25, 0.5])):
                self.world.reach_step("large call", (yield from self.member()))
                yield from change(count)
            yield self.pause(2_000)
            yield from self.fill(int(self.room_bytes * draw.choice([0, 0.2, 2])), value_sizes)

    def _take(self, count: int) -> list[bytes]:
        taken, self.keys = self.keys[:count], self.keys[count:]
        return taken

    def _delete(self, count: int) -> Steps:
        keys = self._take(count)
        deleted = yield from self.call(("DEL", *keys))
        left = yield from self.retry(("EXISTS", *keys))
        self.world.checker.count("small disks: large deletes")
        if isinstance(deleted, int):
            is_wrong = (deleted, left) != (count, 0)
        else:
            is_wrong = self.world.redis_settings.database_kind == "pinned" and left not in (0, count)
        if is_wrong:
            self.world.fail("large call", f"a DEL of {count} keys returned {deleted!r}, and {left} of them are left")

    def _overwrite(self, count: int) -> Steps:
        # A write with an unknown outcome may still follow, so the keys stay in use only after a reply.
        keys = self._take(count)
        if (yield from self.call(("MSET", *[word for key in keys for word in (key, b"new")]))) == b"OK":
            self.keys += keys
            self.world.checker.count("small disks: large overwrites")

    def _send_batch(self, count: int) -> Steps:
        """Submits single deletes or touches together, so that they share a log entry."""
        node = yield from self.member()
        if (namespace := self.namespace()) is None:
            return
        if self.random.random() < 0.5:
            operations = [Delete(key, namespace=namespace) for key in self._take(count)]
        else:
            operations = [Touch(key, DAY_MS, namespace=namespace) for key in self.keys[:count]]
        deadline_ns = node.clock.monotonic_ns() + TIMEOUT_NS
        requests = [Request(None, each, each.check(CEILINGS), deadline_ns) for each in operations]
        self.world.after(0, lambda: node.server.submit(requests, self), node=node)
        self.world.checker.count("small disks: large batches")

    def deliver(self, replies: list[Reply]) -> None:
        """Ignores the replies to a batch."""

    def _flush(self, count: int) -> Steps:
        self.keys = []
        yield from self.retry(("FLUSHDB",))
        self.world.checker.count("small disks: flushes")
