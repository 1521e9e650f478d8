"""Builds single calls for a transport of the client, and classifies their failures."""

import asyncio
from typing import Any

from raftcache.client.flows.failure import CallFailure
from raftcache.client.flows.steps import ClientCall
from raftcache.client.model.ops import UnaryMethod
from raftcache.client.model.options import ClientOptions
from raftcache.client.transport.blocking_pool import BlockingPool
from raftcache.client.transport.blocking_transport import BlockingTransport
from raftcache.v1 import kv_pb2
from tests.framework.network.raw_http2_node import OK_BODY, until

METHOD = UnaryMethod("/raftcache.v1.KvService/Get", bytes)
"""The Get method, with responses left as undecoded bytes."""
TIMEOUT_SECONDS = 30.0


def call(endpoint: str, *, seconds: float = TIMEOUT_SECONDS, key: bytes = b"k") -> ClientCall:
    """Returns a Get call to `endpoint` with a timeout of `seconds`."""
    return ClientCall(endpoint, METHOD, kv_pb2.GetRequest(key=key), seconds)


async def pool_with_idle_connection(transport: BlockingTransport, endpoint: str) -> BlockingPool:
    """Makes one call to the fake node at `endpoint`, waits until its connection is idle, and returns the pool."""
    assert OK_BODY == await asyncio.to_thread(transport.call, call(endpoint))
    pool = transport._pools[endpoint]
    await until(lambda: pool._idle)
    return pool


OPTIONS = ClientOptions(endpoints=("a:1",))


def outcome(failure: Any) -> tuple[bool, bool]:
    """Returns whether a `CallFailure` is definite (it had no effect), and whether it may be retried."""
    assert isinstance(failure, CallFailure), failure
    return failure.definite, failure.retryable


NO_EFFECT, WHO_KNOWS = (True, True), (False, True)
