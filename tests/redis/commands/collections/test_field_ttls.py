"""The fields of a hash expire with the guarantees of a key's TTL, and their commands give the replies of Redis."""

import random
import socket
from dataclasses import replace
from itertools import pairwise

import pytest

from raftcache.config.settings import LimitsSection
from raftcache.gateway.redis.rpcs import LEADER_CALL
from raftcache.redis.execution.executor import CallExecutor
from raftcache.redis.execution.field_expirer import ROUND_FIELDS_MIN
from raftcache.redis.runtime.leader_codec import decode_leader_call, decode_leader_result
from raftcache.statemachine.collections.collection import length_of_root
from raftcache.statemachine.model.results import KeyEntry
from raftcache.statemachine.operations import Touch, TtlKind
from tests.framework.gateway.redis_comparison import SEEDS, TINY_PAGES, Comparison, check_pages_of
from tests.framework.gateway.redis_servers import BOTH_KINDS, LONG_DEADLINE, RedisServers, Wire, script
from tests.framework.gateway.split_servers import SplitServers
from tests.framework.gateway.tracking import CachingWire
from tests.framework.nodes.replica_state import checkpoint
from tests.framework.statemachine.expiry_index import segments

# K: a key; F: a field; V: a value; M: many pairs; D: fields behind their number; T: a Unix time; C: a condition.
FORMS = [
    *["HSET K M", "HSET K F V", "HSETNX K F V", "HDEL K F F", "HINCRBY K F 2", "HINCRBYFLOAT K F 0.5"],
    *["HGETALL K", "HLEN K", "HMGET K F F", "EXISTS K", "RENAME K K", "COPY K K REPLACE", "SET s V", "DEL K"],
    *["HPEXPIRETIME K FIELDS D", "HEXPIRETIME K FIELDS D"] * 2,
]
REDIS_FORMS = [
    *["HEXPIREAT K T FIELDS D", "HEXPIREAT K T C FIELDS D", "HPEXPIREAT K 4000000000123 C FIELDS D"] * 2,
    *["HPERSIST K FIELDS D", "HEXPIRE K 0 C FIELDS D", "HPEXPIRE K X FIELDS 1 none", "HEXPIREAT K X FIELDS 1 none"],
    *["HTTL K W N none", "HPTTL K W N none", "HPERSIST K W N F", "HEXPIREAT K T W N F", "HEXPIREAT K T C C FIELDS D"],
]
VALKEY_FORMS = [
    *["HSETEX K O EXAT T FIELDS 2 F V F V", "HSETEX K O O FIELDS 1 F V", "HSETEX K EXAT T FIELDS 30 M"] * 2,
    *["HGETEX K EXAT T FIELDS D", "HGETEX K PERSIST FIELDS D", "HGETEX K FIELDS D", "HGETDEL K FIELDS D"],
    *["HGETEX K O W N F", "HGETEX K EX X FIELDS 1 none", "HSETEX K O W N F V", "HGETDEL K FIELDS N F"],
]
CHOICES = {
    "K": ["a", "a", "a", "b", "b", "s"],
    "F": ["", "f", "1", "2", "3", "17", "long" * 50],
    "V": ["1", "-7", "v" * 200],
    "M": [" ".join(f"{number} {number}" for number in range(first, 90, 3)) for first in range(3)],
    "D": ["1 f", "3 1 2 1", f"2 17 {'long' * 50}", *("45 " + " ".join(map(str, range(at, 90, 2))) for at in (0, 1))],
    "T": ["1", "4000000000", "4000000001", "4000000002", "5000000000"],
    "C": ["NX", "XX", "GT", "lt"],
    "O": ["NX", "XX", "FNX", "fxx", "KEEPTTL", "PERSIST"],
    "X": ["-1", "x", "5", "70368744178", "70368744177664", str(2**63 - 1)],
    "W": ["FIELDS", "fields", "FIELD"],
    "N": ["1", "1", "0", "2", "x"],
}


def alone(**options: object) -> tuple[RedisServers, Wire]:
    """Returns a single node with tiny pages, and a client of it."""
    servers = RedisServers(1, **{"limits": TINY_PAGES, "kind": "pinned"} | options)
    return servers, servers.connect(servers.nodes[1])


