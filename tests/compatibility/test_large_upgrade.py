"""A cluster of the previous release with a million keys is upgraded, rolled back, and upgraded for good.

The nodes have default settings, and `raftcache cluster upgrade` decides when each of them restarts. Clients keep
reading, overwriting and deleting the keys.
"""

import hashlib
import math
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from itertools import cycle
from pathlib import Path
from random import Random

import pytest

import raftcache
from faults.system.disks import Loop
from raftcache import ops
from raftcache.client.model.options import DEFAULT_TIMEOUT_SECONDS
from raftcache.formats import feature_level
from raftcache.toolkit.exits import ExitCode
from tests.compatibility import power, sample_data
from tests.compatibility.older_release import HARMFUL_EVENTS
from tests.framework.cli.shell import Shell
from tests.framework.deployments import load
from tests.framework.processes.background_clients import BackgroundClient, Counting
from tests.framework.processes.cluster import Cluster, Node, wait_until
from tests.framework.processes.operator import operate
from tests.framework.processes.ports import free_port

pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]

KEYS = {"default": 750_000, "cache": 250_000}
"""The number of keys in each namespace. `cache` is pinned to one shard and has an eviction policy."""
SHARDS = 2
VALUE_BYTES = 100
KEYS_PER_BATCH = 1000
CHANGES_PER_TURN = 20
PATIENT_SECONDS = 300.0
"""A timeout that outlasts the restart of all nodes."""
EXPIRING_KEYS = 5000
EVICTED_KEYS = 10_000


class ChangingKeys(BackgroundClient):
    """The keys of one namespace, and a client that keeps reading and changing random ones. Every third key has a TTL."""

    def __init__(self, cluster: Cluster, namespace: str, *, timeout: float) -> None:
        super().__init__(1, namespace)
        self._cluster = cluster
        self._namespace = namespace
        self._client = raftcache.Client(cluster.endpoints, namespace=namespace, timeout=timeout)
        self._random = Random(namespace)
        self._writes = [1] * KEYS[namespace]
        """How often each key has been written or deleted. Its value follows from that."""
        self.slowest_turn_seconds = 0.0

    def _value(self, number: int) -> bytes | None:
        """Returns the value that the key must have. Its third write is a delete."""
        writes = self._writes[number]
        return None if writes == 3 else hashlib.shake_128(b"%d %d" % (number, writes)).digest(VALUE_BYTES)

    def _has_ttl(self, number: int) -> bool:
        return (number + self._writes[number]) % 3 == 0

    def _write(self, number: int) -> raftcache.Operation[object]:
        if (value := self._value(number)) is None:
            return ops.delete(b"key:%d" % number)
        return ops.put(b"key:%d" % number, value, ttl=sample_data.LASTING if self._has_ttl(number) else None)

    def fill(self) -> None:
        """Writes all keys."""
        numbers = range(len(self._writes))
        with raftcache.Client(self._cluster.endpoints, namespace=self._namespace, timeout=PATIENT_SECONDS) as client:
            for first in numbers[::KEYS_PER_BATCH]:
                client.batch([self._write(each) for each in numbers[first : first + KEYS_PER_BATCH]])

    def turn(self, thread: int, number: int) -> None:
        began = time.monotonic()
        chosen = self._random.sample(range(len(self._writes)), CHANGES_PER_TURN)
        found = self._client.get_many([b"key:%d" % each for each in chosen])
        if [entry and entry.value for entry in found] != [self._value(each) for each in chosen]:
            self.errors["a read has returned a wrong value"] += 1
        for each in chosen:
            self._writes[each] += 1
        self._client.batch([self._write(each) for each in chosen])
        self.slowest_turn_seconds = max(self.slowest_turn_seconds, time.monotonic() - began)

    def wrong_keys(self) -> list[bytes]:
        """Reads all keys, and returns those that are missing, should not exist, or have the wrong value or TTL."""
        with raftcache.Client(self._cluster.endpoints, namespace=self._namespace, timeout=PATIENT_SECONDS) as client:
            found = {entry.key: (entry.value, _in_days(entry.ttl)) for entry in client.scan(prefix="key:")}
        expected = {
            b"key:%d" % number: (value, _in_days(sample_data.LASTING if self._has_ttl(number) else math.inf))
            for number in range(len(self._writes))
            if (value := self._value(number))
        }
        return sorted({key for key, _ in found.items() ^ expected.items()})

    def close(self) -> None:
        self._client.close()


