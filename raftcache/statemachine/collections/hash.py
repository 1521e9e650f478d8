"""A hash: fields with values, of which some may have a TTL.

    tree 0   a `FieldMap` of each field to its value
    tree 1   a `FieldMap` of each field that has a TTL to its expiry in hash time (`FieldTimes`) and in Unix time
    tree 2   the expiry in hash time followed by the field as the key, with an empty value

A hash without TTLs has only the first tree. Backups contain these bytes, so every release must read them.

A field has expired for good once the hash's *horizon* has reached its expiry. Moving the horizon takes constant time,
however many fields it passes, and they are removed later. It is a write of the key, so it conflicts with every commit
that has seen those fields alive, and no clock can undo it.
"""

from collections.abc import Iterator
from struct import Struct
from typing import Final

from raftcache.errors import FieldsDue
from raftcache.statemachine.collections.collection import Collection
from raftcache.statemachine.collections.field_map import FieldMap
from raftcache.statemachine.collections.tree import Chunk, empty_tree
from raftcache.statemachine.model.ttl import TTL_MS_MAX, FieldTimes

REMOVED_BYTES_MAX: Final = 256 << 10
"""`Hash.remove_expired` stops after this many bytes of fields and values, because it has to read them."""

LOOKUPS_PER_RANK: Final = 16
"""About how many lookups `Hash.few_live_ranks` needs for one field. Skipping an expired field takes one."""

LEFT_MS_MAX: Final = 1 << 60
"""A longer TTL is cut to this in hash time, so that all times fit into 63 bits. Its Unix time is kept as it was given."""
_CLOCK_ERROR_MS_MAX: Final = 1000
"""The estimates of the time of day that two leaders have differ by less than this, unless the wall clocks were set."""
_TIME_BYTES: Final = 8
_EXPIRY: Final = Struct(">QQ")


