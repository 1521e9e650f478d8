"""The console's key browser: lists the keys with a prefix, and shows a key's value, with the rights of one user.

Rules of this file:
- Shards are asked only for ranges that the user may read, so no other key reaches this node or a cursor.
- Rights are checked before the namespace is looked up, and again after the leaders have responded.
- A search asks one shard after the other, and all viewers of a node together have `RPCS_MAX` RPCs in flight.
"""

import asyncio
from contextlib import suppress

from raftcache.auth.authorizer import Authorizer
from raftcache.auth.login import Login
from raftcache.clock import NS_PER_SECOND
from raftcache.errors import DeadlineExpired, OutcomeUnknown, Unavailable, WrongShard
from raftcache.gateway.fanout import merge_in_order
from raftcache.model.ids import ShardId
from raftcache.model.key_range import KeyRange, prefix_end
from raftcache.node.admin.peer_client import POLL_SECONDS, PeerClient
from raftcache.node.node import Node
from raftcache.server.http.console.cluster import Document
from raftcache.server.http.console.key_reader import (
    CONSOLE_KEYS,
    CONSOLE_VALUE,
    KeyListing,
    KeySummary,
    ListingRequest,
    PreviewRequest,
)
from raftcache.server.http.console.text import abbreviated
from raftcache.shard.rpc.declaration import RequestT, ResponseT, Rpc
from raftcache.statemachine.model.long_keys import PLAIN_KEY_BYTES_MAX, stored_range
from raftcache.statemachine.model.slots import slot_in

KEYS_MAX = 50
"""The most keys in one page of the key browser."""
SHARD_KEYS_MIN = 4
"""The fewest keys that one shard is asked for, however many shards there are."""
ROUNDS_MAX = 8
"""The most rounds of requests to the shards for one page of keys. A page needs several rounds if values are large, or
if the user's rights cover many separate prefixes.
"""
RPCS_MAX = 2
"""How many RPCs the key browser of one node has in flight, so that many viewers cannot slow down a leader."""
LEADER_TIMEOUT_NS = 5 * NS_PER_SECOND
"""How long the key browser waits for a shard to have a leader. That outlasts an election."""

_ACTION = "http key browser"


