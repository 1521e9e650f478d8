"""The follower at size, under faults, and with each server that it supports."""

import re
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from raftcache.migration.follow.inbound.deadlines import HOLD_MS
from raftcache.toolkit.exits import ExitCode
from tests.framework.gateway.redis_data import fill
from tests.framework.migration.follower import RunningFollower, assert_same_data, following, run_all
from tests.framework.migration.nodes import DestinationCluster, running_destination
from tests.framework.migration.random_writes import (
    DATABASES,
    FORMS,
    RARE_FORMS,
    SHORT_TTL_MS_MAX,
    RandomWrites,
    forms_of,
    sending,
)
from tests.framework.migration.sources import PROGRAMS, CuttableProxy, Source, running_source
from tests.framework.processes.cluster import wait_until
from tests.framework.resources import small_disk

pytestmark = pytest.mark.long


@pytest.fixture
def three(tmp_path: Path) -> Iterator[DestinationCluster]:
    with running_destination(tmp_path, nodes=3) as destination:
        yield destination


def let_pass(seconds: float, follower: RunningFollower | None = None) -> None:
    """Lets a load or a fault go on for some time, unless the follower ends."""
    end = time.monotonic() + seconds
    wait_until(
        lambda: time.monotonic() > end or bool(follower and follower.process.poll()), "time to pass", 2 * seconds
    )


def counting(number: int) -> list[tuple[object, ...]]:
    """Returns writes that show if one is lost or repeated, in two databases."""
    writes = [("INCR", f"counter:{number % 7}"), ("RPUSH", f"list:{number % 5}", number)]
    return [("SELECT", number % 2), ("MULTI",), *writes, ("EXEC",), *writes]


def test_the_random_writes_include_every_write_command(node: DestinationCluster) -> None:
    """A new command needs a form, so that its replication is tested."""
    writes = {name.decode().upper() for name, _, flags, *_ in node.call("COMMAND") if b"write" in flags}
    assert len(writes) > 100
    assert {"RESTORE-ASKING"} == writes - {
        name for form in forms_of(f"{FORMS}\n{RARE_FORMS}") for name in form[0].split("|")
    }


@pytest.mark.parametrize("name", PROGRAMS)
def test_every_write_command_is_replayed(node: DestinationCluster, name: str) -> None:
    """Later writes would cover up a difference, so `--verify` also runs in pauses of the 60 s of writing."""
    with running_source(name=name) as source:
        fill(source.client, "", 6)
        writes = RandomWrites(1, source.client, keys_per_kind=6)

        def batch(number: int) -> list[list[object]]:
            return [*([writes.rare_command()] if number == 2 else []), *writes.commands(50)]

        with following(source.url, node.endpoints) as follower:
            for _ in range(20):
                with sending(source.port, batch, 0.02):
                    let_pass(3, follower)
                follower.wait_in_sync()
                node.run("import", source.url, "--verify")
            follower.finish()
        let_pass(SHORT_TTL_MS_MAX / 1000)
        assert assert_same_data(source.port, node.port, DATABASES) > 20
        node.run("import", source.url, "--verify")


@pytest.mark.parametrize("holds", [True, False], ids=["follower", "canary"])
def test_sessions_that_are_renewed_during_a_long_copy_arrive(three: DestinationCluster, holds: bool) -> None:
    """Their TTL of 5 s is shorter than the copy of 200,000 keys. The canary holds no deadline, and must lose them."""
    sessions = [f"session:{number}" for number in range(1000)]

    def renew(seconds: int) -> list[tuple[object, ...]]:
        return [("EXPIRE", key, seconds) for key in sessions] + [
            ("HEXPIRE", "logins", seconds, "FIELDS", 1000, *sessions)
        ]

    broken = [
        "deadlines.DeadlineIndex.record = lambda self, database, key, at_ms, fields=None: b'%d' % at_ms",
        "follower.Follower._check_copy = lambda *_: 0",
    ]
    patches = [] if holds else broken
    with running_source(name="valkey-9") as source:
        source.call("DEBUG", "POPULATE", 200_000, "key", 100)
        run_all(source.client, [each for key in sessions for each in (("SET", key, 1), ("HSET", "logins", key, 1))])
        with ExitStack() as stack:
            with sending(source.port, lambda _: renew(5), 1):
                follower = stack.enter_context(following(source.url, three.endpoints, patches=patches))
                follower.wait_in_sync()
            run_all(source.client, renew(3600))
            follower.finish()
        if holds:
            assert 201_001 == assert_same_data(source.port, three.port)
        else:
            assert three.call("EXISTS", *sessions) < 1000


def test_kills_of_nodes_and_of_the_follower_leave_an_exact_copy(three: DestinationCluster, source: Source) -> None:
    """The leader and the follower's own node die five times each, and then each node hangs. No run ends for that."""
    cluster = three.cluster
    with ExitStack() as stack:
        with sending(source.port, counting, 0.005):
            for _ in range(2):
                with following(source.url, three.endpoints, "--yes") as killed:
                    killed.wait_in_sync()
                    killed.process.kill()
            follower = stack.enter_context(following(source.url, three.endpoints, "--yes"))
            follower.wait_in_sync()
            # The follower stays with a node until that fails, so each of the three is its own one at some time.
            for victim in [*cluster.nodes * 5, *[None] * 5]:
                (victim := victim or cluster.leader_of(1)).kill()
                follower.wait_in_sync()
                cluster.restart(victim)
                wait_until(cluster.caught_up, "the node to catch up")
            for victim in cluster.nodes:
                victim.pause()
                let_pass(5)
                follower.wait_in_sync()
                victim.resume()
                wait_until(cluster.caught_up, "the node to catch up")
        follower.finish()
    assert 24 == assert_same_data(source.port, three.port, (0, 1))


