"""Checks that the comparison with Valkey finds each kind of difference, and takes no time or random id for one."""

import socket
from collections import Counter
from dataclasses import replace

import pytest
from redis import Redis

from tests.redis_suites.real_sizes import relay
from tests.redis_suites.real_sizes.comparison import Run, differences, read_data
from tests.redis_suites.real_sizes.relay import Relay

VALKEY = Run({"jobs": 3}, errors=Counter(["NOSCRIPT No matching script.", "ERR unknown subcommand 'A'. Try HELP."]))
DATA = ("SET s 1", "RPUSH l a b", "HSET h at 1798785600123 n 1", "SADD m a", "ZADD z 1 a", "XADD x * n 1")


@pytest.mark.parametrize(
    ("actual", "count"),
    [
        (replace(VALKEY, seconds=9, errors=Counter(["NOSCRIPT Please use EVAL.", "ERR unknown subcommand 'a'"])), 0),
        (replace(VALKEY, errors=Counter(["ERR unknown subcommand 'B'. Try HELP."])), 1),
        (replace(VALKEY, errors=Counter(["TRYAGAIN no leader"])), 1),
        (replace(VALKEY, outcome={"jobs": 2}), 1),
        (Run(None, failure="the program did not finish"), 1),
    ],
)
def test_another_outcome_or_a_new_kind_of_error_is_a_difference(actual: Run, count: int) -> None:
    """An error counts even if the program has the right outcome, unless Valkey gave one of its kind."""
    assert count == len([*differences(expected=VALKEY, actual=actual)])


@pytest.mark.slow
def test_every_change_of_the_data_is_a_difference_except_that_of_a_time(redis: socket.socket) -> None:
    """This covers each type, a missing key and a TTL."""
    port = redis.getpeername()[1]

    def run_with(change: str) -> Run:
        with Redis(port=port, protocol=2) as client:
            for command in ("FLUSHALL", *DATA, change):
                client.execute_command(*command.split())
        return Run({}, data=read_data(port))

    expected = run_with("PING")
    changes = ["SET s 2", "DEL s", "EXPIRE s 99", "LMOVE l l LEFT RIGHT", "HSET h n 2", "SADD m b", "ZADD z 2 a"]
    changes += ["XADD x * n 1", "HSET h at 1798785699999"]
    unnoticed = [each for each in changes if not [*differences(expected=expected, actual=run_with(each))]]
    assert ["HSET h at 1798785699999"] == unnoticed


@pytest.mark.slow
def test_relay_records_what_a_library_may_hide(redis: socket.socket, monkeypatch: pytest.MonkeyPatch) -> None:
    """These are an error inside the reply to EXEC, a connection that the server closes, and a client's timeout."""
    monkeypatch.setattr(relay, "ABANDONED_SECONDS", -1)
    with Relay(redis.getpeername()[1]) as between:
        with socket.create_connection(("127.0.0.1", between.port)) as client, client.makefile("rb") as replies:
            client.sendall(b"SET s x\r\nMULTI\r\nINCR s\r\nEXEC\r\nQUIT\r\n")
            replies.read()
        with socket.create_connection(("127.0.0.1", between.port)) as client, client.makefile("rb") as replies:
            client.sendall(b"WAIT 1 0\r\n")
            client.shutdown(socket.SHUT_WR)
            replies.read()
    assert Counter(["ERR value is not an integer or out of range", relay.CLOSED, relay.ABANDONED]) == between.errors()
