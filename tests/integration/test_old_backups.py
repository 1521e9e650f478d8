"""The backups that earlier releases saved restore into this release, whatever else has changed.

Never save `backup-0.3.0/` or `backup-0.4.0/` again: they stand for the backups that users have.
"""

import json
import math
from hashlib import sha256
from pathlib import Path

import pytest
from redis import Redis

from raftcache import Client
from raftcache.admin.v1 import admin_pb2
from raftcache.client.model.results import Guard
from raftcache.errors import Fenced
from raftcache.storage.backup.manifest import BackupManifest
from tests.framework.processes.cluster import running
from tests.framework.processes.operator import operate
from tests.framework.processes.ports import free_port

BACKUP = Path(__file__).with_name("backup-0.3.0")
LAST_TOKEN = 55
"""The fencing token of the lock `job`, which was held when the backup was saved."""


@pytest.mark.slow
def test_backup_of_release_0_3_0_is_restored(tmp_path: Path) -> None:
    """Values, versions, TTLs, namespaces, Redis databases, cluster settings and the order of fencing tokens survive."""
    port = free_port()
    with running(tmp_path, nodes=1, shards=3, settings={"listen.redis": f"127.0.0.1:{port}"}) as cluster:
        operate(cluster, "backup", "restore", str(BACKUP))
        with Client(cluster.endpoints, timeout=60) as rc:
            expected = {b"key:%d" % number: b"value %d" % number for number in range(100)}
            expected |= {
                b"\x00\xff": bytes(range(256)),
                b"empty": b"",
                b"twice": b"2",
                b"lasting": b"x",
                b"guarded": b"x",
            }
            # The key `fleeting` is in the backup too, with a TTL that has long run out.
            assert expected | {b"counter": b"41"} == {entry.key: entry.value for entry in rc.scan()}
            assert (2, math.inf) == (rc.get("twice").version, rc.get("twice").ttl)
            assert 0 < rc.get("lasting").ttl < 90 * 365 * 86400
            with pytest.raises(Fenced):
                rc.put("guarded", b"late", guard=Guard(b"job", 1))
            with rc.lock("job") as lock:
                assert lock.token > LAST_TOKEN
        with Client(cluster.endpoints, namespace="pages", timeout=60) as pages:
            assert b"<html>" == pages.get("home").value
        for database in (0, 3):
            with Redis("127.0.0.1", port, database) as redis:
                assert b"db %d" % database == redis.get("from redis")
        assert "pinned" not in operate(cluster, "namespace", "list")
        assert "lru" in operate(cluster, "namespace", "show", "pages")
        assert "1h" == cluster.info().settings["heal.after"]


@pytest.mark.slow
def test_namespaces_of_the_releases_0_3_0_and_0_4_0_are_restored(tmp_path: Path) -> None:
    """Those backups say neither how many keys a namespace has, nor how large it is."""
    port = free_port()
    with running(tmp_path, nodes=1, shards=3, settings={"listen.redis": f"127.0.0.1:{port}"}) as cluster:
        operate(cluster, "backup", "restore", str(BACKUP), "--namespace=redis-3", "--into=redis-4")
        operate(cluster, "backup", "restore", str(BACKUP.with_name("backup-0.4.0")), "--namespace=redis-3")
        with Redis("127.0.0.1", port, 4) as older, Redis("127.0.0.1", port, 3) as newer:
            assert b"db 3" == older.get("from redis")
            assert [b"%d" % number for number in range(1000)] == newer.lrange("list", 0, -1)


def test_the_policy_lfu_of_release_0_3_0_is_restored_as_s3fifo() -> None:
    """A manifest that names the policy `lfu`, by its number 2, yields namespaces that a restore can give `s3fifo`."""
    (path,) = BACKUP.glob("**/manifest.json")
    fields = json.loads(path.read_text().replace('"eviction": 1', '"eviction": 2'))
    del fields["sha256"]
    fields["sha256"] = sha256(json.dumps(fields).encode()).hexdigest()
    manifest = BackupManifest.decode(json.dumps(fields).encode(), path=str(path))
    (pages,) = [namespace for namespace in manifest.namespaces if namespace.name == "pages"]
    assert admin_pb2.EVICTION_S3FIFO == admin_pb2.Eviction.Value(f"EVICTION_{pages.eviction.name}")


@pytest.mark.slow
def test_backup_of_release_0_4_0_is_restored(tmp_path: Path) -> None:
    """Collections, long keys, namespaces, users and fences survive. Leases, their keys and a held lock are left out."""
    port, numbers, last_token = free_port(), range(1000), 3
    with running(tmp_path, nodes=1, shards=3, settings={"listen.redis": f"127.0.0.1:{port}"}) as cluster:
        operate(cluster, "backup", "restore", str(BACKUP.with_name("backup-0.4.0")))
        with Client(cluster.endpoints, timeout=60) as rc:
            # The key `leased` is in the backup too, with a lease of 80 years.
            expected = {b"twice": b"2", b"lasting": b"x", b"long" * 200: b"x", b"guarded": b"x"}
            assert expected == {entry.key: entry.value for entry in rc.scan()}
            assert 2 == rc.get("twice").version
            assert 0 < rc.get("lasting").ttl < 90 * 365 * 86400
            with pytest.raises(Fenced):
                rc.put("guarded", b"late", guard=Guard(b"job", last_token - 1))
            with rc.lock("job", wait=0) as lock:
                assert lock.token > last_token
        with Client(cluster.endpoints, namespace="pages", timeout=60) as pages:
            assert b"<html>" == pages.get("home").value
        with Redis("127.0.0.1", port, 3, decode_responses=True) as redis:
            assert {"a": "1"} == redis.hgetall("small")
            assert {f"field {number}": str(number) for number in numbers} == redis.hgetall("hash")
            assert list(map(str, numbers)) == redis.lrange("list", 0, -1)
            assert set(map(str, numbers)) == set(redis.smembers("set"))
            scores = dict(redis.zrange("ranks", 0, -1, withscores=True))
            assert {f"member {number}": number / 2 for number in numbers} == scores
            assert [("5-1", {"a": "1"})] == redis.xrange("stream")
        assert "pinned" in operate(cluster, "namespace", "show", "redis-3")
        assert "lru" in operate(cluster, "namespace", "show", "pages")
        assert "ada" in operate(cluster, "auth", "user", "list")
