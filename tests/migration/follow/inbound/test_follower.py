"""`raftcache import --follow` from a real Redis into a real node: what it copies, and how it ends on a bad day."""

import json
import signal
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import IO
from unittest.mock import Mock

import pytest
from redis.exceptions import ReadOnlyError

from raftcache.migration.databases import DatabaseMapping
from raftcache.migration.follow.inbound.deadlines import HOLD_MS
from raftcache.migration.follow.inbound.destination import Destination
from raftcache.migration.follow.inbound.follower import Follower
from raftcache.migration.follow.inbound.replication import ReplicationLink, SourcePosition
from raftcache.migration.follow.server_time import ServerTime
from raftcache.migration.follow.switchover import Switchover
from raftcache.migration.markers import HELD_DEADLINE_MS
from raftcache.server.system.dev_ca import create_authority, issue_node
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.options import Target
from tests.framework.gateway.redis_data import FAR_MS, connect, fill
from tests.framework.migration.follower import RunningFollower, assert_same_data, following, run_all
from tests.framework.migration.nodes import DestinationCluster, running_destination
from tests.framework.migration.random_writes import sending
from tests.framework.migration.sources import CuttableProxy, Source, running_source
from tests.framework.processes.cluster import wait_until
from tests.framework.processes.ports import free_port

pytestmark = pytest.mark.slow
LIBRARY = "#!lua name=%s\nredis.register_function('%s', function() return 1 end)"


def wait_for_commit(source: Source, follower: RunningFollower) -> None:
    """Waits until the follower has acknowledged all writes of the source's own client."""

    def is_committed() -> bool:
        assert follower.reader.is_alive(), follower.output
        return source.call("WAIT", 1, 1000) == 1

    wait_until(is_committed, "the follower to acknowledge the writes")


@pytest.fixture
def destination(node: DestinationCluster) -> Iterator[Destination]:
    """The node as a follower in this process sees it, after that has found nothing to delete."""
    target = Target((node.endpoints,), "the test", 120.0)
    with (
        AdminClient(target) as admin,
        closing(Destination(admin, target, DatabaseMapping(None, ""), lambda: None)) as opened,
    ):
        opened.confirm_emptying(yes=True)
        yield opened


def replace_snapshot(monkeypatch: pytest.MonkeyPatch, data: bytes) -> None:
    """Makes a follower in this process receive `data` as the snapshot, and end as soon as it has caught up."""
    download = ReplicationLink._download

    def download_and_replace(link: ReplicationLink, file: IO[bytes]) -> None:
        download(link, file)
        file.write(data)
        file.truncate()
        file.seek(0)

    monkeypatch.setattr(ReplicationLink, "_download", download_and_replace)
    monkeypatch.setattr(Switchover, "is_due", lambda *_: True)


@pytest.mark.parametrize("diskless", ["yes", "no"])
def test_the_snapshot_and_the_stream_arrive(node: DestinationCluster, source: Source, diskless: str) -> None:
    """The same data of every type comes both ways. Redis sends a snapshot in one of two framings, and a wrapper may
    deliver the stop signal twice.
    """
    source.call("CONFIG", "SET", "repl-diskless-sync", diskless)
    source.call("FUNCTION", "LOAD", LIBRARY % ("old", "old"))
    with connect(source.port, 15) as last:
        fill(last, "snapshot:", 6)
    small_reads = ["replication.RECEIVE_BYTES = 23"]  # They divide the end mark and the commands.
    with following(source.url, node.endpoints, "-o", "json", patches=small_reads) as follower:
        follower.wait_in_sync()
        fill(source.client, "stream:", 6)
        source.call("FUNCTION", "LOAD", LIBRARY % ("new", "new"))
        follower.process.send_signal(signal.SIGTERM)
        follower.finish()
    assert assert_same_data(source.port, node.port, (0, 15)) == int(json.loads(follower.lines[-1])["keys"]) > 20


