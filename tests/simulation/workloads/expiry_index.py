"""Keys with short TTLs that are renewed, shortened and deleted, while the segments of the expiry index are damaged.

Each seed has at most one kind of damage, because the rebuild for one kind would hide that another goes unnoticed. In the end
every key must be removed.
"""

from raftcache.statemachine.model.layout import DEFAULT_PREFIX
from raftcache.statemachine.operations import Delete, Put
from tests.framework.statemachine.expiry_index import HARMS, segments
from tests.simulation.faults.plan import DAY_MS
from tests.simulation.workloads.feature import Feature

FAST_SCRUB_BYTES_PER_SECOND = 64 << 20
PREFIX = b"indexed"


class ExpiryIndexWorkload(Feature):
    """Writes keys with TTLs, has their entries stored by checkpoints, and damages those on all replicas."""

    random_stream = "ExpiryIndex"

    def start(self) -> None:
        self._written = 0
        # Only the scrub finds an outdated segment, and it would find the other kinds too.
        has_scrub = self.world.plan.settings.storage.scrub_bytes_per_second >= FAST_SCRUB_BYTES_PER_SECOND
        self._harm = "outdated" if has_scrub else self.random.choice(["", "flipped", "lost"])
        if not self._harm:
            # This key outlasts the run, so that its entry is checked on every replica.
            self.later(500, lambda: self.ask(Put(b"lasting", b"v", ttl_ms=DAY_MS), lambda _: None))
        self.later(100, self._write)
        self.later(500, self._checkpoint)

    def unfinished(self) -> list[str]:
        lo = DEFAULT_PREFIX + PREFIX
        return [
            f"replica {replica.replica_id} has not removed its expired keys"
            for node in self.world.nodes.values()
            if node.engine is not None
            for replica in node.engine.replicas.values()
            if replica.is_open and replica.machine.table.records.keys(lo, lo + b"\xff", 1)
        ]

    def _write(self) -> None:
        self._written += 1
        key = PREFIX + b"%d" % (self._written - self.random.randrange(8))
        put = Put(key, b"v", ttl_ms=self.random.choice([300, 1_000, 2_500]))
        self.ask(Delete(key) if self.random.random() < 0.1 else put, lambda _: None)
        self.later(100, self._write)

    def _checkpoint(self) -> None:
        for node in self.world.nodes.values():
            for replica in node.engine.replicas.values() if node.engine is not None else ():
                if replica.is_open and not replica.stopped:
                    node.engine.storage.checkpointer.request(replica)
                    for key, segment in list(segments(replica.machine.table).items())[-1:] if self._harm else ():
                        replica.machine.table.records.set(key, HARMS[self._harm](key, segment))
                        self.world.checker.count(f"{self._harm} expiry segments")
        self.later(1_000, self._checkpoint)
