"""Small hashes and sets keep their order and are scanned at once, although they need several pages."""

import random
import socket
import struct

import pytest

from raftcache.recovery.collection_check import check_collections
from raftcache.statemachine.collections.collection import new_collection
from raftcache.statemachine.collections.field_map import FieldMap
from raftcache.statemachine.model.results import ValueType
from tests.framework.gateway.redis_comparison import SEEDS, TINY_PAGES, Comparison, check_pages_of
from tests.framework.gateway.redis_servers import RedisServers
from tests.framework.statemachine.collections import StoredCollection


@pytest.mark.slow
def test_a_small_collection_keeps_the_order_of_insertion() -> None:
    """The order survives a copy and a new leader. One more element than Redis' limit ends the scan in one reply."""
    servers = RedisServers(kind="pinned")
    wire, names = servers.connect(), [b"%050d" % -number for number in range(1, 514)]
    wire.call([b"SADD", b"s", *names[:128]])
    wire.call([b"HSET", b"h", *(each for name in names[:512] for each in (name, b"v"))])
    wire.pipeline([b"HDEL", b"h", names[0]], [b"HSET", b"h", names[0], b"v", names[1], b"w"], "COPY h copy")
    servers.nodes.lead().crash()
    fields = [*names[1:512], names[0]]
    assert [names[:128], [b"0", names[:128]], fields, [b"0", fields]] == wire.pipeline(
        "SMEMBERS s", "SSCAN s 0", "HKEYS copy", "HSCAN h 0 NOVALUES"
    )
    wire.pipeline([b"SADD", b"s", names[128]], [b"HSET", b"h", names[512], b"v"])
    assert [10, 10] == [len(reply[1]) for reply in wire.pipeline("SSCAN s 0", "HSCAN h 0 NOVALUES")]


@pytest.mark.interpreted
def test_the_order_outlasts_the_highest_number() -> None:
    """A hash whose fields come and go reaches the end of the numbers of insertion, and is then numbered anew."""
    fields = FieldMap(new_collection(ValueType.HASH, bytes(16), StoredCollection(ValueType.HASH, 64), 64))
    names, tree = [b"field %d" % number for number in range(30)], fields.collection.trees[0]
    for name in names[:20]:
        fields.put(name, b"")
    tree.insertion_order = struct.pack(
        ">21H", *(number + 0xFFFF - 22 for number in struct.unpack(">21H", tree.insertion_order))
    )
    for name in names[20:]:
        fields.put(name, b"")
    assert [names] == [chunk for chunk, _ in fields.chunks()]


@pytest.mark.parametrize("seed", SEEDS[:6])
def test_order_and_scans_are_those_of_redis(redis: socket.socket, seed: int) -> None:
    """Collections grow into pages and shrink into their root again."""
    both, draw = Comparison(redis, RedisServers(1, limits=TINY_PAGES, kind="pinned")), random.Random(seed)
    for _ in range(25 if seed < 2 else 500):
        names = " ".join(f"m{draw.randrange(14)}" for _ in range(draw.choice([2, 2, 6, 30])))
        writes = draw.choice([[f"HSET h {names}", f"SADD s {names}"], [f"HDEL h {names}", f"SREM s {names}"]])
        both.check(*writes, "HGETALL h", "HSCAN h 0 COUNT 1", "SMEMBERS s", "SSCAN s 0 COUNT 1 MATCH *1*")
    check_pages_of(both.wire.servers)


def _elements(form: str, count: int) -> str:
    return " ".join(form.format(number) for number in range(count))


ENCODINGS = {
    "SET k -12": b"int",
    "SET k 012": b"embstr",
    f"SET k {'x' * 45}": b"raw",
    f"RPUSH k {_elements('e{}', 200)}": b"listpack",
    f"RPUSH k {'x' * 9000} y": b"quicklist",
    f"HSET k {_elements('f{} v', 512)}": b"listpack",
    f"HSET k {_elements('f{} v', 513)}": b"hashtable",
    f"HSET k f {'x' * 65}": b"hashtable",
    f"SADD k {_elements('{}', 512)}": b"intset",
    "SADD k 1 x": b"listpack",
    f"SADD k {_elements('m{}', 129)}": b"hashtable",
    f"ZADD k 1 {'x' * 64}": b"listpack",
    f"ZADD k {_elements('1 m{}', 129)}": b"skiplist",
    "XADD k 1 f v": b"stream",
    "DEL k": None,
}


@pytest.mark.slow
def test_the_encoding_follows_from_the_content() -> None:
    """Each of Redis' limits changes the reply of OBJECT ENCODING."""
    servers = RedisServers(1)
    wire = servers.connect(servers.nodes[1])
    assert ENCODINGS == {write: wire.pipeline("DEL k", write, "OBJECT ENCODING k")[2] for write in ENCODINGS}


@pytest.mark.slow
def test_encodings_are_those_of_redis(redis: socket.socket) -> None:
    """Redis gives a new key the same encoding."""
    both = Comparison(redis)
    for write in ENCODINGS:
        both.check("DEL k", write, "OBJECT ENCODING k")


def test_the_offline_check_accepts_a_small_hash_with_pages() -> None:
    """Its root also holds the order of insertion."""
    servers = RedisServers(1)
    servers.connect(servers.nodes[1]).call("HSET h " + " ".join(f"field{number} {'v' * 50}" for number in range(60)))
    assert [] == check_collections(servers.nodes[1].replica().machine.table)