def test_commands_across_databases_and_long_commands_are_replayed(node: DestinationCluster, source: Source) -> None:
    """The cluster has no such commands, or limits them. Near deadlines move with their keys, and limits stay in place."""
    node.call("CONFIG", "SET", "maxmemory", "1gb", database=1)
    near_ms, words = round(time.time() * 1000) + 3_600_000, [b"%d" % number for number in range(20_000)]
    with following(source.url, node.endpoints, patches=["deadlines.HOLD_MS = 7_200_000"]) as follower:
        follower.wait_in_sync()
        script = f"""
            SET gone 1; SELECT 3; SET gone 1; FLUSHALL; SET gone 1 PXAT {near_ms}; FLUSHDB; SELECT 0
            HSET h a 1 b 2 c 3 d 4; HPEXPIREAT h {near_ms} FIELDS 2 a b; PEXPIREAT h {near_ms + 9000}
            HPEXPIREAT h {FAR_MS} FIELDS 1 c; HPEXPIREAT h {near_ms + 5000} GT FIELDS 4 a c d e
            HPEXPIREAT h {near_ms + 3000} LT FIELDS 2 b d
            COPY h copied; COPY h copied DB 1; RENAME copied renamed; MOVE h 2; SWAPDB 0 1; INCR after
            FUNCTION FLUSH; PUBLISH channel message; MULTI; INCR after; SELECT 1; INCR after; EXEC; SELECT 0
        """
        run_all(
            source.client, [each.split() for line in script.splitlines() for each in line.split(";") if each.strip()]
        )
        run_all(source.client, [("RPUSH", "list", *words), ("MSET", *words[:2000]), ("DEL", *words[:1500])])
        source.call("RESTORE", "restored", 3_600_000, source.call("DUMP", "copied"))
        wait_for_commit(source, follower)
        assert HELD_DEADLINE_MS == pytest.approx(node.call("PEXPIRETIME", "restored"), abs=1000)
        follower.finish()
    assert_same_data(source.port, node.port, range(4))
    limits = [node.call("CONFIG", "GET", "maxmemory", database=number)[1] for number in (0, 1)]
    node.call("CONFIG", "SET", "maxmemory", "0", database=1)
    assert [b"0", b"1073741824"] == limits
    assert "replaced" not in node.run("namespace", "list")


def test_a_doubtful_replay_is_followed_by_a_full_comparison(node: DestinationCluster, source: Source) -> None:
    """The cluster gets another value than Redis has, and there is no sample that could reveal it."""
    alter = """
from raftcache.migration import verify
from raftcache.migration.follow.inbound import replayer
verify.SAMPLE_PAGES, verify.RECHECK_PAUSES_SECONDS = 0, (0, 0)
replayer.normalize, replayer.deletes_by_references = lambda command: [[*command[:2], b"other"]], bool
"""
    with following(source.url, node.endpoints, patches=[alter]) as follower:
        follower.wait_in_sync()
        source.call("SET", "key", 1)
        assert ExitCode.FAILURE == follower.interrupt()
    assert "the key key has a different value" in follower.output


def test_a_key_that_redis_renews_outlives_any_lag(node: DestinationCluster, source: Source) -> None:
    """The follower stands still until the first deadlines have passed. A key that does expire is gone at the end."""
    source.call("DEBUG", "SET-ACTIVE-EXPIRE", 0)
    with following(source.url, node.endpoints) as follower:
        follower.wait_in_sync()
        create = [("SET", "session", 1, "PX", 10**6), ("SET", "lock", 1, "PX", 10**6), ("HSET", "hash", "field", 1)]
        shorten = [
            ("PEXPIRE", "session", 300),
            ("PEXPIRE", "lock", 300),
            ("HPEXPIRE", "hash", 300, "FIELDS", 1, "field"),
        ]
        renew = [("INCR", "session"), ("EXPIRE", "session", 9000), ("HPERSIST", "hash", "FIELDS", 1, "field")]
        follower.process.send_signal(signal.SIGSTOP)
        run_all(source.client, [("MULTI",), *create, *shorten, *renew, ("EXEC",)])
        passed = time.monotonic() + 0.4
        wait_until(lambda: time.monotonic() > passed, "the short TTLs to pass")
        follower.process.send_signal(signal.SIGCONT)
        follower.finish()
    assert (2, b"2") == (assert_same_data(source.port, node.port), node.call("GET", "session"))


