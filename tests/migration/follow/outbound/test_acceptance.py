"""The export's follower under load and faults, and with each destination that it supports."""

import re
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from random import Random

import pytest
from redis import Redis
from redis.exceptions import ReadOnlyError

from raftcache.toolkit.exits import ExitCode
from tests.framework.gateway.redis_data import connect, fill
from tests.framework.migration.export import FULL_COMPARISON, exporting
from tests.framework.migration.follower import RunningFollower, assert_same_data, run_all
from tests.framework.migration.nodes import DestinationCluster, running_destination
from tests.framework.migration.random_writes import DATABASES, SHORT_TTL_MS_MAX, RandomWrites, sending
from tests.framework.migration.sources import PROGRAMS, CuttableProxy, Source, running_source
from tests.framework.processes.cluster import wait_until

pytestmark = pytest.mark.long
RESCAN = "copying all keys again"


@pytest.fixture
def three(tmp_path: Path) -> Iterator[DestinationCluster]:
    with running_destination(tmp_path / "three", nodes=3) as cluster:
        yield cluster


def url_of(server: DestinationCluster | CuttableProxy) -> str:
    return f"redis://127.0.0.1:{server.port}"


def let_pass(seconds: float) -> None:
    """Lets a load or a fault go on for some time."""
    end = time.monotonic() + seconds
    wait_until(lambda: time.monotonic() > end, "time to pass", 2 * seconds)


@contextmanager
def writing_randomly(port: int) -> Iterator[None]:
    """Sends random writes while the block runs, also across restarts of the server."""
    stopped = threading.Event()

    def send() -> None:
        with connect(port) as reader:
            writes = RandomWrites(1, reader, keys_per_kind=6)

            def batch(number: int) -> list[list[object]]:
                return [*([writes.rare_command()] if number == 5 else []), *writes.commands(30)]

            while not stopped.wait(0.1):
                with suppress(Exception), sending(port, batch, 0.1):
                    stopped.wait(4)

    thread = threading.Thread(target=send)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join()


def finish_with_same_data(follower: RunningFollower, node: DestinationCluster, port: int) -> None:
    """Ends a run with random writes, the last of which may have been FLUSHALL."""
    with connect(node.port) as client:
        fill(client, "last:", 6)
    follower.finish()
    let_pass(SHORT_TTL_MS_MAX / 1000)
    assert assert_same_data(node.port, port, DATABASES) > 10


# --- Each destination -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", PROGRAMS)
def test_random_writes_arrive_without_a_full_comparison(node: DestinationCluster, name: str) -> None:
    """The destination has a replica and a sentinel. One stream has a string that the servers encode differently. Later
    writes would cover up a difference, so `--verify` runs in pauses.
    """
    with ExitStack() as stack:
        redis = stack.enter_context(running_source(name=name))
        replica = stack.enter_context(running_source("--replicaof", "127.0.0.1", redis.port, name=name))
        monitor = f"sentinel monitor main 127.0.0.1 {redis.port} 1\n"
        stack.enter_context(running_source("--sentinel", name=name, config=monitor))
        with connect(node.port) as client:
            fill(client, "first:", 600)
            run_all(client, [("HSET", "large", *range(at, at + 16_000)) for at in range(0, 48_000, 16_000)])
        node.call("HEXPIRE", "large", 9000, "FIELDS", 2, 0, 2)
        follower = stack.enter_context(exporting(redis.url, node))
        follower.wait_in_sync()
        assert_same_data(node.port, redis.port)
        for _ in range(4):
            with writing_randomly(node.port):
                let_pass(3)
            follower.wait_in_sync()
            node.run("export", redis.url, "--verify")
        finish_with_same_data(follower, node, redis.port)
        assert_same_data(node.port, replica.port, DATABASES)
    assert FULL_COMPARISON not in follower.output
    assert "warning" not in follower.output


