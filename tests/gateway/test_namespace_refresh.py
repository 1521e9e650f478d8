"""A node that has missed the creation of a namespace never reports it as missing."""

from collections.abc import Callable
from functools import partial
from unittest.mock import Mock

import pytest

from raftcache.admin.v1 import admin_pb2
from raftcache.catalog.namespaces import NamespaceChange, NamespaceList
from raftcache.errors import Overloaded
from raftcache.gateway.grpc.admin.service import SERVICE, admin_methods
from raftcache.gateway.grpc.kv.cache import TOKEN_BYTES, CacheStream
from raftcache.gateway.grpc.kv.service import KvService
from raftcache.gateway.grpc.server.handlers import ErrorStatus
from raftcache.gateway.namespace_refresh import WAITING_MAX, NamespaceRefresher
from raftcache.shard.rpc.messages import ADOPT_NAMESPACES, PULL_METADATA, PUSH_METADATA
from raftcache.v1 import cache_pb2, kv_pb2
from raftcache.v1.watch_pb2 import WatchCreate
from tests.framework.gateway.caller import put_item
from tests.framework.gateway.memory_node import CollectingSink, call_of
from tests.framework.gateway.redis_servers import RedisServers
from tests.framework.network.grpc_errors import details_of
from tests.framework.nodes.cluster import CATALOG, administer
from tests.framework.nodes.watch_stream import Stream


def reason_of(outcome: bytes | ErrorStatus) -> str:
    return details_of(outcome.details)[1]["ErrorInfo"].reason if isinstance(outcome, ErrorStatus) else ""


class OutdatedNode:
    """A node that has not heard of the namespace `new`. Each method makes a call, and returns its error's reason."""

    def __init__(self) -> None:
        servers = RedisServers(4)
        nodes = self.nodes = servers.nodes
        self.node = next(each for each in nodes if each.engine.local(CATALOG) is None)
        self.gateway = servers.by_node[self.node].env.gateway
        if self.node.leads():
            nodes.make_leader(next(each for each in nodes if each is not self.node and each.engine.local(1)))
        kinds = {rpc.number for rpc in (ADOPT_NAMESPACES, PULL_METADATA, PUSH_METADATA)}
        nodes.hold_calls = lambda call: call.kind in kinds and self.node.node in (call.target, call.origin.node)
        administer(nodes, nodes.lead(CATALOG).administration.namespaces.create("new", NamespaceChange()))
        assert "new" not in self.node.engine.metadata.namespaces.by_name

    def _call(self, method: str, **fields: object) -> bytes | ErrorStatus:
        sink, request = CollectingSink(), getattr(kv_pb2, f"{method}Request")(**fields)
        KvService(self.gateway).attach(sink)([call_of(method, request.SerializeToString())])
        self.nodes.until(lambda: bool(sink.answers), "the response")
        return sink.answers[None]

    def get(self, name: str) -> str:
        return reason_of(self._call("Get", key=b"k", namespace=name))

    def scan(self, name: str) -> str:
        return reason_of(self._call("Scan", namespace=name))

    def batch(self, name: str) -> str:
        response = self._call("Batch", operations=[put_item(b"k", b"v")] * 2, namespace=name)
        first, second = kv_pb2.BatchResponse.FromString(response).results
        assert first.error.reason == second.error.reason
        return first.error.reason

    def watch(self, name: str) -> str:
        stream = Stream(self.node, self.gateway)
        stream.ask(create=WatchCreate(namespace=name))
        stream.handler.half_close()
        self.nodes.until(lambda: bool(stream.finished), "the end of the stream")
        return stream.last.error.reason

    def cache(self, name: str) -> str:
        sink, hello = Mock(), cache_pb2.CacheHello(namespace=name, token=bytes(TOKEN_BYTES))
        stream = CacheStream(self.gateway, Mock(), call_of("Cache", b""), sink)
        stream.receive([cache_pb2.CacheRequest(hello=hello).SerializeToString()])
        stream.receive([b""])
        stream.half_close()
        self.nodes.until(lambda: sink.finish.called, "the end of the stream")
        return reason_of(*sink.finish.call_args.args)

    def admin(self, name: str) -> str:
        method = admin_methods(self.node.administration, self.gateway)[f"/{SERVICE}/ListNamespaces"]
        request = admin_pb2.ListNamespacesRequest(name=name).SerializeToString()
        return reason_of(administer(self.nodes, method(call_of("ListNamespaces", request))))


@pytest.mark.slow
@pytest.mark.parametrize("way", ["get", "scan", "batch", "watch", "cache", "admin"])
def test_only_the_catalog_says_that_a_namespace_is_missing(way: str) -> None:
    """A batch or an admin call continues once the node has the new list. The others get an error that clients retry."""
    outdated = OutdatedNode()
    call = getattr(outdated, way)
    assert ("" if way in ("batch", "admin") else "UNAVAILABLE") == call("new")
    assert ("", "NAMESPACE_NOT_FOUND") == (outdated.get("new"), call("absent"))
    outdated.nodes.isolate(outdated.node)
    assert "UNAVAILABLE" == call("absent")


@pytest.mark.slow
def test_the_list_has_every_namespace_that_a_shard_knows() -> None:
    """An export or a restore would otherwise take the namespace for absent."""
    outdated = OutdatedNode()
    described = administer(outdated.nodes, outdated.node.administration.namespaces.describe(""))
    assert 3 == len(described)


def test_requests_share_a_read_that_begins_after_their_arrival() -> None:
    """The number of those that wait is limited."""
    reads: list[Callable] = []
    refresher, outcomes = NamespaceRefresher(reads.append), {}
    for number in range(WAITING_MAX + 2):
        refresher.refresh(partial(outcomes.__setitem__, number))
    assert isinstance(outcomes.pop(WAITING_MAX + 1), Overloaded)
    reads[0](NamespaceList(1, 0, {}))
    reads[1](NamespaceList(2, 0, {}))
    assert (2, [1] + [2] * WAITING_MAX) == (len(reads), [each.epoch for each in outcomes.values()])
