"""Replicas tell each other which keys they have read, so that reads count in every `EvictionPolicy` without a log entry.

Rules of this file:
- only hits in namespaces that evict by use are told, stale ones too;
- one message for each peer carries the reads of all shards: at each tick, and as soon as there are `KEYS_PER_MESSAGE`;
- a node tells `LEADER_KEYS_PER_TICK` of its leaders' reads at most. The leader chooses the victims and counts all reads; for
  its successor a sample will do;
- nothing is repeated, and a peer that lags is left out. A lost read makes a choice of victims worse, never wrong.
"""

from functools import partial
from struct import Struct
from typing import Final

from raftcache.errors import RaftCacheError
from raftcache.ids import NodeId, ReplicaId
from raftcache.raft.configuration import members_of
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.replica.replica import Replica
from raftcache.shard.rpc.kinds import KIND_READS
from raftcache.shard.settings import MS
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.key_column import encode_column, read_column

KEYS_PER_MESSAGE: Final = 512
"""The receiver counts so many in less than a millisecond."""
LEADER_KEYS_PER_TICK: Final = 1024
"""10,000 reads a second. Told in full, reads are a tenth slower."""
MESSAGES_IN_FLIGHT_MAX: Final = 8
"""For each peer."""
TIMEOUT_NS: Final = 1_000 * MS

_SECTION = Struct(">QI")
"""The receiver's replica and a namespace. Keys follow."""
_COUNT = Struct(">I")


class ReadGossip:
    """See the module. One per node; everything runs on the loop."""

    def __init__(self, env: Env, registry: ReplicaRegistry) -> None:
        self._clock = env.clock
        self._network = env.network
        self._registry = registry
        self._reads: dict[tuple[Replica, int], list[bytes]] = {}
        """Not told yet, by replica and namespace."""
        self._count = 0
        self._leader_keys_left = LEADER_KEYS_PER_TICK
        self._in_flight: dict[NodeId, int] = {}

    def collect(self, replica: Replica, machine: StateMachine) -> None:
        """Takes the reads that the replica has just served."""
        hits = machine.table.hits
        for namespace, keys in hits.items():
            if replica.is_leader:
                del keys[self._leader_keys_left :]
                self._leader_keys_left -= len(keys)
            for at in range(0, len(keys), KEYS_PER_MESSAGE):
                some = keys[at : at + KEYS_PER_MESSAGE]
                self._reads.setdefault((replica, namespace), []).extend(some)
                self._count += len(some)
                if self._count >= KEYS_PER_MESSAGE:
                    self._send()
        hits.clear()

    def tick(self) -> None:
        """Tells what was collected."""
        self._leader_keys_left = LEADER_KEYS_PER_TICK
        self._send()

    def _send(self) -> None:
        messages: dict[NodeId, list[bytes]] = {}
        for (replica, namespace), keys in self._reads.items():
            encoded = encode_keys(keys)
            for peer, node in peers_of(replica, self._registry):
                messages.setdefault(node, []).extend((_SECTION.pack(peer, namespace), encoded))
        self._reads, self._count = {}, 0
        for node, parts in messages.items():
            if self._in_flight.setdefault(node, 0) < MESSAGES_IN_FLIGHT_MAX:
                self._in_flight[node] += 1
                deadline_ns = self._clock.monotonic_ns() + TIMEOUT_NS
                self._network.request(node, KIND_READS, b"".join(parts), partial(self._on_sent, node), deadline_ns)

    def _on_sent(self, node: NodeId, outcome: bytes | RaftCacheError) -> None:
        self._in_flight[node] -= 1

    def on_told(self, payload: bytes) -> None:
        """Takes a `KIND_READS`. Raises: `struct.error`."""
        at = 0
        while at < len(payload):
            replica_id, namespace = _SECTION.unpack_from(payload, at)
            keys, at = read_keys(payload, at + _SECTION.size)
            replica = self._registry.replicas.get(replica_id)
            if (
                replica is not None
                and replica.machine is not None
                and namespace in replica.machine.table.eviction_policies
            ):
                ranking = replica.machine.table.eviction_policies[namespace]
                for key in keys:
                    ranking.on_read(key)


def peers_of(replica: Replica, registry: ReplicaRegistry) -> list[tuple[ReplicaId, NodeId]]:
    """The other members of its group, with their nodes."""
    members = [(peer, registry.node_of(peer)) for peer in sorted(members_of(replica.raft.configuration))]
    return [(peer, node) for peer, node in members if node is not None and node != registry.node]


def encode_keys(keys: list[bytes]) -> bytes:
    """Count, lengths, keys."""
    return _COUNT.pack(len(keys)) + encode_column(keys)


def read_keys(data: bytes, at: int) -> tuple[list[bytes], int]:
    """The inverse of `encode_keys`, and where they end. Raises: `struct.error`."""
    (count,) = _COUNT.unpack_from(data, at)
    return read_column(data, at + _COUNT.size, count)