@pytest.mark.parametrize("name", PROGRAMS)
def test_kills_on_both_sides_leave_an_exact_copy(three: DestinationCluster, name: str) -> None:
    """Each node dies, so the leader and the follower's own node do. So do Redis and the follower."""
    cluster = three.cluster
    with ExitStack() as stack:
        redis = stack.enter_context(running_source(name=name))
        proxy = stack.enter_context(CuttableProxy(redis.port))
        with writing_randomly(three.port):
            with exporting(url_of(proxy), three) as killed:
                killed.wait_in_sync()
                killed.process.kill()
            follower = stack.enter_context(exporting(url_of(proxy), three, "--yes"))
            for victim in cluster.nodes:
                follower.wait_in_sync()
                victim.kill()
                redis.process.kill()
                redis = stack.enter_context(running_source(name=name))
                proxy.server_port, lines = redis.port, len(follower.lines)
                cluster.restart(victim)
                follower.wait_for(RESCAN, since=max(0, lines - 20))
                wait_until(cluster.caught_up, "the node to catch up")
        finish_with_same_data(follower, three, redis.port)


def test_another_cluster_is_sealed_and_survives_kills(node: DestinationCluster, three: DestinationCluster) -> None:
    """One of its databases is sharded, and one has a default TTL. The node in the URL dies too."""
    three.run("namespace", "create", "redis-1", "--sharded")
    three.run("namespace", "create", "redis-0", "--default-ttl", "1h")
    with connect(node.port, 1) as client:
        fill(client, "first:", 6)
    with exporting(url_of(three), node) as follower:
        follower.wait_in_sync()
        assert_same_data(node.port, three.port, (1,))
        with pytest.raises(ReadOnlyError):
            three.call("SET", "other", 1)
        with writing_randomly(node.port):
            for victim in [*three.cluster.nodes, *node.cluster.nodes]:
                victim.kill()
                (three if victim in three.cluster.nodes else node).cluster.restart(victim)
                let_pass(1)
                follower.wait_in_sync()
        finish_with_same_data(follower, node, three.port)
    assert b"OK" == three.call("SET", "other", 1)


def test_a_hung_node_of_another_cluster_applies_no_old_write(
    node: DestinationCluster, three: DestinationCluster
) -> None:
    """The proxy moves on to the next node, as a load balancer would, while the first holds a transaction."""
    hung, other, _ = three.cluster.nodes
    other_port = int(str(other.settings["listen.redis"]).partition(":")[2])
    with CuttableProxy(three.port) as proxy, exporting(url_of(proxy), node, "--timeout", "5s") as follower:
        node.call("SET", "key", "first")
        follower.wait_in_sync()
        hung.pause()
        proxy.server_port = other_port
        node.call("SET", "key", "old")
        follower.wait_for("waiting for the other cluster")
        node.call("SET", "key", "new")
        follower.wait_in_sync()
        hung.resume()
        wait_until(three.cluster.caught_up, "the node to catch up")
        let_pass(3)
        follower.finish()
    assert b"new" == three.call("GET", "key")


def test_the_seal_of_a_killed_or_stopped_follower_lapses(node: DestinationCluster, tmp_path: Path) -> None:
    """To the destination, the two look the same. If the follower wakes afterward, it writes nothing more."""

    def is_writable() -> bool:
        with suppress(ReadOnlyError):
            return bool(other.call("SET", "key", "of an application"))
        return False

    with running_destination(tmp_path) as other, exporting(url_of(other), node) as follower:
        follower.wait_in_sync()
        follower.process.send_signal(signal.SIGSTOP)
        assert not is_writable()
        wait_until(is_writable, "the seal to lapse", poll_seconds=0.5)
        node.call("SET", "key", "of the source")
        follower.process.send_signal(signal.SIGCONT)
        assert ExitCode.FAILURE == follower.wait()
        assert b"of an application" == other.call("GET", "key")
    assert "has accepted other writes since" in follower.output


# --- Bad days of the source -------------------------------------------------------------------------------------------


