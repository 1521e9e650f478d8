"""The hand-written decoder reads the same as protobuf, and leaves every message that it does not know to protobuf."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcache.gateway.grpc.kv.fast_decode import fast_decode_get, fast_decode_put, fast_decode_put_batch
from raftcache.model.ids import NO_USER
from raftcache.statemachine.operations import SessionStamp
from raftcache.v1 import kv_pb2, types_pb2

NUMBERS = st.integers(1, 2**64 - 1)
STAMPS = st.builds(SessionStamp, NUMBERS, NUMBERS, NUMBERS)
KEYS = st.binary(min_size=1, max_size=200)
VALUES = st.binary(max_size=300)
TTLS = st.sampled_from([0, 0, 1, 60_000])
SIZES = st.sampled_from([1, 1, 1, 2, 127, 128, 300])


def message_of(key: bytes, value: bytes, ttl_ms: int, stamp: SessionStamp | None) -> kv_pb2.PutRequest:
    put = kv_pb2.PutRequest(key=key, value=value, ttl_ms=ttl_ms or None)
    if stamp is not None:
        sent = types_pb2.SessionStamp(session=stamp.session, sequence=stamp.sequence, first_unacked=stamp.first_unacked)
        put.stamp.CopyFrom(sent)
    return put


def batch_of(puts: list[kv_pb2.PutRequest]) -> bytes:
    data: bytes = kv_pb2.BatchRequest(operations=[kv_pb2.Operation(put=put) for put in puts]).SerializeToString()
    return data


@given(KEYS, VALUES, st.none() | STAMPS)
def test_a_put_is_read_as_it_was_written(key: bytes, value: bytes, stamp: SessionStamp | None) -> None:
    """A put is decoded correctly with and without a session stamp, whatever the stamp's numbers are."""
    for ttl_ms in (0, 60_000) if value else (0,):
        assert (key, value, ttl_ms, stamp) == fast_decode_put(message_of(key, value, ttl_ms, stamp).SerializeToString())


@pytest.mark.slow
@given(st.lists(st.tuples(SIZES, SIZES | st.just(0), st.binary(min_size=1, max_size=4)), min_size=1), st.data())
def test_a_batch_is_read_as_it_was_written(sizes: list[tuple[int, int, bytes]], data: st.DataObject) -> None:
    """A batch is decoded correctly whether its puts have equal or different sizes."""
    keys = [(fill * key)[:key] for key, _, fill in sizes]
    values = [(fill * value)[:value] for _, value, fill in sizes]
    stamps = data.draw(st.just([]) | st.lists(STAMPS, min_size=len(sizes), max_size=len(sizes)))
    puts = [
        message_of(key, value, 0, stamps[at] if stamps else None)
        for at, (key, value) in enumerate(zip(keys, values, strict=True))
    ]
    found = fast_decode_put_batch(batch_of(puts))
    assert found is not None
    assert (keys, values, stamps or [None] * len(keys)) == (
        found.keys,
        found.values,
        [found.stamp(at, NO_USER) for at in range(len(keys))],
    )


def assert_not_misread(sent: bytes) -> bool:
    """Asserts that the decoders return None or what protobuf reads. Returns whether any put of a batch was decoded."""
    if put := fast_decode_put(sent[4:]):
        assert message_of(*put) == kv_pb2.PutRequest.FromString(sent[4:])
    found = fast_decode_put_batch(sent)
    if found is None:
        return False
    puts = [
        message_of(key, value, found.ttl_ms, found.stamp(at, NO_USER))
        for at, (key, value) in enumerate(zip(found.keys, found.values, strict=True))
    ]
    assert puts == [operation.put for operation in kv_pb2.BatchRequest.FromString(sent).operations]
    return bool(puts)


@given(st.lists(st.builds(message_of, KEYS, VALUES, TTLS, st.none() | STAMPS), min_size=1, max_size=4), st.data())
def test_other_bytes_are_never_misread(puts: list[kv_pb2.PutRequest], data: st.DataObject) -> None:
    """For changed, truncated or extended bytes the decoder returns None or what protobuf reads."""
    sent = bytearray(batch_of(puts))
    at = data.draw(st.integers(0, len(sent) - 1))
    change = data.draw(st.integers(0, 2))
    if change == 0:
        sent[at] = data.draw(st.integers(0, 255))
    elif change == 1:
        del sent[at:]
    else:
        sent[at:at] = data.draw(st.binary(min_size=1, max_size=3))
    assert_not_misread(bytes(sent))


def test_no_changed_byte_is_misread() -> None:
    """Most random changes are rejected, so this test tries them all, to reach those that are decoded."""
    sent = batch_of([message_of(b"key", b"value", 300, SessionStamp(300, 2, 1))] * 2)
    changed = [sent[:at] + bytes([byte]) + sent[at + 1 :] for at in range(len(sent)) for byte in range(256)]
    assert sum(map(assert_not_misread, changed)) > 1000


def test_put_that_resembles_the_one_before_is_never_misread() -> None:
    """The decoder reuses the layout of the put before: each tag and length counts, and so does the end of the data."""
    one = batch_of([message_of(b"key", b"value", 0, None)])
    changed = [one[:at] + bytes([one[at] ^ (1 << bit)]) + one[at + 1 :] for at in range(len(one)) for bit in range(8)]
    cut = [one[:at] for at in range(len(one))]
    for second in changed + cut:
        found = fast_decode_put_batch(one + second)
        if found is not None:
            puts = [message_of(key, value, 0, None) for key, value in zip(found.keys, found.values, strict=True)]
            assert one + second == batch_of(puts)


@pytest.mark.parametrize("before", [b"", batch_of([message_of(b"k", b"", 0, None)])])
def test_a_batch_that_begins_with_any_byte_is_read_to_its_end(before: bytes) -> None:
    """One byte 0xff was once read as an endless number of empty puts, and the node hung."""
    for byte in range(256):
        assert fast_decode_put_batch(before + bytes([byte])) is None
        assert fast_decode_put_batch(before + bytes([byte]) * 7) is None


@given(KEYS, st.integers(0, 3))
def test_a_get_is_read_as_it_was_written(key: bytes, consistency: int) -> None:
    """A plain get is decoded by hand, and a get with any other field is left to protobuf."""
    message = kv_pb2.GetRequest(key=key, consistency=consistency)  # type: ignore[arg-type]
    assert (None if consistency else key) == fast_decode_get(message.SerializeToString())
    assert fast_decode_get(message.SerializeToString()[:-1]) is None
