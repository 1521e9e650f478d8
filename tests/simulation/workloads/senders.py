"""A client that writes one key through one node, so that the balancer moves the key's leader there.

A world without other clients has no faults either. There:

    leader flaps    the sender's node was the shard's preferred leader, and no longer is
    in the end      that node leads the shard
"""

from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.operations import Put
from tests.simulation.workloads.feature import Feature

KEY = b"sent"
PAUSE_MS_MAX = 60
"""Each round of the balancer, which takes a tick, sees at least one write."""


class SenderWorkload(Feature):
    """Writes through a node whose voter is at first neither the leader nor the preferred one."""

    random_stream = "Sender"

    def start(self) -> None:
        self._is_undisturbed = not self.world.plan.clients
        self._was_preferred = False
        engines = [node.engine for node in self.world.nodes.values() if node.engine is not None]
        for engine in engines:
            self._shard = engine.owner(slot_of(KEY))
            replica, listed = engine.local(self._shard), engine.metadata.shards.get(self._shard)
            if replica is not None and replica.is_leader and listed is not None:
                others = [each.node for each in listed.replicas[1:] if each.replica != replica.replica_id]
                self._node = self.world.nodes[self.random.choice(others)]
                self._write()
                return
        self.later(PAUSE_MS_MAX, self.start)

    def _write(self) -> None:
        self.later(PAUSE_MS_MAX, self._write)
        engine = self._node.engine
        if engine is None or self._node not in self.world.reachable():
            return
        self.ask(Put(KEY, b"v"), lambda _: None, through=self._node)
        if self._is_undisturbed:
            is_preferred = engine.metadata.shards[self._shard].replicas[0].node == self._node.node
            if self._was_preferred and not is_preferred:
                self.world.fail("leader flaps", f"shard {self._shard} has left its sender, node {self._node.node}")
            self._was_preferred = is_preferred

    def unfinished(self) -> list[str]:
        if self._is_undisturbed and not self._node.engine.local(self._shard).is_leader:
            return [f"node {self._node.node} has sent the requests of shard {self._shard}, and does not lead it"]
        return []