def test_hung_nodes_and_a_split_lose_no_change(three: DestinationCluster, redis: Source) -> None:
    """Each write is to a key of its own, so that no later one can make up for it."""
    cluster = three.cluster
    three.run("namespace", "create", "redis-1", "--sharded")

    def batch(number: int) -> list[tuple[object, ...]]:
        return [("SELECT", number % 2), ("SET", f"key:{number}", number)]

    with exporting(redis.url, three) as follower:
        follower.wait_in_sync()
        with sending(three.port, batch, 0.02):
            three.run("shard", "split", 1, "--wait")
            cluster.shards = 2
            follower.wait_in_sync()
            for victim in cluster.nodes:
                victim.pause()
                let_pass(4)
                follower.wait_in_sync()
                victim.resume()
                let_pass(2)
        follower.finish()
    assert assert_same_data(three.port, redis.port, (0, 1)) > 20
    assert RESCAN not in follower.output


def test_a_gap_after_a_restart_of_the_cluster_is_repaired(tmp_path: Path, redis: Source) -> None:
    """The follower stands still while keys are changed and deleted, and the node forgets that."""
    with running_destination(tmp_path) as node, exporting(redis.url, node) as follower:
        (only,) = node.cluster.nodes
        node.call("MSET", "changed", 1, "deleted", 1, "same", 1)
        wait_until(lambda: redis.call("DBSIZE") == 3, "the keys to arrive")
        follower.process.send_signal(signal.SIGSTOP)
        node.call("INCR", "changed")
        node.call("RENAME", "deleted", "added")
        only.stop()
        node.cluster.restart(only)
        follower.process.send_signal(signal.SIGCONT)
        follower.finish()
        assert 3 == assert_same_data(node.port, redis.port)
    assert RESCAN in follower.output


def test_an_abort_during_an_outage_prints_no_traceback(tmp_path: Path, redis: Source) -> None:
    """The thread of the feed is in the middle of a call."""
    with running_destination(tmp_path) as node, exporting(redis.url, node, "--timeout", "2s") as follower:
        follower.wait_in_sync()
        node.cluster.nodes[0].kill()
        follower.wait_for("waiting for raftcache")
        follower.process.terminate()
        let_pass(2)
        assert ExitCode.INTERRUPTED == follower.interrupt()
    assert "Traceback" not in follower.output


def test_keys_that_the_source_evicts_are_deleted(tmp_path: Path, redis: Source) -> None:
    """The evictions begin during the first copy."""
    with running_destination(tmp_path) as node, exporting(redis.url, node) as follower:
        node.run("namespace", "create", "redis-0", "--max-keys", 300, "--evict", "lru")
        with sending(node.port, lambda number: [("SET", f"{number}:{each}", 1) for each in range(20)], 0.02) as sizes:
            follower.wait_in_sync()
            wait_until(lambda: sum(sizes) > 3000, "the writes")
        wait_until(lambda: node.call("DBSIZE") <= 300, "the evictions to end")
        follower.finish()
        assert assert_same_data(node.port, redis.port) > 100


# --- Bad days of the destination --------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_source_empty", [False, True])
def test_a_redis_that_restarts_with_old_data_is_repaired(
    node: DestinationCluster, tmp_path: Path, is_source_empty: bool
) -> None:
    """Its RDB file is from before the export, and has a database that the cluster lacks."""
    if not is_source_empty:
        node.call("MSET", "changed", "new", "added", 1)
    with running_source("--dir", tmp_path) as first, CuttableProxy(first.port) as proxy:
        run_all(first.client, [("MSET", "changed", "old", "deleted", 1), ("SELECT", 7), ("SET", "a", 1), ("SAVE",)])
        with exporting(url_of(proxy), node, "--yes") as follower:
            follower.wait_in_sync()
            first.process.kill()
            with running_source("--dir", tmp_path) as second:
                proxy.server_port = second.port
                follower.wait_for(RESCAN)
                follower.finish()
                assert_same_data(node.port, second.port, (0, 7))
    assert FULL_COMPARISON not in follower.output


def test_cuts_of_the_connection_leave_an_exact_copy(node: DestinationCluster, redis: Source) -> None:
    """No key is copied again for them."""
    with CuttableProxy(redis.port) as proxy, exporting(url_of(proxy), node) as follower:
        with writing_randomly(node.port):
            for _ in range(4):
                follower.wait_in_sync()
                proxy.cut()
                follower.wait_for("waiting for Redis", since=len(follower.lines))
                proxy.is_cut = False
        finish_with_same_data(follower, node, redis.port)
    assert RESCAN not in follower.output


