"""Streams in RDB.

    stream     [id, node]..., length, last id, first id*, highest deleted id*, entries added*, [group]..., producers***
    node       a listpack: live entries, deleted entries, [shared field]..., 0, and then the entries
    entry      flags, its id minus the node's, [field, value]... or the values of the shared fields, its number of items
    group      name, last id, entries read*, [pending id, time, deliveries]..., [consumer]..., [released id]...****
    consumer   name, time last seen, time last active**, [pending id]...
    producers  two limits, [name, [idempotency id, entry id]...]..., two counters

Each list follows its length. `*` came with the type `WITH_COUNTERS`, `**` with `WITH_ACTIVITY`, `***` with
`WITH_PRODUCERS` and `****` with `WITH_RELEASES`. raftcache has neither XADD's option IDMP nor XNACK. So it omits the
producers, and rejects a stream with released entries, which are pending without a consumer.
"""

from collections.abc import Iterable, Iterator
from itertools import chain
from struct import Struct
from typing import IO, Final

from raftcache.rdb.encoding import (
    Charge,
    RdbError,
    RdbReader,
    encode_length,
    encode_string,
    encode_time,
    parse_number,
)
from raftcache.rdb.packed import encode_listpack, encode_listpack_item, read_listpack, until_rejected
from raftcache.rdb.parts import (
    CollectionPart,
    ConsumerState,
    Element,
    GroupState,
    PendingState,
    StreamMetadata,
    split_id,
)

PLAIN: Final = 15
WITH_COUNTERS: Final = 19
WITH_ACTIVITY: Final = 21
WITH_PRODUCERS: Final = 26
WITH_RELEASES: Final = 27
VERSIONS: Final = {PLAIN: 9, WITH_COUNTERS: 10, WITH_ACTIVITY: 11, WITH_PRODUCERS: 13, WITH_RELEASES: 14}
"""The RDB version that has introduced each type of stream."""

_DELETED: Final = 1
_SHARES_FIELDS: Final = 2
_ENTRY_HEAD_BYTES: Final = 10
"""The usual size of the numbers that come with an entry."""
_WRAP: Final = 1 << 64
_NODE_ENTRIES_MAX: Final = 100
_NODE_BYTES_MAX: Final = 4096
"""Redis' default limits for a node. It keeps the nodes that it loads as they are."""
_ID: Final = Struct(">QQ")
"""An entry's id. It repeats `stream.ID_PARTS`, because that module needs packages that the command line lacks."""
GROUP_RECORD_BYTES: Final = 256
"""The memory of a decoded group, consumer or pending entry."""