class Hash(FieldMap):
    """A collection that is used as a hash, at one moment. Expired fields are absent for all methods but `item_at` and `scan`.

    `update_field_times` must be called after the last change. That may replace the trees, so a later use needs a new `Hash`.
    """

    def __init__(self, collection: Collection, now_ms: int, *, is_strict: bool = False) -> None:
        """`now_ms` is the shard time. With `is_strict`, a method raises `FieldsDue` if its result depends on a field
        that has expired beyond the horizon.
        """
        super().__init__(collection)
        times = collection.field_times
        self._expiries = None if times is None else FieldMap(collection, 1)
        self._now_ms = now_ms if times is None else max(now_ms - times.offset_ms, times.horizon_ms)
        """The hash time."""
        self._has_expired = times is not None and times.first_ms <= self._now_ms
        """Whether any expired field may still be stored."""
        self._hides_through_ms = times.horizon_ms if times is not None and is_strict else self._now_ms

    def length(self) -> int:
        if not self._has_expired:
            return self.stored_length()
        count = _count_through(self.collection, self._now_ms)
        if count and self._hides_through_ms < self._now_ms:
            self._is_over(_expiry_at(self.collection, count - 1))
        return self.stored_length() - count

    def is_expired(self, field: bytes) -> bool:
        return self._has_expired and (expiry := self._expiry_of(field)) is not None and self._is_over(expiry[0])

    def get(self, field: bytes) -> bytes | None:
        return None if self._has_expired and self.is_expired(field) else super().get(field)

    def preload(self, fields: list[bytes], at: int) -> None:
        if self._expiries is None:
            super().preload(fields, at)
        else:
            self.collection.pager.source.preload(self._touch_pages, fields, at)

    def put(self, field: bytes, value: bytes) -> bytes | None:
        """Also removes the field's TTL."""
        if self._expiries is None:
            return super().put(field, value)
        was_expired = self.is_expired(field)
        self.persist(field)
        old = super().put(field, value)
        return None if was_expired else old

    def put_keeping_ttl(self, field: bytes, value: bytes) -> None:
        if self.is_expired(field):
            self.persist(field)
        super().put(field, value)

    def remove(self, field: bytes) -> bytes | None:
        if self.is_expired(field):
            return None
        self.persist(field)
        return super().remove(field)

    def chunks(self, lo: int = 0, hi: int = -1) -> Iterator[Chunk]:
        """The positions count expired fields too."""
        chunks = super().chunks(lo, hi)
        if not self._has_expired:
            return chunks
        is_whole = not lo and hi in (-1, self.stored_length())
        ranks = self.few_live_ranks() if is_whole else None
        return self._without_expired(chunks) if ranks is None else self._chunks_at(ranks)

    def few_live_ranks(self) -> list[int] | None:
        """Returns the ascending positions of the unexpired fields, or None if it is cheaper to skip the expired ones."""
        trees, stored = self.collection.trees, self.stored_length()
        if (
            self.length() * LOOKUPS_PER_RANK >= stored
            or trees[0].insertion_order
            or trees[0].only_leaf()
            or trees[1].only_leaf()
        ):
            return None
        ranks = _ranks_without_ttl(self.collection)
        for keys, _ in trees[2].chunks(_count_through(self.collection, self._now_ms), trees[2].count):
            fields = [key[_TIME_BYTES:] for key in keys]
            for at, field in enumerate(fields):
                super().preload(fields, at)
                ranks.append(trees[0].rank(self._key_of(field)))
        return sorted(ranks)

    # --- TTLs ---------------------------------------------------------------------------------------------------------

    def ttl(self, field: bytes, day_offset_ms: int | None = None) -> tuple[int, int] | None:
        """Returns the milliseconds that an existing field has left, and the Unix time in milliseconds that was given
        as its expiry. Returns None if it has no TTL. With `day_offset_ms`, the Unix time minus the shard time, it
        corrects the latter result if the wall clocks have been set since, unless it is so far away that it means "never".
        """
        expiry, times = self._expiry_of(field), self.collection.field_times
        if expiry is None or times is None:
            return None
        expiry_ms, unix_ms = expiry
        if day_offset_ms is not None and expiry_ms - self._now_ms <= TTL_MS_MAX:
            actual_ms = times.shard_time_of(expiry_ms) + day_offset_ms
            unix_ms = unix_ms if abs(actual_ms - unix_ms) <= _CLOCK_ERROR_MS_MAX else actual_ms
        return expiry_ms - self._now_ms, unix_ms

    def expire(self, field: bytes, *, left_ms: int, unix_ms: int) -> None:
        """Makes an existing field expire in `left_ms`, which must be positive. `unix_ms` is that time for `ttl`."""
        collection, expiries = self.collection, self._expiries
        if expiries is None:
            collection.add_trees(3)
            collection.field_times = FieldTimes(0, self._now_ms, 0, 0, 0)
            expiries = self._expiries = FieldMap(collection, 1)
        encoded: bytes = _EXPIRY.pack(self._now_ms + min(left_ms, LEFT_MS_MAX), unix_ms)
        old = expiries.put(field, encoded)
        if old is not None:
            collection.trees[2].remove(old[:_TIME_BYTES] + field)
        # A field counts once against the size of a call, as its user would count it.
        collection.pager.source.count_added_bytes(-len(field))
        collection.trees[2].put(encoded[:_TIME_BYTES] + field, b"")

    def persist(self, field: bytes) -> bool:
        """Removes the TTL of an existing field, and returns whether it had one."""
        old = None if self._expiries is None else self._expiries.remove(field)
        if old is not None:
            self.collection.trees[2].remove(old[:_TIME_BYTES] + field)
        return old is not None

    def remove_expired(self, most: int) -> None:
        """Moves the horizon to the present, and removes up to `most` expired fields, the oldest first."""
        collection, times = self.collection, self.collection.field_times
        assert times is not None, "a hash without TTLs has no expired fields"
        collection.field_times = FieldTimes(times.offset_ms, self._now_ms, times.first_ms, times.last_ms, times.count)
        fields: list[bytes] = []
        for keys, _ in collection.trees[2].chunks(0, min(most, _count_through(collection, self._now_ms))):
            fields += [key[_TIME_BYTES:] for key in keys]
            if sum(map(len, fields)) >= REMOVED_BYTES_MAX:
                break
        size = 0
        for at, field in enumerate(fields):
            self.preload(fields, at)
            self.persist(field)
            size += len(field) + len(super().remove(field) or b"")
            if size >= REMOVED_BYTES_MAX:
                break

    def _expiry_of(self, field: bytes) -> tuple[int, int] | None:
        """Returns the expiry of a stored field in hash time and in Unix time, or None if it has none."""
        encoded = None if self._expiries is None else self._expiries.get(field)
        if encoded is None:
            return None
        expiry_ms, unix_ms = _EXPIRY.unpack(encoded)
        return expiry_ms, unix_ms

    def _is_over(self, expiry_ms: int) -> bool:
        """Returns whether this hash time has passed. Raises: `FieldsDue`."""
        if self._hides_through_ms < expiry_ms <= self._now_ms:
            raise FieldsDue("the read must wait until the expiry of a field is logged")
        return expiry_ms <= self._now_ms

    def _without_expired(self, chunks: Iterator[Chunk]) -> Iterator[Chunk]:
        for fields, values in chunks:
            kept = [at for at, field in enumerate(fields) if not self.is_expired(field)]
            yield [fields[at] for at in kept], [values[at] for at in kept]

    def _chunks_at(self, ranks: list[int]) -> Iterator[Chunk]:
        for at, rank in enumerate(ranks):
            self.collection.pager.source.preload(self.item_at, ranks, at)
            field, value = self.item_at(rank)
            yield [field], [value]

    def _touch_pages(self, field: bytes) -> None:
        """Reads the pages that a change of `field` needs."""
        super().get(field)
        if (expiry := self._expiry_of(field)) is not None:
            self.collection.trees[2].get(expiry[0].to_bytes(_TIME_BYTES, "big") + field)


