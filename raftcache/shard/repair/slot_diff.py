"""Finds out in which slots the replicas of a shard differ, to help with diagnosis. No repair depends on it.

Each replica keeps the hashes of its slots from its last consistency check. The leader fetches them only after a
difference.
"""

from typing import Final

from raftcache.errors import RaftCacheError
from raftcache.model.ids import Index, NodeId, ReplicaId, ShardId
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.rpc.messages import SLOT_HASHES, SlotHashesRequest
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.slots import SLOT_COUNT
from raftcache.statemachine.tables.state_hash import PAGE_SLOTS

SLOTS_NAMED_MAX: Final = 64
"""The most slots that a `slots_differ` event lists, so that it stays one readable line."""


class SlotDiff:
    """Compares the per-slot hashes of a shard's replicas after a consistency check has failed."""

    def __init__(self, env: Env, registry: ReplicaRegistry) -> None:
        self._env = env
        self._registry = registry
        self._saved_hashes: dict[ShardId, tuple[Index, dict[int, list[int]]]] = {}

    def save_hashes(self, machine: StateMachine) -> None:
        """Saves the per-slot hashes of a state that is being checked, in case the leader requests them later."""
        self._saved_hashes[machine.shard] = machine.applied_index, machine.table.hashes.short_hashes()

    def forget_removed(self) -> None:
        """Frees the saved per-slot hashes of shards that no longer have a replica on this node."""
        self._saved_hashes = {shard: each for shard, each in self._saved_hashes.items() if self._registry.local(shard)}

    def saved_hashes(self, request: SlotHashesRequest) -> list[int] | None:
        """Serves `SLOT_HASHES`. It returns None for any consistency check but the shard's latest on this node."""
        saved = self._saved_hashes.get(request.shard)
        if saved is None or saved[0] != request.index:
            return None
        hashes = [0] * SLOT_COUNT
        for page, short_hashes in saved[1].items():
            hashes[page * PAGE_SLOTS : (page + 1) * PAGE_SLOTS] = short_hashes
        return hashes

    def report(self, shard: ShardId, index: Index, members: list[ReplicaId]) -> None:
        """Emits an event with the slots whose hashes differ at `index`, provided that all `members` send theirs."""

        def on_done(responses: dict[NodeId, list[int] | RaftCacheError | None]) -> None:
            tables = [hashes for hashes in responses.values() if isinstance(hashes, list)]
            if len(tables) == len(members):
                slots = [slot for slot, hashes in enumerate(zip(*tables, strict=True)) if len(set(hashes)) > 1]
                self._env.observer.event(
                    "slots_differ", shard=shard, index=index, count=len(slots), slots=slots[:SLOTS_NAMED_MAX]
                )

        nodes = [node for member in members if (node := self._registry.node_of(member)) is not None]
        self._env.rpc.call_all(nodes, SLOT_HASHES, SlotHashesRequest(shard, index), on_done)
