"""Clients that count, delete and list ranges of keys through the gRPC service, with each small page at another node.

split: count         a count is below the keys that were acknowledged before it, or above those that were sent
split: range delete  a key that was acknowledged before a range delete is listed after it
split: listing       a listing is out of order, or lacks a key that was put after the first call of the range delete
split: token         a node calls a token invalid that another has issued
"""

import itertools
from functools import partial
from types import SimpleNamespace
from typing import Any

from raftcache.config.settings import LimitsSection
from raftcache.errors import InvalidRequest
from raftcache.gateway.gateway import Gateway, GatewaySettings
from raftcache.gateway.grpc.kv.service import KvService
from raftcache.gateway.grpc.server.status import error_status_of
from raftcache.server.listeners import build_routes
from raftcache.v1 import kv_pb2
from tests.framework.gateway.memory_node import call_of
from tests.simulation.workloads.all_shards.sequential import Done, SequentialWorkload, Steps, WrittenKeys
from tests.simulation.workloads.counters import TIMEOUT_NS
from tests.simulation.world.event_kinds import EventKind
from tests.simulation.world.nodes import SimulatedNode

CLIENTS = 2
KEYS = 10
PAGE_KEYS = 2
INVALID = error_status_of(InvalidRequest("")).code


class RangeWorkload(SequentialWorkload):
    """Fills one range after the other, counts it, deletes it while more keys arrive, and lists what is left."""

    random_stream = "Ranges"

    def start(self) -> None:
        self._numbers = itertools.count()
        for _ in range(CLIENTS):
            self.run(self._client())

    def _client(self) -> Steps:
        for number in self._numbers:
            keys = WrittenKeys(b"range%d/" % number)
            for _ in range(KEYS):
                self.put_new(keys)
                yield self.pause(50)
            for name, check in (("counts", self._count), ("range deletes", self._delete)):
                closed = len(self.world.splits.closed)
                yield from check(keys)
                self.world.checker.count(name + " across a split" * (closed < len(self.world.splits.closed)))

    def _count(self, keys: WrittenKeys) -> Steps:
        least = len(keys.acknowledged)
        counts = [page.count for page in (yield from self._scan(keys, count_only=True))]
        if not least <= sum(counts) <= len(keys.sent):
            self.world.fail("split: count", f"{keys.prefix!r} has {least} to {len(keys.sent)} keys, and not {counts}")

    def _delete(self, keys: WrittenKeys) -> Steps:
        request = kv_pb2.DeleteRangeRequest(lo=keys.prefix, hi=keys.prefix + b"\xff", limit=PAGE_KEYS)
        old, sent_before = set(keys.acknowledged), set(keys.sent)
        while token := (yield from self._call("DeleteRange", request, kv_pb2.DeleteRangeResponse)).next_token:
            request.token = token
            if self.random.random() < 0.5:
                self.put_new(keys)
        spared = keys.acknowledged - sent_before
        listed = [entry.key for page in (yield from self._scan(keys, count_only=False)) for entry in page.entries]
        if left := sorted(old.intersection(listed)):
            self.world.fail("split: range delete", f"it has left {left}")
        if listed != sorted(spared.union(listed)):
            self.world.fail("split: listing", f"it has {listed}, and must have {sorted(spared)}")

    def _scan(self, keys: WrittenKeys, *, count_only: bool) -> Steps:
        """Returns all pages of a scan of the range of `keys`."""
        request = kv_pb2.ScanRequest(lo=keys.prefix, hi=keys.prefix + b"\xff", limit=PAGE_KEYS, count_only=count_only)
        pages: list[kv_pb2.ScanResponse] = []
        while not pages or request.page_token:
            pages.append((yield from self._call("Scan", request, kv_pb2.ScanResponse)))
            request.page_token = pages[-1].next_page_token
        return pages

    def _call(self, method: str, request: Any, response_type: Any) -> Steps:
        """Repeats a gRPC call at random nodes until it succeeds, and returns its response."""
        while True:
            yield self.pause(self.random.choice([5, 300]))
            node = yield from self.member()
            response = yield partial(self._send, node, method, request.SerializeToString())
            if isinstance(response, bytes):
                return response_type.FromString(response)
            if response is not None and response.code == INVALID:
                self.world.fail("split: token", f"node {node.node} refuses a {method}: {response.message}")

    def _send(self, node: SimulatedNode, method: str, message: bytes, done: Done) -> None:
        gateway = Gateway(node.server, build_routes(node.server, ""), node.clock, LimitsSection(), GatewaySettings())
        submit = KvService(gateway).attach(SimpleNamespace(deliver=lambda responses: done(responses[0][1])))
        call = call_of(method, message, deadline_ns=node.clock.monotonic_ns() + TIMEOUT_NS)
        self.world.after(0, partial(submit, [call]), kind=EventKind.CLIENT, node=node)
        self.world.after(TIMEOUT_NS, partial(done, None), kind=EventKind.CLIENT)