def hsetex(key: bytes, ttl_ms: int, numbers: range) -> list[bytes]:
    pairs = [b"%d" % number for number in numbers for _ in range(2)]
    return [b"HSETEX", key, b"PX", b"%d" % ttl_ms, b"FIELDS", b"%d" % len(numbers), *pairs]


def pass_ms(servers: RedisServers, time_ms: int) -> None:
    """Advances the clocks without a tick, so that no field is removed."""
    for node in servers.nodes:
        node.clock.advance_ns(time_ms * 10**6)


def stored(servers: RedisServers, key: bytes) -> KeyEntry | None:
    """Returns the leader's record of a key in database 0, even if it has expired."""
    leader = servers.nodes.lead()
    return leader.replica().machine.table.stored(key, leader.engine.metadata.namespaces.by_name["redis-0"].number)


@pytest.mark.parametrize("seed", SEEDS)
def test_random_commands_get_the_replies_of_redis(redis: socket.socket, seed: int) -> None:
    """The commands of Redis 7.4 set, compare and remove TTLs as there, and other commands keep or clear them."""
    comparison = Comparison(redis, alone()[0])
    comparison.check_random(FORMS + REDIS_FORMS, CHOICES, seed=seed, groups=25 if seed < 2 else 300)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(10))
def test_random_commands_get_the_replies_of_valkey(valkey: socket.socket, seed: int) -> None:
    """HGETEX, HSETEX and HGETDEL behave as in Valkey 9, which rounds HEXPIRETIME in another way."""
    forms = [form for form in FORMS if not form.startswith("HEXPIRETIME")] + VALKEY_FORMS
    Comparison(valkey, alone()[0]).check_random(forms, CHOICES, seed=seed, groups=300)


def test_commands_set_keep_and_clear_ttls() -> None:
    """Each command does to a field's TTL what it does in Redis, and the key's own TTL stays apart."""
    _, wire = alone()
    for command, expected in [
        ("HSETEX h EX 100 FIELDS 3 a 1 b 2 c 3", 1),
        ("HSETEX h FNX FIELDS 2 a 9 d 9", 0),
        ("TTL h", -1),
        ("OBJECT ENCODING h", b"listpackex"),
        ("EXPIRE h 500", 1),
        ("HEXPIRE h 50 GT FIELDS 2 a x", [0, -2]),
        ("HPEXPIRE h 50000 LT FIELDS 1 a", [1]),
        ("HINCRBY h a 1", 2),
        ("HSET h b 5", 0),
        ("HSETEX h KEEPTTL FIELDS 1 c 7", 1),
        ("HTTL h FIELDS 4 a b c d", [50, -1, 100, -2]),
        ("HGETEX h PXAT 4000000000123 FIELDS 2 b d", [b"5", None]),
        ("HPEXPIRETIME h FIELDS 1 b", [4_000_000_000_123]),
        ("HPERSIST h FIELDS 2 a a", [1, -1]),
        ("HGETEX h PERSIST FIELDS 1 c", [b"7"]),
        ("HEXPIREAT h 1 NX FIELDS 2 a b", [2, 0]),
        ("TTL h", 500),
        ("HGETDEL h FIELDS 3 a b c", [None, b"5", b"7"]),
        ("EXISTS h", 0),
    ]:
        assert expected == wire.call(command), command


def test_a_hash_that_loses_its_ttls_takes_no_more_space_than_before() -> None:
    """The trees of the TTLs go with the last TTL."""
    servers, wire = alone()
    fields = " ".join(map(str, range(30)))
    before = wire.call(f"HSET h {fields} {fields}"), wire.call("MEMORY USAGE h"), check_pages_of(servers)
    wire.call(f"HEXPIRE h 99 FIELDS 30 {fields}")
    wire.call(f"HPERSIST h FIELDS 30 {fields}")
    assert before == (wire.call("HLEN h"), wire.call("MEMORY USAGE h"), check_pages_of(servers))


