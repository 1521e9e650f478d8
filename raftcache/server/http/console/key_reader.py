"""Reads keys for the console's key browser, on the node that leads their shard.

Rules of this file:
- A read leaves no trace. It is no hit or miss, no use for eviction, and renews no sliding TTL.
- Values are cut here, so a response is small whatever a key holds.
- The node that asks has checked its user's rights.
- A read first waits for a read index, so that a deposed leader shows no old value.
"""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from msgspec import Struct

from raftcache.clock import NS_PER_SECOND
from raftcache.errors import NotCached, NotLeader, RaftCacheError, Unavailable
from raftcache.model.ids import NodeId, ShardId
from raftcache.node.node import Node
from raftcache.node.replica_reader import ReplicaReader
from raftcache.server.http.console.text import abbreviated, leading_part, printable
from raftcache.shard.request import CallbackSink, Reply, Request, failure_of
from raftcache.shard.rpc.declaration import Rpc
from raftcache.shard.rpc.endpoint import OnResponse
from raftcache.statemachine.collections.bitmap import Bitmap
from raftcache.statemachine.collections.collection import Collection, decode_collection, length_of_root
from raftcache.statemachine.collections.elements import elements_of
from raftcache.statemachine.model.footprint import collection_footprint, footprint
from raftcache.statemachine.model.long_keys import PLAIN_KEY_BYTES_MAX, stored_key
from raftcache.statemachine.model.results import TYPE_NAMES, ValueType
from raftcache.statemachine.model.slots import SHARD_WIDE
from raftcache.statemachine.operations import KeyEntry, Scan, ScanResult
from raftcache.statemachine.scan import string_bytes

READ_BYTES_MAX = 1 << 20
"""A request stops after reading this many bytes of values or pages, which takes about a millisecond."""
VALUE_BYTES_MAX = 16 << 10
"""A preview stops once it holds this many bytes of a value or of a collection's elements. Escaping them for display
takes a few milliseconds.
"""
ELEMENTS_MAX = 50
"""The most elements of a collection in one response."""
ELEMENT_BYTES_MAX = 1 << 10
"""The most bytes that the key browser shows of one field, member or element of a collection."""


class KeySummary(Struct):
    """What the key browser shows of a key besides its value."""

    stored_key: bytes
    """The key as it is stored. A long key is stored as its first bytes, followed by a hash of the whole key."""
    type: str
    ttl_ms: int | None
    sliding: bool
    leased: bool
    used_bytes: int
    """The bytes that the key counts for in its namespace's quota."""
    length: int
    """The bytes of a plain value, or the number of elements of a collection."""


class ListingRequest(Struct):
    """Asks for up to `limit` keys of one shard in `[lo, hi)`, beginning at the stored key `start`."""

    shard: ShardId
    namespace: int
    lo: bytes
    hi: bytes | None
    start: bytes
    limit: int


class KeyListing(Struct):
    """One page of keys, ascending. `next_key` is the stored key at which the next page begins, or None on the last
    page.
    """

    keys: list[KeySummary]
    next_key: bytes | None


class PreviewRequest(Struct):
    """Asks for a part of a key's value, which begins at the byte or element number `offset`."""

    shard: ShardId
    namespace: int
    stored_key: bytes
    offset: int


class ValuePreview(Struct):
    """A part of a key's value, as text. A plain value is in `value`, and a collection is in `elements`."""

    summary: KeySummary
    end: int
    """The offset at which the next part begins, in bytes or in elements."""
    value: str | None = None
    elements: list[tuple[str, str]] | None = None
    """A (label, content) pair for each element. The label is a hash's field, a sorted set's score or a stream's id, and
    otherwise the element's position.
    """


ATTEMPTS_MAX = 4 * ELEMENTS_MAX
"""How often a read is tried whose pages are not cached. Each element of a preview may take a few attempts."""
CONFIRM_TIMEOUT_NS = 2 * NS_PER_SECOND
"""How long a read waits for its read index. By then a leader that is cut off has stepped down."""
CONSOLE_KEYS = Rpc(123, ListingRequest, KeyListing, timeout_ms=3000)
"""The RPC that lists keys of a shard that the receiver leads."""
CONSOLE_VALUE = Rpc(124, PreviewRequest, ValuePreview | None, timeout_ms=3000)
"""The RPC that returns a part of a value in a shard that the receiver leads, or None if the key is absent."""