class KeyBrowser:
    """Builds the documents of the console's key browser for the user of a `Login`.

    Its methods raise `Unauthenticated`, `PermissionDenied`, `NamespaceNotFound`, and `Unavailable` if a shard has no
    leader or this node cannot check rights.
    """

    def __init__(self, node: Node, authorizer: Authorizer) -> None:
        self._node = node
        self._authorizer = authorizer
        self._running = asyncio.Semaphore(RPCS_MAX)

    async def search(self, login: Login, namespace: str, *, prefix: bytes, cursor: bytes) -> Document:
        """Returns the document of /api/v1/keys: one page of the keys with `prefix` that the user may read. `cursor` is
        the stored key at which the page begins, or empty for the first page.
        """
        granted = self._readable_ranges(login, namespace, prefix)
        ranges = [each for each in granted if (end := stored_range(*each)[1]) is None or cursor < end]
        number = await self._number_of(namespace)
        keys: list[KeySummary] = []
        for _ in range(ROUNDS_MAX):
            if not ranges or len(keys) >= KEYS_MAX:
                break
            listing = await self._list(number, ranges[0], cursor, KEYS_MAX - len(keys))
            keys += listing.keys
            if listing.next_key is not None:
                cursor = listing.next_key
            elif ranges := ranges[1:]:
                cursor = stored_range(*ranges[0])[0]
        if granted != self._readable_ranges(login, namespace, prefix):
            raise Unavailable("your permissions have just changed: search again")
        return {"keys": [_key_document(each) for each in keys], "cursor": cursor.hex() if ranges else None}

    async def show(self, login: Login, namespace: str, stored_key: bytes, offset: int) -> Document | None:
        """Returns the document of /api/v1/key: a key's type, TTL and size, and a part of its value from the byte or
        element number `offset` on. Returns None if the key is absent.
        """
        # Rights are granted by prefix, so whoever may read the beginning of a long key may read the key.
        key = stored_key[:PLAIN_KEY_BYTES_MAX]
        self._authorizer.require_key(login, _ACTION, namespace, key, reads=True, writes=False)
        engine = self._node.require_engine()
        number = await self._number_of(namespace)
        shard = engine.owner(slot_in(number, stored_key))
        preview = await self._ask_leader(shard, CONSOLE_VALUE, PreviewRequest(shard, number, stored_key, offset))
        self._authorizer.require_key(login, _ACTION, namespace, key, reads=True, writes=False)
        if preview is None:
            return None
        part = {"value": preview.value, "elements": preview.elements, "offset": offset, "end": preview.end}
        return _key_document(preview.summary) | part

    async def _number_of(self, namespace: str) -> int:
        """Looks up a namespace, and asks the catalog if this node's list lacks it."""
        metadata = self._node.require_engine().metadata
        if namespace not in metadata.namespaces.by_name:
            async with self._running:
                metadata = await PeerClient(self._node).read_metadata()
        return metadata.namespaces.named(namespace).number

    def _readable_ranges(self, login: Login, namespace: str, prefix: bytes) -> list[KeyRange]:
        """Returns the ranges of keys with `prefix` that the user may read, ascending. Raises: `PermissionDenied` if
        there are none.
        """
        readable = self._authorizer.permissions(login, _ACTION).in_namespace(namespace).readable
        if ranges := readable.intersect(prefix, prefix_end(prefix)):
            return ranges
        raise self._authorizer.deny(login, _ACTION, f"read any of these keys in namespace {namespace!r}")

    async def _list(self, namespace: int, within: KeyRange, start: bytes, limit: int) -> KeyListing:
        """Returns up to `limit` keys of a range from the stored key `start` on, merged from all shards of a namespace."""
        engine = self._node.require_engine()
        shards = sorted(engine.topology.namespace_sync.shards_of(namespace))
        for shard in shards:
            if engine.registry.known_leader(shard) is None:
                engine.router.invalidate_leader(shard)  # This looks for all unknown leaders at the same time.
        # Each shard is asked for twice its share, because keys do not spread evenly.
        share = min(limit, max(SHARD_KEYS_MIN, 2 * limit // len(shards)))
        parts = [
            await self._ask_leader(shard, CONSOLE_KEYS, ListingRequest(shard, namespace, *within, start, share))
            for shard in shards
        ]
        found = {key.stored_key: key for part in parts for key in part.keys}
        keys, end = merge_in_order(found, [part.next_key for part in parts if part.next_key is not None], limit)
        return KeyListing(keys, end or None)

    async def _ask_leader(self, shard: ShardId, rpc: Rpc[RequestT, ResponseT], request: RequestT) -> ResponseT:
        """Calls an RPC on the node that leads `shard`, and returns its response.

        Raises: `Unavailable` if no leader responds within `LEADER_TIMEOUT_NS`, or the shard has just been split.
        """
        clock = self._node.clock
        give_up_ns = clock.monotonic_ns() + LEADER_TIMEOUT_NS
        while clock.monotonic_ns() < give_up_ns:
            engine = self._node.require_engine()
            if (leader := engine.registry.known_leader(shard)) is not None:
                async with self._running:
                    await asyncio.sleep(0)  # A leader on this node responds at once, and clients must get their turn.
                    with suppress(Unavailable, OutcomeUnknown, DeadlineExpired, WrongShard):
                        return await PeerClient(self._node).call(leader, rpc, request)
            engine.router.invalidate_leader(shard)
            await asyncio.sleep(POLL_SECONDS)
        raise Unavailable(f"the leader of shard {shard} is not responding: try again")


def _key_document(key: KeySummary) -> Document:
    """Returns a key's summary as JSON. The browser uses its `id` to request the key's value."""
    return {
        "id": key.stored_key.hex(),
        "key": abbreviated(key.stored_key, PLAIN_KEY_BYTES_MAX),
        "type": key.type,
        "ttl_ms": key.ttl_ms,
        "sliding": key.sliding,
        "leased": key.leased,
        "used_bytes": key.used_bytes,
        "length": key.length,
    }
