"""Reading the keys of one namespace out of a backup."""

import tracemalloc
from pathlib import Path
from unittest.mock import Mock

import pytest

from raftcache.auth.table import AuthTable
from raftcache.cli.backup import saved_keys
from raftcache.config.settings import LimitsSection
from raftcache.storage.backup.archive import BackupArchive
from tests.framework.gateway.redis_servers import RedisServers


@pytest.mark.slow
def test_collections_and_their_pages_wait_on_the_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The filter is so small that the pages of another database pass it too."""
    monkeypatch.setattr(saved_keys, "FILTER_BYTES", 8)
    servers = RedisServers(1, kind="pinned", limits=LimitsSection(collection_page_bytes=128))
    wire, elements = servers.connect(servers.nodes[1]), [b"%060d" % number for number in range(20)]
    wire.pipeline(*[[b"RPUSH", b"%0300d" % number, *elements] for number in range(200)])
    wire.pipeline("SELECT 1", [b"RPUSH", b"other", *elements])
    machine = servers.nodes[1].replica().machine
    machine.flush()
    archive = BackupArchive(str(tmp_path), "one")
    archive.save_states([machine.table.records.stored], cluster=1, settings={}, auth=AuthTable(), now_ms=0)
    (shard,) = archive.manifest().shards.values()
    namespace = servers.nodes[1].engine.metadata.namespaces.named("redis-0").number
    keys = saved_keys.read_namespace(archive, shard, namespace, Mock(advance=lambda **_: None))
    tracemalloc.start()
    try:
        first = next(keys)
        held_bytes = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    lists = [[item for part in key.content for (item,) in part.elements] for key in (first, *keys)]
    assert [elements] * 200 == lists
    assert held_bytes < 100_000
