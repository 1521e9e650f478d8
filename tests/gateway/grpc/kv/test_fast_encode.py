"""The hand-written encoder produces exactly the bytes that protobuf produces."""

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from raftcache.gateway.grpc.kv.convert import CONVERTERS, fill_header
from raftcache.gateway.grpc.kv.fast_encode import encode_put_results, fast_encode_response, varint
from raftcache.gateway.routes import LeaderHint
from raftcache.model.ids import Index, Revision, ShardId
from raftcache.shard.request import Reply
from raftcache.statemachine.operations import (
    Delete,
    Get,
    GetResult,
    KeyEntry,
    Operation,
    Put,
    PutManyResult,
    WriteResult,
)
from raftcache.v1 import kv_pb2
from tests.framework.properties import CHARACTERS

NUMBERS = st.one_of(st.sampled_from([0, 1, 127, 128, 16_383, 16_384, 2**63, 2**64 - 1]), st.integers(0, 2**64 - 1))
ENTRIES = st.builds(
    KeyEntry,
    key=st.binary(min_size=1, max_size=300),
    value=st.binary(max_size=300),
    version=NUMBERS,
    create_revision=NUMBERS,
    mod_revision=NUMBERS,
    lease=NUMBERS,
    expiry_ms=NUMBERS,
)
ENTRY = KeyEntry(b"key", b"", 1, Revision(1), Revision(1))
RESULTS = st.one_of(
    st.tuples(st.just(Get(b"key")), st.builds(GetResult, NUMBERS, st.none() | ENTRIES)),
    st.tuples(st.just(Put(b"key", b"")), st.builds(WriteResult, NUMBERS, st.booleans())),
)
REPLIES = st.tuples(
    RESULTS,
    st.integers(0, 2**32 - 1),
    NUMBERS,
    NUMBERS,
    st.none() | st.builds(LeaderHint, st.text(CHARACTERS), NUMBERS),
)


def by_the_library(operation: Operation, reply: Reply, hint: LeaderHint | None) -> bytes:
    """The same reply, its message filled and serialised."""
    translation = next(each for each in CONVERTERS if each.operation is type(operation))
    message = translation.response()
    result = reply.result
    assert isinstance(result, (GetResult, WriteResult))
    fill_header(message.header, reply, result.revision, lambda _: hint)
    translation.fill(message, operation, result)
    data: bytes = message.SerializeToString()
    return data


@given(REPLIES)
@example(((Get(b"key"), GetResult(Revision(0), ENTRY)), 0, 0, 0, LeaderHint("", 0)))
def test_a_reply_is_what_the_library_writes(
    drawn: tuple[tuple[Operation, GetResult | WriteResult], int, int, int, LeaderHint | None],
) -> None:
    """A reply is encoded as protobuf does it, for present and absent fields and for every varint length."""
    (operation, result), shard, index, age_ms, hint = drawn
    reply = Reply(None, result, ShardId(shard), Index(index), age_ms)
    assert by_the_library(operation, reply, hint) == fast_encode_response(operation, reply, lambda _: hint)


@given(
    st.integers(0, 2**32 - 1),
    NUMBERS,
    st.integers(1, 2**40),
    st.integers(1, 300),
    st.none() | st.builds(LeaderHint, st.text(CHARACTERS), NUMBERS),
)
@example(1, 1, 100, 200, None)
@example(1, 1, 16_380, 10, None)
def test_results_of_a_batch_are_what_the_library_writes(
    shard: int, index: int, first: int, count: int, hint: LeaderHint | None
) -> None:
    """Batch results are encoded as protobuf does it, also where the revision's varint grows by a byte."""
    response = kv_pb2.BatchResponse()
    reply = Reply(None, PutManyResult(Revision(first + count - 1), count), ShardId(shard), Index(index))
    revisions = range(first, first + count)
    for revision in revisions:
        put = response.results.add().put
        fill_header(put.header, reply, revision, lambda _: hint)
        put.succeeded = True
    assert response.SerializeToString() == b"".join(encode_put_results(reply, revisions, hint))


@pytest.mark.parametrize(
    ("operation", "result"),
    [
        (Put(b"key", b"value"), WriteResult(Revision(1), previous=ENTRY)),
        (Put(b"key", b"value"), WriteResult(Revision(1), succeeded=False, current=ENTRY)),
        (Delete(b"key"), WriteResult(Revision(1), deleted=True)),
        (Put(b"key", b"value"), GetResult(Revision(1), None)),
    ],
)
def test_every_other_reply_is_left_to_the_library(operation: Operation, result: GetResult | WriteResult) -> None:
    """A put that returns an entry, other writes and the results of other operations are left to protobuf."""
    assert fast_encode_response(operation, Reply(None, result), lambda _: None) is None


def test_a_negative_number_is_refused() -> None:
    """A negative number raises, as in protobuf, and is never sent as another number."""
    with pytest.raises(AssertionError):
        varint(-1)
