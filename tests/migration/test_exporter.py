"""What an export carries along, and what it names as left out."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from raftcache import Client
from raftcache.client.model.results import Entry
from raftcache.migration import exporter
from raftcache.migration.markers import MARKER_PREFIX
from raftcache.migration.report import MigrationReport
from raftcache.toolkit.exits import CliError, ExitCode
from tests.framework.migration.nodes import DestinationCluster
from tests.framework.migration.sources import Source
from tests.framework.processes.cluster import wait_until


@pytest.fixture
def client(node: DestinationCluster) -> Iterator[Client]:
    """A client of database 0, which has the key `plain`."""
    node.call("SET", "plain", 1)
    with Client(node.endpoints, timeout=60, namespace="redis-0") as opened:
        yield opened


def exported(node: DestinationCluster, database: int = 0) -> dict[str, Any]:
    said = node.run("export", "--namespace", f"redis-{database}")
    return {line["key"]["text"]: line for line in map(json.loads, said.splitlines()[:-1])}


def test_a_key_of_an_unknown_type_ends_the_export() -> None:
    """A conversion that skipped the key would lose it."""
    client = Mock(_scan_pages=lambda _: [[Entry(b"k", b"", 1, 1, 1, type="unknown")]])
    with pytest.raises(CliError, match="newer release"):
        list(exporter.Exporter(client, Mock(), lambda: 0, MigrationReport()).entries())


@pytest.mark.slow
def test_sliding_ttls_survive_a_file(node: DestinationCluster, client: Client, tmp_path: Path) -> None:
    """A string and collections of one and of several lines slide after the import, and a fixed TTL stays fixed."""
    client.put("string", b"", ttl=9000, sliding=True)
    client.put("fixed", b"", ttl=9000)
    for key, length in (("small", 1), ("large", 600)):
        node.call("RPUSH", key, *range(length))
        client.touch(key, 60 + length, sliding=True)
    (tmp_path / "keys").write_text(node.run("export", "--namespace", "redis-0").rpartition("exported")[0])
    node.run("import", tmp_path / "keys", "--namespace", "redis-1")
    expected = {"plain": None, "fixed": None, "string": 9_000_000, "small": 61_000, "large": 660_000}
    assert expected == {key: line.get("sliding_ttl_ms") for key, line in exported(node, 1).items()}


@pytest.mark.long
def test_an_export_does_not_renew_a_sliding_string(node: DestinationCluster, client: Client) -> None:
    """A nightly export would otherwise keep every session alive."""
    client.put("session", b"", ttl=30, sliding=True)
    wait_until(lambda: client.ttl("session") < 26.5, "a renewal to be due")
    exported(node)
    assert (client.ttl("session") or 0) < 26.5


@pytest.mark.slow
def test_redis_gets_a_fixed_ttl_and_no_leased_key(
    node: DestinationCluster, client: Client, source: Source, tmp_path: Path
) -> None:
    """Both are named, and fail the export. So does the marker of a follower, which is not copied."""
    client.put("session", b"", ttl=9000, sliding=True)
    client.put(MARKER_PREFIX + b"1", b"")
    with client.lease("held", ttl=600) as lease:
        client.put("held", b"", lease=lease)
        said = node.run("export", source.url, code=ExitCode.FAILURE)
        said_of_file = node.run("export", tmp_path / "dump.rdb", code=ExitCode.FAILURE)
        lines = node.run("export", "--namespace", "redis-0", "--prefix", "h", code=ExitCode.FAILURE)
    for text in ("session gets a fixed TTL", "left out the key held: it has a lease", "--follow is running", "3 items"):
        assert text in said
        assert text in said_of_file
    assert "left out the key held" in lines
    assert (2, 9000) == (source.call("DBSIZE"), round(source.client.ttl("session"), -3))


@pytest.mark.slow
def test_other_namespaces_fail_an_export_that_would_be_empty(node: DestinationCluster, source: Source) -> None:
    """Beside a database with keys they are only named, or a shared cluster could never be exported."""
    node.run("put", "native", "1")
    assert "left out: default" in node.run("export", source.url, code=ExitCode.FAILURE)
    node.call("SET", "k", 1)
    assert "left out: default" in node.run("export", source.url)
    node.run("del", "native")


@pytest.mark.slow
def test_a_collection_that_becomes_a_string_is_exported(
    node: DestinationCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The key exists throughout, but its elements are gone when they are read."""
    node.call("SADD", "k", 1)
    read = exporter.read_small
    monkeypatch.setattr(exporter, "read_small", lambda *given: (node.call("SET", "k", "new"), read(*given))[1])
    assert {"text": "new"} == exported(node)["k"]["value"]