@pytest.mark.slow
def test_no_command_sees_a_field_that_has_expired_and_is_still_stored() -> None:
    """A field lives to its last millisecond. Then it is absent at once, for reads at a follower and for writes."""
    servers = RedisServers(limits=replace(TINY_PAGES, collection_page_bytes=300), kind="pinned")
    wire = servers.connect()
    wire.pipeline(hsetex(b"h", 50, range(-60, 100)), "HSET h kept 1", "SADD s h")
    pass_ms(servers, 49)
    assert [b"99", 161, [1]] == wire.pipeline("HGET h 99", "HLEN h", "HPTTL h FIELDS 1 99")
    pass_ms(servers, 1)
    for command, expected in [
        ("HGET h 99", None),
        ("HLEN h", 1),
        ("HGETALL h", [b"kept", b"1"]),
        ("HSCAN h 0 COUNT 999", [b"0", [b"kept", b"1"]]),
        ("HRANDFIELD h", b"kept"),
        ("HRANDFIELD h -2", [b"kept"] * 2),
        ("HTTL h FIELDS 1 99", [-2]),
        ("SORT_RO s BY nosort GET *->99 GET *->kept", [None, b"1"]),
        ("HPERSIST h FIELDS 1 99", [-2]),
        ("HDEL h 99", 0),
        ("HINCRBY h 99 5", 5),
        ("HSET h 98 x", 1),
        ("HSETNX h 97 x", 1),
        ("HTTL h FIELDS 3 97 98 99", [-1] * 3),
        ("COPY h copy", 1),
        ("HLEN copy", 4),
    ]:
        assert expected == wire.call(command), command
    assert length_of_root(stored(servers, b"h").root) > 4
    assert [4, 0] == wire.pipeline("HDEL h kept 97 98 99", "EXISTS h")
    servers.until(lambda: length_of_root(stored(servers, b"copy").root) == 4)
    check_pages_of(servers)


@pytest.mark.slow
def test_reads_do_not_pay_for_the_expired_fields() -> None:
    """They find the few live fields, with and without a TTL, within a limit of work that is too low to read all pages."""
    servers, wire = alone(limits=replace(TINY_PAGES, collection_page_bytes=300, redis_call_work_max=300))
    wire.pipeline("HSET h a 1 b 2", "HSETEX h EX 999 FIELDS 2 c 3 d 4")
    for first in range(0, 1500, 20):
        assert 1 == wire.call(hsetex(b"h", 90_000, range(first, first + 20)))
    pass_ms(servers, 90_000)
    live = [b"a", b"b", b"c", b"d"]
    assert live == sorted(wire.call("HKEYS h")) == sorted(set(wire.call("HRANDFIELD h -99")))
    assert 3 == len(set(wire.call("HRANDFIELD h 3")) & set(live))
    assert [b"OK", [b"1", b"4"]] == wire.pipeline([b"RESTORE", b"copy", b"0", wire.call("DUMP h")], "HMGET copy a d")
    assert length_of_root(stored(servers, b"h").root) > 1400


def test_a_hash_expires_with_its_last_field() -> None:
    """Its key is absent before anything is removed, and a write makes a new key without the old one's TTL."""
    servers, wire = alone()
    wire.pipeline(hsetex(b"h", 20, range(40)), "HPEXPIRE h 50 FIELDS 1 7", "EXPIRE h 99", "COPY h other")
    pass_ms(servers, 49)
    assert [1, [b"7"]] == wire.pipeline("EXISTS h", "HKEYS h")
    pass_ms(servers, 1)
    assert [0, b"none", -2] == [wire.call(command) for command in ("EXISTS h", "TYPE h", "TTL h")]
    assert [[b"0", []], 1, -1] == wire.pipeline("SCAN 0", "HSET h new 1", "TTL h")
    servers.until(lambda: stored(servers, b"other") is None)
    assert 0 == check_pages_of(servers)


