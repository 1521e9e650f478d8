"""`raftcache export --follow` from a real node into a real Redis: what it copies, and when it ends with 0."""

import json
import re
import signal

import pytest

from raftcache.client.sync_client import Client
from raftcache.migration.markers import MARKER_PREFIX
from raftcache.toolkit.exits import ExitCode
from tests.framework.gateway.redis_data import FAR_MS, connect, fill
from tests.framework.migration.export import FULL_COMPARISON, exporting
from tests.framework.migration.follower import assert_same_data, following, run_all
from tests.framework.migration.nodes import DestinationCluster
from tests.framework.migration.random_writes import sending
from tests.framework.migration.sources import CuttableProxy, Source
from tests.framework.processes.cluster import wait_until

pytestmark = pytest.mark.slow
LIBRARY = "#!lua name=%s\nredis.register_function('%s', function() return 1 end)"
NO_SAMPLE = "from raftcache.migration import verify; verify.SAMPLE_PAGES = 0"
QUICK_RECHECK = "from raftcache.migration import verify; verify.RECHECK_PAUSES_SECONDS = (0, 0)"


def test_every_type_and_every_change_of_a_ttl_arrives(node: DestinationCluster, redis: Source) -> None:
    """Database 9 is sharded, and one list is too large for one read. Redis' counters spare the full comparison."""
    node.run("namespace", "create", "redis-9", "--sharded")
    with connect(node.port) as pinned, connect(node.port, 9) as sharded:
        for client in (pinned, sharded):
            fill(client, "before:", 6)
        run_all(pinned, [("RPUSH", "large", *range(10_001))] * 2 + [("PEXPIREAT", "large", FAR_MS)])
        with exporting(redis.url, node, "-o", "json") as follower:
            follower.wait_in_sync()
            for client in (pinned, sharded):
                fill(client, "after:", 6)
                changes = [("PERSIST", "before:list"), ("EXPIRE", "before:set", 9000), ("DEL", "before:zset")]
                changes += [("GETEX", "before:string", "EX", 9000), ("HPERSIST", "before:timed", "FIELDS", 1, "007")]
                run_all(client, [*changes, ("HEXPIRE", "before:hash", 9000, "FIELDS", 1, "007")])
            follower.finish()
    assert assert_same_data(node.port, redis.port, (0, 9)) == int(json.loads(follower.lines[-1])["keys"]) > 40
    assert FULL_COMPARISON not in follower.output
    node.run("namespace", "drop", "redis-9", "--yes")


def test_changes_of_whole_databases_and_of_libraries_arrive(node: DestinationCluster, redis: Source) -> None:
    """The feed has no names of keys for them."""
    for database in range(4):
        node.call("MSET", f"only:{database}", 1, "shared", database, database=database)
    for name in ("deleted", "changed"):
        node.call("FUNCTION", "LOAD", LIBRARY % (name, name))
    with exporting(redis.url, node) as follower:
        follower.wait_in_sync()
        node.call("FLUSHDB", database=2)
        node.call("SWAPDB", 0, 1)
        node.run("namespace", "drop", "redis-3", "--yes")
        node.call("SET", "new", 1, database=12)
        node.call("FUNCTION", "DELETE", "deleted")
        node.call("FUNCTION", "LOAD", "REPLACE", LIBRARY % ("changed", "other"))
        follower.finish()
    assert 5 == assert_same_data(node.port, redis.port, (0, 1, 2, 3, 12))
    assert FULL_COMPARISON not in follower.output


def test_a_namespace_that_a_node_does_not_know_yet_is_not_taken_for_empty(
    node: DestinationCluster, redis: Source
) -> None:
    """The first scan and the first read fail. No sample could make up for that."""
    node.call("SET", "key", 1)
    fail_once = """
from raftcache.errors import NamespaceNotFound
def fail_once(owner, name, applies):
    real = getattr(owner, name)
    def failing(*arguments, **options):
        if not applies(arguments):
            return real(*arguments, **options)
        setattr(owner, name, real)
        raise NamespaceNotFound("not yet")
    setattr(owner, name, failing)
from raftcache.client.sync_client import Client
fail_once(Client, "scan", bool)
fail_once(outbound.NamespaceCommands, "read", lambda arguments: b"key" in arguments[1][0])
"""
    with exporting(redis.url, node, patches=[NO_SAMPLE, fail_once]) as follower:
        follower.wait_in_sync()
        follower.finish()
    assert 1 == assert_same_data(node.port, redis.port)


