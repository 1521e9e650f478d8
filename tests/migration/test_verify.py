"""`raftcache import --verify` between a real Redis and a real node."""

import json
import time
from unittest.mock import Mock

import pytest

from raftcache.migration import verify
from raftcache.migration.markers import HELD_DEADLINE_MS
from raftcache.toolkit.exits import CliError, ExitCode
from tests.framework.gateway.redis_data import FAR_MS, connect, fill
from tests.framework.migration.follower import run_all
from tests.framework.migration.nodes import DestinationCluster
from tests.framework.migration.sources import Source

pytestmark = pytest.mark.slow
LIBRARY = "#!lua name=%s\nredis.register_function('%s', function() return %d end)"
PLANTED = [
    ("SET k a", "SET k b", "has a different value"),
    ("SETRANGE k 100000 a", "SETRANGE k 50000 b", "has a different value"),
    ("PFADD k a", "PFADD k b", "has a different value"),
    ("RPUSH k a b", "LMOVE k k LEFT RIGHT", "has a different value"),
    ("SADD k a b", "SREM k a", "has a different value"),
    ("HSET k a 1 b 2", "HSET k a 2 b 1", "has a different value"),
    ("ZADD k 1 a", "ZADD k 1.0000001 a", "has a different value"),
    ("XADD k 1-1 a b", "XDEL k 1-1", "has a different value"),
    ("XADD k 1-1 a b", "XSETID k 5-5", "has a different value"),
    ("XGROUP CREATE k g 0 MKSTREAM", "XGROUP SETID k g 1-1", "has different consumer groups"),
    ("XADD k 1-1 a b; XGROUP CREATE k g 0; XREADGROUP GROUP g c STREAMS k >", "XACK k g 1-1", "has different pending"),
    (
        "XADD k 1-1 a b; XGROUP CREATE k g 0; XREADGROUP GROUP g c STREAMS k >",
        "XCLAIM k g d 0 1-1",
        "has different pending",
    ),
    ("SET k a", "EXPIRE k 9000", "has no TTL in Redis, but a TTL of"),
    ("SET k a EX 9000", "PERSIST k", "has a TTL of"),
    (f"SET k a PXAT {FAR_MS}", f"PEXPIREAT k {FAR_MS + 9000}", "has a TTL of"),
    (f"SET k a PXAT {FAR_MS}", f"PEXPIREAT k {FAR_MS - 9000}", "has a TTL of"),
    ("HSET k a 1 b 2", "HEXPIRE k 9000 FIELDS 1 a", "has a field with a different TTL"),
    (f"HSET k a 1; HPEXPIREAT k {FAR_MS} FIELDS 1 a", f"HPEXPIREAT k {FAR_MS + 1500} FIELDS 1 a", "has a field with"),
    (f"HSET k a 1; HPEXPIREAT k {FAR_MS} FIELDS 1 a", "HINCRBY k a 1", "has a field with"),
    ("HSET k a 1 b 2; HEXPIRE k 9000 FIELDS 1 a", "HDEL k a", "has a field with"),
    ("RPUSH k a", "SET k a", "is a list in Redis, but a string in raftcache"),
    ("SET k a", "DEL k", "is missing in raftcache"),
    ("PING", "SET k a", "exists only in raftcache"),
]
"""What Redis holds, the command that changes the copy, and how the difference is described."""


@pytest.fixture(autouse=True)
def _no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(verify, "RECHECK_PAUSES_SECONDS", (0, 0))


def commands(text: str, number: int) -> list[list[str]]:
    return [[f"k{number}" if word == "k" else word for word in each.split()] for each in text.split(";")]


def test_each_planted_difference_is_named(node: DestinationCluster, source: Source) -> None:
    """Before they are planted, the copy is equal, although the two servers encode some values differently."""
    fill(source.client, "", 600)
    run_all(source.client, [each for at, (create, _, _) in enumerate(PLANTED) for each in commands(create, at)])
    run_all(source.client, [("PFADD", "hll", 1), ("ZADD", "zero", "-0", "a"), ("SET", "capped", 1, "EX", 10**11)])
    source.call("SAVE")  # A file has exact deadlines, however slow the import is.
    node.run("import", source.call("CONFIG", "GET", "dir")[1].decode() + "/dump.rdb")
    for call in (source.call, node.call):
        call("PFADD", "hll", 2)
    assert "raftcache has the same data as Redis" in node.run("import", source.url, "--verify")
    with connect(node.port) as client:
        run_all(client, [each for at, (_, change, _) in enumerate(PLANTED) for each in commands(change, at)])
    node.call("LSET", "list", 1000, "in a later part")
    said = node.run("import", source.url, "--verify", code=ExitCode.FAILURE)
    for at, (_, _, reason) in enumerate(PLANTED):
        assert f"database 0: the key k{at} {reason}" in said
    assert f"found {len(PLANTED) + 1} differences" in said