@pytest.mark.slow
def test_only_a_read_of_a_due_field_needs_a_log_entry() -> None:
    """Other reads stay at their replica. Concurrent ones share a commit, which changes neither version nor TTL."""
    servers = RedisServers(kind="pinned")
    wire, leader = servers.connect(), servers.nodes.lead()
    wire.pipeline(hsetex(b"h", 50, range(3)), "HSET h kept 1")
    number = leader.engine.metadata.namespaces.by_name["redis-0"].number
    servers.nodes.ask(leader, Touch(b"h", 9000, TtlKind.SLIDING, namespace=number))
    pass_ms(servers, 50)
    machine, before = leader.replica().machine, stored(servers, b"h")
    index, changes = machine.applied_index, machine.namespaces.stats[number].changes
    assert (b"1", index) == (wire.call("HGET h kept"), machine.applied_index)
    read_only = script("return redis.call('hlen', KEYS[1])", "h", command="EVAL_RO")
    assert [None, 1, 1] == servers.together(["HGET h 1"], ["HLEN h"], [read_only])
    after = stored(servers, b"h")
    assert (index + 1, changes) == (machine.applied_index, machine.namespaces.stats[number].changes)
    assert (before.version, before.expiry_ms) == (after.version, after.expiry_ms)


@pytest.mark.slow
def test_a_field_that_a_read_has_missed_does_not_return_after_a_failover() -> None:
    """Only the old leader's clock had reached the expiry."""
    servers = RedisServers(limits=TINY_PAGES, kind="pinned")
    old = servers.nodes.lead()
    wire = servers.connect(old)
    wire.pipeline(hsetex(b"h", 50_000, range(40)), "HSET h kept 1")
    old.replica().clock._base_ms += 60_000
    assert wire.call("HGET h 9") is None
    old.crash()
    assert [None, 1] == servers.connect(servers.nodes.lead()).pipeline("HGET h 9", "HLEN h")


def test_a_write_that_has_seen_a_field_alive_does_not_revive_it() -> None:
    """HPERSIST runs before the expiry and is delayed. A read that misses the field meanwhile must wait for it."""
    servers = RedisServers(kind="pinned")
    leader = servers.nodes.lead()
    writer, reader, executor = servers.connect(leader), servers.connect(), servers.by_node[leader]._executor
    writer.pipeline("HSETEX h PX 50 FIELDS 1 f v", "HSET h kept 1")
    writer.send("HPERSIST h FIELDS 1 f")
    while not executor._scheduler.queues:
        leader.scheduler.step()
    servers.nodes.isolate(leader)
    servers.nodes.run()
    pass_ms(servers, 60)
    servers.nodes.heal()
    assert (b"v", [[1]]) == (reader.call("HGET h f"), writer.replies(1))


def test_a_late_attempt_gets_no_reply_mixed_up_with_a_read() -> None:
    """A read that expires a field shares its batch with the first attempt of a write whose retry has committed."""
    servers = RedisServers(kind="pinned")
    wire, reader, nodes = servers.connect(), servers.connect(), servers.nodes
    wire.pipeline("HSETEX h PX 5000 FIELDS 1 f v", "HSET h kept 1")
    nodes.hold_calls = lambda call: call.kind == LEADER_CALL.number and not nodes.held
    assert 1 == wire.call("RPUSH list a")
    (late,), nodes.held = nodes.held, []
    pass_ms(servers, 5000)
    executor, replies = servers.by_node[nodes.lead()]._executor, []
    call = decode_leader_call(late.payload, nodes.lead().clock.monotonic_ns())
    executor.expire_fields(replace(call, stamp=None, commands=[[b"HGET", b"h", b"kept"]]), 1, replies.append)
    executor.start(call, replies.append)
    servers.until(lambda: len(replies) == 2)
    assert [[b"$1\r\n1\r\n"], [b":1\r\n"]] == [decode_leader_result(reply).replies for reply in replies]
    assert 1 == reader.call("LLEN list")