class KeyReader:
    """Serves the key browser's RPCs for the shards that one node leads. For any other shard they raise `Unavailable`."""

    def __init__(self, node: Node) -> None:
        self._node = node

    def serve(self) -> None:
        """Starts to respond to the key browsers of all nodes."""
        self._node.env.rpc.serve_deferred(CONSOLE_KEYS, partial(self._confirm_leader, self._list))
        self._node.env.rpc.serve_deferred(CONSOLE_VALUE, partial(self._confirm_leader, self._preview))

    def _confirm_leader(
        self,
        read: Callable[[Any], Any],
        caller: NodeId,
        request: ListingRequest | PreviewRequest,
        respond: OnResponse[Any],
    ) -> None:
        """Runs `_respond` after a linearizable read of no keys at this node."""

        def on_reply(reply: Reply) -> None:
            if (failure := failure_of(reply)) is None:
                self._respond(read, ATTEMPTS_MAX, request, respond)
            else:
                respond(Unavailable(failure.message) if isinstance(failure, NotLeader) else failure)

        nothing = Scan(b"\0", b"\0", limit=1, namespace=request.namespace)
        deadline_ns = self._node.clock.monotonic_ns() + CONFIRM_TIMEOUT_NS
        check = Request(None, nothing, SHARD_WIDE, deadline_ns, request.shard, local_only=True)
        self._node.submit([check], CallbackSink(on_reply))

    def _respond(self, read: Callable[[Any], Any], attempts: int, request: object, respond: OnResponse[Any]) -> None:
        """Responds with the result or the error of `read`, once the pages that it needs are loaded."""
        try:
            respond(read(request))
        except RaftCacheError as error:
            if isinstance(error, NotCached) and attempts > 1:
                self._node.env.prefetcher.wait(partial(self._respond, read, attempts - 1, request, respond))
            else:
                respond(error)

    def _list(self, request: ListingRequest) -> KeyListing:
        """Returns the requested keys of a shard. They are fewer than the limit if their values are large."""
        scan = Scan(
            request.lo, request.hi, request.limit, READ_BYTES_MAX, namespace=request.namespace, start=request.start
        )
        _, found = self._scan(request.shard, scan)
        return KeyListing([_summary_of(each) for each in found.entries], found.next_key if found.more else None)

    def _preview(self, request: PreviewRequest) -> ValuePreview | None:
        """Returns the requested part of a key's value, or None if the key is absent."""
        key, offset = request.stored_key, request.offset
        # Only a scan can find a long key by its stored key.
        scan = Scan(key[:PLAIN_KEY_BYTES_MAX], limit=1, namespace=request.namespace, start=key)
        reader, found = self._scan(request.shard, scan)
        if not found.entries or stored_key(found.entries[0].key) != key:
            return None
        entry = found.entries[0]
        summary = _summary_of(entry)
        if not entry.root or entry.value_type is ValueType.BITMAP:
            lo, hi = min(offset, summary.length), min(offset + 2 * VALUE_BYTES_MAX, summary.length)
            data = entry.value[lo:hi]
            if entry.root:
                data = Bitmap(decode_collection(entry.root, reader.pages_of(entry, request.namespace), 0)).read(lo, hi)
            part = leading_part(data, VALUE_BYTES_MAX)
            return ValuePreview(summary, offset + len(part), value=printable(part, keep="\n\t\\"))
        pages, elements = reader.pages_of(entry, request.namespace), []
        lo, hi = min(offset, summary.length), min(offset + ELEMENTS_MAX, summary.length)
        collection, end, shown_bytes = decode_collection(entry.root, pages, 0), lo, 0
        for element in _elements_by_position(collection, lo, hi, reader.shard_time_ms):
            if element is not None:
                label, content = _labeled(element, collection.value_type, end)
                elements.append((abbreviated(label, ELEMENT_BYTES_MAX), abbreviated(content, ELEMENT_BYTES_MAX)))
                shown_bytes += min(len(label), ELEMENT_BYTES_MAX) + min(len(content), ELEMENT_BYTES_MAX)
            end += 1
            if shown_bytes >= VALUE_BYTES_MAX or pages.read_bytes >= READ_BYTES_MAX:
                break
        return ValuePreview(summary, offset + end - lo, elements=elements)

    def _scan(self, shard: ShardId, scan: Scan) -> tuple[ReplicaReader, ScanResult]:
        """Runs `scan` on the local replica of `shard`. Returns the reader that ran it, and the result.

        Raises: `Unavailable` if the node does not lead the shard or is in the middle of applying a command.
        """
        reader = ReplicaReader(self._node.require_engine(), shard, self._node.clock.monotonic_ns())
        found, _ = reader.list_keys(scan, hide_due=True)
        assert isinstance(found, ScanResult), type(found)
        if not reader.is_snapshot:
            raise Unavailable(f"shard {shard} is applying a large write: try again")
        return reader, found


def _summary_of(entry: KeyEntry) -> KeySummary:
    """Returns the type, TTL and size of the key `entry`. It reads no page of a collection."""
    key_bytes, root = len(entry.key), entry.root
    return KeySummary(
        stored_key(entry.key),
        TYPE_NAMES[entry.value_type].decode(),
        ttl_ms=entry.ttl_ms if entry.expiry_ms else None,
        sliding=bool(entry.sliding_ms),
        leased=bool(entry.lease),
        used_bytes=collection_footprint(key_bytes, root) if root else footprint(key_bytes, len(entry.value)),
        length=length_of_root(root) if root and entry.value_type is not ValueType.BITMAP else string_bytes(entry),
    )


def _elements_by_position(collection: Collection, lo: int, hi: int, now_ms: int) -> Iterator[list[bytes] | None]:
    """Like `elements_of`, but yields None in the position of each expired field."""
    if collection.field_times is None:
        return elements_of(collection, lo, hi)
    return (next(elements_of(collection, at, at + 1, now_ms), None) for at in range(lo, hi))


def _labeled(element: list[bytes], value_type: ValueType, position: int) -> tuple[bytes, bytes]:
    """Returns an item of `elements_of` in the form of `ValuePreview.elements`."""
    first, *rest = element
    if value_type is ValueType.ZSET:
        return rest[0].removesuffix(b".0"), first
    if value_type is ValueType.HASH:
        return first, rest[0]
    return (first, b" ".join(rest)) if rest else (b"%d" % position, first)
