"""How a client gives its copies back, so that no writer waits for them, against a scripted gRPC node."""

import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from queue import SimpleQueue

import grpc
import pytest

from raftcache.client.local_cache import connection
from raftcache.client.local_cache.cache import LocalCache
from raftcache.client.model.ops import SERVICE
from raftcache.client.transport import reconnect
from raftcache.v1.cache_pb2 import CacheRequest, CacheResponse
from tests.framework.client.scripted_driver import Scripted
from tests.framework.client.shared_cluster import TIMEOUT_SECONDS


class CacheNode:
    """A node that gives a copy of every key, and fails the stream after the copy of `last`."""

    def __init__(self, port: int) -> None:
        self.endpoint = f"127.0.0.1:{port}"
        self._requests: SimpleQueue[CacheRequest | None] = SimpleQueue()

    def serve(self, requests: Iterator[bytes], context: grpc.ServicerContext) -> Iterator[bytes]:
        try:
            for request in map(CacheRequest.FromString, requests):
                for key in request.fetch:
                    yield CacheResponse(delegation=request.delegation, copy={"key": key}).SerializeToString()
                self._requests.put(request)
                if b"last" in request.fetch:
                    context.abort(grpc.StatusCode.UNAVAILABLE, "the node is stopping")
        finally:
            self._requests.put(None)

    def requests(self) -> Iterator[CacheRequest]:
        """Yields the further requests of the current stream, until it ends."""
        return iter(lambda: self._requests.get(timeout=TIMEOUT_SECONDS), None)


@pytest.fixture
def node() -> Iterator[CacheNode]:
    with ThreadPoolExecutor(2) as pool:
        server = grpc.server(pool)
        found = CacheNode(server.add_insecure_port("127.0.0.1:0"))
        methods = {"Cache": grpc.stream_stream_rpc_method_handler(found.serve)}
        server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(SERVICE.lstrip("/"), methods)])
        server.start()
        yield found
        server.stop(None).wait()


@pytest.fixture
def cache(monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalCache]:
    monkeypatch.setattr(connection, "CLOSE_SECONDS", TIMEOUT_SECONDS)
    monkeypatch.setattr(reconnect, "CONNECT_SECONDS", TIMEOUT_SECONDS)
    with closing(LocalCache(Scripted().core, 1 << 20)) as found:
        yield found


def test_closing_releases_the_copies(node: CacheNode, cache: LocalCache) -> None:
    """The end of the stream alone would free none of them."""
    cache._connection_to(node.endpoint).fetch(b"k", 1)
    assert any(each.fetch for each in node.requests())
    cache.close()
    assert any(each.release for each in node.requests())


def test_a_failed_stream_is_followed_by_one_that_frees_its_copies(
    node: CacheNode, cache: LocalCache, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The client does not wait for its next miss to open it, even if the copy arrived with the stream's end."""
    wait = connection.CacheConnection._wait

    def wait_for_the_end(self, link, woken, seconds) -> None:
        monkeypatch.setattr(connection.CacheConnection, "_wait", wait)
        while link.http2.streams:
            link.write()
            wait(self, link, woken, seconds)

    monkeypatch.setattr(connection.CacheConnection, "_wait", wait_for_the_end)
    cache._connection_to(node.endpoint).fetch(b"last", 1)
    first, *_ = node.requests()
    assert first.hello.token == next(node.requests()).hello.previous_token


EXIT = """
import sys, raftcache
from raftcache.client.local_cache import connection
from raftcache.client.transport import reconnect
connection.CLOSE_SECONDS = reconnect.CONNECT_SECONDS = 60
client = raftcache.Client(sys.argv[1], cache=raftcache.Cache())
client._driver.core.cache._connection_to(sys.argv[1]).fetch(b"k", 1)
sys.stdin.read()
"""


@pytest.mark.slow
def test_a_program_that_exits_without_closing_its_client_releases_the_copies(node: CacheNode) -> None:
    """Otherwise every short script would delay the writers of the keys that it has read."""
    with subprocess.Popen([sys.executable, "-c", EXIT, node.endpoint], stdin=subprocess.PIPE):
        assert any(each.fetch for each in node.requests())
    assert any(each.release for each in node.requests())
