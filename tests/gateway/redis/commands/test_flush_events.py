"""Each way to empty or replace a Redis database leaves an event with its user and a time to restore from."""

from datetime import datetime

import pytest

from tests.framework.gateway.redis_servers import SecuredServers, Words, script

FLUSH = "redis.call('flushdb')"


@pytest.mark.parametrize(
    ("commands", "expected"),
    [
        (["FLUSHDB"], ["flushed FLUSHDB redis-0"]),
        (["MULTI", "FLUSHALL", "EXEC"], ["flushed FLUSHALL redis-0", "flushed FLUSHALL redis-1"]),
        (["SWAPDB 0 1"], ["replaced SWAPDB redis-0", "replaced SWAPDB redis-1"]),
        ([script(FLUSH)], ["flushed script redis-0"]),
        (["FLUSHDB NOW", "MULTI", "FLUSHDB", "DISCARD", script(f"{FLUSH} redis.call('select', 1)")], []),
    ],
)
def test_the_event_names_the_user_and_the_time(commands: list[Words], expected: list[str]) -> None:
    """A command without effect has no event."""
    servers = SecuredServers(3, kind="pinned")
    wire, nodes = servers.signed_in("ada", "readwrite"), servers.nodes
    wire.pipeline("SELECT 1", "SET k 1", "SELECT 0", "SET k 0", script("return 1"))
    began_ms = nodes[1].clock.wall_ms()
    wire.pipeline(*commands)
    found = [each for node in nodes for each in node.observer.events if "restore_before" in each[1]]
    assert expected == [f"{name.removeprefix('namespace_')} {of['command']} {of['namespace']}" for name, of in found]
    for _, fields in found:
        assert ("ada", "127.0.0.1:50000") == (fields["user"], fields["client"])
        time_ms = round(datetime.fromisoformat(fields["restore_before"]).timestamp() * 1000)
        assert began_ms <= time_ms <= nodes[1].clock.wall_ms()


def test_the_event_of_a_flush_precedes_its_commit() -> None:
    """So its time is early enough, and it does not depend on the node learning the outcome."""
    servers = SecuredServers()
    wire, node = servers.signed_in("ada", "readwrite"), servers.nodes[1]
    before = node.engine.metadata.namespaces
    wire.send("FLUSHDB")
    while not node.observer.of("namespace_flushed"):
        assert node.scheduler.step()
    assert (before, [b"OK"]) == (node.engine.metadata.namespaces, wire.replies(1))
