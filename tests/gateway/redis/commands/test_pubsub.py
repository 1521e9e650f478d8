"""Messages and keyspace events between the clients of different nodes."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial

import pytest

from raftcache.errors import Compacted
from raftcache.gateway.redis.rpcs import COUNT_RECEIVERS, PUBLISH, SUBSCRIBER_LEASE
from raftcache.gateway.redis.state.pubsub.subscriber_nodes import GRANT_NS, PUBLISHER_NS, TIMEOUT_NS
from raftcache.gateway.redis.state.pubsub.subscriptions import BACKLOG_BYTES_MAX
from raftcache.redis.protocol.packing import pack
from tests.framework.gateway.redis_servers import LONG_DEADLINE, RedisServers, Wire, script
from tests.framework.nodes.cluster import InProcessNode, RecordedRpc
from tests.simulation.zoo import broken


def rest(subscriber: Wire) -> list[object]:
    """Returns the channel and text of the messages that the subscriber has received so far."""
    subscriber.servers.nodes.run()
    subscriber.send("PING")
    return [message[-2:] for message in iter(lambda: subscriber.replies(1)[0], [b"pong", b""])]


def test_messages_reach_all_nodes_and_are_counted() -> None:
    """Shard channels are separate from ordinary channels, and a closed connection no longer counts as a subscriber."""
    servers = RedisServers()
    first, second, publisher = (servers.connect(node) for node in servers.nodes)
    first.pipeline("SUBSCRIBE news", "PSUBSCRIBE n*")
    second.pipeline("SSUBSCRIBE news", "PSUBSCRIBE n*")
    assert [3, 1, 0] == publisher.pipeline("PUBLISH news 1", "SPUBLISH news 2", "PUBLISH other 3")
    assert [[b"news", b"1"], [b"news", b"1"]] == rest(first)
    assert [[b"news", b"1"], [b"news", b"2"]] == rest(second)
    assert [[b"news"], [b"news", 1], 1] == publisher.pipeline("PUBSUB CHANNELS", "PUBSUB NUMSUB news", "PUBSUB NUMPAT")
    first.close()
    servers.nodes.run()
    assert [1, []] == publisher.pipeline("PUBLISH news 4", "PUBSUB CHANNELS")


@pytest.mark.slow
def test_a_count_without_a_node_that_keeps_its_subscribers_is_an_error() -> None:
    """Only the counting node misses its responses. A lock library would take the lower count for a free lock."""
    servers = RedisServers()
    wire, holder = servers.connect(servers.nodes[3]), servers.connect(servers.nodes[1])
    holder.call("SUBSCRIBE lock")
    servers.nodes.lose_answers = lambda call: call.target == servers.nodes[1].node
    replies = wire.pipeline("PUBSUB NUMSUB lock", "PUBLISH lock m")
    assert (["TRYAGAIN", "UNCERTAIN"], False) == ([str(each).split()[0] for each in replies], holder.closed)
    servers.nodes.lose_answers = lambda call: False
    assert [[b"lock", 1], 1] == wire.pipeline("PUBSUB NUMSUB lock", "PUBLISH lock m")


@pytest.mark.slow
@pytest.mark.parametrize("lease_servers_restart", [False, True])
def test_a_node_is_left_out_only_after_it_has_disconnected_its_subscribers(lease_servers_restart: bool) -> None:
    """No command fails at the other nodes, and later ones do not wait.

    This checks the guarantee that a subscriber that misses a message is disconnected.
    """
    servers = RedisServers()
    away, *others = servers.nodes
    holder = servers.connect(away)
    holder.call("SUBSCRIBE lock")
    servers.nodes.isolate(away)
    for node in others if lease_servers_restart else []:
        servers.attach(node)
    wire = servers.connect(others[0])
    assert ([b"lock", 0], True) == (wire.call("PUBSUB NUMSUB lock"), holder.closed)
    servers.connect(others[1]).call("SUBSCRIBE lock")
    assert 1 == wire.call("PUBLISH lock m")
    before_ns = others[0].clock.monotonic_ns()
    assert [[b"lock", 1], 1] == wire.pipeline("PUBSUB NUMSUB lock", "PUBLISH lock m")
    assert before_ns == others[0].clock.monotonic_ns()


@pytest.mark.slow
@pytest.mark.parametrize("command", ["SUBSCRIBE c", "PSUBSCRIBE __key*"])
def test_a_cut_off_node_disconnects_a_new_subscriber_without_a_reply(command: str) -> None:
    """After an error reply, RQ and ioredis would run on without their subscriptions."""
    servers = RedisServers()
    wire = servers.connect(servers.nodes[1])
    wire.call("CONFIG SET notify-keyspace-events AKE")
    servers.nodes.isolate(servers.nodes[1])
    wire.received.clear()
    wire.send(command, "PING")
    servers.until(lambda: wire.closed or bool(wire.received))
    assert (True, b"") == (wire.closed, wire.received)


@pytest.mark.slow
def test_a_node_behind_a_broken_link_is_not_left_out() -> None:
    """The counting node's own grant has ended, but the third node still renews the lease."""
    servers = RedisServers()
    here, _, there = servers.nodes
    holder = servers.connect(there)
    holder.call("SUBSCRIBE lock")
    servers.nodes.cut(here, there)
    ended_ns = here.clock.monotonic_ns() + GRANT_NS
    servers.until(lambda: here.clock.monotonic_ns() > ended_ns)
    assert "TRYAGAIN" in servers.connect(here).call("PUBSUB NUMSUB lock")
    assert not holder.closed


