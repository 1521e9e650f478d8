"""The consumer groups of a stream, in two further trees of its collection. A stream without groups lacks both.

Each group and each consumer has a number of 6 bytes, and a *pending list*: the ids of the entries that were delivered
to it and are not acknowledged yet.

             key                              value
    tree 1   `G`, name                        the group's number, last delivered id, and count of entries read
             `C`, group's number, name        the consumer's number, and the times at which it was seen and active
             `N`, number                      the name of a consumer, or nothing for a group
    tree 2   group's number, entry's id       the consumer's number, the time of delivery, and the count of deliveries
             consumer's number, entry's id    nothing

All values but names have a fixed size, so only new items need quota. Times are Unix times in milliseconds. Backups
contain these bytes, so every release must read them.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from struct import Struct
from typing import Final

from raftcache.errors import ValueTooLarge
from raftcache.statemachine.collections.collection import Collection
from raftcache.statemachine.collections.stream import MAX_ID, ZERO_ID
from raftcache.statemachine.collections.tree import CountedTree, Item

NAME_BYTES_MAX: Final = 64 << 10
"""The longest name of a group or consumer, which is that of a key."""
UNKNOWN: Final = -1
"""Stands for a count of entries read that cannot be known, and for the active time of a consumer that got no entry."""

_NUMBER_BYTES: Final = 6
_GROUP: Final = Struct(">6s16sq")
_NUMBER_AND_INTEGERS: Final = Struct(">6sqq")


@dataclass(slots=True)
class Consumer:
    """A member of a consumer group. `ConsumerGroup.save_consumer` stores changes of its times."""

    name: bytes
    number: bytes
    seen_ms: int
    """When it last tried to read or claim entries."""
    active_ms: int
    """When it last got an entry, or `UNKNOWN`."""


@dataclass(slots=True)
class PendingEntry:
    """An entry of a stream that a group has delivered, and that is not acknowledged. The stream may have lost it since."""

    id: bytes
    consumer: bytes
    """The number of the consumer that has it."""
    delivered_ms: int
    delivery_count: int


class ConsumerGroup:
    """One consumer group, with its consumers and pending entries. `save` stores changes of its attributes.

    Every method may raise what the collection's `PageSource` raises, after which the collection must be discarded.
    """

    def __init__(self, collection: Collection, name: bytes, stored: bytes) -> None:
        number, last_id, entries_read = _GROUP.unpack(stored)
        self.name = name
        self.number: bytes = number
        self.last_id: bytes = last_id
        """The id above which entries are new to the group."""
        self.entries_read: int = entries_read
        """How many entries the stream had got up to `last_id`, or `UNKNOWN`."""
        self._names = collection.trees[1]
        self._pending = collection.trees[2]
        self._consumer_prefix: bytes = b"C" + number

    def save(self) -> None:
        """Stores `last_id` and `entries_read`."""
        self._names.put(b"G" + self.name, _GROUP.pack(self.number, self.last_id, self.entries_read))

    # --- Consumers ----------------------------------------------------------------------------------------------------

    def consumer(self, name: bytes) -> Consumer | None:
        stored = self._names.get(self._consumer_prefix + name)
        return None if stored is None else Consumer(name, *_NUMBER_AND_INTEGERS.unpack(stored))

    def consumers(self) -> Iterator[Consumer]:
        """Yields the consumers in the order of their names."""
        for name, stored in _items(self._names, self._consumer_prefix):
            yield Consumer(name, *_NUMBER_AND_INTEGERS.unpack(stored))

    def consumer_count(self) -> int:
        lo, hi = _ranks(self._names, self._consumer_prefix)
        return hi - lo

    def consumer_name(self, entry: PendingEntry) -> bytes:
        name = self._names.get(b"N" + entry.consumer)
        assert name is not None, "a pending entry has no consumer"
        return name

    def add_consumer(self, name: bytes, seen_ms: int, active_ms: int = UNKNOWN) -> Consumer:
        """Adds a consumer whose name is new in the group. Raises: `ValueTooLarge` beyond `NAME_BYTES_MAX`."""
        _check_name(name)
        consumer = Consumer(name, _new_number(self._names, name), seen_ms, active_ms)
        self.save_consumer(consumer)
        return consumer

    def save_consumer(self, consumer: Consumer) -> None:
        """Stores the times of `consumer`."""
        stored = _NUMBER_AND_INTEGERS.pack(consumer.number, consumer.seen_ms, consumer.active_ms)
        self._names.put(self._consumer_prefix + consumer.name, stored)

    def remove_consumer(self, consumer: Consumer) -> None:
        """Removes `consumer` with its pending entries."""
        tree = self._pending
        if count := self.pending_count(consumer):
            first, last = self.pending_bounds(consumer)
            lo = tree.rank(self.number + first)
            if tree.rank(self.number + last) == lo + count - 1:  # No other consumer's entry lies between them.
                tree.remove_range(lo, lo + count)
            else:
                for entry_id, _ in _items(tree, consumer.number):
                    tree.remove(self.number + entry_id)
        _free_number(self._names, tree, consumer.number)
        self._names.remove(self._consumer_prefix + consumer.name)

    # --- Pending entries ----------------------------------------------------------------------------------------------

    def pending_count(self, consumer: Consumer | None = None) -> int:
        lo, hi = _ranks(self._pending, self._owner(consumer))
        return hi - lo

    def pending_bounds(self, consumer: Consumer | None = None) -> tuple[bytes, bytes]:
        """Returns the lowest and the highest id in the pending list of `consumer` or the group, which must have one."""
        lo, hi = _ranks(self._pending, self._owner(consumer))
        return self._pending.item_at(lo)[0][_NUMBER_BYTES:], self._pending.item_at(hi - 1)[0][_NUMBER_BYTES:]

    def pending(self, entry_id: bytes) -> PendingEntry | None:
        stored = self._pending.get(self.number + entry_id)
        return None if stored is None else PendingEntry(entry_id, *_NUMBER_AND_INTEGERS.unpack(stored))

    def pending_entries(
        self, consumer: Consumer | None = None, first: bytes = ZERO_ID, last: bytes = MAX_ID
    ) -> Iterator[PendingEntry]:
        """Yields the entries with the ids `[first, last]` in the pending list of `consumer`, or of the group. The
        caller may change or remove each entry that it has got.
        """
        for entry_id, stored in _items(self._pending, self._owner(consumer), first):
            if entry_id > last:
                return
            if consumer is None:
                yield PendingEntry(entry_id, *_NUMBER_AND_INTEGERS.unpack(stored))
            else:
                entry = self.pending(entry_id)
                assert entry is not None, "a consumer's entry is not pending in its group"
                yield entry

    def set_pending(self, entry: PendingEntry) -> None:
        """Stores `entry`, in place of any pending entry with its id."""
        stored = _NUMBER_AND_INTEGERS.pack(entry.consumer, entry.delivered_ms, entry.delivery_count)
        old = self._pending.put(self.number + entry.id, stored)
        if old is None or not old.startswith(entry.consumer):
            if old is not None:
                self._pending.remove(old[:_NUMBER_BYTES] + entry.id)
            self._pending.put(entry.consumer + entry.id, b"")

    def remove_pending(self, entry_id: bytes) -> bool:
        """Removes the pending entry with this id, and returns whether there was one."""
        old = self._pending.remove(self.number + entry_id)
        if old is not None:
            self._pending.remove(old[:_NUMBER_BYTES] + entry_id)
        return old is not None

    def _owner(self, consumer: Consumer | None) -> bytes:
        return self.number if consumer is None else consumer.number


def find_group(stream: Collection, name: bytes) -> ConsumerGroup | None:
    stored = stream.trees[1].get(b"G" + name) if len(stream.trees) > 1 else None
    return None if stored is None else ConsumerGroup(stream, name, stored)


def groups_of(stream: Collection) -> Iterator[ConsumerGroup]:
    """Yields the groups in the order of their names."""
    if len(stream.trees) > 1:
        for name, stored in _items(stream.trees[1], b"G"):
            yield ConsumerGroup(stream, name, stored)


def group_count(stream: Collection) -> int:
    lo, hi = _ranks(stream.trees[1], b"G") if len(stream.trees) > 1 else (0, 0)
    return hi - lo


def add_group(stream: Collection, name: bytes, last_id: bytes, entries_read: int) -> ConsumerGroup:
    """Adds a group whose name is new in the stream. Raises: `ValueTooLarge` beyond `NAME_BYTES_MAX`."""
    _check_name(name)
    stream.add_trees(3)
    group = ConsumerGroup(stream, name, _GROUP.pack(_new_number(stream.trees[1], b""), last_id, entries_read))
    group.save()
    return group


def remove_group(stream: Collection, group: ConsumerGroup) -> None:
    """Removes `group` with its consumers, without reading most of its pending entries."""
    names, pending = stream.trees[1], stream.trees[2]
    for consumer in group.consumers():
        _free_number(names, pending, consumer.number)
    _free_number(names, pending, group.number)
    names.remove_range(*_ranks(names, b"C" + group.number))
    names.remove(b"G" + group.name)
    if not names.count:
        del stream.trees[1:]


def _check_name(name: bytes) -> None:
    if len(name) > NAME_BYTES_MAX:
        raise ValueTooLarge(f"the name of a group or consumer may have {NAME_BYTES_MAX} bytes, not {len(name)}")


def _new_number(names: CountedTree, name: bytes) -> bytes:
    """Returns a number above all that are in use, and records it with `name`."""
    highest = int.from_bytes(names.item_at(names.count - 1)[0][1:], "big") if names.count else 0
    number = (highest + 1).to_bytes(_NUMBER_BYTES, "big")
    names.put(b"N" + number, name)
    return number


def _free_number(names: CountedTree, pending: CountedTree, number: bytes) -> None:
    names.remove(b"N" + number)
    pending.remove_range(*_ranks(pending, number))


def _ranks(tree: CountedTree, prefix: bytes) -> tuple[int, int]:
    """Returns the positions `[lo, hi)` of the items whose keys begin with `prefix`."""
    following = (int.from_bytes(prefix, "big") + 1).to_bytes(len(prefix), "big")
    return tree.rank(prefix), tree.rank(following)


def _items(tree: CountedTree, prefix: bytes, start: bytes = b"") -> Iterator[Item]:
    """Yields the items whose keys begin with `prefix`, without it, from the key `prefix + start` on. It finds each leaf
    by key, so the tree may change in between.
    """
    lowest, seen = prefix + start, 0
    while (lo := tree.rank(lowest)) < tree.count:
        # The longer the caller has gone on, the more pages are read ahead.
        keys, values = next(tree.chunks(lo, min(tree.count, lo + 64 + seen)))
        for at, key in enumerate(keys):
            if not key.startswith(prefix):
                return
            yield key[len(prefix) :], values[at]
        lowest, seen = keys[-1] + b"\0", seen + len(keys)
