"""A caching client of an `InProcessCluster`: the real protocol code on both ends of a stream that the test controls."""

import os
from dataclasses import replace
from typing import Any

from raftcache.auth.login import Login
from raftcache.client.local_cache.protocol import CacheProtocol
from raftcache.client.local_cache.store import CopyStore
from raftcache.gateway.grpc.kv.cache import CacheService
from raftcache.gateway.grpc.server.handlers import ErrorStatus
from raftcache.gateway.routes import MetadataRoutes
from raftcache.node.admin.peer_client import PeerClient
from raftcache.statemachine.model.slots import slot_of
from raftcache.v1.cache_pb2 import CacheRequest, CacheResponse
from tests.framework.gateway.memory_node import MemoryNode, call_of
from tests.framework.nodes.cluster import InProcessNode, administer

MISS = "miss"
GATEWAY = MemoryNode().gateway()


def configure(node: InProcessNode, **settings: object) -> None:
    """Changes fields of the cluster's settings."""
    peers = PeerClient(node.server)
    administer(node.nodes, peers.update_metadata(lambda old: replace(old, settings=replace(old.settings, **settings))))


class SteppedCachingClient:
    """A caching client that reads and sends only in `step`. Between two steps it is like a stopped process."""

    def __init__(
        self, node: InProcessNode, namespace: str = "", *, login: Login | None = None, **gateway_fields: Any
    ) -> None:
        self.node = node
        self.store = CopyStore(8 << 20, lambda: node.clock.monotonic_ns() / 1e9)
        self.protocol = CacheProtocol(self.store, namespace)
        self.responses: list[CacheResponse] = []
        self.acknowledges = True
        engine = node.engine
        routes = MetadataRoutes(lambda: engine.metadata, dict, list, engine.registry.known_leader, node.node)
        self._service = CacheService(
            replace(GATEWAY, routes=routes, **gateway_fields), lambda: engine.caching.client_caches
        )
        self._login = login
        self.connect()

    def connect(self) -> None:
        """Opens a new stream."""
        self.unread: list[bytes] = []
        self.finished: list[ErrorStatus | None] = []
        self.handler = self._service.open(call_of("Cache", b"", login=self._login), self)
        self.request(self.protocol.hello(os.urandom(16)))

    def send(self, messages: list[bytes]) -> None:
        assert not self.finished, "a response after the end"
        self.unread += messages

    def finish(self, status: ErrorStatus | None) -> None:
        self.finished.append(status)

    def resume(self) -> None:
        return

    def request(self, *requests: CacheRequest) -> None:
        """Passes requests to the node, without letting the cluster run."""
        self.handler.receive([each.SerializeToString() for each in requests])

    def receive(self) -> None:
        """Handles the responses that have arrived, without sending anything."""
        taken, self.unread = self.unread, []
        self.handler.sent(len(taken))
        for response in map(CacheResponse.FromString, taken):
            self.responses.append(response)
            self.protocol.on_response(response)

    def step(self) -> None:
        """Exchanges messages with the node until there are no more."""
        while True:
            self.receive()
            self.request(
                *[each for each in self.protocol.take_requests() if self.acknowledges or not each.acknowledged]
            )
            self.node.nodes.run()
            if not self.unread:
                return

    def live(self, ticks: int) -> None:
        """Lets time pass, during which the client responds at once."""
        self.step()
        for _ in range(ticks):
            self.node.nodes.tick()
            self.step()

    def ask(self, *keys: bytes) -> None:
        """Sends requests for copies of `keys`, without letting the cluster run."""
        for key in keys:
            self.protocol.fetch(key, self.node.engine.owner(slot_of(key)))
        self.request(*self.protocol.take_requests())

    def hold(self, *keys: bytes) -> "SteppedCachingClient":
        """Fetches copies of `keys`, which must be granted."""
        self.ask(*keys)
        self.live(0)
        if MISS in map(self.read, keys):
            self.live(2)
        assert MISS not in map(self.read, keys), self.responses
        return self

    def refusal_of(self, key: bytes) -> str:
        """Asks for a copy of `key`, and returns the node's reason for refusing it, or "" if it was granted."""
        self.responses.clear()
        self.ask(key)
        self.live(1)
        reasons = [each.refused.reason or each.ended.reason for each in self.responses]
        assert any(reasons) == (self.read(key) == MISS), self.responses
        return next(filter(None, reasons), "")

    def read(self, key: bytes) -> bytes | str | None:
        """Returns the value that the client would serve from memory now: None for an absent key, or `MISS`."""
        entry = self.store.lookup(key)
        return MISS if entry is False else entry and entry.value
