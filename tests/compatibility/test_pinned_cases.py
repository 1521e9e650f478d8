"""Cases on which nodes must agree, and which the recorded log and messages lack.

The expected values are those of release 0.5.0. A change that makes a test here fail needs a feature level.
"""

from hashlib import sha256
from itertools import product

from raftcache.redis.runtime.leader_call import AbsenceTag
from raftcache.statemachine.codec import decode_batch, encode_batch
from raftcache.statemachine.model.result_codec import encode_cached_result
from raftcache.statemachine.model.ttl import TtlKind
from raftcache.statemachine.operations import (
    Append,
    Command,
    CompareAndSwap,
    Delete,
    Increment,
    Put,
    SessionStamp,
    Touch,
)
from tests.framework.statemachine.shard import Shard

WRITES = [
    Put(b"k", b"1", ttl_ms=9_000),
    Put(b"k", b"text", ttl_kind=TtlKind.KEEP, return_previous=True),
    Append(b"k", b"2", ttl_ms=8_000, value_bytes_max=4),
    Increment(b"k", 1, ttl_ms=7_000, maximum=2),
    Increment(b"k", -2, initial=5, minimum=0),
    CompareAndSwap(b"k", b"1", b"3"),
    Touch(b"k", 6_000, TtlKind.SLIDING, return_entry=True),
    Delete(b"k", return_previous=True),
]


def test_each_pair_of_writes_to_a_key_is_applied_alike() -> None:
    """The recorded log mostly writes to absent keys, and reaches no bound."""
    shard, digest = Shard(), sha256()
    for pair in product(WRITES, repeat=2):
        digest.update(b"".join(map(encode_cached_result, shard.run(Delete(b"k"), *pair))))
        digest.update(b"%d" % shard.machine.state_hash)
    assert "b874bc0ef0610efe" == digest.hexdigest()[:16]


def test_the_tag_of_an_absent_key_is_read_and_written_alike() -> None:
    """One node writes it at WATCH, and another reads it at EXEC."""
    tag = AbsenceTag(revision=1, namespace=2, namespaces_epoch=3)
    assert ("1 2 3", tag) == (tag.text(), AbsenceTag.parse(b"+1 2 3\r\n"))


def test_a_write_with_a_predecessor_is_logged_alike() -> None:
    """It has a flag and a field of its own."""
    commands = [Command(Put(b"k", b"v"), 5, SessionStamp(1, 4, 2, after=3))]
    entry = bytes.fromhex(
        "07000000000000000000000001000000000000000000000000000000003fffffffffffffff01d00005000000"
        "00000000170000000000000001000000000000000400000000000000020000000000000000000000030000000000000000000000000000000001000000016b76"
    )
    assert (entry, (0, commands)) == (encode_batch(commands, proposed_ms=0), decode_batch(entry))