def without_leases() -> RedisServers:
    """Returns a cluster whose lease servers have run long enough to know that no node has a lease."""
    servers = RedisServers()
    clock = servers.nodes[1].clock
    ended_ns = clock.monotonic_ns() + GRANT_NS
    servers.until(lambda: clock.monotonic_ns() > ended_ns)
    return servers


def delay_lists(node: InProcessNode) -> list[Callable[[], None]]:
    """Holds back the lease servers' responses to `node`, and returns a list of the functions that deliver them."""
    late = []

    def delay_response(call: RecordedRpc) -> bool:
        if call.origin is node and call.kind == SUBSCRIBER_LEASE.number:
            on_reply, call.on_reply = call.on_reply, lambda reply: late.append(partial(on_reply, reply))
        return False

    node.nodes.hold_calls = delay_response
    return late


def test_a_silent_node_without_subscribers_delays_no_message_and_gets_only_the_first() -> None:
    """Its connection stays open, as that of a paused process does. The messages span several lists of holders."""
    servers = without_leases()
    silent, there, here = servers.nodes
    publisher, sent = servers.connect(here), []
    servers.nodes.lose_answers = lambda call: call.target == silent.node and not sent.append(call.kind)
    servers.connect(there).call("SUBSCRIBE c")
    for _ in range(30):
        before_ns = here.clock.monotonic_ns()
        assert (1, before_ns) == (publisher.call("PUBLISH c m"), here.clock.monotonic_ns())
        servers.tick()
    assert 1 == sent.count(PUBLISH.number)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["none", "broken link", "late list", "restarts"])
def test_a_new_subscriber_gets_the_next_message_of_a_node_that_has_left_it_out(fault: str) -> None:
    """Only a publisher that cannot be told makes SUBSCRIBE wait."""
    servers = without_leases()
    nodes = servers.nodes
    there, third, here = nodes
    publisher, late = servers.connect(here), delay_lists(here) if fault == "late list" else []
    assert 0 == publisher.call("PUBLISH c 1")
    if fault == "broken link":
        nodes.cut(here, there)
    for node in (there, third) if fault == "restarts" else ():
        servers.attach(node)
    subscriber, before_ns = servers.connect(there), there.clock.monotonic_ns()
    subscriber.call("SUBSCRIBE c")
    has_waited = there.clock.monotonic_ns() > before_ns
    nodes.heal()
    for deliver in late:
        deliver()
    assert (1, [[b"c", b"2"]]) == (publisher.call("PUBLISH c 2"), rest(subscriber)), "missed"
    assert (fault == "broken link") == has_waited


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize(
    ("bug", "fault"),
    [
        ("subscribers_not_announced", "broken link"),
        ("list_undoes_announcement", "late list"),
        ("publishers_forgotten", "restarts"),
    ],
)
def test_a_missed_message_is_caught(bug: str, fault: str) -> None:
    """The test above fails for each build that leaves a subscriber out."""
    with broken(bug), pytest.raises(AssertionError, match="missed"):
        test_a_new_subscriber_gets_the_next_message_of_a_node_that_has_left_it_out(fault)


