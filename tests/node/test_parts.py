"""Single parts of a node, with nothing but the surroundings and the parts that they take: no engine, no other node."""

from __future__ import annotations

import random
from dataclasses import dataclass
from types import SimpleNamespace
from typing import cast

import pytest

from raftcache.catalog.metadata import ClusterMetadata, NodeMetadata, initial_metadata
from raftcache.errors import Unavailable
from raftcache.ids import ClusterId, Index, NodeId, ReplicaId, ShardId
from raftcache.shard.env import Env, Network, OnReply
from raftcache.shard.raft_groups.ready_queue import ReadyQueue
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.raft_groups.replica_gc import POLL_EVERY_TICKS, ReplicaGc
from raftcache.shard.replica.replica import Replica
from raftcache.shard.rpc.endpoint import RpcEndpoint
from raftcache.shard.rpc.messages import FIND_LEADER, GROUP_MEMBERS, GroupMembers
from raftcache.shard.settings import EngineSettings
from raftcache.statemachine.model.limits import KvLimits
from tests.framework.fakes.clock import ManualClock
from tests.framework.nodes.cluster import SHARD, Recorder, Scheduler

HERE = NodeId(1)


@dataclass
class Asked:
    """A request to another node that the test answers."""

    node: NodeId
    kind: int
    answer: OnReply


class Questions:
    """The part of a network that asks other nodes."""

    def __init__(self) -> None:
        self.asked: list[Asked] = []

    def request(self, node: NodeId, kind: int, payload: bytes, on_reply: OnReply, deadline_ns: int) -> None:
        del payload, deadline_ns
        self.asked.append(Asked(node, kind, on_reply))

    def connected(self, node: NodeId) -> bool:
        return node != HERE


def surroundings(questions: Questions, scheduler: Scheduler | None = None) -> Env:
    def nothing(*_: object) -> None:
        raise AssertionError("this part uses no disk, and cannot end the process")

    clock, observer, network = ManualClock(), Recorder(), cast(Network, questions)
    return Env(
        settings=EngineSettings(),
        limits=KvLimits(),
        clock=clock,
        random=random.Random(1),
        network=network,
        rpc=RpcEndpoint(HERE, network, clock, observer),
        scheduler=scheduler or Scheduler(),
        open_state=nothing,  # type: ignore[arg-type]
        cpu_ns=lambda: 0,
        memory_free=nothing,  # type: ignore[arg-type]
        disk_free=nothing,  # type: ignore[arg-type]
        fatal=nothing,  # type: ignore[arg-type]
        observer=observer,
    )


def directory() -> ClusterMetadata:
    """Three nodes, each with a replica of the one shard."""
    return initial_metadata(ClusterId(7), [NodeMetadata(NodeId(n), f"n{n}", "", "", "") for n in (1, 2, 3)], 1)


def replica(number: int, commit: int = 0) -> Replica:
    """What these parts see of one."""
    return cast(
        Replica,
        SimpleNamespace(replica_id=ReplicaId(number), raft=SimpleNamespace(commit=commit), unquiesce=lambda: None),
    )


@pytest.mark.interpreted
def test_turn_is_asked_for_once_until_it_runs() -> None:
    """However many replicas are touched: the event loop is not flooded."""
    scheduler, turns = Scheduler(), []

    def turn() -> None:
        agenda.on_turn_started()
        turns.append(list(agenda.now))
        agenda.now.clear()

    agenda = ReadyQueue(scheduler, turn)
    for _ in range(2):
        agenda.add(replica(1))
        agenda.add(replica(2))
        agenda.schedule_turn()
        while scheduler.step():
            pass
    assert [[1, 2], [1, 2]] == turns


def test_replica_that_is_replaced_is_forgotten_wherever_it_waits() -> None:
    """Its old object would displace the new one of its id, whose work nobody would do."""
    agenda, old = ReadyQueue(Scheduler(), lambda: None), replica(1)
    for waiting in (agenda.now, agenda.after_sync, agenda.next_turn):
        waiting[old.replica_id] = old
    agenda.remove(old.replica_id)
    assert ({}, {}, {}) == (agenda.now, agenda.after_sync, agenda.next_turn)


def test_leader_that_nobody_knows_is_asked_for_once_at_a_time() -> None:
    """A thousand requests for its shard make one question; an answer that names nobody is no news."""
    questions, found = Questions(), list[ShardId]()
    places = ReplicaRegistry(directory().nodes[HERE], directory(), surroundings(questions))
    for expected in (None, NodeId(3)):
        for _ in range(3):
            places.update_leader_hint(SHARD, None, found.append)
        (asked,) = questions.asked
        assert FIND_LEADER.number == asked.kind
        questions.asked.clear()
        asked.answer(FIND_LEADER.response.encode(expected))
        assert expected == places.remote_leader(SHARD)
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
    """A leader that was replaced without noticing may never have heard of it."""
    questions, news = Questions(), list[bool]()
    places = ReplicaRegistry(directory().nodes[HERE], directory(), surroundings(questions))
    places.replicas[ReplicaId(5)] = replica(5, commit=9)
    env = surroundings(questions)
    departures = ReplicaGc(env, places, on_left=lambda: news.append(True))
    departures.start_timers()
    unlisted = {ReplicaId(5): SHARD}
    assert [] == departures.collectable(unlisted)
    assert [(2, GROUP_MEMBERS.number), (3, GROUP_MEMBERS.number)] == [
        (asked.node, asked.kind) for asked in questions.asked
    ]
    questions.asked[0].answer(Unavailable("it is down"))
    questions.asked[1].answer(GROUP_MEMBERS.response.encode(groups))
    assert (departures.collectable(unlisted), news) == (([5], [True]) if left else ([], []))
    questions.asked.clear()
    for _ in range(POLL_EVERY_TICKS):
        env.timers.tick()
    assert left == (not questions.asked), "nobody is asked again about what is settled"
