"""The `Cache` method: the stream on which a client gets copies of keys, and gives them back.

Rules of this file:
- It converts and authorizes. `shard.client_cache` decides.
- A stream needs `Privilege.CACHE`, and each fetch the right to read its key. When a user loses that privilege, or the
  keys that it may read change, all its delegations end.
- The end of a stream frees no copies, because the client may not have noticed it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

from raftcache.auth.permissions import Permissions, PrefixSet
from raftcache.auth.roles import Privilege
from raftcache.errors import InvalidRequest, RaftCacheError
from raftcache.gateway.gateway import Gateway
from raftcache.gateway.grpc.kv.convert import SERVICE, fill_entry
from raftcache.gateway.grpc.server.handlers import GrpcCall, StreamSink, stopping_error
from raftcache.gateway.grpc.server.parsing import parse
from raftcache.gateway.grpc.server.sign_in import RightsSubscription
from raftcache.gateway.grpc.server.status import error_status_of
from raftcache.model.ids import ShardId
from raftcache.model.key_range import KeyRange
from raftcache.net.http2.grpc_wire import CACHE_LIST_KEYS_MAX
from raftcache.shard.client_cache.delegations import (
    CLIENT_UNSENT_BYTES_MAX,
    CacheNotice,
    CachingClient,
    CopyNotice,
    Delegation,
    GrantNotice,
    RecallNotice,
)
from raftcache.shard.client_cache.hub import ClientCacheHub, DelegationUpdate
from raftcache.statemachine.model.long_keys import PLAIN_KEY_BYTES_MAX
from raftcache.statemachine.tables.namespaces import DEFAULT_NAME
from raftcache.v1 import cache_pb2

CACHE: Final = f"/{SERVICE}/Cache"
TOKEN_BYTES: Final = 16


class CacheService:
    """Opens a `CacheStream` for each call of `Cache`."""

    def __init__(self, gateway: Gateway, hub: Callable[[], ClientCacheHub]) -> None:
        """`hub` returns the node's `ClientCacheHub`, or raises `Unavailable` while the node has no cluster."""
        self._gateway = gateway
        self._hub = hub

    def open(self, call: GrpcCall, sink: StreamSink) -> CacheStream:
        return CacheStream(self._gateway, self._hub, call, sink)