@pytest.mark.slow
def test_a_list_of_holders_ages_on_its_way() -> None:
    """It arrives after the lease servers have forgotten the publisher, and so no new subscriber announces itself there."""
    servers = without_leases()
    there, _, here = nodes = servers.nodes
    publisher, late = servers.connect(here), delay_lists(here)
    publisher.call("PUBLISH c 1")
    nodes.tick(PUBLISHER_NS // nodes.settings.raft.tick_ns)
    servers.connect(there).call("SUBSCRIBE c")
    for deliver in late:
        deliver()
    assert (2, 1) == (len(late), publisher.call("PUBLISH c 2"))


@pytest.mark.slow
def test_messages_in_flight_stay_in_order_and_share_a_list_of_holders() -> None:
    """The first ones leave without a list, and the others with one."""
    servers, counts = without_leases(), []
    subscriber, pubsub = servers.connect(servers.nodes[1]), servers.by_node[servers.nodes[3]].services.pubsub
    subscriber.call("SUBSCRIBE c")
    servers.nodes.calls.clear()
    for number in range(20):
        pubsub.publish(0, [pack([b"", b"c", b"%d" % number])], counts.append)
        if number % 5 == 4:
            servers.nodes.deliver_mail()
    assert ([[b"c", b"%d" % number] for number in range(20)], [1] * 20) == (rest(subscriber), counts)
    kinds = [call.kind for call in servers.nodes.calls]
    assert (2, 2 * 10 + 10) == (kinds.count(SUBSCRIBER_LEASE.number), kinds.count(PUBLISH.number))


@pytest.mark.slow
def test_a_publisher_behind_a_broken_link_costs_no_other_subscriber_its_connection() -> None:
    """Every renewal of the lease waits for the publisher's list to expire."""
    servers = RedisServers()
    here, _, there = servers.nodes
    publisher, holder = servers.connect(here), servers.connect(there)
    holder.call("SUBSCRIBE c")
    servers.nodes.cut(here, there)
    for _ in range(70):
        publisher.call("PUBLISH other m")
        servers.tick()
    assert not holder.closed


@pytest.mark.parametrize(("count", "receivers"), [(1, 1), (3, 0)])
def test_a_paused_node_disconnects_the_subscribers_that_others_may_have_left_out(count: int, receivers: int) -> None:
    """They get no further message. A single node keeps them."""
    servers = RedisServers(count)
    node = servers.nodes[1]
    holder = servers.connect(node)
    holder.call("SUBSCRIBE lock")
    node.clock.advance_ns(GRANT_NS)
    assert (receivers, not receivers) == (servers.connect(node).call("PUBLISH lock m"), holder.closed)


@pytest.mark.slow
@pytest.mark.parametrize(
    "commands",
    [["MULTI", "PUBLISH c m", "INCR n", "EXEC"], ["EVAL redis.call('publish','c','m');redis.call('incr',KEYS[1]) 1 n"]],
)
def test_a_transaction_publishes_once_after_its_commit(commands: list[str]) -> None:
    """A transaction that runs again, because its leader died before responding, publishes only once."""
    servers = RedisServers()
    wire, subscriber, leader = servers.connect(), servers.connect(), servers.nodes.lead()
    subscriber.call("SUBSCRIBE c")
    wire.call("GETSET n 1")  # Opens the session of transactions.
    servers.nodes.lose_answers = lambda call: call.target == leader.node
    wire.send(*commands)
    assert [] == rest(subscriber)
    leader.crash()
    wire.replies(len(commands))
    assert ([[b"c", b"m"]], b"2") == (rest(subscriber), wire.call("GET n"))


def test_a_subscriber_that_does_not_read_is_disconnected() -> None:
    """Only the subscriber that does not read is disconnected, and subscriptions do not count as a backlog."""
    servers = RedisServers()
    slow, quick, publisher = (servers.connect() for _ in range(3))
    slow.pipeline("SUBSCRIBE c", *[f"SUBSCRIBE {number}" for number in range(30)])
    quick.call("SUBSCRIBE c")
    slow.get_write_buffer_size = lambda: BACKLOG_BYTES_MAX - 10_000 + len(slow.received)
    assert [2, 2, 1] == [publisher.call("PUBLISH c " + "x" * 6_000) for _ in range(3)]
    assert (True, 3) == (slow.closed, len(rest(quick)))


@pytest.mark.slow
def test_keyspace_events_name_database_and_cause() -> None:
    """Events also come from a database that is created or flushed later, and the watcher ends with the last subscription."""
    servers = RedisServers()
    subscriber, wire = servers.connect(servers.nodes[1]), servers.connect(servers.nodes[2])
    wire.call("CONFIG SET notify-keyspace-events AKE")
    subscriber.call("PSUBSCRIBE __key*")
    wire.call("SET k v")
    assert [[b"__keyspace@0__:k", b"set"], [b"__keyevent@0__:set", b"k"]] == [m[2:] for m in subscriber.replies(2)]
    wire.pipeline("CONFIG SET notify-keyspace-events Egx", "SELECT 3", "SET a v", "DEL a")
    assert [b"__keyevent@3__:del", b"a"] == subscriber.replies(1)[0][2:]
    wire.pipeline("SET flushed v", "FLUSHDB", "SET b v PX 300")
    assert [b"__keyevent@3__:expire", b"__keyevent@3__:expired"] == [message[2] for message in subscriber.replies(2)]
    subscriber.call("RESET")
    servers.until(lambda: not servers.nodes[1].engine.core.watches.watchers)


@pytest.mark.slow
def test_keyspace_events_are_resumed_or_the_connection_ends() -> None:
    """The subscriber's node leads, and is cut off while keys are written, in a database that it does not know."""
    servers = RedisServers()
    node = servers.nodes.lead()
    subscriber, wire, watches = servers.connect(node), servers.connect(), node.engine.core.watches
    wire.call("CONFIG SET notify-keyspace-events AKE")
    subscriber.call("PSUBSCRIBE __keyevent@*")
    (watcher,) = watches.watchers
    wire.call("SET a v")
    servers.by_node[node].services.pubsub.nodes._lease_ends_ns = 1 << 62  # However long the elections take.
    servers.nodes.isolate(node)
    wire.pipeline("SET b v", "SELECT 1", "SET c v")
    servers.until(lambda: watcher.ended)
    servers.nodes.heal()
    wire.call("SET d v")
    assert [b"a", b"b", b"c", b"d"] == [message[-1] for message in subscriber.replies(4)]
    watches.end(next(iter(watches.watchers)), Compacted("the history is gone"))
    servers.until(lambda: subscriber.closed)


@pytest.mark.slow
@pytest.mark.parametrize("commands", [["PSUBSCRIBE a* __key*"], ["PSUBSCRIBE a*", "PSUBSCRIBE __key*"]])
def test_a_turn_compiles_one_pattern(commands: list[str]) -> None:
    """A long pattern uses up the time budget of an event-loop iteration."""
    servers = RedisServers(settings=replace(LONG_DEADLINE, turn_us=0))
    node = servers.nodes[1]
    wire = servers.connect(node)
    servers.connect(node).call("PSUBSCRIBE __key*")
    wire.send(*commands)
    while not wire.connection.client.subscriptions:
        assert node.scheduler.step()
    assert [b"a*"] == list(wire.connection.client.subscriptions[b"p"])
    assert [1, 2] == [reply[2] for reply in wire.replies(2)]
    assert 2 == wire.connection.client.services.pubsub.keyspace_subscriptions


@pytest.mark.slow
def test_publish_in_a_script_returns_the_receivers_on_all_nodes() -> None:
    """Each channel is counted once, only nodes with subscribers are asked, and a call that is a statement asks none."""
    servers = without_leases()
    leader = servers.nodes.lead()
    subscriber, wire, asked = servers.connect(), servers.connect(leader), []
    servers.nodes.hold_calls = lambda call: call.kind == COUNT_RECEIVERS.number and asked.append(call.target)
    counting = script(
        "return {redis.call('publish', 'c', 1), redis.call('publish', 'c', 2), redis.call('spublish', 'c', 3)}"
    )
    assert ([0, 0, 0], []) == (wire.call(counting), asked)
    subscriber.pipeline("SUBSCRIBE c", "PSUBSCRIBE c*")
    assert (None, []) == (wire.call(script("redis.call('publish', 'c', 0)")), asked)
    assert ([2, 2, 0], 2) == (wire.call(counting), len(asked))
    assert [b"0", b"0", b"1", b"1", b"2", b"2"] == [text for _, text in rest(subscriber)]


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["count lost", "leader lost"])
def test_a_script_that_waits_for_its_count_takes_effect_once(fault: str) -> None:
    """It gets no count that leaves out a subscriber, and the run that has failed publishes nothing."""
    servers = RedisServers()
    nodes, leader = servers.nodes, servers.nodes.lead()
    subscriber, wire = servers.connect(), servers.connect()
    subscriber.call("SUBSCRIBE c")
    servers.by_node[next(node for node in nodes if node is not leader)].services.pubsub.nodes._lease_ends_ns = 1 << 62
    nodes.lose_answers = lambda call: call.kind == COUNT_RECEIVERS.number and call.origin.node == leader.node
    wire.send(script("return {redis.call('incr', KEYS[1]), redis.call('publish', 'c', 'm')}", "n"))
    ended_ns = leader.clock.monotonic_ns() + (TIMEOUT_NS + PUBLISHER_NS if fault == "count lost" else 0)
    servers.until(lambda: leader.clock.monotonic_ns() > ended_ns)
    assert not wire.received
    if fault == "leader lost":
        nodes.isolate(leader)
    else:
        nodes.lose_answers = lambda call: False
    assert ([[1, 1]], [[b"message", b"c", b"m"]]) == (wire.replies(1), subscriber.replies(1))
    assert [] == rest(subscriber)