def test_a_deadline_is_held_when_it_comes_near(node: DestinationCluster, source: Source) -> None:
    """The key is written with its real TTL. Later it is released by Redis' time, although Redis never deletes it."""
    source.call("DEBUG", "SET-ACTIVE-EXPIRE", 0)
    with following(source.url, node.endpoints, patches=["deadlines.KEY_GRACE_MS = 0"]) as follower:
        follower.wait_in_sync()
        run_all(source.client, [("SET", "later", 1, "PX", HOLD_MS + 2000), ("SET", "soon", 1, "PX", 100)])
        wait_until(lambda: node.call("PTTL", "later") > 10 * HOLD_MS, "the deadline to be held")
        wait_until(lambda: node.call("EXISTS", "soon") == 0, "the expired key to be released")


def test_an_idle_timeout_of_redis_does_not_break_the_stream(node: DestinationCluster, source: Source) -> None:
    """Redis closes the second connection during a long snapshot. A new stream might not find its place in the backlog."""
    with following(source.url, node.endpoints) as follower:
        follower.wait_in_sync()
        source.call("CLIENT", "KILL", "TYPE", "normal")
        follower.finish()
    assert "0" == source.info("sync_partial_ok")


def test_one_database_goes_to_another_namespace(node: DestinationCluster, source: Source) -> None:
    """Writes to the others are ignored, until a key comes from one of them."""
    node.call("SET", "untouched", 1)
    run_all(source.client, [("SET", "other", 1), ("SELECT", 3), ("MSET", "moved", 1, "kept", 2)])
    with following(f"{source.url}/3", node.endpoints, "--namespace", "redis-7") as follower:
        follower.wait_in_sync()
        run_all(source.client, [("MOVE", "moved", 0), ("SELECT", 0), ("SET", "new", 1), ("SWAPDB", 1, 2)])
        wait_for_commit(source, follower)
        assert [b"2", None, None] == node.call("MGET", "kept", "moved", "new", database=7)
        source.call("MOVE", "other", 3)
        assert ExitCode.FAILURE == follower.wait()
    assert "cannot apply `MOVE other`: the key comes from database 0" in follower.output
    assert [b"untouched"] == node.call("KEYS", "*")


def test_writers_of_other_databases_may_keep_running(node: DestinationCluster, source: Source) -> None:
    """Messages do not delay the end either, because Sentinel sends them all the time."""
    others = [("SELECT", 1), ("INCR", "a"), ("COPY", "a", "b"), ("MOVE", "b", 2), ("SWAPDB", 1, 2), ("FLUSHDB",)]
    others += [("FUNCTION", "FLUSH"), ("SELECT", 0), ("PUBLISH", "hello", 1)]
    with following(f"{source.url}/0", node.endpoints) as follower, sending(source.port, lambda _: others, 0.05):
        follower.wait_in_sync()
        follower.finish()


def test_tls_and_passwords_work_on_both_sides(tmp_path: Path) -> None:
    """Redis demands a client certificate, and the user has only the rights that the documentation names."""
    create_authority(tmp_path)
    issued, port = issue_node(tmp_path, "redis"), free_port()
    files = {"ssl_ca_certs": tmp_path / "ca.crt", "ssl_certfile": issued.certificate, "ssl_keyfile": issued.key}
    tls = ["--tls-port", port, "--tls-cert-file", issued.certificate, "--tls-key-file", issued.key]
    url = f"rediss://mover@localhost:{port}?" + "&".join(f"{name}={path}" for name, path in files.items())
    with (
        running_source(*tls, "--tls-ca-cert-file", tmp_path / "ca.crt") as source,
        running_destination(tmp_path / "cluster") as node,
    ):
        rights = ["+psync", "+replconf", "+@read", "+select", "+info", "+function|list"]
        source.call("ACL", "SETUSER", "mover", "on", ">p@ss", "~*", *rights)
        node.cluster.enable_access_control(b"a-long-password")
        secrets = {"REDISCLI_AUTH": "p@ss", "RAFTCACHE_PASSWORD": "a-long-password"}
        fill(source.client, "", 6)
        with following(url, node.endpoints, "--user", "root", "--allow-plaintext", **secrets) as follower:
            follower.wait_in_sync()
            source.call("SET", "large", bytes(3 << 20))
            follower.finish()
        assert f"the same data as Redis: {source.call('DBSIZE')} keys" in follower.output


