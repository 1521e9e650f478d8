"""Every Raft message round-trips through the wire format, and malformed bytes are refused."""

import typing
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcache.errors import ProtocolError, UnsupportedVersion
from raftcache.model.ids import Index, ReplicaId, ShardId, Term
from raftcache.raft.messages import (
    SECTION,
    AppendEntries,
    Configuration,
    EntryKind,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    LogEntry,
    Message,
    SnapshotMeta,
    TimeoutNow,
)
from raftcache.transport.codec import decode_section, encode_append, encode_head
from tests.framework.network.message_strategies import MESSAGES, sections, shards
from tests.framework.network.raft_messages import section as encode


def wire_order(message: tuple[ShardId, Message]) -> int:
    return {Heartbeat: 0, HeartbeatReply: 1}.get(type(message[1]), 2)


def test_every_kind_of_message_has_a_strategy() -> None:
    """Every Raft message class has a Hypothesis strategy here, so a new one cannot go untested."""
    assert set(MESSAGES) == set(typing.get_args(Message))


@pytest.mark.slow
@pytest.mark.parametrize("kind", MESSAGES, ids=lambda kind: kind.__name__)
@given(data=st.data())
def test_message_comes_out_as_it_went_in(kind: type, data: st.DataObject) -> None:
    """Each kind round-trips alone, with all of its fields and their types."""
    shard, message = data.draw(shards), data.draw(MESSAGES[kind])
    decoded = decode_section(encode((shard, message)))
    assert decoded == [(shard, message)]
    assert repr(decoded) == repr([(shard, message)])


@pytest.mark.slow
@given(sections)
def test_section_comes_out_with_heartbeats_first_and_the_rest_in_order(
    section: list[tuple[ShardId, Message]],
) -> None:
    """Messages of all shards round-trip together; the order within each part is the order of sending."""
    assert decode_section(encode(*section)) == sorted(section, key=wire_order)


def test_entry_data_goes_into_the_frame_by_reference() -> None:
    """Entry data is put into the frame by reference, without a copy for each peer."""
    data = bytes(1 << 16)
    entry = LogEntry(Term(1), Index(8), EntryKind.COMMANDS, data)
    message = AppendEntries(ReplicaId(1), ReplicaId(2), Term(1), Index(7), Term(1), Index(7), [entry])
    message.entries.append(LogEntry(Term(300), Index(9), EntryKind.EMPTY, b""))
    assert any(buffer is data for buffer in encode_append(ShardId(1), message))
    assert [(1, message)] == decode_section(encode((ShardId(1), message)))


def test_append_with_a_gap_is_a_bug() -> None:
    """Encoding an append whose entries do not follow `previous_index` is a bug."""
    entry = LogEntry(Term(1), Index(9), EntryKind.COMMANDS, b"")
    message = AppendEntries(ReplicaId(1), ReplicaId(2), Term(1), Index(7), Term(1), Index(7), [entry])
    with pytest.raises(AssertionError, match="append after 7 has a gap"):
        encode((ShardId(1), message))


@pytest.mark.parametrize(
    ("message", "why"),
    [
        (AppendEntries(1, 2, 1, 7, 1, 7, [LogEntry(1, index, EntryKind.EMPTY, b"") for index in (8, 8, 10)]), "gap"),
        (AppendEntries(1, 2, 1, 7, 1, 7, [LogEntry(1, 8, 3, b"")]), "enum"),
        (TimeoutNow(1, 2, -1), ">= 0"),
        (InstallSnapshot(1, 2, 1, SnapshotMeta(1, 1, Configuration((2, 1)))), "ascending"),
        (InstallSnapshot(1, 2, 1, SnapshotMeta(1, 1, Configuration(tuple(range(1, 2050))))), "2049 ids"),
    ],
)
def test_impossible_message_is_refused(message: Message, why: str) -> None:
    """What the Raft core takes for granted is checked when a message arrives."""
    with pytest.raises(ProtocolError, match=why):
        decode_section(SECTION.encode([(ShardId(1), message)]))


@pytest.mark.slow
@given(sections, st.data())
def test_cut_section_is_refused(section: list[tuple[ShardId, Message]], data: st.DataObject) -> None:
    """A section that ends early, at whatever byte, is refused as a whole."""
    encoded = encode(*section)
    with pytest.raises(ProtocolError):
        decode_section(encoded[: data.draw(st.integers(0, len(encoded) - 1))])


@pytest.mark.slow
@given(sections, st.binary(min_size=1, max_size=60))
def test_trailing_bytes_are_refused(section: list[tuple[ShardId, Message]], more: bytes) -> None:
    """A section with bytes after its last message is refused."""
    with pytest.raises(ProtocolError):
        decode_section(encode(*section) + more)


@pytest.mark.slow
@given(sections, st.data())
def test_damaged_section_decodes_to_something_or_is_refused(
    section: list[tuple[ShardId, Message]], data: st.DataObject
) -> None:
    """Whatever is flipped, only the declared errors come out, and what decodes survives another round trip."""
    encoded = bytearray(encode(*section))
    for _ in range(data.draw(st.integers(1, 4))):
        encoded[data.draw(st.integers(0, len(encoded) - 1))] = data.draw(st.integers(0, 255))
    try:
        decoded = decode_section(bytes(encoded))
    except (ProtocolError, UnsupportedVersion):
        return
    assert sorted(decoded, key=wire_order) == decode_section(encode(*decoded))


def test_noise_is_refused() -> None:
    """Random bytes are no section, whether or not they begin with a plausible count of messages."""
    draw = Random(1)
    for head in (bytes([SECTION.version]), encode_head(1)):
        for size in range(2, 300):
            with pytest.raises(ProtocolError):
                decode_section(head + draw.randbytes(size))


def test_count_without_bytes_allocates_nothing() -> None:
    """A head that announces four billion messages is refused at the first one that is not there."""
    with pytest.raises(ProtocolError):
        decode_section(encode_head(2**32 - 1))


def test_newer_section_is_refused_with_both_versions() -> None:
    """A section of a newer format raises `UnsupportedVersion`, which names both versions."""
    encoded = encode((ShardId(1), TimeoutNow(ReplicaId(1), ReplicaId(2), Term(3))))
    with pytest.raises(UnsupportedVersion, match="version 3, but this release supports only versions up to 2"):
        decode_section(bytes([SECTION.version + 1]) + encoded[1:])


def test_the_tags_and_fields_of_messages_are_unchanged() -> None:
    """Messages carry no names, so another release would misread a moved field. A change needs a new peer protocol."""
    expected = {
        1: "previous_index previous_term commit entries",
        2: "index rejected hint_index hint_term",
        3: "commit read_position caught_up needs_snapshot",
        4: "read_position state_unverified",
        5: "last_index last_term pre transfer",
        6: "granted pre",
        7: "meta",
        8: "",
        9: "context",
        10: "context index time_ms",
        11: "min_index",
    }
    actual = {kind.__struct_config__.tag: kind.__struct_fields__ for kind in typing.get_args(Message)}
    assert {tag: ("to", "from_", "term", *names.split()) for tag, names in expected.items()} == actual
