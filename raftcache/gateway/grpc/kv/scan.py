"""The `Scan` method: returns one page of a key range, from one shard or merged from all.

Keys are assigned to slots by hash, so every shard holds a part of every range, unless the namespace is pinned to one.
A merged page asks all shards for their next entries. It keeps those below the *horizon*, the lowest key that some shard
has not returned yet:

    shard 1:  a  d  f | more from g            horizon = g
    shard 2:  b  h    | end                    page    = a b d f, next page from g

Rules of this file:
- There is no common snapshot: each shard is read at its own moment, as the API documents.
- Every page makes progress: it ends the scan, or the next one starts after its last entry. The shard that sets the
  horizon has passed at least one key below it.
- Memory is bounded. Each shard is asked for twice its share of the page, because keys do not spread evenly, but never
  for less than a minimum.
- A page token holds a start key and refers to no server state, so any node can continue the scan. The token of a count
  has one start key per unfinished shard, because a count returns no keys to merge by.
- A token names slots, and no shards. After a split, both children continue at their parent's start key.
- Start keys and the horizon are stored keys, which differ from long keys (`statemachine/model/long_keys.py`).
- A scan shows only the keys that its user may read. Each shard is asked for one contiguous part of them, so no other
  key is read, counted or put into a token. A token is not trusted: its start keys are limited in the same way.
"""

from typing import Final

from raftcache.errors import InvalidRequest, RaftCacheError, WrongShard
from raftcache.formats.struct_format import MalformedBytes
from raftcache.gateway.fanout import (
    Rounds,
    ShardOperations,
    merge_in_order,
    owned_slots,
    require_same_namespace,
    result_as,
    shards_in,
    shards_of_namespace,
)
from raftcache.gateway.gateway import Gateway
from raftcache.gateway.grpc.kv.convert import consistency_of, fill_entry, fill_header
from raftcache.gateway.grpc.kv.page_tokens import SCAN_TOKEN, ScanToken, decode_scan_token
from raftcache.gateway.grpc.kv.response_limit import response_bytes_max
from raftcache.gateway.grpc.server.handlers import GrpcCall
from raftcache.gateway.grpc.server.parsing import parse
from raftcache.gateway.routes import SlotRange
from raftcache.model.ids import CATALOG_SHARD, ShardId
from raftcache.model.key_range import KeyRange
from raftcache.shard.request import Consistency, Reply
from raftcache.statemachine.model.long_keys import PLAIN_KEY_BYTES_MAX, scan_order, stored_range
from raftcache.statemachine.model.slots import SLOT_COUNT
from raftcache.statemachine.operations import KeyEntry, Scan, ScanResult
from raftcache.v1 import kv_pb2

SHARE_ENTRIES_MIN = 16
SHARE_BYTES_MIN = 64 << 10
"""The fewest bytes that a scan asks of one shard; `SHARE_ENTRIES_MIN` is the fewest entries. With less, the extra round
trips would cost more than is saved.
"""

ENTRY_BYTES_MAX = 84
"""The most bytes that an entry takes in a response besides its key and value: tags, lengths and seven numbers."""
TOKEN_BYTES_MAX = 1 << 10
"""The bytes reserved in a scan response for the entry count and the next page's token, which holds one key."""

_ALL_SLOTS: Final = (0, SLOT_COUNT)


