"""Each batch takes effect exactly once on a real node, however often its call is repeated."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

import pytest

from raftcache import Client
from raftcache.errors import InvalidRequest
from raftcache.migration.follow.inbound.batches import BATCH_WEIGHT_MAX, BatchWriter
from raftcache.migration.keys.background import BackgroundCall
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
            self.run(commands)
        return self.run(commands)


@pytest.fixture
def writer(node: DestinationCluster) -> Iterator[BatchWriter]:
    node.run("namespace", "create", "redis-0")
    target = Target((node.endpoints,), "the test", 120.0)
    with AdminClient(target) as admin, Client(node.endpoints, namespace="redis-0") as client:
        made = BatchWriter(
            Calls(NamespaceCommands(admin, "redis-0").run_with_retries), BackgroundCall(), lambda _: None
        )
        made.create_marker(client)
        node.call("SET", "n", 0)
        yield made


def test_a_repeated_or_delayed_call_has_no_effect(node: DestinationCluster, writer: BatchWriter) -> None:
    """A hung node may run a call after later ones, or after the follower has ended."""
    writer.run.repeats = True
    for _ in range(3):
        writer.write(INCR)
        writer.write(INCR)
        writer.flush()
    batches = [each for each in writer.run.sent if INCR in each]
    for end in (lambda: None, writer.delete_marker):
        end()
        for batch in batches:
            with pytest.raises(InvalidRequest):
                writer.run.run(batch)
    assert (b"6", [b"n"]) == (node.call("GET", "n"), node.call("KEYS", "*"))


def test_a_batch_ends_between_transactions_if_it_can(node: DestinationCluster, writer: BatchWriter) -> None:
    """Only a transaction that is longer than a batch is divided."""
    for length in (300, 300, BATCH_WEIGHT_MAX + 1):
        for _ in range(length):
            writer.write(INCR)
        writer.end_transaction()
    writer.flush()
    assert ([300, 300, 500, 1], b"1101") == ([each.count(INCR) for each in writer.run.sent], node.call("GET", "n"))


def test_large_values_get_calls_of_their_own_and_an_error_may_be_expected(writer: BatchWriter) -> None:
    """A call has a limit on its size too."""
    replies: list[object] = []
    for _ in range(2):
        writer.write([b"LPUSH", b"n", bytes(600_000)], replies.append)
    writer.flush()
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
def test_a_command_that_fails_is_named(writer: BatchWriter, command: Command, reason: str) -> None:
    """The cluster rejects the whole call for some, and hides the error of others among the replies."""
    with pytest.raises(CliError, match=f"cannot apply `{command[0].decode()} n`: .*{reason}") as raised:
        for each in (INCR, INCR, command, INCR):
            writer.write(each)
        writer.flush()
    assert "secret" not in raised.value.message


def test_a_flush_by_somebody_else_ends_the_writing(node: DestinationCluster, writer: BatchWriter) -> None:
    """The batch is not applied to the empty database."""
    node.call("FLUSHDB")
    writer.write(INCR)
    with pytest.raises(CliError, match="the destination was flushed"):
        writer.flush()
    assert [] == node.call("KEYS", "*")