@pytest.mark.parametrize("is_crowded", [False, True], ids=["roomy", "crowded"])
def test_a_busy_key_waits_for_the_first_copy_unless_memory_is_short(
    node: DestinationCluster, redis: Source, is_crowded: bool
) -> None:
    """The hash changes before each of the eleven rounds."""
    node.call("MSET", *[word for number in range(10, 30) for word in (number, 1)])
    node.call("HSET", "busy", "field", 0)
    change_in_each_round = f"""
import redis
scan = outbound.ExportFollower._continue_scan
def continue_scan(self):
    if self._scans:
        redis.Redis(port={node.port}).hincrby("busy", "field")
        self._feed.poll()
    return scan(self)
outbound.ExportFollower._continue_scan = continue_scan
outbound.ChangeFeed.is_crowded = lambda self: {is_crowded}
"""
    with exporting(redis.url, node, patches=["outbound.SCANNED_KEYS = 2", change_in_each_round]) as follower:
        follower.wait_in_sync()
        follower.finish()
    assert 21 == assert_same_data(node.port, redis.port)
    assert is_crowded == (int(re.search(rb"restore:calls=(\d+)", redis.call("INFO", "commandstats"))[1]) > 5)


@pytest.mark.long
def test_a_large_key_that_keeps_changing_is_named_and_allows_a_switch(node: DestinationCluster, redis: Source) -> None:
    """Each copy of it takes longer than the usual limit of the lag, and than Redis waits for an idle client."""
    node.call("RPUSH", "queue", *["j" * 200_000] * 24)
    redis.call("CONFIG", "SET", "timeout", 1)
    change_and_read_slowly = f"""
import redis, time
parts, changes = outbound.Source.parts, iter(range(2))
def slow_parts(self, copy):
    is_slow = next(changes, None) is not None and redis.Redis(port={node.port}).lset("queue", 0, b"k" * 200_000)
    for part in parts(self, copy):
        time.sleep(0.1 * is_slow)
        yield part
outbound.Source.parts = slow_parts
"""
    with exporting(redis.url, node, patches=[change_and_read_slowly]) as follower:
        follower.wait_in_sync()
        follower.finish()
    assert re.search(r"in sync: .* such as queue", follower.output)
    assert "waiting for Redis" not in follower.output
    assert 1 == assert_same_data(node.port, redis.port)


def test_keys_in_the_destination_are_deleted_only_with_yes(node: DestinationCluster, redis: Source) -> None:
    """With a database in the URL, the others are left alone."""
    node.call("SET", "new", 1, database=1)
    run_all(redis.client, [("SET", "kept", 1), ("SELECT", 3), ("SET", "old", 1), ("SELECT", 0)])
    arguments = (f"{redis.url}/3", node, "--namespace", "redis-1")
    with exporting(*arguments) as follower:
        assert 0 != follower.wait()
    assert "this deletes all keys of database 3 in Redis, which holds 1 key" in follower.output
    with connect(redis.port, 3) as third:
        assert [b"old"] == third.execute_command("KEYS", "*")
        with exporting(*arguments, "--yes") as follower:
            follower.wait_in_sync()
            follower.finish()
        assert ([b"new"], [b"kept"]) == (third.execute_command("KEYS", "*"), redis.call("KEYS", "*"))


