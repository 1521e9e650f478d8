"""A record without any intact copy costs only its own key: requests for it fail at once, and all other work goes on."""

import pytest

from raftcache.shard.repair.record_repair import LOST_TICKS, RETRY_TICKS
from raftcache.statemachine.model.layout import TABLE_DATA, namespace_of, table_end
from tests.framework.gateway.redis_servers import RedisServers, Wire
from tests.framework.nodes.replica_state import checkpoint, damage_record, machine_of

pytestmark = pytest.mark.slow

LOST = b"key 000"
OTHERS = [b"key %03d" % number for number in range(1, 50)]


class DamagedDatabase:
    """A Redis database on one node, in which the record of its oldest key is damaged."""

    def __init__(self, *setup: str, options: tuple[bytes, ...] = ()) -> None:
        self.servers = RedisServers(1)
        self.node = self.servers.nodes[1]
        self.wire: Wire = self.servers.connect(self.node)
        for command in setup:
            assert b"OK" == self.wire.call(command)
        for key in [LOST, *OTHERS]:
            self.wire.call([b"SET", key, b"the value of a key", *options])
        checkpoint(self.servers.nodes, self.node)
        keys = machine_of(self.node).table.records.keys(TABLE_DATA, table_end(TABLE_DATA), 100)
        damage_record(self.node, LOST, namespace=namespace_of(next(key for key in keys if key.endswith(LOST))))

    def find_damage(self) -> None:
        self.node.replica().state.request_verification()
        self.wait(LOST_TICKS + 2 * RETRY_TICKS)

    def wait(self, ticks: int) -> None:
        for _ in range(ticks):
            self.servers.tick()

    def restart(self) -> None:
        self.node.crash()
        self.node.start()
        self.servers.attach(self.node)
        self.wait(LOST_TICKS + 4 * RETRY_TICKS)
        self.wire = self.servers.connect(self.node)

    def stored_keys(self) -> int:
        """Returns the number of keys in the shard, which must never have stopped."""
        assert [] == self.node.observer.of("state_lost")
        return machine_of(self.node).key_count


@pytest.mark.parametrize(
    "command",
    [
        [b"GET", LOST],
        [b"MGET", OTHERS[0], LOST],
        [b"SET", LOST, b"new"],
        [b"DEL", LOST],
        [b"APPEND", LOST, b"more"],
        [b"EVAL", b"return redis.call('GET', KEYS[1])", b"1", LOST],
        [b"KEYS", b"*"],
        [b"SCAN", b"0"],
    ],
    ids=lambda command: command[0].decode(),
)
def test_redis_command_fails_with_the_name_of_the_key(command: list[bytes]) -> None:
    """The error is definite, so that no client takes it for an unknown outcome."""
    database = DamagedDatabase()
    database.find_damage()
    reply = str(database.wire.call(command))
    assert "CORRUPTION" in reply
    assert "key 000" in reply
    assert 50 == database.stored_keys()


@pytest.mark.parametrize("is_known", [True, False], ids=["known", "after a restart"])
def test_flush_removes_all_other_keys(is_known: bool) -> None:
    """A restart makes the node forget the damage, and the removal must not be the one that finds it again."""
    database = DamagedDatabase()
    database.find_damage()
    database.wire.call("FLUSHALL")
    database.wait(RETRY_TICKS)
    if not is_known:
        database.restart()
    assert (1, 0) == (database.stored_keys(), database.wire.call("DBSIZE"))


def test_other_keys_expire() -> None:
    """The lost key is the first to be due."""
    database = DamagedDatabase(options=(b"EX", b"2"))
    database.wait(LOST_TICKS + 6 * RETRY_TICKS)
    assert 1 == database.stored_keys()


@pytest.mark.parametrize("policy", ["allkeys-lru", "allkeys-lfu", "volatile-ttl"])
def test_other_keys_are_evicted(policy: str) -> None:
    """The lost key is the first victim of each policy."""
    database = DamagedDatabase(f"CONFIG SET maxmemory-policy {policy}", options=(b"EX", b"1000"))
    database.find_damage()
    assert b"OK" == database.wire.call("CONFIG SET maxmemory 1000b")
    database.wait(5 * RETRY_TICKS)
    assert database.stored_keys() < 25
