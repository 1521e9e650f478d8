"""Clients append to lists by scripts, transactions and plain writes, while requests are delayed, responses lost and
leaders cut off, in simulated time. The checker of the fault suite judges what they saw, and must catch each broken build.
"""

import random
from collections.abc import Callable, Generator
from dataclasses import replace
from itertools import count

import pytest

from faults.checkers.linearizability.objects import check_list
from faults.history import Json, Op, Status
from raftcache.config.settings import LimitsSection, RedisSection
from raftcache.gateway.redis.rpcs import LEADER_CALL
from raftcache.redis.execution.batch import CallBatch
from raftcache.redis.execution.running_call import RunningCall
from raftcache.redis.runtime.batch_view import BatchView
from raftcache.redis.runtime.slot_view import SlotView
from raftcache.statemachine.applier import EntryApplier
from raftcache.statemachine.operations import CheckUnchanged, OptimisticCommit
from tests.framework.gateway.redis_servers import RedisServers, Words
from tests.framework.nodes.cluster import InProcessCluster, InProcessNode

APPEND = "local list = (redis.call('get', KEYS[1]) or '') .. ARGV[1] redis.call('set', KEYS[1], list) "
READ = b"return redis.call('get', KEYS[1])"
WAYS = ("script", "ordinary script", "refused script", "multi", "watch", "plain", "read", "read-only read")
CLIENTS, ROUNDS = 18, 30

Exchange = Generator[list[Words], list[object], object]
"""One operation of a client: it yields pipelines, is sent their replies, and returns the reply that tells its outcome."""


def exchange(way: str, key: bytes, element: bytes) -> Exchange:
    """Appends `element` to the list `key` or reads it, in one of the `WAYS`."""
    if way.endswith("read"):
        return (yield [[b"EVAL" if way == "read" else b"EVAL_RO", READ, b"1", key]])[0]
    if way == "plain":
        return (yield [[b"APPEND", key, element]])[0]
    if way.endswith("script"):
        call = {"script": "", "ordinary script": "redis.call('ping')", "refused script": "redis.call('select', 1)"}[way]
        return (yield [[b"EVAL", f"{APPEND} {call} return list".encode(), b"1", key, element]])[0]
    write = [b"APPEND", key, element]
    if way == "watch":
        value = (yield [[b"WATCH", key], [b"GET", key]])[1]
        if isinstance(value, str):
            yield ["UNWATCH"]
            return "TRYAGAIN"
        write = [b"SET", key, (value or b"") + element]
    executed = (yield ["MULTI", write, [b"GET", key], "EXEC"])[-1]
    return executed[1] if isinstance(executed, list) else executed or "ABORTED"


def client(
    servers: RedisServers, node: InProcessNode, draw: random.Random, history: list[Op], clock: "count[int]"
) -> Generator[None, None, None]:
    """Runs random operations one after the other, records them in `history`, and yields while it waits."""
    wire = servers.connect(node)
    while True:
        # A transaction under WATCH seldom commits beside other writes, so every client begins with one.
        way = draw.choice(WAYS) if len(history) >= CLIENTS else "watch"
        if all(servers.nodes.is_cut(node.node, other.node) for other in servers.nodes if other is not node):
            way = draw.choice(["read", "read-only read"])  # A write would only wait, and block the slot.
        key, number = draw.choice(["{t}a", "{t}b"]), next(clock)
        what = ("list", None) if way.endswith("read") else ("append", number)
        place, steps, replies = len(history), exchange(way, key.encode(), b"%d " % number), None
        history.append(Op(number, key, *what, None, number, None, "info"))
        try:
            while True:
                commands = steps.send(replies)
                wire.send(*commands)
                while len(wire._replies) < len(commands):
                    yield
                replies, wire._replies = wire._replies, []
        except StopIteration as end:
            reply = end.value
        status: Status = "ok" if not isinstance(reply, str) else "info" if reply.startswith("UNCERTAIN") else "fail"
        result: Json = None if isinstance(reply, (str, int)) else [int(word) for word in (reply or b"").split()]
        history[place] = Op(number, key, *what, result, number, next(clock), status, extra={"way": way})
        yield


def depose_leader(nodes: InProcessCluster) -> None:
    """Cuts the leader off, and has the others elect a new one. Its clock stands still meanwhile, so it still takes itself
    for the leader.
    """
    old = nodes.lead()
    nodes.isolate(old)
    while nodes.lead() is old:
        for node in nodes:
            if node is not old:
                node.clock.advance_ns(nodes.settings.raft.tick_ns)
                node.engine.tick()
        nodes.run()


