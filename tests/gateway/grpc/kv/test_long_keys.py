"""Scans, counts and range deletes over long keys, of which many agree in the part that is stored as it is."""

from random import Random

import pytest

from raftcache.statemachine.model.long_keys import PLAIN_KEY_BYTES_MAX
from raftcache.v1 import kv_pb2
from tests.framework.gateway.caller import Caller, keys_in, pages_of
from tests.framework.gateway.memory_node import MemoryNode

STEM = b"k" * (PLAIN_KEY_BYTES_MAX - 2)


@pytest.mark.slow
def test_a_range_has_exactly_its_keys() -> None:
    """With any bounds and page size, each key of the range is listed, counted and deleted once, and no other is."""
    random, caller = Random(2), Caller(MemoryNode(shards=3))

    def draw() -> bytes:
        return STEM + bytes(random.choices(b"\0a\xff", k=random.randrange(7)))

    keys: set[bytes] = set()
    for _ in range(25):
        while len(keys) < 50:
            keys.add(key := draw())
            caller.put(key, b"v")
        lo, hi = sorted([draw(), draw()])
        fields = {"lo": lo, "hi": random.choice([hi, hi, hi, b""]), "limit": random.choice([1, 3, 40])}
        expected = sorted(key for key in keys if lo <= key and (not fields["hi"] or key < hi))
        listed = keys_in(pages_of(caller, **fields))
        assert expected == sorted(listed)
        assert [key[:PLAIN_KEY_BYTES_MAX] for key in expected] == [key[:PLAIN_KEY_BYTES_MAX] for key in listed]
        assert len(expected) == sum(page.count for page in pages_of(caller, count_only=True, **fields))
        step = caller.reply("DeleteRange", kv_pb2.DeleteRangeRequest(**fields))
        while step.next_token:
            step = caller.reply("DeleteRange", kv_pb2.DeleteRangeRequest(token=step.next_token, **fields))
        keys.difference_update(expected)
        assert sorted(keys) == sorted(keys_in(pages_of(caller)))


def test_the_longest_key_is_written_read_and_drawn() -> None:
    """It comes back whole, and with one byte more it is absent."""
    caller, key = Caller(MemoryNode(shards=2)), b"k" * 65_536
    caller.put(key, b"v")
    assert key == caller.reply("Get", kv_pb2.GetRequest(key=key)).entry.key
    assert key == caller.reply("RandomKey", kv_pb2.RandomKeyRequest()).key
    assert [key] == keys_in(pages_of(caller, lo=key, hi=key + b"\0"))
    assert not caller.reply("Get", kv_pb2.GetRequest(key=key + b"k")).HasField("entry")
