"""One user's messages neither delay those of another for long, nor fill a link or a node's memory."""

import tracemalloc
from dataclasses import replace

import pytest

from raftcache.clock import NS_PER_SECOND
from raftcache.config.settings import LimitsSection
from raftcache.errors import OutcomeUnknown, Overloaded
from raftcache.flow_control.shares import NO_OWNER, allowance
from raftcache.gateway.redis.rpcs import COUNT_SUBSCRIBERS, PUBLISH
from raftcache.gateway.redis.state.pubsub.send_window import SendWindow
from raftcache.gateway.redis.state.pubsub.subscriber_nodes import MESSAGES_PER_NODE_MAX
from raftcache.gateway.redis.state.pubsub.subscriptions import PubSub
from raftcache.redis.protocol.packing import pack
from tests.framework.gateway.redis_servers import LONG_DEADLINE, RedisServers, SecuredServers, Wire, script

HEAVY, QUIET = 1, 2
MIB = 1 << 20


def message(text: bytes) -> list[bytes]:
    return [pack([b"", b"c", text])]


def with_held_link(limits: LimitsSection | None = None) -> tuple[RedisServers, PubSub, Wire]:
    """Returns a cluster, one node's `PubSub`, and a subscriber on another node. Messages to that node are held."""
    servers = RedisServers(limits=limits or LimitsSection())
    subscriber = servers.connect(servers.nodes[1])
    subscriber.call("SUBSCRIBE c")
    servers.nodes.hold_calls = lambda call: call.kind == PUBLISH.number and call.target == servers.nodes[1].node
    return servers, servers.by_node[servers.nodes[2]].services.pubsub, subscriber


def release(servers: RedisServers) -> None:
    servers.nodes.hold_calls = lambda call: False
    for call in list(servers.nodes.held):
        servers.nodes.let_go(call)
    servers.nodes.run()


def assert_no_memory_is_held(servers: RedisServers) -> None:
    assert {0} == {server.env.gateway.in_flight.total for server in servers.by_node.values()}


def held_users(servers: RedisServers) -> list[int]:
    return [PUBLISH.request.decode(call.payload)[0] for call in servers.nodes.held]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("count", "size", "sent"),
    [(300, 1, allowance(MESSAGES_PER_NODE_MAX, 0, HEAVY)), (6, 400_000, 3)],
    ids=["many", "large"],
)
def test_a_user_takes_only_its_share_of_a_link(count: int, size: int, sent: int) -> None:
    """Another user's message leaves at once, and the waiting ones follow in order."""
    servers, pubsub, subscriber = with_held_link()
    texts, counts = [b"%d" % number + bytes(size) for number in range(count)], []
    for text in texts:
        pubsub.publish(HEAVY, message(text), counts.append)
    pubsub.publish(QUIET, message(b"quiet"), counts.append)
    assert [HEAVY] * sent + [QUIET] == held_users(servers)
    release(servers)
    received = [each[2] for each in subscriber.replies(count + 1)]
    assert (texts, [1] * (count + 1)) == ([text for text in received if text != b"quiet"], counts)
    assert_no_memory_is_held(servers)


@pytest.mark.slow
@pytest.mark.parametrize(
    "command", ["PUBLISH c m", script("redis.call('publish', 'c', 'm')")], ids=["client", "script"]
)
def test_a_message_counts_for_the_user_who_published_it(command: str | list[bytes]) -> None:
    """Two users' messages travel under two ids, and neither is that of clients without a user."""
    servers = SecuredServers(3)
    servers.nodes.hold_calls = lambda call: call.kind == PUBLISH.number
    for name in ("ada", "bob"):
        servers.signed_in(name, "readwrite").send(command)
    servers.until(lambda: len(set(held_users(servers))) == 2)
    assert NO_OWNER not in held_users(servers)


@pytest.mark.slow
def test_a_message_that_has_timed_out_keeps_its_room_or_is_never_sent() -> None:
    """Those in flight still occupy the other node, so none may follow them. The link serves again afterwards."""
    servers, pubsub, subscriber = with_held_link()
    servers.silent_ticks_max, outcomes = 1 << 30, []
    for _ in range(200):
        pubsub.publish(HEAVY, message(b"old"), outcomes.append)
    sent = len(servers.nodes.held)
    servers.until(lambda: len(outcomes) == 200)
    pubsub.publish(HEAVY, message(b"new"), outcomes.append)
    assert sent == len(servers.nodes.held) < 200
    release(servers)
    assert [b"old"] * sent + [b"new"] == [each[2] for each in subscriber.replies(sent + 1)]


def test_one_nodes_refusal_costs_the_subscribers_of_another_no_message() -> None:
    """The second message still waits for the healthy node when the other one refuses it."""
    servers, pubsub, subscriber = with_held_link()
    servers.connect(servers.nodes[3]).call("SUBSCRIBE c")
    outcomes: list[object] = []
    pubsub.publish(HEAVY, message(bytes(2 * MIB)), outcomes.append)
    servers.nodes.run()
    servers.nodes.hold_calls = lambda call: call.kind == PUBLISH.number
    pubsub.publish(HEAVY, message(b"second"), outcomes.append)
    servers.nodes.held.pop().answer(Overloaded("its queue is full"))
    release(servers)
    assert (b"second", [int, OutcomeUnknown]) == (subscriber.replies(2)[1][2], [type(each) for each in outcomes])


