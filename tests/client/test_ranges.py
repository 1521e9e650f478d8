"""Range deletes through both clients and the command line."""

import json
import shutil
import subprocess
import sys
from base64 import b64decode, b64encode
from contextlib import closing, suppress
from http.client import HTTPConnection
from itertools import islice
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from raftcache import AmbiguousResult, Client, InvalidRequest, cached, ops
from raftcache.cli.data.keys import delete
from tests.framework.client.shared_cluster import SHARDS, TIMEOUT_SECONDS
from tests.framework.processes.cluster import Cluster, wait_until
from tests.framework.processes.ports import free_port


async def test_a_prefix_is_deleted_with_progress(rc: Any) -> None:
    """A prefix delete leaves neighbouring keys alone, and an empty prefix does not mean every key."""
    await rc.batch([ops.put(key, b"") for key in ["doomed", "doomed;", *(f"doomed:{n}" for n in range(40))]])
    told: list[int] = []
    assert await rc.delete_range(prefix="doomed:", progress=told.append) == told[-1] > told[0]
    with pytest.raises(InvalidRequest, match="neither start nor end"):
        await rc.delete_range(prefix="")
    assert [b"doomed", b"doomed;"] == [entry.key async for entry in rc.scan(prefix="doomed")]
    assert await rc.random_key()


@pytest.mark.slow
def test_a_range_delete_that_stops_halfway_says_so(cluster: Cluster) -> None:
    """A range delete that stops halfway raises an indefinite error, and a second one deletes the rest."""
    with Client(cluster.endpoints, timeout=TIMEOUT_SECONDS) as client:
        client.batch([ops.put(f"half:{n}", b"") for n in range(40)])
        with pytest.raises(AmbiguousResult, match="repeat it"):
            client.delete_range(prefix="half:", progress=lambda _: client.close())
    with Client(cluster.endpoints, timeout=TIMEOUT_SECONDS) as client:
        assert 0 < client.count(prefix="half:") < 40
        client.delete_range(prefix="half:")
        assert 0 == client.count(prefix="half:")


@pytest.mark.slow
def test_a_range_delete_outlasts_a_leader_and_is_watched(cluster: Cluster) -> None:
    """Each key gets one delete event, a lease loses its key, and a key that is created meanwhile stays."""
    keys, victim = sorted(b"swept:%d" % n for n in range(40)), cluster.leader_of(SHARDS)
    with Client(cluster.endpoints, timeout=TIMEOUT_SECONDS) as client:
        client.batch([ops.put(key, b"") for key in keys])
        lease = client.grant_lease(keys[0], 3600)
        client.put(keys[0], b"", lease=lease)

        def disturb(_: int) -> None:
            if victim.running:
                client.put("swept:new", b"")
                victim.kill()

        try:
            with client.watch(prefix="swept:", kinds=["delete"]) as watch:
                client.delete_range(prefix="swept:", progress=disturb)
                assert keys == sorted(event.key for event in islice(watch, len(keys)))
        finally:
            cluster.restart(victim)
        assert [b"swept:new"] == [entry.key for entry in client.scan(prefix="swept:")]
        info = client.lease_info(lease)
        assert info is not None
        assert () == info.keys


@pytest.mark.slow
def test_ranges_and_cached_results_stay_in_their_namespace(cluster: Cluster) -> None:
    """Deleting every key of one leaves the default namespace alone."""

    def command(*words: str) -> str:
        options = [f"--endpoints={cluster.endpoints}", "--timeout=60s"]
        return subprocess.check_output([sys.executable, "-m", "raftcache.cli", *words, *options], text=True)

    command("namespace", "create", "swept")
    with (
        Client(cluster.endpoints, timeout=TIMEOUT_SECONDS) as outside,
        Client(cluster.endpoints, timeout=TIMEOUT_SECONDS, namespace="swept") as inside,
    ):
        outside.put("spared", b"")
        runs = iter(range(9))
        run = cached(inside, ttl=3600, key="k", tags=["t"], fail_open=False)(lambda: next(runs))
        assert [0, 0] == [run(), run()]
        assert inside.random_key() in (b"{cached:k}", b"cached-tag:t")
        command("del", "--all", "--yes", "--namespace=swept")
        assert inside.random_key() is None
        assert outside.delete("spared")


@pytest.mark.slow
def test_ranges_end_where_those_of_etcd_do(cluster: Cluster, tmp_path: Path) -> None:
    """The same deletes leave the same keys, also where a range is empty or reversed."""
    if not shutil.which("etcd"):
        pytest.skip("NOT COMPARED with etcd: it is not installed (apt install etcd-server)")
    url, peer = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
    serve = ["etcd", f"--listen-client-urls={url}", f"--advertise-client-urls={url}", f"--listen-peer-urls={peer}"]

    def etcd(method: str, **fields: bytes) -> Any:
        """Through its JSON gateway; None while it does not respond."""
        body = json.dumps({name: b64encode(value).decode() for name, value in fields.items()})
        with suppress(OSError), closing(HTTPConnection(url.removeprefix("http://"))) as connection:
            connection.request("POST", f"/v3/kv/{method}", body)
            response = connection.getresponse()
            return json.load(response) if response.status == 200 else None
        return None

    with (
        Client(cluster.endpoints, timeout=TIMEOUT_SECONDS) as client,
        subprocess.Popen(serve, cwd=tmp_path, stderr=subprocess.DEVNULL) as server,
    ):
        try:
            wait_until(lambda: etcd("range", key=b"e") is not None, "etcd to respond")
            for key in [b"e/%c%b" % (first, rest) for first in b"abcd" for rest in (b"", b"\0", b"\xff")]:
                etcd("put", key=key)
                client.put(key, b"")
            for start, end in [(b"e/d", b"e/a"), (b"e/a", b"e/a"), (b"e/a\0", b"e/b\xff"), (b"e/c", b"e/d")]:
                etcd("deleterange", key=start, range_end=end)
                client.delete_range(start=start, end=end)
                left = [b64decode(each["key"]) for each in etcd("range", key=b"e/", range_end=b"e0")["kvs"]]
                assert left == [entry.key for entry in client.scan(prefix="e/")]
                assert len(left) == client.count(prefix="e/")
        finally:
            server.kill()


@pytest.mark.parametrize("words", [["--yes"], ["--prefix="], ["--from=a", "--to="], ["--prefix=a", "--all"]])
def test_the_command_guesses_no_range(words: list[str]) -> None:
    """The command deletes nothing for an empty argument, such as a script's unset variable."""
    result = CliRunner().invoke(delete, [*words, "--endpoints=127.0.0.1:1"])
    assert (2, True) == (result.exit_code, "values must not be empty" in result.output)