class PageScan:
    """One gRPC `Scan` call: it plans what to ask of each shard, and merges their replies into one page."""

    def __init__(self, gateway: Gateway, call: GrpcCall) -> None:
        """Parses the request. Raises: `InvalidRequest`."""
        request, limits = parse(kv_pb2.ScanRequest.FromString, call.message), gateway.limits
        self.consistency: Consistency = consistency_of(request.consistency)
        self._gateway = gateway
        self._call = call
        self._request = request
        self._limit = min(request.limit or limits.scan_entries_max, limits.scan_entries_max)
        self._response_bytes_max = max(response_bytes_max(call.peer), request.bytes_max)
        self._bytes_max = min(request.bytes_max or self._response_bytes_max, limits.scan_bytes_max)
        """The maximum bytes of the entries on the page."""
        self._namespace = 0
        self._scope: SlotRange = _ALL_SLOTS
        """The slots whose keys a listing returns: those of the shard that the request names, or all."""
        self._slots: dict[ShardId, SlotRange] = {}
        """Maps each scanned shard to its slots, in the order of the shards' replies."""
        self._next_parts: dict[ShardId, bytes] = {}
        """For each shard, the start of the next range of keys that the client may read, if there is one."""

    def rounds(self) -> Rounds[bytes]:
        """Yields the scans of all shards at once, and returns the serialised response built from their replies.

        Raises: `InvalidRequest`, `PermissionDenied`, `WrongShard`, `Unavailable` or `OutdatedMap`, all before it
        yields.
        """
        replies = yield self._plan()
        return self._encode_page(replies)

    def _plan(self) -> ShardOperations:
        """Returns the scan for each shard, ordered by shard."""
        gateway, request = self._gateway, self._request
        namespace = self._namespace = gateway.namespace_for(self._call.peer, self._call.method, request.namespace)
        start_keys = self._start_keys(namespace)
        self._slots, self._next_parts = {}, {}
        entries_each = min(self._limit, max(SHARE_ENTRIES_MIN, -(-2 * self._limit // len(start_keys))))
        bytes_each = min(self._bytes_max, max(SHARE_BYTES_MIN, 2 * self._bytes_max // len(start_keys)))
        parts_from = {key: self._readable_parts(namespace, key) for key in dict.fromkeys(start_keys.values())}
        scans: ShardOperations = []
        for shard, start_key in sorted(start_keys.items()):
            self._slots[shard] = owned_slots(gateway, shard)
            parts = parts_from[start_key]
            lo, hi = parts[0]
            if len(parts) > 1:
                self._next_parts[shard] = parts[1][0]
            scan = Scan(lo, hi, entries_each, bytes_each, request.keys_only, request.count_only, namespace, start_key)
            scan.check(gateway.limits)
            scans.append((shard, scan))
        return scans

    def _readable_parts(self, namespace: int, start_key: bytes) -> list[KeyRange]:
        """Returns the first two key ranges that the client may read between `start_key` and the end of the scan.

        Raises: `PermissionDenied` if there are none.
        """
        lo = max(self._request.lo, start_key[:PLAIN_KEY_BYTES_MAX])
        hi: bytes | None = self._request.hi or None
        readable = self._gateway.readable_keys(self._call.peer, self._call.method, namespace, lo, hi)
        return [(lo, hi)] if readable.everything else readable.intersect(lo, hi)[:2]

    def _start_keys(self, namespace: int) -> dict[ShardId, bytes]:
        """Returns the shards to scan, and the stored key at which each starts.

        Raises: `InvalidRequest` or `NamespaceNotFound` if the page token does not belong to this scan; `OutdatedMap`;
        `WrongShard` for an unknown shard.
        """
        gateway, request = self._gateway, self._request
        first, end = stored_range(request.lo, request.hi or None)
        is_named = request.HasField("shard")
        if not request.page_token:
            if not is_named:
                return dict.fromkeys(shards_of_namespace(gateway, namespace), first)
            slots = gateway.routes.slots_of(client_shard(gateway, request.shard, may_be_closed=True))
            self._scope = _ALL_SLOTS if slots is None else slots
            return dict.fromkeys(shards_in(gateway, self._scope), first)
        try:
            token = decode_scan_token(request.page_token)
        except MalformedBytes:
            raise _bad_token("this release did not issue it") from None
        start_keys = dict(token.start_keys)
        if token.count_only != request.count_only:
            raise _bad_token("it belongs to a scan with a different `count_only`")
        if any(lo < first or (end and lo >= end) for lo in start_keys.values()):
            raise _bad_token("it is outside the range")
        ranges = list(start_keys)
        # The named shard may have been split and removed since the first page. The token still has its slots.
        named = gateway.routes.slots_of(ShardId(request.shard)) if is_named else None
        if named is not None and (ranges[0][0] < named[0] or ranges[-1][1] > named[1]):
            raise _bad_token("it belongs to a scan of other shards")
        if not token.count_only and not is_named:
            return dict.fromkeys(shards_of_namespace(gateway, namespace), start_keys[ranges[0]])
        require_same_namespace(of_token=token.namespace, current=namespace)
        self._scope = ranges[0]
        return {shard: key for part, key in start_keys.items() for shard in shards_in(gateway, part)}

    def _encode_page(self, replies: list[Reply]) -> bytes:
        """Merges the shards' replies, and returns the serialised `ScanResponse` with the token of the next page."""
        request, response = self._request, kv_pb2.ScanResponse()
        pages: list[tuple[ShardId, ScanResult]] = []
        for shard, reply in zip(self._slots, replies, strict=True):
            result = result_as(ScanResult, reply)
            fill_header(response.headers.add(), reply, result.revision, self._gateway.routes.leader_hint)
            if not result.more and shard in self._next_parts:
                result.more, result.next_key = True, self._next_parts[shard]
            pages.append((shard, result))
        if request.count_only:
            response.count = sum(page.count for _, page in pages)
            start_keys = sorted([(self._slots[shard], page.next_key) for shard, page in pages if page.more])
        else:
            free_bytes = self._response_bytes_max - response.ByteSize() - TOKEN_BYTES_MAX
            entries, next_key = merge_pages([page for _, page in pages], self._limit, min(self._bytes_max, free_bytes))
            for entry in entries:
                fill_entry(response.entries.add(), entry)
            response.count = len(entries)
            start_keys = [(self._scope, next_key)] if next_key else []
        if start_keys:
            response.next_page_token = SCAN_TOKEN.encode(ScanToken(request.count_only, self._namespace, start_keys))
        return response.SerializeToString()


def merge_pages(pages: list[ScanResult], limit: int, bytes_max: int) -> tuple[list[KeyEntry], bytes]:
    """Merges the shards' pages in key order, and returns `(entries, key at which the next page starts)`. The key is
    empty at the end of the range.

    The page has at most `limit` entries and `bytes_max` serialised bytes, except that its first entry may be larger.
    """
    by_order = {scan_order(entry.key): entry for page in pages for entry in page.entries}
    entries, next_key = merge_in_order(by_order, [page.next_key for page in pages if page.more], limit)
    size = 0
    for position, entry in enumerate(entries):
        size += len(entry.key) + len(entry.value) + ENTRY_BYTES_MAX
        if position and size > bytes_max:
            return entries[:position], scan_order(entry.key)
    return entries, next_key


def client_shard(gateway: Gateway, number: int, *, may_be_closed: bool) -> ShardId:
    """Validates and returns a shard number that a client sent. `may_be_closed` also accepts the closed parent of a
    split.

    Raises: `InvalidRequest` for the catalog; `WrongShard` for a shard that this node does not know, so that the caller
    does not wait for its leader.
    """
    if number == CATALOG_SHARD:
        raise InvalidRequest(
            f"shard {CATALOG_SHARD} is the catalog, which stores the cluster metadata and no keys: call ShardMap to "
            "list the shards that store keys",
            metadata={"field": "shard"},
        )
    routes, shard = gateway.routes, ShardId(number)
    is_known = routes.slots_of(shard) is not None if may_be_closed else routes.owns_slots(shard)
    # Before `init` there are none; the node itself then says what to do.
    if not is_known and (table := routes.table()).shards:
        raise WrongShard(
            f"there is no shard {number} in the shard map of epoch {table.epoch}: ShardMap lists the existing shards",
            metadata={"shard": str(number)},
        )
    return shard


def _bad_token(why: str) -> RaftCacheError:
    """Returns the `InvalidRequest` for a page token that cannot continue this scan, with `why` as the reason."""
    return InvalidRequest(
        f"the page token is not valid for this scan: {why}. Send the token with the same fields as in the request for "
        "the first page",
        metadata={"field": "page_token"},
    )
