"""Reads the elements of a collection of any type, for tools that show or copy it."""

from collections.abc import Iterator

from raftcache.statemachine.collections.collection import Collection
from raftcache.statemachine.collections.element_list import ElementList
from raftcache.statemachine.collections.field_map import FieldMap
from raftcache.statemachine.collections.sorted_set import SortedSet
from raftcache.statemachine.collections.stream import EntryStream, format_id
from raftcache.statemachine.model.results import ValueType


def elements_of(collection: Collection, lo: int, hi: int) -> Iterator[list[bytes]]:
    """Yields the elements of a collection at the positions `[lo, hi)`, each as a list of strings: a hash's field and
    value, a member of a set or a list, a sorted set's member and score, or a stream entry's id with its fields and values.
    """
    if collection.value_type is ValueType.LIST:
        for members in ElementList(collection).chunks(lo, hi):
            yield from [[member] for member in members]
    elif collection.value_type is ValueType.ZSET:
        for members, scores in SortedSet(collection).chunks(lo, hi):
            yield from [[member, repr(scores[at]).encode()] for at, member in enumerate(members)]
    elif collection.value_type is ValueType.STREAM:
        for entries in EntryStream(collection).chunks(lo, hi):
            yield from [[format_id(entry_id), *fields] for entry_id, fields in entries]
    else:
        is_set = collection.value_type is ValueType.SET
        for members, values in FieldMap(collection).chunks(lo, hi):
            yield from [[member] if is_set else [member, values[at]] for at, member in enumerate(members)]
