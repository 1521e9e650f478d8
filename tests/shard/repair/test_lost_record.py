"""A record without any intact copy costs only its own key: requests for it fail at once, and all other work goes on."""

import pytest

from raftcache.shard.cache import namespace_gc
from raftcache.shard.cache.page_gc import PageGc
from raftcache.shard.repair.record_repair import LOST_TICKS, RETRY_TICKS
from raftcache.shard.replica.replica import Replica
from raftcache.shard.rpc.messages import FETCH_RECORDS
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.collection_records import PAGES
from raftcache.statemachine.model.layout import TABLE_DATA, namespace_of, table_end
from raftcache.statemachine.model.lease_records import MEMBERS, key_of
from raftcache.statemachine.model.limits import MAINTENANCE_RECORD_BYTES_MAX
from raftcache.statemachine.operations import GrantLease, Put
from raftcache.storage.state.verification import StateVerification
from tests.framework.gateway.redis_servers import RedisServers, Wire
from tests.framework.nodes.cluster import InProcessNode
from tests.framework.nodes.record_damage import filled, outcome
from tests.framework.nodes.replica_state import checkpoint, damage_record, machine_of

pytestmark = pytest.mark.slow

LOST = b"key 000"
OTHERS = [b"key %03d" % number for number in range(1, 50)]


def damage_key(node: InProcessNode, key: bytes) -> None:
    """Damages the record of a Redis key, in whichever namespace it is."""
    stored = machine_of(node).table.records.keys(TABLE_DATA, table_end(TABLE_DATA), 100)
    damage_record(node, key, namespace=namespace_of(next(each for each in stored if each.endswith(key))))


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
        damage_key(self.node, LOST)

    def find_damage(self) -> None:
        self.node.replica().state.verification.request()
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


def test_flush_does_not_stop_at_damage_that_the_verification_has_yet_to_find(monkeypatch: pytest.MonkeyPatch) -> None:
    """That verification makes no progress here."""
    database = DamagedDatabase()
    with monkeypatch.context() as patch:
        patch.setattr(database.node.replica().state.verification, "resume", lambda *_, **__: None)
        database.node.replica().state.verification.request()
        database.wait(RETRY_TICKS)
        assert not database.node.replica().state.known_damage.records
        database.wire.call("FLUSHALL")
        database.wait(LOST_TICKS + 4 * RETRY_TICKS)
    assert 1 == database.stored_keys()


def test_flush_gets_past_a_lost_key_with_one_key_per_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    """Entries are that small if the values are large."""
    monkeypatch.setattr(namespace_gc, "BYTES_PER_ENTRY", 1)
    database = DamagedDatabase()
    database.find_damage()
    database.wire.call("FLUSHALL")
    database.wait(RETRY_TICKS)
    assert 1 == database.stored_keys()


def test_lost_key_does_not_hold_up_a_later_flush() -> None:
    """It is all that is left of the first flushed namespace."""
    database = DamagedDatabase()
    database.find_damage()
    for _ in range(2):
        database.wire.pipeline("SET later v", "FLUSHALL")
        database.wait(RETRY_TICKS)
    assert 1 == database.stored_keys()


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


def test_redis_write_waits_while_its_record_is_being_repaired() -> None:
    """The leader does not propose it meanwhile, and the client sees no error."""
    servers = RedisServers(3)
    leader = servers.nodes.lead()
    wire = servers.connect(leader)
    wire.call([b"SET", LOST, b"the value of a key"])
    servers.nodes.tick(3)
    for node in servers.nodes:
        checkpoint(servers.nodes, node)
    damage_key(leader, LOST)
    servers.nodes.hold_calls = lambda call: call.kind == FETCH_RECORDS.number
    servers.connect(leader).send([b"GET", LOST])
    servers.until(lambda: bool(servers.nodes.held))
    wire.send([b"SET", LOST, b"new"])
    servers.tick()
    servers.nodes.hold_calls = lambda call: False
    servers.nodes.let_go(servers.nodes.held.pop())
    assert ([b"OK"], b"new") == (wire.replies(1), wire.call([b"GET", LOST]))