class StreamDecoder:
    """Reads one stream: first all its `entries`, and then its `state`. Both raise `RdbError`, or call
    `RdbReader.reject`.
    """

    def __init__(self, reader: RdbReader, rdb_type: int) -> None:
        self._reader = reader
        self._type = rdb_type
        self._length = 0
        self._top_id = (0, 0)

    def entries(self) -> Iterator[Element]:
        """Yields the entries, whose ids must ascend."""
        for _ in range(self._reader.length()):
            node_id, items = self._reader.string(), read_listpack(self._reader)
            if len(node_id) != _ID.size:
                self._reader.reject("a stream node has no id")
                continue
            for entry_id, fields in until_rejected(self._reader, _read_node(items, *_ID.unpack(node_id))):
                if entry_id <= self._top_id or not fields:
                    self._reader.reject("an entry of a stream is out of order, or has no fields")
                self._length, self._top_id = self._length + 1, entry_id
                yield [b"%d-%d" % entry_id, *fields]

    def state(self) -> StreamMetadata:
        """Returns the counters and the consumer groups."""
        reader = self._reader
        length, state = reader.length(), StreamMetadata(self._id(), self._length, b"0-0")
        added = length
        if self._type != PLAIN:
            _, state.max_deleted_id, added = self._id(), self._id(), reader.length()
        highest_id = max(self._top_id, split_id(state.max_deleted_id or b"0-0"))
        if not self._length == length <= added < 1 << 63 or split_id(state.last_id) < highest_id:
            reader.reject("the counters of a stream contradict its entries")
        state.entries_added, groups = added, dict[bytes, GroupState]()
        for _ in self._records():
            group = self._group()
            if groups.setdefault(group.name, group) is not group:
                reader.reject("a consumer group occurs twice")
        state.groups = list(groups.values())
        if self._type >= WITH_PRODUCERS:
            self._skip_producers()
        return state

    def _skip_producers(self) -> None:
        reader = self._reader
        reader.length(), reader.length()
        for _ in self._records():
            reader.string()
            for _ in self._records():
                reader.string(), self._id()
                reader.omit("the ids by which a stream recognizes repeated entries (XADD's option IDMP)")
        reader.length(), reader.length()

    def _group(self) -> GroupState:
        reader = self._reader
        name, last_id = reader.string(), self._id()
        entries_read = -1 if self._type == PLAIN else max(-1, _signed(reader.length()))
        deliveries, top_id = list[tuple[bytes, int, int]](), b""
        for _ in self._records():
            if (entry_id := reader.take(_ID.size)) <= top_id:
                reader.reject("a pending entry is out of order")
            deliveries.append((top_id := entry_id, self._time(), max(0, _signed(reader.length()))))
        consumers, owners, owned = dict[bytes, ConsumerState](), dict[bytes, bytes](), 0
        for _ in self._records():
            consumer, seen_ms = reader.string(), self._time()
            if consumer in consumers:
                reader.reject("a consumer occurs twice")
            active_ms = self._time() if self._type >= WITH_ACTIVITY else seen_ms
            consumers[consumer] = ConsumerState(consumer, seen_ms, active_ms)
            for _ in self._records():
                owners[reader.take(_ID.size)], owned = consumer, owned + 1
        for _ in self._records() if self._type >= WITH_RELEASES else ():
            reader.take(_ID.size)
            reader.lack("pending entries that were released by XNACK")
        pending = []
        for entry_id, time_ms, count in deliveries:
            reader.charge(0)
            if entry_id in owners:
                pending.append(PendingState(b"%d-%d" % _ID.unpack(entry_id), owners[entry_id], time_ms, count))
        if not len(pending) == len(deliveries) == owned:
            reader.reject("a pending entry does not have exactly one consumer")
        return GroupState(name, last_id, entries_read, list(consumers.values()), pending)

    def _records(self) -> Iterator[None]:
        """Reads a count, and yields so many times."""
        for _ in range(self._reader.length()):
            yield self._reader.charge(GROUP_RECORD_BYTES)

    def _time(self) -> int:
        """Reads a Unix time. None is below -1, which means never, so that the time since then fits into 63 bits."""
        return max(-1, self._reader.integer(8))

    def _id(self) -> bytes:
        return b"%d-%d" % (self._reader.length(), self._reader.length())


def _read_node(items: Iterator[bytes], node_ms: int, node_sequence: int) -> Iterator[tuple[tuple[int, int], Element]]:
    """Yields the id and the fields of each live entry among the `items` of a node."""

    def number() -> int:
        return parse_number(next(items, b""))

    def take(count: int) -> list[bytes]:
        taken = [item for _, item in zip(range(count), items, strict=False)]
        if len(taken) != count:
            raise RdbError("a stream node is truncated")
        return taken

    take(2)
    shared = take(number())
    take(1)
    for item in items:
        flags, entry_id = parse_number(item), ((node_ms + number()) % _WRAP, (node_sequence + number()) % _WRAP)
        if flags & _SHARES_FIELDS:
            fields = list(chain.from_iterable(zip(shared, items, strict=False)))  # If `items` ends, `take` raises.
        else:
            fields = take(2 * number())
        take(1)
        if not flags & _DELETED:
            yield entry_id, fields