class CacheStream:
    """The `StreamHandler` of one `Cache` stream. It relays between a caching client and the leaders on this node."""

    def __init__(self, gateway: Gateway, hub: Callable[[], ClientCacheHub], call: GrpcCall, sink: StreamSink) -> None:
        self._gateway = gateway
        self._hub = hub
        self._peer = call.peer
        self._sink = sink
        self._client: CachingClient | None = None
        self._namespace = ""
        self._last_delegation = 0
        self._readable: list[KeyRange] = []
        """The keys that the user could read when its rights were last checked."""
        self._unsent_sizes: deque[int] = deque()
        self._is_full = False
        self._has_failed = False
        """Whether a request was rejected, so that the stream is about to end with its error."""
        self._is_finished = False
        self._subscription = RightsSubscription(gateway.authorizer, call.peer.login, self._on_rights_changed)

    @property
    def reading(self) -> bool:
        return not self._is_full

    def receive(self, messages: list[bytes]) -> None:
        """Handles the client's requests. An invalid or unauthorized one ends the stream."""
        try:
            for data in messages:
                if self._is_finished or self._has_failed:
                    return
                request = parse(cache_pb2.CacheRequest.FromString, data)
                if self._client is None:
                    self._on_hello(request.hello)
                else:
                    self._on_request(self._client, request)
        except RaftCacheError as error:
            self._has_failed = True
            self._gateway.namespace_refresher.confirm(error, self._finish)

    def _on_hello(self, hello: cache_pb2.CacheHello) -> None:
        """Registers the client that has sent the stream's first message. Raises: `RaftCacheError` if it is refused."""
        gateway = self._gateway
        user = self._permissions().user_id
        gateway.check_cluster(self._peer.cluster)
        if len(hello.token) != TOKEN_BYTES:
            advice = f"the stream must begin with a `hello` that contains a token of {TOKEN_BYTES} random bytes"
            raise InvalidRequest(advice, metadata={"field": "hello"})
        gateway.readable_keys(self._peer, CACHE, gateway.namespace_for(self._peer, CACHE, hello.namespace), b"", None)
        self._namespace = hello.namespace
        self._client = self._hub().connect(self._send, user, token=hello.token, previous_token=hello.previous_token)

    def _on_request(self, client: CachingClient, request: cache_pb2.CacheRequest) -> None:
        """Handles one request about the client's copies of a shard. Giving copies up needs no rights.

        Raises: `RaftCacheError` if the request is invalid, the client is not signed in, or its namespace is gone.
        """
        update, number = _decode_update(request), request.delegation
        is_new = number > self._last_delegation
        if is_new or update.fetch or update.extend_at is not None:
            readable = self._check_rights(client)
            if not readable.everything:
                for key in update.fetch:
                    if not readable.contains(key):
                        client.refuse(number, key, "denied")
                update.fetch = [key for key in update.fetch if readable.contains(key)]
        if is_new:
            self._last_delegation = number
            namespace = self._gateway.namespace_for(self._peer, CACHE, self._namespace)
            name = self._namespace or DEFAULT_NAME
            self._hub().begin(Delegation(client, number, ShardId(request.shard), namespace, name), update)
        elif number in client.delegations:
            self._hub().update(client.delegations[number], update)

    def _permissions(self) -> Permissions:
        """Returns the user's permissions. Raises: `PermissionDenied` without the privilege, and the sign-in's errors."""
        authorizer, login = self._gateway.authorizer, self._peer.login
        permissions = authorizer.permissions(login, CACHE)
        if not permissions.has(Privilege.CACHE):
            forbidden = (
                "cache keys in its client without the privilege cache (`raftcache auth role grant ROLE --cache`)"
            )
            raise authorizer.deny(login, CACHE, forbidden)
        return permissions

    def _check_rights(self, client: CachingClient) -> PrefixSet:
        """Returns the set of keys that the client may read. If that set has changed, the client is asked to drop all
        its copies.

        Raises: `Unauthenticated`, `PermissionDenied`, `Unavailable`.
        """
        readable = self._permissions().in_namespace(self._namespace or DEFAULT_NAME).readable
        if readable.ranges is not self._readable and readable.ranges != self._readable:
            self._hub().end_all(client, "denied")
        self._readable = readable.ranges
        return readable

    def _on_rights_changed(self) -> None:
        """Asks the client to drop all its copies if it may have lost the right to read any of them. A client with
        copies keeps its stream, so that it can confirm the drop and writers need not wait.
        """
        client = self._client
        try:
            self._gateway.authorizer.permissions(self._peer.login, CACHE)
            if client is not None:
                self._check_rights(client)
        except RaftCacheError as error:
            if client is not None and client.delegations:
                self._hub().end_all(client, "denied")
            else:
                self._finish(error)

    def _send(self, notices: list[tuple[int, CacheNotice]]) -> None:
        """Sends the leaders' messages to the client, each with the number of the delegation that it concerns."""
        assert self._client is not None, "a client got a notice before its hello"
        messages = [_encode_notice(number, notice) for number, notice in notices]
        sizes = [len(message) for message in messages]
        self._unsent_sizes.extend(sizes)
        self._client.count_unsent(sum(sizes))
        self._is_full = self._is_full or self._client.usage.unsent_bytes >= CLIENT_UNSENT_BYTES_MAX
        self._sink.send(messages)

    def sent(self, count: int) -> None:
        """Records that the transport has taken `count` responses, and resumes reading once it has taken all."""
        if self._client is not None:
            self._client.count_unsent(-sum([self._unsent_sizes.popleft() for _ in range(count)]))
        if self._is_full and not (self._unsent_sizes or self._is_finished):
            self._is_full = False
            self._sink.resume()

    def half_close(self) -> None:
        if not self._has_failed:
            self._finish(None)

    def drain(self) -> None:
        self._finish(stopping_error())

    def cancel(self) -> None:
        """Stops sending, because the stream has ended. Writers still wait for the client's copies to expire."""
        self._is_finished = True
        self._subscription.close()
        if self._client is not None:
            self._client.on_disconnected()

    def _finish(self, error: RaftCacheError | None) -> None:
        """Ends the stream with `error`, or with OK for None, unless it has ended."""
        if not self._is_finished:
            self.cancel()
            self._sink.finish(None if error is None else error_status_of(error))


def _decode_update(request: cache_pb2.CacheRequest) -> DelegationUpdate:
    """Converts a request from protobuf. Raises: `InvalidRequest` if it exceeds a limit, or names no delegation."""
    if not request.delegation:
        raise InvalidRequest("each request after the first needs a delegation", metadata={"field": "delegation"})
    dropped, read, fetch = list(request.dropped), list(request.read), list(request.fetch)
    for keys in (dropped, read, fetch):
        if len(keys) > CACHE_LIST_KEYS_MAX or any(len(key) > PLAIN_KEY_BYTES_MAX for key in keys):
            raise InvalidRequest(
                f"a list may contain at most {CACHE_LIST_KEYS_MAX} keys of at most {PLAIN_KEY_BYTES_MAX} bytes each: "
                "send several requests, and read longer keys with Get"
            )
    extend_at = request.extend_at if request.HasField("extend_at") else None
    return DelegationUpdate(request.acknowledged, dropped, read, extend_at, fetch, request.release)


def _encode_notice(delegation: int, notice: CacheNotice) -> bytes:
    """Returns a leader's message to a caching client as a serialised `CacheResponse`."""
    response = cache_pb2.CacheResponse(delegation=delegation)
    if isinstance(notice, GrantNotice):
        grant = response.grant
        grant.extend_at, grant.valid_ms, grant.report_reads = notice.extend_at, notice.valid_ms, notice.report_reads
    elif isinstance(notice, CopyNotice):
        response.copy.key, response.copy.valid_ms = notice.key, notice.valid_ms
        if notice.entry is not None:
            fill_entry(response.copy.entry, notice.entry)
    elif isinstance(notice, RecallNotice):
        response.recall.number = notice.number
        response.recall.keys.extend(notice.keys)
    else:
        refusal = response.ended if notice.key is None else response.refused
        refusal.key, refusal.reason, refusal.retry_ms = notice.key or b"", notice.reason, notice.retry_ms
    return response.SerializeToString()
