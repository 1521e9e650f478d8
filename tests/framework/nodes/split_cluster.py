"""An in-process cluster whose shards tests split, and whose splits they can stop at chosen steps."""

from raftcache.catalog.jobs import Job, JobState, SplitSpec
from raftcache.model.ids import ShardId, Slot
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.operations import GetResult
from tests.framework.nodes.cluster import CATALOG, SHARD, InProcessCluster, InProcessNode, administer

MIDDLE = Slot(8192)
LOWER, UPPER = ShardId(2), ShardId(3)
"""The children of the first split in a cluster of one shard."""
LOW_KEY, HIGH_KEY = b"bar", b"foo"
"""A key of each half of the slots."""
assert slot_of(LOW_KEY) < MIDDLE <= slot_of(HIGH_KEY)


class SplitCluster(InProcessCluster):
    """A cluster of one shard. The first node leads the catalog, and the second one leads the shard."""

    def __init__(self, count: int = 3, **options: object) -> None:
        super().__init__(count, **options)  # type: ignore[arg-type]
        if options.get("init", True):
            self.place_leaders()

    def place_leaders(self) -> None:
        """Makes the first node lead the catalog, and the second one the shard."""
        self.make_leader(self[1], CATALOG)
        self.make_leader(self[2], SHARD)

    def running(self) -> list[InProcessNode]:
        """Returns the nodes that are up."""
        return [node for node in self if node.server is not None and node.server.engine is not None]

    def begin_split(self, shard: ShardId = SHARD, at: int = MIDDLE) -> int:
        """Submits the job that splits the shard, and returns its id."""
        submitted = administer(self, self.running()[0].administration.jobs.submit(SplitSpec(shard, Slot(at))))
        assert submitted.job is not None
        return submitted.job.id

    def job(self, job_id: int) -> Job:
        """Returns the job as the newest cluster metadata has it."""
        return max((node.engine.metadata for node in self.running()), key=lambda each: each.epoch).jobs[job_id]

    def end_of(self, job_id: int, ticks: int = 400) -> Job:
        """Ticks until the job has ended and all running nodes know that, and returns it."""

        def has_ended() -> bool:
            jobs = [node.engine.metadata.jobs.get(job_id) for node in self.running()]
            return all(job is not None and not job.is_open for job in jobs)

        self.until(has_ended, f"job {job_id} to end", ticks)
        return self.job(job_id)

    def split(self, shard: ShardId = SHARD, at: int = MIDDLE) -> tuple[ShardId, ShardId]:
        """Splits the shard, and returns its children."""
        job = self.end_of(self.begin_split(shard, at))
        assert JobState.DONE is job.state, job
        owner = self.running()[0].engine.owner
        return owner(at - 1), owner(at)

    def machine(self, shard: ShardId) -> StateMachine:
        """Returns the state machine of the shard's leader."""
        machine = self.lead(shard).replica(shard).machine
        assert machine is not None
        return machine

    def value(self, key: bytes, node: InProcessNode | None = None) -> bytes | None:
        """Returns the value that a linearizable read finds, or None."""
        asked = self.get(node or self.running()[0], key)
        self.until(lambda: asked.request.replied, f"a reply for {key!r}")
        assert isinstance(asked.result, GetResult), asked.result
        return None if asked.result.entry is None else asked.result.entry.value
