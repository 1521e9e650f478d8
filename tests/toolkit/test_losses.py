"""A command that costs data or failure tolerance says how much, and changes nothing unless it is confirmed."""

from typing import Any

import pytest

from raftcache.admin.v1 import admin_pb2
from raftcache.errors import PreconditionFailed
from raftcache.toolkit import options
from raftcache.toolkit.exits import ExitCode
from tests.framework.cli.fake_admin import FakeAdmin
from tests.framework.cli.shell import Run


@pytest.fixture(autouse=True)
def pages(admin: FakeAdmin, run: Run, monkeypatch: pytest.MonkeyPatch) -> admin_pb2.Namespace:
    """A cache that is just above its limit. Shard 1 has voters in three zones, and the catalog has five voters."""
    monkeypatch.setenv("RAFTCACHE_ENDPOINTS", admin.address)
    (cluster,) = admin.clusters
    for number in (4, 5):
        cluster.nodes.add(node=number, name=f"n{number}", alive=True)
        cluster.shards[0].replicas.add(node=number, membership="voter")
    cluster.nodes.add(node=6, name="n6", alive=True)
    for node, zone in zip(cluster.nodes, "abcaba", strict=True):
        node.zone = zone
    settings = admin_pb2.NamespaceSettings(keys_max=990, eviction=admin_pb2.EVICTION_LRU)
    return admin.namespaces.namespaces.add(name="pages", keys=1000, used_bytes=4 << 20, settings=settings)


def changes(admin: FakeAdmin) -> int:
    """Returns the number of requests that would have changed a real cluster."""
    return sum(not (getattr(each, "dry_run", False) or "List" in type(each).__name__) for each in admin.changes)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "loss"),
    [
        ("namespace drop pages", "1,000 keys in 4MiB"),
        ("namespace set pages --max-bytes 1M", "about 3MiB (75%)"),
        ("namespace set pages --max-keys 4", "about 996 keys"),
        (
            "cluster set replicas 1",
            "1 shard and the catalog with 1 replica each, and lowers their failure tolerance from 2 to 0",
        ),
        ("shard replicas remove 0 n5", "from 2 to 1"),
        ("shard replicas move 1 n3 n4", "zone a"),
        ("node decommission n3", "1 shard and the catalog would not survive the failure of a zone"),
        ("node decommission n5", "this, the catalog would not survive the failure of a zone"),
        ("shard replicas add 1 n4", "zone a"),
        ("shard replicas promote 1 n5", "zone b"),
        ("node label n3 --zone a", "1 shard and the catalog would not survive the failure of zone a"),
        ("node label n3 --zone=", "does not have that label"),
        ("node label n1 n2 --host h", "1 shard would not survive the failure of host h"),
    ],
)
def test_a_loss_needs_yes(run: Run, admin: FakeAdmin, command: str, loss: str) -> None:
    """Input that is no terminal confirms nothing."""
    refused = run(*command.split(), input="y\n")
    assert (ExitCode.PRECONDITION, True, 0) == (refused.exit_code, loss in refused.stderr, changes(admin))
    done = run(*command.split(), "--yes")
    assert (ExitCode.OK, True, 1) == (done.exit_code, loss in done.stderr, changes(admin))


@pytest.mark.slow
@pytest.mark.parametrize("policy", ["ttl", "volatile-lru", "volatile-s3fifo", "lru"])
def test_a_volatile_policy_is_not_said_to_evict_any_key(run: Run, policy: str) -> None:
    """The namespace may have no key with a TTL, in which case it evicts nothing and rejects writes."""
    said = " ".join(run("namespace", "set", "pages", "--max-bytes", "1M", "--evict", policy).stderr.split())
    assert (policy != "lru") == ("only keys with a TTL, and rejects writes" in said), said


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [
        "namespace set pages --max-keys 990 --evict s3fifo",
        "namespace set pages --max-keys none --max-bytes 4MiB",
        "namespace set pages --max-keys 4 --evict none",
        "cluster set replicas 5",
        "shard replicas remove 0 n5 --dry-run",
        "shard replicas move 1 n1 n4",
        "node decommission n4",
        "node drain n3",
        "node label n3 --zone d",
        "node label n1 n2 n3 --rack r1",
    ],
)
def test_a_harmless_change_asks_nothing(run: Run, command: str) -> None:
    """A deployment may apply the same settings again and again."""
    assert ExitCode.OK == run(*command.split()).exit_code


