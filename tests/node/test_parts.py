"""Single parts of a node, given only an `Env` and the parts that they depend on: no engine and no other node."""

from __future__ import annotations

import random
from dataclasses import dataclass
from types import SimpleNamespace
from typing import cast

import pytest

from raftcache.catalog.metadata import ClusterMetadata, NodeMetadata, initial_metadata
from raftcache.errors import Unavailable
from raftcache.model.ids import ClusterId, Index, NodeId, ReplicaId, ShardId
from raftcache.shard.env import Env, Network, OnReply
from raftcache.shard.raft_groups.ready_queue import ReadyQueue
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.raft_groups.replica_gc import POLL_EVERY_TICKS, ReplicaGc
from raftcache.shard.replica.replica import Replica
from raftcache.shard.rpc.endpoint import RpcEndpoint
from raftcache.shard.rpc.messages import FIND_LEADER, GROUP_MEMBERS, GroupMembers
from raftcache.shard.settings import EngineSettings
from raftcache.storage.fs.prefetch import Prefetcher
from tests.framework.fakes.clock import ManualClock
from tests.framework.nodes.cluster import SHARD, Recorder, Scheduler

HERE = NodeId(1)


@dataclass
class SentRequest:
    """A request to another node, to which the test responds."""

    node: NodeId
    kind: int
    answer: OnReply


class FakePeerClient:
    """A fake peer client that records its requests."""

    def __init__(self) -> None:
        self.asked: list[SentRequest] = []

    def request(self, node: NodeId, kind: int, payload: bytes, on_reply: OnReply, deadline_ns: int) -> None:
        del payload, deadline_ns
        self.asked.append(SentRequest(node, kind, on_reply))

    def connected(self, node: NodeId) -> bool:
        return node != HERE


def make_env(peer_client: FakePeerClient, scheduler: Scheduler | None = None) -> Env:
    def nothing(*_: object) -> None:
        raise AssertionError("this part uses no disk, and cannot end the process")

    clock, observer, network = ManualClock(), Recorder(), cast(Network, peer_client)
    scheduler = scheduler or Scheduler()
    return Env(
        settings=EngineSettings(),
        clock=clock,
        random=random.Random(1),
        network=network,
        rpc=RpcEndpoint(HERE, network, clock, observer),
        scheduler=scheduler,
        prefetcher=Prefetcher(clock, scheduler.call_soon, scheduler.run_blocking, lambda: 0),
        open_state=nothing,  # type: ignore[arg-type]
        cpu_ns=lambda: 0,
        memory_free=nothing,  # type: ignore[arg-type]
        disk_free=nothing,  # type: ignore[arg-type]
        fatal=nothing,  # type: ignore[arg-type]
        observer=observer,
    )


def make_metadata() -> ClusterMetadata:
    """Three nodes, each with a replica of the one shard."""
    return initial_metadata(ClusterId(7), [NodeMetadata(NodeId(n), f"n{n}", "", "", "") for n in (1, 2, 3)], 1)


def replica(number: int, commit: int = 0) -> Replica:
    """Returns a stand-in with the fields of a replica that these parts use."""
    return cast(
        Replica,
        SimpleNamespace(replica_id=ReplicaId(number), raft=SimpleNamespace(commit=commit), unquiesce=lambda: None),
    )


@pytest.mark.interpreted
def test_turn_is_asked_for_once_until_it_runs() -> None:
    """The ready queue schedules one event-loop callback at a time, however many replicas are added."""
    scheduler, turns = Scheduler(), []

    def turn() -> None:
        queue.on_turn_started()
        turns.append(list(queue.now))
        queue.now.clear()

    queue = ReadyQueue(scheduler, turn)
    for _ in range(2):
        queue.add(replica(1))
        queue.add(replica(2))
        queue.schedule_turn()
        while scheduler.step():
            pass
    assert [[1, 2], [1, 2]] == turns


def test_replica_that_is_replaced_is_forgotten_wherever_it_waits() -> None:
    """A replaced replica object is removed from every queue, so that it cannot displace the new one with its id."""
    queue, old = ReadyQueue(Scheduler(), lambda: None), replica(1)
    for waiting in (queue.now, queue.after_sync, queue.next_turn):
        waiting[old.replica_id] = old
    queue.remove(old.replica_id)
    assert ({}, {}, {}) == (queue.now, queue.after_sync, queue.next_turn)


def test_leader_that_nobody_knows_is_asked_for_once_at_a_time() -> None:
    """A thousand requests for a shard with an unknown leader cause one lookup, and a response without a leader changes
    nothing.
    """
    peer_client, found = FakePeerClient(), list[ShardId]()
    registry = ReplicaRegistry(make_metadata().nodes[HERE], make_metadata(), make_env(peer_client))
    for expected in (None, NodeId(3)):
        for _ in range(3):
            registry.update_leader_hint(SHARD, None, found.append)
        (asked,) = peer_client.asked
        assert FIND_LEADER.number == asked.kind
        peer_client.asked.clear()
        asked.answer(FIND_LEADER.response.encode(expected))
        assert expected == registry.remote_leader(SHARD)
    assert [SHARD] == found


@pytest.mark.parametrize(
    ("groups", "left"),
    [
        ([GroupMembers(SHARD, [ReplicaId(1)], Index(1), commit=Index(9))], True),
        ([GroupMembers(SHARD, [ReplicaId(1)], Index(1), commit=Index(8))], False),
        ([GroupMembers(SHARD, [ReplicaId(1)], Index(10), commit=Index(9))], False),
        ([GroupMembers(SHARD, [ReplicaId(1), ReplicaId(5)], Index(1), commit=Index(9))], False),
        ([], False),
    ],
)
def test_replica_leaves_by_the_word_of_a_leader_that_knows_as_much(groups: list[GroupMembers], left: bool) -> None:
    """A replica is collected only on the report of a leader that has committed at least as much as the replica."""
    peer_client, news = FakePeerClient(), list[bool]()
    registry = ReplicaRegistry(make_metadata().nodes[HERE], make_metadata(), make_env(peer_client))
    registry.replicas[ReplicaId(5)] = replica(5, commit=9)
    env = make_env(peer_client)
    replica_gc = ReplicaGc(env, registry, on_left=lambda: news.append(True))
    replica_gc.start_timers()
    unlisted = {ReplicaId(5): SHARD}
    assert [] == replica_gc.collectable(unlisted)
    assert [(2, GROUP_MEMBERS.number), (3, GROUP_MEMBERS.number)] == [
        (asked.node, asked.kind) for asked in peer_client.asked
    ]
    peer_client.asked[0].answer(Unavailable("it is down"))
    peer_client.asked[1].answer(GROUP_MEMBERS.response.encode(groups))
    assert (replica_gc.collectable(unlisted), news) == (([5], [True]) if left else ([], []))
    peer_client.asked.clear()
    for _ in range(POLL_EVERY_TICKS):
        env.timers.tick()
    assert left == (not peer_client.asked), "nobody is asked again about what is settled"