@pytest.mark.slow
@BOTH_KINDS
def test_fields_are_removed_without_a_read_also_on_a_full_disk(kind: str) -> None:
    """That frees their quota, publishes their events and invalidates copies, also under a long key."""
    servers, wire = alone(kind=kind)
    node, long_key = servers.nodes[1], b"long" * 200
    listener, cache = servers.connect(node), CachingWire(servers.connect(node), "BCAST")
    wire.pipeline("HSET h kept 1", [b"HSET", long_key, b"kept", b"1"], "CONFIG SET notify-keyspace-events KA")
    used = wire.call("MEMORY USAGE h")
    wire.pipeline(hsetex(b"h", 600, range(40)), hsetex(long_key, 600, range(3)), hsetex(b"gone", 600, range(3)))
    listener.call("SUBSCRIBE __keyspace@0__:h __keyspace@0__:gone")
    listener.replies(1)
    cache.take()
    node.disk_free = node.settings.storage.disk_free_bytes_min - 1
    servers.until(lambda: not node.replica().machine.has_ttls)
    events = sorted((channel[15:], event) for _, channel, event in listener.replies(3))
    assert [(b"gone", b"del"), (b"gone", b"hexpired"), (b"h", b"hexpired")] == events
    assert ({b"h", b"gone", long_key}, used) == (set(cache.take()), wire.call("MEMORY USAGE h"))
    assert wire.call("HEXPIRE h 9 FIELDS 1 kept").startswith("OOM")


@pytest.mark.slow
@pytest.mark.interpreted
def test_many_fields_are_removed_in_bounded_rounds(monkeypatch: pytest.MonkeyPatch) -> None:
    """All rounds fit into one tick, and pause. Large values end a call early."""
    servers, wire = alone(
        limits=replace(TINY_PAGES, collection_page_bytes=900), settings=replace(LONG_DEADLINE, turn_us=0)
    )
    large = [word for number in range(8) for word in (b"%d" % number, bytes(200_000))]
    wire.pipeline(hsetex(b"h", 50, range(1500)), [b"HSETEX", b"large", b"PX", b"50", b"FIELDS", b"8", *large])
    wire.pipeline("HSET h kept 1", "HSET large kept 1")
    lengths, expire = [], CallExecutor.expire_fields

    def note_lengths(*arguments: object) -> None:
        lengths.append([length_of_root(stored(servers, key).root) for key in (b"h", b"large")])
        expire(*arguments)

    monkeypatch.setattr(CallExecutor, "expire_fields", note_lengths)
    servers.tick()
    assert not servers.nodes[1].replica().machine.has_ttls
    removed = [(old[0] - new[0], old[1] - new[1]) for old, new in pairwise(lengths)]
    assert (ROUND_FIELDS_MIN, 2) == tuple(map(max, zip(*removed, strict=True)))
    check_pages_of(servers)


@pytest.mark.parametrize("is_damaged", [False, True])
def test_fields_are_removed_after_their_index_was_stored_or_rebuilt(is_damaged: bool) -> None:
    """The shard knows that it has TTLs even while the index lacks them."""
    servers, wire = alone()
    node = servers.nodes[1]
    wire.pipeline("HSET h kept 1", hsetex(b"h", 900, range(3)), hsetex(b"h", 1_500, range(1, 3)))
    servers.tick()
    checkpoint(servers.nodes, node)
    machine = node.replica().machine
    (key,) = segments(machine.table)
    if is_damaged:
        machine.table.records.set(key, None)
    assert machine.has_ttls
    servers.until(lambda: not machine.has_ttls)
    assert 1 == length_of_root(stored(servers, b"h").root)
    assert is_damaged == ("expiry_index_damaged" in node.observer.names())


@pytest.mark.slow
def test_removal_keeps_up_with_large_writes() -> None:
    """Each write gives more fields a TTL than a round of the least size removes, and the expired ones do not pile up."""
    servers, wire = alone(limits=LimitsSection())
    node, count = servers.nodes[1], 4 * ROUND_FIELDS_MIN
    wire.pipeline("HSET h kept 1", hsetex(b"h", 1, range(-2 * count, 0)))
    pass_ms(servers, 1)
    for step in range(8):
        node.engine.caching.expiry.tick()
        wire.received.clear()
        wire.send(hsetex(b"h", 1, range(step * count, (step + 1) * count)))
        while not wire.received:
            node.scheduler.step()
        pass_ms(servers, 1)
    assert length_of_root(stored(servers, b"h").root) < 4 * count