def test_a_cut_connection_needs_no_new_snapshot(node: DestinationCluster, source: Source) -> None:
    """Nothing is applied twice, wherever the cut falls."""
    with (
        CuttableProxy(source.port) as proxy,
        following(f"redis://127.0.0.1:{proxy.port}", node.endpoints) as follower,
    ):
        with sending(source.port, lambda number: [("INCR", "n"), ("RPUSH", "list", number)], 0.005):
            follower.wait_in_sync()
            proxy.cut()
            follower.wait_for("waiting for Redis:")
            proxy.is_cut = False
            follower.wait_for("no write was missed")
        follower.finish()
    assert (2, "1") == (assert_same_data(source.port, node.port), source.info("sync_full"))


def test_a_stream_that_cannot_continue_ends_the_run(node: DestinationCluster, source: Source) -> None:
    """The copy is neither emptied nor left with held deadlines, because it may be all that is left of Redis."""
    source.call("SET", "session", 1, "EX", 3600)
    with (
        CuttableProxy(source.port) as proxy,
        following(f"redis://127.0.0.1:{proxy.port}", node.endpoints, patches=["deadlines.HOLD_MS = 10**7"]) as follower,
    ):
        follower.wait_in_sync()
        proxy.cut()
        source.call("DEBUG", "CHANGE-REPL-ID")
        proxy.is_cut = False
        assert ExitCode.FAILURE == follower.wait()
    assert "cannot continue the replication stream" in follower.output
    assert 1 == assert_same_data(source.port, node.port)


def test_ctrl_c_while_redis_is_away_ends_the_run(node: DestinationCluster, source: Source) -> None:
    """All that has arrived is applied first, although the cluster hung when Redis died."""
    with following(source.url, node.endpoints, patches=["switchover.STOP_WAIT_NS = 0"]) as follower:
        follower.wait_in_sync()
        node.cluster.nodes[0].pause()
        for _ in range(3):
            source.call("INCR", "n")
            goal = source.calls_of("replconf") + 3
            wait_until(lambda goal=goal: source.calls_of("replconf") >= goal, "the follower to receive the write")
        source.process.kill()
        follower.wait_for("lost the connection")
        follower.process.send_signal(signal.SIGINT)
        node.cluster.nodes[0].resume()
        assert ExitCode.UNAVAILABLE == follower.wait()
    assert (b"3", [b"n"]) == (node.call("GET", "n"), node.call("KEYS", "*"))


def test_a_new_primary_at_the_same_address_is_followed(node: DestinationCluster, source: Source) -> None:
    """That is how a managed service fails over. An old primary that has become a replica is not followed."""
    with running_source("--replicaof", "127.0.0.1", source.port) as replica, CuttableProxy(source.port) as proxy:
        wait_until(lambda: replica.info("master_link_status") == "up", "the replica to connect")
        with following(f"redis://127.0.0.1:{proxy.port}", node.endpoints) as follower:
            follower.wait_in_sync()
            source.call("INCR", "n")
            proxy.cut()
            source.call("FAILOVER", "TO", "127.0.0.1", replica.port)
            wait_until(lambda: replica.info("role") == "master", "the failover")
            replica.call("INCR", "n")
            proxy.server_port, proxy.is_cut = replica.port, False
            wait_until(lambda: node.call("GET", "n") == b"2", "the write of the new primary")
            wait_until(lambda: source.info("master_link_status") == "up", "the old primary to connect")
            replica.call("FAILOVER", "TO", "127.0.0.1", source.port)
            assert ExitCode.FAILURE == follower.wait()
    assert f"new primary, 127.0.0.1:{source.port}" in follower.output


