"""Operations, batches and results round-trip through their encoding, and malformed bytes are refused."""

import struct

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from raftcache import errors
from raftcache.errors import NotLeader, OutcomeUnknown, RaftCacheError, Unavailable, UnsupportedVersion
from raftcache.formats.struct_format import MalformedBytes
from raftcache.model.ids import Revision, Slot, UserId
from raftcache.statemachine.codec import decode_batch, decode_operation, encode_batch, encode_operation, put_run_of
from raftcache.statemachine.model.limits import INTEGER_MAX
from raftcache.statemachine.model.result_codec import decode_outcome, decode_result, encode_outcome, encode_result
from raftcache.statemachine.model.results import TEXT_BYTES_MAX
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.operations import (
    Command,
    CompareAndSwap,
    Delete,
    Failure,
    Increment,
    IncrementResult,
    KeyEntry,
    LeaseScope,
    Operation,
    Put,
    PutMany,
    Requester,
    Result,
    Scan,
    SessionStamp,
    WriteResult,
)
from tests.framework.statemachine.shard import commands_in
from tests.framework.statemachine.strategies import COMMANDS, OPERATIONS, RESULTS, damaged

ENTRY = KeyEntry(b"k", b"v", 2, Revision(3), Revision(5))


@pytest.mark.slow
@given(st.lists(COMMANDS, max_size=6), st.integers(0, INTEGER_MAX))
@example([], INTEGER_MAX)
def test_a_batch_round_trips(commands: list[Command], proposed_ms: int) -> None:
    """Decoding gives back the commands, their slots and stamps, and the time."""
    data = encode_batch(commands, proposed_ms=proposed_ms)
    assert (proposed_ms, commands) == (decode_batch(data)[0], commands_in(data))


def test_a_time_that_leaves_no_space_for_a_ttl_is_refused() -> None:
    """A batch whose time is too large to add a TTL to is refused as malformed."""
    with pytest.raises(MalformedBytes, match="too late to add a TTL"):
        decode_batch(encode_batch([], proposed_ms=INTEGER_MAX + 1))


def test_neighbours_of_one_session_round_trip() -> None:
    """Adjacent puts keep their exact session stamps through encoding, whether or not they are merged into a run."""
    stamps = [(9, 1, 1), (9, 2, 1), (9, 3, 1), (9, 4, 3), (9, 5, 3), (9, 5, 3), (8, 6, 3), (8, 7, 3), (8, 9, 3)]
    commands = [Command(Put(b"k", b"v"), Slot(1), SessionStamp(*stamp)) for stamp in stamps]
    assert commands == commands_in(encode_batch(commands, proposed_ms=1))


def test_puts_by_column_round_trip() -> None:
    """A run of puts between other commands decodes unchanged, and its puts have consecutive stamps."""
    run = put_run_of(PutMany([b"a", b"bb"], [b"", b"1"]), SessionStamp(7, 5, 2))
    batch = [
        Command(Put(b"k", b"v"), slot_of(b"k")),
        run,
        Command(Put(b"k", b"v"), slot_of(b"k"), SessionStamp(7, 7, 2)),
    ]
    data = encode_batch(batch, proposed_ms=3)
    assert (3, batch) == decode_batch(data)
    assert [SessionStamp(7, 5, 2), SessionStamp(7, 6, 2)] == [command.stamp for command in run.commands()]
    assert [slot_of(b"a"), slot_of(b"bb")] == [command.slot for command in run.commands()]


@pytest.mark.slow
@given(OPERATIONS)
def test_an_operation_round_trips(operation: Operation) -> None:
    """Every read and write operation decodes to what was encoded."""
    assert operation == decode_operation(encode_operation(operation))


@pytest.mark.parametrize(
    "operation",
    [
        Scan(b"a"),
        Scan(b"a", b"b"),
        Scan(b"a", keys_only=True),
        Scan(b"a", count_only=True),
        Put(b"a", b"1"),
        Put(b"a", b"1", return_previous=True),
        Delete(b"a"),
        Delete(b"a", return_previous=True),
        CompareAndSwap(b"a", None, b"1"),
        CompareAndSwap(b"a", b"", b"1"),
    ],
)
def test_each_flag_of_an_operation_round_trips(operation: Operation) -> None:
    """An operation with one flag set, or none, decodes with exactly that flag."""
    assert operation == decode_operation(encode_operation(operation))


