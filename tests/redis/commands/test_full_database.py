"""A full database accepts what a full Redis accepts, and a volatile policy evicts only keys with a TTL."""

from unittest.mock import patch

import pytest

from raftcache.formats.feature_level import NEWEST, OVERDRAFTS, STRICT_EVICTIONS
from raftcache.statemachine.indexes.expiry_queues import NEVER, PROTECTED, VOLATILE
from raftcache.statemachine.model.layout import data_prefix, expiry_of
from raftcache.statemachine.operations import Evict, StrictEvict
from raftcache.statemachine.tables import eviction
from raftcache.statemachine.tables.keys import KeyTable
from raftcache.statemachine.tables.namespace_table import OVERDRAFT_BYTES_MIN
from tests.framework.gateway.redis_servers import RedisServers, Wire, script

LONG = "n" * 400
ALLOW_OOM = "#!lua flags=allow-oom\n"


def limit(servers: RedisServers, wire: Wire, settings: str) -> None:
    assert b"OK" == wire.call(f"CONFIG SET {settings}")
    for _ in range(15):
        servers.tick()


def full(feature_level: int = NEWEST) -> Wire:
    """Returns a client of a database that is far above its limit."""
    servers = RedisServers(feature_level=feature_level)
    wire = servers.connect()
    wire.pipeline("SADD set a b c", "SET string v", "RPUSH list a b", "XADD stream 1-1 f v", "XGROUP CREATE stream g 0")
    wire.call([b"SET", b"filler", bytes(4 * OVERDRAFT_BYTES_MIN)])
    limit(servers, wire, "maxmemory 100b")
    assert is_oom(wire.call("SET new v"))
    return wire


def is_oom(reply: object) -> bool:
    return "OOM" in str(reply)


def test_commands_without_denyoom_succeed() -> None:
    """Commands that need a little space to drain a database succeed, alone, in a transaction and in a script."""
    wire = full()
    assert [1, b"OK", 1] == wire.pipeline(f"SMOVE set {LONG}1 a", f"RENAME string {LONG}2", f"RENAMENX list {LONG}3")
    assert [1, b"OK"] == wire.pipeline("MULTI", f"SMOVE set {LONG}4 b", f"RENAME filler {LONG}5", "EXEC")[-1]
    assert 1 == wire.call(script(f"return redis.call('SMOVE', 'set', '{LONG}6', 'c')"))
    delivered = wire.pipeline(f"XREADGROUP GROUP g {LONG} STREAMS stream >", f"XCLAIM stream g {LONG}2 0 1-1 JUSTID")
    assert [[[b"stream", [[b"1-1", [b"f", b"v"]]]]], [b"1-1"]] == delivered


def test_a_command_that_adds_data_fails_beside_one_that_drains() -> None:
    """The overdraft of one command covers no other command of its pipeline or transaction."""
    wire = full()
    assert [False, True] == [is_oom(each) for each in wire.pipeline(f"SMOVE set {LONG} a", "SADD set d")]
    assert is_oom(wire.pipeline("MULTI", f"SMOVE set {LONG} b", "SADD set d e", "EXEC")[-1])


def test_scripts_add_data_where_redis_lets_them() -> None:
    """A script may add data if it has `allow-oom`, or if it has no flags and has already written."""
    wire, add, pop = full(), f"return redis.call('SET', '{LONG}', 'v')", "redis.call('SPOP', 'set') "
    assert [True, True] == [is_oom(wire.call(script(each))) for each in (add, "#!lua\n" + pop + add)]
    assert [b"OK", 1, b"OK"] == wire.pipeline(script(pop + add), f"DEL {LONG}", script(ALLOW_OOM + add))
    assert is_oom(wire.call("SET new v"))


def test_the_overdraft_is_bounded() -> None:
    """Scripts stop at half of the overdraft, and other commands at its end. Removals still succeed then."""
    wire, size = full(), OVERDRAFT_BYTES_MIN // 10

    def store(key: str, length: int) -> object:
        return wire.call(script(ALLOW_OOM + f"return redis.call('SET', '{key}', string.rep('v', {length}))"))

    assert is_oom(store("huge", 2 * OVERDRAFT_BYTES_MIN))
    assert 4 <= [store(f"k{number}", size) for number in range(8)].count(b"OK") <= 6
    renamed = [wire.call(f"RENAME {key} {key}{'n' * 60_000}") for key in ("k0", "k1", "k2", "k3", "string")]
    assert (b"OK", True) == (renamed[0], is_oom(renamed[-1]))
    assert [b"a", 1] == wire.pipeline("LPOP list", "DEL filler")


