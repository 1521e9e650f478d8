"""Replicas tell each other which keys they have read, so that a read counts in every replica's eviction order without a
log entry.

Rules of this file:
- only hits in LRU and S3-FIFO namespaces are sent, including those of stale reads;
- one message per peer carries the reads of all shards. It is sent at each tick, and as soon as there are
  `KEYS_PER_MESSAGE` keys;
- the leader chooses the victims, so it gets all reads of its followers. A follower needs them only in case it becomes
  the leader, so it gets a sample: at most `SAMPLE_KEYS_PER_TICK` from each node;
- a key must not reach the end of the leader's order while its hit waits here. So in a small cache a follower sends its
  reads as soon as they are a hundredth of the keys that fit;
- nothing is retried, and a slow peer is skipped. A lost read makes the choice of victims worse, never wrong.

Caching clients report their hits to the leader too, at about 1,000 keys a second at most. The namespace's hit counters
omit them.
"""

from functools import partial
from typing import Final

from raftcache.errors import RaftCacheError
from raftcache.model.ids import NodeId, ReplicaId
from raftcache.raft.configuration import members_of
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.replica.replica import Replica
from raftcache.shard.rpc.messages import GOSSIP_READS, KeysRead

KEYS_PER_MESSAGE: Final = 512
"""A message is sent as soon as this many keys are collected. The receiver handles them in less than a millisecond."""
SAMPLE_KEYS_PER_TICK: Final = 1024
"""The maximum number of key reads that this node reports to followers per tick: 10,000 a second. Reporting all would
make reads a tenth slower.
"""
MESSAGES_IN_FLIGHT_MAX: Final = 8
"""The most unacknowledged messages to one peer. Further ones are dropped."""


class ReadGossip:
    """Exchanges lists of recently read keys with other nodes, so that a read counts in every replica's eviction order."""

    def __init__(self, env: Env, registry: ReplicaRegistry) -> None:
        self._rpc = env.rpc
        self._registry = registry
        self._reads: dict[tuple[Replica, int, bool], list[bytes]] = {}
        """The keys that were read and are not sent yet, by replica, namespace and whether followers get them too."""
        self._count = 0
        self._sample_keys_left = SAMPLE_KEYS_PER_TICK
        self._in_flight: dict[NodeId, int] = {}

    def collect(self, replica: Replica) -> None:
        """Moves the keys of the replica's latest cache hits from its state machine into the send buffer."""
        machine = replica.machine
        if machine is None or not machine.table.indexes.hits:
            return
        hits = machine.table.indexes.hits
        for namespace, keys in hits.items():
            sample = keys[: self._sample_keys_left]
            self._sample_keys_left -= len(sample)
            self._buffer(replica, namespace, sample, to_followers=True)
            if not replica.is_leader:
                self._buffer(replica, namespace, keys[len(sample) :], to_followers=False)
                if namespace in machine.namespaces.evicting and 100 * self._count >= machine.namespaces.capacity(
                    namespace
                ):
                    self._send()
        hits.clear()

    def _buffer(self, replica: Replica, namespace: int, keys: list[bytes], *, to_followers: bool) -> None:
        """Buffers `keys` for the leader, and with `to_followers` for all other replicas."""
        for at in range(0, len(keys), KEYS_PER_MESSAGE):
            some = keys[at : at + KEYS_PER_MESSAGE]
            self._reads.setdefault((replica, namespace, to_followers), []).extend(some)
            self._count += len(some)
            if self._count >= KEYS_PER_MESSAGE:
                self._send()

    def tick(self) -> None:
        """Sends the buffered reads, and resets the per-tick limit on the reads that are sent to followers."""
        self._sample_keys_left = SAMPLE_KEYS_PER_TICK
        self._send()

    def _send(self) -> None:
        """Sends the buffered reads, skipping the nodes that have too many unacknowledged messages."""
        messages: dict[NodeId, list[KeysRead]] = {}
        for (replica, namespace, to_followers), keys in self._reads.items():
            for peer, node in peers_of(replica, self._registry):
                if to_followers or peer == replica.raft.leader:
                    messages.setdefault(node, []).append(KeysRead(peer, namespace, keys))
        self._reads, self._count = {}, 0
        for node, message in messages.items():
            if self._in_flight.setdefault(node, 0) < MESSAGES_IN_FLIGHT_MAX:
                self._in_flight[node] += 1
                self._rpc.call(node, GOSSIP_READS, message, partial(self._on_sent, node))

    def _on_sent(self, node: NodeId, outcome: RaftCacheError | None) -> None:
        self._in_flight[node] -= 1

    def on_keys_read(self, message: list[KeysRead]) -> None:
        """Serves `GOSSIP_READS`: tells the local replicas' eviction policies which keys another node has read."""
        for read in message:
            replica = self._registry.replicas.get(read.replica)
            if replica is None or replica.machine is None:
                continue
            policy = replica.machine.table.indexes.eviction_policies.get(read.namespace)
            if policy is not None:
                for key in read.keys:
                    policy.on_reported_read(key)


def peers_of(replica: Replica, registry: ReplicaRegistry) -> list[tuple[ReplicaId, NodeId]]:
    """Returns the members of the replica's Raft group that are on other nodes, each with its node."""
    members = [(peer, registry.node_of(peer)) for peer in sorted(members_of(replica.raft.configuration))]
    return [(peer, node) for peer, node in members if node is not None and node != registry.node]