@pytest.mark.parametrize("is_written", [False, True])
def test_a_failover_of_redis_ends_the_run(node: DestinationCluster, redis: Source, is_written: bool) -> None:
    """The address belongs to a replica now, at which no writer can be pointed."""
    with running_source("--replicaof", "127.0.0.1", redis.port) as replica, exporting(redis.url, node) as follower:
        follower.wait_in_sync()
        wait_until(lambda: "state=online" in redis.info("slave0"), "the replica to connect")
        with sending(node.port, lambda _: [("INCR" if is_written else "GET", "key")], 0.05):
            redis.call("FAILOVER")
            wait_until(lambda: replica.info("role") == "master", "the failover")
            assert 0 != follower.interrupt()
    assert re.search("address of (its primary|a master)", follower.output)


@pytest.mark.parametrize(("policy", "message"), [("noeviction", "OOM"), ("allkeys-lru", "has evicted keys")])
def test_a_full_redis_ends_the_run(node: DestinationCluster, policy: str, message: str) -> None:
    """The hint names the setting."""
    with running_source("--maxmemory", "4mb", "--maxmemory-policy", policy) as redis:
        with exporting(redis.url, node) as follower:
            follower.wait_in_sync()
            with sending(node.port, lambda number: [("SET", number % 100, bytes(100_000))], 0.05):
                assert ExitCode.FAILURE == follower.wait()
    assert message in follower.output
    assert "raise its maxmemory" in follower.output


@pytest.mark.parametrize("policy", ["none", "lru"])
def test_a_full_cluster_ends_the_run(node: DestinationCluster, tmp_path: Path, policy: str) -> None:
    """The full database is not the one that was written last."""
    node.call("MSET", *range(1000), database=1)
    node.call("SET", "key", 1, database=2)
    with running_destination(tmp_path) as other:
        other.run("namespace", "create", "redis-1", "--max-keys", 100, "--evict", policy)
        with exporting(url_of(other), node) as follower:
            with sending(node.port, lambda number: [("SELECT", 1), ("SET", f"key:{number}", 1)], 0.05):
                assert ExitCode.FAILURE == follower.wait()
        assert "raise its maxmemory" in follower.output
        assert b"OK" == other.call("SET", "unsealed", 1)


def test_a_busy_redis_is_awaited_and_a_missing_database_is_named(tmp_path: Path) -> None:
    """Both make SELECT fail."""
    options = ("--databases", 2, "--busy-reply-threshold", 1)
    with running_destination(tmp_path) as node, running_source(*options) as redis, connect(redis.port) as scripts:
        with exporting(redis.url, node, patches=["outbound.CHECK_EVERY_NS = 10**12"]) as follower:
            follower.wait_in_sync()
            connection = scripts.connection_pool.get_connection()
            connection.send_command("EVAL", "for _ = 1, 1e10 do end", 0)
            wait_until(lambda: "BUSY" in str(redis.client.pipeline(False).ping().execute(False)[0]), "the script")
            node.call("SET", "key", 1, database=1)
            follower.wait_for("waiting for Redis: BUSY")
            redis.call("SCRIPT", "KILL")
            follower.wait_in_sync()
            assert 1 == assert_same_data(node.port, redis.port, (0, 1))
            node.call("SET", "key", 1, database=2)
            assert ExitCode.FAILURE == follower.wait()
    assert "has no database 2" in follower.output


def test_a_worker_that_was_already_blocked_in_redis_is_noticed(node: DestinationCluster, redis: Source) -> None:
    """It sends no command during the export, but takes a job."""
    with connect(redis.port) as worker:
        thread = threading.Thread(target=worker.execute_command, args=("BLPOP", "queue", 600))
        thread.start()
        wait_until(lambda: redis.info("blocked_clients") == "1", "the worker to block")
        node.call("RPUSH", "queue", "first", "second")
        with exporting(redis.url, node) as follower:
            follower.wait_in_sync()
            assert ExitCode.FAILURE == follower.interrupt()
        thread.join()
    assert FULL_COMPARISON in follower.output


