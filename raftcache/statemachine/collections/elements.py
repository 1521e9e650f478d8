"""Reads the elements of a collection of any type, for tools that show or copy it."""

from collections.abc import Iterator

from raftcache.statemachine.collections.collection import Collection
from raftcache.statemachine.collections.element_list import ElementList
from raftcache.statemachine.collections.field_map import FieldMap
from raftcache.statemachine.collections.hash import Hash
from raftcache.statemachine.collections.sorted_set import SortedSet
from raftcache.statemachine.collections.stream import EntryStream, format_id
from raftcache.statemachine.model.results import ValueType


def elements_of(
    collection: Collection, lo: int, hi: int, now_ms: int = 0, day_offset_ms: int | None = None
) -> Iterator[list[bytes]]:
    """Yields the elements of a collection at the positions `[lo, hi)`, each as a list of strings: a hash's field and
    value, a member of a set or a list, a sorted set's member and score, or a stream entry's id with its fields and values.

    A hash's field with a TTL also has its Unix time of expiry in milliseconds. It is left out if it has expired for
    good, or by the shard time `now_ms`, but still has a position. `day_offset_ms` is as for `Hash.ttl`.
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
    elif collection.value_type is ValueType.SET:
        for members, _ in FieldMap(collection).chunks(lo, hi):
            yield from [[member] for member in members]
    else:
        hash_fields = Hash(collection, now_ms)
        for names, values in hash_fields.chunks(lo, hi):
            for at, name in enumerate(names):
                ttl = hash_fields.ttl(name, day_offset_ms)
                yield [name, values[at]] if ttl is None else [name, values[at], b"%d" % ttl[1]]