@pytest.mark.parametrize("write", ["SET %d v", "UNLINK key:%d", "HDEL hash %d"])
def test_running_writers_prevent_exit_code_0(node: DestinationCluster, source: Source, write: str) -> None:
    """Their next write would be lost. That includes a writer that only deletes, as expiry does."""
    source.call("DEBUG", "POPULATE", 3000)
    source.call("HSET", "hash", *(word for number in range(3000) for word in (number, 1)))
    with (
        following(
            source.url, node.endpoints, patches=["switchover.STOP_WAIT_NS = 3 * 10**9", "switchover.QUIET_NS = 10**11"]
        ) as follower,
        sending(source.port, lambda number: [(write % number).split()], 0.05),
    ):
        follower.wait_in_sync()
        assert ExitCode.FAILURE == follower.interrupt()
    assert "raftcache: Redis is still receiving writes, such as `" in follower.output


def test_expiry_does_not_count_as_a_writer(node: DestinationCluster, source: Source) -> None:
    """Keys and fields keep expiring after Ctrl-C. A client that stays connected is named, because it may write again."""
    ttls_ms = range(10, 30_000, 50)
    with following(source.url, node.endpoints, patches=["switchover.STOP_WAIT_NS = 10**10"]) as follower:
        follower.wait_in_sync()
        writes = [
            (("SET", ms, 1, "PX", ms), ("HSET", "h", ms, 1), ("HPEXPIRE", "h", ms, "FIELDS", 1, ms)) for ms in ttls_ms
        ]
        run_all(source.client, [each for three in writes for each in three])
        follower.finish()
    assert "these clients are still connected to Redis" in follower.output


def test_the_end_needs_no_terminal(node: DestinationCluster, source: Source) -> None:
    """Ctrl-C also ends the `tee` in `--follow 2>&1 | tee log`."""
    source.call("SET", "session", 1, "EX", 3600)
    broken_pipe = "(pipe := os.pipe(), os.close(pipe[0]), os.dup2(pipe[1], 2))"
    patches = ["deadlines.HOLD_MS = 10**7", f"import os; signal.signal(signal.SIGUSR1, lambda *_: {broken_pipe})"]
    with following(source.url, node.endpoints, patches=patches) as follower:
        follower.wait_in_sync()
        follower.process.send_signal(signal.SIGUSR1)
        follower.interrupt()
    assert 1 == assert_same_data(source.port, node.port)


def test_a_second_follower_that_finds_the_first_one_ends(node: DestinationCluster, source: Source) -> None:
    """Together they would apply every write twice."""
    source.call("RPUSH", "jobs", 1)
    with following(source.url, node.endpoints) as first:
        first.wait_in_sync()
        with following(source.url, node.endpoints, "--yes", patches=["seal.LAPSE_WAIT_NS = 0"]) as second:
            assert ExitCode.PRECONDITION == second.wait()
        first.finish()
    assert ("another follower" in second.output, 1) == (True, assert_same_data(source.port, node.port))


def test_keys_that_come_after_the_confirmation_are_not_deleted(node: DestinationCluster, source: Source) -> None:
    """The destination was empty when the user would have been asked. The seal ends with the run."""
    node.call("SET", "late", 1)
    patches = ["follower.Destination.confirm_emptying = lambda *_, **__: False"]
    with following(source.url, node.endpoints, patches=patches) as follower:
        assert ExitCode.FAILURE == follower.wait()
    assert ("no longer empty: it has the key late" in follower.output, 2) == (True, node.call("INCR", "late"))


def test_a_library_that_comes_after_the_confirmation_is_not_deleted(
    node: DestinationCluster, destination: Destination
) -> None:
    """The user was not asked about it."""
    node.call("FUNCTION", "LOAD", LIBRARY % ("late", "late"))
    with pytest.raises(CliError, match="no longer empty: it has a function library"):
        destination.prepare()
    assert 1 == len(node.call("FUNCTION", "LIST"))