# --- Users ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", PROGRAMS)
def test_the_acl_rules_of_the_hint_suffice(node: DestinationCluster, name: str) -> None:
    """They also allow the counters to be read."""
    with connect(node.port, 2) as client:
        fill(client, "", 6)
    node.call("FUNCTION", "LOAD", "#!lua name=library\nredis.register_function('function', function() end)")
    with running_source(name=name) as redis:
        url = redis.url.replace("//", "//copier@")
        redis.call("ACL", "SETUSER", "copier", "on", ">secret")
        with exporting(url, node, REDISCLI_AUTH="secret") as denied:
            assert ExitCode.PERMISSION == denied.wait()
        redis.call("ACL", "SETUSER", "copier", *re.findall(r"(?<= )[~+]\S+", denied.output))
        with exporting(url, node, REDISCLI_AUTH="secret") as follower:
            follower.wait_in_sync()
            follower.finish()
        assert assert_same_data(node.port, redis.port, (2,)) > 10
    assert FULL_COMPARISON not in follower.output


def add_user(node: DestinationCluster, folder: Path, name: str, *rights: object) -> None:
    """Adds a user whose password is `long-enough`, with a role of the same name."""
    (folder / "password").write_text("long-enough")
    node.run("auth", "role", "create", name, *rights)
    node.run("auth", "user", "add", name, "--role", name, "--new-password-file", folder / "password")


def test_the_user_of_the_source_must_be_allowed_to_read_all_keys(tmp_path: Path, redis: Source) -> None:
    """That is enough. Any other user is rejected before Redis is emptied."""
    redis.call("SET", "old", 1)
    with running_destination(tmp_path) as node:
        node.call("MSET", "shop:1", 1, "other", 1)
        add_user(node, tmp_path, "shop", "--read", "--db", 0, "--prefix", "shop:")
        add_user(node, tmp_path, "one", "--read", "--db", 0)
        add_user(node, tmp_path, "keys", "--read", "--namespace", "redis-*")
        add_user(node, tmp_path, "all", "--read", "--namespace", "redis-*", "--scripts")
        node.cluster.enable_access_control(b"long-enough")

        def run(user: str, url: str) -> RunningFollower:
            return stack.enter_context(exporting(url, node, "--yes", "--user", user, RAFTCACHE_PASSWORD="long-enough"))

        with ExitStack() as stack:
            for user, url in (("shop", f"{redis.url}/0"), ("one", redis.url), ("keys", redis.url)):
                assert 0 != run(user, url).wait()
                assert [b"old"] == redis.call("KEYS", "*")
            for user, url in (("one", f"{redis.url}/0"), ("all", redis.url)):
                (follower := run(user, url)).wait_in_sync()
                follower.finish()
                assert [b"other", b"shop:1"] == sorted(redis.call("KEYS", "*"))


def test_a_private_library_of_another_user_is_named(
    tmp_path: Path, redis: Source, monkeypatch: pytest.MonkeyPatch
) -> None:
    """FUNCTION LIST does not show it to an administrator, and it would hide an imported library from its owner."""
    with running_destination(tmp_path) as node:
        node.call("SET", "key", 1)
        add_user(node, tmp_path, "app", "--read", "--namespace", "redis-*", "--scripts")
        node.cluster.enable_access_control(b"long-enough")
        with Redis("127.0.0.1", node.port, username="app", password="long-enough") as app:
            app.function_load("#!lua name=own\nredis.register_function('own', function() return 1 end)")
        monkeypatch.setenv("RAFTCACHE_PASSWORD", "long-enough")
        for words in ([redis.url], [tmp_path / "copy.rdb"], [redis.url, "--verify"]):
            assert "is private to the user app" in node.run("export", *words, "--user", "root", code=ExitCode.FAILURE)
        assert "unload" in node.run("import", redis.url, "--follow", "--user", "root", code=ExitCode.PRECONDITION)
        with exporting(redis.url, node, "--yes", "--user", "root") as follower:
            follower.wait_for("warning: the function library own cannot be copied")
            follower.wait_in_sync()
            assert ExitCode.FAILURE == follower.interrupt()
        assert "1 function library" in node.run("export", redis.url, "--user", "app")