def test_long_pipeline_cannot_write_the_lost_key() -> None:
    """Its puts become one command, which would stop the shard if it were committed."""
    database = DamagedDatabase()
    database.find_damage()
    replies = database.wire.pipeline(
        *[[b"SET", b"new %d" % number, b"v"] for number in range(100)], [b"SET", LOST, b"v"]
    )
    assert "CORRUPTION" in str(replies[-1])
    assert database.stored_keys() >= 50


def test_puts_of_other_clients_succeed_in_the_same_group() -> None:
    """They must not get an error, which would also name a key that they may have no right to see."""
    database = DamagedDatabase()
    database.find_damage()
    wires = {key: database.servers.connect(database.node) for key in (OTHERS[0], LOST, OTHERS[1])}
    for key, wire in wires.items():
        wire.send([b"SET", key, b"new"])
    assert [True, False, True] == [wire.replies(1) == [b"OK"] for wire in wires.values()]


def test_lease_with_a_lost_list_of_keys_does_not_stop_the_shard() -> None:
    """No replica could apply its expiry."""
    nodes = filled(1)
    node = nodes[1]
    lease = outcome(nodes, nodes.ask(node, GrantLease(b"k", 8000))).lease
    nodes.ask(node, Put(b"k", b"v", lease=lease))
    checkpoint(nodes, node)
    damage_record(node, key_of(lease), namespace=MEMBERS)
    node.replica().state.verification.request()
    nodes.tick(150)
    assert [] == node.observer.of("state_lost")


@pytest.mark.parametrize("is_known", [True, False], ids=["known", "during the verification"])
def test_lost_page_of_a_deleted_hash_holds_up_no_other_pages(is_known: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """After a restart, the deletion of that page must not be what finds the damage again."""
    database = DamagedDatabase()
    fields = [each for number in range(200) for each in (b"%d" % number, b"v" * 100)]
    database.wire.call([b"HSET", b"damaged", *fields])
    checkpoint(database.servers.nodes, database.node)
    machine = machine_of(database.node)
    pages = machine.keys_in(PAGES)
    damage_record(database.node, machine.first_keys(PAGES, 3)[-1], namespace=PAGES)
    if is_known:
        database.find_damage()
    else:
        monkeypatch.setattr(StateVerification, "resume", lambda *args, **options: None)
        database.node.replica().state.verification.request()
    database.wire.pipeline([b"DEL", b"damaged"], [b"HSET", b"intact", *fields])
    database.wire.call("DEL intact")
    database.wait(LOST_TICKS)
    assert (50, pages) == (database.stored_keys(), machine.keys_in(PAGES))


@pytest.mark.parametrize("policy", ["allkeys-lru", "allkeys-lfu"])
def test_other_keys_are_evicted_after_a_restart(policy: str) -> None:
    """The order of eviction cannot be rebuilt, and the lost key is in every sample."""
    database = DamagedDatabase(f"CONFIG SET maxmemory-policy {policy}", "CONFIG SET maxmemory 1mb")
    database.restart()
    assert b"OK" == database.wire.call("CONFIG SET maxmemory 1000b")
    database.wait(5 * RETRY_TICKS)
    assert database.stored_keys() < 25


def test_verification_of_large_garbage_reads_about_what_is_deleted(monkeypatch: pytest.MonkeyPatch) -> None:
    """The leader checks the pages of one entry without a pause, so it must not read all that the collection has."""
    database = DamagedDatabase()
    for number in range(64):
        database.wire.call([b"HSET", b"large", b"%d" % number, bytes(512 << 10)])
    checkpoint(database.servers.nodes, database.node)
    machine, next_removal, read = machine_of(database.node), PageGc._next_removal, []

    def measured(gc: PageGc, replica: Replica, machine: StateMachine) -> object:
        before = machine.table.work_bytes
        removal = next_removal(gc, replica, machine)
        read.append(machine.table.work_bytes - before)
        return removal

    monkeypatch.setattr(PageGc, "_next_removal", measured)
    monkeypatch.setattr(StateVerification, "resume", lambda *args, **options: None)
    database.node.replica().state.verification.request()
    database.wire.call("DEL large")
    database.wait(LOST_TICKS)
    assert (0, 1) == (machine.keys_in(PAGES), max(read) // MAINTENANCE_RECORD_BYTES_MAX)