def test_the_remains_of_a_killed_import_are_not_an_exact_copy(
    node: DestinationCluster, redis: Source, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its marker is the only sign that keys may be missing."""
    monkeypatch.setattr("raftcache.migration.verify.RECHECK_PAUSES_SECONDS", (0, 0))
    node.call("SET", MARKER_PREFIX + b"1", 1)
    assert "exists only in raftcache" in node.run("export", redis.url, "--verify", code=ExitCode.FAILURE)
    with exporting(redis.url, node) as follower:
        follower.wait_in_sync()
        assert ExitCode.FAILURE == follower.interrupt()
    assert "was killed" in follower.output
    assert "empty redis-0" in node.run("import", redis.url, code=ExitCode.PRECONDITION)


def test_a_denied_command_is_found_before_anything_is_deleted(node: DestinationCluster, redis: Source) -> None:
    """The user may empty Redis, but could not fill it again."""
    run_all(redis.client, [("SET", "old", 1), ("ACL", "SETUSER", "default", "-restore")])
    assert "ACL rules" in node.run("export", redis.url, "--follow", "--yes", code=ExitCode.PERMISSION)
    assert 1 == redis.call("DBSIZE")


@pytest.mark.parametrize("is_cut", [False, True], ids=["connected", "cut"])
def test_another_writer_is_found_without_a_sample(node: DestinationCluster, redis: Source, is_cut: bool) -> None:
    """During the cut, its write looks exactly like the one of the follower that was lost."""
    node.call("SET", "key", 1)
    patches = [NO_SAMPLE, QUICK_RECHECK, *["outbound.CHECK_EVERY_NS = 10**12"] * is_cut]
    with CuttableProxy(redis.port) as proxy, exporting(f"redis://127.0.0.1:{proxy.port}", node, patches=patches) as run:
        run.wait_in_sync()
        if is_cut:
            proxy.cut()
            node.call("SET", "other", 1)
            run.wait_for("waiting for Redis")
        redis.call("SET", "key", 2)
        proxy.is_cut = False
        assert ExitCode.FAILURE == run.interrupt()
    assert "the key key has a different value" in run.output


def test_running_writers_prevent_the_switchover(node: DestinationCluster, redis: Source) -> None:
    """The error names a key that they write. The follower's quiet time is raised, so that no pause can reach it."""
    patches = ["switchover.STOP_WAIT_NS = 10**9", "switchover.QUIET_NS = 10**11"]
    with exporting(redis.url, node, patches=patches) as follower, sending(node.port, lambda _: [("INCR", "n")], 0.05):
        follower.wait_in_sync()
        assert ExitCode.FAILURE == follower.interrupt()
    assert "still receiving writes, such as one to the key n" in follower.output


def test_expiry_does_not_count_as_a_write(node: DestinationCluster, redis: Source) -> None:
    """Keys and fields keep expiring for a minute, and any write after Ctrl-C would fail the run."""
    forms = ("SET {0} 1 PX {0}", "HSET hash {0} 1", "HPEXPIRE hash {0} FIELDS 1 {0}")
    with connect(node.port) as client:
        writes = [each.format(ttl_ms).split() for ttl_ms in range(400, 60_000, 400) for each in forms]
        run_all(client, [("MULTI",), *writes, ("EXEC",)])
    with exporting(redis.url, node, patches=["switchover.STOP_WAIT_NS = 0"]) as follower:
        follower.wait_in_sync()
        follower.process.send_signal(signal.SIGSTOP)
        size = node.call("DBSIZE")
        wait_until(lambda: node.call("DBSIZE") < max(1, size - 1), "keys to expire")
        follower.process.terminate()
        follower.process.send_signal(signal.SIGCONT)
        assert 0 == follower.wait(), follower.output


def test_leased_and_sliding_keys_are_named(node: DestinationCluster, redis: Source) -> None:
    """The follower reads the idle key late enough to renew it. It must expire nevertheless, and is then no longer a loss."""
    node.call("SET", "plain", 1)
    with Client(node.endpoints, namespace="redis-0") as client, client.lease("leased") as lease:
        client.put("leased", b"1", lease=lease)
        client.put("sliding", b"1", ttl=3600, sliding=True)
        with exporting(redis.url, node, patches=["outbound.ROUND_SECONDS = 0.4"]) as follower:
            follower.wait_in_sync()
            client.put("idle", b"1", ttl=1, sliding=True)
            wait_until(lambda: b"idle" not in node.call("KEYS", "*"), "the sliding key to expire", 10)
            assert ExitCode.FAILURE == follower.interrupt()
    _, _, ending = follower.output.partition("2 items could not be copied completely")
    assert "leased cannot be copied: it has a lease" in ending
    assert "sliding cannot be copied: its sliding TTL" in ending
    assert [b"plain", b"sliding"] == sorted(redis.call("KEYS", "*"))


def test_an_export_to_the_cluster_itself_is_rejected(node: DestinationCluster) -> None:
    """It would empty its own source."""
    node.call("SET", "key", 1)
    for option in ("--follow", "--verify"):
        output = node.run("export", f"redis://127.0.0.1:{node.port}", option, "--yes", code=ExitCode.USAGE)
        assert "the cluster itself" in output
    assert 1 == node.call("DBSIZE")


def test_an_export_during_an_import_is_rejected(node: DestinationCluster, redis: Source) -> None:
    """Emptying Redis would empty both sides."""
    redis.call("SET", "key", 1)
    with following(redis.url, node.endpoints) as inbound:
        inbound.wait_in_sync()
        output = node.run("export", redis.url, "--follow", "--yes", code=ExitCode.PRECONDITION)
        inbound.finish()
    assert "itself the destination" in output
    assert 1 == assert_same_data(redis.port, node.port)


def test_an_import_during_an_export_ends_that(node: DestinationCluster, redis: Source) -> None:
    """The import empties the cluster just before the export reads a key, which must not be deleted in Redis for that."""
    node.call("SET", "key", 1)
    node.call("FUNCTION", "LOAD", LIBRARY % ("library", "function"))
    stop_before_read = """
import os
copy = outbound.ExportFollower._copy
def stop_and_copy(self, wanted, is_consistent):
    if b"stop" in wanted.get(0, ()):
        self._feed.close()
        print("stopping", flush=True)
        os.kill(os.getpid(), signal.SIGSTOP)
    copy(self, {0: [b"key"]}, is_consistent=False)
outbound.ExportFollower._copy = stop_and_copy
"""
    never_load = "import time; follower.Follower._load = lambda *_: time.sleep(900)"
    with exporting(redis.url, node, patches=[stop_before_read]) as outbound:
        outbound.wait_in_sync()
        node.call("SET", "stop", 1)
        outbound.wait_for("stopping")
        with following(redis.url, node.endpoints, "--yes", patches=[never_load]):
            wait_until(lambda: not node.call("EXISTS", "stop"), "the import to empty the cluster")
            outbound.process.send_signal(signal.SIGCONT)
            assert ExitCode.PRECONDITION == outbound.wait()
    assert (b"1", 1) == (redis.call("GET", "key"), len(redis.call("FUNCTION", "LIST")))


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--follow", "--follow is for an export to a URL"),
        ("dump.rdb --verify", "--verify is for an export to a URL"),
        ("URL --follow --verify", "cannot be combined"),
        ("URL --follow --prefix a", "cannot be combined"),
    ],
)
def test_options_that_do_not_fit_are_rejected(shared_node: DestinationCluster, words: str, message: str) -> None:
    """No server is contacted."""
    assert message in shared_node.run(
        "export", *words.replace("URL", f"redis://127.0.0.1:{shared_node.port}").split(), code=ExitCode.USAGE
    )


def test_verify_names_the_differences(node: DestinationCluster, redis: Source, monkeypatch: pytest.MonkeyPatch) -> None:
    """It finds keys that only one side has."""
    monkeypatch.setattr("raftcache.migration.verify.RECHECK_PAUSES_SECONDS", (0,))
    node.call("MSET", "equal", 1, "lost", 1)
    node.run("export", redis.url)
    assert "has the same data" in node.run("export", redis.url, "--verify")
    redis.call("RENAME", "lost", "added")
    output = node.run("export", redis.url, "--verify", code=ExitCode.FAILURE)
    assert "added is missing in raftcache" in output
    assert "lost exists only in raftcache" in output
