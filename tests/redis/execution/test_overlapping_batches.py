"""A batch runs while the earlier ones of its slot commit, except for the calls that read their keys."""

import pytest

from raftcache.config.settings import RedisSection
from raftcache.redis.execution.scheduler import BATCHES_PER_SLOT_MAX
from raftcache.redis.lua.child_process import LuaProcess
from raftcache.statemachine.operations import OptimisticCommit
from tests.framework.gateway.redis_servers import RedisServers, Wire, Words, script
from tests.framework.nodes.cluster import paused


class SlowLinks:
    """A pinned database whose leader gets no message until the test awaits a reply."""

    def __init__(self, **options: object) -> None:
        self.servers = RedisServers(kind="pinned", **options)
        self.leader = self.servers.nodes.lead()
        for opens_session in ("SET session 1", "HSET sessions f 1"):
            self.servers.connect(self.leader).call(opens_session)
        self._applied = self.leader.replica().commands_applied

    def send(self, *commands: Words, wire: Wire | None = None) -> Wire:
        wire = wire or self.servers.connect(self.leader)
        wire.send(*commands)
        self.leader.run_alone()
        return wire

    def committing(self) -> list[bytes]:
        """Returns the keys that the commits in flight change."""
        operations = [request.operation for request in self.leader.engine.pending._sinks]
        return [change.key for each in operations if isinstance(each, OptimisticCommit) for change in each.changes]

    def logged(self) -> int:
        """Returns the number of commands in the log, which includes commits that have had a conflict."""
        assert not self.servers.by_node[self.leader]._executor._scheduler.queues
        return self.leader.replica().commands_applied - self._applied


@pytest.mark.slow
def test_calls_on_other_keys_wait_for_no_commit_up_to_a_limit() -> None:
    """The calls beyond it share the next batch."""
    links, names = SlowLinks(), [b"h%d" % number for number in range(BATCHES_PER_SLOT_MAX + 3)]
    wires = [links.send([b"HSET", name, b"f", b"1"]) for name in names]
    assert names[:BATCHES_PER_SLOT_MAX] == links.committing()
    assert ([[1]] * len(names), BATCHES_PER_SLOT_MAX + 1) == ([wire.replies(1) for wire in wires], links.logged())


@pytest.mark.slow
@pytest.mark.parametrize(
    "push",
    [
        "RPUSH l x",
        script("return redis.pcall('rpush', 'l', 'x')", "undeclared"),
        script("redis.call('dbsize') return redis.call('rpush', 'l', 'x')", "undeclared"),
    ],
)
def test_calls_on_a_key_in_flight_wait_in_order_and_hold_up_no_other(push: Words) -> None:
    """They share one later commit, and none has a conflict."""
    links = SlowLinks()
    wires = [links.send("RPUSH l x"), links.send(push), links.send(push), links.send("RPUSH other x")]
    assert [b"l", b"other"] == links.committing()
    assert ([[1], [2], [3], [1]], 3) == ([wire.replies(1) for wire in wires], links.logged())


@pytest.mark.slow
def test_a_call_on_two_keys_is_not_starved_by_calls_on_each() -> None:
    """One of the keys is always in flight."""
    links = SlowLinks()
    nodes, both = links.servers.nodes, None
    for step in range(40):
        links.send(f"RPUSH {'ab'[step % 2]} x")
        both = both or links.send("RPOPLPUSH a b")
        nodes.deliver_mail()
        for node in nodes:
            node.run_alone()
    assert [b"x"] == both._replies


def test_a_batch_with_a_conflict_runs_again_after_the_later_ones() -> None:
    """A plain write changes its key while a second batch is committing."""
    links = SlowLinks()
    wires = [links.send(each) for each in ("SET n 10", "INCRBYFLOAT n 1", "INCRBYFLOAT m 1", "INCRBYFLOAT n 2")]
    assert [b"n", b"m"] == links.committing()
    assert ([[b"OK"], [b"11"], [b"1"], [b"13"]], 4) == ([wire.replies(1) for wire in wires], links.logged())


def test_watch_notices_a_key_that_commits_in_flight_create_and_delete() -> None:
    """Both are in the log before the transaction, which would find the key absent again."""
    links = SlowLinks()
    watcher = links.servers.connect(links.leader)
    watcher.call("WATCH k")
    links.send("HSET k f 1")
    links.send("DEL k")
    assert links.send("MULTI", "HSET h f 1", "EXEC", wire=watcher).replies(3)[-1] is None


@pytest.mark.interpreted
def test_a_script_runs_into_an_undeclared_key_in_flight_only_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its further calls wait for the same commit without a run."""
    links, sent, send = SlowLinks(), [], LuaProcess.send
    monkeypatch.setattr(LuaProcess, "send", lambda self, message: sent.append(message[:2]) or send(self, message))
    links.send("RPUSH l x")
    wires = [links.send(script("return redis.call('rpush', 'l', 'x')", name)) for name in "abcd"]
    assert 1 == sent.count([b"", b"named"])
    assert [[2], [3], [4], [5]] == [wire.replies(1) for wire in wires]


@pytest.mark.slow
def test_a_call_does_not_wait_for_a_commit_that_has_ended_meanwhile() -> None:
    """A long script reaches the key in flight only after that commit."""
    links = SlowLinks(settings=RedisSection(turn_us=0))
    nodes, first = links.servers.nodes, links.send("RPUSH l x")
    (queue,) = links.servers.by_node[links.leader]._executor._scheduler.queues.values()
    with paused(links.leader, lambda: len(queue.batches) == 2 and queue.batches[1].view is not None):
        second = links.send(
            script("for i = 1, 30 do redis.pcall('get', 'k') end return redis.call('rpush', 'l', 'x')", "k")
        )
        nodes.run()
        assert [{b"l"}] == queue.batches[1].view.in_flight_keys
    nodes.run()
    assert [1, 2] == first._replies + second._replies
