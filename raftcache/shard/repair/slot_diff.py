"""Finds out in which slots the replicas of a shard differ, to help with diagnosis. No repair depends on it.

Each replica keeps the hashes of its slots from its last consistency check. The leader fetches them only after a
difference.
"""

import struct
from typing import Final

from raftcache.errors import RaftCacheError
from raftcache.ids import Index, ReplicaId, ShardId
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.rpc.kinds import KIND_SLOT_HASHES
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.slots import SLOT_COUNT
from raftcache.statemachine.tables.state_hash import PAGE_SLOTS

SLOTS_NAMED_MAX: Final = 64
"""The most slots that a `slots_differ` event lists, so that it stays one readable line."""

_QUESTION = struct.Struct("<QQ")
"""Shard, index."""
_HASHES = struct.Struct(f"<{SLOT_COUNT}I")
"""The low 32 bits of each."""


class SlotDiff:
    """Compares per-slot hashes between the replicas of a shard after a consistency check has failed, and reports the
    differing slots as an event.
    """

    def __init__(self, env: Env, registry: ReplicaRegistry) -> None:
        self._env = env
        self._registry = registry
        self._saved_hashes: dict[ShardId, tuple[Index, dict[int, list[int]]]] = {}

    def save_hashes(self, machine: StateMachine) -> None:
        """Saves the per-slot hashes of a state that is being checked, in case the leader requests them later."""
        self._saved_hashes[machine.shard] = machine.applied_index, machine.table.hashes.short_hashes()

    def on_asked(self, payload: bytes) -> bytes:
        """The answer to `KIND_SLOT_HASHES`; empty if they are not kept."""
        shard, index = _QUESTION.unpack(payload)
        kept = self._saved_hashes.get(shard)
        if kept is None or kept[0] != index:
            return b""
        hashes = [0] * SLOT_COUNT
        for page, short_hashes in kept[1].items():
            hashes[page * PAGE_SLOTS : (page + 1) * PAGE_SLOTS] = short_hashes
        return _HASHES.pack(*hashes)

    def report(self, shard: ShardId, index: Index, members: list[ReplicaId], deadline_ns: int) -> None:
        """Emits the slots in which these members differed at `index`, if all of them answer."""
        answers: list[tuple[int, ...]] = []

        def answered(answer: bytes | RaftCacheError) -> None:
            if isinstance(answer, bytes) and len(answer) == _HASHES.size:
                answers.append(_HASHES.unpack(answer))
                if len(answers) == len(members):
                    slots = [slot for slot, hashes in enumerate(zip(*answers, strict=True)) if len(set(hashes)) > 1]
                    self._env.observer.event(
                        "slots_differ", shard=shard, index=index, count=len(slots), slots=slots[:SLOTS_NAMED_MAX]
                    )

        question = _QUESTION.pack(shard, index)
        for member in members:
            node = self._registry.node_of(member)
            if node == self._registry.node:
                answered(self.on_asked(question))
            elif node is not None:
                self._env.network.request(node, KIND_SLOT_HASHES, question, answered, deadline_ns)