def test_a_seal_that_ends_after_the_last_write_fails_the_run(
    node: DestinationCluster, destination: Destination
) -> None:
    """Other clients may have written during the last check."""
    destination.prepare()
    node.call("MIGRATION", "RELEASE", destination._seal.writer.partition(":")[0])
    with pytest.raises(CliError, match="has accepted other writes"):
        destination.release()


def test_a_damaged_snapshot_writes_no_key(
    node: DestinationCluster, source: Source, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its checksum is checked first, even if the destination has nothing to lose."""
    replace_snapshot(monkeypatch, b"REDIS0012\0\1k\1v\xffchecksum")
    assert "the checksum is wrong" in node.run("import", source.url, "--follow", "--yes", code=ExitCode.FAILURE)
    assert [] == node.call("KEYS", "*")


def test_a_feature_that_is_left_out_prevents_exit_code_0(
    node: DestinationCluster, source: Source, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A protected key arrives without its protection, which no comparison shows."""
    source.call("SET", "k", "v")
    replace_snapshot(monkeypatch, b"REDIS0017\xf1\0\1k\1v\xff" + bytes(8))
    said = node.run("import", source.url, "--follow", "--yes", code=ExitCode.FAILURE)
    assert "left out of the key k: the protection" in said.partition("uses a feature that cannot be copied")[2]
    assert b"v" == node.call("GET", "k")


def test_the_past_of_an_empty_destination_does_not_matter(node: DestinationCluster) -> None:
    """It has evicted keys, and has a database that Redis lacks."""
    node.run("namespace", "create", "redis-9")
    node.call("SET", "first", 1)
    node.run("namespace", "set", "redis-0", "--max-keys", 1, "--evict", "lru", "--yes")
    node.call("SET", "second", 1)
    wait_until(lambda: node.call("DBSIZE") <= 1, "an eviction")
    node.run("namespace", "set", "redis-0", "--max-keys", "none", "--evict", "none", "--yes")
    node.call("DEL", "first", "second")
    with running_source("--databases", 2) as source, following(source.url, node.endpoints) as follower:
        follower.wait_in_sync()
        follower.finish()


def test_a_hung_redis_does_not_keep_the_follower_from_ending(node: DestinationCluster, source: Source) -> None:
    """Its connections stay open."""
    with following(source.url, node.endpoints, "--timeout", "2s", patches=["switchover.STOP_WAIT_NS = 0"]) as follower:
        follower.wait_in_sync()
        source.process.send_signal(signal.SIGSTOP)
        assert ExitCode.UNAVAILABLE == follower.interrupt()


@pytest.mark.parametrize("option", ["--follow", "--verify"])
def test_raftcache_is_not_compared_with_itself(node: DestinationCluster, option: str) -> None:
    """The two ports are easily mixed up, and the result would be "equal"."""
    assert "Redis port of raftcache" in node.run(
        "import", f"redis://127.0.0.1:{node.port}", option, code=ExitCode.USAGE
    )


def test_the_destination_takes_no_other_writes_until_the_end(node: DestinationCluster, source: Source) -> None:
    """A program may be switched too early, also to a database that Redis does not use."""
    source.call("SET", "k", 1)
    with following(source.url, node.endpoints) as follower:
        follower.wait_in_sync()
        for database in (0, 9):
            with pytest.raises(ReadOnlyError):
                node.call("SET", "k", 2, database=database)
        assert b"1" == node.call("GET", "k")
        follower.finish()
    assert 2 == node.call("INCR", "k")


@pytest.mark.parametrize(
    ("wrong", "message"),
    [
        ("[b'SET', b'other', b'1']", "a different number of keys"),
        ("[b'SET', b'k', b'2']", "the key k has a different value"),
    ],
)
def test_a_write_that_is_replayed_wrongly_is_noticed(node, source, wrong, message) -> None:
    """The last check has no time limit, so it reaches some keys however slow the machine is."""
    source.call("SET", "k", 0)
    patches = [
        "from raftcache.migration.follow.inbound import replayer",
        f"replayer.normalize = lambda sent: iter([{wrong} if sent[0] == b'SET' else sent])",
    ]
    with following(source.url, node.endpoints, patches=patches) as follower:
        follower.wait_in_sync()
        source.call("SET", "k", 1)
        assert ExitCode.FAILURE == follower.interrupt()
    assert message in follower.output


def test_redis_never_fails_over_to_the_follower_nor_waits_for_it(node: DestinationCluster) -> None:
    """FAILOVER takes a replica that has acknowledged exactly all writes, and SHUTDOWN waits until each has."""
    options = ("--repl-ping-replica-period", 3600, "--shutdown-timeout", 3600)
    with running_source(*options) as source, following(source.url, node.endpoints) as follower:
        follower.wait_in_sync()
        for _ in range(2):  # First without any write, when the offset is 0.
            goal = source.calls_of("replconf") + 3
            wait_until(lambda goal=goal: source.calls_of("replconf") >= goal, "an acknowledgement")
            source.call("FAILOVER")
            for _ in range(20):
                assert "waiting-for-sync" == source.info("master_failover_state")
            source.call("FAILOVER", "ABORT")
            source.call("INCR", "n")
            wait_for_commit(source, follower)
        source.process.terminate()
        assert 0 == source.process.wait(120)


def test_wait_counts_the_follower_only_for_committed_writes(node: DestinationCluster, source: Source) -> None:
    """The follower keeps receiving and acknowledging while the cluster hangs."""
    with following(source.url, node.endpoints) as follower:
        follower.wait_in_sync()
        node.cluster.nodes[0].pause()
        try:
            source.call("INCR", "n")
            assert 0 == source.call("WAIT", 1, 1000)
        finally:
            node.cluster.nodes[0].resume()
        wait_for_commit(source, follower)
        assert b"1" == node.call("GET", "n")


def test_the_follower_acknowledges_what_it_has_applied_and_not_what_redis_has_reported() -> None:
    """Redis goes on taking writes while a batch is committed."""
    ping = b"*1\r\n$4\r\nPING\r\n"
    with closing(Follower(Mock(), Mock(), Mock(), DatabaseMapping(None, ""))) as follower:
        link = follower._link
        link._spool.append(ping)
        link._positions.put(SourcePosition(len(ping), ServerTime(0, 0, 0), {}))
        link.source_offset = 1000
        follower._advance()
    assert len(ping) == link.committed_offset


def test_the_stream_that_is_waiting_shares_its_commits(node: DestinationCluster, source: Source) -> None:
    """Otherwise slow commits would fall behind for ever. Here ten positions pile up while the cluster hangs."""
    count = "follower.FollowProgress.maybe_show = lambda *_: 0; batches.BatchWriter._commit = (lambda commit: lambda self, batch, value: (batch and print('batch', flush=True), commit(self, batch, value))[1])(batches.BatchWriter._commit)"
    patches = [count, "follower.MERGE_NS_MAX = follower.MAINTAIN_EVERY_NS = 10**12"]
    with following(source.url, node.endpoints, patches=patches) as follower:
        follower.wait_for("following Redis' writes")
        node.cluster.nodes[0].pause()
        try:
            for _ in range(10):
                source.call("INCR", "n")
                goal = source.calls_of("replconf") + 1
                wait_until(lambda goal=goal: source.calls_of("replconf") >= goal, "the next position")
        finally:
            node.cluster.nodes[0].resume()
        follower.finish()
    assert (b"10", True) == (node.call("GET", "n"), follower.lines.count("batch\n") <= 4)


def test_the_copy_of_an_aborted_follower_is_not_mistaken_for_a_good_one(
    node: DestinationCluster, source: Source
) -> None:
    """`--verify` accepts held deadlines only while it runs, and the next run starts afresh once that is confirmed."""
    source.call("SET", "session", 1, "EX", 3600)
    with following(source.url, node.endpoints, patches=["deadlines.HOLD_MS = 10**7"]) as follower:
        follower.wait_in_sync()
        assert "an import with --follow is running" in node.run("import", source.url, "--verify")
    assert "the key session has a TTL" in node.run("import", source.url, "--verify", code=ExitCode.FAILURE)
    node.call("FUNCTION", "LOAD", LIBRARY % ("own", "own"))
    refusal = node.run("import", source.url, "--follow", code=ExitCode.PRECONDITION)
    assert ("deletes all keys of namespace redis-0" in refusal, "function libraries" in refusal) == (True, True)
    with following(source.url, node.endpoints, "--yes") as follower:
        follower.wait_in_sync()
        follower.finish()
    assert 1 == assert_same_data(source.port, node.port)


@pytest.mark.parametrize(
    ("change", "code", "message"),
    [
        (("ACL", "SETUSER", "default", "-psync"), ExitCode.PERMISSION, "does not allow PSYNC"),
        (("ACL", "SETUSER", "default", "-replconf"), ExitCode.PERMISSION, "+psync +replconf"),
        (("ACL", "SETUSER", "default", "-info"), ExitCode.PRECONDITION, "+info"),
        (("REPLICAOF", "127.0.0.1", 1), ExitCode.PRECONDITION, "use the address of its primary, 127.0.0.1:1"),
    ],
)
def test_a_source_that_cannot_be_followed_costs_no_data(
    node: DestinationCluster, source: Source, change: tuple[object, ...], code: ExitCode, message: str
) -> None:
    """The destination is emptied only once the snapshot has arrived."""
    node.call("SET", "precious", 1)
    source.call(*change)
    assert message in node.run("import", source.url, "--follow", "--yes", code=code)
    assert b"1" == node.call("GET", "precious")


@pytest.mark.parametrize("option", ["--follow", "--verify"])
def test_a_redis_cluster_is_rejected(node: DestinationCluster, option: str) -> None:
    """One master has only a part of the keys."""
    with running_source("--cluster-enabled", "yes", "--cluster-port", free_port()) as source:
        assert "Redis Cluster" in node.run("import", source.url, option, code=ExitCode.PRECONDITION)


@pytest.mark.parametrize(
    ("setting", "advice"),
    [
        ("--sharded", "convert unfit --pinned"),
        ("--evict=lru", "--evict none"),
        ("--default-ttl=1h", "--default-ttl none"),
    ],
)
def test_a_destination_that_would_change_the_data_is_rejected(
    node: DestinationCluster, source: Source, setting: str, advice: str
) -> None:
    """Confirming does not help, but the error names the command that does."""
    node.run("namespace", "create", "unfit", *{setting, "--sharded" if setting == "--sharded" else "--pinned"})
    said = node.run("import", source.url, "--follow", "--yes", "--namespace", "unfit", code=ExitCode.PRECONDITION)
    node.run("namespace", "drop", "unfit", "--yes")
    assert advice in said


def test_a_database_above_15_is_named(node: DestinationCluster) -> None:
    """Leaving it out would be a wrong copy."""
    node.call("SET", "precious", 1)
    with running_source("--databases", 32) as source, connect(source.port, 20) as client:
        client.set("k", 1)
        for option in ("--follow", "--verify"):
            assert "keys in database 20" in node.run("import", source.url, option, "--yes", code=ExitCode.FAILURE)
    assert b"1" == node.call("GET", "precious")


def test_clocks_that_differ_are_rejected(node: DestinationCluster, source: Source) -> None:
    """Every TTL would be off by the difference."""
    ahead = "lambda one, other, check=follower.check_clocks: check(replace(one, time_ms=one.time_ms + 600_000), other)"
    patches = ["from dataclasses import replace", f"follower.check_clocks = {ahead}"]
    node.call("SET", "precious", 1)
    with following(source.url, node.endpoints, "--yes", patches=patches) as follower:
        assert ExitCode.FAILURE == follower.wait()
    assert "the clocks of Redis and of the cluster differ" in follower.output
    assert b"1" == node.call("GET", "precious")


def test_options_that_do_not_fit_are_rejected(node: DestinationCluster) -> None:
    """Nothing is contacted."""
    for words in (["dump.rdb", "--follow"], ["--verify"], ["redis://127.0.0.1:1", "--follow", "--verify"]):
        assert words[-1] in node.run("import", *words, code=ExitCode.USAGE)
