"""The same random lease commands go to etcd and to a shard; responses, keys and versions must be equal."""

import json
import random
from base64 import b64decode, b64encode
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest

from benchmarks.measure.systems import etcd_cluster, etcd_installed
from raftcache.statemachine.operations import Delete, GetLease, GrantLease, KeepAlive, Put, RevokeLease, Scan
from tests.framework.statemachine.leases import KEYS, LeasingShard, reason_of


@pytest.mark.slow
@pytest.mark.skipif(not etcd_installed(), reason="etcd is not installed: leases are NOT compared with it")
def test_leases_behave_as_in_etcd(tmp_path: Path) -> None:
    """Both systems use our lease ids, and no time passes, because etcd counts whole seconds on its own clock."""
    rng, shard, leases = random.Random(1), LeasingShard(), []
    with etcd_cluster(tmp_path / "etcd") as members, closing(HTTPConnection(members.leader())) as connection:

        def etcd(path: str, **request: object) -> Any:
            connection.request(
                "POST", f"/v3/{path}", json.dumps(request, default=lambda data: b64encode(data).decode())
            )
            return json.load(connection.getresponse())

        for step in range(120):
            if step % 15 == 0:
                leases.append(shard.ask(GrantLease(KEYS[0], 3_600_000)).lease)
                etcd("lease/grant", ID=leases[-1], TTL=3600)
            key, lease, chance = rng.choice(KEYS), rng.choice(leases[-2:]), rng.random()
            if chance < 0.7:
                given = lease if chance < 0.55 else 0
                assert ("code" in etcd("kv/put", key=key, lease=given)) == bool(
                    reason_of(shard.ask(Put(key, b"", lease=given)))
                )
            elif chance < 0.8:
                assert ("deleted" in etcd("kv/deleterange", key=key)) == shard.ask(Delete(key)).deleted
            elif chance < 0.9:
                assert ("TTL" not in etcd("lease/keepalive", ID=lease)["result"]) == bool(
                    reason_of(shard.ask(KeepAlive(lease)))
                )
            else:
                assert ("code" not in etcd("lease/revoke", ID=lease)) == shard.ask(RevokeLease(lease)).found
            listed = etcd("lease/timetolive", ID=lease, keys=True).get("keys", [])
            assert sorted(map(b64decode, listed)) == shard.ask(GetLease(lease)).keys
            stored = etcd("kv/range", key=b"\0", range_end=b"\0").get("kvs", [])
            expected = [(b64decode(each["key"]), int(each["version"]), int(each.get("lease", 0))) for each in stored]
            assert expected == [(each.key, each.version, each.lease) for each in shard.scan(Scan(b"", None)).entries]
