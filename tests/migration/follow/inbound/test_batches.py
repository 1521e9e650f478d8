"""Each batch takes effect exactly once on a real node, however often its call is repeated."""

from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import pytest

from raftcache.errors import InvalidRequest, PreconditionFailed
from raftcache.migration.follow.inbound.batches import BATCH_WEIGHT_MAX, BatchWriter
from raftcache.migration.keys.namespace_commands import Command, NamespaceCommands
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.exits import CliError
from raftcache.toolkit.options import Target
from tests.framework.migration.nodes import DestinationCluster

pytestmark = pytest.mark.slow
INCR = [b"INCR", b"n"]


@dataclass
class Calls:
    """Runs the calls of a writer, and records them."""

    run: Callable[[list[Command]], list[Any]]
    sent: list[list[Command]] = field(default_factory=list)
    repeats: bool = False
    """Whether each call runs twice, as after a lost response."""

    def __call__(self, commands: list[Command]) -> list[Any]:
        self.sent.append(commands)
        if self.repeats:
            with suppress(InvalidRequest):
                self.run(commands)
        return self.run(commands)


@pytest.fixture
def writer(node: DestinationCluster) -> Iterator[BatchWriter]:
    node.run("namespace", "create", "redis-0")
    target = Target((node.endpoints,), "the test", 120.0)
    with AdminClient(target) as admin:
        node.call("SET", "n", 0)
        yield BatchWriter(Calls(NamespaceCommands(admin, "redis-0").run_with_retries), lambda _: None)


def flush(writer: BatchWriter) -> None:
    writer.send()
    writer.wait()


def test_a_repeated_or_delayed_call_has_no_effect(node: DestinationCluster, writer: BatchWriter) -> None:
    """A hung node may run a call after later ones, or after the follower has ended."""
    writer.run.repeats = True
    for _ in range(3):
        writer.write(INCR)
        writer.write(INCR)
        flush(writer)
    batches = [each for each in writer.run.sent if INCR in each][1:]  # The first expects no marker.
    for end in (lambda: None, writer.delete_marker):
        end()
        for batch in batches:
            with pytest.raises(PreconditionFailed):
                writer.run.run(batch)
    assert (b"6", [b"n"]) == (node.call("GET", "n"), node.call("KEYS", "*"))


def test_a_batch_ends_between_transactions_if_it_can(node: DestinationCluster, writer: BatchWriter) -> None:
    """Only a transaction that is longer than a batch is divided."""
    for length in (300, 300, BATCH_WEIGHT_MAX + 1):
        for _ in range(length):
            writer.write(INCR)
        writer.end_transaction()
    flush(writer)
    assert ([300, 300, 500, 1], b"1101") == ([each.count(INCR) for each in writer.run.sent], node.call("GET", "n"))


def test_large_values_get_calls_of_their_own_and_an_error_may_be_expected(writer: BatchWriter) -> None:
    """A call has a limit on its size too."""
    replies: list[object] = []
    for _ in range(2):
        writer.write([b"LPUSH", b"n", bytes(600_000)], replies.append, may_fail=True)
    flush(writer)
    assert (2, 2) == (len(writer.run.sent), sum("WRONGTYPE" in str(each) for each in replies))


@pytest.mark.parametrize(
    ("command", "reason"),
    [
        ([b"LPUSH", b"n", b"secret"], "WRONGTYPE"),
        ([b"JSON.SET", b"n", b"$", b"secret"], "unknown command"),
        ([b"SET", b"n", b"secret" * (3 << 20)], "bytes"),
    ],
    ids=["error", "unknown", "large"],
)
@pytest.mark.parametrize("is_response_lost", [False, True])
def test_a_command_that_fails_is_named(node, writer, command, reason, is_response_lost) -> None:
    """Nothing after it takes effect."""
    writer.run.repeats = is_response_lost
    with pytest.raises(CliError, match=f"cannot apply `{command[0].decode()} n`: .*{reason}") as raised:
        for each in (INCR, INCR, command, INCR):
            writer.write(each)
        flush(writer)
    assert ("secret" not in raised.value.message, b"2") == (True, node.call("GET", "n"))


def test_only_the_commands_that_may_fail_are_excused(node, writer) -> None:
    """They keep their place in the order, and an error before or after them still counts."""
    writer.write([b"SET", b"n", b"5"])
    writer.write([b"LPUSH", b"n", b"x"], may_fail=True)
    writer.write([b"INCRBY", b"n", b"10"], may_fail=True)
    writer.write([b"APPEND", b"n", b"0"])
    flush(writer)
    assert b"150" == node.call("GET", "n")
    writer.write([b"LPUSH", b"n", b"x"])
    with pytest.raises(CliError, match="cannot apply `LPUSH n`"):
        writer.write(INCR, may_fail=True)
        flush(writer)


def test_a_flush_by_somebody_else_ends_the_writing(node: DestinationCluster, writer: BatchWriter) -> None:
    """The batch is not applied to the empty database."""
    writer.write(INCR)
    flush(writer)
    node.call("FLUSHDB")
    writer.write(INCR)
    with pytest.raises(CliError, match="no longer has what this import has written"):
        flush(writer)
    assert [] == node.call("KEYS", "*")


def test_the_marker_of_an_earlier_batch_ends_the_writing(node: DestinationCluster, writer: BatchWriter) -> None:
    """A database that has gone back in time is not mistaken for a lost response."""
    writer.send(even_if_empty=True)
    writer.wait()
    (marker,) = set(node.call("KEYS", "*")) - {b"n"}
    earlier = node.call("GET", marker)
    writer.write(INCR)
    flush(writer)
    node.call("MSET", marker, earlier, "n", 0)
    writer.write(INCR)
    with pytest.raises(CliError, match="no longer has what this import has written"):
        flush(writer)
