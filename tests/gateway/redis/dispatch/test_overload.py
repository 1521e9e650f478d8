"""Deep queues and large replies: when the Redis port sends a write again, when it lets it wait, and when it refuses it."""

import pytest

from raftcache.config.settings import RedisSection
from tests.framework.gateway.redis_servers import RedisServers, Wire
from tests.framework.nodes.cluster import RecordedRpc

MIB = bytes(1 << 20)


def warm(servers: RedisServers) -> Wire:
    """Returns a client at a follower whose sessions are open."""
    wire = servers.connect()
    wire.pipeline("SET warm 1", "GETSET warm 1")
    return wire


def record(servers: RedisServers, word: bytes, *, hold: bool) -> list[RecordedRpc]:
    """Returns a list that receives each request between nodes that contains `word`."""
    calls: list[RecordedRpc] = []

    def hold_call(call: RecordedRpc) -> bool:
        if word in call.payload:
            calls.append(call)
        return hold and word in call.payload

    servers.nodes.hold_calls = hold_call
    return calls


@pytest.mark.slow
@pytest.mark.parametrize("command", ["SET queued 1", "INCRBYFLOAT queued 1"])
def test_a_write_that_waits_at_a_living_leader_is_sent_once(command: str) -> None:
    """The write is not resent although the leader responds to nothing for three seconds."""
    servers = RedisServers()
    wire, servers.silent_ticks_max = warm(servers), 100
    calls = record(servers, b"queued", hold=True)
    wire.send(command)
    servers.nodes.run()
    for _ in range(30):
        servers.tick()
    (call,) = calls
    servers.nodes.let_go(call)
    assert wire.replies(1)[0] in (b"OK", b"1")


@pytest.mark.slow
@pytest.mark.parametrize("command", ["SET queued 1", "INCRBYFLOAT queued 1"])
def test_a_write_is_resent_as_soon_as_another_node_leads(command: str) -> None:
    """The write does not wait until the connection to the old leader breaks."""
    servers = RedisServers(settings=RedisSection())
    wire, here = warm(servers), next(node for node in servers.nodes if not node.leads())
    calls = record(servers, b"queued", hold=True)
    wire.send(command)
    servers.nodes.run()
    began_ns = here.clock.monotonic_ns()
    servers.nodes.make_leader(here)
    assert wire.replies(1)[0] in (b"OK", b"1")
    assert (1, True) == (len(calls), here.clock.monotonic_ns() - began_ns < 10**9)


def test_a_write_that_waits_for_the_disk_of_its_own_node_is_proposed_once() -> None:
    """A write at the local leader cannot be lost in transit, so it is not resent during three seconds without a response."""
    servers = RedisServers(1, settings=RedisSection(), sync_inline_below_us=-1)
    node = servers.nodes[1]
    wire = servers.connect(node)
    wire.call("SET warm 1")
    before = node.replica().commands_applied
    node.scheduler.hold = True
    wire.send("SET queued 1")
    for _ in range(30):
        servers.tick()
    assert before == node.replica().commands_applied
    node.scheduler.hold = False
    assert ([b"OK"], before + 1) == (wire.replies(1), node.replica().commands_applied)


@pytest.mark.slow
def test_large_replies_take_turns_and_delay_no_plain_write() -> None:
    """No tick passes, so no write has waited for a retry; and after the first large reply each value is sent once."""
    servers = RedisServers()
    wires, counter = [servers.connect() for _ in range(6)], warm(servers)
    for number, wire in enumerate(wires):
        wire.call([b"SET", b"page%d" % number, MIB])
    wires[0].call([b"GETSET", b"page0", MIB])
    clock = counter.connection.client.env.gateway.clock
    began_ns, calls = clock.monotonic_ns(), record(servers, b"page", hold=False)
    for number, wire in enumerate(wires):
        wire.send([b"GETSET", b"page%d" % number, MIB])
    assert 1 == counter.call("INCR visits")
    assert [[MIB]] * 6 == [wire.replies(1) for wire in wires]
    assert (began_ns, 6) == (clock.monotonic_ns(), sum(call.payload.count(b"page") for call in calls))


@pytest.mark.slow
def test_writes_that_a_full_session_refuses_are_all_done() -> None:
    """The first large replies come as a surprise, and the session refuses the writes behind them."""
    servers = RedisServers()
    wire = warm(servers)
    wire.pipeline(*[[b"SET", b"page%d" % number, MIB] for number in range(5)])
    clock = wire.connection.client.env.gateway.clock
    began_ns = clock.monotonic_ns()
    assert [MIB] * 5 == wire.pipeline(*[f"GETDEL page{number}" for number in range(5)])
    assert began_ns == clock.monotonic_ns()
