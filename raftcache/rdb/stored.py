"""Converts between parts and the collections that the state machine stores."""

from collections.abc import Iterable, Iterator
from functools import partial
from itertools import chain
from operator import attrgetter

from raftcache.config.settings import LimitsSection
from raftcache.rdb.encoding import Charge, RdbError
from raftcache.rdb.parts import (
    CollectionPart,
    ConsumerState,
    Element,
    GroupState,
    PendingState,
    StreamMetadata,
    into_parts,
)
from raftcache.rdb.streams import GROUP_RECORD_BYTES, pack_id
from raftcache.statemachine.collections.collection import Collection
from raftcache.statemachine.collections.consumer_groups import PendingEntry, add_group, groups_of
from raftcache.statemachine.collections.element_list import ElementList
from raftcache.statemachine.collections.elements import elements_of
from raftcache.statemachine.collections.field_map import FieldMap
from raftcache.statemachine.collections.hash import Hash
from raftcache.statemachine.collections.sorted_set import SortedSet
from raftcache.statemachine.collections.stream import EntryStream, format_id
from raftcache.statemachine.model.limits import check_value, check_value_bytes
from raftcache.statemachine.model.results import ValueType

_FIELDS_AT_ONCE = 256
"""One entry of a stream may have a million fields, so they are measured in steps of this many."""


def parts_of(
    key: bytes, collection: Collection, day_offset_ms: int | None, charge: Charge = lambda size: None
) -> Iterator[CollectionPart]:
    """Yields `collection` in parts. It must not be a bitmap. It charges the consumer groups of a stream, which are all
    in its last part. `day_offset_ms` is as for `Hash.ttl`.
    """
    read_state = partial(_state_of, collection, charge) if collection.value_type is ValueType.STREAM else None
    elements = elements_of(collection, 0, collection.length(), day_offset_ms=day_offset_ms)
    return into_parts(key, collection.value_type.name.lower(), elements, read_state)


def _state_of(collection: Collection, charge: Charge) -> StreamMetadata:
    stream = EntryStream(collection)
    state = StreamMetadata(format_id(stream.last_id), stream.entries_added, format_id(stream.max_deleted_id))
    for group in groups_of(collection):
        charge(GROUP_RECORD_BYTES + len(group.name))
        consumers, pending = {}, []
        for consumer in group.consumers():
            charge(GROUP_RECORD_BYTES + len(consumer.name))
            consumers[consumer.number] = ConsumerState(consumer.name, consumer.seen_ms, consumer.active_ms)
        for entry in group.pending_entries():
            charge(GROUP_RECORD_BYTES)
            owner = consumers[entry.consumer].name
            pending.append(PendingState(format_id(entry.id), owner, entry.delivered_ms, entry.delivery_count))
        last_id = format_id(group.last_id)
        state.groups.append(GroupState(group.name, last_id, group.entries_read, list(consumers.values()), pending))
    return state


def fill(collection: Collection, parts: Iterable[CollectionPart], limits: LimitsSection) -> None:
    """Adds the parts that `values.read_value` yields to a new set, list, sorted set or stream.

    Raises: `RdbError` if a member repeats; `ValueTooLarge`; what the collection's `PageSource` raises.
    """
    for part in parts:
        length = collection.length() + len(part.elements)
        for element in part.elements:
            _add(collection, element, limits)
        if collection.length() != length:
            raise RdbError(f"a member of a {part.type} occurs twice")
        if part.stream is not None:
            _set_state(collection, part.stream)


def fill_hash(fields: Hash, parts: Iterable[CollectionPart], limits: LimitsSection, now_ms: int) -> None:
    """Like `fill`, but for a hash. It leaves out the fields that have expired by the Unix time `now_ms`."""
    for name, value, *expiry in chain.from_iterable(map(attrgetter("elements"), parts)):
        check_value(max(name, value, key=len), limits)
        if expiry and int(expiry[0]) <= now_ms:
            continue
        if fields.put(name, value) is not None:
            raise RdbError("a field of a hash occurs twice")
        if expiry:
            fields.expire(name, left_ms=int(expiry[0]) - now_ms, unix_ms=int(expiry[0]))


def _add(collection: Collection, element: Element, limits: LimitsSection) -> None:
    first, rest = element[0], element[1:]
    if collection.value_type is ValueType.STREAM:
        size = 0
        for at in range(0, len(rest), _FIELDS_AT_ONCE):
            size += sum(map(len, rest[at : at + _FIELDS_AT_ONCE]))
            collection.pager.source.pace()
        check_value_bytes(size, limits)
        EntryStream(collection).append(pack_id(first), rest)
        return
    check_value(first, limits)
    if collection.value_type is ValueType.LIST:
        ElementList(collection).push(first, left=False)
    elif collection.value_type is ValueType.ZSET:
        SortedSet(collection).put(first, float(rest[0]))
    else:
        FieldMap(collection).put(first, b"")


def _set_state(collection: Collection, state: StreamMetadata) -> None:
    deleted_id = pack_id(state.max_deleted_id or b"0-0")
    EntryStream(collection).set_state(pack_id(state.last_id), deleted_id, state.entries_added or 0)
    for saved in state.groups:
        group = add_group(collection, saved.name, pack_id(saved.last_id), saved.entries_read)
        numbers = {consumer.name: group.add_consumer(*consumer).number for consumer in saved.consumers}
        for entry_id, consumer_name, delivered_ms, deliveries in saved.pending:
            group.set_pending(PendingEntry(pack_id(entry_id), numbers[consumer_name], delivered_ms, deliveries))
