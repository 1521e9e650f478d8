"""Redis servers on an in-process cluster whose shard tests split."""

from raftcache.catalog.metadata import with_setting
from raftcache.config.settings import LimitsSection
from raftcache.model.ids import ShardId
from raftcache.shard.routing.forwarding import decode_requests
from raftcache.shard.rpc.messages import FORWARD
from raftcache.statemachine.operations import OpenShard
from tests.framework.gateway.redis_servers import LIMITS, RedisServers
from tests.framework.nodes.cluster import SHARD, RecordedRpc
from tests.framework.nodes.split_cluster import SplitCluster


class SplitServers(RedisServers):
    """Redis servers on a `SplitCluster`. The second node leads the only shard, and a fifth node has no replica.

    The timers of the Redis servers stand still while `nodes` ticks, and so during `split_twice`.
    """

    cluster_class = SplitCluster
    nodes: SplitCluster

    def __init__(self, count: int = 3, *, kind: str, limits: LimitsSection = LIMITS) -> None:
        super().__init__(count, kind=kind, limits=limits)
        self.set_setting("balance", "off")
        self.nodes.place_leaders()

    def set_setting(self, name: str, value: str) -> None:
        """Changes a setting of the cluster."""
        self.nodes[1].engine.topology.replicated_metadata.update(
            lambda old: with_setting(old, name, value), lambda _: None
        )
        self.nodes.run()

    def split(self, shard: ShardId = SHARD) -> None:
        """Splits the shard in the middle, and ticks until the first node knows that it is done."""
        ((lo, hi),) = self.nodes[1].engine.registry.owners[shard]
        job = self.nodes.begin_split(shard, (lo + hi) // 2)
        self.nodes.until(lambda: not self.nodes[1].engine.metadata.jobs[job].is_open, "the split")
        assert shard not in self.nodes[1].engine.registry.owners

    def split_twice(self) -> None:
        """Splits the shard, and then both of its children."""
        self.split()
        for child in list(self.nodes[1].engine.registry.owners):
            self.split(child)

    def remove_closed_shards(self) -> None:
        """Ticks until the first node no longer lists the shards that splits have closed."""
        self.set_setting("split.retention", "1s")
        engine = self.nodes[1].engine
        self.nodes.until(lambda: len(engine.metadata.shards) == 1 + len(engine.registry.owners), "the removal")

    def close_shard(self) -> None:
        """Begins to split the shard, and stops when it is closed and the command that opens a child is held back."""

        def opens_child(call: RecordedRpc) -> bool:
            forwarded = decode_requests(call.payload, 0)[1] if call.kind == FORWARD.number else []
            return any(isinstance(request.operation, OpenShard) for request in forwarded)

        self.nodes.begin_split()
        self.nodes.hold_calls = opens_child
        self.nodes.until(lambda: bool(self.nodes.held), "the shard to close")

    def release_held(self) -> None:
        """Sends the RPCs that were held back, and holds no more."""
        held, self.nodes.held, self.nodes.hold_calls = self.nodes.held, [], lambda call: False
        for call in held:
            self.nodes.let_go(call)
        self.nodes.run()
