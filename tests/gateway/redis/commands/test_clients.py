"""CLIENT KILL and CLIENT REPLY."""

import socket

from tests.framework.gateway.redis_comparison import Comparison
from tests.framework.gateway.redis_servers import RedisServers, SecuredServers

PIPELINES = """
CLIENT REPLY OFF;INCR n;GET;NOSUCH;CLIENT REPLY x;CLIENT REPLY SKIP;CLIENT REPLY on;GET n
CLIENT REPLY SKIP;INCR n;INCR n;CLIENT REPLY SKIP;CLIENT REPLY SKIP;INCR n;INCR n;CLIENT REPLY SKIP;CLIENT REPLY ON
CLIENT REPLY SKIP;NOSUCH;PING;CLIENT REPLY SKIP;MULTI;INCR n;EXEC;CLIENT REPLY x;CLIENT REPLY
CLIENT REPLY OFF;MULTI;INCR n;EXEC;RESET;GET n;CLIENT REPLY SKIP;RESET;PING
CLIENT REPLY OFF;SUBSCRIBE a;PING;UNSUBSCRIBE;SUBSCRIBE;CLIENT REPLY ON
CLIENT KILL;CLIENT KILL a:1;CLIENT KILL ID 0;CLIENT KILL ID x;CLIENT KILL ID 99;CLIENT KILL ID 99 x;CLIENT KILL x y
CLIENT KILL TYPE x;CLIENT KILL TYPE slave;CLIENT KILL USER x;CLIENT KILL USER default;CLIENT KILL SKIPME x
CLIENT KILL ADDR a;CLIENT KILL LADDR a SKIPME no;CLIENT KILL skipme YES;CLIENT KILL ID 0 x
SLOWLOG;SLOWLOG x;SLOWLOG GET x;SLOWLOG GET -2;SLOWLOG get 1 2;SLOWLOG LEN 1;SLOWLOG RESET;SLOWLOG GET 0
""".strip().splitlines()


def test_replies_are_those_of_redis(redis: socket.socket) -> None:
    """The same replies are suppressed, and the same mistakes get the same errors."""
    both = Comparison(redis)
    for line in PIPELINES:
        both.check(*line.split(";"))
    assert 0 == both.wire.connection.client.held_bytes


def test_replies_cannot_be_switched_off_inside_multi() -> None:
    """Redis would then send an array that lacks elements."""
    servers = RedisServers(1)
    replies = servers.connect(servers.nodes[1]).pipeline("MULTI", "CLIENT REPLY OFF", "EXEC")
    assert [b"OK", "ERR", "EXECABORT"] == [reply.split()[0] for reply in replies]


def test_kill_closes_the_connections_that_meet_all_filters() -> None:
    """Each is counted once, a subscription ends with its connection, and the caller gets its reply before it is closed."""
    servers = RedisServers(1)
    caller, by_id, by_address, subscriber, last = wires = [servers.connect(servers.nodes[1]) for _ in range(5)]
    by_address.connection.address = "10.0.0.1:5"
    subscriber.call("SUBSCRIBE news")
    number = by_id.call("CLIENT ID")
    assert [0, 1, 0] == caller.pipeline(f"CLIENT KILL ID {number} TYPE pubsub", *[f"CLIENT KILL ID {number}"] * 2)
    assert [b"OK", 1] == caller.pipeline("CLIENT KILL 10.0.0.1:5", "CLIENT KILL TYPE pubsub")
    assert [False, True, True, True, False] == [wire.closed for wire in wires]
    assert [[b"news", 0], 1] == caller.pipeline("PUBSUB NUMSUB news", "CLIENT KILL LADDR 127.0.0.1:7403")
    assert (False, True) == (caller.closed, last.closed)
    assert 1 == caller.call("CLIENT KILL TYPE normal SKIPME no")
    servers.until(lambda: caller.closed)


def test_only_an_operator_closes_the_connections_of_other_users() -> None:
    """Others cannot even learn that such a connection or user exists. The audit log names who has closed any."""
    servers = SecuredServers()
    first, second, other = servers.signed_in("ann"), servers.signed_in("ann"), servers.signed_in("bob")
    watcher, operator = servers.signed_in("eve", "monitor"), servers.signed_in("ops", "operator")
    other.connection.address = "10.0.0.1:5"
    attempts = ["CLIENT KILL USER bob", "CLIENT KILL USER nobody", "CLIENT KILL 10.0.0.1:5"]
    assert [0, 0, "ERR No such client"] == first.pipeline(*attempts) == watcher.pipeline(*attempts)
    assert 1 == first.call("CLIENT KILL TYPE normal")
    assert (True, False) == (second.closed, other.closed)
    assert 1 == operator.call("CLIENT KILL USER bob")
    assert (False, True) == (first.closed, other.closed)
    assert ["ann", "ops"] == [user for user, action, _ in servers.audited("change") if action == "redis.client|kill"]