@pytest.mark.slow
@given(RESULTS)
def test_a_result_round_trips(result: Result) -> None:
    """Every result decodes to what was encoded, including the reserved fields of its entries."""
    assert result == decode_result(encode_result(result))


@pytest.mark.parametrize("succeeded", [True, False])
@pytest.mark.parametrize("deleted", [True, False])
@pytest.mark.parametrize("previous", [None, ENTRY])
@pytest.mark.parametrize("current", [None, ENTRY])
def test_each_flag_of_a_write_result_round_trips(
    succeeded: bool, deleted: bool, previous: KeyEntry | None, current: KeyEntry | None
) -> None:
    """A `WriteResult` decodes unchanged for every combination of its flags and entries."""
    result = WriteResult(Revision(7), succeeded, previous, current, deleted)
    assert result == decode_result(encode_result(result)) == decode_outcome(encode_outcome(result))


@pytest.mark.slow
@given(st.lists(COMMANDS, min_size=1, max_size=3), st.data())
def test_damaged_batches_are_refused_or_are_other_batches(commands: list[Command], draw: st.DataObject) -> None:
    """Damage raises one of two errors, or gives commands that are valid: they can be encoded again."""
    data = damaged(encode_batch(commands, proposed_ms=1), draw)
    try:
        proposed_ms, decoded = decode_batch(data)
    except (MalformedBytes, UnsupportedVersion):
        return
    assert len(commands_in(data)) == len(commands_in(encode_batch(decoded, proposed_ms=proposed_ms)))


@pytest.mark.slow
@given(OPERATIONS, st.data())
def test_damaged_operations_are_refused_or_are_other_operations(operation: Operation, draw: st.DataObject) -> None:
    """A damaged operation is refused, or decodes to one that round-trips."""
    data = damaged(encode_operation(operation), draw)
    try:
        decoded = decode_operation(data)
    except (MalformedBytes, UnsupportedVersion):
        return
    assert decoded == decode_operation(encode_operation(decoded))


@pytest.mark.slow
@given(RESULTS, st.data())
def test_damaged_results_raise_nothing_unexpected(result: Result, draw: st.DataObject) -> None:
    """Decoding a damaged result raises nothing but `MalformedBytes` or `UnsupportedVersion`."""
    data = damaged(encode_result(result), draw)
    for decode in (decode_result, decode_outcome):
        try:
            decode(data)
        except (MalformedBytes, UnsupportedVersion):
            pass


@given(st.binary(max_size=60), st.sampled_from([0, 1, 1, 1, 2, 255]))
def test_random_bytes_raise_nothing_unexpected(data: bytes, version: int) -> None:
    """Decoding random bytes raises nothing but `MalformedBytes` or `UnsupportedVersion`."""
    for noise in (data, bytes([version]) + data, bytes([1]) + bytes(8) + struct.pack(">I", 1) + data):
        for decode in (decode_batch, decode_operation, decode_result, decode_outcome):
            try:
                decode(noise)
            except (MalformedBytes, UnsupportedVersion):
                pass


def test_every_cut_of_a_batch_is_refused() -> None:
    """No prefix of a batch is a batch, and neither is a batch with a byte more."""
    commands = [
        Command(Put(b"key", b"value"), Slot(5), SessionStamp(1, 2, 3)),
        Command(Increment(b"n", namespace=1), Slot(-1)),
        Command(Put(b"key", b""), Slot(5)),
    ]
    data = encode_batch(commands, proposed_ms=9)
    for cut in range(len(data)):
        with pytest.raises(MalformedBytes):
            decode_batch(data[:cut])
    with pytest.raises(MalformedBytes):
        decode_batch(data + b"\0")


def test_newer_versions_are_refused_with_both_versions() -> None:
    """What a newer release wrote is UnsupportedVersion, which says what was found and what is known."""
    with pytest.raises(UnsupportedVersion, match="version 8, but this release supports only versions up to 7"):
        decode_batch(bytes([8]) + encode_batch([], proposed_ms=0)[1:])