def test_the_user_of_another_cluster_needs_the_admin_role(node: DestinationCluster, tmp_path: Path) -> None:
    """A user who could empty it, but not seal it, deletes nothing."""
    with running_destination(tmp_path) as other:
        other.call("SET", "old", 1)
        add_user(other, tmp_path, "writer", "--admin", "--namespace", "redis-*", "--scripts")
        other.cluster.enable_access_control(b"long-enough")
        with exporting(url_of(other).replace("//", "//writer@"), node, "--yes", REDISCLI_AUTH="long-enough") as denied:
            assert ExitCode.PERMISSION == denied.wait(), denied.output
        assert "you need the role admin" in denied.output
        with Redis("127.0.0.1", other.port, username="root", password="long-enough") as root:
            assert 1 == root.dbsize()
            with exporting(url_of(other).replace("//", "//root@"), node, "--yes", REDISCLI_AUTH="long-enough") as run:
                run.wait_in_sync()
                run.finish()
            assert 0 == root.dbsize()


# --- Consistency and lag ----------------------------------------------------------------------------------------------

Commands = list[tuple[object, ...]]
Load = tuple[Commands, Callable[[Random], Commands]]


def bank(size: int) -> Load:
    """Returns the commands that open the accounts, and a function that makes a transfer."""

    def transfer(random: Random) -> Commands:
        payer, payee = random.sample(range(size), 2)
        return [("MULTI",), ("DECR", payer), ("INCR", payee), ("EXEC",)]

    return [("SET", account, 100) for account in range(size)], transfer


def queues(size: int) -> Load:
    """Returns the commands that fill the queues, and a function that moves a job. Half of all moves use queue 0."""

    def move(random: Random) -> Commands:
        ends = [random.randrange(size) * random.randrange(2), random.randrange(size)]
        return [("LMOVE", *random.sample(ends, 2), "LEFT", "RIGHT")]

    return [("RPUSH", queue, *range(5)) for queue in range(size)], move


_TOTAL = (
    "local sum = 0 for _, key in ipairs(redis.call('keys', '*')) do sum = sum + redis.call(ARGV[1], key) end return sum"
)


@pytest.mark.parametrize("size", [100, 3000])
@pytest.mark.parametrize(("load", "read"), [(bank, "GET"), (queues, "LLEN")])
def test_readers_of_the_destination_see_whole_transactions(
    node: DestinationCluster, redis: Source, load: Callable[[int], Load], read: str, size: int
) -> None:
    """No transaction changes the total. The follower may take any time for a batch, so that speed does not matter."""
    (setup, step), random, totals = load(size), Random(1), set[object]()
    with connect(node.port) as client:
        run_all(client, setup)
    with exporting(redis.url, node, patches=["outbound.EXTEND_NS_MAX = 10**12"]) as follower, ExitStack() as writers:
        follower.wait_in_sync()
        expected, batches = redis.call("EVAL_RO", _TOTAL, 0, read), redis.calls_of("exec")
        for _ in range(4):
            writers.enter_context(sending(node.port, lambda _: step(random), 0.02))

        def has_seen_enough() -> bool:
            totals.add(redis.call("EVAL_RO", _TOTAL, 0, read))
            return redis.calls_of("exec") > batches + 30

        wait_until(has_seen_enough, "30 batches")
        writers.close()
        follower.finish()
    assert {expected} == totals


def test_a_large_list_that_keeps_changing_does_not_pile_up(node: DestinationCluster, redis: Source) -> None:
    """A change arrives with the second or third copy of the list after it, however long the load has lasted."""
    with connect(node.port) as client:
        run_all(client, [("RPUSH", "queue", *range(10_000))] * 20)
    with exporting(redis.url, node) as follower:
        with sending(node.port, lambda number: [("LPOP", "queue"), ("RPUSH", "queue", number)], 0.02):
            follower.wait_for("following the cluster's writes")
            for number in range(3):
                node.call("SET", f"key:{number}", 1)
                copies = redis.calls_of("rename")
                wait_until(lambda: redis.call("EXISTS", f"key:{number}") == 1, "the key to arrive")  # noqa: B023
                assert redis.calls_of("rename") - copies <= 3
        follower.finish()
    assert 4 == assert_same_data(node.port, redis.port)