def update_field_times(collection: Collection) -> None:
    """Brings `Collection.field_times` up to date after a change. If only expired fields are left, it empties the hash."""
    times, trees = collection.field_times, collection.trees
    assert times is not None, "the hash has no TTLs"
    count = trees[2].count
    last_ms = _expiry_at(collection, count - 1) if 0 < count == trees[0].count else 0
    if 0 < last_ms <= times.horizon_ms:
        trees[0] = empty_tree(collection.pager)  # Deleting the key frees all pages.
    elif count:
        first_ms = _expiry_at(collection, 0)
        collection.field_times = FieldTimes(times.offset_ms, times.horizon_ms, first_ms, last_ms, count)
    else:
        collection.trees, collection.field_times = trees[:1], None


def _ranks_without_ttl(collection: Collection) -> list[int]:
    """Returns the positions of the fields without a TTL. The first two trees must have pages, and so the same order.
    It halves each range of fields that has fewer TTLs than fields.
    """
    fields, expiries = collection.trees[0], collection.trees[1]
    ranks: list[int] = []
    ranges = [(0, fields.count, 0, expiries.count)]
    while ranges:
        lo, hi, ttl_lo, ttl_hi = ranges.pop()
        if ttl_hi <= ttl_lo:
            ranks.extend(range(lo, hi))
        elif ttl_hi - ttl_lo < hi - lo:
            middle = (lo + hi) // 2
            ttl_middle = expiries.rank(fields.item_at(middle)[0])
            ranges += [(lo, middle, ttl_lo, ttl_middle), (middle, hi, ttl_middle, ttl_hi)]
    return ranks


def _expiry_at(collection: Collection, rank: int) -> int:
    """Returns the expiry in hash time of the field that has this position in the order of expiries."""
    return int.from_bytes(collection.trees[2].item_at(rank)[0][:_TIME_BYTES], "big")


def _count_through(collection: Collection, time_ms: int) -> int:
    """Returns the number of stored fields that expire by this hash time."""
    return collection.trees[2].rank((time_ms + 1).to_bytes(_TIME_BYTES, "big"))
