"""A simulated caching client. Both ends of its streams are production code: `CopyStore` and `CacheProtocol` in the
client, and `CacheStream` in the node.

Rules of this file:
- a stream keeps the order of its messages, as TCP does. A fault delays them, or ends the stream;
- each end of a stream notices its end at a time of its own;
- partitions between nodes do not affect clients, so a client goes on talking to a leader that was replaced.
"""

from __future__ import annotations

import math
import random
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Literal

from raftcache.client.local_cache.protocol import CacheProtocol
from raftcache.client.local_cache.store import CopyStore
from raftcache.client.model.results import Entry
from raftcache.clock import NS_PER_MS
from raftcache.config.settings import LimitsSection
from raftcache.gateway.gateway import Gateway, GatewaySettings
from raftcache.gateway.grpc.kv.cache import TOKEN_BYTES, CacheStream
from raftcache.gateway.grpc.server.handlers import ErrorStatus
from raftcache.server.listeners import build_routes
from raftcache.v1.cache_pb2 import CacheRequest, CacheResponse
from tests.framework.gateway.memory_node import call_of
from tests.simulation.world.event_kinds import EventKind

if TYPE_CHECKING:
    from tests.simulation.faults.plan import Fault
    from tests.simulation.world.nodes import SimulatedNode
    from tests.simulation.world.world import World

CACHE_BYTES = (0, 2_500, 8_000, *[1 << 20] * 7)
"""The sizes from which a client draws that of its cache. The small ones hold no copy, three copies and eleven."""
REDIAL_NS = 300 * NS_PER_MS
"""How long a client leaves a node alone whose stream has ended without a response."""


class SimulatedCachingClient:
    """One client process that caches keys of one namespace, with its own clock and a stream to each node that it uses."""

    def __init__(self, world: World, namespace: str, draw: random.Random) -> None:
        self.world, self.namespace, self.random = world, namespace, draw
        drift, booted_s = world.plan.clock_drift_percent, draw.randrange(1_000)
        self.speed = 1 + world.plan.drift_percent_of(drawn=draw.choice([-drift, -drift, 0, drift])) / 100
        self.store = CopyStore(draw.choice(CACHE_BYTES), lambda: booted_s + world.now_ns * self.speed / 1e9)
        self.delay_ns_max = draw.choice([1, 1, 20]) * NS_PER_MS
        self._faults_until_ns: dict[str, int] = {}
        self._protocols: dict[SimulatedNode, CacheProtocol] = {}
        self._streams: dict[SimulatedNode, _Stream] = {}
        self._redial_ns: dict[SimulatedNode, int] = {}

    def get(self, key: bytes) -> Entry | Literal[False] | None:
        """Returns what `CopyStore.lookup` does. After a miss it may fetch a copy from a node that believes it leads."""
        found = self.store.lookup(key)
        if found is False and self.store.on_miss(key) and not self.fault_ns("pause"):
            shard = self.world.shard_of(key)
            if nodes := [node for node, _ in self.world.leaders_of(shard)]:
                node = self.random.choice(nodes)
                if stream := self._streams.get(node) or self._connect(node):
                    stream.protocol.fetch(key, shard)
                    stream.wake(0)
        return found

    def inject(self, fault: Fault) -> None:
        """Begins a fault whose `how` is one of `plan.CACHE_FAULTS`."""
        self._faults_until_ns[fault.how] = self.world.now_ns + fault.for_ms * NS_PER_MS
        for stream in list(self._streams.values()):
            if fault.how == "reset":
                stream.disconnect(node_ns=0, client_ns=fault.for_ms * NS_PER_MS)
            elif fault.how == "reconnect":
                stream.disconnect(node_ns=fault.for_ms * NS_PER_MS, client_ns=0)

    def fault_ns(self, *kinds: str) -> int:
        """Returns for how much longer the client has a fault of one of these kinds, or 0."""
        return max(0, *[self._faults_until_ns.get(kind, 0) - self.world.now_ns for kind in kinds])

    def exit(self, *, is_killed: bool) -> None:
        """Ends the process. Unless it is killed, it gives its copies back first."""
        for stream in self._streams.values():
            if not is_killed:
                stream.protocol.end_all("cold")
                stream.write(stream.protocol.take_requests())
            stream.close()

    def on_stream_ended(self, stream: _Stream) -> None:
        """Drops the copies of a stream, and opens another if the node had responded, as `CacheConnection` does."""
        del self._streams[stream.node]
        stream.protocol.end_all("unreachable")
        if stream.had_responses:
            self.world.checker.count("cache reconnections")
            self._connect(stream.node, stream.token)
        else:
            self._redial_ns[stream.node] = self.world.now_ns + REDIAL_NS

    def _connect(self, node: SimulatedNode, previous_token: bytes = b"") -> _Stream | None:
        if node.engine is None or self.world.now_ns < self._redial_ns.get(node, 0):
            return None
        protocol = self._protocols.setdefault(node, CacheProtocol(self.store, self.namespace))
        self._streams[node] = _Stream(self, node, protocol, previous_token)
        return self._streams[node]


