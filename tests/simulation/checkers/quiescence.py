"""Checks that no replica stays quiesced when it should not. Clients seldom notice that, because their requests
unquiesce it.

A follower must unquiesce when no leader of its term reaches it, and a leader when no majority does.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftcache.clock import NS_PER_MS
from raftcache.node.engine import Engine
from raftcache.shard.replica.replica import Replica

if TYPE_CHECKING:
    from tests.simulation.world.world import World


class QuiescenceChecker:
    """Checks that the quiesced replicas of one node become active in time after they lose their leader or their
    majority.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        self._cut_off_ticks: dict[Replica, int] = {}

    def check(self, engine: Engine) -> None:
        """Counts how long each quiesced replica has been cut off, and fails the run if that is too long. Call it before
        each tick.
        """
        world, settings = self._world, engine.core.env.settings
        before, self._cut_off_ticks = self._cut_off_ticks, {}
        for replica in engine.replicas.values():
            if not replica.is_quiesced:
                continue
            world.checker.count("quiesced ticks of leaders" if replica.is_leader else "quiesced ticks of followers")
            if self._is_cut_off(engine, replica):
                ticks = self._cut_off_ticks[replica] = before.get(replica, 0) + 1
                slow_ms = max((fault.number for fault in world.plan.faults if fault.kind == "slow link"), default=0)
                on_its_way_ticks = 2 * (world.plan.delay_ms_max + slow_ms) * NS_PER_MS // settings.raft.tick_ns + 2
                if ticks > settings.raft.election_timeout_ticks + on_its_way_ticks:
                    world.fail(
                        "quiesced too long", f"replica {replica.replica_id} of shard {replica.shard}, for {ticks} ticks"
                    )

    def _is_cut_off(self, engine: Engine, replica: Replica) -> bool:
        world, raft = self._world, replica.raft
        found = [
            node.engine.local(replica.shard)
            for node in world.nodes.values()
            if node.engine is not None and (node.node, engine.registry.node) not in world.cuts
        ]
        heard = [each for each in found if each is not None and not each.stopped and each.raft.term == raft.term]
        return (
            2 * len(heard) <= len(raft.configuration.voters)
            if replica.is_leader
            else not any(each.is_leader for each in heard)
        )
