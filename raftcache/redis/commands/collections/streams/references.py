"""Deletes entries of a stream with regard to their *references*, as the options KEEPREF, DELREF and ACKED say.

A consumer group refers to an entry while the entry is pending in the group, or has not been delivered to it yet. KEEPREF
deletes an entry and leaves it pending, DELREF also removes it from all pending lists, and ACKED spares it.

Entries have no index of the groups that refer to them, so the work is proportional to the number of groups. It is done one
group after the other, so that the memory is not.
"""

from typing import Final

from raftcache.redis.runtime.pausing import paced
from raftcache.redis.runtime.slot_view import SlotView
from raftcache.statemachine.collections.consumer_groups import groups_of
from raftcache.statemachine.collections.stream import MAX_ID, EntryStream

NOT_FOUND: Final = -1
DELETED: Final = 1
STILL_REFERENCED: Final = 2
"""The last of the three replies that XDELEX and XACKDEL have for an id."""

LOOKUP_COST_BYTES: Final = 2048
"""The bytes of a value whose processing takes as long as looking for one id in one group."""
WINDOW_ENTRIES_MAX: Final = 1024
"""The most entries whose references `trim_acknowledged` collects at once."""


def delete_entries(view: SlotView, key: bytes, stream: EntryStream, ids: list[bytes], policy: bytes) -> list[int]:
    """Deletes the entries with these `ids` from the `stream` under `key`, and saves it. Returns the reply for each id."""
    spared = _referenced(view, stream, ids) if policy == b"ACKED" else set()
    has_changed_groups = policy == b"DELREF" and _remove_pending(view, stream, ids)
    before = stream.length()
    replies = [
        STILL_REFERENCED if each in spared else DELETED if stream.remove(each) else NOT_FOUND for each in paced(ids)
    ]
    if stream.length() < before or has_changed_groups:
        view.save(key, stream.collection, b"xdel" if stream.length() < before else b"")
    return replies


def _referenced(view: SlotView, stream: EntryStream, ids: list[bytes]) -> set[bytes]:
    """Returns those of `ids` to which a group refers, whether or not the stream has their entries."""
    found = set()
    for group in groups_of(stream.collection):
        for at, entry_id in enumerate(ids):
            view.meter.count_scan(LOOKUP_COST_BYTES)
            stream.collection.pager.source.preload(group.pending, ids, at)
            if entry_id > group.last_id or group.pending(entry_id) is not None:
                found.add(entry_id)
    return found


def _remove_pending(view: SlotView, stream: EntryStream, ids: list[bytes]) -> bool:
    """Removes `ids` from the pending lists of all groups. Returns whether one was pending."""
    has_removed = False
    for group in groups_of(stream.collection):
        for at, entry_id in enumerate(ids):
            view.meter.count_scan(LOOKUP_COST_BYTES)
            stream.collection.pager.source.preload(group.pending, ids, at)
            has_removed |= group.remove_pending(entry_id)
    return has_removed


def trim_with_references(view: SlotView, stream: EntryStream, count: int) -> None:
    """Removes the oldest `count` entries, which must exist, from the stream and from all pending lists. As in Redis, an
    entry that was deleted earlier stays pending.
    """
    first, last = stream.first_id(), stream.id_at(count - 1)
    for group in groups_of(stream.collection):
        view.meter.count_scan(LOOKUP_COST_BYTES)
        for pending in group.pending_entries(None, first, last):
            view.meter.count_scan(2 * LOOKUP_COST_BYTES)
            if stream.rank(pending.id) is not None:
                group.remove_pending(pending.id)
    stream.trim(0, count)


def trim_acknowledged(view: SlotView, stream: EntryStream, end: int, count: int) -> None:
    """Removes the oldest entries without references, up to `count` of them, from the positions `[0, end)`."""
    delivered_id = MAX_ID
    for group in groups_of(stream.collection):
        view.meter.count_scan(LOOKUP_COST_BYTES)
        delivered_id = min(delivered_id, group.last_id)
    # Most calls remove one entry, and need not look further. So the window of positions begins small.
    lo, left, size = 0, min(end, stream.count_up_to(delivered_id)), count
    while left and count:
        size = min(size, left, WINDOW_ENTRIES_MAX)
        start, removed = lo, 0
        for spared in [*sorted(_pending_ranks(view, stream, lo, lo + size)), lo + size]:
            if gap := min(spared - start, count - removed):
                stream.trim(start - removed, start - removed + gap)
            start, removed = spared + 1, removed + gap
        lo, left, count, size = lo + size - removed, left - size, count - removed, 2 * size


def _pending_ranks(view: SlotView, stream: EntryStream, lo: int, hi: int) -> set[int]:
    """Returns the positions in `[lo, hi)` of the entries that are pending in some group."""
    first, last, ranks = stream.id_at(lo), stream.id_at(hi - 1), set()
    for group in groups_of(stream.collection):
        view.meter.count_scan(LOOKUP_COST_BYTES)
        for pending in group.pending_entries(None, first, last):
            view.meter.count_scan(LOOKUP_COST_BYTES)
            if (rank := stream.rank(pending.id)) is not None:
                ranks.add(rank)
    return ranks