def test_an_outage_of_the_cluster_is_survived_unless_a_key_expires_in_it(tmp_path: Path, source: Source) -> None:
    """In the second outage Redis renews a key that the cluster meanwhile expires."""
    with running_destination(tmp_path) as node, following(source.url, node.endpoints) as follower:
        (only,) = node.cluster.nodes
        follower.wait_in_sync()
        only.kill()
        follower.wait_for("waiting for the cluster")
        only.start()
        source.call("SET", "session", 1, "PX", HOLD_MS + 10_000)
        wait_until(lambda: node.call("EXISTS", "session") == 1, "the key to arrive")
        assert node.call("PTTL", "session") < 2 * HOLD_MS, "the deadline must not be held yet"
        only.kill()
        source.call("PERSIST", "session")
        let_pass(HOLD_MS / 1000 + 10)
        only.start()
        assert ExitCode.FAILURE == follower.wait()
    assert "keys may have expired" in follower.output


def test_a_cut_of_five_seconds_loses_no_session(node: DestinationCluster, source: Source) -> None:
    """The session's TTL is shorter than the cut."""
    source.call("SET", "session", 1)
    with CuttableProxy(source.port) as proxy, following(f"redis://127.0.0.1:{proxy.port}", node.endpoints) as follower:
        with sending(source.port, lambda number: [("SELECT", 0), ("EXPIRE", "session", 3), *counting(number)], 0.01):
            follower.wait_in_sync()
            proxy.cut()
            let_pass(5)
            proxy.is_cut = False
            follower.wait_for("no write was missed")
        source.call("PERSIST", "session")
        follower.finish()
    assert (25, "1") == (assert_same_data(source.port, node.port, (0, 1)), source.info("sync_full"))


def test_sentinel_promotes_a_real_replica(node: DestinationCluster, source: Source) -> None:
    """The follower ends with an error that names the way forward."""
    monitor = f"sentinel monitor main 127.0.0.1 {source.port} 2\nsentinel down-after-milliseconds main 2000\n"
    monitor += "sentinel failover-timeout main 10000\n"
    with ExitStack() as stack:
        replica = stack.enter_context(running_source("--replicaof", "127.0.0.1", source.port))
        follower = stack.enter_context(
            following(source.url, node.endpoints, patches=["switchover.OUTAGE_NS_MAX = 10**9"])
        )
        follower.wait_in_sync()
        wait_until(lambda: replica.info("master_link_status") == "up", "the replica to connect")
        sentinels = [stack.enter_context(running_source("--sentinel", config=monitor)) for _ in range(3)]
        wait_until(lambda: all("slaves=2,sentinels=3" in each.info("master0") for each in sentinels), "the discovery")
        source.process.kill()
        wait_until(lambda: f":{replica.port}," in sentinels[0].info("master0"), "the replica to be promoted")
        assert ExitCode.UNAVAILABLE == follower.wait()
    assert "address of the new primary" in follower.output


def test_a_source_that_writes_too_fast_is_reported(node: DestinationCluster, source: Source) -> None:
    """The backlog grows on disk, and not in memory. A second Ctrl-C ends the wait for it."""
    burst = "for i = 1, 3000 do redis.call('set', 'key:' .. math.random(200000), string.rep('x', 100), 'ex', 3600) end"
    with following(source.url, node.endpoints) as follower, sending(source.port, lambda _: [("EVAL", burst, 0)], 0.05):
        follower.wait_for("the copy is too slow for this load")
        peak = re.search(r"VmHWM:\s+(\d+) kB", Path(f"/proc/{follower.process.pid}/status").read_text())
        assert int(peak[1]) < 200_000
        assert sum("catching up" in line for line in follower.lines) < 45, "that took over 90 s"
        follower.process.terminate()
        let_pass(3)
        assert ExitCode.INTERRUPTED == follower.interrupt()


def test_a_full_disk_ends_the_run(node: DestinationCluster, source: Source, tmp_path: Path) -> None:
    """The writes pile up while the cluster hangs."""
    with (
        small_disk(tmp_path / "disk", 64 << 20) as disk,
        following(source.url, node.endpoints, TMPDIR=str(disk)) as follower,
    ):
        follower.wait_in_sync()
        node.cluster.nodes[0].pause()
        follower.wait_for("waiting for the cluster")
        run_all(source.client, [("SET", "large", bytes(1 << 20))] * 80)
        wait_until(lambda: source.info("connected_slaves") == "0", "the follower to disconnect")
        node.cluster.nodes[0].resume()
        assert ExitCode.FAILURE == follower.wait()
    assert "set TMPDIR" in follower.output


@pytest.mark.parametrize("in_snapshot", [True, False])
def test_a_key_of_a_module_ends_the_run(node: DestinationCluster, in_snapshot: bool) -> None:
    """Redis 8 has vector sets built in as a module."""
    with running_source(name="redis-8") as source:
        add = ("VADD", "vectors", "VALUES", 2, 1, 0, "a")
        if in_snapshot:
            source.call(*add)
        with following(source.url, node.endpoints) as follower:
            if not in_snapshot:
                follower.wait_in_sync()
                source.call(*add)
            assert ExitCode.FAILURE == follower.wait()
    assert ("the key vectors has the type" if in_snapshot else "cannot apply `VADD vectors`") in follower.output