@pytest.mark.parametrize("operation", [Increment(b"k", 2**63), Put(b"k", b"", ttl_ms=-1)])
def test_what_fits_no_field_cannot_be_encoded(operation: Put | Increment) -> None:
    """Numbers out of range raise ValueError, alone and in a batch."""
    with pytest.raises(ValueError, match="cannot be encoded"):
        encode_operation(operation)
    with pytest.raises(ValueError, match="cannot be encoded"):
        encode_batch([Command(operation, Slot(0))], proposed_ms=0)


def test_a_result_that_fits_no_field_cannot_be_encoded() -> None:
    """A result with a number that does not fit its field raises `ValueError` instead of being truncated."""
    with pytest.raises(ValueError, match="IncrementResult cannot be encoded"):
        encode_result(IncrementResult(Revision(1), 2**63))


def test_the_bytes_of_a_batch_stay_what_they_are() -> None:
    """Batches of this release are in logs; a change of these bytes needs a new version."""
    commands = [
        Command(Put(b"k", b"v"), Slot(0x1234), SessionStamp(1, 2, 3, UserId(4))),
        Command(
            Put(b"k", b"", namespace=1, ttl_ms=2, lease=3, requester=Requester(UserId(8), LeaseScope.ALL)), Slot(-1)
        ),
    ]
    expected = (
        "07" "0000000000000005" "00000002" "0000000000000006" "0000000000000007" "0000000000000008"
        "01" "80" "1234" "00000001" "00000001"
        "0000000000000001" "0000000000000002" "0000000000000003" "00000004" "6b" "76"
        "01" "40" "ffff" "00000000" "00000010"
        "9a" "01" "c4016b" "c400" "90" "c2" "02" "03" "01" "00" "920802"
    )  # fmt: skip
    assert expected == encode_batch(commands, proposed_ms=5, time_of_day=(6, 7), namespaces_epoch=8).hex()


def error_classes() -> list[type[RaftCacheError]]:
    found = [each for each in vars(errors).values() if isinstance(each, type) and issubclass(each, RaftCacheError)]
    return [each for each in found if each is not errors.TooLarge]


@pytest.mark.slow
@pytest.mark.parametrize("kind", error_classes())
def test_errors_travel_between_nodes(kind: type[RaftCacheError]) -> None:
    """Class, message and metadata of every error survive."""
    error = kind("what happened", metadata={"shard": "3", "a": ""})
    decoded = decode_outcome(encode_outcome(error))
    assert kind is type(decoded)
    assert isinstance(decoded, RaftCacheError)
    assert ("what happened", error.metadata) == (decoded.message, decoded.metadata)


def test_every_reason_belongs_to_one_class() -> None:
    """No two error classes share a reason and a case, so an error always decodes to its own class."""
    reasons = [(kind.reason, kind.case) for kind in error_classes()]
    assert sorted(set(reasons)) == sorted(reasons)


@pytest.mark.parametrize(("definite", "expected"), [(True, Unavailable), (False, OutcomeUnknown)])
def test_an_unknown_reason_keeps_whether_it_is_definite(definite: bool, expected: type[RaftCacheError]) -> None:
    """An error with an unknown reason decodes to `Unavailable` if it is definite, and to `OutcomeUnknown` if not."""

    class Later(RaftCacheError):
        reason = "LATER"

    Later.definite = definite
    decoded = decode_outcome(encode_outcome(Later("words")))
    assert expected is type(decoded)
    assert str(decoded) == "LATER: words"


def test_an_error_is_no_result() -> None:
    """`decode_result` refuses an encoded error as malformed."""
    with pytest.raises(MalformedBytes, match="NOT_LEADER"):
        decode_result(encode_outcome(NotLeader("elsewhere")))


def test_long_messages_are_cut_between_characters() -> None:
    """A message of any length travels, cut, and as valid text."""
    decoded = decode_result(encode_result(Failure("X", "é" * 70_000)))
    assert "é" * (TEXT_BYTES_MAX // 2) == decoded.message
    error = decode_outcome(encode_outcome(NotLeader("x" + "é" * 70_000, metadata={"name": "\udc80"})))
    assert ("x" + "é" * (TEXT_BYTES_MAX // 2 - 1), {"name": "\\udc80"}) == (error.message, error.metadata)