def test_whole_databases_and_libraries_are_compared(node: DestinationCluster, source: Source) -> None:
    """A database may exist on one side only, and the comparison creates none."""
    with connect(source.port, 9) as client:
        client.set("theirs", 1)
    node.call("SET", "ours", 1, database=4)
    for call, own, number in ((source.call, "theirs", 1), (node.call, "ours", 2)):
        call("FUNCTION", "LOAD", LIBRARY % (own, own, 0))
        call("FUNCTION", "LOAD", LIBRARY % ("both", "both", number))
    document = json.loads(
        node.run("import", source.url, "--verify", "-o", "json", code=ExitCode.FAILURE).splitlines()[0]
    )
    assert [
        (None, "both", "has different code"),
        (None, "ours", "exists only in raftcache"),
        (None, "theirs", "is missing in raftcache"),
        (4, "ours", "exists only in raftcache"),
        (9, "theirs", "is missing in raftcache"),
    ] == [(each["database"], each["name"]["text"], each["reason"]) for each in document["differing"]]
    assert "redis-9" not in node.run("namespace", "list")
    node.run("import", f"{source.url}/0", "--verify")


def test_a_key_is_read_again_before_it_counts_as_different(
    node: DestinationCluster, source: Source, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A write that arrives late is no difference. A key that keeps changing is reported apart, and is not called equal."""

    def write_meanwhile(_: float) -> None:
        node.call("SET", "late", 1)
        source.call("INCR", "hot")

    source.call("MSET", "late", 1, "hot", 1)
    monkeypatch.setattr(verify.signals, "sleep", write_meanwhile)
    said = node.run("import", source.url, "--verify", code=ExitCode.FAILURE)
    assert ("the key hot kept changing" in said, "late" in said, "difference" in said) == (True, False, False)


def test_a_key_that_kept_changing_fails_the_last_check_of_a_follower() -> None:
    """It was never seen to be equal."""
    run = verify.Verification(Mock(), Mock(), Mock(), Mock())
    run.changing.append(verify.Difference(0, b"hot", "kept changing"))
    with pytest.raises(CliError, match="differs from its source") as raised:
        run.raise_if_different()
    assert "the key hot kept changing" in raised.value.hint


def test_fields_that_expire_between_the_reads_are_no_difference(node: DestinationCluster, source: Source) -> None:
    """One field of this hash expires every few milliseconds, so the two sides are never read with the same fields."""
    now_ms = round(time.time() * 1000)
    writes = [("HSET", "h", "stays", 1, *(word for at in range(2000) for word in (at, 1)))]
    writes += [("HPEXPIREAT", "h", now_ms + 3 * at, "FIELDS", 1, at) for at in range(2000)]
    with connect(node.port) as client:
        for each in (source.client, client):
            run_all(each, writes)
    node.run("import", source.url, "--verify")


def test_a_running_follower_excuses_only_held_deadlines(node: DestinationCluster, source: Source) -> None:
    """Any other TTL must be right already."""
    for key, at_ms in (("held", HELD_DEADLINE_MS), ("wrong", FAR_MS)):
        source.call("SET", key, 1, "EX", 9000)
        node.call("SET", key, 1, "PXAT", at_ms)
    node.call("MIGRATION", "SEAL", "test")
    said = node.run("import", source.url, "--verify", code=ExitCode.FAILURE)
    node.call("MIGRATION", "RELEASE", "test")
    assert ("the key wrong has a TTL" in said, "the key held" in said) == (True, False)


def test_keys_that_cannot_be_read_are_not_called_equal(node: DestinationCluster, source: Source) -> None:
    """The other keys are compared, on all pages of the scan."""
    source.call("DEBUG", "POPULATE", 500)
    source.call("SET", "secret", 1)
    node.run("import", source.url)
    source.call("ACL", "SETUSER", "default", "resetkeys", "~key:*")
    said = node.run("import", source.url, "--verify", code=ExitCode.FAILURE)
    assert ("the key secret cannot be read" in said, "compared 501 keys\n" in said) == (True, True)


def test_the_comparison_ends_after_many_differences(
    node: DestinationCluster, source: Source, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An empty destination would otherwise list every key."""
    monkeypatch.setattr(verify, "DIFFERENCES_MAX", 10)
    source.call("DEBUG", "POPULATE", 2000)
    said = node.run("import", source.url, "--verify", code=ExitCode.FAILURE)
    assert ("differences or more" in said, len(said.splitlines()) < 500) == (True, True)