def write_stream(
    data: IO[bytes], parts: Iterable[CollectionPart], charge: Charge, *, for_valkey: bool = False
) -> tuple[int, int]:
    """Writes a stream, except for the number of nodes with which it begins. Returns the oldest type that can hold the
    stream, and that number. `for_valkey` is as for `encode_listpack_item`.
    """
    state = None
    nodes = length = 0
    first_id = b"0-0"
    for part in parts:
        first_id = part.elements[0][0] if part.elements and not length else first_id
        length, state, at = length + len(part.elements), part.stream, 0
        while at < len(part.elements):
            at += _write_node(data, part.elements[at : at + _NODE_ENTRIES_MAX], charge, for_valkey)
            nodes += 1
    assert state is not None, "the last part of a stream has its state"
    added, deleted_id = state.entries_added or length, state.max_deleted_id or b"0-0"
    rdb_type = WITH_COUNTERS if state.groups or (added, deleted_id) != (length, b"0-0") else PLAIN
    for group in state.groups:
        for consumer in group.consumers:
            charge(len(consumer.name))
            rdb_type = rdb_type if consumer.active_ms == consumer.seen_ms else WITH_ACTIVITY
    counters = [] if rdb_type == PLAIN else [*split_id(first_id), *split_id(deleted_id), added]
    data.writelines(map(encode_length, [length, *split_id(state.last_id), *counters, len(state.groups)]))
    for group in state.groups:
        _write_group(data, group, rdb_type, charge)
    return rdb_type, nodes


def _write_node(data: IO[bytes], entries: list[Element], charge: Charge, for_valkey: bool) -> int:
    """Writes as many of the first `entries` as fit one node, and returns their number."""
    (node_ms, node_sequence), shared = split_id(entries[0][0]), entries[0][1::2]
    items = [encode_listpack_item(len(shared))]
    size, count = _add_strings(items, shared, charge, for_valkey), 0
    items.append(encode_listpack_item(0))
    for entry in entries:
        time_ms, sequence = split_id(entry[0])
        shares_fields, first = entry[1::2] == shared, len(items)
        items.append(encode_listpack_item(_SHARES_FIELDS if shares_fields else 0))
        items.append(encode_listpack_item(_signed(time_ms - node_ms)))
        items.append(encode_listpack_item(_signed(sequence - node_sequence)))
        if not shares_fields:
            items.append(encode_listpack_item(len(entry) // 2))
        size += _add_strings(items, entry[2::2] if shares_fields else entry[1:], charge, for_valkey)
        items.append(encode_listpack_item(len(items) - first))
        charge(_ENTRY_HEAD_BYTES)
        size, count = size + _ENTRY_HEAD_BYTES, count + 1
        if size >= _NODE_BYTES_MAX:
            break
    listpack = encode_listpack(b"".join([encode_listpack_item(count), encode_listpack_item(0), *items]), len(items) + 2)
    data.writelines([encode_string(_ID.pack(node_ms, node_sequence)), encode_string(listpack)])
    return count


def _add_strings(items: list[bytes], strings: list[bytes], charge: Charge, for_valkey: bool) -> int:
    """Appends `strings` to the encoded `items` of a listpack, and returns their size."""
    size = 0
    for string in strings:
        items.append(item := encode_listpack_item(string, for_valkey))
        charge(len(item))
        size += len(item)
    return size


def _write_group(data: IO[bytes], group: GroupState, rdb_type: int, charge: Charge) -> None:
    charge(data.write(encode_string(group.name)))
    data.writelines(map(encode_length, [*split_id(group.last_id), group.entries_read % _WRAP, len(group.pending)]))
    owned: dict[bytes, list[bytes]] = {}
    for pending in group.pending:
        entry_id = pack_id(pending.id)
        owned.setdefault(pending.consumer, []).append(entry_id)
        charge(data.write(entry_id + encode_time(pending.delivered_ms) + encode_length(pending.deliveries)))
    data.write(encode_length(len(group.consumers)))
    for name, seen_ms, active_ms in group.consumers:
        ids, active = owned.get(name, []), encode_time(active_ms) if rdb_type == WITH_ACTIVITY else b""
        data.write(encode_string(name) + encode_time(seen_ms) + active + encode_length(len(ids)))
        charge(data.write(b"".join(ids)))


def pack_id(entry_id: bytes) -> bytes:
    """Returns a stream id such as `5-1` in 16 bytes, as RDB and the state machine store it."""
    return _ID.pack(*split_id(entry_id))


def _signed(number: int) -> int:
    """Returns the signed number of 64 bits that is equal to `number` with wraparound."""
    return number if abs(number) < 1 << 32 else (number + _WRAP // 2) % _WRAP - _WRAP // 2