def _in_days(seconds: float) -> float:
    return round(seconds / 86400, 0)


@contextmanager
def older_client_writing(cluster: Cluster, older_tree: Path) -> Iterator[None]:
    """Keeps the Python client of the older release writing during the block, and checks its writes afterwards."""
    program = [sys.executable, load.__file__]
    environment = os.environ | {"PYTHONPATH": str(older_tree), "RAFTCACHE_ENDPOINTS": cluster.endpoints}
    environment["RAFTCACHE_TIMEOUT"] = str(DEFAULT_TIMEOUT_SECONDS)
    where = [sys.executable, "-c", "import raftcache; print(raftcache.__file__)"]
    assert str(older_tree) in subprocess.check_output(where, cwd=cluster.root, env=environment, text=True)
    with subprocess.Popen([*program, "write", "grpc"], cwd=cluster.root, env=environment, stdin=subprocess.PIPE) as run:
        yield
    assert 0 == run.returncode
    subprocess.run([*program, "check", "grpc"], cwd=cluster.root, env=environment, check=True)


class Upgrade:
    """A running cluster of the older release with all its keys, and the steps that take it to this release."""

    def __init__(self, cluster: Cluster, older_tree: Path, *, timeout: float) -> None:
        """`timeout` is that of the clients, in seconds."""
        self._cluster = cluster
        self._older_tree = older_tree
        for node in cluster.nodes:
            node.release, node.settings["listen.redis"] = older_tree, f"127.0.0.1:{free_port()}"
        cluster.start()
        sample_data.run(cluster.nodes[0], f"namespace create cache --pinned --evict lru --max-keys {2 * KEYS['cache']}")
        self._keys = [ChangingKeys(cluster, namespace, timeout=timeout) for namespace in KEYS]
        self._counters = Counting(cluster, threads=1, timeout=timeout)
        self._clients: list[ChangingKeys | Counting] = [*self._keys, self._counters]
        self._samples: dict[str, object] = {}
        self._expiry_seconds = 0.0
        for keys in self._keys:
            keys.fill()

    @contextmanager
    def under_load(self) -> Iterator[None]:
        """Runs the clients during the block, and asserts that none of them has seen an error."""
        with ExitStack() as stack:
            for client in self._clients:
                stack.enter_context(client)
            yield
            self.wait_for_writes()
        assert [] == [client.errors for client in self._clients if client.errors]
        for keys in self._keys:
            print(f"{keys.done[0] * CHANGES_PER_TURN} writes; the slowest turn took {keys.slowest_turn_seconds:.1f} s")

    def wait_for_writes(self) -> None:
        for client in self._clients:
            client.progress(100)

    def upgrade_roll_back_and_upgrade(self, before_install: Callable[[Node], None] = lambda _: None) -> None:
        """Changes the release of every node three times, and raises the feature level. `before_install` is called with
        each node that has been stopped to change its release.
        """
        older = self._cluster.info()
        seconds = self._change_release("upgrade", None, ["--keep-level"], before_install)
        self._change_release("rollback", self._older_tree, ["--to", older.nodes[0].version], before_install)
        assert older.feature_level == self._cluster.info().feature_level
        self._write_expiring_keys(ttl=3 * seconds + 60)
        self._change_release("final", None, [], before_install)
        assert older.feature_level < feature_level.NEWEST == self._cluster.info().feature_level

    def _change_release(
        self, name: str, tree: Path | None, options: list[str], before_install: Callable[[Node], None]
    ) -> float:
        """Writes sample data called `name`, and moves all nodes to the release in `tree`. Returns the seconds taken."""

        def install(node: Node) -> None:
            before_install(node)
            node.release = tree

        sample_data.write(self._cluster, self._cluster.nodes[0], name)
        self._samples[name] = sample_data.read(self._cluster.nodes[0], name)
        self.wait_for_writes()
        began = time.monotonic()
        said = operate(self._cluster, "cluster", "upgrade", *options, install=install)
        print(f"{said.splitlines()[-1]} ({time.monotonic() - began:.0f} s)")
        assert [tree] * 3 == [node.release for node in self._cluster.nodes]
        return time.monotonic() - began

    def _write_expiring_keys(self, *, ttl: float) -> None:
        """Writes keys that outlive the upgrade, so that the new release must remove them."""
        sample_data.run(self._cluster.nodes[0], "namespace create expiring")
        with raftcache.Client(self._cluster.endpoints, namespace="expiring", timeout=PATIENT_SECONDS) as client:
            client.batch([ops.put(str(number), b"", ttl=ttl) for number in range(EXPIRING_KEYS)])
        self._expiry_seconds = ttl

    def _stored_keys(self, namespace: str) -> int:
        """Returns the number of keys that take space, which includes expired ones that have not been removed."""
        return int(sample_data.run(self._cluster.nodes[0], f"namespace show {namespace}")["keys"])

    def check(self) -> None:
        """Asserts that every node has every acknowledged write and intact files, and that keys from before the upgrade
        expire and are evicted. Stops the nodes.
        """
        cluster = self._cluster
        sample_data.run(cluster.nodes[0], "cluster set balance.leaders off")
        for node in cluster.nodes:
            wait_until(lambda: cluster.info().healthy, "a healthy cluster", poll_seconds=0.5)
            cluster.wait_preferred_leaders(node=cluster.node_id(node))
            assert [] == [key for keys in self._keys for key in keys.wrong_keys()][:10]
            assert self._samples == {name: sample_data.read(node, name) for name in self._samples}
        assert self._counters.counted == self._counters.stored()

        wait_until(lambda: not self._stored_keys("expiring"), "expiry", self._expiry_seconds + 60, poll_seconds=1)

        # This also shows that the comparison notices lost keys.
        limit = self._stored_keys("cache") - EVICTED_KEYS
        sample_data.run(cluster.nodes[0], f"namespace set cache --max-keys {limit} --yes")
        wait_until(lambda: self._stored_keys("cache") <= limit, "eviction", poll_seconds=1)
        assert EVICTED_KEYS <= len(self._keys[1].wrong_keys()) < 2 * EVICTED_KEYS

        for node in cluster.nodes:
            assert 0 == node.stop(), node.tail()
            assert [] == [event for event in node.history() if event.get("event") in HARMFUL_EVENTS]
            Shell(node.directory)("debug", "verify", str(node.data))

    def close(self) -> None:
        for client in self._clients:
            client.close()