def test_a_transaction_may_subscribe() -> None:
    """The message that it publishes to itself follows the reply of EXEC, as in Redis."""
    servers = RedisServers(1)
    wire = servers.connect(servers.nodes[1])
    replies = wire.pipeline("MULTI", "INCR n", "SUBSCRIBE a", "PSUBSCRIBE b", "PUNSUBSCRIBE", "PUBLISH a m", "EXEC")
    assert [1, [b"subscribe", b"a", 1], [b"psubscribe", b"b", 2], [b"punsubscribe", b"b", 1], 1] == replies[-1]
    assert [[b"a", b"m"]] == rest(wire)


@pytest.mark.slow
def test_a_script_does_not_wait_for_the_lease_of_a_dead_subscriber() -> None:
    """Its slot would stand still for seconds. The message cannot reach that node either."""
    servers = RedisServers()
    leader = servers.nodes.lead()
    dead = next(node for node in servers.nodes if node is not leader)
    servers.connect(dead).call("SUBSCRIBE c")
    wire, counting = servers.connect(leader), script("return redis.call('publish', 'c', 'm')")
    assert 1 == wire.call(counting)
    dead.crash()
    begun_ns = leader.clock.monotonic_ns()
    assert (0, True) == (wire.call(counting), leader.clock.monotonic_ns() - begun_ns < GRANT_NS // 10)