@pytest.mark.slow
@pytest.mark.parametrize("seed", [pytest.param(0, marks=pytest.mark.long), 1])
def test_random_commands_agree_with_a_model_while_time_passes(seed: int) -> None:
    """Reads and writes see exactly the unexpired fields, whether the others are removed in the background or not."""
    servers, wire = alone()
    draw, clock, model = random.Random(seed), servers.nodes[1].clock, {}
    for step in range(200):
        if seed and draw.random() < 0.1:
            servers.tick()
        pass_ms(servers, draw.choice([0, 1, 10]))
        now_ms, ttl_ms, first = clock.monotonic_ns() // 10**6, draw.choice([1, 20, 300]), draw.randrange(60)
        model = {field: end_ms for field, end_ms in model.items() if end_ms > now_ms}
        match draw.randrange(5):
            case 0:
                wire.call(hsetex(b"h", ttl_ms, range(first, first + 30)))
                model |= dict.fromkeys(range(first, first + 30), now_ms + ttl_ms)
            case 1:
                assert int(first not in model) == wire.call(f"HSET h {first} v"), step
                model[first] = 1 << 60
            case 2:
                assert int(model.pop(first, None) is not None) == wire.call(f"HDEL h {first}"), step
            case 3:
                assert (sorted(model), int(bool(model))) == (
                    sorted(map(int, wire.call("HKEYS h"))),
                    wire.call("EXISTS h"),
                )
            case _:
                chosen = set(map(int, wire.call("HRANDFIELD h 5")))
                assert (len(model), min(5, len(model))) == (wire.call("HLEN h"), len(chosen & set(model))), step
    check_pages_of(servers)


@pytest.mark.slow
def test_ttls_outlast_a_restart_and_a_wrong_clock() -> None:
    """A leader that has rebuilt its index, and whose wall clock is a day ahead, removes the field at its time."""
    servers = RedisServers(kind="pinned")
    node = next(each for each in servers.nodes if not each.leads())
    servers.connect().pipeline("HSETEX h EX 12 FIELDS 1 f v", "HSET h kept 1")
    end_ns = servers.nodes.lead().clock.monotonic_ns() + 12 * 10**9
    witness = servers.nodes.lead().clock
    servers.nodes.tick(2)
    node.engine.storage.checkpointer.begin(node.replica())
    servers.nodes.tick(12)
    node.crash()
    node.clock.jump_wall_ms(86_400_000)
    node.start()
    servers.attach(node)
    servers.nodes.until(servers.nodes.caught_up, "the restart")
    servers.nodes.make_leader(node)
    servers.until(lambda: length_of_root(stored(servers, b"h").root) == 1)
    assert 0 <= witness.monotonic_ns() - end_ns <= 300 * 10**6


@pytest.mark.slow
def test_ttls_outlast_a_split() -> None:
    """The child keeps the time that is left, and removes the fields."""
    servers = SplitServers(kind="pinned", limits=TINY_PAGES)
    wire, clock = servers.connect(), servers.nodes[1].clock
    wire.pipeline(hsetex(b"h", 20_000, range(40)), "HSET h kept 1")
    end_ms = clock.monotonic_ns() // 10**6 + 20_000
    servers.split()
    (left_ms,) = wire.call("HPTTL h FIELDS 1 7")
    assert 0 <= left_ms - (end_ms - clock.monotonic_ns() // 10**6) <= 500
    servers.until(lambda: wire.call("MEMORY USAGE h") < 400)
    assert clock.monotonic_ns() // 10**6 >= end_ms


@pytest.mark.slow
@pytest.mark.parametrize("jump_ms", [86_400_000, -86_400_000])
def test_a_copied_field_keeps_its_ttl_after_the_wall_clocks_were_set(jump_ms: int) -> None:
    """Its Unix time of expiry moves as that of a key does. DUMP, export and conversion all copy that time."""
    servers, wire = alone()
    wire.pipeline("HSETEX h EX 3600 FIELDS 1 f v", "SET k v EX 3600")
    before_ms = wire.call("PEXPIRETIME k")
    servers.nodes[1].clock.jump_wall_ms(jump_ms)
    servers.until(lambda: abs(wire.call("PEXPIRETIME k") - before_ms) > 1000)
    assert [pytest.approx(wire.call("PEXPIRETIME k"), abs=5)] == wire.call("HPEXPIRETIME h FIELDS 1 f")
    wire.call([b"RESTORE", b"copy", b"0", wire.call("DUMP h")])
    assert wire.call("HPTTL h FIELDS 1 f") == wire.call("HPTTL copy FIELDS 1 f")