def test_a_million_keys_are_upgraded_without_a_client_error(tmp_path: Path, older_tree: Path) -> None:
    """The clients of both releases notice nothing, and afterwards the older release does not start on the data."""
    with (
        closing(Cluster(tmp_path, shards=SHARDS)) as cluster,
        closing(Upgrade(cluster, older_tree, timeout=DEFAULT_TIMEOUT_SECONDS)) as upgrade,
    ):
        with upgrade.under_load(), older_client_writing(cluster, older_tree):
            upgrade.upgrade_roll_back_and_upgrade()
            operate(cluster, "cluster", "restart")
        upgrade.check()
        node = cluster.nodes[0]
        node.release = older_tree
        node.start(wait=False)
        wait_until(lambda: not node.running, "the older release to exit")
        assert (ExitCode.USAGE, True) == (node.exit_status, "feature level" in node.tail(5))


def test_kills_and_power_cuts_during_the_upgrade_lose_nothing(
    tmp_path: Path, older_tree: Path, disks: list[Loop]
) -> None:
    """Each release starts on files that the other has left in a crash, and two power cuts follow the upgrade."""
    random = Random(1)

    def cut_power(*, staying_down: Node | None = None) -> None:
        power.cut(cluster.nodes, disks, random)
        cluster.restart(*(node for node in cluster.nodes if node is not staying_down))

    def kill_another_node(stopped: Node) -> None:
        other = random.choice([node for node in cluster.nodes if node is not stopped])
        other.kill()
        cluster.restart(other)

    def start_again(node: Node) -> None:
        cluster.restart(node)
        wait_until(lambda: cluster.info().healthy, f"{node.name} to catch up", poll_seconds=0.5)
        upgrade.wait_for_writes()

    def kill_this_node(stopped: Node) -> None:
        start_again(stopped)
        stopped.kill()

    def cut_power_of_all_nodes(stopped: Node) -> None:
        start_again(stopped)
        cut_power(staying_down=stopped)

    faults = cycle((kill_this_node, cut_power_of_all_nodes, kill_another_node))

    def inject_next_fault(stopped: Node) -> None:
        next(faults)(stopped)

    with (
        closing(Cluster(tmp_path, shards=SHARDS)) as cluster,
        closing(Upgrade(cluster, older_tree, timeout=PATIENT_SECONDS)) as upgrade,
    ):
        with upgrade.under_load():
            upgrade.upgrade_roll_back_and_upgrade(inject_next_fault)
            cut_power()
            upgrade.wait_for_writes()
            cut_power()
        upgrade.check()
