"""Pinned namespaces through both clients and the command line."""

import json
from typing import Any

import pytest
from click.testing import CliRunner, Result

from raftcache import AmbiguousResult, AsyncClient, Client, CrossSlot, cached, ops
from raftcache.cli import main
from raftcache.client.flows import calls
from raftcache.toolkit.exits import ExitCode
from tests.framework.client.shared_cluster import TIMEOUT_SECONDS
from tests.framework.processes.cluster import Cluster

KEYS = [b"key%d" % number for number in range(12)]


def command(cluster: Cluster, *words: str, code: int = ExitCode.OK) -> Result:
    done = CliRunner().invoke(main, [*words, f"--endpoints={cluster.endpoints}", "--timeout=60s"])
    assert code == done.exit_code, done.output
    return done


def test_a_client_uses_any_keys_of_a_pinned_namespace_together(cluster: Cluster) -> None:
    """Transactions, leases, locks, pipelines and cached results work, and a watch resumes within a response."""
    assert "pinned to shard" in command(cluster, "namespace", "create", "together", "--pinned").output
    with (
        Client(cluster.endpoints, timeout=TIMEOUT_SECONDS, namespace="together") as client,
        Client(cluster.endpoints, timeout=TIMEOUT_SECONDS) as other,
    ):
        with client.watch(prefix="key") as watch:
            start = watch.position
        with client.pipeline() as pipeline:
            for key in KEYS:
                pipeline.put(key, b"first")
        with client.watch(prefix="key", position=start) as watch:
            assert KEYS[:3] == [next(watch).key for _ in range(3)]
            position = watch.position
        with client.watch(prefix="key", position=position) as watch:
            assert KEYS[3] == next(watch).key
        with client.lease("any", ttl=600) as lease, client.lock("turn", ttl=600) as lock:
            client.txn(then=[ops.put(key, b"leased", lease=lease) for key in KEYS], guard=lock.guard)
            assert {b"leased"} == {entry and entry.value for entry in client.get_many(KEYS)}
        assert 0 == client.count(prefix="key")
        runs = iter(range(9))
        run = cached(client, ttl=3600, key="k", tags=["t"], fail_open=False)(lambda: next(runs))
        assert [0, 0] == [run(), run()]
        assert [True] * 4 == [client.revoke_lease(other.grant_lease(key, 600)) for key in KEYS[:4]]
        located = json.loads(command(cluster, "shard", "locate", "x", "--namespace=together", "-o", "json").stdout)
        assert {located["shard"]} == {client.shard_map().shard_of(key).shard for key in KEYS}


@pytest.mark.slow
async def test_a_client_follows_a_namespace_that_is_created_anew(cluster: Cluster) -> None:
    """Its writes find the session of the right shard, whichever kind the namespace had when it last looked."""
    async with AsyncClient(cluster.endpoints, timeout=TIMEOUT_SECONDS, namespace="anew") as client:
        assert not (await client.shard_map()).namespace_found
        command(cluster, "namespace", "create", "anew", "--pinned")
        assert [1] * len(KEYS) == [await client.incr(key) for key in KEYS]
        command(cluster, "namespace", "drop", "anew", "--yes")
        command(cluster, "namespace", "create", "anew")
        assert [1] * len(KEYS) == await client.batch([ops.incr(key) for key in KEYS])
        with pytest.raises(CrossSlot):
            await client.txn(then=[ops.delete(key) for key in KEYS])


@pytest.mark.slow
def test_a_miss_in_the_default_namespace_hints_at_the_redis_database(cluster: Cluster) -> None:
    """The hint comes only once that exists. It is pinned by default, and has keys under their own names."""
    assert "redis-0" not in command(cluster, "get", "hinted", code=ExitCode.NOT_FOUND).stderr
    assert "pinned" in command(cluster, "namespace", "create", "redis-0").output
    command(cluster, "put", "hinted", "here", "--namespace=redis-0")
    assert "--namespace redis-0" in command(cluster, "get", "hinted", code=ExitCode.NOT_FOUND).stderr
    assert "here" == command(cluster, "get", "hinted", "--namespace=redis-0").stdout


@pytest.mark.slow
def test_a_redis_database_may_be_created_sharded(cluster: Cluster) -> None:
    """It stays so when the command is repeated without a kind, and the other kind is refused."""
    command(cluster, "namespace", "create", "redis-7", "--sharded")
    command(cluster, "namespace", "create", "redis-7")
    refusal = command(cluster, "namespace", "create", "redis-7", "--pinned", code=ExitCode.PRECONDITION)
    assert "is sharded" in refusal.stderr
    assert "sharded" == json.loads(command(cluster, "namespace", "show", "redis-7", "-o", "json").stdout)["kind"]


@pytest.mark.slow
def test_a_connected_client_follows_a_conversion(cluster: Cluster) -> None:
    """Its reads and writes reach the keys in their new slots. Values and TTLs stay."""
    command(cluster, "namespace", "create", "redis-8", "--sharded")
    with Client(cluster.endpoints, timeout=TIMEOUT_SECONDS, namespace="redis-8") as client:
        for key in KEYS:
            client.put(key, key, ttl=3600)
        command(cluster, "namespace", "convert", "redis-8", "--pinned")
        assert (KEYS, True) == ([client.get(key).value for key in KEYS], client.get(KEYS[0]).ttl < 3600)
        assert all(client.delete(key) for key in KEYS)
    for name in ("redis-8", "redis-8.old"):
        command(cluster, "namespace", "drop", name, "--yes")


@pytest.mark.slow
def test_no_paged_call_is_silently_wrong_across_a_conversion(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """A count begins again, and a range delete says that it has stopped. Their tokens name the earlier shards."""
    kinds, fetch_page = ["--sharded"], calls._fetch_page

    def convert(_: object = None) -> None:
        if kinds:
            command(cluster, "namespace", "convert", "paged", kinds.pop())
            command(cluster, "namespace", "drop", "paged.old", "--yes")

    def fetch_and_convert(*arguments: Any) -> Any:
        arguments[1].limit = 2
        response = yield from fetch_page(*arguments)
        if arguments[1].count_only and response.next_page_token:
            convert()
        return response

    command(cluster, "namespace", "create", "paged", "--pinned")
    monkeypatch.setattr(calls, "_fetch_page", fetch_and_convert)
    with Client(cluster.endpoints, timeout=TIMEOUT_SECONDS, namespace="paged") as client:
        client.batch([ops.put(key, b"") for key in KEYS])
        assert (len(KEYS), []) == (client.count(), kinds)
        kinds.append("--pinned")
        with pytest.raises(AmbiguousResult, match="replaced"):
            client.delete_range(prefix="key", progress=convert)
    command(cluster, "namespace", "drop", "paged", "--yes")
