"""Small streams are read and written together, like other small collections."""

from pathlib import Path
from typing import Any

import pytest

from raftcache.migration.remote import RemoteRedis
from raftcache.toolkit.admin_client import AdminClient
from tests.framework.gateway.redis_data import content
from tests.framework.migration.nodes import DestinationCluster
from tests.framework.migration.sources import Source, running_source

STREAMS = 120


def fill(source: Source, count: int) -> dict[bytes, object]:
    """Writes streams that have a TTL and a group with pending entries, one of which is deleted."""
    for key in range(count):
        for number in (1, 2, 3):
            source.call("XADD", key, number, "field", number)
        source.call("XGROUP", "CREATE", key, "group", 0)
        source.call("XREADGROUP", "GROUP", "group", "worker", "COUNT", 2, "STREAMS", key, ">")
        source.call("XDEL", key, 1)
        source.call("PEXPIREAT", key, 4_000_000_000_000)
    return content(source.call)


@pytest.mark.slow
def test_no_direction_takes_a_round_trip_for_each_stream(
    node: DestinationCluster, source: Source, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The streams go into the cluster, through a file, and back to Redis, and arrive as they were."""
    expected, calls = fill(source, STREAMS), list[str]()

    def count_calls(owner: type, name: str) -> None:
        original = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *given: (calls.append(name), original(*given))[1])

    def run(*words: Any) -> str:
        calls.clear()
        said = node.run(*words)
        assert len(calls) < STREAMS, words
        return said

    count_calls(RemoteRedis, "_send")
    count_calls(AdminClient, "_call")
    run("import", source.url)
    run("import", source.url, "--verify")
    (tmp_path / "keys").write_text(run("export", "--namespace", "redis-0").rpartition("exported")[0])
    node.reset()
    run("import", tmp_path / "keys", "--namespace", "redis-0")
    source.call("FLUSHALL")
    run("export", source.url)
    assert expected == content(source.call)


@pytest.mark.slow
def test_a_stream_without_groups_needs_no_restore(node: DestinationCluster, source: Source) -> None:
    """Redis counts RESTORE among the dangerous commands, which many users may not call."""
    for key in "ab":
        node.call("XADD", key, 1, "field", "value")
    source.call("ACL", "SETUSER", "default", "-restore")
    node.run("export", source.url)
    assert content(node.call) == content(source.call)


@pytest.mark.long
def test_a_string_that_servers_pack_differently_does_not_travel_in_a_payload(node: DestinationCluster) -> None:
    """Valkey would accept the payload, and crash when the entry is read. The empty database 5 needs no counterpart."""
    node.call("XADD", "stream", 1, "field", "v" * 16_378)
    node.call("XADD", "stream", 2, "field", "v")
    node.call("SET", "gone", 1, database=5)
    node.call("DEL", "gone", database=5)
    with running_source("--databases", 1, name="valkey-9") as valkey:
        node.run("export", valkey.url)
        assert node.call("XREVRANGE", "stream", "+", "-") == valkey.call("XREVRANGE", "stream", "+", "-")