def test_there_is_no_overdraft_during_an_upgrade() -> None:
    """Nodes of release 0.6 could not apply the commit."""
    assert is_oom(full(OVERDRAFTS - 1).call(f"SMOVE set {LONG} a"))


@pytest.mark.slow
@pytest.mark.parametrize("eviction_bytes_max", [1 << 26, 1], ids=["order", "sampling"])
@pytest.mark.parametrize("policy", ["volatile-lru", "volatile-lfu", "volatile-ttl"])
def test_a_volatile_policy_keeps_hashes_without_a_ttl(policy: str, eviction_bytes_max: int) -> None:
    """Hashes with only field TTLs stay, also at level 2. Once they fill the database, writes fail and do not hang."""
    servers = RedisServers(feature_level=2, eviction_bytes_max=eviction_bytes_max)
    wire, value = servers.connect(), "v" * 1000
    limit(servers, wire, f"maxmemory 100kb maxmemory-policy {policy}")
    wire.pipeline(f"HSETEX own EX 500 FIELDS 1 f {value}", "EXPIRE own 600")
    stored = 0
    while not is_oom(wire.call(f"HSETEX h{stored} EX 500 FIELDS 1 f {value}")):
        stored += 1
        wire.call(f"SET s{stored} {value} EX 900")
        servers.tick()
        assert stored < 200
    assert [stored, 0] == wire.pipeline("EXISTS " + " ".join(f"h{number}" for number in range(stored)), "EXISTS own")


def leader_with_a_hash(policy: str) -> tuple[KeyTable, int]:
    """Returns a leader's keys and their namespace, in which the hash `h` has only a field TTL."""
    servers = RedisServers()
    wire = servers.connect()
    limit(servers, wire, f"maxmemory-policy {policy}")
    wire.call("HSETEX h EX 500 FIELDS 1 f v")
    (table,) = [each.replica().machine.table for each in servers.nodes if each.leads()]
    (namespace,) = table.namespaces.volatile
    return table, namespace


def test_a_hash_in_the_expiry_index_of_release_0_6_is_no_victim() -> None:
    """Its entry is not taken for damage, and a search moves it to the queue from which it only expires."""
    table, namespace = leader_with_a_hash("volatile-ttl")
    index, record = table.indexes.expiries, table.records.get(data_prefix(namespace) + b"h")
    index.move(namespace, PROTECTED, b"h", old_ms=expiry_of(record), new_ms=0)
    index.move(namespace, VOLATILE, b"h", old_ms=0, new_ms=expiry_of(record))
    index.check(namespace, record)
    assert (True, ([], True)) == (index.is_complete(namespace), index.soonest(namespace, VOLATILE, NEVER, 9))
    assert (0, [b"h"]) == (
        eviction.evictable_keys_max(table, namespace),
        index.expired(namespace, expiry_of(record), 9),
    )


@pytest.mark.parametrize(("kind", "is_kept"), [(Evict, False), (StrictEvict, True)])
def test_a_victim_that_has_lost_its_ttl_is_spared(kind: type[Evict], is_kept: bool) -> None:
    """A PERSIST may precede the eviction in the log. The entries of release 0.6 keep their effect."""
    table, namespace = leader_with_a_hash("volatile-lru")
    kind(1, [b"h"], namespace, table.revision, (0, 0)).execute(table)
    assert is_kept == (table.get(b"h", namespace) is not None)


@pytest.mark.interpreted
@pytest.mark.parametrize("level", [STRICT_EVICTIONS - 1, STRICT_EVICTIONS])
def test_a_leader_evicts_strictly_once_the_feature_level_allows_it(level: int) -> None:
    """Nodes of release 0.6 could not apply a `StrictEvict`."""
    servers = RedisServers(1, feature_level=level)
    wire = servers.connect(servers.nodes[1])
    wire.call(f"SET k {LONG} EX 500")
    with patch.object(eviction, "evict", side_effect=eviction.evict) as evict:
        limit(servers, wire, "maxmemory 100b maxmemory-policy volatile-lru")
    assert {level == STRICT_EVICTIONS} == {call.kwargs["is_strict"] for call in evict.call_args_list}