def simulate(seed: int) -> tuple[list[Op], int]:
    """Returns the history of one run, and the most calls that one commit of it has carried."""
    servers, draw = RedisServers(settings=RedisSection()), random.Random(seed)
    nodes, history, clock, largest = servers.nodes, list[Op](), count(1), 0
    clients = [client(servers, node, draw, history, clock) for node in [*nodes] * (CLIENTS // 3)]
    nodes.hold_calls = lambda call: call.kind == LEADER_CALL.number or draw.random() < 0.2
    for number in range(ROUNDS):
        for each in clients:
            next(each)
        nodes.run()
        # Most requests of a round arrive in one iteration of the event loop, and the others in a later round.
        draw.shuffle(nodes.held)
        while len(nodes.held) > number % 2:
            nodes.let_go(nodes.held.pop())
        nodes.deliver_mail()
        deposes = number % 15 == 7
        nodes.lose_answers = lambda call, deposes=deposes: deposes and call.kind == LEADER_CALL.number
        for node in nodes:
            node.scheduler.step()
            commits = [getattr(request.operation, "replies", ()) for request in node.engine.pending._sinks]
            largest = max([largest, *map(len, commits)])
        servers.tick()
        if deposes:
            depose_leader(nodes)
        elif number % 15 == 13:
            nodes.heal()
    return history, largest


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *[pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 40)]])
def test_batches_are_linearizable_and_count_once(seed: int) -> None:
    """Every way that can succeed does, and several calls share a commit."""
    history, largest = simulate(seed)
    verdict = check_list(history)
    assert verdict.ok, verdict
    assert ({*WAYS} - {"refused script"}, True) == ({op.extra["way"] for op in history if op.ok}, largest > 1)


def reads_are_not_compared(patch: pytest.MonkeyPatch) -> None:
    """The commit has no conditions."""
    evaluate = OptimisticCommit.evaluate
    patch.setattr(OptimisticCommit, "evaluate", lambda self, state: evaluate(replace(self, seen=[]), state))


def unchanged_batch_takes_no_read_index(patch: pytest.MonkeyPatch) -> None:
    """A batch that has changed nothing responds at once."""

    def final_operations(self: CallBatch, view: BatchView, limits: LimitsSection) -> object:
        return (each for each in original(self, view, limits) if not isinstance(each, CheckUnchanged))

    original = CallBatch.final_operations
    patch.setattr(CallBatch, "final_operations", final_operations)


def only_the_first_stamp_is_kept(patch: pytest.MonkeyPatch) -> None:
    """The sessions know nothing of the later calls of a batch."""

    def commit_once(self: EntryApplier, command: object, *rest: object) -> object:
        del command.operation.replies[1:]
        return original(self, command, *rest)

    original = EntryApplier._commit_once
    patch.setattr(EntryApplier, "_commit_once", commit_once)


def refused_call_leaves_its_writes(patch: pytest.MonkeyPatch) -> None:
    """A call's writes join the batch although it has failed."""

    def respond(self: RunningCall, outcome: object, **options: bool) -> None:
        if self.view is not None and self.call.stamp is not None:
            self.view.batch.keys.stored.update(self.view.keys.stored)
            self.view.batch.keys.changed.update(self.view.keys.changed)
            self.view.batch.keys.written.update(self.view.keys.written)
        original(self, outcome, **options)

    original = RunningCall.respond
    patch.setattr(RunningCall, "respond", respond)


def watch_ignores_the_batch(patch: pytest.MonkeyPatch) -> None:
    """EXEC compares a watched key as the shard stores it."""

    def watch_version(self: SlotView, key: bytes) -> object:
        changed, self.batch.keys.changed = self.batch.keys.changed, {}
        version, self.batch.keys.changed = original(self, key), changed
        self._before.clear()
        return version

    original = SlotView.watch_version
    patch.setattr(SlotView, "watch_version", watch_version)


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize(
    "bug",
    [
        reads_are_not_compared,
        unchanged_batch_takes_no_read_index,
        only_the_first_stamp_is_kept,
        refused_call_leaves_its_writes,
        watch_ignores_the_batch,
    ],
)
def test_a_broken_build_is_caught(bug: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch) -> None:
    """The checker finds a violation within a few seeds."""
    bug(monkeypatch)
    assert any("violation" == check_list(simulate(seed)[0]).kind for seed in range(3))