@pytest.mark.slow
def test_a_silent_node_costs_the_publishers_node_no_message() -> None:
    """The second message times out at the silent node while it waits behind a slow delivery here."""
    servers, pubsub, _ = with_held_link()
    servers.silent_ticks_max, outcomes, slow = 1 << 30, [], []
    subscriber = servers.connect(servers.nodes[2])
    subscriber.call("SUBSCRIBE c")
    handlers = servers.by_node[servers.nodes[2]].env.rpc._direct_handlers
    handler, handlers[PUBLISH.number] = handlers[PUBLISH.number], lambda *arguments: slow.append(arguments)
    for text in (bytes(2 * MIB), b"second"):
        pubsub.publish(HEAVY, message(text), outcomes.append)
    clock = servers.nodes[2].clock
    ends_ns = clock.monotonic_ns() + 5 * NS_PER_SECOND
    servers.until(lambda: clock.monotonic_ns() > ends_ns)
    handlers[PUBLISH.number] = handler
    handler(*slow[0])
    assert (b"second", [OutcomeUnknown] * 2) == (subscriber.replies(2)[1][2], [type(each) for each in outcomes])


@pytest.mark.slow
def test_counts_do_not_wait_for_messages_and_have_a_limit_of_their_own() -> None:
    """Each of the later counts names a megabyte of channels."""
    servers, pubsub, _ = with_held_link()
    pubsub.publish(NO_OWNER, message(bytes(2 * MIB)), lambda _: None)
    assert [b"c", 1] == servers.connect(servers.nodes[2]).call("PUBSUB NUMSUB c")
    servers.nodes.hold_calls = lambda call: (
        call.kind == COUNT_SUBSCRIBERS.number and call.target == servers.nodes[1].node
    )
    for _ in range(3):
        servers.connect(servers.nodes[2]).send([b"PUBSUB", b"NUMSUB", *[bytes(1024)] * 1024])
    servers.nodes.run()
    assert [PUBLISH.number, COUNT_SUBSCRIBERS.number] == [call.kind for call in servers.nodes.held]


def test_a_message_is_encoded_once_for_all_nodes() -> None:
    """A copy of 16 MiB for each node would stall the event loop."""
    servers, pubsub, _ = with_held_link()
    servers.connect(servers.nodes[3]).call("SUBSCRIBE c")
    servers.nodes.hold_calls = lambda call: call.kind == PUBLISH.number
    pubsub.publish(HEAVY, message(b"m"), lambda _: None)
    first, second = servers.nodes.held
    assert first.payload is second.payload


def test_a_large_message_is_not_copied_on_its_own_node() -> None:
    """Each copy of 16 MiB holds the event loop for 20 ms or more."""
    servers = RedisServers(1, limits=LimitsSection())
    wire = servers.connect(servers.nodes[1])
    wire.send([b"PUBLISH", b"c", bytes(4 * MIB)])
    tracemalloc.start()
    try:
        assert [0] == wire.replies(1)
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert 4 * MIB < peak_bytes < 6 * MIB, "only the parser may copy it"


def test_a_slow_delivery_lets_another_users_message_pass() -> None:
    """The node pauses after each of the patterns that it tries."""
    servers = RedisServers(1, settings=replace(LONG_DEADLINE, turn_us=0))
    subscriber, pubsub = servers.connect(servers.nodes[1]), servers.by_node[servers.nodes[1]].services.pubsub
    subscriber.send("PSUBSCRIBE " + " ".join(f"c*{number}" for number in range(50)))
    subscriber.replies(50)
    finished: list[int] = []
    for user, channel in [(HEAVY, b"c"), (HEAVY, b"c"), (QUIET, b"other")]:
        pubsub.publish(user, [pack([b"", channel, b"m"])], lambda _, user=user: finished.append(user))
    servers.until(lambda: len(finished) == 3)
    assert [QUIET, HEAVY, HEAVY] == finished


@pytest.mark.slow
def test_messages_of_scripts_are_dropped_beyond_their_users_share() -> None:
    """No client waits for them, so nothing else bounds their memory."""
    servers, pubsub, subscriber = with_held_link(LimitsSection(in_flight_bytes_max=4 * MIB))
    logged: list[str] = []
    servers.by_node[servers.nodes[2]].env.limiter.on_refused = lambda *line: logged.append(line[2])
    for _ in range(20):
        pubsub.publish_in_background(HEAVY, message(bytes(100_000)))
    pubsub.publish_in_background(QUIET, message(b"quiet"))
    assert 800_000 < servers.by_node[servers.nodes[2]].env.gateway.in_flight.total < MIB
    release(servers)
    assert (12, True) == (len(logged), subscriber.closed)
    assert_no_memory_is_held(servers)


def test_a_receiver_drops_messages_beyond_their_users_share() -> None:
    """Many nodes together can send more than it may queue."""
    servers = RedisServers(
        1, settings=replace(LONG_DEADLINE, turn_us=0), limits=LimitsSection(in_flight_bytes_max=2 * MIB)
    )
    env, outcomes = servers.by_node[servers.nodes[1]].env, []
    for user, size in [(HEAVY, 100_000)] * 10 + [(QUIET, 10_000)]:
        env.rpc.call(
            env.node_id, PUBLISH, (user, message(bytes(size))), lambda each, user=user: outcomes.append((user, each))
        )
    servers.until(lambda: len(outcomes) == 11)
    assert [HEAVY, HEAVY] == [user for user, outcome in outcomes if outcome != 0]


@pytest.mark.slow
def test_users_take_turns_in_a_full_window() -> None:
    """Nobody waits for ever, even if more users publish than there is room for."""
    window, sent = SendWindow(MESSAGES_PER_NODE_MAX, MIB), []
    users = list(range(1, 2 * MESSAGES_PER_NODE_MAX))
    for user in users * 2:
        window.add(user, 1, lambda user=user: sent.append(user))
    for number in range(len(users)):
        window.release(sent[number], 1)
    assert set(users) == set(sent)
