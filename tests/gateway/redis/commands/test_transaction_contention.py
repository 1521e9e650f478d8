"""Transactions against plain writes that never pause."""

from types import SimpleNamespace

import pytest

from raftcache.redis.execution import reruns
from raftcache.shard.request import CallbackSink, Latch, ReplySink, Request
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.operations import Append, Increment, KeyOperation, OptimisticCommit, Put, Touch
from tests.framework.gateway.redis_servers import RedisServers

WRITES_MAX = 100
PAIR = (b"{t}a", b"{t}b")


def race(operation: type[Increment | Put]) -> tuple[int, object]:
    """Returns the number of plain writes until a transaction committed, and the key's value. One such write reaches the
    leader just before each commit of the transaction.
    """
    servers, sent = RedisServers(), []
    wire, leader = servers.connect(), servers.nodes.lead()
    wire.call("SET n 0")
    leaders_executor = servers.by_node[leader]._executor
    namespace = servers.by_node[leader].env.gateway.routes.namespace("redis-0")
    write = Increment(b"n", 1, namespace=namespace) if operation is Increment else Put(b"n", b"5", namespace=namespace)

    def submit(requests: list[Request], sink: ReplySink) -> None:
        if len(sent) < WRITES_MAX:
            sent.append(Request(None, write, requests[0].slot, requests[0].deadline_ns))
            leader.server.submit(sent[-1:], CallbackSink(lambda _: None))
        leader.server.submit(requests, sink)

    leaders_executor._env.submitter = SimpleNamespace(submit=submit)
    assert 2 == len(wire.pipeline("MULTI", "GET n", "INCRBY n 1000", "EXEC")[-1])
    return len(sent), wire.call("GET n")


@pytest.mark.slow
@pytest.mark.parametrize("operation", [Increment, Put])
def test_a_transaction_commits_despite_constant_writes(operation: type[Increment | Put]) -> None:
    """The writes that waited for it are not lost."""
    count, value = race(operation)
    assert count < WRITES_MAX
    assert (b"%d" % (1000 + count) if operation is Increment else b"5") == value


@pytest.mark.slow
@pytest.mark.interpreted
def test_without_latches_a_transaction_starves(monkeypatch: pytest.MonkeyPatch) -> None:
    """This is the canary: without latches, the transaction loses the race."""
    monkeypatch.setattr(reruns, "Latch", lambda *_: None)
    assert WRITES_MAX == race(Increment)[0]


def test_a_latch_lasts_until_it_is_released() -> None:
    """It delays writes to its slot, but no read and no earlier write."""
    servers = RedisServers(kind="sharded")
    wire, leader, slot, latch = servers.connect(), servers.nodes.lead(), slot_of(b"n"), Latch({b"n"})
    wire.call("SET n 0")
    commit = OptimisticCommit(slot, [], [], [], wire.connection.client.env.gateway.routes.namespace("redis-0"))
    leader.server.submit(
        [Request(None, commit, slot, 1 << 62, local_only=True, latch=latch)], CallbackSink(lambda _: None)
    )
    assert [b"0", 1] == wire.pipeline("GET n", "INCR other")
    wire.send("INCR n")
    for _ in range(20):
        servers.tick()
    assert b"0" == servers.connect().call("GET n")
    latch.is_released = True
    assert [1] == wire.replies(1)


@pytest.mark.slow
@pytest.mark.parametrize("read", [b"GET", b"TTL"])
def test_reads_between_the_steps_of_an_entry_see_no_half_of_a_transaction(read: bytes) -> None:
    """A read-only EXEC reads over several turns, while a costly log entry changes its first and its last key together."""
    servers = RedisServers(1)
    node = servers.nodes.lead()
    wire, large = servers.connect(node), [b"{t}%d" % number for number in range(25)]
    namespace = servers.by_node[node].env.gateway.routes.namespace(wire.connection.client.namespace)
    wire.pipeline(*[[b"SET", key, b"old"] for key in PAIR])
    for key in large:
        wire.call([b"SET", key, bytes(1_000_000)])
    wire.send("MULTI", [read, PAIR[0]], *[[b"STRLEN", key] for key in large], [read, PAIR[1]], "EXEC")
    while not node.replica().reads:
        assert node.scheduler.step()
    # Another TTL takes no revision.
    changes: list[KeyOperation] = [
        Put(key, b"new", namespace=namespace) if read == b"GET" else Touch(key, 10**6, namespace=namespace)
        for key in PAIR
    ]
    commit = Request(None, OptimisticCommit(slot_of(PAIR[0]), [], changes, [], namespace), slot_of(PAIR[0]), 1 << 62)
    node.server.submit([commit], CallbackSink(lambda _: None))
    for _ in range(50):
        servers.nodes.ask(node, Append(large[0], b"x", namespace=namespace), run=False)
    while node.scheduler.step():
        node.scheduler.wait()  # A quick disk: the entry is committed before the reads have ended.
    replies = wire.replies(len(large) + 4)[-1]
    assert isinstance(replies, list)
    assert replies[0] == replies[-1]
