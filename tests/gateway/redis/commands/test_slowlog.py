"""SLOWLOG: what is logged, and who sees it."""

from dataclasses import replace

import pytest

from tests.framework.gateway.redis_servers import LONG_DEADLINE, RedisServers, SecuredServers, Wire

LOG_ALL = replace(LONG_DEADLINE, slowlog_threshold_us=0)


def logged(wire: Wire) -> list[list[bytes]]:
    """Returns the arguments of the entries that the client sees, oldest first."""
    return [entry[3] for entry in reversed(wire.call("SLOWLOG GET -1"))]


@pytest.mark.slow
def test_a_command_that_waits_for_an_election_is_logged() -> None:
    """Its entry has the duration and the client, and the fast commands around it have none."""
    servers = RedisServers()
    wire = servers.connect()
    wire.pipeline("CLIENT SETNAME shop", "SET fast 1", "SLOWLOG RESET")
    next(node for node in servers.nodes if node.leads()).crash()
    wire.call("SET slow 1")
    wire.call("PING")
    [[_, unix_time_s, took_us, *rest]] = wire.call("SLOWLOG GET")
    assert [[b"SET", b"slow", b"1"], b"127.0.0.1:50000", b"shop"] == rest
    assert 100_000 <= took_us < 20_000_000
    assert 0 <= unix_time_s - 1_700_000_000 < 1_000_000
    assert [1, b"OK", 0] == [wire.call(f"SLOWLOG {each}") for each in ("LEN", "RESET", "LEN")]


def test_the_log_is_bounded() -> None:
    """Arguments are shortened as in Redis, in small and large commands alike, and only the newest entries stay."""
    servers = RedisServers(1, settings=LOG_ALL)
    wire = servers.connect(servers.nodes[1])
    wire.pipeline("SLOWLOG RESET", *[f"ECHO {'a' * size}" for size in (128, 129, 9000)])
    wire.pipeline(*["EXISTS" + " k" * count for count in (31, 32, 500)])
    assert [
        b"a" * 128,
        b"a" * 128 + b"... (1 more bytes)",
        b"a" * 128 + b"... (8872 more bytes)",
        b"k",
        b"... (2 more arguments)",
        b"... (470 more arguments)",
    ] == [arguments[-1] for arguments in logged(wire)[1:]]
    wire.pipeline(*[f"ECHO {number}" for number in range(200)])
    assert [[b"ECHO", b"%d" % number] for number in range(72, 200)] == logged(wire)
    assert (10, 3) == (len(wire.call("SLOWLOG GET")), len(wire.call("SLOWLOG GET 3")))


def test_nobody_sees_a_secret_or_the_arguments_of_another_user() -> None:
    """A command belongs to the user that sent it, even if its connection has changed users before the reply."""
    servers = SecuredServers(settings=LOG_ALL)
    bob, admin = servers.signed_in("bob"), servers.signed_in("root", "admin")
    ann = servers.signed_in("ann", "readwrite")
    servers.anonymous().call("ECHO secret")
    ann.pipeline("AUHT secret", "HELLO 2 AUTH ann secret", "ACL SETUSER a >secret", "CONFIG SET requirepass secret")
    ann.pipeline("AUTH ann secret")
    ann.pipeline("GET private", [b"AUTH", servers.auth.tokens["bob"]])
    seen = logged(servers.signed_in("ann"))
    assert [b"GET", b"private"] in seen
    assert b"secret" not in repr(seen).encode()
    assert servers.auth.tokens["bob"] not in repr(seen).encode()
    assert [] == [arguments for arguments in logged(bob) if arguments[0] == b"GET"]
    assert [[b"GET", b"(redacted)"]] == [each for each in logged(admin) if each[0] in (b"GET", b"ECHO")]


@pytest.mark.slow
def test_config_set_changes_the_log_of_every_node() -> None:
    """A shorter log drops its oldest entries at once, and a negative threshold switches it off."""
    servers = RedisServers()
    first, second = servers.connect(servers.nodes[1]), servers.connect(servers.nodes[2])
    assert b"OK" == first.call("CONFIG SET slowlog-log-slower-than 0")
    second.pipeline("ECHO 1", "ECHO 2", "ECHO 3")
    assert b"OK" == first.call("CONFIG SET slowlog-log-slower-than -1 slowlog-max-len 2")
    second.call("ECHO 4")
    assert [[b"ECHO", b"2"], [b"ECHO", b"3"]] == logged(second)
    assert [b"slowlog-log-slower-than", b"-1", b"slowlog-max-len", b"2"] == second.call("CONFIG GET slowlog*")
    assert "between 0 and 10000" in first.call("CONFIG SET slowlog-max-len 10001")
