"""No entry, whatever its bytes, makes one replica do what another does not.

Declared: bytes that are no batch stop the replica with `Corruption`, a newer batch with `UnsupportedVersion`, both
before anything is changed. Whatever decodes is applied or refused command by command, and nothing else is raised.
"""

import struct

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftcache.config.settings import LimitsSection
from raftcache.errors import Corruption, UnsupportedVersion
from raftcache.statemachine.codec import BATCH_VERSION, encode_batch
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.operations import Command, Failure, OptimisticCommit, Put
from tests.framework.fakes.records import MemoryRecords
from tests.framework.properties import scaled
from tests.framework.statemachine.shard import Shard
from tests.framework.statemachine.strategies import COMMANDS, damaged


def prepared() -> Shard:
    shard = Shard()
    shard.open()
    shard.run(Put(b"a", b"1"), Put(b"b", b"x"))
    shard.machine.flush()
    shard.records.flush()
    return shard


def contents(records: MemoryRecords) -> list[tuple[bytes, bytes]]:
    return list(records.scan(b"", None))


def outcome(data: bytes) -> object:
    """What an entry does to a shard: its results and records, or its error and untouched records."""
    shard = prepared()
    before = contents(shard.records)
    try:
        results = shard.apply(data)
    except (Corruption, UnsupportedVersion) as error:
        assert before == contents(shard.records)
        with pytest.raises(AssertionError, match="half applied"):
            shard.run()
        return type(error)
    shard.assert_verified()
    return results, contents(shard.records)


@given(st.binary(max_size=80), st.sampled_from([None, 0, 1, 1, 1, 2]))
@settings(max_examples=scaled(60))
def test_random_bytes_stop_or_apply_alike_on_every_replica(data: bytes, version: int | None) -> None:
    """An entry of random bytes has one of the declared outcomes, and the same one on two replicas."""
    if version is not None:
        data = struct.pack(">BQI", version, 5, 1) + data
    assert outcome(data) == outcome(data)


@pytest.mark.slow
@given(st.lists(COMMANDS, min_size=1, max_size=4), st.data())
@settings(max_examples=scaled(60))
def test_damaged_and_invalid_batches_stop_or_apply_alike(commands: list[Command], draw: st.DataObject) -> None:
    """A batch of arbitrary commands, intact or damaged, has one of the declared outcomes, and the same one on two
    replicas.
    """
    data = encode_batch(commands, proposed_ms=draw.draw(st.integers(0, 2**64 - 1)))
    for entry in (data, damaged(data, draw)):
        assert outcome(entry) == outcome(entry)


def test_misrouted_command_without_keys_is_refused() -> None:
    """A command for the wrong slot is refused even if it has no key that the error could name."""
    command = Command(OptimisticCommit(slot_of(b"a"), [], [], []), slot_of(b"b"))
    (result,) = prepared().apply(encode_batch([command], proposed_ms=0))
    assert isinstance(result, Failure)
    assert "another slot" in result.message


def test_a_batch_with_too_large_a_time_stops_the_replica() -> None:
    """A batch whose time is too large for any expiry raises `Corruption`."""
    command = Command(Put(b"a", b"2", ttl_ms=1), slot_of(b"a"))
    assert Corruption is outcome(encode_batch([command], proposed_ms=2**64 - 1))


def test_an_undecodable_batch_stops_the_replica() -> None:
    """An undecodable entry raises `Corruption` with its position and changes nothing, because skipping it would let
    replicas diverge.
    """
    shard = prepared()
    with pytest.raises(Corruption, match=r"index 4, term 1 of shard 7 cannot be decoded"):
        shard.apply(b"\1no batch")
    # The next start finds the state before the entry, and can apply what a better release makes of it.
    shard.records.rollback()
    machine = StateMachine(shard.records, LimitsSection())
    assert (3, 2) == (machine.applied_index, machine.revision)


def test_a_newer_batch_stops_the_replica_until_it_is_upgraded() -> None:
    """A mixed cluster's old node halts at the first command it does not know, and changes nothing."""
    newer = bytes([BATCH_VERSION + 1]) + encode_batch([Command(Put(b"a", b"2"), slot_of(b"a"))], proposed_ms=0)[1:]
    assert UnsupportedVersion is outcome(newer)
