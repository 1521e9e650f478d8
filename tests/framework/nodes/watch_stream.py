"""A `Watch` stream to a node of an `InProcessCluster`, without a gRPC server."""

from typing import Any

from raftcache.auth.login import Login
from raftcache.gateway.grpc.kv.watch import WatchService
from raftcache.gateway.grpc.server.handlers import ErrorStatus
from raftcache.v1.watch_pb2 import WatchCreate, WatchEvent, WatchRequest, WatchResponse
from tests.framework.gateway.memory_node import MemoryNode, call_of
from tests.framework.nodes.cluster import InProcessNode

GATEWAY = MemoryNode().gateway()


class Stream:
    """The client end of a `Watch` stream. It implements `StreamSink`."""

    def __init__(self, node: InProcessNode, gateway: Any = GATEWAY, login: Login | None = None) -> None:
        self.node = node
        self.responses: list[WatchResponse] = []
        self.unread: list[bytes] = []
        self.finished: list[ErrorStatus | None] = []
        call = call_of("Watch", b"", login=login)
        self.handler = WatchService(gateway, lambda: node.engine.core.watches).open(call, self)

    def send(self, messages: list[bytes]) -> None:
        assert not self.finished, "a response after the end"
        self.unread += messages

    def finish(self, refusal: ErrorStatus | None) -> None:
        self.finished.append(refusal)

    def resume(self) -> None:
        return

    def ask(self, watch_id: int = 0, **action: Any) -> None:
        """Sends one request."""
        self.handler.receive([WatchRequest(watch_id=watch_id, **action).SerializeToString()])

    def watch(self, watch_id: int = 0, **create: Any) -> "Stream":
        """Creates a watcher, and reads the answer."""
        self.ask(watch_id, create=WatchCreate(**create))
        self.read()
        return self

    def read(self) -> list[WatchResponse]:
        """Reads all responses that can arrive without time passing, and returns all responses so far."""
        self.node.nodes.run()
        while self.unread:
            taken, self.unread = self.unread, []
            self.responses += map(WatchResponse.FromString, taken)
            self.handler.sent(len(taken))
            self.node.nodes.run()
        return self.responses

    @property
    def last(self) -> WatchResponse:
        return self.read()[-1]

    def events(self, watch_id: int = 0) -> list[WatchEvent]:
        return [event for response in self.read() if response.watch_id == watch_id for event in response.events]

    def keys(self, watch_id: int = 0) -> list[bytes]:
        return [event.key for event in self.events(watch_id)]