@pytest.mark.slow
@pytest.mark.parametrize(
    ("state", "command"),
    [
        ({"settings": {"eviction": "EVICTION_NONE"}}, "namespace set pages --evict ttl"),
        ({"settings": {"eviction": "EVICTION_TTL"}}, "namespace set pages --evict lru"),
        ({"settings": {"eviction": "EVICTION_NONE", "keys_max": 0}}, "namespace set pages --evict lru"),
        ({"settings": {"eviction": "EVICTION_TTL"}}, "namespace set pages --evict lru --max-keys 5000"),
        ({"settings": {"keys_max": 0}}, "import --namespace pages --timeout 2s"),
        ({"settings": {"keys_max": 0}, "limited_by": ["disk of n1"]}, "debug bench --namespace pages --timeout 2s"),
        ({"silent_shards": [2]}, "namespace set pages --max-bytes 1GiB"),
        ({"statistics_hidden": True}, "namespace set pages --max-bytes 1GiB"),
        ({}, "debug bench --namespace pages --timeout 2s"),
        (
            {"settings": {"keys_max": 0, "bytes_max": 5 << 20}},
            "debug bench --namespace pages --keys 10000 --size 1B --timeout 2s",
        ),
        ({}, "import --namespace pages --timeout 2s"),
    ],
)
def test_an_indirect_or_uncertain_eviction_needs_yes(
    run: Run, pages: admin_pb2.Namespace, state: dict[str, Any], command: str
) -> None:
    """A new policy needs no limit, unknown keys may exceed a new limit, and new keys displace stored ones."""
    pages.MergeFrom(admin_pb2.Namespace(**state))
    refused = run(*command.split())
    assert (ExitCode.PRECONDITION, True) == (refused.exit_code, "evict" in refused.stderr)


@pytest.mark.parametrize("unknown", [{}, {"silent_shards": [2]}, {"statistics_hidden": True}])
def test_a_new_policy_asks_unless_the_namespace_is_known_to_be_empty(
    run: Run, pages: admin_pb2.Namespace, unknown: dict[str, Any]
) -> None:
    """A first installation gives `default` its policy without a confirmation."""
    pages.CopyFrom(admin_pb2.Namespace(name="pages", **unknown))
    expected = ExitCode.PRECONDITION if unknown else ExitCode.OK
    assert expected == run("namespace", "set", "pages", "--evict", "lru").exit_code


@pytest.mark.parametrize(
    ("typed", "code"),
    [("y\n", ExitCode.OK), ("n\n", ExitCode.PRECONDITION), ("\n", ExitCode.PRECONDITION), ("", ExitCode.INTERRUPTED)],
)
def test_a_terminal_is_asked(
    run: Run, admin: FakeAdmin, monkeypatch: pytest.MonkeyPatch, typed: str, code: ExitCode
) -> None:
    """The default is no."""
    monkeypatch.setattr("click.testing._NamedTextIOWrapper.isatty", lambda _: True)
    result = run("namespace", "drop", "pages", input=typed)
    assert "1,000 keys" in result.stderr
    assert (code, code == ExitCode.OK) == (result.exit_code, changes(admin))


def test_a_cache_that_fills_its_nodes_is_not_converted(run: Run, admin: FakeAdmin, pages: admin_pb2.Namespace) -> None:
    """The copy would evict the keys of the original, and the conversion would then fail."""
    pages.limited_by.append("disk of n1")
    refused = run("namespace", "convert", "pages", "--pinned", "--timeout", "2s")
    assert (ExitCode.PRECONDITION, True, 0) == (refused.exit_code, "disk of n1" in refused.stderr, changes(admin))


def test_a_question_that_nobody_sees_is_not_asked(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    """A script that captures the output still passes its terminal on as standard input."""
    monkeypatch.setattr(options, "has_terminal", lambda: True)
    assert "add --yes" in run("namespace", "drop", "pages", input="y\n").stderr


@pytest.mark.parametrize("command", ["shard replicas move 1 n3 n4", "node decommission n3", "node label n3 --rack a"])
def test_racks_count_like_zones(run: Run, admin: FakeAdmin, command: str) -> None:
    """A cluster in one zone relies on its racks."""
    for node in admin.clusters[0].nodes:
        node.zone, node.rack = "z", node.zone
    refused = run(*command.split())
    assert (ExitCode.PRECONDITION, True) == (refused.exit_code, "rack" in refused.stderr)


def test_a_refused_change_asks_nothing(run: Run, admin: FakeAdmin) -> None:
    """The advice to add --yes would not help."""
    admin.error = PreconditionFailed("too few hosts")
    assert "too few hosts" in run("node", "decommission", "n3").stderr
    assert "cannot be dropped" in run("namespace", "drop", "default").stderr
