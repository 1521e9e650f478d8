"""The Redis commands that create a collection from its parts.

Only RESTORE can create consumer groups exactly, and it replaces the key. So a stream begins as the payload of its groups.
These come with its last part, and its entries wait in a temporary file until then. A small stream is a single payload.
"""

import heapq
import marshal
from collections.abc import Iterable, Iterator
from dataclasses import replace
from itertools import chain, islice
from os import SEEK_END
from tempfile import SpooledTemporaryFile
from typing import IO

from raftcache.migration.keys.namespace_commands import Command
from raftcache.rdb.packed import has_disputed_string
from raftcache.rdb.parts import (
    PART_ELEMENTS_MAX,
    CollectionPart,
    Element,
    PendingState,
    StreamMetadata,
    fits_one_part,
    split_id,
)
from raftcache.rdb.values import dump_collection
from raftcache.statemachine.model.ttl import FIELD_EXPIRY_MS_MAX

RESTORED_PENDING_MAX = 10_000
"""The most pending entries of a stream that one RESTORE creates, in about a second. The others are claimed one by one.
That counts as an activity of their consumers.
"""
SPOOL_MEMORY_BYTES = 16 << 20

_ADD = {"hash": b"HSET", "set": b"SADD", "list": b"RPUSH", "zset": b"ZADD"}


def creation_commands(parts: Iterable[CollectionPart]) -> Iterator[Command]:
    """Yields the commands that create one collection from all its `parts`, under a key that does not exist yet."""
    remaining = iter(parts)
    for part in remaining:
        if part.type != "stream":
            yield from add_commands(part.key, part.type, part.elements)
            continue
        if payload := small_stream_payload(part):
            yield [b"RESTORE", part.key, b"0", payload]
            continue
        with SpooledTemporaryFile(SPOOL_MEMORY_BYTES) as spool:
            for each in chain([part], remaining):
                marshal.dump(each.elements, spool)
            yield from stream_commands(each.key, spooled_elements(spool), each.stream)


def small_stream_payload(part: CollectionPart) -> bytes | None:
    """Returns the payload for RESTORE if `part` is a whole, small stream with well-formed ids that all servers encode alike."""
    if part.type != "stream" or part.number or part.more or (part.elements and not fits_one_part(part.elements)):
        return None
    if has_disputed_string(part.elements):
        return None
    state = part.stream or StreamMetadata(part.elements[-1][0])
    if sum(1 + len(group.consumers) + len(group.pending) for group in state.groups) > PART_ELEMENTS_MAX:
        return None
    try:
        return dump_collection("stream", [replace(part, stream=state)])
    except ValueError:  # XADD also accepts ids such as `*`.
        return None


def add_commands(key: bytes, type_name: str, elements: list[Element]) -> list[Command]:
    """Returns the commands that add `elements` to the collection under `key`, which must not be a stream."""
    if type_name == "bitmap":
        return [[b"SETRANGE", key, *element] for element in elements]
    step = -1 if type_name == "zset" else 1
    words = [word for element in elements for word in element[:2][::step]]
    return [[_ADD[type_name], key, *words], *[_expire_command(key, *each) for each in elements if len(each) == 3]]


def _expire_command(key: bytes, name: bytes, value: bytes, at_ms: bytes) -> Command:
    """Returns the command that gives a field its expiry. Only HSETEX, which Redis 7.4 lacks, accepts any time."""
    if int(at_ms) > FIELD_EXPIRY_MS_MAX:
        return [b"HSETEX", key, b"PXAT", at_ms, b"FIELDS", b"1", name, value]
    return [b"HPEXPIREAT", key, at_ms, b"FIELDS", b"1", name]


def _create_command(key: bytes, state: StreamMetadata) -> Command:
    """Returns the command that creates a stream without entries, but with its groups and their first pending entries."""
    if not state.groups:
        return [b"XADD", key, b"MAXLEN", b"0", b"0-1", b"", b""]
    groups = [group._replace(pending=group.pending[: _restored_pending(state)]) for group in state.groups]
    empty = CollectionPart(key, "stream", stream=StreamMetadata(b"0-0", state.entries_added, None, groups))
    return [b"RESTORE", key, b"0", dump_collection("stream", [empty])]


def spooled_elements(spool: IO[bytes]) -> Iterator[Element]:
    """Yields the elements of the lists that `marshal.dump` has written to `spool`."""
    end = spool.seek(0, SEEK_END)
    spool.seek(0)
    while spool.tell() < end:
        yield from marshal.load(spool)


def stream_commands(key: bytes, entries: Iterator[Element], state: StreamMetadata | None) -> Iterator[Command]:
    """Yields the commands that create a stream with its entries, its groups and its counters."""
    first = list(islice(entries, 1))
    if state is not None and (state.groups or not first):
        yield _create_command(key, state)
    claims = [(group.name, group.pending[_restored_pending(state) :]) for group in state.groups] if state else []
    yield from _entry_commands(key, chain(first, entries), claims)
    if state is not None:
        added = [] if state.entries_added is None else [b"ENTRIESADDED", b"%d" % state.entries_added]
        deleted = [] if state.max_deleted_id is None else [b"MAXDELETEDID", state.max_deleted_id]
        yield [b"XSETID", key, state.last_id, *added, *deleted]


def _entry_commands(
    key: bytes, entries: Iterator[Element], claims: list[tuple[bytes, list[PendingState]]]
) -> Iterator[Command]:
    """Yields the commands that add a stream's `entries`, and then make some of them pending. `claims` has the name of
    each group, with the pending entries that RESTORE has not created.

    XCLAIM ignores an id without an entry. So a pending entry that was deleted from the stream is added as a
    placeholder, and is removed again after the claims.
    """
    claimed = [([each.id] for each in pending) for _, pending in claims if pending]
    length, previous_id, deleted_ids = 0, b"", []
    # An entry comes before the claims of its id. Without claims, the ids are left for XADD to check.
    for entry_id, *fields in heapq.merge(entries, *claimed, key=lambda each: split_id(each[0])) if claimed else entries:
        if fields or entry_id != previous_id:
            yield [b"XADD", key, entry_id, *(fields or [b"", b""])]
            if length and not fields:
                deleted_ids.append(entry_id)
        length, previous_id = length + bool(fields), entry_id
    for name, pending in claims:
        for entry_id, consumer, time_ms, deliveries in pending:
            options = [b"TIME", b"%d" % time_ms, b"RETRYCOUNT", b"%d" % deliveries, b"FORCE", b"JUSTID"]
            yield [b"XCLAIM", key, name, consumer, b"0", entry_id, *options]
    yield from ([b"XDEL", key, entry_id] for entry_id in deleted_ids)
    if claimed:  # The placeholders before the first entry are trimmed: XSETID cannot reset the highest deleted id.
        yield [b"XTRIM", key, b"MAXLEN", b"%d" % length]


def _restored_pending(state: StreamMetadata) -> int:
    """Returns the share of `RESTORED_PENDING_MAX` that each group gets."""
    return RESTORED_PENDING_MAX // len(state.groups)
