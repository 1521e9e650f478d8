"""What an export's follower notices about its destination, which is a real Redis or the Redis port of a real node."""

from collections.abc import Iterator
from contextlib import closing, contextmanager

import pytest
from redis.exceptions import ReadOnlyError

from raftcache.migration.follow.outbound.destination import RemoteDestination
from raftcache.migration.follow.outbound.source import KeyCopy
from raftcache.migration.remote import open_remote
from raftcache.toolkit.exits import CliError
from tests.framework.gateway.redis_data import connect
from tests.framework.migration.nodes import DestinationCluster
from tests.framework.migration.sources import CuttableProxy, Source, running_source
from tests.framework.processes.cluster import wait_until

pytestmark = pytest.mark.slow


@contextmanager
def prepared(port: int) -> Iterator[RemoteDestination]:
    with open_remote(f"redis://127.0.0.1:{port}", 120) as remote, closing(RemoteDestination(remote, 0)) as destination:
        destination.confirm_emptying([0], yes=True)
        destination.prepare()
        yield destination


def string(key: bytes, expire_at_ms: int = 0) -> KeyCopy:
    return KeyCopy(key, 1, "string", expire_at_ms, "", b"v")


def seal_id(destination: RemoteDestination) -> str:
    return destination._seal.writer.partition(":")[0]


def test_a_key_that_redis_rejects_is_named(redis: Source) -> None:
    """The other keys of its batch are written."""
    with prepared(redis.port) as destination:
        rejected = destination.write(0, [string(b"bad", 1 << 63), string(b"good")])
    assert ([b"bad"], [b"good"]) == (list(rejected), redis.call("KEYS", "*"))


def test_an_eviction_in_redis_ends_the_run(redis: Source) -> None:
    """It is no command, so the counts of the writes do not show it."""
    with prepared(redis.port) as destination:
        destination.write(0, [string(b"k")])
        assert destination.has_had_no_other_writer()
        redis.call("CONFIG", "SET", "maxmemory-policy", "allkeys-random", "maxmemory", 1)
        wait_until(lambda: redis.call("DBSIZE") == 0, "an eviction")
        with pytest.raises(CliError, match="has evicted keys"):
            destination.has_had_no_other_writer()


def test_only_the_same_redis_process_is_trusted_to_have_kept_its_keys(redis: Source) -> None:
    """After a restart or a failover, another one responds at the same address."""
    with running_source() as other, CuttableProxy(redis.port) as proxy, prepared(proxy.port) as destination:
        assert destination.reconnect()
        proxy.server_port = other.port
        assert (False, False) == (destination.reconnect(), destination.is_empty)


def test_a_reconnection_to_a_cluster_disowns_the_earlier_writes(node: DestinationCluster) -> None:
    """A hung node could otherwise apply an old value after a newer one."""
    with prepared(node.port) as destination, connect(node.port) as earlier:
        earlier.execute_command("MIGRATION", "RENEW", seal_id(destination), 0)
        earlier.execute_command("SET", "k", "old")
        assert destination.reconnect()
        destination.write(0, [string(b"k")])
        with pytest.raises(ReadOnlyError):
            earlier.execute_command("SET", "k", "old")
    assert b"v" == node.call("GET", "k")


def test_a_seal_that_has_ended_early_proves_nothing(node: DestinationCluster) -> None:
    """No write of the follower has come since, which would have been refused."""
    with prepared(node.port) as destination:
        assert destination.has_had_no_other_writer()
        node.call("MIGRATION", "RELEASE", seal_id(destination))
        with pytest.raises(CliError, match="has accepted other writes"):
            destination.has_had_no_other_writer()