class _Stream:
    """One `Cache` stream between a client and a node's process. To the node it is a `StreamSink`."""

    def __init__(
        self, client: SimulatedCachingClient, node: SimulatedNode, protocol: CacheProtocol, previous_token: bytes
    ) -> None:
        self.node, self.protocol = node, protocol
        self.token = client.random.randbytes(TOKEN_BYTES)
        self.had_responses = False
        self._client, self._world, self._generation = client, client.world, node.generation
        self._is_open = True
        """Whether the client still uses the stream."""
        self._is_broken = False
        """Whether messages no longer arrive."""
        self._requests_due_ns = self._responses_due_ns = 0
        self._wake_ns = math.inf
        self._unread: deque[bytes | None] = deque()
        """The responses in the client's socket. None stands for the end of the stream."""
        gateway = Gateway(node.server, build_routes(node.server, ""), node.clock, LimitsSection(), GatewaySettings())
        self._handler = CacheStream(gateway, lambda: node.engine.caching.client_caches, call_of("Cache", b""), self)
        self.write([protocol.hello(self.token)])
        self._to_node(partial(self._world.caches.on_hello, node, token=self.token, previous_token=previous_token))

    def disconnect(self, *, node_ns: int, client_ns: int) -> None:
        """Loses all further messages. The node notices that after `node_ns`, and the client after `client_ns`."""
        if not self._is_broken:
            self._is_broken = True
            self._at_node(node_ns, self._handler.cancel)
            self._world.after(client_ns, partial(self._arrive, [None]), kind=EventKind.CLIENT)

    # --- The client's end ---------------------------------------------------------------------------------------------

    def write(self, requests: list[CacheRequest]) -> None:
        if self._client.fault_ns("never acknowledge"):
            requests = [each for each in requests if not (each.acknowledged or each.release)]
        if requests:
            self._to_node(partial(self._handler.receive, [each.SerializeToString() for each in requests]))

    def close(self) -> None:
        self._is_open = False
        self._to_node(self._handler.cancel)

    def wake(self, delay_ns: int) -> None:
        """Lets the client's background thread run after `delay_ns`, unless it will run sooner."""
        if self._world.now_ns + delay_ns < self._wake_ns:
            self._wake_ns = self._world.now_ns + delay_ns
            self._world.after(delay_ns, self._exchange, kind=EventKind.CLIENT)

    def _exchange(self) -> None:
        """Does one iteration of the client's background thread."""
        client = self._client
        if not self._is_open or self._world.now_ns != self._wake_ns:
            return
        self._wake_ns = math.inf
        if paused_ns := client.fault_ns("pause"):
            self.wake(paused_ns)
            return
        while self._unread:
            if (data := self._unread.popleft()) is None:
                self.close()
                client.on_stream_ended(self)
                return
            self.had_responses = True
            self.protocol.on_response(CacheResponse.FromString(data))
        self.write(self.protocol.take_requests())
        if (seconds := self.protocol.next_due() - client.store.now()) < math.inf:
            self.wake(int(seconds / client.speed * 1e9) + NS_PER_MS)

    def _arrive(self, messages: list[bytes | None]) -> None:
        self._unread += messages
        self.wake(0)

    # --- The node's end -----------------------------------------------------------------------------------------------

    def send(self, messages: list[bytes]) -> None:
        for data in messages:
            self._world.trace(data)
            if CacheResponse.FromString(data).HasField("recall"):
                self._world.checker.count("cache recalls")
        self._at_node(0, partial(self._handler.sent, len(messages)))
        self._to_client([*messages])

    def finish(self, status: ErrorStatus | None) -> None:
        self._to_client([None])

    def resume(self) -> None:
        """Does nothing, because the simulated transport never stops reading."""

    # --- The network --------------------------------------------------------------------------------------------------

    def _to_node(self, function: Callable[[], None]) -> None:
        if self.node.generation != self._generation:
            # The machine responds with a reset, or not at all.
            self.disconnect(node_ns=0, client_ns=self._client.random.choice([1, 2_500]) * NS_PER_MS)
        self._requests_due_ns = max(self._requests_due_ns, self._arrival_ns("cut"))
        self._at_node(self._requests_due_ns - self._world.now_ns, lambda: self._is_broken or function())

    def _to_client(self, messages: list[bytes | None]) -> None:
        client = self._client
        lag_ns = (
            client.random.randrange(2 * self._world.plan.delegation_ms * NS_PER_MS) if client.fault_ns("lag") else 0
        )
        self._responses_due_ns = max(self._responses_due_ns, self._arrival_ns("cut", "cut responses") + lag_ns)
        delay_ns = self._responses_due_ns - self._world.now_ns
        self._world.after(delay_ns, lambda: self._is_broken or self._arrive(messages), kind=EventKind.MESSAGE)

    def _arrival_ns(self, *faults: str) -> int:
        """Returns when a message arrives that is sent now, and that these kinds of fault hold up."""
        client = self._client
        return self._world.now_ns + client.fault_ns(*faults) + client.random.randint(1, client.delay_ns_max)

    def _at_node(self, delay_ns: int, function: Callable[[], object]) -> None:
        if self.node.generation == self._generation:
            self._world.after(delay_ns, function, kind=EventKind.MESSAGE, node=self.node)
